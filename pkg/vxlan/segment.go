package vxlan

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"

	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Segment is an L2 segment over VXLAN. On each host it has a bridge with two ports: the VXLAN device, and one end of the segment veth. The
// other end is the parent of the containers' links. The bridge itself cannot be the parent, because a macvlan on it would not receive the
// replies of the bridge. The bridge learns no MACs. It replies to ARP requests and neighbour solicitations for known
// addresses itself, so these do not leave the host.
type Segment struct {
	// Device has no Network and no Addrs.
	Device
}

// BridgeName is the name of the bridge of a segment.
func BridgeName(vni int) string { return fmt.Sprint("br", vni) }

// portName is the name of the segment veth's end that is a port of the bridge.
func portName(vni int) string { return fmt.Sprint("lp", vni) }

// SegmentOf returns the desired segment of a VNI on a parent. h is a handle on the namespace of the parent. Other hosts compute the MAC of
// the VTEP in the same way. If the segment veth has a smaller MTU than possible, it was configured, and is kept.
func SegmentOf(h *rtnl.Handle, parent string, vni, port int) (Segment, error) {
	p, err := h.LinkByName(parent)
	if err != nil {
		return Segment{}, err
	}
	addrs, err := h.Addrs(p.Index)
	if err != nil {
		return Segment{}, err
	}
	bridge, _, err := find(h, BridgeName(vni))
	if err != nil {
		return Segment{}, err
	}
	local, ok := chooseVTEP(addrs, vni, bridge)
	if !ok {
		return Segment{}, fmt.Errorf("%q has no address that other hosts could reach a VTEP at; give it one: ip addr add ADDRESS/LENGTH dev %s", parent, p.Name)
	}
	s := Segment{Device: Device{
		VNI: vni, Port: port, Parent: p.Name, Local: local,
		MAC: segmentMAC(local, vni), MTU: MTU(p, local),
	}}
	if have, err := h.LinkByName(link.SegmentVethName(vni)); err == nil && link.SegmentOf(have) == vni {
		s.MTU = min(s.MTU, have.MTU)
	}
	return s, nil
}

// FindParent returns the interface that a segment was created on, also if its VXLAN device was deleted: the MAC of the bridge
// depends on the address of the VTEP. It returns "" if the bridge was deleted too, or if the interface no longer has that address.
func FindParent(h *rtnl.Handle, vni int) (string, error) {
	bridge, err := h.LinkByName(BridgeName(vni))
	if errors.Is(err, rtnl.ErrNotFound) || err == nil && bridge.Kind != "bridge" {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	links, err := h.Links()
	if err != nil {
		return "", err
	}
	for _, l := range links {
		addrs, err := h.Addrs(l.Index)
		if err != nil && !errors.Is(err, rtnl.ErrNotFound) {
			return "", err
		}
		if slices.ContainsFunc(addrs, func(a rtnl.Addr) bool { return isVTEPOf(bridge, vni, a.Addr()) }) {
			return l.Name, nil
		}
	}
	return "", nil
}

// segmentMAC returns the MAC of the VXLAN device with this VTEP. Other nodes compute it too.
func segmentMAC(local netip.Addr, vni int) MAC {
	return DeviceMAC(local.String(), fmt.Sprint("segment/", vni))
}

func bridgeMAC(device MAC) MAC { return macFrom(device[:]) }

// isVTEPOf reports whether a segment with this bridge has the VTEP local, also if its VXLAN device was deleted.
func isVTEPOf(bridge rtnl.Link, vni int, local netip.Addr) bool {
	mac := bridgeMAC(segmentMAC(local, vni))
	return bytes.Equal(bridge.MAC, mac[:])
}

// chooseVTEP returns the first IPv4 address that other hosts can reach, or else the first such IPv6 address. In each family, addresses with a
// subnet are preferred: an address without one may move to another host, as with keepalived. Temporary addresses are ignored. Of equal
// addresses, the VTEP of the existing segment is kept: the kernel lists the newest IPv6 address first.
func chooseVTEP(addrs []rtnl.Addr, vni int, bridge rtnl.Link) (local netip.Addr, ok bool) {
	best := 0
	for _, a := range addrs {
		if !a.Addr().IsGlobalUnicast() || a.DADFailed() || a.Temporary() {
			continue
		}
		rank := 1
		if a.Addr().Is4() {
			rank += 4
		}
		if !a.IsSingleIP() {
			rank += 2
		}
		if isVTEPOf(bridge, vni, a.Addr()) {
			rank++
		}
		if rank > best {
			local, best = a.Addr(), rank
		}
	}
	return local, best > 0
}

// Apply creates or changes the segment, in the namespace ns; nil means that of the calling
// thread. created reports that a part of it is new, and has no entries.
func (s Segment) Apply(ns *netns.NS) (created bool, err error) {
	err = in(ns, func(h *rtnl.Handle) (err error) {
		have, found, err := find(h, Name(s.VNI))
		if err != nil {
			return err
		}
		if found && link.IsShared(have) && belongsToNetwork(have) {
			return fmt.Errorf("VNI %d is used by a routed network, %q; use another vni", s.VNI, networkOf(have))
		}
		var added []string // links that did not exist before
		defer func() {
			created = created || len(added) > 0
			if err != nil {
				err = errors.Join(err, deleteOurs(h, added...))
			}
		}()
		if !found {
			added = append(added, Name(s.VNI))
		}
		if created, err = s.Device.apply(h); err != nil {
			return fmt.Errorf("%s: %w", Name(s.VNI), err)
		}
		return s.connect(h, &added)
	})
	if err != nil {
		return false, fmt.Errorf("segment of VNI %d: %w", s.VNI, err)
	}
	return created, nil
}

// connect creates the bridge and the segment veth, and makes the ports of the bridge.
func (s Segment) connect(h *rtnl.Handle, added *[]string) error {
	device, err := h.LinkByName(Name(s.VNI))
	if err != nil {
		return err
	}
	// Without an explicit MAC, the bridge would take the lowest of its ports, and change it with them. Without snooping, it floods multicasts:
	// no router in the segment sends queries.
	mac := bridgeMAC(s.MAC)
	bridge, err := ensure(h, "bridge", BridgeName(s.VNI), device.MTU, added, func(t link.Target) (int, error) {
		t.MAC = mac[:]
		return link.Create(h, &netlink.Bridge{MulticastSnooping: new(false)}, t)
	})
	if err == nil && !bytes.Equal(bridge.MAC, mac[:]) { // the VTEP has changed
		err = h.SetMAC(bridge.Index, mac[:])
	}
	if err != nil {
		return err
	}
	// The kernel does not report which of the two names is taken.
	name := link.SegmentVethName(s.VNI)
	port, portExists, err := find(h, portName(s.VNI))
	if err != nil {
		return err
	}
	if _, found, err := find(h, name); err != nil {
		return err
	} else if !found && portExists {
		return errTaken(port)
	}
	// udev changes MACs that the kernel has chosen. Neighbours may already know that of the segment veth, which ipvlan links on it share.
	veth, err := ensure(h, "veth", name, device.MTU, added, func(t link.Target) (int, error) {
		t.Peer, t.MAC = portName(s.VNI), randomMAC()
		return link.Veth{MAC: randomMAC()}.Create(h, t)
	})
	if err != nil {
		return err
	}
	if port, err = h.LinkByName(portName(s.VNI)); err == nil {
		err = finish(h, port, device.MTU, func() error { return isolate(port) })
	}
	if err != nil {
		return err
	}
	for _, l := range []rtnl.Link{port, device} {
		if l.Master != bridge.Index {
			if err := h.SetMaster(l.Index, bridge.Index); err != nil {
				return err
			}
		}
	}
	if err := errors.Join(configurePort(h, device.Index, true), configurePort(h, port.Index, false)); err != nil {
		return err
	}
	return link.WaitOperational(h, veth.Index, port.Index, bridge.Index)
}

// configurePort disables learning, and enables neigh_suppress if suppress is set. It writes only options that differ, because each
// write sends a notification. With two ports the bridge needs no learning, and a MAC that it had learned from a virtual machine would
// keep this host's containers from the machine after a migration.
func configurePort(h *rtnl.Handle, index int, suppress bool) error {
	port, err := h.BridgePort(index)
	if err == nil && suppress && !port.NeighSuppress {
		err = h.Do(func(n *netlink.Handle) error { return n.LinkSetBrNeighSuppress(rtnl.ByIndex(index), true) })
	}
	if err == nil && port.Learning {
		err = h.Do(func(n *netlink.Handle) error { return n.LinkSetLearning(rtnl.ByIndex(index), false) })
	}
	return err
}

// ensure finds or creates a link of a segment, and finishes it. It appends the name of a new one to added.
func ensure(h *rtnl.Handle, kind, name string, mtu int, added *[]string, create func(link.Target) (int, error)) (rtnl.Link, error) {
	l, found, err := find(h, name)
	if err != nil {
		return l, err
	}
	if found && (l.Kind != kind || !link.IsShared(l)) {
		return l, errTaken(l)
	}
	if !found {
		index, err := create(link.Target{Name: name, NetnsFd: -1, MTU: mtu})
		if err != nil {
			return l, fmt.Errorf("create %s %s: %w", kind, name, err)
		}
		*added = append(*added, name)
		if l, err = h.LinkByIndex(index); err != nil {
			return l, err
		}
	}
	return l, finish(h, l, mtu, func() error { return isolate(l) })
}

func errTaken(l rtnl.Link) error {
	return fmt.Errorf("%s %s %w; delete it, or give the segment another vni", l.Kind, l.Name, ErrForeign)
}

// isolate keeps the host itself out of a segment. Otherwise it would accept default routes that a container advertises, reply for its own
// addresses, and forward packets from the segment to its other networks.
func isolate(l rtnl.Link) error {
	err := link.EnableStrictRPFilter(l.Name) // no route leads back
	if l.Kind != "bridge" {
		return errors.Join(err, link.DropIPv6(l.Name))
	}
	// Without IPv6 the bridge would have no neighbours to answer for.
	_ = link.SetSysctl("net/ipv6/conf/"+l.Name+"/addr_gen_mode", "1") // the kernel may have no IPv6
	return errors.Join(err, link.DisableRA(l.Name), link.FilterIPv6Sources(l.Index))
}

// RemoveSegment deletes what we created for the segment of a VNI.
func RemoveSegment(ns *netns.NS, vni int) error {
	err := in(ns, func(h *rtnl.Handle) error {
		return deleteOurs(h, link.SegmentVethName(vni), Name(vni), BridgeName(vni))
	})
	if err != nil {
		return fmt.Errorf("segment of VNI %d: %w", vni, err)
	}
	return nil
}

// deleteOurs deletes links of segments by name, if they exist and are ours.
func deleteOurs(h *rtnl.Handle, names ...string) (err error) {
	for _, name := range names {
		l, found, ferr := find(h, name)
		if found && link.IsShared(l) && !belongsToNetwork(l) {
			ferr = h.DeleteLink(l.Index)
		}
		err = errors.Join(err, ferr)
	}
	return err
}

// macFrom derives a MAC from data: unicast and locally administered.
func macFrom(data []byte) MAC {
	h := fnv.New64a()
	_, _ = h.Write(data)
	m := MAC(binary.BigEndian.AppendUint64(nil, h.Sum64())[2:])
	m[0] = m[0]&^1 | 2
	return m
}

func randomMAC() net.HardwareAddr {
	m := macFrom(binary.BigEndian.AppendUint64(nil, rand.Uint64()))
	return m[:]
}
