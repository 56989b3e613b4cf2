package segments

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"slices"
	"strings"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/poolblocks"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// endpoint is an address of an attachment in a segment, on any node.
type endpoint struct {
	address netip.Addr
	mac     vxlan.MAC
	node    datastore.NodeID
	// pool and revision are those of its block. One of this node is from the ledger: it has no pool, and is newer than all.
	pool     string
	revision int64
	// mayMove: it is a virtual machine that may run on another node at any moment.
	mayMove bool
}

// newer returns the one that counts of two endpoints with the same address or MAC. a may be nil.
func newer(a, b *endpoint) *endpoint {
	if a != nil && cmp.Or(cmp.Compare(a.revision, b.revision), cmp.Compare(a.node, b.node), slices.Compare(a.mac[:], b.mac[:])) >= 0 {
		return a
	}
	return b
}

// endpointTable has the nodes and the endpoints of a segment, and knows which entries their changes concern.
//
// Of the endpoints on nodes that can be reached, the newest has an address. Of those that have their address, the node of the newest
// has a MAC. An endpoint gets entries if it has its address, and its node has its MAC.
//
// A MAC that may move has no entries, so its frames are flooded, and the active port takes them. No agent has to act when the guest
// resumes. The kernel allows a unicast MAC only one VTEP. On other nodes this lasts while a block has a standby. On its own node it
// lasts always, and costs nothing: package guard delivers to an active port before the bridge sees a frame of this node.
type endpointTable struct {
	vni  int
	self datastore.NodeID

	nodes     map[datastore.NodeID]api.SegmentNode
	own       []*endpoint
	byAddress map[netip.Addr][]*endpoint
	byMAC     map[vxlan.MAC][]*endpoint

	// These have changed since takeChanges. changedVTEPs has those of changed nodes, before and after.
	changedAddresses map[netip.Addr]bool
	changedMACs      map[vxlan.MAC]bool
	changedVTEPs     []netip.Addr
}

func newEndpointTable(vni int, self datastore.NodeID) *endpointTable {
	return &endpointTable{vni: vni, self: self, byAddress: make(map[netip.Addr][]*endpoint), byMAC: make(map[vxlan.MAC][]*endpoint),
		changedAddresses: make(map[netip.Addr]bool), changedMACs: make(map[vxlan.MAC]bool)}
}

// setNodes sets the nodes in the segment, this one too.
func (t *endpointTable) setNodes(nodes []api.SegmentNode) {
	before := t.nodes
	t.nodes = make(map[datastore.NodeID]api.SegmentNode, len(nodes))
	for _, n := range nodes {
		t.nodes[n.Node] = n
	}
	changed := make(map[datastore.NodeID]bool)
	for _, some := range []map[datastore.NodeID]api.SegmentNode{before, t.nodes} {
		for id, n := range some {
			if before[id] != t.nodes[id] {
				changed[id], t.changedVTEPs = true, append(t.changedVTEPs, n.VTEP)
			}
		}
	}
	if len(changed) == 0 {
		return
	}
	for address, all := range t.byAddress {
		if slices.ContainsFunc(all, func(e *endpoint) bool { return changed[e.node] }) {
			t.changedAddresses[address] = true
		}
	}
}

// setOwn sets the endpoints of this node.
func (t *endpointTable) setOwn(all []ownEndpoint) {
	for _, e := range t.own {
		t.remove(e)
	}
	t.own = nil
	for _, own := range all {
		if mac, err := vxlan.ParseMAC(own.mac); err == nil {
			e := &endpoint{address: own.address, mac: mac, node: t.self, revision: math.MaxInt64, mayMove: own.machine}
			t.own = append(t.own, e)
			t.add(e)
		}
	}
}

// setBlocks applies changed blocks of a pool.
func (t *endpointTable) setBlocks(pool string, blocks []poolblocks.Block) {
	for _, b := range blocks {
		if !b.CIDR.IsSingleIP() {
			continue
		}
		all := t.byAddress[b.CIDR.Addr()]
		if i := slices.IndexFunc(all, func(e *endpoint) bool { return e.pool == pool }); i >= 0 {
			t.remove(all[i])
		}
		if mac, err := vxlan.ParseMAC(b.MAC); err == nil && b.Node != "" && b.Node != t.self {
			t.add(&endpoint{b.CIDR.Addr(), mac, b.Node, pool, b.Revision, b.Migrating})
		}
	}
}

// removePool removes the endpoints that are blocks of a pool.
func (t *endpointTable) removePool(pool string) {
	for _, all := range t.byAddress {
		if i := slices.IndexFunc(all, func(e *endpoint) bool { return e.pool == pool }); i >= 0 {
			t.remove(all[i])
		}
	}
}

func (t *endpointTable) add(e *endpoint) {
	t.byAddress[e.address], t.byMAC[e.mac] = append(t.byAddress[e.address], e), append(t.byMAC[e.mac], e)
	t.changedAddresses[e.address] = true
}

func (t *endpointTable) remove(e *endpoint) {
	removeFrom(t.byAddress, e.address, e)
	removeFrom(t.byMAC, e.mac, e)
	t.changedAddresses[e.address], t.changedMACs[e.mac] = true, true
}

func removeFrom[K comparable](index map[K][]*endpoint, key K, e *endpoint) {
	if index[key] = slices.DeleteFunc(index[key], func(other *endpoint) bool { return other == e }); len(index[key]) == 0 {
		delete(index, key)
	}
}

func (t *endpointTable) reaches(id datastore.NodeID) bool {
	n, ok := t.nodes[id]
	return ok && n.Reason == ""
}

// withAddress returns the endpoint that has an address; nil if none has.
func (t *endpointTable) withAddress(address netip.Addr) (has *endpoint) {
	for _, e := range t.byAddress[address] {
		if t.reaches(e.node) {
			has = newer(has, e)
		}
	}
	return has
}

// nodeOf returns the node that has a MAC; "" if none has.
func (t *endpointTable) nodeOf(mac vxlan.MAC) datastore.NodeID {
	var has *endpoint
	for _, e := range t.byMAC[mac] {
		if t.withAddress(e.address) == e {
			has = newer(has, e)
		}
	}
	if has == nil {
		return ""
	}
	return has.node
}

// takeChanges returns the keys of the entries that may have changed since the last call, and the entries that have one
// of these keys now. The first call returns all entries.
func (t *endpointTable) takeChanges() (set []vxlan.DesiredEntry, keys []vxlan.EntryKey) {
	for address := range t.changedAddresses {
		for _, e := range t.byAddress[address] {
			t.changedMACs[e.mac] = true
		}
	}
	macs := slices.SortedFunc(maps.Keys(t.changedMACs), func(a, b vxlan.MAC) int { return slices.Compare(a[:], b[:]) })
	var endpoints []vxlan.Endpoint
	for _, mac := range macs {
		node := t.nodes[t.nodeOf(mac)]
		out := vxlan.Endpoint{Peer: node.Hostname, MAC: mac}
		if node.Node != t.self {
			out.VTEP = node.VTEP
		}
		mayMove := false
		for _, e := range t.byMAC[mac] {
			if t.changedAddresses[e.address] = true; e.node == node.Node && t.withAddress(e.address) == e {
				out.Addrs, mayMove = append(out.Addrs, e.address), mayMove || e.mayMove
			}
		}
		if len(out.Addrs) > 0 && !mayMove {
			slices.SortFunc(out.Addrs, netip.Addr.Compare)
			endpoints = append(endpoints, out)
		}
	}
	// An address that another MAC has, which has not changed, keeps its entry.
	addresses := slices.DeleteFunc(slices.Collect(maps.Keys(t.changedAddresses)), func(a netip.Addr) bool {
		e := t.withAddress(a)
		return e != nil && !t.changedMACs[e.mac]
	})
	var peers []vxlan.Peer
	if len(t.changedVTEPs) > 0 {
		peers = t.peers()
	}
	set, keys = vxlan.EndpointEntries(t.vni, peers, endpoints), vxlan.EndpointKeys(t.vni, t.changedVTEPs, macs, addresses)
	t.changedAddresses, t.changedMACs, t.changedVTEPs = make(map[netip.Addr]bool), make(map[vxlan.MAC]bool), nil
	return set, keys
}

// peers returns the other nodes that can be reached, one for each VTEP, in the order of these.
func (t *endpointTable) peers() (all []vxlan.Peer) {
	for id, n := range t.nodes {
		if id != t.self && n.Reason == "" {
			all = append(all, vxlan.Peer{Name: n.Hostname, VTEP: n.VTEP})
		}
	}
	slices.SortFunc(all, func(a, b vxlan.Peer) int { return cmp.Or(a.VTEP.Compare(b.VTEP), strings.Compare(a.Name, b.Name)) })
	return slices.CompactFunc(all, func(a, b vxlan.Peer) bool { return a.VTEP == b.VTEP })
}

// list returns the endpoints by address. It leaves out those of nodes outside the segment, and those whose address
// another one has.
func (t *endpointTable) list() []api.Endpoint {
	out := make([]api.Endpoint, 0, len(t.byAddress))
	for mac, all := range t.byMAC {
		owner := t.nodeOf(mac)
		for _, e := range all {
			node, ok := t.nodes[e.node]
			if has := t.withAddress(e.address); !ok || has != nil && has != e {
				continue
			}
			if owner != "" && owner != e.node && node.Reason == "" {
				node.Reason = fmt.Sprintf("its MAC address is now on node %s", owner)
			}
			out = append(out, api.Endpoint{Node: e.node, Hostname: node.Hostname, MAC: mac.String(), Address: e.address, Reason: node.Reason})
		}
	}
	slices.SortFunc(out, func(a, b api.Endpoint) int {
		return cmp.Or(a.Address.Compare(b.Address), cmp.Compare(a.Node, b.Node), cmp.Compare(a.MAC, b.MAC))
	})
	return out
}
