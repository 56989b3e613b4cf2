package ipam

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// ParseAllowedAddresses parses the key allowedAddresses: addresses such as 192.0.2.250, and prefixes such as 10.8.0.0/16.
// field is the path of the list. Errors are *FieldError.
func ParseAllowedAddresses(field string, texts []string) ([]netip.Prefix, error) {
	var out []netip.Prefix
	for i, text := range texts {
		p, err := netip.ParsePrefix(text)
		if addr, addrErr := loadAddr(field, text); addrErr == nil {
			p, err = addr.Prefix(addr.BitLen())
		}
		if err != nil {
			return nil, FieldErrorf(fmt.Sprintf("%s[%d]", field, i),
				"%q is neither an address such as 192.0.2.250 nor a prefix such as 10.8.0.0/16", text)
		}
		if p != p.Masked() { // as keepalived.conf has a virtual address
			return nil, FieldErrorf(fmt.Sprintf("%s[%d]", field, i), "%q has bits set after its prefix; write %s for this address, or %s for all of the subnet", text, p.Addr(), p.Masked())
		}
		out = append(out, p)
	}
	return out, nil
}

// MACRange is the set of unicast MACs whose first Bits bits are those of MAC. The other bits of MAC are zero.
type MACRange struct {
	MAC  [6]byte
	Bits int
}

const macBits = 48

// String returns the range as ParseMACRanges reads it: "52:54:00:00:00:00/24", or a single MAC without a length.
func (r MACRange) String() string {
	mac := net.HardwareAddr(r.MAC[:]).String()
	if r.Bits == macBits {
		return mac
	}
	return mac + "/" + strconv.Itoa(r.Bits)
}

// masked returns the range without the bits after its prefix.
func (r MACRange) masked() MACRange {
	var octets [8]byte
	copy(octets[:], r.MAC[:])
	binary.BigEndian.PutUint64(octets[:], binary.BigEndian.Uint64(octets[:])&^(^uint64(0)>>r.Bits))
	return MACRange{MAC: [6]byte(octets[:]), Bits: r.Bits}
}

// ParseMACRanges parses the key allowedMACs: MACs such as 52:54:00:12:34:56, and prefixes such as 52:54:00:00:00:00/24.
// field is the path of the list. Errors are *FieldError.
func ParseMACRanges(field string, texts []string) ([]MACRange, error) {
	var out []MACRange
	for i, text := range texts {
		r, err := parseMACRange(fmt.Sprintf("%s[%d]", field, i), text)
		if err != nil {
			return nil, err
		}
		out = append(out, r)
	}
	return out, nil
}

func parseMACRange(path, text string) (MACRange, error) {
	address, length, isPrefix := strings.Cut(text, "/")
	if !isPrefix {
		length = strconv.Itoa(macBits)
	}
	mac, macErr := net.ParseMAC(address)
	bits, bitsErr := strconv.ParseUint(length, 10, 8)
	if macErr != nil || len(mac) != 6 || bitsErr != nil || bits > macBits {
		return MACRange{}, FieldErrorf(path,
			"%q is neither a MAC address such as 52:54:00:12:34:56 nor a prefix such as 52:54:00:00:00:00/24", text)
	}
	switch r := (MACRange{MAC: [6]byte(mac), Bits: int(bits)}); {
	case mac[0]&1 != 0:
		return MACRange{}, FieldErrorf(path,
			"%s is a multicast address; frames are sent from unicast ones (second hex digit even)", text)
	case r == MACRange{Bits: macBits}:
		return MACRange{}, FieldErrorf(path, "%s cannot be the address of an interface; to allow all, write %s", text, MACRange{})
	case r != r.masked():
		return MACRange{}, FieldErrorf(path, "%s has bits set after its prefix; the prefix is %s", text, r.masked())
	default:
		return r, nil
	}
}

const (
	// MaxEtherTypes is how many values allowedEtherTypes can have.
	MaxEtherTypes = 8
	// minEtherType is the smallest EtherType. The field has the length of the frame if it is less (IEEE 802.3, 3.2.6).
	minEtherType = 0x0600
)

// ParseEtherTypes parses the key allowedEtherTypes: hexadecimal numbers such as "0x88cc". It returns each value once.
// field is the path of the list. Errors are *FieldError.
func ParseEtherTypes(field string, texts []string) ([]uint16, error) {
	if len(texts) > MaxEtherTypes {
		return nil, FieldErrorf(field, "has %d values; use at most %d, or a network without guard", len(texts), MaxEtherTypes)
	}
	var out []uint16
	for i, text := range texts {
		etherType, err := parseEtherType(fmt.Sprintf("%s[%d]", field, i), text)
		if err != nil {
			return nil, err
		}
		if !slices.Contains(out, etherType) {
			out = append(out, etherType)
		}
	}
	return out, nil
}

func parseEtherType(path, text string) (uint16, error) {
	digits, isHex := strings.CutPrefix(strings.ToLower(text), "0x")
	n, err := strconv.ParseUint(digits, 16, 16)
	if !isHex || err != nil {
		return 0, FieldErrorf(path, `%q is not an EtherType such as "0x88cc"`, text)
	}
	if n < minEtherType {
		return 0, FieldErrorf(path,
			"%s is a length, since EtherTypes begin at 0x0600; for frames with an LLC header, use a network without guard", text)
	}
	switch n {
	case 0x8100, 0x88a8, 0x9100, 0x9200, 0x9300:
		return 0, FieldErrorf(path,
			"%s is a VLAN tag, which would hide a frame from all checks; attach the container to the VLAN with the key vlan", text)
	case 0x0800, 0x0806, 0x86dd:
		return 0, FieldErrorf(path,
			"%s is IPv4, ARP or IPv6, which guard always carries and checks; remove it, and add further addresses to allowedAddresses", text)
	}
	return uint16(n), nil
}
