// Package kubetest has helpers for tests of what uses package kube.
package kubetest

import (
	"log/slog"
	"strings"
	"testing"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	dynamicfake "k8s.io/client-go/dynamic/fake"
	metadatafake "k8s.io/client-go/metadata/fake"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// New returns a client of node n1 whose informers do not run.
func New(t testing.TB) *kube.Client {
	t.Helper()
	c, err := kube.New(new(rest.Config), "n1", slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// Run returns a Fake whose informers run until the test ends.
func Run(t testing.TB) *kube.Client {
	c := Fake()
	go func() { _ = c.Run(t.Context()) }() // it has no errors
	return c
}

// Fake returns a client of node n1 whose API server is a fake without objects, which ignores field selectors.
func Fake() *kube.Client {
	lists := make(map[schema.GroupVersionResource]string)
	for _, r := range []schema.GroupVersionResource{
		kube.PodResource, kube.NodeResource, kube.EventResource, kube.DefinitionResource, kubevirt.InstanceResource, kubevirt.MigrationResource,
		{Version: "v1", Resource: "services"},
		{Group: "discovery.k8s.io", Version: "v1", Resource: "endpointslices"},
		{Group: "networking.k8s.io", Version: "v1", Resource: "networkpolicies"},
		{Group: "policy.networking.k8s.io", Version: "v1beta1", Resource: "clusternetworkpolicies"},
		{Group: "policy.networking.k8s.io", Version: "v1alpha2", Resource: "clusternetworkpolicies"},
		{Group: "k8s.cni.cncf.io", Version: "v1beta1", Resource: "multi-networkpolicies"},
	} {
		lists[r] = r.Resource + "List"
	}
	objects := dynamicfake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), lists)
	return kube.NewWith(metadatafake.NewSimpleMetadataClient(metadatafake.NewTestScheme()), objects, "n1", slog.New(slog.DiscardHandler))
}

// Put creates or replaces an object in the namespace "ns" of a Fake, from YAML without apiVersion and kind.
func Put(t testing.TB, c *kube.Client, r schema.GroupVersionResource, text string) *unstructured.Unstructured {
	t.Helper()
	u := new(unstructured.Unstructured)
	if err := yaml.Unmarshal([]byte(strings.ReplaceAll(text, "\t", " ")), &u.Object); err != nil {
		t.Fatal(err)
	}
	u.SetGroupVersionKind(r.GroupVersion().WithKind(r.Resource))
	u.SetNamespace("ns")
	_, err := c.Dynamic.Resource(r).Namespace("ns").Create(t.Context(), u, metav1.CreateOptions{})
	if apierrors.IsAlreadyExists(err) {
		_, err = c.Dynamic.Resource(r).Namespace("ns").Update(t.Context(), u, metav1.UpdateOptions{})
	}
	if err != nil {
		t.Fatal(err)
	}
	return u
}
