package attachment

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Ipvlan is the LinkType of an ipvlan link, which shares the MAC of its parent. In the modes l3 and l3s it has neither
// ARP nor broadcast, and its routes need no gateway.
type Ipvlan struct {
	link.Ipvlan
	onParent
}

// Kind implements LinkType.
func (Ipvlan) Kind() string { return "ipvlan" }

// Diff implements LinkType.
func (i Ipvlan) Diff(l rtnl.Link) string {
	switch {
	case l.Mode != i.Mode:
		return fmt.Sprintf("is in mode %s, not %s", l.Mode, i.Mode)
	case l.Flag != i.Flag:
		return fmt.Sprintf("has flag %s, not %s", l.Flag, i.Flag)
	}
	return ""
}

func (i Ipvlan) validate(c *call) error {
	noHostAccess := ""
	if i.Flag != link.FlagBridge {
		noHostAccess = fmt.Sprintf("needs flag bridge: with flag %s, the parent forwards no packets between the host shim and containers", i.Flag)
	}
	if err := i.validateKeys(c, noHostAccess); err != nil {
		return err
	}
	if c.needsHostAccess() && c.ipamType != BuiltinIPAM {
		return cni.ConfigErrorf("%s: needs ipam of type %q: all links of one parent have its MAC, so only the ledger shows which container has an address", c.hostAccessKey(), BuiltinIPAM)
	}
	return nil
}

func (i Ipvlan) withGuard() LinkType {
	g := guardedOnParent{replaces: i, mode: i.Flag}
	if !i.isOnLAN() {
		g.refusal = fmt.Sprintf("not supported with mode %s; use l2", i.Mode)
	}
	return g
}

func (Ipvlan) inheritsMAC() bool       { return true }
func (Ipvlan) sharesMAC() bool         { return true }
func (i Ipvlan) isOnLAN() bool         { return i.Mode == link.ModeL2 }
func (i Ipvlan) repliesOnParent() bool { return i.isOnLAN() }

func (i Ipvlan) findParent(c *call, h *rtnl.Handle, name string) (parent, error) {
	p, err := i.onParent.findParent(c, h, name)
	switch {
	case err != nil:
		return p, err
	case c.usesShim() && p.onDemandVLAN != 0:
		// A VLAN sub-interface that is created on demand has no IPv4 address, so the kernel would drop what containers send to the host.
		return p, cni.ConfigErrorf("%s: the host needs an address in VLAN %d; set guard, or create the VLAN yourself, add an address, and use it as master: %s",
			c.hostAccessKey(), p.onDemandVLAN, createVLANCommand(p.Name, p.onDemandVLAN))
	case c.requestedMAC != nil && !bytes.Equal(c.requestedMAC, p.MAC):
		return p, cni.ConfigErrorf("mac: %s: this type of link has the MAC of its parent, which is %s; remove mac from the configuration or the request (runtimeConfig, CNI_ARGS), or use macvlan", c.requestedMAC, p.MAC)
	}
	c.requestedMAC = nil // "podman network reload" requests the MAC that the link had
	return p, nil
}

func (i Ipvlan) sharedResources(c *call, p parent) ipam.SharedResources {
	s := i.onParent.sharedResources(c, p)
	if !c.LinkInContainer {
		s.Parent, s.ParentMode = p.Name, i.ParentMode()
	}
	return s
}

func (i Ipvlan) conflictDetection(c *call, p parent) (detection string, announces bool) {
	if !i.isOnLAN() {
		return DetectOff, false
	}
	return i.onParent.conflictDetection(c, p)
}

// addressesWithoutIPAM returns those of prevResult.
func (i Ipvlan) addressesWithoutIPAM(c *call) (*current.Result, error) {
	prev, err := c.PrevResult()
	switch {
	case err != nil:
		return nil, err
	case prev != nil && len(prev.IPs) > 0:
		return &current.Result{IPs: prev.IPs, Routes: prev.Routes, DNS: prev.DNS}, nil
	case !i.isOnLAN():
		return nil, cni.ConfigErrorf("ipam: is missing, and prevResult has no addresses: a layer 3 link receives only packets to its own addresses")
	}
	return nil, nil
}

func (i Ipvlan) nextHop(gateway netip.Addr, _ bool) (via netip.Addr, onlink bool) {
	if !i.isOnLAN() {
		return netip.Addr{}, false
	}
	return gateway, false
}

// prepareHost returns an error if strict rp_filter would drop packets to the host. Packets from
// a link that shares the parent's MAC arrive on the parent, but the route to the container uses
// the shim. The parent belongs to the administrator, so the error has the command that changes it.
func (i Ipvlan) prepareHost(_ context.Context, a *attempt, hostAddrOf map[netip.Prefix]netip.Addr) error {
	hasIPv4 := false // rp_filter is for IPv4 only
	for p := range hostAddrOf {
		hasIPv4 = hasIPv4 || p.Addr().Is4()
	}
	if !hasIPv4 || !i.isOnLAN() {
		return nil
	}
	strict, err := link.IsStrictRPFilter(a.lower.Name)
	if err != nil || !strict {
		return err
	}
	return cni.Errorf(cni.CodeParent, "%s: rp_filter is 1 on %q, so the host would drop packets from its containers; run: %s",
		a.hostAccessKey(), a.lower.Name, link.LooseRPFilterCommand(a.lower.Name))
}

// needsParentLock reports whether this link may change the mode of other links on the parent. If so, checkParentMode
// finds out.
//
// All ipvlan links on a parent have one mode. The kernel silently changes it for all of them
// when a link with another mode is created. Therefore an ADD records its mode first, and then
// looks for conflicting users:
//
//   - Fast path: the ledger has no other mode, and an existing link has this one. A later ADD
//     with another mode finds the record of this ADD.
//   - Otherwise the ADD searches all namespaces (checkParentMode), and creates its link, under
//     the lock of the parent. So the next ADD finds the link.
func (Ipvlan) needsParentLock(a *attempt) bool {
	return len(a.allocation.OtherMode) > 0 || !slices.ContainsFunc(a.allocation.SameMode, a.hasLinkOfSameMode)
}

func (i Ipvlan) prepareLink(a *attempt, locked bool) (link.Target, error) {
	// Check under the lock, with the final a.lower: another ADD may have created a link with this mode while this one
	// waited for the lock.
	if locked && i.needsParentLock(a) {
		if err := i.checkParentMode(a); err != nil {
			return link.Target{}, err
		}
	}
	return a.prepareChild(i.Create)
}

// hasLinkOfSameMode reports whether the link of another attachment exists on the same interface, with the
// mode of this link. The record does not prove that: the ADD may not have created the link yet, or
// the container may have been deleted.
func (a *attempt) hasLinkOfSameMode(other ipam.AttachmentRecord) bool {
	ns, ok := openRecorded(other.Netns)
	if !ok {
		return false
	}
	defer ns.Close()
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return false
	}
	defer h.Close()
	l, err := h.LinkByName(other.Attachment.IfName)
	return err == nil && belongsTo(l, other.Attachment) && l.Parent == a.lower.Index && a.linkType.Diff(l) == ""
}

// openRecorded opens a recorded namespace by its path. ok is false if the path now belongs to
// another namespace.
func openRecorded(n ipam.Netns) (_ *netns.NS, ok bool) {
	ns, err := netns.Open(n.Path)
	if err != nil {
		return nil, false
	}
	if !ledger.SameNetns(ns, n) {
		ns.Close()
		return nil, false
	}
	return ns, true
}

// checkParentMode returns an error if this link would change the mode of other links. The
// caller holds the lock of the parent. If an earlier ADD of this attachment created its link
// in another mode, checkParentMode deletes that link first.
func (i Ipvlan) checkParentMode(a *attempt) error {
	if err := a.deleteOwnLinkOfOtherMode(); err != nil {
		return err
	}
	const hint = "all links on a parent share the mode: use the same mode, another master, or a vlan"
	other, found, err := link.FindIpvlan(a.parentNL, a.lower)
	switch {
	case err != nil:
		return err
	case found && i.Diff(other.Link) != "":
		return cni.Errorf(cni.CodeParent, "master: %q already has %s (%s), and this link would be %s; %s",
			a.lower.Name, other, link.ParentMode(other.Link), i.ParentMode(), hint)
	case found:
		return nil
	}
	// An ADD with another mode may be on the fast path of needsParentLock: it saw a link that has been deleted since, and creates its own link
	// without the lock. So a record with another mode counts as an ADD in progress if its namespace still exists. Records in this
	// container's namespace do not count: this ADD holds its lock, so no other ADD is running there.
	for _, r := range a.allocation.OtherMode {
		ns, ok := openRecorded(r.Netns)
		if !ok {
			continue
		}
		ns.Close()
		if ns.ID() != a.containerNS.ID() {
			return cni.Errorf(cni.CodeParent, "master: %q: attachment %s is being added with %s, but this link would have %s; %s",
				a.lower.Name, r.Attachment, r.Shared.ParentMode, i.ParentMode(), hint)
		}
	}
	return nil
}

// deleteOwnLinkOfOtherMode deletes the link of an earlier ADD of this attachment if it has
// another mode. If this ADD then fails, it releases the addresses.
func (a *attempt) deleteOwnLinkOfOtherMode() error {
	l, err := a.containerNL.LinkByName(a.req.IfName)
	if errors.Is(err, rtnl.ErrNotFound) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("CNI_IFNAME: %w", err)
	}
	if !belongsTo(l, a.id) || a.linkType.Diff(l) == "" {
		return nil
	}
	a.allocation.Existing = false
	return a.containerNL.DeleteLink(l.Index)
}
