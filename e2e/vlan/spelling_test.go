package vlan_test

import (
	"fmt"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// These tests check that a sub-interface has one set of users, whichever way the
// configurations name it.

// ADD refuses a VLAN on top of a sub-interface that was created on demand, because the
// last user of the lower one would delete both.
func TestVLANOnOneOnDemand(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "vlan")
	h := e2etest.OneHost(t)
	c1 := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, e2etest.Keys{"vlan": 100}))
	const keep = `make it permanent instead: ip link set ` + e2etest.OwnVLAN100 + ` alias ""`
	for i, conf := range []e2etest.Keys{{"master": e2etest.VLAN100, "vlan": 200}, {"master": e2etest.OwnVLAN100, "vlan": 200}} {
		e2etest.WantDenied(t, h, fmt.Sprint("on", i), e2etest.Conf(t, h, conf), e2etest.CodeConfig, "200", `VLAN 100 of "eth1"`, keep)
	}
	e2etest.Exec(t, h.Namespace, "ip", "link", "set", e2etest.OwnVLAN100, "alias", "")
	c4 := e2etest.Attach(t, h, "c4", e2etest.Conf(t, h, e2etest.Keys{"master": e2etest.OwnVLAN100, "vlan": 200}))
	c1.Del()
	e2etest.WantOK(t, "CHECK", c4.CNI.Check(t.Context(), c4.Conf, c4.Runtime))
	c4.Del()
	e2etest.MustLink(t, h.Namespace, e2etest.OwnVLAN100)
}

// A sub-interface that existed before the ADD works as a parent under both names. DEL of
// one container does not remove the host access of another.
func TestVLANOfSomebodyElse(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "vlan")
	h := e2etest.OneHost(t)
	e2etest.IP(t, h.Namespace, "link add link eth1 name eth1.300 type vlan id 300", "link set eth1.300 up",
		"addr add 192.0.2.9/24 dev eth1.300", "addr add 2001:db8::9/64 dev eth1.300 nodad")
	e2etest.IP(t, h.Namespace, "addr flush dev "+lab.Parent)
	onIt := e2etest.StationOn(t, h, "eth1.300")
	c1 := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, e2etest.Keys{"vlan": 300, "hostAccess": true}))
	c2 := e2etest.Attach(t, h, "c2", e2etest.Conf(t, h, e2etest.Keys{"master": "eth1.300", "hostAccess": true}))
	e2etest.PingBoth(t, c1.Station, onIt)
	e2etest.PingBoth(t, c2.Station, onIt)
	c2.Del()
	e2etest.PingBoth(t, c1.Station, onIt)
	c1.Del()
	e2etest.MustLink(t, h.Namespace, "eth1.300")
}

// A repeated ADD with another configuration removes what the attachment no longer uses,
// and keeps the rest.
func TestVLANChanges(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "vlan")
	h := e2etest.OneHost(t)
	c1 := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, e2etest.Keys{"vlan": 11, "hostAccess": true}))
	again := func(more e2etest.Keys, has, hasNot string) {
		t.Helper()
		c1.Conf = e2etest.Conf(t, h, more)
		c1.Add()
		for name, want := range map[string]bool{has: true, hasNot: false} {
			if _, ok, err := h.Link(name); name != "" && (ok != want || err != nil) {
				t.Errorf("%s exists: %v, %v; want %v", name, ok, err, want)
			}
		}
	}
	again(e2etest.Keys{"vlan": 12}, e2etest.OwnVLAN+"12", e2etest.OwnVLAN+"11")
	again(e2etest.Keys{"vlan": 12, "hostAccess": true}, e2etest.OwnVLAN+"12", "")
	again(e2etest.Keys{"vlan": 12}, e2etest.OwnVLAN+"12", "")
	links, err := h.Links()
	if err != nil || len(links) != 3 { // lo, eth1, the sub-interface
		t.Errorf("links %v, %v: the host shim is left", links, err)
	}
	again(nil, lab.Parent, e2etest.OwnVLAN+"12")
	c1.Del()
	e2etest.WantNothingHeld(t, h)
}
