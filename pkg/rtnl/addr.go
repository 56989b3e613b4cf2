package rtnl

import (
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// ErrAddrInUse is returned if another ipvlan link of the same parent has the
// address.
var ErrAddrInUse = errors.New("another ipvlan link on the parent has it")

// Addr is an address of a link, with the length of its subnet.
type Addr struct {
	netip.Prefix
	Index int    // of the link
	Flags uint32 // unix.IFA_F_...
	Scope uint8  // unix.RT_SCOPE_...
}

// DADFailed reports whether the kernel has found that another host has the address.
func (a Addr) DADFailed() bool { return a.Flags&unix.IFA_F_DADFAILED != 0 }

// Usable reports whether the kernel accepts the address as a source: no other host has it, as far as duplicate address detection has found.
// Until that ends, only an optimistic address (RFC 4429) is usable.
func (a Addr) Usable() bool {
	return !a.DADFailed() && a.Flags&(unix.IFA_F_TENTATIVE|unix.IFA_F_OPTIMISTIC) != unix.IFA_F_TENTATIVE
}

// Temporary reports whether the address is a temporary one or deprecated, so that
// other hosts should not rely on it.
func (a Addr) Temporary() bool {
	temporary := uint32(unix.IFA_F_DEPRECATED)
	if a.Addr().Is6() {
		temporary |= unix.IFA_F_TEMPORARY // with IPv4 the same bit means "secondary"
	}
	return a.Flags&temporary != 0
}

// Addrs lists the addresses of a link, or of all links if index is 0. The error
// wraps ErrNotFound if there is no such link.
//
// The library's AddrList reads the addresses of all links. kube-proxy in mode IPVS gives the host one for each Service:
// with 10,000 of them, each ADD would take 50 ms longer.
func (h *Handle) Addrs(index int) ([]Addr, error) {
	req := nl.NewNetlinkRequest(unix.RTM_GETADDR, unix.NLM_F_DUMP)
	msg := nl.NewIfAddrmsg(unix.AF_UNSPEC)
	msg.Index = uint32(index)
	req.AddData(msg)
	payloads, err := h.query(req)
	if errors.Is(err, unix.ENODEV) {
		err = ErrNotFound
	}
	var out []Addr
	for i := 0; i < len(payloads) && err == nil; i++ {
		var a Addr
		a, err = parseAddr(payloads[i])
		if a.IsValid() && (index == 0 || a.Index == index) { // older kernels do not filter
			out = append(out, a)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("list addresses of link %d: %w", index, err)
	}
	return out, nil
}

// LinkLocal returns the IPv6 link-local address that the kernel derives from a MAC (RFC 4291, appendix A).
func LinkLocal(m [6]byte) netip.Addr {
	return netip.AddrFrom16([16]byte{0xfe, 0x80, 8: m[0] ^ 2, m[1], m[2], 0xff, 0xfe, m[3], m[4], m[5]})
}

// AddAddr adds an address to a link, unless it is there. IPv6 addresses are added
// without duplicate address detection: IPAM owns them, and the caller has probed
// for them. The error wraps ErrAddrInUse if that is the reason.
func (h *Handle) AddAddr(index int, p netip.Prefix) error {
	addr := &netlink.Addr{IPNet: toIPNet(p)}
	if p.Addr().Is6() {
		addr.Flags = unix.IFA_F_NODAD
	}
	err := h.Do(func(n *netlink.Handle) error { return n.AddrAdd(ByIndex(index), addr) })
	switch {
	case errors.Is(err, unix.EADDRINUSE):
		err = ErrAddrInUse
	case errors.Is(err, unix.EEXIST):
		err = nil
	}
	if err != nil {
		return fmt.Errorf("add address %s: %w", p, err)
	}
	return nil
}

// SetAddrLifetime adds an IPv4 address unless it is there, and has the kernel delete it at end, to the second.
func (h *Handle) SetAddrLifetime(index int, p netip.Prefix, end time.Time) error {
	seconds := max(1, int(time.Until(end)/time.Second))
	addr := &netlink.Addr{IPNet: toIPNet(p), ValidLft: seconds, PreferedLft: seconds}
	if err := h.Do(func(n *netlink.Handle) error { return n.AddrReplace(ByIndex(index), addr) }); err != nil {
		return fmt.Errorf("set the lifetime of address %s: %w", p, err)
	}
	return nil
}

// DeleteAddr deletes an address from a link, if it is there.
func (h *Handle) DeleteAddr(index int, p netip.Prefix) error {
	err := h.Do(func(n *netlink.Handle) error { return n.AddrDel(ByIndex(index), &netlink.Addr{IPNet: toIPNet(p)}) })
	if ignoreMissing(err) != nil {
		return fmt.Errorf("delete address %s: %w", p, err)
	}
	return nil
}

// parseAddr reads RTM_NEWADDR (linux/if_addr.h).
func parseAddr(b []byte) (a Addr, err error) {
	msg := nl.DeserializeIfAddrmsg(b)
	a.Index, a.Flags, a.Scope = int(msg.Index), uint32(msg.Flags), msg.Scope
	// IFA_ADDRESS is the other end of a point-to-point link if there is an IFA_LOCAL.
	// IPv6 sends only IFA_ADDRESS for other links.
	var local, address netip.Addr
	attrs, err := nl.ParseRouteAttr(b[unix.SizeofIfAddrmsg:])
	for _, attr := range attrs {
		switch attr.Attr.Type {
		case unix.IFA_LOCAL:
			local = toAddr(attr.Value)
		case unix.IFA_ADDRESS:
			address = toAddr(attr.Value)
		case unix.IFA_FLAGS:
			a.Flags = nl.NativeEndian().Uint32(attr.Value)
		}
	}
	if !local.IsValid() {
		local = address
	}
	a.Prefix = netip.PrefixFrom(local, int(msg.Prefixlen))
	return a, err
}
