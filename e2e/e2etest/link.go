package e2etest

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// WantNoLink checks that the namespace has no link but lo.
func WantNoLink(t *testing.T, n *lab.Namespace) {
	t.Helper()
	links, err := n.Links()
	if err != nil {
		t.Fatal(err)
	}
	if len(links) != 1 || links[0].Name != "lo" {
		t.Errorf("links left in %s: %+v", n.ID, links)
	}
}

// MustLink returns a link of the namespace, and ends the test if there is none of this name.
func MustLink(t *testing.T, n *lab.Namespace, name string) lab.Link {
	t.Helper()
	link, ok, err := n.Link(name)
	if err != nil || !ok {
		t.Fatalf("%s in %s: found %v, error %v", name, n.ID, ok, err)
	}
	return link
}

// Exec runs a program in the namespace.
func Exec(t *testing.T, n *lab.Namespace, argv ...string) string {
	t.Helper()
	out, err := n.Exec(t.Context(), argv...)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// HostShim is the name of the host shim on eth1. It contains a hash of the parent's name.
const HostShim = "ulh7a25a5b7"

// HostLinks returns the host's links, which must not change. Link-local addresses are
// left out: the kernel adds them asynchronously.
func HostLinks(t *testing.T, h *lab.Host) []lab.Link {
	t.Helper()
	links, err := h.Links()
	if err != nil {
		t.Fatal(err)
	}
	for i := range links {
		links[i].Addrs = slices.DeleteFunc(links[i].Addrs, func(p netip.Prefix) bool { return p.Addr().IsLinkLocalUnicast() })
	}
	return links
}

// WantDefaultRoute checks which interface packets to other networks leave by.
func WantDefaultRoute(t *testing.T, n *lab.Namespace, want string) {
	t.Helper()
	for _, to := range []string{"198.51.100.1", "2001:db8:ffff::1", "203.0.113.1", "2001:db8:ff::1", "2001:db8:ff::2", "2001:db8:ff::3", "2001:db8:ff::4"} {
		if out := Exec(t, n, "ip", "route", "get", to); !strings.Contains(out, " dev "+want+" ") {
			t.Errorf("the container reaches %s by %s, want %s; its routes are\n%s%s", to, strings.TrimSpace(out), want,
				Exec(t, n, "ip", "route"), Exec(t, n, "ip", "-6", "route"))
		}
	}
}

// UnfinishedGroup is the group of links that have no alias yet: "undr", as in pkg/link.
const UnfinishedGroup = "1970168946"

// HostEnd returns the name of the host end of an attachment's veth pair.
func HostEnd(t *testing.T, h *lab.Host, a *Attachment) string {
	t.Helper()
	for line := range strings.Lines(Exec(t, h.Namespace, "ip", "-oneline", "link")) {
		if strings.Contains(line, a.Runtime.ContainerID) {
			name, _, _ := strings.Cut(strings.Fields(line)[1], "@")
			return name
		}
	}
	t.Fatalf("%s has no link on the host", a.ID)
	return ""
}

// WantNoRules checks that the host has no nftables rules of ours.
func WantNoRules(t *testing.T, h *lab.Host) {
	t.Helper()
	if left := Exec(t, h.Namespace, "nft", "list", "tables"); strings.Contains(left, "underlay") {
		t.Errorf("rules left: %s", left)
	}
}

// IP runs lines of iproute2's batch language, up to the first that fails.
func IP(t *testing.T, n *lab.Namespace, lines ...string) {
	t.Helper()
	if err := n.IP(t.Context(), lines...); err != nil {
		t.Fatal(err)
	}
}

// VLANPlugins are the plugins that support VLAN sub-interfaces.
var VLANPlugins = []string{"macvlan", "ipvlan"}

// VLAN100 is the usual name of a sub-interface of eth1 for VLAN 100, and OwnVLAN100 that of the one that ADD creates.
const (
	VLAN100    = lab.Parent + ".100"
	OwnVLAN100 = OwnVLAN + "100"
	// OwnVLAN is the name of any such interface on eth1 without the VLAN ID.
	OwnVLAN = "ul25a5b7."
)

// WantLinks checks which links the host has on top of other links: VLAN sub-interfaces
// and host shims.
func WantLinks(t *testing.T, h *lab.Host, want ...string) {
	t.Helper()
	links, err := h.Links()
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, l := range links {
		if l.Kind != "" && l.Kind != "veth" {
			got = append(got, l.Name)
			if !l.Up {
				t.Errorf("%s is down", l.Name)
			}
		}
	}
	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Errorf("links on the host: %q, want %q", got, want)
	}
}
