package leases

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// maintain makes one attempt to extend a lease that is due, or to get one back that is lost. Each step changes the container before the
// ledger: an agent that is killed between the two repeats the step.
func (t *Task) maintain(ctx context.Context, id ipam.AttachmentID) error {
	a, _, _, err := t.Ledger.Attachment(ctx, id) // the snapshot may lack the last attempt
	if err != nil || !isKept(a) || !isDue(a.Lease, time.Now()) {
		return err
	}
	if !a.Machine.IsZero() {
		if err := t.withPort(ctx, a, checkActive); errors.Is(err, errPassive) {
			return cmp.Or(t.follow(ctx, a), err)
		} else if err != nil {
			return err
		}
	}
	e, done, err := open(ctx, a)
	if err != nil {
		return err
	}
	defer done()
	if a.Lease.Lost != "" {
		return t.regain(ctx, e, a)
	}
	var l *ipam.Lease
	if err = errSilent; time.Now().Before(a.Lease.Rebind) {
		l, err = e.renew(ctx, a.Lease)
		t.count("renew", err)
	}
	// Also after the end, the servers have the first word: the clock may have been set.
	if errors.Is(err, errSilent) && !time.Now().Before(a.Lease.Rebind) {
		l, err = e.rebind(ctx, a.Lease)
		t.count("rebind", err)
	}
	var refused refusal
	switch {
	case err == nil:
		return t.apply(ctx, e, a, l)
	case errors.As(err, &refused):
		return t.lose(ctx, e, a, err.Error())
	case ctx.Err() == nil && !time.Now().Before(a.Lease.End):
		return t.lose(ctx, e, a, fmt.Sprintf("it has expired: %v", cmp.Or(e.ignored, err)))
	}
	return cmp.Or(e.ignored, err)
}

// regain asks for the address of a lost lease. It takes no other: neither a runtime nor a guest would learn of it.
func (t *Task) regain(ctx context.Context, e *exchange, a ipam.AttachmentRecord) error {
	addr := a.Lease.Address.Addr()
	l, err := e.discover(ctx, addr, true)
	if err == nil {
		err = t.declineIfUsed(ctx, e, a, l)
	}
	if t.count("regain", err); err != nil {
		return cmp.Or(e.ignored, err)
	}
	if err := t.apply(ctx, e, a, l); err != nil {
		return err
	}
	t.event(api.LeaseRestored, a, addr, "the container has its leased address again")
	return nil
}

// apply gives a container the lease that has followed that of its record.
func (t *Task) apply(ctx context.Context, e *exchange, a ipam.AttachmentRecord, l *ipam.Lease) error {
	l.Address = a.Lease.Address // the runtime has this mask
	err := t.withPort(ctx, a, func(g *guard.Guard, index int) error {
		if err := g.ExtendLease(index, l.Server, l.End); err != nil || a.Lease.Lost == "" {
			return err
		}
		return g.SetLeased(index, l.Address)
	})
	if err != nil {
		return err
	}
	if a.Machine.IsZero() {
		err = t.configure(ctx, e, a, l)
	}
	return errors.Join(err, t.store(ctx, a, l))
}

// configure sets the lifetime of the address and the routes. An address that the container itself has removed stays away.
func (t *Task) configure(ctx context.Context, e *exchange, a ipam.AttachmentRecord, l *ipam.Lease) error {
	h, err := rtnl.OpenAt(e.ns.Fd())
	if err != nil {
		return err
	}
	defer h.Close()
	addrs, err := h.Addrs(e.Index)
	has := slices.ContainsFunc(addrs, func(have rtnl.Addr) bool { return have.Prefix == l.Address })
	ended := a.Lease.Lost != "" || time.Until(a.Lease.End) < time.Second // the kernel counts whole seconds
	if err != nil || !has && !ended {
		return err
	}
	if err := h.SetAddrLifetime(e.Index, l.Address, l.End); err != nil {
		return err
	}
	old, want := a.Lease.Routes, l.Routes
	if ended { // the routes have gone with the address
		old = nil
		if l.Gateway.IsValid() && !l.Address.Contains(l.Gateway) {
			want = slices.Insert(slices.Clone(want), 0, ipam.Route{Dst: netip.PrefixFrom(l.Gateway, 32), GW: netip.IPv4Unspecified(), Scope: onLink()})
		}
		if a.Derived.Services != "" { // no list has this revision, so the task containers writes these routes again
			err = t.Ledger.UpdateDerived(ctx, a.Attachment, func(r *ipam.AttachmentRecord) { r.Derived.Services = "lost" })
		}
	}
	if slices.EqualFunc(old, want, ipam.Route.Equal) {
		return err
	}
	c := attachment.Running{NL: h, Link: e.link}
	return errors.Join(err, c.UpdatePoolRoutes(old, want, []ipam.AddressRecord{{Address: l.Address, Gateway: l.Gateway}}))
}

// lose takes the address from a container: the server may give it to another machine now.
func (t *Task) lose(ctx context.Context, e *exchange, a ipam.AttachmentRecord, reason string) error {
	h, err := rtnl.OpenAt(e.ns.Fd())
	if err != nil {
		return err
	}
	defer h.Close()
	err = t.withPort(ctx, a, func(g *guard.Guard, index int) error {
		if err := checkActive(g, index); err != nil { // the machine has left during the exchange
			return err
		}
		return g.SetLeased(index, netip.Prefix{})
	})
	if err := errors.Join(err, h.DeleteAddr(e.Index, a.Lease.Address)); err != nil {
		return err
	}
	lost := *a.Lease
	lost.Lost = reason
	if err := t.Ledger.SetLease(ctx, a, &lost); err != nil {
		return err
	}
	t.event(api.LeaseLost, a, lost.Address.Addr(), "the container has lost its leased address: "+reason)
	return nil
}

// withPort calls f with the index of an attachment's host end, if it has guard.
func (t *Task) withPort(ctx context.Context, a ipam.AttachmentRecord, f func(g *guard.Guard, index int) error) error {
	if !a.Shared.Guard {
		return nil
	}
	index, err := hostEnd(a)
	if err != nil {
		return err
	}
	g, err := guard.Load(ctx, t.Ledger.RunDir())
	if err != nil {
		return err
	}
	defer g.Close()
	return f(g, index)
}

// hostEnd returns the index of the host end of an attachment with guard.
func hostEnd(a ipam.AttachmentRecord) (int, error) {
	h, err := rtnl.Open()
	if err != nil {
		return 0, err
	}
	defer h.Close()
	end, err := h.LinkByName(attachment.HostVethName(a.Attachment))
	if errors.Is(err, rtnl.ErrNotFound) {
		err = ledger.ErrNoLink
	}
	return end.Index, err
}
