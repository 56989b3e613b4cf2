package cluster_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// nodeOf returns the node that holds the block of an address.
func nodeOf(m *e2etest.Node, a netip.Addr) (node datastore.NodeID, err error) {
	all, err := m.Blocks()
	for _, b := range all {
		if b.CIDR.Contains(a) {
			node = b.Node
		}
	}
	return node, err
}

// TestClusterRemovedByMistake: containers keep their addresses if their node is removed
// while they run, or loses its ledger.
func TestClusterRemovedByMistake(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(e2etest.ClusterPool)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	a := e2etest.Attach(t, h2.Host, "runs", h2.FromPool("tenants", nil))
	keeps := func() {
		t.Helper()
		e2etest.Within(t, func() error {
			for _, x := range a.Addrs {
				if node, err := nodeOf(h1, x); err != nil || node != "h2" {
					return fmt.Errorf("%s is in a block of node %q, not of h2: %v", x, node, err)
				}
			}
			return nil
		})
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
	}
	keeps()
	h2.StopAgent(syscall.SIGTERM)
	h1.DeleteNode("h2")
	c.StartAgents()
	keeps()

	h2.StopAgent(syscall.SIGKILL)
	for _, file := range []string{filepath.Join(h2.RunDir, "ledger.db"), filepath.Join(h2.DataDir, "node.json")} {
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}
	}
	e2etest.MakeLedger(t, h2.Host, h2.Found(a)...)
	c.StartAgents()
	keeps()
	for i := range 4 {
		if b := e2etest.Attach(t, h2.Host, fmt.Sprint("next", i), h2.FromPool("tenants", nil)); b.Addrs[0] == a.Addrs[0] || b.Addrs[1] == a.Addrs[1] {
			t.Errorf("%s has addresses of %s: %v", b.ID, a.ID, b.Addrs)
		}
	}
	a.Del()
}
