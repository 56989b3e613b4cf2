package cni_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// routed is Conf with a default route and a route to a network behind a router.
func routed(t *testing.T, h *lab.Host) string {
	return e2etest.Conf(t, h, e2etest.Keys{"mtu": 1500, "ipam": json.RawMessage(`{"type": "underlay",
		"ranges": [[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.19"}],
			[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::10", "rangeEnd": "2001:db8::19"}]],
		"routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}, {"dst": "198.51.100.0/24", "gw": "192.0.2.254"}]}`)})
}

// CHECK detects what changed since the ADD, and its error names it.
func TestCheckNotices(t *testing.T) {
	t.Parallel()
	inside := func(command string) func(*testing.T, *lab.Host, *e2etest.Attachment) {
		return func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Exec(t, a.Namespace, strings.Fields(command)...)
		}
	}
	outside := func(command string) func(*testing.T, *lab.Host, *e2etest.Attachment) {
		return func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Exec(t, h.Namespace, strings.Fields(command)...)
		}
	}
	tests := []struct {
		name   string
		change func(t *testing.T, h *lab.Host, a *e2etest.Attachment)
		code   uint
		texts  []string
	}{
		{"MTU", inside("ip link set eth0 mtu 1400"), e2etest.CodeCheck, []string{"eth0", "MTU 1400", "1500"}},
		{"IPv4 address deleted", inside("ip addr del 192.0.2.10/24 dev eth0"), e2etest.CodeCheck, []string{"eth0", "192.0.2.10/24"}},
		{"IPv6 address deleted", inside("ip addr del 2001:db8::10/64 dev eth0"), e2etest.CodeCheck, []string{"eth0", "2001:db8::10/64"}},
		{"down", inside("ip link set eth0 down"), e2etest.CodeCheck, []string{"eth0", "down"}},
		{"MAC", inside("ip link set eth0 address 02:00:00:00:00:99"), e2etest.CodeCheck, []string{"eth0", "02:00:00:00:00:99"}},
		{"mode", inside("ip link set eth0 type macvlan mode private"), e2etest.CodeCheck, []string{"eth0", "private", "bridge"}},
		{"own route deleted", inside("ip route del 198.51.100.0/24"), e2etest.CodeCheck, []string{"eth0", "198.51.100.0/24"}},
		{"default route deleted", inside("ip route del default"), e2etest.CodeCheck, []string{"eth0", "0.0.0.0/0"}},
		{"link deleted", inside("ip link delete eth0"), e2etest.CodeCheck, []string{"eth0"}},
		{"link of another kind", func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			inside("ip link delete eth0")(t, h, a)
			inside("ip link add eth0 type bridge")(t, h, a)
		}, e2etest.CodeCheck, []string{"eth0", "bridge", "macvlan"}},
		{"parent deleted", outside("ip link delete eth1"), e2etest.CodeParent, []string{"master", "eth1"}},
		{"link on another parent", func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			outside("ip link add br1 up type bridge")(t, h, a)
			a.Conf = strings.Replace(a.Conf, lab.Parent, "br1", 1)
		}, e2etest.CodeCheck, []string{"eth0", "br1"}},
		{"netns deleted", func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			outside("ip netns delete "+a.ID)(t, h, a)
		}, e2etest.CodeEnvironment, []string{"CNI_NETNS"}},
		{"ledger record missing", func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Steal(t, h, a, "")
		}, e2etest.CodeCheck, []string{"ledger", "c1/eth0"}},
		{"ledger record of another attachment", func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Steal(t, h, a, "thief")
		}, e2etest.CodeCheck, []string{"ledger", "192.0.2.10"}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			a := e2etest.Attach(t, h, "c1", routed(t, h))
			e2etest.WantOK(t, "CHECK before", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
			test.change(t, h, a)
			e2etest.WantError(t, a.CNI.Check(t.Context(), a.Conf, a.Runtime), test.code, test.texts...)
		})
	}
}

// CHECK ignores changes by later plugins in the chain, by Multus and by administrators.
func TestCheckIgnores(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	a := e2etest.Attach(t, h, "c1", routed(t, h))
	for _, command := range []string{
		"ip route replace default via 192.0.2.253 dev eth0",
		"ip link add net1 up type bridge",
		"ip route replace default dev net1",
		"ip -6 route replace default dev net1",
		"ip addr add 203.0.113.1/24 dev eth0",
		"ip route add 203.0.113.128/25 via 192.0.2.254",
		"ip link set eth0 promisc on",
	} {
		e2etest.Exec(t, a.Namespace, strings.Fields(command)...)
		e2etest.WantOK(t, "CHECK after "+command, a.CNI.Check(t.Context(), a.Conf, a.Runtime))
	}
}

// CHECK fails if duplicate address detection finds the container's address on another
// machine.
func TestCheckNoticesDuplicate(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	a := e2etest.Attach(t, b.H1, "c1", e2etest.Conf(t, b.H1, nil))
	e2etest.Exec(t, b.H2.Namespace, "ip", "addr", "add", a.Addrs[1].String()+"/64", "dev", lab.Parent, "nodad")
	e2etest.Exec(t, a.Namespace, "ip", "addr", "del", a.Addrs[1].String()+"/64", "dev", "eth0")
	e2etest.Exec(t, a.Namespace, "ip", "addr", "add", a.Addrs[1].String()+"/64", "dev", "eth0")
	e2etest.Eventually(t, "the kernel detects the duplicate", func() bool {
		return strings.Contains(e2etest.Exec(t, a.Namespace, "ip", "addr", "show", "dev", "eth0"), "dadfailed")
	})
	e2etest.WantError(t, a.CNI.Check(t.Context(), a.Conf, a.Runtime), e2etest.CodeCheck, a.Addrs[1].String(), "DAD")
}

// CHECK without prevResult fails and names the missing key.
func TestCheckNeedsPrevResult(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	a := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, nil))
	_, err := e2etest.Call{Verb: "CHECK", Runtime: a.Runtime}.Run(t, h, e2etest.Conf(t, h, nil))
	e2etest.WantError(t, err, e2etest.CodeConfig, "prevResult")
	_, err = e2etest.Call{Verb: "CHECK", Runtime: a.Runtime}.Run(t, h, e2etest.Conf(t, h, e2etest.Keys{"prevResult": e2etest.Keys{"cniVersion": "1.1.0"}}))
	e2etest.WantError(t, err, e2etest.CodeCheck, "prevResult", "eth0")
}
