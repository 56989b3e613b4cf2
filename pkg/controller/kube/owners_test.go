package kube

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"testing"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"
	clienttesting "k8s.io/client-go/testing"
	"k8s.io/client-go/tools/cache"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// reserve creates a sticky pool in which 192.0.2.N is reserved for shop/my-db-N, from 1 to 4. It returns a function that waits, and
// checks which ordinals have their addresses.
func (f *fixture) reserve() (want func(ordinals string)) {
	datastoretest.PutPool(f.T, f.store, "lan", "sticky: true, ipv4: {ranges: [{subnet: 192.0.2.0/24}]}")
	pool, err := f.store.Pool(f.Context(), "lan")
	f.must(nil, err)
	for i := 1; i <= 4; i++ {
		f.must(f.store.CreateBlock(f.Context(), datastore.BlockSpec{Pool: pool.UID, PoolName: "lan", CIDR: netip.MustParsePrefix(fmt.Sprintf("192.0.2.%d/32", i)),
			Owner: fmt.Sprint("shop/my-db-", i), Reservation: ipam.Reservation{Kind: ipam.OwnerStatefulSet, Interface: "net1"}}))
	}
	return func(ordinals string) {
		f.Helper()
		time.Sleep(time.Minute)
		blocks, err := f.store.Blocks(f.Context(), datastore.Selector{})
		got := ""
		for _, b := range blocks {
			got += b.Owner[len(b.Owner)-1:]
		}
		if got != ordinals || err != nil {
			f.Errorf("the ordinals %q have addresses, want %q: %v", got, ordinals, err)
		}
	}
}

func statefulSet(start, replicas int32) *appsv1.StatefulSet {
	return &appsv1.StatefulSet{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "my-db"},
		Spec: appsv1.StatefulSetSpec{Replicas: &replicas, Ordinals: &appsv1.StatefulSetOrdinals{Start: start}}}
}

// TestStatefulSet: the reservations follow the ordinals of a StatefulSet.
func TestStatefulSet(t *testing.T) {
	run(t, func(f *fixture) {
		sets, want := f.statefulSets("shop"), f.reserve()
		f.must(sets.Create(f.Context(), statefulSet(1, 4), metav1.CreateOptions{}))
		f.start()
		want("1234")
		f.must(sets.Update(f.Context(), statefulSet(1, 3), metav1.UpdateOptions{}))
		want("123")
		f.must(sets.Update(f.Context(), statefulSet(2, 3), metav1.UpdateOptions{}))
		want("23")
		f.must(nil, sets.Delete(f.Context(), "my-db", metav1.DeleteOptions{}))
		want("")
	})
}

// TestStatefulSetNotCached: a cache that lacks a StatefulSet ends no reservation.
func TestStatefulSetNotCached(t *testing.T) {
	run(t, func(f *fixture) {
		f.api.PrependWatchReactor("statefulsets", clienttesting.DefaultWatchReactor(watch.NewFake(), nil))
		f.start()
		time.Sleep(time.Minute)
		f.must(f.statefulSets("shop").Create(f.Context(), statefulSet(1, 3), metav1.CreateOptions{}))
		f.reserve()("123")
	})
}

// syncedInformer has read everything without running.
type syncedInformer struct {
	cache.TypedSharedIndexInformer[*appsv1.StatefulSet]
}

func (syncedInformer) HasSynced() bool { return true }

// TestHostileOwner: an owner that a node has made up does not exist. An error for it would keep all other reservations from ending.
func TestHostileOwner(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	client, err := NewClient(&rest.Config{Host: server.URL})
	if err != nil {
		t.Fatal(err)
	}
	o := newOwners(client, func() {}, nil)
	o.statefulSets = syncedInformer{o.statefulSets}
	for _, owner := range []string{"shop/db-0", "shop/a/db-0", "/db-0", "../db-0", "shop/%-0", "shop/..-0", "shop/-0", "-0", ""} {
		for _, kind := range []ipam.OwnerKind{ipam.OwnerStatefulSet, ipam.OwnerVirtualMachine, ipam.OwnerIPAMClaim} {
			b := datastore.Block{BlockSpec: datastore.BlockSpec{Owner: owner, Reservation: ipam.Reservation{Kind: kind}}}
			if exists, err := o.OwnerExists(t.Context(), b); exists || err != nil {
				t.Errorf("%s %q: %t, %v", kind, owner, exists, err)
			}
		}
	}
}
