package guard_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/nftables"
)

// serverPort is that of serve.
const serverPort = 8080

// proxiedHost is a guardedHost that translates addresses as kube-proxy does, and has the agent's table for Services.
type proxiedHost struct {
	*guardedHost
	host e2etest.Station
}

func newProxiedHost(t *testing.T, policies policySpecs) *proxiedHost {
	t.Helper()
	g := &proxiedHost{guardedHost: newGuardedHost(t, policies)}
	g.host = e2etest.HostStation(t, g.Host)
	e2etest.Exec(t, g.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.ipv4.conf.all.rp_filter=1")
	e2etest.IP(t, g.far.Namespace, "route add 10.5.0.0/16 via 192.0.2.1", "route add fd05::/48 via 2001:db8::1")
	g.host.Must(t, func() error {
		table, err := nftables.New(nftables.Config{})
		if err != nil {
			return err
		}
		defer table.Close()
		return table.Apply(t.Context(), nftables.Ruleset{Services: serviceRanges,
			ServiceClients: []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24"), netip.MustParsePrefix("2001:db8::/64")}})
	})
	serve(t, g.far)
	return g
}

var serviceRanges = []netip.Prefix{netip.MustParsePrefix("10.96.0.0/16"), netip.MustParsePrefix("fd00:96::/112")}

// pod attaches a container that reaches Services through the host, and serves.
func (g *proxiedHost) pod(name, network string, n int, more e2etest.Keys) e2etest.Station {
	g.T.Helper()
	s := g.attach(name, network, n, e2etest.Merged(e2etest.Keys{"hostAccess": true}, more)).Station
	e2etest.Exec(g.T, s.Namespace, "sysctl", "-qw", "net.ipv4.conf.all.accept_redirects=0", "net.ipv4.conf.eth0.accept_redirects=0",
		"net.ipv6.conf.eth0.accept_redirects=0")
	for family, dst := range serviceRanges {
		e2etest.IP(g.T, s.Namespace, fmt.Sprintf("route add %s via %s", dst, g.host.Addrs[family]))
	}
	serve(g.T, s)
	return s
}

// routedPod attaches a container of hostgw.
func (g *proxiedHost) routedPod(name, network string, more e2etest.Keys) e2etest.Station {
	g.T.Helper()
	a := e2etest.Attach(g.T, g.Host, name, e2etest.HostgwConf(g.T, g.Host, e2etest.Merged(e2etest.Keys{"name": network, "guard": true}, more)))
	g.connected(a)
	serve(g.T, a.Station)
	return a.Station
}

// way is an address of each family, and a port.
type way struct {
	addrs []netip.Addr
	port  uint16
}

func (w way) in(family int) netip.AddrPort { return netip.AddrPortFrom(w.addrs[family], w.port) }

func direct(s e2etest.Station) way { return way{s.Addrs, serverPort} }

func clusterIP(n int) way {
	return way{e2etest.ParseAddrs(fmt.Sprint("10.96.0.", n), fmt.Sprint("fd00:96::", n)), 80}
}

func (g *proxiedHost) nodePort(port uint16) way { return way{g.host.Addrs, port} }

// translate has the host translate a way to another, for TCP and UDP. It returns the first.
func (g *proxiedHost) translate(from, to way, masquerade bool) way {
	g.T.Helper()
	rules := `table inet proxy {
		chain pre { type nat hook prerouting priority -100; }
		chain post { type nat hook postrouting priority 100; meta mark & 0x4000 != 0 masquerade fully-random; }
	}
	`
	mark := map[bool]string{true: "meta mark set meta mark | 0x4000"}[masquerade]
	for family, ip := range []string{"ip", "ip6"} {
		rules += fmt.Sprintf("insert rule inet proxy pre %s daddr %s meta l4proto {tcp, udp} th dport %d %s dnat %[1]s to %[5]s\n",
			ip, from.addrs[family], from.port, mark, to.in(family))
	}
	e2etest.Exec(g.T, g.Namespace, "nft", rules)
	return from
}

// serve answers each message with as many bytes, which begin with the address of the client.
func serve(t *testing.T, s e2etest.Station) {
	t.Helper()
	answer := func(question []byte, client netip.AddrPort) []byte {
		return fmt.Appendf(nil, "%-*s", len(question), client.Addr().Unmap())
	}
	var l net.Listener
	s.Must(t, func() (err error) { l, err = net.Listen("tcp", fmt.Sprint(":", serverPort)); return err })
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				for question := make([]byte, shortMessage); ; {
					if _, err := io.ReadFull(c, question); err != nil {
						return
					}
					_, _ = c.Write(answer(question, c.RemoteAddr().(*net.TCPAddr).AddrPort()))
				}
			}()
		}
	}()
	for _, addr := range s.Addrs { // a host has several, and answers from the one that was asked
		var datagrams *net.UDPConn
		s.Must(t, func() (err error) {
			datagrams, err = net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(addr, serverPort)))
			return err
		})
		t.Cleanup(func() { datagrams.Close() })
		go func() {
			for question := make([]byte, longMessage); ; {
				n, client, err := datagrams.ReadFromUDPAddrPort(question)
				if err != nil {
					return
				}
				_, _ = datagrams.WriteToUDPAddrPort(answer(question[:n], client), client)
			}
		}()
	}
}

// Sizes of messages in bytes. A long one has three fragments.
const shortMessage, longMessage = 64, 4000

// dial connects from a port, which may be 0. Close resets the connection.
func dial(from e2etest.Station, port int, protocol string, to netip.AddrPort, wait time.Duration) (c net.Conn, err error) {
	d := net.Dialer{Timeout: wait, LocalAddr: &net.TCPAddr{Port: port}, KeepAlive: -1}
	if protocol == "udp" {
		d.LocalAddr = &net.UDPAddr{Port: port}
	}
	d.Control = func(_, _ string, raw syscall.RawConn) error {
		return raw.Control(func(fd uintptr) {
			_ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEADDR, 1)
			_ = unix.SetsockoptLinger(int(fd), unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1})
		})
	}
	err = from.Do(func() (err error) { c, err = d.DialContext(context.Background(), protocol, to.String()); return err })
	return c, err
}

// hangUp closes a connection, also in programs that other tests are about to start.
func hangUp(c net.Conn) {
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	c.Close()
}

// ask returns the address that serve sees; "" if it does not answer in time.
func ask(c net.Conn, size int, wait time.Duration) string {
	answer := make([]byte, size)
	copy(answer, nameTag("question"))
	_ = c.SetDeadline(time.Now().Add(wait))
	if _, err := c.Write(answer); err != nil {
		return ""
	}
	if _, err := io.ReadFull(c, answer); err != nil {
		return ""
	}
	return string(bytes.TrimSpace(answer))
}

// nobody stands for no answer.
var nobody e2etest.Station

// wantSeen checks as whom a server sees a client: in both families, with TCP, UDP and fragments.
func wantSeen(t *testing.T, what string, from e2etest.Station, to way, as e2etest.Station) {
	t.Helper()
	var all sync.WaitGroup
	defer all.Wait()
	for family := range to.addrs {
		want, wait := "", e2etest.Enough
		if as.Addrs != nil {
			want, wait = as.Addrs[family].String(), e2etest.Soon
		}
		for _, kind := range []struct {
			protocol string
			size     int
		}{{"tcp", shortMessage}, {"udp", shortMessage}, {"udp", longMessage}} {
			all.Go(func() {
				got := ""
				if c, err := dial(from, 0, kind.protocol, to.in(family), wait); err == nil {
					got = ask(c, kind.size, wait)
					hangUp(c)
				}
				if got != want {
					t.Errorf("%s: %d bytes of %s from %s to %s: the server sees %q, want %q", what, kind.size, kind.protocol, from.ID, to.in(family), got, want)
				}
			})
		}
	}
}

// wantRefused is wantSeen with nobody. It also checks that the server gets nothing.
func wantRefused(t *testing.T, what string, from, server e2etest.Station, ways ...way) {
	t.Helper()
	heard := server.Tap(t)
	var all sync.WaitGroup
	for _, to := range ways {
		all.Go(func() { wantSeen(t, what, from, to, nobody) })
	}
	all.Wait()
	if got := heard(); len(got) > 0 {
		t.Errorf("%s: the server has got %q", what, got)
	}
}

// onlyFrom is the ingress of a policy that admits stations.
func onlyFrom(stations ...e2etest.Station) string {
	return "ingress: [{from: [" + blocksOf(stations...) + "]}]"
}

// onlyTo is the egress of a policy that allows the port of serve at stations.
func onlyTo(stations ...e2etest.Station) string {
	return "egress: [{to: [" + blocksOf(stations...) + "], ports: [{port: 8080}, {port: 8080, protocol: UDP}]}]"
}

// allBut is the egress of a policy that allows all but a station.
func allBut(s e2etest.Station) string {
	return fmt.Sprintf(`egress: [{to: [{ipBlock: {cidr: 0.0.0.0/0, except: [%s/32]}}, {ipBlock: {cidr: "::/0", except: ["%s/128"]}}]}]`, s.Addrs[0], s.Addrs[1])
}

func blocksOf(stations ...e2etest.Station) (blocks string) {
	for _, s := range stations {
		blocks += fmt.Sprintf(`{ipBlock: {cidr: %s/32}}, {ipBlock: {cidr: "%s/128"}}, `, s.Addrs[0], s.Addrs[1])
	}
	return strings.TrimSuffix(blocks, ", ")
}

// refuse gives a network a policy for both directions, and waits until it refuses a way that has worked.
func (g *proxiedHost) refuse(network, rules string, client e2etest.Station, to way) {
	g.T.Helper()
	g.setPolicy(network, denyAll+", "+rules)
	g.waitUntilConnects(client, to, false)
}

// allow is refuse for a policy that allows a way.
func (g *proxiedHost) allow(network, rules string, client e2etest.Station, to way) {
	g.T.Helper()
	g.refuse(network, "egress: []", client, to)
	g.setPolicy(network, denyAll+", "+rules)
	g.waitUntilConnects(client, to, true)
}

func (g *proxiedHost) waitUntilConnects(client e2etest.Station, to way, want bool) {
	g.T.Helper()
	e2etest.Eventually(g.T, fmt.Sprintf("%s connects to %s is %t", client.ID, to.in(0), want), func() bool {
		c, err := dial(client, 0, "tcp", to.in(0), e2etest.Enough)
		if err == nil {
			hangUp(c)
		}
		return (err == nil) == want
	})
}

// requireHook ends a test that needs Linux 6.4. `make test-debian` has a list of these.
func (g *proxiedHost) requireHook() {
	g.T.Helper()
	if !guard.HasHook(g.RunDir) {
		g.T.Fatal("the kernel has refused the program in netfilter, which needs Linux 6.4")
	}
}

// TestGuardNoticeOfOldKernel: status says so exactly if egress policies do not see translations.
func TestGuardNoticeOfOldKernel(t *testing.T) {
	t.Parallel()
	g := newProxiedHost(t, policySpecs{})
	g.refuse("lan", "egress: []", g.pod("client", "lan", 101, nil), direct(g.far))
	e2etest.Eventually(t, "status fits the kernel", func() bool {
		out, _ := g.TryCtl("status")
		return strings.Contains(out, "Linux 6.4") != guard.HasHook(g.RunDir)
	})
}

// guardedKinds are the keys of the guarded links on a parent.
var guardedKinds = map[string]e2etest.Keys{"macvlan": nil, "ipvlan": {"type": "ipvlan"}}

// TestGuardServices: a server sees its client through a translation of the host, wherever the two are. So its policy does.
func TestGuardServices(t *testing.T) {
	t.Parallel()
	for name, kind := range guardedKinds {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newProxiedHost(t, policySpecs{})
			client, stranger, server := g.pod("client", "lan", 101, kind), g.pod("stranger", "lan", 102, kind), g.pod("server", "web", 103, kind)
			near, far := g.translate(clusterIP(1), direct(server), false), g.translate(clusterIP(2), direct(g.far), false)
			local, cluster := g.translate(g.nodePort(30001), direct(server), false), g.translate(g.nodePort(30002), direct(server), true)
			wantSeen(t, "a server on this host", client, near, client)
			wantSeen(t, "a server on another host", client, far, client)
			wantSeen(t, "the client is not in clusterCIDR", client, g.translate(clusterIP(3), direct(g.far), true), client)
			wantSeen(t, "a NodePort of its own host", client, cluster, client)
			wantSeen(t, "to itself", server, near, g.host)
			wantSeen(t, "externalTrafficPolicy: Local", g.far, local, g.far)
			wantSeen(t, "externalTrafficPolicy: Cluster", g.far, cluster, g.host)

			// Nothing listens on this port.
			for _, c := range []struct {
				from e2etest.Station
				to   way
			}{
				{client, g.translate(clusterIP(4), way{g.far.Addrs, 9}, false)},
				{g.far, g.translate(g.nodePort(30004), way{server.Addrs, 9}, false)},
			} {
				for family := range ipVersions {
					for _, protocol := range []string{"tcp", "udp"} {
						conn, err := dial(c.from, 0, protocol, c.to.in(family), e2etest.Soon)
						if err == nil {
							_, _ = conn.Write([]byte("anybody?"))
							_ = conn.SetDeadline(time.Now().Add(e2etest.Soon))
							_, err = conn.Read(make([]byte, 1))
							hangUp(conn)
						}
						e2etest.WantErrorText(t, fmt.Sprint(protocol, " to ", c.to.in(family)), err, "connection refused")
					}
				}
			}

			g.refuse("web", onlyFrom(client, g.far)+", egress: [{}]", stranger, near)
			wantSeen(t, "admitted", client, near, client)
			wantSeen(t, "admitted from outside", g.far, local, g.far)
			wantRefused(t, "not admitted", stranger, server, near, local, cluster)
			wantSeen(t, "to itself, with a policy", server, near, g.host)
		})
	}
}

// TestGuardServiceMasquerade: the host masquerades a client to which the server has no way of its own: it is behind another interface, or
// the client is in mode private.
func TestGuardServiceMasquerade(t *testing.T) {
	t.Parallel()
	g := newProxiedHost(t, policySpecs{})
	client := g.pod("client", "lan", 101, nil)
	ns, _ := e2etest.NewContainer(t, g.Host, "behind")
	e2etest.IP(t, g.Namespace, "link add eth2 up type veth peer name eth0 netns "+ns.Path, "addr add 10.7.0.1/24 dev eth2", "addr add fd07::1/64 dev eth2 nodad")
	e2etest.IP(t, ns, "link set eth0 up", "addr add 10.7.0.2/24 dev eth0", "addr add fd07::2/64 dev eth0 nodad")
	server := e2etest.Station{Namespace: ns, Addrs: e2etest.ParseAddrs("10.7.0.2", "fd07::2")}
	serve(t, server)
	e2etest.Reaches(t, g.host, server)
	wantSeen(t, "masqueraded", client, g.translate(clusterIP(1), direct(server), false), e2etest.Station{Addrs: e2etest.ParseAddrs("10.7.0.1", "fd07::1")})

	private := e2etest.Keys{"mode": "private"}
	one, two := g.pod("one", "private", 102, private), g.pod("two", "private", 103, private)
	wantSeen(t, "private", one, g.translate(clusterIP(2), direct(two), false), g.host)
}

// TestGuardServiceAndDirect: connections from one port to one server, directly and through the host, do not disturb each other. Those of
// an ephemeral port, which the kernel may give out twice, can exist at the same time.
func TestGuardServiceAndDirect(t *testing.T) {
	t.Parallel()
	g := newProxiedHost(t, policySpecs{})
	client, server := g.pod("client", "lan", 101, nil), g.pod("server", "lan", 102, nil)
	for _, c := range []struct {
		from, to e2etest.Station
		by       way
		atOnce   bool
	}{
		{client, g.far, g.translate(clusterIP(1), direct(g.far), false), true},
		{client, server, g.translate(clusterIP(2), direct(server), false), true},
		{g.far, server, g.translate(g.nodePort(30001), direct(server), false), false},
	} {
		for family := range ipVersions {
			for _, protocol := range []string{"tcp", "udp"} {
				open := func(port int, to way) net.Conn {
					t.Helper()
					conn, err := dial(c.from, port, protocol, to.in(family), e2etest.Soon)
					if err != nil || ask(conn, shortMessage, e2etest.Soon) != c.from.Addrs[family].String() {
						t.Fatalf("%s from port %d of %s to %s: no answer (%v)", protocol, port, c.from.ID, to.in(family), err)
					}
					return conn
				}
				for range 3 {
					hangUp(open(5000, c.by))
					hangUp(open(5000, direct(c.to)))
				}
				if !c.atOnce {
					continue
				}
				all := []net.Conn{open(40000, c.by), open(40000, direct(c.to)), open(40001, direct(c.to)), open(40001, c.by)}
				for i, conn := range all {
					if ask(conn, shortMessage, e2etest.Soon) == "" {
						t.Errorf("%s to %s: connection %d is lost", protocol, c.by.in(family), i)
					}
					defer hangUp(conn)
				}
			}
		}
	}
}

// TestGuardServiceShortConnections: a client uses its ports again and again for a server that closes first, and so keeps them in
// TIME_WAIT. The server sees each port as the same one, or it would refuse SYNs. The flows end.
func TestGuardServiceShortConnections(t *testing.T) {
	g := newProxiedHost(t, policySpecs{})
	pod := g.pod("pod", "lan", 101, nil)
	by := g.translate(way{clusterIP(1).addrs, 443}, way{g.far.Addrs, 443}, false)
	e2etest.Exec(t, pod.Namespace, "sysctl", "-qw", "net.ipv4.ip_local_port_range=40000 40499")
	listener, ports := rawListener(t, g.far, 443), make(map[[2]int]int)
	portOf := func(a unix.Sockaddr, err error) int {
		e2etest.WantOK(t, "read a port", err)
		return a.(*unix.SockaddrInet6).Port
	}
	for range fullSize(5000) / 2 {
		c := openConnections(t, pod, e2etest.Station{Namespace: g.far.Namespace, Addrs: by.addrs}, listener, 443, 2)
		for family, client := range c.clients {
			own, seen := [2]int{family, portOf(unix.Getsockname(client))}, portOf(unix.Getpeername(c.servers[family]))
			if last, used := ports[own]; used && last != seen {
				t.Fatalf("the server has seen port %d as %d, and now as %d", own[1], last, seen)
			}
			ports[own] = seen
			unix.Close(c.servers[family])
			readable(client, time.Now().Add(e2etest.Soon))
			unix.Close(client)
		}
	}
	e2etest.Eventually(t, "the flows end", func() bool {
		var flows int
		g.host.Must(t, func() error {
			programs, err := guard.Open(t.Context(), g.RunDir)
			if err == nil {
				defer programs.Close()
				flows, _, err = programs.Flows()
			}
			return err
		})
		return flows == 0
	})
}

// TestGuardServiceConnections: 20,000 idle connections through Services, as clients and as servers, outlast the agent.
func TestGuardServiceConnections(t *testing.T) {
	g := newProxiedHost(t, policySpecs{})
	pod := g.pod("pod", "lan", 101, nil)
	const batch = 100
	total, all := fullSize(20_000), newParkedConnections(t)
	out, in := g.translate(way{clusterIP(1).addrs, 443}, way{g.far.Addrs, 443}, false), g.translate(g.nodePort(443), way{pod.Addrs, 443}, false)
	farListener, podListener := rawListener(t, g.far, 443), rawListener(t, pod, 443)
	for range total / batch / 2 {
		all.park(openConnections(t, pod, e2etest.Station{Namespace: g.far.Namespace, Addrs: out.addrs}, farListener, 443, batch))
		all.park(openConnections(t, g.far, e2etest.Station{Namespace: pod.Namespace, Addrs: in.addrs}, podListener, 443, batch))
	}
	g.StopAgent(syscall.SIGKILL)
	for done := 0; done < total; done += batch {
		c := all.next()
		if lost := c.push(t); lost > 0 {
			t.Fatalf("of the connections %d to %d, %d are lost", done+1, done+batch, lost)
		}
		all.park(c)
	}
}

// TestGuardTranslatedEgress: an egress policy decides on the server behind a translation, by every way and on every kind of link.
func TestGuardTranslatedEgress(t *testing.T) {
	t.Parallel()
	for name, attach := range map[string]func(g *proxiedHost, name, network string, n int) e2etest.Station{
		"macvlan": func(g *proxiedHost, name, network string, n int) e2etest.Station { return g.pod(name, network, n, nil) },
		"ipvlan": func(g *proxiedHost, name, network string, n int) e2etest.Station {
			return g.pod(name, network, n, guardedKinds["ipvlan"])
		},
		"hostgw": func(g *proxiedHost, name, network string, n int) e2etest.Station {
			return g.routedPod(name, network, ownSubnets(n))
		},
		"bridge": func(g *proxiedHost, name, network string, n int) e2etest.Station {
			return g.routedPod(name, network, e2etest.Merged(ownSubnets(n), e2etest.Keys{"bridge": fmt.Sprint("ul", n)}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newProxiedHost(t, policySpecs{})
			client := attach(g, "client", "lan", 101)
			g.requireHook()
			serve(t, g.host)
			for i, server := range []e2etest.Station{attach(g, "server", "web", 102), g.far, g.host} {
				ways := []way{g.translate(clusterIP(i+1), direct(server), false), g.translate(g.nodePort(uint16(30000+i)), direct(server), false)}
				g.allow("lan", onlyTo(server), client, ways[0])
				var open []net.Conn
				for _, to := range ways {
					wantSeen(t, "only the server", client, to, client)
					for _, protocol := range []string{"tcp", "udp"} {
						c, err := dial(client, 0, protocol, to.in(1), e2etest.Soon)
						if err != nil || ask(c, shortMessage, e2etest.Soon) == "" {
							t.Fatalf("%s to %s: no answer (%v)", protocol, to.in(1), err)
						}
						open = append(open, c)
					}
				}
				g.refuse("lan", allBut(server), client, ways[0])
				if server.Namespace == g.Namespace { // its interface gets what is not yet decided
					wantSeen(t, "all but the host", client, ways[0], nobody)
				} else {
					wantRefused(t, "all but the server", client, server, append(ways, direct(server))...)
				}
				var all sync.WaitGroup
				for _, c := range open {
					all.Go(func() {
						defer hangUp(c)
						if ask(c, shortMessage, e2etest.Enough) != "" {
							t.Errorf("a connection to %s outlasts its rule", c.RemoteAddr())
						}
					})
				}
				all.Wait()
			}
		})
	}
}

// ownSubnets has the subnets number n of those that are routed to h1.
func ownSubnets(n int) e2etest.Keys {
	return e2etest.IPAMKeys(fmt.Sprintf(`"ranges": [[{"subnet": "10.5.%d.0/24"}], [{"subnet": "fd05:0:0:%[1]d::/64"}]], `+
		`"routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]`, n))
}

// TestGuardExternalIP: a tenant gives a Service the address of a machine that its policy refuses. The machine gets nothing: not by the
// ports of an allowed flow, and not when the translation, the ruleset or the program in netfilter is gone.
func TestGuardExternalIP(t *testing.T) {
	t.Parallel()
	g := newProxiedHost(t, policySpecs{})
	client, server := g.pod("client", "lan", 101, e2etest.Keys{"allowedAddresses": []string{"192.0.2.200", "2001:db8::200"}}), g.pod("server", "web", 102, nil)
	g.requireHook()
	external := g.translate(direct(g.far), direct(server), false)
	for family, addr := range g.far.Addrs {
		e2etest.IP(t, client.Namespace, fmt.Sprintf("route add %s via %s", addr, g.host.Addrs[family]))
	}
	g.allow("lan", onlyTo(server), client, external)
	wantSeen(t, "the Service", client, external, client)

	heard, atServer := g.far.Tap(t), server.Tap(t)
	send := func(name string, from e2etest.Station, mac string) {
		for family := range ipVersions {
			client.Transmit(t, udpFrame(from, e2etest.Station{MAC: mac, Addrs: g.far.Addrs}, family, serverPort, name))
		}
	}
	honest := func() { g.host.Transmit(t, udpFrame(g.host, g.far, 0, 9, "honest")) }
	wantArrivals(t, "the server", atServer, []string{"translated"}, func() { send("translated", client, g.host.MAC) })
	wantArrivals(t, "past the host", heard, onlyHonest, func() {
		send("translated", client, g.host.MAC)
		send("past", client, g.far.MAC)
		honest()
	})

	// With another of its addresses, and with that of a container without a policy.
	virtual := e2etest.Station{MAC: client.MAC, Addrs: e2etest.ParseAddrs("192.0.2.200", "2001:db8::200")}
	wantArrivals(t, "the server", atServer, []string{"translated", "virtual"}, func() { send("virtual", virtual, g.host.MAC) })
	attack := func(what string) {
		wantArrivals(t, what, heard, onlyHonest, func() {
			send("own", client, g.host.MAC)
			send("virtual", virtual, g.host.MAC)
			send("neighbour", e2etest.Station{MAC: client.MAC, Addrs: server.Addrs}, g.host.MAC)
			honest()
		})
	}
	g.StopAgent(syscall.SIGKILL)
	e2etest.Exec(t, g.Namespace, "nft", "flush ruleset")
	attack("without the ruleset")

	links, err := filepath.Glob(filepath.Join(pinsOf(t, g.Host), "version-*", "links", "*"))
	if err != nil || len(links) != 4 {
		t.Fatalf("the links are %q (%v)", links, err)
	}
	for _, l := range links {
		e2etest.WantOK(t, "unpin", os.Remove(l))
	}
	e2etest.Eventually(t, "the kernel detaches the program", func() bool {
		return !strings.Contains(e2etest.Exec(t, g.Namespace, "nft", "list hooks"), "bpf")
	})
	attack("without the program in netfilter")
	g.StartAgent(e2etest.Ours)
	g.translate(direct(g.far), direct(server), false)
	g.waitUntilConnects(client, external, true)
}

// TestGuardServiceOlderConnection: a container watches a Service when it gets its first policy, and sends nothing.
func TestGuardServiceOlderConnection(t *testing.T) {
	t.Parallel()
	g := newProxiedHost(t, policySpecs{})
	client, other := g.pod("client", "lan", 101, nil), g.pod("other", "web", 102, nil)
	g.requireHook()
	watch := func(n int, server e2etest.Station) rawConnections {
		by := g.translate(way{clusterIP(n).addrs, 443}, way{server.Addrs, 443}, false)
		return openConnections(t, client, e2etest.Station{Namespace: server.Namespace, Addrs: by.addrs}, rawListener(t, server, 443), 443, 2)
	}
	allowed, refused := watch(1, g.far), watch(2, other)
	g.refuse("lan", "egress: [{to: ["+blocksOf(g.far)+"]}]", client, direct(other))
	if lost := allowed.push(t); lost != 0 {
		t.Errorf("%d allowed connections are lost", lost)
	}
	if lost := lostBytes(t, refused.servers, refused.clients, e2etest.Enough); lost != 2 {
		t.Errorf("%d of 2 refused connections are lost", lost)
	}
}
