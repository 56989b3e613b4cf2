package guard

import (
	"encoding/binary"
	"errors"
	"slices"
	"testing"
	"unsafe"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// This file has the ways in which a container sends frames of its own making. Its functions run in the container's namespace.

var native = binary.NativeEndian

// sender is one way to send. An error of send means that the kernel has refused the frame.
type sender struct {
	name string
	can  func(offload) bool
	send func(sample) error
	tags bool // the frame gets a VLAN tag
}

func newSenders(t *testing.T, index int) []sender {
	h, err := rtnl.Open()
	must(t, err)
	defer h.Close()
	// As a VLAN interface does. The mark is the VLAN plus 1.
	setProgram(t, h, index, true,
		asm.LoadMem(asm.R3, asm.R1, 8, asm.Word), asm.JEq.Imm(asm.R3, 0, "end"), asm.Sub.Imm(asm.R3, 1),
		asm.Mov.Imm(asm.R2, int32(swap(unix.ETH_P_8021Q))), asm.FnSkbVlanPush.Call(),
		asm.Mov.Imm(asm.R0, 0).WithSymbol("end"), asm.Return())
	noTunnel := func(o offload) bool { return o.inner == 0 }
	socket := func(level, option, value int) func(sample) error {
		fd := packetSocket(t, index, 0)
		must(t, errors.Join(unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_VNET_HDR, 1), unix.SetsockoptInt(fd, level, option, value)))
		return func(s sample) error { return write(fd, s.virtioHeader()[:10], s.frame) }
	}
	tagged := []func(sample) error{socket(unix.SOL_SOCKET, unix.SO_MARK, 1), socket(unix.SOL_SOCKET, unix.SO_MARK, 8)}
	return []sender{
		{name: "packet socket", can: noTunnel, send: socket(unix.SOL_PACKET, unix.PACKET_QDISC_BYPASS, 0)},
		{name: "PACKET_QDISC_BYPASS", can: noTunnel, send: socket(unix.SOL_PACKET, unix.PACKET_QDISC_BYPASS, 1)},
		{name: "PACKET_TX_RING", can: noTunnel, send: newRing(t, index)},
		{name: "tap", can: func(offload) bool { return true }, send: newTap(t, h, index)},
		newXDP(t, index),
		{name: "VLAN tag in the skb", can: noTunnel, tags: true, send: func(s sample) error { return tagged[len(s.frame)%2](s) }},
	}
}

// virtioHeader returns a struct virtio_net_hdr_v1_hash_tunnel. Its first 10 bytes are a struct virtio_net_hdr.
func (o offload) virtioHeader() []byte {
	h := []byte{0, o.gso}
	if o.checksum {
		h[0] = unix.VIRTIO_NET_HDR_F_NEEDS_CSUM
	}
	for _, field := range []int{o.linear, o.size, o.start, o.offset, 9: o.outer, o.inner} {
		h = native.AppendUint16(h, uint16(field))
	}
	return h
}

func write(fd int, parts ...[]byte) error {
	_, err := unix.Write(fd, slices.Concat(parts...))
	return err
}

func openSocket(t *testing.T, family, kind int) int {
	fd, err := unix.Socket(family, kind|unix.SOCK_CLOEXEC, 0)
	must(t, err)
	t.Cleanup(func() { unix.Close(fd) })
	return fd
}

// packetSocket receives the frames of an EtherType; 0: none.
func packetSocket(t *testing.T, index int, etherType uint16) int {
	fd := openSocket(t, unix.AF_PACKET, unix.SOCK_RAW)
	must(t, unix.Bind(fd, &unix.SockaddrLinklayer{Ifindex: index, Protocol: swap(etherType)}))
	return fd
}

// mapMemory maps a ring of a socket, or new memory if fd is -1.
func mapMemory(t *testing.T, fd int, offset int64, size int) []byte {
	flags := unix.MAP_SHARED
	if fd < 0 {
		flags = unix.MAP_PRIVATE | unix.MAP_ANONYMOUS
	}
	b, err := unix.Mmap(fd, offset, size, unix.PROT_READ|unix.PROT_WRITE, flags)
	must(t, err)
	t.Cleanup(func() { must(t, unix.Munmap(b)) })
	return b
}

func setProgram(t *testing.T, h *rtnl.Handle, index int, egress bool, instructions ...asm.Instruction) {
	p, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.SchedCLS, Instructions: instructions})
	must(t, err)
	defer p.Close()
	must(t, h.SetFilter(index, egress, 1, "container", p.FD()))
}

// newRing sends by a ring of one frame.
func newRing(t *testing.T, index int) func(sample) error {
	const size, data = 1 << 16, 32 // behind struct tpacket2_hdr
	fd := packetSocket(t, index, 0)
	must(t, errors.Join(unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_VNET_HDR, 1), unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_VERSION, unix.TPACKET_V2),
		unix.SetsockoptTpacketReq(fd, unix.SOL_PACKET, unix.PACKET_TX_RING, &unix.TpacketReq{Block_size: size, Block_nr: 1, Frame_size: size, Frame_nr: 1})))
	ring := mapMemory(t, fd, 0, size)
	return func(s sample) error {
		native.PutUint32(ring[4:], uint32(copy(ring[data:], append(s.virtioHeader()[:10], s.frame...))))
		native.PutUint32(ring, unix.TP_STATUS_SEND_REQUEST)
		return unix.Send(fd, nil, unix.MSG_DONTWAIT)
	}
}

// newTap sends as a virtual machine in the container does, whose tap a bridge or a filter connects to the interface.
func newTap(t *testing.T, h *rtnl.Handle, index int) func(sample) error {
	tap := &netlink.Tuntap{
		LinkAttrs: netlink.LinkAttrs{Name: "tap0"}, Mode: netlink.TUNTAP_MODE_TAP, Flags: netlink.TUNTAP_NO_PI | netlink.TUNTAP_VNET_HDR, Queues: 1, NonPersist: true,
	}
	must(t, netlink.LinkAdd(tap))
	t.Cleanup(func() { tap.Fds[0].Close() })
	fd := int(tap.Fds[0].Fd())
	must(t, errors.Join(unix.IoctlSetPointerInt(fd, unix.TUNSETVNETHDRSZ, len(offload{}.virtioHeader())), netlink.LinkSetUp(tap)))
	const tunnels = 0x80 // TUN_F_UDP_TUNNEL_GSO
	if err := unix.IoctlSetInt(fd, unix.TUNSETOFFLOAD, unix.TUN_F_CSUM|unix.TUN_F_TSO4|unix.TUN_F_TSO6|tunnels); err != nil {
		t.Logf("before Linux 6.17, a tap cannot ask for the segmentation of tunnels: %v", err)
	}
	setProgram(t, h, tap.Index, false, asm.Mov.Imm(asm.R1, int32(index)), asm.Mov.Imm(asm.R2, 0), asm.FnRedirect.Call(), asm.Return())
	return func(s sample) error { return write(fd, s.virtioHeader(), s.frame) }
}

// newXDP sends by AF_XDP, with rings of one entry.
func newXDP(t *testing.T, index int) sender {
	const size, data, metadata = 4096, 256, 24 // struct xsk_tx_metadata precedes the frame
	fd, memory := openSocket(t, unix.AF_XDP, unix.SOCK_RAW), mapMemory(t, -1, 0, 1<<16)
	register := func(flags, metadata uint32) error {
		r := unix.XDPUmemReg{Addr: uint64(uintptr(unsafe.Pointer(&memory[0]))), Len: uint64(len(memory)), Size: size, Flags: flags, Tx_metadata_len: metadata}
		b, err := binary.Append(nil, native, r)
		return errors.Join(err, unix.SetsockoptString(fd, unix.SOL_XDP, unix.XDP_UMEM_REG, string(b)))
	}
	refusal := register(unix.XDP_UMEM_TX_METADATA_LEN, metadata)
	if refusal != nil {
		t.Logf("before Linux 6.11, AF_XDP sends without offloads here: %v", refusal)
		must(t, register(0, 0))
	}
	for _, ring := range []int{unix.XDP_UMEM_FILL_RING, unix.XDP_UMEM_COMPLETION_RING, unix.XDP_TX_RING} {
		must(t, unix.SetsockoptInt(fd, unix.SOL_XDP, ring, 1))
	}
	var at unix.XDPMmapOffsets
	length := uint32(unsafe.Sizeof(at))
	if _, _, err := unix.Syscall6(unix.SYS_GETSOCKOPT, uintptr(fd), unix.SOL_XDP, unix.XDP_MMAP_OFFSETS, uintptr(unsafe.Pointer(&at)), uintptr(unsafe.Pointer(&length)), 0); err != 0 {
		t.Fatal(err)
	}
	tx, done := mapMemory(t, fd, unix.XDP_PGOFF_TX_RING, int(at.Tx.Desc)+16), mapMemory(t, fd, unix.XDP_UMEM_PGOFF_COMPLETION_RING, int(at.Cr.Desc)+8)
	must(t, unix.Bind(fd, &unix.SockaddrXDP{Flags: unix.XDP_COPY, Ifindex: uint32(index)}))
	send := func(s sample) error {
		if len(s.frame) < 14 || s.checksum && s.start+s.offset+2 > len(s.frame) {
			return unix.EINVAL // as the kernel does, but it would leave the descriptor in the ring
		}
		var options uint32
		if s.checksum {
			options = unix.XDP_TX_METADATA
			native.PutUint64(memory[data-metadata:], unix.XDP_TXMD_FLAGS_CHECKSUM)
			native.PutUint16(memory[data-metadata+8:], uint16(s.start))
			native.PutUint16(memory[data-metadata+10:], uint16(s.offset))
		}
		_, err := binary.Encode(tx[at.Tx.Desc:], native, unix.XDPDesc{Addr: data, Len: uint32(copy(memory[data:], s.frame)), Options: options})
		copy(done[at.Cr.Consumer:], done[at.Cr.Producer:][:4])
		native.PutUint32(tx[at.Tx.Producer:], native.Uint32(tx[at.Tx.Producer:])+1)
		return errors.Join(err, unix.Send(fd, nil, unix.MSG_DONTWAIT))
	}
	return sender{name: "AF_XDP", send: send, can: func(o offload) bool { return o.gso == 0 && (refusal == nil || !o.checksum) }}
}
