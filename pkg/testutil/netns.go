package testutil

import (
	"os/exec"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
)

// NewNetns makes a network namespace, with nothing in it but lo. It has no name, so the kernel deletes it with the test, even if that is killed.
func NewNetns(t testing.TB) *netns.NS {
	t.Helper()
	RequireRoot(t)
	const own = "/proc/thread-self/ns/net"
	here, err := netns.Open(own)
	if err != nil {
		t.Fatal(err)
	}
	defer here.Close()
	var n *netns.NS
	err = here.Do(func() error { // on a thread that ends with it
		err := unix.Unshare(unix.CLONE_NEWNET)
		if err == nil {
			n, err = netns.Open(own)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := n.Close(); err != nil {
			t.Error(err)
		}
	})
	return n
}

// Batch runs commands of ip, bridge or another program that takes them from
// stdin with -batch, one a line, and returns what it prints.
func Batch(t testing.TB, n *netns.NS, program, commands string) string {
	t.Helper()
	cmd := exec.Command(program, "-batch", "-")
	cmd.Stdin = strings.NewReader(commands)
	return execIn(t, n, cmd, commands)
}

// Exec runs a program and returns what it prints.
func Exec(t testing.TB, n *netns.NS, program string, args ...string) string {
	t.Helper()
	return execIn(t, n, exec.Command(program, args...), strings.Join(args, " "))
}

func execIn(t testing.TB, n *netns.NS, cmd *exec.Cmd, what string) string {
	t.Helper()
	var out, said strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &said
	if err := n.Do(cmd.Run); err != nil {
		t.Fatalf("%s %s: %v, %s", cmd.Args[0], what, err, said.String())
	}
	return out.String()
}
