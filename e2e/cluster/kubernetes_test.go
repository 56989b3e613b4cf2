package cluster_test

import (
	"errors"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestClusterKubernetes: hosts without an etcd share one pool in the Kubernetes API. They
// keep allocating without the API server, and with it they can use the pool to its last
// address.
func TestClusterKubernetes(t *testing.T) {
	t.Parallel()
	c, api := e2etest.NewKubernetesCluster(t, 3)
	c.Apply(lab.Pool("few", `
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.111}]},
		ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::10b"}]}`))
	seen := holders{}
	add := func(m *e2etest.Node, name string) *e2etest.Attachment {
		t.Helper()
		return seen.note(e2etest.Attach(t, m.Host, name, m.FromPool("few", nil)))
	}
	h1, h2, h3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	first := add(h1, "a")
	e2etest.Reaches(t, first.Station, add(h2, "a").Station)
	add(h3, "a")

	h1.WaitSpares("few")
	h2.WaitSpares("few")
	api.Kill()
	add(h1, "b")
	h2.StopAgent(syscall.SIGKILL)
	add(h2, "b")
	api.Start()
	c.StartAgents()
	// The other nodes have spare addresses, which they release as the pool fills up.
	for _, name := range strings.Fields("c d e f g h i") {
		a := &e2etest.Attachment{T: t, CNI: h3.CNI(e2etest.Ours), Conf: h3.FromPool("few", nil)}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, h3.Host, name)
		for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(time.Second) {
			_, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime)
			if again := (*types.Error)(nil); !errors.As(err, &again) || again.Code != e2etest.CodeTryAgain {
				break
			}
		}
		a.Add() // the same attachment keeps its addresses
		seen.note(a)
	}
	if len(seen) != 2*12 {
		t.Errorf("%d of 24 addresses are in use", len(seen))
	}
	if list := h2.Ctl("node", "list"); strings.Count(list, "yes") != 3 {
		t.Errorf("underlayctl node list:\n%s", list)
	}
	if out := e2etest.Exec(t, h2.Namespace, "sh", "-c", `"$0"/underlayctl --config "$1" node list 2>&1`, e2etest.Ours, h2.ConfFile); !strings.Contains(out, "four minutes") {
		t.Errorf("underlayctl node list does not say how old its answer may be:\n%s", out)
	}
}

// TestBootKubernetes: after a power cut, the Lease of the last boot is still there. The next agent challenges it, and claims.
func TestBootKubernetes(t *testing.T) {
	t.Parallel()
	c, api := e2etest.NewKubernetesCluster(t, 2)
	c.Apply(lab.Pool("few", `
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.111}]},
		ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::10b"}]}`))
	h2 := c.Nodes[1]
	h2.StopAgent(syscall.SIGKILL)
	if err := h2.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	// The machine keeps its boot ID, so the holder gets another one.
	const lease = "/apis/coordination.k8s.io/v1/namespaces/underlay/leases/node.h2"
	text, err := api.Request("GET", lease, "")
	if err == nil {
		_, err = api.Request("PUT", lease, strings.Replace(text, ", boot ", ", boot last-", 1))
	}
	if err != nil {
		t.Fatal(err)
	}
	began := time.Now()
	c.StartAgents()
	e2etest.Attach(t, h2.Host, "a", h2.FromPool("few", nil)) // the node has no block yet
	took := time.Since(began).Round(time.Second)
	t.Logf("the node has claimed an address %v after its boot", took)
	if took < 10*time.Second { // a challenge takes 15 seconds
		t.Error("the agent has not waited for an answer of the last one")
	}
}
