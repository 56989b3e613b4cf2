package v1alpha1

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// BGPConfiguration says how nodes announce the blocks of networks with viaRouters to routers. If several select a node,
// the first one by name applies. A change of localASN, holdTime or gracefulRestart, and the removal of bfd, end the
// sessions: routers drop the routes of all these nodes for some seconds.
//
// +kubebuilder:object:root=true
// +kubebuilder:resource:scope=Cluster,shortName=bgpconf,categories=underlay
// +kubebuilder:metadata:annotations={"helm.sh/resource-policy=keep","argocd.argoproj.io/sync-options=Prune=false"}
// +kubebuilder:printcolumn:name=Local ASN,type=integer,JSONPath=`.spec.localASN`
// +kubebuilder:printcolumn:name=Nodes,type=string,JSONPath=`.spec.nodeSelector`
// +kubebuilder:printcolumn:name=Age,type=date,JSONPath=`.metadata.creationTimestamp`
type BGPConfiguration struct {
	metav1.TypeMeta `json:",inline"`
	// +optional
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec BGPConfigurationSpec `json:"spec"`
}

// BGPConfigurationList is a list of configurations.
//
// +kubebuilder:object:root=true
type BGPConfigurationList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`
	Items           []BGPConfiguration `json:"items"`
}

// BGPConfigurationSpec has the settings of the nodes that it selects.
//
// +kubebuilder:validation:XValidation:rule="!has(self.bfd) || !has(self.peers) || self.peers.all(p, !p.?ttlSecurity.orValue(false))",fieldPath=".bfd",message="cannot be used with ttlSecurity; remove one of them"
type BGPConfigurationSpec struct {
	// NodeSelector selects nodes by their labels. The default is all nodes.
	// +kubebuilder:validation:XValidation:rule="!has(self.matchExpressions) || self.matchExpressions.all(e, (e.operator in ['In', 'NotIn']) == (has(e.values) && size(e.values) > 0))",message="In and NotIn need values, and Exists and DoesNotExist have none"
	// +optional
	NodeSelector *metav1.LabelSelector `json:"nodeSelector,omitempty"`

	// LocalASN is the AS number of the nodes.
	LocalASN ASN `json:"localASN"`

	// Peers are the routers. The default is the default gateway of the node.
	// +kubebuilder:validation:MaxItems=64
	// +listType=atomic
	// +optional
	Peers []BGPPeer `json:"peers,omitempty"`

	// Communities of all routes (RFC 1997), such as "65001:100".
	// +kubebuilder:validation:MaxItems=64
	// +kubebuilder:validation:items:MaxLength=11
	// +kubebuilder:validation:items:Pattern=`^[0-9]{1,5}:[0-9]{1,5}$`
	// +kubebuilder:validation:items:XValidation:rule="!self.matches('^[0-9]+:[0-9]+$') || self.split(':', 2).all(n, int(n) <= 65535)",message="must be two numbers up to 65535"
	// +listType=atomic
	// +optional
	Communities []string `json:"communities,omitempty"`

	// HoldTime is how long a session lasts without a message (RFC 4271).
	// +kubebuilder:default="9s"
	// +kubebuilder:validation:XValidation:rule="!self.contains('ms') && duration(self) >= duration('3s') && duration(self) <= duration('65535s')",message="must be whole seconds from 3s to 65535s"
	// +optional
	HoldTime Duration `json:"holdTime,omitempty"`

	// GracefulRestart is how long routers keep the routes while the agent is away (RFC 4724). 0s disables it.
	// +kubebuilder:default="2m"
	// +kubebuilder:validation:XValidation:rule="!self.contains('ms') && duration(self) <= duration('4095s')",message="must be whole seconds up to 4095s"
	// +optional
	GracefulRestart Duration `json:"gracefulRestart,omitempty"`

	// BFD is the interval of BFD packets (RFC 5880), such as 300ms. Without it, there is no BFD.
	// +kubebuilder:validation:XValidation:rule="duration(self) >= duration('100ms') && duration(self) <= duration('1m')",message="must be from 100ms to 1m"
	// +optional
	BFD Duration `json:"bfd,omitempty"`

	// Announce has prefixes besides the blocks, such as anycast addresses.
	// +kubebuilder:validation:MaxItems=1024
	// +listType=atomic
	// +optional
	Announce []CIDR `json:"announce,omitempty"`
}

// ASN is the number of an autonomous system.
//
// +kubebuilder:validation:Minimum=1
// +kubebuilder:validation:Maximum=4294967295
type ASN int64

// BGPPeer is a router. Exactly one of address, interface and gateway says which.
//
// +kubebuilder:validation:XValidation:rule="[has(self.address), has(self.interface), self.?gateway.orValue(false)].exists_one(set, set)",message="needs exactly one of address, interface and gateway: true"
// +kubebuilder:validation:XValidation:rule="!has(self.address) || !self.address.matches('^[fF][eE][89abAB][0-9a-fA-F]:')",fieldPath=".address",message="is link-local; set interface instead"
type BGPPeer struct {
	// Address of the router.
	// +optional
	Address IP `json:"address,omitempty"`

	// Interface with one router on it, which is known by its link-local address (BGP unnumbered).
	// +optional
	Interface InterfaceName `json:"interface,omitempty"`

	// Gateway means the default gateways of the node.
	// +optional
	Gateway bool `json:"gateway,omitempty"`

	// PeerASN is the AS number of the router. Without it, any is accepted.
	// +optional
	PeerASN ASN `json:"peerASN,omitempty"`

	// PasswordSecretRef has the password of the session (TCP MD5, RFC 2385). Without it, there is none.
	// +optional
	PasswordSecretRef *SecretKeyRef `json:"passwordSecretRef,omitempty"`

	// TTLSecurity drops packets that another router has forwarded (RFC 5082). The router needs the same setting.
	// +optional
	TTLSecurity bool `json:"ttlSecurity,omitempty"`
}

// SecretKeyRef names a value that agents read from the file /etc/underlay/secrets/NAME/KEY. On Kubernetes, it is a key of a
// Secret in the namespace of the agents, which the value bgpSecrets of the chart lists.
type SecretKeyRef struct {
	// Name of the Secret.
	Name Name `json:"name"`

	// Key in the Secret.
	// +kubebuilder:validation:MaxLength=253
	// +kubebuilder:validation:Pattern=`^[-_a-zA-Z0-9][-._a-zA-Z0-9]*$`
	Key string `json:"key"`
}
