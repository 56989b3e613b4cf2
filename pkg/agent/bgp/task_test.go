package bgp

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
	"weak"

	"github.com/osrg/gobgp/v4/pkg/apiutil"
	gobgp "github.com/osrg/gobgp/v4/pkg/packet/bgp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// program is a routing daemon with this node as a neighbor.
type program struct {
	name string
	// start starts it. It has a session with AS number as of the node, and options in its own language.
	start func(b *bed, as int, options ...string)
	// options that both have, by the names of the keys in underlayd.json.
	options map[string]string
	// routes returns what the daemon says of a prefix.
	routes func(b *bed, p netip.Prefix) string
	// detectionTime returns how long it waits for BFD packets of this node; 0 without a BFD session.
	detectionTime func(b *bed) time.Duration
	// community is how it writes 65001:100.
	community string
}

var programs = []program{
	{
		name: "BIRD",
		start: func(b *bed, as int, options ...string) {
			b.bird(fmt.Sprintf("protocol bgp node {\n  local 192.0.2.254 as 65001;\n  neighbor 192.0.2.1 as %d;\n  passive;\n  error wait time 1, 2;\n  %s\n  ipv4 { import all; export none; };\n  ipv6 { import all; export none; };\n}\n", as, strings.Join(options, "\n  ")))
		},
		options: map[string]string{"passwordSecretRef": `password "secret";`, "ttlSecurity": "ttl security on;", "bfd": "bfd on;"},
		routes:  func(b *bed, p netip.Prefix) string { return b.birdc("show route all " + p.String()) },
		detectionTime: func(b *bed) time.Duration {
			_, session, _ := strings.Cut(b.birdc("show bfd sessions"), " Up ")
			var since string
			var interval, timeout float64 // in seconds
			_, _ = fmt.Sscan(session, &since, &interval, &timeout)
			return time.Duration(timeout * float64(time.Second))
		},
		community: "(65001,100)",
	},
	{
		name: "FRR",
		start: func(b *bed, as int, options ...string) {
			text := fmt.Sprintf(" neighbor 192.0.2.1 remote-as %d\n neighbor 192.0.2.1 passive\n", as)
			for _, o := range options {
				text += " neighbor 192.0.2.1 " + o + "\n"
			}
			b.frr(text + " address-family ipv6 unicast\n  neighbor 192.0.2.1 activate\n exit-address-family\n")
		},
		options: map[string]string{"passwordSecretRef": "password secret", "ttlSecurity": "ttl-security hops 1", "bfd": "bfd"},
		routes: func(b *bed, p netip.Prefix) string {
			family := map[bool]string{true: "ipv4", false: "ipv6"}[p.Addr().Is4()]
			return b.vtysh("show bgp " + family + " unicast " + p.String())
		},
		detectionTime: func(b *bed) time.Duration {
			_, session, _ := strings.Cut(b.vtysh("show bfd peers"), "Status: up")
			_, timers, _ := strings.Cut(session, "Remote timers:")
			var multiplier, receive, transmit time.Duration
			_, _ = fmt.Sscanf(strings.Join(strings.Fields(timers), " "), "Detect-multiplier: %d Receive interval: %dms Transmission interval: %dms", &multiplier, &receive, &transmit)
			return multiplier * transmit * time.Millisecond
		},
		community: "65001:100",
	},
}

// forEach runs a test with each program.
func forEach(t *testing.T, test func(t *testing.T, b *bed, p program)) {
	for _, p := range programs {
		t.Run(p.name, func(t *testing.T) { test(t, newBed(t), p) })
	}
}

// TestAnnounce: a router gets the blocks of this node with its addresses as next hops, and learns of each change.
func TestAnnounce(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		p.start(b, 65101)
		anycast := netip.MustParsePrefix("203.0.113.0/28")
		a := b.start(config.BGP{Communities: []uint32{65001<<16 | 100}, Announce: []netip.Prefix{anycast}, GracefulRestart: 2 * time.Minute})
		a.established(t)
		b.waitRoute(blocks[0], addrs[0])
		b.waitRoute(blocks[1], addrs[1])
		b.waitRoute(anycast, addrs[0])
		for _, block := range blocks {
			if text := p.routes(b, block); !strings.Contains(text, p.community) {
				t.Errorf("no community %s:\n%s", p.community, text)
			}
		}
		b.waitRoute(netip.MustParsePrefix("10.6.0.0/26"), "") // of a network without viaRouters
		if s := a.Status(t.Context()); s.Routers[0].AS != 65001 || s.Routers[0].Since.IsZero() || s.Routers[0].Reason != "" || s.Routers[0].Interface != "eth1" {
			t.Errorf("status: %+v", s)
		}
		if sockets := testutil.Exec(t, b.node, "cat", "/proc/net/tcp", "/proc/net/tcp6"); strings.Contains(sockets, ":00B3 00000000") {
			t.Errorf("the agent listens on port 179:\n%s", sockets)
		}

		more := netip.MustParsePrefix("10.5.0.64/26")
		b.claim("uid", more)
		began := time.Now()
		a.notify()
		b.waitRoute(more, addrs[0])
		t.Logf("the router has a new block after %s", time.Since(began))
		if done, err := b.ledger.StopAllocating(t.Context(), "uid", more); err != nil || !done {
			t.Fatal(done, err)
		}
		began = time.Now()
		a.notify()
		b.waitRoute(more, "")
		t.Logf("the router has dropped a released block after %s", time.Since(began))

		if err := os.WriteFile(b.drain, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		a.notify()
		b.waitRoute(blocks[0], "")
		b.waitRoute(blocks[1], "")
		if s := a.Status(t.Context()); !s.Drained || s.Routers[0].Announced != 0 {
			t.Errorf("drained: %+v", s)
		}
		if err := os.Remove(b.drain); err != nil {
			t.Fatal(err)
		}
		a.notify()
		b.waitRoute(blocks[0], addrs[0])

		// Another IPv6 address does not end the session, which is one of IPv4.
		since := a.Status(t.Context()).Routers[0].Since
		testutil.Batch(t, b.node, "ip", "addr add 2001:db8::2/64 dev eth1\naddr del 2001:db8::1/64 dev eth1")
		b.waitRoute(blocks[1], "2001:db8::2")
		if s := a.Status(t.Context()); !s.Routers[0].Since.Equal(since) {
			t.Errorf("the session was established again: %+v", s)
		}
	})
}

// TestSettingsChange: other settings apply at once, and without any the routers drop the routes.
func TestSettingsChange(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		p.start(b, 65101, p.options["bfd"])
		a := b.start(config.BGP{BFD: 5 * time.Second})
		a.established(t)
		testutil.Eventually(t, "a BFD session", func() bool { return p.detectionTime(b) == 15*time.Second })
		since := a.Status(t.Context()).Routers[0].Since
		set := func(change func(*config.BGP)) {
			next := *a.settings.Load()
			change(&next)
			a.settings.Store(&next)
			a.notify()
		}
		anycast := netip.MustParsePrefix("203.0.113.0/28")
		set(func(c *config.BGP) { c.Announce = []netip.Prefix{anycast} })
		b.waitRoute(anycast, addrs[0])
		set(func(c *config.BGP) { c.Communities = []uint32{65001<<16 | 100} })
		testutil.Eventually(t, "the community "+p.community, func() bool { return strings.Contains(p.routes(b, blocks[0]), p.community) })
		set(func(c *config.BGP) { c.BFD = 4 * time.Second })
		testutil.Eventually(t, "another BFD interval", func() bool { return p.detectionTime(b) == 12*time.Second })
		if now := a.Status(t.Context()).Routers[0].Since; !now.Equal(since) {
			t.Errorf("the session was established again at %s", now)
		}
		set(func(c *config.BGP) { c.HoldTime = 12 * time.Second }) // with another session
		a.wait(t, "another session", func(s api.BGP) bool {
			return len(s.Routers) == 1 && s.Routers[0].State == api.BGPEstablished && s.Routers[0].Since.After(since)
		})
		testutil.Eventually(t, "a BFD session", func() bool { return p.detectionTime(b) == 12*time.Second })

		old := a.settings.Swap(nil)
		a.notify()
		b.waitRoute(blocks[0], "")
		b.waitRoute(blocks[1], "")
		testutil.Eventually(t, "no status", func() bool { return a.Status(t.Context()) == nil })
		a.settings.Store(old)
		a.notify()
		b.waitRoute(blocks[0], addrs[0])
	})
}

// TestLedgerLost: the routes stay while the agent fills a ledger that was created again.
func TestLedgerLost(t *testing.T) {
	b, p := newBed(t), programs[0]
	p.start(b, 65101)
	a := b.start(config.BGP{})
	a.established(t)
	b.run("monitor", "ip", "monitor", "route")
	for i, lose := range []func() error{
		func() error { return b.ledger.SetNetworks(t.Context(), nil) },
		func() error { return os.Remove(filepath.Join(b.ledger.RunDir(), "ledger.db")) },
	} {
		if err := lose(); err != nil {
			t.Fatal(err)
		}
		if _, err := a.store.ReadLedger(t.Context()); err != nil {
			t.Fatal(err)
		}
		anycast := netip.MustParsePrefix(fmt.Sprintf("203.0.113.%d/32", i))
		settings := *a.settings.Load()
		settings.Announce = append(settings.Announce, anycast)
		a.settings.Store(&settings)
		a.notify()
		b.waitRoute(anycast, addrs[0]) // by a sync with what is left
		b.fill()
	}
	text, err := os.ReadFile(filepath.Join(b.dir, "monitor.log"))
	if err != nil || strings.Contains(string(text), "Deleted") {
		t.Errorf("the router has dropped routes: %v\n%s", err, text)
	}
}

// TestRestart: while an agent is away, the router keeps all routes. The next agent withdraws what is no longer there.
func TestRestart(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) { b.restart(p, syscall.SIGTERM, time.Second) })
}

// TestCrash is TestRestart for an agent that is killed. With BFD, BIRD takes that for a failed link.
func TestCrash(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		b.restart(p, syscall.SIGKILL, map[string]time.Duration{"FRR": time.Second}[p.name])
	})
}

func (b *bed) restart(p program, end syscall.Signal, bfd time.Duration) {
	t := b.t
	t.Helper()
	conf := config.BGP{GracefulRestart: 10 * time.Minute, BFD: bfd}
	gone := netip.MustParsePrefix("10.5.0.64/26")
	b.claim("uid", gone)
	var options []string
	if bfd > 0 {
		options = append(options, p.options["bfd"])
	}
	p.start(b, 65101, options...)
	first := b.startProcess(conf)
	b.waitRoute(gone, addrs[0])
	testutil.Eventually(t, "a BFD session", func() bool { return p.detectionTime(b) == bfdMultiplier*bfd })
	b.run("monitor", "ip", "monitor", "route")
	if err := first.Process.Signal(end); err != nil {
		t.Fatal(err)
	}
	if err := first.Wait(); err != nil && end == syscall.SIGTERM {
		t.Fatal(err)
	}
	if got := p.detectionTime(b); end == syscall.SIGTERM && got < conf.GracefulRestart {
		t.Errorf("the router waits %s for BFD packets", got)
	}
	if done, err := b.ledger.StopAllocating(t.Context(), "uid", gone); err != nil || !done {
		t.Fatal(done, err)
	}
	time.Sleep(4 * time.Second) // longer than BFD takes to find a dead link
	b.startProcess(conf)
	b.waitRoute(gone, "")
	text, err := os.ReadFile(filepath.Join(b.dir, "monitor.log"))
	if err != nil {
		t.Fatal(err)
	}
	for _, block := range blocks {
		if b.route(block) == "" || strings.Contains(string(text), "Deleted "+block.String()) {
			t.Errorf("the router has dropped %s:\n%s", block, text)
		}
	}
}

// TestBoot: after a boot, nothing was forwarded for the routes that a router has from before, so the agent does not say that it restarts.
func TestBoot(t *testing.T) {
	b, p := newBed(t), programs[1]
	p.start(b, 65101)
	if err := os.RemoveAll(b.ledger.RunDir()); err != nil {
		t.Fatal(err)
	}
	anycast := netip.MustParsePrefix("203.0.113.0/28")
	for _, want := range []string{"IPv4 Unicast(not preserved)", "IPv4 Unicast(preserved)"} {
		agent := b.startProcess(config.BGP{GracefulRestart: 2 * time.Minute, Announce: []netip.Prefix{anycast}})
		b.waitRoute(anycast, addrs[0])
		testutil.Eventually(t, want, func() bool { return strings.Contains(b.vtysh("show bgp neighbors 192.0.2.1"), want) })
		_ = agent.Process.Kill()
		_ = agent.Wait()
	}
}

// TestRoutesReplaced: a session goes on while the routes of the host change, and a router that is no longer the default gateway loses it.
func TestRoutesReplaced(t *testing.T) {
	b := newBed(t)
	programs[1].start(b, 65101)
	testutil.Batch(t, b.node, "ip", "link add mgmt0 type veth peer name mgmt1\nlink set mgmt0 up\nlink set mgmt1 up\naddr add 198.18.5.1/24 dev mgmt0\nroute add default via 198.18.5.254 metric 500")
	t.Cleanup(func() { testutil.Exec(t, b.node, "ip", "link", "del", "mgmt0") })
	a := b.start(config.BGP{GracefulRestart: 2 * time.Minute})
	a.established(t)
	b.waitRoute(blocks[0], addrs[0])
	since := a.Status(t.Context()).Routers[0].Since
	testutil.Exec(t, b.node, "ip", "route", "del", "default", "via", gateway[0])
	a.wait(t, "the other gateway", func(s api.BGP) bool { return len(s.Routers) == 2 })
	testutil.Exec(t, b.node, "ip", "route", "add", "default", "via", gateway[0])
	more := netip.MustParsePrefix("10.5.0.64/26")
	b.claim("uid", more)
	a.notify()
	b.waitRoute(more, addrs[0]) // a sync later
	if r := a.Status(t.Context()).Routers[0]; r.Address.String() != gateway[0] || !r.Since.Equal(since) {
		t.Errorf("the session did not survive a moment without the default route: %+v", r)
	}
	testutil.Exec(t, b.node, "ip", "route", "del", "default", "via", gateway[0])
	a.wait(t, "the other gateway alone", func(s api.BGP) bool { return len(s.Routers) == 1 && s.Routers[0].Address.String() == "198.18.5.254" })
	b.waitRoute(blocks[0], "")
}

// TestMultihop: the session to a router that is not on-link survives that the path to it changes.
func TestMultihop(t *testing.T) {
	b := newBed(t)
	b.frr(" neighbor 192.0.2.1 remote-as 65101\n neighbor 192.0.2.1 passive\n neighbor 192.0.2.1 ebgp-multihop 5\n neighbor 192.0.2.1 update-source 198.51.100.1\n")
	testutil.Batch(t, b.node, "ip", fmt.Sprintf("link add eth9 type veth peer name rack9 netns /proc/%d/fd/%d\nlink set eth9 up\naddr add 198.18.9.1/24 dev eth9", os.Getpid(), b.router.Fd()))
	t.Cleanup(func() { testutil.Exec(t, b.node, "ip", "link", "del", "eth9") })
	testutil.Batch(t, b.router, "ip", "addr add 198.51.100.1/32 dev lo\nlink set rack9 up\naddr add 198.18.9.254/24 dev rack9")
	testutil.Batch(t, b.node, "ip", "route add 198.51.100.0/24 via 192.0.2.254 metric 10\nroute add 198.51.100.0/24 via 198.18.9.254 metric 20")
	a := b.start(config.BGP{Routers: []config.BGPRouter{{Address: netip.MustParseAddr("198.51.100.1")}}, GracefulRestart: 2 * time.Minute})
	b.waitRoute(blocks[0], addrs[0])
	since := a.Status(t.Context()).Routers[0].Since
	testutil.Exec(t, b.node, "ip", "route", "del", "198.51.100.0/24", "via", "192.0.2.254")
	a.wait(t, "the other path", func(s api.BGP) bool { return s.Routers[0].Interface == "eth9" })
	more := netip.MustParsePrefix("10.5.0.64/26")
	b.claim("uid", more)
	a.notify()
	b.waitRoute(more, addrs[0]) // a sync later
	if r := a.Status(t.Context()).Routers[0]; !r.Since.Equal(since) {
		t.Errorf("the session was established again: %+v", r)
	}
}

// TestUnreachableRouter: one router that the host cannot reach does not affect the other.
func TestUnreachableRouter(t *testing.T) {
	b := newBed(t)
	programs[1].start(b, 65101)
	testutil.Exec(t, b.node, "ip", "route", "add", "blackhole", "198.51.100.0/24")
	t.Cleanup(func() { testutil.Exec(t, b.node, "ip", "route", "del", "blackhole", "198.51.100.0/24") })
	a := b.start(config.BGP{Routers: []config.BGPRouter{{Address: netip.MustParseAddr("198.51.100.1")}, {}}, GracefulRestart: 2 * time.Minute})
	b.waitRoute(blocks[0], addrs[0])
	a.wait(t, "the reason", func(s api.BGP) bool {
		return slices.ContainsFunc(s.Routers, func(r api.BGPRouter) bool {
			return r.Name() == "198.51.100.1" && strings.Contains(r.Reason, "of type blackhole") && r.Stale
		})
	})
}

// TestUnusableGateway: one of several default gateways that the host cannot reach does not affect the others.
func TestUnusableGateway(t *testing.T) {
	b := newBed(t)
	programs[1].start(b, 65101)
	testutil.Batch(t, b.node, "ip", "route replace default nexthop via 198.51.100.1 dev eth1 onlink nexthop via "+gateway[0]+"\nroute add blackhole 198.51.100.0/24")
	t.Cleanup(func() { testutil.Exec(t, b.node, "ip", "route", "del", "blackhole", "198.51.100.0/24") })
	a := b.start(config.BGP{})
	b.waitRoute(blocks[0], addrs[0])
	more := netip.MustParsePrefix("10.5.0.64/26")
	b.claim("uid", more)
	a.notify()
	b.waitRoute(more, addrs[0]) // a sync later
	a.wait(t, "the reason", func(s api.BGP) bool {
		return len(s.Routers) == 2 && s.Routers[0].State == api.BGPEstablished && strings.Contains(s.Routers[1].Reason, "of type blackhole")
	})
}

// TestFamilies: the status says which prefixes a router with a session is not sent, and why.
func TestFamilies(t *testing.T) {
	unsent := func(t *testing.T, b *bed, want string) {
		t.Helper()
		a := b.start(config.BGP{})
		a.wait(t, want, func(s api.BGP) bool {
			if len(s.Routers) == 0 {
				return false
			}
			r := s.Routers[0]
			return r.State == api.BGPEstablished && r.Announced == 1 && strings.Contains(r.Reason, want)
		})
		b.waitRoute(blocks[0], addrs[0])
	}
	t.Run("no address", func(t *testing.T) {
		b := newBed(t)
		testutil.Exec(t, b.node, "ip", "addr", "del", addrs[1]+"/64", "dev", "eth1")
		programs[1].start(b, 65101)
		unsent(t, b, "eth1 has no global IPv6 address")
	})
	t.Run("not accepted", func(t *testing.T) {
		b := newBed(t)
		b.frr(" neighbor 192.0.2.1 remote-as 65101\n neighbor 192.0.2.1 passive\n")
		unsent(t, b, "enable the address family IPv6 unicast")
	})
}

// TestDrainAfterRestart: a restarted agent says how long routers have the routes of the last one.
func TestDrainAfterRestart(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		p.start(b, 65101)
		conf := config.BGP{GracefulRestart: 2 * time.Minute}
		first := b.startProcess(conf)
		b.waitRoute(blocks[0], addrs[0])
		_ = first.Process.Kill()
		_ = first.Wait()
		if err := os.WriteFile(b.drain, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		a := b.start(conf)
		a.wait(t, "the restart", func(s api.BGP) bool { return s.Drained && s.Routers[0].Stale })
		a.wait(t, "its end", func(s api.BGP) bool { return !s.Routers[0].Stale })
		began := time.Now()
		b.waitRoute(blocks[0], "")
		t.Logf("the router has dropped the routes %s later", time.Since(began))
	})
}

// shutdown is the task of a Node that its kubelet shuts down.
type shutdown struct{}

func (shutdown) Schedule() state.Schedule { return state.Schedule{} }

func (shutdown) Sync(context.Context, *state.Snapshot) (state.Status, error) {
	return state.Status{Results: state.Results{Node: &state.Node{Exists: true, ShutsDown: true}}}, nil
}

// TestShutdown: the agent of a node that shuts down withdraws its routes when it ends, whatever the time of graceful restart is.
func TestShutdown(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		p.start(b, 65101)
		conf, log := withDefaults(config.BGP{GracefulRestart: 10 * time.Minute}), slog.New(slog.DiscardHandler)
		task := New(Config{Stored: func() (*config.BGP, error) { return &conf, nil }, Node: "n1", Log: log, Events: event.NewLog(log, prometheus.NewRegistry())})
		_, stop := statetest.Run(t, state.Config{Ledger: b.ledger.Ledger}, shutdown{}, task)
		b.waitRoute(blocks[0], addrs[0])
		stop()
		b.waitRoute(blocks[0], "")
	})
}

// TestClose: nothing refers to a server that was stopped.
func TestClose(t *testing.T) {
	t.Parallel()
	log := &sessionLog{slog.New(slog.DiscardHandler), func(netip.Addr, reason) {}}
	s, err := newSpeaker(t.Context(), config.BGP{AS: 65101}, netip.MustParseAddr("192.0.2.1"), log, func(*apiutil.WatchEventMessage_PeerEvent, time.Time) {})
	if err != nil {
		t.Fatal(err)
	}
	stopped := weak.Make(s.server)
	s.close()
	testutil.Eventually(t, "the server's memory to be freed", func() bool { runtime.GC(); return stopped.Value() == nil })
}

// TestRouterID: without an IPv4 address, the router ID is still a valid one.
func TestRouterID(t *testing.T) {
	testutil.RequireRoot(t)
	h, err := rtnl.Open()
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	for i := range 1000 {
		if id := routerID(h, datastore.NodeID(fmt.Sprint("n", i))); id.As4()[0] < 1 || id.As4()[0] > 126 {
			t.Fatalf("n%d: %s", i, id)
		}
	}
}

// TestWithdraw: routers drop the routes of an agent that has ended.
func TestWithdraw(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		p.start(b, 65101)
		conf := config.BGP{GracefulRestart: 2 * time.Minute}
		agent := b.startProcess(conf)
		b.waitRoute(blocks[0], addrs[0])
		b.waitRoute(blocks[1], addrs[1])
		if err := agent.Process.Kill(); err != nil {
			t.Fatal(err)
		}
		_ = agent.Wait()
		if b.route(blocks[0]) == "" {
			t.Error("the router has dropped the route of a killed agent")
		}
		if err := Withdraw(t.Context(), withDefaults(conf), "n1", slog.New(slog.NewTextHandler(t.Output(), nil))); err != nil {
			t.Error(err)
		}
		b.waitRoute(blocks[0], "")
		b.waitRoute(blocks[1], "")
	})
}

// TestSamples: with the samples for routers, they accept the blocks of the pool, and nothing else.
func TestSamples(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		text, err := os.ReadFile("../../../conf/examples/bgp/router-" + strings.ToLower(p.name) + ".conf")
		if err != nil {
			t.Fatal(err)
		}
		if p.name == "BIRD" {
			b.runBIRD(string(text))
		} else {
			b.runFRR(string(text))
		}
		other := netip.MustParsePrefix("10.9.0.0/24")
		a := b.start(config.BGP{Announce: []netip.Prefix{other}, BFD: 300 * time.Millisecond, GracefulRestart: 2 * time.Minute})
		a.established(t)
		a.wait(t, "BFD", func(s api.BGP) bool { return s.Routers[0].Reason == "" })
		b.waitRoute(blocks[0], addrs[0])
		b.waitRoute(blocks[1], addrs[1])
		b.waitRoute(other, "")
	})
}

// TestSecurity: a session with a password and TTL security.
func TestSecurity(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		p.start(b, 65101, p.options["passwordSecretRef"], p.options["ttlSecurity"])
		router := config.BGPRouter{Address: netip.MustParseAddr(gateway[0]), AS: 65001, PasswordFile: b.write("password", "secret\n"), TTLSecurity: true}
		b.start(config.BGP{Routers: []config.BGPRouter{router}}).established(t)
		b.waitRoute(blocks[0], addrs[0])
	})
}

// TestBFD: a session ends soon after its link has failed, although no interface goes down, and comes back with the link.
func TestBFD(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		p.start(b, 65101, p.options["bfd"])
		a := b.start(config.BGP{BFD: 300 * time.Millisecond, GracefulRestart: 2 * time.Minute})
		a.established(t)
		a.wait(t, "BFD", func(s api.BGP) bool { return s.Routers[0].Reason == "" })
		b.waitRoute(blocks[0], addrs[0])
		const drop = `add table netdev t; add chain netdev t c { type filter hook ingress device "%s" priority 0; policy drop; }`
		testutil.Exec(t, b.router, "nft", fmt.Sprintf(drop, "rack"))
		testutil.Exec(t, b.node, "nft", fmt.Sprintf(drop, "eth1"))
		began := time.Now()
		b.waitRoute(blocks[0], "")
		t.Logf("the router has dropped the route after %s", time.Since(began))
		a.wait(t, "the end of the session", func(s api.BGP) bool { return s.Routers[0].State != api.BGPEstablished })
		testutil.Eventually(t, "an event", func() bool {
			events, _ := b.events.After(0)
			return slices.ContainsFunc(events, func(e api.Event) bool { return e.Kind == api.BGPSessionLost && e.Address.String() == gateway[0] })
		})
		a.wait(t, "a reason", func(s api.BGP) bool { return strings.Contains(s.Routers[0].Reason, "does not answer ARP") })
		testutil.Exec(t, b.router, "nft", "delete table netdev t")
		testutil.Exec(t, b.node, "nft", "delete table netdev t")
		a.established(t)
	})
}

// TestIBGP: a router with the AS number of the node, with BFD.
func TestIBGP(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		options := []string{p.options["bfd"]}
		if p.name == "BIRD" {
			options = append(options, "direct;") // for which BFD is multihop otherwise
		}
		p.start(b, 65001, options...)
		a := b.start(config.BGP{AS: 65001, Routers: []config.BGPRouter{{AS: 65001}}, BFD: 300 * time.Millisecond})
		a.established(t)
		a.wait(t, "BFD", func(s api.BGP) bool { return s.Routers[0].Reason == "" && p.detectionTime(b) > 0 })
		b.waitRoute(blocks[0], addrs[0])
		b.waitRoute(blocks[1], addrs[1])
	})
}

// TestUnnumbered: a router on a link without subnets, by its link-local address.
func TestUnnumbered(t *testing.T) {
	forEach(t, func(t *testing.T, b *bed, p program) {
		testutil.Batch(t, b.node, "ip", "addr flush dev eth1 scope global\naddr replace 10.0.0.1/32 dev lo")
		testutil.Batch(t, b.router, "ip", "addr flush dev rack scope global\naddr add 10.0.0.2/32 dev lo")
		if p.name == "BIRD" {
			b.bird("protocol bgp node {\n  local as 65001;\n  neighbor range fe80::/10 external;\n  interface \"rack\";\n  bfd on;\n  ipv4 { import all; export none; extended next hop; };\n  ipv6 { import all; export none; };\n}\n")
		} else {
			b.frr(" neighbor rack interface remote-as external\n neighbor rack bfd\n address-family ipv6 unicast\n  neighbor rack activate\n exit-address-family\n")
		}
		// Package net remembers the index of an interface for a minute, and each test has another eth1.
		b.startProcess(config.BGP{Routers: []config.BGPRouter{{Interface: "eth1"}}, GracefulRestart: 2 * time.Minute, BFD: 300 * time.Millisecond})
		link := strings.Fields(testutil.Exec(t, b.node, "ip", "-6", "-o", "addr", "show", "dev", "eth1", "scope", "link"))[3]
		own, _, _ := strings.Cut(link, "/")
		b.waitRoute(blocks[0], "inet6 "+own)
		b.waitRoute(blocks[1], own)
		testutil.Eventually(t, "a BFD session", func() bool { return p.detectionTime(b) > 0 })
	})
}

// TestLinkLocalReplaced: the session returns after another link-local address of the host. The interface is configured by an alternative
// name.
func TestLinkLocalReplaced(t *testing.T) {
	b := newBed(t)
	b.frr(" neighbor rack interface remote-as external\n address-family ipv6 unicast\n  neighbor rack activate\n exit-address-family\n")
	// The kernel sends multicast to the interface that came up first.
	testutil.Batch(t, b.node, "ip", "link add mgmt0 type veth peer name mgmt1\nlink set mgmt1 up\nlink set eth1 down\nlink set mgmt0 up\nlink set eth1 up\nlink property add dev eth1 altname uplink")
	t.Cleanup(func() { testutil.Exec(t, b.node, "ip", "link", "del", "mgmt0") })
	b.startProcess(config.BGP{Routers: []config.BGPRouter{{Interface: "uplink"}}})
	link := strings.Fields(testutil.Exec(t, b.node, "ip", "-6", "-o", "addr", "show", "dev", "eth1", "scope", "link"))[3]
	own, _, _ := strings.Cut(link, "/")
	b.waitRoute(blocks[1], own)
	testutil.Batch(t, b.node, "ip", "addr add fe80::99/64 dev eth1\naddr del "+link+" dev eth1")
	b.waitRoute(blocks[1], "fe80::99")
}

// TestReasons: each reason why there is no session says what to do.
func TestReasons(t *testing.T) {
	wrong := func(b *bed) config.BGPRouter {
		return config.BGPRouter{Address: netip.MustParseAddr(gateway[0]), PasswordFile: b.write("password", "wrong")}
	}
	for _, tt := range []struct {
		name, want string
		as         int // that the router expects; 0 for none
		router     func(b *bed) config.BGPRouter
		options    []string // of the router, by their keys
	}{
		{name: "wrong password", as: 65101, options: []string{"passwordSecretRef"}, router: wrong, want: `check whether it has the password of "passwordSecretRef"`},
		{name: "no password", as: 65101, options: []string{"passwordSecretRef"}, want: `set "passwordSecretRef"`},
		{name: "another AS of the node", as: 65102, want: `expects another AS number than 65101; change "localASN" of the BGPConfiguration`},
		{name: "another AS of the router", as: 65101, want: `has another AS number than 65009; correct "peerASN"`,
			router: func(*bed) config.BGPRouter { return config.BGPRouter{AS: 65009} }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			forEach(t, func(t *testing.T, b *bed, p program) {
				var options []string
				for _, o := range tt.options {
					options = append(options, p.options[o])
				}
				p.start(b, tt.as, options...)
				b.wantReason(tt.router, tt.want)
			})
		})
	}
	t.Run("unknown to BIRD", func(t *testing.T) {
		b := newBed(t)
		b.bird("protocol bgp someone { local 192.0.2.254 as 65001; neighbor 192.0.2.9 as 65101; passive; ipv4 { import all; export none; }; }\n")
		b.wantReason(nil, "add this node there as a neighbor")
	})
	t.Run("unknown to FRR", func(t *testing.T) {
		b := newBed(t)
		b.frr("")
		b.wantReason(nil, "add this node there as a neighbor")
	})
	t.Run("rejected before an OPEN", func(t *testing.T) {
		b := newBed(t)
		var l net.Listener
		if err := b.router.Do(func() (err error) { l, err = net.Listen("tcp4", gateway[0]+":179"); return err }); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		message, err := gobgp.NewBGPNotificationMessage(gobgp.BGP_ERROR_CEASE, gobgp.BGP_ERROR_SUB_CONNECTION_REJECTED, nil).Serialize()
		if err != nil {
			t.Fatal(err)
		}
		go func() {
			for {
				c, err := l.Accept()
				if err != nil {
					return
				}
				_, _ = c.Write(message)
				_, _ = io.Copy(io.Discard, c) // until the agent has closed it
				_ = c.Close()
			}
		}()
		b.wantReason(nil, "the router rejects the connection; add this node there as a neighbor")
	})
	t.Run("without a password file", func(t *testing.T) {
		newBed(t).wantReason(func(*bed) config.BGPRouter { return config.BGPRouter{PasswordFile: "/nosuch"} }, "open /nosuch: no such file or directory")
	})
	t.Run("without BGP", func(t *testing.T) { newBed(t).wantReason(nil, "nothing listens on TCP port 179 of the router") })
	t.Run("dead", func(t *testing.T) {
		b := newBed(t)
		testutil.Batch(t, b.router, "ip", "link set rack arp off")
		b.wantReason(nil, "does not answer ARP or neighbour discovery")
	})
	t.Run("packets lost in one direction", func(t *testing.T) {
		const hold, cease, bfdDown = gobgp.BGP_ERROR_HOLD_TIMER_EXPIRED, gobgp.BGP_ERROR_CEASE, gobgp.BGP_ERROR_SUB_BFD_DOWN
		for r, want := range map[reason]string{
			{code: hold}:                                    "no packets of the router arrived",
			{code: hold, received: true}:                    "no packets of this node arrived at the router",
			{code: cease, subcode: bfdDown}:                 "no BFD packets of the router arrive",
			{code: cease, subcode: bfdDown, received: true}: "its BFD session to this node is down",
		} {
			if got := r.explain(65101, peer{}, true); !strings.Contains(got, want) {
				t.Errorf("%+v: %q lacks %q", r, got, want)
			}
		}
	})
	t.Run("without a default route", func(t *testing.T) {
		b := newBed(t)
		testutil.Batch(t, b.node, "ip", fmt.Sprintf("route del default\nroute del default via %s", gateway[1]))
		b.wantReason(nil, "there is no default route with a gateway")
	})
}

func (b *bed) wantReason(router func(*bed) config.BGPRouter, want string) {
	b.t.Helper()
	var conf config.BGP
	if router != nil {
		conf.Routers = []config.BGPRouter{router(b)}
	}
	a := b.start(conf)
	a.wait(b.t, fmt.Sprintf("the reason %q", want), func(s api.BGP) bool { return len(s.Routers) == 1 && strings.Contains(s.Routers[0].Reason, want) })
	testutil.Eventually(b.t, "a problem with that reason", func() bool {
		now := a.store.Snapshot()
		return strings.Contains(fmt.Sprint(now.Problems), want) && strings.Contains(now.Sessions.BGP.Sessions[0].Message, want)
	})
}
