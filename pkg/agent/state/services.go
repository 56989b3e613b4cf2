package state

import (
	"net/netip"
	"slices"

	"go4.org/netipx"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// ServiceParts are the parts that Services and ServicePrefixes depend on.
const ServiceParts = ServiceAddresses | Routed | Pools | Interfaces

// nodeLocalDNSLink is the dummy link of NodeLocal DNSCache. Its IPv6 address is not link-local.
const nodeLocalDNSLink = "nodelocaldns"

// Services are the addresses that pods reach through this node. All lists are sorted and merged.
type Services struct {
	// All has the ServiceAddressSet, the link-local addresses of the host, and the extra ranges of all networks. Any tenant can add
	// an address to the set, so those that pods may have are left out.
	All []netip.Prefix
	// Published is the part of All that only the ServiceAddressSet has. A real machine may have such an address, too.
	Published []netip.Prefix
	// Routes has the destinations that the pods of a network have routes to, by its name. It is nil until they are known.
	Routes map[string][]netip.Prefix
}

// ServicePrefixes returns Services.All.
func (s *Snapshot) ServicePrefixes() []netip.Prefix { return s.Services().All }

// Services computes them, which takes some milliseconds if there are thousands.
func (s *Snapshot) Services() (out Services) {
	topology := s.Cluster.Topology
	if topology == nil {
		return out
	}
	published, local := s.publishedServices(), s.localServices()
	var all, extra netipx.IPSetBuilder
	// Without Kubernetes, no controller is going to publish a set.
	if s.Cluster.ServiceAddresses != nil || !s.kubernetes {
		out.Routes = make(map[string][]netip.Prefix)
	}
	for _, n := range topology.WithServices {
		var routes netipx.IPSetBuilder
		routes.AddSet(published)
		for _, p := range n.ExtraRanges() {
			routes.AddPrefix(p)
			extra.AddPrefix(p)
		}
		routes.AddSet(local)
		if out.Routes != nil {
			out.Routes[n.Name] = setOf(&routes).Prefixes()
		}
	}
	all.AddSet(published)
	all.RemoveSet(setOf(&extra))
	out.Published = setOf(&all).Prefixes()
	all.AddSet(setOf(&extra))
	all.AddSet(local)
	out.All = setOf(&all).Prefixes()
	return out
}

// publishedServices returns the ServiceAddressSet without the addresses that the pools of pods hand out. Else a tenant could send
// the traffic between two pods through their nodes.
func (s *Snapshot) publishedServices() *netipx.IPSet {
	var b netipx.IPSetBuilder
	if set := s.Cluster.ServiceAddresses; set != nil {
		for _, p := range set.Prefixes {
			b.AddPrefix(p.Masked())
		}
	}
	topology := s.Cluster.Topology
	for _, n := range slices.Concat(topology.WithServices, topology.Networks) {
		if i := slices.IndexFunc(s.Cluster.Pools, func(p datastore.Pool) bool { return p.UID == n.PoolUID }); i >= 0 {
			pool, _ := s.Cluster.Pools[i].IPAM() // the cache has only valid pools
			b.RemoveSet(allocatable(pool))
		}
	}
	return setOf(&b)
}

// allocatable returns the addresses that a pool can hand out on any node.
func allocatable(p ipam.Pool) *netipx.IPSet {
	var b netipx.IPSetBuilder
	for _, r := range slices.Concat(p.RangeSets...) {
		b.AddRange(netipx.IPRangeFrom(r.First, r.Last))
		for _, x := range r.Exclude {
			b.RemoveRange(netipx.IPRangeFrom(x.First, x.Last))
		}
	}
	return setOf(&b)
}

// localServices returns the addresses at which the host itself serves its pods, as NodeLocal DNSCache does at 169.254.20.10.
func (s *Snapshot) localServices() *netipx.IPSet {
	var b netipx.IPSetBuilder
	for _, l := range s.Host.Links {
		for _, a := range l.Addrs {
			if l.Name == nodeLocalDNSLink || a.Addr().Is4() && a.Addr().IsLinkLocalUnicast() {
				b.Add(a.Addr())
			}
		}
	}
	return setOf(&b)
}

// setOf returns the valid addresses of a builder.
func setOf(b *netipx.IPSetBuilder) *netipx.IPSet {
	set, _ := b.IPSet()
	return set
}

// LeasedSubnets returns the subnets of the DHCP leases that the containers of a network have on this node. No object names them.
func (s *Snapshot) LeasedSubnets(network string) (subnets []netip.Prefix) {
	for _, a := range s.Ledger.Attachments {
		if a.Attachment.Network == network && a.Lease.IsBound() && !slices.Contains(subnets, a.Lease.Address.Masked()) {
			subnets = append(subnets, a.Lease.Address.Masked())
		}
	}
	slices.SortFunc(subnets, netipx.ComparePrefix)
	return subnets
}

// AsUsed returns a network as pods of this node have it: the primary network has Services without asking for them.
func (s *Snapshot) AsUsed(n datastore.Network) datastore.Network { return asUsed(n, s.primaryNetwork) }

func asUsed(n datastore.Network, primary string) datastore.Network {
	if n.Name == primary {
		return n.AsPrimary()
	}
	return n
}
