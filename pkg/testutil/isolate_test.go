package testutil

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// asHost marks a process that creates a host as tests do, and then waits to be killed.
const asHost = "UNDERLAY_TEST_HOST"

func TestMain(m *testing.M) {
	if name := os.Getenv(asHost); name != "" {
		Isolate()
		fmt.Println(host(name))
		_ = unix.Pause()
	}
	m.Run()
}

// host creates a named namespace with a link to where the process is, a temporary file,
// and a daemon in the namespace that ignores terminal signals. It fails if another host
// is visible, because all have the same names.
func host(link string) error {
	if left, err := os.ReadDir(os.TempDir()); len(left) > 0 || err != nil {
		return fmt.Errorf("temporary files: %v, %v", left, err)
	}
	const script = `
		ip netns add h1
		ip link add "$0" type veth peer name eth1 netns h1
		cp /bin/sleep "$TMPDIR/daemon-of-$0"
		trap '' INT TERM HUP
		ip netns exec h1 setsid "$TMPDIR/daemon-of-$0" infinity >/dev/null 2>&1 &`
	if out, err := exec.Command("sh", "-ec", script, link).CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// An interrupted run leaves nothing behind, and the next one can do the same again.
// Concurrent runs are not affected.
func TestInterrupted(t *testing.T) {
	RequireRoot(t)
	// The hosts' links lead into this namespace, which is deleted with the thread.
	runtime.LockOSThread()
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
	start(t, "beside", false)
	await(t, "at first", "beside", "link, daemon")
	tests := []struct {
		name   string
		parent bool // send the signal to the shell that started the run
		signal func(pid int) error
	}{
		{name: "Ctrl-C", signal: func(pid int) error { return unix.Kill(-pid, unix.SIGINT) }},
		{name: "SIGKILL", signal: func(pid int) error { return unix.Kill(pid, unix.SIGKILL) }},
		{name: "SIGKILL of the parent", parent: true, signal: func(pid int) error { return unix.Kill(pid, unix.SIGKILL) }},
	}
	for _, tt := range tests {
		for range 2 {
			run := start(t, "run", tt.parent)
			await(t, "before "+tt.name, "run", "link, daemon")
			if err := tt.signal(run.Process.Pid); err != nil {
				t.Fatal(err)
			}
			_ = run.Wait() // returns the signal as an error
			await(t, "after "+tt.name, "run", "")
		}
	}
	if got := parts(t, "beside"); got != "link, daemon" {
		t.Errorf("the concurrent run has %q", got)
	}
}

// start starts a run, directly like go test or in a shell, and waits until its host
// exists.
func start(t *testing.T, link string, inShell bool) *exec.Cmd {
	t.Helper()
	args := []string{os.Args[0]}
	if inShell {
		args = []string{"sh", "-c", `"$0"; exit`, os.Args[0]}
	}
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env = append(os.Environ(), asHost+"="+link, "UNDERLAY_ISOLATED=")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	var complaint bytes.Buffer
	cmd.Stderr = &complaint
	said, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = errors.Join(unix.Kill(-cmd.Process.Pid, unix.SIGKILL), cmd.Wait()) })
	if line, err := bufio.NewReader(said).ReadString('\n'); line != "<nil>\n" {
		rest, _ := io.ReadAll(said)
		t.Fatalf("make a host: %s%s, %v, %s", line, rest, err, complaint.String())
	}
	return cmd
}

// await waits until a run's host has exactly these parts.
func await(t *testing.T, when, link, want string) {
	t.Helper()
	got := parts(t, link)
	for began := time.Now(); got != want; got = parts(t, link) {
		if time.Since(began) > 20*time.Second {
			t.Fatalf("%s: the host has %q, want %q", when, got, want)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// parts returns the existing parts of a run's host.
func parts(t *testing.T, link string) string {
	t.Helper()
	var found []string
	if _, err := net.InterfaceByName(link); err == nil {
		found = append(found, "link")
	}
	commands, err := filepath.Glob("/proc/[0-9]*/cmdline")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range commands {
		// A process that has ended has no command line.
		if line, _ := os.ReadFile(file); strings.HasSuffix(string(line), "daemon-of-"+link+"\x00infinity\x00") {
			found = append(found, "daemon")
		}
	}
	return strings.Join(found, ", ")
}
