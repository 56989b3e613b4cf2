package guard_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// guardedHost is the host h1 with an agent that reads policies from files, and the machine h2 on its switch. There is no
// containerd, so a policy selects all containers of a network.
type guardedHost struct {
	*e2etest.Node
	h2  *lab.Host
	far e2etest.Station // h2
}

// policySpecs has a policy for each network: the keys of its spec in YAML, without podSelector.
type policySpecs map[string]string

// denyAll is a policy that allows nothing.
const denyAll = "policyTypes: [Ingress, Egress]"

func newGuardedHost(t *testing.T, policies policySpecs) *guardedHost {
	t.Helper()
	g := &guardedHost{}
	e2etest.NewCluster(t, 1, func(m *e2etest.Node) {
		g.Node = m
		m.Configure(e2etest.Keys{"datastore": nil, "containerd": filepath.Join(t.TempDir(), "absent.sock")})
		for network, spec := range policies {
			g.setPolicy(network, spec)
		}
	})
	var err error
	g.h2, err = g.Lab.AddHost(t.Context(), "h2", netip.MustParsePrefix("192.0.2.2/24"), netip.MustParsePrefix("2001:db8::2/64"))
	if err != nil {
		t.Fatal(err)
	}
	g.far = e2etest.HostStation(t, g.h2)
	return g
}

// setPolicy replaces the policy of a network. It does not wait for the agent.
func (g *guardedHost) setPolicy(network, spec string) {
	g.T.Helper()
	g.writePolicy(network, fmt.Sprintf("apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n"+
		"metadata: {name: %s, annotations: {k8s.v1.cni.cncf.io/policy-for: %[1]s}}\nspec: {podSelector: {}, %s}\n", network, spec))
}

// writePolicy replaces a file of policies in one step.
func (g *guardedHost) writePolicy(name, text string) {
	g.T.Helper()
	dir := filepath.Join(filepath.Dir(g.ConfFile), "policies")
	err := errors.Join(os.MkdirAll(dir, 0o755), os.WriteFile(dir+".new", []byte(text), 0o600),
		os.Rename(dir+".new", filepath.Join(dir, name+".yaml")))
	if err != nil {
		g.T.Fatal(err)
	}
}

// attach attaches a container with the addresses 192.0.2.n and 2001:db8::n to a network of macvlan, and waits until it has
// its policies. n is at least 100. The container has guard unless more says otherwise.
func (g *guardedHost) attach(name, network string, n int, more e2etest.Keys) *e2etest.Attachment {
	g.T.Helper()
	a := e2etest.Attach(g.T, g.Host, name, g.network(network, more), numbered(n))
	g.connected(a)
	return a
}

// network returns the configuration that attach uses.
func (g *guardedHost) network(name string, more e2etest.Keys) string {
	return e2etest.Conf(g.T, g.Host, e2etest.Merged(e2etest.Keys{"name": name, "guard": true, "ipam": behindRouter}, more))
}

// behindRouter is an ipam object whose gateway is not h1, which the default would be.
var behindRouter = e2etest.Keys{"type": "underlay", "ranges": [][]e2etest.Keys{
	{{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.100", "rangeEnd": "192.0.2.199", "gateway": "192.0.2.254"}},
	{{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::100", "rangeEnd": "2001:db8::199", "gateway": "2001:db8::fe"}},
}}

// numbered is the pair of CNI_ARGS that asks for 192.0.2.n and 2001:db8::n.
func numbered(n int) [2]string { return [2]string{"IP", fmt.Sprintf("192.0.2.%d,2001:db8::%[1]d", n)} }

// connected waits until a container has its policies. ADD waits for them only a few seconds.
func (g *guardedHost) connected(a *e2etest.Attachment) {
	g.T.Helper()
	e2etest.Within(g.T, func() error { return a.CNI.Check(g.T.Context(), a.Conf, a.Runtime) })
}

// control attaches a container to a network of plain macvlan.
func (g *guardedHost) control(name string, n int) *e2etest.Attachment {
	g.T.Helper()
	return e2etest.Attach(g.T, g.Host, name, g.network("plain", e2etest.Keys{"guard": false}), numbered(n))
}

// wantDrops checks that underlayctl shows dropped frames of a container, in a line with all these texts.
func (g *guardedHost) wantDrops(a *e2etest.Attachment, texts ...string) {
	g.T.Helper()
	out := g.Ctl("guard", "show", a.Runtime.ContainerID)
	for line := range strings.Lines(out) {
		if strings.HasPrefix(line, "Dropped") && !slices.ContainsFunc(texts, func(s string) bool { return !strings.Contains(line, s) }) {
			return
		}
	}
	g.T.Errorf("guard show prints no drops with %q:\n%s", texts, out)
}

// addPort connects another interface of the host to the switch, whose port is named h1b.
func (g *guardedHost) addPort(ifName string) {
	g.T.Helper()
	e2etest.IP(g.T, g.Lab.Switch, "link add name h1b up master br0 type veth peer name "+ifName+" netns "+g.ID)
	e2etest.IP(g.T, g.Namespace, "link set "+ifName+" up")
}

// snoop makes the switch the querier, and has it send a group only to the ports where it has heard a report. It sends no
// further query during a test.
func (g *guardedHost) snoop() {
	g.T.Helper()
	const hour = " 360000" // in 1/100 s
	e2etest.IP(g.T, g.Lab.Switch, "addr add fe80::1/64 dev br0 nodad",
		"link set br0 type bridge mcast_igmp_version 3 mcast_mld_version 2 mcast_query_response_interval 10"+
			" mcast_startup_query_interval"+hour+" mcast_query_interval"+hour+" mcast_membership_interval"+hour,
		"link set br0 type bridge mcast_snooping 1 mcast_querier 1")
}

// switchHasGroup waits until the switch has heard a report for a group.
func (g *guardedHost) switchHasGroup(group netip.Addr) {
	g.T.Helper()
	e2etest.Eventually(g.T, fmt.Sprint("the switch hears a report for ", group), func() bool {
		return strings.Contains(e2etest.Exec(g.T, g.Lab.Switch, "bridge", "mdb", "show"), "grp "+group.String()+" ")
	})
}

// fullSize returns the size of a load, or a tenth of it with -test.short, which is for emulators.
func fullSize(n int) int {
	if testing.Short() {
		return n / 10
	}
	return n
}

// underLoad runs a test with a load first for the control, and then with guard. With -test.short, it leaves out the control.
// These tests do not run in parallel with others, since they keep the processors busy, and fill tables that all namespaces share.
func underLoad(t *testing.T, test func(t *testing.T, guard bool)) {
	t.Helper()
	if !testing.Short() {
		t.Run("control", func(t *testing.T) { test(t, false) })
	}
	t.Run("guard", func(t *testing.T) { test(t, true) })
}

// ipVersions has the names of the two addresses of a station.
var ipVersions = [2]string{"IPv4", "IPv6"}

// everyone has the destinations of each family that all machines of a link receive.
var everyone = e2etest.ParseAddrs("255.255.255.255", "ff02::1")

// groupMAC returns the MAC address of a group, or of an IPv4 broadcast.
func groupMAC(group netip.Addr) net.HardwareAddr {
	b := group.AsSlice()
	switch {
	case group.Is6():
		return append(net.HardwareAddr{0x33, 0x33}, b[12:]...)
	case group.IsMulticast():
		return net.HardwareAddr{1, 0, 0x5e, b[1] & 0x7f, b[2], b[3]}
	}
	return e2etest.BroadcastMAC
}

// onesSum returns the sum of RFC 1071, whose complement is the Internet checksum.
func onesSum(parts ...[]byte) uint16 {
	var sum uint32
	for i, b := range slices.Concat(parts...) {
		sum += uint32(b) << (8 * (1 - i%2))
	}
	for sum > 0xffff {
		sum = sum>>16 + sum&0xffff
	}
	return uint16(sum)
}

// withChecksum returns a message of TCP, UDP, ICMP, IGMP or VRRPv3 with its checksum. Other messages stay as they are.
func withChecksum(src, dst netip.Addr, protocol byte, message []byte) []byte {
	at, ok := map[byte]int{unix.IPPROTO_TCP: 16, unix.IPPROTO_UDP: 6, unix.IPPROTO_ICMP: 2, unix.IPPROTO_IGMP: 2, unix.IPPROTO_ICMPV6: 2, 112: 6}[protocol]
	if !ok {
		return message
	}
	pseudo := slices.Concat(src.AsSlice(), dst.AsSlice(), []byte{0, protocol, byte(len(message) >> 8), byte(len(message))})
	if protocol == unix.IPPROTO_ICMP || protocol == unix.IPPROTO_IGMP {
		pseudo = nil
	}
	message = slices.Clone(message)
	binary.BigEndian.PutUint16(message[at:], ^onesSum(pseudo, message))
	return message
}

// ipFrame returns a frame with an IPv4 or IPv6 packet. It fills in the checksum of the message.
func ipFrame(dstMAC, srcMAC net.HardwareAddr, src, dst netip.Addr, protocol byte, message []byte) []byte {
	message = withChecksum(src, dst, protocol, message)
	if src.Is4() {
		return e2etest.Ethernet(dstMAC, srcMAC, unix.ETH_P_IP, e2etest.IPv4(src, dst, protocol, message))
	}
	return e2etest.Ethernet(dstMAC, srcMAC, unix.ETH_P_IPV6, ipv6(src, dst, protocol, message))
}

// udpFrame returns a datagram with a name, from one station to a port of another, in the family with this index.
func udpFrame(from, to e2etest.Station, family int, port uint16, name string) []byte {
	return ipFrame(to.HardwareAddr(), from.HardwareAddr(), from.Addrs[family], to.Addrs[family], unix.IPPROTO_UDP, e2etest.UDP(9, port, nameTag(name)))
}

// neighbourAdvertisement returns an unsolicited advertisement that tells all machines to send to mac what is for target.
func neighbourAdvertisement(mac net.HardwareAddr, src, target netip.Addr, options ...byte) []byte {
	const override = 0x20
	return ipFrame(groupMAC(everyone[1]), mac, src, everyone[1], unix.IPPROTO_ICMPV6,
		slices.Concat([]byte{136, 0, 0, 0, override, 0, 0, 0}, target.AsSlice(), []byte{2, 1}, mac, options))
}

// nameTag returns the text by which heard finds a name in a frame.
func nameTag(name string) string { return "attack " + name + "." }

// nameOption returns an option of neighbour discovery with a name. Its type is for experiments (RFC 4727).
func nameOption(name string) []byte { return fmt.Appendf([]byte{253, 5}, "%-38s", nameTag(name)) }

// namedFrames has frames by the names that are in them.
type namedFrames map[string][]byte

func (n namedFrames) names() []string { return slices.Sorted(maps.Keys(n)) }

func (n namedFrames) all() [][]byte { return slices.Collect(maps.Values(n)) }

// queued returns the datagrams that a socket has received, without waiting for any.
func queued(c *net.UDPConn) (all []lab.Frame) {
	raw, err := c.SyscallConn()
	if err != nil {
		return nil
	}
	_ = raw.Control(func(fd uintptr) { // a closed socket has none
		for {
			buf := make([]byte, 2048)
			n, _, err := unix.Recvfrom(int(fd), buf, unix.MSG_DONTWAIT)
			if err != nil {
				return
			}
			all = append(all, lab.Frame{Raw: buf[:n]})
		}
	})
	return all
}

// inbox is tap for the datagrams that a socket receives.
func inbox(c *net.UDPConn) func() []string {
	var all []lab.Frame
	return func() []string {
		all = append(all, queued(c)...)
		return e2etest.Heard(all)
	}
}

// happensSoon reports whether ok becomes true within the time soon. That is less than the interval in which the agent
// repeats its work without a cause.
func happensSoon(ok func() bool) bool {
	for end := time.Now().Add(e2etest.Soon); !ok(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			return false
		}
	}
	return true
}

// wantArrivals repeats send until received has listed the wanted names for three rounds, and checks that it lists no others.
// If send sends a wanted frame last, the frames before it have had their time to arrive.
func wantArrivals(t *testing.T, what string, received func() []string, want []string, send func()) {
	t.Helper()
	rounds := 0
	happensSoon(func() bool {
		send()
		got := received()
		if !slices.ContainsFunc(want, func(name string) bool { return !slices.Contains(got, name) }) {
			rounds++
		}
		return rounds == 3
	})
	if diff := cmp.Diff(want, received(), cmpopts.SortSlices(strings.Compare), cmpopts.EquateEmpty()); diff != "" {
		t.Errorf("%s (-missing +unwanted):\n%s", what, diff)
	}
}

// onlyHonest is the result of an attack that fails: only the frame arrives that is none.
var onlyHonest = []string{"honest"}

// wantConnects checks in both families whether a TCP connection to a port can be established.
func wantConnects(t *testing.T, from, to e2etest.Station, port int, want bool) {
	t.Helper()
	wait := e2etest.Enough
	if want {
		wait = e2etest.Soon
	}
	for i, addr := range to.Addrs {
		if e2etest.Connects(t, from, e2etest.Station{Namespace: to.Namespace, Addrs: to.Addrs[i:]}, port, wait) != want {
			t.Errorf("%s -> %s, port %d of %s: connected is %t", from.ID, to.ID, port, addr, !want)
		}
	}
}
