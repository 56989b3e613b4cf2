package reconciler

import (
	"context"
	"fmt"
	"sync"
	"time"
)

const (
	// settle is how long a Loop waits after a trigger: changes that come in bursts are handled
	// once.
	settle = 5 * time.Millisecond
	// After a call that took long, a Loop waits for idle times its duration, up to maxIdle, so that
	// it leaves most of a processor to others.
	idle    = 4
	maxIdle = 300 * time.Millisecond
	// resyncObjects is the number of objects for each Options.Resync between two passes.
	resyncObjects = 10_000
)

// Loop calls Sync again and again: at the start, whenever Trigger has a value, and when the time
// is up that Sync returned.
type Loop struct {
	Trigger <-chan struct{}
	// Watch runs beside, and triggers when something has changed. The loop ends when it does. Optional.
	Watch func(context.Context) error
	Sync  func(context.Context) (next time.Duration)
	// MinInterval is the shortest time between two calls. Optional.
	MinInterval time.Duration
}

// Run runs the loop until ctx ends. It returns an error if Watch ends before.
func (l Loop) Run(ctx context.Context) error {
	if l.Watch == nil {
		l.run(ctx)
		return nil
	}
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	ended := make(chan error, 1)
	go func() {
		defer cancel()
		ended <- l.Watch(watching)
	}()
	l.run(watching)
	cancel()
	if err := <-ended; ctx.Err() == nil {
		return fmt.Errorf("watch the kernel: %w", err)
	}
	return nil
}

func (l Loop) run(ctx context.Context) {
	var next, took time.Duration
	for end := time.Now(); ; end = time.Now() {
		timer := time.NewTimer(next)
		select {
		case <-ctx.Done():
		case <-timer.C:
		case <-l.Trigger:
			timer.Reset(max(settle, max(l.MinInterval, min(maxIdle, idle*took))-time.Since(end)))
			select {
			case <-ctx.Done():
			case <-timer.C:
			}
			select {
			case <-l.Trigger:
			default:
			}
		}
		timer.Stop()
		if ctx.Err() != nil {
			return
		}
		start := time.Now()
		next = l.Sync(ctx)
		took = time.Since(start)
	}
}

// Run keeps the desired state until ctx ends: it compares it with the kernel when
// something has changed there, when an attempt is due, and from time to time. It returns
// an error if the kernel can no longer be watched.
func (r *Reconciler[K, T]) Run(ctx context.Context) error {
	watch := func(ctx context.Context) error { return r.kernel.Watch(ctx, r.notify) }
	return Loop{Trigger: r.trigger, Watch: watch, Sync: r.syncDue}.Run(ctx)
}

// Start keeps the desired state until Close. If the kernel can no longer be watched, it tries
// again.
func (r *Reconciler[K, T]) Start() {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		for ctx.Err() == nil {
			_ = r.Run(ctx) // without events, the state is still compared from time to time
			select {
			case <-ctx.Done():
			case <-time.After(r.opts.Retry):
			}
		}
	})
	r.stop = func() {
		cancel()
		running.Wait()
	}
}

// notify takes note of an event. It never waits for a pass.
func (r *Reconciler[K, T]) notify(e Event) {
	for old := r.event.Load(); old < int32(e) && !r.event.CompareAndSwap(old, int32(e)); old = r.event.Load() {
	}
	r.wake()
}

func (r *Reconciler[K, T]) wake() {
	select {
	case r.trigger <- struct{}{}:
	default:
	}
}

// syncDue makes a pass if an event or the time asks for one, and returns when the next is
// due.
func (r *Reconciler[K, T]) syncDue(ctx context.Context) (next time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	due, fails := r.dueLocked()
	switch event := Event(r.event.Swap(0)); {
	case event == Environment, event == Foreign && fails:
		r.syncLocked(ctx, true)
	case event == Ours, !time.Now().Before(due):
		r.syncLocked(ctx, false)
	}
	due, _ = r.dueLocked()
	return time.Until(due)
}

// dueLocked is when the next pass is due without an event, and whether an object is not
// as desired but could be.
func (r *Reconciler[K, T]) dueLocked() (due time.Time, fails bool) {
	if !r.given {
		return time.Now().Add(r.opts.Resync), false
	}
	due = r.end.Add(r.opts.Resync * time.Duration(1+len(r.desired)/resyncObjects))
	check := func(e *entry[T]) {
		if e.Err == nil || e.invalid {
			return
		}
		fails = true
		next := e.Next
		if r.err != nil || next.IsZero() { // the last pass did not get to it
			next = r.end.Add(r.opts.Retry)
		}
		if next.Before(due) {
			due = next
		}
	}
	for e := range r.failing {
		check(e)
	}
	for _, e := range r.stuck {
		check(e)
	}
	if r.err != nil {
		due = r.end.Add(r.opts.Retry)
	}
	due = r.contradictedLocked(due)
	if earliest := r.end.Add(settle); due.Before(earliest) {
		due = earliest
	}
	return due, fails
}
