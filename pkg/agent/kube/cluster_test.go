package kube

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic/fake"
	metadatafake "k8s.io/client-go/metadata/fake"
	clienttesting "k8s.io/client-go/testing"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
)

// TestClusterPolicies: the policies apply while their CRD exists, in either version, to the networks that they name. The agent watches
// Nodes only for a policy with such a peer.
func TestClusterPolicies(t *testing.T) {
	t.Parallel()
	for served, other := range map[string]string{"v1beta1": "v1alpha2", "v1alpha2": "v1beta1"} {
		synctest.Test(t, func(t *testing.T) {
			resource := clusterPolicyResource.WithVersion(served)
			lists := make(map[schema.GroupVersionResource]string)
			for _, r := range []schema.GroupVersionResource{PodResource, NodeResource, EventResource, DefinitionResource, policyResource, multiPolicyResource,
				resource, clusterPolicyResource.WithVersion(other)} {
				lists[r] = r.Resource + "List"
			}
			objects, meta := fake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), lists), metadatafake.NewSimpleMetadataClient(metadatafake.NewTestScheme())
			notFound := apierrors.NewNotFound(clusterPolicyResource, "")
			objects.PrependReactor("list", resource.Resource, func(a clienttesting.Action) (bool, runtime.Object, error) {
				return a.GetResource().Version == other, nil, notFound
			})
			objects.PrependWatchReactor(resource.Resource, func(a clienttesting.Action) (bool, watch.Interface, error) {
				return a.GetResource().Version == other, nil, notFound
			})
			create := func(r schema.GroupVersionResource, text string) {
				o := new(unstructured.Unstructured)
				err := yaml.Unmarshal([]byte("{apiVersion: "+r.GroupVersion().String()+", "+text+"}"), o)
				if err := errors.Join(err, objects.Tracker().Create(r, o, o.GetNamespace())); err != nil {
					t.Fatal(err)
				}
			}
			c := NewWith(meta, objects, "n1", slog.New(slog.DiscardHandler))
			go func() { _ = c.Run(t.Context()) }() // it has no errors
			p, err := c.WatchPolicies(t.Context(), func() {}, false)
			if err != nil {
				t.Fatal(err)
			}
			input := func(network string, primary bool) (names []string, in policy.Input) {
				for time.Sleep(time.Second); !p.Synced(); {
					time.Sleep(time.Second)
				}
				_, err1 := p.Pods(t.Context(), nil)
				in, err2 := p.Input(network, primary)
				if err := errors.Join(err1, err2); err != nil {
					t.Fatal(err)
				}
				for _, n := range in.ClusterPolicies {
					names = append(names, n.Name)
				}
				slices.Sort(names)
				return names, in
			}
			want := func(network string, primary bool, want string) {
				t.Helper()
				if got, _ := input(network, primary); strings.Join(got, " ") != want {
					t.Errorf("%s: network %s has the policies %q, want %q", served, network, got, want)
				}
			}
			want("pods", true, "")

			create(DefinitionResource, `kind: NetworkAttachmentDefinition, metadata: {namespace: shop, name: a}, spec: {config: '{"name": "lan"}'}`)
			create(NodeResource, `kind: Node, metadata: {name: n2}, status: {addresses: [{address: n2}, {address: 192.0.2.2}]}`)
			create(resource, `kind: ClusterNetworkPolicy, metadata: {name: primary}`)
			for name, networks := range map[string]string{"network": "lan", "definition": "shop/a", "typo": "lna"} {
				create(resource, `kind: ClusterNetworkPolicy, metadata: {name: `+name+`, annotations: {`+policy.ForAnnotation+`: `+networks+`}}`)
			}
			crd := &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Name: clusterPolicyResource.String()}}
			if err := meta.Tracker().Create(crdResource, crd, ""); err != nil {
				t.Fatal(err)
			}
			want("pods", true, "primary")
			want("lan", false, "definition network")
			want("dmz", false, "")
			if got := p.Problems(); len(got) != 1 || !strings.HasPrefix(got[0].Message, "ClusterNetworkPolicy typo names lna") {
				t.Errorf("the problems are %v", got)
			}

			nodes := func() string {
				_, in := input("pods", true)
				return fmt.Sprint(in.Sets.Members(&policy.Set{Nodes: labels.Everything()}))
			}
			before := nodes()
			create(resource, `kind: ClusterNetworkPolicy, metadata: {name: nodes}, spec: {egress: [{to: [{nodes: {}}]}]}`)
			if got := before + ", " + nodes(); got != "[] false, [{192.0.2.2 0}] true" {
				t.Errorf("the nodes, before and with a policy for them: %s", got)
			}

			if err := meta.Tracker().Delete(crdResource, "", crd.Name); err != nil {
				t.Fatal(err)
			}
			want("pods", true, "")
			if p.cluster.nodes.running != nil {
				t.Error("the agent still watches Nodes")
			}
		})
	}
}
