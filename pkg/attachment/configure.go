package attachment

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// bringUpAndProbe brings the link up and sends the first probe.
func (a *attempt) bringUpAndProbe() error {
	// The prober must be opened in the namespace of the interface on which replies arrive.
	onParent := a.needsProber() && a.linkType.repliesOnParent()
	if onParent && !a.LinkInContainer {
		if err := a.openProberOnParent(); err != nil {
			return err
		}
	}
	return a.containerNS.Do(func() error { // sysctls and packet sockets belong to the thread's namespace
		if onParent && a.LinkInContainer {
			if err := a.openProberOnParent(); err != nil {
				return err
			}
		}
		if err := a.bringUp(); err != nil || !a.needsProber() {
			return err
		}
		return a.probeFromLink()
	})
}

// bringUp brings the link up, from a thread in the container's namespace. Before that, it sets IPv6 up, so that the link never accepts an
// unwanted router advertisement.
func (a *attempt) bringUp() error {
	hasIPv6 := slices.ContainsFunc(a.linkAddrs, func(p netip.Prefix) bool { return p.Addr().Is6() })
	if mtu := a.linkMTU(); (hasIPv6 || a.AcceptRA) && mtu < MinMTUIPv6 {
		return cni.ConfigErrorf("mtu: %d is less than the %d that IPv6 needs", mtu, MinMTUIPv6)
	}
	if err := a.setIPv6(hasIPv6); err != nil {
		return err
	}
	if err := a.setLinkUp(); err != nil || a.guardedEnd == 0 {
		return err
	}
	// The host end came up first. It would drop the replies to probes and to DHCP.
	return link.WaitOperational(a.parentNL, a.guardedEnd)
}

// setIPv6 enables IPv6 on the link if it is needed. A link that has or gets addresses of IPAM
// ignores router advertisements, unless acceptRA is set.
func (a *attempt) setIPv6(needed bool) error {
	acceptRA := "0"
	switch {
	case a.AcceptRA:
		needed, acceptRA = true, "2" // also if the container forwards packets
	case len(a.linkAddrs) == 0 && a.ipamType == "":
		return nil
	}
	name := a.req.IfName
	keys := [][2]string{{name + "/accept_ra", acceptRA}}
	if a.AcceptRA && a.Guard && !slices.ContainsFunc(a.allowed, func(p netip.Prefix) bool { return p.Addr().Is6() }) {
		// Only routes: the kernel prefers an address by SLAAC as the source, and guard would drop its packets.
		keys = append(keys, [2]string{name + "/autoconf", "0"})
	}
	if needed { // the container reaches its own addresses by lo
		keys = append(keys, [2]string{"lo/disable_ipv6", "0"}, [2]string{name + "/disable_ipv6", "0"}, [2]string{name + "/keep_addr_on_down", "1"})
	}
	for _, kv := range keys {
		err := link.SetSysctl("net/ipv6/conf/"+kv[0], kv[1])
		if err == nil || errors.Is(err, fs.ErrNotExist) && !needed {
			continue
		}
		if _, gone := a.containerNL.LinkByIndex(a.index); gone != nil {
			return cni.Errorf(cni.CodeLink, "%s was deleted while it was being configured, perhaps with its parent: %w", a.req.IfName, gone)
		}
		if errors.Is(err, fs.ErrNotExist) {
			return noIPv6(err)
		}
		return err
	}
	if !a.AcceptRA {
		return nil
	}
	// Accept Route Information Options, too (RFC 4191). Some kernels do not support them.
	err := link.SetSysctl("net/ipv6/conf/"+name+"/accept_ra_rt_info_max_plen", "64")
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

func noIPv6(reason error) error {
	return cni.ConfigErrorf("ipam: %w; remove the IPv6 ranges and acceptRA, or enable IPv6 in the kernel", reason)
}

// setLinkUp sends the request that brings the link up, with its alias and MAC.
func (a *attempt) setLinkUp() error {
	if a.announces { // with this, the kernel also announces a later change of the MAC, such as by the plugin tuning
		_ = link.EnableARPNotify(a.containerNL, a.index)
	}
	alias := ledger.Alias(a.id, a.allocation.Record.Tenant, a.allocation.Record.Shared)
	mac := a.linkMAC
	if a.linkType.inheritsMAC() { // an ipvlan link refuses even the MAC that it has
		mac = a.requestedMAC
	}
	err := retryWhile(rtnl.ErrMACInUse, func() error { return a.containerNL.SetUp(a.index, alias, mac) })
	if err != nil || !a.linkType.inheritsMAC() {
		return a.explainMACInUse(err)
	}
	l, err := a.containerNL.LinkByIndex(a.index)
	a.linkMAC = l.MAC
	return err
}

// explainMACInUse turns rtnl.ErrMACInUse into the error that the ADD reports. It returns any other error unchanged.
func (a *attempt) explainMACInUse(err error) error {
	switch {
	case !errors.Is(err, rtnl.ErrMACInUse):
		return err
	case a.requestedMAC == nil && a.allocated != nil && a.usesPool():
		// The MAC is derived from this address. So the other link probably has the address too, without a record in the ledger.
		reason := fmt.Sprintf("a link on %q has the MAC %s, which is derived from this address", a.lower.Name, a.linkMAC)
		return a.usedByLink(a.linkAddrs[0].Addr(), reason)
	}
	return cni.Errorf(cni.CodeLink, "mac: %s: %w", a.linkMAC, err)
}

// usedByLink returns the error for an address that an unknown link on the parent has. A requested address is not quarantined: the link
// is probably that of the previous container, whose namespace the kernel has yet to delete.
func (a *attempt) usedByLink(addr netip.Addr, reason string) error {
	if len(a.ips) > 0 {
		return cni.Errorf(types.ErrTryAgainLater, "address %s is in use on this host: %s", addr, reason)
	}
	return &conflictError{[]ipam.Conflict{{Address: addr, Reason: reason}}}
}

// retryWhile calls try until it no longer returns reason, for at most ten seconds. The kernel frees the MACs and addresses of a deleted
// namespace with a delay, which can be many seconds under load. Each try takes a lock that the kernel needs for that (RTNL), so the pauses
// become longer.
func retryWhile(reason error, try func() error) error {
	end := time.Now().Add(10 * time.Second)
	for pause := 5 * time.Millisecond; ; pause = min(2*pause, 250*time.Millisecond) {
		if err := try(); !errors.Is(err, reason) || time.Now().After(end) {
			return err
		}
		time.Sleep(pause)
	}
}

// configure adds addresses, neighbours and routes in the container.
func (a *attempt) configure(ctx context.Context, hostAddrOf map[netip.Prefix]netip.Addr) error {
	if len(a.linkAddrs) == 0 {
		return nil
	}
	// Check before the addresses are added: afterwards the kernel of this host replies to
	// probes for them.
	if err := a.checkConflicts(ctx); err != nil {
		return err
	}
	if a.prober != nil {
		a.prober.SetAssigned()
	}
	for _, p := range a.linkAddrs {
		err := retryWhile(rtnl.ErrAddrInUse, func() error { return a.containerNL.AddAddr(a.index, p) })
		if errors.Is(err, rtnl.ErrAddrInUse) {
			return a.usedByLink(p.Addr(), fmt.Sprintf("another link on %q has it", a.lower.Name))
		}
		if err != nil {
			return err
		}
	}
	if err := a.limitLifetime(); err != nil {
		return err
	}
	fault.Point("attachment.addressed")
	if err := a.linkType.addGateways(a); err != nil {
		return err
	}
	if err := a.addRoutes(ctx); err != nil {
		return err
	}
	var shimMAC net.HardwareAddr
	if a.linkType.isOnLAN() {
		shimMAC = a.shim.MAC
	}
	if err := ConnectContainerToHost(a.containerNL, a.index, hostAddrOf, shimMAC); err != nil {
		return err
	}
	return a.addServiceRoutes(ctx, hostAddrOf)
}
