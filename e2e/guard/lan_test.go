package guard_test

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestGuardEtherTypes: a container wakes other machines by Wake-on-LAN, unless a policy isolates it. Other protocols than ARP
// and IP pass by the key that the drop counter names.
func TestGuardEtherTypes(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{"noegress": "policyTypes: [Egress]", "noingress": "policyTypes: [Ingress]"})
	host := e2etest.HostStation(t, g.Host)
	frames := func(from, to e2etest.Station) [][]byte {
		magic := slices.Concat(e2etest.BroadcastMAC, bytes.Repeat(to.HardwareAddr(), 16))
		frame := func(kind uint16, name string) []byte {
			return e2etest.Ethernet(to.HardwareAddr(), from.HardwareAddr(), kind, magic, []byte(nameTag(name)))
		}
		return [][]byte{frame(0x0842, "wake"), frame(0x88b5, "88b5"), frame(0x88b6, "88b6"),
			ipFrame(e2etest.BroadcastMAC, from.HardwareAddr(), from.Addrs[0], everyone[0], unix.IPPROTO_UDP, e2etest.UDP(9, 9, string(magic)+nameTag("wake by UDP"))),
			append(arpFrame(to.HardwareAddr(), from.HardwareAddr(), 1, from.HardwareAddr(), from.Addrs[0], make([]byte, 6), host.Addrs[0]), nameTag("ARP")...)}
	}
	isolated, usual := []string{"ARP"}, []string{"ARP", "wake", "wake by UDP"}
	byKey := slices.Concat(usual, []string{"88b5"})
	all := slices.Concat(byKey, []string{"88b6"})
	byDefault := g.attach("default", "lan", 102, nil)
	for _, tt := range []struct {
		*e2etest.Attachment
		sends, receives []string
	}{
		{g.control("plain", 101), all, all},
		{byDefault, usual, usual},
		{g.attach("key", "key", 103, e2etest.Keys{"allowedEtherTypes": []string{"0x88b5"}}), byKey, byKey},
		{g.attach("noegress", "noegress", 104, nil), isolated, usual},
		{g.attach("noingress", "noingress", 105, nil), usual, isolated},
	} {
		wantArrivals(t, "from "+tt.ID, g.far.Tap(t), tt.sends, func() { tt.Transmit(t, frames(tt.Station, g.far)...) })
		wantArrivals(t, "to "+tt.ID, tt.Tap(t), tt.receives, func() { g.far.Transmit(t, frames(g.far, tt.Station)...) })
	}
	g.wantDrops(byDefault, "protocol", "allowedEtherTypes")
}

// TestGuardAllowedMACs: a container has a macvlan of its own, as for a virtual machine, by the key that the drop counter
// names. The parent is a bridge, which filters by MAC address as a NIC does.
func TestGuardAllowedMACs(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, nil)
	e2etest.IP(t, g.Namespace, "addr flush dev eth1", "link add name br1 up type bridge mcast_snooping 0", "link set eth1 master br1")
	// nest returns a namespace with a macvlan on the interface of a container.
	nest := func(a *e2etest.Attachment, mac string, n int) e2etest.Station {
		s := e2etest.Station{MAC: mac, Addrs: e2etest.ParseAddrs(fmt.Sprint("192.0.2.", n), fmt.Sprint("2001:db8::", n))}
		s.Namespace, _ = e2etest.NewContainer(t, g.Host, fmt.Sprint("nested", n))
		e2etest.IP(t, a.Namespace, "link add link eth0 name nested address "+mac+" type macvlan mode bridge", "link set nested netns "+s.ID+" name eth0")
		e2etest.IP(t, s.Namespace, "link set eth0 up", fmt.Sprintf("addr add %s/24 dev eth0", s.Addrs[0]), fmt.Sprintf("addr add %s/64 dev eth0 nodad", s.Addrs[1]))
		return s
	}
	promiscuous := func() bool {
		return !strings.Contains(e2etest.Exec(t, g.Namespace, "ip", "-d", "link", "show", "br1"), "promiscuity 0")
	}

	more := e2etest.Keys{"master": "br1", "allowedAddresses": []string{"192.0.2.208/28", "2001:db8::200/120"}}
	without := g.attach("without", "without", 101, more)
	with := g.attach("with", "with", 102, e2etest.Merged(more, e2etest.Keys{"allowedMACs": []string{"52:54:00:00:00:00/24"}}))
	allowed := nest(with, "52:54:00:12:34:56", 210)
	e2etest.PingBoth(t, allowed, g.far)
	e2etest.PingBoth(t, allowed, without.Station)
	e2etest.NoReplies(t, [2]e2etest.Station{nest(with, "52:54:01:12:34:56", 211), g.far}, [2]e2etest.Station{nest(without, "52:54:00:12:34:57", 212), g.far})
	g.wantDrops(without, "source MAC", "allowedMACs")

	if !promiscuous() {
		t.Error("the parent is not promiscuous")
	}
	with.Del()
	without.Del()
	if promiscuous() {
		t.Error("the parent is promiscuous after its last container")
	}

	plain := g.attach("plain", "plain", 103, e2etest.Keys{"guard": false, "master": "br1"})
	e2etest.PingBoth(t, nest(plain, "52:54:01:12:34:58", 213), g.far)
}

// keepalivedConf has a virtual router for each family. Its arguments are the priority and further lines.
const keepalivedConf = `global_defs {
	vrrp_version 3
}
vrrp_instance four {
	interface eth0
	virtual_router_id 51
	priority %[1]d
	%[2]s
	virtual_ipaddress {
		192.0.2.250/24
	}
}
vrrp_instance six {
	interface eth0
	virtual_router_id 51
	priority %[1]d
	%[3]s
	virtual_ipaddress {
		2001:db8::250/64
	}
}
`

// startKeepalived runs keepalived in a container until stop is called or the test ends, and waits until it has begun as a backup.
func startKeepalived(t *testing.T, s e2etest.Station, priority int, virtualMAC bool) (stop func()) {
	t.Helper()
	dir := t.TempDir()
	conf := fmt.Appendf(nil, keepalivedConf, priority, "", "")
	if virtualMAC {
		conf = fmt.Appendf(nil, keepalivedConf, priority, "use_vmac vrrp4", "use_vmac vrrp6")
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err = errors.Join(err, os.WriteFile(filepath.Join(dir, "conf"), conf, 0o600)); err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	cmd := exec.Command("keepalived", "--dont-fork", "--vrrp", "--log-console", "--no-syslog", "--use-file", filepath.Join(dir, "conf"),
		"--pid", filepath.Join(dir, "pid"), "--vrrp_pid", filepath.Join(dir, "vrrp.pid"))
	cmd.Stdout, cmd.Stderr = log, log
	s.Must(t, cmd.Start)
	stop = func() {
		_ = cmd.Process.Signal(syscall.SIGTERM) // it may have been stopped
		_ = cmd.Wait()
	}
	logged := func() []byte {
		text, _ := os.ReadFile(log.Name())
		return text
	}
	t.Cleanup(func() {
		stop()
		if t.Failed() {
			t.Logf("keepalived in %s:\n%s", s.ID, e2etest.LastLines(logged(), 20))
		}
	})
	e2etest.Eventually(t, "keepalived starts", func() bool { return bytes.Count(logged(), []byte("Entering BACKUP STATE")) >= 2 })
	return stop
}

// TestGuardKeepalived: two containers share a virtual address in each family by keepalived, under a policy that opens one port.
// One of them is master, the network and the host reach it, and the other takes over.
func TestGuardKeepalived(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name              string
		guard, virtualMAC bool
		secondParent      string
	}{
		{"control", false, true, "eth2"},
		{"own MAC", true, false, "eth2"},
		{"virtual MAC", true, true, "eth2"},
		{"virtual MAC on one parent", true, true, lab.Parent},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			g := newGuardedHost(t, policySpecs{"lan": denyAll + ", ingress: [{ports: [{port: 80}]}]"})
			g.addPort("eth2")
			// Otherwise the host answers for its addresses on both ports.
			e2etest.Exec(t, g.Namespace, "sysctl", "-qw", "net.ipv4.conf.all.arp_ignore=1")
			network, more, clients := "plain", e2etest.Keys{"guard": false}, []e2etest.Station{g.far}
			if tt.guard {
				network, more = "lan", e2etest.Keys{"allowedAddresses": []string{"192.0.2.250", "2001:db8::250"}}
				clients = append(clients, e2etest.HostStation(t, g.Host))
			}
			first, second := g.attach("first", network, 101, more), g.attach("second", network, 102, e2etest.Merged(more, e2etest.Keys{"master": tt.secondParent}))
			virtual := e2etest.ParseAddrs("192.0.2.250", "2001:db8::250")
			holds := func(a *e2etest.Attachment) (n int) {
				links, err := a.Links()
				e2etest.WantOK(t, "links", err)
				for _, l := range links {
					for _, p := range l.Addrs {
						if slices.Contains(virtual, p.Addr()) {
							n++
						}
					}
				}
				return n
			}
			wantMaster := func(a *e2etest.Attachment) {
				t.Helper()
				e2etest.Eventually(t, a.ID+" becomes master", func() bool { return holds(a) == len(virtual) })
				for _, client := range clients {
					wantConnects(t, client, e2etest.Station{Namespace: a.Namespace, Addrs: virtual}, 80, true)
				}
			}

			stop := startKeepalived(t, first.Station, 150, tt.virtualMAC)
			wantMaster(first)
			startKeepalived(t, second.Station, 100, tt.virtualMAC)
			// A backup that hears no advertisement becomes master in less than four of their intervals.
			capture := g.far.StartCapture(t)
			e2etest.Eventually(t, "the master advertises five times", func() bool {
				return len(slices.DeleteFunc(slices.Clone(capture.Frames()), func(f lab.Frame) bool {
					return !strings.HasSuffix(f.String(), first.Addrs[0].String()+" > 224.0.0.18: protocol 112")
				})) >= 5
			})
			if !happensSoon(func() bool { return holds(second) == 0 }) { // a busy machine delays advertisements
				t.Fatal("both containers are masters")
			}
			wantMaster(first)
			stop()
			wantMaster(second)
		})
	}
}

// TestGuardVirtualRouter: a container with allowedAddresses may use the virtual MAC addresses of VRRP, but cannot take over
// a virtual router that the network has for other addresses, such as the gateway.
func TestGuardVirtualRouter(t *testing.T) {
	t.Parallel()
	const gateway, own = 51, 52 // VRIDs
	b := e2etest.NewLAN(t)
	far := e2etest.HostStation(t, b.H2)
	a := e2etest.Attach(t, b.H1, "one", e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true, "allowedAddresses": []string{"192.0.2.250/32", "2001:db8::250/128"}}))
	without := e2etest.Attach(t, b.H1, "without", e2etest.Conf(t, b.H1, e2etest.Keys{"guard": true}))
	for family, version := range ipVersions {
		virtualMAC := func(id byte) net.HardwareAddr { return net.HardwareAddr{0, 0, 0x5e, 0, byte(1 + family), id} }
		advertisement := func(from e2etest.Station, mac net.HardwareAddr, id byte, addr netip.Addr, name string) []byte {
			group, src := e2etest.ParseAddrs("224.0.0.18", "ff02::12")[family], from.Addrs[family]
			if m := from.HardwareAddr(); group.Is6() {
				src = netip.AddrFrom16([16]byte{0xfe, 0x80, 8: m[0] ^ 2, m[1], m[2], 0xff, 0xfe, m[3], m[4], m[5]})
			}
			frame := ipFrame(groupMAC(group), mac, src, group, 112, slices.Concat([]byte{0x31, id, 200, 1, 0, 100, 0, 0}, addr.AsSlice(), []byte(nameTag(name))))
			if group.Is4() { // the TTL is 255
				frame[22], frame[24], frame[25] = 255, 0, 0
				sum := ^onesSum(frame[14:34])
				frame[24], frame[25] = byte(sum>>8), byte(sum)
			}
			return frame
		}
		claims := func(from e2etest.Station, id byte) namedFrames {
			frames, virtual := namedFrames{}, e2etest.ParseAddrs("192.0.2.250", "2001:db8::250")[family]
			for name, mac := range map[string]net.HardwareAddr{"own": from.HardwareAddr(), "virtual": virtualMAC(id)} {
				name = fmt.Sprintf("%s of VRID %d from the %s MAC", version, id, name)
				frames[name] = advertisement(from, mac, id, virtual, name)
			}
			name := fmt.Sprintf("%s datagram from the MAC of VRID %d", version, id)
			frames[name] = udpFrame(e2etest.Station{MAC: virtualMAC(id).String(), Addrs: from.Addrs}, far, family, 9, name)
			return frames
		}
		ofGateway, ofContainer := claims(a.Station, gateway), claims(a.Station, own)
		sendAll := func() {
			without.Transmit(t, claims(without.Station, 53).all()...)
			a.Transmit(t, slices.Concat(ofGateway.all(), ofContainer.all())...)
		}
		wantArrivals(t, "while the VRID is free", far.Tap(t), slices.Concat(ofGateway.names(), ofContainer.names()), sendAll)

		router := advertisement(far, virtualMAC(gateway), gateway, e2etest.ParseAddrs("192.0.2.254", "2001:db8::254")[family], "router")
		wantArrivals(t, "at the host", e2etest.HostStation(t, b.H1).Tap(t), []string{"router"}, func() { far.Transmit(t, router) })
		wantArrivals(t, "while the gateway has the VRID", far.Tap(t), ofContainer.names(), func() {
			far.Transmit(t, router)
			sendAll()
		})
	}
}

// TestGuardCarrier: a container has a carrier while its parent has one, so that keepalived, a bond or a routing daemon in it
// fails over. It starts on a parent that has none. When the agent stops, it leaves no container without a carrier.
func TestGuardCarrier(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, nil)
	g.addPort("eth2")
	wantCarrier := func(a *e2etest.Attachment, want bool, when string) {
		t.Helper()
		if !happensSoon(func() bool {
			return strings.Contains(e2etest.Exec(t, a.Namespace, "ip", "link", "show", "eth0"), "LOWER_UP") == want
		}) {
			t.Fatalf("%s: %s has a carrier: %t", when, a.ID, !want)
		}
	}
	elsewhere := g.attach("elsewhere", "second", 103, e2etest.Keys{"master": "eth2"})

	g.Cut(true)
	all := []*e2etest.Attachment{g.control("plain", 101), e2etest.Attach(t, g.Host, "guarded", g.network("lan", nil), numbered(102)),
		e2etest.Attach(t, g.Host, "ipvlan", g.network("ipvlan", e2etest.Keys{"type": "ipvlan"}), numbered(104))}
	for i, cut := range []bool{true, false, true, false, true} {
		g.Cut(cut)
		for _, a := range all {
			wantCarrier(a, !cut, fmt.Sprint("after ", i, " changes"))
			if !cut {
				e2etest.PingBoth(t, a.Station, g.far)
			}
		}
		wantCarrier(elsewhere, true, "on another parent")
	}

	g.StopAgent(syscall.SIGTERM)
	g.Cut(false)
	for _, a := range all {
		wantCarrier(a, true, "without the agent")
		e2etest.PingBoth(t, a.Station, g.far)
	}
}

// TestGuardPolicyFiles: policies as people have them for other plugins are enforced: with exceptions, for IPv6, and with the
// namespace of the network. A rule can allow ping beside a few ports.
func TestGuardPolicyFiles(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, nil)
	other, err := g.Lab.AddHost(t.Context(), "h3", netip.MustParsePrefix("192.0.2.200/24"), netip.MustParsePrefix("2001:db8::200/64"))
	if err != nil {
		t.Fatal(err)
	}
	const peers = `[{ipBlock: {cidr: 192.0.2.0/24, except: [192.0.2.192/26]}}, {ipBlock: {cidr: "2001:db8::/64", except: ["2001:db8::200/120"]}}]`
	for i, tt := range []struct {
		network, kind, policyFor, ports string
		ping                            bool
	}{
		{"short", "networking.k8s.io/v1, kind: NetworkPolicy", "short", "{port: 80}", false},
		{"long", "networking.k8s.io/v1, kind: NetworkPolicy", "default/long", "{port: 80}", false},
		{"multi", "k8s.cni.cncf.io/v1beta1, kind: MultiNetworkPolicy", "default/multi", "{port: 80}", false},
		{"ping", "networking.k8s.io/v1, kind: NetworkPolicy", "ping", "{port: 80}, {protocol: ICMP}", true},
	} {
		t.Run(tt.network, func(t *testing.T) {
			t.Parallel()
			a := e2etest.Attach(t, g.Host, tt.network, g.network(tt.network, nil), numbered(101+i))
			wantConnects(t, g.far, a.Station, 81, true)
			g.writePolicy(tt.network, fmt.Sprintf("---\n{apiVersion: %s, metadata: {name: %s, namespace: default, "+
				"annotations: {k8s.v1.cni.cncf.io/policy-for: %s}}, spec: {podSelector: {}, %s, ingress: [{from: %s, ports: [%s]}]}}\n",
				tt.kind, tt.network, tt.policyFor, denyAll, peers, tt.ports))
			if !happensSoon(func() bool { return !e2etest.Connects(t, g.far, a.Station, 81, e2etest.Enough) }) {
				t.Fatalf("every port is open; events:\n%s", g.Ctl("event", "list"))
			}
			wantConnects(t, g.far, a.Station, 80, true)
			wantConnects(t, e2etest.HostStation(t, other), a.Station, 80, false)
			if tt.ping {
				e2etest.Reaches(t, g.far, a.Station)
				e2etest.NoReply(t, e2etest.HostStation(t, other), a.Station)
			} else {
				e2etest.NoReply(t, g.far, a.Station)
			}
		})
	}
}
