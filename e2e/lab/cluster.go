package lab

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
)

// EtcdMembers is the number of etcd members. One of them may fail.
const EtcdMembers = 3

// ClusterConfig configures a Cluster.
type ClusterConfig struct {
	// Bin is the directory of the programs; required.
	Bin string
	// Nodes is the number of nodes; required.
	Nodes int
	// IPv6 gives nodes addresses of both families.
	IPv6 bool
	// Agent has additional keys of underlayd.json.
	Agent map[string]any
	// Apart runs each agent as init of its own PID namespace, so that it sees only its
	// own host's namespaces. Failpoints cannot kill such an agent, because init ignores
	// signals from within its namespace.
	Apart bool
	// Prepare, unless nil, runs for each node before its agent starts.
	Prepare func(*Node) error
	// Logs, unless empty, is a directory that keeps the programs' logs after a failed
	// test.
	Logs string
}

// Cluster is three etcd members and some nodes with an agent on one switch. Each is a process on its own host, which tests can kill,
// freeze, disconnect and restart. Each node has its own clock and boot ID, for programs that are built with failpoints.
type Cluster struct {
	Lab     *Lab
	Members []*Process
	Nodes   []*Node

	t   testing.TB
	dir string
	ClusterConfig
}

// Node is a host with an agent, a clock and a boot ID.
type Node struct {
	*Process
	API *api.Client

	clock, boot, conf string // paths
	bin               string
}

// NodeAddr returns the addresses of the n-th node, counted from 0, one for each family.
func NodeAddr(n int) [2]netip.Addr {
	return [2]netip.Addr{netip.MustParseAddr(fmt.Sprintf("192.0.2.%d", 1+n)), netip.MustParseAddr(fmt.Sprintf("2001:db8::%d", 1+n))}
}

// NewCluster creates a cluster that is removed with the test, and waits until it is ready. The
// nodes h1, h2, ... have the addresses of Addr, the members .11, .12 and .13.
func NewCluster(t testing.TB, conf ClusterConfig) *Cluster {
	t.Helper()
	c := &Cluster{t: t, Lab: Test(t), ClusterConfig: conf, dir: t.TempDir()}
	etcd, err := exec.LookPath("etcd")
	if err != nil {
		t.Fatalf("%v; apt-get install etcd-server", err)
	}
	var endpoints, peers []string
	for i := range EtcdMembers {
		addr := fmt.Sprintf("http://192.0.2.%d", 11+i)
		endpoints, peers = append(endpoints, addr+":2379"), append(peers, fmt.Sprintf("e%d=%s:2380", i+1, addr))
	}
	for i := range EtcdMembers {
		p := c.process(fmt.Sprintf("e%d", i+1), netip.MustParsePrefix(fmt.Sprintf("192.0.2.%d/24", 11+i)))
		client, peer := endpoints[i], strings.SplitN(peers[i], "=", 2)[1]
		p.argv = []string{etcd, "--name=" + p.Name, "--data-dir=" + filepath.Join(c.dir, p.Name), "--initial-cluster=" + strings.Join(peers, ","),
			"--listen-client-urls=" + client, "--advertise-client-urls=" + client, "--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer}
		c.Members = append(c.Members, p)
		p.Start()
	}
	for i := range conf.Nodes {
		n, err := c.node(i, endpoints)
		if err == nil && conf.Prepare != nil {
			err = conf.Prepare(n)
		}
		if err != nil {
			t.Fatal(err)
		}
		c.Nodes = append(c.Nodes, n)
		n.Start()
	}
	c.Ready(time.Minute)
	return c
}

func (c *Cluster) node(i int, endpoints []string) (*Node, error) {
	addrs := []netip.Prefix{netip.PrefixFrom(NodeAddr(i)[0], 24)}
	if c.IPv6 {
		addrs = append(addrs, netip.PrefixFrom(NodeAddr(i)[1], 64))
	}
	n := &Node{Process: c.process(fmt.Sprintf("h%d", i+1), addrs...)}
	n.API, n.clock, n.boot = api.NewClient(n.RunDir), filepath.Join(c.dir, n.Name+".clock"), filepath.Join(c.dir, n.Name+".boot")
	c.t.Cleanup(n.API.Close)
	n.Ahead(0)
	n.Boot(1)
	n.Env = []string{"UNDERLAY_CLOCK=" + n.clock, "UNDERLAY_BOOT=" + n.boot}
	conf := map[string]any{"node": n.Name, "datastore": map[string]any{"etcd": map[string]any{"endpoints": endpoints}}}
	maps.Copy(conf, c.Agent)
	text, err := json.Marshal(conf)
	if err != nil {
		return nil, err
	}
	n.conf, n.bin = filepath.Join(c.dir, n.Name+".json"), c.Bin
	n.argv = []string{filepath.Join(c.Bin, "underlayd"), "--config", n.conf}
	if c.Apart {
		n.argv = append([]string{"sh", "-c", `mount --make-rslave / && mount -t proc proc /proc && exec "$@"`, "sh"}, n.argv...)
		n.attr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWPID | syscall.CLONE_NEWNS}
	}
	return n, os.WriteFile(n.conf, text, 0o600)
}

// process creates a host without a program.
func (c *Cluster) process(name string, addrs ...netip.Prefix) *Process {
	c.t.Helper()
	h, err := c.Lab.AddHost(c.t.Context(), name, addrs...)
	if err != nil {
		c.t.Fatal(err)
	}
	p := &Process{Host: h, t: c.t}
	if p.log, err = os.Create(filepath.Join(c.dir, name+".log")); err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() {
		p.Signal(syscall.SIGCONT)
		p.End(syscall.SIGKILL)
		p.log.Close()
		if !c.t.Failed() {
			return
		}
		text, _ := os.ReadFile(p.log.Name())
		c.t.Logf("end of the log of %s:\n%s", p.Name, text[max(0, len(text)-6000):])
		if c.Logs != "" {
			_ = os.WriteFile(filepath.Join(c.Logs, p.Name+".log"), text, 0o600)
		}
	})
	return p
}

// Ahead sets the node's clock ahead of the machine's by d.
func (n *Node) Ahead(d time.Duration) { n.set(n.clock, d.String()) }

// Boot sets the node's boot ID by number.
func (n *Node) Boot(number int) { n.set(n.boot, fmt.Sprintf("boot-%d-of-%s", number, n.ID)) }

// Ctl runs underlayctl on the node.
func (n *Node) Ctl(args ...string) (string, error) {
	return n.Exec(context.Background(), append(n.underlayctl(), args...)...)
}

func (n *Node) underlayctl() []string {
	return append(append([]string{"env"}, n.Env...), filepath.Join(n.bin, "underlayctl"), "--config", n.conf)
}

// Apply creates or changes objects, with underlayctl on the first node.
func (c *Cluster) Apply(manifests ...string) {
	c.t.Helper()
	if _, err := c.Nodes[0].Apply(c.t.Context(), c.Nodes[0].underlayctl(), manifests...); err != nil {
		c.t.Fatal(err)
	}
}

// Ledger opens the node's ledger in the current boot.
func (n *Node) Ledger() (*ledger.Ledger, error) {
	boot, err := os.ReadFile(n.boot)
	if err != nil {
		return nil, err
	}
	return ledger.New(ledger.Options{RunDir: n.RunDir, AuditLog: filepath.Join(n.DataDir, "audit.jsonl"), BootID: string(boot),
		Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, errors.New("there is no ledger") }}), nil
}

func (n *Node) set(file, text string) {
	fresh := file + ".new"
	if err := errors.Join(os.WriteFile(fresh, []byte(text), 0o600), os.Rename(fresh, file)); err != nil {
		n.t.Error(err)
	}
}

// Ready waits until all agents have started and reach the datastore.
func (c *Cluster) Ready(timeout time.Duration) {
	c.t.Helper()
	end := time.Now().Add(timeout)
	for _, n := range c.Nodes {
		for {
			ctx, cancel := context.WithDeadline(c.t.Context(), end)
			s, err := n.API.Status(ctx)
			cancel()
			if err == nil && s.Ready && s.Datastore == "" {
				break
			}
			if time.Now().After(end) {
				c.t.Fatalf("the agent of %s is not ready: %v, %+v", n.Name, err, s)
			}
			time.Sleep(50 * time.Millisecond)
		}
	}
}

// Blocks returns the records of all blocks.
func (c *Cluster) Blocks() (all []datastore.BlockSpec, err error) {
	out, err := c.Nodes[0].Ctl("block", "list", "-o", "json")
	if err == nil {
		err = json.Unmarshal([]byte(out), &all)
	}
	return all, err
}

// Agree waits until the datastore and the ledgers agree about the owner of each block.
func (c *Cluster) Agree(timeout time.Duration) {
	c.t.Helper()
	var err error
	for end := time.Now().Add(timeout); time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
		if err = c.agree(); err == nil {
			return
		}
	}
	c.t.Errorf("after %s: %v", timeout, err)
}

func (c *Cluster) agree() error {
	all, err := c.Blocks()
	if err != nil {
		return err
	}
	records := map[string]string{}
	for _, b := range all {
		if b.Node != "" {
			records[b.Pool+" "+b.CIDR.String()] = string(b.Node)
		}
	}
	nodeOf := map[string]string{}
	for _, n := range c.Nodes {
		l, err := n.Ledger()
		if err != nil {
			return err
		}
		pools, err := l.Pools(c.t.Context())
		if err != nil {
			return fmt.Errorf("ledger of %s: %w", n.Name, err)
		}
		for _, p := range pools {
			if p.UID == "" {
				continue
			}
			local, err := l.PoolOnNode(c.t.Context(), p.UID)
			if err != nil {
				return fmt.Errorf("ledger of %s: %w", n.Name, err)
			}
			for _, b := range local.Blocks {
				key := p.UID + " " + b.CIDR.String()
				if nodeOf[key] != "" {
					return fmt.Errorf("block %s is in the ledgers of %s and %s", key, nodeOf[key], n.Name)
				}
				nodeOf[key] = n.Name
			}
		}
	}
	if diff := cmp.Diff(records, nodeOf); diff != "" {
		return fmt.Errorf("nodes of blocks (-records +ledgers):\n%s", diff)
	}
	return nil
}
