package guard_test

// A tenant chooses the addresses and the servers of its Services. These tests use that against the policies.

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// newTenantHost has a client with the address 192.0.2.101, and a server that hears all. Conntrack forgets nothing by itself.
func newTenantHost(t *testing.T, more e2etest.Keys) (g *proxiedHost, client, server e2etest.Station) {
	t.Helper()
	g = newProxiedHost(t, policySpecs{})
	client, server = g.pod("client", "lan", 101, more), g.pod("server", "web", 102, nil)
	g.requireHook()
	e2etest.Exec(t, g.Namespace, "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=2", "net.netfilter.nf_conntrack_udp_timeout=600")
	// Redirects quote the frames of a test.
	e2etest.Exec(t, g.Namespace, "nft", "add table inet quiet; add chain inet quiet out { type filter hook output priority 0; }; "+
		"add rule inet quiet out icmp type redirect drop; add rule inet quiet out icmpv6 type nd-redirect drop")
	return g, client, server
}

// deleteServices does what kube-proxy does then: it deletes the rules, and the entries of conntrack.
func (g *proxiedHost) deleteServices() {
	g.T.Helper()
	e2etest.Exec(g.T, g.Namespace, "nft", "flush chain inet proxy pre")
	g.host.Must(g.T, func() error { return netlink.ConntrackTableFlush(netlink.ConntrackTable) })
}

// at returns a way to the machine with a MAC, as the side of a frame.
func at(mac string, addrs []netip.Addr) e2etest.Station {
	return e2etest.Station{MAC: mac, Addrs: addrs}
}

// datagramsOf returns a datagram of each family. Their names are those of bothVersions.
func datagramsOf(from e2etest.Station, fromPort uint16, to e2etest.Station, toPort uint16, name string) (frames [][]byte) {
	for family, name := range bothVersions(name) {
		frames = append(frames, ipFrame(to.HardwareAddr(), from.HardwareAddr(), from.Addrs[family], to.Addrs[family], unix.IPPROTO_UDP,
			e2etest.UDP(fromPort, toPort, nameTag(name))))
	}
	return frames
}

func bothVersions(name string) []string {
	return []string{name + " " + ipVersions[0], name + " " + ipVersions[1]}
}

// wantOnlyHonest checks that a station hears nothing of frames.
func (g *proxiedHost) wantOnlyHonest(what string, from, to e2etest.Station, frames ...[]byte) {
	g.T.Helper()
	honest := g.host.ListenUDP(g.T, 0)
	wantArrivals(g.T, what, to.Tap(g.T), onlyHonest, func() {
		from.Transmit(g.T, frames...)
		_, _ = honest.WriteToUDPAddrPort([]byte(nameTag("honest")), netip.AddrPortFrom(to.Addrs[0], serverPort))
	})
}

// wantHeard checks that a station hears the frames of datagramsOf.
func (g *proxiedHost) wantHeard(name string, from, to e2etest.Station, frames ...[]byte) {
	g.T.Helper()
	wantArrivals(g.T, name, to.Tap(g.T), bothVersions(name), func() { from.Transmit(g.T, frames...) })
}

// TestGuardOtherWayIntoHost: the host has a macvlan on the parent, as for the containers of a network without guard.
func TestGuardOtherWayIntoHost(t *testing.T) {
	t.Parallel()
	g, client, server := newTenantHost(t, nil)
	e2etest.IP(t, g.Namespace, "link add shim link eth1 address 02:00:00:00:00:77 up type macvlan mode bridge", "addr add 10.8.0.1/32 dev shim")
	shim := e2etest.StationOn(t, g.Host, "shim")
	g.host.Must(t, func() error { // so guard learns the MAC
		return e2etest.SendRaw("shim", [][]byte{udpFrame(shim, g.far, 0, 9, "hello")})
	})
	service := g.translate(clusterIP(1), direct(server), false)
	frames := func(port uint16) [][]byte {
		return datagramsOf(client, port, at(shim.MAC, service.addrs), service.port, "by the shim")
	}
	g.wantHeard("by the shim", client, server, frames(5000)...)
	g.refuse("lan", allBut(server), client, service)
	g.wantOnlyHonest("refused", client, server, frames(5001)...)
}

// TestGuardSharedAddress: two containers may use the same address, as with keepalived. Each sends a fragment of a packet.
func TestGuardSharedAddress(t *testing.T) {
	t.Parallel()
	shared := e2etest.Keys{"allowedAddresses": []string{"192.0.2.200", "2001:db8::200"}}
	g, one, _ := newTenantHost(t, shared)
	two, virtual := g.pod("two", "lan", 103, shared), e2etest.ParseAddrs("192.0.2.200", "2001:db8::200")
	g.translate(clusterIP(1), direct(g.far), false) // with it, the host tracks connections, and assembles fragments
	send := func(port uint16) {
		for family, name := range bothVersions("fragments") {
			segment := withChecksum(virtual[family], g.far.Addrs[family], unix.IPPROTO_TCP, tcp(port, 9, syn, fmt.Sprintf("%-108s", nameTag(name))))
			for i, from := range []e2etest.Station{one, two} {
				from.Transmit(t, twoFragments(at(from.MAC, virtual), at(g.host.MAC, g.far.Addrs), family, segment)[i])
			}
		}
		g.host.Transmit(t, udpFrame(g.host, g.far, 0, 9, "honest"))
	}
	wantArrivals(t, "without a policy", g.far.Tap(t), append(bothVersions("fragments"), "honest"), func() { send(5000) })
	g.refuse("lan", "egress: []", two, direct(g.far))
	g.waitUntilConnects(one, direct(g.far), false)
	wantArrivals(t, "refused", g.far.Tap(t), onlyHonest, func() { send(5001) })
}

// TestGuardNotItself: a container reaches itself without a rule, but no machine whose address it may use as a source.
func TestGuardNotItself(t *testing.T) {
	t.Parallel()
	g, client, _ := newTenantHost(t, e2etest.Keys{"allowedAddresses": []string{"192.0.2.2", "2001:db8::2"}})
	service := g.translate(clusterIP(1), direct(g.far), false)
	frames := func(port uint16) [][]byte {
		return datagramsOf(at(client.MAC, g.far.Addrs), port, at(g.host.MAC, service.addrs), service.port, "as the server")
	}
	g.wantHeard("as the server", client, g.far, frames(5000)...)
	g.refuse("lan", "egress: []", client, direct(g.far))
	g.wantOnlyHonest("refused", client, g.far, frames(5001)...)
}

// TestGuardPortOfHost: a container that reaches itself gets a packet from the address of the host, and from a port that it has chosen.
// What it then sends to that port is no answer.
func TestGuardPortOfHost(t *testing.T) {
	t.Parallel()
	g, client, _ := newTenantHost(t, nil)
	const port = 5353
	service := g.translate(clusterIP(1), way{client.Addrs, 7000}, false)
	client.ListenUDP(t, 7000)
	g.refuse("lan", "egress: []", client, direct(g.far))
	g.wantHeard("to itself", client, client, datagramsOf(client, port, at(g.host.MAC, service.addrs), service.port, "to itself")...)
	g.deleteServices()

	daemon, asker := g.host.ListenUDP(t, port), g.host.ListenUDP(t, port+1)
	heard := inbox(daemon)
	wantArrivals(t, "answers to a process of the host", inbox(asker), bothVersions("answer"), func() {
		client.Transmit(t, datagramsOf(client, 7000, g.host, port, "no answer")...)
		for _, addr := range client.Addrs {
			_, _ = asker.WriteToUDPAddrPort([]byte("question"), netip.AddrPortFrom(addr, 7000))
		}
		client.Transmit(t, datagramsOf(client, 7000, g.host, port+1, "answer")...)
	})
	if got := heard(); len(got) > 0 {
		t.Errorf("the host has got %q", got)
	}
}

// unreachable returns an ICMP error about a datagram, for its sender.
func unreachable(from e2etest.Station, fromPort uint16, to e2etest.Station, toPort uint16, name string) (frames [][]byte) {
	const ethernetHeader = 14
	for family, quoted := range datagramsOf(to, toPort, from, fromPort, name) {
		protocol, header := []byte{unix.IPPROTO_ICMP, unix.IPPROTO_ICMPV6}[family], [][]byte{{3, 3, 7: 0}, {1, 4, 7: 0}}[family]
		frames = append(frames, ipFrame(to.HardwareAddr(), from.HardwareAddr(), from.Addrs[family], to.Addrs[family], protocol,
			slices.Concat(header, quoted[ethernetHeader:])))
	}
	return frames
}

// TestGuardFlowWithoutService: a flow to an externalIP outlasts its Service. It does not connect the container with the machine that has
// the address.
func TestGuardFlowWithoutService(t *testing.T) {
	t.Parallel()
	g, client, server := newTenantHost(t, nil)
	external := g.translate(way{g.far.Addrs, 53}, way{server.Addrs, 7000}, false)
	server.ListenUDP(t, 7000)
	client.ListenUDP(t, 5000)
	g.refuse("lan", "egress: [{to: ["+blocksOf(server)+"]}]", client, direct(g.far))
	machine := at(g.host.MAC, external.addrs)
	g.wantHeard("question", client, server, datagramsOf(client, 5000, machine, 53, "question")...)
	g.wantHeard("answer", server, client, datagramsOf(server, 7000, client, 5000, "answer")...)
	g.wantHeard("error", client, server, unreachable(client, 5000, machine, 53, "error")...)
	g.deleteServices()
	g.wantOnlyHonest("ICMP errors", client, g.far, unreachable(client, 5000, machine, 53, "error")...)
	g.wantOnlyHonest("from the machine", g.far, client, datagramsOf(g.far, 53, at(g.host.MAC, client.Addrs), 5000, "inbound")...)
	g.wantOnlyHonest("ICMP errors, in a connection of the machine", client, g.far, unreachable(client, 5000, machine, 53, "error")...)

	// Errors about other flows pass the host.
	machine = at(g.host.MAC, server.Addrs)
	g.wantHeard("untranslated", client, server, datagramsOf(client, 5000, machine, 7000, "untranslated")...)
	g.wantHeard("error", client, server, unreachable(client, 5000, machine, 7000, "error")...)
}

// TestGuardAnswerWithoutFlow: conntrack can outlast a flow, or be older than the first policy. An answer of a Service then has the
// externalIP as its source, but is no connection of the machine with that address.
func TestGuardAnswerWithoutFlow(t *testing.T) {
	t.Parallel()
	g, client, server := newTenantHost(t, nil)
	external := g.translate(way{g.far.Addrs, 53}, way{server.Addrs, 7000}, false)
	server.ListenUDP(t, 7000)
	g.wantHeard("question", client, server, datagramsOf(client, 5000, at(g.host.MAC, external.addrs), 53, "question")...)
	g.refuse("lan", "ingress: [{}]", client, direct(g.far))
	client.ListenUDP(t, 5000)
	g.wantHeard("answer", server, client, datagramsOf(server, 7000, at(g.host.MAC, client.Addrs), 5000, "answer")...)
	g.wantOnlyHonest("to the machine", client, g.far, datagramsOf(client, 5000, g.far, 53, "outbound")...)
}

// TestGuardForgedTag: a packet comes in by the parent with the tc_index of a container, as if that reached itself. An ipvlan link without
// guard can send such packets, and in the lab any machine can.
func TestGuardForgedTag(t *testing.T) {
	t.Parallel()
	g := newProxiedHost(t, policySpecs{})
	server, stranger := g.pod("server", "web", 102, nil), g.pod("stranger", "lan", 103, nil)
	var hostEnd int
	server.Must(t, func() error {
		l, err := netlink.LinkByName("eth0")
		if err == nil {
			hostEnd = l.Attrs().ParentIndex
		}
		return err
	})
	e2etest.Exec(t, g.far.Namespace, "tc", "qdisc", "add", "dev", "eth1", "clsact")
	e2etest.Exec(t, g.far.Namespace, "tc", "filter", "add", "dev", "eth1", "egress", "bpf", "bytecode", "1,6 0 0 4294967295",
		"classid", fmt.Sprintf("1:%x", hostEnd%0xffff+1))
	port := g.translate(g.nodePort(30001), direct(server), false).port
	g.wantHeard("tagged", g.far, server, datagramsOf(g.far, 5000, g.host, port, "tagged")...)
	g.refuse("web", "egress: [{}]", stranger, direct(server))
	g.wantOnlyHonest("refused", g.far, server, datagramsOf(g.far, 5001, g.host, port, "tagged")...)
}
