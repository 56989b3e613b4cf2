package vxlan_test

import (
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// waitBlockWatches waits until the API server has a number of watches on blocks.
func waitBlockWatches(t *testing.T, api *testutil.APIServer, want int) {
	t.Helper()
	e2etest.Eventually(t, fmt.Sprint(want, " watches on blocks"), func() bool {
		metrics, err := api.Request("GET", "/metrics", "")
		got := 0
		for line := range strings.Lines(metrics) {
			if strings.HasPrefix(line, "apiserver_longrunning_requests{") && strings.Contains(line, `resource="ipblocks"`) {
				n, _ := strconv.Atoi(strings.Fields(line)[1])
				got += n
			}
		}
		return err == nil && got == want
	})
}

// TestBlocksByController: segments and routes follow the blocks of other nodes with a controller, without one, and with the next one.
// Agents watch those blocks, and their own, in the API server only while there is none.
func TestBlocksByController(t *testing.T) {
	t.Parallel()
	c, api := e2etest.NewClusterWithoutController(t, 2)
	stop := c.StartController()
	c.Apply(e2etest.RedPool, e2etest.PodPool, e2etest.PodNetwork)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	const own, controller, twoPools = 2, 1, 2 * 2 // the watches of both agents
	first, attachments := h1.InSegment("red", 5001, "first"), 1
	comesAndGoes := func(name string, watches int) {
		t.Helper()
		a := h2.InSegment("red", 5001, name)
		attachments++
		waitBlockWatches(t, api, watches)
		b := h2.InSegment("red", 5001, name+"brief")
		waitEndpoints(h1, 5001, attachments+1)
		b.Del()
		waitEndpoints(h1, 5001, attachments)
		have := e2etest.Exec(t, h1.Namespace, "bridge", "fdb", "show", "dev", "vx5001")
		if !strings.Contains(have, a.MAC+" dst 192.0.2.2") || strings.Contains(have, b.MAC) {
			t.Errorf("%s: want an entry of %s and none of %s:\n%s", name, a.MAC, b.MAC, have)
		}
		e2etest.PingBoth(t, first.Station, a.Station)
		h1.WaitRoutesTo("192.0.2.2", "2001:db8::2")
		h2.WaitRoutesTo("192.0.2.1", "2001:db8::1")
		waitBlockWatches(t, api, watches) // agents that had no answer would have started theirs
	}
	connected := func(value string) {
		t.Helper()
		e2etest.Eventually(t, "the metric to be "+value, func() bool {
			return strings.Contains(h2.Fetch("/metrics"), "\nunderlay_controller_connected "+value+"\n")
		})
	}
	comesAndGoes("with", controller)
	connected("1")
	stop()
	connected("0")
	comesAndGoes("without", own+twoPools)
	c.StartController()
	comesAndGoes("again", controller)
}
