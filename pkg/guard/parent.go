package guard

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// ensureParent attaches the programs to a parent, unless its entry in fdb shows that they are attached, and records the addresses that
// the host has there. shared: a container has the MAC of the parent on the network.
func (g *Guard) ensureParent(h *rtnl.Handle, parent rtnl.Link, shared bool) error {
	index := uint32(parent.Index)
	key := bpfMacKey{Parent: index, Mac: mac6(parent.MAC)}
	port, attached, err := lookup[bpfPort](g.maps.Fdb, key)
	w := writer{err}
	if !attached {
		g.deleteGoneParents(&w, h)
		w.add(g.maps.Parents, index, &bpfParent{Since: monotonic()})
		w.do(func() error { return g.attachParent(h, parent.Index) })
	}
	if shared && port != bpfPortSHARED_MAC {
		w.put(g.maps.Fdb, &key, bpfPortSHARED_MAC)
	} else if !attached {
		w.put(g.maps.Fdb, &key, bpfPortHOST)
	}
	w.do(func() error { return g.setHostPrefixes(h, parent.Index) })
	return w.err
}

// attachParent attaches the programs that deliver what the network and the host send. They come first, since other programs, such as
// those of Cilium, may end the processing of a packet.
func (g *Guard) attachParent(h *rtnl.Handle, index int) error {
	// The parent knows nothing of the multicast groups of the containers.
	if err := h.Set(index, (*netlink.Handle).LinkSetAllmulticastOn); err != nil {
		return fmt.Errorf("receive all multicasts on the parent, link %d: %w", index, err)
	}
	for name, program := range map[string]*ebpf.Program{bpfProgFromNetwork: g.programs.FromNetwork, bpfProgFromHost: g.programs.FromHost} {
		egress := name == bpfProgFromHost
		err := link.AttachFirst(index, egress, name, program)
		if errors.Is(err, link.ErrNoTCX) {
			err = setParentFilter(h, index, egress, name, program)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

var errForeignFilter = errors.New("another program uses the tc priority of guard")

// setParentFilter attaches a program by tc, unless that of another application has its place.
func setParentFilter(h *rtnl.Handle, index int, egress bool, name string, program *ebpf.Program) error {
	switch current, other, err := h.FilterProgram(index, egress); {
	case err != nil:
		return err
	case current != 0 && other != name:
		return fmt.Errorf("%w: link %d: tc filter %q has priority %d, which guard needs on Linux before 6.6; give that filter a higher priority number; "+
			"for Cilium, set bpf-filter-priority to 2 in the ConfigMap cilium-config, and reboot the node", errForeignFilter, index, other, filterPriority)
	}
	return explainFilter(h.SetFilter(index, egress, filterPriority, name, program.FD()))
}

// parentProgram returns the ID of the program from_network of a parent; 0 if there is none.
func parentProgram(h *rtnl.Handle, index int) (ebpf.ProgramID, error) {
	id, err := link.AttachedProgram(index, false, bpfProgFromNetwork)
	if !errors.Is(err, link.ErrNoTCX) {
		return id, err
	}
	program, name, err := h.FilterProgram(index, false)
	if name != bpfProgFromNetwork {
		return 0, err
	}
	return ebpf.ProgramID(program), err
}

// deleteGoneParents deletes the entries of parents that do not exist any more, such as VLAN interfaces that were created on demand.
func (g *Guard) deleteGoneParents(w *writer, h *rtnl.Handle) {
	gone := make(map[uint32]bool)
	isGone := func(index uint32) bool {
		if _, known := gone[index]; !known {
			_, err := h.LinkByIndex(int(index))
			gone[index] = errors.Is(err, rtnl.ErrNotFound)
		}
		return gone[index]
	}
	deleteWhere(w, g.maps.HostPrefixes, func(k bpfPrefixKey) bool { return isGone(k.Scope) })
	var parents []uint32
	deleteWhere(w, g.maps.Fdb, func(k bpfMacKey) bool {
		if isGone(k.Parent) {
			parents = append(parents, k.Parent)
		}
		return isGone(k.Parent)
	})
	for _, index := range parents {
		w.delete(g.maps.Parents, index)
	}
}

// setHostPrefixes records to which addresses containers may send to the host. A host that has only a link-local address on the parent,
// as each has, is not part of that network.
func (g *Guard) setHostPrefixes(h *rtnl.Handle, parent int) error {
	addrs, err1 := h.Addrs(parent)
	have, err2 := entries[bpfPrefixKey, bpfHostPrefix](g.maps.HostPrefixes)
	scope, want := uint32(parent), make(map[bpfPrefixKey]bpfHostPrefix)
	if slices.ContainsFunc(addrs, func(a rtnl.Addr) bool { return a.Addr().Is4() || !a.Addr().IsLinkLocalUnicast() }) {
		for _, group := range []string{"224.0.0.0/4", "255.255.255.255/32", "ff00::/8"} {
			want[prefixKey(scope, netip.MustParsePrefix(group))] = bpfHostPrefixHOST_ADDRESS
		}
		want[prefixKey(scope, netip.MustParsePrefix("fe80::/64"))] = bpfHostPrefixHOST_SUBNET
		for _, a := range addrs {
			want[prefixKey(scope, a.Prefix)] = bpfHostPrefixHOST_SUBNET
		}
		for _, a := range addrs {
			want[prefixKey(scope, hostPrefix(a.Addr()))] = bpfHostPrefixHOST_ADDRESS
		}
	}
	w := writer{errors.Join(err1, err2)}
	for k, kind := range want {
		if have[k] != kind {
			w.put(g.maps.HostPrefixes, k, kind)
		}
	}
	for k := range have {
		if k.Scope == scope && want[k] == 0 {
			w.delete(g.maps.HostPrefixes, k)
		}
	}
	return w.err
}

// updateParent changes the entry of a parent, if it has one. The programs see all of a change or nothing.
func (g *Guard) updateParent(w *writer, index uint32, change func(*bpfParent) error) {
	w.do(func() error {
		p, ok, err := lookup[bpfParent](g.maps.Parents, index)
		if !ok {
			return err
		}
		old := p
		if err := change(&p); err != nil || p == old {
			return err
		}
		return put(g.maps.Parents, index, &p, ebpf.UpdateAny)
	})
}

// join has the parent of an endpoint deliver its frames. The endpoint gets its entry in fdb only after its MAC was added to the filter of
// the parent's NIC, which fails if a macvlan without guard has the MAC. Otherwise the endpoint would get the frames of the macvlan, and
// Delete would remove the macvlan's MAC from the filter.
func (g *Guard) join(w *writer, h *rtnl.Handle, index uint32, e bpfEndpoint) {
	key := bpfMacKey{Parent: e.Parent, Mac: e.Mac}
	// The programs cannot add the further MACs that they learn to the filter.
	promiscuous := e.Flags&bpfFlagREPLACES_MAC == 0 && e.Flags&(bpfFlagHAS_MACS|bpfFlagSENDS_VRRP) != 0
	w.do(func() error {
		if have, _, err := lookup[uint32](g.maps.Fdb, key); err != nil || have == index || e.Flags&bpfFlagADDS_MAC == 0 {
			return err
		}
		err := h.AddReceivedMAC(int(e.Parent), e.Mac[:])
		if errors.Is(err, rtnl.ErrMACInUse) {
			e.Flags &^= bpfFlagADDS_MAC
			return errors.Join(err, put(g.maps.Endpoints, index, &e, ebpf.UpdateExist))
		}
		if errors.Is(err, rtnl.ErrFilterFull) {
			promiscuous, err = true, nil
		}
		return err
	})
	var madePromiscuous bool
	g.updateParent(w, e.Parent, func(p *bpfParent) error {
		if !slices.Contains(p.Members[:p.Count], index) {
			p.Members[p.Count] = index // there is room for all endpoints
			p.Count++
		}
		if !promiscuous {
			return nil
		}
		l, err := h.LinkByIndex(int(e.Parent))
		madePromiscuous = !l.Promiscuous
		p.MadePromiscuous = p.MadePromiscuous || madePromiscuous
		return err
	})
	if madePromiscuous {
		w.do(func() error { return h.Set(int(e.Parent), (*netlink.Handle).SetPromiscOn) })
	}
	w.put(g.maps.Fdb, &key, index)
}

// leave undoes join.
func (g *Guard) leave(w *writer, h *rtnl.Handle, index uint32, e bpfEndpoint) {
	key := bpfMacKey{Parent: e.Parent, Mac: e.Mac}
	w.do(func() error {
		if owner, ok, err := lookup[uint32](g.maps.Fdb, key); err != nil || ok && owner != index || e.Flags&bpfFlagADDS_MAC == 0 {
			return err
		}
		return h.DeleteReceivedMAC(int(e.Parent), e.Mac[:])
	})
	w.deleteOwn(g.maps.Fdb, &key, index)
	g.updateParent(w, e.Parent, func(p *bpfParent) error {
		p.Count = uint32(len(slices.DeleteFunc(p.Members[:p.Count], func(member uint32) bool { return member == index })))
		if p.Count > 0 || !p.MadePromiscuous {
			return nil
		}
		p.MadePromiscuous = false
		if err := h.Set(int(e.Parent), (*netlink.Handle).SetPromiscOff); !errors.Is(err, unix.ENODEV) {
			return err
		}
		return nil
	})
}

// SetParent connects an endpoint to another parent if its own is gone.
func (g *Guard) SetParent(h *rtnl.Handle, index int, parent rtnl.Link) error {
	key := uint32(index)
	e, ok, err := lookup[bpfEndpoint](g.maps.Endpoints, key)
	if !ok || e.Parent == uint32(parent.Index) || e.Parent == 0 {
		return err
	}
	if _, err := h.LinkByIndex(int(e.Parent)); !errors.Is(err, rtnl.ErrNotFound) {
		return err
	}
	allowed, err := g.allowed(key)
	w := writer{err}
	g.leave(&w, h, key, e)
	g.withdrawAddresses(&w, key, e)
	e.Parent, e.ParentMac = uint32(parent.Index), mac6(parent.MAC)
	w.do(func() error { return g.ensureParent(h, parent, e.Flags&bpfFlagREPLACES_MAC != 0) })
	g.publishAddresses(&w, key, e, allowed)
	g.join(&w, h, key, e)
	w.put(g.maps.Endpoints, key, &e) // last, so that a SetParent that was interrupted can be repeated
	return w.err
}

// Sync deletes the entries of endpoints whose links are gone, and follows their parents: a parent may have another MAC or other addresses,
// have lost its programs, or have its carrier again. h is a handle on the host's namespace.
func (g *Guard) Sync(h *rtnl.Handle) error {
	links, err := h.Links()
	if err != nil {
		return err
	}
	return g.sync(h, slices.Values(links), false)
}

// Follow is Sync, and also sets the host end of each container down whose parent has no carrier. The container's link then has none, as a
// macvlan. It is for a caller that goes on watching the parents, and calls GiveCarriers when it ends. known are the links of the host, and may be
// a little out of date.
func (g *Guard) Follow(h *rtnl.Handle, known iter.Seq[rtnl.Link]) error {
	return g.sync(h, known, true)
}

// linksOf returns the host ends, parents and bridges of endpoints that exist, by index. It asks the kernel for the parents, and
// for host ends that are not known: they may be newer.
func linksOf(h *rtnl.Handle, known iter.Seq[rtnl.Link], endpoints map[uint32]bpfEndpoint) (map[uint32]rtnl.Link, error) {
	links, ask := make(map[uint32]rtnl.Link, len(endpoints)), make(map[uint32]bool)
	for l := range known {
		if _, ok := endpoints[uint32(l.Index)]; ok {
			links[uint32(l.Index)] = l
		}
	}
	for index, e := range endpoints {
		if _, ok := links[index]; !ok {
			ask[index] = true
		}
		ask[e.Parent], ask[e.Bridge] = true, true
	}
	for index := range ask {
		if l, err := h.LinkByIndex(int(index)); err == nil {
			links[index] = l
		} else if !errors.Is(err, rtnl.ErrNotFound) {
			return nil, err
		}
	}
	return links, nil
}

func (g *Guard) sync(h *rtnl.Handle, known iter.Seq[rtnl.Link], takeCarriers bool) error {
	endpoints, err1 := entries[uint32, bpfEndpoint](g.maps.Endpoints)
	links, err2 := linksOf(h, known, endpoints)
	if err := errors.Join(err1, err2); err != nil {
		return err
	}
	errs := []error{g.ensureHook()}
	parents := make(map[uint32]bool) // whether an endpoint shares the MAC
	for index, e := range endpoints {
		if _, ok := links[index]; !ok {
			errs = append(errs, g.Delete(h, int(index)))
			continue
		}
		parent, ok := links[cmp.Or(e.Parent, e.Bridge)]
		if takeCarriers && e.Parent != 0 && !parent.Carrier && links[index].Up {
			e.Flags |= bpfFlagNO_CARRIER
			errs = append(errs, g.takeCarrier(h, index, e))
		}
		if !ok {
			continue
		}
		if e.Parent != 0 {
			parents[e.Parent] = parents[e.Parent] || e.Flags&bpfFlagREPLACES_MAC != 0
		}
		if mac := mac6(parent.MAC); e.ParentMac != mac {
			e.ParentMac = mac
			errs = append(errs, put(g.maps.Endpoints, index, &e, ebpf.UpdateExist))
		}
		if parent.Carrier {
			errs = append(errs, g.giveCarrier(h, index, e))
		}
	}
	for index, shared := range parents {
		program, err := parentProgram(h, int(index))
		if err == nil && program == 0 {
			err = g.attachParent(h, int(index))
		}
		errs = append(errs, err, g.ensureParent(h, links[index], shared))
	}
	return errors.Join(errs...)
}

// takeCarrier first writes the entry, which has the flag by which the carrier is given back.
func (g *Guard) takeCarrier(h *rtnl.Handle, index uint32, e bpfEndpoint) error {
	if err := put(g.maps.Endpoints, index, &e, ebpf.UpdateExist); err != nil {
		return err
	}
	if err := h.Set(int(index), (*netlink.Handle).LinkSetDown); err != nil && !errors.Is(err, unix.ENODEV) {
		return fmt.Errorf("set link %d down: %w", index, err)
	}
	return nil
}

// GiveCarriers gives back the carriers that Follow has taken, whatever the parents have.
func (g *Guard) GiveCarriers(h *rtnl.Handle) error {
	endpoints, err := entries[uint32, bpfEndpoint](g.maps.Endpoints)
	errs := []error{err}
	for index, e := range endpoints {
		errs = append(errs, g.giveCarrier(h, index, e))
	}
	return errors.Join(errs...)
}

func (g *Guard) giveCarrier(h *rtnl.Handle, index uint32, e bpfEndpoint) error {
	if e.Flags&bpfFlagNO_CARRIER == 0 {
		return nil
	}
	if err := h.Set(int(index), (*netlink.Handle).LinkSetUp); err != nil && !errors.Is(err, unix.ENODEV) {
		return fmt.Errorf("set link %d up: %w", index, err)
	}
	e.Flags &^= bpfFlagNO_CARRIER
	return put(g.maps.Endpoints, index, &e, ebpf.UpdateExist)
}
