package policy

import (
	"cmp"
	"slices"

	"github.com/underlay-cni/underlay/pkg/guard"
)

// maxMatches is how many combinations of a grant and an identity the compiler looks at for a pod. Far fewer rules may result,
// so maxRules alone does not limit the time.
const maxMatches = 32 * maxRules

// tier says whose policy has a grant.
type tier uint8

const (
	namespaceTier tier = iota // of NetworkPolicies
	adminTier
	baselineTier
)

// action is what a grant does with a flow. Those of NetworkPolicies accept.
type action uint8

const (
	accept action = iota
	deny
	pass
)

// ruleList has all that decides about the flows of a pod.
type ruleList struct {
	// grants have no names of ports. Within a tier, the first one that matches decides.
	grants []grant
	// openIngress and openEgress: ClusterNetworkPolicies have grants for the direction, and no NetworkPolicy isolates it.
	openIngress, openEgress bool
}

// match is a grant that applies to an identity.
type match struct {
	port port
	// rank is the position in ruleList.grants, from 1.
	rank   int
	tier   tier
	action action
	// forAll: it applies to all addresses.
	forAll bool
}

// firstMatches has the first match of each tier; the zero value where there is none.
type firstMatches [baselineTier + 1]match

func (f *firstMatches) add(m match) {
	if first := &f[m.tier]; first.rank == 0 || m.rank < first.rank {
		*first = m
	}
}

// allows is the order of the tiers. open is as in ruleList.
func (f *firstMatches) allows(open bool) bool {
	switch admin := f[adminTier]; {
	case admin.rank != 0 && admin.action != pass:
		return admin.action == accept
	case !open:
		return f[namespaceTier].rank != 0
	}
	return f[baselineTier].action != deny
}

// rules returns those of the list, without their Policy. holders are the identities of each peer. ok is false if they are
// too many.
func (l ruleList) rules(holders [][]holder) (rules []guard.Rule, ok bool) {
	matches := 0
	for egress, open := range map[bool]bool{false: l.openIngress, true: l.openEgress} {
		var forAll []match
		byIdentity := make(map[uint32][]match)
		for i, g := range l.grants {
			if g.egress != egress {
				continue
			}
			m := match{port: g.port, rank: i + 1, tier: g.tier, action: g.action, forAll: g.peer == nil}
			if m.forAll {
				forAll = append(forAll, m)
				continue
			}
			if matches += len(holders[g.peer.index]); matches > maxMatches {
				return nil, false
			}
			for _, h := range holders[g.peer.index] {
				if h.port != 0 {
					m.port.number, m.port.bits = h.port, 16
				}
				byIdentity[h.identity] = append(byIdentity[h.identity], m)
			}
		}
		ofCluster := func(m match) bool { return m.tier != namespaceTier }
		rules = append(rules, resolve(guard.Rule{Egress: egress}, forAll, open)...)
		tiered := slices.ContainsFunc(forAll, ofCluster)
		for identity, own := range byIdentity {
			// NetworkPolicies alone only add to what all addresses may do.
			if tiered || slices.ContainsFunc(own, ofCluster) {
				matches, own = matches+len(forAll), append(own, forAll...)
			}
			rules = append(rules, resolve(guard.Rule{Identity: identity, Egress: egress}, own, open)...)
			if matches > maxMatches || len(rules) > maxRules {
				return nil, false
			}
		}
	}
	return rules, len(rules) <= maxRules
}

// resolve returns the rules of an identity and a direction, which are those of template. It sorts the matches.
//
// Prefixes of ports form a tree, with all protocols at its root. resolve walks it from there, and makes a rule wherever the
// verdict differs from what the program would find without one: the rule of a shorter prefix, else that of identity 0.
func resolve(template guard.Rule, matches []match, open bool) (rules []guard.Rule) {
	slices.SortFunc(matches, func(a, b match) int { return a.port.compare(b.port) })
	type node struct {
		port        port
		own, forAll firstMatches
		// ruled: this or a shorter prefix has a rule, and allowed is the verdict of the longest.
		ruled, allowed bool
	}
	var path []node
	allowsSome := false
	for next := (node{}); ; {
		for ; len(matches) > 0 && matches[0].port == next.port; matches = matches[1:] {
			if next.own.add(matches[0]); matches[0].forAll {
				next.forAll.add(matches[0])
			}
		}
		found := next.allowed
		if !next.ruled {
			found = template.Identity != 0 && next.forAll.allows(open)
		}
		allowed := next.own.allows(open)
		if allowsSome = allowsSome || allowed; allowed != found {
			next.ruled, next.allowed = true, allowed
			r := template
			r.Protocol, r.Port, r.PortBits, r.Deny = next.port.protocol, next.port.number, next.port.bits, !allowed
			rules = append(rules, r)
		}
		if len(matches) == 0 {
			break
		}
		for path = append(path, next); !path[len(path)-1].port.contains(matches[0].port); {
			path = path[:len(path)-1]
		}
		next = path[len(path)-1]
		next.port = matches[0].port
	}
	if !allowsSome && len(rules) > 0 { // one rule does the same, and also stops fragments without ports
		template.Deny = true
		return []guard.Rule{template}
	}
	return rules
}

// compare sorts a prefix before those that it contains.
func (p port) compare(other port) int {
	return cmp.Or(cmp.Compare(p.protocol, other.protocol), cmp.Compare(p.number, other.number), cmp.Compare(p.bits, other.bits))
}

func (p port) contains(other port) bool {
	return p.protocol == 0 || p.protocol == other.protocol && p.bits <= other.bits && (p.number^other.number)>>(16-p.bits) == 0
}
