package datastoretest

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// ttl of the sessions is the shortest that etcd has.
const ttl = 2 * time.Second

func never(string) bool  { return false }
func always(string) bool { return true }

func open(ctx context.Context, t *testing.T, b datastore.Backend, name, holder string, takeOver func(string) bool) datastore.Session {
	t.Helper()
	s, err := b.OpenSession(ctx, name, holder, ttl, takeOver)
	if err != nil {
		t.Fatalf("%s for %s: %v", name, holder, err)
	}
	return s
}

// holders waits until the sessions are those that a test wants.
func holders(ctx context.Context, t *testing.T, b datastore.Backend, prefix string, wanted map[string]string) {
	t.Helper()
	for end := time.Now().Add(timeout); ; time.Sleep(50 * time.Millisecond) {
		got, err := b.Sessions(ctx, prefix)
		diff := cmp.Diff(wanted, got)
		if err == nil && diff == "" {
			return
		}
		if time.Now().After(end) {
			t.Fatalf("sessions %s: %v (-want +got)\n%s", prefix, err, diff)
		}
	}
}

func wantHolder(ctx context.Context, t *testing.T, b datastore.Backend, name, wanted string) {
	t.Helper()
	if got, err := b.Holder(ctx, name); got != wanted || err != nil {
		t.Errorf("the holder of %s is %q, want %q: %v", name, got, wanted, err)
	}
}

func sessions(ctx context.Context, t *testing.T, db Database) {
	leader, node := open(ctx, t, db.A, "leader", "a", never), open(ctx, t, db.A, "node/node-1", "a", never)
	time.Sleep(2 * ttl) // both last longer
	if err := db.B.Challenge(ctx, "node-1"); err != nil {
		t.Error(err)
	}
	wantHolder(ctx, t, db.B, "node/node-1", "a")
	wantHolder(ctx, t, db.B, "node/node", "")
	holders(ctx, t, db.B, "", map[string]string{"leader": "a", "node/node-1": "a"})
	holders(ctx, t, db.B, "node/", map[string]string{"node/node-1": "a"})
	if err := leader.Context().Err(); err != nil {
		t.Errorf("the session has ended: %v", err)
	}
	for _, s := range []datastore.Session{leader, node} {
		if err := s.Close(ctx); err != nil {
			t.Error(err)
		}
		if s.Context().Err() == nil || errors.Is(context.Cause(s.Context()), datastore.ErrSessionLost) {
			t.Errorf("closed, the session ended with %v", context.Cause(s.Context()))
		}
	}
	holders(ctx, t, db.B, "", map[string]string{})
}

func duplicate(ctx context.Context, t *testing.T, db Database) {
	first := open(ctx, t, db.A, "node/node-1", "a", never)
	asked := ""
	_, err := db.B.OpenSession(ctx, "node/node-1", "b", ttl, func(holder string) bool { asked = holder; return false })
	want(t, "a second process", err, datastore.ErrSessionExists)
	if asked != "a" {
		t.Errorf("the holder was %q", asked)
	}
	if err := first.Close(ctx); err != nil {
		t.Fatal(err)
	}
	if err := open(ctx, t, db.B, "node/node-1", "b", never).Close(ctx); err != nil {
		t.Error(err)
	}
}

func takeOver(ctx context.Context, t *testing.T, db Database) {
	first := open(ctx, t, db.A, "node/node-1", "a", never)
	second := open(ctx, t, db.B, "node/node-1", "b", always)
	select {
	case <-first.Context().Done():
		want(t, "the session before", context.Cause(first.Context()), datastore.ErrSessionLost)
	case <-time.After(timeout):
		t.Error("the session before does not end")
	}
	_ = first.Close(ctx) // it must not end the second one
	holders(ctx, t, db.A, "", map[string]string{"node/node-1": "b"})
	if err := second.Context().Err(); err != nil {
		t.Errorf("the second session has ended: %v", err)
	}
	if err := second.Close(ctx); err != nil {
		t.Error(err)
	}
}

func expiry(ctx context.Context, t *testing.T, db Database) {
	process, kill := context.WithCancel(ctx)
	open(process, t, db.A, "node/node-1", "a", never)
	kill()
	holders(ctx, t, db.B, "", map[string]string{"node/node-1": "a"})
	if err := db.B.Challenge(ctx, "node-1"); err != nil {
		t.Error(err)
	}
	holders(ctx, t, db.B, "", map[string]string{})
	wantHolder(ctx, t, db.B, "node/node-1", "")
	if err := open(ctx, t, db.B, "node/node-1", "b", never).Close(ctx); err != nil {
		t.Error(err)
	}
}
