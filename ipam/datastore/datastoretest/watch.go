package datastoretest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// errEnough ends a watch that has reported what a test waited for.
var errEnough = errors.New("enough")

// collect watches until there were n events, and returns them as "<revision> <name> <node>", and
// "<name> deleted".
func collect(ctx context.Context, b datastore.Backend, s datastore.Selector, after int64, n int) (events []string, upTo int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	err = b.Watch(ctx, datastore.BlockKind, s, after, func(batch []datastore.Event, revision int64) error {
		upTo = revision
		for _, e := range batch {
			if e.Revision <= after || e.Revision > revision {
				return fmt.Errorf("an event of revision %d, after %d and up to %d", e.Revision, after, revision)
			}
			if e.Deleted {
				events = append(events, e.Name+" deleted")
			} else {
				events = append(events, describe(e.Object))
			}
		}
		if len(events) >= n {
			return errEnough
		}
		return nil
	})
	return events, upTo, err
}

func describe(o datastore.Object) string {
	return fmt.Sprint(o.Revision, " ", o.Name, " ", o.Index().Node)
}

func watch(ctx context.Context, t *testing.T, db Database) {
	before := create(ctx, t, db.A, block(poolA, 1, "node-1"))
	first := create(ctx, t, db.A, block(poolA, 2, "node-1"))
	type result struct {
		events []string
		upTo   int64
		err    error
	}
	done := make(chan result, 1)
	go func() {
		events, upTo, err := collect(ctx, db.B, datastore.Selector{}, before.Revision, 4)
		done <- result{events, upTo, err}
	}()
	second := update(ctx, t, db.A, first)
	if err := db.A.Delete(ctx, second); err != nil {
		t.Fatal(err)
	}
	third := create(ctx, t, db.A, block(poolA, 2, "node-2"))
	wanted := []string{describe(first), describe(second), first.Name + " deleted", describe(third)}
	r := <-done
	if diff := cmp.Diff(wanted, r.events); diff != "" || !errors.Is(r.err, errEnough) {
		t.Errorf("%v (-want +got)\n%s", r.err, diff)
	}
	if r.upTo < third.Revision {
		t.Errorf("reported up to %d, want %d", r.upTo, third.Revision)
	}
	events, _, err := collect(ctx, db.A, datastore.Selector{}, second.Revision, 2)
	if diff := cmp.Diff(wanted[2:], events); diff != "" || !errors.Is(err, errEnough) {
		t.Errorf("from the second change on: %v (-want +got)\n%s", err, diff)
	}
}

func watchSelector(ctx context.Context, t *testing.T, db Database) {
	before := list(ctx, t, db.A, datastore.BlockKind, datastore.Selector{}).Revision
	first := create(ctx, t, db.A, block(poolA, 1, "node-1"))
	create(ctx, t, db.A, block(poolB, 1, "node-10"))
	moved := block(poolA, 1, "node-2")
	moved.Meta = first.Meta
	second := update(ctx, t, db.A, moved)
	third := create(ctx, t, db.A, block(poolB, 2, "node-1"))
	last := create(ctx, t, db.A, block(poolA, 3, "node-2"))
	for s, wanted := range map[datastore.Selector][]string{
		{Pool: poolA}:    {describe(first), describe(second), describe(last)},
		{Node: "node-1"}: {describe(first), first.Name + " deleted", describe(third)},
		{Node: "node-2"}: {describe(second), describe(last)},
	} {
		events, _, err := collect(ctx, db.B, s, before, len(wanted))
		if diff := cmp.Diff(wanted, events); diff != "" || !errors.Is(err, errEnough) {
			t.Errorf("%+v: %v (-want +got)\n%s", s, err, diff)
		}
	}
}

func watchEnds(ctx context.Context, t *testing.T, db Database) {
	l := list(ctx, t, db.A, datastore.BlockKind, datastore.Selector{})
	errCause := errors.New("the cause")
	short, cancel := context.WithCancelCause(ctx)
	time.AfterFunc(100*time.Millisecond, func() { cancel(errCause) })
	err := db.A.Watch(short, datastore.BlockKind, datastore.Selector{}, l.Revision, func([]datastore.Event, int64) error { return nil })
	want(t, "after its context", err, errCause)
}

func compaction(ctx context.Context, t *testing.T, db Database) {
	first := create(ctx, t, db.A, block(poolA, 1, "node-1"))
	o := first
	for range 3 {
		o = update(ctx, t, db.A, o)
	}
	if err := db.Compact(ctx); err != nil {
		t.Fatal(err)
	}
	_, _, err := collect(ctx, db.A, datastore.Selector{}, first.Revision, 1)
	want(t, "watch of what was compacted", err, datastore.ErrCompacted)
	l := list(ctx, t, db.A, datastore.BlockKind, datastore.Selector{})
	o = update(ctx, t, db.A, o)
	events, _, err := collect(ctx, db.A, datastore.Selector{}, l.Revision, 1)
	if diff := cmp.Diff([]string{describe(o)}, events); diff != "" || !errors.Is(err, errEnough) {
		t.Errorf("from a new list on: %v (-want +got)\n%s", err, diff)
	}
}

func canceled(ctx context.Context, t *testing.T, db Database) {
	over, cancel := context.WithCancel(ctx)
	cancel()
	o := block(poolA, 1, "node-1")
	if _, err := db.A.Create(over, o); err == nil {
		t.Error("create after its context")
	}
	if _, err := db.A.Get(over, o.Kind, o.Name); err == nil || errors.Is(err, datastore.ErrNotFound) {
		t.Errorf("get after its context: %v", err)
	}
	if _, err := db.A.List(over, o.Kind, datastore.Selector{}); err == nil {
		t.Error("list after its context")
	}
	_, err := db.A.Get(ctx, o.Kind, o.Name)
	want(t, "what was not created", err, datastore.ErrNotFound)
}
