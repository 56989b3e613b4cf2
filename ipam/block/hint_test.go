package block

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// useHints gives the nodes the hints of one Index, which reads the records before a question unless behind says otherwise.
func (c *cluster) useHints(behind func() bool) {
	var index Index
	known := make(map[netip.Prefix]datastore.Block)
	for _, n := range c.nodes {
		n.Hints = func(ctx context.Context, q Question) (Hint, error) {
			all, err := datastore.Client{Backend: c.db.Client("controller")}.Blocks(ctx, datastore.Selector{})
			if err == nil && (behind == nil || !behind()) {
				before := known
				known = make(map[netip.Prefix]datastore.Block)
				for _, r := range all {
					index.Update(before[r.CIDR], r)
					delete(before, r.CIDR)
					known[r.CIDR] = r
				}
				for _, r := range before {
					index.Update(r, datastore.Block{})
				}
			}
			return index.Hint(c.now, n.Node, c.pool, q)
		}
	}
}

// recordRequests returns the methods of the requests of nodes from now on.
func (c *cluster) recordRequests() *[]string {
	var methods []string
	c.db.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Client != "controller" && r.Client != "test" {
			methods = append(methods, r.Method)
		}
		return datastoretest.None
	})
	return &methods
}

// TestHintsOfFullPool: with hints, a node learns without a list whom to ask, and the figures of the error.
func TestHintsOfFullPool(t *testing.T) {
	for name, pool := range map[string][2]string{"ranges": {"", "10.5.0.0/29"}, "quota": {"quota: {total: 5}", "10.5.0.0/24"}} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 2, pool[0], pool[1])
			c.useHints(nil)
			for i := range 5 {
				if _, err := c.nodes[0].add(i+1, ""); err != nil {
					t.Fatal(err)
				}
			}
			c.sync()
			requests := c.recordRequests()
			err := c.claim(1, "default/web")
			wantError(t, err, ipam.CodeTryAgainLater, "nodes hold 5, and 0 are reserved for their last owners; node node-1 holds the most, 5")
			if errors.As(err, new(*RetryError)) || len(*requests) > 0 {
				t.Errorf("requests %q, and the claim is tried again: %v", *requests, err)
			}
			c.nodes[0].ledger.release(1)
			c.sync()
			for _, want := range [][]string{{"Get", "Update"}, {"Get"}} { // it asks, and then waits
				*requests = nil
				if err := c.claim(1, "default/web"); !errors.As(err, new(*RetryError)) || !slices.Equal(*requests, want) {
					t.Errorf("requests %q, want %q: %v", *requests, want, err)
				}
			}
			c.sync()
			*requests = nil
			if err := c.claim(1, "default/web"); err != nil || !slices.Equal(*requests, []string{"Create"}) {
				t.Errorf("after the release, requests %q: %v", *requests, err)
			}
		})
	}
}

// TestHintsWithinQuota: an Index that has not seen the records yet counts its own hints, also those for requested addresses.
func TestHintsWithinQuota(t *testing.T) {
	c := newCluster(t, 4, "quota: {total: 2}", "10.5.0.0/24")
	behind := true
	c.useHints(func() bool { return behind })
	c.sync()
	requests := c.recordRequests()
	if err := errors.Join(c.claim(0, "default/a", "10.5.0.9"), c.claim(1, "default/b")); err != nil {
		t.Fatal(err)
	}
	wantError(t, c.claim(2, "default/c"), ipam.CodeTryAgainLater, "are being claimed")
	behind = false
	wantError(t, c.claim(3, "default/d"), ipam.CodeTryAgainLater, "the quota of the pool is 2")
	if n := len(c.records()); n != 2 || slices.Contains(*requests, "List") {
		t.Errorf("%d records, after the requests %q", n, *requests)
	}
}

// TestHostileHints: whatever a hint names, the node gets an address of its ranges that no other node has.
func TestHostileHints(t *testing.T) {
	for _, hinted := range append(addrs("10.5.0.2", "10.5.0.1", "10.5.0.0", "10.6.0.3", "fd00::1", "::ffff:10.5.0.3"), netip.Addr{}) {
		c := newCluster(t, 2, "", "10.5.0.0/29")
		if err := c.claim(0, "default/db", "10.5.0.2"); err != nil {
			t.Fatal(err)
		}
		c.nodes[0].ledger.allocate(1, "default/db")
		c.sync()
		n := c.nodes[1]
		n.Hints = func(context.Context, Question) (Hint, error) {
			return Hint{Shortage: &Shortage{Candidates: []netip.Addr{hinted}}}, nil
		}
		if a, err := n.add(2, "default/web"); err == nil {
			t.Errorf("the candidate %s gives %s", hinted, a)
		}
		if !hinted.IsValid() {
			continue
		}
		n.Hints = func(context.Context, Question) (Hint, error) { return Hint{Free: hinted}, nil }
		if a, err := n.add(2, "default/web"); err != nil || a[0] == netip.MustParseAddr("10.5.0.2") || len(n.ledger.blocks) != 1 {
			t.Errorf("the hint %s gives %s, and the blocks %v: %v", hinted, a, n.ledger.blocks, err)
		}
	}
}

// fill gives an Index the first n blocks of each range set.
func fill(x *Index, p Pool, n int) {
	for _, set := range p.RangeSets {
		for i, a := 0, set[0].First.Next(); i < n; i, a = i+1, a.Next() {
			x.Update(datastore.Block{}, datastore.Block{BlockSpec: datastore.BlockSpec{PoolName: p.Name, CIDR: p.BlockOf(a), Node: datastore.NodeID(fmt.Sprint("n", i%100)), InUse: true}})
		}
	}
}

// TestIndexOfLargePool: two replicas rarely give the same hint, although the taken blocks are one run. One replica gives each
// free block once, walks the pool once for that, and forgets hints that nobody has used.
func TestIndexOfLargePool(t *testing.T) {
	c := newCluster(t, 0, "", "10.4.0.0/15", "fd00::/64")
	const free = 1000
	taken := int(c.pool.RangeSets[0].Size()) - free
	var replicas [2]Index
	hint := func(x *Index, set, node int) netip.Addr {
		h, err := x.Hint(c.now, datastore.NodeID(fmt.Sprint("n", node)), c.pool, Question{Pool: "lan", Ranges: []netip.Addr{c.pool.RangeSets[set][0].First}})
		if err != nil || h.Shortage != nil {
			t.Fatalf("%+v, %v", h, err)
		}
		return h.Free
	}
	for i := range replicas {
		fill(&replicas[i], Pool{Pool: ipam.Pool{Name: "lan", RangeSets: c.pool.RangeSets[:1]}}, taken)
	}
	given, same := make(map[netip.Addr]bool), 0
	var first *survey
	for i := range free {
		a := hint(&replicas[0], 0, i)
		if !a.IsValid() || given[a] || replicas[0].pools["lan"].nodes[c.pool.BlockOf(a)] != "" {
			t.Fatalf("hint %d is %s", i, a)
		}
		if given[a] = true; i < 100 && a == hint(&replicas[1], 0, i) {
			same++
		}
		for _, s := range replicas[0].pools["lan"].surveys {
			if first = cmp.Or(first, s); s != first {
				t.Fatalf("hint %d takes another survey", i)
			}
		}
	}
	if same > 10 {
		t.Errorf("the replicas agree on %d of 100 hints", same)
	}
	if a := hint(&replicas[0], 0, 0); a.IsValid() {
		t.Errorf("%s is given twice", a)
	}
	if a := hint(&replicas[0], 1, 0); !a.Is6() {
		t.Errorf("the hint for IPv6 is %s", a)
	}
	c.now = c.now.Add(promiseTime)
	if a := hint(&replicas[0], 0, 0); !given[a] || len(replicas[0].promises) != 1 {
		t.Errorf("later, the hint is %s, and %d are remembered", a, len(replicas[0].promises))
	}
	for range 2 * maxPromises {
		hint(&replicas[0], 1, 0)
	}
	if n := len(replicas[0].promises); n != maxPromises {
		t.Errorf("one node makes the controller remember %d hints", n)
	}
}

// TestSpareHints: a node gets no more spares than its share of what has no record, whatever the status of the pool says.
func TestSpareHints(t *testing.T) {
	c := newCluster(t, 0, "", "10.5.0.0/23")
	var x Index
	fill(&x, c.pool, int(c.pool.RangeSets[0].Size())-250) // on 100 nodes
	for spare, want := range []bool{true, true, true, false} {
		h, err := x.Hint(c.now, "n1", c.pool, Question{Pool: "lan", Ranges: addrs("10.5.0.1"), Spare: spare})
		if err != nil || h.Free.IsValid() != want {
			t.Errorf("spare %d: %+v, %v", spare, h, err)
		}
	}
}

// TestAddDoesNotWait: an ADD gets its address while a Sync waits for a write, for a spare or for InUse. That Sync, and one that
// begins in the middle of a claim, leave the block of the claim alone.
func TestAddDoesNotWait(t *testing.T) {
	for _, slow := range []string{"Create", "Update"} {
		c := newCluster(t, 1, "", "10.5.0.0/24")
		c.sync()
		n := c.nodes[0]
		if _, err := n.add(1, "default/a"); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		claimErr := errors.New("the Sync has not written")
		c.db.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
			if r.Method == slow {
				c.db.SetFaults(nil)
				claimErr = n.Claim(ctx, Request{Pool: uid, Owner: "default/b"})
			}
			return datastoretest.None
		})
		if c.sync(); claimErr != nil || n.ledger.allocate(2, "default/b") == nil {
			t.Errorf("during %s: %v", slow, claimErr)
		}

		var once sync.Once
		n.Notify = func(_ EventType, b datastore.BlockSpec) { // between the record and the ledger
			once.Do(func() {
				r, _ := n.read(ctx, c.pool, b.CIDR)
				if _, err := n.requestRelease(ctx, r); err != nil {
					t.Error(err)
				}
				c.sync()
				if r, _ := n.read(ctx, c.pool, b.CIDR); r.Node != n.Node {
					t.Errorf("a Sync has released %s in the middle of its claim", b.CIDR)
				}
			})
		}
		for i := range 2 {
			if _, err := n.add(3+i, fmt.Sprint("default/c", i)); err != nil {
				t.Error(err)
			}
		}
	}
}

// TestBrokenPromises: a node that asks all the time and claims nothing keeps neither addresses nor quota from the others.
func TestBrokenPromises(t *testing.T) {
	c := newCluster(t, 0, "quota: {total: 100, perNamespace: 10}", "10.5.0.0/24")
	for name, hostile := range map[string]Question{"free": {}, "requested": {Requested: netip.MustParseAddr("192.0.2.0")}} {
		var x Index
		honest, refused := Question{Pool: "lan", Ranges: addrs("10.5.0.1")}, 0
		hostile.Pool, hostile.Ranges = honest.Pool, honest.Ranges
		for second := range 60 {
			now := c.now.Add(time.Duration(second) * time.Second)
			for i := range 200 {
				hostile.Requested = hostile.Requested.Next()
				if _, err := x.Hint(now, "captured", c.pool, hostile); err != nil {
					t.Fatal(err)
				}
				x.UsedElsewhere(now, "captured", c.pool.Pool, ipam.Applicant{Owner: fmt.Sprint("victim/", i)})
			}
			node := datastore.NodeID(fmt.Sprint("n", second))
			h, err := x.Hint(now, node, c.pool, honest)
			if err != nil || !h.Free.IsValid() || x.UsedElsewhere(now, node, c.pool.Pool, ipam.Applicant{Owner: "victim/web"}) > 0 {
				refused++
			}
		}
		if refused > int(promiseTime/time.Second) {
			t.Errorf("%s: other nodes are refused in %d of 60 seconds", name, refused)
		}
	}
}

// TestReservationsInQuota: the quota of a namespace counts the reservations of owners that do not run, and those that are being
// made on the same node. It refuses no owner its own.
func TestReservationsInQuota(t *testing.T) {
	c := newCluster(t, 0, "quota: {perNamespace: 6}", "10.5.0.0/24")
	var x Index
	var records []datastore.Block
	add := func(owner string, kind ipam.OwnerKind, node datastore.NodeID, inUse bool) {
		b := datastore.Block{BlockSpec: datastore.BlockSpec{PoolName: "lan", Node: node, InUse: inUse, Owner: owner,
			CIDR: netip.MustParsePrefix(fmt.Sprintf("10.5.0.%d/32", len(records)+2))}}
		if kind != "" {
			b.Reservation = ipam.Reservation{Kind: kind, Interface: "net1"}
		}
		records = append(records, b)
		x.Update(datastore.Block{}, b)
	}
	want := func(owner, name string, want int) {
		t.Helper()
		if n := x.UsedElsewhere(c.now, "n1", c.pool.Pool, ipam.Applicant{Owner: owner, Interface: name}); n != want {
			t.Errorf("%s of %s: %d addresses count, want %d", name, owner, n, want)
		}
	}
	add("shop/db-0", ipam.OwnerStatefulSet, "", false)
	add("shop/vm/stopped", ipam.OwnerVirtualMachine, "", false)
	add("shop/vm/here", ipam.OwnerVirtualMachine, "n1", true)
	add("shop/here", "", "n1", true) // the ledger counts it
	add("shop/ended", "", "n2", false)
	add("other/vm/stopped", ipam.OwnerVirtualMachine, "", false)
	if n := UsedElsewhere(records, "n1", "lan", ipam.Applicant{Owner: "shop/web"}); n != 3 {
		t.Errorf("without a controller, %d addresses count", n)
	}
	want("shop/vm/a", "net1", 3)
	want("shop/vm/b", "net1", 4)
	want("shop/vm/c", "net1", 5)
	add("shop/vm/a", ipam.OwnerVirtualMachine, "n1", false)
	want("shop/vm/c", "net1", 5)
	want("shop/vm/stopped", "net1", ipam.AlreadyReserved)
	want("shop/vm/stopped", "net2", 5)
	want("shop/db-0", "", 5)
}
