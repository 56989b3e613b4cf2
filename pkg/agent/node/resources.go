package node

import (
	"context"
	"encoding/json"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// capacity of the resource of a network, in the canonical form of a quantity. It is more than the pods of any node: the
// resource says where a network works, and limits nothing.
const capacity = "10k"

// advertise gives the Node the extended resource of each network that works here, and takes those of others from it. It
// also restores what a kubelet has set to zero when it registered. readiness is nil until it is known.
func (t *Task) advertise(ctx context.Context, readiness *state.Readiness) error {
	node := t.thisNode()
	if node == nil || readiness == nil {
		return nil
	}
	changes := resourceChanges(node, readiness.Networks)
	if len(changes) == 0 {
		return nil
	}
	// The scheduler reads allocatable, to which the kubelet would copy the capacity only some seconds later.
	patch, err := json.Marshal(map[string]any{"status": map[string]any{"capacity": changes, "allocatable": changes}})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, kube.RequestTimeout)
	defer cancel()
	_, err = t.Dynamic.Resource(kube.NodeResource).Patch(ctx, t.Node, types.MergePatchType, patch, metav1.PatchOptions{}, "status")
	return err
}

// resourceChanges returns the resources that a Node has to get, and nil for those that it has to lose.
//
// A resource is removed, never set to zero. A kubelet that restarts admits its running pods again: it ignores their requests
// for a resource that the Node lacks, but ends them if the Node has too little of it.
func resourceChanges(node *unstructured.Unstructured, networks []v1alpha1.NodeNetwork) map[string]any {
	want, changes := make(map[string]bool), make(map[string]any)
	for _, n := range networks {
		want[v1alpha1.ResourceName(string(n.Name))] = n.Ready
	}
	for _, list := range []string{"capacity", "allocatable"} {
		have, _, _ := unstructured.NestedStringMap(node.Object, "status", list)
		for name := range have {
			if strings.HasPrefix(name, v1alpha1.ResourceName("")) && !want[name] {
				changes[name] = nil
			}
		}
		for name, ready := range want {
			if ready && have[name] != capacity {
				changes[name] = capacity
			}
		}
	}
	return changes
}
