package kubernetes_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
)

// TestRacks: n1 and n2 are in two racks behind a router, and n3 lacks the parent. One Deployment runs in both racks, and not
// on n3. The Network says why.
func TestRacks(t *testing.T) {
	c := newCluster(t, "n3")
	router := c.host("router")
	for i, n := range c.nodes[:2] {
		c.must(router.IP(t.Context(), fmt.Sprintf("link add rack%d up type veth peer name eth2 netns %s", i+1, n.ID),
			fmt.Sprintf("addr add 10.20.%d.1/24 dev rack%[1]d", i+1)))
		c.must(n.IP(t.Context(), "link set eth2 up"))
	}
	_, err := router.Exec(t.Context(), "sysctl", "-qw", "net.ipv4.ip_forward=1")
	c.must(err)
	c.install()
	c.kubectl("diff", "-f", "../../conf/kubernetes/scheduling.yaml") // fails if `make manifest` would change it
	const guide = "conf/docs/guides/racks.md"
	c.script(commands(t, guide, "## A subnet for each rack", "sh"))
	c.apply(`{"apiVersion": "underlay-cni.github.io/v1alpha1", "kind": "Network", "metadata": {"name": "lan.2"},
		"spec": {"type": "Segment", "namespaceSelector": {}}}`)
	c.says("the network works on 2 of 3 nodes, not on n3", "get", "network", "lan", "-o", "jsonpath={.status.conditions[0].message}")
	c.says(`the node has no interface "eth2"`, "describe", "networks.underlay-cni.github.io", "lan")
	c.script(commands(t, guide, "## Where a network works", "sh"))
	c.checkRequests()

	// The scheduler would like to use n3, too.
	c.apply(strings.Replace(deployment("web", 20), "DoNotSchedule", "ScheduleAnyway", 1))
	byNode := make(map[string][]pod)
	for _, p := range c.running("app=web", 20) {
		byNode[p.node] = append(byNode[p.node], p)
		if rack := "10.20." + p.node[1:] + "."; len(p.addresses) != 1 || !strings.HasPrefix(p.addresses[0], rack) {
			t.Errorf("%s on %s has %v", p.name, p.node, p.addresses)
		}
	}
	if len(byNode) != 2 || len(byNode["n1"]) < 2 || len(byNode["n2"]) < 2 {
		t.Fatalf("the pods are on %v", byNode)
	}
	c.reach(slices.Concat(byNode["n1"][:2], byNode["n2"][:2]))

	// The agent restores what a kubelet sets to zero when it registers again.
	resource := func(node string) []string {
		return []string{"get", "node", node, "-o", `jsonpath=[{.status.allocatable.underlay-cni\.github\.io/lan}]`}
	}
	const zero = `{"underlay-cni.github.io/lan": "0"}`
	c.kubectl("patch", "node", "n1", "--subresource=status", "--type=merge", `--patch={"status": {"capacity": `+zero+`, "allocatable": `+zero+`}}`)
	c.says("[10k]", resource("n1")...)

	// A node that loses its range keeps its pods, and gets no others. A pod that is put there says why it does not start.
	c.kubectl("label", "node", "n2", "rack-")
	c.says("[]", resource("n2")...)
	c.says(fmt.Sprintf("[%d]", len(byNode["n2"])), "get", "network", "lan", "-o", "jsonpath=[{.status.outdatedPods}]")
	c.kubectl("run", "pinned", "--image=registry.test/busybox:1", "--annotations=k8s.v1.cni.cncf.io/networks=lan", `--overrides={"spec": {"nodeName": "n2"}}`)
	c.event("Pod/pinned", "FailedCreatePodSandBox", "selects this node")
	c.reach([]pod{byNode["n1"][0], byNode["n2"][0]})
}

// says waits until the output of kubectl has a text.
func (c *cluster) says(text string, args ...string) {
	c.t.Helper()
	c.eventually(fmt.Sprintf("kubectl %q says %q", args, text), func() error {
		out, err := c.try(args...)
		if err == nil && !strings.Contains(out, text) {
			err = errors.New(out)
		}
		return err
	})
}

// checkRequests checks which resources a new pod requests for each form of its annotation. The namespace default has the
// networks lan and lan.2.
func (c *cluster) checkRequests() {
	c.t.Helper()
	c.apply(`{"apiVersion": "k8s.cni.cncf.io/v1", "kind": "NetworkAttachmentDefinition", "spec": {"config": "{}"}, "metadata": {"name": "copy",
		"labels": {"underlay-cni.github.io/network": "lan"}, "annotations": {"underlay-cni.github.io/resourceName": "underlay-cni.github.io/lan"}}}`)
	requests := func(namespace, annotation, spec string) string {
		c.write("pod.json", fmt.Sprintf(`{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "annotations": {"k8s.v1.cni.cncf.io/networks": %q}},
			"spec": {"containers": [{"name": "c", "image": "i", "resources": {"limits": {"cpu": "1"}}}]%s}}`, annotation, spec))
		var list map[string]string
		out := c.kubectl("create", "-n", namespace, "-f", c.dir+"/pod.json", "--dry-run=server", "-o", "jsonpath={.spec.containers[0].resources.requests}")
		c.must(json.Unmarshal([]byte(out), &list))
		return strings.ReplaceAll(strings.Join(slices.Sorted(maps.Keys(list)), " "), "underlay-cni.github.io/", "")
	}
	c.eventually("the API server knows the definitions", func() error {
		if got := requests("default", "lan, default/lan.2@net7", ""); got != "cpu lan lan.2" {
			return errors.New(got)
		}
		return nil
	})
	for _, tt := range []struct{ namespace, annotation, spec, want string }{
		{"default", "lan,lan", "", "cpu lan"},
		{"default", "copy, lan2, other/lan, foreign@lan", "", "cpu"},
		{"default", `[{"name": "foreign"}, {"cni-args": {"namespace": "x"}, "name": "lan", "ips": ["10.20.1.9"]}]`, "", "cpu lan"},
		{"default", `[{"namespace":"default","name":"lan.2"}]`, "", "cpu lan.2"},
		{"default", `[{"name": "lan", "namespace": "other"}, {"name": "lanx2", "cni-args": {"name": "lan"}}]`, "", "cpu"},
		{"default", `[{"name": `, "", "cpu"},
		{"default", "lan", `, "hostNetwork": true`, "cpu"},
		{"kube-public", "lan", "", "cpu"},
	} {
		if got := requests(tt.namespace, tt.annotation, tt.spec); got != tt.want {
			c.t.Errorf("%+v: the pod requests %q", tt, got)
		}
	}
}
