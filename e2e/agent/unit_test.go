package agent_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestUnit: the agent works with only the capabilities of the systemd unit. The unit has
// no directive that hides namespaces or devices from the agent.
func TestUnit(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile(filepath.Join("..", "..", "conf", "packaging", "systemd", "underlayd.service"))
	if err != nil {
		t.Fatal(err)
	}
	unit := string(text)
	// Each of these creates a mount namespace, except for the last one, which makes
	// sysctls read-only.
	if bad := regexp.MustCompile(`(?m)^(Private(Mounts|Tmp|Devices|IPC)|Protect(System|Home|Proc|KernelModules|KernelLogs|ControlGroups|KernelTunables)|ProcSubset|Root\w+|\w+Paths)=.*`).FindString(unit); bad != "" {
		t.Errorf("the unit has %s", bad)
	}
	for _, want := range []string{"NoNewPrivileges=yes", "MemoryDenyWriteExecute=yes", "SystemCallArchitectures=native", "DevicePolicy=closed"} {
		if !strings.Contains(unit, "\n"+want+"\n") {
			t.Errorf("the unit has no %s", want)
		}
	}
	set := regexp.MustCompile(`(?m)^CapabilityBoundingSet=(.+)$`).FindStringSubmatch(unit)
	if set == nil {
		t.Fatal("the unit has no CapabilityBoundingSet")
	}
	bounds := "-all"
	for _, name := range strings.Fields(set[1]) {
		bounds += ",+" + strings.ToLower(strings.TrimPrefix(name, "CAP_"))
	}

	c := e2etest.NewHostgwCluster(t, 2)
	c.Apply(e2etest.RedPool)
	h1, h2 := c.Nodes[0], c.Nodes[1]
	h1.Configure(e2etest.Keys{"api": e2etest.Keys{"group": "daemon"}})
	h1.StopAgent(syscall.SIGTERM)
	h1.Mu.Lock()
	// As in member.start, because the hostname is the node name.
	h1.Cmd = exec.Command("sh", "-c", `hostname "$0" && exec "$@"`, h1.Name,
		"setpriv", "--bounding-set="+bounds, "--no-new-privs", filepath.Join(e2etest.Ours, "underlayd"), "--config", h1.ConfFile)
	h1.Cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWUTS}
	h1.Cmd.Env, h1.Cmd.Stderr = append(os.Environ(), h1.DirEnv()...), h1.Log
	err = h1.Do(h1.Cmd.Start)
	h1.Mu.Unlock()
	if err != nil {
		t.Fatal(err)
	}
	h1.WaitReady()
	status, err := os.ReadFile(filepath.Join("/proc", strconv.Itoa(h1.Cmd.Process.Pid), "status"))
	if err != nil || !regexp.MustCompile(`(?m)^CapEff:\t0{8}00`).Match(status) {
		t.Errorf("the agent has more capabilities than the unit's set: %v\n%s", err, status)
	}
	e2etest.PingBoth(t, h1.Pod("p1", nil).Station, h2.Pod("p2", nil).Station)
	r1, r2 := h1.InSegment("red", 5001, "r1"), h2.InSegment("red", 5001, "r2")
	e2etest.PingBoth(t, r1.Station, r2.Station)
	e2etest.Exec(t, h1.Namespace, "ip", "link", "set", lab.Parent, "down")
	e2etest.Exec(t, h1.Namespace, "ip", "link", "set", lab.Parent, "up")
	e2etest.Eventually(t, "repaired", func() bool { return len(e2etest.Answered(t, r2.Station, r1.Station, e2etest.Soon)) == len(r1.Addrs) })
}
