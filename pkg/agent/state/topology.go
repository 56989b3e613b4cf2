package state

import (
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/poolblocks"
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
	// Tunnels are the networks of type VXLAN that have a VNI, also those that are invalid or disabled: their devices may
	// exist, so their packets have to be filtered.
	Tunnels []datastore.Network
	// Invalid are all objects that cannot be decoded.
	Invalid []*datastore.InvalidObject
	// Partial: routes may depend on an invalid object of which no valid version is known. What it says may be in the
	// kernel, so nothing is deleted there.
	Partial bool
	// Incomplete: not all blocks have been listed yet.
	Incomplete bool
}

// Network is a network with the blocks of its pool.
type Network struct {
	datastore.Network
	// PoolUID and Prefixes, the subnets, are the pool's. For a network with DHCP, see Snapshot.LeasedSubnets.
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

// routedPools returns the pools of routed networks. Of an invalid one without a valid version, it has what can be decoded.
func routedPools(c Cluster) []datastore.Pool {
	pools := slices.Clone(c.Pools)
	for _, o := range c.Invalid {
		if o.Kind == datastore.PoolKind && !hasName(c.Pools, o.Name) {
			pools = append(pools, o.AsPool())
		}
	}
	return slices.DeleteFunc(pools, func(p datastore.Pool) bool {
		return !slices.ContainsFunc(c.Networks, func(n datastore.Network) bool { return n.IsRouted() && n.Pool() == p.Name })
	})
}

func hasName(pools []datastore.Pool, name string) bool {
	return slices.ContainsFunc(pools, func(p datastore.Pool) bool { return p.Name == name })
}

// newTopology returns the topology as a node sees it. blocks are those of routedPools that have been listed.
func newTopology(c Cluster, self datastore.NodeID, primary string, blocks map[string][]poolblocks.Block) *Topology {
	s := &Topology{Self: self, Nodes: make(map[datastore.NodeID]datastore.Node), Invalid: c.Invalid}
	for _, n := range c.Nodes {
		s.Nodes[datastore.NodeID(n.Name)] = n
	}
	pools := slices.Clone(c.Pools)
	for _, p := range routedPools(c) {
		// An invalid pool with blocks was valid before, and containers have its addresses.
		if held, listed := blocks[p.UID]; !hasName(pools, p.Name) && (len(held) > 0 || !listed) {
			pools, s.Partial = append(pools, p), s.Partial || !p.IsRouted() || len(p.Subnets()) == 0
		}
	}
	problems := datastore.CheckNetworks(c.Networks, pools)
	for _, n := range c.Networks {
		out := Network{Network: asUsed(n, primary), Reason: problems[n.Name].Message}
		if i := slices.IndexFunc(pools, func(p datastore.Pool) bool { return p.Name == n.Pool() }); i >= 0 && out.Reason == "" {
			out.PoolUID, out.Prefixes = pools[i].UID, pools[i].Subnets()
		}
		if (out.PoolUID != "" || n.HasDHCP()) && out.HasServices() {
			s.WithServices = append(s.WithServices, out)
		}
		if out.PoolUID != "" && n.IsRouted() {
			out.readBlocks(blocks)
			s.Incomplete = s.Incomplete || out.Blocks == nil
		}
		if n.IsRouted() {
			s.Networks = append(s.Networks, out)
			s.addTunnel(n)
		}
	}
	for _, o := range c.Invalid {
		s.addInvalid(o, c.Networks, blocks)
	}
	return s
}

func (s *Topology) addTunnel(n datastore.Network) {
	if n.Spec.Type == v1alpha1.NetworkVXLAN && n.VNI() != 0 {
		s.Tunnels = append(s.Tunnels, n)
	}
}

// addInvalid sets Partial if routes may depend on an invalid node, block or network.
func (s *Topology) addInvalid(o *datastore.InvalidObject, networks []datastore.Network, blocks map[string][]poolblocks.Block) {
	switch o.Kind {
	case datastore.NodeKind:
		_, known := s.Nodes[datastore.NodeID(o.Name)]
		s.Partial = s.Partial || !known
	case datastore.BlockKind:
		pool := o.Index().Pool
		_, routed := blocks[pool]
		s.Partial = s.Partial || routed || pool == ""
	case datastore.NetworkKind:
		n := o.AsNetwork()
		unrouted := []v1alpha1.NetworkType{v1alpha1.NetworkMacvlan, v1alpha1.NetworkIPVlan, v1alpha1.NetworkSegment}
		if !slices.ContainsFunc(networks, func(valid datastore.Network) bool { return valid.Name == n.Name }) {
			s.Partial = s.Partial || !slices.Contains(unrouted, n.Spec.Type)
			s.addTunnel(n)
		}
	}
}

// readBlocks adds the blocks of the network's pool. Blocks stay nil until they have been listed.
func (n *Network) readBlocks(byPool map[string][]poolblocks.Block) {
	blocks, listed := byPool[n.PoolUID]
	if !listed {
		return
	}
	n.Blocks = make([]Block, 0, len(blocks))
	for _, b := range blocks {
		if contains(n.Prefixes, b.CIDR) {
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
			if n.Spec.Type == v1alpha1.NetworkVXLAN {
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
