package link

import (
	"errors"
	"fmt"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Modes of ipvlan.
const (
	ModeL2  = "l2"
	ModeL3  = "l3"
	ModeL3S = "l3s"
)

// Flags of ipvlan.
const (
	FlagBridge  = "bridge"
	FlagPrivate = "private"
	FlagVEPA    = "vepa"
)

// IsIpvlanMode reports whether ipvlan has a mode of this name.
func IsIpvlanMode(s string) bool { _, ok := rtnl.IpvlanModes[s]; return ok }

// IsIpvlanFlag reports whether ipvlan has a flag of this name.
func IsIpvlanFlag(s string) bool { _, ok := rtnl.IpvlanFlags[s]; return ok }

// Ipvlan is an ipvlan link. Mode and flag belong to the parent: a new link silently changes those of all other links on the parent. See
// FindIpvlan.
type Ipvlan struct {
	// Mode is ModeL2, ModeL3 or ModeL3S.
	Mode string
	// Flag is one of the Flag constants.
	Flag string
}

// ParentMode describes the mode and flag that all ipvlan links on a parent share, for messages and the ledger.
func (i Ipvlan) ParentMode() string { return fmt.Sprintf("ipvlan mode %s, flag %s", i.Mode, i.Flag) }

// ParentMode is Ipvlan.ParentMode of a link; "" if it is no ipvlan.
func ParentMode(l rtnl.Link) string {
	if !isIpvlan(l) {
		return ""
	}
	return Ipvlan{Mode: l.Mode, Flag: l.Flag}.ParentMode()
}

// Create creates the link, down, and returns its index in the target namespace. The
// target must have no MAC, since all ipvlan links have their parent's. The error wraps
// ErrExists, ErrBusy or ErrNotEthernet if that is the reason.
func (i Ipvlan) Create(h *rtnl.Handle, t Target) (int, error) {
	index, err := i.create(h, t)
	if err != nil {
		return 0, fmt.Errorf("create ipvlan %q: %w", t.Name, err)
	}
	return index, nil
}

func (i Ipvlan) create(h *rtnl.Handle, t Target) (int, error) {
	switch {
	case !IsIpvlanMode(i.Mode):
		return 0, fmt.Errorf("there is no mode %q", i.Mode)
	case !IsIpvlanFlag(i.Flag):
		return 0, fmt.Errorf("there is no flag %q", i.Flag)
	case t.MAC != nil: // the kernel ignores it
		return 0, fmt.Errorf("MAC %s: all ipvlan links have that of their parent", t.MAC)
	}
	if t.MTU > 0 {
		// The kernel accepts any MTU, and drops frames that exceed the parent's.
		if err := checkParent(h, t); err != nil {
			return 0, err
		}
	}
	index, err := Create(h, &netlink.IPVlan{Mode: rtnl.IpvlanModes[i.Mode], Flag: rtnl.IpvlanFlags[i.Flag]}, t)
	if errors.Is(err, unix.EINVAL) {
		if reason := checkParent(h, t); reason != nil {
			err = reason
		}
	}
	return index, err
}

// FindIpvlan finds an ipvlan link on a parent, in any namespace. All such links have the same mode and flag, which the
// kernel does not report for the parent itself. If parent is an ipvlan link, FindIpvlan returns it.
func FindIpvlan(h *rtnl.Handle, parent rtnl.Link) (c Child, found bool, err error) {
	if isIpvlan(parent) {
		return Child{Link: parent}, true, nil
	}
	if c, found, err = findChild(h, parent, isIpvlan); err != nil {
		return Child{}, false, fmt.Errorf("find the ipvlan links on %q: %w", parent.Name, err)
	}
	return c, found, nil
}

func isIpvlan(l rtnl.Link) bool { return l.Kind == "ipvlan" || l.Kind == "ipvtap" }
