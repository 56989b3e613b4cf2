package blocks

import (
	"cmp"
	"math"
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// rangeInputs are the parts that decide which ranges this node has.
const rangeInputs = state.Pools | state.Networks | state.Interfaces | state.NodeResult

// onNode returns a pool with the ranges of this node. A node without an address in any subnet counts as being where it
// was last: at a boot, or while DHCP fails, it would otherwise allocate the addresses of other racks.
func (t *Task) onNode(p datastore.Pool, now *state.Snapshot) (ipam.Pool, error) {
	onLink := p.SubnetsOnLink(func(vlan int) (addresses []netip.Prefix) {
		for _, l := range parentsOf(p, vlan, now) {
			for _, a := range l.Addrs {
				addresses = append(addresses, a.Prefix)
			}
		}
		return addresses
	})
	if onLink != nil {
		t.onLink[p.UID] = onLink
	}
	labels, _ := now.Labels()
	return p.OnNode(labels, t.onLink[p.UID])
}

// parentsOf returns the links that containers with a range of a pool are attached to; vlan is that of the range. If no
// Network has the pool, the parent is in a configuration that the agent does not read, and may be any link.
func parentsOf(p datastore.Pool, vlan int, now *state.Snapshot) (parents []rtnl.Link) {
	used := false
	for _, n := range now.Cluster.Networks {
		if n.Pool() != p.Name {
			continue
		}
		used = true
		on := n.OnParent()
		l, found := now.Host.FindLink(string(on.Parent))
		if id := cmp.Or(vlan, int(on.VLAN)); found && id != 0 && l.VLAN != id {
			l, found = now.Host.FindVLAN(l, id)
		}
		if found {
			parents = append(parents, l)
		}
	}
	if !used {
		return now.Host.Links
	}
	return parents
}

// usageOf estimates from the status of a pool how many addresses of this node's ranges are free, and how many nodes share
// them. It assumes that all ranges are equally full, and have equally many nodes. Only the number of spares depends on it.
func usageOf(p ipam.Pool, s v1alpha1.IPPoolStatus) (free uint64, nodes int) {
	if len(p.RangeSets) == 0 {
		return 0, int(s.Nodes)
	}
	own := p.RangeSets[0]
	var others ipam.RangeSet
	for _, r := range p.OtherRanges {
		if r.First.Is4() == own.Is4() {
			others = append(others, r)
		}
	}
	if others == nil {
		return uint64(s.Free), int(s.Nodes)
	}
	share := float64(own.Size()) / (float64(own.Size()) + float64(others.Size()))
	return uint64(math.Ceil(float64(s.Free) * share)), int(s.Nodes) * len(own) / (len(own) + len(others))
}
