package routing

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/reconciler"
	"github.com/underlay-cni/underlay/pkg/routetable"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// Peers returns how the peers of a network are reached, or of all networks if that is "".
func (t *Task) Peers(network string) []api.Peer {
	out := []api.Peer{}
	p := t.current().plan
	if p == nil {
		return out
	}
	routes := make(map[routetable.Route]error)
	for _, s := range t.routes.Status() {
		routes[s.Object] = s.Err
	}
	entries := make(map[string]map[string]error) // by device and peer
	for _, o := range p.Overlays {
		entries[vxlan.Name(o.Device.VNI)] = reconciler.ByPeer(t.overlays.status(o.Device.VNI))
	}
	for _, peer := range p.Peers {
		if network != "" && peer.Network != network {
			continue
		}
		x := api.Peer{Network: peer.Network, Node: peer.Node, Hostname: peer.Name, Address: peer.Address, Interface: peer.Interface, Blocks: peer.Blocks}
		if len(peer.Routes) > 0 {
			x.Via = p.Routes[peer.Routes[0]].Object.Via
		}
		if peer.ViaRouter {
			t.findRouter(&x, peer.Reason)
			out = append(out, x)
			continue
		}
		x.State, x.Reason = t.peerState(peer, p, routes)
		if err := entries[peer.Interface][peer.DisplayName()]; err != nil && x.State == api.PeerVXLAN {
			x.State, x.Reason = api.PeerFailed, oneLine(err)
		}
		out = append(out, x)
	}
	return out
}

// findRouter sets the router by which the kernel sends to a peer. offLink says why it is not reached directly.
func (t *Task) findRouter(x *api.Peer, offLink string) {
	var blocks []string
	for i, b := range x.Blocks {
		path, err := t.host.RouteGet(b.Addr(), netip.Addr{}, 0) // an error means a route of type blackhole or prohibit
		if err != nil || path.Link.Name == "" {
			x.State, x.Interface, x.Via = api.PeerUnreachable, "", netip.Addr{}
			x.Reason = fmt.Sprintf("this node has no route to %s, and %s", b, offLink)
			return
		}
		if i == 0 {
			x.Interface, x.Via = path.Link.Name, path.Via
		}
		blocks = append(blocks, b.String())
	}
	router := x.Interface
	if x.Via.IsValid() {
		router = x.Via.String()
	}
	x.State, x.Reason = api.PeerRouted, fmt.Sprintf("by %s, which needs a route to %s", router, strings.Join(blocks, ", "))
}

func (t *Task) peerState(peer Peer, p *Plan, routes map[routetable.Route]error) (api.PeerState, string) {
	if peer.Interface == "" {
		return api.PeerUnreachable, peer.Reason
	}
	for _, i := range peer.Routes {
		err, known := routes[p.Routes[i].Object]
		if !known || errors.Is(err, reconciler.ErrPending) {
			return api.PeerPending, "its routes have not been written yet"
		}
		if err != nil {
			return api.PeerFailed, oneLine(err)
		}
	}
	if peer.VXLAN {
		return api.PeerVXLAN, peer.Reason
	}
	if t.prober.state(rtnl.NeighKey{Dev: peer.Interface, Addr: peer.Address}) == rtnl.NeighFailed {
		return api.PeerUnresponsive, peer.Address.String() + " does not answer"
	}
	return api.PeerDirect, ""
}

func oneLine(err error) string { return strings.ReplaceAll(err.Error(), "\n", "; ") }

// Status returns the state of this node's routes to peers, without what concerns nftables.
func (t *Task) Status() api.Routing {
	now := t.current()
	t.mu.Lock()
	addresses := t.addresses
	t.mu.Unlock()
	out := api.Routing{Addresses: append([]netip.Addr{}, addresses...), Networks: []api.RoutingNetwork{}}
	if now.topology == nil {
		return out
	}
	for _, n := range now.topology.Networks {
		own := []netip.Prefix{}
		for _, b := range n.Blocks {
			if b.Node == t.Node {
				own = append(own, b.CIDR)
			}
		}
		reason := t.unroutedReason(n)
		if reason == "" && now.err != nil {
			reason = oneLine(now.err)
		}
		out.Networks = append(out.Networks, api.RoutingNetwork{
			Name: n.Name, Type: string(n.Spec.Type), Pool: n.Pool(), Prefixes: append([]netip.Prefix{}, n.Prefixes...), Own: own,
			Ready: reason == "" && now.plan != nil, Reason: reason,
		})
	}
	return out
}

// strictInterfaces returns the interfaces whose rp_filter 1 may drop packets, because the responses leave by another interface. With VXLAN
// these are the interfaces that lead to peers: packets of their containers to an address of this host arrive there, and the responses leave
// through the VXLAN device. With several uplinks, the site's routers choose one. Without VXLAN, hosts that share two subnets may send to
// each other by different ones.
func (t *Task) strictInterfaces(now status) (out []string) {
	var names []string
	preferred := t.preferred(now)
	for _, n := range now.topology.Networks {
		switch {
		case n.Reason != "":
		case n.Spec.Type == v1alpha1.NetworkVXLAN:
			names = append(names, preferred...)
		case n.ViaRouters() && len(t.uplinks(now)) > 1:
			names = append(names, t.uplinks(now)...)
		}
	}
	if now.plan != nil && slices.ContainsFunc(now.plan.Peers, func(p Peer) bool {
		return p.Address.Is4() && p.Interface != "" && !p.VXLAN && !slices.Contains(preferred, p.Interface)
	}) {
		names = append(names, preferred...)
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if strict, err := t.host.IsStrictRPFilter(name); err == nil && strict { // an error means that it was just deleted
			out = append(out, name)
		}
	}
	return out
}

// metrics are computed for each scrape.
type metrics struct {
	task                           *Task
	peers, changes, syncs, invalid *prometheus.Desc
}

func newMetrics(t *Task) *metrics {
	desc := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc("underlay_"+name, help, labels, nil)
	}
	return &metrics{
		task:    t,
		peers:   desc("peers", "Peers by network and by how they are reached.", "network", "state"),
		changes: desc("route_changes_total", "Routes to peers that were written, or refused by the kernel.", "result"),
		syncs:   desc("route_syncs_total", "Comparisons of the routes to peers with the kernel."),
		invalid: desc("datastore_invalid_objects", "Objects of the datastore that cannot be decoded, by kind.", "kind"),
	}
}

// Describe implements prometheus.Collector.
func (m *metrics) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{m.peers, m.changes, m.syncs, m.invalid} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (m *metrics) Collect(ch chan<- prometheus.Metric) {
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	t := m.task
	now := t.current()
	if now.topology == nil || now.plan == nil {
		return
	}
	counts := make(map[[2]string]int)
	for _, n := range now.topology.Networks {
		for _, s := range api.PeerStates() {
			counts[[2]string{n.Name, string(s)}] = 0
		}
	}
	for _, p := range t.Peers("") {
		counts[[2]string{p.Network, string(p.State)}]++
	}
	for k, n := range counts {
		gauge(m.peers, float64(n), k[0], k[1])
	}
	c := t.routes.Counts()
	for result, n := range map[string]uint64{"written": c.Written, "refused": c.Refused} {
		ch <- prometheus.MustNewConstMetric(m.changes, prometheus.CounterValue, float64(n), result)
	}
	ch <- prometheus.MustNewConstMetric(m.syncs, prometheus.CounterValue, float64(c.Passes))
	invalid := map[datastore.Kind]int{datastore.PoolKind: 0, datastore.NetworkKind: 0, datastore.BlockKind: 0, datastore.NodeKind: 0}
	for _, o := range now.topology.Invalid {
		invalid[o.Kind]++
	}
	for kind, n := range invalid {
		gauge(m.invalid, float64(n), string(kind))
	}
}
