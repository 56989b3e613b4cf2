package e2etest

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// Limits for the wait for a reply.
const (
	Soon   = 15 * time.Second // limit for an expected reply on a busy machine
	Enough = time.Second      // no reply to five requests within this time counts as unreachable
)

// Reaches checks that to replies to pings from from, over IPv4 and IPv6.
func Reaches(t *testing.T, from, to Station) {
	t.Helper()
	if got := Answered(t, from, to, Soon); len(got) != len(to.Addrs) {
		t.Errorf("%s -> %s %v: only %v answered", from.ID, to.ID, to.Addrs, got)
	}
}

// NoReply checks that to does not reply to pings from from, over IPv4 and IPv6. This
// means something only if the same stations reach each other at another time, or both
// reach a third one.
func NoReply(t *testing.T, from, to Station) {
	t.Helper()
	if got := Answered(t, from, to, Enough); len(got) != 0 {
		t.Errorf("%s -> %s: %v answered", from.ID, to.ID, got)
	}
}

// PingBoth checks that a and b reach each other.
func PingBoth(t *testing.T, a, b Station) {
	t.Helper()
	Reaches(t, a, b)
	Reaches(t, b, a)
}

// WantIsolated checks that neither of a and b reaches the other.
func WantIsolated(t *testing.T, a, b Station) {
	t.Helper()
	NoReply(t, a, b)
	NoReply(t, b, a)
}

// Answered pings all addresses of to at the same time and returns those that reply within
// wait.
func Answered(t *testing.T, from, to Station, wait time.Duration) []netip.Addr {
	t.Helper()
	type answer struct {
		addr netip.Addr
		ok   bool
		err  error
	}
	answers := make(chan answer)
	for _, addr := range to.Addrs {
		go func() {
			ok, err := from.Ping(t.Context(), addr, wait)
			answers <- answer{addr, ok, err}
		}()
	}
	var got []netip.Addr
	for range to.Addrs {
		a := <-answers
		if a.err != nil {
			t.Errorf("%s -> %s: %v", from.ID, a.addr, a.err)
		}
		if a.ok {
			got = append(got, a.addr)
		}
	}
	slices.SortFunc(got, netip.Addr.Compare)
	return got
}

// PingFrom pings an address once or twice from a source address or device of the
// namespace.
func PingFrom(n *lab.Namespace, t *testing.T, from string, to netip.Addr) error {
	t.Helper()
	_, err := n.Exec(t.Context(), "ping", "-n", "-q", "-c", "1", "-i", "0.2", "-w", "5", "-I", from, to.String())
	return err
}

// NoReplies is NoReply for several pairs at the same time, from the first station to the
// second.
func NoReplies(t *testing.T, pairs ...[2]Station) {
	t.Helper()
	var all sync.WaitGroup
	for _, p := range pairs {
		all.Go(func() { NoReply(t, p[0], p[1]) })
	}
	all.Wait()
}

// BothWays returns a pair of stations in both directions.
func BothWays(a, b Station) [][2]Station { return [][2]Station{{a, b}, {b, a}} }

// SendBroadcast sends one IPv4 broadcast and one IPv6 multicast ping, and returns both
// frames as strings.
func SendBroadcast(t *testing.T, from Station, ifName string) []string {
	t.Helper()
	Exec(t, from.Namespace, "sh", "-c", `
		ping -n -q -c 1 -W 0.3 -b -I $1 255.255.255.255 >/dev/null 2>&1 &
		ping -n -q -c 1 -W 0.3 -I $2 ff02::1%$1 >/dev/null
		wait`, "sh", ifName, from.Addrs[1].String())
	return []string{
		fmt.Sprintf("%s > ff:ff:ff:ff:ff:ff: %s > 255.255.255.255: icmp echo", from.MAC, from.Addrs[0]),
		fmt.Sprintf("%s > 33:33:00:00:00:01: %s > ff02::1: icmp6 echo", from.MAC, from.Addrs[1]),
	}
}

// Connects reports whether a TCP connection to a port is established within wait.
func Connects(t *testing.T, from, to Station, port int, wait time.Duration) bool {
	t.Helper()
	addr := netip.AddrPortFrom(to.Addrs[0], uint16(port)).String()
	var l net.Listener
	WantOK(t, "listen", to.Do(func() (err error) {
		l, err = net.Listen("tcp", addr)
		return err
	}))
	if l == nil {
		return false
	}
	defer func() {
		syscall.ForkLock.RLock() // else a program that another test starts now keeps the port for a moment
		defer syscall.ForkLock.RUnlock()
		l.Close()
	}()
	return from.Do(func() error {
		c, err := net.DialTimeout("tcp", addr, wait)
		if err == nil {
			c.Close()
		}
		return err
	}) == nil
}
