package cluster_test

import (
	"fmt"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestClusterAdopts: if a new cluster pool covers ranges that hosts already allocate from
// on their own, containers keep their addresses, even when their host does not hold the
// block.
func TestClusterAdopts(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	seen := holders{}
	for _, m := range c.Nodes {
		for i := range 3 {
			seen.note(e2etest.Attach(t, m.Host, fmt.Sprint("old", i), e2etest.Conf(t, m.Host, nil)))
		}
	}
	c.Apply(lab.Pool("all", `
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.10, end: 192.0.2.29}]},
		ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::10", end: "2001:db8::23"}]}`))
	for a := range seen {
		e2etest.Within(t, func() error {
			if node, err := nodeOf(c.Nodes[0], a); err != nil || node == "" {
				return fmt.Errorf("no node has a block with %s of %s: %v", a, seen[a], err)
			}
			return nil
		})
	}
	for i := range 6 {
		for _, m := range c.Nodes {
			seen.note(e2etest.Attach(t, m.Host, fmt.Sprint("new", i), m.FromPool("all", e2etest.Keys{"conflictDetection": "off"})))
		}
	}
}
