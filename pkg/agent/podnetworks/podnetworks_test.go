package podnetworks

import (
	"context"
	"strings"
	"testing"
	"time"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic/fake"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/kube/kubetest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/netconf"
)

// TestPodNetworks: each network of a pod has an interface of its own, which is not that of the primary network.
func TestPodNetworks(t *testing.T) {
	t.Parallel()
	task := &Resolver{Client: kubetest.New(t)}
	task.State, _ = statetest.Run(t, state.Config{}, configured{})
	network := &unstructured.Unstructured{Object: map[string]any{"metadata": map[string]any{"namespace": "default", "name": "lan"},
		"spec": map[string]any{"config": `{"cniVersion": "1.0.0", "type": "macvlan"}`}}}
	if err := task.Definitions.GetStore().Add(kubepolicy.DefinitionOf(network)); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct{ annotation, want, err string }{
		{"lan", "net1", ""},
		{"lan@lan0", "lan0", ""},
		{"lan,lan@lan0,lan", "net1 lan0 net3", ""},
		{"lan@net2,lan,lan", "net2 net3 net4", ""},
		{"lan,lan@net1", "net2 net1", ""},
		{"lan@eth0", "", "network default/lan: interface eth0 is that of the pod's primary network"},
		{"lan@lan0,lan@lan0", "", "network default/lan: interface lan0 is requested for another network, too"},
	} {
		pod := &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "web", Annotations: map[string]string{nad.NetworkAttachmentAnnot: tt.annotation}}}
		if err := task.Pods.GetStore().Add(pod); err != nil {
			t.Fatal(err)
		}
		all, err := task.PodNetworks(t.Context(), "default/web", "")
		var got []string
		for _, n := range all {
			got = append(got, n.IfName)
		}
		if strings.Join(got, " ") != tt.want || (err == nil) != (tt.err == "") || err != nil && !strings.Contains(err.Error(), tt.err) {
			t.Errorf("%s: %s, %v; want %s%s", tt.annotation, got, err, tt.want, tt.err)
		}
	}
	pod := &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "web", Annotations: map[string]string{client.DefaultNetworkAnnotation: "lan"}}}
	if err := task.Pods.GetStore().Add(pod); err != nil {
		t.Fatal(err)
	}
	if _, err := task.PodNetworks(t.Context(), "default/web", ""); err == nil || !strings.Contains(err.Error(), "default-network needs Multus") {
		t.Errorf("another primary network: %v", err)
	}
}

func TestWaitStatus(t *testing.T) {
	t.Parallel()
	task := &Resolver{Client: kubetest.New(t)}
	for status, patience := range map[string]time.Duration{"": 50 * time.Millisecond, "[]": time.Minute} {
		pod := &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "web", Annotations: map[string]string{nad.NetworkStatusAnnot: status}}}
		if err := task.Pods.GetStore().Add(pod); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), patience)
		defer cancel()
		if err := task.WaitStatus(ctx, "default/web", ""); (err == nil) != (status != "") {
			t.Errorf("with the status %q: %v", status, err)
		}
	}
}

// TestConfig: pods use the definition of a network only in its namespace, and with the keys that this agent knows. What users write stays as it is,
// even if it is a copy with the label, and is for pods of its namespace, or for all if it is in "default".
func TestConfig(t *testing.T) {
	t.Parallel()
	definition := func(namespace, name string, labels map[string]any) *unstructured.Unstructured {
		return &unstructured.Unstructured{Object: map[string]any{"apiVersion": kube.DefinitionResource.GroupVersion().String(), "kind": "NetworkAttachmentDefinition",
			"metadata": map[string]any{"name": name, "namespace": namespace, "labels": labels}, "spec": map[string]any{"config": `{"newKey": 1}`}}}
	}
	client := fake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), map[schema.GroupVersionResource]string{kube.DefinitionResource: "NetworkAttachmentDefinitionList"})
	for _, d := range []*unstructured.Unstructured{
		definition("tenant-a", "lan", map[string]any{netconf.NetworkLabel: "lan"}), definition("tenant-a", "copy", map[string]any{netconf.NetworkLabel: "lan"}),
		definition("tenant-a", "own", nil), definition("default", "shared", nil),
	} {
		if _, err := client.Resource(kube.DefinitionResource).Namespace(d.GetNamespace()).Create(t.Context(), d, metav1.CreateOptions{}); err != nil {
			t.Fatal(err)
		}
	}
	store := datastoretest.NewFake()
	datastoretest.PutNetwork(t, datastore.Client{Backend: store}, "lan", "type: Segment, segment: {vni: 7}")
	task := &Resolver{Client: kubetest.New(t), State: statetest.Synced(t, store)}
	task.Dynamic = client
	for _, c := range []struct{ namespace, name, pod, want, err string }{
		{"tenant-a", "lan", "tenant-a", `"vni": 7`, ""},
		{"tenant-a", "own", "tenant-a", `{"newKey": 1}`, ""},
		{"tenant-a", "copy", "tenant-a", `{"newKey": 1}`, ""},
		{"default", "shared", "tenant-b", `{"newKey": 1}`, ""},
		{"tenant-a", "own", "tenant-b", "", `pods in the namespace "tenant-b" may not use NetworkAttachmentDefinition "own" of the namespace "tenant-a"; copy it to "tenant-b", or to "default" for all namespaces`},
		{"tenant-a", "lan", "tenant-b", "", `network "lan" is not allowed in the namespace "tenant-b"`},
	} {
		config, err := task.config(t.Context(), nad.NetworkSelectionElement{Namespace: c.namespace, Name: c.name}, c.pod)
		if (err == nil) != (c.err == "") || err != nil && !strings.Contains(err.Error(), c.err) || !strings.Contains(config, c.want) {
			t.Errorf("%s/%s for a pod in %s: %s, %v, want %s%s", c.namespace, c.name, c.pod, config, err, c.want, c.err)
		}
	}

}

// configured is the task that writes the configuration of pods, on a node without Multus.
type configured struct{}

func (configured) Schedule() state.Schedule { return state.Schedule{} }

func (configured) Sync(context.Context, *state.Snapshot) (state.Status, error) {
	return state.Status{Results: state.Results{CNIConf: &state.CNIConf{Written: true}}}, nil
}
