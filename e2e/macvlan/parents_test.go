package macvlan_test

import (
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// newMixed is a cluster of hosts whose uplinks have different names: eth1 on h1, and
// enp3s0 on the others. All agents have the same configuration, with the alias lan for
// the uplink. A single host has no datastore.
func newMixed(t *testing.T, hosts int) *e2etest.Cluster {
	t.Helper()
	return e2etest.NewCluster(t, hosts, func(m *e2etest.Node) {
		if m.Name != "h1" {
			e2etest.IP(t, m.Namespace, "link set eth1 down", "link set eth1 name enp3s0", "link set enp3s0 up",
				"addr replace 2001:db8::"+m.Name[1:]+"/64 dev enp3s0 nodad")
		}
		m.Configure(e2etest.Keys{"interfaces": e2etest.Keys{"lan": e2etest.Keys{"match": "eth1|enp[^.]*"}}})
		if hosts == 1 {
			m.Configure(e2etest.Keys{"datastore": nil})
		}
	})
}

// TestOneConfiguration: one network configuration works on hosts with different interface
// names, with and without running agents.
func TestOneConfiguration(t *testing.T) {
	t.Parallel()
	c := newMixed(t, 2)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	// The name must be unique among all tests on this machine.
	c.Apply(lab.Pool("mixed", `
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.64}]},
		ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::40", end: "2001:db8::ff"}]}`),
		e2etest.PodPool)
	c.Apply(e2etest.PodNetwork, e2etest.RedPool)
	from := func(pool string, more e2etest.Keys) e2etest.Keys {
		return e2etest.Merged(e2etest.Keys{"type": "macvlan", "ipam": e2etest.Keys{"type": "underlay", "pool": pool}}, more)
	}
	var on1, on2 []*e2etest.Attachment
	for _, conf := range []string{
		e2etest.Chain(t, "mixed", from("mixed", e2etest.Keys{"master": "lan", "hostAccess": true})),
		e2etest.Chain(t, "pods", from("pods", e2etest.Keys{"master": "lan", "type": "hostgw"})),
		e2etest.Chain(t, "red", e2etest.SegmentKeys(5001, e2etest.Keys{"master": "lan"}), from("red", nil)),
	} {
		name := string(rune('a' + len(on1)))
		on1, on2 = append(on1, e2etest.Attach(t, h1.Host, name, conf)), append(on2, e2etest.Attach(t, h2.Host, name, conf))
	}
	for i := range on1 {
		e2etest.PingBoth(t, on1[i].Station, on2[i].Station)
	}
	h1.StopAgent(syscall.SIGKILL)
	h2.StopAgent(syscall.SIGKILL)
	for i, a := range on1 {
		e2etest.WantOK(t, "STATUS", a.CNI.Status(t.Context(), a.Conf))
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		a.Del()
		a.Add()
		if i < 2 { // without agents a segment has no peers
			e2etest.PingBoth(t, a.Station, on2[i].Station)
		}
		a.Del()
	}
	e2etest.WantNothingHeld(t, h1.Host)

	for _, a := range on2 {
		e2etest.WantOK(t, "GC", a.CNI.GC(t.Context(), a.Conf))
		e2etest.WantNoLink(t, a.Namespace)
	}
	e2etest.WantNothingHeld(t, h2.Host)
}

// TestOneConfigurationOnVLANs: a parent's alias and its own name lead to the same VLAN
// sub-interface.
func TestOneConfigurationOnVLANs(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan", "vlan")
	h := newMixed(t, 1).Nodes[0].Host
	var all []*e2etest.Attachment
	for _, more := range []e2etest.Keys{{"master": "lan", "vlan": 100}, {"master": "lan.100"}, {"vlan": 100}} {
		a := e2etest.Attach(t, h, "c"+string(rune('0'+len(all))), e2etest.Conf(t, h, e2etest.Merged(e2etest.Keys{"type": "ipvlan"}, more)))
		all = append(all, a)
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		e2etest.WantLinks(t, h, e2etest.OwnVLAN100)
	}
	e2etest.PingBoth(t, all[0].Station, all[1].Station)
	e2etest.PingBoth(t, all[1].Station, all[2].Station)
	for _, a := range all {
		a.Del()
	}
	e2etest.WantLinks(t, h)

	// GC removes a sub-interface that no ledger record uses.
	e2etest.IP(t, h.Namespace, "link add link eth1 name "+e2etest.OwnVLAN100+" type vlan id 100", "link set "+e2etest.OwnVLAN100+" alias underlay up")
	e2etest.WantOK(t, "GC", h.CNI(e2etest.Ours).GC(t.Context(), e2etest.Conf(t, h, e2etest.Keys{"master": "lan.100"})))
	e2etest.WantLinks(t, h)
}
