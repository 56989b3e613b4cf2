package controller

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	promtest "github.com/prometheus/client_golang/prometheus/testutil"
	"k8s.io/apimachinery/pkg/api/meta"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// settle is the time after which all is written that is not a small change.
const settle = 10 * time.Second

const lan = "ipv4: {ranges: [{subnet: 192.0.2.0/24}]}"

// fixture is a datastore with controllers, whose requests it records.
type fixture struct {
	*testing.T
	db     *datastoretest.Fake
	client datastore.Client
	// kubernetes is nil for plain hosts.
	kubernetes *fakeKubernetes

	mu       sync.Mutex
	requests []datastoretest.Request
	fails    func(datastoretest.Request) bool
}

// run runs a test with a clock of its own.
func run(t *testing.T, test func(f *fixture)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{T: t, db: datastoretest.NewFake()}
		f.client = datastore.Client{Backend: f.db}
		f.db.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
			f.mu.Lock()
			defer f.mu.Unlock()
			if r.Client == "" {
				return datastoretest.None
			}
			if f.requests = append(f.requests, r); f.fails != nil && f.fails(r) {
				return datastoretest.Unavailable
			}
			return datastoretest.None
		})
		test(f)
	})
}

// start starts a controller. It ends with the test, or when stop is called.
func (f *fixture) start() (c *Controller, stop func()) {
	conf := Config{Backend: f.db.Client("controller"), Log: slog.New(slog.NewTextHandler(f.Output(), nil))}
	if k := f.kubernetes; k != nil {
		conf.Kubernetes = func(changed func()) Kubernetes { k.set(func() { k.changed = changed }); return k }
	}
	c = New(conf)
	ctx, cancel := context.WithCancel(f.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = c.Run(ctx, fmt.Sprintf("%p", c), func() time.Duration { return 2 * time.Second }) })
	stop = func() { cancel(); running.Wait() }
	f.Cleanup(stop)
	return c, stop
}

// during lets time pass, and returns the requests of controllers since the last call.
func (f *fixture) during(d time.Duration) (requests []string) {
	time.Sleep(d)
	synctest.Wait()
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, r := range f.requests {
		requests = append(requests, r.Method)
	}
	f.requests = nil
	return requests
}

// writes returns how many of some requests have written a status.
func writes(requests []string) int {
	return len(slices.DeleteFunc(requests, func(method string) bool { return method != "UpdateStatus" }))
}

func (f *fixture) fail(which func(datastoretest.Request) bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.fails = which
}

func (f *fixture) must(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *fixture) put(kind datastore.Kind, name, spec string) datastore.Object {
	f.Helper()
	datastoretest.Put(f.T, f.client, kind, name, spec)
	return f.get(kind, name)
}

func (f *fixture) get(kind datastore.Kind, name string) datastore.Object {
	f.Helper()
	o, err := f.db.Get(f.Context(), kind, name)
	f.must(err)
	return o
}

// condition returns the status, the reason and the message of a condition, if that is about the present generation.
func (f *fixture) condition(kind datastore.Kind, name, conditionType string) string {
	f.Helper()
	o := f.get(kind, name)
	c := meta.FindStatusCondition(o.AsPool().Status.Conditions, conditionType)
	if c == nil || c.ObservedGeneration != o.Generation {
		return ""
	}
	return fmt.Sprintf("%s %s: %s", c.Status, c.Reason, c.Message)
}

func (f *fixture) wantReady(kind datastore.Kind, name, want string) {
	f.Helper()
	if got := f.condition(kind, name, v1alpha1.ConditionReady); got != want {
		f.Errorf("%s %s: Ready is %q, want %q", kind, name, got, want)
	}
}

// block creates a block of a pool. cidr may be an address.
func (f *fixture) block(pool datastore.Object, cidr string, s datastore.BlockSpec) datastore.Block {
	f.Helper()
	s.Pool, s.PoolName = pool.UID, pool.Name
	if a, err := netip.ParseAddr(cidr); err == nil {
		cidr += fmt.Sprint("/", a.BitLen())
	}
	s.CIDR = netip.MustParsePrefix(cidr)
	b, err := f.client.CreateBlock(f.Context(), s)
	f.must(err)
	return b
}

// wantBlock checks what has become of a block: held, requested, reserved or gone.
func (f *fixture) wantBlock(b datastore.Block, want string) {
	f.Helper()
	now, err := f.client.Block(f.Context(), b.PoolName, b.CIDR)
	got := "held"
	switch {
	case errors.Is(err, datastore.ErrNotFound):
		got = "gone"
	case now.Node == "":
		got = "reserved"
	case !now.ReleaseRequestedAt.IsZero():
		got = "requested"
	}
	if got != want {
		f.Errorf("%s of node %q is %s, want %s", b.CIDR, b.Node, got, want)
	}
}

func (f *fixture) node(id datastore.NodeID, hostname string) {
	f.Helper()
	f.must(errors.Join(f.client.SetNode(f.Context(), id, datastore.NodeSpec{Hostname: hostname}), f.client.SetEpoch(f.Context(), id, 1)))
}

// fakeKubernetes implements Kubernetes.
type fakeKubernetes struct {
	mu            sync.Mutex
	changed       func()
	definitions   map[string]Definitions // unknown if missing
	seemsOff, off datastore.NodeID
	events        []string
	// gone is the ordinal of a StatefulSet that does not exist.
	gone string
}

// set calls change, which may read and write the fields.
func (k *fakeKubernetes) set(change func()) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if change(); k.changed != nil {
		k.changed()
	}
}

func (*fakeKubernetes) Run(context.Context)                       {}
func (*fakeKubernetes) SetClaims(map[string]Claim)                {}
func (*fakeKubernetes) SetNetworks([]datastore.Network, []string) {}

func (*fakeKubernetes) ServiceAddresses() (a datastore.ServiceAddresses, known bool) { return a, false }

func (k *fakeKubernetes) Definitions(n datastore.Network) (Definitions, bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	d, known := k.definitions[n.Name]
	return d, known
}

func (k *fakeKubernetes) SeemsOff(node datastore.NodeID) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.seemsOff == node
}

func (k *fakeKubernetes) IsOff(_ context.Context, node datastore.NodeID) (bool, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.off == node, nil
}

func (k *fakeKubernetes) OwnerExists(_ context.Context, b datastore.Block) (bool, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return b.Owner != k.gone, nil
}

func (k *fakeKubernetes) SeemsOrdinal(pod string) (exists, known bool) {
	return strings.HasSuffix(pod, "-0"), true
}

// byName is the reservation of a container's name.
var byName = ipam.Reservation{Kind: ipam.OwnerName, Interface: "eth0"}

func (k *fakeKubernetes) Warn(about datastore.Object, reason, _ string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.events = append(k.events, fmt.Sprint(about.Kind, " ", about.Name, " ", reason))
}

func (f *fixture) wantEvents(want ...string) {
	f.Helper()
	f.kubernetes.set(func() {
		if got := slices.Sorted(slices.Values(f.kubernetes.events)); !slices.Equal(got, want) {
			f.Errorf("events %q, want %q", got, want)
		}
	})
}

// TestIdle: a controller sends no request while nothing changes, also with objects that wait for something.
func TestIdle(t *testing.T) {
	run(t, func(f *fixture) {
		pool := f.put(datastore.PoolKind, "lan", lan+", sticky: true")
		f.put(datastore.PoolKind, "invalid", "new: 1")
		deleting := f.put(datastore.PoolKind, "deleting", "ipv4: {ranges: [{subnet: 10.5.0.0/24}]}")
		f.put(datastore.NetworkKind, "red", "type: Segment, ipam: {pool: deleting}")
		deleting.Deleting = true
		_, err := f.db.Update(f.Context(), deleting)
		f.must(err)
		f.node("n1", "host1")
		f.block(pool, "192.0.2.5", datastore.BlockSpec{Node: "n1", InUse: true})
		f.block(pool, "192.0.2.6", datastore.BlockSpec{Reservation: byName, Owner: "default/db"})
		f.block(pool, "192.0.2.7", datastore.BlockSpec{Node: "removed"})
		f.start()
		if requests := f.during(2 * time.Minute); !slices.Contains(requests, "List") {
			f.Errorf("at the start: %q", requests)
		}
		if requests := f.during(7 * time.Minute); len(requests) > 0 {
			f.Errorf("while a removed node keeps its block: %q", requests)
		}
		f.during(5 * time.Minute)
		if requests := f.during(12 * time.Hour); len(requests) > 0 {
			f.Errorf("idle: %q", requests)
		}
		f.block(pool, "192.0.2.8", datastore.BlockSpec{Node: "n1", InUse: true})
		if requests := f.during(time.Hour); !slices.Equal(requests, []string{"UpdateStatus"}) {
			f.Errorf("for a new container: %q", requests)
		}
	})
}

// TestElection: of two controllers, one leads, and the other one follows it. Both are ready unless the datastore is away.
func TestElection(t *testing.T) {
	run(t, func(f *fixture) {
		first, stop := f.start()
		f.during(settle)
		second, _ := f.start()
		f.during(settle)
		if a, b := promtest.ToFloat64(first.leads), promtest.ToFloat64(second.leads); a != 1 || b != 0 {
			f.Errorf("the first leads: %v, the second: %v", a, b)
		}
		f.must(errors.Join(first.Ready(), second.Ready()))
		f.db.SetConnected(false)
		if f.during(time.Minute); first.Ready() == nil || second.Ready() == nil {
			f.Errorf("without the datastore: %v, %v", first.Ready(), second.Ready())
		}
		f.db.SetConnected(true)
		stop()
		f.put(datastore.PoolKind, "lan", lan)
		f.during(settle)
		f.wantReady(datastore.PoolKind, "lan", "True Ready: ")
		f.must(second.Ready())
	})
}

// TestRetry: a write that fails is tried again with a backoff, and delays no other object.
func TestRetry(t *testing.T) {
	run(t, func(f *fixture) {
		f.fail(func(r datastoretest.Request) bool { return r.Object.Name == "bad" })
		f.put(datastore.PoolKind, "bad", "ipv4: {ranges: [{subnet: 10.5.0.0/24}]}")
		f.start()
		if n := writes(f.during(5 * time.Minute)); n < 5 || n > 20 {
			f.Errorf("%d attempts in five minutes", n)
		}
		f.put(datastore.PoolKind, "lan", lan)
		f.during(newPoolDelay + time.Second)
		f.wantReady(datastore.PoolKind, "lan", "True Ready: ")
		f.fail(nil)
		f.during(lastRetry + time.Second)
		f.wantReady(datastore.PoolKind, "bad", "True Ready: ")
	})
}
