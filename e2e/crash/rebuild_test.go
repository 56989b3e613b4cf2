package crash_test

import (
	"fmt"
	"net/netip"
	"strings"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// recordsOf returns the ledger's attachments to a network, including their segment.
func recordsOf(t *testing.T, h *lab.Host, network string) (out []ipam.AttachmentRecord) {
	t.Helper()
	for _, r := range e2etest.ReadRecords(t, h).Attachments {
		if r.Attachment.Network == network || r.Attachment.Network == network+"/vxlan" {
			out = append(out, r)
		}
	}
	return out
}

// notInKernel ignores the fields that a new ledger cannot find in the kernel.
var notInKernel = cmp.Options{
	cmpopts.IgnoreFields(ipam.Netns{}, "Path"), // a namespace may have several paths
	cmpopts.IgnoreFields(ipam.AttachmentRecord{}, "Since", "Runtime", "Owner", "Derived"),
	cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{}),
}

// TestLostLedgerOfIpvlan: a new ledger finds the mode and flag of ipvlan parents, and the
// users of each VLAN sub-interface.
func TestLostLedgerOfIpvlan(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	h := e2etest.OneHost(t)
	conf := func(mode string, vlan int) string {
		return e2etest.Conf(t, h, e2etest.Keys{"name": "lost", "type": "ipvlan", "mode": mode, "flag": "private", "vlan": vlan})
	}
	plain := e2etest.Attach(t, h, "plain", conf("l2", 0))
	tagged := e2etest.Attach(t, h, "tagged", conf("l3s", 5))
	before := recordsOf(t, h, "lost")
	e2etest.DeleteLedger(t, h)
	box, rt := e2etest.NewContainer(t, h, "late")
	calls := h.CNI(e2etest.Ours)
	_, err := calls.Add(t.Context(), conf("l3", 0), rt)
	e2etest.WantError(t, err, e2etest.CodeParent, "ipvlan mode l2, flag private", "ipvlan mode l3, flag private", "plain")
	if diff := cmp.Diff(before, recordsOf(t, h, "lost"), notInKernel); diff != "" {
		t.Errorf("attachments (-before +after):\n%s", diff)
	}
	for _, a := range []*e2etest.Attachment{plain, tagged} {
		e2etest.WantOK(t, "CHECK of "+a.ID, a.CNI.Check(t.Context(), a.Conf, a.Runtime))
	}
	_, err = calls.Add(t.Context(), conf("l2", 5), rt)
	e2etest.WantError(t, err, e2etest.CodeParent, "ipvlan mode l3s, flag private", "ipvlan mode l2, flag private", "tagged")
	e2etest.WantNoLink(t, box)
	late := e2etest.Attach(t, h, "later", conf("l3s", 5))
	if a := late.Addrs[0]; a == plain.Addrs[0] || a == tagged.Addrs[0] {
		t.Errorf("%s was allocated twice", a)
	}

	// The last user removes the sub-interface.
	tagged.Del()
	e2etest.MustLink(t, h.Namespace, e2etest.OwnVLAN+"5")
	late.Del()
	if _, there, err := h.Link(e2etest.OwnVLAN + "5"); there || err != nil {
		t.Errorf("the sub-interface is left: %v, %v", there, err)
	}
	plain.Del()
	if left := recordsOf(t, h, "lost"); len(left) > 0 {
		t.Errorf("left in the ledger: %+v", left)
	}
}

// TestLostLedgerOfGuard: a new ledger finds which containers have guard, also those without addresses.
func TestLostLedgerOfGuard(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	e2etest.Attach(t, h, "one", e2etest.Conf(t, h, e2etest.Keys{"guard": true}))
	e2etest.Attach(t, h, "plain", e2etest.Conf(t, h, nil))
	bare := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: e2etest.Conf(t, h, e2etest.Keys{"guard": true, "ipam": e2etest.Keys{}})}
	bare.Namespace, bare.Runtime = e2etest.NewContainer(t, h, "bare")
	_, err := bare.CNI.Add(t.Context(), bare.Conf, bare.Runtime)
	e2etest.WantOK(t, "ADD without addresses", err)
	before := recordsOf(t, h, "lan")
	e2etest.DeleteLedger(t, h)
	e2etest.Attach(t, h, "late", e2etest.Conf(t, h, e2etest.Keys{"name": "late"}))
	// Without addresses, an attachment has no pool.
	if diff := cmp.Diff(before, recordsOf(t, h, "lan"), notInKernel, cmpopts.IgnoreFields(ipam.AttachmentRecord{}, "Pool")); diff != "" || len(before) != 3 {
		t.Errorf("%d attachments (-before +after):\n%s", len(before), diff)
	}
}

// TestLostLedgerOfRouted: a new ledger finds which containers are masqueraded.
func TestLostLedgerOfRouted(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(lab.Pool("forgotten", `mode: Routed,
		ipv4: {ranges: [{subnet: 10.5.0.0/16}]},
		ipv6: {ranges: [{subnet: "fd00:5::/64"}]}`),
		lab.Network("forgotten", "type: VXLAN, ipam: {pool: forgotten}, vxlan: {vni: 5}"))
	h := c.Nodes[0]
	a := e2etest.Attach(t, h.Host, "a", e2etest.Chain(t, "forgotten",
		e2etest.Keys{"type": "hostgw", "ipMasq": true, "ipam": e2etest.Keys{"type": "underlay", "pool": "forgotten"}}, e2etest.Keys{"type": "vxlan", "mode": "routed"}))
	masqueraded := func() bool {
		out, err := h.Exec(t.Context(), "nft", "list", "set", "inet", "underlay", "masquerade4")
		return err == nil && strings.Contains(out, "10.5.0.0/16")
	}
	e2etest.Eventually(t, "masquerade rules", masqueraded)
	h.StopAgent(syscall.SIGKILL)
	before := recordsOf(t, h.Host, "forgotten")
	e2etest.MakeLedger(t, h.Host, h.Found(a)...)
	if diff := cmp.Diff(before, recordsOf(t, h.Host, "forgotten"), notInKernel, cmpopts.IgnoreFields(ipam.AttachmentRecord{}, "PoolUID")); diff != "" {
		t.Errorf("attachments (-before +after):\n%s", diff)
	}
	c.StartAgents()
	e2etest.Eventually(t, "CHECK succeeds", func() bool { return a.CNI.Check(t.Context(), a.Conf, a.Runtime) == nil })
	if !masqueraded() {
		t.Error("the new agent does not masquerade")
	}
	a.Del()
	h.StopAgent(syscall.SIGTERM)
	e2etest.WantNothingHeld(t, h.Host)
}

// TestLostLedgerOfSegment: if a segment's VXLAN device was deleted with its parent, the
// segment remains until its last container is gone, and the next ADD recreates the
// device.
func TestLostLedgerOfSegment(t *testing.T) {
	t.Parallel()
	for _, guard := range []bool{false, true} {
		t.Run(fmt.Sprint("guard ", guard), func(t *testing.T) {
			t.Parallel()
			testLostSegment(t, e2etest.Keys{"guard": guard})
		})
	}
}

func testLostSegment(t *testing.T, more e2etest.Keys) {
	h := e2etest.OneHost(t)
	conf := e2etest.TenantConf(t, "bare", 5002, more)
	first := e2etest.Attach(t, h, "first", conf)
	e2etest.Exec(t, h.Namespace, "ip", "link", "delete", "vx5002")
	e2etest.DeleteLedger(t, h)
	next := e2etest.Attach(t, h, "next", conf)
	e2etest.PingBoth(t, first.Station, next.Station)
	next.Del()
	e2etest.MustLink(t, first.Namespace, "eth0")
	e2etest.MustLink(t, h.Namespace, "vx5002")
	e2etest.WantOK(t, "CHECK", first.CNI.Check(t.Context(), first.Conf, first.Runtime))
	first.Del()
	if _, there, err := h.Link("vx5002"); there || err != nil {
		t.Errorf("the segment is left: %v, %v", there, err)
	}
}
