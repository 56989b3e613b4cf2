package vlan_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestVLANGoesWithLast: the last user removes a sub-interface that was created on demand,
// whichever plugin allocates the addresses, and however the user is removed.
func TestVLANGoesWithLast(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	del := func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
		e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
	}
	tests := []struct {
		name string
		conf e2etest.Keys
		// leave removes each of the two users.
		leave func(t *testing.T, h *lab.Host, a *e2etest.Attachment)
	}{
		{"macvlan", e2etest.Keys{"type": "macvlan"}, del},
		{"ipvlan l2", e2etest.Keys{"type": "ipvlan"}, del},
		{"ipvlan l3s", e2etest.Keys{"type": "ipvlan", "mode": "l3s", "flag": "private"}, del},
		{"macvlan with host-local", e2etest.Keys{"type": "macvlan", "ipam": e2etest.HostLocal}, del},
		{"ipvlan without addresses", e2etest.Keys{"type": "ipvlan", "ipam": e2etest.Keys{}}, del},
		{"netns gone, and DEL twice", e2etest.Keys{"type": "ipvlan"}, func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", a.ID)
			del(t, h, a)
			del(t, h, a)
		}},
		{"no CNI_NETNS, no prevResult", e2etest.Keys{"type": "macvlan"}, func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			rt := *a.Runtime
			rt.NetNS = ""
			_, err := e2etest.Call{Verb: "DEL", Runtime: &rt}.Run(t, h, e2etest.Conf(t, h, e2etest.Keys{"vlan": 100}))
			e2etest.WantOK(t, "DEL", err)
			e2etest.WantNoLink(t, a.Namespace)
		}},
		{"vlan removed from the configuration", e2etest.Keys{"type": "ipvlan"}, func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Conf = e2etest.Conf(t, h, e2etest.Keys{"type": "ipvlan"})
			del(t, h, a)
		}},
		{"forgotten by the runtime", e2etest.Keys{"type": "ipvlan", "mode": "l3"}, func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			collectOthers(t, h, e2etest.Keys{"type": "ipvlan", "mode": "l3", "vlan": 100}, a)
		}},
	}
	h := e2etest.OneHost(t)
	for i, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			conf := e2etest.Conf(t, h, e2etest.Merged(test.conf, e2etest.Keys{"vlan": 100}))
			c1, _ := e2etest.AttachAny(t, h, fmt.Sprintf("a%d", i), conf, e2etest.Ours, e2etest.Reference)
			c2, _ := e2etest.AttachAny(t, h, fmt.Sprintf("b%d", i), conf, e2etest.Ours, e2etest.Reference)
			e2etest.WantLinks(t, h, e2etest.OwnVLAN100)
			test.leave(t, h, c1)
			e2etest.WantLinks(t, h, e2etest.OwnVLAN100)
			e2etest.WantOK(t, "CHECK of the other", c2.CNI.Check(t.Context(), c2.Conf, c2.Runtime))
			test.leave(t, h, c2)
			e2etest.WantLinks(t, h)
			e2etest.WantNothingHeld(t, h)
		})
	}
}

// collectOthers is a GC to which all attachments in the ledger are valid except gone.
func collectOthers(t *testing.T, h *lab.Host, conf e2etest.Keys, gone *e2etest.Attachment) {
	t.Helper()
	valid := []types.GCAttachment{}
	for _, rec := range e2etest.ReadRecords(t, h).Attachments {
		if a := rec.Attachment; a.ContainerID != gone.Runtime.ContainerID {
			valid = append(valid, types.GCAttachment{ContainerID: a.ContainerID, IfName: a.IfName})
		}
	}
	_, err := e2etest.Call{Verb: "GC", Plugin: conf["type"].(string)}.Run(t, h, e2etest.Conf(t, h, e2etest.Merged(conf, e2etest.Keys{"cni.dev/valid-attachments": valid})))
	e2etest.WantOK(t, "GC", err)
}

// A sub-interface that existed before the ADD is never removed, whatever name the
// configuration uses for it.
func TestVLANStays(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	tests := []struct {
		name, made string // made is the name and alias that its creator chose
		conf       e2etest.Keys
	}{
		{"by id", e2etest.VLAN100, e2etest.Keys{"master": lab.Parent, "vlan": 100}},
		{"by id, with an alias", e2etest.VLAN100 + " alias tenants", e2etest.Keys{"master": lab.Parent, "vlan": 100}},
		{"by its name", e2etest.VLAN100, e2etest.Keys{"master": e2etest.VLAN100}},
		{"by another name", "tenants", e2etest.Keys{"master": "tenants"}},
	}
	for i, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			e2etest.IP(t, h.Namespace, "link add link eth1 name "+test.made+" up type vlan id 100")
			name := strings.Fields(test.made)[0]
			conf := e2etest.Conf(t, h, e2etest.Merged(test.conf, e2etest.Keys{"type": e2etest.VLANPlugins[i%len(e2etest.VLANPlugins)]}))
			c1, c2 := e2etest.Attach(t, h, "c1", conf), e2etest.Attach(t, h, "c2", conf)
			e2etest.Reaches(t, c1.Station, c2.Station)
			e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), conf, c1.Runtime))
			c1.Del()
			c2.Del()
			e2etest.WantLinks(t, h, name)
			e2etest.WantNothingHeld(t, h)
			_, err := e2etest.Call{Verb: "GC", Plugin: e2etest.VLANPlugins[i%len(e2etest.VLANPlugins)]}.Run(t, h, e2etest.Conf(t, h, e2etest.Merged(test.conf, e2etest.Keys{"cni.dev/valid-attachments": nil})))
			e2etest.WantOK(t, "GC", err)
			e2etest.WantLinks(t, h, name)
		})
	}
}

// If master has the name of a missing sub-interface, such as eth1.100, ADD creates it.
// This is the same as vlan 100 on its parent, and the sub-interface exists as long as
// either configuration has a user.
func TestVLANByMaster(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	for _, kind := range e2etest.VLANPlugins {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			byName := e2etest.Conf(t, h, e2etest.Keys{"type": kind, "master": e2etest.VLAN100})
			byID := e2etest.Conf(t, h, e2etest.Keys{"type": kind, "vlan": 100})
			twice := e2etest.Conf(t, h, e2etest.Keys{"type": kind, "master": e2etest.VLAN100, "vlan": 100})
			c1, c2, c3 := e2etest.Attach(t, h, "c1", byName), e2etest.Attach(t, h, "c2", byID), e2etest.Attach(t, h, "c3", twice)
			e2etest.PingBoth(t, c1.Station, c2.Station)
			e2etest.Reaches(t, c1.Station, c3.Station)
			e2etest.WantLinks(t, h, e2etest.OwnVLAN100)
			for _, c := range []*e2etest.Attachment{c1, c2, c3} {
				e2etest.WantOK(t, "CHECK", c.CNI.Check(t.Context(), c.Conf, c.Runtime))
			}
			c1.Add() // with an existing sub-interface
			c1.Del()
			c3.Del()
			e2etest.WantLinks(t, h, e2etest.OwnVLAN100)
			c1.Add()
			c2.Del()
			e2etest.WantLinks(t, h, e2etest.OwnVLAN100)
			c1.Del()
			e2etest.WantLinks(t, h)
			e2etest.WantNothingHeld(t, h)
		})
	}
}

// If ADD cannot use a sub-interface, it leaves it unchanged and creates nothing.
func TestVLANDenied(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	tests := []struct {
		name  string
		conf  e2etest.Keys
		make  []string // commands for iproute2's batch mode
		code  uint
		texts []string
	}{
		{"another kind has the name", e2etest.Keys{"vlan": 100}, []string{"link add " + e2etest.OwnVLAN100 + " up type bridge"},
			e2etest.CodeParent, []string{"vlan", e2etest.OwnVLAN100, `VLAN 100 of "eth1"`}},
		{"another VLAN has the name", e2etest.Keys{"vlan": 100}, []string{"link add link eth1 name " + e2etest.OwnVLAN100 + " up type vlan id 7"},
			e2etest.CodeParent, []string{"vlan", e2etest.OwnVLAN100, `VLAN 100 of "eth1"`}},
		{"a VLAN of another parent has the name", e2etest.Keys{"vlan": 100}, []string{"link add br1 up type bridge", "link add link br1 name " + e2etest.OwnVLAN100 + " up type vlan id 100"},
			e2etest.CodeParent, []string{"vlan", e2etest.OwnVLAN100, `VLAN 100 of "eth1"`}},
		{"the VLAN has another name", e2etest.Keys{"vlan": 100}, []string{"link add link eth1 name tenants up type vlan id 100"},
			e2etest.CodeParent, []string{"vlan", `VLAN 100 of "eth1"`, `"tenants"`, "master"}},
		{"two VLANs at once", e2etest.Keys{"master": e2etest.VLAN100, "vlan": 200}, nil, e2etest.CodeConfig, []string{"vlan", "200", `VLAN 100 of "eth1"`}},
		{"no parent of that name", e2etest.Keys{"master": "eth7.100"}, nil, e2etest.CodeParent, []string{"master", `"eth7"`}},
		{"no VLAN of that number", e2etest.Keys{"master": "eth1.4095"}, nil, e2etest.CodeParent, []string{"master", `"eth1.4095"`}},
		{"MTU above the parent's", e2etest.Keys{"vlan": 100, "mtu": 1501}, nil, e2etest.CodeConfig, []string{"mtu", "1501", "1500"}},
		{"MTU above the sub-interface's", e2etest.Keys{"vlan": 100, "mtu": 1500}, []string{"link add link eth1 name eth1.100 mtu 1400 up type vlan id 100"},
			e2etest.CodeConfig, []string{"mtu", "1500", "1400"}},
		{"host without address", e2etest.Keys{"type": "macvlan", "vlan": 100, "hostAccess": true}, []string{"addr flush dev eth1"}, e2etest.CodeTryAgain, []string{"hostAccess", `"eth1"`, "address"}},
		{"late failure: unreachable gateway", e2etest.Merged(e2etest.Keys{"vlan": 100}, e2etest.SubnetKeys(`"routes": [{"dst": "198.51.100.0/24", "gw": "203.0.113.1"}]`)), nil,
			e2etest.CodeConfig, []string{"routes", "203.0.113.1"}},
	}
	h := e2etest.OneHost(t)
	for i, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			defer e2etest.RestoreHost(t, h)
			if len(test.make) > 0 {
				e2etest.IP(t, h.Namespace, test.make...)
			}
			e2etest.WantDenied(t, h, fmt.Sprintf("c%d", i), e2etest.Conf(t, h, e2etest.Merged(e2etest.Keys{"type": e2etest.VLANPlugins[i%len(e2etest.VLANPlugins)]}, test.conf)), test.code, test.texts...)
		})
	}
}

// With hostAccess, the host also reaches containers on a VLAN: from its address on the
// sub-interface or, with macvlan, also from the parent's address.
func TestVLANHostAccess(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	for _, kind := range e2etest.VLANPlugins {
		for _, at := range []string{e2etest.VLAN100, lab.Parent} {
			if kind == "ipvlan" && at == lab.Parent {
				continue // refused; see TestIpvlanHostAccess
			}
			t.Run(kind+", "+at, func(t *testing.T) {
				t.Parallel()
				h := e2etest.OneHost(t)
				if at == e2etest.VLAN100 {
					e2etest.IP(t, h.Namespace, "addr flush dev eth1", "link add link eth1 name eth1.100 up type vlan id 100",
						"addr add 192.0.2.1/24 dev eth1.100", "addr add 2001:db8::1/64 dev eth1.100 nodad")
				}
				none := e2etest.RemainsOf(t, h)
				conf := e2etest.Conf(t, h, e2etest.Keys{"type": kind, "vlan": 100, "hostAccess": true})
				c1, c2 := e2etest.Attach(t, h, "c1", conf), e2etest.Attach(t, h, "c2", conf)
				e2etest.PingBoth(t, e2etest.StationOn(t, h, at), c1.Station)
				e2etest.Reaches(t, c1.Station, c2.Station)
				e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), conf, c1.Runtime))
				c1.Del()
				e2etest.PingBoth(t, e2etest.StationOn(t, h, at), c2.Station)
				c2.Del()
				e2etest.WantUndone(t, none, e2etest.RemainsOf(t, h))
			})
		}
	}
}

// If an ADD was killed while it created a sub-interface, the next ADD uses the remains,
// and GC removes them.
func TestVLANUnfinished(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	h, conf := e2etest.OneHost(t), e2etest.Keys{"type": "ipvlan", "vlan": 100}
	died := func() {
		e2etest.IP(t, h.Namespace, "link add link eth1 name "+e2etest.OwnVLAN100+" group "+e2etest.UnfinishedGroup+" type vlan id 100")
	}
	c1 := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, conf)) // creates the ledger
	c1.Del()
	died()
	_, err := e2etest.Call{Verb: "GC", Plugin: "ipvlan"}.Run(t, h, e2etest.Conf(t, h, e2etest.Merged(conf, e2etest.Keys{"cni.dev/valid-attachments": nil})))
	e2etest.WantOK(t, "GC", err)
	e2etest.WantLinks(t, h)
	died()
	c1.Add()
	e2etest.WantLinks(t, h, e2etest.OwnVLAN100)
	c1.Del()
	e2etest.WantLinks(t, h)
}
