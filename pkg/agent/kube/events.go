package kube

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

const (
	// eventInterval is the shortest time between two events with the same reason about an object.
	eventInterval = 10 * time.Minute
	// MaxNote is the longest note of an event that the API server accepts.
	MaxNote = 1024
)

// Reference names the object that an event is about.
type Reference struct {
	APIVersion, Kind string
	Namespace, Name  string
	UID              types.UID
}

// ReferenceTo returns the Reference of an object.
func ReferenceTo(o *unstructured.Unstructured) Reference {
	return Reference{APIVersion: o.GetAPIVersion(), Kind: o.GetKind(), Namespace: o.GetNamespace(), Name: o.GetName(), UID: o.GetUID()}
}

// PodReference returns the Reference of a pod.
func PodReference(namespace, name string, uid types.UID) Reference {
	return Reference{APIVersion: PodResource.Version, Kind: "Pod", Namespace: namespace, Name: name, UID: uid}
}

// Warn records an event, which `kubectl describe` shows with the object. It is for what an administrator can change.
func (c *Client) Warn(ctx context.Context, about Reference, reason, note string) {
	c.mu.Lock()
	key := string(about.UID) + reason
	repeated := time.Since(c.warned[key]) < eventInterval
	if !repeated {
		for k, at := range c.warned {
			if time.Since(at) >= eventInterval {
				delete(c.warned, k)
			}
		}
		c.warned[key] = time.Now()
	}
	c.mu.Unlock()
	if repeated {
		return
	}
	request, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	now := time.Now().UTC()
	namespace := cmp.Or(about.Namespace, metav1.NamespaceDefault) // the one of events about objects without a namespace
	_, err := c.Dynamic.Resource(EventResource).Namespace(namespace).Create(request, &unstructured.Unstructured{Object: map[string]any{
		"apiVersion": EventResource.GroupVersion().String(), "kind": "Event",
		"metadata":            map[string]any{"name": fmt.Sprintf("%s.%x", about.Name, now.UnixNano()), "namespace": namespace},
		"eventTime":           now.Format(metav1.RFC3339Micro),
		"type":                "Warning",
		"reason":              reason,
		"action":              "Reconcile",
		"note":                note[:min(len(note), MaxNote)],
		"reportingController": GroupVersion.Group + "/underlayd",
		"reportingInstance":   cmp.Or(c.Node, "controller"),
		"regarding": map[string]any{"apiVersion": about.APIVersion, "kind": about.Kind, "namespace": about.Namespace,
			"name": about.Name, "uid": string(about.UID)},
	}}, metav1.CreateOptions{})
	if err != nil && ctx.Err() == nil {
		c.Log.Warn("an event was not recorded", "about", about.Name, "reason", reason, "err", err)
	}
}

// Claimer gets the ledger a block, as server.Claimer says.
type Claimer interface {
	Claim(ctx context.Context, q client.Claim) error
}

// WithEvents returns a Claimer that also records an event on the pod when next fails.
func (c *Client) WithEvents(next Claimer) Claimer { return reporter{c, next} }

type reporter struct {
	*Client
	next Claimer
}

// Claim implements Claimer. The plugin does not wait for the event.
func (r reporter) Claim(ctx context.Context, q client.Claim) error {
	err := r.next.Claim(ctx, q)
	if err != nil {
		go r.claimFailed(context.WithoutCancel(ctx), cmp.Or(q.Pod, q.Owner), err)
	}
	return err
}

// claimFailed records an event on a pod, namespace/name, that has no address, if an administrator can change the reason.
func (c *Client) claimFailed(ctx context.Context, owner string, failure error) {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	var full *block.ClusterExhaustedError
	var remote *block.RemoteAddressError
	var reason, advice string
	var node datastore.NodeID
	switch {
	case errors.As(failure, &full):
		reason, node = "PoolFull", full.LargestNode
	case errors.As(failure, &remote):
		reason, node = "AddressInUse", remote.Node
	}
	if node != "" && !c.responds(ctx, string(node)) {
		advice = fmt.Sprintf("; node %s is not ready; if it is switched off, run: kubectl taint node %[1]s %s=nodeshutdown:NoExecute", node, OutOfService)
	}
	if advice == "" && full == nil {
		return
	}
	namespace, name, isPod := strings.Cut(owner, "/")
	if !isPod {
		return
	}
	if pod, err := c.Pod(ctx, namespace, name, ""); err == nil {
		c.Warn(ctx, PodReference(namespace, name, pod.GetUID()), reason, failure.Error()+advice)
	}
}

// responds reports whether a Node is ready. It assumes so if the Node cannot be read.
func (c *Client) responds(ctx context.Context, node string) bool {
	n, err := c.Dynamic.Resource(NodeResource).Get(ctx, node, metav1.GetOptions{})
	if err != nil {
		return true
	}
	ready := ReadyCondition(n)
	return ready == nil || ready["status"] == "True"
}
