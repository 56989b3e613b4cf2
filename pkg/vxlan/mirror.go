package vxlan

import (
	"encoding/binary"
	"fmt"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// MirrorARP sends the announcements and probes of this host's containers in a segment to the
// other hosts. The kernel does not forward them to a port for which the bridge answers
// (neigh_suppress), so they are copied before the bridge sees them: as with `tc filter add dev
// lpVNI ingress bpf ... action mirred egress mirror dev vxVNI`.
func MirrorARP(ns *netns.NS, vni int) error {
	filter, err := bpf.Assemble(suppressed())
	if err != nil {
		return err
	}
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return err
	}
	defer h.Close()
	port, err := h.LinkByName(portName(vni))
	var device rtnl.Link
	if err == nil {
		device, err = h.LinkByName(Name(vni))
	}
	if err == nil {
		err = mirror(h, port.Index, device.Index, filter)
	}
	if err != nil {
		return fmt.Errorf("mirror ARP of segment %d: %w", vni, err)
	}
	return nil
}

// mirror replaces its earlier filter, and leaves those of others. The library has neither classic BPF nor actions for
// a filter of type bpf.
func mirror(h *rtnl.Handle, from, to int, filter []bpf.RawInstruction) error {
	if err := h.AddClsact(from); err != nil {
		return err
	}
	var program []byte // struct sock_filter, linux/filter.h
	for _, i := range filter {
		program = binary.NativeEndian.AppendUint16(program, i.Op)
		program = append(program, i.Jt, i.Jf)
		program = binary.NativeEndian.AppendUint32(program, i.K)
	}
	options := nl.NewRtAttr(nl.TCA_OPTIONS, nil)
	options.AddRtAttr(nl.TCA_BPF_OPS_LEN, nl.Uint16Attr(uint16(len(filter))))
	options.AddRtAttr(nl.TCA_BPF_OPS, program)
	const egressMirror, pipe = 2, 3 // TCA_EGRESS_MIRROR, TC_ACT_PIPE
	action := options.AddRtAttr(nl.TCA_BPF_ACT, nil).AddRtAttr(nl.TCA_ACT_TAB, nil)
	action.AddRtAttr(nl.TCA_ACT_KIND, nl.ZeroTerminated("mirred"))
	mirred := nl.TcMirred{TcGen: nl.TcGen{Action: pipe}, Eaction: egressMirror, Ifindex: uint32(to)}
	action.AddRtAttr(nl.TCA_ACT_OPTIONS, nil).AddRtAttr(nl.TCA_MIRRED_PARMS, mirred.Serialize())
	const number, priority, ingress = 1, 141, 0xfffffff2         // TC_H_CLSACT with TC_H_MIN_INGRESS
	all := binary.NativeEndian.Uint16([]byte{0, unix.ETH_P_ALL}) // in network byte order
	req := nl.NewNetlinkRequest(unix.RTM_NEWTFILTER, unix.NLM_F_CREATE)
	req.AddData(&nl.TcMsg{
		Family: nl.FAMILY_ALL, Ifindex: int32(from), Handle: number, Parent: ingress, Info: priority<<16 | uint32(all),
	})
	req.AddData(nl.NewRtAttr(nl.TCA_KIND, nl.ZeroTerminated("bpf")))
	req.AddData(options)
	if err := h.Execute(req); err != nil {
		return fmt.Errorf("add a filter: %w", err)
	}
	return nil
}

// suppressed passes the broadcasts and multicasts that br_do_proxy_suppress_arp and
// br_do_suppress_nd of the kernel withhold from ports with neigh_suppress: gratuitous ARP and ARP
// probes (RFC 5227), unsolicited neighbour advertisements (RFC 4861), and the solicitations of
// duplicate address detection (RFC 4862).
func suppressed() []bpf.Instruction {
	const (
		arp, icmpv6   = 14, 14 + 40 // offsets
		solicitation  = 135
		advertisement = 136
		solicited     = 0x40
	)
	pass, drop := bpf.RetConstant{Val: 1}, bpf.RetConstant{Val: 0}
	return []bpf.Instruction{
		bpf.LoadAbsolute{Off: 0, Size: 1},
		bpf.JumpIf{Cond: bpf.JumpBitsSet, Val: 1, SkipTrue: 1},
		drop, // unicast
		bpf.LoadAbsolute{Off: 12, Size: 2},
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: unix.ETH_P_ARP, SkipFalse: 7},
		bpf.LoadAbsolute{Off: arp + 14, Size: 4}, // the sender's address
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: 0, SkipTrue: 3},
		bpf.TAX{},
		bpf.LoadAbsolute{Off: arp + 24, Size: 4}, // the target's
		bpf.JumpIfX{Cond: bpf.JumpEqual, SkipFalse: 1},
		pass,
		drop,
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: unix.ETH_P_IPV6, SkipFalse: 10},
		bpf.LoadAbsolute{Off: 14 + 6, Size: 1}, // next header
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: unix.IPPROTO_ICMPV6, SkipFalse: 8},
		bpf.LoadAbsolute{Off: icmpv6, Size: 1},
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: solicitation, SkipFalse: 2},
		bpf.LoadAbsolute{Off: 14 + 8, Size: 4}, // these octets of the source are 0 only in ::
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: 0, SkipTrue: 3, SkipFalse: 4},
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: advertisement, SkipFalse: 3},
		bpf.LoadAbsolute{Off: icmpv6 + 4, Size: 1},
		bpf.JumpIf{Cond: bpf.JumpBitsSet, Val: solicited, SkipTrue: 1},
		pass,
		drop,
	}
}
