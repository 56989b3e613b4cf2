package cluster_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// newRacks returns two hosts with the label rack: h1 on the segment Near with "a", and h2 behind a router on Far with "b".
func newRacks(t *testing.T) (c *e2etest.Cluster, h1, h2 *e2etest.Node) {
	t.Helper()
	c = e2etest.NewCluster(t, 2, func(m *e2etest.Node) {
		if m.Name == "h1" {
			m.Configure(e2etest.Keys{"labels": e2etest.Keys{"rack": "a"}})
			e2etest.WantOK(t, "router", m.Lab.AddRouter(t.Context()))
			e2etest.WantOK(t, "routes", m.Route(t.Context(), lab.Near))
			return
		}
		m.Configure(e2etest.Keys{"labels": e2etest.Keys{"rack": "b"}})
		e2etest.WantOK(t, "move", m.Move(t.Context(), lab.Far, 2))
	})
	return c, c.Nodes[0], c.Nodes[1]
}

// racksPool returns the pool "racks" with four addresses of each family in Near and in Far. near and far are more fields of
// their ranges, and more of the pool.
func racksPool(near, far, more string) string {
	return lab.Pool("racks", fmt.Sprintf(`routes: [{dst: 0.0.0.0/0}, {dst: "::/0"}],
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.103, gateway: 192.0.2.254, %[1]s},
			{subnet: 198.51.100.0/24, start: 198.51.100.100, end: 198.51.100.103, gateway: 198.51.100.254, %[2]s}]},
		ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::103", gateway: "2001:db8::fe", %[1]s},
			{subnet: "2001:db8:1::/64", start: "2001:db8:1::100", end: "2001:db8:1::103", gateway: "2001:db8:1::fe", %[2]s}]},
		%[3]s`, near, far, more))
}

const inRackA, inRackB = "nodeSelector: {matchLabels: {rack: a}}", "nodeSelector: {matchLabels: {rack: b}}"

// lanNetwork returns the network "lan" of the pool "racks", with more fields.
func lanNetwork(more string) string {
	return lab.Network("lan", "type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: racks}, "+more)
}

func podArgs(namespace, name string) [][2]string {
	return [][2]string{{"K8S_POD_NAMESPACE", namespace}, {"K8S_POD_NAME", name}}
}

// wantIn checks that the addresses of an attachment are in the subnets of a segment.
func wantIn(a *e2etest.Attachment, segment [2]netip.Prefix) *e2etest.Attachment {
	a.T.Helper()
	if !segment[0].Contains(a.Addrs[0]) || !segment[1].Contains(a.Addrs[1]) {
		a.T.Errorf("%s has %v, which are not in %v", a.ID, a.Addrs, segment)
	}
	return a
}

// waitNetwork waits until the NodeState of a host has this message about the network "lan"; "" means that it is ready.
func waitNetwork(m *e2etest.Node, message string, outdated int32) {
	m.T.Helper()
	e2etest.Within(m.T, func() error {
		var s v1alpha1.NodeState
		if err := json.Unmarshal([]byte(m.Ctl("get", "nodestate", m.Name, "-o", "json")), &s); err != nil {
			return err
		}
		if !slices.ContainsFunc(s.Status.Networks, func(n v1alpha1.NodeNetwork) bool {
			return n.Name == "lan" && n.Ready == (message == "") && strings.Contains(n.Message, message) && n.OutdatedPods == outdated
		}) {
			return fmt.Errorf("%s reports %+v, want %q and %d outdated pods", m.Name, s.Status.Networks, message, outdated)
		}
		return nil
	})
}

// relabel restarts the agent of a host with another rack.
func relabel(m *e2etest.Node, rack string) {
	m.T.Helper()
	m.StopAgent(syscall.SIGTERM)
	m.Configure(e2etest.Keys{"labels": e2etest.Keys{"rack": rack}})
	m.StartAgent(e2etest.Ours)
	m.WaitReady()
}

// TestRacks: one pool serves two racks, by selectors or by the addresses of the hosts.
func TestRacks(t *testing.T) {
	t.Parallel()
	for name, selectors := range map[string][2]string{"selectors": {inRackA, inRackB}, "addresses": {}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c, h1, h2 := newRacks(t)
			c.Apply(racksPool(selectors[0], selectors[1], "sticky: true"), lanNetwork(""))
			conf, db := h1.FromPool("racks", nil), podArgs("default", "db-0")

			// An owner is refused in another rack, and has its address when it returns.
			first := wantIn(e2etest.Attach(t, h1.Host, "db1", conf, db...), lab.Near)
			first.Del()
			_, moved := e2etest.NewContainer(t, h2.Host, "db2")
			moved.Args = db
			_, err := h2.CNI(e2etest.Ours).Add(t.Context(), conf, moved)
			rack := map[string]string{"selectors": "the nodes with rack=a", "addresses": "the nodes on 192.0.2.0/24"}[name]
			e2etest.WantError(t, err, 11, "reserved for default/db-0", first.Addrs[0].String(), rack)
			far := wantIn(e2etest.Attach(t, h2.Host, "far", conf), lab.Far)
			near := e2etest.Attach(t, h1.Host, "db3", conf, db...)
			if !slices.Equal(near.Addrs, first.Addrs) {
				t.Errorf("the owner has %v in its first rack, and had %v", near.Addrs, first.Addrs)
			}
			e2etest.PingBoth(t, near.Station, far.Station)

			requested := h2.FromPool("racks", e2etest.Keys{"args": e2etest.Keys{"cni": e2etest.Keys{"ips": []string{"192.0.2.50"}}}})
			e2etest.WantDenied(t, h2.Host, "requested", requested, 7, "192.0.2.50", "for other nodes")

			// A full rack takes nothing from the other, also if its host has lost its addresses at a restart.
			for i := range 3 {
				wantIn(e2etest.Attach(t, h2.Host, fmt.Sprint("c", i), conf), lab.Far)
			}
			h2.StopAgent(syscall.SIGTERM)
			e2etest.WantOK(t, "ip", h2.IP(t.Context(), "addr flush dev eth1 scope global", "addr add 198.18.0.2/32 dev eth1",
				"route add default via 198.51.100.254 dev eth1 onlink"))
			e2etest.WantOK(t, "ip", h2.Lab.Switch.IP(t.Context(), "route add 198.18.0.2 dev br1"))
			c.StartAgents()
			e2etest.WantDenied(t, h2.Host, "full", conf, 11, "no free address in 198.51.100.100-198.51.100.103", "for other nodes")
			wantIn(e2etest.Attach(t, h1.Host, "near", conf), lab.Near)
		})
	}
}

// TestRackLabels: a host that no range, or not the network, selects says so in its status and in the error of an ADD. Its
// containers keep their addresses.
func TestRackLabels(t *testing.T) {
	t.Parallel()
	c, h1, h2 := newRacks(t)
	c.Apply(racksPool(inRackA, inRackB, "cooldown: 1s"), lanNetwork(""))
	waitNetwork(h2, "", 0)
	conf := h1.FromPool("racks", nil)
	near, far := e2etest.Attach(t, h1.Host, "a", conf), e2etest.Attach(t, h2.Host, "a", conf)
	e2etest.Attach(t, h2.Host, "b", conf).Del()

	relabel(h2, "none")
	const noRange = `of pool "racks" selects this node`
	waitNetwork(h2, noRange, 1)
	e2etest.WantDenied(t, h2.Host, "c", conf, 11, noRange)
	e2etest.WantError(t, far.CNI.Status(t.Context(), conf), 50, noRange)
	e2etest.WantOK(t, "CHECK", far.CNI.Check(t.Context(), far.Conf, far.Runtime))
	e2etest.PingBoth(t, near.Station, far.Station)
	waitHeld := func(want ...netip.Addr) {
		t.Helper()
		e2etest.Within(t, func() error {
			all, err := h1.Blocks()
			all = slices.DeleteFunc(all, func(b datastore.BlockSpec) bool { return b.Node != "h2" })
			if err == nil && (len(all) != len(want) || slices.ContainsFunc(all, func(b datastore.BlockSpec) bool { return !slices.Contains(want, b.CIDR.Addr()) })) {
				err = fmt.Errorf("h2 holds %+v, want %v", all, want)
			}
			return err
		})
	}
	waitHeld(far.Addrs...)
	far.Del()
	waitHeld()

	relabel(h2, "b")
	waitNetwork(h2, "", 0)
	c.Apply(lanNetwork("nodeSelector: {matchLabels: {kubernetes.io/hostname: h1}}"))
	const excluded = `spec.nodeSelector of network "lan" does not select this node`
	waitNetwork(h2, excluded, 0)
	e2etest.Eventually(t, "the ledger has the selection", func() bool {
		networks, _ := e2etest.LedgerOf(h2.Host).Networks(t.Context())
		return networks["lan"].Excluded
	})
	h2.StopAgent(syscall.SIGKILL)
	e2etest.WantDenied(t, h2.Host, "d", conf, 11, excluded)

	// A container whose configuration was made from another version of the network is outdated.
	e2etest.Attach(t, h1.Host, "b", h1.FromPool("racks", e2etest.Keys{"networkRevision": "0"}))
	waitNetwork(h1, "", 1)
	c.Apply(lab.Network("lan", "type: Macvlan, macvlan: {parent: eth9}, ipam: {pool: racks}"))
	waitNetwork(h1, `no interface "eth9"`, 1)
}

// TestRangeVLAN: containers are in the VLAN of their range, on a sub-interface of the host or on one that is created for them.
func TestRangeVLAN(t *testing.T) {
	testutil.Require(t, "vlan")
	t.Parallel()
	c := e2etest.NewCluster(t, 2, func(m *e2etest.Node) {
		m.Configure(e2etest.Keys{"labels": e2etest.Keys{"rack": map[string]string{"h1": "a", "h2": "b"}[m.Name]}})
	})
	h1, h2 := c.Nodes[0], c.Nodes[1]
	// The switch routes between the VLANs. h2 has a sub-interface of its own.
	e2etest.WantOK(t, "router", h1.Lab.Switch.IP(t.Context(), "link add link br0 name v10 up type vlan id 10", "addr add 10.1.0.1/24 dev v10",
		"link add link br0 name v20 up type vlan id 20", "addr add 10.2.0.1/24 dev v20"))
	e2etest.Exec(t, h1.Lab.Switch, "sysctl", "-qw", "net.ipv4.ip_forward=1")
	e2etest.WantOK(t, "sub-interface", h2.IP(t.Context(), "link add link eth1 name pods up type vlan id 20"))
	c.Apply(lab.Pool("racks", `routes: [{dst: 0.0.0.0/0}], ipv4: {ranges: [{subnet: 10.1.0.0/24, gateway: 10.1.0.1, vlan: 10, `+inRackA+`},
		{subnet: 10.2.0.0/24, gateway: 10.2.0.1, vlan: 20, `+inRackB+`}]}`), lanNetwork(""))
	conf, before := h1.FromPool("racks", nil), e2etest.Exec(t, h1.Namespace, "ip", "-o", "link", "show", "type", "vlan")
	a, _ := e2etest.AttachAny(t, h1.Host, "a", conf)
	b, _ := e2etest.AttachAny(t, h2.Host, "b", conf)
	e2etest.PingBoth(t, a.Station, b.Station)
	waitNetwork(h1, "", 0)
	waitNetwork(h2, "", 0)
	e2etest.WantDenied(t, h1.Host, "c", h1.FromPool("racks", e2etest.Keys{"vlan": 30}), 7, "are in VLAN 10")
	_, err := h1.TryApply(lab.Network("lan", "type: Macvlan, macvlan: {parent: eth1, vlan: 10}, ipam: {pool: racks}"))
	e2etest.WantErrorText(t, "a network with another VLAN", err, "has vlan 20, and the network has vlan 10")

	relabel(h2, "a")
	waitNetwork(h2, "", 1)
	for _, x := range []*e2etest.Attachment{a, b} {
		e2etest.WantOK(t, "CHECK", x.CNI.Check(t.Context(), x.Conf, x.Runtime))
		x.Del()
	}
	if after := e2etest.Exec(t, h1.Namespace, "ip", "-o", "link", "show", "type", "vlan"); after != before {
		t.Errorf("h1 is left with %s", after)
	}
	e2etest.MustLink(t, h2.Namespace, "pods")
}

// TestNamespaceQuota: the pods of a namespace get no more addresses than the quota, on all hosts together, also by naming the
// network again and again. Other namespaces are not affected.
func TestNamespaceQuota(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	c.Apply(lab.Pool("shared", "quota: {perNamespace: 3}, ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.199}]}"))
	conf := h1.FromPool("shared", nil)
	add := func(m *e2etest.Node, namespace, name string, interfaces int) (del func(), err error) {
		t.Helper()
		_, rt := e2etest.NewContainer(t, m.Host, name)
		rt.Args = podArgs(namespace, name)
		for i := 0; i < interfaces && err == nil; i++ {
			rt.IfName = fmt.Sprint("net", i)
			_, err = m.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
		}
		return func() {
			rt.IfName = "net0"
			e2etest.WantOK(t, "DEL", m.CNI(e2etest.Ours).Del(t.Context(), conf, rt))
		}, err
	}
	waitUsed := func(want int) {
		t.Helper()
		e2etest.Eventually(t, fmt.Sprint("the datastore has ", want, " used addresses of the namespace"), func() bool {
			all, _ := h1.Blocks()
			return len(slices.DeleteFunc(all, func(b datastore.BlockSpec) bool { return !b.InUse || !strings.HasPrefix(b.Owner, "shop/") })) == want
		})
	}
	refusal := []string{`namespace "shop" has 3 addresses of pool "shared"`, "raise spec.quota.perNamespace"}
	del, err := add(h1, "shop", "greedy", 6)
	e2etest.WantError(t, err, 11, refusal...)
	waitUsed(3)
	_, err = add(h2, "shop", "refused", 1)
	e2etest.WantError(t, err, 11, refusal...)
	_, err = add(h2, "shop2", "other", 3)
	e2etest.WantOK(t, "another namespace", err)
	del()
	waitUsed(2)
	_, err = add(h2, "shop", "next", 1)
	e2etest.WantOK(t, "after a DEL", err)

	// Without its agent, a host still counts its own addresses, and uses its spares.
	h2.WaitSpares("shared")
	h2.StopAgent(syscall.SIGKILL)
	_, err = add(h2, "shop2", "alone", 1)
	e2etest.WantError(t, err, 11, `namespace "shop2" has 3 addresses`)
	_, err = add(h2, "shop3", "spare", 1)
	e2etest.WantOK(t, "without the agent", err)
}
