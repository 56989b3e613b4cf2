package attachment

import (
	"context"
	"errors"
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Veth has what Routed and Bridged have in common: the link is one end of a veth pair, whose other end stays on the
// host. It has no parent; the key master names the uplink.
type Veth struct {
	ethernet
	unguarded
	// SetUp configures the host end, its routes and its bridge. It runs after the addresses are allocated.
	SetUp func(context.Context, *rtnl.Handle, VethAttachment) error
	// TearDown runs after the pair was deleted. It deletes what else SetUp created, unless
	// another attachment uses it. GC calls it with an attachment that has only Network.
	TearDown func(context.Context, *rtnl.Handle, ipam.AttachmentID) error
}

// VethAttachment is an attachment whose link is one end of a veth pair.
type VethAttachment struct {
	Attachment ipam.AttachmentID
	// HostEnd is the end on the host. SetUp sets its alias to Alias.
	HostEnd rtnl.Link
	Alias   string
	// Uplink is the interface that the key master names, or else that of the default route; zero if there is none. The host forwards
	// between it and containers. With Routed, its address is the source of the host's routes to them.
	Uplink rtnl.Link
	// Addresses of the container, as IPAM allocated them.
	Addresses []ipam.Address
	// Allowed has further addresses that the container may use.
	Allowed []netip.Prefix
}

// HostVethName is the name of the host end of an attachment's veth pair.
func HostVethName(id ipam.AttachmentID) string { return link.HostVethName(id.String()) }

func hostVethAlias(id ipam.AttachmentID) string { return ledger.Alias(id, "", ipam.SharedResources{}) }

// Kind implements LinkType.
func (Veth) Kind() string { return "veth" }

// Diff implements LinkType.
func (Veth) Diff(rtnl.Link) string { return "" }

func (Veth) isOnLAN() bool { return false }

func (Veth) validate(c *call) error {
	switch {
	case c.VLAN != 0:
		return cni.ConfigErrorf("vlan: %d: this plugin creates no VLAN sub-interface; create it yourself, and set master to its name", c.VLAN)
	case c.LinkInContainer:
		return cni.ConfigErrorf("linkInContainer: one end of the link is always on the host")
	case c.needsHostAccess():
		return cni.ConfigErrorf("%s: not needed: the host and these containers always reach each other; remove the key", c.hostAccessKey())
	}
	return nil
}

// findParent returns the uplink. It ignores a name from prevResult, whose interfaces belong to another link.
func (Veth) findParent(c *call, h *rtnl.Handle, _ string) (p parent, err error) {
	if _, err := c.PrevResult(); err != nil {
		return p, err
	}
	name := c.Master
	if name == "" {
		if name, err = link.DefaultParent(h); errors.Is(err, rtnl.ErrNotFound) {
			return p, nil
		} else if err != nil {
			return p, noDefaultParent(err)
		}
	}
	return findNamedParent(h, name)
}

func (Veth) prepareParent(*attempt) error                                { return nil }
func (Veth) needsParentLock(*attempt) bool                               { return false }
func (Veth) prepareLink(a *attempt, _ bool) (link.Target, error)         { return a.vethTarget(), nil }
func (Veth) deleteHostEnd(id ipam.AttachmentID) error                    { return deleteHostVeth(id) }
func (Veth) deleteUnused(context.Context, *client.Client, *Config) error { return nil }

// sharedResources has the uplink if the agent connects the network to other nodes.
func (Veth) sharedResources(c *call, p parent) (s ipam.SharedResources) {
	if c.networkObject != "" {
		s.Parent = p.Name
	}
	return s
}

func (a *attempt) vethTarget() link.Target {
	return link.Target{Name: a.req.IfName, NetnsFd: a.containerNS.Fd(), Peer: HostVethName(a.id), MAC: a.linkMAC, MTU: a.linkMTU()}
}

// prepareHost calls SetUp.
func (v Veth) prepareHost(ctx context.Context, a *attempt, _ map[netip.Prefix]netip.Addr) (err error) {
	if a.hostEnd, err = a.parentNL.LinkByName(HostVethName(a.id)); err != nil {
		return err
	}
	err = v.SetUp(ctx, a.parentNL, VethAttachment{
		Attachment: a.id, HostEnd: a.hostEnd, Alias: hostVethAlias(a.id), Uplink: a.parent.Link, Addresses: a.allocated, Allowed: a.allowed,
	})
	fault.Point("attachment.veth")
	if errors.Is(err, link.ErrNoIPv6) {
		return noIPv6(link.ErrNoIPv6)
	}
	if err != nil {
		return err
	}
	return link.WaitOperational(a.containerNL, a.index) // this end came up first
}

func (v Veth) tearDown(ctx context.Context, id ipam.AttachmentID) error {
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	return v.TearDown(ctx, h, id)
}

func deleteHostVeth(id ipam.AttachmentID) error {
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	return link.DeleteHostVeth(h, HostVethName(id), hostVethAlias(id))
}

// checkHostVeth returns the host end of the veth pair, after checking it.
func (c *call) checkHostVeth(h *rtnl.Handle) (rtnl.Link, error) {
	l, err := h.LinkByName(HostVethName(c.id))
	switch alias := hostVethAlias(c.id); {
	case err != nil:
		return l, cni.CheckErrorf("the host's end of the veth pair: %w", err)
	case l.Alias != alias:
		return l, cni.CheckErrorf("the host's end of the veth pair: %q has alias %q, not %q", l.Name, l.Alias, alias)
	case !l.Up && !c.Guard: // see checkGuard
		return l, cni.CheckErrorf("the host's end of the veth pair: %q is down", l.Name)
	}
	return l, nil
}
