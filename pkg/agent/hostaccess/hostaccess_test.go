package hostaccess

import (
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// accessHost is a host of newHost with a ledger that is an hour old.
type accessHost struct {
	*testing.T
	ns     *netns.NS
	ledger *client.Client
	task   *Task
}

func newAccessHost(t *testing.T) *accessHost {
	t.Helper()
	dir := t.TempDir()
	l := client.New(filepath.Join(dir, "run"), dir)
	l.Ledger = ledger.New(ledger.Options{RunDir: l.RunDir(), AuditLog: filepath.Join(dir, "audit.jsonl"), Now: func() time.Time { return time.Now().Add(-time.Hour) },
		Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	return &accessHost{t, newHost(t), l, New(l.Ledger, slog.New(slog.NewTextHandler(t.Output(), nil)))}
}

func (h *accessHost) ip(commands string) string {
	h.Helper()
	return testutil.Batch(h, h.ns, "ip", commands)
}

// add records an attachment with an address of a subnet and returns the name of its host
// veth.
func (h *accessHost) add(id, subnet, addr string, container *netns.NS, shared ipam.SharedResources) (veth string) {
	h.Helper()
	conf, err := ipam.Load(fmt.Appendf(nil, `{"subnet":%q}`, subnet), id, nil)
	must(h, err)
	at := ipam.AttachmentID{Network: id, ContainerID: id, IfName: "eth0"}
	req := ipam.AllocateRequest{Attachment: at, Pool: conf.Pool, Addresses: []netip.Addr{netip.MustParseAddr(addr)}, MAC: "02:00:00:00:00:0a", Shared: shared}
	if container != nil {
		req.Netns = ledger.NetnsRef(container)
		req.Netns.Path = fmt.Sprintf("/proc/self/fd/%d", container.Fd())
	}
	_, err = h.ledger.Ledger.Allocate(h.Context(), req)
	must(h, err)
	return link.HostVethName(at.String())
}

func (h *accessHost) sync() {
	h.Helper()
	now := statetest.Read(h, statetest.New(h, state.Config{Ledger: h.ledger.Ledger, Netns: h.ns}))
	now.Changed &^= state.Resync
	must(h, h.ns.Do(func() (err error) {
		if h.task.host, err = rtnl.Open(); err != nil {
			return err
		}
		defer h.task.host.Close()
		_, err = h.task.Sync(h.Context(), now)
		return err
	}))
}

func (h *accessHost) expect(what, want, commands string) {
	h.Helper()
	if got := h.ip(commands); !strings.Contains(got, want) {
		h.Errorf("%s: no %q in\n%s", what, want, got)
	}
}

// TestVeth: the agent restores the route to a container behind a veth pair, its masquerading and, for IPv6, the source of neighbour
// solicitations. It leaves the routes of other programs alone.
func TestVeth(t *testing.T) {
	t.Parallel()
	h := newAccessHost(t)
	veth := h.add("a", "10.5.0.0/24", "10.5.0.2", nil, ipam.SharedResources{Masquerade: true})
	other := h.add("b", "10.5.1.0/24", "10.5.1.2", nil, ipam.SharedResources{})
	ipv6 := h.add("c", "2001:db8:5::/64", "2001:db8:5::2", nil, ipam.SharedResources{})
	for _, name := range []string{veth, other, ipv6} {
		h.ip(fmt.Sprintf("link add %[1]s address %[2]s type veth peer name p%.6[1]s\nlink set %[1]s up", name, link.GatewayMAC()))
	}
	h.ip("route add 10.5.1.2/32 via 192.0.2.9")
	for range 2 {
		h.sync()
		h.expect("the container's route", "10.5.0.2 dev "+veth, "route show 10.5.0.2")
		if got := testutil.Exec(t, h.ns, "nft", "list", "ruleset"); strings.Count(got, "saddr 10.5.0.0/24") != 1 || strings.Contains(got, "saddr 10.5.1.0/24") {
			t.Errorf("want masquerading of 10.5.0.0/24 alone:\n%s", got)
		}
		testutil.Exec(t, h.ns, "nft", "flush", "ruleset") // by nftables.service, at a reload
		h.expect("a route of another program", "10.5.1.2 via 192.0.2.9", "route show 10.5.1.2")
		h.expect("the host's end", "fe80::1/64", "addr show dev "+ipv6)
		for _, name := range []string{veth, ipv6} {
			h.ip("link set " + name + " down\nlink set " + name + " up") // the kernel deletes the route, and IPv6 addresses
		}
	}
	if got := testutil.Exec(t, h.ns, "cat", "/proc/sys/net/ipv4/conf/"+veth+"/forwarding"); got != "1\n" {
		t.Errorf("forwarding is %s", got)
	}
}

// TestBridge: the agent keeps hostgw's bridge up, with the gateway addresses of its
// containers.
func TestBridge(t *testing.T) {
	t.Parallel()
	h := newAccessHost(t)
	veth := h.add("a", "2001:db8:5::/64", "2001:db8:5::2", nil, ipam.SharedResources{})
	h.ip(fmt.Sprintf("link add ul0 type bridge\nlink set ul0 alias underlay\nlink add %[1]s type veth peer name peer\nlink set %[1]s master ul0 up", veth))
	for range 2 {
		h.sync()
		h.expect("the bridge", "2001:db8:5::1/64", "addr show dev ul0")
		h.expect("the bridge", "fe80::1/64", "addr show dev ul0")
		h.expect("the bridge", ",UP", "link show ul0")
		if got := testutil.Exec(t, h.ns, "cat", "/proc/sys/net/ipv4/conf/ul0/rp_filter"); got != "1\n" {
			t.Errorf("rp_filter is %s", got)
		}
		h.ip("link set ul0 down") // the kernel deletes the addresses
		testutil.Exec(t, h.ns, "sysctl", "-qw", "net.ipv4.conf.ul0.rp_filter=2")
	}
}

// TestShim: the host reaches a macvlan container through the host shim, and the container
// has a neighbour entry for the host's current address.
func TestShim(t *testing.T) {
	t.Parallel()
	h, container := newAccessHost(t), testutil.NewNetns(t)
	h.ip(fmt.Sprintf("link add link eth1 name eth0 netns /proc/%d/fd/%d address 02:00:00:00:00:0a type macvlan mode bridge", os.Getpid(), container.Fd()))
	testutil.Batch(t, container, "ip", "link set eth0 up\naddr add 192.0.2.10/24 dev eth0")
	h.add("a", "192.0.2.0/24", "192.0.2.10", container, ipam.SharedResources{Parent: "eth1", HostAccess: true})
	ping := func(ns *netns.NS, addr string) {
		t.Helper()
		testutil.Exec(t, ns, "ping", "-n", "-q", "-c", "1", "-i", "0.2", "-w", "10", addr)
	}
	h.sync()
	ping(h.ns, "192.0.2.10")
	ping(container, "192.0.2.1")
	shim := strings.Fields(h.ip("route show 192.0.2.10"))[2]
	h.ip("link del " + shim)
	h.sync()
	ping(h.ns, "192.0.2.10")
	testutil.Batch(t, container, "ip", "route add 10.96.0.0/16 via 192.0.2.1")
	h.ip("addr del 192.0.2.1/24 dev eth1\naddr add 192.0.2.2/24 dev eth1\naddr add 192.0.2.200/32 dev eth1")
	h.sync()
	ping(container, "192.0.2.2")
	ping(container, "192.0.2.200")
	if got := testutil.Exec(t, container, "ip", "route", "show", "10.96.0.0/16"); !strings.Contains(got, "via 192.0.2.2 ") {
		t.Errorf("the route to Services is %s", got)
	}
	if got := testutil.Exec(t, container, "ip", "neigh", "show", "192.0.2.1"); strings.Contains(got, "PERMANENT") {
		t.Errorf("the container still has a neighbour entry for the former address: %s", got)
	}
}

// TestShimTable: a secondary interface of a pod has a table of its own, whose route to the host follows the host's address.
func TestShimTable(t *testing.T) {
	t.Parallel()
	h, container := newAccessHost(t), testutil.NewNetns(t)
	h.ip(fmt.Sprintf("link add link eth1 name eth0 netns /proc/%d/fd/%d address 02:00:00:00:00:0a type macvlan mode bridge", os.Getpid(), container.Fd()))
	testutil.Batch(t, container, "ip", "link set eth0 up\naddr add 10.7.0.10/24 dev eth0\nroute add 192.0.2.1 dev eth0\nroute add 192.0.2.1 dev eth0 table 1002\n"+
		"route add 10.96.0.0/16 via 192.0.2.1 onlink dev eth0 table 1002\nrule add from 10.7.0.10 table 1002")
	h.add("a", "10.7.0.0/24", "10.7.0.10", container, ipam.SharedResources{Parent: "eth1", HostAccess: true})
	h.sync()
	h.ip("addr del 192.0.2.1/24 dev eth1\naddr add 192.0.2.2/24 dev eth1")
	h.sync()
	for table, want := range map[string]string{"main": "10.7.0.0/24 192.0.2.2", "1002": "10.96.0.0/16 192.0.2.2"} {
		var got []string
		for line := range strings.Lines(testutil.Exec(t, container, "ip", "route", "show", "table", table)) {
			got = append(got, strings.Fields(line)[0])
		}
		if strings.Join(got, " ") != want {
			t.Errorf("table %s has routes to %s, want %s", table, got, want)
		}
	}
	testutil.Exec(t, container, "ping", "-n", "-q", "-c", "1", "-w", "10", "-I", "10.7.0.10", "192.0.2.2")
}

// TestShimIpvlan: the host and an ipvlan container reach each other after the MAC of the
// parent has changed, which is also that of the container.
func TestShimIpvlan(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	h, container := newAccessHost(t), testutil.NewNetns(t)
	h.ip(fmt.Sprintf("link add link eth1 name eth0 netns /proc/%d/fd/%d type ipvlan mode l2 bridge", os.Getpid(), container.Fd()))
	testutil.Batch(t, container, "ip", "link set eth0 up\naddr add 192.0.2.10/24 dev eth0")
	mode := link.Ipvlan{Mode: link.ModeL2, Flag: link.FlagBridge}.ParentMode()
	h.add("a", "192.0.2.0/24", "192.0.2.10", container, ipam.SharedResources{Parent: "eth1", HostAccess: true, ParentMode: mode})
	for _, mac := range []string{"02:00:00:00:00:0a", "02:00:00:00:00:0b"} {
		h.ip("link set eth1 address " + mac)
		h.sync()
		testutil.Exec(t, h.ns, "ping", "-n", "-q", "-c", "1", "-i", "0.2", "-w", "10", "192.0.2.10")
		testutil.Exec(t, container, "ping", "-n", "-q", "-c", "1", "-i", "0.2", "-w", "10", "192.0.2.1")
	}
}

// newHost returns a namespace whose eth1 has the address 192.0.2.1.
func newHost(t *testing.T) *netns.NS {
	t.Helper()
	ns := testutil.NewNetns(t)
	testutil.Batch(t, ns, "ip", `link set lo up
link add eth1 type veth peer name wire
link set eth1 addrgenmode none up
link set wire addrgenmode none up
addr add 192.0.2.1/24 dev eth1`)
	return ns
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
