package guard

import (
	"net/netip"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"golang.org/x/sys/unix"
)

// TestDenyRules: the rules of an identity go before those for all addresses, and among them the one with the fewest ports decides.
func TestDenyRules(t *testing.T) {
	g, _, all := newStations(t)
	s := all[0]
	udp := func(identity uint32, port uint16, bits uint8, deny bool) Rule {
		return Rule{Policy: 1, Identity: identity, Protocol: unix.IPPROTO_UDP, Port: port, PortBits: bits, Deny: deny}
	}
	of := func(text string) NetworkPrefix { return NetworkPrefix{Prefix: netip.MustParsePrefix(text)} }
	open, closed := Rule{Policy: 1}, Rule{Policy: 1, Identity: 1, Deny: true}
	must(t, g.SetPolicies(Policies{
		Identities: map[NetworkPrefix]uint32{of("198.51.100.0/24"): 1, of("198.51.100.2/32"): 2, of("198.51.100.3/32"): 3},
		Rules: map[Rule]struct{}{open: {}, closed: {}, udp(2, 80, 15, true): {}, udp(2, 81, 16, false): {},
			{Policy: 1, Identity: 3, Deny: true}: {}, udp(3, 53, 16, false): {}},
		Endpoints: map[int]EndpointPolicy{s.Index: {Policy: 1, Ingress: true}},
	}, nil))
	to := func(peer string, port uint16) datagram { return message(7, port, "").with(peer, 0) }
	fragment := func(peer string) datagram {
		return datagram{peer: peer, protocol: unix.IPPROTO_UDP, payload: make([]byte, 8), offset: 100}
	}
	s.run("no identity", []step{in(to("203.0.113.1", 80)), in(fragment("203.0.113.1"))})
	s.run("all denied", []step{notIn(to("198.51.100.1", 80)), notIn(fragment("198.51.100.1"))})
	s.run("some denied", []step{in(fragment("198.51.100.2")), notIn(to("198.51.100.2", 80)), in(to("198.51.100.2", 81)), in(to("198.51.100.2", 82))})
	s.run("some allowed", []step{in(fragment("198.51.100.3")), in(to("198.51.100.3", 53)), notIn(to("198.51.100.3", 80))})

	for addr, want := range map[string][]Rule{"198.51.100.1": {closed}, "198.51.100.2": {open, udp(2, 80, 15, true), udp(2, 81, 16, false)}} {
		got, err := g.RulesFor(s.Index, netip.MustParseAddr(addr))
		if diff := cmp.Diff(want, got); diff != "" || err != nil {
			t.Errorf("rules for %s: %v (-want +got):\n%s", addr, err, diff)
		}
	}
	want := AppliedRule{Rule: closed, Peers: prefixes("198.51.100.0/24"), Except: prefixes("198.51.100.2/32")}
	if diff := cmp.Diff(want, s.state().Rules[1], cmpopts.EquateComparable(netip.Prefix{})); diff != "" {
		t.Errorf("the state (-want +got):\n%s", diff)
	}
}

// TestDenyDuringUpdate: while an endpoint gets another policy and its peers other identities, no packet passes that both policies deny,
// and none is dropped that both allow.
func TestDenyDuringUpdate(t *testing.T) {
	g, _, all := newStations(t)
	s := all[0]
	// Both policies deny 198.51.100.1 but for port 81, and allow all others. The first knows it by its address, and the second by its subnet.
	policies := func(n uint32) Policies {
		p := Policies{Identities: map[NetworkPrefix]uint32{{Prefix: netip.MustParsePrefix([]string{"198.51.100.1/32", "198.51.100.0/24"}[n%2])}: n},
			Rules: map[Rule]struct{}{{Policy: n}: {}, {Policy: n, Identity: n, Deny: true}: {},
				{Policy: n, Identity: n, Protocol: unix.IPPROTO_UDP, Port: 81, PortBits: 16}: {}},
			Endpoints: map[int]EndpointPolicy{s.Index: {Policy: n, Ingress: true}}}
		for i := range 2000 { // so that each step takes a while
			p.Identities[NetworkPrefix{Prefix: hostPrefix(netip.AddrFrom4([4]byte{10, byte(n), byte(i >> 8), byte(i)}))}] = n
		}
		return p
	}
	must(t, g.SetPolicies(policies(1), nil))
	done := make(chan error, 1)
	go func() {
		var err error
		for n := uint32(2); n < 20 && err == nil; n++ {
			err = g.SetPolicies(policies(n), new(policies(n-1)))
		}
		done <- err
	}()
	sent, passed, dropped := 0, 0, 0
	for ; len(done) == 0; sent++ {
		if s.receives(message(uint16(sent), 80, "").with("198.51.100.1", 0)) {
			passed++
		}
		if !s.receives(message(uint16(sent%1000), 81, "").with([]string{"198.51.100.1", "203.0.113.1"}[sent%2], 0)) {
			dropped++
		}
	}
	must(t, <-done)
	if passed+dropped > 0 || sent < 100 {
		t.Errorf("of %d packets each, %d denied ones passed, and %d allowed ones were dropped", sent, passed, dropped)
	}
	rules, err := entries[bpfRuleKey, uint32](g.maps.Rules)
	if diff := cmp.Diff(policies(19).entries().rules, rules); diff != "" || err != nil {
		t.Errorf("the rules at the end: %v (-want +got):\n%s", err, diff)
	}
	s.run("afterwards", []step{in(message(7, 80, "").with("203.0.113.1", 0)), notIn(message(7, 80, "").with("198.51.100.1", 0))})
}
