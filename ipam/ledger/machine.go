package ledger

import (
	"context"
	"errors"
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
)

// TakeOver records that a live migration has moved the machine of an attachment to this node: it clears Machine.Standby. The agent
// then makes this node the holder of the blocks. TakeOver does nothing if there is no record, or the attachment is no standby.
func (l *Ledger) TakeOver(ctx context.Context, a ipam.AttachmentID) error {
	return l.update(ctx, func(t *tx) error {
		old, _, err := t.attachment(a)
		if err != nil || !old.Machine.Standby {
			return err
		}
		next := old
		next.Machine.Standby = false
		for _, addr := range old.Addresses {
			err = errors.Join(err, t.changeRole(old.Tenant, addr, ipam.RoleStandby, ipam.RoleTakesOver))
		}
		return errors.Join(err, t.setAttachment(old, next))
	})
}

// SetTakesOver gives the allocated address of a block ipam.RoleTakesOver if it has no role, or takes that role away.
func (l *Ledger) SetTakesOver(ctx context.Context, poolUID string, cidr netip.Prefix, pending bool) error {
	return l.update(ctx, func(t *tx) error {
		p, known, err := t.poolByUID(poolUID)
		switch {
		case err != nil || !known:
			return err
		case pending:
			return t.changeRole(p.Tenant, cidr.Addr(), "", ipam.RoleTakesOver)
		}
		return t.changeRole(p.Tenant, cidr.Addr(), ipam.RoleTakesOver, "")
	})
}

// changeRole does nothing unless the address is allocated, and has the role from.
func (t *tx) changeRole(tenant string, a netip.Addr, from, to ipam.Role) error {
	old, err := t.address(tenant, a)
	if err != nil || old.State != ipam.Allocated || old.Role != from {
		return err
	}
	next := old
	next.Role = to
	return t.setAddress(old, next)
}

// roleOf returns the role that an address has when it is allocated. old is its record before.
func roleOf(old ipam.AddressRecord, req ipam.AllocateRequest) ipam.Role {
	switch {
	case req.Machine.Standby:
		return ipam.RoleStandby
	case old.Role != "": // a repeated ADD
		return ipam.RoleTakesOver
	}
	return ""
}

// alwaysReserves reports whether a request reserves its addresses also in a pool that is not sticky.
func alwaysReserves(req ipam.AllocateRequest) bool {
	return req.Kind.AlwaysReserves() && req.Pool.UID != "" && !req.Pool.Routed
}

// checkMachine refuses a pool that cannot keep the addresses of a virtual machine or an IPAMClaim, or cannot give them to a standby.
func checkMachine(req ipam.AllocateRequest) error {
	p := req.Pool
	if !alwaysReserves(req) {
		if req.Machine.Standby && (p.UID != "" || len(req.Addresses) < len(p.RangeSets)) {
			return ipam.FieldErrorf("ipam", "virtual machine %s cannot migrate with the addresses of pool %q, which are those of one node; use an IPPool of mode Flat",
				req.Machine.Name, p.Name)
		}
		return nil
	}
	for _, set := range p.RangeSets {
		if !p.BlockOf(set[0].First).IsSingleIP() {
			return ipam.FieldErrorf("ipam.pool", "%q has blocks of several addresses, and so cannot reserve one for %s; use an IPPool without blockSize", p.Name, req.Name)
		}
	}
	return nil
}
