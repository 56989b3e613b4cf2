package hostgw_test

import (
	"errors"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestPeers: containers on three hosts reach each other and the hosts by routes, without
// VXLAN.
func TestPeers(t *testing.T) {
	t.Parallel()
	c := e2etest.NewHostgwCluster(t, 3)
	h1, h2, h3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	a, b := h1.Pod("a", nil), h1.Pod("b", nil)
	d, e := h2.Pod("d", nil), h3.Pod("e", e2etest.Keys{"bridge": "ul0"})
	h1.WaitRoutesTo("192.0.2.2", "192.0.2.3", "2001:db8::2", "2001:db8::3")
	e2etest.PingBoth(t, a.Station, b.Station)
	e2etest.PingBoth(t, a.Station, d.Station)
	e2etest.PingBoth(t, d.Station, e.Station)
	for _, host := range []*e2etest.Node{h1, h2, h3} {
		e2etest.PingBoth(t, a.Station, e2etest.HostStation(t, host.Host))
		e2etest.PingBoth(t, e.Station, e2etest.HostStation(t, host.Host))
	}
	for _, p := range []*e2etest.Attachment{a, b, d, e} {
		e2etest.WantOK(t, "CHECK", p.CNI.Check(t.Context(), p.Conf, p.Runtime))
		e2etest.WantOK(t, "STATUS", p.CNI.Status(t.Context(), p.Conf))
	}
	list := h1.Ctl("peer", "list")
	for _, want := range []string{"h2", "h3", "192.0.2.2", "direct"} {
		if !strings.Contains(list, want) {
			t.Errorf("underlayctl peer list has no %s:\n%s", want, list)
		}
	}
	// The host rejects packets to unused addresses of its own block, instead of
	// forwarding them.
	stray := a.Addrs[0].Next().Next().Next()
	if out, err := d.Exec(t.Context(), "ping", "-n", "-c", "1", "-W", "2", stray.String()); err == nil || !strings.Contains(out, "Unreachable") {
		t.Errorf("ping of %s, which is unused: %v\n%s", stray, err, out)
	}
	a.Del()
	b.Del()
}

// TestPeersSecond: a container reaches the whole pool by its second interface, while its
// default route uses the first.
func TestPeersSecond(t *testing.T) {
	t.Parallel()
	c := e2etest.NewHostgwCluster(t, 2)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	here, there := h1.Pod("here", nil), h2.Pod("there", e2etest.Keys{"bridge": "ul0"})
	h1.WaitRoutesTo("192.0.2.2", "2001:db8::2")
	h2.WaitRoutesTo("192.0.2.1", "2001:db8::1")
	for _, more := range []e2etest.Keys{nil, {"bridge": "ul0"}} {
		host := map[bool]*e2etest.Node{true: h1, false: h2}[more == nil]
		first := e2etest.Attach(t, host.Host, "two", e2etest.Conf(t, host.Host, e2etest.Keys{"ipam": e2etest.Keys{"type": "underlay",
			"ranges": [][]e2etest.Keys{{{"subnet": "198.51.100.0/24"}}, {{"subnet": "2001:db8:1::/64"}}}, "routes": []e2etest.Keys{{"dst": "0.0.0.0/0"}, {"dst": "::/0"}}}}))
		rt := *first.Runtime
		rt.IfName = "net1"
		second := &e2etest.Attachment{T: t, CNI: first.CNI, Conf: host.FromPool("pods", e2etest.Merged(e2etest.Keys{"name": "pods", "type": "hostgw"}, more)), Station: first.Station, Runtime: &rt}
		second.Add()
		e2etest.PingBoth(t, second.Station, here.Station)
		e2etest.PingBoth(t, second.Station, there.Station)
		e2etest.WantOK(t, "CHECK", second.CNI.Check(t.Context(), second.Conf, second.Runtime))
	}
}

// TestPeersRepair: the agent restores its routes and nftables table, and leaves those of
// other programs alone.
func TestPeersRepair(t *testing.T) {
	t.Parallel()
	c := e2etest.NewHostgwCluster(t, 2)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	a, b := h1.Pod("a", e2etest.Keys{"ipMasq": true}), h2.Pod("b", nil)
	peers := []string{"192.0.2.2", "2001:db8::2"}
	h1.WaitRoutesTo(peers...)
	e2etest.Exec(t, h1.Namespace, "ip", "route", "add", "198.51.100.0/24", "via", "192.0.2.2")
	e2etest.Exec(t, h1.Namespace, "nft", "add", "table", "inet", "other")
	const table = "inet underlay"
	ruleset := func() string { return e2etest.Exec(t, h1.Namespace, "nft", "list", "ruleset") }
	e2etest.Eventually(t, "masquerade rule", func() bool {
		s := ruleset()
		return strings.Contains(s, "table "+table) && strings.Contains(s, "masquerade")
	})
	e2etest.Eventually(t, "replies outside of the TCP window are translated", func() bool {
		return strings.HasSuffix(e2etest.Exec(t, h1.Namespace, "sysctl", "net.netfilter.nf_conntrack_tcp_be_liberal"), "= 1\n")
	})
	for _, damage := range []struct {
		name string
		do   func()
	}{
		{"a route is deleted", func() {
			for i, family := range []int{4, 6} {
				for _, r := range h1.PeerRoutes(family) {
					e2etest.Exec(t, h1.Namespace, "ip", []string{"-4", "-6"}[i], "route", "del", strings.Fields(r)[0], "proto", "141")
				}
			}
		}},
		{"the table is deleted", func() { e2etest.Exec(t, h1.Namespace, "nft", "delete", "table", "inet", "underlay") }},
		{"the parent's address is deleted and added again", func() {
			for _, verb := range []string{"del", "add"} {
				e2etest.Exec(t, h1.Namespace, "ip", "addr", verb, "192.0.2.1/24", "dev", lab.Parent)
			}
		}},
		{"the parent goes down and up", func() {
			e2etest.Exec(t, h1.Namespace, "ip", "link", "set", "dev", lab.Parent, "down")
			e2etest.Exec(t, h1.Namespace, "ip", "link", "set", "dev", lab.Parent, "up")
			// The kernel deletes IPv6 addresses when a link goes down.
			e2etest.Exec(t, h1.Namespace, "ip", "addr", "replace", "2001:db8::1/64", "dev", lab.Parent, "nodad")
			e2etest.Exec(t, h1.Namespace, "ip", "route", "replace", "198.51.100.0/24", "via", "192.0.2.2")
		}},
	} {
		damage.do()
		h1.WaitRoutesTo(peers...)
		e2etest.Eventually(t, damage.name+": the table", func() bool { return strings.Contains(ruleset(), "table "+table) })
		e2etest.PingBoth(t, a.Station, b.Station)
		if t.Failed() {
			t.Fatal(damage.name)
		}
	}
	if out := e2etest.Exec(t, h1.Namespace, "ip", "route", "show", "198.51.100.0/24"); !strings.Contains(out, "192.0.2.2") {
		t.Errorf("route of another program: %q", out)
	}
	if !strings.Contains(ruleset(), "table inet other") {
		t.Error("the table of another program is gone")
	}
}

// replacePod replaces a host by a new machine with a container. Other hosts have routes to
// the blocks of both machines until the old node is removed.
func replacePod(c *e2etest.Cluster, m *e2etest.Node) *e2etest.Attachment {
	c.T.Helper()
	routes := func(o *e2etest.Node) (out []string) {
		for _, r := range append(o.PeerRoutes(4), o.PeerRoutes(6)...) {
			if strings.Contains(r, " via 192.0.2."+m.Name[1:]+" ") || strings.Contains(r, " via 2001:db8::"+m.Name[1:]+" ") {
				out = append(out, strings.Fields(r)[0])
			}
		}
		return out
	}
	others := slices.DeleteFunc(slices.Clone(c.Nodes), func(o *e2etest.Node) bool { return o == m })
	old := routes(others[0])
	m.StopAgent(syscall.SIGKILL)
	if err := errors.Join(m.Reboot(c.T.Context()), os.RemoveAll(m.DataDir)); err != nil {
		c.T.Fatal(err)
	}
	e2etest.MakeLedger(c.T, m.Host)
	m.Configure(e2etest.Keys{"node": m.Name + "-new"})
	c.StartAgents()
	pod := m.Pod("replaced", nil)
	e2etest.Eventually(c.T, "routes to the blocks of both machines", func() bool { return len(routes(others[0])) == 2*len(old) })
	others[0].DeleteNode(m.Name, "--off")
	removed := time.Now()
	for _, o := range others {
		e2etest.Eventually(c.T, "routes to the new machine alone", func() bool {
			now := routes(o)
			return len(now) == len(old) && !slices.ContainsFunc(now, func(r string) bool { return slices.Contains(old, r) })
		})
	}
	if took := time.Since(removed); took > 20*time.Second {
		c.T.Errorf("routes to the old machine were there for %v", took)
	}
	return pod
}

// TestPeersLife: connections survive while agents are killed and restarted, a host's
// address changes, a host gets another block, and a host is removed.
func TestPeersLife(t *testing.T) {
	t.Parallel()
	c := e2etest.NewHostgwCluster(t, 3)
	h1, h2, h3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	a, b := h1.Pod("a", nil), h2.Pod("b", nil)
	h3.Pod("c", nil)
	h1.WaitRoutesTo("192.0.2.2", "2001:db8::2", "192.0.2.3", "2001:db8::3")
	e2etest.PingBoth(t, a.Station, b.Station)

	c.WantNoLoss(a, b, h1, h2)

	// A host returns with another address.
	h2.StopAgent(syscall.SIGKILL)
	e2etest.Exec(t, h2.Namespace, "ip", "addr", "del", "192.0.2.2/24", "dev", lab.Parent)
	e2etest.Exec(t, h2.Namespace, "ip", "addr", "add", "192.0.2.22/24", "dev", lab.Parent)
	c.StartAgents()
	h1.WaitRoutesTo("192.0.2.22", "2001:db8::2", "192.0.2.3", "2001:db8::3")
	e2etest.PingBoth(t, a.Station, b.Station)

	// An agent starts while the datastore is unavailable, and keeps its blocks and
	// routes.
	h1.StopAgent(syscall.SIGKILL)
	h2.StopAgent(syscall.SIGKILL)
	h2.StartAgent(e2etest.Ours)
	h2.WaitReady()
	e2etest.PingBoth(t, a.Station, h2.Pod("late", nil).Station)
	c.StartAgents()

	d := replacePod(c, h3)
	e2etest.PingBoth(t, a.Station, d.Station)
	e2etest.PingBoth(t, b.Station, d.Station)

	// A host fails for good.
	h3.StopAgent(syscall.SIGKILL)
	h1.DeleteNode("h3-new", "--off")
	h1.WaitRoutesTo("192.0.2.22", "2001:db8::2")
	h2.WaitRoutesTo("192.0.2.1", "2001:db8::1")
}
