package routing

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// withdrawDelay is how long an address of this node has to be missing, or less preferred, before peers learn of it: they need not follow
// a link that flaps.
const withdrawDelay = 3 * time.Second

// Sync implements state.Task: it computes a new plan and applies it.
func (t *Task) Sync(ctx context.Context, snapshot *state.Snapshot) (state.Status, error) {
	now, out := t.current(), state.Status{Pending: true}
	defer func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.status = now
	}()
	now.topology, now.host = snapshot.Cluster.Topology, snapshot.Host.HostState
	if !t.readNodeIPs(&now, snapshot.Node) {
		return out, nil // peers must not learn another address before
	}
	now.result.Addresses, out.Again = t.updateAddresses(now)
	if len(nodeAddresses(now.host, t.preferred(now))) == 0 {
		cause, fix := explainNoAddress(now.host, t.preferred(now))
		out.Problem("NoNodeAddress", "peers do not reach this node: "+cause, fix)
	}
	if !now.topology.IsComplete() {
		out.Routing = new(now.result)
		return out, nil
	}
	now.plan = t.computePlan(now)
	deviceErr := t.applyPlan(ctx, now)
	now.err = t.routes.Err()
	out.Problems = append(out.Problems, t.enableForwarding(now)...)
	t.addProblems(&out, now)
	now.result.Networks, now.result.Partial, now.result.Paths = t.networks(now), now.topology.Partial, now.plan.paths()
	out.Routing, out.Pending = new(now.result), now.err != nil
	return out, errors.Join(now.err, deviceErr)
}

// readNodeIPs finds the interfaces with the addresses of the Kubernetes Node. While there are none, as during a restart of the interface, it keeps
// the last ones. It returns false until the addresses are known.
func (t *Task) readNodeIPs(now *status, node *state.Node) (known bool) {
	if !t.Kubernetes || len(t.interfaces.all) > 0 {
		return true
	}
	if node == nil {
		return false
	}
	now.nodeIPs = node.Addresses
	if names := withAddresses(now.host, now.nodeIPs); len(names) > 0 {
		now.nodeInterfaces = names
	}
	return true
}

// preferred returns the interfaces at which peers reach this node.
func (t *Task) preferred(s status) []string {
	if len(s.nodeInterfaces) > 0 {
		return s.nodeInterfaces
	}
	var peers []netip.Addr
	if s.topology != nil {
		for id, n := range s.topology.Nodes {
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
	p := newPlan(now.topology, now.host, preferred, t.prober.state)
	if t.prober.setPlan(p) && p.HasAlternatives() {
		t.prober.read(t.host, nil)
		p = newPlan(now.topology, now.host, preferred, t.prober.state)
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

// updateAddresses returns the addresses at which peers reach this node, first those of the Kubernetes Node: its interface may have a public one, too.
// again is when they may change without an event; 0 for never.
func (t *Task) updateAddresses(now status) (_ []netip.Addr, again time.Duration) {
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
		t.Log.Info("node addresses changed", "addresses", addrs)
		t.announce(now.host, addrs)
	}
	t.mu.Lock()
	t.addresses, t.missingSince = published, missing
	t.mu.Unlock()
	if !missing.IsZero() {
		return published, max(time.Millisecond, withdrawDelay-time.Since(missing))
	}
	return published, 0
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

// enableForwarding has the host forward the packets of peers, and returns why it does not.
func (t *Task) enableForwarding(now status) (problems []api.Problem) {
	isIPv6 := func(p netip.Prefix) bool { return p.Addr().Is6() }
	if len(now.topology.WithServices) > 0 {
		// Answers of Services may come in by any interface. Kubernetes expects the same of its nodes.
		ipv6 := slices.ContainsFunc(now.topology.WithServices, func(n state.Network) bool { return slices.ContainsFunc(n.Prefixes, isIPv6) })
		for _, d := range []string{"all", "default"} { // force_forwarding of "all" (IPv6) does not set that of "default"
			problems = append(problems, t.forward(d, ipv6)...)
		}
	}
	if !slices.ContainsFunc(now.topology.Networks, func(n state.Network) bool { return n.Reason == "" }) {
		return problems
	}
	ipv6 := slices.ContainsFunc(now.plan.PoolPrefixes, isIPv6)
	devices := slices.Clone(now.plan.Interfaces)
	for _, name := range slices.Concat(t.preferred(now), now.host.Default) {
		if _, exists := now.host.Link(name); exists && !slices.Contains(devices, name) {
			devices = append(devices, name)
		}
	}
	if slices.ContainsFunc(now.topology.Networks, func(n state.Network) bool { return n.ViaRouters() && n.Reason == "" }) {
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

func (t *Task) forward(device string, ipv6 bool) (problems []api.Problem) {
	changed, err := t.host.EnableForwarding(device, ipv6)
	if len(changed) > 0 {
		t.Log.Info("enabled forwarding", "interface", device, "sysctls", changed)
	}
	if err != nil {
		problems = append(problems, api.Problem{Name: "NotForwarding",
			Message: fmt.Sprintf("peers or Services do not reach this node's containers: %v", err), Fix: "enable forwarding on " + device})
	}
	return problems
}

// networks returns which routed networks are ready, by name.
func (t *Task) networks(now status) map[string]ipam.NetworkState {
	networks := make(map[string]ipam.NetworkState)
	for _, n := range now.topology.Networks {
		s := ipam.NetworkState{Tenant: n.Tenant(), VNI: n.VNI(), Port: n.Port(), Reason: t.unroutedReason(n)}
		if s.Reason == "" && now.err != nil {
			s.Reason = now.err.Error()
		}
		if s.Ready = s.Reason == ""; n.ViaRouters() {
			s.AnnouncedPool = n.PoolUID
		}
		networks[n.Name] = s
	}
	return networks
}

// unroutedReason returns why there are no routes in a network; "" if there are.
func (t *Task) unroutedReason(n state.Network) string {
	if n.Reason == "" && n.Spec.Type == v1alpha1.NetworkVXLAN {
		if err := t.overlays.deviceErr(n.VNI()); err != nil {
			return err.Error()
		}
	}
	return n.Reason
}

// addProblems adds what an operator has to correct.
func (t *Task) addProblems(out *state.Status, now status) {
	for _, name := range t.strictInterfaces(now) {
		out.Problem("StrictRPFilter", name+" drops packets of containers if the responses leave by another interface",
			"run: "+link.LooseRPFilterCommand(name))
	}
	for _, n := range now.topology.Networks {
		if n.Reason != "" {
			out.Problem("NetworkNotRouted", fmt.Sprintf("network %q: %s", n.Name, n.Reason), "correct the network or its pool")
		}
	}
	for _, o := range now.topology.Invalid {
		out.Problem("InvalidObject", o.Error(), "correct or delete it")
	}
	if now.topology.Partial {
		out.Problem("RoutesNotDeleted", "routes may depend on an invalid object, so none is deleted", "correct or delete the object")
	}
}
