package main

import (
	"context"
	"errors"
	"math"
	"net"
	"net/netip"
	"slices"

	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/vishvananda/netlink"
	vnetns "github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// firstTable plus the index of an interface is the routing table for packets from its addresses. The plugin sbr uses tables from 100.
const firstTable = 1000

// routeBySource sets up source-based routing: packets from the addresses of an interface leave by that interface, also to other subnets.
// Otherwise replies could leave by another one, and the router or the node would drop them, such as the replies to probes of the kubelet.
func routeBySource(ctx context.Context, path string, ifName string, result *current.Result) error {
	if len(result.IPs) == 0 {
		return nil
	}
	ns, err := netns.Open(path)
	if err != nil {
		return err
	}
	defer ns.Close()
	h, err := netlink.NewHandleAt(vnetns.NsHandle(ns.Fd()), unix.NETLINK_ROUTE)
	if err != nil {
		return err
	}
	defer h.Close()
	l, err := h.LinkByName(ifName)
	var missing netlink.LinkNotFoundError
	if errors.As(err, &missing) { // the plugin gave the pod a device without an interface, as host-device does with vfio-pci, or chose another name
		return nil
	}
	if err != nil {
		return err
	}
	table := firstTable + l.Attrs().Index
	for _, ip := range result.IPs {
		family, bits := netlink.FAMILY_V6, 128
		if ip.Address.IP.To4() != nil {
			family, bits = netlink.FAMILY_V4, 32
		}
		routes, err := h.RouteList(l, family)
		if err != nil {
			return err
		}
		source := &net.IPNet{IP: ip.Address.IP, Mask: net.CIDRMask(bits, bits)}
		if len(routes) == 0 || hasRule(h, family, source) { // a plugin such as sbr or vrf has its own table
			continue
		}
		if ip.Gateway != nil {
			// Used only if the interface has no default route: others have lower metrics.
			routes = append(routes, netlink.Route{LinkIndex: l.Attrs().Index, Type: unix.RTN_UNICAST, Gw: ip.Gateway, Priority: math.MaxInt32})
		}
		if err := copyRoutes(ctx, ns, h, routes, table); err != nil {
			return err
		}
		rule := netlink.NewRule()
		rule.Family, rule.Table, rule.Src = family, table, source
		err = h.RuleAdd(rule)
		if errors.Is(err, unix.EOPNOTSUPP) { // CONFIG_IP_MULTIPLE_TABLES or CONFIG_IPV6_MULTIPLE_TABLES is not set
			continue
		}
		if err != nil && !errors.Is(err, unix.EEXIST) {
			return err
		}
	}
	return nil
}

// copyRoutes adds routes to a table. Those to Services can be thousands, and are sent in batches.
func copyRoutes(ctx context.Context, ns *netns.NS, h *netlink.Handle, routes []netlink.Route, table int) error {
	var services []rtnl.Route
	for _, r := range routes {
		if r.Type != unix.RTN_UNICAST {
			continue
		}
		if r.Protocol == rtnl.ServiceProtocol && r.Dst != nil {
			dst, _ := netip.AddrFromSlice(r.Dst.IP)
			via, _ := netip.AddrFromSlice(r.Gw)
			bits, _ := r.Dst.Mask.Size()
			services = append(services, rtnl.Route{Dst: netip.PrefixFrom(dst.Unmap(), bits), Via: via.Unmap(), Onlink: via.IsValid(),
				Index: r.LinkIndex, Metric: r.Priority, Table: table, Protocol: rtnl.ServiceProtocol})
			continue
		}
		r.Table = table
		r.Flags = 0 // the kernel refuses linkdown
		// A route by a gateway may need the route to that gateway, which comes later in the list.
		if r.Gw != nil {
			r.Flags = int(netlink.FLAG_ONLINK)
		}
		if err := h.RouteReplace(&r); err != nil {
			return err
		}
	}
	if len(services) == 0 {
		return nil
	}
	batch, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return err
	}
	defer batch.Close()
	return batch.ChangeRoutes(ctx, services, nil)
}

// hasRule reports whether packets from an address use a table that has routes. The table of a deleted interface has none.
func hasRule(h *netlink.Handle, family int, source *net.IPNet) bool {
	rules, _ := h.RuleList(family) // RuleAdd returns the error
	return slices.ContainsFunc(rules, func(r netlink.Rule) bool {
		if r.Src == nil || r.Src.String() != source.String() {
			return false
		}
		routes, _ := h.RouteListFiltered(family, &netlink.Route{Table: r.Table}, netlink.RT_FILTER_TABLE)
		return len(routes) > 0
	})
}
