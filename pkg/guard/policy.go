package guard

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cilium/ebpf"

	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// Policies are the rules of all endpoints. Package policy of the agent compiles them, and explains identities.
type Policies struct {
	// Identities of addresses, by network.
	Identities map[NetworkPrefix]uint32
	// Hosts has further identities, by network. Where both have an address, Identities decides.
	Hosts map[uint32]Hosts
	// Owners are the containers of this host that have addresses in Identities.
	Owners map[NetworkPrefix]Owner
	Rules  map[Rule]struct{}
	// Endpoints by the index of the host end, also those without policies.
	Endpoints map[int]EndpointPolicy
	// Services have the addresses that the host may translate, beside its own; at most 65,536. On a parent with ipvlan links, which get
	// frames to the host's MAC, the host gets a packet that no rule allows only if it is for one of these.
	Services []netip.Prefix
	// ClusterIPs are the part of Services that every node translates. An isolated container reaches them through its own host only.
	ClusterIPs []netip.Prefix
	// Seed: the first policy of a running container applies only after Guard.Seed has read its connections. Without Seed, it applies at once,
	// and the next packet of each connection counts as the first.
	Seed bool
}

// Size returns the number of identities.
func (p Policies) Size() int {
	size := len(p.Identities)
	for _, hosts := range p.Hosts {
		size += hosts.Len()
	}
	return size
}

// Owner is a container of this host. Its address has the identity Unselected as soon as the container is gone, also without an agent.
// The address of a virtual machine has no Owner: the machine may have left for another host.
type Owner struct {
	// Index is that of the host end.
	Index      int
	Unselected uint32
}

// MaxIdentities and MaxRules are how many Policies can have. An identity is needed for each address of a pod that a selector selects, on all
// nodes.
const MaxIdentities, MaxRules = 2_000_000, 65536

// NetworkPrefix is a prefix of addresses on a network.
type NetworkPrefix struct {
	Network uint32
	Prefix  netip.Prefix
}

// EndpointPolicy says which rules apply to an endpoint.
type EndpointPolicy struct {
	Network, Policy uint32
	// Ingress and Egress are the directions in which only what a rule allows passes.
	Ingress, Egress bool
}

// Rule allows or denies connections. Of the rules that match, those with the identity of the remote address go before those with
// identity 0, and then the one with the fewest ports decides. Without a match, a connection is denied.
type Rule struct {
	Policy uint32
	// Identity of the remote address; 0 matches all addresses.
	Identity uint32
	// Egress is true for connections that the container begins, false for connections to it.
	Egress bool
	// Protocol is the number in the IP header. 0 matches all; Port and PortBits are 0 then.
	Protocol uint8
	// Port is the destination port, of which the first PortBits bits are compared: 16 for one port, 0 for all.
	Port     uint16
	PortBits uint8
	// Deny: the rule denies. No other rule may differ from it in this field alone.
	Deny bool
}

// Contains reports whether the rule has all protocols and ports of another.
func (r Rule) Contains(other Rule) bool {
	return r.Protocol == 0 || r.Protocol == other.Protocol && r.PortBits <= other.PortBits && (r.Port^other.Port)>>(16-r.PortBits) == 0
}

// Bits of a bpfRuleKey.
const upToDirection, upToProtocol = 64 + 8, 64 + 16

func (r Rule) key() bpfRuleKey {
	k := bpfRuleKey{Prefixlen: upToProtocol + uint32(r.PortBits), Policy: r.Policy, Identity: r.Identity, Direction: uint8(bpfDirectionINGRESS), Protocol: r.Protocol, Port: swap(r.Port)}
	if r.Protocol == 0 {
		k.Prefixlen = upToDirection
	}
	if r.Egress {
		k.Direction = uint8(bpfDirectionEGRESS)
	}
	return k
}

// rule is the reverse of Rule.key. ok is false for an entry that only says that there is some rule.
func (k bpfRuleKey) rule(verdict uint32) (r Rule, ok bool) {
	r = Rule{Policy: k.Policy, Identity: k.Identity, Egress: k.Direction == uint8(bpfDirectionEGRESS), Protocol: k.Protocol, Port: swap(k.Port)}
	r.Deny = verdict == uint32(bpfVerdictDENY)
	if k.Protocol != 0 {
		r.PortBits = uint8(k.Prefixlen - upToProtocol)
	}
	return r, k.Direction&uint8(bpfDirectionSOME_RULE) == 0
}

// entries returns the contents of the maps rules and identities.
func (p Policies) entries() tables {
	rules, identities := make(map[bpfRuleKey]uint32, len(p.Rules)), make(map[bpfPrefixKey]bpfIdentity, len(p.Identities))
	for r := range p.Rules {
		k := r.key()
		// A later fragment has no ports. It passes if any port is allowed, and else gets the verdict of identity 0, unless all are denied.
		some := bpfRuleKey{Prefixlen: upToDirection, Policy: k.Policy, Identity: k.Identity, Direction: k.Direction | uint8(bpfDirectionSOME_RULE)}
		if !r.Deny {
			rules[k], rules[some] = uint32(bpfVerdictALLOW), uint32(bpfVerdictALLOW)
			continue
		}
		if rules[k] = uint32(bpfVerdictDENY); r.Protocol == 0 && rules[some] == 0 {
			rules[some] = uint32(bpfVerdictDENY)
		}
	}
	for n, identity := range p.Identities {
		owner := p.Owners[n]
		identities[prefixKey(n.Network, n.Prefix)] = bpfIdentity{Number: identity, Index: uint32(owner.Index), Unselected: owner.Unselected}
	}
	for network, prefixes := range map[bpfNetwork][]netip.Prefix{bpfNetworkSERVICES: p.Services, bpfNetworkCLUSTER_IPS: p.ClusterIPs} {
		for _, prefix := range prefixes {
			identities[prefixKey(uint32(network), prefix)] = bpfIdentity{Number: 1}
		}
	}
	return tables{rules, identities, p.Hosts}
}

// SetPolicies makes the maps equal to p. Meanwhile no packet passes that both the old and the new rules deny. What both allow passes all
// the time, unless a map has no room for both. Flows that no rule allows any more are cut off. If the rules cannot be written, the old ones
// still apply. last are the policies that the last call has written; then the time does not depend on the
// addresses of Hosts that stay as they are. If it is nil, SetPolicies reads the maps.
func (g *Guard) SetPolicies(p Policies, last *Policies) error {
	if written, _, _ := lookup[uint32](g.maps.Counters, bpfCounterHAS_RULES); written == 0 {
		last = nil // these are other maps
	}
	if err := errors.Join(checkSize("rules", len(p.Rules), MaxRules), checkSize("identities", p.Size(), MaxIdentities)); err != nil {
		return fmt.Errorf("network policies: %w", err)
	}
	var from tables
	var err1 error
	if last != nil {
		from = last.entries()
	} else {
		from.rules, err1 = entries[bpfRuleKey, uint32](g.maps.Rules)
	}
	to := p.entries()
	endpoints, err := entries[uint32, bpfEndpoint](g.maps.Endpoints)
	identities, err2 := compareIdentities(g.maps.Identities, from, to, len(leftPolicies(endpoints, p.Endpoints)) > 0)
	if err := errors.Join(err, err1, err2); err != nil {
		return fmt.Errorf("network policies: %w", err)
	}
	rules := compare(g.maps.Rules, from.rules, to.rules)
	var w writer
	w.put(g.maps.Counters, bpfCounterHAS_RULES, uint32(1))
	denying := denyingPolicies(from.rules, to.rules)
	var between temporary
	if rules.room < 0 || identities.room < 0 {
		w.do(func() error { return g.suspend(func(e bpfEndpoint, _ int) bool { return denying[e.Policy] }) })
		// A map has no room for both the old and the new entries, so the old ones go first, and new flows fail until the new ones
		// apply. Rules go before identities: without its identity, an address that an ipBlock excepts would match the enclosing block,
		// which a rule allows.
		rules.deleteOld(&w)
		identities.deleteOld(&w)
	} else if between = transition(from, to, identities.changes, endpoints, p.Endpoints); len(between.rules) > rules.room {
		between = temporary{}
	}
	rules.writeNew(&w)
	// A policy has no rules for the identities of tables in which it is not. If it has rules that deny, an address with such an identity
	// would get what identity 0 allows. So without a transition, an endpoint that leaves such a policy is suspended while identities change.
	if len(denying) > 0 {
		alive := policiesWithRules(p)
		w.do(func() error {
			return g.suspend(func(e bpfEndpoint, index int) bool {
				want, known := p.Endpoints[index]
				if !known {
					return denying[e.Policy] && !alive[e.Policy] // its rules are about to be deleted
				}
				return denying[e.Policy] && e.changesPolicy(want) && identities.differs() && between.identities == nil
			})
		})
	}
	if len(between.identities) > 0 {
		compare(g.maps.Rules, nil, between.rules).writeNew(&w)
		for change, identity := range between.identities {
			identities.write(&w, change, identity)
		}
		w.do(func() error { _, err := g.setEndpoints(p); return err })
		rules.old = slices.AppendSeq(rules.old, maps.Keys(between.rules))
	}
	identities.writeNew(&w)
	identities.deleteOld(&w)
	if w.err != nil {
		return fmt.Errorf("network policies: %w", w.err) // an endpoint with a part of its identities could allow too much
	}
	changed, err := g.setEndpoints(p)
	if err == nil { // else an endpoint may still have its old policy
		rules.deleteOld(&w)
	}
	// An earlier call may have failed before this step.
	if changed || rules.differs() || identities.differs() || last == nil {
		err = errors.Join(err, g.recheckFlows())
	}
	return errors.Join(err, w.err)
}

// denyingPolicies returns the policies that have a rule that denies, in any contents of the map rules.
func denyingPolicies(contents ...map[bpfRuleKey]uint32) map[uint32]bool {
	out := make(map[uint32]bool)
	for _, rules := range contents {
		for k, verdict := range rules {
			if verdict == uint32(bpfVerdictDENY) {
				out[k.Policy] = true
			}
		}
	}
	return out
}

// policiesWithRules returns their numbers.
func policiesWithRules(p Policies) map[uint32]bool {
	out := make(map[uint32]bool)
	for r := range p.Rules {
		out[r.Policy] = true
	}
	return out
}

// suspend gives the endpoints that match policy 0, which has no rules. They begin no flows in the directions in which they are
// isolated; their established flows go on.
func (g *Guard) suspend(match func(e bpfEndpoint, index int) bool) error {
	all, err := entries[uint32, bpfEndpoint](g.maps.Endpoints)
	errs := []error{err}
	for index, e := range all {
		if match(e, int(index)) && e.Policy != 0 {
			e.Policy = 0
			errs = append(errs, put(g.maps.Endpoints, index, &e, ebpf.UpdateExist))
		}
	}
	return errors.Join(errs...)
}

func checkSize(name string, n, limit int) error {
	if n > limit {
		return fmt.Errorf("%d %s are too many: the eBPF map can have %d; use fewer policies, ports or ipBlocks. Until then, the last policies apply", n, name, limit)
	}
	return nil
}

// difference is what has to be written to a map, and what has to be deleted from it.
type difference[K, V comparable] struct {
	m    *ebpf.Map
	new  map[K]V
	old  []K
	room int // entries that are free while the map has both; negative if it cannot
}

// compare returns the difference between two contents of a map.
func compare[K, V comparable](m *ebpf.Map, from, to map[K]V) difference[K, V] {
	d := difference[K, V]{m: m, new: make(map[K]V)}
	for k, value := range to {
		if old, ok := from[k]; !ok || old != value {
			d.new[k] = value
		}
	}
	for k := range from {
		if _, ok := to[k]; !ok {
			d.old = append(d.old, k)
		}
	}
	d.room = int(m.MaxEntries()) - len(d.old) - len(to)
	return d
}

func (d difference[K, V]) differs() bool { return len(d.new)+len(d.old) > 0 }

func (d difference[K, V]) writeNew(w *writer) {
	for k, value := range d.new {
		w.put(d.m, &k, &value)
	}
}

func (d difference[K, V]) deleteOld(w *writer) {
	for _, k := range d.old {
		w.delete(d.m, &k)
	}
}

// setEndpoints writes the policies of the endpoints in p. Others are newer than p.
func (g *Guard) setEndpoints(p Policies) (changed bool, err error) {
	all, err := entries[uint32, bpfEndpoint](g.maps.Endpoints)
	errs := []error{err}
	for index, old := range all {
		want, ok := p.Endpoints[int(index)]
		if !ok {
			continue
		}
		e := old
		e.Network, e.Policy, e.Flags = want.Network, want.Policy, e.Flags&^(bpfFlagPOLICIES|bpfFlagAWAITS_POLICY)
		if want.Egress {
			e.Flags |= bpfFlagEGRESS_POLICY
		}
		if want.Ingress {
			e.Flags |= bpfFlagINGRESS_POLICY
		}
		if e.Flags&bpfFlagPOLICIES == 0 {
			e.Flags &^= bpfFlagSEEDING
		} else if p.Seed && old.Flags&bpfFlagPOLICIES == 0 {
			e.Flags |= bpfFlagSEEDING
		}
		if e != old {
			changed = true
			errs = append(errs, put(g.maps.Endpoints, index, &e, ebpf.UpdateExist))
		}
	}
	return changed, errors.Join(errs...)
}

// openNetworks is the file with the networks that have no policies. If it exists, new endpoints on others wait for theirs.
const openNetworks = "open-networks"

// SetOpenNetworks says which networks have no policies. The agent calls it when it starts, with none, and whenever it knows more.
func SetOpenNetworks(dataDir string, networks []string) error {
	path := filepath.Join(dataDir, openNetworks)
	text := strings.Join(networks, "\n")
	if have, err := os.ReadFile(path); err == nil && string(have) == text {
		return nil
	}
	return fileutil.WriteFile(path, []byte(text), 0o600)
}

// OpenAllNetworks says that no network has policies, so that new containers do not wait for the agent.
func OpenAllNetworks(dataDir string) error {
	if err := os.Remove(filepath.Join(dataDir, openNetworks)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// MayHavePolicies reports whether a network may have policies. Without an agent that reads policies, none has.
func MayHavePolicies(dataDir, network string) (bool, error) {
	text, err := os.ReadFile(filepath.Join(dataDir, openNetworks))
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return !slices.Contains(strings.Split(string(text), "\n"), network), err
}

// AwaitsPolicy reports whether SetPolicies has yet to write the policy of an endpoint. It does not take the lock.
func AwaitsPolicy(runDir string, index int) (bool, error) {
	endpoints, err := ebpf.LoadPinnedMap(filepath.Join(pinsOf(runDir), "maps", bpfMapEndpoints), nil)
	if err != nil {
		return false, err
	}
	defer endpoints.Close()
	e, _, err := lookup[bpfEndpoint](endpoints, uint32(index))
	return e.Flags&bpfFlagAWAITS_POLICY != 0, err
}
