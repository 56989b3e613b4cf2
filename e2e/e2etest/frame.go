package e2etest

import (
	"encoding/binary"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// BroadcastMAC is the broadcast address of Ethernet.
var BroadcastMAC = net.HardwareAddr{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}

// Ethernet returns a frame with the EtherType kind.
func Ethernet(dst, src net.HardwareAddr, kind uint16, payload ...[]byte) []byte {
	return append(binary.BigEndian.AppendUint16(slices.Concat(dst, src), kind), slices.Concat(payload...)...)
}

// IPv4 returns a packet that is not fragmented.
func IPv4(src, dst netip.Addr, protocol byte, payload []byte) []byte {
	return Fragment(src, dst, protocol, 1, 0, payload)
}

// Fragment returns an IPv4 packet whose flags and fragment offset are in offset.
func Fragment(src, dst netip.Addr, protocol byte, id, offset uint16, payload []byte) []byte {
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

// UDP returns a datagram between two ports, without a checksum.
func UDP(from, to uint16, payload string) []byte {
	h := binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint16(nil, from), to)
	return append(binary.BigEndian.AppendUint16(h, uint16(8+len(payload))), "\x00\x00"+payload...)
}

// DHCPRequest returns a UDP datagram that asks for the address of a MAC.
func DHCPRequest(client net.HardwareAddr, text string) []byte {
	return UDP(68, 67, string(slices.Concat([]byte{1, 1, 6}, make([]byte, 25), client))+text)
}

// Heard returns the names of the attacks in frames that came in.
func Heard(frames []lab.Frame) (names []string) {
	for _, f := range frames {
		if _, rest, ok := strings.Cut(string(f.Raw), "attack "); ok && !f.Outgoing {
			name, _, _ := strings.Cut(rest, ".")
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// SendRaw sends frames by a packet socket.
func SendRaw(ifName string, frames [][]byte) error { return sendPackets(ifName, frames, 0) }

// SendBypass is SendRaw past the qdisc and the tc filters of the interface.
func SendBypass(ifName string, frames [][]byte) error { return sendPackets(ifName, frames, 1) }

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

// SendFrame sends a raw frame, whatever its source address is.
func SendFrame(t *testing.T, n *lab.Namespace, ifName string, frame []byte) {
	t.Helper()
	err := n.Do(func() error {
		i, err := net.InterfaceByName(ifName)
		if err != nil {
			return err
		}
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer unix.Close(fd)
		return unix.Sendto(fd, frame, 0, &unix.SockaddrLinklayer{Ifindex: i.Index})
	})
	if err != nil {
		t.Fatal(err)
	}
}

// ARPReply returns an ARP reply from src to dst that announces addr at mac.
func ARPReply(t *testing.T, src, mac string, addr netip.Addr, dst Station) []byte {
	t.Helper()
	var macs [3]net.HardwareAddr
	for i, text := range []string{src, mac, dst.MAC} {
		var err error
		if macs[i], err = net.ParseMAC(text); err != nil {
			t.Fatal(err)
		}
	}
	frame := slices.Concat(macs[2], macs[0])
	for _, v := range []uint16{lab.TypeARP, 1, lab.TypeIPv4, 0x0604, 2} {
		frame = binary.BigEndian.AppendUint16(frame, v)
	}
	return slices.Concat(frame, macs[1], addr.AsSlice(), macs[2], dst.Addrs[0].AsSlice())
}

// advertisement returns a frame with a router advertisement for the prefix
// 2001:db8:bad::/64 (RFC 4861 4.2, 4.6.2), and with a route to 2001:db8:7::/64 (RFC 4191 2.3).
func advertisement(t *testing.T, mac string) []byte {
	t.Helper()
	from, err := net.ParseMAC(mac)
	if err != nil {
		t.Fatal(err)
	}
	router, all := netip.MustParseAddr("fe80::bad"), netip.MustParseAddr("ff02::1")
	const lifetime = "\x00\x00\x07\x08"
	prefix := slices.Concat([]byte{3, 4, 64, 0xc0}, []byte(lifetime+lifetime), make([]byte, 4), netip.MustParseAddr("2001:db8:bad::").AsSlice())
	route := slices.Concat([]byte{24, 2, 64, 0}, []byte(lifetime), netip.MustParseAddr("2001:db8:7::").AsSlice()[:8])
	body := slices.Concat([]byte{134, 0, 0, 0, 64, 0}, []byte(lifetime[2:]), make([]byte, 8), prefix, route)
	// The checksum includes a pseudo header (RFC 8200 8.1).
	sum := uint32(len(body) + 58)
	for _, part := range [][]byte{router.AsSlice(), all.AsSlice(), body} {
		for ; len(part) > 0; part = part[2:] {
			sum += uint32(binary.BigEndian.Uint16(part))
		}
	}
	binary.BigEndian.PutUint16(body[2:], ^uint16(sum>>16+sum&0xffff))
	header := []byte{0x86, 0xdd, 0x60, 0, 0, 0, 0, byte(len(body)), 58, 255}
	return slices.Concat([]byte{0x33, 0x33, 0, 0, 0, 1}, from, header, router.AsSlice(), all.AsSlice(), body)
}

// AcceptsRA reports whether the namespace configures an address or route from a router
// advertisement that another station sends.
func AcceptsRA(t *testing.T, n *lab.Namespace, from Station, ifName string) bool {
	t.Helper()
	SendFrame(t, from.Namespace, ifName, advertisement(t, from.MAC))
	time.Sleep(200 * time.Millisecond)
	return strings.Contains(Exec(t, n, "ip", "-6", "addr")+Exec(t, n, "ip", "-6", "route"), "db8:bad:")
}
