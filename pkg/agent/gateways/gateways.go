// Package gateways is the agent's task that deletes gateway addresses from the bridges of hostgw. A bridge gets one for
// each block that its containers have addresses of. If another node holds the block later, the address would keep packets
// from the route to that node.
package gateways

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// bridgeTimeout is how long the agent waits for the lock of a bridge, which an ADD may hold, before it tries again later.
const bridgeTimeout = time.Second

// Task deletes stale gateway addresses; see the package comment.
type Task struct {
	Ledger *ledger.Ledger
	Log    *slog.Logger
	// Netns is the network namespace, and has to stay open; nil means that of the process.
	Netns *netns.NS
}

// Schedule implements state.Task.
func (t Task) Schedule() state.Schedule {
	return state.Schedule{Name: "gateways", Failure: "a bridge keeps the gateway address of a block of another node",
		On: state.Routed | state.Interfaces | state.LedgerBlocks, MinInterval: 50 * time.Millisecond}
}

// Sync implements state.Task.
func (t Task) Sync(ctx context.Context, now *state.Snapshot) (_ state.Status, errs error) {
	topology := now.Cluster.Topology
	if !topology.IsComplete() || topology.Partial {
		return state.Status{}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, bridgeTimeout)
	defer cancel()
	for _, l := range now.Host.Links {
		if l.Kind != "bridge" || l.Alias != link.SharedAlias {
			continue
		}
		stale := func(a rtnl.Addr) bool {
			pool, own := topology.PoolOf(a.Prefix)
			return !a.IsSingleIP() && pool != "" && !own
		}
		if !slices.ContainsFunc(l.Addrs, stale) {
			continue
		}
		if err := t.removeGateways(ctx, l, topology); err != nil {
			errs = errors.Join(errs, fmt.Errorf("bridge %q: %w", l.Name, err))
		}
	}
	return state.Status{}, errs
}

// removeGateways deletes those addresses of a bridge whose blocks this node does not have. The lock keeps an ADD from adding one.
func (t Task) removeGateways(ctx context.Context, bridge rtnl.Link, s *state.Topology) (errs error) {
	unlock, err := fileutil.LockParent(ctx, t.Ledger.RunDir(), bridge.Name)
	if err != nil {
		return err
	}
	defer unlock()
	h, err := rtnl.OpenAt(t.Netns.Fd())
	if err != nil {
		return err
	}
	defer h.Close()
	addrs, err := h.Addrs(bridge.Index)
	if errors.Is(err, rtnl.ErrNotFound) {
		return nil
	}
	for _, a := range addrs {
		pool, _ := s.PoolOf(a.Masked())
		if pool == "" {
			continue
		}
		// The snapshot may not have a block yet that was claimed just now.
		local, err := t.Ledger.PoolOnNode(ctx, pool)
		if err == nil && !slices.ContainsFunc(local.Blocks, func(b ipam.BlockOnNode) bool { return b.CIDR.Overlaps(a.Masked()) }) {
			if err = h.DeleteAddr(bridge.Index, a.Prefix); err == nil {
				t.Log.Info("deleted the gateway address of a block that this node no longer holds", "bridge", bridge.Name, "address", a.Prefix)
			}
		}
		errs = errors.Join(errs, err)
	}
	return errors.Join(errs, err)
}
