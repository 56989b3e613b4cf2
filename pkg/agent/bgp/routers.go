package bgp

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"time"

	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// keepGone is how long a router keeps its session after it has ceased to be a default gateway, or the router of an interface. Network
// managers delete default routes for a moment.
const keepGone = 10 * time.Second

// missing is a configured router that this host cannot connect to.
type missing struct {
	config.BGPRouter
	Reason string
}

// findPeers returns the routers as this host reaches them now. known are the peers of the last call: while routes or addresses of the host
// are replaced, their sessions go on.
func findPeers(h *rtnl.Handle, conf config.BGP, known []peer) (peers []peer, unreachable []missing) {
	add := func(more []peer) {
		for _, p := range more {
			if !slices.ContainsFunc(peers, func(o peer) bool { return o.Address == p.Address }) {
				peers = append(peers, p)
			}
		}
	}
	var gone []peer
	for i, r := range conf.Routers {
		old := slices.DeleteFunc(slices.Clone(known), func(p peer) bool { return p.conf != i })
		found, err := findRouter(h, r, old)
		password, perr := r.Password()
		if perr != nil {
			found, err = nil, perr
		}
		if err != nil && (len(found) > 0 || len(old) == 0) {
			unreachable = append(unreachable, missing{r, err.Error()})
		}
		if err != nil && len(found) == 0 {
			add(old)
			continue
		}
		for n := range found {
			p := &found[n]
			p.AS, p.Password, p.TTLSecurity, p.BFD, p.conf = r.AS, password, r.TTLSecurity, conf.BFD, i
		}
		add(found)
		for _, p := range old {
			if p.gone.IsZero() {
				p.gone = time.Now()
			}
			if time.Since(p.gone) < keepGone {
				gone = append(gone, p)
			}
		}
	}
	add(gone) // without those that were found
	return peers, unreachable
}

// findRouter returns the peers of an element of spec.peers. The error says why one is missing; there may be others.
func findRouter(h *rtnl.Handle, r config.BGPRouter, old []peer) (peers []peer, err error) {
	addrs := []netip.Addr{r.Address}
	switch {
	case r.Interface != "":
		addrs, err = linkLocalRouter(h, r.Interface, old)
	case !r.Address.IsValid():
		addrs, err = gateways(h)
	}
	if err != nil {
		return nil, err
	}
	for _, a := range addrs {
		p, perr := newPeer(h, a, old)
		if perr != nil {
			err = cmp.Or(err, perr)
			continue
		}
		peers = append(peers, p)
	}
	return peers, err
}

// gateways returns the next hops of the default routes with the lowest metric: those of IPv4 or, if there are none, those of IPv6.
func gateways(h *rtnl.Handle) (addrs []netip.Addr, err error) {
	for _, is4 := range []bool{true, false} {
		routes, err := h.DefaultRoutes(is4)
		if err != nil {
			return nil, err
		}
		for _, r := range routes {
			if r.Metric != routes[0].Metric || !r.Via.IsValid() {
				continue
			}
			a := r.Via
			if a.Is6() && a.IsLinkLocalUnicast() {
				l, err := h.LinkByIndex(r.Index)
				if err != nil {
					return nil, err
				}
				a = a.WithZone(l.Name)
			}
			addrs = append(addrs, a)
		}
		if len(addrs) > 0 {
			return addrs, nil
		}
	}
	return nil, errors.New(`there is no default route with a gateway; add it, or set "address" of the router in the BGPConfiguration`)
}

// linkLocalRouter returns the link-local address of the router on an interface.
func linkLocalRouter(h *rtnl.Handle, name string, old []peer) (addrs []netip.Addr, err error) {
	l, err := h.LinkByName(name)
	if errors.Is(err, rtnl.ErrNotFound) {
		return nil, fmt.Errorf("there is no interface %q", name)
	}
	if err != nil {
		return nil, err
	}
	all, err := h.Neighs(l.Index)
	if err != nil {
		return nil, err
	}
	var others []netip.Addr // that do not say whether they are routers
	for _, n := range all {
		switch {
		case !n.Dst.Is6() || !n.Dst.IsLinkLocalUnicast() || n.State&unix.NUD_FAILED != 0:
		case n.Flags&unix.NTF_ROUTER != 0:
			addrs = append(addrs, n.Dst.WithZone(l.Name))
		default:
			others = append(others, n.Dst.WithZone(l.Name))
		}
	}
	if len(addrs) == 0 {
		addrs = others
	}
	for _, p := range old {
		if slices.Contains(addrs, p.Address) {
			return []netip.Addr{p.Address}, nil
		}
	}
	switch len(addrs) {
	case 0:
		return nil, fmt.Errorf("no router answers on %s; check the link, and that the router forwards IPv6", l.Name)
	case 1:
		return addrs, nil
	}
	return nil, fmt.Errorf(`there are %d routers on %s, and "interface" is for a link with one; set "address" of each in the BGPConfiguration, to one that is not link-local`, len(addrs), l.Name)
}

// advertiseAndPing makes this host known to the routers on a link by a router advertisement, without which FRR finds no unnumbered
// neighbor, and the routers to the kernel by a ping. The lifetime of 0 says that the host is no default router.
func advertiseAndPing(link int) (err error) {
	conn, err := icmp.ListenPacket("ip6:ipv6-icmp", "::")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, conn.Close()) }()
	if err := conn.IPv6PacketConn().SetMulticastHopLimit(255); err != nil { // RFC 4861, section 6.1.2
		return err
	}
	for to, m := range map[string]icmp.Message{
		"ff02::1": {Type: ipv6.ICMPTypeRouterAdvertisement, Body: &icmp.RawBody{Data: make([]byte, 12)}},
		"ff02::2": {Type: ipv6.ICMPTypeEchoRequest, Body: &icmp.Echo{}},
	} {
		b, err := m.Marshal(nil)
		if err == nil {
			_, err = conn.WriteTo(b, &net.IPAddr{IP: net.ParseIP(to), Zone: strconv.Itoa(link)}) // package net does not know alternative names
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// newPeer finds out how this host reaches a router.
func newPeer(h *rtnl.Handle, a netip.Addr, old []peer) (p peer, err error) {
	p = peer{Address: a, OnLink: true}
	var l rtnl.Link
	if a.Zone() != "" {
		l, err = h.LinkByName(a.Zone())
	} else {
		var path rtnl.Path
		path, err = h.RouteGet(a, netip.Addr{}, 0)
		l, p.OnLink = path.Link, path.Connected
		switch {
		case errors.Is(err, unix.EINVAL), errors.Is(err, unix.EACCES):
			return p, fmt.Errorf("the route to %s is of type blackhole or prohibit; see: ip route get %s", a, a)
		case err != nil:
		case path.Local:
			return p, fmt.Errorf("%s is an address of this host", a)
		case l.Name == "":
			return p, fmt.Errorf("there is no route to %s", a)
		}
	}
	if err != nil {
		return p, err
	}
	p.Interface = l.Name
	addrs, err := h.Addrs(l.Index)
	p.NextHop = nextHop(addrs, !a.Is4())
	if a.Zone() != "" && err == nil {
		p.Source, err = source(l.Name, addrs, old)
	}
	return p, err
}

// source returns this host's link-local address on an interface: that of the session before, as long as it is there.
func source(interfaceName string, addrs []rtnl.Addr, old []peer) (netip.Addr, error) {
	var own []netip.Addr
	for _, a := range addrs {
		if a.Addr().Is6() && a.Addr().IsLinkLocalUnicast() && a.Usable() {
			own = append(own, a.Addr().WithZone(interfaceName))
		}
	}
	for _, p := range old {
		if slices.Contains(own, p.Source) {
			return p.Source, nil
		}
	}
	if len(own) == 0 {
		return netip.Addr{}, fmt.Errorf("%s has no link-local address", interfaceName)
	}
	return own[0], nil
}

// nextHop returns the address of an interface that other hosts should send to, of one family. A /32 or /128 is the last choice: it may be a
// virtual IP (VRRP).
func nextHop(addrs []rtnl.Addr, is4 bool) netip.Addr {
	addrs = slices.DeleteFunc(slices.Clone(addrs), func(a rtnl.Addr) bool {
		return a.Addr().Is4() != is4 || a.Scope != unix.RT_SCOPE_UNIVERSE || a.Temporary() || !a.Usable()
	})
	if len(addrs) == 0 {
		return netip.Addr{}
	}
	single := func(a rtnl.Addr) int {
		if a.IsSingleIP() {
			return 1
		}
		return 0
	}
	return slices.MinFunc(addrs, func(a, b rtnl.Addr) int {
		return cmp.Or(single(a)-single(b), a.Addr().Compare(b.Addr()))
	}).Addr()
}
