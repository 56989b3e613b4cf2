package poolblocks

import (
	"context"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/stream"
)

const (
	// method has a request with all pools that the agent follows, by UID.
	method stream.Method[map[string]known, message] = "blocks"
	// maxPools limits the memory that a call takes. An agent with more pools watches the datastore.
	maxPools = 256
	// chunkSize is the number of blocks from which a message is sent, and maxInvalid limits its invalid ones.
	chunkSize, maxInvalid = 200, 16
	// pausePerCall, times the number of calls, is the shortest time between two messages with changes: 1 s with 5,000 agents.
	// So a controller sends at most 5,000 of them a second for a pool, however many blocks change.
	pausePerCall = 200 * time.Microsecond
)

var (
	errBehind = errors.New("it has not yet seen all changes of blocks that this node has seen")
	errSlow   = errors.New("this node has not read the changes of blocks in time")
)

// known is what an agent has of a pool.
type known struct {
	// Revision is one that no change that the agent has seen is after.
	Revision int64 `json:"revision,omitempty"`
	// Checksums are those of set.checksums, at least one.
	Checksums []uint64 `json:"checksums"`
}

// message is news of one pool.
type message struct {
	Pool string `json:"pool"`
	// Revision is the new known.Revision.
	Revision int64 `json:"revision"`
	// Buckets have no other blocks than Blocks. Without them, Blocks are single changes.
	Buckets []int   `json:"buckets,omitempty"`
	Blocks  []Block `json:"blocks,omitempty"`
	// Complete: all buckets that differed have been sent.
	Complete bool           `json:"complete,omitempty"`
	Invalid  []invalidBlock `json:"invalid,omitempty"`
}

// invalidBlock is one that cannot be decoded.
type invalidBlock struct {
	Name   string `json:"name"`
	Reason string `json:"reason"`
}

// server is a controller's side; see the package comment.
type server struct {
	calls atomic.Int64
	// pending are the changes of the cache's current batch.
	pending []change

	mu       sync.RWMutex
	listed   bool
	revision int64
	pools    map[string]*servedPool
}

// servedPool is a pool that has blocks, or that an agent follows.
type servedPool struct {
	set
	invalid  []invalidBlock
	triggers map[chan struct{}]bool
}

// Serve has a server answer agents with the blocks of a cache. Call it before the cache runs.
func Serve(agents *stream.Server, cache *datastore.Cache) {
	stream.Handle(agents, method, newServer(cache).serve)
}

func newServer(cache *datastore.Cache) *server {
	s := &server{pools: make(map[string]*servedPool)}
	cache.FollowBlocks(datastore.Selector{}, func(old, updated datastore.Block) { s.pending = appendChanges(s.pending, old, updated) })
	cache.FollowBlockBatches(datastore.Selector{}, s.apply)
	return s
}

// apply stores the changes of a batch, and wakes the calls for their pools.
func (s *server) apply(batch datastore.Batch) {
	if batch.Err != nil {
		return // package stream tells the agents
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	changed, invalid := make(map[string]bool), make(map[string][]invalidBlock)
	for _, c := range s.pending {
		s.poolLocked(c.pool).replace(nil, c.Block)
		changed[c.pool] = true
	}
	s.pending, s.listed, s.revision = nil, true, batch.Revision
	for _, o := range batch.Invalid {
		if uid := o.Index().Pool; len(invalid[uid]) < maxInvalid {
			s.poolLocked(uid)
			invalid[uid] = append(invalid[uid], invalidBlock{o.Name, o.Err.Error()})
		}
	}
	for uid, p := range s.pools {
		if !changed[uid] && slices.Equal(p.invalid, invalid[uid]) {
			continue
		}
		p.invalid = invalid[uid]
		for trigger := range p.triggers {
			notify(trigger)
		}
		s.forgetLocked(uid)
	}
}

func (s *server) poolLocked(uid string) *servedPool {
	if s.pools[uid] == nil {
		s.pools[uid] = &servedPool{triggers: make(map[chan struct{}]bool)}
	}
	return s.pools[uid]
}

// forgetLocked deletes a pool if it is not needed.
func (s *server) forgetLocked(uid string) {
	if p := s.pools[uid]; p.view().size == 0 && len(p.invalid) == 0 && len(p.triggers) == 0 {
		delete(s.pools, uid)
	}
}

// subscription is the state of a call for one pool.
type subscription struct {
	uid  string
	pool *servedPool
	// known is from the request. When the checksums have been compared, sent says how far the agent has the changes, and
	// differing has a bit for each bucket that it has yet to get.
	known
	sent      View
	differing big.Int
	// complete and invalid are those of the last message.
	complete bool
	invalid  []invalidBlock
}

// serve answers a call. Any node may have the blocks of any pool, as it may in the API server.
func (s *server) serve(ctx context.Context, _ datastore.NodeID, request map[string]known, send func(message) error) error {
	trigger := make(chan struct{}, 1)
	all, err := s.subscribe(request, trigger)
	if err != nil {
		return err
	}
	defer s.unsubscribe(all, trigger)
	for {
		// An agent stops its own watch at the first message, so a refusal has to come before it.
		for _, sub := range all {
			if err := s.compare(sub); err != nil {
				return err
			}
		}
		for _, sub := range all {
			if err := s.sendNews(sub, send); err != nil {
				return err
			}
		}
		sleep(ctx, time.Duration(s.calls.Load())*pausePerCall, nil)
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-trigger:
		}
	}
}

func (s *server) subscribe(request map[string]known, trigger chan struct{}) (all []*subscription, err error) {
	if len(request) > maxPools {
		return nil, fmt.Errorf("a node gets the blocks of %d pools at most, not of %d", maxPools, len(request))
	}
	for uid, k := range request {
		if len(k.Checksums) == 0 || len(k.Checksums) > buckets {
			return nil, fmt.Errorf("pool %q has %d checksums", uid, len(k.Checksums))
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.listed {
		return nil, errBehind
	}
	for uid, k := range request {
		p := s.poolLocked(uid)
		p.triggers[trigger] = true
		all = append(all, &subscription{uid: uid, pool: p, known: k})
	}
	s.calls.Add(1)
	return all, nil
}

func (s *server) unsubscribe(all []*subscription, trigger chan struct{}) {
	s.calls.Add(-1)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, sub := range all {
		delete(sub.pool.triggers, trigger)
		s.forgetLocked(sub.uid)
	}
}

// compare finds the buckets that the agent needs, once. A replica that is behind the agent must not send any. It may only
// seem to be: the revision of a list counts all kinds of objects, and that of a watch grows with its next event. So it keeps
// the call while it has the same blocks, and compares again at their next change.
func (s *server) compare(sub *subscription) error {
	if sub.Checksums == nil {
		return nil
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	n := len(sub.Checksums)
	sums := sub.pool.checksums(n)
	if s.revision < sub.Revision {
		if !slices.Equal(sums, sub.Checksums) {
			return errBehind
		}
		return nil
	}
	for i := range buckets {
		if sums[i%n] != sub.Checksums[i%n] {
			sub.differing.SetBit(&sub.differing, i, 1)
		}
	}
	sub.sent, sub.Checksums = sub.pool.view(), nil
	return nil
}

func (s *server) sendNews(sub *subscription, send func(message) error) error {
	for {
		m, err := s.next(sub)
		if m == nil {
			return err
		}
		if err := send(*m); err != nil {
			return err
		}
	}
}

// next returns the next message of a subscription; nil if the agent is up to date.
func (s *server) next(sub *subscription) (*message, error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	m := &message{Pool: sub.uid, Revision: s.revision, Invalid: sub.pool.invalid}
	switch {
	case sub.Checksums != nil:
		m.Revision = sub.Revision
	case sub.differing.Sign() > 0:
		for sub.differing.Sign() > 0 && len(m.Blocks) < chunkSize {
			i := int(sub.differing.TrailingZeroBits())
			sub.differing.SetBit(&sub.differing, i, 0)
			m.Buckets, m.Blocks = append(m.Buckets, i), sub.pool.appendBucket(m.Blocks, i)
		}
	default:
		until := sub.pool.view()
		until.changes = min(until.changes, sub.sent.changes+chunkSize)
		var ok bool
		if m.Blocks, ok = until.Since(sub.sent); !ok {
			return nil, errSlow
		}
		sub.sent = until
	}
	m.Complete = sub.differing.Sign() == 0
	if len(m.Buckets)+len(m.Blocks) == 0 && sub.complete && slices.Equal(sub.invalid, m.Invalid) {
		return nil, nil
	}
	sub.complete, sub.invalid = m.Complete, m.Invalid
	return m, nil
}

func notify(trigger chan<- struct{}) {
	select {
	case trigger <- struct{}{}:
	default:
	}
}

// sleep returns when ctx ends, the time is over, or trigger has a value.
func sleep(ctx context.Context, d time.Duration, trigger <-chan struct{}) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	case <-trigger:
	}
}
