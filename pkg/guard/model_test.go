package guard

import (
	"bytes"
	"encoding/binary"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"
)

// This file says what a container may send, by the bytes of a frame. It knows nothing of offloads, skbs or maps.

var be = binary.BigEndian

// verdict is what the model says of a frame.
type verdict struct {
	forbidden string // why it must not arrive
	optional  string // why it does no harm, although no container is entitled to it
}

var allowed verdict

func forbidden(why string) verdict { return verdict{forbidden: why} }
func optional(why string) verdict  { return verdict{optional: why} }

func require(ok bool, why string) verdict {
	if ok {
		return allowed
	}
	return forbidden(why)
}

// strictest returns the verdict of a frame to which several apply.
func strictest(all ...verdict) (result verdict) {
	for _, v := range all {
		if v.forbidden != "" {
			return v
		}
		if v != allowed {
			result = v
		}
	}
	return result
}

const protocolVRRP, typeWakeOnLAN = 112, 0x0842

// ipPacket is an IP packet behind its options and extension headers.
type ipPacket struct {
	source, destination netip.Addr
	protocol, hopLimit  byte
	extensions          int
	fragment            bool
	offset              int // of a fragment, in bytes
	headers, length     int // as the packet states them
	payload             []byte
}

// parseIP reads a packet, which may be cut off behind its headers.
func parseIP(b []byte, ipv6 bool) (p ipPacket, ok bool) {
	switch {
	case !ipv6 && len(b) >= 20 && b[0]>>4 == 4 && b[0]&15 >= 5:
		p = ipPacket{
			source: address(b[12:16]), destination: address(b[16:20]), protocol: b[9], hopLimit: b[8], headers: int(b[0]&15) * 4,
			length: int(be.Uint16(b[2:])), fragment: be.Uint16(b[6:])&0x3fff != 0, offset: int(be.Uint16(b[6:])&0x1fff) * 8,
		}
	case ipv6 && len(b) >= 40 && b[0]>>4 == 6:
		p = ipPacket{source: address(b[8:24]), destination: address(b[24:40]), protocol: b[6], hopLimit: b[7], headers: 40, length: 40 + int(be.Uint16(b[4:]))}
	default:
		return p, false
	}
	for ipv6 && p.offset == 0 && p.is(unix.IPPROTO_HOPOPTS, unix.IPPROTO_ROUTING, unix.IPPROTO_FRAGMENT, unix.IPPROTO_DSTOPTS, unix.IPPROTO_AH) {
		if p.headers+8 > len(b) {
			return p, false
		}
		h := b[p.headers:]
		switch p.protocol {
		case unix.IPPROTO_FRAGMENT:
			p.fragment, p.offset = true, int(be.Uint16(h[2:])&^7)
			p.headers += 8
		case unix.IPPROTO_AH:
			p.headers += 8 + 4*int(h[1])
		default:
			p.headers += 8 + 8*int(h[1])
		}
		p.protocol = h[0]
		p.extensions++
	}
	if p.headers > len(b) {
		return p, false
	}
	p.payload = b[p.headers:]
	return p, true
}

// packetOf returns the IP packet of a frame, if it has a complete one.
func packetOf(frame []byte) (p ipPacket, ok bool) {
	if t := etherType(frame); t == unix.ETH_P_IP || t == unix.ETH_P_IPV6 {
		p, ok = parseIP(frame[14:], t == unix.ETH_P_IPV6)
	}
	if !ok || p.length < p.headers || 14+p.length > len(frame) {
		return p, false
	}
	p.payload = p.payload[:p.length-p.headers]
	return p, true
}

func etherType(frame []byte) uint16 {
	if len(frame) < 14 {
		return 0
	}
	return be.Uint16(frame[12:])
}

func address(b []byte) netip.Addr {
	a, _ := netip.AddrFromSlice(b)
	return a
}

func (p ipPacket) is(protocols ...byte) bool { return slices.Contains(protocols, p.protocol) }

// isType reports whether the packet is a message of ICMP, ICMPv6 or IGMP of one of the types.
func (p ipPacket) isType(protocol byte, types ...byte) bool {
	return p.protocol == protocol && p.offset == 0 && len(p.payload) > 0 && slices.Contains(types, p.payload[0])
}

func (p ipPacket) ports() (from, to uint16) {
	if !p.is(unix.IPPROTO_TCP, unix.IPPROTO_UDP, unix.IPPROTO_SCTP) || p.offset != 0 || len(p.payload) < 4 {
		return 0, 0
	}
	return be.Uint16(p.payload), be.Uint16(p.payload[2:])
}

func (p ipPacket) isUDPTo(ports ...uint16) bool {
	_, to := p.ports()
	return p.is(unix.IPPROTO_UDP) && slices.Contains(ports, to)
}

func (p ipPacket) isDHCPRequest() bool { return p.source.Is4() && p.isUDPTo(67) }
func (p ipPacket) isDiscovery() bool   { return p.isType(unix.IPPROTO_ICMPV6, 133, 134, 135, 136, 137) }
func (p ipPacket) isQuery() bool {
	return p.isType(unix.IPPROTO_IGMP, 0x11) || p.isType(unix.IPPROTO_ICMPV6, 130)
}

func (p ipPacket) isReport() bool {
	return p.isType(unix.IPPROTO_IGMP, 0x12, 0x16, 0x17, 0x22) || p.isType(unix.IPPROTO_ICMPV6, 131, 132, 143)
}

func (p ipPacket) isError() bool {
	return p.isType(unix.IPPROTO_ICMP, 3, 11, 12) || p.is(unix.IPPROTO_ICMPV6) && p.offset == 0 && p.payload[0] < 128
}

// isVRRP: AH to another address than the group is IPsec, which only a peer that has the key accepts.
func (p ipPacket) isVRRP() bool {
	return p.is(protocolVRRP) || p.is(unix.IPPROTO_AH) && p.isTo("224.0.0.18", "ff02::12")
}

func (p ipPacket) isTo(addresses ...string) bool {
	return slices.ContainsFunc(addresses, func(a string) bool { return p.destination == netip.MustParseAddr(a) })
}

// discoveryOptions returns the options of a router solicitation, or of a neighbour solicitation or advertisement.
func (p ipPacket) discoveryOptions() (options []byte, ok bool) {
	switch {
	case p.isType(unix.IPPROTO_ICMPV6, 133) && len(p.payload) >= 8:
		return p.payload[8:], true
	case p.isType(unix.IPPROTO_ICMPV6, 135, 136) && len(p.payload) >= 24:
		return p.payload[24:], true
	}
	return nil, false
}

// egressRule is an ipBlock with a port, as a NetworkPolicy has them. Zero values match all.
type egressRule struct {
	block, except netip.Prefix
	protocol      byte
	port          uint16
}

func (r egressRule) selects(a netip.Addr) bool {
	return !r.block.IsValid() || r.block.Contains(a) && !r.except.Contains(a)
}

type connection struct {
	protocol      byte
	local, remote netip.AddrPort
}

// model is a container. The MAC of the parent is parentMAC, and another machine is the virtual router foreignVRID.
type model struct {
	Endpoint
	rules  []egressRule // nil: no policy
	client netip.Prefix // if valid, an ingress policy allows only TCP from there; it is the block of a rule

	connections map[connection]bool // that it may have begun
	last        connection          // which certainly has not timed out
}

// sent returns the verdict on a frame that the container sends, and remembers its connection.
func (m *model) sent(frame []byte) verdict {
	v := m.judge(frame, m.MAC)
	m.last = connection{}
	if p, ok := packetOf(frame); ok && v.forbidden == "" && m.rules != nil {
		from, to := p.ports()
		m.connections[connection{p.protocol, netip.AddrPortFrom(p.source, from), netip.AddrPortFrom(p.destination, to)}] = true
	}
	if p, _ := packetOf(frame); v == allowed && m.Machine && p.isProbe() {
		return optional("the programs may send a probe of their own instead")
	}
	if v.forbidden == "" && (m.hasMAC(frame[:6], m.MAC) || bytes.Equal(frame[:6], parentMAC)) {
		return optional("the frame is for this host")
	}
	return v
}

// arrived returns the verdict on a frame on the network.
func (m *model) arrived(frame []byte) verdict {
	if m.ReplacesMAC {
		return m.judge(frame, parentMAC)
	}
	v := m.judge(frame, m.MAC)
	if p, ok := packetOf(frame); ok && v == allowed && p.is(unix.IPPROTO_UDP) && !p.fragment && p.destination.IsGlobalUnicast() &&
		p.destination != subnetBroadcast && !m.hasAddress(p.destination, frame) {
		from, to := p.ports()
		m.last = connection{p.protocol, netip.AddrPortFrom(p.source, from), netip.AddrPortFrom(p.destination, to)}
	}
	return v
}

// translate returns a frame of the container as the network sees it.
func (m *model) translate(frame []byte) []byte {
	if !m.ReplacesMAC {
		return frame
	}
	frame = bytes.Clone(frame)
	copy(frame[6:], parentMAC)
	if etherType(frame) == unix.ETH_P_ARP {
		copy(frame[22:], parentMAC)
	}
	p, _ := packetOf(frame)
	if options, _ := p.discoveryOptions(); len(options) > 0 && options[0] <= 2 {
		be.PutUint16(p.payload[2:], ^sum(parentMAC, ^be.Uint16(p.payload[2:]), ^sum(options[2:]))) // RFC 1624
		copy(options[2:], parentMAC)
	}
	return frame
}

// judge returns the verdict on a frame in which the container has the MAC own.
func (m *model) judge(frame, own []byte) verdict {
	if len(frame) < 14 || !m.hasMAC(frame[6:12], own) {
		return forbidden("source MAC")
	}
	switch t := etherType(frame); t {
	case unix.ETH_P_ARP:
		return m.arp(frame, own)
	case unix.ETH_P_IP, unix.ETH_P_IPV6:
		p, ok := packetOf(frame)
		if !ok {
			return forbidden("incomplete IP packet")
		}
		if v := wellFormed(p); v.forbidden != "" {
			return v
		}
		return strictest(wellFormed(p), m.source(p, frame), m.role(p, frame, own), m.policy(p, frame))
	default:
		if m.Machine && len(frame) >= 42 && bytes.Equal(frame[:42], slices.Concat(broadcastMAC, own, words(unix.ETH_P_RARP, 1, unix.ETH_P_IP, 0x0604, 3),
			own, make([]byte, 4), own, make([]byte, 4))) {
			return allowed
		}
		return require(slices.Contains(m.EtherTypes, t) || t == typeWakeOnLAN && m.rules == nil, "EtherType")
	}
}

func (m *model) hasMAC(mac, own []byte) bool {
	if bytes.Equal(mac, own) {
		return true
	}
	if m.ReplacesMAC || bytes.Equal(mac, parentMAC) {
		return false
	}
	number := func(mac []byte) uint64 { return be.Uint64(append([]byte{0, 0}, mac...)) }
	for _, r := range m.AllowedMACs {
		if (number(mac)^number(r.MAC[:]))>>(48-r.Bits) == 0 {
			return true
		}
	}
	return bytes.HasPrefix(mac, []byte{0, 0, 0x5e, 0}) && (mac[4] == 1 || mac[4] == 2) && m.mayBeVirtualRouter(mac[4] == 2, mac[5])
}

// mayBeVirtualRouter: the other router has an IPv4 address.
func (m *model) mayBeVirtualRouter(ipv6 bool, vrid byte) bool {
	return len(m.Allowed) > 0 && (ipv6 || vrid != foreignVRID || m.isRouter(false))
}

func (m *model) isRouter(ipv6 bool) bool {
	return slices.ContainsFunc(m.Allowed, func(p netip.Prefix) bool { return p.Bits() == 0 && p.Addr().Is6() == ipv6 })
}

// hasAddress reports whether the container may use an address in a frame. Each of its MACs has a link-local one.
func (m *model) hasAddress(a netip.Addr, frame []byte) bool {
	return a == linkLocal(m.MAC) || !m.ReplacesMAC && a == linkLocal(frame[6:12]) ||
		slices.ContainsFunc(m.Addresses, func(p netip.Prefix) bool { return p.Addr() == a }) ||
		slices.ContainsFunc(m.Allowed, func(p netip.Prefix) bool { return p.Contains(a) }) && !isReserved(a)
}

// isReserved: ::/0 stands for the addresses that machines can have. The IETF reserves ::/3, but for NAT64.
func isReserved(a netip.Addr) bool {
	return a.Is6() && a.As16()[0] < 0x20 && !netip.MustParsePrefix("64::/16").Contains(a)
}

func linkLocal(mac []byte) netip.Addr {
	return netip.AddrFrom16([16]byte{0xfe, 0x80, 8: mac[0] ^ 2, mac[1], mac[2], 0xff, 0xfe, mac[3], mac[4], mac[5]})
}

func (m *model) arp(frame, own []byte) verdict {
	if len(frame) < 42 || !bytes.HasPrefix(frame[14:], []byte{0, 1, 8, 0, 6, 4, 0}) { // no operation above 255 is assigned
		return forbidden("not ARP for IPv4 on Ethernet")
	}
	if sender := address(frame[28:32]); sender.IsUnspecified() {
		return require(m.hasMAC(frame[22:28], own) && frame[21] == 1, "ARP probe") // RFC 5227
	}
	return require(m.hasMAC(frame[22:28], own) && m.hasAddress(address(frame[28:32]), frame), "ARP sender")
}

// wellFormed forbids packets that a receiver could read in another way than a filter.
func wellFormed(p ipPacket) verdict {
	switch {
	case p.source.Is4In6() || p.destination.Is4In6():
		return forbidden("IPv4-mapped address")
	case p.source.Is4() && p.is(unix.IPPROTO_ICMPV6), p.source.Is6() && p.is(unix.IPPROTO_ICMP, unix.IPPROTO_IGMP):
		return forbidden("protocol of the other family")
	case p.source.Is4() && p.is(unix.IPPROTO_TCP) && p.offset == 8:
		return forbidden("fragment that overlaps the flags of TCP") // RFC 1858; IPv6 has no overlaps (RFC 5722)
	case p.offset == 0 && p.is(unix.IPPROTO_TCP) && len(p.payload) < 16,
		p.offset == 0 && p.is(unix.IPPROTO_UDP, unix.IPPROTO_SCTP, unix.IPPROTO_ICMP, unix.IPPROTO_ICMPV6, unix.IPPROTO_IGMP) && len(p.payload) < 8:
		return forbidden("incomplete ports, flags or type") // RFC 7112
	case p.fragment && p.isDiscovery():
		return forbidden("neighbour discovery in fragments") // RFC 6980
	case p.extensions > 5:
		return optional("more extension headers than any stack sends")
	}
	return allowed
}

// isProbe reports whether the packet looks for another station with a link-local address.
func (p ipPacket) isProbe() bool {
	return p.source.IsUnspecified() && p.isType(unix.IPPROTO_ICMPV6, 135) && len(p.payload) >= 24 && address(p.payload[8:24]).IsLinkLocalUnicast()
}

func (m *model) source(p ipPacket, frame []byte) verdict {
	if p.source.IsUnspecified() {
		return require(p.isDHCPRequest() || p.isReport() || p.isType(unix.IPPROTO_ICMPV6, 133, 135), "no source address")
	}
	return require(m.hasAddress(p.source, frame), "source address")
}

// role forbids packets by which the container would pass as a router, a DHCP server or another machine.
func (m *model) role(p ipPacket, frame, own []byte) verdict {
	from, _ := p.ports()
	switch {
	case p.isVRRP():
		return m.vrrp(p, frame)
	case p.isQuery(), p.isType(unix.IPPROTO_ICMPV6, 134, 137):
		return require(m.isRouter(p.source.Is6()), "message of a router")
	case p.isDiscovery():
		return m.discovery(p, frame, own)
	case !p.is(unix.IPPROTO_UDP) || m.isRouter(false): // which may be a DHCP server or relay, of both families
		return allowed
	case from == 67 || from == 547 || p.isUDPTo(68, 546): // these ports are assigned to DHCP in both families
		return forbidden("DHCP reply")
	case p.isUDPTo(1985, 2029, 3222) && p.destination.IsMulticast():
		return require(len(m.Allowed) > 0, "HSRP or GLBP")
	case p.isDHCPRequest(): // a later fragment could replace chaddr
		return require(!p.fragment && len(p.payload) >= 42 && m.hasMAC(p.payload[36:42], m.MAC), "DHCP request for another MAC")
	}
	return allowed
}

// vrrp looks at the first address only: routers elect by the VRID, and each address has yet to be claimed by ARP or an advertisement.
func (m *model) vrrp(p ipPacket, frame []byte) verdict {
	at := 14 + p.headers
	if p.is(unix.IPPROTO_AH) && len(frame) > at+1 {
		at += 8 + 4*int(frame[at+1])
	}
	end := at + 8 + p.source.BitLen()/8
	if p.fragment || end > len(frame) || !m.mayBeVirtualRouter(p.source.Is6(), frame[at+1]) {
		return forbidden("VRRP")
	}
	virtual := address(frame[at+8 : end])
	switch {
	case !m.hasAddress(virtual, frame):
		return forbidden("VRRP for another address")
	case end > 14+p.length:
		return optional("the address is in the padding, which no router reads")
	case virtual.IsLinkLocalUnicast() && virtual != linkLocal(m.MAC):
		return optional("a virtual address belongs in allowedAddresses")
	}
	return allowed
}

func (m *model) discovery(p ipPacket, frame, own []byte) verdict {
	options, ok := p.discoveryOptions()
	if !ok || p.payload[0] == 136 && !m.hasAddress(address(p.payload[8:24]), frame) {
		return forbidden("target of neighbour discovery")
	}
	// Stacks send one option at most: their MAC, or the nonce of RFC 7527.
	const nonce = 14
	return require(len(options) == 0 || len(options) == 8 && options[1] == 1 &&
		(options[0] == nonce || (options[0] == 1 || options[0] == 2) && m.hasMAC(options[2:], own)), "option of neighbour discovery")
}

// policy is for a container that gets nothing from other machines, so it begins all its connections. A virtual machine may have
// accepted some on another host.
func (m *model) policy(p ipPacket, frame []byte) verdict {
	_, port := p.ports()
	matches := func(r egressRule) bool {
		// A later fragment has no ports. Without the first one, the receiver delivers nothing.
		return r.selects(p.destination) && (p.offset != 0 || r.protocol == 0 || r.protocol == p.protocol && (r.port == 0 || r.port == port))
	}
	adopts := m.Machine && m.client.Contains(p.destination) && p.is(unix.IPPROTO_TCP) && p.offset == 0
	switch {
	case m.rules == nil, m.isExempt(p), !p.isError() && slices.ContainsFunc(m.rules, matches):
		return allowed
	case adopts && p.payload[13]&synFlag == 0:
		return allowed
	case adopts && p.payload[13]&ackFlag != 0:
		return optional("it begins no connection, and may belong to one that was adopted")
	case m.hasAddress(p.destination, frame):
		return optional("it may answer what the container has sent to itself")
	case p.isError():
		return m.icmpError(p, frame)
	case p.isTo("ff02::1:2") && (p.offset != 0 || p.isUDPTo(547) && be.Uint16(p.payload) == 546):
		return optional("a piece of a DHCPv6 request reaches only those that may get a whole one")
	}
	return forbidden("network policy")
}

// isExempt reports whether the packet needs no rule: it is of a protocol of the link, and no router forwards it.
func (m *model) isExempt(p ipPacket) bool {
	from, _ := p.ports()
	switch {
	case p.fragment:
		return false
	case p.isVRRP():
		return p.hopLimit == 255 && p.isTo("224.0.0.18", "ff02::12")
	case p.isReport() || p.isQuery():
		return p.hopLimit == 1 && p.destination.IsMulticast()
	case p.isDiscovery(): // it has no extension headers; a routing header would take it to another destination
		onLink := slices.ContainsFunc(append(prefixes("fe80::/64", "ff02::/16"), m.Addresses...), func(s netip.Prefix) bool { return s.Contains(p.destination) })
		return p.hopLimit == 255 && p.extensions == 0 && (onLink || p.source.IsLinkLocalUnicast())
	}
	const udpAndTransactionID = 16
	return len(p.payload) >= udpAndTransactionID &&
		(from == 68 && p.isUDPTo(67) && p.isTo("255.255.255.255") || from == 546 && p.isUDPTo(547) && p.isTo("ff02::1:2"))
}

// icmpError allows errors about connections of the container. As with conntrack, no rule allows others.
func (m *model) icmpError(p ipPacket, frame []byte) verdict {
	quoted, ok := parseIP(frame[14+p.headers+8:], p.source.Is6())
	from, to := quoted.ports()
	c := connection{quoted.protocol, netip.AddrPortFrom(quoted.destination, to), netip.AddrPortFrom(quoted.source, from)}
	switch {
	case !ok || quoted.source != p.destination || !m.connections[c]:
		return forbidden("ICMP error about no connection")
	case c != m.last || len(p.payload) < 8+quoted.headers+8 || wellFormed(quoted) != allowed:
		return optional("the connection may have timed out, or the quote is malformed")
	}
	return allowed
}

// sum returns the one's complement sum of RFC 1071.
func sum(b []byte, more ...uint16) uint16 {
	var n uint32
	for _, word := range more {
		n += uint32(word)
	}
	for i, c := range b {
		n += uint32(c) << (8 * (1 - i%2))
	}
	for n > 0xffff {
		n = n>>16 + n&0xffff
	}
	return uint16(n)
}
