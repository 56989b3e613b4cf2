package documents

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// enough is the limit for one command on a busy machine.
const enough = time.Minute

// machine is a host of the lab with its own /etc, /run and other directories, processes
// and identity, so that documents can name the real paths. The lab deletes the files that
// commands write.
type machine struct {
	*lab.Host
	t   *testing.T
	pid string // of its first process
	// env is added to the environment of commands.
	env map[string]string
}

// furnish mounts the directories of a machine and waits until its stdin is closed. The
// mounts are slaves, because a private copy would keep the namespaces of other labs
// alive.
const furnish = `
for place in /etc /opt /usr/local /var/lib /var/log /var/backups /var/tmp; do
	mkdir -p "$place" "$0$place/upper" "$0$place/work"
	mount -t overlay machine -o "lowerdir=$place,upperdir=$0$place/upper,workdir=$0$place/work" "$place"
done
rm -rf /etc/cni /etc/underlay /var/lib/cni /var/lib/underlay /var/log/underlay
mkdir -p "$0/run"
mount --bind "$0/run" /run
tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
hostname "$1"
echo ready
cat`

// systemctl replaces systemd, which the lab's machines do not have. It starts and stops
// underlayd like a unit with Type=notify, and routing daemons as Debian's units do.
const systemctl = `#!/bin/sh -e
stop() { pkill -x underlayd || true; while pgrep -x underlayd >/dev/null; do sleep 0.1; done; }
start() {
	mkdir -p /run/underlay
	if ! pgrep -x underlayd >/dev/null; then
		setsid underlayd >>/run/underlayd.log 2>&1 </dev/null &
	fi
	for _ in $(seq 300); do
		if curl -sf --unix-socket /run/underlay/api.sock http://underlayd/v1/status | grep -q '"ready": true'; then exit 0; fi
		sleep 0.1
	done
	tail -n 20 /run/underlayd.log >&2
	exit 1
}
case "${*%.service}" in
"start underlayd") start ;;
"enable underlayd") ls /usr/local/lib/systemd/system/underlayd.service ;;
"enable --now underlayd") ls /usr/local/lib/systemd/system/underlayd.service && start ;;
"stop underlayd" | "disable --now underlayd") stop ;;
"restart underlayd") stop; start ;;
"reload bird") /usr/lib/bird/prepare-environment; birdc configure >/dev/null 2>&1 || bird -u bird -g bird ;;
"restart frr") /usr/lib/frr/frrinit.sh restart >>/run/frr.log 2>&1 </dev/null ;;
*) echo "systemctl $*: this machine has no such service" >&2; exit 1 ;;
esac
`

// newMachine turns a host into a machine with cnitool, but without our programs.
func newMachine(t *testing.T, h *lab.Host) *machine {
	t.Helper()
	dir := filepath.Join(filepath.Dir(h.DataDir), "machine")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	m := &machine{Host: h, t: t, env: map[string]string{"CNI_PATH": "/opt/cni/bin", "BIN": ours}}
	cmd := exec.Command("unshare", "--mount", "--pid", "--uts", "--fork", "--mount-proc", "--kill-child",
		"--propagation", "slave", "sh", "-ec", furnish, dir, h.Name)
	var complaint strings.Builder
	cmd.Stderr = &complaint
	stay, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	output, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := h.Do(cmd.Start); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if log, _ := os.ReadFile(filepath.Join(dir, "run", "underlayd.log")); t.Failed() && len(log) > 0 {
			lines := strings.Split(strings.TrimSpace(string(log)), "\n")
			t.Logf("agent of %s:\n%s", h.Name, strings.Join(lines[max(0, len(lines)-20):], "\n"))
		}
		stay.Close()
		_, _ = io.Copy(io.Discard, output)
		_ = cmd.Wait()
		// Delete the empty cgroups of its containers.
		_ = exec.Command("find", "/sys/fs/cgroup", "-depth", "-path", "/sys/fs/cgroup*/"+h.ID+"*", "-type", "d", "-delete").Run()
	})
	if line, err := bufio.NewReader(output).ReadString('\n'); line != "ready\n" {
		t.Fatalf("make a machine of %s: %q, %v\n%s", h.Name, line, err, complaint.String())
	}
	children, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", cmd.Process.Pid))
	if err != nil {
		t.Fatal(err)
	}
	m.pid = strings.TrimSpace(string(children))
	m.do("cat >/usr/local/sbin/systemctl <<'EOF'\n" + systemctl + "EOF\nchmod +x /usr/local/sbin/systemctl\ncp " + ours + "/cnitool /usr/local/sbin")
	return m
}

// install installs our programs on the machine.
func (m *machine) install() {
	m.t.Helper()
	m.do("mkdir -p /opt/cni/bin /etc/cni/net.d\ncp " + ours + "/* /opt/cni/bin\ncp " + ours + "/underlayctl " + ours + "/underlayd /usr/local/sbin")
}

// run runs a script as the machine's root, in the directory of the repository, and
// returns stdout and stderr.
func (m *machine) run(script string) (string, error) {
	ctx, cancel := context.WithTimeout(m.t.Context(), enough)
	defer cancel()
	cmd := exec.CommandContext(ctx, "nsenter", "--target", m.pid, "--mount", "--pid", "--net", "--uts",
		"bash", "-euo", "pipefail", "-c", "cd "+root+"\n"+script)
	cmd.WaitDelay = time.Second // for background processes of the command
	cmd.Env = os.Environ()
	for _, key := range slices.Sorted(maps.Keys(m.env)) {
		cmd.Env = append(cmd.Env, key+"="+m.env[key])
	}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// do runs a script that must succeed.
func (m *machine) do(script string) string {
	m.t.Helper()
	out, err := m.run(script)
	if err != nil {
		m.t.Fatalf("on %s: %v\n%s\nprinted:\n%s", m.Name, err, script, out)
	}
	return strings.TrimSpace(out)
}
