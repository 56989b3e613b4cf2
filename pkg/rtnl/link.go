package rtnl

import (
	"errors"
	"fmt"
	"net"
	"net/netip"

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
	// Options of a port of a bridge. Hairpin: the bridge sends frames back to the port that they came from. NeighSuppress: it
	// replies to ARP requests and neighbour solicitations itself. Learning: it learns MACs from frames.
	Hairpin, NeighSuppress, Learning bool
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
	// NotifyPeers: the kernel asks for the addresses to be announced again, as after the failover of a bond.
	NotifyPeers bool
	// Addrs are set by HostState alone.
	Addrs []Addr
}

// IsOn reports whether parent, of the same namespace, is the link's parent.
func (l Link) IsOn(parent Link) bool { return l.Parent == parent.Index && l.ParentNetnsID == nil }

// Modes and flags by their names in iproute2, as numbered in linux/if_link.h.
var (
	MacvlanModes = map[string]uint32{"private": 1, "vepa": 2, "bridge": 4, "passthru": 8, "source": 16}
	IpvlanModes  = map[string]uint32{"l2": 0, "l3": 1, "l3s": 2}
	IpvlanFlags  = map[string]uint32{"bridge": 0, "private": 1, "vepa": 2}
)

// nameOf is the name of a number; "" if it has none.
func nameOf(numbers map[string]uint32, n int) string {
	for name, number := range numbers {
		if number == uint32(n) {
			return name
		}
	}
	return ""
}

// LinkByName finds a link by its name or an alternative name. The error wraps
// ErrNotFound if there is none.
func (h *Handle) LinkByName(name string) (Link, error) {
	key := unix.IFLA_IFNAME
	if len(name) > MaxName {
		key = unix.IFLA_ALT_IFNAME
	}
	return h.findLink(fmt.Sprintf("%q", name), LinkRequest(unix.RTM_GETLINK, 0, nl.NewRtAttr(key, nl.ZeroTerminated(name))))
}

// LinkByIndex finds a link by its index. The error wraps ErrNotFound if there is
// none.
func (h *Handle) LinkByIndex(index int) (Link, error) {
	if index <= 0 {
		return Link{}, fmt.Errorf("index %d: %w", index, ErrNotFound)
	}
	return h.findLink(fmt.Sprintf("index %d", index), LinkRequest(unix.RTM_GETLINK, index))
}

func (h *Handle) findLink(what string, req *nl.NetlinkRequest) (l Link, err error) {
	req.AddData(withoutStats())
	payload, err := h.get(req)
	switch {
	case errors.Is(err, unix.ENODEV), errors.Is(err, unix.ERANGE), errors.Is(err, unix.EINVAL):
		// ERANGE: longer than any name. EINVAL: an alternative name, which Linux before 5.5 does not have.
		return Link{}, fmt.Errorf("%s: %w", what, ErrNotFound)
	case err == nil:
		if l, err = parseLink(payload); err == nil {
			return l, nil
		}
	}
	return Link{}, fmt.Errorf("look up link %s: %w", what, err)
}

// Links lists the links of the namespace.
func (h *Handle) Links() ([]Link, error) {
	payloads, err := h.dump(LinkRequest(unix.RTM_GETLINK, 0, withoutStats()))
	out := make([]Link, len(payloads))
	for i := 0; i < len(payloads) && err == nil; i++ {
		out[i], err = parseLink(payloads[i])
	}
	if err != nil {
		return nil, fmt.Errorf("list links: %w", err)
	}
	return out, nil
}

// withoutStats leaves out the counters, half of the answer. In a list, any such
// mask also makes the kernel look for the longest link first; without one it leaves
// out links that do not fit, such as a macvlan with many source MACs.
func withoutStats() *nl.RtAttr {
	const skipStats = 1 << 3 // RTEXT_FILTER_SKIP_STATS of linux/rtnetlink.h
	return u32(unix.IFLA_EXT_MASK, skipStats)
}

// LinkRequest builds a message (unix.RTM_...LINK) about the link of that index; 0
// leaves the index open.
func LinkRequest(kind, index int, attrs ...*nl.RtAttr) *nl.NetlinkRequest {
	req := nl.NewNetlinkRequest(kind, 0)
	msg := nl.NewIfInfomsg(unix.AF_UNSPEC)
	msg.Index = int32(index)
	req.AddData(msg)
	for _, a := range attrs {
		req.AddData(a)
	}
	return req
}

// SetLink sets flags (unix.IFF_...) and attributes of a link.
func (h *Handle) SetLink(index int, flags uint32, attrs ...*nl.RtAttr) error {
	req := LinkRequest(unix.RTM_SETLINK, index, attrs...)
	msg := req.Data[0].(*nl.IfInfomsg)
	msg.Flags, msg.Change = flags, flags
	return h.Execute(req)
}

// ClearFlags clears flags (unix.IFF_...) of a link.
func (h *Handle) ClearFlags(index int, flags uint32) error {
	req := LinkRequest(unix.RTM_SETLINK, index)
	req.Data[0].(*nl.IfInfomsg).Change = flags
	return h.Execute(req)
}

// SetUp brings a link up, and sets its alias and MAC unless they are empty, in one
// message. With an alias, it also resets the link's group to the default one. A passthru
// macvlan passes its MAC on to its parent. The error wraps ErrMACInUse if that is the reason.
func (h *Handle) SetUp(index int, alias string, mac net.HardwareAddr) error {
	var attrs []*nl.RtAttr
	if alias != "" {
		attrs = append(attrs, nl.NewRtAttr(unix.IFLA_IFALIAS, []byte(alias)), u32(unix.IFLA_GROUP, 0))
	}
	if mac != nil {
		attrs = append(attrs, nl.NewRtAttr(unix.IFLA_ADDRESS, mac))
	}
	err := h.SetLink(index, unix.IFF_UP, attrs...)
	if errors.Is(err, unix.EADDRINUSE) {
		err = ErrMACInUse
	}
	if err != nil {
		return fmt.Errorf("bring link %d up: %w", index, err)
	}
	return nil
}

// SetMaster makes a link a port of a bridge; 0 removes it from its bridge.
func (h *Handle) SetMaster(index, bridge int) error {
	if err := h.SetLink(index, 0, u32(unix.IFLA_MASTER, bridge)); err != nil {
		return fmt.Errorf("make link %d a port of bridge %d: %w", index, bridge, err)
	}
	return nil
}

// SetPortOption sets an option (nl.IFLA_BRPORT_...) of a port of a bridge.
func (h *Handle) SetPortOption(index, option int, on bool) error {
	info := nl.NewRtAttr(unix.IFLA_PROTINFO|unix.NLA_F_NESTED, nil)
	value := byte(0)
	if on {
		value = 1
	}
	info.AddRtAttr(option, []byte{value})
	req := LinkRequest(unix.RTM_SETLINK, index, info)
	req.Data[0].(*nl.IfInfomsg).Family = unix.AF_BRIDGE
	if err := h.Execute(req); err != nil {
		return fmt.Errorf("set option %d of bridge port %d: %w", option, index, err)
	}
	return nil
}

// SetMTU sets the MTU of a link.
func (h *Handle) SetMTU(index, mtu int) error {
	if err := h.SetLink(index, 0, u32(unix.IFLA_MTU, mtu)); err != nil {
		return fmt.Errorf("set MTU %d of link %d: %w", mtu, index, err)
	}
	return nil
}

// DeleteLink deletes a link, if it exists.
func (h *Handle) DeleteLink(index int) error {
	if err := h.Execute(LinkRequest(unix.RTM_DELLINK, index)); err != nil {
		return fmt.Errorf("delete link %d: %w", index, err)
	}
	return nil
}

// AddAltName gives a link an alternative name, which may be longer than MaxName.
func (h *Handle) AddAltName(index int, name string) error {
	return h.setAltName(unix.RTM_NEWLINKPROP, index, name)
}

// DeleteAltName takes an alternative name from a link.
func (h *Handle) DeleteAltName(index int, name string) error {
	return h.setAltName(unix.RTM_DELLINKPROP, index, name)
}

func (h *Handle) setAltName(kind, index int, name string) error {
	names := nl.NewRtAttr(unix.IFLA_PROP_LIST|unix.NLA_F_NESTED, nil)
	names.AddRtAttr(unix.IFLA_ALT_IFNAME, nl.ZeroTerminated(name))
	if err := h.Execute(LinkRequest(kind, index, names)); err != nil {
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
	req := nl.NewNetlinkRequest(unix.RTM_GETNSID, 0)
	req.AddData(nl.NewRtGenMsg())
	req.AddData(u32(unix.NETNSA_FD, fd))
	payload, err := h.get(req)
	var id int32
	if err == nil {
		id, err = parseNetnsID(payload)
	}
	if err != nil {
		return false, fmt.Errorf("find the ID of a network namespace: %w", err)
	}
	return id >= 0 && id == *l.ParentNetnsID, nil
}

// parseNetnsID reads RTM_NEWNSID (linux/net_namespace.h); -1 for a namespace that
// has no ID here, since no link leads there.
func parseNetnsID(b []byte) (id int32, err error) {
	if len(b) < unix.NLMSG_ALIGNTO {
		return 0, ErrTruncated
	}
	id = unix.NETNSA_NSID_NOT_ASSIGNED
	attrs, err := Attributes(b[unix.NLMSG_ALIGNTO:])
	for _, a := range attrs {
		if a.Type == unix.NETNSA_NSID {
			id = int32(a.Int())
		}
	}
	return id, err
}

// parseLink reads RTM_NEWLINK (linux/if_link.h).
func parseLink(b []byte) (l Link, err error) {
	if len(b) < unix.SizeofIfInfomsg {
		return l, ErrTruncated
	}
	msg := nl.DeserializeIfInfomsg(b)
	has := func(flag uint32) bool { return msg.Flags&flag != 0 }
	l.Index, l.Up, l.Carrier, l.NoARP = int(msg.Index), has(unix.IFF_UP), has(unix.IFF_LOWER_UP), has(unix.IFF_NOARP)
	l.Loopback, l.Promiscuous = has(unix.IFF_LOOPBACK), has(unix.IFF_PROMISC)
	l.Ethernet = msg.Type == unix.ARPHRD_ETHER && !l.Loopback
	l.Broadcast = has(unix.IFF_BROADCAST) && !has(unix.IFF_LOOPBACK|unix.IFF_POINTOPOINT|unix.IFF_NOARP)
	const unknown, up = 0, 6 // IF_OPER_...
	state := unknown
	attrs, err := Attributes(b[unix.SizeofIfInfomsg:])
	for _, a := range attrs {
		switch a.Type {
		case unix.IFLA_IFNAME:
			l.Name = a.String()
		case unix.IFLA_ADDRESS:
			l.MAC = a.Value
		case unix.IFLA_MTU:
			l.MTU = a.Int()
		case unix.IFLA_OPERSTATE:
			state = a.Int()
		case unix.IFLA_LINK:
			l.Parent = a.Int()
		case unix.IFLA_LINK_NETNSID:
			id := int32(a.Int())
			l.ParentNetnsID = &id
		case unix.IFLA_GROUP:
			l.Group = uint32(a.Int())
		case unix.IFLA_MASTER:
			l.Master = a.Int()
		case unix.IFLA_IFALIAS:
			l.Alias = a.String()
		case unix.IFLA_EVENT:
			l.NotifyPeers = a.Int() == unix.IFLA_EVENT_NOTIFY_PEERS
		case unix.IFLA_PROP_LIST:
			names, nerr := Attributes(a.Value)
			err = errors.Join(err, nerr)
			for _, n := range names {
				if n.Type == unix.IFLA_ALT_IFNAME {
					l.AltNames = append(l.AltNames, n.String())
				}
			}
		case unix.IFLA_LINKINFO:
			err = errors.Join(err, l.parseInfo(a.Value))
		}
	}
	// The state is unknown until the first change of the carrier has been handled. A veth has one when it is created.
	l.Operational = l.Carrier && (state == up || state == unknown && l.Kind != "veth")
	return l, err
}

// parseInfo reads IFLA_LINKINFO, in which a kind stands before its data.
func (l *Link) parseInfo(b []byte) error {
	master := ""
	info, err := Attributes(b)
	for _, a := range info {
		switch a.Type {
		case unix.IFLA_INFO_KIND:
			l.Kind = a.String()
		case unix.IFLA_INFO_SLAVE_KIND:
			master = a.String()
		case unix.IFLA_INFO_DATA, unix.IFLA_INFO_SLAVE_DATA:
			data, derr := Attributes(a.Value)
			err = errors.Join(err, derr)
			for _, d := range data {
				if a.Type == unix.IFLA_INFO_DATA {
					err = errors.Join(err, l.setData(d))
				} else if master == "bridge" {
					l.setPortOption(d)
				}
			}
		}
	}
	return err
}

// setPortOption sets an option of a port of a bridge.
func (l *Link) setPortOption(a Attribute) {
	switch a.Type {
	case nl.IFLA_BRPORT_MODE:
		l.Hairpin = a.Int() != 0
	case nl.IFLA_BRPORT_NEIGH_SUPPRESS:
		l.NeighSuppress = a.Int() != 0
	case nl.IFLA_BRPORT_LEARNING:
		l.Learning = a.Int() != 0
	}
}

// setData sets what an attribute of IFLA_INFO_DATA says of a link of this kind.
func (l *Link) setData(a Attribute) (err error) {
	type key struct {
		kind string
		attr int
	}
	switch (key{l.Kind, int(a.Type)}) {
	case key{"macvlan", nl.IFLA_MACVLAN_MODE}:
		l.Mode = nameOf(MacvlanModes, a.Int())
	case key{"macvlan", nl.IFLA_MACVLAN_MACADDR_DATA}:
		var macs []Attribute
		macs, err = Attributes(a.Value)
		for _, m := range macs {
			l.SourceMACs = append(l.SourceMACs, m.Value)
		}
	case key{"ipvlan", nl.IFLA_IPVLAN_MODE}, key{"ipvtap", nl.IFLA_IPVLAN_MODE}:
		l.Mode = nameOf(IpvlanModes, a.Int())
	case key{"ipvlan", nl.IFLA_IPVLAN_FLAG}, key{"ipvtap", nl.IFLA_IPVLAN_FLAG}:
		l.Flag = nameOf(IpvlanFlags, a.Int())
	case key{"vlan", nl.IFLA_VLAN_ID}:
		l.VLAN = a.Int()
	case key{"vxlan", nl.IFLA_VXLAN_ID}:
		l.VNI = a.Int()
	case key{"vxlan", nl.IFLA_VXLAN_LOCAL}, key{"vxlan", nl.IFLA_VXLAN_LOCAL6}:
		l.VTEP = a.addr()
	case key{"vxlan", nl.IFLA_VXLAN_LEARNING}:
		l.VXLANLearning = a.Int() != 0
	case key{"vxlan", nl.IFLA_VXLAN_PORT}:
		if len(a.Value) == 2 {
			l.VXLANPort = int(a.Value[0])<<8 | int(a.Value[1]) // big endian
		}
	case key{"vxlan", nl.IFLA_VXLAN_LINK}: // it has no IFLA_LINK
		l.Parent = a.Int()
	}
	return err
}
