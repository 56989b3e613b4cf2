package hostgw_test

import (
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestPeersBehindIpvlan: containers on layer 3 ipvlan links reach those of other hosts by
// the agents' routes, with one configuration for all hosts.
func TestPeersBehindIpvlan(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	sample := e2etest.ReadSample(t, filepath.Join("..", "..", "conf", "examples", "ipvlan", "peers.conflist"))
	c := e2etest.NewHostgwCluster(t, 2)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	for _, mode := range []string{"l3", "l3s"} {
		conf := e2etest.WithKeys(t, strings.Replace(sample, `"l3"`, `"`+mode+`"`, 1), e2etest.Keys{"cniVersion": "1.1.0"})
		a, b, d := e2etest.Attach(t, h1.Host, mode+"a", conf), e2etest.Attach(t, h1.Host, mode+"b", conf), e2etest.Attach(t, h2.Host, mode+"d", conf)
		h1.WaitRoutesTo("192.0.2.2", "2001:db8::2")
		h2.WaitRoutesTo("192.0.2.1", "2001:db8::1")
		e2etest.PingBoth(t, a.Station, b.Station)
		e2etest.PingBoth(t, a.Station, d.Station)
		e2etest.PingBoth(t, a.Station, e2etest.HostStation(t, h2.Host))
		// Packets must leave by the parent, whatever route the host itself has.
		e2etest.IP(t, h1.Namespace, "route replace 203.0.113.0/24 dev lo")
		if way := h1.Ctl("trace", a.Addrs[0].String(), "203.0.113.9"); !strings.Contains(way, "203.0.113.9, dev eth1") {
			t.Errorf("trace:\n%s", way)
		}
		for _, x := range []*e2etest.Attachment{a, b, d} {
			e2etest.WantOK(t, "STATUS", x.CNI.Status(t.Context(), conf))
			e2etest.WantOK(t, "CHECK", x.CNI.Check(t.Context(), conf, x.Runtime))
			x.Del()
		}
	}
	h1.StopAgent(syscall.SIGTERM)
	e2etest.WantNothingHeld(t, h1.Host)
}
