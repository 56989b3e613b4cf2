package block

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// reclaimTimeout is how long a removed node keeps its blocks, in case it was removed by mistake.
const reclaimTimeout = 10 * time.Minute

// Leader releases the blocks of removed nodes, and ends reservations. Only one controller runs it at a time, but underlayctl may
// call RemoveNode concurrently. That is safe because each write is a compare-and-swap.
type Leader struct {
	Datastore Datastore
	// Pools returns the pools of the cluster by UID, without those that are being deleted.
	Pools func() map[string]ipam.Pool
	// OwnerExists reports whether the owner of a reserved block exists, unless that is an ipam.OwnerName. If it is nil, all do.
	OwnerExists func(context.Context, datastore.Block) (bool, error)
	// Now is the time.
	Now func() time.Time

	// requestedAt is when RemoveNode first read a block with ReleaseRequestedAt, by the revision of the record. If the node
	// clears the field, the record has another revision.
	requestedAt map[int64]time.Time
	// reservedSince is when EndReservations first read a block without a node, by the revision of the record.
	reservedSince map[int64]time.Time
}

// NewLeader returns a Leader whose Now is time.Now.
func NewLeader(d Datastore, pools func() map[string]ipam.Pool) *Leader {
	return &Leader{Datastore: d, Pools: pools, Now: time.Now, requestedAt: make(map[int64]time.Time)}
}

// RemoveNode releases the blocks of a removed node, also those whose standby it is; the other node of a migration keeps them.
// off: the node is known to be switched off; then RemoveNode releases them immediately.
// Otherwise it first sets ReleaseRequestedAt, and releases those that are unchanged after ten minutes: a node that is alive clears the
// field. Call it again at next, unless that is zero, and whenever the blocks of the node change: delayed claims may still arrive.
func (l *Leader) RemoveNode(ctx context.Context, node datastore.NodeID, off bool) (next time.Time, errs error) {
	var records []datastore.Block
	for _, s := range []datastore.Selector{{Standby: node}, {Node: node}} { // in the order in which a block is handed over
		listed, err := l.Datastore.Blocks(ctx, s)
		if invalid := (*datastore.InvalidObject)(nil); err != nil && !errors.As(err, &invalid) {
			return next, err
		}
		records = append(records, listed...)
	}
	// Delete old entries: their records were deleted, or have another revision by now.
	maps.DeleteFunc(l.requestedAt, func(_ int64, since time.Time) bool { return elapsed(l.Now(), since, 24*time.Hour) })
	for _, r := range records {
		var err error
		since, known := l.requestedAt[r.Revision]
		requested := r.Node == node && !r.ReleaseRequestedAt.IsZero() || r.Standby == node && r.StandbyReleaseRequested
		switch {
		case off || requested && known && elapsed(l.Now(), since, reclaimTimeout):
			r.Reservation.Used = !r.Reservation.IsZero() // the record may not say yet that a container has the address
			if err = releaseRecord(ctx, l.Datastore, r, node, l.Now()); err == nil {
				delete(l.requestedAt, r.Revision)
			}
		case !requested:
			if r.Standby == node {
				r.StandbyReleaseRequested = true
			} else {
				r.ReleaseRequestedAt = l.Now()
			}
			if r, err = l.Datastore.UpdateBlock(ctx, r); err == nil {
				l.requestedAt[r.Revision] = l.Now()
			}
		case !known:
			l.requestedAt[r.Revision] = l.Now()
		}
		if since, waits := l.requestedAt[r.Revision]; waits {
			next = earlier(next, since.Add(reclaimTimeout))
		}
		errs = errors.Join(errs, err)
		if isUnavailable(err) {
			break
		}
	}
	return next, errs
}

// earlier returns the earlier of two times. The first may be zero for none.
func earlier(a, b time.Time) time.Time {
	if a.IsZero() || b.Before(a) {
		return b
	}
	return a
}

// EndReservations deletes at most limit blocks that no node holds, and that no owner will come back for. Call it with all records
// whenever they or the owners change, and at next, unless that is zero.
//
// StickyFor counts from when EndReservations first read the record: ReservedAt may be wrong, because the clocks of hosts may be wrong
// after a boot.
func (l *Leader) EndReservations(ctx context.Context, records []*datastore.Block, limit int) (next time.Time, errs error) {
	pools, before, best := l.Pools(), l.reservedSince, bestReservations(records)
	l.reservedSince = make(map[int64]time.Time)
	for _, r := range records {
		p, found := pools[r.Pool]
		if !found || r.Node != "" {
			continue
		}
		since := cmp.Or(before[r.Revision], l.Now())
		l.reservedSince[r.Revision] = since
		if limit <= 0 {
			next = l.Now()
			continue
		}
		lasts, err := true, error(nil)
		switch {
		case !p.Sticky && !r.Reservation.Kind.AlwaysReserves(), r.Deleting, best[interfaceOf(r)].CIDR != r.CIDR:
			lasts = false
		case r.Reservation.Kind == ipam.OwnerName:
			if lasts = !elapsed(l.Now(), since, p.StickyFor); lasts {
				next = earlier(next, since.Add(p.StickyFor))
			}
		case isRestored(r) && !elapsed(l.Now(), since, restoreTimeout):
			next = earlier(next, since.Add(restoreTimeout))
		case l.OwnerExists != nil:
			lasts, err = l.OwnerExists(ctx, *r)
		}
		if err == nil && !lasts {
			limit--
			err = l.Datastore.DeleteBlock(ctx, *r)
		}
		if isUnavailable(err) || lasts && err != nil {
			limit = 0
		}
		if !lostRace(err) {
			errs = errors.Join(errs, err)
		}
	}
	return next, errs
}

// restoreTimeout is how long a restored reservation waits for its owner to be restored, too.
const restoreTimeout = time.Hour

// isRestored reports whether a record was created from a backup. A node creates one as its holder, and ReservedAt comes with a later write.
func isRestored(r *datastore.Block) bool { return r.Generation == 1 && !r.ReservedAt.IsZero() }

// ownerInterface is what may have one reserved address.
type ownerInterface struct {
	pool, owner, name string
	is4               bool
}

func interfaceOf(r *datastore.Block) ownerInterface {
	return ownerInterface{r.Pool, r.Owner, r.Reservation.Interface, r.CIDR.Addr().Is4()}
}

// bestReservations returns the block that each interface keeps. One that a node holds for an ADD does not count yet.
func bestReservations(records []*datastore.Block) map[ownerInterface]*datastore.Block {
	best := make(map[ownerInterface]*datastore.Block)
	for _, r := range records {
		if r.Reservation.IsZero() || r.Deleting || r.Node != "" && !r.InUse {
			continue
		}
		if key := interfaceOf(r); best[key] == nil || CompareReservations(*r, *best[key]) < 0 {
			best[key] = r
		}
	}
	return best
}
