package poolblocks

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"runtime"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// history is the changes of the pool "pool". The revision of each is its index plus one.
type history struct {
	changes [][2]datastore.Block
	now     map[int]datastore.Block
}

func cidr(i int) netip.Prefix {
	return netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(i >> 16), byte(i >> 8), byte(i)}), 32)
}

// set gives block i to a node, or deletes it.
func (h *history) set(i int, node datastore.NodeID, inUse bool) {
	var b datastore.Block
	if node != "" {
		b.Revision = int64(len(h.changes) + 1)
		b.BlockSpec = datastore.BlockSpec{Pool: "pool", CIDR: cidr(i), Node: node, InUse: inUse, MAC: "02:00:00:00:00:01"}
	}
	if h.now == nil {
		h.now = make(map[int]datastore.Block)
	}
	h.changes, h.now[i] = append(h.changes, [2]datastore.Block{h.now[i], b}), b
}

// advance has a server see the changes up to a revision.
func (h *history) advance(s *server, revision int) *server {
	if s == nil {
		s = &server{pools: make(map[string]*servedPool)}
	}
	for _, c := range h.changes[s.revision:revision] {
		s.pending = appendChanges(s.pending, c[0], c[1])
	}
	s.apply(datastore.Batch{Revision: int64(revision)})
	return s
}

// testCall is a call that goes on only when the test says so.
type testCall struct {
	f   *Follower
	s   *server
	sub *subscription
}

func newTestFollower() *Follower {
	f := NewFollower(nil, nil, slog.New(slog.DiscardHandler))
	f.Follow([]string{"pool"})
	return f
}

func connect(t rapid.TB, f *Follower, s *server) testCall {
	all, err := s.subscribe(f.begin(func() {}), make(chan struct{}, 1))
	if err != nil {
		t.Fatal(err)
	}
	return testCall{f, s, all[0]}
}

// step passes one message, and returns it; nil if there is none.
func (c testCall) step() (*message, error) {
	if err := c.s.compare(c.sub); err != nil {
		return nil, err
	}
	m, err := c.s.next(c.sub)
	if m == nil {
		return nil, err
	}
	return m, c.f.receive(*m)
}

// drain passes all messages, and returns the number of blocks in them.
func (c testCall) drain(t rapid.TB) (blocks int) {
	for {
		m, err := c.step()
		if err != nil {
			t.Fatal(err)
		}
		if m == nil {
			return blocks
		}
		if text, _ := json.Marshal(m); len(text) > 32<<10 {
			t.Fatalf("a message has %d bytes", len(text))
		}
		blocks += len(m.Blocks)
	}
}

func holders(f *Follower) map[netip.Prefix]datastore.NodeID {
	view, complete := f.Follow([]string{"pool"}).Pools["pool"]
	if !complete {
		return nil
	}
	out := make(map[netip.Prefix]datastore.NodeID)
	for _, b := range view.All() {
		out[b.CIDR] = b.Node
	}
	return out
}

func (h *history) check(t rapid.TB, f *Follower) {
	got, n := holders(f), 0
	for i, b := range h.now {
		if got[cidr(i)] != b.Node {
			t.Fatalf("%s is on %q, want %q", cidr(i), got[cidr(i)], b.Node)
		}
		if b.Node != "" {
			n++
		}
	}
	if got == nil || len(got) != n {
		t.Fatalf("%d blocks, want %d", len(got), n)
	}
}

// TestReplicas: an agent moves at any moment between replicas that are behind by any number of changes. No block ever goes back to an
// older state, and in the end the agent has the pool.
func TestReplicas(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(rt *rapid.T) {
		var h history
		const blocks = 3 // that change; the others make the first contents take several messages
		for i := range rapid.SampledFrom([]int{0, 2 * chunkSize}).Draw(rt, "others") {
			h.set(blocks+i, "other", false)
		}
		replicas, f := []*server{h.advance(nil, len(h.changes)), h.advance(nil, len(h.changes))}, newTestFollower()
		replica, c := rapid.SampledFrom(replicas), connect(rt, f, replicas[0])
		var states [blocks][]datastore.NodeID // of each block, from the last one that the agent had
		for i := range states {
			states[i] = []datastore.NodeID{""}
		}
		rt.Repeat(map[string]func(*rapid.T){
			"change": func(rt *rapid.T) {
				i, node := rapid.IntRange(0, blocks-1).Draw(rt, "block"), rapid.SampledFrom([]datastore.NodeID{"a", "b", "c", ""}).Draw(rt, "node")
				h.set(i, node, rapid.Bool().Draw(rt, "in use"))
				states[i] = append(states[i], node)
			},
			"advance": func(rt *rapid.T) {
				s := replica.Draw(rt, "replica")
				h.advance(s, rapid.IntRange(int(s.revision), len(h.changes)).Draw(rt, "revision"))
			},
			"move": func(rt *rapid.T) { c = connect(rt, f, replica.Draw(rt, "replica")) },
			"receive": func(rt *rapid.T) {
				for range rapid.IntRange(1, 4).Draw(rt, "messages") {
					if _, err := c.step(); err != nil && !errors.Is(err, errBehind) {
						rt.Fatal(err)
					}
				}
				for i, got := 0, holders(f); got != nil && i < blocks; i++ {
					at := slices.Index(states[i], got[cidr(i)])
					if at < 0 {
						rt.Fatalf("block %d went back to %q; it had one of %q", i, got[cidr(i)], states[i])
					}
					states[i] = states[i][at:]
				}
			},
		})
		h.advance(c.s, len(h.changes))
		c.drain(rt)
		h.check(rt, f)
	})
}

// TestBlocksSent counts what an agent gets of a pool of 50,000 blocks.
func TestBlocksSent(t *testing.T) {
	t.Parallel()
	const size = 50_000
	var h history
	for i := range size {
		h.set(i, datastore.NodeID(fmt.Sprint("ip-10-0-0-1.example.internal-", i/30)), false)
	}
	f := newTestFollower()
	c := connect(t, f, h.advance(nil, len(h.changes)))
	want := func(what string, least, most int) {
		t.Helper()
		h.advance(c.s, len(h.changes))
		if got := c.drain(t); got < least || got > most {
			t.Errorf("%s: %d blocks were sent, want %d to %d", what, got, least, most)
		}
		h.check(t, f)
	}
	want("at first", size, size)
	h.set(1, h.now[1].Node, true)
	want("a block is in use", 0, 0)
	h.set(2, "another", true)
	h.set(3, "", false)
	want("two changes", 2, 2)
	c = connect(t, f, h.advance(nil, len(h.changes)))
	want("a new replica", 0, 0)
	h.set(4, "", false)
	h.set(size, "another", true)
	c = connect(t, f, h.advance(nil, len(h.changes)))
	want("a new replica with two changes", 1, 4*size/buckets)

	for i := range logSize + 1 {
		h.set(5, datastore.NodeID(fmt.Sprint(i)), true)
	}
	h.advance(c.s, len(h.changes))
	if _, err := c.step(); !errors.Is(err, errSlow) {
		t.Errorf("an agent that has not read %d changes gets %v", logSize+1, err)
	}
	c = connect(t, f, c.s)
	want("after it was dropped", 1, 2*size/buckets)
}

// TestRequests: what a node asks for takes bounded memory, and none after its call. The largest request of an agent fits a call.
func TestRequests(t *testing.T) {
	t.Parallel()
	s, f := new(history).advance(nil, 0), newTestFollower()
	var uids []string
	for i := range maxPools + 1 {
		uids = append(uids, fmt.Sprintf("%036d", i))
	}
	f.Follow(uids)
	for name, request := range map[string]map[string]known{
		"many pools": f.begin(func() {}), "no checksum": {"a": {}}, "many checksums": {"a": {Checksums: make([]uint64, buckets+1)}},
	} {
		if _, err := s.subscribe(request, nil); err == nil {
			t.Errorf("%s: accepted", name)
		}
	}
	f.Follow(uids[:maxPools])
	for _, p := range f.pools {
		p.complete, p.revision = true, 1<<40
		for i := range 100 {
			p.replace(nil, Block{CIDR: cidr(i), Node: "a"})
		}
	}
	request := f.begin(func() {})
	text, _ := json.Marshal(request)
	all, err := s.subscribe(request, nil)
	if s.unsubscribe(all, nil); err != nil || len(text) > 64<<10 || len(s.pools) > 0 {
		t.Errorf("a request of %d bytes leaves %d pools: %v", len(text), len(s.pools), err)
	}
}

// TestHostileChecksums: a small request in which all buckets of all pools differ takes little memory. A node may have 32 such calls.
func TestHostileChecksums(t *testing.T) { // not parallel: it counts what the process allocates
	s, request := new(history).advance(nil, 0), make(map[string]known)
	for i := range maxPools {
		request[fmt.Sprint(i)] = known{Checksums: []uint64{1}}
	}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	all, err := s.subscribe(request, nil)
	for _, sub := range all {
		err = errors.Join(err, s.compare(sub))
	}
	runtime.ReadMemStats(&after)
	if n := after.TotalAlloc - before.TotalAlloc; err != nil || n > 1<<20 {
		t.Errorf("the call takes %d bytes: %v", n, err)
	}
}

// TestStandby: an agent learns when a block gets and loses a standby, as a change and at a reconnection.
func TestStandby(t *testing.T) {
	t.Parallel()
	var h history
	h.set(0, "a", true)
	s, connected, returning := h.advance(nil, 1), newTestFollower(), newTestFollower()
	call := connect(t, connected, s)
	call.drain(t)
	connect(t, returning, s).drain(t)
	for _, standby := range []datastore.NodeID{"b", ""} {
		old := h.changes[len(h.changes)-1][1]
		b := old
		b.Standby, b.Revision = standby, old.Revision+1
		h.changes = append(h.changes, [2]datastore.Block{old, b})
		h.advance(s, len(h.changes))
		call.drain(t)
		connect(t, returning, s).drain(t)
		for name, f := range map[string]*Follower{"connected": connected, "returning": returning} {
			if got := f.Follow([]string{"pool"}).Pools["pool"].All(); len(got) != 1 || got[0].Migrating != (standby != "") {
				t.Errorf("standby %q: the %s agent has %+v", standby, name, got)
			}
		}
	}
}
