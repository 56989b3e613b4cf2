package netconf

import (
	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// NetworkLabel is on the NetworkAttachmentDefinitions that belong to a network of the datastore.
const NetworkLabel = v1alpha1.Group + "/network"

// Definition returns the NetworkAttachmentDefinition of a network, without a namespace.
func Definition(n datastore.Network) *nad.NetworkAttachmentDefinition {
	return &nad.NetworkAttachmentDefinition{
		ObjectMeta: metav1.ObjectMeta{Name: n.Name, Labels: map[string]string{NetworkLabel: n.Name},
			Annotations: map[string]string{v1alpha1.ResourceAnnotation: v1alpha1.ResourceName(n.Name)}},
		Spec: nad.NetworkAttachmentDefinitionSpec{Config: string(Secondary(n))},
	}
}

// NetworkOf returns the name of the network that a NetworkAttachmentDefinition was made for; "" if a user wrote it, such as a
// copy under another name.
func NetworkOf(definition metav1.Object) string {
	if name := definition.GetName(); definition.GetLabels()[NetworkLabel] == name {
		return name
	}
	return ""
}
