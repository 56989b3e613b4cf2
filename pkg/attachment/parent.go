package attachment

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// parent is the parent interface of an attachment. The link is created on it or on its VLAN
// sub-interface; see attempt.lower. With a Veth, it holds the uplink: the interface that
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

// onParent has what all links on a parent have in common.
type onParent struct {
	ethernet
	unguarded
}

func (onParent) isOnLAN() bool { return true }

// validateKeys refuses what no link on a parent supports. noHostAccess is why hostAccess cannot work; "" if it can.
func (onParent) validateKeys(c *call, noHostAccess string) error {
	switch {
	case len(c.RuntimeConfig.PortMappings) > 0:
		p := c.RuntimeConfig.PortMappings[0]
		return cni.ConfigErrorf("runtimeConfig.portMappings: host port %d cannot be forwarded, because the container has its own address on the network; connect to port %d of that address, and do not publish the port. "+
			"If another network or plugin forwards it, remove portMappings from the capabilities of this plugin", p.HostPort, p.ContainerPort)
	case c.VLAN != 0 && c.LinkInContainer:
		return cni.ConfigErrorf("vlan: %d: sub-interfaces are created on the host only, and linkInContainer is set", c.VLAN)
	case c.needsHostAccess() && c.LinkInContainer:
		return cni.ConfigErrorf("%s: cannot be combined with linkInContainer: the parent is not on the host", c.hostAccessKey())
	case c.needsHostAccess() && noHostAccess != "":
		return cni.ConfigErrorf("%s: %s", c.hostAccessKey(), noHostAccess)
	case (c.usesShim() || c.Services) && c.ipamType == "":
		return cni.ConfigErrorf("%s: needs ipam: the host reaches the container by its address", c.hostAccessKey())
	case c.RuntimeConfig.Bandwidth.IngressRate > 0 && !c.Guard:
		return cni.ConfigErrorf("runtimeConfig.bandwidth: ingressRate needs a veth pair; set guard to true, or remove the ingress limit")
	}
	return nil
}

// findParent gives the same result for master "eth0.100" as for master "eth0" with vlan 100, so the ledger counts their
// users together.
func (onParent) findParent(c *call, h *rtnl.Handle, name string) (p parent, err error) {
	if _, err := c.PrevResult(); err != nil {
		return p, err
	}
	if name == "" {
		if name, err = link.DefaultParent(h); err != nil {
			return p, noDefaultParent(err)
		}
	}
	if c.LinkInContainer {
		p, err = findNamedParent(h, name)
	} else {
		p, err = c.findHostParent(h, name)
	}
	switch {
	case err != nil:
		return p, err
	case c.MTU > p.MTU:
		return p, cni.ConfigErrorf("mtu: %d is more than the %d of master %q", c.MTU, p.MTU, p.Name)
	case c.requestedMAC != nil && bytes.Equal(c.requestedMAC, p.MAC) && !c.linkType.inheritsMAC():
		return p, cni.ConfigErrorf("mac: %s is the MAC of master %q itself", c.requestedMAC, p.Name)
	}
	return p, nil
}

func noDefaultParent(reason error) error {
	return cni.Errorf(cni.CodeParent, "master: is missing, and no interface can be chosen: %w; set master", reason)
}

func findNamedParent(h *rtnl.Handle, name string) (p parent, err error) {
	if p.Link, err = link.FindParent(h, name); err != nil {
		return p, cni.Errorf(cni.CodeParent, "master: %w", err)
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
	if errors.Is(err, rtnl.ErrNotFound) && c.vlanOfRange {
		l, err = findHostVLAN(h, p)
	}
	switch {
	case errors.Is(err, rtnl.ErrNotFound):
	case err != nil:
		return p, cni.Errorf(cni.CodeParent, "master: %w", err)
	case l.Kind == "vlan" && l.VLAN == p.onDemandVLAN && l.IsOn(p.Link):
		p.Link, p.onDemandVLAN = l, 0
	}
	return p, nil
}

// findHostVLAN finds the sub-interface that another program has created under any name: the nodes of a pool have different
// VLANs, so master cannot name it. The error wraps rtnl.ErrNotFound if there is none.
func findHostVLAN(h *rtnl.Handle, p parent) (rtnl.Link, error) {
	if _, err := h.LinkByName(link.VLANName(p.Name, p.onDemandVLAN)); err == nil {
		return rtnl.Link{}, rtnl.ErrNotFound // there is only one for each ID, so spare the list of all links
	}
	l, found, err := link.FindVLAN(h, p.Link, p.onDemandVLAN)
	if err == nil && (!found || link.IsOwnVLAN(l) || l.Name == link.VLANName(p.Name, p.onDemandVLAN)) {
		err = rtnl.ErrNotFound
	}
	return l, err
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

func (onParent) prepareParent(a *attempt) error {
	return link.DisableRAIfUnused(a.parentNL, a.parent.Link)
}

func (onParent) hostInterface(a *attempt) (rtnl.Link, error) {
	if a.parent.onDemandVLAN != 0 {
		return a.parentNL.LinkByName(link.VLANName(a.parent.Name, a.parent.onDemandVLAN))
	}
	return a.parent.Link, nil
}

// sharedResources has nothing for a parent in the container, which is unrelated to a host interface of the same name.
func (onParent) sharedResources(c *call, p parent) ipam.SharedResources {
	s := ipam.SharedResources{VLAN: p.onDemandVLAN, HostAccess: c.usesShim(), Segment: ipam.Segment{VNI: p.vni}}
	if s != (ipam.SharedResources{}) {
		s.Parent = p.Name
	}
	return s
}

// conflictDetection is off by default in a VXLAN segment with our IPAM, and so are announcements, because the agents
// know the node of each address.
func (onParent) conflictDetection(c *call, p parent) (detection string, announces bool) {
	if p.vni != 0 && c.usesPool() && cmp.Or(c.ConflictDetection, DetectOff) == DetectOff {
		return DetectOff, false
	}
	return cmp.Or(c.ConflictDetection, DetectFast), true
}

func (onParent) needsParentLock(*attempt) bool { return false }

// prepareChild is prepareLink for a macvlan or ipvlan. createShim creates the host shim, if hostAccess needs one.
func (a *attempt) prepareChild(createShim func(*rtnl.Handle, link.Target) (int, error)) (t link.Target, err error) {
	if a.usesShim() {
		a.shim, err = link.EnsureShim(a.parentNL, a.lower, a.linkType.Kind(), createShim)
		if errors.Is(err, link.ErrBusy) {
			return t, a.busy(err)
		}
		if err != nil {
			return t, cni.Errorf(cni.CodeParent, "%w", err)
		}
	}
	t = link.Target{Name: a.req.IfName, NetnsFd: a.containerNS.Fd(), Parent: a.lower.Index, MAC: a.linkMAC, MTU: a.MTU}
	if a.LinkInContainer {
		t.NetnsFd = -1 // the namespace of the handle, which is the container's
	}
	return t, nil
}

func (onParent) prepareHost(context.Context, *attempt, map[netip.Prefix]netip.Addr) error { return nil }
func (onParent) deleteHostEnd(ipam.AttachmentID) error                                    { return nil }
func (onParent) tearDown(context.Context, ipam.AttachmentID) error                        { return nil }

// checkHost returns the VLAN sub-interface, or the parent.
func (onParent) checkHost(_ *call, h *rtnl.Handle, p parent) (rtnl.Link, error) {
	if p.onDemandVLAN == 0 {
		return p.Link, nil
	}
	name := link.VLANName(p.Name, p.onDemandVLAN)
	l, err := h.LinkByName(name)
	switch {
	case err != nil:
		return l, cni.CheckErrorf("vlan: %w", err)
	case l.VLAN != p.onDemandVLAN || l.Parent != p.Index:
		return l, cni.CheckErrorf("vlan: %q is not VLAN %d of %q", name, p.onDemandVLAN, p.Name)
	}
	return l, nil
}

// deleteUnused deletes the VLAN sub-interface and the host shim of a configuration if no
// attachment in the ledger uses them.
func (onParent) deleteUnused(ctx context.Context, c *client.Client, conf *Config) error {
	s := ipam.SharedResources{Parent: conf.masterName(), VLAN: conf.VLAN, HostAccess: conf.usesShim()}
	if _, _, hasVLAN := link.SplitVLAN(s.Parent); !hasVLAN && !s.UsesSharedLink() {
		return nil
	}
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	if s.Parent == "" {
		if s.Parent, err = h.DefaultRouteLink(); errors.Is(err, rtnl.ErrNotFound) {
			return nil // it is not known which interface the attachments had
		}
		if err != nil {
			return err
		}
	}
	base, id, err := splitVLAN(h, s.Parent)
	if err != nil {
		return err
	}
	if id != 0 {
		s.Parent, s.VLAN = base, id
	}
	if l, err := h.LinkByName(s.Parent); err == nil {
		s.Parent = l.Name // Master may be an alternative name
	}
	return ReleaseShared(ctx, c.Ledger, ipam.AttachmentRecord{Shared: s})
}
