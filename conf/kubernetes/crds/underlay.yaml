---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false
    controller-gen.kubebuilder.io/version: v0.22.0
    helm.sh/resource-policy: keep
  name: bgpconfigurations.underlay-cni.github.io
spec:
  group: underlay-cni.github.io
  names:
    categories:
    - underlay
    kind: BGPConfiguration
    listKind: BGPConfigurationList
    plural: bgpconfigurations
    shortNames:
    - bgpconf
    singular: bgpconfiguration
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.localASN
      name: Local ASN
      type: integer
    - jsonPath: .spec.nodeSelector
      name: Nodes
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          BGPConfiguration says how nodes announce the blocks of networks with viaRouters to routers. If several select a node,
          the first one by name applies. A change of localASN, holdTime or gracefulRestart, and the removal of bfd, end the
          sessions: routers drop the routes of all these nodes for some seconds.
        properties:
          apiVersion:
            description: |-
              APIVersion defines the versioned schema of this representation of an object.
              Servers should convert recognized schemas to the latest internal value, and
              may reject unrecognized values.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources
            type: string
          kind:
            description: |-
              Kind is a string value representing the REST resource this object represents.
              Servers may infer this from the endpoint the client submits requests to.
              Cannot be updated.
              In CamelCase.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds
            type: string
          metadata:
            type: object
          spec:
            description: BGPConfigurationSpec has the settings of the nodes that it
              selects.
            properties:
              announce:
                description: Announce has prefixes besides the blocks, such as anycast
                  addresses.
                items:
                  description: CIDR is an IPv4 or IPv6 prefix without host bits, such
                    as 192.0.2.0/24.
                  maxLength: 49
                  type: string
                  x-kubernetes-validations:
                  - message: must be a prefix without host bits, such as 192.0.2.0/24
                    rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                maxItems: 1024
                type: array
                x-kubernetes-list-type: atomic
              bfd:
                description: BFD is the interval of BFD packets (RFC 5880), such as
                  300ms. Without it, there is no BFD.
                maxLength: 32
                pattern: ^([0-9]{1,6}(h|m|s|ms)){1,4}$
                type: string
                x-kubernetes-validations:
                - message: must be from 100ms to 1m
                  rule: duration(self) >= duration('100ms') && duration(self) <= duration('1m')
              communities:
                description: Communities of all routes (RFC 1997), such as "65001:100".
                items:
                  maxLength: 11
                  pattern: ^[0-9]{1,5}:[0-9]{1,5}$
                  type: string
                  x-kubernetes-validations:
                  - message: must be two numbers up to 65535
                    rule: '!self.matches(''^[0-9]+:[0-9]+$'') || self.split('':'',
                      2).all(n, int(n) <= 65535)'
                maxItems: 64
                type: array
                x-kubernetes-list-type: atomic
              gracefulRestart:
                default: 2m
                description: GracefulRestart is how long routers keep the routes while
                  the agent is away (RFC 4724). 0s disables it.
                maxLength: 32
                pattern: ^([0-9]{1,6}(h|m|s|ms)){1,4}$
                type: string
                x-kubernetes-validations:
                - message: must be whole seconds up to 4095s
                  rule: '!self.contains(''ms'') && duration(self) <= duration(''4095s'')'
              holdTime:
                default: 9s
                description: HoldTime is how long a session lasts without a message
                  (RFC 4271).
                maxLength: 32
                pattern: ^([0-9]{1,6}(h|m|s|ms)){1,4}$
                type: string
                x-kubernetes-validations:
                - message: must be whole seconds from 3s to 65535s
                  rule: '!self.contains(''ms'') && duration(self) >= duration(''3s'')
                    && duration(self) <= duration(''65535s'')'
              localASN:
                description: LocalASN is the AS number of the nodes.
                format: int64
                maximum: 4294967295
                minimum: 1
                type: integer
              nodeSelector:
                description: NodeSelector selects nodes by their labels. The default
                  is all nodes.
                properties:
                  matchExpressions:
                    description: matchExpressions is a list of label selector requirements.
                      The requirements are ANDed.
                    items:
                      description: |-
                        A label selector requirement is a selector that contains values, a key, and an operator that
                        relates the key and values.
                      properties:
                        key:
                          description: key is the label key that the selector applies
                            to.
                          type: string
                        operator:
                          description: |-
                            operator represents a key's relationship to a set of values.
                            Valid operators are In, NotIn, Exists and DoesNotExist.
                          type: string
                        values:
                          description: |-
                            values is an array of string values. If the operator is In or NotIn,
                            the values array must be non-empty. If the operator is Exists or DoesNotExist,
                            the values array must be empty. This array is replaced during a strategic
                            merge patch.
                          items:
                            type: string
                          type: array
                          x-kubernetes-list-type: atomic
                      required:
                      - key
                      - operator
                      type: object
                    type: array
                    x-kubernetes-list-type: atomic
                  matchLabels:
                    additionalProperties:
                      type: string
                    description: |-
                      matchLabels is a map of {key,value} pairs. A single {key,value} in the matchLabels
                      map is equivalent to an element of matchExpressions, whose key field is "key", the
                      operator is "In", and the values array contains only "value". The requirements are ANDed.
                    type: object
                type: object
                x-kubernetes-map-type: atomic
                x-kubernetes-validations:
                - message: In and NotIn need values, and Exists and DoesNotExist have
                    none
                  rule: '!has(self.matchExpressions) || self.matchExpressions.all(e,
                    (e.operator in [''In'', ''NotIn'']) == (has(e.values) && size(e.values)
                    > 0))'
              peers:
                description: Peers are the routers. The default is the default gateway
                  of the node.
                items:
                  description: BGPPeer is a router. Exactly one of address, interface
                    and gateway says which.
                  properties:
                    address:
                      description: Address of the router.
                      maxLength: 45
                      type: string
                      x-kubernetes-validations:
                      - message: must be an IP address such as 192.0.2.1
                        rule: isIP(self)
                    gateway:
                      description: Gateway means the default gateways of the node.
                      type: boolean
                    interface:
                      description: Interface with one router on it, which is known
                        by its link-local address (BGP unnumbered).
                      maxLength: 127
                      pattern: ^[^/:\s\x00]+$
                      type: string
                    passwordSecretRef:
                      description: PasswordSecretRef has the password of the session
                        (TCP MD5, RFC 2385). Without it, there is none.
                      properties:
                        key:
                          description: Key in the Secret.
                          maxLength: 253
                          pattern: ^[-_a-zA-Z0-9][-._a-zA-Z0-9]*$
                          type: string
                        name:
                          description: Name of the Secret.
                          maxLength: 63
                          pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                          type: string
                      required:
                      - key
                      - name
                      type: object
                    peerASN:
                      description: PeerASN is the AS number of the router. Without
                        it, any is accepted.
                      format: int64
                      maximum: 4294967295
                      minimum: 1
                      type: integer
                    ttlSecurity:
                      description: TTLSecurity drops packets that another router has
                        forwarded (RFC 5082). The router needs the same setting.
                      type: boolean
                  type: object
                  x-kubernetes-validations:
                  - message: 'needs exactly one of address, interface and gateway:
                      true'
                    rule: '[has(self.address), has(self.interface), self.?gateway.orValue(false)].exists_one(set,
                      set)'
                  - fieldPath: .address
                    message: is link-local; set interface instead
                    rule: '!has(self.address) || !self.address.matches(''^[fF][eE][89abAB][0-9a-fA-F]:'')'
                maxItems: 64
                type: array
                x-kubernetes-list-type: atomic
            required:
            - localASN
            type: object
            x-kubernetes-validations:
            - fieldPath: .bfd
              message: cannot be used with ttlSecurity; remove one of them
              rule: '!has(self.bfd) || !has(self.peers) || self.peers.all(p, !p.?ttlSecurity.orValue(false))'
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false
    controller-gen.kubebuilder.io/version: v0.22.0
    helm.sh/resource-policy: keep
  name: controllersets.underlay-cni.github.io
spec:
  group: underlay-cni.github.io
  names:
    categories:
    - underlay
    kind: ControllerSet
    listKind: ControllerSetList
    plural: controllersets
    singular: controllerset
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          ControllerSet says where agents find the replicas of underlay-controller, so that they need no Service and no DNS. Each
          replica adds itself. There is one, with the name "cluster".
        properties:
          apiVersion:
            description: |-
              APIVersion defines the versioned schema of this representation of an object.
              Servers should convert recognized schemas to the latest internal value, and
              may reject unrecognized values.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources
            type: string
          kind:
            description: |-
              Kind is a string value representing the REST resource this object represents.
              Servers may infer this from the endpoint the client submits requests to.
              Cannot be updated.
              In CamelCase.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds
            type: string
          metadata:
            type: object
          spec:
            description: ControllerSetSpec has the replicas.
            properties:
              controllers:
                description: Controllers that serve agents. One that was killed stays
                  until the next one starts.
                items:
                  description: Controller is a replica of underlay-controller.
                  properties:
                    addresses:
                      description: Addresses at which it listens, each with its TCP
                        port, such as 192.0.2.1:9144.
                      items:
                        type: string
                      type: array
                      x-kubernetes-list-type: atomic
                    hostname:
                      description: Hostname is only displayed.
                      type: string
                    publicKey:
                      description: PublicKey is the Ed25519 key, in base64, by which
                        agents recognize it. It has a new one at each start.
                      maxLength: 44
                      type: string
                  required:
                  - addresses
                  - hostname
                  - publicKey
                  type: object
                type: array
                x-kubernetes-list-type: atomic
            type: object
        required:
        - spec
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be cluster
          rule: self.metadata.name == 'cluster'
    served: true
    storage: true
    subresources: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false
    controller-gen.kubebuilder.io/version: v0.22.0
    helm.sh/resource-policy: keep
  name: ipblocks.underlay-cni.github.io
spec:
  group: underlay-cni.github.io
  names:
    categories:
    - underlay
    kind: IPBlock
    listKind: IPBlockList
    plural: ipblocks
    shortNames:
    - ipb
    singular: ipblock
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.pool
      name: Pool
      type: string
    - jsonPath: .spec.cidr
      name: CIDR
      type: string
    - jsonPath: .spec.node
      name: Node
      type: string
    - jsonPath: .spec.inUse
      name: In use
      type: boolean
    - jsonPath: .spec.owner
      name: Owner
      type: string
    - jsonPath: .spec.standby
      name: Standby
      priority: 1
      type: string
    - jsonPath: .spec.reservation.interface
      name: Reserved
      priority: 1
      type: string
    - jsonPath: .spec.mac
      name: MAC
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          IPBlock is a part of an IPPool that one node holds: by default one address of a Flat pool. Its name consists of the name
          of the pool and the address, so that two nodes cannot create the same block. Agents write these objects. After a change
          by hand, two containers may get the same address.
        properties:
          apiVersion:
            description: |-
              APIVersion defines the versioned schema of this representation of an object.
              Servers should convert recognized schemas to the latest internal value, and
              may reject unrecognized values.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources
            type: string
          kind:
            description: |-
              Kind is a string value representing the REST resource this object represents.
              Servers may infer this from the endpoint the client submits requests to.
              Cannot be updated.
              In CamelCase.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds
            type: string
          metadata:
            type: object
          spec:
            description: IPBlockSpec says who has a block.
            properties:
              cidr:
                description: CIDR has the addresses of the block.
                maxLength: 49
                type: string
                x-kubernetes-validations:
                - message: must be a prefix without host bits, such as 192.0.2.0/24
                  rule: isCIDR(self) && cidr(self) == cidr(self).masked()
              inUse:
                description: InUse is true if a container uses an address of the block,
                  or one is quarantined.
                type: boolean
              ledger:
                description: |-
                  Ledger is the ID of the node's ledger that claimed the block. After a boot, the node's new ledger adopts the block
                  before it allocates from it.
                type: string
              mac:
                description: MAC of the interface that uses the address. Only a block
                  of one address has one.
                pattern: ^[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}$
                type: string
              namespace:
                description: Namespace of the owner, if that is a pod. Agents select
                  by it to count the addresses of a namespace.
                type: string
              node:
                description: Node that holds the block. A block without one is reserved
                  for its owner.
                type: string
              owner:
                description: |-
                  Owner is the pod (namespace/name) or container that uses the address, had it last, or for which it is reserved. Only
                  a block of one address has one.
                type: string
              pool:
                description: Pool is the name of the IPPool.
                maxLength: 63
                pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                type: string
              poolUID:
                description: PoolUID tells the pool from an earlier one of that name.
                minLength: 1
                type: string
              releaseRequestedAt:
                description: |-
                  ReleaseRequestedAt is when the node was asked to release the block, because it was removed, or does not use the
                  address. A node that uses the block clears the field.
                format: date-time
                type: string
              reservation:
                description: Reservation keeps the address for the owner, also while
                  no node holds the block.
                properties:
                  instance:
                    description: |-
                      Instance is the UID of the VirtualMachineInstance that has the address, or had it last. Only its pods may have the
                      address at the same time.
                    type: string
                  interface:
                    description: Interface is the name of the interface in the container.
                    minLength: 1
                    type: string
                  kind:
                    description: |-
                      Kind of the owner. StatefulSet is an ordinal of a StatefulSet, named as its pod: the controller ends the reservation when
                      the StatefulSet no longer has that ordinal. Name is the name of a container: it does so after stickyFor of the pool.
                    enum:
                    - StatefulSet
                    - VirtualMachine
                    - IPAMClaim
                    - Name
                    type: string
                  mac:
                    description: MAC that the interface gets, unless it requests or
                      inherits one.
                    pattern: ^[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}$
                    type: string
                  used:
                    description: |-
                      Used is true once a container of the owner has ended that had the address. Before, the owner gets another address if
                      conflict detection finds this one in use.
                    type: boolean
                required:
                - interface
                - kind
                type: object
              reservedAt:
                description: ReservedAt is when a node last released the block, which
                  has been only reserved since.
                format: date-time
                type: string
              standby:
                description: |-
                  Standby is the other node of a live migration, on which a pod of the same virtual machine has the address: the target
                  until the machine runs there, and then the source until its pod has ended. It gets the block when the node releases it.
                type: string
              standbyReleaseRequested:
                description: StandbyReleaseRequested is true if the standby was removed
                  from the cluster. If it still runs, it clears the field.
                type: boolean
            required:
            - cidr
            - pool
            - poolUID
            type: object
            x-kubernetes-validations:
            - fieldPath: .node
              message: a block has a node, or is reserved for an owner
              reason: FieldValueRequired
              rule: has(self.node) || has(self.reservation)
            - fieldPath: .owner
              message: a reservation needs an owner
              reason: FieldValueRequired
              rule: '!has(self.reservation) || has(self.owner)'
            - fieldPath: .standby
              message: a standby needs another node that holds the block for a virtual
                machine
              rule: '!has(self.standby) || has(self.node) && self.node != self.standby
                && self.?reservation.?instance.hasValue()'
        required:
        - spec
        type: object
    selectableFields:
    - jsonPath: .spec.poolUID
    - jsonPath: .spec.node
    - jsonPath: .spec.standby
    - jsonPath: .spec.owner
    - jsonPath: .spec.namespace
    served: true
    storage: true
    subresources: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false
    controller-gen.kubebuilder.io/version: v0.22.0
    helm.sh/resource-policy: keep
  name: ippools.underlay-cni.github.io
spec:
  group: underlay-cni.github.io
  names:
    categories:
    - underlay
    kind: IPPool
    listKind: IPPoolList
    plural: ippools
    shortNames:
    - ipp
    singular: ippool
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.mode
      name: Mode
      type: string
    - jsonPath: .spec.ipv4.ranges[0].subnet
      name: IPv4
      type: string
    - jsonPath: .spec.ipv6.ranges[0].subnet
      name: IPv6
      type: string
    - jsonPath: .status.usable
      name: Usable
      type: integer
    - jsonPath: .status.free
      name: Free
      type: integer
    - jsonPath: .status.nodes
      name: Nodes
      type: integer
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Reason
      type: string
    - jsonPath: .spec.tenant
      name: Tenant
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          IPPool is a set of addresses that the nodes of a cluster share. A container gets one address of each family that the
          pool has.
        properties:
          apiVersion:
            description: |-
              APIVersion defines the versioned schema of this representation of an object.
              Servers should convert recognized schemas to the latest internal value, and
              may reject unrecognized values.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources
            type: string
          kind:
            description: |-
              Kind is a string value representing the REST resource this object represents.
              Servers may infer this from the endpoint the client submits requests to.
              Cannot be updated.
              In CamelCase.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds
            type: string
          metadata:
            type: object
          spec:
            description: IPPoolSpec says which addresses a pool has, and how they
              are allocated.
            properties:
              blockSize:
                description: BlockSize is how many addresses a node claims at once.
                  It cannot be changed.
                properties:
                  ipv4:
                    description: IPv4 is 32 by default in a Flat pool, and 26 in a
                      Routed one.
                    format: int32
                    maximum: 32
                    minimum: 20
                    type: integer
                  ipv6:
                    description: IPv6 is 128 by default in a Flat pool, and 122 in
                      a Routed one.
                    format: int32
                    maximum: 128
                    minimum: 116
                    type: integer
                type: object
              cooldown:
                default: 30s
                description: Cooldown is how long a released address is not used again,
                  if others are free.
                maxLength: 32
                pattern: ^([0-9]{1,6}(h|m|s|ms)){1,4}$
                type: string
              ipv4:
                description: IPv4 has the IPv4 addresses of the pool.
                properties:
                  ranges:
                    description: Ranges from which a container gets one address. They
                      must not overlap.
                    items:
                      description: Range is a part of a subnet.
                      properties:
                        end:
                          description: End is the last address to allocate. The default
                            is the last of the subnet.
                          maxLength: 45
                          type: string
                          x-kubernetes-validations:
                          - message: must be an IP address such as 192.0.2.1
                            rule: isIP(self)
                        exclude:
                          description: |-
                            Exclude lists what is neither allocated nor can be requested: addresses, prefixes, and intervals such as
                            192.0.2.180-192.0.2.189.
                          items:
                            maxLength: 91
                            pattern: ^[0-9a-fA-F]*[.:][0-9a-fA-F.:]+(/[0-9]{1,3}|-[0-9a-fA-F.:]+)?$
                            type: string
                          maxItems: 4096
                          type: array
                          x-kubernetes-list-type: atomic
                        gateway:
                          description: |-
                            Gateway is the next hop of routes without gw, and is not allocated. It may be outside of the subnet, if it is on the
                            link. Without it, the range has no gateway.
                          maxLength: 45
                          type: string
                          x-kubernetes-validations:
                          - message: must be an IP address such as 192.0.2.1
                            rule: isIP(self)
                        nodeSelector:
                          description: |-
                            NodeSelector selects the nodes that allocate from the range, such as those of a rack; {} selects all. Without it, a
                            node of a Flat pool whose parent interface has an address in some subnets of the pool takes only the ranges of these.
                            Other nodes take all ranges that have no selector.
                          properties:
                            matchExpressions:
                              description: matchExpressions is a list of label selector
                                requirements. The requirements are ANDed.
                              items:
                                description: |-
                                  A label selector requirement is a selector that contains values, a key, and an operator that
                                  relates the key and values.
                                properties:
                                  key:
                                    description: key is the label key that the selector
                                      applies to.
                                    type: string
                                  operator:
                                    description: |-
                                      operator represents a key's relationship to a set of values.
                                      Valid operators are In, NotIn, Exists and DoesNotExist.
                                    type: string
                                  values:
                                    description: |-
                                      values is an array of string values. If the operator is In or NotIn,
                                      the values array must be non-empty. If the operator is Exists or DoesNotExist,
                                      the values array must be empty. This array is replaced during a strategic
                                      merge patch.
                                    items:
                                      type: string
                                    type: array
                                    x-kubernetes-list-type: atomic
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                              x-kubernetes-list-type: atomic
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: |-
                                matchLabels is a map of {key,value} pairs. A single {key,value} in the matchLabels
                                map is equivalent to an element of matchExpressions, whose key field is "key", the
                                operator is "In", and the values array contains only "value". The requirements are ANDed.
                              type: object
                          type: object
                          x-kubernetes-map-type: atomic
                        start:
                          description: Start is the first address to allocate. The
                            default is the first of the subnet.
                          maxLength: 45
                          type: string
                          x-kubernetes-validations:
                          - message: must be an IP address such as 192.0.2.1
                            rule: isIP(self)
                        subnet:
                          description: Subnet that the containers are in.
                          maxLength: 49
                          type: string
                          x-kubernetes-validations:
                          - message: must be a prefix without host bits, such as 192.0.2.0/24
                            rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                        vlan:
                          description: |-
                            VLAN on the parent that containers with an address of the range are attached to. All ranges of a node, of both
                            families, need the same one.
                          format: int32
                          maximum: 4094
                          minimum: 1
                          type: integer
                      required:
                      - subnet
                      type: object
                      x-kubernetes-validations:
                      - fieldPath: .start
                        message: must be in the subnet
                        rule: '!has(self.start) || !isIP(self.start) || !isCIDR(self.subnet)
                          || cidr(self.subnet).containsIP(self.start)'
                      - fieldPath: .end
                        message: must be in the subnet
                        rule: '!has(self.end) || !isIP(self.end) || !isCIDR(self.subnet)
                          || cidr(self.subnet).containsIP(self.end)'
                      - fieldPath: .gateway
                        message: must be a unicast address of the family of the subnet
                        rule: '!has(self.gateway) || !isIP(self.gateway) || self.gateway.contains('':'')
                          == self.subnet.contains('':'') && (ip(self.gateway).isGlobalUnicast()
                          || ip(self.gateway).isLinkLocalUnicast())'
                      - fieldPath: .subnet
                        message: must be a unicast subnet
                        rule: '!isCIDR(self.subnet) || cidr(self.subnet).prefixLength()
                          >= 4 && !cidr(self.subnet).ip().isLoopback() && !self.subnet.matches(''^(22[4-9][.]|23[0-9][.]|[fF]{2}[0-9a-fA-F]{2}:)'')'
                    maxItems: 512
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: atomic
                required:
                - ranges
                type: object
                x-kubernetes-validations:
                - fieldPath: .ranges
                  message: has an IPv6 subnet; move it to ipv6
                  rule: self.ranges.all(r, !r.subnet.contains(':'))
              ipv6:
                description: IPv6 has the IPv6 addresses of the pool.
                properties:
                  ranges:
                    description: Ranges from which a container gets one address. They
                      must not overlap.
                    items:
                      description: Range is a part of a subnet.
                      properties:
                        end:
                          description: End is the last address to allocate. The default
                            is the last of the subnet.
                          maxLength: 45
                          type: string
                          x-kubernetes-validations:
                          - message: must be an IP address such as 192.0.2.1
                            rule: isIP(self)
                        exclude:
                          description: |-
                            Exclude lists what is neither allocated nor can be requested: addresses, prefixes, and intervals such as
                            192.0.2.180-192.0.2.189.
                          items:
                            maxLength: 91
                            pattern: ^[0-9a-fA-F]*[.:][0-9a-fA-F.:]+(/[0-9]{1,3}|-[0-9a-fA-F.:]+)?$
                            type: string
                          maxItems: 4096
                          type: array
                          x-kubernetes-list-type: atomic
                        gateway:
                          description: |-
                            Gateway is the next hop of routes without gw, and is not allocated. It may be outside of the subnet, if it is on the
                            link. Without it, the range has no gateway.
                          maxLength: 45
                          type: string
                          x-kubernetes-validations:
                          - message: must be an IP address such as 192.0.2.1
                            rule: isIP(self)
                        nodeSelector:
                          description: |-
                            NodeSelector selects the nodes that allocate from the range, such as those of a rack; {} selects all. Without it, a
                            node of a Flat pool whose parent interface has an address in some subnets of the pool takes only the ranges of these.
                            Other nodes take all ranges that have no selector.
                          properties:
                            matchExpressions:
                              description: matchExpressions is a list of label selector
                                requirements. The requirements are ANDed.
                              items:
                                description: |-
                                  A label selector requirement is a selector that contains values, a key, and an operator that
                                  relates the key and values.
                                properties:
                                  key:
                                    description: key is the label key that the selector
                                      applies to.
                                    type: string
                                  operator:
                                    description: |-
                                      operator represents a key's relationship to a set of values.
                                      Valid operators are In, NotIn, Exists and DoesNotExist.
                                    type: string
                                  values:
                                    description: |-
                                      values is an array of string values. If the operator is In or NotIn,
                                      the values array must be non-empty. If the operator is Exists or DoesNotExist,
                                      the values array must be empty. This array is replaced during a strategic
                                      merge patch.
                                    items:
                                      type: string
                                    type: array
                                    x-kubernetes-list-type: atomic
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                              x-kubernetes-list-type: atomic
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: |-
                                matchLabels is a map of {key,value} pairs. A single {key,value} in the matchLabels
                                map is equivalent to an element of matchExpressions, whose key field is "key", the
                                operator is "In", and the values array contains only "value". The requirements are ANDed.
                              type: object
                          type: object
                          x-kubernetes-map-type: atomic
                        start:
                          description: Start is the first address to allocate. The
                            default is the first of the subnet.
                          maxLength: 45
                          type: string
                          x-kubernetes-validations:
                          - message: must be an IP address such as 192.0.2.1
                            rule: isIP(self)
                        subnet:
                          description: Subnet that the containers are in.
                          maxLength: 49
                          type: string
                          x-kubernetes-validations:
                          - message: must be a prefix without host bits, such as 192.0.2.0/24
                            rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                        vlan:
                          description: |-
                            VLAN on the parent that containers with an address of the range are attached to. All ranges of a node, of both
                            families, need the same one.
                          format: int32
                          maximum: 4094
                          minimum: 1
                          type: integer
                      required:
                      - subnet
                      type: object
                      x-kubernetes-validations:
                      - fieldPath: .start
                        message: must be in the subnet
                        rule: '!has(self.start) || !isIP(self.start) || !isCIDR(self.subnet)
                          || cidr(self.subnet).containsIP(self.start)'
                      - fieldPath: .end
                        message: must be in the subnet
                        rule: '!has(self.end) || !isIP(self.end) || !isCIDR(self.subnet)
                          || cidr(self.subnet).containsIP(self.end)'
                      - fieldPath: .gateway
                        message: must be a unicast address of the family of the subnet
                        rule: '!has(self.gateway) || !isIP(self.gateway) || self.gateway.contains('':'')
                          == self.subnet.contains('':'') && (ip(self.gateway).isGlobalUnicast()
                          || ip(self.gateway).isLinkLocalUnicast())'
                      - fieldPath: .subnet
                        message: must be a unicast subnet
                        rule: '!isCIDR(self.subnet) || cidr(self.subnet).prefixLength()
                          >= 4 && !cidr(self.subnet).ip().isLoopback() && !self.subnet.matches(''^(22[4-9][.]|23[0-9][.]|[fF]{2}[0-9a-fA-F]{2}:)'')'
                    maxItems: 512
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: atomic
                required:
                - ranges
                type: object
                x-kubernetes-validations:
                - fieldPath: .ranges
                  message: has an IPv4 subnet; move it to ipv4
                  rule: self.ranges.all(r, r.subnet.contains(':'))
              mode:
                default: Flat
                description: Mode says on which nodes an address can be. It cannot
                  be changed.
                enum:
                - Flat
                - Routed
                type: string
                x-kubernetes-validations:
                - message: cannot be changed; create another pool
                  rule: self == oldSelf
              namespaceSelector:
                description: |-
                  NamespaceSelector selects the namespaces whose pods may choose this pool by the annotation
                  underlay-cni.github.io/pool. Without it, none may; {} selects all. The pods of a Network with this pool need no such
                  right.
                properties:
                  matchExpressions:
                    description: matchExpressions is a list of label selector requirements.
                      The requirements are ANDed.
                    items:
                      description: |-
                        A label selector requirement is a selector that contains values, a key, and an operator that
                        relates the key and values.
                      properties:
                        key:
                          description: key is the label key that the selector applies
                            to.
                          type: string
                        operator:
                          description: |-
                            operator represents a key's relationship to a set of values.
                            Valid operators are In, NotIn, Exists and DoesNotExist.
                          type: string
                        values:
                          description: |-
                            values is an array of string values. If the operator is In or NotIn,
                            the values array must be non-empty. If the operator is Exists or DoesNotExist,
                            the values array must be empty. This array is replaced during a strategic
                            merge patch.
                          items:
                            type: string
                          type: array
                          x-kubernetes-list-type: atomic
                      required:
                      - key
                      - operator
                      type: object
                    type: array
                    x-kubernetes-list-type: atomic
                  matchLabels:
                    additionalProperties:
                      type: string
                    description: |-
                      matchLabels is a map of {key,value} pairs. A single {key,value} in the matchLabels
                      map is equivalent to an element of matchExpressions, whose key field is "key", the
                      operator is "In", and the values array contains only "value". The requirements are ANDed.
                    type: object
                type: object
                x-kubernetes-map-type: atomic
              quarantine:
                default: 10m
                description: Quarantine is how long an address is not allocated after
                  another machine has used it.
                maxLength: 32
                pattern: ^([0-9]{1,6}(h|m|s|ms)){1,4}$
                type: string
              quota:
                description: Quota limits how many addresses of the pool are taken.
                properties:
                  perNamespace:
                    description: |-
                      PerNamespace is how many addresses of both families one namespace may use or have reserved, on all nodes
                      together. Pods that start on different nodes at the same moment may exceed it. It needs a Flat pool without blockSize.
                    format: int32
                    minimum: 1
                    type: integer
                  total:
                    description: |-
                      Total is how many addresses of both families the nodes may hold. Whole blocks count: with 256, a Routed IPv4 pool
                      with the default blockSize has blocks for four nodes. On Kubernetes, nodes that claim at the same moment may exceed it.
                    format: int64
                    minimum: 1
                    type: integer
                type: object
              requestable:
                description: |-
                  Requestable lists the addresses outside of start and end of the ranges that pods of Kubernetes may request. Without it,
                  they may request only addresses of the ranges.
                items:
                  description: Requestable says which namespaces may request some
                    addresses.
                  properties:
                    addresses:
                      description: 'Addresses in the subnets of the pool: addresses,
                        prefixes, and intervals such as 192.0.2.50-192.0.2.59.'
                      items:
                        maxLength: 91
                        pattern: ^[0-9a-fA-F]*[.:][0-9a-fA-F.:]+(/[0-9]{1,3}|-[0-9a-fA-F.:]+)?$
                        type: string
                      maxItems: 256
                      minItems: 1
                      type: array
                      x-kubernetes-list-type: atomic
                    namespaceSelector:
                      description: NamespaceSelector selects the namespaces whose
                        pods may request them; {} selects all.
                      properties:
                        matchExpressions:
                          description: matchExpressions is a list of label selector
                            requirements. The requirements are ANDed.
                          items:
                            description: |-
                              A label selector requirement is a selector that contains values, a key, and an operator that
                              relates the key and values.
                            properties:
                              key:
                                description: key is the label key that the selector
                                  applies to.
                                type: string
                              operator:
                                description: |-
                                  operator represents a key's relationship to a set of values.
                                  Valid operators are In, NotIn, Exists and DoesNotExist.
                                type: string
                              values:
                                description: |-
                                  values is an array of string values. If the operator is In or NotIn,
                                  the values array must be non-empty. If the operator is Exists or DoesNotExist,
                                  the values array must be empty. This array is replaced during a strategic
                                  merge patch.
                                items:
                                  type: string
                                type: array
                                x-kubernetes-list-type: atomic
                            required:
                            - key
                            - operator
                            type: object
                          type: array
                          x-kubernetes-list-type: atomic
                        matchLabels:
                          additionalProperties:
                            type: string
                          description: |-
                            matchLabels is a map of {key,value} pairs. A single {key,value} in the matchLabels
                            map is equivalent to an element of matchExpressions, whose key field is "key", the
                            operator is "In", and the values array contains only "value". The requirements are ANDed.
                          type: object
                      type: object
                      x-kubernetes-map-type: atomic
                  required:
                  - addresses
                  - namespaceSelector
                  type: object
                maxItems: 256
                type: array
                x-kubernetes-list-type: atomic
              routes:
                description: Routes of the containers.
                items:
                  description: Route is a route of a container, with the fields of
                    the CNI specification.
                  properties:
                    advmss:
                      description: AdvMSS is the maximum segment size that TCP announces,
                        in bytes.
                      format: int32
                      maximum: 65535
                      minimum: 1
                      type: integer
                    dst:
                      description: Dst is the destination.
                      maxLength: 49
                      type: string
                      x-kubernetes-validations:
                      - message: must be a prefix without host bits, such as 192.0.2.0/24
                        rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                    gw:
                      description: GW is the next hop. The default is the gateway
                        of the container's range.
                      maxLength: 45
                      type: string
                      x-kubernetes-validations:
                      - message: must be an IP address such as 192.0.2.1
                        rule: isIP(self)
                    mtu:
                      description: MTU of the path, in bytes.
                      format: int32
                      maximum: 65535
                      minimum: 68
                      type: integer
                    priority:
                      description: 'Priority is the metric: a route with a lower one
                        is preferred.'
                      format: int64
                      maximum: 4294967295
                      minimum: 0
                      type: integer
                    scope:
                      description: 'Scope of the destination: 0 is global, 253 is
                        link, and 254 is host.'
                      format: int32
                      maximum: 255
                      minimum: 0
                      type: integer
                    table:
                      description: Table is the routing table. The default is the
                        main one.
                      format: int64
                      maximum: 4294967295
                      minimum: 0
                      type: integer
                  required:
                  - dst
                  type: object
                  x-kubernetes-validations:
                  - fieldPath: .gw
                    message: must be of the family of dst
                    rule: '!has(self.gw) || self.gw.contains('':'') == self.dst.contains('':'')'
                maxItems: 256
                type: array
                x-kubernetes-list-type: atomic
              sticky:
                description: |-
                  Sticky reserves address and MAC address of each interface for its owner, on whatever node that starts next. On Kubernetes,
                  an owner is an ordinal of a StatefulSet, for as long as the StatefulSet has it; other pods reserve nothing. Elsewhere, it is
                  the name of a container.
                type: boolean
              stickyFor:
                description: |-
                  StickyFor is how long an address stays reserved for the name of a container that has ended. It does not apply to
                  StatefulSets. With sticky, the default is 24h.
                maxLength: 32
                pattern: ^([0-9]{1,6}(h|m|s|ms)){1,4}$
                type: string
              tenant:
                description: |-
                  Tenant names the address space of a Flat pool: those of different tenants may overlap. Set it only for networks that
                  are separate at layer 2, such as VLANs, not for each team. Routed pools must not overlap, whatever their tenants.
                  It cannot be changed.
                maxLength: 63
                pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                type: string
            type: object
            x-kubernetes-validations:
            - fieldPath: .ipv4
              message: a pool needs ipv4, ipv6 or both
              reason: FieldValueRequired
              rule: has(self.ipv4) || has(self.ipv6)
            - fieldPath: .tenant
              message: cannot be changed; create another pool
              rule: 'has(self.tenant) ? has(oldSelf.tenant) && self.tenant == oldSelf.tenant
                : !has(oldSelf.tenant)'
            - fieldPath: .blockSize
              message: cannot be changed; create another pool
              rule: self.?blockSize.?ipv4.orValue(0) == oldSelf.?blockSize.?ipv4.orValue(0)
                && self.?blockSize.?ipv6.orValue(0) == oldSelf.?blockSize.?ipv6.orValue(0)
            - fieldPath: .blockSize
              message: 'a block of a Routed pool needs room for a gateway: at most
                30 for ipv4, and 126 for ipv6'
              rule: self.mode != 'Routed' || self.?blockSize.?ipv4.orValue(0) <= 30
                && self.?blockSize.?ipv6.orValue(0) <= 126
            - fieldPath: .ipv4.ranges
              message: each block of a Routed pool has a gateway of its own; remove
                gateway
              rule: self.mode != 'Routed' || !has(self.ipv4) || self.ipv4.ranges.all(r,
                !has(r.gateway))
            - fieldPath: .ipv6.ranges
              message: each block of a Routed pool has a gateway of its own; remove
                gateway
              rule: self.mode != 'Routed' || !has(self.ipv6) || self.ipv6.ranges.all(r,
                !has(r.gateway))
            - fieldPath: .sticky
              message: an address can follow its owner only in a Flat pool without
                blockSize
              rule: '!self.?sticky.orValue(false) || self.mode == ''Flat'' && self.?blockSize.?ipv4.orValue(32)
                == 32 && self.?blockSize.?ipv6.orValue(128) == 128'
            - fieldPath: .stickyFor
              message: needs sticky
              rule: '!has(self.stickyFor) || self.?sticky.orValue(false)'
            - fieldPath: .ipv4.ranges
              message: the containers of a Routed pool are in no VLAN of their own;
                remove vlan
              rule: self.mode != 'Routed' || !has(self.ipv4) || self.ipv4.ranges.all(r,
                !has(r.vlan))
            - fieldPath: .ipv6.ranges
              message: the containers of a Routed pool are in no VLAN of their own;
                remove vlan
              rule: self.mode != 'Routed' || !has(self.ipv6) || self.ipv6.ranges.all(r,
                !has(r.vlan))
            - fieldPath: .quota.perNamespace
              message: the cluster knows the pod of each address only in a Flat pool
                without blockSize; limit the pods by a ResourceQuota instead
              rule: '!self.?quota.?perNamespace.hasValue() || self.mode == ''Flat''
                && self.?blockSize.?ipv4.orValue(32) == 32 && self.?blockSize.?ipv6.orValue(128)
                == 128'
            - fieldPath: .quota.perNamespace
              message: 'must be at least 2: a pod gets an address of each family'
              rule: '!has(self.ipv4) || !has(self.ipv6) || self.?quota.?perNamespace.orValue(2)
                >= 2'
          status:
            description: IPPoolStatus is written by the controller.
            properties:
              addresses:
                description: |-
                  Addresses has the intervals that the pool allocates from, and former ones in which nodes still hold blocks. By them, the
                  controller tells an address that was removed from one that a pod has requested outside of the ranges.
                items:
                  type: string
                type: array
                x-kubernetes-list-type: atomic
              conditions:
                description: |-
                  Conditions has the type Ready, which is True if containers get addresses of the pool. RemovedAddressesInUse is there
                  while containers use addresses that the pool no longer has, and names them. QuotaExceeded is there while a quota is
                  exceeded, and NotReserved while owners run with addresses that they got before the pool was sticky.
                items:
                  description: Condition contains details for one aspect of the current
                    state of this API Resource.
                  properties:
                    lastTransitionTime:
                      description: |-
                        lastTransitionTime is the last time the condition transitioned from one status to another.
                        This should be when the underlying condition changed.  If that is not known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: |-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: |-
                        observedGeneration represents the .metadata.generation that the condition was set based upon.
                        For instance, if .metadata.generation is currently 12, but the .status.conditions[x].observedGeneration is 9, the condition is out of date
                        with respect to the current state of the instance.
                      format: int64
                      minimum: 0
                      type: integer
                    reason:
                      description: |-
                        reason contains a programmatic identifier indicating the reason for the condition's last transition.
                        Producers of specific condition types may define expected values and meanings for this field,
                        and whether the values are considered a guaranteed API.
                        The value should be a CamelCase string.
                        This field may not be empty.
                      maxLength: 1024
                      minLength: 1
                      pattern: ^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      maxLength: 316
                      pattern: ^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                maxItems: 8
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              free:
                description: |-
                  Free is how many of these are unused. Addresses in blocks of more than one address count as used, and so do reserved
                  ones.
                format: int64
                type: integer
              nodes:
                description: Nodes is the number of nodes that hold blocks.
                format: int32
                type: integer
              usable:
                description: Usable is the number of addresses within the quota, of
                  the family that has the fewest free ones.
                format: int64
                type: integer
            type: object
        required:
        - spec
        type: object
        x-kubernetes-validations:
        - message: metadata.name must have at most 63 characters
          rule: size(self.metadata.name) <= 63
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false
    controller-gen.kubebuilder.io/version: v0.22.0
    helm.sh/resource-policy: keep
  name: networks.underlay-cni.github.io
spec:
  group: underlay-cni.github.io
  names:
    categories:
    - underlay
    kind: Network
    listKind: NetworkList
    plural: networks
    shortNames:
    - unet
    singular: network
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.type
      name: Type
      type: string
    - jsonPath: .spec.ipam.pool
      name: Pool
      type: string
    - jsonPath: .spec.*.parent
      name: Parent
      type: string
    - jsonPath: .status.vni
      name: VNI
      type: integer
    - jsonPath: .status.nodes
      name: Nodes
      type: integer
    - jsonPath: .status.readyNodes
      name: Ready nodes
      type: integer
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Reason
      type: string
    - jsonPath: .status.outdatedPods
      name: Outdated pods
      priority: 1
      type: integer
    - jsonPath: .status.conditions[?(@.type=="Ready")].message
      name: Message
      priority: 1
      type: string
    - jsonPath: .spec.tenant
      name: Tenant
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          Network says how containers are connected: to an interface of the nodes, to a VXLAN segment, or by routes between the
          nodes.
        properties:
          apiVersion:
            description: |-
              APIVersion defines the versioned schema of this representation of an object.
              Servers should convert recognized schemas to the latest internal value, and
              may reject unrecognized values.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources
            type: string
          kind:
            description: |-
              Kind is a string value representing the REST resource this object represents.
              Servers may infer this from the endpoint the client submits requests to.
              Cannot be updated.
              In CamelCase.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds
            type: string
          metadata:
            type: object
          spec:
            description: |-
              NetworkSpec has the type of a network, the settings of that type in the member of its name, and the settings that all
              types have.
            properties:
              allowPersistentIPs:
                description: |-
                  AllowPersistentIPs lets a pod name an IPAMClaim, which then owns its addresses and MAC. If ipam-extensions of KubeVirt is
                  installed, it creates one for each virtual machine. Machines keep their addresses without it, too.
                type: boolean
              conflictDetection:
                description: |-
                  ConflictDetection says how a new container looks for another machine with its address. The default is Fast on the
                  link of a parent, and Disabled in a segment.
                enum:
                - Fast
                - Thorough
                - Disabled
                type: string
              dns:
                description: DNS is passed to the container runtime. Kubernetes does
                  not use it.
                properties:
                  domain:
                    description: Domain is the local domain.
                    type: string
                  nameservers:
                    description: Nameservers in the order in which they are asked.
                    items:
                      description: IP is an IPv4 or IPv6 address, such as 192.0.2.1.
                      maxLength: 45
                      type: string
                      x-kubernetes-validations:
                      - message: must be an IP address such as 192.0.2.1
                        rule: isIP(self)
                    maxItems: 16
                    type: array
                    x-kubernetes-list-type: atomic
                  options:
                    description: Options of the resolver.
                    items:
                      type: string
                    type: array
                    x-kubernetes-list-type: atomic
                  search:
                    description: Search lists the domains in which short names are
                      looked up.
                    items:
                      type: string
                    type: array
                    x-kubernetes-list-type: atomic
                type: object
              guard:
                description: |-
                  Guard lets containers send only with their own addresses, and enforces network policies: NetworkPolicy on the
                  primary network of pods, else MultiNetworkPolicy. {} switches it on.
                properties:
                  allowedAddresses:
                    description: |-
                      AllowedAddresses are addresses and prefixes that containers may use besides their own, such as the virtual address of
                      keepalived.
                    items:
                      maxLength: 49
                      type: string
                      x-kubernetes-validations:
                      - message: must be an address such as 192.0.2.250, or a prefix
                          without host bits such as 10.8.0.0/16
                        rule: isIP(self) || isCIDR(self) && cidr(self) == cidr(self).masked()
                    maxItems: 256
                    type: array
                    x-kubernetes-list-type: atomic
                  allowedEtherTypes:
                    description: |-
                      AllowedEtherTypes are protocols that containers may use besides ARP, IPv4 and IPv6, such as "0x88cc" for LLDP. Network
                      policies do not apply to them.
                    items:
                      maxLength: 6
                      pattern: ^0x[0-9a-fA-F]{4}$
                      type: string
                      x-kubernetes-validations:
                      - message: must be an EtherType from 0x0600 on, and none of
                          IP, ARP and VLAN tags, which guard has to check
                        rule: self.lowerAscii() >= '0x0600' && !(self.lowerAscii()
                          in ['0x0800', '0x0806', '0x86dd', '0x8100', '0x88a8', '0x9100',
                          '0x9200', '0x9300'])
                    maxItems: 8
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: atomic
                  allowedMACs:
                    description: |-
                      AllowedMACs are unicast MAC addresses that containers may use besides their own, and prefixes such as
                      52:54:00:00:00:00/24.
                    items:
                      pattern: ^[0-9a-fA-F][02468aceACE](:[0-9a-fA-F]{2}){5}(/([1-3]?[0-9]|4[0-8]))?$
                      type: string
                    maxItems: 256
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: atomic
                type: object
              hostgw:
                description: HostGW has the settings of that type.
                properties:
                  bridge:
                    description: Bridge is the name of a bridge for the containers
                      of a node. Without it, the node routes to each container.
                    maxLength: 15
                    pattern: ^[a-zA-Z0-9][-._a-zA-Z0-9]*$
                    type: string
                  ipMasq:
                    description: IPMasq gives packets that leave the network an address
                      of the node as their source. The default is true.
                    type: boolean
                  viaRouters:
                    description: |-
                      ViaRouters lets nodes on other links be reached through the routers of the site. These need routes to the blocks of
                      the nodes, by BGP or static ones.
                    type: boolean
                type: object
              ipam:
                description: IPAM says where addresses come from. Without it, the
                  interfaces of containers have none.
                properties:
                  dhcp:
                    description: DHCP takes an IPv4 address from a DHCP server on
                      the network; {} switches it on. The agent renews the lease.
                    properties:
                      provide:
                        description: |-
                          Provide has options to send. They replace the client identifier and the host name, which are those of the pod or
                          the virtual machine by default.
                        items:
                          description: DHCPProvide is an option to send.
                          properties:
                            fromArg:
                              description: FromArg is a key of CNI_ARGS, such as K8S_POD_NAME.
                                Its value, if the runtime passes one, replaces Value.
                              maxLength: 255
                              type: string
                            option:
                              description: Option to send.
                              maxLength: 23
                              pattern: ^([1-9][0-9]?|1[0-9]{2}|2[0-4][0-9]|25[0-4]|subnet-mask|routers|host-name|vendor-class-identifier|dhcp-client-identifier|user-class)$
                              type: string
                            value:
                              description: Value as text. An option without a value
                                is not sent, except the client identifier.
                              maxLength: 255
                              pattern: ^[ -~]*$
                              type: string
                          required:
                          - option
                          type: object
                          x-kubernetes-validations:
                          - fieldPath: .option
                            message: belongs to the protocol, and is set by the agent;
                              remove it
                            rule: '!(self.option in [''50'', ''52'', ''53'', ''54'',
                              ''55'', ''56'', ''57''])'
                        maxItems: 32
                        type: array
                        x-kubernetes-list-type: atomic
                      request:
                        description: Request has options to ask for, besides mask,
                          routers, classless routes, name servers, domain, search
                          list and MTU.
                        items:
                          description: DHCPRequest is an option to ask for.
                          properties:
                            option:
                              description: Option to ask for.
                              maxLength: 23
                              pattern: ^([1-9][0-9]?|1[0-9]{2}|2[0-4][0-9]|25[0-4]|subnet-mask|routers|host-name|vendor-class-identifier|dhcp-client-identifier|user-class)$
                              type: string
                            skipDefault:
                              description: SkipDefault asks only for the subnet mask
                                and the listed options.
                              type: boolean
                          type: object
                        maxItems: 32
                        type: array
                        x-kubernetes-list-type: atomic
                    type: object
                  pool:
                    description: 'Pool is the name of an IPPool: a Routed one for
                      the types HostGW and VXLAN, else a Flat one.'
                    maxLength: 63
                    pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                    type: string
                type: object
                x-kubernetes-validations:
                - message: needs either the name of a pool, or dhcp with the value
                    {}
                  rule: has(self.pool) != has(self.dhcp)
              ipvlan:
                description: IPVlan has the settings of that type, which needs them.
                properties:
                  acceptRA:
                    description: AcceptRA lets containers take addresses and routes
                      from router advertisements; with guard, only routes.
                    type: boolean
                  flag:
                    default: Bridge
                    description: |-
                      Flag says how the containers of a node reach each other: inside the node (Bridge), never (Private), or through the
                      network (VEPA).
                    enum:
                    - Bridge
                    - Private
                    - VEPA
                    type: string
                  hostAccess:
                    description: HostAccess lets a node and its containers reach each
                      other.
                    type: boolean
                  mode:
                    default: L2
                    description: Mode is that of ip-link(8). L3 and L3S also take
                      a Routed pool.
                    enum:
                    - L2
                    - L3
                    - L3S
                    type: string
                  parent:
                    description: Parent is the interface of the nodes that containers
                      are attached to.
                    maxLength: 127
                    pattern: ^[^/:\s\x00]+$
                    type: string
                  services:
                    description: |-
                      Services lets pods reach Kubernetes Services through their node; {} switches it on. It implies hostAccess. The primary
                      network of pods always has it. Another one needs it only if it has the default route of pods.
                    properties:
                      extraRanges:
                        description: ExtraRanges are further prefixes, such as that
                          of the pods' primary network. Packets to them are masqueraded.
                        items:
                          description: CIDR is an IPv4 or IPv6 prefix without host
                            bits, such as 192.0.2.0/24.
                          maxLength: 49
                          type: string
                          x-kubernetes-validations:
                          - message: must be a prefix without host bits, such as 192.0.2.0/24
                            rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                        maxItems: 256
                        type: array
                        x-kubernetes-list-type: atomic
                    type: object
                  vlan:
                    description: VLAN on the parent. If the node has no such sub-interface,
                      one is created.
                    format: int32
                    maximum: 4094
                    minimum: 1
                    type: integer
                required:
                - parent
                type: object
                x-kubernetes-validations:
                - fieldPath: .acceptRA
                  message: needs mode L2
                  rule: '!self.?acceptRA.orValue(false) || self.mode == ''L2'''
              macPrefix:
                description: MACPrefix has the first one to three octets of the containers'
                  MAC addresses, such as 02:42. The default is 02.
                pattern: ^[0-9a-fA-F][02468aceACE](:[0-9a-fA-F]{2}){0,2}$
                type: string
              macvlan:
                description: Macvlan has the settings of that type, which needs them.
                properties:
                  acceptRA:
                    description: AcceptRA lets containers take addresses and routes
                      from router advertisements; with guard, only routes.
                    type: boolean
                  bcQueueLen:
                    description: BCQueueLen is the length of the parent's queue for
                      broadcasts, in packets. The default is the kernel's, 1000.
                    format: int32
                    minimum: 1
                    type: integer
                  hostAccess:
                    description: HostAccess lets a node and its containers reach each
                      other.
                    type: boolean
                  mode:
                    default: Bridge
                    description: Mode is that of ip-link(8).
                    enum:
                    - Bridge
                    - Private
                    - VEPA
                    - Passthru
                    - Source
                    type: string
                  noPromisc:
                    description: NoPromisc keeps the parent out of promiscuous mode,
                      in mode Passthru.
                    type: boolean
                  parent:
                    description: Parent is the interface of the nodes that containers
                      are attached to.
                    maxLength: 127
                    pattern: ^[^/:\s\x00]+$
                    type: string
                  services:
                    description: |-
                      Services lets pods reach Kubernetes Services through their node; {} switches it on. It implies hostAccess. The primary
                      network of pods always has it. Another one needs it only if it has the default route of pods.
                    properties:
                      extraRanges:
                        description: ExtraRanges are further prefixes, such as that
                          of the pods' primary network. Packets to them are masqueraded.
                        items:
                          description: CIDR is an IPv4 or IPv6 prefix without host
                            bits, such as 192.0.2.0/24.
                          maxLength: 49
                          type: string
                          x-kubernetes-validations:
                          - message: must be a prefix without host bits, such as 192.0.2.0/24
                            rule: isCIDR(self) && cidr(self) == cidr(self).masked()
                        maxItems: 256
                        type: array
                        x-kubernetes-list-type: atomic
                    type: object
                  sourceMACs:
                    description: SourceMACs are the permitted senders in mode Source.
                    items:
                      description: MAC is an Ethernet address, such as 02:00:00:00:00:01.
                      pattern: ^[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}$
                      type: string
                    maxItems: 1024
                    type: array
                    x-kubernetes-list-type: atomic
                  vlan:
                    description: VLAN on the parent. If the node has no such sub-interface,
                      one is created.
                    format: int32
                    maximum: 4094
                    minimum: 1
                    type: integer
                required:
                - parent
                type: object
                x-kubernetes-validations:
                - fieldPath: .sourceMACs
                  message: needs mode Source
                  rule: '!has(self.sourceMACs) || self.mode == ''Source'''
                - fieldPath: .noPromisc
                  message: needs mode Passthru
                  rule: '!self.?noPromisc.orValue(false) || self.mode == ''Passthru'''
              mtu:
                description: MTU of the containers' interfaces, in bytes. The default
                  is that of the parent, less what VXLAN needs.
                format: int32
                maximum: 65535
                minimum: 68
                type: integer
              namespaceSelector:
                description: |-
                  NamespaceSelector selects the namespaces whose pods may use the network, by the annotation
                  k8s.v1.cni.cncf.io/networks. Each gets a NetworkAttachmentDefinition with the name of the network. Without it, none
                  does; {} selects all.
                properties:
                  matchExpressions:
                    description: matchExpressions is a list of label selector requirements.
                      The requirements are ANDed.
                    items:
                      description: |-
                        A label selector requirement is a selector that contains values, a key, and an operator that
                        relates the key and values.
                      properties:
                        key:
                          description: key is the label key that the selector applies
                            to.
                          type: string
                        operator:
                          description: |-
                            operator represents a key's relationship to a set of values.
                            Valid operators are In, NotIn, Exists and DoesNotExist.
                          type: string
                        values:
                          description: |-
                            values is an array of string values. If the operator is In or NotIn,
                            the values array must be non-empty. If the operator is Exists or DoesNotExist,
                            the values array must be empty. This array is replaced during a strategic
                            merge patch.
                          items:
                            type: string
                          type: array
                          x-kubernetes-list-type: atomic
                      required:
                      - key
                      - operator
                      type: object
                    type: array
                    x-kubernetes-list-type: atomic
                  matchLabels:
                    additionalProperties:
                      type: string
                    description: |-
                      matchLabels is a map of {key,value} pairs. A single {key,value} in the matchLabels
                      map is equivalent to an element of matchExpressions, whose key field is "key", the
                      operator is "In", and the values array contains only "value". The requirements are ANDed.
                    type: object
                type: object
                x-kubernetes-map-type: atomic
              nodeSelector:
                description: |-
                  NodeSelector selects the nodes on which containers may be attached. Without it, all are selected. Containers that run
                  on another node stay attached.
                properties:
                  matchExpressions:
                    description: matchExpressions is a list of label selector requirements.
                      The requirements are ANDed.
                    items:
                      description: |-
                        A label selector requirement is a selector that contains values, a key, and an operator that
                        relates the key and values.
                      properties:
                        key:
                          description: key is the label key that the selector applies
                            to.
                          type: string
                        operator:
                          description: |-
                            operator represents a key's relationship to a set of values.
                            Valid operators are In, NotIn, Exists and DoesNotExist.
                          type: string
                        values:
                          description: |-
                            values is an array of string values. If the operator is In or NotIn,
                            the values array must be non-empty. If the operator is Exists or DoesNotExist,
                            the values array must be empty. This array is replaced during a strategic
                            merge patch.
                          items:
                            type: string
                          type: array
                          x-kubernetes-list-type: atomic
                      required:
                      - key
                      - operator
                      type: object
                    type: array
                    x-kubernetes-list-type: atomic
                  matchLabels:
                    additionalProperties:
                      type: string
                    description: |-
                      matchLabels is a map of {key,value} pairs. A single {key,value} in the matchLabels
                      map is equivalent to an element of matchExpressions, whose key field is "key", the
                      operator is "In", and the values array contains only "value". The requirements are ANDed.
                    type: object
                type: object
                x-kubernetes-map-type: atomic
              segment:
                description: Segment has the settings of that type.
                properties:
                  parent:
                    description: Parent is the interface that leads to the other nodes.
                      The default is that of the default route.
                    maxLength: 127
                    pattern: ^[^/:\s\x00]+$
                    type: string
                  port:
                    default: 8472
                    description: 'Port of VXLAN. Cilium also uses 8472, and does not
                      share it: beside Cilium, set another one, such as 4789.'
                    format: int32
                    maximum: 65535
                    minimum: 1
                    type: integer
                  vlan:
                    description: VLAN on the parent. The nodes need its sub-interface,
                      with an address.
                    format: int32
                    maximum: 4094
                    minimum: 1
                    type: integer
                  vni:
                    description: VNI must differ from that of any other network. Without
                      it, the controller allocates one.
                    format: int32
                    maximum: 16777215
                    minimum: 1
                    type: integer
                type: object
              tenant:
                description: Tenant is that of the pool.
                maxLength: 63
                pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                type: string
              type:
                description: Type says how containers are connected.
                enum:
                - Macvlan
                - IPVlan
                - HostGW
                - VXLAN
                - Segment
                type: string
              vxlan:
                description: VXLAN has the settings of that type.
                properties:
                  bridge:
                    description: Bridge is the name of a bridge for the containers
                      of a node. Without it, the node routes to each container.
                    maxLength: 15
                    pattern: ^[a-zA-Z0-9][-._a-zA-Z0-9]*$
                    type: string
                  directRouting:
                    description: DirectRouting uses routes without VXLAN between nodes
                      that share a subnet.
                    type: boolean
                  ipMasq:
                    description: IPMasq gives packets that leave the network an address
                      of the node as their source. The default is true.
                    type: boolean
                  port:
                    default: 8472
                    description: 'Port of VXLAN. Cilium also uses 8472, and does not
                      share it: beside Cilium, set another one, such as 4789.'
                    format: int32
                    maximum: 65535
                    minimum: 1
                    type: integer
                  vni:
                    description: VNI must differ from that of any other network. Without
                      it, the controller allocates one.
                    format: int32
                    maximum: 16777215
                    minimum: 1
                    type: integer
                type: object
            required:
            - type
            type: object
            x-kubernetes-validations:
            - fieldPath: .macvlan
              message: is set exactly if type is Macvlan
              rule: (self.type == 'Macvlan') == has(self.macvlan)
            - fieldPath: .ipvlan
              message: is set exactly if type is IPVlan
              rule: (self.type == 'IPVlan') == has(self.ipvlan)
            - fieldPath: .hostgw
              message: needs type HostGW
              rule: self.type == 'HostGW' || !has(self.hostgw)
            - fieldPath: .vxlan
              message: needs type VXLAN
              rule: self.type == 'VXLAN' || !has(self.vxlan)
            - fieldPath: .segment
              message: needs type Segment
              rule: self.type == 'Segment' || !has(self.segment)
            - fieldPath: .ipam
              message: the containers of this network are reached by their addresses;
                name a pool
              reason: FieldValueRequired
              rule: has(self.ipam) || !(self.type in ['HostGW', 'VXLAN']) && self.?ipvlan.?mode.orValue('L2')
                == 'L2'
            - fieldPath: .ipam.dhcp
              message: the containers of this network are not on the link of a DHCP
                server; name a pool
              rule: '!self.?ipam.?dhcp.hasValue() || !(self.type in [''HostGW'', ''VXLAN''])
                && self.?ipvlan.?mode.orValue(''L2'') == ''L2'''
            - fieldPath: .namespaceSelector
              message: HostGW and VXLAN are for the primary network of pods, which
                all namespaces have; remove it
              rule: '!has(self.namespaceSelector) || !(self.type in [''HostGW'', ''VXLAN''])'
            - fieldPath: .guard
              message: needs the mode Bridge, Private or VEPA of macvlan, or L2 of
                ipvlan
              rule: '!has(self.guard) || !(self.?macvlan.?mode.orValue(''Bridge'')
                in [''Passthru'', ''Source'']) && self.?ipvlan.?mode.orValue(''L2'')
                == ''L2'''
            - fieldPath: .guard.allowedMACs
              message: needs type Macvlan or Segment
              rule: '!self.?guard.?allowedMACs.hasValue() || self.type in [''Macvlan'',
                ''Segment'']'
            - fieldPath: .guard.allowedEtherTypes
              message: needs type Macvlan or Segment
              rule: '!self.?guard.?allowedEtherTypes.hasValue() || self.type in [''Macvlan'',
                ''Segment'']'
            - fieldPath: .macvlan
              message: services and hostAccess need ipam, and either mode Bridge or
                guard
              rule: '!has(self.macvlan) || !has(self.macvlan.services) && !self.macvlan.?hostAccess.orValue(false)
                || has(self.ipam) && (has(self.guard) || self.macvlan.mode == ''Bridge'')'
            - fieldPath: .ipvlan
              message: services and hostAccess need ipam, and either flag Bridge or
                guard
              rule: '!has(self.ipvlan) || !has(self.ipvlan.services) && !self.ipvlan.?hostAccess.orValue(false)
                || has(self.ipam) && (has(self.guard) || self.ipvlan.flag == ''Bridge'')'
            - fieldPath: .macPrefix
              message: an ipvlan link has the MAC of its parent; remove it
              rule: '!has(self.macPrefix) || self.type != ''IPVlan'''
            - fieldPath: .conflictDetection
              message: the containers of this network share no link on which they
                could probe; remove it
              rule: self.?conflictDetection.orValue('Disabled') == 'Disabled' || !(self.type
                in ['HostGW', 'VXLAN']) && self.?ipvlan.?mode.orValue('L2') == 'L2'
            - fieldPath: .allowPersistentIPs
              message: the addresses of HostGW and VXLAN belong to nodes; remove it
              rule: '!self.?allowPersistentIPs.orValue(false) || !(self.type in [''HostGW'',
                ''VXLAN''])'
          status:
            description: NetworkStatus is written by the controller.
            properties:
              conditions:
                description: |-
                  Conditions has the type Ready, which is True if a pod would start on one node at least. A macvlan or ipvlan network
                  with Services also has ClientAddressPreserved.
                items:
                  description: Condition contains details for one aspect of the current
                    state of this API Resource.
                  properties:
                    lastTransitionTime:
                      description: |-
                        lastTransitionTime is the last time the condition transitioned from one status to another.
                        This should be when the underlying condition changed.  If that is not known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: |-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: |-
                        observedGeneration represents the .metadata.generation that the condition was set based upon.
                        For instance, if .metadata.generation is currently 12, but the .status.conditions[x].observedGeneration is 9, the condition is out of date
                        with respect to the current state of the instance.
                      format: int64
                      minimum: 0
                      type: integer
                    reason:
                      description: |-
                        reason contains a programmatic identifier indicating the reason for the condition's last transition.
                        Producers of specific condition types may define expected values and meanings for this field,
                        and whether the values are considered a guaranteed API.
                        The value should be a CamelCase string.
                        This field may not be empty.
                      maxLength: 1024
                      minLength: 1
                      pattern: ^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      maxLength: 316
                      pattern: ^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                maxItems: 8
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              nodes:
                description: Nodes is the number of nodes that the network selects,
                  and that have reported on this generation of it.
                format: int32
                type: integer
              notReadyNodes:
                description: NotReadyNodes names the first 20 others. Their NodeState
                  objects say the same for all.
                items:
                  description: NotReadyNode is a node on which no pod of a network
                    would start.
                  properties:
                    message:
                      description: Message says why, and what to do.
                      type: string
                    name:
                      description: Name of the node.
                      type: string
                  required:
                  - message
                  - name
                  type: object
                maxItems: 20
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
              outdatedPods:
                description: |-
                  OutdatedPods is the number of pods that were attached with settings which the network no longer has. They get the
                  new ones when they are created again.
                format: int32
                type: integer
              readyNodes:
                description: ReadyNodes is on how many of them a pod would start.
                format: int32
                type: integer
              vni:
                description: VNI in use. The network keeps it if a later specification
                  has none.
                format: int32
                maximum: 16777215
                minimum: 1
                type: integer
            type: object
        required:
        - spec
        type: object
        x-kubernetes-validations:
        - message: metadata.name must have at most 63 characters
          rule: size(self.metadata.name) <= 63
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false
    controller-gen.kubebuilder.io/version: v0.22.0
    helm.sh/resource-policy: keep
  name: nodeendpoints.underlay-cni.github.io
spec:
  group: underlay-cni.github.io
  names:
    categories:
    - underlay
    kind: NodeEndpoint
    listKind: NodeEndpointList
    plural: nodeendpoints
    singular: nodeendpoint
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.hostname
      name: Hostname
      type: string
    - jsonPath: .spec.addresses
      name: Addresses
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          NodeEndpoint says how other nodes reach a node. The agent of the node writes it, and other agents watch it: it is small,
          and changes only with the addresses of the node. On Kubernetes it has the name of the Node, and is deleted with it.
        properties:
          apiVersion:
            description: |-
              APIVersion defines the versioned schema of this representation of an object.
              Servers should convert recognized schemas to the latest internal value, and
              may reject unrecognized values.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources
            type: string
          kind:
            description: |-
              Kind is a string value representing the REST resource this object represents.
              Servers may infer this from the endpoint the client submits requests to.
              Cannot be updated.
              In CamelCase.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds
            type: string
          metadata:
            type: object
          spec:
            description: NodeEndpointSpec has the addresses of a node.
            properties:
              addresses:
                description: Addresses at which other nodes reach this one, the preferred
                  address first.
                items:
                  description: IP is an IPv4 or IPv6 address, such as 192.0.2.1.
                  maxLength: 45
                  type: string
                  x-kubernetes-validations:
                  - message: must be an IP address such as 192.0.2.1
                    rule: isIP(self)
                maxItems: 1024
                type: array
                x-kubernetes-list-type: atomic
              hostname:
                description: Hostname is only displayed.
                type: string
              segments:
                description: Segments that the node has containers in.
                items:
                  description: VTEP is where a node receives the VXLAN packets of
                    a segment.
                  properties:
                    address:
                      description: Address of the node.
                      maxLength: 45
                      type: string
                      x-kubernetes-validations:
                      - message: must be an IP address such as 192.0.2.1
                        rule: isIP(self)
                    port:
                      description: Port at that address.
                      format: int32
                      maximum: 65535
                      minimum: 1
                      type: integer
                    vni:
                      description: VNI of the segment.
                      format: int32
                      maximum: 16777215
                      minimum: 1
                      type: integer
                  required:
                  - address
                  - port
                  - vni
                  type: object
                maxItems: 16384
                type: array
                x-kubernetes-list-type: atomic
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false
    controller-gen.kubebuilder.io/version: v0.22.0
    helm.sh/resource-policy: keep
  name: nodestates.underlay-cni.github.io
spec:
  group: underlay-cni.github.io
  names:
    categories:
    - underlay
    kind: NodeState
    listKind: NodeStateList
    plural: nodestates
    singular: nodestate
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.hostname
      name: Hostname
      type: string
    - jsonPath: .status.problemCount
      name: Problems
      type: integer
    - jsonPath: .status.problems[0].reason
      name: Reason
      type: string
    - jsonPath: .status.bgp.established
      name: BGP
      type: string
    - jsonPath: .status.problems[0].message
      name: Message
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          NodeState has what the agent of a node reports about it. No other agent watches it. It has the name of the node's
          NodeEndpoint.
        properties:
          apiVersion:
            description: |-
              APIVersion defines the versioned schema of this representation of an object.
              Servers should convert recognized schemas to the latest internal value, and
              may reject unrecognized values.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources
            type: string
          kind:
            description: |-
              Kind is a string value representing the REST resource this object represents.
              Servers may infer this from the endpoint the client submits requests to.
              Cannot be updated.
              In CamelCase.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds
            type: string
          metadata:
            type: object
          spec:
            description: NodeStateSpec has the counters of a node.
            properties:
              epoch:
                description: |-
                  Epoch grows each time that the agent connects. If it is less than the agent remembers, the datastore was restored
                  from a backup, and the node takes back the blocks that it uses.
                format: int64
                minimum: 0
                type: integer
            required:
            - epoch
            type: object
          status:
            description: NodeStateStatus is written by the agent of the node, when
              it changes. While the agent does not run, it stays as it was.
            properties:
              bgp:
                description: BGP is set if a BGPConfiguration applies to the node.
                properties:
                  drained:
                    description: Drained is true while the node announces no routes,
                      after "underlayctl node drain".
                    type: boolean
                  established:
                    description: Established says how many of the sessions are established,
                      such as "1/2".
                    type: string
                  localASN:
                    description: LocalASN is the AS number of the node.
                    format: int64
                    maximum: 4294967295
                    minimum: 1
                    type: integer
                  sessions:
                    description: Sessions has the first 64 sessions.
                    items:
                      description: BGPSession is the state of the session to a router.
                      properties:
                        established:
                          description: Established is true while the session is.
                          type: boolean
                        message:
                          description: Message says why the session is not established,
                            or what it lacks, and what to do.
                          maxLength: 1024
                          type: string
                        peer:
                          description: Peer is the address of the router or, while
                            that is not known, its interface or "default gateway".
                          type: string
                        peerASN:
                          description: PeerASN is the AS number of the router, if
                            it is known.
                          format: int64
                          maximum: 4294967295
                          minimum: 1
                          type: integer
                      required:
                      - established
                      - peer
                      type: object
                    maxItems: 64
                    type: array
                    x-kubernetes-list-type: atomic
                required:
                - established
                - localASN
                type: object
              conflicts:
                description: Conflicts has the first 16 addresses of containers on
                  the node that are not theirs alone. Each is a problem, too.
                items:
                  description: AddressConflict is an address of a container that another
                    machine uses, or that belongs to another node.
                  properties:
                    address:
                      description: Address of the container.
                      maxLength: 45
                      type: string
                      x-kubernetes-validations:
                      - message: must be an IP address such as 192.0.2.1
                        rule: isIP(self)
                    network:
                      description: Network of the container.
                      type: string
                    otherMAC:
                      description: OtherMAC is the MAC address of the machine that
                        uses the address, too.
                      pattern: ^[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}$
                      type: string
                    otherNode:
                      description: OtherNode is the hostname of the node whose block
                        has the address.
                      type: string
                    usedBy:
                      description: UsedBy is the container, such as "pod shop/db"
                        or "container web".
                      type: string
                  required:
                  - address
                  - network
                  - usedBy
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-type: atomic
              hostname:
                description: Hostname is only displayed.
                type: string
              machineLeases:
                description: MachineLeases has the DHCP leases of the virtual machines
                  on the node. The target of a live migration reads them.
                items:
                  description: MachineLease is the DHCP lease of an interface of a
                    virtual machine, without what a renewal changes.
                  properties:
                    address:
                      description: Address with the length of its subnet.
                      type: string
                    instance:
                      description: Instance is the UID of the VirtualMachineInstance.
                      type: string
                    interface:
                      description: Interface is the name of the interface in its pod.
                      type: string
                    mac:
                      description: MAC address of the guest.
                      type: string
                    mtu:
                      description: MTU that the server has named, in bytes.
                      format: int32
                      type: integer
                    routes:
                      description: Routes that the server has named.
                      items:
                        description: LeasedRoute is a route from a DHCP server.
                        properties:
                          dst:
                            description: Dst is the destination.
                            type: string
                          gw:
                            description: GW is the next hop; 0.0.0.0 if the destination
                              is on the link.
                            type: string
                        required:
                        - dst
                        - gw
                        type: object
                      maxItems: 64
                      type: array
                      x-kubernetes-list-type: atomic
                    seconds:
                      description: Seconds is the lease time.
                      format: int32
                      type: integer
                    server:
                      description: Server is the server identifier.
                      type: string
                  required:
                  - address
                  - instance
                  - interface
                  - mac
                  - seconds
                  - server
                  type: object
                maxItems: 512
                type: array
                x-kubernetes-list-type: atomic
              networks:
                description: Networks says for each network whether a pod would start
                  on the node.
                items:
                  description: NodeNetwork is the state of a network on one node.
                  properties:
                    excluded:
                      description: Excluded is true if the nodeSelector of the network
                        does not select this node.
                      type: boolean
                    masqueraded:
                      description: |-
                        Masqueraded says why servers see the address of this node in such connections, and what to do. It is empty if they
                        see that of the pod.
                      type: string
                    message:
                      description: Message says why no pod would start, and what to
                        do.
                      type: string
                    name:
                      description: Name of the Network.
                      maxLength: 63
                      pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                      type: string
                    observedGeneration:
                      description: ObservedGeneration is the metadata.generation of
                        the Network that this state is about.
                      format: int64
                      type: integer
                    outdatedPods:
                      description: |-
                        OutdatedPods is the number of pods that were attached with settings which the network no longer has, and which
                        cannot change in a running pod.
                      format: int32
                      type: integer
                    ready:
                      description: Ready is true if a pod would start on this node.
                      type: boolean
                    services:
                      description: Services is true if pods of this macvlan or ipvlan
                        network reach Services through this node.
                      type: boolean
                  required:
                  - name
                  - observedGeneration
                  - ready
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
              problemCount:
                description: ProblemCount is the number of things on the node that
                  an administrator has to correct.
                format: int32
                type: integer
              problems:
                description: Problems has the first 16 of them. The command "underlayctl
                  status" on the node prints all.
                items:
                  description: NodeProblem is something on a node that an administrator
                    has to correct.
                  properties:
                    fix:
                      description: Fix says what to do.
                      maxLength: 1024
                      type: string
                    message:
                      description: Message says what is wrong.
                      maxLength: 1024
                      type: string
                    reason:
                      description: Reason is the kind of the problem, such as DuplicateAddress.
                      type: string
                  required:
                  - fix
                  - message
                  - reason
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-type: atomic
              publicKey:
                description: PublicKey is the Ed25519 key, in base64, by which controllers
                  recognize the agent. It has a new one at each start.
                maxLength: 44
                type: string
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false
    controller-gen.kubebuilder.io/version: v0.22.0
    helm.sh/resource-policy: keep
  name: serviceaddresssets.underlay-cni.github.io
spec:
  group: underlay-cni.github.io
  names:
    categories:
    - underlay
    kind: ServiceAddressSet
    listKind: ServiceAddressSetList
    plural: serviceaddresssets
    singular: serviceaddressset
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.omitted
      name: Omitted
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          ServiceAddressSet has the addresses of all Kubernetes Services: the ServiceCIDRs, the externalIPs, and the addresses of
          load balancers that do not have ipMode Proxy. The controller writes it, so that agents need not watch Services. There is
          one, with the name "cluster".
        properties:
          apiVersion:
            description: |-
              APIVersion defines the versioned schema of this representation of an object.
              Servers should convert recognized schemas to the latest internal value, and
              may reject unrecognized values.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources
            type: string
          kind:
            description: |-
              Kind is a string value representing the REST resource this object represents.
              Servers may infer this from the endpoint the client submits requests to.
              Cannot be updated.
              In CamelCase.
              More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds
            type: string
          metadata:
            type: object
          spec:
            description: ServiceAddressSetSpec has the addresses.
            properties:
              omitted:
                description: |-
                  Omitted is the number of addresses for which there is no room. The first to be left out are the externalIPs of the
                  namespaces that have the most. Pods send to these addresses as to any other machine.
                format: int32
                minimum: 0
                type: integer
              prefixes:
                description: Prefixes are sorted, and as few as can hold exactly these
                  addresses.
                items:
                  maxLength: 49
                  type: string
                maxItems: 4096
                type: array
                x-kubernetes-list-type: atomic
              serviceCIDRs:
                description: |-
                  ServiceCIDRs are the part of prefixes that has the cluster IPs. Every node translates these, so a pod with an egress policy
                  reaches them through its own node only.
                items:
                  maxLength: 49
                  type: string
                maxItems: 4096
                type: array
                x-kubernetes-list-type: atomic
            type: object
        required:
        - spec
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be cluster
          rule: self.metadata.name == 'cluster'
    served: true
    storage: true
    subresources: {}
