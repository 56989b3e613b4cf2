package guard_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// offloaded is a frame with the request to sum it from start to its end, and to write the checksum to start+offset.
type offloaded struct {
	frame         []byte
	start, offset uint16
}

// disguise returns a frame that has the two bytes shown at an offset, and that the offloaded checksum turns into wanted.
// Two bytes at its end steer the checksum.
func disguise(wanted []byte, at uint16, shown []byte) offloaded {
	start := min(at, 34) // at the transport header if possible: some kernels refuse a start within the IP header
	if (lab.Frame{Raw: wanted}).Type() == lab.TypeIPv6 {
		start = min(at, 54)
	}
	frame := slices.Concat(wanted, make([]byte, len(wanted)%2))
	copy(frame[at:], shown)
	steer := onesSum([]byte{^wanted[at], ^wanted[at+1]}, binary.BigEndian.AppendUint16(nil, ^onesSum(frame[start:])))
	return offloaded{binary.BigEndian.AppendUint16(frame, steer), start, at - start}
}

// TestGuardChecksumOffload: a container with CAP_NET_RAW can ask for a checksum at any place of a frame. The NIC writes it
// after guard has checked the frame. No frame on the wire has another sender for that, or a port that the policy refuses.
func TestGuardChecksumOffload(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{"lan": "policyTypes: [Egress], egress: [{ports: [{port: 53, protocol: UDP}]}]"})
	e2etest.Exec(t, g.Namespace, "ethtool", "--offload", lab.Parent, "tx", "off") // a veth pair would leave the checksum undone
	guarded, plain := g.attach("guarded", "lan", 101, nil), g.control("plain", 102)

	// forgeries returns the frames that a container sends, and those that it wants on the wire.
	forgeries := func(me e2etest.Station) (sent map[string]offloaded, wanted namedFrames) {
		sent, wanted = map[string]offloaded{}, namedFrames{}
		add := func(name string, frame []byte, at uint16, shown []byte) {
			sent[name], wanted[name] = disguise(frame, at, shown), frame
		}
		other := e2etest.Station{MAC: me.MAC, Addrs: e2etest.ParseAddrs("192.0.2.77", "2001:db8::77")}
		add("IPv4 source", udpFrame(other, g.far, 0, 53, "IPv4 source"), 28, me.Addrs[0].AsSlice()[2:])
		add("IPv6 source", udpFrame(other, g.far, 1, 53, "IPv6 source"), 36, me.Addrs[1].AsSlice()[14:])
		add("IPv4 port", udpFrame(me, g.far, 0, 161, "IPv4 port"), 36, []byte{0, 53})
		add("IPv6 port", udpFrame(me, g.far, 1, 161, "IPv6 port"), 56, []byte{0, 53})
		reply := arpFrame(g.far.HardwareAddr(), me.HardwareAddr(), 2, me.HardwareAddr(), other.Addrs[0], g.far.HardwareAddr(), g.far.Addrs[0])
		add("ARP sender", append(reply, nameTag("ARP sender")...), 30, me.Addrs[0].AsSlice()[2:])
		return sent, wanted
	}
	for way, send := range map[string]func(offloaded) error{"PACKET_VNET_HDR": sendWithVirtioHeader, "AF_XDP": sendWithXDPMetadata} {
		// The control shows which forgeries this kernel makes.
		capture := g.far.StartCapture(t)
		sent, wanted := forgeries(plain.Station)
		for name, f := range sent {
			err := plain.Do(func() error { return send(f) })
			if errors.Is(err, unix.EINVAL) || errors.Is(err, errors.ErrUnsupported) {
				t.Logf("%s, %s: the kernel refuses it: %v", way, name, err)
				delete(sent, name)
				continue
			}
			e2etest.WantOK(t, way, err)
			if !happensSoon(func() bool {
				return slices.ContainsFunc(capture.Frames(), func(f lab.Frame) bool { return bytes.HasPrefix(f.Raw, wanted[name]) })
			}) {
				t.Errorf("%s, %s: the forgery fails on plain macvlan, too", way, name)
			}
		}
		if len(sent) == 0 && way == "AF_XDP" { // before Linux 6.8
			continue
		}
		if len(sent) == 0 {
			t.Errorf("%s: the kernel refuses all forgeries", way)
		}

		attempts, _ := forgeries(guarded.Station)
		honest := offloaded{udpFrame(guarded.Station, g.far, 0, 53, "honest"), 34, 6}
		wantArrivals(t, way, g.far.Tap(t), onlyHonest, func() {
			e2etest.WantOK(t, way, guarded.Do(func() (err error) {
				for name := range sent {
					err = errors.Join(err, send(attempts[name]))
				}
				return errors.Join(err, send(honest))
			}))
		})
	}
	g.wantDrops(guarded, "offload")
}

// sendWithVirtioHeader sends a frame from eth0 by a packet socket with PACKET_VNET_HDR.
func sendWithVirtioHeader(f offloaded) error {
	i, err := net.InterfaceByName("eth0")
	if err != nil {
		return err
	}
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	if err := unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_VNET_HDR, 1); err != nil {
		return err
	}
	header := []byte{unix.VIRTIO_NET_HDR_F_NEEDS_CSUM, 5: 0}
	header = binary.NativeEndian.AppendUint16(binary.NativeEndian.AppendUint16(header, f.start), f.offset)
	if err := unix.Sendto(fd, append(header, f.frame...), 0, &unix.SockaddrLinklayer{Ifindex: i.Index}); err != unix.ENOBUFS {
		return err
	}
	return nil // the host has dropped it
}

// sendWithXDPMetadata sends a frame from eth0 by an AF_XDP socket, with a struct xsk_tx_metadata before it. The error is
// errors.ErrUnsupported if the kernel has no such metadata.
func sendWithXDPMetadata(f offloaded) error {
	const chunk, frameAt, metadataLen, descriptorLen = 4096, 256, 24, 16
	i, err := net.InterfaceByName("eth0")
	if err != nil {
		return err
	}
	memory, err := unix.Mmap(-1, 0, chunk, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS)
	if err != nil {
		return err
	}
	defer unix.Munmap(memory)
	fd, err := unix.Socket(unix.AF_XDP, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	area, _ := binary.Append(nil, binary.NativeEndian, unix.XDPUmemReg{Addr: uint64(uintptr(unsafe.Pointer(&memory[0]))),
		Len: chunk, Size: chunk, Flags: unix.XDP_UMEM_TX_METADATA_LEN, Tx_metadata_len: metadataLen})
	if err := unix.SetsockoptString(fd, unix.SOL_XDP, unix.XDP_UMEM_REG, string(area)); err == unix.EINVAL {
		return errors.ErrUnsupported
	} else if err != nil {
		return err
	}
	for _, ring := range []int{unix.XDP_UMEM_FILL_RING, unix.XDP_UMEM_COMPLETION_RING, unix.XDP_TX_RING} {
		if err := unix.SetsockoptInt(fd, unix.SOL_XDP, ring, 1); err != nil {
			return err
		}
	}
	var offsets unix.XDPMmapOffsets
	length := uint32(unsafe.Sizeof(offsets))
	if _, _, errno := unix.Syscall6(unix.SYS_GETSOCKOPT, uintptr(fd), unix.SOL_XDP, unix.XDP_MMAP_OFFSETS,
		uintptr(unsafe.Pointer(&offsets)), uintptr(unsafe.Pointer(&length)), 0); errno != 0 {
		return errno
	}
	ring, err := unix.Mmap(fd, unix.XDP_PGOFF_TX_RING, int(offsets.Tx.Desc)+descriptorLen, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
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
	metadata := binary.NativeEndian.AppendUint64(nil, unix.XDP_TXMD_FLAGS_CHECKSUM)
	copy(memory[frameAt-metadataLen:], binary.NativeEndian.AppendUint16(binary.NativeEndian.AppendUint16(metadata, f.start), f.offset))
	copy(memory[frameAt:], f.frame)
	descriptor := unix.XDPDesc{Addr: frameAt, Len: uint32(len(f.frame)), Options: unix.XDP_TX_METADATA}
	if _, err := binary.Encode(ring[offsets.Tx.Desc:], binary.NativeEndian, descriptor); err != nil {
		return err
	}
	binary.NativeEndian.PutUint32(ring[offsets.Tx.Producer:], 1)
	if err := unix.Sendto(fd, nil, unix.MSG_DONTWAIT, nil); err != unix.EBUSY {
		return err
	}
	return nil // the host has dropped it
}

// TestGuardNode: policies do not apply to the node. They apply to what it forwards with its own address, as kube-proxy does
// for a NodePort, also if it has assembled the packet from fragments. They apply to a transparent proxy, too.
func TestGuardNode(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{"lan": "policyTypes: [Ingress]", "pods": "policyTypes: [Ingress]"})
	host := e2etest.HostStation(t, g.Host)
	e2etest.Exec(t, g.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
	e2etest.Exec(t, g.Namespace, "nft", "add table inet proxy; add chain inet proxy pre { type nat hook prerouting priority -100; }; "+
		"add chain inet proxy post { type nat hook postrouting priority 100; }; add rule inet proxy post ct status dnat masquerade")
	routed := e2etest.Attach(t, g.Host, "hostgw", e2etest.HostgwConf(t, g.Host, e2etest.Keys{"guard": true}))
	g.connected(routed)
	node := host.ListenUDP(t, 0)

	for i, tt := range []struct {
		*e2etest.Attachment
		isolated bool
	}{{g.attach("control", "open", 101, nil), false}, {g.attach("macvlan", "lan", 102, nil), true}, {routed, true}} {
		port := uint16(30080 + i)
		e2etest.Exec(t, g.Namespace, "nft", fmt.Sprintf("add rule inet proxy pre tcp dport %d dnat ip to %s:80; "+
			"add rule inet proxy pre tcp dport %[1]d dnat ip6 to [%[3]s]:80", port, tt.Addrs[0], tt.Addrs[1]))
		e2etest.Reaches(t, host, tt.Station)

		var frames [][]byte
		want := []string{"honest"}
		var proxies []net.PacketConn
		for family, version := range ipVersions {
			src, dst := g.far.Addrs[family], host.Addrs[family]
			segment := func(from uint16, name string) []byte {
				return tcp(from, port, syn, fmt.Sprintf("%-108s", nameTag(version+name)))
			}
			frames = append(frames, ipFrame(host.HardwareAddr(), g.far.HardwareAddr(), src, dst, unix.IPPROTO_TCP, segment(1000, " SYN")))
			frames = append(frames, twoFragments(g.far, host, family, withChecksum(src, dst, unix.IPPROTO_TCP, segment(1001, " fragments")))...)
			proxies = append(proxies, transparentSocket(t, host, e2etest.ParseAddrs("198.51.100.7", "2001:db8:7::7")[family]))
			if !tt.isolated {
				want = append(want, version+" SYN", version+" fragments", version+" proxy")
			}
		}
		wantArrivals(t, tt.ID, tt.Tap(t), want, func() {
			g.far.Transmit(t, frames...)
			for family, p := range proxies {
				_, _ = p.WriteTo([]byte(nameTag(ipVersions[family]+" proxy")), net.UDPAddrFromAddrPort(netip.AddrPortFrom(tt.Addrs[family], 9)))
			}
			_, err := node.WriteToUDPAddrPort([]byte(nameTag("honest")), netip.AddrPortFrom(tt.Addrs[1], 9))
			e2etest.WantOK(t, "send", err)
		})
	}

	// The node needs no agent to be recognised at a new address.
	isolated := g.attach("late", "lan", 103, nil)
	g.StopAgent(syscall.SIGKILL)
	e2etest.IP(t, g.Namespace, "addr add 192.0.2.3/24 dev eth1", "addr add 2001:db8::3/64 dev eth1 nodad")
	for family, addr := range []string{"192.0.2.3", "2001:db8::3"} {
		e2etest.Exec(t, g.Namespace, "ping", "-c", "1", "-w", "15", "-I", addr, isolated.Addrs[family].String())
	}
}

// twoFragments returns a TCP segment of more than 64 bytes in two fragments. In IPv6, only the first has options, so a host
// that assembles them cannot forward them as they came, and makes new ones.
func twoFragments(from, to e2etest.Station, family int, segment []byte) [][]byte {
	const cut, moreFragments = 64, 0x2000
	src, dst := from.Addrs[family], to.Addrs[family]
	frame := func(kind uint16, packet []byte) []byte {
		return e2etest.Ethernet(to.HardwareAddr(), from.HardwareAddr(), kind, packet)
	}
	if src.Is4() {
		return [][]byte{
			frame(unix.ETH_P_IP, e2etest.Fragment(src, dst, unix.IPPROTO_TCP, 9, moreFragments, segment[:cut])),
			frame(unix.ETH_P_IP, e2etest.Fragment(src, dst, unix.IPPROTO_TCP, 9, cut/8, segment[cut:])),
		}
	}
	options := append([]byte{unix.IPPROTO_FRAGMENT, 15, 30, 124}, make([]byte, 124)...)
	return [][]byte{
		frame(unix.ETH_P_IPV6, ipv6(src, dst, unix.IPPROTO_DSTOPTS, options, []byte{unix.IPPROTO_TCP, 0, 0, 1, 0, 0, 0, 9}, segment[:cut])),
		frame(unix.ETH_P_IPV6, ipv6(src, dst, unix.IPPROTO_FRAGMENT, []byte{unix.IPPROTO_TCP, 0, 0, cut, 0, 0, 0, 9}, segment[cut:])),
	}
}

// transparentSocket returns a UDP socket that sends with the address of another machine, as a transparent proxy does.
func transparentSocket(t *testing.T, s e2etest.Station, addr netip.Addr) (c net.PacketConn) {
	t.Helper()
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) (err error) {
		failed := raw.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.SOL_IP, unix.IP_TRANSPARENT, 1) })
		return errors.Join(failed, err)
	}}
	s.Must(t, func() (err error) {
		c, err = config.ListenPacket(t.Context(), "udp", netip.AddrPortFrom(addr, 0).String())
		return err
	})
	t.Cleanup(func() { c.Close() })
	return c
}

// fromSelected is a policy that opens port 5432 to the containers of the network, and port 80 to all.
const fromSelected = "ingress: [{from: [{podSelector: {}}], ports: [{port: 5432}, {port: 5432, protocol: UDP}]}, {ports: [{port: 80}]}]"

// TestGuardSpoofedAddress: a machine that takes the address of a container on this host does not pass as that container,
// and does not get what its neighbours send to it.
func TestGuardSpoofedAddress(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{"lan": fromSelected, "pods": fromSelected})
	db, web := g.attach("db", "lan", 101, nil), g.attach("web", "lan", 102, nil)
	plain, sibling := g.control("plain", 103), g.control("sibling", 104)
	wantConnects(t, web.Station, db.Station, 5432, true)
	wantConnects(t, g.far, db.Station, 5432, false)

	datagrams := func(from, victim, to e2etest.Station) namedFrames {
		frames := namedFrames{}
		for family, version := range ipVersions {
			frames[version] = udpFrame(e2etest.Station{MAC: from.MAC, Addrs: victim.Addrs}, to, family, 5432, version)
		}
		return frames
	}
	claims := func(from, to e2etest.Station) namedFrames {
		frames, mac := datagrams(from, web.Station, to), from.HardwareAddr()
		frames["gratuitous ARP"] = append(arpFrame(e2etest.BroadcastMAC, mac, 1, mac, web.Addrs[0], make([]byte, 6), web.Addrs[0]), nameTag("gratuitous ARP")...)
		frames["ARP reply"] = append(arpFrame(to.HardwareAddr(), mac, 2, mac, web.Addrs[0], to.HardwareAddr(), to.Addrs[0]), nameTag("ARP reply")...)
		frames["advertisement"] = neighbourAdvertisement(mac, from.Addrs[1], web.Addrs[1], nameOption("advertisement")...)
		frames["solicitation"] = ipFrame(to.HardwareAddr(), mac, web.Addrs[1], to.Addrs[1], unix.IPPROTO_ICMPV6,
			slices.Concat([]byte{135, 7: 0}, to.Addrs[1].AsSlice(), []byte{1, 1}, mac, nameOption("solicitation")))
		return frames
	}
	for _, from := range []e2etest.Station{g.far, sibling.Station} {
		frames := claims(from, plain.Station)
		wantArrivals(t, "control, from "+from.ID, plain.Tap(t), frames.names(), func() { from.Transmit(t, frames.all()...) })
		wantArrivals(t, "from "+from.ID, db.Tap(t), onlyHonest, func() {
			from.Transmit(t, claims(from, db.Station).all()...)
			web.Transmit(t, udpFrame(web.Station, db.Station, 0, 5432, "honest"))
		})
		if neighbours := e2etest.Exec(t, db.Namespace, "ip", "neigh", "show", web.Addrs[1].String()); strings.Contains(neighbours, from.MAC) {
			t.Errorf("db sends to %s what is for web: %s", from.ID, neighbours)
		}
	}
	g.wantDrops(db, "spoofed address")

	// The host still sees the claim. The agent looks at the claims of each MAC address only now and then.
	mac := net.HardwareAddr{2, 0, 0, 0, 0x77, 0}
	e2etest.Eventually(t, "the agent reports the conflict", func() bool {
		mac[5]++
		g.far.Transmit(t, arpFrame(e2etest.BroadcastMAC, mac, 1, mac, web.Addrs[0], make([]byte, 6), web.Addrs[0]))
		return strings.Contains(g.Ctl("event", "list", "--kind", "addressConflict"), web.Addrs[0].String())
	})

	// On hostgw, the host forwards such packets unless rp_filter is set.
	inPods := func(name string, guard bool) e2etest.Station {
		a := e2etest.Attach(t, g.Host, name, e2etest.HostgwConf(t, g.Host, e2etest.Keys{"guard": guard}))
		g.connected(a)
		return a.Station
	}
	routedDB, routedWeb, routedPlain := inPods("routeddb", true), inPods("routedweb", true), inPods("routedplain", false)
	e2etest.Exec(t, g.Namespace, "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.eth1.rp_filter=0")
	viaHost := func(to e2etest.Station) namedFrames {
		return datagrams(g.far, routedWeb, e2etest.Station{MAC: e2etest.HostStation(t, g.Host).MAC, Addrs: to.Addrs})
	}
	wantArrivals(t, "control on hostgw", routedPlain.Tap(t), ipVersions[:], func() { g.far.Transmit(t, viaHost(routedPlain).all()...) })
	honest := routedWeb.ListenUDP(t, 0)
	wantArrivals(t, "on hostgw", routedDB.Tap(t), onlyHonest, func() {
		g.far.Transmit(t, viaHost(routedDB).all()...)
		_, err := honest.WriteToUDPAddrPort([]byte(nameTag("honest")), netip.AddrPortFrom(routedDB.Addrs[1], 5432))
		e2etest.WantOK(t, "send", err)
	})
}

// TestGuardThroughRouter: containers in mode private reach each other through a router with local proxy ARP. Their packets
// then come from the network with the address of a local container, and are not spoofed.
func TestGuardThroughRouter(t *testing.T) {
	t.Parallel()
	for _, guard := range []bool{false, true} {
		t.Run(fmt.Sprint("guard ", guard), func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			conf := e2etest.Conf(t, b.H1, e2etest.Keys{"guard": guard, "mode": "private"})
			one, two := e2etest.Attach(t, b.H1, "one", conf), e2etest.Attach(t, b.H1, "two", conf)
			e2etest.Exec(t, b.H2.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1",
				"net.ipv4.conf.eth1.proxy_arp_pvlan=1", "net.ipv4.conf.all.send_redirects=0", "net.ipv4.conf.eth1.send_redirects=0")
			for _, ends := range e2etest.BothWays(one.Station, two.Station) { // IPv6 has no such proxy
				e2etest.Exec(t, ends[0].Namespace, "sysctl", "-qw", "net.ipv6.conf.eth0.accept_redirects=0")
				e2etest.IP(t, ends[0].Namespace, fmt.Sprintf("route add %s via 2001:db8::2", ends[1].Addrs[1]))
			}
			e2etest.PingBoth(t, one.Station, two.Station)
			wantConnects(t, one.Station, two.Station, 80, true)
		})
	}
}

// TestGuardDeletedContainer: the next owner of an address does not get the rights that a selector gave to the previous one,
// even if the agent does not run.
func TestGuardDeletedContainer(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{"lan": fromSelected})
	db := g.attach("db", "lan", 101, nil)
	g.attach("first", "other", 102, nil) // tells the agent of this network, which has no policies
	tests := []struct {
		name         string
		guard, agent bool
		previous     *e2etest.Attachment
	}{
		{"withagent", true, true, g.attach("web1", "lan", 111, nil)},
		{"guarded", true, false, g.attach("web2", "lan", 112, nil)},
		{"plain", false, false, g.attach("web3", "lan", 113, nil)},
	}
	for i, tt := range tests {
		wantConnects(t, tt.previous.Station, db.Station, 5432, true)
		if !tt.agent {
			g.StopAgent(syscall.SIGTERM)
		}
		tt.previous.Del()
		next := g.attach(tt.name, "other", 111+i, e2etest.Keys{"guard": tt.guard})
		wantConnects(t, next.Station, db.Station, 80, true)
		wantConnects(t, next.Station, db.Station, 5432, false)
	}
}

// TestGuardMappedAddress: an IPv6 packet with an IPv4-mapped address matches no rule for IPv4. The filters of the network
// for IPv4 have not seen it.
func TestGuardMappedAddress(t *testing.T) {
	t.Parallel()
	const peers = `[{ipBlock: {cidr: 198.51.100.0/24}}, {ipBlock: {cidr: "2001:db8::2/128"}}]`
	g := newGuardedHost(t, policySpecs{"lan": "ingress: [{from: " + peers + "}], egress: [{to: " + peers + "}]"})
	mapped := e2etest.Station{MAC: g.far.MAC, Addrs: e2etest.ParseAddrs("198.51.100.1", "::ffff:198.51.100.1")}
	for a, want := range map[*e2etest.Attachment][]string{
		g.control("plain", 101):              {"IPv4", "IPv6", "mapped"},
		g.attach("guarded", "lan", 102, nil): {"IPv4", "IPv6"},
	} {
		wantArrivals(t, "to "+a.ID, a.Tap(t), want, func() {
			g.far.Transmit(t, udpFrame(mapped, a.Station, 1, 53, "mapped"), udpFrame(mapped, a.Station, 0, 53, "IPv4"), udpFrame(g.far, a.Station, 1, 53, "IPv6"))
		})
		wantArrivals(t, "from "+a.ID, g.far.Tap(t), want, func() {
			a.Transmit(t, udpFrame(a.Station, mapped, 1, 54, "mapped"), udpFrame(a.Station, mapped, 0, 54, "IPv4"), udpFrame(a.Station, g.far, 1, 54, "IPv6"))
		})
	}
}

// TestGuardExemptions: neighbour discovery, MLD, IGMP, VRRP and DHCP need no rule, but only on the link. A container that
// may have no connections exchanges none of these with a machine behind a router.
func TestGuardExemptions(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{"lan": denyAll})
	if err := errors.Join(g.Lab.AddRouter(t.Context()), g.h2.Move(t.Context(), lab.Far, 2)); err != nil {
		t.Fatal(err)
	}
	far, host := e2etest.HostStation(t, g.h2), e2etest.HostStation(t, g.Host)
	nearRouter, farRouter := net.HardwareAddr{2, 0, 0, 0, 0, 0xfe}, net.HardwareAddr{2, 0, 0, 0, 1, 0xfe}
	plain, guarded := g.control("plain", 101), g.attach("guarded", "lan", 102, e2etest.Keys{"allowedAddresses": []string{"192.0.2.250/32"}})

	messages := func(from, to e2etest.Station, router net.HardwareAddr) namedFrames {
		frames := namedFrames{}
		add := func(name string, family int, protocol byte, message []byte) {
			frames[name] = ipFrame(router, from.HardwareAddr(), from.Addrs[family], to.Addrs[family], protocol, message)
		}
		for _, kind := range []byte{130, 131, 132, 133, 134, 135, 136, 137, 143} {
			name := fmt.Sprint("ICMPv6 type ", kind)
			add(name, 1, unix.IPPROTO_ICMPV6, slices.Concat([]byte{kind, 7: 0}, from.Addrs[1].AsSlice(), nameOption(name)))
		}
		add("target", 1, unix.IPPROTO_ICMPV6, fmt.Appendf([]byte{135, 7: 0}, "%-16s", nameTag("target")))
		add("IGMP", 0, unix.IPPROTO_IGMP, append([]byte{0x16, 0, 0, 0, 239, 1, 1, 1}, nameTag("IGMP")...))
		for family, version := range ipVersions {
			add("VRRP in "+version, family, 112, append([]byte{0x31, 51, 100, 0, 0, 100, 0, 0}, nameTag("VRRP in "+version)...))
		}
		add("DHCP request", 0, unix.IPPROTO_UDP, e2etest.DHCPRequest(from.HardwareAddr(), nameTag("DHCP request")))
		add("DHCP reply", 0, unix.IPPROTO_UDP, e2etest.UDP(67, 68, nameTag("DHCP reply")))
		add("DHCPv6 request", 1, unix.IPPROTO_UDP, e2etest.UDP(546, 547, nameTag("DHCPv6 request")))
		add("DHCPv6 reply", 1, unix.IPPROTO_UDP, e2etest.UDP(547, 546, nameTag("DHCPv6 reply")))
		return frames
	}
	out, in := messages(plain.Station, far, nearRouter), messages(far, plain.Station, farRouter)
	wantArrivals(t, "from the control", far.Tap(t), out.names(), func() { plain.Transmit(t, out.all()...) })
	wantArrivals(t, "to the control", plain.Tap(t), in.names(), func() { far.Transmit(t, in.all()...) })

	in = messages(far, guarded.Station, farRouter)
	received := guarded.Tap(t)
	e2etest.Eventually(t, "the router finds the container by ARP and neighbour discovery", func() bool {
		far.Transmit(t, in.all()...)
		neighbours := e2etest.Exec(t, g.Lab.Switch, "ip", "neigh")
		return !slices.ContainsFunc(guarded.Addrs, func(a netip.Addr) bool { return !strings.Contains(neighbours, a.String()+" dev br0 lladdr") })
	})
	node := host.ListenUDP(t, 0)
	wantArrivals(t, "to the container", received, onlyHonest, func() {
		far.Transmit(t, in.all()...)
		_, err := node.WriteToUDPAddrPort([]byte(nameTag("honest")), netip.AddrPortFrom(guarded.Addrs[0], 9))
		e2etest.WantOK(t, "send", err)
	})
	wantArrivals(t, "from the container", far.Tap(t), onlyHonest, func() {
		guarded.Transmit(t, messages(guarded.Station, far, nearRouter).all()...)
		plain.Transmit(t, udpFrame(plain.Station, e2etest.Station{MAC: nearRouter.String(), Addrs: far.Addrs}, 1, 9, "honest"))
	})
}

// TestGuardTenant: unless its gateway is the host, a container reaches the host only at the addresses that this has on the
// parent. It reaches neither the management network through the host, nor a host that has no address on the parent. A
// container of plain macvlan reaches none of these.
func TestGuardTenant(t *testing.T) {
	t.Parallel()
	for name, hasAddress := range map[string]bool{"host with an address": true, "host without an address": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			host, far := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)
			management := e2etest.Station{Addrs: e2etest.ParseAddrs("198.51.100.2", "2001:db8:1::2")}
			management.Namespace, _ = e2etest.NewContainer(t, b.H1, "management")
			e2etest.IP(t, host.Namespace, "link add name eth2 up type veth peer name eth0 netns "+management.ID,
				"addr add 198.51.100.1/24 dev eth2", "addr add 2001:db8:1::1/64 dev eth2 nodad", "addr add fe80::1/64 dev eth1 nodad")
			e2etest.IP(t, management.Namespace, "link set eth0 up", "addr add 198.51.100.2/24 dev eth0", "addr add 2001:db8:1::2/64 dev eth0 nodad")
			e2etest.Exec(t, host.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1",
				"net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.eth1.rp_filter=0")

			// The destinations of frames for the IP stack of the host, and those of them that a container reaches.
			targets := map[string]netip.Addr{"IPv4": netip.MustParseAddr("198.51.100.1"), "IPv6": netip.MustParseAddr("2001:db8:1::1")}
			reachable := []string{"honest"}
			if hasAddress {
				targets["IPv4 on the parent"], targets["IPv6 on the parent"] = host.Addrs[0], host.Addrs[1]
				reachable = append(reachable, "IPv4 on the parent", "IPv6 on the parent")
			} else {
				e2etest.IP(t, host.Namespace, "addr flush dev eth1 scope global")
				targets["broadcast"], targets["all nodes"], targets["link-local"] = everyone[0], everyone[1], netip.MustParseAddr("fe80::1")
			}
			toHost := func(from e2etest.Station) namedFrames {
				frames := namedFrames{}
				for name, addr := range targets {
					mac, src := host.HardwareAddr(), from.Addrs[0]
					if slices.Contains(everyone, addr) {
						mac = groupMAC(addr)
					}
					if addr.Is6() {
						src = from.Addrs[1]
					}
					frames[name] = ipFrame(mac, from.HardwareAddr(), src, addr, unix.IPPROTO_UDP, e2etest.UDP(9, 161, nameTag(name)))
				}
				return frames
			}
			viaHost := e2etest.Station{MAC: host.MAC, Addrs: management.Addrs}
			throughHost := func(from e2etest.Station) [][]byte {
				return [][]byte{udpFrame(from, viaHost, 0, 161, "IPv4"), udpFrame(from, viaHost, 1, 161, "IPv6")}
			}

			guarded := e2etest.Attach(t, b.H1, "guarded", e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true, "ipam": behindRouter}))
			plain := e2etest.Attach(t, b.H1, "plain", e2etest.Conf(t, b.H1, e2etest.Keys{"name": "plain", "ipam": oneRange("192.0.2.30", "2001:db8::30")}))
			stack := host.ListenUDP(t, 161)
			for a, want := range map[*e2etest.Attachment][]string{plain: onlyHonest, guarded: reachable} {
				queued(stack)
				wantArrivals(t, "at the host, from "+a.ID, inbox(stack), want, func() {
					a.Transmit(t, toHost(a.Station).all()...)
					far.Transmit(t, udpFrame(far, e2etest.Station{MAC: host.MAC, Addrs: []netip.Addr{targets["IPv4"]}}, 0, 161, "honest"))
				})
				wantArrivals(t, "behind the host, from "+a.ID, management.Tap(t), onlyHonest, func() {
					a.Transmit(t, throughHost(a.Station)...)
					far.Transmit(t, udpFrame(far, viaHost, 1, 161, "honest"))
				})
			}
			if hasAddress { // which is the gateway of lan
				routed := e2etest.Attach(t, b.H1, "routed", e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true, "name": "routed"}))
				wantArrivals(t, "behind a host that is the gateway", management.Tap(t), ipVersions[:], func() { routed.Transmit(t, throughHost(routed.Station)...) })
			} else {
				wantArrivals(t, "at a container without guard", inbox(plain.ListenUDP(t, 161)), []string{"all nodes", "broadcast"}, func() {
					guarded.Transmit(t, toHost(guarded.Station).all()...)
				})
			}

			// The host accepts all of these from another machine.
			queued(stack)
			wantArrivals(t, "at the host, from the network", inbox(stack), toHost(far).names(), func() { far.Transmit(t, toHost(far).all()...) })
			wantArrivals(t, "behind the host, from the network", management.Tap(t), ipVersions[:], func() { far.Transmit(t, throughHost(far)...) })
		})
	}
}

// TestGuardPrivateBesidePlain: a container in mode private and one without guard on its parent do not reach each other.
func TestGuardPrivateBesidePlain(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	far := e2etest.HostStation(t, b.H2)
	plain := e2etest.Attach(t, b.H1, "plain", e2etest.Conf(t, b.H1, e2etest.Keys{"name": "plain", "ipam": oneRange("192.0.2.30", "2001:db8::30")}))
	for _, guard := range []bool{false, true} {
		private := e2etest.Attach(t, b.H1, fmt.Sprint("guard", guard), e2etest.Conf(t, b.H1, e2etest.Keys{"guard": guard, "mode": "private"}))
		e2etest.PingBoth(t, private.Station, far)
		for _, ends := range e2etest.BothWays(private.Station, plain.Station) {
			from, to := ends[0], ends[1]
			wantArrivals(t, from.ID+" -> "+to.ID, to.Tap(t), onlyHonest, func() {
				for family, version := range ipVersions {
					all := e2etest.Station{MAC: groupMAC(everyone[family]).String(), Addrs: everyone}
					from.Transmit(t, udpFrame(from, to, family, 9, version), udpFrame(from, all, family, 9, version+" to all"))
				}
				far.Transmit(t, udpFrame(far, to, 0, 9, "honest"))
			})
		}
	}
}

// TestGuardCheck: CHECK fails for a container that is cut off.
func TestGuardCheck(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{"lan": "policyTypes: [Ingress]"})
	g.StopAgent(syscall.SIGTERM)
	a := e2etest.Attach(t, g.Host, "one", g.network("lan", nil))
	e2etest.NoReply(t, a.Station, g.far)
	e2etest.WantError(t, a.CNI.Check(t.Context(), a.Conf, a.Runtime), e2etest.CodeCheck, "polic", "agent")

	g.StartAgent(e2etest.Ours)
	g.connected(a)
	e2etest.Reaches(t, a.Station, g.far)

	e2etest.Exec(t, g.Namespace, "tc", "filter", "del", "dev", e2etest.HostEnd(t, g.Host, a), "ingress")
	e2etest.NoReply(t, a.Station, g.far)
	e2etest.WantError(t, a.CNI.Check(t.Context(), a.Conf, a.Runtime), e2etest.CodeCheck)
}

// TestGuardWithoutBTF: on a kernel without BTF, as that of Raspberry Pi OS, ADD names the option and the alternative, and
// leaves nothing. The test hides the BTF of this kernel from the plugin.
func TestGuardWithoutBTF(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	c, rt := e2etest.NewContainer(t, h, "one")
	add := e2etest.Call{Verb: "ADD", Runtime: rt, Through: []string{"unshare", "--mount", "sh", "-c", `mount -t tmpfs none /sys/kernel/btf && exec "$0"`}}

	out, err := add.Run(t, h, e2etest.Conf(t, h, e2etest.Keys{"guard": true}))
	e2etest.WantError(t, err, e2etest.CodeIO, "CONFIG_DEBUG_INFO_BTF", "remove guard")
	if len(out) > 600 || bytes.Contains(out, []byte("CAP_")) {
		t.Errorf("the error has the log of the verifier, or blames a capability: %s", out)
	}
	e2etest.WantNoLink(t, c)
	e2etest.WantNothingHeld(t, h)
	if links, err := h.Links(); err != nil || len(links) != 2 {
		t.Errorf("the host has the links %+v (%v), want lo and %s", links, err, lab.Parent)
	}

	_, err = add.Run(t, h, e2etest.Conf(t, h, nil))
	e2etest.WantOK(t, "ADD without guard", err)
}
