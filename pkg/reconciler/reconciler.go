// Package reconciler keeps objects of one kind in the kernel as they are desired:
// routes, neighbours, FDB entries, an nftables table. The desired state is given as a
// whole and compared with what the kernel has, so nothing depends on what this or an
// earlier process did: it adds what is missing, deletes what is not desired, and leaves
// the rest alone. After that, Update changes single objects at a cost that does not depend on the number of the others.
//
// An object that the kernel refuses is retried with growing delays, and at once when
// something changes that may be the reason. It delays no other object. Nothing is
// written before the first desired state is given.
//
// What the objects are, and how they get into the kernel, is up to the packages that
// use this one.
package reconciler

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Object is what is reconciled. Two objects are the same if they are equal, so a desired
// one has the form in which Kernel.List returns it.
type Object[K comparable] interface {
	comparable
	fmt.Stringer
	// Key is what identifies an object in the kernel, which has one for each key.
	Key() K
}

// Desired is an object, and the peer that it is for.
type Desired[T any] struct {
	// Peer is the name of a node, for people.
	Peer   string
	Object T
}

// Kernel is where the objects are.
type Kernel[T any] interface {
	// List reads all objects that are ours.
	List(ctx context.Context) ([]T, error)
	// Change makes changes, in order, and returns the error of each. err is about none
	// of them; then errs may be shorter, and what became of the rest is unknown. Deleting
	// what does not exist is success.
	Change(ctx context.Context, changes []Change[T]) (errs []error, err error)
	// Watch calls notify at the start and whenever something changes, until ctx ends. It
	// may leave out what Change has done, and what it passes to Reconciler.Observe.
	Watch(ctx context.Context, notify func(Event)) error
	Close()
}

// Op is an operation on an object.
type Op int

const (
	// Add adds New; the kernel has no object of ours with its key.
	Add Op = iota + 1
	// Replace puts New in the place of Old, which has the same key.
	Replace
	// Delete deletes Old, and no other object with its key.
	Delete
)

// Change is one step towards the desired state.
type Change[T any] struct {
	Op       Op
	New, Old T
}

func (c Change[T]) String() string {
	if c.Op == Delete {
		return fmt.Sprintf("delete %v", c.Old)
	}
	return fmt.Sprintf("add %v", c.New)
}

// Event says what has changed in the kernel.
type Event int

const (
	// Foreign objects have changed. One may have had the key of one of ours.
	Foreign Event = iota + 1
	// Ours have changed.
	Ours
	// Environment is what our objects depend on, such as a link: they may be gone, and
	// the kernel may accept what it refused.
	Environment
)

// Options of a Reconciler.
type Options struct {
	// Retry is the delay before the second attempt at an object that is refused; default
	// 1 s. It doubles with each attempt, up to MaxRetry, default 1 min.
	Retry, MaxRetry time.Duration
	// Resync is how often all is compared without an event; default 30 s. With more than 10,000 objects it grows with
	// their number, so that an idle Reconciler takes no more time than with 10,000.
	Resync time.Duration
}

// Status is the state of a Desired.
type Status[T any] struct {
	Desired[T]
	// Err is why the object does not exist; nil if it does.
	Err error
	// Attempts that failed, and when the next one is due.
	Attempts int
	Next     time.Time
}

// ErrPending is the Err of an object that has not been tried yet.
var ErrPending = errors.New("not tried yet")

// ByPeer joins the errors of each peer's objects: nil if all are there.
func ByPeer[T any](all []Status[T]) map[string]error {
	peers := make(map[string]error)
	for _, s := range all {
		peers[s.Peer] = errors.Join(peers[s.Peer], s.Err)
	}
	return peers
}

// Counts are since the start.
type Counts struct {
	// Passes are comparisons with the kernel; Written and Refused are changes.
	Passes, Written, Refused uint64
}

// Reconciler keeps the objects of a Kernel. It is safe for concurrent use.
type Reconciler[K comparable, T Object[K]] struct {
	kernel  Kernel[T]
	opts    Options
	trigger chan struct{} // wakes Run
	event   atomic.Int32  // the most important Event since Run last looked
	stop    func()        // ends what Start has started

	observedMu sync.Mutex
	observed   map[K]observation[T] // the last one of each key since they were compared

	mu      sync.Mutex
	given   bool // there is a desired state
	partial bool // which may lack objects
	desired []*entry[T]
	byKey   map[K]*entry[T]    // of the desired ones that are not invalid
	failing map[*entry[T]]bool // the desired ones that have an Err
	stuck   map[T]*entry[T]    // not desired, but the kernel refuses to delete them
	counts  Counts
	err     error     // of the last pass
	end     time.Time // of the last pass
}

// entry is the state of an object.
type entry[T any] struct {
	Status[T]
	index   int           // in desired
	delay   time.Duration // before the next attempt
	invalid bool          // another has its key
	found   bool          // in the list that is being compared
}

// New returns a Reconciler of the objects in kernel. Close closes that, too.
func New[K comparable, T Object[K]](kernel Kernel[T], opts Options) *Reconciler[K, T] {
	orDefault := func(d *time.Duration, value time.Duration) {
		if *d <= 0 {
			*d = value
		}
	}
	orDefault(&opts.Retry, time.Second)
	orDefault(&opts.MaxRetry, time.Minute)
	orDefault(&opts.Resync, 30*time.Second)
	return &Reconciler[K, T]{kernel: kernel, opts: opts, trigger: make(chan struct{}, 1), stop: func() {}, stuck: make(map[T]*entry[T])}
}

// Apply sets the desired state and writes what differs; Run keeps it from then on. The
// error joins those of all objects that are not there, also of those whose next attempt
// is not due.
func (r *Reconciler[K, T]) Apply(ctx context.Context, desired []Desired[T]) error {
	return r.apply(ctx, desired, false)
}

// ApplyPartial is Apply for a state that may lack objects: what is there stays if it has
// none of the keys.
func (r *Reconciler[K, T]) ApplyPartial(ctx context.Context, desired []Desired[T]) error {
	return r.apply(ctx, desired, true)
}

func (r *Reconciler[K, T]) apply(ctx context.Context, desired []Desired[T], partial bool) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.partial = partial
	r.setLocked(desired)
	r.syncLocked(ctx, false)
	r.wake() // another attempt may be due earlier than Run knows
	return r.errorsLocked()
}

// errorsLocked returns the error of Apply.
func (r *Reconciler[K, T]) errorsLocked() error {
	if r.err != nil {
		return r.err
	}
	failing := slices.SortedFunc(maps.Keys(r.failing), func(a, b *entry[T]) int { return a.index - b.index })
	var all []error
	for _, e := range slices.AppendSeq(failing, maps.Values(r.stuck)) {
		if e.Peer == "" {
			all = append(all, e.Err)
		} else {
			all = append(all, fmt.Errorf("peer %s: %w", e.Peer, e.Err))
		}
	}
	return errors.Join(all...)
}

// Amend changes the desired object with a key, if there is one. If the last pass has found it, Amend writes the change
// without reading the kernel. It is for frequent changes of an object that takes long to read.
func (r *Reconciler[K, T]) Amend(ctx context.Context, key K, change func(T) T) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	e := r.byKey[key]
	if e == nil {
		return nil
	}
	old := e.Object
	if e.Object = change(old); e.Object == old {
		return errors.Join(r.err, e.Err)
	}
	if r.err == nil && e.Err == nil {
		if errs, err := r.kernel.Change(ctx, []Change[T]{{Op: Replace, Old: old, New: e.Object}}); err == nil && errs[0] == nil {
			r.counts.Written++
			return nil
		}
	}
	*e = entry[T]{Status: Status[T]{Desired: e.Desired, Err: ErrPending}, index: e.index}
	r.syncLocked(ctx, false)
	r.wake()
	return errors.Join(r.err, e.Err)
}

// setLocked sets the desired state, and keeps what is known of the objects in it.
func (r *Reconciler[K, T]) setLocked(desired []Desired[T]) {
	entries, byKey := make([]*entry[T], 0, len(desired)), make(map[K]*entry[T], len(desired))
	for i, d := range desired {
		e := &entry[T]{Status: Status[T]{Desired: d, Err: ErrPending}, index: i}
		entries = append(entries, e)
		key := d.Object.Key()
		if first, taken := byKey[key]; taken {
			e.Err, e.invalid = fmt.Errorf("%s: peer %s wants %s", d.Object, first.Peer, first.Object), true
			continue
		}
		byKey[key] = e
		if old := r.byKey[key]; old != nil && old.Object == d.Object {
			e.Err, e.Attempts, e.Next, e.delay = old.Err, old.Attempts, old.Next, old.delay
		}
	}
	r.given, r.desired, r.byKey = true, entries, byKey
}

// Status returns the status of each Desired, in the order of Apply if no Update followed, and then that
// of what should be gone and is not, which is for no peer.
func (r *Reconciler[K, T]) Status() []Status[T] {
	r.mu.Lock()
	defer r.mu.Unlock()
	all := make([]Status[T], 0, len(r.desired)+len(r.stuck))
	for _, e := range r.desired {
		all = append(all, e.Status)
	}
	for _, e := range r.stuck {
		all = append(all, e.Status)
	}
	return all
}

// Err says why the last comparison with the kernel failed; nil if it did not. Status is
// older then.
func (r *Reconciler[K, T]) Err() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.err
}

// Counts returns the counters since the start.
func (r *Reconciler[K, T]) Counts() Counts {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.counts
}

// Close ends what Start has started, and closes the Kernel. The objects stay.
func (r *Reconciler[K, T]) Close() {
	r.stop()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.kernel.Close()
}
