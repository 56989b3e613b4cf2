package vxlan

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/reconciler"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// table is the kernel's table of neighbours and FDB entries, as far as it is about our devices.
type table struct {
	h       *rtnl.Handle
	links   *rtnl.IfIndexCache
	devices []string
	observe func(e Entry, exists bool) // is EntryReconciler.Observe
}

func openTable(ns *netns.NS, devices []string) (*table, error) {
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return nil, err
	}
	return &table{h: h, links: rtnl.NewIfIndexCache(h), devices: devices}, nil
}

// Close implements Kernel.
func (t *table) Close() { t.h.Close() }

// List implements Kernel.
func (t *table) List(ctx context.Context) (out []Entry, err error) {
	t.links.Reset()
	for _, dev := range t.devices {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		index, err := t.links.Index(dev)
		var more []Entry
		if err == nil {
			more, err = rtnl.SelectNeighs(t.h, out, index, func(n rtnl.Neigh) (Entry, bool) {
				e := readEntry(n)
				e.Dev = dev
				return e, e.Kind != 0
			})
		}
		if errors.Is(err, rtnl.ErrNotFound) || errors.Is(err, unix.ENODEV) {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("list neighbours and FDB of %q: %w", dev, err)
		}
		out = more
	}
	return out, nil
}

// readEntry returns an entry without its device; its Kind is 0 if it is not one of ours.
func readEntry(n rtnl.Neigh) (e Entry) {
	e.Addr = n.Dst
	copy(e.MAC[:], n.LLAddr)
	switch {
	case n.Family != unix.AF_BRIDGE:
		if n.State&unix.NUD_PERMANENT != 0 && n.Dst.IsValid() {
			e.Kind = Neighbour
		}
	case n.Master != 0:
		if n.State == unix.NUD_NOARP && n.VLAN == 0 && n.Flags&unix.NTF_EXT_LEARNED == 0 {
			e.Kind, e.Addr = FDBMaster, netip.Addr{}
		}
	case n.State&unix.NUD_PERMANENT != 0 && n.Flags&unix.NTF_SELF != 0 && n.Dst.IsValid():
		e.Kind, e.ownRemote = FDBSelf, n.OwnRemote
	}
	return e
}

// Change implements Kernel.
func (t *table) Change(ctx context.Context, changes []reconciler.Change[Entry]) ([]error, error) {
	return rtnl.BatchEach(ctx, t.h, changes, t.requests)
}

// requests is the message for a change. The kernel puts a new entry in the place of an old
// one, also of one that it has learned.
func (t *table) requests(c reconciler.Change[Entry]) ([]*nl.NetlinkRequest, error) {
	e, kind, flags := c.New, unix.RTM_NEWNEIGH, unix.NLM_F_CREATE|unix.NLM_F_REPLACE
	if c.Op == reconciler.Delete {
		e, kind, flags = c.Old, unix.RTM_DELNEIGH, 0
	} else if e.flood() {
		flags = unix.NLM_F_CREATE | unix.NLM_F_APPEND
	}
	if !slices.Contains(t.devices, e.Dev) {
		return nil, errors.New("the device is not one of ours")
	}
	index, err := t.links.Index(e.Dev)
	if err != nil {
		return nil, err
	}
	n := rtnl.Neigh{Index: index, Family: unix.AF_BRIDGE, State: unix.NUD_PERMANENT, Dst: e.Addr, LLAddr: e.MAC[:]}
	switch e.Kind {
	case Neighbour:
		n.Family = unix.AF_INET6
		if e.Addr.Is4() {
			n.Family = unix.AF_INET
		}
		if c.Op == reconciler.Delete {
			n.LLAddr = nil
		}
	case FDBSelf:
		n.Flags = unix.NTF_SELF
	case FDBMaster:
		n.State, n.Flags = unix.NUD_NOARP, unix.NTF_MASTER // "static"; permanent ones are the bridge's own
	}
	if e.ownRemote { // without an address, all entries of the MAC are deleted
		n.Dst = netip.Addr{}
	}
	return []*nl.NetlinkRequest{rtnl.NeighRequest(kind, flags, n)}, nil
}

// Watch implements Kernel.
func (t *table) Watch(ctx context.Context, notify func(reconciler.Event)) error {
	fd, err := t.h.Netns()
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	// Handle.Watch would leave out the notifications about our neighbours, but for the last one of each deletion.
	return rtnl.Watch(ctx, fd, unix.NETLINK_ROUTE, []int{unix.RTNLGRP_LINK, unix.RTNLGRP_NEIGH}, func(m rtnl.Message) {
		if e := t.event(m); e != 0 {
			notify(e)
		}
	}, func() { notify(reconciler.Environment) })
}

// event is what a message means; 0 for nothing. Neighbours of other devices come and go all
// the time.
func (t *table) event(m rtnl.Message) reconciler.Event {
	switch m.Type {
	case unix.RTM_NEWNEIGH, unix.RTM_DELNEIGH:
		if n, err := m.Neigh(); err == nil {
			return t.entryEvent(n, m.Type == unix.RTM_NEWNEIGH)
		}
	case unix.RTM_NEWLINK, unix.RTM_DELLINK:
		if !t.links.HasLink(m) {
			return 0
		}
		// The state of a port deletes no entry. A bridge reports it once more after its forward delay of 15 s, also without STP.
		if m.Type == unix.RTM_NEWLINK && len(m.Body) > 0 && m.Body[0] == unix.AF_BRIDGE {
			return reconciler.Foreign
		}
	}
	return reconciler.Environment
}

// entryEvent is event for an entry. Notifications about FDB entries do not say who has changed them, so the reconciler
// gets the entry itself, and compares it with the desired one.
func (t *table) entryEvent(n rtnl.Neigh, exists bool) reconciler.Event {
	if !t.links.Has(n.Index, "") || n.VLAN != 0 {
		return 0
	}
	e := readEntry(n)
	var err error
	if e.Dev, err = t.links.Name(n.Index); err != nil || !slices.Contains(t.devices, e.Dev) || e.ownRemote {
		return reconciler.Ours
	}
	// An entry that is not ours has taken the place of ours with the same key, if there was one.
	switch {
	case e.Kind != 0:
		t.observe(e, exists)
	case n.Family != unix.AF_BRIDGE:
		t.observe(Entry{Kind: Neighbour, Dev: e.Dev, Addr: e.Addr}, false)
	case n.Master == 0:
		t.observe(Entry{Kind: FDBSelf, Dev: e.Dev, MAC: e.MAC, Addr: e.Addr}, false)
	default:
		for _, dev := range t.devices { // a bridge has one entry for a MAC, at any port
			t.observe(Entry{Kind: FDBMaster, Dev: dev, MAC: e.MAC}, false)
		}
	}
	return 0
}
