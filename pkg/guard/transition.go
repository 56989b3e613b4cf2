package guard

import "maps"

// temporary are the entries of a transition.
type temporary struct {
	rules map[bpfRuleKey]uint32
	// identities has the one that the prefixes of each change get first.
	identities map[identityChange]bpfIdentity
}

// changesPolicy reports whether an endpoint leaves the policy that it has.
func (e bpfEndpoint) changesPolicy(want EndpointPolicy) bool {
	return e.Policy != 0 && (want.Policy != e.Policy || want.Network != e.Network)
}

// leftPolicies returns those that endpoints leave. Without any, there is no transition.
func leftPolicies(endpoints map[uint32]bpfEndpoint, want map[int]EndpointPolicy) map[uint32]bool {
	left := make(map[uint32]bool)
	for index, e := range endpoints {
		if w, known := want[int(index)]; known && e.changesPolicy(w) {
			left[e.Policy] = true
		}
	}
	return left
}

// transition returns the entries with which endpoints can change their policies while identities change; none if no endpoint does.
//
// A policy has rules only for the identities of the tables in which it is, and one write cannot change both an endpoint and its peers.
// So each prefix that changes first gets a temporary identity, which stands for the pair of its old and its new one. For that, the old
// policy of an endpoint has the rules of the old identity, and its new policy those of the new identity.
func transition(from, to tables, changes identityChanges, endpoints map[uint32]bpfEndpoint, want map[int]EndpointPolicy) temporary {
	// Policies that endpoints have, leave and get.
	used, left, next := make(map[uint32]bool), leftPolicies(endpoints, want), make(map[uint32]bool)
	networks := make(map[uint32]bool)
	for index, e := range endpoints {
		w, known := want[int(index)]
		if used[e.Policy], networks[e.Network] = true, true; !known {
			continue
		}
		if networks[w.Network] = true; w.Policy != e.Policy {
			next[w.Policy] = true
		}
	}
	if len(left) == 0 || len(changes) == 0 {
		return temporary{}
	}
	out, pairs := temporary{identities: make(map[identityChange]bpfIdentity)}, newPairs(from, to, changes)
	for change := range changes {
		if !networks[change.network] {
			continue
		}
		a, b := change.before, change.after
		if a.Index != 0 && a.Index != b.Index { // that container no longer has the address
			a.Number = a.Unselected
		}
		if a.Index == 0 {
			a.Unselected = a.Number
		}
		if b.Number = pairs.of(a.Number, b.Number); b.Index != 0 {
			b.Unselected = pairs.of(a.Unselected, b.Unselected)
		}
		out.identities[change] = b
	}
	oldRules, newRules, rules := from.byIdentity(), to.byIdentity(), make(map[Rule]struct{})
	maps.Copy(used, next)
	for pair, identity := range pairs.numbers {
		for policy := range used {
			own := oldRules[[2]uint32{policy, pair[0]}]
			if after := newRules[[2]uint32{policy, pair[1]}]; next[policy] && (!left[policy] || maps.Equal(own, after)) {
				own = after
			} else if next[policy] { // one endpoint needs the old verdict, and another the new one
				own = map[Rule]struct{}{{Deny: true}: {}, {Deny: true, Egress: true}: {}}
			}
			for r := range own {
				r.Policy, r.Identity = policy, identity
				rules[r] = struct{}{}
			}
		}
	}
	out.rules = Policies{Rules: rules}.entries().rules
	return out
}

// pairs gives pairs of an old and a new identity numbers that no table has.
type pairs struct {
	numbers map[[2]uint32]uint32
	taken   map[uint32]bool
	last    uint32
}

func newPairs(from, to tables, changes identityChanges) *pairs {
	p := &pairs{numbers: make(map[[2]uint32]uint32), taken: make(map[uint32]bool)}
	take := func(identity bpfIdentity) { p.taken[identity.Number], p.taken[identity.Unselected] = true, true }
	for _, rules := range []map[bpfRuleKey]uint32{from.rules, to.rules} {
		for k := range rules {
			p.taken[k.Identity] = true
		}
	}
	for change := range changes {
		take(change.before)
	}
	for _, identity := range to.identities {
		take(identity)
	}
	for _, hosts := range to.hosts {
		for number := range hosts.Numbers() {
			p.taken[number] = true
		}
	}
	return p
}

func (p *pairs) of(before, after uint32) uint32 {
	if before == after {
		return before
	}
	pair := [2]uint32{before, after}
	if p.numbers[pair] == 0 {
		for p.last++; p.taken[p.last]; {
			p.last++
		}
		p.numbers[pair] = p.last
	}
	return p.numbers[pair]
}

// byIdentity returns the rules by their policy and identity, without these two. It leaves out those for all addresses.
func (t tables) byIdentity() map[[2]uint32]map[Rule]struct{} {
	out := make(map[[2]uint32]map[Rule]struct{})
	for k, verdict := range t.rules {
		r, ok := k.rule(verdict)
		if !ok || r.Identity == 0 {
			continue
		}
		key := [2]uint32{r.Policy, r.Identity}
		if out[key] == nil {
			out[key] = make(map[Rule]struct{})
		}
		r.Policy, r.Identity = 0, 0
		out[key][r] = struct{}{}
	}
	return out
}
