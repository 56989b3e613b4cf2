package conflicts

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestFailoverGroups: after a failover, a guarded container reports its groups again, in IGMPv3 and MLDv2.
func TestFailoverGroups(t *testing.T) {
	t.Parallel()
	n, ns := newNetwork(t), testutil.NewNetns(t)
	ref := ledger.NetnsRef(ns)
	ref.Path = fmt.Sprintf("/proc/self/fd/%d", ns.Fd())
	end := link.HostVethName(n.attach("a", ref, ipam.SharedResources{Parent: "eth1", Guard: true}).Attachment.String())
	testutil.Batch(t, n.host, "ip", fmt.Sprintf("link add %s up type veth peer name eth0 netns /proc/%d/fd/%d", end, os.Getpid(), ns.Fd()))
	testutil.Batch(t, ns, "ip", "link set eth0 up\naddr add 192.0.2.2/24 dev eth0\naddr add fe80::2/64 dev eth0 nodad\n"+
		"addr add 239.1.1.1/32 dev eth0 autojoin\naddr add ff15::1/128 dev eth0 autojoin")
	h, err := rtnl.OpenAt(n.host.Fd())
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()

	var fd int
	err = n.host.Do(func() (err error) {
		all := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, unix.ETH_P_ALL))
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, int(all))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(fd)
	parent := n.index("eth1")
	if err := n.host.Do(func() error { return n.task.announceOn(t.Context(), h, parent) }); err != nil && !errors.Is(err, guard.ErrNotLoaded) {
		t.Fatal(err)
	}

	// Only an answer to a query has records of the type MODE_IS_EXCLUDE, and only in these versions.
	const modeIsExclude = 2
	missing := []netip.Addr{netip.MustParseAddr("239.1.1.1"), netip.MustParseAddr("ff15::1")}
	testutil.Eventually(t, "the container reports both groups", func() bool {
		frame := make([]byte, 1500)
		for length, err := unix.Read(fd, frame); err == nil; length, err = unix.Read(fd, frame) {
			missing = slices.DeleteFunc(missing, func(group netip.Addr) bool {
				return bytes.Contains(frame[:length], append([]byte{modeIsExclude, 0, 0, 0}, group.AsSlice()...))
			})
		}
		return len(missing) == 0
	})
}
