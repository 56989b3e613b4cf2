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
	// The numbers of addresses of the pools.
	softSize, strictSize = 44, 16
)

var (
	// soft has fewer addresses than all workers together want.
	softPool = lab.Pool("soft", `
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.64, end: 192.0.2.107}]}`)
	// strict keeps addresses for longer than any clock jump.
	strictPool = lab.Pool("strict", `sticky: true, stickyFor: 100000h,
		ipv4: {ranges: [{subnet: 198.51.100.0/24, start: 198.51.100.16, end: 198.51.100.31}]}`)
)

var strictNet = netip.MustParsePrefix("198.51.100.0/24")

// newBed creates a cluster with the pools.
func newBed(t *testing.T) *lab.Cluster {
	t.Helper()
	c := lab.NewCluster(t, lab.ClusterConfig{Bin: bin, Nodes: hosts, Logs: os.Getenv("HISTORY_LOGS")})
	c.Apply(softPool, strictPool)
	return c
}

// conf returns the configuration of a network with addresses of a pool.
func conf(pool string) string {
	return fmt.Sprintf(`{"cniVersion": "1.1.0", "name": "lan", "type": "macvlan", "ipam": {"type": "underlay", "pool": %q}}`, pool)
}
