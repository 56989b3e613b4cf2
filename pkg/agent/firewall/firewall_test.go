package firewall

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/testutil"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// TestWatchChains: a node without pools and Services needs no nftables, and no firewall matters to it.
func TestWatchChains(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name     string
		forwards bool
		want     string
	}{
		{"no network", false, "[]"},
		{"a network with Services", true, "[ip fw f1 (nft)]"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			ns := testutil.NewNetns(t)
			testutil.Exec(t, ns, "nft", "add table ip fw; add chain ip fw f1 { type filter hook forward priority 0; policy drop; }")
			task := &Task{Config: Config{Netns: ns, Log: slog.New(slog.DiscardHandler)}, rules: &rules{openErr: nftables.ErrUnsupported}, wake: func() {}, chains: []nftables.BlockingChain{{Name: "FORWARD"}}}
			task.forwards.Store(tt.forwards)
			ctx, cancel := context.WithCancel(t.Context())
			var running sync.WaitGroup
			running.Go(func() { task.watchChains(ctx) })
			defer running.Wait()
			defer cancel()
			testutil.Eventually(t, "a status with "+tt.want, func() bool {
				task.mu.Lock()
				defer task.mu.Unlock()
				names := []string{}
				for _, c := range task.chains {
					names = append(names, c.Name)
				}
				return task.rules.err() == nil && fmt.Sprint(names) == tt.want
			})
		})
	}
}

// TestDirectPeers: packets to a peer are not masqueraded if it has a route back without
// VXLAN in all networks.
func TestDirectPeers(t *testing.T) {
	t.Parallel()
	direct, both, routed := netip.MustParseAddr("192.0.2.2"), netip.MustParseAddr("192.0.2.4"), netip.MustParseAddr("198.51.100.5")
	paths := []state.Path{
		{Network: "a", Node: "direct", Address: direct}, {Network: "a", Node: "far", VXLAN: true}, {Network: "a", Node: "direct"}, {Network: "a", Node: "unreachable"},
		{Network: "a", Node: "routed", Address: routed}, {Network: "a", Node: "both", Address: both}, {Network: "b", Node: "both", VXLAN: true},
	}
	for _, tt := range []struct {
		networks map[string]bool
		want     []netip.Addr
	}{
		{map[string]bool{"a": true}, []netip.Addr{direct, routed, both}},
		{map[string]bool{"a": true, "b": true}, []netip.Addr{direct, routed}},
		{map[string]bool{"b": true}, nil},
	} {
		if got := directPeers(paths, tt.networks); !slices.Equal(got, tt.want) {
			t.Errorf("%v: got %v, want %v", tt.networks, got, tt.want)
		}
	}
}

// TestInvalidObjects: an agent that starts beside an invalid object filters the packets of its VXLAN device, and has
// the rules of the other networks.
func TestInvalidObjects(t *testing.T) {
	t.Parallel()
	const both, pods = "[10.6.0.0/16 10.5.0.0/16]", "[10.5.0.0/16]"
	for _, tt := range []struct {
		kind                datastore.Kind
		name, spec, forward string
	}{
		{datastore.PoolKind, "flat", "mode: 1", both},
		{datastore.PoolKind, "far", "mode: Routed, ipv4: {ranges: [{subnet: 10.6.0.0/16}]}, newer: 1", both},
		{datastore.PoolKind, "far", "mode: 1", pods},
		{datastore.NetworkKind, "other", "type: 1", both},
		{datastore.NetworkKind, "far", "type: VXLAN, vxlan: {vni: 7}, newer: 1", pods},
		{datastore.NetworkKind, "far", "type: VXLAN, vxlan: {vni: 7, port: wrong}", pods},
		{datastore.NetworkKind, "far", "type: 1", pods},
		{datastore.NodeKind, "n3", "addresses: none", both},
	} {
		t.Run(fmt.Sprint(tt.kind, " ", tt.name, " ", tt.spec), func(t *testing.T) {
			t.Parallel()
			ns := testutil.NewNetns(t)
			testutil.Batch(t, ns, "ip", "link add vx7 type vxlan id 7 dstport 8472\nlink set vx7 alias underlay\n"+
				"link property add dev vx7 altname "+vxlan.AltName("far")+"\nlink add foreign type vxlan id 9 dstport 4789")
			c := statetest.NewCluster(t)
			c.AddNode("n2", "192.0.2.2")
			c.Claim("far", "10.6.0.0/26", "n2")
			datastoretest.Put(t, c.Client, tt.kind, tt.name, tt.spec)
			store := statetest.Synced(t, c.Fake)
			if err := store.Wait(t.Context(), func(now *state.Snapshot) bool { return now.Cluster.Topology.IsComplete() }); err != nil {
				t.Fatal(err)
			}
			now := statetest.Read(t, statetest.New(t, state.Config{Netns: ns}))
			now.Cluster, now.Routing = store.Snapshot().Cluster, &state.Routing{}
			r := ruleset(now, map[string]bool{"pods": true})
			got := fmt.Sprint(slices.Compact(r.VNIs), slices.Compact(r.Ports), r.VTEPs, r.Masquerade, r.Forward)
			if want := "[7] [8472] [192.0.2.2] " + pods + " " + tt.forward; got != want {
				t.Errorf("VNIs, ports, VTEPs, masqueraded and forwarded prefixes: %s, want %s", got, want)
			}
		})
	}
}

// TestSegmentAtStart: an agent that restarts keeps the filter of a segment, also before the task segments knows its nodes.
func TestSegmentAtStart(t *testing.T) {
	t.Parallel()
	node := func(vni int, vtep string) datastore.Node {
		return datastore.Node{NodeSpec: datastore.NodeSpec{Segments: []datastore.VTEP{{VNI: vni, Address: netip.MustParseAddr(vtep), Port: 4789}}}}
	}
	var a ipam.AttachmentRecord
	a.Shared.KeepsSegment, a.Shared.Segment.VNI, a.Shared.Segment.Port = true, 8, 4789
	for _, result := range []*state.Segments{nil, {}} {
		now := &state.Snapshot{Results: state.Results{Routing: &state.Routing{}, Segments: result}}
		now.Ledger.Attachments = []ipam.AttachmentRecord{a, a}
		now.Cluster.Topology = &state.Topology{Nodes: map[datastore.NodeID]datastore.Node{"n2": node(8, "192.0.2.2"), "n3": node(9, "192.0.2.3")}}
		r := ruleset(now, nil)
		if got, want := fmt.Sprint(r.VNIs, r.Ports, r.VTEPs), "[8] [4789] [192.0.2.2]"; got != want {
			t.Errorf("result %v: VNIs, ports and VTEPs are %s, want %s", result, got, want)
		}
	}
}

// TestSegmentBeforeRoutes: a segment gets its filter while the blocks of a routed network are not known yet.
func TestSegmentBeforeRoutes(t *testing.T) {
	t.Parallel()
	ns, c, l := testutil.NewNetns(t), statetest.NewCluster(t), statetest.NewLedger(t.TempDir())
	if _, err := l.Allocate(t.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "seg/vxlan", ContainerID: "c", IfName: "eth0"},
		Shared: ipam.SharedResources{Parent: "eth1", Segment: ipam.Segment{VNI: 8, Port: 4789}, KeepsSegment: true}}); err != nil {
		t.Fatal(err)
	}
	// No task writes routes.
	statetest.Run(t, state.Config{Ledger: l, Cache: datastore.NewCache(c.Fake), Node: "n1", Netns: ns}, New(Config{Netns: ns, Log: slog.New(slog.DiscardHandler)}))
	testutil.Eventually(t, "a rule for the port of the segment", func() bool { return strings.Contains(testutil.Exec(t, ns, "nft", "list ruleset"), "4789") })
}
