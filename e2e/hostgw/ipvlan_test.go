package hostgw_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestHostgwBehindIpvlan: hostgw connects layer 3 ipvlan links to a network, and refuses
// links whose packets bypass the host's routes.
func TestHostgwBehindIpvlan(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	b := e2etest.NewIpvlanLAN(t, "l3")
	conf := func(h *lab.Host, first, more e2etest.Keys) string {
		return e2etest.Chain(t, "pods",
			e2etest.Merged(e2etest.Keys{"type": "ipvlan", "master": lab.Parent, "mode": "l3", "ipam": e2etest.IPAMBehind(h)}, first),
			e2etest.Merged(e2etest.Keys{"type": "hostgw", "master": lab.Parent, "network": "w"}, more))
	}
	for _, h := range []*lab.Host{b.H1, b.H2} {
		e2etest.WriteNetworks(t, h, map[string]ipam.NetworkState{"w": {Ready: true, MasqueradeReady: true}})
	}
	for _, tt := range []struct {
		first, more e2etest.Keys
		text        string
	}{
		{nil, e2etest.Keys{"ipMasq": true}, "ipMasq: "},
		{e2etest.Keys{"mode": "l2"}, nil, "ipvlan link in mode l2"},
		{e2etest.Keys{"type": "macvlan", "mode": "bridge"}, nil, "macvlan link in mode bridge"},
	} {
		n, rt := e2etest.NewContainer(t, b.H1, "denied")
		bad := conf(b.H1, tt.first, tt.more)
		_, err := b.H1.CNI(e2etest.Ours).Add(t.Context(), bad, rt)
		e2etest.WantError(t, err, e2etest.CodeConfig, tt.text, "l3s")
		e2etest.WantOK(t, "DEL", b.H1.CNI(e2etest.Ours).Del(t.Context(), bad, rt))
		e2etest.WantNoLink(t, n)
		e2etest.Exec(t, b.H1.Namespace, "ip", "netns", "delete", n.ID)
	}
	c1, c2 := e2etest.Attach(t, b.H1, "c1", conf(b.H1, nil, nil)), e2etest.Attach(t, b.H2, "c2", conf(b.H2, nil, nil))
	e2etest.PingBoth(t, c1.Station, c2.Station)
	e2etest.PingBoth(t, c1.Station, e2etest.HostStation(t, b.H2))
	e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))
	c1.Del()
	c2.Del()
}
