package link

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// FindParent finds the interface to use as the parent. It may be down; see
// RequireUp. The error wraps rtnl.ErrNotFound if there is none.
func FindParent(h *rtnl.Handle, name string) (rtnl.Link, error) {
	l, err := h.LinkByName(name)
	switch {
	case err != nil:
		return rtnl.Link{}, explainMissing(err)
	case (isIpvlan(l) || l.Kind == "macvlan") && l.ParentNetnsID == nil:
		// The kernel puts a link on a macvlan or ipvlan beside it, on its parent.
		return h.LinkByIndex(l.Parent)
	}
	return l, nil
}

// DefaultParent returns the name of the interface of the default route. The error wraps
// rtnl.ErrNotFound if there is none.
func DefaultParent(h *rtnl.Handle) (string, error) {
	name, err := h.DefaultRouteLink()
	return name, explainMissing(err)
}

// explainMissing adds to rtnl.ErrNotFound why a rootless runtime finds no interface.
func explainMissing(err error) error {
	if errors.Is(err, rtnl.ErrNotFound) && inUserNamespace() {
		return fmt.Errorf("%w here: this is a user namespace (rootless runtime), which has no access to the host's interfaces; run the runtime as root", err)
	}
	return err
}

func inUserNamespace() bool {
	b, err := os.ReadFile("/proc/self/uid_map")
	return err == nil && strings.Join(strings.Fields(string(b)), " ") != "0 0 4294967295"
}

// SetAltName gives a link an alternative name, and takes it from another link. If that
// is the other's proper name, the error wraps ErrExists.
func SetAltName(h *rtnl.Handle, l rtnl.Link, name string) error {
	has, err := h.LinkByName(name)
	switch {
	case errors.Is(err, rtnl.ErrNotFound):
		return h.AddAltName(l.Index, name)
	case err != nil || has.Index == l.Index:
		return err
	case has.Name == name:
		return fmt.Errorf("altname %q of %q: %w", name, l.Name, ErrExists)
	}
	if err := h.DeleteAltName(has.Index, name); err != nil {
		return err
	}
	return h.AddAltName(l.Index, name)
}

// BusyReason describes why a parent cannot have links of another kind, for error messages.
func BusyReason(h *rtnl.Handle, parent rtnl.Link) string {
	if parent.Master != 0 {
		if m, err := h.LinkByIndex(parent.Master); err == nil && m.Kind != "vrf" {
			return portReason(parent, m)
		}
	}
	takesFrames := func(l rtnl.Link) bool { return isIpvlan(l) || l.Kind == "macvlan" || l.Kind == "macvtap" }
	if c, found, err := findChild(h, parent, takesFrames); err == nil && found {
		return fmt.Sprintf("%s uses it; macvlan and ipvlan cannot share a parent", c)
	}
	return "links of another kind (macvlan or ipvlan) in a container use it, or it is a port of a bridge or bond"
}

// portReason is the reason for a port of a bridge, bond or switch.
func portReason(port, master rtnl.Link) string {
	if master.Kind == "openvswitch" { // ovs-system is the master of the ports of all bridges
		return fmt.Sprintf("it is a port of Open vSwitch; use its bridge as master instead: ovs-vsctl iface-to-br %s", port.Name)
	}
	return fmt.Sprintf("it is a port of %s %q; use %[2]q as master instead", master.Kind, master.Name)
}

// Child is a link on a parent.
type Child struct {
	rtnl.Link
	// Netns is the path of its namespace; "" if that is the parent's.
	Netns string
}

func (c Child) String() string {
	if c.Netns == "" {
		return fmt.Sprintf("%s link %q", c.Kind, c.Name)
	}
	return fmt.Sprintf("%s link %q in %s", c.Kind, c.Name, c.Netns)
}

// findChild finds a link that matches and is on parent: in the handle's namespace,
// which is parent's, or in any other that netns.Each visits.
func findChild(h *rtnl.Handle, parent rtnl.Link, match func(rtnl.Link) bool) (c Child, found bool, err error) {
	all, err := h.Links()
	if err != nil {
		return Child{}, false, err
	}
	for _, l := range all {
		if l.IsOn(parent) && match(l) {
			return Child{Link: l}, true, nil
		}
	}
	home, err := h.Netns()
	if err != nil {
		return Child{}, false, err
	}
	defer unix.Close(home)
	err = netns.Each(func(n *netns.NS) (bool, error) {
		there, err := rtnl.Open()
		if err != nil {
			return false, err
		}
		defer there.Close()
		all, err := there.Links()
		for i := 0; i < len(all) && err == nil && !found; i++ {
			if l := all[i]; l.Parent == parent.Index && match(l) {
				found, err = there.IsParentIn(l, home)
				c = Child{l, n.Path()}
			}
		}
		if err != nil {
			return false, fmt.Errorf("look into netns %q: %w", n.Path(), err)
		}
		return found, nil
	})
	if err != nil || !found {
		return Child{}, false, err
	}
	return c, true, nil
}

// RequireUp returns a parent that is up. If it is administratively down, such as a network card without configuration, RequireUp brings it
// up if bringUp is set; otherwise the error wraps ErrDown. An ADD that fails later leaves it up, as other attachments may use it by then.
// The zero Link stands for no parent and is returned.
func RequireUp(h *rtnl.Handle, parent rtnl.Link, bringUp bool) (rtnl.Link, error) {
	switch {
	case parent.Up || parent.Index == 0:
		return parent, nil
	case !bringUp:
		return rtnl.Link{}, fmt.Errorf("%q %w; bring it up: ip link set %[1]s up", parent.Name, ErrDown)
	case parent.Kind == "vlan" && parent.ParentNetnsID == nil:
		// The kernel refuses to bring a VLAN up before the interface that it is on.
		lower, err := h.LinkByIndex(parent.Parent)
		if err == nil && !lower.Up {
			err = DisableRAIfUnused(h, lower)
		}
		if err == nil {
			_, err = RequireUp(h, lower, true)
		}
		if err != nil {
			return rtnl.Link{}, fmt.Errorf("%q %w: %w", parent.Name, ErrDown, err)
		}
	}
	if err := h.SetUp(parent.Index, "", nil); err != nil {
		return rtnl.Link{}, fmt.Errorf("%q %w: %w", parent.Name, ErrDown, err)
	}
	fmt.Fprintf(os.Stderr, "underlay: brought up %q, which was administratively down\n", parent.Name)
	return h.LinkByIndex(parent.Index)
}

// DisableRAIfUnused makes the host ignore router advertisements on an interface that only containers use, because the host has no
// address on it: they would give the host one, and a default route on the containers' network.
func DisableRAIfUnused(h *rtnl.Handle, l rtnl.Link) error {
	if used, err := isUsedByHost(h, l); err != nil || used {
		return err
	}
	ns, err := h.Netns()
	if err != nil {
		return err
	}
	defer unix.Close(ns)
	return netns.DoAt(ns, func() error { return DisableRA(l.Name) })
}
