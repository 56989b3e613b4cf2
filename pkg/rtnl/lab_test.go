package rtnl

import (
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/vishvananda/netlink"
	vnetns "github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// space is a network namespace. Changes through h are read back with ip or the netlink
// library, and vice versa.
type space struct {
	ns *netns.NS
	h  *Handle
	nl *netlink.Handle
}

func newSpace(t testing.TB) *space {
	t.Helper()
	s := &space{ns: testutil.NewNetns(t)}
	var err error
	s.h, err = OpenAt(s.ns.Fd())
	must(t, err)
	t.Cleanup(s.h.Close)
	s.nl, err = netlink.NewHandleAt(vnetns.NsHandle(s.ns.Fd()), unix.NETLINK_ROUTE)
	must(t, err)
	t.Cleanup(s.nl.Close)
	return s
}

// newHost is a space with the veth pair eth1 and wire.
func newHost(t testing.TB) *space {
	t.Helper()
	s := newSpace(t)
	s.veth(t, "eth1", "wire")
	return s
}

// veth creates a pair that is up and has no link-local addresses.
func (s *space) veth(t testing.TB, name, peer string) {
	t.Helper()
	s.ip(t, fmt.Sprintf(`link add %[1]s type veth peer name %[2]s
link set %[1]s addrgenmode none up
link set %[2]s addrgenmode none up`, name, peer))
}

// ip runs ip commands, one for each line.
func (s *space) ip(t testing.TB, commands string) string {
	t.Helper()
	return testutil.Batch(t, s.ns, "ip", commands)
}

// lines returns the output of ip, with single spaces.
func (s *space) lines(t testing.TB, command string) []string {
	t.Helper()
	return squeeze(testutil.Exec(t, s.ns, "ip", strings.Fields(command)...))
}

func squeeze(printed string) []string {
	out := []string{}
	for line := range strings.Lines(printed) {
		out = append(out, strings.Join(strings.Fields(line), " "))
	}
	return out
}

// ipLink is a link in the output of `ip -d -json link`.
type ipLink struct {
	Index int      `json:"ifindex"`
	MAC   string   `json:"address"`
	Alias string   `json:"ifalias"`
	Flags []string `json:"flags"`
}

func (l ipLink) up() bool { return slices.Contains(l.Flags, "UP") }

func (s *space) show(t testing.TB, name string) ipLink {
	t.Helper()
	var found []ipLink
	must(t, json.Unmarshal([]byte(testutil.Exec(t, s.ns, "ip", "-d", "-json", "link", "show", "dev", name)), &found))
	found[0].Flags = slices.DeleteFunc(found[0].Flags, func(f string) bool { return f == "NO-CARRIER" || f == "LOWER_UP" })
	return found[0]
}

// link reads a link with the tested code.
func (s *space) link(t testing.TB, name string) Link {
	t.Helper()
	l, err := s.h.LinkByName(name)
	must(t, err)
	return l
}

var equate = cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{})

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// wantError compares the error message; "" means success.
func wantError(t testing.TB, err error, want string) {
	t.Helper()
	got := ""
	if err != nil {
		got = err.Error()
	}
	if got != want {
		t.Errorf("got error\n%q, want\n%q", got, want)
	}
}

func mac(last byte) net.HardwareAddr { return net.HardwareAddr{2, 0, 0, 0, 0, last} }
