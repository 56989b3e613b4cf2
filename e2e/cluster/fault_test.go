package cluster_test

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// waitAgreement waits until the datastore and the ledgers agree about the owner of each block.
func waitAgreement(c *e2etest.Cluster) {
	c.T.Helper()
	e2etest.Within(c.T, func() error {
		records := map[string]string{} // node by pool and block
		all, err := c.Nodes[0].Blocks()
		if err != nil {
			return err
		}
		for _, b := range all {
			if b.Node != "" {
				records[b.Pool+" "+b.CIDR.String()] = string(b.Node)
			}
		}
		for _, m := range c.Nodes {
			pools, err := e2etest.LedgerOf(m.Host).Pools(c.T.Context())
			if err != nil {
				return err
			}
			for _, p := range pools {
				if p.UID == "" {
					continue
				}
				local, err := e2etest.LedgerOf(m.Host).PoolOnNode(c.T.Context(), p.UID)
				if err != nil {
					return err
				}
				for _, b := range local.Blocks {
					key := p.UID + " " + b.CIDR.String()
					if records[key] != m.Name || !b.Claimed {
						return fmt.Errorf("block %s of pool %s is in the ledger of %s (%+v), and its record names %q", b.CIDR, p.Name, m.Name, b, records[key])
					}
					delete(records, key)
				}
			}
		}
		if len(records) > 0 {
			return fmt.Errorf("records of blocks that are in no ledger: %v", records)
		}
		return nil
	})
}

// TestClusterRestored: after etcd is restored from a backup, all containers keep their
// addresses, and no other container gets one of them.
func TestClusterRestored(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 3)
	c.Apply(lab.Pool("tenants", `
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.131}]},
		ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::11f"}]}`))
	h1 := c.Nodes[0]
	seen := holders{}
	add := func(n int) {
		t.Helper()
		seen.note(attachSoon(c.Nodes[n%3], fmt.Sprint("c", n), c.Nodes[n%3].FromPool("tenants", e2etest.Keys{"conflictDetection": "off"})))
	}
	for n := range 6 {
		add(n)
	}
	h1.StopAgent(syscall.SIGTERM)
	backup := filepath.Join(t.TempDir(), "backup")
	e2etest.Exec(t, h1.Namespace, "cp", "-a", h1.EtcdDir(), backup)
	c.StartAgents()
	for n := 6; n < 15; n++ {
		add(n)
	}
	for _, h := range c.Nodes {
		h.StopAgent(syscall.SIGTERM)
	}
	e2etest.Exec(t, h1.Namespace, "rm", "-rf", h1.EtcdDir())
	e2etest.Exec(t, h1.Namespace, "cp", "-a", backup, h1.EtcdDir())
	h1.StartAgent(e2etest.Ours)
	h1.WaitReady()
	h1.Ctl("datastore", "recover")
	c.StartAgents()
	// Nodes claim no new blocks for a minute, while each node claims again the blocks
	// that it uses.
	e2etest.Within(t, func() error {
		for a := range seen {
			if node, err := nodeOf(h1, a); err != nil || node == "" {
				return fmt.Errorf("%s of %s is in a block of node %q: %v", a, seen[a], node, err)
			}
		}
		return nil
	})
	time.Sleep(time.Minute)
	for n := 15; n < 32; n++ {
		add(n)
	}
	waitAgreement(c)
}

// attachSoon attaches a container to a network whose pool is almost full. It retries,
// because the last free addresses may be spares that another node releases soon.
func attachSoon(m *e2etest.Node, name, conf string) *e2etest.Attachment {
	m.T.Helper()
	a := &e2etest.Attachment{T: m.T, CNI: m.CNI(e2etest.Ours), Conf: conf}
	a.Namespace, a.Runtime = e2etest.NewContainer(m.T, m.Host, name)
	var err error
	for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
		if _, err = a.CNI.Add(m.T.Context(), a.Conf, a.Runtime); err == nil {
			a.AddAny()
			return a
		}
	}
	m.T.Fatal(err)
	return nil
}

// TestClusterPoolFull: nodes can use a pool to its last address. After that, errors name
// the nodes that hold the addresses.
func TestClusterPoolFull(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(lab.Pool("few", `cooldown: 0s,
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.105}]}`))
	h1, h2 := c.Nodes[0], c.Nodes[1]
	seen := map[netip.Addr]bool{}
	var first *e2etest.Attachment
	for i := range 6 {
		m := h1
		if i > 1 {
			m = h2
		}
		a := attachSoon(m, fmt.Sprint("c", i), m.FromPool("few", nil))
		if seen[a.Addrs[0]] {
			t.Errorf("%s was allocated twice", a.Addrs[0])
		}
		seen[a.Addrs[0]] = true
		if first == nil {
			first = a
		}
	}
	_, rt := e2etest.NewContainer(t, h2.Host, "more")
	began := time.Now()
	_, err := h2.CNI(e2etest.Ours).Add(t.Context(), h2.FromPool("few", nil), rt)
	e2etest.WantError(t, err, e2etest.CodeTryAgain, `pool "few" has no free address`, "of 6 usable, nodes hold 6", "node h2 holds the most, 4")
	if took := time.Since(began); took > 10*time.Second {
		t.Errorf("the error of a full pool came after %v", took)
	}
	first.Del()
	e2etest.Within(t, func() error {
		_, err := h2.CNI(e2etest.Ours).Add(t.Context(), h2.FromPool("few", nil), rt)
		return err
	})
}

// TestThreeServers: if three agents embed etcd, a node that boots gets its addresses while the
// first of them is off.
func TestThreeServers(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 3, func(m *e2etest.Node) {
		addr := "192.0.2." + m.Name[1:]
		server := e2etest.Keys{"dataDir": m.EtcdDir(), "listen": addr + ":2379", "peers": addr + ":2380"}
		if m.Name != "h1" {
			server["join"] = []string{"192.0.2.1:2379"}
		}
		m.Configure(e2etest.Keys{"datastore": e2etest.Keys{"embedded": server}})
	})
	c.Apply(lab.Pool("lan", `
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.128}]},
		ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::1ff"}]}`))
	h1, h2 := c.Nodes[0], c.Nodes[1]
	conf := h2.FromPool("lan", nil)
	e2etest.Attach(t, h2.Host, "before", conf).Del()
	h1.StopAgent(syscall.SIGKILL)
	h2.StopAgent(syscall.SIGKILL)
	if err := h2.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	e2etest.MakeLedger(t, h2.Host)
	h2.StartAgent(e2etest.Ours)
	e2etest.Attach(t, h2.Host, "after", conf)
	c.StartAgents()
	waitAgreement(c)
}

// TestStartOffline: after a boot without a datastore, an administrator can make a node
// use its previous blocks.
func TestStartOffline(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(lab.Pool("lan", `blockSize: {ipv4: 28, ipv6: 124},
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.128}]},
		ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::1ff"}]}`))
	h1, h2 := c.Nodes[0], c.Nodes[1]
	conf := h2.FromPool("lan", nil)
	before := e2etest.Attach(t, h2.Host, "before", conf)
	e2etest.Within(t, func() error {
		out := e2etest.Exec(t, h2.Namespace, "cat", filepath.Join(h2.DataDir, "node.json"))
		if !strings.Contains(out, netip.PrefixFrom(before.Addrs[0], 28).Masked().String()) || !strings.Contains(out, netip.PrefixFrom(before.Addrs[1], 124).Masked().String()) {
			return errors.New("node.json has no blocks yet: " + out)
		}
		return nil
	})
	h1.StopAgent(syscall.SIGKILL)
	h2.StopAgent(syscall.SIGKILL)
	if err := h2.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	e2etest.MakeLedger(t, h2.Host)
	h2.StartAgent(e2etest.Ours)
	_, rt := e2etest.NewContainer(t, h2.Host, "early")
	_, err := h2.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
	e2etest.WantError(t, err, e2etest.CodeTryAgain, "not connected to the datastore", "underlayctl node start-offline")
	h2.Ctl("node", "start-offline", "--not-deleted")
	after := e2etest.Attach(t, h2.Host, "after", conf)
	if a, b := netip.PrefixFrom(before.Addrs[0], 28).Masked(), netip.PrefixFrom(after.Addrs[0], 28).Masked(); a != b {
		t.Errorf("after a boot an address of block %s, before it of %s", b, a)
	}
	c.StartAgents()
	e2etest.WantOK(t, "CHECK", after.CNI.Check(t.Context(), after.Conf, after.Runtime))
	waitAgreement(c)
}

// TestDatastoreLost: without a backup, nodes add the addresses of their containers to pools that are created again with the same names.
func TestDatastoreLost(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(e2etest.ClusterPool)
	for _, m := range c.Nodes {
		e2etest.Attach(t, m.Host, "a", m.FromPool("tenants", nil))
	}
	for _, m := range c.Nodes {
		m.StopAgent(syscall.SIGTERM)
	}
	if err := os.RemoveAll(c.Nodes[0].EtcdDir()); err != nil {
		t.Fatal(err)
	}
	c.StartAgents()
	c.Apply(e2etest.ClusterPool)
	e2etest.Within(t, func() error {
		all, err := c.Nodes[0].Blocks()
		used := 0
		for _, b := range all {
			if b.InUse {
				used++
			}
		}
		if err == nil && used != 4 {
			err = fmt.Errorf("%d addresses are in use, want 4", used)
		}
		return err
	})
	waitAgreement(c)
}
