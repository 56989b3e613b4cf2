package security_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// receives reports whether the interface receives a frame with the text while do runs, or
// shortly after.
func receives(t *testing.T, n *lab.Namespace, ifName, text string, do func()) bool {
	t.Helper()
	c, err := n.Capture(t.Context(), ifName)
	if err != nil {
		t.Fatal(err)
	}
	do()
	time.Sleep(200 * time.Millisecond)
	return slices.ContainsFunc(c.Close(), func(f lab.Frame) bool { return !f.Outgoing && strings.Contains(f.String(), text) })
}

// TestForgedARP: on a flat network, a container can forge ARP like any host there, and
// others believe it. In private mode, containers of the same host do not receive the
// forged frames. In source mode, only containers that list the MAC do, but a MAC can be
// forged, too.
func TestForgedARP(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	h1, h2 := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)
	bad := e2etest.Attach(t, b.H1, "bad", e2etest.Conf(t, b.H1, nil))
	neighbour := e2etest.Attach(t, b.H1, "c2", e2etest.Conf(t, b.H1, nil))
	e2etest.PingBoth(t, h1, h2)
	e2etest.Eventually(t, "h2 accepts the forged ARP reply", func() bool { // the kernel ignores replies within a second after the last one
		e2etest.SendFrame(t, bad.Namespace, "eth0", e2etest.ARPReply(t, bad.MAC, bad.MAC, h1.Addrs[0], h2))
		return strings.Contains(e2etest.Exec(t, b.H2.Namespace, "ip", "neigh", "show", h1.Addrs[0].String()), bad.MAC)
	})
	lie := func(from, of string, to *e2etest.Attachment) func() {
		return func() {
			e2etest.SendFrame(t, bad.Namespace, "eth0", e2etest.ARPReply(t, from, of, h1.Addrs[0], to.Station))
		}
	}
	const text = "arp reply 192.0.2.1 is-at"
	if !receives(t, neighbour.Namespace, "eth0", text, lie(bad.MAC, bad.MAC, neighbour)) {
		t.Error("a container in bridge mode does not receive the forged reply, so the other checks prove nothing")
	}
	private := e2etest.Conf(t, b.H1, e2etest.Keys{"mode": "private"})
	p1, p2 := e2etest.Attach(t, b.H1, "p1", private), e2etest.Attach(t, b.H1, "p2", private)
	if receives(t, p2.Namespace, "eth0", text, func() {
		e2etest.SendFrame(t, p1.Namespace, "eth0", e2etest.ARPReply(t, p1.MAC, p1.MAC, h1.Addrs[0], p2.Station))
	}) {
		t.Error("a container in private mode receives the forged reply")
	}
	listens := e2etest.Attach(t, b.H2, "s1", e2etest.Conf(t, b.H2, e2etest.Keys{"mode": "source", "sourceMACs": []string{h1.MAC}}))
	if receives(t, listens.Namespace, "eth0", text, lie(bad.MAC, bad.MAC, listens)) {
		t.Error("a container in source mode receives frames from a MAC that it does not list")
	}
	if !receives(t, listens.Namespace, "eth0", text, lie(h1.MAC, bad.MAC, listens)) {
		t.Error("a container in source mode does not receive frames from a forged MAC that it lists; SECURITY.md says that it does")
	}
}

// TestForgedVLAN: a container on an untagged macvlan without guard can send into the VLANs of the interface. TestGuardAttacks shows that guard
// drops its tagged frames.
func TestForgedVLAN(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	bad, h2 := e2etest.Attach(t, b.H1, "bad", e2etest.Conf(t, b.H1, nil)), e2etest.HostStation(t, b.H2)
	capture, err := b.H1.Capture(t.Context(), lab.Parent)
	if err != nil {
		t.Fatal(err)
	}
	const vlan = 100
	e2etest.SendFrame(t, bad.Namespace, "eth0", slices.Insert(e2etest.ARPReply(t, bad.MAC, bad.MAC, h2.Addrs[0], h2), 12, 0x81, 0, 0, vlan))
	ctx, cancel := context.WithTimeout(t.Context(), e2etest.Soon)
	defer cancel()
	if _, err := capture.Wait(ctx, func(f lab.Frame) bool { return f.Outgoing && f.Type() == unix.ETH_P_8021Q && f.Raw[15] == vlan }); err != nil {
		t.Errorf("the host does not send the tagged frame; SECURITY.md says that it does: %v", err)
	}
}

// TestForwardedToTenants: a host forwards packets of its containers to those of other networks that have routes on the host: hostgw, and
// macvlan with hostAccess.
func TestForwardedToTenants(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	red := e2etest.Attach(t, b.H1, "red", e2etest.HostgwConf(t, b.H1, e2etest.Keys{"name": "red"}))
	blue := e2etest.Attach(t, b.H1, "blue", e2etest.HostgwConf(t, b.H1, e2etest.Keys{"name": "blue", "ipam": json.RawMessage(`{"type": "underlay", "ranges": [[{"subnet": "10.6.0.0/24"}], [{"subnet": "fd06::/64"}]]}`)}))
	e2etest.PingBoth(t, red.Station, blue.Station)
	lan := e2etest.Attach(t, b.H1, "lan", e2etest.WithHostAccess(t, b.H1))
	if !receives(t, lan.Namespace, "eth0", "icmp echo", func() { e2etest.Answered(t, red.Station, lan.Station, time.Second) }) {
		t.Error("the host does not forward to a container with hostAccess; SECURITY.md says that it does")
	}
}

// TestForgedSource: the host drops packets from a routed container unless the source is
// the container's own address. On a node bridge, the source may be any address of the
// bridge's subnets.
func TestForgedSource(t *testing.T) {
	t.Parallel()
	for name, more := range e2etest.HostgwModes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			forgeSources(t, more)
		})
	}
}

func forgeSources(t *testing.T, more e2etest.Keys) {
	b := e2etest.NewRoutedLAN(t)
	for _, h := range []*lab.Host{b.H1, b.H2} {
		e2etest.Exec(t, h.Namespace, "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.default.rp_filter=0", "net.ipv4.conf.eth1.rp_filter=0")
	}
	bad, other := e2etest.Attach(t, b.H1, "bad", e2etest.HostgwConf(t, b.H1, more)), e2etest.Attach(t, b.H1, "other", e2etest.HostgwConf(t, b.H1, more))
	c2 := e2etest.Attach(t, b.H2, "c2", e2etest.HostgwConf(t, b.H2, more))
	e2etest.PingBoth(t, bad.Station, c2.Station)
	passes := func(source string) bool {
		t.Helper()
		to := c2.Addrs[0]
		if strings.Contains(source, ":") {
			to = c2.Addrs[1]
		}
		return receives(t, c2.Namespace, "eth0", " "+source+" > "+to.String()+": ", func() {
			_, _ = bad.Exec(t.Context(), "ping", "-n", "-c", "1", "-W", "0.2", "-I", source, to.String())
		})
	}
	sources := []string{"203.0.113.9", "2001:db8:bad::9"}
	if more == nil {
		sources = append(sources, other.Addrs[0].String(), other.Addrs[1].String())
		e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=2") // strict nevertheless on interfaces without an IPv4 address
	}
	for _, source := range sources {
		e2etest.IP(t, bad.Namespace, "addr add "+source+" dev lo nodad")
		if passes(source) {
			t.Errorf("packets with the forged source %s pass", source)
		}
	}
	// The kernel removes priority tags (VLAN ID 0) on the way: one before the source
	// check and one after it.
	behindTags := func() bool { return passesForged(t, bad.Station, c2.Station, 0x81, 0, 0, 0, 0x81, 0, 0, 0) }
	if behindTags() {
		t.Error("a forged source passes behind two VLAN tags")
	}
	disableSourceCheck(t, b.H1)
	if !behindTags() {
		t.Error("no packet passes behind two VLAN tags without the source check either, so the test proves nothing")
	}
	for _, source := range sources {
		if !passes(source) {
			t.Errorf("the forged source %s does not pass without the source check either, so the test proves nothing", source)
		}
	}
	if more != nil {
		return
	}
	inside, rt := e2etest.NewContainer(t, b.H1, "four")
	conf := e2etest.HostgwConf(t, b.H1, e2etest.Keys{"name": "four", "ipam": json.RawMessage(`{"type": "underlay", "subnet": "10.5.3.0/24"}`)})
	_, err := b.H1.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
	e2etest.WantOK(t, "ADD without IPv6", err)
	four := e2etest.Station{Namespace: inside, MAC: e2etest.MustLink(t, inside, "eth0").MAC}
	e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.ipv6.conf.all.forwarding=1")
	if passesForged(t, four, c2.Station) {
		t.Error("IPv6 packets of a container without IPv6 pass")
	}
	e2etest.Exec(t, b.H1.Namespace, "sh", "-c", "for f in /proc/sys/net/ipv6/conf/ul*/disable_ipv6; do echo 0 >$f; done")
	if !passesForged(t, four, c2.Station) {
		t.Error("IPv6 packets do not pass with IPv6 on the host's interface either, so the test proves nothing")
	}
	remedy := []string{"add table ip6 strict", "add chain ip6 strict in { type filter hook prerouting priority 0; }",
		`add rule ip6 strict in iifname "ul*" fib saddr . iif oif missing drop`}
	text, err := os.ReadFile(filepath.Join("..", "..", "SECURITY.md"))
	if err != nil {
		t.Fatal(err)
	}
	for _, command := range remedy {
		if !strings.Contains(string(text), "    "+command+"\n") {
			t.Errorf("SECURITY.md does not contain %q", command)
		}
		e2etest.Exec(t, b.H1.Namespace, "nft", command)
	}
	if passes(other.Addrs[1].String()) {
		t.Error("the rules of SECURITY.md let a forged source pass")
	}
	e2etest.PingBoth(t, bad.Station, c2.Station)
	e2etest.PingBoth(t, bad.Station, e2etest.HostStation(t, b.H1))
}

// passesForged reports whether an IPv6 packet with a forged source gets from one
// container to another, behind VLAN tags.
func passesForged(t *testing.T, from, to e2etest.Station, tags ...byte) bool {
	t.Helper()
	_, gateway, _ := strings.Cut(e2etest.Exec(t, from.Namespace, "ip", "neigh", "show", "dev", "eth0"), "lladdr ")
	var macs [2]net.HardwareAddr
	for i, text := range []string{strings.Fields(gateway + " none")[0], from.MAC} {
		var err error
		if macs[i], err = net.ParseMAC(text); err != nil {
			t.Fatal(err)
		}
	}
	source := netip.MustParseAddr("2001:db8:bad::9")
	packet := slices.Concat([]byte{0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, 59, 64}, source.AsSlice(), to.Addrs[1].AsSlice())
	return receives(t, to.Namespace, "eth0", fmt.Sprintf(" %s > %s: ", source, to.Addrs[1]), func() {
		e2etest.SendFrame(t, from.Namespace, "eth0", slices.Concat(macs[0], macs[1], tags, packet))
	})
}

// disableSourceCheck removes the host's checks of source addresses. The result is like a
// locked-down kernel, which cannot check IPv6.
func disableSourceCheck(t *testing.T, h *lab.Host) {
	t.Helper()
	e2etest.Exec(t, h.Namespace, "sh", "-c", "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$f; done")
	err := h.Do(func() error {
		all, err := net.Interfaces()
		for _, i := range all {
			if (!strings.HasPrefix(i.Name, "ul") || i.Name == "ul0") && !strings.HasPrefix(i.Name, "br") {
				continue
			}
			const first = 1 << 3 // BPF_F_BEFORE
			attr := struct{ index, fd, kind, flags uint32 }{uint32(i.Index), 0, unix.BPF_TCX_INGRESS, first}
			if _, _, errno := unix.Syscall(unix.SYS_BPF, unix.BPF_PROG_DETACH, uintptr(unsafe.Pointer(&attr)), unsafe.Sizeof(attr)); errno != 0 {
				return fmt.Errorf("%s has no program: %w", i.Name, errno)
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
