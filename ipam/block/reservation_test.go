package block

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

const db = "default/db-0"

func (c *cluster) leader() *Leader {
	l := NewLeader(datastore.Client{Backend: c.db.Client("leader")}, func() map[string]ipam.Pool { return map[string]ipam.Pool{uid: c.pool.Pool} })
	l.Now = func() time.Time { return c.now }
	return l
}

// endReservations does what the controller does, if these owners exist.
func (c *cluster) endReservations(exists func(owner string) bool) {
	c.Helper()
	l := c.leader()
	l.OwnerExists = func(_ context.Context, r datastore.Block) (bool, error) { return exists(r.Owner), nil }
	if _, err := l.EndReservations(c.Context(), pointers(c.records()), 100); err != nil {
		c.Error(err)
	}
}

// reserved returns the records that have a reservation.
func (c *cluster) reserved() []datastore.Block {
	return slices.DeleteFunc(c.records(), func(r datastore.Block) bool { return r.Reservation.IsZero() })
}

// mustAdd is add of the pod db, which has to get want, unless that is nil.
func (c *cluster) mustAdd(node, container int, want []netip.Addr) []netip.Addr {
	c.Helper()
	got, err := c.nodes[node].add(container, db)
	if err != nil || want != nil && !slices.Equal(got, want) {
		c.Fatalf("%v, %v; want %v", got, err, want)
	}
	return got
}

// TestReservation: a pod moves to another node while others want its address. They get it only when the owner is gone.
func TestReservation(t *testing.T) {
	c := newCluster(t, 2, "sticky: true", "10.5.0.0/30") // one address
	first := c.mustAdd(0, 1, nil)
	wantError(t, c.nodes[1].Claim(t.Context(), reserving(db, "eth0")), ipam.CodeTryAgainLater, "still assigned to node node-1")
	c.nodes[0].ledger.release(1)
	c.sync()
	c.mustAdd(1, 2, first)
	c.sync()
	c.nodes[1].ledger.release(2)
	c.sync()
	c.now = c.now.Add(1000 * time.Hour)
	c.endReservations(func(string) bool { return true })
	wantError(t, c.claim(0, "default/web"), ipam.CodeTryAgainLater, "1 are reserved")
	wantError(t, c.claim(0, "default/web", "10.5.0.2"), ipam.CodeAddressInUse, "reserved for default/db-0; to free it: underlayctl address release 10.5.0.2")
	c.endReservations(func(string) bool { return false })
	if err := c.claim(0, "default/web"); err != nil {
		t.Errorf("after the owner is gone: %v", err)
	}
}

// TestRestoredReservation: a reservation that is restored before its owner waits for it, but not for ever.
func TestRestoredReservation(t *testing.T) {
	c := newCluster(t, 1, "sticky: true", "10.5.0.0/30")
	c.mustAdd(0, 1, nil)
	c.sync()
	c.nodes[0].ledger.release(1)
	c.sync()
	backup := c.reserved()[0]
	l := c.leader()
	l.OwnerExists = func(context.Context, datastore.Block) (bool, error) { return false, nil }
	want := func(when string, n int, next time.Time) {
		t.Helper()
		if at, err := l.EndReservations(t.Context(), pointers(c.records()), 100); err != nil || len(c.reserved()) != n || !at.Equal(next) {
			t.Fatalf("%s: %+v, again at %s, %v", when, c.reserved(), at, err)
		}
	}
	want("the owner is deleted", 0, time.Time{})
	if _, err := l.Datastore.CreateBlock(t.Context(), backup.BlockSpec); err != nil {
		t.Fatal(err)
	}
	want("restored", 1, c.now.Add(restoreTimeout))
	c.now = c.now.Add(restoreTimeout + time.Second)
	want("the owner has not come", 0, time.Time{})
}

// TestReservationRequests: from its first ADD to its DEL, an owner costs one list, of its own blocks, in a pool with two range
// sets. While it waits for another node, it lists nothing.
func TestReservationRequests(t *testing.T) {
	c := newCluster(t, 2, "sticky: true", "10.0.0.0/8", "fd00::/64")
	for _, n := range c.nodes {
		n.Cached = func() ([]datastore.Block, bool) {
			return slices.DeleteFunc(c.records(), func(r datastore.Block) bool { return r.Node != n.Node }), true
		}
	}
	c.sync()
	var lists []datastore.Selector
	c.db.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method == "List" && r.Client != "test" {
			lists = append(lists, r.Selector)
		}
		return datastoretest.None
	})
	oneList := func(when string) {
		t.Helper()
		if !slices.Equal(lists, []datastore.Selector{{Pool: uid, Owner: db}}) {
			t.Errorf("%s: lists %+v", when, lists)
		}
		lists = nil
	}
	first := c.mustAdd(0, 1, nil)
	c.sync()
	c.nodes[0].ledger.release(1)
	c.sync()
	oneList("a new owner")
	c.mustAdd(1, 2, first)
	c.sync()
	oneList("on another node")
	req := reserving(db, "eth0")
	for range 5 {
		var remote *RemoteAddressError
		if err := c.nodes[0].Claim(t.Context(), req); !errors.As(err, &remote) {
			t.Fatal(err)
		}
		req.Awaits = remote.Addr
	}
	oneList("while it waits")
}

// TestPowerCut: the node is switched off right after the ADD, before any Sync. The owner waits for its block, and gets it with
// the MAC when the node is known to be off.
func TestPowerCut(t *testing.T) {
	c := newCluster(t, 2, "sticky: true", "10.5.0.0/28", "fd00::/124")
	for i := range c.nodes { // both have spares
		if err := c.claim(i, ""); err != nil {
			t.Fatal(err)
		}
	}
	first := c.mustAdd(0, 1, nil)
	mac, _ := reserving(db, "eth0").MAC(first[0])
	_, err := c.nodes[1].add(2, db)
	wantError(t, err, ipam.CodeTryAgainLater, "still assigned to node node-1; stop its container there")
	if _, err := c.leader().RemoveNode(t.Context(), "node-1", true); err != nil {
		t.Fatal(err)
	}
	for _, a := range c.mustAdd(1, 2, first) {
		if got := c.nodes[1].ledger.addrs[a].reservation.MAC; got != mac {
			t.Errorf("%s has the MAC %q, want %s", a, got, mac)
		}
	}
}

// TestTwoInterfaces: the interfaces of a pod do not swap their addresses, in whatever order they are added.
func TestTwoInterfaces(t *testing.T) {
	c := newCluster(t, 2, "sticky: true", "10.5.0.0/28")
	had := make(map[string][]netip.Addr)
	for i, order := range [][]string{{"net1", "net2"}, {"net2", "net1"}, {"net1", "net2"}} {
		n := c.nodes[i%2]
		for _, name := range order {
			got, err := n.addFor(1, reserving(db, name))
			if err != nil || i > 0 && !slices.Equal(got, had[name]) {
				t.Fatalf("%s has %v, and had %v: %v", name, got, had[name], err)
			}
			had[name] = got
		}
		c.sync()
		n.ledger.release(1)
		c.sync()
	}
}

// TestSecondReservation: the write of an ADD that was killed arrives after the owner has got an address on another node. The owner
// keeps that one, and the other becomes free.
func TestSecondReservation(t *testing.T) {
	c := newCluster(t, 2, "sticky: true", "10.5.0.0/28")
	var used []netip.Addr
	c.db.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method != "Update" {
			return datastoretest.None
		}
		c.db.SetFaults(nil)
		used = c.mustAdd(1, 1, nil)
		c.nodes[1].ledger.release(1)
		if _, err := c.nodes[1].Sync(t.Context(), uid); err != nil {
			t.Error(err)
		}
		return datastoretest.Unanswered
	})
	if _, err := c.nodes[0].add(1, db); err == nil || len(c.reserved()) != 2 {
		t.Fatalf("%v, %+v; want a lost response and two reservations", err, c.reserved())
	}
	c.now = c.now.Add(time.Minute)
	c.sync()
	c.endReservations(func(string) bool { return true })
	if r := c.reserved(); len(r) != 1 {
		t.Errorf("reserved are %+v", r)
	}
	c.mustAdd(0, 2, used)
}

// TestReservationOverBoot: a reservation outlasts a boot of its node. One that was released in the ledger does not come back.
func TestReservationOverBoot(t *testing.T) {
	c := newCluster(t, 1, "sticky: true", "10.5.0.0/28")
	n := c.nodes[0]
	first := c.mustAdd(0, 1, nil)
	c.boot(n)
	c.sync()
	c.mustAdd(0, 2, first)
	delete(n.ledger.addrs, first[0])
	c.sync()
	c.boot(n)
	if c.sync(); len(c.reserved()) > 0 {
		t.Errorf("reserved are %+v", c.reserved())
	}
}

// TestReservationWithoutDatastore: while the datastore is away, an owner restarts on its node.
func TestReservationWithoutDatastore(t *testing.T) {
	c := newCluster(t, 1, "sticky: true", "10.5.0.0/30")
	n := c.nodes[0]
	first := c.mustAdd(0, 1, nil)
	c.sync()
	cached := c.records()
	n.Cached = func() ([]datastore.Block, bool) { return cached, true }
	c.db.SetConnected(false)
	n.ledger.release(1)
	if _, err := n.Sync(t.Context(), uid); !isUnavailable(err) {
		t.Error(err)
	}
	c.mustAdd(0, 2, first)
}

// TestReserveRequested: a requested address is reserved like any other, and replaces the one that the owner had.
func TestReserveRequested(t *testing.T) {
	c := newCluster(t, 2, "sticky: true", "10.5.0.0/28")
	for i, address := range []string{"10.5.0.9", "10.5.0.9", "10.5.0.4"} {
		n, req := c.nodes[i%2], reserving(db, "eth0")
		req.Addresses = addrs(address)
		if got, err := n.addFor(1, req); err != nil || !slices.Equal(got, req.Addresses) {
			t.Fatalf("%v, %v; want %s", got, err, address)
		}
		c.sync()
		c.endReservations(func(string) bool { return true })
		if r := c.reserved(); len(r) != 1 || r[0].CIDR.Addr() != req.Addresses[0] {
			t.Errorf("reserved are %+v, want %s", r, address)
		}
		n.ledger.release(1)
		c.sync()
	}
}

// TestOtherRack: an owner whose address is of another rack is refused, whether or not a node there holds it.
func TestOtherRack(t *testing.T) {
	c := newCluster(t, 2, "sticky: true", "10.5.0.0/28")
	c.mustAdd(0, 1, nil)
	here := newCluster(t, 0, "", "10.6.0.0/28").pool.RangeSets
	c.pool.OtherRanges, c.pool.RangeSets = c.pool.RangeSets[0], here
	c.pool.OtherRanges[0].Nodes = "rack=a"
	for range 2 {
		_, err := c.nodes[1].add(2, db)
		wantError(t, err, ipam.CodeTryAgainLater, "reserved for default/db-0, and works only on the nodes with rack=a")
		c.nodes[0].ledger.release(1)
		c.sync()
	}
}
