package attachment

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// effectiveLinkType returns PluginLinkType. With guard, a link on a parent becomes a veth pair, which the programs of package guard connect to the parent.
func (c *Config) effectiveLinkType() LinkType {
	t := c.PluginLinkType
	if !c.Guard {
		return t
	}
	t.guarded = true
	if t.Veth != nil {
		return t
	}
	t.replacesMAC = t.sharesMAC()
	t.Kind, t.Create, t.Diff = "veth", link.Veth{}.Create, func(rtnl.Link) string { return "" }
	t.InheritsMAC, t.RepliesOnParent = false, false
	t.ParentMode, t.FindOthers = "", nil
	t.NoHostAccessReason = ""
	return t
}

// parseGuard reads and checks the keys of guard.
func (c *call) parseGuard() error {
	var errs [3]error
	c.allowed, errs[0] = ipam.ParseAllowedAddresses("allowedAddresses", c.AllowedAddresses)
	c.allowedMACs, errs[1] = ipam.ParseMACRanges("allowedMACs", c.AllowedMACs)
	c.etherTypes, errs[2] = ipam.ParseEtherTypes("allowedEtherTypes", c.AllowedEtherTypes)
	if err := cmp.Or(errs[:]...); err != nil {
		return err
	}
	hasOwnMAC := c.linkType.Veth == nil && !c.linkType.replacesMAC // on the network of a parent
	switch {
	case c.Guard && c.linkType.NoGuardReason != "":
		return cni.ConfigErrorf("guard: %s", c.linkType.NoGuardReason)
	case c.Guard && c.LinkInContainer:
		return cni.ConfigErrorf("guard: cannot be combined with linkInContainer: the container could remove the programs")
	case len(c.allowed) > 0 && !c.Guard:
		return cni.ConfigErrorf("allowedAddresses: needs guard; without it, the container may use any address")
	case len(c.allowedMACs) > 0 && !c.Guard:
		return cni.ConfigErrorf("allowedMACs: needs guard; without it, the container may use any MAC address")
	case len(c.etherTypes) > 0 && !c.Guard:
		return cni.ConfigErrorf("allowedEtherTypes: needs guard; without it, the container may use any protocol")
	case len(c.allowedMACs) > 0 && !hasOwnMAC:
		return cni.ConfigErrorf("allowedMACs: the network sees only the MAC address of the host; use macvlan")
	case len(c.etherTypes) > 0 && !hasOwnMAC:
		return cni.ConfigErrorf("allowedEtherTypes: the host finds these containers by their IP addresses; use macvlan")
	}
	return nil
}

// checkGuardedParent refuses a parent that is not Ethernet, or is a port of a bridge or bond. Without guard, the kernel refuses these
// itself; with guard, the programs would deliver nothing.
func (a *attempt) checkGuardedParent() error {
	if !a.linkType.guarded || a.linkType.Veth != nil {
		return nil
	}
	if !a.lower.Ethernet {
		return cni.Errorf(cni.CodeParent, "master: %q %w", a.lower.Name, link.ErrNotEthernet)
	}
	if a.lower.Master == 0 {
		return nil
	}
	if controller, err := a.parentNL.LinkByIndex(a.lower.Master); err != nil || controller.Kind == "vrf" {
		return err
	}
	return a.busy(link.ErrBusy)
}

// enableGuard writes the addresses of a guarded link to the maps of its programs, and brings its host end up, unless Veth.SetUp does so
// later. From then on the programs check what the container sends. The container is connected when both ends are up and, if the network
// may have policies, the agent has written them. enableGuard can be repeated.
func (a *attempt) enableGuard(ctx context.Context) error {
	if !a.linkType.guarded {
		return nil
	}
	end, err := a.parentNL.LinkByName(HostVethName(a.id))
	if err != nil {
		return err
	}
	awaitsPolicy, err := guard.MayHavePolicies(a.client.DataDir(), a.Name)
	if err != nil {
		return err
	}
	e, err := a.guardEndpoint()
	if err != nil {
		return err
	}
	e.Index, e.AwaitPolicy = end.Index, awaitsPolicy
	err = retryWhile(rtnl.ErrMACInUse, func() error {
		g, err := guard.Load(ctx, a.client.RunDir())
		if err != nil {
			return err
		}
		defer g.Close()
		return g.Set(a.parentNL, e)
	})
	if err != nil {
		return a.explainMACInUse(err)
	}
	if a.linkType.Veth == nil { // else Veth.SetUp configures the host end
		if err := link.ConfigureHostVeth(a.parentNL, end.Index, hostVethAlias(a.id)); err != nil {
			return err
		}
		a.guardedEnd = end.Index
	}
	if awaitsPolicy {
		a.policyIndex = end.Index
	}
	a.client.Notify() // also without policies: the network may have got its first one meanwhile
	return nil
}

// guardEndpoint returns what the container may do.
func (a *attempt) guardEndpoint() (guard.Endpoint, error) {
	const percent = 110 // of the configured rate: this limit matters only if the container removes the qdisc of its interface
	e := guard.Endpoint{
		Mode: a.linkType.GuardMode, MAC: a.linkMAC, ReplacesMAC: a.linkType.replacesMAC, Addresses: a.linkAddrs,
		Allowed: a.allowed, EtherTypes: a.etherTypes, DHCPClient: a.ipamType != BuiltinIPAM, HostAccess: a.needsHostAccess(),
		Rate: a.RuntimeConfig.Bandwidth.EgressRate / 8 * percent / 100, HasQdisc: a.RuntimeConfig.Bandwidth.IngressRate > 0,
	}
	for _, r := range a.allowedMACs {
		e.AllowedMACs = append(e.AllowedMACs, guard.MACRange(r))
	}
	if a.linkType.Veth != nil {
		return e, nil
	}
	e.Parent = a.lower
	// A network whose router is the host is meant to reach it.
	var routers []netip.Addr
	for _, addr := range a.allocated {
		routers = append(routers, addr.Gateway)
	}
	if a.ipamResult != nil {
		for _, r := range a.ipamResult.Routes {
			routers = append(routers, addrOf(r.GW))
		}
	}
	if e.HostAccess || !slices.ContainsFunc(routers, netip.Addr.IsValid) {
		return e, nil
	}
	hostAddrs, err := a.parentNL.Addrs(a.lower.Index)
	e.HostAccess = slices.ContainsFunc(hostAddrs, func(host rtnl.Addr) bool { return slices.Contains(routers, host.Addr()) })
	return e, err
}

// checkGuard fails if a guarded container is cut off from its network, or has lost its guard.
func (c *call) checkGuard(ctx context.Context, h *rtnl.Handle, end rtnl.Link) error {
	g, err := guard.Load(ctx, c.client.RunDir())
	if err != nil {
		return err
	}
	defer g.Close()
	if err := g.Check(h, end); err != nil {
		return cni.CheckErrorf("guard: %w", err)
	}
	return nil
}

// waitForPolicy waits until the agent has written the policies of a container. If the agent does not run, the ADD succeeds, but the
// container is cut off from the network until the agent runs again.
func (a *attempt) waitForPolicy(ctx context.Context) {
	const timeout = 5 * time.Second
	if a.policyIndex == 0 {
		return
	}
	if err := guard.WaitPolicy(ctx, a.client.RunDir(), a.policyIndex, timeout); err != nil {
		fmt.Fprintln(os.Stderr, "underlay:", err)
	}
}

// openGuard opens the programs. It replaces those of another version, which the plugins had before an upgrade.
func openGuard(ctx context.Context, runDir string) (*guard.Guard, error) {
	g, err := guard.Open(ctx, runDir)
	if errors.Is(err, guard.ErrOtherVersion) {
		return guard.Load(ctx, runDir)
	}
	return g, err
}

// deleteGuardEntries deletes the map entries of a guarded link. They are found by its host end, so this comes before the link is deleted.
func (t LinkType) deleteGuardEntries(ctx context.Context, runDir string, id ipam.AttachmentID) error {
	if !t.guarded {
		return nil
	}
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	end, err := h.LinkByName(HostVethName(id))
	if errors.Is(err, rtnl.ErrNotFound) { // the container has deleted it, or is gone
		return t.pruneGuard(ctx, runDir)
	}
	if err != nil {
		return err
	}
	g, err := openGuard(ctx, runDir)
	if errors.Is(err, guard.ErrNotLoaded) {
		return nil
	}
	if err != nil {
		return err
	}
	defer g.Close()
	return g.Delete(h, end.Index)
}

// pruneGuard deletes the map entries of guarded links that no longer exist.
func (t LinkType) pruneGuard(ctx context.Context, runDir string) error {
	if !t.guarded {
		return nil
	}
	g, err := openGuard(ctx, runDir)
	if errors.Is(err, guard.ErrNotLoaded) {
		return nil
	}
	if err != nil {
		return err
	}
	defer g.Close()
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	return g.Sync(h)
}
