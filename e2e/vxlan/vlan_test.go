package vxlan_test

import (
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestSegmentVLAN: a segment can use a VLAN of master, whatever the name of the
// sub-interface is. The administrator creates the sub-interface, vxlan never deletes it,
// and the error of ADD has the command if it is missing.
func TestSegmentVLAN(t *testing.T) {
	testutil.Require(t, "vlan")
	t.Parallel()
	b := e2etest.NewLAN(t)
	conf := func(ranges any) string {
		return e2etest.Chain(t, "red", e2etest.SegmentKeys(5001, e2etest.Keys{"vlan": 100}), e2etest.Keys{"type": "macvlan", "mode": "bridge", "ipam": ranges})
	}
	e2etest.WantDenied(t, b.H1, "c0", conf(e2etest.TenantRanges), e2etest.CodeParent, `vlan: 100: master "eth1" has no sub-interface`, "ip link add link eth1 name vlan100 up type vlan id 100; ip addr add ADDRESS/LENGTH dev vlan100")
	e2etest.IP(t, b.H1.Namespace, "link add link eth1 name storage up type vlan id 100")
	e2etest.WantDenied(t, b.H1, "c4", conf(e2etest.TenantRanges), e2etest.CodeParent, `"storage" has no address`)
	e2etest.IP(t, b.H2.Namespace, "link add link eth1 name "+e2etest.VLAN100+" up type vlan id 100", "addr add 10.0.0.2/24 dev "+e2etest.VLAN100)
	e2etest.IP(t, b.H1.Namespace, "addr add 10.0.0.1/24 dev storage")
	before := e2etest.HostLinks(t, b.H1)

	c1, c2 := e2etest.Attach(t, b.H1, "c1", conf(e2etest.TenantRanges)), e2etest.Attach(t, b.H2, "c2", conf(otherTenantRanges))
	if device := e2etest.Exec(t, b.H1.Namespace, "ip", "-d", "link", "show", "vx5001"); !strings.Contains(device, "local 10.0.0.1 dev storage") {
		t.Errorf("device: %s", device)
	}
	for h, other := range map[*lab.Host]string{b.H1: "10.0.0.2", b.H2: "10.0.0.1"} { // as agents do
		e2etest.Exec(t, h.Namespace, "bridge", "fdb", "append", "00:00:00:00:00:00", "dev", "vx5001", "dst", other)
	}
	e2etest.PingBoth(t, c1.Station, c2.Station)
	e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))
	e2etest.WantOK(t, "STATUS", c1.CNI.Status(t.Context(), c1.Conf))
	// The name of the sub-interface as master has the same effect.
	c3 := e2etest.Attach(t, b.H1, "c3", strings.Replace(strings.Replace(c1.Conf, `"vlan":100,`, "", 1), `"master":"eth1"`, `"master":"storage"`, 1))
	c1.Del()
	e2etest.Reaches(t, c3.Station, c2.Station)
	c3.Del()
	e2etest.WantNothing(t, b.H1, before, c1.Namespace, c3.Namespace)
}
