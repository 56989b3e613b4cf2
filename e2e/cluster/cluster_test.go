package cluster_test

import (
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// TestClusterHosts: three hosts share one pool, and keep allocating without the agents
// and without the datastore.
func TestClusterHosts(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 3)
	c.Apply(e2etest.ClusterPool)
	h1, h2, h3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	var all []*e2etest.Attachment
	seen := holders{}
	add := func(m *e2etest.Node, name string) *e2etest.Attachment {
		t.Helper()
		a := e2etest.Attach(t, m.Host, name, m.FromPool("tenants", nil))
		seen.note(a)
		all = append(all, a)
		return a
	}
	for _, m := range c.Nodes {
		add(m, "a")
		add(m, "b")
	}
	for _, a := range all[1:] {
		e2etest.Reaches(t, all[0].Station, a.Station)
	}
	for _, a := range all {
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		e2etest.WantOK(t, "STATUS", a.CNI.Status(t.Context(), a.Conf))
	}

	for _, m := range c.Nodes {
		m.WaitSpares("tenants")
	}
	h2.StopAgent(syscall.SIGKILL) // kills an agent
	add(h2, "c")
	h1.StopAgent(syscall.SIGKILL) // kills the datastore, too
	add(h3, "c")
	add(h1, "c")
	e2etest.WantOK(t, "DEL without the datastore", all[4].CNI.Del(t.Context(), all[4].Conf, all[4].Runtime))
	h3.StopAgent(syscall.SIGKILL)
	delete(seen, all[4].Addrs[0]) // h3 has no other addresses left
	delete(seen, all[4].Addrs[1])
	d := add(h3, "d")
	e2etest.WantOK(t, "CHECK without an agent", d.CNI.Check(t.Context(), d.Conf, d.Runtime))
	e2etest.WantOK(t, "DEL without an agent", all[0].CNI.Del(t.Context(), all[0].Conf, all[0].Runtime))
	var valid []types.GCAttachment
	for _, a := range all[1:] {
		valid = append(valid, types.GCAttachment{ContainerID: a.Runtime.ContainerID, IfName: a.Runtime.IfName})
	}
	e2etest.WantOK(t, "GC without an agent", d.CNI.GC(t.Context(), d.Conf, valid...))

	c.StartAgents()
	for _, m := range c.Nodes {
		add(m, "e")
	}
	list := h2.Ctl("block", "list", "--pool", "tenants")
	for _, name := range []string{"h1", "h2", "h3"} {
		if !strings.Contains(list, name) {
			t.Errorf("underlayctl block list has no %s:\n%s", name, list)
		}
	}
	if m := h3.Fetch("/metrics"); !strings.Contains(m, `underlay_datastore_syncs_total{result="ok"}`) {
		t.Errorf("metrics:\n%s", m)
	}
	waitAgreement(c)
}

// TestClusterPartition: if a sticky owner's address is in use on a disconnected host, ADD
// names that host. Once the host has released the address, the owner gets it.
func TestClusterPartition(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 3)
	c.Apply(e2etest.StickyPool)
	h2, h3 := c.Nodes[1], c.Nodes[2]
	pod := [][2]string{{"K8S_POD_NAMESPACE", "db"}, {"K8S_POD_NAME", "web-0"}}
	was := e2etest.Attach(t, h2.Host, "a", h2.FromPool("tenants", nil), pod...)
	h2.WaitSpares("tenants")
	h2.Cut(true)
	_, rt := e2etest.NewContainer(t, h3.Host, "a")
	rt.Args = pod
	conf := h3.FromPool("tenants", nil)
	_, err := h3.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
	e2etest.WantError(t, err, 11, "db/web-0", was.Addrs[0].String(), "assigned to node h2")
	// The disconnected host still allocates.
	e2etest.Attach(t, h2.Host, "b", h2.FromPool("tenants", nil), podArgs("db", "job-x2kqz")...)
	e2etest.WantOK(t, "DEL while cut off", was.CNI.Del(t.Context(), was.Conf, was.Runtime))
	h2.Cut(false)
	var moved []netip.Addr
	for end := time.Now().Add(30 * time.Second); time.Now().Before(end) && err != nil; {
		result, aerr := h3.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
		if err = aerr; err == nil {
			for _, ip := range result.IPs {
				a, _ := netip.AddrFromSlice(ip.Address.IP)
				moved = append(moved, a.Unmap())
			}
		}
	}
	if err != nil || !slices.Equal(moved, was.Addrs) {
		t.Errorf("after that it has %v, want %v: %v", moved, was.Addrs, err)
	}
}
