package attachment

import (
	"bytes"
	"cmp"
	"errors"
	"math"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// derived returns what this ADD takes from the host and the cluster.
func (a *attempt) derived() (d ipam.Derived, err error) {
	d.PoolRoutes = a.ipam.ClusterPool != "" && a.ipam.Routes == nil
	if a.LinkInContainer {
		return d, nil
	}
	d.Parent, d.ReachesHost, d.Services = a.parent.Name, a.needsHostAccess(), a.servicesRevision
	if a.MTU == 0 {
		d.MTUOf, d.MTU = a.parent.Name, a.parent.MTU
	}
	if b, ok := a.PluginLinkType.(Bridged); ok {
		d.Bridge = b.Bridge
	}
	if d.ReachesHost && a.Guard || a.Services { // others know the host by their permanent neighbour entries
		d.HostAddresses, err = a.addressesToExclude()
		d.HostAddresses = slices.DeleteFunc(d.HostAddresses, netip.Addr.IsLinkLocalUnicast)
	}
	return d, err
}

// Running is the link of a running container, for the agent. Its methods change only what an ADD would set differently
// now, and leave alone what somebody else has changed.
type Running struct {
	// NL is a handle on the container's namespace, and Link the link there.
	NL   *rtnl.Handle
	Link rtnl.Link
	// HostEnd is the other end of a veth pair; else zero.
	HostEnd rtnl.Link
}

// linkType returns the type that has made the link, as far as its routes depend on it.
func (r Running) linkType() LinkType {
	switch {
	case r.Link.Kind == "ipvlan":
		return Ipvlan{Ipvlan: link.Ipvlan{Mode: r.Link.Mode}}
	case r.HostEnd.Master != 0:
		return Bridged{}
	case bytes.Equal(r.HostEnd.MAC, link.GatewayMAC()):
		return Routed{}
	}
	return Macvlan{}
}

// UpdatePoolRoutes replaces the routes old of a cluster pool by want. addresses are the records of the link's addresses.
func (r Running) UpdatePoolRoutes(old, want []ipam.Route, addresses []ipam.AddressRecord) error {
	t := r.linkType()
	convert := func(from, others []ipam.Route) (out []rtnl.Route) {
		for _, route := range from {
			is4 := route.Dst.Addr().Is4()
			i := slices.IndexFunc(addresses, func(a ipam.AddressRecord) bool { return a.Address.Addr().Is4() == is4 })
			// A link that is not on the network of its parent has a default route also without the pool; see completeRoutes.
			if i < 0 || slices.ContainsFunc(others, route.Equal) || route.Dst.Bits() == 0 && route.Table == nil && !t.isOnLAN() {
				continue
			}
			to := rtnl.Route{Index: r.Link.Index, Dst: route.Dst, Metric: route.Priority, MTU: route.MTU, AdvMSS: route.AdvMSS, Scope: route.Scope}
			to.Via, to.Onlink = t.nextHop(cmp.Or(route.GW, addresses[i].Gateway), is4)
			if route.Table != nil {
				to.Table = *route.Table
			}
			out = append(out, to)
		}
		return out
	}
	return r.updateRoutes(convert(old, want), convert(want, old))
}

// sourceMetric is that of the default route which the plugin underlay-networks adds to the table of an interface.
const sourceMetric = math.MaxInt32

// updateRoutes removes the routes that are still as they were added, and adds those to destinations that have none. A route
// without a table is in each table that the link's routes were moved or copied to for source-based routing. A
// new route without a metric gets that of the link's default route, as in addRoutes.
func (r Running) updateRoutes(remove, add []rtnl.Route) error {
	all, err := r.NL.AllRoutes()
	addrs, addrErr := r.NL.Addrs(r.Link.Index)
	if err := errors.Join(err, addrErr); err != nil {
		return err
	}
	var errs []error
	var kept []rtnl.Route
	for _, have := range all {
		switch {
		case have.Index != r.Link.Index || have.Table == unix.RT_TABLE_LOCAL || have.Protocol == rtnl.ServiceProtocol:
		case have.Metric != sourceMetric && slices.ContainsFunc(remove, func(old rtnl.Route) bool {
			return have.Dst == old.Dst && have.Via == old.Via && have.MTU == old.MTU && have.Metric == cmp.Or(old.Metric, have.Metric)
		}):
			errs = append(errs, r.NL.DeleteRoute(have))
		default:
			kept = append(kept, have)
		}
	}
	for _, route := range add {
		if route.Metric == 0 {
			route.Metric = r.defaultMetric(all, route.Dst.Addr().Is4())
		}
		tables := []int{route.Table}
		if route.Table == 0 {
			tables = tablesOf(kept, addrs, route)
		}
		for _, route.Table = range tables {
			if !slices.ContainsFunc(kept, func(have rtnl.Route) bool {
				return have.Dst == route.Dst && tableOf(have) == tableOf(route) && have.Metric != sourceMetric && have.Metric != link.LastResortMetric
			}) {
				errs = append(errs, r.NL.AddRoute(route))
			}
		}
	}
	return errors.Join(errs...)
}

func tableOf(r rtnl.Route) int { return cmp.Or(r.Table, rtnl.MainTable) }

// tablesOf returns the tables in which a link has its subnet, or the next hop of a route, on-link; else the main one.
func tablesOf(have []rtnl.Route, addrs []rtnl.Addr, route rtnl.Route) (tables []int) {
	for _, h := range have {
		if h.Via.IsValid() || h.Dst.Addr().Is4() != route.Dst.Addr().Is4() || slices.Contains(tables, tableOf(h)) {
			continue
		}
		if h.Dst.Contains(route.Via) || slices.ContainsFunc(addrs, func(a rtnl.Addr) bool { return a.Addr().IsGlobalUnicast() && h.Dst.Contains(a.Addr()) }) {
			tables = append(tables, tableOf(h))
		}
	}
	if len(tables) == 0 {
		return []int{rtnl.MainTable}
	}
	return tables
}

// defaultMetric returns the metric of the link's default route. If it has none, that is higher than those of all others,
// as for an interface that is added to a running container.
func (r Running) defaultMetric(all []rtnl.Route, is4 bool) int {
	metric := interfaceNumber(r.Link.Name)
	if !is4 {
		metric += 1024 // the kernel's default
	}
	for _, d := range all {
		switch {
		case d.Dst.Bits() != 0 || d.Dst.Addr().Is4() != is4 || tableOf(d) != rtnl.MainTable:
		case d.Index == r.Link.Index:
			return d.Metric
		default:
			metric = max(metric, d.Metric+1)
		}
	}
	return metric
}

// HostAddresses returns, for each address of the link, the one of hostAddrs by which it reaches the host.
func (r Running) HostAddresses(hostAddrs []rtnl.Addr) (map[netip.Prefix]netip.Addr, error) {
	addrs, err := r.NL.Addrs(r.Link.Index)
	out := make(map[netip.Prefix]netip.Addr)
	for _, a := range addrs {
		if host, ok := link.HostAddr(hostAddrs, a.Addr()); ok && !a.Addr().IsLinkLocalUnicast() {
			out[a.Prefix] = host
		}
	}
	return out, err
}

// UpdateHostRoutes replaces former addresses of the host in a container's routes to it and to Services. hosts is the result of
// HostAddresses.
func (r Running) UpdateHostRoutes(former []netip.Addr, hosts map[netip.Prefix]netip.Addr) error {
	h, l := r.NL, r.Link
	routes, err := h.AllRoutes() // including the table that the plugin underlay-networks adds
	errs := []error{err}
	for _, route := range routes {
		if route.Index != l.Index || route.Table == unix.RT_TABLE_LOCAL {
			continue
		}
		for addr, host := range hosts {
			if host.Is4() != route.Dst.Addr().Is4() {
				continue
			}
			if !addr.Masked().Contains(host) {
				errs = append(errs, h.AddRoute(rtnl.Route{Index: l.Index, Dst: netip.PrefixFrom(host, host.BitLen()), Table: route.Table}))
			}
			if slices.Contains(former, route.Via) {
				route.Via = host
				errs = append(errs, h.ReplaceRoute(route))
			}
		}
		if route.Dst.IsSingleIP() && slices.Contains(former, route.Dst.Addr()) {
			errs = append(errs, h.DeleteRoute(route))
		}
	}
	return errors.Join(errs...)
}
