package vxlan_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestOverlayBesideInvalid: an invalid network and an invalid pool affect no other network. The nodes still drop VXLAN
// packets of machines that are not nodes, also after a restart, and delete the routes to a node that is removed.
func TestOverlayBesideInvalid(t *testing.T) {
	t.Parallel()
	c := e2etest.NewOverlayCluster(t, 3, 0, lab.Network("pods", "type: VXLAN, ipam: {pool: pods}, vxlan: {vni: 7}"))
	h1, h2, h3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	a, b, d := h1.Overlaid("a", nil), h2.Overlaid("b", nil), h3.Overlaid("d", nil)
	h1.WaitPeerStates(map[string]string{"h2": "vxlan", "h3": "vxlan"})
	e2etest.PingBoth(t, a.Station, d.Station)

	other, err := h1.Lab.AddHost(t.Context(), "other", netip.MustParsePrefix("192.0.2.66/24"))
	if err != nil {
		t.Fatal(err)
	}
	const mac = "02:00:00:00:00:66"
	err = other.IP(t.Context(), "link add vx address "+mac+" type vxlan id 7 dstport 8472 remote 192.0.2.1 dev eth1",
		"addr add 10.5.255.250/16 dev vx", "link set vx up")
	if err != nil {
		t.Fatal(err)
	}
	receives := func() bool {
		t.Helper()
		capture, err := h1.Capture(t.Context(), "vx7")
		if err != nil {
			t.Fatal(err)
		}
		_, _ = other.Exec(t.Context(), "ping", "-n", "-c", "2", "-W", "1", a.Addrs[0].String())
		return slices.ContainsFunc(capture.Close(), func(f lab.Frame) bool { return f.Src().String() == mac })
	}
	filters := func(allowed, not string) {
		t.Helper()
		e2etest.Within(t, func() error {
			rules := e2etest.Exec(t, h1.Namespace, "nft", "list", "ruleset")
			if !strings.Contains(rules, "8472") || !strings.Contains(rules, allowed) || strings.Contains(rules, not) {
				return fmt.Errorf("want a filter for VXLAN with %s and without %s:\n%s", allowed, not, rules)
			}
			return nil
		})
		if receives() {
			t.Error("the node receives VXLAN packets of a machine that is no node")
		}
	}

	// underlayctl would refuse these.
	for key, object := range map[string]string{
		"networks/lan": `"kind": "Network", "spec": {"type": "Macvlan", "macvlan": {"parent": "eth1"}, "allowedAddresses": ["192.0.2.250"]}`,
		"ippools/lan":  `"kind": "IPPool", "spec": {"ipv4": {"ranges": [{"subnet": "192.0.2.0/24", "gateway": "banana"}]}}`,
	} {
		e2etest.Exec(t, h1.Namespace, "etcdctl", "--endpoints=http://192.0.2.1:2379", "put", "/underlay/"+key,
			fmt.Sprintf(`{"apiVersion": "underlay-cni.github.io/v1alpha1", "metadata": {"name": "lan", "uid": %q}, %s}`, key, object))
	}
	e2etest.Eventually(t, "the agent knows of both objects", func() bool {
		metrics := h1.Fetch("/metrics")
		return strings.Contains(metrics, `invalid_objects{kind="IPPool"} 1`) && strings.Contains(metrics, `invalid_objects{kind="Network"} 1`)
	})
	filters("192.0.2.3", "192.0.2.66")

	h1.StopAgent(syscall.SIGKILL)
	e2etest.Exec(t, h1.Namespace, "nft", "delete", "table", "inet", "underlay")
	if !receives() {
		t.Error("the node receives no such packets without the filter either, so the test proves nothing")
	}
	c.StartAgents()
	filters("192.0.2.3", "192.0.2.66")

	routesTo := func(pod *e2etest.Attachment) (n int) {
		for _, route := range slices.Concat(h1.PeerRoutes(4), h1.PeerRoutes(6)) {
			if block, err := netip.ParsePrefix(strings.Fields(route)[0]); err == nil && slices.ContainsFunc(pod.Addrs, block.Contains) {
				n++
			}
		}
		return n
	}
	if n := routesTo(d); n != 2 {
		t.Fatalf("%d routes to h3, want one of each family", n)
	}
	h3.StopAgent(syscall.SIGKILL)
	h1.DeleteNode("h3", "--off")
	e2etest.Eventually(t, "the routes to h3 are deleted", func() bool { return routesTo(d) == 0 })
	filters("192.0.2.2", "192.0.2.3")
	e2etest.PingBoth(t, a.Station, b.Station)
}
