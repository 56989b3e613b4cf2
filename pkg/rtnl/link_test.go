package rtnl

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestByName(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	long, longest := "a-name-longer-than-15", strings.Repeat("x", 127)
	for _, alt := range []string{"short", long, longest} {
		s.ip(t, "link property add dev eth1 altname "+alt)
	}
	tests := []struct{ name, err string }{
		{"eth1", ""},
		{"short", ""},
		{long, ""},
		{longest, ""},
		{"", `"": no such interface`},
		{"eth", `"eth": no such interface`},
		{"exactly15octets", `"exactly15octets": no such interface`},
		{"a-name-longer-than", `"a-name-longer-than": no such interface`},
		{longest + "x", fmt.Sprintf("%q: no such interface", longest+"x")}, // longer than any name
	}
	for _, tt := range tests {
		l, err := s.h.LinkByName(tt.name)
		wantError(t, err, tt.err)
		switch {
		case tt.err != "" && !errors.Is(err, ErrNotFound):
			t.Errorf("%q: %v is not ErrNotFound", tt.name, err)
		case tt.err == "" && l.Name != "eth1":
			t.Errorf("%q is %q, want eth1", tt.name, l.Name)
		}
	}
}

func TestByIndex(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	l, err := s.h.LinkByIndex(s.show(t, "eth1").Index)
	must(t, err)
	if l.Name != "eth1" {
		t.Errorf("got %q, want eth1", l.Name)
	}
	for _, index := range []int{-1, 0, 1 << 20} {
		_, err := s.h.LinkByIndex(index)
		wantError(t, err, fmt.Sprintf("index %d: no such interface", index))
		if !errors.Is(err, ErrNotFound) {
			t.Errorf("%v is not ErrNotFound", err)
		}
	}
}

// Links created by ip are read correctly.
func TestRead(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	s.ip(t, `link add br0 type bridge
link set eth1 mtu 1400 address 02:00:00:00:00:07 alias an-alias
link set eth1 master br0
link set eth1 type bridge_slave hairpin on neigh_suppress on
link property add dev eth1 altname one altname two
link add child link wire address 02:00:00:00:00:08 type macvlan mode source
link set child type macvlan macaddr set 02:00:00:00:00:01
link add private link wire address 02:00:00:00:00:09 type macvlan mode private
link add vx7 address 02:00:00:00:00:0a mtu 1400 type vxlan id 7 dstport 8472 local 192.0.2.1 dev wire
link set lo down`)
	index := make(map[string]int)
	for _, name := range []string{"br0", "eth1", "wire", "child", "private", "vx7"} {
		index[name] = s.show(t, name).Index
	}
	testutil.Eventually(t, "eth1 is operational", func() bool { return s.link(t, "eth1").Operational })
	want := []Link{
		{Name: "lo", Index: 1, MTU: 65536, Loopback: true},
		{Name: "eth1", Index: index["eth1"], Kind: "veth", MTU: 1400, MAC: mac(7), Alias: "an-alias", Up: true, Carrier: true, Operational: true, Parent: index["wire"], Master: index["br0"], AltNames: []string{"one", "two"}, Ethernet: true, Broadcast: true},
		{
			Name: "child", Index: index["child"], Kind: "macvlan", MTU: 1500, MAC: mac(8), Parent: index["wire"],
			Mode: "source", SourceMACs: []net.HardwareAddr{mac(1)}, Ethernet: true, Broadcast: true,
		},
		{Name: "private", Index: index["private"], Kind: "macvlan", MTU: 1500, MAC: mac(9), Parent: index["wire"], Mode: "private", Ethernet: true, Broadcast: true},
		{Name: "vx7", Index: index["vx7"], Kind: "vxlan", MTU: 1400, MAC: mac(10), Parent: index["wire"], Ethernet: true, Broadcast: true, VNI: 7, VXLANPort: 8472, VTEP: netip.MustParseAddr("192.0.2.1"), VXLANLearning: true},
	}
	for _, w := range want {
		if diff := cmp.Diff(w, s.link(t, w.Name), equate); diff != "" {
			t.Errorf("%s (-want +got):\n%s", w.Name, diff)
		}
	}
	if port, err := s.h.BridgePort(index["eth1"]); err != nil || !port.Hairpin || !port.NeighSuppress || !port.Learning {
		t.Errorf("options of the port: %v, %v", port, err)
	}
}

func TestList(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	var commands strings.Builder
	for i := range 150 {
		fmt.Fprintf(&commands, "link add v%d type veth peer name w%d\n", i, i)
	}
	s.ip(t, commands.String())

	want := make(map[int]string)
	witnessed, err := s.nl.LinkList()
	must(t, err)
	for _, l := range witnessed {
		want[l.Attrs().Index] = l.Attrs().Name
	}
	if len(want) < 300 {
		t.Fatalf("there are %d links, want 300", len(want))
	}
	all, err := s.h.Links()
	must(t, err)
	got := make(map[int]string)
	for _, l := range all {
		got[l.Index] = l.Name
	}
	if diff := cmp.Diff(want, got); diff != "" || len(got) != len(all) {
		t.Errorf("%d links (-want +got):\n%s", len(all), diff)
	}
}

func TestSetUp(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	parent := s.link(t, "eth1")
	s.ip(t, "link add one link eth1 type macvlan mode bridge\nlink add two link eth1 type macvlan mode bridge")
	one, two := s.link(t, "one"), s.link(t, "two")

	must(t, s.h.SetUp(one.Index, "underlay:net:container", mac(1)))
	got := s.show(t, "one")
	if !got.up() || got.Alias != "underlay:net:container" || got.MAC != "02:00:00:00:00:01" {
		t.Errorf("after SetUp: %+v", got)
	}
	// MAC and alias stay unchanged unless they are given.
	must(t, s.h.SetUp(one.Index, "", nil))
	if diff := cmp.Diff(got, s.show(t, "one")); diff != "" {
		t.Errorf("second SetUp (-before +after):\n%s", diff)
	}

	for _, taken := range []net.HardwareAddr{mac(1), parent.MAC} {
		err := s.h.SetUp(two.Index, "alias", taken)
		wantError(t, err, fmt.Sprintf("bring link %d up: MAC address is in use on the parent", two.Index))
		if !errors.Is(err, ErrMACInUse) || s.show(t, "two").up() {
			t.Errorf("%s is in use: %v, %+v", taken, err, s.show(t, "two"))
		}
	}
	must(t, s.h.SetUp(two.Index, "alias", mac(2)))
	wantError(t, s.h.SetUp(1<<20, "alias", nil), "bring link 1048576 up: no such device")
}

func TestDelete(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	index := s.link(t, "eth1").Index
	for range 2 { // deleting a missing link succeeds
		must(t, s.h.DeleteLink(index))
		var notFound netlink.LinkNotFoundError
		if _, err := s.nl.LinkByName("eth1"); !errors.As(err, &notFound) {
			t.Errorf("the library finds eth1: %v", err)
		}
	}
	if err := s.h.DeleteLink(1); !errors.Is(err, unix.EOPNOTSUPP) {
		t.Errorf("lo is removed: %v", err)
	}
}

func TestSetUpSetsMAC(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	s.veth(t, "eth2", "wire2")
	s.ip(t, "link add bridge link eth1 type macvlan mode bridge\nlink add passthru link eth2 type macvlan mode passthru")
	bridge, passthru := s.link(t, "bridge"), s.link(t, "passthru")

	must(t, s.h.SetUp(bridge.Index, "", mac(1)))
	must(t, s.h.SetUp(passthru.Index, "", mac(2)))
	for name, want := range map[string]string{"bridge": "02:00:00:00:00:01", "eth1": s.link(t, "eth1").MAC.String(), "passthru": "02:00:00:00:00:02", "eth2": "02:00:00:00:00:02"} {
		if got := s.show(t, name).MAC; got != want {
			t.Errorf("%s has %s, want %s", name, got, want)
		}
	}
}

func TestAltName(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	index := s.link(t, "eth1").Index
	for _, name := range []string{"enp5s0f1np1.1000", "short"} {
		must(t, s.h.AddAltName(index, name))
		if got := s.link(t, name); got.Index != index || got.Name != "eth1" {
			t.Errorf("%q is %+v", name, got)
		}
	}
	if err := s.h.AddAltName(s.link(t, "wire").Index, "short"); !errors.Is(err, unix.EEXIST) {
		t.Errorf("a name that another link has: %v", err)
	}
	must(t, s.h.DeleteAltName(index, "short"))
	if _, err := s.h.LinkByName("short"); !errors.Is(err, ErrNotFound) {
		t.Errorf("after delete: %v", err)
	}
}

func TestOpen(t *testing.T) {
	t.Parallel()
	here, there := newSpace(t), newSpace(t)
	here.ip(t, "link add here type bridge")
	there.ip(t, "link add there type bridge")
	var got [2]string
	must(t, there.ns.Do(func() error {
		// OpenAt opens a socket in another namespace without moving the thread there.
		for i, open := range []func() (*Handle, error){Open, func() (*Handle, error) { return OpenAt(here.ns.Fd()) }} {
			h, err := open()
			if err != nil {
				return err
			}
			defer h.Close()
			links, err := h.Links()
			if err != nil {
				return err
			}
			got[i] = links[len(links)-1].Name
		}
		return nil
	}))
	if want := [2]string{"there", "here"}; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	null, err := os.Open(os.DevNull)
	must(t, err)
	defer null.Close()
	_, err = OpenAt(int(null.Fd()))
	wantError(t, err, "enter netns: invalid argument")
}

// A container with CAP_NET_ADMIN can make the description of its link longer than the library's buffer. DEL and the
// rebuild of the ledger still have to read the link.
func TestLongLink(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	const names = 490 // the kernel allows 64 KiB of them
	var commands strings.Builder
	for i := range names {
		fmt.Fprintf(&commands, "link property add dev eth1 altname %0127d\n", i)
	}
	index := s.link(t, "eth1").Index
	s.ip(t, commands.String())
	for range 2 {
		byIndex, err := s.h.LinkByIndex(index)
		must(t, err)
		all, err := s.h.Links()
		must(t, err)
		if len(all) != 3 {
			t.Fatalf("%d links, want 3", len(all))
		}
		for _, l := range []Link{byIndex, s.link(t, "eth1"), all[2]} {
			if l.Name != "eth1" || len(l.AltNames) != names {
				t.Errorf("%q with %d alternative names", l.Name, len(l.AltNames))
			}
		}
		if _, err := s.h.LinkByName("none"); !errors.Is(err, ErrNotFound) {
			t.Errorf("a missing link: %v", err)
		}
	}
}
