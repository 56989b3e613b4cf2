package rtnl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"reflect"
	"slices"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// HostState has the links, addresses and routes by which this host and its peers reach each other.
type HostState struct {
	// Links that have addresses which other hosts can reach, by name, with those
	// addresses in Addrs.
	Links []Link
	// Default are the interfaces of the preferred default routes, that of IPv4 first. A route out of a link without
	// neighbours, such as that of a VPN, is preferred only if there is no other.
	Default []string
	// Uplinks are the interfaces of all default routes, with those of further next hops.
	Uplinks []string
	// Reach has the interface that leads to each address that was asked for, if any.
	Reach map[netip.Addr]string
}

// Link returns the link of a name.
func (s HostState) Link(name string) (Link, bool) {
	i := slices.IndexFunc(s.Links, func(l Link) bool { return l.Name == name })
	if i < 0 {
		return Link{}, false
	}
	return s.Links[i], true
}

// Equal reports whether nothing has changed.
func (s HostState) Equal(o HostState) bool { return reflect.DeepEqual(s, o) }

// HostState reads the addresses and routes of all links of the host; reach are the addresses for its Reach.
func (h *Handle) HostState(all iter.Seq[Link], reach []netip.Addr) (HostState, error) {
	s := HostState{Reach: make(map[netip.Addr]string)}
	links := slices.Collect(all)
	addrs, err := h.Addrs(0)
	if err != nil {
		return s, err
	}
	byIndex := make(map[int]*Link, len(links))
	for i := range links {
		byIndex[links[i].Index] = &links[i]
	}
	for _, a := range addrs {
		if l := byIndex[a.Index]; l != nil && a.Scope == unix.RT_SCOPE_UNIVERSE && a.Usable() && !a.Addr().IsLoopback() {
			l.Addrs = append(l.Addrs, a)
		}
	}
	for _, l := range links {
		if len(l.Addrs) > 0 {
			s.Links = append(s.Links, l)
		}
	}
	slices.SortFunc(s.Links, func(a, b Link) int { return cmp.Compare(a.Name, b.Name) })
	for _, is4 := range []bool{true, false} {
		routes, err := h.DefaultRoutes(is4)
		if err != nil {
			return s, err
		}
		preferred, err := h.preferredLink(routes)
		if err != nil {
			return s, err
		}
		if preferred.Index != 0 && !slices.Contains(s.Default, preferred.Name) {
			s.Default = append(s.Default, preferred.Name)
		}
		for _, r := range routes {
			if l := byIndex[r.Index]; l != nil && !slices.Contains(s.Uplinks, l.Name) {
				s.Uplinks = append(s.Uplinks, l.Name)
			}
		}
	}
	for _, a := range reach {
		p, err := h.RouteGet(a, netip.Addr{}, 0)
		switch {
		case errors.As(err, new(unix.Errno)): // prohibited, or of a family that is switched off
		case err != nil:
			return s, err
		case p.Link.Name != "":
			s.Reach[a] = p.Link.Name
		}
	}
	return s, nil
}

// HostEvent says what has changed. The zero value means an address or a route.
type HostEvent struct {
	// Link is the index of a link that was added, changed or deleted.
	Link int
	// RPFilter: only rp_filter of Link has changed. Link is negative for "all" and "default".
	RPFilter bool
	// Lost: anything may have changed.
	Lost bool
}

// WatchHost calls changed at the start, and whenever a link, its rp_filter or the HostState may have changed,
// until ctx ends. Then it returns nil. It ignores routes with the protocol numbers in own.
func (h *Handle) WatchHost(ctx context.Context, own []uint8, changed func(HostEvent)) error {
	return h.watchHost(ctx, func() { changed(HostEvent{Lost: true}) }, func(m Message) bool {
		if m.Type == unix.RTM_NEWNETCONF || m.Type == unix.RTM_DELNETCONF {
			if index, ok := rpFilterChange(m); ok {
				changed(HostEvent{Link: index, RPFilter: true})
			}
			return false
		}
		if m.Type != unix.RTM_NEWLINK && m.Type != unix.RTM_DELLINK {
			if mayChangeHost(m, own) {
				changed(HostEvent{})
			}
			return false
		}
		if len(m.Body) < unix.SizeofIfInfomsg {
			return true
		}
		changed(HostEvent{Link: int(nl.DeserializeIfInfomsg(m.Body).Index)})
		return false
	}, unix.RTNLGRP_IPV4_NETCONF)
}

// rpFilterChange returns the link of a netconf message that has only its rp_filter. That of a new link has all settings.
func rpFilterChange(m Message) (index int, ok bool) {
	const header, netconfaIfindex, netconfaRPFilter = 4, 1, 3 // linux/netconf.h
	attrs, err := nl.ParseRouteAttr(m.Body[min(header, len(m.Body)):])
	if err != nil || len(attrs) != 2 || attrs[0].Attr.Type != netconfaIfindex || attrs[1].Attr.Type != netconfaRPFilter {
		return 0, false
	}
	return int(int32(nl.NativeEndian().Uint32(attrs[0].Value))), true
}

// WatchRouteLoss calls lost at the start and, until ctx ends, whenever the host may
// have lost a route to a single address, or ceased to forward. The kernel does not
// send events for the IPv4 routes that it deletes with an address or when a link goes down.
func (h *Handle) WatchRouteLoss(ctx context.Context, lost func()) error {
	return h.watchHost(ctx, lost, func(m Message) bool {
		switch m.Type {
		case unix.RTM_NEWNETCONF, unix.RTM_DELLINK:
			return true
		case unix.RTM_NEWLINK:
			return len(m.Body) < unix.SizeofIfInfomsg || nl.DeserializeIfInfomsg(m.Body).Flags&unix.IFF_UP == 0
		case unix.RTM_DELROUTE:
			msg := m.RtMsg()
			return msg == nil || isHostRoute(msg)
		case unix.RTM_NEWADDR, unix.RTM_DELADDR:
			return mayChangeHost(m, nil)
		}
		return false
	}, unix.RTNLGRP_IPV4_NETCONF, unix.RTNLGRP_IPV6_NETCONF)
}

func (h *Handle) watchHost(ctx context.Context, changed func(), matters func(Message) bool, more ...int) error {
	groups := []int{unix.RTNLGRP_LINK, unix.RTNLGRP_IPV4_IFADDR, unix.RTNLGRP_IPV6_IFADDR, unix.RTNLGRP_IPV4_ROUTE, unix.RTNLGRP_IPV6_ROUTE}
	err := h.Watch(ctx, append(groups, more...), func(m Message) {
		if matters(m) {
			changed()
		}
	}, changed)
	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("watch the interfaces and routes of the host: %w", err)
}

// mayChangeHost ignores what changes with each container: routes to single
// addresses, and link-local addresses.
func mayChangeHost(m Message, own []uint8) bool {
	switch m.Type {
	case unix.RTM_NEWROUTE, unix.RTM_DELROUTE:
		msg := m.RtMsg()
		return msg == nil || !slices.Contains(own, msg.Protocol) && msg.Flags&unix.RTM_F_CLONED == 0 && msg.Table != unix.RT_TABLE_LOCAL && !isHostRoute(msg)
	case unix.RTM_NEWADDR, unix.RTM_DELADDR:
		msg := m.IfAddrmsg()
		return msg == nil || msg.Scope == unix.RT_SCOPE_UNIVERSE
	}
	return true
}

// isHostRoute reports whether a route leads to a single address.
func isHostRoute(msg *nl.RtMsg) bool {
	return msg.Family == unix.AF_INET && msg.Dst_len == 32 || msg.Dst_len == 128
}
