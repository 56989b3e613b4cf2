package controller

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

const (
	// Networks that have no VNI get one from firstVNI to lastVNI; those below are for people to choose.
	firstVNI, lastVNI = 4096, 1<<20 - 1
	// reportDelay is how long the status of a new or changed network waits for a node on which it works.
	reportDelay = 3 * time.Second
	// intervalPerNode spaces the counts in the status of a network with many nodes, which all receive it: the API server
	// then sends 100 events a second for a network, however many nodes start.
	intervalPerNode = 10 * time.Millisecond
	// maxNotReady is the number of nodes in NetworkStatus.NotReadyNodes, and maxNodeMessage the bytes of the message of each.
	maxNotReady, maxNodeMessage = 20, 512
)

// syncNetworks allocates VNIs, and writes the status of all networks. pools says why pools are not ready.
func (t *term) syncNetworks(ctx context.Context, c *cluster, pools map[string]datastore.Problem) {
	invalid := c.invalid[datastore.NetworkKind]
	if t.kubernetes != nil {
		t.kubernetes.SetNetworks(c.networks, slices.Collect(maps.Keys(invalid)))
	}
	for _, o := range invalid {
		n := o.AsNetwork()
		status := n.Status
		status.Conditions = withReady(status.Conditions, n.Meta, datastore.Problem{Reason: v1alpha1.ReasonInvalid, Message: o.Err.Error()})
		t.writeNetworkStatus(ctx, n, status)
	}
	disabled, reports := datastore.CheckNetworks(c.networks, c.pools), c.sumReports()
	for _, n := range c.networks {
		if invalid[n.Name] != nil {
			continue // n is an earlier version
		}
		if n.HasVNI() && n.VNI() == 0 && t.try(ctx, "allocate VNI", n.Name, func() error {
			_, err := t.client.AllocateVNI(ctx, n, firstVNI, lastVNI)
			return err
		}) {
			continue // the next sync has the network with it
		}
		status := *reports[n.Name]
		if status.VNI = n.Status.VNI; disabled[n.Name].Reason == "" { // else the VNI may be that of another network
			status.VNI = v1alpha1.VNI(n.VNI())
		}
		problem, known := disabled[n.Name], true
		switch pool := pools[n.Pool()]; {
		case n.Deleting:
			problem = datastore.Problem{Reason: v1alpha1.ReasonDeleting, Message: "the network is being deleted"}
		case pool.Reason != "":
			problem = datastore.Problem{Reason: v1alpha1.ReasonPoolNotReady, Message: fmt.Sprintf("pool %q: %s", n.Pool(), pool.Message)}
		case problem.Reason == "":
			problem, known = t.checkUse(n, status, len(c.states) > 0)
		}
		if !known {
			t.written.get(n.UID) // keeps the time
			continue
		}
		status.Conditions = c.withClientAddress(withReady(n.Status.Conditions, n.Meta, problem), n)
		t.writeNetworkStatus(ctx, n, status)
	}
}

// checkUse says whether a pod would start on a network that has no fault itself. If one would, the message says where none
// would. known is false while answers about this version of the network are awaited.
func (t *term) checkUse(n datastore.Network, s v1alpha1.NetworkStatus, hasNodes bool) (p datastore.Problem, known bool) {
	// Reports about an earlier version do not count. Without the wait, Ready would be False for a moment after each change.
	if s.ReadyNodes == 0 && hasNodes && !t.hasWaited(fmt.Sprint("reports ", n.UID, " ", n.Generation), reportDelay) {
		return p, false
	}
	var definitions Definitions
	if t.kubernetes != nil {
		if definitions, known = t.kubernetes.Definitions(n); !known {
			return p, false
		}
	}
	if definitions.Err != nil && !definitions.Usable {
		return datastore.Problem{Reason: v1alpha1.ReasonDefinitionFailed, Message: definitions.Err.Error()}, true
	}
	if hasNodes && s.ReadyNodes == 0 {
		p.Reason = v1alpha1.ReasonNoNodeReady
		p.Message = "spec.nodeSelector selects no node, or no agent has reported on the network; see the NodeState objects"
	}
	if failing := s.NotReadyNodes; len(failing) > 0 {
		var names []string
		for _, node := range failing {
			names = append(names, node.Name)
		}
		p.Message = fmt.Sprintf("the network works on %d of %d nodes, not on %s; %s: %s",
			s.ReadyNodes, s.Nodes, enumerate(names, int(s.Nodes-s.ReadyNodes)), failing[0].Name, failing[0].Message)
	}
	if definitions.Err != nil {
		if p.Message != "" {
			p.Message += "; "
		}
		p.Message += definitions.Err.Error()
	}
	return p, true
}

// withClientAddress returns conditions with what the nodes say about ConditionClientAddressPreserved. It is left out if pods reach
// Services through no node. It may modify conditions.
func (c *cluster) withClientAddress(conditions []metav1.Condition, n datastore.Network) []metav1.Condition {
	nodes, reasons := 0, make(map[string]string) // by hostname
	for _, node := range c.states {
		for _, report := range node.Status.Networks {
			if string(report.Name) != n.Name || report.ObservedGeneration != n.Generation || !report.Services {
				continue
			}
			if nodes++; report.Masqueraded != "" {
				reasons[c.hostname(datastore.NodeID(node.Name))] = report.Masqueraded
			}
		}
	}
	condition := metav1.Condition{Type: v1alpha1.ConditionClientAddressPreserved, Status: metav1.ConditionTrue, Reason: v1alpha1.ReasonPreserved}
	if nodes == 0 {
		meta.RemoveStatusCondition(&conditions, condition.Type)
		return conditions
	}
	if names := slices.Sorted(maps.Keys(reasons)); len(names) > 0 {
		condition.Status, condition.Reason = metav1.ConditionFalse, v1alpha1.ReasonMasqueraded
		condition.Message = fmt.Sprintf("in connections through Services, pods have the address of their node on %d of %d nodes: %s; %s: %s",
			len(names), nodes, enumerate(names, len(names)), names[0], shorten(reasons[names[0]], maxNodeMessage))
	}
	return with(conditions, n.Meta, condition)
}

// sumReports returns for each network, by name, a status with what the nodes say about its present version.
func (c *cluster) sumReports() map[string]*v1alpha1.NetworkStatus {
	sums, generations := make(map[string]*v1alpha1.NetworkStatus), make(map[string]int64)
	for _, n := range c.networks {
		sums[n.Name], generations[n.Name] = &v1alpha1.NetworkStatus{}, n.Generation
	}
	for _, node := range c.states {
		for _, report := range node.Status.Networks {
			s := sums[string(report.Name)]
			if s == nil || report.ObservedGeneration != generations[string(report.Name)] {
				continue
			}
			if s.OutdatedPods += report.OutdatedPods; report.Excluded {
				continue
			}
			s.Nodes++
			if report.Ready {
				s.ReadyNodes++
				continue
			}
			s.NotReadyNodes = append(s.NotReadyNodes,
				v1alpha1.NotReadyNode{Name: c.hostname(datastore.NodeID(node.Name)), Message: shorten(report.Message, maxNodeMessage)})
		}
	}
	for _, s := range sums {
		slices.SortFunc(s.NotReadyNodes, func(a, b v1alpha1.NotReadyNode) int { return cmp.Compare(a.Name, b.Name) })
		s.NotReadyNodes = s.NotReadyNodes[:min(len(s.NotReadyNodes), maxNotReady)]
	}
	return sums
}

func (t *term) writeNetworkStatus(ctx context.Context, n datastore.Network, s v1alpha1.NetworkStatus) {
	old := n.Status
	pair := func(a, b int32) [2]int64 { return [2]int64{int64(a), int64(b)} }
	wait := interval(old.Conditions, s.Conditions,
		pair(old.Nodes, s.Nodes), pair(old.Nodes-old.ReadyNodes, s.Nodes-s.ReadyNodes), pair(old.OutdatedPods, s.OutdatedPods))
	// The reason of the first node is in the message of the condition, where somebody may be waiting for it.
	if a, b := old.NotReadyNodes, s.NotReadyNodes; len(a) > 0 && len(b) > 0 && a[0].Name == b[0].Name && a[0].Message != b[0].Message {
		wait = min(wait, largeInterval)
	}
	if wait > 0 {
		wait = max(wait, time.Duration(s.Nodes)*intervalPerNode)
	}
	if s.VNI != old.VNI {
		wait = 0
	}
	if t.writeStatus(ctx, statusChange{datastore.NetworkKind, n.Meta, old, s, wait}) {
		t.warnOfConditions(datastore.NetworkKind, n.Meta, old.Conditions, s.Conditions)
	}
}
