package controller

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"go4.org/netipx"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// removedAddresses are those that changes of a pool have taken from running containers.
type removedAddresses struct {
	// inUse describes each block that is in use and has such an address. gateways has those that are a gateway now.
	inUse, gateways []string
	// tracked is the new v1alpha1.IPPoolStatus.Addresses.
	tracked []string
}

// removedAddresses compares the blocks of a pool with its specification. That alone is not enough: a container may request an
// address outside of start and end, and a block of several addresses may have had an excluded one from the start. So the
// status remembers which addresses the pool had, also for the time in which no controller runs.
func (c *cluster) removedAddresses(p datastore.Pool, loaded ipam.Pool) (out removedAddresses) {
	current, gateways := addressesOf(loaded)
	var b netipx.IPSetBuilder
	for _, text := range p.Status.Addresses {
		if r, err := netipx.ParseIPRange(text); err == nil {
			b.AddRange(r)
		}
	}
	b.RemoveSet(current)
	former, _ := b.IPSet() // the ranges are valid

	var held netipx.IPSetBuilder
	isRemoved := func(cidr netip.Prefix) bool {
		switch a := cidr.Addr(); {
		case !cidr.IsSingleIP():
			return former.OverlapsPrefix(cidr)
		case gateways[a] || former.Contains(a):
			return true
		case current.Contains(a): // FindRequested looks at each range
			return false
		}
		_, _, allowed := loaded.FindRequested(cidr.Addr())
		return !allowed
	}
	var blocks []*datastore.Block
	for _, b := range c.blocksOf[p.UID] {
		if b.Node != "" && isRemoved(b.CIDR) {
			blocks = append(blocks, b)
		}
	}
	slices.SortFunc(blocks, func(a, b *datastore.Block) int { return a.CIDR.Addr().Compare(b.CIDR.Addr()) })
	for _, b := range blocks {
		held.AddPrefix(b.CIDR) // also if it is not in use: the node may have allocated from it a moment ago
		// A quarantined address has no owner and no MAC. Another machine uses it, perhaps the new gateway.
		if !b.InUse || b.CIDR.IsSingleIP() && b.Owner == "" && b.MAC == "" {
			continue
		}
		out.inUse = append(out.inUse, c.describe(b))
		if b.CIDR.IsSingleIP() && gateways[b.CIDR.Addr()] {
			out.gateways = append(out.gateways, c.describe(b))
		}
	}

	var tracked netipx.IPSetBuilder
	tracked.AddSet(current)
	heldSet, _ := held.IPSet()
	for _, r := range former.Ranges() {
		if heldSet.OverlapsRange(r) {
			tracked.AddRange(r)
		}
	}
	set, _ := tracked.IPSet()
	for _, r := range set.Ranges() {
		out.tracked = append(out.tracked, r.String())
	}
	return out
}

// addressesOf returns the addresses that a pool allocates, and its gateways.
func addressesOf(p ipam.Pool) (*netipx.IPSet, map[netip.Addr]bool) {
	var all netipx.IPSetBuilder
	gateways := make(map[netip.Addr]bool)
	for _, r := range slices.Concat(p.RangeSets...) {
		var one netipx.IPSetBuilder
		one.AddRange(netipx.IPRangeFrom(r.First, r.Last))
		for _, x := range r.Exclude {
			one.RemoveRange(netipx.IPRangeFrom(x.First, x.Last))
		}
		set, _ := one.IPSet() // the intervals are valid
		all.AddSet(set)
		gateways[r.Gateway] = true
	}
	set, _ := all.IPSet()
	return set, gateways
}

// describe says who uses a block. Only its node knows that of a block of several addresses.
func (c *cluster) describe(b *datastore.Block) string {
	if !b.CIDR.IsSingleIP() {
		return fmt.Sprintf("%s on %s", b.CIDR, c.hostname(b.Node))
	}
	return fmt.Sprintf("%s by %s on %s", b.CIDR.Addr(), cmp.Or(b.Owner, "a container"), c.hostname(b.Node))
}
