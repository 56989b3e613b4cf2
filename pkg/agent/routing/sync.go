package routing

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// withdrawDelay is how long an address of this node has to be missing, or less preferred, before peers learn of it: they need not follow
// a link that flaps.
const withdrawDelay = 3 * time.Second

// sync computes a new plan and applies it. It returns when to call it again if nothing changes before.
func (t *Task) sync(ctx context.Context) (next time.Duration) {
	now := t.current()
	now.err, now.linkErr, next = nil, nil, resyncInterval
	fail := func(err error) {
		if err != nil {
			now.err, next = errors.Join(now.err, err), retryInterval
		}
	}
	defer func() {
		t.mu.Lock()
		before := t.status
		t.status = now
		t.mu.Unlock()
		t.report(before, now)
	}()
	host, err := t.host.HostState(t.interfaces.reaches)
	switch {
	case err == nil:
		now.host, now.hostRead = host, true
	case now.hostRead: // while many links change, the lists may be unreadable: use the last state until the next attempt
		now.linkErr, next = err, retryInterval
	default:
		fail(err)
	}
	if t.Cache.Status().Synced {
		now.snapshot = newSnapshot(t.Cache, t.Node)
		t.selectBlocks(now.snapshot)
	}
	if now.hostRead {
		if !t.readNodeIPs(&now) {
			return retryInterval // peers must not learn another address before
		}
		next = min(next, t.updateAddresses(now))
	}
	if now.snapshot == nil || !now.hostRead || now.snapshot.Incomplete {
		return next
	}
	m, err := t.masqueradedNetworks(ctx)
	fail(err)
	if err == nil {
		now.masquerade = m
	}
	now.plan = t.computePlan(now)
	now.linkErr = errors.Join(now.linkErr, t.applyPlan(ctx, now))
	fail(t.routes.Err())
	if now.masquerade != nil {
		t.rules.apply(ctx, t.ruleset(now))
	}
	now.notForwarding = t.enableForwarding(now)
	now.linkErr = errors.Join(now.linkErr, t.removeStaleGateways(ctx, now))
	fail(t.writeNetworks(now))
	if now.linkErr != nil {
		next = min(next, retryInterval)
	}
	return next
}

// selectBlocks has the cache follow the blocks of the networks' pools.
func (t *Task) selectBlocks(s *Snapshot) {
	var selectors []datastore.Selector
	for _, n := range s.Networks {
		if sel := (datastore.Selector{Pool: n.PoolUID}); n.PoolUID != "" && !slices.Contains(selectors, sel) {
			selectors = append(selectors, sel)
		}
	}
	t.Cache.SelectBlocks("routing", selectors...)
}

// readNodeIPs finds the interfaces with the addresses of the Kubernetes Node. While there are none, as during a restart of the interface, it keeps
// the last ones. It returns false until the addresses are known.
func (t *Task) readNodeIPs(now *status) (known bool) {
	if t.NodeIPs == nil || len(t.interfaces.all) > 0 {
		return true
	}
	now.nodeIPs, known = t.NodeIPs()
	if names := withAddresses(now.host, now.nodeIPs); len(names) > 0 {
		now.nodeInterfaces = names
	}
	return known
}

// preferred returns the interfaces at which peers reach this node.
func (t *Task) preferred(s status) []string {
	if len(s.nodeInterfaces) > 0 {
		return s.nodeInterfaces
	}
	var peers []netip.Addr
	if s.snapshot != nil {
		for id, n := range s.snapshot.Nodes {
			if id != t.Node {
				peers = append(peers, n.Addresses...)
			}
		}
	}
	return t.interfaces.find(s.host, peers)
}

// uplinks returns the interfaces at which the site's routers may send packets to this node: those that are configured, else those of
// all default routes.
func (t *Task) uplinks(s status) []string {
	if len(t.interfaces.all) > 0 {
		return t.preferred(s)
	}
	return s.host.Uplinks
}

// computePlan computes the plan. If it has new neighbours, it is computed again with their states in the kernel's table, so that an agent
// that starts does not change their routes to VXLAN and back.
func (t *Task) computePlan(now status) *Plan {
	preferred := t.preferred(now)
	p := newPlan(now.snapshot, now.host, preferred, t.prober.state)
	if t.prober.setPlan(p) && p.HasAlternatives() {
		t.prober.read(t.host, nil)
		p = newPlan(now.snapshot, now.host, preferred, t.prober.state)
	}
	return p
}

// applyPlan writes VXLAN devices, their entries and routes. The error is that of devices. Errors of single routes and entries are in the
// status of the peers.
func (t *Task) applyPlan(ctx context.Context, now status) error {
	err := t.overlays.apply(ctx, now.plan.Overlays)
	if now.plan.Partial {
		_ = t.routes.ApplyPartial(ctx, now.plan.Routes)
	} else {
		_ = t.routes.Apply(ctx, now.plan.Routes)
		err = errors.Join(err, t.overlays.deleteOthers(now.plan.Overlays))
	}
	return err
}

// updateAddresses sets the addresses at which peers reach this node, first those of the Kubernetes Node: its interface may have a public one, too.
// It returns when to look again.
func (t *Task) updateAddresses(now status) time.Duration {
	var addrs, others []netip.Addr
	for _, a := range nodeAddresses(now.host, t.preferred(now)) {
		if a.usable && slices.Contains(now.nodeIPs, a.Addr) {
			addrs = append(addrs, a.Addr)
		} else {
			others = append(others, a.Addr)
		}
	}
	addrs = append(addrs, others...)
	t.mu.Lock()
	published, missing := t.addresses, t.missingSince
	t.mu.Unlock()
	added := slices.ContainsFunc(addrs, func(a netip.Addr) bool { return !slices.Contains(published, a) })
	switch {
	case slices.Equal(addrs, published), len(addrs) == 0: // without any, peers keep the last ones
		missing = time.Time{}
	case !added && missing.IsZero():
		missing = time.Now()
	case added || time.Since(missing) >= withdrawDelay:
		published, missing = addrs, time.Time{}
		t.Cluster.SetAddresses(addrs)
		t.Log.Info("node addresses changed", "addresses", addrs)
		t.announce(now.host, addrs)
	}
	t.mu.Lock()
	t.addresses, t.missingSince = published, missing
	t.mu.Unlock()
	if !missing.IsZero() {
		return max(0, withdrawDelay-time.Since(missing))
	}
	return resyncInterval
}

// announce sends this node's addresses to its neighbours. If it has taken the place of another machine, they have that one's MAC.
func (t *Task) announce(s rtnl.HostState, addrs []netip.Addr) {
	for _, l := range s.Links {
		var own []netip.Addr
		for _, a := range l.Addrs {
			if slices.Contains(addrs, a.Addr()) {
				own = append(own, a.Addr())
			}
		}
		if len(own) > 0 && l.Up && l.Broadcast {
			if err := t.host.Announce(l.Name, own); err != nil {
				t.Log.Warn("neighbours may have the MAC address of another machine for a while", "err", err)
			}
		}
	}
}

// masqueradedNetworks returns the networks with masqueraded attachments on this node.
func (t *Task) masqueradedNetworks(ctx context.Context) (map[string]bool, error) {
	all, err := t.Ledger.Attachments(ctx, "")
	out := make(map[string]bool)
	for _, a := range all {
		if a.Shared.NetworkObject != "" && a.Shared.Masquerade {
			out[a.Shared.NetworkObject] = true
		}
	}
	return out, err
}

func (t *Task) ruleset(now status) (r nftables.Ruleset) {
	r.Forward = now.plan.PoolPrefixes
	t.mu.Lock()
	r.SkipForwardMark = t.noBlockingChains
	t.mu.Unlock()
	for _, n := range now.snapshot.Networks {
		if now.masquerade[n.Name] {
			r.Masquerade = append(r.Masquerade, n.Prefixes...)
		}
	}
	if len(r.Masquerade) > 0 {
		r.Nodes = now.plan.DirectPeers(now.masquerade)
	}
	addServices(&r, now.snapshot.WithServices, now.host)
	a := t.segments.allowed()
	r.VNIs, r.Ports, r.VTEPs = a.vnis, a.ports, a.vteps
	if len(now.snapshot.Invalid) > 0 {
		return r // the addresses of a node may be unknown: VXLAN packets of networks are accepted from all
	}
	for _, n := range now.snapshot.Networks { // not of the plan, which may lack devices that exist
		if n.Type == datastore.VXLAN && n.Reason == "" {
			r.VNIs, r.Ports = append(r.VNIs, n.VNI), append(r.Ports, uint16(n.Port))
		}
	}
	if len(r.VNIs) > len(a.vnis) {
		r.VTEPs = append(r.VTEPs, now.plan.NodeAddresses...)
	}
	return r
}

// enableForwarding has the host forward the packets of peers, and returns why it does not.
func (t *Task) enableForwarding(now status) (problems []string) {
	isIPv6 := func(p netip.Prefix) bool { return p.Addr().Is6() }
	if len(now.snapshot.WithServices) > 0 {
		// Answers of Services may come in by any interface. Kubernetes expects the same of its nodes.
		ipv6 := slices.ContainsFunc(now.snapshot.WithServices, func(n Network) bool { return slices.ContainsFunc(n.Prefixes, isIPv6) })
		for _, d := range []string{"all", "default"} { // force_forwarding of "all" (IPv6) does not set that of "default"
			problems = append(problems, t.forward(d, ipv6)...)
		}
	}
	if !slices.ContainsFunc(now.snapshot.Networks, func(n Network) bool { return n.Reason == "" }) {
		return problems
	}
	ipv6 := slices.ContainsFunc(now.plan.PoolPrefixes, isIPv6)
	devices := slices.Clone(now.plan.Interfaces)
	for _, name := range slices.Concat(t.preferred(now), now.host.Default) {
		if _, exists := now.host.Link(name); exists && !slices.Contains(devices, name) {
			devices = append(devices, name)
		}
	}
	if slices.ContainsFunc(now.snapshot.Networks, func(n Network) bool { return n.ViaRouters && n.Reason == "" }) {
		for _, name := range t.uplinks(now) {
			if !slices.Contains(devices, name) {
				devices = append(devices, name)
			}
		}
	}
	for _, o := range now.plan.Overlays {
		if t.overlays.deviceErr(o.Device.VNI) != nil { // reported as such
			devices = slices.DeleteFunc(devices, func(d string) bool { return d == vxlan.Name(o.Device.VNI) })
		}
	}
	for _, d := range devices {
		problems = append(problems, t.forward(d, ipv6)...)
	}
	return problems
}

func (t *Task) forward(device string, ipv6 bool) (problems []string) {
	changed, err := t.host.EnableForwarding(device, ipv6)
	if len(changed) > 0 {
		t.Log.Info("enabled forwarding", "interface", device, "sysctls", changed)
	}
	if err != nil {
		problems = append(problems, fmt.Sprintf("peers or Services do not reach this node's containers: %v", err))
	}
	return problems
}

// writeNetworks writes for plugins which networks are ready.
func (t *Task) writeNetworks(now status) error {
	written, readErr := t.Ledger.Networks()
	networks := make(map[string]client.NetworkState)
	for _, n := range now.snapshot.Networks {
		s := client.NetworkState{Tenant: n.Tenant, VNI: n.VNI, Port: n.Port, Reason: t.unroutedReason(n)}
		s.Ready = s.Reason == "" && now.err == nil
		if s.Reason == "" && now.err != nil {
			s.Reason = now.err.Error()
		}
		rulesErr := t.rules.err()
		s.MasqueradeReady = now.masquerade[n.Name] && rulesErr == nil
		if rulesErr != nil {
			s.Reason = cmp.Or(s.Reason, rulesErr.Error())
		}
		if n.ViaRouters {
			s.AnnouncedPool = n.PoolUID
		}
		networks[n.Name] = s
	}
	if len(now.snapshot.Invalid) > 0 { // go on announcing the pools of objects that are invalid now
		for name, old := range written {
			if s := networks[name]; s.AnnouncedPool == "" && old.AnnouncedPool != "" {
				s.AnnouncedPool = old.AnnouncedPool
				networks[name] = s
			}
		}
	}
	reasons := datastore.CheckNetworks(t.Cache.Networks(), t.Cache.Pools())
	for _, n := range t.Cache.Networks() {
		if !n.IsRouted() {
			networks[n.Name] = client.NetworkState{Tenant: n.Tenant, VNI: n.VNI, Port: n.Port, Ready: reasons[n.Name] == "", Reason: reasons[n.Name]}
		}
	}
	if readErr == nil && written != nil && maps.Equal(written, networks) {
		return nil
	}
	if err := t.Ledger.SetNetworks(networks); err != nil {
		return err
	}
	t.Ledger.Notify() // the task that announces blocks
	return nil
}

// unroutedReason returns why there are no routes in a network; "" if there are.
func (t *Task) unroutedReason(n Network) string {
	if n.Reason == "" && n.Type == datastore.VXLAN {
		if err := t.overlays.deviceErr(n.VNI); err != nil {
			return err.Error()
		}
	}
	return n.Reason
}

// report logs errors and what an operator has to correct, once.
func (t *Task) report(before, now status) {
	if err := errors.Join(now.err, now.linkErr); err != nil && err.Error() != fmt.Sprint(errors.Join(before.err, before.linkErr)) {
		t.Log.Warn("routes of networks are not complete", "err", err)
	}
	problems := t.problems(now)
	for _, p := range problems {
		if !slices.Contains(t.warned, p) {
			t.Log.Warn(p)
		}
	}
	t.warned = problems
}

func (t *Task) problems(now status) (out []string) {
	add := func(format string, args ...any) { out = append(out, fmt.Sprintf(format, args...)) }
	if now.hostRead && len(nodeAddresses(now.host, t.preferred(now))) == 0 {
		add("peers do not reach this node: %s", explainNoAddress(now.host, t.preferred(now)))
	}
	if now.snapshot == nil {
		return out
	}
	out = append(out, now.notForwarding...)
	for _, s := range t.strictInterfaces(now) {
		out = append(out, s.String())
	}
	for _, n := range now.snapshot.Networks {
		if n.Reason != "" {
			add("network %q: %s", n.Name, n.Reason)
		}
	}
	if n := len(now.snapshot.Invalid); n > 0 {
		add("%d objects of the datastore are invalid; until they are corrected, no route is deleted; the first one: %v", n, now.snapshot.Invalid[0])
	}
	return out
}
