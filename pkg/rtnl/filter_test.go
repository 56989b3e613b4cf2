package rtnl

import (
	"testing"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestAddClsact(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	index := s.link(t, "eth1").Index
	testutil.Exec(t, s.ns, "tc", "qdisc", "add", "dev", "eth1", "ingress")
	wantError(t, s.h.AddClsact(index), "add clsact to link 3: it has the qdisc ingress; replace it, which deletes its filters: "+
		"tc qdisc del dev eth1 ingress && tc qdisc add dev eth1 clsact")
	testutil.Exec(t, s.ns, "tc", "qdisc", "del", "dev", "eth1", "ingress")
	for range 2 {
		must(t, s.h.AddClsact(index))
	}
	testutil.Exec(t, s.ns, "tc", "filter", "add", "dev", "eth1", "egress", "bpf", "bytecode", "1,6 0 0 0")
	must(t, s.h.AddClsact(index))
	if testutil.Exec(t, s.ns, "tc", "filter", "show", "dev", "eth1", "egress") == "" {
		t.Error("the filter of an existing qdisc is gone")
	}
}
