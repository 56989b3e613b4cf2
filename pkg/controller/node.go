package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// sessionInterval is when the session of a node that was removed or is off is read again, while it lasts. Its end causes no
// event.
const sessionInterval = datastore.SessionTTL / 3

// MaxChallenges is how many nodes a controller examines at once. Each takes a request a second, and its clients send 100.
const MaxChallenges = 50

// removal is a node that has no endpoint, or seems to be off.
type removal struct {
	// revisions of its blocks, and whether it seemed to be off, at the last sync.
	revisions []int64
	off       bool
	// due is when the node is checked again, if these do not change. It is zero if nothing is left to do.
	due time.Time
	// failure is the last error.
	failure string
	// challenged is set while its session is challenged. challengeFailure belongs to that goroutine.
	challenged       atomic.Bool
	challengeFailure string
}

// removeNodes releases the blocks of nodes that have no agent, and that are known to be off or have no endpoint.
func (t *term) removeNodes(ctx context.Context, c *cluster) {
	t.updateRemovals(c)
	for node, r := range t.removals {
		if r.due.IsZero() || !t.isDue(r.due) {
			continue
		}
		r.due = time.Now().Add(sessionInterval)
		holder, err := t.conf.Backend.Holder(ctx, node.Session())
		if err == nil && holder != "" {
			t.challenge(ctx, node, r)
		} else if err == nil {
			var next time.Time
			if next, err = t.removeNode(ctx, node); err == nil {
				r.due = next
			}
		}
		if holder == "" {
			t.report(ctx, "remove node", c.hostname(node), err, &r.failure)
		}
		if t.wakeAt(r.due); errors.Is(err, datastore.ErrUnavailable) {
			t.wakeAt(time.Now().Add(firstRetry)) // for the other nodes
			return
		}
	}
}

// challenge has the session of a node ended if its agent is dead. It does not wait for that.
func (t *term) challenge(ctx context.Context, node datastore.NodeID, r *removal) {
	if r.challenged.Swap(true) {
		return
	}
	started := t.challenges.TryGo(func() error {
		defer r.challenged.Store(false)
		t.report(ctx, "challenge session", string(node), t.conf.Backend.Challenge(ctx, node), &r.challengeFailure)
		return nil
	})
	if !started {
		r.challenged.Store(false)
	}
}

// removeNode releases the blocks of a node without a session, or requests that. It returns when to call it again; zero for never.
func (t *term) removeNode(ctx context.Context, node datastore.NodeID) (next time.Time, err error) {
	var off bool
	if t.kubernetes != nil {
		if off, err = t.kubernetes.IsOff(ctx, node); err != nil {
			return next, err
		}
	}
	// A node may have registered and stopped again since the sync began.
	if !off && registeredNodes(t.cache.Nodes(), t.cache.Status().Invalid)[node] {
		return time.Now().Add(sessionInterval), nil // a cache is behind
	}
	return t.blocks.RemoveNode(ctx, node, off)
}

// updateRemovals finds the nodes that hold blocks, and have no endpoint or seem to be off. A node whose endpoint has just
// gone is among them without blocks, too: on Kubernetes, only a challenge deletes the Lease of a dead agent.
func (t *term) updateRemovals(c *cluster) {
	registered := registeredNodes(c.nodes, t.cache.Status().Invalid)
	held := make(map[datastore.NodeID][]int64)
	for node := range t.registered {
		if !registered[node] {
			held[node] = nil
		}
	}
	for node, r := range t.removals {
		if !registered[node] && !r.due.IsZero() {
			held[node] = nil
		}
	}
	for _, b := range c.blocks {
		if b.Node != "" {
			held[b.Node] = append(held[b.Node], b.Revision)
		}
		if b.Standby != "" {
			held[b.Standby] = append(held[b.Standby], b.Revision)
		}
	}
	removals := make(map[datastore.NodeID]*removal)
	for node, revisions := range held {
		off := t.kubernetes != nil && t.kubernetes.SeemsOff(node)
		if registered[node] && !off {
			continue
		}
		r := cmp.Or(t.removals[node], &removal{due: time.Now()})
		if r.off != off || t.registered[node] != registered[node] || !slices.Equal(r.revisions, revisions) {
			r.revisions, r.off, r.due = revisions, off, time.Now()
		}
		removals[node] = r
	}
	t.removals, t.registered = removals, registered
}

// registeredNodes returns the nodes that have an endpoint. One that is invalid was written by a newer version.
func registeredNodes(nodes []datastore.Node, invalid []*datastore.InvalidObject) map[datastore.NodeID]bool {
	registered := make(map[datastore.NodeID]bool, len(nodes))
	for _, n := range nodes {
		registered[datastore.NodeID(n.Name)] = true
	}
	for _, o := range invalid {
		if o.Kind == datastore.NodeKind {
			registered[datastore.NodeID(o.Name)] = true
		}
	}
	return registered
}

// hostnames returns the names of the nodes that have one. A name that several nodes have is followed by the ID.
func hostnames(nodes []datastore.Node) map[datastore.NodeID]string {
	names, users := make(map[datastore.NodeID]string, len(nodes)), make(map[string]int, len(nodes))
	for _, n := range nodes {
		users[n.Hostname]++
	}
	for _, n := range nodes {
		if names[datastore.NodeID(n.Name)] = n.Hostname; n.Hostname != "" && users[n.Hostname] > 1 {
			names[datastore.NodeID(n.Name)] = fmt.Sprintf("%s (%s)", n.Hostname, n.Name)
		}
	}
	return names
}

// hostname returns the name of a node for people.
func (c *cluster) hostname(node datastore.NodeID) string {
	return cmp.Or(c.hostnames[node], string(node))
}
