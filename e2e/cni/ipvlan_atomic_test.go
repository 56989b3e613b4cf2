package cni_test

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// A failed ADD leaves nothing, whichever step fails. The parent stays free, too, and the
// next link may have another mode.
func TestIpvlanAtomic(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	byHand := on("ip link add link eth1 name foreign type ipvlan mode l2", "ip link set foreign up", "ip addr add 192.0.2.77/32 dev foreign")
	tests := []failure{
		{name: "ask: foreign IPAM fails", foreign: `[ $CNI_COMMAND != ADD ] || { echo '{"cniVersion": "1.1.0", "code": 77, "msg": "sold out"}'; exit 1; }`,
			calls: []string{"ADD", "DEL"}, code: 77, texts: []string{`ipam "spy"`, "sold out"}},
		{name: "ask: foreign IPAM gives no address", conf: e2etest.Keys{"mode": "l3", "vlan": 100}, foreign: answers(`{"cniVersion": "1.1.0"}`),
			calls: []string{"ADD", "DEL"}, code: e2etest.CodeIO, texts: []string{`ipam "spy"`, "no addresses"}},
		{name: "configure: address of a foreign IPAM in use on another host", foreign: answers(spied), h2: []string{"ip addr add 192.0.2.77/24 dev eth1"},
			calls: []string{"ADD", "DEL"}, code: e2etest.CodeConflict, texts: []string{"192.0.2.77"}},
		{name: "configure: address of a foreign IPAM in use on the parent", foreign: answers(spied), make: byHand,
			calls: []string{"ADD", "DEL"}, code: e2etest.CodeConflict, texts: []string{"192.0.2.77", "another link"}},
		{name: "configure: requested address in use, with hostAccess", conf: e2etest.Keys{"hostAccess": true}, args: [][2]string{{"IP", "192.0.2.15"}},
			h2: []string{"ip addr add 192.0.2.15/24 dev eth1"}, code: e2etest.CodeConflict, texts: []string{"192.0.2.15"}, quarantined: []string{"192.0.2.15"}},
		{name: "configure: unreachable gateway, with VLAN and flag", code: e2etest.CodeConfig, texts: []string{"routes", "203.0.113.1"},
			conf: e2etest.Merged(e2etest.SubnetKeys(`"routes": [{"dst": "198.51.100.0/24", "gw": "203.0.113.1"}]`), e2etest.Keys{"vlan": 100, "flag": "private"})},
		{name: "configure: second route of a disabled address family, l3s", code: e2etest.CodeConfig, texts: []string{"routes", "2001:db8:7::/48"},
			conf: e2etest.Merged(e2etest.SubnetKeys(`"routes": [{"dst": "2001:db8:7::/48", "mtu": 100}]`), e2etest.Keys{"mode": "l3s"}), make: on("ip netns exec NETNS sysctl -qw net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.default.disable_ipv6=1")},
		{name: "reach: no route to the container", conf: e2etest.Keys{"hostAccess": true, "mode": "l3"}, make: withoutSource, code: e2etest.CodeIO, texts: []string{"host access", "192.0.2.10"}},
	}
	wantAtomic(t, tests, "ipvlan")
}

// A repeated ADD returns the same addresses. With another VLAN, it replaces the first
// link.
func TestIpvlanAgain(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	h := e2etest.OneHost(t)
	none := e2etest.RemainsOf(t, h)
	a := e2etest.Attach(t, h, "c1", e2etest.IpvlanConf(t, h, "l2", "bridge", nil))
	addrs := e2etest.Strings(a.Addrs)
	for _, conf := range []e2etest.Keys{
		{"mode": "l2", "flag": "bridge"},
		{"mode": "l3", "flag": "private", "vlan": 100},
		{"mode": "l3s", "flag": "private", "vlan": 200},
		{"mode": "l2", "flag": "bridge"},
	} {
		a.Conf = e2etest.Conf(t, h, e2etest.Merged(e2etest.Keys{"type": "ipvlan"}, conf))
		a.Add()
		if diff := cmp.Diff(addrs, e2etest.Strings(a.Addrs)); diff != "" {
			t.Errorf("addresses (-first +again):\n%s", diff)
		}
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		switch conf["vlan"] {
		case 100:
			e2etest.WantLinks(t, h, e2etest.OwnVLAN100)
		case 200:
			e2etest.WantLinks(t, h, e2etest.OwnVLAN+"200")
		default:
			e2etest.WantLinks(t, h)
		}
	}
	a.Del()
	e2etest.WantUndone(t, none, e2etest.RemainsOf(t, h))
}

// With linkInContainer, the parent is the container's interface, not the host's interface
// of the same name.
func TestIpvlanLinkInContainer(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	h := e2etest.OneHost(t)
	bystander := e2etest.Attach(t, h, "c0", e2etest.IpvlanConf(t, h, "l3", "vepa", nil))
	for _, mode := range []string{"l2", "l3s"} {
		a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: e2etest.IpvlanConf(t, h, mode, "private", e2etest.Keys{"linkInContainer": true})}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, h, "c"+mode)
		e2etest.IP(t, a.Namespace, "link add eth1 up type bridge")
		a.Add()
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		if shown := e2etest.Exec(t, a.Namespace, "ip", "-d", "link", "show", "dev", "eth0"); !strings.Contains(shown, "eth0@eth1") || !strings.Contains(shown, mode+" private") {
			t.Errorf("link is %s", shown)
		}
		e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
		if _, left, err := a.Link("eth0"); left || err != nil {
			t.Errorf("eth0 is left: %v, %v", left, err)
		}
	}
	e2etest.WantOK(t, "CHECK of the other container", bystander.CNI.Check(t.Context(), bystander.Conf, bystander.Runtime))
	if held := e2etest.ReadRecords(t, h).Held(); len(held) != 1 {
		t.Errorf("allocated: %v", held)
	}
}
