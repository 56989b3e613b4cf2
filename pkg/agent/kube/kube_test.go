package kube

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic/fake"
	"k8s.io/client-go/rest"

	"github.com/underlay-cni/underlay/ipam/block"
)

// TestIsOf: a runtime has the UID of a static pod from the manifest, not from the API server. If it passes none, the record of an earlier pod is
// older than the pod.
func TestIsOf(t *testing.T) {
	t.Parallel()
	created := time.Now()
	pod := &metav1.ObjectMeta{UID: "api", CreationTimestamp: metav1.NewTime(created), Annotations: map[string]string{"kubernetes.io/config.mirror": "manifest"}}
	for uid, want := range map[string][2]bool{"": {false, true}, "api": {true, true}, "manifest": {true, true}, "other": {false, false}} {
		if got := [2]bool{IsOf(pod, uid, created.Add(-time.Second)), IsOf(pod, uid, created)}; got != want {
			t.Errorf("%q: %t", uid, got)
		}
	}
}

// TestClaimFailed: the event about a pod without an address says how to free those of a node that is off.
func TestClaimFailed(t *testing.T) {
	t.Parallel()
	node := func(name, ready string) *unstructured.Unstructured {
		return &unstructured.Unstructured{Object: map[string]any{"apiVersion": "v1", "kind": "Node", "metadata": map[string]any{"name": name},
			"status": map[string]any{"conditions": []any{map[string]any{"type": "Ready", "status": ready}}}}}
	}
	const taint = "if it is switched off, run: kubectl taint node off node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
	for _, tt := range []struct {
		failure error
		want    string // "" is no event
	}{
		{&block.ClusterExhaustedError{LargestNode: "off"}, taint},
		{&block.ClusterExhaustedError{LargestNode: "on"}, "add a range to the pool"},
		{&block.ClusterExhaustedError{}, "add a range to the pool"},
		{&block.RetryError{Err: &block.RemoteAddressError{Node: "off"}}, taint},
		{&block.RetryError{Err: &block.RemoteAddressError{Node: "on"}}, ""},
		{errors.New("canceled"), ""},
	} {
		client := fake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), map[schema.GroupVersionResource]string{EventResource: "EventList"},
			node("on", "True"), node("off", "Unknown"))
		task := newClient(t)
		task.Dynamic = client
		if err := task.Pods.GetStore().Add(&metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "web"}}); err != nil {
			t.Fatal(err)
		}
		task.claimFailed(t.Context(), "default/web", tt.failure)
		events, err := client.Resource(EventResource).Namespace("default").List(t.Context(), metav1.ListOptions{})
		if err != nil || len(events.Items) != min(len(tt.want), 1) || tt.want != "" && !strings.Contains(fmt.Sprint(events.Items[0].Object["note"]), tt.want) {
			t.Errorf("%v: %v, %v; want %q", tt.failure, events.Items, err, tt.want)
		}
	}
}

// newClient returns a client of node n1 whose informers do not run.
func newClient(t *testing.T) *Client {
	t.Helper()
	c, err := New(new(rest.Config), "n1", slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return c
}
