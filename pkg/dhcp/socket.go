// Package dhcp has what plugins and the agent both need of DHCP (RFC 2131): its datagrams on a link, and the release of a lease.
// The rest of the protocol is in pkg/agent/leases.
//
// Messages are whole frames on a packet socket. So they depend on no address, route or firewall of the container, and they pass also
// where the link is a port of a bridge, behind which a virtual machine has the MAC and the address.
package dhcp

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

const (
	serverPort, clientPort              = 67, 68
	ethernetHeader, ipHeader, udpHeader = 14, 20, 8
	// MaxMessage is the size of the longest IP packet that is received, in bytes.
	MaxMessage = 1500
)

// Peer is one end of a datagram.
type Peer struct {
	MAC  net.HardwareAddr
	Addr netip.Addr
}

// Broadcast returns the Peer that stands for all servers.
func Broadcast() Peer {
	return Peer{net.HardwareAddr{255, 255, 255, 255, 255, 255}, netip.AddrFrom4([4]byte{255, 255, 255, 255})}
}

// Socket is the socket of a client on one link.
type Socket struct{ file *os.File }

// Open opens a socket on a link of the thread's network namespace.
func Open(index int) (*Socket, error) { return open(index, nil) }

// OpenHostEnd opens a socket on the host end of a veth pair. It receives what goes to the container, and nothing that this sends.
func OpenHostEnd(index int) (*Socket, error) {
	const packetType = 0xfffff000 + 4 // SKF_AD_OFF + SKF_AD_PKTTYPE
	return open(index, []unix.SockFilter{{Code: load | unix.BPF_W, K: packetType}, {Code: equals, K: unix.PACKET_OUTGOING, Jt: 1}, {Code: unix.BPF_RET}})
}

// Instructions of socket filters.
const load, equals = unix.BPF_LD | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K

// open opens a socket whose filter begins with some instructions.
func open(index int, first []unix.SockFilter) (*Socket, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("packet socket: %w", err)
	}
	filter := slices.Concat(first, []unix.SockFilter{ // ip and udp dst port 68
		{Code: load | unix.BPF_H, K: 12}, {Code: equals, K: unix.ETH_P_IP, Jf: 6},
		{Code: load | unix.BPF_B, K: ethernetHeader + 9}, {Code: equals, K: unix.IPPROTO_UDP, Jf: 4},
		{Code: unix.BPF_LDX | unix.BPF_B | unix.BPF_MSH, K: ethernetHeader},
		{Code: unix.BPF_LD | unix.BPF_H | unix.BPF_IND, K: ethernetHeader + 2}, {Code: equals, K: clientPort, Jf: 1},
		{Code: unix.BPF_RET, K: ethernetHeader + MaxMessage}, {Code: unix.BPF_RET},
	})
	err = unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]})
	if err == nil { // a socket for IPv4 alone would not get the frames that a bridge takes
		all := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, unix.ETH_P_ALL))
		err = unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: all, Ifindex: index})
	}
	if err != nil {
		unix.Close(fd)
		return nil, fmt.Errorf("packet socket: %w", err)
	}
	return &Socket{os.NewFile(uintptr(fd), "packet socket")}, nil
}

// Close closes the socket, and ends a Receive.
func (s *Socket) Close() error { return s.file.Close() }

// Send sends a message to servers. A full queue loses it, as the network may.
func (s *Socket) Send(from, to Peer, message []byte) error {
	if _, err := s.file.Write(frameOf(from, to, message)); !errors.Is(err, unix.ENOBUFS) {
		return err
	}
	return nil
}

// Receive returns the next message to any client, and the MAC of its sender. At the deadline the error is os.ErrDeadlineExceeded.
func (s *Socket) Receive(deadline time.Time) (message []byte, from net.HardwareAddr, err error) {
	if err := s.file.SetReadDeadline(deadline); err != nil {
		return nil, nil, err
	}
	for frame := make([]byte, ethernetHeader+MaxMessage); ; {
		n, err := s.file.Read(frame)
		if errors.Is(err, unix.ENETDOWN) { // said once; a host end is down while its parent has no carrier
			continue
		}
		if err != nil {
			return nil, nil, err
		}
		if message, from, ok := ParseFrame(frame[:n]); ok {
			return message, from, nil
		}
	}
}

// ParseFrame returns the message in a frame from a server to a client, and its source MAC. It checks no checksum: a server on a
// virtual link leaves that to hardware which the frame never passes.
func ParseFrame(frame []byte) (message []byte, from net.HardwareAddr, ok bool) {
	if len(frame) < ethernetHeader+ipHeader || frame[6]&1 != 0 {
		return nil, nil, false
	}
	ip, get := frame[ethernetHeader:], binary.BigEndian.Uint16
	header, total, fragment := int(ip[0]&0xf)*4, int(get(ip[2:])), get(ip[6:])&0x3fff != 0
	if ip[0]>>4 != 4 || ip[9] != unix.IPPROTO_UDP || fragment || header < ipHeader || total < header+udpHeader || total > len(ip) {
		return nil, nil, false
	}
	udp := ip[header:total]
	length := int(get(udp[4:]))
	if get(udp) != serverPort || get(udp[2:]) != clientPort || length < udpHeader || length > len(udp) {
		return nil, nil, false
	}
	return udp[udpHeader:length], frame[6:12], true
}

func frameOf(from, to Peer, message []byte) []byte {
	put := binary.BigEndian.PutUint16
	addrs := append(from.Addr.AsSlice(), to.Addr.AsSlice()...)
	udp := append(make([]byte, udpHeader), message...)
	put(udp, clientPort)
	put(udp[2:], serverPort)
	put(udp[4:], uint16(len(udp)))
	put(udp[6:], checksum(slices.Concat(addrs, []byte{0, unix.IPPROTO_UDP}, udp[4:6], udp)))
	ip := append([]byte{0x45, 8: 64, unix.IPPROTO_UDP, 11: 0}, addrs...)
	put(ip[2:], uint16(ipHeader+len(udp)))
	put(ip[10:], checksum(ip))
	return slices.Concat([]byte(to.MAC), from.MAC, []byte{8, 0}, ip, udp)
}

// checksum is that of RFC 1071.
func checksum(b []byte) uint16 {
	var sum uint32
	for i, octet := range b {
		sum += uint32(octet) << (8 * (1 - i%2))
	}
	for sum > 0xffff {
		sum = sum>>16 + sum&0xffff
	}
	return ^uint16(sum)
}
