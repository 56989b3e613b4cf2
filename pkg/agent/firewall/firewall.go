// Package firewall is the agent's task that keeps its nftables table, and finds chains of other programs that drop
// forwarded packets of containers. The table masquerades routed networks, accepts VXLAN packets only from nodes, and lets
// pods reach Services through their node.
//
// Nothing is written before the datastore has been read once. When the agent stops, the table stays.
package firewall

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// Config of a Task. Log is required.
type Config struct {
	Log *slog.Logger
	// Registry takes the metrics; nil for none.
	Registry prometheus.Registerer
	// Netns is the network namespace, and has to stay open; nil means that of the process.
	Netns *netns.NS
	// AcceptForwarded adds rules to chains of others that would drop forwarded packets of containers.
	AcceptForwarded bool
}

// Task keeps the nftables table; see the package comment.
type Task struct {
	Config
	rules   *rules
	wake    func()
	running sync.WaitGroup
	// masquerade is state.Firewall.Masquerade of the last rules.
	masquerade map[string]bool
	// services is state.Firewall.Services of the last rules.
	services map[string][]netip.Prefix
	// leased are the subnets of DHCP leases among the clients of Services in the last rules.
	leased []netip.Prefix
	// forwards: the host forwards packets of containers, so chains of others matter. readAgain has them read.
	forwards  atomic.Bool
	readAgain event.Trigger

	mu sync.Mutex
	// chains of others that may drop forwarded packets, and whether all were read and there are none.
	chains           []nftables.BlockingChain
	noBlockingChains bool
}

// New makes a Task.
func New(c Config) *Task {
	t := &Task{Config: c, rules: &rules{netns: c.Netns}, readAgain: event.NewTrigger()}
	if c.Registry != nil {
		c.Registry.MustRegister(
			prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "underlay_nftables_in_sync", Help: "1 if the nftables table is as it has to be."}, t.inSync),
			prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "underlay_forward_blocking_chains",
				Help: "Chains of other programs that drop forwarded packets of containers."}, t.countBlocking))
	}
	return t
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "firewall",
		Failure: "the nftables table is not up to date: packets may not be masqueraded, and a firewall may drop forwarded ones",
		On:      inputs | state.Attachments, Awaited: state.Attachments, MinInterval: 5 * time.Millisecond}
}

// inputs are the parts that rules depend on, beside the masqueraded networks, the guarded addresses and the leased subnets.
const inputs = state.Routed | state.Interfaces | state.ServiceParts | state.RoutingResult | state.SegmentsResult

// Start implements state.Starter.
func (t *Task) Start(ctx context.Context, wake func()) error {
	t.wake, t.rules.failed = wake, wake
	t.running.Go(func() { t.rules.run(ctx) })
	t.running.Go(func() { t.watchChains(ctx) })
	return nil
}

// Stop implements state.Stopper.
func (t *Task) Stop(context.Context) error {
	t.running.Wait()
	return nil
}

// Sync implements state.Task.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	topology := now.Cluster.Topology
	out.Pending = !topology.IsComplete() || now.Routing == nil || now.Routing.Networks == nil
	if out.Pending && !filtersEarly(now) {
		return out, nil
	}
	if forwards := len(topology.Prefixes())+len(topology.WithServices) > 0; t.forwards.Swap(forwards) != forwards {
		t.readAgain.Notify()
	}
	t.mu.Lock()
	chains, none := t.chains, t.noBlockingChains
	t.mu.Unlock()
	// Most containers change no rule, and the rules have the addresses of all nodes.
	masquerade, guarded := masqueraded(now), guardedAddresses(topology.WithServices, now.Ledger.Attachments)
	t.rules.setGuarded(ctx, guarded)
	var leased []netip.Prefix
	for _, n := range topology.WithServices {
		leased = append(leased, now.LeasedSubnets(n.Name)...)
	}
	if now.Changed.Has(inputs|state.Wake) || !maps.Equal(masquerade, t.masquerade) || !slices.Equal(leased, t.leased) {
		services := now.Services()
		want := ruleset(now, masquerade)
		want.ServiceClients, t.leased = slices.Clone(leased), leased
		addServices(&want, topology.WithServices, services, now.Host.HostState)
		want.SkipForwardMark, t.masquerade, t.services = none, masquerade, services.Routes
		want.Guarded = guarded
		t.rules.apply(ctx, want)
	}
	out.Firewall = &state.Firewall{Masquerade: t.masquerade, Services: t.services}
	if err = t.rules.err(); err != nil {
		out.Firewall.Reason = err.Error()
	}
	for _, c := range chains {
		command := strings.Join(c.Command, " ")
		out.Firewall.BlockingChains = append(out.Firewall.BlockingChains, api.BlockingChain{Chain: c.Name, Command: command, MarkAccepted: c.MarkAccepted})
		if !c.MarkAccepted {
			out.Problem("BlockingChain", c.Name+" drops forwarded packets of containers", "run: "+command)
		}
	}
	return out, err
}

// filtersEarly reports whether the rules are written before the routes. With a busy controller those may take a minute, and a
// segment must not accept the packets of any host for that long. Only masquerading depends on them.
func filtersEarly(now *state.Snapshot) bool {
	inSegment := slices.ContainsFunc(now.Ledger.Attachments, func(a ipam.AttachmentRecord) bool { return a.Shared.KeepsSegment })
	if !inSegment || now.Cluster.Topology == nil {
		return false
	}
	return now.Routing != nil && now.Routing.Networks != nil || !slices.Contains(slices.Collect(maps.Values(masqueraded(now))), true)
}

// masqueraded returns for each routed network whether it has masqueraded attachments on this node.
func masqueraded(now *state.Snapshot) map[string]bool {
	out := make(map[string]bool)
	for _, n := range now.Cluster.Topology.Networks {
		out[n.Name] = false
	}
	for _, a := range now.Ledger.Attachments {
		if _, routed := out[a.Shared.NetworkObject]; routed && a.Shared.Masquerade {
			out[a.Shared.NetworkObject] = true
		}
	}
	return out
}

func ruleset(now *state.Snapshot, masquerade map[string]bool) (r nftables.Ruleset) {
	topology := now.Cluster.Topology
	r.Forward = topology.Prefixes()
	for _, n := range topology.Networks {
		if masquerade[n.Name] {
			r.Masquerade = append(r.Masquerade, n.Prefixes...)
		}
	}
	if len(r.Masquerade) > 0 {
		r.Nodes = directPeers(now.Routing.Paths, masquerade)
	}
	var a state.AllowedVTEPs
	if now.Segments != nil {
		a = now.Segments.Allowed
	}
	r.VNIs, r.Ports, r.VTEPs = slices.Clone(a.VNIs), slices.Clone(a.Ports), slices.Clone(a.VTEPs)
	for _, n := range topology.Tunnels {
		r.VNIs, r.Ports = append(r.VNIs, n.VNI()), append(r.Ports, uint16(n.Port()))
	}
	if topology.Partial { // devices stay, also those whose VNI or port cannot be read from their network
		byIndex := func(a, b rtnl.Link) int { return a.Index - b.Index }
		for _, l := range slices.SortedFunc(now.Host.AllLinks(), byIndex) {
			if vxlan.IsRouted(l) {
				r.VNIs, r.Ports = append(r.VNIs, l.VNI), append(r.Ports, uint16(l.VXLANPort))
			}
		}
	}
	if len(r.VNIs) > len(a.VNIs) {
		for _, id := range slices.Sorted(maps.Keys(topology.Nodes)) {
			r.VTEPs = append(r.VTEPs, topology.Nodes[id].Addresses...)
		}
	}
	addPendingSegments(&r, now)
	return r
}

// addPendingSegments filters the segments whose nodes package segments does not know yet, as after the start of the agent. Their
// devices exist, so a table without them would accept packets of any host.
func addPendingSegments(r *nftables.Ruleset, now *state.Snapshot) {
	nodes := now.Cluster.Topology.Nodes
	for _, a := range now.Ledger.Attachments {
		s := a.Shared.Segment
		if !a.Shared.KeepsSegment || slices.Contains(r.VNIs, s.VNI) {
			continue
		}
		r.VNIs, r.Ports = append(r.VNIs, s.VNI), append(r.Ports, uint16(cmp.Or(s.Port, ipam.DefaultVXLANPort)))
		for _, id := range slices.Sorted(maps.Keys(nodes)) {
			for _, v := range nodes[id].Segments {
				if v.VNI == s.VNI {
					r.VTEPs = append(r.VTEPs, v.Address)
				}
			}
		}
	}
}

// directPeers returns the addresses of the peers that are reached without VXLAN in all of these networks. They have a route back to this
// node's containers, directly or through routers, so packets to them need no masquerading. Responses of other nodes would arrive by
// another interface, or not at all.
func directPeers(paths []state.Path, networks map[string]bool) (addrs []netip.Addr) {
	overVXLAN := make(map[datastore.NodeID]bool)
	for _, peer := range paths {
		overVXLAN[peer.Node] = overVXLAN[peer.Node] || networks[peer.Network] && peer.VXLAN
	}
	for _, peer := range paths {
		if networks[peer.Network] && peer.Address.IsValid() && !overVXLAN[peer.Node] {
			addrs = append(addrs, peer.Address)
		}
	}
	return addrs
}

func (t *Task) inSync() float64 {
	if t.rules.err() != nil {
		return 0
	}
	return 1
}

func (t *Task) countBlocking() (n float64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, c := range t.chains {
		if !c.MarkAccepted {
			n++
		}
	}
	return n
}

// Uninstall removes the nftables table of earlier agents from the host.
func Uninstall(ctx context.Context) error {
	rules, err := nftables.New(nftables.Config{})
	if errors.Is(err, nftables.ErrUnsupported) {
		return nil // no agent has created the table
	}
	if err != nil {
		return err
	}
	defer rules.Close()
	return rules.Apply(ctx, nftables.Ruleset{})
}
