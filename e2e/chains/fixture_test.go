package chains_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// scene is where a chain is tested: hosts on a switch. The container is on the first one.
type scene struct {
	*e2etest.LAN
	// peer is on the container's network, as its gateway or behind the gateway, and has
	// the far addresses.
	peer e2etest.Station
	// plugins are the chain up to the plugin that creates the container's interface.
	plugins []e2etest.Keys
	// env is the environment of all plugins of the chain.
	env []string
	// want is the expected result of the chain.
	want exception
}

// leader is the first part of a chain: one or more of our plugins.
type leader struct {
	name string
	lay  func(t *testing.T, s *scene)
}

// onLAN is for plugins that put containers on the hosts' own L2 network.
func onLAN(plugin e2etest.Keys) func(*testing.T, *scene) {
	return func(t *testing.T, s *scene) {
		t.Helper()
		s.peer = e2etest.HostStation(t, s.H2)
		s.plugins = []e2etest.Keys{e2etest.Merged(e2etest.Keys{"master": lab.Parent, "ipam": gatewayed(
			"192.0.2.0/24", "192.0.2.10", "192.0.2.2", "2001:db8::/64", "2001:db8::10", "2001:db8::2")}, plugin)}
	}
}

// gatewayed returns an IPAM configuration with a subnet, first address and gateway for
// each family.
func gatewayed(subnet4, first4, gateway4, subnet6, first6, gateway6 string) json.RawMessage {
	return json.RawMessage(fmt.Sprintf(`{"type": "underlay",
		"ranges": [[{"subnet": %q, "rangeStart": %q, "gateway": %q}], [{"subnet": %q, "rangeStart": %q, "gateway": %q}]],
		"routes": [{"dst": "203.0.113.0/24"}, {"dst": "2001:db8:9::/64"}]}`, subnet4, first4, gateway4, subnet6, first6, gateway6))
}

// onRoutes is for plugins whose containers the hosts reach by routes.
func onRoutes(plugin e2etest.Keys) func(*testing.T, *scene) {
	return func(t *testing.T, s *scene) {
		t.Helper()
		s.peer = e2etest.HostStation(t, s.H2)
		s.plugins = []e2etest.Keys{e2etest.Merged(e2etest.Keys{"type": "hostgw", "master": lab.Parent,
			"ipam": json.RawMessage(`{"type": "underlay", "ranges": [[{"subnet": "10.5.1.0/24"}], [{"subnet": "fd05:0:0:1::/64"}]]}`)}, plugin)}
		for _, route := range []string{"203.0.113.0/24 via 192.0.2.2", "2001:db8:9::/64 via 2001:db8::2"} {
			e2etest.Exec(t, s.H1.Namespace, strings.Fields("ip route add "+route)...)
		}
		for _, route := range []string{"10.5.1.0/24 via 192.0.2.1", "fd05:0:0:1::/64 via 2001:db8::1"} {
			e2etest.Exec(t, s.H2.Namespace, strings.Fields("ip route add "+route)...)
		}
	}
}

// onSegment is for plugins that put containers on a tenant's segment. The peer is another
// container there.
func onSegment(plugin e2etest.Keys) func(*testing.T, *scene) {
	return func(t *testing.T, s *scene) {
		t.Helper()
		s.plugins = []e2etest.Keys{e2etest.SegmentKeys(5001, nil), e2etest.Merged(e2etest.Keys{"ipam": gatewayed(
			"10.7.0.0/24", "10.7.0.10", "10.7.0.1", "fd07::/64", "fd07::10", "fd07::1")}, plugin)}
		s.peer = e2etest.Attach(t, s.H1, "near", e2etest.Chain(t, "chained", s.plugins...)).Station
		for _, addr := range []string{"10.7.0.1/24", "fd07::1/64"} {
			e2etest.Exec(t, s.peer.Namespace, "ip", "addr", "add", addr, "dev", "eth0", "nodad")
		}
	}
}

// newScene prepares the hosts for a leader.
func newScene(t *testing.T, l leader) *scene {
	t.Helper()
	s := &scene{LAN: e2etest.NewLAN(t)}
	l.lay(t, s)
	for _, addr := range e2etest.FarAddrs {
		e2etest.Exec(t, s.peer.Namespace, "ip", "addr", "add", addr.String(), "dev", "lo")
	}
	return s
}

// conf returns the chain's configuration, with last appended.
func (s *scene) conf(t *testing.T, last ...e2etest.Keys) string {
	t.Helper()
	return e2etest.Chain(t, "chained", append(s.plugins[:len(s.plugins):len(s.plugins)], last...)...)
}

// attachment returns a container that is not attached yet.
func (s *scene) attachment(t *testing.T, name, conf string, capabilities map[string]any) *e2etest.Attachment {
	t.Helper()
	a := &e2etest.Attachment{T: t, CNI: s.H1.CNI(e2etest.Ours, e2etest.Reference), Conf: conf}
	a.CNI.Env, a.CNI.Stderr = s.env, t.Output()
	a.Namespace, a.Runtime = e2etest.NewContainer(t, s.H1, name)
	a.Runtime.CapabilityArgs = maps.Clone(capabilities)
	return a
}

// host returns the address of the first host in the same family as another address.
func (s *scene) host(family netip.Addr) netip.Addr {
	if family.Is4() {
		return netip.MustParseAddr("192.0.2.1")
	}
	return netip.MustParseAddr("2001:db8::1")
}

// serve runs a TCP server in a container until stop. The server reads everything up to
// EOF, then replies "done".
func serve(t *testing.T, n *lab.Namespace, port uint16) (stop func()) {
	t.Helper()
	var l net.Listener
	err := n.Do(func() (err error) {
		l, err = net.Listen("tcp", netip.AddrPortFrom(netip.IPv6Unspecified(), port).String())
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				_, _ = io.Copy(io.Discard, c)
				_, _ = io.WriteString(c, done)
			}()
		}
	}()
	return func() { l.Close() }
}

const done = "done"

// send sends bytes to a port from a namespace, waits until the server has read them all,
// and returns how long that took.
func send(n *lab.Namespace, to netip.AddrPort, bytes int, wait time.Duration) (time.Duration, error) {
	began := time.Now()
	var c net.Conn
	err := n.Do(func() (err error) {
		c, err = net.DialTimeout("tcp", to.String(), wait)
		return err
	})
	if err != nil {
		return 0, err
	}
	defer c.Close()
	if err := c.SetDeadline(began.Add(wait)); err != nil {
		return 0, err
	}
	_, err = c.Write(make([]byte, bytes))
	if err := errors.Join(err, c.(*net.TCPConn).CloseWrite()); err != nil {
		return 0, err
	}
	answer, err := io.ReadAll(c)
	if err == nil && string(answer) != done {
		err = fmt.Errorf("%s answered %q", to, answer)
	}
	return time.Since(began), err
}

// filters returns all packet filter rules of the host, from nftables and iptables.
func filters(t *testing.T, h *lab.Host) (text string) {
	t.Helper()
	for _, command := range []string{"nft list ruleset", "iptables-legacy-save", "ip6tables-legacy-save"} {
		argv := strings.Fields(command)
		// A guest's kernel has only one of the two, and the command of the other fails.
		if out, err := h.Exec(t.Context(), argv...); err == nil {
			text += out
		} else if errors.Is(err, exec.ErrNotFound) {
			t.Fatal(err)
		}
	}
	return text
}

// legacy returns a PATH on which iptables is iptables-legacy, for a kernel without
// nf_tables support for IP.
func legacy(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	for _, family := range []string{"iptables", "ip6tables"} {
		real, err := exec.LookPath(family + "-legacy")
		if err != nil {
			t.Fatal(err)
		}
		if err := os.Symlink(real, filepath.Join(dir, family)); err != nil {
			t.Fatal(err)
		}
	}
	return "PATH=" + dir + ":" + os.Getenv("PATH")
}
