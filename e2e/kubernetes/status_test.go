package kubernetes_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// statusObjects are a pool of two addresses with its network, and pools and networks that cannot be used.
const statusObjects = `apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: few}
spec: {sticky: true, ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.200, end: 192.0.2.201}]}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata: {name: few}
spec: {type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: few}, namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: overlaps}
spec: {ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.199, end: 192.0.2.199}]}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: invalid}
spec: {ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.20, end: 192.0.2.10}]}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata: {name: overlaps}
spec: {type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: overlaps}, namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}}
---
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata: {name: taken, namespace: default}
spec: {config: '{"cniVersion": "1.0.0", "name": "taken", "type": "ptp"}'}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata: {name: taken}
spec: {type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: lan}, namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}}
`

// operatorResource is a resource of the Prometheus operator, with a kind and its plural.
const operatorResource = `apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: %[2]s.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: %[1]s, plural: %[2]s}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
---
`

// event waits for an event about an object.
func (c *cluster) event(object, reason, text string) {
	c.t.Helper()
	kind, name, _ := strings.Cut(object, "/")
	c.eventually(fmt.Sprintf("%s has the event %s", object, reason), func() error {
		out, err := c.try("get", "events", "--field-selector=type=Warning,reason="+reason+",involvedObject.kind="+kind+",involvedObject.name="+name, "-o", "jsonpath={.items[*].message}")
		if err == nil && !strings.Contains(out, text) {
			err = fmt.Errorf("the events say %q, want %q", out, text)
		}
		return err
	})
}

// TestStatus: what keeps a pool, a network or a pod from being used is in conditions and events.
func TestStatus(t *testing.T) {
	c := newCluster(t)
	c.apply(deployment("early", 1))
	c.kubectl("rollout", "status", "deployment/early", "--timeout=60s")
	c.apply(fmt.Sprintf(operatorResource, "PodMonitor", "podmonitors") + fmt.Sprintf(operatorResource, "PrometheusRule", "prometheusrules"))
	c.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=30s")
	c.install("podMonitor=true", "prometheusRule=true", "grafanaDashboard=true")
	c.kubectl("apply", "-f", "../../conf/examples/kubernetes/lan.yaml")
	c.kubectl("wait", "--for=condition=Ready", "ippool/lan", "network/lan", "--timeout=30s")
	c.event("Pod/"+strings.TrimSpace(c.kubectl("get", "pods", "-l", "app=early", "-o", "jsonpath={.items[0].metadata.name}")), "NetworksMissing", "delete the pod")

	if out := c.kubectl("get", "--raw", "/api/v1/nodes/http:n1:9142/proxy/metrics"); !strings.Contains(out, "underlay_datastore_connected 1") {
		t.Errorf("metrics: %.500s", out)
	}
	leaders := 0
	for _, n := range c.nodes { // each has one replica
		leaders += strings.Count(c.kubectl("get", "--raw", "/api/v1/nodes/http:"+n.name+":9143/proxy/metrics"), "\nunderlay_controller_leader 1")
	}
	if leaders != 1 {
		t.Errorf("%d controllers lead", leaders)
	}
	if out := c.kubectl("get", "--raw", "/metrics"); !strings.Contains(out, `apiserver_flowcontrol_dispatched_requests_total{flow_schema="underlay",priority_level="workload-high"}`) {
		t.Error("the requests of agents are not those of the FlowSchema")
	}
	const segment = `{"apiVersion": "underlay-cni.github.io/v1alpha1", "kind": "Network", "metadata": {"name": "segment"}, "spec": {"type": "Segment"}}`
	c.apply(segment)
	c.kubectl("wait", "--for=condition=Ready", "network/segment", "--timeout=30s")
	vni := c.kubectl("get", "network/segment", "-o", "jsonpath={.status.vni}")
	c.script("echo '" + segment + "' | kubectl replace -f -")
	c.kubectl("wait", "--for=jsonpath={.status.conditions[0].observedGeneration}="+c.kubectl("get", "network/segment", "-o", "jsonpath={.metadata.generation}"), "network/segment", "--timeout=30s")
	if out := c.kubectl("get", "network/segment", "-o", "jsonpath={.status.vni}{.spec.segment.vni}"); vni == "" || out != vni {
		t.Errorf("a network had the VNI %s, and has %s after it was replaced", vni, out)
	}
	c.apply(statusObjects)
	c.kubectl("wait", "--for=condition=Ready=False", "ippool/overlaps", "ippool/invalid", "network/overlaps", "network/taken", "--timeout=30s")
	for object, want := range map[string]string{
		"ippool/overlaps":  `Overlap 192.0.2.199-192.0.2.199 overlaps pool "lan", which is older`,
		"ippool/invalid":   `Invalid spec.ipv4.ranges[0].end: 192.0.2.10 comes before start 192.0.2.20`,
		"network/overlaps": `PoolNotReady pool "overlaps": 192.0.2`,
		"network/taken":    `DefinitionFailed NetworkAttachmentDefinition default/taken: exists already`,
	} {
		if out := c.kubectl("get", object, "-o", "jsonpath={.status.conditions[0].reason} {.status.conditions[0].message}"); !strings.HasPrefix(out, want) {
			t.Errorf("%s: %s, want %s", object, out, want)
		}
	}
	c.event("IPPool/overlaps", "Overlap", `overlaps pool "lan"`)
	c.kubectl("delete", "network-attachment-definition", "taken")
	c.kubectl("wait", "--for=condition=Ready", "network/taken", "--timeout=30s")
	t.Log(c.kubectl("get", "ipp,unet"))

	c.checkChart()
	c.apply(strings.ReplaceAll(statefulSet, "networks: lan", "networks: few"))
	db := c.running("app=db", 2)
	if out := c.kubectl("get", "ipb", "--no-headers", "-l", "underlay-cni.github.io/pool=few"); strings.Count(out, "\n") != 2 || !strings.Contains(out, db[0].name) {
		t.Errorf("the blocks of a pool:\n%s", out)
	}
	c.event("IPPool/few", "AlmostFull", "0 of 2 addresses are free (blocks of several addresses count as used")
	c.apply("apiVersion: v1\nkind: Pod\nmetadata: {name: late, annotations: {k8s.v1.cni.cncf.io/networks: few}}\nspec: {containers: [{name: c, image: 'registry.test/busybox:1', command: [/bin/busybox, sleep, infinity]}]}")
	c.event("Pod/late", "PoolFull", `pool "few" has no free address`)

	gateway := fmt.Sprintf(`--patch=[{"op": "add", "path": "/spec/ipv4/ranges/0/gateway", "value": %q}]`, db[0].addresses[0])
	c.kubectl("patch", "ippool/few", "--type=json", gateway)
	c.kubectl("wait", "--for=condition=Ready=False", "ippool/few", "network/few", "--timeout=30s")
	c.event("IPPool/few", "GatewayInUse", fmt.Sprintf("%s by default/%s on %s", db[0].addresses[0], db[0].name, db[0].node))
	c.kubectl("patch", "ippool/few", "--type=json", `--patch=[{"op": "remove", "path": "/spec/ipv4/ranges/0/gateway"}]`)
	c.kubectl("wait", "--for=condition=Ready", "ippool/few", "network/few", "--timeout=30s")

	i := 0
	if db[1].node == "n2" {
		i = 1
	}
	c.cutPower(c.nodes[1])
	c.kubectl("wait", "--for=condition=Ready=Unknown", "node/n2", "--timeout=60s")
	c.kubectl("delete", "pod", db[i].name, "--force")
	c.event("Pod/"+db[i].name, "AddressInUse", "run: kubectl taint node n2 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute")
}

// checkChart: the chart is valid, a typo in the values is refused, and an upgrade brings new fields of the custom resources.
func (c *cluster) checkChart() {
	c.t.Helper()
	helm := func(args ...string) (string, error) {
		return c.cp.Exec(c.t.Context(), append([]string{filepath.Join(*programs, "helm"), "--kubeconfig=" + filepath.Join(c.dir, "admin.kubeconfig"), "--namespace=underlay"}, args...)...)
	}
	if out, err := helm("lint", "--strict", chart); err != nil {
		c.t.Errorf("%v\n%s", err, out)
	}
	if _, err := helm("upgrade", "underlay", chart, "--set=podMonitr=true"); err == nil || !strings.Contains(err.Error(), "podMonitr") {
		c.t.Errorf("a value with a typo: %v", err)
	}
	out, err := helm("template", chart, "--kube-version=1.37", "--api-versions=networking.gke.io/v1,security.openshift.io/v1", "--set=k8sServiceHost=api.example")
	for want, n := range map[string]int{"kind: ResourceQuota": 1, "scc:privileged": 1, `KUBERNETES_SERVICE_HOST, value: "api.example"`: 2, `KUBERNETES_SERVICE_PORT, value: "6443"`: 2} {
		if strings.Count(out, want) != n {
			c.t.Errorf("the chart does not have %q %d times: %v", want, n, err)
		}
	}
	newer := c.t.TempDir()
	c.must(os.CopyFS(newer, os.DirFS(chart)))
	file := filepath.Join(newer, "templates", "crds.yaml")
	text, err := os.ReadFile(file)
	c.must(err)
	c.must(os.WriteFile(file, []byte(strings.Replace(string(text), "\n              quota:\n", "\n              color: {type: string}\n              quota:\n", 1)), 0o600))
	_, err = helm("upgrade", "underlay", newer, "--reuse-values")
	c.must(err)
	if out := c.kubectl("get", "crd", "ippools.underlay-cni.github.io", "-o", "jsonpath={.spec.versions[0].schema.openAPIV3Schema.properties.spec.properties.color.type}"); out != "string" {
		c.t.Errorf("the upgrade brought no new field: %q", out)
	}
}
