package kubernetes_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	corev1 "k8s.io/api/core/v1"
)

// clusterDNS leads the name server of the pods to CoreDNS.
const clusterDNS = `apiVersion: v1
kind: Service
metadata: {name: kube-dns, namespace: kube-system}
spec: {clusterIP: 10.96.0.10, ports: [{port: 53, protocol: UDP}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: kube-dns, namespace: kube-system, labels: {kubernetes.io/service-name: kube-dns}}
addressType: IPv4
endpoints: [{addresses: [192.0.2.1]}]
ports: [{name: "", port: 53, protocol: UDP}]
`

// startDNS starts CoreDNS, without a cache, on the host of the control plane. It serves lookup, and the pods of newCluster.
func (c *cluster) startDNS() {
	c.t.Helper()
	c.write("Corefile", fmt.Sprintf(".:53 {\nerrors\nkubernetes cluster.local {\nkubeconfig %s c\n}\n}\n", filepath.Join(c.dir, "admin.kubeconfig")))
	c.run(c.cp, filepath.Join(*programs, "coredns"), "-conf", filepath.Join(c.dir, "Corefile"))
	c.apply(clusterDNS)
	for i, n := range c.nodes {
		c.must(c.cp.IP(c.t.Context(), fmt.Sprintf("route replace 10.70.%d.0/24 via %s", i+1, n.address)))
	}
	c.resolves("kubernetes", "10.96.0.1")
}

// lookup returns the sorted addresses of a name below default.svc.cluster.local; none if it does not exist.
func (c *cluster) lookup(name string) ([]string, error) {
	r := net.Resolver{PreferGo: true, StrictErrors: true, Dial: func(_ context.Context, network, _ string) (conn net.Conn, err error) {
		err = c.cp.Do(func() (err error) { conn, err = net.Dial(network, "127.0.0.1:53"); return err })
		return conn, err
	}}
	addresses, err := r.LookupHost(c.t.Context(), name+".default.svc.cluster.local.")
	if e, ok := errors.AsType[*net.DNSError](err); ok && e.IsNotFound {
		return nil, nil
	}
	slices.Sort(addresses)
	return addresses, err
}

// resolves waits until a name has exactly these addresses.
func (c *cluster) resolves(name string, want ...string) {
	c.t.Helper()
	want = slices.Sorted(slices.Values(want))
	c.eventually(fmt.Sprintf("%s has the addresses %v", name, want), func() error {
		got, err := c.lookup(name)
		if err == nil && !slices.Equal(got, want) {
			err = fmt.Errorf("it has %v", got)
		}
		return err
	})
}

// names is a test of the Service and the StatefulSet web of the guide. Their containers ignore SIGTERM, so a pod keeps its address until
// the test ends it. The address must have left DNS by then.
type names struct {
	*cluster
	// pods are those that run, by name. all has the earlier ones, too.
	pods map[string]*sandbox
	all  []*sandbox
}

// sandbox is a pod for the time in which it has one address on the network lan.
type sandbox struct {
	corev1.Pod
	address string
	// DNS must have the address from published to withdrawn, and may have it from began to released. The zero time has not come yet.
	began, published, withdrawn, released time.Time
}

// answer is what DNS has said about a name, at some time between asked and answered.
type answer struct {
	name            string
	asked, answered time.Time
	addresses       []string
}

// peers has the pods of web whether or not they are ready.
const peers = `apiVersion: v1
kind: Service
metadata: {name: peers, annotations: {k8s.v1.cni.cncf.io/service-network: default/lan, underlay-cni.github.io/selector: app=web}}
spec: {clusterIP: None, publishNotReadyAddresses: true}
`

// followNamesGuide: the commands of the guide print what it says, and its events exist. It leaves the StatefulSet without pods.
func (c *cluster) followNamesGuide() *names {
	c.t.Helper()
	c.startDNS()
	for _, n := range c.nodes {
		c.shell(n, "ctr --namespace k8s.io images tag registry.test/busybox:1 docker.io/library/busybox:1.37")
	}
	n := &names{cluster: c, pods: make(map[string]*sandbox)}
	c.apply(peers)
	began := time.Now()
	for _, step := range strings.Split("\n"+commands(c.t, "conf/docs/guides/kubernetes-services.md", "## Give pods names", "console"), "\n# ")[1:] {
		lines := strings.Split(step, "\n")
		if len(lines) > 1 && len(n.pods) == 0 { // a reader is slower than DNS
			n.await(began, "web-0", "web-1", "web-2")
		}
		out := c.script(lines[0])
		rest := strings.Split(out, "\n")
		for _, line := range lines[1:] {
			i := slices.IndexFunc(rest, func(l string) bool { return alike(line, l) })
			if i < 0 {
				c.t.Fatalf("%q is not in the output of %s:\n%s", line, lines[0], out)
			}
			rest = rest[i+1:]
		}
	}
	if out := c.kubectl("get", "endpointslices", "--selector=kubernetes.io/service-name=web", "-o", "jsonpath={.items[*].ports[*].port}"); out != "8080" {
		c.t.Errorf("the slices have the ports %q", out)
	}
	c.apply(strings.NewReplacer("name: peers", "name: both", "spec: {", "spec: {selector: {app: web}, ").Replace(peers))
	c.event("Service/both", "PrimaryAddresses", "has spec.selector")
	c.kubectl("patch", "service", "both", "--type=merge", `--patch={"spec": {"selector": null}}`)
	c.event("Service/both", "PrimaryAddresses", "had spec.selector")
	n.scaleDown(0)
	c.kubectl("patch", "statefulset", "web", `--patch={"spec": {"template": {"spec": {"terminationGracePeriodSeconds": 600, "containers": [{"name": "httpd",
		"readinessProbe": {"exec": {"command": ["busybox", "test", "!", "-e", "/down"]}, "periodSeconds": 1, "timeoutSeconds": 60, "failureThreshold": 1}}]}}}}`)
	return n
}

// check: web and web-0.web resolve to the addresses on lan through scale 0-3-0, a pod that is not ready, a rollout, further steps and a change
// of the leading controller. No answer in that time has any other address, or lacks that of a pod which the test has left alone.
func (n *names) check(steps ...func()) {
	n.t.Helper()
	start, stop := time.Now(), n.keepAsking("web", "web-0.web", "peers")
	n.kubectl("scale", "statefulset", "web", "--replicas=3")
	n.await(start, "web-0", "web-1", "web-2")

	first := n.pods["web-0"]
	first.withdrawn = time.Now()
	n.kubectl("exec", "web-0", "--", "busybox", "touch", "/down")
	n.resolves("web", n.pods["web-1"].address, n.pods["web-2"].address)
	n.resolves("web-0.web")
	n.resolves("peers", n.addresses()...)
	n.kubectl("exec", "web-0", "--", "busybox", "rm", "/down")
	n.settle()

	// The partition lets the test say when each pod is replaced.
	const partition = `--patch={"spec": {"updateStrategy": {"rollingUpdate": {"partition": %d}}, "template": {"metadata": {"annotations": {"run": "%d"}}}}}`
	for i := 2; i >= 0; i-- {
		n.replace(fmt.Sprint("web-", i), func(*sandbox) { n.kubectl("patch", "statefulset", "web", fmt.Sprintf(partition, i, start.Unix())) })
	}
	for _, step := range steps {
		step()
	}

	leader := func() (string, error) {
		return n.try("get", "lease", "leader", "--namespace=underlay", "-o", "jsonpath={.spec.holderIdentity}")
	}
	old, err := leader()
	n.must(err)
	host, _, _ := strings.Cut(old, ",")
	n.kubectl("delete", "pods", "--namespace=underlay", controllerLabel, "--field-selector=spec.nodeName="+host)
	n.scaleDown(2)
	if now, err := leader(); err != nil || now == old {
		n.t.Errorf("the leader is %q, before %q: %v", now, old, err)
	}
	n.scaleDown(0)
	answers := stop()
	n.judge(answers)
	n.t.Logf("%d answers in %v", len(answers), time.Since(start).Round(time.Second))
}

// killSandbox makes the kubelet give web-0 another sandbox, while its annotation has the addresses of the first one.
func (n *names) killSandbox() {
	n.t.Helper()
	n.replace("web-0", func(s *sandbox) {
		n.shell(n.nodeOf(s), fmt.Sprintf(`ctr -n k8s.io tasks kill --signal KILL $(ctr -n k8s.io containers list -q \
			'labels."io.kubernetes.pod.uid"==%s,labels."io.cri-containerd.kind"==sandbox')`, s.UID))
	})
}

// await waits until pods that start after a time are ready, with another container than before, and DNS has them.
func (n *names) await(began time.Time, pods ...string) {
	n.t.Helper()
	for _, name := range pods {
		s := &sandbox{began: began}
		n.eventually(name+" is ready", func() error {
			out, err := n.try("get", "pod", name, "-o", "json")
			if s.Pod = (corev1.Pod{}); err != nil || json.Unmarshal([]byte(out), &s.Pod) != nil {
				return fmt.Errorf("%s: %w", out, err)
			}
			var status []nad.NetworkStatus
			if json.Unmarshal([]byte(s.Annotations[nad.NetworkStatusAnnot]), &status) != nil || len(status) != 2 || status[0].IPs[0] != s.Status.PodIP ||
				!s.Status.ContainerStatuses[0].Ready || slices.ContainsFunc(n.all, func(o *sandbox) bool { return o.container() == s.container() }) {
				return errors.New(out)
			}
			s.address = status[1].IPs[0]
			return nil
		})
		if out := n.kubectl("exec", name, "--", "busybox", "ip", "addr", "show", "net1"); !strings.Contains(out, " "+s.address+"/") {
			n.t.Fatalf("%s does not have %s:\n%s", name, s.address, out)
		}
		n.pods[name], n.all = s, append(n.all, s)
	}
	n.settle()
	for _, name := range pods {
		n.pods[name].published = time.Now()
	}
}

func (s *sandbox) container() string {
	return strings.TrimPrefix(s.Status.ContainerStatuses[0].ContainerID, "containerd://")
}

func (n *names) nodeOf(s *sandbox) *node {
	return n.nodes[slices.IndexFunc(n.nodes, func(o *node) bool { return o.name == s.Spec.NodeName })]
}

func (n *names) addresses() (all []string) {
	for _, s := range n.pods {
		all = append(all, s.address)
	}
	return all
}

// settle waits until DNS has exactly the pods that run.
func (n *names) settle() {
	n.t.Helper()
	n.resolves("web", n.addresses()...)
	n.resolves("peers", n.addresses()...)
	for _, name := range []string{"web-0", "web-1", "web-2"} {
		if s := n.pods[name]; s != nil {
			n.resolves(name+".web", s.address)
		} else {
			n.resolves(name + ".web")
		}
	}
}

// end makes pods terminate by a function, waits until they have left DNS, and then lets them release their addresses.
func (n *names) end(terminate func(), pods ...string) {
	n.t.Helper()
	var ending []*sandbox
	for _, name := range pods {
		s := n.pods[name]
		s.withdrawn, ending = cmp.Or(s.withdrawn, time.Now()), append(ending, s)
		delete(n.pods, name)
	}
	terminate()
	n.settle()
	for _, s := range ending {
		s.released = time.Now()
		n.shell(n.nodeOf(s), "ctr -n k8s.io tasks kill --signal KILL "+s.container()) // fails if the pod has ended before
	}
}

// replace is end for a pod that starts again.
func (n *names) replace(pod string, terminate func(*sandbox)) {
	n.t.Helper()
	old := n.pods[pod]
	n.end(func() { terminate(old) }, pod)
	n.await(old.released, pod)
}

func (n *names) scaleDown(replicas int) {
	n.t.Helper()
	pods := slices.Sorted(maps.Keys(n.pods))[replicas:]
	n.end(func() { n.kubectl("scale", "statefulset", "web", fmt.Sprint("--replicas=", replicas)) }, pods...)
	n.kubectl(append([]string{"wait", "--for=delete", "--timeout=180s", "pod"}, pods...)...)
}

// keepAsking asks for each name every 50 ms, until stop is called.
func (n *names) keepAsking(names ...string) (stop func() []answer) {
	ctx, cancel := context.WithCancel(n.t.Context())
	var running sync.WaitGroup
	var all []answer
	running.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
			for _, name := range names {
				asked := time.Now()
				if addresses, err := n.lookup(name); err == nil {
					all = append(all, answer{name, asked, time.Now(), addresses})
				}
			}
		}
	})
	n.t.Cleanup(running.Wait)
	return func() []answer { cancel(); running.Wait(); return all }
}

// judge compares answers with the times at which the pods had their addresses.
func (n *names) judge(answers []answer) {
	n.t.Helper()
	if len(answers) < 100 {
		n.t.Errorf("DNS has answered only %d times", len(answers))
	}
	for _, a := range answers {
		var may []string
		for _, s := range n.all {
			if a.name == "web-0.web" && s.Name != "web-0" {
				continue
			}
			if a.answered.After(s.began) && a.asked.Before(s.released) {
				may = append(may, s.address)
			}
			if a.asked.After(s.published) && a.answered.Before(s.withdrawn) && !slices.Contains(a.addresses, s.address) {
				n.t.Fatalf("at %v, %s had %v, without %s of %s", a.asked, a.name, a.addresses, s.address, s.Name)
			}
		}
		if slices.ContainsFunc(a.addresses, func(address string) bool { return !slices.Contains(may, address) }) {
			n.t.Fatalf("at %v, %s had %v, and the pods had %v on lan", a.asked, a.name, a.addresses, may)
		}
	}
}
