package link

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"os"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

const sourcesProgram = "ipv6_sources"

// FilterIPv6Sources drops IPv6 packets that come in by a link unless their source is in one of the prefixes, or link-local. An eBPF program
// on the link does it, so it costs other links nothing, and is deleted with the link. Kernels in lockdown mode, and those without eBPF for
// tc, drop nothing; a line on standard error says so.
func FilterIPv6Sources(index int, from ...netip.Prefix) error {
	program, err := sourceCheck(from)
	if err == nil {
		defer program.Close()
		if err = AttachFirst(index, false, sourcesProgram, program); errors.Is(err, ErrNoTCX) {
			err = attachByTC(index, program)
		}
	}
	if err == nil {
		return nil
	}
	err = fmt.Errorf("filter IPv6 sources on link %d: %w", index, err)
	for _, unsupported := range []error{unix.EPERM, unix.ENOSYS, unix.ENOENT, unix.EOPNOTSUPP, ebpf.ErrNotSupported} {
		if errors.Is(err, unsupported) {
			fmt.Fprintf(os.Stderr, "underlay: the host accepts IPv6 packets with forged sources: %v\n", err)
			return nil
		}
	}
	return err
}

// attachByTC attaches the program on kernels before 6.6, which have no tcx. It runs after the programs of package guard.
func attachByTC(index int, program *ebpf.Program) error {
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	return h.SetFilter(index, false, 2, sourcesProgram, program.FD())
}

// sourceCheck loads the program of FilterIPv6Sources.
func sourceCheck(from []netip.Prefix) (*ebpf.Program, error) {
	const (
		etherType  = 12
		source     = 14 + 8 // in the frame
		next, drop = -1, 2  // enum tcx_action_base; TC_ACT_UNSPEC and TC_ACT_SHOT are the same
	)
	// A host without an address sends from ::.
	prefixes := slices.Concat(from, []netip.Prefix{netip.PrefixFrom(netip.IPv6Unspecified(), 128), netip.MustParsePrefix("fe80::/10")})
	label := func(i int) string { return fmt.Sprint("prefix", i) }
	dropped := label(len(prefixes))
	text := asm.Instructions{
		asm.Mov.Reg(asm.R6, asm.R1), // loads want the packet in register 6
		asm.LoadAbs(etherType, asm.Half),
		// The kernel has removed one VLAN tag. It would remove a second one later, and handle the IPv6 packet behind it.
		asm.JEq.Imm32(asm.R0, unix.ETH_P_8021Q, dropped),
		asm.JEq.Imm32(asm.R0, unix.ETH_P_8021AD, dropped),
		asm.JNE.Imm32(asm.R0, unix.ETH_P_IPV6, "passed"),
	}
	for i, p := range prefixes {
		var match asm.Instructions
		addr := p.Masked().Addr().As16()
		for at := 0; at == 0 || at < p.Bits(); at += 32 {
			mask := uint32(math.MaxUint32) << (32 - min(32, p.Bits()-at))
			match = append(match, asm.LoadAbs(int32(source+at/8), asm.Word), asm.And.Imm32(asm.R0, int32(mask)),
				asm.JNE.Imm32(asm.R0, int32(binary.BigEndian.Uint32(addr[at/8:])), label(i+1)))
		}
		match[0] = match[0].WithSymbol(label(i))
		text = append(append(text, match...), asm.Ja.Label("passed"))
	}
	text = append(text,
		asm.Mov.Imm(asm.R0, drop).WithSymbol(dropped), asm.Return(),
		asm.Mov.Imm(asm.R0, next).WithSymbol("passed"), asm.Return())
	return ebpf.NewProgram(&ebpf.ProgramSpec{Name: sourcesProgram, Type: ebpf.SchedCLS, Instructions: text, License: "Apache-2.0"})
}
