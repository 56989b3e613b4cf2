package security_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// writes are the key prefixes that a node's agent needs to write. The leader writes all
// keys, so a node that may write all of them can become the leader.
var writes = []string{"/underlay/session/node/", "/underlay/ipblocks/", "/underlay/nodeendpoints/", "/underlay/nodestates/",
	"/underlay/pool-block/", "/underlay/node-block/", "/underlay/standby-block/", "/underlay/owner-block/"}

// enableAuth starts an etcd on the host with two users: operator, who may write all our
// keys, and node, who may write only a node's keys.
func enableAuth(m *e2etest.Node) {
	m.T.Helper()
	program, err := exec.LookPath("etcd")
	if err != nil {
		m.T.Fatalf("%v; apt-get install etcd-server", err)
	}
	const client, peer = "http://192.0.2.1:2379", "http://192.0.2.1:2380"
	cmd := exec.Command(program, "--name=test", "--data-dir="+m.EtcdDir(), "--listen-client-urls="+client, "--advertise-client-urls="+client,
		"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer, "--initial-cluster=test="+peer)
	// etcd ends with the test process, however that ends.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := m.Do(cmd.Start); err != nil {
		m.T.Fatal(err)
	}
	m.T.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	c := etcdClient(m, "", "")
	ctx, cancel := context.WithTimeout(m.T.Context(), time.Minute)
	defer cancel()
	for _, name := range []string{"root", "operator", "node"} {
		_, rerr := c.RoleAdd(ctx, name)
		_, uerr := c.UserAdd(ctx, name, "secret of "+name)
		_, gerr := c.UserGrantRole(ctx, name, name)
		if rerr != nil || uerr != nil || gerr != nil {
			m.T.Fatal(rerr, uerr, gerr)
		}
	}
	grant := func(role, prefix string, how clientv3.PermissionType) {
		if _, err := c.RoleGrantPermission(ctx, role, prefix, clientv3.GetPrefixRangeEnd(prefix), how); err != nil {
			m.T.Fatal(err)
		}
	}
	grant("operator", "/underlay/", clientv3.PermissionType(clientv3.PermReadWrite))
	grant("node", "/underlay/", clientv3.PermissionType(clientv3.PermRead))
	for _, prefix := range writes {
		grant("node", prefix, clientv3.PermissionType(clientv3.PermReadWrite))
	}
	if _, err := c.AuthEnable(ctx); err != nil {
		m.T.Fatal(err)
	}
}

// etcdClient returns an etcd client, for operations that an agent never does.
func etcdClient(m *e2etest.Node, user, password string) *clientv3.Client {
	m.T.Helper()
	// The client dials on its own thread, which is not in the host's namespace.
	dial := grpc.WithContextDialer(func(context.Context, string) (c net.Conn, err error) {
		err = m.Do(func() error { c, err = net.Dial("tcp", "192.0.2.1:2379"); return err })
		return c, err
	})
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{"192.0.2.1:2379"}, DialOptions: []grpc.DialOption{dial},
		Username: user, Password: password, Logger: zap.NewNop()})
	if err != nil {
		m.T.Fatal(err)
	}
	m.T.Cleanup(func() { c.Close() })
	return c
}

// TestNodeRole: with an etcd role for nodes, a node claims blocks and its containers are
// reachable, but it can neither create nor change pools and networks. It can write its
// permitted keys for any node. SECURITY.md describes this as the risk of a compromised
// node.
func TestNodeRole(t *testing.T) {
	t.Parallel()
	user := func(m *e2etest.Node, name string) {
		m.Configure(e2etest.Keys{"datastore": e2etest.Keys{"etcd": e2etest.Keys{"endpoints": []string{"http://192.0.2.1:2379"}, "username": name, "password": "secret of " + name}}})
	}
	c := e2etest.NewCluster(t, 2, func(m *e2etest.Node) {
		if m.Name == "h1" {
			enableAuth(m)
			user(m, "operator")
			m.StartAgent(e2etest.Ours)
			m.WaitReady()
		} else {
			user(m, "node")
		}
	})
	c.Apply(e2etest.RedPool)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	r1, r2 := h1.InSegment("red", 5001, "r1"), h2.InSegment("red", 5001, "r2")
	e2etest.Eventually(t, "two endpoints", func() bool {
		return len(e2etest.Answered(t, r2.Station, r1.Station, time.Second)) == len(r1.Addrs)
	})
	file := func(object string) string {
		path := filepath.Join(t.TempDir(), "object.yaml")
		if err := os.WriteFile(path, []byte(object), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	// The leader writes the status meanwhile.
	stored := func() string {
		var pool v1alpha1.IPPool
		if err := json.Unmarshal([]byte(h1.Ctl("get", "ippool", "red", "-o", "json")), &pool); err != nil {
			t.Fatal(err)
		}
		spec, _ := json.Marshal(pool.Spec)
		return fmt.Sprint(pool.UID, pool.Generation, pool.DeletionTimestamp, string(spec))
	}
	before := stored()
	for _, args := range [][]string{
		{"apply", "-f", file(e2etest.BluePool)},
		{"apply", "-f", file(strings.Replace(e2etest.RedPool, "tenant: red,", "tenant: red, cooldown: 1s,", 1))},
		{"delete", "ippool", "red", "--force"},
		{"apply", "-f", file(lab.Network("lan", "type: Segment, tenant: red"))},
	} {
		out, err := h2.TryCtl(args...)
		if said := fmt.Sprint(out, err); err == nil || !strings.Contains(said, "permission denied") {
			t.Errorf("a node's %q: %s", args, said)
		}
	}
	if after := stored(); after != before {
		t.Errorf("before:\n%s\nafter:\n%s", before, after)
	}
	// A thief of the password can write any key that the role permits.
	thief := etcdClient(h2, "node", "secret of node")
	blocks, err := thief.Get(t.Context(), "/underlay/ipblocks/", clientv3.WithPrefix())
	if err != nil || len(blocks.Kvs) < 4 {
		t.Fatalf("blocks of two nodes: %v, %v", blocks, err)
	}
	for _, kv := range blocks.Kvs {
		if _, err := thief.Put(t.Context(), string(kv.Key), string(kv.Value)); err != nil {
			t.Errorf("a node does not write %s; SECURITY.md says that it does: %v", kv.Key, err)
		}
	}
	for _, key := range []string{"/underlay/ippools/red", "/underlay/networks/lan", "/underlay/session/leader", "/other"} {
		if _, err := thief.Put(t.Context(), key, "{}"); err == nil {
			t.Errorf("a node writes %s", key)
		}
	}
	r2.Del()
	r1.Del()
}

// TestForgedVTEP: VXLAN has no authentication. A machine on the hosts' L2 network that
// uses a node's address can send into a segment despite the nftables rules.
func TestForgedVTEP(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(e2etest.RedPool)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	r1 := h1.InSegment("red", 5001, "r1")
	h2.InSegment("red", 5001, "r2")
	e2etest.Eventually(t, "nftables rules for VXLAN", func() bool {
		rules := e2etest.Exec(t, h1.Namespace, "nft", "list", "ruleset")
		return strings.Contains(rules, "8472") && strings.Contains(rules, "192.0.2.2")
	})
	stranger, err := h1.Lab.AddHost(t.Context(), "stranger", netip.MustParsePrefix("192.0.2.66/24"))
	if err != nil {
		t.Fatal(err)
	}
	const mac = "02:00:00:00:00:66"
	device := func(local string) {
		for _, line := range []string{
			"ip link add vx address " + mac + " type vxlan id 5001 dstport 8472 local " + local + " dev eth1",
			"ip addr add 10.9.0.250/24 dev vx", "ip link set vx up",
			"bridge fdb append 00:00:00:00:00:00 dev vx dst 192.0.2.1",
		} {
			e2etest.Exec(t, stranger.Namespace, strings.Fields(line)...)
		}
	}
	gets := func() bool {
		t.Helper()
		return receives(t, r1.Namespace, "eth0", mac, func() {
			_, _ = stranger.Exec(t.Context(), "ping", "-n", "-c", "2", "-W", "1", r1.Addrs[0].String())
		})
	}
	device("192.0.2.66")
	if gets() {
		t.Error("the segment receives frames from an unknown VTEP address")
	}
	// The stranger uses the node's address without announcing it.
	e2etest.Exec(t, stranger.Namespace, "ip", "link", "del", "vx")
	e2etest.Exec(t, stranger.Namespace, "sysctl", "-qw", "net.ipv4.conf.all.arp_ignore=2", "net.ipv4.conf.eth1.arp_ignore=8")
	e2etest.Exec(t, stranger.Namespace, "ip", "addr", "add", "192.0.2.2/32", "dev", "lo")
	device("192.0.2.2")
	e2etest.Eventually(t, "the segment receives frames from a forged VTEP address, as SECURITY.md says", gets)
}
