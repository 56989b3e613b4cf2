package v1alpha1

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// NodeEndpoint says how other nodes reach a node. The agent of the node writes it, and other agents watch it: it is small,
// and changes only with the addresses of the node. On Kubernetes it has the name of the Node, and is deleted with it.
//
// +kubebuilder:object:root=true
// +kubebuilder:resource:scope=Cluster,categories=underlay
// +kubebuilder:metadata:annotations={"helm.sh/resource-policy=keep","argocd.argoproj.io/sync-options=Prune=false"}
// +kubebuilder:printcolumn:name=Hostname,type=string,JSONPath=`.spec.hostname`
// +kubebuilder:printcolumn:name=Addresses,type=string,JSONPath=`.spec.addresses`
// +kubebuilder:printcolumn:name=Age,type=date,JSONPath=`.metadata.creationTimestamp`
type NodeEndpoint struct {
	metav1.TypeMeta `json:",inline"`
	// +optional
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec NodeEndpointSpec `json:"spec"`
}

// NodeEndpointList is a list of endpoints.
//
// +kubebuilder:object:root=true
type NodeEndpointList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`
	Items           []NodeEndpoint `json:"items"`
}

// NodeEndpointSpec has the addresses of a node.
type NodeEndpointSpec struct {
	// Hostname is only displayed.
	// +optional
	Hostname string `json:"hostname,omitempty"`

	// Addresses at which other nodes reach this one, the preferred address first.
	// +kubebuilder:validation:MaxItems=1024
	// +listType=atomic
	// +optional
	Addresses []IP `json:"addresses,omitempty"`

	// Segments that the node has containers in.
	// +kubebuilder:validation:MaxItems=16384
	// +listType=atomic
	// +optional
	Segments []VTEP `json:"segments,omitempty"`
}

// VTEP is where a node receives the VXLAN packets of a segment.
type VTEP struct {
	// VNI of the segment.
	VNI VNI `json:"vni"`
	// Address of the node.
	Address IP `json:"address"`
	// Port at that address.
	Port Port `json:"port"`
}

// NodeState has what the agent of a node reports about it. No other agent watches it. It has the name of the node's
// NodeEndpoint.
//
// +kubebuilder:object:root=true
// +kubebuilder:resource:scope=Cluster,categories=underlay
// +kubebuilder:subresource:status
// +kubebuilder:metadata:annotations={"helm.sh/resource-policy=keep","argocd.argoproj.io/sync-options=Prune=false"}
// +kubebuilder:printcolumn:name=Hostname,type=string,JSONPath=`.status.hostname`
// +kubebuilder:printcolumn:name=Problems,type=integer,JSONPath=`.status.problemCount`
// +kubebuilder:printcolumn:name=Reason,type=string,JSONPath=`.status.problems[0].reason`
// +kubebuilder:printcolumn:name=BGP,type=string,JSONPath=`.status.bgp.established`
// +kubebuilder:printcolumn:name=Message,type=string,JSONPath=`.status.problems[0].message`,priority=1
// +kubebuilder:printcolumn:name=Age,type=date,JSONPath=`.metadata.creationTimestamp`
type NodeState struct {
	metav1.TypeMeta `json:",inline"`
	// +optional
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec NodeStateSpec `json:"spec"`
	// +optional
	Status NodeStateStatus `json:"status,omitzero"`
}

// NodeStateList is a list of states.
//
// +kubebuilder:object:root=true
type NodeStateList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`
	Items           []NodeState `json:"items"`
}

// NodeStateSpec has the counters of a node.
type NodeStateSpec struct {
	// Epoch grows each time that the agent connects. If it is less than the agent remembers, the datastore was restored
	// from a backup, and the node takes back the blocks that it uses.
	// +kubebuilder:validation:Minimum=0
	Epoch int64 `json:"epoch"`
}

// NodeStateStatus is written by the agent of the node, when it changes. While the agent does not run, it stays as it was.
type NodeStateStatus struct {
	// Hostname is only displayed.
	// +optional
	Hostname string `json:"hostname,omitempty"`

	// PublicKey is the Ed25519 key, in base64, by which controllers recognize the agent. It has a new one at each start.
	// +kubebuilder:validation:MaxLength=44
	// +optional
	PublicKey string `json:"publicKey,omitempty"`

	// ProblemCount is the number of things on the node that an administrator has to correct.
	// +optional
	ProblemCount int32 `json:"problemCount"`

	// Problems has the first 16 of them. The command "underlayctl status" on the node prints all.
	// +kubebuilder:validation:MaxItems=16
	// +listType=atomic
	// +optional
	Problems []NodeProblem `json:"problems,omitempty"`

	// Conflicts has the first 16 addresses of containers on the node that are not theirs alone. Each is a problem, too.
	// +kubebuilder:validation:MaxItems=16
	// +listType=atomic
	// +optional
	Conflicts []AddressConflict `json:"conflicts,omitempty"`

	// MachineLeases has the DHCP leases of the virtual machines on the node. The target of a live migration reads them.
	// +kubebuilder:validation:MaxItems=512
	// +listType=atomic
	// +optional
	MachineLeases []MachineLease `json:"machineLeases,omitempty"`

	// BGP is set if a BGPConfiguration applies to the node.
	// +optional
	BGP *NodeBGP `json:"bgp,omitempty"`

	// Networks says for each network whether a pod would start on the node.
	// +listType=map
	// +listMapKey=name
	// +optional
	Networks []NodeNetwork `json:"networks,omitempty"`
}

// NodeNetwork is the state of a network on one node.
type NodeNetwork struct {
	// Name of the Network.
	Name Name `json:"name"`

	// ObservedGeneration is the metadata.generation of the Network that this state is about.
	ObservedGeneration int64 `json:"observedGeneration"`

	// Ready is true if a pod would start on this node.
	Ready bool `json:"ready"`

	// Excluded is true if the nodeSelector of the network does not select this node.
	// +optional
	Excluded bool `json:"excluded,omitempty"`

	// Message says why no pod would start, and what to do.
	// +optional
	Message string `json:"message,omitempty"`

	// OutdatedPods is the number of pods that were attached with settings which the network no longer has, and which
	// cannot change in a running pod.
	// +optional
	OutdatedPods int32 `json:"outdatedPods,omitempty"`

	// Services is true if pods of this macvlan or ipvlan network reach Services through this node.
	// +optional
	Services bool `json:"services,omitempty"`

	// Masqueraded says why servers see the address of this node in such connections, and what to do. It is empty if they
	// see that of the pod.
	// +optional
	Masqueraded string `json:"masqueraded,omitempty"`
}

// NodeProblem is something on a node that an administrator has to correct.
type NodeProblem struct {
	// Reason is the kind of the problem, such as DuplicateAddress.
	Reason string `json:"reason"`

	// Message says what is wrong.
	// +kubebuilder:validation:MaxLength=1024
	Message string `json:"message"`

	// Fix says what to do.
	// +kubebuilder:validation:MaxLength=1024
	Fix string `json:"fix"`
}

// AddressConflict is an address of a container that another machine uses, or that belongs to another node.
type AddressConflict struct {
	// Address of the container.
	Address IP `json:"address"`

	// Network of the container.
	Network string `json:"network"`

	// UsedBy is the container, such as "pod shop/db" or "container web".
	UsedBy string `json:"usedBy"`

	// OtherMAC is the MAC address of the machine that uses the address, too.
	// +optional
	OtherMAC MAC `json:"otherMAC,omitempty"`

	// OtherNode is the hostname of the node whose block has the address.
	// +optional
	OtherNode string `json:"otherNode,omitempty"`
}

// NodeBGP has the BGP sessions of a node.
type NodeBGP struct {
	// LocalASN is the AS number of the node.
	LocalASN ASN `json:"localASN"`

	// Established says how many of the sessions are established, such as "1/2".
	Established string `json:"established"`

	// Drained is true while the node announces no routes, after "underlayctl node drain".
	// +optional
	Drained bool `json:"drained,omitempty"`

	// Sessions has the first 64 sessions.
	// +kubebuilder:validation:MaxItems=64
	// +listType=atomic
	// +optional
	Sessions []BGPSession `json:"sessions,omitempty"`
}

// BGPSession is the state of the session to a router.
type BGPSession struct {
	// Peer is the address of the router or, while that is not known, its interface or "default gateway".
	Peer string `json:"peer"`

	// PeerASN is the AS number of the router, if it is known.
	// +optional
	PeerASN ASN `json:"peerASN,omitempty"`

	// Established is true while the session is.
	Established bool `json:"established"`

	// Message says why the session is not established, or what it lacks, and what to do.
	// +kubebuilder:validation:MaxLength=1024
	// +optional
	Message string `json:"message,omitempty"`
}

// MachineLease is the DHCP lease of an interface of a virtual machine, without what a renewal changes.
type MachineLease struct {
	// Instance is the UID of the VirtualMachineInstance.
	Instance string `json:"instance"`
	// Interface is the name of the interface in its pod.
	Interface string `json:"interface"`
	// MAC address of the guest.
	MAC string `json:"mac"`
	// Address with the length of its subnet.
	Address string `json:"address"`
	// Server is the server identifier.
	Server string `json:"server"`
	// Seconds is the lease time.
	Seconds int32 `json:"seconds"`

	// MTU that the server has named, in bytes.
	// +optional
	MTU int32 `json:"mtu,omitempty"`

	// Routes that the server has named.
	// +kubebuilder:validation:MaxItems=64
	// +listType=atomic
	// +optional
	Routes []LeasedRoute `json:"routes,omitempty"`
}

// LeasedRoute is a route from a DHCP server.
type LeasedRoute struct {
	// Dst is the destination.
	Dst string `json:"dst"`
	// GW is the next hop; 0.0.0.0 if the destination is on the link.
	GW string `json:"gw"`
}
