package poolblocks

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/stream"
	"github.com/underlay-cni/underlay/pkg/stream/streamtest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// counter counts the lists of blocks, and their watches that are open.
type counter struct {
	datastore.Backend
	lists, watches atomic.Int64
}

func (c *counter) List(ctx context.Context, kind datastore.Kind, s datastore.Selector) (datastore.List, error) {
	if kind == datastore.BlockKind {
		c.lists.Add(1)
	}
	return c.Backend.List(ctx, kind, s)
}

func (c *counter) Watch(ctx context.Context, kind datastore.Kind, s datastore.Selector, after int64, f func([]datastore.Event, int64) error) error {
	if kind == datastore.BlockKind {
		c.watches.Add(1)
		defer c.watches.Add(-1)
	}
	return c.Backend.Watch(ctx, kind, s, after, f)
}

func runFollower(t *testing.T, b datastore.Backend, controller *stream.Client) *Follower {
	cache := datastore.NewCache(b)
	f := NewFollower(cache, controller, slog.New(slog.DiscardHandler))
	go cache.Run(t.Context())
	go f.Run(t.Context())
	return f
}

// TestSources: an agent has the blocks, and knows the invalid ones, whether they come from a controller or from the datastore.
// It watches the datastore only while no controller is up to date.
func TestSources(t *testing.T) {
	t.Parallel()
	b := datastoretest.NewFake()
	controller := func() *streamtest.Server {
		s, cache := streamtest.NewServer(t), datastore.NewCache(b)
		Serve(s.Server, cache)
		go cache.Run(t.Context())
		return s
	}
	first, agent := controller(), &counter{Backend: b}
	client := streamtest.Connect(t, "n1", first)
	f, claimed := runFollower(t, agent, client), 0
	pools := []string{"pool"}
	want := func(when string, watches int64, invalid int) {
		t.Helper()
		claimed++
		spec := datastore.BlockSpec{Pool: "pool", PoolName: "pool", CIDR: cidr(claimed), Node: "n2"}
		if _, err := (datastore.Client{Backend: b}).CreateBlock(t.Context(), spec); err != nil {
			t.Fatal(err)
		}
		testutil.Eventually(t, "the blocks "+when, func() bool {
			got := f.Follow(pools)
			return len(got.Pools) == len(pools) && len(got.Pools["pool"].All()) == claimed && agent.watches.Load() == watches &&
				len(got.Invalid) == invalid && !slices.ContainsFunc(got.Invalid, func(o *datastore.InvalidObject) bool { return o.Index().Pool != "pool" })
		})
	}
	want("at first", 0, 0)
	bad, err := b.Create(t.Context(), datastore.Object{Kind: datastore.BlockKind, Meta: datastore.Meta{Name: "bad"}, Spec: []byte(`{"poolUID":"pool"}`)})
	if err != nil {
		t.Fatal(err)
	}
	pools = append(pools, "empty")
	want("with a second pool", 0, 1)
	first.Stop()
	want("without a controller", 2, 1)
	second := controller()
	streamtest.Introduce(client, "n1", second)
	want("from the next controller", 0, 1)
	second.SetStale(errors.New("cut off"))
	if err := b.Delete(t.Context(), bad); err != nil {
		t.Fatal(err)
	}
	want("while the controller is cut off", 2, 0)
	second.SetStale(nil)
	want("when it is back", 0, 0)
}

// largeCluster returns a datastore with 5,000 nodes.
func largeCluster(t *testing.T) *datastoretest.Fake {
	b := datastoretest.NewFake()
	for i := range 5000 {
		if err := (datastore.Client{Backend: b}).SetNode(t.Context(), datastore.NodeID(cidr(i).Addr().String()), datastore.NodeSpec{}); err != nil {
			t.Fatal(err)
		}
	}
	return b
}

// TestFirstRead: without a controller, an agent has the blocks of a new pool before an ADD stops waiting for its network.
func TestFirstRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := runFollower(t, largeCluster(t), stream.NewClient("n1"))
		f.Follow([]string{"pool"})
		time.Sleep(4 * time.Second)
		if len(f.Follow([]string{"pool"}).Pools) != 1 {
			t.Error("after 4 s the blocks are not known")
		}
	})
}

// TestPatience: when their controllers end, the agents of 5,000 nodes list the blocks neither at once nor together, and not while the
// datastore is away.
func TestPatience(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := largeCluster(t)
		b.SetConnected(false)
		const agents = 100
		counted := &counter{Backend: b}
		cache := datastore.NewCache(counted)
		go cache.Run(t.Context())
		for range agents {
			f := NewFollower(cache, stream.NewClient("n1"), slog.New(slog.DiscardHandler))
			f.Follow([]string{"pool"})
			f.pools["pool"].complete = true
			go f.Run(t.Context())
		}
		time.Sleep(2 * time.Minute)
		for b.SetConnected(true); !cache.Status().Synced; {
			time.Sleep(100 * time.Millisecond)
		}
		var lists []int64
		for _, d := range []time.Duration{11 * time.Second, 26 * time.Second, 26 * time.Second} {
			time.Sleep(d)
			lists = append(lists, counted.lists.Load())
		}
		if lists[0] != 0 || lists[1] < agents/10 || lists[1] > agents*9/10 || lists[2] != agents {
			t.Errorf("after 11, 37 and 63 s, %v of %d agents have listed the blocks", lists, agents)
		}
	})
}
