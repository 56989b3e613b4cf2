package attachment

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// parent is the parent interface of an attachment. The link is created on it or on its VLAN
// sub-interface; see attempt.lower. With LinkType.NoParent, it holds the uplink: the interface that
// master names, or that of the default route; zero if there is none.
type parent struct {
	rtnl.Link
	// onDemandVLAN is the ID of the VLAN sub-interface that is created on demand for the link; 0 for none.
	onDemandVLAN int
	// vni is that of the VXLAN segment if the parent is a segment veth (link.SegmentVethName); else 0.
	vni int
}

// masterName is the name of the parent in the configuration or prevResult; "" if neither
// has one.
func (c *Config) masterName() string {
	if c.Master != "" {
		return c.Master
	}
	if prev, err := c.PrevResult(); err == nil && prev != nil {
		for _, i := range prev.Interfaces {
			if i.Sandbox == "" { // on the host
				return i.Name
			}
		}
	}
	return ""
}

// findParent returns the parent interface. h is a handle on its namespace. If name is "", the
// parent is the interface of the default route. Master "eth0.100" and master "eth0" with vlan
// 100 give the same result, so the ledger counts their users together.
func (c *call) findParent(h *rtnl.Handle, name string) (p parent, err error) {
	if _, err := c.PrevResult(); err != nil {
		return p, err
	}
	if c.linkType.NoParent {
		name = c.Master // the interfaces of prevResult belong to another link
	}
	if name == "" {
		if name, err = link.DefaultParent(h); err != nil {
			if c.linkType.NoParent && errors.Is(err, rtnl.ErrNotFound) {
				return p, nil
			}
			return p, cni.Errorf(cni.CodeParent, "master: is missing, and no interface can be chosen: %w; set master", err)
		}
	}
	if c.LinkInContainer || c.linkType.NoParent {
		if p.Link, err = link.FindParent(h, name); err != nil {
			return p, cni.Errorf(cni.CodeParent, "master: %w", err)
		}
	} else if p, err = c.findHostParent(h, name); err != nil {
		return p, err
	}
	switch {
	case c.linkType.NoParent:
	case c.MTU > p.MTU:
		return p, cni.ConfigErrorf("mtu: %d is more than the %d of master %q", c.MTU, p.MTU, p.Name)
	case c.linkType.sharesMAC() && c.usesShim() && p.onDemandVLAN != 0:
		// A VLAN sub-interface that is created on demand has no IPv4 address, so the kernel would drop what containers send to the host.
		return p, cni.ConfigErrorf("%s: the host needs an address in VLAN %d; set guard, or create the VLAN yourself, add an address, and use it as master: %s",
			c.hostAccessKey(), p.onDemandVLAN, createVLANCommand(p.Name, p.onDemandVLAN))
	case c.linkType.sharesMAC():
		// "podman network reload" requests the MAC that the link had.
		if c.requestedMAC != nil && !bytes.Equal(c.requestedMAC, p.MAC) {
			return p, cni.ConfigErrorf("mac: %s: this type of link has the MAC of its parent, which is %s; remove mac from the configuration or the request (runtimeConfig, CNI_ARGS), or use macvlan", c.requestedMAC, p.MAC)
		}
		c.requestedMAC = nil
	case c.requestedMAC != nil && bytes.Equal(c.requestedMAC, p.MAC) && !c.linkType.InheritsMAC:
		return p, cni.ConfigErrorf("mac: %s is the MAC of master %q itself", c.requestedMAC, p.Name)
	}
	return p, nil
}

// findHostParent finds a parent on the host, and sets p.onDemandVLAN if a VLAN sub-interface has to be
// created on it.
func (c *call) findHostParent(h *rtnl.Handle, name string) (p parent, err error) {
	p.onDemandVLAN = c.VLAN
	base, id, err := splitVLAN(h, name)
	switch {
	case err != nil:
		return p, err
	case id != 0 && p.onDemandVLAN != 0 && p.onDemandVLAN != id:
		return p, qinqError(p.onDemandVLAN, base, id)
	case id != 0:
		name, p.onDemandVLAN = base, id
	}
	if p.Link, err = link.FindParent(h, name); err != nil {
		return p, cni.Errorf(cni.CodeParent, "master: %w", err)
	}
	p.vni = link.SegmentOf(p.Link)
	if p.onDemandVLAN == 0 {
		return p, nil
	}
	// A sub-interface that another program has created is a parent like any other.
	l, err := h.LinkByName(fmt.Sprintf("%s.%d", p.Name, p.onDemandVLAN))
	switch {
	case errors.Is(err, rtnl.ErrNotFound):
	case err != nil:
		return p, cni.Errorf(cni.CodeParent, "master: %w", err)
	case l.Kind == "vlan" && l.VLAN == p.onDemandVLAN && l.IsOn(p.Link):
		p.Link, p.onDemandVLAN = l, 0
	}
	return p, nil
}

// qinqError refuses a VLAN on a sub-interface that is created on demand. Such an interface
// is deleted when its last user is released, and this attachment would not count as a user.
func qinqError(vlan int, parent string, id int) error {
	return cni.ConfigErrorf(`vlan: %d: cannot be put on VLAN %d of %q (QinQ), because the plugins delete the outer VLAN when no container is directly on it; create the outer VLAN yourself, and use it as master: %s`,
		vlan, id, parent, createVLANCommand(parent, id))
}

// createVLANCommand returns the commands by which an administrator creates a VLAN sub-interface that the plugins do not delete.
func createVLANCommand(parent string, id int) string {
	return fmt.Sprintf(`ip link add link %s name vlan%d up type vlan id %[2]d; if %[3]q exists already, make it permanent instead: ip link set %[3]s alias ""`,
		parent, id, link.VLANName(parent, id))
}

// splitVLAN splits the name of a VLAN sub-interface that is created on demand, whether it
// exists or not, into its parent and VLAN ID; the ID is 0 for any other name.
func splitVLAN(h *rtnl.Handle, name string) (parent string, id int, err error) {
	parent, id, ok := link.SplitVLAN(name)
	if !ok {
		return "", 0, nil
	}
	l, err := h.LinkByName(name)
	switch {
	case errors.Is(err, rtnl.ErrNotFound):
		return parent, id, nil
	case err != nil:
		return "", 0, cni.Errorf(cni.CodeParent, "master: %w", err)
	case !link.IsOwnVLAN(l):
		return "", 0, nil
	}
	p, err := h.LinkByIndex(l.Parent)
	if err != nil {
		return "", 0, cni.Errorf(cni.CodeParent, "master: %q: parent: %w", name, err)
	}
	return p.Name, l.VLAN, nil
}

// sharedResources returns what the attachment shares with others on the host. A parent in the
// container is unrelated to a host interface of the same name.
func (c *call) sharedResources(p parent) ipam.SharedResources {
	s := ipam.SharedResources{VLAN: p.onDemandVLAN, HostAccess: c.usesShim(), NetworkObject: c.linkType.NetworkObject, Masquerade: c.linkType.Masquerade}
	if !c.LinkInContainer {
		s.ParentMode, s.Segment.VNI = c.linkType.ParentMode, p.vni
	}
	// A guarded link is a veth pair, so the kernel does not show its parent. Record the parent for the agent.
	if !s.IsEmpty() || c.linkType.guarded && c.linkType.Veth == nil {
		s.Parent = p.Name
	}
	s.Guard = c.Guard
	return s
}

// modeIsSafe reports whether it is certain that this link does not change the mode of other links on the parent. If not,
// checkParentMode finds out.
//
// All ipvlan links on a parent have one mode. The kernel silently changes it for all of them
// when a link with another mode is created. Therefore an ADD records its mode first, and then
// looks for conflicting users:
//
//   - Fast path: the ledger has no other mode, and an existing link has this one. A later ADD
//     with another mode finds the record of this ADD.
//   - Otherwise the ADD searches all namespaces (checkParentMode), and creates its link, under
//     the lock of the parent. So the next ADD finds the link.
func (a *attempt) modeIsSafe() bool {
	if a.linkType.ParentMode == "" {
		return true
	}
	if len(a.allocation.OtherMode) > 0 {
		return false
	}
	for _, other := range a.allocation.SameMode {
		if a.hasLinkOfSameMode(other) {
			return true
		}
	}
	return false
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
func (a *attempt) checkParentMode() error {
	if err := a.deleteOwnLinkOfOtherMode(); err != nil {
		return err
	}
	const hint = "all links on a parent share the mode: use the same mode, another master, or a vlan"
	found, conflicting, err := a.linkType.FindOthers(a.parentNL, a.lower)
	switch {
	case err != nil:
		return err
	case conflicting != "":
		return cni.Errorf(cni.CodeParent, "master: %q already has %s, and this link would be %s; %s", a.lower.Name, conflicting, a.linkType.ParentMode, hint)
	case found:
		return nil
	}
	// An ADD with another mode may be on the fast path of modeIsSafe: it saw a link that has been deleted since, and creates its own link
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
				a.lower.Name, r.Attachment, r.Shared.ParentMode, a.linkType.ParentMode, hint)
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
