// Package hostaccess is the agent's task that keeps the host and its own containers connected. Plugins set up links, routes and neighbours at ADD;
// this task restores them after an administrator has deleted them, or the kernel has removed them together with an address of the host.
//
//   - The desired state follows from the ledger and the links of the host: a route to each container behind a veth pair, bridges with
//     the gateway addresses of their containers, masquerading of the subnets of local pools with ipMasq, and host shims with routes to all
//     containers with hostAccess.
//   - Containers with hostAccess have routes and neighbours for the host's addresses, which are updated when these addresses change.
//   - Host ends become ports of a bridge again that was created anew, and an uplink that was created anew forwards again.
//   - A parent that was created anew gets the VLAN sub-interfaces again that its guarded containers need.
//   - Routes of others to containers are left alone.
package hostaccess

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

const (
	// minAge is how old an attachment has to be: its ADD may not have finished.
	minAge = 2 * time.Second
	// lockTimeout is how long the agent waits for the lock of a parent, which an ADD may hold.
	lockTimeout = 15 * time.Second
)

// Task keeps the host and its containers connected; see the package comment.
type Task struct {
	ledger   *ledger.Ledger
	log      *slog.Logger
	host     *rtnl.Handle
	watching sync.WaitGroup
	// masquerades: the host has tables that masquerade containers.
	masquerades atomic.Bool
	// configured is what the containers of each shim know of the host. A resync clears it, since changes inside containers
	// cause no events.
	configured map[ipam.SharedResources]map[ipam.AttachmentID]hostView
}

// New makes a Task.
func New(l *ledger.Ledger, log *slog.Logger) *Task {
	return &Task{ledger: l, log: log, configured: make(map[ipam.SharedResources]map[ipam.AttachmentID]hostView)}
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "host access", Failure: "the host may not reach all of its containers",
		On: state.Attachments | state.Interfaces | state.HostEnds, MinInterval: 200 * time.Millisecond}
}

// Start implements state.Starter: snapshots have no routes to containers, and no nftables tables.
func (t *Task) Start(ctx context.Context, wake func()) (err error) {
	if t.host, err = rtnl.Open(); err != nil {
		return err
	}
	t.watching.Go(func() {
		event.Retry(ctx, t.log, "lost routes to containers are found only at a resync", func(ctx context.Context, _ func()) error {
			return t.host.WatchRouteLoss(ctx, wake)
		})
	})
	t.watching.Go(func() {
		_ = nftables.WatchDeletedTables(ctx, func() { // without events, a resync finds them missing
			if t.masquerades.Load() {
				wake()
			}
		})
	})
	return nil
}

// Stop implements state.Stopper.
func (t *Task) Stop(context.Context) error {
	t.watching.Wait()
	t.host.Close()
	return nil
}

// Sync implements state.Task: it restores what is missing for the attachments of this host.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	if now.Changed.Has(state.Resync) {
		clear(t.configured)
	}
	h := t.host
	var errs []error
	shims := make(map[ipam.SharedResources]bool) // Parent and VLAN alone
	forward := make(map[string]bool)             // by interface, whether IPv6, too
	bridged := make(map[string][]ipam.AttachmentID)
	var masqueraded []ipam.AttachmentRecord // but for those of Network objects, which package firewall masquerades
	for _, a := range now.Ledger.Attachments {
		if a.Shared.HostAccess {
			shims[ipam.SharedResources{Parent: a.Shared.Parent, VLAN: a.Shared.VLAN}] = true
		}
		veth, exists := now.Host.HostEnd(a.Attachment)
		if exists && a.Shared.Guard && a.Shared.VLAN != 0 { // without a parent, the host end is down
			errs = append(errs, t.restoreVLAN(ctx, now.Host, a))
		}
		if !exists || !veth.Up {
			continue
		}
		if time.Since(a.Since).Abs() < minAge {
			out.Again = minAge
			continue
		}
		if a.Shared.Masquerade && a.Shared.NetworkObject == "" {
			masqueraded = append(masqueraded, a)
		}
		ipv6 := slices.ContainsFunc(a.Addresses, netip.Addr.Is6)
		if bridge, ok := now.Host.LinkByName(a.Derived.Bridge); ok && bridge.Kind == "bridge" && veth.Master == 0 {
			errs = append(errs, t.restorePort(h, veth, bridge))
		}
		if uplink, ok := now.Host.LinkByName(a.Derived.Parent); ok && (a.Derived.Bridge != "" || bytes.Equal(veth.MAC, link.GatewayMAC())) {
			forward[uplink.Name] = forward[uplink.Name] || ipv6
		}
		if bridge, ok := now.Host.LinkByIndex(veth.Master); ok {
			forward[bridge.Name] = forward[bridge.Name] || ipv6
			bridged[bridge.Name] = append(bridged[bridge.Name], a.Attachment)
		} else if bytes.Equal(veth.MAC, link.GatewayMAC()) {
			forward[veth.Name] = ipv6
			errs = append(errs, t.restoreRoutes(h, veth, a))
		}
	}
	t.masquerades.Store(len(masqueraded) > 0)
	errs = append(errs, t.restoreMasquerading(ctx, h, masqueraded))
	// Sorted, so that the same errors have the same text.
	for _, name := range slices.Sorted(maps.Keys(bridged)) {
		bridge, _ := now.Host.LinkByName(name)
		errs = append(errs, t.restoreGateways(ctx, h, bridge, bridged[name]))
	}
	for _, name := range slices.Sorted(maps.Keys(forward)) {
		changed, err := link.EnableForwarding(name, forward[name])
		if len(changed) > 0 {
			t.log.Info("enabled forwarding", "interface", name, "sysctls", changed)
		}
		if !errors.Is(err, fs.ErrNotExist) { // else it was just deleted
			errs = append(errs, err)
		}
	}
	for _, s := range slices.SortedFunc(maps.Keys(shims), func(a, b ipam.SharedResources) int {
		return cmp.Or(cmp.Compare(a.Parent, b.Parent), cmp.Compare(a.VLAN, b.VLAN))
	}) {
		errs = append(errs, t.restoreShim(ctx, h, s))
	}
	return out, errors.Join(errs...)
}

// restoreRoutes adds the host's missing routes to a container behind a veth pair, and the address from which the host sends it neighbour
// solicitations.
func (t *Task) restoreRoutes(h *rtnl.Handle, veth rtnl.Link, a ipam.AttachmentRecord) error {
	var errs []error
	for _, addr := range a.Addresses {
		if addr.Is6() {
			errs = append(errs, ignoreGone(h.AddAddr(veth.Index, netip.PrefixFrom(link.GatewayAddr(false), 64))))
		}
		missing, err := link.EnsureRouteTo(h, veth.Index, addr)
		if missing {
			t.log.Info("restored the route to a container", "container", a.Attachment.ContainerID, "address", addr, "interface", veth.Name)
		}
		if !errors.Is(err, unix.ENODEV) { // else it was just deleted
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// restorePort makes a host end a port of its bridge again, after that was deleted and created anew.
func (t *Task) restorePort(h *rtnl.Handle, veth, bridge rtnl.Link) error {
	err := link.AddBridgePort(h, veth.Index, bridge.Index)
	if err == nil {
		t.log.Info("restored a port of a bridge", "bridge", bridge.Name, "interface", veth.Name)
	}
	return ignoreGone(err)
}

// restoreVLAN creates the VLAN sub-interface of a guarded container again, which the kernel has deleted with its parent.
func (t *Task) restoreVLAN(ctx context.Context, host state.Host, a ipam.AttachmentRecord) error {
	parent, hasParent := host.LinkByName(a.Shared.Parent)
	if _, exists := host.LinkByName(link.VLANName(a.Shared.Parent, a.Shared.VLAN)); exists || !hasParent || !parent.Up {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, lockTimeout)
	defer cancel()
	unlock, err := fileutil.LockParent(ctx, t.ledger.RunDir(), a.Shared.Parent)
	if err != nil {
		return err
	}
	defer unlock()
	// A DEL deletes the container's link, and then the sub-interface with this lock.
	return withLink(a, func(*rtnl.Handle, rtnl.Link) error {
		_, err := link.EnsureVLAN(t.host, parent, a.Shared.VLAN)
		return ignoreGone(err)
	})
}

// restoreGateways brings a bridge of hostgw up, and adds the gateway addresses of its containers. The kernel deletes those of IPv6 when
// the bridge goes down. It also sets rp_filter again, which udev sets to 2 after the bridge was created, as sysctl.d of systemd says.
func (t *Task) restoreGateways(ctx context.Context, h *rtnl.Handle, bridge rtnl.Link, containers []ipam.AttachmentID) error {
	if bridge.Alias != link.SharedAlias {
		return nil
	}
	var want []netip.Prefix
	for _, c := range containers {
		_, records, _, err := t.ledger.Attachment(ctx, c)
		if err != nil {
			return err
		}
		for _, r := range records {
			if r.Gateway.IsValid() {
				want = append(want, netip.PrefixFrom(r.Gateway, r.Address.Bits()))
			}
			if r.Gateway.Is6() {
				want = append(want, netip.PrefixFrom(link.GatewayAddr(false), 64)) // the next hop of the containers' routes
			}
		}
	}
	errs := []error{link.EnableStrictRPFilter(bridge.Name)}
	if !bridge.Up {
		errs = append(errs, h.SetUp(bridge.Index, "", nil))
	}
	have, err := h.Addrs(bridge.Index)
	if err != nil {
		return ignoreGone(errors.Join(append(errs, err)...))
	}
	var restored []netip.Prefix
	slices.SortFunc(want, netip.Prefix.Compare)
	for _, p := range slices.Compact(want) {
		if slices.ContainsFunc(have, func(a rtnl.Addr) bool { return a.Prefix == p }) {
			continue
		}
		if err := h.AddAddr(bridge.Index, p); err != nil {
			errs = append(errs, err)
		} else {
			restored = append(restored, p)
		}
	}
	if len(restored) > 0 {
		t.log.Info("restored the gateway addresses of a bridge", "bridge", bridge.Name, "addresses", restored)
	}
	return ignoreGone(errors.Join(errs...))
}

// restoreMasquerading masquerades the subnets of containers. A reload of the host's firewall may have deleted all nftables tables.
func (t *Task) restoreMasquerading(ctx context.Context, h *rtnl.Handle, containers []ipam.AttachmentRecord) error {
	if len(containers) == 0 {
		return nil
	}
	enabled, err := nftables.MasqueradedSubnets()
	missing := slices.DeleteFunc(containers, func(c ipam.AttachmentRecord) bool {
		return !slices.ContainsFunc(c.Addresses, func(a netip.Addr) bool {
			return !slices.ContainsFunc(enabled, func(subnet netip.Prefix) bool { return subnet.Contains(a) })
		})
	})
	if err != nil || len(missing) == 0 {
		return err
	}
	restored, err := nftables.Masquerade(ctx, t.ledger.RunDir(), func() ([]netip.Prefix, error) { return t.subnetsOf(ctx, h, missing) })
	if len(restored) > 0 {
		t.log.Info("restored masquerading", "subnets", restored)
	}
	return err
}

// subnetsOf returns the subnets of containers that still have a link: a DEL deletes that before it ends masquerading. A ledger that was
// rebuilt knows only the addresses of routed containers.
func (t *Task) subnetsOf(ctx context.Context, h *rtnl.Handle, containers []ipam.AttachmentRecord) (subnets []netip.Prefix, err error) {
	for _, c := range containers {
		if _, err := h.LinkByName(link.HostVethName(c.Attachment.String())); errors.Is(err, rtnl.ErrNotFound) {
			continue
		}
		_, records, _, err := t.ledger.Attachment(ctx, c.Attachment)
		if err != nil {
			return nil, err
		}
		for _, r := range records {
			if !r.Address.IsSingleIP() {
				subnets = append(subnets, r.Address.Masked())
			}
		}
	}
	return subnets, nil
}

// ignoreGone drops the error of an interface that was just deleted.
func ignoreGone(err error) error {
	if errors.Is(err, rtnl.ErrNotFound) || errors.Is(err, unix.ENODEV) {
		return nil
	}
	return err
}
