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
	"k8s.io/apimachinery/pkg/util/validation/field"

	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/guard"
)

// manyPeers: if not all policies fit into one part, a namespace whose policies have more peers than this gets a part of its own.
const manyPeers = 200

// part has the policies of a network that are compiled together: those of one namespace, or of all that have no part of their own.
type part struct {
	policy.Output
	input policy.Input
	// denied: there is no room for the rules.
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
	for _, p := range in.Policies {
		to := shared
		if count[p.Namespace] > peers {
			if to = parts[p.Namespace]; to == nil {
				to = &part{input: in}
				to.input.Network, to.input.Policies, to.input.Invalid = in.Network+"/"+p.Namespace, nil, nil
				parts[p.Namespace] = to
			}
		}
		to.input.Policies = append(to.input.Policies, p)
	}
	return parts
}

// compiled are the policies of all networks.
type compiled struct {
	parts   map[string]map[string]*part // by network and namespace; see split
	invalid []*policy.PolicyError
	// tooLarge: a pod has no rules, because it would need too many.
	tooLarge bool
	// denied are the parts for which there is no room.
	denied []*part
}

// compileParts compiles the policies.
func (t *Task) compileParts(networks map[string]*network, peers int) (c compiled) {
	c.parts = make(map[string]map[string]*part)
	for key, n := range networks {
		n.input.Network = key
		c.parts[key] = split(n.input, peers)
		for _, p := range c.parts[key] {
			var errs []*policy.PolicyError
			p.Output, errs = t.compiler.Compile(p.input)
			t.compiled[p.input.Network] = false
			c.invalid, c.tooLarge = append(c.invalid, errs...), c.tooLarge || p.TooLarge
		}
	}
	c.denied = deny(c.parts)
	for _, p := range c.denied {
		for _, from := range p.input.Policies {
			c.invalid = append(c.invalid, tooLarge(from))
		}
	}
	return c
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
		if i == 0 || len(c.invalid) < len(best.invalid) {
			best = c
		}
		if !c.tooLarge && len(c.denied) == 0 {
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

// deny removes the rules of the largest parts until the tables have room for the others.
func deny(networks map[string]map[string]*part) (denied []*part) {
	for {
		var all []*part
		identities, rules := 0, 0
		for _, parts := range networks {
			for _, p := range parts {
				identities, rules = identities+len(p.Identities), rules+len(p.Rules)
				all = append(all, p)
			}
		}
		if identities <= guard.MaxIdentities && rules <= guard.MaxRules {
			return denied
		}
		size := func(p *part) int { return len(p.Identities) }
		if rules > guard.MaxRules {
			size = func(p *part) int { return len(p.Rules) }
		}
		largest := slices.MaxFunc(all, func(a, b *part) int {
			return cmp.Or(cmp.Compare(size(a), size(b)), cmp.Compare(a.input.Network, b.input.Network)) // the same at each sync
		})
		largest.denied, largest.Identities, largest.Unselected, largest.Rules = true, nil, nil, nil
		denied = append(denied, largest)
	}
}

// compile returns the tables of package guard, the interfaces that policies isolate, and the policies without effect. If the tables have no room
// for all policies, those of the namespaces that need the most allow nothing.
func (t *Task) compile(networks map[string]*network) (guard.Policies, []api.Isolation, findings) {
	all := t.compileAll(networks)
	for _, e := range all.invalid {
		t.source.Warn(e)
	}
	out := guard.Policies{Identities: make(map[guard.NetworkPrefix]uint32), Rules: make(map[guard.Rule]struct{}), Endpoints: make(map[int]guard.EndpointPolicy)}
	out.Owners = make(map[guard.NetworkPrefix]guard.Owner)
	isolated, found := []api.Isolation{}, findings{invalid: all.invalid}
	for _, key := range slices.Sorted(maps.Keys(networks)) {
		for _, p := range all.parts[key] {
			number := networkNumber(p.input.Network)
			for prefix, identity := range p.Identities {
				out.Identities[guard.NetworkPrefix{Network: number, Prefix: prefix}] = identity
			}
			maps.Copy(out.Rules, p.Rules)
			t.setOwners(out.Owners, networks[key], p)
			found.addUnguarded(networks[key], p.Isolating)
		}
		isolated = append(isolated, t.setEndpoints(out.Endpoints, networks[key], all.parts[key])...)
	}
	t.owners = out.Owners
	slices.SortFunc(isolated, func(a, b api.Isolation) int {
		return cmp.Or(cmp.Compare(a.Network, b.Network), cmp.Compare(a.Container, b.Container), cmp.Compare(a.IfName, b.IfName))
	})
	return out, isolated, found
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

func tooLarge(p *networkingv1.NetworkPolicy) *policy.PolicyError {
	return &policy.PolicyError{Policy: p, Fields: field.ErrorList{field.Invalid(field.NewPath("spec"), field.OmitValueType{},
		fmt.Sprintf("the policies of namespace %s need the most rules on this node, which has no room for all; use fewer ports, selectors or ipBlocks", p.Namespace))}}
}

// setEndpoints adds the endpoints of a network, and returns those that policies isolate.
func (t *Task) setEndpoints(out map[int]guard.EndpointPolicy, n *network, parts map[string]*part) (isolated []api.Isolation) {
	known := map[types.NamespacedName]bool{{}: true} // without a pod, no policy applies
	for _, p := range n.input.Pods {
		known[p.Name] = p.Local && !p.HostNetwork // else it replaces a pod whose container still runs here
	}
	for pod, endpoints := range n.pods {
		if !known[pod] && len(n.input.Policies) > 0 {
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
