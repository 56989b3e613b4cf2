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

// NodeStateStatus is written by the agent of the node.
type NodeStateStatus struct {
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
}
