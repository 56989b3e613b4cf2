package datastore

import (
	"fmt"
	"net/netip"
	"slices"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam"
)

// SubnetsOnLink returns the subnets of a Flat pool that a node is on: it has an address there, or one in whose subnet the
// gateway of the range is. addresses returns those of the node's parent in the VLAN of a range, which may be 0.
func (p Pool) SubnetsOnLink(addresses func(vlan int) []netip.Prefix) (onLink []netip.Prefix) {
	if p.IsRouted() {
		return nil
	}
	for _, r := range p.ranges() {
		subnet, _ := netip.ParsePrefix(string(r.Subnet)) // a zero value contains nothing, and is in nothing
		gateway, _ := netip.ParseAddr(string(r.Gateway))
		isOn := func(own netip.Prefix) bool { return subnet.Contains(own.Addr()) || own.Contains(gateway) }
		if !slices.Contains(onLink, subnet) && slices.ContainsFunc(addresses(int(r.VLAN)), isOn) {
			onLink = append(onLink, subnet)
		}
	}
	return onLink
}

// OnNode returns the pool in the form that the ledger of a node has. onLink is the result of SubnetsOnLink. The errors are
// those of IPAM.
//
// The node takes each range whose nodeSelector selects it. Of the ranges without a selector it takes those that it is on,
// or all if it is on no subnet of their family. If that leaves it without a range of a family, or with ranges that cannot
// all work on its link, it takes none, and NoRange says why.
func (p Pool) OnNode(labels map[string]string, onLink []netip.Prefix) (ipam.Pool, error) {
	out, err := p.IPAM()
	if err != nil {
		return out, err
	}
	all, specs := out.RangeSets, p.ranges()
	out.RangeSets, out.OnLink = nil, onLink
	var vlans []int
	// severalLinks: a range was left out because the node is not on its subnet. unsure has a family of which the node
	// took several subnets for lack of an address.
	severalLinks, unsure := false, ""
	for _, set := range all {
		located := slices.ContainsFunc(set, func(r ipam.Range) bool { return slices.Contains(onLink, r.Subnet) })
		var own ipam.RangeSet
		var assumed netip.Prefix
		for _, r := range set {
			spec := specs[0]
			specs = specs[1:]
			takes := true
			switch {
			case spec.NodeSelector != nil:
				takes = Selects(spec.NodeSelector, labels)
			case located:
				takes = slices.Contains(onLink, r.Subnet)
				severalLinks = severalLinks || !takes
			case assumed.IsValid() && assumed != r.Subnet:
				unsure = familyOf(set)
			default:
				assumed = r.Subnet
			}
			if takes {
				own, vlans = append(own, r), append(vlans, int(spec.VLAN))
			} else {
				if spec.NodeSelector != nil {
					r.Nodes = metav1.FormatLabelSelector(spec.NodeSelector)
				}
				out.OtherRanges = append(out.OtherRanges, r)
			}
		}
		if own == nil {
			out.NoRange = fmt.Sprintf("no %s range of pool %q selects this node; label the node as the nodeSelector of its range says, or add a range for it",
				familyOf(set), p.Name)
		}
		out.RangeSets = append(out.RangeSets, own)
	}
	slices.Sort(vlans)
	switch vlans = slices.Compact(vlans); {
	case out.NoRange != "":
	case len(vlans) > 1:
		out.NoRange = fmt.Sprintf("the ranges of pool %q for this node are in different VLANs, %v; give them the same vlan, or each a nodeSelector", p.Name, vlans)
	case severalLinks && unsure != "":
		out.NoRange = fmt.Sprintf("pool %q spans several links, and this node has no address in its %s subnets that tells which is here; give these ranges a nodeSelector", p.Name, unsure)
	default:
		out.VLAN = vlans[0]
		return out, nil
	}
	out.RangeSets, out.OtherRanges = nil, slices.Concat(all...)
	return out, nil
}

func familyOf(set ipam.RangeSet) string {
	if set.Is4() {
		return "IPv4"
	}
	return "IPv6"
}
