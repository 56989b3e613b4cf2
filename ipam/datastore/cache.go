package datastore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// firstDelay and maxDelay limit the exponential backoff.
const firstDelay, maxDelay = time.Second, 30 * time.Second

// Cache keeps copies of all pools and networks, and of selected nodes, blocks, states of nodes, BGP configurations,
// addresses of Services and controllers, updated by watches. The copies may be out of date. Callers must not modify them.
type Cache struct {
	backend  Backend
	pools    *collection[Pool]
	networks *collection[Network]

	mu          sync.Mutex
	nodes       selection[Node]
	blocks      selection[Block]
	nodeStates  selection[NodeState]
	bgp         selection[BGPConfiguration]
	services    selection[ServiceAddressSet]
	controllers selection[ControllerSet]
	ctx         context.Context // of Run; nil while it does not run
	running     sync.WaitGroup
	subscribers []subscriber
}

type subscriber struct {
	trigger chan struct{}
	all     bool // see SubscribeAll
}

// NewCache returns a cache that is empty until Run is called.
func NewCache(b Backend) *Cache {
	c := &Cache{backend: b}
	c.pools, c.networks, c.nodes = newCollection(c, pools, Selector{}), newCollection(c, networks, Selector{}), newSelection(c, nodes)
	c.blocks, c.nodeStates, c.bgp = newSelection(c, blocks), newSelection(c, nodeStates), newSelection(c, bgpConfigurations)
	c.services, c.controllers = newSelection(c, serviceAddressSets), newSelection(c, controllerSets)
	c.SelectNodes(Selector{})
	return c
}

// Run updates the cache until ctx ends.
func (c *Cache) Run(ctx context.Context) error {
	c.mu.Lock()
	c.ctx = ctx
	c.running.Go(func() { c.pools.listAndWatch(ctx) })
	c.running.Go(func() { c.networks.listAndWatch(ctx) })
	c.nodes.startLocked()
	c.blocks.startLocked()
	c.nodeStates.startLocked()
	c.bgp.startLocked()
	c.services.startLocked()
	c.controllers.startLocked()
	c.mu.Unlock()
	<-ctx.Done()
	c.mu.Lock()
	c.ctx = nil // selections start nothing from here on
	c.mu.Unlock()
	c.running.Wait()
	return context.Cause(ctx)
}

// Pools returns all pools, sorted by name.
func (c *Cache) Pools() []Pool { return c.pools.all() }

// Networks returns all networks, sorted by name.
func (c *Cache) Networks() []Network { return c.networks.all() }

// SelectNodes sets the nodes that the cache keeps. The default is all.
func (c *Cache) SelectNodes(s Selector) { c.nodes.set("", []Selector{s}) }

// Nodes returns the selected nodes, sorted by name; nil until they have been listed.
func (c *Cache) Nodes() []Node {
	c.mu.Lock()
	s := c.nodes.byUser[""][0]
	c.mu.Unlock()
	all, _ := c.nodes.get(s)
	return all
}

// SelectBlocks sets the selectors of the blocks that the cache keeps for a user, such as a task.
func (c *Cache) SelectBlocks(user string, selectors ...Selector) { c.blocks.set(user, selectors) }

// Blocks returns the blocks of a selector that was passed to SelectBlocks, sorted by name. ok is false until the first
// list is complete.
func (c *Cache) Blocks(s Selector) (all []Block, ok bool) { return c.blocks.get(s) }

// AllBlocks returns all blocks, sorted by name, if all are selected; else nil. They are the cache's own, as with Block: copies of
// 150,000 take 50 MB.
func (c *Cache) AllBlocks() []*Block { return c.blocks.collection(Selector{}).own() }

// Block returns the block of a name if all are selected; else, or if there is none, nil. It is the cache's own copy, so it takes
// no memory to keep.
func (c *Cache) Block(name string) *Block { return c.blocks.collection(Selector{}).named(name) }

// FollowBlocks has the cache keep the blocks of a selector for good, and call f with each change of one, in order. old is zero for a new
// block, and updated for one that was deleted. f first gets the blocks that the cache has already. It must not call the cache.
func (c *Cache) FollowBlocks(s Selector, f func(old, updated Block)) {
	c.blocks.set(fmt.Sprint("follow ", s), []Selector{s})
	c.blocks.collection(s).follow(f)
}

// Batch is the state of some objects after a list, an error, or a response of a watch, of which all changes have been reported.
type Batch struct {
	// Revision of the datastore at which the objects were as they are now. It means nothing with an Err.
	Revision int64
	// Err and Invalid are as in CacheStatus. Invalid is sorted by name.
	Err     error
	Invalid []*InvalidObject
}

// FollowBlockBatches has the cache call f at the end of each batch of a selector of FollowBlocks, in the goroutine that has
// reported its changes. Call it before Run.
func (c *Cache) FollowBlockBatches(s Selector, f func(Batch)) {
	all := c.blocks.collection(s)
	all.batchFollowers = append(all.batchFollowers, f)
}

// WatchBlocks is FollowBlocks and FollowBlockBatches with a list and a watch of their own, which last until ctx ends. They do not count
// in the status of the cache.
func (c *Cache) WatchBlocks(ctx context.Context, s Selector, changed func(old, updated Block), ended func(Batch)) {
	all := newCollection(&Cache{backend: c.backend}, blocks, s)
	all.followers, all.batchFollowers = append(all.followers, changed), append(all.batchFollowers, ended)
	all.listAndWatch(ctx)
}

// SelectNodeStates is SelectBlocks for the states of nodes. An agent selects its own by name.
func (c *Cache) SelectNodeStates(user string, selectors ...Selector) {
	c.nodeStates.set(user, selectors)
}

// NodeStates is Blocks for the states of nodes.
func (c *Cache) NodeStates(s Selector) (all []NodeState, ok bool) { return c.nodeStates.get(s) }

// NodeState returns the state of a node if all are selected; else, or if it has none, the zero value.
func (c *Cache) NodeState(id NodeID) NodeState {
	return valueOf(c.nodeStates.collection(Selector{}).named(string(id)))
}

// SelectBGPConfigurations has the cache keep all BGP configurations, which only agents need.
func (c *Cache) SelectBGPConfigurations() { c.bgp.set("", []Selector{{}}) }

// BGPConfigurations returns them, sorted by name; nil until the first list is complete.
func (c *Cache) BGPConfigurations() []BGPConfiguration {
	all, _ := c.bgp.get(Selector{})
	return all
}

// SelectServiceAddresses has the cache keep the ServiceAddressSet.
func (c *Cache) SelectServiceAddresses() {
	c.services.set("", []Selector{{Name: v1alpha1.ServiceAddressSetName}})
}

// ServiceAddresses returns the ServiceAddressSet; nil if there is none, or it has not been read.
func (c *Cache) ServiceAddresses() *ServiceAddressSet {
	if all, _ := c.services.get(Selector{Name: v1alpha1.ServiceAddressSetName}); len(all) > 0 {
		return &all[0]
	}
	return nil
}

// SelectControllers has the cache keep the ControllerSet.
func (c *Cache) SelectControllers() {
	c.controllers.set("", []Selector{{Name: v1alpha1.ControllerSetName}})
}

// Controllers returns those of the ControllerSet; nil if there is none, or it has not been read.
func (c *Cache) Controllers() []Controller {
	if all, _ := c.controllers.get(Selector{Name: v1alpha1.ControllerSetName}); len(all) > 0 {
		return all[0].Controllers
	}
	return nil
}

// selection has a collection for each selector that a user of the cache has set. Cache.mu protects it.
type selection[T interface{ meta() Meta }] struct {
	cache       *Cache
	converter   converter[T]
	byUser      map[string][]Selector
	collections map[Selector]*collection[T]
	stop        map[Selector]context.CancelFunc
}

func newSelection[T interface{ meta() Meta }](c *Cache, k converter[T]) selection[T] {
	return selection[T]{c, k, make(map[string][]Selector), make(map[Selector]*collection[T]), make(map[Selector]context.CancelFunc)}
}

func (s selection[T]) set(user string, selectors []Selector) {
	s.cache.mu.Lock()
	defer s.cache.mu.Unlock()
	if slices.Equal(s.byUser[user], selectors) {
		return
	}
	s.byUser[user] = selectors
	all := slices.Concat(slices.Collect(maps.Values(s.byUser))...)
	for selector := range s.collections {
		if slices.Contains(all, selector) {
			continue
		}
		if stop := s.stop[selector]; stop != nil {
			stop()
		}
		delete(s.stop, selector)
		delete(s.collections, selector)
	}
	for _, selector := range selectors {
		if s.collections[selector] == nil {
			s.collections[selector] = newCollection(s.cache, s.converter, selector)
		}
	}
	s.startLocked()
}

// startLocked starts the watches that do not run yet, if the cache runs.
func (s selection[T]) startLocked() {
	for selector, c := range s.collections {
		if s.cache.ctx != nil && s.stop[selector] == nil {
			var ctx context.Context
			ctx, s.stop[selector] = context.WithCancel(s.cache.ctx)
			s.cache.running.Go(func() { c.listAndWatch(ctx) })
		}
	}
}

// collection returns nil if no user has set the selector.
func (s selection[T]) collection(selector Selector) *collection[T] {
	s.cache.mu.Lock()
	defer s.cache.mu.Unlock()
	return s.collections[selector]
}

func (s selection[T]) get(selector Selector) (all []T, ok bool) {
	c := s.collection(selector)
	if c == nil || !c.state().listed {
		return nil, false
	}
	return c.all(), true
}

func (s selection[T]) statesLocked() (all []state) {
	for _, c := range s.collections {
		all = append(all, c.state())
	}
	return all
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
	states := slices.Concat([]state{c.pools.state(), c.networks.state()}, c.nodes.statesLocked(), c.blocks.statesLocked(),
		c.nodeStates.statesLocked(), c.bgp.statesLocked(), c.services.statesLocked(), c.controllers.statesLocked())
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
// may be combined in one value. Some changes send none, because all nodes would wake up for them: that of the status of a
// pool or a network, but for its VNI, and that of InUse of a block, unless the block is selected by its node.
func (c *Cache) Subscribe() <-chan struct{} { return c.subscribe(false) }

// SubscribeAll is Subscribe for every change. It is for the controller.
func (c *Cache) SubscribeAll() <-chan struct{} { return c.subscribe(true) }

func (c *Cache) subscribe(all bool) <-chan struct{} {
	trigger := make(chan struct{}, 1)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.subscribers = append(c.subscribers, subscriber{trigger, all})
	return trigger
}

// notify reports a change. One that is not significant is only for SubscribeAll.
func (c *Cache) notify(significant bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.subscribers {
		if !significant && !s.all {
			continue
		}
		select {
		case s.trigger <- struct{}{}:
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
	objects map[string]*T   // which do not change
	sorted  []*T            // nil after a list
	copies  []T             // of sorted; nil until all is called for it
	stale   map[string]bool // the names whose objects have changed since sorted was made
	invalid map[string]*InvalidObject
	listed  bool
	err     error // of the last list, or attempt to resume
	// followers get each change.
	followers      []func(old, updated T)
	batchFollowers []func(Batch)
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

// named returns nil if there is no such object, or c is nil.
func (c *collection[T]) named(name string) *T {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.objects[name]
}

func (c *collection[T]) follow(f func(old, updated T)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.followers = append(c.followers, f)
	for _, o := range c.objects {
		f(*new(T), *o)
	}
}

// reportLocked passes two versions of an object to the followers, if they differ.
func (c *collection[T]) reportLocked(before, after *T) {
	if old, updated := valueOf(before), valueOf(after); old.meta() != updated.meta() {
		for _, f := range c.followers {
			f(old, updated)
		}
	}
}

// endBatch tells the followers that the objects are those of a revision.
func (c *collection[T]) endBatch(revision int64) {
	for _, f := range c.batchFollowers {
		s := c.state()
		slices.SortFunc(s.invalid, func(a, b *InvalidObject) int { return strings.Compare(a.Name, b.Name) })
		f(Batch{revision, s.err, s.invalid})
	}
}

// all returns copies of the objects, sorted by name. It returns the same slice until they change.
func (c *collection[T]) all() []T {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sortLocked(); c.copies == nil {
		c.copies = make([]T, len(c.sorted))
		for i, o := range c.sorted {
			c.copies[i] = *o
		}
	}
	return c.copies
}

// own is all without copies. It returns nil if c is nil.
func (c *collection[T]) own() []*T {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sortLocked()
	return c.sorted
}

// sortLocked brings sorted up to date. Callers have the old slice, so it makes a new one.
func (c *collection[T]) sortLocked() {
	if c.sorted != nil && len(c.stale) == 0 {
		return
	}
	// Only the names that have changed are sorted: all of 150,000 blocks take 0.3 s.
	names := maps.Keys(c.stale)
	if c.sorted == nil {
		names = maps.Keys(c.objects)
	}
	next, rest := make([]*T, 0, len(c.objects)), c.sorted
	for _, name := range slices.Sorted(names) {
		i, found := slices.BinarySearchFunc(rest, name, func(o *T, name string) int { return strings.Compare((*o).meta().Name, name) })
		if next, rest = append(next, rest[:i]...), rest[i:]; found {
			rest = rest[1:]
		}
		if o, exists := c.objects[name]; exists {
			next = append(next, o)
		}
	}
	c.sorted, c.copies, c.stale = slices.Clip(append(next, rest...)), nil, make(map[string]bool)
}

// listAndWatch lists the objects and watches them, until ctx ends. A watch that was only interrupted resumes.
func (c *collection[T]) listAndWatch(ctx context.Context) {
	var revision int64
	var resume bool
	for delay := firstDelay; ; delay = min(2*delay, maxDelay) {
		began := time.Now()
		var err error
		if resume {
			resume, err = c.canResume(ctx, revision)
		}
		var l List
		if !resume {
			l, err = c.cache.backend.List(ctx, c.kind, c.selector)
			revision = l.Revision
		}
		if ctx.Err() != nil {
			return
		}
		if resume {
			c.setErr(err)
		} else {
			c.replace(l, err)
			c.cache.notify(true)
		}
		c.endBatch(revision)
		if err == nil {
			opened := time.Now()
			err = c.watch(ctx, &revision)
			// If watches fail at once, only lists keep the objects up to date.
			resume = errors.Is(err, ErrInterrupted) && (!resume || time.Since(opened) > firstDelay)
		}
		if time.Since(began) > maxDelay {
			delay = firstDelay
		}
		if !c.state().listed { // a node that boots waits for it
			delay = min(delay, SessionTTL)
		}
		// A random delay, so that the agents do not reconnect at the same time.
		if !sleep(ctx, rand.N(delay)) {
			return
		}
	}
}

// canResume reports whether a watch can go on from a revision. It cannot if the datastore was restored from a backup: the
// revision of the datastore is lower then, or the object that changed last is not as it was. With an error, it is true.
func (c *collection[T]) canResume(ctx context.Context, revision int64) (bool, error) {
	var newest Meta
	c.mu.Lock()
	for _, o := range c.objects {
		if m := (*o).meta(); m.Revision > newest.Revision {
			newest = m
		}
	}
	c.mu.Unlock()
	// A list of one name is cheap, and has the revision also if there is no such object.
	l, err := c.cache.backend.List(ctx, c.kind, Selector{Name: cmp.Or(newest.Name, "none")})
	return err != nil || l.Revision >= revision && (newest.Name == "" || len(l.Objects) == 1 && l.Objects[0].Meta == newest), err
}

// watch applies the changes after a revision, which it advances, until the watch fails.
func (c *collection[T]) watch(ctx context.Context, revision *int64) error {
	return c.cache.backend.Watch(ctx, c.kind, c.selector, *revision, func(events []Event, upTo int64) error {
		if *revision = upTo; len(events) > 0 {
			c.cache.notify(c.apply(events))
		}
		c.endBatch(upTo)
		return nil
	})
}

// setErr stores why a watch cannot resume yet; nil if it can.
func (c *collection[T]) setErr(err error) {
	c.mu.Lock()
	before := c.err
	c.err = err
	c.mu.Unlock()
	if before != nil || err != nil {
		c.cache.notify(true)
	}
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
	c.objects, c.invalid, c.sorted, c.listed = make(map[string]*T, len(l.Objects)), make(map[string]*InvalidObject), nil, true
	for _, o := range l.Objects {
		c.setLocked(o, before)
		c.reportLocked(before[o.Name], c.objects[o.Name])
		delete(before, o.Name)
	}
	for _, old := range before {
		c.reportLocked(old, nil)
	}
}

// apply stores changed objects. changed is false if nothing has changed that subscribers wait for.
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
		c.reportLocked(old, current)
		changed = changed || c.selector.Node != "" || c.selector.Standby != "" || existed != exists || invalid != len(c.invalid) ||
			!reflect.DeepEqual(significant(valueOf(old)), significant(valueOf(current)))
		if c.sorted != nil {
			c.stale[e.Name] = true
		}
	}
	return changed
}

// significant returns an object without the fields that change with the containers of any node.
func significant(o any) any {
	switch o := o.(type) {
	case Pool:
		o.Revision, o.Status = 0, v1alpha1.IPPoolStatus{}
		return o
	case Network:
		o.Revision, o.Status = 0, v1alpha1.NetworkStatus{VNI: v1alpha1.VNI(o.VNI())}
		return o
	case Block:
		o.Revision, o.Generation, o.InUse = 0, 0, false
		return o
	case Node:
		o.Revision = 0
		return o
	}
	return o
}

// setLocked stores one object. If it is invalid, setLocked keeps the version in before.
func (c *collection[T]) setLocked(o Object, before map[string]*T) {
	v, err := c.read(o)
	delete(c.invalid, o.Name)
	var invalid *InvalidObject
	if errors.As(err, &invalid) {
		c.invalid[o.Name] = invalid
		if v = valueOf(before[o.Name]); v.meta().UID != o.UID {
			delete(c.objects, o.Name)
			return
		}
	}
	c.objects[o.Name] = &v
}

// valueOf returns the zero value for nil.
func valueOf[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}
