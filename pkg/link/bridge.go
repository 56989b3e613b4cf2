package link

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"slices"

	"github.com/vishvananda/netlink"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// EnsureBridge finds or creates a bridge. One that it creates is ours: its MAC does not
// change with its ports, it has neither spanning tree nor multicast snooping, and it is
// brought up. It does not change a bridge that another program created.
func EnsureBridge(h *rtnl.Handle, name string) (l rtnl.Link, ours bool, err error) {
	l, err = h.LinkByName(name)
	if errors.Is(err, rtnl.ErrNotFound) {
		l, err = createBridge(h, name)
	}
	switch {
	case err != nil:
	case l.Kind != "bridge":
		err = fmt.Errorf("%w, and it is no bridge", ErrExists)
	case IsUnfinished(l):
		l, err = finishShared(h, l.Index, func() error { return nil })
	case l.Alias == SharedAlias && !l.Up:
		err = h.SetUp(l.Index, "", nil)
		l.Up = true
	case !l.Up:
		err = fmt.Errorf("%w; bring it up: ip link set %s up", ErrDown, name)
	}
	if err != nil {
		return rtnl.Link{}, false, fmt.Errorf("bridge %q: %w", name, err)
	}
	return l, l.Alias == SharedAlias, nil
}

func createBridge(h *rtnl.Handle, name string) (rtnl.Link, error) {
	t := Target{Name: name, NetnsFd: -1, MAC: bridgeMAC(name)}
	_, err := Create(h, &netlink.Bridge{MulticastSnooping: new(false)}, t)
	if err != nil && !errors.Is(err, ErrExists) { // another process has created it meanwhile
		return rtnl.Link{}, err
	}
	return h.LinkByName(name)
}

func bridgeMAC(name string) net.HardwareAddr {
	return append(net.HardwareAddr{0x02, 'u', 'l'}, hash(name, 3)...)
}

// UnusedBridges returns the names of the bridges that EnsureBridge created and that have no port. Bridges of VXLAN segments have other MACs.
func UnusedBridges(h *rtnl.Handle) (names []string, err error) {
	all, err := h.Links()
	for _, l := range all {
		if l.Kind == "bridge" && bytes.Equal(l.MAC, bridgeMAC(l.Name)) && !hasPort(all, l.Index) {
			names = append(names, l.Name)
		}
	}
	return names, err
}

func hasPort(links []rtnl.Link, bridge int) bool {
	return slices.ContainsFunc(links, func(l rtnl.Link) bool { return l.Master == bridge })
}

// DeleteBridge deletes a bridge that EnsureBridge created and that has no port.
func DeleteBridge(h *rtnl.Handle, name string) error {
	l, err := h.LinkByName(name)
	if errors.Is(err, rtnl.ErrNotFound) {
		return nil
	}
	if err != nil || l.Kind != "bridge" || !IsShared(l) {
		return err
	}
	all, err := h.Links()
	if err != nil || hasPort(all, l.Index) {
		return err
	}
	return h.DeleteLink(l.Index)
}

// AddBridgePort makes a link a port of a bridge, in hairpin mode: the bridge also sends
// back what came from there, so that a container reaches itself by an address that the
// host translates.
func AddBridgePort(h *rtnl.Handle, index, bridge int) error {
	if err := h.SetMaster(index, bridge); err != nil {
		return err
	}
	if err := h.Do(func(n *netlink.Handle) error { return n.LinkSetHairpin(rtnl.ByIndex(index), true) }); err != nil {
		return fmt.Errorf("switch hairpin mode on for link %d: %w", index, err)
	}
	return nil
}
