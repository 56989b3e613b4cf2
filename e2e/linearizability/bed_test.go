package linearizability_test

import (
	"fmt"
	"net/netip"
	"os"
	"testing"

	"github.com/underlay-cni/underlay/e2e/lab"
)

const (
	hosts   = 3
	members = lab.EtcdMembers
	// soft has fewer addresses than all workers together want.
	softPool = `{"name": "soft", "mode": "flat", "sticky": "preferred", "ranges": [
		[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.64", "rangeEnd": "192.0.2.107"}]]}`
	softSize = 44
	// strict keeps addresses for longer than any clock jump.
	strictPool = `{"name": "strict", "mode": "flat", "sticky": "required", "stickyFor": "100000h", "ranges": [
		[{"subnet": "198.51.100.0/24", "rangeStart": "198.51.100.16", "rangeEnd": "198.51.100.31"}]]}`
	strictSize = 16
)

var strictNet = netip.MustParsePrefix("198.51.100.0/24")

// newBed creates a cluster with the pools.
func newBed(t *testing.T) *lab.Cluster {
	t.Helper()
	c := lab.NewCluster(t, lab.ClusterConfig{Bin: bin, Nodes: hosts, Logs: os.Getenv("HISTORY_LOGS")})
	for _, pool := range []string{softPool, strictPool} {
		if err := c.Nodes[0].Create("pool", pool); err != nil {
			t.Fatal(err)
		}
	}
	return c
}

// conf returns the configuration of a network with addresses of a pool.
func conf(pool string) string {
	return fmt.Sprintf(`{"cniVersion": "1.1.0", "name": "lan", "type": "macvlan", "ipam": {"type": "underlay", "pool": %q}}`, pool)
}
