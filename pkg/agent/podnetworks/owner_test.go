package podnetworks

import (
	"net/netip"
	"strings"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/utils/ptr"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/kube/kubetest"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
)

func TestOwnerKind(t *testing.T) {
	t.Parallel()
	r := &Resolver{Client: kubetest.New(t)}
	for _, tt := range []struct {
		owner metav1.OwnerReference
		want  ipam.OwnerKind
	}{
		{metav1.OwnerReference{APIVersion: "apps/v1", Kind: "StatefulSet", Controller: ptr.To(true)}, ipam.OwnerStatefulSet},
		{metav1.OwnerReference{APIVersion: "apps/v1", Kind: "StatefulSet"}, ""},
		{metav1.OwnerReference{APIVersion: "apps/v1", Kind: "ReplicaSet", Controller: ptr.To(true)}, ""},
		{metav1.OwnerReference{APIVersion: "batch/v1", Kind: "Job", Controller: ptr.To(true)}, ""},
	} {
		pod := &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "db-0", OwnerReferences: []metav1.OwnerReference{tt.owner}}}
		if err := r.Pods.GetStore().Add(pod); err != nil {
			t.Fatal(err)
		}
		if got, err := r.Owner(t.Context(), client.Interface{Pod: client.Pod{Name: "shop/db-0"}}); got.Kind != tt.want || err != nil {
			t.Errorf("%v: %+v, %v", tt.owner, got, err)
		}
	}
}

func TestCheckRequested(t *testing.T) {
	t.Parallel()
	store := datastoretest.NewFake()
	datastoretest.PutPool(t, datastore.Client{Backend: store}, "lan", `ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100}]},
		requestable: [{addresses: [192.0.2.50-192.0.2.59], namespaceSelector: {matchLabels: {team: shop}}}, {addresses: [192.0.2.64/30], namespaceSelector: {}}]`)
	r := &Resolver{Client: kubetest.New(t), State: statetest.Synced(t, store)}
	for _, name := range []string{"shop", "db"} {
		if err := r.Namespaces.GetStore().Add(&metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Name: name, Labels: map[string]string{"team": name}}}); err != nil {
			t.Fatal(err)
		}
	}
	for _, tt := range []struct {
		owner, address string
		refused        bool
	}{
		{"db/a", "192.0.2.150", false},
		{"shop/a", "192.0.2.57", false},
		{"db/a", "192.0.2.57", true},
		{"db/a", "192.0.2.65", false},
		{"shop/a", "192.0.2.5", true},
		{"no-pod", "192.0.2.5", false},
	} {
		err := r.CheckRequested(t.Context(), client.Claim{Pool: "lan", Owner: tt.owner, Addresses: []netip.Addr{netip.MustParseAddr(tt.address)}})
		if (err != nil) != tt.refused || err != nil && !strings.Contains(err.Error(), "spec.requestable") {
			t.Errorf("%+v: %v", tt, err)
		}
	}
}
