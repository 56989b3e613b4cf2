package attachment

import (
	"bytes"
	"context"
	"math"
	"net"
	"net/netip"
	"slices"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Check compares the ledger, and the interfaces, addresses and routes in the container, with what ADD returned, and checks the host
// end of a veth pair and its guard. It ignores changes that later plugins make but do not report in their result: the gateway and the interface of
// the default route (Multus), which routing table a route is in (sbr, vrf) and, if mtu is not configured, a lower MTU (tuning). Routes
// that name a table in the result are not checked, nor those that the agent has replaced because the cluster pool has changed.
//
// CHECK ignores host state that the agent or the next ADD repairs: whether the parent is up, the host shim, routes, forwarding, and
// the devices of a segment. Otherwise pods would be recreated needlessly: when CRI-O starts, the kubelet recreates each pod whose
// CHECK fails.
func Check(ctx context.Context, req *cni.Request, conf *Config) error {
	c, err := newCall(req, conf)
	if err != nil {
		return err
	}
	prev, err := conf.PrevResult()
	if err != nil {
		return err
	}
	if prev == nil {
		return cni.ConfigErrorf("prevResult: is missing; CHECK needs the result of the ADD")
	}
	i := slices.IndexFunc(prev.Interfaces, func(i *current.Interface) bool { return i.Name == req.IfName && i.Sandbox == req.Netns })
	if i < 0 {
		return cni.CheckErrorf("prevResult has no interface %q in %q", req.IfName, req.Netns)
	}
	var addrs []netip.Prefix
	for _, ip := range prev.IPs {
		if ip.Interface == nil || *ip.Interface == i {
			addrs = append(addrs, prefixOf(ip.Address))
		}
	}
	if c.usesOtherIPAM() {
		if err := c.otherIPAM().Check(ctx); err != nil {
			return err
		}
	}

	ns, err := openNetns(req)
	if err != nil {
		return err
	}
	defer ns.Close()
	containerNL, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return err
	}
	defer containerNL.Close()
	parentNL, err := c.openParentNL(ns)
	if err != nil {
		return err
	}
	defer parentNL.Close()

	if err := c.checkInterface(ctx, containerNL, parentNL, prev, prev.Interfaces[i], addrs); err != nil {
		return err
	}
	if c.ipamType != BuiltinIPAM {
		return nil
	}
	bare := make([]netip.Addr, len(addrs))
	for i, a := range addrs {
		bare[i] = a.Addr()
	}
	return c.client.Check(ctx, c.id, bare)
}

// checkInterface compares the interface want of prev, its addresses and its routes with the kernel.
func (c *call) checkInterface(ctx context.Context, containerNL, parentNL *rtnl.Handle, prev *current.Result, want *current.Interface, addrs []netip.Prefix) error {
	c.takeActualVLAN(containerNL, parentNL)
	p, err := c.linkType.findParent(c, parentNL, c.actualMasterName(containerNL, parentNL))
	if err != nil {
		return err
	}
	lowerOrPeer, err := c.linkType.checkHost(c, parentNL, p)
	if err != nil {
		return err
	}
	l, err := c.checkLink(containerNL, lowerOrPeer, want, p.MTU)
	if err != nil {
		return err
	}
	if err := c.linkType.checkGuard(ctx, c, parentNL, lowerOrPeer); err != nil {
		return err
	}
	if ledger.IsRewired(l, c.id) { // a dummy interface has the addresses, and the guest the routes
		dummy, err := containerNL.LinkByName(c.req.IfName)
		if err != nil {
			return cni.CheckErrorf("interface %w", err)
		}
		return checkAddresses(containerNL, dummy, addrs)
	}
	if err := checkAddresses(containerNL, l, addrs); err != nil {
		return err
	}
	if err := c.linkType.checkGateways(containerNL, l, addrs); err != nil {
		return err
	}
	var r ipam.AttachmentRecord
	if c.ipam.ClusterPool != "" {
		if r, _, _, err = c.client.Attachment(ctx, c.id); err != nil {
			return err
		}
	}
	return checkRoutes(containerNL, l, slices.DeleteFunc(slices.Clone(prev.Routes), func(route *types.Route) bool {
		return slices.Contains(r.Derived.Replaced, routeOf(route).Dst)
	}))
}

// takeActualVLAN takes the VLAN of the link if that may have come from its range. The pool does not tell: the node may have
// other ranges by now.
func (c *call) takeActualVLAN(containerNL, parentNL *rtnl.Handle) {
	if c.ipam.ClusterPool == "" || c.VLAN != 0 || c.LinkInContainer || !c.hasParent() || c.Guard {
		return
	}
	l, err := ledger.FindLink(containerNL, c.id)
	if err != nil {
		return // checkLink reports that
	}
	lower, err := parentNL.LinkByIndex(l.Parent)
	if err != nil || lower.Kind != "vlan" {
		return
	}
	if master, err := parentNL.LinkByName(c.masterName()); err == nil && lower.IsOn(master) {
		c.VLAN, c.vlanOfRange = lower.VLAN, true
	}
}

// actualMasterName returns the configured name of the parent. If there is none, it returns the
// name of the parent that the link has: the default route may have changed since the ADD.
func (c *call) actualMasterName(containerNL, parentNL *rtnl.Handle) string {
	name := c.masterName()
	if name != "" {
		return name
	}
	l, err := ledger.FindLink(containerNL, c.id)
	if err != nil || l.Kind != c.linkType.Kind() {
		return "" // checkLink reports that
	}
	parent, err := parentNL.LinkByIndex(l.Parent)
	if err == nil && c.VLAN != 0 {
		parent, err = parentNL.LinkByIndex(parent.Parent)
	}
	if err != nil {
		return ""
	}
	return parent.Name
}

func (c *call) checkLink(containerNL *rtnl.Handle, lowerOrPeer rtnl.Link, want *current.Interface, parentMTU int) (rtnl.Link, error) {
	l, err := ledger.FindLink(containerNL, c.id)
	if err != nil {
		return l, cni.CheckErrorf("interface %w", err)
	}
	minMTU, maxMTU := c.wantMTU(want.Mtu, parentMTU)
	mac, _ := net.ParseMAC(want.Mac)
	if c.linkType.sharesMAC() {
		mac = lowerOrPeer.MAC // it may have changed since the ADD
	}
	switch diff := c.linkType.Diff(l); {
	case l.Kind != c.linkType.Kind():
		return l, cni.CheckErrorf("interface %q is %s, but must be of type %s", l.Name, describeKind(l), c.linkType.Kind())
	case diff != "":
		return l, cni.CheckErrorf("interface %q: %s", l.Name, diff)
	case !l.Up:
		return l, cni.CheckErrorf("interface %q is down", l.Name)
	// If the master is itself a macvlan, the kernel puts the new macvlan on the master's parent; ipvlan likewise.
	case l.Parent != lowerOrPeer.Index && !(lowerOrPeer.Kind == l.Kind && l.Parent == lowerOrPeer.Parent):
		if c.linkType.Kind() == "veth" {
			return l, cni.CheckErrorf("interface %q is not the peer of %q", l.Name, lowerOrPeer.Name)
		}
		return l, cni.CheckErrorf("interface %q is not on %q", l.Name, lowerOrPeer.Name)
	case mac != nil && !bytes.Equal(l.MAC, mac) && !ledger.IsRewired(l, c.id):
		return l, cni.CheckErrorf("interface %q has MAC %s, not %s", l.Name, l.MAC, mac)
	case l.MTU < minMTU || l.MTU > maxMTU:
		return l, cni.CheckErrorf("interface %q has MTU %d, not %d", l.Name, l.MTU, maxMTU)
	}
	return l, nil
}

// wantMTU returns the lowest and the highest MTU that the link may have. inResult is the MTU in
// prevResult, which has none before CNI version 1.1.0.
func (c *call) wantMTU(inResult, parentMTU int) (lowest, highest int) {
	switch {
	case inResult != 0 && c.MTU != 0:
		return inResult, inResult
	case inResult != 0:
		return 0, max(inResult, parentMTU) // tuning may have lowered it, and it follows the parent, without a change of the result
	case c.MTU == 0:
		return 0, math.MaxInt
	case c.linkType.Kind() == "veth":
		return 0, c.MTU // vxlan in mode routed may have lowered it
	}
	return c.MTU, c.MTU
}

func checkAddresses(h *rtnl.Handle, l rtnl.Link, want []netip.Prefix) error {
	have, err := h.Addrs(l.Index)
	if err != nil {
		return err
	}
	for _, w := range want {
		i := slices.IndexFunc(have, func(a rtnl.Addr) bool { return a.Prefix == w })
		if i < 0 {
			return cni.CheckErrorf("interface %q has no address %s", l.Name, w)
		}
		if have[i].DADFailed() {
			return cni.CheckErrorf("interface %q: address %s is a duplicate (DAD failed)", l.Name, w)
		}
	}
	return nil
}

func checkRoutes(h *rtnl.Handle, l rtnl.Link, want []*types.Route) error {
	have, err := h.AllRoutes()
	if err != nil {
		return err
	}
	for _, r := range want {
		w := routeOf(r)
		if w.Table != 0 {
			continue
		}
		noGateway := !w.Via.IsValid() || w.Via.IsUnspecified() // dhcp returns 0.0.0.0 for an on-link route (RFC 3442)
		// A default route may have been replaced by that of another interface; see Check.
		if !slices.ContainsFunc(have, func(r rtnl.Route) bool {
			return r.Dst == w.Dst && (w.Dst.Bits() == 0 || r.Index == l.Index && (noGateway || r.Via == w.Via))
		}) {
			return cni.CheckErrorf("interface %q has no route %s", l.Name, w)
		}
	}
	return nil
}
