package enforcer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cilium/ebpf"
	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/intstr"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMain(m *testing.M) {
	testutil.Isolate()
	m.Run()
}

// source has policies by network; ", secondary" follows the name of a secondary network. The ID of a container is also the name of its pod, and the value of its label app.
type source struct {
	enforced func() // called when policies are written; may be nil
	policies map[string][]*networkingv1.NetworkPolicy
	cluster  []*cnp.ClusterNetworkPolicy // of all networks
	pods     map[string][]policy.Pod
	detached []policy.Pod     // of all networks, without attachments
	sets     *policy.SetStore // nil: there are no other hosts
	err      error            // of Pods
	warned   map[string]bool  // namespaces of invalid policies
	unsynced atomic.Bool
}

func (s *source) Synced() bool { return !s.unsynced.Load() }
func (s *source) Any() bool    { return len(s.policies)+len(s.cluster) > 0 }

func (s *source) Warn(e *policy.PolicyError) { s.warned[e.Policy.GetNamespace()] = true }

func (s *source) WarnUnused(policy.Object, string, string) {}

func (s *source) Problems() []api.Problem { return nil }

func (s *source) Describe(pod types.NamespacedName) string { return "pod " + pod.String() }

func (s *source) Unreported() []ipam.AttachmentRecord { return nil }

func (s *source) Pods(_ context.Context, all []ipam.AttachmentRecord) (out []types.NamespacedName, err error) {
	if s.enforced != nil {
		s.enforced()
	}
	if s.pods = make(map[string][]policy.Pod); s.err != nil {
		return nil, s.err
	}
	for _, a := range all {
		name := types.NamespacedName{Namespace: "default", Name: a.Attachment.ContainerID}
		out = append(out, name)
		s.pods[a.Attachment.Network] = append(s.pods[a.Attachment.Network],
			policy.Pod{Name: name, Labels: map[string]string{"app": name.Name}, Addresses: a.Addresses})
	}
	return out, nil
}

func (s *source) Input(network string, primary bool) (policy.Input, error) {
	key := network
	if !primary {
		key += ", secondary"
	}
	return policy.Input{Network: network, Policies: s.policies[key], ClusterPolicies: s.cluster, Pods: slices.Concat(s.pods[network], s.detached),
		Namespaces: map[string]map[string]string{"default": nil}, Sets: s.sets, PlainHost: s.sets == nil}, nil
}

// onlyFromWeb isolates app=db, which app=web can reach.
func onlyFromWeb() []*networkingv1.NetworkPolicy {
	app := func(name string) metav1.LabelSelector {
		return metav1.LabelSelector{MatchLabels: map[string]string{"app": name}}
	}
	return []*networkingv1.NetworkPolicy{{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "db"}, Spec: networkingv1.NetworkPolicySpec{
		PodSelector: app("db"), Ingress: []networkingv1.NetworkPolicyIngressRule{{From: []networkingv1.NetworkPolicyPeer{{PodSelector: new(app("web"))}}}},
	}}}
}

// bed is a host with a task that is not running.
type bed struct {
	*testing.T
	*Task
	*source
	ns    *netns.NS
	h     *rtnl.Handle
	store *state.Store
	woken event.Trigger
}

func newBed(t *testing.T) *bed {
	t.Helper()
	b := &bed{T: t, source: &source{warned: make(map[string]bool)}, ns: testutil.NewNetns(t)}
	var err error
	if b.h, err = rtnl.OpenAt(b.ns.Fd()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(b.h.Close)
	log := slog.New(slog.DiscardHandler)
	dir := t.TempDir()
	b.Task = New(Config{Ledger: client.New(dir, filepath.Join(dir, "data")), Log: log,
		Events: event.NewLog(log, prometheus.NewRegistry()), Registry: prometheus.NewRegistry()})
	b.store, b.woken = statetest.New(t, state.Config{Ledger: b.Ledger.Ledger, Netns: b.ns}), event.NewTrigger()
	b.Task.source, b.host, b.wake = b.source, b.h, b.woken.Notify
	return b
}

// syncNow syncs with the ledger and the host as they are now, without a resync.
func (b *bed) syncNow(more ...func(*state.Snapshot)) error {
	b.Helper()
	now := statetest.Read(b.T, b.store)
	now.Changed &^= state.Resync
	for _, change := range more {
		change(now)
	}
	_, err := b.Sync(b.Context(), now)
	return err
}

// inHost is a task that starts in the namespace of a host.
type inHost struct {
	*Task
	ns *netns.NS
}

func (t inHost) Start(ctx context.Context, wake func()) error {
	return t.ns.Do(func() error { return t.Task.Start(ctx, wake) })
}

func (t inHost) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	err = t.ns.Do(func() error { out, err = t.Task.Sync(ctx, now); return err })
	return out, err
}

// run runs the task until the test ends.
func (b *bed) run() {
	b.Watch = func(context.Context, func()) Source { return b.source }
	b.store.Add(inHost{b.Task, b.ns})
	testutil.RunTasks(b.T, b.store)
}

// attach records an attachment without addresses, as those of other IPAM plugins.
func (b *bed) attach(network, container string) ipam.AttachmentID {
	b.Helper()
	a := ipam.AttachmentID{Network: network, ContainerID: container, IfName: "eth0"}
	if _, err := b.Ledger.Allocate(b.Context(), ipam.AllocateRequest{Attachment: a, Shared: ipam.SharedResources{Guard: true}}); err != nil {
		b.Fatal(err)
	}
	return a
}

// wantClosed checks on which networks a new container waits for its policies.
func (b *bed) wantClosed(when string, want ...string) {
	b.Helper()
	var closed []string
	for _, network := range []string{"dmz", "lan"} {
		switch waits, err := guard.MayHavePolicies(b.Ledger.DataDir(), network); {
		case err != nil:
			b.Fatal(err)
		case waits:
			closed = append(closed, network)
		}
	}
	if diff := cmp.Diff(want, closed); diff != "" {
		b.Errorf("%s, new containers wait for policies on (-want +got):\n%s", when, diff)
	}
}

// TestOpenNetworks: from the first policy of a network on, new containers wait, also while the labels of containers are not known.
func TestOpenNetworks(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	b.attach("lan", "db")
	b.attach("dmz", "web")
	step := func(when string, want ...string) {
		t.Helper()
		if err := b.syncNow(); !errors.Is(err, b.err) {
			t.Errorf("%s: %v", when, err)
		}
		b.wantClosed(when, want...)
	}
	step("without policies")
	b.err = errors.New("containerd does not answer")
	b.policies = map[string][]*networkingv1.NetworkPolicy{"lan": onlyFromWeb()}
	step("with a policy, but without labels", "dmz", "lan")
	b.err = nil
	step("with a policy", "lan")
	b.err = errors.New("containerd does not answer")
	step("with a policy, and without labels again", "lan")
	b.policies["dmz"] = onlyFromWeb()
	step("with a second policy, but without labels", "dmz", "lan")
	b.policies, b.err = nil, nil
	step("after the policies")
}

// TestReadOnlyDisk: the task starts and applies policies although it cannot write to the data directory.
func TestReadOnlyDisk(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	b.attach("lan", "db")
	b.policies = map[string][]*networkingv1.NetworkPolicy{"lan": onlyFromWeb()}
	b.Watch = func(context.Context, func()) Source { return b.source }
	if err := errors.Join(os.RemoveAll(b.Ledger.DataDir()), os.WriteFile(b.Ledger.DataDir(), nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	if err := b.Start(t.Context(), b.wake); err != nil {
		t.Fatal(err)
	}
	defer b.host.Close()
	if err := b.syncNow(); err == nil || len(b.compiled) == 0 {
		t.Errorf("compiled the policies of %v: %v", b.compiled, err)
	}
}

// TestUnsynced: the task does not repeat its sync while the policies are unknown, and syncs when they are known.
func TestUnsynced(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		b.unsynced.Store(true)
		b.Watch = func(context.Context, func()) Source { return b.source }
		b.watch(t.Context())
		if err := b.syncNow(); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		if len(b.woken) > 0 {
			t.Error("the sync is repeated")
		}
		b.unsynced.Store(false)
		<-b.woken
	})
}

// TestSources: after its start, the task leaves the rules of the last agent until it knows from which addresses nodes send over VXLAN, but not
// for long.
func TestSources(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	b.attach("lan", "db")
	b.policies = map[string][]*networkingv1.NetworkPolicy{"lan": onlyFromWeb()}
	if !b.Schedule().On.Has(state.Sources) {
		t.Error("no sync after a change of the sources")
	}
	for _, tt := range []struct {
		sources map[netip.Addr][]netip.Addr
		age     time.Duration
		want    bool
	}{{nil, 0, false}, {map[netip.Addr][]netip.Addr{}, 0, true}, {nil, sourcesTimeout, true}} {
		written := false
		b.enforced, b.started = func() { written = true }, time.Now().Add(-tt.age)
		now := statetest.Read(t, b.store)
		now.Cluster = state.Cluster{Configured: true, VXLANSources: tt.sources}
		if out, err := b.Sync(t.Context(), now); err != nil || written != tt.want || (out.Again > 0) == tt.want {
			t.Errorf("%+v: the policies are written: %t, again after %v, %v", tt, written, out.Again, err)
		}
	}
}

// TestSync: guard gets the policies of its containers, with the addresses that other IPAM plugins gave them. It goes on after errors.
func TestSync(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	var commands strings.Builder
	ends := make(map[string]string)
	for i, name := range []string{"db", "web", "open"} {
		ends[name] = link.HostVethName(b.attach("lan", name).String())
		fmt.Fprintf(&commands, "link add %s type veth peer name c%d\n", ends[name], i)
	}
	testutil.Batch(t, b.ns, "ip", commands.String())
	index := func(name string) int {
		l, err := b.h.LinkByName(ends[name])
		if err != nil {
			t.Fatal(err)
		}
		return l.Index
	}
	withGuard := func(f func(g *guard.Guard) error) {
		t.Helper()
		g, err := guard.Load(t.Context(), b.Ledger.RunDir())
		if err != nil {
			t.Fatal(err)
		}
		defer g.Close()
		if err := f(g); err != nil {
			t.Fatal(err)
		}
	}
	web := netip.MustParseAddr("192.0.2.2")
	withGuard(func(g *guard.Guard) error {
		return errors.Join(
			g.Set(b.h, guard.Endpoint{Index: index("db"), MAC: []byte{2, 0, 0, 0, 0, 1}, Addresses: []netip.Prefix{netip.PrefixFrom(netip.MustParseAddr("192.0.2.1"), 24)}, AwaitPolicy: true}),
			g.Set(b.h, guard.Endpoint{Index: index("web"), MAC: []byte{2, 0, 0, 0, 0, 2}, Addresses: []netip.Prefix{netip.PrefixFrom(web, 24)}, AwaitPolicy: true}))
	})
	b.policies = map[string][]*networkingv1.NetworkPolicy{"lan": onlyFromWeb()}
	for _, b.err = range []error{policy.ErrPending, nil} { // the first leaves the tables alone, and the agent unready
		if err := b.syncNow(); err != nil || b.result.InForce != (b.err == nil) || (b.written != nil) != (b.err == nil) {
			t.Fatalf("after %v of the source: in force: %t; error: %v", b.err, b.result.InForce, err)
		}
	}
	withGuard(func(g *guard.Guard) error {
		for name, want := range map[string]guard.State{
			"db":  {Ingress: true, Rules: []guard.AppliedRule{{Peers: []netip.Prefix{netip.PrefixFrom(web, 32)}}}},
			"web": {},
		} {
			got, ok, err := g.State(index(name))
			if err != nil || !ok {
				t.Fatalf("%s: %t, %v", name, ok, err)
			}
			if diff := cmp.Diff(want, got, cmpopts.IgnoreFields(guard.State{}, "Index", "Mode", "MAC", "Addresses", "Drops"),
				cmpopts.IgnoreFields(guard.Rule{}, "Policy", "Identity"), cmpopts.EquateComparable(netip.Prefix{})); diff != "" {
				t.Errorf("%s (-want +got):\n%s", name, diff)
			}
		}
		return nil
	})
	if diff := cmp.Diff([]api.Isolation{{Network: "lan", Container: "db", IfName: "eth0", Ingress: []string{"default/db"}}}, b.result.Isolations); diff != "" {
		t.Errorf("isolations (-want +got):\n%s", diff)
	}

	// The network is gone: nothing is remembered of it.
	for name := range ends {
		if _, err := b.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: name, IfName: "eth0"}}, nil); err != nil {
			t.Fatal(err)
		}
	}
	if err := b.syncNow(); err != nil || len(b.compiled) > 0 {
		t.Errorf("after the last container: %v; the compiler has numbers of %v", err, b.compiled)
	}

	db := index("db")
	for _, end := range ends {
		testutil.Exec(t, b.ns, "ip", "link", "del", end)
	}
	if err := b.syncNow(); err != nil {
		t.Fatal(err)
	}
	withGuard(func(g *guard.Guard) error {
		s, ok, err := g.State(db)
		if ok {
			t.Errorf("without guarded containers, the maps still have %+v", s)
		}
		return err
	})
}

// TestScan: while the ledger has no guarded containers, only a resync looks for their links.
func TestScan(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	finds := func(changed state.Part) bool {
		t.Helper()
		if err := b.syncNow(func(now *state.Snapshot) { now.Changed = changed }); err != nil {
			t.Fatal(err)
		}
		return !b.cleaned
	}
	if finds(state.HostEnds) {
		t.Error("a host without links has a guarded container")
	}
	testutil.Exec(t, b.ns, "ip", "link", "add", "end", "type", "veth", "peer", "name", "c1")
	end, err1 := b.h.LinkByName("end")
	g, err2 := guard.Load(t.Context(), b.Ledger.RunDir())
	if err := errors.Join(err1, err2); err != nil {
		t.Fatal(err)
	}
	err := g.Set(b.h, guard.Endpoint{Index: end.Index, MAC: []byte{2, 0, 0, 0, 0, 1}})
	g.Close()
	if err != nil {
		t.Fatal(err)
	}
	if finds(state.HostEnds) {
		t.Error("each sync reads the filters of all links")
	}
	if !finds(state.All) {
		t.Error("a resync does not find a guarded container")
	}
}

// TestRefusedFence: the agent does not try again to start a fence that the kernel refuses.
func TestRefusedFence(t *testing.T) {
	defer func(object []byte) { _FenceBytes = object }(_FenceBytes)
	// Without the instruction exit, no verifier accepts it.
	_FenceBytes = bytes.ReplaceAll(_FenceBytes, []byte{0x95, 0, 0, 0, 0, 0, 0, 0}, []byte{0xbf, 0, 0, 0, 0, 0, 0, 0})
	for _, tt := range []struct {
		err  error
		want bool
	}{
		{attachFence("/sys/fs/bpf/fence"), true},
		{fmt.Errorf("create map: %w", unix.EPERM), true},
		{&ebpf.VerifierError{Cause: unix.ENOMEM}, false},
		{fmt.Errorf("pin: %w", unix.ENOSPC), false},
	} {
		if got := isRefusal(tt.err); got != tt.want {
			t.Errorf("isRefusal(%v) is %t", tt.err, got)
		}
	}
}

// TestOtherVersion: an agent replaces the eBPF programs of another version when it starts. If they are of another version later, the plugins
// have been upgraded, and the agent leaves them alone.
func TestOtherVersion(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	name := link.HostVethName(b.attach("lan", "one").String())
	testutil.Exec(t, b.ns, "ip", "link", "add", name, "type", "veth", "peer", "name", "c1")
	end, err := b.h.LinkByName(name)
	if err != nil {
		t.Fatal(err)
	}
	g, err := guard.Load(t.Context(), b.Ledger.RunDir())
	if err != nil {
		t.Fatal(err)
	}
	err = g.Set(b.h, guard.Endpoint{Index: end.Index, MAC: []byte{2, 0, 0, 0, 0, 1}})
	g.Close()
	if err != nil {
		t.Fatal(err)
	}
	replace := func() {
		t.Helper()
		pins, err := filepath.Glob(g.Path("version-*"))
		if err != nil || len(pins) != 1 {
			t.Fatalf("pins %v, %v", pins, err)
		}
		if err := os.Rename(pins[0], g.Path("version-other")); err != nil {
			t.Fatal(err)
		}
	}
	for range 2 { // again after an ADD of the former version
		replace()
		if err := b.syncNow(); err != nil {
			t.Errorf("soon after the start: %v", err)
		}
	}
	b.started = time.Now().Add(-upgradeTime)
	replace()
	if err := b.syncNow(); !errors.Is(err, guard.ErrOtherVersion) {
		t.Errorf("after an upgrade of the plugins: %v", err)
	}

	testutil.Exec(t, b.ns, "ip", "link", "del", name)
	if err := b.syncNow(); !errors.Is(err, guard.ErrOtherVersion) {
		t.Errorf("after the last container: %v", err)
	}
	b.started = time.Now()
	if err := b.syncNow(); err != nil {
		t.Fatal(err)
	}
	if g, err = guard.Open(t.Context(), b.Ledger.RunDir()); err != nil {
		t.Fatal(err)
	}
	defer g.Close()
	if s, ok, err := g.State(end.Index); ok || err != nil {
		t.Errorf("the maps still have %+v: %v", s, err)
	}
}

// TestParentReplaced: a container is connected to its parent again at once when that was deleted and created again.
func TestParentReplaced(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	a := ipam.AttachmentID{Network: "lan", ContainerID: "one", IfName: "eth0"}
	if _, err := b.Ledger.Allocate(t.Context(), ipam.AllocateRequest{Attachment: a, Shared: ipam.SharedResources{Guard: true, Parent: "eth1"}}); err != nil {
		t.Fatal(err)
	}
	name := link.HostVethName(a.String())
	testutil.Batch(t, b.ns, "ip", "link add eth1 type veth peer name wire\nlink add "+name+" type veth peer name c1")
	end, err1 := b.h.LinkByName(name)
	parent, err2 := b.h.LinkByName("eth1")
	g, err3 := guard.Load(t.Context(), b.Ledger.RunDir())
	if err := errors.Join(err1, err2, err3); err != nil {
		t.Fatal(err)
	}
	err := g.Set(b.h, guard.Endpoint{Index: end.Index, Parent: parent, MAC: []byte{2, 0, 0, 0, 0, 1}})
	g.Close()
	if err != nil {
		t.Fatal(err)
	}
	b.run()
	for range 2 { // the second one is after the first sync
		testutil.Batch(t, b.ns, "ip", "link del eth1\nlink add eth1 type veth peer name wire")
		if parent, err = b.h.LinkByName("eth1"); err != nil {
			t.Fatal(err)
		}
		testutil.Eventually(t, "the container is on the new parent", func() bool {
			g, err := guard.Open(t.Context(), b.Ledger.RunDir())
			if err != nil {
				t.Fatal(err)
			}
			defer g.Close()
			s, _, err := g.State(end.Index)
			return err == nil && s.Parent == parent.Index
		})
	}
}

// TestMovedPod: the container of a pod that was replaced on another node, or by one in its node's network, keeps its policies.
func TestMovedPod(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	b.policies = map[string][]*networkingv1.NetworkPolicy{"lan": onlyFromWeb()}
	attachments := []ipam.AttachmentRecord{{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "db", IfName: "eth0"}}}
	for _, tt := range []struct {
		local, hostNetwork bool
		written            int
	}{{true, false, 1}, {false, false, 0}, {true, true, 0}} {
		pods, _ := b.Pods(t.Context(), attachments)
		if b.pods["lan"][0].HostNetwork = tt.hostNetwork; !tt.local {
			b.pods["lan"] = b.pods["lan"][1:]
		}
		networks := group(attachments, []int{7}, pods)
		for _, n := range networks {
			n.input, _ = b.Input(n.name, n.primary)
		}
		if tables, _, _ := b.compile(networks); len(tables.Endpoints) != tt.written {
			t.Errorf("%+v: endpoints %v", tt, tables.Endpoints)
		}
	}
}

// TestPrimaryAndSecondary: a pod whose primary network is a secondary one of others does not change which policies apply to these.
func TestPrimaryAndSecondary(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	b.policies = map[string][]*networkingv1.NetworkPolicy{"lan, secondary": onlyFromWeb()}
	attachments := []ipam.AttachmentRecord{
		{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "db", IfName: "net1"}},
		{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "db", IfName: "eth0"}},
	}
	pods, _ := b.Pods(t.Context(), attachments)
	networks := group(attachments, []int{1, 2}, pods)
	for _, n := range networks {
		n.input, _ = b.Input(n.name, n.primary)
	}
	tables, isolated, _ := b.compile(networks)
	if secondary, primary := tables.Endpoints[1], tables.Endpoints[2]; !secondary.Ingress || primary.Ingress || secondary.Network == primary.Network {
		t.Errorf("endpoints %+v", tables.Endpoints)
	}
	if diff := cmp.Diff([]api.Isolation{{Network: "lan", Container: "db", IfName: "net1", Ingress: []string{"default/db"}}}, isolated); diff != "" {
		t.Errorf("isolations (-want +got):\n%s", diff)
	}
}

// TestUnguarded: a policy that selects a container without guard is a problem until the policy is gone, and is one event. The
// container is not isolated. That also holds on a node that watches policies on demand.
func TestUnguarded(t *testing.T) {
	t.Parallel()
	for _, onDemand := range []bool{false, true} {
		b := newBed(t)
		if onDemand {
			b.Task.source, b.OnDemand, b.Watch = nil, true, func(context.Context, func()) Source { return b.source }
		}
		b.policies = map[string][]*networkingv1.NetworkPolicy{"lan": onlyFromWeb()}
		conf, err := ipam.Load([]byte(`{"subnet":"192.0.2.0/24"}`), "lan", nil)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{"db", "web"} {
			id := ipam.AttachmentID{Network: "lan", ContainerID: name, IfName: "eth0"}
			if _, err := b.Ledger.Allocate(t.Context(), ipam.AllocateRequest{Attachment: id, Pool: conf.Pool}); err != nil {
				t.Fatal(err)
			}
		}
		const message = "policy default/db has no effect on containers without guard on network lan: pod default/db"
		for fix, networks := range map[string][]datastore.Network{
			`set "guard": true in the configuration`:    nil,
			"set spec.guard in the Network":             {{Meta: datastore.Meta{Name: "lan"}}},
			"they started before the Network had guard": {{Meta: datastore.Meta{Name: "lan"}, Spec: v1alpha1.NetworkSpec{Guard: &v1alpha1.Guard{}}}},
		} {
			for range 2 {
				err := b.syncNow(func(now *state.Snapshot) { now.Cluster.Networks = networks })
				if got := b.ofPolicies; err != nil || len(got) != 1 || got[0].Message != message || !strings.Contains(got[0].Fix, fix) || len(b.result.Isolations) > 0 {
					t.Errorf("on demand %t: problems %v, isolations %v, error %v; want the fix %q", onDemand, got, b.result.Isolations, err, fix)
				}
			}
		}
		if events, _ := b.Events.After(0); len(events) != 3 || !strings.HasPrefix(events[0].Message, message) {
			t.Errorf("on demand %t: events %v, want one for each fix", onDemand, events)
		}
		b.policies = nil
		if err := b.syncNow(); err != nil || len(b.ofPolicies) > 0 {
			t.Errorf("on demand %t: without the policy: %v, %v", onDemand, b.ofPolicies, err)
		}
	}
}

// TestTooManyEntries: policies that need more than the tables have room for, or than others may have, affect their own namespace alone.
func TestTooManyEntries(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name                         string
		policies, peers, ports, pods int
		denied                       bool
	}{
		{"peers of one policy", 1, 5000, 1, 0, false},
		{"peers", 9, 8000, 1, 0, true},
		{"ports", 9, 1, 8000, 0, true},
		{"pods of other nodes", 1, 1, 1, 70_000, false},
	} {
		b := newBed(t)
		n := &network{name: "lan", pods: make(map[types.NamespacedName][]endpoint)}
		add := func(namespace string, i, peers, ports int) {
			labels := map[string]string{"app": fmt.Sprint(i)}
			name := types.NamespacedName{Namespace: namespace, Name: labels["app"]}
			rule := networkingv1.NetworkPolicyEgressRule{To: []networkingv1.NetworkPolicyPeer{{PodSelector: new(metav1.LabelSelector)}}}
			for k := range peers {
				cidr := fmt.Sprintf("10.%d.%d.%d/32", i, k>>8, k&255)
				if peers == 1 {
					cidr = "0.0.0.0/0"
				}
				rule.To = append(rule.To, networkingv1.NetworkPolicyPeer{IPBlock: &networkingv1.IPBlock{CIDR: cidr}})
			}
			for k := range ports {
				rule.Ports = append(rule.Ports, networkingv1.NetworkPolicyPort{Port: new(intstr.FromInt(2*k + i + 1))})
			}
			n.pods[name] = []endpoint{{index: 1 + len(n.pods)}}
			n.input.Pods = append(n.input.Pods, policy.Pod{Name: name, Labels: labels})
			n.input.Policies = append(n.input.Policies, &networkingv1.NetworkPolicy{ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: name.Name},
				Spec: networkingv1.NetworkPolicySpec{PodSelector: metav1.LabelSelector{MatchLabels: labels}, PolicyTypes: []networkingv1.PolicyType{"Egress"}, Egress: []networkingv1.NetworkPolicyEgressRule{rule}}})
		}
		add("shop", 0, 1, 2)
		for i := range tt.policies {
			add("large", i, tt.peers, tt.ports)
		}
		var members []policy.Member
		for i := range tt.pods {
			members = append(members, remotePod(i)[1]) // outside the ipBlocks
		}
		n.input.Sets = new(policy.SetStore)
		n.input.Sets.Apply(policy.SetChange{Name: "namespace large, pods ()", Whole: true, Added: slices.Values(members)})
		tables, isolated, found := b.compile(map[string]*network{"lan": n})
		if got := fmt.Sprint(found.problems(b.source, nil)); strings.Contains(got, "the containers that it selects have no connections") != tt.denied {
			t.Errorf("%s: the problems are %s", tt.name, got)
		}
		rules := make(map[uint32]int)
		for r := range tables.Rules {
			rules[r.Policy]++
		}
		remote := 0
		for _, hosts := range tables.Hosts {
			remote += hosts.Len()
		}
		if len(tables.Rules) > guard.MaxRules || remote != tt.pods || len(isolated) != 1+tt.policies {
			t.Errorf("%s: %d rules, %d identities, %d isolated pods", tt.name, len(tables.Rules), len(tables.Identities), len(isolated))
		}
		if n := rules[tables.Endpoints[1].Policy]; n != 2 || b.source.warned["shop"] {
			t.Errorf("%s: the pod of another namespace has %d rules, want 2", tt.name, n)
		}
		if n := rules[tables.Endpoints[2].Policy]; (n == 0) != tt.denied || b.source.warned["large"] != tt.denied {
			t.Errorf("%s: a pod of the namespace has %d rules, and its author a warning: %t", tt.name, n, b.source.warned["large"])
		}
	}
}

// TestNewPod: policies know the address of a pod of this node from the ledger, which has it before the API server.
func TestNewPod(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	b.policies = map[string][]*networkingv1.NetworkPolicy{"lan": onlyFromWeb()}
	attachments := []ipam.AttachmentRecord{
		{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "db", IfName: "eth0"}},
		{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "web", IfName: "eth0"}},
	}
	pods, _ := b.Pods(t.Context(), attachments)
	web := netip.MustParseAddr("192.0.2.2")
	attachments[1].Addresses = []netip.Addr{web}
	n := group(attachments, []int{1, 2}, pods)["lan eth0"]
	n.input, _ = b.Input("lan", true)
	n.setAddresses()
	tables, _, _ := b.compile(map[string]*network{"lan eth0": n})
	if _, ok := tables.Identities[guard.NetworkPrefix{Network: networkNumber("lan eth0"), Prefix: netip.PrefixFrom(web, 32)}]; !ok {
		t.Errorf("identities %v, want one of %s", tables.Identities, web)
	}

	onLAN := netip.MustParseAddr("198.51.100.2") // while eth0 is on another network
	n.input.Pods[1].Addresses = []netip.Addr{onLAN}
	n.setAddresses()
	if got := n.input.Pods[1].Addresses[0]; got != onLAN {
		t.Errorf("the known address was replaced by %s", got)
	}
}

// TestFenceInContainer: a host that is a container, with a PID namespace of its own as these tests have, does not restrict the whole machine.
func TestFenceInContainer(t *testing.T) {
	t.Parallel()
	var log strings.Builder
	task := &Task{Config: Config{Log: slog.New(slog.NewTextHandler(&log, nil))}}
	if err := task.startFence(&guard.Guard{}); err != nil || log.Len() > 0 {
		t.Errorf("the agent tried to load the fence: %v %s", err, &log)
	}
}

// TestOwners: the address of a pod stays bound to its container while the pod lists it beyond the DEL. It is not the pod's any more when
// another one has it.
func TestOwners(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	addr := netip.MustParseAddr("192.0.2.2")
	name := func(pod string) types.NamespacedName { return types.NamespacedName{Namespace: "default", Name: pod} }
	compile := func(holder string, index int) (identities int, owners []guard.Owner) {
		attachments := []ipam.AttachmentRecord{{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "db", IfName: "eth0"}}}
		if holder != "" {
			attachments = append(attachments, ipam.AttachmentRecord{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: holder, IfName: "eth0"}, Addresses: []netip.Addr{addr}})
		}
		networks := group(attachments, []int{7, index}, []types.NamespacedName{name("db"), name(holder)})
		for _, n := range networks {
			n.input = policy.Input{Policies: onlyFromWeb(), Pods: []policy.Pod{
				{Name: name("db"), Labels: map[string]string{"app": "db"}},
				{Name: name("web"), Labels: map[string]string{"app": "web"}, Addresses: []netip.Addr{addr}},
			}}
			n.setAddresses()
		}
		tables, _, _ := b.compile(networks)
		return len(tables.Identities), slices.Collect(maps.Values(tables.Owners))
	}
	for _, holder := range []string{"web", ""} {
		if n, owners := compile(holder, 8); n != 1 || !slices.Equal(owners, []guard.Owner{{Index: 8}}) {
			t.Errorf("held by %q: %d identities, owners %v", holder, n, owners)
		}
	}
	if n, owners := compile("next", 9); n != 0 {
		t.Errorf("held by another pod: %d identities, owners %v", n, owners)
	}
}
