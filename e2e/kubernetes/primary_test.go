package kubernetes_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
)

// workloads run on the primary network.
const workloads = `apiVersion: apps/v1
kind: Deployment
metadata: {name: server}
spec:
  replicas: 4
  selector: {matchLabels: {app: server}}
  template:
    metadata: {labels: {app: server}}
    spec:
      terminationGracePeriodSeconds: 0
      topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: server}}}]
      containers:
        - {name: server, image: "registry.test/server:1", readinessProbe: {httpGet: {port: 80}, periodSeconds: 1}, livenessProbe: {tcpSocket: {port: 80}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: port}
spec:
  selector: {matchLabels: {app: port}}
  template:
    metadata: {labels: {app: port}}
    spec: {terminationGracePeriodSeconds: 0, containers: [{name: server, image: "registry.test/server:1", ports: [{containerPort: 80, hostPort: 8080}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec: {type: NodePort, ipFamilyPolicy: RequireDualStack, selector: {app: server}, ports: [{port: 80, nodePort: 30080}]}
---
apiVersion: v1
kind: Service
metadata: {name: dns}
spec: {clusterIP: 10.96.0.10, selector: {app: server}, ports: [{port: 53, protocol: UDP}]}
`

const probed = `apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: lan}
spec: {ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.200, end: 192.0.2.210}]}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata: {name: lan}
spec: {type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: lan}, namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}}
---
apiVersion: v1
kind: Pod
metadata: {name: probed, annotations: {k8s.v1.cni.cncf.io/networks: lan}}
spec: {terminationGracePeriodSeconds: 0, containers: [{name: server, image: "registry.test/server:1", readinessProbe: {httpGet: {port: 80}, periodSeconds: 1}}]}
`

// example returns the commands by which the guide creates the primary network of a type, with guard.
func example(t *testing.T, kind string) string {
	t.Helper()
	return commands(t, "conf/docs/guides/choose-a-network.md", "## "+kind, "sh")
}

// unguarded returns an example without guard.
func unguarded(t *testing.T, example string) string {
	t.Helper()
	before, after, ok := strings.Cut(example, "  guard: {}\n")
	if !ok {
		t.Fatalf("no guard in\n%s", example)
	}
	return before + after
}

// TestPrimary: underlay is the primary network of pods. Services, DNS, NodePort, hostPort, probes and both address families work.
// TestServicePolicy has hostgw with guard.
func TestPrimary(t *testing.T) {
	for _, tt := range []struct {
		kind, network string
		guard         bool
	}{
		{"HostGW", unguarded(t, example(t, "hostgw")), false},
		{"VXLAN", example(t, "vxlan"), true},
	} {
		t.Run(strings.ToLower(tt.kind), func(t *testing.T) {
			c := testPrimary(t, tt.network,
				fmt.Sprintf(otherPool, "{namespaceSelector: {}, mode: Routed, ipv4: {ranges: [{subnet: 10.72.0.0/16}]}}", fmt.Sprintf(`apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata: {name: more}
spec: {type: %s, ipam: {pool: more}}
---`, tt.kind)), "10.72.")
			if tt.guard {
				c.newWays(routed).checkPolicies()
			}
			// The kubelet probes a pod that has another interface on the network of the nodes.
			c.apply(probed)
			c.kubectl("wait", "--for=condition=Ready", "pod/probed", "--timeout=60s")
		})
	}
}

// TestServices: the same works if pods have only an interface on the network of their node, with an address there. They reach Service
// addresses that are added while they run. With guard, servers see their clients, whatever kube-proxy's mode and clusterCIDR are.
func TestServices(t *testing.T) {
	start := func(t *testing.T, network string) *cluster {
		return testPrimary(t, network, fmt.Sprintf(otherPool,
			"{namespaceSelector: {}, routes: [{dst: 0.0.0.0/0}], ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.200, end: 192.0.2.209, gateway: 192.0.2.1}]}}", ""), "192.0.2.20")
	}
	t.Run("macvlan without guard", func(t *testing.T) {
		c := start(t, unguarded(t, example(t, "macvlan")))
		c.newWays(onParent).checkNewAddresses()
		c.checkClientAddress("False Masqueraded")
	})
	t.Run("macvlan", func(t *testing.T) {
		c := start(t, example(t, "macvlan"))
		w := c.newWays(guardedOnParent)
		w.checkNewAddresses()
		c.checkClientAddress("True Preserved")
		w.checkPolicies()
		const others = "10.244.0.0/16,fd00:244::/56" // kube-proxy masquerades clients outside of these
		for _, p := range []proxy{{"nftables", others}, {"iptables", others}, {"iptables", ""}} {
			w.checkRestart(p)
			w.checkPolicies()
		}
		c.checkServicePolicy()
	})
	t.Run("ipvlan", func(t *testing.T) {
		c := start(t, example(t, "ipvlan"))
		w := c.newWays(guardedOnParent)
		w.checkNewAddresses()
		c.checkClientAddress("True Preserved")
		w.checkPolicies()
	})
}

// otherPool is a second pool, with its network if it is a routed one, and a pod that chooses it.
const otherPool = `apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: more}
spec: %s
---
%s
apiVersion: v1
kind: Pod
metadata: {name: chooses, annotations: {underlay-cni.github.io/pool: more}}
spec: {terminationGracePeriodSeconds: 0, containers: [{name: server, image: "registry.test/server:1"}]}
`

// checkOtherPool: a pod with an address of another pool reaches others and the API server, and they reach it.
func (c *cluster) checkOtherPool(documents, prefix, other string) {
	c.t.Helper()
	c.apply(documents)
	c.kubectl("wait", "--for=condition=Ready", "pod/chooses", "--timeout=60s")
	ip := c.kubectl("get", "pod", "chooses", "-o", "jsonpath={.status.podIP}")
	if !strings.HasPrefix(ip, prefix) {
		c.t.Errorf("the pod has %s, want %s*", ip, prefix)
	}
	for _, from := range [][2]string{{"chooses", "https://192.0.2.1:6443/version"}, {other, urlOf(ip)}} {
		if out, err := c.exec(from[0], "/server", from[1]); err != nil || !strings.Contains(out, "gitVersion") && !strings.Contains(out, "/ chooses") {
			c.t.Errorf("from %s: %s, %v", from[0], out, err)
		}
	}
}

func testPrimary(t *testing.T, network, more, prefix string) *cluster {
	c := newBareCluster(t)
	c.install("primaryNetwork=pods")
	// As Calico does when it stops.
	c.kubectl("patch", "node", "n1", "--subresource=status", `--patch={"status": {"conditions": [{"type": "NetworkUnavailable", "status": "True", "reason": "CalicoIsDown"}]}}`)
	c.script(network)
	c.apply(workloads)
	c.kubectl("wait", "--for=condition=Ready", "node", "--all", "--timeout=180s")
	c.kubectl("rollout", "status", "deployment/server", "--timeout=180s")
	c.kubectl("rollout", "status", "daemonset/port", "--timeout=180s")
	var pods struct {
		Items []struct {
			Metadata struct{ Name string }
			Status   struct{ PodIPs []struct{ IP string } }
		}
	}
	c.must(json.Unmarshal([]byte(c.kubectl("get", "pods", "-l", "app=server", "-o", "json")), &pods))
	var urls []string
	services := []string{"server"}
	for _, p := range pods.Items {
		if len(p.Status.PodIPs) != 2 {
			t.Errorf("%s has the addresses %v", p.Metadata.Name, p.Status.PodIPs)
		}
		for _, a := range p.Status.PodIPs {
			urls = append(urls, urlOf(a.IP))
		}
		// A Service of this pod alone, which it reaches, too.
		c.kubectl("label", "pod", p.Metadata.Name, "name="+p.Metadata.Name)
		c.apply(fmt.Sprintf("{apiVersion: v1, kind: Service, metadata: {name: %s}, spec: {ipFamilyPolicy: RequireDualStack, selector: {name: %[1]s}, ports: [{port: 80}]}}", p.Metadata.Name))
		services = append(services, p.Metadata.Name)
	}
	for _, s := range services {
		for _, a := range strings.Fields(c.kubectl("get", "service", s, "-o", "jsonpath={.spec.clusterIPs[0]} {.spec.clusterIPs[1]}")) {
			urls = append(urls, urlOf(a))
		}
	}
	const api = "https://10.96.0.1/version"
	for _, p := range pods.Items {
		c.eventually("kube-proxy has all Services", func() error {
			out, err := c.exec(p.Metadata.Name, "/server", urls[len(urls)-1])
			if err == nil && !strings.Contains(out, "/ server-") {
				err = errors.New(out)
			}
			return err
		})
		out, err := c.exec(p.Metadata.Name, append([]string{"/server", "a.test"}, urls...)...)
		c.must(err)
		for i, line := range strings.Split(strings.TrimSpace(out), "\n") {
			if i == 0 && !strings.Contains(line, "[192.0.2.53]") || i > 0 && !strings.Contains(line, "/ server-") {
				t.Errorf("from %s: %s", p.Metadata.Name, line)
			}
		}
		if out, err = c.exec(p.Metadata.Name, "/server", api); err != nil || !strings.Contains(out, "gitVersion") {
			t.Errorf("from %s: %s, %v", p.Metadata.Name, out, err)
		}
	}
	c.checkOtherPool(more, prefix, pods.Items[0].Metadata.Name)
	for _, n := range c.nodes {
		for port, name := range map[string]string{"30080": "server-", "8080": "port-"} {
			c.answers("http://"+n.address.String()+":"+port, name)
		}
	}
	return c
}

// answers checks that the pod with a name answers at a URL from outside of the nodes.
func (c *cluster) answers(url, name string) {
	c.t.Helper()
	c.eventually(name+" answers at "+url, func() error {
		out, err := c.cp.Exec(c.t.Context(), "curl", "-sS", "-m", "5", url)
		if err == nil && !strings.HasPrefix(out, name) {
			err = errors.New(out)
		}
		return err
	})
}

func urlOf(address string) string {
	if strings.Contains(address, ":") {
		address = "[" + address + "]"
	}
	return "http://" + address + "/"
}
