package kubepolicy

import (
	"cmp"
	"encoding/json"
	"fmt"
	"strings"
	"unique"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"

	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/netconf"
)

// DefinitionResource is that of NetworkAttachmentDefinitions.
var DefinitionResource = schema.GroupVersionResource{Group: "k8s.cni.cncf.io", Version: "v1", Resource: "network-attachment-definitions"}

// Definition takes the place of a NetworkAttachmentDefinition in a cache. A cluster may have one for each network and namespace.
type Definition struct {
	metav1.ObjectMeta
	// Config is that of CNI. Most definitions have the same as others.
	Config unique.Handle[string]
	// Network is the name of the network. Several definitions may have the same.
	Network string
	// Generated: the controller has written it for the Network of its name.
	Generated bool
}

// NewDefinitions returns an informer of each Definition, which does not run yet.
func NewDefinitions(client dynamic.Interface) *informer.Optional {
	return informer.NewCustom(client, DefinitionResource, func(o any) (any, error) {
		if u, ok := o.(*unstructured.Unstructured); ok {
			return DefinitionOf(u), nil
		}
		return o, nil
	})
}

// DefinitionOf reads a NetworkAttachmentDefinition.
func DefinitionOf(u *unstructured.Unstructured) *Definition {
	config, _, _ := unstructured.NestedString(u.Object, "spec", "config")
	var conf struct{ Name string }
	if json.Unmarshal([]byte(config), &conf) != nil {
		conf.Name = ""
	}
	return &Definition{ObjectMeta: metav1.ObjectMeta{Namespace: u.GetNamespace(), Name: u.GetName(), ResourceVersion: u.GetResourceVersion()},
		Config: unique.Make(config), Network: cmp.Or(conf.Name, u.GetName()), Generated: netconf.NetworkOf(u) != ""}
}

// CheckUse returns an error unless the pods and Services of a namespace may use the definition. They may use those of their own namespace
// and, as with namespaceIsolation of Multus, of "default". The controller writes those of a Network into each namespace that may use it,
// so others may not.
func (d *Definition) CheckUse(namespace string) error {
	switch {
	case d.Namespace == namespace, !d.Generated && d.Namespace == metav1.NamespaceDefault:
		return nil
	case d.Generated:
		return fmt.Errorf("network %q is not allowed in the namespace %q; select the namespace in spec.namespaceSelector of the Network, and name %[1]q without a namespace",
			d.Name, namespace)
	}
	return fmt.Errorf("pods in the namespace %q may not use NetworkAttachmentDefinition %q of the namespace %q; copy it to %[1]q, or to %[4]q for all namespaces",
		namespace, d.Name, d.Namespace, metav1.NamespaceDefault)
}

// DefinitionKey returns "namespace/name" of a NetworkAttachmentDefinition that an object of a namespace names.
func DefinitionKey(definition, namespace string) string {
	if strings.Contains(definition, "/") {
		return definition
	}
	return namespace + "/" + definition
}

// DefaultNetwork returns the name that a network is taken to have while its definition, "namespace/name", does not exist.
func DefaultNetwork(definition string) string {
	_, name, _ := strings.Cut(definition, "/")
	return name
}
