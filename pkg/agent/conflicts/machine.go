package conflicts

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/acd/announce"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// portOf returns what package guard knows of the port of a virtual machine. One that is gone, or not yet there, is passive. h is a
// handle on the host's namespace.
func (t *Task) portOf(ctx context.Context, h *rtnl.Handle, a ipam.AttachmentRecord) (guard.State, error) {
	passive := guard.State{Passive: true}
	end, err := h.LinkByName(link.HostVethName(a.Attachment.String()))
	if errors.Is(err, rtnl.ErrNotFound) {
		return passive, nil
	}
	if err != nil {
		return passive, err
	}
	g, err := guard.Open(ctx, t.Ledger.RunDir())
	if errors.Is(err, guard.ErrNotLoaded) {
		return passive, nil
	}
	if err != nil {
		return passive, err
	}
	defer g.Close()
	s, ok, err := g.State(end.Index)
	if !ok {
		return passive, err
	}
	return s, nil
}

// isPassive reports whether an attachment is that of a virtual machine that runs on another node. That node acts for it.
func (t *Task) isPassive(ctx context.Context, h *rtnl.Handle, a ipam.AttachmentRecord) bool {
	if a.Machine.IsZero() {
		return false
	}
	s, err := t.portOf(ctx, h, a)
	if err != nil && ctx.Err() == nil {
		t.Log.Warn("cannot find out whether a virtual machine runs on this node", "machine", a.Machine.Name, "err", err)
	}
	return s.Passive
}

// announceMachine announces the addresses of a virtual machine that runs here, with the MAC of the guest: the link of the pod has
// neither. Before KubeVirt has rewired the pod, there is no guest, and the ADD may still be probing.
func (t *Task) announceMachine(ctx context.Context, h *rtnl.Handle, a ipam.AttachmentRecord) error {
	s, err := t.portOf(ctx, h, a)
	addrs := slices.DeleteFunc(s.Addresses, netip.Addr.IsLinkLocalUnicast) // the guest chooses its own
	if s.Passive || len(addrs) == 0 {
		return err
	}
	return inContainer(a, func(inside *rtnl.Handle) error {
		l, err := ledger.FindRewired(inside, a.Attachment)
		if err != nil || !l.Carrier {
			return err
		}
		if err := link.WaitOperational(inside, l.Index); err != nil {
			return err
		}
		l.MAC = s.MAC
		return announce.Addresses(l, addrs)
	})
}

// announceMachineAt announces the virtual machine behind a host end that has its carrier again, if there is one. The kernel does
// that for a container, but a guest does not notice the carrier of its pod's link.
func (t *Task) announceMachineAt(ctx context.Context, h *rtnl.Handle, end rtnl.Link) error {
	for _, a := range t.State.Snapshot().Ledger.Attachments {
		if !a.Machine.IsZero() && link.HostVethName(a.Attachment.String()) == end.Name {
			return t.announceMachine(ctx, h, a)
		}
	}
	return nil
}
