package segments

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// writeEntries writes the neighbour and FDB entries of a segment. It returns the first error only, and sets moreErrors.
func (t *Task) writeEntries(ctx context.Context, c state.Cluster, vni int, s *segment) error {
	if !c.Synced || c.OwnNodeOnly || slices.ContainsFunc(s.pools, func(uid string) bool { return c.SegmentBlocks[uid] == nil }) {
		return nil // nothing is known of other nodes, or not yet
	}
	if s.entries == nil {
		r, err := vxlan.NewEntryReconciler(vxlan.EntryConfig{Netns: t.Netns, Devices: vxlan.Devices(vni)})
		if err != nil {
			return err
		}
		r.Start()
		s.entries = r
	}
	nodes := t.nodes(c, vni, s)
	s.status.Nodes, s.vteps, s.known = nodes, nil, true
	var peers []vxlan.Peer
	known := make(map[netip.Addr]bool)
	for _, n := range nodes {
		if n.Node != t.Node && n.Reason == "" && !known[n.VTEP] {
			known[n.VTEP] = true
			s.vteps = append(s.vteps, n.VTEP)
			peers = append(peers, vxlan.Peer{Name: n.Hostname, VTEP: n.VTEP})
		}
	}
	s.status.Endpoints = t.endpoints(c, s, nodes)
	reachable := t.reachable(s.status.Endpoints, nodes)
	err := s.entries.Apply(ctx, vxlan.EndpointEntries(vni, peers, reachable))
	if joined, ok := err.(interface{ Unwrap() []error }); ok && s.entries.Err() == nil { // one cause may concern all entries
		all := joined.Unwrap()
		err, s.moreErrors = all[0], len(all)-1
	}
	return err
}

// reachable returns the endpoints to which this node can send. Of an endpoint with several addresses there is one, since it has one FDB entry.
func (t *Task) reachable(endpoints []api.Endpoint, nodes []api.SegmentNode) (out []vxlan.Endpoint) {
	vteps := make(map[datastore.NodeID]netip.Addr, len(nodes))
	for _, n := range nodes {
		if n.Node != t.Node {
			vteps[n.Node] = n.VTEP
		}
	}
	type key struct {
		mac  vxlan.MAC
		vtep netip.Addr
	}
	indexes := make(map[key]int)
	for _, e := range endpoints {
		mac, err := vxlan.ParseMAC(e.MAC)
		if e.Reason != "" || err != nil {
			continue
		}
		k := key{mac, vteps[e.Node]}
		i, ok := indexes[k]
		if !ok {
			i = len(out)
			indexes[k] = i
			out = append(out, vxlan.Endpoint{Peer: e.Hostname, MAC: mac, VTEP: k.vtep})
		}
		out[i].Addrs = append(out[i].Addrs, e.Address)
	}
	return out
}

// nodes returns the nodes in a segment, this one first.
func (t *Task) nodes(c state.Cluster, vni int, s *segment) []api.SegmentNode {
	out := []api.SegmentNode{{Node: t.Node, Hostname: t.Hostname, VTEP: s.device.Local, Port: s.port}}
	for _, n := range c.Nodes {
		i := slices.IndexFunc(n.Segments, func(v datastore.VTEP) bool { return v.VNI == vni })
		if i < 0 || n.Name == string(t.Node) {
			continue
		}
		v := n.Segments[i]
		node := api.SegmentNode{Node: datastore.NodeID(n.Name), Hostname: n.Hostname, VTEP: v.Address, Port: v.Port}
		switch {
		case v.Port != s.port:
			node.Reason = fmt.Sprintf("it receives VXLAN on UDP port %d, and this node on port %d; configure the same port", v.Port, s.port)
		case v.Address.Is4() != s.device.Local.Is4():
			node.Reason = fmt.Sprintf("its VTEP %s and this node's, %s, are of different address families", v.Address, s.device.Local)
		case v.Address == s.device.Local:
			node.Reason = fmt.Sprintf("its VTEP %s is an address of this node, too", v.Address)
		}
		out = append(out, node)
	}
	return out
}

// endpoints returns the attachments in a segment: those of this node from the ledger, others from the blocks of their pools. If several
// nodes have the same address or MAC, this node's attachments count, then the newest block.
func (t *Task) endpoints(c state.Cluster, s *segment, nodes []api.SegmentNode) []api.Endpoint {
	out := []api.Endpoint{}
	for _, e := range s.endpoints {
		out = append(out, api.Endpoint{Node: t.Node, Hostname: t.Hostname, MAC: strings.ToLower(e.mac), Address: e.address})
	}
	var blocks []datastore.Block
	for _, pool := range s.pools {
		blocks = append(blocks, c.SegmentBlocks[pool]...)
	}
	slices.SortFunc(blocks, func(a, b datastore.Block) int { return int(min(max(b.Revision-a.Revision, -1), 1)) })
	byID := make(map[datastore.NodeID]api.SegmentNode, len(nodes))
	for _, n := range nodes {
		byID[n.Node] = n
	}
	macs, addresses := make(map[string]datastore.NodeID), make(map[netip.Addr]bool)
	for _, e := range out {
		macs[e.MAC], addresses[e.Address] = t.Node, true
	}
	for _, b := range blocks {
		if b.MAC == "" || b.Node == t.Node || addresses[b.CIDR.Addr()] {
			continue
		}
		mac := strings.ToLower(b.MAC)
		node, ok := byID[b.Node]
		if !ok {
			continue // an attachment of the pool outside the segment
		}
		e := api.Endpoint{Node: b.Node, Hostname: node.Hostname, MAC: mac, Address: b.CIDR.Addr(), Reason: node.Reason}
		if other, known := macs[mac]; known && other != b.Node {
			e.Reason = fmt.Sprintf("its MAC address is now on node %s", other)
		}
		if e.Reason == "" {
			macs[mac], addresses[e.Address] = b.Node, true
		}
		out = append(out, e)
	}
	slices.SortFunc(out, func(a, b api.Endpoint) int { return a.Address.Compare(b.Address) })
	return out
}

// setStatus completes the status of a segment.
func (t *Task) setStatus(c state.Cluster, vni int, s *segment) {
	st := &s.status
	st.VNI, st.Port, st.Parent, st.VTEP, st.MTU = vni, s.port, s.parent, s.device.Local, s.device.MTU
	if st.Nodes == nil {
		st.Nodes = []api.SegmentNode{{Node: t.Node, Hostname: t.Hostname, VTEP: s.device.Local, Port: s.port}}
	}
	if st.Endpoints == nil || !c.Configured {
		st.Endpoints = []api.Endpoint{}
		for _, e := range s.endpoints {
			st.Endpoints = append(st.Endpoints, api.Endpoint{Node: t.Node, Hostname: t.Hostname, MAC: e.mac, Address: e.address})
		}
	}
	st.Network, st.Reason = "", ""
	switch {
	case s.err != nil:
		st.Reason = strings.ReplaceAll(s.err.Error(), "\n", "; ")
		if s.moreErrors > 0 {
			st.Reason += fmt.Sprintf(" (and %d more)", s.moreErrors)
		}
	case !c.Configured:
		st.Reason = "the agent has no datastore, so other nodes are not known"
	case !s.known:
		st.Reason = "the datastore has not been read yet"
	}
	for _, n := range c.Networks {
		if n.VNI() != vni {
			continue
		}
		if st.Network = n.Name; n.Spec.Type != v1alpha1.NetworkSegment {
			st.Reason = fmt.Sprintf("network %q has this VNI, too; configure another one", n.Name)
		}
	}
}
