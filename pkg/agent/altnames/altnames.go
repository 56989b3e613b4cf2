// Package altnames is the agent's task that gives interfaces the same name on all nodes, for "master" of network configurations. It
// adds each name of "interfaces" in underlayd.json as an alternative name, as `ip link property add dev eth1 altname lan` does.
//
//   - The kernel finds an interface by its alternative names, also after it is renamed, until the next boot.
//   - An interface whose own name is the same keeps it, and remains what "master" means.
//   - A name is added or moved only if exactly one interface is meant. Otherwise it stays where it is: a container without a network is
//     better than one on the wrong network.
package altnames

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Task adds alternative names; see the package comment. They stay when the agent ends.
type Task struct {
	// Interfaces by their alternative names.
	Interfaces map[string]config.Interface
	Log        *slog.Logger
}

// Schedule implements state.Task.
func (t Task) Schedule() state.Schedule {
	return state.Schedule{Name: "interface names", Failure: "cannot add alternative names", On: state.Interfaces, MinInterval: 100 * time.Millisecond}
}

// Sync implements state.Task.
func (t Task) Sync(_ context.Context, now *state.Snapshot) (out state.Status, err error) {
	h, err := rtnl.Open()
	if err != nil {
		return out, err
	}
	defer h.Close()
	for _, name := range slices.Sorted(maps.Keys(t.Interfaces)) {
		if err := t.setName(h, now.Host, name); err != nil {
			out.Problem("NoAlternativeName", fmt.Sprintf("cannot add the alternative name %s: %v", name, err), `correct "interfaces" in underlayd.json`)
		}
	}
	return out, nil
}

// setName gives a name to the interface that its entry of "interfaces" selects.
func (t Task) setName(h *rtnl.Handle, host state.Host, name string) error {
	current, err := h.LinkByName(name)
	if err != nil && !errors.Is(err, rtnl.ErrNotFound) {
		return err
	}
	l, err := findInterface(h, host, t.Interfaces[name], current)
	if err != nil || l.Index == current.Index {
		return err
	}
	if err = link.SetAltName(h, l, name); err == nil {
		t.Log.Info("added an alternative name", "interface", l.Name, "name", name)
	}
	return err
}

// findInterface returns the interface that an entry of "interfaces" selects. current is the one that has the name of the entry now.
func findInterface(h *rtnl.Handle, host state.Host, i config.Interface, current rtnl.Link) (l rtnl.Link, err error) {
	switch {
	case i.Name != "":
		l, err = h.LinkByName(i.Name)
	case i.Reaches.IsValid():
		// While an interface is down, the default route leads to addresses on its subnet.
		path, rerr := h.RouteGet(i.Reaches, netip.Addr{}, 0)
		if l, err = path.Link, rerr; err == nil && !path.Connected {
			err = fmt.Errorf("%s is on no subnet of this host", i.Reaches)
		}
	default:
		l, err = matchInterface(host, i, current)
	}
	if err == nil && link.IsOwnVLAN(l) {
		err = fmt.Errorf("%q is created on demand, and deleted with its last container", l.Name)
	}
	return l, err
}

// matchInterface returns the one interface whose name matches; if there are several, the one that has the name already.
func matchInterface(host state.Host, i config.Interface, current rtnl.Link) (rtnl.Link, error) {
	if current.Index != 0 && i.Match.MatchString(current.Name) {
		return current, nil
	}
	all := slices.DeleteFunc(slices.Collect(host.AllLinks()), func(l rtnl.Link) bool { return link.IsOwnVLAN(l) || !i.Match.MatchString(l.Name) })
	if len(all) == 1 {
		return all[0], nil
	}
	var names []string
	for _, l := range all {
		names = append(names, l.Name)
	}
	slices.Sort(names)
	return rtnl.Link{}, fmt.Errorf("%q has to match one interface, and matches %d: %s", i.Match, len(all), strings.Join(names, ", "))
}
