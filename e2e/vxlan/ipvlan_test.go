package vxlan_test

import (
	"encoding/json"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestSegmentIpvlan: ipvlan links work in a segment as macvlan links do, in l2 and in l3.
// They have the MAC of the segment veth.
func TestSegmentIpvlan(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	h := e2etest.OneHost(t)
	before := e2etest.HostLinks(t, h)
	for i, mode := range []string{"l2", "l3"} {
		conf := e2etest.Chain(t, "red", e2etest.SegmentKeys(5001+i, nil), e2etest.Keys{"type": "ipvlan", "mode": mode, "ipam": e2etest.TenantRanges})
		a, b := e2etest.Attach(t, h, mode+"a", conf), e2etest.Attach(t, h, mode+"b", conf)
		e2etest.PingBoth(t, a.Station, b.Station)
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		if veth := e2etest.MustLink(t, h.Namespace, "lg500"+string(rune('1'+i))); a.MAC != veth.MAC {
			t.Errorf("%s has MAC %s, the segment veth %s", mode, a.MAC, veth.MAC)
		}
		a.Del()
		b.Del()
		e2etest.WantNothing(t, h, before, a.Namespace, b.Namespace)
	}
}

// TestOverlayBehindIpvlan: packets of a layer 3 ipvlan link leave by its parent and
// ignore the host's VXLAN routes, so ADD refuses the chain.
func TestOverlayBehindIpvlan(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	h := e2etest.OneHost(t)
	e2etest.AddUplink(t, h, "pods", 1, 1430)
	for mode, text := range map[string]string{"l3": "ipvlan link in mode l3", "l3s": "ipvlan link in mode l3s", "l2": "ipvlan link"} {
		conf := e2etest.Chain(t, "pods", e2etest.Keys{"type": "ipvlan", "master": lab.Parent, "mode": mode,
			"ipam": json.RawMessage(`{"type": "underlay", "ranges": [[{"subnet": "10.5.1.0/24"}]]}`)}, e2etest.OverlayKeys(nil))
		n, rt := e2etest.NewContainer(t, h, "c"+mode)
		_, err := h.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
		e2etest.WantError(t, err, e2etest.CodeConfig, "mode: routed", text, "hostgw, bridge or ptp")
		e2etest.WantOK(t, "DEL", h.CNI(e2etest.Ours).Del(t.Context(), conf, rt))
		e2etest.WantNoLink(t, n)
		e2etest.WantNothingHeld(t, h)
	}
}
