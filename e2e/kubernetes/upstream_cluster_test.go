//go:build upstream

package kubernetes_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"
)

const routedPool = `{mode: Routed, ipv4: {ranges: [{subnet: 10.71.0.0/16}]}, ipv6: {ranges: [{subnet: "fd00:71::/64"}]}}`

// upstreamNetworks has the specs of the IPPool and the Network, and the clusterCIDR of kube-proxy.
var upstreamNetworks = map[string]struct{ pool, network, clusterCIDR string }{
	"macvlan": {`{routes: [{dst: 0.0.0.0/0}, {dst: "::/0"}], ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.20, end: 192.0.2.254, gateway: 192.0.2.1}]},
  ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::1000", end: "2001:db8::1fff", gateway: "2001:db8::1"}]}}`,
		"{type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: pods}, guard: {}}", ""},
	"hostgw":    {routedPool, "{type: HostGW, ipam: {pool: pods}, guard: {}}", "10.71.0.0/16,fd00:71::/64"},
	"vxlan":     {routedPool, "{type: VXLAN, ipam: {pool: pods}, guard: {}}", "10.71.0.0/16,fd00:71::/64"},
	"reference": {clusterCIDR: "10.70.0.0/16,fd00:70::/64"},
}

// coreDNS is the DNS server of the cluster. No name exists outside of the cluster.
const coreDNS = `apiVersion: v1
kind: ServiceAccount
metadata: {name: coredns, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: coredns}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: coredns, namespace: kube-system}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns, namespace: kube-system}
data:
  Corefile: |
    .:53 {
      errors
      ready
      kubernetes cluster.local in-addr.arpa ip6.arpa {
        pods insecure
      }
      file /etc/coredns/root.zone .
    }
  root.zone: |
    . 5 IN SOA ns. admin. 1 3600 3600 3600 5
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: coredns, namespace: kube-system}
spec:
  selector: {matchLabels: {k8s-app: kube-dns}}
  template:
    metadata: {labels: {k8s-app: kube-dns}}
    spec:
      serviceAccountName: coredns
      containers:
        - name: coredns
          image: registry.test/agnhost:1
          command: [/coredns, -conf, /etc/coredns/Corefile]
          resources: {requests: {cpu: 100m}}
          readinessProbe: {httpGet: {path: /ready, port: 8181}, timeoutSeconds: 10}
          volumeMounts: [{name: config, mountPath: /etc/coredns}]
      volumes: [{name: config, configMap: {name: coredns}}]
---
apiVersion: v1
kind: Service
metadata: {name: kube-dns, namespace: kube-system, labels: {k8s-app: kube-dns}}
spec:
  clusterIP: 10.96.0.10
  selector: {k8s-app: kube-dns}
  ports: [{name: dns, port: 53, protocol: UDP}, {name: dns-tcp, port: 53}]
`

// likeAgnhost matches the images of the suites for which ours of agnhost stands. The specs give the others a command, or only need
// them to run.
var likeAgnhost = regexp.MustCompile(`(?m)^.*/(agnhost|distroless-iptables|glibc-dns-testing|nginx|pause):.*$`)

// upstreamCluster is a dual-stack cluster with DNS, whose nodes are in three zones.
type upstreamCluster struct {
	*cluster
	results results
	// logs is the folder for the logs of the specs and of the cluster.
	logs             string
	commit, versions string
}

// interruptible is a test whose context also ends by a signal, so that nothing waits for a cluster that the signal has ended.
type interruptible struct {
	testing.TB
	ctx context.Context
}

func (t interruptible) Context() context.Context { return t.ctx }

func startUpstreamCluster(t testing.TB, nodes int, r results) *upstreamCluster {
	t.Helper()
	network := upstreamNetworks[*upstreamNetwork]
	var more []string
	for i := 3; i <= nodes; i++ {
		more = append(more, fmt.Sprint("n", i))
	}
	// No other run builds a new image until the nodes have this one, and its commit is known.
	lock, err := os.Open(*programs)
	if err != nil {
		t.Fatal(err)
	}
	defer lock.Close()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_SH); err != nil {
		t.Fatal(err)
	}
	c := &upstreamCluster{results: r, cluster: startCluster(t, settings{
		proxyMode: *upstreamProxy, clusterCIDR: network.clusterCIDR, clusterDomain: "cluster.local", stacked: true, crowded: true,
	}, more...)}
	c.logs = filepath.Join(r.dir, time.Now().Format("20060102-150405-")+c.lab.Name)
	c.must(os.Mkdir(c.logs, 0o755))
	t.Cleanup(c.saveLogs)
	c.commit = c.built("commit")
	c.versions = strings.ReplaceAll(c.built("modules")+"\n"+c.built("coredns-version")+"\n"+strings.TrimSpace(c.shell(c.nodes[0],
		`uname -sr; containerd --version | cut -d' ' -f1,3; crun --version | sed -n 's/ version//p' | head -1`)), "\n", ", ")
	lock.Close()

	images := likeAgnhost.FindAllString(c.built("image-names"), -1)
	busybox := regexp.MustCompile(`.*/busybox:.*`).FindAllString(c.built("image-names"), -1)
	for i, n := range c.nodes {
		c.shell(n, "ctr --namespace k8s.io images tag registry.test/busybox:1 "+strings.Join(busybox, " "))
		c.shell(n, "sysctl -qw net.ipv6.conf.all.forwarding=1; ip route add default via 2001:db8::1; "+
			"ctr --namespace k8s.io images tag registry.test/agnhost:1 "+strings.Join(images, " "))
		c.kubectl("label", "node", n.name, fmt.Sprint("topology.kubernetes.io/zone=zone-", i%3))
	}
	c.kubectl("apply", "--server-side", "-f", filepath.Join(*programs, "clusterpolicy.yaml"))
	if network.network == "" {
		c.addReferenceNetwork()
	} else {
		c.install("primaryNetwork=pods")
		const object = "---\napiVersion: underlay-cni.github.io/v1alpha1\nkind: %s\nmetadata: {name: pods}\nspec: %s\n"
		c.apply(fmt.Sprintf(object+object, "IPPool", network.pool, "Network", network.network))
		c.killControllers()
	}
	c.kubectl("wait", "--for=condition=Ready", "node", "--all", "--timeout=5m")
	c.apply(coreDNS)
	c.kubectl("rollout", "status", "deployment/coredns", "--namespace=kube-system", "--timeout=5m")
	fmt.Printf("the cluster runs; logs: %s; kubectl: nsenter --all --target $(pgrep -f '^%s') %s --kubeconfig %s/admin.kubeconfig\n",
		c.logs, c.program("kube-scheduler"), filepath.Join(*programs, "kubectl"), c.dir)
	return c
}

// built returns the text of a file that upstream.sh has written.
func (c *upstreamCluster) built(file string) string {
	c.t.Helper()
	text, err := os.ReadFile(filepath.Join(*programs, file))
	c.must(err)
	return strings.TrimSpace(string(text))
}

// addReferenceNetwork is the network of newCluster, with IPv6.
func (c *upstreamCluster) addReferenceNetwork() {
	c.t.Helper()
	for i, n := range c.nodes {
		subnet := fmt.Sprintf("fd00:70:0:0:%d::/80", i+1)
		c.write(n.name+"/root/etc/cni/net.d/10-pods.conflist", fmt.Sprintf(`{"cniVersion": "1.0.0", "name": "pods", "plugins": [
			{"type": "ptp", "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.70.%d.0/24"}], [{"subnet": %q}]],
				"routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]}},
			{"type": "portmap", "capabilities": {"portMappings": true}}]}`, i+1, subnet))
		for _, other := range c.nodes {
			if other != n {
				c.must(other.IP(c.t.Context(), "route add "+subnet+" via "+n.address6()))
			}
		}
	}
}

// saveLogs copies the logs of Kubernetes, underlay and CoreDNS, which end with the cluster.
func (c *upstreamCluster) saveLogs() {
	const script = `shopt -s nullglob; cp --parents -r -t "$0" *.log n*/*.log n*/root/var/log/pods/{underlay,kube-system}_*`
	cmd := exec.Command("bash", "-c", script, c.logs)
	cmd.Dir = c.dir
	if out, err := cmd.CombinedOutput(); err != nil {
		c.t.Errorf("save the logs: %v\n%s", err, out)
	}
}
