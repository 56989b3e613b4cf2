package kubernetes_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
)

// deployment returns a Deployment whose pods are on the network lan, besides the primary one of the cluster.
func deployment(name string, replicas int) string {
	return fmt.Sprintf(`apiVersion: apps/v1
kind: Deployment
metadata: {name: %[1]s}
spec:
  replicas: %[2]d
  selector: {matchLabels: {app: %[1]s}}
  template:
    metadata:
      labels: {app: %[1]s}
      annotations: {k8s.v1.cni.cncf.io/networks: lan}
    spec:
      terminationGracePeriodSeconds: 0
      topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: %[1]s}}}]
      containers: [{name: c, image: "registry.test/busybox:1", command: [/bin/busybox, sleep, infinity]}]
`, name, replicas)
}

// pod is what the tests need to know of a pod.
type pod struct {
	name, node string
	addresses  []string // on the network lan
}

// running returns the pods with a label, once that many run.
func (c *cluster) running(label string, replicas int) (pods []pod) {
	c.t.Helper()
	c.eventually(fmt.Sprintf("%d pods with %s run", replicas, label), func() error {
		pods = nil
		var list struct {
			Items []struct {
				Metadata struct {
					Name              string
					DeletionTimestamp string
					Annotations       map[string]string
				}
				Spec   struct{ NodeName string }
				Status struct{ Phase string }
			}
		}
		text, err := c.try("get", "pods", "--selector="+label, "-o", "json")
		if err == nil {
			err = json.Unmarshal([]byte(text), &list)
		}
		if err != nil {
			return err
		}
		for _, i := range list.Items {
			if i.Metadata.DeletionTimestamp != "" {
				continue
			}
			var status []nad.NetworkStatus
			if err := json.Unmarshal([]byte(i.Metadata.Annotations[nad.NetworkStatusAnnot]), &status); err != nil || i.Status.Phase != "Running" {
				return fmt.Errorf("%s is %s, %v", i.Metadata.Name, i.Status.Phase, err)
			}
			p := pod{name: i.Metadata.Name, node: i.Spec.NodeName}
			for _, s := range status {
				if !s.Default {
					p.addresses = append(p.addresses, s.IPs...)
				}
			}
			pods = append(pods, p)
		}
		if len(pods) != replicas {
			return fmt.Errorf("%d run", len(pods))
		}
		return nil
	})
	return pods
}

// reach checks that each pod reaches the others.
func (c *cluster) reach(pods []pod) {
	c.t.Helper()
	seen := make(map[string]string)
	for _, p := range pods {
		var others []string
		for _, a := range p.addresses {
			if seen[a] != "" {
				c.t.Errorf("%s and %s have %s", seen[a], p.name, a)
			}
			seen[a] = p.name
		}
		for _, o := range pods {
			if o.name != p.name {
				others = append(others, o.addresses...)
			}
		}
		out, err := c.exec(p.name, "/bin/busybox", "sh", "-c", "for a in "+strings.Join(others, " ")+"; do for i in 1 2 3 4 5; do ping -c 1 -W 2 $a >/dev/null && continue 2; done; echo $a; done")
		if err != nil || out != "" {
			c.t.Errorf("%s on %s does not reach %q: %v", p.name, p.node, strings.Fields(out), err)
		}
	}
	if len(seen) != len(pods) {
		c.t.Errorf("%d pods have %d addresses", len(pods), len(seen))
	}
}

// commands returns the first block of a kind below a line of a document.
func commands(t testing.TB, document, line, kind string) string {
	t.Helper()
	text, err := os.ReadFile("../../" + document)
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(text), "\n"+line+"\n")
	_, block, _ := strings.Cut(section, "```"+kind+"\n")
	block, _, ok := strings.Cut(block, "\n```")
	if !ok {
		t.Fatalf("%s has no commands below %q", document, line)
	}
	return block
}

// script runs commands of a document in the root directory of the repository.
func (c *cluster) script(text string) string {
	c.t.Helper()
	out, err := c.cp.Exec(c.t.Context(), "env", "-C", "../..", "PATH="+filepath.Join(c.dir, "bin")+":"+os.Getenv("PATH"),
		"KUBECONFIG="+filepath.Join(c.dir, "admin.kubeconfig"), "sh", "-ec", text)
	c.must(err)
	return out
}

// alike reports whether two lines have the same words, but for those with a digit.
func alike(a, b string) bool {
	return slices.EqualFunc(strings.Fields(a), strings.Fields(b), func(a, b string) bool {
		const digits = "0123456789"
		return a == b || strings.ContainsAny(a, digits) && strings.ContainsAny(b, digits)
	})
}

// TestInstall: the commands of the README print what it says. The pods of both nodes have addresses of one pool and reach each other.
// Multus is not needed.
func TestInstall(t *testing.T) {
	manifests := func() []byte {
		ours, err := os.ReadFile("../../conf/kubernetes/underlay.yaml")
		npwg, npwgErr := os.ReadFile("../../conf/kubernetes/crds/npwg.yaml")
		if err := errors.Join(err, npwgErr); err != nil {
			t.Fatal(err)
		}
		return append(ours, npwg...)
	}
	committed := manifests()
	if out, err := exec.Command("make", "-C", "../..", "-s", "manifest", "HELM="+filepath.Join(*programs, "helm")).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	if !bytes.Equal(manifests(), committed) {
		t.Error("run make manifest, and commit the result")
	}

	c := newCluster(t)
	c.debug()
	var out string
	for _, line := range strings.Split(commands(t, "README.md", "## Kubernetes", "console"), "\n") {
		command, isCommand := strings.CutPrefix(line, "# ")
		if isCommand {
			out = c.script(command)
		} else if !slices.ContainsFunc(strings.Split(out, "\n"), func(l string) bool { return alike(line, l) }) {
			t.Errorf("%q is not in the output:\n%s", line, out)
		}
	}
	c.reach(c.running("app=web", 10))
	t.Log(c.kubectl("get", "ippools,networks,ipblocks"))
	c.kubectl("delete", "deployment", "web")
	c.eventually("the addresses are free", func() error {
		out, err := c.try("get", "ippool", "lan", "-o", "jsonpath={.status.free}")
		if err == nil && out != "100" {
			err = errors.New(out + " addresses are free")
		}
		return err
	})
}

// TestUninstall: without the agents, pods stay connected, end, and start. The cleanup leaves nothing on the nodes, and the commands after
// it nothing in the cluster but the resources that other projects use, too.
func TestUninstall(t *testing.T) {
	c := newCluster(t)
	c.install()
	c.createNetwork()
	c.apply(deployment("web", 4))
	pods := c.running("app=web", 4)
	_, err := c.cp.Exec(t.Context(), filepath.Join(*programs, "helm"), "--kubeconfig="+filepath.Join(c.dir, "admin.kubeconfig"), "uninstall", "underlay", "--namespace=underlay")
	c.must(err)
	c.eventually("the agents have ended", func() error {
		out, err := c.try("get", "pods", "-n", "underlay", "-o", "name")
		if err == nil && out != "" {
			err = errors.New(out)
		}
		return err
	})
	c.reach(pods)
	c.apply(deployment("new", 4)) // only on the primary network
	c.kubectl("rollout", "status", "deployment/new", "--timeout=180s")

	// The nodes are cleaned when no pod is attached any more.
	c.kubectl("apply", "-f", "../../conf/kubernetes/cleanup.yaml")
	c.eventually("the cleanup waits for pods", func() error {
		out, err := c.try("logs", "-n", "kube-system", "-l", "app.kubernetes.io/name=underlay-cleanup", "--prefix")
		if err == nil && strings.Count(out, "2 interfaces of pods are attached, such as that of default/web-") < 2 {
			err = errors.New(out)
		}
		return err
	})
	c.reach(pods)
	c.kubectl("delete", "deployment", "web", "--cascade=foreground", "--timeout=180s")
	c.script(commands(t, "conf/docs/operations/kubernetes.md", "The commands of steps 3 and 4:", "sh"))
	if out := c.kubectl("get", "nodes", "-o", "jsonpath={.items[*].metadata.annotations}"); strings.Contains(out, "underlay") {
		t.Errorf("the Nodes still have the annotations %s", out)
	}
	for _, n := range c.nodes {
		if out := c.shell(n, "find /opt/cni/bin /run /var/lib/underlay /var/log/underlay -name '*underlay*' ! -path '/run/containerd/*' -o -name '*.json' -path '*/underlay/*'; grep -l underlay /etc/cni/net.d/* || true"); strings.TrimSpace(strings.NewReplacer("/var/lib/underlay", "", "/var/log/underlay", "").Replace(out)) != "" {
			t.Errorf("%s still has:\n%s", n.name, out)
		}
	}
	c.kubectl("rollout", "restart", "deployment/new")
	c.kubectl("rollout", "status", "deployment/new", "--timeout=180s")

	c.script(commands(t, "conf/docs/operations/kubernetes.md", "These commands delete what is left, with all pools, networks, and NetworkAttachmentDefinitions that have this label:", "sh"))
	left := strings.Fields(c.kubectl("get", "-f", "../../conf/kubernetes/crds", "-f", "../../conf/kubernetes/underlay.yaml", "--ignore-not-found", "-o", "name"))
	if len(left) != 3 || slices.ContainsFunc(left, func(name string) bool { return !strings.HasSuffix(name, ".k8s.cni.cncf.io") }) {
		t.Errorf("the cluster still has %q", left)
	}
}

// TestMultus: Multus, installed later, uses the first file for the primary network of pods, and attaches them to the same networks, once. Without
// the agents, pods start that need no secondary network. Pods have DNS names for their secondary addresses, without Multus and with it.
func TestMultus(t *testing.T) {
	c := newCluster(t)
	c.install()
	c.createNetwork()
	names := c.followNamesGuide()
	names.check(names.killSandbox)
	c.apply(deployment("before", 2))
	before := c.running("app=before", 2)
	for _, n := range c.nodes {
		c.shell(n, fmt.Sprintf(`
			cp %s /opt/cni/bin/multus
			# With the path of a list as its clusterNetwork, Multus 4.2 loses the keys of the plugins, and each first DEL fails.
			mkdir /run/primary
			ln -s /etc/cni/net.d/00-underlay.conflist /run/primary/
			cat >/etc/cni/net.d/multus.new <<-END
				{"cniVersion": "1.0.0", "name": "multus", "type": "multus", "capabilities": {"portMappings": true},
				 "kubeconfig": "%s/admin.kubeconfig", "clusterNetwork": "/run/primary"}
			END
			mv /etc/cni/net.d/multus.new /etc/cni/net.d/00-multus.conf`, filepath.Join(*programs, "multus"), c.dir))
	}
	// The runtime reads the new file a moment later.
	c.eventually("Multus attaches pods", func() error {
		c.apply(deployment("one", 2))
		c.running("app=one", 2)
		out, err := c.try("get", "events", "--field-selector=reason=AddedInterface")
		if err == nil && !strings.Contains(out, "from default/lan") {
			c.kubectl("delete", "deployment", "one", "--cascade=foreground")
			err = errors.New(out)
		}
		return err
	})
	c.apply(deployment("web", 6))
	after := c.running("app=web", 6)
	c.reach(append(before, after...))
	c.kubectl("delete", "deployment", "before", "one", "web", "--cascade=foreground", "--timeout=180s")
	names.check()
	c.eventually("the addresses are free", func() error {
		out, err := c.try("get", "ippool", "lan", "-o", "jsonpath={.status.free}")
		if err == nil && out != "100" {
			err = errors.New(out + " addresses are free")
		}
		return err
	})

	// Other pods do not need the agents.
	c.kubectl("patch", "daemonset/underlayd", "-n", "underlay", `--patch={"spec": {"template": {"spec": {"nodeSelector": {"none": ""}}}}}`)
	c.kubectl("wait", "--for=delete", "pods", "-n", "underlay", "-l", "app.kubernetes.io/name=underlayd", "--timeout=60s")
	c.apply(strings.Replace(deployment("other", 2), "annotations: {k8s.v1.cni.cncf.io/networks: lan}", "", 1))
	c.kubectl("rollout", "status", "deployment/other", "--timeout=60s")
}

// TestSelection: the annotation may choose the address, the MAC, the interface and the default route. Or a DHCP server
// chooses the address.
func TestSelection(t *testing.T) {
	c := newCluster(t)
	c.install()
	c.createNetwork()
	const selection = `[{"name": "lan", "ips": ["192.0.2.150"], "mac": "02:00:00:00:00:07", "interface": "lan0", "default-route": ["192.0.2.1"]}]`
	c.apply(strings.Replace(deployment("one", 1), "{k8s.v1.cni.cncf.io/networks: lan}", "{k8s.v1.cni.cncf.io/networks: '"+selection+"'}", 1))
	p := c.running("app=one", 1)[0]
	out, err := c.exec(p.name, "/bin/busybox", "sh", "-c", "ip addr show lan0; ip route")
	c.must(err)
	for _, want := range []string{"192.0.2.150/24", "02:00:00:00:00:07", "default via 192.0.2.1 dev lan0"} {
		if !strings.Contains(out, want) {
			t.Errorf("%q is missing in:\n%s", want, out)
		}
	}
	if strings.Count(out, "default") != 1 {
		t.Errorf("default routes:\n%s", out)
	}
	c.checkDHCP(t)
}

// TestPoolAnnotation: a pod, or its namespace, chooses a pool. One that cannot be used is named in an event of the pod.
func TestPoolAnnotation(t *testing.T) {
	c := newCluster(t)
	c.install()
	c.createNetwork()
	c.kubectl("annotate", "namespace", "default", "underlay-cni.github.io/pool=web")
	c.apply(`apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: db}
spec: {namespaceSelector: {}, ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.50, end: 192.0.2.59}]}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: web}
spec: {namespaceSelector: {}, ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.60, end: 192.0.2.69}]}}
`)
	c.kubectl("wait", "--for=condition=Ready", "ippool/db", "ippool/web", "--timeout=30s")
	annotated := func(name, pool string) string {
		return strings.Replace(deployment(name, 2), "networks: lan}", "networks: lan, underlay-cni.github.io/pool: "+pool+"}", 1)
	}
	c.apply(deployment("of-namespace", 2) + "---\n" + annotated("of-pod", "db") + "---\n" + annotated("own", "lan") + "---\n" + annotated("unknown", "none"))
	var all []pod
	for label, prefix := range map[string]string{"of-namespace": "192.0.2.6", "of-pod": "192.0.2.5", "own": "192.0.2.1"} {
		for _, p := range c.running("app="+label, 2) {
			if all = append(all, p); len(p.addresses) != 1 || !strings.HasPrefix(p.addresses[0], prefix) {
				t.Errorf("%s has %v, want %s*", p.name, p.addresses, prefix)
			}
		}
	}
	c.reach(all)
	name := strings.Fields(c.kubectl("get", "pods", "-l", "app=unknown", "-o", "jsonpath={.items[*].metadata.name}"))[0]
	c.event("Pod/"+name, "FailedCreatePodSandBox", `annotation underlay-cni.github.io/pool of pod default/`+name+`: there is no pool "none"`)

	c.kubectl("patch", "ippool", "web", "--type=merge", `--patch={"spec": {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}}}`)
	c.apply("apiVersion: v1\nkind: Pod\nmetadata: {name: refused, annotations: {k8s.v1.cni.cncf.io/networks: lan}}\nspec: {containers: [{name: c, image: 'registry.test/busybox:1', command: [/bin/busybox, sleep, infinity]}]}")
	c.event("Pod/refused", "FailedCreatePodSandBox", `pool "web" is not allowed in the namespace`)

	// A deleted pool stays until its pods have ended.
	c.kubectl("wait", "--for=jsonpath={.status.usable}=10", "ippool/db", "--timeout=60s")
	c.kubectl("delete", "ippool", "db", "--wait=false")
	c.kubectl("wait", "--for=jsonpath={.status.conditions[0].reason}=Deleting", "ippool/db", "--timeout=60s")
	c.kubectl("delete", "deployment", "of-pod")
	c.kubectl("wait", "--for=delete", "ippool/db", "--timeout=180s")
}

// TestCrowd: 60 pods at once have addresses of their own. It prints the time beside that of pods without the network.
func TestCrowd(t *testing.T) {
	c := newCluster(t)
	c.install()
	c.createNetwork()
	const replicas = 60
	rollOut := func(name, manifest string) time.Duration {
		began := time.Now()
		c.apply(manifest)
		c.kubectl("rollout", "status", "deployment/"+name, "--timeout=180s")
		return time.Since(began)
	}
	without := rollOut("without", strings.Replace(deployment("without", replicas), "annotations: {k8s.v1.cni.cncf.io/networks: lan}", "", 1))
	c.kubectl("delete", "deployment", "without", "--cascade=foreground")
	with := rollOut("web", deployment("web", replicas))
	seen := make(map[string]bool)
	for _, p := range c.running("app=web", replicas) {
		for _, a := range p.addresses {
			seen[a] = true
		}
	}
	if len(seen) != replicas {
		t.Errorf("%d pods have %d addresses", replicas, len(seen))
	}
	t.Logf("%d pods on two nodes run after %.1f s, without the network after %.1f s", replicas, with.Seconds(), without.Seconds())
}
