package rtnl

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// MainTable is the default table.
const MainTable = unix.RT_TABLE_MAIN

// ServiceProtocol is the protocol number of a container's routes to Kubernetes Services.
const ServiceProtocol = 141

// Route is a route, or one of its next hops.
type Route struct {
	Dst netip.Prefix
	// Type is a unix.RTN_...; 0 means unicast.
	Type uint8
	// Via is the next hop; the zero value means that Dst is on the link. Onlink: Via
	// is on the link too, even if no subnet there has it.
	Via    netip.Addr
	Onlink bool
	// Index of the link.
	Index int
	// Src is the preferred source address; the zero value leaves it to the kernel.
	Src netip.Addr
	// Metric: of several routes to Dst, the kernel uses the one with the lowest metric.
	Metric      int
	MTU, AdvMSS int
	// Table; 0 means the main one.
	Table int
	// Protocol is a unix.RTPROT_... or the number of the program that made the route.
	Protocol uint8
	TOS      uint8
	// Scope is a unix.RT_SCOPE_... of a new IPv4 route; nil takes "link" without Via,
	// else "global". It is not read.
	Scope *int
	// Multipath: the route has several next hops. Only read.
	Multipath bool
}

func (r Route) String() string {
	if r.Via.IsValid() {
		return fmt.Sprintf("%s via %s", r.Dst, r.Via)
	}
	return r.Dst.String()
}

// ErrRouteExists is returned if there is another route to the destination.
var ErrRouteExists = errors.New("there is another route to it")

// AddRoute adds a route beside others to the same destination, unless it is there:
// a second default route does not replace the first.
func (h *Handle) AddRoute(r Route) error {
	err := h.setRoute("add", (*netlink.Handle).RouteAddEcmp, r)
	if errors.Is(err, unix.EEXIST) {
		return nil
	}
	return err
}

// InsertRoute adds a route unless there is another one to the same destination. Then
// the error wraps ErrRouteExists.
func (h *Handle) InsertRoute(r Route) error {
	err := h.setRoute("add", (*netlink.Handle).RouteAdd, r)
	if errors.Is(err, unix.EEXIST) {
		return fmt.Errorf("add route %s: %w", r, ErrRouteExists)
	}
	return err
}

// ReplaceRoute adds a route. It replaces one with the same destination and metric, even that of another link.
func (h *Handle) ReplaceRoute(r Route) error {
	return h.setRoute("replace", (*netlink.Handle).RouteReplace, r)
}

func (h *Handle) setRoute(what string, method func(*netlink.Handle, *netlink.Route) error, r Route) (err error) {
	if r.Via.IsValid() && r.Via.Is4() != r.Dst.Addr().Is4() {
		err = errors.New("the gateway is of another address family")
	} else {
		err = h.Do(func(n *netlink.Handle) error { return method(n, r.toLibrary(r.scope())) })
	}
	if err != nil {
		return fmt.Errorf("%s route %s: %w", what, r, err)
	}
	return nil
}

// DeleteRoute deletes a route, if it is there. Zero fields of r match any value, except that Table 0 is the main table, and TOS has to be equal.
func (h *Handle) DeleteRoute(r Route) error {
	err := h.Do(func(n *netlink.Handle) error { return n.RouteDel(r.toLibrary(netlink.SCOPE_NOWHERE)) }) // any scope
	if ignoreMissing(err) != nil {
		return fmt.Errorf("delete route %s: %w", r.Dst, err)
	}
	return nil
}

// scope is that of a new route.
func (r Route) scope() netlink.Scope {
	switch {
	case r.Scope != nil:
		return netlink.Scope(*r.Scope)
	case !r.Via.IsValid() && r.Type <= unix.RTN_UNICAST:
		return netlink.SCOPE_LINK
	}
	return netlink.SCOPE_UNIVERSE
}

func (r Route) toLibrary(scope netlink.Scope) *netlink.Route {
	to := &netlink.Route{
		Dst: toIPNet(r.Dst.Masked()), Gw: r.Via.AsSlice(), Src: r.Src.AsSlice(), LinkIndex: r.Index, Scope: scope,
		Type: int(r.Type), Priority: r.Metric, MTU: r.MTU, AdvMSS: r.AdvMSS, Table: r.Table,
		Protocol: netlink.RouteProtocol(r.Protocol), Tos: int(r.TOS),
	}
	if r.Onlink {
		to.SetFlag(netlink.FLAG_ONLINK)
	}
	return to
}

// RouteRequest builds a message for Batch, unix.RTM_NEWROUTE or RTM_DELROUTE. It leaves AdvMSS out.
func RouteRequest(kind, flags int, r Route) *nl.NetlinkRequest {
	msg := nl.NewRtDelMsg()
	if kind == unix.RTM_NEWROUTE {
		msg = nl.NewRtMsg()
		msg.Scope = uint8(r.scope())
	}
	msg.Family, msg.Dst_len, msg.Tos = family(r.Dst.Addr()), uint8(r.Dst.Bits()), r.TOS
	if r.Protocol != 0 {
		msg.Protocol = r.Protocol
	}
	if r.Type != 0 {
		msg.Type = r.Type
	}
	if r.Onlink {
		msg.Flags = unix.RTNH_F_ONLINK
	}
	req := nl.NewNetlinkRequest(kind, flags)
	req.AddData(msg)
	if r.Dst.Bits() > 0 {
		req.AddData(nl.NewRtAttr(unix.RTA_DST, r.Dst.Masked().Addr().AsSlice()))
	}
	if r.Via.IsValid() {
		req.AddData(nl.NewRtAttr(unix.RTA_GATEWAY, r.Via.AsSlice()))
	}
	if r.Src.IsValid() {
		req.AddData(nl.NewRtAttr(unix.RTA_PREFSRC, r.Src.AsSlice()))
	}
	if r.Index != 0 {
		req.AddData(u32(unix.RTA_OIF, r.Index))
	}
	if r.Metric != 0 {
		req.AddData(u32(unix.RTA_PRIORITY, r.Metric))
	}
	if r.Table != 0 {
		msg.Table = unix.RT_TABLE_UNSPEC // it has one octet; the attribute has four
		req.AddData(u32(unix.RTA_TABLE, r.Table))
	}
	if r.MTU != 0 {
		req.AddData(nl.NewRtAttr(unix.RTA_METRICS, u32(unix.RTAX_MTU, r.MTU).Serialize()))
	}
	return req
}

// ChangeRoutes adds and deletes many routes in batches, and returns the first error. A route with the destination and the metric
// of one that stays is left out.
//
// New routes come first, so that the addresses of a prefix that is split or merged have a route all the time. The kernel refuses one
// while an old route has its destination or, with IPv6, leads to its next hop. So what has failed is sent again.
func (h *Handle) ChangeRoutes(ctx context.Context, add, remove []Route) error {
	var reqs, again []*nl.NetlinkRequest
	for _, r := range add {
		reqs = append(reqs, RouteRequest(unix.RTM_NEWROUTE, unix.NLM_F_CREATE|unix.NLM_F_EXCL, r))
	}
	for _, r := range remove {
		reqs = append(reqs, RouteRequest(unix.RTM_DELROUTE, 0, r))
	}
	errs, err := h.Batch(ctx, reqs)
	if err != nil {
		return fmt.Errorf("change routes: %w", err)
	}
	var failed []Route
	for i, r := range slices.Concat(add, remove) {
		if errs[i] != nil {
			again, failed = append(again, reqs[i]), append(failed, r)
		}
	}
	if errs, err = h.Batch(ctx, again); err != nil {
		return fmt.Errorf("change routes: %w", err)
	}
	for i, err := range errs {
		if err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("change route %s: %w", failed[i], err)
		}
	}
	return nil
}

// Routes lists the unicast routes of the main table by a link.
func (h *Handle) Routes(index int) ([]Route, error) {
	return h.unicast(MainTable, func(r Route) bool { return r.Index == index })
}

// AllRoutes lists the unicast routes of all tables.
func (h *Handle) AllRoutes() ([]Route, error) { return h.unicast(0, nil) }

func (h *Handle) unicast(table int, keep func(Route) bool) (out []Route, err error) {
	all, err := h.ListRoutes(0, table)
	for _, r := range all {
		if r.Type == unix.RTN_UNICAST && (keep == nil || keep(r)) {
			out = append(out, r)
		}
	}
	return out, err
}

// ListRoutes lists the routes of any type that have a protocol number and are in a
// table; 0 means any.
func (h *Handle) ListRoutes(protocol uint8, table int) (out []Route, err error) {
	if out, err = h.listRoutes(nil, unix.AF_INET, protocol, table); err == nil {
		out, err = h.listRoutes(out, unix.AF_INET6, protocol, table)
	}
	return out, err
}

// listRoutes appends the routes of a family to out.
func (h *Handle) listRoutes(out []Route, family, protocol uint8, table int) ([]Route, error) {
	filter, mask := &netlink.Route{Table: table, Protocol: netlink.RouteProtocol(protocol)}, netlink.RT_FILTER_TABLE
	if protocol != 0 {
		mask |= netlink.RT_FILTER_PROTOCOL
	}
	all, err := read(h, func(n *netlink.Handle) ([]Route, error) {
		all := out
		err := n.RouteListFilteredIter(int(family), filter, mask, func(r netlink.Route) bool {
			all = append(all, toRoutes(r)...)
			return true
		})
		return all, err
	})
	if isAny(err, unix.ENOENT, unix.EAFNOSUPPORT, unix.EOPNOTSUPP) {
		return out, nil // there is no such table yet, or no IPv6
	}
	if err != nil {
		return nil, fmt.Errorf("list routes: %w", err)
	}
	return all, nil
}

// DefaultRoutes lists the default routes of IPv4 or IPv6 by a link, that of the lowest
// metric first.
func (h *Handle) DefaultRoutes(is4 bool) ([]Route, error) {
	family := uint8(unix.AF_INET6)
	if is4 {
		family = unix.AF_INET
	}
	routes, err := h.listRoutes(nil, family, 0, MainTable)
	routes = slices.DeleteFunc(routes, func(r Route) bool { return r.Type != unix.RTN_UNICAST || r.Dst.Bits() != 0 || r.Index == 0 })
	slices.SortStableFunc(routes, func(a, b Route) int { return a.Metric - b.Metric })
	return routes, err
}

// preferredLink returns the link of the first of these default routes that leads to neighbours, else that of the first route. A VPN may have
// the lowest metric, but neither peers nor a network for containers. The result is zero if there is no route.
func (h *Handle) preferredLink(routes []Route) (preferred Link, err error) {
	for _, r := range routes {
		l, err := h.LinkByIndex(r.Index)
		switch {
		case errors.Is(err, ErrNotFound): // deleted meanwhile
		case err != nil:
			return Link{}, err
		case l.Broadcast:
			return l, nil
		case preferred.Index == 0:
			preferred = l
		}
	}
	return preferred, nil
}

// DefaultRouteLink is the name of the link of the preferred default route: that of IPv4 if
// there is one, else of IPv6. The error wraps ErrNotFound if there is neither.
func (h *Handle) DefaultRouteLink() (string, error) {
	for _, is4 := range []bool{true, false} {
		routes, err := h.DefaultRoutes(is4)
		if err != nil {
			return "", err
		}
		if l, err := h.preferredLink(routes); err != nil || l.Index != 0 {
			return l.Name, err
		}
	}
	return "", fmt.Errorf("no default route: %w", ErrNotFound)
}

// Path is how the kernel sends to an address.
type Path struct {
	// Link that packets leave by; zero for an address of this host, or without a route.
	Link Link
	// Local: the address is this host's.
	Local bool
	// Connected: the address is on the subnet of Link.
	Connected bool
	// Via is the next hop, if there is one.
	Via netip.Addr
}

// RouteGet looks up the path to an address, as `ip route get` does. from is the source address that the host sends from, which rules may
// select by; the zero value leaves it to the kernel. Unless oif is 0, packets have to leave by the link of that index.
func (h *Handle) RouteGet(addr, from netip.Addr, oif int) (p Path, err error) {
	var found []netlink.Route
	// On a socket with strict checks, the kernel refuses a flag that the library sets for IPv6.
	err = h.useNewSocket(func(n *netlink.Handle) error {
		found, err = n.RouteGetWithOptions(addr.AsSlice(), &netlink.RouteGetOptions{SrcAddr: from.AsSlice(), OifIndex: oif})
		return err
	})
	if isAny(err, unix.ENETUNREACH, unix.EHOSTUNREACH) {
		return Path{}, nil
	}
	if err == nil && len(found) > 0 {
		r := toRoutes(found[0])[0]
		p = Path{Local: r.Type == unix.RTN_LOCAL, Connected: r.Type == unix.RTN_UNICAST && !r.Via.IsValid(), Via: r.Via}
		if r.Index != 0 && !p.Local {
			p.Link, err = h.LinkByIndex(r.Index)
		}
	}
	if err != nil {
		return Path{}, fmt.Errorf("look up the route to %s: %w", addr, err)
	}
	return p, nil
}

// toRoutes returns a Route for each next hop.
func toRoutes(from netlink.Route) []Route {
	dst := toAddr(from.Dst.IP)
	if from.Family == unix.AF_INET {
		dst = dst.Unmap()
	}
	bits, _ := from.Dst.Mask.Size()
	r := Route{
		Dst: netip.PrefixFrom(dst, bits), Type: uint8(from.Type), Via: gateway(from.Gw, from.Via), Index: from.LinkIndex,
		Onlink: from.Flags&unix.RTNH_F_ONLINK != 0, Src: toAddr(from.Src), Metric: from.Priority, MTU: from.MTU,
		AdvMSS: from.AdvMSS, Table: from.Table, Protocol: uint8(from.Protocol), TOS: uint8(from.Tos),
	}
	if len(from.MultiPath) == 0 {
		return []Route{r}
	}
	out := make([]Route, len(from.MultiPath))
	for i, hop := range from.MultiPath {
		r.Multipath, r.Index, r.Via = true, hop.LinkIndex, gateway(hop.Gw, hop.Via)
		out[i] = r
	}
	return out
}

// gateway returns the address of a next hop. The library has it in via if it is of another family than the route.
func gateway(gw net.IP, via netlink.Destination) netip.Addr {
	if other, ok := via.(*netlink.Via); ok {
		gw = other.Addr
	}
	return toAddr(gw)
}
