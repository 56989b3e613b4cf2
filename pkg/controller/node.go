package controller

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// sessionInterval is when the session of a node that was removed or is silent is read again, while it lasts. Its end causes no
// event. An agent renews its session that often.
const sessionInterval = datastore.SessionTTL / 3

// removal is a node that has no endpoint, or is silent. The session of a silent node is read although it keeps its
// blocks: on Kubernetes, a Lease is deleted when its end has been observed, which takes as long as a session lasts.
type removal struct {
	// revisions of its blocks, and its presence, at the last sync.
	revisions []int64
	presence  Presence
	// due is when the node is checked again, if these do not change. It is zero if nothing is left to do.
	due time.Time
	// failure is the last error.
	failure string
}

// removeNodes releases the blocks of nodes that have no agent, and that are known to be off or have no endpoint.
func (t *term) removeNodes(ctx context.Context, c *cluster) {
	var due []datastore.NodeID
	t.updateRemovals(c)
	for node, r := range t.removals {
		if !r.due.IsZero() && t.isDue(r.due) {
			due = append(due, node)
		}
	}
	var sessions map[string]string
	if len(due) == 0 || !t.try(ctx, "read sessions", "", func() (err error) {
		sessions, err = t.conf.Backend.Sessions(ctx, "node/")
		return err
	}) {
		return
	}
	// A node may have registered and stopped again since the sync began.
	registered := registeredNodes(t.cache.Nodes(), t.cache.Status().Invalid)
	for _, node := range due {
		r := t.removals[node]
		r.due = time.Now().Add(sessionInterval)
		switch _, alive := sessions["node/"+string(node)]; {
		case alive:
		case r.presence == Silent && registered[node]:
			r.due = time.Time{}
		default:
			next, err := t.removeNode(ctx, node, registered[node])
			if t.report(ctx, "remove node", c.hostname(node), err, &r.failure); err == nil {
				r.due = next
			}
		}
		t.wakeAt(r.due)
	}
}

// removeNode releases the blocks of a node without a session, or requests that. It returns when to call it again; zero for never.
func (t *term) removeNode(ctx context.Context, node datastore.NodeID, registered bool) (next time.Time, err error) {
	var off bool
	if t.kubernetes != nil {
		if off, err = t.kubernetes.IsOff(ctx, node); err != nil {
			return next, err
		}
	}
	if !off && registered {
		return time.Now().Add(sessionInterval), nil // a cache is behind
	}
	return t.blocks.RemoveNode(ctx, node, off)
}

// updateRemovals finds the nodes that hold blocks, and have no endpoint or are silent. A node whose endpoint has just gone
// is among them without blocks, too: on Kubernetes, the Lease of its session is deleted when that is found to have ended.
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
	}
	removals := make(map[datastore.NodeID]*removal)
	for node, revisions := range held {
		presence := Reporting
		if t.kubernetes != nil {
			presence = t.kubernetes.Presence(node)
		}
		if registered[node] && presence == Reporting {
			continue
		}
		r := cmp.Or(t.removals[node], &removal{due: time.Now()})
		if r.presence != presence || t.registered[node] != registered[node] || !slices.Equal(r.revisions, revisions) {
			r.revisions, r.presence, r.due = revisions, presence, time.Now()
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
