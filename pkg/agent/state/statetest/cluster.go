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
	for _, text := range []string{
		`{"name":"pods","mode":"routed","ranges":[[{"subnet":"10.5.0.0/16"}]]}`, `{"name":"far","mode":"routed","ranges":[[{"subnet":"10.6.0.0/16"}]]}`,
		`{"name":"flat","mode":"flat","ranges":[[{"subnet":"10.7.0.0/16"}]]}`,
	} {
		p, err := datastore.LoadPool([]byte(text))
		must(t, err)
		p, err = c.CreatePool(t.Context(), p)
		must(t, err)
		c.pools[p.Name] = p.UID
	}
	c.addNetwork("pods", datastore.NetworkSpec{Pool: "pods", Type: datastore.HostGW})
	c.addNetwork("far", datastore.NetworkSpec{Pool: "far", Type: datastore.VXLAN, VNI: 7})
	c.addNetwork("seg", datastore.NetworkSpec{Pool: "flat", Type: datastore.Segment, VNI: 8})
	return c
}

func (c *Cluster) addNetwork(name string, s datastore.NetworkSpec) {
	c.Helper()
	_, err := c.CreateNetwork(c.Context(), datastore.Network{Meta: datastore.Meta{Name: name}, NetworkSpec: s})
	must(c, err)
}

// AddNode adds the record of a node.
func (c *Cluster) AddNode(id datastore.NodeID, address string) {
	c.Helper()
	_, err := c.CreateNode(c.Context(), id, datastore.NodeSpec{Hostname: string(id), Addresses: []netip.Addr{netip.MustParseAddr(address)}})
	must(c, err)
}

// Claim gives a node a block of a pool.
func (c *Cluster) Claim(pool, cidr string, node datastore.NodeID) datastore.Block {
	c.Helper()
	b, err := c.CreateBlock(c.Context(), datastore.BlockSpec{Pool: c.pools[pool], CIDR: netip.MustParsePrefix(cidr), Node: node})
	must(c, err)
	return b
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
