// Package vxlan creates the VXLAN devices and L2 segments of a host, and computes the routes, neighbours and FDB entries that lead to
// peers. An EntryReconciler writes the entries to the kernel, and package routetable the routes.
//
// A device has exactly what its Device says: it learns nothing, and has no other addresses. If a property differs that the kernel cannot
// change, Apply recreates the device, without its entries.
package vxlan

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// ErrForeign is returned if a link that we did not create has the name or the VNI.
var ErrForeign = errors.New("exists and belongs to another program")

// Device is a VXLAN device.
type Device struct {
	// Network that the device belongs to; "" for the device of a segment.
	Network string
	// VNI and UDP port.
	VNI, Port int
	// Parent is the interface that leads to the peers; Local is its address, the VTEP's.
	Parent string
	Local  netip.Addr
	MAC    MAC
	// MTU in octets; 0 means the largest one, as function MTU returns it.
	MTU   int
	Addrs []netip.Prefix
}

// Name is the name of the device of a VNI.
func Name(vni int) string { return fmt.Sprint("vx", vni) }

// altPrefix begins the alternative name of the device of a network. It distinguishes such a device from
// that of a segment.
const altPrefix = "vxlan-"

// AltName is the alternative name of the device of a network.
func AltName(network string) string { return altPrefix + network }

// networkOf returns the network of a device; "" for the device of a segment.
func networkOf(l rtnl.Link) string {
	for _, alt := range l.AltNames {
		if network, ok := strings.CutPrefix(alt, altPrefix); ok {
			return network
		}
	}
	return ""
}

// belongsToNetwork reports whether one of our links is the device of a network, not of a segment. A device has its MAC from the beginning, but
// no alternative name or bridge yet.
func belongsToNetwork(l rtnl.Link) bool {
	return l.Kind == "vxlan" && Device{VNI: l.VNI, Local: l.VTEP, MAC: MAC(l.MAC)}.BelongsToNetwork()
}

// BelongsToNetwork reports whether the device is that of a network, not of a segment. Network is "" until the device is finished.
func (d Device) BelongsToNetwork() bool { return d.MAC != segmentMAC(d.Local, d.VNI) }

// MTU returns the largest MTU of a VXLAN device on a parent: VXLAN adds 50 octets over IPv4 and 70 over IPv6, including the inner Ethernet
// header (RFC 7348, section 5). If the VTEP is an address of lo, packets leave by other interfaces: MTU takes that of Ethernet, 1500.
func MTU(parent rtnl.Link, local netip.Addr) int {
	mtu := parent.MTU
	if parent.Loopback {
		mtu = 1500
	}
	if local.Is4() {
		return mtu - 50
	}
	return mtu - 70
}

// in runs f in a namespace, with a handle on it; nil means that of the calling thread.
func in(ns *netns.NS, f func(*rtnl.Handle) error) error {
	return ns.Do(func() error {
		h, err := rtnl.Open()
		if err != nil {
			return err
		}
		defer h.Close()
		return f(h)
	})
}

// find finds a link by name.
func find(h *rtnl.Handle, name string) (l rtnl.Link, found bool, err error) {
	l, err = h.LinkByName(name)
	if errors.Is(err, rtnl.ErrNotFound) {
		return l, false, nil
	}
	return l, err == nil, err
}

// finish sets the MTU of a link and brings it up, if necessary. If the link is unfinished, finish then calls prepare, and sets its alias.
func finish(h *rtnl.Handle, l rtnl.Link, mtu int, prepare func() error) error {
	if l.MTU != mtu {
		if err := h.SetMTU(l.Index, mtu); err != nil {
			return err
		}
	}
	if l.Alias != link.SharedAlias {
		if err := prepare(); err != nil {
			return err
		}
		if err := h.SetAlias(l.Index, link.SharedAlias); err != nil {
			return err
		}
	}
	if l.Up {
		return nil
	}
	return h.Set(l.Index, (*netlink.Handle).LinkSetUp)
}

// Apply creates or changes the device, in the namespace ns; nil means that of the calling
// thread. created reports that it is new, and has no entries.
func (d Device) Apply(ns *netns.NS) (created bool, err error) {
	err = in(ns, func(h *rtnl.Handle) error {
		again, err := d.apply(h)
		created = created || again
		return err
	})
	if err != nil {
		err = fmt.Errorf("VXLAN device %s: %w", Name(d.VNI), err)
	}
	return created, err
}

func (d Device) apply(h *rtnl.Handle) (created bool, err error) {
	parent, err := h.LinkByName(d.Parent)
	if err != nil {
		return false, fmt.Errorf("parent %w", err)
	}
	have, found, err := find(h, Name(d.VNI))
	switch {
	case err != nil:
		return false, err
	case !found:
	case have.Kind != "vxlan" || !link.IsShared(have):
		return false, fmt.Errorf("a %s with this name %w; delete it, or give the network another vni", have.Kind, ErrForeign)
	case d.Network != "" && !belongsToNetwork(have):
		return false, fmt.Errorf("VNI %d is used by a segment; use another vni", d.VNI)
	case d.Network != "" && have.Master != 0:
		// Otherwise all ports of the bridge would receive packets of the network's containers.
		if err := h.SetMaster(have.Index, 0); err != nil {
			return false, err
		}
	}
	if found && d.hasFixed(have, parent) {
		return false, d.configure(h, have, parent)
	}
	if found {
		if err := h.DeleteLink(have.Index); err != nil {
			return false, err
		}
	}
	if have, err = d.create(h, parent); err != nil {
		return false, err
	}
	if err = computeChecksumsEarly(have.Name); err == nil {
		err = d.configure(h, have, parent)
	}
	if err != nil && !errors.Is(err, unix.EADDRINUSE) { // the next Apply brings the device up if the port is free by then
		return false, errors.Join(err, h.DeleteLink(have.Index))
	}
	return true, err
}

// hasFixed reports whether a device has the properties that the kernel cannot change.
func (d Device) hasFixed(l, parent rtnl.Link) bool {
	return l.VNI == d.VNI && l.VXLANPort == d.Port && l.Parent == parent.Index && l.VTEP == d.Local && !l.VXLANLearning
}

func (d Device) create(h *rtnl.Handle, parent rtnl.Link) (rtnl.Link, error) {
	device := &netlink.Vxlan{VxlanId: d.VNI, VtepDevIndex: parent.Index, Port: d.Port, SrcAddr: d.Local.AsSlice()}
	index, err := link.Create(h, device, link.Target{Name: Name(d.VNI), NetnsFd: -1, MAC: d.MAC[:]})
	if errors.Is(err, link.ErrExists) {
		err = d.explainExists(h, err)
	}
	if err != nil {
		return rtnl.Link{}, fmt.Errorf("create it on %q: %w", d.Parent, err)
	}
	return h.LinkByIndex(index)
}

// explainExists names the device that has the VNI and the port. The kernel allows only one, whatever its local address.
func (d Device) explainExists(h *rtnl.Handle, err error) error {
	links, lerr := h.Links()
	if lerr != nil {
		return err
	}
	for _, l := range links {
		if l.Kind == "vxlan" && l.VNI == d.VNI && l.VXLANPort == d.Port {
			return fmt.Errorf("device %q with VNI %d and port %d %w; delete it, or use another vni or port", l.Name, d.VNI, d.Port, ErrForeign)
		}
	}
	return err
}

// configure sets the properties that can be changed, as far as they differ.
func (d Device) configure(h *rtnl.Handle, l, parent rtnl.Link) error {
	// Before the device is up, because the kernel then adds a link-local address.
	err := link.SetSysctl("net/ipv6/conf/"+l.Name+"/addr_gen_mode", "1")
	if slices.ContainsFunc(d.Addrs, func(p netip.Prefix) bool { return p.Addr().Is6() }) {
		if err = cmp.Or(err, link.EnableIPv6(l.Name)); err != nil {
			return err
		}
	}
	if err := link.DisableRA(l.Name); err != nil {
		return err
	}
	if !bytes.Equal(l.MAC, d.MAC[:]) {
		if err := h.SetMAC(l.Index, d.MAC[:]); err != nil {
			return err
		}
	}
	if d.Network != "" {
		// For a moment, one of two nodes may still use a route without VXLAN. Strict rp_filter would drop its packets. If rp_filter is off, it
		// stays off, which is faster.
		if strict, err := link.IsStrictRPFilter(l.Name); err != nil {
			return err
		} else if strict {
			if err := link.SetSysctl("net/ipv4/conf/"+l.Name+"/rp_filter", "2"); err != nil {
				return err
			}
		}
	}
	if err := d.setAltName(h, l); err != nil {
		return err
	}
	err = finish(h, l, cmp.Or(d.MTU, MTU(parent, d.Local)), func() error { return nil })
	if errors.Is(err, unix.EADDRINUSE) {
		return fmt.Errorf("UDP port %d is used by another VXLAN device or program; set another port: %w", d.Port, err)
	}
	if err != nil {
		return err
	}
	return d.setAddrs(h, l)
}

// setAddrs adds the addresses that are missing before it deletes others.
func (d Device) setAddrs(h *rtnl.Handle, l rtnl.Link) error {
	have, err := h.Addrs(l.Index)
	if err != nil {
		return err
	}
	for _, p := range d.Addrs {
		if !slices.ContainsFunc(have, func(a rtnl.Addr) bool { return a.Prefix == p }) {
			if err := h.AddAddr(l.Index, p); err != nil {
				return err
			}
		}
	}
	for _, a := range have {
		if !slices.Contains(d.Addrs, a.Prefix) {
			if err := h.DeleteAddr(l.Index, a.Prefix); err != nil {
				return err
			}
		}
	}
	return nil
}

// setAltName sets the alternative name of the device to that of its network.
func (d Device) setAltName(h *rtnl.Handle, l rtnl.Link) error {
	has := networkOf(l)
	if has == d.Network {
		return nil
	}
	if has != "" {
		if err := h.DeleteAltName(l.Index, AltName(has)); err != nil {
			return err
		}
	}
	if d.Network == "" {
		return nil
	}
	err := h.AddAltName(l.Index, AltName(d.Network))
	if errors.Is(err, unix.EEXIST) {
		return fmt.Errorf("a link with the name %q %w; delete it", AltName(d.Network), ErrForeign)
	}
	return err
}

// Remove deletes the device of a VNI if it is ours and does not belong to a segment.
func Remove(ns *netns.NS, vni int) error {
	err := in(ns, func(h *rtnl.Handle) error {
		have, found, err := find(h, Name(vni))
		if err != nil || !found || have.Kind != "vxlan" || !link.IsShared(have) || !belongsToNetwork(have) {
			return err
		}
		return h.DeleteLink(have.Index)
	})
	if err != nil {
		return fmt.Errorf("VXLAN device %s: %w", Name(vni), err)
	}
	return nil
}

// Find returns the device of a VNI, without Addrs, if it is ours. Parent is "" if the parent no longer exists.
func Find(ns *netns.NS, vni int) (d Device, found bool, err error) { return findDevice(ns, Name(vni)) }

// FindNetwork is Find for the device of a network.
func FindNetwork(ns *netns.NS, network string) (d Device, found bool, err error) {
	return findDevice(ns, AltName(network))
}

func findDevice(ns *netns.NS, name string) (d Device, found bool, err error) {
	err = in(ns, func(h *rtnl.Handle) error {
		l, exists, err := find(h, name)
		if err != nil || !exists || l.Kind != "vxlan" || !link.IsShared(l) {
			return err
		}
		found = true
		d = Device{Network: networkOf(l), VNI: l.VNI, Port: l.VXLANPort, Local: l.VTEP, MAC: MAC(l.MAC), MTU: l.MTU}
		parent, err := h.LinkByIndex(l.Parent)
		if errors.Is(err, rtnl.ErrNotFound) {
			return nil
		}
		d.Parent = parent.Name
		return err
	})
	if err != nil {
		return Device{}, false, fmt.Errorf("VXLAN device %s: %w", name, err)
	}
	return d, found, nil
}

// Networks returns the networks that have a device, by VNI. The name is "" if the device is not finished.
func Networks(ns *netns.NS) (map[int]string, error) {
	all, err := devices(ns)
	out := make(map[int]string)
	for _, l := range all {
		if belongsToNetwork(l) {
			out[l.VNI] = networkOf(l)
		}
	}
	return out, err
}

// Segments lists the VNIs of segments, sorted.
func Segments(ns *netns.NS) (out []int, err error) {
	all, err := devices(ns)
	for _, l := range all {
		if !belongsToNetwork(l) {
			out = append(out, l.VNI)
		}
	}
	slices.Sort(out)
	return out, err
}

// devices returns the devices that we created.
func devices(ns *netns.NS) ([]rtnl.Link, error) {
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return nil, err
	}
	defer h.Close()
	links, err := h.Links()
	return slices.DeleteFunc(links, func(l rtnl.Link) bool { return !isOwn(l) }), err
}

func isOwn(l rtnl.Link) bool { return l.Kind == "vxlan" && link.IsShared(l) && l.Name == Name(l.VNI) }

// IsRouted reports whether a link is the device of a routed network.
func IsRouted(l rtnl.Link) bool { return isOwn(l) && belongsToNetwork(l) }
