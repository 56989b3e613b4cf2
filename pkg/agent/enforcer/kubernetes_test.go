package enforcer

import (
	"context"
	"fmt"
	"strings"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic/fake"
	clienttesting "k8s.io/client-go/testing"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/kube/kubetest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestKubernetesProblems: policies of Kubernetes that have no effect are problems until they are deleted. No node watches the pods
// of other nodes.
func TestKubernetesProblems(t *testing.T) {
	t.Parallel()
	policies := schema.GroupVersionResource{Group: "networking.k8s.io", Version: "v1", Resource: "networkpolicies"}
	const unguarded = "policy shop/p has no effect on containers without guard on network pods: pod shop/db"
	for _, tt := range []struct {
		name, spec, want string
		local            bool
	}{
		{"no guarded pod on the node", "{podSelector: {matchLabels: {app: db}}}", unguarded, true},
		{"beside guarded pods", "{podSelector: {matchLabels: {app: db}}}", unguarded, false},
		{"invalid", "{podSelector: {matchLabels: {app: none}}, ingress: [{from: [{ipBlock: {cidr: banana}}]}]}",
			"policy shop/p: spec.ingress[0].from[0].ipBlock.cidr: Invalid value", false},
	} {
		b, c := newBed(t), kubetest.Run(t)
		for resource, text := range map[schema.GroupVersionResource]string{
			kube.PodResource: "{apiVersion: v1, kind: Pod, metadata: {namespace: shop, name: db, labels: {app: db}}, spec: {nodeName: n1}}",
			policies:         "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {namespace: shop, name: p}, spec: " + tt.spec + "}",
		} {
			var o unstructured.Unstructured
			if err := yaml.Unmarshal([]byte(text), &o); err != nil {
				t.Fatal(err)
			}
			if _, err := c.Dynamic.Resource(resource).Namespace("shop").Create(t.Context(), &o, metav1.CreateOptions{}); err != nil {
				t.Fatal(err)
			}
		}
		b.Task.source, b.OnDemand, b.Watch = nil, tt.local, func(ctx context.Context, changed func()) Source {
			return c.WatchPolicies(ctx, changed, kube.PoliciesConfig{NeedsServices: func() bool { return true }})
		}
		problems := func() string {
			err := b.syncNow(func(now *state.Snapshot) {
				now.Ledger.Attachments = []ipam.AttachmentRecord{{Owner: "shop/db", Attachment: ipam.AttachmentID{Network: "pods", ContainerID: "4f1c", IfName: "eth0"}}}
			})
			if err != nil {
				t.Fatal(err)
			}
			return fmt.Sprint(b.ofPolicies)
		}
		var watched []string
		testutil.Eventually(t, tt.name+": the problem, and the watch of policies", func() bool {
			watched = nil
			for _, a := range c.Dynamic.(*fake.FakeDynamicClient).Actions() {
				if w, ok := a.(clienttesting.WatchAction); ok {
					watched = append(watched, a.GetResource().Resource+"?"+w.GetWatchRestrictions().Fields.String()+";")
				}
			}
			all := " " + strings.Join(watched, " ")
			return strings.Contains(problems(), tt.want) && strings.Contains(all, " networkpolicies?") && strings.Contains(all, " pods?")
		})
		if all := strings.Join(watched, " "); strings.Contains(all, "pods?;") || strings.Contains(all, "nodes?;") || strings.Contains(all, "services") {
			t.Errorf("%s: the node watches %s", tt.name, all)
		}
		testutil.Eventually(t, tt.name+": an event of the policy", func() bool {
			events, err := c.Dynamic.Resource(kube.EventResource).Namespace("shop").List(t.Context(), metav1.ListOptions{})
			return err == nil && len(events.Items) == 1 && (events.Items[0].Object["reason"] == "PolicyNotEnforced") == (tt.want == unguarded)
		})
		if err := c.Dynamic.Resource(policies).Namespace("shop").Delete(t.Context(), "p", metav1.DeleteOptions{}); err != nil {
			t.Fatal(err)
		}
		testutil.Eventually(t, tt.name+": the end of the problem", func() bool { return problems() == "[]" })
	}
}
