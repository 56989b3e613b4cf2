package ipvlan_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// portOf returns the current mode and flag of an ipvlan link.
func portOf(t *testing.T, n *lab.Namespace) string {
	t.Helper()
	fields := strings.Fields(e2etest.Exec(t, n, "ip", "-d", "-o", "link", "show", "dev", "eth0"))
	for i, f := range fields {
		if f == "mode" && i > 0 && fields[i-1] == "ipvlan" {
			return fields[i+1] + " " + fields[i+2]
		}
	}
	t.Fatalf("%s has no ipvlan: %q", n.ID, fields)
	return ""
}

func wantPort(t *testing.T, n *lab.Namespace, want string) {
	t.Helper()
	if got := portOf(t, n); got != want {
		t.Errorf("%s is now %q, was %q", n.ID, got, want)
	}
}

// Concurrent ADDs with another mode must all fail: their new links do not count as users
// of that mode.
func TestIpvlanCrowdOfRivals(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	h := e2etest.OneHost(t)
	c1 := e2etest.Attach(t, h, "c1", e2etest.IpvlanConf(t, h, "l3", "bridge", nil))
	conf := e2etest.IpvlanConf(t, h, "l2", "bridge", e2etest.Keys{"name": "other", "ipam": e2etest.Keys{}})
	var all sync.WaitGroup
	for i := range 12 {
		n, rt := e2etest.NewContainer(t, h, fmt.Sprintf("rival%d", i))
		all.Go(func() {
			if _, err := h.CNI(e2etest.Ours).Add(t.Context(), conf, rt); err == nil {
				t.Errorf("ADD %s succeeded with a conflicting mode", n.ID)
			}
		})
	}
	all.Wait()
	wantPort(t, c1.Namespace, "l3 bridge")
}

// The ledger record of a deleted container does not justify its mode for a new link.
func TestIpvlanStalePeer(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	h := e2etest.OneHost(t)
	l2, l3 := e2etest.IpvlanConf(t, h, "l2", "bridge", nil), e2etest.IpvlanConf(t, h, "l3", "bridge", nil)
	dead := e2etest.Attach(t, h, "dead", l2)
	e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", dead.ID)
	c1 := e2etest.Attach(t, h, "c1", l3)
	e2etest.WantDenied(t, h, "c2", l2, e2etest.CodeParent, "ipvlan mode l3", c1.ID)
	wantPort(t, c1.Namespace, "l3 bridge")
}

// ADD checks the parent's mode before it creates the host shim.
func TestIpvlanHostAccessComesSecond(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	h := e2etest.OneHost(t)
	c1 := e2etest.Attach(t, h, "c1", e2etest.IpvlanConf(t, h, "l2", "bridge", nil))
	e2etest.WantDenied(t, h, "c2", e2etest.IpvlanConf(t, h, "l3", "bridge", e2etest.Keys{"hostAccess": true}), e2etest.CodeParent, "ipvlan mode l2", c1.ID)
	wantPort(t, c1.Namespace, "l2 bridge")
}

// An attachment does not conflict with itself. A repeated ADD with another mode replaces
// the link or, if other containers use the parent, leaves nothing.
func TestIpvlanChangesItsMode(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	h := e2etest.OneHost(t)
	l2, l3 := e2etest.IpvlanConf(t, h, "l2", "bridge", nil), e2etest.IpvlanConf(t, h, "l3", "bridge", nil)
	c1 := e2etest.Attach(t, h, "c1", l2)
	c1.Conf = l3
	c1.Add()
	wantPort(t, c1.Namespace, "l3 bridge")
	e2etest.Attach(t, h, "c2", l3)
	if _, err := c1.CNI.Add(t.Context(), l2, c1.Runtime); err == nil {
		t.Error("c1 changes the mode of c2")
	}
	e2etest.WantNoLink(t, c1.Namespace)
	e2etest.WantOK(t, "DEL", c1.CNI.Del(t.Context(), l2, c1.Runtime))
}

// STATUS gets no prevResult, so a network with addresses from a previous plugin counts as
// ready.
func TestIpvlanChainedStatus(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	h := e2etest.OneHost(t)
	conf := e2etest.IpvlanConf(t, h, "l3", "bridge", e2etest.Keys{"ipam": e2etest.Keys{}})
	e2etest.WantOK(t, "STATUS", h.CNI(e2etest.Ours).Status(t.Context(), conf))
}
