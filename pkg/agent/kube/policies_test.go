package kube

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic/fake"
	clienttesting "k8s.io/client-go/testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
)

// TestInput: the policies of a secondary network get the pods on it, and those of this node: the API server may not know their addresses yet.
func TestInput(t *testing.T) {
	t.Parallel()
	task := newClient(t)
	p := &Policies{client: task, pods: NewInformer(task.Dynamic, PodResource), policies: NewInformer(task.Dynamic, policyResource),
		multi: newOptionalInformer(NewInformer(task.Dynamic, multiPolicyResource))}
	object := func(name, key, value string) *unstructured.Unstructured {
		return &unstructured.Unstructured{Object: map[string]any{"metadata": map[string]any{"namespace": "default", "name": name, "annotations": map[string]any{policy.ForAnnotation: "lan-a"}},
			"spec": map[string]any{key: value}}}
	}
	multi, err := decodePolicy(object("db", "", ""))
	if err != nil {
		t.Fatal(err)
	}
	errs := []error{task.Definitions.GetStore().Add(object("lan-a", "config", `{"name": "lan"}`)), task.Definitions.GetStore().Add(object("lan-b", "config", `{"name": "lan"}`)),
		p.multi.GetStore().Add(multi)}
	for i, on := range []string{"lan-a lan-b", "dmz", ""} {
		for _, node := range []string{"n1", "n2"} {
			pod := &policyPod{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: fmt.Sprint(node, i)}, node: node, networks: []nad.NetworkStatus{{Name: "first", Default: true}}}
			for _, name := range strings.Fields(on) {
				pod.networks = append(pod.networks, nad.NetworkStatus{Name: "default/" + name, Interface: name, IPs: []string{"192.0.2.1"}})
			}
			errs = append(errs, p.pods.GetStore().Add(pod))
		}
	}
	renamed := ipam.AttachmentRecord{Owner: "default/n10", Attachment: ipam.AttachmentID{Network: "old", IfName: "lan-a"}}
	_, err = p.Pods(t.Context(), []ipam.AttachmentRecord{renamed})
	in, inputErr := p.Input("lan", false)
	if err := errors.Join(append(errs, err, inputErr)...); err != nil {
		t.Fatal(err)
	}
	got := make(map[string]int)
	for _, pod := range in.Pods {
		got[pod.Name.Name] += 1 + len(pod.Addresses)
	}
	remote, _ := in.Sets.Members(&policy.Set{Networks: []string{"dmz"}})
	got["remote"] = len(remote)
	if diff := cmp.Diff(map[string]int{"n10": 3, "n11": 1, "n12": 1, "remote": 2}, got); diff != "" {
		t.Errorf("pods, with 1 + the number of addresses (-want +got):\n%s", diff)
	}

	// A policy for two networks has peers on both, and another policy for one of them has not.
	other, err := decodePolicy(object("web", "", ""))
	if err := errors.Join(err, p.multi.GetStore().Add(other)); err != nil {
		t.Fatal(err)
	}
	multi.(*decodedPolicy).Annotations[policy.ForAnnotation] = "lan-a, dmz"
	if in, err = p.Input("lan", false); err != nil {
		t.Fatal(err)
	}
	if on := in.PeerNetworks; !slices.Contains(on[multi.(*decodedPolicy).NetworkPolicy], "dmz") || slices.Contains(on[other.(*decodedPolicy).NetworkPolicy], "dmz") {
		t.Errorf("secondary networks of peers: %v, want dmz for one policy only", slices.Collect(maps.Values(on)))
	}
	clear(got)
	for _, pod := range in.Pods {
		got[pod.Name.Name] += 1 + len(pod.Addresses) + len(pod.SecondaryAddresses["dmz"])
	}
	remote, _ = in.Sets.Members(&policy.Set{Networks: []string{"dmz"}})
	got["remote"] = len(remote)
	if diff := cmp.Diff(map[string]int{"n10": 3, "n11": 2, "n12": 1, "remote": 3}, got); diff != "" {
		t.Errorf("pods of two networks, with 1 + the number of addresses (-want +got):\n%s", diff)
	}

	if in, err := p.Input("old", false); err != nil || len(in.Policies) != 2 {
		t.Errorf("a pod that started before its network was renamed has %d policies, want 2: %v", len(in.Policies), err)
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
		decoded, err := decodePolicy(&unstructured.Unstructured{Object: map[string]any{"apiVersion": "k8s.cni.cncf.io/v1beta1", "kind": "MultiNetworkPolicy",
			"metadata": map[string]any{"namespace": "default", "name": "db"}, "spec": "none"}})
		if err != nil {
			t.Fatal(err)
		}
		invalid := decoded.(*decodedPolicy).err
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
		{"MultiNetworkPolicy", "default", "lan", ""},
		{"MultiNetworkPolicy", "default", "default/lan lan, deleted", ""},
		{"MultiNetworkPolicy", "default", "lan, lna, shop/lan", "names lna, shop/lan, but there is no such secondary network"},
		{"MultiNetworkPolicy", "default", "pods", "names pods, but"},
		{"MultiNetworkPolicy", "default", "", "applies to no network"},
		{"MultiNetworkPolicy", "elsewhere", "lna", ""},
		{"NetworkPolicy", "default", "", ""},
		{"NetworkPolicy", "default", "lan", "write a MultiNetworkPolicy"},
	} {
		task := newClient(t)
		synctest.Test(t, func(t *testing.T) {
			client := fake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), map[schema.GroupVersionResource]string{EventResource: "EventList"})
			task.Dynamic = client
			p := &Policies{client: task, pods: NewInformer(client, PodResource), policies: NewInformer(client, policyResource),
				multi: newOptionalInformer(NewInformer(client, multiPolicyResource)), unused: make(chan unusedPolicy, maxInvalid)}
			go p.recordInvalid(t.Context())
			object, definition := new(unstructured.Unstructured), new(unstructured.Unstructured)
			object.SetKind(tt.kind)
			object.SetNamespace(tt.namespace)
			if tt.networks != "" {
				object.SetAnnotations(map[string]string{policy.ForAnnotation: tt.networks})
			}
			definition.SetNamespace("default")
			definition.SetName("lan")
			store := p.multi.GetStore()
			if tt.kind == "NetworkPolicy" {
				store = p.policies.GetStore()
			}
			decoded, err := decodePolicy(object)
			errs := []error{err, store.Add(decoded), task.Definitions.GetStore().Add(definition),
				p.pods.GetStore().Add(&policyPod{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "web"}, node: "n1"})}
			for range 2 {
				_, err := p.Pods(t.Context(), []ipam.AttachmentRecord{{Attachment: ipam.AttachmentID{Network: "pods", IfName: "eth0"}},
					{Attachment: ipam.AttachmentID{Network: "deleted", IfName: "net1"}}})
				errs = append(errs, err)
			}
			synctest.Wait()
			events, err := client.Resource(EventResource).Namespace(tt.namespace).List(t.Context(), metav1.ListOptions{})
			if err := errors.Join(append(errs, err)...); err != nil {
				t.Fatal(err)
			}
			if got := events.Items; tt.want == "" && len(got) > 0 || tt.want != "" && (len(got) != 1 || !strings.Contains(fmt.Sprint(got[0].Object["note"]), tt.want)) {
				t.Errorf("%s for %q: the events are %v, want %q", tt.kind, tt.networks, got, tt.want)
			}
			if got := p.Problems(); len(got) != len(events.Items) || !strings.Contains(fmt.Sprint(got), tt.want) {
				t.Errorf("%s for %q: the problems are %v, want %q", tt.kind, tt.networks, got, tt.want)
			}
		})
	}
}

// TestPolicyNamespaces: policies use the namespaces that the task watches anyway.
func TestPolicyNamespaces(t *testing.T) {
	t.Parallel()
	task := newClient(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // no requests
	p, err := task.WatchPolicies(ctx, func() {}, true)
	if err != nil {
		t.Fatal(err)
	}
	if err := task.Namespaces.GetStore().Add(&metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Name: "default"}}); err != nil {
		t.Fatal(err)
	}
	if in, err := p.Input("pods", true); err != nil || len(in.Namespaces) != 1 {
		t.Errorf("%v, %v; want the namespace default", in.Namespaces, err)
	}
}

// TestUnreported: if there are policies, other nodes need the addresses of guarded pods that the kubelet has not reported. They take them
// from the annotation network-status.
func TestUnreported(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	p := &Policies{client: c, pods: NewInformer(c.Dynamic, PodResource), policies: NewInformer(c.Dynamic, policyResource)}
	var attachments []ipam.AttachmentRecord
	for _, name := range []string{"new", "reported", "unguarded"} {
		a := ipam.AttachmentRecord{Owner: "default/" + name, Attachment: ipam.AttachmentID{Network: "pods", ContainerID: name, IfName: "eth0"},
			Shared: ipam.SharedResources{Guard: name != "unguarded"}, Addresses: []netip.Addr{netip.MustParseAddr("10.5.0.2")}}
		pod := &policyPod{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: name}, node: "n1"}
		if name == "reported" {
			pod.addresses = a.Addresses
		}
		attachments = append(attachments, a)
		if err := p.pods.GetStore().Add(pod); err != nil {
			t.Fatal(err)
		}
	}
	if got := p.findUnreported(attachments); len(got) > 0 {
		t.Errorf("without policies: %v", got)
	}
	if err := p.policies.GetStore().Add(&metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "policy"}}); err != nil {
		t.Fatal(err)
	}
	if got := p.findUnreported(attachments); len(got) != 1 || got[0].Owner != "default/new" {
		t.Errorf("with a policy: %v", got)
	}
	remote := &policyPod{node: "n2", networks: []nad.NetworkStatus{{IPs: []string{"10.5.0.2", "fd00::2"}, Default: true}, {IPs: []string{"192.0.2.2"}}}}
	if got := fmt.Sprint(p.primaryAddresses(remote)); got != "[10.5.0.2 fd00::2]" {
		t.Errorf("a new pod of another node has %s", got)
	}
}
