package controller

import (
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// Claim is what the blocks say about an IPAMClaim.
type Claim struct {
	// IPv4 and IPv6 have the prefix lengths of their subnets. One may be the zero value.
	IPv4, IPv6 netip.Prefix
	// Node uses the addresses; "" if none does. In a live migration it is the source, until the target has taken the blocks over.
	Node datastore.NodeID
}

// syncClaims has the status of IPAMClaims written. It leaves out the addresses with which no pod has run yet: the claim may get
// others, if these turn out to be in use on the network.
func (t *term) syncClaims(c *cluster) {
	if t.kubernetes == nil {
		return
	}
	type family struct {
		owner string
		is4   bool
	}
	best := make(map[family]*datastore.Block)
	for _, b := range c.blocks {
		if b.Reservation.Kind != ipam.OwnerIPAMClaim || !b.InUse && !b.Reservation.Used {
			continue
		}
		if key := (family{b.Owner, b.CIDR.Addr().Is4()}); best[key] == nil || block.CompareReservations(*b, *best[key]) < 0 {
			best[key] = b
		}
	}
	claims, pools := make(map[string]Claim), make(map[string]ipam.Pool)
	for i := 0; len(best) > 0 && i < len(c.pools); i++ {
		pools[c.pools[i].UID], _ = c.pools[i].IPAM() // the cache has only valid pools
	}
	for key, b := range best {
		claim, prefix := claims[key.owner], b.CIDR
		if _, r, ok := pools[b.Pool].FindRequested(prefix.Addr()); ok {
			prefix = r.Address(prefix.Addr()).Prefix
		}
		if key.is4 {
			claim.IPv4 = prefix
		} else {
			claim.IPv6 = prefix
		}
		if b.InUse && (key.is4 || claim.Node == "") {
			claim.Node = b.Node
		}
		claims[key.owner] = claim
	}
	t.kubernetes.SetClaims(claims)
}
