package main

import (
	"fmt"
	"net"
	"os"
	"strings"
	"testing"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestRouteBySource: an address gets a table with the routes of its interface, unless the plugin sbr has chosen one. A rule whose interface was
// deleted does not count. A plugin may also return the address of a device that is no interface.
func TestRouteBySource(t *testing.T) {
	t.Parallel()
	const rule = "\nrule add from 192.0.2.2 table 500"
	for setup, want := range map[string]string{"": "1007", rule: "1007", rule + "\nroute add default dev net1 table 500": "500"} {
		ns := testutil.NewNetns(t)
		testutil.Batch(t, ns, "ip", "link add net1 index 7 type veth peer name peer\nlink set net1 up\naddr add 192.0.2.2/24 dev net1"+setup)
		result := &current.Result{IPs: []*current.IPConfig{{Address: net.IPNet{IP: net.IPv4(192, 0, 2, 2), Mask: net.CIDRMask(24, 32)}}}}
		for _, name := range []string{"net1", "vfio"} {
			if err := routeBySource(t.Context(), fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), ns.Fd()), name, result); err != nil {
				t.Fatal(err)
			}
		}
		if got := testutil.Exec(t, ns, "ip", "rule", "show", "from", "192.0.2.2"); !strings.Contains(strings.SplitN(got, "\n", 2)[0], "lookup "+want) {
			t.Errorf("%q: rules\n%swant one for table %s first", setup, got, want)
		}
	}
}
