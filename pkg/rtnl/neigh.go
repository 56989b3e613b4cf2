package rtnl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"syscall"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Neigh is an entry of the neighbour table, as `ip neigh` shows it, or of a
// forwarding database (FDB), as `bridge fdb` does.
type Neigh struct {
	// Family is AF_INET or AF_INET6, or AF_BRIDGE for an FDB entry.
	Family uint8
	Index  int // of the link
	// Dst is the neighbour's address; in the FDB of a VXLAN device that of the VTEP.
	Dst    netip.Addr
	LLAddr net.HardwareAddr
	State  uint16 // unix.NUD_...
	Flags  uint8  // unix.NTF_...
	// Of an FDB entry: Master is the bridge that has it; VLAN its VLAN; OwnRemote: it
	// has a UDP port, VNI or interface that differs from the VXLAN device's.
	Master, VLAN int
	OwnRemote    bool
}

// Neighs lists the neighbours of a link.
func (h *Handle) Neighs(index int) ([]Neigh, error) {
	return appendNeighs(h, nil, neighsRequest(index), index, func(n Neigh) (Neigh, bool) { return n, true })
}

func neighsRequest(index int) *nl.NetlinkRequest {
	req := nl.NewNetlinkRequest(unix.RTM_GETNEIGH, unix.NLM_F_DUMP)
	req.AddData(&netlink.Ndmsg{})
	req.AddData(u32(unix.NDA_IFINDEX, index))
	return req
}

// SelectNeighs appends what convert returns for the neighbours of a link, and then for its FDB entries, unless ok is false. It keeps
// nothing else of them: a link may have 100,000.
func SelectNeighs[T any](h *Handle, to []T, index int, convert func(Neigh) (_ T, ok bool)) ([]T, error) {
	to, err := appendNeighs(h, to, neighsRequest(index), index, convert)
	if err != nil {
		return nil, err
	}
	fdb := nl.NewNetlinkRequest(unix.RTM_GETNEIGH, unix.NLM_F_DUMP)
	fdb.AddData(&netlink.Ndmsg{Family: unix.AF_BRIDGE, Index: uint32(index)})
	return appendNeighs(h, to, fdb, index, convert)
}

// appendNeighs has the kernel select the entries of a link. The library's NeighList reads those of all links, so the time of
// a sync would grow with the square of the number of segments.
func appendNeighs[T any](h *Handle, to []T, req *nl.NetlinkRequest, index int, convert func(Neigh) (T, bool)) ([]T, error) {
	req.Sockets = map[int]*nl.SocketHandle{unix.NETLINK_ROUTE: h.raw}
	to, err := read(h, func(*netlink.Handle) ([]T, error) {
		out := to
		var parseErr error
		err := req.ExecuteIter(unix.NETLINK_ROUTE, 0, func(payload []byte) bool {
			var n Neigh
			if n, parseErr = parseNeigh(payload); n.Index == index { // older kernels do not filter
				if converted, ok := convert(n); ok {
					out = append(out, converted)
				}
			}
			return parseErr == nil
		})
		return out, cmp.Or(err, parseErr)
	})
	if err != nil {
		return nil, fmt.Errorf("list neighbours of link %d: %w", index, err)
	}
	return to, nil
}

// Neigh reads an RTM_NEWNEIGH or RTM_DELNEIGH.
func (m Message) Neigh() (Neigh, error) { return parseNeigh(m.Body) }

// PermanentNeighs lists the permanent neighbours of a link, those that a program has set.
func (h *Handle) PermanentNeighs(index int) (out []Neigh, err error) {
	all, err := h.Neighs(index)
	for _, n := range all {
		if n.State&unix.NUD_PERMANENT != 0 && n.Dst.IsValid() {
			out = append(out, n)
		}
	}
	return out, err
}

// SetNeigh makes the neighbour at an address of a link permanent.
func (h *Handle) SetNeigh(index int, addr netip.Addr, mac net.HardwareAddr) error {
	entry := &netlink.Neigh{LinkIndex: index, IP: addr.AsSlice(), HardwareAddr: mac, State: unix.NUD_PERMANENT}
	if err := h.Do(func(n *netlink.Handle) error { return n.NeighSet(entry) }); err != nil {
		return fmt.Errorf("set neighbour %s lladdr %s: %w", addr, mac, err)
	}
	return nil
}

// DeleteNeigh deletes the neighbour at an address of a link, if it is there.
func (h *Handle) DeleteNeigh(index int, addr netip.Addr) error {
	entry := &netlink.Neigh{LinkIndex: index, IP: addr.AsSlice()}
	if err := h.Do(func(n *netlink.Handle) error { return n.NeighDel(entry) }); ignoreMissing(err) != nil {
		return fmt.Errorf("delete neighbour %s: %w", addr, err)
	}
	return nil
}

// AddReceivedMAC makes a link receive frames for another MAC, which its NIC would filter out. A macvlan does the same for its parent. The
// command is `bridge fdb add MAC dev LINK self permanent`. The error wraps ErrMACInUse if the link receives them already, such as for a macvlan.
// It wraps ErrFilterFull if the link has to be promiscuous instead.
func (h *Handle) AddReceivedMAC(index int, mac net.HardwareAddr) error {
	add := (*netlink.Handle).NeighAdd
	switch known, err := h.bridgeEntry(index, mac); {
	case err == nil && known.State&fixed != 0:
		return fmt.Errorf("receive frames for %s on link %d: %w", mac, index, ErrMACInUse)
	case err == nil, errors.Is(err, unix.ENOENT): // the bridge may have learned the MAC at a port, perhaps in a VLAN
		add = (*netlink.Handle).NeighSet
	}
	err := h.Do(func(n *netlink.Handle) error { return add(n, receivedMAC(index, mac)) })
	switch {
	case errors.Is(err, unix.EEXIST):
		err = ErrMACInUse
	case errors.Is(err, unix.ENOMEM), errors.Is(err, unix.ENOSPC), errors.Is(err, unix.EOPNOTSUPP):
		err = ErrFilterFull
	}
	if err != nil {
		return fmt.Errorf("receive frames for %s on link %d: %w", mac, index, err)
	}
	return nil
}

// bridgeEntry returns what the FDB of a bridge has for a MAC. The error wraps ENOENT if it has nothing, and is another one if the link is no
// bridge. The library can only list the whole FDB, which has an entry for each machine on the network.
func (h *Handle) bridgeEntry(index int, mac net.HardwareAddr) (Neigh, error) {
	n := Neigh{Family: unix.AF_BRIDGE, Index: index, LLAddr: mac, Flags: unix.NTF_SELF}
	payloads, err := h.query(NeighRequest(unix.RTM_GETNEIGH, 0, n))
	if err != nil {
		return n, err
	}
	return parseNeigh(payloads[0])
}

// DeleteReceivedMAC undoes AddReceivedMAC.
func (h *Handle) DeleteReceivedMAC(index int, mac net.HardwareAddr) error {
	err := h.Do(func(n *netlink.Handle) error { return n.NeighDel(receivedMAC(index, mac)) })
	if ignoreMissing(err) != nil && !errors.Is(err, unix.EOPNOTSUPP) { // else the link is promiscuous
		return fmt.Errorf("stop receiving frames for %s on link %d: %w", mac, index, err)
	}
	return nil
}

func receivedMAC(index int, mac net.HardwareAddr) *netlink.Neigh {
	return &netlink.Neigh{Family: unix.AF_BRIDGE, LinkIndex: index, HardwareAddr: mac, State: unix.NUD_PERMANENT, Flags: unix.NTF_SELF}
}

// NeighRequest builds a message for Batch, unix.RTM_NEWNEIGH or RTM_DELNEIGH.
func NeighRequest(kind, flags int, n Neigh) *nl.NetlinkRequest {
	req := nl.NewNetlinkRequest(kind, flags)
	req.AddData(&netlink.Ndmsg{Family: n.Family, Index: uint32(n.Index), State: n.State, Flags: n.Flags})
	if n.Dst.IsValid() {
		req.AddData(nl.NewRtAttr(unix.NDA_DST, n.Dst.AsSlice()))
	}
	if n.LLAddr != nil {
		req.AddData(nl.NewRtAttr(unix.NDA_LLADDR, n.LLAddr))
	}
	return req
}

// parseNeigh reads RTM_NEWNEIGH.
func parseNeigh(b []byte) (Neigh, error) {
	from, err := netlink.NeighDeserialize(b)
	if err != nil {
		return Neigh{}, err
	}
	n := Neigh{
		Family: uint8(from.Family), Index: from.LinkIndex, Dst: toAddr(from.IP), LLAddr: from.HardwareAddr,
		State: uint16(from.State), Flags: uint8(from.Flags), Master: from.MasterIndex, VLAN: from.Vlan,
	}
	if n.Family != unix.AF_BRIDGE {
		return n, nil
	}
	attrs, err := nl.ParseRouteAttr(b[unix.SizeofNdMsg:]) // the library leaves the port and the interface out
	n.OwnRemote = slices.ContainsFunc(attrs, func(a syscall.NetlinkRouteAttr) bool {
		return a.Attr.Type == unix.NDA_PORT || a.Attr.Type == unix.NDA_VNI || a.Attr.Type == unix.NDA_IFINDEX
	})
	return n, err
}

// NeighKey is an address on the subnet of an interface.
type NeighKey struct {
	Dev  string
	Addr netip.Addr
}

// NeighState says whether a neighbour answers.
type NeighState uint8

const (
	// NeighUnknown: it was not probed yet, or the result is too old.
	NeighUnknown NeighState = iota
	// NeighReachable: it has answered.
	NeighReachable
	// NeighFailed: it has not answered.
	NeighFailed
	// NeighProbing: it may still answer.
	NeighProbing
)

func (s NeighState) String() string {
	return [...]string{"unknown", "reachable", "failed", "probing"}[s]
}

const (
	// resolved: the kernel has a MAC that it sends to.
	resolved = unix.NUD_REACHABLE | unix.NUD_STALE | unix.NUD_DELAY
	// fixed: the kernel does not probe.
	fixed = unix.NUD_PERMANENT | unix.NUD_NOARP
)

func (n Neigh) state() NeighState {
	switch {
	case n.State&unix.NUD_FAILED != 0:
		return NeighFailed
	case n.State&(unix.NUD_INCOMPLETE|unix.NUD_PROBE) != 0:
		return NeighProbing
	case n.State&(resolved|fixed) != 0:
		return NeighReachable
	}
	return NeighUnknown
}

// ProbeNeighs makes the kernel probe neighbours, by unicast if it knows their MAC,
// else as if there were a packet for them. It does not wait: NeighStates returns which
// have answered, and one that does not takes three seconds to fail. The kernel's
// table has room for 1,024 neighbours by default, so probe a few hundred at a time.
func (h *Handle) ProbeNeighs(ctx context.Context, all []NeighKey) error {
	index := make(map[string]int)
	known := make(map[NeighKey]Neigh)
	for _, k := range all {
		if _, done := index[k.Dev]; done {
			continue
		}
		var err error
		if index[k.Dev], err = h.readNeighs(k.Dev, known); err != nil {
			return fmt.Errorf("probe neighbours: %w", err)
		}
	}
	var reqs []*nl.NetlinkRequest
	for _, k := range all {
		n, flags := known[k], 0
		switch {
		case index[k.Dev] == 0, n.State&fixed != 0: // after a probe it would not be permanent
			continue
		case n.State&resolved != 0:
			n = Neigh{State: unix.NUD_PROBE}
		default:
			n, flags = Neigh{Flags: unix.NTF_USE}, unix.NLM_F_CREATE
		}
		n.Family, n.Index, n.Dst = family(k.Addr), index[k.Dev], k.Addr
		reqs = append(reqs, NeighRequest(unix.RTM_NEWNEIGH, flags, n))
	}
	// The state stays unknown if the kernel refuses the request, because the link is down or the table is full.
	if _, err := h.Batch(ctx, reqs); err != nil {
		return fmt.Errorf("probe neighbours: %w", err)
	}
	return nil
}

// NeighStates reads the states of the neighbours on some interfaces. One that is
// missing is NeighUnknown.
func (h *Handle) NeighStates(devs ...string) (map[NeighKey]NeighState, error) {
	known := make(map[NeighKey]Neigh)
	for _, dev := range devs {
		if _, err := h.readNeighs(dev, known); err != nil {
			return nil, fmt.Errorf("read neighbours: %w", err)
		}
	}
	out := make(map[NeighKey]NeighState, len(known))
	for k, n := range known {
		out[k] = n.state()
	}
	return out, nil
}

// readNeighs adds the neighbours on an interface, and returns its index; 0 if there
// is none of that name.
func (h *Handle) readNeighs(dev string, into map[NeighKey]Neigh) (index int, err error) {
	l, err := h.LinkByName(dev)
	if err == nil {
		var all []Neigh
		all, err = h.Neighs(l.Index)
		for _, n := range all {
			if n.Dst.IsValid() {
				into[NeighKey{dev, n.Dst}] = n
			}
		}
	}
	if errors.Is(err, ErrNotFound) || errors.Is(err, unix.ENODEV) {
		return 0, nil
	}
	return l.Index, err
}
