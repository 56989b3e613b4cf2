package policy

import (
	"cmp"
	"encoding/binary"
	"maps"
	"net/netip"
	"slices"

	corev1 "k8s.io/api/core/v1"

	"github.com/underlay-cni/underlay/pkg/guard"
)

// Service is a Service of Kubernetes with cluster IPs.
type Service struct {
	// Addresses are the cluster IPs. No other Service has them.
	Addresses []netip.Addr
	Ports     []ServicePort
}

// ServicePort is a port of a Service.
type ServicePort struct {
	Protocol corev1.Protocol
	Port     uint16
	// Endpoints are all to which kube-proxy may send a connection, of both address families.
	Endpoints []netip.AddrPort
}

// hasAny reports whether the Service or one of its endpoints has one of some addresses.
func (s Service) hasAny(addrs map[netip.Addr]bool) bool {
	return slices.ContainsFunc(s.Addresses, func(a netip.Addr) bool { return addrs[a.Unmap()] }) ||
		slices.ContainsFunc(s.Ports, func(p ServicePort) bool {
			return slices.ContainsFunc(p.Endpoints, func(e netip.AddrPort) bool { return addrs[e.Addr().Unmap()] })
		})
}

// target is a destination of connections.
type target struct {
	identity uint32
	protocol uint8
	port     uint16
}

func (t target) matches(r guard.Rule) bool {
	return r.Egress && r.Contains(guard.Rule{Protocol: t.protocol, Port: t.port, PortBits: 16})
}

// lookup finds identities and rules in the tables without Services.
type lookup struct {
	identities map[netip.Prefix]uint32
	prefixes   prefixSet
	remote     *Remote
	rules      map[uint32][]guard.Rule // by identity
	allowing   map[target][]uint32     // results of policies
}

func newLookup(out *Output) *lookup {
	l := &lookup{identities: out.Identities, prefixes: newPrefixSet(maps.Keys(out.Identities)), remote: out.Remote,
		rules: make(map[uint32][]guard.Rule), allowing: make(map[target][]uint32)}
	for r := range out.Rules {
		l.rules[r.Identity] = append(l.rules[r.Identity], r)
	}
	return l
}

func (l *lookup) identity(addr netip.Addr) uint32 {
	if identity := l.remote.Identity(addr); identity != 0 {
		return identity
	}
	return l.identities[l.prefixes.longest(hostPrefix(addr))]
}

// policies returns those that allow egress to a target, sorted.
func (l *lookup) policies(t target) []uint32 {
	found, ok := l.allowing[t]
	if ok {
		return found
	}
	deciding := make(map[uint32]guard.Rule) // by policy
	for _, r := range slices.Concat(l.rules[0], l.rulesOf(t.identity)) {
		if other, ok := deciding[r.Policy]; t.matches(r) && (!ok || other.Identity != r.Identity || other.Contains(r)) {
			deciding[r.Policy] = r
		}
	}
	for policy, r := range deciding {
		if !r.Deny {
			found = append(found, policy)
		}
	}
	slices.Sort(found)
	l.allowing[t] = found
	return found
}

// targets returns those of a port's endpoints in the family of addr, sorted and without duplicates.
func (l *lookup) targets(p ServicePort, addr netip.Addr) (targets []target) {
	for _, e := range p.Endpoints {
		if e.Addr().Is4() == addr.Is4() {
			targets = append(targets, target{l.identity(e.Addr()), protocols[p.Protocol], e.Port()})
		}
	}
	slices.SortFunc(targets, func(a, b target) int { return cmp.Or(cmp.Compare(a.identity, b.identity), cmp.Compare(a.port, b.port)) })
	return slices.Compact(targets)
}

// addServices adds the rules for the addresses of Services about which a policy decides otherwise than about other addresses of their
// prefixes, and returns the identities of these addresses.
func (out *Output) addServices(services []Service, numbers *numbers, sizes map[uint32]int) map[netip.Prefix]uint32 {
	if len(services) == 0 || !out.hasEgressRules() {
		return nil
	}
	l := newLookup(out)
	added, done := make(map[netip.Prefix]uint32), make(map[uint32]bool)
	for _, s := range services {
		for _, addr := range s.Addresses {
			parent := l.identity(addr)
			rules, key := l.service(s, addr, parent)
			if len(rules) == 0 {
				continue
			}
			identity := numbers.of(digestOfService(numbers.network, key))
			if added[hostPrefix(addr)] = identity; done[identity] {
				continue
			}
			done[identity] = true
			for _, r := range slices.Concat(rules, l.rulesOf(parent)) {
				r.Identity = identity
				opposite := r
				opposite.Deny = !r.Deny
				if _, replaced := out.Rules[opposite]; !replaced {
					out.addRule(r, sizes)
				}
			}
		}
	}
	return added
}

func (out *Output) hasEgressRules() bool {
	for r := range out.Rules {
		if r.Egress {
			return true
		}
	}
	return false
}

// rulesOf returns the rules for an identity alone.
func (l *lookup) rulesOf(identity uint32) []guard.Rule {
	if identity == 0 {
		return nil // they match all addresses
	}
	return l.rules[identity]
}

// service returns the rules for an address of a Service, which go before those of the identity that the address has without the Service. The key
// has all on which they depend, but for the policies.
func (l *lookup) service(s Service, addr netip.Addr, parent uint32) (rules []guard.Rule, key []byte) {
	key = binary.BigEndian.AppendUint32(nil, parent)
	for _, p := range s.Ports {
		targets := l.targets(p, addr)
		if len(targets) == 0 {
			continue
		}
		protocol := protocols[p.Protocol]
		key = binary.BigEndian.AppendUint16(append(key, protocol), p.Port)
		key = binary.BigEndian.AppendUint32(key, uint32(len(targets)))
		for _, t := range targets {
			key = binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint32(key, t.identity), t.port)
		}
		known := l.policies(target{parent, protocol, p.Port})
		for _, policy := range slices.Concat(known, l.policies(targets[0])) {
			denied := slices.ContainsFunc(targets, func(t target) bool { return !contains(l.policies(t), policy) })
			if denied == contains(known, policy) {
				rules = append(rules, guard.Rule{Policy: policy, Egress: true, Protocol: protocol, Port: p.Port, PortBits: 16, Deny: denied})
			}
		}
	}
	return rules, key
}

func contains(sorted []uint32, n uint32) bool {
	_, ok := slices.BinarySearch(sorted, n)
	return ok
}
