package e2e_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// newSingle returns a host whose agent has no datastore.
func newSingle(t *testing.T) *member {
	t.Helper()
	return newCluster(t, 1, func(m *member) { m.configure(keys{"datastore": nil}) }).hosts[0]
}

// TestAgent: plugins and underlayctl have the same results with and without an agent.
func TestAgent(t *testing.T) {
	t.Parallel()
	m := newSingle(t)
	first := attach(t, m.Host, "c1", lan(t, m.Host, keys{"hostAccess": true}))
	m.end(syscall.SIGTERM)
	second := attach(t, m.Host, "c2", lan(t, m.Host, keys{"hostAccess": true}))
	reaches(t, second.station, first.station)
	questions := [][]string{{"address", "list"}, {"attachment", "list"}, {"pool", "list"}, {"pool", "show", "lan"},
		{"attachment", "show", second.rt.ContainerID}, {"address", "show", second.addrs[0].String()}}
	ask := func() (answers []string) {
		for _, q := range questions {
			answers = append(answers, m.ctl(append(q, "-o", "json")...))
		}
		return answers
	}
	without := ask()
	if out := m.ctl("status"); !strings.Contains(out, "no agent runs on this node") {
		t.Errorf("status without an agent:\n%s", out)
	}
	m.start(ours)
	m.ready()
	if diff := cmp.Diff(without, ask()); diff != "" {
		t.Errorf("underlayctl (-without +with an agent):\n%s", diff)
	}
	if out := m.ctl("status"); !strings.Contains(out, "running") {
		t.Errorf("status with an agent:\n%s", out)
	}
	for _, x := range []*attachment{first, second} {
		wantOK(t, "CHECK", x.cni.Check(t.Context(), x.conf, x.rt))
		x.add() // repeated ADD
	}
	wantOK(t, "STATUS", first.cni.Status(t.Context(), first.conf))
	first.del()
	second.del()
	if out := m.ctl("address", "release", first.addrs[0].String()); !strings.Contains(out, first.addrs[0].String()) {
		t.Errorf("release: %s", out)
	}
	wantOK(t, "GC", first.cni.GC(t.Context(), first.conf))
	wantNothingHeld(t, m.Host)
}

// TestAgentHangs: plugins do not wait for an agent that does not respond, as long as the node has addresses.
func TestAgentHangs(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2)
	c.create("pool", clusterPool)
	h2 := c.hosts[1]
	first := attach(t, h2.Host, "first", h2.fromPool("tenants", nil))
	_, rt := container(t, h2.Host, "late")
	// Not in the middle of a transaction, for which everybody would wait.
	unlock, err := fileutil.LockFile(t.Context(), h2.RunDir+".lock")
	if err != nil {
		t.Fatal(err)
	}
	if err := h2.cmd.Process.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	within(t, func() error {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", h2.cmd.Process.Pid))
		if err == nil && !bytes.Contains(status, []byte("T (stopped)")) {
			err = errors.New("the agent still runs")
		}
		return err
	})
	unlock()
	began := time.Now()
	first.del()
	again := attach(t, h2.Host, "again", h2.fromPool("tenants", nil)) // gets the address of first, or a spare one
	if took := time.Since(began); took > 10*time.Second {
		t.Errorf("DEL and ADD took %v", took)
	}
	// The spare addresses run out eventually.
	for i := 0; i < 20 && err == nil; i++ {
		_, err = h2.CNI(ours).Add(t.Context(), h2.fromPool("tenants", nil), rt)
		_, rt = container(t, h2.Host, "late"+string(rune('a'+i)))
	}
	wantError(t, err, codeTryAgain, "tenants", "the agent of this node did not answer in time", "underlayctl status")
	if err := h2.cmd.Process.Signal(syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	within(t, func() error {
		_, err := h2.CNI(ours).Add(t.Context(), h2.fromPool("tenants", nil), rt)
		return err
	})
	wantOK(t, "CHECK", again.cni.Check(t.Context(), again.conf, again.rt))
}

// TestSecondAgent: one agent at a time uses a run directory.
func TestSecondAgent(t *testing.T) {
	t.Parallel()
	m := newSingle(t)
	out, err := exec.CommandContext(t.Context(), filepath.Join(ours, "underlayd"), "--config", m.conf).CombinedOutput()
	if err == nil || !strings.Contains(string(out), "another underlayd is running") {
		t.Errorf("%v\n%s", err, out)
	}
	attach(t, m.Host, "c1", lan(t, m.Host, nil)) // the first agent still works
}

// TestNotifySystemd: the agent notifies systemd when it is ready and when it stops.
func TestNotifySystemd(t *testing.T) {
	t.Parallel()
	m := newSingle(t)
	m.end(syscall.SIGTERM)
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
	m.start(ours, "NOTIFY_SOCKET="+path)
	if got := next(); got != "READY=1" {
		t.Errorf("after the start %q", got)
	}
	m.end(syscall.SIGTERM)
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

// conflicts returns the address conflicts that the agent has found.
func (m *member) conflicts() (out []api.Event) {
	m.t.Helper()
	if err := json.Unmarshal([]byte(m.ctl("event", "list", "--kind", "addressConflict", "-o", "json")), &out); err != nil {
		m.t.Fatal(err)
	}
	return out
}

// TestConflictsBeforeADD: the agent quarantines an address that another machine uses
// before an ADD tries it.
func TestConflictsBeforeADD(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, func(m *member) { m.configure(keys{"datastore": nil}) })
	h1 := c.hosts[0]
	b := &bed{h1: h1.Host, h2: c.hosts[1].Host}
	foreign := assignToH2("192.0.2.11/24", "192.0.2.14/24", "2001:db8::12/64")(t, b)
	conf := lan(t, b.h1, nil)
	c1 := attach(t, b.h1, "c1", conf)
	if diff := cmp.Diff([]string{"192.0.2.10", "2001:db8::10"}, texts(c1.addrs)); diff != "" {
		t.Fatalf("addresses of c1 (-want +got):\n%s", diff)
	}
	eventually(t, "the agent finds the addresses in use", func() bool { return len(h1.conflicts()) == 3 })
	wantQuarantined(t, b.h1, foreign, []string{"192.0.2.11", "192.0.2.14", "2001:db8::12"})
	want := [][]string{{"192.0.2.12", "2001:db8::11"}, {"192.0.2.13", "2001:db8::13"}, {"192.0.2.15", "2001:db8::14"}}
	for i, name := range []string{"c2", "c3", "c4"} {
		a := attach(t, b.h1, name, conf)
		if diff := cmp.Diff(want[i], texts(a.addrs)); diff != "" {
			t.Errorf("addresses of %s (-want +got):\n%s", name, diff)
		}
	}
	found := h1.conflicts()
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
	c := newCluster(t, 2, func(m *member) { m.configure(keys{"datastore": nil}) })
	h1, h2 := c.hosts[0], c.hosts[1]
	a := attach(t, h1.Host, "a", lan(t, h1.Host, nil))
	guarded := attach(t, h1.Host, "guarded", lan(t, h1.Host, keys{"guard": true, "conflictDetection": "thorough"}))
	if got := texts(guarded.addrs); got[0] != "192.0.2.11" || got[1] != "2001:db8::11" {
		t.Errorf("the ADD took a probe of the agent for a conflict: it returns %v", got)
	}
	for _, a := range []*attachment{a, guarded} {
		addr := a.addrs[0]
		other := assignToH2(addr.String()+"/24")(t, &bed{h1: h1.Host, h2: h2.Host})
		eventually(t, "the agent reports the other machine", func() bool {
			_, _ = h2.Exec(t.Context(), "ping", "-c1", "-W1", "-I", addr.String(), "192.0.2.77") // an unused address
			return slices.ContainsFunc(h1.conflicts(), func(e api.Event) bool {
				return e.Address == addr && e.Container == a.ID && strings.Contains(e.Message, other+" announces it")
			})
		})
	}
}
