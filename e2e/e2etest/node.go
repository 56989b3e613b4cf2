package e2etest

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
)

// Node is a host with its agent, which runs in the host's namespace and reaches the
// datastore over the switch.
type Node struct {
	*lab.Host
	T        *testing.T
	Lab      *lab.Lab
	ConfFile string // path of the agent's configuration
	API      *api.Client

	Mu  sync.Mutex
	Cmd *exec.Cmd // nil while the agent is stopped
	Log *os.File
}

// NewNode adds a host with an empty ledger to a lab. Its agent has no datastore and does not run yet; it ends with the test.
func NewNode(t *testing.T, l *lab.Lab, name string, addrs ...netip.Prefix) *Node {
	t.Helper()
	h, err := l.AddHost(t.Context(), name, addrs...)
	if err != nil {
		t.Fatal(err)
	}
	MakeLedger(t, h)
	dir := t.TempDir()
	m := &Node{Host: h, T: t, Lab: l, ConfFile: filepath.Join(dir, "underlayd.json"), API: api.NewClient(h.RunDir)}
	if m.Log, err = os.Create(filepath.Join(dir, "log")); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		m.StopAgent(syscall.SIGKILL)
		m.API.Close()
		if t.Failed() {
			b, _ := os.ReadFile(m.Log.Name())
			t.Logf("agent of %s:\n%s", m.Name, LastLines(b, 30))
		}
		m.Log.Close()
	})
	if err := os.WriteFile(m.ConfFile, fmt.Appendf(nil, `{"node": %q}`, name), 0o600); err != nil {
		t.Fatal(err)
	}
	return m
}

// Configure sets keys of the agent's configuration; a nil value deletes the key.
func (m *Node) Configure(more Keys) {
	m.T.Helper()
	text, err := os.ReadFile(m.ConfFile)
	var conf Keys
	if err == nil {
		err = json.Unmarshal(text, &conf)
	}
	if err == nil {
		conf = Merged(conf, more)
		maps.DeleteFunc(conf, func(_ string, value any) bool { return value == nil })
		text, err = json.Marshal(conf)
	}
	if err == nil {
		err = os.WriteFile(m.ConfFile, text, 0o600)
	}
	if err != nil {
		m.T.Fatal(err)
	}
}

// StartAgent starts the host's agent unless it runs.
func (m *Node) StartAgent(bin string, env ...string) {
	m.T.Helper()
	m.Mu.Lock()
	defer m.Mu.Unlock()
	if m.Cmd != nil {
		return
	}
	// The agent needs its own hostname, which is the node name. It finds no program, as on a node without nft.
	m.Cmd = exec.Command("sh", "-c", `hostname "$0" && export PATH=/nonexistent && exec "$@"`, m.Name, filepath.Join(bin, "underlayd"), "--config", m.ConfFile)
	m.Cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWUTS}
	// Proxies of the environment are not for the datastore. There is none at this address.
	m.Cmd.Env = slices.Concat(os.Environ(), m.DirEnv(),
		[]string{"HTTPS_PROXY=http://192.0.2.99:3128", "HTTP_PROXY=http://192.0.2.99:3128"}, env)
	m.Cmd.Stderr = m.Log
	if err := m.Do(m.Cmd.Start); err != nil {
		m.T.Fatal(err)
	}
}

// EtcdDir returns the data directory of etcd, on the host that embeds it.
func (m *Node) EtcdDir() string { return filepath.Join(filepath.Dir(m.DataDir), "etcd") }

// WaitSpares waits until the host has a spare of each range set of a cluster pool, so that one ADD needs no agent. An agent
// claims them after the first ADD, once the pool has a status.
func (m *Node) WaitSpares(pool string) {
	m.T.Helper()
	Within(m.T, func() error {
		l := LedgerOf(m.Host)
		p, err := l.ClusterPool(m.T.Context(), pool)
		if err != nil {
			return err
		}
		counts, err := l.Counts(m.T.Context(), p)
		for _, n := range counts {
			if n.Allocatable() == 0 {
				return fmt.Errorf("%s has no free address of pool %s in its blocks: %+v", m.Name, pool, n)
			}
		}
		return err
	})
}

// StopAgent sends a signal to the agent, if it runs, and waits for its exit.
func (m *Node) StopAgent(s syscall.Signal) {
	m.Mu.Lock()
	defer m.Mu.Unlock()
	if m.Cmd == nil {
		return
	}
	_ = m.Cmd.Process.Signal(s)
	_ = m.Cmd.Wait()
	m.Cmd = nil
}

// WaitReady waits until the agent has started and has connected to its datastore, if the
// datastore is reachable.
func (m *Node) WaitReady() {
	m.T.Helper()
	Within(m.T, func() error {
		s, err := m.API.Status(m.T.Context())
		if err == nil && !s.Ready {
			err = fmt.Errorf("the agent of %s is not ready: %+v", m.Name, s)
		}
		return err
	})
}

// Cut disconnects the host and its containers from the switch, or connects them again.
func (m *Node) Cut(off bool) {
	m.T.Helper()
	state := "up"
	if off {
		state = "down"
	}
	Exec(m.T, m.Lab.Switch, "ip", "link", "set", "dev", m.Name, state)
}

// TryCtl runs underlayctl on the host, with the configuration of its agent.
func (m *Node) TryCtl(args ...string) (string, error) {
	return m.Exec(m.T.Context(), append([]string{filepath.Join(Ours, "underlayctl"), "--config", m.ConfFile}, args...)...)
}

// TryApply runs `underlayctl apply` on the host, once for all manifests.
func (m *Node) TryApply(manifests ...string) (string, error) {
	return m.Apply(m.T.Context(), []string{filepath.Join(Ours, "underlayctl"), "--config", m.ConfFile}, manifests...)
}

// Ctl is TryCtl for commands that must succeed.
func (m *Node) Ctl(args ...string) string {
	m.T.Helper()
	out, err := m.TryCtl(args...)
	if err != nil {
		m.T.Fatal(err)
	}
	return out
}

// WantStatus waits until `underlayctl status` fails, and prints a problem first that has all of want. Without want, it waits
// until the command succeeds. In both cases the agent has to be ready.
func (m *Node) WantStatus(want ...string) {
	m.T.Helper()
	Within(m.T, func() error {
		out, err := m.TryCtl("status")
		isWanted := func(line string) bool {
			return strings.HasPrefix(line, "Problem:") && !slices.ContainsFunc(want, func(w string) bool { return !strings.Contains(line, w) })
		}
		first, _, _ := strings.Cut(out, "\n\n")
		if len(want) == 0 && err == nil || len(want) > 0 && err != nil && slices.ContainsFunc(strings.Split(first, "\n"), isWanted) {
			return nil
		}
		time.Sleep(200 * time.Millisecond) // each attempt starts a program
		return fmt.Errorf("underlayctl status on %s: %v; want the problem %q:\n%s", m.Name, err, want, out)
	})
	if _, err := m.Exec(m.T.Context(), filepath.Join(Ours, "underlayd"), "ready", "--config", m.ConfFile); err != nil {
		m.T.Errorf("the agent of %s is not ready: %v", m.Name, err)
	}
}

// WantNodeState waits until the row of a node in `underlayctl get nodestates` goes on after its hostname as a regular
// expression says, and its NodeState has all of want.
func (m *Node) WantNodeState(node, row string, want ...string) {
	m.T.Helper()
	Within(m.T, func() error {
		table, object := m.Ctl("get", "nodestates"), m.Ctl("get", "nodestate", node, "-o", "yaml")
		text := strings.Join(strings.Fields(object), " ") // YAML folds long lines
		if regexp.MustCompile("(?m)^"+node+" +"+node+" +"+row).MatchString(table) && !slices.ContainsFunc(want, func(w string) bool { return !strings.Contains(text, w) }) {
			return nil
		}
		time.Sleep(200 * time.Millisecond)
		return fmt.Errorf("want %q and %q in the state of %s:\n%s%s", row, want, node, table, object)
	})
}

// Blocks returns the datastore records of all blocks.
func (m *Node) Blocks() (all []datastore.BlockSpec, err error) {
	out, err := m.TryCtl("block", "list", "-o", "json")
	if err == nil {
		err = json.Unmarshal([]byte(out), &all)
	}
	return all, err
}

// FromPool returns the configuration of a network with addresses of a cluster pool.
func (m *Node) FromPool(name string, more Keys) string {
	m.T.Helper()
	return Conf(m.T, m.Host, Merged(Keys{"ipam": json.RawMessage(`{"type": "underlay", "pool": "` + name + `"}`)}, more))
}

// Fetch reads a document of the agent's API over its socket.
func (m *Node) Fetch(path string) string {
	m.T.Helper()
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", filepath.Join(m.RunDir, api.SocketName))
	}}}
	r, err := client.Get("http://underlayd" + path)
	if err != nil {
		m.T.Fatal(err)
	}
	defer r.Body.Close()
	text, err := io.ReadAll(r.Body)
	if err != nil {
		m.T.Fatal(err)
	}
	return string(text)
}

// DeleteNode runs `underlayctl node delete` for a node whose agent is gone.
func (m *Node) DeleteNode(node string, flags ...string) {
	m.T.Helper()
	Within(m.T, func() error { // the node's session must expire first
		_, err := m.TryCtl(append([]string{"node", "delete", node}, flags...)...)
		return err
	})
}

// Found returns what a new ledger finds of an attachment in the kernel. A real scan would
// find the containers of all lab hosts on this machine.
func (m *Node) Found(a *Attachment) (out []ipam.DiscoveredAttachment) {
	m.T.Helper()
	err := m.Do(func() error {
		all, err := ledger.Discover(m.RunDir)
		for _, f := range all {
			if f.Attachment.ContainerID == a.Runtime.ContainerID {
				out = append(out, f)
			}
		}
		return err
	})
	if err != nil || len(out) == 0 {
		m.T.Fatalf("found of %s: %v, %v", a.ID, out, err)
	}
	return out
}

// WantTrace runs `underlayctl trace` on a host and checks that the output contains all of
// want. A "!" before the first means that the trace must fail. to may have options behind it.
func WantTrace(t *testing.T, m *Node, from, to string, want ...string) {
	t.Helper()
	out, err := m.TryCtl(append([]string{"trace", from}, strings.Fields(to)...)...)
	said := out
	if err != nil {
		said += err.Error()
	}
	if wantErr := strings.HasPrefix(want[0], "!"); (err != nil) != wantErr {
		t.Errorf("trace %s %s: %v\n%s", from, to, err, out)
	}
	for _, w := range want {
		if w = strings.TrimPrefix(w, "!"); !strings.Contains(said, w) {
			t.Errorf("trace %s %s has no %q:\n%s", from, to, w, said)
		}
	}
}
