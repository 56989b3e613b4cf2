package kube

import (
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic/fake"
	metadatafake "k8s.io/client-go/metadata/fake"
	clienttesting "k8s.io/client-go/testing"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/addressset"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/stream"
	"github.com/underlay-cni/underlay/pkg/stream/streamtest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// fixture is the client of node n1 with a fake API server, which ignores field selectors.
type fixture struct {
	*testing.T
	*Client
	objects *fake.FakeDynamicClient
	meta    *metadatafake.FakeMetadataClient
	p       *Policies
}

func newFixture(t *testing.T) *fixture {
	lists := make(map[schema.GroupVersionResource]string)
	for _, r := range []schema.GroupVersionResource{PodResource, NodeResource, EventResource, DefinitionResource, serviceResource, endpointSliceResource,
		kubepolicy.PolicyResource, kubepolicy.MultiPolicyResource, kubepolicy.ClusterPolicyResource.WithVersion("v1beta1"),
		kubepolicy.ClusterPolicyResource.WithVersion("v1alpha2")} {
		lists[r] = r.Resource + "List"
	}
	f := &fixture{T: t, objects: fake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), lists),
		meta: metadatafake.NewSimpleMetadataClient(metadatafake.NewTestScheme())}
	f.Client = NewWith(f.meta, f.objects, "n1", slog.New(slog.DiscardHandler))
	return f
}

// watch starts the client and its policies.
func (f *fixture) watch(conf PoliciesConfig) {
	go func() { _ = f.Client.Run(f.Context()) }()                 // it has no errors
	conf.SetsFile = filepath.Join(f.TempDir(), "missing", "sets") // no write may follow the test
	f.p = f.WatchPolicies(f.Context(), func() {}, conf)
}

// create adds an object whose YAML lacks only the apiVersion and the outer braces.
func (f *fixture) create(r schema.GroupVersionResource, text string) {
	f.Helper()
	o := new(unstructured.Unstructured)
	err := yaml.Unmarshal([]byte("{apiVersion: "+r.GroupVersion().String()+", "+text+"}"), o)
	if err := errors.Join(err, f.objects.Tracker().Create(r, o, o.GetNamespace())); err != nil {
		f.Fatal(err)
	}
}

// addPod adds a pod of the namespace shop, with an interface for each definition.
func (f *fixture) addPod(name string, definitions ...string) {
	status := `{"name": "first", "default": true}`
	for _, d := range definitions {
		status += fmt.Sprintf(`, {"name": "shop/%s", "interface": "%[1]s", "ips": ["192.0.2.1"]}`, d)
	}
	f.create(PodResource, fmt.Sprintf(`kind: Pod, metadata: {namespace: shop, name: %s, annotations: {k8s.v1.cni.cncf.io/network-status: '[%s]'}},
		spec: {nodeName: n1}`, name, status))
}

func (f *fixture) addDefinition(name, network string) {
	f.create(DefinitionResource, fmt.Sprintf(`kind: NetworkAttachmentDefinition, metadata: {namespace: shop, name: %s}, spec: {config: '{"name": "%s"}'}`,
		name, network))
}

func (f *fixture) addMultiPolicy(name, definitions string) {
	f.create(kubepolicy.MultiPolicyResource, fmt.Sprintf(`kind: MultiNetworkPolicy, metadata: {namespace: shop, name: %s, annotations: {%s: "%s"}},
		spec: {ingress: [{from: [{podSelector: {}}]}]}`, name, policy.ForAnnotation, definitions))
}

// input returns that of a network, which is the primary one if its name is "pods". It needs the clock of synctest.
func (f *fixture) input(network string, attachments ...ipam.AttachmentRecord) policy.Input {
	f.Helper()
	for {
		if time.Sleep(time.Second); !f.p.Synced() {
			continue
		}
		_, err := f.p.Pods(f.Context(), attachments)
		if errors.Is(err, policy.ErrPending) {
			continue
		}
		in, inputErr := f.p.Input(network, network == "pods")
		if err := errors.Join(err, inputErr); err != nil {
			f.Fatal(err)
		}
		return in
	}
}

func guarded(pod, network, ifName string) ipam.AttachmentRecord {
	return ipam.AttachmentRecord{Owner: "shop/" + pod, Attachment: ipam.AttachmentID{Network: network, IfName: ifName},
		Shared: ipam.SharedResources{Guard: true}, Addresses: []netip.Addr{netip.MustParseAddr("10.5.0.2")}}
}

// TestInput: the policies of a secondary network get all pods of this node: the API server may not know their addresses yet.
func TestInput(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.addDefinition("lan-a", "lan")
		f.addDefinition("lan-b", "lan")
		f.addPod("a", "lan-a", "lan-b")
		f.addPod("b", "dmz")
		f.addPod("c")
		f.addMultiPolicy("both", "lan-a, dmz")
		f.addMultiPolicy("one", "lan-a")
		f.watch(PoliciesConfig{})
		in, got := f.input("lan"), ""
		for _, pod := range in.Pods {
			got += fmt.Sprintf("%s %d %d, ", pod.Name.Name, len(pod.Addresses), len(pod.SecondaryAddresses["dmz"]))
		}
		for _, p := range in.Policies {
			got += fmt.Sprint(p.Name, in.PeerNetworks[p])
		}
		if want := "a 2 0, b 0 1, c 0 0, both[dmz]one[]"; got != want {
			t.Errorf("pods with their addresses on lan and dmz, and policies with the networks of their peers: %s, want %s", got, want)
		}
		if in := f.input("old", guarded("a", "old", "lan-a")); len(in.Policies) != 2 {
			t.Errorf("a pod that started before its network was renamed has %d policies, want 2", len(in.Policies))
		}
	})
}

// TestPoliciesElsewhere: the compiler gets only the policies of namespaces with pods here. The network has policies all the same, so
// the first pod of another namespace waits for its own.
func TestPoliciesElsewhere(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.watch(PoliciesConfig{})
		for _, want := range []bool{false, true} {
			if want {
				f.create(kubepolicy.PolicyResource, "kind: NetworkPolicy, metadata: {namespace: shop, name: p}")
				f.addMultiPolicy("p", "lan")
			}
			for _, network := range []string{"pods", "lan", "dmz"} {
				if in := f.input(network); in.HasPolicies() != (want && network != "dmz") || len(in.Policies) > 0 {
					t.Errorf("with policies %t: network %s has %+v", want, network, in)
				}
			}
		}
	})
}

// TestSets: the agent and the controller mean the same sets, on the primary network, on secondary ones, and on one that was renamed.
// Without a controller, the problems name the policies.
func TestSets(t *testing.T) {
	t.Parallel()
	f, server := newFixture(t), streamtest.NewServer(t)
	f.addDefinition("lan-a", "lan")
	f.addPod("a", "lan-a", "dmz")
	f.addMultiPolicy("multi", "lan-a, dmz")
	f.create(kubepolicy.PolicyResource, "kind: NetworkPolicy, metadata: {namespace: shop, name: primary}, spec: {ingress: [{from: [{podSelector: {}}]}]}")
	client := streamtest.NewClient(t, "n1")
	f.watch(PoliciesConfig{Controller: client})
	testutil.Eventually(t, "all objects", f.p.Synced)
	got := func() string {
		_, err := f.p.Pods(t.Context(), []ipam.AttachmentRecord{guarded("a", "pods", "eth0"), guarded("a", "old", "lan-a"), guarded("a", "dmz", "dmz")})
		text := fmt.Sprint(err)
		for _, network := range []string{"pods", "old", "dmz"} {
			in, _ := f.p.Input(network, network == "pods")
			var members []string
			for name, m := range f.p.stores[strings.TrimPrefix(network, "pods")].All() {
				if name == policy.ScopeOf(in.Policies[0], in.PeerNetworks[in.Policies[0]]).Sets[0].Name {
					members = append(members, m.Addr.String())
				}
			}
			slices.Sort(members)
			text += fmt.Sprint(" ", members)
		}
		for _, p := range f.p.Problems() {
			text += " " + p.Name + p.Message[strings.LastIndex(p.Message, ":"):]
		}
		return text
	}
	if got, want := got(), "<nil> [] [] [] AddressSetsUnknown: shop/multi, shop/primary"; got != want {
		t.Errorf("before the first controller: %s, want %s", got, want)
	}

	index := addressset.NewIndex(f.p.all.In)
	index.SetNetwork("shop/lan-a", "lan")
	index.SetPod("shop", "a", new(f.p.podOf(guarded("a", "", ""))))
	remote := &kubepolicy.Pod{Node: "n2"}
	for i, definition := range []string{"", "shop/lan-a", "shop/dmz", "shop/other"} {
		remote.Interfaces = append(remote.Interfaces, kubepolicy.Interface{Definition: definition, Addresses: []netip.Addr{netip.AddrFrom4([4]byte{10, 0, 0, byte(i)})}})
	}
	index.SetPod("shop", "remote", remote)
	stream.Handle(server.Server, addressset.Method, index.Serve)
	streamtest.Introduce(client, "n1", server)
	const sets = "<nil> [10.0.0.0] [10.0.0.1 10.0.0.2 192.0.2.1] [10.0.0.1 10.0.0.2 192.0.2.1]"
	testutil.Eventually(t, "the sets", func() bool { return got() == sets })
	server.Stop()
	testutil.Eventually(t, "stale sets", func() bool { return got() == sets+" AddressSetsStale: shop/multi, shop/primary" })
}

// TestServicesOnDemand: the agent watches Services only while a guarded pod of its node has an egress policy.
func TestServicesOnDemand(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.addPod("a")
		f.create(serviceResource, "kind: Service, metadata: {namespace: shop, name: web}, spec: {clusterIPs: [10.96.0.1]}")
		f.watch(PoliciesConfig{NeedsServices: func() bool { return true }})
		for i, spec := range []string{"{}", "{podSelector: {matchLabels: {app: other}}, policyTypes: [Egress]}", "{policyTypes: [Egress]}"} {
			f.create(kubepolicy.PolicyResource, fmt.Sprintf("kind: NetworkPolicy, metadata: {namespace: shop, name: p%d}, spec: %s", i, spec))
			in := f.input("pods", guarded("a", "pods", "eth0"))
			asked := slices.ContainsFunc(f.objects.Actions(), func(a clienttesting.Action) bool { return a.GetResource() == serviceResource })
			if want := i == 2; asked != want || (len(in.Services) == 1) != want {
				t.Errorf("with the policy %s, the agent has asked for Services: %t, and has %v", spec, asked, in.Services)
			}
		}
	})
}

// TestClusterPolicies: the policies apply while their CRD exists, in either version, to the networks that they name.
func TestClusterPolicies(t *testing.T) {
	t.Parallel()
	for served, other := range map[string]string{"v1beta1": "v1alpha2", "v1alpha2": "v1beta1"} {
		synctest.Test(t, func(t *testing.T) {
			f, resource := newFixture(t), kubepolicy.ClusterPolicyResource.WithVersion(served)
			notFound := apierrors.NewNotFound(kubepolicy.ClusterPolicyResource, "")
			f.objects.PrependReactor("list", resource.Resource, func(a clienttesting.Action) (bool, runtime.Object, error) {
				return a.GetResource().Version == other, nil, notFound
			})
			f.objects.PrependWatchReactor(resource.Resource, func(a clienttesting.Action) (bool, watch.Interface, error) {
				return a.GetResource().Version == other, nil, notFound
			})
			f.watch(PoliciesConfig{})
			want := func(network, want string) {
				t.Helper()
				in := f.input(network)
				var got []string
				for _, n := range in.ClusterPolicies {
					got = append(got, n.Name)
				}
				if strings.Join(got, " ") != want || in.HasPolicies() != (want != "") {
					t.Errorf("%s: network %s has the policies %q, want %q", served, network, got, want)
				}
			}
			want("pods", "")

			f.addDefinition("a", "lan")
			f.create(resource, `kind: ClusterNetworkPolicy, metadata: {name: primary}`)
			for name, networks := range map[string]string{"network": "lan", "definition": "shop/a", "typo": "lna"} {
				f.create(resource, `kind: ClusterNetworkPolicy, metadata: {name: `+name+`, annotations: {`+policy.ForAnnotation+`: `+networks+`}}`)
			}
			crd := &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Name: kubepolicy.ClusterPolicyResource.String()}}
			if err := f.meta.Tracker().Create(informer.CRDResource, crd, ""); err != nil {
				t.Fatal(err)
			}
			want("pods", "primary")
			want("lan", "definition network")
			want("dmz", "")
			if got := f.p.Problems(); len(got) != 1 || !strings.HasPrefix(got[0].Message, "ClusterNetworkPolicy typo names lna") {
				t.Errorf("the problems are %v", got)
			}
			if err := f.meta.Tracker().Delete(informer.CRDResource, "", crd.Name); err != nil {
				t.Fatal(err)
			}
			want("pods", "")
		})
	}
}

// TestInvalidPolicy: the event about an invalid policy names the policy as `kubectl events --for` looks for it. If the API server does not answer,
// Warn returns at once, also for many policies.
func TestInvalidPolicy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		client := fake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), map[schema.GroupVersionResource]string{EventResource: "EventList"})
		client.PrependReactor("create", "events", func(clienttesting.Action) (bool, runtime.Object, error) {
			time.Sleep(RequestTimeout)
			return false, nil, nil
		})
		p := &Policies{client: &Client{Log: slog.New(slog.DiscardHandler), Dynamic: client, warned: make(map[string]time.Time)}, invalid: make(chan *policy.PolicyError, maxInvalid)}
		go p.recordInvalid(t.Context())
		decoded, err := kubepolicy.Decode(&unstructured.Unstructured{Object: map[string]any{"apiVersion": "k8s.cni.cncf.io/v1beta1", "kind": "MultiNetworkPolicy",
			"metadata": map[string]any{"namespace": "default", "name": "db"}, "spec": "none"}})
		if err != nil {
			t.Fatal(err)
		}
		invalid := decoded.(*kubepolicy.Policy).Err
		began := time.Now()
		for range 2 * maxInvalid {
			p.Warn(invalid)
		}
		if d := time.Since(began); d > 0 {
			t.Errorf("Warn took %s", d)
		}
		time.Sleep(2 * RequestTimeout)
		events, err := client.Resource(EventResource).Namespace("default").List(t.Context(), metav1.ListOptions{})
		if err != nil || len(events.Items) != 1 {
			t.Fatalf("%d events, want 1: %v", len(events.Items), err)
		}
		want := map[string]any{"apiVersion": "k8s.cni.cncf.io/v1beta1", "kind": "MultiNetworkPolicy", "namespace": "default", "name": "db", "uid": ""}
		if diff := cmp.Diff(want, events.Items[0].Object["regarding"]); diff != "" {
			t.Errorf("(-want +got):\n%s", diff)
		}
	})
}

// TestUnusedPolicy: a policy that does not apply to the networks that it names gets an event, and is a problem of the node.
func TestUnusedPolicy(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		kind, namespace, networks string
		want                      string // a part of the note
	}{
		{"MultiNetworkPolicy", "shop", "lan", ""},
		{"MultiNetworkPolicy", "shop", "shop/lan lan, deleted", ""},
		{"MultiNetworkPolicy", "shop", "lan, lna, office/lan", "names lna, office/lan, but there is no such secondary network"},
		{"MultiNetworkPolicy", "shop", "pods", "names pods, but"},
		{"MultiNetworkPolicy", "shop", "", "applies to no network"},
		{"MultiNetworkPolicy", "elsewhere", "lna", ""},
		{"NetworkPolicy", "shop", "", ""},
		{"NetworkPolicy", "shop", "lan", "write a MultiNetworkPolicy"},
	} {
		synctest.Test(t, func(t *testing.T) {
			f, resource, annotations := newFixture(t), kubepolicy.MultiPolicyResource, ""
			if tt.kind == "NetworkPolicy" {
				resource = kubepolicy.PolicyResource
			}
			if tt.networks != "" {
				annotations = fmt.Sprintf("%s: %q", policy.ForAnnotation, tt.networks)
			}
			f.create(resource, fmt.Sprintf("kind: %s, metadata: {namespace: %s, name: p, annotations: {%s}}", tt.kind, tt.namespace, annotations))
			f.addDefinition("lan", "lan")
			f.addPod("web")
			f.watch(PoliciesConfig{})
			for range 2 {
				f.input("pods", guarded("web", "pods", "eth0"), guarded("web", "deleted", "net1"))
			}
			synctest.Wait()
			events, err := f.objects.Resource(EventResource).Namespace(tt.namespace).List(t.Context(), metav1.ListOptions{})
			if err != nil {
				t.Fatal(err)
			}
			if got := events.Items; tt.want == "" && len(got) > 0 || tt.want != "" && (len(got) != 1 || !strings.Contains(fmt.Sprint(got[0].Object["note"]), tt.want)) {
				t.Errorf("%s for %q: the events are %v, want %q", tt.kind, tt.networks, got, tt.want)
			}
			if got := f.p.Problems(); len(got) != len(events.Items) || !strings.Contains(fmt.Sprint(got), tt.want) {
				t.Errorf("%s for %q: the problems are %v, want %q", tt.kind, tt.networks, got, tt.want)
			}
		})
	}
}

// TestUnreported: if there are policies, other nodes need the addresses of guarded pods that the kubelet has not reported.
func TestUnreported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.addPod("new")
		f.addPod("unguarded")
		f.create(PodResource, "kind: Pod, metadata: {namespace: shop, name: reported}, spec: {nodeName: n1}, status: {podIPs: [{ip: 10.5.0.2}]}")
		attachments := []ipam.AttachmentRecord{guarded("new", "pods", "eth0"), guarded("reported", "pods", "eth0"), guarded("unguarded", "pods", "eth0")}
		attachments[2].Shared.Guard = false
		f.watch(PoliciesConfig{})
		if f.input("pods", attachments...); len(f.p.Unreported()) > 0 {
			t.Errorf("without policies: %v", f.p.Unreported())
		}
		f.create(kubepolicy.PolicyResource, "kind: NetworkPolicy, metadata: {namespace: office, name: p}")
		f.input("pods", attachments...)
		if got := f.p.Unreported(); len(got) != 1 || got[0].Owner != "shop/new" {
			t.Errorf("with a policy: %v", got)
		}
	})
}
