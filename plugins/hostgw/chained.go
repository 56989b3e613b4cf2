package main

import (
	"context"
	"errors"
	"net/netip"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// plugin returns a plugin that creates links if ipam is set, and otherwise connects those of the plugin before it.
func plugin() cni.Plugin[*config] {
	either := func(main func(context.Context, *cni.Request, *attachment.Config) error, chained func(*config, context.Context, *cni.Request) error) func(context.Context, *cni.Request, *config) error {
		return func(ctx context.Context, req *cni.Request, c *config) error {
			if c.createsLink() {
				return main(ctx, req, &c.Config)
			}
			return chained(c, ctx, req)
		}
	}
	return cni.Plugin[*config]{
		Name: "hostgw", Load: parse,
		Add: func(ctx context.Context, req *cni.Request, c *config) (*current.Result, error) {
			if c.createsLink() {
				return attachment.Add(ctx, req, &c.Config)
			}
			return c.addChained(ctx, req)
		},
		Del:    either(attachment.Del, (*config).delChained),
		GC:     either(attachment.GC, (*config).collectChained),
		Check:  either(attachment.Check, (*config).checkChained),
		Status: either(attachment.Status, (*config).chainedStatus),
	}
}

func (c *config) createsLink() bool {
	t, _ := c.IPAMType()
	return t != ""
}

func (c *config) chained() attachment.Chained {
	return attachment.Chained{Config: &c.Config, Plugin: "hostgw"}
}

func (c *config) delChained(ctx context.Context, req *cni.Request) error {
	_, err := c.chained().Del(ctx, req)
	return err
}

func (c *config) collectChained(ctx context.Context, req *cni.Request) error {
	return c.chained().GC(ctx, req)
}

func (c *config) chainedStatus(ctx context.Context, _ *cni.Request) error {
	return c.chained().Status(ctx)
}

// addChained connects the interface of the plugin before this one to the network, and
// returns the result of that plugin.
func (c *config) addChained(ctx context.Context, req *cni.Request) (prev *current.Result, err error) {
	prev, err = c.PrevResult()
	switch {
	case err != nil:
		return nil, err
	case prev == nil:
		return nil, cni.ConfigErrorf("prevResult is missing: set ipam, or put hostgw after the plugin that creates the interface")
	}
	var addrs []netip.Addr
	for _, ip := range prev.IPs {
		if i := ip.Interface; i == nil || *i >= 0 && *i < len(prev.Interfaces) && prev.Interfaces[*i].Name == req.IfName {
			addr, _ := netip.AddrFromSlice(ip.Address.IP)
			addrs = append(addrs, addr.Unmap())
		}
	}
	if len(addrs) == 0 {
		return nil, cni.ConfigErrorf("prevResult: has no addresses that the host could route to")
	}
	if err := c.checkInterface(req); err != nil {
		return nil, err
	}
	undo, err := c.chained().Add(ctx, req, ipam.SharedResources{NetworkObject: c.Network, Masquerade: c.IPMasq})
	if err != nil {
		return nil, err
	}
	defer undo(&err)
	if err := c.forwardChained(prev, addrs); err != nil {
		return nil, err
	}
	_, err = client.Host().WaitNetwork(ctx, c.Network, c.IPMasq)
	return prev, err
}

// checkInterface refuses a link whose packets do not pass the host's routes, or whose
// replies do not pass its masquerading.
func (c *config) checkInterface(req *cni.Request) error {
	return attachment.WithNetns(req, func(h *rtnl.Handle) error {
		switch l, _ := h.LinkByName(req.IfName); {
		case l.Kind == "macvlan", l.Mode == link.ModeL2:
			return cni.ConfigErrorf("prevResult: a %s link in mode %s does not use the host's routes; put ipvlan in mode l3 or l3s, bridge or ptp before hostgw", l.Kind, l.Mode)
		case l.Mode == link.ModeL3 && c.IPMasq:
			return cni.ConfigErrorf("ipMasq: a reply to the host's address does not reach an ipvlan link in mode l3; use mode l3s")
		}
		return nil
	})
}

// forwardChained lets the host forward what arrives on its interfaces in the result, such
// as a bridge or the end of a veth pair, and on master.
func (c *config) forwardChained(prev *current.Result, addrs []netip.Addr) error {
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	name := c.Master
	if name == "" {
		if name, err = h.DefaultRouteLink(); err != nil && !errors.Is(err, rtnl.ErrNotFound) {
			return err
		}
	}
	var names []string
	if name != "" {
		l, err := link.FindParent(h, name)
		if err == nil {
			l, err = link.RequireUp(h, l, c.Master != "")
		}
		if err != nil {
			return cni.Errorf(cni.CodeParent, "master: %w", err)
		}
		names = append(names, l.Name)
	}
	for _, i := range prev.Interfaces {
		if i.Sandbox != "" {
			continue
		}
		if _, err := h.LinkByName(i.Name); err == nil {
			names = append(names, i.Name)
		}
	}
	var errs []error
	for _, addr := range addrs {
		if addr.Is4() {
			errs = append(errs, link.ForwardIPv4(names...))
		} else {
			errs = append(errs, link.ForwardIPv6(names...))
		}
	}
	return errors.Join(errs...)
}

// checkChained looks for the record of the attachment.
func (c *config) checkChained(ctx context.Context, req *cni.Request) error {
	r, err := c.chained().Check(ctx, req)
	if err == nil && (r.Shared.NetworkObject != c.Network || r.Shared.Masquerade != c.IPMasq) {
		err = cni.CheckErrorf("the ledger has the attachment as one of network %q, with ipMasq %t", r.Shared.NetworkObject, r.Shared.Masquerade)
	}
	return err
}
