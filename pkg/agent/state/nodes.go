package state

import (
	"context"
	"slices"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/ledger"
)

// FollowNodes has Cluster.Nodes get all nodes, and keep them until the agent ends. On Kubernetes, an agent begins with its
// own one: otherwise, 5,000 nodes that join cause 25 million events. Routed networks and segments need no call.
func (s *Store) FollowNodes() {
	s.wantsNodes.Store(true)
	s.segmentsChanged.Notify()
}

// selectOwnNode has the cache begin with this node. Plain hosts need the hostnames and the number of the others.
func (r *clusterReader) selectOwnNode(ctx context.Context) {
	if r.ownNodeOnly = r.conf.Kubernetes; r.ownNodeOnly {
		r.cache.SelectNodes(datastore.Selector{Name: string(r.conf.Node)})
		_, _ = r.ReadLedger(ctx) // so that the first Topology knows of segments; followLedger reports errors
	}
}

// selectAllNodes has the cache list all nodes when they are first needed, and reports that c lacks them.
func (r *clusterReader) selectAllNodes(c Cluster, l ledger.Contents) (lacks bool) {
	mayBeRouted := func(o *datastore.InvalidObject) bool { return o.Kind == datastore.NetworkKind }
	if !r.ownNodeOnly || !r.wantsNodes.Load() && !hasSegments(l) && !slices.ContainsFunc(c.Networks, datastore.Network.IsRouted) &&
		!slices.ContainsFunc(c.Invalid, mayBeRouted) {
		return false
	}
	r.cache.SelectNodes(datastore.Selector{})
	r.ownNodeOnly = false
	return true
}

func hasSegments(l ledger.Contents) bool {
	return slices.ContainsFunc(l.Attachments, func(a ipam.AttachmentRecord) bool { return a.Shared.Segment.VNI != 0 })
}
