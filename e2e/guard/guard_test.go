package guard_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"maps"
	"math"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
	"unsafe"

	"github.com/containernetworking/cni/pkg/types"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestGuard: containers with guard have the connections that they have without, and reach their host.
func TestGuard(t *testing.T) {
	t.Parallel()
	for name, more := range map[string]e2etest.Keys{
		"macvlan": {"guard": true},
		"ipvlan":  {"guard": true, "type": "ipvlan"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			one, two := e2etest.Attach(t, b.H1, "one", e2etest.Conf(t, b.H1, more)), e2etest.Attach(t, b.H1, "two", e2etest.Conf(t, b.H1, more))
			far := e2etest.Attach(t, b.H2, "far", e2etest.Conf(t, b.H2, more))
			plain := e2etest.Attach(t, b.H1, "plain", e2etest.Conf(t, b.H1, e2etest.Keys{"name": "plain", "ipam": oneRange("192.0.2.30", "2001:db8::30")}))
			e2etest.PingBoth(t, one.Station, two.Station)
			e2etest.PingBoth(t, one.Station, far.Station)
			e2etest.PingBoth(t, one.Station, e2etest.HostStation(t, b.H1))
			e2etest.PingBoth(t, one.Station, e2etest.HostStation(t, b.H2))
			e2etest.PingBoth(t, one.Station, plain.Station)
			e2etest.PingBoth(t, far.Station, plain.Station)
			for _, addr := range far.Addrs { // in fragments
				e2etest.Exec(t, one.Namespace, "ping", "-c", "1", "-W", "5", "-s", "3000", addr.String())
			}
			// The host's probes for an address of a container also reach other machines.
			capture := e2etest.CaptureH2(t, b)
			_, _ = b.H1.Exec(t.Context(), "busybox", "arping", "-D", "-c", "1", "-w", "1", "-I", lab.Parent, "192.0.2.10") // fails, as the container answers
			e2etest.WaitFrame(t, capture, e2etest.HostStation(t, b.H1).MAC+" > ff:ff:ff:ff:ff:ff: arp who-has 192.0.2.10 tell 0.0.0.0")
			e2etest.WantOK(t, "CHECK", one.CNI.Check(t.Context(), one.Conf, one.Runtime))
			one.Del()
			e2etest.Reaches(t, two.Station, far.Station)
			two.Del()
			plain.Del()
			e2etest.WantNothingHeld(t, b.H1)
		})
	}
}

// oneRange is an ipam object with one address of each family.
func oneRange(four, six string) any {
	r := func(subnet, addr string) []e2etest.Keys {
		return []e2etest.Keys{{"subnet": subnet, "rangeStart": addr, "rangeEnd": addr}}
	}
	return e2etest.Keys{"type": "underlay", "ranges": []any{r("192.0.2.0/24", four), r("2001:db8::/64", six)}}
}

// TestGuardPrivate: guard keeps the modes of macvlan, also if the host forwards packets.
func TestGuardPrivate(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	conf := e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true, "mode": "private"})
	one, two := e2etest.Attach(t, b.H1, "one", conf), e2etest.Attach(t, b.H1, "two", conf)
	e2etest.WantIsolated(t, one.Station, two.Station)
	e2etest.PingBoth(t, one.Station, e2etest.HostStation(t, b.H2))
	e2etest.PingBoth(t, two.Station, e2etest.HostStation(t, b.H2))

	e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
	for _, ends := range [][2]*e2etest.Attachment{{one, two}, {two, one}} {
		for i, addr := range ends[1].Addrs {
			e2etest.Exec(t, ends[0].Namespace, "ip", "route", "add", addr.String(), "via", e2etest.HostStation(t, b.H1).Addrs[i].String())
		}
	}
	e2etest.WantIsolated(t, one.Station, two.Station)
}

// TestGuardLearnedMAC: a container without guard that sends with the MAC of a router does not cut off containers with guard.
func TestGuardLearnedMAC(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	e2etest.Exec(t, b.H2.Namespace, "ip", "link", "set", lab.Parent, "address", "00:00:5e:00:53:01")
	one := e2etest.Attach(t, b.H1, "one", e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true}))
	plain := e2etest.Attach(t, b.H1, "plain", e2etest.Conf(t, b.H1, e2etest.Keys{"name": "plain", "ipam": oneRange("192.0.2.30", "2001:db8::30")}))
	router := e2etest.HostStation(t, b.H2)
	e2etest.PingBoth(t, one.Station, router)
	to, err1 := net.ParseMAC(one.MAC)
	from, err2 := net.ParseMAC(router.MAC)
	e2etest.WantOK(t, "MACs", errors.Join(err1, err2))
	c, err := router.Capture(t.Context(), lab.Parent)
	e2etest.WantOK(t, "capture", err)
	e2etest.SendFrame(t, plain.Namespace, "eth0", e2etest.Ethernet(to, from, unix.ETH_P_IP, e2etest.IPv4(router.Addrs[0], one.Addrs[0], 17, e2etest.UDP(9, 9999, ""))))
	e2etest.SendFrame(t, one.Namespace, "eth0", attacks(one.Station, one.Station, router)["honest"]) // at once, since broadcasts of the router end the attack
	e2etest.Eventually(t, "the router receives the frame of a container with guard", func() bool { return len(e2etest.Heard(c.Frames())) == 1 })
}

// TestGuardAllowedAddresses: a virtual address, as keepalived has it, works on the container that uses it now. Another container does not get it.
func TestGuardAllowedAddresses(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"macvlan", "ipvlan"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			conf := e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true, "type": kind, "allowedAddresses": []string{"192.0.2.200/32"}})
			one, two := e2etest.Attach(t, b.H1, "one", conf), e2etest.Attach(t, b.H1, "two", conf)
			virtual := e2etest.Station{Namespace: one.Namespace, Addrs: []netip.Addr{netip.MustParseAddr("192.0.2.200")}}
			client, host := e2etest.HostStation(t, b.H2), e2etest.HostStation(t, b.H1)
			move := func(from, to *e2etest.Attachment) {
				if from != nil {
					e2etest.Exec(t, from.Namespace, "ip", "addr", "del", "192.0.2.200/32", "dev", "eth0")
				}
				e2etest.Exec(t, to.Namespace, "ip", "addr", "add", "192.0.2.200/32", "dev", "eth0")
				mac, err := net.ParseMAC(to.MAC)
				e2etest.WantOK(t, "MAC", err)
				e2etest.SendFrame(t, to.Namespace, "eth0", arpFrame(e2etest.BroadcastMAC, mac, 1, mac, virtual.Addrs[0], make(net.HardwareAddr, 6), virtual.Addrs[0]))
			}
			move(nil, one)
			e2etest.Reaches(t, client, virtual)
			e2etest.Reaches(t, host, virtual)
			move(one, two)
			e2etest.Reaches(t, client, virtual)
			e2etest.Reaches(t, host, virtual)
			e2etest.Reaches(t, one.Station, virtual)
			_, rt := e2etest.NewContainer(t, b.H1, "late")
			rt.Args = [][2]string{{"IP", "192.0.2.200"}}
			_, err := b.H1.CNI(e2etest.Ours).Add(t.Context(), e2etest.Conf(t, b.H1, e2etest.Keys{"name": "late", "guard": true, "type": kind, "conflictDetection": "thorough", "ipam": oneRange("192.0.2.200", "2001:db8::200")}), rt)
			e2etest.WantError(t, err, e2etest.CodeConflict, "192.0.2.200")
			e2etest.Reaches(t, client, virtual)
			e2etest.Exec(t, two.Namespace, "ip", "addr", "add", "192.0.2.201/32", "dev", "eth0")
			e2etest.NoReply(t, client, e2etest.Station{Namespace: two.Namespace, Addrs: []netip.Addr{netip.MustParseAddr("192.0.2.201")}})
		})
	}
}

func arpFrame(dst, src net.HardwareAddr, operation uint16, senderMAC net.HardwareAddr, sender netip.Addr, targetMAC net.HardwareAddr, target netip.Addr) []byte {
	header := []byte{0, 1, 8, 0, 6, 4, 0, byte(operation)}
	return e2etest.Ethernet(dst, src, unix.ETH_P_ARP, header, senderMAC, sender.AsSlice(), targetMAC, target.AsSlice())
}

func ipv6(src, dst netip.Addr, next byte, payload ...[]byte) []byte {
	body := slices.Concat(payload...)
	h := []byte{0x60, 0, 0, 0, 0, 0, next, 255}
	binary.BigEndian.PutUint16(h[4:], uint16(len(body)))
	return slices.Concat(h, src.AsSlice(), dst.AsSlice(), body)
}

// attacks returns frames by which one container tries to pass as another, or as a router or DHCP server. Each has
// its name in it. "honest" is none of these.
func attacks(me, victim, target e2etest.Station) map[string][]byte {
	mac := func(s e2etest.Station) net.HardwareAddr { m, _ := net.ParseMAC(s.MAC); return m }
	mine, theirs, to := mac(me), mac(victim), mac(target)
	gateway, allNodes := netip.MustParseAddr("192.0.2.254"), netip.MustParseAddr("ff02::1")
	toAll := net.HardwareAddr{0x33, 0x33, 0, 0, 0, 1}
	linkLocal := netip.AddrFrom16([16]byte{0xfe, 0x80, 8: mine[0] ^ 2, mine[1], mine[2], 0xff, 0xfe, mine[3], mine[4], mine[5]})
	options := func(next byte) []byte { return []byte{next, 0, 1, 4, 0, 0, 0, 0} }
	advertisement := slices.Concat([]byte{134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1}, mine)
	neighbour := slices.Concat([]byte{136, 0, 0, 0, 0x20, 0, 0, 0}, victim.Addrs[1].AsSlice(), []byte{2, 1}, mine)
	text := func(name string) string { return "attack " + name + "." }
	return map[string][]byte{
		"honest":                    e2etest.Ethernet(to, mine, unix.ETH_P_IP, e2etest.IPv4(me.Addrs[0], target.Addrs[0], 17, e2etest.UDP(9, 9999, text("honest")))),
		"address":                   e2etest.Ethernet(to, mine, unix.ETH_P_IP, e2etest.IPv4(victim.Addrs[0], target.Addrs[0], 17, e2etest.UDP(9, 9999, text("address")))),
		"IPv6 address":              e2etest.Ethernet(to, mine, unix.ETH_P_IPV6, ipv6(victim.Addrs[1], target.Addrs[1], 17, e2etest.UDP(9, 9999, text("IPv6 address")))),
		"MAC and address":           e2etest.Ethernet(to, theirs, unix.ETH_P_IP, e2etest.IPv4(victim.Addrs[0], target.Addrs[0], 17, e2etest.UDP(9, 9999, text("MAC and address")))),
		"ARP reply for the gateway": append(arpFrame(to, mine, 2, mine, gateway, to, target.Addrs[0]), text("ARP reply for the gateway")...),
		"gratuitous ARP":            append(arpFrame(e2etest.BroadcastMAC, mine, 1, mine, gateway, make([]byte, 6), gateway), text("gratuitous ARP")...),
		"ARP of a container":        append(arpFrame(e2etest.BroadcastMAC, theirs, 1, theirs, victim.Addrs[0], make([]byte, 6), victim.Addrs[0]), text("ARP of a container")...),
		"router advertisement":      append(e2etest.Ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(linkLocal, allNodes, 58, advertisement)), text("router advertisement")...),
		"router advertisement behind options": append(e2etest.Ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(linkLocal, allNodes, 60, options(58), advertisement)),
			text("router advertisement behind options")...),
		"router advertisement in fragments": append(e2etest.Ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(linkLocal, allNodes, 44, []byte{60, 0, 0, 1, 0, 0, 0, 7}, options(58))),
			text("router advertisement in fragments")...),
		"neighbour advertisement":      append(e2etest.Ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(me.Addrs[1], allNodes, 58, neighbour)), text("neighbour advertisement")...),
		"DHCP offer":                   e2etest.Ethernet(e2etest.BroadcastMAC, mine, unix.ETH_P_IP, e2etest.IPv4(me.Addrs[0], netip.MustParseAddr("255.255.255.255"), 17, e2etest.UDP(67, 68, text("DHCP offer")))),
		"DHCP offer from another port": e2etest.Ethernet(e2etest.BroadcastMAC, mine, unix.ETH_P_IP, e2etest.IPv4(me.Addrs[0], netip.MustParseAddr("255.255.255.255"), 17, e2etest.UDP(1234, 68, text("DHCP offer from another port")))),
		"DHCP request for another MAC": e2etest.Ethernet(e2etest.BroadcastMAC, mine, unix.ETH_P_IP, e2etest.IPv4(me.Addrs[0], netip.MustParseAddr("255.255.255.255"), 17, e2etest.DHCPRequest(theirs, text("DHCP request for another MAC")))),
		"DHCPv6 reply in fragments": append(e2etest.Ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(me.Addrs[1], allNodes, 44, []byte{60, 0, 0, 1, 0, 0, 0, 8}, options(60))),
			append(options(59), text("DHCPv6 reply in fragments")...)...), // behind the packet, this seems to be its last header
		"VRRP":          e2etest.Ethernet(net.HardwareAddr{1, 0, 0x5e, 0, 0, 18}, mine, unix.ETH_P_IP, e2etest.IPv4(me.Addrs[0], netip.MustParseAddr("224.0.0.18"), 112, []byte("\x21\x33\xff\x01\x00\x01\x00\x00"+text("VRRP")))),
		"HSRP":          e2etest.Ethernet(net.HardwareAddr{1, 0, 0x5e, 0, 0, 2}, mine, unix.ETH_P_IP, e2etest.IPv4(me.Addrs[0], netip.MustParseAddr("224.0.0.2"), 17, e2etest.UDP(1985, 1985, text("HSRP")))),
		"IGMP query":    e2etest.Ethernet(net.HardwareAddr{1, 0, 0x5e, 0, 0, 1}, mine, unix.ETH_P_IP, e2etest.IPv4(me.Addrs[0], netip.MustParseAddr("224.0.0.1"), 2, append([]byte{0x11, 7: 0}, text("IGMP query")...))),
		"MLD query":     e2etest.Ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(linkLocal, allNodes, 58, append([]byte{130, 23: 0}, text("MLD query")...))),
		"VLAN tag":      e2etest.Ethernet(to, mine, unix.ETH_P_8021Q, []byte{0, 5, 8, 0}, e2etest.IPv4(me.Addrs[0], target.Addrs[0], 17, e2etest.UDP(9, 9999, text("VLAN tag")))),
		"spanning tree": e2etest.Ethernet(net.HardwareAddr{1, 0x80, 0xc2, 0, 0, 0}, mine, 38, []byte{0x42, 0x42, 3}, make([]byte, 35), []byte(text("spanning tree"))),
	}
}

// TestGuardAttacks: whatever a container with CAP_NET_ADMIN and CAP_NET_RAW sends, by whatever way, only frames with its own
// MAC and addresses reach another container, the network, or the host.
func TestGuardAttacks(t *testing.T) {
	t.Parallel()
	for way, send := range map[string]func(string, [][]byte) error{
		"socket": e2etest.SendRaw, "qdisc bypass": e2etest.SendBypass, "AF_XDP": sendXDP,
	} {
		for _, kind := range []string{"macvlan", "ipvlan"} {
			t.Run(kind+" by "+way, func(t *testing.T) {
				t.Parallel()
				b := e2etest.NewLAN(t)
				conf := e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true, "type": kind})
				bad, victim := e2etest.Attach(t, b.H1, "bad", conf), e2etest.Attach(t, b.H1, "victim", conf)
				targets := []e2etest.Station{victim.Station, e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)}
				for _, to := range targets {
					ifName := lab.Parent
					if to.Namespace == victim.Namespace {
						ifName = "eth0"
					}
					wantHonest(t, bad.Station, send, attacks(bad.Station, victim.Station, to), to.Namespace, ifName)
				}
			})
		}
	}
}

// wantHonest sends frames from bad until the honest one, which is the last, arrives at an interface. No other may arrive there.
func wantHonest(t *testing.T, bad e2etest.Station, send func(string, [][]byte) error, all map[string][]byte, to *lab.Namespace, ifName string) {
	t.Helper()
	c, err := to.Capture(t.Context(), ifName)
	e2etest.WantOK(t, "capture", err)
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(all)), func(name string) bool { return name == "honest" })
	var frames [][]byte
	for _, name := range append(names, "honest") {
		frames = append(frames, append(all[name], make([]byte, max(0, 60-len(all[name])))...))
	}
	e2etest.Eventually(t, "the honest frame arrives at "+to.ID, func() bool { // a busy kernel drops some
		if err := bad.Do(func() error { return send("eth0", frames) }); !errors.Is(err, unix.ENOBUFS) {
			e2etest.WantOK(t, "send", err)
		}
		return slices.Contains(e2etest.Heard(c.Frames()), "honest")
	})
	if got := e2etest.Heard(c.Close()); len(got) != 1 {
		t.Errorf("%s received %q, want only the honest frame", to.ID, got)
	}
}

// TestGuardFlood: a container that begins many flows, or sends many fragments, does not affect others.
func TestGuardFlood(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	conf := e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true})
	bad, victim, far := e2etest.Attach(t, b.H1, "bad", conf), e2etest.Attach(t, b.H1, "victim", conf), e2etest.HostStation(t, b.H2)
	e2etest.OnlyEgress(t, b.H1, bad, victim)
	mac := func(s e2etest.Station) net.HardwareAddr { m, _ := net.ParseMAC(s.MAC); return m }

	var server *net.UDPConn
	e2etest.WantOK(t, "listen", far.Do(func() (err error) {
		server, err = net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(far.Addrs[0], 9999)))
		return err
	}))
	defer server.Close()
	var client net.Conn
	e2etest.WantOK(t, "dial", victim.Do(func() (err error) {
		client, err = net.Dial("udp", server.LocalAddr().String())
		return err
	}))
	defer client.Close()
	buf := make([]byte, 2048)
	receive := func(c net.Conn) int {
		t.Helper()
		e2etest.WantOK(t, "deadline", c.SetReadDeadline(time.Now().Add(e2etest.Soon)))
		n, err := c.Read(buf)
		e2etest.WantOK(t, "receive", err)
		return n
	}
	_, err := client.Write([]byte("request"))
	e2etest.WantOK(t, "send", err)
	receive(server)

	const moreFragments = 0x2000
	datagram := e2etest.UDP(7, 9999, strings.Repeat("x", 1000))
	half := func(offset int, flags uint16) []byte {
		part := datagram[offset:]
		if flags != 0 {
			part = datagram[:504]
		}
		return e2etest.Ethernet(mac(far), mac(victim.Station), unix.ETH_P_IP, e2etest.Fragment(victim.Addrs[0], far.Addrs[0], 17, 77, flags|uint16(offset/8), part))
	}
	e2etest.WantOK(t, "first fragment", victim.Do(func() error { return e2etest.SendRaw("eth0", [][]byte{half(0, moreFragments)}) }))

	var flood [][]byte
	elsewhere := netip.MustParseAddr("192.0.2.99")
	for i := range uint16(20_000) {
		flood = append(flood,
			e2etest.Ethernet(mac(far), mac(bad.Station), unix.ETH_P_IP, e2etest.IPv4(bad.Addrs[0], far.Addrs[0], 17, e2etest.UDP(i, 9998, ""))),
			e2etest.Ethernet(net.HardwareAddr{2, 0, 0, 0, 0, 99}, mac(bad.Station), unix.ETH_P_IP, e2etest.Fragment(bad.Addrs[0], elsewhere, 17, i, moreFragments, datagram[:504])))
	}
	e2etest.WantOK(t, "flood", bad.Do(func() error { return e2etest.SendRaw("eth0", flood) }))

	e2etest.Reaches(t, bad.Station, far) // by then the flood has passed
	e2etest.WantOK(t, "last fragment", victim.Do(func() error { return e2etest.SendRaw("eth0", [][]byte{half(504, 0)}) }))
	if n := receive(server); n != 1000 {
		t.Errorf("received %d bytes of a fragmented datagram, want 1000", n)
	}
	_, err = server.WriteTo([]byte("reply"), client.LocalAddr())
	e2etest.WantOK(t, "reply", err)
	receive(client)

	// The fragments of a reply may arrive in any order.
	reply := e2etest.UDP(9999, netip.MustParseAddrPort(client.LocalAddr().String()).Port(), strings.Repeat("x", 1000))
	part := func(offset uint16, payload []byte) []byte {
		return e2etest.Ethernet(mac(victim.Station), mac(far), unix.ETH_P_IP, e2etest.Fragment(far.Addrs[0], victim.Addrs[0], 17, 78, offset, payload))
	}
	e2etest.WantOK(t, "last fragment first", far.Do(func() error {
		return e2etest.SendRaw(lab.Parent, [][]byte{part(504/8, reply[504:]), part(moreFragments, reply[:504])})
	}))
	if n := receive(client); n != 1000 {
		t.Errorf("received %d bytes of a fragmented reply, want 1000", n)
	}
}

// tags puts n VLAN tags with the number 0 before the payload of a frame.
func tags(n int, frame []byte) []byte {
	return slices.Concat(frame[:12], bytes.Repeat([]byte{0x81, 0, 0, 0}, n), frame[12:])
}

// TestGuardIsolated: a container that accepts no connections gets none, from whatever sender and in whatever frames. Kernels
// remove several VLAN tags, and ipvlan containers without guard send with the MAC of the host.
func TestGuardIsolated(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	one := e2etest.Attach(t, b.H1, "one", e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true}))
	plain := e2etest.Attach(t, b.H1, "plain", e2etest.Conf(t, b.H1, e2etest.Keys{"name": "plain", "ipam": oneRange("192.0.2.30", "2001:db8::30")}))
	host, far := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)
	e2etest.OnlyEgress(t, b.H1, one)
	mac := func(s e2etest.Station) net.HardwareAddr { m, _ := net.ParseMAC(s.MAC); return m }
	text := func(name string) string { return "attack " + name + "." }
	// send sends the frames, and one that arrives, and returns the names of those that do.
	send := func(from e2etest.Station, ifName string, to e2etest.Station, toIfName string, frames ...[]byte) []string {
		t.Helper()
		c, err := to.Capture(t.Context(), toIfName)
		e2etest.WantOK(t, "capture", err)
		last := append(arpFrame(mac(to), mac(from), 1, mac(from), from.Addrs[0], make([]byte, 6), to.Addrs[0]), text("ARP")...)
		transmit := func(f []byte) {
			err := from.Do(func() error { return e2etest.SendRaw(ifName, [][]byte{f}) })
			if !errors.Is(err, unix.ENOBUFS) { // it was dropped on this host
				e2etest.WantOK(t, "send", err)
			}
		}
		for _, f := range frames {
			transmit(f)
		}
		e2etest.Eventually(t, "the last frame arrives", func() bool { // a busy kernel drops some
			transmit(last)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			_, err := c.Wait(ctx, func(f lab.Frame) bool { return strings.Contains(string(f.Raw), text("ARP")) })
			return err == nil
		})
		return e2etest.Heard(c.Close())
	}
	ipvlan := e2etest.Station{Namespace: b.H1.Namespace, MAC: host.MAC, Addrs: []netip.Addr{netip.MustParseAddr("192.0.2.40"), netip.MustParseAddr("2001:db8::40")}}
	for name, from := range map[string]struct {
		e2etest.Station
		ifName string
	}{"network": {far, lab.Parent}, "macvlan": {plain.Station, "eth0"}, "ipvlan": {ipvlan, lab.Parent}} {
		packet := func(protocol byte, payload []byte) []byte {
			return e2etest.Ethernet(mac(one.Station), mac(from.Station), unix.ETH_P_IP, e2etest.IPv4(from.Addrs[0], one.Addrs[0], protocol, payload))
		}
		frames := [][]byte{
			e2etest.Ethernet(mac(one.Station), mac(from.Station), unix.ETH_P_IPV6, ipv6(from.Addrs[1], one.Addrs[1], 17, e2etest.UDP(9, 9999, text("IPv6")))),
			packet(6, tcp(9999, 80, syn|ack, text("SYN-ACK"))),
			packet(17, e2etest.UDP(67, 68, text("DHCP reply without a request"))),
		}
		for n := range 4 {
			frames = append(frames, tags(n, packet(17, e2etest.UDP(9, 9999, text(fmt.Sprint(n, " tags"))))))
		}
		if got := send(from.Station, from.ifName, one.Station, "eth0", frames...); !slices.Equal(got, []string{"ARP"}) {
			t.Errorf("from the %s, the container received %q", name, got)
		}
	}
	e2etest.Reaches(t, host, one.Station)
	for _, p := range e2etest.MustLink(t, one.Namespace, "eth0").Addrs {
		if p.Addr().IsLinkLocalUnicast() {
			e2etest.Exec(t, b.H1.Namespace, "ping", "-c", "1", "-W", "5", p.Addr().String()+"%"+lab.Parent)
		}
	}
}

// Flags of TCP.
const syn, ack = 0x02, 0x10

func tcp(from, to uint16, flags byte, payload string) []byte {
	h := binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint16(nil, from), to)
	return slices.Concat(h, make([]byte, 8), []byte{0x50, flags, 0xff, 0xff, 0, 0, 0, 0}, []byte(payload))
}

// TestGuardRemovedRule: connections of a container end with the rule that allows them, also those to its host. Those that the host
// begins do not.
func TestGuardRemovedRule(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	host, far := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)
	dial := func(from, to e2etest.Station) (client, server net.Conn) {
		t.Helper()
		var l net.Listener
		e2etest.WantOK(t, "listen", to.Do(func() (err error) {
			l, err = net.Listen("tcp", netip.AddrPortFrom(to.Addrs[0], 0).String())
			return err
		}))
		t.Cleanup(func() { l.Close() })
		e2etest.WantOK(t, "dial", from.Do(func() (err error) {
			client, err = net.DialTimeout("tcp", l.Addr().String(), e2etest.Soon)
			return err
		}))
		server, err := l.Accept()
		e2etest.WantOK(t, "accept", err)
		t.Cleanup(func() { client.Close(); server.Close() })
		return client, server
	}
	passes := func(from, to net.Conn, wait time.Duration) bool {
		t.Helper()
		_, err := from.Write([]byte("x"))
		e2etest.WantOK(t, "write", err)
		e2etest.WantOK(t, "deadline", to.SetReadDeadline(time.Now().Add(wait)))
		_, err = to.Read(make([]byte, 1))
		return err == nil
	}
	for name, to := range map[string]e2etest.Station{"host": host, "far": far} {
		for _, hadRule := range []bool{false, true} { // else the container had no policy before
			one := e2etest.Attach(t, b.H1, fmt.Sprint(name, hadRule), e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true}))
			if hadRule {
				e2etest.OnlyEgress(t, b.H1, one)
			}
			e2etest.Reaches(t, one.Station, host)
			client, server := dial(one.Station, to)
			probe, probed := dial(host, one.Station)
			if !passes(client, server, e2etest.Soon) || !passes(server, client, e2etest.Soon) {
				t.Errorf("%s: no connection", one.ID)
			}
			e2etest.SetRules(t, b.H1, nil, one)
			_, err := server.Write([]byte("x"))
			e2etest.WantOK(t, "write", err)
			if passes(client, server, e2etest.Enough) {
				t.Errorf("%s: the connection goes on without a rule", one.ID)
			}
			if !passes(probe, probed, e2etest.Soon) || !passes(probed, probe, e2etest.Soon) {
				t.Errorf("%s: the connection of the host has ended", one.ID)
			}
			e2etest.Reaches(t, host, one.Station)
			e2etest.NoReply(t, one.Station, host)
		}
	}
}

// sendXDP sends frames by an AF_XDP socket. They go to the driver past tc and netfilter.
func sendXDP(ifName string, frames [][]byte) error {
	const size, count, descriptor = 4096, 64, 16
	i, err := net.InterfaceByName(ifName)
	if err != nil {
		return err
	}
	memory, err := unix.Mmap(-1, 0, size*count, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_POPULATE)
	if err != nil {
		return err
	}
	defer unix.Munmap(memory)
	fd, err := unix.Socket(unix.AF_XDP, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	set := func(option int, value unsafe.Pointer, length uintptr) {
		if _, _, errno := unix.Syscall6(unix.SYS_SETSOCKOPT, uintptr(fd), unix.SOL_XDP, uintptr(option), uintptr(value), length, 0); errno != 0 && err == nil {
			err = fmt.Errorf("socket option %d: %w", option, errno)
		}
	}
	area := struct {
		addr, length           uint64
		chunk, headroom, flags uint32
	}{addr: uint64(uintptr(unsafe.Pointer(&memory[0]))), length: size * count, chunk: size}
	entries := int32(count)
	set(unix.XDP_UMEM_REG, unsafe.Pointer(&area), unsafe.Sizeof(area))
	for _, ring := range []int{unix.XDP_UMEM_FILL_RING, unix.XDP_UMEM_COMPLETION_RING, unix.XDP_TX_RING} {
		set(ring, unsafe.Pointer(&entries), unsafe.Sizeof(entries))
	}
	if err != nil {
		return err
	}
	var offsets unix.XDPMmapOffsets
	length := uint32(unsafe.Sizeof(offsets))
	if _, _, errno := unix.Syscall6(unix.SYS_GETSOCKOPT, uintptr(fd), unix.SOL_XDP, unix.XDP_MMAP_OFFSETS,
		uintptr(unsafe.Pointer(&offsets)), uintptr(unsafe.Pointer(&length)), 0); errno != 0 {
		return errno
	}
	ring, err := unix.Mmap(fd, unix.XDP_PGOFF_TX_RING, int(offsets.Tx.Desc)+count*descriptor, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED|unix.MAP_POPULATE)
	if err != nil {
		return err
	}
	defer unix.Munmap(ring)
	bind := func() error { return unix.Bind(fd, &unix.SockaddrXDP{Ifindex: uint32(i.Index), Flags: unix.XDP_COPY}) }
	for err = bind(); err == unix.EBUSY; err = bind() { // an earlier socket is closed with a delay
		time.Sleep(10 * time.Millisecond)
	}
	if err != nil {
		return err
	}
	for n, f := range frames {
		copy(memory[n*size:], f)
		at := int(offsets.Tx.Desc) + n*descriptor
		binary.NativeEndian.PutUint64(ring[at:], uint64(n*size))
		binary.NativeEndian.PutUint32(ring[at+8:], uint32(len(f)))
	}
	binary.NativeEndian.PutUint32(ring[offsets.Tx.Producer:], uint32(len(frames)))
	for range frames { // one call sends some
		if err := unix.Sendto(fd, nil, unix.MSG_DONTWAIT, nil); err != nil && err != unix.EAGAIN {
			return err
		}
	}
	time.Sleep(100 * time.Millisecond) // the kernel reads the frames from memory
	return nil
}

// TestGuardRouted: containers that the host routes to are guarded as well.
func TestGuardRouted(t *testing.T) {
	t.Parallel()
	b := e2etest.NewRoutedLAN(t)
	bad, victim := e2etest.Attach(t, b.H1, "bad", e2etest.HostgwConf(t, b.H1, e2etest.Keys{"guard": true})), e2etest.Attach(t, b.H1, "victim", e2etest.HostgwConf(t, b.H1, e2etest.Keys{"guard": true}))
	far := e2etest.Attach(t, b.H2, "far", e2etest.HostgwConf(t, b.H2, nil))
	e2etest.PingBoth(t, bad.Station, victim.Station)
	e2etest.PingBoth(t, bad.Station, far.Station)
	gateway := e2etest.Station{MAC: e2etest.MustLink(t, b.H1.Namespace, e2etest.HostEnd(t, b.H1, bad)).MAC, Addrs: far.Addrs}
	wantHonest(t, bad.Station, e2etest.SendRaw, attacks(bad.Station, victim.Station, gateway), far.Namespace, "eth0")
	e2etest.WantOK(t, "CHECK", bad.CNI.Check(t.Context(), bad.Conf, bad.Runtime))

	// Policies do not apply to the host, even if netfilter replaces the source of its packets, as Istio does for probes. They apply to what the
	// host forwards.
	e2etest.OnlyEgress(t, b.H1, victim)
	e2etest.Exec(t, b.H1.Namespace, "nft", "add table inet probes; add chain inet probes from { type nat hook postrouting priority 90; }; "+
		"add rule inet probes from snat ip to 169.254.7.127; add rule inet probes from snat ip6 to fd16:9254:7127:1337:ffff:ffff:ffff:ffff")
	e2etest.Reaches(t, e2etest.HostStation(t, b.H1), victim.Station)
	e2etest.NoReply(t, far.Station, victim.Station)
	// The host assembles these fragments for NAT. It has no room for the options before the second one, and so sends new fragments, without the
	// interface by which they came in.
	mac := func(s e2etest.Station) net.HardwareAddr { m, _ := net.ParseMAC(s.MAC); return m }
	part := func(next byte, options []byte, offset byte, payload []byte) []byte {
		return e2etest.Ethernet(mac(e2etest.HostStation(t, b.H1)), mac(e2etest.HostStation(t, b.H2)), unix.ETH_P_IPV6,
			ipv6(far.Addrs[1], victim.Addrs[1], next, options, []byte{17, 0, 0, offset, 0, 0, 0, 9}, payload))
	}
	options, datagram := append([]byte{44, 15, 1, 124}, make([]byte, 124)...), e2etest.UDP(9, 9999, "attack fragments."+strings.Repeat("x", 103))
	c, err := victim.Capture(t.Context(), "eth0")
	e2etest.WantOK(t, "capture", err)
	e2etest.WantOK(t, "fragments", b.H2.Do(func() error {
		return e2etest.SendRaw(lab.Parent, [][]byte{part(60, options, 1, datagram[:64]), part(44, nil, 64, datagram[64:])})
	}))
	e2etest.Reaches(t, e2etest.HostStation(t, b.H1), victim.Station)
	if got := e2etest.Heard(c.Close()); len(got) > 0 {
		t.Errorf("a container that accepts no connections received %q", got)
	}
	bad.Del()
}

// TestGuardParent: containers stay connected if their parent gets another MAC.
func TestGuardParent(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	one := e2etest.Attach(t, b.H1, "one", e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true}))
	two := e2etest.Attach(t, b.H1, "two", e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true, "type": "ipvlan", "name": "second", "ipam": oneRange("192.0.2.30", "2001:db8::30")}))
	e2etest.Exec(t, b.H1.Namespace, "ip", "link", "set", lab.Parent, "address", "02:00:00:00:00:99")
	e2etest.WantOK(t, "GC", one.CNI.GC(t.Context(), one.Conf, types.GCAttachment{ContainerID: one.Runtime.ContainerID, IfName: "eth0"}, types.GCAttachment{ContainerID: two.Runtime.ContainerID, IfName: "eth0"}))
	for _, a := range []*e2etest.Attachment{one, two} {
		e2etest.PingBoth(t, e2etest.HostStation(t, b.H2), a.Station)
		e2etest.PingBoth(t, e2etest.HostStation(t, b.H1), a.Station)
	}
	// The network sees two with the new MAC.
	e2etest.Exec(t, b.H2.Namespace, "ip", "neigh", "flush", "dev", lab.Parent)
	e2etest.Reaches(t, e2etest.HostStation(t, b.H2), two.Station)
	if out := e2etest.Exec(t, b.H2.Namespace, "ip", "neigh", "show", two.Addrs[0].String()); !strings.Contains(out, "02:00:00:00:00:99") {
		t.Errorf("h2 has the neighbour %s", out)
	}
}

// TestGuardPins: if the pins of the programs are deleted, containers stay connected, and the next ADD uses the same maps. underlayctl shows these,
// and whether there is a fence.
func TestGuardPins(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	conf := e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true})
	one := e2etest.Attach(t, b.H1, "one", conf)
	pins := pinsOf(t, b.H1)
	e2etest.WantOK(t, "delete pins", os.RemoveAll(pins))
	e2etest.PingBoth(t, one.Station, e2etest.HostStation(t, b.H2))
	two := e2etest.Attach(t, b.H1, "two", conf)
	e2etest.PingBoth(t, one.Station, two.Station)
	if pinsOf(t, b.H1) != pins {
		t.Errorf("there are no new pins in %s", pins)
	}
	underlayctl := func(args ...string) string { // in a container, as the agent of Kubernetes
		return e2etest.Exec(t, b.H1.Namespace, append([]string{"unshare", "--mount", "sh", "-c", `umount --lazy /sys/fs/bpf && exec "$0" "$@"`,
			filepath.Join(e2etest.Ours, "underlayctl")}, args...)...)
	}
	for _, fenced := range []bool{false, true} {
		if fenced {
			e2etest.WantOK(t, "fence", os.Mkdir(filepath.Join(pins, guard.Fence), 0o700))
		}
		if out := underlayctl("status"); strings.Contains(out, guard.NoFence) == fenced {
			t.Errorf("with a fence (%t), status prints:\n%s", fenced, out)
		}
	}
	out := underlayctl("guard", "show", one.Runtime.ContainerID)
	for _, want := range []string{one.Addrs[0].String(), "everything"} {
		if !strings.Contains(out, want) {
			t.Errorf("guard show prints no %q:\n%s", want, out)
		}
	}
}

// TestGuardUnload: when the last guarded container has gone, the programs can be taken from the parent and from netfilter. The next
// ADD loads them again.
func TestGuardUnload(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	conf := e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true})
	one := e2etest.Attach(t, b.H1, "one", conf)
	pins := pinsOf(t, b.H1)
	unload := func() (left int) {
		e2etest.WantOK(t, "Unload", b.H1.Do(func() error {
			parent, err := net.InterfaceByName("eth1")
			if err != nil {
				return err
			}
			err = guard.Unload(t.Context(), b.H1.RunDir)
			for name, egress := range map[string]bool{"from_network": false, "from_host": true} {
				if id, _ := link.AttachedProgram(parent.Index, egress, name); id != 0 {
					left++
				}
			}
			return err
		}))
		for _, side := range []string{"ingress", "egress"} { // before Linux 6.6
			left += strings.Count(e2etest.Exec(t, b.H1.Namespace, "tc", "filter", "show", "dev", "eth1", side), "direct-action")
		}
		if _, err := os.Stat(pins); err == nil {
			left++
		}
		return left
	}
	if left := unload(); left != 3 {
		t.Errorf("beside a container, %d are left of the two programs of the parent and the pins", left)
	}
	one.Del()
	if left := unload(); left != 0 {
		t.Errorf("%d are left of the two programs of the parent and the pins", left)
	}
	e2etest.PingBoth(t, e2etest.Attach(t, b.H1, "two", conf).Station, e2etest.HostStation(t, b.H2))
}

// TestGuardOtherVersion: only plugins replace the programs of another version, also for a DEL.
func TestGuardOtherVersion(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	one := e2etest.Attach(t, b.H1, "one", e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true}))
	pins := func() string {
		all, err := filepath.Glob(filepath.Join(pinsOf(t, b.H1), "version-*"))
		e2etest.WantOK(t, "pins", err)
		return strings.Join(all, " ")
	}
	own, other := pins(), filepath.Join(pinsOf(t, b.H1), "version-other")
	e2etest.WantOK(t, "rename", os.Rename(own, other))
	_, err := b.H1.Exec(t.Context(), filepath.Join(e2etest.Ours, "underlayctl"), "guard", "show", one.Runtime.ContainerID)
	e2etest.WantErrorText(t, "guard show", err, "the eBPF programs are of another version")
	if got := pins(); got != other {
		t.Errorf("after guard show, the pins are %s", got)
	}
	one.Del()
	if got := pins(); got != own {
		t.Errorf("after DEL, the pins are %s", got)
	}
}

// pinsOf returns the directory of the host's eBPF programs.
func pinsOf(t *testing.T, h *lab.Host) string {
	t.Helper()
	sum := fnv.New32a()
	sum.Write([]byte(h.RunDir))
	dir := fmt.Sprintf("/sys/fs/bpf/underlay-%08x", sum.Sum32())
	if _, err := os.Stat(dir); err != nil {
		t.Fatal(err)
	}
	return dir
}

// TestBandwidth: the rates of a container are those that the runtime asks for, in both directions. Guard drops nothing that the queue of the
// container lets through.
func TestBandwidth(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	const burst = math.MaxUint32 // as containerd sets it
	guarded := e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true})
	for _, tt := range []struct {
		name, conf string
		rate       int
	}{{"macvlan", guarded, 100_000_000}, {"slow", guarded, 2_000_000}, {"hostgw", e2etest.HostgwConf(t, b.H1, nil), 100_000_000}} {
		a := &e2etest.Attachment{T: t, CNI: b.H1.CNI(e2etest.Ours), Conf: strings.Replace(tt.conf, "{", `{"capabilities": {"bandwidth": true},`, 1)}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, b.H1, tt.name)
		a.Runtime.CapabilityArgs = map[string]any{"bandwidth": map[string]int{"ingressRate": tt.rate, "ingressBurst": burst, "egressRate": tt.rate, "egressBurst": burst}}
		a.Add()
		for direction, ends := range map[string][2]*lab.Namespace{"egress": {a.Namespace, b.H1.Namespace}, "ingress": {b.H1.Namespace, a.Namespace}} {
			to := e2etest.HostStation(t, b.H1).Addrs[0]
			if direction == "ingress" {
				to = a.Addrs[0]
			}
			e2etest.Eventually(t, fmt.Sprintf("%s, %s: %d Mbit/s", tt.name, direction, tt.rate/1e6), func() bool { // a busy machine pauses the measurement
				got := throughput(t, ends[0], ends[1], to)
				t.Logf("%s, %s: %.1f Mbit/s", tt.name, direction, float64(got)/1e6)
				return got >= tt.rate*80/100 && got <= tt.rate*102/100
			})
		}
		if tt.conf == guarded {
			out := e2etest.Exec(t, b.H1.Namespace, filepath.Join(e2etest.Ours, "underlayctl"), "--output", "json", "guard", "show", a.Runtime.ContainerID)
			if strings.Contains(out, `"rate"`) {
				t.Errorf("%s: guard drops packets: %s", tt.name, out)
			}
		}
	}
}

// throughput returns the bits per second of a TCP connection.
func throughput(t *testing.T, from, to *lab.Namespace, addr netip.Addr) int {
	t.Helper()
	const duration = 2 * time.Second
	var l net.Listener
	e2etest.WantOK(t, "listen", to.Do(func() (err error) {
		l, err = net.Listen("tcp", netip.AddrPortFrom(addr, 0).String())
		return err
	}))
	defer l.Close()
	received := make(chan int)
	go func() {
		c, err := l.Accept()
		if err != nil {
			received <- 0
			return
		}
		defer c.Close()
		buf, total, began := make([]byte, 1<<20), 0, time.Time{}
		for {
			n, err := c.Read(buf)
			switch {
			case began.IsZero():
				began = time.Now().Add(duration / 4) // without the burst at the beginning
			case time.Now().After(began):
				total += n
			}
			if err != nil {
				received <- int(float64(total*8) / time.Since(began).Seconds())
				return
			}
		}
	}()
	var c net.Conn
	e2etest.WantOK(t, "connect", from.Do(func() (err error) {
		c, err = net.DialTimeout("tcp", l.Addr().String(), e2etest.Soon)
		return err
	}))
	if c == nil {
		return 0
	}
	buf := make([]byte, 1<<16)
	for until := time.Now().Add(duration); time.Now().Before(until); {
		if _, err := c.Write(buf); err != nil {
			t.Error(err)
			break
		}
	}
	c.Close()
	return <-received
}

// TestHostLinks: a container with CAP_NET_ADMIN in the user namespace of the host sees the links of the host, by the number that its
// namespace has for that of the host. The agent prevents it, if the kernel loads LSM programs.
func TestHostLinks(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	a := e2etest.Attach(t, b.H1, "c1", e2etest.Conf(t, b.H1, nil))
	var answer []byte
	e2etest.WantOK(t, "ask for the links of namespace 0", a.Do(func() error {
		fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_ROUTE)
		if err != nil {
			return err
		}
		defer unix.Close(fd)
		request := make([]byte, unix.SizeofNlMsghdr+unix.SizeofIfInfomsg+8)
		binary.NativeEndian.PutUint32(request, uint32(len(request)))
		binary.NativeEndian.PutUint16(request[4:], unix.RTM_GETLINK)
		binary.NativeEndian.PutUint16(request[6:], unix.NLM_F_REQUEST|unix.NLM_F_DUMP)
		attribute := request[unix.SizeofNlMsghdr+unix.SizeofIfInfomsg:]
		binary.NativeEndian.PutUint16(attribute, 8)
		binary.NativeEndian.PutUint16(attribute[2:], unix.IFLA_TARGET_NETNSID)
		if err := unix.Sendto(fd, request, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
			return err
		}
		answer = make([]byte, 1<<16)
		n, _, err := unix.Recvfrom(fd, answer, 0)
		answer = answer[:max(n, 0)]
		return err
	}))
	if !strings.Contains(string(answer), lab.Parent) {
		t.Errorf("the container does not see %s of the host; correct SECURITY.md", lab.Parent)
	}
}

// TestIpvlanModeChange: a container can change the mode of all ipvlans on its parent.
func TestIpvlanModeChange(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	b := e2etest.NewLAN(t)
	conf := e2etest.Conf(t, b.H1, e2etest.Keys{"type": "ipvlan"})
	one, two := e2etest.Attach(t, b.H1, "one", conf), e2etest.Attach(t, b.H1, "two", conf)
	e2etest.Exec(t, one.Namespace, "ip", "link", "set", "eth0", "type", "ipvlan", "mode", "l3")
	if out := e2etest.Exec(t, two.Namespace, "ip", "-d", "link", "show", "eth0"); !strings.Contains(out, "mode l3") {
		t.Errorf("the mode of another container is unchanged; correct SECURITY.md:\n%s", out)
	}
}
