package guard

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Modes of the containers on a parent, which are those of macvlan.
const (
	ModeBridge  = "bridge"
	ModePrivate = "private"
	ModeVEPA    = "vepa"
)

// Endpoint is an interface of a container.
type Endpoint struct {
	// Index is that of the host end of the veth pair.
	Index int
	// Parent is the interface to the network; the zero value if the host routes to the container.
	Parent rtnl.Link
	// Bridge is that of which the host end is a port, if it is one.
	Bridge rtnl.Link
	// Mode is one of the Mode constants.
	Mode string
	// MAC of the interface. With ReplacesMAC, the network sees the MAC of the parent instead.
	MAC         net.HardwareAddr
	ReplacesMAC bool
	// Addresses of the container, with the prefix lengths of their subnets.
	Addresses []netip.Prefix
	// Allowed are more addresses that the container may use, such as the virtual address of keepalived, with the virtual MAC of
	// VRRP. With 0.0.0.0/0 it may also be a DHCP server, and with ::/0 a router.
	Allowed []netip.Prefix
	// AllowedMACs are more MACs that it may use.
	AllowedMACs []MACRange
	// EtherTypes are those that it may send and receive besides ARP and IP; at most 8.
	EtherTypes []uint16
	// DHCPClient: its addresses may be from a DHCP server behind a router.
	DHCPClient bool
	// DHCPServer has leased it its IPv4 address. Requests to that server need no rule of a policy.
	DHCPServer netip.Addr
	// LeaseEnd, unless it is zero, is when it may no longer send with that address.
	LeaseEnd time.Time
	// HostAccess: it may send to any address through the host, not only to the subnets that the host has on the parent.
	HostAccess bool
	// Rate limits what the container sends, in bytes per second; 0: no limit.
	Rate uint64
	// AwaitPolicy: nothing passes until SetPolicies has written the policy of the endpoint.
	AwaitPolicy bool
	// HasQdisc: the host end has a qdisc that limits what the container receives.
	HasQdisc bool
	// Machine: it is the port of a virtual machine, which needs a Parent and its own MAC. The port sends the RARP of the hypervisor,
	// adopts TCP connections that have begun on another host, and may have a random link-local address. See bpf/machine.h.
	Machine bool
	// Standby: the port of the machine begins passive, as the target of a live migration. It sends and gets nothing, and for this host
	// the machine is one of the network, until the machine's RARP or SetActive.
	Standby bool
}

// MACRange has the MACs whose first Bits bits are those of MAC.
type MACRange struct {
	MAC  [6]byte
	Bits int
}

// Set writes the entries of an endpoint, and then attaches the programs. The container is connected
// when its link goes up. Set can be repeated. It keeps the endpoint's policy, and the state of the port of a machine. The error wraps
// rtnl.ErrMACInUse if another link on the parent has the MAC, also one without guard. Then Set may have written a part of the entries.
func (g *Guard) Set(h *rtnl.Handle, e Endpoint) error {
	var w writer
	onParent := e.Parent.Index != 0
	if e.Machine && (!onParent || e.ReplacesMAC) {
		return errors.New("guard: a virtual machine needs its own MAC on a parent; use macvlan")
	}
	if onParent {
		w.do(func() error { return g.ensureParent(h, e.Parent, e.ReplacesMAC) })
		w.do(func() error { return g.checkMAC(h, e) })
	}
	entry := g.writeEntries(&w, e)
	if onParent {
		g.join(&w, h, uint32(e.Index), entry)
	}
	w.do(func() error { return g.attach(h, e.Index, !onParent) })
	if w.err != nil {
		return fmt.Errorf("guard: %w", w.err)
	}
	return nil
}

// filterPriority has the programs run before other filters of tc. At host ends, tcx would have no advantage: the kernel waits for a grace
// period of RCU when it attaches a program there, which makes an ADD slower.
const filterPriority = 1

// attach attaches the programs to a host end. routed: the host routes to the container.
func (g *Guard) attach(h *rtnl.Handle, index int, routed bool) error {
	err := h.SetFilter(index, false, filterPriority, bpfProgFromContainer, g.programs.FromContainer.FD())
	if err == nil && routed {
		err = h.SetFilter(index, true, filterPriority, bpfProgToContainer, g.programs.ToContainer.FD())
	}
	return explainFilter(err)
}

// checkMAC fails if another guarded container on the parent has the MAC of an endpoint. If that container is gone, checkMAC deletes its entries.
func (g *Guard) checkMAC(h *rtnl.Handle, e Endpoint) error {
	have, ok, err := lookup[uint32](g.maps.Fdb, bpfMacKey{Parent: uint32(e.Parent.Index), Mac: mac6(e.MAC)})
	if !ok || int(have) == e.Index {
		return err
	}
	if _, err := h.LinkByIndex(int(have)); err == nil || have >= uint32(bpfPortHOST) {
		return fmt.Errorf("%s: %w", e.MAC, rtnl.ErrMACInUse)
	}
	return g.Delete(h, int(have))
}

func (e Endpoint) flags() (flags bpfFlag) {
	for flag, has := range map[bpfFlag]bool{
		bpfFlagPRIVATE:      e.Mode == ModePrivate,
		bpfFlagVEPA:         e.Mode == ModeVEPA,
		bpfFlagREPLACES_MAC: e.ReplacesMAC,
		bpfFlagHAS_PREFIXES: len(e.Allowed) > 0,
		bpfFlagSENDS_VRRP:   len(e.Allowed) > 0,
		bpfFlagHAS_MACS:     len(e.AllowedMACs) > 0,
		bpfFlagIPV4ROUTER:   slices.Contains(e.Allowed, netip.PrefixFrom(netip.IPv4Unspecified(), 0)),
		bpfFlagIPV6ROUTER:   slices.Contains(e.Allowed, netip.PrefixFrom(netip.IPv6Unspecified(), 0)),
		bpfFlagDHCP_CLIENT:  e.DHCPClient,
		bpfFlagHOST_ACCESS:  e.HostAccess,
		bpfFlagHAS_QDISC:    e.HasQdisc,
		bpfFlagMACHINE:      e.Machine,
		// Before join adds the MAC, so that Delete knows of it if this process is killed.
		bpfFlagADDS_MAC: e.Parent.Index != 0 && !e.ReplacesMAC,
	} {
		if has {
			flags |= flag
		}
	}
	return flags
}

// writeEntries writes what says with which addresses an endpoint may send, and returns its entry.
func (g *Guard) writeEntries(w *writer, e Endpoint) bpfEndpoint {
	index := uint32(e.Index)
	entry := bpfEndpoint{Parent: uint32(e.Parent.Index), Flags: e.flags(), Mac: mac6(e.MAC), ParentMac: mac6(e.Parent.MAC), Rate: e.Rate,
		DhcpServer: toIPv4(e.DHCPServer), LeaseEnd: lastSecond(e.LeaseEnd)}
	if e.Bridge.Index != 0 {
		entry.Bridge, entry.ParentMac = uint32(e.Bridge.Index), mac6(e.Bridge.MAC)
	}
	allowed := separate(e.Allowed)
	for i, p := range append([]netip.Prefix{netip.PrefixFrom(rtnl.LinkLocal(entry.Mac), 64)}, e.Addresses...) {
		if i < len(entry.Addresses) {
			entry.Addresses[i], entry.PrefixLengths[i] = toAddress(p.Addr()), uint8(mappedBits(p))
		} else {
			entry.Flags |= bpfFlagHAS_PREFIXES
			allowed = append(allowed, hostPrefix(p.Addr()))
		}
	}
	for i, t := range e.EtherTypes {
		entry.EtherTypes[i] = swap(t)
	}
	var wasMachine bool
	w.do(func() error {
		old, exists, err := lookup[bpfEndpoint](g.maps.Endpoints, index)
		const ofAgent = bpfFlagPOLICIES | bpfFlagAWAITS_POLICY | bpfFlagSEEDING | bpfFlagNO_CARRIER | bpfFlagMIGRATING
		entry.Network, entry.Policy, entry.Flags = old.Network, old.Policy, entry.Flags|old.Flags&ofAgent
		if !exists && e.AwaitPolicy {
			entry.Flags |= bpfFlagPOLICIES | bpfFlagAWAITS_POLICY
		}
		wasMachine = old.Flags&bpfFlagMACHINE != 0
		return err
	})
	if e.Machine && !wasMachine {
		g.beginPort(w, index, e.Standby) // before the entry, so that a standby is never active
	}
	w.put(g.maps.Endpoints, index, &entry) // first, so that Delete finds what a Set that was interrupted has written
	g.addCounters(w, index)
	for _, r := range e.AllowedMACs {
		key := bpfPrefixKey{Prefixlen: uint32(scopeBits + r.Bits), Scope: index}
		copy(key.Address.Bytes[:], r.MAC[:])
		w.put(g.maps.SourceMacs, &key, index)
	}
	for _, p := range allowed {
		w.put(g.maps.SourcePrefixes, prefixKey(index, p), index)
	}
	g.publishAddresses(w, index, entry, allowed)
	return entry
}

// addCounters adds the entries that the programs write for an endpoint.
func (g *Guard) addCounters(w *writer, index uint32) {
	w.add(g.maps.Activities, index, &bpfActivity{})
	w.add(g.maps.FlowCounts, index, &bpfFlowCount{})
}

// addressKeys returns the keys of an endpoint in the map addresses.
func (e bpfEndpoint) addressKeys() (keys []bpfAddressKey) {
	for _, a := range e.addresses() {
		keys = append(keys, bpfAddressKey{Scope: e.Parent, Address: toAddress(a)})
		if e.Bridge != 0 {
			keys = append(keys, bpfAddressKey{Scope: e.Bridge, Address: toAddress(a)})
		}
	}
	return keys
}

// publishAddresses writes the entries by which the programs find an endpoint on its parent.
func (g *Guard) publishAddresses(w *writer, index uint32, e bpfEndpoint, allowed []netip.Prefix) {
	for _, key := range e.addressKeys() {
		w.put(g.maps.Addresses, &key, index)
	}
	for _, p := range allowed {
		w.put(g.maps.SourcePrefixes, prefixKey(e.Parent, p), index)
	}
}

// withdrawAddresses undoes publishAddresses. If others on the parent may have one of the prefixes, too, its entry passes to one of them.
func (g *Guard) withdrawAddresses(w *writer, index uint32, e bpfEndpoint) {
	for _, key := range e.addressKeys() {
		w.deleteOwn(g.maps.Addresses, &key, index)
	}
	if e.Flags&bpfFlagHAS_PREFIXES == 0 {
		return
	}
	var all map[bpfPrefixKey]uint32
	w.do(func() (err error) {
		all, err = entries[bpfPrefixKey, uint32](g.maps.SourcePrefixes)
		return err
	})
	heirs := make(map[bpfPrefixKey]uint32)
	for k, owner := range all {
		shared := bpfPrefixKey{Prefixlen: k.Prefixlen, Scope: e.Parent, Address: k.Address}
		if all[shared] != index || heirs[shared] != 0 {
			continue
		}
		heirs[shared] = 0
		if other, ok, _ := lookup[bpfEndpoint](g.maps.Endpoints, k.Scope); ok && owner != index && other.Parent == e.Parent {
			heirs[shared] = owner
		}
	}
	for shared, heir := range heirs {
		if heir != 0 {
			w.put(g.maps.SourcePrefixes, shared, heir)
		} else {
			w.delete(g.maps.SourcePrefixes, shared)
		}
	}
}

// separate replaces a prefix such as ::/0 by parts of it without ::ffff:0:0/96, since the map has IPv4 addresses there. Of the addresses
// below 2000::, only the range of NAT64 is kept.
func separate(prefixes []netip.Prefix) (out []netip.Prefix) {
	ipv4 := netip.MustParsePrefix("::ffff:0:0/96")
	for _, p := range prefixes {
		if p.Bits() >= ipv4.Bits() || !p.Contains(ipv4.Addr()) {
			out = append(out, p)
			continue
		}
		for _, text := range []string{"64::/16", "2000::/3", "4000::/2", "8000::/1"} { // 64:ff9b::/96 is that of NAT64
			if part := netip.MustParsePrefix(text); p.Overlaps(part) {
				out = append(out, part)
			}
		}
	}
	return out
}

// Delete deletes the entries of an endpoint by the index of its host end, which may be gone. Entries that belong to another endpoint by
// now are kept. From then on, no selector of a policy selects the addresses of which it is the Owner. Its flows end within a minute. h is a
// handle on the host's namespace.
func (g *Guard) Delete(h *rtnl.Handle, index int) error {
	key := uint32(index)
	entry, ok, err := lookup[bpfEndpoint](g.maps.Endpoints, key)
	w := writer{err}
	if !ok { // an interrupted Set or Delete may have left these
		w.delete(g.maps.Activities, key)
		w.delete(g.maps.PassivePorts, key)
		return w.err
	}
	if entry.Parent != 0 {
		g.leave(&w, h, key, entry)
	}
	g.withdrawAddresses(&w, key, entry)
	own := func(k bpfPrefixKey) bool { return k.Scope == key }
	if entry.Flags&bpfFlagHAS_PREFIXES != 0 {
		deleteWhere(&w, g.maps.SourcePrefixes, own)
	}
	if entry.Flags&bpfFlagHAS_MACS != 0 {
		deleteWhere(&w, g.maps.SourceMacs, own)
	}
	w.delete(g.maps.Activities, key) // without it, the container joins no more groups
	deleteWhere(&w, g.maps.Memberships, func(k bpfMembership) bool { return k.Index == key })
	w.delete(g.maps.FlowCounts, key)
	w.delete(g.maps.Endpoints, key) // after the entries that it names, so that a Delete that was interrupted can be repeated
	w.delete(g.maps.PassivePorts, key)
	w.do(g.recheckFlows)
	if w.err != nil {
		return fmt.Errorf("guard: delete endpoint: %w", w.err)
	}
	return nil
}

// Check returns an error if the container at a host end is cut off from the network, or is not guarded. h is a handle on the host's namespace.
func (g *Guard) Check(h *rtnl.Handle, end rtnl.Link) error {
	e, ok, err1 := lookup[bpfEndpoint](g.maps.Endpoints, uint32(end.Index))
	_, filter, err2 := h.FilterProgram(end.Index, false)
	switch err := errors.Join(err1, err2); {
	case err != nil:
		return err
	case !ok:
		return fmt.Errorf("the eBPF programs do not know %q", end.Name)
	case filter != bpfProgFromContainer:
		return fmt.Errorf("%q has lost its tc filter %s", end.Name, bpfProgFromContainer)
	case e.Flags&bpfFlagAWAITS_POLICY != 0:
		return errors.New("the container is cut off from the network until the agent has written its network policies; see: underlayctl status")
	case !end.Up && e.Flags&bpfFlagNO_CARRIER == 0:
		return fmt.Errorf("%q is down", end.Name)
	case e.Parent == 0:
		return nil
	}
	parent, err := h.LinkByIndex(int(e.Parent))
	if err != nil {
		return fmt.Errorf("the parent of the container: %w", err)
	}
	if !end.Up && parent.Carrier {
		return fmt.Errorf("%q is down although %q has its carrier again; see whether the agent runs: underlayctl status", end.Name, parent.Name)
	}
	program, err := parentProgram(h, parent.Index)
	if err == nil && program == 0 {
		return fmt.Errorf("%q has lost its eBPF program %s", parent.Name, bpfProgFromNetwork)
	}
	return err
}
