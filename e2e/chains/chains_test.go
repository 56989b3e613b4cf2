package chains_test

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

	"github.com/underlay-cni/underlay/e2e/e2etest"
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
	{"macvlan", onLAN(e2etest.Keys{"type": "macvlan"})},
	{"macvlan with hostAccess", onLAN(e2etest.Keys{"type": "macvlan", "hostAccess": true})},
	{"hostgw", onRoutes(nil)},
	{"hostgw on a bridge", onRoutes(e2etest.Keys{"bridge": "ul0"})},
	{"vxlan segment + macvlan", onSegment(e2etest.Keys{"type": "macvlan"})},
}

// follower is a reference plugin at the end of a chain.
type follower struct {
	name         string
	conf         e2etest.Keys
	capabilities map[string]any
	// ready prepares the hosts before the ADD.
	ready func(t *testing.T, s *scene)
	// promise returns an error if the chained plugin has no effect.
	promise func(t *testing.T, s *scene, a *e2etest.Attachment) error
	// blind means that the plugin itself fails DEL without a namespace.
	blind bool
}

const publishedPort, servedPort, megabit = 8080, 80, 1_000_000

var followers = []follower{
	{
		name: "portmap", conf: e2etest.Keys{"type": "portmap", "backend": "nftables", "capabilities": e2etest.Keys{"portMappings": true}},
		capabilities: map[string]any{"portMappings": []e2etest.Keys{{"hostPort": publishedPort, "containerPort": servedPort, "protocol": "tcp"}}},
		promise:      portReached,
	},
	{
		name: "portmap, backend iptables", conf: e2etest.Keys{"type": "portmap", "backend": "iptables", "capabilities": e2etest.Keys{"portMappings": true}},
		capabilities: map[string]any{"portMappings": []e2etest.Keys{{"hostPort": publishedPort, "containerPort": servedPort, "protocol": "tcp"}}},
		promise:      portReached,
	},
	{name: "firewall", conf: e2etest.Keys{"type": "firewall", "backend": "iptables"}, ready: dropForwarded, promise: letThrough},
	{name: "tuning", conf: e2etest.Keys{"type": "tuning", "mtu": 1400, "sysctl": e2etest.Keys{"net.ipv4.conf.IFNAME.arp_ignore": "2"}}, promise: tuned},
	{
		name: "bandwidth", conf: e2etest.Keys{"type": "bandwidth", "capabilities": e2etest.Keys{"bandwidth": true}},
		capabilities: map[string]any{"bandwidth": e2etest.Keys{
			"ingressRate": 8 * megabit, "ingressBurst": megabit, "egressRate": 8 * megabit, "egressBurst": megabit}},
		promise: slowed,
	},
	{name: "sbr", conf: e2etest.Keys{"type": "sbr"}, promise: bySource, blind: true},
}

// portReached checks that the host itself and another host reach the container by its
// mapped port.
func portReached(t *testing.T, s *scene, a *e2etest.Attachment) error {
	t.Helper()
	defer serve(t, a.Namespace, servedPort)()
	for _, addr := range a.Addrs {
		to := netip.AddrPortFrom(s.host(addr), publishedPort)
		for _, from := range []*lab.Host{s.H1, s.H2} {
			name, wait := "from "+from.Name, e2etest.Soon
			if name == s.want.errText {
				wait = e2etest.Enough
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
		e2etest.Exec(t, s.H1.Namespace, slices.Concat([]string{"env"}, s.env, []string{family, "-P", "FORWARD", "DROP"})...)
	}
}

// letThrough checks that the container reaches others, and that a container without the
// firewall plugin does not. Incoming connections pass by a rule of the administrator.
func letThrough(t *testing.T, s *scene, a *e2etest.Attachment) error {
	t.Helper()
	other := s.attachment(t, "bare"+a.ID[strings.LastIndex(a.ID, "-")+1:], s.conf(t), nil)
	other.Add()
	defer other.Del()
	e2etest.Reaches(t, a.Station, s.peer)
	if got := e2etest.Answered(t, other.Station, s.peer, e2etest.Enough); len(got) > 0 {
		return fmt.Errorf("%v reply without the firewall plugin", got)
	}
	e2etest.NoReply(t, s.peer, a.Station)
	admin := func(verb string) {
		for _, addr := range a.Addrs {
			program := "iptables"
			if addr.Is6() {
				program = "ip6tables"
			}
			e2etest.Exec(t, s.H1.Namespace, slices.Concat([]string{"env"}, s.env, []string{program, verb, "CNI-ADMIN", "-d", addr.String(), "-j", "ACCEPT"})...)
		}
	}
	admin("-I")
	e2etest.Reaches(t, s.peer, a.Station)
	admin("-D")
	return nil
}

// tuned checks the container's MTU and sysctl.
func tuned(t *testing.T, _ *scene, a *e2etest.Attachment) error {
	t.Helper()
	sysctl := e2etest.Exec(t, a.Namespace, "cat", "/proc/sys/net/ipv4/conf/eth0/arp_ignore")
	if mtu := e2etest.MustLink(t, a.Namespace, "eth0").MTU; mtu != 1400 || sysctl != "2\n" {
		return fmt.Errorf("MTU is %d, sysctl %q", mtu, sysctl)
	}
	return nil
}

// slowed checks that traffic to and from the container is limited to 8 Mbit/s after the
// burst.
func slowed(t *testing.T, s *scene, a *e2etest.Attachment) error {
	t.Helper()
	const size, least = 1_500_000, time.Second
	defer serve(t, a.Namespace, servedPort)()
	defer serve(t, s.peer.Namespace, servedPort)()
	for _, way := range []struct{ from, to e2etest.Station }{{s.peer, a.Station}, {a.Station, s.peer}} {
		took, err := send(way.from.Namespace, netip.AddrPortFrom(way.to.Addrs[0], servedPort), size, time.Minute)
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
func bySource(t *testing.T, _ *scene, a *e2etest.Attachment) error {
	t.Helper()
	for i, far := range e2etest.FarAddrs {
		if out, err := a.Exec(t.Context(), "ip", "route", "get", far.String()); err == nil {
			return fmt.Errorf("without a source, the way to %s is %q", far, out)
		}
		if err := e2etest.PingFrom(a.Namespace, t, a.Addrs[i].String(), far); err != nil {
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
	"hostgw":                  {"vrf": {void, e2etest.FarAddrs[0].String(), "has no permanent neighbour entry for 169.254.1.1"}},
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
	text, err := os.ReadFile(filepath.Join("..", "..", "conf", "docs", "guides", "chains.md"))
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
		name: "portmap", conf: e2etest.Keys{"type": "portmap", "masqAll": true, "capabilities": e2etest.Keys{"portMappings": true}},
		capabilities: followers[0].capabilities,
		ready:        forward,
		promise:      portReached,
	}, exception{outcome: kept}, false)
}

// TestPublishedPortWithGuard: with guard, portmap needs no masquerade on macvlan and ipvlan.
func TestPublishedPortWithGuard(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"macvlan", "ipvlan"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			portmap := followers[0]
			portmap.ready = forward
			tryChain(t, newScene(t, leader{kind, onLAN(e2etest.Keys{"type": kind, "guard": true})}), portmap, exception{outcome: kept}, false)
		})
	}
}

func forward(t *testing.T, s *scene) {
	t.Helper()
	e2etest.Exec(t, s.H1.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
}

// tryChain attaches and detaches a container once for each of ends. Where ends is true,
// the namespace is deleted before DEL.
func tryChain(t *testing.T, s *scene, f follower, want exception, ends ...bool) {
	t.Helper()
	s.want = want
	if f.ready != nil {
		f.ready(t, s)
	}
	before := e2etest.RemainsOf(t, s.H1)
	for i, gone := range ends {
		a := s.attachment(t, fmt.Sprintf("c%v", gone), s.conf(t, f.conf), f.capabilities)
		if want.outcome == failing {
			_, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime)
			e2etest.WantErrorText(t, "ADD", err, want.errText)
		} else {
			a.Add()
			wantCheck(t, a, want)
			if i == 0 {
				wantPromise(t, s, f, a, want)
			}
		}
		if gone {
			e2etest.Exec(t, s.H1.Namespace, "ip", "netns", "delete", a.ID)
		} else {
			e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
			e2etest.WantNoLink(t, a.Namespace)
		}
		a.Runtime.NetNS = ""
		for range 2 {
			if err := a.CNI.Del(t.Context(), a.Conf, a.Runtime); f.blind {
				e2etest.WantErrorText(t, "DEL without a namespace", err, `plugin type="`+f.name+`" failed (delete)`)
			} else {
				e2etest.WantOK(t, "DEL without a namespace", err)
			}
		}
		if f.blind && gone {
			wantGC(t, s, a)
		}
		e2etest.WantUndone(t, before, e2etest.RemainsOf(t, s.H1))
		e2etest.WantSoundLedger(t, s.H1)
		left := filters(t, s.H1)
		for _, word := range append(e2etest.Strings(a.Addrs), a.ID) {
			if strings.Contains(left, word) {
				t.Errorf("rules left that contain %s:\n%s", word, left)
			}
		}
	}
}

// wantPromise checks that the chained plugin has its effect, or fails as expected.
func wantPromise(t *testing.T, s *scene, f follower, a *e2etest.Attachment, want exception) {
	t.Helper()
	if err := f.promise(t, s, a); want.outcome == kept {
		e2etest.WantOK(t, "the plugin's effect", err)
	} else {
		e2etest.WantErrorText(t, "the plugin's effect", err, want.errText)
	}
	wantCheck(t, a, want)
}

func wantCheck(t *testing.T, a *e2etest.Attachment, want exception) {
	t.Helper()
	if err := a.CNI.Check(t.Context(), a.Conf, a.Runtime); want.check == "" {
		e2etest.WantOK(t, "CHECK", err)
	} else {
		e2etest.WantErrorText(t, "CHECK", err, want.check)
	}
}

// TestChainedMAC: if tuning changes the container's MAC, the host's neighbour entries
// still have the old one. The container does not know its next hop, and CHECK reports
// that. A MAC set by the main plugin has no such problem.
func TestChainedMAC(t *testing.T) {
	t.Parallel()
	const mac = "02:00:00:00:00:99"
	s := newScene(t, leader{"", onLAN(e2etest.Keys{"type": "macvlan", "hostAccess": true})})
	a := s.attachment(t, "tuned", s.conf(t, e2etest.Keys{"type": "tuning", "mac": mac}), nil)
	a.Add()
	e2etest.Reaches(t, s.peer, a.Station)
	e2etest.NoReply(t, e2etest.HostStation(t, s.H1), a.Station)
	a.Del()
	s.plugins[0]["mac"] = mac
	a.Conf = s.conf(t, e2etest.Keys{"type": "tuning", "sysctl": e2etest.Keys{}})
	a.Add()
	e2etest.PingBoth(t, e2etest.HostStation(t, s.H1), a.Station)
	if a.MAC != mac {
		t.Errorf("MAC is %s, want %s", a.MAC, mac)
	}
	a.Del()

	s = newScene(t, leader{"", onRoutes(nil)})
	a = s.attachment(t, "routed", s.conf(t, e2etest.Keys{"type": "tuning", "mac": mac}), nil)
	a.Add()
	e2etest.WantErrorText(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime), "has no permanent neighbour entry for 169.254.1.1")
	e2etest.Reaches(t, a.Station, e2etest.Station{Namespace: s.peer.Namespace, Addrs: s.peer.Addrs[1:]}) // IPv6 resolves the address by neighbour discovery
	a.Del()
}

// wantGC checks that GC removes what DEL left. The chained plugin may not support GC.
func wantGC(t *testing.T, s *scene, a *e2etest.Attachment) {
	t.Helper()
	if err := a.CNI.GC(t.Context(), a.Conf, types.GCAttachment{ContainerID: s.peer.ID, IfName: "eth0"}); err != nil {
		t.Logf("GC: %v", err)
	}
}
