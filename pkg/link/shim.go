package link

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// The kernel passes no frames between a parent and its macvlan or ipvlan links. The
// host shim is one more link on the parent, in the host's namespace, by which the host
// reaches containers. It does not answer ARP and has no addresses: if two MACs answered
// for the host, its neighbours would cache the wrong one. Instead, both sides know each
// other by permanent neighbour entries.
//
// The way back is the same only with macvlan. What an ipvlan container sends to the
// host arrives on the parent in mode l2, which strict rp_filter drops, and on lo in
// modes l3 and l3s, where the neighbour entries are not used.

// ShimName is the name of the host shim on parent.
func ShimName(parent string) string { return fmt.Sprintf("ulh%x", hash(parent, 4)) }

// shimMAC is the same whenever the shim is created, since containers know the host by
// it, and differs from host to host.
func shimMAC(parent rtnl.Link) net.HardwareAddr {
	return append(net.HardwareAddr{0x02}, hash(parent.Name+" "+parent.MAC.String(), 5)...)
}

// EnsureShim finds or creates the host shim on parent and brings it up. create creates
// links of the kind, "macvlan" or "ipvlan", in the mode and with the flag that the
// containers on parent have.
func EnsureShim(h *rtnl.Handle, parent rtnl.Link, kind string, create func(*rtnl.Handle, Target) (int, error)) (l rtnl.Link, err error) {
	created := 0
	defer func() {
		if err != nil && created != 0 {
			err = errors.Join(err, h.DeleteLink(created))
		}
		if err != nil {
			l, err = rtnl.Link{}, fmt.Errorf("host access: %w", err)
		}
	}()
	if parent.Master != 0 {
		if m, err := h.LinkByIndex(parent.Master); err == nil && m.Kind == "vrf" {
			return l, fmt.Errorf("%q is in VRF %q, for which there is no hostAccess; set guard instead, which also connects containers with their host", parent.Name, m.Name)
		}
	}
	name := ShimName(parent.Name)
	l, err = h.LinkByName(name)
	if errors.Is(err, rtnl.ErrNotFound) {
		t := Target{Name: name, NetnsFd: -1, Parent: parent.Index}
		if kind == "macvlan" { // an ipvlan has its parent's
			t.MAC = shimMAC(parent)
		}
		created, err = create(h, t)
		if err == nil || errors.Is(err, ErrExists) {
			l, err = h.LinkByName(name)
		}
	}
	switch {
	case err != nil:
	case l.Alias == SharedAlias && l.Kind != kind && l.IsOn(parent):
		err = ErrBusy
	case l.Kind != kind || !l.IsOn(parent):
		err = fmt.Errorf("interface %q: %w, and it is no %s link on %q", name, ErrExists, kind, parent.Name)
	case !l.Up || l.Alias != SharedAlias || !l.NoARP:
		if err = configureShim(h, l); err == nil {
			l, err = h.LinkByIndex(l.Index)
		}
	}
	return l, err
}

func configureShim(h *rtnl.Handle, l rtnl.Link) error {
	if err := errors.Join(disableLinkLocal(h, l.Index), DisableRA(l.Name)); err != nil {
		return err
	}
	// The host's default may be off. A link with an MTU below 1280 has no IPv6.
	if err := EnableIPv6(l.Name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	disableARP := func() error {
		if err := h.Set(l.Index, (*netlink.Handle).LinkSetARPOff); err != nil {
			return fmt.Errorf("switch ARP off on link %d: %w", l.Index, err)
		}
		return nil
	}
	if err := disableARP(); err != nil { // before it is up, so that it never answers
		return err
	}
	if err := h.SetUp(l.Index, SharedAlias, nil); err != nil || !isIpvlan(l) {
		return err
	}
	// An ipvlan in mode l2 switches ARP on when it goes up. What it answers until here
	// does no harm, since its MAC is the parent's.
	return disableARP()
}

// DeleteShim deletes the host shim on the parent of that name, with all routes and
// neighbours by it, also one that a killed process has left unfinished.
func DeleteShim(h *rtnl.Handle, parent string) error {
	if err := deleteIf(h, ShimName(parent), IsShared); err != nil {
		return fmt.Errorf("host access: %w", err)
	}
	return nil
}

// AddContainerRoute lets the host reach a container by the shim; host is the address by which the container reaches the host.
func AddContainerRoute(h *rtnl.Handle, shim rtnl.Link, container, host netip.Addr, mac net.HardwareAddr) error {
	err := h.SetNeigh(shim.Index, container, mac)
	for _, r := range RoutesTo(shim.Index, container, host) {
		if err == nil {
			err = h.ReplaceRoute(r)
		}
	}
	if err != nil {
		return fmt.Errorf("host access: %w", err)
	}
	return nil
}

// DeleteContainerRoute undoes AddContainerRoute.
func DeleteContainerRoute(h *rtnl.Handle, shim rtnl.Link, container netip.Addr) error {
	r := rtnl.Route{Dst: netip.PrefixFrom(container, container.BitLen()), Index: shim.Index}
	return errors.Join(h.DeleteRoute(r), h.DeleteRoute(r), h.DeleteNeigh(shim.Index, container)) // IPv4 has two; see RoutesTo
}

// LastResortMetric is the metric of routes that are used only if there is no other.
const LastResortMetric = 1 << 20

// RoutesTo are the host's routes to a container by a link. host is the address by which the container reaches the host; the zero value
// means none. It is the source address of the route. When an address is deleted, the kernel deletes the IPv4 routes that have it as their
// source. So there is a second route without a source and with a higher metric. IPv6 routes only lose their source.
func RoutesTo(index int, container, host netip.Addr) []rtnl.Route {
	behind := routeTo(index, container)
	first := behind
	first.Metric, first.Src = 0, host
	switch {
	case !host.IsValid():
		return []rtnl.Route{behind}
	case container.Is6():
		return []rtnl.Route{first}
	}
	return []rtnl.Route{first, behind}
}

// routeTo is the route to a container that has no source.
func routeTo(index int, container netip.Addr) rtnl.Route {
	r := rtnl.Route{Dst: netip.PrefixFrom(container, container.BitLen()), Index: index}
	if container.Is4() {
		r.Metric = LastResortMetric
	}
	return r
}

// EnsureRouteTo adds the one of RoutesTo that has no source, unless it is there, and
// reports whether it was missing.
func EnsureRouteTo(h *rtnl.Handle, index int, container netip.Addr) (missing bool, err error) {
	err = h.InsertRoute(routeTo(index, container))
	if errors.Is(err, rtnl.ErrRouteExists) {
		return false, nil
	}
	return err == nil, err
}

// HostAddr chooses the address by which a container reaches the host: an address of the parent in the subnet of the container, or else the
// first global address of the family. Addresses that expire, such as IPv6 privacy addresses, are used only if there is no other. The kernel
// refuses routes whose source is not usable.
func HostAddr(parent []rtnl.Addr, container netip.Addr) (host netip.Addr, ok bool) {
	best := 0
	for _, a := range parent {
		rank := 0
		switch {
		case !a.Usable():
			continue
		case a.Contains(container):
			rank = 4
		case a.Addr().Is4() == container.Is4() && !a.Addr().IsLinkLocalUnicast():
			rank = 2
		}
		if a.Temporary() {
			rank--
		}
		if rank > best {
			host, best = a.Addr(), rank
		}
	}
	return host, best > 0
}
