package attachment

import (
	"net"
	"testing"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// TestRequestedMAC: a link that shares the MAC of its parent accepts a request for that MAC, and others refuse it.
func TestRequestedMAC(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	must(t, h.Do(func() error {
		nl, err := rtnl.Open()
		must(t, err)
		defer nl.Close()
		eth1, err := nl.LinkByName("eth1")
		must(t, err)
		for _, tt := range []struct {
			shares bool
			mac    net.HardwareAddr
			want   bool
		}{
			{true, eth1.MAC, true}, {true, net.HardwareAddr{2, 0, 0, 0, 0, 1}, false}, {false, eth1.MAC, false}, {false, net.HardwareAddr{2, 0, 0, 0, 0, 1}, true},
		} {
			c := &call{Config: &Config{}, linkType: macvlan, requestedMAC: tt.mac}
			if tt.shares {
				c.linkType = Ipvlan{}
			}
			_, err := c.linkType.findParent(c, nl, "eth1")
			// The kernel refuses even the same MAC for an ipvlan link.
			if (err == nil) != tt.want || tt.want && (c.requestedMAC == nil) != tt.shares {
				t.Errorf("%+v: MAC %s, %v", tt, c.requestedMAC, err)
			}
		}
		return nil
	}))
}
