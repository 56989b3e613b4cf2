package firewall

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"testing"

	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/testutil"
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
