package guard_test

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// webPolicy isolates a web server in both directions, and webFirewall does the same with the kernel's connection tracking.
const (
	webPolicy = "ingress: [{ports: [{port: 443}, {port: 443, protocol: UDP}]}], " +
		"egress: [{ports: [{port: 5432}, {port: 5432, protocol: UDP}]}]"
	webFirewall = `table inet firewall {
		chain in { type filter hook input priority 0; policy drop; ct state established,related accept; meta l4proto icmpv6 accept; th dport 443 accept; }
		chain out { type filter hook output priority 0; policy drop; ct state established,related accept; meta l4proto icmpv6 accept; th dport 5432 accept; }
	}`
)

// eachWebServer runs a test with a guarded container that has webPolicy, and with the control, which has webFirewall.
func eachWebServer(t *testing.T, test func(t *testing.T, g *guardedHost, web e2etest.Station)) {
	t.Helper()
	underLoad(t, func(t *testing.T, guard bool) {
		g := newGuardedHost(t, policySpecs{"web": webPolicy})
		var web *e2etest.Attachment
		if guard {
			web = g.attach("web", "web", 101, nil)
		} else {
			web = g.control("web", 101)
			e2etest.Exec(t, web.Namespace, "nft", webFirewall)
		}
		answerFloods(t, web.Station)
		e2etest.Exec(t, g.far.Namespace, "sysctl", "-qw", "net.ipv4.ip_local_port_range=1024 65535")
		if e2etest.Connects(t, g.far, web.Station, 22, e2etest.Enough) || e2etest.Connects(t, web.Station, g.far, 22, e2etest.Enough) {
			t.Fatal("the container is not isolated")
		}
		test(t, g, web.Station)
	})
}

// TestGuardIdleConnections: a server with 50,000 idle clients, as of WebSocket or MQTT, reaches each of them: also while
// 100,000 SYNs arrive, and after the agent was killed.
func TestGuardIdleConnections(t *testing.T) {
	eachWebServer(t, func(t *testing.T, g *guardedHost, web e2etest.Station) {
		const batch = 100
		total, syns := fullSize(50_000), fullSize(100_000)
		listener, all := rawListener(t, web, 443), newParkedConnections(t)
		for range total / batch {
			all.park(openConnections(t, g.far, web, listener, 443, batch))
		}
		push := func(when string) {
			t.Helper()
			for done := 0; done < total; done += batch {
				c := all.next()
				lost := c.push(t)
				all.park(c)
				if lost > 0 {
					t.Fatalf("%s: of the connections %d to %d, %d are lost", when, done+1, done+batch, lost)
				}
			}
		}
		push("after all have connected")

		flood, before := floodFrames(g.far, web, unix.IPPROTO_TCP, 443, syns), receivedPackets(t, web)
		func() {
			var flooding sync.WaitGroup
			defer flooding.Wait()
			flooding.Go(func() { g.far.Transmit(t, flood...) })
			push("during the flood")
		}()
		if got := receivedPackets(t, web) - before; got < syns {
			t.Errorf("only %d packets have arrived during a flood of %d", got, syns)
		}
		push("after the flood")

		g.StopAgent(syscall.SIGKILL)
		push("without the agent")
		openConnections(t, g.far, web, listener, 443, batch).reset()
	})
}

// TestGuardWaitingConnections: a web server waits for answers of its database, over TCP and UDP. They arrive, whatever the
// clients of the web server do meanwhile.
func TestGuardWaitingConnections(t *testing.T) {
	eachWebServer(t, func(t *testing.T, g *guardedHost, web e2etest.Station) {
		const waiting, batch = 100, 100
		size := fullSize(10_000)
		listener, database, datagrams := rawListener(t, web, 443), rawListener(t, g.far, 5432), g.far.ListenUDP(t, 5432)
		web.ListenUDP(t, 443)
		flood := func(protocol byte, port uint16) func() {
			return func() { g.far.Transmit(t, floodFrames(g.far, web, protocol, port, size)...) }
		}
		short := func(end func(rawConnections)) func() {
			return func() {
				for range size / batch {
					end(openConnections(t, g.far, web, listener, 443, batch))
				}
			}
		}
		for _, load := range []struct {
			name string
			run  func()
		}{
			{"connections that end with FIN", short(rawConnections.close)},
			{"connections that end with RST, as health checks do", short(rawConnections.reset)},
			{"refused SYNs", flood(unix.IPPROTO_TCP, 22)},
			{"refused datagrams", flood(unix.IPPROTO_UDP, 22)},
			{"SYNs", flood(unix.IPPROTO_TCP, 443)},
			{"datagrams", flood(unix.IPPROTO_UDP, 443)},
		} {
			queries := openConnections(t, web, g.far, database, 5432, waiting)
			var sockets []*net.UDPConn
			var askers []netip.AddrPort
			for i := range waiting {
				c := web.ListenUDP(t, 0)
				_, err := c.WriteToUDPAddrPort([]byte("query"), netip.AddrPortFrom(g.far.Addrs[i%2], 5432))
				e2etest.WantOK(t, "send", errors.Join(err, datagrams.SetReadDeadline(time.Now().Add(e2etest.Soon))))
				_, asker, err := datagrams.ReadFromUDPAddrPort(make([]byte, 16))
				if err != nil {
					t.Fatalf("before %s: %v", load.name, err)
				}
				sockets, askers = append(sockets, c), append(askers, asker)
			}

			load.run()

			for _, asker := range askers {
				_, err := datagrams.WriteToUDPAddrPort([]byte("answer"), asker)
				e2etest.WantOK(t, "answer", err)
			}
			if overTCP, overUDP := queries.push(t), len(withoutDatagram(sockets, func() {})); overTCP+overUDP > 0 {
				t.Errorf("after %d %s: of %d answers each, %d over TCP and %d over UDP are lost", size, load.name, waiting, overTCP, overUDP)
			}
			queries.reset()
		}
	})
}

// TestGuardRemovedRuleAfterFlood: a connection ends with the rule that allows it, also if its server has seen many other
// SYNs, and was the first to send after them.
func TestGuardRemovedRuleAfterFlood(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{"db": "ingress: [{ports: [{port: 5432}, {port: 80}]}]"})
	quiet, busy := g.attach("quiet", "db", 101, nil), g.attach("busy", "db", 102, nil)
	connections := map[*e2etest.Attachment]rawConnections{}
	for _, a := range []*e2etest.Attachment{quiet, busy} {
		connections[a] = openConnections(t, g.far, a.Station, rawListener(t, a.Station, 5432), 5432, 2)
		defer connections[a].reset()
	}
	answerFloods(t, busy.Station)
	g.far.Transmit(t, floodFrames(g.far, busy.Station, unix.IPPROTO_TCP, 5432, fullSize(10_000))...)
	for a, c := range connections {
		if lost := c.push(t); lost > 0 {
			t.Fatalf("%s: %d connections are lost while the rule allows them", a.ID, lost)
		}
	}

	g.setPolicy("db", "policyTypes: [Ingress]")
	for a, c := range connections {
		e2etest.Eventually(t, "the rule is removed", func() bool { return !e2etest.Connects(t, g.far, a.Station, 80, e2etest.Enough) })
		if lost := lostBytes(t, c.clients, c.servers, e2etest.Enough); lost != len(c.clients) {
			t.Errorf("%s: %d connections go on without a rule", a.ID, len(c.clients)-lost)
		}
	}
}

// TestGuardOlderConnections: connections that are older than the first policy of a container keep their direction. Their
// servers have higher ports than their clients, and either side may be the first to send.
func TestGuardOlderConnections(t *testing.T) {
	t.Parallel()
	const clientPort, serverPort = 1000, 50000
	g := newGuardedHost(t, nil)
	type path struct {
		name     string
		from, to net.Conn
	}
	dial := func(from, to e2etest.Station, family, offset int) (client, server net.Conn) {
		t.Helper()
		var l net.Listener
		to.Must(t, func() (err error) {
			l, err = net.Listen("tcp", netip.AddrPortFrom(to.Addrs[family], uint16(serverPort+offset)).String())
			return err
		})
		t.Cleanup(func() { l.Close() })
		from.Must(t, func() (err error) {
			dialer := net.Dialer{Timeout: e2etest.Soon, KeepAlive: -1,
				LocalAddr: net.TCPAddrFromAddrPort(netip.AddrPortFrom(from.Addrs[family], uint16(clientPort+offset)))}
			client, err = dialer.Dial("tcp", l.Addr().String())
			return err
		})
		server, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { client.Close(); server.Close() })
		return client, server
	}
	offset := 0
	for i, tt := range []struct {
		network string
		port    int // the first of 100 that the policy allows in both directions
		passes  bool
	}{{"servers", serverPort, true}, {"clients", clientPort, false}} {
		a := g.attach(tt.network, tt.network, 101+i, nil)
		var paths []path
		for direction, ends := range map[string][2]e2etest.Station{"inbound": {g.far, a.Station}, "outbound": {a.Station, g.far}} {
			for family, version := range ipVersions {
				client, server := dial(ends[0], ends[1], family, offset)
				paths = append(paths, path{direction + " " + version + ", the client sends", client, server})
				client, server = dial(ends[0], ends[1], family, offset+1)
				paths = append(paths, path{direction + " " + version + ", the server sends", server, client})
				offset += 2
			}
		}

		g.setPolicy(tt.network, fmt.Sprintf("ingress: [{ports: [{port: %d, endPort: %d}]}], egress: [{ports: [{port: %[1]d, endPort: %d}]}]", tt.port, tt.port+99))
		e2etest.Eventually(t, "the policy applies", func() bool { return !e2etest.Connects(t, g.far, a.Station, 80, e2etest.Enough) })
		var all sync.WaitGroup
		for _, p := range paths {
			all.Go(func() {
				wait := e2etest.Enough
				if tt.passes {
					wait = e2etest.Soon
				}
				_, err := p.from.Write([]byte("x"))
				e2etest.WantOK(t, p.name, errors.Join(err, p.to.SetReadDeadline(time.Now().Add(wait))))
				if _, err := p.to.Read(make([]byte, 1)); (err == nil) != tt.passes {
					t.Errorf("with rules for the ports of the %s, %s: passes is %t", tt.network, p.name, !tt.passes)
				}
			})
		}
		all.Wait()
	}
}

// floodFrames returns n SYNs or datagrams for a port, in both families, each from another address of the ranges for
// benchmarks (RFC 2544, RFC 5180).
func floodFrames(from, to e2etest.Station, protocol byte, port uint16, n int) [][]byte {
	message := e2etest.UDP(40000, port, "x")
	if protocol == unix.IPPROTO_TCP {
		message = tcp(40000, port, syn, "")
	}
	frames, sources := make([][]byte, n), e2etest.ParseAddrs("198.18.0.0", "2001:2::")
	for i := range frames {
		sources[i%2] = sources[i%2].Next()
		frames[i] = ipFrame(to.HardwareAddr(), from.HardwareAddr(), sources[i%2], to.Addrs[i%2], protocol, message)
	}
	return frames
}

// answerFloods gives a container routes to the sources of floodFrames. They lead to h2, which discards the answers.
func answerFloods(t *testing.T, s e2etest.Station) {
	t.Helper()
	e2etest.IP(t, s.Namespace, "route add 198.18.0.0/15 via 192.0.2.2", "route add 2001:2::/48 via 2001:db8::2")
}

// receivedPackets returns how many packets eth0 of a container has received.
func receivedPackets(t *testing.T, s e2etest.Station) (n int) {
	t.Helper()
	s.Must(t, func() error {
		l, err := netlink.LinkByName("eth0")
		if err == nil {
			n = int(l.Attrs().Statistics.RxPackets)
		}
		return err
	})
	return n
}

// withoutDatagram repeats send until each socket has received a datagram, and returns those that have none after the time soon.
func withoutDatagram(sockets []*net.UDPConn, send func()) []*net.UDPConn {
	sockets = slices.Clone(sockets)
	happensSoon(func() bool {
		send()
		sockets = slices.DeleteFunc(sockets, func(c *net.UDPConn) bool { return len(queued(c)) > 0 })
		return len(sockets) == 0
	})
	return sockets
}

// rawConnections has the descriptors of both ends of TCP connections. Unlike those of package net, they send no keepalives.
type rawConnections struct{ clients, servers []int }

// rawListener returns a socket that listens in both families.
func rawListener(t *testing.T, s e2etest.Station, port int) (fd int) {
	t.Helper()
	s.Must(t, func() (err error) {
		if fd, err = unix.Socket(unix.AF_INET6, unix.SOCK_STREAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0); err != nil {
			return err
		}
		return errors.Join(unix.Bind(fd, &unix.SockaddrInet6{Port: port}), unix.Listen(fd, 128))
	})
	t.Cleanup(func() { unix.Close(fd) })
	return fd
}

// openConnections opens n connections to a listener, every second one by IPv6.
func openConnections(t *testing.T, from, to e2etest.Station, listener, port, n int) (c rawConnections) {
	t.Helper()
	from.Must(t, func() error {
		for i := range n {
			client, err := unix.Socket(unix.AF_INET6, unix.SOCK_STREAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
			if err != nil {
				return err
			}
			if err := unix.Connect(client, &unix.SockaddrInet6{Addr: to.Addrs[i%2].As16(), Port: port}); err != unix.EINPROGRESS {
				return fmt.Errorf("connect: %w", err)
			}
			if !readable(listener, time.Now().Add(e2etest.Soon)) {
				return fmt.Errorf("no connection to port %d of %s", port, to.Addrs[i%2])
			}
			server, _, err := unix.Accept4(listener, unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK)
			if err != nil {
				return err
			}
			c.clients, c.servers = append(c.clients, client), append(c.servers, server)
		}
		return nil
	})
	return c
}

func readable(fd int, until time.Time) bool {
	for {
		n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, max(0, int(time.Until(until).Milliseconds())))
		if err != unix.EINTR {
			return n > 0
		}
	}
}

// push has each server send a byte, and returns how many clients do not receive it.
func (c rawConnections) push(t *testing.T) int {
	t.Helper()
	return lostBytes(t, c.servers, c.clients, e2etest.Soon)
}

// lostBytes writes a byte to each of from, and returns how many of to receive none within wait.
func lostBytes(t *testing.T, from, to []int, wait time.Duration) (lost int) {
	t.Helper()
	b := []byte("x")
	for _, fd := range from {
		_, err := unix.Write(fd, b)
		e2etest.WantOK(t, "write", err)
	}
	until := time.Now().Add(wait)
	for _, fd := range to {
		readable(fd, until)
		if n, _ := unix.Read(fd, b); n != 1 {
			lost++
		}
	}
	return lost
}

// close closes the descriptors, those of the clients first.
func (c rawConnections) close() {
	for _, fd := range slices.Concat(c.clients, c.servers) {
		unix.Close(fd)
	}
}

// reset has the clients end the connections with RST.
func (c rawConnections) reset() {
	for _, fd := range c.clients {
		_ = unix.SetsockoptLinger(fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1})
	}
	c.close()
}

// parkedConnections is a queue of connections whose descriptors are in flight in a Unix socket. There they do not count
// against RLIMIT_NOFILE, which root cannot raise in some containers.
type parkedConnections struct {
	t       *testing.T
	in, out int
	batches int
}

func newParkedConnections(t *testing.T) *parkedConnections {
	t.Helper()
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		t.Fatal(err)
	}
	p := &parkedConnections{t: t, in: fds[0], out: fds[1]}
	t.Cleanup(func() {
		for p.batches > 0 {
			p.next().reset()
		}
		unix.Close(p.in)
		unix.Close(p.out)
	})
	e2etest.WantOK(t, "enlarge the queue", unix.SetsockoptInt(p.in, unix.SOL_SOCKET, unix.SO_SNDBUFFORCE, 16<<20))
	return p
}

// maxParked is the number of descriptors that fit into a message, SCM_MAX_FD.
const maxParked = 253

// park moves connections to the end of the queue.
func (p *parkedConnections) park(c rawConnections) {
	p.t.Helper()
	defer c.close()
	if err := unix.Sendmsg(p.in, []byte{0}, unix.UnixRights(slices.Concat(c.clients, c.servers)...), nil, 0); err != nil {
		p.t.Fatalf("park connections: %v", err)
	}
	p.batches++
}

// next takes the connections of the earliest call of park from the queue.
func (p *parkedConnections) next() rawConnections {
	p.t.Helper()
	control := make([]byte, unix.CmsgSpace(4*maxParked))
	_, n, _, _, err := unix.Recvmsg(p.out, make([]byte, 1), control, unix.MSG_CMSG_CLOEXEC)
	p.batches--
	if err != nil {
		p.t.Fatalf("take parked connections: %v", err)
	}
	messages, err := unix.ParseSocketControlMessage(control[:n])
	if err != nil || len(messages) != 1 {
		p.t.Fatalf("%d control messages: %v", len(messages), err)
	}
	fds, err := unix.ParseUnixRights(&messages[0])
	e2etest.WantOK(p.t, "descriptors", err)
	return rawConnections{fds[:len(fds)/2], fds[len(fds)/2:]}
}
