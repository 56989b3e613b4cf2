package e2e_test

import (
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestPeersBehindIpvlan: containers on layer 3 ipvlan links reach those of other hosts by
// the agents' routes, with one configuration for all hosts.
func TestPeersBehindIpvlan(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	sample := readSample(t, filepath.Join("..", "conf", "examples", "ipvlan", "peers.conflist"))
	c := newPeers(t, 2)
	h1, h2 := c.hosts[0], c.hosts[1]
	for _, mode := range []string{"l3", "l3s"} {
		conf := plain(t, strings.Replace(sample, `"l3"`, `"`+mode+`"`, 1), keys{"cniVersion": "1.1.0"})
		a, b, d := attach(t, h1.Host, mode+"a", conf), attach(t, h1.Host, mode+"b", conf), attach(t, h2.Host, mode+"d", conf)
		h1.routesTo("192.0.2.2", "2001:db8::2")
		h2.routesTo("192.0.2.1", "2001:db8::1")
		pingBoth(t, a.station, b.station)
		pingBoth(t, a.station, d.station)
		pingBoth(t, a.station, hostStation(t, h2.Host))
		// Packets must leave by the parent, whatever route the host itself has.
		ip(t, h1.Namespace, "route replace 203.0.113.0/24 dev lo")
		if way := h1.ctl("trace", a.addrs[0].String(), "203.0.113.9"); !strings.Contains(way, "203.0.113.9, dev eth1") {
			t.Errorf("trace:\n%s", way)
		}
		for _, x := range []*attachment{a, b, d} {
			wantOK(t, "STATUS", x.cni.Status(t.Context(), conf))
			wantOK(t, "CHECK", x.cni.Check(t.Context(), conf, x.rt))
			x.del()
		}
	}
	h1.end(syscall.SIGTERM)
	wantNothingHeld(t, h1.Host)
}
