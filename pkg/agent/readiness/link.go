package readiness

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"k8s.io/utils/ptr"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// checkLink returns why the interfaces of the host do not let a plugin create the link of a container; "" if they do.
func checkLink(n datastore.Network, now *state.Snapshot) string {
	switch n.Spec.Type {
	case v1alpha1.NetworkMacvlan, v1alpha1.NetworkIPVlan:
		return checkParent(n, now)
	case v1alpha1.NetworkSegment:
		return checkSegment(n, now.Host)
	case v1alpha1.NetworkVXLAN:
		if device, exists := now.Host.LinkByName(vxlan.Name(n.VNI())); exists {
			return checkMTU(n, device.MTU, device)
		}
	}
	return ""
}

func missingParent(name v1alpha1.InterfaceName) string {
	return fmt.Sprintf("the node has no interface %q; give the parent that name or alternative name, or leave the node out by spec.nodeSelector", name)
}

func checkMTU(n datastore.Network, most int, on rtnl.Link) string {
	if int(n.Spec.MTU) > most {
		return fmt.Sprintf("spec.mtu: %d is more than the %d that %q allows; lower it, or raise the MTU of the interface", n.Spec.MTU, most, on.Name)
	}
	return ""
}

// findParent returns the parent of a macvlan or ipvlan network, and the VLAN on it that containers of this node are in.
func findParent(n datastore.Network, now *state.Snapshot) (parent rtnl.Link, vlan int, found bool) {
	on, host := n.OnParent(), now.Host
	vlan = int(on.VLAN)
	parent, found = host.FindLink(string(on.Parent))
	if base, id, ok := link.SplitVLAN(string(on.Parent)); !found && ok { // it is created on demand
		parent, found = host.FindLink(base)
		vlan = id
	}
	if ofRange := now.Ranges.Pools[n.Pool()].VLAN; vlan == 0 && ofRange != parent.VLAN {
		vlan = ofRange
	}
	return parent, vlan, found
}

// checkParent is checkLink for macvlan and ipvlan.
func checkParent(n datastore.Network, now *state.Snapshot) string {
	on, host := n.OnParent(), now.Host
	parent, vlan, found := findParent(n, now)
	if !found {
		return missingParent(on.Parent)
	}
	// lower is the link that those of containers are on, or else the one on which that is created.
	lower, onDemand := parent, vlan != 0
	if sub, exists := host.FindVLAN(parent, vlan); exists && vlan != 0 && sub.Name != link.VLANName(parent.Name, vlan) {
		if on.VLAN != 0 && sub.Name != fmt.Sprintf("%s.%d", parent.Name, vlan) {
			return fmt.Sprintf("VLAN %d of %q exists as %q; use that as parent, without vlan", vlan, parent.Name, sub.Name)
		}
		lower, onDemand = sub, false
	}
	controller, isPort := host.LinkByIndex(lower.Master)
	needsHost := on.HostAccess || n.HasServices()
	switch {
	case !lower.Ethernet:
		return fmt.Sprintf("parent %q is not an Ethernet interface; use another one", lower.Name)
	case isPort && controller.Kind != "vrf" && !onDemand:
		return fmt.Sprintf("parent %q is a port of %s %q; use that as parent", lower.Name, controller.Kind, controller.Name)
	case needsHost && len(lower.Addrs)+len(parent.Addrs) == 0:
		return fmt.Sprintf("hostAccess and services need an address of the node on %q; add one", lower.Name)
	case needsHost && onDemand && n.Spec.IPVlan != nil && n.Spec.Guard == nil:
		return fmt.Sprintf("hostAccess and services of ipvlan need an address of the node in VLAN %d; create the sub-interface with one, or set guard", vlan)
	}
	if !onDemand {
		vlan = 0
	}
	return cmp.Or(checkMTU(n, lower.MTU, lower), checkParentMode(n, now, lower, vlan))
}

// checkParentMode finds containers with ipvlan links that a network cannot share the parent with. vlan is that of a
// sub-interface which is created on demand.
func checkParentMode(n datastore.Network, now *state.Snapshot, parent rtnl.Link, vlan int) string {
	mode := "" // of macvlan
	if i := n.Spec.IPVlan; i != nil {
		mode = link.Ipvlan{Mode: strings.ToLower(cmp.Or(i.Mode, "L2")), Flag: strings.ToLower(cmp.Or(i.Flag, "Bridge"))}.ParentMode()
	}
	for _, a := range now.Ledger.Attachments {
		if s := a.Shared; n.Spec.Guard == nil && s.Parent == parent.Name && s.VLAN == vlan && s.ParentMode != "" && s.ParentMode != mode {
			return fmt.Sprintf("containers of network %q use parent %q with %s, which all links on it share; use the same, another parent, or a vlan",
				a.Attachment.Network, parent.Name, s.ParentMode)
		}
	}
	return ""
}

// checkSegment is checkLink for a segment, whose parent needs an address for the VTEP.
func checkSegment(n datastore.Network, host state.Host) string {
	s := ptr.Deref(n.Spec.Segment, v1alpha1.Segment{})
	if s.Parent == "" {
		if device, exists := host.LinkByName(link.SegmentVethName(n.VNI())); exists { // it keeps the parent that it has
			return checkMTU(n, device.MTU, device)
		}
		if len(host.Default) == 0 {
			return "the node has no default route, whose interface would be the parent; set spec.segment.parent"
		}
		s.Parent = v1alpha1.InterfaceName(host.Default[0])
	}
	parent, found := host.FindLink(string(s.Parent))
	if !found {
		return missingParent(s.Parent)
	}
	if s.VLAN != 0 {
		if parent, found = host.FindVLAN(parent, int(s.VLAN)); !found {
			return fmt.Sprintf("parent %q has no sub-interface for VLAN %d; create it, with an address", s.Parent, s.VLAN)
		}
	}
	if len(parent.Addrs) == 0 {
		return fmt.Sprintf("parent %q has no address at which other nodes could reach this one; add one", parent.Name)
	}
	vtep := max(0, slices.IndexFunc(parent.Addrs, func(a rtnl.Addr) bool { return a.Addr().Is4() }))
	return checkMTU(n, vxlan.MTU(parent, parent.Addrs[vtep].Addr()), parent)
}
