package routing

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/routetable"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// ownBlockMetric is that of the unreachable routes to this node's own blocks. Routes to containers have lower metrics; packets to
// addresses that no container has get an ICMP error, instead of going back to where they came from.
const ownBlockMetric = 1 << 20

// Plan is what has to be in the kernel of this host.
type Plan struct {
	Routes []routetable.Desired
	// Overlays are the VXLAN devices, by VNI.
	Overlays []Overlay
	// Peers by network, name and address family.
	Peers []Peer
	// Interfaces by which peers are reached.
	Interfaces []string
	// PoolPrefixes are the subnets of the pools of routed networks.
	PoolPrefixes []netip.Prefix
	// Partial: the plan may lack objects, so nothing is deleted in the kernel. An object of the datastore is invalid, or this host has no
	// address for VXLAN: a network manager may delete the default route for a moment.
	Partial bool
}

// Peer is a node that has blocks of a network, and how it is reached in one address family.
type Peer struct {
	Network string
	Node    datastore.NodeID
	Name    string
	Blocks  []netip.Prefix
	// Address of the peer, and the interface by which it is reached. Over VXLAN these are the peer's VTEP and this host's device.
	// They are zero if the peer is not reached.
	Address   netip.Addr
	Interface string
	VXLAN     bool
	// ViaRouter: a router of the site forwards the packets. The agent adds no route.
	ViaRouter bool
	// Reason why the peer is not reached, or not directly.
	Reason string
	// OnLink has the peer as a neighbour, at each address and interface that would do, the preferred one first.
	OnLink []rtnl.NeighKey
	// Alternatives: which way is taken depends on the neighbours that answer.
	Alternatives bool
	// Routes are indexes in Plan.Routes.
	Routes []int
}

// DisplayName is the hostname, or the ID of a node without one.
func (p Peer) DisplayName() string { return cmp.Or(p.Name, string(p.Node)) }

// HasAlternatives reports whether the way to any peer depends on the neighbours that answer.
func (p *Plan) HasAlternatives() bool {
	return slices.ContainsFunc(p.Peers, func(peer Peer) bool { return peer.Alternatives })
}

// paths returns how each peer is reached.
func (p *Plan) paths() (out []state.Path) {
	for _, peer := range p.Peers {
		path := state.Path{Network: peer.Network, Node: peer.Node, VXLAN: peer.VXLAN}
		if !peer.VXLAN && (peer.Interface != "" || peer.ViaRouter) {
			path.Address = peer.Address
		}
		out = append(out, path)
	}
	return out
}

// newPlan computes the plan for the host state h. preferred are the interfaces to try first; peers know this node by their addresses.
// state returns what is known of a neighbour.
func newPlan(s *state.Topology, h rtnl.HostState, preferred []string, state func(rtnl.NeighKey) rtnl.NeighState) *Plan {
	p := planner{topology: s, plan: &Plan{PoolPrefixes: s.Prefixes(), Partial: s.Partial}, state: state, own: make(map[netip.Addr]bool), index: make(map[routetable.Route]int)}
	p.readSubnets(h, preferred)
	cause, fix := explainNoAddress(h, preferred)
	p.addresses, p.noAddress = nodeAddresses(h, preferred), cause+"; "+fix
	for _, n := range s.Networks {
		switch {
		case n.Reason != "":
		case n.Spec.Type == v1alpha1.NetworkHostGW:
			p.addNetwork(n, nil)
		case n.Spec.Type == v1alpha1.NetworkVXLAN:
			p.addOverlay(n)
		}
	}
	slices.SortFunc(p.plan.Overlays, func(a, b Overlay) int { return cmp.Compare(a.Device.VNI, b.Device.VNI) })
	return p.plan
}

// nodeAddress is an address of this host, and the interface that has it.
type nodeAddress struct {
	netip.Addr
	device string
	usable bool // the interface is up and has a carrier
}

// nodeAddresses returns the permanent addresses of interfaces, the preferred one first; those of interfaces without a carrier come last. Of
// one interface those of IPv4 come first, the primary one before others; IPv6 addresses are sorted, as the kernel keeps no order. A /32 or
// /128 is the last of its family: it may be a virtual IP (VRRP).
func nodeAddresses(h rtnl.HostState, interfaces []string) (out []nodeAddress) {
	var usable, unusable []rtnl.Link
	for _, name := range interfaces {
		if l, _ := h.Link(name); l.Up && l.Carrier {
			usable = append(usable, l)
		} else {
			unusable = append(unusable, l)
		}
	}
	for _, l := range append(usable, unusable...) {
		var ipv4, ipv6, single4, single6 []netip.Addr
		for _, a := range l.Addrs {
			switch {
			case a.Temporary():
			case a.IsSingleIP() && a.Addr().Is4():
				single4 = append(single4, a.Addr())
			case a.IsSingleIP():
				single6 = append(single6, a.Addr())
			case a.Addr().Is4():
				ipv4 = append(ipv4, a.Addr())
			default:
				ipv6 = append(ipv6, a.Addr())
			}
		}
		slices.SortFunc(ipv6, netip.Addr.Compare)
		for _, a := range slices.Concat(ipv4, single4, ipv6, single6) {
			if !slices.ContainsFunc(out, func(o nodeAddress) bool { return o.Addr == a }) {
				out = append(out, nodeAddress{a, l.Name, l.Up && l.Carrier})
			}
		}
	}
	return out
}

// explainNoAddress returns why nodeAddresses finds none, and what to do.
func explainNoAddress(h rtnl.HostState, interfaces []string) (cause, fix string) {
	switch {
	case len(interfaces) > 0:
		return strings.Join(interfaces, ", ") + " is missing, or has no address", "see: ip addr"
	case len(h.Default) > 0:
		return `no interface matches "interfaces" in underlayd.json`, "name another one there"
	}
	return "there is no default route", `add it, or name the interface that leads to peers in "interfaces" of underlayd.json`
}

type planner struct {
	topology *state.Topology
	plan     *Plan
	state    func(rtnl.NeighKey) rtnl.NeighState
	// addresses at which peers reach this node, and noAddress, why there are none.
	addresses []nodeAddress
	noAddress string
	// preferred are the subnets of the preferred interfaces, and others those of the rest.
	preferred, others []subnet
	own               map[netip.Addr]bool
	index             map[routetable.Route]int // in plan.Routes
}

// subnet is one that this host is on.
type subnet struct {
	netip.Prefix
	link rtnl.Link
}

// readSubnets lists the subnets of the host but those in pools, such as that of a bridge of containers: no node has its address there.
func (p *planner) readSubnets(h rtnl.HostState, preferred []string) {
	list := func(l rtnl.Link) (out []subnet) {
		for _, a := range l.Addrs {
			p.own[a.Addr()] = true
			inPool := slices.ContainsFunc(p.plan.PoolPrefixes, func(s netip.Prefix) bool { return s.Bits() <= a.Bits() && s.Contains(a.Addr()) })
			if !a.IsSingleIP() && !inPool {
				out = append(out, subnet{a.Masked(), l})
			}
		}
		return out
	}
	for _, name := range preferred {
		if l, ok := h.Link(name); ok {
			p.preferred = append(p.preferred, list(l)...)
		}
	}
	for _, l := range h.Links {
		if !slices.Contains(preferred, l.Name) {
			p.others = append(p.others, list(l)...)
		}
	}
	slices.SortStableFunc(p.others, func(a, b subnet) int { return cmp.Compare(b.Bits(), a.Bits()) }) // the longest prefix first
}

// addNetwork adds the routes of a network. Peers without a direct route use the VXLAN device of o, if o is not nil.
func (p *planner) addNetwork(n state.Network, o *Overlay) {
	type key struct {
		node datastore.NodeID
		ipv6 bool
	}
	index := make(map[key]int)
	first := len(p.plan.Peers)
	for _, b := range n.Blocks {
		if b.Node == p.topology.Self {
			p.addRoute(routetable.Desired{Object: routetable.Route{Dst: b.CIDR, Unreachable: true, Metric: ownBlockMetric}})
			continue
		}
		k := key{b.Node, b.CIDR.Addr().Is6()}
		i, known := index[k]
		if !known {
			i = len(p.plan.Peers)
			index[k] = i
			p.plan.Peers = append(p.plan.Peers, p.newPeer(n, k.node, k.ipv6, o))
		}
		p.plan.Peers[i].Blocks = append(p.plan.Peers[i].Blocks, b.CIDR)
	}
	peers := p.plan.Peers[first:]
	slices.SortFunc(peers, func(a, b Peer) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Node, b.Node), a.Blocks[0].Addr().Compare(b.Blocks[0].Addr()))
	})
	for i := range peers {
		peer := &peers[i]
		if peer.Interface == "" || peer.VXLAN {
			continue
		}
		for _, b := range peer.Blocks {
			peer.Routes = append(peer.Routes, p.addRoute(routetable.Desired{Peer: peer.DisplayName(), Object: routetable.Route{Dst: b, Via: peer.Address, Dev: peer.Interface}}))
		}
		p.addInterface(peer.Interface)
	}
	if o != nil {
		p.addTunnels(o, peers)
	}
}

// addRoute adds a route, unless another network of the same pool has it, and returns its index.
func (p *planner) addRoute(r routetable.Desired) int {
	i, known := p.index[r.Object]
	if !known {
		i = len(p.plan.Routes)
		p.index[r.Object] = i
		p.plan.Routes = append(p.plan.Routes, r)
	}
	return i
}

func (p *planner) addInterface(name string) {
	if !slices.Contains(p.plan.Interfaces, name) {
		p.plan.Interfaces = append(p.plan.Interfaces, name)
	}
}

// newPeer decides how a node is reached in one address family: as a neighbour, else through a router of the site or over VXLAN.
func (p *planner) newPeer(n state.Network, id datastore.NodeID, ipv6 bool, o *Overlay) Peer {
	node, known := p.topology.Nodes[id]
	peer := Peer{Network: n.Name, Node: id, Name: node.Hostname}
	if !known {
		peer.Reason = "the datastore has no valid record of the node"
		return peer
	}
	if n.Spec.Type == v1alpha1.NetworkHostGW || n.DirectRouting() {
		p.routeDirectly(&peer, node, ipv6, n.Spec.Type == v1alpha1.NetworkVXLAN)
	}
	if addrs, _ := addressesOf(node, ipv6); n.ViaRouters() && len(peer.OnLink) == 0 && !slices.ContainsFunc(addrs, func(a netip.Addr) bool { return p.own[a] }) {
		peer.ViaRouter = true
		if len(addrs) > 0 {
			peer.Address = addrs[0]
		}
	}
	peer.Alternatives = len(peer.OnLink) > 1 || len(peer.OnLink) > 0 && n.DirectRouting()
	if n.Spec.Type == v1alpha1.NetworkVXLAN && peer.Interface == "" {
		p.routeOverVXLAN(&peer, node, o)
	}
	if o != nil {
		p.probeVTEPs(&peer, node, o)
	}
	return peer
}

// addressesOf returns the addresses of a node in one family, or why there are none.
func addressesOf(n datastore.Node, ipv6 bool) (addrs []netip.Addr, reason string) {
	for _, a := range n.Addresses {
		if a.Is6() == ipv6 {
			addrs = append(addrs, a)
		}
	}
	if len(addrs) > 0 {
		return addrs, ""
	}
	if ipv6 {
		return nil, "the node has no IPv6 address in the datastore"
	}
	return nil, "the node has no IPv4 address in the datastore"
}

// routeDirectly routes to a peer as a neighbour, if it is one. With mustAnswer, the neighbour must be known to be reachable.
func (p *planner) routeDirectly(peer *Peer, node datastore.Node, ipv6, mustAnswer bool) {
	addrs, reason := addressesOf(node, ipv6)
	if reason == "" {
		peer.OnLink, reason = p.neighbours(addrs)
	}
	if len(peer.OnLink) == 0 {
		peer.Reason = reason
		return
	}
	best := p.best(peer.OnLink)
	switch state := p.state(best); {
	case !mustAnswer || state == rtnl.NeighReachable:
		peer.Address, peer.Interface = best.Addr, best.Dev
	case state == rtnl.NeighFailed:
		peer.Reason = fmt.Sprintf("%s does not answer on %q", best.Addr, best.Dev)
	default:
		peer.Reason = fmt.Sprintf("%s has not answered yet on %q", best.Addr, best.Dev)
	}
}

// best returns the first neighbour that answers, else the first that has not been probed yet, else the first. So a new one,
// though preferred, has to answer before it replaces another.
func (p *planner) best(all []rtnl.NeighKey) rtnl.NeighKey {
	for _, state := range []rtnl.NeighState{rtnl.NeighReachable, rtnl.NeighUnknown} {
		for _, n := range all {
			if p.state(n) == state {
				return n
			}
		}
	}
	return all[0]
}

// neighbours returns the addresses that are on a subnet of this host, those of preferred interfaces first, or why there are none.
func (p *planner) neighbours(addrs []netip.Addr) (out []rtnl.NeighKey, reason string) {
	reason = fmt.Sprintf("%s is on no subnet that this node is on", addrs[0])
	for _, subnets := range [][]subnet{p.preferred, p.others} {
		for _, a := range addrs {
			for _, s := range subnets {
				n := rtnl.NeighKey{Dev: s.link.Name, Addr: a}
				switch {
				case !s.Contains(a):
				case p.own[a]:
					reason = fmt.Sprintf("%s is an address of this node, too", a)
				case !s.link.Up:
					reason = fmt.Sprintf("%s is on the subnet of %q, which is down; run: ip link set %[2]s up", a, s.link.Name)
				case !s.link.Broadcast:
					reason = fmt.Sprintf("%s is on the subnet of %q, which has no ARP or neighbour discovery", a, s.link.Name)
				case !slices.Contains(out, n):
					out = append(out, n)
				}
			}
		}
	}
	return out, reason
}
