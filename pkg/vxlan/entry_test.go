package vxlan

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/pkg/reconciler"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func sorted(lines string) string {
	split := slices.Collect(strings.Lines(lines))
	slices.Sort(split)
	return strings.Join(split, "")
}

// Each test has the existing entries, the wanted ones, and the resulting output of ip and
// bridge.
func TestEntries(t *testing.T) {
	t.Parallel()
	const all = `10.0.0.1 dev vx1 lladdr 02:00:00:00:00:01
2001:db8:1::1 dev vx1 lladdr 02:00:00:00:00:01
self 02:00:00:00:00:01 dev vx1 dst 192.0.2.11
self 00:00:00:00:00:00 dev vx1 dst 192.0.2.11
self 00:00:00:00:00:00 dev vx1 dst 192.0.2.12
self 02:00:00:00:00:01 dev vx6 dst 2001:db8::11
10.0.0.2 dev br2 lladdr 02:00:00:00:00:02
self 02:00:00:00:00:02 dev vx2 dst 192.0.2.12
master 02:00:00:00:00:02 dev vx2
`
	const allShown = `10.0.0.1 dev vx1 lladdr 02:00:00:00:00:01
10.0.0.2 dev br2 lladdr 02:00:00:00:00:02
2001:db8:1::1 dev vx1 lladdr 02:00:00:00:00:01
02:00:00:00:00:01 dev vx6 dst 2001:db8::11 self permanent
00:00:00:00:00:00 dev vx1 dst 192.0.2.11 self permanent
00:00:00:00:00:00 dev vx1 dst 192.0.2.12 self permanent
02:00:00:00:00:01 dev vx1 dst 192.0.2.11 self permanent
02:00:00:00:00:02 dev vx2 master br2 static
02:00:00:00:00:02 dev vx2 dst 192.0.2.12 self permanent
`
	tests := []struct {
		name      string
		ip, fdb   string // commands
		want      string
		shows     string
		err       string
		leftovers string // remaining entries after an Apply without wanted ones
	}{
		{name: "nothing"},
		{name: "every kind of entry", want: all, shows: allShown},
		{
			name: "entries of an earlier run are deleted, learned and foreign ones stay",
			ip: `link add other type vxlan id 77 dstport 8472 local 192.0.2.1
neigh add 10.0.0.9 lladdr 02:00:00:00:00:09 dev vx1 nud permanent
neigh add 2001:db8:1::9 lladdr 02:00:00:00:00:09 dev br2 nud permanent
neigh add 10.0.0.8 lladdr 02:00:00:00:00:08 dev vx1 nud stale
neigh add 10.0.0.9 lladdr 02:00:00:00:00:09 dev other nud permanent`,
			fdb: `fdb add 02:00:00:00:00:09 dev vx1 dst 192.0.2.9 self permanent
fdb append 00:00:00:00:00:00 dev vx1 dst 192.0.2.9 self permanent
fdb append 00:00:00:00:00:00 dev vx1 dst 192.0.2.12 port 4789 self permanent
fdb add 02:00:00:00:00:0a dev vx1 dst 192.0.2.9 port 4789 vni 7 self permanent
fdb add 02:00:00:00:00:09 dev vx2 master static
fdb add 02:00:00:00:00:0b dev vx2 master dynamic`,
			want: all,
			shows: `10.0.0.9 dev other lladdr 02:00:00:00:00:09
` + `10.0.0.1 dev vx1 lladdr 02:00:00:00:00:01
10.0.0.2 dev br2 lladdr 02:00:00:00:00:02
2001:db8:1::1 dev vx1 lladdr 02:00:00:00:00:01
02:00:00:00:00:01 dev vx6 dst 2001:db8::11 self permanent
00:00:00:00:00:00 dev vx1 dst 192.0.2.11 self permanent
00:00:00:00:00:00 dev vx1 dst 192.0.2.12 self permanent
02:00:00:00:00:01 dev vx1 dst 192.0.2.11 self permanent
02:00:00:00:00:0b dev vx2 master br2
02:00:00:00:00:02 dev vx2 master br2 static
02:00:00:00:00:02 dev vx2 dst 192.0.2.12 self permanent
`,
			leftovers: "10.0.0.9 dev other lladdr 02:00:00:00:00:09\n02:00:00:00:00:0b dev vx2 master br2\n",
		},
		{
			name: "everything about an entry changes",
			ip: `neigh add 10.0.0.1 lladdr 02:00:00:00:00:09 dev vx1 nud permanent
neigh add 2001:db8:1::1 lladdr 02:00:00:00:00:09 dev vx1 nud reachable
neigh add 10.0.0.2 lladdr 02:00:00:00:00:09 dev br2 nud stale`,
			fdb: `fdb add 02:00:00:00:00:01 dev vx1 dst 192.0.2.9 self permanent
fdb add 02:00:00:00:00:01 dev vx6 dst 2001:db8::9 self permanent
fdb add 02:00:00:00:00:02 dev vx2 dst 192.0.2.12 port 4789 self permanent
fdb add 02:00:00:00:00:02 dev vx2 master dynamic`,
			want: all, shows: allShown,
		},
		{
			name: "a refused entry does not affect the others",
			want: `10.0.0.1 dev vx9 lladdr 02:00:00:00:00:01
self 02:00:00:00:00:01 dev vx1 dst 2001:db8::11
self 02:00:00:00:00:01 dev vx6 dst 192.0.2.11
master 02:00:00:00:00:01 dev vx1
10.0.0.2 dev lo lladdr 02:00:00:00:00:02
10.0.0.4 dev vx1 lladdr 02:00:00:00:00:04
10.0.0.4 dev vx1 lladdr 02:00:00:00:00:05`,
			shows: "10.0.0.4 dev vx1 lladdr 02:00:00:00:00:04\n",
			err: `peer a: add 10.0.0.1 dev vx9 lladdr 02:00:00:00:00:01: interface vx9: no such interface
peer b: add self 02:00:00:00:00:01 dev vx1 dst 2001:db8::11: address family not supported by protocol
peer c: add self 02:00:00:00:00:01 dev vx6 dst 192.0.2.11: address family not supported by protocol
peer d: add master 02:00:00:00:00:01 dev vx1: operation not supported
peer e: add 10.0.0.2 dev lo lladdr 02:00:00:00:00:02: the device is not one of ours
peer g: 10.0.0.4 dev vx1 lladdr 02:00:00:00:00:05: peer f wants 10.0.0.4 dev vx1 lladdr 02:00:00:00:00:04`,
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			h := newEntryHost(t)
			h.ip(t, tt.ip)
			h.bridge(t, tt.fdb)
			r := h.reconciler(t, EntryConfig{Options: reconciler.Options{Retry: time.Hour, MaxRetry: time.Hour}})
			for _, time := range []string{"first", "second"} {
				said := ""
				if err := r.Apply(t.Context(), wants(t, tt.want)); err != nil {
					said = err.Error()
				}
				if diff := cmp.Diff(tt.err, said); diff != "" {
					t.Errorf("the %s time, errors (-want +got):\n%s", time, diff)
				}
				if diff := cmp.Diff(sorted(tt.shows), sorted(h.shows(t))); diff != "" {
					t.Errorf("the %s time (-want +got):\n%s", time, diff)
				}
			}
			counts := r.Counts()
			_ = r.Apply(t.Context(), wants(t, tt.want))
			if after := r.Counts(); after.Written != counts.Written || after.Refused != counts.Refused {
				t.Errorf("a second Apply writes: %+v, before %+v", after, counts)
			}
			must(t, r.Apply(t.Context(), nil))
			if diff := cmp.Diff(sorted(tt.leftovers), sorted(h.shows(t))); diff != "" {
				t.Errorf("left behind (-want +got):\n%s", diff)
			}
		})
	}
}

// The reconciler restores the entries after any change, without waiting for its periodic
// resync.
func TestEntriesRun(t *testing.T) {
	t.Parallel()
	const own = `10.0.0.1 dev vx1 lladdr 02:00:00:00:00:01
self 02:00:00:00:00:01 dev vx1 dst 192.0.2.11
self 00:00:00:00:00:00 dev vx2 dst 192.0.2.11
10.0.0.2 dev br2 lladdr 02:00:00:00:00:02
master 02:00:00:00:00:02 dev vx2
`
	tests := []struct {
		name    string
		ip, fdb string
	}{
		{name: "a neighbour is deleted", ip: "neigh del 10.0.0.1 dev vx1"},
		{name: "a neighbour is changed", ip: "neigh change 10.0.0.1 lladdr 02:00:00:00:00:77 dev vx1 nud permanent"},
		{name: "a neighbour is no longer permanent", ip: "neigh change 10.0.0.1 lladdr 02:00:00:00:00:01 dev vx1 nud stale"},
		{name: "an unwanted neighbour", ip: "neigh add 10.0.0.77 lladdr 02:00:00:00:00:77 dev vx1 nud permanent"},
		{name: "an FDB entry is deleted", fdb: "fdb del 02:00:00:00:00:01 dev vx1 dst 192.0.2.11 self"},
		{name: "an FDB entry is changed", fdb: "fdb replace 02:00:00:00:00:01 dev vx1 dst 192.0.2.77 self permanent"},
		{name: "a broadcast entry is deleted", fdb: "fdb del 00:00:00:00:00:00 dev vx2 dst 192.0.2.11 self"},
		{name: "an entry of the bridge is deleted", fdb: "fdb del 02:00:00:00:00:02 dev vx2 master"},
		{name: "an entry of the bridge is no longer static", fdb: "fdb replace 02:00:00:00:00:02 dev vx2 master dynamic"},
		{name: "an unwanted FDB entry", fdb: "fdb add 02:00:00:00:00:77 dev vx1 dst 192.0.2.77 self permanent"},
		{name: "devices go down and up", ip: "link set vx1 down\nlink set br2 down\nlink set br2 up\nlink set vx1 up"},
		{name: "out of the bridge and back", ip: "link set vx2 nomaster\nlink set vx2 master br2"},
		{name: "a device is recreated", ip: "link del vx1\n" + makeVX1 + "\nlink set vx1 up"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			h := newEntryHost(t)
			r := h.reconciler(t, EntryConfig{Options: reconciler.Options{Retry: time.Hour, MaxRetry: time.Hour, Resync: time.Hour}})
			testutil.RunTasks(t, r)
			must(t, r.Apply(t.Context(), wants(t, own)))
			want := h.shows(t)
			h.ip(t, tt.ip)
			h.bridge(t, tt.fdb)
			testutil.Eventually(t, "the entries", func() bool { return sorted(h.shows(t)) == sorted(want) })
			before, since := r.Counts(), time.Now()
			testutil.Eventually(t, "rest", func() bool {
				if now := r.Counts(); now != before {
					before, since = now, time.Now()
				}
				return time.Since(since) > 100*time.Millisecond
			})
		})
	}
}

func TestParseMAC(t *testing.T) {
	t.Parallel()
	for _, s := range []string{"", "02:00:00:00:00", "02:00:00:00:00:00:00:01", "03:00:00:00:00:01", "00:00:00:00:00:00"} {
		if _, err := ParseMAC(s); err == nil {
			t.Errorf("%q is the MAC of an interface", s)
		}
	}
}
