package bgp

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestMain runs the tests in a network namespace of their own, since gobgp opens its sockets in that of the process.
func TestMain(m *testing.M) {
	testutil.Isolate()
	const isolated = "BGP_TEST_NETNS"
	if os.Getenv(isolated) == "" && os.Geteuid() == 0 {
		program, err := os.Executable()
		if err == nil {
			err = unix.Exec("/usr/bin/unshare", append([]string{"unshare", "--net", program}, os.Args[1:]...), append(os.Environ(), isolated+"=1"))
		}
		fmt.Fprintln(os.Stderr, "run the tests in a network namespace:", err)
		os.Exit(1)
	}
	if conf := os.Getenv(agentProcess); conf != "" {
		runAgent(conf)
	}
	os.Exit(m.Run())
}

// agentProcess is the variable with which the test program is an agent: only the end of its process closes the connections.
const agentProcess = "BGP_TEST_AGENT"

// processConfig is the value of that variable, as JSON.
type processConfig struct {
	BGP config.BGP
	Dir string
}

func runAgent(text string) {
	var conf processConfig
	if err := json.Unmarshal([]byte(text), &conf); err != nil {
		panic(err)
	}
	ctx, _ := signal.NotifyContext(context.Background(), unix.SIGTERM)
	log := slog.New(slog.NewTextHandler(os.Stderr, nil))
	l := newLedger(conf.Dir)
	store := state.New(state.Config{Ledger: l.Ledger, Log: log, DrainFile: conf.Dir + "/drained"})
	store.Add(New(Config{Stored: func() (*config.BGP, error) { return &conf.BGP, nil }, Node: "n1", Restarted: l.Exists(), Log: log, Events: event.NewLog(log, prometheus.NewRegistry())}))
	err := store.Run(ctx)
	if err != nil {
		panic(err)
	}
	os.Exit(0)
}

func newLedger(dir string) *client.Client {
	l := client.New(filepath.Join(dir, "run"), dir)
	l.Ledger = ledger.New(ledger.Options{RunDir: l.RunDir(), AuditLog: filepath.Join(dir, "audit.jsonl"), Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	return l
}

// Blocks of the node, and its addresses on the link to the router.
var (
	blocks  = []netip.Prefix{netip.MustParsePrefix("10.5.0.0/26"), netip.MustParsePrefix("fd00:5::/122")}
	addrs   = []string{"192.0.2.1", "2001:db8::1"}
	gateway = []string{"192.0.2.254", "2001:db8::fe"}
)

// bed is a node, in the namespace of the process, with a link to a router in another one: eth1 -- rack.
type bed struct {
	t      *testing.T
	node   *netns.NS
	router *netns.NS
	dir    string // of the router's daemons
	ledger *client.Client
	events *event.Log
	drain  string
}

func newBed(t *testing.T) *bed {
	t.Helper()
	testutil.RequireRoot(t)
	node, err := netns.Open("/proc/self/ns/net")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { node.Close() })
	dir, err := os.MkdirTemp("", "bgp") // the path of a unix socket has to be short
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	b := &bed{t: t, node: node, router: testutil.NewNetns(t), dir: dir, drain: filepath.Join(dir, "drained")}
	testutil.Exec(t, node, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.ipv6.conf.default.accept_dad=0")
	testutil.Exec(t, b.router, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.ipv6.conf.default.accept_dad=0")
	testutil.Batch(t, node, "ip", fmt.Sprintf("link set lo up\nlink add eth1 type veth peer name rack netns /proc/%d/fd/%d\nlink set eth1 up\naddr add %s/24 dev eth1\naddr add %s/64 dev eth1",
		os.Getpid(), b.router.Fd(), addrs[0], addrs[1]))
	testutil.Batch(t, b.router, "ip", fmt.Sprintf("link set lo up\nlink set rack up\naddr add %s/24 dev rack\naddr add %s/64 dev rack", gateway[0], gateway[1]))
	testutil.Batch(t, node, "ip", fmt.Sprintf("route add default via %s\nroute add default via %s", gateway[0], gateway[1]))
	t.Cleanup(func() { testutil.Exec(t, node, "ip", "link", "del", "eth1") })

	b.ledger = newLedger(dir)
	b.fill()
	return b
}

// fill writes the pools, blocks and networks of the node into its run directory.
func (b *bed) fill() {
	b.t.Helper()
	if err := b.ledger.SetPools(b.t.Context(), []ipam.Pool{{Name: "pods", UID: "uid", Routed: true, BlockSize: 26, BlockSizeIPv6: 122}, {Name: "others", UID: "other", Routed: true, BlockSize: 26}}); err != nil {
		b.t.Fatal(err)
	}
	for _, p := range blocks {
		b.claim("uid", p)
	}
	b.claim("other", netip.MustParsePrefix("10.6.0.0/26"))
	if err := b.ledger.SetNetworks(b.t.Context(), map[string]ipam.NetworkState{"pods": {AnnouncedPool: "uid"}, "others": {}}); err != nil {
		b.t.Fatal(err)
	}
}

func (b *bed) claim(pool string, p netip.Prefix) {
	b.t.Helper()
	if err := b.ledger.AddBlock(b.t.Context(), pool, p, 1, ""); err != nil {
		b.t.Fatal(err)
	}
}

// agent is the task, as it runs until the end of the test.
type agent struct {
	*Task
	settings atomic.Pointer[config.BGP]
	store    *state.Store
}

// notify has the task read its settings and the drain file again.
func (a *agent) notify() {
	a.store.Notify()
	a.wake()
}

func (b *bed) start(conf config.BGP) *agent {
	b.t.Helper()
	conf = withDefaults(conf)
	log := slog.New(slog.NewTextHandler(b.t.Output(), nil))
	b.events = event.NewLog(log, prometheus.NewRegistry())
	a := &agent{}
	a.settings.Store(&conf)
	a.Task = New(Config{Stored: func() (*config.BGP, error) { return a.settings.Load(), nil }, Node: "n1", Restarted: true, Log: log, Events: b.events})
	b.t.Cleanup(func() {
		if a.speaker != nil {
			a.speaker.close()
		}
	})
	a.store, _ = statetest.Run(b.t, state.Config{Ledger: b.ledger.Ledger, DrainFile: b.drain}, a.Task)
	testutil.Eventually(b.t, "the first sync", func() bool { return len(a.store.Snapshot().Pending) == 0 })
	return a
}

// startProcess starts an agent that a signal ends.
func (b *bed) startProcess(conf config.BGP) *exec.Cmd {
	b.t.Helper()
	text, err := json.Marshal(processConfig{withDefaults(conf), b.dir})
	if err != nil {
		b.t.Fatal(err)
	}
	cmd := exec.Command("/proc/self/exe")
	cmd.Env, cmd.Stderr = append(os.Environ(), agentProcess+"="+string(text)), b.t.Output()
	if err := cmd.Start(); err != nil {
		b.t.Fatal(err)
	}
	b.t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	return cmd
}

func withDefaults(conf config.BGP) config.BGP {
	if conf.AS == 0 {
		conf.AS = 65101
	}
	if len(conf.Routers) == 0 {
		conf.Routers = []config.BGPRouter{{}}
	}
	if conf.HoldTime == 0 {
		conf.HoldTime = 9 * time.Second
	}
	return conf
}

// established waits until all routers have a session and all routes.
func (a *agent) established(t *testing.T) {
	t.Helper()
	a.wait(t, "a session with each router", func(s api.BGP) bool {
		return len(s.Routers) > 0 && !slices.ContainsFunc(s.Routers, func(r api.BGPRouter) bool {
			return r.State != api.BGPEstablished || r.Announced != len(s.Prefixes)
		})
	})
}

// wait waits for a status, for a generous time.
func (a *agent) wait(t *testing.T, what string, ok func(api.BGP) bool) {
	t.Helper()
	var s *api.BGP
	for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		if s = a.Status(t.Context()); s != nil && ok(*s) {
			return
		}
	}
	t.Fatalf("waited too long for %s: %+v", what, s)
}

// waitRoute waits until the router has a route by BGP to a prefix, through via; "" means none.
func (b *bed) waitRoute(p netip.Prefix, via string) {
	b.t.Helper()
	var got string
	for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		got = b.route(p)
		if via == "" && got == "" || via != "" && strings.Contains(got, " via "+via+" ") {
			return
		}
	}
	b.t.Fatalf("the router's route to %s is %q, want one via %q", p, got, via)
}

func (b *bed) route(p netip.Prefix) string {
	b.t.Helper()
	family := "-4"
	if p.Addr().Is6() {
		family = "-6"
	}
	return testutil.Exec(b.t, b.router, "ip", family, "route", "show", p.String())
}

// run starts a daemon of the router, which ends with the test.
func (b *bed) run(name string, argv ...string) {
	b.t.Helper()
	log, err := os.Create(filepath.Join(b.dir, name+".log"))
	if err != nil {
		b.t.Fatal(err)
	}
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Stdout, cmd.Stderr = log, log
	if err := b.router.Do(cmd.Start); err != nil {
		b.t.Fatalf("%v; apt-get install bird2 frr", err)
	}
	b.t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
		text, _ := os.ReadFile(log.Name())
		if log.Close(); b.t.Failed() {
			b.t.Logf("%s:\n%s", name, text[max(0, len(text)-3000):])
		}
	})
}

func (b *bed) write(name, text string) (path string) {
	b.t.Helper()
	path = filepath.Join(b.dir, name)
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		b.t.Fatal(err)
	}
	return path
}

// bird starts BIRD with these sessions, which are the text of protocol bgp.
func (b *bed) bird(sessions string) {
	b.t.Helper()
	b.runBIRD("router id 192.0.2.254;\nlog stderr all;\nprotocol device { }\nprotocol direct { ipv4; ipv6; }\nprotocol kernel { ipv4 { export where source = RTS_BGP; }; }\nprotocol kernel { ipv6 { export where source = RTS_BGP; }; }\nprotocol bfd { }\n" + sessions)
}

func (b *bed) runBIRD(text string) {
	b.t.Helper()
	b.run("bird", "/usr/sbin/bird", "-f", "-c", b.write("bird.conf", text), "-s", b.dir+"/bird.ctl", "-P", b.dir+"/bird.pid")
}

// frr starts FRR with this configuration of "router bgp".
func (b *bed) frr(neighbors string) {
	b.t.Helper()
	b.runFRR("router bgp 65001\n bgp router-id 192.0.2.254\n no bgp ebgp-requires-policy\n" + neighbors)
}

func (b *bed) runFRR(text string) {
	b.t.Helper()
	testutil.Exec(b.t, b.node, "chown", "frr:frr", b.dir) // they give up root
	conf := b.write("bgpd.conf", text)
	for _, name := range []string{"zebra", "bfdd", "bgpd"} {
		file := conf
		if name != "bgpd" {
			file = b.write(name+".conf", "")
		}
		argv := []string{"/usr/lib/frr/" + name, "-f", file, "-i", b.dir + "/" + name + ".pid", "-z", b.dir + "/zserv", "--vty_socket", b.dir, "-P", "0", "--log", "stdout"}
		if name == "bfdd" {
			argv = append(argv, "--bfdctl", b.dir+"/bfdctl.sock")
		}
		b.run(name, argv...)
		testutil.Eventually(b.t, name, func() bool {
			_, err := os.Stat(b.dir + "/" + name + ".vty")
			return err == nil
		})
	}
}

// vtysh runs a command of FRR.
func (b *bed) vtysh(command string) string {
	b.t.Helper()
	return testutil.Exec(b.t, b.router, "vtysh", "--vty_socket", b.dir, "-c", command)
}

// birdc runs a command of BIRD.
func (b *bed) birdc(command string) string {
	b.t.Helper()
	return testutil.Exec(b.t, b.router, "birdc", "-s", b.dir+"/bird.ctl", command)
}
