package nftables

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"golang.org/x/sys/unix"
	"pgregory.net/rapid"

	"github.com/underlay-cni/underlay/pkg/reconciler"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

var all = Ruleset{
	Forward:    prefixes("10.5.0.0/16 10.5.7.0/24 10.6.0.0/25 10.6.0.128/26 10.7.0.1/32 2001:db8:5::/48"),
	Masquerade: prefixes("10.5.1.0/26 2001:db8:5:1::/64"),
	Nodes:      addrs("192.0.2.1 192.0.2.2 2001:db8::1 192.0.2.2"),
	Services:   prefixes("10.96.0.0/16 fd00:96::/112"), ServiceClients: prefixes("192.0.2.0/24"),
	ServiceAddresses: prefixes("10.96.0.0/17"),
	HostShims:        []HostShim{{"ulh1", addrs("192.0.2.1")[0]}, {"ulh1", addrs("2001:db8::1")[0]}, {"ulh2", addrs("198.51.100.1")[0]}},
	VNIs:             []int{7, 5001},
	Ports:            []uint16{8472, 4789},
	VTEPs:            addrs("192.0.2.1 192.0.2.2"),
}

const allShown = `table inet underlay {
	set forward4 {
		type ipv4_addr
		flags interval
		elements = { 10.5.0.0/16, 10.6.0.0/25,
			     10.6.0.128/26, 10.7.0.1 }
	}

	set forward6 {
		type ipv6_addr
		flags interval
		elements = { 2001:db8:5::/48 }
	}

	set masquerade4 {
		type ipv4_addr
		flags interval
		elements = { 10.5.1.0/26 }
	}

	set masquerade6 {
		type ipv6_addr
		flags interval
		elements = { 2001:db8:5:1::/64 }
	}

	set services4 {
		type ipv4_addr
		flags interval
		elements = { 10.96.0.0/16 }
	}

	set services6 {
		type ipv6_addr
		flags interval
		elements = { fd00:96::/112 }
	}

	set clients4 {
		type ipv4_addr
		flags interval
		elements = { 192.0.2.0/24 }
	}

	set clients6 {
		type ipv6_addr
		flags interval
	}

	set published4 {
		type ipv4_addr
		flags interval
		elements = { 10.96.0.0/17 }
	}

	set published6 {
		type ipv6_addr
		flags interval
	}

	set guarded4 {
		type ipv4_addr
	}

	set guarded6 {
		type ipv6_addr
	}

	set nodes4 {
		type ipv4_addr
		elements = { 192.0.2.1, 192.0.2.2 }
	}

	set nodes6 {
		type ipv6_addr
		elements = { 2001:db8::1 }
	}

	set vteps4 {
		type ipv4_addr
		elements = { 192.0.2.1, 192.0.2.2 }
	}

	set vteps6 {
		type ipv6_addr
	}

	set ports {
		type inet_service
		elements = { 4789, 8472 }
	}

	map shims4 {
		type ifname : ipv4_addr
		elements = { "ulh1" : 192.0.2.1,
			     "ulh2" : 198.51.100.1 }
	}

	set hairpins4 {
		type ipv4_addr . ipv4_addr
		size 65535
		flags dynamic,timeout
		timeout 1m
	}

	map shims6 {
		type ifname : ipv6_addr
		elements = { "ulh1" : 2001:db8::1 }
	}

	set hairpins6 {
		type ipv6_addr . ipv6_addr
		size 65535
		flags dynamic,timeout
		timeout 1m
	}

	set parents {
		type iface_index . iface_index
		size 65535
		flags dynamic,timeout
		timeout 1m
	}

	chain forward {
		type filter hook forward priority filter - 10; policy accept;
		ip saddr @forward4 meta mark set meta mark | 0x00001000 accept comment "from a pool #"
		ip daddr @forward4 meta mark set meta mark | 0x00001000 accept comment "to a pool #"
		ip6 saddr @forward6 meta mark set meta mark | 0x00001000 accept comment "from a pool, IPv6 #"
		ip6 daddr @forward6 meta mark set meta mark | 0x00001000 accept comment "to a pool, IPv6 #"
	}

	chain forward-services {
		type filter hook forward priority filter - 10; policy accept;
		ip saddr != @clients4 ip daddr != @clients4 accept comment "of others #"
		ip6 saddr != @clients6 ip6 daddr != @clients6 accept comment "of others, IPv6 #"
		ct status dnat meta mark set meta mark | 0x00001000 accept comment "translated #"
		ct original ip daddr @services4 meta mark set meta mark | 0x00001000 accept comment "to a Service #"
		ct original ip6 daddr @services6 meta mark set meta mark | 0x00001000 accept comment "to a Service, IPv6 #"
	}

	chain postrouting {
		type nat hook postrouting priority srcnat; policy accept;
		ip saddr @masquerade4 ip daddr != @forward4 ip daddr != @nodes4 ip daddr != 224.0.0.0/4 masquerade fully-random comment "out of the cluster #"
		ip6 saddr @masquerade6 ip6 daddr != @forward6 ip6 daddr != @nodes6 ip6 daddr != ff00::/8 masquerade fully-random comment "out of the cluster, IPv6 #"
	}

	chain services {
		type nat hook postrouting priority srcnat - 10; policy accept;
		ct status ! dnat ip saddr @clients4 ip daddr @published4 accept comment "to a machine #"
		ct status ! dnat ip6 saddr @clients6 ip6 daddr @published6 accept comment "to a machine, IPv6 #"
		meta mark & 0x00000020 != 0x00000000 ct status dnat update @hairpins4 { ip saddr . ip saddr } ip saddr . ip daddr @hairpins4 masquerade comment "of guard, to itself #"
		meta nfproto ipv4 meta mark & 0x00000020 != 0x00000000 ct status dnat update @parents { iif . iif } iif . oif @parents tcp sport >= 32768 snat ip to ip saddr:1024-32767 comment "of guard, from an ephemeral port #"
		meta nfproto ipv4 meta mark & 0x00000020 != 0x00000000 ct status dnat update @parents { iif . iif } iif . oif @parents udp sport >= 32768 snat ip to ip saddr:1024-32767 comment "of guard, from an ephemeral port #"
		meta nfproto ipv4 meta mark & 0x00000020 != 0x00000000 ct status dnat update @parents { iif . iif } iif . oif @parents sctp sport >= 32768 snat ip to ip saddr:1024-32767 comment "of guard, from an ephemeral port #"
		meta nfproto ipv4 meta mark & 0x00000020 != 0x00000000 ct status dnat update @parents { iif . iif } iif . oif @parents snat ip to ip saddr comment "of guard #"
		meta mark & 0x00000020 != 0x00000000 ct status dnat update @hairpins6 { ip6 saddr . ip6 saddr } ip6 saddr . ip6 daddr @hairpins6 masquerade comment "of guard, to itself, IPv6 #"
		meta nfproto ipv6 meta mark & 0x00000020 != 0x00000000 ct status dnat update @parents { iif . iif } iif . oif @parents tcp sport >= 32768 snat ip6 to ip6 saddr:1024-32767 comment "of guard, from an ephemeral port, IPv6 #"
		meta nfproto ipv6 meta mark & 0x00000020 != 0x00000000 ct status dnat update @parents { iif . iif } iif . oif @parents udp sport >= 32768 snat ip6 to ip6 saddr:1024-32767 comment "of guard, from an ephemeral port, IPv6 #"
		meta nfproto ipv6 meta mark & 0x00000020 != 0x00000000 ct status dnat update @parents { iif . iif } iif . oif @parents sctp sport >= 32768 snat ip6 to ip6 saddr:1024-32767 comment "of guard, from an ephemeral port, IPv6 #"
		meta nfproto ipv6 meta mark & 0x00000020 != 0x00000000 ct status dnat update @parents { iif . iif } iif . oif @parents snat ip6 to ip6 saddr comment "of guard, IPv6 #"
		ct status dnat snat ip to oifname map @shims4 comment "translated, to a container #"
		ct status dnat snat ip6 to oifname map @shims6 comment "translated, to a container, IPv6 #"
		ct original ip daddr @services4 snat ip to oifname map @shims4 comment "to a Service, to a container #"
		ct original ip6 daddr @services6 snat ip6 to oifname map @shims6 comment "to a Service, to a container, IPv6 #"
		ct status dnat ip daddr @guarded4 accept comment "translated, to guard #"
		ct status dnat ip6 daddr @guarded6 accept comment "translated, to guard, IPv6 #"
		ip saddr @clients4 ct original ip daddr @services4 masquerade comment "to a Service #"
		ip6 saddr @clients6 ct original ip6 daddr @services6 masquerade comment "to a Service, IPv6 #"
	}

	chain untranslated {
		type filter hook forward priority -20; policy accept;
		ct state invalid ip saddr @clients4 ip daddr @published4 meta mark set meta mark | 0x00001000 notrack comment "to a machine #"
		ct state invalid ip6 saddr @clients6 ip6 daddr @published6 meta mark set meta mark | 0x00001000 notrack comment "to a machine, IPv6 #"
	}

	chain input {
		type filter hook input priority filter - 10; policy accept;
		meta l4proto != udp accept comment "all but UDP #"
		ip saddr @vteps4 accept comment "UDP of a node #"
		ip6 saddr @vteps6 accept comment "UDP of a node, IPv6 #"
		udp dport @ports @th,96,24 { 7, 5001 } drop comment "VXLAN of an unknown host #"
	}
}
`

const forwardShown = `table inet underlay {
	set forward4 {
		type ipv4_addr
		flags interval
		elements = { 10.5.0.0/16 }
	}

	set forward6 {
		type ipv6_addr
		flags interval
	}

	chain forward {
		type filter hook forward priority filter - 10; policy accept;
		ip saddr @forward4 meta mark set meta mark | 0x00001000 accept comment "from a pool #"
		ip daddr @forward4 meta mark set meta mark | 0x00001000 accept comment "to a pool #"
		ip6 saddr @forward6 meta mark set meta mark | 0x00001000 accept comment "from a pool, IPv6 #"
		ip6 daddr @forward6 meta mark set meta mark | 0x00001000 accept comment "to a pool, IPv6 #"
	}
}
`

// withoutSums removes the rules' checksums from the output of nft.
func withoutSums(shown string) string {
	var b strings.Builder
	for i, part := range strings.Split(shown, " #") {
		if i > 0 {
			b.WriteString(" #")
			part = part[8:]
		}
		b.WriteString(part)
	}
	return b.String()
}

func TestApply(t *testing.T) {
	t.Parallel()
	forward := Ruleset{Forward: prefixes("10.5.0.0/16")}
	tests := []struct {
		name   string
		before string // a script
		want   Ruleset
		shows  string
		writes uint64
	}{
		{name: "nothing"},
		{name: "everything", want: all, shows: allShown, writes: 1},
		{name: "a part", want: forward, shows: forwardShown, writes: 1},
		{name: "another's table of that name", before: "nft 'add table inet underlay; add chain inet underlay forward; add rule inet underlay forward drop'", want: forward, shows: forwardShown, writes: 1},
		{name: "a table of an earlier run", before: "nft 'add table inet underlay; add chain inet underlay forward; add map inet underlay m { typeof ip saddr : verdict; }'", writes: 1},
		{name: "one of another family", before: "nft 'add table ip underlay'", want: forward, shows: forwardShown, writes: 1},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			s := newSpace(t)
			s.sh(t, "nft 'add table ip other; add chain ip other forward { type filter hook forward priority 0; policy drop; }'\n"+tt.before)
			others := s.sh(t, "nft list tables ip; nft list table ip other")
			r := s.reconciler(t, Config{})
			for _, time := range []string{"first", "second"} {
				must(t, r.Apply(t.Context(), tt.want))
				if diff := cmp.Diff(tt.shows, withoutSums(s.shows(t))); diff != "" {
					t.Errorf("the %s time (-want +got):\n%s", time, diff)
				}
			}
			if got := r.Counts().Written; got != tt.writes {
				t.Errorf("written %d times, want %d", got, tt.writes)
			}
			must(t, r.Apply(t.Context(), Ruleset{}))
			if got := s.shows(t); got != "" {
				t.Errorf("left behind:\n%s", got)
			}
			if diff := cmp.Diff(others, s.sh(t, "nft list tables ip; nft list table ip other")); diff != "" {
				t.Errorf("others' tables (-want +got):\n%s", diff)
			}
		})
	}
}

// If only elements differ, only these are written. The unchanged handles prove that the
// rules were not replaced.
func TestElementsAlone(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	r := s.reconciler(t, Config{})
	must(t, r.Apply(t.Context(), all))
	handles := func() string {
		return s.sh(t, "nft -a list table inet underlay | grep comment")
	}
	before := handles()
	want := all
	want.Forward = prefixes("10.5.0.0/17 10.4.0.0/14 2001:db8:5::/48") // replaces a prefix that it contains
	want.Nodes = nil
	want.Ports = []uint16{8472}
	must(t, r.Apply(t.Context(), want))
	if diff := cmp.Diff(before, handles()); diff != "" {
		t.Errorf("rules (-before +after):\n%s", diff)
	}
	if got := s.shows(t); !strings.Contains(got, "elements = { 10.4.0.0/14 }") || strings.Contains(got, "4789") {
		t.Errorf("elements:\n%s", got)
	}
	want.Masquerade, want.Services = nil, nil // removes their chains
	must(t, r.Apply(t.Context(), want))
	if got := s.shows(t); strings.Contains(got, "masquerade") {
		t.Errorf("not deleted:\n%s", got)
	}
}

// TestSetGuarded: containers come and go without a read of the table, also by Run. If the table is gone meanwhile, it is written anew.
func TestSetGuarded(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	r := s.reconciler(t, Config{Options: reconciler.Options{Resync: time.Hour}})
	must(t, r.Apply(t.Context(), all))
	set := func(list string) {
		t.Helper()
		must(t, r.SetGuarded(t.Context(), addrs(list)))
		want, other := all, newSpace(t)
		want.Guarded = addrs(list)
		must(t, other.reconciler(t, Config{}).Apply(t.Context(), want))
		if diff := cmp.Diff(other.shows(t), s.shows(t)); diff != "" {
			t.Errorf("%q (-by Apply +by SetGuarded):\n%s", list, diff)
		}
	}
	s.sh(t, "nft delete table inet underlay")
	set("192.0.2.100")

	before := r.Counts().Passes
	testutil.RunTasks(t, r)
	testutil.Eventually(t, "the first pass of Run", func() bool { return r.Counts().Passes > before })
	before = r.Counts().Passes
	for _, list := range []string{"192.0.2.100 2001:db8::100", "192.0.2.101 2001:db8::100", ""} {
		set(list)
	}
	if passes := r.Counts().Passes - before; passes > 0 {
		t.Errorf("the table was read in %d passes", passes)
	}
	s.sh(t, "nft add element inet underlay guarded4 { 192.0.2.99 }")
	testutil.Eventually(t, "a foreign element is deleted", func() bool { return withoutSums(s.shows(t)) == allShown })
}

// The reconciler restores the table after any change. It ignores changes of other tables.
func TestRun(t *testing.T) {
	t.Parallel()
	tests := []struct{ name, script string }{
		{"flushed", "nft flush ruleset"},
		{"deleted", "nft delete table inet underlay"},
		{"a chain is flushed", "nft flush chain inet underlay forward"},
		{"a chain is deleted", "nft flush chain inet underlay input; nft delete chain inet underlay input"},
		{"an element is deleted", "nft delete element inet underlay vteps4 { 192.0.2.1 }"},
		{"an element is added", "nft add element inet underlay vteps4 { 192.0.2.99 }"},
		{"a set is flushed", "nft flush set inet underlay forward4"},
		{"a rule is added", "nft insert rule inet underlay forward drop"},
		{"a map is added", "nft 'add map inet underlay m { typeof ip saddr : verdict; }'"},
		{"a chain is added", "nft 'add chain inet underlay c { type filter hook input priority 0; policy drop; }'"},
		{"a counter is added", "nft add counter inet underlay c"},
		{"a policy is changed", "nft 'add chain inet underlay input { policy drop; }'"},
		{"the table is dormant", "nft 'add table inet underlay { flags dormant; }'"},
		{"nftables.service", "nft 'flush ruleset; table inet filter { chain input { type filter hook input priority 0; }; }'"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			s := newSpace(t)
			r := s.reconciler(t, Config{Options: reconciler.Options{Retry: time.Hour, MaxRetry: time.Hour, Resync: time.Hour}})
			testutil.RunTasks(t, r)
			must(t, r.Apply(t.Context(), all))
			s.sh(t, tt.script)
			testutil.Eventually(t, "the table", func() bool { return withoutSums(s.shows(t)) == allShown })
			before, since := r.Counts(), time.Now()
			rest := func() bool {
				if now := r.Counts(); now != before {
					before, since = now, time.Now()
				}
				return time.Since(since) > time.Second // longer than Run waits for other changes
			}
			testutil.Eventually(t, "rest", rest)
			there := before
			s.sh(t, "nft 'add table ip other; add chain ip other c; add rule ip other c drop; delete table ip other'")
			testutil.Eventually(t, "rest", rest)
			if before != there {
				t.Errorf("it reads the table after foreign changes: %+v, %+v", there, before)
			}
		})
	}
}

// TestReload: nft loads its own listing of the table, as an administrator's "nft list ruleset > /etc/nftables.conf" needs.
func TestReload(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	r := s.reconciler(t, Config{})
	for _, want := range []Ruleset{all, {Forward: prefixes("0.0.0.0/0 ff00::/8"), VNIs: []int{1, 1<<24 - 1}}} {
		must(t, r.Apply(t.Context(), want))
		s.wantReload(t)
	}
}

// TestManyNodes: the sets of 5,000 nodes fit neither into one netlink attribute nor into the default buffer of a socket.
func TestManyNodes(t *testing.T) {
	t.Parallel()
	const nodes = 5000
	s := newSpace(t)
	r := s.reconciler(t, Config{})
	want := all
	for round, first := range [][]netip.Addr{addrs("198.18.0.1 2001:db8:a::1"), addrs("198.19.0.1 2001:db8:b::1")} {
		want.Nodes = nil
		for _, a := range first {
			for range nodes {
				want.Nodes, a = append(want.Nodes, a), a.Next()
			}
		}
		want.VTEPs = want.Nodes
		start := time.Now()
		must(t, r.Apply(t.Context(), want))
		t.Logf("round %d: %v", round, time.Since(start))
		shown := s.shows(t)
		for prefix, wantCount := range map[string]int{
			"198.18.": 2 * nodes * (1 - round), "2001:db8:a::": 2 * nodes * (1 - round),
			"198.19.": 2 * nodes * round, "2001:db8:b::": 2 * nodes * round,
		} {
			if got := strings.Count(shown, prefix); got != wantCount {
				t.Errorf("round %d: %d elements begin with %s, want %d", round, got, prefix, wantCount)
			}
		}
	}
}

// TestManyFiles: with 1,024 open files the table is still written, and a new socket is an error, not a panic of the library.
func TestManyFiles(t *testing.T) {
	s := newSpace(t)
	r := s.reconciler(t, Config{})
	for range 1024 {
		fd, err := unix.Open("/dev/null", unix.O_RDONLY|unix.O_CLOEXEC, 0)
		must(t, err)
		defer unix.Close(fd)
	}
	must(t, r.Apply(t.Context(), all))
	if _, err := FindBlockingChains(t.Context(), s.ns); !errors.Is(err, unix.EMFILE) {
		t.Errorf("FindBlockingChains: %v", err)
	}
}

// TestTimeout: a program that hangs is ended, so that callers do not wait forever.
func TestTimeout(t *testing.T) {
	t.Parallel()
	if _, err := run(t.Context(), "sleep", "60"); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("read: %v", err)
	}
}

// TestRandom: after any sequence of desired states and foreign changes, the kernel has
// the desired state.
func TestRandom(t *testing.T) {
	t.Parallel()
	pick := func(t *rapid.T, name, from string) string {
		return strings.Join(rapid.SliceOfNDistinct(rapid.SampledFrom(strings.Fields(from)), 0, 4, rapid.ID).Draw(t, name), " ")
	}
	s := newSpace(t)
	real := s.reconciler(t, Config{Options: reconciler.Options{MaxRetry: 1}})
	kernel, err := openHost(s.ns)
	must(t, err)
	defer kernel.Close()
	// All runs use the same kernel state, so each begins with the result of the previous
	// one.
	rapid.Check(t, func(rt *rapid.T) {
		const pools = "10.0.0.0/8 10.0.0.0/9 10.128.0.0/9 10.5.0.0/16 10.5.0.0/24 10.5.0.1/32 0.0.0.0/0 2001:db8::/32 2001:db8:1::/48 ::/0"
		const hosts = "192.0.2.1 192.0.2.2 2001:db8::1 ::ffff:192.0.2.3"
		want := Ruleset{
			Forward: prefixes(pick(rt, "forward", pools)), SkipForwardMark: rapid.Bool().Draw(rt, "unopposed"), Masquerade: prefixes(pick(rt, "masquerade", pools)),
			Nodes: addrs(pick(rt, "nodes", hosts)), VTEPs: addrs(pick(rt, "vteps", hosts)),
			Services: prefixes(pick(rt, "services", pools)), ServiceClients: prefixes(pick(rt, "clients", pools)),
			Ports: rapid.SliceOfN(rapid.SampledFrom([]uint16{1, 8472, 65535}), 0, 3).Draw(rt, "ports"),
			VNIs:  rapid.SliceOfN(rapid.SampledFrom([]int{1, 5001, 1<<24 - 1}), 0, 3).Draw(rt, "vnis"),
		}
		for i, a := range addrs(pick(rt, "shims", "192.0.2.1 192.0.2.2 2001:db8::1")) {
			want.HostShims = append(want.HostShims, HostShim{fmt.Sprint("ulh", i), a})
		}
		if rapid.IntRange(0, 3).Draw(rt, "flush") == 0 {
			s.sh(t, "nft flush ruleset")
		}
		must(t, real.Apply(t.Context(), want))
		there, err := kernel.List(t.Context())
		must(t, err)
		var desired []table
		if t := want.table(); t != (table{}) {
			desired = append(desired, t)
		}
		if diff := cmp.Diff(desired, there, cmpopts.EquateEmpty(), cmp.AllowUnexported(table{})); diff != "" {
			rt.Fatalf("(-want +kernel):\n%s", diff)
		}
		before := real.Counts().Written
		must(t, real.Apply(t.Context(), want))
		if after := real.Counts().Written; after != before {
			rt.Fatal("a second Apply writes")
		}
	})
}
