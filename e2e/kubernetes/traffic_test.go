package kubernetes_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// peer is a network namespace that talks to a guest.
type peer struct {
	*lab.Namespace
	name string
}

// path is from a peer to an address of a guest.
type path struct {
	from peer
	to   netip.Addr
}

func (p path) String() string {
	if p.to.Is4() {
		return p.from.name + " IPv4"
	}
	return p.from.name + " IPv6"
}

func pathsTo(g guest, peers []peer) (all []path) {
	for _, p := range peers {
		for _, a := range g.addresses {
			all = append(all, path{p, a.Addr()})
		}
	}
	return all
}

// losses are the numbers of pings without a reply, by path.
type losses map[string]int

func (l losses) String() string {
	var words []string
	for _, path := range slices.Sorted(maps.Keys(l)) {
		words = append(words, fmt.Sprint(path, " ", l[path]))
	}
	return strings.Join(words, ", ")
}

// pingDuring pings on all paths, once in 20 ms, while f runs.
func (c *cluster) pingDuring(paths []path, f func()) losses {
	c.t.Helper()
	for _, p := range paths { // so neighbours are known
		if ok, err := p.from.Ping(c.t.Context(), p.to, 30*time.Second); !ok {
			c.t.Fatalf("%s: the guest does not answer: %v", p, err)
		}
	}
	ctx, stop := context.WithCancel(c.t.Context())
	var all sync.WaitGroup
	defer all.Wait()
	defer stop()
	counts := make([]int, len(paths))
	for i, p := range paths {
		all.Go(func() {
			var err error
			if counts[i], err = p.ping(ctx); err != nil {
				c.t.Errorf("%s: %v", p, err)
			}
		})
	}
	f()
	stop()
	all.Wait()
	lost := make(losses)
	for i, p := range paths {
		lost[p.String()] = counts[i]
	}
	return lost
}

// ping pings until ctx ends. A ping that cannot be sent is lost, too.
func (p path) ping(ctx context.Context) (lost int, err error) {
	network, request, reply := "ip4:icmp", icmp.Type(ipv4.ICMPTypeEcho), icmp.Type(ipv4.ICMPTypeEchoReply)
	if p.to.Is6() {
		network, request, reply = "ip6:ipv6-icmp", ipv6.ICMPTypeEchoRequest, ipv6.ICMPTypeEchoReply
	}
	var conn *net.IPConn
	if err := p.from.Do(func() (err error) {
		conn, err = net.ListenIP(network, nil)
		return err
	}); err != nil {
		return 0, err
	}
	defer conn.Close()
	id, sent, answered := int(time.Now().UnixMilli()&0xffff), 0, make(map[int]bool)
	var reading sync.WaitGroup
	reading.Go(func() {
		for packet := make([]byte, 1500); ; {
			n, _, err := conn.ReadFrom(packet)
			if err != nil {
				return
			}
			if m, err := icmp.ParseMessage(reply.Protocol(), packet[:n]); err == nil && m.Type == reply && m.Body.(*icmp.Echo).ID == id {
				answered[m.Body.(*icmp.Echo).Seq] = true
			}
		}
	})
	for tick := time.Tick(20 * time.Millisecond); ctx.Err() == nil; sent++ {
		packet, _ := (&icmp.Message{Type: request, Body: &icmp.Echo{ID: id, Seq: sent}}).Marshal(nil)
		_, _ = conn.WriteTo(packet, &net.IPAddr{IP: p.to.AsSlice()})
		<-tick
	}
	err = conn.SetReadDeadline(time.Now().Add(time.Second)) // for the last replies
	reading.Wait()
	return sent - len(answered), err
}

// circuit is two TCP connections: one that a peer has opened to a guest, and one that the guest has opened to that peer. The guest
// relays between them.
type circuit struct {
	path
	opened, accepted net.Conn
}

// patience is how long a connection to a port may take. One to closedPort is expected to take all of it.
func patience(port uint16) time.Duration {
	if port == closedPort {
		return 3 * time.Second
	}
	return 30 * time.Second
}

// connect opens a circuit, with a port of the guest and one of the peer.
func (p path) connect(guestPort, peerPort uint16) (c circuit, err error) {
	c.path = p
	var l net.Listener
	if err := p.from.Do(func() (err error) {
		if c.opened, err = (&net.Dialer{Timeout: patience(guestPort), KeepAlive: -1}).Dial("tcp", netip.AddrPortFrom(p.to, guestPort).String()); err != nil {
			return err
		}
		own := netip.AddrPortFrom(c.opened.LocalAddr().(*net.TCPAddr).AddrPort().Addr(), peerPort)
		l, err = (&net.ListenConfig{KeepAlive: -1}).Listen(context.Background(), "tcp", own.String())
		return err
	}); err != nil {
		c.close()
		return c, fmt.Errorf("%s: to the guest: %w", p, err)
	}
	defer l.Close()
	_, err = fmt.Fprintln(c.opened, l.Addr())
	if err = errors.Join(err, l.(*net.TCPListener).SetDeadline(time.Now().Add(patience(peerPort)))); err == nil {
		c.accepted, err = l.Accept()
	}
	if err != nil {
		c.close()
		return c, fmt.Errorf("%s: from the guest: %w", p, err)
	}
	return c, nil
}

func (c circuit) close() {
	for _, conn := range []net.Conn{c.opened, c.accepted} {
		if conn != nil {
			conn.Close()
		}
	}
}

// reversed returns the circuit for the other direction.
func (c circuit) reversed() circuit { return circuit{c.path, c.accepted, c.opened} }

// pass sends a byte through the guest.
func (c circuit) pass() error {
	_, err := c.opened.Write([]byte{1})
	if err = errors.Join(err, c.accepted.SetReadDeadline(time.Now().Add(30*time.Second))); err == nil {
		_, err = io.ReadFull(c.accepted, make([]byte, 1))
	}
	return err
}

// Ports that the policy of a machine allows, and that it does not.
const openPort, closedPort = 80, 81

// keepConnected opens three circuits on each path. One is busy in both directions. The others are idle until the function that it
// returns checks all: then each side is the first to send on a connection that it has opened, and on one that it has accepted.
func (c *cluster) keepConnected(paths []path) (check func()) {
	c.t.Helper()
	ctx, stop := context.WithCancel(c.t.Context())
	var busy sync.WaitGroup
	var idle []circuit
	for _, p := range paths {
		var three [3]circuit
		for i := range three {
			var err error
			three[i], err = p.connect(openPort, openPort)
			c.must(err)
			c.t.Cleanup(three[i].close)
		}
		idle = append(idle, three[1], three[2].reversed())
		busy.Go(func() {
			for tick := time.Tick(200 * time.Millisecond); ctx.Err() == nil; <-tick {
				if err := errors.Join(three[0].pass(), three[0].reversed().pass()); err != nil {
					c.t.Errorf("%s: a busy connection: %v", p, err)
					return
				}
			}
		})
	}
	c.t.Cleanup(busy.Wait)
	return func() {
		c.t.Helper()
		stop()
		for _, i := range idle {
			busy.Go(func() {
				if err := errors.Join(i.pass(), i.reversed().pass()); err != nil {
					c.t.Errorf("%s: an idle connection: %v", i.path, err)
				}
			})
		}
		busy.Wait()
	}
}

// checkClosed checks that the policy of a machine refuses new connections at closedPort, in both directions.
func (c *cluster) checkClosed(paths []path) {
	c.t.Helper()
	var all sync.WaitGroup
	for _, p := range paths {
		all.Go(func() {
			for ports, want := range map[[2]uint16]string{{closedPort, openPort}: "to the guest", {openPort, closedPort}: "from the guest"} {
				circuit, err := p.connect(ports[0], ports[1])
				circuit.close()
				if err == nil || !strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), "timeout") {
					c.t.Errorf("%s: a connection %s that the policy does not allow: %v", p, want, err)
				}
			}
		})
	}
	all.Wait()
}
