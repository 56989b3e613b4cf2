package pods

import (
	"context"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
)

// IsOff reports whether a node is switched off: it has the taint out-of-service, and its kubelet no longer reports its state. After the node
// has started again, the taint stays until someone removes it. A deleted Node is no proof, since the containers of the node may run.
func (t *Task) IsOff(ctx context.Context, node datastore.NodeID) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, kube.RequestTimeout)
	defer cancel()
	n, err := t.Dynamic.Resource(kube.NodeResource).Get(ctx, string(node), metav1.GetOptions{})
	if apierrors.IsNotFound(err) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	taints, _, _ := unstructured.NestedSlice(n.Object, "spec", "taints")
	for _, taint := range taints {
		if t, ok := taint.(map[string]any); ok && t["key"] == kube.OutOfService {
			return kube.ReadyCondition(n)["status"] == "Unknown", nil
		}
	}
	return false, nil
}
