// Package dhcp_test tests addresses from DHCP servers: Debian's dnsmasq and Kea, also behind ISC's relay. The lease files of the
// servers decide whether a lease exists, not the ledger.
package dhcp_test

import (
	"flag"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

var full = flag.Bool("full", false, "run TestRestarts for ten minutes, with both servers and leases of two minutes")

func TestMain(m *testing.M) {
	flag.Parse()
	_ = flag.Set("test.parallel", "8") // these tests wait for timers, not for processors
	e2etest.Main(m)
}
