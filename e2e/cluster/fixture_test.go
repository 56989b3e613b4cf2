package cluster_test

import (
	"fmt"
	"net/netip"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// waitSpares waits until the host's blocks of a pool have want free addresses in each range
// set.
func waitSpares(m *e2etest.Node, pool string, want uint64) {
	m.T.Helper()
	e2etest.Within(m.T, func() error {
		l := e2etest.LedgerOf(m.Host)
		p, err := l.ClusterPool(m.T.Context(), pool)
		if err != nil {
			return err
		}
		counts, err := l.Counts(m.T.Context(), p)
		for _, n := range counts {
			if n.Allocatable() < want {
				return fmt.Errorf("%s has %d free addresses of pool %s in its blocks, not %d", m.Name, n.Allocatable(), pool, want)
			}
		}
		return err
	})
}

// holders maps each address to the attachment that has it.
type holders map[netip.Addr]string

// note records the attachment's addresses and fails the test if another attachment has
// one of them.
func (h holders) note(a *e2etest.Attachment) *e2etest.Attachment {
	a.T.Helper()
	for _, addr := range a.Addrs {
		if who := h[addr]; who != "" {
			a.T.Errorf("%s has %s, which %s has already", a.ID, addr, who)
		}
		h[addr] = a.ID
	}
	return a
}
