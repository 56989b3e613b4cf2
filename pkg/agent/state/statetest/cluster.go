package statetest

import (
	"net/netip"
	"testing"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// Cluster is a datastore with the networks pods (hostgw, 10.5.0.0/16), far (VXLAN, 10.6.0.0/16) and seg (a segment).
type Cluster struct {
	testing.TB
	datastore.Client
	Fake  *datastoretest.Fake
	pools map[string]string // UIDs by name
}

// NewCluster makes a Cluster without nodes.
func NewCluster(t testing.TB) *Cluster {
	t.Helper()
	b := datastoretest.NewFake()
	c := &Cluster{t, datastore.Client{Backend: b}, b, make(map[string]string)}
	for _, p := range [][2]string{
		{"pods", "mode: Routed, ipv4: {ranges: [{subnet: 10.5.0.0/16}]}"},
		{"far", "mode: Routed, ipv4: {ranges: [{subnet: 10.6.0.0/16}]}"},
		{"flat", "ipv4: {ranges: [{subnet: 10.7.0.0/16}]}"},
	} {
		c.pools[p[0]] = datastoretest.PutPool(t, c.Client, p[0], p[1]).UID
	}
	datastoretest.PutNetwork(t, c.Client, "pods", "type: HostGW, ipam: {pool: pods}")
	datastoretest.PutNetwork(t, c.Client, "far", "type: VXLAN, ipam: {pool: far}, vxlan: {vni: 7}")
	datastoretest.PutNetwork(t, c.Client, "seg", "type: Segment, ipam: {pool: flat}, segment: {vni: 8}")
	return c
}

// AddNode adds the record of a node.
func (c *Cluster) AddNode(id datastore.NodeID, address string) {
	c.Helper()
	must(c, c.SetNode(c.Context(), id, datastore.NodeSpec{Hostname: string(id), Addresses: []netip.Addr{netip.MustParseAddr(address)}}))
}

// Claim gives a node a block of a pool.
func (c *Cluster) Claim(pool, cidr string, node datastore.NodeID) datastore.Block {
	c.Helper()
	b, err := c.CreateBlock(c.Context(), datastore.BlockSpec{Pool: c.pools[pool], PoolName: pool, CIDR: netip.MustParsePrefix(cidr), Node: node})
	must(c, err)
	return b
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
