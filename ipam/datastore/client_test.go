package datastore_test

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// object returns an object whose specification is YAML without the outer braces.
func object(t *testing.T, kind datastore.Kind, name, spec string) datastore.Object {
	t.Helper()
	text, err := yaml.YAMLToJSON([]byte("{" + spec + "}"))
	if err != nil {
		t.Fatal(err)
	}
	return datastore.Object{Kind: kind, Meta: datastore.Meta{Name: name}, Spec: text}
}

func admitAll(o datastore.Object, _ *datastore.Object) (datastore.Object, error) { return o, nil }

// apply plans and applies objects, and returns the action of the last one.
func apply(t *testing.T, c datastore.Client, objects ...datastore.Object) (last datastore.Action, err error) {
	changes, err := c.Plan(t.Context(), admitAll, objects...)
	for _, change := range changes {
		last, err = change.Action, errors.Join(err, c.Apply(t.Context(), change))
	}
	return last, err
}

func wantError(t *testing.T, err error, want string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("%v, want %q", err, want)
	}
}

func TestPools(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), datastore.Client{Backend: datastoretest.NewFake()}
	pool := func(name, only string, want datastore.Action) error {
		t.Helper()
		got, err := apply(t, c, object(t, datastore.PoolKind, name, "ipv4: {ranges: [{"+only+"}]}"))
		if got != want {
			t.Errorf("pool %s with %s: %q, want %q: %v", name, only, got, want, err)
		}
		return err
	}
	pool("lan", "subnet: 10.5.0.0/24", datastore.Created)
	pool("lan", "subnet: 10.5.0.0/24", datastore.Unchanged)
	wantError(t, pool("other", "subnet: 10.5.0.0/24", ""), `IPPool "other": spec: 10.5.0.1-10.5.0.254 overlaps pool "lan", which is older`)
	pool("beside", "subnet: 10.6.0.0/24", datastore.Created)
	wantError(t, pool("lan", "subnet: 10.0.0.0/8", ""), `spec: pool "beside" would conflict: 10.6.0.1-10.6.0.254 overlaps pool "lan", which is older`)

	// A range that was taken from a pool while a container uses it.
	lan, err := c.Pool(ctx, "lan")
	if err != nil {
		t.Fatal(err)
	}
	b, err := c.CreateBlock(ctx, datastore.BlockSpec{Pool: lan.UID, PoolName: "lan", CIDR: netip.MustParsePrefix("10.5.0.210/32"), Node: "n1"})
	if err != nil {
		t.Fatal(err)
	}
	pool("lan", "subnet: 10.5.0.0/24, end: 10.5.0.199", datastore.Configured)
	const taken = "subnet: 10.5.0.0/24, start: 10.5.0.200"
	wantError(t, pool("db", taken, ""), `spec: node n1 holds 10.5.0.210/32 of pool "lan"`)
	wantError(t, pool("beside", taken, ""), `spec: node n1 holds 10.5.0.210/32`)
	if err := c.DeleteBlock(ctx, b); err != nil {
		t.Fatal(err)
	}
	pool("db", taken, datastore.Created)
	if _, err = c.CreateBlock(ctx, b.BlockSpec); err != nil {
		t.Fatal(err)
	}
	pool("beside", "subnet: 10.6.0.0/23", datastore.Configured) // while other pools conflict

	datastoretest.PutNetwork(t, c, "seg", "type: Segment, ipam: {pool: beside}")
	_, err = c.DeletePool(ctx, "beside")
	wantError(t, err, `pool "beside" is used by the networks ["seg"]; delete them first`)
	if beside, err := c.Pool(ctx, "beside"); err != nil || beside.Deleting {
		t.Errorf("after a refused deletion: %+v, %v", beside.Meta, err)
	}
	if err := c.Delete(ctx, datastore.NetworkKind, "seg"); err != nil {
		t.Fatal(err)
	}
	if _, err = c.DeletePool(ctx, "beside"); err != nil {
		t.Error(err)
	}
}

// TestPlan: objects are checked together, in the order of their kinds, and before any is written.
func TestPlan(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), datastore.Client{Backend: datastoretest.NewFake()}
	pool := object(t, datastore.PoolKind, "pods", "mode: Routed, ipv4: {ranges: [{subnet: 10.5.0.0/16}]}")
	network := object(t, datastore.NetworkKind, "a", "type: VXLAN, ipam: {pool: pods}, vxlan: {vni: 7}")
	_, err := apply(t, c, pool, network, object(t, datastore.NetworkKind, "b", "type: Segment, segment: {vni: 7}"))
	wantError(t, err, `Network "b": spec.segment.vni: 7 is used by network "a"`)
	_, err = apply(t, c, pool, pool)
	wantError(t, err, `IPPool "pods": is given twice`)
	_, err = apply(t, c, object(t, datastore.NodeKind, "n", ""))
	wantError(t, err, "only agents write objects of this kind")
	if all, err := c.Pools(ctx); len(all) != 0 || err != nil {
		t.Errorf("after refusals: %+v, %v", all, err)
	}
	if _, err := apply(t, c, network, pool); err != nil {
		t.Fatal(err)
	}

	// An object that was read can be applied after a change of the status, but not after one of the specification.
	read, err := c.Backend.Get(ctx, pool.Kind, pool.Name)
	if err != nil {
		t.Fatal(err)
	}
	read.Spec = object(t, pool.Kind, pool.Name, "mode: Routed, ipv4: {ranges: [{subnet: 10.4.0.0/15}]}").Spec
	changes, err := c.Plan(ctx, admitAll, read)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Backend.UpdateStatus(ctx, read); err != nil {
		t.Fatal(err)
	}
	if err := c.Apply(ctx, changes[0]); err != nil {
		t.Errorf("after a change of the status: %v", err)
	}
	if _, err := apply(t, c, read); !errors.Is(err, datastore.ErrConflict) {
		t.Errorf("after a change of the specification: %v", err)
	}
	if err := c.Apply(ctx, changes[0]); !errors.Is(err, datastore.ErrConflict) {
		t.Errorf("planned before a change of the specification: %v", err)
	}
}

func TestAllocateVNI(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), datastore.Client{Backend: datastoretest.NewFake()}
	if a := datastoretest.PutNetwork(t, c, "a", "type: Segment, segment: {vni: 11}"); a.Port() != 8472 {
		t.Errorf("%+v", a)
	}
	b := datastoretest.PutNetwork(t, c, "b", "type: Segment")
	_, err := c.AllocateVNI(ctx, b, 11, 11)
	wantError(t, err, "spec.segment.vni: all of 11 to 11 are in use")
	if b, err = c.AllocateVNI(ctx, b, 10, 11); err != nil || b.VNI() != 10 {
		t.Errorf("VNI %d, %v, want 10", b.VNI(), err)
	}
	// A network from a newer version keeps its VNI.
	datastoretest.Put(t, c, datastore.NetworkKind, "new", "type: Segment, new: 1, segment: {vni: 12}")
	if n, err := c.AllocateVNI(ctx, datastoretest.PutNetwork(t, c, "c", "type: Segment"), 10, 13); err != nil || n.VNI() != 13 {
		t.Errorf("VNI %d, %v, want 13", n.VNI(), err)
	}
}

// TestSmallQuota: a quota that was lowered in Kubernetes, below one block, leaves the pool valid, with its quota.
func TestSmallQuota(t *testing.T) {
	t.Parallel()
	c := datastore.Client{Backend: datastoretest.NewFake()}
	const spec = "mode: Routed, ipv4: {ranges: [{subnet: 10.5.0.0/16}]}, quota: "
	if p := datastoretest.PutPool(t, c, "pods", spec+"{total: 63}"); p.Spec.Quota.Total != 63 {
		t.Errorf("%+v", p)
	}
	_, err := apply(t, c, object(t, datastore.PoolKind, "pods", spec+"{total: 62}"))
	wantError(t, err, "spec.quota.total: 62 is less than 64")
	if _, err := apply(t, c, object(t, datastore.PoolKind, "pods", spec+"{total: 128}")); err != nil {
		t.Error(err)
	}
}

// TestInvalidObjects: an object that cannot be decoded is reported separately from the
// others, and can be deleted.
func TestInvalidObjects(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	b := datastoretest.NewFake()
	c := datastore.Client{Backend: b}
	good, err := c.CreateBlock(ctx, datastore.BlockSpec{Pool: "u", PoolName: "u", CIDR: netip.MustParsePrefix("10.5.0.1/32"), Node: "n"})
	if err != nil {
		t.Fatal(err)
	}
	cidr := netip.MustParsePrefix("10.5.0.2/32")
	create(ctx, t, b, datastore.Object{Kind: datastore.BlockKind, Meta: datastore.Meta{Name: datastore.BlockName("u", cidr)}, Spec: []byte(`{"pool":"u","poolUID":"u","cidr":"10.5.0.3/32","node":"n"}`)})
	all, err := c.Blocks(ctx, datastore.Selector{})
	var invalid *datastore.InvalidObject
	if !errors.As(err, &invalid) || invalid.Name != "u-10.5.0.2" || len(all) != 1 || all[0] != good {
		t.Errorf("%+v, %v", all, err)
	}
	if _, err := c.Block(ctx, "u", cidr); !errors.As(err, &invalid) {
		t.Errorf("the block: %v", err)
	}
	if _, err := c.CreateBlock(ctx, datastore.BlockSpec{Pool: "u", PoolName: "u", CIDR: cidr, Node: "n"}); !errors.Is(err, datastore.ErrExists) {
		t.Errorf("create in its place: %v", err)
	}
	// An unknown key from a newer version must not invalidate the rest of the record.
	create(ctx, t, b, datastore.Object{Kind: datastore.NodeKind, Meta: datastore.Meta{Name: "n"}, Spec: []byte(`{"hostname":"h","new":1,"epoch":1}`)})
	if n, err := c.Node(ctx, "n"); err != nil || n.Hostname != "h" {
		t.Errorf("%+v, %v", n, err)
	}
	create(ctx, t, b, datastore.Object{Kind: datastore.NetworkKind, Meta: datastore.Meta{Name: "net"}, Spec: []byte(`{"new":1}`)})
	create(ctx, t, b, datastore.Object{Kind: datastore.PoolKind, Meta: datastore.Meta{Name: "p"}, Spec: []byte(`{"new":1}`)})
	if _, err := c.Pool(ctx, "p"); !errors.As(err, &invalid) {
		t.Errorf("the pool: %v", err)
	}
	if _, err := apply(t, c, object(t, datastore.PoolKind, "q", "ipv4: {ranges: [{subnet: 10.5.0.0/24}]}")); err != nil {
		t.Errorf("another pool: %v", err)
	}
	if _, err := c.DeletePool(ctx, "p"); err != nil {
		t.Errorf("delete: %v", err)
	}
}

func create(ctx context.Context, t *testing.T, b datastore.Backend, o datastore.Object) datastore.Object {
	t.Helper()
	o, err := b.Create(ctx, o)
	if err != nil {
		t.Fatal(err)
	}
	return o
}

// TestPlanListsBlocks: the blocks of the cluster are listed only if a pool changes, and then once.
func TestPlanListsBlocks(t *testing.T) {
	t.Parallel()
	fake, lists := datastoretest.NewFake(), 0
	fake.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method == "List" && r.Object.Kind == datastore.BlockKind {
			lists++
		}
		return datastoretest.None
	})
	a := object(t, datastore.PoolKind, "a", "ipv4: {ranges: [{subnet: 10.5.0.0/24}]}")
	b := object(t, datastore.PoolKind, "b", "ipv4: {ranges: [{subnet: 10.6.0.0/24}]}")
	n := object(t, datastore.NetworkKind, "lan", "type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: a}")
	for _, objects := range [][]datastore.Object{{a, b}, {a, b, n}} {
		if _, err := apply(t, datastore.Client{Backend: fake}, objects...); err != nil || lists != 1 {
			t.Errorf("after %d objects: %d lists of blocks, %v", len(objects), lists, err)
		}
	}
}
