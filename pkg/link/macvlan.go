package link

import (
	"cmp"
	"errors"
	"fmt"
	"net"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Modes of macvlan.
const (
	ModeBridge   = "bridge"
	ModePrivate  = "private"
	ModeVEPA     = "vepa"
	ModePassthru = "passthru"
	ModeSource   = "source"
)

// IsMacvlanMode reports whether macvlan has a mode of this name.
func IsMacvlanMode(s string) bool { _, ok := rtnl.MacvlanModes[s]; return ok }

// Macvlan is a macvlan link.
type Macvlan struct {
	// Mode is one of the Mode constants.
	Mode string
	// BCQueueLen is the length of the queue for broadcasts; 0 leaves the kernel's.
	BCQueueLen uint32
	// NoPromisc: a passthru link does not put its parent into promiscuous mode.
	NoPromisc bool
	// SourceMACs are the senders that a link in source mode receives from.
	SourceMACs []net.HardwareAddr
}

const (
	// flagNoPromisc is MACVLAN_FLAG_NOPROMISC of linux/if_link.h.
	flagNoPromisc = 1
	// maxSources is the length of the longest list that the kernel can send back: with
	// all else about a macvlan, it has to fit an attribute of 64 KiB.
	maxSources = 5000
)

// Create creates the link, down, and returns its index in the target namespace. The
// error wraps ErrExists, ErrBusy or ErrPassthru if that is the reason.
func (m Macvlan) Create(h *rtnl.Handle, t Target) (int, error) {
	if n := len(m.SourceMACs); n > maxSources {
		return 0, fmt.Errorf("create macvlan %q: %d source MACs are more than the %d that a link can have", t.Name, n, maxSources)
	}
	if !IsMacvlanMode(m.Mode) {
		return 0, fmt.Errorf("create macvlan %q: there is no mode %q", t.Name, m.Mode)
	}
	index, err := Create(h, &netlink.Macvlan{Mode: rtnl.MacvlanModes[m.Mode], BCQueueLen: m.BCQueueLen}, t)
	// macvlan_common_newlink returns EINVAL without a text for several reasons.
	if errors.Is(err, unix.EINVAL) {
		err = cmp.Or(checkParent(h, t), ErrPassthru)
	}
	if err == nil && (m.NoPromisc || len(m.SourceMACs) > 0) {
		err = m.setOptions(h, t, index)
	}
	if err != nil {
		return 0, fmt.Errorf("create macvlan %q: %w", t.Name, err)
	}
	return index, nil
}

// setOptions sets what the library cannot set when it creates a link. If that fails, it deletes the link.
func (m Macvlan) setOptions(h *rtnl.Handle, t Target, index int) (err error) {
	if t.NetnsFd >= 0 {
		if h, err = rtnl.OpenAt(t.NetnsFd); err != nil {
			return err
		}
		defer h.Close()
	}
	if m.NoPromisc { // the library lacks this attribute
		info, data := linkInfo("macvlan")
		data.AddRtAttr(nl.IFLA_MACVLAN_FLAGS, nl.Uint16Attr(flagNoPromisc))
		err = h.Execute(linkRequest(unix.RTM_NEWLINK, 0, index, info))
	}
	if err == nil && len(m.SourceMACs) > 0 {
		err = h.Do(func(n *netlink.Handle) error { return n.MacvlanMACAddrSet(macvlanAt(index), m.SourceMACs) })
	}
	if err != nil {
		return errors.Join(err, h.DeleteLink(index))
	}
	return nil
}

// AddSourceMAC adds a sender to the list of a macvlan in source mode.
func AddSourceMAC(h *rtnl.Handle, index int, mac net.HardwareAddr) error {
	if err := h.Do(func(n *netlink.Handle) error { return n.MacvlanMACAddrAdd(macvlanAt(index), mac) }); err != nil {
		return fmt.Errorf("add source MAC %s to link %d: %w", mac, index, err)
	}
	return nil
}

// RemoveSourceMAC removes a sender from the list, if it is there.
func RemoveSourceMAC(h *rtnl.Handle, index int, mac net.HardwareAddr) error {
	err := h.Do(func(n *netlink.Handle) error { return n.MacvlanMACAddrDel(macvlanAt(index), mac) })
	if err != nil && !errors.Is(err, unix.ENOENT) {
		return fmt.Errorf("remove source MAC %s from link %d: %w", mac, index, err)
	}
	return nil
}

func macvlanAt(index int) netlink.Link {
	return &netlink.Macvlan{LinkAttrs: netlink.LinkAttrs{Index: index}}
}
