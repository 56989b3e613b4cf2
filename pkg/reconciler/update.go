package reconciler

import (
	"context"
	"time"
)

const (
	// maxObserved limits the keys whose observations wait for Run. More of them cause a pass.
	maxObserved = 16384
	// observationLag is how long an observation has to contradict the desired state. It may be about an earlier Update, and
	// that about the next one may be on its way.
	observationLag = 200 * time.Millisecond
)

// Update changes a desired state that Apply has given, in which no two objects have one key. It sets some objects, and
// removes those that have one of the keys and are not set. It writes only these, and reads the kernel only if it does not
// know what is there afterwards. The error is that of Apply.
func (r *Reconciler[K, T]) Update(ctx context.Context, set []Desired[T], keys []K) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.given {
		return ErrPending
	}
	read := r.err != nil || len(r.stuck) > 0
	var changes []Change[T]
	kept := make(map[K]bool, len(set))
	for _, d := range set {
		kept[d.Object.Key()] = true
		changes = r.putLocked(d, changes)
	}
	for _, key := range keys {
		if e := r.byKey[key]; e != nil && !kept[key] {
			if e.Err == nil {
				changes = append(changes, Change[T]{Op: Delete, Old: e.Object})
			}
			r.removeLocked(e)
		}
	}
	if read || !r.writeLocked(ctx, changes) {
		r.syncLocked(ctx, false)
	}
	err := r.errorsLocked()
	if err != nil {
		r.wake() // another attempt may be due earlier than Run knows
	}
	return err
}

// putLocked makes an object desired, and appends the change that it takes.
func (r *Reconciler[K, T]) putLocked(d Desired[T], changes []Change[T]) []Change[T] {
	key, change := d.Object.Key(), Change[T]{Op: Add, New: d.Object}
	e := r.byKey[key]
	switch {
	case e == nil:
		e = &entry[T]{index: len(r.desired)}
		r.desired, r.byKey[key] = append(r.desired, e), e
	case e.Object == d.Object:
		e.Peer = d.Peer
		return changes
	case e.Err == nil:
		change.Op, change.Old = Replace, e.Object
	}
	*e = entry[T]{Status: Status[T]{Desired: d, Err: ErrPending}, index: e.index}
	return append(changes, change)
}

// removeLocked forgets a desired object. The last one takes its place.
func (r *Reconciler[K, T]) removeLocked(e *entry[T]) {
	last := len(r.desired) - 1
	r.desired[last].index = e.index
	r.desired[e.index], r.desired[last] = r.desired[last], nil
	r.desired = r.desired[:last]
	delete(r.byKey, e.Object.Key())
	delete(r.failing, e)
}

// writeLocked makes changes. known is false if the kernel may have an object that is not desired.
func (r *Reconciler[K, T]) writeLocked(ctx context.Context, changes []Change[T]) (known bool) {
	if len(changes) == 0 {
		return true
	}
	errs, unknown := r.kernel.Change(ctx, changes)
	known = unknown == nil
	for i, err := range errs {
		c := changes[i]
		if err != nil {
			known = known && c.Op == Add
			r.failing[r.refusedLocked(c, err, time.Now())] = true // the pass after a Delete takes it out again
			continue
		}
		if r.counts.Written++; c.Op != Delete {
			e := r.byKey[c.New.Key()]
			e.Err = nil
			delete(r.failing, e)
		}
	}
	return known
}

// observation is what the kernel has said about a key.
type observation[T any] struct {
	object T
	exists bool
	at     time.Time
}

// Observe says that the kernel now has an object of ours, or none with its key. Run makes a pass only if that is not the
// desired state. It is for a Kernel that cannot tell the notifications of its own changes from those of others, and has
// to be called for all of them, in order. It never waits for a pass.
func (r *Reconciler[K, T]) Observe(object T, exists bool) {
	r.observedMu.Lock()
	defer r.observedMu.Unlock()
	if len(r.observed) == maxObserved {
		r.notify(Ours)
		return
	}
	if r.observed == nil {
		r.observed = make(map[K]observation[T])
	}
	if last := r.observed[object.Key()]; last.at.IsZero() || last.object != object || last.exists != exists {
		r.observed[object.Key()] = observation[T]{object, exists, time.Now()}
	}
	r.wake()
}

func (r *Reconciler[K, T]) forgetObserved() {
	r.observedMu.Lock()
	defer r.observedMu.Unlock()
	r.observed = nil
}

// contradictedLocked forgets the observations that agree with what the kernel is believed to have. It returns when a pass
// is due because of the others, if that is before due.
func (r *Reconciler[K, T]) contradictedLocked(due time.Time) time.Time {
	r.observedMu.Lock()
	defer r.observedMu.Unlock()
	for key, o := range r.observed {
		e := r.byKey[key]
		if written := e != nil && e.Err == nil; written == o.exists && (!written || e.Object == o.object) {
			delete(r.observed, key)
		} else if at := o.at.Add(observationLag); at.Before(due) {
			due = at
		}
	}
	if len(r.observed) == 0 {
		r.observed = nil // a map that was large takes long to walk
	}
	return due
}
