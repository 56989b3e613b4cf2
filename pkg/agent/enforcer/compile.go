package enforcer

import (
	"cmp"
	"fmt"
	"hash/fnv"
	"maps"
	"math"
	"net/netip"
	"slices"

	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/guard"
)

// manyPeers: if not all policies fit into one part, a namespace whose policies have more peers than this gets a part of its own.
const manyPeers = 200

// part has the policies of a network that are compiled together: those of one namespace, or of all that have no part of their own.
// Each part has all ClusterNetworkPolicies, for the pods of its namespaces.
type part struct {
	policy.Output
	input policy.Input
	errs  []*policy.PolicyError
	// compiled: Output and errs are those of input.
	compiled bool
	// denied: there is no room for the rules, even without those of NetworkPolicies.
	denied bool
}

// split returns the parts of a network by namespace. A namespace with more than a number of peers has its own.
func split(in policy.Input, peers int) map[string]*part {
	count := make(map[string]int)
	for _, p := range in.Policies {
		count[p.Namespace]++ // for rules without peers
		for _, r := range p.Spec.Ingress {
			count[p.Namespace] += len(r.From)
		}
		for _, r := range p.Spec.Egress {
			count[p.Namespace] += len(r.To)
		}
	}
	shared := &part{input: in}
	shared.input.Policies = nil
	parts := map[string]*part{"": shared}
	shared.input.Muted, shared.input.Serves = make(map[string]bool), func(namespace string) bool { return parts[namespace] == nil }
	for _, p := range in.Policies {
		to := shared
		if count[p.Namespace] > peers {
			if to = parts[p.Namespace]; to == nil {
				to = &part{input: in}
				to.input.Network, to.input.Policies, to.input.Invalid = in.Network+"/"+p.Namespace, nil, nil
				to.input.Serves = func(namespace string) bool { return namespace == p.Namespace }
				parts[p.Namespace] = to
			}
		}
		to.input.Policies = append(to.input.Policies, p)
	}
	return parts
}

// identities returns how many entries the part needs in the table of identities.
func (p *part) identities() int {
	if p.denied {
		return 0
	}
	return len(p.Identities) + p.Remote.Len()
}

// canMute reports whether the part has NetworkPolicies that are not muted.
func (p *part) canMute() bool {
	return slices.ContainsFunc(p.input.Policies, func(n *networkingv1.NetworkPolicy) bool { return !p.input.Muted[n.Namespace] })
}

// starves reports whether the peers of the part's NetworkPolicies leave pods no room for the rules of ClusterNetworkPolicies.
func (p *part) starves() bool {
	if p.Starved == 0 || !p.canMute() {
		return false
	}
	in := p.input
	in.Muted = make(map[string]bool)
	for _, n := range in.Policies {
		in.Muted[n.Namespace] = true
	}
	muted, _ := new(policy.Compiler).Compile(in)
	return muted.Starved < p.Starved
}

// mute makes the NetworkPolicies of a part allow nothing. It moves them to the shared part, so that they need no identities.
func mute(parts map[string]*part, key string) {
	shared := parts[""]
	for _, n := range parts[key].input.Policies {
		shared.input.Muted[n.Namespace] = true
	}
	if shared.compiled = false; key != "" {
		shared.input.Policies = append(shared.input.Policies, parts[key].input.Policies...)
		delete(parts, key)
	}
}

// compiled are the policies of all networks.
type compiled struct {
	parts   map[string]map[string]*part // by network and namespace; see split
	invalid []*policy.PolicyError
	// cramped: some rules are missing for lack of room. starved is how many pods lack those of ClusterNetworkPolicies.
	cramped bool
	starved int
}

// compileParts compiles the policies. Where there is no room, NetworkPolicies give way.
func (t *Task) compileParts(networks map[string]*network, peers int) (c compiled) {
	c.parts = make(map[string]map[string]*part)
	for key, n := range networks {
		n.input.Network = key
		c.parts[key] = split(n.input, peers)
	}
	for {
		for _, parts := range c.parts {
			for _, p := range parts {
				if !p.compiled {
					p.Output, p.errs = t.compiler.Compile(p.input)
					p.compiled, t.compiled[p.input.Network] = true, false
				}
			}
		}
		if !muteStarving(c.parts) && !makeRoom(c.parts) {
			break
		}
	}
	reported := make(map[string]bool) // each part has the errors of ClusterNetworkPolicies
	for _, parts := range c.parts {
		for _, p := range parts {
			c.cramped, c.starved = c.cramped || p.TooLarge || p.denied || len(p.input.Muted) > 0, c.starved+p.Starved
			for _, e := range slices.Concat(p.errs, p.roomErrors()) {
				if !reported[e.Error()] {
					reported[e.Error()], c.invalid = true, append(c.invalid, e)
				}
			}
		}
	}
	return c
}

// roomErrors returns those of the policies for which the node has no room.
func (p *part) roomErrors() (errs []*policy.PolicyError) {
	const fix = "use fewer ports, selectors or ipBlocks"
	for _, n := range p.input.Policies {
		if p.input.Muted[n.Namespace] {
			errs = append(errs, policy.SpecError(n, fmt.Sprintf(
				"the policies of namespace %s need the most rules on this node, which has no room for all; %s", n.Namespace, fix)))
		}
	}
	if p.denied {
		for _, n := range p.input.ClusterPolicies {
			errs = append(errs, policy.SpecError(n, "this node has no room for the rules of all ClusterNetworkPolicies; "+fix))
		}
	}
	return errs
}

// compileAll compiles the policies of all networks. Each peer can add to the rules of all policies with overlapping ipBlocks. If a pod then
// needs too many, or the tables have no room, it splits the policies by namespace, so that those of one tenant leave the others alone. It does
// so only then, since each part has identities of its own.
func (t *Task) compileAll(networks map[string]*network) (best compiled) {
	for key := range t.compiled {
		t.compiled[key] = false
	}
	for i, peers := range []int{math.MaxInt, manyPeers, 0} {
		c := t.compileParts(networks, peers)
		if i == 0 || cmp.Or(cmp.Compare(c.starved, best.starved), cmp.Compare(len(c.invalid), len(best.invalid))) < 0 {
			best = c
		}
		if !c.cramped {
			break
		}
	}
	for _, parts := range best.parts {
		for _, p := range parts {
			t.compiled[p.input.Network] = true
		}
	}
	return best
}

// muteStarving mutes the parts that starve pods, and reports whether there were any.
func muteStarving(networks map[string]map[string]*part) (muted bool) {
	for _, parts := range networks {
		for _, key := range slices.Sorted(maps.Keys(parts)) { // the shared part first, before others join it
			if parts[key].starves() {
				mute(parts, key)
				muted = true
			}
		}
	}
	return muted
}

// makeRoom mutes the largest parts until the tables have room for the others, and reports whether it has muted any. If none is left
// to mute, it removes the rules of the largest.
func makeRoom(networks map[string]map[string]*part) (muted bool) {
	type placed struct {
		*part
		network, key string
	}
	var all []placed
	identities, rules := 0, 0
	for network, parts := range networks {
		for key, p := range parts {
			identities, rules = identities+p.identities(), rules+len(p.Rules)
			all = append(all, placed{p, network, key})
		}
	}
	candidates := slices.DeleteFunc(slices.Clone(all), func(p placed) bool { return !p.canMute() })
	canMute := len(candidates) > 0
	if !canMute {
		candidates = all
	}
	for len(candidates) > 0 && (identities > guard.MaxIdentities || rules > guard.MaxRules) {
		size := func(p placed) int { return p.identities() }
		if rules > guard.MaxRules {
			size = func(p placed) int { return len(p.Rules) }
		}
		largest := slices.MaxFunc(candidates, func(a, b placed) int {
			return cmp.Or(cmp.Compare(size(a), size(b)), cmp.Compare(a.input.Network, b.input.Network)) // the same at each sync
		})
		candidates = slices.DeleteFunc(candidates, func(p placed) bool { return p == largest })
		identities, rules = identities-largest.identities(), rules-len(largest.Rules)
		if muted = canMute; muted {
			mute(networks[largest.network], largest.key)
			continue
		}
		largest.denied, largest.Starved = true, len(largest.Endpoints)
		largest.Identities, largest.Unselected, largest.Rules = nil, nil, nil
	}
	return muted
}

// compile returns the tables of package guard, the interfaces that policies isolate, and the policies without effect. If the tables have no room
// for all policies, the NetworkPolicies of the namespaces that need the most allow nothing. The caller holds the sets; see holdSets.
func (t *Task) compile(networks map[string]*network) (guard.Policies, []api.Isolation, findings) {
	all := t.compileAll(networks)
	out := guard.Policies{Identities: make(map[guard.NetworkPrefix]uint32), Rules: make(map[guard.Rule]struct{}), Endpoints: make(map[int]guard.EndpointPolicy)}
	out.Owners, out.Hosts = make(map[guard.NetworkPrefix]guard.Owner), make(map[uint32]guard.Hosts)
	isolated, found := []api.Isolation{}, findings{invalid: all.invalid}
	for _, key := range slices.Sorted(maps.Keys(networks)) {
		for _, p := range all.parts[key] {
			number := networkNumber(p.input.Network)
			for prefix, identity := range p.Identities {
				out.Identities[guard.NetworkPrefix{Network: number, Prefix: prefix}] = identity
			}
			if !p.denied {
				out.Hosts[number] = p.Remote
			}
			maps.Copy(out.Rules, p.Rules)
			t.setOwners(out.Owners, networks[key], p)
			found.addUnguarded(networks[key], p.input, p.Isolating)
		}
		isolated = append(isolated, t.setEndpoints(out.Endpoints, networks[key], all.parts[key])...)
	}
	t.owners = out.Owners
	slices.SortFunc(isolated, func(a, b api.Isolation) int {
		return cmp.Or(cmp.Compare(a.Network, b.Network), cmp.Compare(a.Container, b.Container), cmp.Compare(a.IfName, b.IfName))
	})
	return out, isolated, found
}

// holdSets keeps the address sets of networks as they are, until release is called: the tables have no copy of them.
func holdSets(networks map[string]*network) (release func()) {
	held := make(map[*policy.SetStore]func())
	for _, n := range networks {
		if sets := n.input.Sets; sets != nil && held[sets] == nil {
			held[sets] = sets.Hold()
		}
	}
	return func() {
		for _, release := range held {
			release()
		}
	}
}

// setOwners adds the guarded containers that have the addresses of local pods, or had them last.
func (t *Task) setOwners(out map[guard.NetworkPrefix]guard.Owner, n *network, p *part) {
	for addr, unselected := range p.Unselected {
		key := guard.NetworkPrefix{Network: networkNumber(p.input.Network), Prefix: netip.PrefixFrom(addr, addr.BitLen())}
		index := t.owners[key].Index
		if h, ok := n.holders[addr]; ok {
			index = h.index
		}
		if index != 0 {
			out[key] = guard.Owner{Index: index, Unselected: unselected}
		}
	}
}

// setEndpoints adds the endpoints of a network, and returns those that policies isolate.
func (t *Task) setEndpoints(out map[int]guard.EndpointPolicy, n *network, parts map[string]*part) (isolated []api.Isolation) {
	known := map[types.NamespacedName]bool{{}: true} // without a pod, no policy applies
	for _, p := range n.input.Pods {
		_, hasNamespace := n.input.Namespaces[p.Name.Namespace] // ClusterNetworkPolicies select by its labels
		// A pod in the host's network replaces one whose container still runs here.
		known[p.Name] = !p.HostNetwork && (hasNamespace || len(n.input.ClusterPolicies) == 0)
	}
	for pod, endpoints := range n.pods {
		if !known[pod] && n.input.HasPolicies() {
			continue // its labels are not known; the last policies apply
		}
		from := parts[pod.Namespace]
		if from == nil {
			from = parts[""]
		}
		p, by := from.Endpoints[pod], from.Isolating[pod]
		if from.denied {
			p.Policy = 0 // it has no rules
		}
		for _, e := range endpoints {
			if e.index == 0 {
				continue
			}
			out[e.index] = guard.EndpointPolicy{Network: networkNumber(from.input.Network), Policy: p.Policy, Ingress: p.Ingress, Egress: p.Egress}
			if p.Ingress || p.Egress {
				isolated = append(isolated, api.Isolation{Network: n.name, Container: e.ContainerID, IfName: e.IfName, Ingress: by.Ingress, Egress: by.Egress})
			}
		}
	}
	return isolated
}

// releaseNumbers releases those of parts that the tables no longer have.
func (t *Task) releaseNumbers() {
	for key, used := range t.compiled {
		if !used {
			t.compiler.Compile(policy.Input{Network: key})
			delete(t.compiled, key)
		}
	}
}

// networkNumber is the same after a restart of the agent, so that the maps remain as they are.
func networkNumber(key string) uint32 {
	h := fnv.New32a()
	_, _ = h.Write([]byte(key))
	return h.Sum32()
}
