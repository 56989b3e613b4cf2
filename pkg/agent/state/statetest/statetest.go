// Package statetest has helpers for the tests of the agent's tasks.
package statetest

import (
	"log/slog"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// New returns a Store that does not run. By default it logs to the test, and has an empty ledger.
func New(t testing.TB, c state.Config) *state.Store {
	t.Helper()
	if c.Log == nil {
		c.Log = slog.New(slog.NewTextHandler(t.Output(), nil))
	}
	if c.Ledger == nil {
		c.Ledger = NewLedger(t.TempDir())
	}
	return state.New(c)
}

// NewLedger returns the ledger of a host without containers, with all its files below dir.
func NewLedger(dir string) *ledger.Ledger {
	return ledger.New(ledger.Options{RunDir: dir + "/run", AuditLog: dir + "/audit.jsonl", Discover: noContainers})
}

func noContainers() ([]ipam.DiscoveredAttachment, error) { return nil, nil }

// Run runs a Store with tasks until stop is called or the test ends.
func Run(t testing.TB, c state.Config, tasks ...state.Task) (s *state.Store, stop func()) {
	t.Helper()
	s = New(t, c)
	s.Add(tasks...)
	return s, testutil.RunTasks(t, s)
}

// Read returns a snapshot of the ledger and the host as they are now, in which everything counts as changed.
func Read(t testing.TB, s *state.Store) *state.Snapshot {
	t.Helper()
	if _, err := s.ReadLedger(t.Context()); err != nil {
		t.Fatal(err)
	}
	read, err := s.ReadHost()
	if err != nil {
		t.Fatal(err)
	}
	now := *read
	now.Changed = state.All
	return &now
}

// Synced returns a running Store that has read a datastore.
func Synced(t testing.TB, b datastore.Backend) *state.Store {
	t.Helper()
	s, _ := Run(t, state.Config{Cache: datastore.NewCache(b), Node: "n1"})
	if err := s.Wait(t.Context(), func(now *state.Snapshot) bool { return now.Cluster.Synced }); err != nil {
		t.Fatal(err)
	}
	return s
}
