package attachment

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"slices"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// guardedOnParent is a Macvlan or Ipvlan with guard. The link is one end of a veth pair, which the programs of package
// guard connect to the parent.
type guardedOnParent struct {
	onParent
	guarded
	// replaces is the type without guard. If that shares the MAC of its parent, the programs replace the link's MAC by
	// the parent's in what the container sends to the network.
	replaces LinkType
	// mode is guard.ModeBridge, ModePrivate or ModeVEPA: how the links on one parent reach each other.
	mode string
	// refusal is why the link cannot be guarded; "" if it can.
	refusal string
}

func (guardedOnParent) Kind() string                             { return "veth" }
func (guardedOnParent) Diff(rtnl.Link) string                    { return "" }
func (g guardedOnParent) withGuard() LinkType                    { return g }
func (guardedOnParent) deleteHostEnd(id ipam.AttachmentID) error { return deleteHostVeth(id) }

func (guardedOnParent) Create(h *rtnl.Handle, t link.Target) (int, error) {
	return link.Veth{}.Create(h, t)
}

func (g guardedOnParent) validate(c *call) error {
	if g.refusal != "" {
		return cni.ConfigErrorf("guard: %s", g.refusal)
	}
	return cmp.Or(c.validateGuard(!g.replaces.sharesMAC()), g.validateKeys(c, ""))
}

func (g guardedOnParent) addressesWithoutIPAM(c *call) (*current.Result, error) {
	return g.replaces.addressesWithoutIPAM(c)
}

// sharedResources always has the parent, for the agent: the kernel does not show it for a veth pair.
func (g guardedOnParent) sharedResources(c *call, p parent) ipam.SharedResources {
	s := g.onParent.sharedResources(c, p)
	s.Parent, s.Guard = p.Name, true
	return s
}

// prepareLink refuses a parent that is not Ethernet, or is a port of a bridge or bond. Without guard, the kernel refuses
// these itself; with guard, the programs would deliver nothing.
func (guardedOnParent) prepareLink(a *attempt, _ bool) (t link.Target, err error) {
	if !a.lower.Ethernet {
		return t, cni.Errorf(cni.CodeParent, "master: %q %w", a.lower.Name, link.ErrNotEthernet)
	}
	if a.lower.Master != 0 {
		controller, err := a.parentNL.LinkByIndex(a.lower.Master)
		if err != nil {
			return t, err
		}
		if controller.Kind != "vrf" {
			return t, a.busy(link.ErrBusy)
		}
	}
	return a.vethTarget(), nil
}

// enableGuard also brings the host end up.
func (g guardedOnParent) enableGuard(ctx context.Context, a *attempt) (err error) {
	e := a.guardEndpoint()
	e.Parent, e.Mode, e.ReplacesMAC = a.lower, g.mode, g.replaces.sharesMAC()
	if !e.HostAccess { // a network whose router is the host is meant to reach it
		if e.HostAccess, err = a.isHostRouter(); err != nil {
			return err
		}
	}
	return a.setEndpoint(ctx, e, func(end int) error {
		a.guardedEnd = end
		return link.ConfigureHostVeth(a.parentNL, end, hostVethAlias(a.id))
	})
}

// isHostRouter reports whether a gateway of the container is an address of the host on the container's network.
func (a *attempt) isHostRouter() (bool, error) {
	var routers []netip.Addr
	for _, addr := range a.allocated {
		routers = append(routers, addr.Gateway)
	}
	if a.ipamResult != nil {
		for _, r := range a.ipamResult.Routes {
			routers = append(routers, addrOf(r.GW))
		}
	}
	if !slices.ContainsFunc(routers, netip.Addr.IsValid) {
		return false, nil
	}
	hostAddrs, err := a.parentNL.Addrs(a.lower.Index)
	return slices.ContainsFunc(hostAddrs, func(host rtnl.Addr) bool { return slices.Contains(routers, host.Addr()) }), err
}

func (guardedOnParent) checkHost(c *call, h *rtnl.Handle, _ parent) (rtnl.Link, error) {
	l, err := c.checkHostVeth(h)
	if errors.Is(err, rtnl.ErrNotFound) {
		err = cni.CheckErrorf("guard: %w; if the container was attached before guard was set, restart it", err)
	}
	return l, err
}

// guardedVeth is a Routed or Bridged with guard: the programs are on the host end of its pair.
type guardedVeth struct {
	wrapped
	guarded
}

// wrapped puts the methods of a LinkType one level below those of guarded, which so take precedence.
type wrapped struct{ LinkType }

func (g guardedVeth) validate(c *call) error {
	return cmp.Or(c.validateGuard(false), g.LinkType.validate(c))
}

func (g guardedVeth) sharedResources(c *call, p parent) ipam.SharedResources {
	s := g.LinkType.sharedResources(c, p)
	s.Guard = true
	return s
}

// prepareHost also tells the programs of a bridge, which may be new.
func (g guardedVeth) prepareHost(ctx context.Context, a *attempt, hostAddrOf map[netip.Prefix]netip.Addr) error {
	err := g.LinkType.prepareHost(ctx, a, hostAddrOf)
	if _, bridged := g.LinkType.(Bridged); err != nil || !bridged {
		return err
	}
	return g.enableGuard(ctx, a)
}

// enableGuard leaves the host end down; Veth.SetUp brings it up.
func (guardedVeth) enableGuard(ctx context.Context, a *attempt) error {
	return a.setEndpoint(ctx, a.guardEndpoint(), func(int) error { return nil })
}
