package attachment

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMain(m *testing.M) {
	testutil.Isolate()
	m.Run()
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// host is a host with its own ledger and a parent, eth1.
type host struct {
	*netns.NS
	client *client.Client
}

func newHost(t *testing.T) *host {
	t.Helper()
	h := &host{testutil.NewNetns(t), client.New(t.TempDir(), t.TempDir())}
	testutil.Exec(t, h.NS, "sh", "-ec", "ip link add eth1 type veth peer name eth2; ip link set eth1 up; ip addr add 192.0.2.1/24 dev eth1")
	empty := ledger.New(ledger.Options{RunDir: h.client.RunDir(), Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	_, err := empty.Pools(t.Context())
	must(t, err)
	return h
}

// newOwnHost returns a host whose ledger the commands of this process use.
func newOwnHost(t *testing.T) *host {
	t.Helper()
	h := newHost(t)
	t.Setenv(ipam.RunDirEnv, h.client.RunDir())
	t.Setenv(ipam.DataDirEnv, h.client.DataDir())
	return h
}

// attach records a container that uses the host shim, and creates the host's routes to
// it.
func (h *host) attach(t *testing.T, containerID string) ipam.AttachmentRecord {
	t.Helper()
	subnet := netip.MustParsePrefix("192.0.2.0/24")
	a, err := h.client.Allocate(t.Context(), ipam.AllocateRequest{
		Attachment: ipam.AttachmentID{Network: "lan", ContainerID: containerID, IfName: "eth0"}, MACPrefix: "02",
		Shared: ipam.SharedResources{Parent: "eth1", HostAccess: true},
		Pool: ipam.Pool{Name: "lan", RangeSets: []ipam.RangeSet{{{Subnet: subnet, Interval: ipam.Interval{
			First: netip.MustParseAddr("192.0.2.10"), Last: netip.MustParseAddr("192.0.2.19")}}}}},
	})
	must(t, err)
	must(t, h.Do(func() error {
		k, err := rtnl.Open()
		must(t, err)
		defer k.Close()
		parent, err := k.LinkByName("eth1")
		must(t, err)
		shim, err := link.EnsureShim(k, parent, "macvlan", link.Macvlan{Mode: link.ModeBridge}.Create)
		must(t, err)
		mac, err := net.ParseMAC(a.Record.MAC)
		must(t, err)
		return link.AddContainerRoute(k, shim, a.Record.Addresses[0], netip.MustParseAddr("192.0.2.1"), mac)
	}))
	return a.Record
}

// wantRoutes checks the number of the host's routes through the shim. For 0, the shim
// must not exist.
func (h *host) wantRoutes(t *testing.T, when string, want int) {
	t.Helper()
	got := 0
	must(t, h.Do(func() error {
		k, err := rtnl.Open()
		must(t, err)
		defer k.Close()
		shim, err := k.LinkByName(link.ShimName("eth1"))
		if errors.Is(err, rtnl.ErrNotFound) {
			return nil
		}
		must(t, err)
		routes, err := k.Routes(shim.Index)
		if got = len(routes); got == 0 {
			t.Errorf("%s: the shim exists, without routes", when)
		}
		return err
	}))
	if got != want {
		t.Errorf("%s: %d routes by the host shim, want %d", when, got, want)
	}
}

const perContainer = 2 // see link.RoutesTo

// Release deletes the routes to the released container. The host shim stays as long as
// other containers use it.
func TestRelease(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	a, b := h.attach(t, "a"), h.attach(t, "b")
	h.wantRoutes(t, "two containers", 2*perContainer)
	for _, step := range []struct {
		r    ipam.AttachmentRecord
		want int
	}{{a, perContainer}, {a, perContainer}, {b, 0}, {b, 0}} {
		must(t, h.Do(func() error {
			_, err := release(t.Context(), h.client, &Config{PluginLinkType: macvlan}, ipam.ReleaseRequest{Attachment: step.r.Attachment}, netns.ID{})
			return err
		}))
		h.wantRoutes(t, "released "+step.r.Attachment.ContainerID, step.want)
	}
}

// TestCheckHostRoutes: the host does not send the packets for a container to that of another tenant with the same address.
func TestCheckHostRoutes(t *testing.T) {
	t.Parallel()
	h, container := newHost(t), testutil.NewNetns(t)
	testutil.Exec(t, container, "ip", "link", "add", "eth0", "type", "bridge")
	ref := ledger.NetnsRef(container)
	ref.Path = fmt.Sprintf("/proc/self/fd/%d", container.Fd())
	testutil.Exec(t, h.NS, "ip", "link", "set", "eth2", "up")
	allocate := func(tenant, containerID string, hostAccess bool) ipam.AttachmentRecord {
		t.Helper()
		pool := ipam.Pool{Name: tenant, Tenant: tenant, RangeSets: []ipam.RangeSet{{{Subnet: netip.MustParsePrefix("192.0.2.0/24"), Interval: ipam.Interval{
			First: netip.MustParseAddr("192.0.2.10"), Last: netip.MustParseAddr("192.0.2.19")}}}}}
		a, err := h.client.Allocate(t.Context(), ipam.AllocateRequest{
			Attachment: ipam.AttachmentID{Network: tenant, ContainerID: containerID, IfName: "eth0"}, Netns: ref, MACPrefix: "02",
			Shared: ipam.SharedResources{Parent: "eth1", HostAccess: hostAccess}, Pool: pool,
		})
		must(t, err)
		return a.Record
	}
	sync := func(parentName string, r ipam.AttachmentRecord) error {
		return h.Do(func() error {
			k, err := rtnl.Open()
			must(t, err)
			defer k.Close()
			lower, err := k.LinkByName(parentName)
			must(t, err)
			shim, err := link.EnsureShim(k, lower, "macvlan", link.Macvlan{Mode: link.ModeBridge}.Create)
			must(t, err)
			a := &attempt{call: &call{Config: &Config{HostAccess: true}, client: h.client, id: r.Attachment},
				parentNL: k, parent: parent{Link: lower}, lower: lower, shim: shim, shared: r.Shared, linkAddrs: []netip.Prefix{netip.PrefixFrom(r.Addresses[0], 24)}}
			return a.syncShim(t.Context(), nil)
		})
	}
	allocate("red", "a", false)
	blue := allocate("blue", "b", true)
	must(t, sync("eth1", blue))
	green := allocate("green", "c", true)
	if err := sync("eth2", green); err == nil || !strings.Contains(err.Error(), "blue") {
		t.Errorf("the address of another tenant's container: %v", err)
	}
	testutil.Exec(t, container, "ip", "link", "del", "eth0")
	must(t, sync("eth2", green))
}

// If the record was released before, another container may have the same address. The
// routes to that one stay.
func TestReleaseShared(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	forget := func(r ipam.AttachmentRecord) {
		t.Helper()
		_, err := h.client.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: r.Attachment, Rollback: true})
		must(t, err)
	}
	releaseShared := func(r ipam.AttachmentRecord) {
		t.Helper()
		must(t, h.Do(func() error { return ReleaseShared(t.Context(), h.client.Ledger, r) }))
	}
	old := h.attach(t, "a")
	forget(old)
	next := old
	next.Attachment.ContainerID = "b"
	_, err := h.client.Allocate(t.Context(), ipam.AllocateRequest{Attachment: next.Attachment, MAC: old.MAC, Shared: old.Shared,
		Addresses: old.Addresses, Pool: mustPool(t, h)})
	must(t, err)
	releaseShared(old)
	h.wantRoutes(t, "beside the next one", perContainer)
	forget(next)
	releaseShared(old)
	h.wantRoutes(t, "after the last one", 0)
}

func mustPool(t *testing.T, h *host) ipam.Pool {
	t.Helper()
	pools, err := h.client.Pools(t.Context())
	must(t, err)
	if len(pools) != 1 {
		t.Fatalf("pools %v", pools)
	}
	return pools[0]
}

// If the ledger was lost, GC deletes the host shim on the parent that the configuration
// implies.
func TestDeleteUnused(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	r := h.attach(t, "a")
	_, err := h.client.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: r.Attachment, Rollback: true})
	must(t, err)
	deleteUnused := func() {
		t.Helper()
		must(t, h.Do(func() error { return macvlan.deleteUnused(t.Context(), h.client, &Config{HostAccess: true}) }))
	}
	deleteUnused()
	h.wantRoutes(t, "without a default route", perContainer)
	testutil.Exec(t, h.NS, "ip", "route", "add", "default", "via", "192.0.2.254", "dev", "eth1")
	deleteUnused()
	h.wantRoutes(t, "with a default route", 0)
}
