package readiness

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/netconf"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// snapshot returns that of a node in rack a, whose agent has set up the network "n".
func snapshot(t *testing.T, c state.Config, spec string) *state.Snapshot {
	t.Helper()
	c.Labels = map[string]string{"rack": "a"}
	now := statetest.Read(t, statetest.New(t, c))
	now.Cluster.Synced, now.Ranges = true, &state.Ranges{Pools: make(map[string]ipam.Pool)}
	const inB = "nodeSelector: {matchLabels: {rack: b}}"
	now.Cluster.Pools = []datastore.Pool{
		datastoretest.Pool("lan", "ipv4: {ranges: [{subnet: 192.0.2.0/24}, {subnet: 198.51.100.0/24, "+inB+"}]}"),
		datastoretest.Pool("far", "ipv4: {ranges: [{subnet: 203.0.113.0/24, "+inB+"}]}"),
		datastoretest.Pool("overlaps", "ipv4: {ranges: [{subnet: 192.0.2.0/25}]}"),
		datastoretest.Pool("pods", "mode: Routed, ipv4: {ranges: [{subnet: 10.5.0.0/16}]}"),
	}
	for _, p := range now.Cluster.Pools {
		var err error
		if now.Ranges.Pools[p.Name], err = p.OnNode(c.Labels, nil); err != nil {
			t.Fatal(err)
		}
	}
	now.Cluster.Networks = []datastore.Network{datastoretest.Network("n", spec)}
	now.Ledger.Networks = map[string]ipam.NetworkState{"n": {Ready: true}}
	return now
}

// TestReasons: each cause for which an ADD would fail is found, and named.
func TestReasons(t *testing.T) {
	t.Parallel()
	host := testutil.NewNetns(t)
	testutil.Batch(t, host, "ip", `link add eth1 up type veth peer name bare
		link property add dev eth1 altname lan
		addr add 192.0.2.1/24 dev eth1
		link add br0 type bridge
		link add port master br0 type veth peer name other
	`)
	const macvlan = "type: Macvlan, macvlan: {parent: eth1}, "
	for _, tt := range []struct {
		spec, want string
		change     func(*state.Snapshot)
	}{
		{spec: macvlan + "ipam: {pool: lan}, mtu: 1500"},
		{spec: "type: IPVlan, ipvlan: {parent: lan, hostAccess: true}"},
		{spec: "type: Macvlan, macvlan: {parent: bare.100}"},
		{spec: "type: Macvlan, macvlan: {parent: eth9}", want: `the node has no interface "eth9"`},
		{spec: "type: Macvlan, macvlan: {parent: lo}", want: "not an Ethernet interface"},
		{spec: "type: Macvlan, macvlan: {parent: port}", want: `is a port of bridge "br0"`},
		{spec: "type: Macvlan, macvlan: {parent: bare, hostAccess: true}", want: `need an address of the node on "bare"`},
		{spec: "type: IPVlan, ipvlan: {parent: eth1, vlan: 7, hostAccess: true}", want: "an address of the node in VLAN 7"},
		{spec: macvlan + "mtu: 9000", want: `spec.mtu: 9000 is more than the 1500 that "eth1" allows`},
		{spec: macvlan + "ipam: {pool: none}", want: `there is no valid pool "none"`},
		{spec: macvlan + "ipam: {pool: overlaps}", want: `pool "overlaps" is not ready`},
		{spec: macvlan + "ipam: {pool: far}", want: `no IPv4 range of pool "far" selects this node`},
		{spec: macvlan + "nodeSelector: {matchLabels: {rack: a}}"},
		{spec: macvlan + "nodeSelector: {matchLabels: {rack: b}}", want: "does not select this node"},
		{spec: macvlan + "guard: {}", want: "guard: the kernel cannot run"},
		{spec: macvlan, want: `containers of network "other" use parent "eth1" with ipvlan mode l2`, change: func(now *state.Snapshot) {
			now.Ledger.Attachments = []ipam.AttachmentRecord{{Attachment: ipam.AttachmentID{Network: "other"},
				Shared: ipam.SharedResources{Parent: "eth1", ParentMode: "ipvlan mode l2, flag bridge"}}}
		}},
		{spec: "type: Segment, segment: {vni: 7, parent: lan}, mtu: 1450"},
		{spec: "type: Segment, segment: {vni: 7, parent: lan}, mtu: 1451", want: "more than the 1450"},
		{spec: "type: Segment, segment: {vni: 7}", want: "no default route"},
		{spec: "type: Segment, segment: {vni: 7, parent: bare}", want: `parent "bare" has no address`},
		{spec: "type: Segment, segment: {vni: 7, parent: eth1, vlan: 9}", want: "no sub-interface for VLAN 9"},
		{spec: "type: HostGW, ipam: {pool: pods}"},
		{spec: "type: HostGW, ipam: {pool: pods}", want: "no routes", change: func(now *state.Snapshot) {
			now.Ledger.Networks["n"] = ipam.NetworkState{Reason: "no routes"}
		}},
		{spec: "type: HostGW, ipam: {pool: pods}", want: "no nftables", change: func(now *state.Snapshot) {
			now.Ledger.Networks["n"] = ipam.NetworkState{Ready: true, Reason: "no nftables"}
		}},
	} {
		now := snapshot(t, state.Config{Netns: host}, tt.spec)
		if tt.change != nil {
			tt.change(now)
		}
		out, err := (&Task{ProbeGuard: func() error { return guard.ErrNotSupported }}).Sync(t.Context(), now)
		if err != nil {
			t.Fatal(err)
		}
		got := out.Readiness.Networks[0]
		if got.Ready != (tt.want == "") || !strings.Contains(got.Message, tt.want) || got.Excluded != (tt.want == "does not select this node") {
			t.Errorf("%s: %+v, want %q", tt.spec, got, tt.want)
		}
	}
}

// TestProblems: the node itself says that it lacks a parent or a range, and that the guard of a network has no effect.
func TestProblems(t *testing.T) {
	t.Parallel()
	host := testutil.NewNetns(t)
	testutil.Batch(t, host, "ip", "link add eth1 up type veth peer name other")
	const lan, noRange = "type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: lan}", "notice NoRange" // of the pool far
	for _, tt := range []struct {
		spec, revision string
		guarded        bool
		want           string
	}{
		{spec: lan, want: noRange},
		{spec: "type: Macvlan, macvlan: {parent: eth9}", want: "notice NetworkNotUsable, " + noRange},
		{spec: "type: Macvlan, macvlan: {parent: eth9}, nodeSelector: {matchLabels: {rack: b}}", want: noRange},
		{spec: lan + ", guard: {}", want: "GuardNotApplied, " + noRange},
		{spec: lan + ", guard: {}", guarded: true, want: noRange},
		{spec: lan + ", guard: {}", revision: "old", want: noRange}, // an outdated pod
	} {
		now := snapshot(t, state.Config{Netns: host}, tt.spec)
		now.Ledger.Attachments = []ipam.AttachmentRecord{{Attachment: ipam.AttachmentID{Network: "n"}, Pool: "lan",
			NetworkRevision: tt.revision, Shared: ipam.SharedResources{Guard: tt.guarded}}}
		out, err := (&Task{ProbeGuard: func() error { return nil }}).Sync(t.Context(), now)
		var got []string
		for _, p := range out.Problems {
			if p.Notice {
				p.Name = "notice " + p.Name
			}
			got = append(got, p.Name)
		}
		if err != nil || strings.Join(got, ", ") != tt.want {
			t.Errorf("%+v: %v, %v", tt, out.Problems, err)
		}
	}
}

// TestUnknown: an agent that has not read or written everything reports nothing, so that the last status stays.
func TestUnknown(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*state.Snapshot){
		"datastore": func(now *state.Snapshot) { now.Cluster.Synced = false },
		"pools":     func(now *state.Snapshot) { now.Ranges = nil },
		"networks":  func(now *state.Snapshot) { now.Ledger.Networks = nil },
	} {
		now := snapshot(t, state.Config{}, "type: HostGW, ipam: {pool: pods}")
		change(now)
		if out, err := new(Task).Sync(t.Context(), now); out.Readiness != nil || err != nil {
			t.Errorf("without %s: %+v, %v", name, out.Readiness, err)
		}
	}
}

// TestProbeGuard: the kernel is asked until it has told whether it runs guard.
func TestProbeGuard(t *testing.T) {
	t.Parallel()
	now, answers := snapshot(t, state.Config{}, "type: HostGW, ipam: {pool: pods}, guard: {}"), []error{errors.New("no memory"), nil}
	task := &Task{ProbeGuard: func() (err error) {
		err, answers = answers[0], answers[1:]
		return err
	}}
	for i := range 3 {
		if out, err := task.Sync(t.Context(), now); (err != nil) != (i == 0) || !out.Readiness.Networks[0].Ready {
			t.Errorf("Sync %d: %+v, %v", i, out.Readiness, err)
		}
	}
}

// TestOutdated: a pod counts once, however many interfaces it has in the network.
func TestOutdated(t *testing.T) {
	t.Parallel()
	now := snapshot(t, state.Config{}, "type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: lan}")
	n := now.Cluster.Networks[0]
	for _, tt := range []struct {
		network, revision, address string
		vlan                       int
		want                       int32
	}{
		{"n", netconf.Revision(n), "192.0.2.9", 0, 0},
		{"n", "", "192.0.2.9", 0, 0}, // a configuration of a user
		{"other", "old", "192.0.2.9", 0, 0},
		{"n", "old", "192.0.2.9", 0, 1},
		{"n", netconf.Revision(n), "192.0.2.9", 20, 1},
		{"n", netconf.Revision(n), "198.51.100.9", 0, 1},
	} {
		now.Ledger.Attachments = nil
		for i := range 2 {
			now.Ledger.Attachments = append(now.Ledger.Attachments, ipam.AttachmentRecord{
				Attachment: ipam.AttachmentID{Network: tt.network, ContainerID: "c", IfName: fmt.Sprint("net", i)}, Pool: "lan",
				NetworkRevision: tt.revision, PoolVLAN: tt.vlan, Addresses: []netip.Addr{netip.MustParseAddr(tt.address)}})
		}
		if got := countOutdated(n, now); got != tt.want {
			t.Errorf("%+v: %d", tt, got)
		}
	}
}
