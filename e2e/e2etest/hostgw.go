package e2etest

import (
	"fmt"
	"net/netip"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// PodPool is the routed pool "pods", and PodNetwork the network of the type hostgw that uses it.
var (
	PodPool = lab.Pool("pods", `mode: Routed,
		ipv4: {ranges: [{subnet: 10.5.0.0/16}]},
		ipv6: {ranges: [{subnet: "fd00:5::/64"}]}`)
	PodNetwork = lab.Network("pods", "type: HostGW, ipam: {pool: pods}")
)

// NewHostgwCluster is a cluster with a routed network.
func NewHostgwCluster(t *testing.T, hosts int) *Cluster {
	t.Helper()
	c := NewCluster(t, hosts)
	c.Apply(PodPool, PodNetwork)
	return c
}

// Pod attaches a container to the routed network.
func (m *Node) Pod(name string, more Keys) *Attachment {
	m.T.Helper()
	return Attach(m.T, m.Host, name, m.FromPool("pods", Merged(Keys{"name": "pods", "type": "hostgw"}, more)))
}

// PeerRoutes returns the agent's routes to other hosts, for one address family.
func (m *Node) PeerRoutes(family int) []string {
	m.T.Helper()
	var out []string
	for line := range strings.Lines(Exec(m.T, m.Namespace, "ip", fmt.Sprint("-", family), "route", "show", "proto", "141", "type", "unicast")) {
		out = append(out, strings.TrimSpace(line))
	}
	return out
}

// WaitRoutesTo waits until the host's peer routes have exactly these next hops, with a route
// of each family for each.
func (m *Node) WaitRoutesTo(vias ...string) {
	m.T.Helper()
	for _, family := range []int{4, 6} {
		want := map[string]bool{}
		for _, v := range vias {
			if netip.MustParseAddr(v).Is4() == (family == 4) {
				want[v] = true
			}
		}
		Eventually(m.T, fmt.Sprintf("routes of %s by way of %v", m.Name, vias), func() bool {
			got := map[string]bool{}
			for _, r := range m.PeerRoutes(family) {
				_, rest, _ := strings.Cut(r, " via ")
				via, _, _ := strings.Cut(rest, " ")
				got[via] = true
			}
			if len(got) != len(want) {
				return false
			}
			for v := range want {
				if !got[v] {
					return false
				}
			}
			return true
		})
	}
}

// WantNoLoss checks that no packet from a to b is lost while the agents of two hosts are
// stopped and restarted.
func (c *Cluster) WantNoLoss(a, b *Attachment, killed, stopped *Node) {
	c.T.Helper()
	lost := make(chan string, 1)
	go func() {
		out, _ := a.Exec(c.T.Context(), "ping", "-n", "-q", "-i", "0.02", "-c", "250", "-W", "2", b.Addrs[0].String())
		lost <- out
	}()
	time.Sleep(500 * time.Millisecond)
	killed.StopAgent(syscall.SIGKILL)
	stopped.StopAgent(syscall.SIGTERM)
	c.StartAgents()
	if out := <-lost; !strings.Contains(out, "250 received") {
		c.T.Errorf("packets lost while two agents restarted:\n%s", out)
	}
}
