package main

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// connectToBridge makes the host's end of a veth pair a port of the bridge. The bridge is
// created for its first port and deleted with its last one, under its lock.
func (c *config) connectToBridge(ctx context.Context, h *rtnl.Handle, e attachment.VethAttachment) error {
	unlock, err := fileutil.LockParent(ctx, ipam.RunDir(), c.Bridge)
	if err != nil {
		return err
	}
	defer unlock()
	bridge, ours, err := link.EnsureBridge(h, c.Bridge)
	if err != nil {
		return cni.Errorf(cni.CodeParent, "%w", err)
	}
	fault.Point("hostgw.bridge.created")
	if ours { // for both families, whichever the containers have
		if err := errors.Join(link.EnableStrictRPFilter(c.Bridge), link.DisableRA(c.Bridge)); err != nil {
			return err
		}
	}
	if err := link.AddBridgePort(h, e.HostEnd.Index, bridge.Index); err != nil {
		return err
	}
	if err := link.ConfigureHostVeth(h, e.HostEnd.Index, e.Alias); err != nil {
		return err
	}
	if err := link.WaitOperational(h, e.HostEnd.Index, bridge.Index); err != nil {
		return err
	}
	have, err := h.Addrs(bridge.Index)
	if err != nil {
		return err
	}
	for _, a := range e.Addresses {
		if err := c.addGateway(h, bridge, ours, have, a.Prefix, a.Gateway); err != nil {
			return err
		}
	}
	fault.Point("hostgw.bridge.connected")
	return nil
}

// addGateway gives the bridge the gateway of an address. A bridge of another program must have it already, because the gateway may be a
// router on the network of that bridge.
func (c *config) addGateway(h *rtnl.Handle, bridge rtnl.Link, ours bool, have []rtnl.Addr, addr netip.Prefix, gw netip.Addr) error {
	own := netip.PrefixFrom(gw, addr.Bits())
	hasIt := slices.ContainsFunc(have, func(a rtnl.Addr) bool { return a.Prefix == own })
	switch {
	case !gw.IsValid():
		return cni.ConfigErrorf("ipam: has no gateway for %s; on bridge %q it is the address of the bridge itself, so set one", addr.Masked(), c.Bridge)
	case !addr.Contains(gw) || gw == addr.Addr():
		return cni.ConfigErrorf("ipam: gateway %s cannot be that of bridge %q for %s", gw, c.Bridge, addr)
	case !ours && !hasIt:
		return cni.Errorf(cni.CodeParent, "bridge: %q was not created by this plugin, and lacks the gateway of ipam; if it is to have that: ip addr add %s dev %s", c.Bridge, own, c.Bridge)
	}
	if gw.Is4() {
		if err := link.ForwardIPv4(c.Bridge); err != nil {
			return err
		}
	} else {
		if ours {
			if err := link.EnableIPv6(c.Bridge); err != nil {
				return err
			}
			// The source of neighbour solicitations for packets that the host forwards.
			if err := h.AddAddr(bridge.Index, netip.PrefixFrom(link.GatewayAddr(false), 64)); err != nil {
				return err
			}
		}
		if err := link.ForwardIPv6(c.Bridge); err != nil {
			return err
		}
	}
	if hasIt {
		return nil
	}
	return h.AddAddr(bridge.Index, own)
}

// deleteBridges deletes the bridges without a port, also one whose name the configuration had before.
func (c *config) deleteBridges(ctx context.Context, h *rtnl.Handle) {
	if c.Bridge == "" {
		return
	}
	names, err := link.UnusedBridges(h)
	for _, name := range names {
		unlock, lerr := fileutil.LockParent(ctx, ipam.RunDir(), name)
		if lerr == nil {
			lerr = link.DeleteBridge(h, name)
			unlock()
		}
		err = errors.Join(err, lerr)
	}
	if err != nil { // DEL succeeds; the next DEL or GC of the network deletes them
		fmt.Fprintln(os.Stderr, "underlay: bridge:", err)
	}
}
