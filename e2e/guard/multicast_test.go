package guard_test

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	netipv4 "golang.org/x/net/ipv4"
	netipv6 "golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// newGroupSocket is a UDP socket of one family, which joins groups and sends to them on the interface of its station.
type groupSocket struct {
	*net.UDPConn
	groupOptions
	link *net.Interface
}

// groupOptions are the socket options that both families have.
type groupOptions interface {
	JoinGroup(*net.Interface, net.Addr) error
	LeaveGroup(*net.Interface, net.Addr) error
	JoinSourceSpecificGroup(link *net.Interface, group, source net.Addr) error
	LeaveSourceSpecificGroup(link *net.Interface, group, source net.Addr) error
	SetMulticastLoopback(bool) error
}

// newGroupSocket returns a socket on a port, in the family of an address. It is closed when the test ends.
func newGroupSocket(t *testing.T, s e2etest.Station, family netip.Addr, port uint16) (g groupSocket) {
	t.Helper()
	s.Must(t, func() (err error) {
		if g.link, err = e2etest.SwitchInterface(); err != nil {
			return err
		}
		network := "udp6"
		if family.Is4() {
			network = "udp4"
		}
		if g.UDPConn, err = net.ListenUDP(network, &net.UDPAddr{Port: int(port)}); err != nil {
			return err
		}
		if g.groupOptions = netipv6.NewPacketConn(g.UDPConn); family.Is4() {
			g.groupOptions = netipv4.NewPacketConn(g.UDPConn)
		}
		raw, err := g.SyscallConn()
		if err != nil {
			return err
		}
		failed := raw.Control(func(fd uintptr) { err = unix.BindToDevice(int(fd), g.link.Name) })
		return errors.Join(failed, err, g.SetMulticastLoopback(false))
	})
	t.Cleanup(func() { g.Close() })
	return g
}

// joinGroup returns a socket that is a member of a group.
func joinGroup(t *testing.T, s e2etest.Station, group netip.AddrPort) groupSocket {
	t.Helper()
	g := newGroupSocket(t, s, group.Addr(), group.Port())
	e2etest.WantOK(t, "join", g.JoinGroup(g.link, net.UDPAddrFromAddrPort(group)))
	return g
}

func (g groupSocket) sendTo(t *testing.T, to netip.AddrPort, text string) {
	t.Helper()
	if _, err := g.WriteToUDPAddrPort([]byte(text), to); err != nil {
		t.Fatal(err)
	}
}

// TestGuardMulticastStream: a stream of video arrives whole at the members of its group, from a container and from the
// network. A container that has not joined gets none of it, and keeps its bandwidth for itself.
func TestGuardMulticastStream(t *testing.T) {
	const packet, batch = 1316, 40 // a batch fits into the buffer of a socket
	underLoad(t, func(t *testing.T, guard bool) {
		b := e2etest.NewLAN(t)
		conf, far := e2etest.Conf(t, b.H1, e2etest.Keys{"guard": guard}), e2etest.HostStation(t, b.H2)
		camera, viewer := e2etest.Attach(t, b.H1, "camera", conf), e2etest.Attach(t, b.H1, "viewer", conf)
		other := &e2etest.Attachment{T: t, CNI: b.H1.CNI(e2etest.Ours), Conf: e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true, "capabilities": e2etest.Keys{"bandwidth": true}})}
		other.Namespace, other.Runtime = e2etest.NewContainer(t, b.H1, "other")
		other.Runtime.CapabilityArgs = map[string]any{"bandwidth": map[string]int{"ingressRate": 2_000_000, "ingressBurst": 1_000_000}}
		if guard { // the filter of plain macvlan is a hash, which lets some other groups pass
			other.Add()
			e2etest.Reaches(t, far, other.Station)
		}

		for family, group := range []netip.AddrPort{netip.MustParseAddrPort("239.1.1.1:5004"), netip.MustParseAddrPort("[ff15::1]:5004")} {
			near, remote := joinGroup(t, viewer.Station, group), joinGroup(t, far, group)
			for _, tt := range []struct {
				from    e2etest.Station
				members []*net.UDPConn
				packets int
			}{{camera.Station, []*net.UDPConn{near.UDPConn, remote.UDPConn}, fullSize(20_000)}, {far, []*net.UDPConn{near.UDPConn}, fullSize(8_000)}} {
				sender := newGroupSocket(t, tt.from, group.Addr(), 0)
				if len(withoutDatagram(tt.members, func() { sender.sendTo(t, group, "ready?") })) > 0 {
					t.Fatalf("%s -> %s: nothing arrives", tt.from.ID, group)
				}
				var atOther func() []string
				if guard {
					atOther = other.Tap(t)
				}
				video, buf := fmt.Sprintf("%-*s", packet, nameTag("video")), make([]byte, 2*packet)
				for sent := 0; sent < tt.packets; sent += batch {
					for range batch {
						sender.sendTo(t, group, video)
					}
					for _, c := range tt.members {
						e2etest.WantOK(t, "deadline", c.SetReadDeadline(time.Now().Add(e2etest.Soon)))
						for got := 0; got < batch; {
							n, err := c.Read(buf)
							if err != nil {
								t.Fatalf("%s -> %s: %d of the first %d packets are lost", tt.from.ID, group, batch-got, sent+batch)
							}
							got += n / packet
						}
					}
				}
				if guard {
					own := udpFrame(far, other.Station, family, 9, "honest")
					far.Transmit(t, append(own, make([]byte, packet)...)) // only once: the stream has left room for it
					wantArrivals(t, "at a container that has not joined", atOther, onlyHonest, func() {})
				}
			}
		}
	})
}

// TestGuardNeighboursDuringBroadcasts: a container that sends more broadcasts than it may still finds its neighbours.
func TestGuardNeighboursDuringBroadcasts(t *testing.T) { // not in parallel with others, which would slow the broadcasts
	const neighbours = 20
	b := e2etest.NewLAN(t)
	far, a := e2etest.HostStation(t, b.H2), e2etest.Attach(t, b.H1, "one", e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true}))
	var lines, want []string
	var addrs []netip.Addr
	for i := range neighbours / 2 {
		lines = append(lines, fmt.Sprintf("addr add 192.0.2.%d/24 dev eth1", 50+i), fmt.Sprintf("addr add 2001:db8::%d/64 dev eth1 nodad", 50+i))
		addrs = append(addrs, e2etest.ParseAddrs(fmt.Sprint("192.0.2.", 50+i), fmt.Sprint("2001:db8::", 50+i))...)
	}
	e2etest.IP(t, far.Namespace, lines...)
	e2etest.Reaches(t, a.Station, far)
	// One lost request is a lost datagram.
	e2etest.Exec(t, a.Namespace, "sysctl", "-qw", "net.ipv4.neigh.eth0.retrans_time_ms=60000", "net.ipv6.neigh.eth0.retrans_time_ms=60000")
	received := inbox(far.ListenUDP(t, 7))
	sockets := [2]groupSocket{newGroupSocket(t, a.Station, everyone[0], 0), newGroupSocket(t, a.Station, everyone[1], 0)}
	for i, addr := range addrs {
		for range fullSize(1000) {
			_, _ = sockets[i%2].WriteToUDPAddrPort([]byte("x"), netip.AddrPortFrom(everyone[i%2], 9)) // may report the drop
		}
		name := fmt.Sprint("neighbour ", i)
		sockets[i%2].sendTo(t, netip.AddrPortFrom(addr, 7), nameTag(name))
		want = append(want, name)
	}
	wantArrivals(t, "datagrams to new neighbours", received, want, func() {})
}

// TestGuardMembership: a container gets a group from its join until it leaves, in each version of IGMP and MLD, whatever
// other members do. It always gets the groups of the link that need no report.
func TestGuardMembership(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	conf, far := e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true}), e2etest.HostStation(t, b.H2)
	first, second := e2etest.Attach(t, b.H1, "first", conf), e2etest.Attach(t, b.H1, "second", conf)
	for _, tt := range []struct {
		name, group string
		version     string // a sysctl
		bySource    bool
	}{
		{"IGMPv3", "239.1.1.3", "", false},
		{"IGMPv3 by source", "232.1.1.3", "", true},
		{"MLDv2", "ff15::2", "", false},
		{"MLDv2 on the link", "ff02::fb", "", false},
		{"MLDv2 by source", "ff35::8000:2", "", true},
		{"IGMPv2", "239.1.1.2", "net.ipv4.conf.eth0.force_igmp_version=2", false},
		{"MLDv1", "ff15::1", "net.ipv6.conf.eth0.force_mld_version=1", false},
		{"IGMPv1", "239.1.1.1", "net.ipv4.conf.eth0.force_igmp_version=1", false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			group, family := netip.MustParseAddr(tt.group), 0
			if group.Is6() {
				family = 1
			}
			frame := func(to netip.Addr, name string) []byte {
				return ipFrame(groupMAC(to), far.HardwareAddr(), far.Addrs[family], to, unix.IPPROTO_UDP, e2etest.UDP(9, 5004, nameTag(name)))
			}
			// receives sends a frame to the group and one to all, and reports whether the former arrives before the latter.
			rounds, taps := 0, map[*e2etest.Attachment]func() []string{first: first.Tap(t), second: second.Tap(t)}
			receives := func(a *e2etest.Attachment) bool {
				rounds++
				toGroup, toAll := fmt.Sprint("group ", rounds), fmt.Sprint("all ", rounds)
				far.Transmit(t, frame(group, toGroup), frame(e2etest.ParseAddrs("224.0.0.251", "ff02::1")[family], toAll))
				if !happensSoon(func() bool { return slices.Contains(taps[a](), toAll) }) {
					t.Fatalf("%s receives no frame that is for all", a.ID)
				}
				return slices.Contains(taps[a](), toGroup)
			}
			want := func(a *e2etest.Attachment, member bool, when string) {
				t.Helper()
				if !happensSoon(func() bool { return receives(a) == member }) {
					t.Fatalf("%s: %s receives the group: %t", when, a.ID, !member)
				}
			}
			udpAddr := func(a netip.Addr) net.Addr { return &net.UDPAddr{IP: a.AsSlice()} }
			join := func(a *e2etest.Attachment) groupSocket {
				if tt.version != "" {
					e2etest.Exec(t, a.Namespace, "sysctl", "-qw", tt.version)
				}
				if !tt.bySource {
					return joinGroup(t, a.Station, netip.AddrPortFrom(group, 5004))
				}
				s, source := newGroupSocket(t, a.Station, group, 5004), far.Addrs[family]
				e2etest.WantOK(t, "join", errors.Join(s.JoinSourceSpecificGroup(s.link, udpAddr(group), udpAddr(source)),
					s.JoinSourceSpecificGroup(s.link, udpAddr(group), udpAddr(source.Next()))))
				return s
			}

			want(first, false, "before it joins")
			one := join(first)
			want(first, true, "after it has joined")
			want(second, false, "after another has joined")
			two := join(second)
			want(second, true, "after both have joined")
			if tt.name == "IGMPv1" { // it has no message to leave a group
				return
			}
			if tt.bySource {
				e2etest.WantOK(t, "leave a source", two.LeaveSourceSpecificGroup(two.link, udpAddr(group), udpAddr(far.Addrs[family].Next())))
			}
			e2etest.WantOK(t, "leave", one.LeaveGroup(one.link, udpAddr(group)))
			want(first, false, "after it has left")
			want(second, true, "after another has left")
			if len(withoutDatagram([]*net.UDPConn{two.UDPConn}, func() {})) > 0 {
				t.Error("the socket of a member has received nothing")
			}
			e2etest.WantOK(t, "close", two.Close())
			want(second, false, "after it has closed its socket")
		})
	}
}

// TestGuardManyContainers: each of 300 containers on a parent is reachable, receives broadcasts and its groups, and follows
// the failover of the router. The last one has a virtual address.
func TestGuardManyContainers(t *testing.T) {
	underLoad(t, func(t *testing.T, guard bool) {
		b := e2etest.NewLAN(t)
		e2etest.IP(t, b.H2.Namespace, "addr add 10.0.0.1/16 dev eth1", "addr add fd00::1/64 dev eth1 nodad")
		router := e2etest.Station{Namespace: b.H2.Namespace, MAC: e2etest.HostStation(t, b.H2).MAC, Addrs: e2etest.ParseAddrs("10.0.0.1", "fd00::1")}
		more := e2etest.Keys{"conflictDetection": "off", "ipam": e2etest.Keys{"type": "underlay", "ranges": [][]e2etest.Keys{
			{{"subnet": "10.0.0.0/16", "rangeStart": "10.0.1.1"}}, {{"subnet": "fd00::/64", "rangeStart": "fd00::1:1"}}}}}
		if guard {
			more = e2etest.Merged(more, e2etest.Keys{"guard": true, "allowedAddresses": []string{"10.0.0.250/32", "fd00::250/128"}})
		}
		all, conf := make([]*e2etest.Attachment, fullSize(300)), e2etest.Conf(t, b.H1, more)
		for i := range all {
			all[i] = e2etest.Attach(t, b.H1, fmt.Sprint("c", i), conf)
		}
		last := all[len(all)-1]
		e2etest.IP(t, last.Namespace, "addr add 10.0.0.250/16 dev eth0", "addr add fd00::250/64 dev eth0 nodad")
		e2etest.Reaches(t, router, e2etest.Station{Namespace: last.Namespace, Addrs: e2etest.ParseAddrs("10.0.0.250", "fd00::250")})

		for family, group := range e2etest.ParseAddrs("239.1.1.1", "ff15::1") {
			const port = 5004
			var sockets []*net.UDPConn
			for _, a := range all {
				sockets = append(sockets, joinGroup(t, a.Station, netip.AddrPortFrom(group, port)).UDPConn)
			}
			sender := newGroupSocket(t, router, group, 0)
			wantAll := func(what string, to ...netip.Addr) {
				t.Helper()
				for _, c := range sockets {
					queued(c)
				}
				missing := withoutDatagram(sockets, func() {
					for _, addr := range to {
						_, _ = sender.WriteToUDPAddrPort([]byte(what), netip.AddrPortFrom(addr, port)) // the neighbour table may be full for a moment
					}
				})
				if len(missing) > 0 {
					t.Errorf("%s: %d of %d containers receive no %s", ipVersions[family], len(missing), len(all), what)
				}
			}
			wantAll("broadcast", e2etest.ParseAddrs("10.0.255.255", "ff02::1")[family])
			wantAll("multicast", group)
			var addrs []netip.Addr
			for _, a := range all {
				addrs = append(addrs, a.Addrs[family])
			}
			wantAll("unicast", addrs...)
			wantFailover(t, router, family, all)
		}
	})
}

// wantFailover has the router announce another MAC address, and checks that all containers learn it.
func wantFailover(t *testing.T, router e2etest.Station, family int, all []*e2etest.Attachment) {
	t.Helper()
	addr, mac := router.Addrs[family], net.HardwareAddr{2, 0, 0, 0, 0, 2}
	announcement := arpFrame(e2etest.BroadcastMAC, mac, 1, mac, addr, make([]byte, 6), addr)
	if addr.Is6() {
		announcement = neighbourAdvertisement(mac, addr, addr)
	}
	// The kernel may have collected the entry of a container, so it gets one before each attempt.
	stale := slices.Clone(all)
	happensSoon(func() bool {
		stale = slices.DeleteFunc(stale, func(a *e2etest.Attachment) (learned bool) {
			a.Must(t, func() error {
				link, err := netlink.LinkByName("eth0")
				if err != nil {
					return err
				}
				entries, err := lab.Whole(func() ([]netlink.Neigh, error) { return netlink.NeighList(link.Attrs().Index, netlink.FAMILY_ALL) })
				i := slices.IndexFunc(entries, func(n netlink.Neigh) bool { return n.IP.Equal(addr.AsSlice()) })
				if err != nil || i >= 0 {
					learned = i >= 0 && bytes.Equal(entries[i].HardwareAddr, mac)
					return err
				}
				return netlink.NeighSet(&netlink.Neigh{LinkIndex: link.Attrs().Index, IP: addr.AsSlice(), HardwareAddr: router.HardwareAddr(), State: netlink.NUD_STALE})
			})
			return learned
		})
		router.Transmit(t, announcement)
		return len(stale) == 0
	})
	if len(stale) > 0 {
		t.Errorf("%d of %d containers keep the old MAC address of %s", len(stale), len(all), addr)
	}
}

// TestGuardDiscovery: a container that is isolated in both directions, with rules for SSDP and mDNS, finds devices and is
// found, through a switch that snoops. The answers to a search need no rule; nothing else comes with them.
func TestGuardDiscovery(t *testing.T) {
	t.Parallel()
	const ports = `{ports: [{port: 1900, protocol: UDP}, {port: 5353, protocol: UDP}]}`
	g := newGuardedHost(t, policySpecs{"lan": "ingress: [" + ports + "], " +
		`egress: [` + ports + `, {to: [{ipBlock: {cidr: 224.0.0.1/32}}, {ipBlock: {cidr: "ff02::1/128"}}]}]`})
	g.snoop()
	e2etest.Exec(t, g.far.Namespace, "sysctl", "-qw", "net.ipv4.icmp_echo_ignore_broadcasts=0")
	offLink := e2etest.Station{MAC: g.far.MAC, Addrs: e2etest.ParseAddrs("198.51.100.1", "2001:db8:1::1")}

	for name, a := range map[string]*e2etest.Attachment{"guard": g.attach("guarded", "lan", 101, nil), "control": g.control("plain", 102)} {
		for _, text := range []string{"239.255.255.250:1900", "[ff05::c]:1900", "192.0.2.255:1900", "224.0.0.251:5353", "[ff02::1]:5353"} {
			t.Run(name+" "+text, func(t *testing.T) {
				to, family := netip.MustParseAddrPort(text), 0
				if to.Addr().Is6() {
					family = 1
				}
				// search checks that a search from a port without a rule is answered, and returns the source of the search.
				search := func(searcher, device e2etest.Station) (source netip.AddrPort) {
					t.Helper()
					asking, answering := newGroupSocket(t, searcher, to.Addr(), 0), newGroupSocket(t, device, to.Addr(), to.Port())
					defer answering.Close()
					if to.Addr().IsMulticast() {
						e2etest.WantOK(t, "join", answering.JoinGroup(answering.link, net.UDPAddrFromAddrPort(to)))
						if !to.Addr().IsLinkLocalMulticast() {
							g.switchHasGroup(to.Addr())
						}
					}
					// Many devices answer from another port.
					answers := map[string]groupSocket{"answer": answering, "answer from another port": newGroupSocket(t, device, to.Addr(), 0)}
					wantArrivals(t, "answers of "+device.ID, inbox(asking.UDPConn), slices.Collect(maps.Keys(answers)), func() {
						asking.sendTo(t, to, "search")
						e2etest.WantOK(t, "deadline", answering.SetReadDeadline(time.Now().Add(e2etest.Enough)))
						if _, from, err := answering.ReadFromUDPAddrPort(make([]byte, 16)); err == nil {
							source = netip.AddrPortFrom(from.Addr().WithZone(""), from.Port()) // package net knows the zones of one namespace
							for name, socket := range answers {
								socket.sendTo(t, source, nameTag(name))
							}
						}
					})
					if !source.IsValid() {
						t.Fatalf("no search of %s arrives", searcher.ID)
					}
					return source
				}
				search(g.far, a.Station)
				source := search(a.Station, g.far)

				answer := func(from e2etest.Station, port uint16, name string) []byte {
					return ipFrame(a.HardwareAddr(), from.HardwareAddr(), from.Addrs[family], source.Addr(), unix.IPPROTO_UDP, e2etest.UDP(to.Port(), port, nameTag(name)))
				}
				frames := namedFrames{"to another port": answer(g.far, 22, "to another port"), "from another link": answer(offLink, source.Port(), "from another link")}
				want := onlyHonest
				if name == "control" {
					want = append(frames.names(), "honest")
				}
				wantArrivals(t, "after a search", a.Tap(t), want, func() {
					g.far.Transmit(t, append(frames.all(), udpFrame(g.far, a.Station, family, to.Port(), "honest"))...)
				})
			})
		}
		for all, reply := range map[string]string{"224.0.0.1": "icmp reply", "ff02::1": "icmp6 reply"} {
			capture := a.StartCapture(t)
			if !happensSoon(func() bool {
				_, _ = a.Exec(t.Context(), "ping", "-c", "1", "-W", "1", "-L", "-I", "eth0", all) // the host may answer, too
				return slices.ContainsFunc(capture.Frames(), func(f lab.Frame) bool {
					return f.Src().String() == g.far.MAC && strings.HasSuffix(f.String(), reply)
				})
			}) {
				t.Errorf("%s: another machine's reply to a ping to %s does not arrive", name, all)
			}
		}
	}
}
