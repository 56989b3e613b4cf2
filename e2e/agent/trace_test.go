package agent_test

import (
	"encoding/json"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// TestTrace: underlayctl shows the path of packets, or the reason why they do not arrive.
func TestTrace(t *testing.T) {
	t.Parallel()
	c := e2etest.NewHostgwCluster(t, 2)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	a, b := h1.Pod("a", nil), h2.Pod("b", nil)
	m := e2etest.Attach(t, h1.Host, "m", e2etest.Conf(t, h1.Host, nil))
	// The agent reports a route a little later than the kernel has it.
	routed := func() {
		t.Helper()
		h1.WaitRoutesTo("192.0.2.2", "2001:db8::2")
		e2etest.Eventually(t, "h1 reports its peer as direct", func() bool {
			return strings.Contains(h1.Fetch("/v1/peers"), `"direct"`)
		})
	}
	routed()
	trace := func(from, to string, want ...string) {
		t.Helper()
		e2etest.WantTrace(t, h1, from, to, want...)
	}
	trace(a.Addrs[0].String(), b.Addrs[0].String(), "routes of this host", "node h2, network pods, via 192.0.2.2 dev eth1 (direct)")
	trace(a.Addrs[1].String(), b.Addrs[1].String(), "node h2, network pods, via 2001:db8::2 dev eth1 (direct)")
	trace(a.Addrs[0].String(), "192.0.2.1", "this host has 192.0.2.1")
	trace("192.0.2.1", a.Addrs[0].String(), "container "+a.Runtime.ContainerID)
	trace(a.Addrs[0].String(), a.Addrs[0].Next().Next().Next().String(), "!is in a block of this node, and no container has it")
	trace(m.Addrs[0].String(), "192.0.2.1", "!hostAccess")
	trace(b.Addrs[0].String(), a.Addrs[0].String(), "!is an address of node h2: run the command there")
	e2etest.Exec(t, h1.Namespace, "ip", "route", "add", "default", "via", "192.0.2.254", "dev", "eth1", "table", "100")
	e2etest.Exec(t, h1.Namespace, "ip", "rule", "add", "from", "192.0.2.1", "lookup", "100") // as netplan does on hosts with several uplinks
	trace("192.0.2.1", a.Addrs[0].String(), "!the host has another route to the container", "see: ip rule")
	e2etest.Exec(t, h1.Namespace, "ip", "rule", "add", "to", "10.5.0.0/16", "lookup", "main", "priority", "100")
	trace("192.0.2.1", a.Addrs[0].String(), "container "+a.Runtime.ContainerID)
	e2etest.Exec(t, h1.Namespace, "ip", "rule", "del", "from", "192.0.2.1", "lookup", "100")
	e2etest.Exec(t, h1.Namespace, "ip", "route", "add", "blackhole", "198.51.100.7")
	trace(a.Addrs[0].String(), "198.51.100.7", "!this host has a route of type blackhole or prohibit")

	// The default route is that of the first interface.
	rt := *a.Runtime
	rt.IfName = "eth1"
	link := e2etest.Keys{"type": "macvlan", "master": "eth1", "ipam": json.RawMessage(`{"type": "underlay", "ranges": [
		[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.50", "gateway": "192.0.2.2"}], [{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::50", "gateway": "2001:db8::2"}]],
		"routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]}`)}
	second := &e2etest.Attachment{T: t, CNI: h1.CNI(e2etest.Ours, e2etest.Reference), Conf: e2etest.Chain(t, "second", link), Station: a.Station, Runtime: &rt}
	second.CNI.Stderr = t.Output() // sbr logs every step
	second.AddAny()
	trace(second.Addrs[0].String(), "198.51.100.8", `!by eth0; to use eth1, append {"type": "sbr"} to the plugins of network second`)
	e2etest.WantOK(t, "DEL", second.CNI.Del(t.Context(), second.Conf, &rt))
	second.Conf = e2etest.Chain(t, "second", link, e2etest.Keys{"type": "sbr"})
	second.AddAny()
	trace(second.Addrs[0].String(), "198.51.100.8", "the network of eth1, gateway 192.0.2.2")
	trace(second.Addrs[1].String(), "2001:db8:8::8", "the network of eth1, gateway 2001:db8::2")
	e2etest.WantOK(t, "DEL", second.CNI.Del(t.Context(), second.Conf, &rt))
	trace("10.5.0", "192.0.2.1", "!\"10.5.0\" is not an IP address")

	// The other host no longer responds. The datastore on this one still sends to it.
	h2.Cut(true)
	e2etest.Exec(t, h1.Namespace, "ip", "neigh", "flush", "dev", "eth1")
	_, _ = h1.Exec(t.Context(), "ping", "-c1", "-W1", "-I", "192.0.2.1", "192.0.2.2")
	trace(a.Addrs[0].String(), "192.0.2.2", "!192.0.2.2 does not answer on eth1")
	h2.Cut(false)
	e2etest.Eventually(t, "the neighbour responds again", func() bool {
		_, err := h1.Exec(t.Context(), "ping", "-c1", "-W1", "-I", "192.0.2.1", "192.0.2.2")
		return err == nil
	})
	routed()

	// The agent is paused while its routes are deleted.
	h1.Cmd.Process.Signal(syscall.SIGSTOP)
	for _, r := range h1.PeerRoutes(4) {
		e2etest.Exec(t, h1.Namespace, "ip", "route", "del", strings.Fields(r)[0], "proto", "141")
	}
	h1.StopAgent(syscall.SIGKILL)
	trace(a.Addrs[0].String(), b.Addrs[0].String(), "!this host has no route to "+b.Addrs[0].String(), "unknown: ")
	// Without the agent, disabled forwarding is not repaired either.
	pair := strings.Fields(e2etest.Exec(t, h1.Namespace, "ip", "-o", "route", "get", a.Addrs[0].String()))[2]
	key := "net/ipv4/conf/" + pair + "/forwarding"
	e2etest.Exec(t, h1.Namespace, "sysctl", "-qw", key+"=0")
	trace(a.Addrs[0].String(), "192.0.2.2", "!this host does not forward between "+pair+" and eth1; run: sysctl -w "+key+"=1")
	e2etest.Exec(t, h1.Namespace, "sysctl", "-qw", key+"=1")
	c.StartAgents()
	routed()
	trace(a.Addrs[0].String(), b.Addrs[0].String(), "node h2")

	// The uplink is down.
	const up = "run: ip link set eth1 up"
	e2etest.Exec(t, h1.Namespace, "ip", "link", "set", "eth1", "down")
	trace(a.Addrs[0].String(), b.Addrs[0].String(), "!"+up)
	// The kernel deletes IPv6 addresses when a link goes down, and the agent reports that a little later.
	e2etest.Eventually(t, "h1 reports that its peer is on no subnet", func() bool { return strings.Contains(h1.Fetch("/v1/peers"), "2001:db8::2 is on no subnet") })
	trace(a.Addrs[1].String(), b.Addrs[1].String(), "!node h2: 2001:db8::2 is on no subnet")
	trace(a.Addrs[0].String(), "198.51.100.1", "!this host has no route to 198.51.100.1")
	trace(m.Addrs[0].String(), "192.0.2.99", "!"+up)
	trace(m.Addrs[0].String(), "192.0.2.1", "!"+up)
	trace("192.0.2.1", m.Addrs[0].String(), "!"+up)
	if out := h1.Ctl("attachment", "show", m.Runtime.ContainerID); !strings.Contains(out, up) {
		t.Errorf("underlayctl attachment show does not show that the parent is down:\n%s", out)
	}
}
