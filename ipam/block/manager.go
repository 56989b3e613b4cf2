package block

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

const (
	// resync is the maximum time between two Syncs of a pool, and retryAfter the time after an error.
	resync, retryAfter = 2 * time.Minute, 2 * time.Second
	// maxAdoption is how long a Sync adopts blocks, or writes others while a claim waits for the lock, before it leaves the rest to
	// the next one. With Request.Fallback, the plugin waits for two seconds at most.
	maxAdoption = 500 * time.Millisecond
	// soon is the time to the next Sync if this one has left something out.
	soon = time.Millisecond
	// maxCacheLag is how long a Sync is put off until the cache shows what this node has written.
	maxCacheLag = 2 * time.Second
	// RecoveryTime is how long nodes make no new claims after the datastore was restored, so that each can first reclaim
	// its blocks.
	RecoveryTime = time.Minute
)

// BlockStore saves the CIDRs of this node's blocks on disk, so that the node can start while the datastore is unavailable.
type BlockStore interface {
	// SetBlocks replaces the blocks of a pool, and returns whether they are on disk. If not, no block is released.
	SetBlocks(poolUID string, blocks []netip.Prefix) (saved bool)
}

// EventType is the type of an event of a block.
type EventType string

const (
	// Claimed: this node holds the block now.
	Claimed EventType = "claimed"
	// Released: this node released the block. There is no event if another node takes a block.
	Released EventType = "released"
	// Conflict: containers of this node use addresses of another node's block. Each Sync reports it again.
	Conflict EventType = "conflict"
)

// Config of a Manager.
type Config struct {
	Ledger    Ledger
	Datastore Datastore
	// Cached returns the blocks of this node in all pools from a cache, which may be behind; ok is false until the cache has listed them.
	// Cached may be nil.
	Cached func() (all []datastore.Block, ok bool)
	// HasMachines reports whether a record may name this node as its standby. Only then are such records listed, and has Cached to
	// return them. It has to be true, also after a boot, from before the first claim for a virtual machine. It may be nil.
	HasMachines func() bool
	// Hints asks an Index. With an error, or if Hints is nil, a claim tries random blocks and lists the pool.
	Hints func(context.Context, Question) (Hint, error)
	// Node that the ledger belongs to.
	Node datastore.NodeID
	// Pools returns the pools of the cluster by UID, without those that are being deleted.
	Pools func() map[string]Pool
	// Store may be nil.
	Store BlockStore
	// Notify is called for logs, metrics and Kubernetes events, with the record of the block. The record of a Conflict
	// names the other node. Calls may overlap. Notify may be nil.
	Notify func(EventType, datastore.BlockSpec)
	// Now is the time; default time.Now.
	Now func() time.Time
}

// Manager claims, adopts and releases the blocks of one node.
type Manager struct {
	Config
	random func(n uint64) uint64

	// claims are the blocks that are being claimed, perhaps without the lock.
	claims runningClaims
	// listing has a value while listPool runs.
	listing chan struct{}

	// state protects the next four fields, which claims without the lock use.
	state    sync.Mutex
	ledgerID string // ID of the ledger when it was last read
	// adopted has the pools whose blocks were read from the datastore and adopted since the last Reconnected.
	adopted map[string]bool
	// reclaiming is the first phase of a recovery: this node has not yet reclaimed all of its blocks.
	reclaiming bool
	// recoveringUntil is the end of RecoveryTime.
	recoveringUntil time.Time

	// mu is the lock: a mutex whose wait a context can end. It is held during each whole operation, including its datastore
	// requests; otherwise one operation could add a block to the ledger that another has just released. The exception is the claim
	// of any single address, for an ADD or as a spare: see runningClaims. mu protects the fields below.
	mu      chan struct{}
	waiting atomic.Int32 // for mu
	// adoptedAt is when blocks of an earlier ledger were last adopted.
	adoptedAt time.Time
	// behindSince is since when the cache has differed from the ledger, by pool.
	behindSince map[string]time.Time
	// askedAt is when another node last asked for a block, by pool. This node claims no spares for a while after that.
	askedAt map[string]time.Time
	// refused: in the last sync, the datastore did not let this node take over a block of another node that containers of this node
	// use. The other node has been asked to release it.
	refused bool
	// leaving: the node shuts down.
	leaving bool
}

// New returns the manager of a node.
func New(c Config) (*Manager, error) {
	if c.Ledger == nil || c.Datastore == nil || c.Node == "" || c.Pools == nil {
		return nil, errors.New("block.Config: Ledger, Datastore, Node and Pools are required")
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	if c.Cached == nil {
		c.Cached = func() ([]datastore.Block, bool) { return nil, false }
	}
	if c.HasMachines == nil {
		c.HasMachines = func() bool { return false }
	}
	if c.Notify == nil {
		c.Notify = func(EventType, datastore.BlockSpec) {}
	}
	return &Manager{Config: c, random: rand.Uint64N, mu: make(chan struct{}, 1), listing: make(chan struct{}, 1),
		adopted: make(map[string]bool), askedAt: make(map[string]time.Time), behindSince: make(map[string]time.Time)}, nil
}

// runningClaims lets claims run beside a Sync and each other, so that an ADD waits for no write but its own.
//
// Such a claim writes a record that names this node, and then adds the block to the ledger. A Sync that reads the record in between
// would take it for that of a lost response, and might delete it. So a Sync leaves out each block whose claim has run at any time
// since the Sync began. A claim that begins after the Sync has decided succeeds only if the record is no longer the one that the
// Sync has read, whose compare-and-swap then fails.
type runningClaims struct {
	mu      sync.Mutex
	running []netip.Prefix
	// sinceSync has the claims that have run since the Sync began; nil while none runs.
	sinceSync map[netip.Prefix]bool
}

// begin notes a claim until end is called.
func (c *runningClaims) begin(cidr netip.Prefix) (end func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.running = append(c.running, cidr); c.sinceSync != nil {
		c.sinceSync[cidr] = true
	}
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		i := slices.Index(c.running, cidr)
		c.running = slices.Delete(c.running, i, i+1)
	}
}

// beginSync notes a Sync until end is called.
func (c *runningClaims) beginSync() (end func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sinceSync = make(map[netip.Prefix]bool)
	for _, cidr := range c.running {
		c.sinceSync[cidr] = true
	}
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.sinceSync = nil
	}
}

// overlapsSync reports whether a claim of a block has run since the Sync began.
func (c *runningClaims) overlapsSync(cidr netip.Prefix) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.sinceSync[cidr]
}

// lock waits for mu until ctx ends.
func (m *Manager) lock(ctx context.Context) error {
	m.waiting.Add(1)
	defer m.waiting.Add(-1)
	select {
	case m.mu <- struct{}{}:
		return nil
	case <-ctx.Done():
		return &RetryError{fmt.Errorf("another claim or sync of this node is in progress: %w", ctx.Err())}
	}
}

func (m *Manager) unlock() { <-m.mu }

// Sync reconciles the ledger with the datastore's records of a pool, and claims or releases spare blocks.
// It returns the time until the next call, which is 0 if it has not looked at all blocks.
// Call it earlier if the ledger or a record of this node changes.
// After an error it continues with the next block, unless the datastore is unavailable.
func (m *Manager) Sync(ctx context.Context, poolUID string) (time.Duration, error) {
	if err := m.lock(ctx); err != nil {
		return retryAfter, err
	}
	unlock := sync.OnceFunc(m.unlock)
	defer unlock()
	next, err := m.sync(ctx, poolUID)
	p := m.pool(poolUID)
	if wait := p.NoClaimsBefore.Sub(m.Now()); wait > 0 {
		return min(next, wait), err
	}
	if err != nil || next == 0 || m.recovering() || m.leaving || !elapsed(m.Now(), m.askedAt[p.UID], minClaimTime) {
		return next, err
	}
	if p.hasSingleAddresses() { // see needsTurn
		unlock()
	}
	switch more, err := m.claimSpares(ctx, p); {
	case err != nil:
		return retryAfter, err
	case more:
		return soon, nil
	}
	return next, nil
}

// sync is Sync without spares. It returns 0 if it has stopped early.
func (m *Manager) sync(ctx context.Context, poolUID string) (time.Duration, error) {
	defer m.claims.beginSync()()
	p, recovering := m.pool(poolUID), m.recovering()
	list, err := m.listOwn(ctx, p, recovering)
	if errors.Is(err, errCacheBehind) {
		return 0, nil
	}
	if err != nil {
		return retryAfter, err
	}
	ledgerBlocks, usage, err := m.readLedger(ctx, p)
	if err != nil {
		return retryAfter, err
	}
	records := make(map[netip.Prefix]datastore.Block, len(list))
	for _, r := range list {
		records[r.CIDR] = r
		if !r.ReleaseRequestedAt.IsZero() && r.Node == m.Node {
			m.askedAt[p.UID] = m.Now()
		}
	}
	surplus, next := map[netip.Prefix]bool{}, resync
	if !recovering {
		surplus, next = m.findSurplus(p, usage, ledgerBlocks, records)
	}
	saved := m.save(poolUID, ledgerBlocks, records, surplus)
	// Adopt blocks with an owner first. Otherwise a container could get a spare before its own address is adopted.
	slices.SortStableFunc(list, func(a, b datastore.Block) int { return strings.Compare(b.Owner, a.Owner) })
	for _, r := range list {
		if !slices.ContainsFunc(ledgerBlocks, func(l ipam.BlockOnNode) bool { return l.CIDR == r.CIDR }) {
			ledgerBlocks = append(ledgerBlocks, ipam.BlockOnNode{CIDR: r.CIDR})
		}
	}
	m.refused = false
	var errs error
	began := m.Now()
	for _, l := range ledgerBlocks {
		err := m.reconcile(ctx, p, l, records[l.CIDR], surplus[l.CIDR], recovering, saved)
		if errors.Is(err, errBeingClaimed) {
			next = soon
			continue
		}
		if err != nil {
			errs = errors.Join(errs, fmt.Errorf("block %s of pool %q: %w", l.CIDR, p.Name, err))
		}
		if isUnavailable(err) {
			break
		}
		// Stop after maxAdoption, but not before a block was written, so that each Sync makes progress.
		adopted := err == nil && !l.Claimed && records[l.CIDR].Revision != 0
		if !recovering && elapsed(m.Now(), began, maxAdoption) && (adopted || err == nil && !m.leaving && m.waiting.Load() > 0) {
			m.setAdopted(p.UID, m.isAdopted(p.UID) && !adopted && errs == nil)
			return 0, errs
		}
	}
	m.setAdopted(p.UID, errs == nil && !recovering)
	if errs != nil || m.refused {
		return retryAfter, errs
	}
	return next, nil
}

func (m *Manager) isAdopted(poolUID string) bool {
	m.state.Lock()
	defer m.state.Unlock()
	return m.adopted[poolUID]
}

func (m *Manager) setAdopted(poolUID string, adopted bool) {
	m.state.Lock()
	defer m.state.Unlock()
	m.adopted[poolUID] = adopted
}

// Leave releases, in each flat pool, the blocks that no container uses, including those in cooldown. Call it when the node shuts down:
// a node that is off cannot release them when others need them.
func (m *Manager) Leave(ctx context.Context) error {
	if err := m.lock(ctx); err != nil {
		return err
	}
	defer m.unlock()
	m.leaving = true
	var errs error
	for uid, p := range m.Pools() {
		if !p.Routed {
			_, err := m.sync(ctx, uid)
			errs = errors.Join(errs, err)
		}
	}
	return errs
}

// pool returns the pool with a UID. If the pool was deleted, only its UID is set.
func (m *Manager) pool(uid string) Pool {
	p := m.Pools()[uid]
	p.UID = uid
	return p
}

var (
	// errCacheBehind: the cache will soon show what this node has written.
	errCacheBehind = errors.New("the cache is behind")
	// errBeingClaimed: see runningClaims.
	errBeingClaimed = errors.New("a claim of this node is writing the block")
)

// listOwn returns the records of this node's blocks of a pool. If the cache has the same blocks and revisions as the ledger, it
// returns the cached records. That avoids a list request, for which the Kubernetes API server has to read the blocks of all nodes. The
// cache may lack changes by other nodes, which is safe because each write is a compare-and-swap. But until the first complete Sync
// after a connection, and during a recovery, the cache may have the records from before the datastore was restored.
//
// If the cache differs from the ledger, listOwn returns errCacheBehind for maxCacheLag, unless another node waits for a block.
func (m *Manager) listOwn(ctx context.Context, p Pool, recovering bool) ([]datastore.Block, error) {
	if cached, ok := m.Cached(); ok && !recovering && m.isAdopted(p.UID) {
		ledgerBlocks, _, err := m.readLedger(ctx, p)
		if err != nil {
			return nil, err
		}
		ledgerBlocks = slices.DeleteFunc(ledgerBlocks, func(l ipam.BlockOnNode) bool { return !l.Claimed })
		cached = newest(slices.DeleteFunc(slices.Clone(cached), func(r datastore.Block) bool { return r.Pool != p.UID }))
		slices.SortFunc(cached, func(a, b datastore.Block) int { return a.CIDR.Compare(b.CIDR) })
		if slices.EqualFunc(ledgerBlocks, cached, func(l ipam.BlockOnNode, r datastore.Block) bool {
			return l.CIDR == r.CIDR && (l.Revision == r.Revision || r.Standby != "" && l.Revision < r.Revision) // the other node writes, too
		}) {
			delete(m.behindSince, p.UID)
			return cached, nil
		}
		if m.behindSince[p.UID].IsZero() {
			m.behindSince[p.UID] = m.Now()
		}
		asked := slices.ContainsFunc(cached, func(r datastore.Block) bool { return releaseRequested(r, m.Node) })
		if !m.leaving && !asked && !elapsed(m.Now(), m.behindSince[p.UID], maxCacheLag) {
			return nil, errCacheBehind
		}
	}
	delete(m.behindSince, p.UID)
	held, err := m.list(ctx, datastore.Selector{Pool: p.UID, Node: m.Node})
	if err != nil || p.Routed || !m.HasMachines() {
		return held, err
	}
	asStandby, err := m.list(ctx, datastore.Selector{Pool: p.UID, Standby: m.Node})
	return newest(append(held, asStandby...)), err
}

// Reconnected makes the next Sync of each pool read the datastore instead of the cache. Call it when this node has connected to the
// datastore again.
func (m *Manager) Reconnected(ctx context.Context) error {
	if err := m.lock(ctx); err != nil {
		return err
	}
	defer m.unlock()
	m.state.Lock()
	defer m.state.Unlock()
	clear(m.adopted)
	return nil
}

// list returns the valid records, and skips those that cannot be decoded. read returns an error for those.
func (m *Manager) list(ctx context.Context, s datastore.Selector) ([]datastore.Block, error) {
	records, err := m.Datastore.Blocks(ctx, s)
	if invalid := (*datastore.InvalidObject)(nil); errors.As(err, &invalid) {
		err = nil
	}
	return records, err
}

// read returns the record of a block; zero if there is none.
//
// If a pool is deleted and created again, the two share the names of their records. So the record may be of the earlier
// pool. The rules of decide apply to it as to any other: the ledger allocates from neither pool without the record.
func (m *Manager) read(ctx context.Context, p Pool, cidr netip.Prefix) (datastore.Block, error) {
	r, err := m.Datastore.Block(ctx, p.Name, cidr)
	if errors.Is(err, datastore.ErrNotFound) {
		return datastore.Block{}, nil
	}
	return r, err
}

// isUnavailable reports whether an error means that the datastore cannot be reached.
func isUnavailable(err error) bool {
	return errors.Is(err, datastore.ErrUnavailable) || errors.Is(err, datastore.ErrOutcomeUnknown)
}

// readLedger returns the blocks and the usage of a pool on this node, and stores the ID of the ledger for spec.
func (m *Manager) readLedger(ctx context.Context, p Pool) ([]ipam.BlockOnNode, ipam.Usage, error) {
	l, err := m.Ledger.PoolOnNode(ctx, p.UID)
	if err != nil {
		return nil, ipam.Usage{}, err
	}
	m.state.Lock()
	m.ledgerID = l.LedgerID
	m.state.Unlock()
	if len(l.Usage.Unused) < len(p.RangeSets) {
		err = &RetryError{fmt.Errorf("the ledger does not know pool %q yet", p.Name)}
	}
	return l.Blocks, l.Usage, err
}

// save stores the blocks of this node, without those that are about to be released, and those that only an owner may get.
func (m *Manager) save(poolUID string, ledgerBlocks []ipam.BlockOnNode, records map[netip.Prefix]datastore.Block, surplus map[netip.Prefix]bool) (saved bool) {
	if m.Store == nil {
		return true
	}
	var blocks []netip.Prefix
	for _, l := range ledgerBlocks {
		if l.Claimed && !l.Releasing && !surplus[l.CIDR] && l.Reservation.IsZero() && (l.InUse > 0 || !releaseRequested(records[l.CIDR], m.Node)) {
			blocks = append(blocks, l.CIDR)
		}
	}
	return m.Store.SetBlocks(poolUID, blocks)
}

// reconcile compares a block in the ledger with its record, and performs the next step. r is the record if the caller
// has it. mayRelease: the block may be released, because the BlockStore does not have it any more.
func (m *Manager) reconcile(ctx context.Context, p Pool, l ipam.BlockOnNode, r datastore.Block, surplus, recovering, mayRelease bool) (err error) {
	switch deleted := len(p.RangeSets) == 0 && p.NoRange == ""; {
	case deleted && l.InUse > 0:
		return nil // the blocks of a deleted pool are released when they are unused
	case deleted:
		// Only a record that was listed by the UID is this pool's: one of the same name may belong to its successor.
		p.Name = r.PoolName
		surplus = surplus || !l.Claimed // the ledger does not have the block: delete its record immediately
	case r.Revision == 0:
		if r, err = m.read(ctx, p, l.CIDR); err != nil {
			return err
		}
	}
	if m.claims.overlapsSync(l.CIDR) {
		return errBeingClaimed
	}
	want := m.withStandby(l, r.BlockSpec, m.wanted(p, l, r, recovering))
	switch same := isOfInstance(r.BlockSpec, l.Owner, l.Reservation); {
	case r.Standby != "" && same && !m.isReclaiming():
		l.Revision = r.Revision // or each of the two nodes would answer the other's write with its own
	case r.Standby == m.Node && !same:
		surplus = true
	}
	switch decide(m.Node, l, r, want, surplus, recovering) {
	case stepClaim:
		if r.Node == m.Node && r.Ledger != want.Ledger && r.Ledger != "" {
			m.adoptedAt = m.Now()
		}
		if err := m.rejoin(ctx, l, r.BlockSpec, want); err != nil {
			return err
		}
		err := m.claimBlock(ctx, l, r, want)
		if !errors.Is(err, datastore.ErrForbidden) || r.Node == "" || r.Node == m.Node && r.Standby == "" || want.Standby != "" {
			return err
		}
		// On Kubernetes, a node cannot take the block of another one, even in a recovery. If it is unused there, this node gets it later.
		if r.ReleaseRequestedAt.IsZero() {
			if r, err = m.requestRelease(ctx, r); err != nil {
				return err
			}
		}
		m.refused = true
		return m.conflict(ctx, p, l, r)
	case stepRelease:
		if !mayRelease {
			return nil
		}
		return m.release(ctx, p, l, r, want)
	case stepRemove:
		if ok, err := m.Ledger.StopAllocating(ctx, p.UID, l.CIDR); err != nil || !ok {
			return err
		}
		return m.Ledger.RemoveBlock(ctx, p.UID, l.CIDR)
	case stepConflict:
		return m.conflict(ctx, p, l, r)
	}
	return nil
}

// conflict reports that containers of this node use another node's block r, and removes it from the ledger.
func (m *Manager) conflict(ctx context.Context, p Pool, l ipam.BlockOnNode, r datastore.Block) error {
	m.Notify(Conflict, r.BlockSpec)
	if !l.Claimed {
		return nil
	}
	return m.Ledger.RemoveBlock(ctx, p.UID, r.CIDR)
}

// spec returns the specification of a block that this node holds.
func (m *Manager) spec(p Pool, cidr netip.Prefix, owner string) datastore.BlockSpec {
	m.state.Lock()
	defer m.state.Unlock()
	s := datastore.BlockSpec{Pool: p.UID, PoolName: p.Name, CIDR: cidr, Node: m.Node, Ledger: m.ledgerID}
	if cidr.IsSingleIP() {
		s.Owner = owner
	}
	return s
}

// write stores want in the record of a block. read is the record before; if it is zero, write creates the record, and otherwise
// updates it by compare-and-swap.
func (m *Manager) write(ctx context.Context, read datastore.Block, want datastore.BlockSpec) (datastore.Block, error) {
	if read.Revision == 0 {
		return m.Datastore.CreateBlock(ctx, want)
	}
	read.BlockSpec = want
	return m.Datastore.UpdateBlock(ctx, read)
}

// claimBlock writes this node into the record of a block and, after the datastore has confirmed that, adds the block to the
// ledger. read is the record before; zero if there was none.
func (m *Manager) claimBlock(ctx context.Context, l ipam.BlockOnNode, read datastore.Block, want datastore.BlockSpec) error {
	r, err := m.write(ctx, read, want)
	if err != nil {
		return err
	}
	if !l.Claimed {
		m.Notify(Claimed, r.BlockSpec)
	}
	switch {
	case !r.Reservation.IsZero() || !l.Reservation.IsZero():
		err = m.Ledger.AddReserved(ctx, r.Pool, r.CIDR, r.Revision, r.Owner, m.reservationOf(r.BlockSpec))
	case l.Claimed:
		err = m.Ledger.AddBlock(ctx, r.Pool, r.CIDR, r.Revision, "")
	default:
		err = m.Ledger.AddBlock(ctx, r.Pool, r.CIDR, r.Revision, r.Owner)
	}
	if err != nil || l.Role != ipam.RoleTakesOver || r.Node != m.Node {
		return err
	}
	return m.Ledger.SetTakesOver(ctx, r.Pool, r.CIDR, false)
}

// release releases a block, unless a container has allocated an address from it since. want has its reservation.
func (m *Manager) release(ctx context.Context, p Pool, l ipam.BlockOnNode, r datastore.Block, want datastore.BlockSpec) error {
	if !l.Reservation.IsZero() && !l.Releasing {
		// While the datastore is away, the ledger keeps the address for a restart of the owner on this node.
		if _, err := m.read(ctx, p, r.CIDR); err != nil {
			return err
		}
	}
	if l.Claimed {
		if ok, err := m.Ledger.StopAllocating(ctx, p.UID, r.CIDR); err != nil || !ok {
			return err
		}
	}
	if r.Standby == "" {
		r.Owner, r.Reservation = want.Owner, want.Reservation
	}
	if err := releaseRecord(ctx, m.Datastore, r, m.Node, m.Now()); err != nil {
		return err
	}
	m.Notify(Released, r.BlockSpec)
	return m.Ledger.RemoveBlock(ctx, p.UID, r.CIDR)
}

// releaseRecord takes a node out of the record of a block. It leaves the other node of a migration, or else the reservation, or else
// no record.
func releaseRecord(ctx context.Context, d Datastore, r datastore.Block, node datastore.NodeID, now time.Time) (err error) {
	switch {
	case r.Standby != "":
		r.BlockSpec = without(r.BlockSpec, node)
		_, err = d.UpdateBlock(ctx, r)
	case !r.Reservation.IsZero() && !r.Deleting:
		r.BlockSpec = datastore.BlockSpec{Pool: r.Pool, PoolName: r.PoolName, CIDR: r.CIDR, Owner: r.Owner, Reservation: r.Reservation, ReservedAt: now}
		_, err = d.UpdateBlock(ctx, r)
	default:
		err = d.DeleteBlock(ctx, r)
	}
	if errors.Is(err, datastore.ErrNotFound) {
		return nil
	}
	return err
}

// requestRelease sets ReleaseRequestedAt. The node then releases the block, or clears the field if it uses the block.
func (m *Manager) requestRelease(ctx context.Context, r datastore.Block) (datastore.Block, error) {
	r.ReleaseRequestedAt = m.Now()
	return m.Datastore.UpdateBlock(ctx, r)
}

// Recover reclaims this node's blocks after the datastore was restored from a backup, or this node was removed. It claims the blocks
// that containers use, even if their records name another node, and the unused blocks of its ledger that no other node holds.
// Kubernetes forbids taking the block of another node; there Recover asks that node to release the block, and reports a Conflict. For
// one minute after Recover has succeeded, this node claims no other blocks, so that all nodes can reclaim theirs. Call it before the
// next Claim or Sync, and again after an error or a restart within the minute.
func (m *Manager) Recover(ctx context.Context) error {
	if err := m.lock(ctx); err != nil {
		return err
	}
	defer m.unlock()
	m.state.Lock()
	m.reclaiming = true
	m.state.Unlock()
	var errs error
	for _, poolUID := range slices.Sorted(maps.Keys(m.Pools())) {
		_, err := m.sync(ctx, poolUID)
		errs = errors.Join(errs, err)
	}
	if errs == nil {
		m.state.Lock()
		defer m.state.Unlock()
		m.reclaiming, m.recoveringUntil = false, m.Now().Add(RecoveryTime)
	}
	return errs
}

func (m *Manager) isReclaiming() bool {
	m.state.Lock()
	defer m.state.Unlock()
	return m.reclaiming
}

// recovering reports whether this node makes no new claims, because the datastore was restored or the node was removed.
func (m *Manager) recovering() bool {
	m.state.Lock()
	defer m.state.Unlock()
	return m.reclaiming || m.Now().Before(m.recoveringUntil)
}
