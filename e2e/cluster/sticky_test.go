package cluster_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// TestStickyQuota: sticky owners get their addresses on another host even if these use up
// the tenant's quota.
func TestStickyQuota(t *testing.T) {
	t.Parallel()
	const pods = 4
	c := e2etest.NewCluster(t, 2)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	c.Apply(lab.Pool("red", `tenant: red, sticky: true, quota: {total: 4},
		ipv4: {ranges: [{subnet: 198.51.100.0/28, gateway: 198.51.100.1}]}`))
	start := func(m *e2etest.Node, pod int) *e2etest.Attachment {
		t.Helper()
		a := &e2etest.Attachment{T: t, CNI: m.CNI(e2etest.Ours), Conf: m.FromPool("red", nil)}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, m.Host, fmt.Sprint(m.Name, "p", pod))
		a.Runtime.Args = [][2]string{{"IgnoreUnknown", "1"}, {"K8S_POD_NAMESPACE", "red"}, {"K8S_POD_NAME", fmt.Sprint("pod", pod)}}
		a.AddAny()
		return a
	}
	var before []*e2etest.Attachment
	for pod := range pods {
		before = append(before, start(h1, pod))
	}
	for _, a := range before {
		a.Del()
	}
	for pod, a := range before {
		if now := start(h2, pod); now.Addrs[0] != a.Addrs[0] {
			t.Errorf("pod%d had %s, but has %s on another host", pod, a.Addrs[0], now.Addrs[0])
		}
	}
}

// TestClusterSticky: a pod keeps its addresses and its MAC when it restarts, even if
// other pods started meanwhile or its node rebooted.
func TestClusterSticky(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(e2etest.StickyPool)
	h := c.Nodes[1]
	start := func(container, pod string) *e2etest.Attachment {
		t.Helper()
		return e2etest.Attach(t, h.Host, container, h.FromPool("tenants", nil), [][2]string{{"K8S_POD_NAMESPACE", "shop"}, {"K8S_POD_NAME", pod}, {"IgnoreUnknown", "1"}}...)
	}
	first := start("web1", "web")
	if blocks, err := h.Blocks(); !slices.ContainsFunc(blocks, func(b datastore.BlockSpec) bool {
		return b.CIDR.Addr() == first.Addrs[0] && b.Owner == "shop/web" && b.Reservation.MAC == first.MAC
	}) {
		t.Errorf("no block has the address and the MAC %s of the pod: %+v, %v", first.MAC, blocks, err)
	}
	same := func(when string, a *e2etest.Attachment) {
		t.Helper()
		if !slices.Equal(a.Addrs, first.Addrs) || a.MAC != first.MAC {
			t.Errorf("%s the pod has %v and %s, before %v and %s", when, a.Addrs, a.MAC, first.Addrs, first.MAC)
		}
	}
	// Containers that are not pods keep their addresses over a boot, also in a pool that is not sticky.
	c.Apply(lab.Pool("lan", `
		ipv4: {ranges: [{subnet: 198.51.100.0/24, gateway: 198.51.100.1}]},
		ipv6: {ranges: [{subnet: "2001:db8:1::/64", gateway: "2001:db8:1::1"}]}`))
	boxes := []*e2etest.Attachment{e2etest.Attach(t, h.Host, "box1", h.FromPool("lan", nil)), e2etest.Attach(t, h.Host, "box2", h.FromPool("lan", nil))}
	first.Del()
	if db := start("db1", "db"); slices.Equal(db.Addrs, first.Addrs) {
		t.Errorf("another pod has %v", first.Addrs)
	}
	same("after other pods", start("web2", "web"))

	// A reservation that is released stays released, also if the agent has no time to write that.
	gone := start("gone1", "gone")
	h.StopAgent(syscall.SIGKILL)
	gone.Del()
	if list := h.Ctl("address", "list", "--state", "reserved"); strings.Count(list, " reserved ") != len(gone.Addrs) || !strings.Contains(list, "shop/gone") {
		t.Errorf("want the addresses of shop/gone:\n%s", list)
	}
	if status, _ := h.TryCtl("status"); !strings.Contains(status, " 2 reserved, ") {
		t.Errorf("want 2 reserved addresses:\n%s", status)
	}
	for _, a := range gone.Addrs {
		h.Ctl("address", "release", a.String())
	}
	if err := h.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	e2etest.MakeLedger(t, h.Host)
	c.StartAgents()
	e2etest.Within(t, func() error { // the previous session must expire
		s, err := h.API.Status(t.Context())
		if err == nil && s.Datastore != "" {
			err = errors.New(s.Datastore)
		}
		return err
	})
	start("cache1", "cache")
	for i, name := range []string{"box2", "box1"} {
		if a := e2etest.Attach(t, h.Host, name, h.FromPool("lan", nil)); !slices.Equal(a.Addrs, boxes[1-i].Addrs) {
			t.Errorf("after a reboot, container %s has %v, before %v", name, a.Addrs, boxes[1-i].Addrs)
		}
	}
	same("after a reboot", start("web3", "web"))
	blocks, err := h.Blocks()
	if err != nil || slices.ContainsFunc(blocks, func(b datastore.BlockSpec) bool { return b.Owner == "shop/gone" && !b.Reservation.IsZero() }) {
		t.Errorf("after a reboot, the released addresses are reserved: %+v, %v", blocks, err)
	}
}

// TestReservedQuota: the reservations of pods that do not run count for the quota of their namespace. Their owners start all the
// same, also above the quota.
func TestReservedQuota(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	pool := func(quota int) {
		c.Apply(lab.Pool("shared", fmt.Sprintf(`sticky: true, quota: {perNamespace: %d},
			ipv4: {ranges: [{subnet: 198.51.100.0/24}]}, ipv6: {ranges: [{subnet: "2001:db8:1::/64"}]}`, quota)))
	}
	start := func(h *e2etest.Node, pod string) *e2etest.Attachment {
		t.Helper()
		return e2etest.Attach(t, h.Host, h.Name+strings.ReplaceAll(pod, "-", ""), h.FromPool("shared", nil), podArgs("shop", pod)...)
	}
	refused := func(h *e2etest.Node) error {
		_, rt := e2etest.NewContainer(t, h.Host, "refused")
		rt.Args = podArgs("shop", "db-2")
		_, err := h.CNI(e2etest.Ours).Add(t.Context(), h.FromPool("shared", nil), rt)
		return err
	}
	pool(4)
	first := start(h1, "db-0")
	start(h1, "db-1").Del()
	first.Del()
	for _, h := range c.Nodes {
		e2etest.WantError(t, refused(h), 11, `namespace "shop" has 4 addresses`, "reserved addresses count")
	}
	pool(2)
	if again := start(h2, "db-0"); again.Addrs[0] != first.Addrs[0] {
		t.Errorf("db-0 has %s, and had %s", again.Addrs[0], first.Addrs[0])
	}
}
