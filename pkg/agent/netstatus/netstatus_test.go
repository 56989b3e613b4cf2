package netstatus

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic/fake"
	"k8s.io/client-go/metadata"
	metadatafake "k8s.io/client-go/metadata/fake"
	clienttesting "k8s.io/client-go/testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/kube/kubetest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// TestNewPods: policies of other nodes know the address of a pod before the kubelet reports it. The agent writes each annotation once, and tries
// again if the API server fails. It announces addresses only if there are policies.
func TestNewPods(t *testing.T) {
	t.Parallel()
	task := &Task{Client: kubetest.New(t)}
	var attachments []ipam.AttachmentRecord
	now := time.Now()
	for name, change := range map[string]func(*metav1.PartialObjectMetadata, *ipam.AttachmentRecord){
		"new":      func(*metav1.PartialObjectMetadata, *ipam.AttachmentRecord) {},
		"replaced": func(_ *metav1.PartialObjectMetadata, a *ipam.AttachmentRecord) { a.PodUID = "earlier" },
		"networks": func(m *metav1.PartialObjectMetadata, _ *ipam.AttachmentRecord) {
			m.Annotations[nad.NetworkAttachmentAnnot] = "lan"
		},
	} {
		m := &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: name, UID: types.UID(name), Annotations: make(map[string]string)}}
		a := ipam.AttachmentRecord{Owner: "default/" + name, PodUID: name, Since: now, Attachment: ipam.AttachmentID{Network: "pods", ContainerID: name, IfName: "eth0"},
			Shared: ipam.SharedResources{Guard: true}, Addresses: []netip.Addr{netip.MustParseAddr("10.5.0.2"), netip.MustParseAddr("fd00::2")}}
		change(m, &a)
		old := a // of a sandbox that the runtime has forgotten
		old.Since, old.Addresses = now.Add(-time.Minute), a.Addresses[1:]
		attachments = append(attachments, a, old)
		if err := task.Pods.GetStore().Add(m); err != nil {
			t.Fatal(err)
		}
	}
	var written []string
	var failure error
	task.Metadata = patchedPods(task, func(m *metav1.PartialObjectMetadata) error {
		if failure != nil {
			return failure
		}
		var status []nad.NetworkStatus
		if err := json.Unmarshal([]byte(m.Annotations[nad.NetworkStatusAnnot]), &status); err != nil {
			return err
		}
		written = append(written, fmt.Sprint(m.Name, " ", status[0].IPs, " ", status[0].Default))
		return nil
	})
	for _, tt := range []struct {
		step    string
		policy  bool
		failure error
		want    []string
	}{
		{"without policies", false, nil, nil},
		{"the API server fails", true, errors.New("connection refused"), nil},
		{"it responds", true, nil, []string{"new [10.5.0.2 fd00::2] true"}},
		{"again", true, nil, nil},
	} {
		snapshot := &state.Snapshot{Results: state.Results{Policies: &state.Policies{}}}
		if tt.policy {
			snapshot.Policies.Unreported = attachments
		}
		written, failure = nil, tt.failure
		if _, err := task.Sync(t.Context(), snapshot); !errors.Is(err, failure) {
			t.Errorf("%s: %v", tt.step, err)
		}
		if diff := cmp.Diff(tt.want, written); diff != "" {
			t.Errorf("%s (-want +got):\n%s", tt.step, diff)
		}
	}
}

// TestLostLease: the annotation has a leased address only while the pod has it, whether the agent or Multus has written it.
func TestLostLease(t *testing.T) {
	t.Parallel()
	for _, multus := range []bool{false, true} {
		task, now := &Task{Client: kubetest.New(t)}, new(state.Snapshot)
		m := &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "web", UID: "uid", Annotations: map[string]string{
			nad.NetworkStatusAnnot: `[{"name": "default/lan", "interface": "net1", "ips": ["192.0.2.7"]}]`}}}
		if err := task.Pods.GetStore().Add(m); err != nil {
			t.Fatal(err)
		}
		writes := 0
		task.Metadata = patchedPods(task, func(patched *metav1.PartialObjectMetadata) error { m = patched; writes++; return nil })
		lease := &ipam.Lease{Address: netip.MustParsePrefix("192.0.2.7/24")}
		now.Ledger.Attachments = []ipam.AttachmentRecord{{Owner: "default/web", PodUID: "uid", Attachment: ipam.AttachmentID{IfName: "net1"}, Lease: lease}}
		if !multus {
			writes-- // the agent has another format
			now.Ledger.Pods = []ipam.PodRecord{{Pod: "default/web", UID: "uid", Interfaces: []ipam.PodInterface{
				{Network: "default/lan", IfName: "net1", Result: []byte(`{"cniVersion": "1.0.0", "ips": [{"address": "192.0.2.7/24"}]}`)}}}}
		}
		for _, tt := range []struct {
			lost   string
			writes int
		}{{"", 0}, {"expired", 1}, {"expired", 1}, {"", 2}, {"", 2}} {
			lease.Lost = tt.lost
			_, err := task.Sync(t.Context(), now)
			if text := m.Annotations[nad.NetworkStatusAnnot]; err != nil || strings.Contains(text, "192.0.2.7") != (tt.lost == "") || writes != tt.writes {
				t.Errorf("Multus %v, %+v: after %d writes: %s, %v", multus, tt, writes, text, err)
			}
		}
	}
}

// patchedPods returns a client that patches the pods in the cache of a task, and calls patched for each.
func patchedPods(task *Task, patched func(*metav1.PartialObjectMetadata) error) metadata.Interface {
	client := metadatafake.NewSimpleMetadataClient(metadatafake.NewTestScheme())
	client.PrependReactor("patch", "pods", func(a clienttesting.Action) (bool, runtime.Object, error) {
		patch := a.(clienttesting.PatchAction)
		o, _, _ := task.Pods.GetStore().GetByKey(patch.GetNamespace() + "/" + patch.GetName())
		m := o.(*metav1.PartialObjectMetadata).DeepCopy()
		if err := json.Unmarshal(patch.GetPatch(), m); err != nil {
			return true, nil, err
		}
		if err := patched(m); err != nil {
			return true, nil, err
		}
		return true, m, task.Pods.GetStore().Update(m)
	})
	return client
}

// TestNewestRecord: after containerd has lost its state, a pod has the record of its old sandbox, too.
func TestNewestRecord(t *testing.T) {
	t.Parallel()
	task := &Task{Client: kubetest.New(t)}
	now, snapshot := time.Now(), &state.Snapshot{}
	for address, age := range map[string]time.Duration{"10.5.0.1": time.Hour, "10.5.0.2": 0, "10.5.0.3": time.Minute} {
		snapshot.Ledger.Pods = append(snapshot.Ledger.Pods, ipam.PodRecord{Pod: "default/web", UID: "web", Since: now.Add(-age), Interfaces: []ipam.PodInterface{
			{Network: "pods", IfName: "eth0", Result: json.RawMessage(`{"cniVersion": "1.0.0", "ips": [{"address": "` + address + `/24"}]}`)}}})
	}
	if err := task.Pods.GetStore().Add(&metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "web", UID: "web"}}); err != nil {
		t.Fatal(err)
	}
	var written []string
	task.Metadata = patchedPods(task, func(m *metav1.PartialObjectMetadata) error {
		written = append(written, m.Annotations[nad.NetworkStatusAnnot])
		return nil
	})
	for range 2 {
		if _, err := task.Sync(t.Context(), snapshot); err != nil {
			t.Fatal(err)
		}
	}
	if len(written) != 1 || !strings.Contains(written[0], `"10.5.0.2"`) {
		t.Errorf("written: %s; want 10.5.0.2 once", written)
	}
}

// TestWarnMissing: the event about a pod without its networks has the possible reasons, of which an error of the agent is one.
func TestWarnMissing(t *testing.T) {
	t.Parallel()
	for want, reason := range map[string]string{"it started before the agent": "", "delete the pod, so that its controller creates another one; the agent has this error: no configuration": "no configuration"} {
		client := fake.NewSimpleDynamicClientWithCustomListKinds(runtime.NewScheme(), map[schema.GroupVersionResource]string{kube.EventResource: "EventList"},
			&unstructured.Unstructured{Object: map[string]any{"apiVersion": "v1", "kind": "Pod", "status": map[string]any{"phase": "Running"},
				"metadata": map[string]any{"namespace": "default", "name": "web", "annotations": map[string]any{nad.NetworkAttachmentAnnot: "lan"}}}})
		task := &Task{Client: kubetest.New(t)}
		task.Dynamic = client
		pod := &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: "web", Annotations: map[string]string{nad.NetworkAttachmentAnnot: "lan"}, ResourceVersion: "1"}}
		if err := task.Pods.GetStore().Add(pod); err != nil {
			t.Fatal(err)
		}
		task.warnMissing(t.Context(), nil, state.CNIConf{Dir: "/net.d", Reason: reason})
		events, err := client.Resource(kube.EventResource).Namespace("default").List(t.Context(), metav1.ListOptions{})
		if err != nil || len(events.Items) != 1 || !strings.Contains(fmt.Sprint(events.Items[0].Object["note"]), want) {
			t.Errorf("%v, %v; want %q", events.Items, err, want)
		}
	}
}

// TestStatusOf: the annotation network-status has results of each cniVersion.
func TestStatusOf(t *testing.T) {
	t.Parallel()
	for _, result := range []string{
		`{"cniVersion": "0.2.0", "ip4": {"ip": "192.0.2.7/24"}}`,
		`{"cniVersion": "0.3.1", "ips": [{"version": "4", "address": "192.0.2.7/24"}]}`,
		`{"cniVersion": "1.1.0", "ips": [{"address": "192.0.2.7/24"}]}`,
	} {
		s, err := statusOf(ipam.PodInterface{Result: json.RawMessage(result)})
		if diff := cmp.Diff([]string{"192.0.2.7"}, s.IPs); err != nil || diff != "" {
			t.Errorf("%s: %v, addresses (-want +got):\n%s", result, err, diff)
		}
	}
}
