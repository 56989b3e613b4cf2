package rtnl

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

var (
	// ErrNotFound is returned if there is no such link.
	ErrNotFound = errors.New("no such interface")
	// ErrMACInUse is returned if the parent, or another link on it, has the MAC.
	ErrMACInUse = errors.New("MAC address is in use on the parent")
	// ErrFilterFull is returned if the filter of a NIC has no room for a MAC, or its driver does not let programs change it.
	ErrFilterFull = errors.New("the NIC cannot filter by another MAC address")
)

// MaxName is the length of the longest interface name, IFNAMSIZ without its NUL.
const MaxName = unix.IFNAMSIZ - 1

// Link is a network interface.
type Link struct {
	Name  string
	Index int
	// Kind as in `ip -d link`: "macvlan", "veth"; "" for hardware.
	Kind  string
	MTU   int
	MAC   net.HardwareAddr
	Alias string
	Group uint32
	// Up is the administrative state (IFF_UP), Carrier that of the lower layer
	// (IFF_LOWER_UP); a link that is down has no carrier.
	Up, Carrier bool
	// Operational: the kernel has acted on the carrier, so the link carries packets (RFC 2863).
	Operational bool
	Loopback    bool
	// Promiscuous: it was set so, as by `ip link set promisc on`.
	Promiscuous bool
	// Ethernet: macvlan, ipvlan and 802.1q links can have it as their parent.
	// Broadcast: neighbours are found by ARP or neighbour discovery. NoARP: ARP is
	// switched off.
	Ethernet, Broadcast, NoARP bool
	// Parent is the index of the link that this one is on, or of the other end of a
	// veth pair; 0 for none. If that is in another network namespace, ParentNetnsID
	// is the ID of the namespace, as this one numbers them; else nil.
	Parent        int
	ParentNetnsID *int32
	// AltNames are the alternative names.
	AltNames []string
	// Master is the index of the bridge, bond or VRF; 0 for none.
	Master int
	// Mode of a macvlan or ipvlan, Flag of an ipvlan, and the MACs that a macvlan in
	// source mode receives from.
	Mode, Flag string
	SourceMACs []net.HardwareAddr
	// VLAN is the ID of an 802.1q link.
	VLAN int
	// VNI, UDP port and local address of a VXLAN device. VXLANLearning: it learns the VTEPs of MACs from packets.
	VNI, VXLANPort int
	VTEP           netip.Addr
	VXLANLearning  bool
	// NotifyPeers: the kernel asks for the addresses to be announced again, as after the failover of a bond. Only
	// Message.Link sets it.
	NotifyPeers bool
	// Addrs are set by HostState alone.
	Addrs []Addr
}

// IsOn reports whether parent, of the same namespace, is the link's parent.
func (l Link) IsOn(parent Link) bool { return l.Parent == parent.Index && l.ParentNetnsID == nil }

// Modes and flags by their names in iproute2.
var (
	MacvlanModes = map[string]netlink.MacvlanMode{
		"private": netlink.MACVLAN_MODE_PRIVATE, "vepa": netlink.MACVLAN_MODE_VEPA, "bridge": netlink.MACVLAN_MODE_BRIDGE,
		"passthru": netlink.MACVLAN_MODE_PASSTHRU, "source": netlink.MACVLAN_MODE_SOURCE,
	}
	IpvlanModes = map[string]netlink.IPVlanMode{
		"l2": netlink.IPVLAN_MODE_L2, "l3": netlink.IPVLAN_MODE_L3, "l3s": netlink.IPVLAN_MODE_L3S,
	}
	IpvlanFlags = map[string]netlink.IPVlanFlag{
		"bridge": netlink.IPVLAN_FLAG_BRIDGE, "private": netlink.IPVLAN_FLAG_PRIVATE, "vepa": netlink.IPVLAN_FLAG_VEPA,
	}
)

// nameOf is the name of a value; "" if it has none.
func nameOf[T comparable](values map[string]T, value T) string {
	for name, v := range values {
		if v == value {
			return name
		}
	}
	return ""
}

// ByIndex names a link in a call of the library, which then does not look it up.
func ByIndex(index int) netlink.Link {
	return &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: index}}
}

// LinkByName finds a link by its name or an alternative name. The error wraps
// ErrNotFound if there is none.
func (h *Handle) LinkByName(name string) (Link, error) {
	return h.findLink(fmt.Sprintf("%q", name),
		func(n *netlink.Handle) (netlink.Link, error) { return n.LinkByName(name) },
		func(l netlink.Link) bool { return l.Attrs().Name == name || slices.Contains(l.Attrs().AltNames, name) })
}

// LinkByIndex finds a link by its index. The error wraps ErrNotFound if there is
// none.
func (h *Handle) LinkByIndex(index int) (Link, error) {
	if index <= 0 {
		return Link{}, fmt.Errorf("index %d: %w", index, ErrNotFound)
	}
	return h.findLink(fmt.Sprintf("index %d", index),
		func(n *netlink.Handle) (netlink.Link, error) { return n.LinkByIndex(index) },
		func(l netlink.Link) bool { return l.Attrs().Index == index })
}

// findLink calls find. is recognises the link in the result of longLinks.
func (h *Handle) findLink(what string, find func(*netlink.Handle) (netlink.Link, error), is func(netlink.Link) bool) (Link, error) {
	l, err := read(h, find)
	if errors.Is(err, unix.EINVAL) {
		var all []netlink.Link
		if all, err = h.longLinks(); err == nil {
			if i := slices.IndexFunc(all, is); i >= 0 {
				return toLink(all[i]), nil
			}
			return Link{}, fmt.Errorf("%s: %w", what, ErrNotFound)
		}
	}
	switch {
	case errors.As(err, new(netlink.LinkNotFoundError)), errors.Is(err, unix.ERANGE): // ERANGE: longer than any name
		return Link{}, fmt.Errorf("%s: %w", what, ErrNotFound)
	case err != nil:
		return Link{}, fmt.Errorf("look up link %s: %w", what, err)
	}
	return toLink(l), nil
}

// Links lists the links of the namespace.
func (h *Handle) Links() ([]Link, error) {
	all, err := read(h, (*netlink.Handle).LinkList)
	if errors.Is(err, unix.EINVAL) {
		all, err = h.longLinks()
	}
	if err != nil {
		return nil, fmt.Errorf("list links: %w", err)
	}
	out := make([]Link, len(all))
	for i, l := range all {
		out[i] = toLink(l)
	}
	return out, nil
}

// BridgePort returns the options of a port of a bridge.
func (h *Handle) BridgePort(index int) (netlink.Protinfo, error) {
	options, err := read(h, func(n *netlink.Handle) (netlink.Protinfo, error) { return n.LinkGetProtinfo(ByIndex(index)) })
	if err != nil {
		return options, fmt.Errorf("read the options of bridge port %d: %w", index, err)
	}
	return options, nil
}

// Set calls a method of the library that takes only a link, such as (*netlink.Handle).LinkSetDown.
func (h *Handle) Set(index int, method func(*netlink.Handle, netlink.Link) error) error {
	return h.Do(func(n *netlink.Handle) error { return method(n, ByIndex(index)) })
}

// SetUp brings a link up, and sets its alias and MAC unless they are empty. With an alias, it also resets the link's
// group to the default one. A passthru macvlan passes its MAC on to its parent. The error wraps ErrMACInUse if that is
// the reason.
//
// It sends one request. The library needs four, which add 3 per cent to the CPU time of an ADD.
func (h *Handle) SetUp(index int, alias string, mac net.HardwareAddr) error {
	req := nl.NewNetlinkRequest(unix.RTM_SETLINK, 0)
	req.AddData(&nl.IfInfomsg{IfInfomsg: unix.IfInfomsg{Index: int32(index), Flags: unix.IFF_UP, Change: unix.IFF_UP}})
	if alias != "" {
		req.AddData(nl.NewRtAttr(unix.IFLA_IFALIAS, []byte(alias)))
		req.AddData(u32(unix.IFLA_GROUP, 0))
	}
	if mac != nil {
		req.AddData(nl.NewRtAttr(unix.IFLA_ADDRESS, mac))
	}
	err := h.Execute(req)
	if errors.Is(err, unix.EADDRINUSE) {
		err = ErrMACInUse
	}
	if err != nil {
		return fmt.Errorf("bring link %d up: %w", index, err)
	}
	return nil
}

// SetAlias sets the alias of a link, and then resets its group to the default one.
func (h *Handle) SetAlias(index int, alias string) error {
	if err := h.Do(func(n *netlink.Handle) error { return n.LinkSetAlias(ByIndex(index), alias) }); err != nil {
		return err
	}
	return h.Do(func(n *netlink.Handle) error { return n.LinkSetGroup(ByIndex(index), 0) })
}

// SetMAC sets the MAC of a link.
func (h *Handle) SetMAC(index int, mac net.HardwareAddr) error {
	if err := h.Do(func(n *netlink.Handle) error { return n.LinkSetHardwareAddr(ByIndex(index), mac) }); err != nil {
		return fmt.Errorf("set MAC %s of link %d: %w", mac, index, err)
	}
	return nil
}

// SetMaster makes a link a port of a bridge; 0 removes it from its bridge.
func (h *Handle) SetMaster(index, bridge int) error {
	if err := h.Do(func(n *netlink.Handle) error { return n.LinkSetMasterByIndex(ByIndex(index), bridge) }); err != nil {
		return fmt.Errorf("make link %d a port of bridge %d: %w", index, bridge, err)
	}
	return nil
}

// SetMTU sets the MTU of a link.
func (h *Handle) SetMTU(index, mtu int) error {
	if err := h.Do(func(n *netlink.Handle) error { return n.LinkSetMTU(ByIndex(index), mtu) }); err != nil {
		return fmt.Errorf("set MTU %d of link %d: %w", mtu, index, err)
	}
	return nil
}

// DeleteLink deletes a link, if it exists.
func (h *Handle) DeleteLink(index int) error {
	if err := h.Set(index, (*netlink.Handle).LinkDel); ignoreMissing(err) != nil {
		return fmt.Errorf("delete link %d: %w", index, err)
	}
	return nil
}

// AddAltName gives a link an alternative name, which may be longer than MaxName.
func (h *Handle) AddAltName(index int, name string) error {
	return h.setAltName((*netlink.Handle).LinkAddAltName, index, name)
}

// DeleteAltName takes an alternative name from a link.
func (h *Handle) DeleteAltName(index int, name string) error {
	return h.setAltName((*netlink.Handle).LinkDelAltName, index, name)
}

func (h *Handle) setAltName(method func(*netlink.Handle, netlink.Link, string) error, index int, name string) error {
	if err := h.Do(func(n *netlink.Handle) error { return method(n, ByIndex(index), name) }); err != nil {
		return fmt.Errorf("altname %q of link %d: %w", name, index, err)
	}
	return nil
}

// IsParentIn reports whether the parent of l, a link of h's namespace, is in the
// namespace that fd refers to, another one.
func (h *Handle) IsParentIn(l Link, fd int) (bool, error) {
	if l.ParentNetnsID == nil {
		return false, nil
	}
	id, err := read(h, func(n *netlink.Handle) (int, error) { return n.GetNetNsIdByFd(fd) })
	if err != nil {
		return false, fmt.Errorf("find the ID of a network namespace: %w", err)
	}
	return id >= 0 && id == int(*l.ParentNetnsID), nil
}

func toLink(from netlink.Link) Link {
	a := from.Attrs()
	has := func(flags uint32) bool { return a.RawFlags&flags != 0 }
	l := Link{
		Name: a.Name, Index: a.Index, Kind: from.Type(), MTU: a.MTU, MAC: a.HardwareAddr, Alias: a.Alias, Group: a.Group,
		Parent: a.ParentIndex, Master: a.MasterIndex, AltNames: a.AltNames,
		Up: has(unix.IFF_UP), Carrier: has(unix.IFF_LOWER_UP), Loopback: has(unix.IFF_LOOPBACK),
		Promiscuous: has(unix.IFF_PROMISC), NoARP: has(unix.IFF_NOARP), Ethernet: a.EncapType == "ether",
		Broadcast: has(unix.IFF_BROADCAST) && !has(unix.IFF_LOOPBACK|unix.IFF_POINTOPOINT|unix.IFF_NOARP),
	}
	// The state is unknown until the first change of the carrier has been handled. A veth has one when it is created.
	l.Operational = l.Carrier && (a.OperState == netlink.OperUp || a.OperState == netlink.OperUnknown && l.Kind != "veth")
	if a.NetNsID != -1 {
		l.ParentNetnsID = new(int32(a.NetNsID))
	}
	switch from := from.(type) {
	case *netlink.Device:
		l.Kind = ""
	case *netlink.Tuntap:
		l.Kind = "tun"
	case *netlink.Macvlan:
		l.Mode = nameOf(MacvlanModes, from.Mode)
		l.SourceMACs = append(l.SourceMACs, from.MACAddrs...)
	case *netlink.IPVlan:
		l.Mode, l.Flag = nameOf(IpvlanModes, from.Mode), nameOf(IpvlanFlags, from.Flag)
	case *netlink.IPVtap:
		l.Mode, l.Flag = nameOf(IpvlanModes, from.Mode), nameOf(IpvlanFlags, from.Flag)
	case *netlink.Vlan:
		l.VLAN = from.VlanId
	case *netlink.Vxlan:
		l.VNI, l.VXLANPort, l.VTEP, l.VXLANLearning = from.VxlanId, from.Port, toAddr(from.SrcAddr), from.Learning
		l.Parent = from.VtepDevIndex
	}
	return l
}
