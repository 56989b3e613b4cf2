package e2etest

import (
	"fmt"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// Guest is a network namespace that stands in for the guest of a virtual machine in one pod. It has the MAC and the addresses of
// the pod on its eth0.
type Guest struct {
	Station
	Pod *Attachment
	// NIC is the name that the link of the pod has now.
	NIC string
}

// Rewire does to a pod what the bridge binding of KubeVirt does, and returns its guest, which is paused. A veth pair stands in for
// the tap, and a bridge without ports for the dummy interface, which not every kernel has.
func Rewire(h *lab.Host, a *Attachment) *Guest {
	t, name := a.T, a.Runtime.IfName
	t.Helper()
	l := MustLink(t, a.Namespace, name)
	g := &Guest{Station: Station{MAC: l.MAC}, Pod: a, NIC: strings.TrimPrefix(name, "pod") + "-nic"}
	g.Namespace, _ = NewContainer(t, h, "g"+a.ID[strings.LastIndex(a.ID, "-")+1:])
	pod := []string{
		"link add k6t up type bridge",
		"link set " + name + " down",
		"addr flush dev " + name,
		fmt.Sprintf("link set %s name %s address 02:6b:36:74:00:01 master k6t", name, g.NIC),
		"link set " + g.NIC + " type bridge_slave learning off",
		"link set " + g.NIC + " up",
		fmt.Sprintf("link add tap0 up mtu %d type veth peer name eth0 mtu %[1]d address %s netns %s", l.MTU, l.MAC, g.ID),
		fmt.Sprintf("link add %s address %s mtu %d type bridge", name, l.MAC, l.MTU),
	}
	guest := []string{"link set eth0 up"}
	for _, p := range l.Addrs {
		if !p.Addr().IsLinkLocalUnicast() {
			g.Addrs = append(g.Addrs, p.Addr())
			pod, guest = append(pod, fmt.Sprintf("addr add %s dev %s", p, name)), append(guest, fmt.Sprintf("addr add %s dev eth0 nodad", p))
		}
	}
	IP(t, a.Namespace, pod...)
	Exec(t, g.Namespace, "sysctl", "-qw", "net.ipv6.conf.eth0.accept_dad=0")
	IP(t, g.Namespace, guest...)
	return g
}

// Start connects the guest to the bridge of its pod.
func (g *Guest) Start() {
	g.Pod.T.Helper()
	IP(g.Pod.T, g.Pod.Namespace, "link set tap0 master k6t")
}

// Pause disconnects the guest, as at the end of a migration on the source.
func (g *Guest) Pause() {
	g.Pod.T.Helper()
	IP(g.Pod.T, g.Pod.Namespace, "link set tap0 nomaster")
}

// Resume is Start on the target of a migration: QEMU then sends a RARP request with the MAC of the guest.
func (g *Guest) Resume() {
	g.Pod.T.Helper()
	g.Start()
	mac, none := g.HardwareAddr(), make([]byte, 4)
	g.Transmit(g.Pod.T, Ethernet(BroadcastMAC, mac, unix.ETH_P_RARP, []byte{0, 1, 8, 0, 6, 4, 0, 3}, mac, none, mac, none, make([]byte, 18)))
}
