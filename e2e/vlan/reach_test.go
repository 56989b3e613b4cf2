package vlan_test

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// Containers on one VLAN reach each other, on one host and across two. Containers on
// different VLANs do not, nor do tagged and untagged ones.
func TestVLANReach(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	for _, kind := range e2etest.VLANPlugins {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			at := func(h *lab.Host, name string, vlan int) e2etest.Station {
				return e2etest.Attach(t, h, name, e2etest.Conf(t, h, e2etest.Keys{"type": kind, "vlan": vlan})).Station
			}
			red1, red2, red3 := at(b.H1, "red1", 100), at(b.H1, "red2", 100), at(b.H2, "red3", 100)
			blue1, blue3 := at(b.H1, "blue1", 200), at(b.H2, "blue3", 200)
			plain1, plain3 := at(b.H1, "plain1", 0), at(b.H2, "plain3", 0)

			e2etest.PingBoth(t, red1, red3)
			e2etest.PingBoth(t, red1, red2)
			e2etest.PingBoth(t, red2, red3)
			e2etest.PingBoth(t, blue1, blue3)
			e2etest.PingBoth(t, plain1, plain3)
			e2etest.NoReplies(t, [][2]e2etest.Station{
				{red1, blue1}, {red1, blue3}, {red1, plain1}, {red1, plain3}, {red1, e2etest.HostStation(t, b.H2)},
				{blue1, red1}, {blue1, red3}, {blue1, plain3}, {plain1, red1}, {plain1, red3}, {e2etest.HostStation(t, b.H2), red1},
			}...)
			if id := vlanOf(t, b.H1, e2etest.OwnVLAN100); id != "100" {
				t.Errorf("VLAN of %s is %q", e2etest.OwnVLAN100, id)
			}
		})
	}
}

// TestVLANReachL3 is TestVLANReach in l3 mode. The hosts route to each other by addresses
// on an existing sub-interface.
func TestVLANReachL3(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	b := e2etest.NewLAN(t)
	for h, n := range map[*lab.Host]string{b.H1: "1", b.H2: "2"} {
		e2etest.IP(t, h.Namespace, "link add link eth1 name "+e2etest.VLAN100+" up type vlan id 100",
			"addr add 10.0.0."+n+"/24 dev "+e2etest.VLAN100, "addr add fd00::"+n+"/64 dev "+e2etest.VLAN100+" nodad")
	}
	e2etest.RouteBehind(t, b.H2, b.H1, "via 10.0.0.1", "via fd00::1")
	e2etest.RouteBehind(t, b.H1, b.H2, "via 10.0.0.2", "via fd00::2")
	at := func(h *lab.Host, name string, vlan int) e2etest.Station {
		return e2etest.Attach(t, h, name, e2etest.IpvlanConf(t, h, "l3", "bridge", e2etest.Keys{"vlan": vlan})).Station
	}
	red1, red2, red3 := at(b.H1, "red1", 100), at(b.H1, "red2", 100), at(b.H2, "red3", 100)
	blue1, blue2 := at(b.H1, "blue1", 200), at(b.H1, "blue2", 200)
	e2etest.PingBoth(t, red1, red2)
	e2etest.PingBoth(t, red1, red3)
	e2etest.PingBoth(t, blue1, blue2)
	e2etest.NoReplies(t, [2]e2etest.Station{red1, blue1}, [2]e2etest.Station{blue1, red1})
}

// The same VLAN ID on two parents is two networks with separate sub-interfaces.
func TestVLANTwoParents(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	const second, own100OnSecond = "enp101s0f0np0v1", "ulf2902a.100"
	for _, kind := range e2etest.VLANPlugins {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			secondCable(t, b, second)
			at := func(h *lab.Host, name, parent string) *e2etest.Attachment {
				return e2etest.Attach(t, h, name, e2etest.Conf(t, h, e2etest.Keys{"type": kind, "master": parent, "vlan": 100}))
			}
			first1, first2 := at(b.H1, "first1", lab.Parent), at(b.H2, "first2", lab.Parent)
			second1, second2 := at(b.H1, "second1", second), at(b.H2, "second2", second)
			e2etest.PingBoth(t, first1.Station, first2.Station)
			e2etest.PingBoth(t, second1.Station, second2.Station)
			e2etest.NoReplies(t, [][2]e2etest.Station{{first1.Station, second1.Station}, {first1.Station, second2.Station}, {second1.Station, first2.Station}}...)
			e2etest.WantLinks(t, b.H1, e2etest.OwnVLAN100, own100OnSecond)
			e2etest.WantOK(t, "CHECK", second1.CNI.Check(t.Context(), second1.Conf, second1.Runtime))

			first1.Del()
			e2etest.WantLinks(t, b.H1, own100OnSecond)
			e2etest.PingBoth(t, second1.Station, second2.Station)
			// This name is too long for the kernel.
			byName := e2etest.Attach(t, b.H1, "byname", e2etest.Conf(t, b.H1, e2etest.Keys{"type": kind, "master": second + ".100"}))
			e2etest.PingBoth(t, byName.Station, second2.Station)
			second1.Del()
			e2etest.WantLinks(t, b.H1, own100OnSecond)
			e2etest.Reaches(t, byName.Station, second2.Station)
			byName.Del()
			e2etest.WantLinks(t, b.H1)
		})
	}
}

// Two hosts with separate ledgers detect on the VLAN that they allocate the same
// addresses.
func TestVLANSameRanges(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	for _, kind := range e2etest.VLANPlugins {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			// Replies are slow in a guest.
			conf := e2etest.Conf(t, b.H1, e2etest.Keys{"type": kind, "vlan": 100, "conflictDetection": "thorough"})
			c1, c2 := e2etest.Attach(t, b.H1, "c1", conf), e2etest.Attach(t, b.H2, "c2", conf)
			got := append(e2etest.Strings(c1.Addrs), e2etest.Strings(c2.Addrs)...)
			if diff := cmp.Diff([]string{"192.0.2.10", "2001:db8::10", "192.0.2.11", "2001:db8::11"}, got); diff != "" {
				t.Errorf("addresses (-want +got):\n%s", diff)
			}
			e2etest.PingBoth(t, c1.Station, c2.Station)
		})
	}
}

// TestVLANWithoutHost: on a sub-interface that was created for containers the host has no
// address, and it ignores router advertisements.
func TestVLANWithoutHost(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "vlan")
	b := e2etest.NewLAN(t)
	e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.ipv6.conf.default.accept_ra=1", "net.ipv6.conf.eth1.accept_ra=0")
	e2etest.Attach(t, b.H1, "c1", e2etest.Conf(t, b.H1, e2etest.Keys{"vlan": 100}))
	if e2etest.AcceptsRA(t, b.H1.Namespace, e2etest.Attach(t, b.H2, "c2", e2etest.Conf(t, b.H2, e2etest.Keys{"vlan": 100})).Station, "eth0") {
		t.Errorf("the host accepts a router advertisement on the VLAN:\n%s", e2etest.Exec(t, b.H1.Namespace, "ip", "-6", "route"))
	}
	if addrs := e2etest.Exec(t, b.H1.Namespace, "ip", "addr", "show", "dev", e2etest.OwnVLAN100); strings.Contains(addrs, "inet") {
		t.Errorf("the host has an address on the VLAN:\n%s", addrs)
	}
}
