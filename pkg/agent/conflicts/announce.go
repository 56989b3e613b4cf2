package conflicts

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/acd/announce"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// watchFailovers announces the addresses of containers again when the bond that they are on switches to another port. Otherwise the switch would
// send to the old port for minutes. The kernel does the same for macvlan, and for ipvlan since Linux 6.14. It does not
// for guarded containers, whose links are veth pairs. It also announces a virtual machine whose link has its carrier again.
func (t *Task) watchFailovers(ctx context.Context) error {
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	errs, started := event.ErrorLog{Log: t.Log}, false
	hasCarrier := make(map[int]bool) // of host ends
	return h.Watch(ctx, []int{unix.RTNLGRP_LINK}, func(m rtnl.Message) {
		switch l, err := m.Link(); {
		case err != nil:
		case l.NotifyPeers:
			errs.Warn("cannot announce addresses after a failover", t.announceOn(ctx, h, l.Index))
		case !link.IsHostVethName(l.Name):
		case m.Type == unix.RTM_DELLINK, !l.Carrier:
			delete(hasCarrier, l.Index)
		case !hasCarrier[l.Index]:
			hasCarrier[l.Index] = true
			errs.Warn("cannot announce the addresses of a virtual machine", t.announceMachineAt(ctx, h, l))
		}
	}, func() {
		t.failoverMissed.Store(started)
		started = true
	})
}

// announceOn announces the addresses of all containers on an interface, or on any if index is 0. Guarded containers also report their
// multicast groups again, for switches that snoop. The kernel has other containers do so.
func (t *Task) announceOn(ctx context.Context, h *rtnl.Handle, index int) error {
	all := t.State.Snapshot().Ledger.Attachments
	var errs []error
	if slices.ContainsFunc(all, func(a ipam.AttachmentRecord) bool { return a.Shared.Guard }) {
		if err := t.syncGuard(ctx, h); err != nil {
			errs = append(errs, fmt.Errorf("containers of ipvlan with guard may send with the old MAC of the parent: %w", err))
		}
	}
	var ends []rtnl.Link
	// An announcement waits up to 20 ms for the kernel. In turn, the last of 300 containers would be unreachable for seconds.
	var announcing errgroup.Group
	announcing.SetLimit(64)
	failed := make([]error, len(all))
	for i, a := range all {
		if parent := parentOf(h, a).Index; parent == 0 || index != 0 && parent != index || t.isPassive(ctx, h, a) {
			continue
		}
		announcing.Go(func() error { failed[i] = t.announce(ctx, h, a); return nil })
		if !a.Shared.Guard {
			continue
		}
		if end, err := h.LinkByName(link.HostVethName(a.Attachment.String())); err == nil && end.Carrier { // else it cannot receive
			ends = append(ends, end)
		}
	}
	_ = announcing.Wait()
	return errors.Join(errors.Join(errs...), errors.Join(failed...), queryGroups(ends))
}

// syncGuard has guarded ipvlan containers send with the MAC that the parent has now: with fail_over_mac, a bond changes it at a failover.
func (t *Task) syncGuard(ctx context.Context, h *rtnl.Handle) error {
	g, err := guard.Open(ctx, t.Ledger.RunDir())
	if err != nil {
		return err
	}
	defer g.Close()
	return g.Sync(h)
}

// announce announces the addresses that the link of an attachment has now, if it still exists. h is a handle on the host's namespace.
func (t *Task) announce(ctx context.Context, h *rtnl.Handle, a ipam.AttachmentRecord) error {
	if !a.Machine.IsZero() {
		return t.announceMachine(ctx, h, a)
	}
	return inContainer(a, func(h *rtnl.Handle) error {
		l, err := ledger.FindLink(h, a.Attachment)
		if err != nil || !l.Up || l.Kind == "ipvlan" && l.Mode != link.ModeL2 { // those have no neighbours
			return err
		}
		all, err := h.Addrs(l.Index)
		var addrs []netip.Addr
		for _, a := range all {
			if a.Usable() {
				addrs = append(addrs, a.Addr())
			}
		}
		if err != nil || len(addrs) == 0 {
			return err
		}
		return announce.Addresses(l, addrs)
	})
}

// inContainer calls f on a thread in the namespace of an attachment. It is no error if the namespace or a link is gone.
func inContainer(a ipam.AttachmentRecord, f func(*rtnl.Handle) error) error {
	ns, err := ledger.OpenNetns(a.Netns)
	if errors.Is(err, netns.ErrGone) {
		return nil
	}
	if err != nil {
		return err
	}
	defer ns.Close()
	err = ns.Do(func() error {
		h, err := rtnl.Open()
		if err != nil {
			return err
		}
		defer h.Close()
		return f(h)
	})
	if errors.Is(err, rtnl.ErrNotFound) {
		return nil
	}
	return err
}
