package agent_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// newSingle returns a host whose agent has no datastore.
func newSingle(t *testing.T) *e2etest.Node {
	t.Helper()
	return e2etest.NewCluster(t, 1, func(m *e2etest.Node) { m.Configure(e2etest.Keys{"datastore": nil}) }).Nodes[0]
}

// TestAgent: plugins and underlayctl have the same results with and without an agent.
func TestAgent(t *testing.T) {
	t.Parallel()
	m := newSingle(t)
	first := e2etest.Attach(t, m.Host, "c1", e2etest.Conf(t, m.Host, e2etest.Keys{"hostAccess": true}))
	m.StopAgent(syscall.SIGTERM)
	second := e2etest.Attach(t, m.Host, "c2", e2etest.Conf(t, m.Host, e2etest.Keys{"hostAccess": true}))
	e2etest.Reaches(t, second.Station, first.Station)
	questions := [][]string{{"address", "list"}, {"attachment", "list"}, {"pool", "list"}, {"pool", "show", "lan"},
		{"attachment", "show", second.Runtime.ContainerID}, {"address", "show", second.Addrs[0].String()}}
	ask := func() (answers []string) {
		for _, q := range questions {
			answers = append(answers, m.Ctl(append(q, "-o", "json")...))
		}
		return answers
	}
	without := ask()
	if out := m.Ctl("status"); !strings.Contains(out, "no agent runs on this node") {
		t.Errorf("status without an agent:\n%s", out)
	}
	m.StartAgent(e2etest.Ours)
	m.WaitReady()
	if diff := cmp.Diff(without, ask()); diff != "" {
		t.Errorf("underlayctl (-without +with an agent):\n%s", diff)
	}
	if out := m.Ctl("status"); !strings.Contains(out, "running") {
		t.Errorf("status with an agent:\n%s", out)
	}
	for _, x := range []*e2etest.Attachment{first, second} {
		e2etest.WantOK(t, "CHECK", x.CNI.Check(t.Context(), x.Conf, x.Runtime))
		x.Add() // repeated ADD
	}
	e2etest.WantOK(t, "STATUS", first.CNI.Status(t.Context(), first.Conf))
	first.Del()
	second.Del()
	if out := m.Ctl("address", "release", first.Addrs[0].String()); !strings.Contains(out, first.Addrs[0].String()) {
		t.Errorf("release: %s", out)
	}
	e2etest.WantOK(t, "GC", first.CNI.GC(t.Context(), first.Conf))
	e2etest.WantNothingHeld(t, m.Host)
}

// TestAgentHangs: plugins do not wait for an agent that does not respond, as long as the node has addresses.
func TestAgentHangs(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	c.Apply(e2etest.ClusterPool)
	h2 := c.Nodes[1]
	first := e2etest.Attach(t, h2.Host, "first", h2.FromPool("tenants", nil))
	_, rt := e2etest.NewContainer(t, h2.Host, "late")
	// Not in the middle of a transaction, for which everybody would wait.
	unlock, err := fileutil.LockFile(t.Context(), h2.RunDir+".lock")
	if err != nil {
		t.Fatal(err)
	}
	if err := h2.Cmd.Process.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	e2etest.Within(t, func() error {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", h2.Cmd.Process.Pid))
		if err == nil && !bytes.Contains(status, []byte("T (stopped)")) {
			err = errors.New("the agent still runs")
		}
		return err
	})
	unlock()
	began := time.Now()
	first.Del()
	again := e2etest.Attach(t, h2.Host, "again", h2.FromPool("tenants", nil)) // gets the address of first, or a spare one
	if took := time.Since(began); took > 10*time.Second {
		t.Errorf("DEL and ADD took %v", took)
	}
	// The spare addresses run out eventually.
	for i := 0; i < 20 && err == nil; i++ {
		_, err = h2.CNI(e2etest.Ours).Add(t.Context(), h2.FromPool("tenants", nil), rt)
		_, rt = e2etest.NewContainer(t, h2.Host, "late"+string(rune('a'+i)))
	}
	e2etest.WantError(t, err, e2etest.CodeTryAgain, "tenants", "the agent of this node did not answer in time", "underlayctl status")
	if err := h2.Cmd.Process.Signal(syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	e2etest.Within(t, func() error {
		_, err := h2.CNI(e2etest.Ours).Add(t.Context(), h2.FromPool("tenants", nil), rt)
		return err
	})
	e2etest.WantOK(t, "CHECK", again.CNI.Check(t.Context(), again.Conf, again.Runtime))
}

// TestSecondAgent: one agent at a time uses a run directory.
func TestSecondAgent(t *testing.T) {
	t.Parallel()
	m := newSingle(t)
	out, err := m.Exec(t.Context(), filepath.Join(e2etest.Ours, "underlayd"), "--config", m.ConfFile)
	if err == nil || !strings.Contains(err.Error(), "another underlayd is running") {
		t.Errorf("%v\n%s", err, out)
	}
	e2etest.Attach(t, m.Host, "c1", e2etest.Conf(t, m.Host, nil)) // the first agent still works
}

// TestNotifySystemd: the agent notifies systemd when it is ready and when it stops.
func TestNotifySystemd(t *testing.T) {
	t.Parallel()
	m := newSingle(t)
	m.StopAgent(syscall.SIGTERM)
	path := filepath.Join(m.RunDir, "notify") // paths below t.TempDir are too long for a socket
	socket, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	defer socket.Close()
	next := func() string {
		_ = socket.SetReadDeadline(time.Now().Add(time.Minute))
		text := make([]byte, 256)
		n, err := socket.Read(text)
		if err != nil {
			t.Fatal(err)
		}
		return string(text[:n])
	}
	m.StartAgent(e2etest.Ours, "NOTIFY_SOCKET="+path)
	if got := next(); got != "READY=1" {
		t.Errorf("after the start %q", got)
	}
	m.StopAgent(syscall.SIGTERM)
	if got := next(); got != "STOPPING=1" {
		t.Errorf("at the end %q", got)
	}
}

// TestUnitStartsAgent: the systemd unit starts the binary that `make install` installs.
func TestUnitStartsAgent(t *testing.T) {
	root, err := binaries.Root()
	if err != nil {
		t.Fatal(err)
	}
	unit, err1 := os.ReadFile(filepath.Join(root, "conf/packaging/systemd/underlayd.service"))
	makefile, err2 := os.ReadFile(filepath.Join(root, "Makefile"))
	if err := errors.Join(err1, err2); err != nil {
		t.Fatal(err)
	}
	if !slices.Contains(strings.Split(string(unit), "\n"), "ExecStart=/usr/local/sbin/underlayd") || !strings.Contains(string(makefile), "SBINDIR ?= /usr/local/sbin") {
		t.Error("the unit does not start what `make install` installs")
	}
}

// conflictEvents returns the address conflicts that the agent has found.
func conflictEvents(m *e2etest.Node) (out []api.Event) {
	m.T.Helper()
	if err := json.Unmarshal([]byte(m.Ctl("event", "list", "--kind", "addressConflict", "-o", "json")), &out); err != nil {
		m.T.Fatal(err)
	}
	return out
}

// TestConflictsBeforeADD: the agent quarantines an address that another machine uses
// before an ADD tries it.
func TestConflictsBeforeADD(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2, func(m *e2etest.Node) { m.Configure(e2etest.Keys{"datastore": nil}) })
	h1 := c.Nodes[0]
	b := &e2etest.LAN{H1: h1.Host, H2: c.Nodes[1].Host}
	foreign := e2etest.AssignToH2("192.0.2.11/24", "192.0.2.14/24", "2001:db8::12/64")(t, b)
	conf := e2etest.Conf(t, b.H1, nil)
	c1 := e2etest.Attach(t, b.H1, "c1", conf)
	if diff := cmp.Diff([]string{"192.0.2.10", "2001:db8::10"}, e2etest.Strings(c1.Addrs)); diff != "" {
		t.Fatalf("addresses of c1 (-want +got):\n%s", diff)
	}
	e2etest.Eventually(t, "the agent finds the addresses in use", func() bool { return len(conflictEvents(h1)) == 3 })
	e2etest.WantQuarantined(t, b.H1, foreign, []string{"192.0.2.11", "192.0.2.14", "2001:db8::12"})
	want := [][]string{{"192.0.2.12", "2001:db8::11"}, {"192.0.2.13", "2001:db8::13"}, {"192.0.2.15", "2001:db8::14"}}
	for i, name := range []string{"c2", "c3", "c4"} {
		a := e2etest.Attach(t, b.H1, name, conf)
		if diff := cmp.Diff(want[i], e2etest.Strings(a.Addrs)); diff != "" {
			t.Errorf("addresses of %s (-want +got):\n%s", name, diff)
		}
	}
	found := conflictEvents(h1)
	if len(found) != 3 {
		t.Errorf("an ADD found a conflict: %+v", found)
	}
	for _, e := range found {
		if e.Container != "" || !strings.Contains(e.Message, foreign) {
			t.Errorf("event %+v", e)
		}
	}
}

// TestConflictOfContainer: the agent reports a machine that uses the address of a running
// container.
func TestConflictOfContainer(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2, func(m *e2etest.Node) { m.Configure(e2etest.Keys{"datastore": nil}) })
	h1, h2 := c.Nodes[0], c.Nodes[1]
	a := e2etest.Attach(t, h1.Host, "a", e2etest.Conf(t, h1.Host, nil))
	guarded := e2etest.Attach(t, h1.Host, "guarded", e2etest.Conf(t, h1.Host, e2etest.Keys{"guard": true, "conflictDetection": "thorough"}))
	if got := e2etest.Strings(guarded.Addrs); got[0] != "192.0.2.11" || got[1] != "2001:db8::11" {
		t.Errorf("the ADD took a probe of the agent for a conflict: it returns %v", got)
	}
	for _, a := range []*e2etest.Attachment{a, guarded} {
		addr := a.Addrs[0]
		other := e2etest.AssignToH2(addr.String()+"/24")(t, &e2etest.LAN{H1: h1.Host, H2: h2.Host})
		e2etest.Eventually(t, "the agent reports the other machine", func() bool {
			_, _ = h2.Exec(t.Context(), "ping", "-c1", "-W1", "-I", addr.String(), "192.0.2.77") // an unused address
			return slices.ContainsFunc(conflictEvents(h1), func(e api.Event) bool {
				return e.Address == addr && e.Container == a.ID && strings.Contains(e.Message, other+" announces it")
			})
		})
	}
}
