package state

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/event"
)

const (
	// ResyncInterval is the default of Schedule.Resync.
	ResyncInterval = 30 * time.Second
	// firstRetry is the time to the next Sync after an error. It doubles with each further one, up to maxRetry.
	firstRetry, maxRetry = 500 * time.Millisecond, 8 * time.Second
	// maxPause limits the pause after a long Sync, and maxAwaitedPause that while an ADD may wait for the next one.
	maxPause, maxAwaitedPause = 5 * time.Second, 300 * time.Millisecond
	// readyTimeout is when a task counts as ready although it is pending: what starts after the agent must not wait for
	// the datastore.
	readyTimeout = 10 * time.Second
)

// Task is one job of the agent.
type Task interface {
	// Schedule says when Sync is called. It does not change.
	Schedule() Schedule
	// Sync brings what the task is responsible for in line with a snapshot. It can be called any number of times, but
	// never by two goroutines at once. It goes on after an error, and its Status counts also then. The error is logged
	// and listed as a problem, and Sync is called again soon.
	Sync(ctx context.Context, now *Snapshot) (Status, error)
}

// Starter is a Task that opens something, or has inputs that snapshots lack, such as files, probes or informers.
type Starter interface {
	// Start is called before the first Sync. Its goroutines end with ctx; wake has Sync called again. An error ends
	// the agent.
	Start(ctx context.Context, wake func()) error
}

// Stopper is a Task that has something to do when the agent ends.
type Stopper interface {
	// Stop is called after the last Sync, unless Start has failed. The context of Start has ended, and ctx has not.
	Stop(ctx context.Context) error
}

// Schedule says when a task is synced.
type Schedule struct {
	// Name of the task in the log and the API.
	Name string
	// Failure says what an error of Sync means for users, such as "segments are not complete".
	Failure string
	// On has the parts whose changes cause a Sync. The first Sync waits until those of Ledger and Host were read.
	On Part
	// Awaited has the parts of On after whose change an ADD may wait for this task. MinInterval does not apply to them.
	Awaited Part
	// MinInterval is the shortest pause between two syncs. The pause is also at least twice the time of the last one,
	// unless that was the first one or a resync.
	MinInterval time.Duration
	// Resync is the longest time between two syncs with all parts set; default ResyncInterval.
	Resync time.Duration
}

// Status is the outcome of a Sync.
type Status struct {
	Results
	// Problems that an operator can correct. Each is logged when it appears, and listed as long as Sync returns it.
	Problems []api.Problem
	// Pending: the task has not done its work once, since it waits for the datastore or another task.
	Pending bool
	// Again is the time to the next Sync if nothing changes before; 0 leaves it to the Schedule.
	Again time.Duration
}

// Problem adds a problem. name is its kind in CamelCase, message says what is wrong, and fix what to do.
func (s *Status) Problem(name, message, fix string) {
	s.Problems = append(s.Problems, api.Problem{Name: name, Message: message, Fix: fix})
}

// Notice adds a problem that may be intended, and so does not make `underlayctl status` fail.
func (s *Status) Notice(name, message, fix string) {
	s.Problems = append(s.Problems, api.Problem{Name: name, Message: message, Fix: fix, Notice: true})
}

// Add adds tasks. Call it before Run.
func (s *Store) Add(tasks ...Task) {
	s.publish(func(next *Snapshot) Part {
		for _, t := range tasks {
			r := &runner{Schedule: t.Schedule(), task: t, store: s, trigger: event.NewTrigger(), changed: All}
			r.Resync = cmp.Or(r.Resync, ResyncInterval)
			s.runners = append(s.runners, r)
		}
		s.summarize(next)
		return 0
	})
}

// summarize sets what a snapshot says about all tasks.
func (s *Store) summarize(next *Snapshot) {
	next.Pending, next.Problems = nil, nil
	for _, r := range s.runners {
		if !r.ready {
			next.Pending = append(next.Pending, r.Name)
		}
		next.Problems = append(next.Problems, r.problems...)
	}
}

// runner calls the Sync of one task.
type runner struct {
	Schedule
	task    Task
	store   *Store
	trigger event.Trigger

	// The lock of the Store protects these.
	changed  Part // since the last successful Sync began
	ready    bool
	problems []api.Problem
}

func (r *runner) run(ctx context.Context) error {
	defer time.AfterFunc(readyTimeout, func() {
		r.store.publish(func(next *Snapshot) Part {
			r.ready = true
			r.store.summarize(next)
			return 0
		})
	}).Stop()
	if t, ok := r.task.(Starter); ok {
		if err := t.Start(ctx, func() { r.mark(Wake); r.trigger.Notify() }); err != nil {
			return fmt.Errorf("%s: %w", r.Name, err)
		}
	}
	r.loop(ctx)
	if t, ok := r.task.(Stopper); ok {
		if err := t.Stop(context.WithoutCancel(ctx)); err != nil {
			return fmt.Errorf("%s: %w", r.Name, err)
		}
	}
	return nil
}

func (r *runner) loop(ctx context.Context) {
	for ctx.Err() == nil && !r.hasInputs() {
		sleep(ctx, r.Resync, r.trigger)
	}
	var resync time.Time
	for retry := firstRetry; ctx.Err() == nil; {
		began := time.Now()
		periodic := !began.Before(resync)
		if periodic {
			resync = began.Add(r.Resync)
			r.mark(All)
		}
		now := r.takeSnapshot()
		status, err := r.task.Sync(ctx, now)
		if ctx.Err() != nil {
			return
		}
		r.report(status, err)
		next := min(time.Until(resync), cmp.Or(status.Again, r.Resync))
		if err == nil {
			retry = firstRetry
		} else {
			r.mark(now.Changed)
			next, retry = min(next, retry), min(2*retry, maxRetry)
		}
		took := time.Since(began)
		if periodic && err == nil { // it says nothing about the time that a change takes
			took = 0
		}
		r.wait(ctx, took, next)
	}
}

// hasInputs reports whether the ledger and the host were read, as far as the task acts on them. A task would take the
// empty snapshot for a host without containers.
func (r *runner) hasInputs() bool {
	r.store.mu.Lock()
	defer r.store.mu.Unlock()
	return r.On&(ledgerParts|hostParts)&^r.store.read == 0
}

// mark adds changed parts, and returns all of them.
func (r *runner) mark(changed Part) Part {
	r.store.mu.Lock()
	defer r.store.mu.Unlock()
	r.changed |= changed
	return r.changed
}

// takeSnapshot returns the latest snapshot with what has changed for this task.
func (r *runner) takeSnapshot() *Snapshot {
	r.store.mu.Lock()
	defer r.store.mu.Unlock()
	select {
	case <-r.trigger:
	default:
	}
	now := *r.store.now
	now.Changed, r.changed = r.changed, 0
	return &now
}

// wait returns when the next Sync is due: after next, or after a change and a pause. took is the time of the last one.
func (r *runner) wait(ctx context.Context, took, next time.Duration) {
	ended := time.Now()
	due, pause := ended.Add(next), max(r.MinInterval, min(2*took, maxPause))
	for sleep(ctx, time.Until(due), r.trigger) {
		if r.mark(0).Has(r.Awaited) {
			pause = min(2*took, maxAwaitedPause)
		}
		if due = ended.Add(min(next, pause)); !time.Now().Before(due) {
			return
		}
	}
}

// report publishes the outcome of a Sync, and logs the problems that are new.
func (r *runner) report(status Status, err error) {
	problems := slices.Clone(status.Problems)
	if err != nil {
		text := r.Failure + ": " + strings.ReplaceAll(err.Error(), "\n", "; ")
		problems = append(problems, api.Problem{Name: api.SyncFailed, Message: text, Fix: "the agent tries again; correct the cause if this stays"})
	}
	for i := range problems {
		p := &problems[i]
		switch p.Task = r.Name; {
		case slices.Contains(r.problems, *p): // only this goroutine writes them
		case p.Name == api.SyncFailed:
			r.store.conf.Log.Warn(r.Failure, "err", err)
		default:
			r.store.conf.Log.Warn(p.String(), "problem", p.Name)
		}
	}
	// Results may be large, so they are compared without the lock. Only this task writes its own.
	last := r.store.Snapshot().Results
	changed := last.merge(status.Results)
	r.store.publish(func(next *Snapshot) (parts Part) {
		if !slices.Equal(r.problems, problems) && !r.On.Has(TaskProblems) { // its own errors must not end its backoff
			parts = TaskProblems
		}
		r.ready, r.problems = r.ready || !status.Pending, problems
		r.store.summarize(next)
		if changed != 0 {
			parts |= next.merge(status.Results)
		}
		return parts
	})
}
