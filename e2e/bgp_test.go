package e2e_test

import (
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// announce starts BIRD or FRR on a host with the sample for it, after the changes that the
// sample lists.
func (m *member) announce(program string) {
	m.t.Helper()
	host := stationOn(m.t, m.Host, lab.Parent).addrs
	router := []string{"192.0.2.254", "2001:db8::fe", "65001"}
	if m.number() > 2 {
		router = []string{"198.51.100.254", "2001:db8:1::fe", "65002"}
	}
	change := func(sample string, own ...string) string {
		for _, value := range slices.Concat(own, []string{"192.0.2.254", "2001:db8::fe", "65001"}) {
			if !strings.Contains(sample, value) {
				m.t.Fatalf("the sample for %s has no %s", program, value)
			}
		}
		return strings.NewReplacer("192.0.2.254", router[0], "2001:db8::fe", router[1], "65001", router[2],
			own[0], host[0].String(), own[len(own)-1], host[len(own)-1].String()).Replace(sample)
	}
	if program == "BIRD" {
		startBIRD(m.t, m.Host, change(readConf(m.t, "bgp/bird.conf"), "192.0.2.1", "2001:db8::1"))
	} else {
		startFRR(m.t, m.Host, change(readConf(m.t, "bgp/frr.conf"), "192.0.2.2"))
	}
}

// TestBGPDaemons: containers in two racks reach each other, after BIRD or FRR of each host
// has announced its blocks by the samples of conf/examples/bgp.
func TestBGPDaemons(t *testing.T) {
	t.Parallel()
	r := newRacks(t)
	h1, h3 := r.hosts[0], r.hosts[2]
	var pods []*attachment
	for _, h := range r.hosts {
		pods = append(pods, h.pod("a", keys{"ipMasq": true}))
	}
	h1.waitPeerStates(map[string]string{"h2": "direct", "h3": "routed", "h4": "routed"})
	h3.waitPeerStates(map[string]string{"h1": "routed", "h2": "routed", "h4": "direct"})
	noReply(t, pods[0].station, pods[2].station)

	for i, h := range r.hosts {
		h.announce([]string{"BIRD", "FRR"}[i%2])
	}
	r.waitRoutes()
	arriving, err := h3.Capture(t.Context(), lab.Parent)
	if err != nil {
		t.Fatal(err)
	}
	for i, a := range pods {
		for _, b := range pods[:i] {
			pingBoth(t, a.station, b.station)
		}
		reaches(t, a.station, hostStation(t, h3.Host))
	}
	// Packets keep the address of the container, to containers and to hosts.
	var seen strings.Builder
	for _, f := range arriving.Close() {
		seen.WriteString(f.String() + "\n")
	}
	for i, from := range pods[0].addrs {
		for _, to := range []netip.Addr{pods[2].addrs[i], hostStation(t, h3.Host).addrs[i]} {
			if want := from.String() + " > " + to.String() + ": icmp"; !strings.Contains(seen.String(), want) {
				t.Errorf("no %q in the capture", want)
			}
		}
	}

	list := h1.ctl("peer", "list")
	for _, b := range r.blocks("h3") {
		router := map[bool]string{true: "192.0.2.254", false: "2001:db8::fe"}[b.Addr().Is4()]
		if want := "by " + router + ", which needs a route to " + b.String(); !strings.Contains(list, want) {
			t.Errorf("underlayctl peer list has no %q:\n%s", want, list)
		}
		for _, to := range pods[2].addrs {
			if b.Contains(to) {
				from := pods[0].addrs[slices.Index(pods[2].addrs, to)]
				wantTrace(t, h1, from.String(), to.String(), "node h3, network pods, via "+router+" dev eth1 (routed)", "the router forwards it if it has a route to "+b.String())
			}
		}
	}
	if m := h1.fetch("/metrics"); !strings.Contains(m, `underlay_peers{network="pods",state="routed"} 4`) {
		t.Errorf("metrics:\n%s", m)
	}

	// Without a route to its router, a host has no way to the other rack.
	mustDo(t, r.hosts[1].Namespace, "ip", "route", "del", "default")
	wantTrace(t, r.hosts[1], pods[1].addrs[0].String(), pods[2].addrs[0].String(), "!this node has no route to ")

	// Nodes that were removed come back without containers, and release their blocks.
	var released []netip.Prefix
	for i, h := range r.hosts[2:] {
		released = append(released, r.blocks(datastore.NodeID(h.Name))...)
		pods[2+i].del()
		h.end(syscall.SIGTERM)
		h1.ctl("node", "delete", h.Name)
	}
	eventually(t, "the release of their blocks is requested", func() bool {
		all, err := h1.blocks()
		return err == nil && !slices.ContainsFunc(all, func(b datastore.BlockSpec) bool {
			return slices.Contains(released, b.CIDR) && b.ReleaseRequestedAt.IsZero()
		})
	})
	r.start()
	eventually(t, "their blocks are released", func() bool {
		return !slices.ContainsFunc(r.blocks(), func(b netip.Prefix) bool { return slices.Contains(released, b) })
	})
	r.waitRoutes()
}
