// Package kubernetes_test installs underlay in a Kubernetes cluster of real programs, and tests it there. `make test-kubernetes`
// builds the programs and runs it.
package kubernetes_test

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

var (
	programs = flag.String("programs", "", "folder with the programs of Kubernetes, which `make test-kubernetes` builds")
	keep     = flag.Bool("keep", false, "start a cluster and wait for a signal; see CONTRIBUTING.md")
)

func TestMain(m *testing.M) {
	flag.Parse()
	testutil.Isolate()
	os.Exit(m.Run())
}

// chart is the Helm chart of underlay.
const chart = "../../conf/kubernetes/chart"

// cluster is a Kubernetes cluster of real programs: a control plane and two nodes, each in a network namespace with eth1 on one
// switch. Unless it is a bare one, pods have a network of the reference plugins: 10.70.N.0/24 on node N.
type cluster struct {
	t     testing.TB
	dir   string
	lab   *lab.Lab
	cp    *lab.Host
	nodes []*node
	api   *exec.Cmd
	settings
}

// settings are how a cluster differs from the usual one.
type settings struct {
	// proxyMode is the mode of kube-proxy, if not nftables, and clusterCIDR its option of that name.
	proxyMode, clusterCIDR string
	// clusterDomain is the domain in which pods search for names.
	clusterDomain string
	// stacked puts the control plane on n1, as kubeadm does, so that the API server reaches pods. cp is then only a router.
	stacked bool
	// crowded is for hundreds of pods on few processors: containers start with crun, and Kubernetes notices changes no sooner
	// than it does by default.
	crowded bool
}

type node struct {
	*lab.Host
	name, dir string
	address   netip.Addr
	init      *exec.Cmd
}

func (n *node) address6() string { return "2001:db8::" + n.address.String()[len("192.0.2."):] }

// pid returns the ID of the node's first process, which is the child of unshare.
func (n *node) pid() (string, error) {
	children, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", n.init.Process.Pid))
	return strings.TrimSpace(string(children)), err
}

const kubeconfig = `{apiVersion: v1, kind: Config, current-context: c, contexts: [{name: c, context: {cluster: c, user: u}}],
clusters: [{name: c, cluster: {server: "https://%s:6443", certificate-authority: %s/certs/apiserver.crt}}],
users: [{name: u, user: {client-certificate: %[2]s/%[3]s.pem, client-key: %[2]s/%[3]s.key}}]}`

// newCluster starts a cluster, which ends with the test. more are the names of nodes beside n1 and n2.
func newCluster(t testing.TB, more ...string) *cluster {
	t.Helper()
	c := newBareCluster(t, more...)
	for i, n := range c.nodes {
		c.write(n.name+"/root/etc/cni/net.d/10-pods.conflist", fmt.Sprintf(`{"cniVersion": "1.0.0", "name": "pods", "plugins": [
			{"type": "ptp", "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.70.%d.0/24"}]], "routes": [{"dst": "0.0.0.0/0"}]}},
			{"type": "portmap", "capabilities": {"portMappings": true}}]}`, i+1))
	}
	c.kubectl("wait", "--for=condition=Ready", "node", "--all", "--timeout=180s")
	return c
}

// newBareCluster starts a cluster without a network for pods, so its nodes are not ready.
func newBareCluster(t testing.TB, more ...string) *cluster {
	t.Helper()
	return startCluster(t, settings{}, more...)
}

// startCluster starts a bare cluster with settings.
func startCluster(t testing.TB, s settings, more ...string) *cluster {
	t.Helper()
	c := &cluster{t: t, dir: t.TempDir(), lab: lab.Test(t), settings: s}
	t.Cleanup(c.removeCgroups) // after the end of the nodes
	c.build()
	ca := testutil.NewCA(t, c.dir, "ca")
	user := func(file, name string, groups ...string) {
		ca.Issue(t, name, groups...)
		c.write(file, fmt.Sprintf(kubeconfig, c.apiAddress(), c.dir, name))
	}
	user("admin.kubeconfig", "admin", "system:masters")
	user("controllers.kubeconfig", "system:kube-controller-manager")
	user("scheduler.kubeconfig", "system:kube-scheduler")
	user("proxy.kubeconfig", "system:kube-proxy")
	ca.Issue(t, "service-accounts")

	c.cp = c.host("cp", "192.0.2.1/24", "2001:db8::1/64")
	names := append([]string{"n1", "n2"}, more...)
	for i, name := range names {
		n := &node{name: name, dir: filepath.Join(c.dir, name), address: netip.MustParseAddr(fmt.Sprintf("192.0.2.1%d", i+1))}
		n.Host = c.host(n.name, n.address.String()+"/24", n.address6()+"/64")
		c.must(os.MkdirAll(filepath.Join(n.dir, "root", "etc", "cni", "net.d"), 0o755))
		user(name+"/kubelet.kubeconfig", "system:node:"+name, "system:nodes")
		c.nodes = append(c.nodes, n)
	}
	c.startControlPlane()
	for _, n := range c.nodes {
		c.startNode(n)
	}
	c.eventually("all nodes are registered", func() error {
		_, err := c.try(append([]string{"get", "node"}, names...)...)
		return err
	})
	return c
}

// build puts all programs and images into c.dir/bin.
func (c *cluster) build() {
	c.t.Helper()
	if *programs == "" {
		c.t.Fatal("this test needs the programs of Kubernetes; run make test-kubernetes")
	}
	bin := filepath.Join(c.dir, "bin")
	c.must(os.MkdirAll(filepath.Join(bin, "images"), 0o755))
	for _, name := range []string{"kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "kubelet", "kubectl"} {
		c.must(os.Symlink(filepath.Join(*programs, "hyperkube"), filepath.Join(bin, name)))
	}
	c.must(binaries.Reference(c.t.Context(), filepath.Join(bin, "cni"), "./plugins/main/ptp", "./plugins/main/loopback", "./plugins/ipam/host-local", "./plugins/meta/portmap"))
	files, err := filepath.Glob(filepath.Join(*programs, "images", "*.tar"))
	c.must(err)
	for _, f := range files {
		c.must(os.Symlink(f, filepath.Join(bin, "images", filepath.Base(f))))
	}
}

func (c *cluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) write(file, text string) {
	c.t.Helper()
	c.must(os.WriteFile(filepath.Join(c.dir, file), []byte(text), 0o600))
}

func (c *cluster) host(name string, addrs ...string) *lab.Host {
	c.t.Helper()
	prefixes := make([]netip.Prefix, len(addrs))
	for i, a := range addrs {
		prefixes[i] = netip.MustParsePrefix(a)
	}
	h, err := c.lab.AddHost(c.t.Context(), name, prefixes...)
	c.must(err)
	return h
}

// run starts a program in the namespace of a host. Its output is in c.dir/NAME.log.
func (c *cluster) run(h *lab.Host, program string, args ...string) *exec.Cmd {
	c.t.Helper()
	log, err := os.OpenFile(filepath.Join(c.dir, filepath.Base(program)+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	c.must(err)
	defer log.Close()
	cmd := exec.Command(program, args...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	c.must(h.Do(cmd.Start))
	c.t.Cleanup(func() {
		c.kill(cmd)
		if text, _ := os.ReadFile(log.Name()); c.t.Failed() {
			c.t.Logf("%s:\n%s", log.Name(), text[max(0, len(text)-500):])
		}
	})
	return cmd
}

func (c *cluster) kill(cmd *exec.Cmd) {
	if cmd.ProcessState == nil {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}
}

func (c *cluster) program(name string) string { return filepath.Join(c.dir, "bin", name) }

func (c *cluster) apiHost() *lab.Host {
	if c.stacked {
		return c.nodes[0].Host
	}
	return c.cp
}

func (c *cluster) apiAddress() string {
	if c.stacked {
		return "192.0.2.11"
	}
	return "192.0.2.1"
}

func (c *cluster) startControlPlane() {
	c.t.Helper()
	c.run(c.apiHost(), "etcd", "--data-dir="+filepath.Join(c.dir, "etcd"), "--listen-client-urls=http://127.0.0.1:2379", "--advertise-client-urls=http://127.0.0.1:2379",
		"--listen-peer-urls=http://127.0.0.1:2380", "--initial-advertise-peer-urls=http://127.0.0.1:2380", "--initial-cluster=default=http://127.0.0.1:2380")
	c.startAPI()
	file := func(name string) string { return filepath.Join(c.dir, name) }
	grace := "10s"
	if c.crowded {
		grace = "5m"
	}
	c.run(c.apiHost(), c.program("kube-controller-manager"), "--kubeconfig="+file("controllers.kubeconfig"), "--root-ca-file="+file("certs/apiserver.crt"),
		"--service-account-private-key-file="+file("service-accounts.key"), "--use-service-account-credentials", "--leader-elect=false", "--node-monitor-grace-period="+grace,
		"--kube-api-qps=100")
	c.run(c.apiHost(), c.program("kube-scheduler"), "--kubeconfig="+file("scheduler.kubeconfig"), "--leader-elect=false")
}

// startAPI starts the API server, and returns when it serves.
func (c *cluster) startAPI() {
	c.t.Helper()
	file := func(name string) string { return filepath.Join(c.dir, name) }
	c.api = c.run(c.apiHost(), c.program("kube-apiserver"), "--etcd-servers=http://127.0.0.1:2379", "--advertise-address="+c.apiAddress(), "--cert-dir="+file("certs"),
		"--client-ca-file="+file("ca.pem"), "--authorization-mode=Node,RBAC", "--enable-admission-plugins=NodeRestriction",
		"--kubelet-client-certificate="+file("admin.pem"), "--kubelet-client-key="+file("admin.key"), "--kubelet-preferred-address-types=InternalIP",
		"--service-account-issuer=https://kubernetes.default.svc", "--service-account-key-file="+file("service-accounts.pem"),
		"--service-account-signing-key-file="+file("service-accounts.key"), "--service-cluster-ip-range=10.96.0.0/16,fd00:96::/112", "--allow-privileged",
		fmt.Sprint("--enable-priority-and-fairness=", !c.crowded))
	c.eventually("the API server serves", func() error {
		_, err := c.try("get", "--raw", "/readyz")
		return err
	})
}

// cutPower ends all processes of a node and removes its network namespace, with those of its containers.
func (c *cluster) cutPower(n *node) {
	c.t.Helper()
	c.kill(n.init)
	c.must(n.Reboot(c.t.Context()))
}

// startNode boots a node. Its files outlive a power cut.
func (c *cluster) startNode(n *node) {
	c.t.Helper()
	routes := []string{"route add default via 192.0.2.1"}
	for i, other := range c.nodes {
		if other != n {
			routes = append(routes, fmt.Sprintf("route add 10.70.%d.0/24 via %s", i+1, other.address))
		}
	}
	c.must(n.IP(c.t.Context(), routes...))
	_, err := n.Exec(c.t.Context(), "sysctl", "-qw", "net.ipv4.ip_forward=1")
	c.must(err)
	script, err := filepath.Abs("node.sh")
	c.must(err)
	n.init = c.run(n.Host, "unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc", "--propagation=private",
		"env", "CGROUP="+c.cgroup()+n.name, "PROXY_MODE="+cmp.Or(c.proxyMode, "nftables"), "CLUSTER_CIDR="+c.clusterCIDR,
		"CLUSTER_DOMAIN="+c.clusterDomain, fmt.Sprint("CROWDED=", c.crowded), "bash", script, n.name, n.address.String()+","+n.address6(), n.dir)
}

// cgroup is how the names of the nodes' cgroups begin. Clusters that run at the same time have different ones.
func (c *cluster) cgroup() string { return "underlay-test-" + c.lab.Name + "-" }

// removeCgroups waits for the kernel to end the processes of the pods.
func (c *cluster) removeCgroups() {
	for range 100 {
		if exec.Command("find", "/sys/fs/cgroup", "-ignore_readdir_race", "-depth", "-type", "d", "-path", "*/"+c.cgroup()+"*", "-delete").Run() == nil {
			return
		}
		time.Sleep(200 * time.Millisecond)
	}
	c.t.Errorf("the cgroups %s* are left", c.cgroup())
}

// shell runs a script on a node, as its root.
func (c *cluster) shell(n *node, script string) string {
	c.t.Helper()
	out, err := c.tryShell(n, script)
	c.must(err)
	return out
}

func (c *cluster) tryShell(n *node, script string) (string, error) {
	pid, err := n.pid()
	if err != nil {
		return "", err
	}
	out, err := exec.CommandContext(c.t.Context(), "nsenter", "--target", pid, "--mount", "--uts", "--pid", "--net", "sh", "-euc", script).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w\n%s", script, err, out)
	}
	return string(out), nil
}

// try runs kubectl as an administrator, on the host of the control plane.
func (c *cluster) try(args ...string) (string, error) {
	return c.cp.Exec(c.t.Context(), append([]string{c.program("kubectl"), "--kubeconfig=" + filepath.Join(c.dir, "admin.kubeconfig")}, args...)...)
}

func (c *cluster) kubectl(args ...string) string {
	c.t.Helper()
	out, err := c.try(args...)
	c.must(err)
	return out
}

// apply applies YAML documents.
func (c *cluster) apply(documents string) {
	c.t.Helper()
	file := filepath.Join(c.t.TempDir(), "apply.yaml")
	c.must(os.WriteFile(file, []byte(documents), 0o600))
	c.kubectl("apply", "-f", file)
}

// install installs underlay with Helm. Each value is KEY=VALUE.
func (c *cluster) install(values ...string) {
	c.t.Helper()
	args := []string{filepath.Join(*programs, "helm"), "--kubeconfig=" + filepath.Join(c.dir, "admin.kubeconfig"), "upgrade", "--install", "underlay", chart,
		"--namespace=underlay", "--create-namespace"}
	for _, v := range values {
		args = append(args, "--set="+v)
	}
	_, err := c.cp.Exec(c.t.Context(), args...)
	c.must(err)
	c.waitInstalled()
}

// waitInstalled returns when the agents and the controller run.
func (c *cluster) waitInstalled() {
	c.t.Helper()
	c.debug()
	c.kubectl("rollout", "status", "daemonset/underlayd", "--namespace=underlay", "--timeout=180s")
	c.kubectl("rollout", "status", "deployment/underlay-controller", "--namespace=underlay", "--timeout=180s")
}

// debug logs what happened in the cluster if the test fails.
func (c *cluster) debug() {
	c.t.Cleanup(func() {
		if c.t.Failed() {
			for _, args := range [][]string{{"get", "events", "-A"}, {"get", "pods", "-A", "-o", "wide"}, {"logs", "-n", "underlay", "-l", "app.kubernetes.io/name=underlayd", "--prefix", "--tail=50"}} {
				out, err := exec.Command("ip", append([]string{"netns", "exec", c.cp.ID, c.program("kubectl"), "--kubeconfig=" + filepath.Join(c.dir, "admin.kubeconfig")}, args...)...).CombinedOutput()
				c.t.Logf("%v\n%s", err, out)
			}
		}
	})
}

// eventually repeats what fails for up to three minutes.
func (c *cluster) eventually(what string, try func() error) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 3*time.Minute)
	defer cancel()
	for {
		err := try()
		if err == nil {
			return
		}
		select {
		case <-ctx.Done():
			c.t.Fatalf("not in time: %s: %v", what, err)
		case <-time.After(200 * time.Millisecond):
		}
	}
}

// exec runs a command in a pod.
func (c *cluster) exec(pod string, argv ...string) (string, error) {
	return c.try(append([]string{"exec", pod, "--"}, argv...)...)
}

// TestKeep is no test: with -keep it starts a cluster to work with.
func TestKeep(t *testing.T) {
	if !*keep {
		return
	}
	c := newCluster(t)
	fmt.Printf("the cluster runs; kubectl: nsenter --all --target %d %s --kubeconfig %s/admin.kubeconfig\n", c.api.Process.Pid, c.program("kubectl"), c.dir)
	stop := make(chan os.Signal, 1)
	<-stop
}
