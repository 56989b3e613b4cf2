package conflicts

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// addMachine attaches a virtual machine with the address 192.0.2.2, in a pod that KubeVirt has rewired. It returns the name of the
// host end, and a handle on the host.
func (n *network) addMachine(standby bool) (end string, h *rtnl.Handle) {
	n.Helper()
	pod := testutil.NewNetns(n)
	ref := ledger.NetnsRef(pod)
	ref.Path = fmt.Sprintf("/proc/self/fd/%d", pod.Fd())
	n.machine = ipam.Machine{Name: "ns/db", UID: "u1"}
	a := n.attach("vm", ref, ipam.SharedResources{Parent: "eth1", Guard: true})
	end = link.HostVethName(a.Attachment.String())
	testutil.Batch(n, n.host, "ip", fmt.Sprintf("link add %s up type veth peer name eth0-nic netns /proc/%d/fd/%d", end, os.Getpid(), pod.Fd()))
	testutil.Batch(n, pod, "ip", "link add k6t up type bridge\nlink set eth0-nic up master k6t alias "+ledger.Alias(a.Attachment, "", a.Shared))
	h, err := rtnl.OpenAt(n.host.Fd())
	if err != nil {
		n.Fatal(err)
	}
	n.Cleanup(func() { h.Close() })
	parent, err := h.LinkByName("eth1")
	if err != nil {
		n.Fatal(err)
	}
	e := guard.Endpoint{Index: n.index(end), Parent: parent, MAC: []byte{2, 0, 0, 0, 0, 1}, Machine: true, Standby: standby,
		Addresses: []netip.Prefix{netip.PrefixFrom(a.Addresses[0], 24)}}
	err = n.host.Do(func() error {
		g, err := guard.Load(n.Context(), n.ledger.RunDir())
		if err != nil {
			return err
		}
		defer g.Close()
		return g.Set(h, e)
	})
	if err != nil {
		n.Fatal(err)
	}
	return end, h
}

// TestMachineFailover: the agent announces a machine with the MAC address of its guest.
func TestMachineFailover(t *testing.T) {
	t.Parallel()
	n := newNetwork(t)
	_, h := n.addMachine(false)
	n.learnsNew("192.0.2.2", func() {
		if err := n.host.Do(func() error { return n.task.announceOn(t.Context(), h, n.index("eth1")) }); err != nil {
			t.Error(err)
		}
	})
	if got := testutil.Exec(t, n.other, "ip", "neigh", "show", "192.0.2.2"); !strings.Contains(got, "02:00:00:00:00:01") {
		t.Errorf("the other machine has %s", got)
	}
}

// TestMachineCarrier: the agent announces a machine whose link has its carrier again.
func TestMachineCarrier(t *testing.T) {
	t.Parallel()
	n := newNetwork(t)
	end, _ := n.addMachine(false)
	ctx, cancel := context.WithCancel(t.Context())
	var watching sync.WaitGroup
	watching.Go(func() { _ = n.host.Do(func() error { return n.task.watchFailovers(ctx) }) })
	defer watching.Wait()
	defer cancel()
	testutil.Batch(t, n.other, "ip", "addr add 192.0.2.99/24 dev eth0\nneigh add 192.0.2.2 lladdr "+oldMAC.String()+" dev eth0 nud stale")
	testutil.Eventually(t, "the other machine learns the MAC address", func() bool {
		testutil.Batch(t, n.host, "ip", "link set "+end+" down\nlink set "+end+" up") // again, since the watch may not have begun
		return strings.Contains(testutil.Exec(t, n.other, "ip", "neigh", "show", "192.0.2.2"), "02:00:00:00:00:01")
	})
}

// TestPassiveMachine: only the node on which a machine runs probes for its address, reports conflicts, and sends on its port.
func TestPassiveMachine(t *testing.T) {
	t.Parallel()
	for _, passive := range []bool{false, true} {
		t.Run(fmt.Sprint("passive ", passive), func(t *testing.T) {
			t.Parallel()
			n := newNetwork(t)
			n.use("192.0.2.2")
			end, h := n.addMachine(passive)
			index, parent := n.index(end), n.index("eth1")
			if got := n.sync(); (len(got) == 0) != passive {
				t.Errorf("after the probes: %q", got)
			}
			if n.reportAnnouncement(announcement{parent, netip.MustParseAddr("192.0.2.2"), otherMAC}) == passive {
				t.Error("an announcement has to be reported exactly if the port is active")
			}
			// A port that has yielded is active again when the machine sends on it. The socket gets ARP before guard does.
			var fd int
			err := n.host.Do(func() (err error) {
				if fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0); err != nil {
					return err
				}
				all := binary.NativeEndian.Uint16([]byte{0, unix.ETH_P_ALL})
				return errors.Join(unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: all, Ifindex: index}), n.task.announceOn(t.Context(), h, parent))
			})
			if err != nil {
				t.Fatal(err)
			}
			defer unix.Close(fd)
			sent := func() bool {
				frame := make([]byte, 1500)
				for _, err := unix.Read(fd, frame); err == nil; _, err = unix.Read(fd, frame) {
					if bytes.Equal(frame[6:14], []byte{2, 0, 0, 0, 0, 1, 8, 6}) {
						return true
					}
				}
				return false
			}
			if !passive {
				testutil.Eventually(t, "an announcement", sent)
			} else if sent() {
				t.Error("the agent has sent on the passive port")
			}
		})
	}
}
