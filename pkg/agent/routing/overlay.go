package routing

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// Overlay is the VXLAN device of a network, and its entries.
type Overlay struct {
	// Device has the first address of each of this node's blocks: the host sends from one of them to containers of other nodes.
	Device vxlan.Device
	// Entries are the neighbours and FDB entries of all peers. Those of peers that are reached directly are there, too, so that
	// their routes can change to VXLAN at any time.
	Entries []vxlan.DesiredEntry
	// Partial: entries that are not in Entries stay in the kernel; see state.Topology.Partial.
	Partial bool
}

// addOverlay adds a network whose peers are reached over VXLAN, except those that are reached directly.
func (p *planner) addOverlay(n state.Network) {
	if len(p.addresses) == 0 {
		p.plan.Partial = true
		p.addNetwork(n, nil)
		return
	}
	local := p.localVTEP()
	o := Overlay{Partial: p.topology.Partial, Device: vxlan.Device{
		Network: n.Name, VNI: n.VNI(), Port: n.Port(), Parent: local.device, Local: local.Addr, MAC: vxlan.DeviceMAC(string(p.topology.Self), n.Name),
	}}
	for _, b := range n.Blocks {
		if b.Node == p.topology.Self {
			gateway := vxlan.Gateway(b.CIDR)
			o.Device.Addrs = append(o.Device.Addrs, netip.PrefixFrom(gateway, gateway.BitLen()))
		}
	}
	p.addNetwork(n, &o)
	p.addInterface(vxlan.Name(n.VNI()))
	p.plan.Overlays = append(p.plan.Overlays, o)
}

// localVTEP is the source address of this node's VXLAN packets: the first address of its record that is usable now. Peers accept packets
// from all addresses of the record, and send to the first one that answers.
func (p *planner) localVTEP() nodeAddress {
	for _, registered := range p.topology.Nodes[p.topology.Self].Addresses {
		for _, a := range p.addresses {
			if a.Addr == registered && a.usable {
				return a
			}
		}
	}
	return p.addresses[0]
}

// vtep returns where VXLAN packets for a node go, in the family of this node's VTEP: the first of its addresses that answers.
func (p *planner) vtep(node datastore.Node, ipv6 bool) (vtep netip.Addr, reason string) {
	addrs, reason := addressesOf(node, ipv6)
	if reason != "" {
		return vtep, reason
	}
	reason = fmt.Sprintf("%s is an address of this node, too", addrs[0])
	if addrs = slices.DeleteFunc(addrs, func(a netip.Addr) bool { return p.own[a] }); len(addrs) == 0 {
		return vtep, reason
	}
	for _, want := range []rtnl.NeighState{rtnl.NeighReachable, rtnl.NeighUnknown} {
		for _, a := range addrs {
			if len(addrs) == 1 || p.vtepState(a) == want {
				return a, ""
			}
		}
	}
	return addrs[0], ""
}

// probeVTEPs adds the on-link VTEPs of a node to the neighbours to probe, if it has several VTEPs.
func (p *planner) probeVTEPs(peer *Peer, node datastore.Node, o *Overlay) {
	addrs, _ := addressesOf(node, o.Device.Local.Is6())
	if len(addrs) < 2 {
		return
	}
	neighbours, _ := p.neighbours(addrs)
	for _, n := range neighbours {
		peer.Alternatives = true
		if !slices.Contains(peer.OnLink, n) {
			peer.OnLink = append(peer.OnLink, n)
		}
	}
}

// vtepState returns whether an address answers. One behind a router counts as reachable: it cannot be probed.
func (p *planner) vtepState(a netip.Addr) rtnl.NeighState {
	if neighbours, _ := p.neighbours([]netip.Addr{a}); len(neighbours) > 0 {
		return p.state(p.best(neighbours))
	}
	if slices.ContainsFunc(slices.Concat(p.preferred, p.others), func(s subnet) bool { return s.Contains(a) && !s.link.Up }) {
		return rtnl.NeighFailed
	}
	return rtnl.NeighReachable
}

// routeOverVXLAN routes to a peer through its VTEP.
func (p *planner) routeOverVXLAN(peer *Peer, node datastore.Node, o *Overlay) {
	if o == nil {
		peer.Reason = "this node has no address to send VXLAN packets from: " + p.noAddress
		return
	}
	vtep, reason := p.vtep(node, o.Device.Local.Is6())
	if reason != "" {
		peer.Reason = reason
		return
	}
	peer.Address, peer.Interface, peer.VXLAN = vtep, vxlan.Name(o.Device.VNI), true
}

// addTunnels adds the entries that lead to peers over VXLAN, and the routes of those that are not reached directly.
func (p *planner) addTunnels(o *Overlay, peers []Peer) {
	byNode := make(map[datastore.NodeID][]int)
	var nodes []datastore.NodeID
	for i, peer := range peers {
		if byNode[peer.Node] == nil {
			nodes = append(nodes, peer.Node)
		}
		byNode[peer.Node] = append(byNode[peer.Node], i)
	}
	for _, id := range nodes {
		vtep, reason := p.vtep(p.topology.Nodes[id], o.Device.Local.Is6())
		if reason != "" {
			continue
		}
		node := vxlan.Peer{Name: peers[byNode[id][0]].DisplayName(), VTEP: vtep, MAC: vxlan.DeviceMAC(string(id), o.Device.Network)}
		for _, i := range byNode[id] {
			node.Blocks = append(node.Blocks, peers[i].Blocks...)
		}
		routes, entries := vxlan.PeerEntries(vxlan.Name(o.Device.VNI), []vxlan.Peer{node})
		o.Entries = append(o.Entries, entries...)
		for _, r := range routes {
			for _, i := range byNode[id] {
				if peer := &peers[i]; peer.VXLAN && slices.Contains(peer.Blocks, r.Object.Dst) {
					peer.Routes = append(peer.Routes, p.addRoute(r))
				}
			}
		}
	}
}
