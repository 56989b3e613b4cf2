package reconciler

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

const (
	// maxRounds is how often a pass reads the kernel. Usually that is twice: the first
	// round writes the differences, the second finds none. Others follow if an outcome is
	// unknown, or the kernel refuses to replace an object, which is deleted then.
	maxRounds = 4
	// maxWrites is how often a pass writes an object that the kernel accepts and does
	// not keep.
	maxWrites = 2
	// manyChanges cause so many notifications that some may be lost, and maxSettles limits the wait for their end.
	manyChanges, maxSettles = 1000, 20
)

var errNotKept = errors.New("the kernel has accepted it, but does not have it")

// syncLocked makes a pass: it compares the desired state with the kernel and writes the
// differences, until there are none. Of the objects that failed before, it tries those
// that are due, or all of them.
func (r *Reconciler[K, T]) syncLocked(ctx context.Context, all bool) {
	r.forgetObserved() // the pass reads what they say
	if !r.given {
		return
	}
	var skipped Event
	r.err = r.passLocked(ctx, all, time.Now(), &skipped)
	r.end = time.Now()
	r.counts.Passes++
	r.failing = make(map[*entry[T]]bool)
	for _, e := range r.desired {
		if e.Err != nil {
			r.failing[e] = true
		}
	}
	if skipped != 0 && (r.err != nil || len(r.failing)+len(r.stuck) > 0) { // it may be a reason to try again
		r.notify(skipped)
	}
}

// skipEvents waits until the events that many changes cause have ended, and returns the most important one. The next round reads
// what they say, so they need no pass of their own, which takes seconds with 150,000 objects.
func (r *Reconciler[K, T]) skipEvents() (skipped Event) {
	for range maxSettles {
		time.Sleep(settle)
		r.forgetObserved()
		e := Event(r.event.Swap(0))
		if skipped = max(skipped, e); e == 0 {
			break
		}
	}
	return skipped
}

// passLocked raises skipped to the events for which it has read the kernel.
func (r *Reconciler[K, T]) passLocked(ctx context.Context, all bool, now time.Time, skipped *Event) (unknown error) {
	writes := make(map[*entry[T]]uint8)
	for round := 1; ; round++ {
		have, err := r.kernel.List(ctx)
		if err != nil {
			return err
		}
		changes := r.diffLocked(have, func(e *entry[T]) bool { return now.Before(e.Next) && (!all || round > 1) })
		changes = slices.DeleteFunc(changes, func(c Change[T]) bool {
			inVain := c.Op != Delete && writes[r.byKey[c.New.Key()]] == maxWrites
			if inVain {
				r.failLocked(r.byKey[c.New.Key()], fmt.Errorf("%s: %w", c.New, errNotKept), now)
			}
			return inVain
		})
		if len(changes) == 0 {
			return nil
		}
		if round == maxRounds {
			return unknown
		}
		var errs []error
		errs, unknown = r.kernel.Change(ctx, changes)
		for i, err := range errs {
			switch c := changes[i]; {
			case err != nil:
				r.refusedLocked(c, err, now)
			case c.Op != Delete:
				writes[r.byKey[c.New.Key()]]++
				fallthrough
			default: // whether it is there is read in the next round
				r.counts.Written++
			}
		}
		if unknown != nil && ctx.Err() != nil {
			return unknown
		}
		if len(changes) >= manyChanges {
			*skipped = max(*skipped, r.skipEvents())
		}
	}
}

// diffLocked returns the changes from what is there to what is desired, additions first,
// and resets the entries that are as desired. waits says which to leave alone for now.
func (r *Reconciler[K, T]) diffLocked(have []T, waits func(*entry[T]) bool) (changes []Change[T]) {
	var unwanted []T
	replaceable := make(map[K]T) // one for each key that another object is desired for
	stuck := make(map[T]*entry[T])
	for _, o := range have {
		key := o.Key()
		e := r.byKey[key]
		if e != nil && e.Object == o {
			e.found = true
			continue
		}
		if e == nil && r.partial {
			continue
		}
		if s := r.stuck[o]; s != nil {
			stuck[o] = s
		}
		if _, another := replaceable[key]; e == nil || another {
			unwanted = append(unwanted, o)
		} else {
			replaceable[key] = o
		}
	}
	r.stuck, changes = stuck, make([]Change[T], 0, max(0, len(r.desired)-len(have)))
	for _, e := range r.desired {
		if e.invalid {
			continue
		}
		old, replaces := replaceable[e.Object.Key()]
		switch {
		case e.found:
			e.found = false
			e.Err, e.Attempts, e.Next, e.delay = nil, 0, time.Time{}, 0
		case waits(e):
		case replaces:
			changes = append(changes, Change[T]{Op: Replace, New: e.Object, Old: old})
			continue
		default:
			changes = append(changes, Change[T]{Op: Add, New: e.Object})
			continue
		}
		// The old object leads somewhere else, so it goes even if the new one has to wait.
		if replaces {
			unwanted = append(unwanted, old)
		}
	}
	for _, o := range unwanted {
		if s := r.stuck[o]; s == nil || !waits(s) {
			changes = append(changes, Change[T]{Op: Delete, Old: o})
		}
	}
	return changes
}

// refusedLocked notes that the kernel has refused a change, and returns its entry.
func (r *Reconciler[K, T]) refusedLocked(c Change[T], err error, now time.Time) *entry[T] {
	e := r.entryLocked(c)
	r.counts.Refused++
	r.failLocked(e, fmt.Errorf("%s: %w", c, err), now)
	return e
}

// entryLocked is the entry of the object that a change is about.
func (r *Reconciler[K, T]) entryLocked(c Change[T]) *entry[T] {
	if c.Op != Delete {
		return r.byKey[c.New.Key()]
	}
	if r.stuck[c.Old] == nil {
		r.stuck[c.Old] = &entry[T]{Status: Status[T]{Desired: Desired[T]{Object: c.Old}}}
	}
	return r.stuck[c.Old]
}

// failLocked notes a failed attempt. One that was made early, since something had
// changed, does not postpone the next.
func (r *Reconciler[K, T]) failLocked(e *entry[T], err error, now time.Time) {
	e.Err = err
	e.Attempts++
	if !now.Before(e.Next) {
		e.delay = min(max(2*e.delay, r.opts.Retry), r.opts.MaxRetry)
		e.Next = now.Add(e.delay)
	}
}
