package link

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// VLANName is the name of the sub-interface that EnsureVLAN creates for a VLAN ID on
// parent. Files of systemd-networkd for names such as "en*" would apply to "enp3s0.100",
// also if that was an alternative name, and give the host an address in the VLAN.
func VLANName(parent string, id int) string { return fmt.Sprintf("ul%x.%d", hash(parent, 3), id) }

// SplitVLAN splits a name such as "eth0.100". Whether such a link exists does not matter.
func SplitVLAN(name string) (parent string, id int, ok bool) {
	dot := strings.LastIndexByte(name, '.')
	if dot <= 0 {
		return "", 0, false
	}
	id, err := strconv.Atoi(name[dot+1:])
	if err != nil || id < 1 || id > 4094 || strconv.Itoa(id) != name[dot+1:] {
		return "", 0, false
	}
	return name[:dot], id, true
}

// IsOwnVLAN reports whether EnsureVLAN created the link, finished or not.
func IsOwnVLAN(l rtnl.Link) bool {
	return l.Kind == "vlan" && l.ParentNetnsID == nil && IsShared(l)
}

// EnsureVLAN finds or creates the 802.1q sub-interface of parent, and brings it up. It
// finishes one whose creator was killed.
func EnsureVLAN(h *rtnl.Handle, parent rtnl.Link, id int) (rtnl.Link, error) {
	name := VLANName(parent.Name, id)
	l, err := h.LinkByName(name)
	if errors.Is(err, rtnl.ErrNotFound) {
		l, err = createVLAN(h, parent, id, name)
	}
	switch {
	case err != nil:
	case l.Kind != "vlan" || l.VLAN != id || !l.IsOn(parent):
		err = fmt.Errorf("%q: %w", name, ErrExists)
	case IsUnfinished(l):
		// The host is in the VLAN for its containers alone, and has no address there.
		l, err = finishShared(h, l.Index, func() error { return DisableRA(name) })
	case !l.Up:
		if err = h.SetUp(l.Index, "", nil); err == nil {
			l, err = h.LinkByIndex(l.Index)
		}
	}
	if err != nil {
		return rtnl.Link{}, fmt.Errorf("VLAN %d of %q: %w", id, parent.Name, err)
	}
	return l, nil
}

// createVLAN creates an unfinished sub-interface, or finds one that another process
// has created meanwhile.
func createVLAN(h *rtnl.Handle, parent rtnl.Link, id int, name string) (rtnl.Link, error) {
	if !parent.Ethernet {
		return rtnl.Link{}, fmt.Errorf("parent %q %w", parent.Name, ErrNotEthernet)
	}
	index, err := Create(h, &netlink.Vlan{VlanId: id}, Target{Name: name, NetnsFd: -1, Parent: parent.Index})
	if err == nil {
		return h.LinkByIndex(index)
	}
	if !errors.Is(err, ErrExists) {
		return rtnl.Link{}, err
	}
	l, ferr := h.LinkByName(name)
	if !errors.Is(ferr, rtnl.ErrNotFound) {
		return l, ferr
	}
	// A parent can have only one sub-interface for each VLAN ID, whatever its name.
	l, found, ferr := FindVLAN(h, parent, id)
	if found {
		return rtnl.Link{}, fmt.Errorf("it exists as %q; use that as master, without vlan", l.Name)
	}
	return rtnl.Link{}, errors.Join(err, ferr)
}

// FindVLAN finds the sub-interface for a VLAN ID on parent, whatever its name and
// whichever process created it.
func FindVLAN(h *rtnl.Handle, parent rtnl.Link, id int) (l rtnl.Link, found bool, err error) {
	all, err := h.Links()
	i := slices.IndexFunc(all, func(l rtnl.Link) bool { return l.Kind == "vlan" && l.VLAN == id && l.IsOn(parent) })
	if i < 0 {
		return l, false, err
	}
	return all[i], true, nil
}

// DeleteVLAN deletes the sub-interface if EnsureVLAN created it, unless the host uses it by now.
func DeleteVLAN(h *rtnl.Handle, parent string, id int) error {
	l, err := h.LinkByName(VLANName(parent, id))
	if errors.Is(err, rtnl.ErrNotFound) || err == nil && !IsOwnVLAN(l) {
		return nil
	}
	if err != nil {
		return err
	}
	if on, err := h.LinkByName(parent); err == nil && !l.IsOn(on) {
		return nil // the names of two parents have the same hash
	}
	if used, err := isUsedByHost(h, l); err != nil || used {
		return err
	}
	return h.DeleteLink(l.Index)
}

// isUsedByHost reports whether an administrator has given a link an address, or has made it a port of a bridge or bond.
func isUsedByHost(h *rtnl.Handle, l rtnl.Link) (bool, error) {
	addrs, err := h.Addrs(l.Index)
	// The kernel itself adds link-local addresses.
	hasAddr := slices.ContainsFunc(addrs, func(a rtnl.Addr) bool { return !a.Addr().IsLinkLocalUnicast() })
	return hasAddr || l.Master != 0, err
}
