package segments

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"
	"pgregory.net/rapid"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/poolblocks"
	"github.com/underlay-cni/underlay/pkg/reconciler"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// TestChangesEqualRebuild: after any changes of nodes, blocks and own attachments, the changed entries add up to those of a table
// that is made from scratch.
func TestChangesEqualRebuild(t *testing.T) {
	t.Parallel()
	address := rapid.Map(rapid.ByteRange(1, 4), func(b byte) netip.Addr { return netip.AddrFrom4([4]byte{10, 9, 0, b}) })
	mac := rapid.SampledFrom([]string{"02:00:00:00:00:01", "02:00:00:00:00:02", "02:00:00:00:00:03", ""})
	pool := rapid.SampledFrom([]string{"a", "b"})
	node := rapid.Custom(func(rt *rapid.T) api.SegmentNode {
		id := rapid.SampledFrom([]string{"n2", "n3", "n4"}).Draw(rt, "node")
		return api.SegmentNode{Node: datastore.NodeID(id), Hostname: id, VTEP: netip.AddrFrom4([4]byte{192, 0, 2, rapid.ByteRange(2, 4).Draw(rt, "VTEP")}),
			Reason: rapid.SampledFrom([]string{"", "", "", "another port"}).Draw(rt, "reason")}
	})
	rapid.Check(t, func(rt *rapid.T) {
		self := api.SegmentNode{Node: "n1", Hostname: "n1", VTEP: netip.MustParseAddr("192.0.2.1")}
		nodes, own, revision := []api.SegmentNode{self}, []ownEndpoint(nil), int64(0)
		pools := map[string]map[netip.Addr]poolblocks.Block{"a": {}, "b": {}}
		table, got := newEndpointTable(7, "n1"), make(map[vxlan.EntryKey]string)
		table.setNodes(nodes)
		take := func(table *endpointTable, entries map[vxlan.EntryKey]string) []string {
			set, keys := table.takeChanges()
			for _, key := range keys {
				delete(entries, key)
			}
			seen := make(map[vxlan.EntryKey]bool)
			for _, e := range set {
				if seen[e.Object.Key()] {
					rt.Fatalf("two entries have the key of %s", e.Object)
				}
				seen[e.Object.Key()], entries[e.Object.Key()] = true, e.Peer+": "+e.Object.String()
			}
			return slices.Sorted(maps.Values(entries))
		}
		block := func(rt *rapid.T) {
			revision++
			uid, b := pool.Draw(rt, "pool"), poolblocks.Block{CIDR: netip.PrefixFrom(address.Draw(rt, "address"), 32), MAC: mac.Draw(rt, "MAC"),
				Node: rapid.SampledFrom([]datastore.NodeID{"n2", "n3", "n4", "n1", ""}).Draw(rt, "node"), Revision: revision,
				Migrating: rapid.Bool().Draw(rt, "migrating")}
			pools[uid][b.CIDR.Addr()] = b
			table.setBlocks(uid, []poolblocks.Block{b})
		}
		compare := func(rt *rapid.T) {
			fresh := newEndpointTable(7, "n1")
			for uid, blocks := range pools {
				fresh.setBlocks(uid, slices.Collect(maps.Values(blocks)))
			}
			fresh.setOwn(own)
			fresh.setNodes(nodes)
			if diff := cmp.Diff(take(fresh, make(map[vxlan.EntryKey]string)), take(table, got)); diff != "" {
				rt.Fatalf("(-from scratch +by changes):\n%s", diff)
			}
		}
		rt.Repeat(map[string]func(*rapid.T){
			"block": block, "another block": block, "a third block": block, "compare": compare, "compare again": compare,
			"nodes": func(rt *rapid.T) {
				nodes = append(rapid.SliceOfDistinct(node, func(n api.SegmentNode) string { return n.Hostname }).Draw(rt, "nodes"), self)
				table.setNodes(nodes)
			},
			"own": func(rt *rapid.T) {
				own = rapid.SliceOfN(rapid.Custom(func(rt *rapid.T) ownEndpoint {
					return ownEndpoint{mac.Draw(rt, "MAC"), address.Draw(rt, "address"), rapid.Bool().Draw(rt, "machine")}
				}), 0, 2).Draw(rt, "own")
				table.setOwn(own)
			},
			"leave a pool": func(rt *rapid.T) {
				uid := pool.Draw(rt, "pool")
				clear(pools[uid])
				table.removePool(uid)
			},
		})
		compare(rt)
	})
}

// TestCostOfOneEndpoint: from the datastore's watch to the kernel, an endpoint that comes or goes takes three requests, no list of
// the kernel's entries, and as much memory among 50,000 as among 3,000. It is not parallel, since it counts the memory of the process.
func TestCostOfOneEndpoint(t *testing.T) {
	var bytes []uint64
	for _, n := range []int{3_000, 50_000} {
		t.Run(fmt.Sprint(n), func(t *testing.T) { bytes = append(bytes, costOfOneEndpoint(t, n)) })
	}
	if len(bytes) == 2 && bytes[1] > 2*bytes[0] {
		t.Errorf("a change allocates %d bytes among 3,000 endpoints, and %d among 50,000", bytes[0], bytes[1])
	}
}

// costOfOneEndpoint returns the median of the bytes that a change allocates in a segment of n endpoints, 100 on each node.
func costOfOneEndpoint(t *testing.T, n int) uint64 {
	ns, l, c := newHost(t), newLedger(t), datastore.Client{Backend: datastoretest.NewFake()}
	for i := range n / 100 {
		addNode(t, c, datastore.NodeID(fmt.Sprint("m", i)), fmt.Sprintf("198.18.%d.%d 8472", i>>8, i&255))
	}
	create := func(i int) datastore.Block {
		b, err := c.CreateBlock(t.Context(), datastore.BlockSpec{Pool: "pool", PoolName: "pool", Node: datastore.NodeID(fmt.Sprint("m", i%(n/100))),
			CIDR: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 10, byte(i >> 8), byte(i)}), 32), MAC: vxlan.MAC{2, 1, 0, 0, byte(i >> 8), byte(i)}.String()})
		must(t, err)
		return b
	}
	for i := range n {
		create(i)
	}
	task := New(Config{Node: "n1", Hostname: "h1", Ledger: l, Log: slog.New(slog.DiscardHandler), Netns: ns})
	store, _ := statetest.Run(t, state.Config{Ledger: l, Cache: datastore.NewCache(c.Backend), Node: "n1", Netns: ns}, task)
	counts := func() (c reconciler.Counts) {
		task.mu.Lock()
		defer task.mu.Unlock()
		if s := task.segments[7]; s != nil && s.entries != nil {
			c = s.entries.Counts()
		}
		return c
	}
	await := func(written uint64) {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		must(t, store.Wait(ctx, func(*state.Snapshot) bool { return counts().Written >= written }))
	}
	await(uint64(3 * n))
	// The medians leave out what happens beside: the passes after the start, and the timers of the store.
	const changes = 41
	var bytes, written, passes, micros []uint64
	var last datastore.Block
	for i := range changes {
		before, began, used := counts(), allocated(), cpuTime()
		if i%2 == 0 {
			last = create(n + i)
		} else {
			must(t, c.DeleteBlock(t.Context(), last))
		}
		await(before.Written + 3)
		time.Sleep(20 * time.Millisecond) // a pass that the kernel's notifications cause would begin in this time
		after := counts()
		bytes, micros = append(bytes, allocated()-began), append(micros, cpuTime()-used)
		written, passes = append(written, after.Written-before.Written), append(passes, after.Passes-before.Passes)
	}
	median := func(all []uint64) uint64 { return slices.Sorted(slices.Values(all))[changes/2] }
	t.Logf("a change takes %d requests, %d passes, %d bytes and %d µs of CPU", median(written), median(passes), median(bytes), median(micros))
	if median(written) != 3 || median(passes) != 0 {
		t.Errorf("requests %v and passes %v; want 3 and 0 for a change", written, passes)
	}
	if got := len(task.Endpoints(7)); got != n+2 {
		t.Errorf("%d endpoints, want %d", got, n+2)
	}
	return median(bytes)
}

func allocated() uint64 {
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.TotalAlloc
}

// cpuTime returns that of the process in microseconds.
func cpuTime() uint64 {
	var u unix.Rusage
	_ = unix.Getrusage(unix.RUSAGE_SELF, &u) // the arguments are valid
	return uint64(u.Utime.Nano()+u.Stime.Nano()) / 1000
}

// TestMachineEntries: a virtual machine has entries only on other nodes, and only while it does not migrate. One block with a standby
// is enough, since the blocks of its addresses change one after the other.
func TestMachineEntries(t *testing.T) {
	t.Parallel()
	const mac = "02:00:00:00:00:77"
	table, entries := newEndpointTable(7, "n1"), make(map[vxlan.EntryKey]vxlan.Entry)
	var nodes []api.SegmentNode
	for i := range byte(3) {
		nodes = append(nodes, api.SegmentNode{Node: datastore.NodeID(fmt.Sprint("n", i+1)), VTEP: netip.AddrFrom4([4]byte{192, 0, 2, i + 1})})
	}
	table.setNodes(nodes)
	v4, v6, revision := netip.MustParsePrefix("10.9.0.7/32"), netip.MustParsePrefix("fd00:9::7/128"), int64(0)
	block := func(cidr netip.Prefix, node datastore.NodeID, migrating bool) {
		revision++
		table.setBlocks("pool", []poolblocks.Block{{CIDR: cidr, Node: node, MAC: mac, Migrating: migrating, Revision: revision}})
	}
	for _, step := range []struct {
		name   string
		change func()
		vtep   string // "" for no entries
	}{
		{"started", func() { block(v4, "n2", false); block(v6, "n2", false) }, "192.0.2.2"},
		{"one standby", func() { block(v4, "n2", true) }, ""},
		{"promoted", func() { block(v4, "n3", true); block(v6, "n3", true) }, ""},
		{"source deleted", func() { block(v4, "n3", false); block(v6, "n3", false) }, "192.0.2.3"},
		{"target here", func() { table.setOwn([]ownEndpoint{{mac, v4.Addr(), true}, {mac, v6.Addr(), true}}) }, ""},
		{"aborted", func() { table.setOwn(nil) }, "192.0.2.3"},
	} {
		step.change()
		set, keys := table.takeChanges()
		for _, key := range keys {
			delete(entries, key)
		}
		for _, e := range set {
			entries[e.Object.Key()] = e.Object
		}
		var got, want []string
		for _, e := range entries {
			if e.MAC.String() == mac {
				got = append(got, e.String())
			}
		}
		if slices.Sort(got); step.vtep != "" {
			want = []string{"10.9.0.7 dev br7 lladdr " + mac, "fd00:9::7 dev br7 lladdr " + mac, "master " + mac + " dev vx7", "self " + mac + " dev vx7 dst " + step.vtep}
		}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", step.name, diff)
		}
	}
}
