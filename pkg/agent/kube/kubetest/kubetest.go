// Package kubetest has helpers for tests of what uses package kube.
package kubetest

import (
	"log/slog"
	"testing"

	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	dynamicfake "k8s.io/client-go/dynamic/fake"
	metadatafake "k8s.io/client-go/metadata/fake"
	"k8s.io/client-go/rest"

	"github.com/underlay-cni/underlay/pkg/agent/kube"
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

// Run returns a client of node n1 whose informers run until the test ends. Its API server is a fake without objects, which
// ignores field selectors.
func Run(t testing.TB) *kube.Client {
	t.Helper()
	lists := make(map[schema.GroupVersionResource]string)
	for _, r := range []schema.GroupVersionResource{
		kube.PodResource, kube.NodeResource, kube.EventResource, kube.DefinitionResource,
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
	c := kube.NewWith(metadatafake.NewSimpleMetadataClient(metadatafake.NewTestScheme()), objects, "n1", slog.New(slog.DiscardHandler))
	go func() { _ = c.Run(t.Context()) }() // it has no errors
	return c
}
