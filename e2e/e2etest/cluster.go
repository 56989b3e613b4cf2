package e2etest

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// Cluster is a number of hosts on one switch, each with an agent. The agent of the first
// host embeds etcd.
type Cluster struct {
	T     *testing.T
	Nodes []*Node
	// kubeconfig is "" without Kubernetes.
	kubeconfig string
}

// NewCluster creates the hosts h1, h2, ... with addresses 192.0.2.1, .2, ..., prepares
// them, and starts their agents.
func NewCluster(t *testing.T, hosts int, prepare ...func(*Node)) *Cluster {
	t.Helper()
	l := lab.Test(t)
	c := &Cluster{T: t}
	for i := range hosts {
		n := i + 1
		addr := netip.MustParseAddr(fmt.Sprintf("192.0.2.%d", n))
		m := NewNode(t, l, fmt.Sprint("h", n), netip.PrefixFrom(addr, 24), netip.MustParsePrefix(fmt.Sprintf("2001:db8::%d/64", n)))
		store := Keys{"etcd": Keys{"endpoints": []string{"http://192.0.2.1:2379"}}}
		if i == 0 {
			store = Keys{"embedded": Keys{"dataDir": m.EtcdDir(), "listen": "192.0.2.1:2379"}}
		}
		m.Configure(Keys{"datastore": store, "interfaces": Keys{"lan": Keys{"name": lab.Parent}}})
		c.Nodes = append(c.Nodes, m)
	}
	for _, m := range c.Nodes {
		for _, f := range prepare {
			f(m)
		}
	}
	c.StartAgents()
	return c
}

// StartAgents starts all stopped agents and waits until they are ready.
func (c *Cluster) StartAgents() {
	c.T.Helper()
	for _, m := range c.Nodes {
		m.StartAgent(Ours)
	}
	for _, m := range c.Nodes {
		m.WaitReady()
	}
}

// LastLines returns the last n lines of a log.
func LastLines(b []byte, n int) string {
	lines := strings.Split(strings.TrimSpace(string(b)), "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}

// Apply creates or changes objects, with underlayctl on the first host, and waits until all nodes know the pools among
// them. lab.Pool and lab.Network return manifests.
func (c *Cluster) Apply(manifests ...string) {
	c.T.Helper()
	out, err := c.Nodes[0].TryApply(manifests...)
	if err != nil {
		c.T.Fatal(err)
	}
	for _, word := range strings.Fields(out) {
		pool, ok := strings.CutPrefix(word, "ippool/")
		if !ok {
			continue
		}
		for _, m := range c.Nodes {
			Within(c.T, func() error {
				_, err := LedgerOf(m.Host).ClusterPool(c.T.Context(), pool)
				return err
			})
		}
	}
}

// ClusterPool is the flat pool "tenants" in the subnets of the hosts, and StickyPool the same with reservations.
var ClusterPool, StickyPool = lab.Pool("tenants", tenantRanges), lab.Pool("tenants", "sticky: true,"+tenantRanges)

const tenantRanges = `
	ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.199, gateway: 192.0.2.1}]},
	ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::1ff", gateway: "2001:db8::1"}]}`
