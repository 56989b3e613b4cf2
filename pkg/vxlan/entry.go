package vxlan

import (
	"fmt"
	"net"
	"net/netip"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/reconciler"
)

// EntryKind says what an Entry means.
type EntryKind uint8

const (
	// Neighbour: Addr is at MAC, on Dev.
	Neighbour EntryKind = iota + 1
	// FDBSelf: frames for MAC that leave by Dev, a VXLAN device, go to the VTEP Addr. With the
	// zero MAC, these are broadcasts and frames without an entry, which go to each such VTEP.
	FDBSelf
	// FDBMaster: frames for MAC leave the bridge by its port Dev.
	FDBMaster
)

// MAC is an Ethernet address.
type MAC [6]byte

func (m MAC) String() string { return net.HardwareAddr(m[:]).String() }

// ParseMAC reads the Ethernet address of an interface.
func ParseMAC(s string) (m MAC, err error) {
	hw, err := net.ParseMAC(s)
	if err == nil && (len(hw) != len(m) || hw[0]&1 != 0 || MAC(hw) == MAC{}) {
		err = fmt.Errorf("%s is not a unicast MAC address", s)
	}
	if err != nil {
		return m, err
	}
	return MAC(hw), nil
}

// Entry is a neighbour or an FDB entry. There are many, so the order of the fields leaves no
// gaps.
type Entry struct {
	Kind EntryKind
	MAC  MAC
	// ownRemote: it has a port, VNI or interface of its own.
	ownRemote bool
	// Dev is the name of the device.
	Dev string
	// Addr is unused with FDBMaster.
	Addr netip.Addr
}

// EntryKey identifies an entry in the kernel.
type EntryKey struct {
	kind EntryKind
	mac  MAC
	dev  string
	addr netip.Addr
}

// Key implements reconciler.Object.
func (e Entry) Key() EntryKey {
	switch {
	case e.Kind == Neighbour:
		return EntryKey{kind: e.Kind, dev: e.Dev, addr: e.Addr}
	case e.flood():
		return EntryKey{kind: e.Kind, dev: e.Dev, addr: e.Addr}
	}
	return EntryKey{kind: e.Kind, dev: e.Dev, mac: e.MAC}
}

// flood reports whether there may be several entries of the MAC.
func (e Entry) flood() bool { return e.Kind == FDBSelf && e.MAC == MAC{} }

// String spells the entry as iproute2 does, an FDB entry with its table first.
func (e Entry) String() string {
	s := ""
	switch e.Kind {
	case Neighbour:
		s = fmt.Sprintf("%s dev %s lladdr %s", e.Addr, e.Dev, e.MAC)
	case FDBSelf:
		s = fmt.Sprintf("self %s dev %s dst %s", e.MAC, e.Dev, e.Addr)
	case FDBMaster:
		s = fmt.Sprintf("master %s dev %s", e.MAC, e.Dev)
	}
	if e.ownRemote {
		s += " and more"
	}
	return s
}

type (
	// DesiredEntry is an entry, and the peer that it leads to.
	DesiredEntry = reconciler.Desired[Entry]
	// EntryStatus is the state of a DesiredEntry.
	EntryStatus = reconciler.Status[Entry]
	// EntryReconciler keeps the permanent neighbours and the FDB entries of some devices as they are
	// desired. The kernel has them in one table.
	//
	// Of these devices, all permanent neighbours, all permanent entries of a VXLAN device's own
	// FDB and all static entries of a bridge are ours, also those that an earlier process left.
	// What the kernel has learned stays, and so do the entries of other devices.
	//
	// Entries with a VLAN are left out, and so are those of a VXLAN device with a port, VNI or
	// interface of their own.
	EntryReconciler = reconciler.Reconciler[EntryKey, Entry]
)

// EntryConfig of an EntryReconciler.
type EntryConfig struct {
	// Devices, by name, whose entries are ours. They need not exist yet.
	Devices []string
	// Netns is the namespace; nil means that of the calling thread. It may be closed after
	// NewEntryReconciler.
	Netns *netns.NS
	reconciler.Options
}

// NewEntryReconciler returns an EntryReconciler. It writes nothing before the first Apply.
func NewEntryReconciler(cfg EntryConfig) (*EntryReconciler, error) {
	t, err := openTable(cfg.Netns, cfg.Devices)
	if err != nil {
		return nil, err
	}
	r := reconciler.New[EntryKey](t, cfg.Options)
	t.observe = r.Observe
	return r, nil
}
