package block

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

const (
	// maxIdleTime is how long a node keeps an unused surplus block in two cases: the pool is routed; or the node has just rebooted and
	// the block has an owner, for which it is not reserved. A node that has not used a flat pool for this long keeps no spares of
	// it.
	maxIdleTime = 10 * time.Minute
	// minClaimTime is how long a node waits at least before it releases a newly claimed block as surplus, so that the waiting ADD can use
	// it; idleTime has the exceptions. It is also how long askForUnused waits for another node to release a block, and how long a node
	// claims no spares after it was asked to release one.
	minClaimTime = 10 * time.Second
	// maxSpareTime is how long a Sync claims spares before it leaves the rest to the next one, which first records what has changed.
	maxSpareTime = 500 * time.Millisecond
)

// Pool is a cluster pool with its quota and the usage from its status.
type Pool struct {
	ipam.Pool
	// Quota limits the number of claimed and reserved addresses; 0 is no limit.
	Quota int64
	// ClusterFree is datastore.PoolStatus.Free: the unused addresses in the range set that has the fewest.
	ClusterFree uint64
	// Nodes is the number of nodes that hold blocks of the pool.
	Nodes int
	// NoClaimsBefore is the time until which nodes claim only the blocks that their containers already use. It is set if the pool was
	// deleted and created again.
	NoClaimsBefore time.Time
}

// setOf returns the index of the range set that a block belongs to; -1 if it is in none any more.
func (p Pool) setOf(cidr netip.Prefix) int {
	return slices.IndexFunc(p.RangeSets, func(s ipam.RangeSet) bool { return s.CountIn(cidr) > 0 })
}

// hasSingleAddresses reports whether each block has one address.
func (p Pool) hasSingleAddresses() bool {
	return !slices.ContainsFunc(p.RangeSets, func(s ipam.RangeSet) bool { return !p.BlockOf(s[0].First).IsSingleIP() })
}

// spares returns the number of free addresses that this node has, for each range set. In a flat pool, those in cooldown do not
// count, because the node can claim another address instead. In a routed pool they count, because it would have to claim a whole block.
func (p Pool) spares(u ipam.Usage, ledgerBlocks []ipam.BlockOnNode) []int {
	if p.Routed {
		return u.Unused
	}
	spares := slices.Clone(u.Unused)
	for _, l := range ledgerBlocks {
		if set := p.setOf(l.CIDR); set >= 0 && l.Claimed && !l.Releasing {
			spares[set] -= l.Cooldown
		}
	}
	return spares
}

// WantedSpares returns how many free addresses per range set this node keeps. In a flat pool the number starts at one,
// grows with the recent allocations of the node, and shrinks as the pool fills, so that any node can get the last addresses. It is
// 0 until the leader has written the status of the pool: first, nodes claim the addresses that their containers
// used before the pool existed.
//
// In a routed pool, a node without containers has a block, too: over VXLAN, it sends from an address of its block. If no block is left, it
// wants none, so that it does not take back the one that it has released for another node.
func (p Pool) WantedSpares(now time.Time, u ipam.Usage) int {
	switch nodes := uint64(max(p.Nodes, 1)); {
	case p.Routed:
		return int(min(p.ClusterFree, 1))
	case u.LastUsed.IsZero() || elapsed(now, u.LastUsed, maxIdleTime):
		return 0
	default:
		// One more for each allocation after the fourth, so that an ADD causes the claim of two spares at most; but no more than half
		// of this node's share of the free addresses.
		grown := max(1, u.Recent-(ipam.MaxRecent-ipam.MaxSpares))
		return int(min(uint64(grown), p.ClusterFree/nodes/2))
	}
}

// claimSpares claims blocks until the ledger has enough free addresses, or none is found. more: it has stopped after maxSpareTime.
func (m *Manager) claimSpares(ctx context.Context, p Pool) (more bool, err error) {
	began := m.Now()
	// The range sets take turns: an ADD needs an address of each.
	for open := slices.Clone(p.RangeSets); slices.ContainsFunc(open, func(s ipam.RangeSet) bool { return s != nil }); {
		if elapsed(m.Now(), began, maxSpareTime) {
			return true, nil
		}
		for i, set := range open {
			if set == nil {
				continue
			}
			claimed, err := m.claimSpare(ctx, p, i)
			if err != nil {
				return false, err
			}
			if !claimed {
				open[i] = nil
			}
		}
	}
	return false, nil
}

// claimSpare claims a block of range set i if the ledger has too few free addresses. Without hints, it tries a few random blocks
// of a flat pool. A routed pool may have hardly more blocks than nodes, so that random tries miss the free ones: it is listed then.
func (m *Manager) claimSpare(ctx context.Context, p Pool, i int) (claimed bool, err error) {
	ledgerBlocks, u, err := m.readLedger(ctx, p)
	if err != nil {
		return false, err
	}
	have := p.spares(u, ledgerBlocks)[i]
	if have >= p.WantedSpares(m.Now(), u) {
		return false, nil
	}
	if _, err = m.claimHinted(ctx, p, p.RangeSets[i], "", Question{Spare: max(have, 0) + 1}); errors.Is(err, errNoHint) {
		_, err = m.claimUnhinted(ctx, p, p.RangeSets[i], "", p.Routed)
	}
	if foundNone(err) || errors.Is(err, errNotNow) {
		return false, nil
	}
	return err == nil, err
}

// findSurplus returns the blocks that this node does not need, and the time until it should be called again.
func (m *Manager) findSurplus(p Pool, u ipam.Usage, ledgerBlocks []ipam.BlockOnNode, records map[netip.Prefix]datastore.Block) (map[netip.Prefix]bool, time.Duration) {
	now, next, surplus := m.Now(), resync, make(map[netip.Prefix]bool)
	if u.Recent > 0 {
		next = ipam.RecentPeriod
	}
	want, spares := p.WantedSpares(now, u), p.spares(u, ledgerBlocks)
	if p.Routed {
		want = 1 // the last block is released only if another node asks for it
	}
	longestIdle := slices.SortedFunc(slices.Values(ledgerBlocks), func(a, b ipam.BlockOnNode) int { return a.IdleSince.Compare(b.IdleSince) })
	// Release the blocks that are idle longest, as long as enough free addresses remain. A block that is in no range set any
	// more is always surplus.
	for _, l := range longestIdle {
		if !l.Claimed || l.Releasing || l.InUse > 0 {
			continue
		}
		if m.leaving {
			surplus[l.CIDR] = true
			continue
		}
		set, size := p.setOf(l.CIDR), 0
		if set >= 0 {
			size = int(p.RangeSets[set].CountIn(l.CIDR))
			if !p.Routed { // as in Pool.spares
				size -= l.Cooldown
			}
			if spares[set]-size < want && l.Reservation.IsZero() {
				continue
			}
		}
		if d := m.idleTime(p, l, records[l.CIDR]); !elapsed(now, l.IdleSince, d) {
			next = min(next, l.IdleSince.Add(d).Sub(now))
			continue
		}
		surplus[l.CIDR] = true
		if set >= 0 {
			spares[set] -= size
		}
	}
	return surplus, next
}

// idleTime returns how long a node keeps a surplus block after its last use.
func (m *Manager) idleTime(p Pool, l ipam.BlockOnNode, r datastore.Block) time.Duration {
	switch {
	case len(p.RangeSets) == 0:
		return 0 // the pool was deleted, or has no range for this node
	case r.Standby == m.Node && !l.Released:
		return minClaimTime // InUse is that of the holder
	case !l.Reservation.IsZero() && (r.InUse || r.Standby == m.Node || l.Reservation.Used && !r.Reservation.Used):
		return 0 // the address was released just now; the owner may start on another node next
	case !l.Reservation.IsZero():
		return minClaimTime
	case p.Routed, r.Owner != "" && !elapsed(m.Now(), m.adoptedAt, maxIdleTime):
		return maxIdleTime
	case l.Owner == "" && l.CIDR.IsSingleIP():
		return minClaimTime // a spare that no container has used
	}
	return max(p.Cooldown, minClaimTime)
}

// elapsed reports whether d has passed since a time. It is also true if the clock was set back by more than d,
// because a wrong clock must not block an address for longer.
func elapsed(now, since time.Time, d time.Duration) bool {
	age := now.Sub(since)
	return age >= d || age < -d
}
