package v1alpha1

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// Network says how containers are connected: to an interface of the nodes, to a VXLAN segment, or by routes between the
// nodes.
//
// +kubebuilder:object:root=true
// +kubebuilder:resource:scope=Cluster,shortName=unet,categories=underlay
// +kubebuilder:subresource:status
// +kubebuilder:metadata:annotations={"helm.sh/resource-policy=keep","argocd.argoproj.io/sync-options=Prune=false"}
// +kubebuilder:printcolumn:name=Type,type=string,JSONPath=`.spec.type`
// +kubebuilder:printcolumn:name=Pool,type=string,JSONPath=`.spec.ipam.pool`
// +kubebuilder:printcolumn:name=Parent,type=string,JSONPath=`.spec.*.parent`
// +kubebuilder:printcolumn:name=VNI,type=integer,JSONPath=`.status.vni`
// +kubebuilder:printcolumn:name=Nodes,type=integer,JSONPath=`.status.nodes`
// +kubebuilder:printcolumn:name=Ready nodes,type=integer,JSONPath=`.status.readyNodes`
// +kubebuilder:printcolumn:name=Ready,type=string,JSONPath=`.status.conditions[?(@.type=="Ready")].status`
// +kubebuilder:printcolumn:name=Reason,type=string,JSONPath=`.status.conditions[?(@.type=="Ready")].reason`
// +kubebuilder:printcolumn:name=Outdated pods,type=integer,JSONPath=`.status.outdatedPods`,priority=1
// +kubebuilder:printcolumn:name=Message,type=string,JSONPath=`.status.conditions[?(@.type=="Ready")].message`,priority=1
// +kubebuilder:printcolumn:name=Tenant,type=string,JSONPath=`.spec.tenant`,priority=1
// +kubebuilder:printcolumn:name=Age,type=date,JSONPath=`.metadata.creationTimestamp`
// +kubebuilder:validation:XValidation:rule="size(self.metadata.name) <= 63",message="metadata.name must have at most 63 characters"
type Network struct {
	metav1.TypeMeta `json:",inline"`
	// +optional
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec NetworkSpec `json:"spec"`
	// +optional
	Status NetworkStatus `json:"status,omitzero"`
}

// ResourceAnnotation of a NetworkAttachmentDefinition has the ResourceName of its network.
//
// It is not k8s.v1.cni.cncf.io/resourceName. With that, Multus asks the kubelet for the devices of the pod at each ADD, for
// up to ten seconds, and fails the ADD if the kubelet limits the rate, or has a directory other than /var/lib/kubelet.
const ResourceAnnotation = Group + "/resourceName"

// ResourceName returns the extended resource that a Node has if a pod of the network would start there.
func ResourceName(network string) string { return Group + "/" + network }

// NetworkList is a list of networks.
//
// +kubebuilder:object:root=true
type NetworkList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`
	Items           []Network `json:"items"`
}

// NetworkSpec has the type of a network, the settings of that type in the member of its name, and the settings that all
// types have.
//
// +kubebuilder:validation:XValidation:rule="(self.type == 'Macvlan') == has(self.macvlan)",fieldPath=".macvlan",message="is set exactly if type is Macvlan"
// +kubebuilder:validation:XValidation:rule="(self.type == 'IPVlan') == has(self.ipvlan)",fieldPath=".ipvlan",message="is set exactly if type is IPVlan"
// +kubebuilder:validation:XValidation:rule="self.type == 'HostGW' || !has(self.hostgw)",fieldPath=".hostgw",message="needs type HostGW"
// +kubebuilder:validation:XValidation:rule="self.type == 'VXLAN' || !has(self.vxlan)",fieldPath=".vxlan",message="needs type VXLAN"
// +kubebuilder:validation:XValidation:rule="self.type == 'Segment' || !has(self.segment)",fieldPath=".segment",message="needs type Segment"
// +kubebuilder:validation:XValidation:rule="has(self.ipam) || !(self.type in ['HostGW', 'VXLAN']) && self.?ipvlan.?mode.orValue('L2') == 'L2'",fieldPath=".ipam",reason=FieldValueRequired,message="the containers of this network are reached by their addresses; name a pool"
// +kubebuilder:validation:XValidation:rule="!self.?ipam.?dhcp.hasValue() || !(self.type in ['HostGW', 'VXLAN']) && self.?ipvlan.?mode.orValue('L2') == 'L2'",fieldPath=".ipam.dhcp",message="the containers of this network are not on the link of a DHCP server; name a pool"
// +kubebuilder:validation:XValidation:rule="!has(self.namespaceSelector) || !(self.type in ['HostGW', 'VXLAN'])",fieldPath=".namespaceSelector",message="HostGW and VXLAN are for the primary network of pods, which all namespaces have; remove it"
// +kubebuilder:validation:XValidation:rule="!has(self.guard) || !(self.?macvlan.?mode.orValue('Bridge') in ['Passthru', 'Source']) && self.?ipvlan.?mode.orValue('L2') == 'L2'",fieldPath=".guard",message="needs the mode Bridge, Private or VEPA of macvlan, or L2 of ipvlan"
// +kubebuilder:validation:XValidation:rule="!self.?guard.?allowedMACs.hasValue() || self.type in ['Macvlan', 'Segment']",fieldPath=".guard.allowedMACs",message="needs type Macvlan or Segment"
// +kubebuilder:validation:XValidation:rule="!self.?guard.?allowedEtherTypes.hasValue() || self.type in ['Macvlan', 'Segment']",fieldPath=".guard.allowedEtherTypes",message="needs type Macvlan or Segment"
// +kubebuilder:validation:XValidation:rule="!has(self.macvlan) || !has(self.macvlan.services) && !self.macvlan.?hostAccess.orValue(false) || has(self.ipam) && (has(self.guard) || self.macvlan.mode == 'Bridge')",fieldPath=".macvlan",message="services and hostAccess need ipam, and either mode Bridge or guard"
// +kubebuilder:validation:XValidation:rule="!has(self.ipvlan) || !has(self.ipvlan.services) && !self.ipvlan.?hostAccess.orValue(false) || has(self.ipam) && (has(self.guard) || self.ipvlan.flag == 'Bridge')",fieldPath=".ipvlan",message="services and hostAccess need ipam, and either flag Bridge or guard"
// +kubebuilder:validation:XValidation:rule="!has(self.macPrefix) || self.type != 'IPVlan'",fieldPath=".macPrefix",message="an ipvlan link has the MAC of its parent; remove it"
// +kubebuilder:validation:XValidation:rule="self.?conflictDetection.orValue('Disabled') == 'Disabled' || !(self.type in ['HostGW', 'VXLAN']) && self.?ipvlan.?mode.orValue('L2') == 'L2'",fieldPath=".conflictDetection",message="the containers of this network share no link on which they could probe; remove it"
// +kubebuilder:validation:XValidation:rule="!self.?allowPersistentIPs.orValue(false) || !(self.type in ['HostGW', 'VXLAN'])",fieldPath=".allowPersistentIPs",message="the addresses of HostGW and VXLAN belong to nodes; remove it"
type NetworkSpec struct {
	// Type says how containers are connected.
	// +unionDiscriminator
	Type NetworkType `json:"type"`

	// Macvlan has the settings of that type, which needs them.
	// +optional
	Macvlan *Macvlan `json:"macvlan,omitempty"`

	// IPVlan has the settings of that type, which needs them.
	// +optional
	IPVlan *IPVlan `json:"ipvlan,omitempty"`

	// HostGW has the settings of that type.
	// +optional
	HostGW *HostGW `json:"hostgw,omitempty"`

	// VXLAN has the settings of that type.
	// +optional
	VXLAN *VXLAN `json:"vxlan,omitempty"`

	// Segment has the settings of that type.
	// +optional
	Segment *Segment `json:"segment,omitempty"`

	// IPAM says where addresses come from. Without it, the interfaces of containers have none.
	// +optional
	IPAM *IPAM `json:"ipam,omitempty"`

	// AllowPersistentIPs lets a pod name an IPAMClaim, which then owns its addresses and MAC. If ipam-extensions of KubeVirt is
	// installed, it creates one for each virtual machine. Machines keep their addresses without it, too.
	// +optional
	AllowPersistentIPs bool `json:"allowPersistentIPs,omitempty"`

	// Tenant is that of the pool.
	// +optional
	Tenant Name `json:"tenant,omitempty"`

	// Guard lets containers send only with their own addresses, and enforces network policies: NetworkPolicy on the
	// primary network of pods, else MultiNetworkPolicy. {} switches it on.
	// +optional
	Guard *Guard `json:"guard,omitempty"`

	// MTU of the containers' interfaces, in bytes. The default is that of the parent, less what VXLAN needs.
	// +kubebuilder:validation:Minimum=68
	// +kubebuilder:validation:Maximum=65535
	// +optional
	MTU int32 `json:"mtu,omitempty"`

	// MACPrefix has the first one to three octets of the containers' MAC addresses, such as 02:42. The default is 02.
	// +kubebuilder:validation:Pattern=`^[0-9a-fA-F][02468aceACE](:[0-9a-fA-F]{2}){0,2}$`
	// +optional
	MACPrefix string `json:"macPrefix,omitempty"`

	// ConflictDetection says how a new container looks for another machine with its address. The default is Fast on the
	// link of a parent, and Disabled in a segment.
	// +optional
	ConflictDetection ConflictDetection `json:"conflictDetection,omitempty"`

	// DNS is passed to the container runtime. Kubernetes does not use it.
	// +optional
	DNS *DNS `json:"dns,omitempty"`

	// NamespaceSelector selects the namespaces whose pods may use the network, by the annotation
	// k8s.v1.cni.cncf.io/networks. Each gets a NetworkAttachmentDefinition with the name of the network. Without it, none
	// does; {} selects all.
	// +optional
	NamespaceSelector *metav1.LabelSelector `json:"namespaceSelector,omitempty"`

	// NodeSelector selects the nodes on which containers may be attached. Without it, all are selected. Containers that run
	// on another node stay attached.
	// +optional
	NodeSelector *metav1.LabelSelector `json:"nodeSelector,omitempty"`
}

// NetworkType says how containers are connected.
//
// +kubebuilder:validation:Enum=Macvlan;IPVlan;HostGW;VXLAN;Segment
type NetworkType string

const (
	// NetworkMacvlan: containers are on the link of an interface of the nodes, each with a MAC address of its own.
	NetworkMacvlan NetworkType = "Macvlan"
	// NetworkIPVlan: containers are on an interface of the nodes, with its MAC address.
	NetworkIPVlan NetworkType = "IPVlan"
	// NetworkHostGW: nodes have routes to each other's blocks.
	NetworkHostGW NetworkType = "HostGW"
	// NetworkVXLAN: nodes have routes to each other's blocks, through VXLAN.
	NetworkVXLAN NetworkType = "VXLAN"
	// NetworkSegment: containers are on a layer 2 network of their own, over VXLAN.
	NetworkSegment NetworkType = "Segment"
)

// OnParent has the settings that macvlan and ipvlan share.
type OnParent struct {
	// Parent is the interface of the nodes that containers are attached to.
	Parent InterfaceName `json:"parent"`

	// VLAN on the parent. If the node has no such sub-interface, one is created.
	// +optional
	VLAN VLAN `json:"vlan,omitempty"`

	// HostAccess lets a node and its containers reach each other.
	// +optional
	HostAccess bool `json:"hostAccess,omitempty"`

	// Services lets pods reach Kubernetes Services through their node; {} switches it on. It implies hostAccess. The primary
	// network of pods always has it. Another one needs it only if it has the default route of pods.
	// +optional
	Services *Services `json:"services,omitempty"`

	// AcceptRA lets containers take addresses and routes from router advertisements; with guard, only routes.
	// +optional
	AcceptRA bool `json:"acceptRA,omitempty"`
}

// Services has what pods reach through their node besides the ServiceAddressSet and the link-local addresses of the node.
type Services struct {
	// ExtraRanges are further prefixes, such as that of the pods' primary network. Packets to them are masqueraded.
	// +kubebuilder:validation:MaxItems=256
	// +listType=atomic
	// +optional
	ExtraRanges []CIDR `json:"extraRanges,omitempty"`
}

// Macvlan has the settings of a network of that type.
//
// +kubebuilder:validation:XValidation:rule="!has(self.sourceMACs) || self.mode == 'Source'",fieldPath=".sourceMACs",message="needs mode Source"
// +kubebuilder:validation:XValidation:rule="!self.?noPromisc.orValue(false) || self.mode == 'Passthru'",fieldPath=".noPromisc",message="needs mode Passthru"
type Macvlan struct {
	OnParent `json:",inline"`

	// Mode is that of ip-link(8).
	// +kubebuilder:validation:Enum=Bridge;Private;VEPA;Passthru;Source
	// +kubebuilder:default=Bridge
	// +optional
	Mode string `json:"mode,omitempty"`

	// SourceMACs are the permitted senders in mode Source.
	// +kubebuilder:validation:MaxItems=1024
	// +listType=atomic
	// +optional
	SourceMACs []MAC `json:"sourceMACs,omitempty"`

	// NoPromisc keeps the parent out of promiscuous mode, in mode Passthru.
	// +optional
	NoPromisc bool `json:"noPromisc,omitempty"`

	// BCQueueLen is the length of the parent's queue for broadcasts, in packets. The default is the kernel's, 1000.
	// +kubebuilder:validation:Minimum=1
	// +optional
	BCQueueLen int32 `json:"bcQueueLen,omitempty"`
}

// IPVlan has the settings of a network of that type. All ipvlan links on a parent have the same mode and flag.
//
// +kubebuilder:validation:XValidation:rule="!self.?acceptRA.orValue(false) || self.mode == 'L2'",fieldPath=".acceptRA",message="needs mode L2"
type IPVlan struct {
	OnParent `json:",inline"`

	// Mode is that of ip-link(8). L3 and L3S also take a Routed pool.
	// +kubebuilder:validation:Enum=L2;L3;L3S
	// +kubebuilder:default=L2
	// +optional
	Mode string `json:"mode,omitempty"`

	// Flag says how the containers of a node reach each other: inside the node (Bridge), never (Private), or through the
	// network (VEPA).
	// +kubebuilder:validation:Enum=Bridge;Private;VEPA
	// +kubebuilder:default=Bridge
	// +optional
	Flag string `json:"flag,omitempty"`
}

// Routing has the settings that the types HostGW and VXLAN share.
type Routing struct {
	// IPMasq gives packets that leave the network an address of the node as their source. The default is true.
	// +optional
	IPMasq *bool `json:"ipMasq,omitempty"`

	// Bridge is the name of a bridge for the containers of a node. Without it, the node routes to each container.
	// +kubebuilder:validation:MaxLength=15
	// +kubebuilder:validation:Pattern=`^[a-zA-Z0-9][-._a-zA-Z0-9]*$`
	// +optional
	Bridge string `json:"bridge,omitempty"`
}

// HostGW has the settings of a network of that type.
type HostGW struct {
	Routing `json:",inline"`

	// ViaRouters lets nodes on other links be reached through the routers of the site. These need routes to the blocks of
	// the nodes, by BGP or static ones.
	// +optional
	ViaRouters bool `json:"viaRouters,omitempty"`
}

// Tunnel has the settings that the types VXLAN and Segment share.
type Tunnel struct {
	// VNI must differ from that of any other network. Without it, the controller allocates one.
	// +optional
	VNI VNI `json:"vni,omitempty"`

	// Port of VXLAN. Cilium also uses 8472, and does not share it: beside Cilium, set another one, such as 4789.
	// +kubebuilder:default=8472
	// +optional
	Port Port `json:"port,omitempty"`
}

// VXLAN has the settings of a network of that type.
type VXLAN struct {
	Tunnel  `json:",inline"`
	Routing `json:",inline"`

	// DirectRouting uses routes without VXLAN between nodes that share a subnet.
	// +optional
	DirectRouting bool `json:"directRouting,omitempty"`
}

// Segment has the settings of a network of that type.
type Segment struct {
	Tunnel `json:",inline"`

	// Parent is the interface that leads to the other nodes. The default is that of the default route.
	// +optional
	Parent InterfaceName `json:"parent,omitempty"`

	// VLAN on the parent. The nodes need its sub-interface, with an address.
	// +optional
	VLAN VLAN `json:"vlan,omitempty"`
}

// IPAM says where the addresses of a network come from.
//
// +kubebuilder:validation:XValidation:rule="has(self.pool) != has(self.dhcp)",message="needs either the name of a pool, or dhcp with the value {}"
type IPAM struct {
	// Pool is the name of an IPPool: a Routed one for the types HostGW and VXLAN, else a Flat one.
	// +optional
	Pool Name `json:"pool,omitempty"`

	// DHCP takes an IPv4 address from a DHCP server on the network; {} switches it on. The agent renews the lease.
	// +optional
	DHCP *DHCP `json:"dhcp,omitempty"`
}

// DHCP has the options that containers ask for and send, with the keys of the reference plugin dhcp.
type DHCP struct {
	// Request has options to ask for, besides mask, routers, classless routes, name servers, domain, search list and MTU.
	// +kubebuilder:validation:MaxItems=32
	// +listType=atomic
	// +optional
	Request []DHCPRequest `json:"request,omitempty"`

	// Provide has options to send. They replace the client identifier and the host name, which are those of the pod or
	// the virtual machine by default.
	// +kubebuilder:validation:MaxItems=32
	// +listType=atomic
	// +optional
	Provide []DHCPProvide `json:"provide,omitempty"`
}

// DHCPOption is the number of an option, from 1 to 254, or one of the names subnet-mask, routers, host-name,
// vendor-class-identifier, dhcp-client-identifier and user-class.
//
// +kubebuilder:validation:MaxLength=23
// +kubebuilder:validation:Pattern=`^([1-9][0-9]?|1[0-9]{2}|2[0-4][0-9]|25[0-4]|subnet-mask|routers|host-name|vendor-class-identifier|dhcp-client-identifier|user-class)$`
type DHCPOption string

// DHCPRequest is an option to ask for.
type DHCPRequest struct {
	// Option to ask for.
	// +optional
	Option DHCPOption `json:"option,omitempty"`

	// SkipDefault asks only for the subnet mask and the listed options.
	// +optional
	SkipDefault bool `json:"skipDefault,omitempty"`
}

// DHCPProvide is an option to send.
//
// +kubebuilder:validation:XValidation:rule="!(self.option in ['50', '52', '53', '54', '55', '56', '57'])",fieldPath=".option",message="belongs to the protocol, and is set by the agent; remove it"
type DHCPProvide struct {
	// Option to send.
	Option DHCPOption `json:"option"`

	// Value as text. An option without a value is not sent, except the client identifier.
	// +kubebuilder:validation:MaxLength=255
	// +kubebuilder:validation:Pattern=`^[ -~]*$`
	// +optional
	Value string `json:"value,omitempty"`

	// FromArg is a key of CNI_ARGS, such as K8S_POD_NAME. Its value, if the runtime passes one, replaces Value.
	// +kubebuilder:validation:MaxLength=255
	// +optional
	FromArg string `json:"fromArg,omitempty"`
}

// Guard has the exceptions to what guard enforces.
type Guard struct {
	// AllowedAddresses are addresses and prefixes that containers may use besides their own, such as the virtual address of
	// keepalived.
	// +kubebuilder:validation:MaxItems=256
	// +kubebuilder:validation:items:MaxLength=49
	// +kubebuilder:validation:items:XValidation:rule="isIP(self) || isCIDR(self) && cidr(self) == cidr(self).masked()",message="must be an address such as 192.0.2.250, or a prefix without host bits such as 10.8.0.0/16"
	// +listType=atomic
	// +optional
	AllowedAddresses []string `json:"allowedAddresses,omitempty"`

	// AllowedMACs are unicast MAC addresses that containers may use besides their own, and prefixes such as
	// 52:54:00:00:00:00/24.
	// +kubebuilder:validation:MinItems=1
	// +kubebuilder:validation:MaxItems=256
	// +kubebuilder:validation:items:Pattern=`^[0-9a-fA-F][02468aceACE](:[0-9a-fA-F]{2}){5}(/([1-3]?[0-9]|4[0-8]))?$`
	// +listType=atomic
	// +optional
	AllowedMACs []string `json:"allowedMACs,omitempty"`

	// AllowedEtherTypes are protocols that containers may use besides ARP, IPv4 and IPv6, such as "0x88cc" for LLDP. Network
	// policies do not apply to them.
	// +kubebuilder:validation:MinItems=1
	// +kubebuilder:validation:MaxItems=8
	// +kubebuilder:validation:items:MaxLength=6
	// +kubebuilder:validation:items:Pattern=`^0x[0-9a-fA-F]{4}$`
	// +kubebuilder:validation:items:XValidation:rule="self.lowerAscii() >= '0x0600' && !(self.lowerAscii() in ['0x0800', '0x0806', '0x86dd', '0x8100', '0x88a8', '0x9100', '0x9200', '0x9300'])",message="must be an EtherType from 0x0600 on, and none of IP, ARP and VLAN tags, which guard has to check"
	// +listType=atomic
	// +optional
	AllowedEtherTypes []string `json:"allowedEtherTypes,omitempty"`
}

// ConflictDetection says how a new container looks for another machine with its address.
//
// +kubebuilder:validation:Enum=Fast;Thorough;Disabled
type ConflictDetection string

const (
	// ConflictDetectionFast probes while the interface is configured.
	ConflictDetectionFast ConflictDetection = "Fast"
	// ConflictDetectionThorough waits as RFC 5227 says, for four to seven seconds.
	ConflictDetectionThorough ConflictDetection = "Thorough"
	// ConflictDetectionDisabled sends no probes. It is not named Off, which YAML reads as false.
	ConflictDetectionDisabled ConflictDetection = "Disabled"
)

// DNS has the settings of resolv.conf(5), with the fields of the CNI specification.
type DNS struct {
	// Nameservers in the order in which they are asked.
	// +kubebuilder:validation:MaxItems=16
	// +listType=atomic
	// +optional
	Nameservers []IP `json:"nameservers,omitempty"`

	// Domain is the local domain.
	// +optional
	Domain string `json:"domain,omitempty"`

	// Search lists the domains in which short names are looked up.
	// +listType=atomic
	// +optional
	Search []string `json:"search,omitempty"`

	// Options of the resolver.
	// +listType=atomic
	// +optional
	Options []string `json:"options,omitempty"`
}

// NetworkStatus is written by the controller.
type NetworkStatus struct {
	// VNI in use. The network keeps it if a later specification has none.
	// +optional
	VNI VNI `json:"vni,omitempty"`

	// Nodes is the number of nodes that the network selects, and that have reported on this generation of it.
	// +optional
	Nodes int32 `json:"nodes"`

	// ReadyNodes is on how many of them a pod would start.
	// +optional
	ReadyNodes int32 `json:"readyNodes"`

	// NotReadyNodes names the first 20 others. Their NodeState objects say the same for all.
	// +kubebuilder:validation:MaxItems=20
	// +listType=map
	// +listMapKey=name
	// +optional
	NotReadyNodes []NotReadyNode `json:"notReadyNodes,omitempty"`

	// OutdatedPods is the number of pods that were attached with settings which the network no longer has. They get the
	// new ones when they are created again.
	// +optional
	OutdatedPods int32 `json:"outdatedPods,omitempty"`

	// Conditions has the type Ready, which is True if a pod would start on one node at least. A macvlan or ipvlan network
	// with Services also has ClientAddressPreserved.
	// +kubebuilder:validation:MaxItems=8
	// +listType=map
	// +listMapKey=type
	// +optional
	Conditions []metav1.Condition `json:"conditions,omitempty"`
}

// NotReadyNode is a node on which no pod of a network would start.
type NotReadyNode struct {
	// Name of the node.
	Name string `json:"name"`
	// Message says why, and what to do.
	Message string `json:"message"`
}
