package kube

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/tools/cache"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/controller"
)

const (
	// kubeletPeriod is how often a kubelet renews a Lease of 40 seconds, the default: four times in its duration.
	kubeletPeriod = 10 * time.Second
	// offInterval is the pause between two looks at a node that is off. aliveInterval is that for a tainted one that is not.
	offInterval, aliveInterval = time.Minute, 5 * time.Second
)

// Nodes finds out which Nodes are switched off. The taint out-of-service does not prove that: after the node has started
// again, it stays until someone removes it. And Kubernetes takes 40 to 50 seconds to report a silent kubelet. So a node is
// off if it has the taint, and its kubelet has missed a renewal of its Lease. The session of the agent is challenged
// meanwhile; presence.go in ipam/datastore/kubernetes has the argument.
//
// Nodes runs in each replica, so a new leader does not begin to wait again if the last one ran on that node.
type Nodes struct {
	client   *Client
	backend  datastore.Backend
	log      *slog.Logger
	informer cache.TypedSharedIndexInformer[*corev1.Node]
	// changed is that of the last term of this process.
	changed atomic.Pointer[func()]
	// slots limits the nodes that are examined at once.
	slots chan struct{}
	// silent has the heartbeat after which a kubelet has sent no other, by the name of each tainted Node that has one.
	silent sync.Map
}

// NewNodes returns Nodes that know nothing until Run is called.
func NewNodes(client *Client, backend datastore.Backend, log *slog.Logger) *Nodes {
	n := &Nodes{client: client, backend: backend, log: log, informer: newInformer(client.nodes, &corev1.Node{}),
		slots: make(chan struct{}, controller.MaxChallenges)}
	must(n.informer.SetTransform(trimNode))
	return n
}

// Run examines each Node while it has the taint, until ctx ends.
func (n *Nodes) Run(ctx context.Context) {
	stops := make(map[string]func()) // the informer calls one handler at a time
	_, err := n.informer.AddTypedEventHandler(cache.TypedFilteringResourceEventHandler[*corev1.Node]{
		FilterFunc: isTainted,
		Handler: cache.TypedResourceEventHandlerFuncs[*corev1.Node]{
			AddFunc: func(node *corev1.Node) {
				ctx, cancel := context.WithCancel(ctx)
				var running sync.WaitGroup
				running.Go(func() { n.follow(ctx, node.Name) })
				stops[node.Name] = func() { cancel(); running.Wait() }
			},
			DeleteFunc: func(node cache.DeletedObject[*corev1.Node]) {
				if stop := stops[node.GetName()]; stop != nil {
					stop()
					delete(stops, node.GetName())
				}
			},
		},
	})
	must(err)
	n.informer.RunWithContext(ctx)
	for _, stop := range stops {
		stop()
	}
}

// follow keeps the entry of a tainted Node in silent up to date until ctx ends.
func (n *Nodes) follow(ctx context.Context, name string) {
	defer n.silent.Delete(name)
	for failure := ""; ; {
		beat, _, err := n.heartbeat(ctx, name)
		if err == nil && !n.isSilentSince(name, beat) {
			n.silent.Delete(name)
			err = n.examine(ctx, name)
		}
		if err != nil && ctx.Err() == nil && err.Error() != failure {
			failure = err.Error()
			n.log.Warn("cannot find out whether a node that is out of service is off; it keeps its blocks", "node", name, "err", err)
		}
		pause := aliveInterval
		if n.SeemsOff(datastore.NodeID(name)) {
			pause = offInterval
		}
		if !sleep(ctx, pause) {
			return
		}
	}
}

// examine challenges the agent of a node, and adds the node to silent unless its kubelet shows a sign of life. It counts
// reads that succeed instead of time, so a pause of the API server makes no kubelet silent.
func (n *Nodes) examine(ctx context.Context, name string) error {
	select {
	case n.slots <- struct{}{}:
		defer func() { <-n.slots }()
	case <-ctx.Done():
		return ctx.Err()
	}
	first, period, err := n.heartbeat(ctx, name)
	if err != nil || first == "" {
		return err
	}
	var challenge sync.WaitGroup
	defer challenge.Wait()
	// If this fails, the leader finds a session, challenges it, and reports the error.
	challenge.Go(func() { _ = n.backend.Challenge(ctx, datastore.NodeID(name)) })
	for range period * 3 / 2 / time.Second {
		if !sleep(ctx, time.Second) {
			return ctx.Err()
		}
		if beat, _, err := n.heartbeat(ctx, name); err != nil || beat != first {
			return err
		}
	}
	challenge.Wait()
	n.silent.Store(name, first)
	if changed := n.changed.Load(); changed != nil {
		(*changed)()
	}
	return nil
}

// heartbeat returns a value that changes at least once in a period while the kubelet of a Node runs; "" if nothing tells that.
func (n *Nodes) heartbeat(ctx context.Context, name string) (beat string, period time.Duration, err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	lease, err := n.client.kubeletLeases.Get(ctx, name, metav1.GetOptions{})
	switch {
	case apierrors.IsNotFound(err):
		// Kubernetes goes by the status of such a Node.
		if o, found, _ := n.informer.GetStore().GetByKey(name); found && isUnknown(o.(*corev1.Node)) {
			return "unknown", kubeletPeriod, nil
		}
		return "", 0, nil
	case err != nil:
		return "", 0, err
	case lease.Spec.LeaseDurationSeconds != nil:
		period = time.Duration(*lease.Spec.LeaseDurationSeconds) * time.Second / 4
	}
	return lease.Spec.RenewTime.String(), max(period, kubeletPeriod), nil
}

func (n *Nodes) isSilentSince(name, beat string) bool {
	last, found := n.silent.Load(name)
	return found && last == beat
}

// SeemsOff implements controller.Kubernetes.
func (n *Nodes) SeemsOff(node datastore.NodeID) bool {
	_, found := n.silent.Load(string(node))
	return found
}

// IsOff implements controller.Kubernetes. A deleted Node is no proof, since the containers of the node may run.
func (n *Nodes) IsOff(ctx context.Context, node datastore.NodeID) (bool, error) {
	if !n.SeemsOff(node) {
		return false, nil
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	now, err := n.client.nodes.Get(ctx, string(node), metav1.GetOptions{})
	if apierrors.IsNotFound(err) {
		return false, nil
	}
	if err != nil || !isTainted(now) {
		return false, err
	}
	beat, _, err := n.heartbeat(ctx, now.Name)
	return err == nil && n.isSilentSince(now.Name, beat), err
}

func isTainted(n *corev1.Node) bool {
	return slices.ContainsFunc(n.Spec.Taints, func(t corev1.Taint) bool { return t.Key == corev1.TaintNodeOutOfService })
}

// isUnknown reports whether Kubernetes has found that the kubelet no longer reports.
func isUnknown(n *corev1.Node) bool {
	return slices.ContainsFunc(n.Status.Conditions, func(c corev1.NodeCondition) bool {
		return c.Type == corev1.NodeReady && c.Status == corev1.ConditionUnknown
	})
}

// trimNode keeps what isTainted, isUnknown and the address sets read.
func trimNode(o any) (any, error) {
	n, ok := o.(*corev1.Node)
	if !ok {
		return o, nil
	}
	return &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{Name: n.Name, UID: n.UID, ResourceVersion: n.ResourceVersion, Labels: n.Labels},
		Spec:       corev1.NodeSpec{Taints: n.Spec.Taints},
		Status:     corev1.NodeStatus{Conditions: n.Status.Conditions, Addresses: n.Status.Addresses},
	}, nil
}

// sleep returns false if ctx ends before.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
