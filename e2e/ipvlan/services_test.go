package ipvlan_test

import (
	"fmt"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestIpvlanServices: a container reaches a Service whose endpoint is on another host, in a container of the same host, or the
// container itself. Unlike those of macvlan, its packets reach the host on the parent or, in l3 and l3s, as if the host sent them.
func TestIpvlanServices(t *testing.T) {
	testutil.Require(t, "ipvlan", "iptables")
	t.Parallel()
	for _, mode := range []string{"l2", "l3", "l3s"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewIpvlanLAN(t, mode)
			rpFilter(t, b.H1, lab.Parent, 2)
			e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1")
			e2etest.SetServices(t, b.H1, "lan", "10.96.0.0/16")
			conf := e2etest.IpvlanConf(t, b.H1, mode, "bridge", e2etest.Keys{"services": true})
			c1, c2 := e2etest.Attach(t, b.H1, "c1", conf), e2etest.Attach(t, b.H1, "c2", conf)
			far := e2etest.Attach(t, b.H2, "c3", e2etest.IpvlanConf(t, b.H2, mode, "bridge", nil))
			// The first rules are what kube-proxy does, the last ones are those of the agent, which has them in nftables.
			for i, endpoint := range []string{c1.Addrs[0].String(), c2.Addrs[0].String(), far.Addrs[0].String()} {
				for _, chain := range []string{"PREROUTING", "OUTPUT"} {
					e2etest.Exec(t, b.H1.Namespace, "iptables-legacy", "-t", "nat", "-A", chain, "-d", fmt.Sprint("10.96.0.", i+1), "-j", "DNAT", "--to-destination", endpoint)
				}
			}
			e2etest.Exec(t, b.H1.Namespace, "iptables-legacy", "-t", "nat", "-A", "POSTROUTING", "-o", e2etest.HostShim, "-m", "conntrack", "--ctstate", "DNAT", "-j", "SNAT", "--to-source", "192.0.2.1")
			e2etest.Exec(t, b.H1.Namespace, "iptables-legacy", "-t", "nat", "-A", "POSTROUTING", "-m", "conntrack", "--ctorigdst", "10.96.0.0/16", "-j", "MASQUERADE")
			for i := range 3 {
				service := fmt.Sprint("10.96.0.", i+1)
				if out, err := c1.Exec(t.Context(), "ping", "-n", "-q", "-c", "1", "-w", "5", service); err != nil {
					t.Errorf("%s: %v\n%s", service, err, out)
				}
			}
		})
	}
}
