package containers

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// sources has what containers take their settings from, during one Sync.
type sources struct {
	nl   *rtnl.Handle
	host state.Host
	// mtus are those of the host's interfaces, by the name in ipam.Derived.MTUOf; 0 for one that is missing.
	mtus map[string]int
	// pools of the cluster by UID.
	pools  map[string]ipam.Pool
	ledger ledger.Contents
	// withServices has the names of the networks that ask for Services. services has the lists that were read, by network.
	withServices map[string]bool
	services     map[string][]netip.Prefix
	// interfaces has the number of interfaces of each container.
	interfaces map[string]int
}

func newSources(now *state.Snapshot, h *rtnl.Handle) *sources {
	s := &sources{nl: h, host: now.Host, mtus: map[string]int{"": 0}, pools: make(map[string]ipam.Pool), ledger: now.Ledger.Contents,
		withServices: make(map[string]bool), services: make(map[string][]netip.Prefix), interfaces: make(map[string]int)}
	for _, a := range now.Ledger.Attachments {
		s.interfaces[a.Attachment.ContainerID]++
	}
	for _, p := range now.Ledger.Pods { // also those of other plugins
		s.interfaces[p.ContainerID] = max(s.interfaces[p.ContainerID], len(p.Interfaces))
	}
	for _, p := range now.Cluster.Pools {
		if pool, err := p.IPAM(); err == nil {
			s.pools[p.UID] = pool
		}
	}
	for _, n := range now.Cluster.Networks {
		s.withServices[n.Name] = n.HasServices()
	}
	return s
}

// wanted returns what an ADD would derive now. What is missing, such as a parent that is being created anew, stays as it is.
func (s *sources) wanted(a ipam.AttachmentRecord) ipam.Derived {
	d := a.Derived
	if _, known := s.mtus[d.MTUOf]; !known {
		l, _ := s.nl.LinkByName(d.MTUOf) // the snapshot knows no alternative names, and may be older than the ADD
		s.mtus[d.MTUOf] = l.MTU
	}
	d.MTU = cmp.Or(s.mtus[d.MTUOf], d.MTU)
	pool, known := s.pools[a.PoolUID]
	if routes := pool.Routes; known && d.PoolRoutes && !slices.EqualFunc(routes, d.Routes, ipam.Route.Equal) {
		for _, r := range d.Routes {
			if !slices.ContainsFunc(routes, r.Equal) && !slices.Contains(d.Replaced, r.Dst) {
				d.Replaced = append(slices.Clip(d.Replaced), r.Dst)
			}
		}
		d.Routes = routes
	}
	if !d.ReachesHost {
		return d
	}
	addrs, network := s.hostAddrs(a), a.Attachment.Network
	// A network that is not ready may lack its list only for that reason. A configuration with a local pool is not that of a
	// Network, whatever its name is, unless it has asked for Services.
	revision := s.ledger.Services[network]
	if (revision != "" || s.ledger.Networks[network].Ready) && (isOfNetwork(a) || d.Services != "") && len(addrs) > 0 {
		d.Services = revision
	}
	if d.Services != "" {
		d.OtherInterfaces = s.interfaces[a.Attachment.ContainerID] - 1
	}
	if a.Shared.Guard || d.Services != "" {
		d.HostAddresses = hostAddresses(d.HostAddresses, addrs)
	}
	return d
}

// isOfNetwork reports whether the Network with the name of an attachment's configuration applies to it.
func isOfNetwork(a ipam.AttachmentRecord) bool {
	return a.PoolUID != "" || a.Lease != nil && a.NetworkRevision != ""
}

// hasOldGateway reports whether the range of one of the container's addresses has another gateway than at the ADD.
func (s *sources) hasOldGateway(a ipam.AttachmentRecord) bool {
	for i, gateway := range a.Derived.Gateways {
		if _, r, ok := s.pools[a.PoolUID].FindRequested(a.Addresses[i]); ok && r.Gateway != gateway {
			return true
		}
	}
	return false
}

// hostAddresses returns the host's addresses, in the order of old if they are the same. Those of an address family stay
// while the host has none of it: routes through them are replaced when it has one again.
func hostAddresses(old []netip.Addr, now []rtnl.Addr) []netip.Addr {
	out := slices.DeleteFunc(slices.Clone(old), func(a netip.Addr) bool {
		return !has(now, a) && slices.ContainsFunc(now, func(n rtnl.Addr) bool { return n.Addr().Is4() == a.Is4() })
	})
	for _, a := range now {
		if !slices.Contains(out, a.Addr()) {
			out = append(out, a.Addr())
		}
	}
	return out
}

// lowerName returns the interface that the link of an attachment is on.
func lowerName(a ipam.AttachmentRecord) string {
	if a.Shared.VLAN != 0 {
		return link.VLANName(a.Derived.Parent, a.Shared.VLAN)
	}
	return a.Derived.Parent
}

// hostAddrs returns the addresses at which a container may reach the host: those of its VLAN sub-interface and its parent.
func (s *sources) hostAddrs(a ipam.AttachmentRecord) (out []rtnl.Addr) {
	for _, name := range slices.Compact([]string{lowerName(a), a.Derived.Parent}) {
		l, _ := s.host.Link(name)
		out = append(out, l.Addrs...)
	}
	return out
}

// updateMTU gives a link the MTU of the host's interface, or the lower one of its owner, and returns the latter; 0 if
// there is none. A higher one of its owner stays. The kernel has lowered a macvlan with its parent, and raises none.
func (s *sources) updateMTU(c attachment.Running, a ipam.AttachmentRecord, mtu int) (own int, err error) {
	old := a.Derived
	given, own := min(old.MTU, cmp.Or(old.OwnMTU, old.MTU)), old.OwnMTU
	switch have := c.Link.MTU; {
	case have == given, have == mtu:
	case have > old.MTU:
		return own, nil
	default:
		own = have
	}
	want := min(mtu, cmp.Or(own, mtu))
	if want < attachment.MinMTUIPv6 && c.Link.MTU > want && slices.ContainsFunc(a.Addresses, netip.Addr.Is6) {
		return own, fmt.Errorf("%s has MTU %d, with which the container would lose its IPv6 addresses; raise it to %d", old.MTUOf, mtu, attachment.MinMTUIPv6)
	}
	// First the links that the container is on or shares.
	var shared []string
	if a.Shared.VLAN != 0 {
		shared = append(shared, lowerName(a))
	}
	if a.Shared.HostAccess {
		shared = append(shared, link.ShimName(lowerName(a)))
	}
	for _, name := range shared {
		if l, findErr := s.nl.LinkByName(name); findErr == nil && l.MTU != mtu && link.IsShared(l) {
			err = errors.Join(err, s.nl.SetMTU(l.Index, mtu))
		}
	}
	switch {
	case c.HostEnd.Master != 0: // a bridge has the lowest MTU of its ports, which one container must not choose for all
		err = errors.Join(err, s.nl.SetMTU(c.HostEnd.Index, mtu))
	case c.HostEnd.Index != 0:
		err = errors.Join(err, s.nl.SetMTU(c.HostEnd.Index, want))
	}
	return own, errors.Join(err, c.NL.SetMTU(c.Link.Index, want))
}
