package main

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestLowerRoutes: the routes of other interfaces to the same destinations stay.
func TestLowerRoutes(t *testing.T) {
	t.Parallel()
	ns := testutil.NewNetns(t)
	testutil.Exec(t, ns, "sh", "-ec", `
		for i in 0 1; do
			ip link add eth$i type veth peer name peer$i
			ip link set peer$i up
			ip link set eth$i up
			ip addr add 192.0.2.$i/32 dev eth$i
			ip route add 198.51.100.$i dev eth$i
		done
		ip route add default via 198.51.100.0 dev eth0 mtu 1490
		ip route add default via 198.51.100.1 dev eth1 metric 1 mtu 1490
		ip route add 203.0.113.0/24 via 198.51.100.1 dev eth1 mtu 1300
		ip route add 203.0.113.0/24 dev eth0 mtu 1490 table 7
		ip route append 203.0.113.0/24 dev eth1 mtu 1490 table 7`)
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	l, err := h.LinkByName("eth1")
	if err != nil {
		t.Fatal(err)
	}
	if err := lowerRoutes(h, l.Index, 1430); err != nil {
		t.Fatal(err)
	}
	const want = `default via 198.51.100.0 dev eth0 mtu 1490 
default via 198.51.100.1 dev eth1 metric 1 mtu 1430 
198.51.100.0 dev eth0 scope link 
198.51.100.1 dev eth1 scope link 
203.0.113.0/24 via 198.51.100.1 dev eth1 mtu 1300 
203.0.113.0/24 dev eth1 scope link mtu 1430 
203.0.113.0/24 dev eth0 scope link mtu 1490 
`
	got := testutil.Exec(t, ns, "ip", "-4", "route", "show") + testutil.Exec(t, ns, "ip", "-4", "route", "show", "table", "7")
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("routes (-want +got):\n%s", diff)
	}
}

// TestNoVXLAN: a network of type hostgw needs another configuration.
func TestNoVXLAN(t *testing.T) {
	t.Parallel()
	if _, err := (&config{Network: "pods"}).routedMTU(ipam.NetworkState{Ready: true}); err == nil || !strings.Contains(err.Error(), "leave out the plugin vxlan") {
		t.Error(err)
	}
}
