package state

import (
	"cmp"
	"context"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/poolblocks"
)

// poolStatusInterval is how often the status of pools is read, whose changes the cache does not report.
const poolStatusInterval = 5 * time.Second

// Cluster is what the datastore said last.
type Cluster struct {
	// Configured is false for an agent without a datastore. All other fields are empty then.
	Configured bool
	// CacheStatus says whether the fields below are complete. When it changes, all parts of Cluster count as changed.
	datastore.CacheStatus
	// Pools, Networks and Nodes are sorted by name.
	Pools    []datastore.Pool
	Networks []datastore.Network
	Nodes    []datastore.Node
	// OwnNodeOnly: Nodes has no other node, because nothing here needs them; see Store.FollowNodes.
	OwnNodeOnly bool
	// BGPConfigurations are sorted by name; nil until they have been listed.
	BGPConfigurations []datastore.BGPConfiguration
	// ServiceAddresses is the last ServiceAddressSet that was read, also if it was deleted since; nil until there is one.
	ServiceAddresses *datastore.ServiceAddressSet
	// Controllers are those of the ControllerSet, which only Kubernetes has.
	Controllers []datastore.Controller
	// OwnBlocks are the records of the blocks that this node holds; nil until they have been listed. After
	// Store.FollowStandbys, those whose standby it is follow. For a moment, a block may be among both.
	OwnBlocks []datastore.Block
	// OwnState has the state of this node, if the datastore has one; nil until it has been read.
	OwnState []datastore.NodeState
	// SegmentBlocks has the blocks of the pools that this node's attachments in segments have their addresses from, by
	// the UID of the pool. A pool is missing until they have been listed.
	SegmentBlocks map[string]poolblocks.View
	// Topology is nil until the datastore has been read once.
	Topology *Topology
	// VXLANSources has the inner source addresses of packets that nodes themselves send over VXLAN, each with the
	// addresses of its node; nil until all blocks have been listed once.
	VXLANSources map[netip.Addr][]netip.Addr
}

// clusterReader makes a Cluster of the cache.
type clusterReader struct {
	*Store
	ownNodeOnly bool

	cache  *datastore.Cache
	blocks *poolblocks.Follower
	// held and asStandby are the lists of the cache that OwnBlocks was made of.
	held, asStandby []datastore.Block
	// routedUIDs are those of routedPools when the cache was last synced.
	routedUIDs []string
	// The last Topology was made from inputs, and from the blocks in routed, by pool.
	inputs Cluster
	routed map[string]poolblocks.View
}

// followCluster runs the cache, and keeps Cluster up to date until ctx ends.
func (s *Store) followCluster(ctx context.Context) {
	r := clusterReader{Store: s, cache: s.conf.Cache, blocks: poolblocks.NewFollower(s.conf.Cache, s.conf.Controller, s.conf.Log)}
	changed := r.cache.Subscribe()
	r.cache.SelectBlocks("own", datastore.Selector{Node: s.conf.Node})
	r.cache.SelectNodeStates("own", datastore.Selector{Name: string(s.conf.Node)})
	r.cache.SelectBGPConfigurations()
	r.selectOwnNode(ctx)
	r.cache.SelectServiceAddresses()
	if s.conf.Kubernetes {
		r.cache.SelectControllers()
	}
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { _ = r.cache.Run(ctx) })
	running.Go(func() { r.blocks.Run(ctx) })
	errs, tick := event.ErrorLog{Log: s.conf.Log}, time.NewTicker(poolStatusInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			pools := r.cache.Pools()
			s.publish(func(next *Snapshot) Part { return replace(&next.Cluster.Pools, pools, Pools) })
			continue
		case <-changed:
		case <-r.blocks.Changed():
		case <-s.segmentsChanged:
		}
		began := time.Now()
		errs.Warn("cannot read all objects of the datastore", r.read().Err)
		sleep(ctx, min(2*time.Since(began), maxReadPause), nil)
	}
}

// read publishes what the cache has, and returns it. It also selects the pools whose blocks are followed.
func (r *clusterReader) read() Cluster {
	last := r.Snapshot()
	c, status := last.Cluster, r.cache.Status() // first: what is read after it is at least as complete
	pools, networks := r.cache.Pools(), r.cache.Networks()
	inSegments, routed := segmentPools(last.Ledger.Contents), r.routedUIDs
	if status.Synced {
		routed = nil
		for _, p := range routedPools(Cluster{CacheStatus: status, Pools: pools, Networks: networks}) {
			routed = append(routed, p.UID)
		}
		r.routedUIDs = routed
	}
	blocks := r.blocks.Follow(slices.Concat(inSegments, routed))
	status.Invalid, status.Err = append(status.Invalid, blocks.Invalid...), cmp.Or(status.Err, blocks.Err)
	slices.SortFunc(status.Invalid, func(a, b *datastore.InvalidObject) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name))
	})
	own := r.ownBlocks(c.OwnBlocks)
	state, _ := r.cache.NodeStates(datastore.Selector{Name: string(r.conf.Node)})
	changed := update(&c.CacheStatus, status, clusterParts) | replace(&c.OwnBlocks, own, OwnBlocks) |
		replace(&c.Pools, pools, Pools) | replace(&c.Networks, networks, Networks) |
		replace(&c.Nodes, r.cache.Nodes(), Nodes) | replace(&c.OwnState, state, OwnState) |
		replace(&c.BGPConfigurations, r.cache.BGPConfigurations(), BGPConfigurations) | replace(&c.Controllers, r.cache.Controllers(), Controllers)
	if set := r.cache.ServiceAddresses(); set != nil && set != c.ServiceAddresses {
		c.ServiceAddresses, changed = set, changed|ServiceAddresses
	}
	if views := only(blocks.Pools, inSegments); !maps.Equal(c.SegmentBlocks, views) {
		c.SegmentBlocks, changed = views, changed|SegmentBlocks
	}
	if c.OwnNodeOnly = r.ownNodeOnly; c.Synced && !r.selectAllNodes(c, last.Ledger.Contents) {
		changed |= r.readTopology(&c, only(blocks.Pools, routed))
	}
	r.publish(func(next *Snapshot) Part {
		next.Cluster = c
		return changed
	})
	return c
}

// FollowStandbys has Cluster.OwnBlocks get the blocks whose standby this node is, until the agent ends. That costs a list and a watch,
// which a node without virtual machines does not need.
func (s *Store) FollowStandbys() {
	if !s.wantsStandbys.Swap(true) {
		s.segmentsChanged.Notify()
	}
}

// ownBlocks returns Cluster.OwnBlocks; last if they have not changed.
func (r *clusterReader) ownBlocks(last []datastore.Block) []datastore.Block {
	standby := datastore.Selector{Standby: r.conf.Node}
	if r.wantsStandbys.Load() {
		r.cache.SelectBlocks("standby", standby)
	}
	held, _ := r.cache.Blocks(datastore.Selector{Node: r.conf.Node})
	asStandby, _ := r.cache.Blocks(standby)
	if same(held, r.held) && same(asStandby, r.asStandby) {
		return last
	}
	if r.held, r.asStandby = held, asStandby; held == nil {
		return nil
	}
	return append(slices.Clip(held), asStandby...)
}

// readTopology makes the Topology again if one of its inputs has changed.
func (r *clusterReader) readTopology(c *Cluster, views map[string]poolblocks.View) Part {
	if last := r.inputs; c.Topology != nil && maps.Equal(r.routed, views) && same(last.Pools, c.Pools) &&
		same(last.Networks, c.Networks) && same(last.Nodes, c.Nodes) && slices.Equal(last.Invalid, c.Invalid) {
		return 0
	}
	r.inputs, r.routed = *c, views
	blocks := make(map[string][]poolblocks.Block)
	for uid, v := range views {
		blocks[uid] = v.All()
	}
	changed := update(&c.Topology, newTopology(*c, r.conf.Node, r.conf.PrimaryNetwork, blocks), Routed)
	if !c.Topology.Incomplete {
		changed |= update(&c.VXLANSources, c.Topology.vxlanSources(), Sources)
	}
	return changed
}

// only returns the views of some pools.
func only(all map[string]poolblocks.View, uids []string) map[string]poolblocks.View {
	out := maps.Clone(all)
	maps.DeleteFunc(out, func(uid string, _ poolblocks.View) bool { return !slices.Contains(uids, uid) })
	return out
}

// same reports whether two lists of the cache are one. The cache makes a new list after each change, so there is no
// need to compare their elements.
func same[T any](a, b []T) bool {
	return len(a) == len(b) && (a == nil) == (b == nil) && (len(a) == 0 || &a[0] == &b[0])
}

// replace is update for a list of the cache.
func replace[T any](field *[]T, list []T, part Part) Part {
	if same(*field, list) {
		return 0
	}
	*field = list
	return part
}
