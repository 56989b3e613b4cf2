package poolblocks

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/stream"
)

const (
	// An agent waits for a controller for minPatience, and for a random time between one and six times patiencePerNode for
	// each node. With 5,000 nodes that is 12 to 62 s: controllers can restart, and else 100 agents a second list the blocks.
	// For a pool that it has never read, it waits only for minPatience: ADDs and the nftables table wait for that one.
	minPatience, patiencePerNode = 2 * time.Second, 2 * time.Millisecond
	// firstDelay and maxDelay limit the exponential backoff of calls.
	firstDelay, maxDelay = 100 * time.Millisecond, 10 * time.Second
	// maxChecksums in a request take 42 KiB.
	maxChecksums = 2048
)

var errOutdated = errors.New("the request is out of date")

// Follower is an agent's side; see the package comment. It is safe for concurrent use.
type Follower struct {
	cache      *datastore.Cache
	controller *stream.Client
	log        *slog.Logger
	// patience is this agent's for each node.
	patience time.Duration
	// changed is that of Changed. reselected wakes the calls, and trigger the watches.
	changed, reselected, trigger chan struct{}

	mu    sync.Mutex
	pools map[string]*followedPool
	// call is the current one; nil for none. err is why the last one has ended.
	call *call
	err  error
	// watching: the datastore is the source. Else waiting is since when it could be, while no controller is; or zero.
	watching bool
	waiting  time.Time
}

// followedPool is what is known of a pool.
type followedPool struct {
	set
	// complete: set has had all blocks once. revision is that of known.
	complete bool
	revision int64
	invalid  []*datastore.InvalidObject
	// stopWatch is nil without a watch, and err is why that cannot read.
	stopWatch context.CancelFunc
	err       error
}

// call is one to a controller.
type call struct {
	cancel context.CancelFunc
	// outdated: the pools or their blocks are no longer those of the request.
	outdated bool
	// incomplete has the pools of which buckets may follow.
	incomplete map[string]bool
}

// NewFollower returns a Follower without pools. controller is nil on a plain host.
func NewFollower(cache *datastore.Cache, controller *stream.Client, log *slog.Logger) *Follower {
	return &Follower{cache: cache, controller: controller, log: log, patience: patiencePerNode + rand.N(5*patiencePerNode),
		pools: make(map[string]*followedPool), changed: make(chan struct{}, 1), reselected: make(chan struct{}, 1), trigger: make(chan struct{}, 1)}
}

// Contents is what a Follower has.
type Contents struct {
	// Pools has a view of each pool, by UID. A pool is missing until all its blocks have been read.
	Pools map[string]View
	// Invalid are their blocks that cannot be decoded. Err is why a watch cannot read the datastore.
	Invalid []*datastore.InvalidObject
	Err     error
}

// Follow sets the pools that are followed, by UID, and returns what is known of them.
func (f *Follower) Follow(uids []string) Contents {
	f.mu.Lock()
	defer f.mu.Unlock()
	reselected := false
	for uid, p := range f.pools {
		if !slices.Contains(uids, uid) {
			p.endWatch()
			delete(f.pools, uid)
			reselected = true
		}
	}
	out := Contents{Pools: make(map[string]View)}
	for _, uid := range uids {
		if f.pools[uid] == nil {
			f.pools[uid], reselected = &followedPool{}, true
		}
	}
	for _, uid := range slices.Sorted(maps.Keys(f.pools)) {
		p := f.pools[uid]
		if p.complete {
			out.Pools[uid] = p.view()
		}
		out.Invalid, out.Err = append(out.Invalid, p.invalid...), cmp.Or(out.Err, p.err)
	}
	if reselected {
		if f.call != nil {
			f.call.outdated = true
			f.call.cancel()
		}
		notify(f.reselected)
		notify(f.trigger)
	}
	return out
}

// Changed has a value when Follow may return something else.
func (f *Follower) Changed() <-chan struct{} { return f.changed }

// Run follows the pools until ctx ends. The cache has to run, too.
func (f *Follower) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	if f.controller != nil {
		running.Go(func() { f.callControllers(ctx) })
	}
	for ctx.Err() == nil {
		sleep(ctx, f.startWatches(ctx, &running), f.trigger)
	}
}

// startWatches watches the datastore if no controller has answered for long enough. It returns when to look again.
func (f *Follower) startWatches(ctx context.Context, running *sync.WaitGroup) (next time.Duration) {
	status := f.cache.Status()
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case len(f.pools) == 0, f.call != nil && !f.call.outdated && len(f.call.incomplete) == 0:
		f.watching, f.waiting = false, time.Time{}
		return time.Hour
	case f.watching, f.controller == nil:
	case !status.Synced || status.Err != nil: // when the API server returns, controllers need some time, too
		f.waiting = time.Time{}
		return minPatience / 4
	case f.waiting.IsZero():
		f.waiting = time.Now()
		fallthrough
	case time.Since(f.waiting) < f.patienceLocked():
		return minPatience / 4
	default:
		f.log.Warn("no controller sends the blocks of other nodes; watching them in the datastore", "err", cmp.Or(f.controller.Err(), f.err))
	}
	f.watching = true
	for uid, p := range f.pools {
		if p.stopWatch == nil {
			watching, stop := context.WithCancel(ctx)
			p.stopWatch = stop
			running.Go(func() { f.watch(watching, uid, p) })
		}
	}
	return time.Hour
}

// patienceLocked returns how long the agent waits for a controller.
func (f *Follower) patienceLocked() time.Duration {
	for _, p := range f.pools {
		if !p.complete && f.controller.Err() != nil {
			return minPatience
		}
	}
	return minPatience + time.Duration(len(f.cache.Nodes()))*f.patience
}

// watch keeps a pool as the datastore has it. A list of the datastore is never older than what a controller has sent.
func (f *Follower) watch(ctx context.Context, uid string, p *followedPool) {
	var pending []change
	whole := make([]int, buckets)
	for i := range whole {
		whole[i] = i
	}
	changed := func(old, updated datastore.Block) { pending = appendChanges(pending, old, updated) }
	f.cache.WatchBlocks(ctx, datastore.Selector{Pool: uid}, changed, func(batch datastore.Batch) {
		blocks := make([]Block, len(pending))
		for i, c := range pending {
			blocks[i] = c.Block
		}
		pending = nil
		f.mu.Lock()
		defer f.mu.Unlock()
		if ctx.Err() != nil {
			return
		}
		news := len(whole)+len(blocks) > 0 && batch.Err == nil
		if news {
			p.replace(whole, blocks...)
			whole, p.complete, p.revision = nil, true, batch.Revision
			if f.call != nil {
				f.call.outdated = true
			}
		}
		if news || batch.Err != nil || p.err != nil || !slices.Equal(p.invalid, batch.Invalid) {
			notify(f.changed)
		}
		if p.err = batch.Err; p.err == nil {
			p.invalid = batch.Invalid
		}
	})
}

func (p *followedPool) endWatch() {
	if p.stopWatch != nil {
		p.stopWatch()
		p.stopWatch, p.err = nil, nil
	}
}

// callControllers keeps a call while there are pools, and a controller that is up to date.
func (f *Follower) callControllers(ctx context.Context) {
	for delay := firstDelay; ctx.Err() == nil; {
		if changed := f.controller.Changed(); f.controller.Err() != nil {
			sleep(ctx, time.Hour, changed)
			delay = firstDelay
			continue
		}
		began := time.Now()
		calling, cancel := context.WithCancel(ctx)
		request := f.begin(cancel)
		if request == nil {
			cancel()
			sleep(ctx, time.Hour, f.reselected)
			continue
		}
		var guard sync.WaitGroup
		guard.Go(func() {
			defer cancel()
			for changed := f.controller.Changed(); calling.Err() == nil && f.controller.Err() == nil; {
				sleep(calling, time.Hour, changed)
				changed = f.controller.Changed()
			}
		})
		err := stream.Call(calling, f.controller, method, request, f.receive)
		cancel()
		guard.Wait()
		if f.end(err); time.Since(began) > maxDelay {
			delay = firstDelay
		}
		sleep(ctx, delay/2+rand.N(delay), f.reselected)
		delay = min(2*delay, maxDelay)
	}
}

// begin returns the request of a new call; nil if there are no pools.
func (f *Follower) begin(cancel context.CancelFunc) map[string]known {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.pools) == 0 {
		return nil
	}
	f.call = &call{cancel: cancel, incomplete: make(map[string]bool)}
	request := make(map[string]known)
	for uid, p := range f.pools {
		n := 1
		for size := p.view().size; n < buckets && n < size && 2*n*len(f.pools) <= maxChecksums; {
			n *= 2
		}
		k := known{Checksums: p.checksums(n)}
		if p.complete { // else nobody has seen its blocks
			k.Revision = p.revision
		}
		request[uid], f.call.incomplete[uid] = k, true
	}
	return request
}

func (f *Follower) end(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.call, f.err = nil, err
	notify(f.trigger)
}

// receive applies a message of the current call.
func (f *Follower) receive(m message) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.watching {
		f.log.Info("a controller sends the blocks of other nodes again")
		for _, p := range f.pools {
			p.endWatch()
		}
	}
	f.watching, f.waiting = false, time.Time{}
	p := f.pools[m.Pool]
	switch {
	case f.call.outdated:
		return errOutdated
	case p == nil || slices.ContainsFunc(m.Buckets, func(i int) bool { return i < 0 || i >= buckets }):
		return fmt.Errorf("a message about pool %q does not answer the request", m.Pool)
	}
	p.replace(m.Buckets, m.Blocks...)
	p.complete, p.revision, p.invalid = p.complete || m.Complete, m.Revision, nil
	for _, b := range m.Invalid {
		spec, _ := json.Marshal(map[string]string{"poolUID": m.Pool}) // strings have no errors
		o := datastore.Object{Kind: datastore.BlockKind, Meta: datastore.Meta{Name: b.Name}, Spec: spec}
		p.invalid = append(p.invalid, &datastore.InvalidObject{Object: o, Err: errors.New(b.Reason)})
	}
	if m.Complete {
		delete(f.call.incomplete, m.Pool)
	}
	if len(f.call.incomplete) > 0 {
		notify(f.trigger) // the rest may never come
	}
	notify(f.changed)
	return nil
}
