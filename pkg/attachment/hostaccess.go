package attachment

import (
	"bytes"
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// addressesToExclude returns the addresses that the host (with linkInContainer, the container) has on hostInterface
// and, with hostAccess, on the parent. Conflict detection would miss them, because a machine does not reply to its
// own probes. If there is no parent, as for a routed hostgw on a host without a default route, it returns all
// addresses of the host.
func (a *attempt) addressesToExclude() ([]netip.Addr, error) {
	on, err := a.linkType.hostInterface(a)
	if errors.Is(err, rtnl.ErrNotFound) {
		if !a.needsHostAccess() {
			return nil, nil // it does not exist yet, so it has no address
		}
		on, err = a.parent.Link, nil
	}
	if err != nil {
		return nil, err
	}
	list, err := hostAddrsOn(a.parentNL, on, a.parent.Link, a.needsHostAccess())
	out := make([]netip.Addr, len(list))
	for i, p := range list {
		out[i] = p.Addr()
	}
	return out, err
}

// hostAddrsOn returns the host's addresses on lower and, with hostAccess, also those on
// parent: a VLAN sub-interface that is created on demand has none, and the host accepts
// packets to any of its addresses. If lower is the zero value, it returns all addresses of
// the host.
func hostAddrsOn(h *rtnl.Handle, lower, parent rtnl.Link, hostAccess bool) ([]rtnl.Addr, error) {
	hostAddrs, err := h.Addrs(lower.Index)
	if errors.Is(err, rtnl.ErrNotFound) && lower.Index != parent.Index {
		err = nil // its last user was released, which deleted it
	}
	if err != nil || !hostAccess || lower.Index == parent.Index {
		return hostAddrs, err
	}
	more, err := h.Addrs(parent.Index)
	return append(hostAddrs, more...), err
}

// chooseHostAddresses returns, for each address of the container, the host address by which it
// reaches the host. Address families without a host address are left out.
func (a *attempt) chooseHostAddresses() (map[netip.Prefix]netip.Addr, error) {
	if !a.needsHostAccess() || a.Guard && a.ipamType == "" { // then the container finds its addresses and the host itself
		return nil, nil
	}
	hostAddrs, err := hostAddrsOn(a.parentNL, a.lower, a.parent.Link, true)
	if err != nil {
		return nil, err
	}
	chosen := make(map[netip.Prefix]netip.Addr)
	for _, p := range a.linkAddrs {
		if host, ok := link.HostAddr(hostAddrs, p.Addr()); ok {
			chosen[p] = host
		}
	}
	if len(chosen) == 0 {
		return nil, cni.Errorf(types.ErrTryAgainLater, "%s: the host has no address on %q of the container's address family; add one: ip addr add ADDRESS/LENGTH dev %[2]s, or remove %[1]s",
			a.hostAccessKey(), a.parent.Name)
	}
	return chosen, nil
}

// syncShim syncs the routes of the host shim with the ledger. This creates the routes by which
// the host reaches this container.
func (a *attempt) syncShim(ctx context.Context, hostAddrOf map[netip.Prefix]netip.Addr) error {
	if !a.usesShim() {
		return nil
	}
	unlock, err := fileutil.LockParent(ctx, a.client.RunDir(), a.parent.Name)
	if err != nil {
		return err
	}
	defer unlock()
	if err := a.checkHostRoutes(ctx); err != nil {
		return err
	}
	hostAddrs, err := hostAddrsOn(a.parentNL, a.lower, a.parent.Link, true)
	if err != nil {
		return err
	}
	_, users, err := a.client.SharedLinkUsers(ctx, a.shared, 0)
	if err != nil {
		return err
	}
	// The ledger does not have the addresses of this attachment if another IPAM plugin allocated them.
	this := ipam.AttachmentRecord{MAC: a.linkMAC.String(), Shared: a.shared}
	for p := range hostAddrOf {
		this.Addresses = append(this.Addresses, p.Addr())
	}
	return SyncShimRoutes(a.parentNL, a.shim, hostAddrs, append(users, this))
}

// checkHostRoutes fails if the host already reaches a container of another tenant at the same address by a host
// shim: it would send the packets of both to one of them. Each ADD checks this after its own attachment is in the ledger.
func (a *attempt) checkHostRoutes(ctx context.Context) error {
	for _, p := range a.linkAddrs {
		others, err := a.client.AttachmentsAt(ctx, p.Addr())
		if err != nil {
			return err
		}
		for _, r := range others {
			if !r.Shared.HostAccess || r.Attachment == a.id {
				continue
			}
			if h, _, err := ledger.OpenLink(r); err == nil { // else the container is gone, and its route is replaced
				h.Close()
				return cni.Errorf(types.ErrTryAgainLater, "%s: the host reaches %s at the address %s already; give the pools of the two tenants different addresses",
					a.hostAccessKey(), r.Attachment, p.Addr())
			}
		}
	}
	return nil
}

// SyncShimRoutes adds the missing routes and neighbour entries for the users of a host
// shim, and removes those of former users. hostAddrs are the addresses at which containers
// reach the host.
//
// Routes can be missing because the kernel deletes an IPv4 route when its source address is removed. Those of former users can be left
// because a process was killed.
func SyncShimRoutes(h *rtnl.Handle, shim rtnl.Link, hostAddrs []rtnl.Addr, users []ipam.AttachmentRecord) error {
	routes, err := h.Routes(shim.Index)
	if err != nil {
		return err
	}
	neighs, err := h.PermanentNeighs(shim.Index)
	if err != nil {
		return err
	}
	desired := make(map[netip.Addr]net.HardwareAddr)
	for _, u := range users {
		mac := shim.MAC // like the shim, an ipvlan has the MAC of the parent, which may have changed since the ADD
		if hasOwnMAC(u.Shared) {
			if mac, err = net.ParseMAC(u.MAC); err != nil {
				continue
			}
		}
		for _, addr := range u.Addresses {
			desired[addr] = mac
		}
		// If another IPAM plugin allocated the addresses, the ledger does not have them. Then
		// keep the neighbour entries with this user's MAC.
		for _, n := range neighs {
			if hasOwnMAC(u.Shared) && bytes.Equal(n.LLAddr, mac) {
				desired[n.Dst] = mac
			}
		}
	}
	hasRoute, hasNeigh := make(map[netip.Addr]bool), make(map[netip.Addr]bool)
	for _, r := range routes {
		// Keep a route as long as the host has its source address, even if link.HostAddr would now choose a different one.
		if slices.ContainsFunc(hostAddrs, func(a rtnl.Addr) bool { return a.Addr() == r.Src }) {
			hasRoute[r.Dst.Addr()] = true
		}
	}
	var errs []error
	for _, n := range neighs {
		hasNeigh[n.Dst] = bytes.Equal(n.LLAddr, desired[n.Dst])
		if desired[n.Dst] == nil {
			errs = append(errs, link.DeleteContainerRoute(h, shim, n.Dst))
		}
	}
	for addr, mac := range desired {
		if host, ok := link.HostAddr(hostAddrs, addr); ok && (!hasRoute[addr] || !hasNeigh[addr]) {
			errs = append(errs, link.AddContainerRoute(h, shim, addr, host, mac))
		}
	}
	return errors.Join(errs...)
}

// ConnectContainerToHost adds in the container, for each host address in hostAddrOf, a route if the
// address is outside of the container's subnet, and a permanent neighbour entry with shimMAC. h is
// a handle on the container's namespace. hostAddrOf maps each address of the container, with the
// prefix length of its subnet, to the host address by which it reaches the host. shimMAC is nil if
// no neighbour entries are needed: for a layer 3 link, and with guard, where the container finds
// the host by ARP or neighbour discovery.
func ConnectContainerToHost(h *rtnl.Handle, index int, hostAddrOf map[netip.Prefix]netip.Addr, shimMAC net.HardwareAddr) error {
	for p, host := range hostAddrOf {
		if !p.Masked().Contains(host) {
			if err := h.AddRoute(rtnl.Route{Index: index, Dst: netip.PrefixFrom(host, host.BitLen())}); err != nil {
				return err
			}
		}
		if shimMAC == nil {
			continue
		}
		if err := h.SetNeigh(index, host, shimMAC); err != nil {
			return err
		}
	}
	return nil
}
