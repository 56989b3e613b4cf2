package underlayctl

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// container returns a container of this node, whose link is on eth1 unless it is a veth.
func container(id, prefix string, l rtnl.Link, path rtnl.Path) traceEnd {
	p := netip.MustParsePrefix(prefix)
	r := &ipam.AddressRecord{Address: p, Gateway: p.Masked().Addr().Next(), Attachment: ipam.AttachmentID{Network: "n", ContainerID: id, IfName: "eth0"}}
	e := traceEnd{addr: p.Addr(), record: r, link: l, path: path}
	if l.Kind != "veth" {
		e.parent = "eth1"
	}
	return e
}

// veth returns a container that the host routes to.
func veth(id, prefix string) traceEnd {
	e := container(id, prefix, rtnl.Link{Kind: "veth"}, rtnl.Path{Connected: true})
	e.path.Link = rtnl.Link{Kind: "veth", Name: link.HostVethName(e.record.Attachment.String())}
	return e
}

func macvlan(id, prefix, mode string) traceEnd {
	return container(id, prefix, rtnl.Link{Kind: "macvlan", Mode: mode}, dev("eth1"))
}

func guardedOn(id, prefix, mode string) traceEnd {
	return container(id, prefix, rtnl.Link{Kind: guarded, Mode: mode}, dev("eth1"))
}

func dev(name string) rtnl.Path { return rtnl.Path{Connected: true, Link: rtnl.Link{Name: name}} }

func via(gateway, name string) rtnl.Path {
	return rtnl.Path{Via: netip.MustParseAddr(gateway), Link: rtnl.Link{Name: name}}
}

func with(e traceEnd, change func(*traceEnd)) traceEnd {
	change(&e)
	return e
}

func remote(addr string, path rtnl.Path) traceEnd {
	return traceEnd{addr: netip.MustParseAddr(addr), path: path}
}

func TestTracePacket(t *testing.T) {
	t.Parallel()
	up := func(name, kind string, index, parent int) rtnl.Link {
		return rtnl.Link{Name: name, Kind: kind, Index: index, Parent: parent, Up: true, Carrier: true}
	}
	links := []rtnl.Link{up("eth1", "", 2, 0), up("vx7", "vxlan", 3, 2), up("eth1.5", "vlan", 4, 2), up("eth2", "", 5, 0), up("vx9", "vxlan", 6, 5)}
	links[3].Up, links[3].Carrier = false, false
	peer := func(block string, state api.PeerState, gateway, device string) api.Peer {
		return api.Peer{Network: "pods", Node: "id-2", Hostname: "h2", Blocks: []netip.Prefix{netip.MustParsePrefix(block)}, Interface: device,
			Address: netip.MustParseAddr("192.0.2.2"), Via: netip.MustParseAddr(gateway), State: state, Reason: "the reason"}
	}
	endpoint := func(addr, reason string) api.Endpoint {
		return api.Endpoint{Node: "id-2", Hostname: "h2", MAC: "02:00:5e:00:53:01", Address: netip.MustParseAddr(addr), Reason: reason}
	}
	facts := traceFacts{
		links: links,
		peers: []api.Peer{peer("10.5.2.0/26", api.PeerDirect, "192.0.2.2", "eth1"), peer("10.5.3.0/26", api.PeerUnresponsive, "192.0.2.2", "eth1"),
			peer("10.5.4.0/26", api.PeerVXLAN, "10.5.4.1", "vx7"), peer("10.5.5.0/26", api.PeerVXLAN, "10.5.5.1", "vx9"),
			peer("10.5.6.0/26", api.PeerRouted, "192.0.2.254", "eth1")},
		routing:  api.Routing{Networks: []api.RoutingNetwork{{Name: "pods", Own: []netip.Prefix{netip.MustParsePrefix("10.5.1.0/26")}}}},
		segments: []api.Segment{{VNI: 7, Nodes: make([]api.SegmentNode, 3), Endpoints: []api.Endpoint{endpoint("10.9.0.4", ""), endpoint("10.9.0.5", "the reason")}}},
	}
	host := remote("192.0.2.1", rtnl.Path{Local: true})
	hostAccess := func(e *traceEnd) { e.shared.HostAccess = true }
	failed := func(e *traceEnd) { e.neighbour = rtnl.NeighFailed }
	segment := func(e *traceEnd) { e.shared.Segment.VNI = 7 }
	sends := func(p rtnl.Path) func(*traceEnd) { return func(e *traceEnd) { e.out = &p } }
	a, child := veth("a", "10.5.1.2/26"), macvlan("a", "192.0.2.10/24", "bridge")
	for _, tt := range []struct {
		name     string
		from, to traceEnd
		reached  bool
		last     string // text of the last hop, or of the reason
		have     string // the kernel's different path; "" if there is none
	}{
		{"two of one host", a, veth("b", "10.5.1.3/26"), true, "container b, eth0 of network n has 10.5.1.3", ""},
		{"to the host", a, host, true, "this host has 192.0.2.1", ""},
		{"from the host", host, a, true, "container a", ""},
		{"to a peer", a, remote("10.5.2.2", via("192.0.2.2", "eth1")), true, "node h2, network pods, via 192.0.2.2 dev eth1 (direct)", ""},
		{"over VXLAN", a, remote("10.5.4.2", via("10.5.4.1", "vx7")), true, "via 10.5.4.1 dev vx7 (vxlan)", ""},
		{"by a router", a, remote("10.5.6.2", via("192.0.2.254", "eth1")), true, "the router forwards it if it has a route to 10.5.6.0/26", ""},
		{"by another router than before", a, remote("10.5.6.2", via("192.0.2.253", "eth1")), true, "the router forwards it", ""},
		{"by a router that does not answer", a, with(remote("10.5.6.2", via("192.0.2.254", "eth1")), failed), false, "192.0.2.254 does not answer on eth1", ""},
		{"by a router, without a route", a, remote("10.5.6.2", rtnl.Path{}), false, "no route to 10.5.6.2", ""},
		{"the route is missing", a, remote("10.5.2.2", rtnl.Path{}), false, "another route", "no route"},
		{"the default route instead", a, remote("10.5.4.2", via("192.0.2.254", "eth1")), false, "another route", "via 192.0.2.254 dev eth1"},
		{"a peer that does not respond to the agent", a, remote("10.5.3.2", via("192.0.2.2", "eth1")), false, "node h2: the reason", ""},
		{"a peer with a failed neighbour entry", a, with(remote("10.5.2.2", via("192.0.2.2", "eth1")), failed), false, "192.0.2.2 does not answer on eth1", ""},
		{"the parent of the VXLAN device is down", a, remote("10.5.5.2", rtnl.Path{}), false, "eth2 is down; run: ip link set eth2 up", ""},
		{"an address that no container has", a, remote("10.5.1.9", rtnl.Path{}), false, "no container has it", ""},
		{"blackhole", a, with(remote("10.5.2.2", rtnl.Path{}), func(e *traceEnd) { e.dropped = true }), false, "blackhole", ""},
		{"out", with(a, func(e *traceEnd) { e.shared.Masquerade = true }), remote("198.51.100.1", via("192.0.2.254", "eth1")), true, "masqueraded", ""},
		{"no route", a, remote("198.51.100.1", rtnl.Path{}), false, "no route to 198.51.100.1", ""},
		{"another route to a container", a, with(veth("b", "10.5.1.3/26"), func(e *traceEnd) { e.path = dev("eth1") }), false, "another route", "dev eth1"},
		{"on a bridge", a, with(veth("b", "10.5.1.3/26"), func(e *traceEnd) { e.path.Link = rtnl.Link{Kind: "bridge", Name: "ul0"} }), true, "dev ul0", ""},

		{"one parent", child, macvlan("b", "192.0.2.11/24", "bridge"), true, "on eth1, too", ""},
		{"one parent, vepa", macvlan("a", "192.0.2.10/24", "vepa"), macvlan("b", "192.0.2.11/24", "vepa"), true, "on eth1, too", ""},
		{"one parent, private", child, macvlan("b", "192.0.2.11/24", "private"), false, "do not reach each other in mode private", ""},
		{"to the parent's host", child, host, false, `set "hostAccess" or "guard"`, ""},
		{"to the parent's host, with access", with(child, hostAccess), host, true, "this host", ""},
		{"from the parent's host", host, child, false, `set "hostAccess" or "guard"`, ""},
		{"from the parent's host, another route", host, with(child, hostAccess), false, "another route", "dev eth1"},
		{"to the network", child, remote("192.0.2.99", dev("eth1")), true, "no container of this node has 192.0.2.99", ""},
		{"to another node", child, with(remote("192.0.2.99", dev("eth1")), func(e *traceEnd) { e.node = "h3" }), true, "node h3 has 192.0.2.99", ""},
		{"to the gateway", child, remote("198.51.100.1", dev("eth1")), true, "gateway 192.0.2.1", ""},
		{"no gateway", with(macvlan("a", "192.0.2.10/24", "bridge"), func(e *traceEnd) { e.record.Gateway = netip.Addr{} }), remote("198.51.100.1", dev("eth1")), false, "no gateway", ""},
		{"no route in the container", with(child, sends(rtnl.Path{})), remote("198.51.100.1", dev("eth1")), false, "the container has no route to 198.51.100.1", ""},
		{"to the container's own gateway", with(child, sends(via("192.0.2.254", "eth0"))), remote("198.51.100.1", dev("eth1")), true, "gateway 192.0.2.254", ""},
		{"by another interface", with(child, sends(via("10.4.0.1", "eth1"))), remote("198.51.100.1", dev("eth1")), false, "sends packets to 198.51.100.1 by eth1; to use eth0, ", ""},
		{"the parent is down", with(child, func(e *traceEnd) { e.parent = "eth2" }), remote("192.0.2.99", dev("eth2")), false, "eth2 is down", ""},
		{"ipvlan l3", container("a", "10.5.1.2/26", rtnl.Link{Kind: "ipvlan", Mode: "l3", Flag: "bridge"}, dev("eth1")), remote("10.5.2.2", via("192.0.2.2", "eth1")), true, "node h2", ""},

		{"guard", guardedOn("a", "192.0.2.10/24", "bridge"), guardedOn("b", "192.0.2.11/24", "bridge"), true, "on eth1, too", ""},
		{"guard, private", guardedOn("a", "192.0.2.10/24", "private"), macvlan("b", "192.0.2.11/24", "bridge"), false, "do not reach each other in mode private", ""},
		{"guard, to the parent's host", guardedOn("a", "192.0.2.10/24", "bridge"), host, true, "this host has 192.0.2.1", ""},
		{"guard, to another address of the host", with(guardedOn("a", "192.0.2.10/24", "bridge"), func(e *traceEnd) { e.noHostAccess = true }), host, false, `set "hostAccess"`, ""},
		{"guard, without its carrier", with(guardedOn("a", "192.0.2.10/24", "bridge"), func(e *traceEnd) { e.link.Up = true }), host, false, "systemctl start underlayd", ""},
		{"guard, to a universal MAC", guardedOn("a", "192.0.2.10/24", "bridge"),
			with(macvlan("b", "192.0.2.11/24", "bridge"), func(e *traceEnd) { e.link.MAC = []byte{0, 0, 0x5e, 0, 0x53, 1} }), false, "locally administered", ""},
		{"guard, from another machine", remote("192.0.2.99", dev("eth1")),
			with(guardedOn("b", "192.0.2.11/24", "bridge"), func(e *traceEnd) { e.policy = &tracePolicy{} }), false, "allowed from 192.0.2.99: nothing", ""},
		{"guard, from the parent's host", host, guardedOn("b", "192.0.2.11/24", "bridge"), true, "container b", ""},

		{"in a segment", with(macvlan("s", "10.9.0.1/24", "bridge"), segment), remote("10.9.0.4", dev("eth1")), true, "segment 7, MAC 02:00:5e:00:53:01; node h2 has 10.9.0.4", ""},
		{"in a segment, refused", with(macvlan("s", "10.9.0.1/24", "bridge"), segment), remote("10.9.0.5", dev("eth1")), false, "10.9.0.5 is on node h2: the reason", ""},
		{"in a segment, unknown", with(macvlan("s", "10.9.0.1/24", "bridge"), segment), remote("10.9.0.9", dev("eth1")), true, "all 3 nodes get the packet", ""},
	} {
		f := facts
		f.from, f.to = tt.from, tt.to
		got := tracePacket(f)
		text := got.Reason
		if tt.reached {
			text = got.Hops[len(got.Hops)-1]
		}
		have := ""
		for _, d := range got.Differences {
			have += d.Have
		}
		if got.Reached != tt.reached || (got.Reason == "") != tt.reached || !strings.Contains(text, tt.last) || have != tt.have {
			t.Errorf("%s: got %+v\nwant reached %t, %q, difference %q", tt.name, got, tt.reached, tt.last, tt.have)
		}
	}

	f := facts
	f.from, f.to = a, remote("198.51.100.1", via("192.0.2.254", "eth1"))
	if got := tracePacket(f); !slices.Equal(got.Notes, []string{"replies need a route to 10.5.1.2 by this host"}) {
		t.Errorf("without masquerading: %+v", got)
	}
	f.from.shared.Masquerade = true
	if got := tracePacket(f); got.Notes != nil {
		t.Errorf("with masquerading: %+v", got)
	}
	f.from, f.to = a, remote("10.5.2.2", via("192.0.2.2", "eth1"))
	f.enableForwarding = "sysctl -w x"
	if got := tracePacket(f); got.Reached || !strings.HasSuffix(got.Reason, "run: sysctl -w x") {
		t.Errorf("without forwarding: %+v", got)
	}
	f.enableForwarding, f.routing.BlockingChains = "", []api.BlockingChain{{Chain: "ip a b", MarkAccepted: true}, {Chain: "ip filter FORWARD", Command: "fix"}, {Chain: "ip6 c d"}}
	if got := tracePacket(f); got.Reached || len(got.Differences) != 1 || got.Differences[0].Fix != "run: fix" {
		t.Errorf("with a firewall: %+v", got)
	}
	f.to = host
	if got := tracePacket(f); !got.Reached {
		t.Errorf("to the host, which needs no forwarding: %+v", got)
	}
}

// TestTracePolicy: a policy that drops the first packet of a connection is named.
func TestTracePolicy(t *testing.T) {
	t.Parallel()
	isolatedBy := func(e traceEnd, names []string, rules ...guard.Rule) traceEnd {
		e.policy = &tracePolicy{names: names, rules: rules}
		return e
	}
	web, db := guardedOn("web", "192.0.2.10/24", "bridge"), guardedOn("db", "192.0.2.11/24", "bridge")
	sql, high := guard.Rule{Protocol: 6, Port: 5432, PortBits: 16}, guard.Rule{Protocol: 17, Port: 0x8000, PortBits: 1}
	ping, ping6 := guard.Rule{Protocol: 1}, guard.Rule{Protocol: 58}
	web6, db6 := guardedOn("web", "2001:db8::10/64", "bridge"), guardedOn("db", "2001:db8::11/64", "bridge")
	one, two := []string{"default/db"}, []string{"default/all", "default/db"}
	admin := []string{"ClusterNetworkPolicy/sql"}
	const butSQL = "container db, eth0 of network n is isolated by ClusterNetworkPolicy/sql; allowed from 192.0.2.10: everything; denied: tcp 5432"
	denied := func(r guard.Rule) guard.Rule {
		r.Deny = true
		return r
	}
	waiting := isolatedBy(db, nil)
	waiting.policy.awaited = true
	for _, tt := range []struct {
		name     string
		from, to traceEnd
		port     string
		want     string // the reason, the note, or the last hop
	}{
		{"nothing is allowed", web, isolatedBy(db, two), "", "!container db, eth0 of network n is isolated by default/all, default/db; allowed from 192.0.2.10: nothing"},
		{"another port", web, isolatedBy(db, one, sql, high), "tcp/80", "!container db, eth0 of network n is isolated by default/db; allowed from 192.0.2.10: tcp 5432, udp 32768-65535"},
		{"another protocol", web, isolatedBy(db, one, sql), "udp/5432", "!container db, eth0 of network n is isolated by default/db; allowed from 192.0.2.10: tcp 5432"},
		{"the port", web, isolatedBy(db, one, sql), "tcp/5432", "container db, eth0 of network n has 192.0.2.11, on eth1, too"},
		{"a range", web, isolatedBy(db, one, high), "udp/40000", "container db, eth0 of network n has 192.0.2.11, on eth1, too"},
		{"a ping", web, isolatedBy(db, one, sql, ping, ping6), "icmp", "container db, eth0 of network n has 192.0.2.11, on eth1, too"},
		{"a ping by IPv6", web6, isolatedBy(db6, one, sql, ping6), "icmp", "container db, eth0 of network n has 2001:db8::11, on eth1, too"},
		{"no ping", web, isolatedBy(db, one, sql, ping6), "icmp", "!container db, eth0 of network n is isolated by default/db; allowed from 192.0.2.10: tcp 5432"},
		{"only a ping", web, isolatedBy(db, one, ping, ping6), "tcp/80", "!container db, eth0 of network n is isolated by default/db; allowed from 192.0.2.10: " + describePorts(ping)},
		{"any port", web, isolatedBy(db, one, sql), "", "note: container db, eth0 of network n is isolated by default/db; allowed from 192.0.2.10: tcp 5432"},
		{"everything is allowed", web, isolatedBy(db, one, guard.Rule{}), "tcp/80", "container db, eth0 of network n has 192.0.2.11, on eth1, too"},
		{"a denied port", web, isolatedBy(db, admin, guard.Rule{}, denied(sql)), "tcp/5432", "!" + butSQL},
		{"beside a denied port", web, isolatedBy(db, admin, guard.Rule{}, denied(sql)), "tcp/80", "container db, eth0 of network n has 192.0.2.11, on eth1, too"},
		{"any port but one", web, isolatedBy(db, admin, guard.Rule{}, denied(sql)), "", "note: " + butSQL},
		{"a port of a denied peer", web, isolatedBy(db, admin, denied(guard.Rule{}), sql), "tcp/5432", "container db, eth0 of network n has 192.0.2.11, on eth1, too"},
		{"a denied peer", web, isolatedBy(db, one, denied(guard.Rule{})), "", "!container db, eth0 of network n is isolated by default/db; allowed from 192.0.2.10: nothing"},
		{"egress", isolatedBy(web, one), db, "", "!container web, eth0 of network n is isolated by default/db; allowed to 192.0.2.11: nothing"},
		{"without the agent", web, isolatedBy(db, nil), "", "!container db, eth0 of network n is isolated by network policies; allowed from 192.0.2.10: nothing"},
		{"the agent has written no rules yet", web, waiting, "", "!container db, eth0 of network n is cut off from the network until the agent has written its network policies; see: underlayctl status"},
		{"from the host", remote("192.0.2.1", rtnl.Path{Local: true}), isolatedBy(db, one), "", "container db, eth0 of network n has 192.0.2.11, dev eth1"},
	} {
		f := traceFacts{from: tt.from, to: tt.to, links: []rtnl.Link{{Name: "eth1", Index: 2, Up: true, Carrier: true}}}
		if tt.port != "" {
			if err := f.port.Set(tt.port); err != nil || f.port.String() != tt.port {
				t.Errorf("port %s: %s, %v", tt.port, &f.port, err)
			}
		}
		p := tracePacket(f)
		got := "!" + p.Reason
		if p.Reached {
			got = p.Hops[len(p.Hops)-1]
		}
		for _, note := range p.Notes {
			got = "note: " + note
		}
		if got != tt.want {
			t.Errorf("%s:\ngot  %s\nwant %s", tt.name, got, tt.want)
		}
	}
	for _, text := range []string{"5432", "icmp/1", "tcp/0", "tcp/65536", "tcp/http", "/80"} {
		if err := new(tracePort).Set(text); err == nil {
			t.Errorf("--port %s is accepted", text)
		}
	}
}
