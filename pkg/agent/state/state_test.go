package state_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestTopology(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := statetest.NewCluster(t)
		c.AddNode("n2", "192.0.2.2")
		c.Claim("pods", "10.5.0.64/26", "n2")
		c.Claim("pods", "10.5.0.0/26", "n1")
		c.Claim("pods", "192.0.2.0/26", "n2") // no longer in the pool
		reserved := c.Claim("pods", "10.5.1.9/32", "n2")
		reserved.Node, reserved.Owner, reserved.Reservation = "", "ns/pod", ipam.Reservation{Kind: ipam.OwnerName, Interface: "eth0"}
		_, err := c.UpdateBlock(t.Context(), reserved)
		must(t, err)
		var lists atomic.Int32 // the first is that of this node's blocks
		c.Fake.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
			if r.Method == "List" && r.Object.Kind == datastore.BlockKind && lists.Add(1) > 1 {
				return datastoretest.Unavailable
			}
			return datastoretest.None
		})
		store, stop := statetest.Run(t, state.Config{Cache: datastore.NewCache(c.Fake), Node: "n1"})
		defer stop()
		time.Sleep(time.Second)
		if now := store.Snapshot().Cluster; now.VXLANSources != nil || !now.Topology.Incomplete {
			t.Error("complete before blocks were listed")
		}
		c.Claim("far", "10.6.0.64/26", "n2")
		c.Fake.SetFaults(nil)
		time.Sleep(time.Minute)
		describe := func(s *state.Topology) (out []string) {
			for _, n := range s.Networks {
				out = append(out, strings.TrimSpace(fmt.Sprint(n.Name, " ", n.Prefixes, " ", n.Blocks, " ", n.Reason)))
			}
			return out
		}
		s := store.Snapshot().Cluster.Topology
		if diff := cmp.Diff([]string{"far [10.6.0.0/16] [{10.6.0.64/26 n2}]", "pods [10.5.0.0/16] [{10.5.0.0/26 n1} {10.5.0.64/26 n2}]"}, describe(s)); diff != "" || s.Incomplete || len(s.Nodes) != 1 {
			t.Errorf("incomplete %v, %d nodes (-want +got):\n%s", s.Incomplete, len(s.Nodes), diff)
		}
		if diff := cmp.Diff("map[10.6.0.65:[192.0.2.2]]", fmt.Sprint(store.Snapshot().Cluster.VXLANSources)); diff != "" {
			t.Errorf("sources over VXLAN (-want +got):\n%s", diff)
		}
		for subnet, want := range map[string]string{"10.5.0.1/26": "pool true", "10.5.0.65/26": "pool false", "10.9.0.1/26": "none false"} {
			pool, own := s.PoolOf(netip.MustParsePrefix(subnet).Masked())
			if got := fmt.Sprint(map[string]string{"": "none", reserved.Pool: "pool"}[pool], " ", own); got != want {
				t.Errorf("%s: %s, want %s", subnet, got, want)
			}
		}
	})
}

// task is a task whose Sync is a function. It remembers the parts that had changed at each call.
type task struct {
	schedule state.Schedule
	sync     func(*state.Snapshot) (state.Status, error)

	mu    sync.Mutex
	calls []state.Part
}

func (t *task) Schedule() state.Schedule { return t.schedule }

func (t *task) Sync(_ context.Context, now *state.Snapshot) (state.Status, error) {
	t.mu.Lock()
	t.calls = append(t.calls, now.Changed)
	t.mu.Unlock()
	if t.sync == nil {
		return state.Status{}, nil
	}
	return t.sync(now)
}

// take returns the changed parts of the calls since the last take.
func (t *task) take() (calls []state.Part) {
	t.mu.Lock()
	defer t.mu.Unlock()
	calls, t.calls = t.calls, nil
	return calls
}

func attach(t *testing.T, l *ledger.Ledger, id string) {
	t.Helper()
	_, err := l.Allocate(t.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: id, IfName: "eth0"},
		Shared: ipam.SharedResources{Guard: true}})
	must(t, err)
}

// TestChanged: a task is synced only after a change of its parts, learns the results of another task, and is not delayed
// by a third one.
func TestChanged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l, release := statetest.NewLedger(t.TempDir()), make(chan struct{})
		writer := &task{schedule: state.Schedule{On: state.Attachments}, sync: func(now *state.Snapshot) (state.Status, error) {
			return state.Status{Results: state.Results{Node: &state.Node{Exists: len(now.Ledger.Attachments) > 0}}}, nil
		}}
		reader := &task{schedule: state.Schedule{On: state.NodeResult}}
		slow := &task{schedule: state.Schedule{Name: "slow", On: state.Attachments}, sync: func(*state.Snapshot) (state.Status, error) {
			<-release
			return state.Status{}, nil
		}}
		store, stop := statetest.Run(t, state.Config{Ledger: l}, writer, reader, slow)
		defer stop()
		defer close(release)
		time.Sleep(time.Second)
		if first := writer.take(); !slices.Equal(first, []state.Part{state.All}) || len(reader.take()) == 0 {
			t.Errorf("first syncs: %b", first)
		}
		if got := store.Snapshot().Pending; !slices.Equal(got, []string{"slow"}) {
			t.Errorf("pending: %q", got)
		}
		for _, step := range []struct {
			name           string
			change         func()
			writer, reader int
		}{
			{"the first container", func() { attach(t, l, "a") }, 1, 1},
			{"the same result", func() { attach(t, l, "b") }, 1, 0},
			{"a notification without a change", store.Notify, 0, 0},
			{"another process, without a notification", func() { attach(t, statetest.NewLedger(filepath.Dir(l.RunDir())), "c"); time.Sleep(5 * time.Second) }, 1, 0},
		} {
			step.change()
			time.Sleep(time.Second)
			if w, r := writer.take(), reader.take(); len(w) != step.writer || len(r) != step.reader || len(w) > 0 && w[0].Has(state.Resync) {
				t.Errorf("%s: syncs for %b and %b, want %d and %d", step.name, w, r, step.writer, step.reader)
			}
		}
		time.Sleep(state.ResyncInterval)
		if got := reader.take(); !slices.Equal(got, []state.Part{state.All}) || len(store.Snapshot().Pending) > 0 {
			t.Errorf("resyncs for %b, pending %q", got, store.Snapshot().Pending)
		}
	})
}

// TestRetry: a Sync that fails is repeated with the same changes, at growing intervals. Its error and its problems are
// logged once, and listed as long as they exist.
func TestRetry(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var broken atomic.Bool
		broken.Store(true)
		var log bytes.Buffer
		failing := &task{schedule: state.Schedule{Name: "routing", Failure: "no routes"}, sync: func(*state.Snapshot) (out state.Status, err error) {
			if broken.Load() {
				out.Problem("NoNodeAddress", "eth1 has no address", "add one")
				err = errors.New("refused")
			}
			return out, err
		}}
		store, stop := statetest.Run(t, state.Config{Log: slog.New(slog.NewTextHandler(&log, nil))}, failing)
		time.Sleep(20 * time.Second)
		if got := failing.take(); len(got) != 6 || got[5] != state.All { // after 0, 0.5, 1.5, 3.5, 7.5 and 15.5 s
			t.Errorf("syncs for %b", got)
		}
		got := store.Snapshot().Problems
		if len(got) != 2 || got[0] != (api.Problem{Task: "routing", Name: "NoNodeAddress", Message: "eth1 has no address", Fix: "add one"}) ||
			got[1].Name != api.SyncFailed || got[1].Message != "no routes: refused" {
			t.Errorf("problems: %+v", got)
		}
		broken.Store(false)
		time.Sleep(8 * time.Second)
		if stop(); len(store.Snapshot().Problems) > 0 || strings.Count(log.String(), "refused") != 1 || strings.Count(log.String(), "add one") != 1 {
			t.Errorf("problems %+v, log:\n%s", store.Snapshot().Problems, &log)
		}
	})
}

// TestPause: changes are collected for a pause that grows with the time of a Sync. One that an ADD waits for ends it early.
func TestPause(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		awaited    state.Part
		took, want time.Duration
		resync     bool
	}{
		{state.PluginStep, time.Millisecond, 2 * time.Millisecond, false}, {0, time.Millisecond, 50 * time.Millisecond, false},
		{state.PluginStep, time.Second, 300 * time.Millisecond, false}, {0, time.Second, 2 * time.Second, false},
		{0, time.Second, 50 * time.Millisecond, true},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := make(chan time.Time, 10)
			store, stop := statetest.Run(t, state.Config{}, &task{
				schedule: state.Schedule{On: state.PluginStep, Awaited: tt.awaited, MinInterval: 50 * time.Millisecond},
				sync: func(*state.Snapshot) (state.Status, error) {
					began <- time.Now()
					time.Sleep(tt.took)
					return state.Status{}, nil
				}})
			defer stop()
			<-began
			if time.Sleep(5 * time.Second); !tt.resync {
				store.Notify()
			}
			first := <-began
			for range 3 {
				store.Notify()
			}
			time.Sleep(10 * time.Second)
			if got := (<-began).Sub(first) - tt.took; got != tt.want || len(began) > 0 {
				t.Errorf("%+v: the next sync begins after %v, and %d more follow", tt, got, len(began))
			}
		})
	}
}

// TestUnreadableLedger: no task takes a ledger that cannot be read for one without containers.
func TestUnreadableLedger(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		l, lock := statetest.NewLedger(dir), dir+"/run.lock"
		attach(t, l, "a")
		block := func() { must(t, errors.Join(os.Remove(lock), os.Mkdir(lock, 0o700))) }
		block()
		user := &task{schedule: state.Schedule{On: state.Attachments}, sync: func(now *state.Snapshot) (state.Status, error) {
			if len(now.Ledger.Attachments) != 1 {
				t.Errorf("a sync with %v", now.Ledger.Attachments)
			}
			return state.Status{}, nil
		}}
		_, stop := statetest.Run(t, state.Config{Ledger: l}, user)
		defer stop()
		time.Sleep(time.Minute)
		must(t, os.Remove(lock))
		time.Sleep(2500 * time.Millisecond)
		block()
		time.Sleep(time.Minute)
		if len(user.take()) < 2 {
			t.Error("the task does not go on with the last contents")
		}
	})
}

// TestHost: snapshots follow the links and addresses of the host. A container changes only the part HostEnds.
func TestHost(t *testing.T) {
	t.Parallel()
	ns, id := testutil.NewNetns(t), ipam.AttachmentID{Network: "lan", ContainerID: "a", IfName: "eth0"}
	var seen atomic.Pointer[state.Snapshot]
	user := &task{schedule: state.Schedule{On: state.Interfaces | state.HostEnds, Resync: time.Hour}, sync: func(now *state.Snapshot) (state.Status, error) {
		seen.Store(now)
		return state.Status{}, nil
	}}
	statetest.Run(t, state.Config{Netns: ns}, user)
	testutil.Eventually(t, "the first sync", func() bool { return seen.Load() != nil })
	end := link.HostVethName(id.String())
	for _, step := range []struct {
		command string
		changed state.Part
		done    func(state.Host) bool
	}{
		{fmt.Sprintf("link add %s type veth peer name eth0 netns /proc/%d/fd/%d", end, os.Getpid(), testutil.NewNetns(t).Fd()), state.HostEnds,
			func(h state.Host) bool { _, ok := h.HostEnd(id); return ok }},
		{"link del " + end, state.HostEnds, func(h state.Host) bool { _, ok := h.HostEnd(id); return !ok }},
		{"link add br0 type bridge", state.Interfaces, func(h state.Host) bool { _, ok := h.LinkByName("br0"); return ok }},
		{"link set br0 name br1", state.Interfaces, func(h state.Host) bool { _, ok := h.LinkByName("br0"); return !ok }},
		{"addr add 192.0.2.1/24 dev br1", state.Interfaces, func(h state.Host) bool { l, _ := h.Link("br1"); return len(l.Addrs) == 1 }},
		{"link set br1 mtu 1400", state.Interfaces, func(h state.Host) bool { l, _ := h.Link("br1"); return l.MTU == 1400 }},
	} {
		user.take()
		testutil.Batch(t, ns, "ip", step.command)
		testutil.Eventually(t, step.command, func() bool { return step.done(seen.Load().Host) })
		for _, changed := range user.take() {
			if changed&(state.Interfaces|state.HostEnds) != step.changed {
				t.Errorf("%s: parts %b have changed, want %b", step.command, changed, step.changed)
			}
		}
	}
}
