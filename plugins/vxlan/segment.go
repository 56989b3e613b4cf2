package main

import (
	"cmp"
	"context"
	"slices"

	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/containernetworking/cni/pkg/version"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// addSegment creates the segment, and returns the interface that the next plugin uses as the parent.
func (c *config) addSegment(ctx context.Context, req *cni.Request) (res *current.Result, err error) {
	if prev, err := c.PrevResult(); err != nil {
		return nil, err
	} else if prev != nil {
		return nil, cni.ConfigErrorf("prevResult: must be empty: in mode segment, vxlan is the first plugin of the chain; put it before the plugin that creates the interface")
	}
	if ok, err := version.GreaterThanOrEqualTo(c.CNIVersion, "0.3.0"); err != nil || !ok {
		return nil, cni.ConfigErrorf("cniVersion: results of %q have no interfaces, and the next plugin needs that of the segment; use 0.3.0 or later", c.CNIVersion)
	}
	if c.VNI == 0 {
		if _, err := client.Host().WaitNetwork(ctx, c.Name, false); err != nil {
			return nil, err
		}
	}
	id, err := c.segment(ctx)
	if err != nil {
		return nil, err
	}
	h, err := rtnl.Open()
	if err != nil {
		return nil, err
	}
	defer h.Close()
	desired, err := c.desired(h, id)
	if err != nil {
		return nil, err
	}
	if err := requireUp(h, desired.Parent, c.Master != ""); err != nil {
		return nil, err
	}
	undo, err := c.chained().Add(ctx, req, ipam.SharedResources{Parent: desired.Parent, Segment: id, KeepsSegment: true})
	if err != nil {
		return nil, err
	}
	defer undo(&err)
	if err := c.createSegment(ctx, h, id, desired.Parent, req); err != nil {
		return nil, err
	}
	veth, err := h.LinkByName(link.SegmentVethName(id.VNI))
	if err != nil {
		return nil, err
	}
	res = &current.Result{CNIVersion: current.ImplementedSpecVersion}
	res.Interfaces = []*current.Interface{{Name: veth.Name, Mac: veth.MAC.String(), Mtu: veth.MTU}}
	return res, nil
}

// segment returns VNI and port of the segment: those of the configuration, or those that the
// cluster has chosen for the network of this name.
func (c *config) segment(ctx context.Context) (ipam.Segment, error) {
	if c.VNI != 0 {
		return ipam.Segment{VNI: c.VNI, Port: cmp.Or(c.Port, ipam.DefaultVXLANPort)}, nil
	}
	networks, err := client.Host().Networks(ctx)
	if err != nil {
		return ipam.Segment{}, err
	}
	n := networks[c.Name]
	if n.VNI == 0 {
		return ipam.Segment{}, &ipam.FieldError{Path: "vni", Code: ipam.CodeTryAgainLater,
			Msg: "is missing, and the agent of this node does not know which one the cluster has chosen; see: underlayctl get networks"}
	}
	if n.Tenant != c.Tenant {
		return ipam.Segment{}, cni.ConfigErrorf("tenant: network %q belongs to tenant %q, not to %q", c.Name, n.Tenant, c.Tenant)
	}
	return ipam.Segment{VNI: n.VNI, Port: cmp.Or(c.Port, n.Port, ipam.DefaultVXLANPort)}, nil
}

// findParent finds the interface that other hosts are reached by. A VLAN sub-interface has
// to exist: a VTEP needs an address, and one that is created on demand has none.
func (c *config) findParent(h *rtnl.Handle, vni int) (l rtnl.Link, err error) {
	find := func(key, name string) (rtnl.Link, error) {
		_, err := link.FindParent(h, name) // whose error says what to do
		if err == nil {
			l, err = h.LinkByName(name)
		}
		if err != nil {
			return l, cni.Errorf(cni.CodeParent, "%s: %w", key, err)
		}
		return l, nil
	}
	name := c.Master
	if name == "" {
		// The default route may have led elsewhere when the segment was created.
		have, found, err := vxlan.Find(nil, vni)
		if err != nil {
			return l, err
		}
		if found && have.Parent != "" && !have.BelongsToNetwork() && c.VLAN == 0 {
			return find("master", have.Parent)
		}
		if name, err = h.DefaultRouteLink(); err != nil {
			return l, cni.Errorf(cni.CodeParent, "master: is missing, and no interface can be chosen: %w; set master", err)
		}
	}
	if l, err = find("master", name); err != nil || c.VLAN == 0 {
		return l, err
	}
	sub, found, err := link.FindVLAN(h, l, c.VLAN)
	switch {
	case err != nil:
		return l, err
	case !found:
		return l, cni.Errorf(cni.CodeParent, "vlan: %d: master %q has no sub-interface for it, with an address by which other hosts reach this one; create it: ip link add link %[2]s name vlan%[1]d up type vlan id %[1]d; ip addr add ADDRESS/LENGTH dev vlan%[1]d",
			c.VLAN, l.Name)
	}
	return find("vlan", sub.Name)
}

// requireUp is link.RequireUp for the interface that other hosts are reached by.
func requireUp(h *rtnl.Handle, name string, bringUp bool) error {
	l, err := h.LinkByName(name)
	if err == nil {
		_, err = link.RequireUp(h, l, bringUp)
	}
	if err != nil {
		return cni.Errorf(cni.CodeParent, "master: %w", err)
	}
	return nil
}

// desired returns the desired segment on this host.
func (c *config) desired(h *rtnl.Handle, id ipam.Segment) (s vxlan.Segment, err error) {
	l, err := c.findParent(h, id.VNI)
	if err != nil {
		return s, err
	}
	if link.IsOwnVLAN(l) {
		return s, cni.ConfigErrorf(`master: %q is deleted with its last container; to keep it: ip link set %s alias ""`, l.Name, l.Name)
	}
	if s, err = vxlan.SegmentOf(h, l.Name, id.VNI, id.Port); err != nil {
		return s, cni.Errorf(cni.CodeParent, "master: %w", err)
	}
	most := vxlan.MTU(l, s.Local)
	switch {
	case c.MTU > most:
		return s, cni.ConfigErrorf("mtu: %d is more than %d, which VXLAN allows on master %q", c.MTU, most, l.Name)
	case most < attachment.MinMTU:
		return s, cni.Errorf(cni.CodeParent, "master: %q: MTU %d is too small for VXLAN", l.Name, l.MTU)
	}
	return s, nil
}

// createSegment creates the segment for an attachment on record, unless it exists. It does
// not move a segment that has containers.
func (c *config) createSegment(ctx context.Context, h *rtnl.Handle, id ipam.Segment, parent string, req *cni.Request) error {
	unlock, err := c.lockSegment(ctx, parent, id.VNI)
	if err != nil {
		return err
	}
	defer unlock()
	want, err := c.desired(h, id) // another ADD may have created the segment meanwhile
	if err != nil {
		return err
	}
	users, err := client.Host().SegmentUsers(ctx, id.VNI, 2) // this one, and another if there is any
	if err != nil {
		return err
	}
	have, found, err := vxlan.Find(nil, id.VNI)
	if err != nil {
		return err
	}
	this := c.chained().ID(req)
	i := slices.IndexFunc(users, func(r ipam.AttachmentRecord) bool { return r.Attachment != this })
	hasOthers := i >= 0
	if hasOthers && !found { // someone has deleted the device; a new ledger does not know its parent
		have.Parent, have.Port = users[i].Shared.Parent, users[i].Shared.Segment.Port
	}
	switch {
	case found && have.BelongsToNetwork():
		return cni.Errorf(cni.CodeParent, "vni: %d is that of a routed network, %q; a segment needs a vni of its own", id.VNI, have.Network)
	case hasOthers && (have.Parent != want.Parent && have.Parent != "" || have.Port != want.Port):
		return cni.Errorf(cni.CodeParent, "vni: %d has containers on master %q, with port %d; use these, or another vni", id.VNI, have.Parent, have.Port)
	case hasOthers && c.MTU != 0 && c.MTU != want.MTU:
		return cni.ConfigErrorf("mtu: %d, and segment %d has containers with %d; use that, or leave mtu out", c.MTU, id.VNI, want.MTU)
	case !hasOthers:
		want.MTU = c.MTU
	}
	if _, err := want.Apply(nil); err != nil {
		return cni.Errorf(cni.CodeParent, "vni: %w", err)
	}
	fault.Point("vxlan.created")
	return nil
}

// lockSegment locks the parent, like all that is shared there, and the segment itself, because another process may create the segment on
// another parent.
func (c *config) lockSegment(ctx context.Context, parent string, vni int) (unlock func(), err error) {
	runDir := ipam.RunDir()
	unlockParent := func() {}
	if parent != "" {
		if unlockParent, err = fileutil.LockParent(ctx, runDir, parent); err != nil {
			return nil, err
		}
	}
	unlockSegment, err := fileutil.LockParent(ctx, runDir, link.SegmentVethName(vni))
	if err != nil {
		unlockParent()
		return nil, err
	}
	return func() { unlockSegment(); unlockParent() }, nil
}

// deleteSegment deletes the segment of an attachment if no other is in it. It is DeleteLinks
// of attachment.Chained.
func (c *config) deleteSegment(ctx context.Context, r ipam.AttachmentRecord) (unlock func(), err error) {
	vni := r.Shared.Segment.VNI
	if vni == 0 {
		return func() {}, nil
	}
	unlock, err = c.lockSegment(ctx, r.Shared.Parent, vni)
	if err != nil {
		return nil, err
	}
	users, err := client.Host().SegmentUsers(ctx, vni, 2)
	if err == nil && !slices.ContainsFunc(users, func(u ipam.AttachmentRecord) bool {
		// The same attachment may have been added again since r was read.
		return u.Attachment != r.Attachment || !r.Since.IsZero() && u.Since.After(r.Since)
	}) {
		err = vxlan.RemoveSegment(nil, vni)
		fault.Point("vxlan.deleted")
	}
	if err != nil {
		unlock()
		return nil, err
	}
	return unlock, nil
}

// deleteUnused deletes the segment of the configuration if the ledger has no user of it.
func (c *config) deleteUnused(ctx context.Context) error {
	if c.Mode != modeSegment {
		return nil
	}
	id, err := c.segment(ctx)
	if err != nil {
		return nil // if the agent does not know it, the next GC deletes it
	}
	unlock, err := c.deleteSegment(ctx, ipam.AttachmentRecord{Shared: ipam.SharedResources{Parent: c.Master, Segment: id, KeepsSegment: true}})
	if err == nil {
		unlock()
	}
	return err
}

// segmentStatus reports with code 50 why an ADD would fail.
func (c *config) segmentStatus(ctx context.Context, _ *cni.Request) error {
	if err := c.chained().Status(ctx); err != nil {
		return err
	}
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	id, err := c.segment(ctx)
	if err == nil {
		var desired vxlan.Segment
		desired, err = c.desired(h, id)
		if err == nil && c.Master == "" { // an ADD brings up a master that the configuration names
			err = requireUp(h, desired.Parent, false)
		}
	}
	if err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	return nil
}

// checkSegment looks for the record of the attachment. See attachment.Check for what it leaves out.
func (c *config) checkSegment(ctx context.Context, req *cni.Request) error {
	prev, err := c.PrevResult()
	if err != nil {
		return err
	}
	if prev == nil {
		return cni.ConfigErrorf("prevResult: is missing; CHECK needs the result of the ADD")
	}
	r, err := c.chained().Check(ctx, req)
	if err != nil {
		return err
	}
	id, err := c.segment(ctx)
	if err == nil && r.Shared.Segment.VNI != id.VNI {
		err = cni.CheckErrorf("the ledger has the attachment in segment %d, not in %d", r.Shared.Segment.VNI, id.VNI)
	}
	return err
}
