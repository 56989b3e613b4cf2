package segments

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/poolblocks"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// writeEntries writes the neighbour and FDB entries of a segment that have changed. It returns the first error only, and sets moreErrors.
// With onlyBlocks, nothing but blocks has changed since the last Sync.
func (t *Task) writeEntries(ctx context.Context, c state.Cluster, vni int, s *segment, onlyBlocks bool) error {
	s.current = s.current && onlyBlocks
	if !c.Synced || c.OwnNodeOnly || slices.ContainsFunc(s.pools, func(uid string) bool { return c.SegmentBlocks[uid] == poolblocks.View{} }) {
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
	first := s.table == nil
	if first {
		s.table, s.blocks, s.current = newEndpointTable(vni, t.Node), make(map[string]poolblocks.View), false
	}
	if !s.current {
		s.status.Nodes, s.known, s.current = t.nodes(c, vni, s), true, true
		s.table.setNodes(s.status.Nodes)
		s.table.setOwn(s.endpoints)
		s.vteps = nil
		for _, p := range s.table.peers() {
			s.vteps = append(s.vteps, p.VTEP)
		}
	}
	s.readBlocks(c)
	var err error
	if set, keys := s.table.takeChanges(); first {
		err = s.entries.Apply(ctx, set)
	} else {
		err = s.entries.Update(ctx, set, keys)
	}
	if joined, ok := err.(interface{ Unwrap() []error }); ok && s.entries.Err() == nil { // one cause may concern all entries
		all := joined.Unwrap()
		err, s.moreErrors = all[0], len(all)-1
	}
	return err
}

// readBlocks passes the blocks to the table that have changed since it got the last ones.
func (s *segment) readBlocks(c state.Cluster) {
	for uid := range s.blocks {
		if !slices.Contains(s.pools, uid) {
			s.table.removePool(uid)
			delete(s.blocks, uid)
		}
	}
	for _, uid := range s.pools {
		now := c.SegmentBlocks[uid]
		blocks, ok := now.Since(s.blocks[uid])
		if !ok {
			s.table.removePool(uid)
			blocks = now.All()
		}
		s.table.setBlocks(uid, blocks)
		s.blocks[uid] = now
	}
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

// Endpoints returns the attachments in a segment: those of this node from the ledger, others from the blocks of their pools. It is safe
// for concurrent use.
func (t *Task) Endpoints(vni int) []api.Endpoint {
	t.mu.Lock()
	defer t.mu.Unlock()
	s, out := t.segments[vni], []api.Endpoint{}
	switch {
	case s == nil:
	case s.table != nil:
		return s.table.list()
	default:
		for _, e := range s.endpoints {
			out = append(out, api.Endpoint{Node: t.Node, Hostname: t.Hostname, MAC: e.mac, Address: e.address})
		}
	}
	return out
}

// setStatus completes the status of a segment.
func (t *Task) setStatus(c state.Cluster, vni int, s *segment) {
	st := &s.status
	st.VNI, st.Port, st.Parent, st.VTEP, st.MTU = vni, s.port, s.parent, s.device.Local, s.device.MTU
	if st.Nodes == nil {
		st.Nodes = []api.SegmentNode{{Node: t.Node, Hostname: t.Hostname, VTEP: s.device.Local, Port: s.port}}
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
