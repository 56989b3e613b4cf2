package blocks

import (
	"context"
	"errors"
	"reflect"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

const (
	// resyncInterval is the longest time between two syncs of a pool, and checkInterval between two looks at what is due.
	resyncInterval, checkInterval = 2 * time.Minute, 5 * time.Second
	// conflictInterval is that time for a pool with a conflict: the cache does not say when the other node releases the block.
	conflictInterval = 15 * time.Second
	// syncDelay is how long changes are collected before a sync.
	syncDelay = 100 * time.Millisecond
	// replacedDelay is how long there are no new claims in a pool that was created again: nodes first claim what their containers have
	// of the former one, which may have been deleted with all custom resources.
	replacedDelay = 10 * time.Second
	// staleCooldown is the cooldown of all pools while no controller answers. The address sets of other nodes then keep the address of a
	// pod that has ended, and their policies would admit the next pod that gets it.
	staleCooldown = 24 * time.Hour
)

// ledgerPools are the pools that were last written to a ledger, and the ID of that ledger.
type ledgerPools struct {
	ledger string
	pools  []ipam.Pool
	stale  bool // they have staleCooldown
}

// setsAreStale reports whether this node has to assume that other nodes do not learn which of its pods have ended.
func (t *Task) setsAreStale() bool { return t.Controller != nil && t.Controller.Err() != nil }

// followController has Sync called when the result of setsAreStale may be another one, until ctx ends.
func (t *Task) followController(ctx context.Context) {
	for ctx.Err() == nil {
		changed := t.Controller.Changed()
		t.wake()
		select {
		case <-ctx.Done():
		case <-changed:
		}
	}
}

// setPools uses the pools of a snapshot, and writes them to the ledger if they have changed or the ledger is another one.
func (t *Task) setPools(ctx context.Context, now *state.Snapshot) error {
	var use []ipam.Pool
	all, stale := now.Cluster.Pools, t.setsAreStale()
	reasons, pools := datastore.CheckPools(all, now.Cluster.Invalid...), make(map[string]block.Pool)
	for _, p := range all {
		loaded, err := t.onNode(p, now)
		if reasons[p.Name].Reason != "" || err != nil {
			continue
		}
		if stale {
			loaded.Cooldown = max(loaded.Cooldown, staleCooldown)
		}
		use = append(use, loaded)
		if uid := t.known[p.Name]; uid != "" && uid != p.UID {
			t.noClaimsBefore[p.UID] = time.Now().Add(replacedDelay)
		}
		t.known[p.Name] = p.UID
		free, nodes := usageOf(loaded, p.Status)
		pools[p.UID] = block.Pool{Pool: loaded, Quota: p.Spec.Quota.Total, ClusterFree: free, Nodes: nodes, NoClaimsBefore: t.noClaimsBefore[p.UID]}
	}
	use, err := t.keepInvalid(ctx, now.Cluster.Invalid, use, pools)
	if err != nil {
		return err
	}
	if want := (ledgerPools{now.Ledger.ID, use, stale}); !reflect.DeepEqual(want, t.written) {
		if err := t.Ledger.SetPools(ctx, use); err != nil {
			return err
		}
		t.file.update(func(s *State) { s.Pools = use })
		t.written = want
	}
	t.mu.Lock()
	t.pools, t.reasons = pools, reasons
	t.mu.Unlock()
	return nil
}

// keepInvalid adds the pools that cannot be decoded, as the ledger has them from before.
func (t *Task) keepInvalid(ctx context.Context, invalid []*datastore.InvalidObject, use []ipam.Pool, pools map[string]block.Pool) ([]ipam.Pool, error) {
	for _, o := range invalid {
		if o.Kind != datastore.PoolKind || slices.ContainsFunc(use, func(p ipam.Pool) bool { return p.Name == o.Name }) {
			continue
		}
		p, err := t.Ledger.ClusterPool(ctx, o.Name)
		if missing := (*ipam.AskAgentError)(nil); errors.As(err, &missing) {
			continue
		}
		if err != nil {
			return nil, err
		}
		use = append(use, p)
		pools[p.UID] = block.Pool{Pool: p}
	}
	return use, nil
}

// registration is what the datastore has of this node.
type registration struct {
	// written is the endpoint, nil before it was first written, and writtenEpoch the epoch in the state.
	written      *datastore.NodeSpec
	writtenEpoch int64
	// epoch that the state gets at recoveredAt, when the recovery is over.
	epoch       int64
	recoveredAt time.Time
}

// register writes the record of this node, and finds out whether the datastore was restored from a backup: then all that this
// node uses is taken back first.
func (t *Task) register(ctx context.Context) (*registration, error) {
	if err := t.manager.Reconnected(ctx); err != nil {
		return nil, err
	}
	n, err := t.Client.Node(ctx, t.Node)
	if !isMissing(err) && err != nil {
		return nil, err
	}
	own, err := t.Client.NodeState(ctx, t.Node)
	if !isMissing(err) && err != nil {
		return nil, err
	}
	t.mu.Lock()
	if t.node.Addresses == nil { // until a snapshot has them
		t.node.Addresses = n.Addresses
	}
	if t.node.Segments == nil {
		t.node.Segments = n.Segments
	}
	t.mu.Unlock()
	stored, known := own.Spec.Epoch, t.file.epoch()
	r := &registration{writtenEpoch: stored, epoch: max(stored, known) + 1, recoveredAt: time.Now()}
	if stored < known || !t.wasMember.Load() && stored > 0 {
		t.Log.Warn("the datastore was restored from a backup, or node.json is missing: this node takes back the blocks that it uses", "record", stored, "known", known)
		// Until the recovery is over the record stays behind the file: an agent that starts meanwhile recovers again.
		t.file.update(func(s *State) { s.Epoch = r.epoch })
		if !t.wasMember.Swap(true) {
			t.noteMachines() // the lost file may have said so
		}
		if err := t.waitPools(ctx); err != nil {
			return nil, err
		}
		if err := t.manager.Recover(ctx); err != nil {
			return nil, err
		}
		r.recoveredAt = time.Now().Add(block.RecoveryTime)
	}
	return r, t.writeNode(ctx, r)
}

// waitPools waits until the pools of the datastore are known.
func (t *Task) waitPools(ctx context.Context) error {
	for t.Pools() == nil {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-t.synced:
		}
	}
	return nil
}

// isMissing reports whether an error says that an object does not exist, or is invalid.
func isMissing(err error) bool {
	var invalid *datastore.InvalidObject
	return errors.Is(err, datastore.ErrNotFound) || errors.As(err, &invalid)
}

// writeNode brings the endpoint and the epoch of this node up to date.
func (t *Task) writeNode(ctx context.Context, r *registration) error {
	t.mu.Lock()
	want := t.node
	t.mu.Unlock()
	if !reflect.DeepEqual(&want, r.written) {
		if err := t.Client.SetNode(ctx, t.Node, want); err != nil {
			return err
		}
	}
	epoch := r.epoch
	if time.Now().Before(r.recoveredAt) {
		epoch = r.writtenEpoch
	}
	if r.written == nil || epoch != r.writtenEpoch {
		if err := t.Client.SetEpoch(ctx, t.Node, epoch); err != nil {
			return err
		}
		if r.writtenEpoch = epoch; epoch == r.epoch {
			t.wasMember.Store(true)
			t.file.update(func(s *State) { s.Epoch = epoch })
		}
	}
	r.written = &want
	return nil
}

// errRestored has the node register again, which takes back its blocks.
var errRestored = errors.New("the record of this node was deleted or rolled back: the datastore was restored from a backup, or the node was removed")

// errTwin has the node check its session, whose loss it may have missed.
var errTwin = errors.New("another agent has registered with the identity of this node")

// checkNode returns errRestored if another process has deleted an object of this node, or written an older epoch, and errTwin for
// a newer one. It reads an object that the cache lacks, since the cache may be behind.
func (t *Task) checkNode(ctx context.Context, r *registration) error {
	c := t.cluster()
	if !slices.ContainsFunc(c.Nodes, func(n datastore.Node) bool { return n.Name == string(t.Node) }) {
		if _, err := t.Client.Node(ctx, t.Node); errors.Is(err, datastore.ErrNotFound) {
			return errRestored
		}
	}
	if len(c.OwnState) == 0 || c.OwnState[0].Spec.Epoch != r.writtenEpoch {
		s, err := t.Client.NodeState(ctx, t.Node)
		if errors.Is(err, datastore.ErrNotFound) || err == nil && s.Spec.Epoch < r.writtenEpoch {
			return errRestored
		}
		if err == nil && s.Spec.Epoch > r.epoch {
			return errTwin
		}
	}
	return nil
}

// synced is what the last sync of a pool began with.
type synced struct {
	pool         ipam.Pool
	ledgerBlocks []ipam.BlockOnNode
	unused       []int
	spares       int // that the node should have
	records      []datastore.Block
	next         time.Time
	failed       bool
}

// isUnused reports whether this node has no blocks of the pool and wants none.
func (s synced) isUnused() bool {
	return len(s.ledgerBlocks) == 0 && len(s.records) == 0 && s.spares == 0
}

// syncBlocks keeps this node's record and its blocks until ctx ends or something fails.
func (t *Task) syncBlocks(ctx context.Context, r *registration) error {
	if err := t.waitPools(ctx); err != nil {
		return err
	}
	last, errs := make(map[string]synced), event.ErrorLog{Log: t.Log}
	for {
		if err := t.awaitSession(ctx); err != nil {
			return err
		}
		t.file.update(func(*State) {}) // again, if it could not be written
		if err := t.checkNode(ctx, r); err != nil {
			return err
		}
		if err := t.writeNode(ctx, r); err != nil {
			return err
		}
		next, now := checkInterval, t.State.Snapshot()
		pools := t.poolsToSync(now)
		t.endConflicts(func(c conflict) bool { return !slices.Contains(pools, c.Pool) })
		for _, uid := range pools {
			wait, err := t.syncPool(ctx, now, uid, last)
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			errs.Warn("blocks of a pool are not in sync with the datastore", err, "pool", uid)
			next = min(next, wait)
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-t.synced:
		case <-time.After(next):
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(syncDelay):
		}
	}
}

// poolsToSync returns the pools in use, and those that are not although this node has blocks of them. If the response to the release of a
// block was lost, only the ledger has the block.
func (t *Task) poolsToSync(now *state.Snapshot) (uids []string) {
	for uid, p := range now.Ledger.Pools {
		if slices.ContainsFunc(p.Blocks, func(b ipam.BlockOnNode) bool { return b.Claimed }) {
			uids = append(uids, uid)
		}
	}
	for uid := range t.Pools() {
		if !slices.Contains(uids, uid) {
			uids = append(uids, uid)
		}
	}
	for _, b := range now.Cluster.OwnBlocks {
		if !slices.Contains(uids, b.Pool) {
			uids = append(uids, b.Pool)
		}
	}
	slices.Sort(uids)
	return uids
}

// syncPool syncs a pool if something has changed or it is time. It returns when it will be.
func (t *Task) syncPool(ctx context.Context, snapshot *state.Snapshot, uid string, last map[string]synced) (time.Duration, error) {
	pool, onNode := t.Pools()[uid], snapshot.Ledger.Pools[uid]
	now := synced{pool: pool.Pool}
	now.ledgerBlocks, now.unused, now.spares = onNode.Blocks, onNode.Usage.Unused, pool.WantedSpares(time.Now(), onNode.Usage)
	for _, b := range snapshot.Cluster.OwnBlocks {
		if b.Pool == uid {
			now.records = append(now.records, b)
		}
	}
	before := last[uid]
	now.next, now.failed = before.next, before.failed
	if !before.next.IsZero() && reflect.DeepEqual(now, before) {
		if now.isUnused() && !now.failed {
			return resyncInterval, nil // if a claim succeeded but its response was lost, the cache shows the block
		}
		if wait := time.Until(before.next); wait > 0 {
			return wait, nil
		}
	}
	var wait time.Duration
	var err error
	inConflict := t.findConflicts(uid, func() bool { wait, err = t.manager.Sync(ctx, uid); return err == nil && wait > 0 })
	if inConflict {
		wait = min(wait, conflictInterval)
	}
	t.metrics.syncs.WithLabelValues(result(err)).Inc()
	now.next, now.failed = time.Now().Add(min(wait, resyncInterval)), err != nil
	last[uid] = now
	return wait, err
}
