package node

import (
	"errors"
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/dynamic/fake"

	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/kube/kubetest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// TestRemoveStartupTaint: the agent removes its taint, and no other.
func TestRemoveStartupTaint(t *testing.T) {
	t.Parallel()
	node := func(keys ...string) *unstructured.Unstructured {
		taints := []any{}
		for _, k := range keys {
			taints = append(taints, map[string]any{"key": k, "effect": "NoSchedule"})
		}
		return &unstructured.Unstructured{Object: map[string]any{"apiVersion": "v1", "kind": "Node", "metadata": map[string]any{"name": "n1"}, "spec": map[string]any{"taints": taints}}}
	}
	task := &Task{Client: kubetest.New(t)}
	before := node("a", startupTaint, "b")
	client := fake.NewSimpleDynamicClient(runtime.NewScheme(), before)
	task.Dynamic = client
	if err := errors.Join(task.ThisNode.GetStore().Add(before), task.removeStartupTaint(t.Context())); err != nil {
		t.Fatal(err)
	}
	after, err := client.Resource(kube.NodeResource).Get(t.Context(), "n1", metav1.GetOptions{})
	if diff := cmp.Diff(node("a", "b"), after); err != nil || diff != "" {
		t.Errorf("%v (-want +got):\n%s", err, diff)
	}
}

// TestSetNetworkAvailable: the agent changes the condition that another network plugin or a cloud has set, and no other.
func TestSetNetworkAvailable(t *testing.T) {
	t.Parallel()
	before := &unstructured.Unstructured{Object: map[string]any{"apiVersion": "v1", "kind": "Node", "metadata": map[string]any{"name": "n1"}, "status": map[string]any{
		"conditions": []any{map[string]any{"type": "Ready", "status": "True"}, map[string]any{"type": "NetworkUnavailable", "status": "True", "reason": "CalicoIsDown"}}}}}
	task := &Task{Client: kubetest.New(t)}
	client := fake.NewSimpleDynamicClient(runtime.NewScheme(), before)
	task.Dynamic = client
	if err := errors.Join(task.ThisNode.GetStore().Add(before), task.setNetworkAvailable(t.Context())); err != nil {
		t.Fatal(err)
	}
	after, err := client.Resource(kube.NodeResource).Get(t.Context(), "n1", metav1.GetOptions{})
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	conditions, _, _ := unstructured.NestedSlice(after.Object, "status", "conditions")
	for _, c := range conditions {
		c := c.(map[string]any)
		got = append(got, fmt.Sprint(c["type"], " ", c["status"], " ", c["reason"]))
	}
	if diff := cmp.Diff([]string{"Ready True <nil>", "NetworkUnavailable False UnderlayIsUp"}, got); diff != "" {
		t.Errorf("conditions (-want +got):\n%s", diff)
	}
}

// TestNodeIPs: peers use the first internal address of each family. Before the Node is known, they must not use others.
func TestNodeIPs(t *testing.T) {
	t.Parallel()
	task := &Task{Client: kubetest.New(t)}
	if n := result(t, task); n != nil {
		t.Errorf("an unknown node is %+v", n)
	}
	var addresses []any
	for _, a := range [][2]string{{"Hostname", "n1"}, {"ExternalIP", "203.0.113.1"}, {"InternalIP", "192.0.2.1"}, {"InternalIP", "192.0.2.2"}, {"InternalIP", "2001:db8::1"}} {
		addresses = append(addresses, map[string]any{"type": a[0], "address": a[1]})
	}
	for want, addresses := range map[string][]any{"[]": nil, "[192.0.2.1 2001:db8::1]": addresses} {
		if err := task.ThisNode.GetStore().Add(&unstructured.Unstructured{Object: map[string]any{"metadata": map[string]any{"name": "n1"},
			"status": map[string]any{"addresses": addresses}}}); err != nil {
			t.Fatal(err)
		}
		if ips := result(t, task).Addresses; fmt.Sprint(ips) != want {
			t.Errorf("%v, want %s", ips, want)
		}
	}
}

// TestShutsDown: a node shuts down if its kubelet says so, not if it has another problem.
func TestShutsDown(t *testing.T) {
	t.Parallel()
	task := &Task{Client: kubetest.New(t)}
	for message, want := range map[string]bool{"kubelet is posting ready status": false, "container runtime network not ready": false, "[PLEG is not healthy, node is shutting down]": true} {
		if err := task.ThisNode.GetStore().Add(&unstructured.Unstructured{Object: map[string]any{"metadata": map[string]any{"name": "n1"},
			"status": map[string]any{"conditions": []any{map[string]any{"type": "Ready", "status": "False", "message": message}}}}}); err != nil {
			t.Fatal(err)
		}
		if got := result(t, task).ShutsDown; got != want {
			t.Errorf("%s: %t", message, got)
		}
	}
}

// result returns what the task tells others about the Node.
func result(t *testing.T, task *Task) *state.Node {
	t.Helper()
	out, err := task.Sync(t.Context(), &state.Snapshot{})
	if err != nil {
		t.Fatal(err)
	}
	return out.Node
}
