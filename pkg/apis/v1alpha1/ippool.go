package v1alpha1

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// IPPool is a set of addresses that the nodes of a cluster share. A container gets one address of each family that the
// pool has.
//
// +kubebuilder:object:root=true
// +kubebuilder:resource:scope=Cluster,shortName=ipp,categories=underlay
// +kubebuilder:subresource:status
// +kubebuilder:metadata:annotations={"helm.sh/resource-policy=keep","argocd.argoproj.io/sync-options=Prune=false"}
// +kubebuilder:printcolumn:name=Mode,type=string,JSONPath=`.spec.mode`
// +kubebuilder:printcolumn:name=IPv4,type=string,JSONPath=`.spec.ipv4.ranges[0].subnet`
// +kubebuilder:printcolumn:name=IPv6,type=string,JSONPath=`.spec.ipv6.ranges[0].subnet`
// +kubebuilder:printcolumn:name=Usable,type=integer,JSONPath=`.status.usable`
// +kubebuilder:printcolumn:name=Free,type=integer,JSONPath=`.status.free`
// +kubebuilder:printcolumn:name=Nodes,type=integer,JSONPath=`.status.nodes`
// +kubebuilder:printcolumn:name=Ready,type=string,JSONPath=`.status.conditions[?(@.type=="Ready")].status`
// +kubebuilder:printcolumn:name=Reason,type=string,JSONPath=`.status.conditions[?(@.type=="Ready")].reason`
// +kubebuilder:printcolumn:name=Tenant,type=string,JSONPath=`.spec.tenant`,priority=1
// +kubebuilder:printcolumn:name=Age,type=date,JSONPath=`.metadata.creationTimestamp`
// +kubebuilder:validation:XValidation:rule="size(self.metadata.name) <= 63",message="metadata.name must have at most 63 characters"
type IPPool struct {
	metav1.TypeMeta `json:",inline"`
	// +optional
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec IPPoolSpec `json:"spec"`
	// +optional
	Status IPPoolStatus `json:"status,omitzero"`
}

// IPPoolList is a list of pools.
//
// +kubebuilder:object:root=true
type IPPoolList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`
	Items           []IPPool `json:"items"`
}

// IPPoolSpec says which addresses a pool has, and how they are allocated.
//
// +kubebuilder:validation:XValidation:rule="has(self.ipv4) || has(self.ipv6)",fieldPath=".ipv4",reason=FieldValueRequired,message="a pool needs ipv4, ipv6 or both"
// +kubebuilder:validation:XValidation:rule="has(self.tenant) ? has(oldSelf.tenant) && self.tenant == oldSelf.tenant : !has(oldSelf.tenant)",fieldPath=".tenant",message="cannot be changed; create another pool"
// +kubebuilder:validation:XValidation:rule="self.?blockSize.?ipv4.orValue(0) == oldSelf.?blockSize.?ipv4.orValue(0) && self.?blockSize.?ipv6.orValue(0) == oldSelf.?blockSize.?ipv6.orValue(0)",fieldPath=".blockSize",message="cannot be changed; create another pool"
// +kubebuilder:validation:XValidation:rule="self.mode != 'Routed' || self.?blockSize.?ipv4.orValue(0) <= 30 && self.?blockSize.?ipv6.orValue(0) <= 126",fieldPath=".blockSize",message="a block of a Routed pool needs room for a gateway: at most 30 for ipv4, and 126 for ipv6"
// +kubebuilder:validation:XValidation:rule="self.mode != 'Routed' || !has(self.ipv4) || self.ipv4.ranges.all(r, !has(r.gateway))",fieldPath=".ipv4.ranges",message="each block of a Routed pool has a gateway of its own; remove gateway"
// +kubebuilder:validation:XValidation:rule="self.mode != 'Routed' || !has(self.ipv6) || self.ipv6.ranges.all(r, !has(r.gateway))",fieldPath=".ipv6.ranges",message="each block of a Routed pool has a gateway of its own; remove gateway"
// +kubebuilder:validation:XValidation:rule="!self.?sticky.orValue(false) || self.mode == 'Flat' && self.?blockSize.?ipv4.orValue(32) == 32 && self.?blockSize.?ipv6.orValue(128) == 128",fieldPath=".sticky",message="an address can follow its owner only in a Flat pool without blockSize"
// +kubebuilder:validation:XValidation:rule="!has(self.stickyFor) || self.?sticky.orValue(false)",fieldPath=".stickyFor",message="needs sticky"
// +kubebuilder:validation:XValidation:rule="self.mode != 'Routed' || !has(self.ipv4) || self.ipv4.ranges.all(r, !has(r.vlan))",fieldPath=".ipv4.ranges",message="the containers of a Routed pool are in no VLAN of their own; remove vlan"
// +kubebuilder:validation:XValidation:rule="self.mode != 'Routed' || !has(self.ipv6) || self.ipv6.ranges.all(r, !has(r.vlan))",fieldPath=".ipv6.ranges",message="the containers of a Routed pool are in no VLAN of their own; remove vlan"
// +kubebuilder:validation:XValidation:rule="!self.?quota.?perNamespace.hasValue() || self.mode == 'Flat' && self.?blockSize.?ipv4.orValue(32) == 32 && self.?blockSize.?ipv6.orValue(128) == 128",fieldPath=".quota.perNamespace",message="the cluster knows the pod of each address only in a Flat pool without blockSize; limit the pods by a ResourceQuota instead"
// +kubebuilder:validation:XValidation:rule="!has(self.ipv4) || !has(self.ipv6) || self.?quota.?perNamespace.orValue(2) >= 2",fieldPath=".quota.perNamespace",message="must be at least 2: a pod gets an address of each family"
type IPPoolSpec struct {
	// Mode says on which nodes an address can be. It cannot be changed.
	// +kubebuilder:default=Flat
	// +kubebuilder:validation:XValidation:rule="self == oldSelf",message="cannot be changed; create another pool"
	// +optional
	Mode PoolMode `json:"mode,omitempty"`

	// IPv4 has the IPv4 addresses of the pool.
	// +kubebuilder:validation:XValidation:rule="self.ranges.all(r, !r.subnet.contains(':'))",fieldPath=".ranges",message="has an IPv6 subnet; move it to ipv6"
	// +optional
	IPv4 *Addresses `json:"ipv4,omitempty"`

	// IPv6 has the IPv6 addresses of the pool.
	// +kubebuilder:validation:XValidation:rule="self.ranges.all(r, r.subnet.contains(':'))",fieldPath=".ranges",message="has an IPv4 subnet; move it to ipv4"
	// +optional
	IPv6 *Addresses `json:"ipv6,omitempty"`

	// Routes of the containers.
	// +kubebuilder:validation:MaxItems=256
	// +listType=atomic
	// +optional
	Routes []Route `json:"routes,omitempty"`

	// Tenant names the address space of a Flat pool: those of different tenants may overlap. Set it only for networks that
	// are separate at layer 2, such as VLANs, not for each team. Routed pools must not overlap, whatever their tenants.
	// It cannot be changed.
	// +optional
	Tenant Name `json:"tenant,omitempty"`

	// BlockSize is how many addresses a node claims at once. It cannot be changed.
	// +optional
	BlockSize BlockSize `json:"blockSize,omitzero"`

	// Sticky reserves address and MAC address of each interface for its owner, on whatever node that starts next. On Kubernetes,
	// an owner is an ordinal of a StatefulSet, for as long as the StatefulSet has it; other pods reserve nothing. Elsewhere, it is
	// the name of a container.
	// +optional
	Sticky bool `json:"sticky,omitempty"`

	// StickyFor is how long an address stays reserved for the name of a container that has ended. It does not apply to
	// StatefulSets. With sticky, the default is 24h.
	// +optional
	StickyFor Duration `json:"stickyFor,omitempty"`

	// Requestable lists the addresses outside of start and end of the ranges that pods of Kubernetes may request. Without it,
	// they may request only addresses of the ranges.
	// +kubebuilder:validation:MaxItems=256
	// +listType=atomic
	// +optional
	Requestable []Requestable `json:"requestable,omitempty"`

	// Cooldown is how long a released address is not used again, if others are free.
	// +kubebuilder:default="30s"
	// +optional
	Cooldown Duration `json:"cooldown,omitempty"`

	// Quarantine is how long an address is not allocated after another machine has used it.
	// +kubebuilder:default="10m"
	// +optional
	Quarantine Duration `json:"quarantine,omitempty"`

	// Quota limits how many addresses of the pool are taken.
	// +optional
	Quota Quota `json:"quota,omitzero"`

	// NamespaceSelector selects the namespaces whose pods may choose this pool by the annotation
	// underlay-cni.github.io/pool. Without it, none may; {} selects all. The pods of a Network with this pool need no such
	// right.
	// +optional
	NamespaceSelector *metav1.LabelSelector `json:"namespaceSelector,omitempty"`
}

// PoolMode says on which nodes an address can be.
//
// +kubebuilder:validation:Enum=Flat;Routed
type PoolMode string

const (
	// PoolFlat: any address may be on any node, because all nodes are on the layer 2 network of the pool.
	PoolFlat PoolMode = "Flat"
	// PoolRouted: each node holds whole blocks, to which the other nodes have routes.
	PoolRouted PoolMode = "Routed"
)

// Requestable says which namespaces may request some addresses.
type Requestable struct {
	// Addresses in the subnets of the pool: addresses, prefixes, and intervals such as 192.0.2.50-192.0.2.59.
	// +kubebuilder:validation:MinItems=1
	// +kubebuilder:validation:MaxItems=256
	// +kubebuilder:validation:items:MaxLength=91
	// +kubebuilder:validation:items:Pattern=`^[0-9a-fA-F]*[.:][0-9a-fA-F.:]+(/[0-9]{1,3}|-[0-9a-fA-F.:]+)?$`
	// +listType=atomic
	Addresses []string `json:"addresses"`

	// NamespaceSelector selects the namespaces whose pods may request them; {} selects all.
	NamespaceSelector metav1.LabelSelector `json:"namespaceSelector"`
}

// Addresses are those of one family.
type Addresses struct {
	// Ranges from which a container gets one address. They must not overlap.
	// +kubebuilder:validation:MinItems=1
	// +kubebuilder:validation:MaxItems=512
	// +listType=atomic
	Ranges []Range `json:"ranges"`
}

// Range is a part of a subnet.
//
// +kubebuilder:validation:XValidation:rule="!has(self.start) || !isIP(self.start) || !isCIDR(self.subnet) || cidr(self.subnet).containsIP(self.start)",fieldPath=".start",message="must be in the subnet"
// +kubebuilder:validation:XValidation:rule="!has(self.end) || !isIP(self.end) || !isCIDR(self.subnet) || cidr(self.subnet).containsIP(self.end)",fieldPath=".end",message="must be in the subnet"
// +kubebuilder:validation:XValidation:rule="!has(self.gateway) || !isIP(self.gateway) || self.gateway.contains(':') == self.subnet.contains(':') && (ip(self.gateway).isGlobalUnicast() || ip(self.gateway).isLinkLocalUnicast())",fieldPath=".gateway",message="must be a unicast address of the family of the subnet"
// +kubebuilder:validation:XValidation:rule="!isCIDR(self.subnet) || cidr(self.subnet).prefixLength() >= 4 && !cidr(self.subnet).ip().isLoopback() && !self.subnet.matches('^(22[4-9][.]|23[0-9][.]|[fF]{2}[0-9a-fA-F]{2}:)')",fieldPath=".subnet",message="must be a unicast subnet"
type Range struct {
	// Subnet that the containers are in.
	Subnet CIDR `json:"subnet"`

	// Start is the first address to allocate. The default is the first of the subnet.
	// +optional
	Start IP `json:"start,omitempty"`

	// End is the last address to allocate. The default is the last of the subnet.
	// +optional
	End IP `json:"end,omitempty"`

	// Gateway is the next hop of routes without gw, and is not allocated. It may be outside of the subnet, if it is on the
	// link. Without it, the range has no gateway.
	// +optional
	Gateway IP `json:"gateway,omitempty"`

	// Exclude lists what is neither allocated nor can be requested: addresses, prefixes, and intervals such as
	// 192.0.2.180-192.0.2.189.
	// +kubebuilder:validation:MaxItems=4096
	// +kubebuilder:validation:items:MaxLength=91
	// +kubebuilder:validation:items:Pattern=`^[0-9a-fA-F]*[.:][0-9a-fA-F.:]+(/[0-9]{1,3}|-[0-9a-fA-F.:]+)?$`
	// +listType=atomic
	// +optional
	Exclude []string `json:"exclude,omitempty"`

	// NodeSelector selects the nodes that allocate from the range, such as those of a rack; {} selects all. Without it, a
	// node of a Flat pool whose parent interface has an address in some subnets of the pool takes only the ranges of these.
	// Other nodes take all ranges that have no selector.
	// +optional
	NodeSelector *metav1.LabelSelector `json:"nodeSelector,omitempty"`

	// VLAN on the parent that containers with an address of the range are attached to. All ranges of a node, of both
	// families, need the same one.
	// +optional
	VLAN VLAN `json:"vlan,omitempty"`
}

// Route is a route of a container, with the fields of the CNI specification.
//
// +kubebuilder:validation:XValidation:rule="!has(self.gw) || self.gw.contains(':') == self.dst.contains(':')",fieldPath=".gw",message="must be of the family of dst"
type Route struct {
	// Dst is the destination.
	Dst CIDR `json:"dst"`

	// GW is the next hop. The default is the gateway of the container's range.
	// +optional
	GW IP `json:"gw,omitempty"`

	// MTU of the path, in bytes.
	// +kubebuilder:validation:Minimum=68
	// +kubebuilder:validation:Maximum=65535
	// +optional
	MTU int32 `json:"mtu,omitempty"`

	// AdvMSS is the maximum segment size that TCP announces, in bytes.
	// +kubebuilder:validation:Minimum=1
	// +kubebuilder:validation:Maximum=65535
	// +optional
	AdvMSS int32 `json:"advmss,omitempty"`

	// Priority is the metric: a route with a lower one is preferred.
	// +kubebuilder:validation:Minimum=0
	// +kubebuilder:validation:Maximum=4294967295
	// +optional
	Priority int64 `json:"priority,omitempty"`

	// Table is the routing table. The default is the main one.
	// +kubebuilder:validation:Minimum=0
	// +kubebuilder:validation:Maximum=4294967295
	// +optional
	Table *int64 `json:"table,omitempty"`

	// Scope of the destination: 0 is global, 253 is link, and 254 is host.
	// +kubebuilder:validation:Minimum=0
	// +kubebuilder:validation:Maximum=255
	// +optional
	Scope *int32 `json:"scope,omitempty"`
}

// MaxBlockHostBits limits the size of a block to 4,096 addresses.
const MaxBlockHostBits = 12

// BlockSize has the prefix lengths of the blocks of a pool. A block has at most 4,096 addresses. In a Flat pool with more
// than 50,000 containers, blocks of 16 addresses save requests.
type BlockSize struct {
	// IPv4 is 32 by default in a Flat pool, and 26 in a Routed one.
	// +kubebuilder:validation:Minimum=20
	// +kubebuilder:validation:Maximum=32
	// +optional
	IPv4 int32 `json:"ipv4,omitempty"`

	// IPv6 is 128 by default in a Flat pool, and 122 in a Routed one.
	// +kubebuilder:validation:Minimum=116
	// +kubebuilder:validation:Maximum=128
	// +optional
	IPv6 int32 `json:"ipv6,omitempty"`
}

// Quota has the limits of a pool. Without a field, there is no such limit.
type Quota struct {
	// Total is how many addresses of both families the nodes may hold. Whole blocks count: with 256, a Routed IPv4 pool
	// with the default blockSize has blocks for four nodes. On Kubernetes, nodes that claim at the same moment may exceed it.
	// +kubebuilder:validation:Minimum=1
	// +optional
	Total int64 `json:"total,omitempty"`

	// PerNamespace is how many addresses of both families one namespace may use or have reserved, on all nodes
	// together. Pods that start on different nodes at the same moment may exceed it. It needs a Flat pool without blockSize.
	// +kubebuilder:validation:Minimum=1
	// +optional
	PerNamespace int32 `json:"perNamespace,omitempty"`
}

// IPPoolStatus is written by the controller.
type IPPoolStatus struct {
	// Usable is the number of addresses within the quota, of the family that has the fewest free ones.
	// +optional
	Usable int64 `json:"usable"`

	// Free is how many of these are unused. Addresses in blocks of more than one address count as used, and so do reserved
	// ones.
	// +optional
	Free int64 `json:"free"`

	// Nodes is the number of nodes that hold blocks.
	// +optional
	Nodes int32 `json:"nodes"`

	// Addresses has the intervals that the pool allocates from, and former ones in which nodes still hold blocks. By them, the
	// controller tells an address that was removed from one that a pod has requested outside of the ranges.
	// +listType=atomic
	// +optional
	Addresses []string `json:"addresses,omitempty"`

	// Conditions has the type Ready, which is True if containers get addresses of the pool. RemovedAddressesInUse is there
	// while containers use addresses that the pool no longer has, and names them. QuotaExceeded is there while a quota is
	// exceeded, and NotReserved while owners run with addresses that they got before the pool was sticky.
	// +kubebuilder:validation:MaxItems=8
	// +listType=map
	// +listMapKey=type
	// +optional
	Conditions []metav1.Condition `json:"conditions,omitempty"`
}
