package kubernetes_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
	authenticationv1 "k8s.io/api/authentication/v1"
	"k8s.io/apimachinery/pkg/api/meta"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/stream"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

const (
	// gateway is the address of this process on the subnet of the real hosts.
	gateway      = "172.31.0.1"
	apiAddress   = "127.0.0.1:6443"
	proxyAddress = gateway + ":443"
	// manifests has the chart with its defaults.
	manifests = "../../../conf/kubernetes/"
	ourAPI    = "/apis/" + v1alpha1.Group + "/v1alpha1/"
	// The names of the real hosts begin like this.
	agentPrefix, controllerPrefix = "node", "controller"
)

// cluster is the control plane with its fake objects, two controllers and two agents. Parts of the test add other agents.
type cluster struct {
	size
	dir    string
	lab    *lab.Lab
	etcd   *clientv3.Client
	admin  *http.Client
	server *os.Process
	proxy  *proxy
	// hosts is the number of real hosts so far.
	hosts       int
	controllers []*controller
	// clients are those of the fake nodes, whose NodeStates have their keys.
	clients []*stream.Client
	// pools have the fake blocks, by name.
	pools map[string]*pool
	// busy has ownPods guarded pods, and idle has a few. Nothing happens on idle after idleSince, the time of idleMark.
	busy, idle *node
	idleMark   int
	idleSince  time.Time
}

// controller is a replica on a host of its own.
type controller struct {
	*lab.Host
	*os.Process
	// metrics is the address with the port of those.
	metrics string
}

// newCluster starts a cluster, which ends with the test.
func newCluster(t *testing.T, s size) *cluster {
	if *programs == "" || *bin == "" {
		t.Fatal("this test needs the programs of Kubernetes; run make test-scale")
	}
	c := &cluster{size: s, dir: t.TempDir(), lab: lab.Test(t), admin: &http.Client{Transport: insecure()}}
	began := time.Now()
	report(t, "nodes", s.nodes)
	report(t, "pods", s.pods)
	c.linkPrograms(t)
	c.plug(t)
	c.startEtcd(t)
	c.writeFakes(t)
	c.startServer(t)
	c.proxy = newProxy(t)
	report(t, "start of the control plane, s", time.Since(began).Seconds())

	began = time.Now()
	c.controllers = []*controller{c.startController(t), c.startController(t)}
	for name := range c.pools {
		c.waitPool(t, name)
	}
	for _, r := range c.controllers {
		c.wait(t, func() error {
			_, err := r.Exec(t.Context(), c.program("underlay-controller"), "probe", "readyz", "--probe-socket="+c.file(r.Name+".sock"))
			return err
		})
	}
	report(t, "start of the controllers, s", time.Since(began).Seconds())
	c.startGuardedNodes(t)
	return c
}

func (c *cluster) file(name string) string    { return filepath.Join(c.dir, name) }
func (c *cluster) program(name string) string { return filepath.Join(c.dir, "bin", name) }

// linkPrograms collects all programs, the plugins under the names that they have on Kubernetes. Those of nodes run at a lower
// priority than the control plane.
func (c *cluster) linkPrograms(t *testing.T) {
	must(t, os.Mkdir(c.program(""), 0o755))
	for _, name := range []string{"kube-apiserver", "kubectl"} {
		must(t, os.Symlink(filepath.Join(*programs, "hyperkube"), c.program(name)))
	}
	for _, name := range []string{"underlay-controller", "underlay"} {
		must(t, os.Symlink(filepath.Join(*bin, name), c.program(name)))
	}
	nice, err := exec.LookPath("nice")
	must(t, err)
	for _, name := range []string{"underlayd", "underlay-macvlan", "underlay-vxlan"} {
		script := fmt.Appendf(nil, "#!/bin/sh\nexec %s -n 20 %q \"$@\"\n", nice, filepath.Join(*bin, strings.TrimPrefix(name, "underlay-")))
		must(t, os.WriteFile(c.program(name), script, 0o755))
	}
}

// ip runs commands of iproute2 in the namespace of this process.
func ip(t *testing.T, lines ...string) {
	t.Helper()
	cmd := exec.Command("ip", "-batch", "-")
	cmd.Stdin = strings.NewReader(strings.Join(lines, "\n"))
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%q: %v: %s", lines, err, out)
	}
}

// plug connects this process to the switch.
func (c *cluster) plug(t *testing.T) {
	must(t, c.lab.Switch.IP(t.Context(), fmt.Sprint("link add name gateway type veth peer name eth1 netns ", os.Getpid()), "link set dev gateway master br0 up"))
	t.Cleanup(func() { ip(t, "link delete eth1") })
	ip(t, "link set lo up", "link set eth1 up", "addr add "+gateway+"/16 dev eth1", "addr add 10.128.0.1/14 dev eth1")
}

// nextHost returns the name and the address of a new real host.
func (c *cluster) nextHost(prefix string) (string, netip.Prefix) {
	c.hosts++
	return fmt.Sprintf("%s%02d", prefix, c.hosts), netip.PrefixFrom(plus(netip.MustParseAddr(gateway), c.hosts), 16)
}

// startEtcd runs etcd in this process. Debian's is too old to let the API server answer lists from its cache.
func (c *cluster) startEtcd(t *testing.T) {
	conf := embed.NewConfig()
	conf.Dir, conf.UnsafeNoFsync, conf.LogLevel, conf.QuotaBackendBytes = c.file("etcd"), true, "fatal", 8<<30
	conf.SnapshotCount, conf.SnapshotCatchUpEntries = 100, 10 // it keeps these entries in memory
	conf.ListenClientUrls = []url.URL{{Scheme: "http", Host: "127.0.0.1:2379"}}
	server, err := embed.StartEtcd(conf)
	must(t, err)
	t.Cleanup(server.Close)
	<-server.Server.ReadyNotify()
	c.etcd = v3client.New(server.Server)
	t.Cleanup(func() { c.etcd.Close() })
}

// start starts a program by do, which may enter a network namespace. It ends with the test.
func (c *cluster) start(t *testing.T, name string, do func(func() error) error, cmd *exec.Cmd) *os.Process {
	log, err := os.Create(c.file(name + ".log"))
	must(t, err)
	defer log.Close()
	cmd.Stdout, cmd.Stderr = log, log
	must(t, do(cmd.Start))
	t.Cleanup(func() {
		_ = cmd.Process.Kill() // a part of the test may have done so
		_ = cmd.Wait()
		if text, _ := os.ReadFile(log.Name()); t.Failed() {
			t.Logf("%s:\n%s", name, e2etest.LastLines(text, 15))
		}
	})
	return cmd.Process
}

// startServer starts the API server, and installs the chart.
func (c *cluster) startServer(t *testing.T) {
	testutil.NewCA(t, c.dir, "accounts")
	must(t, os.WriteFile(c.file("tokens"), []byte("admin,admin,1,system:masters\n"), 0o600))
	cmd := exec.Command(c.program("kube-apiserver"), "--etcd-servers=http://127.0.0.1:2379", "--bind-address=127.0.0.1", "--advertise-address="+gateway,
		"--cert-dir="+c.file("certs"), "--token-auth-file="+c.file("tokens"), "--authorization-mode=RBAC", "--allow-privileged",
		"--service-account-issuer=https://kubernetes.default.svc", "--service-account-key-file="+c.file("accounts.pem"),
		"--service-account-signing-key-file="+c.file("accounts.key"), "--service-cluster-ip-range=10.96.0.0/16",
		// These need kube-controller-manager.
		"--disable-admission-plugins=ServiceAccount,TaintNodesByCondition", "--endpoint-reconciler-type=none")
	cmd.Env = append(os.Environ(), "GOMEMLIMIT=7GiB")
	c.server = c.start(t, "kube-apiserver", func(start func() error) error { return start() }, cmd)
	c.wait(t, func() error { return c.call(t, "GET", "/readyz", nil, nil) })
	out, err := exec.Command(c.program("kubectl"), "--kubeconfig="+c.kubeconfig(t, "admin", apiAddress, "admin"), "--cache-dir="+c.file("cache"),
		"apply", "--server-side", "--validate=false", "-f", manifests+"crds", "-f", manifests+"underlay.yaml").CombinedOutput()
	if err != nil {
		t.Fatalf("kubectl apply: %v\n%s", err, out)
	}
	// These return when the cache of the API server has all objects.
	for _, path := range []string{"/api/v1/pods", ourAPI + "ipblocks", ourAPI + "nodestates", ourAPI + "nodeendpoints"} {
		c.wait(t, func() error { return c.call(t, "GET", path+"?resourceVersion=0&labelSelector=none", nil, nil) })
	}
}

func (c *cluster) kubeconfig(t *testing.T, name, server, token string) string {
	const text = `{apiVersion: v1, kind: Config, current-context: c, contexts: [{name: c, context: {cluster: c, user: u}}],
clusters: [{name: c, cluster: {server: "https://%s", insecure-skip-tls-verify: true}}], users: [{name: u, user: {token: %s}}]}`
	file := c.file(name + ".kubeconfig")
	must(t, os.WriteFile(file, fmt.Appendf(nil, text, server, token), 0o600))
	return file
}

// credentials returns a kubeconfig with a token of a ServiceAccount of the chart, which leads through the proxy.
func (c *cluster) credentials(t *testing.T, name, account string, bound *authenticationv1.BoundObjectReference) string {
	token := authenticationv1.TokenRequest{Spec: authenticationv1.TokenRequestSpec{BoundObjectRef: bound, ExpirationSeconds: new(int64(36000))}}
	must(t, c.call(t, "POST", "/api/v1/namespaces/underlay/serviceaccounts/"+account+"/token", token, &token))
	c.proxy.addClient(name, token.Status.Token)
	return c.kubeconfig(t, name, proxyAddress, token.Status.Token)
}

func (c *cluster) startController(t *testing.T) *controller {
	name, address := c.nextHost(controllerPrefix)
	h, err := c.lab.AddHost(t.Context(), name, address)
	must(t, err)
	must(t, h.IP(t.Context(), "route add default via "+gateway))
	metrics := address.Addr().String() + ":9143"
	return &controller{h, c.start(t, name, h.Do, exec.Command(c.program("underlay-controller"), "--metrics-listen="+metrics,
		"--kubeconfig="+c.credentials(t, name, "underlay-controller", nil), "--probe-socket="+c.file(name+".sock"))), metrics}
}

// call sends a request as an administrator, past the proxy. A PATCH is a merge patch. body and response may be nil.
func (c *cluster) call(t *testing.T, method, path string, body, response any) error {
	var text []byte
	if body != nil {
		text = encode(body)
	}
	r, err := http.NewRequestWithContext(t.Context(), method, "https://"+apiAddress+path, bytes.NewReader(text))
	if err != nil {
		return err
	}
	r.Header.Set("Authorization", "Bearer admin")
	r.Header.Set("Content-Type", "application/json")
	if method == "PATCH" {
		r.Header.Set("Content-Type", "application/merge-patch+json")
	}
	answer, err := c.admin.Do(r)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if text, err = io.ReadAll(answer.Body); err == nil && answer.StatusCode >= 300 {
		err = fmt.Errorf("%s %s: %s: %s", method, path, answer.Status, text)
	}
	if err != nil || response == nil {
		return err
	}
	return json.Unmarshal(text, response)
}

// patience is how long anything may take.
func (c *cluster) patience() time.Duration {
	return 2*time.Minute + time.Duration(c.pods)*2*time.Millisecond
}

// wait repeats what fails.
func (c *cluster) wait(t *testing.T, try func() error) {
	t.Helper()
	began := time.Now()
	for err := try(); err != nil; err = try() {
		if time.Since(began) > c.patience() {
			t.Fatalf("after %v: %v", c.patience(), err)
		}
		time.Sleep(min(10*time.Millisecond+time.Since(began)/10, time.Second))
	}
}

// waitPool waits until the controller has seen the specification of a pool, and found it ready.
func (c *cluster) waitPool(t *testing.T, name string) {
	t.Helper()
	c.wait(t, func() error {
		var p v1alpha1.IPPool
		err := c.call(t, "GET", ourAPI+"ippools/"+name, nil, &p)
		ready := meta.FindStatusCondition(p.Status.Conditions, v1alpha1.ConditionReady)
		if ready == nil || ready.Status != "True" || ready.ObservedGeneration != p.Generation {
			return errors.Join(err, fmt.Errorf("pool %s is not ready: %+v", name, p.Status))
		}
		return nil
	})
}
