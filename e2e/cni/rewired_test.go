package cni_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// forEachRewired runs a test with a pod of each kind of link that KubeVirt has rewired.
func forEachRewired(t *testing.T, test func(*testing.T, *lab.Host, *e2etest.Guest)) {
	t.Parallel()
	for name, tt := range map[string]struct {
		ifName string
		conf   func(*testing.T, *lab.Host) string
	}{
		"guard":   {"pod1a2b3c4d5e6", func(t *testing.T, h *lab.Host) string { return e2etest.Conf(t, h, e2etest.Keys{"guard": true}) }},
		"hostgw":  {"eth0", func(t *testing.T, h *lab.Host) string { return e2etest.HostgwConf(t, h, nil) }},
		"macvlan": {"net1", routed},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: tt.conf(t, h)}
			a.Namespace, a.Runtime = e2etest.NewContainer(t, h, "launcher")
			a.Runtime.IfName = tt.ifName
			_, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime)
			e2etest.WantOK(t, "ADD", err)
			test(t, h, e2etest.Rewire(h, a))
		})
	}
}

// wantDetached checks that the link and the record of a rewired pod are gone, and that KubeVirt's dummy interface is not.
func wantDetached(t *testing.T, h *lab.Host, g *e2etest.Guest) {
	t.Helper()
	if _, exists, err := g.Pod.Link(g.NIC); exists || err != nil {
		t.Errorf("%s still exists; error: %v", g.NIC, err)
	}
	e2etest.MustLink(t, g.Pod.Namespace, g.Pod.Runtime.IfName)
	e2etest.WantNothingHeld(t, h)
}

// TestRewiredCheck: CHECK takes the addresses from the dummy interface, and the rest from our link.
func TestRewiredCheck(t *testing.T) {
	forEachRewired(t, func(t *testing.T, _ *lab.Host, g *e2etest.Guest) {
		a := g.Pod
		check := func() error { return a.CNI.Check(t.Context(), a.Conf, a.Runtime) }
		e2etest.WantOK(t, "CHECK", check())
		e2etest.IP(t, a.Namespace, "addr flush dev "+a.Runtime.IfName)
		e2etest.WantError(t, check(), e2etest.CodeCheck, a.Runtime.IfName, g.Addrs[0].String())
		e2etest.IP(t, a.Namespace, "link set "+g.NIC+" down")
		e2etest.WantError(t, check(), e2etest.CodeCheck, g.NIC, "down")
	})
}

// TestRewiredAddAndDel: a repeated ADD leaves the link to the guest, and DEL deletes it.
func TestRewiredAddAndDel(t *testing.T) {
	forEachRewired(t, func(t *testing.T, h *lab.Host, g *e2etest.Guest) {
		a := g.Pod
		_, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime)
		e2etest.WantError(t, err, e2etest.CodeLink, "virtual machine", g.NIC)
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
		wantDetached(t, h, g)
	})
}

// TestRewiredGC: GC finds the link by the ledger alone.
func TestRewiredGC(t *testing.T) {
	forEachRewired(t, func(t *testing.T, h *lab.Host, g *e2etest.Guest) {
		g.Pod.Forget(h) // else libcni runs a DEL
		e2etest.WantOK(t, "GC", g.Pod.CNI.GC(t.Context(), g.Pod.Conf))
		wantDetached(t, h, g)
	})
}

// TestRewiredLostLedger: a new ledger has the name, the MAC and the addresses that the link had at the ADD.
func TestRewiredLostLedger(t *testing.T) {
	forEachRewired(t, func(t *testing.T, h *lab.Host, g *e2etest.Guest) {
		a := g.Pod
		attached := func() (all []string) {
			for _, r := range e2etest.ReadRecords(t, h).Attachments {
				if r.Attachment.ContainerID == a.Runtime.ContainerID {
					all = append(append(all, r.Attachment.String(), r.MAC), e2etest.Strings(r.Addresses)...)
				}
			}
			return all
		}
		want := attached()
		e2etest.DeleteLedger(t, h)
		other := e2etest.Attach(t, h, "other", a.Conf)
		if diff := cmp.Diff(want, attached()); diff != "" {
			t.Errorf("(-before +rebuilt):\n%s", diff)
		}
		other.Del()
		e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
		wantDetached(t, h, g)
	})
}
