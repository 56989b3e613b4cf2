// Package testutil helps tests of several packages: it isolates them, so that the kernel removes what they leave (isolate.go), and has
// network namespaces (netns.go), tasks that end with the test (task.go), certificates (ca.go), and an API server (apiserver.go).
//
// A test that needs a kind of link which some kernels lack calls Require. If the kernel lacks it, the test is skipped, and runs in a
// virtual machine whose kernel has it (e2e/vm/guest), where a skip is a failure. A test that needs root calls RequireRoot,
// and is skipped for other users; make test runs only as root. Tests skip in no other way, so each feature is tested.
//
// It does not import the ledger or the agent, so tests of every package can use it.
package testutil

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
)

// GuestEnv is the environment variable that is set, to anything, for tests that run in the guest.
const GuestEnv = "UNDERLAY_GUEST"

// RequireRoot skips the test unless root runs it, so that make test-unit runs all other tests. NewNetns, Require and
// RequireMissing call it.
func RequireRoot(t testing.TB) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("this test needs root; make test-packages runs it")
	}
}

// Require skips the test if the kernel lacks one of the kinds: "dummy", "ipvlan",
// "vlan", "vrf", or "iptables", which is the legacy one's nat and filter. In
// the guest it fails the test instead.
func Require(t testing.TB, kinds ...string) {
	t.Helper()
	RequireRoot(t)
	for _, kind := range kinds {
		skipUnless(t, kind, probe(kind), true)
	}
}

// RequireMissing is for tests of the error messages on a kernel that lacks the kind. It skips the test if the kernel has the kind. Such a
// test must not call Require, because the guest runs only tests that never skip.
func RequireMissing(t testing.TB, kind string) {
	t.Helper()
	RequireRoot(t)
	skipUnless(t, kind, probe(kind), false)
}

// skipUnless ends the test unless the kernel has the kind as wanted.
func skipUnless(t testing.TB, kind string, probed error, wanted bool) {
	t.Helper()
	lacks := errors.Is(probed, errors.ErrUnsupported)
	switch {
	case probed != nil && !lacks:
		t.Fatalf("find out whether the kernel has %s: %v", kind, probed)
	case lacks != wanted:
	case !wanted:
		t.Skipf("this kernel has %s: there is no refusal to see", kind)
	case os.Getenv(GuestEnv) != "":
		t.Fatalf("neither kernel has %s; the guest's says: %v", kind, probed)
	default:
		t.Skipf("this kernel has no %s (%v); make test-guest runs the test on one that does", kind, probed)
	}
}

// probe creates a link or table of the kind. The error wraps errors.ErrUnsupported if the kernel lacks the kind.
// It creates it in a temporary network namespace: neither the names of modules nor the version of the kernel show what it supports.
func probe(kind string) error {
	attempts := map[string]func(parent int) error{
		"bond":  func(int) error { return netlink.LinkAdd(netlink.NewLinkBond(probeAttrs(0))) },
		"dummy": func(int) error { return netlink.LinkAdd(&netlink.Dummy{LinkAttrs: probeAttrs(0)}) },
		"ipvlan": func(parent int) error {
			// The mode that a kernel may have been built without.
			return netlink.LinkAdd(&netlink.IPVlan{LinkAttrs: probeAttrs(parent), Mode: netlink.IPVLAN_MODE_L3S})
		},
		"iptables": func(int) error { return listIptables() },
		"vlan": func(parent int) error {
			return netlink.LinkAdd(&netlink.Vlan{LinkAttrs: probeAttrs(parent), VlanId: 7})
		},
		"vrf": func(int) error { return netlink.LinkAdd(&netlink.Vrf{LinkAttrs: probeAttrs(0), Table: 7}) },
	}
	attempt, ok := attempts[kind]
	if !ok {
		return fmt.Errorf("there is no probe for %q", kind)
	}

	here, err := netns.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer here.Close()
	// A thread of its own, which takes the namespace with it when it ends.
	return here.Do(func() error {
		if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("make a network namespace: %w", err)
		}
		bridge := netlink.NewLinkAttrs()
		bridge.Name = "parent"
		if err := netlink.LinkAdd(&netlink.Bridge{LinkAttrs: bridge}); err != nil {
			// %v: an unsupported bridge does not mean that the kind is unsupported.
			return fmt.Errorf("make a bridge as parent: %v", err)
		}
		parent, err := netlink.LinkByName("parent")
		if err != nil {
			return err
		}
		return attempt(parent.Attrs().Index)
	})
}

func probeAttrs(parent int) netlink.LinkAttrs {
	a := netlink.NewLinkAttrs()
	a.Name, a.ParentIndex = "probe", parent
	return a
}

// listIptables lists the tables, which makes the kernel load them.
func listIptables() error {
	for _, table := range []string{"nat", "filter"} {
		var complaint bytes.Buffer
		list := exec.Command("iptables-legacy", "--table", table, "--list-rules")
		list.Stderr = &complaint
		err := list.Run()
		var exit *exec.ExitError
		switch {
		case errors.As(err, &exit):
			return fmt.Errorf("%w: %q", errors.ErrUnsupported, complaint.String())
		case errors.Is(err, exec.ErrNotFound):
			return fmt.Errorf("%w: %w", errors.ErrUnsupported, err)
		case err != nil:
			return err
		}
	}
	return nil
}
