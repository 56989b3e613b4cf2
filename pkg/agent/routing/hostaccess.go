package routing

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
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/reconciler"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

const (
	// hostAccessDelay is the shortest time between two syncs of HostAccess.
	hostAccessDelay = 200 * time.Millisecond
	// minAge is how old an attachment has to be: its ADD may not have finished.
	minAge = 2 * time.Second
)

// HostAccess is the agent's task that keeps the host and its own containers connected. Plugins set up links, routes and neighbours at ADD;
// this task restores them after an administrator has deleted them, or the kernel has removed them together with an address of the host.
//
//   - The desired state follows from the ledger and the links of the host: a route to each container behind a veth pair, bridges with
//     the gateway addresses of their containers, masquerading of the subnets of local pools with ipMasq, and host shims with routes to all
//     containers with hostAccess.
//   - Containers with hostAccess have routes and neighbours for the host's addresses, which are updated when these addresses change.
//   - Routes of others to containers are left alone.
type HostAccess struct {
	ledger *client.Client
	log    *slog.Logger
	ready  chan struct{}
	// configured is what the containers of each shim know of the host.
	configured map[ipam.SharedResources]map[ipam.AttachmentID]hostView
	// forgotten is when configured was last cleared. That is done regularly, since changes inside containers cause no events.
	forgotten time.Time
}

// NewHostAccess makes the task.
func NewHostAccess(l *client.Client, log *slog.Logger) *HostAccess {
	return &HostAccess{ledger: l, log: log, ready: make(chan struct{}), configured: make(map[ipam.SharedResources]map[ipam.AttachmentID]hostView)}
}

func (t *HostAccess) String() string { return "host access" }

// Ready is closed at once.
func (t *HostAccess) Ready() <-chan struct{} { return t.ready }

// Run restores until ctx ends.
func (t *HostAccess) Run(ctx context.Context) error {
	close(t.ready)
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	lost, errs := event.NewTrigger(), event.ErrorLog{Log: t.log}
	return reconciler.Loop{
		Trigger: lost, MinInterval: hostAccessDelay,
		Watch: func(ctx context.Context) error { return h.WatchRouteLoss(ctx, lost.Notify) },
		Sync: func(ctx context.Context) time.Duration {
			if time.Since(t.forgotten) >= resyncInterval {
				clear(t.configured)
				t.forgotten = time.Now()
			}
			next, err := t.sync(ctx, h)
			if ctx.Err() == nil {
				errs.Warn("the host may not reach all of its containers", err)
			}
			return next
		},
	}.Run(ctx)
}

// sync restores what is missing for the attachments of this host. It returns when to call it again.
func (t *HostAccess) sync(ctx context.Context, h *rtnl.Handle) (next time.Duration, err error) {
	next = resyncInterval
	attachments, err := t.ledger.Attachments(ctx, "")
	if err != nil || len(attachments) == 0 {
		return next, nil // other tasks log the error
	}
	links, err := h.Links()
	if err != nil {
		return next, err
	}
	byName, byIndex := make(map[string]rtnl.Link), make(map[int]string)
	for _, l := range links {
		byName[l.Name], byIndex[l.Index] = l, l.Name
	}
	var errs []error
	shims := make(map[ipam.SharedResources]bool) // Parent and VLAN alone
	forward := make(map[string]bool)             // by interface, whether IPv6, too
	bridged := make(map[string][]ipam.AttachmentID)
	var masqueraded []ipam.AttachmentRecord // but for those of Network objects, which Task masquerades
	for _, a := range attachments {
		if a.Shared.HostAccess {
			shims[ipam.SharedResources{Parent: a.Shared.Parent, VLAN: a.Shared.VLAN}] = true
		}
		veth, exists := byName[link.HostVethName(a.Attachment.String())]
		if !exists || veth.Kind != "veth" || !veth.Up {
			continue
		}
		if time.Since(a.Since).Abs() < minAge {
			next = minAge
			continue
		}
		if a.Shared.Masquerade && a.Shared.NetworkObject == "" {
			masqueraded = append(masqueraded, a)
		}
		ipv6 := slices.ContainsFunc(a.Addresses, netip.Addr.Is6)
		if bridge := byIndex[veth.Master]; bridge != "" {
			forward[bridge] = forward[bridge] || ipv6
			bridged[bridge] = append(bridged[bridge], a.Attachment)
		} else if bytes.Equal(veth.MAC, link.GatewayMAC()) {
			forward[veth.Name] = ipv6
			errs = append(errs, t.restoreRoutes(h, veth, a))
		}
	}
	errs = append(errs, t.restoreMasquerading(ctx, h, masqueraded))
	// Sorted, so that the same errors have the same text.
	for _, name := range slices.Sorted(maps.Keys(bridged)) {
		errs = append(errs, t.restoreGateways(ctx, h, byName[name], bridged[name]))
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
	return next, errors.Join(errs...)
}

// restoreRoutes adds the host's missing routes to a container behind a veth pair, and the address from which the host sends it neighbour
// solicitations.
func (t *HostAccess) restoreRoutes(h *rtnl.Handle, veth rtnl.Link, a ipam.AttachmentRecord) error {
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

// restoreGateways brings a bridge of hostgw up, and adds the gateway addresses of its containers. The kernel deletes those of IPv6 when
// the bridge goes down. It also sets rp_filter again, which udev sets to 2 after the bridge was created, as sysctl.d of systemd says.
func (t *HostAccess) restoreGateways(ctx context.Context, h *rtnl.Handle, bridge rtnl.Link, containers []ipam.AttachmentID) error {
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
func (t *HostAccess) restoreMasquerading(ctx context.Context, h *rtnl.Handle, containers []ipam.AttachmentRecord) error {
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
func (t *HostAccess) subnetsOf(ctx context.Context, h *rtnl.Handle, containers []ipam.AttachmentRecord) (subnets []netip.Prefix, err error) {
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
