//go:build bond

// This test needs a kernel with both bonding and BTF: see `make test-debian`.

package guard_test

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// TestGuardBond: after the failover of an active-backup bond, unicasts and multicasts from the network reach the containers on
// it again, although their programs send nothing. The switch snoops, and does not notice the first failover.
func TestGuardBond(t *testing.T) {
	t.Parallel()
	for _, failOverMAC := range []string{"none", "active"} {
		t.Run("fail_over_mac "+failOverMAC, func(t *testing.T) {
			t.Parallel()
			g := newGuardedHost(t, nil)
			g.addPort("eth2")
			g.snoop()
			e2etest.IP(t, g.Namespace, "link add name bond0 type bond mode active-backup miimon 100 fail_over_mac "+failOverMAC,
				"addr flush dev eth1", "link set eth1 down", "link set eth2 down", "link set eth1 master bond0", "link set eth2 master bond0",
				"link set bond0 up", "link set bond0 type bond active_slave eth1")
			// The other machine does not ask again for a neighbour that it knows.
			e2etest.Exec(t, g.far.Namespace, "sysctl", "-qw", "net.ipv4.neigh.eth1.delay_first_probe_time=3600", "net.ipv6.neigh.eth1.delay_first_probe_time=3600")

			all := []*e2etest.Attachment{
				g.attach("plain", "plain", 101, e2etest.Keys{"master": "bond0", "guard": false}),
				g.attach("macvlan", "macvlan", 102, e2etest.Keys{"master": "bond0"}),
				g.attach("ipvlan", "ipvlan", 103, e2etest.Keys{"master": "bond0", "type": "ipvlan"}),
			}
			type stream struct {
				name   string
				to     netip.AddrPort
				sender groupSocket
			}
			var sockets []*net.UDPConn
			streams := map[*net.UDPConn]stream{}
			for i, a := range all {
				for family, text := range []string{"239.1.1.%d:5004", "[ff15::%d]:5004"} {
					group, own := netip.MustParseAddrPort(fmt.Sprintf(text, 1+i)), netip.AddrPortFrom(a.Addrs[family], 9)
					sender := newGroupSocket(t, g.far, group.Addr(), 0)
					member, listener := joinGroup(t, a.Station, group).UDPConn, newGroupSocket(t, a.Station, own.Addr(), own.Port()).UDPConn
					g.switchHasGroup(group.Addr())
					sockets = append(sockets, member, listener)
					streams[member], streams[listener] = stream{a.ID, group, sender}, stream{a.ID, own, sender}
				}
			}
			wantStreams := func(when string) {
				t.Helper()
				for _, c := range sockets {
					queued(c)
				}
				for _, c := range withoutDatagram(sockets, func() {
					for _, s := range streams {
						s.sender.sendTo(t, s.to, when)
					}
				}) {
					t.Errorf("%s, %s receives nothing at %s", when, streams[c].name, streams[c].to)
				}
			}
			wantStreams("before the failover")

			// Nothing but the failover may tell the switch of the other port.
			backup, err := g.Capture(t.Context(), "eth2")
			if err != nil {
				t.Fatal(err)
			}
			rounds := 0
			e2etest.Eventually(t, "the switch sends the groups only to the active port", func() bool {
				rounds++
				name := fmt.Sprint("round ", rounds)
				for _, s := range streams {
					s.sender.sendTo(t, s.to, nameTag(name))
				}
				g.far.Transmit(t, ipFrame(e2etest.BroadcastMAC, g.far.HardwareAddr(), g.far.Addrs[0], everyone[0], unix.IPPROTO_UDP, e2etest.UDP(7, 7, nameTag("after "+name))))
				e2etest.Eventually(t, "a broadcast arrives", func() bool { return slices.Contains(e2etest.Heard(backup.Frames()), "after "+name) })
				return !slices.Contains(e2etest.Heard(backup.Frames()), name)
			})
			for _, a := range all {
				e2etest.IP(t, a.Namespace, "neigh flush dev eth0")
			}

			e2etest.IP(t, g.Namespace, "link set bond0 type bond active_slave eth2")
			wantStreams("after the failover")

			e2etest.IP(t, g.Lab.Switch, "link set h1b down")
			e2etest.Eventually(t, "the bond notices the lost carrier", func() bool {
				return strings.Contains(e2etest.Exec(t, g.Namespace, "ip", "-d", "link", "show", "bond0"), "active_slave eth1")
			})
			wantStreams("after the loss of the active port")
			for _, a := range all {
				e2etest.PingBoth(t, a.Station, g.far)
			}
		})
	}
}
