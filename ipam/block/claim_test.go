package block

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// TestDecide covers the table in the comment of decide, and more cases.
func TestDecide(t *testing.T) {
	me := datastore.BlockSpec{Node: "a", Ledger: "l2"}
	none := datastore.Block{}
	mine := datastore.Block{Meta: datastore.Meta{Revision: 5}, BlockSpec: me}
	other := datastore.Block{Meta: datastore.Meta{Revision: 6}, BlockSpec: datastore.BlockSpec{Node: "b"}}
	reserved := datastore.Block{Meta: datastore.Meta{Revision: 6}, BlockSpec: datastore.BlockSpec{Owner: "x"}}
	deleted := mine
	deleted.Deleting = true
	removed, beforeBoot := mine, mine
	removed.ReleaseRequestedAt, beforeBoot.Ledger = time.Now(), "l1"
	unused, inUse := ipam.BlockOnNode{Claimed: true, Revision: 5}, ipam.BlockOnNode{Claimed: true, Revision: 5, InUse: 1}
	releasing, found := ipam.BlockOnNode{Claimed: true, Revision: 5, Releasing: true}, ipam.BlockOnNode{InUse: 1}
	for _, c := range []struct {
		name                string
		local               ipam.BlockOnNode
		read                datastore.Block
		surplus, recovering bool
		want                step
	}{
		{name: "nothing", read: none, want: stepNone},
		{name: "not this node's", read: other, want: stepNone},
		{name: "from the previous ledger", read: beforeBoot, want: stepClaim},
		{name: "after a lost response", read: mine, want: stepClaim},
		{name: "not in the ledger, marked", read: removed, want: stepRelease},
		{name: "not in the ledger, surplus", read: mine, surplus: true, want: stepRelease},
		{name: "unused", local: unused, read: mine, want: stepNone},
		{name: "unused, marked", local: unused, read: removed, want: stepRelease},
		{name: "in use, marked", local: inUse, read: removed, want: stepClaim},
		{name: "unused, surplus", local: unused, read: mine, surplus: true, want: stepRelease},
		{name: "unused, to be deleted", local: unused, read: deleted, want: stepRelease},
		{name: "unused, gone", local: unused, read: none, want: stepRemove},
		{name: "unused, another node's", local: unused, read: other, want: stepRemove},
		{name: "in use", local: inUse, read: mine, want: stepNone},
		{name: "in use, to be deleted", local: inUse, read: deleted, want: stepNone},
		{name: "in use, gone", local: inUse, read: none, want: stepClaim},
		{name: "in use, reserved", local: inUse, read: reserved, want: stepClaim},
		{name: "in use, another node's", local: inUse, read: other, want: stepConflict},
		{name: "in use, from the previous ledger", local: found, read: beforeBoot, want: stepClaim},
		{name: "releasing", local: releasing, read: mine, want: stepRelease},
		{name: "releasing, gone", local: releasing, read: none, want: stepRemove},
		{name: "recovering, nothing", read: mine, recovering: true, want: stepNone},
		{name: "recovering, unused, gone", local: unused, read: none, recovering: true, want: stepClaim},
		{name: "recovering, unused, another node's", local: unused, read: other, recovering: true, want: stepRemove},
		{name: "recovering, in use, another node's", local: inUse, read: other, recovering: true, want: stepClaim},
		{name: "recovering, releasing", local: releasing, read: other, recovering: true, want: stepRemove},
	} {
		if got := decide(me.Node, c.local, c.read, me, c.surplus, c.recovering); got != c.want {
			t.Errorf("%s: %d, want %d", c.name, got, c.want)
		}
	}
}

func addrs(list ...string) (out []netip.Addr) {
	for _, a := range list {
		out = append(out, netip.MustParseAddr(a))
	}
	return out
}

func (c *cluster) claim(node int, owner string, requested ...string) error {
	return c.nodes[node].Claim(context.Background(), Request{Pool: uid, Owner: owner, Addresses: addrs(requested...)})
}

func wantError(t *testing.T, err error, code uint, text string) {
	t.Helper()
	var coded interface{ CNICode() uint }
	if !errors.As(err, &coded) || coded.CNICode() != code || !strings.Contains(err.Error(), text) {
		t.Errorf("error %v, want code %d and %q", err, code, text)
	}
}

// TestClaimWithoutList: if a pool has enough free addresses, the requests of a claim do not depend on the pool's size.
func TestClaimWithoutList(t *testing.T) {
	c := newCluster(t, 1, "", "10.0.0.0/8", "fd00::/64")
	requests := c.recordRequests()
	c.nodes[0].adopted[uid] = true // by Sync
	if _, err := c.nodes[0].add(1, "default/web"); err != nil || !slices.Equal(*requests, []string{"Create", "Create"}) {
		t.Errorf("requests %q: %v", *requests, err)
	}

	// With an address in the ledger, this also applies to a full pool.
	c = newCluster(t, 1, "", "10.0.0.0/18")
	c.nodes[0].adopted[uid] = true
	for a := range c.pool.RangeSets[0].Size() {
		cidr := netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 0, byte((a + 2) >> 8), byte(a + 2)}), 32)
		if _, err := c.nodes[0].Datastore.CreateBlock(t.Context(), datastore.BlockSpec{Pool: uid, PoolName: "lan", CIDR: cidr, Node: "other"}); err != nil {
			t.Fatal(err)
		}
	}
	c.db.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method == "List" {
			t.Error("the blocks of a large pool are listed")
		}
		return datastoretest.None
	})
	if err := c.nodes[0].Claim(t.Context(), Request{Pool: uid, Owner: "default/web", Fallback: true}); err != nil {
		t.Error(err)
	}
}

// TestNoClaimsBefore: in a pool that was created again, nodes first claim what their containers have.
func TestNoClaimsBefore(t *testing.T) {
	c := newCluster(t, 1, "", "10.5.0.0/28")
	c.pool.NoClaimsBefore = c.now.Add(time.Second)
	wantError(t, c.claim(0, "default/web"), ipam.CodeTryAgainLater, "was created again; new claims are paused for 1s")
	c.now = c.now.Add(time.Second)
	if err := c.claim(0, "default/web"); err != nil {
		t.Error(err)
	}
}

func TestClaimRequested(t *testing.T) {
	c := newCluster(t, 2, "", "10.5.0.0/28")
	if err := c.claim(0, "default/db", "10.5.0.7"); err != nil {
		t.Fatal(err)
	}
	if got := c.nodes[0].ledger.allocate(1, "default/db"); !slices.Equal(got, addrs("10.5.0.7")) {
		t.Fatalf("allocated %v", got)
	}
	c.sync()
	wantError(t, c.claim(1, "default/web", "10.5.0.7"), ipam.CodeAddressInUse, "10.5.0.7 is used by default/db on node node-1")
	wantError(t, c.claim(1, "default/web", "10.5.0.1"), ipam.CodeInvalidConfig, "10.5.0.1 is the gateway")
	wantError(t, c.claim(1, "default/db", "10.5.0.7"), ipam.CodeTryAgainLater, "still assigned to node node-1")
	c.nodes[0].ledger.release(1)
	c.sync()
	// The address is in cooldown, which does not matter to a request for this address.
	wantError(t, c.claim(1, "default/db", "10.5.0.7"), ipam.CodeTryAgainLater, "asked to release it")
	c.sync()
	if err := c.claim(1, "default/db", "10.5.0.7"); err != nil {
		t.Error(err)
	}
}

// TestClaimUnused: from a full pool, a node gets the address that a container of another node has just released, unless it has one itself.
func TestClaimUnused(t *testing.T) {
	c := newCluster(t, 2, "", "10.5.0.0/29") // five addresses
	for i := range 5 {
		if _, err := c.nodes[0].add(i+1, ""); err != nil {
			t.Fatal(err)
		}
	}
	c.sync()
	c.nodes[0].ledger.release(1)
	c.sync()
	if err := c.nodes[1].Claim(t.Context(), Request{Pool: uid, Owner: "default/web", Fallback: true}); err != nil {
		t.Error(err)
	}
	if slices.ContainsFunc(c.records(), func(r datastore.Block) bool { return !r.ReleaseRequestedAt.IsZero() }) {
		t.Error("the other node was asked for its address")
	}
	wantError(t, c.claim(1, "default/web"), ipam.CodeTryAgainLater, "no free address")
	c.sync()
	if err := c.claim(1, "default/web"); err != nil {
		t.Error(err)
	}
}

func TestClaimErrors(t *testing.T) {
	c := newCluster(t, 3, "", "10.5.0.0/29") // five addresses
	for i, node := range []int{0, 1, 1, 1, 0} {
		if _, err := c.nodes[node].add(i+1, ""); err != nil {
			t.Fatal(err)
		}
	}
	wantError(t, c.claim(2, "default/web"), ipam.CodeTryAgainLater, "of 5 usable, nodes hold 5, and 0 are reserved for their last owners; node node-2 holds the most, 3; add a range to the pool")
	c.db.SetConnected(false)
	c.nodes[0].ledger.release(1)
	wantError(t, c.claim(2, "default/web"), ipam.CodeTryAgainLater, datastore.ErrUnavailable.Error())
	err := c.nodes[2].Claim(context.Background(), Request{Pool: "another"})
	wantError(t, err, ipam.CodeTryAgainLater, "pool another does not exist")
}

// TestQuota: if two nodes claim the last address of a quota at the same time, the first
// one gets it.
func TestQuota(t *testing.T) {
	c := newCluster(t, 3, "quota: {total: 2}", "10.5.0.0/24")
	if err := c.claim(0, "default/a"); err != nil {
		t.Fatal(err)
	}
	var second error
	created := false
	c.db.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method == "List" && created { // node-2 checks whether its record exceeds the quota
			c.db.SetFaults(nil)
			second = c.claim(2, "default/c")
		}
		created = created || r.Method == "Create"
		return datastoretest.None
	})
	if err := c.claim(1, "default/b"); err != nil {
		t.Errorf("the older claim lost: %v", err)
	}
	wantError(t, second, ipam.CodeTryAgainLater, "the quota of the pool is 2; add a range to the pool, or raise its quota")
	wantError(t, c.claim(2, "default/c", "10.5.0.9"), ipam.CodeTryAgainLater, "nodes hold 2, and 0 are reserved")
	if n := len(c.records()); n != 2 {
		t.Errorf("%d records are left", n)
	}
}

// TestClaimCanceled: a claim that is canceled before it has checked the quota leaves no record, and one that waits for another ends.
func TestClaimCanceled(t *testing.T) {
	c := newCluster(t, 1, "quota: {total: 2}", "10.5.0.0/24")
	ctx, cancel := context.WithCancel(t.Context())
	created := false
	c.db.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method == "List" && created {
			cancel()
			return datastoretest.Unavailable
		}
		created = created || r.Method == "Create"
		return datastoretest.None
	})
	n := c.nodes[0]
	wantError(t, n.Claim(ctx, Request{Pool: uid}), ipam.CodeTryAgainLater, datastore.ErrUnavailable.Error())
	c.db.SetFaults(nil)
	if n := len(c.records()); n != 0 {
		t.Errorf("%d records are left", n)
	}
	n.mu <- struct{}{}
	wantError(t, n.Claim(ctx, Request{Pool: uid, Addresses: addrs("10.5.0.9")}), ipam.CodeTryAgainLater, "in progress")
}

func TestSpares(t *testing.T) {
	now := time.Now()
	for _, c := range []struct {
		name   string
		pool   Pool
		recent int
		used   time.Time
		want   int
	}{
		{name: "not used here", pool: Pool{ClusterFree: 1000, Nodes: 1}, want: 0},
		{name: "no longer used", pool: Pool{ClusterFree: 1000, Nodes: 1}, used: now.Add(-time.Hour), want: 0},
		{name: "large pool", pool: Pool{ClusterFree: 1e6, Nodes: 100}, used: now, want: 1},
		{name: "a few were used lately", pool: Pool{ClusterFree: 254}, recent: 4, used: now, want: 1},
		{name: "more were", pool: Pool{ClusterFree: 240, Nodes: 10}, recent: 7, used: now, want: 4},
		{name: "a share of the free ones", pool: Pool{ClusterFree: 240, Nodes: 10}, recent: ipam.MaxRecent, used: now, want: 12},
		{name: "most", pool: Pool{ClusterFree: 1e6, Nodes: 100}, recent: ipam.MaxRecent, used: now, want: ipam.MaxSpares},
		{name: "almost full", pool: Pool{ClusterFree: 19, Nodes: 10}, recent: 7, used: now, want: 0},
		{name: "routed", pool: Pool{Pool: ipam.Pool{Routed: true}, ClusterFree: 1e6, Nodes: 1}, recent: 50, used: now, want: 1},
		{name: "routed, not used here", pool: Pool{Pool: ipam.Pool{Routed: true}, ClusterFree: 64, Nodes: 1}, want: 1},
		{name: "routed, not used here, no free block", pool: Pool{Pool: ipam.Pool{Routed: true}, Nodes: 1}, want: 0},
	} {
		if got := c.pool.WantedSpares(now, ipam.Usage{Recent: c.recent, LastUsed: c.used}); got != c.want {
			t.Errorf("%s: %d spares, want %d", c.name, got, c.want)
		}
	}
}

// TestCooldown: a node keeps a spare address while another one is in cooldown.
func TestCooldown(t *testing.T) {
	c := newCluster(t, 1, "", "10.5.0.0/28")
	n := c.nodes[0]
	first, err := n.add(1, "default/a")
	if err != nil {
		t.Fatal(err)
	}
	c.sync()
	c.now = c.now.Add(minClaimTime)
	n.ledger.release(1)
	c.sync()
	if second, err := n.add(2, "default/b"); err != nil || slices.Equal(first, second) {
		t.Errorf("%v, then %v: %v", first, second, err)
	}
}

// TestIdleBlocks: a node of a routed pool has a free address for the next ADD and at most
// one idle block, which it keeps.
func TestIdleBlocks(t *testing.T) {
	c := newCluster(t, 1, "mode: Routed, blockSize: {ipv4: 29}", "10.5.0.0/24")
	n := c.nodes[0]
	blocks := func(after time.Duration, want int) {
		t.Helper()
		c.now = c.now.Add(after)
		c.sync()
		if got := len(n.ledger.blocks); got != want {
			t.Errorf("%d blocks, want %d", got, want)
		}
	}
	for i := range 10 { // five addresses in each block
		if _, err := n.add(i+1, ""); err != nil {
			t.Fatal(err)
		}
	}
	blocks(0, 3)
	for i := range 9 {
		n.ledger.release(i + 2)
	}
	blocks(time.Minute, 3)
	blocks(maxIdleTime, 1)
	n.ledger.release(1)
	blocks(time.Minute, 1)
	blocks(maxIdleTime, 1)
	if want := []EventType{Claimed, Claimed, Claimed, Released, Released}; !slices.Equal(n.events, want) {
		t.Errorf("events %v", n.events)
	}
}

// TestLastBlock: nodes without containers have a block of a routed pool. If a container of another node needs one, one of them releases its
// block, also if the ADD is tried again meanwhile.
func TestLastBlock(t *testing.T) {
	c := newCluster(t, 3, "mode: Routed, blockSize: {ipv4: 30}", "10.5.0.0/28")
	c.sync()
	busy, idle := c.nodes[0], c.nodes[1:]
	count := func() int { return len(idle[0].ledger.blocks) + len(idle[1].ledger.blocks) }
	if len(busy.ledger.blocks) != 1 || count() != 2 {
		t.Fatalf("%d blocks, and %d on the other nodes; want one each", len(busy.ledger.blocks), count())
	}
	for _, n := range idle {
		if _, err := n.add(100, ""); err != nil {
			t.Fatal(err)
		}
		n.ledger.release(100)
	}
	c.sync()
	var err error
	for i := 0; i < 10 && err == nil; i++ {
		_, err = busy.add(i+1, "")
	}
	for range 2 {
		if retry := (*RetryError)(nil); !errors.As(err, &retry) || count() != 2 {
			t.Fatalf("%d blocks, %v; want one that is to be released", count(), err)
		}
		_, err = busy.add(10, "")
	}
	c.pool.ClusterFree = 1 // the status is late
	for _, n := range c.nodes {
		if _, err := n.Sync(t.Context(), uid); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := busy.add(10, ""); err != nil || count() != 1 {
		t.Errorf("%d blocks are left on the nodes without containers, want 1: %v", count(), err)
	}
}

// TestBlockForEachNode: if a routed pool has as many blocks as there are nodes, each finds its block at once.
func TestBlockForEachNode(t *testing.T) {
	c := newCluster(t, 64, "mode: Routed, blockSize: {ipv4: 30}", "10.5.0.0/24")
	c.sync()
	for _, n := range c.nodes {
		if got := len(n.ledger.blocks); got != 1 {
			t.Errorf("%s has %d blocks", n.Node, got)
		}
	}
}

// TestSharedQuota: if a quota is used up by blocks of another range set, their nodes release them for an ADD.
func TestSharedQuota(t *testing.T) {
	c := newCluster(t, 2, "mode: Routed, quota: {total: 8}, blockSize: {ipv4: 30, ipv6: 126}", "10.5.0.0/24", "fd00:5::/64")
	busy, idle := c.nodes[0], c.nodes[1]
	for i, cidr := range []string{"10.5.0.0/30", "10.5.0.4/30"} {
		b, err := c.nodes[i].Datastore.CreateBlock(t.Context(), datastore.BlockSpec{Pool: uid, PoolName: "lan", CIDR: netip.MustParsePrefix(cidr), Node: c.nodes[i].Node})
		if err == nil {
			err = c.nodes[i].Ledger.AddBlock(t.Context(), uid, b.CIDR, b.Revision, "")
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	if _, err := busy.add(1, ""); err == nil {
		t.Fatal("the quota is exceeded")
	}
	c.pool.ClusterFree = 0
	if _, err := idle.Sync(t.Context(), uid); err != nil {
		t.Fatal(err)
	}
	if got, err := busy.add(1, ""); err != nil || len(got) != 2 {
		t.Errorf("%v, %v; want an address of each range set", got, err)
	}
}

// TestReboot: after a boot, restarted containers get their previous addresses, even if
// the pool is full.
func TestReboot(t *testing.T) {
	c := newCluster(t, 2, "", "10.5.0.0/28")
	n, had := c.nodes[0], make(map[string][]netip.Addr)
	for i, owner := range []string{"default/a", "4c1d2e", "default/c"} {
		had[owner], _ = n.add(i+1, owner)
	}
	c.sync()
	c.boot(n)
	for range 5 {
		c.sync()
		c.now = c.now.Add(time.Minute)
	}
	for _, owner := range []string{"default/c", "default/a", "4c1d2e"} {
		if a, err := n.add(10, owner); err != nil || !slices.Equal(a, had[owner]) {
			t.Errorf("%s had %v, but has %v: %v", owner, had[owner], a, err)
		}
	}
}

// TestLongAdoption: a node that adopts many blocks after a boot does so in several syncs, between which containers can claim theirs.
func TestLongAdoption(t *testing.T) {
	c := newCluster(t, 1, "", "10.5.0.0/24")
	n := c.nodes[0]
	var own netip.Addr // of default/a
	for i, owner := range []string{"", "", "default/a", "default/b", "default/c", "default/d"} {
		addrs, err := n.add(i+1, owner)
		if err != nil {
			t.Fatal(err)
		}
		if owner == "default/a" {
			own = addrs[0]
		}
	}
	c.boot(n)
	c.db.SetFaults(func(datastoretest.Request) datastoretest.Fault {
		c.now = c.now.Add(maxAdoption / 2)
		return datastoretest.None
	})
	for i, want := range []int{2, 5, 6} {
		if i == 1 { // the blocks of c and d were adopted, and no spare that a could get
			err := c.claim(0, "default/a")
			if _, claimed := n.ledger.blocks[netip.PrefixFrom(own, 32)]; !claimed || err != nil || len(n.ledger.blocks) != 3 {
				t.Errorf("the address of default/a was claimed: %t, %v; blocks %v", claimed, err, n.ledger.blocks)
			}
		}
		if wait, err := n.Sync(t.Context(), uid); len(n.ledger.blocks) != want || (wait == 0) != (want < 6) || err != nil {
			t.Errorf("%d blocks, want %d; the next sync is in %v: %v", len(n.ledger.blocks), want, wait, err)
		}
	}
}

// TestConflict: the agent reports a container that uses another node's address.
func TestConflict(t *testing.T) {
	c := newCluster(t, 2, "", "10.5.0.0/28")
	a, err := c.nodes[0].add(1, "default/a")
	if err != nil {
		t.Fatal(err)
	}
	c.nodes[1].ledger.addrs[a[0]] = use{owner: "default/b", container: 2}
	c.sync()
	if !slices.Equal(c.nodes[1].events, []EventType{Conflict, Claimed}) { // and its spare
		t.Errorf("events %v", c.nodes[1].events)
	}
}

// TestPoolCreatedAgain: a pool has the names of the records of an earlier pool of its name. The node whose container has
// the address takes the record over, no other node gets it, and the end of the earlier pool does not delete it.
func TestPoolCreatedAgain(t *testing.T) {
	const earlier = "earlier-uid"
	c := newCluster(t, 2, "", "10.5.0.0/30") // one address
	cidr, holder := netip.MustParsePrefix("10.5.0.2/32"), c.nodes[0]
	if _, err := holder.Datastore.CreateBlock(t.Context(), datastore.BlockSpec{Pool: earlier, PoolName: "lan", CIDR: cidr, Node: holder.Node, InUse: true}); err != nil {
		t.Fatal(err)
	}
	holder.ledger.addrs[cidr.Addr()] = use{owner: "default/a", container: 1}
	if got, err := c.nodes[1].add(2, "default/b"); err == nil {
		t.Errorf("another node gets %v", got)
	}
	c.sync()
	taken := c.records()
	if len(taken) != 1 || taken[0].Pool != uid || taken[0].Node != holder.Node || !taken[0].InUse {
		t.Fatalf("after a sync: %+v", taken)
	}

	// The ledger still has the block in the earlier pool, where it is unused.
	c.boot(holder)
	holder.ledger.blocks[cidr] = ipam.BlockOnNode{CIDR: cidr, Claimed: true, Releasing: true, Revision: 1}
	if _, err := holder.Sync(t.Context(), earlier); err != nil || len(holder.ledger.blocks) != 0 || !slices.Equal(c.records(), taken) {
		t.Errorf("after the end of the earlier pool: %v, %+v, %+v", err, holder.ledger.blocks, c.records())
	}
}

// ownBlocks permits what Kubernetes permits an agent: of the block of another node, it may only request the release.
type ownBlocks struct {
	Datastore
	node datastore.NodeID
}

func (d ownBlocks) UpdateBlock(ctx context.Context, b datastore.Block) (datastore.Block, error) {
	old, err := d.Block(ctx, b.PoolName, b.CIDR)
	if err == nil && old.Node != "" && old.Node != d.node && b.Node != old.Node {
		return datastore.Block{}, datastore.ErrForbidden
	}
	return d.Datastore.UpdateBlock(ctx, b)
}

// TestForbidden: a recovery succeeds although this node may not take a block that another node has. It gets the block if it is unused there.
func TestForbidden(t *testing.T) {
	c := newCluster(t, 2, "", "10.5.0.0/30") // one address
	if err := c.claim(0, ""); err != nil {
		t.Fatal(err)
	}
	n, a := c.nodes[1], netip.MustParseAddr("10.5.0.2")
	n.Datastore = ownBlocks{n.Datastore, n.Node}
	n.ledger.addrs[a] = use{owner: "default/b", container: 2}
	if err := n.Recover(t.Context()); err != nil || !slices.Equal(n.events, []EventType{Conflict}) {
		t.Fatalf("events %v: %v", n.events, err)
	}
	c.sync()
	c.sync()
	if r := c.records(); len(r) != 1 || r[0].Node != n.Node {
		t.Errorf("blocks %+v", r)
	}
}

// TestDeletedPool: the unused blocks of a deleted pool are released, also after a boot.
func TestDeletedPool(t *testing.T) {
	c := newCluster(t, 2, "", "10.5.0.0/24")
	for i, n := range c.nodes {
		if _, err := n.add(i+1, "default/a"); err != nil {
			t.Fatal(err)
		}
	}
	c.sync()
	spares := len(c.records()) - 2
	if spares <= 0 {
		t.Fatalf("%d spares", spares)
	}
	c.pool.RangeSets = nil
	c.boot(c.nodes[1])
	c.sync()
	if n := len(c.records()); n != 1 {
		t.Errorf("%d blocks, want only the container's", n)
	}
	c.nodes[0].ledger.release(1)
	c.sync()
	if n := len(c.records()); n != 0 {
		t.Errorf("%d blocks are left", n)
	}
}

// savedBlocks is a BlockStore in memory.
type savedBlocks struct{ all []netip.Prefix }

func (s *savedBlocks) SetBlocks(_ string, blocks []netip.Prefix) bool { s.all = blocks; return true }

// TestOldList: Sync has no errors if the cache is behind, and releases no block that the node would use after a boot without the datastore.
func TestOldList(t *testing.T) {
	c := newCluster(t, 1, "", "10.5.0.0/24")
	n, saved := c.nodes[0], new(savedBlocks)
	var cached []datastore.Block
	n.Cached, n.Store = func() ([]datastore.Block, bool) { return cached, true }, saved
	if _, err := n.add(1, "default/a"); err != nil {
		t.Fatal(err)
	}
	requests := c.recordRequests()
	c.sync()
	cached = c.records()[:1]
	*requests = nil
	if c.sync(); len(*requests) > 0 {
		t.Errorf("a Sync does not wait for the cache: %q", *requests)
	}
	c.now = c.now.Add(maxCacheLag)
	if c.sync(); !slices.Equal(*requests, []string{"List"}) {
		t.Errorf("requests after maxCacheLag: %q", *requests)
	}
	cached = c.records()
	n.ledger.release(1)
	c.sync()
	cached = c.records()
	cidr := cached[0].CIDR
	if _, err := n.requestRelease(t.Context(), cached[0]); err != nil { // as another node does
		t.Fatal(err)
	}
	exists := func() bool {
		return slices.ContainsFunc(c.records(), func(b datastore.Block) bool { return b.CIDR == cidr })
	}
	if c.sync(); !exists() || !slices.Contains(saved.all, cidr) {
		t.Errorf("before the cache has the request: exists %v, and saved are %v", exists(), saved.all)
	}
	cached = c.records()
	if c.sync(); exists() || slices.Contains(saved.all, cidr) {
		t.Errorf("after the cache has the request: exists %v, and saved are %v", exists(), saved.all)
	}
	c.sync() // the cache still has the deleted block
}

// fullDisk is a BlockStore that cannot be written.
type fullDisk struct{}

func (fullDisk) SetBlocks(string, []netip.Prefix) bool { return false }

// TestFullDisk: a node that cannot save its blocks claims more, but releases none.
func TestFullDisk(t *testing.T) {
	c := newCluster(t, 1, "", "10.5.0.0/24")
	n := c.nodes[0]
	n.Store = fullDisk{}
	if _, err := n.add(1, "default/a"); err != nil {
		t.Fatal(err)
	}
	c.sync()
	claimed := len(c.records())
	if claimed < 2 {
		t.Error("no spare address was claimed")
	}
	n.ledger.release(1)
	c.pool.RangeSets = nil // deleted
	c.sync()
	if n := len(c.records()); n != claimed {
		t.Errorf("%d of %d blocks are left", n, claimed)
	}
	n.Store = nil
	c.sync()
	if n := len(c.records()); n != 0 {
		t.Errorf("%d blocks are left", n)
	}
}
