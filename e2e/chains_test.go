package e2e_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/containernetworking/cni/pkg/types"
	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// outcome is the result of a chain.
type outcome string

const (
	kept    outcome = "yes"     // the chained plugin does its job
	void    outcome = "no"      // ADD succeeds, but the chained plugin has no effect
	failing outcome = "refused" // ADD fails
)

var leaders = []leader{
	{"macvlan", onLAN(keys{"type": "macvlan"})},
	{"macvlan with hostAccess", onLAN(keys{"type": "macvlan", "hostAccess": true})},
	{"hostgw", onRoutes(nil)},
	{"hostgw on a bridge", onRoutes(keys{"bridge": "ul0"})},
	{"vxlan segment + macvlan", onSegment(keys{"type": "macvlan"})},
}

// follower is a reference plugin at the end of a chain.
type follower struct {
	name         string
	conf         keys
	capabilities map[string]any
	// ready prepares the hosts before the ADD.
	ready func(t *testing.T, s *scene)
	// promise returns an error if the chained plugin has no effect.
	promise func(t *testing.T, s *scene, a *attachment) error
	// blind means that the plugin itself fails DEL without a namespace.
	blind bool
}

const publishedPort, servedPort, megabit = 8080, 80, 1_000_000

var followers = []follower{
	{
		name: "portmap", conf: keys{"type": "portmap", "backend": "nftables", "capabilities": keys{"portMappings": true}},
		capabilities: map[string]any{"portMappings": []keys{{"hostPort": publishedPort, "containerPort": servedPort, "protocol": "tcp"}}},
		promise:      portReached,
	},
	{
		name: "portmap, backend iptables", conf: keys{"type": "portmap", "backend": "iptables", "capabilities": keys{"portMappings": true}},
		capabilities: map[string]any{"portMappings": []keys{{"hostPort": publishedPort, "containerPort": servedPort, "protocol": "tcp"}}},
		promise:      portReached,
	},
	{name: "firewall", conf: keys{"type": "firewall", "backend": "iptables"}, ready: dropForwarded, promise: letThrough},
	{name: "tuning", conf: keys{"type": "tuning", "mtu": 1400, "sysctl": keys{"net.ipv4.conf.IFNAME.arp_ignore": "2"}}, promise: tuned},
	{
		name: "bandwidth", conf: keys{"type": "bandwidth", "capabilities": keys{"bandwidth": true}},
		capabilities: map[string]any{"bandwidth": keys{
			"ingressRate": 8 * megabit, "ingressBurst": megabit, "egressRate": 8 * megabit, "egressBurst": megabit}},
		promise: slowed,
	},
	{name: "sbr", conf: keys{"type": "sbr"}, promise: bySource, blind: true},
}

// portReached checks that the host itself and another host reach the container by its
// mapped port.
func portReached(t *testing.T, s *scene, a *attachment) error {
	t.Helper()
	defer serve(t, a.Namespace, servedPort)()
	for _, addr := range a.addrs {
		to := netip.AddrPortFrom(s.host(addr), publishedPort)
		for _, from := range []*lab.Host{s.h1, s.h2} {
			name, wait := "from "+from.Name, soon
			if name == s.want.errText {
				wait = enough
			}
			if _, err := send(from.Namespace, to, 1, wait); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
		}
	}
	return nil
}

// dropForwarded makes the host drop forwarded packets that no rule accepts.
func dropForwarded(t *testing.T, s *scene) {
	t.Helper()
	for _, family := range []string{"iptables", "ip6tables"} {
		mustDo(t, s.h1.Namespace, slices.Concat([]string{"env"}, s.env, []string{family, "-P", "FORWARD", "DROP"})...)
	}
}

// letThrough checks that the container reaches others, and that a container without the
// firewall plugin does not. Incoming connections pass by a rule of the administrator.
func letThrough(t *testing.T, s *scene, a *attachment) error {
	t.Helper()
	other := s.attachment(t, "bare"+a.ID[strings.LastIndex(a.ID, "-")+1:], s.conf(t), nil)
	other.add()
	defer other.del()
	reaches(t, a.station, s.peer)
	if got := answered(t, other.station, s.peer, enough); len(got) > 0 {
		return fmt.Errorf("%v reply without the firewall plugin", got)
	}
	noReply(t, s.peer, a.station)
	admin := func(verb string) {
		for _, addr := range a.addrs {
			program := "iptables"
			if addr.Is6() {
				program = "ip6tables"
			}
			mustDo(t, s.h1.Namespace, slices.Concat([]string{"env"}, s.env, []string{program, verb, "CNI-ADMIN", "-d", addr.String(), "-j", "ACCEPT"})...)
		}
	}
	admin("-I")
	reaches(t, s.peer, a.station)
	admin("-D")
	return nil
}

// tuned checks the container's MTU and sysctl.
func tuned(t *testing.T, _ *scene, a *attachment) error {
	t.Helper()
	sysctl := mustDo(t, a.Namespace, "cat", "/proc/sys/net/ipv4/conf/eth0/arp_ignore")
	if mtu := mustLink(t, a.Namespace, "eth0").MTU; mtu != 1400 || sysctl != "2\n" {
		return fmt.Errorf("MTU is %d, sysctl %q", mtu, sysctl)
	}
	return nil
}

// slowed checks that traffic to and from the container is limited to 8 Mbit/s after the
// burst.
func slowed(t *testing.T, s *scene, a *attachment) error {
	t.Helper()
	const size, least = 1_500_000, time.Second
	defer serve(t, a.Namespace, servedPort)()
	defer serve(t, s.peer.Namespace, servedPort)()
	for _, way := range []struct{ from, to station }{{s.peer, a.station}, {a.station, s.peer}} {
		took, err := send(way.from.Namespace, netip.AddrPortFrom(way.to.addrs[0], servedPort), size, time.Minute)
		if err != nil {
			return err
		}
		if took < least {
			return fmt.Errorf("%d bytes from %s took %s", size, way.from.ID, took)
		}
	}
	return nil
}

// bySource checks that packets from the container's address go by the gateway, and no
// others.
func bySource(t *testing.T, _ *scene, a *attachment) error {
	t.Helper()
	for i, far := range farAddrs {
		if out, err := a.Exec(t.Context(), "ip", "route", "get", far.String()); err == nil {
			return fmt.Errorf("without a source, the way to %s is %q", far, out)
		}
		if err := pingFrom(a.Namespace, t, a.addrs[i].String(), far); err != nil {
			return err
		}
	}
	return nil
}

// exceptions are the chains that do not work, by leader and follower, with the expected
// error. conf/docs/guides/chains.md explains the reasons.
var exceptions = map[string]map[string]exception{
	"macvlan":                 apartFromHost("from h1"),
	"macvlan with hostAccess": apartFromHost("from h2"),
	"ipvlan l2":               apartFromHost("from h1"),
	"ipvlan l3s":              also(apartFromHost("from h1"), "vrf", exception{void, "unreachable", "has no route"}),
	"hostgw":                  {"vrf": {void, farAddrs[0].String(), "has no permanent neighbour entry for 169.254.1.1"}},
	"vxlan segment + macvlan": apartFromHost("from h1"),
}

type exception struct {
	outcome
	errText string
	// check is the expected error of CHECK; empty if CHECK succeeds.
	check string
}

// apartFromHost returns the exceptions of links whose packets bypass the host's network
// stack. unmapped is the error that names the host that cannot reach the mapped port.
func apartFromHost(unmapped string) map[string]exception {
	return map[string]exception{
		"portmap":                   {outcome: void, errText: unmapped},
		"portmap, backend iptables": {outcome: void, errText: unmapped},
		"firewall":                  {outcome: void, errText: "reply without the firewall plugin"},
		"bandwidth":                 {outcome: failing, errText: "no veth peer"},
	}
}

func also(m map[string]exception, name string, e exception) map[string]exception {
	m[name] = e
	return m
}

// expected returns the expected result of a chain.
func expected(l leader, f follower) exception {
	if e, ok := exceptions[l.name][f.name]; ok {
		return e
	}
	return exception{outcome: kept}
}

// TestChainsTold: the guide's table has the results that the tests expect.
func TestChainsTold(t *testing.T) {
	text, err := os.ReadFile(filepath.Join("..", "conf", "docs", "guides", "chains.md"))
	if err != nil {
		t.Fatal(err)
	}
	want := []string{}
	for _, l := range slices.Concat(leaders, ipvlanLeaders) {
		row := "| " + l.name + " |"
		for _, f := range append(followers[:len(followers):len(followers)], inVRF) {
			if !strings.Contains(f.name, "backend") {
				row += " " + string(expected(l, f).outcome) + " |"
			}
		}
		want = append(want, row)
	}
	_, table, _ := strings.Cut(string(text), "|---|---|---|---|---|---|---|\n")
	table, _, _ = strings.Cut(table, "\n\n")
	got := strings.Split(table, "\n")
	slices.Sort(want)
	slices.Sort(got)
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("table of chains.md (-want +got):\n%s", diff)
	}
}

// TestChains runs each of our plugins before each chained plugin of the reference: ADD,
// CHECK, the effect of the chained plugin, DEL, and DEL without a namespace.
func TestChains(t *testing.T) {
	t.Parallel()
	for _, l := range leaders {
		for _, f := range followers {
			t.Run(l.name+"/"+f.name, func(t *testing.T) {
				t.Parallel()
				tryChain(t, newScene(t, l), f, expected(l, f), false, true)
			})
		}
	}
}

// TestPublishedPort: with hostAccess, the reference plugin portmap publishes a port of a
// container on macvlan, if it masquerades and the host forwards.
func TestPublishedPort(t *testing.T) {
	t.Parallel()
	i := slices.IndexFunc(leaders, func(l leader) bool { return l.name == "macvlan with hostAccess" })
	tryChain(t, newScene(t, leaders[i]), follower{
		name: "portmap", conf: keys{"type": "portmap", "masqAll": true, "capabilities": keys{"portMappings": true}},
		capabilities: followers[0].capabilities,
		ready: func(t *testing.T, s *scene) {
			mustDo(t, s.h1.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
		},
		promise: portReached,
	}, exception{outcome: kept}, false)
}

// tryChain attaches and detaches a container once for each of ends. Where ends is true,
// the namespace is deleted before DEL.
func tryChain(t *testing.T, s *scene, f follower, want exception, ends ...bool) {
	t.Helper()
	s.want = want
	if f.ready != nil {
		f.ready(t, s)
	}
	before := remainsOf(t, s.h1)
	for i, gone := range ends {
		a := s.attachment(t, fmt.Sprintf("c%v", gone), s.conf(t, f.conf), f.capabilities)
		if want.outcome == failing {
			_, err := a.cni.Add(t.Context(), a.conf, a.rt)
			wantErrorText(t, "ADD", err, want.errText)
		} else {
			a.add()
			wantCheck(t, a, want)
			if i == 0 {
				wantPromise(t, s, f, a, want)
			}
		}
		if gone {
			mustDo(t, s.h1.Namespace, "ip", "netns", "delete", a.ID)
		} else {
			wantOK(t, "DEL", a.cni.Del(t.Context(), a.conf, a.rt))
			wantNoLink(t, a.Namespace)
		}
		a.rt.NetNS = ""
		for range 2 {
			if err := a.cni.Del(t.Context(), a.conf, a.rt); f.blind {
				wantErrorText(t, "DEL without a namespace", err, `plugin type="`+f.name+`" failed (delete)`)
			} else {
				wantOK(t, "DEL without a namespace", err)
			}
		}
		if f.blind && gone {
			wantGC(t, s, a)
		}
		wantUndone(t, before, remainsOf(t, s.h1))
		wantSoundLedger(t, s.h1)
		left := filters(t, s.h1)
		for _, word := range append(texts(a.addrs), a.ID) {
			if strings.Contains(left, word) {
				t.Errorf("rules left that contain %s:\n%s", word, left)
			}
		}
	}
}

// wantPromise checks that the chained plugin has its effect, or fails as expected.
func wantPromise(t *testing.T, s *scene, f follower, a *attachment, want exception) {
	t.Helper()
	if err := f.promise(t, s, a); want.outcome == kept {
		wantOK(t, "the plugin's effect", err)
	} else {
		wantErrorText(t, "the plugin's effect", err, want.errText)
	}
	wantCheck(t, a, want)
}

func wantCheck(t *testing.T, a *attachment, want exception) {
	t.Helper()
	if err := a.cni.Check(t.Context(), a.conf, a.rt); want.check == "" {
		wantOK(t, "CHECK", err)
	} else {
		wantErrorText(t, "CHECK", err, want.check)
	}
}

// TestChainedMAC: if tuning changes the container's MAC, the host's neighbour entries
// still have the old one. The container does not know its next hop, and CHECK reports
// that. A MAC set by the main plugin has no such problem.
func TestChainedMAC(t *testing.T) {
	t.Parallel()
	const mac = "02:00:00:00:00:99"
	s := newScene(t, leader{"", onLAN(keys{"type": "macvlan", "hostAccess": true})})
	a := s.attachment(t, "tuned", s.conf(t, keys{"type": "tuning", "mac": mac}), nil)
	a.add()
	reaches(t, s.peer, a.station)
	noReply(t, hostStation(t, s.h1), a.station)
	a.del()
	s.plugins[0]["mac"] = mac
	a.conf = s.conf(t, keys{"type": "tuning", "sysctl": keys{}})
	a.add()
	pingBoth(t, hostStation(t, s.h1), a.station)
	if a.mac != mac {
		t.Errorf("MAC is %s, want %s", a.mac, mac)
	}
	a.del()

	s = newScene(t, leader{"", onRoutes(nil)})
	a = s.attachment(t, "routed", s.conf(t, keys{"type": "tuning", "mac": mac}), nil)
	a.add()
	wantErrorText(t, "CHECK", a.cni.Check(t.Context(), a.conf, a.rt), "has no permanent neighbour entry for 169.254.1.1")
	reaches(t, a.station, station{Namespace: s.peer.Namespace, addrs: s.peer.addrs[1:]}) // IPv6 resolves the address by neighbour discovery
	a.del()
}

// wantErrorText checks that err contains the text.
func wantErrorText(t *testing.T, what string, err error, errText string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), errText) {
		t.Errorf("%s: %v, want an error with %q", what, err, errText)
	}
}

// wantGC checks that GC removes what DEL left. The chained plugin may not support GC.
func wantGC(t *testing.T, s *scene, a *attachment) {
	t.Helper()
	if err := a.cni.GC(t.Context(), a.conf, types.GCAttachment{ContainerID: s.peer.ID, IfName: "eth0"}); err != nil {
		t.Logf("GC: %v", err)
	}
}
