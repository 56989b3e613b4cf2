package attachment

import (
	"bytes"
	"context"
	"errors"
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Veth is the part of a LinkType for links that are one end of a veth pair. The other end
// stays on the host.
type Veth struct {
	// Routed: the host has a route to each address of the container, and is its gateway
	// (link.GatewayAddr). Otherwise the container uses the gateways of IPAM.
	Routed bool
	// Bridge is the name of the bridge that has the host end as a port; "" for none.
	Bridge string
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

// isVeth reports whether the link is one end of a veth pair.
func (t LinkType) isVeth() bool { return t.Veth != nil || t.guarded }

// HostVethName is the name of the host end of an attachment's veth pair.
func HostVethName(id ipam.AttachmentID) string { return link.HostVethName(id.String()) }

func hostVethAlias(id ipam.AttachmentID) string { return ledger.Alias(id, "", ipam.SharedResources{}) }

// setUpVeth calls Veth.SetUp, if the plugin itself creates veth pairs. enableGuard configures the
// host end of other guarded links.
func (a *attempt) setUpVeth(ctx context.Context) (err error) {
	if a.linkType.Veth == nil {
		return nil
	}
	if a.hostEnd, err = a.parentNL.LinkByName(HostVethName(a.id)); err != nil {
		return err
	}
	err = a.linkType.Veth.SetUp(ctx, a.parentNL, VethAttachment{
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

// deleteVeth deletes the host end of the veth pair, which also deletes the end in the
// container, and calls TearDown.
func (t LinkType) deleteVeth(ctx context.Context, id ipam.AttachmentID) error {
	if !t.isVeth() {
		return nil
	}
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	err = link.DeleteHostVeth(h, HostVethName(id), hostVethAlias(id))
	if t.Veth != nil {
		err = errors.Join(err, t.Veth.TearDown(ctx, h, id))
	}
	return err
}

// deleteUnused calls TearDown with only the name of the network, to delete what earlier attachments of
// the network have left on the host.
func (v *Veth) deleteUnused(ctx context.Context, network string) error {
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	return v.TearDown(ctx, h, ipam.AttachmentID{Network: network})
}

// checkVeth returns the host end of the veth pair, after checking it.
func (c *call) checkVeth(h *rtnl.Handle) (rtnl.Link, error) {
	l, err := h.LinkByName(HostVethName(c.id))
	switch alias := hostVethAlias(c.id); {
	case errors.Is(err, rtnl.ErrNotFound) && c.linkType.Veth == nil:
		return l, cni.CheckErrorf("guard: the host's end of the veth pair: %w; if the container was attached before guard was set, restart it", err)
	case err != nil:
		return l, cni.CheckErrorf("the host's end of the veth pair: %w", err)
	case l.Alias != alias:
		return l, cni.CheckErrorf("the host's end of the veth pair: %q has alias %q, not %q", l.Name, l.Alias, alias)
	case !l.Up && !c.linkType.guarded: // see checkGuard
		return l, cni.CheckErrorf("the host's end of the veth pair: %q is down", l.Name)
	case c.isRouted() && !bytes.Equal(l.MAC, link.GatewayMAC()):
		return l, cni.CheckErrorf("the host's end of the veth pair: %q has MAC %s, and the container knows it as %s", l.Name, l.MAC, link.GatewayMAC())
	}
	if v := c.linkType.Veth; v != nil && v.Bridge != "" {
		bridge, err := h.LinkByName(v.Bridge)
		port, portErr := h.BridgePort(l.Index)
		if err != nil || portErr != nil || l.Master != bridge.Index || !port.Hairpin {
			return l, cni.CheckErrorf("the host's end of the veth pair: %q is not a port of bridge %q, or is not in hairpin mode", l.Name, v.Bridge)
		}
	}
	return l, nil
}
