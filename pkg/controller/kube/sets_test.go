package kube

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	dynamicfake "k8s.io/client-go/dynamic/fake"
	metadatafake "k8s.io/client-go/metadata/fake"
	clienttesting "k8s.io/client-go/testing"
	"k8s.io/client-go/tools/cache"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/pkg/addressset"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/stream"
	"github.com/underlay-cni/underlay/pkg/stream/streamtest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// pagedPods is an API server that cannot send a list as a watch, and lists only by pages, once gate is closed.
type pagedPods struct {
	fake[*corev1.Pod, *corev1.PodList]
	pods      []corev1.Pod
	gate      chan struct{}
	events    *watch.FakeWatcher
	forbidden *atomic.Bool
}

func (p pagedPods) List(_ context.Context, o metav1.ListOptions) (*corev1.PodList, error) {
	if <-p.gate; o.Limit == 0 || o.ResourceVersion != "" {
		return nil, fmt.Errorf("an API server may answer %v with all pods", o)
	}
	first, _ := strconv.Atoi(o.Continue)
	list := &corev1.PodList{Items: p.pods[first:min(len(p.pods), first+int(o.Limit))]}
	if next := first + len(list.Items); next < len(p.pods) {
		list.Continue = strconv.Itoa(next)
	}
	return list, nil
}

func (p pagedPods) Watch(context.Context, metav1.ListOptions) (watch.Interface, error) {
	if p.forbidden.Load() {
		return nil, errors.New("forbidden")
	}
	return p.events, nil
}

// TestAddressSets: a replica serves when it has read all pages of pods. Then the sets follow pods, namespaces and Nodes.
func TestAddressSets(t *testing.T) {
	t.Parallel()
	pods := pagedPods{gate: make(chan struct{}), events: watch.NewFakeWithChanSize(1, false), forbidden: new(atomic.Bool)}
	for i := range 2*podsPerPage + 1 {
		pods.pods = append(pods.pods, corev1.Pod{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: fmt.Sprint(i)}, Spec: corev1.PodSpec{NodeName: "n1"},
			Status: corev1.PodStatus{PodIPs: []corev1.PodIP{{IP: fmt.Sprintf("10.0.%d.%d", i/256, i%256)}}}})
	}
	var text unstructured.Unstructured
	if err := yaml.Unmarshal([]byte(`{apiVersion: policy.networking.k8s.io/v1beta1, kind: ClusterNetworkPolicy, metadata: {name: p}, spec: {tier: Admin,
		subject: {namespaces: {}}, egress: [{action: Deny, to: [{namespaces: {matchLabels: {team: x}}}, {nodes: {matchLabels: {rack: a}}}]}]}}`), &text); err != nil {
		t.Fatal(err)
	}
	lists, clusterPolicies := make(map[schema.GroupVersionResource]string), kubepolicy.ClusterPolicyResource.WithVersion("v1beta1")
	for _, r := range []schema.GroupVersionResource{kubepolicy.PolicyResource, kubepolicy.MultiPolicyResource, kubepolicy.DefinitionResource, clusterPolicies} {
		lists[r] = r.Resource + "List"
	}
	objects, meta := dynamicfake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), lists), metadatafake.NewSimpleMetadataClient(metadatafake.NewTestScheme())
	if err := meta.Tracker().Create(informer.CRDResource, &metav1.PartialObjectMetadata{}, ""); err != nil {
		t.Fatal(err)
	}
	if err := objects.Tracker().Create(clusterPolicies, &text, ""); err != nil {
		t.Fatal(err)
	}
	api, namespaces, core := new(clienttesting.Fake), watch.NewFakeWithChanSize(1, false), corev1.SchemeGroupVersion.WithResource
	api.AddReactor("list", "namespaces", func(clienttesting.Action) (bool, runtime.Object, error) {
		return true, &corev1.NamespaceList{Items: []corev1.Namespace{{ObjectMeta: metav1.ObjectMeta{Name: "shop", Labels: map[string]string{"team": "x"}}}}}, nil
	})
	api.AddReactor("list", "nodes", func(clienttesting.Action) (bool, runtime.Object, error) {
		return true, &corev1.NodeList{Items: []corev1.Node{{ObjectMeta: metav1.ObjectMeta{Name: "n2", Labels: map[string]string{"rack": "a"}},
			Status: corev1.NodeStatus{Addresses: []corev1.NodeAddress{{Address: "n2"}, {Address: "192.0.2.2"}}}}}}, nil
	})
	api.AddWatchReactor("namespaces", clienttesting.DefaultWatchReactor(namespaces, nil))
	api.AddWatchReactor("nodes", clienttesting.DefaultWatchReactor(watch.NewFake(), nil))
	client := &Client{pods: pods, dynamic: objects, metadata: meta,
		nodes:      newFake(api, core("nodes"), "Node", "", func(l *corev1.NodeList) *[]corev1.Node { return &l.Items }),
		namespaces: newFake(api, core("namespaces"), "Namespace", "", func(l *corev1.NamespaceList) *[]corev1.Namespace { return &l.Items })}
	log := slog.New(slog.DiscardHandler)
	nodes := NewNodes(client, nil, log)
	go nodes.Run(t.Context())
	sets := WatchAddressSets(t.Context(), client, nodes)
	testutil.Eventually(t, "all but the pods", func() bool {
		return len(slices.DeleteFunc(slices.Clone(sets.synced), func(synced cache.InformerSynced) bool { return synced() })) == 1
	})
	if sets.Err() == nil {
		t.Error("a replica without pods would serve")
	}
	close(pods.gate)
	testutil.Eventually(t, "the pods", func() bool { return sets.Err() == nil })

	server, connection := streamtest.New(t, "n1")
	stream.Handle(server, addressset.Method, sets.Serve)
	decoded, _ := kubepolicy.Decode(&text)
	p, store := decoded.(*kubepolicy.Policy), new(policy.SetStore)
	var wants []addressset.Want
	for _, s := range p.Scope(nil, nil).Sets {
		wants = append(wants, addressset.Want{Set: s, Store: store, Policy: p.Object})
	}
	agent := addressset.NewSubscription(t.Context(), addressset.Config{Controller: connection, Changed: func() {}, Log: log,
		File: filepath.Join(t.TempDir(), "missing", "sets")}) // no write may follow the test
	members := func(want int) {
		t.Helper()
		testutil.Eventually(t, fmt.Sprint(want, " members"), func() bool {
			agent.Want(true, false, wants)
			got := 0
			for range store.All() {
				got++
			}
			return got == want
		})
	}
	members(len(pods.pods) + 1)
	pods.events.Delete(&pods.pods[0])
	members(len(pods.pods))
	namespaces.Modify(&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "shop"}})
	members(1)

	pods.forbidden.Store(true)
	pods.events.Stop()
	testutil.Eventually(t, "the error of the watch", func() bool { return fmt.Sprint(sets.Err()) == "cannot watch the pods: forbidden" })
}

// TestSlimmer: pods share labels and ports in memory if these are equal, and only then.
func TestSlimmer(t *testing.T) {
	t.Parallel()
	s := new(slimmer)
	slim := func(port int32) *slimPod {
		return s.slim(&corev1.Pod{ObjectMeta: metav1.ObjectMeta{Labels: map[string]string{"app": "web"}},
			Spec: corev1.PodSpec{Containers: []corev1.Container{{Ports: []corev1.ContainerPort{{Name: "http", ContainerPort: port}}}}}})
	}
	first, second, other := slim(80), slim(80), slim(8080)
	if first.Labels["mark"] = "x"; second.Labels["mark"] != "x" || &first.Ports[0] != &second.Ports[0] {
		t.Error("equal pods have copies of their labels or ports")
	}
	if got := other.Ports[0].ContainerPort; got != 8080 {
		t.Errorf("a pod with the port 8080 has %d", got)
	}
}
