package agent_test

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestAgentReach: the agent restores the routes and neighbour entries that connect the
// host to its containers after another program deletes them or the host's addresses
// change.
func TestAgentReach(t *testing.T) {
	t.Parallel()
	h := e2etest.NewCluster(t, 1).Nodes[0]
	routed := e2etest.Attach(t, h.Host, "routed", e2etest.HostgwConf(t, h.Host, nil))
	shimmed := e2etest.Attach(t, h.Host, "shimmed", e2etest.WithHostAccess(t, h.Host))
	reached := func(when string) {
		t.Helper()
		began := time.Now()
		for _, a := range slices.Concat(routed.Addrs, shimmed.Addrs) {
			e2etest.Eventually(t, a.String()+" "+when, func() bool {
				ok, err := h.Ping(t.Context(), a, time.Second)
				return ok && err == nil // ping fails while the route is missing
			})
		}
		t.Logf("%s: after %s", when, time.Since(began).Round(time.Millisecond))
	}
	reached("at first")
	// The kernel lists the newest address first. The host keeps its source address.
	e2etest.Exec(t, h.Namespace, "ip", "addr", "add", "2001:db8::5/64", "dev", lab.Parent, "nodad")
	e2etest.Eventually(t, shimmed.ID+" has a neighbour entry for the new address", func() bool {
		return strings.Contains(e2etest.Exec(t, shimmed.Namespace, "ip", "neigh", "show", "nud", "permanent"), "2001:db8::5 ")
	})
	reached("with one more address")

	// Flushed neighbour entries do not wake the agent: it ignores neighbour events
	// because there are too many. The deleted routes wake it.
	e2etest.Exec(t, h.Namespace, "ip", "neigh", "flush", "nud", "permanent", "dev", e2etest.HostShim)
	for _, c := range []*e2etest.Attachment{routed, shimmed} {
		for _, a := range c.Addrs {
			e2etest.Exec(t, h.Namespace, "ip", "route", "flush", a.String())
		}
	}
	reached("without routes and neighbours")

	for _, change := range []string{"delete " + e2etest.HostShim, "set " + e2etest.HostShim + " down", "set " + e2etest.HostShim + " down address 02:00:00:00:00:99"} {
		e2etest.Exec(t, h.Namespace, strings.Fields("ip link "+change)...)
		reached("after ip link " + change)
		e2etest.Eventually(t, "CHECK succeeds", func() bool { return shimmed.CNI.Check(t.Context(), shimmed.Conf, shimmed.Runtime) == nil })
	}

	e2etest.Exec(t, shimmed.Namespace, "ip", "neigh", "flush", "nud", "permanent", "dev", "eth0")
	e2etest.Eventually(t, shimmed.ID+" has its neighbour entries for the host", func() bool { return shimmed.CNI.Check(t.Context(), shimmed.Conf, shimmed.Runtime) == nil })

	e2etest.Exec(t, h.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1")
	e2etest.Exec(t, h.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=0")
	e2etest.Eventually(t, "the host forwards again", func() bool {
		return strings.Count(e2etest.Exec(t, h.Namespace, "sh", "-c", "cat /proc/sys/net/ipv4/conf/ul*/forwarding"), "1") == 1
	})

	// The agent's datastore listens on the host's first address.
	e2etest.Exec(t, h.Namespace, "sysctl", "-qw", "net.ipv4.conf."+lab.Parent+".promote_secondaries=1")
	e2etest.Exec(t, h.Namespace, "ip", "addr", "add", "192.0.2.101/24", "dev", lab.Parent)
	e2etest.Exec(t, h.Namespace, "ip", "addr", "del", "192.0.2.1/24", "dev", lab.Parent)
	e2etest.Exec(t, h.Namespace, "ip", "addr", "add", "192.0.2.1/32", "dev", "lo")
	reached("from another address")
	e2etest.Reaches(t, shimmed.Station, e2etest.Station{Namespace: h.Namespace, Addrs: []netip.Addr{netip.MustParseAddr("192.0.2.101")}})
	e2etest.Eventually(t, shimmed.ID+" has no neighbour entry for the host's former address", func() bool {
		return !strings.Contains(e2etest.Exec(t, shimmed.Namespace, "ip", "neigh", "show", "nud", "permanent"), "192.0.2.1 ")
	})
}

// TestAgentReachBridge: the kernel drops the addresses of a node bridge that goes down.
// They are the gateways of its containers, and the agent restores them.
func TestAgentReachBridge(t *testing.T) {
	t.Parallel()
	h := e2etest.NewCluster(t, 1).Nodes[0]
	c := e2etest.Attach(t, h.Host, "c1", e2etest.HostgwConf(t, h.Host, e2etest.Keys{"bridge": "ul0"}))
	before := e2etest.MustLink(t, h.Namespace, "ul0").Addrs
	for _, change := range []string{"link set ul0 down", "addr flush dev ul0"} {
		e2etest.Exec(t, h.Namespace, strings.Fields("ip "+change)...)
		e2etest.Eventually(t, "the gateways are back after "+change, func() bool {
			return len(e2etest.MustLink(t, h.Namespace, "ul0").Addrs) == len(before)
		})
		e2etest.Reaches(t, c.Station, e2etest.HostStation(t, h.Host))
		e2etest.WantOK(t, "CHECK after "+change, c.CNI.Check(t.Context(), c.Conf, c.Runtime))
	}
}
