package enforcer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// maxNames is how many pods a problem names.
const maxNames = 5

// findings are the policies that do not have the effect that their authors expect.
type findings struct {
	invalid []*policy.PolicyError
	// unguarded are the pods that a policy selects on a network where they have no guard.
	unguarded map[policyOn][]types.NamespacedName
	// objects has the policies of such networks.
	objects map[policyOn]policy.Object
}

// policyOn is a policy, as policy.NameOf has it, on a network.
type policyOn struct{ policy, network string }

// addUnguarded adds the pods of a network that policies would isolate if they had guard.
func (f *findings) addUnguarded(n *network, in policy.Input, isolating map[types.NamespacedName]policy.Names) {
	if f.unguarded == nil {
		f.unguarded, f.objects = make(map[policyOn][]types.NamespacedName), make(map[policyOn]policy.Object)
	}
	for pod, by := range isolating {
		if !slices.ContainsFunc(n.pods[pod], func(e endpoint) bool { return e.index == 0 && !e.isNew }) {
			continue
		}
		for _, name := range slices.Concat(by.Ingress, by.Egress) {
			key := policyOn{name, n.name}
			f.unguarded[key] = append(f.unguarded[key], pod)
		}
	}
	if len(f.unguarded) == 0 {
		return
	}
	for _, p := range in.Policies {
		f.objects[policyOn{policy.NameOf(p), n.name}] = p
	}
	for _, p := range in.ClusterPolicies {
		f.objects[policyOn{policy.NameOf(p), n.name}] = p
	}
}

// problems returns the findings and the problems of their source, sorted, and tells the authors of policies without effect. networks
// are those of the datastore.
func (f findings) problems(source Source, networks []datastore.Network) []api.Problem {
	out := state.Status{Problems: slices.Clone(source.Problems())}
	for _, e := range f.invalid {
		source.Warn(e)
		out.Problem("InvalidPolicy", e.Error(), "until this is corrected, "+e.Effect("containers"))
	}
	for key, pods := range f.unguarded {
		var names []string
		for _, pod := range pods {
			names = append(names, source.Describe(pod))
		}
		slices.Sort(names)
		if names = slices.Compact(names); len(names) > maxNames {
			names = append(names[:maxNames], "and others")
		}
		fix := `set "guard": true in the configuration of the network if it is missing there, and restart them`
		if i := slices.IndexFunc(networks, func(n datastore.Network) bool { return n.Name == key.network }); i >= 0 {
			if fix = "restart them: they started before the Network had guard"; networks[i].Spec.Guard == nil {
				fix = "set spec.guard in the Network, and restart them"
			}
		}
		out.Problem("PolicyNotEnforced", fmt.Sprintf("policy %s has no effect on containers without guard on network %s: %s",
			key.policy, key.network, strings.Join(names, ", ")), fix)
		if p := f.objects[key]; p != nil { // without the names: the events of a ClusterNetworkPolicy are in the namespace default
			source.WarnUnused(p, "PolicyNotEnforced", fmt.Sprintf("It has no effect on pods without guard on network %s; %s", key.network, fix))
		}
	}
	slices.SortFunc(out.Problems, func(a, b api.Problem) int { return cmp.Compare(a.String(), b.String()) })
	return slices.Compact(out.Problems) // a policy may be invalid on several networks
}

// policyProblems returns the problems of policies, and adds an event for each that has not existed lately.
func (t *Task) policyProblems() []api.Problem {
	for _, p := range t.ofPolicies {
		if t.seen[p].IsZero() {
			t.Events.Add(api.Event{Kind: api.InvalidPolicy, Message: p.String()})
		}
		t.seen[p] = time.Now()
	}
	maps.DeleteFunc(t.seen, func(_ api.Problem, at time.Time) bool { return time.Since(at) >= eventInterval })
	return t.ofPolicies
}

// checkLocal finds the policies without effect on a node that has no guarded container. It writes nothing.
func (t *Task) checkLocal(ctx context.Context, now *state.Snapshot) error {
	attachments := now.Ledger.Attachments
	if t.source == nil || !t.source.Synced() {
		return nil
	}
	pods, err := t.source.Pods(ctx, attachments)
	if errors.Is(err, policy.ErrPending) { // the first guarded container is starting
		return nil
	}
	if err != nil {
		return err
	}
	var found findings
	for _, n := range group(attachments, make([]int, len(attachments)), pods) {
		in, err := t.source.Input(n.name, n.primary)
		if err != nil {
			return err
		}
		in.Sets = nil                              // they do not decide which pods a policy selects
		out, _ := new(policy.Compiler).Compile(in) // without guard, an invalid policy has no more effect than a valid one
		found.addUnguarded(n, in, out.Isolating)
	}
	t.ofPolicies = found.problems(t.source, now.Cluster.Networks)
	return nil
}
