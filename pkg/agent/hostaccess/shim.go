package hostaccess

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// hostView is what a container knows of the host: its addresses, and the MAC of the shim.
type hostView struct {
	addrs []rtnl.Addr
	mac   net.HardwareAddr
}

// restoreShim connects the host with all containers that share a shim.
func (t *Task) restoreShim(ctx context.Context, h *rtnl.Handle, s ipam.SharedResources) error {
	shim, own, users, err := t.ensureShim(ctx, h, s)
	if err != nil || shim.Index == 0 {
		return err
	}
	// Without the lock: containers may be attached and released meanwhile.
	var errs []error
	now := make(map[ipam.AttachmentID]hostView)
	for _, u := range users {
		if v := t.configured[s][u.Attachment]; !slices.Equal(own, v.addrs) || !bytes.Equal(shim.MAC, v.mac) {
			if err := withLink(u, func(h *rtnl.Handle, l rtnl.Link) error { return setHost(h, l, own, shim) }); err != nil {
				errs = append(errs, fmt.Errorf("%s: %w", u.Attachment, err))
				continue
			}
		}
		now[u.Attachment] = hostView{own, shim.MAC}
	}
	t.configured[s] = now
	return errors.Join(errs...)
}

// ensureShim creates the shim and the host's routes to its users, where they are missing. The shim is zero if no container needs it. own
// are the host's addresses that containers know.
func (t *Task) ensureShim(ctx context.Context, h *rtnl.Handle, s ipam.SharedResources) (shim rtnl.Link, own []rtnl.Addr, users []ipam.AttachmentRecord, err error) {
	ctx, cancel := context.WithTimeout(ctx, lockTimeout)
	defer cancel()
	unlock, err := fileutil.LockParent(ctx, t.ledger.RunDir(), s.Parent)
	if err != nil {
		return shim, nil, nil, err
	}
	defer unlock()
	if _, users, err = t.ledger.SharedLinkUsers(ctx, s, 0); err != nil {
		return shim, nil, nil, err
	}
	// An ADD that is under way creates the shim itself.
	i := slices.IndexFunc(users, func(u ipam.AttachmentRecord) (exists bool) {
		_ = withLink(u, func(*rtnl.Handle, rtnl.Link) error { exists = true; return nil })
		return exists
	})
	if i < 0 {
		return shim, nil, nil, nil
	}
	on := []string{s.Parent}
	if s.VLAN != 0 {
		on = []string{link.VLANName(s.Parent, s.VLAN), s.Parent}
	}
	for n, name := range on {
		l, err := h.LinkByName(name)
		if err == nil && n == 0 {
			shim, err = createShim(h, l, users[i].Shared.ParentMode)
		}
		if errors.Is(err, rtnl.ErrNotFound) {
			return rtnl.Link{}, nil, nil, nil
		}
		if err != nil {
			return shim, nil, nil, err
		}
		addrs, err := h.Addrs(l.Index)
		if err != nil {
			return shim, nil, nil, err
		}
		own = append(own, addrs...)
	}
	return shim, own, users, attachment.SyncShimRoutes(h, shim, own, users)
}

// createShim creates a shim of the kind and mode that containers have on the parent.
func createShim(h *rtnl.Handle, parent rtnl.Link, mode string) (rtnl.Link, error) {
	for _, m := range []string{link.ModeL2, link.ModeL3, link.ModeL3S} {
		if i := (link.Ipvlan{Mode: m, Flag: link.FlagBridge}); i.ParentMode() == mode {
			return link.EnsureShim(h, parent, "ipvlan", i.Create)
		}
	}
	return link.EnsureShim(h, parent, "macvlan", link.Macvlan{Mode: link.ModeBridge}.Create)
}

// withLink calls f with the link of an attachment, unless it was deleted.
func withLink(a ipam.AttachmentRecord, f func(*rtnl.Handle, rtnl.Link) error) error {
	h, l, err := ledger.OpenLink(a)
	if err == nil {
		defer h.Close()
		err = f(h, l)
	}
	if errors.Is(err, netns.ErrGone) || errors.Is(err, rtnl.ErrNotFound) {
		return nil
	}
	return err
}

// setHost has a container reach the host at its present addresses, and removes what it knows of earlier ones: another machine may have
// them now.
func setHost(h *rtnl.Handle, l rtnl.Link, own []rtnl.Addr, shim rtnl.Link) error {
	addrs, err := h.Addrs(l.Index)
	if err != nil {
		return err
	}
	container := attachment.Running{NL: h, Link: l}
	hosts, err := container.HostAddresses(own)
	if err != nil {
		return err
	}
	if l.Kind == "ipvlan" && l.Mode != link.ModeL2 {
		return errors.Join(attachment.ConnectContainerToHost(h, l.Index, hosts, nil), container.UpdateHostRoutes(nil, hosts))
	}
	known, err := h.PermanentNeighs(l.Index)
	errs := []error{err, attachment.ConnectContainerToHost(h, l.Index, hosts, shim.MAC)}
	for _, o := range own { // also others than the first, such as a virtual address of keepalived
		if o.Usable() && !o.Addr().IsLinkLocalUnicast() && slices.ContainsFunc(addrs, func(a rtnl.Addr) bool { return a.Contains(o.Addr()) }) {
			errs = append(errs, h.SetNeigh(l.Index, o.Addr(), shim.MAC))
		}
	}
	var former []netip.Addr // addresses of the host
	for _, n := range known {
		if bytes.Equal(n.LLAddr, shim.MAC) && !slices.ContainsFunc(own, func(a rtnl.Addr) bool { return a.Addr() == n.Dst }) {
			former = append(former, n.Dst)
		}
	}
	errs = append(errs, container.UpdateHostRoutes(former, hosts))
	for _, a := range former {
		errs = append(errs, h.DeleteNeigh(l.Index, a))
	}
	return errors.Join(errs...)
}
