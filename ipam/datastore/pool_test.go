package datastore_test

import (
	"net/netip"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

func TestPoolIPAM(t *testing.T) {
	t.Parallel()
	flat := datastoretest.Pool("lan", `ipv4: {ranges: [{subnet: 192.0.2.0/24}]}, ipv6: {ranges: [{subnet: "2001:db8::/64"}]},
		routes: [{dst: 0.0.0.0/0}], sticky: true, stickyFor: 1h, cooldown: 1s`)
	flat.UID = "u"
	got, err := flat.IPAM()
	if err != nil {
		t.Fatal(err)
	}
	if a := got.RangeSets[0][0].Address(netip.MustParseAddr("192.0.2.7")).Prefix.String(); a != "192.0.2.7/24" {
		t.Errorf("a container gets %s", a)
	}
	got.RangeSets = nil
	want := ipam.Pool{
		Name: "lan", UID: "u", BlockSize: 32, BlockSizeIPv6: 128, Routes: []ipam.Route{{Dst: netip.MustParsePrefix("0.0.0.0/0")}},
		Sticky: true, StickyFor: time.Hour, Cooldown: time.Second, Quarantine: 10 * time.Minute,
	}
	if diff := cmp.Diff(want, got, cmp.Comparer(func(a, b netip.Prefix) bool { return a == b }), cmp.Comparer(func(a, b netip.Addr) bool { return a == b })); diff != "" {
		t.Errorf("flat (-want +got)\n%s", diff)
	}

	routed, err := datastoretest.Pool("pods", "mode: Routed, ipv4: {ranges: [{subnet: 10.244.0.0/16}]}").IPAM()
	if err != nil {
		t.Fatal(err)
	}
	a := routed.RangeSets[0][0].Address(netip.MustParseAddr("10.244.1.70"))
	if !routed.Routed || routed.BlockSize != 26 || routed.BlockSizeIPv6 != 122 || a.Prefix.String() != "10.244.1.70/26" || a.Gateway.String() != "10.244.1.65" {
		t.Errorf("routed: %+v, a container gets %+v", routed, a)
	}
}

func TestCheckPools(t *testing.T) {
	t.Parallel()
	pool := func(created int64, name, ranges, more string) datastore.Pool {
		p := datastoretest.Pool(name, "ipv4: {ranges: ["+ranges+"]}, "+more)
		p.Created, p.Deleting = created, name == "deleted"
		return p
	}
	got := datastore.CheckPools([]datastore.Pool{
		pool(4, "younger", "{subnet: 10.9.0.0/24}, {subnet: 10.5.0.0/24, start: 10.5.0.100}", ""),
		pool(1, "older", "{subnet: 10.5.0.0/24, end: 10.5.0.100}", ""),
		pool(2, "beside", "{subnet: 10.5.0.0/24, start: 10.5.0.101}", ""),
		pool(3, "of-another-tenant", "{subnet: 10.5.0.0/24}", "tenant: red"),
		pool(5, "routed", "{subnet: 10.6.0.0/24, end: 10.6.0.70}", "mode: Routed"),
		pool(6, "in-a-routed-block", "{subnet: 10.6.0.0/24, start: 10.6.0.120, end: 10.6.0.127}", ""),
		pool(7, "after-the-routed-blocks", "{subnet: 10.6.0.0/24, start: 10.6.0.128, end: 10.6.0.200}", ""),
		pool(8, "blocks", "{subnet: 10.8.0.0/24, end: 10.8.0.100}", "blockSize: {ipv4: 28}"),
		pool(9, "in-a-flat-block", "{subnet: 10.8.0.0/24, start: 10.8.0.101}", "blockSize: {ipv4: 28}"),
		pool(10, "routed-of-another-tenant", "{subnet: 10.6.0.0/25}", "tenant: red, mode: Routed"),
		pool(0, "deleted", "{subnet: 10.7.0.0/24}", ""),
	})
	want := map[string]datastore.Problem{
		"younger":                  {"Overlap", `10.5.0.100-10.5.0.254 overlaps pool "older", which is older`},
		"in-a-routed-block":        {"Overlap", `10.6.0.120-10.6.0.127 overlaps pool "routed", which is older`},
		"in-a-flat-block":          {"Overlap", `10.8.0.96-10.8.0.255 overlaps pool "blocks", which is older`},
		"routed-of-another-tenant": {"Overlap", `10.6.0.0-10.6.0.127 overlaps pool "routed", which is older`},
		"deleted":                  {"Deleting", "the pool is deleted as soon as no network and no container uses it"},
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got)\n%s", diff)
	}
}

func TestCheckNetworks(t *testing.T) {
	t.Parallel()
	pools := []datastore.Pool{
		datastoretest.Pool("pods", "mode: Routed"), datastoretest.Pool("lan", "mode: Flat"),
		datastoretest.Pool("red", "mode: Routed, tenant: red"), datastoretest.Pool("blue", "mode: Flat, tenant: blue"),
	}
	network := func(created int64, name, spec string) datastore.Network {
		n := datastoretest.Network(name, spec)
		n.Created = created
		return n
	}
	got := datastore.CheckNetworks([]datastore.Network{
		network(2, "younger", "type: Segment, segment: {vni: 7}"),
		network(1, "older", "type: VXLAN, ipam: {pool: pods}, vxlan: {vni: 7}"),
		network(0, "new", "type: Segment"),
		network(0, "a", "type: HostGW, ipam: {pool: pods}"),
		network(0, "b", "type: HostGW, ipam: {pool: none}"),
		network(0, "c", "type: HostGW, ipam: {pool: lan}"),
		network(0, "d", "type: HostGW, ipam: {pool: red}"),
		network(0, "e", "type: Segment, ipam: {pool: lan}, segment: {vni: 8}"),
		// eth1 may be on other layer 2 networks in other racks.
		network(1, "f", "type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: lan}"),
		network(2, "g", "type: IPVlan, ipvlan: {parent: eth1}, ipam: {pool: blue}, tenant: blue"),
		network(2, "h", "type: IPVlan, ipvlan: {parent: eth2, mode: L3}, ipam: {pool: pods}"),
	}, pools)
	want := map[string]datastore.Problem{
		"younger": {"VNIInUse", `spec.segment.vni: 7 is used by network "older", which is older`},
		"new":     {"VNIPending", "the network has no VNI yet; the controller or the leading agent allocates one"},
		"b":       {"PoolNotReady", `spec.ipam.pool: there is no valid pool "none"; create it first`},
		"c":       {"PoolNotReady", `spec.ipam.pool: pool "lan" is Flat; a network of type HostGW needs a Routed pool`},
		"d":       {"PoolNotReady", `spec.ipam.pool: pool "red" belongs to tenant "red", and the network to tenant ""`},
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got)\n%s", diff)
	}
}

// TestGrownPool: Kubernetes accepts that an older pool grows over a newer one. It must not allocate the addresses of that
// pool's containers.
func TestGrownPool(t *testing.T) {
	t.Parallel()
	older := datastoretest.Pool("older", "ipv4: {ranges: [{subnet: 10.5.0.0/24}]}")
	older.Created, older.Status.Addresses = 1, []string{"10.5.0.1-10.5.0.99"}
	newer := datastoretest.Pool("newer", "ipv4: {ranges: [{subnet: 10.5.0.0/24, start: 10.5.0.100}]}")
	newer.Created, newer.Status.Addresses = 2, []string{"10.5.0.100-10.5.0.254"}
	want := map[string]datastore.Problem{
		"older": {Reason: "Overlap", Message: `10.5.0.1-10.5.0.254 overlaps pool "newer", which had the addresses first`},
	}
	if diff := cmp.Diff(want, datastore.CheckPools([]datastore.Pool{older, newer})); diff != "" {
		t.Errorf("(-want +got)\n%s", diff)
	}
}
