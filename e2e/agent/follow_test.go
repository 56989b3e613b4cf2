package agent_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

// waitMTU waits until the interfaces of containers have an MTU. Their CHECK has to agree.
func waitMTU(t *testing.T, mtu int, all ...*e2etest.Attachment) {
	t.Helper()
	for _, a := range all {
		e2etest.Eventually(t, fmt.Sprintf("%s has MTU %d", a.ID, mtu), func() bool { return e2etest.MustLink(t, a.Namespace, "eth0").MTU == mtu })
		e2etest.WantOK(t, "CHECK of "+a.ID, a.CNI.Check(t.Context(), a.Conf, a.Runtime))
	}
}

// pingUnfragmented sends a packet of a size that must not be fragmented.
func pingUnfragmented(t *testing.T, from *lab.Namespace, to netip.Addr, size int) {
	t.Helper()
	e2etest.Exec(t, from, "ping", "-n", "-q", "-c", "1", "-w", "30", "-M", "do", "-s", strconv.Itoa(size-28), to.String())
}

// TestFollowMTU: running containers follow the MTU of their parent, down and up again. One that is configured stays, and
// one that the container's owner has lowered is not exceeded.
func TestFollowMTU(t *testing.T) {
	t.Parallel()
	h := e2etest.NewCluster(t, 1).Nodes[0]
	attach := func(name, conf string) *e2etest.Attachment { return e2etest.Attach(t, h.Host, name, conf) }
	shimmed, routed := attach("shimmed", e2etest.WithHostAccess(t, h.Host)), attach("routed", e2etest.HostgwConf(t, h.Host, nil))
	guarded := attach("guarded", e2etest.Conf(t, h.Host, e2etest.Keys{"guard": true, "hostAccess": true}))
	fixed, tuned := attach("fixed", e2etest.HostgwConf(t, h.Host, e2etest.Keys{"mtu": 1450})), attach("tuned", e2etest.HostgwConf(t, h.Host, nil))
	e2etest.Exec(t, tuned.Namespace, "ip", "link", "set", "eth0", "mtu", "1420")
	for _, mtu := range []int{1400, 9000} {
		e2etest.Exec(t, h.Namespace, "ip", "link", "set", lab.Parent, "mtu", strconv.Itoa(mtu))
		waitMTU(t, mtu, shimmed, routed, guarded)
		waitMTU(t, min(mtu, 1420), tuned)
		waitMTU(t, 1450, fixed)
		for _, a := range []*e2etest.Attachment{shimmed, routed, guarded} {
			pingUnfragmented(t, h.Namespace, a.Addrs[0], mtu)
		}
		// The agent has not seen the last change before the ledger has it.
		e2etest.Eventually(t, "the ledger has the MTU", func() bool {
			all, err := e2etest.LedgerOf(h.Host).Attachments(t.Context(), "")
			return err == nil && !slices.ContainsFunc(all, func(a ipam.AttachmentRecord) bool { return a.Derived.MTUOf != "" && a.Derived.MTU != mtu })
		})
	}
}

// TestFollowOverlayMTU: running containers have the MTU that VXLAN leaves.
func TestFollowOverlayMTU(t *testing.T) {
	t.Parallel()
	c := e2etest.NewOverlayCluster(t, 2, 1, lab.Network("pods", "type: VXLAN, ipam: {pool: pods}, vxlan: {vni: 7}"))
	a, b := c.Nodes[0].Overlaid("a", nil), c.Nodes[1].Overlaid("b", nil)
	waitMTU(t, 1450, a, b)
	for _, mtu := range []int{1400, 1500} {
		for _, h := range c.Nodes {
			e2etest.Exec(t, h.Namespace, "ip", "link", "set", lab.Parent, "mtu", strconv.Itoa(mtu))
		}
		waitMTU(t, mtu-50, a, b)
		pingUnfragmented(t, a.Namespace, b.Addrs[0], mtu-50)
	}
}

// waitRoutes waits until the routes of a container through gateways are as wanted, in a table.
func waitRoutes(t *testing.T, a *e2etest.Attachment, table, want string) {
	t.Helper()
	var got []string
	defer func() {
		if t.Failed() {
			t.Logf("table %s of %s: %q", table, a.ID, got)
		}
	}()
	e2etest.Eventually(t, want, func() bool {
		got = nil
		for line := range strings.Lines(e2etest.Exec(t, a.Namespace, "ip", "-4", "route", "show", "table", table)) {
			if f := strings.Fields(line); f[1] == "via" {
				got = append(got, f[0]+" "+f[2])
			}
		}
		return strings.Join(got, ", ") == want
	})
}

// lanPool returns a cluster pool on the subnet of the hosts, with routes.
func lanPool(routes string) string {
	return lab.Pool("lan", `routes: [`+routes+`],
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.199, gateway: 192.0.2.254}]},
		ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::1ff"}]}`)
}

// TestFollowPoolRoutes: running containers get the routes that their pool has now, also in a table for source-based routing.
// What their owner has added, changed or deleted stays, and so do the routes of a configuration.
func TestFollowPoolRoutes(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 1)
	h := c.Nodes[0]
	c.Apply(lanPool(`{"dst": "10.1.0.0/16"}, {"dst": "10.2.0.0/16"}, {"dst": "10.3.0.0/16"}`))
	plain, edited := e2etest.Attach(t, h.Host, "plain", h.FromPool("lan", nil)), e2etest.Attach(t, h.Host, "edited", h.FromPool("lan", nil))
	none := e2etest.Attach(t, h.Host, "none", e2etest.Conf(t, h.Host, e2etest.Keys{"ipam": json.RawMessage(`{"type": "underlay", "pool": "lan", "routes": []}`)}))
	e2etest.IP(t, plain.Namespace, "route add 192.0.2.0/24 dev eth0 table 1002", "route add 10.1.0.0/16 via 192.0.2.254 table 1002")
	e2etest.IP(t, edited.Namespace, "route replace 10.1.0.0/16 via 192.0.2.9", "route del 10.3.0.0/16", "route add 10.9.0.0/16 via 192.0.2.9")
	c.Apply(lanPool(`{"dst": "10.2.0.0/16", "gw": "192.0.2.253"}, {"dst": "10.3.0.0/16"}, {"dst": "0.0.0.0/0"}`))
	waitRoutes(t, plain, "main", "default 192.0.2.254, 10.2.0.0/16 192.0.2.253, 10.3.0.0/16 192.0.2.254")
	waitRoutes(t, plain, "1002", "default 192.0.2.254, 10.2.0.0/16 192.0.2.253")
	waitRoutes(t, edited, "main", "default 192.0.2.254, 10.1.0.0/16 192.0.2.9, 10.2.0.0/16 192.0.2.253, 10.9.0.0/16 192.0.2.9")
	waitRoutes(t, none, "main", "")
	e2etest.Eventually(t, "CHECK succeeds", func() bool { return plain.CNI.Check(t.Context(), plain.Conf, plain.Runtime) == nil })
	e2etest.IP(t, plain.Namespace, "route del 10.3.0.0/16")
	e2etest.WantErrorText(t, "CHECK", plain.CNI.Check(t.Context(), plain.Conf, plain.Runtime), "has no route 10.3.0.0/16")

	// The gateway does not follow, and the node says so.
	c.Apply(strings.Replace(lanPool(""), "192.0.2.254", "192.0.2.252", 1))
	h.WantStatus(`2 containers of network "lan" have a gateway that their pool no longer has`)
	c.Apply(lanPool(""))
	h.WantStatus()
}

// TestFollowServices: running containers, with and without guard, reach the Services that their Network has now, through the
// address that the host has now. One that has no way to the host is reported.
func TestFollowServices(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	h := c.Nodes[1] // the first one has the datastore at its address
	network := func(services string) string {
		return lab.Network("lan", "type: Macvlan, ipam: {pool: lan}, macvlan: {parent: eth1, services: {extraRanges: ["+services+"]}}")
	}
	c.Apply(lanPool(""), network(`"10.96.0.0/16", "10.97.0.0/16"`))
	all := []*e2etest.Attachment{
		e2etest.Attach(t, h.Host, "shimmed", h.FromPool("lan", e2etest.Keys{"services": true})),
		e2etest.Attach(t, h.Host, "guarded", h.FromPool("lan", e2etest.Keys{"services": true, "guard": true})),
	}
	e2etest.Attach(t, h.Host, "early", h.FromPool("lan", nil))
	e2etest.IP(t, h.Namespace, "addr add 10.98.0.1/32 dev lo") // as kube-proxy does with IPVS
	c.Apply(network(`"10.96.0.0/16", "10.98.0.0/16"`))
	reached := func(via string) {
		t.Helper()
		for _, a := range all {
			waitRoutes(t, a, "main", "10.96.0.0/16 "+via+", 10.98.0.0/16 "+via)
			pingUnfragmented(t, a.Namespace, netip.MustParseAddr("10.98.0.1"), 100)
			e2etest.WantOK(t, "CHECK of "+a.ID, a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		}
	}
	reached("192.0.2.2")
	e2etest.Eventually(t, "the problem of the third container", func() bool {
		s, err := h.API.Status(t.Context())
		return err == nil && strings.Contains(fmt.Sprint(s.Problems), `1 containers were attached to network "lan" before it had services`)
	})
	e2etest.IP(t, h.Namespace, "addr del 192.0.2.2/24 dev "+lab.Parent, "addr add 192.0.2.12/24 dev "+lab.Parent)
	reached("192.0.2.12")
}

// TestFollowVirtualAddress: running containers reach a virtual address of keepalived on whichever host has it. They do so
// without a resync of the agent, which comes every 30 seconds.
func TestFollowVirtualAddress(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	h := c.Nodes[0]
	all := []*e2etest.Attachment{
		e2etest.Attach(t, h.Host, "shimmed", e2etest.WithHostAccess(t, h.Host)),
		e2etest.Attach(t, h.Host, "guarded", e2etest.Conf(t, h.Host, e2etest.Keys{"guard": true})),
	}
	for i := range 3 { // at most one of them has the luck of a resync
		holder := c.Nodes[i%2]
		e2etest.IP(t, holder.Namespace, "addr add 192.0.2.200/32 dev "+lab.Parent)
		for _, a := range all {
			e2etest.IP(t, a.Namespace, "neigh flush dev eth0") // as after the announcement of keepalived; permanent entries stay
			e2etest.Exec(t, a.Namespace, "ping", "-n", "-q", "-c", "1", "-w", "15", "192.0.2.200")
		}
		e2etest.IP(t, holder.Namespace, "addr del 192.0.2.200/32 dev "+lab.Parent)
	}
}

// TestFollowHostgw: containers of hostgw stay connected when a restart of the host's network creates their bridge and the
// uplink anew, and when a reload of its firewall deletes their masquerading.
func TestFollowHostgw(t *testing.T) {
	t.Parallel()
	h := e2etest.NewCluster(t, 1).Nodes[0]
	create := func() {
		e2etest.IP(t, h.Namespace, "link add br0 up type bridge", "addr add 10.5.1.1/24 dev br0", "addr add fd05:0:0:1::1/64 dev br0 nodad",
			"link add up0 up type veth peer name up1", "link set up1 up")
		e2etest.Exec(t, h.Namespace, "sysctl", "-qw", "net.ipv4.conf.up0.forwarding=0")
	}
	create()
	a := e2etest.Attach(t, h.Host, "bridged", e2etest.HostgwConf(t, h.Host, e2etest.Keys{"bridge": "br0", "master": "up0", "ipMasq": true}))
	e2etest.IP(t, h.Namespace, "link del br0", "link del up0")
	create()
	e2etest.Eventually(t, "CHECK succeeds", func() bool { return a.CNI.Check(t.Context(), a.Conf, a.Runtime) == nil })
	e2etest.Eventually(t, "the uplink forwards", func() bool {
		return e2etest.Exec(t, h.Namespace, "cat", "/proc/sys/net/ipv4/conf/up0/forwarding") == "1\n"
	})
	began := time.Now()
	for range 4 {
		e2etest.Exec(t, h.Namespace, "nft", "flush", "ruleset")
		e2etest.Eventually(t, "masquerading", func() bool {
			return strings.Contains(e2etest.Exec(t, h.Namespace, "nft", "list", "tables"), "underlay-masquerade")
		})
	}
	if took := time.Since(began); took > time.Minute {
		t.Errorf("after %s: the agent restores masquerading only at its resyncs", took)
	}
}

// TestGuestCannotFollow: the agent cannot change the MTU of a virtual machine, and says so while it differs.
func TestGuestCannotFollow(t *testing.T) {
	t.Parallel()
	h := e2etest.NewCluster(t, 1).Nodes[0]
	g := e2etest.Rewire(h.Host, e2etest.Attach(t, h.Host, "launcher", e2etest.Conf(t, h.Host, e2etest.Keys{"guard": true})))
	for _, mtu := range []string{"1400", "1500"} {
		e2etest.IP(t, h.Namespace, "link set "+lab.Parent+" mtu "+mtu)
		e2etest.Eventually(t, "the status for MTU "+mtu, func() bool {
			out, _ := h.TryCtl("status")
			return strings.Contains(out, "virtual machines started: "+g.Pod.Runtime.ContainerID) == (mtu == "1400")
		})
		if got := e2etest.MustLink(t, g.Pod.Namespace, g.NIC).MTU; got != 1500 {
			t.Errorf("%s has MTU %d, and its guest 1500", g.NIC, got)
		}
	}
}
