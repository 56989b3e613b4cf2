package guard

import (
	"iter"
	"maps"
	"math/rand/v2"
	"net/netip"
	"testing"
)

// hostMap implements Hosts. forgetful: it cannot tell what has changed.
type hostMap struct {
	identities map[netip.Addr]uint32
	forgetful  bool
}

func (h hostMap) Len() int                        { return len(h.identities) }
func (h hostMap) All() iter.Seq[netip.Addr]       { return maps.Keys(h.identities) }
func (h hostMap) Identity(addr netip.Addr) uint32 { return h.identities[addr] }
func (h hostMap) Numbers() iter.Seq[uint32]       { return maps.Values(h.identities) }

func (h hostMap) Changed(since Hosts) (iter.Seq[netip.Addr], bool) {
	old, ok := since.(hostMap)
	all := make(map[netip.Addr]uint32)
	maps.Copy(all, old.identities)
	maps.Copy(all, h.identities)
	maps.DeleteFunc(all, func(addr netip.Addr, _ uint32) bool { return old.identities[addr] == h.identities[addr] })
	return maps.Keys(all), ok && !h.forgetful
}

// TestHosts: whether or not SetPolicies knows the last policies, it writes the entries that differ and no others. It finds the identity
// that each has had, which a transition needs.
func TestHosts(t *testing.T) {
	_, g, _, _ := newHost(t)
	all := prefixes("0.0.0.0/0", "10.0.0.0/8", "10.0.0.0/16", "10.0.0.0/32", "10.0.0.2/32", "10.2.0.1/32", "2001:db8::/64", "2001:db8::1/128")
	random := rand.New(rand.NewPCG(1, 1))
	var last *Policies
	var had tables
	for round := range 500 {
		p := Policies{Identities: make(map[NetworkPrefix]uint32), Hosts: make(map[uint32]Hosts)}
		want := tables{identities: make(map[bpfPrefixKey]bpfIdentity)}
		for network := range uint32(2) {
			hosts := hostMap{make(map[netip.Addr]uint32), random.IntN(8) == 0}
			if random.IntN(8) > 0 {
				p.Hosts[network] = hosts
			}
			for _, prefix := range all {
				if n := random.Uint32N(3); n > 0 && prefix.IsSingleIP() && p.Hosts[network] != nil {
					hosts.identities[prefix.Addr()], want.identities[prefixKey(network, prefix)] = n, bpfIdentity{Number: n}
				}
				if n := random.Uint32N(8); n < 3 {
					p.Identities[NetworkPrefix{network, prefix}], want.identities[prefixKey(network, prefix)] = n, bpfIdentity{Number: n}
				}
			}
		}
		var from tables
		if random.IntN(8) == 0 {
			last = nil
		} else if last != nil {
			from = last.entries()
		}
		d, err := compareIdentities(g.maps.Identities, from, p.entries(), true)
		must(t, err)
		for change, keys := range d.changes {
			for _, k := range keys {
				old, existed := had.identities[k]
				identity, stays := want.identities[k]
				_, before := from.identities[k]
				_, after := p.entries().identities[k]
				if old == identity && existed == stays && before == after { // else it has moved between Identities and Hosts
					t.Fatalf("round %d: %s is written, and has not changed", round, k.prefix())
				}
				if change != (identityChange{k.Scope, had.longestMatch()(k), want.longestMatch()(k), !stays}) {
					t.Fatalf("round %d: %s has the change %+v, from %v to %v", round, k.prefix(), change, had.identities, want.identities)
				}
			}
		}
		must(t, g.SetPolicies(p, last))
		got, err := entries[bpfPrefixKey, bpfIdentity](g.maps.Identities)
		if !maps.Equal(got, want.identities) || err != nil {
			t.Fatalf("round %d: the map has %v, want %v; %v", round, got, want.identities, err)
		}
		last, had = &p, want
	}
}
