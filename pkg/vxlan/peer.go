package vxlan

import (
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/pkg/routetable"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// DeviceMAC returns the MAC of a node's device in a network. Other nodes compute it in the same way.
func DeviceMAC(node, network string) MAC { return macFrom([]byte(node + "\x00" + network)) }

// Peer is another node of a network.
type Peer struct {
	// Name of the node, for messages.
	Name string
	// VTEP is the node's address in the underlay, MAC that of its device.
	VTEP netip.Addr
	MAC  MAC
	// Blocks of the network's pool that the node holds.
	Blocks []netip.Prefix
}

// Gateway returns the second address of a block, which the node that holds the block has on its device.
func Gateway(block netip.Prefix) netip.Addr { return block.Masked().Addr().Next() }

// PeerEntries returns the routes to the blocks of peers by the device dev, and the neighbours and FDB entries that these need. A peer has a
// route for each block, a neighbour for each address family, and one FDB entry. The routes have no preferred source: the kernel chooses an
// address of the device, and would delete the IPv4 routes with the address that they prefer.
func PeerEntries(dev string, peers []Peer) (routes []routetable.Desired, entries []DesiredEntry) {
	for _, p := range peers {
		var via [2]netip.Addr // IPv4, IPv6
		for _, b := range p.Blocks {
			i, gateway := 0, Gateway(b)
			if b.Addr().Is6() {
				// Linux before 7.0 refuses an on-link gateway that a route by another interface covers, unless it is a link-local address.
				i, gateway = 1, rtnl.LinkLocal(p.MAC)
			}
			if !via[i].IsValid() {
				via[i] = gateway
				entries = append(entries, DesiredEntry{Peer: p.Name, Object: Entry{Kind: Neighbour, Dev: dev, MAC: p.MAC, Addr: via[i]}})
			}
			routes = append(routes, routetable.Desired{Peer: p.Name, Object: routetable.Route{Dst: b, Via: via[i], Dev: dev, Onlink: true}})
		}
		if len(p.Blocks) > 0 {
			entries = append(entries, DesiredEntry{Peer: p.Name, Object: Entry{Kind: FDBSelf, Dev: dev, MAC: p.MAC, Addr: p.VTEP}})
		}
	}
	return routes, entries
}

// Endpoint is an attachment in a segment.
type Endpoint struct {
	// Peer is the name of its node, for messages.
	Peer  string
	MAC   MAC
	Addrs []netip.Addr
	// VTEP is the node's address in the underlay; the zero value means this host.
	VTEP netip.Addr
}

// EndpointEntries returns the neighbours and FDB entries for the endpoints of a segment, including those of this host. They are on the
// devices that Devices returns. Broadcasts and frames to unknown MACs are sent to each of the VTEPs.
func EndpointEntries(vni int, vteps []Peer, endpoints []Endpoint) (entries []DesiredEntry) {
	bridge, device, local := BridgeName(vni), Name(vni), portName(vni)
	entries = slices.Grow(entries, len(vteps)+3*len(endpoints))
	add := func(peer string, e Entry) { entries = append(entries, DesiredEntry{Peer: peer, Object: e}) }
	for _, p := range vteps {
		add(p.Name, Entry{Kind: FDBSelf, Dev: device, Addr: p.VTEP})
	}
	for _, e := range endpoints {
		port := local
		if e.VTEP.IsValid() {
			port = device
			add(e.Peer, Entry{Kind: FDBSelf, Dev: port, MAC: e.MAC, Addr: e.VTEP})
		}
		add(e.Peer, Entry{Kind: FDBMaster, Dev: port, MAC: e.MAC})
		for _, a := range e.Addrs {
			add(e.Peer, Entry{Kind: Neighbour, Dev: bridge, MAC: e.MAC, Addr: a})
		}
	}
	return entries
}

// EndpointKeys returns the keys of all entries that EndpointEntries may return for these VTEPs, MACs and addresses.
func EndpointKeys(vni int, vteps []netip.Addr, macs []MAC, addrs []netip.Addr) (keys []EntryKey) {
	bridge, device, port := BridgeName(vni), Name(vni), portName(vni)
	keys = slices.Grow(keys, len(vteps)+3*len(macs)+len(addrs))
	for _, a := range vteps {
		keys = append(keys, Entry{Kind: FDBSelf, Dev: device, Addr: a}.Key())
	}
	for _, m := range macs {
		keys = append(keys, Entry{Kind: FDBSelf, Dev: device, MAC: m}.Key(), Entry{Kind: FDBMaster, Dev: device, MAC: m}.Key(),
			Entry{Kind: FDBMaster, Dev: port, MAC: m}.Key())
	}
	for _, a := range addrs {
		keys = append(keys, Entry{Kind: Neighbour, Dev: bridge, Addr: a}.Key())
	}
	return keys
}

// Devices returns the names of the devices whose neighbours and FDB entries belong to a segment.
func Devices(vni int) []string { return []string{BridgeName(vni), Name(vni), portName(vni)} }
