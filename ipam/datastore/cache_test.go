package datastore_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// run runs a cache until the test ends.
func run(t *testing.T, b datastore.Backend) *datastore.Cache {
	c := datastore.NewCache(b)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := c.Run(ctx); !errors.Is(err, context.Canceled) {
			t.Errorf("the cache ended with %v", err)
		}
	}()
	t.Cleanup(func() { cancel(); <-done })
	return c
}

func spec(i int, node datastore.NodeID) datastore.BlockSpec {
	return datastore.BlockSpec{Pool: "u", PoolName: "lan", CIDR: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 5, byte(i >> 8), byte(i)}), 32), Node: node}
}

func claim(t *testing.T, c datastore.Client, i int, node datastore.NodeID) datastore.Block {
	t.Helper()
	b, err := c.CreateBlock(t.Context(), spec(i, node))
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func TestCache(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		client := datastore.Client{Backend: b}
		mine := datastore.Selector{Node: "me"}
		first := claim(t, client, 1, "me")
		b.SetConnected(false)
		c := run(t, b)
		changes := c.Subscribe()
		c.SelectBlocks("test", mine)
		synctest.Wait()
		if _, ok := c.Blocks(mine); ok || c.Status().Synced {
			t.Error("synced before a list")
		}
		b.SetConnected(true)
		time.Sleep(time.Minute)
		<-changes
		second := claim(t, client, 2, "me")
		claim(t, client, 3, "other")
		synctest.Wait()
		<-changes
		got, ok := c.Blocks(mine)
		if diff := cmp.Diff([]datastore.Block{first, second}, got, cmpNetip); diff != "" || !ok || !c.Status().Synced {
			t.Errorf("%v (-want +got)\n%s", ok, diff)
		}
		first.Node = "other"
		if _, err := client.UpdateBlock(t.Context(), first); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if now, _ := c.Blocks(mine); len(now) != 1 || now[0] != second || len(got) != 2 {
			t.Errorf("after a block went: %+v; what was returned before: %+v", now, got)
		}
		c.SelectBlocks("test", datastore.Selector{Pool: "u"})
		synctest.Wait()
		if _, ok := c.Blocks(mine); ok {
			t.Error("still has blocks that are not selected")
		}
		if all, ok := c.Blocks(datastore.Selector{Pool: "u"}); !ok || len(all) != 3 {
			t.Errorf("blocks of the pool: %+v", all)
		}
	})
}

var cmpNetip = cmp.Comparer(func(a, b netip.Prefix) bool { return a == b })

// TestCacheTrigger: what changes often wakes no other agent: the epoch of a node, the status of a pool, or whether a block
// is in use.
func TestCacheTrigger(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		client := datastore.Client{Backend: b}
		c, own := run(t, b), datastore.Selector{Name: "a"}
		c.SelectNodeStates("test", own)
		synctest.Wait()
		changes := c.Subscribe()
		for want, node := range []datastore.NodeID{"ab", "a"} {
			if err := client.SetEpoch(t.Context(), node, 1); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			if got, _ := c.NodeStates(own); len(changes) != want || len(got) != want {
				t.Errorf("epoch of node %s: %d triggers, %+v", node, len(changes), got)
			}
		}
		<-changes
		p := datastoretest.PutPool(t, client, "lan", "ipv4: {ranges: [{subnet: 10.5.0.0/24}]}")
		synctest.Wait()
		<-changes
		p.Status.Free = 7
		if _, err := client.UpdatePoolStatus(t.Context(), p); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if got := c.Pools(); len(changes) > 0 || got[0].Status.Free != 7 {
			t.Errorf("status of a pool: %d triggers, %+v", len(changes), got)
		}
		block := claim(t, client, 1, "a")
		blocks := datastore.Selector{Pool: block.Pool}
		c.SelectBlocks("test", blocks)
		synctest.Wait()
		<-changes
		block.InUse = true
		block, err := client.UpdateBlock(t.Context(), block)
		if err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if got, _ := c.Blocks(blocks); len(changes) > 0 || !got[0].InUse {
			t.Errorf("use of a block: %d triggers, %+v", len(changes), got)
		}
		c.SelectBlocks("test", datastore.Selector{Node: "a"})
		synctest.Wait()
		<-changes
		block.InUse = false
		if _, err := client.UpdateBlock(t.Context(), block); err != nil {
			t.Fatal(err)
		}
		if synctest.Wait(); len(changes) == 0 {
			t.Error("a node misses the revision of its own block")
		}
	})
}

// TestCacheInvalid: an object that becomes invalid keeps its last valid state.
func TestCacheInvalid(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		o := create(t.Context(), t, b, datastore.Object{Kind: datastore.NetworkKind, Meta: datastore.Meta{Name: "a"}, Spec: []byte(`{"type":"Segment","segment":{"vni":7}}`)})
		c := run(t, b)
		synctest.Wait()
		changes := c.Subscribe()
		o.Spec = []byte(`{"newer":true}`)
		o, err := b.Update(t.Context(), o)
		if err != nil {
			t.Fatal(err)
		}
		for _, when := range []string{"after a change", "after another list"} {
			synctest.Wait()
			if got, s := c.Networks(), c.Status(); len(changes) != 1 || len(got) != 1 || got[0].VNI() != 7 || len(s.Invalid) != 1 || s.Invalid[0].Name != "a" {
				t.Errorf("%s: %+v, %+v", when, got, s)
			}
			b.SetConnected(false)
			b.SetConnected(true)
			time.Sleep(time.Minute)
		}
		if err := b.Delete(t.Context(), o); err != nil {
			t.Fatal(err)
		}
		create(t.Context(), t, b, datastore.Object{Kind: datastore.NetworkKind, Meta: datastore.Meta{Name: "a"}, Spec: []byte(`{"newer":true}`)})
		synctest.Wait()
		if got := c.Networks(); len(got) != 0 {
			t.Errorf("another object of the name: %+v", got)
		}
	})
}

func TestCacheDisconnected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		client := datastore.Client{Backend: b}
		claim(t, client, 1, "a")
		c := run(t, b)
		c.SelectBlocks("test", datastore.Selector{})
		synctest.Wait()
		b.SetConnected(false)
		time.Sleep(time.Hour)
		if s := c.Status(); !errors.Is(s.Err, datastore.ErrUnavailable) || !s.Synced {
			t.Errorf("disconnected: %+v", s)
		}
		if all, ok := c.Blocks(datastore.Selector{}); !ok || len(all) != 1 {
			t.Errorf("disconnected, the cache has %+v", all)
		}
		b.SetConnected(true)
		time.Sleep(time.Minute)
		if s := c.Status(); s.Err != nil {
			t.Errorf("connected: %+v", s)
		}
	})
}

// TestCacheResumes: after a pause of the datastore, the cache reads only what has changed. After a restore meanwhile it reads all,
// also if the revision has caught up.
func TestCacheResumes(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name    string
		restore bool
		// bump of the restore, and claims before the cache is back.
		bump   int64
		claims int
	}{{"pause", false, 0, 2}, {"restore", true, 0, 0}, {"restore with a bump", true, 1000, 0}, {"restore that has caught up", true, 0, 5}} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := datastoretest.NewFake()
				client := datastore.Client{Backend: b}
				claim(t, client, 1, "a")
				backup := b.Snapshot()
				c := run(t, b)
				c.SelectBlocks("test", datastore.Selector{})
				synctest.Wait()
				claim(t, client, 2, "a")
				synctest.Wait()
				b.SetInterrupted(true)
				time.Sleep(time.Minute)
				if s := c.Status(); s.Err == nil || !s.Synced {
					t.Errorf("in the pause: %+v", s)
				}
				var listed atomic.Bool
				b.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
					if r.Method == "List" && r.Selector.Name == "" {
						listed.Store(true)
					}
					return datastoretest.None
				})
				if tt.restore {
					b.Restore(backup, tt.bump)
				}
				b.SetInterrupted(false)
				for i := range tt.claims {
					claim(t, client, 10+i, "b")
				}
				time.Sleep(2 * time.Minute)
				if listed.Load() != tt.restore || c.Status().Err != nil {
					t.Errorf("listed again: %t, %+v", listed.Load(), c.Status())
				}
				got, _ := c.Blocks(datastore.Selector{})
				own := c.AllBlocks()
				if !slices.EqualFunc(got, own, func(b datastore.Block, p *datastore.Block) bool { return p == c.Block(b.Name) }) {
					t.Errorf("AllBlocks has %v, want the cache's own of %+v", own, got)
				}
				want, err := client.Blocks(t.Context(), datastore.Selector{})
				if diff := cmp.Diff(want, got, cmpNetip); diff != "" || err != nil {
					t.Errorf("%v (-want +got)\n%s", err, diff)
				}
			})
		})
	}
}

// TestCacheFaults: a minute after any faults, the cache matches the datastore again.
func TestCacheFaults(t *testing.T) {
	t.Parallel()
	for seed := range uint64(30) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				choose, faults := rand.New(rand.NewPCG(seed, 0)), rand.New(rand.NewPCG(seed, 1))
				var mu sync.Mutex // for faults: each request asks
				fault := func(datastoretest.Request) datastoretest.Fault {
					mu.Lock()
					defer mu.Unlock()
					return datastoretest.Fault(faults.IntN(6))
				}
				b := datastoretest.NewFake()
				client := datastore.Client{Backend: b}
				c := run(t, b)
				mine := datastore.Selector{Pool: "u", Node: "me"}
				c.SelectBlocks("test", mine)
				backup := b.Snapshot()
				for i := range 300 {
					if i == 200 {
						b.SetFaults(nil)
						b.PauseWatches(false)
						b.SetConnected(true)
						time.Sleep(time.Minute)
					}
					block, err := client.Block(t.Context(), "lan", spec(choose.IntN(20), "").CIDR)
					n := choose.IntN(30)
					if i >= 200 {
						n = 10 + choose.IntN(20)
					}
					switch {
					case n == 0:
						b.Compact()
					case n == 1:
						b.SetConnected(choose.IntN(2) == 0)
					case n == 2:
						b.PauseWatches(choose.IntN(2) == 0)
					case n == 3:
						backup = b.Snapshot()
					case n == 4:
						b.Restore(backup, int64(choose.IntN(2)*1000))
					case n == 5:
						b.SetFaults(fault)
					case n < 10:
						b.SetFaults(nil)
					case err != nil:
						_, _ = client.CreateBlock(t.Context(), spec(choose.IntN(20), []datastore.NodeID{"me", "other"}[choose.IntN(2)]))
					case n < 20:
						block.Node = []datastore.NodeID{"me", "other"}[choose.IntN(2)]
						_, _ = client.UpdateBlock(t.Context(), block)
					default:
						_ = client.DeleteBlock(t.Context(), block)
					}
					time.Sleep(time.Duration(choose.IntN(2000)) * time.Millisecond)
					if i%7 == 0 {
						c.Blocks(mine) // the next list is made from this one and the changes
					}
				}
				synctest.Wait()
				want, err := client.Blocks(t.Context(), mine)
				if err != nil {
					t.Fatal(err)
				}
				got, _ := c.Blocks(mine)
				if diff := cmp.Diff(append([]datastore.Block{}, want...), append([]datastore.Block{}, got...), cmpNetip); diff != "" || c.Status().Err != nil {
					t.Errorf("%+v (-want +got)\n%s", c.Status(), diff)
				}
			})
		})
	}
}

// counter counts the watches of nodes.
type counter struct {
	datastore.Backend
	watches atomic.Int64
}

func (c *counter) Watch(ctx context.Context, kind datastore.Kind, s datastore.Selector, after int64, f func([]datastore.Event, int64) error) error {
	if kind == datastore.NodeKind {
		c.watches.Add(1)
	}
	return c.Backend.Watch(ctx, kind, s, after, f)
}

// TestCacheBusy: many changes do not interrupt a watch, which an API server of Kubernetes would have to open again.
func TestCacheBusy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := &counter{Backend: datastoretest.NewFake()}
		client := datastore.Client{Backend: b}
		c := run(t, b)
		synctest.Wait()
		for i := range 100 {
			if err := client.SetNode(t.Context(), datastore.NodeID(fmt.Sprint(i)), datastore.NodeSpec{}); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
		}
		if n := len(c.Nodes()); n != 100 || b.watches.Load() != 1 {
			t.Errorf("%d nodes from %d watches", n, b.watches.Load())
		}
	})
}

// BenchmarkCache has 60,000 blocks. One of them changes before each read.
func BenchmarkCache(b *testing.B) {
	store := datastoretest.NewFake()
	client := datastore.Client{Backend: store}
	var last datastore.Block
	for i := range 60000 {
		last, _ = client.CreateBlock(b.Context(), spec(i, "n"))
	}
	c := datastore.NewCache(store)
	c.SelectBlocks("test", datastore.Selector{})
	ctx, cancel := context.WithCancel(b.Context())
	defer cancel()
	changes := c.Subscribe()
	go c.Run(ctx)
	for !c.Status().Synced {
		<-changes
	}
	for i := 0; b.Loop(); i++ {
		last.Ledger = fmt.Sprint(i)
		last, _ = client.UpdateBlock(ctx, last)
		<-changes
		if all, _ := c.Blocks(datastore.Selector{}); len(all) != 60000 {
			b.Fatalf("%d blocks", len(all))
		}
	}
}
