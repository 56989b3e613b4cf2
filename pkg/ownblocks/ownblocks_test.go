package ownblocks_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/ownblocks"
	"github.com/underlay-cni/underlay/pkg/stream/streamtest"
)

var own, standby = datastore.Selector{Node: "n1"}, datastore.Selector{Standby: "n1"}

// counted counts the watches of the node's blocks that are open, and their lists.
type counted struct {
	datastore.Backend
	watches, lists atomic.Int32
}

func (c *counted) List(ctx context.Context, kind datastore.Kind, s datastore.Selector) (datastore.List, error) {
	if s == own {
		c.lists.Add(1)
	}
	return c.Backend.List(ctx, kind, s)
}

func (c *counted) Watch(ctx context.Context, kind datastore.Kind, s datastore.Selector, after int64, f func([]datastore.Event, int64) error) error {
	if s == own || s == standby {
		c.watches.Add(1)
		defer c.watches.Add(-1)
	}
	return c.Backend.Watch(ctx, kind, s, after, f)
}

// paused is a datastore whose watches report nothing while it is locked.
type paused struct {
	datastore.Backend
	sync.RWMutex
}

func (p *paused) Watch(ctx context.Context, kind datastore.Kind, s datastore.Selector, after int64, f func([]datastore.Event, int64) error) error {
	return p.Backend.Watch(ctx, kind, s, after, func(events []datastore.Event, revision int64) error {
		p.RLock()
		defer p.RUnlock()
		return f(events, revision)
	})
}

func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !ok(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("after a minute not %s", what)
		}
	}
}

// TestSources: the cache of an agent has its blocks from the datastore, from a controller, and from the datastore again, with one list.
// A controller that is behind takes nothing back.
func TestSources(t *testing.T) {
	t.Parallel()
	db := datastoretest.NewFake()
	store, direct, slow := datastore.Client{Backend: db}, &counted{Backend: db}, &paused{Backend: db}
	server, client := streamtest.NewServer(t), streamtest.NewClient(t, "n1")
	all, cache := datastore.NewCache(slow), datastore.NewCache(ownblocks.NewBackend(direct, "n1", client))
	ownblocks.Serve(server.Server, all)
	var versions atomic.Int32 // that the cache has got, with deletions
	cache.FollowBlocks(own, func(_, _ datastore.Block) { versions.Add(1) })
	go all.Run(t.Context())
	go cache.Run(t.Context())
	next := netip.MustParseAddr("10.0.0.0")
	// change creates more blocks than a message has. It updates one, deletes one, and gives one away.
	change := func() {
		t.Helper()
		var b [100]datastore.Block
		var errs [103]error
		for i := range b {
			next = next.Next()
			b[i], errs[i] = store.CreateBlock(t.Context(), datastore.BlockSpec{Pool: "u", PoolName: "lan", CIDR: netip.PrefixFrom(next, 32),
				Node: datastore.NodeID(fmt.Sprint("n", 1+i%2))})
		}
		b[0].InUse, b[2].Node = true, "n2"
		_, errs[100] = store.UpdateBlock(t.Context(), b[0])
		_, errs[101] = store.UpdateBlock(t.Context(), b[2])
		errs[102] = store.DeleteBlock(t.Context(), b[4])
		want, err := store.Blocks(t.Context(), own)
		if err = errors.Join(append(errs[:], err)...); err != nil {
			t.Fatal(err)
		}
		eventually(t, "up to date", func() bool { got, _ := cache.Blocks(own); return slices.Equal(got, want) })
	}
	watches := func(n int32) {
		t.Helper()
		eventually(t, fmt.Sprint(n, " watches"), func() bool { return direct.watches.Load() == n })
	}
	change()
	eventually(t, "read by the controller", func() bool { blocks, _ := all.Blocks(datastore.Selector{}); return len(blocks) == 99 })
	slow.Lock()
	change()
	before := versions.Load()
	streamtest.Introduce(client, "n1", server)
	watches(0)
	time.Sleep(100 * time.Millisecond) // the test passes without it, but would hardly fail
	if n := versions.Load() - before; n != 0 {
		t.Errorf("%d changes from a controller that is behind", n)
	}
	slow.Unlock()
	change()
	watches(0)
	server.Stop()
	watches(1)
	change()
	if n := direct.lists.Load(); n != 1 {
		t.Errorf("%d lists", n)
	}
}

// TestStandby: a controller also serves the blocks whose standby a node is, apart from those that it holds.
func TestStandby(t *testing.T) {
	t.Parallel()
	db := datastoretest.NewFake()
	store, direct := datastore.Client{Backend: db}, &counted{Backend: db}
	server, client := streamtest.NewServer(t), streamtest.NewClient(t, "n1")
	all, cache := datastore.NewCache(db), datastore.NewCache(ownblocks.NewBackend(direct, "n1", client))
	ownblocks.Serve(server.Server, all)
	cache.SelectBlocks("test", own, standby)
	b, err := store.CreateBlock(t.Context(), datastore.BlockSpec{Pool: "u", PoolName: "lan", CIDR: netip.MustParsePrefix("10.0.0.1/32"), Node: "n2",
		Owner: "ns/vm/db", Reservation: ipam.Reservation{Kind: ipam.OwnerVirtualMachine, Interface: "net1", Instance: "one"}})
	if err != nil {
		t.Fatal(err)
	}
	go all.Run(t.Context())
	go cache.Run(t.Context())
	eventually(t, "watched", func() bool { return direct.watches.Load() == 2 })
	eventually(t, "read by the controller", func() bool { blocks, _ := all.Blocks(datastore.Selector{}); return len(blocks) == 1 })
	streamtest.Introduce(client, "n1", server)
	eventually(t, "served", func() bool { return direct.watches.Load() == 0 })
	for _, nodes := range [][2]datastore.NodeID{{"n2", "n1"}, {"n1", "n2"}, {"n2", "n1"}, {"n2", ""}} {
		b.Node, b.Standby = nodes[0], nodes[1]
		if b, err = store.UpdateBlock(t.Context(), b); err != nil {
			t.Fatal(err)
		}
		for i, s := range []datastore.Selector{own, standby} {
			eventually(t, fmt.Sprint(nodes, " in ", s), func() bool {
				got, _ := cache.Blocks(s)
				return nodes[i] == "n1" && slices.Equal(got, []datastore.Block{b}) || nodes[i] != "n1" && len(got) == 0
			})
		}
	}
}
