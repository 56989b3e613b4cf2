package e2etest

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// LAN has two hosts, h1 and h2, on one switch and one dual-stack subnet.
type LAN struct {
	H1, H2 *lab.Host
}

// NewLAN creates the hosts, with 192.0.2.N/24 and 2001:db8::N/64 on hN, and their empty ledgers.
func NewLAN(t *testing.T) *LAN {
	t.Helper()
	l := lab.Test(t)
	add := func(name string, n int) *lab.Host {
		h, err := l.AddHost(t.Context(), name,
			netip.MustParsePrefix(fmt.Sprintf("192.0.2.%d/24", n)),
			netip.MustParsePrefix(fmt.Sprintf("2001:db8::%d/64", n)))
		if err != nil {
			t.Fatal(err)
		}
		MakeLedger(t, h)
		return h
	}
	return &LAN{H1: add("h1", 1), H2: add("h2", 2)}
}

// OneHost returns a host h1 on its own switch.
func OneHost(t *testing.T) *lab.Host {
	t.Helper()
	h, err := lab.Test(t).AddHost(t.Context(), "h1",
		netip.MustParsePrefix("192.0.2.1/24"), netip.MustParsePrefix("2001:db8::1/64"))
	if err != nil {
		t.Fatal(err)
	}
	MakeLedger(t, h)
	return h
}

// FarAddrs are behind the containers' gateway and need a route.
var FarAddrs = []netip.Addr{netip.MustParseAddr("203.0.113.9"), netip.MustParseAddr("2001:db8:9::9")}

// NewRoutedLAN is NewLAN with routes between the containers of both hosts, as an
// administrator adds them without the agent.
func NewRoutedLAN(t *testing.T) *LAN {
	t.Helper()
	b := NewLAN(t)
	IP(t, b.H1.Namespace, "route add 10.5.2.0/24 via 192.0.2.2", "route add fd05:0:0:2::/64 via 2001:db8::2")
	IP(t, b.H2.Namespace, "route add 10.5.1.0/24 via 192.0.2.1", "route add fd05:0:0:1::/64 via 2001:db8::1")
	return b
}

// NewIpvlanLAN is NewLAN for an ipvlan mode. In l3 and l3s, each host routes the other
// host's subnets to that host. It has an on-link route to its own subnets, so that it can
// send ARP requests for them, although nothing replies.
func NewIpvlanLAN(t *testing.T, mode string) *LAN {
	t.Helper()
	b := NewLAN(t)
	if mode != "l2" {
		RouteBehind(t, b.H2, b.H1, "via 192.0.2.1", "via 2001:db8::1")
		RouteBehind(t, b.H1, b.H2, "via 192.0.2.2", "via 2001:db8::2")
		RouteBehind(t, b.H1, b.H1, "dev eth1", "dev eth1")
	}
	return b
}

// RouteBehind sets a host's routes to the subnets behind another host.
func RouteBehind(t *testing.T, h, other *lab.Host, way4, way6 string) {
	t.Helper()
	v4, v6 := subnetsBehind(other)
	IP(t, h.Namespace, "route replace "+v4+"0/24 "+way4, "route replace "+v6+"/64 "+way6)
}

// SetHairpin sets hairpin mode on the host's switch port.
func SetHairpin(t *testing.T, h *lab.Host, on bool) {
	t.Helper()
	if err := h.Hairpin(t.Context(), on); err != nil {
		t.Fatal(err)
	}
}

// RestoreHost restores the links and addresses that a host has after OneHost.
func RestoreHost(t *testing.T, h *lab.Host) {
	t.Helper()
	links, err := h.Links()
	if err != nil {
		t.Fatal(err)
	}
	lines := []string{"link set eth1 nomaster up", "addr replace 192.0.2.1/24 dev eth1", "addr replace 2001:db8::1/64 dev eth1 nodad"}
	slices.Reverse(links) // a link is deleted together with its parent
	for _, l := range links {
		if l.Name != "lo" && l.Name != lab.Parent {
			lines = append(lines, "link delete "+l.Name)
		}
	}
	IP(t, h.Namespace, lines...)
}

// AssignToH2 adds addresses to h2 and returns its MAC.
func AssignToH2(addrs ...string) func(*testing.T, *LAN) string {
	return func(t *testing.T, b *LAN) string {
		t.Helper()
		for _, a := range addrs {
			Exec(t, b.H2.Namespace, "ip", "addr", "add", a, "dev", lab.Parent, "nodad")
		}
		return MustLink(t, b.H2.Namespace, lab.Parent).MAC
	}
}
