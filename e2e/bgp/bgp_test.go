package bgp_test

import (
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// announceWith starts BIRD or FRR on a host with the sample for it, after the changes that the
// sample lists.
func announceWith(m *e2etest.Node, program string) {
	m.T.Helper()
	host := e2etest.StationOn(m.T, m.Host, lab.Parent).Addrs
	router := []string{"192.0.2.254", "2001:db8::fe", "65001"}
	if m.Number() > 2 {
		router = []string{"198.51.100.254", "2001:db8:1::fe", "65002"}
	}
	change := func(sample string, own ...string) string {
		for _, value := range slices.Concat(own, []string{"192.0.2.254", "2001:db8::fe", "65001"}) {
			if !strings.Contains(sample, value) {
				m.T.Fatalf("the sample for %s has no %s", program, value)
			}
		}
		return strings.NewReplacer("192.0.2.254", router[0], "2001:db8::fe", router[1], "65001", router[2],
			own[0], host[0].String(), own[len(own)-1], host[len(own)-1].String()).Replace(sample)
	}
	if program == "BIRD" {
		startBIRD(m.T, m.Host, change(readConf(m.T, "bgp/bird.conf"), "192.0.2.1", "2001:db8::1"))
	} else {
		startFRR(m.T, m.Host, change(readConf(m.T, "bgp/frr.conf"), "192.0.2.2"))
	}
}

// TestBGPDaemons: containers in two racks reach each other, after BIRD or FRR of each host
// has announced its blocks by the samples of conf/examples/bgp.
func TestBGPDaemons(t *testing.T) {
	t.Parallel()
	r := newRacks(t)
	h1, h3 := r.Nodes[0], r.Nodes[2]
	var pods []*e2etest.Attachment
	for _, h := range r.Nodes {
		pods = append(pods, h.Pod("a", e2etest.Keys{"ipMasq": true}))
	}
	h1.WaitPeerStates(map[string]string{"h2": "direct", "h3": "routed", "h4": "routed"})
	h3.WaitPeerStates(map[string]string{"h1": "routed", "h2": "routed", "h4": "direct"})
	e2etest.NoReply(t, pods[0].Station, pods[2].Station)

	for i, h := range r.Nodes {
		announceWith(h, []string{"BIRD", "FRR"}[i%2])
	}
	r.waitRoutes()
	arriving, err := h3.Capture(t.Context(), lab.Parent)
	if err != nil {
		t.Fatal(err)
	}
	for i, a := range pods {
		for _, b := range pods[:i] {
			e2etest.PingBoth(t, a.Station, b.Station)
		}
		e2etest.Reaches(t, a.Station, e2etest.HostStation(t, h3.Host))
	}
	// Packets keep the address of the container, to containers and to hosts.
	var seen strings.Builder
	for _, f := range arriving.Close() {
		seen.WriteString(f.String() + "\n")
	}
	for i, from := range pods[0].Addrs {
		for _, to := range []netip.Addr{pods[2].Addrs[i], e2etest.HostStation(t, h3.Host).Addrs[i]} {
			if want := from.String() + " > " + to.String() + ": icmp"; !strings.Contains(seen.String(), want) {
				t.Errorf("no %q in the capture", want)
			}
		}
	}

	list := h1.Ctl("peer", "list")
	for _, b := range r.blocks("h3") {
		router := map[bool]string{true: "192.0.2.254", false: "2001:db8::fe"}[b.Addr().Is4()]
		if want := "by " + router + ", which needs a route to " + b.String(); !strings.Contains(list, want) {
			t.Errorf("underlayctl peer list has no %q:\n%s", want, list)
		}
		for _, to := range pods[2].Addrs {
			if b.Contains(to) {
				from := pods[0].Addrs[slices.Index(pods[2].Addrs, to)]
				e2etest.WantTrace(t, h1, from.String(), to.String(), "node h3, network pods, via "+router+" dev eth1 (routed)", "the router forwards it if it has a route to "+b.String())
			}
		}
	}
	if m := h1.Fetch("/metrics"); !strings.Contains(m, `underlay_peers{network="pods",state="routed"} 4`) {
		t.Errorf("metrics:\n%s", m)
	}

	// Without a route to its router, a host has no way to the other rack.
	e2etest.Exec(t, r.Nodes[1].Namespace, "ip", "route", "del", "default")
	e2etest.WantTrace(t, r.Nodes[1], pods[1].Addrs[0].String(), pods[2].Addrs[0].String(), "!this node has no route to ")

	// Nodes that were removed come back without containers, and release their blocks.
	var released []netip.Prefix
	for i, h := range r.Nodes[2:] {
		released = append(released, r.blocks(datastore.NodeID(h.Name))...)
		pods[2+i].Del()
		h.StopAgent(syscall.SIGTERM)
		h1.Ctl("node", "delete", h.Name)
	}
	e2etest.Eventually(t, "the release of their blocks is requested", func() bool {
		all, err := h1.Blocks()
		return err == nil && !slices.ContainsFunc(all, func(b datastore.BlockSpec) bool {
			return slices.Contains(released, b.CIDR) && b.ReleaseRequestedAt.IsZero()
		})
	})
	r.StartAgents()
	e2etest.Eventually(t, "their blocks are released", func() bool {
		return !slices.ContainsFunc(r.blocks(), func(b netip.Prefix) bool { return slices.Contains(released, b) })
	})
	r.waitRoutes()
}
