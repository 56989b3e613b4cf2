package cluster_test

import (
	"net/netip"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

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
