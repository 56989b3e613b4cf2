package agent_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestStatusDuplicate: an address that a container and another machine use is a problem, also after a restart of the agent,
// until one of the two is gone.
func TestStatusDuplicate(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2, func(m *e2etest.Node) { m.Configure(e2etest.Keys{"datastore": nil}) })
	h1, h2 := c.Nodes[0], c.Nodes[1]
	a := e2etest.Attach(t, h1.Host, "web", e2etest.Conf(t, h1.Host, nil))
	h1.WantStatus()
	addr := a.Addrs[0].String()
	take := func() []string {
		mac := e2etest.AssignToH2(addr+"/24")(t, &e2etest.LAN{H1: h1.Host, H2: h2.Host})
		e2etest.Exec(t, h2.Namespace, "ip", "neigh", "flush", "dev", lab.Parent)
		_, _ = h2.Exec(t.Context(), "ping", "-c1", "-W1", "-I", addr, "192.0.2.77") // an unused address
		return []string{"container " + a.ID + " has the address " + addr, mac, "stop one of the two"}
	}
	h1.WantStatus(take()...)
	e2etest.Exec(t, h2.Namespace, "ip", "addr", "del", addr+"/24", "dev", lab.Parent)
	h1.WantStatus()

	again := take()
	h1.WantStatus(again...)
	h1.StopAgent(syscall.SIGKILL)
	c.StartAgents()
	h1.WantStatus(again...)
	a.Del()
	h1.WantStatus()
}

// TestStatusForeignBlock: a host that was declared off while it ran returns. The address of its container, which another host
// has by now, is a problem on the host that loses the block, until its container is gone.
func TestStatusForeignBlock(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(e2etest.ClusterPool)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	undetected := e2etest.Keys{"conflictDetection": "off"}
	old := e2etest.Attach(t, h2.Host, "old", h2.FromPool("tenants", undetected))
	h2.StopAgent(syscall.SIGTERM)
	h1.DeleteNode("h2", "--off")
	addr := old.Addrs[0].String()
	later := e2etest.Attach(t, h1.Host, "later", h1.FromPool("tenants", undetected), [2]string{"IP", addr})
	c.StartAgents()
	h1.WantStatus("container "+later.ID+" has the address "+addr, "belongs to host h2", "used there by container "+old.ID, "restart container")
	h2.WantNodeState("h1", "1 +DuplicateAddress", "address: "+addr, "otherNode: h2", "usedBy: container "+later.ID)
	later.Del()
	h1.WantStatus()
	h2.WantNodeState("h1", "0 ")
}

// TestStatusEtcdMember: a member of three that is down is a problem on all other hosts, until it runs again.
func TestStatusEtcdMember(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 4, func(m *e2etest.Node) {
		addr := "192.0.2." + m.Name[1:]
		server := e2etest.Keys{"dataDir": m.EtcdDir(), "listen": addr + ":2379", "peers": addr + ":2380"}
		if m.Name != "h1" {
			server["join"] = []string{"192.0.2.1:2379"}
		}
		if m.Name != "h4" { // a client of h1
			m.Configure(e2etest.Keys{"datastore": e2etest.Keys{"embedded": server}})
		}
	})
	h1, h3, h4 := c.Nodes[0], c.Nodes[2], c.Nodes[3]
	h3.WantStatus()
	e2etest.Eventually(t, "h3 has published its address", func() bool { return strings.Contains(h1.Ctl("node", "list"), "192.0.2.3") })
	h3.StopAgent(syscall.SIGKILL)
	for _, m := range []*e2etest.Node{h1, h4} {
		m.WantStatus("etcd member 192.0.2.3:2380 on host h3 does not answer", "start etcd there", "member remove")
	}
	c.StartAgents()
	h1.WantStatus()
	h4.WantStatus()
}

// TestStatusPolicyFiles: a policy that is invalid, or selects a container without guard, is a problem until it is corrected.
func TestStatusPolicyFiles(t *testing.T) {
	t.Parallel()
	m := newSingle(t)
	file := filepath.Join(filepath.Dir(m.ConfFile), "policies", "db.yaml")
	e2etest.WantOK(t, "folder", os.MkdirAll(filepath.Dir(file), 0o755))
	write := func(spec string) {
		text := "---\n{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: db}, spec: " + spec + "}\n"
		e2etest.WantOK(t, "file", os.WriteFile(file, []byte(text), 0o600))
	}
	write("{podSelecter: {}}")
	m.WantStatus(`db.yaml: document 1: unknown field "spec.podSelecter"`, "no policy of the file applies")
	write("{podSelector: {}}")
	m.WantStatus()
	open := e2etest.Attach(t, m.Host, "open", e2etest.Conf(t, m.Host, nil))
	m.WantStatus("policy default/db has no effect", "network lan: container "+open.ID, `set "guard": true`)
	e2etest.Attach(t, m.Host, "guarded", e2etest.Conf(t, m.Host, e2etest.Keys{"guard": true}))
	open.Del()
	m.WantStatus()
}

// TestReady: objects that do not work, and the lack of a controller, leave the agent ready, also after its restart. It is not
// ready without its datastore.
func TestReady(t *testing.T) {
	t.Parallel()
	c, server := e2etest.NewClusterWithoutController(t, 1)
	m := c.Nodes[0]
	for _, o := range []struct{ kind, name, spec string }{
		{"IPPool", "lan", `{"ipv4": {"ranges": [{"subnet": "192.0.2.0/24"}]}}`},
		{"IPPool", "overlap", `{"ipv4": {"ranges": [{"subnet": "192.0.2.0/25"}]}}`},
		{"IPPool", "pods", `{"mode": "Routed", "ipv4": {"ranges": [{"subnet": "10.5.0.0/16"}]}}`},
		{"Network", "no-vni", `{"type": "VXLAN", "ipam": {"pool": "pods"}}`},
		{"Network", "no-pool", `{"type": "HostGW", "ipam": {"pool": "missing"}}`},
		{"Network", "no-parent", `{"type": "Macvlan", "macvlan": {"parent": "eth9"}, "ipam": {"pool": "lan"}}`},
		{"Network", "invalid", `{"type": "Macvlan", "macvlan": {"parent": "eth1"}, "namespaceSelector": {"matchLabels": {"a b": "c"}}}`},
	} {
		text := fmt.Sprintf(`{"apiVersion": "underlay-cni.github.io/v1alpha1", "kind": %q, "metadata": {"name": %q}, "spec": %s}`, o.kind, o.name, o.spec)
		if _, err := server.Request("POST", "/apis/underlay-cni.github.io/v1alpha1/"+strings.ToLower(o.kind)+"s", text); err != nil {
			t.Fatal(err)
		}
	}
	m.StopAgent(syscall.SIGTERM)
	ready := func() error {
		_, err := m.Exec(t.Context(), filepath.Join(e2etest.Ours, "underlayd"), "ready", "--config", m.ConfFile)
		return err
	}
	if err := ready(); err == nil || !strings.Contains(err.Error(), "no agent runs") {
		t.Errorf("without an agent: %v", err)
	}
	c.StartAgents()
	e2etest.Within(t, ready)
	m.WantStatus(`network "no-vni"`)
	m.WantStatus(`network "no-pool"`)
	m.WantStatus(`Network "invalid"`, "correct or delete it")

	m.StopAgent(syscall.SIGTERM)
	server.Kill()
	c.StartAgents()
	if err := ready(); err == nil || !strings.Contains(err.Error(), "the datastore cannot be reached") {
		t.Errorf("without the datastore: %v", err)
	}
}
