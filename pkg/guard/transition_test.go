package guard

import (
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
)

// allowsAll is the lookup of the programs, for rules about all ports. It returns the verdict for a host prefix.
func (t tables) allowsAll(policy uint32, host bpfPrefixKey) bool {
	var longest netip.Prefix
	var identity uint32
	for k, found := range t.identities {
		if p := k.prefix(); p.Overlaps(host.prefix()) && p.Bits() > longest.Bits() {
			longest, identity = p, found.Number
		}
	}
	verdict, ok := t.rules[Rule{Policy: policy, Identity: identity}.key()]
	if !ok {
		verdict = t.rules[Rule{Policy: policy}.key()]
	}
	return verdict == uint32(bpfVerdictALLOW)
}

// TestTransition: after each write of an identity, in any order, an endpoint has exactly the verdicts of its old policy, and
// after the change of the endpoint those of the new one. Where one endpoint leaves the policy that another gets, it may refuse more.
func TestTransition(t *testing.T) {
	nested := prefixes("0.0.0.0/0", "10.0.0.0/8", "10.1.0.0/16", "10.1.0.1/32", "10.1.0.2/32", "10.2.0.1/32")
	hosts := prefixes("192.0.2.1/32", "10.0.0.1/32", "10.1.0.1/32", "10.1.0.2/32", "10.1.0.3/32", "10.2.0.1/32")
	random := rand.New(rand.NewPCG(1, 1))
	for round := range 2000 {
		// Policy 1 ends, 2 stays, and 3 begins. So do the identities 1 and 2, 3 and 4, 5 and 6.
		verdicts := random.Uint64()
		generate := func(policy, identity uint32) tables {
			p := Policies{Identities: make(map[NetworkPrefix]uint32), Rules: make(map[Rule]struct{})}
			identities := []uint32{0, identity, identity + 1, identity + 2, identity + 3}
			for _, prefix := range nested {
				if random.IntN(3) > 0 {
					p.Identities[NetworkPrefix{Prefix: prefix}] = identities[random.IntN(len(identities))]
				}
			}
			for _, policy := range []uint32{policy, policy + 1} {
				for _, identity := range identities {
					if kind := verdicts >> (2 * (8*policy + identity)) % 4; kind > 0 {
						p.Rules[Rule{Policy: policy, Identity: identity, Deny: kind == 1}] = struct{}{}
					}
				}
			}
			return p.entries()
		}
		from, to := generate(1, 1), generate(2, 3)
		moves := [][][2]uint32{{{1, 3}}, {{1, 2}}, {{2, 3}}, {{1, 2}, {2, 3}}}[round%4]
		endpoints, want := make(map[uint32]bpfEndpoint), make(map[int]EndpointPolicy)
		for i, m := range moves {
			endpoints[uint32(i)], want[i] = bpfEndpoint{Policy: m[0]}, EndpointPolicy{Policy: m[1]}
		}
		var changed []bpfPrefixKey
		changes, changeOf := make(identityChanges), make(map[bpfPrefixKey]identityChange)
		for _, i := range random.Perm(len(nested)) {
			k := prefixKey(0, nested[i])
			a, had := from.identities[k]
			if b, has := to.identities[k]; a != b || had != has {
				changed, changeOf[k] = append(changed, k), identityChange{before: from.longestMatch()(k), after: to.longestMatch()(k), deleted: !has}
				changes[changeOf[k]] = append(changes[changeOf[k]], k)
			}
		}
		between := transition(from, to, changes, endpoints, want)
		now := tables{rules: maps.Clone(from.rules), identities: maps.Clone(from.identities)}
		maps.Copy(now.rules, to.rules)
		maps.Copy(now.rules, between.rules)
		check := func(side int) {
			for _, m := range moves {
				for _, host := range hosts {
					k := prefixKey(0, host)
					got, want := now.allowsAll(m[side], k), []tables{from, to}[side].allowsAll(m[side], k)
					if got != want && (got || len(moves) == 1 || m[side] != 2) {
						t.Fatalf("round %d: policy %d allows %s: %t, want %t", round, m[side], host, got, want)
					}
				}
			}
		}
		for _, k := range changed {
			now.identities[k] = between.identities[changeOf[k]]
			check(0)
		}
		check(1)
		slices.Reverse(changed)
		for _, k := range changed {
			if identity, stays := to.identities[k]; stays {
				now.identities[k] = identity
				check(1)
			}
		}
		for _, k := range changed {
			if _, stays := to.identities[k]; !stays {
				delete(now.identities, k)
				check(1)
			}
		}
	}
}
