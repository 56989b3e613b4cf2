package nftables

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"net"
	"net/netip"
	"reflect"
	"slices"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"golang.org/x/sys/unix"
)

// statement is a match or an action of a rule. Its expressions are those that nft generates, so that nft can list them.
// Each statement loads what it needs, from register 1 on.
type statement = []expr.Any

// rule is a rule of an inet table.
type rule struct {
	comment string
	exprs   []expr.Any
}

// newRule returns a rule for IPv4 and IPv6.
func newRule(comment string, statements ...statement) rule {
	return rule{comment, slices.Concat(statements...)}
}

// userData is the comment as the kernel stores it. The kernel does not return expressions as they were written, so the
// comment ends with their checksum, by which rules are compared.
func (r rule) userData() []byte {
	h := fnv.New32a()
	for _, e := range r.exprs {
		b, _ := expr.Marshal(byte(nftables.TableFamilyINet), e) // the transaction reports the error
		h.Write(b)
	}
	return userdata.AppendString(nil, userdata.TypeComment, fmt.Sprintf("%s #%08x", r.comment, h.Sum32()))
}

// ipFamily has what differs between the rules for IPv4 and IPv6.
type ipFamily struct {
	suffix       string // of the names of sets
	note         string // the end of comments
	proto        byte
	addrType     nftables.SetDatatype
	saddr, daddr uint32 // offsets in the header, in bytes
	ctDaddr      expr.CtKey
	multicast    netip.Prefix
}

func ipv4() ipFamily {
	return ipFamily{"4", "", unix.NFPROTO_IPV4, nftables.TypeIPAddr, 12, 16, expr.CtKeyDSTIP,
		netip.MustParsePrefix("224.0.0.0/4")}
}

func ipv6() ipFamily {
	return ipFamily{"6", ", IPv6", unix.NFPROTO_IPV6, nftables.TypeIP6Addr, 8, 24, expr.CtKeyDSTIP6,
		netip.MustParsePrefix("ff00::/8")}
}

func familyOf(a netip.Addr) ipFamily {
	if a.Is4() {
		return ipv4()
	}
	return ipv6()
}

// rule returns a rule for packets of this family.
func (f ipFamily) rule(comment string, statements ...statement) rule {
	return newRule(comment+f.note, metaIs(expr.MetaKeyNFPROTO, expr.CmpOpEq, f.proto), slices.Concat(statements...))
}

// loader returns the expression that loads something into a register.
type loader func(register uint32) expr.Any

// addressAt loads the address at an offset of the IP header.
func (f ipFamily) addressAt(offset uint32) loader {
	return func(register uint32) expr.Any {
		return &expr.Payload{DestRegister: register, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: f.addrType.Bytes}
	}
}

// address is addressAt with register 1.
func (f ipFamily) address(offset uint32) expr.Any { return f.addressAt(offset)(1) }

// areEqual is "update @set { a . a } a . b @set", for a set of pairsOf: nftables compares only with constants. a and b have a
// length of 4 or 16 bytes.
func areEqual(set string, length uint32, a, b loader) statement {
	next := uint32(unix.NFT_REG32_00) + length/4 // behind register 1
	return statement{
		a(1), a(next), &expr.Dynset{SrcRegKey: 1, SetName: set, Operation: unix.NFT_DYNSET_OP_UPDATE},
		a(1), b(next), &expr.Lookup{SourceRegister: 1, SetName: set},
	}
}

// pairsOf returns a set for areEqual. Packets fill it.
func pairsOf(t nftables.SetDatatype) nftables.Set {
	return nftables.Set{KeyType: nftables.MustConcatSetType(t, t), Dynamic: true, HasTimeout: true, Timeout: time.Minute}
}

// sourcePortFrom is "th sport >= 32768".
func sourcePortFrom(first uint16) statement {
	return statement{&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Len: 2},
		&expr.Cmp{Op: expr.CmpOpGte, Register: 1, Data: binary.BigEndian.AppendUint16(nil, first)}}
}

// snatToPorts is "snat ip to ip saddr:1024-32767". A port always becomes the same one, or the next that is free.
func (f ipFamily) snatToPorts(first, last uint16) statement {
	return statement{
		f.address(f.saddr),
		&expr.Immediate{Register: 2, Data: binary.BigEndian.AppendUint16(nil, first)},
		&expr.Immediate{Register: 3, Data: binary.BigEndian.AppendUint16(nil, last)},
		natByOffset{&expr.NAT{Type: expr.NATTypeSourceNAT, Family: uint32(f.proto), RegAddrMin: 1, RegProtoMin: 2, RegProtoMax: 3,
			Specified: true}},
	}
}

// natByOffset is a NAT with NF_NAT_RANGE_PROTO_OFFSET: the new port is the first of the range plus the old one, modulo the size of
// the range. Without the flag it is random. nft does not show the flag, and the library has no field for it; see setOffsetFlag.
type natByOffset struct{ *expr.NAT }

// setOffsetFlag sets the flag of a natByOffset in the last message of the transaction, which is that of its rule.
func setOffsetFlag(c *nftables.Conn, nat natByOffset) {
	const protoOffset = 1 << 5 // of linux/netfilter/nf_nat.h
	messages := reflect.ValueOf(c).Elem().FieldByName("messages")
	encoded, err := expr.Marshal(byte(nftables.TableFamilyINet), nat)
	if err != nil || messages.Len() == 0 {
		return // the transaction reports the error
	}
	data := messages.Index(messages.Len() - 1).FieldByName("Data").Bytes()
	if at := bytes.Index(data, encoded); at >= 0 {
		data[at+len(encoded)-1] |= protoOffset // the flags are its last attribute, in network byte order
	}
}

// in is "ip saddr @set", for the address at an offset.
func (f ipFamily) in(offset uint32, set string) statement {
	return statement{f.address(offset), &expr.Lookup{SourceRegister: 1, SetName: set + f.suffix}}
}

// notIn is "ip saddr != @set".
func (f ipFamily) notIn(offset uint32, set string) statement {
	return statement{f.address(offset), &expr.Lookup{SourceRegister: 1, SetName: set + f.suffix, Invert: true}}
}

// prefix is "ip saddr 10.5.0.0/16", or with expr.CmpOpNeq "ip saddr != 10.5.0.0/16".
func (f ipFamily) prefix(offset uint32, op expr.CmpOp, p netip.Prefix) statement {
	mask := net.CIDRMask(p.Bits(), p.Addr().BitLen())
	return statement{f.address(offset), bitwise(mask, make([]byte, len(mask))),
		&expr.Cmp{Op: op, Register: 1, Data: p.Addr().AsSlice()}}
}

// sentTo is "ct original ip daddr @set". It matches connections of this family only.
func (f ipFamily) sentTo(set string) statement {
	return statement{&expr.Ct{Register: 1, Key: f.ctDaddr}, &expr.Lookup{SourceRegister: 1, SetName: set + f.suffix}}
}

// snatByInterface is "snat ip to oifname map @name". It translates packets of this family only.
func (f ipFamily) snatByInterface(name string) statement {
	return statement{
		&expr.Meta{Key: expr.MetaKeyOIFNAME, Register: 1},
		&expr.Lookup{SourceRegister: 1, DestRegister: 1, IsDestRegSet: true, SetName: name + f.suffix},
		&expr.NAT{Type: expr.NATTypeSourceNAT, Family: uint32(f.proto), RegAddrMin: 1},
	}
}

// metaIs compares a key of one byte, as in "meta l4proto udp".
func metaIs(key expr.MetaKey, op expr.CmpOp, value byte) statement {
	return statement{&expr.Meta{Key: key, Register: 1}, &expr.Cmp{Op: op, Register: 1, Data: []byte{value}}}
}

// transportIn looks up length bytes at an offset of the transport header.
func transportIn(offset, length uint32, set *nftables.Set) statement {
	return statement{
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: offset, Len: length},
		&expr.Lookup{SourceRegister: 1, SetName: set.Name, SetID: set.ID},
	}
}

// hasBit matches if a bit is set in the 32 bits that load reads.
func hasBit(load expr.Any, bit uint32) statement {
	return statement{load, bitwise(hostOrder(bit), hostOrder(0)), &expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: hostOrder(0)}}
}

const dstNAT = 1 << 5 // IPS_DST_NAT of linux/netfilter/nf_conntrack_common.h

// isDNAT is "ct status dnat".
func isDNAT() statement { return hasBit(&expr.Ct{Register: 1, Key: expr.CtKeySTATUS}, dstNAT) }

// isNotDNAT is "ct status ! dnat".
func isNotDNAT() statement {
	return statement{&expr.Ct{Register: 1, Key: expr.CtKeySTATUS}, bitwise(hostOrder(dstNAT), hostOrder(0)),
		&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: hostOrder(0)}}
}

// isInvalid is "ct state invalid".
func isInvalid() statement {
	return hasBit(&expr.Ct{Register: 1, Key: expr.CtKeySTATE}, expr.CtStateBitINVALID)
}

// setMark is "meta mark set meta mark | 0x1000".
func setMark() statement {
	return statement{
		&expr.Meta{Key: expr.MetaKeyMARK, Register: 1},
		bitwise(hostOrder(^uint32(mark)), hostOrder(mark)),
		&expr.Meta{Key: expr.MetaKeyMARK, Register: 1, SourceRegister: true},
	}
}

func accept() statement { return statement{&expr.Verdict{Kind: expr.VerdictAccept}} }

func drop() statement { return statement{&expr.Verdict{Kind: expr.VerdictDrop}} }

func bitwise(mask, xor []byte) expr.Any {
	return &expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: uint32(len(mask)), Mask: mask, Xor: xor}
}

func hostOrder(v uint32) []byte { return binary.NativeEndian.AppendUint32(nil, v) }
