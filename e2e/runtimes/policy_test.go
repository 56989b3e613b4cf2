package runtimes_test

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/guard"
)

// policyHost is a host without Kubernetes, with guarded containers.
type policyHost struct {
	*e2etest.Node
	c *containerd
	// file has the sample, with the namespace of the containers, after writeSample.
	file, sample string
}

func newPolicyHost(t *testing.T, more ...e2etest.Keys) *policyHost {
	t.Helper()
	m := e2etest.NewCluster(t, 1, func(m *e2etest.Node) {
		m.Configure(e2etest.Keys{"datastore": nil, "containerd": filepath.Join(filepath.Dir(m.DataDir), "run/containerd/containerd.sock")})
	}).Nodes[0]
	return &policyHost{Node: m, c: newContainerd(t, m.Host, append(more, e2etest.Keys{"guard": true})...), file: filepath.Join(filepath.Dir(m.ConfFile), "policies", "database.yaml")}
}

// run starts a container with the label app.
func (p *policyHost) run(name, app string) e2etest.Station {
	p.T.Helper()
	pid := p.c.run(name, "--label", "app="+app)
	s := e2etest.Station{Namespace: &lab.Namespace{ID: name, Path: fmt.Sprintf("/proc/%d/ns/net", pid)}}
	e2etest.WantOK(p.T, "addresses of "+name, s.Do(func() error {
		i, err := net.InterfaceByName("eth0")
		if err != nil {
			return err
		}
		all, err := i.Addrs()
		for _, a := range all {
			if addr := netip.MustParsePrefix(a.String()).Addr(); !addr.IsLinkLocalUnicast() {
				s.Addrs = append(s.Addrs, addr)
			}
		}
		return err
	}))
	return s
}

func (p *policyHost) writeSample() {
	p.T.Helper()
	text, err := os.ReadFile("../../conf/examples/policies/database.yaml")
	e2etest.WantOK(p.T, "sample", err)
	p.sample = strings.Replace(string(text), "metadata:\n", "metadata:\n  namespace: "+p.c.namespace()+"\n", 1)
	e2etest.WantOK(p.T, "folder", os.MkdirAll(filepath.Dir(p.file), 0o755))
	e2etest.WantOK(p.T, "file", os.WriteFile(p.file, []byte(p.sample), 0o600))
}

// TestPolicyForeignIPAM: policies apply to containers with the addresses of another IPAM plugin. Containers that start while the agent
// does not run have no connections.
func TestPolicyForeignIPAM(t *testing.T) {
	t.Parallel()
	h := newPolicyHost(t, e2etest.Keys{"ipam": e2etest.Keys{"type": "host-local", "ranges": []any{[]any{e2etest.Keys{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.19"}}}}})
	db, web, other := h.run("db", "db"), h.run("web", "web"), h.run("other", "other")
	if !e2etest.Connects(t, other, db, 5432, e2etest.Soon) {
		t.Error("without policies, there is no connection")
	}
	h.writeSample()
	e2etest.Eventually(t, "the policy applies", func() bool { return !e2etest.Connects(t, other, db, 5432, e2etest.Enough) })
	if !e2etest.Connects(t, web, db, 5432, e2etest.Soon) {
		t.Error("the policy does not allow web")
	}
	h.StopAgent(syscall.SIGTERM)
	late := h.run("late", "late")
	if e2etest.Connects(t, late, other, 80, e2etest.Enough) {
		t.Error("without the agent, a new container has connections")
	}
	h.StartAgent(e2etest.Ours)
	e2etest.Eventually(t, "the agent connects the new container", func() bool { return e2etest.Connects(t, late, other, 80, e2etest.Enough) })
	if e2etest.Connects(t, late, db, 5432, e2etest.Enough) {
		t.Error("the policy does not apply to a connection from the new container")
	}
}

// TestPolicyDuringADD: the first policy of a network applies to a container that is starting, although its ADD has read that there are none.
func TestPolicyDuringADD(t *testing.T) {
	t.Parallel()
	h := newPolicyHost(t)
	lock := filepath.Join(h.RunDir, "guard.lock") // an ADD takes it when it has read which networks have policies
	unlock, err := fileutil.LockFile(t.Context(), lock)
	e2etest.WantOK(t, "lock", err)
	added := make(chan error, 1)
	go func() {
		_, err := h.Exec(t.Context(), h.c.argv("ctr", "--namespace", h.c.namespace(), "run", "--detach", "--null-io", "--cni", "--label", "app=db",
			"--rootfs", h.c.dir+"/rootfs", "db", "/bin/sleep", "1h")...)
		added <- err
	}()
	var file syscall.Stat_t
	e2etest.WantOK(t, "stat", syscall.Stat(lock, &file))
	e2etest.Eventually(t, "the ADD waits for the lock", func() bool {
		text, err := os.ReadFile("/proc/locks")
		e2etest.WantOK(t, "locks", err)
		return regexp.MustCompile(fmt.Sprintf(`-> FLOCK .*:%d `, file.Ino)).Match(text)
	})
	h.writeSample()
	e2etest.Eventually(t, "new containers wait for policies", func() bool {
		waits, err := guard.MayHavePolicies(h.DataDir, "lan")
		return waits && err == nil
	})
	unlock()
	e2etest.WantOK(t, "ADD", <-added)
	const resync = 30 * time.Second // of the agent, if nothing notifies it
	for end := time.Now().Add(resync / 2); !strings.Contains(h.Ctl("guard", "show", h.c.id("db")), "tcp 5432"); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("the policy does not apply")
		}
	}
}

// TestPolicyFiles: on a host without Kubernetes, containers have only the connections that the policies in files allow. The sample is one
// of them.
func TestPolicyFiles(t *testing.T) {
	t.Parallel()
	h := newPolicyHost(t)
	m, c, file := h.Node, h.c, h.file
	db, web, other := h.run("db", "db"), h.run("web", "web"), h.run("other", "other")
	check := func(when string, to e2etest.Station, want map[string]bool) {
		t.Helper()
		for name, from := range map[string]e2etest.Station{"web": web, "other": other} {
			for _, port := range []int{80, 5432} {
				key, wait := fmt.Sprint(name, " ", port), e2etest.Enough
				if want[key] {
					wait = e2etest.Soon
				}
				if e2etest.Connects(t, from, to, port, wait) != want[key] {
					t.Errorf("%s, %s: connected is %t", when, key, !want[key])
				}
			}
		}
	}
	all := map[string]bool{"web 80": true, "web 5432": true, "other 80": true, "other 5432": true}
	check("without policies", db, all)

	h.writeSample()
	e2etest.Eventually(t, "the policy applies", func() bool { return !e2etest.Connects(t, other, db, 5432, e2etest.Enough) })
	allowed := map[string]bool{"web 5432": true}
	check("with the policy", db, allowed)
	check("a container that started later", h.run("db2", "db"), allowed)
	from, to := web.Addrs[0].String(), db.Addrs[0].String()
	for port, want := range map[string]string{
		"tcp/80":   "!is isolated by " + c.namespace() + "/database; allowed from " + from + ": tcp 5432",
		"tcp/5432": "container " + c.id("db"),
	} {
		e2etest.WantTrace(t, m, from, to+" --port "+port, want)
	}
	e2etest.Eventually(t, "guard show prints the rule", func() bool { // the agent may be writing the rules for db2
		return strings.Contains(h.Ctl("guard", "show", c.id("db")), "tcp 5432 from "+from)
	})
	e2etest.WantTrace(t, m, other.Addrs[0].String(), to, "!allowed from "+other.Addrs[0].String()+": nothing")

	// While its selector is unclear, the last valid version of the file applies.
	e2etest.WantOK(t, "file", os.WriteFile(file, []byte(strings.Replace(h.sample, "podSelector", "podSelecter", 1)), 0o600))
	e2etest.Eventually(t, "the error is reported", func() bool {
		return strings.Contains(m.Ctl("event", "list", "--kind", "invalidPolicy"), `database.yaml: document 1: unknown field "spec.podSelecter"`)
	})
	check("with an invalid file", db, allowed)

	e2etest.WantOK(t, "delete", os.Remove(file))
	e2etest.Eventually(t, "the policy no longer applies", func() bool { return e2etest.Connects(t, other, db, 5432, e2etest.Enough) })
	check("after the policy", db, all)
}
