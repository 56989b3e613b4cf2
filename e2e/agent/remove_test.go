package agent_test

import (
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestRemove: `underlayd remove` deletes everything that agents maintain on a host, and
// nothing of other programs. It refuses while the agent runs or a container is attached.
func TestRemove(t *testing.T) {
	t.Parallel()
	c := e2etest.NewOverlayCluster(t, 2, 1, e2etest.OverlayNetwork)
	h := c.Nodes[1]
	on := func(command string) string { t.Helper(); return e2etest.Exec(t, h.Namespace, "sh", "-ec", command) }
	pod := h.Overlaid("pod", e2etest.Keys{"ipMasq": true})
	e2etest.PingBoth(t, pod.Station, c.Nodes[0].Overlaid("pod", nil).Station)
	// The segment of a container without a DEL is left.
	dead, err := h.AddContainer(t.Context(), "dead")
	if err != nil {
		t.Fatal(err)
	}
	_, err = h.CNI(e2etest.Ours).Add(t.Context(), e2etest.TenantConf(t, "red", 5001, nil), dead.Runtime())
	e2etest.WantOK(t, "ADD", err)
	on(`ip link add flannel.1 type vxlan id 1 dstport 8472 dev ` + lab.Parent + `
		ip route add 10.8.0.0/24 dev ` + lab.Parent + ` proto 142
		ip route add 10.9.0.0/24 dev ` + lab.Parent + ` proto static
		nft add table inet others`)

	const agents = `ip link show | grep -oE ' (vx|br|lg|lp)[0-9]+' || true
		ip route show proto 141; ip -6 route show proto 141
		nft list tables | grep 'underlay$' || true`
	const foreign = `ip -o link show flannel.1; ip route show proto 142; ip route show proto static; nft list table inet others; ip -o addr show scope global dev ` + lab.Parent
	before, others := on(agents), on(foreign)
	for _, want := range []string{"vx7", "vx5001", "10.5.", "table inet underlay"} {
		if !strings.Contains(before, want) {
			t.Errorf("no %q on the host:\n%s", want, before)
		}
	}
	remove := func(refusal string) {
		t.Helper()
		// A sandbox may hide init, which remove needs in order to see all namespaces.
		_, err := h.Exec(t.Context(), "unshare", "--mount-proc", "--pid", "--fork", "--kill-child", filepath.Join(e2etest.Ours, "underlayd"), "remove", "--config", h.ConfFile)
		if refusal == "" {
			e2etest.WantOK(t, "remove", err)
		} else if err == nil || !strings.Contains(err.Error(), refusal) {
			t.Errorf("remove: %v, want %q", err, refusal)
		}
	}
	remove("stop it first: systemctl disable --now underlayd")
	h.StopAgent(syscall.SIGTERM)
	e2etest.WantOK(t, "remove a namespace", dead.Remove())
	remove("such as pods/" + pod.ID + "/")
	if now := on(agents); now != before {
		t.Errorf("the refused removal changed\n%s\nto\n%s", before, now)
	}
	pod.Del()
	for range 2 {
		remove("")
		if now := on(agents); now != "" {
			t.Errorf("left behind:\n%s", now)
		}
	}
	if now := on(foreign); now != others {
		t.Errorf("resources of other programs were\n%s\nand are\n%s", others, now)
	}
	on("ip link add flannel.7 type vxlan id 7 dstport 8472 dev " + lab.Parent + "; ip link del flannel.7")

	// The next agent starts from scratch.
	h.StartAgent(e2etest.Ours)
	h.WaitReady()
	e2etest.PingBoth(t, h.Overlaid("again", nil).Station, e2etest.HostStation(t, h.Host))
	if now := on(agents); !strings.Contains(now, "vx7") {
		t.Errorf("resources of the new agent:\n%s", now)
	}
}
