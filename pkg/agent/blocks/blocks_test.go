package blocks

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	promtest "github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/controller"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// node is a node of a test with its ledger, and an agent that can be stopped.
type node struct {
	*Task
	others *results
	dir    string
	cancel context.CancelFunc
	ended  chan error
}

func newLedger(dir string) *ledger.Ledger {
	return ledger.New(ledger.Options{RunDir: filepath.Join(dir, "run"), AuditLog: filepath.Join(dir, "audit.jsonl"), Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
}

// newTask returns the task of a node in dir, which does not run.
func newTask(t *testing.T, b datastore.Backend, name, dir string, log *slog.Logger, options ...func(*Config)) *Task {
	t.Helper()
	cache, l := datastore.NewCache(b), newLedger(dir)
	store := state.New(state.Config{Ledger: l, Log: log, Cache: cache, Node: datastore.NodeID(name)})
	conf := Config{Backend: b, State: store, Ledger: l, Node: datastore.NodeID(name), Hostname: name, StateFile: filepath.Join(dir, "node.json"),
		Log: log, Lead: controller.New(controller.Config{Backend: b, Log: log}).Run}
	for _, change := range options {
		change(&conf)
	}
	task, err := New(conf)
	if err != nil {
		t.Fatal(err)
	}
	return task
}

// results stands for the other tasks of an agent.
type results struct{ latest atomic.Pointer[state.Results] }

func (*results) Schedule() state.Schedule { return state.Schedule{On: state.PluginStep} }

func (r *results) Sync(context.Context, *state.Snapshot) (state.Status, error) {
	return state.Status{Results: *cmp.Or(r.latest.Load(), &state.Results{})}, nil
}

// publish has the other tasks return results.
func (n *node) publish(r state.Results) {
	n.others.latest.Store(&r)
	n.State.Notify()
}

func (n *node) setAddresses(addresses []netip.Addr) {
	n.publish(state.Results{Routing: &state.Routing{Addresses: addresses}})
}

// start starts the agent of a node in dir, and waits until it is connected.
func start(t *testing.T, b datastore.Backend, name, dir string, options ...func(*Config)) *node {
	t.Helper()
	task := newTask(t, b, name, dir, slog.New(slog.NewTextHandler(t.Output(), nil)).With("node", name), options...)
	others := &results{}
	task.State.Add(task, others)
	ctx, cancel := context.WithCancel(t.Context())
	n := &node{task, others, dir, cancel, make(chan error, 1)}
	go func() { n.ended <- task.State.Run(ctx) }()
	t.Cleanup(n.stop)
	eventually(t, "connected", func() bool { return task.Err() == nil })
	return n
}

func (n *node) stop() {
	n.cancel()
	n.ended <- <-n.ended
}

func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !ok(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("after a minute not %s", what)
		}
	}
}

func attachmentOf(container string) ipam.AttachmentID {
	return ipam.AttachmentID{Network: "lan", ContainerID: container, IfName: "eth0"}
}

// add allocates as a plugin does.
func (n *node) add(t *testing.T, pool, container string) (netip.Addr, error) {
	t.Helper()
	req := ipam.AllocateRequest{Attachment: attachmentOf(container), ClusterPool: pool, Owner: container}
	for {
		a, err := n.Ledger.Allocate(t.Context(), req)
		if errors.Is(err, ipam.ErrNotCounted) {
			used, err := n.Count(t.Context(), client.Count{Pool: pool, Applicant: ipam.Applicant{Owner: container}})
			if req.UsedElsewhere = &used; err != nil {
				return netip.Addr{}, err
			}
			continue
		}
		var askAgent *ipam.AskAgentError
		if !errors.As(err, &askAgent) {
			if err != nil {
				return netip.Addr{}, err
			}
			return a.Addresses[0].Prefix.Addr(), nil
		}
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		err = n.Claim(ctx, client.Claim{Pool: pool, Owner: container, Fallback: askAgent.Fallback})
		cancel()
		if err != nil {
			return netip.Addr{}, err
		}
		req.AgentAsked = true
	}
}

func putPool(t *testing.T, b datastore.Backend, name, spec string) datastore.Pool {
	t.Helper()
	return datastoretest.PutPool(t, datastore.Client{Backend: b}, name, spec)
}

// createPool creates a pool without cooldown. The first address of a flat one is its gateway.
func createPool(t *testing.T, b datastore.Backend, name, subnet string, mode v1alpha1.PoolMode) {
	t.Helper()
	gateway := ""
	if mode == v1alpha1.PoolFlat {
		gateway = ", gateway: " + netip.MustParsePrefix(subnet).Addr().Next().String()
	}
	putPool(t, b, name, fmt.Sprintf("mode: %s, cooldown: 0s, ipv4: {ranges: [{subnet: %s%s}]}", mode, subnet, gateway))
}

// TestFlatPool: nodes can use a pool to its last address, and get addresses that others
// release.
func TestFlatPool(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	createPool(t, b, "lan", "192.0.2.0/29", v1alpha1.PoolFlat)
	nodes := []*node{start(t, b, "n1", t.TempDir()), start(t, b, "n2", t.TempDir())}
	got := make(map[netip.Addr]string)
	for i := range 5 { // six hosts, minus the gateway
		name := fmt.Sprint("c", i)
		a, err := nodes[i%2].add(t, "lan", name)
		if err != nil {
			t.Fatal(err)
		}
		if other := got[a]; other != "" {
			t.Fatalf("%s has %s, and so has %s", name, a, other)
		}
		got[a] = name
	}
	var exhausted *block.ClusterExhaustedError
	if a, err := nodes[1].add(t, "lan", "more"); !errors.As(err, &exhausted) {
		t.Fatalf("from a full pool: %s, %v", a, err)
	}
	if n := promtest.ToFloat64(nodes[1].metrics.claims.WithLabelValues("full")); n != 1 {
		t.Errorf("%v claims from a full pool were counted, want 1", n)
	}
	if _, err := nodes[0].Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "c0", IfName: "eth0"}}); err != nil {
		t.Fatal(err)
	}
	eventually(t, "released for the other node", func() bool { _, err := nodes[1].add(t, "lan", "more"); return err == nil })
}

// TestCooldown: from a full pool, a node gets the address that its own container has just released.
func TestCooldown(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	putPool(t, b, "lan", "ipv4: {ranges: [{subnet: 192.0.2.0/30, gateway: 192.0.2.1}]}") // one address
	n := start(t, b, "n1", t.TempDir())
	for _, name := range []string{"c1", "c2"} {
		if _, err := n.add(t, "lan", name); err != nil {
			t.Fatal(name, err)
		}
		if _, err := n.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: name, IfName: "eth0"}}); err != nil {
			t.Fatal(err)
		}
	}
}

// TestNoLists: the syncs after an ADD or DEL list no blocks, since the API server of Kubernetes reads those of all nodes for that.
func TestNoLists(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	createPool(t, b, "lan", "10.5.0.0/16", v1alpha1.PoolFlat)
	n := start(t, b, "n1", t.TempDir())
	eventually(t, "cached", func() bool { return n.cluster().OwnBlocks != nil })
	var lists atomic.Int32
	b.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method == "List" && r.Object.Kind == datastore.BlockKind {
			lists.Add(1)
		}
		return datastoretest.None
	})
	inUse := func(want bool) func() bool {
		return func() bool {
			all := n.cluster().OwnBlocks
			return want == slices.ContainsFunc(all, func(b datastore.Block) bool { return b.InUse })
		}
	}
	for i := range 5 {
		name := fmt.Sprint("c", i)
		if _, err := n.add(t, "lan", name); err != nil {
			t.Fatal(err)
		}
		eventually(t, "written that the address is in use", inUse(true))
		if _, err := n.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: name, IfName: "eth0"}}); err != nil {
			t.Fatal(err)
		}
		eventually(t, "written that no address is in use", inUse(false))
	}
	// Some are allowed: the leader begins to follow the pool, and the cache may be behind on a busy machine.
	if got := lists.Load(); got > 5 {
		t.Errorf("%d lists of blocks, want at most 5; without the cache, there are 2 for each container", got)
	}
}

// TestQuotaSpares: the free addresses that nodes keep leave enough of the quota for other nodes.
func TestQuotaSpares(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	pool := putPool(t, b, "lan", "ipv4: {ranges: [{subnet: 10.5.0.0/16}]}, quota: {total: 50}")
	for i := range 4 {
		n := start(t, b, fmt.Sprint("n", i), t.TempDir())
		eventually(t, "the pool has a status", func() bool { return n.Pools()[pool.UID].ClusterFree > 0 })
		if _, err := n.add(t, "lan", "c"); err != nil {
			t.Fatalf("node %d: %v", i, err)
		}
		if _, err := n.manager.Sync(t.Context(), pool.UID); err != nil { // claims the spares
			t.Fatal(err)
		}
	}
}

// TestDeletePool: a pool whose deletion was requested is deleted when the last container has released its address.
func TestDeletePool(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	createPool(t, b, "lan", "192.0.2.0/29", v1alpha1.PoolFlat)
	n := start(t, b, "n1", t.TempDir())
	if _, err := n.add(t, "lan", "c1"); err != nil {
		t.Fatal(err)
	}
	if left, err := n.Client.DeletePool(t.Context(), "lan"); left == 0 || err != nil {
		t.Fatalf("%d blocks are left, %v", left, err)
	}
	if _, err := n.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "c1", IfName: "eth0"}}); err != nil {
		t.Fatal(err)
	}
	eventually(t, "deleted", func() bool { _, err := n.Client.Pool(t.Context(), "lan"); return errors.Is(err, datastore.ErrNotFound) })
}

// TestUnusedPool: a node that does not use a pool lists its blocks only once.
func TestUnusedPool(t *testing.T) {
	t.Parallel()
	b, dir := datastoretest.NewFake(), t.TempDir()
	task := newTask(t, b, "n1", dir, slog.New(slog.DiscardHandler))
	lists, last := 0, make(map[string]synced)
	b.SetFaults(func(datastoretest.Request) datastoretest.Fault {
		if lists++; lists == 1 {
			return datastoretest.Unavailable // tried again
		}
		return datastoretest.None
	})
	for range 4 {
		_, _ = task.syncPool(t.Context(), &state.Snapshot{}, "uid", last)
		s := last["uid"]
		s.next = time.Now().Add(-time.Second)
		last["uid"] = s
	}
	if lists != 2 {
		t.Errorf("%d lists", lists)
	}
}

// TestLostRelease: a block of a deleted pool whose record no longer exists is removed from the ledger.
func TestLostRelease(t *testing.T) {
	t.Parallel()
	b, dir, ctx := datastoretest.NewFake(), t.TempDir(), t.Context()
	task := newTask(t, b, "n1", dir, slog.New(slog.DiscardHandler))
	err := errors.Join(task.Ledger.SetPools(ctx, []ipam.Pool{{Name: "lan", UID: "uid"}}),
		task.Ledger.AddBlock(ctx, "uid", netip.MustParsePrefix("192.0.2.7/32"), 1, ""), task.Ledger.SetPools(ctx, nil))
	now, localErr := task.State.ReadLedger(ctx)
	err = errors.Join(err, localErr)
	for _, uid := range task.poolsToSync(now) {
		_, syncErr := task.syncPool(ctx, now, uid, make(map[string]synced))
		err = errors.Join(err, syncErr)
	}
	if left, lerr := task.Ledger.PoolOnNode(ctx, "uid"); len(left.Blocks) > 0 || err != nil || lerr != nil {
		t.Errorf("the ledger has the blocks %v, %v, %v", left.Blocks, err, lerr)
	}
}

// TestUnknownPool: a claim from an unknown pool fails immediately.
func TestUnknownPool(t *testing.T) {
	t.Parallel()
	n := start(t, datastoretest.NewFake(), "n1", t.TempDir())
	var field *ipam.FieldError
	if err := n.Claim(t.Context(), client.Claim{Pool: "nosuch"}); !errors.As(err, &field) || field.Path != "ipam.pool" {
		t.Errorf("got %v", err)
	}
}

// TestRequestedAddress: an address outside of the ranges can be requested, unless another pool or a node has it.
func TestRequestedAddress(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	putPool(t, b, "lan", "ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.199}]}")
	putPool(t, b, "db", "ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.200}]}")
	putPool(t, b, "red", "tenant: red, ipv4: {ranges: [{subnet: 192.0.2.0/24}]}")
	n, other := start(t, b, "n1", t.TempDir()), start(t, b, "n2", t.TempDir())
	other.setAddresses([]netip.Addr{netip.MustParseAddr("192.0.2.12"), netip.MustParseAddr("192.0.2.112")})
	eventually(t, "the addresses of n2 are known", func() bool {
		return slices.ContainsFunc(n.cluster().Nodes, func(o datastore.Node) bool { return len(o.Addresses) > 0 })
	})
	for address, want := range map[string]string{"192.0.2.50": "", "192.0.2.150": "", "192.0.2.210": `ips: 192.0.2.210 is in a range of pool "db"`,
		"192.0.2.12": `ips: 192.0.2.12 is an address of node "n2"`, "192.0.2.112": `ips: 192.0.2.112 is an address of node "n2"`} {
		err := n.Claim(t.Context(), client.Claim{Pool: "lan", Addresses: []netip.Addr{netip.MustParseAddr(address)}})
		if err == nil && want != "" || err != nil && err.Error() != want {
			t.Errorf("%s: %v, want %q", address, err, want)
		}
	}
	if err := n.Claim(t.Context(), client.Claim{Pool: "red", Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.12")}}); err != nil {
		t.Errorf("on the network of a tenant: %v", err)
	}
}

// TestReadErrors: an agent that may not read pools, or not lead, says so.
func TestReadErrors(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, dir := datastoretest.NewFake(), t.TempDir()
		b.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
			if r.Object.Kind == datastore.PoolKind || r.Object.Name == "leader" {
				return datastoretest.Unavailable
			}
			return datastoretest.None
		})
		var text bytes.Buffer
		n := newTask(t, b, "n1", dir, slog.New(slog.NewTextHandler(&text, nil)))
		n.State.Add(n)
		stop := testutil.RunTasks(t, n.State)
		time.Sleep(time.Minute)
		err := n.claim(t.Context(), client.Claim{Pool: "lan"}, netip.Addr{})
		stop()
		if !errors.Is(err, datastore.ErrUnavailable) {
			t.Errorf("claim: %v", err)
		}
		for _, want := range []string{"cannot read all objects of the datastore", "cannot become the leader of the cluster"} {
			if n := strings.Count(text.String(), want); n != 1 {
				t.Errorf("%q was logged %d times, want once:\n%s", want, n, &text)
			}
		}
	})
}

// TestClaimMetric: a claim that succeeds after several attempts counts once, and one that its plugin has given up does not count.
func TestClaimMetric(t *testing.T) {
	t.Parallel()
	b, r := datastoretest.NewFake(), prometheus.NewRegistry()
	createPool(t, b, "lan", "192.0.2.0/24", v1alpha1.PoolFlat)
	n := start(t, b, "n1", t.TempDir())
	r.MustRegister(n.metrics.claims)
	claim := func(change func(cancel func())) error {
		n.setErr(errConnecting)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		defer time.AfterFunc(2*claimInterval, func() { change(cancel) }).Stop()
		return n.Claim(ctx, client.Claim{Pool: "lan"})
	}
	if err := claim(func(func()) { n.setErr(nil) }); err != nil {
		t.Error(err)
	}
	if err := claim(func(cancel func()) { cancel() }); err == nil {
		t.Error("a claim without the datastore succeeded")
	}
	families, err := r.Gather()
	if err != nil {
		t.Fatal(err)
	}
	got := make(map[string]float64)
	for _, m := range families[0].GetMetric() {
		got[m.GetLabel()[0].GetValue()] = m.GetCounter().GetValue()
	}
	if got["ok"] != 1 || got["error"] != 0 {
		t.Errorf("counted %v", got)
	}
}

// TestConflicts: a conflict counts, and other tasks know of it, until a sync of its pool succeeds without finding it.
func TestConflicts(t *testing.T) {
	t.Parallel()
	task := newTask(t, datastoretest.NewFake(), "n1", t.TempDir(), slog.New(slog.DiscardHandler))
	held := datastore.BlockSpec{Pool: "lan", Node: "n2"}
	finds := func() error { task.notify(block.Conflict, held); return nil }
	for i, tt := range []struct {
		pool string
		sync func() error
		want int
	}{
		{"lan", finds, 1},
		{"lan", finds, 1},
		{"lan", func() error { return datastore.ErrUnavailable }, 1},
		{"other", func() error { return nil }, 1},
		{"lan", func() error { return nil }, 0},
	} {
		task.findConflicts(tt.pool, func() bool { return tt.sync() == nil })
		out, err := task.Sync(t.Context(), &state.Snapshot{})
		if n := task.countConflicts(); err != nil || int(n) != tt.want || len(out.Membership.Conflicts) != tt.want {
			t.Errorf("sync %d: the metric is %v, and the result %v; want %d conflicts: %v", i, n, out.Membership.Conflicts, tt.want, err)
		}
	}
}

// TestSessionExists: a node connects soon after the session of another agent with its identity has ended, as that of the one before a power
// failure does. If that session stays, it belongs to another host, and the node never takes over.
func TestSessionExists(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		n := start(t, b, "n1", t.TempDir())
		for _, tt := range []struct {
			lasts    time.Duration
			connects bool
		}{{2 * datastore.SessionTTL, true}, {2 * twinTimeout, false}} {
			other, err := b.OpenSession(t.Context(), "node/n1", "other", datastore.SessionTTL, func(string) bool { return true })
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(tt.lasts)
			if err := n.Err(); !errors.Is(err, datastore.ErrSessionExists) {
				t.Errorf("beside another agent: %v", err)
			}
			_ = other.Close(t.Context())
			time.Sleep(2 * minDelay)
			if err := n.Err(); (err == nil) != tt.connects {
				t.Errorf("after another agent has run for %v: %v", tt.lasts, err)
			}
		}
	})
}

// deafSessions is a Backend whose sessions do not notice that they were taken over, as when the watch of a Lease stalls.
type deafSessions struct{ datastore.Backend }

type deafSession struct {
	datastore.Session
	ctx context.Context
	end context.CancelFunc
}

func (b deafSessions) OpenSession(ctx context.Context, name, holder string, ttl time.Duration, takeOver func(string) bool) (datastore.Session, error) {
	s, err := b.Backend.OpenSession(ctx, name, holder, ttl, takeOver)
	if err != nil {
		return nil, err
	}
	ctx, end := context.WithCancel(ctx)
	return deafSession{s, ctx, end}, nil
}

func (s deafSession) Context() context.Context { return s.ctx }

func (s deafSession) Close(ctx context.Context) error {
	s.end()
	return s.Session.Close(ctx)
}

// TestUnnoticedTwin: an agent that has missed the loss of its session claims nothing once its twin does.
func TestUnnoticedTwin(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		createPool(t, b, "lan", "192.0.2.0/24", v1alpha1.PoolFlat)
		first := start(t, deafSessions{b}, "n1", t.TempDir(), func(c *Config) { c.Lead = nil })
		challenger, err := b.OpenSession(t.Context(), "node/n1", "twin", datastore.SessionTTL, func(string) bool { return true })
		if err != nil {
			t.Fatal(err)
		}
		_ = challenger.Close(t.Context())
		twin := start(t, b, "n1", t.TempDir())
		time.Sleep(block.RecoveryTime + 2*checkInterval)
		if _, err := twin.add(t, "lan", "c1"); err != nil {
			t.Fatal(err)
		}
		if err := first.claim(t.Context(), client.Claim{Pool: "lan", Owner: "c2"}, netip.Addr{}); !errors.Is(err, datastore.ErrSessionExists) {
			t.Errorf("a claim of the first agent: %v", err)
		}
	})
}

// TestPause: an idle agent sends no requests of its own. While the datastore pauses it claims nothing, and afterwards it goes on
// without a write and without a list.
func TestPause(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		createPool(t, b, "lan", "192.0.2.0/24", v1alpha1.PoolFlat)
		n := start(t, b, "n1", t.TempDir())
		if _, err := n.add(t, "lan", "c1"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Hour)
		var resuming atomic.Bool
		b.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
			if !resuming.Load() || r.Method != "Watch" && r.Selector.Name == "" {
				t.Errorf("after the pause: %t, %+v", resuming.Load(), r)
			}
			return datastoretest.None
		})
		time.Sleep(10 * time.Minute)
		b.SetInterrupted(true)
		if err := n.claim(t.Context(), client.Claim{Pool: "lan", Owner: "c2"}, netip.Addr{}); err == nil || !strings.Contains(err.Error(), "not connected") {
			t.Errorf("a claim with a session that is in doubt: %v", err)
		}
		time.Sleep(time.Minute)
		if m := n.State.Snapshot().Membership; m.Reason == "" || !n.isAway() {
			t.Errorf("in the pause: %+v, away: %t", m, n.isAway())
		}
		resuming.Store(true)
		b.SetInterrupted(false)
		time.Sleep(10 * time.Minute)
		if m := n.State.Snapshot().Membership; m.Reason != "" || n.Err() != nil {
			t.Errorf("after the pause: %+v, %v", m, n.Err())
		}
		b.SetFaults(nil)
	})
}

// TestBootWithoutNetwork: however long the datastore was away, a node connects so soon that it claims within 30 seconds, with the
// wait for the session from before the boot.
func TestBootWithoutNetwork(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		n := start(t, b, "n1", t.TempDir())
		for range 10 {
			b.SetConnected(false)
			b.ExpireSession("node/n1")
			time.Sleep(5 * time.Minute)
			b.SetConnected(true)
			time.Sleep(25*time.Second - datastore.SessionTTL)
			if err := n.Err(); err != nil {
				t.Error(err)
			}
		}
	})
}

// TestRestart: a restarted agent keeps its blocks. A second one with the same identity is
// refused.
func TestRestart(t *testing.T) {
	t.Parallel()
	b, dir := datastoretest.NewFake(), t.TempDir()
	createPool(t, b, "pods", "10.5.0.0/16", v1alpha1.PoolRouted)
	n := start(t, b, "n1", dir)
	first, err := n.add(t, "pods", "c1")
	if err != nil {
		t.Fatal(err)
	}
	twin := newTask(t, b, "n1", t.TempDir(), slog.New(slog.DiscardHandler))
	if err := twin.connect(t.Context()); !errors.Is(err, datastore.ErrSessionExists) {
		t.Errorf("a second agent with the same identity: %v", err)
	}
	addresses := func() string {
		record, err := n.Client.Node(t.Context(), "n1")
		return fmt.Sprint(record.Addresses, err)
	}
	const known = "[192.0.2.1] <nil>"
	n.setAddresses([]netip.Addr{netip.MustParseAddr("192.0.2.1")})
	eventually(t, "addresses", func() bool { return addresses() == known })
	n.stop()
	n = start(t, b, "n1", dir)
	if got := addresses(); got != known {
		t.Errorf("after a restart the addresses are %s", got)
	}
	second, err := n.add(t, "pods", "c2")
	if err != nil || netip.PrefixFrom(first, 26).Masked() != netip.PrefixFrom(second, 26).Masked() {
		t.Errorf("after a restart %s, %v; before it %s", second, err, first)
	}
	blocks, err := n.Client.Blocks(t.Context(), datastore.Selector{Node: "n1"})
	if err != nil || len(blocks) != 1 {
		t.Errorf("blocks %v, %v", blocks, err)
	}
}

// TestShutdown: a node that shuts down releases the addresses that no container uses, although they are in cooldown. One whose agent restarts
// keeps them.
func TestShutdown(t *testing.T) {
	t.Parallel()
	for _, shutsDown := range []bool{false, true} {
		b := datastoretest.NewFake()
		putPool(t, b, "lan", "ipv4: {ranges: [{subnet: 192.0.2.0/29, gateway: 192.0.2.1}]}, cooldown: 1h")
		n := start(t, b, "n1", t.TempDir())
		n.publish(state.Results{Node: &state.Node{ShutsDown: shutsDown}})
		eventually(t, "published", func() bool { return n.State.Snapshot().Node != nil })
		for _, c := range []string{"c1", "c2", "c3"} {
			if _, err := n.add(t, "lan", c); err != nil {
				t.Fatal(err)
			}
		}
		for _, c := range []string{"c1", "c2"} {
			if _, err := n.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: c, IfName: "eth0"}}); err != nil {
				t.Fatal(err)
			}
		}
		n.stop()
		blocks, err := n.Client.Blocks(t.Context(), datastore.Selector{Node: "n1"})
		if err != nil || len(blocks) == 0 || (len(blocks) == 1) != shutsDown {
			t.Errorf("shuts down: %t: blocks %v, %v", shutsDown, blocks, err)
		}
	}
}

// TestFullDisk: a node claims blocks although it cannot write node.json.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	b, dir := datastoretest.NewFake(), t.TempDir()
	createPool(t, b, "lan", "192.0.2.0/24", v1alpha1.PoolFlat)
	if err := os.Mkdir(filepath.Join(dir, "node.json"), 0o755); err != nil { // no file can replace it
		t.Fatal(err)
	}
	n := start(t, b, "n1", dir)
	if _, err := n.add(t, "lan", "c1"); err != nil {
		t.Error(err)
	}
	n.stop()
	start(t, b, "n1", dir)
}

// TestLedgerLost: if the ledger is deleted while the agent runs, the new one gets the cluster pools, too.
func TestLedgerLost(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	createPool(t, b, "lan", "192.0.2.0/24", v1alpha1.PoolFlat)
	n := start(t, b, "n1", t.TempDir())
	if _, err := n.add(t, "lan", "c1"); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(n.Ledger.RunDir()); err != nil {
		t.Fatal(err)
	}
	eventually(t, "known to the new ledger", func() bool { _, err := n.Ledger.ClusterPool(t.Context(), "lan"); return err == nil })
	if _, err := n.add(t, "lan", "c2"); err != nil {
		t.Error(err)
	}
}

// TestPoolStatus: a new status of a pool causes no sync of blocks.
func TestPoolStatus(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		createPool(t, b, "lan", "192.0.2.0/24", v1alpha1.PoolFlat)
		n := newTask(t, b, "n1", t.TempDir(), slog.New(slog.DiscardHandler))
		n.Lead = nil
		n.State.Add(n)
		defer testutil.RunTasks(t, n.State)()
		for i := range 2 {
			time.Sleep(time.Minute)
			p, syncs := n.cluster().Pools[0], promtest.ToFloat64(n.metrics.syncs.WithLabelValues("ok"))
			p.Status = v1alpha1.IPPoolStatus{Nodes: int32(i + 1)}
			if _, err := n.Client.UpdatePoolStatus(t.Context(), p); err != nil {
				t.Fatal(err)
			}
			time.Sleep(2 * checkInterval)
			if now := promtest.ToFloat64(n.metrics.syncs.WithLabelValues("ok")); n.Pools()[p.UID].Nodes != i+1 || now != syncs {
				t.Errorf("%+v, after %v more syncs", n.Pools(), now-syncs)
			}
		}
	})
}

// TestPoolMetrics: only the first nodes report how full the pools are.
func TestPoolMetrics(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	createPool(t, b, "lan", "192.0.2.0/24", v1alpha1.PoolFlat)
	var nodes []*node
	for i := range poolReporters + 1 {
		nodes = append(nodes, start(t, b, fmt.Sprint("n", i), t.TempDir()))
	}
	for i, n := range nodes {
		eventually(t, "all nodes and the status are known", func() bool { return len(n.cluster().Nodes) == len(nodes) && n.cluster().Pools[0].Status.Usable > 0 })
		want := 2
		if i == poolReporters {
			want = 0
		}
		if got := promtest.CollectAndCount(poolMetrics{n.Task}); got != want {
			t.Errorf("node %d reports %d metrics of a pool, want %d", i, got, want)
		}
	}
}

// TestDrawnReporters: few nodes report how full the pools are, also if they do not know each other.
func TestDrawnReporters(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ nodes, least, most int32 }{{3, 3, 3}, {5000, poolReporters, 2 * drawnReporters}} {
		c := state.Cluster{OwnNodeOnly: true, Networks: []datastore.Network{{Status: v1alpha1.NetworkStatus{Nodes: tt.nodes}}}}
		var got int32
		for i := range tt.nodes {
			if isReporter(c, datastore.NodeID(fmt.Sprint("n", i))) {
				got++
			}
		}
		if got < tt.least || got > tt.most {
			t.Errorf("%d of %d nodes report", got, tt.nodes)
		}
	}
}

// TestAddressOfUnknownNode: an agent that follows only its own node refuses the address of another one, too.
func TestAddressOfUnknownNode(t *testing.T) {
	t.Parallel()
	b, address := datastoretest.NewFake(), []netip.Addr{netip.MustParseAddr("192.0.2.2")}
	if err := (datastore.Client{Backend: b}).SetNode(t.Context(), "n2", datastore.NodeSpec{Addresses: address}); err != nil {
		t.Fatal(err)
	}
	store, _ := statetest.Run(t, state.Config{Cache: datastore.NewCache(b), Node: "n1", Kubernetes: true})
	task := &Task{Config: Config{State: store, Node: "n1"}}
	eventually(t, "read", func() bool { return task.cluster().Synced })
	var err error
	eventually(t, "decided", func() bool {
		err = task.checkRequested(block.Pool{}, address)
		return !errors.As(err, new(*block.RetryError))
	})
	if err == nil || !strings.Contains(err.Error(), `an address of node "n2"`) {
		t.Errorf("got %v", err)
	}
}

// TestStartOffline: after a boot without the datastore, a node allocates from its
// previous blocks.
func TestStartOffline(t *testing.T) {
	t.Parallel()
	b, dir := datastoretest.NewFake(), t.TempDir()
	createPool(t, b, "pods", "10.5.0.0/16", v1alpha1.PoolRouted)
	n := start(t, b, "n1", dir)
	before, err := n.add(t, "pods", "c1")
	if err != nil {
		t.Fatal(err)
	}
	eventually(t, "written to node.json", func() bool {
		s, _, err := ReadState(n.StateFile, "n1")
		return err == nil && len(s.Blocks) == 1
	})
	n.stop()
	booted := newLedger(t.TempDir())
	if blocks, err := StartOffline(t.Context(), booted, n.StateFile, "clone"); err == nil {
		t.Errorf("a clone of the host uses %d of its blocks", blocks)
	}
	if blocks, err := StartOffline(t.Context(), booted, n.StateFile, "n1"); err != nil || blocks != 1 {
		t.Fatalf("%d blocks, %v", blocks, err)
	}
	a, err := booted.Allocate(t.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "c2", IfName: "eth0"}, ClusterPool: "pods"})
	if err != nil || !netip.PrefixFrom(before, 26).Masked().Contains(a.Addresses[0].Prefix.Addr()) {
		t.Errorf("got %v, %v; the node has the block of %s", a.Addresses, err, before)
	}
}

// TestRestored: if a restore rolled back a node's record, the node claims its blocks
// again, whatever their records contain.
func TestRestored(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	createPool(t, b, "lan", "192.0.2.0/24", v1alpha1.PoolFlat)
	n := start(t, b, "n1", t.TempDir())
	a, err := n.add(t, "lan", "c1")
	if err != nil {
		t.Fatal(err)
	}
	ctx, pool := t.Context(), "lan"
	eventually(t, "registered", func() bool { s, err := n.Client.NodeState(ctx, "n1"); return err == nil && s.Spec.Epoch > 0 })
	cidr := netip.PrefixFrom(a, 32)
	eventually(t, "changed: the agent may write the block, too", func() bool {
		r, err := n.Client.Block(ctx, pool, cidr)
		r.Node = "n2"
		if err == nil {
			_, err = n.Client.UpdateBlock(ctx, r)
		}
		return err == nil
	})
	if err := n.Client.SetEpoch(ctx, "n1", 0); err != nil {
		t.Fatal(err)
	}
	eventually(t, "this node's again", func() bool {
		r, err := n.Client.Block(ctx, pool, cidr)
		return err == nil && r.Node == "n1"
	})
	if retry := (*block.RetryError)(nil); !errors.As(n.claim(ctx, client.Claim{Pool: "lan", Owner: "c2"}, netip.Addr{}), &retry) {
		t.Error("a node claims new blocks although others may not have claimed theirs again")
	}
}

// TestRestoredRevision: an agent notices that its record was rolled back, also if revisions were.
func TestRestoredRevision(t *testing.T) {
	t.Parallel()
	n := start(t, datastoretest.NewFake(), "n1", t.TempDir())
	eventually(t, "cached", func() bool { return len(n.cluster().Nodes) == 1 })
	if err := n.checkNode(t.Context(), &registration{writtenEpoch: 1, epoch: 1}); err != nil {
		t.Errorf("as it was written: %v", err)
	}
	if err := n.checkNode(t.Context(), &registration{writtenEpoch: 1 << 40}); !errors.Is(err, errRestored) {
		t.Errorf("with an older record: %v, want errRestored", err)
	}
}

// TestNodeDeleted: an agent that cannot write the record of its node again keeps the session, without which the leader would release the
// blocks.
func TestNodeDeleted(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	n := start(t, b, "n1", t.TempDir())
	b.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method == "Create" && r.Object.Kind == datastore.NodeKind { // as if Kubernetes had no Node
			return datastoretest.Unavailable
		}
		return datastoretest.None
	})
	if err := n.Client.DeleteNode(t.Context(), "n1"); err != nil {
		t.Fatal(err)
	}
	eventually(t, "noticed", func() bool { return n.Err() != nil })
	if all, err := b.Sessions(t.Context(), "node/"); len(all) != 1 || err != nil {
		t.Errorf("sessions %v, %v", all, err)
	}
	b.SetFaults(nil)
	eventually(t, "connected again", func() bool { return n.Err() == nil })
}

// TestOverlapWithInvalidPool: a pool that overlaps an older one stays disabled if that becomes invalid, also for an agent
// that has never read a valid version of it. Containers still have its addresses.
func TestOverlapWithInvalidPool(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	c := datastore.Client{Backend: b}
	const ranges = "{subnet: 192.0.2.0/24, start: 192.0.2.7, end: 192.0.2.7}"
	putPool(t, b, "older", "ipv4: {ranges: ["+ranges+"]}")
	n1 := start(t, b, "n1", t.TempDir())
	first, err := n1.add(t, "older", "a")
	if err != nil {
		t.Fatal(err)
	}
	eventually(t, "a status", func() bool { p, _ := c.Pool(t.Context(), "older"); return p.Status.Usable > 0 })
	putPool(t, b, "newer", "ipv4: {ranges: ["+ranges+"]}")
	datastoretest.Put(t, c, datastore.PoolKind, "older", "ipv4: {ranges: ["+ranges+", "+ranges+"]}") // the schema accepts it
	second, err := start(t, b, "n2", t.TempDir()).add(t, "newer", "b")
	if err == nil || !strings.Contains(err.Error(), `overlaps pool "older"`) {
		t.Errorf("one container has %s, and another gets %s, %v", first, second, err)
	}
}

// TestMovedRange: a range that is moved to a new pool is not used there while a container has an address of it from the
// former one. The API server of Kubernetes accepts such a change.
func TestMovedRange(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	const moved = "ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.7, end: 192.0.2.7}]}"
	putPool(t, b, "older", "cooldown: 0s, "+moved)
	n1 := start(t, b, "n1", t.TempDir())
	first, err := n1.add(t, "older", "a")
	if err != nil {
		t.Fatal(err)
	}
	eventually(t, "a status", func() bool {
		p, _ := n1.Client.Pool(t.Context(), "older")
		return p.Status.Usable > 0
	})
	putPool(t, b, "older", "cooldown: 0s, ipv4: {ranges: [{subnet: 198.51.100.0/24}]}")
	putPool(t, b, "newer", moved)
	n2 := start(t, b, "n2", t.TempDir())
	if second, err := n2.add(t, "newer", "b"); err == nil || !strings.Contains(err.Error(), `removed from pool "older"`) {
		t.Fatalf("one container has %s, and another gets %s, %v", first, second, err)
	}
	if _, err := n1.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "a", IfName: "eth0"}}); err != nil {
		t.Fatal(err)
	}
	eventually(t, "an address of the new pool", func() bool { _, err := n2.add(t, "newer", "b"); return err == nil })
}
