package vlan_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// CHECK detects what changed since the ADD of a link on a VLAN sub-interface, or of an
// ipvlan link.
func TestVLANCheck(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	inside := func(lines ...string) func(*testing.T, *lab.Host, *e2etest.Attachment) {
		return func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			own := strings.NewReplacer("V4", a.Addrs[0].String()+"/24", "V6", a.Addrs[1].String()+"/64")
			e2etest.IP(t, a.Namespace, own.Replace(strings.Join(lines, "\n")))
		}
	}
	outside := func(lines ...string) func(*testing.T, *lab.Host, *e2etest.Attachment) {
		return func(t *testing.T, h *lab.Host, a *e2etest.Attachment) { e2etest.IP(t, h.Namespace, lines...) }
	}
	// configured changes the value of a key in the configuration.
	configured := func(old, by string) func(*testing.T, *lab.Host, *e2etest.Attachment) {
		return func(t *testing.T, _ *lab.Host, a *e2etest.Attachment) {
			conf := strings.Replace(a.Conf, old, by, 1)
			if conf == a.Conf {
				t.Fatalf("%s is not in %s", old, conf)
			}
			a.Conf = conf
		}
	}
	const moved = "link set " + e2etest.OwnVLAN100 + " down\nlink set " + e2etest.OwnVLAN100 + " name moved\nlink set moved up"
	macvlan, l2, l3 := e2etest.Keys{"type": "macvlan", "vlan": 100}, e2etest.Keys{"type": "ipvlan", "vlan": 100}, e2etest.Keys{"type": "ipvlan", "vlan": 100, "mode": "l3"}
	tests := []struct {
		name   string
		conf   e2etest.Keys
		change func(t *testing.T, h *lab.Host, a *e2etest.Attachment)
		code   uint
		texts  []string
	}{
		{"mode", l2, inside("link set eth0 type ipvlan mode l3"), e2etest.CodeCheck, []string{"eth0", "mode l3", "l2"}},
		{"mode, by another link", l3, outside("link add link " + e2etest.OwnVLAN100 + " name other type ipvlan mode l3s"), e2etest.CodeCheck, []string{"eth0", "mode l3s", "l3"}},
		{"flag", l2, inside("link set eth0 type ipvlan mode l2 private"), e2etest.CodeCheck, []string{"eth0", "flag private", "bridge"}},
		{"another mode in the configuration", l3, configured(`"l3"`, `"l3s"`), e2etest.CodeCheck, []string{"eth0", "mode l3", "l3s"}},
		{"another VLAN in the configuration, without sub-interface", l2, configured("100", "200"), e2etest.CodeCheck, []string{"vlan", e2etest.OwnVLAN + "200"}},
		{"another VLAN in the configuration", macvlan, func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			outside("link add link eth1 name eth1.200 up type vlan id 200")(t, h, a)
			configured("100", "200")(t, h, a)
		}, e2etest.CodeCheck, []string{"eth0", "eth1.200"}},
		{"no VLAN in the configuration", l2, configured(`"vlan":100`, `"vlan":0`), e2etest.CodeCheck, []string{"eth0", `"eth1"`}},
		{"sub-interface has another VLAN ID", l2, outside(moved, "link add link eth1 name "+e2etest.OwnVLAN100+" up type vlan id 7"), e2etest.CodeCheck, []string{"vlan", e2etest.OwnVLAN100, "100"}},
		{"sub-interface of another parent", macvlan, outside(moved, "link add br1 up type bridge", "link add link br1 name "+e2etest.OwnVLAN100+" up type vlan id 100"),
			e2etest.CodeCheck, []string{"vlan", e2etest.OwnVLAN100, "100"}},
		{"sub-interface deleted, together with the link", l2, outside("link delete " + e2etest.OwnVLAN100), e2etest.CodeCheck, []string{"vlan", e2etest.OwnVLAN100}},
		{"down", l3, inside("link set eth0 down"), e2etest.CodeCheck, []string{"eth0", "down"}},
		{"IPv4 address deleted", l2, inside("addr del V4 dev eth0"), e2etest.CodeCheck, []string{"eth0", "address 192.0.2."}},
		{"IPv6 address deleted", l3, inside("addr del V6 dev eth0"), e2etest.CodeCheck, []string{"eth0", "address 2001:db8::"}},
		{"MTU", e2etest.Merged(l2, e2etest.Keys{"mtu": 1500}), inside("link set eth0 mtu 1400"), e2etest.CodeCheck, []string{"eth0", "MTU 1400", "1500"}},
		{"link of another kind", l2, inside("link delete eth0", "link add eth0 up type bridge"), e2etest.CodeCheck, []string{"eth0", "bridge", "ipvlan"}},
		{"ledger record missing", l3, func(t *testing.T, h *lab.Host, a *e2etest.Attachment) { e2etest.Steal(t, h, a, "") }, e2etest.CodeCheck, []string{"ledger", "/eth0"}},
		{"parent deleted", l2, outside("link delete eth1"), e2etest.CodeParent, []string{"master", "eth1"}},
	}
	h := e2etest.OneHost(t)
	for i, test := range tests { // the last test deletes the parent
		t.Run(test.name, func(t *testing.T) {
			a := e2etest.Attach(t, h, fmt.Sprintf("c%d", i), e2etest.Conf(t, h, test.conf))
			e2etest.WantOK(t, "CHECK before", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
			test.change(t, h, a)
			e2etest.WantError(t, a.CNI.Check(t.Context(), a.Conf, a.Runtime), test.code, test.texts...)
			e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
			e2etest.WantNothingHeld(t, h)
			if i < len(tests)-1 {
				e2etest.RestoreHost(t, h)
			}
		})
	}
}
