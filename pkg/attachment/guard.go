package attachment

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// parseGuard reads and checks the keys of guard.
func (c *call) parseGuard() error {
	var errs [3]error
	c.allowed, errs[0] = ipam.ParseAllowedAddresses("allowedAddresses", c.AllowedAddresses)
	c.allowedMACs, errs[1] = ipam.ParseMACRanges("allowedMACs", c.AllowedMACs)
	c.etherTypes, errs[2] = ipam.ParseEtherTypes("allowedEtherTypes", c.AllowedEtherTypes)
	if err := cmp.Or(errs[:]...); err != nil {
		return err
	}
	switch {
	case len(c.allowed) > 0 && !c.Guard:
		return cni.ConfigErrorf("allowedAddresses: needs guard; without it, the container may use any address")
	case len(c.allowedMACs) > 0 && !c.Guard:
		return cni.ConfigErrorf("allowedMACs: needs guard; without it, the container may use any MAC address")
	case len(c.etherTypes) > 0 && !c.Guard:
		return cni.ConfigErrorf("allowedEtherTypes: needs guard; without it, the container may use any protocol")
	}
	return nil
}

// validateGuard refuses what guard does not support. ownMAC: the network of a parent sees the container's own MAC.
func (c *call) validateGuard(ownMAC bool) error {
	switch {
	case c.LinkInContainer:
		return cni.ConfigErrorf("guard: cannot be combined with linkInContainer: the container could remove the programs")
	case len(c.allowedMACs) > 0 && !ownMAC:
		return cni.ConfigErrorf("allowedMACs: the network sees only the MAC address of the host; use macvlan")
	case len(c.etherTypes) > 0 && !ownMAC:
		return cni.ConfigErrorf("allowedEtherTypes: the host finds these containers by their IP addresses; use macvlan")
	}
	return nil
}

// unguarded has the guardSteps of a link without guard.
type unguarded struct{}

func (unguarded) enableGuard(context.Context, *attempt) error                         { return nil }
func (unguarded) checkGuard(context.Context, *call, *rtnl.Handle, rtnl.Link) error    { return nil }
func (unguarded) deleteGuardEntries(context.Context, string, ipam.AttachmentID) error { return nil }
func (unguarded) pruneGuard(context.Context, string) error                            { return nil }

// guarded has the guardSteps that guardedOnParent and guardedVeth have in common.
type guarded struct{}

// setEndpoint writes what a container may do to the maps of the programs. From then on they check what it sends. The
// container is connected when both ends are up and, if the network may have policies, the agent has written them.
// finish runs after the maps are written, with the index of the host end.
func (a *attempt) setEndpoint(ctx context.Context, e guard.Endpoint, finish func(end int) error) error {
	end, err := a.parentNL.LinkByName(HostVethName(a.id))
	if err != nil {
		return err
	}
	awaitsPolicy, err := guard.MayHavePolicies(a.client.DataDir(), a.Name)
	if err != nil {
		return err
	}
	e.Index, e.AwaitPolicy = end.Index, awaitsPolicy
	if end.Master != 0 {
		if e.Bridge, err = a.parentNL.LinkByIndex(end.Master); err != nil {
			return err
		}
	}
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
	if err := finish(end.Index); err != nil {
		return err
	}
	if awaitsPolicy {
		a.policyIndex = end.Index
	}
	a.client.Notify() // also without policies: the network may have got its first one meanwhile
	return nil
}

// guardEndpoint returns what the container may do.
func (a *attempt) guardEndpoint() guard.Endpoint {
	const percent = 110 // of the configured rate: this limit matters only if the container removes the qdisc of its interface
	e := guard.Endpoint{
		MAC: a.linkMAC, Addresses: a.linkAddrs,
		Allowed: a.allowed, EtherTypes: a.etherTypes, DHCPClient: !a.usesPool(), HostAccess: a.needsHostAccess(),
		Machine: !a.owner.Machine.IsZero(), Standby: a.owner.Machine.Standby,
		Rate: a.RuntimeConfig.Bandwidth.EgressRate / 8 * percent / 100, HasQdisc: a.RuntimeConfig.Bandwidth.IngressRate > 0,
	}
	if a.lease != nil {
		e.DHCPServer, e.LeaseEnd = a.lease.Server, a.lease.End
	}
	for _, r := range a.allowedMACs {
		e.AllowedMACs = append(e.AllowedMACs, guard.MACRange(r))
	}
	return e
}

func (guarded) checkGuard(ctx context.Context, c *call, h *rtnl.Handle, end rtnl.Link) error {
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
	if a.policyIndex == 0 {
		return
	}
	if err := a.client.WaitPolicies(ctx, a.policyIndex); err != nil {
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

func (t guarded) deleteGuardEntries(ctx context.Context, runDir string, id ipam.AttachmentID) error {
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

func (guarded) pruneGuard(ctx context.Context, runDir string) error {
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
