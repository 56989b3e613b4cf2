package routing

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

func addrs(all ...string) (out []netip.Addr) {
	for _, a := range all {
		out = append(out, netip.MustParseAddr(a))
	}
	return out
}

func hostLink(name string, up, broadcast bool, prefixes ...string) rtnl.Link {
	l := rtnl.Link{Name: name, Up: up, Carrier: up, Broadcast: broadcast}
	for _, p := range prefixes {
		l.Addrs = append(l.Addrs, rtnl.Addr{Prefix: netip.MustParsePrefix(p)})
	}
	return l
}

// node returns a node whose hostname is its ID.
func node(id string, a ...string) datastore.Node {
	return datastore.Node{Meta: datastore.Meta{Name: id}, NodeSpec: datastore.NodeSpec{Hostname: id, Addresses: addrs(a...)}}
}

// network returns a network of the pool 10.5.0.0/16 and 2001:db8:5::/112. Blocks are
// written "node cidr".
func network(spec string, blocks ...string) state.Network {
	n := state.Network{Network: datastoretest.Network("pods", spec), PoolUID: "pool",
		Prefixes: []netip.Prefix{netip.MustParsePrefix("10.5.0.0/16"), netip.MustParsePrefix("2001:db8:5::/112")}}
	for _, b := range blocks {
		id, cidr, _ := strings.Cut(b, " ")
		n.Blocks = append(n.Blocks, state.Block{CIDR: netip.MustParsePrefix(cidr), Node: datastore.NodeID(id)})
	}
	return n
}

// snapshot returns the datastore's content as seen by the node n1.
func snapshot(n []state.Network, nodes ...datastore.Node) *state.Topology {
	s := &state.Topology{Self: "n1", Networks: n, Nodes: make(map[datastore.NodeID]datastore.Node)}
	for _, n := range nodes {
		s.Nodes[datastore.NodeID(n.Name)] = n
	}
	return s
}

// golden lists the routes, the VXLAN devices with their entries, and the peers with a
// reason.
func golden(p *Plan) string {
	var b strings.Builder
	for _, r := range p.Routes {
		fmt.Fprintf(&b, "%s # %s\n", r.Object, r.Peer)
	}
	for _, o := range p.Overlays {
		fmt.Fprintf(&b, "vni %d port %d on %s from %s, %v\n", o.Device.VNI, o.Device.Port, o.Device.Parent, o.Device.Local, o.Device.Addrs)
		for _, e := range o.Entries {
			fmt.Fprintf(&b, "  %s # %s\n", e.Object, e.Peer)
		}
	}
	for _, peer := range p.Peers {
		if peer.Reason != "" {
			fmt.Fprintf(&b, "%s %s: %s\n", peer.DisplayName(), peer.Blocks, peer.Reason)
		}
		if peer.ViaRouter {
			fmt.Fprintf(&b, "%s %s is routed\n", peer.DisplayName(), peer.Blocks)
		}
	}
	return b.String()
}

// sorted returns the sorted lines, because their order depends on that of the blocks.
func sorted(text string) []string { return slices.Sorted(strings.Lines(text)) }

func macOf(id string) string { return vxlan.DeviceMAC(id, "pods").String() }

func unknown(rtnl.NeighKey) rtnl.NeighState { return rtnl.NeighUnknown }

func TestPlanHostGW(t *testing.T) {
	t.Parallel()
	pods := network("type: HostGW", "n1 10.5.0.0/26", "n2 10.5.0.64/26", "n3 10.5.0.128/26", "n2 2001:db8:5::40/122")
	nodes := []datastore.Node{node("n1", "192.0.2.1"), node("n2", "192.0.2.2", "2001:db8::2"), node("n3", "203.0.113.3", "198.51.100.3"), node("n5", "10.5.0.9"), node("n6", "10.9.0.6")}
	eth1, eth2 := hostLink("eth1", true, true, "192.0.2.1/24", "2001:db8::1/64"), hostLink("eth2", true, true, "198.51.100.1/24")
	const own = "unreachable 10.5.0.0/26 metric 1048576 # \n"
	const all = own + `10.5.0.64/26 via 192.0.2.2 dev eth1 # n2
10.5.0.128/26 via 198.51.100.3 dev eth2 # n3
2001:db8:5::40/122 via 2001:db8::2 dev eth1 # n2
`
	add := func(blocks ...string) []state.Network {
		n := pods
		n.Blocks = append(slices.Clone(n.Blocks), network("", blocks...).Blocks...)
		return []state.Network{n}
	}
	viaRouters := add("n3 2001:db8:5::80/122", "n4 10.5.1.0/26")
	viaRouters[0].Spec.HostGW = &v1alpha1.HostGW{ViaRouters: true}
	broken := pods
	broken.Reason = "pool is missing"
	tests := []struct {
		name     string
		networks []state.Network
		links    []rtnl.Link
		want     string
	}{
		{"routes", add(), []rtnl.Link{eth1, eth2, hostLink("ul0", true, true, "10.5.0.1/26")}, all},
		{"two networks of one pool", []state.Network{pods, pods}, []rtnl.Link{eth1, eth2}, all},
		{"a network with a reason", []state.Network{broken}, []rtnl.Link{eth1, eth2}, ""},
		{"a node without IPv6, and one without a record", add("n3 2001:db8:5::80/122", "n4 10.5.1.0/26"), []rtnl.Link{eth1, eth2}, all +
			"n4 [10.5.1.0/26]: the datastore has no valid record of the node\nn3 [2001:db8:5::80/122]: the node has no IPv6 address in the datastore\n"},
		{"by routers, unless a node is on the link", viaRouters, []rtnl.Link{eth1}, own + "10.5.0.64/26 via 192.0.2.2 dev eth1 # n2\n2001:db8:5::40/122 via 2001:db8::2 dev eth1 # n2\n" +
			`n3 [10.5.0.128/26] is routed
n3 [10.5.0.128/26]: 203.0.113.3 is on no subnet that this node is on
n3 [2001:db8:5::80/122] is routed
n3 [2001:db8:5::80/122]: the node has no IPv6 address in the datastore
n4 [10.5.1.0/26]: the datastore has no valid record of the node
`},
		{"down, and without ARP", add(), []rtnl.Link{hostLink("eth1", false, true, "192.0.2.1/24"), hostLink("tun0", true, false, "198.51.100.1/24")}, own +
			`n2 [10.5.0.64/26]: 192.0.2.2 is on the subnet of "eth1", which is down; run: ip link set eth1 up
n2 [2001:db8:5::40/122]: 2001:db8::2 is on no subnet that this node is on
n3 [10.5.0.128/26]: 198.51.100.3 is on the subnet of "tun0", which has no ARP or neighbour discovery
`},
		{"a single address is no subnet", add(), []rtnl.Link{hostLink("eth1", true, true, "192.0.2.1/32", "2001:db8::1/64"), eth2}, own +
			"10.5.0.128/26 via 198.51.100.3 dev eth2 # n3\n2001:db8:5::40/122 via 2001:db8::2 dev eth1 # n2\nn2 [10.5.0.64/26]: 192.0.2.2 is on no subnet that this node is on\n"},
		{"containers are no nodes", add("n5 10.5.2.0/26"), []rtnl.Link{eth1, eth2, hostLink("ul0", true, true, "10.5.0.1/26")}, all +
			"n5 [10.5.2.0/26]: 10.5.0.9 is on no subnet that this node is on\n"},
		{"the pool is in the subnet of the nodes", add("n6 10.5.2.0/26"), []rtnl.Link{eth1, eth2, hostLink("eth3", true, true, "10.9.0.1/8")}, all +
			"10.5.2.0/26 via 10.9.0.6 dev eth3 # n6\n"},
		{"an address that this node has, too", add(), []rtnl.Link{hostLink("eth1", true, true, "192.0.2.2/24", "2001:db8::1/64"), eth2}, own +
			"10.5.0.128/26 via 198.51.100.3 dev eth2 # n3\n2001:db8:5::40/122 via 2001:db8::2 dev eth1 # n2\nn2 [10.5.0.64/26]: 192.0.2.2 is an address of this node, too\n"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			p := newPlan(snapshot(tt.networks, nodes...), rtnl.HostState{Links: tt.links}, []string{"eth1"}, unknown)
			if diff := cmp.Diff(sorted(tt.want), sorted(golden(p))); diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
		})
	}
}

func TestPlanVXLAN(t *testing.T) {
	t.Parallel()
	nodes := []datastore.Node{node("n1", "192.0.2.1"), node("n2", "192.0.2.2", "2001:db8::2"), node("n3", "203.0.113.3", "192.0.2.3")}
	lan := hostLink("eth1", true, true, "192.0.2.1/24", "2001:db8::1/64")
	const own = "unreachable 10.5.0.0/26 metric 1048576 # \nunreachable 10.5.3.0/26 metric 1048576 # \nunreachable 2001:db8:5::/122 metric 1048576 # \n"
	const device = `vni 7 port 8472 on eth1 from 192.0.2.1, [10.5.0.1/32 10.5.3.1/32 2001:db8:5::1/128]
  10.5.0.65 dev vx7 lladdr MAC2 # n2
  fe80::34f9:e5ff:fea0:edcb dev vx7 lladdr MAC2 # n2
  self MAC2 dev vx7 dst 192.0.2.2 # n2
  10.5.0.129 dev vx7 lladdr MAC3 # n3
  self MAC3 dev vx7 dst 203.0.113.3 # n3
`
	const to2, to2v6, to3 = "10.5.0.64/26 via 10.5.0.65 dev vx7 onlink # n2\n",
		"2001:db8:5::40/122 via fe80::34f9:e5ff:fea0:edcb dev vx7 onlink # n2\n", "10.5.0.128/26 via 10.5.0.129 dev vx7 onlink # n3\n"
	// n3 does not respond at its second address.
	found := func(n rtnl.NeighKey) rtnl.NeighState {
		if n.Addr.String() == "192.0.2.3" {
			return rtnl.NeighFailed
		}
		return rtnl.NeighReachable
	}
	const noAddress = "this node has no address to send VXLAN packets from: eth1 is missing, or has no address; see: ip addr\n"
	tests := []struct {
		name   string
		direct bool
		links  []rtnl.Link
		state  func(rtnl.NeighKey) rtnl.NeighState
		want   string
	}{
		{"over VXLAN", false, []rtnl.Link{lan}, found, own + to2 + to2v6 + to3 + device},
		{"directly if the peer responds", true, []rtnl.Link{lan}, found, own + "10.5.0.64/26 via 192.0.2.2 dev eth1 # n2\n2001:db8:5::40/122 via 2001:db8::2 dev eth1 # n2\n" + to3 +
			device + "n3 [10.5.0.128/26]: 192.0.2.3 does not answer on \"eth1\"\n"},
		{"no peer has responded yet", true, []rtnl.Link{hostLink("eth1", true, true, "192.0.2.1/25")}, unknown, own + to2 + to2v6 + to3 +
			device + `n2 [10.5.0.64/26]: 192.0.2.2 has not answered yet on "eth1"
n2 [2001:db8:5::40/122]: 2001:db8::2 is on no subnet that this node is on
n3 [10.5.0.128/26]: 192.0.2.3 has not answered yet on "eth1"
`},
		{"no address to send from", false, nil, found, own + "n2 [10.5.0.64/26]: " + noAddress + "n2 [2001:db8:5::40/122]: " + noAddress + "n3 [10.5.0.128/26]: " + noAddress},
		{"VTEPs with IPv6", false, []rtnl.Link{hostLink("eth1", true, true, "2001:db8::1/64")}, found, own + to2 + to2v6 + `vni 7 port 8472 on eth1 from 2001:db8::1, [10.5.0.1/32 10.5.3.1/32 2001:db8:5::1/128]
  10.5.0.65 dev vx7 lladdr MAC2 # n2
  fe80::34f9:e5ff:fea0:edcb dev vx7 lladdr MAC2 # n2
  self MAC2 dev vx7 dst 2001:db8::2 # n2
n3 [10.5.0.128/26]: the node has no IPv6 address in the datastore
`},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			n := network(fmt.Sprintf("type: VXLAN, vxlan: {vni: 7, directRouting: %t}", tt.direct), "n1 10.5.0.0/26", "n2 10.5.0.64/26",
				"n3 10.5.0.128/26", "n1 10.5.3.0/26", "n1 2001:db8:5::/122", "n2 2001:db8:5::40/122")
			p := newPlan(snapshot([]state.Network{n}, nodes...), rtnl.HostState{Links: tt.links}, []string{"eth1"}, tt.state)
			got := strings.NewReplacer(macOf("n2"), "MAC2", macOf("n3"), "MAC3").Replace(golden(p))
			if diff := cmp.Diff(sorted(tt.want), sorted(got)); diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
		})
	}
}

// TestUplinks: among several paths to a peer, the first working one is used, and VXLAN
// packets are sent from an address that the peers know.
func TestUplinks(t *testing.T) {
	t.Parallel()
	const a, b = "192.0.2.", "198.51.100."
	first, second := hostLink("eth1", true, true, a+"1/24"), hostLink("eth2", true, true, b+"1/24")
	down, unplugged := hostLink("eth1", false, true, a+"1/24"), first
	unplugged.Carrier = false
	both := []rtnl.Link{first, second}
	tests := []struct {
		name      string
		links     []rtnl.Link
		peer      string // addresses of the peer
		reachable string
		failed    string // failed addresses; the state of all others is unknown
		direct    string // next hop with hostgw
		vxlan     string // source and destination of VXLAN packets
	}{
		{"all respond", both, a + "2 " + b + "2", a + "2 " + b + "2", "", a + "2 eth1", a + "1 " + a + "2"},
		{"nothing is known", both, a + "2 " + b + "2", "", "", a + "2 eth1", a + "1 " + a + "2"},
		{"the first fails", both, a + "2 " + b + "2", b + "2", a + "2", b + "2 eth2", a + "1 " + b + "2"},
		{"the first fails, the second is unknown", both, a + "2 " + b + "2", "", a + "2", b + "2 eth2", a + "1 " + b + "2"},
		{"the first is new", both, a + "2 " + b + "2", b + "2", "", b + "2 eth2", a + "1 " + b + "2"},
		{"all fail", both, a + "2 " + b + "2", "", a + "2 " + b + "2", a + "2 eth1", a + "1 " + a + "2"},
		{"the first is behind a router", both, "203.0.113.2 " + b + "2", b + "2", "", b + "2 eth2", a + "1 203.0.113.2"},
		{"this node's first is down", []rtnl.Link{down, second}, a + "2 " + b + "2", b + "2", "", b + "2 eth2", b + "1 " + b + "2"},
		{"this node's first is unplugged", []rtnl.Link{unplugged, second}, a + "2 " + b + "2", b + "2", a + "2", b + "2 eth2", b + "1 " + b + "2"},
		{"all of this node's are down", []rtnl.Link{down}, a + "2", "", "", "invalid IP ", a + "1 " + a + "2"},
		{"the first is an address of this node, too", both, a + "1 " + b + "2", "", "", b + "2 eth2", a + "1 " + b + "2"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			states := func(n rtnl.NeighKey) rtnl.NeighState {
				switch {
				case slices.Contains(strings.Fields(tt.reachable), n.Addr.String()):
					return rtnl.NeighReachable
				case slices.Contains(strings.Fields(tt.failed), n.Addr.String()):
					return rtnl.NeighFailed
				}
				return rtnl.NeighUnknown
			}
			s := snapshot([]state.Network{
				network("type: HostGW", "n2 10.5.0.0/26"),
				network("type: VXLAN, vxlan: {vni: 7}", "n2 10.5.0.0/26"),
			}, node("n1", a+"1", b+"1"), node("n2", strings.Fields(tt.peer)...))
			p := newPlan(s, rtnl.HostState{Links: tt.links}, []string{"eth1", "eth2"}, states)
			if got := fmt.Sprint(p.Peers[0].Address, " ", p.Peers[0].Interface); got != tt.direct {
				t.Errorf("directly by %s, want %s", got, tt.direct)
			}
			if got := fmt.Sprint(p.Overlays[0].Device.Local, " ", p.Peers[1].Address); got != tt.vxlan {
				t.Errorf("VXLAN from and to %s, want %s", got, tt.vxlan)
			}
			if fdb := p.Overlays[0].Entries[1].Object; fdb.Addr != p.Peers[1].Address {
				t.Errorf("the FDB entry is %s", fdb)
			}
		})
	}
}

// TestPreferredInterfaces: the subnets of the preferred interfaces come first, then the
// longest prefix.
func TestPreferredInterfaces(t *testing.T) {
	t.Parallel()
	host := rtnl.HostState{Links: []rtnl.Link{
		hostLink("a", true, true, "192.0.2.1/24"), hostLink("b", true, true, "198.51.100.1/24"), hostLink("c", true, true, "192.0.2.2/28"),
	}}
	for _, tt := range []struct {
		preferred, peer []string
		want            string
	}{
		{[]string{"b", "a"}, []string{"192.0.2.9", "198.51.100.9"}, "192.0.2.9 a"},
		{[]string{"b"}, []string{"192.0.2.9", "198.51.100.9"}, "198.51.100.9 b"},
		{nil, []string{"192.0.2.9", "198.51.100.9"}, "192.0.2.9 c"},
		{nil, []string{"192.0.2.99", "198.51.100.9"}, "192.0.2.99 a"},
		{[]string{"nosuch"}, []string{"203.0.113.1", "198.51.100.9"}, "198.51.100.9 b"},
	} {
		s := snapshot([]state.Network{network("type: HostGW", "n2 10.5.0.0/26")}, node("n2", tt.peer...))
		p := newPlan(s, host, tt.preferred, unknown).Peers[0]
		if got := fmt.Sprint(p.Address, " ", p.Interface); got != tt.want {
			t.Errorf("preferred %q, addresses %q: %s, want %s", tt.preferred, tt.peer, got, tt.want)
		}
	}
}

func TestNodeAddresses(t *testing.T) {
	t.Parallel()
	unplugged := hostLink("eth0", true, true, "203.0.113.1/24")
	unplugged.Carrier = false
	h := rtnl.HostState{Links: []rtnl.Link{unplugged, hostLink("eth1", true, true, "2001:db8::9/128", "2001:db8::2/64", "192.0.2.200/32", "192.0.2.2/24", "192.0.2.1/24")}}
	var got []netip.Addr
	for _, a := range nodeAddresses(h, []string{"eth0", "eth1", "nosuch"}) {
		got = append(got, a.Addr)
	}
	want := addrs("192.0.2.2", "192.0.2.1", "192.0.2.200", "2001:db8::2", "2001:db8::9", "203.0.113.1")
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	for _, tt := range []struct {
		defaults, interfaces []string
		want                 string
	}{
		{nil, nil, "there is no default route; add it"},
		{[]string{"eth0"}, nil, `no interface matches "interfaces" in underlayd.json`},
		{nil, []string{"eth1", "eth2"}, "eth1, eth2 is missing, or has no address"},
	} {
		if cause, fix := explainNoAddress(rtnl.HostState{Default: tt.defaults}, tt.interfaces); !strings.HasPrefix(cause+"; "+fix, tt.want) {
			t.Errorf("default routes %v, interfaces %v: %s; %s", tt.defaults, tt.interfaces, cause, fix)
		}
	}
}

func TestInterfaces(t *testing.T) {
	t.Parallel()
	to := netip.MustParseAddr("203.0.113.9")
	host := rtnl.HostState{
		Links:   []rtnl.Link{hostLink("eth1", true, true, "192.0.2.1/24"), hostLink("eth2", true, true, "198.51.100.1/24"), hostLink("wwan0", true, true, "172.16.0.2/24")},
		Default: []string{"wwan0", "eth1"}, Reach: map[netip.Addr]string{to: "eth2"},
	}
	for _, tt := range []struct {
		conf  map[string]config.Interface
		peers []netip.Addr
		want  []string
	}{
		{nil, nil, []string{"wwan0", "eth1"}},
		{nil, addrs("192.0.2.2"), []string{"eth1", "wwan0"}}, // the default route may not lead to the peers
		{map[string]config.Interface{"lan": {Match: regexp.MustCompile("^(?:eth.)$")}}, nil, []string{"eth1", "eth2"}},
		{map[string]config.Interface{"a": {Match: regexp.MustCompile("^(?:eth)$")}, "b": {Match: regexp.MustCompile("^(?:th2)$")}, "c": {Name: "eth2"}}, nil, []string{"eth2"}},
		{map[string]config.Interface{"b": {Name: "eth1"}, "a": {Reaches: to}}, nil, []string{"eth2", "eth1"}},
		{map[string]config.Interface{"a": {Reaches: netip.MustParseAddr("203.0.113.10")}}, nil, nil},
	} {
		if got := newInterfaces(tt.conf).find(host, tt.peers); !slices.Equal(got, tt.want) {
			t.Errorf("%v: got %v, want %v", tt.conf, got, tt.want)
		}
	}
	for _, tt := range []struct {
		nodeIPs []netip.Addr
		conf    map[string]config.Interface
		want    []string
	}{
		{addrs("198.51.100.1"), nil, []string{"eth2"}},
		{addrs("198.51.100.1"), map[string]config.Interface{"lan": {Name: "eth1"}}, []string{"eth1"}},
		{addrs("198.51.100.9"), nil, []string{"wwan0", "eth1"}}, // an address that the node no longer has
	} {
		task := &Task{Config: Config{Kubernetes: true}, interfaces: newInterfaces(tt.conf)}
		now := status{host: host}
		task.readNodeIPs(&now, &state.Node{Addresses: tt.nodeIPs})
		if got := task.preferred(now); !slices.Equal(got, tt.want) {
			t.Errorf("%v, Node with %v: got %v, want %v", tt.conf, tt.nodeIPs, got, tt.want)
		}
		now.host.Links = slices.Delete(slices.Clone(host.Links), 1, 2) // eth2 restarts
		task.readNodeIPs(&now, &state.Node{Addresses: tt.nodeIPs})
		if got := task.preferred(now); !slices.Equal(got, tt.want) {
			t.Errorf("%v, Node with %v, without eth2: got %v, want %v", tt.conf, tt.nodeIPs, got, tt.want)
		}
	}
}

// TestPaths: a path has the address of its peer if the peer has a route back without VXLAN.
func TestPaths(t *testing.T) {
	t.Parallel()
	a := netip.MustParseAddr("192.0.2.2")
	p := Plan{Peers: []Peer{
		{Node: "direct", Address: a, Interface: "eth1"}, {Node: "far", Address: a, Interface: "vx1", VXLAN: true},
		{Node: "unreachable", Reason: "on no subnet"}, {Node: "routed", Address: a, ViaRouter: true},
	}}
	want := []state.Path{{Node: "direct", Address: a}, {Node: "far", VXLAN: true}, {Node: "unreachable"}, {Node: "routed", Address: a}}
	if got := p.paths(); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
