package vxlan_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestSegmentFiltered: with br_netfilter, which Docker and Kubernetes load, the host's
// rules also apply to bridged frames. A policy that drops forwarded packets then
// interrupts a segment at the host, and the commands of troubleshooting.md fix that.
func TestSegmentFiltered(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	a1 := e2etest.Attach(t, b.H1, "c1", e2etest.TenantConf(t, "red", 5001, nil))
	a2 := e2etest.Attach(t, b.H2, "c2", e2etest.TenantConf(t, "red", 5001, e2etest.Keys{"ipam": otherTenantRanges}))
	for from, to := range map[*lab.Host]string{b.H1: "192.0.2.2", b.H2: "192.0.2.1"} { // as an agent does
		e2etest.Exec(t, from.Namespace, "bridge", "fdb", "append", "00:00:00:00:00:00", "dev", "vx5001", "dst", to)
	}
	e2etest.PingBoth(t, a1.Station, a2.Station)
	e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=1", "net.bridge.bridge-nf-call-ip6tables=1")
	e2etest.PingBoth(t, a1.Station, a2.Station)
	document, err := os.ReadFile(filepath.Join("..", "..", "conf", "docs", "operations", "troubleshooting.md"))
	if err != nil {
		t.Fatal(err)
	}
	for _, program := range []string{"iptables", "ip6tables"} {
		e2etest.Exec(t, b.H1.Namespace, program, "-P", "FORWARD", "DROP")
	}
	e2etest.WantIsolated(t, a1.Station, a2.Station)
	for _, program := range []string{"iptables", "ip6tables"} {
		remedy := program + " -I FORWARD -i br5001 -o br5001 -j ACCEPT"
		if !strings.Contains(string(document), "# "+remedy+"\n") {
			t.Errorf("troubleshooting.md does not contain %q", remedy)
		}
		e2etest.Exec(t, b.H1.Namespace, strings.Fields(remedy)...)
	}
	e2etest.PingBoth(t, a1.Station, a2.Station)
}
