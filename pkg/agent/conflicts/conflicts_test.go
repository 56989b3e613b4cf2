package conflicts

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/containerd"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMain(m *testing.M) {
	testutil.Isolate()
	m.Run()
}

const otherMAC = "02:00:00:00:00:99"

// network is a host whose eth1 is connected to eth0 of another machine.
type network struct {
	*testing.T
	host, other  *netns.NS
	ledger       *client.Client
	task         *Task
	pool         string
	age          time.Duration // of new attachments
	detectionOff bool
	machine      ipam.Machine  // of new attachments
	problems     []api.Problem // of the last sync
}

func newNetwork(t *testing.T) *network {
	t.Helper()
	dir := t.TempDir()
	l := client.New(filepath.Join(dir, "run"), dir)
	log, reg := slog.New(slog.NewTextHandler(t.Output(), nil)), prometheus.NewRegistry()
	n := &network{T: t, host: testutil.NewNetns(t), other: testutil.NewNetns(t), ledger: l, pool: `{"subnet":"192.0.2.0/24"}`}
	l.Ledger = ledger.New(ledger.Options{RunDir: l.RunDir(), AuditLog: filepath.Join(dir, "audit.jsonl"), Now: func() time.Time { return time.Now().Add(-n.age) },
		Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	n.task = New(Config{State: statetest.New(t, state.Config{Ledger: l.Ledger, Netns: n.host}), Ledger: l.Ledger, Log: log, Events: event.NewLog(log, reg), Registry: reg})
	testutil.Batch(t, n.host, "ip", fmt.Sprintf("link add eth1 type veth peer name eth0 address %s netns /proc/%d/fd/%d\nlink set eth1 up", otherMAC, os.Getpid(), n.other.Fd()))
	testutil.Batch(t, n.other, "ip", "link set eth0 up")
	testutil.Eventually(t, "the link", func() bool {
		return strings.Contains(testutil.Exec(t, n.host, "ip", "link", "show", "eth1"), "state UP")
	})
	return n
}

// use assigns addresses to the other machine.
func (n *network) use(addrs ...string) {
	n.Helper()
	for _, a := range addrs {
		testutil.Batch(n, n.other, "ip", "addr add "+a+"/32 dev eth0")
	}
}

// container creates a container with a macvlan link on eth1.
func (n *network) container() ipam.Netns {
	n.Helper()
	return n.containerIn(testutil.NewNetns(n))
}

func (n *network) containerIn(c *netns.NS) ipam.Netns {
	n.Helper()
	testutil.Batch(n, n.host, "ip", fmt.Sprintf("link add link eth1 name eth0 netns /proc/%d/fd/%d type macvlan mode bridge", os.Getpid(), c.Fd()))
	ref := ledger.NetnsRef(c)
	ref.Path = fmt.Sprintf("/proc/self/fd/%d", c.Fd())
	return ref
}

// add attaches a container to eth1.
func (n *network) add(id string, ns ipam.Netns) ipam.AttachmentRecord {
	n.Helper()
	return n.attach(id, ns, ipam.SharedResources{Parent: "eth1", HostAccess: true})
}

func (n *network) attach(id string, ns ipam.Netns, shared ipam.SharedResources) ipam.AttachmentRecord {
	n.Helper()
	conf, err := ipam.Load([]byte(n.pool), "lan", nil)
	if err != nil {
		n.Fatal(err)
	}
	a, err := n.ledger.Ledger.Allocate(n.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: id, IfName: "eth0"}, Pool: conf.Pool,
		Shared: shared, ConflictDetectionOff: n.detectionOff, MAC: "02:00:00:00:00:01", Netns: ns, Machine: n.machine})
	if err != nil {
		n.Fatal(err)
	}
	statetest.Read(n, n.task.State)
	return a.Record
}

// sync probes once and returns the quarantined addresses and the events.
func (n *network) sync() (out []string) {
	n.Helper()
	err := n.host.Do(func() error {
		out, err := n.task.Sync(n.Context(), n.task.State.Snapshot())
		n.problems = out.Problems
		return err
	})
	if err != nil {
		n.Fatal(err)
	}
	all, err := n.ledger.Addresses(n.Context())
	if err != nil {
		n.Fatal(err)
	}
	for _, r := range all {
		if r.State == ipam.Quarantined {
			out = append(out, r.Address.Addr().String()+" "+r.Reason)
		}
	}
	return append(out, n.events()...)
}

func (n *network) reportAnnouncement(c announcement) bool {
	n.Helper()
	h, err := rtnl.OpenAt(n.host.Fd())
	if err != nil {
		n.Fatal(err)
	}
	defer h.Close()
	return n.task.reportAnnouncement(n.Context(), h, c)
}

// index returns the index of an interface of the host.
func (n *network) index(name string) (index int) {
	n.Helper()
	if _, err := fmt.Sscanf(testutil.Exec(n, n.host, "ip", "-o", "link", "show", name), "%d:", &index); err != nil {
		n.Fatal(err)
	}
	return index
}

func (n *network) events() (out []string) {
	events, _ := n.task.Events.After(0)
	for _, e := range events {
		out = append(out, strings.TrimSpace(e.Container+" "+e.Address.String()+": "+e.Message))
	}
	return out
}

// TestNextAddresses: an address that another machine uses is quarantined before an ADD
// gets it.
func TestNextAddresses(t *testing.T) {
	t.Parallel()
	n := newNetwork(t)
	n.use("192.0.2.3", "192.0.2.6")
	n.add("a", n.container()) // has 192.0.2.2
	want := []string{"192.0.2.3 " + otherMAC + " answers for it", "192.0.2.6 " + otherMAC + " answers for it",
		"192.0.2.3: quarantined an address: " + otherMAC + ` uses it on "eth1"`, "192.0.2.6: quarantined an address: " + otherMAC + ` uses it on "eth1"`}
	if diff := cmp.Diff(want, n.sync()); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	if a := n.add("b", n.container()); a.Addresses[0] != netip.MustParseAddr("192.0.2.4") {
		t.Errorf("the next ADD gets %s", a.Addresses[0])
	}
}

// TestConflictDetectionOff: an attachment without conflict detection causes no probes.
func TestConflictDetectionOff(t *testing.T) {
	t.Parallel()
	n := newNetwork(t)
	n.detectionOff = true
	n.use("192.0.2.2", "192.0.2.3")
	n.add("a", n.container())
	if got := n.sync(); len(got) != 0 {
		t.Errorf("got %v", got)
	}
}

// TestRepeated: half a minute after an ADD, the address is probed and announced again, since the switch may have forwarded nothing before.
func TestRepeated(t *testing.T) {
	t.Parallel()
	n := newNetwork(t)
	n.age = repeatAfter + time.Second
	n.add("a", n.container())
	ns := testutil.NewNetns(t)
	n.add("b", n.containerIn(ns))
	testutil.Batch(t, ns, "ip", "link set eth0 up\naddr add 192.0.2.3/24 dev eth0")
	n.use("192.0.2.2")
	n.learnsNew("192.0.2.3", func() {
		if got := n.sync(); len(got) != 1 || !strings.Contains(got[0], "answers for it") {
			t.Errorf("got %v", got)
		}
	})
	if got := n.sync(); len(got) != 1 {
		t.Errorf("in the next sync: got %v", got)
	}
}

// TestFailover: after the failover of a bond, the addresses of the containers on it are announced again. If it is unknown which bond that was,
// those of all containers are.
func TestFailover(t *testing.T) {
	t.Parallel()
	for _, parent := range []string{"eth1", ""} {
		t.Run("on "+parent, func(t *testing.T) { testFailover(t, parent) })
	}
}

func testFailover(t *testing.T, parent string) {
	t.Parallel()
	n := newNetwork(t)
	ns := testutil.NewNetns(t)
	n.add("a", n.containerIn(ns))
	testutil.Batch(t, ns, "ip", "link set eth0 up\naddr add 192.0.2.2/24 dev eth0")
	n.learnsNew("192.0.2.2", func() {
		if parent == "" {
			n.task.failoverMissed.Store(true)
			n.sync()
			return
		}
		h, err := rtnl.OpenAt(n.host.Fd())
		if err != nil {
			t.Fatal(err)
		}
		defer h.Close()
		if err := n.task.announceOn(t.Context(), h, n.index(parent)); err != nil {
			t.Error(err)
		}
	})
}

// TestFailoverMAC: an ipvlan container with guard announces the MAC address that the bond has since the failover.
func TestFailoverMAC(t *testing.T) {
	t.Parallel()
	n := newNetwork(t)
	ns := testutil.NewNetns(t)
	ref := ledger.NetnsRef(ns)
	ref.Path = fmt.Sprintf("/proc/self/fd/%d", ns.Fd())
	n.attach("a", ref, ipam.SharedResources{Parent: "eth1", Guard: true})
	testutil.Batch(t, n.host, "ip", fmt.Sprintf("link add end up type veth peer name eth0 address 02:00:00:00:00:01 netns /proc/%d/fd/%d", os.Getpid(), ns.Fd()))
	testutil.Batch(t, ns, "ip", "link set eth0 up\naddr add 192.0.2.2/24 dev eth0")
	h, err := rtnl.OpenAt(n.host.Fd())
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	err = n.host.Do(func() error {
		g, err := guard.Load(t.Context(), n.ledger.RunDir())
		if err != nil {
			return err
		}
		defer g.Close()
		before := rtnl.Link{Index: n.index("eth1"), Name: "eth1", MAC: oldMAC}
		return g.Set(h, guard.Endpoint{Index: n.index("end"), Parent: before, MAC: []byte{2, 0, 0, 0, 0, 1}, ReplacesMAC: true, Addresses: []netip.Prefix{netip.PrefixFrom(netip.MustParseAddr("192.0.2.2"), 24)}})
	})
	if err != nil {
		t.Fatal(err)
	}
	n.learnsNew("192.0.2.2", func() {
		if err := n.host.Do(func() error { return n.task.announceOn(t.Context(), h, n.index("eth1")) }); err != nil {
			t.Error(err)
		}
	})
}

var oldMAC = net.HardwareAddr{2, 0, 0, 0, 0, 0x77}

// learnsNew checks that announce replaces oldMAC, which the other machine has for an address.
func (n *network) learnsNew(addr string, announce func()) {
	n.Helper()
	old := oldMAC.String()
	testutil.Batch(n, n.other, "ip", "addr add 192.0.2.99/24 dev eth0\nneigh add "+addr+" lladdr "+old+" dev eth0 nud stale")
	announce()
	testutil.Eventually(n, "the other machine learns the new MAC address", func() bool {
		return !strings.Contains(testutil.Exec(n, n.other, "ip", "neigh", "show", addr), old)
	})
}

// TestGuarded: the links of guarded containers are veth pairs, whose parent is in the ledger.
func TestGuarded(t *testing.T) {
	t.Parallel()
	n := newNetwork(t)
	n.use("192.0.2.3")
	n.attach("a", ledger.NetnsRef(testutil.NewNetns(t)), ipam.SharedResources{Parent: "eth1", Guard: true})
	if got := n.sync(); len(got) != 2 || got[0] != "192.0.2.3 "+otherMAC+" answers for it" {
		t.Errorf("got %v", got)
	}
	if !n.reportAnnouncement(announcement{n.index("eth1"), netip.MustParseAddr("192.0.2.2"), otherMAC}) {
		t.Error("an announcement of the container's address is not reported")
	}
}

// TestProxy: a machine that responds for all addresses (proxy ARP) does not count as
// their user, as long as it does so.
func TestProxy(t *testing.T) {
	t.Parallel()
	for _, pool := range []string{`{"subnet":"192.0.2.0/24"}`, `{"subnet":"192.0.2.0/24","rangeEnd":"192.0.2.3"}`} { // the second has one free address
		n := newNetwork(t)
		n.pool = pool
		n.use("192.0.2.2", "192.0.2.3", "192.0.2.4", "192.0.2.5", "192.0.2.6")
		n.add("a", n.container())
		if got := n.sync(); len(got) != 0 {
			t.Errorf("%s: got %v", pool, got)
		}
		// Much later, one of its answers is lost.
		later := func(addresses ...string) {
			testutil.Batch(t, n.other, "ip", "addr flush dev eth0")
			n.use(addresses...)
			clear(n.task.probed)
			for p := range n.task.proxies {
				n.task.proxies[p] = time.Now().Add(-proxyFor)
			}
		}
		later("192.0.2.2", "192.0.2.3")
		if got := n.sync(); len(got) != 0 {
			t.Errorf("%s: after an incomplete answer: got %v", pool, got)
		}
		// Later still, the same MAC address is that of a machine with one address.
		later("192.0.2.3")
		if got := n.sync(); len(got) != 2 || got[0] != "192.0.2.3 "+otherMAC+" answers for it" {
			t.Errorf("%s: after the proxy is gone: got %v", pool, got)
		}
	}
}

// TestAttachments: a machine that uses the address of a container is reported.
func TestAttachments(t *testing.T) {
	t.Parallel()
	n := newNetwork(t)
	n.use("192.0.2.2")
	n.add("a", n.container())
	const text = "a 192.0.2.2: a container has an address that another machine uses, too: " + otherMAC
	want := []string{text + ` answers for it on "eth1"; stop one of them`}
	for range 2 { // once for each ADD
		if diff := cmp.Diff(want, n.sync()); diff != "" {
			t.Errorf("(-want +got):\n%s", diff)
		}
	}
	// An announcement counts only if it arrives at the interface of the container.
	index, addr := n.index("eth1"), netip.MustParseAddr("192.0.2.2")
	for _, tt := range []struct {
		announcement
		want bool
	}{
		{announcement{index, addr, otherMAC}, true}, {announcement{index + 100, addr, otherMAC}, false}, {announcement{index, addr, "02:00:00:00:00:01"}, false},
		{announcement{index, addr.Next(), otherMAC}, false},
	} {
		if got := n.reportAnnouncement(tt.announcement); got != tt.want {
			t.Errorf("%+v is reported: %v", tt.announcement, got)
		}
	}
	if diff := cmp.Diff(append(want, text+" announces it; stop one of them"), n.events()); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// TestDuplicates: an agent that starts finds the duplicates of old containers. Each is a problem, with the name of its
// container, until the other machine or the container is gone.
func TestDuplicates(t *testing.T) {
	t.Parallel()
	n := newNetwork(t)
	n.age = time.Hour
	n.task.Containerd = func(context.Context) (containerd.Inventory, error) {
		return containerd.Inventory{Containers: []containerd.Container{{Namespace: "default", ID: "4f1c", Labels: map[string]string{"nerdctl/name": "web"}}}}, nil
	}
	n.use("192.0.2.2", "192.0.2.3")
	n.add("default-4f1c", n.container())
	other := n.add("other", n.container())
	want := func(when string, containers ...string) {
		t.Helper()
		for key, d := range n.task.duplicates {
			d.due = time.Time{}
			n.task.duplicates[key] = d
		}
		n.sync()
		var got []string
		for _, p := range n.problems {
			got = append(got, strings.TrimSuffix(p.Message, " on network lan, which the machine with the MAC address "+otherMAC+" uses, too"))
		}
		if diff := cmp.Diff(containers, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", when, diff)
		}
	}
	const web = "container web has the address 192.0.2.2"
	for range maxUnanswered + 1 {
		want("while the machine answers", web, "container other has the address 192.0.2.3")
	}
	if _, err := n.ledger.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: other.Attachment}); err != nil {
		t.Fatal(err)
	}
	statetest.Read(t, n.task.State)
	testutil.Batch(t, n.other, "ip", "addr flush dev eth0")
	for range maxUnanswered - 1 {
		want("while answers may be lost", web)
	}
	want("after the machine has stopped")
}

// TestForeignBlock: a pod with an address in the block of another node is a problem that names both sides.
func TestForeignBlock(t *testing.T) {
	t.Parallel()
	now := &state.Snapshot{Results: state.Results{Membership: &state.Membership{Conflicts: []datastore.BlockSpec{
		{Pool: "lan", CIDR: netip.MustParsePrefix("192.0.2.2/32"), Node: "70ba127a", InUse: true, Owner: "shop/db"}}}}}
	now.Cluster.Nodes = []datastore.Node{{Meta: datastore.Meta{Name: "70ba127a"}, NodeSpec: datastore.NodeSpec{Hostname: "h2"}}}
	for pool, pod := range map[string]string{"lan": "shop/web", "of another tenant": "red/web"} {
		now.Ledger.Attachments = append(now.Ledger.Attachments,
			ipam.AttachmentRecord{PoolUID: pool, Owner: pod, Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.2"), netip.MustParseAddr("2001:db8::2")}})
	}
	want := []api.Problem{{Name: "DuplicateAddress", Fix: "restart pod shop/web, so that it gets another address",
		Message: "pod shop/web has the address 192.0.2.2, which belongs to host h2 and is used there by pod shop/db"}}
	if diff := cmp.Diff(want, new(Task).status(t.Context(), now).Problems); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}
