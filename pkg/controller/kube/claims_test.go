package kube

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	dynamicfake "k8s.io/client-go/dynamic/fake"
	"k8s.io/client-go/rest"
	clienttesting "k8s.io/client-go/testing"
	"k8s.io/client-go/tools/cache"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// virtual is a fixture with the resources of KubeVirt, and a pool that is not sticky. All is in the namespace shop.
type virtual struct {
	*fixture
	objects *dynamicfake.FakeDynamicClient
	pool    datastore.Pool
}

func runVirtual(t *testing.T, test func(virtual)) {
	run(t, func(f *fixture) {
		lists := make(map[schema.GroupVersionResource]string)
		for _, r := range []schema.GroupVersionResource{kubevirt.MachineResource, kubevirt.InstanceResource, kubevirt.ClaimResource, informer.CRDResource} {
			lists[r] = r.Resource + "List"
		}
		v := virtual{f, dynamicfake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), lists),
			datastoretest.PutPool(f.T, f.store, "lan", `ipv4: {ranges: [{subnet: 192.0.2.0/24}]}, ipv6: {ranges: [{subnet: "2001:db8::/64"}]}`)}
		f.dynamic = v.objects
		test(v)
	})
}

// put creates or replaces an object. fields are YAML.
func (v virtual) put(r schema.GroupVersionResource, name, fields string) {
	v.Helper()
	u := new(unstructured.Unstructured)
	v.must(nil, yaml.Unmarshal(fmt.Appendf(nil, "{apiVersion: %s, kind: Any, metadata: {namespace: shop, name: %s}, %s}", r.GroupVersion(), name, fields), u))
	if err := v.objects.Tracker().Create(r, u, "shop"); err != nil {
		v.must(nil, v.objects.Tracker().Update(r, u, "shop"))
	}
}

func (v virtual) remove(r schema.GroupVersionResource, name string) {
	v.Helper()
	v.must(nil, v.objects.Tracker().Delete(r, "shop", name))
}

// hold writes the block of an address that an owner has used on a network. node uses it now, and may be "".
func (v virtual) hold(addr, owner, network string, node datastore.NodeID) {
	v.Helper()
	a := netip.MustParseAddr(addr)
	kind, _, _ := kubevirt.ParseOwner(owner)
	spec := datastore.BlockSpec{Pool: v.pool.UID, PoolName: "lan", CIDR: netip.PrefixFrom(a, a.BitLen()), Owner: owner, Node: node, InUse: node != "",
		Reservation: ipam.Reservation{Kind: kind, Interface: kubevirt.PodInterface(network), Used: true}}
	if b, err := v.store.Block(v.Context(), "lan", spec.CIDR); err == nil {
		v.must(v.store.UpdateBlock(v.Context(), datastore.Block{Meta: b.Meta, BlockSpec: spec}))
	} else {
		v.must(v.store.CreateBlock(v.Context(), spec))
	}
}

// wantReserved waits, and checks the last digits of the addresses that have blocks.
func (v virtual) wantReserved(want string) {
	v.Helper()
	time.Sleep(5 * time.Minute)
	blocks, err := v.store.Blocks(v.Context(), datastore.Selector{})
	got := ""
	for _, b := range blocks {
		got += b.Name[len(b.Name)-1:]
	}
	if got != want || err != nil {
		v.Errorf("the addresses %q are reserved, want %q: %v", got, want, err)
	}
}

func machineWith(networks string) string { return "spec: {template: {" + instanceWith(networks) + "}}" }

func instanceWith(networks string) string { return "spec: {networks: [" + networks + "]}" }

const red, blue = "{name: red}", "{name: blue}"

// TestMachineOwners: reservations last while a machine, its instance or a claim has their interface.
func TestMachineOwners(t *testing.T) {
	runVirtual(t, func(v virtual) {
		v.start()
		if v.wantReserved(""); len(v.objects.Actions()) > 0 {
			v.Errorf("without reservations, the controller has sent %v", v.objects.Actions())
		}
		v.put(kubevirt.MachineResource, "db", machineWith(red+", "+blue))
		v.put(kubevirt.InstanceResource, "bare", instanceWith(red))
		v.put(kubevirt.ClaimResource, "db.red", "spec: {network: lan}")
		v.hold("192.0.2.1", "shop/vm/db", "red", "")
		v.hold("192.0.2.2", "shop/vm/db", "blue", "")
		v.hold("192.0.2.3", "shop/vm/bare", "red", "")
		v.hold("192.0.2.4", "shop/ipamclaim/db.red", "red", "")
		v.hold("192.0.2.5", "shop/vm/gone", "red", "")
		v.hold("192.0.2.6", "other/vm/db", "red", "")
		v.hold("192.0.2.7", "shop/vm/ending", "red", "n1")
		v.wantReserved("12347")
		v.hold("192.0.2.7", "shop/vm/ending", "red", "")
		v.wantReserved("1234")
		v.objects.ClearActions()
		if time.Sleep(24 * time.Hour); len(v.objects.Actions()) > 0 {
			v.Errorf("an idle controller has sent %v", v.objects.Actions())
		}

		v.put(kubevirt.InstanceResource, "db", instanceWith(red+", "+blue))
		v.put(kubevirt.MachineResource, "db", machineWith(red))
		v.remove(kubevirt.InstanceResource, "bare")
		v.wantReserved("124")
		v.put(kubevirt.InstanceResource, "db", instanceWith(red))
		v.wantReserved("14")
		v.remove(kubevirt.InstanceResource, "db")
		v.remove(kubevirt.ClaimResource, "db.red")
		v.wantReserved("1")
		v.remove(kubevirt.MachineResource, "db")
		v.wantReserved("")
	})
}

// TestMachinesUnknown: no reservation ends on a stale cache, or while its resource cannot be read. Those of other resources do.
func TestMachinesUnknown(t *testing.T) {
	for name, tt := range map[string]struct {
		verb   string
		err    error
		warned bool
	}{
		"forbidden":   {"*", apierrors.NewForbidden(schema.GroupResource{}, "", errors.New("no role")), false},
		"missing":     {"*", apierrors.NewGenericServerResponse(http.StatusNotFound, "get", schema.GroupResource{}, "", "", 0, false), true},
		"unavailable": {"get", apierrors.NewServiceUnavailable("starting"), true},
	} {
		t.Run(name, func(t *testing.T) {
			runVirtual(t, func(v virtual) {
				var mended atomic.Bool
				v.objects.PrependReactor(tt.verb, "virtualmachines", func(clienttesting.Action) (bool, runtime.Object, error) { return !mended.Load(), nil, tt.err })
				v.objects.PrependWatchReactor("virtualmachines", clienttesting.DefaultWatchReactor(watch.NewFake(), nil))
				v.hold("192.0.2.1", "shop/vm/new", "red", "")
				v.hold("192.0.2.2", "shop/vm/gone", "red", "")
				v.hold("192.0.2.3", "shop/ipamclaim/gone", "red", "")
				v.start()
				v.wantReserved("12")
				events, err := v.events("default").List(v.Context(), metav1.ListOptions{})
				v.must(nil, err)
				if slices.ContainsFunc(events.Items, func(e corev1.Event) bool { return e.Reason == "OwnerUnknown" }) != tt.warned {
					v.Errorf("events %+v", events.Items)
				}
				v.put(kubevirt.MachineResource, "new", machineWith(red))
				mended.Store(true)
				v.wantReserved("1")
			})
		})
	}
}

// TestMissingResource: the page with which an API server answers for a resource that it lacks does not say that an object is gone.
func TestMissingResource(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	client, err := NewClient(&rest.Config{Host: server.URL})
	if err != nil {
		t.Fatal(err)
	}
	if owns, err := newOwners(client, func() {}, nil).machines.owns(t.Context(), cache.NewObjectName("shop", "db"), "eth0"); !owns || err == nil {
		t.Errorf("%t, %v", owns, err)
	}
}

// launcher records a pod with an address of the network.
func (v virtual) launcher(name, node string, phase corev1.PodPhase) {
	pod := &corev1.Pod{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: name,
		Annotations: map[string]string{nad.NetworkStatusAnnot: `[{"name": "lan", "ips": ["192.0.2.1", "2001:db8::1"]}]`}}, Spec: corev1.PodSpec{NodeName: node}}
	old := new(slimmer).slim(pod)
	pod.Status.Phase = phase
	v.sets.setPod(old, new(slimmer).slim(pod))
}

// wantStatus waits, and checks the status of a claim.
func (v virtual) wantStatus(name, want string) {
	v.Helper()
	time.Sleep(time.Minute)
	o, err := v.objects.Tracker().Get(kubevirt.ClaimResource, "shop", name)
	v.must(nil, err)
	claim, err := kubevirt.Decode[kubevirt.Claim](o.(*unstructured.Unstructured))
	v.must(nil, err)
	got := claim.Status.IPs
	if claim.Status.OwnerPod != nil {
		got = append(got, claim.Status.OwnerPod.Name)
	}
	for _, c := range claim.Status.Conditions {
		got = append(got, c.Type+"="+string(c.Status))
	}
	if strings.Join(got, " ") != want {
		v.Errorf("%s: got %q, want %q", name, got, want)
	}
}

// TestClaimStatus: the status of a claim follows its machine through a migration, a stop and a start, and is empty after a release.
// The claims of other plugins and those from a backup stay as they are.
func TestClaimStatus(t *testing.T) {
	runVirtual(t, func(v virtual) {
		const both, allocated = "192.0.2.1/24 2001:db8::1/64 ", "IPsAllocated=True"
		on := func(node datastore.NodeID) {
			v.hold("192.0.2.1", "shop/ipamclaim/db", "red", node)
			v.hold("2001:db8::1", "shop/ipamclaim/db", "red", node)
		}
		v.must(nil, v.store.SetEpoch(v.Context(), "n2", 1))
		v.addNamespace("shop", "red")
		v.network("lan", "red", ", ipam: {pool: lan}")
		v.must(v.definitions("shop").Create(v.Context(), &definition{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "ovn"},
			Spec: nad.NetworkAttachmentDefinitionSpec{Config: `{"name": "ovn", "type": "ovn-k8s-cni-overlay"}`}}, metav1.CreateOptions{}))
		v.put(kubevirt.ClaimResource, "foreign", "spec: {network: ovn}, status: {ips: [10.0.0.9/8]}")
		v.put(kubevirt.ClaimResource, "restored", "spec: {network: lan}, status: {ips: [192.0.2.8/24]}")
		v.hold("192.0.2.9", "shop/ipamclaim/foreign", "red", "n1") // by a captured node
		on("n1")
		v.start()
		time.Sleep(time.Minute)
		v.put(kubevirt.ClaimResource, "db", "spec: {network: lan}") // it may come after its pod
		v.wantStatus("db", both+allocated)
		v.launcher("source", "n1", corev1.PodRunning)
		v.wantStatus("db", both+"source "+allocated)
		v.launcher("target", "n2", corev1.PodRunning)
		v.wantStatus("db", both+"source "+allocated)
		on("n2")
		v.wantStatus("db", both+"target "+allocated)

		v.objects.ClearActions()
		v.launcher("source", "n1", corev1.PodSucceeded)
		if v.wantStatus("db", both+"target "+allocated); len(v.objects.Actions()) > 0 {
			v.Errorf("for a status that is right, the controller has sent %v", v.objects.Actions())
		}
		on("")
		v.wantStatus("db", both+allocated)
		v.launcher("next", "n1", corev1.PodRunning)
		on("n1")
		v.wantStatus("db", both+"next "+allocated)
		v.put(kubevirt.ClaimResource, "db", "spec: {network: lan}, status: {ips: [192.0.2.77/24]}")
		v.wantStatus("db", both+"next "+allocated)

		blocks, err := v.store.Blocks(v.Context(), datastore.Selector{})
		for _, b := range blocks {
			err = errors.Join(err, v.store.DeleteBlock(v.Context(), b))
		}
		v.must(nil, err)
		v.wantStatus("db", "IPsAllocated=False")
		v.wantStatus("foreign", "10.0.0.9/8")
		v.wantStatus("restored", "192.0.2.8/24")
	})
}
