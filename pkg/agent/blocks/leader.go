package blocks

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/google/uuid"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

const (
	// leaderInterval is how often the leader writes the status of pools and looks for blocks of nodes that were removed.
	leaderInterval = 5 * time.Second
	// changeInterval is the shortest time between two syncs: blocks change with each container.
	changeInterval = time.Second
	// statusInterval is how often the status of a pool may change for a few addresses or nodes: all nodes read it.
	statusInterval = time.Minute
	// newPoolDelay is when the leader first writes the status of a new pool. Nodes keep no spares of it before: they claim what their
	// containers have used already.
	newPoolDelay = 2 * time.Second
	// electionInterval is how often the others try to become the leader; electionPerNode is added for each node, so that the
	// datastore gets about as many requests in a large cluster.
	electionInterval, electionPerNode = 10 * time.Second, 20 * time.Millisecond
	// controllerInterval is how often a controller tries. There are few.
	controllerInterval = 2 * time.Second
	// The leader allocates the VNIs of networks that have none from firstVNI to lastVNI; those below are for people to choose.
	firstVNI, lastVNI = 4096, 1<<20 - 1
)

// Leader runs the tasks of the whole cluster while this process has the session "leader".
type Leader struct {
	client     datastore.Client
	cache      *datastore.Cache
	log        *slog.Logger
	kubernetes Kubernetes
	blocks     *block.Leader
}

// Kubernetes has what the leader does only there.
type Kubernetes interface {
	// Lead is called every few seconds, and after changes of pools and networks.
	Lead(context.Context) error
	// IsOff reports whether a node without an agent is known to be switched off, so that no container uses its addresses.
	IsOff(context.Context, datastore.NodeID) (bool, error)
}

// NewLeader returns a Leader. k is nil for a datastore that is not Kubernetes.
func NewLeader(b datastore.Backend, cache *datastore.Cache, log *slog.Logger, k Kubernetes) *Leader {
	l := &Leader{client: datastore.Client{Backend: b}, cache: cache, log: log, kubernetes: k}
	l.blocks = block.NewLeader(l.client, l.pools)
	return l
}

// pools returns the pools that are in use, by UID.
func (l *Leader) pools() map[string]ipam.Pool {
	all, pools := l.cache.Pools(), make(map[string]ipam.Pool)
	reasons := datastore.CheckPools(all)
	for _, p := range all {
		if loaded, err := p.IPAM(); err == nil && reasons[p.Name].Reason == "" {
			pools[p.UID] = loaded
		}
	}
	return pools
}

// lead waits until there is no other leader, and then runs the tasks of the whole cluster, until ctx ends. interval is called after each
// attempt to become the leader, and returns the pause until the next.
func (l *Leader) lead(ctx context.Context, holder string, interval func() time.Duration) error {
	errs := event.ErrorLog{Log: l.log}
	for {
		s, err := l.client.Backend.OpenSession(ctx, "leader", holder, sessionTTL, func(other string) bool { return other == holder })
		if ctx.Err() == nil && !errors.Is(err, datastore.ErrSessionExists) {
			errs.Warn("cannot become the leader of the cluster", err)
		}
		if err == nil {
			l.leadSession(s)
			l.cache.SelectBlocks("leader")
			closing, cancel := context.WithTimeout(context.WithoutCancel(ctx), minDelay)
			_ = s.Close(closing) // else it expires
			cancel()
		}
		wait := interval()
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(wait/2 + rand.N(wait)):
		}
	}
}

// Run leads until ctx ends, for a process that is not a node. Of several such controllers, one leads.
func (l *Leader) Run(ctx context.Context, hostname string) {
	var cache sync.WaitGroup
	defer cache.Wait()
	cache.Go(func() { _ = l.cache.Run(ctx) })
	// Controllers on one host have the same hostname, and must not take the session from each other.
	_ = l.lead(ctx, hostname+", controller "+uuid.NewString(), func() time.Duration {
		// On Kubernetes, each process measures with its own clock how long a session has not been renewed. Begin before this controller
		// leads: if a node has failed together with the leader, its session then expires without a further delay.
		_, _ = l.client.Backend.Sessions(ctx, "node/")
		return controllerInterval
	})
}

// leadSession leads until the session ends. It syncs everything every leaderInterval, and sets up changed networks and pools in between: a
// new network waits for its VNI.
func (l *Leader) leadSession(s datastore.Session) {
	ctx := s.Context()
	written, deleting := make(map[string]time.Time), make(map[string]bool)
	changed, errs := l.cache.Subscribe(), event.ErrorLog{Log: l.log}
	watchedObjects := func() any { return [...]any{l.cache.Pools(), l.cache.Networks(), l.cache.Status().Synced} }
	last, next, newPool := any(nil), time.After(0), false
	for {
		select {
		case <-ctx.Done():
			return
		case <-next:
			l.selectPools()
			last = watchedObjects()
			err := errors.Join(l.cache.Status().Err, l.writeStatus(ctx, written), l.removeNodes(ctx), l.deletePools(ctx, deleting), l.deleteExpired(ctx), l.setUpNetworks(ctx))
			if ctx.Err() != nil {
				return
			}
			errs.Warn("leader sync failed", err)
			next, newPool = time.After(leaderInterval), false
		case <-changed:
			now := watchedObjects()
			if reflect.DeepEqual(now, last) {
				break // only blocks or nodes have changed
			}
			last = now
			if err := l.setUpNetworks(ctx); ctx.Err() == nil {
				errs.Warn("leader failed to set up all networks", err)
			}
			if l.selectPools() && !newPool {
				next, newPool = time.After(newPoolDelay), true
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(changeInterval):
		}
	}
}

// selectPools has the cache follow the blocks of all pools. It returns whether one has no status yet.
func (l *Leader) selectPools() (newPool bool) {
	var pools []datastore.Selector
	for _, p := range l.cache.Pools() {
		pools = append(pools, datastore.Selector{Pool: p.UID})
		newPool = newPool || p.Status.Usable == 0
	}
	l.cache.SelectBlocks("leader", pools...)
	return newPool
}

// setUpNetworks gives each network that needs one a VNI, and does the rest of the work on Kubernetes.
func (l *Leader) setUpNetworks(ctx context.Context) (errs error) {
	for _, n := range l.cache.Networks() {
		if n.VNI() == 0 && n.HasVNI() {
			_, err := l.client.AllocateVNI(ctx, n, firstVNI, lastVNI)
			errs = errors.Join(errs, err)
		}
	}
	if l.kubernetes != nil {
		errs = errors.Join(errs, l.kubernetes.Lead(ctx))
	}
	return errs
}

// writeStatus writes the status of each pool, when it has changed much or was not written for a while: all nodes read it.
func (l *Leader) writeStatus(ctx context.Context, written map[string]time.Time) (errs error) {
	pools := l.cache.Pools()
	for _, p := range pools {
		blocks, ok := l.cache.Blocks(datastore.Selector{Pool: p.UID})
		if !ok {
			continue // not listed yet
		}
		now := poolStatus(p, blocks)
		now.Conditions = p.Status.Conditions
		if reflect.DeepEqual(now, p.Status) || isSimilar(now, p.Status) && time.Since(written[p.UID]) < statusInterval {
			continue
		}
		p.Status = now
		if _, err := l.client.UpdatePoolStatus(ctx, p); err != nil && !errors.Is(err, datastore.ErrConflict) {
			errs = errors.Join(errs, err)
		}
		written[p.UID] = time.Now()
	}
	return errs
}

// isSimilar reports whether a status differs from an old one only by a few free addresses and nodes.
func isSimilar(now, old v1alpha1.IPPoolStatus) bool {
	free, nodes := max(now.Free, old.Free)-min(now.Free, old.Free), max(now.Nodes, old.Nodes)-min(now.Nodes, old.Nodes)
	return now.Usable == old.Usable && free <= old.Free/16 && nodes <= old.Nodes/16
}

// poolStatus counts what the blocks of a pool are used for.
func poolStatus(p datastore.Pool, blocks []datastore.Block) (s v1alpha1.IPPoolStatus) {
	loaded, _ := p.IPAM() // the cache has only valid pools
	nodes := make(map[datastore.NodeID]bool)
	for _, b := range blocks {
		if b.Node != "" {
			nodes[b.Node] = true
		}
	}
	s.Nodes = int32(len(nodes))
	blocks = slices.DeleteFunc(slices.Clone(blocks), func(b datastore.Block) bool {
		// What a node uses of a larger block is known to the node alone. With "required", others do not get a reserved address.
		reserved := loaded.Sticky == ipam.StickyRequired && loaded.IsSticky(b.Owner)
		return b.CIDR.IsSingleIP() && !b.InUse && !reserved
	})
	quota, sets := uint64(p.Spec.Quota.Total), uint64(len(loaded.RangeSets))
	left := quota // it counts whole blocks, in all range sets
	for _, b := range blocks {
		left -= min(left, datastore.Size(b.CIDR))
	}
	if p.Spec.Quota.Total = int64(left); p.CheckQuota() != nil {
		left = 0 // less than a block of each range set
	}
	for i, set := range loaded.RangeSets {
		usable, used := set.Size(), uint64(0)
		for _, b := range blocks {
			used += set.CountIn(b.CIDR)
		}
		free := usable - min(used, usable)
		if quota > 0 {
			usable, free = min(usable, quota/sets), min(free, left/sets)
		}
		if i == 0 || int64(free) < s.Free {
			s.Usable, s.Free = int64(usable), int64(free)
		}
	}
	return s
}

// deletePools deletes the pools whose deletion was requested, unless nodes have blocks of them. It waits for the next call if a pool is not
// in seen: agents whose caches are older may claim blocks of it.
func (l *Leader) deletePools(ctx context.Context, seen map[string]bool) (errs error) {
	var pools []datastore.Meta
	for _, p := range l.cache.Pools() {
		pools = append(pools, p.Meta)
	}
	for _, o := range l.cache.Status().Invalid {
		if o.Kind == datastore.PoolKind {
			pools = append(pools, o.Meta)
		}
	}
	for _, p := range pools {
		wait := !seen[p.UID]
		seen[p.UID] = p.Deleting
		blocks, _ := l.cache.Blocks(datastore.Selector{Pool: p.UID})
		if !p.Deleting || wait || slices.ContainsFunc(blocks, func(b datastore.Block) bool { return b.Node != "" }) {
			continue
		}
		_, err := l.client.DeletePool(ctx, p.Name)
		if !errors.Is(err, datastore.ErrNotFound) && !errors.Is(err, datastore.ErrConflict) {
			errs = errors.Join(errs, err)
		}
	}
	return errs
}

// deleteExpired deletes the records of addresses that are no longer reserved: no node holds them. It deletes at most a hundred,
// because the other tasks of the leader wait meanwhile. The rest follows at the next sync.
func (l *Leader) deleteExpired(ctx context.Context) error {
	var all []datastore.Block
	for _, p := range l.cache.Pools() {
		blocks, _ := l.cache.Blocks(datastore.Selector{Pool: p.UID})
		all = append(all, blocks...)
	}
	return l.blocks.DeleteExpired(ctx, all, 100)
}

// removeNodes releases the blocks of nodes that have no agent, and that are known to be off or have no record.
func (l *Leader) removeNodes(ctx context.Context) (errs error) {
	holders := make(map[datastore.NodeID]bool)
	for _, p := range l.cache.Pools() {
		blocks, _ := l.cache.Blocks(datastore.Selector{Pool: p.UID})
		for _, b := range blocks {
			if b.Node != "" {
				holders[b.Node] = true
			}
		}
	}
	cache := l.cache.Status()
	if len(holders) == 0 || !cache.Synced {
		return nil
	}
	sessions, err := l.client.Backend.Sessions(ctx, "node/")
	if err != nil {
		return err
	}
	registered := make(map[datastore.NodeID]bool)
	for _, n := range l.cache.Nodes() {
		registered[datastore.NodeID(n.Name)] = true
	}
	for _, o := range cache.Invalid { // written by a newer version
		if o.Kind == datastore.NodeKind {
			registered[datastore.NodeID(o.Name)] = true
		}
	}
	for n := range holders {
		if _, alive := sessions["node/"+string(n)]; alive {
			continue
		}
		var off bool
		var err error
		if l.kubernetes != nil {
			off, err = l.kubernetes.IsOff(ctx, n)
		}
		if err == nil && (off || !registered[n]) {
			err = l.blocks.RemoveNode(ctx, n, off)
		}
		errs = errors.Join(errs, err)
	}
	return errs
}
