// Package node is the agent's task for its Node in Kubernetes. It tells other tasks the labels and addresses of the Node.
// Once pods get their networks, it removes what keeps them off the Node. It advertises an extended resource for each
// network that works here.
package node

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// startupTaint keeps pods off a new node until its agent has configured the plugin underlay-networks. Users have the kubelet register nodes
// with it.
const startupTaint = "underlay-cni.github.io/agent-not-ready"

// Task follows and changes the Node; see the package comment.
type Task struct {
	*kube.Client
	// Primary: the primary network of pods is one of underlay.
	Primary bool
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "node", Failure: "cannot let pods start on the Node", On: state.CNIConfResult | state.ReadinessResult}
}

// Start implements state.Starter.
func (t *Task) Start(ctx context.Context, wake func()) error {
	kube.NotifySynced(ctx, wake, t.ThisNode)
	return kube.NotifyChanges(wake, t.ThisNode)
}

// Sync implements state.Task.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	if node := t.thisNode(); node != nil {
		out.Node = &state.Node{Exists: true, Labels: node.GetLabels(), Addresses: addressesOf(node), ShutsDown: shutsDown(node)}
	} else if t.ThisNode.HasSynced() && t.thisNode() == nil {
		out.Node = &state.Node{}
	}
	if err = t.advertise(ctx, now.Readiness); err != nil {
		err = fmt.Errorf("advertise the resources of networks: %w", err)
	}
	if now.CNIConf == nil || !now.CNIConf.Written {
		return out, err
	}
	if taintErr := t.removeStartupTaint(ctx); taintErr != nil {
		err = errors.Join(err, fmt.Errorf("remove the taint %s: %w", startupTaint, taintErr))
	}
	if !t.Primary {
		return out, err
	}
	if statusErr := t.setNetworkAvailable(ctx); statusErr != nil {
		err = errors.Join(err, fmt.Errorf("change the condition NetworkUnavailable: %w", statusErr))
	}
	return out, err
}

// shutsDown reports whether the kubelet says that the node shuts down.
func shutsDown(node *unstructured.Unstructured) bool {
	ready := kube.ReadyCondition(node)
	message, _ := ready["message"].(string)
	return ready["status"] == "False" && strings.Contains(message, "node is shutting down")
}

// thisNode returns a copy of the Node of this agent; nil if it is not known yet.
func (t *Task) thisNode() *unstructured.Unstructured {
	o, exists, _ := t.ThisNode.GetStore().GetByKey(t.Node)
	if !exists {
		return nil
	}
	return o.(*unstructured.Unstructured).DeepCopy()
}

// addressesOf returns the first InternalIP of a Node in each address family.
func addressesOf(node *unstructured.Unstructured) (ips []netip.Addr) {
	addresses, _, _ := unstructured.NestedSlice(node.Object, "status", "addresses")
	for _, o := range addresses {
		a, _ := o.(map[string]any)
		text, _ := a["address"].(string)
		ip, err := netip.ParseAddr(text)
		if err == nil && a["type"] == "InternalIP" && !slices.ContainsFunc(ips, func(other netip.Addr) bool { return other.Is4() == ip.Is4() }) {
			ips = append(ips, ip)
		}
	}
	return ips
}

// updateNode writes a changed copy of thisNode. If the Node has changed meanwhile, the informer triggers another sync.
func (t *Task) updateNode(ctx context.Context, node *unstructured.Unstructured, subresources ...string) error {
	ctx, cancel := context.WithTimeout(ctx, kube.RequestTimeout)
	defer cancel()
	_, err := t.Dynamic.Resource(kube.NodeResource).Update(ctx, node, metav1.UpdateOptions{}, subresources...)
	if apierrors.IsConflict(err) {
		return nil
	}
	return err
}

// removeStartupTaint removes startupTaint from the Node of this agent.
func (t *Task) removeStartupTaint(ctx context.Context) error {
	node := t.thisNode()
	if node == nil {
		return nil
	}
	taints, _, _ := unstructured.NestedSlice(node.Object, "spec", "taints")
	others := slices.DeleteFunc(slices.Clone(taints), func(o any) bool {
		taint, ok := o.(map[string]any)
		return ok && taint["key"] == startupTaint
	})
	if len(others) == len(taints) {
		return nil
	}
	if err := unstructured.SetNestedSlice(node.Object, others, "spec", "taints"); err != nil {
		return err
	}
	return t.updateNode(ctx, node)
}

// setNetworkAvailable sets the condition NetworkUnavailable of this agent's Node to False if it is True: Kubernetes starts no pods there until a
// network plugin does so. Calico sets it to True when it stops, and some clouds do for new nodes.
func (t *Task) setNetworkAvailable(ctx context.Context) error {
	node := t.thisNode()
	if node == nil {
		return nil
	}
	conditions, _, _ := unstructured.NestedSlice(node.Object, "status", "conditions")
	i := slices.IndexFunc(conditions, func(o any) bool {
		c, ok := o.(map[string]any)
		return ok && c["type"] == "NetworkUnavailable" && c["status"] == "True"
	})
	if i < 0 {
		return nil
	}
	now := time.Now().UTC().Format(time.RFC3339)
	conditions[i] = map[string]any{"type": "NetworkUnavailable", "status": "False", "reason": "UnderlayIsUp",
		"message": "underlay is the primary network of pods", "lastHeartbeatTime": now, "lastTransitionTime": now}
	if err := unstructured.SetNestedSlice(node.Object, conditions, "status", "conditions"); err != nil {
		return err
	}
	return t.updateNode(ctx, node, "status")
}
