package e2e_test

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

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/guard"
)

// policyHost is a host without Kubernetes, with guarded containers.
type policyHost struct {
	*member
	c *containerd
	// file has the sample, with the namespace of the containers, after writeSample.
	file, sample string
}

func newPolicyHost(t *testing.T, more ...keys) *policyHost {
	t.Helper()
	m := newCluster(t, 1, func(m *member) {
		m.configure(keys{"datastore": nil, "containerd": filepath.Join(filepath.Dir(m.DataDir), "run/containerd/containerd.sock")})
	}).hosts[0]
	return &policyHost{member: m, c: newContainerd(t, m.Host, append(more, keys{"guard": true})...), file: filepath.Join(filepath.Dir(m.conf), "policies", "database.yaml")}
}

// run starts a container with the label app.
func (p *policyHost) run(name, app string) station {
	p.t.Helper()
	pid := p.c.run(name, "--label", "app="+app)
	s := station{Namespace: &lab.Namespace{ID: name, Path: fmt.Sprintf("/proc/%d/ns/net", pid)}}
	wantOK(p.t, "addresses of "+name, s.Do(func() error {
		i, err := net.InterfaceByName("eth0")
		if err != nil {
			return err
		}
		all, err := i.Addrs()
		for _, a := range all {
			if addr := netip.MustParsePrefix(a.String()).Addr(); !addr.IsLinkLocalUnicast() {
				s.addrs = append(s.addrs, addr)
			}
		}
		return err
	}))
	return s
}

func (p *policyHost) writeSample() {
	p.t.Helper()
	text, err := os.ReadFile("../conf/examples/policies/database.yaml")
	wantOK(p.t, "sample", err)
	p.sample = strings.Replace(string(text), "metadata:\n", "metadata:\n  namespace: "+p.c.namespace()+"\n", 1)
	wantOK(p.t, "folder", os.MkdirAll(filepath.Dir(p.file), 0o755))
	wantOK(p.t, "file", os.WriteFile(p.file, []byte(p.sample), 0o600))
}

// TestPolicyForeignIPAM: policies apply to containers with the addresses of another IPAM plugin. Containers that start while the agent
// does not run have no connections.
func TestPolicyForeignIPAM(t *testing.T) {
	t.Parallel()
	h := newPolicyHost(t, keys{"ipam": keys{"type": "host-local", "ranges": []any{[]any{keys{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.19"}}}}})
	db, web, other := h.run("db", "db"), h.run("web", "web"), h.run("other", "other")
	if !connects(t, other, db, 5432, soon) {
		t.Error("without policies, there is no connection")
	}
	h.writeSample()
	eventually(t, "the policy applies", func() bool { return !connects(t, other, db, 5432, enough) })
	if !connects(t, web, db, 5432, soon) {
		t.Error("the policy does not allow web")
	}
	h.end(syscall.SIGTERM)
	late := h.run("late", "late")
	if connects(t, late, other, 80, enough) {
		t.Error("without the agent, a new container has connections")
	}
	h.start(ours)
	eventually(t, "the agent connects the new container", func() bool { return connects(t, late, other, 80, enough) })
	if connects(t, late, db, 5432, enough) {
		t.Error("the policy does not apply to a connection from the new container")
	}
}

// TestPolicyDuringADD: the first policy of a network applies to a container that is starting, although its ADD has read that there are none.
func TestPolicyDuringADD(t *testing.T) {
	t.Parallel()
	h := newPolicyHost(t)
	lock := filepath.Join(h.RunDir, "guard.lock") // an ADD takes it when it has read which networks have policies
	unlock, err := fileutil.LockFile(t.Context(), lock)
	wantOK(t, "lock", err)
	added := make(chan error, 1)
	go func() {
		_, err := h.Exec(t.Context(), h.c.argv("ctr", "--namespace", h.c.namespace(), "run", "--detach", "--null-io", "--cni", "--label", "app=db",
			"--rootfs", h.c.dir+"/rootfs", "db", "/bin/sleep", "1h")...)
		added <- err
	}()
	var file syscall.Stat_t
	wantOK(t, "stat", syscall.Stat(lock, &file))
	eventually(t, "the ADD waits for the lock", func() bool {
		text, err := os.ReadFile("/proc/locks")
		wantOK(t, "locks", err)
		return regexp.MustCompile(fmt.Sprintf(`-> FLOCK .*:%d `, file.Ino)).Match(text)
	})
	h.writeSample()
	eventually(t, "new containers wait for policies", func() bool {
		waits, err := guard.MayHavePolicies(h.DataDir, "lan")
		return waits && err == nil
	})
	unlock()
	wantOK(t, "ADD", <-added)
	const resync = 30 * time.Second // of the agent, if nothing notifies it
	for end := time.Now().Add(resync / 2); !strings.Contains(h.ctl("guard", "show", h.c.id("db")), "tcp 5432"); time.Sleep(20 * time.Millisecond) {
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
	m, c, file := h.member, h.c, h.file
	db, web, other := h.run("db", "db"), h.run("web", "web"), h.run("other", "other")
	check := func(when string, to station, want map[string]bool) {
		t.Helper()
		for name, from := range map[string]station{"web": web, "other": other} {
			for _, port := range []int{80, 5432} {
				key, wait := fmt.Sprint(name, " ", port), enough
				if want[key] {
					wait = soon
				}
				if connects(t, from, to, port, wait) != want[key] {
					t.Errorf("%s, %s: connected is %t", when, key, !want[key])
				}
			}
		}
	}
	all := map[string]bool{"web 80": true, "web 5432": true, "other 80": true, "other 5432": true}
	check("without policies", db, all)

	h.writeSample()
	eventually(t, "the policy applies", func() bool { return !connects(t, other, db, 5432, enough) })
	allowed := map[string]bool{"web 5432": true}
	check("with the policy", db, allowed)
	check("a container that started later", h.run("db2", "db"), allowed)
	from, to := web.addrs[0].String(), db.addrs[0].String()
	for port, want := range map[string]string{
		"tcp/80":   "!is isolated by " + c.namespace() + "/database; allowed from " + from + ": tcp 5432",
		"tcp/5432": "container " + c.id("db"),
	} {
		wantTrace(t, m, from, to+" --port "+port, want)
	}
	eventually(t, "guard show prints the rule", func() bool { // the agent may be writing the rules for db2
		return strings.Contains(h.ctl("guard", "show", c.id("db")), "tcp 5432 from "+from)
	})
	wantTrace(t, m, other.addrs[0].String(), to, "!allowed from "+other.addrs[0].String()+": nothing")

	// While its selector is unclear, the last valid version of the file applies.
	wantOK(t, "file", os.WriteFile(file, []byte(strings.Replace(h.sample, "podSelector", "podSelecter", 1)), 0o600))
	eventually(t, "the error is reported", func() bool {
		return strings.Contains(m.ctl("event", "list", "--kind", "invalidPolicy"), `database.yaml: document 1: unknown field "spec.podSelecter"`)
	})
	check("with an invalid file", db, allowed)

	wantOK(t, "delete", os.Remove(file))
	eventually(t, "the policy no longer applies", func() bool { return connects(t, other, db, 5432, enough) })
	check("after the policy", db, all)
}

// connects reports whether a TCP connection to a port is established within wait.
func connects(t *testing.T, from, to station, port int, wait time.Duration) bool {
	t.Helper()
	addr := netip.AddrPortFrom(to.addrs[0], uint16(port)).String()
	var l net.Listener
	wantOK(t, "listen", to.Do(func() (err error) {
		l, err = net.Listen("tcp", addr)
		return err
	}))
	if l == nil {
		return false
	}
	defer func() {
		syscall.ForkLock.RLock() // else a program that another test starts now keeps the port for a moment
		defer syscall.ForkLock.RUnlock()
		l.Close()
	}()
	return from.Do(func() error {
		c, err := net.DialTimeout("tcp", addr, wait)
		if err == nil {
			c.Close()
		}
		return err
	}) == nil
}
