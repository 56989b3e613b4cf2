package guard

import (
	"cmp"
	"errors"
	"maps"
	"net"
	"net/netip"
	"slices"
)

// State is what the programs know of an endpoint.
type State struct {
	// Index is that of the host end, Parent that of the interface to the network; 0 if the host routes to the container.
	Index, Parent int
	// Mode is one of the Mode constants.
	Mode      string
	MAC       net.HardwareAddr
	Addresses []netip.Addr
	// Allowed are further addresses that the container may use.
	Allowed []netip.Prefix
	// AllowedMACs, EtherTypes and HostAccess are as in Endpoint.
	AllowedMACs []MACRange
	EtherTypes  []uint16
	HostAccess  bool
	// Machine: it is the port of a virtual machine. Passive: the machine runs on another host. Migrating is as SetMigrating has set it.
	Machine, Passive, Migrating bool
	// Groups are the multicast groups that it has joined. AllGroups: it gets the others, too.
	Groups    []netip.Addr
	AllGroups bool
	// Ingress and Egress: only what Rules allow passes. AwaitsPolicy: the agent has not written them yet.
	Ingress, Egress, AwaitsPolicy bool
	Rules                         []AppliedRule
	// Flows is how many it has; 0 without policies.
	Flows int
	// Drops are its dropped packets.
	Drops []Drop
}

// AppliedRule is a rule with the addresses that it matches; none means all.
type AppliedRule struct {
	Rule
	Peers []netip.Prefix
	// Except are the parts of Peers that it does not match.
	Except []netip.Prefix
}

// State returns the state of an endpoint by the index of its host end. ok is false if there is none.
func (g *Guard) State(index int) (s State, ok bool, err error) {
	key := uint32(index)
	e, ok, err := lookup[bpfEndpoint](g.maps.Endpoints, key)
	if !ok {
		return s, false, err
	}
	s = State{Index: index, Parent: int(e.Parent), Mode: e.mode(), MAC: e.Mac[:], Addresses: e.addresses(),
		Ingress: e.Flags&bpfFlagINGRESS_POLICY != 0, Egress: e.Flags&bpfFlagEGRESS_POLICY != 0, AwaitsPolicy: e.Flags&bpfFlagAWAITS_POLICY != 0}
	s.HostAccess = e.Flags&bpfFlagHOST_ACCESS != 0
	for _, t := range e.EtherTypes {
		if t != 0 {
			s.EtherTypes = append(s.EtherTypes, swap(t))
		}
	}
	var errs [7]error
	s.Machine, s.Migrating = e.Flags&bpfFlagMACHINE != 0, e.Flags&bpfFlagMIGRATING != 0
	_, s.Passive, errs[6] = lookup[bpfPassive](g.maps.PassivePorts, key)
	s.AllowedMACs, errs[5] = g.allowedMACs(key)
	for reason := range bpfReasonREASONS {
		if n, ok, _ := lookup[uint64](g.maps.Drops, bpfDropKey{Index: key, Reason: reason}); ok {
			s.Drops = append(s.Drops, Drop{Index: index, Reason: reasons[reason], Count: n})
		}
	}
	s.Allowed, errs[0] = g.allowed(key)
	s.Groups, errs[1] = g.groups(key)
	s.Flows, errs[2] = g.flowsOf(key)
	var activity bpfActivity
	activity, _, errs[3] = lookup[bpfActivity](g.maps.Activities, key)
	s.AllGroups = activity.AllGroups || e.Flags&(bpfFlagIPV4ROUTER|bpfFlagIPV6ROUTER|bpfFlagHAS_MACS) != 0
	if s.Ingress || s.Egress {
		s.Rules, errs[4] = g.appliedRules(e)
	}
	err = errors.Join(errs[:]...)
	return s, err == nil, err
}

func (e bpfEndpoint) mode() string {
	switch {
	case e.Flags&bpfFlagPRIVATE != 0:
		return ModePrivate
	case e.Flags&bpfFlagVEPA != 0:
		return ModeVEPA
	}
	return ModeBridge
}

// Addresses returns those of an endpoint by the index of its host end; nil if there is none.
func (g *Guard) Addresses(index int) ([]netip.Addr, error) {
	e, _, err := lookup[bpfEndpoint](g.maps.Endpoints, uint32(index))
	return e.addresses(), err
}

func (e bpfEndpoint) addresses() (out []netip.Addr) {
	for _, a := range e.Addresses {
		if a != (bpfAddress{}) {
			out = append(out, a.addr())
		}
	}
	return out
}

// allowed returns the further addresses of an endpoint, sorted.
func (g *Guard) allowed(index uint32) (out []netip.Prefix, err error) {
	all, err := entries[bpfPrefixKey, uint32](g.maps.SourcePrefixes)
	for k := range all {
		if k.Scope == index {
			out = append(out, k.prefix())
		}
	}
	slices.SortFunc(out, netip.Prefix.Compare)
	return out, err
}

func (g *Guard) allowedMACs(index uint32) (out []MACRange, err error) {
	all, err := entries[bpfPrefixKey, uint32](g.maps.SourceMacs)
	for k := range all {
		if k.Scope == index {
			out = append(out, MACRange{[6]byte(k.Address.Bytes[:]), int(k.Prefixlen) - scopeBits})
		}
	}
	slices.SortFunc(out, func(a, b MACRange) int { return slices.Compare(a.MAC[:], b.MAC[:]) })
	return out, err
}

// ReachesHost reports whether the host gets a packet to an address that a container sends to the host's MAC.
func (g *Guard) ReachesHost(s State, addr netip.Addr) (bool, error) {
	kind, ok, err := lookup[bpfHostPrefix](g.maps.HostPrefixes, prefixKey(uint32(s.Parent), hostPrefix(addr)))
	return s.Parent == 0 || s.HostAccess || ok && (kind == bpfHostPrefixHOST_ADDRESS || s.Mode == ModeBridge), err
}

// IsAllowedOn reports whether an address is among the further ones of some container on a parent.
func (g *Guard) IsAllowedOn(parent int, addr netip.Addr) (bool, error) {
	_, ok, err := lookup[uint32](g.maps.SourcePrefixes, prefixKey(uint32(parent), hostPrefix(addr)))
	return ok, err
}

// groups returns the multicast groups of an endpoint, sorted.
func (g *Guard) groups(index uint32) (out []netip.Addr, err error) {
	all, err := entries[bpfMembership, bool](g.maps.Memberships)
	for k := range all {
		if k.Index == index {
			out = append(out, k.Group.addr())
		}
	}
	slices.SortFunc(out, netip.Addr.Compare)
	return slices.Compact(out), err
}

// RulesFor returns the rules of an endpoint that decide about flows with an address. Of those that match a flow, the one with the fewest
// ports decides.
func (g *Guard) RulesFor(index int, remote netip.Addr) ([]Rule, error) {
	e, _, err1 := lookup[bpfEndpoint](g.maps.Endpoints, uint32(index))
	// The kernel finds the longest prefix, as for the programs.
	identity, _, err2 := lookup[bpfIdentity](g.maps.Identities, prefixKey(e.Network, hostPrefix(remote)))
	number := g.numberOf(identity)
	rules, err3 := g.rules(func(r Rule) bool { return r.Policy == e.Policy && (r.Identity == 0 || r.Identity == number) })
	own := slices.DeleteFunc(slices.Clone(rules), func(r Rule) bool { return r.Identity == 0 })
	rules = slices.DeleteFunc(rules, func(r Rule) bool {
		return r.Identity == 0 && slices.ContainsFunc(own, func(o Rule) bool { return o.Egress == r.Egress && o.Contains(r) })
	})
	return rules, errors.Join(err1, err2, err3)
}

// numberOf returns the number that applies: the owner of the address may be gone.
func (g *Guard) numberOf(identity bpfIdentity) uint32 {
	if identity.Index == 0 {
		return identity.Number
	}
	if _, ok, _ := lookup[bpfEndpoint](g.maps.Endpoints, identity.Index); !ok {
		return identity.Unselected
	}
	return identity.Number
}

// rules returns the rules that match, sorted.
func (g *Guard) rules(match func(Rule) bool) (out []Rule, err error) {
	all, err := entries[bpfRuleKey, uint32](g.maps.Rules)
	for k, verdict := range all {
		if r, ok := k.rule(verdict); ok && match(r) {
			out = append(out, r)
		}
	}
	slices.SortFunc(out, func(a, b Rule) int {
		return cmp.Or(cmp.Compare(a.Identity, b.Identity), cmp.Compare(a.Protocol, b.Protocol), cmp.Compare(a.Port, b.Port),
			cmp.Compare(a.PortBits, b.PortBits), cmp.Compare(a.key().Direction, b.key().Direction))
	})
	return out, err
}

// appliedRules returns the rules of an endpoint.
func (g *Guard) appliedRules(e bpfEndpoint) (out []AppliedRule, err error) {
	rules, err1 := g.rules(func(r Rule) bool { return r.Policy == e.Policy })
	identities, err2 := entries[bpfPrefixKey, bpfIdentity](g.maps.Identities)
	numbers := make(map[netip.Prefix]uint32)
	for k, identity := range identities {
		if k.Scope == e.Network {
			numbers[k.prefix()] = g.numberOf(identity)
		}
	}
	// inside has the prefixes whose next shorter prefix has an identity.
	peers, inside := make(map[uint32][]netip.Prefix), make(map[uint32][]netip.Prefix)
	var around []netip.Prefix
	for _, p := range slices.SortedFunc(maps.Keys(numbers), netip.Prefix.Compare) {
		peers[numbers[p]] = append(peers[numbers[p]], p)
		around = slices.DeleteFunc(around, func(outer netip.Prefix) bool { return !outer.Contains(p.Addr()) })
		if len(around) > 0 {
			outer := numbers[around[len(around)-1]]
			inside[outer] = append(inside[outer], p)
		}
		around = append(around, p)
	}
	exists := make(map[Rule]bool, len(rules))
	for _, r := range rules {
		exists[r] = true
	}
	for _, r := range rules {
		if r.Identity == 0 {
			out = append(out, AppliedRule{Rule: r})
			continue
		}
		applied := AppliedRule{Rule: r, Peers: peers[r.Identity]}
		for _, p := range inside[r.Identity] {
			if r.Identity = numbers[p]; !exists[r] {
				applied.Except = append(applied.Except, p)
			}
		}
		if len(applied.Peers) > 0 {
			out = append(out, applied)
		}
	}
	return out, errors.Join(err1, err2)
}
