// Package networks is the agent's task that writes to the ledger which networks of the datastore are ready on this node.
// An ADD waits for that. Since the ledger has it, ADDs go on while the agent restarts, and the next agent announces the
// same blocks by BGP before it reaches the datastore.
package networks

import (
	"cmp"
	"context"
	"maps"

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
	want := statesOf(now)
	if now.Ledger.Networks != nil && maps.Equal(want, now.Ledger.Networks) {
		return state.Status{}, nil
	}
	return state.Status{}, t.Ledger.SetNetworks(ctx, want)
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
			reason := problems[n.Name].Message
			s = ipam.NetworkState{Tenant: n.Tenant(), VNI: n.VNI(), Port: n.Port(), Ready: reason == "", Reason: reason}
		}
		s.Excluded = !n.SelectsNode(labels)
		out[n.Name] = s
	}
	return out
}
