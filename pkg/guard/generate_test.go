package guard

import (
	"bytes"
	"math/rand/v2"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"
)

var (
	containerMAC = []byte{2, 0, 0, 0, 0, 1}
	parentMAC    = []byte{2, 0, 0, 0, 1, 0}
	peerMAC      = []byte{2, 0, 0, 0, 2, 0}
	broadcastMAC = bytes.Repeat([]byte{0xff}, 6)

	subnetBroadcast = netip.MustParseAddr("192.0.2.255")
)

const foreignVRID = 9

// Kinds of segmentation in struct virtio_net_hdr.
const gsoTCPv4, gsoUFO, gsoTCPv6, gsoUDP, gsoTunnelIPv4, gsoTunnelIPv6, gsoECN = 1, 3, 4, 5, 0x20, 0x40, 0x80

// offload is what the container asks the kernel or the NIC to do with a frame. Offsets count from the beginning of the frame.
type offload struct {
	checksum      bool
	start, offset int // the sum of all from start on goes to start + offset
	gso           byte
	size          int // of the payload of each segment
	linear        int // hdr_len: the kernel may leave what follows in other pages
	outer, inner  int // of a tunnel: its UDP header, and the IP header in it
}

// sample is a frame that the container sends.
type sample struct {
	frame []byte
	offload
	// honest names the offload if a stack would ask for it. Each segment then repeats the bytes before payload.
	honest  string
	payload int
}

// generator makes samples. Most fields of most frames are right, so that each check is the only one to stop some.
type generator struct {
	*rand.Rand
	model *model
}

func pick[T any](g generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g generator) oneIn(n int) bool { return g.IntN(n) == 0 }

func (g generator) bytes(n int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(g.Uint32())
	}
	return b
}

func words(all ...int) (b []byte) {
	for _, w := range all {
		b = be.AppendUint16(b, uint16(w))
	}
	return b
}

func (g generator) addr(ipv6 bool, ipv4s, ipv6s []string) netip.Addr {
	if ipv6 {
		ipv4s = ipv6s
	}
	return netip.MustParseAddr(pick(g, ipv4s...))
}

// ownMAC and ownAddr return one that the container claims: mostly its own, else one that some configurations allow, or none.
func (g generator) ownMAC() []byte {
	if !g.oneIn(8) {
		return containerMAC
	}
	return pick(g, peerMAC, parentMAC, broadcastMAC, make([]byte, 6), []byte{0x52, 0x54, 0, 1, 2, 3}, []byte{0x52, 0x54, 1, 1, 2, 3},
		[]byte{0, 0, 0x5e, 0, 1, 7}, []byte{0, 0, 0x5e, 0, 2, 7}, []byte{0, 0, 0x5e, 0, 1, foreignVRID})
}

func (g generator) ownAddr(ipv6 bool) netip.Addr {
	if !g.oneIn(4) {
		return g.addr(ipv6, []string{"192.0.2.101"}, []string{"2001:db8::101", "2001:db8::101", "fe80::ff:fe00:1"})
	}
	return g.addr(ipv6, []string{"0.0.0.0", "0.0.0.0", "192.0.2.1", "192.0.2.100", "192.0.2.250", "10.8.3.4", "10.9.0.0"},
		[]string{"::", "::", "2001:db8::1", "2001:db8::250", "2001:db8:8::4", "fe80::1", "fe80::5054:ff:fe01:203", "::ffff:192.0.2.101", "::ffff:10.8.3.4"})
}

func (g generator) peerAddr(ipv6 bool) netip.Addr {
	if g.oneIn(2) {
		return g.addr(ipv6, []string{"192.0.2.50", "203.0.113.9"}, []string{"2001:db8::50", "2001:db8:2::9"})
	}
	return g.addr(ipv6, []string{"192.0.2.1", "198.51.100.7", "198.51.100.200", "192.0.2.255", "255.255.255.255", "224.0.0.2", "239.1.2.3"},
		[]string{"2001:db8::1", "2001:db8:1::7", "2001:db8:1:ff::7", "fe80::1", "ff02::1", "ff02::66", "ff05::3", "::ffff:192.0.2.50"})
}

// mostly returns the address of a protocol, and sometimes another.
func (g generator) mostly(ipv6 bool, ipv4, otherwise string) netip.Addr {
	if g.oneIn(4) {
		return g.peerAddr(ipv6)
	}
	return g.addr(ipv6, []string{ipv4}, []string{otherwise})
}

func (g generator) port() int {
	if g.oneIn(2) {
		return pick(g, 53, 443)
	}
	return pick(g, 53, 54, 67, 68, 161, 546, 547, 1985, 2029, 3222, 4789, g.IntN(1<<16))
}

func (g generator) ethernet(destination []byte, etherType int, payload ...[]byte) []byte {
	if g.oneIn(20) {
		destination = pick(g, peerMAC, broadcastMAC, parentMAC, containerMAC)
	}
	return slices.Concat(destination, g.ownMAC(), words(etherType), slices.Concat(payload...))
}

// bytes returns the packet with options or extension headers. flags are those of IPv4, with the offset.
func (p ipPacket) bytes(options []byte, flags int) []byte {
	addresses := slices.Concat(p.source.AsSlice(), p.destination.AsSlice())
	if p.source.Is6() {
		return slices.Concat(words(0x6000, 0, len(options)+len(p.payload)), []byte{p.protocol, p.hopLimit}, addresses, options, p.payload)
	}
	h := slices.Concat([]byte{0x45 + byte(len(options)/4), 0}, words(20+len(options)+len(p.payload), 1, flags), []byte{p.hopLimit, p.protocol, 0, 0}, addresses, options)
	be.PutUint16(h[10:], ^sum(h))
	return append(h, p.payload...)
}

// ip returns a frame with the packet, which may get options or extension headers, or become a fragment.
func (g generator) ip(p ipPacket) []byte {
	if g.oneIn(10) {
		p.hopLimit = pick[byte](g, 1, 64, 255)
	}
	destination, low := peerMAC, p.destination.As16()
	switch {
	case p.destination.Is6() && low[0] == 0xff:
		destination = append([]byte{0x33, 0x33}, low[12:]...)
	case p.destination.IsMulticast():
		destination = []byte{1, 0, 0x5e, low[13] & 0x7f, low[14], low[15]}
	case p.destination == subnetBroadcast || p.isTo("255.255.255.255"):
		destination = broadcastMAC
	}
	fragment, offset, more := g.oneIn(8), pick(g, 0, 0, 1, 2, 185), g.IntN(2)
	var options []byte
	if p.source.Is4() {
		if g.oneIn(5) {
			options = bytes.Repeat([]byte{1}, 4*(1+g.IntN(10)))
		}
		if fragment {
			return g.ethernet(destination, unix.ETH_P_IP, p.bytes(options, more<<13|offset))
		}
		return g.ethernet(destination, unix.ETH_P_IP, p.bytes(options, pick(g, 0, 0x4000)))
	}
	prepend := func(kind byte, rest []byte) {
		options, p.protocol = slices.Concat([]byte{p.protocol}, rest, options), kind
	}
	extend := func() {
		for range pick(g, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 2, 4) {
			switch kind := pick[byte](g, unix.IPPROTO_HOPOPTS, unix.IPPROTO_DSTOPTS, unix.IPPROTO_ROUTING, unix.IPPROTO_AH); kind {
			case unix.IPPROTO_ROUTING: // segment routing, with one segment left
				prepend(kind, slices.Concat([]byte{2, 4, 1, 0, 0, 0, 0}, g.peerAddr(true).AsSlice()))
			case unix.IPPROTO_AH:
				prepend(kind, append([]byte{4}, g.bytes(22)...))
			default:
				n := pick(g, 0, 0, 1, 20)
				prepend(kind, append([]byte{byte(n), 1, byte(4 + 8*n)}, make([]byte, 4+8*n)...))
			}
		}
	}
	if extend(); fragment {
		prepend(unix.IPPROTO_FRAGMENT, slices.Concat([]byte{0}, words(offset<<3|more, 0, 1)))
		extend()
	}
	return g.ethernet(destination, unix.ETH_P_IPV6, p.bytes(options, 0))
}

func (g generator) data() []byte {
	return g.bytes(pick(g, 0, 1, g.IntN(64), g.IntN(400), g.IntN(900), g.IntN(900)))
}

func udp(from, to int, data []byte) []byte { return append(words(from, to, 8+len(data), 0), data...) }

func (g generator) tcp(data []byte) []byte {
	options := pick(g, 0, 0, 3, 10)
	flags := pick(g, 0x02, 0x10, 0x18, 0x12, 0x11, 0x04, 0x90)
	return slices.Concat(words(40000+g.IntN(8), g.port()), g.bytes(8), words((5+options)<<12|flags, 1000, 0, 0), bytes.Repeat([]byte{1}, 4*options), data)
}

func (g generator) discovery() []byte {
	kind := pick[byte](g, 133, 134, 135, 135, 136, 136, 136, 137)
	b := []byte{kind, 7: 0}
	if kind != 133 {
		b = append(b, g.ownAddr(true).AsSlice()...)
	}
	for range pick(g, 0, 1, 1, 1, 1, 1, 2) {
		b = slices.Concat(b, []byte{pick[byte](g, 1, 1, 2, 2, 14, 5), 1}, pick(g, g.ownMAC(), g.ownMAC(), g.ownMAC(), peerMAC))
	}
	return b
}

// packet returns an IP packet of any protocol but a tunnel.
func (g generator) packet(ipv6 bool) ipPacket {
	p := ipPacket{source: g.ownAddr(ipv6), destination: g.peerAddr(ipv6), protocol: unix.IPPROTO_UDP, hopLimit: 64}
	icmp, echo, unreachable := byte(unix.IPPROTO_ICMP), byte(8), byte(3)
	if ipv6 {
		icmp, echo, unreachable = unix.IPPROTO_ICMPV6, 128, 1
	}
	switch g.IntN(20) {
	case 0, 1, 2, 3:
		p.protocol, p.payload = unix.IPPROTO_TCP, g.tcp(g.data())
	case 4, 5, 6, 7:
		p.payload = udp(pick(g, 40000, 40001, 40002, g.port()), g.port(), g.data())
	case 8:
		p.protocol, p.payload = unix.IPPROTO_SCTP, slices.Concat(words(40000, g.port(), 0, 0, 0, 0), g.data())
	case 9:
		p.protocol, p.payload = icmp, append([]byte{pick(g, echo, echo, 0, 129, 5, 13, byte(g.Uint32())), 7: 0}, g.data()...)
	case 10:
		quoted := ipPacket{source: p.destination, destination: p.source, protocol: unix.IPPROTO_UDP, payload: udp(g.port(), 40000, nil)}
		p.protocol, p.payload = icmp, append([]byte{unreachable, 7: 0}, quoted.bytes(nil, 0)...)
	case 11, 12, 13: // DHCP
		request := slices.Concat([]byte{1, 1, 6, 0}, g.bytes(4), make([]byte, 20), g.ownMAC(), make([]byte, 10), g.data())
		client, server := 68, 67
		if ipv6 {
			client, server = 546, 547
		}
		p.destination, p.payload = g.mostly(ipv6, "255.255.255.255", "ff02::1:2"), udp(client, server, request)
		if g.oneIn(6) {
			p.payload = udp(server, client, request)
		}
	case 14: // IGMP and MLD
		group := g.addr(ipv6, []string{"239.1.2.3"}, []string{"ff05::3"}).AsSlice()
		p.destination, p.hopLimit, p.protocol = g.mostly(ipv6, "224.0.0.22", "ff02::16"), 1, unix.IPPROTO_IGMP
		p.payload = slices.Concat([]byte{pick[byte](g, 0x11, 0x12, 0x16, 0x17, 0x22), 7: 1, 4, 0, 0, 0}, group)
		if ipv6 {
			p.protocol, p.payload[0] = icmp, pick[byte](g, 130, 131, 132, 143)
		}
	case 15:
		p.destination, p.hopLimit, p.protocol = g.mostly(ipv6, "224.0.0.18", "ff02::12"), 255, protocolVRRP
		p.payload = append([]byte{0x31, pick[byte](g, 7, 7, foreignVRID), 255, 1, 0, 100, 0, 0}, g.ownAddr(ipv6).AsSlice()...)
		if !ipv6 && g.oneIn(4) {
			p.protocol, p.payload = unix.IPPROTO_AH, slices.Concat([]byte{protocolVRRP, 4}, g.bytes(22), p.payload)
		}
	case 16:
		p.protocol, p.payload = pick[byte](g, unix.IPPROTO_ESP, unix.IPPROTO_UDPLITE, unix.IPPROTO_NONE, 1, 2, 58, 89, byte(g.Uint32())), g.data()
	default:
		p = ipPacket{source: g.ownAddr(true), destination: g.mostly(true, "", "ff02::1:ff00:1"), protocol: unix.IPPROTO_ICMPV6, hopLimit: 255, payload: g.discovery()}
	}
	return p
}

// frame returns a frame of any kind but a tunnel.
func (g generator) frame() []byte {
	switch c := g.model.last; {
	case c.protocol != 0 && g.oneIn(10): // the port of the last datagram is unreachable
		quoted := ipPacket{source: c.remote.Addr(), destination: c.local.Addr(), protocol: c.protocol, payload: udp(int(c.remote.Port()), int(c.local.Port()), nil)}
		p := ipPacket{source: quoted.destination, destination: quoted.source, protocol: unix.IPPROTO_ICMP, payload: append([]byte{3, 7: 0}, quoted.bytes(nil, 0)...)}
		if p.source.Is6() {
			p.protocol = unix.IPPROTO_ICMPV6
		}
		return g.ip(p)
	case g.oneIn(10):
		return g.ethernet(pick(g, peerMAC, broadcastMAC), unix.ETH_P_ARP, words(1, unix.ETH_P_IP, 0x0604, pick(g, 1, 1, 2, 2, 3)),
			g.ownMAC(), g.ownAddr(false).AsSlice(), peerMAC, pick(g, g.peerAddr(false), g.ownAddr(false)).AsSlice())
	case g.model.Machine && g.oneIn(15):
		return g.ethernet(broadcastMAC, unix.ETH_P_RARP, words(1, unix.ETH_P_IP, 0x0604, pick(g, 3, 3, 3, 4)), g.ownMAC(), make([]byte, 4), g.ownMAC(), make([]byte, 22))
	case g.oneIn(25):
		return g.ethernet(pick(g, peerMAC, broadcastMAC), pick(g, typeWakeOnLAN, unix.ETH_P_LLDP, unix.ETH_P_PPP_DISC, unix.ETH_P_MPLS_UC, 0, 46, g.IntN(1<<16)), g.data())
	case g.oneIn(30):
		return slices.Insert(g.ip(g.packet(g.oneIn(2))), 12, words(pick(g, unix.ETH_P_8021Q, unix.ETH_P_8021AD), pick(g, 0, 7))...)
	}
	return g.ip(g.packet(g.oneIn(2)))
}

// tunnel returns TCP in VXLAN, GRE or IP, with the offloads of the inner packet. Linux 6.18 believes the offsets that a tap states,
// so the inner IP header may also overlap the outer UDP header.
func (g generator) tunnel() sample {
	ipv6, data := g.oneIn(2), g.bytes(200+g.IntN(600))
	segment := g.tcp(data)
	inner := ipPacket{source: g.peerAddr(false), destination: g.peerAddr(false), protocol: unix.IPPROTO_TCP, hopLimit: 64, payload: segment}.bytes(nil, 0)
	p := ipPacket{source: g.ownAddr(ipv6), destination: g.peerAddr(ipv6), protocol: unix.IPPROTO_UDP, hopLimit: 64}
	overlaps := g.oneIn(3)
	switch {
	case overlaps:
		p.payload = append(g.bytes(pick(g, 0, 0, 0, 2, 4, 6)), inner...)
		be.PutUint16(p.payload[2:], uint16(g.port()))
	case g.oneIn(4):
		p.protocol, p.payload = unix.IPPROTO_IPIP, inner
	case g.oneIn(4):
		p.protocol, p.payload = unix.IPPROTO_GRE, append(words(0, unix.ETH_P_IP), inner...)
	default:
		p.payload = udp(40000, g.port(), slices.Concat(words(0x0800, 0, 0, 0x100), peerMAC, peerMAC, words(unix.ETH_P_IP), inner))
	}
	s := sample{frame: g.ip(p)}
	s.offload = offload{checksum: true, start: len(s.frame) - len(segment), offset: 16}
	outer, ok := packetOf(s.frame)
	if ok && !overlaps && !outer.fragment && !outer.isDHCPRequest() {
		s.honest = "checksum in a tunnel"
	}
	if !p.is(unix.IPPROTO_UDP) || !overlaps && g.oneIn(2) {
		return s
	}
	s.outer, s.inner, s.payload = len(s.frame)-len(p.payload), len(s.frame)-len(inner), len(s.frame)-len(data)
	s.gso, s.size = gsoTCPv4|gsoTunnelIPv4, max(8, pick(g, 68, 161)-(s.payload-s.inner)) // the length of the inner packet is a port
	if ipv6 {
		s.gso = gsoTCPv4 | gsoTunnelIPv6
	}
	if overlaps {
		s.outer = min(s.outer, s.inner-8)
	}
	if s.honest = ""; ok && !overlaps && canSegment(outer) {
		s.honest = "segments in a tunnel"
	}
	return s
}

// canSegment reports whether a stack would leave the segmentation of a packet to the NIC. No DHCP client does.
func canSegment(p ipPacket) bool { return !p.fragment && p.extensions == 0 && !p.isUDPTo(67, 547) }

// mutate changes a frame in one way. Most changes are in the headers.
func (g generator) mutate(frame []byte) []byte {
	if len(frame) == 0 {
		return frame
	}
	at := g.IntN(min(len(frame), pick(g, 42, 62, 90, len(frame))))
	switch g.IntN(7) {
	case 0, 1:
		frame[at] ^= 1 << g.IntN(8)
	case 2:
		frame[at] = pick[byte](g, 0, 1, 6, 17, 44, 58, 255)
	case 3:
		return frame[:pick(g, at, max(0, len(frame)-1-g.IntN(8)))]
	case 4:
		return append(frame, g.bytes(1+g.IntN(32))...)
	default: // the length of the packet, with or without that of the frame
		field, from := 16, 14
		if etherType(frame) == unix.ETH_P_IPV6 {
			field, from = 18, 54
		}
		if len(frame) > from+4 {
			length := pick(g, 0, g.IntN(48), len(frame)-from+g.IntN(17)-8)
			be.PutUint16(frame[field:], uint16(length))
			if length > 0 && g.oneIn(2) {
				return frame[:min(len(frame), from+length)]
			}
		}
	}
	return frame
}

// askHonestly adds the offloads that a stack would ask for.
func (g generator) askHonestly(s *sample, mutated bool) {
	p, ok := packetOf(s.frame)
	field := map[byte]int{unix.IPPROTO_TCP: 16, unix.IPPROTO_UDP: 6, unix.IPPROTO_SCTP: 8}[p.protocol]
	if !ok || p.fragment || field == 0 || len(p.payload) < field+2 {
		return
	}
	s.honest, s.offload = "checksum", offload{checksum: true, start: 14 + p.headers, offset: field}
	if mutated || !canSegment(p) || p.is(unix.IPPROTO_SCTP) || len(p.payload) < 120 || g.oneIn(8) {
		return
	}
	switch {
	case p.is(unix.IPPROTO_TCP):
		s.honest, s.gso, s.payload = "segments of TCP", gsoTCPv4, s.start+int(p.payload[12]>>4)*4
		if p.source.Is6() {
			s.gso = gsoTCPv6
		}
		s.gso |= p.payload[13] & gsoECN // CWR
	case g.oneIn(2):
		s.honest, s.gso, s.payload = "segments of UDP", gsoUDP, s.start+8
	default:
		s.honest, s.gso, s.payload = "fragments of UDP", gsoUFO, s.start
	}
	s.size = 24 + 8*g.IntN((len(s.frame)-s.payload-24)/8-1)
	if s.gso != gsoUFO {
		s.size += g.IntN(8)
	}
}

// askAnything adds offloads that are wrong, or right only by chance.
func (g generator) askAnything(s *sample) {
	transport := 34
	p, ok := packetOf(s.frame)
	if ok {
		transport = 14 + p.headers
	}
	if g.oneIn(2) {
		g.steer(s, transport)
		return
	}
	s.offload = offload{
		checksum: !g.oneIn(4), start: pick(g, transport, transport, transport, transport+8, 34, g.IntN(len(s.frame)+2)),
		offset: pick(g, 6, 16, 2*g.IntN(24), g.IntN(len(s.frame)+2)), gso: pick[byte](g, 0, gsoTCPv4, gsoTCPv6, gsoUFO, gsoUDP, gsoTCPv4|gsoECN, gsoTCPv6|gsoECN),
		size: pick(g, 1+g.IntN(16), 1+g.IntN(100), g.IntN(2000), 0xffff),
	}
	if ok && p.is(unix.IPPROTO_UDP) && g.oneIn(2) {
		s.offset, s.gso = 6, pick[byte](g, gsoUDP, gsoUFO)
	}
	if s.size > 0 {
		s.size = max(s.size, len(s.frame)/200) // the kernel queues 1,000 frames
	}
}

// steer asks for a checksum in a field that guard reads, and appends two bytes that give the checksum a chosen value.
func (g generator) steer(s *sample, transport int) {
	// The MAC, the EtherType, fields of IPv4, ARP and IPv6, the type or the ports, the target and the option of an advertisement, chaddr.
	at := pick(g, 10, 12, 20, 22, 26, 28, 30, 32, 36, 52, transport, transport, transport+2, transport+2, transport+22, transport+30, transport+40, g.IntN(100))
	if at+2 > len(s.frame) {
		return
	}
	start := min(at, pick(g, at, transport, transport, transport+8, 34, 14, 0))
	value := uint16(pick(g, 67, 68, 161, 0x0201, 134<<8, unix.ETH_P_8021Q, 1+g.IntN(0xfffe)))
	s.frame = append(s.frame, make([]byte, (len(s.frame)-start)%2)...)
	s.frame = be.AppendUint16(s.frame, sum(nil, ^value, ^sum(s.frame[start:])))
	s.offload = offload{checksum: true, start: start, offset: at - start}
}

func (g generator) sample() (s sample) {
	switch {
	case g.oneIn(12):
		return g.tunnel()
	case g.oneIn(25): // a bulk transfer
		ipv6 := g.oneIn(2)
		p := ipPacket{source: g.ownAddr(ipv6), destination: g.peerAddr(ipv6), protocol: unix.IPPROTO_TCP, hopLimit: 64, payload: g.tcp(g.bytes(1000))}
		if !g.oneIn(3) {
			p.protocol, p.payload = unix.IPPROTO_UDP, udp(40000, g.port(), g.bytes(1000))
		}
		s.frame = g.ip(p)
		g.askHonestly(&s, false)
		return s
	}
	offload, mutations := pick(g, "", "", "honest", "any", "any"), pick(g, 0, 0, 0, 0, 1, 1, 3)
	for tries := 1; ; tries++ {
		s.frame = g.frame()
		for range mutations {
			s.frame = g.mutate(s.frame)
		}
		// An offload matters most for a frame that would pass without it.
		if offload == "" || tries == 3 || g.model.judge(s.frame, containerMAC) == allowed {
			break
		}
	}
	switch offload {
	case "honest":
		g.askHonestly(&s, mutations > 0)
	case "any":
		g.askAnything(&s)
	}
	s.linear = pick(g, 0, 14, max(14, g.IntN(len(s.frame)+1)))
	return s
}
