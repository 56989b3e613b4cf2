package e2e_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestUnit: the agent works with only the capabilities of the systemd unit. The unit has
// no directive that hides namespaces or devices from the agent.
func TestUnit(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile(filepath.Join("..", "conf", "packaging", "systemd", "underlayd.service"))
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

	c := newPeers(t, 2)
	c.create("pool", redPool)
	h1, h2 := c.hosts[0], c.hosts[1]
	h1.configure(keys{"api": keys{"group": "daemon"}})
	h1.end(syscall.SIGTERM)
	h1.mu.Lock()
	// As in member.start, because the hostname is the node name.
	h1.cmd = exec.Command("sh", "-c", `hostname "$0" && exec "$@"`, h1.Name,
		"setpriv", "--bounding-set="+bounds, "--no-new-privs", filepath.Join(ours, "underlayd"), "--config", h1.conf)
	h1.cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWUTS}
	h1.cmd.Stderr = h1.log
	err = h1.Do(h1.cmd.Start)
	h1.mu.Unlock()
	if err != nil {
		t.Fatal(err)
	}
	h1.ready()
	status, err := os.ReadFile(filepath.Join("/proc", strconv.Itoa(h1.cmd.Process.Pid), "status"))
	if err != nil || !regexp.MustCompile(`(?m)^CapEff:\t0{8}00`).Match(status) {
		t.Errorf("the agent has more capabilities than the unit's set: %v\n%s", err, status)
	}
	pingBoth(t, h1.pod("p1", nil).station, h2.pod("p2", nil).station)
	r1, r2 := h1.inSegment("red", 5001, "r1"), h2.inSegment("red", 5001, "r2")
	pingBoth(t, r1.station, r2.station)
	mustDo(t, h1.Namespace, "ip", "link", "set", lab.Parent, "down")
	mustDo(t, h1.Namespace, "ip", "link", "set", lab.Parent, "up")
	eventually(t, "repaired", func() bool { return len(answered(t, r2.station, r1.station, soon)) == len(r1.addrs) })
}
