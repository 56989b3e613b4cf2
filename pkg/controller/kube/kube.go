// Package kube is the part of the controller that only Kubernetes has. It keeps a NetworkAttachmentDefinition of each network
// in the namespaces that the network selects, collects the addresses of Services, says which Nodes are switched off, and
// records events. It writes no status, and the agent does not link it.
package kube

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/record"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/controller"
)

// requestTimeout ends a request without an answer. An admission webhook may be slow.
const requestTimeout = 5 * time.Second

// cluster implements controller.Kubernetes.
type cluster struct {
	*definitions
	*serviceAddresses
	changed func()
	client  *Client
	nodes   cache.TypedSharedIndexInformer[*corev1.Node]

	broadcaster record.EventBroadcaster
	recorder    record.EventRecorder
	// records is closed when the broadcaster has its sink. It drops earlier events.
	records chan struct{}
}

// New returns controller.Config.Kubernetes.
func New(client *Client, log *slog.Logger) func(changed func()) controller.Kubernetes {
	return func(changed func()) controller.Kubernetes {
		c := &cluster{definitions: newDefinitions(client, log, changed), client: client, nodes: newInformer(client.nodes, &corev1.Node{}),
			serviceAddresses: newServiceAddresses(client, changed), changed: changed, broadcaster: record.NewBroadcaster(), records: make(chan struct{})}
		c.recorder = c.broadcaster.NewRecorder(runtime.NewScheme(), corev1.EventSource{Component: "underlay-controller"})
		must(c.nodes.SetTransform(trimNode))
		for _, p := range []controller.Presence{controller.Silent, controller.Off} {
			_, err := c.nodes.AddTypedEventHandler(cache.TypedFilteringResourceEventHandler[*corev1.Node]{
				FilterFunc: func(n *corev1.Node) bool { return presence(n) == p },
				Handler: cache.TypedResourceEventHandlerFuncs[*corev1.Node]{
					AddFunc:    func(*corev1.Node) { changed() },
					DeleteFunc: func(cache.DeletedObject[*corev1.Node]) { changed() },
				},
			})
			must(err)
		}
		return c
	}
}

// Run implements controller.Kubernetes.
func (c *cluster) Run(ctx context.Context) {
	defer c.broadcaster.Shutdown()
	c.broadcaster.StartRecordingToSink(eventSink{ctx, c.client})
	close(c.records)
	var running sync.WaitGroup
	running.Go(func() { c.nodes.RunWithContext(ctx) })
	running.Go(func() { c.services.RunWithContext(ctx) })
	running.Go(func() { c.cidrs.RunWithContext(ctx) })
	running.Go(func() {
		if cache.WaitForCacheSync(ctx.Done(), c.services.HasSynced, c.cidrs.HasSynced) {
			c.changed()
		}
	})
	running.Go(func() { c.definitions.run(ctx) })
	running.Wait()
}

// Warn implements controller.Kubernetes.
func (c *cluster) Warn(about datastore.Object, reason, message string) {
	<-c.records
	c.recorder.Event(&corev1.ObjectReference{APIVersion: v1alpha1.GroupVersion.String(), Kind: string(about.Kind), Name: about.Name,
		UID: types.UID(about.UID)}, corev1.EventTypeWarning, reason, message)
}

// Presence implements controller.Kubernetes.
func (c *cluster) Presence(node datastore.NodeID) controller.Presence {
	if n, found, _ := c.nodes.GetStore().GetByKey(string(node)); found { // a store in memory has no errors
		return presence(n.(*corev1.Node))
	}
	return controller.Reporting
}

// IsOff implements controller.Kubernetes. A deleted Node is no proof, since the containers of the node may run.
func (c *cluster) IsOff(ctx context.Context, node datastore.NodeID) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	n, err := c.client.nodes.Get(ctx, string(node), metav1.GetOptions{})
	if apierrors.IsNotFound(err) {
		return false, nil
	}
	return err == nil && presence(n) == controller.Off, err
}

// presence needs more than the taint out-of-service for Off: after the node has started again, the taint stays until someone
// removes it.
func presence(n *corev1.Node) controller.Presence {
	switch {
	case !slices.ContainsFunc(n.Status.Conditions, func(c corev1.NodeCondition) bool {
		return c.Type == corev1.NodeReady && c.Status == corev1.ConditionUnknown
	}):
		return controller.Reporting
	case slices.ContainsFunc(n.Spec.Taints, func(t corev1.Taint) bool { return t.Key == corev1.TaintNodeOutOfService }):
		return controller.Off
	}
	return controller.Silent
}

// trimNode keeps what presence reads.
func trimNode(o any) (any, error) {
	n, ok := o.(*corev1.Node)
	if !ok {
		return o, nil
	}
	return &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{Name: n.Name, UID: n.UID, ResourceVersion: n.ResourceVersion},
		Spec:       corev1.NodeSpec{Taints: n.Spec.Taints},
		Status:     corev1.NodeStatus{Conditions: n.Status.Conditions},
	}, nil
}
