package conflicts

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Fields of the general queries. The robustness and the query interval are the defaults of RFC 3376, which a container adopts.
const (
	maxResponseMillis = 500
	robustness        = 2
	queryInterval     = 125
)

// queryGroups makes the containers behind these host ends repeat their IGMP and MLD reports, by a general query for each
// family. Only the container receives it. An older version of a query would make the container use that version for minutes.
func queryGroups(ends []rtnl.Link) error {
	if len(ends) == 0 {
		return nil
	}
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("open a packet socket: %w", err)
	}
	defer unix.Close(fd)
	// This passes by the tc filters and the rate limit of a host end.
	if err := unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_QDISC_BYPASS, 1); err != nil {
		return fmt.Errorf("set PACKET_QDISC_BYPASS: %w", err)
	}
	var errs []error
	for _, end := range ends {
		for _, query := range [][]byte{igmpQuery(end.MAC), mldQuery(end.MAC)} {
			if err := unix.Sendto(fd, query, 0, &unix.SockaddrLinklayer{Ifindex: end.Index}); err != nil {
				errs = append(errs, fmt.Errorf("query the multicast groups behind %q: %w", end.Name, err))
			}
		}
	}
	return errors.Join(errs...)
}

// igmpQuery returns a general query of IGMPv3 (RFC 3376, section 4.1). Its source 0.0.0.0 takes no part in the election of the
// querier (RFC 4541, section 2.1.1).
func igmpQuery(from net.HardwareAddr) []byte {
	ethernet := slices.Concat([]byte{1, 0, 0x5e, 0, 0, 1}, from, []byte{0x08, 0x00})
	query := []byte{0x11, maxResponseMillis / 100, 8: robustness, queryInterval, 0, 0}
	binary.BigEndian.PutUint16(query[2:], checksum(query))
	// The last four bytes are the option Router Alert.
	header := []byte{0x46, 0xc0, 0, 24 + byte(len(query)), 8: 1, unix.IPPROTO_IGMP, 16: 224, 0, 0, 1, 0x94, 4, 0, 0}
	binary.BigEndian.PutUint16(header[10:], checksum(header))
	return slices.Concat(ethernet, header, query)
}

// mldQuery returns a general query of MLDv2 (RFC 3810, section 5.1). Its source has to be link-local. It is the highest
// such address, which loses every election of the querier.
func mldQuery(from net.HardwareAddr) []byte {
	ethernet := slices.Concat([]byte{0x33, 0x33, 0, 0, 0, 1}, from, []byte{0x86, 0xdd})
	addresses := slices.Concat(netip.MustParseAddr("fe80::ffff:ffff:ffff:ffff").AsSlice(), netip.IPv6LinkLocalAllNodes().AsSlice())
	query := []byte{130, 4: maxResponseMillis >> 8, maxResponseMillis & 0xff, 24: robustness, queryInterval, 0, 0}
	binary.BigEndian.PutUint16(query[2:], checksum(slices.Concat(addresses, []byte{0, byte(len(query)), 0, unix.IPPROTO_ICMPV6}, query)))
	routerAlert := []byte{unix.IPPROTO_ICMPV6, 0, 5, 2, 0, 0, 1, 0}
	header := []byte{0x60, 5: byte(len(routerAlert) + len(query)), unix.IPPROTO_HOPOPTS, 1}
	return slices.Concat(ethernet, header, addresses, routerAlert, query)
}

// checksum returns the Internet checksum (RFC 1071) of an even number of bytes.
func checksum(b []byte) uint16 {
	var sum uint32
	for word := range slices.Chunk(b, 2) {
		sum += uint32(binary.BigEndian.Uint16(word))
	}
	sum = sum>>16 + sum&0xffff
	return ^uint16(sum + sum>>16)
}
