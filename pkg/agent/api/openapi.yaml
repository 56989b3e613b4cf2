openapi: 3.1.0
info:
  title: API of underlayd
  version: v1
  description: |
    What the agent of a node does at the moment. It is served on the unix socket /run/underlay/api.sock, to root and the group
    "api.group" of underlayd.json, and over TLS at "api.listen". It changes nothing: underlayctl changes the ledger and the
    datastore. Keys may be added within v1.
paths:
  /healthz:
    get:
      summary: Whether the agent answers
      responses: {"200": {description: It does}}
  /readyz:
    get:
      summary: Whether all tasks of the agent have started, and the ledger can be used
      responses:
        "200": {$ref: "#/components/responses/Status"}
        "503": {$ref: "#/components/responses/Status"}
  /metrics:
    get:
      summary: Metrics in the text format of Prometheus
      responses: {"200": {description: Metrics}}
  /v1/status:
    get:
      summary: The agent, its node, and how far routing is
      responses: {"200": {$ref: "#/components/responses/Status"}}
  /v1/peers:
    get:
      summary: The nodes that have blocks of routed networks, and how this node reaches them
      parameters:
        - {name: network, in: query, schema: {type: string}, description: Only the peers of this network}
      responses:
        "200":
          description: Peers by network, hostname and address family
          content: {application/json: {schema: {type: array, items: {$ref: "#/components/schemas/Peer"}}}}
  /v1/bgp:
    get:
      summary: The routers to which this node announces its blocks
      responses:
        "200":
          description: The announced prefixes, and the session to each router
          content: {application/json: {schema: {$ref: "#/components/schemas/BGP"}}}
        "404":
          description: The node announces no routes by BGP
          content: {application/json: {schema: {type: object, properties: {error: {type: string}}}}}
  /v1/segments:
    get:
      summary: The VXLAN segments that this node has attachments in
      responses:
        "200":
          description: Segments by VNI
          content: {application/json: {schema: {type: array, items: {$ref: "#/components/schemas/Segment"}}}}
  /v1/isolations:
    get:
      summary: The interfaces of guarded containers that network policies isolate
      responses:
        "200":
          description: Interfaces by network and container
          content: {application/json: {schema: {type: array, items: {$ref: "#/components/schemas/Isolation"}}}}
  /v1/pods/{namespace}/{name}/networks:
    get:
      summary: The networks that a pod asks for by the annotation k8s.v1.cni.cncf.io/networks, for the plugin underlay-networks
      parameters:
        - {name: namespace, in: path, required: true, schema: {type: string}}
        - {name: name, in: path, required: true, schema: {type: string}}
        - {name: uid, in: query, schema: {type: string}, description: UID of the pod}
      responses:
        "200":
          description: Networks in the order of the annotation
          content: {application/json: {schema: {type: array, items: {type: object}}}}
        "503":
          description: The pod, or one of its networks, cannot be read
          content: {application/json: {schema: {type: object, properties: {error: {type: string}}}}}
  /v1/events:
    get:
      summary: What has happened on this node
      parameters:
        - {name: after, in: query, schema: {type: integer}, description: Only events after this sequence number}
        - {name: follow, in: query, schema: {type: boolean}, description: Go on with events to come}
      responses:
        "200":
          description: One event a line, the oldest first
          content: {application/x-ndjson: {schema: {$ref: "#/components/schemas/Event"}}}
        "400":
          description: An invalid parameter
          content: {application/json: {schema: {type: object, properties: {error: {type: string}}}}}
components:
  responses:
    Status:
      description: The agent and its node
      content: {application/json: {schema: {$ref: "#/components/schemas/Status"}}}
  schemas:
    Status:
      type: object
      required: [node, hostname, version, ready]
      properties:
        node: {type: string, description: ID of the node}
        hostname: {type: string}
        version: {type: string}
        ready: {type: boolean}
        pending: {type: array, items: {type: string}, description: Tasks that have not started}
        ledger: {type: string, description: Why the ledger cannot be used}
        datastore: {type: string, description: Why the datastore cannot be reached}
        cniConf: {type: string, description: Why pods have no secondary networks}
        drained: {type: boolean, description: The node announces no routes by BGP}
        routing: {$ref: "#/components/schemas/Routing"}
    Routing:
      type: object
      properties:
        addresses: {type: array, items: {type: string}, description: Addresses at which peers reach this node}
        rulesError: {type: string, description: Why the nftables table is not as it has to be}
        networks:
          type: array
          items:
            type: object
            properties:
              name: {type: string}
              type: {type: string, enum: [hostgw, vxlan]}
              pool: {type: string}
              prefixes: {type: array, items: {type: string}}
              own: {type: array, items: {type: string}, description: Blocks of this node}
              ready: {type: boolean}
              masquerade: {type: boolean}
              reason: {type: string}
        blockingChains:
          type: array
          description: Chains of other programs that drop forwarded packets
          items:
            type: object
            properties:
              chain: {type: string}
              command: {type: string, description: Adds a rule that accepts packets of containers}
              markAccepted: {type: boolean}
        strictInterfaces:
          type: array
          description: Interfaces with rp_filter 1, which drop packets of containers if the responses leave by another interface
          items: {type: object, properties: {interface: {type: string}, command: {type: string}}}
        invalid:
          type: array
          description: Objects of the datastore that cannot be decoded
          items: {type: object, properties: {kind: {type: string}, name: {type: string}, reason: {type: string}}}
    Peer:
      type: object
      required: [network, node, blocks, state]
      properties:
        network: {type: string}
        node: {type: string}
        hostname: {type: string}
        address: {type: string}
        interface: {type: string}
        via: {type: string, description: Next hop of the routes}
        blocks: {type: array, items: {type: string}}
        state: {type: string, enum: [direct, vxlan, routed, unresponsive, pending, failed, unreachable]}
        reason: {type: string}
    BGP:
      type: object
      required: [as, prefixes, drained, routers]
      properties:
        as: {type: integer, description: AS number of this node}
        prefixes: {type: array, items: {type: string}, description: Prefixes that this node announces}
        drained: {type: boolean, description: The node announces nothing}
        routers:
          type: array
          items:
            type: object
            required: [state, announced]
            properties:
              address: {type: string}
              interface: {type: string}
              as: {type: integer}
              state: {type: string, enum: [idle, connect, active, opensent, openconfirm, established]}
              since: {type: string, format: date-time, description: When the session was established or lost}
              announced: {type: integer, description: Prefixes that the router has been sent}
              stale: {type: boolean, description: The router may have routes that the agent does not announce any more}
              reason: {type: string, description: "Why the session is not established, or what it lacks"}
    Segment:
      type: object
      required: [vni, port, nodes, endpoints]
      properties:
        vni: {type: integer}
        port: {type: integer}
        network: {type: string}
        parent: {type: string}
        vtep: {type: string}
        mtu: {type: integer}
        reason: {type: string}
        nodes:
          type: array
          items:
            type: object
            properties: {node: {type: string}, hostname: {type: string}, vtep: {type: string}, port: {type: integer}, reason: {type: string}}
        endpoints:
          type: array
          items:
            type: object
            properties: {node: {type: string}, hostname: {type: string}, mac: {type: string}, address: {type: string}, reason: {type: string}}
    Isolation:
      type: object
      required: [network, container, ifName]
      properties:
        network: {type: string}
        container: {type: string}
        ifName: {type: string}
        ingress: {type: array, items: {type: string}, description: Policies that limit what the container receives}
        egress: {type: array, items: {type: string}, description: Policies that limit what the container sends}
    Event:
      type: object
      required: [seq, time, kind, message]
      properties:
        seq: {type: integer}
        time: {type: string, format: date-time}
        kind: {type: string, enum: [addressConflict, attachmentCollected, blockClaimed, blockReleased, blockConflict, packetsSpoofed, packetsLost, bgpSessionLost, invalidPolicy]}
        network: {type: string}
        container: {type: string}
        ifName: {type: string}
        pool: {type: string}
        address: {type: string}
        block: {type: string}
        node: {type: string}
        message: {type: string}
