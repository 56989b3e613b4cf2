package agent_test

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
)

// startLXC starts the init of a node that is a container, with a file mounted over the kernel's boot ID, as LXC does. enter
// is the command line that runs a program on the node, and stop ends all its processes.
func startLXC(t *testing.T, m *e2etest.Node, bootID string) (enter []string, stop func()) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "boot_id")
	if err := os.WriteFile(file, []byte(bootID+"\n"), 0o444); err != nil {
		t.Fatal(err)
	}
	init := exec.Command("sh", "-ec", `mount --make-rslave /; mount -t proc proc /proc; hostname "$1"
		mount --bind "$0" /proc/sys/kernel/random/boot_id; echo up; exec sleep infinity`, file, m.Name)
	init.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWPID | syscall.CLONE_NEWUTS}
	out, err := init.StdoutPipe()
	if err := errors.Join(err, m.Do(init.Start)); err != nil {
		t.Fatal(err)
	}
	stop = func() { _, _ = init.Process.Kill(), init.Wait() } // may be called twice
	t.Cleanup(stop)
	if _, err := bufio.NewReader(out).ReadString('\n'); err != nil {
		t.Fatalf("init: %v", err)
	}
	return []string{"nsenter", "--target", fmt.Sprint(init.Process.Pid), "--mount", "--pid", "--uts"}, stop
}

// TestOwnBootID: on a node with a boot ID of its own, the plugins and an agent in a pod use one ledger, although the pod has
// its own /proc and clock. After a restart of the node they use a new one, although the run directory is still there.
func TestOwnBootID(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 1)
	c.Apply(e2etest.RedPool)
	m := c.Nodes[0]
	m.StopAgent(syscall.SIGTERM)
	var ledgers []string
	for i, boot := range []string{"first", "second"} {
		_, rt := e2etest.NewContainer(t, m.Host, boot)
		enter, stop := startLXC(t, m, boot)
		pod := slices.Concat(enter, []string{"unshare", "--mount-proc", "--time", "--boottime", "1000000", "--fork"})
		if id := e2etest.Exec(t, m.Namespace, append(pod, "cat", "/proc/sys/kernel/random/boot_id")...); strings.Contains(id, boot) {
			t.Fatalf("the pod has the node's boot ID, %s", id)
		}
		m.Cmd = exec.Command(pod[0], append(pod[1:], filepath.Join(e2etest.Ours, "underlayd"), "--config", m.ConfFile)...)
		m.Cmd.Env, m.Cmd.Stderr = append(os.Environ(), m.DirEnv()...), m.Log
		if err := m.Do(m.Cmd.Start); err != nil {
			t.Fatal(err)
		}
		m.WaitReady()
		e2etest.Within(t, func() error { // the session of the last boot has to expire
			_, err := e2etest.Call{Verb: "ADD", Runtime: rt, Through: enter}.Run(t, m.Host, m.FromPool("red", nil))
			return err
		})
		listed := e2etest.Exec(t, m.Namespace, append(pod, filepath.Join(e2etest.Ours, "underlayctl"), "attachment", "list", "-o", "json")...)
		if !strings.Contains(listed, rt.ContainerID) {
			t.Errorf("boot %s: the pod does not see the attachment: %s", boot, listed)
		}
		info, err := ledger.New(ledger.Options{RunDir: m.RunDir, BootID: boot, Discover: func() ([]ipam.DiscoveredAttachment, error) {
			return nil, errors.New("the ledger is of another boot")
		}}).Info(t.Context())
		if err != nil || info.Attachments != i+1 || slices.Contains(ledgers, info.ID) {
			t.Fatalf("boot %s: %+v, %v; earlier ledgers: %q", boot, info, err, ledgers)
		}
		ledgers = append(ledgers, info.ID)
		stop()
		m.StopAgent(syscall.SIGKILL)
	}
}
