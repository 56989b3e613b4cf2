// Package networks is the agent's task that writes to the ledger which networks of the datastore are ready on this node.
// An ADD waits for that. Since the ledger has it, ADDs go on while the agent restarts, and the next agent announces the
// same blocks by BGP before it reaches the datastore. The same holds for the addresses of Services, which it writes too.
package networks

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// Task writes the states of networks; see the package comment.
type Task struct{ Ledger *ledger.Ledger }

// Schedule implements state.Task.
func (t Task) Schedule() state.Schedule {
	return state.Schedule{Name: "networks", Failure: "plugins do not learn which networks are ready",
		On: state.NetworkStates | state.Pools | state.Networks | state.NodeResult | state.RoutingResult | state.FirewallResult}
}

// Sync implements state.Task. What the last agent has written stays until routes and rules have been written once.
func (t Task) Sync(ctx context.Context, now *state.Snapshot) (state.Status, error) {
	_, hasLabels := now.Labels()
	if !hasLabels || now.Routing == nil || now.Routing.Networks == nil || now.Firewall == nil || now.Firewall.Masquerade == nil {
		return state.Status{Pending: true}, nil
	}
	if err := t.writeServices(ctx, now); err != nil { // first: an ADD reads them when its network is ready
		return state.Status{}, err
	}
	want := statesOf(now)
	var out state.Status
	for _, name := range slices.Sorted(maps.Keys(want)) {
		// Without the controller, the status of the Network cannot say it.
		if s := want[name]; s.Reason == unpublished+"; "+seeController && !s.Excluded {
			out.Problem("ServicesNotPublished", fmt.Sprintf("no pod starts on network %q: %s", name, unpublished), seeController)
		}
	}
	if now.Ledger.Networks != nil && maps.Equal(want, now.Ledger.Networks) {
		return out, nil
	}
	return out, t.Ledger.SetNetworks(ctx, want)
}

// writeServices writes the lists that the rules of the host have. Routes must follow the rules: conntrack keeps the translation
// that the first packet of a connection got.
func (t Task) writeServices(ctx context.Context, now *state.Snapshot) error {
	lists := now.Firewall.Services
	if lists == nil || maps.EqualFunc(lists, now.Ledger.Services, func(list []netip.Prefix, revision string) bool {
		return ledger.ServicesRevision(list) == revision
	}) {
		return nil
	}
	return t.Ledger.SetServices(ctx, lists)
}

// Why a network has no Services, and what to do. A controller that does not run has no log.
const (
	unpublished   = "the controller has not published the addresses of Services"
	seeController = "see whether it runs, and its log: kubectl get --namespace underlay deployment/underlay-controller"
)

// servicesReason returns why the ledger has no Services of a network that needs them; "" if it has.
func servicesReason(n datastore.Network, now *state.Snapshot) string {
	switch _, known := now.Firewall.Services[n.Name]; {
	case known || !now.AsUsed(n).HasServices():
		return ""
	case now.Firewall.Services == nil:
		return unpublished + "; " + seeController
	}
	return "the agent has not written the rules for Services yet"
}

// statesOf returns the states of all networks, by name.
func statesOf(now *state.Snapshot) map[string]ipam.NetworkState {
	out := maps.Clone(now.Routing.Networks)
	for name, s := range out {
		masquerade, hasRules := now.Firewall.Masquerade[name]
		s.Ready, s.MasqueradeReady = s.Ready && hasRules, masquerade && now.Firewall.Reason == ""
		s.Reason = cmp.Or(s.Reason, now.Firewall.Reason)
		out[name] = s
	}
	if now.Routing.Partial { // go on announcing the pools of objects that are invalid now
		for name, old := range now.Ledger.Networks {
			if s := out[name]; s.AnnouncedPool == "" && old.AnnouncedPool != "" {
				s.AnnouncedPool = old.AnnouncedPool
				out[name] = s
			}
		}
	}
	problems := datastore.CheckNetworks(now.Cluster.Networks, now.Cluster.Pools)
	labels, _ := now.Labels()
	for _, n := range now.Cluster.Networks {
		s := out[n.Name]
		if !n.IsRouted() {
			reason := cmp.Or(problems[n.Name].Message, servicesReason(n, now))
			s = ipam.NetworkState{Tenant: n.Tenant(), VNI: n.VNI(), Port: n.Port(), Ready: reason == "", Reason: reason}
		}
		s.Excluded = !n.SelectsNode(labels)
		out[n.Name] = s
	}
	return out
}
