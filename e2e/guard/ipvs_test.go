//go:build ipvs

// This test needs a kernel with IPVS: see `make test-debian`.

package guard_test

import (
	"fmt"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/guard"
)

// TestGuardIPVS: with kube-proxy in mode ipvs, pods reach Services by the masquerade, clients outside keep their address, and
// an egress policy decides on the server.
func TestGuardIPVS(t *testing.T) {
	t.Parallel()
	g := newProxiedHost(t, policySpecs{})
	client, server := g.pod("client", "lan", 101, nil), g.pod("server", "web", 102, nil)
	e2etest.Exec(t, g.Namespace, "sysctl", "-qw", "net.ipv4.vs.conntrack=1")
	e2etest.IP(t, g.Namespace, "link add kube-ipvs0 type bridge")
	balance := func(from way, to e2etest.Station) way {
		for family := range ipVersions {
			for _, protocol := range []string{"--tcp-service", "--udp-service"} {
				e2etest.Exec(t, g.Namespace, "ipvsadm", "-A", protocol, from.in(family).String(), "-s", "rr")
				e2etest.Exec(t, g.Namespace, "ipvsadm", "-a", protocol, from.in(family).String(), "-r", direct(to).in(family).String(), "-m")
			}
			if from.addrs[family] != g.host.Addrs[family] {
				e2etest.IP(t, g.Namespace, fmt.Sprint("addr add ", from.addrs[family], " dev kube-ipvs0", []string{"", " nodad"}[family]))
			}
		}
		return from
	}
	near, far, local := balance(clusterIP(1), server), balance(clusterIP(2), g.far), balance(g.nodePort(30001), server)
	wantSeen(t, "a server on this host", client, near, g.host)
	wantSeen(t, "a server on another host", client, far, g.host)
	wantSeen(t, "externalTrafficPolicy: Local", g.far, local, g.far)
	if guard.HasHook(g.RunDir) {
		g.allow("lan", onlyTo(g.far), client, far)
		wantSeen(t, "allowed", client, far, g.host)
		wantRefused(t, "refused", client, server, near, local)
	}
}
