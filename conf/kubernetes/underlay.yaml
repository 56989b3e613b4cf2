# The Helm chart with its defaults, by `make manifest`.
apiVersion: v1
kind: Namespace
metadata:
  name: underlay
  labels: {pod-security.kubernetes.io/enforce: privileged}
---
# Source: underlay/templates/rbac.yaml
# The agents of the nodes. What a token of a node may change is limited further by policy.yaml. The ServiceAccount and its Role outlive
# `helm uninstall`: an agent that ends looks whether its DaemonSet was deleted.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: underlayd
  namespace: underlay
  annotations: {helm.sh/resource-policy: keep}
---
# Source: underlay/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: underlay-controller
  namespace: underlay
---
# Source: underlay/templates/crds.yaml
# The objects of a cluster: pools, networks, blocks and settings for BGP. They are no part of the chart's folder for CRDs, which an upgrade
# ignores. To delete them takes kubectl: Argo CD ignores the annotation of Helm when it prunes, so they also have its own.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: ippools.underlay-cni.github.io
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
spec:
  group: underlay-cni.github.io
  scope: Cluster
  names: {kind: IPPool, listKind: IPPoolList, plural: ippools, singular: ippool, shortNames: [ipp]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Mode, type: string, jsonPath: .spec.mode}
        - {name: Subnet, type: string, jsonPath: ".spec.ranges[0][0].subnet"}
        - {name: Second subnet, type: string, jsonPath: ".spec.ranges[1][0].subnet"}
        - {name: Usable, type: integer, jsonPath: .status.usable}
        - {name: Free, type: integer, jsonPath: .status.free}
        - {name: Nodes, type: integer, jsonPath: .status.nodes}
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: Tenant, type: string, jsonPath: .spec.tenant, priority: 1}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: A set of addresses that the nodes of the cluster share.
          type: object
          required: [spec]
          x-kubernetes-validations:
            # The controller writes "usable" for valid pools alone. One that never was may be corrected.
            - rule: >-
                self.spec.mode == oldSelf.spec.mode && (has(self.spec.tenant) ? self.spec.tenant : '') == (has(oldSelf.spec.tenant) ? oldSelf.spec.tenant : '')
                && (has(self.spec.blockSize) ? self.spec.blockSize : 0) == (has(oldSelf.spec.blockSize) ? oldSelf.spec.blockSize : 0)
                && (has(self.spec.blockSizeIPv6) ? self.spec.blockSizeIPv6 : 0) == (has(oldSelf.spec.blockSizeIPv6) ? oldSelf.spec.blockSizeIPv6 : 0)
                || has(oldSelf.status) && !has(oldSelf.status.usable) && has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.reason == 'Invalid')
              message: mode, tenant, blockSize and blockSizeIPv6 cannot be changed; create another pool
          properties:
            spec:
              type: object
              required: [mode, ranges]
              x-kubernetes-validations:
                - rule: "!has(self.sticky) || self.mode == 'flat' && (!has(self.blockSize) || self.blockSize == 32) && (!has(self.blockSizeIPv6) || self.blockSizeIPv6 == 128)"
                  message: sticky needs mode flat, without blockSize and blockSizeIPv6
                - {rule: "!has(self.stickyFor) || has(self.sticky)", message: stickyFor needs sticky}
              properties:
                tenant:
                  description: |-
                    Address space of a flat pool: those of different tenants may overlap. Set it only for networks that are separate at layer 2, such as
                    VLANs, not for each team. Routed pools must not overlap, whatever their tenants.
                  type: string
                mode:
                  description: |-
                    flat: any address may be on any node (macvlan, ipvlan in mode l2, VXLAN segments).
                    routed: each node has whole blocks, to which the other nodes have routes.
                  type: string
                  enum: [flat, routed]
                ranges:
                  description: Each inner list is a range set, and gives every container one address. Two sets make dual stack.
                  type: array
                  minItems: 1
                  items:
                    type: array
                    minItems: 1
                    items:
                      type: object
                      required: [subnet]
                      properties:
                        subnet: {type: string, format: cidr}
                        rangeStart: {type: string, description: First address to allocate.}
                        rangeEnd: {type: string, description: Last address to allocate.}
                        gateway: {type: string, description: "Default: the first address of the subnet. Blocks of a routed pool have their own."}
                        exclude:
                          description: Addresses, prefixes, or first-last.
                          type: array
                          items: {type: string}
                routes:
                  description: Routes of the containers.
                  type: array
                  items:
                    type: object
                    required: [dst]
                    properties:
                      dst: {type: string}
                      gw: {type: string}
                      mtu: {type: integer}
                      advmss: {type: integer}
                      priority: {type: integer}
                      table: {type: integer}
                      scope: {type: integer}
                blockSize:
                  description: "Prefix length of IPv4 blocks; default: 32 in a flat pool, 26 in a routed one."
                  type: integer
                  minimum: 1
                  maximum: 32
                blockSizeIPv6:
                  description: "Prefix length of IPv6 blocks; default: 128 in a flat pool, 122 in a routed one."
                  type: integer
                  minimum: 1
                  maximum: 128
                sticky:
                  description: |-
                    Reserves a released address for its owner, on all nodes.
                    preferred: others get it if the pool has no free address.
                    required: others get it only after stickyFor. Only for StatefulSets: each pod of a Deployment or Job has another name, and would
                    reserve another address.
                  type: string
                  enum: [preferred, required]
                stickyFor: {type: string, pattern: "^(0|([0-9.]+(h|m|s|ms))+)$", description: "A duration; default: 24h."}
                cooldown: {type: string, pattern: "^(0|([0-9.]+(h|m|s|ms))+)$", description: "How long a released address is not used again; default: 30s."}
                quarantine: {type: string, pattern: "^(0|([0-9.]+(h|m|s|ms))+)$", description: "How long an address that another machine uses is not allocated; default: 10m."}
                quota:
                  description: |-
                    How many addresses nodes may hold, in all range sets; default: no limit. Whole blocks count: with a quota of 256, a routed pool with the
                    default blockSize has blocks for four nodes.
                  type: integer
                  format: int64
                  minimum: 0
                namespaces:
                  description: |-
                    Namespaces whose pods may choose the pool by the annotation underlay-cni.github.io/pool; default: all. Pods of a Network
                    with this pool get its addresses in any case.
                  type: array
                  minItems: 1
                  items: {type: string}
            status:
              description: Written by the controller.
              type: object
              properties:
                usable: {type: integer, format: int64, description: "Usable addresses within the quota, of the range set with the fewest unused ones."}
                free: {type: integer, format: int64, description: "Unused addresses of that range set. Those in blocks of more than one address count as used, and so do reserved ones with sticky required."}
                nodes: {type: integer, description: Number of nodes that hold blocks.}
                reason: {type: string, description: Why no addresses are allocated from the pool.}
                conditions:
                  description: "Ready: pods get addresses of the pool. If not, the reason is Invalid, Overlap, QuotaTooSmall or Deleting."
                  type: array
                  maxItems: 8
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: {type: string, maxLength: 316}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string, minLength: 1, maxLength: 1024, pattern: "^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$"}
                      message: {type: string, maxLength: 32768}
                      lastTransitionTime: {type: string, format: date-time}
                      observedGeneration: {type: integer, format: int64, minimum: 0, description: metadata.generation of the specification that the condition is about.}
---
# Source: underlay/templates/crds.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: networks.underlay-cni.github.io
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
spec:
  group: underlay-cni.github.io
  scope: Cluster
  names: {kind: Network, listKind: NetworkList, plural: networks, singular: network, shortNames: [unet]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Type, type: string, jsonPath: .spec.type}
        - {name: Pool, type: string, jsonPath: .spec.pool}
        - {name: Interface, type: string, jsonPath: .spec.interface}
        - {name: Namespaces, type: string, jsonPath: .spec.namespaces}
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: VNI, type: integer, jsonPath: .status.vni, priority: 1}
        - {name: Tenant, type: string, jsonPath: .spec.tenant, priority: 1}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: |-
            How pods are attached to an interface of the nodes (macvlan, ipvlan) or to a VXLAN segment, or how the nodes that have
            blocks of a pool reach each other (hostgw, vxlan).
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [type]
              x-kubernetes-validations:
                - {rule: "!(self.type in ['macvlan', 'ipvlan']) || has(self.interface)", message: "interface is required with the types macvlan and ipvlan"}
                - {rule: "self.type == 'segment' || has(self.pool)", message: pool is required}
                - rule: "!has(self.mode) || self.type == (self.mode in ['l2', 'l3', 'l3s'] ? 'ipvlan' : 'macvlan')"
                  message: "macvlan has the modes bridge, private, vepa, passthru and source; ipvlan has l2, l3 and l3s; other types have none"
                - rule: "!has(self.guard) || !self.guard || !has(self.mode) || self.mode in ['bridge', 'private', 'vepa', 'l2']"
                  message: "guard needs the mode bridge, private or vepa of macvlan, or l2 of ipvlan"
                - rule: "!has(self.services) || size(self.services) == 0 || has(self.guard) && self.guard || !has(self.mode) || self.mode in ['bridge', 'l2', 'l3', 'l3s']"
                  message: "with macvlan, services need the mode bridge, or guard: true"
                - rule: "!has(self.allowedMACs) || size(self.allowedMACs) == 0 || has(self.guard) && self.guard && self.type in ['macvlan', 'segment']"
                  message: "allowedMACs needs guard: true, and the type macvlan or segment"
                - rule: "!has(self.allowedEtherTypes) || size(self.allowedEtherTypes) == 0 || has(self.guard) && self.guard && self.type in ['macvlan', 'segment']"
                  message: "allowedEtherTypes needs guard: true, and the type macvlan or segment"
              properties:
                tenant: {type: string, description: That of the pool.}
                pool: {type: string, description: Name of the IPPool; not needed for a segment.}
                type:
                  description: |-
                    hostgw: routes to the address of the other node.
                    vxlan: routes through a VXLAN tunnel.
                    segment: one L2 network over all nodes that have attachments in it.
                    macvlan, ipvlan: pods are on the network of an interface of the nodes.
                  type: string
                  enum: [macvlan, ipvlan, segment, hostgw, vxlan]
                interface:
                  type: string
                  description: "Interface of the nodes, by its name or an alternative name. Default of a segment: that of the default route."
                vlan: {type: integer, minimum: 1, maximum: 4094, description: VLAN on the interface.}
                mode: {type: string, enum: [bridge, private, vepa, passthru, source, l2, l3, l3s], description: "Mode of macvlan (default: bridge) or ipvlan (default: l2)."}
                services:
                  description: |-
                    Ranges of the cluster's Services, such as 10.96.0.0/12. With macvlan and ipvlan, pods reach them by their node.
                    Not needed if another interface of the pods has the default route.
                  type: array
                  items: {type: string, format: cidr}
                guard:
                  type: boolean
                  description: "Pods can send only with their own addresses, and network policies apply: NetworkPolicy on the primary network of pods, else MultiNetworkPolicy."
                allowedAddresses:
                  description: "With guard: further addresses and prefixes that pods may use, such as the virtual address of keepalived."
                  type: array
                  items: {type: string}
                allowedMACs:
                  description: "With guard, on macvlan and segment: further MAC addresses that pods may use, and prefixes such as 52:54:00:00:00:00/24."
                  type: array
                  items: {type: string}
                allowedEtherTypes:
                  description: 'With guard, on macvlan and segment: protocols that pods may use besides ARP, IPv4 and IPv6, such as "0x88cc" for LLDP.'
                  type: array
                  maxItems: 8
                  items: {type: string, pattern: "^0[xX][0-9a-fA-F]{3,4}$"}
                acceptRA:
                  type: boolean
                  description: "With macvlan, and ipvlan in mode l2: pods also take addresses and routes from router advertisements; with guard, only routes."
                namespaces:
                  description: |-
                    Namespaces whose pods may use the network, by the annotation k8s.v1.cni.cncf.io/networks. "*" is all of them. Each has
                    a NetworkAttachmentDefinition of the same name.
                  type: array
                  items: {type: string}
                vni: {type: integer, minimum: 0, maximum: 16777215, description: "Unlike that of any other network; default: allocated."}
                port: {type: integer, minimum: 0, maximum: 65535, description: "UDP port of VXLAN; default: 8472."}
                directRouting: {type: boolean, description: Routes without VXLAN between nodes that share a subnet.}
                viaRouters:
                  type: boolean
                  description: "With hostgw: nodes on other links are reached through the site's routers, which need routes to the nodes' blocks, by BGP or static ones."
            status:
              description: Written by the controller.
              type: object
              properties:
                vni: {type: integer, description: "VNI in use. The network keeps it if a later manifest has none."}
                conditions:
                  description: "Ready: pods can use the network. If not, the reason is Invalid, PoolNotReady, VNIPending, DefinitionFailed or Deleting."
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: {type: string, maxLength: 316}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string, minLength: 1, maxLength: 1024, pattern: "^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$"}
                      message: {type: string, maxLength: 32768}
                      lastTransitionTime: {type: string, format: date-time}
                      observedGeneration: {type: integer, format: int64, minimum: 0, description: metadata.generation of the specification that the condition is about.}
---
# Source: underlay/templates/crds.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: ipblocks.underlay-cni.github.io
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
spec:
  group: underlay-cni.github.io
  scope: Cluster
  names: {kind: IPBlock, listKind: IPBlockList, plural: ipblocks, singular: ipblock, shortNames: [ipb]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: CIDR, type: string, jsonPath: .spec.cidr}
        - {name: Node, type: string, jsonPath: .spec.node}
        - {name: In use, type: boolean, jsonPath: .spec.inUse}
        - {name: Owner, type: string, jsonPath: .spec.owner}
        - {name: MAC, type: string, jsonPath: .spec.mac, priority: 1}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: |-
            A range of addresses of an IPPool that one node holds. Agents write these objects; after a change by hand
            two containers may get the same address.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [poolUID, cidr]
              properties:
                poolUID: {type: string, description: metadata.uid of the IPPool.}
                cidr: {type: string}
                node: {type: string, description: Node that holds the block; none if it is reserved for the owner.}
                ledger: {type: string, description: ID of the node's ledger that claimed the block.}
                owner: {type: string, description: "Pod (namespace/name) or container that uses the address, had it last, or for which it is reserved."}
                inUse: {type: boolean, description: "A container uses an address of this block, or one is quarantined."}
                mac: {type: string, description: MAC address of the interface that uses the address.}
                reservedAt: {type: string, format: date-time}
                releaseRequestedAt: {type: string, format: date-time, description: When the node was asked to release the block.}
---
# Source: underlay/templates/crds.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: bgpconfigurations.underlay-cni.github.io
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
spec:
  group: underlay-cni.github.io
  scope: Cluster
  names: {kind: BGPConfiguration, listKind: BGPConfigurationList, plural: bgpconfigurations, singular: bgpconfiguration, shortNames: [bgpconf]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: AS, type: integer, jsonPath: .spec.as}
        - {name: Nodes, type: string, jsonPath: .spec.nodeSelector}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: |-
            How nodes announce the addresses of their pods to routers by BGP: the blocks of networks with viaRouters. If several objects
            select a node, the first one by name applies. A change of as, holdTime or gracefulRestart, and the removal of bfd, end the
            sessions: routers drop the routes of all these nodes for some seconds.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [as]
              x-kubernetes-validations:
                - {rule: "!has(self.bfd) || !has(self.routers) || self.routers.all(r, !has(r.ttlSecurity) || !r.ttlSecurity)", message: ttlSecurity cannot be used with bfd}
              properties:
                nodeSelector:
                  description: "Nodes by their labels; default: all."
                  type: object
                  properties:
                    matchLabels: {type: object, additionalProperties: {type: string}}
                    matchExpressions:
                      type: array
                      maxItems: 64
                      items:
                        type: object
                        required: [key, operator]
                        x-kubernetes-validations:
                          - rule: "(self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values) > 0)"
                            message: "In and NotIn need values, Exists and DoesNotExist have none"
                        properties:
                          key: {type: string}
                          operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                          values: {type: array, items: {type: string}}
                as: {type: integer, format: int64, minimum: 1, maximum: 4294967295, description: AS number of the nodes.}
                routers:
                  description: "Default: the default gateway of the node."
                  type: array
                  maxItems: 64
                  items:
                    type: object
                    x-kubernetes-validations:
                      - rule: "(has(self.address) ? 1 : 0) + (has(self.interface) ? 1 : 0) + (has(self.gateway) && self.gateway ? 1 : 0) == 1"
                        message: "needs exactly one of address, interface and gateway: true"
                    properties:
                      address:
                        description: IP address that is not link-local.
                        type: string
                        maxLength: 45
                        anyOf: [{format: ipv4}, {format: ipv6}]
                        x-kubernetes-validations:
                          - {rule: "!self.matches('^[fF][eE][89abAB]')", message: "is link-local; set interface instead"}
                      interface: {type: string, description: Interface with one router on it (BGP unnumbered).}
                      gateway: {type: boolean, description: The default gateway.}
                      as: {type: integer, format: int64, minimum: 1, maximum: 4294967295, description: "AS number of the router; default: any."}
                      passwordFile: {type: string, description: Key of the Secret underlayd in the namespace of the agents.}
                      ttlSecurity: {type: boolean, description: Drops packets that another router has forwarded (RFC 5082).}
                communities:
                  description: Communities of all routes, such as "65001:100".
                  type: array
                  items: {type: string, pattern: "^[0-9]{1,5}:[0-9]{1,5}$"}
                holdTime:
                  description: "A duration; default: 9s."
                  type: string
                  pattern: "^([0-9]{1,5}(h|m|s)){1,3}$"
                  maxLength: 18
                  x-kubernetes-validations:
                    - {rule: "duration(self) >= duration('3s') && duration(self) <= duration('65535s')", message: is not between 3s and 65535s}
                gracefulRestart:
                  description: "How long routers keep the routes while the agent is away; default: 2m. 0s disables it."
                  type: string
                  pattern: "^([0-9]{1,5}(h|m|s)){1,3}$"
                  maxLength: 18
                  x-kubernetes-validations: [{rule: "duration(self) <= duration('4095s')", message: is longer than 4095s}]
                bfd:
                  description: "Interval of BFD packets, such as 300ms; default: no BFD."
                  type: string
                  pattern: "^([0-9]{1,5}(m|s|ms)){1,3}$"
                  maxLength: 21
                  x-kubernetes-validations:
                    - {rule: "duration(self) >= duration('100ms') && duration(self) <= duration('1m')", message: is not between 100ms and 1m}
                announce:
                  description: Prefixes besides the blocks, such as anycast addresses.
                  type: array
                  items: {type: string, format: cidr}
---
# Source: underlay/templates/multinetworkpolicies.yaml
# The resource of the Network Plumbing Working Group: a NetworkPolicy for secondary networks of pods.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: multi-networkpolicies.k8s.cni.cncf.io
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names:
    kind: MultiNetworkPolicy
    listKind: MultiNetworkPolicyList
    plural: multi-networkpolicies
    singular: multi-networkpolicy
    shortNames: [multi-policy]
  versions:
    - name: v1beta1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: |-
            Who may reach pods on the networks that the annotation k8s.v1.cni.cncf.io/policy-for names, and whom they may reach. The
            specification is that of a NetworkPolicy.
          type: object
          properties:
            spec:
              type: object
              required: [podSelector]
              properties:
                podSelector: {type: object, properties: {
                  matchLabels: {type: object, additionalProperties: {type: string}},
                  matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
                    key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}}
                policyTypes: {type: array, items: {type: string, enum: [Ingress, Egress]}}
                ingress:
                  type: array
                  items:
                    type: object
                    properties:
                      from: {type: array, items: {type: object, properties: {
                        podSelector: {type: object, properties: {
                        matchLabels: {type: object, additionalProperties: {type: string}},
                        matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
                          key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}}, namespaceSelector: {type: object, properties: {
                        matchLabels: {type: object, additionalProperties: {type: string}},
                        matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
                          key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}},
                        ipBlock: {type: object, required: [cidr], properties: {cidr: {type: string}, except: {type: array, items: {type: string}}}}}}}
                      ports: {type: array, items: {type: object, properties: {
                        protocol: {type: string, enum: [TCP, UDP, SCTP, ICMP]}, port: {x-kubernetes-int-or-string: true}, endPort: {type: integer}}}}
                egress:
                  type: array
                  items:
                    type: object
                    properties:
                      to: {type: array, items: {type: object, properties: {
                        podSelector: {type: object, properties: {
                        matchLabels: {type: object, additionalProperties: {type: string}},
                        matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
                          key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}}, namespaceSelector: {type: object, properties: {
                        matchLabels: {type: object, additionalProperties: {type: string}},
                        matchExpressions: {type: array, items: {type: object, required: [key, operator], properties: {
                          key: {type: string}, operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}, values: {type: array, items: {type: string}}}}}}},
                        ipBlock: {type: object, required: [cidr], properties: {cidr: {type: string}, except: {type: array, items: {type: string}}}}}}}
                      ports: {type: array, items: {type: object, properties: {
                        protocol: {type: string, enum: [TCP, UDP, SCTP, ICMP]}, port: {x-kubernetes-int-or-string: true}, endPort: {type: integer}}}}
---
# Source: underlay/templates/networkattachmentdefinitions.yaml
# The resource of the Network Plumbing Working Group. Multus brings it, too.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: network-attachment-definitions.k8s.cni.cncf.io
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false}
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names:
    kind: NetworkAttachmentDefinition
    listKind: NetworkAttachmentDefinitionList
    plural: network-attachment-definitions
    singular: network-attachment-definition
    shortNames: [net-attach-def]
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: A network that pods can be attached to, by the annotation k8s.v1.cni.cncf.io/networks.
          type: object
          properties:
            spec:
              type: object
              properties:
                config: {type: string, description: "Network configuration, or list, of the CNI specification."}
---
# Source: underlay/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: underlayd
rules:
  - apiGroups: [underlay-cni.github.io]
    resources: [ippools, networks, bgpconfigurations]
    verbs: [get, list, watch]
  - apiGroups: [underlay-cni.github.io]
    resources: [ipblocks]
    verbs: [get, list, watch, create, update, delete]
  # The secondary networks of pods, and the pools that pods choose.
  - apiGroups: [""]
    resources: [pods, namespaces]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [pods/status]
    verbs: [patch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [network-attachment-definitions]
    verbs: [get, list, watch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
  # An annotation of each Node has the addresses of its agent, which removes the startup taint, and sets the condition
  # NetworkUnavailable.
  - apiGroups: [""]
    resources: [nodes, nodes/status]
    verbs: [get, list, watch, update]
  # Network policies of guarded containers.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, list, watch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [multi-networkpolicies]
    verbs: [get, list, watch]
  # A policy that allows the pods behind a Service also allows the Service.
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [get, list, watch]
---
# Source: underlay/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: underlay-controller
rules:
  - apiGroups: [underlay-cni.github.io]
    resources: [ippools, networks, ipblocks]
    verbs: [get, list, watch, update, delete]
  - apiGroups: [underlay-cni.github.io]
    resources: [ippools/status, networks/status]
    verbs: [update, patch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [network-attachment-definitions]
    verbs: [get, list, watch, create, update, delete]
  - apiGroups: [""]
    resources: [nodes, namespaces]
    verbs: [get, list, watch]
---
# Source: underlay/templates/rbac.yaml
# What the roles view, edit and admin of Kubernetes may do.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: underlay-view
  labels:
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [underlay-cni.github.io]
    resources: [ippools, networks, ipblocks, bgpconfigurations]
    verbs: [get, list, watch]
  - apiGroups: [k8s.cni.cncf.io]
    resources: [network-attachment-definitions, multi-networkpolicies]
    verbs: [get, list, watch]
---
# Source: underlay/templates/rbac.yaml
# Those who may write a NetworkPolicy may also write a MultiNetworkPolicy.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: underlay-edit
  labels:
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [k8s.cni.cncf.io]
    resources: [multi-networkpolicies]
    verbs: [create, update, patch, delete, deletecollection]
---
# Source: underlay/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: underlayd
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: underlayd}
subjects:
  - {kind: ServiceAccount, name: underlayd, namespace: underlay}
---
# Source: underlay/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: underlay-controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: underlay-controller}
subjects:
  - {kind: ServiceAccount, name: underlay-controller, namespace: underlay}
---
# Source: underlay/templates/rbac.yaml
# Each agent, and the controller that leads, renews a Lease.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: underlayd
  namespace: underlay
  annotations: {helm.sh/resource-policy: keep}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [underlayd]
    verbs: [get]
---
# Source: underlay/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: underlayd
  namespace: underlay
  annotations: {helm.sh/resource-policy: keep}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: underlayd}
subjects:
  - {kind: ServiceAccount, name: underlayd, namespace: underlay}
  - {kind: ServiceAccount, name: underlay-controller, namespace: underlay}
---
# Source: underlay/templates/agent.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: underlayd
  namespace: underlay
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: underlayd}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {app.kubernetes.io/name: underlayd}
      annotations: {underlay-cni.github.io/underlayd.json: "{\"cniConfDir\":\"/etc/cni/net.d\",\"datastore\":{\"kubernetes\":{\"namespace\":\"underlay\"}},\"primaryNetwork\":\"\"}"}
    spec:
      serviceAccountName: underlayd
      # The agent needs no pod network, so it starts on a node that has none yet.
      hostNetwork: true
      hostPID: true
      priorityClassName: system-node-critical
      tolerations: [{operator: Exists}]
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: # these nodes cannot run it
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
      containers:
        - name: underlayd
          image: ghcr.io/underlay-cni/underlay:0.1.0
          imagePullPolicy: IfNotPresent
          args: [--install, /opt/cni/bin]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext: {privileged: true}
          readinessProbe:
            exec: {command: [/underlayctl, status]}
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 20m
              memory: 64Mi
          volumeMounts:
            - {name: config, mountPath: /etc/underlay}
            - {name: run, mountPath: /run}
            - {name: state, mountPath: /var/lib/underlay}
            - {name: log, mountPath: /var/log/underlay}
            - {name: cni-bin, mountPath: /opt/cni/bin}
            - {name: cni-conf, mountPath: /etc/cni/net.d}
      volumes:
        # The Secret has the passwords that BGPConfigurations name, if any.
        - name: config
          projected: {sources: [{downwardAPI: {items: [{path: underlayd.json, fieldRef: {fieldPath: "metadata.annotations['underlay-cni.github.io/underlayd.json']"}}]}}, {secret: {name: underlayd, optional: true}}]}
        # The ledger and the sockets. The agent finds network namespaces and eBPF programs through /proc/1/root: mounts are propagated only from
        # shared ones, which hosts without systemd do not have.
        - {name: run, hostPath: {path: /run}}
        - {name: state, hostPath: {path: /var/lib/underlay, type: DirectoryOrCreate}}
        - {name: log, hostPath: {path: /var/log/underlay, type: DirectoryOrCreate}}
        - {name: cni-bin, hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}}
        - {name: cni-conf, hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}}
---
# Source: underlay/templates/controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: underlay-controller
  namespace: underlay
spec:
  # One leads. The other one takes over within 20 seconds.
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: underlay-controller}
  template:
    metadata:
      labels: {app.kubernetes.io/name: underlay-controller}
      annotations: {underlay-cni.github.io/underlayd.json: "{\"cniConfDir\":\"/etc/cni/net.d\",\"datastore\":{\"kubernetes\":{\"namespace\":\"underlay\"}},\"primaryNetwork\":\"\"}"}
    spec:
      serviceAccountName: underlay-controller
      # It needs no pod network.
      hostNetwork: true
      priorityClassName: system-cluster-critical
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoSchedule}
        - {key: node.kubernetes.io/network-unavailable, operator: Exists, effect: NoSchedule}
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
        - {key: CriticalAddonsOnly, operator: Exists}
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app.kubernetes.io/name: underlay-controller}}}
      containers:
        - name: controller
          image: ghcr.io/underlay-cni/underlay:0.1.0
          imagePullPolicy: IfNotPresent
          args: [--controller]
          securityContext: {runAsUser: 65534, runAsNonRoot: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            requests:
              cpu: 20m
              memory: 64Mi
          volumeMounts:
            - {name: config, mountPath: /etc/underlay}
      volumes:
        - {name: config, downwardAPI: {items: [{path: underlayd.json, fieldRef: {fieldPath: "metadata.annotations['underlay-cni.github.io/underlayd.json']"}}]}}
---
# Source: underlay/templates/flowschema.yaml
# The requests of agents have a queue of their own beside the components of Kubernetes. By default, they would wait behind
# those of all other pods.
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: underlay
spec:
  matchingPrecedence: 1000
  priorityLevelConfiguration: {name: workload-high}
  distinguisherMethod: {type: ByUser}
  rules:
    - subjects:
        - {kind: ServiceAccount, serviceAccount: {name: underlayd, namespace: underlay}}
        - {kind: ServiceAccount, serviceAccount: {name: underlay-controller, namespace: underlay}}
      resourceRules:
        - {verbs: ["*"], apiGroups: ["*"], resources: ["*"], clusterScope: true, namespaces: ["*"]}
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-blocks
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {"apiGroups":["underlay-cni.github.io"],"apiVersions":["*"],"operations":["CREATE","UPDATE","DELETE"],"resources":["ipblocks"]}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:underlay:underlayd'
  variables:
    - name: node
      expression: request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
    - name: sameMetadata
      expression: object != null && oldObject != null && ['labels', 'finalizers', 'ownerReferences'].all(k, object.metadata[?k] == oldObject.metadata[?k])
  validations:
    - expression: "variables.node != '' && ((oldObject == null || oldObject.spec.?node.orValue('') in ['', variables.node]) && (object == null || object.spec.?node.orValue('') in ['', variables.node]) || variables.sameMetadata && ['poolUID', 'cidr', 'node', 'ledger', 'owner', 'inUse', 'mac', 'reservedAt'].all(k, object.spec[?k] == oldObject.spec[?k]))"
      reason: Forbidden
      message: an agent may change only the blocks of its own node
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-nodes
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {"apiGroups":[""],"apiVersions":["*"],"operations":["CREATE","UPDATE","DELETE"],"resources":["nodes","nodes/status"]}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:underlay:underlayd'
  variables:
    - name: node
      expression: request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
    - name: sameMetadata
      expression: object != null && oldObject != null && ['labels', 'finalizers', 'ownerReferences'].all(k, object.metadata[?k] == oldObject.metadata[?k])
  validations:
    - expression: "variables.sameMetadata && object.metadata.name == variables.node && (object.spec == oldObject.spec || [object.spec, oldObject.spec].all(s, s.all(k, k == 'taints' || object.spec[?k] == oldObject.spec[?k])) && object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(t, t.key != 'underlay-cni.github.io/agent-not-ready'))"
      reason: Forbidden
      message: an agent may change only the annotations and the status of its own Node, and remove its startup taint; if a mutating policy changes the labels of Nodes, exclude the agents from it
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-leases
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {"apiGroups":["coordination.k8s.io"],"apiVersions":["*"],"operations":["CREATE","UPDATE","DELETE"],"resources":["leases"]}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:underlay:underlayd'
  variables:
    - name: node
      expression: request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
    - name: sameMetadata
      expression: object != null && oldObject != null && ['labels', 'finalizers', 'ownerReferences'].all(k, object.metadata[?k] == oldObject.metadata[?k])
  validations:
    - expression: "request.name == 'node.' + variables.node"
      reason: Forbidden
      message: an agent may change only the Lease of its own node
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-pods
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {"apiGroups":[""],"apiVersions":["*"],"operations":["CREATE","UPDATE","DELETE"],"resources":["pods/status"]}
  matchConditions:
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:underlay:underlayd'
  variables:
    - name: node
      expression: request.userInfo.extra[?'authentication.kubernetes.io/node-name'][?0].orValue('')
    - name: sameMetadata
      expression: object != null && oldObject != null && ['labels', 'finalizers', 'ownerReferences'].all(k, object.metadata[?k] == oldObject.metadata[?k])
  validations:
    - expression: "variables.sameMetadata && object.spec.nodeName == variables.node"
      reason: Forbidden
      message: an agent may change only the status and annotations of pods on its own node
---
# Source: underlay/templates/policy.yaml
# Network policies trust the addresses in the annotation network-status, like those in the status of a pod. So whoever may not write the status may
# not write the annotation either. Multus and the agents write it with the status.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: underlay-network-status
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: ["*"], resources: [pods], operations: [CREATE, UPDATE]}
  matchConditions:
    - name: annotation
      expression: object.metadata.?annotations[?'k8s.v1.cni.cncf.io/network-status'].hasValue()
  validations:
    - expression: >-
        oldObject != null && oldObject.metadata.?annotations[?'k8s.v1.cni.cncf.io/network-status'] == object.metadata.?annotations[?'k8s.v1.cni.cncf.io/network-status'] ||
        authorizer.group('').resource('pods').subresource('status').namespace(request.namespace).check('update').allowed()
      reason: Forbidden
      message: remove the annotation k8s.v1.cni.cncf.io/network-status (with kubectl debug, use --profile=general); only those who may update the status of pods may write it
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-blocks
spec:
  policyName: underlay-blocks
  validationActions: [Deny]
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-nodes
spec:
  policyName: underlay-nodes
  validationActions: [Deny]
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-leases
spec:
  policyName: underlay-leases
  validationActions: [Deny]
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-pods
spec:
  policyName: underlay-pods
  validationActions: [Deny]
---
# Source: underlay/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: underlay-network-status
spec:
  policyName: underlay-network-status
  validationActions: [Deny]
