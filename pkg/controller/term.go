package controller

import (
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// firstRetry and lastRetry limit the exponential backoff of an action that fails.
const firstRetry, lastRetry = time.Second, 30 * time.Second

// term is the time for which a process leads without a break.
type term struct {
	*Controller
	cache      *datastore.Cache
	kubernetes Kubernetes // nil on plain hosts

	// agents and blockCount are the numbers of nodes and of blocks at the last sync.
	agents, blockCount int
	// next is the earliest deadline that the last sync has set; zero for none.
	next     time.Time
	waits    memory[time.Time] // when each began
	written  memory[time.Time] // when a status was, by UID
	failures memory[failure]
	removals map[datastore.NodeID]*removal
	// challenges of the sessions of these nodes run beside the syncs.
	challenges errgroup.Group
	// registered are the nodes that had an endpoint at the last sync.
	registered map[datastore.NodeID]bool
	// servicesWritten is when the ServiceAddressSet was written last. warnedOfOmitted: an event says that it is full.
	servicesWritten time.Time
	warnedOfOmitted bool
}

// cluster is what the cache had at the start of a sync.
type cluster struct {
	pools    []datastore.Pool
	networks []datastore.Network
	nodes    []datastore.Node
	states   []datastore.NodeState
	blocks   []*datastore.Block
	// blocksOf has the blocks by the UID of their pool.
	blocksOf map[string][]*datastore.Block
	// invalid has the objects that cannot be decoded. The lists above may have an earlier version of them.
	invalid map[datastore.Kind]map[string]*datastore.InvalidObject
	// disabled has the pools that are not in use, by name.
	disabled map[string]datastore.Problem
	// hostnames has the names of nodes for people, if these are not their IDs.
	hostnames map[datastore.NodeID]string
}

// sync does all that is due.
func (t *term) sync(ctx context.Context) {
	status := t.cache.Status()
	if status.Err == nil && !status.Synced {
		status.Err = errStarting
	}
	t.setReady("the controller cannot read all objects of the datastore", status.Err)
	if t.next = (time.Time{}); !status.Synced {
		return
	}
	c := t.read(status.Invalid)
	t.agents, t.blockCount = len(c.nodes), len(c.blocks)
	t.syncServices(ctx, c)
	t.syncNetworks(ctx, c, t.syncPools(ctx, c))
	t.removeNodes(ctx, c)
	t.syncClaims(c)
	t.deleteReservations(ctx, c)
	t.deletePools(ctx, c)
	t.waits.sweep()
	t.written.sweep()
	t.failures.sweep()
}

func (t *term) read(invalid []*datastore.InvalidObject) *cluster {
	c := &cluster{pools: t.cache.Pools(), networks: t.cache.Networks(), nodes: t.cache.Nodes(),
		blocksOf: make(map[string][]*datastore.Block), invalid: make(map[datastore.Kind]map[string]*datastore.InvalidObject)}
	c.states, _ = t.cache.NodeStates(datastore.Selector{})
	c.blocks = t.cache.AllBlocks()
	for i, b := range c.blocks {
		// The names of blocks begin with that of their pool, so a pool mostly has one part of the list, which needs no copy.
		if own := c.blocksOf[b.Pool]; own == nil || &own[0] == &c.blocks[i-len(own)] {
			c.blocksOf[b.Pool] = c.blocks[i-len(own) : i+1 : i+1]
		} else {
			c.blocksOf[b.Pool] = append(own, b)
		}
	}
	for _, o := range invalid {
		if c.invalid[o.Kind] == nil {
			c.invalid[o.Kind] = make(map[string]*datastore.InvalidObject)
		}
		c.invalid[o.Kind][o.Name] = o
	}
	c.disabled, t.usable = datastore.CheckPools(c.pools, invalid...), make(map[string]ipam.Pool)
	for _, p := range c.pools {
		if loaded, err := p.IPAM(); err == nil && c.disabled[p.Name].Reason == "" {
			t.usable[p.UID] = loaded
		}
	}
	if t.kubernetes == nil { // else the ID is the name of the Node
		c.hostnames = hostnames(c.nodes)
	}
	return c
}

// wakeAt has a sync happen at a time at the latest. It ignores the zero time.
func (t *term) wakeAt(at time.Time) {
	if !at.IsZero() && (t.next.IsZero() || at.Before(t.next)) {
		t.next = at
	}
}

// isDue reports whether a time has come. If not, a sync happens then.
func (t *term) isDue(at time.Time) bool {
	if time.Now().Before(at) {
		t.wakeAt(at)
		return false
	}
	return true
}

// hasWaited reports whether each sync has asked for key since d ago.
func (t *term) hasWaited(key string, d time.Duration) bool {
	since := t.waits.get(key)
	if since.IsZero() {
		*since = time.Now()
	}
	return t.isDue(since.Add(d))
}

// failure is the last error of an action.
type failure struct {
	message string
	delay   time.Duration
	retryAt time.Time
}

// try calls f, unless the action has failed for this object a moment ago. It reports whether f has succeeded. If not, a sync
// happens when the next attempt is due.
func (t *term) try(ctx context.Context, action, object string, f func() error) bool {
	last := t.failures.get(action + " " + object)
	if ctx.Err() != nil || !t.isDue(last.retryAt) {
		return false
	}
	err := f()
	if t.report(ctx, action, object, err, &last.message); err == nil {
		*last = failure{}
		return true
	}
	last.delay = min(max(firstRetry, 2*last.delay), lastRetry)
	last.retryAt = time.Now().Add(last.delay)
	t.wakeAt(last.retryAt)
	return false
}

// report counts an action, and logs its error unless that is the last one, which it sets.
func (t *term) report(ctx context.Context, action, object string, err error, last *string) {
	switch {
	case err == nil:
		t.actions.WithLabelValues(action, "ok").Inc()
		*last = ""
	case errors.Is(err, datastore.ErrConflict), ctx.Err() != nil: // the cache is behind, or the term is over
	default:
		t.actions.WithLabelValues(action, "error").Inc()
		if *last != err.Error() {
			t.conf.Log.Warn("an action of the controller has failed", "action", action, "object", object, "err", err)
		}
		*last = err.Error()
	}
}

// memory keeps a value for each key for as long as each sync asks for it.
type memory[V any] struct{ before, now map[string]*V }

// get returns the value of a key, which is zero at first.
func (m *memory[V]) get(key string) *V {
	if m.now == nil {
		m.now = make(map[string]*V)
	}
	if m.now[key] == nil {
		if m.now[key] = m.before[key]; m.now[key] == nil {
			m.now[key] = new(V)
		}
	}
	return m.now[key]
}

// sweep ends a sync.
func (m *memory[V]) sweep() { m.before, m.now = m.now, nil }
