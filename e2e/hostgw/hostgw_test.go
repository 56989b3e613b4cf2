package hostgw_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// Containers on one host reach each other and the host, and the host reaches them.
func TestHostgwOneHost(t *testing.T) {
	t.Parallel()
	for name, more := range map[string]e2etest.Keys{"routed": nil, "bridge": {"bridge": "ul0"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.NewLAN(t).H1
			before := e2etest.HostLinks(t, h)
			conf := e2etest.HostgwConf(t, h, more)
			c1, c2 := e2etest.Attach(t, h, "c1", conf), e2etest.Attach(t, h, "c2", conf)
			e2etest.PingBoth(t, c1.Station, c2.Station)
			e2etest.PingBoth(t, c1.Station, e2etest.HostStation(t, h))
			e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))
			c1.Del()
			e2etest.PingBoth(t, c2.Station, e2etest.HostStation(t, h))
			c2.Del()
			e2etest.WantNothing(t, h, before, c1.Namespace, c2.Namespace)
		})
	}
}
