package datastoretest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// timeout is how long a test waits for an expected event.
const timeout = 30 * time.Second

// Nodes are the names of the nodes that the tests write. In Kubernetes, they must exist.
var Nodes = []string{"node-1", "node-2"}

// Database with two clients.
type Database struct {
	A, B datastore.Backend
	// Compact deletes the history of the database.
	Compact func(context.Context) error
}

// TestBackend runs the tests, one after the other, on a database that nothing else uses.
func TestBackend(t *testing.T, db Database) {
	for _, tt := range []struct {
		name string
		test func(context.Context, *testing.T, Database)
	}{
		{"changes compare UID and revision", changes},
		{"objects of all kinds", kinds},
		{"specification and status", status},
		{"a deletion that waits", deleting},
		{"lists and selectors", lists},
		{"a list in pages", pages},
		{"concurrent updates", contend},
		{"watch", watch},
		{"watch by selector", watchSelector},
		{"watch ends", watchEnds},
		{"watch after a compaction", compaction},
		{"requests after their context", canceled},
		{"session", sessions},
		{"session of another process", duplicate},
		{"session that is taken over", takeOver},
		{"session of a dead process", expiry},
		{"two networks that allocate a VNI", vnis},
		{"a pool that is deleted while nodes have blocks", deletePool},
	} {
		t.Run(tt.name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 2*timeout)
			defer cancel()
			clean(ctx, t, db.A)
			tt.test(ctx, t, db)
		})
	}
}

// clean deletes all objects.
func clean(ctx context.Context, t *testing.T, b datastore.Backend) {
	t.Helper()
	for _, kind := range datastore.Kinds() {
		for _, o := range list(ctx, t, b, kind, datastore.Selector{}).Objects {
			if err := b.Delete(ctx, o); err != nil {
				t.Fatal(err)
			}
		}
	}
}

const poolA, poolB = "0a0a0a0a-0000-4000-8000-00000000000a", "0b0b0b0b-0000-4000-8000-00000000000b"

// block is the object of a block 10.5.0.<i>/32. pool is a UID, whose first two characters are the name.
func block(pool string, i int, node string) datastore.Object {
	cidr := netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 5, byte(i >> 8), byte(i)}), 32)
	return datastore.Object{
		Kind: datastore.BlockKind, Meta: datastore.Meta{Name: datastore.BlockName(pool[:2], cidr)},
		Spec: fmt.Appendf(nil, `{"cidr":%q,"node":%q,"pool":%q,"poolUID":%q}`, cidr, node, pool[:2], pool),
	}
}

// owned is the object of a block that an owner uses on node-2.
func owned(pool string, i int, owner string) datastore.Object {
	o := block(pool, i, "node-2")
	o.Spec = fmt.Appendf(o.Spec[:len(o.Spec)-1], `,"owner":%q,"namespace":%q}`, owner, ipam.NamespaceOf(owner))
	return o
}

func create(ctx context.Context, t *testing.T, b datastore.Backend, o datastore.Object) datastore.Object {
	t.Helper()
	created, err := b.Create(ctx, o)
	if err != nil {
		t.Fatalf("create %s: %v", o.Name, err)
	}
	return created
}

func update(ctx context.Context, t *testing.T, b datastore.Backend, o datastore.Object) datastore.Object {
	t.Helper()
	updated, err := b.Update(ctx, o)
	if err != nil {
		t.Fatalf("update %s: %v", o.Name, err)
	}
	return updated
}

func list(ctx context.Context, t *testing.T, b datastore.Backend, kind datastore.Kind, s datastore.Selector) datastore.List {
	t.Helper()
	l, err := b.List(ctx, kind, s)
	if err != nil {
		t.Fatalf("list %s %+v: %v", kind, s, err)
	}
	return l
}

func want(t *testing.T, what string, err error, targets ...error) {
	t.Helper()
	for _, target := range targets {
		if !errors.Is(err, target) {
			t.Errorf("%s: %v, want %v", what, err, target)
		}
	}
}

// equal compares objects, and their JSON by its meaning.
func equal(t *testing.T, what string, want, got datastore.Object) {
	t.Helper()
	parse := cmp.Transformer("JSON", func(raw json.RawMessage) (v any) {
		_ = json.Unmarshal(raw, &v)
		return v
	})
	if diff := cmp.Diff(want, got, parse); diff != "" {
		t.Errorf("%s (-want +got)\n%s", what, diff)
	}
}

func changes(ctx context.Context, t *testing.T, db Database) {
	o := block(poolA, 1, "node-1")
	_, err := db.A.Get(ctx, o.Kind, o.Name)
	want(t, "get of none", err, datastore.ErrNotFound)
	first := create(ctx, t, db.A, o)
	if first.UID == "" || first.Revision == 0 || first.Created == 0 {
		t.Errorf("created: %+v", first.Meta)
	}
	got, err := db.B.Get(ctx, o.Kind, o.Name)
	if err != nil {
		t.Fatal(err)
	}
	equal(t, "the other client reads", first, got)
	_, err = db.B.Create(ctx, o)
	want(t, "create what exists", err, datastore.ErrExists)

	moved := first
	moved.Spec = block(poolA, 1, "node-2").Spec
	second := update(ctx, t, db.B, moved)
	// An update without changes must also invalidate older requests.
	third := update(ctx, t, db.B, second)
	if first.Revision >= second.Revision || second.Revision >= third.Revision {
		t.Errorf("revisions do not grow: %d, %d, %d", first.Revision, second.Revision, third.Revision)
	}
	if third.UID != first.UID || third.Created != first.Created {
		t.Errorf("updated from %+v to %+v", first.Meta, third.Meta)
	}
	_, err = db.A.Update(ctx, second)
	want(t, "update of an old revision", err, datastore.ErrConflict)
	want(t, "delete of an old revision", db.A.Delete(ctx, second), datastore.ErrConflict)
	other := third
	other.UID = "0c0c0c0c-0000-4000-8000-00000000000c"
	_, err = db.A.Update(ctx, other)
	want(t, "update of another UID", err, datastore.ErrConflict)
	want(t, "delete of another UID", db.A.Delete(ctx, other), datastore.ErrConflict)
	if got, err = db.A.Get(ctx, o.Kind, o.Name); err != nil {
		t.Fatal(err)
	}
	equal(t, "after refused changes", third, got)

	if err := db.B.Delete(ctx, third); err != nil {
		t.Fatal(err)
	}
	_, err = db.A.Get(ctx, o.Kind, o.Name)
	want(t, "get after delete", err, datastore.ErrNotFound)
	_, err = db.A.Update(ctx, third)
	want(t, "update after delete", err, datastore.ErrNotFound, datastore.ErrConflict)
	want(t, "delete after delete", db.A.Delete(ctx, third), datastore.ErrNotFound, datastore.ErrConflict)
	again := create(ctx, t, db.A, o)
	if again.UID == first.UID || again.Revision <= third.Revision || again.Created <= first.Created {
		t.Errorf("created again: %+v after %+v", again.Meta, third.Meta)
	}
	_, err = db.A.Update(ctx, third)
	want(t, "update of the object before", err, datastore.ErrConflict)
}

// poolSpec has all defaults, so that it is stored as it is.
const poolSpec = `{"mode":"Flat","cooldown":"30s","quarantine":"10m","ipv4":{"ranges":[{"subnet":"10.5.0.0/24"}]}}`

func kinds(ctx context.Context, t *testing.T, db Database) {
	for _, o := range []datastore.Object{
		{Kind: datastore.PoolKind, Meta: datastore.Meta{Name: "same"}, Spec: []byte(poolSpec), Labels: map[string]string{"a": "b"}},
		{Kind: datastore.NetworkKind, Meta: datastore.Meta{Name: "same"}, Spec: []byte(`{"type":"Segment"}`), Annotations: map[string]string{"a": "b"}},
		{Kind: datastore.BGPKind, Meta: datastore.Meta{Name: "same"}, Spec: []byte(`{"localASN":65000,"holdTime":"9s","gracefulRestart":"2m"}`)},
		{Kind: datastore.NodeKind, Meta: datastore.Meta{Name: Nodes[0]}, Spec: []byte(`{"hostname":"a","addresses":["192.0.2.1"]}`)},
		{Kind: datastore.NodeStateKind, Meta: datastore.Meta{Name: Nodes[0]}, Spec: []byte(`{"epoch":1}`)},
		block(poolA, 1, "node-1"),
	} {
		created := create(ctx, t, db.A, o)
		o.Meta, o.CreatedAt = created.Meta, created.CreatedAt
		equal(t, string(o.Kind), o, created)
		updated := update(ctx, t, db.A, created)
		got, err := db.B.Get(ctx, o.Kind, o.Name)
		if err != nil {
			t.Fatal(err)
		}
		equal(t, string(o.Kind), updated, got)
		for _, s := range []datastore.Selector{{}, {Name: o.Name}} {
			l := list(ctx, t, db.B, o.Kind, s)
			if len(l.Objects) != 1 {
				t.Fatalf("%d of kind %s with %+v", len(l.Objects), o.Kind, s)
			}
			equal(t, string(o.Kind), updated, l.Objects[0])
		}
		if l := list(ctx, t, db.B, o.Kind, datastore.Selector{Name: o.Name[:3]}); len(l.Objects) != 0 {
			t.Errorf("a part of the name selects %d of kind %s", len(l.Objects), o.Kind)
		}
	}
}

// status: the specification and the status have different writers, and neither overwrites the other.
func status(ctx context.Context, t *testing.T, db Database) {
	first := create(ctx, t, db.A, datastore.Object{
		Kind: datastore.NetworkKind, Meta: datastore.Meta{Name: "red"}, Labels: map[string]string{"a": "b"}, Spec: []byte(`{"type":"Segment"}`),
	})
	changed := first
	changed.Spec, changed.Status, changed.Labels = []byte(`{"type":"Segment","mtu":1400}`), []byte(`{"vni":7}`), nil
	got, err := db.A.UpdateStatus(ctx, changed)
	if err != nil {
		t.Fatal(err)
	}
	wanted := first
	wanted.Revision, wanted.Generation, wanted.Status = got.Revision, 1, changed.Status
	equal(t, "after a change of the status", wanted, got)
	_, err = db.A.UpdateStatus(ctx, changed)
	want(t, "status of an old revision", err, datastore.ErrConflict)

	changed.Meta, changed.Status = got.Meta, nil
	got = update(ctx, t, db.B, changed)
	wanted.Revision, wanted.Generation, wanted.Spec = got.Revision, 2, changed.Spec
	equal(t, "after a change of the specification", wanted, got)
}

func deleting(ctx context.Context, t *testing.T, db Database) {
	o := create(ctx, t, db.A, datastore.Object{Kind: datastore.PoolKind, Meta: datastore.Meta{Name: "pods"}, Spec: []byte(poolSpec)})
	o.Deleting = true
	o = update(ctx, t, db.A, o)
	got, err := db.B.Get(ctx, o.Kind, o.Name)
	if err != nil || !got.Deleting || got.UID != o.UID {
		t.Fatalf("marked: %+v, %v", got.Meta, err)
	}
	if err := db.B.Delete(ctx, got); err != nil {
		t.Fatal(err)
	}
	_, err = db.A.Get(ctx, o.Kind, o.Name)
	want(t, "after delete", err, datastore.ErrNotFound)
}

func lists(ctx context.Context, t *testing.T, db Database) {
	for _, o := range []datastore.Object{block(poolB, 1, "node-1"), block(poolA, 3, "node-1"), block(poolA, 2, "node-10"), block(poolA, 1, "node-1")} {
		create(ctx, t, db.A, o)
	}
	update(ctx, t, db.A, create(ctx, t, db.A, block(poolB, 2, "node-2")))
	create(ctx, t, db.A, owned(poolA, 4, "default/web"))
	migrating := owned(poolB, 4, "default/web")
	migrating.Spec = fmt.Appendf(migrating.Spec[:len(migrating.Spec)-1], `,"standby":"node-1","reservation":{"kind":"VirtualMachine","interface":"net1","instance":"1"}}`)
	create(ctx, t, db.A, migrating)
	next := owned(poolA, 5, "default/db")
	next.Meta = create(ctx, t, db.A, owned(poolA, 5, "default/web")).Meta
	last := update(ctx, t, db.A, next)
	for s, objects := range map[datastore.Selector][]datastore.Object{
		{}:                                  {block(poolA, 1, ""), block(poolA, 2, ""), block(poolA, 3, ""), block(poolA, 4, ""), block(poolA, 5, ""), block(poolB, 1, ""), block(poolB, 2, ""), block(poolB, 4, "")},
		{Pool: poolA}:                       {block(poolA, 1, ""), block(poolA, 2, ""), block(poolA, 3, ""), block(poolA, 4, ""), block(poolA, 5, "")},
		{Owner: "default/web"}:              {block(poolA, 4, ""), block(poolB, 4, "")},
		{Pool: poolA, Owner: "default/web"}: {block(poolA, 4, "")},
		{Pool: poolA, Owner: "default/db"}:  {block(poolA, 5, "")},
		{Namespace: "default"}:              {block(poolA, 4, ""), block(poolA, 5, ""), block(poolB, 4, "")},
		{Namespace: "def"}:                  {},
		{Owner: "default"}:                  {},
		{Node: "node-1"}:                    {block(poolA, 1, ""), block(poolA, 3, ""), block(poolB, 1, "")},
		{Pool: poolA, Node: "node-1"}:       {block(poolA, 1, ""), block(poolA, 3, "")},
		{Standby: "node-1"}:                 {block(poolB, 4, "")},
		{Pool: poolA, Standby: "node-1"}:    {},
		{Standby: "node-2"}:                 {},
		{Pool: poolB, Node: "node-10"}:      {},
	} {
		l := list(ctx, t, db.B, datastore.BlockKind, s)
		got, wanted := []string{}, []string{}
		for _, o := range l.Objects {
			got = append(got, o.Name)
		}
		for _, o := range objects {
			wanted = append(wanted, o.Name)
		}
		if diff := cmp.Diff(wanted, got); diff != "" {
			t.Errorf("%+v (-want +got)\n%s", s, diff)
		}
		if l.Revision < last.Revision {
			t.Errorf("%+v: revision %d after a change of revision %d", s, l.Revision, last.Revision)
		}
	}
}

func pages(ctx context.Context, t *testing.T, db Database) {
	const blocks, workers = 501, 16
	// each calls f for all numbers below blocks.
	each := func(f func(i int) error) {
		var wg sync.WaitGroup
		for w := range workers {
			wg.Go(func() {
				for i := w; i < blocks; i += workers {
					if err := f(i); err != nil {
						t.Error(err)
					}
				}
			})
		}
		wg.Wait()
	}
	all := make([]datastore.Object, blocks)
	each(func(i int) (err error) {
		all[i], err = db.A.Create(ctx, block(poolA, i, "node-1"))
		return err
	})
	for _, s := range []datastore.Selector{{Pool: poolA}, {Node: "node-1"}} {
		var names []string
		for _, o := range list(ctx, t, db.B, datastore.BlockKind, s).Objects {
			names = append(names, o.Name)
		}
		if n := len(slices.Compact(slices.Clone(names))); n != blocks || len(names) != blocks || !slices.IsSorted(names) {
			t.Errorf("%+v: %d blocks with %d names, want %d in order", s, len(names), n, blocks)
		}
	}
	each(func(i int) error { return db.A.Delete(ctx, all[i]) })
}

func contend(ctx context.Context, t *testing.T, db Database) {
	const workers, each = 8, 5
	name := create(ctx, t, db.A, block(poolA, 1, "0")).Name
	var wg sync.WaitGroup
	for w := range workers {
		b := []datastore.Backend{db.A, db.B}[w%2]
		wg.Go(func() {
			for done := 0; done < each; {
				o, err := b.Get(ctx, datastore.BlockKind, name)
				if err != nil {
					t.Error(err)
					return
				}
				var n int
				_, _ = fmt.Sscan(string(o.Index().Node), &n)
				next := block(poolA, 1, fmt.Sprint(n+1))
				next.Meta = o.Meta
				if _, err = b.Update(ctx, next); err == nil {
					done++
				} else if !errors.Is(err, datastore.ErrConflict) {
					t.Error(err)
					return
				}
			}
		})
	}
	wg.Wait()
	if o, err := db.A.Get(ctx, datastore.BlockKind, name); err != nil || o.Index().Node != datastore.NodeID(fmt.Sprint(workers*each)) {
		t.Errorf("%s of %d updates are left, %v", o.Index().Node, workers*each, err)
	}
}

func vnis(ctx context.Context, t *testing.T, db Database) {
	const n = 6
	got := make([]int, n)
	var wg sync.WaitGroup
	for i := range n {
		c := datastore.Client{Backend: []datastore.Backend{db.A, db.B}[i%2]}
		wg.Go(func() {
			net, err := c.AllocateVNI(ctx, PutNetwork(t, c, fmt.Sprint("net-", i), "type: Segment"), 5000, 5000+n-1)
			if err != nil {
				t.Error(err)
			}
			got[i] = net.VNI()
		})
	}
	wg.Wait()
	slices.Sort(got)
	if diff := cmp.Diff([]int{5000, 5001, 5002, 5003, 5004, 5005}, got); diff != "" {
		t.Errorf("VNIs (-want +got)\n%s", diff)
	}
}

func deletePool(ctx context.Context, t *testing.T, db Database) {
	c := datastore.Client{Backend: db.A}
	p := PutPool(t, c, "pods", "ipv4: {ranges: [{subnet: 10.5.0.0/24}]}")
	used, err := c.CreateBlock(ctx, datastore.BlockSpec{Pool: p.UID, PoolName: p.Name, CIDR: netip.MustParsePrefix("10.5.0.5/32"), Node: "node-1", Owner: "default/web", MAC: "02:00:00:00:00:01"})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.CreateBlock(ctx, datastore.BlockSpec{Pool: p.UID, PoolName: p.Name, CIDR: netip.MustParsePrefix("10.5.0.6/32"), Owner: "default/db",
		Reservation: ipam.Reservation{Kind: ipam.OwnerName, Interface: "eth0"}, ReservedAt: time.Now()}); err != nil {
		t.Fatal(err)
	}
	if left, err := c.DeletePool(ctx, "pods"); left != 1 || err != nil {
		t.Errorf("while a node has a block: %d left, %v", left, err)
	}
	if p, err = c.Pool(ctx, "pods"); err != nil || !p.Deleting {
		t.Errorf("the pool: %+v, %v", p.Meta, err)
	}
	if err := c.DeleteBlock(ctx, used); err != nil {
		t.Fatal(err)
	}
	if left, err := c.DeletePool(ctx, "pods"); left != 0 || err != nil {
		t.Errorf("without blocks: %d left, %v", left, err)
	}
	_, err = c.Pool(ctx, "pods")
	want(t, "the pool", err, datastore.ErrNotFound)
}
