package kube

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// NetworkLabel is on the NetworkAttachmentDefinitions that belong to a network of the datastore.
const NetworkLabel = "underlay-cni.github.io/network"

// NetworkOf returns the name of the network that a NetworkAttachmentDefinition was made for; "" if a user wrote it, such as a copy under another
// name.
func NetworkOf(definition metav1.Object) string {
	if name := definition.GetName(); definition.GetLabels()[NetworkLabel] == name {
		return name
	}
	return ""
}
