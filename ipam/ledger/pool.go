package ledger

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
)

// pool returns the pool with an ID.
func (t *tx) pool(id string) (p ipam.Pool, known bool, err error) {
	return get[ipam.Pool](t, bucketPool, []byte(id))
}

// setPool stores a pool if it has changed.
func (t *tx) setPool(p ipam.Pool) error {
	key := []byte(p.ID())
	if b := encode(p); !bytes.Equal(b, t.Bucket(bucketPool).Get(key)) {
		return t.put(bucketPool, key, b)
	}
	return nil
}

// allPools returns the pools, without those that were deleted.
func (t *tx) allPools() (pools []ipam.Pool, err error) {
	err = scanRecords(t, bucketPool, nil, nil, func(p ipam.Pool) (bool, error) {
		if len(p.RangeSets)+len(p.OtherRanges) > 0 {
			pools = append(pools, p)
		}
		return true, nil
	})
	return pools, err
}

// poolByUID returns a cluster pool. If it was deleted, it has no range sets.
func (t *tx) poolByUID(uid string) (ipam.Pool, bool, error) { return t.pool(ipam.Pool{UID: uid}.ID()) }

// poolByName returns a cluster pool.
func (t *tx) poolByName(name string) (ipam.Pool, error) {
	if uid := t.Bucket(bucketPoolName).Get([]byte(name)); uid != nil {
		p, _, err := t.pool(ipam.Pool{UID: string(uid)}.ID())
		return p, err
	}
	return ipam.Pool{}, &ipam.AskAgentError{Pool: name, Err: &ipam.FieldError{Path: "ipam.pool", Code: ipam.CodeTryAgainLater,
		Msg: fmt.Sprintf("pool %q is not known on this node: the datastore does not have it, or the agent has not read it yet; see: underlayctl pool list", name)}}
}

// SetPools replaces all cluster pools by those of the datastore. A pool that is missing there is deleted: the node
// allocates no more addresses from it, but its containers keep theirs. If it is created again, these addresses belong to the new one.
func (l *Ledger) SetPools(ctx context.Context, pools []ipam.Pool) error {
	for _, p := range pools {
		if p.UID == "" || p.Name == "" {
			return fmt.Errorf("pool %q has no name or UID, so it is not a cluster pool", p.Name)
		}
		if err := validateNames([][2]string{{"pool", p.Name}, {"uid", p.UID}, {"tenant", p.Tenant}}); err != nil {
			return err
		}
	}
	return l.update(ctx, func(t *tx) error {
		byUID, byName := map[string]bool{}, map[string]ipam.Pool{}
		for _, p := range pools {
			byUID[p.UID], byName[p.Name] = true, p
			if err := t.setClusterPool(p); err != nil {
				return err
			}
		}
		var deleted []ipam.Pool
		err := scanRecords(t, bucketPool, nil, nil, func(p ipam.Pool) (bool, error) {
			if p.UID != "" && !byUID[p.UID] {
				deleted = append(deleted, p)
			}
			return true, nil
		})
		for _, p := range deleted {
			next, found := byName[p.Name]
			if found && next.Tenant == p.Tenant {
				err = errors.Join(err, t.replacePool(p, next))
			}
			err = errors.Join(err, t.deletePool(p, found))
		}
		return err
	})
}

func (t *tx) setClusterPool(p ipam.Pool) error {
	old, known, err := t.poolByUID(p.UID)
	if err != nil {
		return err
	}
	if known {
		p.Tenant = old.Tenant // existing blocks and addresses are stored under this tenant
	}
	if known && p.Cooldown > old.Cooldown {
		if err := t.extendCooldowns(p); err != nil {
			return err
		}
	}
	if uid := []byte(p.UID); !bytes.Equal(t.Bucket(bucketPoolName).Get([]byte(p.Name)), uid) {
		if err := t.put(bucketPoolName, []byte(p.Name), uid); err != nil {
			return err
		}
	}
	return t.setPool(p)
}

// deletePool deletes a cluster pool. While this node holds blocks of it, only its range sets and routes are deleted. nameUsed:
// another pool has the name now.
func (t *tx) deletePool(p ipam.Pool, nameUsed bool) error {
	if !nameUsed && t.Bucket(bucketPoolName).Get([]byte(p.Name)) != nil {
		if err := t.del(bucketPoolName, []byte(p.Name)); err != nil {
			return err
		}
	}
	hasBlocks := false
	err := t.blocksOf(p, func(claimedBlock) error { hasBlocks = true; return nil })
	if err != nil {
		return err
	}
	if hasBlocks {
		p.RangeSets, p.OtherRanges, p.Routes = nil, nil, nil
		return t.setPool(p)
	}
	return errors.Join(t.del(bucketPoolUsage, []byte(p.UID)), t.del(bucketPool, []byte(p.ID())))
}

// replacePool gives the addresses that containers have in the blocks of a deleted pool to a later one of the same name. This node does
// not hold the blocks any more: it has to claim those of the later pool.
func (t *tx) replacePool(old, next ipam.Pool) error {
	var blocks []claimedBlock
	err := t.blocksOf(old, func(b claimedBlock) error { blocks = append(blocks, b); return nil })
	for _, b := range blocks {
		var all []ipam.AddressRecord
		err = errors.Join(err, t.addresses(old.Tenant, ipam.IntervalOf(b.CIDR), func(r ipam.AddressRecord) error { all = append(all, r); return nil }))
		for _, r := range all {
			switch {
			case r.PoolUID != old.UID:
			case r.State != ipam.Allocated:
				err = errors.Join(err, t.setAddress(r, ipam.AddressRecord{}))
			default:
				err = errors.Join(err, t.changePool(r, next.UID))
			}
		}
		err = errors.Join(err, t.setBlock(old.Tenant, b, claimedBlock{}))
	}
	return err
}

// changePool changes the pool of an allocated address and of its attachment.
func (t *tx) changePool(r ipam.AddressRecord, uid string) error {
	a, _, err := t.attachment(r.Attachment)
	if err != nil {
		return err
	}
	next, attached := r, a
	next.PoolUID, attached.PoolUID = uid, uid
	return errors.Join(t.setAddress(r, next), t.setAttachment(a, attached))
}

// counts returns how many addresses of a range set are in each state. taken are addresses that must not be allocated:
// those of the host, and those chosen so far for the same request.
func (t *tx) counts(p ipam.Pool, set ipam.RangeSet, taken map[netip.Addr]bool) (n ipam.Counts, err error) {
	n.Usable = set.Size()
	n.InBlocks = n.Usable
	if p.UID != "" {
		n.InBlocks = 0
		err = t.blocksOf(p, func(b claimedBlock) error {
			if !b.Releasing {
				n.InBlocks += set.CountIn(b.CIDR)
			}
			return nil
		})
	}
	count := func(a netip.Addr, r ipam.AddressRecord) error {
		_, usable := set.Find(a)
		allowed, err := t.mayAllocate(p, a)
		inUse := r.State == ipam.Allocated || r.State == ipam.Quarantined
		switch {
		case err != nil || !usable || !allowed:
			return err
		case taken[a] && !inUse:
			n.UsedOutsidePool++
		case r.State == ipam.Quarantined:
			n.Quarantined++
		case r.State == ipam.Cooldown && !r.Reservation.IsZero():
			n.Reserved++
		case r.State == ipam.Cooldown:
			n.Cooldown++
		case p.UID == "" && (r.Pool != p.Name || r.PoolUID != ""):
			n.UsedOutsidePool++
		default:
			n.Allocated++
		}
		return nil
	}
	for _, r := range set {
		err = errors.Join(err, t.addresses(p.Tenant, r.Interval, func(r ipam.AddressRecord) error {
			if r.Expired(t.now) {
				return nil
			}
			return count(r.Address.Addr(), r)
		}))
	}
	for a := range taken {
		r, rerr := t.address(p.Tenant, a)
		if err = errors.Join(err, rerr); r.State == "" || r.Expired(t.now) {
			err = errors.Join(err, count(a, ipam.AddressRecord{}))
		}
	}
	return n, err
}

// extendCooldowns applies the longer cooldown of a pool to the addresses that are in cooldown already. An agent makes it longer
// when it finds that no controller answers, which takes a while.
func (t *tx) extendCooldowns(p ipam.Pool) error {
	var running []ipam.AddressRecord
	err := scanRecords(t, bucketAddress, join(p.Tenant), join(p.Tenant), func(r ipam.AddressRecord) (bool, error) {
		if r.PoolUID == p.UID && r.State == ipam.Cooldown && !r.Expired(t.now) && !r.Until.IsZero() && r.Until.Before(r.Since.Add(p.Cooldown)) {
			running = append(running, r)
		}
		return true, nil
	})
	for _, r := range running {
		next := r
		next.Until = r.Since.Add(p.Cooldown)
		err = errors.Join(err, t.setAddress(r, next))
	}
	return err
}
