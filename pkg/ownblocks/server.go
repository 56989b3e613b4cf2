// Package ownblocks brings each agent the changes of its node's blocks through a controller.
//
// The API server has no index of blocks by node. It compares each change with the selector of each watch: 5 µs for a watch,
// so 25 ms for a change at 5,000 nodes. A controller has all blocks anyway, and finds the one agent at once.
//
// The agent's side is a datastore.Backend for its Cache, which sees an ordinary watch. Without a controller that is up to
// date, the watch goes on in the datastore from the same revision.
package ownblocks

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// Method sends the blocks of the calling node, and then their changes.
const Method stream.Method[request, message] = "own-blocks"

// request says which blocks of its node an agent wants.
type request struct {
	// Standby: those whose standby it is, instead of those that it holds.
	Standby bool `json:"standby,omitempty"`
}

func (q request) selector(node datastore.NodeID) datastore.Selector {
	if q.Standby {
		return datastore.Selector{Standby: node}
	}
	return datastore.Selector{Node: node}
}

// reader is a request of a node.
type reader struct {
	node datastore.NodeID
	request
}

// readersOf returns those that a block is for. One without a node stands for none.
func readersOf(b *datastore.Block) [2]reader {
	return [2]reader{{node: b.Node}, {b.Standby, request{Standby: true}}}
}

const (
	// chunkSize is the number of blocks and names in a message.
	chunkSize = 40
	// bookmarkInterval is how often an agent gets the revision although its blocks stay as they are. An API server lets
	// watches resume from the revisions of the last 75 seconds.
	bookmarkInterval = 30 * time.Second
)

// message has changes since the last one. The first ones of a call have all blocks.
type message struct {
	Blocks  []datastore.Object `json:"blocks,omitempty"`
	Deleted []string           `json:"deleted,omitempty"`
	// Revision is one at which the node had just these blocks; 0 if more changes follow at once.
	Revision int64 `json:"revision,omitempty"`
}

// server is a controller's side.
type server struct {
	cache *datastore.Cache
	// pending are the changes of the cache's current batch.
	pending []change

	mu       sync.Mutex
	revision int64
	// blocks has those of each reader that has some, by name.
	blocks map[reader]map[string]*datastore.Block
	// triggers wake the latest call of each reader.
	triggers map[reader]chan struct{}
}

// change is one of a block.
type change struct {
	name string
	// before are its readers before the change.
	before [2]reader
}

// Serve has a server answer agents with the blocks of a cache. Call it before the cache runs.
func Serve(agents *stream.Server, cache *datastore.Cache) {
	s := &server{cache: cache, blocks: make(map[reader]map[string]*datastore.Block), triggers: make(map[reader]chan struct{})}
	cache.FollowBlocks(datastore.Selector{}, func(old, updated datastore.Block) {
		s.pending = append(s.pending, change{cmp.Or(old.Name, updated.Name), readersOf(&old)})
	})
	cache.FollowBlockBatches(datastore.Selector{}, s.apply)
	stream.Handle(agents, Method, s.serve)
}

// apply stores the changes of a batch, and wakes the calls of their nodes.
func (s *server) apply(batch datastore.Batch) {
	if batch.Err != nil {
		return // package stream tells the agents
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.pending {
		for _, r := range c.before {
			if delete(s.blocks[r], c.name); len(s.blocks[r]) == 0 {
				delete(s.blocks, r)
			}
			notify(s.triggers[r])
		}
		b := s.cache.Block(c.name) // as it is at the end of the batch
		if b == nil {
			continue
		}
		for _, r := range readersOf(b) {
			if r.node == "" {
				continue
			}
			if s.blocks[r] == nil {
				s.blocks[r] = make(map[string]*datastore.Block)
			}
			s.blocks[r][b.Name] = b
			notify(s.triggers[r])
		}
	}
	s.pending, s.revision = nil, batch.Revision
}

// notify ignores a nil trigger.
func notify(trigger chan<- struct{}) {
	select {
	case trigger <- struct{}{}:
	default:
	}
}

// serve answers a call. It ends an earlier one of the node with the same request.
func (s *server) serve(ctx context.Context, node datastore.NodeID, q request, send func(message) error) error {
	r, trigger := reader{node, q}, make(chan struct{}, 1)
	s.mu.Lock()
	notify(s.triggers[r])
	s.triggers[r] = trigger
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.triggers[r] == trigger {
			delete(s.triggers, r)
		}
	}()
	sent, sentRevision := make(map[string]int64), int64(0)
	for {
		s.mu.Lock()
		changed, deleted := difference(sent, s.blocks[r], func(b *datastore.Block) int64 { return b.Revision })
		revision, replaced := s.revision, s.triggers[r] != trigger
		s.mu.Unlock()
		switch {
		case replaced:
			return errors.New("the node has called again")
		case revision == 0:
			return errors.New("the blocks have not been read yet")
		}
		for revision != sentRevision || len(changed)+len(deleted) > 0 {
			var m message
			for ; len(changed) > 0 && len(m.Blocks) < chunkSize; changed = changed[1:] {
				m.Blocks = append(m.Blocks, changed[0].Object())
			}
			n := min(len(deleted), chunkSize-len(m.Blocks))
			if m.Deleted, deleted = deleted[:n], deleted[n:]; len(changed)+len(deleted) == 0 {
				m.Revision, sentRevision = revision, revision
			}
			if err := send(m); err != nil {
				return err
			}
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-trigger:
		case <-time.After(bookmarkInterval):
		}
	}
}

// difference returns what has changed since known, and brings that up to date.
func difference[T any, V comparable](known map[string]V, now map[string]T, version func(T) V) (changed []T, deleted []string) {
	for name := range known {
		if _, exists := now[name]; !exists {
			deleted = append(deleted, name)
			delete(known, name)
		}
	}
	for name, o := range now {
		if known[name] != version(o) {
			changed, known[name] = append(changed, o), version(o)
		}
	}
	return changed, deleted
}
