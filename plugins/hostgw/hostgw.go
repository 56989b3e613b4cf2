// Command hostgw is the CNI plugin for networks that hosts route to. As a main plugin it gives a container a veth pair, and the host has
// routes to its addresses. Without ipam, it follows another plugin, and connects the interface of that plugin to such a network. conf/docs/reference/hostgw.md
// describes its configuration.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"net/netip"
	"os"
	"slices"
	"strings"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

func main() { os.Exit(plugin().Main()) }

// config is a network configuration of type hostgw.
type config struct {
	attachment.Config
	// Bridge is the name of the bridge that containers are on; "" routes to each container.
	Bridge string `json:"bridge"`
	// IPMasq: packets that leave the network get an address of the host as their source (SNAT).
	IPMasq bool `json:"ipMasq"`
	// Network is the name of the network that the agent connects to other nodes; "" means
	// Name if the addresses are from a cluster pool, else none.
	Network string `json:"network"`
}

// parse reads a configuration. With an error it returns what it could read.
func parse(stdin []byte) (*config, error) {
	c := &config{}
	err := cni.Decode(stdin, c) // it decodes the other keys, too
	c.PluginLinkType, c.NetworkObject, c.Masquerade = c.linkType(), c.network(), c.IPMasq
	if err != nil {
		return c, err
	}
	t, err := c.IPAMType()
	switch {
	case err != nil:
		return c, err
	case c.Bridge == "":
	case len(c.Bridge) > rtnl.MaxName || strings.ContainsAny(c.Bridge, "/: \t\n\x00") || c.Bridge == "." || c.Bridge == "..":
		return c, cni.ConfigErrorf("bridge: %q is no interface name", c.Bridge)
	case c.Bridge == c.Master:
		return c, cni.ConfigErrorf("bridge: %q is also the master; use another name for the bridge", c.Bridge)
	case t == "":
		return c, cni.ConfigErrorf("bridge: %q: without ipam no interface is created; leave it out", c.Bridge)
	}
	if t == "" && c.Network == "" {
		return c, cni.ConfigErrorf("ipam or network is required: set ipam to create an interface, or network to connect that of the previous plugin")
	}
	if !c.IPMasq || c.network() != "" {
		return c, nil
	}
	if t != attachment.BuiltinIPAM {
		return c, cni.ConfigErrorf("ipMasq: needs ipam of type %q, whose ledger has the subnets with containers", attachment.BuiltinIPAM)
	}
	return c, nil
}

// network is the name of the network that the agent connects; "" for none.
func (c *config) network() string {
	var object struct {
		Type string `json:"type"`
		Pool string `json:"pool"`
	}
	switch {
	case c.Network != "":
		return c.Network
	case len(c.IPAM) > 0 && json.Unmarshal(c.IPAM, &object) == nil && object.Type == attachment.BuiltinIPAM && object.Pool != "":
		return c.Name
	}
	return ""
}

func (c *config) linkType() attachment.LinkType {
	pair := attachment.Veth{SetUp: c.setUp, TearDown: c.tearDown}
	if c.Bridge != "" {
		return attachment.Bridged{Veth: pair, Bridge: c.Bridge}
	}
	return attachment.Routed{Veth: pair}
}

// setUp connects the host's end of a veth pair to the bridge or to the host's routes.
func (c *config) setUp(ctx context.Context, h *rtnl.Handle, e attachment.VethAttachment) error {
	if err := c.enableForwarding(h, e); err != nil {
		return err
	}
	if c.Bridge != "" {
		if err := c.connectToBridge(ctx, h, e); err != nil {
			return err
		}
	} else if err := addRoutes(h, e); err != nil {
		return err
	}
	if c.IPMasq && c.network() == "" {
		return c.enableMasquerade(ctx, e.Addresses)
	}
	return nil
}

// tearDown deletes bridges, and disables masquerading, if no other container uses them.
func (c *config) tearDown(ctx context.Context, h *rtnl.Handle, id ipam.AttachmentID) error {
	c.disableMasquerade(ctx, id)
	c.deleteBridges(ctx, h)
	return nil
}

// addRoutes adds the host's routes to the container.
func addRoutes(h *rtnl.Handle, e attachment.VethAttachment) error {
	if err := link.ConfigureHostVeth(h, e.HostEnd.Index, e.Alias); err != nil {
		return err
	}
	var own []rtnl.Addr
	if e.Uplink.Index != 0 {
		var err error
		if own, err = h.Addrs(e.Uplink.Index); err != nil {
			return err
		}
	}
	for _, a := range e.Addresses {
		addr := a.Prefix.Addr()
		if addr.Is6() {
			// The source of the host's neighbour solicitations. Only the container sees it.
			if err := h.AddAddr(e.HostEnd.Index, netip.PrefixFrom(link.GatewayAddr(false), 64)); err != nil {
				return err
			}
		} else if err := link.EnableProxyARP(e.HostEnd.Name); err != nil {
			return err
		}
		host, _ := link.HostAddr(own, addr)
		for _, r := range link.RoutesTo(e.HostEnd.Index, addr, host) {
			if err := h.ReplaceRoute(r); err != nil {
				return err
			}
		}
	}
	return nil
}

// uplinks returns the interfaces on which packets from other hosts arrive: master or, if the configuration has none, those of all default
// routes, because each of them may take over.
func (c *config) uplinks(h *rtnl.Handle, uplink rtnl.Link, is4 bool) (names []string, err error) {
	if uplink.Index != 0 {
		names = append(names, uplink.Name)
	}
	if c.Master != "" {
		return names, nil
	}
	routes, err := h.DefaultRoutes(is4)
	if err != nil {
		return nil, err
	}
	for _, r := range routes {
		l, err := h.LinkByIndex(r.Index)
		if err != nil {
			return nil, err
		}
		if !slices.Contains(names, l.Name) {
			names = append(names, l.Name)
		}
	}
	return names, nil
}

// enableForwarding lets the host forward what arrives on the veth pair and on the uplinks. It
// drops packets whose source is not the container's.
func (c *config) enableForwarding(h *rtnl.Handle, e attachment.VethAttachment) error {
	hasIPv4 := slices.ContainsFunc(e.Addresses, func(a ipam.Address) bool { return a.Prefix.Addr().Is4() })
	hasIPv6 := slices.ContainsFunc(e.Addresses, func(a ipam.Address) bool { return a.Prefix.Addr().Is6() })
	err := link.EnableStrictRPFilter(e.HostEnd.Name) // also without an IPv4 address: then it sends no IPv4
	if hasIPv4 {
		names, uerr := c.uplinks(h, e.Uplink, true)
		err = errors.Join(err, uerr, link.ForwardIPv4(append(names, e.HostEnd.Name)...))
	}
	if err != nil {
		return err
	}
	// For IPv6 there is no rp_filter. On a bridge any source in its subnets passes.
	var sources []netip.Prefix
	for _, p := range e.Allowed {
		if p.Addr().Is6() {
			sources = append(sources, p)
		}
	}
	for _, a := range e.Addresses {
		switch addr := a.Prefix.Addr(); {
		case addr.Is4():
		case c.Bridge == "":
			sources = append(sources, netip.PrefixFrom(addr, addr.BitLen()))
		default:
			sources = append(sources, a.Prefix)
		}
	}
	if len(sources) == 0 && c.Bridge == "" {
		return link.DropIPv6(e.HostEnd.Name) // checking sources would slow IPv4 down by two per cent
	}
	if err := errors.Join(link.DisableRA(e.HostEnd.Name), link.FilterIPv6Sources(e.HostEnd.Index, sources...)); err != nil || !hasIPv6 {
		return err
	}
	names, err := c.uplinks(h, e.Uplink, false)
	return errors.Join(err, link.EnableIPv6(e.HostEnd.Name), link.ForwardIPv6(append(names, e.HostEnd.Name)...))
}
