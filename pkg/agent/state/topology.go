package state

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// Topology is what the datastore says of the networks that nodes route.
type Topology struct {
	// Self is this node.
	Self datastore.NodeID
	// Networks that this node routes, by name.
	Networks []Network
	// WithServices are the networks whose pods reach Services by their node, without blocks.
	WithServices []Network
	Nodes        map[datastore.NodeID]datastore.Node
	// Invalid objects. What they say may be in the kernel, so while there are any nothing is deleted there.
	Invalid []*datastore.InvalidObject
	// Incomplete: not all blocks have been listed yet.
	Incomplete bool
}

// Network is a network with the blocks of its pool.
type Network struct {
	datastore.Network
	// PoolUID and Prefixes, the subnets, are the pool's.
	PoolUID  string
	Prefixes []netip.Prefix
	// Blocks that nodes hold, by address.
	Blocks []Block
	// Reason why there is nothing to route; "" where there is.
	Reason string
}

// Block is a range of addresses, and the node that holds it.
type Block struct {
	CIDR netip.Prefix
	Node datastore.NodeID
}

// routedPools returns the UIDs of the pools of routed networks.
func routedPools(c Cluster) (uids []string) {
	for _, p := range c.Pools {
		if slices.ContainsFunc(c.Networks, func(n datastore.Network) bool { return n.IsRouted() && n.Pool == p.Name }) {
			uids = append(uids, p.UID)
		}
	}
	return uids
}

// newTopology returns the topology as a node sees it. blocks are those of routedPools that have been listed.
func newTopology(c Cluster, self datastore.NodeID, blocks map[string][]datastore.Block) *Topology {
	s := &Topology{Self: self, Nodes: make(map[datastore.NodeID]datastore.Node), Invalid: c.Invalid}
	for _, n := range c.Nodes {
		s.Nodes[datastore.NodeID(n.Name)] = n
	}
	pools, networks := c.Pools, c.Networks
	reasons := datastore.CheckNetworks(networks, pools)
	for _, n := range networks {
		if i := slices.IndexFunc(pools, func(p datastore.Pool) bool { return p.Name == n.Pool }); i >= 0 && len(n.Services) > 0 && reasons[n.Name] == "" {
			out := Network{Network: n}
			out.readSubnets(pools[i])
			s.WithServices = append(s.WithServices, out)
		}
		if !n.IsRouted() {
			continue
		}
		out := Network{Network: n, Reason: reasons[n.Name]}
		if i := slices.IndexFunc(pools, func(p datastore.Pool) bool { return p.Name == n.Pool }); i >= 0 && out.Reason == "" {
			out.readPool(blocks, pools[i])
			s.Incomplete = s.Incomplete || out.Blocks == nil
		}
		s.Networks = append(s.Networks, out)
	}
	return s
}

// readSubnets adds the subnets of the network's pool.
func (n *Network) readSubnets(p datastore.Pool) {
	loaded, err := p.IPAM()
	if err != nil {
		n.Reason = fmt.Sprintf("pool %q: %v", p.Name, err)
		return
	}
	n.PoolUID, n.Prefixes = p.UID, loaded.Subnets()
}

// readPool adds the subnets and blocks of the network's pool. Blocks stay nil until they have been listed.
func (n *Network) readPool(byPool map[string][]datastore.Block, p datastore.Pool) {
	if n.readSubnets(p); n.Reason != "" {
		return
	}
	blocks, listed := byPool[p.UID]
	if !listed {
		return
	}
	n.Blocks = make([]Block, 0, len(blocks))
	for _, b := range blocks {
		if b.Node != "" && contains(n.Prefixes, b.CIDR) {
			n.Blocks = append(n.Blocks, Block{b.CIDR, b.Node})
		}
	}
	slices.SortFunc(n.Blocks, func(a, b Block) int { return a.CIDR.Compare(b.CIDR) })
}

// vxlanSources returns Cluster.VXLANSources.
func (s *Topology) vxlanSources() map[netip.Addr][]netip.Addr {
	out := make(map[netip.Addr][]netip.Addr)
	for _, n := range s.Networks {
		for _, b := range n.Blocks {
			if n.Type == datastore.VXLAN {
				out[vxlan.Gateway(b.CIDR)] = s.Nodes[b.Node].Addresses
			}
		}
	}
	return out
}

// IsComplete reports whether the datastore and all blocks have been read. s may be nil.
func (s *Topology) IsComplete() bool { return s != nil && !s.Incomplete }

// Prefixes returns the subnets of the pools of all routed networks.
func (s *Topology) Prefixes() (out []netip.Prefix) {
	for _, n := range s.Networks {
		out = append(out, n.Prefixes...)
	}
	return out
}

// PoolOf returns the UID of the pool that a subnet is in, "" for none, and whether this node holds a block there.
func (s *Topology) PoolOf(subnet netip.Prefix) (pool string, own bool) {
	for _, n := range s.Networks {
		if contains(n.Prefixes, subnet) {
			pool = n.PoolUID
			own = own || slices.ContainsFunc(n.Blocks, func(b Block) bool { return b.Node == s.Self && b.CIDR.Overlaps(subnet) })
		}
	}
	return pool, own
}

// contains reports whether a prefix is in one of several.
func contains(prefixes []netip.Prefix, p netip.Prefix) bool {
	return slices.ContainsFunc(prefixes, func(s netip.Prefix) bool { return s.Bits() <= p.Bits() && s.Contains(p.Addr()) })
}
