package vxlan_test

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// TestSegmentAddressMoves: a container can take over an address from a container on
// another host, as keepalived does. Others reach it as soon as the new owner announces
// the address. Duplicate address detection works across hosts.
func TestSegmentAddressMoves(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 3)
	c.Apply(e2etest.RedPool)
	first := c.Nodes[0].InSegment("red", 5001, "first")
	next := c.Nodes[1].InSegment("red", 5001, "next")
	client := c.Nodes[2].InSegment("red", 5001, "client")
	waitEndpoints(c.Nodes[2], 5001, 3)
	moving := e2etest.Station{Namespace: first.Namespace, Addrs: []netip.Addr{netip.MustParseAddr("10.9.0.200"), netip.MustParseAddr("fd00:9::200")}}
	take(t, first, moving.Addrs)
	e2etest.Reaches(t, client.Station, moving)
	wantNeighbours(t, client, moving.Addrs, first.MAC)

	if out, err := next.Exec(t.Context(), "busybox", "arping", "-D", "-c", "2", "-w", "2", "-I", "eth0", moving.Addrs[0].String()); err == nil {
		t.Errorf("%s is in use on another host, but duplicate address detection did not find it:\n%s", moving.Addrs[0], out)
	}
	for _, a := range moving.Addrs {
		e2etest.Exec(t, first.Namespace, "ip", "addr", "del", a.String(), "dev", "eth0")
	}
	take(t, next, moving.Addrs)
	// The client sends nothing, so it learns the new MAC from the announcement.
	wantNeighbours(t, client, moving.Addrs, next.MAC)
	moving.Namespace = next.Namespace
	e2etest.Reaches(t, client.Station, moving)
}

// take adds addresses to a container and announces them.
func take(t *testing.T, a *e2etest.Attachment, addrs []netip.Addr) {
	t.Helper()
	e2etest.Exec(t, a.Namespace, "sysctl", "-qw", "net.ipv6.conf.eth0.ndisc_notify=1")
	for _, x := range addrs {
		e2etest.Exec(t, a.Namespace, "ip", "addr", "add", x.String(), "dev", "eth0")
	}
	e2etest.Exec(t, a.Namespace, "busybox", "arping", "-U", "-c", "1", "-I", "eth0", addrs[0].String())
}

// wantNeighbours waits until a container has neighbour entries for the addresses with the
// MAC.
func wantNeighbours(t *testing.T, a *e2etest.Attachment, addrs []netip.Addr, mac string) {
	t.Helper()
	for _, x := range addrs {
		e2etest.Eventually(t, x.String()+" at "+mac, func() bool {
			return strings.Contains(e2etest.Exec(t, a.Namespace, "ip", "neigh", "show", x.String()), "lladdr "+mac)
		})
	}
}
