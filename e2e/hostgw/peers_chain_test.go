package hostgw_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// behindBridge attaches a container with a chain of the reference bridge plugin, which
// has its own subnets, and hostgw, which adds the routes to the peers of the cluster's
// network.
func behindBridge(m *e2etest.Node, name string, hostgw e2etest.Keys) *e2etest.Attachment {
	m.T.Helper()
	own := m.Name[1:]
	conf, err := json.Marshal(e2etest.Keys{"cniVersion": "1.1.0", "name": "mesh", "plugins": []e2etest.Keys{
		{"type": "bridge", "bridge": "cni0", "isGateway": true, "ipam": json.RawMessage(`{"type": "host-local", "dataDir": "` + m.T.TempDir() + `",
			"ranges": [[{"subnet": "10.9.` + own + `.0/24"}], [{"subnet": "fd09:0:0:` + own + `::/64"}]],
			"routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]}`)},
		e2etest.Merged(meshKeys(m, nil), hostgw),
	}})
	if err != nil {
		m.T.Fatal(err)
	}
	a := &e2etest.Attachment{T: m.T, CNI: m.CNI(e2etest.Ours, e2etest.Reference), Conf: string(conf)}
	a.Namespace, a.Runtime = e2etest.NewContainer(m.T, m.Host, name)
	a.Add()
	return a
}

// meshKeys returns hostgw's part of the chain.
func meshKeys(m *e2etest.Node, more e2etest.Keys) e2etest.Keys {
	return e2etest.Merged(e2etest.Keys{"type": "hostgw", "network": "pods", "master": lab.Parent}, more)
}

// recordedPlugins returns the network of each container that the ledger records as the chain's
// user.
func recordedPlugins(m *e2etest.Node) map[string]string {
	m.T.Helper()
	out := map[string]string{}
	for _, r := range e2etest.ReadRecords(m.T, m.Host).Attachments {
		if r.Attachment.Network == "mesh/hostgw" {
			out[r.Attachment.ContainerID] = r.Shared.NetworkObject
		}
	}
	return out
}

// TestPeersChained: behind another plugin that allocates the addresses, the ledger
// records the attachment as a user of the network until DEL or GC.
func TestPeersChained(t *testing.T) {
	t.Parallel()
	c := e2etest.NewHostgwCluster(t, 2)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	h2.Pod("d", nil)
	h1.Pod("b", nil)
	a1, a2 := behindBridge(h1, "a1", nil), behindBridge(h1, "a2", nil)
	h1.WaitRoutesTo("192.0.2.2", "2001:db8::2")
	wantRecorded := func(when string, who ...*e2etest.Attachment) {
		t.Helper()
		got, want := recordedPlugins(h1), map[string]string{}
		for _, a := range who {
			want[a.ID] = "pods"
		}
		if fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("%s: ledger has %v, want %v", when, got, want)
		}
	}
	wantRecorded("after ADD", a1, a2)
	e2etest.WantOK(t, "CHECK", a1.CNI.Check(t.Context(), a1.Conf, a1.Runtime))
	e2etest.WantOK(t, "STATUS", a1.CNI.Status(t.Context(), a1.Conf))

	gc := func(valid ...*e2etest.Attachment) {
		t.Helper()
		list := []e2etest.Keys{}
		for _, a := range valid {
			list = append(list, e2etest.Keys{"containerID": a.ID, "ifname": "eth0"})
		}
		conf, err := json.Marshal(meshKeys(h1, e2etest.Keys{"cniVersion": "1.1.0", "name": "mesh", "cni.dev/valid-attachments": list}))
		if err != nil {
			t.Fatal(err)
		}
		_, err = e2etest.Call{Plugin: "hostgw", Verb: "GC"}.Run(t, h1.Host, string(conf))
		e2etest.WantOK(t, "GC", err)
	}
	gc(a1, a2)
	wantRecorded("after GC, both are valid", a1, a2)
	gc(a1)
	wantRecorded("after GC, one is valid", a1)
	if err := a2.CNI.Check(t.Context(), a2.Conf, a2.Runtime); err == nil {
		t.Error("CHECK succeeds without a record")
	}

	// ADD without prevResult fails and leaves nothing.
	n, rt := e2etest.NewContainer(t, h1.Host, "a3")
	conf, err := json.Marshal(meshKeys(h1, e2etest.Keys{"cniVersion": "1.1.0", "name": "mesh"}))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := h1.CNI(e2etest.Ours, e2etest.Reference).Add(t.Context(), string(conf), rt); err == nil {
		t.Error("ADD without prevResult succeeded")
	}
	e2etest.WantNoLink(t, n)
	wantRecorded("after a failed ADD", a1)

	// DEL works without the agent, too.
	h1.StopAgent(syscall.SIGKILL)
	a1.Del()
	e2etest.WantOK(t, "DEL", a1.CNI.Del(t.Context(), a1.Conf, a1.Runtime))
	for _, r := range e2etest.ReadRecords(t, h1.Host).Attachments {
		if r.Attachment.Network == "mesh/hostgw" {
			t.Errorf("ledger record after DEL: %+v", r)
		}
	}
}

// TestPeersPodLife: a repeated ADD returns the same result, and DEL needs neither agent,
// namespace nor parent.
func TestPeersPodLife(t *testing.T) {
	t.Parallel()
	c := e2etest.NewHostgwCluster(t, 1)
	h1 := c.Nodes[0]
	for _, more := range []e2etest.Keys{nil, {"bridge": "ul0"}} {
		before := e2etest.HostLinks(t, h1.Host)
		a, b := h1.Pod("a", more), h1.Pod("b", more)
		first := fmt.Sprint(a.Addrs, a.MAC)
		a.Add()
		if again := fmt.Sprint(a.Addrs, a.MAC); first != again {
			t.Errorf("ADD returned %s, after a second ADD %s", first, again)
		}
		e2etest.PingBoth(t, a.Station, b.Station)
		h1.StopAgent(syscall.SIGKILL)
		a.Add() // allocates from the host's own block
		if again := fmt.Sprint(a.Addrs, a.MAC); first != again {
			t.Errorf("ADD returned %s, without agent %s", first, again)
		}
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		a.Runtime.NetNS = ""
		e2etest.Exec(t, h1.Namespace, "ip", "netns", "delete", b.ID)
		for range 2 {
			e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
			e2etest.WantOK(t, "DEL", b.CNI.Del(t.Context(), b.Conf, b.Runtime))
		}
		e2etest.WantNothing(t, h1.Host, before, a.Namespace)
		e2etest.Exec(t, h1.Namespace, "ip", "netns", "delete", a.ID)
		c.StartAgents()
	}
}

// TestPeersChainedFails: an ADD that fails after it wrote the ledger record removes the
// record.
func TestPeersChainedFails(t *testing.T) {
	t.Parallel()
	h1 := e2etest.NewHostgwCluster(t, 1).Nodes[0]
	a := behindBridge(h1, "a", nil)
	a.Del()
	conf := strings.Replace(a.Conf, `"master":"`+lab.Parent+`"`, `"master":"nosuch0"`, 1)
	if _, err := a.CNI.Add(t.Context(), conf, a.Runtime); err == nil || !strings.Contains(err.Error(), "nosuch0") {
		t.Fatalf("ADD: %v, want it to be about nosuch0", err)
	}
	if got := recordedPlugins(h1); len(got) != 0 {
		t.Errorf("ledger records after a failed ADD: %v", got)
	}
}
