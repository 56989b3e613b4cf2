package readiness

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// ipvsLink is the dummy link to which kube-proxy binds the addresses of Services in mode ipvs.
const ipvsLink = "kube-ipvs0"

// RouteGet returns how the host sends to an address.
func RouteGet(to netip.Addr) (rtnl.Path, error) {
	h, err := rtnl.Open()
	if err != nil {
		return rtnl.Path{}, err
	}
	defer h.Close()
	return h.RouteGet(to, netip.Addr{}, 0)
}

// checkServices returns why servers do not see the addresses of this node's pods in connections through Services; "" if they do.
// The network works all the same, so that is a notice.
func (t *Task) checkServices(out *state.Status, n datastore.Network, now *state.Snapshot) (masqueraded string) {
	subnets := now.LeasedSubnets(n.Name)
	if i := slices.IndexFunc(now.Cluster.Pools, func(p datastore.Pool) bool { return p.Name == n.Pool() }); i >= 0 {
		subnets = now.Cluster.Pools[i].Subnets()
	}
	parent, lower := findLower(n, now)
	for _, subnet := range subnets {
		if _, ok := link.HostAddr(slices.Concat(lower.Addrs, parent.Addrs), subnet.Addr()); !ok {
			out.Notice("NoServiceAddress", fmt.Sprintf("network %q: pods reach no Services from their addresses in %s", n.Name, subnet),
				fmt.Sprintf("give the node an address of that family on %q", parent.Name))
			break
		}
	}
	if masqueraded = t.whyMasqueraded(n, now, subnets, lower); masqueraded != "" {
		notice(out, "ServicesMasqueraded", fmt.Sprintf("network %q: servers see the address of this node in connections through Services: %s", n.Name, masqueraded))
	}
	return masqueraded
}

func (t *Task) whyMasqueraded(n datastore.Network, now *state.Snapshot, subnets []netip.Prefix, lower rtnl.Link) string {
	if n.Spec.Guard == nil {
		return "the network has no guard; set spec.guard to {}"
	}
	if m, i := n.Spec.Macvlan, n.Spec.IPVlan; m != nil && m.Mode == "Private" || i != nil && i.Flag == "Private" {
		return "a server would not find its client on a Private network; use Bridge, and isolate the pods by policies"
	}
	if _, exists := now.Host.LinkByName(ipvsLink); exists {
		return "kube-proxy uses IPVS; run it in mode nftables or iptables, and delete the link " + ipvsLink
	}
	for _, subnet := range subnets {
		to := subnet.Addr().Next()
		path, err := t.RouteGet(to)
		for err == nil && path.Local && subnet.Contains(to.Next()) {
			to = to.Next()
			path, err = t.RouteGet(to)
		}
		if err != nil || path.Link.Index == 0 || path.Link.Index != lower.Index {
			return fmt.Sprintf("the node's route to %s does not leave by %q; give the node an address or a route there", subnet, lower.Name)
		}
	}
	return ""
}

// findLower returns the parent of a network, and the interface that its containers are on. The latter has only a name if it is a
// VLAN sub-interface that has not been created yet.
func findLower(n datastore.Network, now *state.Snapshot) (parent, lower rtnl.Link) {
	parent, vlan, _ := findParent(n, now)
	if vlan == 0 {
		return parent, parent
	}
	lower, _ = now.Host.FindVLAN(parent, vlan)
	lower.Name = cmp.Or(lower.Name, link.VLANName(parent.Name, vlan))
	return parent, lower
}

// checkOmitted reports addresses of Services that pods have no route to.
func checkOmitted(out *state.Status, now *state.Snapshot) {
	if set := now.Cluster.ServiceAddresses; set != nil && set.Omitted > 0 {
		out.Notice("ServiceAddressesOmitted", fmt.Sprintf("%d addresses of Services exceed the limit of %d routes, so pods do not reach them through their node",
			set.Omitted, v1alpha1.MaxServicePrefixes), "remove externalIPs, or use adjacent addresses")
	}
}
