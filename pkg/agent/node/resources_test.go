package node

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// TestResourceChanges: a Node has the resources of the networks that work, none with the value zero, and keeps all others.
func TestResourceChanges(t *testing.T) {
	t.Parallel()
	type list = map[string]any
	const lan = "underlay-cni.github.io/lan"
	ready, broken := []v1alpha1.NodeNetwork{{Name: "lan", Ready: true}}, []v1alpha1.NodeNetwork{{Name: "lan"}}
	for _, tt := range []struct {
		name       string
		networks   []v1alpha1.NodeNetwork
		have, want list
	}{
		{"new", ready, list{"cpu": "2"}, list{lan: capacity}},
		{"unchanged", ready, list{lan: capacity, "example.com/gpu": "1"}, list{}},
		{"zeroed by the kubelet", ready, list{lan: "0"}, list{lan: capacity}},
		{"broken", broken, list{lan: capacity}, list{lan: nil}},
		{"broken and zeroed", broken, list{lan: "0"}, list{lan: nil}},
		{"never worked", broken, list{}, list{}},
		{"deleted", nil, list{lan: capacity}, list{lan: nil}},
	} {
		node := &unstructured.Unstructured{Object: list{"status": list{"capacity": tt.have, "allocatable": tt.have}}}
		if diff := cmp.Diff(tt.want, resourceChanges(node, tt.networks)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", tt.name, diff)
		}
	}
}
