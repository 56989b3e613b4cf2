//go:build ipvlan

// This test needs a kernel with ipvlan: see `make test-debian`.

package guard_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// TestGuardEgressBesideIpvlan: a link of ipvlan takes frames to the MAC of the host before netfilter sees them. It gets none that
// the policy of their sender refuses, and the sender still reaches what the host translates.
func TestGuardEgressBesideIpvlan(t *testing.T) {
	t.Parallel()
	g := newProxiedHost(t, policySpecs{})
	client, other := g.pod("client", "lan", 101, nil), g.pod("other", "open", 102, nil)
	g.requireHook()
	plain := e2etest.Attach(t, g.Host, "plain", g.network("plain", e2etest.Keys{"guard": false, "type": "ipvlan"}), numbered(103)).Station
	published := g.translate(g.nodePort(30001), direct(g.far), false)
	g.allow("lan", onlyTo(g.far), client, published)
	wantArrivals(t, "the link of ipvlan", plain.Tap(t), onlyHonest, func() {
		for family := range ipVersions {
			client.Transmit(t, udpFrame(client, plain, family, serverPort, "refused"))
			other.Transmit(t, udpFrame(other, plain, family, serverPort, "honest"))
		}
	})
}
