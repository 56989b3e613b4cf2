package v1alpha1

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// ControllerSetName is the name of the one ControllerSet.
const ControllerSetName = "cluster"

// ControllerSet says where agents find the replicas of underlay-controller, so that they need no Service and no DNS. Each
// replica adds itself. There is one, with the name "cluster".
//
// +kubebuilder:object:root=true
// +kubebuilder:resource:scope=Cluster,categories=underlay
// +kubebuilder:metadata:annotations={"helm.sh/resource-policy=keep","argocd.argoproj.io/sync-options=Prune=false"}
// +kubebuilder:printcolumn:name=Age,type=date,JSONPath=`.metadata.creationTimestamp`
// +kubebuilder:validation:XValidation:rule="self.metadata.name == 'cluster'",message="metadata.name must be cluster"
type ControllerSet struct {
	metav1.TypeMeta `json:",inline"`
	// +optional
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec ControllerSetSpec `json:"spec"`
}

// ControllerSetList is a list of sets.
//
// +kubebuilder:object:root=true
type ControllerSetList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`
	Items           []ControllerSet `json:"items"`
}

// ControllerSetSpec has the replicas.
type ControllerSetSpec struct {
	// Controllers that serve agents. One that was killed stays until the next one starts.
	// +listType=atomic
	// +optional
	Controllers []Controller `json:"controllers,omitempty"`
}

// Controller is a replica of underlay-controller.
type Controller struct {
	// Hostname is only displayed.
	Hostname string `json:"hostname"`

	// Addresses at which it listens, each with its TCP port, such as 192.0.2.1:9144.
	// +listType=atomic
	Addresses []string `json:"addresses"`

	// PublicKey is the Ed25519 key, in base64, by which agents recognize it. It has a new one at each start.
	// +kubebuilder:validation:MaxLength=44
	PublicKey string `json:"publicKey"`
}
