package firewall

import (
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// addServices adds the rules by which pods reach Services through this host. Those of a pool do not depend on pods, so that they are there
// before the first one.
func addServices(r *nftables.Ruleset, networks []state.Network, services state.Services, h rtnl.HostState) {
	vlans := []int{0}
	for _, n := range networks {
		r.ServiceClients = append(r.ServiceClients, n.Prefixes...)
		if !slices.Contains(vlans, int(n.OnParent().VLAN)) {
			vlans = append(vlans, int(n.OnParent().VLAN))
		}
	}
	if len(networks) == 0 {
		return
	}
	r.Services, r.ServiceAddresses = services.All, services.Published
	for _, l := range h.Links {
		for _, vlan := range vlans {
			name := l.Name
			if vlan != 0 {
				name = link.VLANName(l.Name, vlan)
				if _, hasAddress := h.Link(name); hasAddress {
					continue
				}
			}
			for _, family := range []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()} {
				if a, ok := hostAddrFor(l.Addrs, r.ServiceClients, family); ok {
					r.HostShims = append(r.HostShims, nftables.HostShim{Name: link.ShimName(name), Address: a})
				}
			}
		}
	}
}

// guardedAddresses returns those of the attachments with guard on some networks.
func guardedAddresses(networks []state.Network, attachments []ipam.AttachmentRecord) (out []netip.Addr) {
	for _, a := range attachments {
		if a.Shared.Guard && slices.ContainsFunc(networks, func(n state.Network) bool { return n.Name == a.Attachment.Network }) {
			out = append(out, a.Addresses...)
		}
	}
	return out
}

// hostAddrFor returns the address of an interface that its containers know: one in a subnet of theirs, if there is one. family is
// 0.0.0.0 or ::.
func hostAddrFor(own []rtnl.Addr, containers []netip.Prefix, family netip.Addr) (netip.Addr, bool) {
	for _, p := range containers {
		if a, ok := link.HostAddr(own, p.Addr()); ok && p.Contains(a) && a.Is4() == family.Is4() {
			return a, true
		}
	}
	return link.HostAddr(own, family)
}
