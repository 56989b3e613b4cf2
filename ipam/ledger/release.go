package ledger

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
)

// ErrChanged is returned by Release and ReleaseAddress if another command has changed the record since the caller read it.
var ErrChanged = errors.New("the record has changed since it was read")

// Release releases everything that an attachment has, and returns its former record; zero if it had none.
func (l *Ledger) Release(ctx context.Context, req ipam.ReleaseRequest) (released ipam.AttachmentRecord, err error) {
	if err := validateAttachment(req.Attachment); err != nil {
		return released, err
	}
	err = l.update(ctx, func(t *tx) error {
		r, found, err := t.attachment(req.Attachment)
		if released = r; err != nil || !found {
			return err
		}
		if req.Expected.Attachment != (ipam.AttachmentID{}) && !req.Expected.SameVersion(r) {
			return ErrChanged
		}
		return errors.Join(t.release(r, req), t.expire(r.Tenant))
	})
	if err != nil {
		return ipam.AttachmentRecord{}, err
	}
	return released, nil
}

// release releases the addresses of an attachment and deletes its record.
func (t *tx) release(r ipam.AttachmentRecord, req ipam.ReleaseRequest) error {
	for _, a := range r.Addresses {
		old, err := t.allocatedTo(r, a)
		if err != nil {
			return err
		}
		if err := t.releaseAddress(r, old, req); err != nil {
			return err
		}
	}
	return t.setAttachment(r, ipam.AttachmentRecord{})
}

// releaseAddress ends the allocation of an address to an attachment.
func (t *tx) releaseAddress(attachment ipam.AttachmentRecord, r ipam.AddressRecord, req ipam.ReleaseRequest) error {
	a := r.Address.Addr()
	if attachment.Lease != nil {
		t.log(eventReleased, attachment, a, false)
		return t.setAddress(r, t.afterLease(attachment, r))
	}
	b, claimed, err := t.blockAt(r.Tenant, a)
	if err != nil {
		return err
	}
	id := ipam.Pool{Name: r.Pool, UID: r.PoolUID}.ID()
	if claimed { // a local pool may have allocated the address, but the pool of the block decides its cooldown
		id = ipam.Pool{UID: b.PoolUID}.ID()
		next := b
		next.IdleSince = t.now
		if err := errors.Join(t.setBlock(r.Tenant, b, next), t.notePoolUse(b.PoolUID, false)); err != nil {
			return err
		}
	}
	p, known, err := t.pool(id)
	if err != nil {
		return err
	}
	if !known {
		p = ipam.Pool{Name: r.Pool, Cooldown: ipam.DefaultCooldown}
	}
	t.log(eventReleased, attachment, a, r.Requested)
	if !claimed && (r.PoolUID != "" || r.Tenant != "") || b.Releasing {
		return t.setAddress(r, ipam.AddressRecord{}) // no cooldown: this ledger allocates no more addresses from the block
	}
	return t.setAddress(r, afterRelease(p, r, req, t.now))
}

// afterRelease returns the new record of a released address; zero if the address becomes free immediately.
func afterRelease(p ipam.Pool, r ipam.AddressRecord, req ipam.ReleaseRequest, now time.Time) ipam.AddressRecord {
	if !p.Sticky && !r.Reservation.Kind.AlwaysReserves() {
		r.Reservation = ipam.Reservation{}
	}
	r.Pool, r.PoolUID, r.Since, r.Role = p.Name, p.UID, now, ""
	for _, c := range req.Conflicts {
		if normalize(c.Address) == r.Address.Addr() && !r.Reservation.Used {
			r.State, r.Until, r.Reason, r.Reservation = ipam.Quarantined, now.Add(quarantine(p)), c.Reason, ipam.Reservation{}
			return r
		}
	}
	r.State = ipam.Cooldown
	switch {
	case !r.Reservation.IsZero():
		if r.Reservation.Used = r.Reservation.Used || !req.Rollback; p.UID == "" {
			r.Until = now.Add(max(p.StickyFor, p.Cooldown))
		}
	case r.Requested: // the container requests the same address when it restarts, and fails if another container has it
		r.Until = now.Add(max(p.Cooldown, ipam.LongCooldown))
	case p.Cooldown <= 0, req.Rollback:
		return ipam.AddressRecord{}
	default:
		r.Until = now.Add(p.Cooldown)
	}
	return r
}

func quarantine(p ipam.Pool) time.Duration {
	if p.Quarantine <= 0 {
		return ipam.DefaultQuarantine
	}
	return p.Quarantine
}

// ReleaseAddress releases the address of a record that Addresses has returned. If the address is allocated, it is removed
// from its attachment, and its cooldown begins. Otherwise it becomes free immediately.
func (l *Ledger) ReleaseAddress(ctx context.Context, r ipam.AddressRecord) error {
	return l.update(ctx, func(t *tx) error {
		a := r.Address.Addr()
		if now, err := t.address(r.Tenant, a); err != nil {
			return err
		} else if now != r {
			return fmt.Errorf("address %s: %w", a, ErrChanged)
		}
		if t.byHand = true; r.State != ipam.Allocated {
			return t.setAddress(r, ipam.AddressRecord{})
		}
		have, _, err := t.attachment(r.Attachment)
		if err != nil {
			return err
		}
		next := have
		next.Addresses = slices.DeleteFunc(slices.Clone(have.Addresses), func(b netip.Addr) bool { return a == b })
		if have.Lease != nil {
			next.Lease = &ipam.Lease{} // nothing is left to renew
		}
		return errors.Join(t.releaseAddress(have, r, ipam.ReleaseRequest{}), t.setAttachment(have, next))
	})
}

// Quarantine quarantines a free address that another machine on the network or this host itself uses. id is the ID of the pool.
// If the address is not free, nothing changes, and done is false.
func (l *Ledger) Quarantine(ctx context.Context, id string, a netip.Addr, reason string) (done bool, err error) {
	a = normalize(a)
	err = l.update(ctx, func(t *tx) error {
		done = false
		p, known, err := t.pool(id)
		if err != nil || !known {
			return err
		}
		done, err = t.withhold(p, a, ipam.AddressRecord{State: ipam.Quarantined, Until: t.now.Add(quarantine(p)), Reason: reason})
		return err
	})
	return done && err == nil, err
}

// ReleaseMissing releases the attachments whose namespace has been missing for minAge, and returns them. For the others in missing,
// it records when they were first missing; for those in present, it clears that time.
func (l *Ledger) ReleaseMissing(ctx context.Context, missing, present []ipam.AttachmentRecord, minAge time.Duration) (released []ipam.AttachmentRecord, err error) {
	err = l.update(ctx, func(t *tx) error {
		released = nil
		for _, read := range missing {
			r, err := t.unchanged(read)
			if err != nil {
				return err
			}
			if r == nil {
				continue
			}
			age := t.now.Sub(r.NetnsMissingSince)
			switch {
			case r.NetnsMissingSince.IsZero() || age < 0: // found missing for the first time, or the clock was set back
				err = t.setMissingSince(r, t.now)
			case age >= minAge:
				err = t.release(*r, ipam.ReleaseRequest{})
				released = append(released, *r)
			}
			if err != nil {
				return err
			}
		}
		for _, read := range present {
			r, err := t.unchanged(read)
			if err == nil && r != nil {
				err = t.setMissingSince(r, time.Time{})
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return released, nil
}

// unchanged returns the record of an attachment; nil if another ADD or a DEL has changed it since it was read.
func (t *tx) unchanged(read ipam.AttachmentRecord) (*ipam.AttachmentRecord, error) {
	r, found, err := t.attachment(read.Attachment)
	if err != nil || !found || !read.SameVersion(r) {
		return nil, err
	}
	return &r, nil
}

func (t *tx) setMissingSince(r *ipam.AttachmentRecord, since time.Time) error {
	next := *r
	next.NetnsMissingSince = since
	return t.setAttachment(*r, next)
}
