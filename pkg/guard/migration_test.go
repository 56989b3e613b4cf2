package guard

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

var (
	guestMAC       = []byte{2, 0, 0, 0, 0, 77}
	guestAddresses = prefixes("192.0.2.77/24", "2001:db8::77/64")
)

// site has two hosts and a machine outside on a switch, and a guest. The hypervisor has a bridge that connects the guest to one of its ports.
type site struct {
	t                          *testing.T
	hosts                      [2]*siteHost
	outside, hypervisor, guest *netns.NS
	ports                      int
}

// siteHost has a container, and may have a port of the guest. It translates 10.96.0.1 to the guest.
type siteHost struct {
	ns, container *netns.NS
	guard         *Guard
	handle        *rtnl.Handle
	runDir        string
	policies      Policies
	port          Endpoint
	link          string // of the port, at the hypervisor
}

func pathOf(ns *netns.NS) string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), ns.Fd()) }

// configure gives eth0 the addresses with a number.
func (s *site) configure(ns *netns.NS, number int) {
	testutil.Batch(s.t, ns, "ip", fmt.Sprintf("link set eth0 address 02:00:00:00:00:%02x up\naddr add 192.0.2.%[1]d/24 dev eth0\n"+
		"addr add 2001:db8::%[1]d/64 dev eth0 nodad", number))
}

func newSite(t *testing.T) *site {
	newNetns := func(settings ...string) *netns.NS {
		ns := testutil.NewNetns(t)
		for _, setting := range append(settings, "ipv6/conf/default/accept_dad=0", "ipv6/conf/default/router_solicitations=0") {
			name, value, _ := strings.Cut(setting, "=")
			must(t, ns.Do(func() error { return os.WriteFile("/proc/sys/net/"+name, []byte(value), 0) }))
		}
		return ns
	}
	const silent = "ipv6/conf/default/disable_ipv6=1"
	s, ofSwitch := &site{t: t, outside: newNetns(), hypervisor: newNetns(silent), guest: newNetns()}, newNetns(silent)
	plug := func(bridge *netns.NS, name string, ns *netns.NS, number int) {
		testutil.Batch(t, bridge, "ip", fmt.Sprintf("link add %s up master br0 type veth peer name eth0 netns %s", name, pathOf(ns)))
		s.configure(ns, number)
		s.awaitCarrier(bridge, name)
		s.awaitCarrier(ns, "eth0")
	}
	for _, ns := range []*netns.NS{ofSwitch, s.hypervisor} {
		testutil.Batch(t, ns, "ip", "link add br0 up type bridge mcast_snooping 0")
	}
	plug(ofSwitch, "outside", s.outside, 50)
	plug(s.hypervisor, "guest", s.guest, 77)
	for i := range s.hosts {
		h := &siteHost{ns: newNetns("ipv4/ip_forward=1", "ipv4/conf/all/send_redirects=0", "ipv4/conf/default/send_redirects=0"), container: newNetns(), runDir: t.TempDir()}
		s.hosts[i] = h
		plug(ofSwitch, fmt.Sprint("host", i), h.ns, i+1)
		testutil.Exec(t, h.ns, "nft", "add table ip proxy; add chain ip proxy pre { type nat hook prerouting priority -100; }; "+
			"add rule ip proxy pre ip daddr 10.96.0.1 dnat to 192.0.2.77")
		var err error
		h.handle, err = rtnl.OpenAt(h.ns.Fd())
		must(t, err)
		t.Cleanup(h.handle.Close)
		s.load(h)
		t.Cleanup(func() { h.guard.Close() })
		// The guest is a server on port 80, and a client of port 81. Policy 2 is that of the containers.
		h.policies = Policies{Rules: make(map[Rule]struct{}), Endpoints: make(map[int]EndpointPolicy)}
		for policy, guest := range map[uint32]bool{1: true, 2: false} {
			for _, r := range []Rule{{Protocol: unix.IPPROTO_ICMP}, {Protocol: unix.IPPROTO_ICMPV6},
				{Protocol: unix.IPPROTO_TCP, Port: 80, PortBits: 16}, {Protocol: unix.IPPROTO_TCP, Port: 81, PortBits: 16, Egress: true}} {
				r.Policy, r.Egress = policy, r.Egress == guest
				h.policies.Rules[r] = struct{}{}
			}
		}
		s.attach(h, h.container, "eth0", 2, Endpoint{MAC: []byte{2, 0, 0, 0, 0, byte(11 + i)}, HostAccess: true,
			Addresses: prefixes(fmt.Sprintf("192.0.2.%d/24", 11+i), fmt.Sprintf("2001:db8::%d/64", 11+i))})
		s.configure(h.container, 11+i)
		s.awaitCarrier(h.container, "eth0")
		testutil.Batch(t, h.container, "ip", fmt.Sprint("route add 10.96.0.1 via 192.0.2.", i+1))
	}
	return s
}

// awaitCarrier waits until the kernel has seen the carrier of a link, which a request for its state hastens.
func (s *site) awaitCarrier(ns *netns.NS, name string) {
	testutil.Eventually(s.t, "the carrier of "+name, func() bool { return strings.Contains(testutil.Exec(s.t, ns, "ip", "link", "show", name), "state UP") })
}

func (s *site) load(h *siteHost) {
	must(s.t, h.ns.Do(func() (err error) { h.guard, err = Load(s.t.Context(), h.runDir); return err }))
}

// attach adds an endpoint with a policy, whose link is in ns.
func (s *site) attach(h *siteHost, ns *netns.NS, name string, policy uint32, e Endpoint) Endpoint {
	testutil.Batch(s.t, h.ns, "ip", fmt.Sprintf("link add ul-%s up type veth peer name %[1]s netns %s", name, pathOf(ns)))
	end, err1 := h.handle.LinkByName("ul-" + name)
	parent, err2 := h.handle.LinkByName("eth0")
	must(s.t, errors.Join(err1, err2))
	e.Index, e.Parent = end.Index, parent
	h.policies.Endpoints[e.Index] = EndpointPolicy{Policy: policy, Ingress: true, Egress: true}
	must(s.t, h.ns.Do(func() error { return errors.Join(h.guard.Set(h.handle, e), h.guard.SetPolicies(h.policies, nil)) }))
	return e
}

func (s *site) addPort(h *siteHost, standby bool) {
	s.ports++
	h.link = fmt.Sprint("port", s.ports)
	h.port = s.attach(h, s.hypervisor, h.link, 1, Endpoint{MAC: guestMAC, Addresses: guestAddresses, Machine: true, Standby: standby})
	testutil.Batch(s.t, s.hypervisor, "ip", "link set "+h.link+" up")
	s.awaitCarrier(s.hypervisor, h.link)
	s.awaitCarrier(h.ns, "ul-"+h.link)
}

func (s *site) deletePort(h *siteHost) {
	must(s.t, errors.Join(h.handle.DeleteLink(h.port.Index), h.guard.Delete(h.handle, h.port.Index)))
}

func (s *site) pause(h *siteHost) {
	testutil.Batch(s.t, s.hypervisor, "ip", "link set "+h.link+" nomaster")
}

func (s *site) resume(h *siteHost) {
	testutil.Batch(s.t, s.hypervisor, "ip", "link set "+h.link+" master br0")
}

// socket returns a packet socket on a link.
func (s *site) socket(ns *netns.NS, name string) (fd int) {
	must(s.t, ns.Do(func() error {
		l, err := net.InterfaceByName(name)
		if err == nil {
			fd = packetSocket(s.t, l.Index, unix.ETH_P_ALL)
		}
		return err
	}))
	return fd
}

// awaitFrame reads a socket up to a frame.
func (s *site) awaitFrame(fd int, what string, match func(frame []byte) bool) {
	s.t.Helper()
	buffer := make([]byte, 2048)
	testutil.Eventually(s.t, what, func() bool {
		n, _, err := unix.Recvfrom(fd, buffer, unix.MSG_DONTWAIT)
		return err == nil && match(buffer[:n])
	})
}

func (s *site) awaitActive(h *siteHost, want bool) {
	s.t.Helper()
	testutil.Eventually(s.t, fmt.Sprintf("%s to be active: %t", h.link, want), func() bool {
		active, err := h.guard.IsActive(h.port.Index)
		must(s.t, err)
		return active == want
	})
}

// peers returns all that reach the guest, by the last part of their addresses.
func (s *site) peers() map[int]*netns.NS {
	return map[int]*netns.NS{50: s.outside, 1: s.hosts[0].ns, 2: s.hosts[1].ns, 11: s.hosts[0].container, 12: s.hosts[1].container}
}

// ping fails unless the guest answers the first ping of each peer, which has to ask for its MAC.
func (s *site) ping(when string) {
	s.t.Helper()
	s.t.Log(when)
	for _, ns := range s.peers() {
		testutil.Exec(s.t, ns, "sh", "-ec", "ip neigh flush dev eth0; for a in 192.0.2.77 2001:db8::77 fe80::ff:fe00:4d%eth0; do ping -c 1 -W 30 $a >&2; done")
	}
}

// connect returns both ends of connections from each peer to the guest and back, in both families, and through the translations of the hosts.
// The end of the guest comes first.
func (s *site) connect() (all [][2]net.Conn) {
	open := func(from, to *netns.NS, address string) {
		var listener net.Listener
		var client net.Conn
		must(s.t, to.Do(func() (err error) {
			listener, err = net.Listen("tcp", strings.Replace(address, "10.96.0.1", "192.0.2.77", 1))
			return err
		}))
		defer listener.Close()
		must(s.t, from.Do(func() (err error) {
			client, err = (&net.Dialer{Timeout: time.Minute, KeepAlive: -1}).Dial("tcp", address)
			return err
		}))
		server, err := listener.Accept()
		must(s.t, err)
		s.t.Cleanup(func() { _ = errors.Join(client.Close(), server.Close()) })
		if to == s.guest {
			client, server = server, client
		}
		all = append(all, [2]net.Conn{client, server})
	}
	for number, ns := range s.peers() {
		open(ns, s.guest, "192.0.2.77:80")
		open(ns, s.guest, "[2001:db8::77]:80")
		open(s.guest, ns, fmt.Sprintf("192.0.2.%d:81", number))
		open(s.guest, ns, fmt.Sprintf("[2001:db8::%d]:81", number))
	}
	for _, h := range s.hosts {
		open(h.container, s.guest, "10.96.0.1:80")
	}
	return all
}

// talk sends a byte each way. first is the end that begins.
func (s *site) talk(when string, all [][2]net.Conn, first int) {
	s.t.Helper()
	for _, c := range all {
		for _, from := range []int{first, 1 - first} {
			_, err1 := c[from].Write([]byte("x"))
			err2 := c[1-from].SetReadDeadline(time.Now().Add(30 * time.Second))
			_, err3 := io.ReadFull(c[1-from], make([]byte, 1))
			if err := errors.Join(err1, err2, err3); err != nil {
				s.t.Fatalf("%s: %v", when, err)
			}
		}
	}
}

// TestMigration: a guest stays reachable, and keeps its connections, through an aborted migration, a migration, and one back. Nothing calls
// Guard between the ADD of the target and the DEL of the source, but for an upgrade.
func TestMigration(t *testing.T) {
	s := newSite(t)
	from, to := s.hosts[0], s.hosts[1]
	s.addPort(from, false)
	s.resume(from)
	connections, idle := s.connect(), s.connect()
	must(t, from.guard.SetMigrating(from.port.Index, true))
	s.addPort(to, true)
	s.talk("with a standby", connections, 0)
	s.deletePort(to)
	s.talk("after the abort", connections, 0)
	for round := range 2 {
		must(t, from.guard.SetMigrating(from.port.Index, true))
		s.addPort(to, true)
		if filter := testutil.Exec(t, to.ns, "bridge", "fdb", "show", "dev", "eth0"); !strings.Contains(filter, net.HardwareAddr(guestMAC).String()) {
			t.Errorf("the parent of the standby does not receive the MAC:\n%s", filter)
		}
		if round == 1 {
			usePrograms(t, [2]string{"struct passive, MAX_ENDPOINTS", "struct passive, 5000"}) // so the entries are copied
			for _, h := range s.hosts {
				h.guard.Close()
				s.load(h)
			}
		}
		s.ping("before the switch-over")
		s.pause(from)
		s.resume(to)
		must(t, write(s.socket(s.hypervisor, to.link), announcement(guestMAC)))
		s.awaitActive(from, false)
		s.talk("after the switch-over", connections, round)
		s.ping("after the switch-over")
		s.deletePort(from)
		s.talk("after the DEL", connections, 0)
		from, to = to, from
	}
	s.talk("the idle ones", idle, 0)
	for _, h := range s.hosts {
		drops, err := h.guard.Drops()
		must(t, err)
		for _, d := range drops {
			if d.Reason == reasons[bpfReasonPOLICY] {
				t.Errorf("link %d: the policies have dropped %d packets", d.Index, d.Count)
			}
		}
	}
}

// TestGuest has what needs the stack of a guest, which sends nothing by itself.
func TestGuest(t *testing.T) {
	s := newSite(t)
	from, to := s.hosts[0], s.hosts[1]
	s.addPort(from, false)
	s.resume(from)
	outside := s.socket(s.outside, "eth0")

	// A forged RARP during a migration: the guest answers the port, and the switch floods that.
	must(t, from.guard.SetMigrating(from.port.Index, true))
	for _, addresses := range [][]netip.Prefix{guestAddresses[1:], nil, {guestAddresses[1], guestAddresses[0]}} {
		from.port.Addresses = addresses
		must(t, from.guard.Set(from.handle, from.port))
		must(t, write(outside, announcement(guestMAC)))
		s.awaitFrame(outside, fmt.Sprint("the answer of a guest with ", addresses), func(frame []byte) bool {
			p, _ := packetOf(frame)
			isAnswer := p.isType(unix.IPPROTO_ICMPV6, 136)
			if len(addresses) == 2 {
				isAnswer = etherType(frame) == unix.ETH_P_ARP
			}
			return isAnswer && bytes.Equal(frame[6:12], guestMAC)
		})
		s.awaitActive(from, true)
	}
	s.ping("after forged RARPs")

	// A link-local address of its own, and that of a neighbour.
	const own, taken = "fe80::1234:5678:9abc:def0", "fe80::2234:5678:9abc:def0"
	inGuest := s.socket(s.guest, "eth0")
	testutil.Batch(t, s.outside, "ip", "addr add "+taken+"/64 dev eth0")
	testutil.Batch(t, s.guest, "ip", "addr add "+taken+"/64 dev eth0")
	testutil.Exec(t, s.guest, "sh", "-c", "ping -c 1 -W 0.1 -I "+taken+"%eth0 fe80::ff:fe00:98%eth0 || true")
	s.awaitFrame(inGuest, "the owner to defend its address", func(frame []byte) bool {
		p, _ := packetOf(frame)
		return p.isType(unix.IPPROTO_ICMPV6, 136) && p.source == netip.MustParseAddr(taken)
	})
	testutil.Batch(t, s.guest, "ip", "addr del "+taken+"/64 dev eth0\naddr add "+own+"/64 dev eth0")
	reachesOwn := func() {
		testutil.Exec(t, s.outside, "sh", "-c", "for i in $(seq 100); do ping -c 1 -W 0.3 "+own+"%eth0 && exit; done; false")
	}
	reachesOwn()

	// The RARPs of the hypervisor are lost, and the agent of the target sets its port right.
	s.addPort(to, true)
	s.pause(from)
	s.resume(to)
	must(t, to.ns.Do(func() error { return to.guard.SetActive(to.port.Index, true) }))
	s.awaitActive(from, false)
	s.ping("after SetActive")
	reachesOwn()
}

// TestLessorOnHost: the hook in netfilter, too, lets a renewal pass a closed egress policy.
func TestLessorOnHost(t *testing.T) {
	h := newSite(t).hosts[0]
	end, err := h.handle.LinkByName("ul-eth0")
	must(t, errors.Join(err, h.guard.ExtendLease(end.Index, netip.MustParseAddr("192.0.2.1"), time.Time{})))
	var server, client *net.UDPConn
	must(t, h.ns.Do(func() (err error) { server, err = net.ListenUDP("udp4", &net.UDPAddr{Port: 67}); return err }))
	defer server.Close()
	must(t, h.container.Do(func() (err error) { client, err = net.ListenUDP("udp4", &net.UDPAddr{Port: 68}); return err }))
	defer client.Close()
	_, err1 := client.WriteToUDPAddrPort([]byte{1, 1, 6, 28: 2, 33: 11}, netip.MustParseAddrPort("192.0.2.1:67"))
	err2 := server.SetReadDeadline(time.Now().Add(30 * time.Second))
	_, err3 := server.Read(make([]byte, 64))
	must(t, errors.Join(err1, err2, err3))
}
