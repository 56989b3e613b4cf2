package ledger

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/fault"
)

// minKeepTime is the minimum time for which a newly claimed address is kept for the pod that it was claimed for.
const minKeepTime = 10 * time.Minute

// claimedBlock is a block of a cluster pool that this node has claimed.
type claimedBlock struct {
	PoolUID string       `json:"poolUID"`
	CIDR    netip.Prefix `json:"cidr"`
	// Revision of the datastore record after this node's last confirmed write.
	Revision int64 `json:"revision"`
	// Releasing: no more addresses are allocated from the block.
	Releasing bool `json:"releasing,omitempty"`
	// IdleSince is when the last address was released, or else when the block was added.
	IdleSince time.Time `json:"idleSince,omitzero"`
}

func (b claimedBlock) available() bool { return b.CIDR.IsValid() && !b.Releasing }

// blockAt returns the claimed block that contains an address of a tenant.
func (t *tx) blockAt(tenant string, a netip.Addr) (b claimedBlock, claimed bool, err error) {
	c := t.Bucket(bucketBlock).Cursor()
	key := addressKey(tenant, a)
	k, v := c.Seek(key)
	if k == nil {
		k, v = c.Last()
	} else if !bytes.Equal(k, key) {
		k, v = c.Prev()
	}
	if !bytes.HasPrefix(k, join(tenant)) {
		return b, false, nil
	}
	if b, err = decode[claimedBlock](bucketBlock, k, v); err != nil || !b.CIDR.Contains(a) {
		return claimedBlock{}, false, err
	}
	return b, true, nil
}

// overlapping returns a claimed block that overlaps cidr.
func (t *tx) overlapping(tenant string, cidr netip.Prefix) (b claimedBlock, found bool, err error) {
	b, found, err = t.blockAt(tenant, cidr.Addr())
	if found || err != nil {
		return b, found, err
	}
	err = scanRecords(t, bucketBlock, join(tenant), addressKey(tenant, cidr.Addr()), func(next claimedBlock) (bool, error) {
		if found = cidr.Contains(next.CIDR.Addr()); found {
			b = next
		}
		return false, nil
	})
	return b, found, err
}

// mayAllocate reports whether this node may allocate an address of a pool. In a cluster pool, the address must be in a block
// that this node has claimed.
func (t *tx) mayAllocate(p ipam.Pool, a netip.Addr) (bool, error) {
	if p.UID == "" {
		return true, nil
	}
	b, claimed, err := t.blockAt(p.Tenant, a)
	return claimed && !b.Releasing && b.PoolUID == p.UID, err
}

// setBlock replaces the record old of a claimed block with next, and updates bucketFree. Either may be zero.
func (t *tx) setBlock(tenant string, old, next claimedBlock) error {
	cidr := next.CIDR
	if !cidr.IsValid() {
		cidr = old.CIDR
	}
	// If the block becomes available, add its addresses that have no record to bucketFree. If it is no longer available, remove them.
	if old.available() != next.available() {
		free := intervals{t, bucketFree, join(tenant)}
		update := free.remove
		if next.available() {
			update = free.add
		}
		if err := t.eachFree(tenant, ipam.IntervalOf(cidr), update); err != nil {
			return err
		}
	}
	key := addressKey(tenant, cidr.Addr())
	if !next.CIDR.IsValid() {
		return t.del(bucketBlock, key)
	}
	return put(t, bucketBlock, key, next)
}

// eachFree calls fn for each run of addresses without a record in an interval.
func (t *tx) eachFree(tenant string, i ipam.Interval, fn func(ipam.Interval) error) error {
	next := i.First
	err := t.addresses(tenant, i, func(r ipam.AddressRecord) error {
		a := r.Address.Addr()
		begin := next
		if next = a.Next(); begin == a {
			return nil
		}
		return fn(ipam.Interval{First: begin, Last: a.Prev()})
	})
	if err != nil || !i.Contains(next) {
		return err
	}
	return fn(ipam.Interval{First: next, Last: i.Last})
}

// blocksOf calls fn with the claimed blocks of a pool, sorted by address.
func (t *tx) blocksOf(p ipam.Pool, fn func(claimedBlock) error) error {
	prefix := join(p.Tenant)
	return scanRecords(t, bucketBlock, prefix, prefix, func(b claimedBlock) (bool, error) {
		if b.PoolUID != p.UID {
			return true, nil
		}
		return true, fn(b)
	})
}

// ID returns the ID of the ledger file. It changes when the file is created again, as after each boot.
func (l *Ledger) ID(ctx context.Context) (id string, err error) {
	err = l.view(ctx, func(t *tx) error {
		id = t.id()
		return nil
	})
	return id, err
}

func (t *tx) id() string { return string(t.Bucket(bucketMeta).Get(keyID)) }

// PoolOnNode returns the blocks and the usage of a cluster pool on this node. A pool that the ledger does not know has none.
func (l *Ledger) PoolOnNode(ctx context.Context, poolUID string) (onNode ipam.PoolOnNode, err error) {
	err = l.view(ctx, func(t *tx) error {
		onNode = ipam.PoolOnNode{LedgerID: t.id()}
		p, known, err := t.poolByUID(poolUID)
		if err != nil || !known {
			return err
		}
		h, err := t.holdings(p.Tenant)
		if err == nil {
			onNode, err = t.poolOnNode(p, h)
		}
		return err
	})
	return onNode, err
}

// holdings are the claimed blocks of a tenant and the addresses that have not expired, each decoded once: ADDs wait for the
// lock meanwhile. With 200 pools and 1,000 containers, a scan for each pool took 4 s (BenchmarkContents).
type holdings struct {
	// blocks are sorted by address. The key is the UID of the pool.
	blocks map[string][]claimedBlock
	// addresses by the UID of the pool that they may count for; "" has those of local pools outside of claimed blocks.
	addresses map[string][]heldAddress
}

// heldAddress is the record of an address, and the claimed block that contains it; zero if there is none.
type heldAddress struct {
	ipam.AddressRecord
	block claimedBlock
}

func (t *tx) holdings(tenant string) (holdings, error) {
	h, prefix := holdings{map[string][]claimedBlock{}, map[string][]heldAddress{}}, join(tenant)
	var blocks []claimedBlock
	err := scanRecords(t, bucketBlock, prefix, prefix, func(b claimedBlock) (bool, error) {
		blocks, h.blocks[b.PoolUID] = append(blocks, b), append(h.blocks[b.PoolUID], b)
		return true, nil
	})
	if err != nil {
		return h, err
	}
	return h, scanRecords(t, bucketAddress, prefix, prefix, func(r ipam.AddressRecord) (bool, error) {
		a, held, uid := r.Address.Addr(), heldAddress{AddressRecord: r}, r.PoolUID
		// Both buckets are sorted by address.
		for len(blocks) > 0 && blocks[0].CIDR.Addr().Less(a) && !blocks[0].CIDR.Contains(a) {
			blocks = blocks[1:]
		}
		if len(blocks) > 0 && blocks[0].CIDR.Contains(a) {
			held.block, uid = blocks[0], blocks[0].PoolUID
		}
		if !r.Expired(t.now) {
			h.addresses[uid] = append(h.addresses[uid], held)
		}
		return true, nil
	})
}

func (t *tx) poolOnNode(p ipam.Pool, h holdings) (ipam.PoolOnNode, error) {
	usage, err := t.usage(p, h)
	return ipam.PoolOnNode{LedgerID: t.id(), Blocks: h.blocksOnNode(p), Usage: usage}, err
}

// poolsOnNode returns all cluster pools by UID, including deleted ones of which this node holds blocks.
func (t *tx) poolsOnNode() (map[string]ipam.PoolOnNode, error) {
	out, tenants := make(map[string]ipam.PoolOnNode), make(map[string]holdings)
	return out, scanRecords(t, bucketPool, nil, nil, func(p ipam.Pool) (_ bool, err error) {
		if p.UID == "" {
			return true, nil
		}
		if _, read := tenants[p.Tenant]; !read {
			if tenants[p.Tenant], err = t.holdings(p.Tenant); err != nil {
				return false, err
			}
		}
		out[p.UID], err = t.poolOnNode(p, tenants[p.Tenant])
		return true, err
	})
}

// blocksOnNode returns the blocks of a cluster pool that this node has claimed, sorted by address. It also returns, with Claimed
// false, blocks that this node has not claimed, although its containers have addresses in them. That happens in three cases: the
// ledger was rebuilt; another node has taken the block; or a local pool allocated the addresses before the cluster pool existed.
func (h holdings) blocksOnNode(p ipam.Pool) (out []ipam.BlockOnNode) {
	at := map[netip.Prefix]int{}
	for _, b := range h.blocks[p.UID] {
		at[b.CIDR] = len(out)
		out = append(out, ipam.BlockOnNode{CIDR: b.CIDR, Claimed: true, Revision: b.Revision, Releasing: b.Releasing, IdleSince: b.IdleSince})
	}
	for _, uid := range []string{p.UID, ""} {
		for _, r := range h.addresses[uid] {
			if !countsFor(p, r.AddressRecord, r.block) {
				continue
			}
			cidr := cmp.Or(r.block.CIDR, p.BlockOf(r.Address.Addr()))
			i, listed := at[cidr]
			if !listed {
				i, at[cidr] = len(out), len(out)
				out = append(out, ipam.BlockOnNode{CIDR: cidr})
			}
			addUse(&out[i], r.AddressRecord)
		}
	}
	slices.SortFunc(out, func(a, b ipam.BlockOnNode) int { return a.CIDR.Compare(b.CIDR) })
	return out
}

// countsFor reports whether an address counts for the blocks of cluster pool p. r is the record of the address, and b the claimed block
// that contains it; zero if there is none. Outside of claimed blocks, only allocated addresses count.
func countsFor(p ipam.Pool, r ipam.AddressRecord, b claimedBlock) bool {
	switch {
	case b.CIDR.IsValid():
		return b.PoolUID == p.UID
	case r.State != ipam.Allocated:
		return false
	case r.PoolUID != "":
		return r.PoolUID == p.UID
	}
	_, inRange := p.Find(r.Address.Addr()) // allocated by a local pool
	return inRange || p.IsOfOtherNodes(r.Address.Addr())
}

// addUse updates the use of a block with the record of one of its addresses.
func addUse(b *ipam.BlockOnNode, r ipam.AddressRecord) {
	if r.State == ipam.Cooldown {
		b.Cooldown++
	} else {
		b.InUse++
		b.IdleSince = time.Time{}
	}
	if b.CIDR.IsSingleIP() && r.State != ipam.Quarantined {
		b.Owner, b.Reservation = r.Owner, r.Reservation
		b.Released = r.State == ipam.Cooldown && r.Reservation.Instance != "" && r.Attachment != ipam.AttachmentID{}
		if r.State == ipam.Allocated {
			b.MAC, b.Role = r.MAC, r.Role
		}
	}
}

// usage returns the usage of a cluster pool on this node. Recent is at most ipam.MaxRecent.
func (t *tx) usage(p ipam.Pool, h holdings) (out ipam.Usage, err error) {
	u, _, err := get[poolUsage](t, bucketPoolUsage, []byte(p.UID))
	if err != nil {
		return out, err
	}
	out.LastUsed = u.LastUsed
	for _, at := range u.Allocated {
		if t.now.Sub(at).Abs() < ipam.RecentPeriod {
			out.Recent++
		}
	}
	for _, set := range p.RangeSets {
		var n ipam.Counts // those in cooldown count as unused, also if they are reserved
		for _, b := range h.blocks[p.UID] {
			if b.available() {
				n.InBlocks += set.CountIn(b.CIDR)
			}
		}
		for _, r := range h.addresses[p.UID] {
			if _, usable := set.Find(r.Address.Addr()); !usable || !r.block.available() || r.State == ipam.Cooldown {
				continue
			}
			if r.State == ipam.Quarantined {
				n.Quarantined++
			} else {
				n.Allocated, out.LastUsed = n.Allocated+1, t.now
			}
		}
		out.Unused = append(out.Unused, int(n.Allocatable()))
	}
	return out, nil
}

// poolUsage records the recent use of a cluster pool on this node.
type poolUsage struct {
	// LastUsed is when an address was allocated or released last.
	LastUsed time.Time `json:"lastUsed"`
	// Allocated are the times of the last allocations, at most ipam.MaxRecent.
	Allocated []time.Time `json:"allocated,omitempty"`
}

// notePoolUse records the time of an allocation from a cluster pool, or of a release.
func (t *tx) notePoolUse(uid string, allocated bool) error {
	u, _, err := get[poolUsage](t, bucketPoolUsage, []byte(uid))
	if err != nil {
		return err
	}
	u.LastUsed = t.now
	if allocated {
		u.Allocated = append(u.Allocated, t.now)
		u.Allocated = u.Allocated[max(0, len(u.Allocated)-ipam.MaxRecent):]
	}
	return put(t, bucketPoolUsage, []byte(uid), u)
}

// AddBlock adds a block without a reservation that this node has claimed; revision is that of the confirmed claim. Containers that have addresses
// in it keep them. If owner is not "" and the block has a single address, that address is kept for owner by a cooldown of at
// least ten minutes.
func (l *Ledger) AddBlock(ctx context.Context, poolUID string, cidr netip.Prefix, revision int64, owner string) error {
	return l.addBlock(ctx, poolUID, cidr, revision, func(t *tx, p ipam.Pool) error {
		if !cidr.IsSingleIP() {
			return nil
		}
		// The response to a release was lost, and the reservation has ended before this claim.
		old, err := t.address(p.Tenant, cidr.Addr())
		if err == nil && old.State == ipam.Cooldown && old.PoolUID != "" && !old.Reservation.IsZero() {
			err = t.setAddress(old, ipam.AddressRecord{})
		}
		if err != nil || owner == "" {
			return err
		}
		// As if the owner had just released the address.
		_, err = t.withhold(p, cidr.Addr(), ipam.AddressRecord{State: ipam.Cooldown, Owner: owner, Until: t.now.Add(max(p.Cooldown, minKeepTime))})
		return err
	})
}

// AddReserved is AddBlock for a block of one address, and gives the address the reservation that the record of the block has. That
// may be none. An address that is quarantined, or allocated to another owner or instance, does not change.
func (l *Ledger) AddReserved(ctx context.Context, poolUID string, cidr netip.Prefix, revision int64, owner string, reservation ipam.Reservation) error {
	return l.addBlock(ctx, poolUID, cidr, revision, func(t *tx, p ipam.Pool) error {
		old, err := t.address(p.Tenant, cidr.Addr())
		next, same := old, old.Owner == owner && old.Reservation.Interface == reservation.Interface
		reservation.Used = reservation.Used || same && old.Reservation.Used // a DEL may have come since the agent has read the ledger
		switch {
		case err != nil:
			return err
		case same && !reservation.IsZero() && old.State == ipam.Cooldown:
			next.Reservation = reservation
		case old.State == ipam.Allocated && (old.Owner == "" || old.Owner == owner) && cmp.Or(old.Reservation.Instance, reservation.Instance) == reservation.Instance:
			next.Owner, next.Reservation = owner, reservation
		case old.State == ipam.Allocated, old.State == ipam.Quarantined && !old.Expired(t.now):
		case !reservation.IsZero():
			next = ipam.AddressRecord{Pool: p.Name, PoolUID: p.UID, Tenant: p.Tenant, Address: cidr, State: ipam.Cooldown,
				Owner: owner, Reservation: reservation, Since: t.now}
		case !old.Reservation.IsZero():
			next = ipam.AddressRecord{}
		}
		if next == old {
			return nil
		}
		return t.setAddress(old, next)
	})
}

// addBlock adds a block, and calls then in the same transaction.
func (l *Ledger) addBlock(ctx context.Context, poolUID string, cidr netip.Prefix, revision int64, then func(*tx, ipam.Pool) error) error {
	return l.update(ctx, func(t *tx) error {
		p, known, err := t.poolByUID(poolUID)
		if err != nil {
			return err
		}
		if !known {
			return fmt.Errorf("add block %s: the ledger does not know pool %s", cidr, poolUID)
		}
		old, claimed, err := t.overlapping(p.Tenant, cidr)
		if err != nil {
			return err
		}
		if claimed && (old.CIDR != cidr || old.PoolUID != poolUID) {
			return fmt.Errorf("add block %s: it overlaps block %s of pool %s", cidr, old.CIDR, old.PoolUID)
		}
		next := claimedBlock{PoolUID: poolUID, CIDR: cidr, Revision: revision, IdleSince: t.now}
		if claimed {
			next.IdleSince = old.IdleSince
		}
		if err := t.setBlock(p.Tenant, old, next); err != nil {
			return err
		}
		return then(t, p)
	})
}

// withhold puts a free address into cooldown or quarantine. If the address is not free, nothing changes, and done is false. An
// address in cooldown counts as free in two cases:
//
//   - Its record names no owner, and next names one.
//   - The agent has kept it for an owner, which has never had it, and next is a quarantine.
//
// The caller sets State and Until of next, and for a cooldown Owner, for a quarantine Reason.
func (t *tx) withhold(p ipam.Pool, a netip.Addr, next ipam.AddressRecord) (done bool, err error) {
	ipRange, usable := p.Find(a)
	allowed, err1 := t.mayAllocate(p, a)
	r, err2 := t.address(p.Tenant, a)
	neverHad := r.Attachment == ipam.AttachmentID{} && !r.Reservation.Used
	free := r.State == "" || r.Expired(t.now) ||
		r.State == ipam.Cooldown && (r.Owner == "" && next.Owner != "" || next.State == ipam.Quarantined && neverHad)
	if err := errors.Join(err1, err2); err != nil || !usable || !allowed || !free {
		return false, err
	}
	at := ipRange.Address(a)
	next.Pool, next.PoolUID, next.Tenant, next.Address, next.Gateway, next.Since = p.Name, p.UID, p.Tenant, at.Prefix, at.Gateway, t.now
	return true, t.setAddress(r, next)
}

// StopAllocating marks a block as releasing, so that no more addresses are allocated from it. If one of its addresses is in
// use, it returns false and changes nothing.
func (l *Ledger) StopAllocating(ctx context.Context, poolUID string, cidr netip.Prefix) (stopped bool, err error) {
	err = l.update(ctx, func(t *tx) error {
		stopped = false
		p, b, claimed, err := t.findClaimedBlock(poolUID, cidr)
		if err != nil || !claimed {
			return err
		}
		inUse := false
		err = t.addresses(p.Tenant, ipam.IntervalOf(cidr), func(r ipam.AddressRecord) error {
			inUse = inUse || r.State == ipam.Allocated || r.State == ipam.Quarantined && !r.Expired(t.now)
			return nil
		})
		if err != nil || inUse {
			return err
		}
		stopped = true
		if b.Releasing {
			return nil
		}
		next := b
		next.Releasing = true
		return t.setBlock(p.Tenant, b, next)
	})
	if err != nil {
		return false, err
	}
	if stopped {
		fault.Point("ledger.releasing")
	}
	return stopped, nil
}

// findClaimedBlock returns a block of a pool, and the pool; claimed is false if this node does not hold the block.
func (t *tx) findClaimedBlock(poolUID string, cidr netip.Prefix) (p ipam.Pool, b claimedBlock, claimed bool, err error) {
	p, known, err := t.poolByUID(poolUID)
	if err != nil || !known {
		return p, b, false, err
	}
	b, claimed, err = t.blockAt(p.Tenant, cidr.Addr())
	return p, b, claimed && b.CIDR == cidr && b.PoolUID == poolUID, err
}

// RemoveBlock deletes a block from the ledger. Allocated addresses stay with their attachments.
func (l *Ledger) RemoveBlock(ctx context.Context, poolUID string, cidr netip.Prefix) error {
	return l.update(ctx, func(t *tx) error {
		p, b, claimed, err := t.findClaimedBlock(poolUID, cidr)
		if err != nil || !claimed {
			return err
		}
		var unused []ipam.AddressRecord
		err = t.addresses(p.Tenant, ipam.IntervalOf(cidr), func(r ipam.AddressRecord) error {
			if r.State != ipam.Allocated && r.PoolUID == poolUID {
				unused = append(unused, r)
			}
			return nil
		})
		for _, r := range unused {
			err = errors.Join(err, t.setAddress(r, ipam.AddressRecord{}))
		}
		return errors.Join(err, t.setBlock(p.Tenant, b, claimedBlock{}))
	})
}
