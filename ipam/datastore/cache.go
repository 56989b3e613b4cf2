package datastore

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"sync"
	"time"
)

// firstDelay and maxDelay limit the exponential backoff.
const firstDelay, maxDelay = time.Second, 30 * time.Second

// Cache keeps copies of pools, networks, nodes and selected blocks, updated by watches. The copies may be out of
// date. Callers must not modify them.
type Cache struct {
	backend  Backend
	pools    *collection[Pool]
	networks *collection[Network]
	nodes    *collection[Node]

	mu          sync.Mutex
	selected    map[string][]Selector // by user
	blocks      map[Selector]*collection[Block]
	stop        map[Selector]context.CancelFunc
	ctx         context.Context // of Run; nil while it does not run
	running     sync.WaitGroup
	subscribers []chan struct{}
}

// NewCache returns a cache that is empty until Run is called.
func NewCache(b Backend) *Cache {
	c := &Cache{backend: b, selected: make(map[string][]Selector), blocks: make(map[Selector]*collection[Block]), stop: make(map[Selector]context.CancelFunc)}
	c.pools, c.networks, c.nodes = newCollection(c, pools, Selector{}), newCollection(c, networks, Selector{}), newCollection(c, nodes, Selector{})
	return c
}

// Run updates the cache until ctx ends.
func (c *Cache) Run(ctx context.Context) error {
	c.mu.Lock()
	c.ctx = ctx
	c.running.Go(func() { c.pools.listAndWatch(ctx) })
	c.running.Go(func() { c.networks.listAndWatch(ctx) })
	c.running.Go(func() { c.nodes.listAndWatch(ctx) })
	for s, blocks := range c.blocks {
		c.startLocked(s, blocks)
	}
	c.mu.Unlock()
	<-ctx.Done()
	c.mu.Lock()
	c.ctx = nil // SelectBlocks starts nothing from here on
	c.mu.Unlock()
	c.running.Wait()
	return context.Cause(ctx)
}

// SelectBlocks sets the selectors of the blocks that the cache keeps for a user, such as a task.
func (c *Cache) SelectBlocks(user string, selectors ...Selector) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if slices.Equal(c.selected[user], selectors) {
		return
	}
	c.selected[user] = selectors
	all := slices.Concat(slices.Collect(maps.Values(c.selected))...)
	for s := range c.blocks {
		if slices.Contains(all, s) {
			continue
		}
		if stop := c.stop[s]; stop != nil {
			stop()
		}
		delete(c.stop, s)
		delete(c.blocks, s)
	}
	for _, s := range selectors {
		if c.blocks[s] == nil {
			c.blocks[s] = newCollection(c, blocks, s)
			c.startLocked(s, c.blocks[s])
		}
	}
}

func (c *Cache) startLocked(s Selector, blocks *collection[Block]) {
	if c.ctx == nil {
		return
	}
	var ctx context.Context
	ctx, c.stop[s] = context.WithCancel(c.ctx)
	c.running.Go(func() { blocks.listAndWatch(ctx) })
}

// Pools returns all pools, sorted by name.
func (c *Cache) Pools() []Pool { return c.pools.all() }

// Networks returns all networks, sorted by name.
func (c *Cache) Networks() []Network { return c.networks.all() }

// Nodes returns all nodes, sorted by name.
func (c *Cache) Nodes() []Node { return c.nodes.all() }

// Blocks returns the blocks of a selector that was passed to SelectBlocks, sorted by name. ok is false until the first
// list is complete.
func (c *Cache) Blocks(s Selector) (all []Block, ok bool) {
	c.mu.Lock()
	blocks := c.blocks[s]
	c.mu.Unlock()
	if blocks == nil || !blocks.state().listed {
		return nil, false
	}
	return blocks.all(), true
}

// CacheStatus describes whether a cache is complete and up to date.
type CacheStatus struct {
	// Synced: the first lists of all objects are complete.
	Synced bool
	// Err is why the objects could not be read; nil while the cache is connected.
	Err error
	// Invalid are the objects that cannot be decoded. The cache keeps their last valid version, if there was one.
	Invalid []*InvalidObject
}

// Status returns the status of the cache.
func (c *Cache) Status() CacheStatus {
	c.mu.Lock()
	states := []state{c.pools.state(), c.networks.state(), c.nodes.state()}
	for _, blocks := range c.blocks {
		states = append(states, blocks.state())
	}
	c.mu.Unlock()
	out := CacheStatus{Synced: true}
	for _, s := range states {
		out.Synced = out.Synced && s.listed
		out.Invalid = append(out.Invalid, s.invalid...)
		if out.Err == nil {
			out.Err = s.err
		}
	}
	return out
}

// Subscribe returns a channel that receives a value after objects or the status of the cache have changed. Several changes
// may be combined in one value. A change of a pool's status or of InUse of a block sends none, because all nodes would wake up for it.
// Every change of the blocks that are selected by their node does.
func (c *Cache) Subscribe() <-chan struct{} {
	trigger := make(chan struct{}, 1)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.subscribers = append(c.subscribers, trigger)
	return trigger
}

func (c *Cache) notify() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, trigger := range c.subscribers {
		select {
		case trigger <- struct{}{}:
		default:
		}
	}
}

// collection has the objects of a kind that match a selector.
type collection[T interface{ meta() Meta }] struct {
	converter[T]
	cache    *Cache
	selector Selector

	mu      sync.Mutex
	objects map[string]T
	sorted  []T // nil after a change
	invalid map[string]*InvalidObject
	listed  bool
	err     error // of the last list
}

type state struct {
	listed  bool
	err     error
	invalid []*InvalidObject
}

func newCollection[T interface{ meta() Meta }](c *Cache, k converter[T], s Selector) *collection[T] {
	return &collection[T]{converter: k, cache: c, selector: s}
}

func (c *collection[T]) state() state {
	c.mu.Lock()
	defer c.mu.Unlock()
	return state{listed: c.listed, err: c.err, invalid: slices.Collect(maps.Values(c.invalid))}
}

func (c *collection[T]) all() []T {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sorted == nil {
		c.sorted = make([]T, 0, len(c.objects))
		for _, name := range slices.Sorted(maps.Keys(c.objects)) {
			c.sorted = append(c.sorted, c.objects[name])
		}
	}
	return slices.Clip(c.sorted)
}

// listAndWatch lists the objects and watches them, until ctx ends.
func (c *collection[T]) listAndWatch(ctx context.Context) {
	for delay := firstDelay; ; delay = min(2*delay, maxDelay) {
		began := time.Now()
		l, err := c.cache.backend.List(ctx, c.kind, c.selector)
		if ctx.Err() != nil {
			return
		}
		c.replace(l, err)
		c.cache.notify()
		if err == nil {
			c.watch(ctx, l.Revision)
		}
		if time.Since(began) > maxDelay {
			delay = firstDelay
		}
		// A random delay, so that the agents do not reconnect at the same time.
		if !sleep(ctx, rand.N(delay)) {
			return
		}
	}
}

// watch applies changes until the objects must be listed again.
func (c *collection[T]) watch(ctx context.Context, revision int64) {
	_ = c.cache.backend.Watch(ctx, c.kind, c.selector, revision, func(events []Event, _ int64) error {
		if c.apply(events) {
			c.cache.notify()
		}
		return nil
	})
}

// sleep returns false if ctx ends before.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}

// replace stores the result of a list: the objects, or the error.
func (c *collection[T]) replace(l List, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err = err; err != nil {
		return
	}
	before := c.objects
	c.objects, c.invalid, c.sorted, c.listed = make(map[string]T, len(l.Objects)), make(map[string]*InvalidObject), nil, true
	for _, o := range l.Objects {
		c.setLocked(o, before)
	}
}

// apply stores changed objects. changed is false if only revisions, statuses or InUse differ: the revision of a Kubernetes Node
// changes every few minutes, and the others with the containers of any node.
func (c *collection[T]) apply(events []Event) (changed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range events {
		old, existed := c.objects[e.Name]
		invalid := len(c.invalid)
		if e.Deleted {
			delete(c.objects, e.Name)
			delete(c.invalid, e.Name)
		} else {
			c.setLocked(e.Object, c.objects)
		}
		current, exists := c.objects[e.Name]
		if b, ok := any(&old).(*Block); ok {
			b.InUse = any(current).(Block).InUse
		}
		before, after := c.encode(old), c.encode(current)
		before.Revision, before.Status = after.Revision, after.Status
		changed = changed || c.selector.Node != "" || existed != exists || invalid != len(c.invalid) || !reflect.DeepEqual(before, after)
		c.sorted = nil
	}
	return changed
}

// setLocked stores one object. If it is invalid, setLocked keeps the version in before.
func (c *collection[T]) setLocked(o Object, before map[string]T) {
	v, err := c.read(o)
	delete(c.invalid, o.Name)
	var invalid *InvalidObject
	if errors.As(err, &invalid) {
		c.invalid[o.Name] = invalid
		if v = before[o.Name]; v.meta().UID != o.UID {
			delete(c.objects, o.Name)
			return
		}
	}
	c.objects[o.Name] = v
}
