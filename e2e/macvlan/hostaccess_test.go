package macvlan_test

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/containernetworking/cni/pkg/types"
	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

// TestHostAccess: the host and its containers reach each other. All other connections
// work as without hostAccess.
func TestHostAccess(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	c1 := e2etest.Attach(t, b.H1, "c1", e2etest.WithHostAccess(t, b.H1)).Station
	c2 := e2etest.Attach(t, b.H1, "c2", e2etest.WithHostAccess(t, b.H1)).Station
	far := e2etest.Attach(t, b.H1, "far", e2etest.Conf(t, b.H1, nil)).Station
	c3 := e2etest.Attach(t, b.H2, "c3", e2etest.WithHostAccess(t, b.H2)).Station
	h1, h2 := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)

	e2etest.PingBoth(t, h1, c1)
	e2etest.PingBoth(t, h1, c2)
	e2etest.PingBoth(t, c1, c2)
	e2etest.PingBoth(t, c1, far)
	e2etest.PingBoth(t, c1, h2)
	e2etest.PingBoth(t, c1, c3)
	e2etest.PingBoth(t, h1, c3)
	e2etest.PingBoth(t, h1, h2)
	e2etest.WantIsolated(t, h1, far) // far has no hostAccess

	link := e2etest.MustLink(t, b.H1.Namespace, e2etest.HostShim)
	if !link.Up || len(link.Addrs) != 0 {
		t.Errorf("%s is up: %v, has addresses %v; want up and none", e2etest.HostShim, link.Up, link.Addrs)
	}
	if shown := e2etest.Exec(t, b.H1.Namespace, "ip", "link", "show", "dev", e2etest.HostShim); !strings.Contains(shown, "NOARP") {
		t.Errorf("%s does ARP: %s", e2etest.HostShim, shown)
	}
}

// TestHostMulticast: multicasts pass between the host and a container with guard, as mDNS needs, and not with hostAccess.
func TestHostMulticast(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	h1, h2 := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)
	for key, want := range map[string]bool{"hostAccess": false, "guard": true} {
		c := e2etest.Attach(t, b.H1, strings.ToLower(key), e2etest.Conf(t, b.H1, e2etest.Keys{key: true}))
		for _, way := range []struct {
			from, to e2etest.Station
			dev      string
			want     bool
		}{{h2, c.Station, "eth0", true}, {c.Station, h2, lab.Parent, true}, {h1, c.Station, "eth0", want}, {c.Station, h1, lab.Parent, want}} {
			if got := receivesMulticast(t, way.from, way.to, way.dev); got != way.want {
				t.Errorf("%s: multicast from %s to %s arrives: %t, want %t", key, way.from.ID, way.to.ID, got, way.want)
			}
		}
		c.Del()
	}
}

// receivesMulticast sends to the group of mDNS, which to has joined on dev.
func receivesMulticast(t *testing.T, from, to e2etest.Station, dev string) bool {
	t.Helper()
	group := &net.UDPAddr{IP: net.IPv4(224, 0, 0, 251), Port: 5353}
	var receiver, sender *net.UDPConn
	e2etest.WantOK(t, "join the group", to.Do(func() error {
		link, err := net.InterfaceByName(dev)
		if err == nil {
			receiver, err = net.ListenMulticastUDP("udp4", link, group)
		}
		return err
	}))
	defer receiver.Close()
	e2etest.WantOK(t, "open a socket", from.Do(func() (err error) {
		sender, err = net.DialUDP("udp4", &net.UDPAddr{IP: from.Addrs[0].AsSlice()}, group)
		return err
	}))
	defer sender.Close()
	for range 5 {
		_, err := sender.Write([]byte("query"))
		e2etest.WantOK(t, "send", err)
		e2etest.WantOK(t, "deadline", receiver.SetReadDeadline(time.Now().Add(e2etest.Enough/5)))
		if _, err := receiver.Read(make([]byte, 16)); err == nil {
			return true
		}
	}
	return false
}

// TestHostAccessTwice gives one container two interfaces with hostAccess.
func TestHostAccessTwice(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	a := e2etest.Attach(t, b.H1, "c1", e2etest.WithHostAccess(t, b.H1))
	rt := *a.Runtime
	rt.IfName = "net1"
	other := &e2etest.Attachment{T: t, CNI: a.CNI, Conf: a.Conf, Station: a.Station, Runtime: &rt}
	other.Add()
	h1 := e2etest.HostStation(t, b.H1)
	e2etest.PingBoth(t, h1, a.Station)
	e2etest.PingBoth(t, h1, other.Station)
	e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
	e2etest.PingBoth(t, h1, other.Station)
	other.Del()
}

// TestHostAccessLeaves: DEL removes an attachment's own routes and neighbour entries. The
// last DEL removes the host shim.
func TestHostAccessLeaves(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	h1 := e2etest.HostStation(t, b.H1)
	none := e2etest.RemainsOf(t, b.H1)
	c1 := e2etest.Attach(t, b.H1, "c1", e2etest.WithHostAccess(t, b.H1))
	one := e2etest.RemainsOf(t, b.H1)
	c2 := e2etest.Attach(t, b.H1, "c2", e2etest.WithHostAccess(t, b.H1))
	e2etest.PingBoth(t, h1, c2.Station)

	c2.Del()
	e2etest.WantUndone(t, one, e2etest.RemainsOf(t, b.H1))
	e2etest.PingBoth(t, h1, c1.Station)
	c1.Del()
	e2etest.WantUndone(t, none, e2etest.RemainsOf(t, b.H1))
}

// TestHostAccessOneMAC: other machines learn one MAC for each of the host's addresses.
// With ARP on the host shim they learn a second one, which proves that the test can
// detect it.
func TestHostAccessOneMAC(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	c1 := e2etest.Attach(t, b.H1, "c1", e2etest.WithHostAccess(t, b.H1)).Station
	h1, h2 := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)
	capture, err := b.H2.Capture(t.Context(), lab.Parent)
	if err != nil {
		t.Fatal(err)
	}
	ask := func() {
		t.Helper()
		e2etest.Exec(t, b.H2.Namespace, "ip", "neigh", "flush", "dev", lab.Parent)
		e2etest.PingBoth(t, h1, h2)
	}
	for range 3 {
		e2etest.PingBoth(t, h1, c1)
		ask()
	}
	want := map[netip.Addr][]string{}
	for _, a := range h1.Addrs {
		want[a] = []string{h1.MAC}
	}
	if diff := cmp.Diff(want, claimed(capture.Frames(), h1.Addrs), cmp.Comparer(func(a, b netip.Addr) bool { return a == b })); diff != "" {
		t.Errorf("MACs of the host's addresses (-want +got):\n%s", diff)
	}

	e2etest.Exec(t, b.H1.Namespace, "ip", "link", "set", e2etest.HostShim, "arp", "on")
	e2etest.Eventually(t, "h2 receives a second MAC", func() bool {
		ask()
		return len(claimed(capture.Frames(), h1.Addrs)[h1.Addrs[0]]) > 1
	})
}

// claimed returns the MACs that frames announce for addresses, each once: the sender in
// ARP, the target of a neighbour advertisement, and the source of a neighbour
// solicitation.
func claimed(frames []lab.Frame, addrs []netip.Addr) map[netip.Addr][]string {
	const solicitation, advertisement, sourceMAC, targetMAC = 135, 136, 1, 2
	macs := map[netip.Addr][]string{}
	for _, f := range frames {
		var addr netip.Addr
		var mac net.HardwareAddr
		switch p := f.Payload(); {
		case f.Type() == lab.TypeARP && len(p) >= 28:
			addr, mac = netip.AddrFrom4([4]byte(p[14:18])), p[8:14]
		case f.Type() == lab.TypeIPv6 && len(p) >= 72 && p[40] == advertisement && p[64] == targetMAC:
			addr, mac = netip.AddrFrom16([16]byte(p[48:64])), p[66:72]
		case f.Type() == lab.TypeIPv6 && len(p) >= 72 && p[40] == solicitation && p[64] == sourceMAC:
			addr, mac = netip.AddrFrom16([16]byte(p[8:24])), p[66:72]
		}
		if slices.Contains(addrs, addr) && !slices.Contains(macs[addr], mac.String()) {
			macs[addr] = append(macs[addr], mac.String())
		}
	}
	return macs
}

// If the host loses an address, the kernel drops the routes with that source. Routes
// without a source still connect the host and its containers, and the next ADD restores
// the dropped routes of all containers.
func TestHostAccessAddressChange(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	h1 := e2etest.HostStation(t, b.H1)
	c1 := e2etest.Attach(t, b.H1, "c1", e2etest.WithHostAccess(t, b.H1)).Station
	c2 := e2etest.Attach(t, b.H1, "c2", e2etest.WithHostAccess(t, b.H1)).Station
	e2etest.PingBoth(t, h1, c1)
	readdress(t, b.H1, "192.0.2.1/24", "2001:db8::1/64")
	sources := func() int {
		return strings.Count(e2etest.Exec(t, b.H1.Namespace, "ip", "route", "show", "dev", e2etest.HostShim), "src 192.0.2.1")
	}
	if n := sources(); n != 0 {
		t.Errorf("%d routes still have the removed source", n)
	}
	e2etest.PingBoth(t, h1, c1)
	c3 := e2etest.Attach(t, b.H1, "c3", e2etest.WithHostAccess(t, b.H1)).Station
	for _, c := range []e2etest.Station{c1, c2, c3} {
		e2etest.PingBoth(t, h1, c)
	}
	if n := sources(); n != 3 {
		t.Errorf("%d routes have the host's address as the source, want 3", n)
	}
}

// A container has neighbour entries for the host's addresses at the time of its ADD.
// After the host gets a new address, new containers reach it, and existing ones do after
// another ADD.
func TestHostAccessNewAddress(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	c1 := e2etest.Attach(t, b.H1, "c1", e2etest.WithHostAccess(t, b.H1))
	readdress(t, b.H1, "192.0.2.3/24", "2001:db8::3/64")
	h1 := e2etest.HostStation(t, b.H1)
	e2etest.PingBoth(t, h1, e2etest.Attach(t, b.H1, "c2", e2etest.WithHostAccess(t, b.H1)).Station)
	c1.Add()
	e2etest.PingBoth(t, h1, c1.Station)
}

// The next ADD restores the links, routes and neighbour entries of the host for all containers.
// CHECK ignores them.
func TestHostAccessRepair(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	c1 := e2etest.Attach(t, h, "c1", e2etest.WithHostAccess(t, h))
	mac := e2etest.MustLink(t, h.Namespace, e2etest.HostShim).MAC
	for i, command := range []string{
		"ip link delete " + e2etest.HostShim, "ip link set " + e2etest.HostShim + " down", "ip route flush 192.0.2.10", "ip neigh del 2001:db8::10 dev " + e2etest.HostShim,
	} {
		e2etest.Exec(t, h.Namespace, strings.Fields(command)...)
		e2etest.WantOK(t, "CHECK after "+command, c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))
		e2etest.Attach(t, h, fmt.Sprint("next", i), e2etest.WithHostAccess(t, h))
		e2etest.PingBoth(t, e2etest.HostStation(t, h), c1.Station)
	}
	if now := e2etest.MustLink(t, h.Namespace, e2etest.HostShim).MAC; now != mac {
		t.Errorf("the MAC of the host shim changed from %s to %s", mac, now)
	}
}

// readdress replaces the addresses of eth1.
func readdress(t *testing.T, h *lab.Host, addrs ...string) {
	t.Helper()
	e2etest.Exec(t, h.Namespace, "ip", "addr", "flush", "dev", lab.Parent)
	for _, a := range addrs {
		e2etest.Exec(t, h.Namespace, "ip", "addr", "add", a, "dev", lab.Parent, "nodad")
	}
}

// GC removes the host's routes and neighbour entries of deleted containers.
func TestHostAccessGC(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name string
		// forget also removes the attachment's ledger record, as after a crash in the
		// middle of a DEL.
		forget bool
		// stays means that another container still runs.
		stays bool
	}{
		{name: "last"},
		{name: "last and forgotten", forget: true},
		{name: "one of two", stays: true},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			h1 := e2etest.HostStation(t, b.H1)
			valid := []types.GCAttachment{}
			var other *e2etest.Attachment
			if test.stays {
				other = e2etest.Attach(t, b.H1, "c0", e2etest.WithHostAccess(t, b.H1))
				valid = append(valid, types.GCAttachment{ContainerID: other.ID, IfName: "eth0"})
			}
			before := e2etest.RemainsOf(t, b.H1)
			dead := e2etest.Attach(t, b.H1, "c1", e2etest.WithHostAccess(t, b.H1))
			e2etest.Exec(t, b.H1.Namespace, "ip", "netns", "delete", dead.ID)
			if test.forget {
				forgetRecord(t, b.H1, dead)
			}
			e2etest.MustLink(t, b.H1.Namespace, e2etest.HostShim)

			conf := e2etest.Conf(t, b.H1, e2etest.Keys{"hostAccess": true, "cni.dev/valid-attachments": valid})
			for range 2 {
				_, err := e2etest.Call{Verb: "GC"}.Run(t, b.H1, conf)
				e2etest.WantOK(t, "GC", err)
				e2etest.WantUndone(t, before, e2etest.RemainsOf(t, b.H1))
			}
			if test.stays {
				e2etest.PingBoth(t, h1, other.Station)
			}
		})
	}
}

// forgetRecord removes an attachment's ledger record.
func forgetRecord(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
	t.Helper()
	victim := ipam.AttachmentID{Network: "lan", ContainerID: a.ID, IfName: a.Runtime.IfName}
	if _, err := e2etest.LedgerOf(h).Release(t.Context(), ipam.ReleaseRequest{Attachment: victim, Rollback: true}); err != nil {
		t.Fatal(err)
	}
}

// With the addresses of a foreign IPAM plugin, the ledger has only the containers' MACs.
func TestHostAccessForeignIPAM(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	conf := e2etest.Conf(t, h, e2etest.Keys{"hostAccess": true, "ipam": e2etest.Keys{"type": "host-local", "ranges": []any{
		[]any{e2etest.Keys{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.19"}},
		[]any{e2etest.Keys{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::10", "rangeEnd": "2001:db8::19"}}}}})
	attachAny := func(name string) *e2etest.Attachment {
		a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours, e2etest.Reference), Conf: conf}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, h, name)
		a.Add()
		return a
	}
	leads := func(a *e2etest.Attachment) bool {
		shown := e2etest.Exec(t, h.Namespace, "ip", "route", "show", "dev", e2etest.HostShim) + e2etest.Exec(t, h.Namespace, "ip", "neigh", "show", "dev", e2etest.HostShim)
		return strings.Contains(shown, a.Addrs[0].String()+" ")
	}
	stays, goes := attachAny("c1"), attachAny("c2")
	e2etest.PingBoth(t, e2etest.HostStation(t, h), goes.Station)
	goes.Del()
	if !leads(stays) || leads(goes) {
		t.Errorf("the host has routes and neighbours of %s: %v, of the deleted %s: %v", stays.ID, leads(stays), goes.ID, leads(goes))
	}
	// The kernel drops the routes whose source is a deleted address.
	e2etest.Exec(t, h.Namespace, "ip", "addr", "flush", "dev", lab.Parent)
	e2etest.Exec(t, h.Namespace, "ip", "addr", "add", "192.0.2.1/24", "dev", lab.Parent)
	e2etest.Exec(t, h.Namespace, "ip", "addr", "add", "2001:db8::1/64", "dev", lab.Parent, "nodad")
	attachAny("c3")
	e2etest.PingBoth(t, e2etest.HostStation(t, h), stays.Station)
}

// Without a ledger, DEL uses the configuration to find the host shim.
func TestHostAccessWithoutLedger(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	a := e2etest.Attach(t, h, "c1", e2etest.WithHostAccess(t, h))
	e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", a.ID)
	if err := os.RemoveAll(h.RunDir); err != nil {
		t.Fatal(err)
	}
	e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
	if _, there, err := h.Link(e2etest.HostShim); there || err != nil {
		t.Errorf("the host shim exists: %v, %v", there, err)
	}
}
