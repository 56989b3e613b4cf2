package main

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"time"
)

// Many kernels lack SCTP. The first two packets of an association show as much as a whole one, and need only a raw socket.
// ../hyperkube/agnhost has this file, too, by a link.

// Chunks of RFC 9260.
const (
	initChunk    = 1
	initAckChunk = 2
	abortChunk   = 6 // from the kernel, if it has SCTP
)

// sctpPacket returns an SCTP packet with an INIT or INIT ACK chunk.
func sctpPacket(chunk byte, source, destination uint16, tag, initiateTag uint32) []byte {
	p := make([]byte, 12+20)
	binary.BigEndian.PutUint16(p, source)
	binary.BigEndian.PutUint16(p[2:], destination)
	binary.BigEndian.PutUint32(p[4:], tag)
	p[12] = chunk
	binary.BigEndian.PutUint16(p[14:], 20)
	binary.BigEndian.PutUint32(p[16:], initiateTag)
	binary.BigEndian.PutUint32(p[20:], 1500) // receiver window
	binary.BigEndian.PutUint16(p[24:], 1)    // outbound streams
	binary.BigEndian.PutUint16(p[26:], 1)    // inbound streams
	binary.LittleEndian.PutUint32(p[8:], crc32.Checksum(p, crc32.MakeTable(crc32.Castagnoli)))
	return p
}

// serveSCTP answers at some ports. The network is ip4:132 or ip6:132.
func serveSCTP(network string, ports ...uint16) error {
	c, err := net.ListenPacket(network, "")
	if err != nil {
		return err
	}
	for {
		p := make([]byte, 1500)
		n, from, err := c.ReadFrom(p)
		if err != nil {
			return err
		}
		port := binary.BigEndian.Uint16(p[2:])
		if n >= 32 && p[12] == initChunk && slices.Contains(ports, port) {
			_, _ = c.WriteTo(sctpPacket(initAckChunk, port, binary.BigEndian.Uint16(p), binary.BigEndian.Uint32(p[16:]), 1), from)
		}
	}
}

func initiateSCTP(address string, deadline time.Time) error {
	to, err := netip.ParseAddrPort(address)
	if err != nil {
		return err
	}
	network := "ip4:132"
	if to.Addr().Is6() {
		network = "ip6:132"
	}
	c, err := net.DialIP(network, nil, &net.IPAddr{IP: to.Addr().AsSlice()})
	if err != nil {
		return err
	}
	defer c.Close()
	_ = c.SetReadDeadline(deadline)
	source, tag := uint16(32768+rand.IntN(28000)), 1+rand.Uint32N(1<<31)
	if _, err := c.Write(sctpPacket(initChunk, source, to.Port(), 0, tag)); err != nil {
		return err
	}
	for {
		p := make([]byte, 1500)
		n, _, err := c.ReadFrom(p) // Read would return the IP header, too
		if err != nil {
			return fmt.Errorf("no answer: %w", err)
		}
		if n >= 16 && binary.BigEndian.Uint16(p) == to.Port() && binary.BigEndian.Uint16(p[2:]) == source && (p[12] == initAckChunk || p[12] == abortChunk) {
			return nil
		}
	}
}
