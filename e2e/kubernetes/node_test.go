package kubernetes_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

// createNetwork creates the pool and the network lan, and returns when pods may use them.
func (c *cluster) createNetwork() {
	c.t.Helper()
	c.kubectl("apply", "-f", "../../conf/examples/kubernetes/lan.yaml")
	c.eventually("the network can be used", func() error {
		_, err := c.try("get", "network-attachment-definitions", "lan")
		return err
	})
}

// TestRights: the token of a node may change the blocks of that node alone.
func TestRights(t *testing.T) {
	c := newCluster(t)
	// The controller starts although all nodes have taints.
	c.kubectl("taint", "nodes", "--all", "CriticalAddonsOnly=:NoSchedule", "dedicated=:NoSchedule")
	c.install("tolerations[0].key=dedicated", "tolerations[0].operator=Exists")
	c.kubectl("taint", "nodes", "--all", "CriticalAddonsOnly-", "dedicated-")
	c.createNetwork()
	c.apply(deployment("web", 4))
	c.running("app=web", 4)
	for _, taint := range []string{"underlay-cni.github.io/agent-not-ready=:NoSchedule", "x=:PreferNoSchedule"} {
		c.kubectl("taint", "node", "n1", taint)
	}
	c.eventually("the agent removes the startup taint alone", func() error {
		out, err := c.try("get", "node", "n1", "-o", "jsonpath={.spec.taints[*].key}")
		if err == nil && out != "x" {
			err = errors.New(out)
		}
		return err
	})
	agent := func(node string) (token string) {
		pod := c.kubectl("get", "pods", "-n", "underlay", "-l", "app.kubernetes.io/name=underlayd", "--field-selector=spec.nodeName="+node, "-o", "jsonpath={.items[0].metadata.name}")
		return strings.TrimSpace(c.kubectl("create", "token", "underlayd", "-n", "underlay", "--bound-object-kind=Pod", "--bound-object-name="+pod))
	}
	block := func(node string) string { // that a pod uses
		return "ipblock/" + strings.Fields(c.kubectl("get", "ipblocks", "--field-selector=spec.node="+node, "-o", "jsonpath={.items[?(@.spec.inUse==true)].metadata.name}"))[0]
	}
	own, other := block("n1"), block("n2")
	token := agent("n1")
	as := []string{"--token=" + token, "--server=https://192.0.2.1:6443", "--kubeconfig=/dev/null", "--certificate-authority=" + c.dir + "/certs/apiserver.crt"}
	patch := func(object, patch string) []string {
		return []string{"patch", object, "--type=merge", "--patch=" + patch}
	}
	const owner, missing = `{"spec": {"owner": "default/x"}}`, `{"metadata": {"ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "none", "uid": "1"}]}}`
	lease := append(patch("lease/node.n2", `{"spec": {"holderIdentity": "me"}}`), "-n", "underlay")
	const ofStatus, objects = "--subresource=status", "may write only the NodeEndpoint and the NodeState of its own node"
	node := func(name string) []string { return []string{"annotate", "node", name, "underlay-cni.github.io/x=y"} }
	for _, tt := range []struct {
		args    []string
		refused string // "" if it is permitted
	}{
		{patch(own, owner), ""},
		{patch(other, `{"spec": {"releaseRequestedAt": "2026-01-01T00:00:00.000000Z"}}`), ""},
		{patch(other, owner), "may change only the blocks of its own node"},
		{patch(other, `{"metadata": {"finalizers": null}}`), "may change only the blocks of its own node"},
		{patch(other, `{"metadata": {"labels": null}}`), "may change only the blocks of its own node"},
		{patch(other, `{"spec": {"pool": "other"}}`), "may change only the blocks of its own node"},
		{patch(other, missing), "may change only the blocks of its own node"},
		{[]string{"delete", other}, "may change only the blocks of its own node"},
		{patch("nodeendpoint/n1", `{"spec": {"hostname": "x"}}`), ""},
		{patch("nodeendpoint/n2", `{"spec": {"hostname": "x"}}`), objects},
		{patch("nodeendpoint/n1", missing), objects},
		{patch("nodeendpoint/n1", `{"metadata": {"ownerReferences": null}}`), objects},
		{patch("nodestate/n1", `{"metadata": {"finalizers": ["example.com/stay"]}}`), objects},
		{patch("nodestate/n2", `{"spec": {"epoch": 0}}`), objects},
		{append(patch("nodestate/n1", `{"status": {"conditions": []}}`), ofStatus), ""},
		{append(patch("nodestate/n2", `{"status": {"conditions": []}}`), ofStatus), objects},
		{[]string{"delete", "nodeendpoint/n2"}, "cannot delete resource"},
		{lease, "may change only the Lease of its own node"},
		{node("n1"), "may change only the status of its own Node"},
		{node("n2"), "may change only the status of its own Node"},
		{append(patch("node/n1", `{"status": {"phase": "Running"}}`), ofStatus), ""},
		{append(patch("node/n2", `{"status": {"phase": "Running"}}`), ofStatus), "may change only the status of its own Node"},
		{patch("node/n1", `{"metadata": {"labels": {"x": "y"}}}`), "may change only the status of its own Node"},
		{patch("node/n1", `{"spec": {"unschedulable": true}}`), "may change only the status of its own Node"},
		{patch("node/n1", `{"spec": {"taints": [{"key": "x", "effect": "NoSchedule"}]}}`), "may change only the status of its own Node"},
		{patch("node/n1", missing), "may change only the status of its own Node"},
		{patch("ippool/lan", `{"spec": {"sticky": true}}`), "cannot patch resource"},
		{[]string{"delete", "network", "lan"}, "cannot delete resource"},
		{[]string{"get", "secrets", "-A"}, "cannot list resource"},
	} {
		var out string
		err := errors.New("(Conflict)")
		for err != nil && strings.Contains(err.Error(), "(Conflict)") { // the object has changed meanwhile
			args := tt.args
			if strings.Contains(tt.refused, "its own") && args[0] != "delete" || tt.refused == "" { // agents replace objects
				c.write("object.json", c.kubectl(slices.Concat(args, []string{"--dry-run=server", "-o", "json"})...))
				args = []string{"replace", "-f", c.dir + "/object.json"}
				if slices.Contains(tt.args, ofStatus) {
					args = append(args, ofStatus)
				}
			}
			out, err = c.try(slices.Concat(as, args)...)
		}
		if tt.refused == "" && err != nil || tt.refused != "" && (err == nil || !strings.Contains(err.Error(), tt.refused)) {
			t.Errorf("%q: %s, %v; want %q", tt.args, out, err, tt.refused)
		}
	}
	c.kubectl("create", "rolebinding", "dev", "--clusterrole=edit", "--user=dev")
	c.kubectl("auth", "can-i", "create", "multi-networkpolicies.k8s.cni.cncf.io", "--as=dev") // fails if not
	const status = "k8s.v1.cni.cncf.io/network-status"
	for _, tt := range []struct {
		args    []string
		refused bool
	}{
		{[]string{"annotate", "pod", "-l", "app=web", "team=dev"}, false},
		{[]string{"annotate", "pod", "-l", "app=web", "--overwrite", status + "=[]"}, true},
		{[]string{"run", "forged", "--image=registry.test/busybox:1", "--annotations=" + status + "=[]"}, true},
	} {
		if out, err := c.try(append(tt.args, "--as=dev")...); (err != nil) != tt.refused || err != nil && !strings.Contains(err.Error(), "only those who may update the status of pods") {
			t.Errorf("a developer: %q: %s, %v", tt.args, out, err)
		}
	}

	const launcher = `--overrides={"metadata": {"ownerReferences": [{"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance", "name": "db", "uid": "1"}]}}`
	run := []string{"run", "virt-launcher-db-x", "--dry-run=server", "--image=registry.test/busybox:1", "--labels=kubevirt.io/created-by=1", launcher}
	c.kubectl(run...)
	for arg, refused := range map[string]string{
		"--as=dev": "only those who may update VirtualMachineInstances",
		"--annotations=underlay-cni.github.io/migration-source-ready={}": "only the agent of the pod's node writes it",
	} {
		if out, err := c.try(append(slices.Clone(run), arg)...); err == nil || !strings.Contains(err.Error(), refused) {
			t.Errorf("a launcher with %s: %s, %v", arg, out, err)
		}
	}

	// Agents may patch the status of a pod, but not read it, as kubectl would.
	pod := func(node string) string {
		return c.kubectl("get", "pods", "-l", "app=web", "--field-selector=spec.nodeName="+node, "-o", "jsonpath={.items[0].metadata.name}")
	}
	const refused = "may change only the status and annotations of pods on its own node"
	for _, tt := range []struct{ pod, metadata, want string }{
		{pod("n1"), `{"annotations": {"x": "y"}}`, `"x": "y"`},
		{pod("n1"), `{"labels": {"x": "y"}}`, refused},
		{pod("n2"), `{"annotations": {"x": "y"}}`, refused},
	} {
		out, err := c.cp.Exec(t.Context(), "curl", "--silent", "--show-error", "--cacert", c.dir+"/certs/apiserver.crt", "--header", "Authorization: Bearer "+token,
			"--request", "PATCH", "--header", "Content-Type: application/merge-patch+json", "--data", `{"metadata": `+tt.metadata+`}`,
			"https://192.0.2.1:6443/api/v1/namespaces/default/pods/"+tt.pod+"/status?pretty=true")
		if err != nil || !strings.Contains(out, tt.want) {
			t.Errorf("%s of %s: %s, %v; want %s", tt.metadata, tt.pod, out, err, tt.want)
		}
	}

	// Nodes that cannot run agents do not block a roll-out.
	c.kubectl("label", "node", "n1", "eks.amazonaws.com/compute-type=fargate")
	c.kubectl("label", "node", "n2", "type=virtual-kubelet")
	c.kubectl("wait", "--for=jsonpath={.status.desiredNumberScheduled}=0", "daemonset/underlayd", "--namespace=underlay", "--timeout=30s")
}

const statefulSet = `apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  replicas: 2
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}, annotations: {k8s.v1.cni.cncf.io/networks: lan}}
    spec:
      terminationGracePeriodSeconds: 0
      topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: db}}}]
      containers: [{name: c, image: "registry.test/busybox:1", command: [/bin/busybox, sleep, infinity]}]
`

// TestForceDelete: a pod that starts again on its node before its old container has ended has its address again, and alone.
func TestForceDelete(t *testing.T) {
	c := newCluster(t)
	c.install()
	c.createNetwork()
	c.kubectl("patch", "ippool", "lan", "--type=merge", `--patch={"spec": {"sticky": true}}`)
	set := strings.Replace(statefulSet, "terminationGracePeriodSeconds: 0", "terminationGracePeriodSeconds: 5\n      nodeSelector: {kubernetes.io/hostname: n1}", 1)
	c.apply(set)
	uid := func() string { return c.kubectl("get", "pod", "db-0", "-o", "jsonpath={.metadata.uid}") }
	before, old := c.running("app=db", 2), uid()
	c.kubectl("delete", "pod", "db-0", "--force", "--grace-period=0")
	after := c.running("app=db", 2)
	if uid() == old {
		t.Fatal("the pod was not replaced")
	}
	if fmt.Sprint(after) != fmt.Sprint(before) {
		t.Errorf("the pods are %v, before %v", after, before)
	}
	c.reach(after)
}

// TestNodeOff: after a power cut, the taint out-of-service moves the pod of a StatefulSet to another node, with its address. The old
// node takes nothing when it is back.
func TestNodeOff(t *testing.T) {
	c := newCluster(t)
	c.install()
	c.createNetwork()
	c.kubectl("patch", "ippool", "lan", "--type=merge", `--patch={"spec": {"sticky": true}}`)
	c.apply(statefulSet)
	before := make(map[string]pod)
	for _, p := range c.running("app=db", 2) {
		before[p.name] = p
	}
	// The worst case: another controller has to lead first.
	off, moves := c.nodes[1], ""
	if leader := c.kubectl("get", "lease", "leader", "--namespace=underlay", "-o", "jsonpath={.spec.holderIdentity}"); strings.HasPrefix(leader, c.nodes[0].name+",") {
		off = c.nodes[0]
	}
	for name, p := range before {
		if p.node == off.name {
			moves = name
		}
	}
	c.cutPower(off)
	c.eventually("the node is not ready", func() error {
		out, err := c.try("get", "node", off.name, "-o", `jsonpath={.status.conditions[?(@.type=="Ready")].status}`)
		if err == nil && out == "True" {
			err = errors.New("still ready")
		}
		return err
	})
	c.kubectl("taint", "node", off.name, "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute")
	began := time.Now()
	for _, p := range c.running("app=db", 2) {
		if fmt.Sprint(p.addresses) != fmt.Sprint(before[p.name].addresses) || p.node == off.name {
			t.Errorf("%s has %v on %s, before: %v on %s", p.name, p.addresses, p.node, before[p.name].addresses, before[p.name].node)
		}
	}
	t.Logf("%s runs elsewhere %v after the taint", moves, time.Since(began).Round(time.Second))

	c.startNode(off)
	c.kubectl("wait", "--for=condition=Ready", "node/"+off.name, "--timeout=180s")
	c.kubectl("taint", "node", off.name, "node.kubernetes.io/out-of-service-")
	c.apply(deployment("web", 6))
	c.reach(append(c.running("app=web", 6), c.running("app=db", 2)...))
}
