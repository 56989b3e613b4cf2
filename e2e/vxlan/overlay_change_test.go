package vxlan_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestOverlayChange: connections survive a change of the network's type, VNI or port,
// and of a host's address, with rp_filter in strict mode. No old device is left.
func TestOverlayChange(t *testing.T) {
	t.Parallel()
	vxlan := func(settings string) string {
		return lab.Network("pods", "type: VXLAN, ipam: {pool: pods}, vxlan: {"+settings+"}")
	}
	plain := vxlan("vni: 7")
	c := e2etest.NewOverlayCluster(t, 2, 0, plain)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	for _, h := range c.Nodes {
		e2etest.Exec(t, h.Namespace, "sysctl", "-w", "net.ipv4.conf."+lab.Parent+".rp_filter=1", "net.ipv4.conf.default.rp_filter=1")
	}
	a, b := h1.Overlaid("a", nil), h2.Overlaid("b", nil)
	say := conversation(t, a.Station, b.Station, 0)
	devices := func(m *e2etest.Node) (out []string) {
		for _, l := range e2etest.HostLinks(t, m.Host) {
			if strings.HasPrefix(l.Name, "vx") {
				out = append(out, l.Name)
			}
		}
		return out
	}
	say("at first")
	for _, step := range []struct{ what, object, way, device string }{
		{"without VXLAN", e2etest.PodNetwork, "direct", ""},
		{"with VXLAN again", plain, "vxlan", "vx7"},
		{"another VNI", vxlan("vni: 9"), "vxlan", "vx9"},
		{"another port", vxlan("vni: 9, port: 4789"), "vxlan", "vx9"},
	} {
		c.Apply(step.object)
		h1.WaitPeerStates(map[string]string{"h2": step.way})
		h2.WaitPeerStates(map[string]string{"h1": step.way})
		say(step.what)
		want := strings.Fields(step.device)
		for _, m := range c.Nodes {
			e2etest.Eventually(t, step.what+": the devices of "+m.Name, func() bool { return slices.Equal(devices(m), want) })
		}
		e2etest.PingBoth(t, a.Station, b.Station)
	}
	e2etest.Exec(t, h2.Namespace, "sysctl", "-w", "net.ipv4.conf."+lab.Parent+".promote_secondaries=1")
	e2etest.Exec(t, h2.Namespace, "ip", "addr", "add", "192.0.2.22/24", "dev", lab.Parent)
	e2etest.Exec(t, h2.Namespace, "ip", "addr", "del", "192.0.2.2/24", "dev", lab.Parent)
	e2etest.Eventually(t, "h1 uses the new address", func() bool {
		fdb, _ := h1.Exec(t.Context(), "bridge", "fdb", "show", "dev", "vx9") // the agent may be recreating the device
		return strings.Contains(fdb, "192.0.2.22 ") && !strings.Contains(fdb, "192.0.2.2 ")
	})
	say("another address")
	e2etest.PingBoth(t, a.Station, b.Station)
}
