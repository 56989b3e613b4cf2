package pods

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic/fake"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/kube/kubetest"
)

func TestConditions(t *testing.T) {
	t.Parallel()
	pool := func(name string, created int64, subnet string) datastore.Pool {
		p := datastoretest.Pool(name, "mode: Flat, ipv4: {ranges: [{subnet: "+subnet+"}]}")
		p.Created, p.Revision = created, 7
		return p
	}
	deleting := pool("deleting", 3, "10.9.0.0/24")
	deleting.Deleting = true
	small := pool("small", 5, "10.7.0.0/24")
	small.Spec.BlockSize.IPv4, small.Spec.Quota.Total = 28, 15
	pools := []datastore.Pool{pool("lan", 1, "10.5.0.0/24"), pool("overlaps", 2, "10.5.0.0/25"), deleting, pool("invalid", 4, "10.6.0.0/24"), small}
	network := func(name, pool string) datastore.Network {
		return datastoretest.Network(name, "type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: "+pool+"}")
	}
	segment := datastoretest.Network("segment", "type: Segment")
	networks := []datastore.Network{network("lan", "lan"), network("overlaps", "overlaps"), network("none", "none"), network("taken", "lan"), network("partly", "lan"), segment}
	invalid := []*datastore.InvalidObject{{Object: datastore.Object{Kind: datastore.PoolKind, Meta: datastore.Meta{Name: "invalid"}}, Err: errors.New("bad subnet")}}
	got := make(map[string]string)
	for name, c := range poolConditions(pools, invalid) {
		got["pool "+name] = fmt.Sprint(c.revision, " ", c.reason, ": ", c.message)
	}
	for name, c := range networkConditions(networks, pools, invalid, map[string]definitionResult{"taken": {err: errors.New("exists already")}, "partly": {err: errors.New("a quota"), usable: true}, "lan": {usable: true}}) {
		got["network "+name] = c.reason + ": " + c.message
	}
	want := map[string]string{
		"pool lan":         "7 : ",
		"pool overlaps":    `7 Overlap: 10.5.0.1-10.5.0.126 overlaps pool "lan", which is older`,
		"pool deleting":    "7 Deleting: the pool is deleted as soon as no network and no container uses it",
		"pool invalid":     "0 Invalid: bad subnet",
		"pool small":       "7 QuotaTooSmall: spec.quota.total: 15 is less than 16, the addresses of one block of each family; nodes hold whole blocks",
		"network lan":      ": ",
		"network overlaps": `PoolNotReady: pool "overlaps": 10.5.0.1-10.5.0.126 overlaps pool "lan", which is older`,
		"network none":     `PoolNotReady: spec.ipam.pool: there is no valid pool "none"; create it first`,
		"network taken":    "DefinitionFailed: exists already",
		"network partly":   ": a quota",
		"network segment":  "VNIPending: the network has no VNI yet; the controller or the leading agent allocates one",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// TestStatusVNI: the status of a network has its VNI, but not one that another network has, or that its type does not need.
func TestStatusVNI(t *testing.T) {
	t.Parallel()
	network := func(name string, created int64, kind string, vni int) datastore.Network {
		n := datastoretest.Network(name, fmt.Sprintf("type: %s, segment: {vni: %d}", kind, vni))
		n.Created = created
		return n
	}
	status := map[string]any{}
	o := &unstructured.Unstructured{Object: map[string]any{"apiVersion": kube.GroupVersion.String(), "kind": "Network", "status": status}}
	for _, tt := range []struct {
		network datastore.Network
		changes bool
		want    any // status.vni afterwards
	}{
		{network("blue", 2, "Segment", 4096), true, 4096.0},
		{network("blue", 2, "Segment", 4096), false, 4096.0},
		{network("blue", 2, "Segment", 5000), true, 4096.0}, // red has it
		{network("blue", 2, "HostGW", 0), true, nil},
	} {
		c := networkConditions([]datastore.Network{network("red", 1, "Segment", 5000), tt.network}, nil, nil, nil)["blue"]
		patch, err := c.patch(o)
		if err != nil || (patch != nil) != tt.changes {
			t.Fatalf("%+v: %s, %v; want a change: %v", tt.network, patch, err, tt.changes)
		}
		var change struct{ Status map[string]any }
		if patch != nil && json.Unmarshal(patch, &change) != nil {
			t.Fatalf("%s", patch)
		}
		maps.Copy(status, change.Status)
		if status["vni"] != tt.want {
			t.Errorf("%+v: status %v", tt.network, status)
		}
	}
}

// TestWriteConditions: a condition is written once for each version of an object, and says when its status changed last.
func TestWriteConditions(t *testing.T) {
	t.Parallel()
	since := metav1.NewTime(time.Now().Add(-time.Hour).Truncate(time.Second))
	object := func(name string, generation int64, conditions ...any) *unstructured.Unstructured {
		return &unstructured.Unstructured{Object: map[string]any{"apiVersion": kube.GroupVersion.String(), "kind": "IPPool",
			"metadata": map[string]any{"name": name, "uid": name, "generation": generation, "resourceVersion": "5"},
			"status":   map[string]any{"free": int64(3), "conditions": conditions}}}
	}
	before := map[string]any{"type": "Ready", "status": "True", "reason": "Ready", "message": "", "observedGeneration": int64(1), "lastTransitionTime": since.UTC().Format(time.RFC3339)}
	client := fake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), map[schema.GroupVersionResource]string{kube.GroupVersion.WithResource("ippools"): "IPPoolList", kube.EventResource: "EventList"},
		object("new", 1), object("changed", 2, before), object("same", 1, before), object("overlaps", 1, before), object("newer", 1))
	task := &Task{Client: kubetest.New(t)}
	task.Dynamic = client
	want := map[string]condition{"new": {revision: 5}, "changed": {}, "same": {}, "overlaps": {reason: "Overlap", message: "overlaps another"}, "newer": {revision: 4}}
	if err := task.writeConditions(t.Context(), "ippools", want); err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{"new": "True Ready 1 now 3", "changed": "True Ready 2 before 3", "same": "True Ready 1 before 3", "overlaps": "False Overlap 1 now 3", "newer": ""} {
		o, err := client.Resource(kube.GroupVersion.WithResource("ippools")).Get(t.Context(), name, metav1.GetOptions{})
		if err != nil {
			t.Fatal(err)
		}
		got := ""
		conditions, _, _ := unstructured.NestedSlice(o.Object, "status", "conditions")
		for _, c := range conditions {
			c, when := c.(map[string]any), "now"
			if c["lastTransitionTime"] == before["lastTransitionTime"] {
				when = "before"
			}
			free, _, _ := unstructured.NestedInt64(o.Object, "status", "free")
			got = fmt.Sprint(c["status"], " ", c["reason"], " ", c["observedGeneration"], " ", when, " ", free)
		}
		if got != want {
			t.Errorf("%s: %q, want %q", name, got, want)
		}
	}
	patches := 0
	for _, a := range client.Actions() {
		if a.GetVerb() == "patch" {
			patches++
		}
	}
	if patches != 3 {
		t.Errorf("%d patches, want 3", patches)
	}

	// An event with the same reason is not repeated.
	about := kube.Reference{Name: "overlaps", Kind: "IPPool", UID: "overlaps"}
	task.Warn(t.Context(), about, "Overlap", "again")
	task.Warn(t.Context(), about, "AlmostFull", strings.Repeat("x", 2*kube.MaxNote))
	events, err := client.Resource(kube.EventResource).Namespace("default").List(t.Context(), metav1.ListOptions{})
	if err != nil || len(events.Items) != 2 {
		t.Fatalf("%d events, want 2: %v", len(events.Items), err)
	}
	for _, e := range events.Items {
		if note, _, _ := unstructured.NestedString(e.Object, "note"); e.Object["reason"] == "Overlap" && note != "overlaps another" || len(note) > kube.MaxNote {
			t.Errorf("event %v", e.Object)
		}
	}
}

// TestForeignDefinitions: the controller deletes only what it has made.
func TestForeignDefinitions(t *testing.T) {
	t.Parallel()
	definition := func(namespace, name string, labels map[string]any) *unstructured.Unstructured {
		return &unstructured.Unstructured{Object: map[string]any{"apiVersion": kube.DefinitionResource.GroupVersion().String(), "kind": "NetworkAttachmentDefinition",
			"metadata": map[string]any{"name": name, "namespace": namespace, "labels": labels}, "spec": map[string]any{"config": `{"newKey": 1}`}}}
	}
	client := fake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), map[schema.GroupVersionResource]string{kube.DefinitionResource: "NetworkAttachmentDefinitionList"})
	for _, d := range []*unstructured.Unstructured{
		definition("tenant-a", "lan", map[string]any{kube.NetworkLabel: "lan"}), definition("tenant-a", "copy", map[string]any{kube.NetworkLabel: "lan"}),
		definition("tenant-a", "own", nil), definition("default", "shared", nil),
	} {
		if _, err := client.Resource(kube.DefinitionResource).Namespace(d.GetNamespace()).Create(t.Context(), d, metav1.CreateOptions{}); err != nil {
			t.Fatal(err)
		}
	}
	task := &Task{Client: kubetest.New(t)}
	task.Dynamic = client
	if _, err := task.syncDefinitions(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	left, err := client.Resource(kube.DefinitionResource).List(t.Context(), metav1.ListOptions{})
	if err != nil || len(left.Items) != 3 {
		t.Errorf("%d definitions are left, %v; want copy, own and shared", len(left.Items), err)
	}
}

// TestIsOff: a node is off if an administrator says so by the taint, until it is ready again. If its Node was deleted, its containers may run.
func TestIsOff(t *testing.T) {
	t.Parallel()
	node := func(name, taint, ready string) *unstructured.Unstructured {
		return &unstructured.Unstructured{Object: map[string]any{"apiVersion": "v1", "kind": "Node", "metadata": map[string]any{"name": name},
			"spec":   map[string]any{"taints": []any{map[string]any{"key": taint}}},
			"status": map[string]any{"conditions": []any{map[string]any{"type": "Ready", "status": ready}}}}}
	}
	task := &Task{Client: kubetest.New(t)}
	task.Dynamic = fake.NewSimpleDynamicClient(runtime.NewScheme(), node("off", kube.OutOfService, "Unknown"), node("returned", kube.OutOfService, "True"), node("broken", kube.OutOfService, "False"),
		node("drained", "node.kubernetes.io/unschedulable", "Unknown"))
	for name, want := range map[datastore.NodeID]bool{"off": true, "returned": false, "broken": false, "drained": false, "deleted": false} {
		if off, err := task.IsOff(t.Context(), name); off != want || err != nil {
			t.Errorf("%s: %t, %v", name, off, err)
		}
	}
}
