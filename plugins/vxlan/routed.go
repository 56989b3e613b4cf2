package main

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// addRouted waits until the agent has connected the network, and lowers the MTU of the interface to what VXLAN leaves.
func (c *config) addRouted(ctx context.Context, req *cni.Request) (prev *current.Result, err error) {
	prev, err = c.PrevResult()
	if err != nil {
		return nil, err
	}
	if prev == nil {
		return nil, cni.ConfigErrorf("prevResult: is missing: in mode routed vxlan comes after the plugin that creates the interface; put hostgw, bridge or ptp before it")
	}
	if err := c.checkInterface(prev, req); err != nil {
		return nil, err
	}
	n, err := client.Host().WaitNetwork(ctx, c.network(), false)
	if err != nil {
		return nil, err
	}
	mtu, err := c.routedMTU(n)
	if err != nil {
		return nil, err
	}
	if err := lowerMTU(prev, req, mtu); err != nil {
		return nil, err
	}
	// From now on the agent keeps the MTU at that of the network's device, unless one of the two plugins has the key mtu.
	return prev, client.Host().UpdateDerived(ctx, c.AttachmentID(req), func(r *ipam.AttachmentRecord) {
		if d := &r.Derived; c.MTU != 0 {
			d.MTUOf = ""
		} else if d.MTUOf != "" {
			d.MTUOf, d.MTU = vxlan.AltName(c.network()), min(d.MTU, mtu)
		}
	})
}

// checkInterface refuses an interface whose packets do not pass the host's routes.
func (c *config) checkInterface(prev *current.Result, req *cni.Request) error {
	if interfaceOf(prev, req) == nil {
		return cni.ConfigErrorf("prevResult: has no interface %q in %q; put the plugin that creates it before vxlan", req.IfName, req.Netns)
	}
	return attachment.WithNetns(req, func(h *rtnl.Handle) error {
		l, err := h.LinkByName(req.IfName)
		switch {
		case err != nil:
			return cni.Errorf(cni.CodeLink, "prevResult: %w", err)
		case l.Kind == "ipvlan" && l.Mode != link.ModeL2:
			return cni.ConfigErrorf("mode: routed: %q is an ipvlan link in mode %s, whose packets leave by its parent, whatever routes the host has; put hostgw, bridge or ptp before vxlan", l.Name, l.Mode)
		case slices.Contains([]string{"ipvlan", "macvlan", "ipvtap", "macvtap"}, l.Kind):
			return cni.ConfigErrorf("mode: routed: %q is a %s link, whose packets do not pass the host's routes; put hostgw, bridge or ptp before vxlan", l.Name, l.Kind)
		}
		return nil
	})
}

// interfaceOf returns the attachment's interface in a result.
func interfaceOf(prev *current.Result, req *cni.Request) *current.Interface {
	for _, i := range prev.Interfaces {
		if i.Name == req.IfName && i.Sandbox != "" {
			return i
		}
	}
	return nil
}

// routedMTU returns the MTU of the interface, after comparing the configuration with the
// network's device, which the agent created.
func (c *config) routedMTU(n ipam.NetworkState) (int, error) {
	d, found, err := vxlan.FindNetwork(nil, c.network())
	switch {
	case err != nil:
		return 0, err
	case !found && n.VNI == 0:
		return 0, cni.ConfigErrorf("network: %q connects its nodes without VXLAN; leave out the plugin vxlan", c.network())
	case !found:
		return 0, cni.Errorf(types.ErrTryAgainLater, "network: %q has no VXLAN device on this node; see: underlayctl get networks", c.network())
	case c.VNI != 0 && c.VNI != n.VNI:
		return 0, cni.ConfigErrorf("vni: %d, and network %q has %d in the cluster; leave vni out", c.VNI, c.network(), n.VNI)
	case c.Port != 0 && c.Port != n.Port:
		return 0, cni.ConfigErrorf("port: %d, and network %q has %d in the cluster; leave port out", c.Port, c.network(), n.Port)
	case c.MTU > d.MTU:
		return 0, cni.ConfigErrorf("mtu: %d is more than the %d of %q, which connects network %q", c.MTU, d.MTU, vxlan.Name(d.VNI), c.network())
	case c.MTU != 0:
		return c.MTU, nil
	}
	return d.MTU, nil
}

// lowerMTU lowers the MTU of the interface, of its other end if that is on the host, and of
// routes that have one of their own. Then it changes the result likewise.
func lowerMTU(prev *current.Result, req *cni.Request, mtu int) error {
	if mtu < attachment.MinMTUIPv6 && slices.ContainsFunc(prev.IPs, func(ip *current.IPConfig) bool { return ip.Address.IP.To4() == nil }) {
		return cni.ConfigErrorf("mtu: %d, which is what VXLAN leaves, is less than the %d that IPv6 needs", mtu, attachment.MinMTUIPv6)
	}
	var before, peer rtnl.Link
	err := attachment.WithNetns(req, func(h *rtnl.Handle) (err error) {
		if before, err = h.LinkByName(req.IfName); err != nil {
			return err
		}
		if err := lowerLink(h, before, mtu); err != nil {
			return err
		}
		return lowerRoutes(h, before.Index, mtu)
	})
	if err != nil {
		return cni.Errorf(cni.CodeLink, "%w", err)
	}
	fault.Point("vxlan.lowered")
	if before.Kind == "veth" {
		if peer, err = lowerPeer(before, mtu); err != nil {
			undo := attachment.WithNetns(req, func(h *rtnl.Handle) error { return h.SetMTU(before.Index, before.MTU) })
			return errors.Join(cni.Errorf(cni.CodeLink, "%w", err), undo)
		}
	}
	for _, i := range prev.Interfaces {
		switch {
		case i == interfaceOf(prev, req):
			i.Mtu = min(before.MTU, mtu)
		case i.Sandbox == "" && i.Name == peer.Name && peer.Name != "":
			i.Mtu = min(peer.MTU, mtu)
		}
	}
	for _, r := range prev.Routes {
		if r.MTU > mtu {
			r.MTU = mtu
		}
	}
	return nil
}

// lowerPeer lowers the MTU of the other end of a veth pair, and returns the link as it was before; the zero value if that end is not on the
// host.
func lowerPeer(l rtnl.Link, mtu int) (peer rtnl.Link, err error) {
	h, err := rtnl.Open()
	if err != nil {
		return peer, err
	}
	defer h.Close()
	peer, err = h.LinkByIndex(l.Parent)
	if errors.Is(err, rtnl.ErrNotFound) || err == nil && (peer.Kind != "veth" || peer.Parent != l.Index) {
		return rtnl.Link{}, nil
	}
	if err != nil {
		return rtnl.Link{}, err
	}
	return peer, lowerLink(h, peer, mtu)
}

func lowerLink(h *rtnl.Handle, l rtnl.Link, mtu int) error {
	if l.MTU <= mtu {
		return nil
	}
	return h.SetMTU(l.Index, mtu)
}

// lowerRoutes lowers the MTU of the link's routes, which the kernel uses instead of that of the link, even if it is higher.
func lowerRoutes(h *rtnl.Handle, index, mtu int) error {
	routes, err := h.AllRoutes()
	for _, r := range routes {
		if err != nil || r.Index != index || r.MTU <= mtu {
			continue
		}
		// Not ReplaceRoute, which may replace the route of another link to the same destination.
		if err = h.DeleteRoute(r); err == nil {
			r.MTU = mtu
			err = h.AddRoute(r)
		}
	}
	return err
}

// routedStatus reports with code 50 why an ADD would fail.
func (c *config) routedStatus(ctx context.Context, _ *cni.Request) error {
	n, err := client.Host().WaitNetwork(ctx, c.network(), false)
	if err == nil {
		_, err = c.routedMTU(n)
	}
	if err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	return nil
}

// checkRouted compares the MTU of the interface with that of the network's device, if there is one. See attachment.Check for what it leaves out.
func (c *config) checkRouted(_ context.Context, req *cni.Request) error {
	d, found, err := vxlan.FindNetwork(nil, c.network())
	if err != nil || !found {
		return err
	}
	mtu := cmp.Or(c.MTU, d.MTU)
	return attachment.WithNetns(req, func(h *rtnl.Handle) error {
		l, err := h.LinkByName(req.IfName)
		switch {
		case err != nil:
			return cni.CheckErrorf("interface %w", err)
		case l.MTU > mtu:
			return cni.CheckErrorf("interface %q has MTU %d, and VXLAN leaves %d for network %q", l.Name, l.MTU, mtu, c.network())
		}
		return nil
	})
}
