package e2e_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestSegmentFiltered: with br_netfilter, which Docker and Kubernetes load, the host's
// rules also apply to bridged frames. A policy that drops forwarded packets then
// interrupts a segment at the host, and the commands of troubleshooting.md fix that.
func TestSegmentFiltered(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	a1 := attach(t, b.h1, "c1", tenant(t, "red", 5001, nil))
	a2 := attach(t, b.h2, "c2", tenant(t, "red", 5001, keys{"ipam": otherTenantRanges}))
	for from, to := range map[*lab.Host]string{b.h1: "192.0.2.2", b.h2: "192.0.2.1"} { // as an agent does
		mustDo(t, from.Namespace, "bridge", "fdb", "append", "00:00:00:00:00:00", "dev", "vx5001", "dst", to)
	}
	pingBoth(t, a1.station, a2.station)
	mustDo(t, b.h1.Namespace, "sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=1", "net.bridge.bridge-nf-call-ip6tables=1")
	pingBoth(t, a1.station, a2.station)
	document, err := os.ReadFile(filepath.Join("..", "conf", "docs", "operations", "troubleshooting.md"))
	if err != nil {
		t.Fatal(err)
	}
	for _, program := range []string{"iptables", "ip6tables"} {
		mustDo(t, b.h1.Namespace, program, "-P", "FORWARD", "DROP")
	}
	isolated(t, a1.station, a2.station)
	for _, program := range []string{"iptables", "ip6tables"} {
		remedy := program + " -I FORWARD -i br5001 -o br5001 -j ACCEPT"
		if !strings.Contains(string(document), "# "+remedy+"\n") {
			t.Errorf("troubleshooting.md does not contain %q", remedy)
		}
		mustDo(t, b.h1.Namespace, strings.Fields(remedy)...)
	}
	pingBoth(t, a1.station, a2.station)
}
