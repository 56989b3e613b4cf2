package chains_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

var ipvlanLeaders = []leader{
	{"ipvlan l2", onLAN(e2etest.Keys{"type": "ipvlan"})},
	{"ipvlan l3s", onRoutes(e2etest.Keys{"type": "ipvlan", "mode": "l3s"})},
}

// inVRF is apart from followers because not every kernel has VRFs.
var inVRF = follower{name: "vrf", conf: e2etest.Keys{"type": "vrf", "vrfname": "red"}, promise: enslaved}

// enslaved checks that eth0 is in the VRF, and that a socket bound to the VRF reaches the
// addresses behind the gateway.
func enslaved(t *testing.T, _ *scene, a *e2etest.Attachment) error {
	t.Helper()
	var links []struct{ Master string }
	if err := json.Unmarshal([]byte(e2etest.Exec(t, a.Namespace, "ip", "-j", "link", "show", "eth0")), &links); err != nil {
		return err
	}
	if links[0].Master != "red" {
		return fmt.Errorf("eth0 is in %q", links[0].Master)
	}
	for _, far := range e2etest.FarAddrs {
		if err := e2etest.PingFrom(a.Namespace, t, "red", far); err != nil {
			return err
		}
	}
	return nil
}

// TestChainsOfIpvlan and TestChainsOfIpvlanL3S are TestChains for ipvlan, which not every
// kernel has.
func TestChainsOfIpvlan(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan", "iptables")
	tryChainsOf(t, ipvlanLeaders[0])
}

func TestChainsOfIpvlanL3S(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan", "iptables")
	tryChainsOf(t, ipvlanLeaders[1])
}

func tryChainsOf(t *testing.T, l leader) {
	t.Helper()
	for _, f := range followers {
		if strings.HasPrefix(f.name, "portmap") && f.conf["backend"] == "nftables" {
			continue // the guest's kernel has no nf_tables support for IP
		}
		t.Run(f.name, func(t *testing.T) { tryChainOf(t, l, f) })
	}
}

func TestChainsOfVRF(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan", "vrf")
	for _, l := range slices.Concat(leaders, ipvlanLeaders) {
		t.Run(l.name, func(t *testing.T) { tryChainOf(t, l, inVRF) })
	}
}

// tryChainOf runs only one of the two DEL variants, because programs start slowly in a
// guest.
func tryChainOf(t *testing.T, l leader, f follower) {
	t.Helper()
	s := newScene(t, l)
	s.env = []string{legacy(t)}
	tryChain(t, s, f, expected(l, f), true)
}
