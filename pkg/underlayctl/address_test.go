package underlayctl

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// TestReleaseInMigration: a reservation does not end while the pod of another node may have the address.
func TestReleaseInMigration(t *testing.T) {
	c := datastore.Client{Backend: datastoretest.NewFake()}
	b, err := c.CreateBlock(t.Context(), datastore.BlockSpec{Pool: "u", PoolName: "lan", CIDR: netip.MustParsePrefix("10.0.0.1/32"), Node: "n1", Standby: "n2",
		Owner: "ns/vm/db", Reservation: ipam.Reservation{Kind: ipam.OwnerVirtualMachine, Interface: "net1", Instance: "one"}})
	if err != nil {
		t.Fatal(err)
	}
	err = endReservation(t.Context(), c, ipam.AddressRecord{Pool: "lan", Address: b.CIDR, Owner: b.Owner})
	if now, _ := c.Block(t.Context(), "lan", b.CIDR); now != b || err == nil || !strings.Contains(err.Error(), "between nodes n1 and n2") {
		t.Errorf("%+v: %v", now, err)
	}
}
