package block

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// Reservations add no rule to those of decide. They rest on three facts:
//
//   - The record of a block has the reservation before the ledger has, and so before a container has the address.
//   - Each write of a node, and Leader.RemoveNode, keeps it. Only Leader.EndReservations and people end it.
//   - An owner waits while another node holds its block, and never takes a free address instead.
//
// Compare-and-swap protects one record, and an owner's second address would be in another. So a write that arrives late, or two
// nodes that start an owner at the same moment, may reserve a second one. Then CompareReservations says which one the owner
// gets, and Leader.EndReservations deletes the other.

// reserve makes sure that the ledger has, for each range set, an address that is reserved for the request. requested has an element
// for each range set.
func (m *Manager) reserve(ctx context.Context, p Pool, req Request, requested []netip.Addr) error {
	records, err := m.lookUp(ctx, p, req)
	if err != nil {
		return err
	}
	if req.Standby {
		source, err := req.source(p, records)
		if err != nil {
			return err
		}
		req.Reservation.MAC, req.MAC = cmp.Or(source.MAC, source.Reservation.MAC), nil // for a family that the pool has got since
	}
	for i, set := range p.RangeSets {
		var own []datastore.Block
		for _, r := range records {
			if a := r.CIDR.Addr(); a == requested[i] || !requested[i].IsValid() && (set.CountIn(r.CIDR) > 0 || a.Is4() == set.Is4() && p.IsOfOtherNodes(a)) {
				own = append(own, r)
			}
		}
		got, err := m.claimOwn(ctx, p, req, own)
		if err == nil && got.IsZero() {
			got, err = m.reserveFree(ctx, p, i, req, requested[i])
		}
		if lostRace(err) {
			return &RetryError{fmt.Errorf("the address of %s: another node is changing its block: %w", req.Owner, err)}
		}
		if err != nil {
			return err
		}
		req.Reservation.MAC, req.MAC = got.MAC, nil // that of the first address
	}
	return nil
}

// lookUp returns the records that are reserved for a request, the best first. It is the only list that an owner costs: while the
// owner waits for a block, lookUp reads that one.
func (m *Manager) lookUp(ctx context.Context, p Pool, req Request) ([]datastore.Block, error) {
	if req.Awaits.IsValid() {
		r, err := m.read(ctx, p, p.BlockOf(req.Awaits))
		if err != nil {
			return nil, err
		}
		if node := m.awaited(req, r.BlockSpec); req.owns(r.BlockSpec) && node != "" {
			return nil, &RetryError{&RemoteAddressError{req.Awaits, req.Owner, node}}
		}
	}
	records, err := m.list(ctx, datastore.Selector{Pool: p.UID, Owner: req.Owner})
	records = slices.DeleteFunc(records, func(r datastore.Block) bool { return !req.owns(r.BlockSpec) || r.Deleting && r.Node == "" })
	slices.SortFunc(records, CompareReservations)
	return records, err
}

// owns reports whether a block is reserved for the interface of the request.
func (req Request) owns(b datastore.BlockSpec) bool {
	return b.Owner == req.Owner && b.Reservation.Interface == req.Reservation.Interface
}

// CompareReservations orders the blocks of one interface: first the one that it has, or had last.
func CompareReservations(a, b datastore.Block) int {
	rank := func(r datastore.Block) int {
		return slices.Index([]bool{r.InUse, r.Reservation.Used && r.Node != "", r.Reservation.Used, true}, true)
	}
	return cmp.Or(cmp.Compare(rank(a), rank(b)), b.ReservedAt.Compare(a.ReservedAt), a.CIDR.Compare(b.CIDR))
}

// claimOwn claims the first of the records that are reserved for a request, and returns its reservation; zero if there is none.
func (m *Manager) claimOwn(ctx context.Context, p Pool, req Request, records []datastore.Block) (none ipam.Reservation, err error) {
	// Wait for any of them: a container may have the address although its record does not say so yet.
	for _, r := range records {
		if node := m.awaited(req, r.BlockSpec); node != "" && !p.IsOfOtherNodes(r.CIDR.Addr()) {
			return none, &RetryError{&RemoteAddressError{r.CIDR.Addr(), req.Owner, node}}
		}
	}
	ledgerBlocks, _, err := m.readLedger(ctx, p)
	if err != nil {
		return none, err
	}
	for _, r := range records {
		a, l := r.CIDR.Addr(), ipam.BlockOnNode{CIDR: r.CIDR}
		if i := slices.IndexFunc(ledgerBlocks, func(l ipam.BlockOnNode) bool { return l.CIDR == r.CIDR }); i >= 0 {
			l = ledgerBlocks[i]
		}
		switch want := m.withStandby(l, r.BlockSpec, m.wanted(p, l, r, false)); {
		case !req.owns(want): // the reservation has ended, and the next Sync writes that
		case p.IsOfOtherNodes(a):
			return none, otherRackError(p, req.Owner, a)
		case l.InUse > 0:
			return none, &RetryError{&RemoteAddressError{a, req.Owner, m.Node}}
		case l.Claimed && !l.Releasing && l.Revision == r.Revision && l.Reservation.Instance == req.Reservation.Instance:
			return want.Reservation, nil
		case r.Node != "" && r.Node != m.Node:
			return m.reservationOf(m.joined(r.BlockSpec)), m.claimBlock(ctx, l, r, m.joined(r.BlockSpec))
		default:
			// First the ledger stops allocating, or a pod of the former instance could get the address.
			if l.Claimed && l.Reservation.Instance != req.Reservation.Instance {
				if stopped, err := m.Ledger.StopAllocating(ctx, p.UID, r.CIDR); err != nil || !stopped {
					return none, cmp.Or[error](err, &RetryError{&RemoteAddressError{a, req.Owner, m.Node}})
				}
			}
			want.Reservation.Kind, want.Reservation.Instance = req.Reservation.Kind, req.Reservation.Instance
			return want.Reservation, m.claimBlock(ctx, l, r, want)
		}
	}
	return none, nil
}

// otherRackError is the error for an owner whose address is in a range of other nodes.
func otherRackError(p Pool, owner string, a netip.Addr) error {
	r := p.OtherRanges[slices.IndexFunc(p.OtherRanges, func(r ipam.Range) bool { return r.Contains(a) })]
	nodes := fmt.Sprintf("the nodes on %s", r.Subnet)
	if r.Nodes != "" {
		nodes = "the nodes with " + r.Nodes
	}
	return &ipam.FieldError{Path: "ipam.pool", Code: ipam.CodeTryAgainLater, Msg: fmt.Sprintf(
		"address %s of pool %q is reserved for %s, and works only on %s; start it on one of them, or give the address up: underlayctl address release %[1]s",
		a, p.Name, owner, nodes)}
}

// reserveFree reserves a free address of range set i, or the requested one, and returns the reservation. It claims a block if the
// ledger has none.
func (m *Manager) reserveFree(ctx context.Context, p Pool, i int, req Request, requested netip.Addr) (none ipam.Reservation, err error) {
	// An ADD that needs no agent may take each of the free addresses meanwhile.
	for range 2 {
		if requested.IsValid() {
			err = m.claimAddress(ctx, p, requested, req.Owner)
		}
		var free []ipam.BlockOnNode
		if err == nil {
			free, err = m.freeBlocks(ctx, p, i, req.Owner, requested)
		}
		if err == nil && !requested.IsValid() && (len(free) == 0 || free[0].Owner != "" && free[0].Owner != req.Owner) {
			if err = m.claimFree(ctx, p, p.RangeSets[i], req.Owner, len(free) > 0); err == nil {
				free, err = m.freeBlocks(ctx, p, i, req.Owner, requested)
			}
		}
		if err != nil || len(free) == 0 && requested.IsValid() {
			return none, err // the ledger tells the plugin who has the requested address
		}
		for _, l := range free {
			if got, err := m.reserveBlock(ctx, p, l, req); err != nil || !got.IsZero() {
				return got, err
			}
		}
	}
	return none, &RetryError{errors.New("the free addresses of this node were allocated meanwhile")}
}

// freeBlocks returns the blocks of the ledger that may be reserved for an owner: first those that it had last, then those that are
// not in cooldown.
func (m *Manager) freeBlocks(ctx context.Context, p Pool, i int, owner string, requested netip.Addr) ([]ipam.BlockOnNode, error) {
	all, _, err := m.readLedger(ctx, p)
	free := slices.DeleteFunc(all, func(l ipam.BlockOnNode) bool {
		fits := l.CIDR.Addr() == requested || !requested.IsValid() && p.RangeSets[i].CountIn(l.CIDR) > 0
		return !fits || !l.Claimed || l.Releasing || l.InUse > 0 || !l.Reservation.IsZero()
	})
	rank := func(l ipam.BlockOnNode) int { return slices.Index([]bool{l.Owner == owner, l.Owner == "", true}, true) }
	slices.SortStableFunc(free, func(a, b ipam.BlockOnNode) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), a.IdleSince.Compare(b.IdleSince))
	})
	return free, err
}

// reserveBlock writes a reservation into the record of a free block of the ledger, and returns it; zero if the block is no longer
// free. After an error the block is releasing, and the next Sync releases it.
func (m *Manager) reserveBlock(ctx context.Context, p Pool, l ipam.BlockOnNode, req Request) (none ipam.Reservation, err error) {
	cidr := l.CIDR
	want := m.spec(p, cidr, req.Owner)
	if want.Reservation = req.Reservation; req.MAC != nil {
		if want.Reservation.MAC, err = req.MAC(cidr.Addr()); err != nil {
			return none, err
		}
	}
	var r datastore.Block
	cached, _ := m.Cached()
	if i := slices.IndexFunc(cached, func(r datastore.Block) bool { return r.Revision == l.Revision && r.CIDR == cidr }); i >= 0 {
		r = cached[i]
	} else if r, err = m.read(ctx, p, cidr); err != nil {
		return none, err
	}
	// First the ledger stops allocating, or another container could get the address that the record reserves.
	if stopped, err := m.Ledger.StopAllocating(ctx, p.UID, cidr); err != nil || !stopped {
		return none, err
	}
	if r.Node != m.Node || r.Deleting || !r.Reservation.IsZero() {
		return none, nil
	}
	return want.Reservation, m.claimBlock(ctx, l, r, want)
}

// wanted returns the record that a block should have if this node holds it. r is the record that it has; zero for none.
//
// The ledger has the reservation, or knows of its end, if it has seen the last write of the record. Otherwise the record has it:
// after a boot, or if a response was lost. In a recovery, the record may be that of a backup.
func (m *Manager) wanted(p Pool, l ipam.BlockOnNode, r datastore.Block, recovering bool) datastore.BlockSpec {
	want := m.spec(p, l.CIDR, l.Owner)
	want.InUse, want.MAC, want.Reservation = l.InUse > 0, l.MAC, l.Reservation
	switch seen := l.Claimed && (l.Revision == r.Revision || recovering && l.Revision != 0); {
	case l.Reservation.IsZero() && r.Reservation.IsZero():
		if l.InUse == 0 && l.Owner == "" {
			want.Owner = r.Owner // keep the owner, so that it gets the same address after a reboot
		}
	case seen:
	case l.InUse == 0, l.Reservation.IsZero() && (l.Owner == r.Owner || l.Owner == "" && !l.Claimed):
		want.Owner, want.Reservation = r.Owner, r.Reservation
		// A container may have had the address under an earlier ledger.
		if !r.Reservation.IsZero() && (r.Node != "" && r.Ledger != want.Ledger || l.Owner == r.Owner && l.Reservation.Used) {
			want.Reservation.Used = true
		}
	}
	return want
}
