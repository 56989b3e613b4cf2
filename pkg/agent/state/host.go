package state

import (
	"context"
	"errors"
	"iter"
	"maps"
	"reflect"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/routetable"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Host is the network of this host when it could last be read.
type Host struct {
	// HostState has the links with addresses, and the default routes.
	rtnl.HostState
	byIndex map[int]*rtnl.Link
	byName  map[string]*rtnl.Link
}

// LinkByIndex returns any link of the host, without its addresses.
func (h Host) LinkByIndex(index int) (l rtnl.Link, ok bool) { return found(h.byIndex[index]) }

// LinkByName returns any link of the host, without its addresses. It does not know alternative names.
func (h Host) LinkByName(name string) (l rtnl.Link, ok bool) { return found(h.byName[name]) }

// FindLink returns the link with a name or an alternative name, with its addresses.
func (h Host) FindLink(name string) (l rtnl.Link, ok bool) {
	if l, ok := h.LinkByName(name); ok {
		return h.withAddresses(l), true
	}
	return h.find(func(l *rtnl.Link) bool { return slices.Contains(l.AltNames, name) })
}

// FindVLAN returns the sub-interface of a parent for a VLAN ID, whatever its name, with its addresses.
func (h Host) FindVLAN(parent rtnl.Link, id int) (l rtnl.Link, ok bool) {
	return h.find(func(l *rtnl.Link) bool { return l.Kind == "vlan" && l.VLAN == id && l.IsOn(parent) })
}

func (h Host) find(is func(*rtnl.Link) bool) (l rtnl.Link, ok bool) {
	for _, l := range h.byIndex {
		if is(l) {
			return h.withAddresses(*l), true
		}
	}
	return l, false
}

func (h Host) withAddresses(l rtnl.Link) rtnl.Link {
	known, _ := h.Link(l.Name)
	l.Addrs = known.Addrs
	return l
}

// HostEnd returns the host end of an attachment's veth pair.
func (h Host) HostEnd(a ipam.AttachmentID) (l rtnl.Link, ok bool) {
	l, ok = h.LinkByName(link.HostVethName(a.String()))
	return l, ok && l.Kind == "veth"
}

// AllLinks returns all links of the host in no order, without their addresses.
func (h Host) AllLinks() iter.Seq[rtnl.Link] {
	return func(yield func(rtnl.Link) bool) {
		for _, l := range h.byIndex {
			if !yield(*l) {
				return
			}
		}
	}
}

func found(l *rtnl.Link) (rtnl.Link, bool) {
	if l == nil {
		return rtnl.Link{}, false
	}
	return *l, true
}

// set replaces the link of an index, and returns the changed part. l is nil for a link that was deleted.
func (h Host) set(index int, l *rtnl.Link) (changed Part) {
	old := h.byIndex[index]
	if reflect.DeepEqual(old, l) {
		return 0
	}
	delete(h.byIndex, index)
	if old != nil && h.byName[old.Name] == old {
		delete(h.byName, old.Name)
	}
	if l != nil {
		h.byIndex[index], h.byName[l.Name] = l, l
	}
	for _, l := range []*rtnl.Link{old, l} {
		switch {
		case l == nil:
		case l.Kind == "veth" && link.IsHostVethName(l.Name):
			changed |= HostEnds
		default:
			changed |= Interfaces
		}
	}
	return changed
}

// hostChanges are what the kernel has reported since the last read.
type hostChanges struct {
	links map[int]bool
	// other: addresses or routes have changed. all: anything may have.
	other, all bool
}

// ReadHost reads the network of the host now, and returns the snapshot that has it. It is for a Store that does not run.
func (s *Store) ReadHost() (*Snapshot, error) {
	h, err := rtnl.OpenAt(s.conf.Netns.Fd())
	if err != nil {
		return nil, err
	}
	defer h.Close()
	err = s.readHost(h, hostChanges{all: true})
	return s.Snapshot(), err
}

// readHost reads only the links that have changed: with 1,200 containers, a list of all takes 0.15 s, during which ADDs
// wait for the lock of rtnetlink.
func (s *Store) readHost(h *rtnl.Handle, c hostChanges) error {
	last := s.Snapshot().Host
	host := Host{last.HostState, make(map[int]*rtnl.Link, len(last.byIndex)), make(map[string]*rtnl.Link, len(last.byName))}
	maps.Copy(host.byIndex, last.byIndex)
	maps.Copy(host.byName, last.byName)
	links, err := readLinks(h, c, last)
	if err != nil {
		return err
	}
	var changed Part
	for index, l := range links {
		changed |= host.set(index, l)
	}
	if c.other {
		changed |= Interfaces
	}
	if c.all || changed.Has(Interfaces) {
		now, err := h.HostState(host.AllLinks(), s.conf.Reaches)
		if err != nil {
			return err
		}
		changed |= update(&host.HostState, now, Interfaces)
	}
	s.publish(func(next *Snapshot) Part {
		changed |= hostParts &^ s.read
		next.Host, s.read = host, s.read|hostParts
		return changed
	})
	return nil
}

// readLinks returns the links that may have changed, by index; nil for those that were deleted.
func readLinks(h *rtnl.Handle, c hostChanges, last Host) (map[int]*rtnl.Link, error) {
	out := make(map[int]*rtnl.Link)
	if c.all {
		for index := range last.byIndex {
			out[index] = nil
		}
		list, err := h.Links()
		for _, l := range list {
			out[l.Index] = &l
		}
		return out, err
	}
	for index := range c.links {
		switch l, err := h.LinkByIndex(index); {
		case errors.Is(err, rtnl.ErrNotFound):
			out[index] = nil
		case err != nil:
			return nil, err
		default:
			out[index] = &l
		}
	}
	return out, nil
}

// hasAddresses reports whether other hosts can reach a link.
func (h Host) hasAddresses(index int) bool {
	l := h.byIndex[index]
	if l == nil {
		return false
	}
	_, ok := h.Link(l.Name)
	return ok
}

// followHost keeps Host up to date until ctx ends.
func (s *Store) followHost(ctx context.Context) error {
	h, err := rtnl.OpenAt(s.conf.Netns.Fd())
	if err != nil {
		return err
	}
	defer h.Close()
	var mu sync.Mutex
	pending, changed := hostChanges{links: make(map[int]bool)}, event.NewTrigger()
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		// Routes of the kernel come with an address, as fe80::/64 does with each container.
		return h.WatchHost(ctx, []uint8{routetable.Protocol, unix.RTPROT_KERNEL}, func(e rtnl.HostEvent) {
			if e.RPFilter {
				if e.Link > 0 && !s.Snapshot().Host.hasAddresses(e.Link) {
					return // hostgw sets it for each container
				}
				e.Link = 0
			}
			mu.Lock()
			defer mu.Unlock()
			if e.Link != 0 {
				pending.links[e.Link] = true
			}
			pending.other, pending.all = pending.other || e.Link == 0, pending.all || e.Lost
			changed.Notify()
		})
	})
	sleep(ctx, ResyncInterval, changed) // a change before the watch has begun would be missed
	var listed time.Time                // zero after an error
	errs := event.ErrorLog{Log: s.conf.Log}
	follow(ctx, changed, func() time.Duration {
		mu.Lock()
		c := pending
		pending = hostChanges{links: make(map[int]bool)}
		mu.Unlock()
		// The kernel does not report some changes of links that are down.
		if c.all = c.all || time.Since(listed) >= ResyncInterval; c.all {
			listed = time.Now()
		}
		err := s.readHost(h, c)
		errs.Warn("cannot read the interfaces of the host", err)
		if err != nil { // while many links change, the lists may be unreadable
			listed = time.Time{}
			return retryInterval
		}
		return ResyncInterval - time.Since(listed)
	})
	return group.Wait()
}
