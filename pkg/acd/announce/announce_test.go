package announce

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestAddresses: a neighbour gets gratuitous ARP in both forms, once each, and learns the MAC of the IPv6 address.
func TestAddresses(t *testing.T) {
	t.Parallel()
	const mac, index = "02:00:00:00:00:01", 1000
	here, there := testutil.NewNetns(t), testutil.NewNetns(t)
	testutil.Batch(t, here, "ip", fmt.Sprintf("link add eth0 index %d address %s up type veth peer name eth0 netns /proc/%d/fd/%d",
		index, mac, os.Getpid(), there.Fd()))
	testutil.Batch(t, there, "ip", "link set eth0 up\naddr add 2001:db8::9/64 dev eth0 nodad\n"+
		"neigh add 2001:db8::1 lladdr 02:00:00:00:00:77 dev eth0 nud stale")
	testutil.Eventually(t, "a carrier", func() bool {
		return strings.Contains(testutil.Exec(t, here, "ip", "link", "show", "eth0"), "state UP") &&
			strings.Contains(testutil.Exec(t, there, "ip", "link", "show", "eth0"), "state UP")
	})
	var socket int
	err := there.Do(func() (err error) {
		arp := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, unix.ETH_P_ARP))
		socket, err = unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, int(arp))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(socket)

	err = here.Do(func() error {
		return Addresses(rtnl.Link{Name: "eth0", Index: index, MAC: net.HardwareAddr{2, 0, 0, 0, 0, 1}},
			[]netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")})
	})
	if err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the new MAC of the IPv6 address", func() bool {
		return strings.Contains(testutil.Exec(t, there, "ip", "neigh", "show", "2001:db8::1"), mac)
	})
	var got []string
	testutil.Eventually(t, "two ARP packets", func() bool {
		for p := make([]byte, 64); ; {
			if _, err := unix.Read(socket, p); err != nil {
				return len(got) >= 2
			}
			got = append(got, fmt.Sprintf("operation %d: %s is at %s, target %s",
				p[7], net.IP(p[14:18]), net.HardwareAddr(p[8:14]), net.IP(p[24:28])))
		}
	})
	slices.Sort(got)
	want := []string{"operation 1: 192.0.2.1 is at " + mac + ", target 192.0.2.1", "operation 2: 192.0.2.1 is at " + mac + ", target 192.0.2.1"}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}
