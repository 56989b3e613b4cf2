// Package containers is the agent's task that keeps in running containers what their ADD has taken from the host and the
// cluster: the MTU, the routes of the cluster pool, the routes to the Services of the Network and, with guard, the routes
// through the host's address. Package hostaccess does the latter for containers that use a host shim.
//
// The ledger has the values that each container got last; see ipam.Derived. The task enters a container only if one of
// them has changed, and applies only the difference. So what the owner of a container has added, changed or deleted stays.
// The routes to Services are too many for that: they have a protocol number, and are compared with the list of the network.
// The guest of a virtual machine is out of reach: there a change is a problem of the node.
package containers

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// minAge is how old an attachment has to be: its ADD, or that of the next plugin, may not have finished.
const minAge = 2 * time.Second

// Task updates running containers; see the package comment.
type Task struct {
	Ledger *ledger.Ledger
	Log    *slog.Logger
}

// Schedule implements state.Task.
func (t Task) Schedule() state.Schedule {
	return state.Schedule{Name: "containers", Failure: "running containers are not up to date", MinInterval: 200 * time.Millisecond,
		On: state.Attachments | state.Interfaces | state.Pools | state.Networks | state.NetworkStates | state.Pods}
}

// Sync implements state.Task.
func (t Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	h, err := rtnl.Open()
	if err != nil {
		return out, err
	}
	defer h.Close()
	s := newSources(now, h)
	var errs []error
	var guests []string
	withoutHost, oldGateway := make(map[string]int), make(map[string]int) // by network
	for _, a := range now.Ledger.Attachments {
		if left := minAge - time.Since(a.Since).Abs(); left > 0 {
			out.Again = min(left, cmp.Or(out.Again, left))
			continue
		}
		if s.withServices[a.Attachment.Network] && !a.Derived.ReachesHost && a.Derived.Parent != "" && isOfNetwork(a) {
			withoutHost[a.Attachment.Network]++
		}
		if s.hasOldGateway(a) {
			oldGateway[a.Attachment.Network]++
		}
		if reflect.DeepEqual(s.wanted(a), a.Derived) {
			continue
		}
		if err := t.update(ctx, s, a.Attachment); errors.Is(err, errGuest) {
			guests = append(guests, cmp.Or(a.Machine.Name, a.Owner, a.Attachment.ContainerID))
		} else if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", a.Attachment, err))
		}
	}
	for _, name := range slices.Sorted(maps.Keys(withoutHost)) {
		out.Problem("ServicesNotReachable", fmt.Sprintf("%d containers were attached to network %q before it had services, and have no way to the host", withoutHost[name], name),
			"restart them")
	}
	for _, name := range slices.Sorted(maps.Keys(oldGateway)) {
		out.Problem("GatewayChanged", fmt.Sprintf("%d containers of network %q have a gateway that their pool no longer has", oldGateway[name], name),
			"restart them, or undo the change")
	}
	slices.Sort(guests)
	if guests = slices.Compact(guests); len(guests) > 0 {
		out.Problem("MachinesNotUpdated", "the MTU or the routes of their networks have changed since these virtual machines started: "+strings.Join(guests, ", "),
			"restart them, or undo the change")
	}
	if len(errs) > 1 { // one cause may concern all containers
		return out, fmt.Errorf("%w (and %d more)", errs[0], len(errs)-1)
	}
	return out, errors.Join(errs...)
}

var errGuest = errors.New("a guest has the old settings")

// guestError returns errGuest if a change matters to the guest of a virtual machine. The guest has taken the MTU and the routes of
// its pod when it started, and nothing in the pod changes them.
func guestError(old, want ipam.Derived) error {
	lostHost := want.Services != "" && slices.ContainsFunc(old.HostAddresses, func(a netip.Addr) bool { return !slices.Contains(want.HostAddresses, a) })
	if lostHost || want.MTU != old.MTU || want.Services != old.Services || !slices.EqualFunc(want.Routes, old.Routes, ipam.Route.Equal) {
		return errGuest
	}
	return nil
}

// update changes one container, and then its record.
func (t Task) update(ctx context.Context, s *sources, id ipam.AttachmentID) error {
	a, addresses, found, err := t.Ledger.Attachment(ctx, id) // the snapshot may lack the last update
	if err != nil || !found {
		return err
	}
	old, want := a.Derived, s.wanted(a)
	if reflect.DeepEqual(want, old) {
		return nil
	}
	h, l, err := ledger.OpenLink(a)
	if errors.Is(err, netns.ErrGone) || errors.Is(err, rtnl.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	defer h.Close()
	if ledger.IsRewired(l, id) {
		return guestError(old, want)
	}
	c := attachment.Running{NL: h, Link: l}
	c.HostEnd, _ = s.host.HostEnd(id)
	var errs [4]error
	if want.MTU != old.MTU {
		if want.OwnMTU, errs[0] = s.updateMTU(c, a, want.MTU); errs[0] != nil {
			want.MTU, want.OwnMTU = old.MTU, old.OwnMTU
		}
	}
	hostChanged := !slices.Equal(want.HostAddresses, old.HostAddresses)
	if hostChanged && a.Shared.Guard {
		if errs[1] = updateHostRoutes(c, old.HostAddresses, s.hostAddrs(a)); errs[1] != nil {
			want.HostAddresses = old.HostAddresses
		}
	}
	if !slices.EqualFunc(want.Routes, old.Routes, ipam.Route.Equal) {
		if errs[2] = c.UpdatePoolRoutes(old.Routes, want.Routes, addresses); errs[2] != nil {
			want.Routes = old.Routes
		}
	}
	if want.Services != old.Services || want.Services != "" && (hostChanged || want.OtherInterfaces != old.OtherInterfaces) {
		if errs[3] = t.updateServices(ctx, s, c, a); errs[3] != nil {
			want.Services, want.OtherInterfaces, want.HostAddresses = old.Services, old.OtherInterfaces, old.HostAddresses
		}
	}
	if err = errors.Join(errs[:]...); err == nil {
		t.Log.Info("updated a running container", "network", id.Network, "container", id.ContainerID, "ifname", id.IfName)
	}
	if reflect.DeepEqual(want, old) {
		return err
	}
	return errors.Join(err, t.Ledger.UpdateDerived(ctx, id, func(r *ipam.AttachmentRecord) {
		if r.SameVersion(a) && r.Derived.MTUOf == old.MTUOf { // else a plugin has written it meanwhile
			r.Derived = want
		}
	}))
}

// updateHostRoutes has a guarded container reach the host, and Services, at the addresses that the host has now.
func updateHostRoutes(c attachment.Running, old []netip.Addr, now []rtnl.Addr) error {
	hosts, err := c.HostAddresses(now)
	if err != nil {
		return err
	}
	return c.UpdateHostRoutes(slices.DeleteFunc(slices.Clone(old), func(a netip.Addr) bool { return has(now, a) }), hosts)
}

func has(addrs []rtnl.Addr, a netip.Addr) bool {
	return slices.ContainsFunc(addrs, func(have rtnl.Addr) bool { return have.Addr() == a })
}

// updateServices changes the routes to Services. Redirects of the host would lead packets past kube-proxy.
func (t Task) updateServices(ctx context.Context, s *sources, c attachment.Running, a ipam.AttachmentRecord) (err error) {
	network := a.Attachment.Network
	if s.services[network] == nil {
		if s.services[network], err = t.Ledger.Services(ctx, network); err != nil {
			return err
		}
	}
	ns, err := ledger.OpenNetns(a.Netns)
	if err != nil {
		return err
	}
	defer ns.Close()
	if err := ns.Do(func() error { return link.IgnoreRedirects(c.Link.Name) }); err != nil {
		return err
	}
	return c.UpdateServices(ctx, s.services[network], s.hostAddrs(a))
}
