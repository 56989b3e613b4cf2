package rtnl

import (
	"context"
	"fmt"
	"iter"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// newUplinks returns a namespace with lo, and with eth1 and eth2, each one end of a veth
// pair.
func newUplinks(t testing.TB) (*Handle, *netns.NS) {
	t.Helper()
	n := testutil.NewNetns(t)
	testutil.Batch(t, n, "ip", `link set lo up
link add eth1 type veth peer name wire1
link add eth2 type veth peer name wire2
link set eth1 addrgenmode none up
link set eth2 addrgenmode none up
link set wire1 addrgenmode none up
link set wire2 addrgenmode none up`)
	h, err := OpenAt(n.Fd())
	must(t, err)
	t.Cleanup(h.Close)
	return h, n
}

// hostText formats a HostState.
func hostText(s HostState) string {
	var b strings.Builder
	for _, l := range s.Links {
		fmt.Fprintf(&b, "%s up=%v broadcast=%v", l.Name, l.Up, l.Broadcast)
		for _, a := range l.Addrs {
			fmt.Fprintf(&b, " %s", a.Prefix)
			if a.Temporary() {
				b.WriteString(" (temporary)")
			}
		}
		b.WriteByte('\n')
	}
	fmt.Fprintf(&b, "default %q uplinks %q reach %v\n", s.Default, s.Uplinks, s.Reach)
	return b.String()
}

func TestHostState(t *testing.T) {
	t.Parallel()
	h, n := newUplinks(t)
	testutil.Exec(t, n, "sysctl", "-qw", "net.ipv6.neigh.eth1.retrans_time_ms=3600000") // 2001:db8::3 stays tentative
	testutil.Batch(t, n, "ip", `addr add 192.0.2.1/24 dev eth1
addr add 192.0.2.2/24 dev eth1
addr add 169.254.7.7/16 dev eth1 scope link
addr add 2001:db8::1/64 dev eth1 nodad
addr add 2001:db8::2/64 dev eth1 nodad preferred_lft 0
addr add 2001:db8::3/64 dev eth1
addr add fe80::1/64 dev eth1 nodad
addr add 198.51.100.1/24 dev eth2
addr add 10.0.0.1/32 dev lo
link set eth2 arp off
route add default via 198.51.100.254 metric 50
route add default via 192.0.2.254 metric 100
route add default via 2001:db8::fe dev eth1
route add default via 198.51.100.253 table 77
route add unreachable 203.0.113.0/24`)
	at := func(s string) netip.Addr { return netip.MustParseAddr(s) }
	s, err := h.HostState(allLinks(t, h), []netip.Addr{at("198.51.100.9"), at("203.0.113.9"), at("8.8.8.8"), at("2001:db8:9::9")})
	must(t, err)
	const want = `eth1 up=true broadcast=true 192.0.2.1/24 192.0.2.2/24 2001:db8::2/64 (temporary) 2001:db8::1/64
eth2 up=true broadcast=false 198.51.100.1/24
lo up=true broadcast=false 10.0.0.1/32
default ["eth1"] uplinks ["eth2" "eth1"] reach map[8.8.8.8:eth2 198.51.100.9:eth2 2001:db8:9::9:eth1]
`
	if got := hostText(s); got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
	again, err := h.HostState(allLinks(t, h), []netip.Addr{at("8.8.8.8"), at("198.51.100.9"), at("2001:db8:9::9")})
	if err != nil || !again.Equal(s) {
		t.Errorf("again: %v\n%s", err, hostText(again))
	}
	testutil.Batch(t, n, "ip", "link set eth1 down")
	after, err := h.HostState(allLinks(t, h), nil)
	must(t, err)
	if l, _ := after.Link("eth1"); l.Up || after.Equal(s) || slices.Contains(after.Default, "eth1") {
		t.Errorf("with a link that is down:\n%s", hostText(after))
	}
}

// TestWatchHost: changes that affect the path to peers trigger a notification. Containers
// and our own routes do not.
func TestWatchHost(t *testing.T) {
	t.Parallel()
	h, n := newUplinks(t)
	ctx, cancel := context.WithCancel(t.Context())
	notified := make(chan struct{}, 1000)
	ended := make(chan error, 1)
	go func() { ended <- h.WatchHost(ctx, []uint8{141}, func(HostEvent) { notified <- struct{}{} }) }()
	drain := func() (count int) {
		for {
			select {
			case <-notified:
				count++
			case <-time.After(100 * time.Millisecond):
				return count
			}
		}
	}
	<-notified // the initial notification
	for _, tt := range []struct {
		command string
		want    bool
	}{
		{"addr add 192.0.2.1/24 dev eth1", true},
		{"route add 10.5.0.0/26 via 192.0.2.2 proto 141", false},
		{"route add 10.5.0.9/32 dev eth2", false},
		{"addr add 169.254.7.7/32 dev eth1 scope link", false},
		{"route add default via 192.0.2.254", true},
		{"link set eth1 down", true},
	} {
		testutil.Batch(t, n, "ip", tt.command)
		if got := drain() > 0; got != tt.want {
			t.Errorf("%s: notified %v, want %v", tt.command, got, tt.want)
		}
	}
	cancel()
	if err := <-ended; err != nil {
		t.Errorf("ended with %v", err)
	}
}

func TestProbeNeighs(t *testing.T) {
	t.Parallel()
	h, n := newUplinks(t)
	other := testutil.NewNetns(t)
	testutil.Batch(t, n, "ip", fmt.Sprintf(`addr add 192.0.2.1/24 dev eth1
addr add 2001:db8::1/64 dev eth1 nodad
addr add fe80::1/64 dev eth1 nodad
link set wire1 netns /proc/%d/fd/%d`, os.Getpid(), other.Fd()))
	testutil.Batch(t, other, "ip", `link set wire1 up
addr add 192.0.2.2/24 dev wire1
addr add 2001:db8::2/64 dev wire1 nodad`)
	all := map[NeighKey]NeighState{
		{"eth1", netip.MustParseAddr("192.0.2.2")}:   NeighReachable,
		{"eth1", netip.MustParseAddr("2001:db8::2")}: NeighReachable,
		{"eth1", netip.MustParseAddr("192.0.2.3")}:   NeighFailed,
		{"eth1", netip.MustParseAddr("2001:db8::3")}: NeighFailed,
		{"nosuch", netip.MustParseAddr("192.0.2.4")}: NeighUnknown,
	}
	var ask []NeighKey
	for one := range all {
		ask = append(ask, one)
	}
	must(t, h.ProbeNeighs(t.Context(), ask))
	for began := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		got, err := h.NeighStates("eth1", "nosuch")
		must(t, err)
		wrong := ""
		for one, want := range all {
			if got[one] != want {
				wrong += fmt.Sprintf("%s: %s, want %s\n", one.Addr, got[one], want)
			}
		}
		if wrong == "" {
			break
		}
		if time.Since(began) > 15*time.Second {
			t.Fatal(wrong)
		}
	}

	// An unresponsive neighbour is detected while the kernel still considers it
	// reachable, and manual entries stay.
	const set = "192.0.2.9 dev eth1 lladdr 02:00:00:00:00:09 PERMANENT"
	testutil.Batch(t, n, "ip", "neigh add 192.0.2.9 dev eth1 lladdr 02:00:00:00:00:09 nud permanent")
	testutil.Batch(t, other, "ip", "addr del 192.0.2.2/24 dev wire1")
	gone := NeighKey{"eth1", netip.MustParseAddr("192.0.2.2")}
	must(t, h.ProbeNeighs(t.Context(), []NeighKey{gone, {"eth1", netip.MustParseAddr("192.0.2.9")}}))
	time.Sleep(4 * time.Second)
	got, err := h.NeighStates("eth1")
	must(t, err)
	if got[gone] != NeighFailed {
		t.Errorf("%s, which is down: %s", gone.Addr, got[gone])
	}
	if got := strings.TrimSpace(testutil.Exec(t, n, "ip", "neigh", "show", "192.0.2.9")); got != set {
		t.Errorf("%q, want %q", got, set)
	}
}

func allLinks(t *testing.T, h *Handle) iter.Seq[Link] {
	t.Helper()
	links, err := h.Links()
	if err != nil {
		t.Fatal(err)
	}
	return slices.Values(links)
}
