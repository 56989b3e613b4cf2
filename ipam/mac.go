package ipam

import (
	"encoding/binary"
	"hash/fnv"
	"net"
	"net/netip"
	"strconv"
	"strings"
)

// DefaultMACPrefix is locally administered and unicast, and leaves five octets to be unique.
const DefaultMACPrefix = "02"

// DeriveMAC returns the MAC for the interface that has addr on network: the octets of prefix, then the low
// octets of addr plus a hash of network and seed. The same arguments always give the same MAC.
//
// Within one subnet, MACs are unique if the host part of the addresses fits into the remaining octets. If two
// hosts allocate the same address by mistake, their MACs differ if their seeds do, so the conflict can be
// detected.
func DeriveMAC(prefix, network, seed string, addr netip.Addr) (string, error) {
	head, err := ParseMACPrefix(prefix)
	if err != nil {
		return "", err
	}
	mac := make(net.HardwareAddr, 6)
	n := copy(mac, head)
	h := fnv.New64a()
	_, _ = h.Write([]byte(network + "\x00" + seed))
	offset := binary.BigEndian.AppendUint64(nil, h.Sum64())[2:]
	low := addr.As16()
	carry := 0
	for i := 5; i >= n; i-- {
		sum := int(low[10+i]) + int(offset[i]) + carry
		mac[i], carry = byte(sum), sum>>8
	}
	return mac.String(), nil
}

// macSeed returns the seed of DeriveMAC. It is the UID of the pool, the same on all nodes, if an address may move
// between nodes (reservation, VXLAN segment), or if the prefix has three octets: with the three that remain, seeds
// that differ between hosts would make MACs collide too often.
func (r AllocateRequest) macSeed() string {
	threeOctets := strings.Count(r.MACPrefix, ":") == 2
	if r.Pool.UID != "" && (r.Pool.Sticky || r.Kind.AlwaysReserves() || r.Shared.Segment.VNI != 0 || threeOctets) {
		return r.Pool.UID
	}
	return r.MACSeed
}

// MACFor returns the MAC of the interface if its first address is addr; "" if the request specifies neither MAC
// nor MACPrefix.
func (r AllocateRequest) MACFor(addr netip.Addr) (string, error) {
	if r.MAC != "" || r.MACPrefix == "" {
		return r.MAC, nil
	}
	return DeriveMAC(r.MACPrefix, r.Attachment.Network, r.macSeed(), addr)
}

// ParseMAC parses the MAC of an interface: six octets, unicast and not all zero. path is the path of the field, for
// errors.
func ParseMAC(path, s string) (net.HardwareAddr, error) {
	mac, err := net.ParseMAC(s)
	switch {
	case err != nil || len(mac) != 6:
		return nil, FieldErrorf(path, "%q is not a MAC address such as 02:00:00:00:00:01", s)
	case mac[0]&1 != 0:
		return nil, FieldErrorf(path, "%s is a multicast address; an interface needs a unicast one (second hex digit even)", s)
	case mac.String() == "00:00:00:00:00:00":
		return nil, FieldErrorf(path, "%s cannot be the address of an interface", s)
	}
	return mac, nil
}

// ParseMACPrefix parses one to three colon-separated octets of a unicast MAC.
func ParseMACPrefix(s string) ([]byte, error) {
	parts := strings.Split(s, ":")
	if len(parts) > 3 {
		return nil, FieldErrorf("macPrefix", "%q has %d octets; 1 to 3 leave enough for the rest to be unique", s, len(parts))
	}
	out := make([]byte, len(parts))
	for i, p := range parts {
		octet, err := strconv.ParseUint(p, 16, 8)
		if err != nil || len(p) != 2 {
			return nil, FieldErrorf("macPrefix", "%q is not a list of octets such as 02:42", s)
		}
		out[i] = byte(octet)
	}
	if out[0]&1 != 0 {
		return nil, FieldErrorf("macPrefix", "%q begins a multicast address; the second hex digit must be even", s)
	}
	return out, nil
}
