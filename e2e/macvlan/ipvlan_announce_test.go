package macvlan_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// If an address is in use outside of the ledger, ADD quarantines it and tries the next
// one. Another host responds to probes. Another link of the same parent cannot, so the
// kernel's list of its links is checked. If the address was requested, ADD fails, and
// can be repeated when the link is gone.
func TestIpvlanConflict(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	// byHand creates a link with these addresses that is not in the ledger.
	byHand := func(addrs ...string) func(*testing.T, *e2etest.LAN) string {
		return func(t *testing.T, b *e2etest.LAN) string {
			t.Helper()
			n, _ := e2etest.NewContainer(t, b.H1, "foreign")
			e2etest.IP(t, b.H1.Namespace, "link add link eth1 name foreign type ipvlan mode l2 bridge", "link set foreign netns "+n.ID)
			lines := []string{"link set foreign up"}
			for _, a := range addrs {
				lines = append(lines, "addr add "+a+" dev foreign")
			}
			e2etest.IP(t, n, lines...)
			return "another link"
		}
	}
	tests := []conflict{
		{name: "host, IPv4", make: e2etest.AssignToH2("192.0.2.10/24"), want: []string{"192.0.2.11", "2001:db8::11"}, quarantined: []string{"192.0.2.10"}},
		{name: "host, IPv6, then IPv4", make: e2etest.AssignToH2("2001:db8::10/64", "192.0.2.11/24"),
			want: []string{"192.0.2.12", "2001:db8::12"}, quarantined: []string{"192.0.2.11", "2001:db8::10"}},
		{name: "host, requested", conf: e2etest.Keys{"conflictDetection": "thorough"}, args: [][2]string{{"IP", "192.0.2.15"}}, make: e2etest.AssignToH2("192.0.2.15/24"), quarantined: []string{"192.0.2.15"}},
		{name: "host, detection off", conf: e2etest.Keys{"conflictDetection": "off"}, make: e2etest.AssignToH2("192.0.2.10/24", "2001:db8::10/64"), want: []string{"192.0.2.10", "2001:db8::10"}},
		{name: "host, thorough", conf: e2etest.Keys{"conflictDetection": "thorough"}, make: e2etest.AssignToH2("192.0.2.10/24"),
			want: []string{"192.0.2.11", "2001:db8::11"}, quarantined: []string{"192.0.2.10"}},
		{name: "link, IPv4", make: byHand("192.0.2.10/24"), want: []string{"192.0.2.11", "2001:db8::11"}, quarantined: []string{"192.0.2.10"}},
		{name: "link, IPv6", make: byHand("2001:db8::10/64"), want: []string{"192.0.2.11", "2001:db8::11"}, quarantined: []string{"2001:db8::10"}},
		{name: "link, requested", args: [][2]string{{"IP", "2001:db8::15"}}, make: byHand("2001:db8::15/64")},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			test.run(t, e2etest.Keys{"type": "ipvlan", "mode": "l2", "flag": "bridge"})
		})
	}
}

// In l3, only the links of the same parent are checked.
func TestIpvlanConflictL3(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	h := e2etest.OneHost(t)
	n, _ := e2etest.NewContainer(t, h, "foreign")
	e2etest.IP(t, h.Namespace, "link add link eth1 name foreign type ipvlan mode l3 private", "link set foreign netns "+n.ID)
	e2etest.IP(t, n, "link set foreign up", "addr add 198.51.100.10/32 dev foreign")
	c1 := e2etest.Attach(t, h, "c1", e2etest.IpvlanConf(t, h, "l3", "private", nil))
	if got := c1.Addrs[0].String(); got != "198.51.100.11" {
		t.Errorf("address is %s", got)
	}
	e2etest.WantQuarantined(t, h, "another link", []string{"198.51.100.10"})
}

// Announcements replace the neighbour entry that another host has for the address.
func TestIpvlanAnnounced(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	for _, vlan := range []int{0, 100} {
		t.Run(fmt.Sprintf("vlan %d", vlan), func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			dev := "eth1"
			if vlan != 0 {
				dev = e2etest.VLAN100
				e2etest.IP(t, b.H2.Namespace, "link add link eth1 name eth1.100 up type vlan id 100", "addr flush dev eth1",
					"addr add 192.0.2.2/24 dev eth1.100", "addr add 2001:db8::2/64 dev eth1.100 nodad")
			}
			for _, a := range []string{"192.0.2.10", "2001:db8::10"} {
				e2etest.IP(t, b.H2.Namespace, "neigh replace "+a+" lladdr "+e2etest.MAC1+" nud reachable dev "+dev)
			}
			c1 := e2etest.Attach(t, b.H1, "c1", e2etest.IpvlanConf(t, b.H1, "l2", "bridge", e2etest.Keys{"vlan": vlan}))
			for _, a := range c1.Addrs {
				e2etest.Eventually(t, "h2 has a neighbour entry for the container at "+a.String(), func() bool {
					return strings.Contains(e2etest.Exec(t, b.H2.Namespace, "ip", "neigh", "show", a.String(), "dev", dev), c1.MAC)
				})
			}
			e2etest.Reaches(t, e2etest.StationOn(t, b.H2, dev), c1.Station)
		})
	}
}
