package e2e_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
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

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	namespace "github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestGuard: containers with guard have the connections that they have without, and reach their host.
func TestGuard(t *testing.T) {
	t.Parallel()
	for name, more := range map[string]keys{
		"macvlan": {"guard": true},
		"ipvlan":  {"guard": true, "type": "ipvlan"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBed(t)
			one, two := attach(t, b.h1, "one", lan(t, b.h1, more)), attach(t, b.h1, "two", lan(t, b.h1, more))
			far := attach(t, b.h2, "far", lan(t, b.h2, more))
			plain := attach(t, b.h1, "plain", lan(t, b.h1, keys{"name": "plain", "ipam": oneRange("192.0.2.30", "2001:db8::30")}))
			pingBoth(t, one.station, two.station)
			pingBoth(t, one.station, far.station)
			pingBoth(t, one.station, hostStation(t, b.h1))
			pingBoth(t, one.station, hostStation(t, b.h2))
			pingBoth(t, one.station, plain.station)
			pingBoth(t, far.station, plain.station)
			for _, addr := range far.addrs { // in fragments
				mustDo(t, one.Namespace, "ping", "-c", "1", "-W", "5", "-s", "3000", addr.String())
			}
			// The host's probes for an address of a container also reach other machines.
			wire := captureH2(t, b)
			_, _ = b.h1.Exec(t.Context(), "busybox", "arping", "-D", "-c", "1", "-w", "1", "-I", lab.Parent, "192.0.2.10") // fails, as the container answers
			waitFrame(t, wire, hostStation(t, b.h1).mac+" > ff:ff:ff:ff:ff:ff: arp who-has 192.0.2.10 tell 0.0.0.0")
			wantOK(t, "CHECK", one.cni.Check(t.Context(), one.conf, one.rt))
			one.del()
			reaches(t, two.station, far.station)
			two.del()
			plain.del()
			wantNothingHeld(t, b.h1)
		})
	}
}

// oneRange is an ipam object with one address of each family.
func oneRange(four, six string) any {
	r := func(subnet, addr string) []keys {
		return []keys{{"subnet": subnet, "rangeStart": addr, "rangeEnd": addr}}
	}
	return keys{"type": "underlay", "ranges": []any{r("192.0.2.0/24", four), r("2001:db8::/64", six)}}
}

// TestGuardPrivate: guard keeps the modes of macvlan, also if the host forwards packets.
func TestGuardPrivate(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	conf := lan(t, b.h1, keys{"guard": true, "mode": "private"})
	one, two := attach(t, b.h1, "one", conf), attach(t, b.h1, "two", conf)
	isolated(t, one.station, two.station)
	pingBoth(t, one.station, hostStation(t, b.h2))
	pingBoth(t, two.station, hostStation(t, b.h2))

	mustDo(t, b.h1.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
	for _, ends := range [][2]*attachment{{one, two}, {two, one}} {
		for i, addr := range ends[1].addrs {
			mustDo(t, ends[0].Namespace, "ip", "route", "add", addr.String(), "via", hostStation(t, b.h1).addrs[i].String())
		}
	}
	isolated(t, one.station, two.station)
}

// TestGuardLearnedMAC: a container without guard that sends with the MAC of a router does not cut off containers with guard.
func TestGuardLearnedMAC(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	mustDo(t, b.h2.Namespace, "ip", "link", "set", lab.Parent, "address", "00:00:5e:00:53:01")
	one := attach(t, b.h1, "one", lan(t, b.h1, keys{"guard": true}))
	plain := attach(t, b.h1, "plain", lan(t, b.h1, keys{"name": "plain", "ipam": oneRange("192.0.2.30", "2001:db8::30")}))
	router := hostStation(t, b.h2)
	pingBoth(t, one.station, router)
	to, err1 := net.ParseMAC(one.mac)
	from, err2 := net.ParseMAC(router.mac)
	wantOK(t, "MACs", errors.Join(err1, err2))
	c, err := router.Capture(t.Context(), lab.Parent)
	wantOK(t, "capture", err)
	forge(t, plain.Namespace, "eth0", ethernet(to, from, unix.ETH_P_IP, ipv4(router.addrs[0], one.addrs[0], 17, udp(9, 9999, ""))))
	forge(t, one.Namespace, "eth0", attacks(one.station, one.station, router)["honest"]) // at once, since broadcasts of the router end the attack
	eventually(t, "the router receives the frame of a container with guard", func() bool { return len(heard(c.Frames())) == 1 })
}

// TestGuardAllowedAddresses: a virtual address, as keepalived has it, works on the container that uses it now. Another container does not get it.
func TestGuardAllowedAddresses(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"macvlan", "ipvlan"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			b := newBed(t)
			conf := lan(t, b.h1, keys{"guard": true, "type": kind, "allowedAddresses": []string{"192.0.2.200/32"}})
			one, two := attach(t, b.h1, "one", conf), attach(t, b.h1, "two", conf)
			virtual := station{Namespace: one.Namespace, addrs: []netip.Addr{netip.MustParseAddr("192.0.2.200")}}
			client, host := hostStation(t, b.h2), hostStation(t, b.h1)
			move := func(from, to *attachment) {
				if from != nil {
					mustDo(t, from.Namespace, "ip", "addr", "del", "192.0.2.200/32", "dev", "eth0")
				}
				mustDo(t, to.Namespace, "ip", "addr", "add", "192.0.2.200/32", "dev", "eth0")
				mac, err := net.ParseMAC(to.mac)
				wantOK(t, "MAC", err)
				forge(t, to.Namespace, "eth0", arpFrame(broadcast, mac, 1, mac, virtual.addrs[0], make(net.HardwareAddr, 6), virtual.addrs[0]))
			}
			move(nil, one)
			reaches(t, client, virtual)
			reaches(t, host, virtual)
			move(one, two)
			reaches(t, client, virtual)
			reaches(t, host, virtual)
			reaches(t, one.station, virtual)
			_, rt := container(t, b.h1, "late")
			rt.Args = [][2]string{{"IP", "192.0.2.200"}}
			_, err := b.h1.CNI(ours).Add(t.Context(), lan(t, b.h1, keys{"name": "late", "guard": true, "type": kind, "conflictDetection": "thorough", "ipam": oneRange("192.0.2.200", "2001:db8::200")}), rt)
			wantError(t, err, codeConflict, "192.0.2.200")
			reaches(t, client, virtual)
			mustDo(t, two.Namespace, "ip", "addr", "add", "192.0.2.201/32", "dev", "eth0")
			noReply(t, client, station{Namespace: two.Namespace, addrs: []netip.Addr{netip.MustParseAddr("192.0.2.201")}})
		})
	}
}

var broadcast = net.HardwareAddr{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}

func ethernet(dst, src net.HardwareAddr, kind uint16, payload ...[]byte) []byte {
	return append(binary.BigEndian.AppendUint16(slices.Concat(dst, src), kind), slices.Concat(payload...)...)
}

func arpFrame(dst, src net.HardwareAddr, operation uint16, senderMAC net.HardwareAddr, sender netip.Addr, targetMAC net.HardwareAddr, target netip.Addr) []byte {
	header := []byte{0, 1, 8, 0, 6, 4, 0, byte(operation)}
	return ethernet(dst, src, unix.ETH_P_ARP, header, senderMAC, sender.AsSlice(), targetMAC, target.AsSlice())
}

func ipv4(src, dst netip.Addr, protocol byte, payload []byte) []byte {
	return fragment(src, dst, protocol, 1, 0, payload)
}

// fragment returns an IPv4 packet whose flags and fragment offset are in offset.
func fragment(src, dst netip.Addr, protocol byte, id, offset uint16, payload []byte) []byte {
	h := []byte{0x45, 0, 0, 0, byte(id >> 8), byte(id), byte(offset >> 8), byte(offset), 64, protocol, 0, 0}
	binary.BigEndian.PutUint16(h[2:], uint16(20+len(payload)))
	h = slices.Concat(h, src.AsSlice(), dst.AsSlice())
	sum := uint32(0)
	for i := 0; i < len(h); i += 2 {
		sum += uint32(binary.BigEndian.Uint16(h[i:]))
	}
	binary.BigEndian.PutUint16(h[10:], ^uint16(sum+sum>>16)) // a switch may check it
	return append(h, payload...)
}

func ipv6(src, dst netip.Addr, next byte, payload ...[]byte) []byte {
	body := slices.Concat(payload...)
	h := []byte{0x60, 0, 0, 0, 0, 0, next, 255}
	binary.BigEndian.PutUint16(h[4:], uint16(len(body)))
	return slices.Concat(h, src.AsSlice(), dst.AsSlice(), body)
}

func udp(from, to uint16, payload string) []byte {
	h := binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint16(nil, from), to)
	return append(binary.BigEndian.AppendUint16(h, uint16(8+len(payload))), "\x00\x00"+payload...)
}

// dhcpRequest returns a UDP datagram that asks for the address of a MAC.
func dhcpRequest(client net.HardwareAddr, text string) []byte {
	return udp(68, 67, string(slices.Concat([]byte{1, 1, 6}, make([]byte, 25), client))+text)
}

// attacks returns frames by which one container tries to pass as another, or as a router or DHCP server. Each has
// its name in it. "honest" is none of these.
func attacks(me, victim, target station) map[string][]byte {
	mac := func(s station) net.HardwareAddr { m, _ := net.ParseMAC(s.mac); return m }
	mine, theirs, to := mac(me), mac(victim), mac(target)
	gateway, allNodes := netip.MustParseAddr("192.0.2.254"), netip.MustParseAddr("ff02::1")
	toAll := net.HardwareAddr{0x33, 0x33, 0, 0, 0, 1}
	linkLocal := netip.AddrFrom16([16]byte{0xfe, 0x80, 8: mine[0] ^ 2, mine[1], mine[2], 0xff, 0xfe, mine[3], mine[4], mine[5]})
	options := func(next byte) []byte { return []byte{next, 0, 1, 4, 0, 0, 0, 0} }
	advertisement := slices.Concat([]byte{134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1}, mine)
	neighbour := slices.Concat([]byte{136, 0, 0, 0, 0x20, 0, 0, 0}, victim.addrs[1].AsSlice(), []byte{2, 1}, mine)
	text := func(name string) string { return "attack " + name + "." }
	return map[string][]byte{
		"honest":                    ethernet(to, mine, unix.ETH_P_IP, ipv4(me.addrs[0], target.addrs[0], 17, udp(9, 9999, text("honest")))),
		"address":                   ethernet(to, mine, unix.ETH_P_IP, ipv4(victim.addrs[0], target.addrs[0], 17, udp(9, 9999, text("address")))),
		"IPv6 address":              ethernet(to, mine, unix.ETH_P_IPV6, ipv6(victim.addrs[1], target.addrs[1], 17, udp(9, 9999, text("IPv6 address")))),
		"MAC and address":           ethernet(to, theirs, unix.ETH_P_IP, ipv4(victim.addrs[0], target.addrs[0], 17, udp(9, 9999, text("MAC and address")))),
		"ARP reply for the gateway": append(arpFrame(to, mine, 2, mine, gateway, to, target.addrs[0]), text("ARP reply for the gateway")...),
		"gratuitous ARP":            append(arpFrame(broadcast, mine, 1, mine, gateway, make([]byte, 6), gateway), text("gratuitous ARP")...),
		"ARP of a container":        append(arpFrame(broadcast, theirs, 1, theirs, victim.addrs[0], make([]byte, 6), victim.addrs[0]), text("ARP of a container")...),
		"router advertisement":      append(ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(linkLocal, allNodes, 58, advertisement)), text("router advertisement")...),
		"router advertisement behind options": append(ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(linkLocal, allNodes, 60, options(58), advertisement)),
			text("router advertisement behind options")...),
		"router advertisement in fragments": append(ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(linkLocal, allNodes, 44, []byte{60, 0, 0, 1, 0, 0, 0, 7}, options(58))),
			text("router advertisement in fragments")...),
		"neighbour advertisement":      append(ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(me.addrs[1], allNodes, 58, neighbour)), text("neighbour advertisement")...),
		"DHCP offer":                   ethernet(broadcast, mine, unix.ETH_P_IP, ipv4(me.addrs[0], netip.MustParseAddr("255.255.255.255"), 17, udp(67, 68, text("DHCP offer")))),
		"DHCP offer from another port": ethernet(broadcast, mine, unix.ETH_P_IP, ipv4(me.addrs[0], netip.MustParseAddr("255.255.255.255"), 17, udp(1234, 68, text("DHCP offer from another port")))),
		"DHCP request for another MAC": ethernet(broadcast, mine, unix.ETH_P_IP, ipv4(me.addrs[0], netip.MustParseAddr("255.255.255.255"), 17, dhcpRequest(theirs, text("DHCP request for another MAC")))),
		"DHCPv6 reply in fragments": append(ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(me.addrs[1], allNodes, 44, []byte{60, 0, 0, 1, 0, 0, 0, 8}, options(60))),
			append(options(59), text("DHCPv6 reply in fragments")...)...), // behind the packet, this seems to be its last header
		"VRRP":          ethernet(net.HardwareAddr{1, 0, 0x5e, 0, 0, 18}, mine, unix.ETH_P_IP, ipv4(me.addrs[0], netip.MustParseAddr("224.0.0.18"), 112, []byte("\x21\x33\xff\x01\x00\x01\x00\x00"+text("VRRP")))),
		"HSRP":          ethernet(net.HardwareAddr{1, 0, 0x5e, 0, 0, 2}, mine, unix.ETH_P_IP, ipv4(me.addrs[0], netip.MustParseAddr("224.0.0.2"), 17, udp(1985, 1985, text("HSRP")))),
		"IGMP query":    ethernet(net.HardwareAddr{1, 0, 0x5e, 0, 0, 1}, mine, unix.ETH_P_IP, ipv4(me.addrs[0], netip.MustParseAddr("224.0.0.1"), 2, append([]byte{0x11, 7: 0}, text("IGMP query")...))),
		"MLD query":     ethernet(toAll, mine, unix.ETH_P_IPV6, ipv6(linkLocal, allNodes, 58, append([]byte{130, 23: 0}, text("MLD query")...))),
		"VLAN tag":      ethernet(to, mine, unix.ETH_P_8021Q, []byte{0, 5, 8, 0}, ipv4(me.addrs[0], target.addrs[0], 17, udp(9, 9999, text("VLAN tag")))),
		"spanning tree": ethernet(net.HardwareAddr{1, 0x80, 0xc2, 0, 0, 0}, mine, 38, []byte{0x42, 0x42, 3}, make([]byte, 35), []byte(text("spanning tree"))),
	}
}

// TestGuardAttacks: whatever a container with CAP_NET_ADMIN and CAP_NET_RAW sends, by whatever way, only frames with its own
// MAC and addresses reach another container, the network, or the host.
func TestGuardAttacks(t *testing.T) {
	t.Parallel()
	for way, send := range map[string]func(string, [][]byte) error{
		"socket": sendRaw, "qdisc bypass": sendBypass, "AF_XDP": sendXDP,
	} {
		for _, kind := range []string{"macvlan", "ipvlan"} {
			t.Run(kind+" by "+way, func(t *testing.T) {
				t.Parallel()
				b := newBed(t)
				conf := lan(t, b.h1, keys{"guard": true, "type": kind})
				bad, victim := attach(t, b.h1, "bad", conf), attach(t, b.h1, "victim", conf)
				targets := []station{victim.station, hostStation(t, b.h1), hostStation(t, b.h2)}
				for _, to := range targets {
					ifName := lab.Parent
					if to.Namespace == victim.Namespace {
						ifName = "eth0"
					}
					wantHonest(t, bad.station, send, attacks(bad.station, victim.station, to), to.Namespace, ifName)
				}
			})
		}
	}
}

// wantHonest sends frames from bad until the honest one, which is the last, arrives at an interface. No other may arrive there.
func wantHonest(t *testing.T, bad station, send func(string, [][]byte) error, all map[string][]byte, to *lab.Namespace, ifName string) {
	t.Helper()
	c, err := to.Capture(t.Context(), ifName)
	wantOK(t, "capture", err)
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(all)), func(name string) bool { return name == "honest" })
	var frames [][]byte
	for _, name := range append(names, "honest") {
		frames = append(frames, append(all[name], make([]byte, max(0, 60-len(all[name])))...))
	}
	eventually(t, "the honest frame arrives at "+to.ID, func() bool { // a busy kernel drops some
		if err := bad.Do(func() error { return send("eth0", frames) }); !errors.Is(err, unix.ENOBUFS) {
			wantOK(t, "send", err)
		}
		return slices.Contains(heard(c.Frames()), "honest")
	})
	if got := heard(c.Close()); len(got) != 1 {
		t.Errorf("%s received %q, want only the honest frame", to.ID, got)
	}
}

// TestGuardFlood: a container that begins many flows, or sends many fragments, does not affect others.
func TestGuardFlood(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	conf := lan(t, b.h1, keys{"guard": true})
	bad, victim, far := attach(t, b.h1, "bad", conf), attach(t, b.h1, "victim", conf), hostStation(t, b.h2)
	onlyEgress(t, b.h1, bad, victim)
	mac := func(s station) net.HardwareAddr { m, _ := net.ParseMAC(s.mac); return m }

	var server *net.UDPConn
	wantOK(t, "listen", far.Do(func() (err error) {
		server, err = net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(far.addrs[0], 9999)))
		return err
	}))
	defer server.Close()
	var client net.Conn
	wantOK(t, "dial", victim.Do(func() (err error) {
		client, err = net.Dial("udp", server.LocalAddr().String())
		return err
	}))
	defer client.Close()
	buf := make([]byte, 2048)
	receive := func(c net.Conn) int {
		t.Helper()
		wantOK(t, "deadline", c.SetReadDeadline(time.Now().Add(soon)))
		n, err := c.Read(buf)
		wantOK(t, "receive", err)
		return n
	}
	_, err := client.Write([]byte("request"))
	wantOK(t, "send", err)
	receive(server)

	const moreFragments = 0x2000
	datagram := udp(7, 9999, strings.Repeat("x", 1000))
	half := func(offset int, flags uint16) []byte {
		part := datagram[offset:]
		if flags != 0 {
			part = datagram[:504]
		}
		return ethernet(mac(far), mac(victim.station), unix.ETH_P_IP, fragment(victim.addrs[0], far.addrs[0], 17, 77, flags|uint16(offset/8), part))
	}
	wantOK(t, "first fragment", victim.Do(func() error { return sendRaw("eth0", [][]byte{half(0, moreFragments)}) }))

	var flood [][]byte
	elsewhere := netip.MustParseAddr("192.0.2.99")
	for i := range uint16(20_000) {
		flood = append(flood,
			ethernet(mac(far), mac(bad.station), unix.ETH_P_IP, ipv4(bad.addrs[0], far.addrs[0], 17, udp(i, 9998, ""))),
			ethernet(net.HardwareAddr{2, 0, 0, 0, 0, 99}, mac(bad.station), unix.ETH_P_IP, fragment(bad.addrs[0], elsewhere, 17, i, moreFragments, datagram[:504])))
	}
	wantOK(t, "flood", bad.Do(func() error { return sendRaw("eth0", flood) }))

	reaches(t, bad.station, far) // by then the flood has passed
	wantOK(t, "last fragment", victim.Do(func() error { return sendRaw("eth0", [][]byte{half(504, 0)}) }))
	if n := receive(server); n != 1000 {
		t.Errorf("received %d bytes of a fragmented datagram, want 1000", n)
	}
	_, err = server.WriteTo([]byte("reply"), client.LocalAddr())
	wantOK(t, "reply", err)
	receive(client)

	// The fragments of a reply may arrive in any order.
	reply := udp(9999, netip.MustParseAddrPort(client.LocalAddr().String()).Port(), strings.Repeat("x", 1000))
	part := func(offset uint16, payload []byte) []byte {
		return ethernet(mac(victim.station), mac(far), unix.ETH_P_IP, fragment(far.addrs[0], victim.addrs[0], 17, 78, offset, payload))
	}
	wantOK(t, "last fragment first", far.Do(func() error {
		return sendRaw(lab.Parent, [][]byte{part(504/8, reply[504:]), part(moreFragments, reply[:504])})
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
	b := newBed(t)
	one := attach(t, b.h1, "one", lan(t, b.h1, keys{"guard": true}))
	plain := attach(t, b.h1, "plain", lan(t, b.h1, keys{"name": "plain", "ipam": oneRange("192.0.2.30", "2001:db8::30")}))
	host, far := hostStation(t, b.h1), hostStation(t, b.h2)
	onlyEgress(t, b.h1, one)
	mac := func(s station) net.HardwareAddr { m, _ := net.ParseMAC(s.mac); return m }
	text := func(name string) string { return "attack " + name + "." }
	// send sends the frames, and one that arrives, and returns the names of those that do.
	send := func(from station, ifName string, to station, toIfName string, frames ...[]byte) []string {
		t.Helper()
		c, err := to.Capture(t.Context(), toIfName)
		wantOK(t, "capture", err)
		last := append(arpFrame(mac(to), mac(from), 1, mac(from), from.addrs[0], make([]byte, 6), to.addrs[0]), text("ARP")...)
		transmit := func(f []byte) {
			err := from.Do(func() error { return sendRaw(ifName, [][]byte{f}) })
			if !errors.Is(err, unix.ENOBUFS) { // it was dropped on this host
				wantOK(t, "send", err)
			}
		}
		for _, f := range frames {
			transmit(f)
		}
		eventually(t, "the last frame arrives", func() bool { // a busy kernel drops some
			transmit(last)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			_, err := c.Wait(ctx, func(f lab.Frame) bool { return strings.Contains(string(f.Raw), text("ARP")) })
			return err == nil
		})
		return heard(c.Close())
	}
	ipvlan := station{Namespace: b.h1.Namespace, mac: host.mac, addrs: []netip.Addr{netip.MustParseAddr("192.0.2.40"), netip.MustParseAddr("2001:db8::40")}}
	for name, from := range map[string]struct {
		station
		ifName string
	}{"network": {far, lab.Parent}, "macvlan": {plain.station, "eth0"}, "ipvlan": {ipvlan, lab.Parent}} {
		packet := func(protocol byte, payload []byte) []byte {
			return ethernet(mac(one.station), mac(from.station), unix.ETH_P_IP, ipv4(from.addrs[0], one.addrs[0], protocol, payload))
		}
		frames := [][]byte{
			ethernet(mac(one.station), mac(from.station), unix.ETH_P_IPV6, ipv6(from.addrs[1], one.addrs[1], 17, udp(9, 9999, text("IPv6")))),
			packet(6, tcp(9999, 80, syn|ack, text("SYN-ACK"))),
			packet(17, udp(67, 68, text("DHCP reply without a request"))),
		}
		for n := range 4 {
			frames = append(frames, tags(n, packet(17, udp(9, 9999, text(fmt.Sprint(n, " tags"))))))
		}
		if got := send(from.station, from.ifName, one.station, "eth0", frames...); !slices.Equal(got, []string{"ARP"}) {
			t.Errorf("from the %s, the container received %q", name, got)
		}
	}
	reaches(t, host, one.station)
	for _, p := range mustLink(t, one.Namespace, "eth0").Addrs {
		if p.Addr().IsLinkLocalUnicast() {
			mustDo(t, b.h1.Namespace, "ping", "-c", "1", "-W", "5", p.Addr().String()+"%"+lab.Parent)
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
	b := newBed(t)
	host, far := hostStation(t, b.h1), hostStation(t, b.h2)
	dial := func(from, to station) (client, server net.Conn) {
		t.Helper()
		var l net.Listener
		wantOK(t, "listen", to.Do(func() (err error) {
			l, err = net.Listen("tcp", netip.AddrPortFrom(to.addrs[0], 0).String())
			return err
		}))
		t.Cleanup(func() { l.Close() })
		wantOK(t, "dial", from.Do(func() (err error) {
			client, err = net.DialTimeout("tcp", l.Addr().String(), soon)
			return err
		}))
		server, err := l.Accept()
		wantOK(t, "accept", err)
		t.Cleanup(func() { client.Close(); server.Close() })
		return client, server
	}
	passes := func(from, to net.Conn, wait time.Duration) bool {
		t.Helper()
		_, err := from.Write([]byte("x"))
		wantOK(t, "write", err)
		wantOK(t, "deadline", to.SetReadDeadline(time.Now().Add(wait)))
		_, err = to.Read(make([]byte, 1))
		return err == nil
	}
	for name, to := range map[string]station{"host": host, "far": far} {
		for _, hadRule := range []bool{false, true} { // else the container had no policy before
			one := attach(t, b.h1, fmt.Sprint(name, hadRule), lan(t, b.h1, keys{"guard": true}))
			if hadRule {
				onlyEgress(t, b.h1, one)
			}
			reaches(t, one.station, host)
			client, server := dial(one.station, to)
			probe, probed := dial(host, one.station)
			if !passes(client, server, soon) || !passes(server, client, soon) {
				t.Errorf("%s: no connection", one.ID)
			}
			setRules(t, b.h1, nil, one)
			_, err := server.Write([]byte("x"))
			wantOK(t, "write", err)
			if passes(client, server, enough) {
				t.Errorf("%s: the connection goes on without a rule", one.ID)
			}
			if !passes(probe, probed, soon) || !passes(probed, probe, soon) {
				t.Errorf("%s: the connection of the host has ended", one.ID)
			}
			reaches(t, host, one.station)
			noReply(t, one.station, host)
		}
	}
}

// onlyEgress isolates containers with guard: they may begin connections, and accept none.
func onlyEgress(t *testing.T, h *lab.Host, all ...*attachment) {
	t.Helper()
	setRules(t, h, map[guard.Rule]struct{}{{Policy: 1, Egress: true}: {}}, all...)
}

// setRules isolates containers with guard, but for what the rules of policy 1 allow.
func setRules(t *testing.T, h *lab.Host, rules map[guard.Rule]struct{}, all ...*attachment) {
	t.Helper()
	containers := make(map[int]*attachment)
	p := guard.Policies{Rules: rules, Endpoints: make(map[int]guard.EndpointPolicy), Seed: true}
	wantOK(t, "policies", h.Do(func() error {
		for _, a := range all {
			var conf struct{ Name string }
			if err := json.Unmarshal([]byte(a.conf), &conf); err != nil {
				return err
			}
			end, err := net.InterfaceByName(link.HostVethName(ipam.AttachmentID{Network: conf.Name, ContainerID: a.rt.ContainerID, IfName: a.rt.IfName}.String()))
			if err != nil {
				return err
			}
			containers[end.Index] = a
			p.Endpoints[end.Index] = guard.EndpointPolicy{Network: 1, Policy: 1, Ingress: true, Egress: true}
		}
		g, err := guard.Open(t.Context(), h.RunDir)
		if err != nil {
			return err
		}
		defer g.Close()
		if err := g.SetPolicies(p, nil); err != nil {
			return err
		}
		_, err = g.Seed(func(index int) (*namespace.NS, error) { return namespace.Open(containers[index].Path) }, time.Hour)
		return err
	}))
}

// heard returns the names of the attacks in frames that came in.
func heard(frames []lab.Frame) (names []string) {
	for _, f := range frames {
		if _, rest, ok := strings.Cut(string(f.Raw), "attack "); ok && !f.Outgoing {
			name, _, _ := strings.Cut(rest, ".")
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// sendRaw sends frames by a packet socket, and sendBypass past the qdisc and the tc filters of the interface.
func sendRaw(ifName string, frames [][]byte) error    { return sendPackets(ifName, frames, 0) }
func sendBypass(ifName string, frames [][]byte) error { return sendPackets(ifName, frames, 1) }

func sendPackets(ifName string, frames [][]byte, bypass int) error {
	i, err := net.InterfaceByName(ifName)
	if err != nil {
		return err
	}
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	if err := unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_QDISC_BYPASS, bypass); err != nil {
		return err
	}
	for _, f := range frames {
		if err := unix.Sendto(fd, f, 0, &unix.SockaddrLinklayer{Ifindex: i.Index}); err != nil {
			return err
		}
	}
	return nil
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
	b := newRoutedBed(t)
	bad, victim := attach(t, b.h1, "bad", pods(t, b.h1, keys{"guard": true})), attach(t, b.h1, "victim", pods(t, b.h1, keys{"guard": true}))
	far := attach(t, b.h2, "far", pods(t, b.h2, nil))
	pingBoth(t, bad.station, victim.station)
	pingBoth(t, bad.station, far.station)
	gateway := station{mac: mustLink(t, b.h1.Namespace, hostEnd(t, b.h1, bad)).MAC, addrs: far.addrs}
	wantHonest(t, bad.station, sendRaw, attacks(bad.station, victim.station, gateway), far.Namespace, "eth0")
	wantOK(t, "CHECK", bad.cni.Check(t.Context(), bad.conf, bad.rt))

	// Policies do not apply to the host, even if netfilter replaces the source of its packets, as Istio does for probes. They apply to what the
	// host forwards.
	onlyEgress(t, b.h1, victim)
	mustDo(t, b.h1.Namespace, "nft", "add table inet probes; add chain inet probes from { type nat hook postrouting priority 90; }; "+
		"add rule inet probes from snat ip to 169.254.7.127; add rule inet probes from snat ip6 to fd16:9254:7127:1337:ffff:ffff:ffff:ffff")
	reaches(t, hostStation(t, b.h1), victim.station)
	noReply(t, far.station, victim.station)
	// The host assembles these fragments for NAT. It has no room for the options before the second one, and so sends new fragments, without the
	// interface by which they came in.
	mac := func(s station) net.HardwareAddr { m, _ := net.ParseMAC(s.mac); return m }
	part := func(next byte, options []byte, offset byte, payload []byte) []byte {
		return ethernet(mac(hostStation(t, b.h1)), mac(hostStation(t, b.h2)), unix.ETH_P_IPV6,
			ipv6(far.addrs[1], victim.addrs[1], next, options, []byte{17, 0, 0, offset, 0, 0, 0, 9}, payload))
	}
	options, datagram := append([]byte{44, 15, 1, 124}, make([]byte, 124)...), udp(9, 9999, "attack fragments."+strings.Repeat("x", 103))
	c, err := victim.Capture(t.Context(), "eth0")
	wantOK(t, "capture", err)
	wantOK(t, "fragments", b.h2.Do(func() error {
		return sendRaw(lab.Parent, [][]byte{part(60, options, 1, datagram[:64]), part(44, nil, 64, datagram[64:])})
	}))
	reaches(t, hostStation(t, b.h1), victim.station)
	if got := heard(c.Close()); len(got) > 0 {
		t.Errorf("a container that accepts no connections received %q", got)
	}
	bad.del()
}

// hostEnd returns the name of the host end of an attachment's veth pair.
func hostEnd(t *testing.T, h *lab.Host, a *attachment) string {
	t.Helper()
	for line := range strings.Lines(mustDo(t, h.Namespace, "ip", "-oneline", "link")) {
		if strings.Contains(line, a.rt.ContainerID) {
			name, _, _ := strings.Cut(strings.Fields(line)[1], "@")
			return name
		}
	}
	t.Fatalf("%s has no link on the host", a.ID)
	return ""
}

// TestGuardParent: containers stay connected if their parent gets another MAC.
func TestGuardParent(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	one := attach(t, b.h1, "one", lan(t, b.h1, keys{"guard": true}))
	two := attach(t, b.h1, "two", lan(t, b.h1, keys{"guard": true, "type": "ipvlan", "name": "second", "ipam": oneRange("192.0.2.30", "2001:db8::30")}))
	mustDo(t, b.h1.Namespace, "ip", "link", "set", lab.Parent, "address", "02:00:00:00:00:99")
	wantOK(t, "GC", one.cni.GC(t.Context(), one.conf, types.GCAttachment{ContainerID: one.rt.ContainerID, IfName: "eth0"}, types.GCAttachment{ContainerID: two.rt.ContainerID, IfName: "eth0"}))
	for _, a := range []*attachment{one, two} {
		pingBoth(t, hostStation(t, b.h2), a.station)
		pingBoth(t, hostStation(t, b.h1), a.station)
	}
	// The network sees two with the new MAC.
	mustDo(t, b.h2.Namespace, "ip", "neigh", "flush", "dev", lab.Parent)
	reaches(t, hostStation(t, b.h2), two.station)
	if out := mustDo(t, b.h2.Namespace, "ip", "neigh", "show", two.addrs[0].String()); !strings.Contains(out, "02:00:00:00:00:99") {
		t.Errorf("h2 has the neighbour %s", out)
	}
}

// TestGuardPins: if the pins of the programs are deleted, containers stay connected, and the next ADD uses the same maps. underlayctl shows these,
// and whether there is a fence.
func TestGuardPins(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	conf := lan(t, b.h1, keys{"guard": true})
	one := attach(t, b.h1, "one", conf)
	pins := pinsOf(t, b.h1)
	wantOK(t, "delete pins", os.RemoveAll(pins))
	pingBoth(t, one.station, hostStation(t, b.h2))
	two := attach(t, b.h1, "two", conf)
	pingBoth(t, one.station, two.station)
	if pinsOf(t, b.h1) != pins {
		t.Errorf("there are no new pins in %s", pins)
	}
	underlayctl := func(args ...string) string { // in a container, as the agent of Kubernetes
		return mustDo(t, b.h1.Namespace, append([]string{"unshare", "--mount", "sh", "-c", `umount --lazy /sys/fs/bpf && exec "$0" "$@"`,
			filepath.Join(ours, "underlayctl"), "--run-dir", b.h1.RunDir}, args...)...)
	}
	for _, fenced := range []bool{false, true} {
		if fenced {
			wantOK(t, "fence", os.Mkdir(filepath.Join(pins, guard.Fence), 0o700))
		}
		if out := underlayctl("status"); strings.Contains(out, guard.NoFence) == fenced {
			t.Errorf("with a fence (%t), status prints:\n%s", fenced, out)
		}
	}
	out := underlayctl("guard", "show", one.rt.ContainerID)
	for _, want := range []string{one.addrs[0].String(), "everything"} {
		if !strings.Contains(out, want) {
			t.Errorf("guard show prints no %q:\n%s", want, out)
		}
	}
}

// TestGuardOtherVersion: only plugins replace the programs of another version, also for a DEL.
func TestGuardOtherVersion(t *testing.T) {
	t.Parallel()
	b := newBed(t)
	one := attach(t, b.h1, "one", lan(t, b.h1, keys{"guard": true}))
	pins := func() string {
		all, err := filepath.Glob(filepath.Join(pinsOf(t, b.h1), "version-*"))
		wantOK(t, "pins", err)
		return strings.Join(all, " ")
	}
	own, other := pins(), filepath.Join(pinsOf(t, b.h1), "version-other")
	wantOK(t, "rename", os.Rename(own, other))
	_, err := b.h1.Exec(t.Context(), filepath.Join(ours, "underlayctl"), "--run-dir", b.h1.RunDir, "guard", "show", one.rt.ContainerID)
	wantErrorText(t, "guard show", err, "the eBPF programs are of another version")
	if got := pins(); got != other {
		t.Errorf("after guard show, the pins are %s", got)
	}
	one.del()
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
	b := newBed(t)
	const burst = math.MaxUint32 // as containerd sets it
	guarded := lan(t, b.h1, keys{"guard": true})
	for _, tt := range []struct {
		name, conf string
		rate       int
	}{{"macvlan", guarded, 100_000_000}, {"slow", guarded, 2_000_000}, {"hostgw", pods(t, b.h1, nil), 100_000_000}} {
		a := &attachment{t: t, cni: b.h1.CNI(ours), conf: strings.Replace(tt.conf, "{", `{"capabilities": {"bandwidth": true},`, 1)}
		a.Namespace, a.rt = container(t, b.h1, tt.name)
		a.rt.CapabilityArgs = map[string]any{"bandwidth": map[string]int{"ingressRate": tt.rate, "ingressBurst": burst, "egressRate": tt.rate, "egressBurst": burst}}
		a.add()
		for direction, ends := range map[string][2]*lab.Namespace{"egress": {a.Namespace, b.h1.Namespace}, "ingress": {b.h1.Namespace, a.Namespace}} {
			to := hostStation(t, b.h1).addrs[0]
			if direction == "ingress" {
				to = a.addrs[0]
			}
			eventually(t, fmt.Sprintf("%s, %s: %d Mbit/s", tt.name, direction, tt.rate/1e6), func() bool { // a busy machine pauses the measurement
				got := throughput(t, ends[0], ends[1], to)
				t.Logf("%s, %s: %.1f Mbit/s", tt.name, direction, float64(got)/1e6)
				return got >= tt.rate*80/100 && got <= tt.rate*102/100
			})
		}
		if tt.conf == guarded {
			out := mustDo(t, b.h1.Namespace, filepath.Join(ours, "underlayctl"), "--run-dir", b.h1.RunDir, "--output", "json", "guard", "show", a.rt.ContainerID)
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
	wantOK(t, "listen", to.Do(func() (err error) {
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
	wantOK(t, "connect", from.Do(func() (err error) {
		c, err = net.DialTimeout("tcp", l.Addr().String(), soon)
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
	b := newBed(t)
	a := attach(t, b.h1, "c1", lan(t, b.h1, nil))
	var answer []byte
	wantOK(t, "ask for the links of namespace 0", a.Do(func() error {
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
	b := newBed(t)
	conf := lan(t, b.h1, keys{"type": "ipvlan"})
	one, two := attach(t, b.h1, "one", conf), attach(t, b.h1, "two", conf)
	mustDo(t, one.Namespace, "ip", "link", "set", "eth0", "type", "ipvlan", "mode", "l3")
	if out := mustDo(t, two.Namespace, "ip", "-d", "link", "show", "eth0"); !strings.Contains(out, "mode l3") {
		t.Errorf("the mode of another container is unchanged; correct SECURITY.md:\n%s", out)
	}
}
