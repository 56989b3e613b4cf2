package state

import (
	"context"
	"log/slog"
	"net/netip"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// Config of a Store. Ledger and Log are required.
type Config struct {
	// Ledger of this node. The Store notices all that is written through it.
	Ledger *ledger.Ledger
	Log    *slog.Logger
	// DrainFile exists while the node is drained; "" if it never is.
	DrainFile string
	// Cache of the datastore, which the Store runs, and the ID of this node there. Cache is nil without a datastore.
	Cache *datastore.Cache
	Node  datastore.NodeID
	// Controller sends the blocks of other nodes; nil on a plain host.
	Controller *stream.Client
	// Labels of this node. With Kubernetes, they are those of Results.Node instead.
	Labels     map[string]string
	Kubernetes bool
	// PrimaryNetwork is the name of the primary network of pods; "" if it is not in the datastore.
	PrimaryNetwork string
	// Netns is the network namespace of the host, and has to stay open; nil means that of the process.
	Netns *netns.NS
	// Reaches are the addresses for Host.Reach.
	Reaches []netip.Addr
}

// Store publishes snapshots, and runs tasks; see the package comment. It is safe for concurrent use.
type Store struct {
	conf    Config
	runners []*runner

	ledgerChanged, segmentsChanged event.Trigger
	// wantsNodes is set by FollowNodes.
	wantsNodes atomic.Bool
	// wantsStandbys: FollowStandbys was called.
	wantsStandbys atomic.Bool
	// readingLedger is a lock that can be given up: an older read must not replace a newer one.
	readingLedger chan struct{}

	mu   sync.Mutex
	now  *Snapshot
	next chan struct{} // closed by the next snapshot
	read Part          // the parts of Ledger and Host that were read at least once
}

// New returns a Store with an empty snapshot.
func New(c Config) *Store {
	s := &Store{conf: c, ledgerChanged: event.NewTrigger(), segmentsChanged: event.NewTrigger(),
		readingLedger: make(chan struct{}, 1), next: make(chan struct{})}
	s.now = &Snapshot{Cluster: Cluster{Configured: c.Cache != nil}, labels: c.Labels, kubernetes: c.Kubernetes, primaryNetwork: c.PrimaryNetwork}
	c.Ledger.OnChange(s.ledgerChanged.Notify)
	return s
}

// Snapshot returns the latest snapshot. It is for servers and other goroutines: Sync gets its snapshot as an argument.
func (s *Store) Snapshot() *Snapshot {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.now
}

// Wait calls done with the latest snapshot, and again after each change and each Sync of any task, until it returns
// true. The error is that of ctx.
func (s *Store) Wait(ctx context.Context, done func(*Snapshot) bool) error {
	for {
		s.mu.Lock()
		now, next := s.now, s.next
		s.mu.Unlock()
		if done(now) {
			return nil
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-next:
		}
	}
}

// Notify says that another process, such as a plugin, has changed the ledger or has finished a step.
func (s *Store) Notify() {
	s.ledgerChanged.Notify()
	s.publish(func(*Snapshot) Part { return PluginStep })
}

// Run reads and runs the tasks until ctx ends, and then returns nil. It ends with an error if a task cannot start or
// stop, or if the kernel cannot be watched.
func (s *Store) Run(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	var used Part
	for _, r := range s.runners {
		used |= r.On
		group.Go(func() error { return r.run(ctx) })
	}
	group.Go(func() error { s.followLedger(ctx); return nil })
	if used.Has(hostParts) {
		group.Go(func() error { return s.followHost(ctx) })
	}
	if s.conf.Cache != nil {
		group.Go(func() error { s.followCluster(ctx); return nil })
	}
	return group.Wait()
}

// publish replaces the snapshot by a copy that change has modified, and wakes the tasks that act on the changed parts.
// All tasks wait while change runs.
func (s *Store) publish(change func(next *Snapshot) Part) {
	s.mu.Lock()
	defer s.mu.Unlock()
	next := *s.now
	changed := change(&next)
	s.now = &next
	close(s.next)
	s.next = make(chan struct{})
	for _, r := range s.runners {
		if r.changed |= changed; changed.Has(r.On) {
			r.trigger.Notify()
		}
	}
}

// update sets a field, and returns part if the value is another one.
func update[T any](field *T, value T, part Part) Part {
	if reflect.DeepEqual(*field, value) {
		return 0
	}
	*field = value
	return part
}

// maxReadPause limits the pause after a read.
const maxReadPause = 300 * time.Millisecond

// follow calls read at once, after each trigger, and at the latest after the time that it returns, until ctx ends. A
// pause of twice the time of a read leaves the lock of the ledger, and that of rtnetlink, to plugins.
func follow(ctx context.Context, trigger <-chan struct{}, read func() (next time.Duration)) {
	for ctx.Err() == nil {
		began := time.Now()
		next := read()
		sleep(ctx, min(2*time.Since(began), maxReadPause), nil)
		sleep(ctx, next, trigger)
	}
}

// sleep returns when ctx ends, the time is over, or trigger has a value. It reports the latter.
func sleep(ctx context.Context, d time.Duration, trigger <-chan struct{}) (triggered bool) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	case <-trigger:
		return true
	}
	return false
}
