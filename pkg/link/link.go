// Package link creates the links of containers, and the links on the host that
// containers share: macvlan, ipvlan, veth pairs, 802.1q sub-interfaces, bridges,
// and the host shim, by which the host reaches containers on a macvlan or ipvlan.
// It also sets the sysctls of interfaces.
//
// A container's link is created in the container's namespace with its final name.
// Its alias names its attachment, so it is recognised after the ledger is lost.
// Shared links have the alias SharedAlias.
package link

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"net"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

var (
	// ErrExists is returned if the name is taken in the target namespace.
	ErrExists = errors.New("an interface of that name exists")
	// ErrBusy is returned if something else receives the parent's frames: links of
	// another kind, a bridge or a bond.
	ErrBusy = errors.New("parent is busy")
	// ErrNotEthernet is returned for a parent such as lo or a tunnel.
	ErrNotEthernet = errors.New("is not an Ethernet interface")
	// ErrPassthru is returned if a passthru link would share its parent.
	ErrPassthru = errors.New("a passthru link must be the only child of its parent")
	// ErrDown is returned for a link that is administratively down.
	ErrDown = errors.New("is down")
)

// SharedAlias is the alias of links on the host that several attachments share. We
// created them and may delete them.
const SharedAlias = "underlay"

// Unfinished is the group (`ip link show group`) of a link until it has its alias. The
// kernel sets the group at the creation, but an alias only later: so a link is recognised
// as ours even if the process that created it was killed. rtnl.Handle.SetUp resets it.
const Unfinished = 0x756e6472 // "undr"

// IsUnfinished reports whether Create created a link that has no alias yet.
func IsUnfinished(l rtnl.Link) bool { return l.Alias == "" && l.Group == Unfinished }

// IsShared reports whether a link on the host is one that attachments share, finished or not.
func IsShared(l rtnl.Link) bool { return l.Alias == SharedAlias || IsUnfinished(l) }

// Target is where a new link goes.
type Target struct {
	// Name of the link.
	Name string
	// NetnsFd is the namespace; a negative one means the handle's own.
	NetnsFd int
	// Parent is the index of the parent in the handle's namespace; 0 for none.
	Parent int
	// Peer is the name of the other end of a veth pair, in the handle's namespace.
	Peer string
	// MAC; nil leaves it to the kernel.
	MAC net.HardwareAddr
	// MTU in bytes; 0 takes the parent's.
	MTU int
}

// Create creates a link, down and in the group Unfinished, and returns its index. It sets the LinkAttrs of l from t.
func Create(h *rtnl.Handle, l netlink.Link, t Target) (int, error) {
	return create(h, l.Type(), t, func(index int) (int, error) {
		a := l.Attrs()
		*a = netlink.NewLinkAttrs()
		a.Name, a.Index, a.ParentIndex, a.HardwareAddr, a.MTU, a.Group = t.Name, index, t.Parent, t.MAC, t.MTU, Unfinished
		if t.NetnsFd >= 0 {
			a.Namespace = netlink.NsFd(t.NetnsFd)
		}
		err := h.Do(func(n *netlink.Handle) error { return n.LinkAdd(l) })
		return a.Index, err
	})
}

// create chooses the index of a new link, and calls add with it; with 0, the kernel chooses. add returns the index, or
// 0 if it does not know it.
func create(h *rtnl.Handle, kind string, t Target, add func(index int) (int, error)) (int, error) {
	if t.NetnsFd < 0 {
		index, err := add(0)
		if err != nil || index != 0 {
			return index, explainCreate(kind, err)
		}
		l, err := h.LinkByName(t.Name)
		return l.Index, err
	}
	// Without an index, older kernels look the name up in the namespace of the socket, and refuse the name of any
	// interface of the host. They also refuse the index of any interface of the host. Some programs store an index in 16 bits.
	var err error
	for range 8 {
		index := 2 + rand.IntN(1<<15-2) // lo has 1
		if _, err = add(index); err == nil {
			return index, nil
		}
		err = explainCreate(kind, err)
		if !errors.Is(err, ErrExists) && !errors.Is(err, ErrBusy) || isNameTaken(h, t) {
			break
		}
	}
	return 0, err
}

func explainCreate(kind string, err error) error {
	switch {
	case errors.Is(err, unix.EEXIST):
		return ErrExists
	case errors.Is(err, unix.EBUSY):
		return ErrBusy
	case errors.Is(err, unix.EOPNOTSUPP):
		what, module := kind, kind
		if kind == "vlan" {
			what, module = "802.1q", "8021q"
		}
		return fmt.Errorf("the kernel has no %s support; try: modprobe %s; on Ubuntu, first install linux-modules-extra-$(uname -r)", what, module)
	}
	return err
}

// linkRequest builds a message about a link, for attributes that the library lacks.
func linkRequest(kind, flags, index int, attrs ...*nl.RtAttr) *nl.NetlinkRequest {
	req := nl.NewNetlinkRequest(kind, flags)
	req.AddData(&nl.IfInfomsg{IfInfomsg: unix.IfInfomsg{Index: int32(index)}})
	for _, a := range attrs {
		req.AddData(a)
	}
	return req
}

// linkInfo returns IFLA_LINKINFO for a kind of link, and the IFLA_INFO_DATA in it.
func linkInfo(kind string) (info, data *nl.RtAttr) {
	info = nl.NewRtAttr(unix.IFLA_LINKINFO, nil)
	info.AddRtAttr(unix.IFLA_INFO_KIND, nl.NonZeroTerminated(kind))
	return info, info.AddRtAttr(unix.IFLA_INFO_DATA, nil)
}

func isNameTaken(h *rtnl.Handle, t Target) bool {
	if t.NetnsFd >= 0 {
		there, err := rtnl.OpenAt(t.NetnsFd)
		if err != nil {
			return true
		}
		defer there.Close()
		h = there
	}
	_, err := h.LinkByName(t.Name)
	return !errors.Is(err, rtnl.ErrNotFound)
}

// checkParent returns an error if the parent cannot have such a link.
func checkParent(h *rtnl.Handle, t Target) error {
	parent, err := h.LinkByIndex(t.Parent)
	switch {
	case err != nil:
		return fmt.Errorf("parent: %w", err)
	case !parent.Ethernet:
		return fmt.Errorf("parent %q %w", parent.Name, ErrNotEthernet)
	case t.MTU > parent.MTU:
		return fmt.Errorf("MTU %d is more than the %d of parent %q", t.MTU, parent.MTU, parent.Name)
	}
	return nil
}

// finishShared marks a shared link as finished and brings it up. prepare comes
// before that. If anything fails, the link is deleted.
func finishShared(h *rtnl.Handle, index int, prepare func() error) (l rtnl.Link, err error) {
	err = errors.Join(prepare(), disableLinkLocal(h, index))
	if err == nil {
		err = h.SetUp(index, SharedAlias, nil)
	}
	if err == nil {
		l, err = h.LinkByIndex(index)
	}
	if err != nil {
		return rtnl.Link{}, errors.Join(err, h.DeleteLink(index))
	}
	return l, nil
}

// disableLinkLocal keeps the kernel from giving a link IPv6 link-local addresses.
func disableLinkLocal(h *rtnl.Handle, index int) error {
	err := h.Do(func(n *netlink.Handle) error {
		return n.LinkSetIP6AddrGenMode(rtnl.ByIndex(index), nl.IN6_ADDR_GEN_MODE_NONE)
	})
	// A link has no IPv6 if that is switched off, or if its MTU is below 1280.
	if err != nil && !errors.Is(err, unix.EAFNOSUPPORT) {
		return fmt.Errorf("switch link-local addresses off on link %d: %w", index, err)
	}
	return nil
}

// EnableARPNotify sets the sysctl arp_notify of a link. It uses netlink, because a lookup below /proc/sys/net takes longer with each
// network namespace of the host. The library lacks this attribute.
func EnableARPNotify(h *rtnl.Handle, index int) error {
	const inetConf, arpNotify = 1, 22 // IFLA_INET_CONF of linux/if_link.h, IPV4_DEVCONF_ARP_NOTIFY of linux/ip.h
	spec := nl.NewRtAttr(unix.IFLA_AF_SPEC, nil)
	spec.AddRtAttr(unix.AF_INET, nil).AddRtAttr(inetConf, nil).AddRtAttr(arpNotify, nl.Uint32Attr(1))
	if err := h.Execute(linkRequest(unix.RTM_SETLINK, 0, index, spec)); err != nil {
		return fmt.Errorf("set arp_notify of link %d: %w", index, err)
	}
	return nil
}

// WaitOperational waits until links that have a carrier also carry packets. Name a port before its bridge, which gets
// its carrier from the port.
//
// The kernel acts on a new carrier in the background (linkwatch), up to a second later. Until then the end of a veth
// pair that came up first drops what it sends, without an error, and a bridge does not forward by the port. Linux 6.8
// and newer act when the link is read, so only older kernels make this function wait.
func WaitOperational(h *rtnl.Handle, indexes ...int) error {
	const timeout = 10 * time.Second
	end := time.Now().Add(timeout)
	for _, index := range indexes {
		for pause := 100 * time.Microsecond; ; pause = min(2*pause, 50*time.Millisecond) {
			l, err := h.LinkByIndex(index)
			if err != nil {
				return err
			}
			if l.Operational || !l.Carrier {
				break
			}
			if time.Now().After(end) {
				return fmt.Errorf("%q has a carrier, but is not operational after %s; see: ip link show %[1]s", l.Name, timeout)
			}
			time.Sleep(pause)
		}
	}
	return nil
}

// deleteIf deletes a link by name, if it exists and isOurs returns true.
func deleteIf(h *rtnl.Handle, name string, isOurs func(rtnl.Link) bool) error {
	l, err := h.LinkByName(name)
	if errors.Is(err, rtnl.ErrNotFound) || err == nil && !isOurs(l) {
		return nil
	}
	if err != nil {
		return err
	}
	return h.DeleteLink(l.Index)
}

// hash returns octets of a hash of s, for names and MACs. They are the last ones: in FNV-1a, the end of s hardly changes the first.
func hash(s string, octets int) []byte {
	h := fnv.New64a()
	_, _ = h.Write([]byte(s))
	return binary.BigEndian.AppendUint64(nil, h.Sum64())[8-octets:]
}
