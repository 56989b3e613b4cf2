package v1alpha1

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

const (
	// ServiceAddressSetName is the name of the one ServiceAddressSet.
	ServiceAddressSetName = "cluster"
	// MaxServicePrefixes limits a ServiceAddressSet. Each agent receives it at each change, and each pod has its routes.
	MaxServicePrefixes = 4096
)

// ServiceAddressSet has the addresses of all Kubernetes Services: the ServiceCIDRs, the externalIPs, and the addresses of
// load balancers that do not have ipMode Proxy. The controller writes it, so that agents need not watch Services. There is
// one, with the name "cluster".
//
// +kubebuilder:object:root=true
// +kubebuilder:resource:scope=Cluster,categories=underlay
// +kubebuilder:metadata:annotations={"helm.sh/resource-policy=keep","argocd.argoproj.io/sync-options=Prune=false"}
// +kubebuilder:printcolumn:name=Omitted,type=integer,JSONPath=`.spec.omitted`
// +kubebuilder:printcolumn:name=Age,type=date,JSONPath=`.metadata.creationTimestamp`
// +kubebuilder:validation:XValidation:rule="self.metadata.name == 'cluster'",message="metadata.name must be cluster"
type ServiceAddressSet struct {
	metav1.TypeMeta `json:",inline"`
	// +optional
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec ServiceAddressSetSpec `json:"spec"`
}

// ServiceAddressSetList is a list of sets.
//
// +kubebuilder:object:root=true
type ServiceAddressSetList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`
	Items           []ServiceAddressSet `json:"items"`
}

// ServiceAddressSetSpec has the addresses.
type ServiceAddressSetSpec struct {
	// Prefixes are sorted, and as few as can hold exactly these addresses.
	// +kubebuilder:validation:MaxItems=4096
	// +kubebuilder:validation:items:MaxLength=49
	// +listType=atomic
	// +optional
	Prefixes []string `json:"prefixes,omitempty"`

	// ServiceCIDRs are the part of prefixes that has the cluster IPs. Every node translates these, so a pod with an egress policy
	// reaches them through its own node only.
	// +kubebuilder:validation:MaxItems=4096
	// +kubebuilder:validation:items:MaxLength=49
	// +listType=atomic
	// +optional
	ServiceCIDRs []string `json:"serviceCIDRs,omitempty"`

	// Omitted is the number of addresses for which there is no room. The first to be left out are the externalIPs of the
	// namespaces that have the most. Pods send to these addresses as to any other machine.
	// +kubebuilder:validation:Minimum=0
	// +optional
	Omitted int32 `json:"omitted"`
}
