package link

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"strings"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// ErrPeerExists is returned if the name of a veth pair's host end is taken.
var ErrPeerExists = errors.New("an interface with the name of the host's end exists")

// GatewayAddr is the next hop of a container that the host routes to. It is the same
// on all hosts, as is GatewayMAC, so the container needs no ARP to find it.
func GatewayAddr(is4 bool) netip.Addr {
	if is4 {
		return netip.AddrFrom4([4]byte{169, 254, 1, 1})
	}
	return netip.AddrFrom16([16]byte{0: 0xfe, 1: 0x80, 15: 1})
}

// GatewayMAC is the MAC of the host end of veth pairs.
func GatewayMAC() net.HardwareAddr { return net.HardwareAddr{0x02, 'u', 'l', 'h', 'g', 'w'} }

// HostVethName is the name of the host end of the veth pair of an attachment.
func HostVethName(attachment string) string { return fmt.Sprintf("ul%x", hash(attachment, 5)) }

// IsHostVethName reports whether a name has the form of HostVethName.
func IsHostVethName(name string) bool {
	digits, ok := strings.CutPrefix(name, "ul")
	return ok && len(digits) == 10 && strings.Trim(digits, "0123456789abcdef") == ""
}

// SegmentVethName is the name of the segment veth of a VNI: the end of a veth pair that
// is the parent of the links that are in the VXLAN segment.
func SegmentVethName(vni int) string { return "lg" + strconv.Itoa(vni) }

// SegmentVNI is the VNI of the segment veth of a name; 0 if it is none's.
func SegmentVNI(name string) int {
	vni, err := strconv.Atoi(strings.TrimPrefix(name, "lg"))
	if err != nil || vni < 1 || SegmentVethName(vni) != name {
		return 0
	}
	return vni
}

// SegmentOf is the VNI of the segment that l is the veth of; 0 if it is none.
func SegmentOf(l rtnl.Link) int {
	if l.Kind != "veth" || l.Alias != SharedAlias {
		return 0
	}
	return SegmentVNI(l.Name)
}

// Veth is a veth pair. Target.Peer is the end in the handle's namespace.
type Veth struct {
	// MAC of that end; nil leaves it to the kernel.
	MAC net.HardwareAddr
}

// Create creates the pair, down, and returns the index of the end in the target
// namespace. The error wraps ErrExists or ErrPeerExists if a name is taken.
//
// The library cannot set the group of the peer. Without it, a killed process would leave an end that is not recognised
// as ours, and whose name makes each later ADD of the attachment fail.
func (v Veth) Create(h *rtnl.Handle, t Target) (int, error) {
	info, data := linkInfo("veth")
	peer := data.AddRtAttr(nl.VETH_INFO_PEER, nil)
	nl.NewIfInfomsgChild(peer, unix.AF_UNSPEC)
	for _, a := range vethEnd(t.Peer, v.MAC, t.MTU) {
		peer.AddChild(a)
	}
	attrs := append(vethEnd(t.Name, t.MAC, t.MTU), info)
	if t.NetnsFd >= 0 {
		attrs = append(attrs, nl.NewRtAttr(unix.IFLA_NET_NS_FD, nl.Uint32Attr(uint32(t.NetnsFd))))
	}
	index, err := create(h, "veth", t, func(index int) (int, error) {
		return index, h.Execute(linkRequest(unix.RTM_NEWLINK, unix.NLM_F_CREATE|unix.NLM_F_EXCL, index, attrs...))
	})
	if errors.Is(err, ErrExists) && !isNameTaken(h, t) {
		err = ErrPeerExists
	}
	if err != nil {
		return 0, fmt.Errorf("create veth %q with peer %q: %w", t.Name, t.Peer, err)
	}
	return index, nil
}

// vethEnd returns the attributes of one end of a new pair.
func vethEnd(name string, mac net.HardwareAddr, mtu int) []*nl.RtAttr {
	attrs := []*nl.RtAttr{
		nl.NewRtAttr(unix.IFLA_IFNAME, nl.ZeroTerminated(name)), nl.NewRtAttr(unix.IFLA_GROUP, nl.Uint32Attr(Unfinished)),
	}
	if mac != nil {
		attrs = append(attrs, nl.NewRtAttr(unix.IFLA_ADDRESS, mac))
	}
	if mtu > 0 {
		attrs = append(attrs, nl.NewRtAttr(unix.IFLA_MTU, nl.Uint32Attr(uint32(mtu))))
	}
	return attrs
}

// DeleteHostVeth deletes the host end of a veth pair, and so the pair, if it has this
// alias, or none yet.
func DeleteHostVeth(h *rtnl.Handle, name, alias string) error {
	return deleteIf(h, name, func(l rtnl.Link) bool {
		return l.Kind == "veth" && (l.Alias == alias || IsUnfinished(l))
	})
}

// ConfigureHostVeth gives the host end of a veth pair its alias and brings it up. It gets no link-local address from the kernel, which
// would not answer for the first second.
func ConfigureHostVeth(h *rtnl.Handle, index int, alias string) error {
	if err := disableLinkLocal(h, index); err != nil {
		return err
	}
	return h.SetUp(index, alias, nil)
}
