package cni_test

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// DEL succeeds whatever was deleted before. It leaves no link and no address, and no
// record that would bind the parent to its mode.
func TestIpvlanDel(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	reconfigured := func(conf e2etest.Keys) func(*testing.T, *lab.Host, *e2etest.Attachment) {
		return func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Forget(h)
			a.Conf = e2etest.Conf(t, h, e2etest.Merged(e2etest.Keys{"type": "ipvlan"}, conf))
		}
	}
	tests := []struct {
		name  string
		conf  e2etest.Keys
		spoil func(t *testing.T, h *lab.Host, a *e2etest.Attachment)
		gone  bool // the container's namespace is gone
	}{
		// The reference plugin fails here.
		{name: "no master, no default route, no prevResult", spoil: reconfigured(e2etest.Keys{"master": ""})},
		{name: "netns gone", conf: e2etest.Keys{"mode": "l3s"}, gone: true, spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", a.ID)
		}},
		{name: "no CNI_NETNS, no prevResult", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Forget(h)
			a.Runtime.NetNS = ""
		}},
		{name: "netns is no namespace", conf: e2etest.Keys{"flag": "vepa"}, spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Runtime.NetNS = filepath.Join(h.DataDir, "ledger.lock")
		}},
		{name: "link gone", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) { e2etest.IP(t, a.Namespace, "link delete eth0") }},
		{name: "ipam removed, l3", conf: e2etest.Keys{"mode": "l3"}, spoil: reconfigured(e2etest.Keys{"mode": "l3", "ipam": nil})},
		{name: "macvlan now", spoil: reconfigured(e2etest.Keys{"type": "macvlan"})},
		{name: "no ipam", conf: e2etest.Keys{"ipam": nil}, spoil: reconfigured(e2etest.Keys{"ipam": nil})},
		{name: "everything has become invalid", spoil: reconfigured(e2etest.Keys{"mode": "l4", "flag": "x", "mac": "x", "mtu": 99999, "vlan": -1})},
		{name: "host-local", conf: e2etest.Keys{"mode": "l3", "ipam": e2etest.HostLocal}, spoil: func(*testing.T, *lab.Host, *e2etest.Attachment) {}},
		{name: "parent gone", conf: e2etest.Keys{"mode": "l3"}, spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.IP(t, h.Namespace, "link delete eth1")
		}},
	}
	h := e2etest.OneHost(t)
	for i, test := range tests { // the last test deletes the parent
		t.Run(test.name, func(t *testing.T) {
			a, _ := e2etest.AttachAny(t, h, fmt.Sprintf("c%d", i), e2etest.Conf(t, h, e2etest.Merged(e2etest.Keys{"type": "ipvlan"}, test.conf)), e2etest.Ours, e2etest.Reference)
			if n := len(e2etest.ReadRecords(t, h).Attachments); n != 1 {
				t.Errorf("%d attachments are in the ledger after ADD, want 1", n)
			}
			test.spoil(t, h, a)
			a.DelTwice(h, test.gone)
			wantFiles(t, h, 0)
		})
	}
}

// GC removes only links and records of ipvlan attachments of its own network. That
// includes those without addresses, which also bind the parent's mode.
func TestIpvlanGC(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	h := e2etest.OneHost(t)
	conf := e2etest.Keys{"type": "ipvlan", "mode": "l2", "flag": "private"}
	stays := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, conf))
	goes := e2etest.Attach(t, h, "c2", e2etest.Conf(t, h, conf))
	bare, _ := e2etest.AttachAny(t, h, "c3", e2etest.Conf(t, h, e2etest.Merged(conf, e2etest.Keys{"ipam": nil})))
	other, _ := e2etest.AttachAny(t, h, "c4", e2etest.Conf(t, h, e2etest.Merged(conf, e2etest.Keys{"name": "other", "ipam": nil})))
	gc := func(valid ...*e2etest.Attachment) {
		t.Helper()
		list := []types.GCAttachment{}
		for _, a := range valid {
			list = append(list, types.GCAttachment{ContainerID: a.ID, IfName: "eth0"})
		}
		_, err := e2etest.Call{Verb: "GC", Plugin: "ipvlan"}.Run(t, h, e2etest.Conf(t, h, e2etest.Merged(conf, e2etest.Keys{"cni.dev/valid-attachments": list})))
		e2etest.WantOK(t, "GC", err)
	}
	gc(stays)
	e2etest.WantNoLink(t, goes.Namespace)
	e2etest.WantNoLink(t, bare.Namespace)
	e2etest.WantOK(t, "CHECK of the valid", stays.CNI.Check(t.Context(), stays.Conf, stays.Runtime))
	e2etest.MustLink(t, other.Namespace, "eth0")
	if held := e2etest.ReadRecords(t, h).Held(); len(held) != 1 || len(held[stays.ID]) != 2 {
		t.Errorf("allocated: %v, want only those of %s", held, stays.ID)
	}
	gc()
	e2etest.WantNoLink(t, stays.Namespace)
	// The other network's attachment still binds the parent's mode.
	e2etest.WantDenied(t, h, "c5", e2etest.Conf(t, h, e2etest.Merged(conf, e2etest.Keys{"mode": "l3"})), e2etest.CodeParent, other.ID)
	e2etest.WantOK(t, "DEL", other.CNI.Del(t.Context(), other.Conf, other.Runtime))
	e2etest.Attach(t, h, "c6", e2etest.Conf(t, h, e2etest.Merged(conf, e2etest.Keys{"mode": "l3"})))
}

// STATUS returns the reason why an ADD would fail.
func TestIpvlanStatus(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	h := e2etest.OneHost(t)
	cni := h.CNI(e2etest.Ours)
	e2etest.WantOK(t, "STATUS", cni.Status(t.Context(), e2etest.IpvlanConf(t, h, "l3s", "private", nil)))
	e2etest.WantOK(t, "STATUS with a VLAN", cni.Status(t.Context(), e2etest.IpvlanConf(t, h, "l3s", "private", e2etest.Keys{"vlan": 100})))
	e2etest.WantLinks(t, h) // STATUS creates nothing
	e2etest.WantError(t, cni.Status(t.Context(), e2etest.IpvlanConf(t, h, "l2", "bridge", e2etest.Keys{"master": "nosuch0"})), e2etest.CodeStatus, `"nosuch0"`)
	e2etest.WantError(t, cni.Status(t.Context(), e2etest.IpvlanConf(t, h, "l2", "bridge", e2etest.Keys{"master": "nosuch0.100"})), e2etest.CodeStatus, `"nosuch0"`)
	e2etest.IP(t, h.Namespace, "link set eth1 down")
	e2etest.WantOK(t, "STATUS with a master that is down", cni.Status(t.Context(), e2etest.IpvlanConf(t, h, "l2", "bridge", nil)))
}
