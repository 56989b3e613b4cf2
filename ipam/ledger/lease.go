package ledger

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// SetLease replaces the lease of an attachment that was read before, and its address with it. The server is the authority, so
// the address needs no pool. The error is ErrChanged if the attachment was deleted, has released its lease or was added again, and
// *ipam.AddressInUseError if another one has the address.
func (l *Ledger) SetLease(ctx context.Context, read ipam.AttachmentRecord, lease *ipam.Lease) error {
	return l.update(ctx, func(t *tx) error {
		old, err := t.unchanged(read)
		switch {
		case err != nil:
			return err
		case old == nil || old.Lease == nil:
			return ErrChanged
		}
		return t.setLease(*old, lease)
	})
}

func (t *tx) setLease(old ipam.AttachmentRecord, lease *ipam.Lease) error {
	next := old
	if next.Lease, next.Addresses = lease, nil; lease.IsBound() {
		next.Pool, next.MAC, next.Addresses = old.Attachment.Network, lease.Client.MAC, []netip.Addr{lease.Address.Addr()}
	}
	for _, a := range old.Addresses {
		r, err := t.allocatedTo(old, a)
		if err == nil && !slices.Contains(next.Addresses, a) {
			err = t.releaseAddress(old, r, ipam.ReleaseRequest{})
		}
		if err != nil {
			return err
		}
	}
	if lease.IsBound() {
		if err := t.allocateLeased(next); err != nil {
			return err
		}
	}
	return t.setAttachment(old, next)
}

// allocateLeased writes the record of an attachment's leased address.
func (t *tx) allocateLeased(a ipam.AttachmentRecord) error {
	addr := a.Lease.Address.Addr()
	old, err := t.address("", addr)
	if err != nil {
		return err
	}
	next := ipam.AddressRecord{Pool: a.Pool, Address: a.Lease.Address, Gateway: a.Lease.Gateway, State: ipam.Allocated, Attachment: a.Attachment,
		Owner: cmp.Or(a.Lease.Client.Owner, a.Owner), MAC: a.MAC, Since: t.now, LeaseEnd: a.Lease.End}
	switch {
	case old.State == ipam.Allocated && old.Attachment == a.Attachment:
		next.Since = old.Since
	case old.State == ipam.Allocated, !old.Reservation.IsZero() && !old.Expired(t.now):
		return &ipam.AddressInUseError{Addr: addr, Reason: old.Description()}
	default:
		t.log(eventAllocated, a, addr, false)
	}
	return t.setAddress(old, next)
}

// afterLease returns the record of an address whose lease has ended. It only remembers the address for its owner.
func (t *tx) afterLease(a ipam.AttachmentRecord, r ipam.AddressRecord) ipam.AddressRecord {
	if a.Lease.Client.Owner == "" {
		return ipam.AddressRecord{}
	}
	return ipam.AddressRecord{Pool: r.Pool, Address: r.Address, Gateway: r.Gateway, State: ipam.Cooldown, Attachment: r.Attachment,
		Owner: r.Owner, MAC: r.MAC, Since: t.now, Until: t.now.Add(ipam.LongCooldown)}
}

// LastLeased returns the address that an owner had last on the network and interface of an attachment, also before a reboot; zero
// if none is known.
func (l *Ledger) LastLeased(ctx context.Context, owner string, a ipam.AttachmentID) (netip.Addr, error) {
	var last ipam.AddressRecord
	err := l.view(ctx, func(t *tx) error {
		return t.scanIndex(bucketOwner, ownerPrefix("", owner, a), func(k, _ []byte) (bool, error) {
			addr, _ := parseAddrKey(k)
			r, err := t.address("", addr)
			if addr.Is4() && r.Attachment.Network == a.Network && r.Attachment.IfName == a.IfName && r.Since.After(last.Since) {
				last = r
			}
			return err == nil, err
		})
	})
	return last.Address.Addr(), err
}

// OpenLeased returns the link of an attachment that has a lease, and its namespace, which the caller closes. The error is ErrNoLink if
// either is gone.
func OpenLeased(a ipam.AttachmentRecord) (ns *netns.NS, l rtnl.Link, err error) {
	if ns, err = OpenNetns(a.Netns); err == nil {
		var h *rtnl.Handle
		if h, err = rtnl.OpenAt(ns.Fd()); err == nil {
			l, err = h.LinkByIndex(a.Lease.Client.Index)
			h.Close()
		}
		if err != nil {
			ns.Close()
		}
	}
	if errors.Is(err, netns.ErrGone) || errors.Is(err, rtnl.ErrNotFound) {
		err = ErrNoLink
	}
	return ns, l, err
}

// ErrNoLink is returned by OpenLeased.
var ErrNoLink = errors.New("the link of the container no longer exists")

// restoreLeases puts the saved attachments with a lease into a new ledger, if their containers still run. The kernel shows
// nothing of a lease but its address.
func (l *Ledger) restoreLeases(t *tx, all savedAddresses) (restored map[ipam.AttachmentID]bool, err error) {
	boot, err := l.bootID()
	restored = make(map[ipam.AttachmentID]bool)
	for _, s := range all {
		if s.Leased == nil || !s.Leased.Lease.IsBound() || s.Boot != boot {
			continue
		}
		ns, _, err := OpenLeased(*s.Leased)
		if errors.Is(err, ErrNoLink) {
			continue
		}
		if err != nil {
			return nil, err
		}
		ns.Close()
		if err := errors.Join(t.setAddress(ipam.AddressRecord{}, s.AddressRecord), t.setAttachment(ipam.AttachmentRecord{}, *s.Leased)); err != nil {
			return nil, err
		}
		restored[s.Attachment] = true
	}
	return restored, err
}
