package kubernetes_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/underlay-cni/underlay/e2e/lab"
)

const secondaryNetwork = `apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: lan}
spec: {ipv4: {ranges: [{subnet: 198.51.100.0/24, gateway: 198.51.100.1}]}, ipv6: {ranges: [{subnet: "2001:db8:51::/64", gateway: "2001:db8:51::1"}]}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata: {name: lan}
spec: {type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: lan}, guard: {}, namespaceSelector: {}}
`

// policyStep is a state of the cluster: Step of the program cyclonus.
type policyStep struct {
	Namespaces, Pods map[string]map[string]string
	Policies         []networkPolicy
	Denied           []string
}

type networkPolicy struct {
	Metadata struct{ Namespace, Name string }
	Spec     map[string]any
}

type policyCase struct {
	Name  string
	Steps []policyStep
	ipv6  bool
}

// policySuite has the pods between which policies are tested.
type policySuite struct {
	*cluster
	client dynamic.Interface
	// start has the labels of namespaces and pods at the start of each case.
	start policyStep
	// mu is locked by a case that changes namespaces or pods, and read-locked by others.
	mu         sync.RWMutex
	namespaces map[string]map[string]string
	pods       map[string]*policyPod
}

type policyPod struct {
	labels    map[string]string
	http      *http.Client        // from its node, which policies do not keep out
	addresses map[string][]string // by network: IPv4 and IPv6
	service   []string            // cluster IPs of a Service that leads to its primary interface alone: IPv4 and IPv6
}

// policyNetwork is a network of all pods, and the kind of policies that applies to it.
type policyNetwork struct {
	*policySuite
	name     string
	resource schema.GroupVersionResource
	kind     string
	services bool                      // whether Services lead to it
	ipv6     bool                      // in the present case
	policies map[string]map[string]any // specifications, by namespace and name
	// openPort is the port that the policy in the namespace marker allows.
	openPort int64
}

// policyLimit is how long policies may take to hold.
const policyLimit = 30 * time.Second

var (
	namespaceResource = schema.GroupVersionResource{Version: "v1", Resource: "namespaces"}
	podResource       = schema.GroupVersionResource{Version: "v1", Resource: "pods"}
	serviceResource   = schema.GroupVersionResource{Version: "v1", Resource: "services"}
	sliceResource     = schema.GroupVersionResource{Group: "discovery.k8s.io", Version: "v1", Resource: "endpointslices"}
)

// TestPolicies: all cases of the project cyclonus hold for NetworkPolicies on the primary network of pods, by the addresses of pods and
// through Services. Beside hostgw, they hold at the same time for MultiNetworkPolicies on a macvlan network. The two are at different
// cases, so a policy that applies to the wrong network is found. Each case runs with IPv4 on one network, and with IPv6 on another.
func TestPolicies(t *testing.T) {
	primary := policyNetwork{name: "pods", kind: "NetworkPolicy", services: true,
		resource: schema.GroupVersionResource{Group: "networking.k8s.io", Version: "v1", Resource: "networkpolicies"}}
	secondary := policyNetwork{name: "lan", kind: "MultiNetworkPolicy",
		resource: schema.GroupVersionResource{Group: "k8s.cni.cncf.io", Version: "v1beta1", Resource: "multi-networkpolicies"}}
	t.Run("hostgw", func(t *testing.T) {
		s := newPolicySuite(t, "hostgw")
		s.testCases(t, primary, false)
		s.testCases(t, secondary, true)
	})
	t.Run("macvlan", func(t *testing.T) { newPolicySuite(t, "macvlan").testCases(t, primary, true) })
}

// testCases runs all cases on a network, in a parallel subtest. Every other case has IPv6. With opposite, the other ones do, and the order
// is reversed.
func (s *policySuite) testCases(t *testing.T, n policyNetwork, opposite bool) {
	n.policySuite, n.policies, n.openPort = s, make(map[string]map[string]any), 80
	cases, ipv6 := n.cases(false), n.cases(true)
	for k := range cases {
		if (k%2 == 1) == opposite {
			cases[k] = ipv6[k]
		}
	}
	if opposite {
		slices.Reverse(cases)
	}
	open := policyCase{Name: "none", Steps: []policyStep{s.start}}
	t.Run(n.kind, func(t *testing.T) {
		t.Parallel()
		n.test(t, open)
		t.Run("standing connections", n.testStanding)
		failed := 0
		for _, c := range append(cases, open) {
			if !t.Run(c.Name, func(t *testing.T) { n.test(t, c) }) {
				failed++
			}
			if failed == 5 { // each takes long
				t.Fatal("the other cases are not tested")
			}
		}
	})
}

const dnsPolicy = `apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: dns}
spec:
  podSelector: {matchLabels: {app: client}}
  policyTypes: [Egress]
  egress: [{to: [{podSelector: {matchLabels: {app: server}}}], ports: [{port: 53, protocol: UDP}]}]
`

const selfPolicy = `apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: self}
spec: {podSelector: {matchLabels: {app: self}}, policyTypes: [Ingress]}
---
apiVersion: v1
kind: Service
metadata: {name: self}
spec: {selector: {app: self}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: self, labels: {app: self}}
spec: {terminationGracePeriodSeconds: 0, containers: [{name: server, image: "registry.test/server:1"}]}
`

// TestServicePolicy: on hostgw, policies decide on the pod behind a Service, in both modes of kube-proxy. A pod that accepts no connections
// reaches itself by its Service.
func TestServicePolicy(t *testing.T) {
	c := newBareCluster(t)
	c.install("primaryNetwork=pods")
	c.script(example(t, "hostgw"))
	c.apply(workloads)
	c.checkServicePolicy()
	c.apply(selfPolicy)
	c.kubectl("wait", "--for=condition=Ready", "pod/self", "--timeout=60s")
	self := urlOf(c.kubectl("get", "service", "self", "-o", "jsonpath={.spec.clusterIP}"))
	c.eventually("the pod reaches itself", func() error {
		out, err := c.exec("self", "/server", self)
		if err == nil && !strings.Contains(out, "/ self") {
			err = errors.New(out)
		}
		return err
	})
	w := c.newWays(routed)
	w.checkPolicies()
	w.checkRestart(proxy{"iptables", "10.71.0.0/16,fd00:71::/64"})
	w.checkPolicies()
}

// checkServicePolicy: a pod that may only send DNS queries to some pods resolves names by their Service. It does not reach the Service of
// the same pods for HTTP, nor the API server.
func (c *cluster) checkServicePolicy() {
	c.t.Helper()
	c.apply(`{apiVersion: v1, kind: Pod, metadata: {name: client, labels: {app: client}}, spec: {terminationGracePeriodSeconds: 0, containers: [{name: server, image: "registry.test/server:1"}]}}`)
	c.kubectl("wait", "--for=condition=Ready", "pod/client", "--timeout=180s")
	c.kubectl("rollout", "status", "deployment/server", "--timeout=180s")
	server, api := urlOf(c.kubectl("get", "service", "server", "-o", "jsonpath={.spec.clusterIP}")), "https://10.96.0.1/version"
	reaches := func(want bool) func() error {
		return func() error {
			out, err := c.exec("client", "/server", server, api)
			if err == nil && (strings.Contains(out, "/ server-") != want || strings.Contains(out, "gitVersion") != want) {
				err = errors.New(out)
			}
			return err
		}
	}
	c.eventually("the pod reaches Services", reaches(true))
	c.apply(dnsPolicy)
	c.eventually("the policy applies", reaches(false))
	if out, err := c.exec("client", "/server", "a.test"); err != nil || !strings.Contains(out, "[192.0.2.53]") {
		c.t.Errorf("the pod does not resolve names by the Service: %s, %v", out, err)
	}
	c.must(reaches(false)())
}

// newPolicySuite starts a cluster with the pods a, b and c in each of the namespaces x, y and z, and one on each node in the namespace
// marker. kind is the type of the primary network.
func newPolicySuite(t *testing.T, kind string) *policySuite {
	c := newBareCluster(t)
	c.install("primaryNetwork=pods")
	c.script(example(t, kind))
	c.apply(secondaryNetwork)
	s := &policySuite{cluster: c, namespaces: make(map[string]map[string]string), pods: make(map[string]*policyPod)}
	config, err := clientcmd.BuildConfigFromFlags("", filepath.Join(c.dir, "admin.kubeconfig"))
	c.must(err)
	config.Dial, config.QPS = dialFrom(c.cp), -1
	s.client, err = dynamic.NewForConfig(config)
	c.must(err)
	s.start = policyStep{Namespaces: make(map[string]map[string]string), Pods: make(map[string]map[string]string)}
	for _, namespace := range []string{"x", "y", "z"} {
		s.start.Namespaces[namespace] = map[string]string{"ns": namespace, "kubernetes.io/metadata.name": namespace}
		for _, name := range []string{"a", "b", "c"} {
			s.start.Pods[namespace+"/"+name] = map[string]string{"pod": name}
		}
	}
	all := policyStep{Namespaces: maps.Clone(s.start.Namespaces), Pods: maps.Clone(s.start.Pods)}
	all.Namespaces["marker"], all.Pods["marker/n1"], all.Pods["marker/n2"] = map[string]string{}, map[string]string{}, map[string]string{}
	c.must(s.sync(t.Context(), all))
	c.killControllers()
	return s
}

// testStanding: a policy also applies to connections that were there before it, whether or not the pod had a policy then.
func (n *policyNetwork) testStanding(t *testing.T) {
	n.mu.RLock()
	defer n.mu.RUnlock()
	allow := func(types []any, names ...any) networkPolicy {
		p := networkPolicy{Spec: map[string]any{"policyTypes": types, "podSelector": map[string]any{"matchLabels": map[string]any{"pod": "a"}}, "ingress": []any{map[string]any{
			"from": []any{map[string]any{"podSelector": map[string]any{"matchExpressions": []any{map[string]any{"key": "pod", "operator": "In", "values": names}}}}}}}}}
		p.Metadata.Namespace, p.Metadata.Name = "x", "standing"
		return p
	}
	ingress, both := []any{"Ingress"}, []any{"Ingress", "Egress"}
	for _, c := range []struct {
		name          string
		before, after []networkPolicy
	}{
		{"new policy for ingress", nil, []networkPolicy{allow(ingress, "b")}},
		{"new policy for both directions", nil, []networkPolicy{allow(both, "b")}},
		{"changed policy for ingress", []networkPolicy{allow(ingress, "b", "c")}, []networkPolicy{allow(ingress, "b")}},
		{"changed policy for both directions", []networkPolicy{allow(both, "b", "c")}, []networkPolicy{allow(both, "b")}},
	} {
		t.Run(c.name, func(t *testing.T) {
			if err := n.apply(t.Context(), c.before); err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			from := urlOf(n.address("x/a")) + "stream"
			allowed, denied := n.stream(ctx, t, "x/b", "relay?url="+from), n.stream(ctx, t, "x/c", "relay?url="+from)
			toNode := n.stream(ctx, t, "x/a", "stream")
			if err := n.apply(t.Context(), c.after); err != nil {
				t.Fatal(err)
			}
			err := repeat(ctx, policyLimit, func() error {
				select {
				case <-denied:
					return errors.New("a denied connection was not cut")
				case <-time.After(time.Second):
					return nil
				}
			})
			if err != nil {
				t.Error(err)
			}
			for name, more := range map[string]<-chan struct{}{"an allowed connection": allowed, "a connection of the node": toNode} {
				select {
				case <-more:
				case <-time.After(policyLimit):
					t.Error(name + " was cut")
				}
			}
		})
	}
}

// stream has a pod send to the node until ctx ends. A receiver on the channel gets a value when the next bytes arrive.
func (n *policyNetwork) stream(ctx context.Context, t *testing.T, pod, path string) <-chan struct{} {
	t.Helper()
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, urlOf(n.pods[pod].addresses["pods"][0])+path, nil)
	if err != nil {
		t.Fatal(err)
	}
	client := http.Client{Transport: n.pods[pod].http.Transport}
	response, err := client.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	more := make(chan struct{})
	go func() {
		defer response.Body.Close()
		for buffer := make([]byte, 100); ; {
			if _, err := response.Body.Read(buffer); err != nil {
				return
			}
			select {
			case more <- struct{}{}:
			default:
			}
		}
	}()
	return more
}

func dialFrom(h *lab.Host) func(context.Context, string, string) (net.Conn, error) {
	return func(ctx context.Context, network, address string) (conn net.Conn, err error) {
		err = h.Do(func() error {
			conn, err = new(net.Dialer).DialContext(ctx, network, address)
			return err
		})
		return conn, err
	}
}

// cases returns the cases for the addresses that the pods have on the network.
func (n *policyNetwork) cases(ipv6 bool) (cases []policyCase) {
	n.t.Helper()
	n.ipv6 = ipv6
	var args []string
	for name := range n.start.Pods {
		args = append(args, name+"="+n.address(name))
	}
	slices.Sort(args)
	out, err := exec.CommandContext(n.t.Context(), filepath.Join(*programs, "cyclonus"), args...).Output()
	n.must(err)
	n.must(json.Unmarshal(out, &cases))
	if len(cases) < 200 {
		n.t.Fatalf("cyclonus has only %d cases", len(cases))
	}
	for i := range cases {
		cases[i].ipv6 = ipv6
	}
	return cases
}

// address returns that of a pod on the network, in the family of the present case.
func (n *policyNetwork) address(pod string) string { return n.ofFamily(n.pods[pod].addresses[n.name]) }

// ofFamily chooses between an IPv4 and an IPv6 address, as the present case says.
func (n *policyNetwork) ofFamily(addresses []string) string {
	if n.ipv6 {
		return addresses[1]
	}
	return addresses[0]
}

func (n *policyNetwork) test(t *testing.T, c policyCase) {
	changes := slices.ContainsFunc(c.Steps, func(s policyStep) bool {
		return !reflect.DeepEqual(s.Namespaces, n.start.Namespaces) || !reflect.DeepEqual(s.Pods, n.start.Pods)
	})
	if changes {
		n.mu.Lock()
		defer n.mu.Unlock()
		defer func() {
			if err := n.sync(context.Background(), n.start); err != nil {
				t.Error(err)
			}
		}()
	} else {
		n.mu.RLock()
		defer n.mu.RUnlock()
	}
	n.ipv6 = c.ipv6
	for i, step := range c.Steps {
		if changes {
			if err := n.sync(t.Context(), step); err != nil {
				t.Fatal(err)
			}
		}
		if err := n.apply(t.Context(), step.Policies); err != nil {
			t.Fatal(err)
		}
		if err := n.compare(t.Context(), step); err != nil {
			policies, _ := json.Marshal(step.Policies)
			t.Fatalf("step %d: %v\n%s", i+1, err, policies)
		}
	}
}

// sync makes the namespaces and pods those of a step. Namespace marker stays.
func (s *policySuite) sync(ctx context.Context, want policyStep) error {
	for name, labels := range want.Namespaces {
		if err := s.label(ctx, s.client.Resource(namespaceResource), "Namespace", name, s.namespaces[name], labels, nil); err != nil {
			return err
		}
		s.namespaces[name] = labels
	}
	var created []string
	for name, labels := range want.Pods {
		namespace, short, _ := strings.Cut(name, "/")
		pod := s.pods[name]
		if pod == nil {
			pod = new(policyPod)
			created = append(created, name)
		}
		node := s.nodes[(namespace[0]+short[len(short)-1])%2] // x/a, x/c, y/b and so on are on one, the others on the other
		if err := s.label(ctx, s.client.Resource(podResource).Namespace(namespace), "Pod", short, pod.labels, labels, serverPod(node.name)); err != nil {
			return err
		}
		pod.labels, pod.http = labels, &http.Client{Transport: &http.Transport{DialContext: dialFrom(node.Host), DisableKeepAlives: true}, Timeout: 5 * time.Second}
		s.pods[name] = pod
	}
	for name := range s.pods {
		if namespace, short, _ := strings.Cut(name, "/"); want.Pods[name] == nil && namespace != "marker" {
			if err := s.client.Resource(podResource).Namespace(namespace).Delete(ctx, short, metav1.DeleteOptions{}); err != nil {
				return err
			}
			delete(s.pods, name)
		}
	}
	for name := range s.namespaces {
		if want.Namespaces[name] == nil && name != "marker" {
			if err := s.client.Resource(namespaceResource).Delete(ctx, name, metav1.DeleteOptions{}); err != nil {
				return err
			}
			delete(s.namespaces, name)
		}
	}
	for _, name := range created {
		if err := s.await(ctx, name); err != nil {
			return err
		}
		if err := s.expose(ctx, name); err != nil {
			return err
		}
	}
	return nil
}

func serverPod(node string) map[string]any {
	var ports []any
	for _, port := range []int64{80, 81} {
		for _, protocol := range []string{"TCP", "UDP", "SCTP"} {
			ports = append(ports, map[string]any{"containerPort": port, "protocol": protocol, "name": fmt.Sprintf("serve-%d-%s", port, strings.ToLower(protocol))})
		}
	}
	return map[string]any{"nodeName": node, "terminationGracePeriodSeconds": int64(0), "containers": []any{map[string]any{"name": "server", "image": "registry.test/server:1", "ports": ports}}}
}

// label creates an object, or replaces its labels if they differ.
func (s *policySuite) label(ctx context.Context, client dynamic.ResourceInterface, kind, name string, have, want map[string]string, spec map[string]any) error {
	if have != nil && reflect.DeepEqual(have, want) {
		return nil
	}
	if have != nil {
		return replace(ctx, client, name, "/metadata/labels", want)
	}
	o := &unstructured.Unstructured{Object: map[string]any{"apiVersion": "v1", "kind": kind}}
	o.SetName(name)
	o.SetLabels(want)
	if spec != nil {
		o.Object["spec"] = spec
		o.SetAnnotations(map[string]string{"k8s.v1.cni.cncf.io/networks": "lan"})
	}
	// The namespace may lack its service account, or an earlier one of this name is still being deleted.
	return repeat(ctx, time.Minute, func() error {
		_, err := client.Create(ctx, o, metav1.CreateOptions{})
		return err
	})
}

// replace sets a field of an object.
func replace(ctx context.Context, client dynamic.ResourceInterface, name, path string, value any) error {
	patch, err := json.Marshal([]any{map[string]any{"op": "add", "path": path, "value": value}})
	if err != nil {
		return err
	}
	_, err = client.Patch(ctx, name, types.JSONPatchType, patch, metav1.PatchOptions{})
	return err
}

// repeat returns the last error of what does not succeed in time.
func repeat(ctx context.Context, limit time.Duration, try func() error) error {
	for end := time.Now().Add(limit); ; {
		err := try()
		if err == nil || time.Now().After(end) || ctx.Err() != nil {
			return err
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// await returns when a pod serves, with its addresses in s.pods.
func (s *policySuite) await(ctx context.Context, name string) error {
	namespace, short, _ := strings.Cut(name, "/")
	return repeat(ctx, 3*time.Minute, func() error {
		o, err := s.client.Resource(podResource).Namespace(namespace).Get(ctx, short, metav1.GetOptions{})
		if err != nil {
			return err
		}
		var status []struct{ IPs []string }
		err = json.Unmarshal([]byte(o.GetAnnotations()["k8s.v1.cni.cncf.io/network-status"]), &status)
		if err != nil || len(status) != 2 || len(status[0].IPs) != 2 || len(status[1].IPs) != 2 {
			return fmt.Errorf("%s has the networks %+v: %v", name, status, err)
		}
		s.pods[name].addresses = map[string][]string{"pods": status[0].IPs, "lan": status[1].IPs}
		_, err = s.probe(ctx, name, nil, 0)
		return err
	})
}

// expose gives a pod its Service, which a later pod of the same name takes over. The Service has no selector, since cases replace the labels
// of pods.
func (s *policySuite) expose(ctx context.Context, pod string) error {
	name := strings.ReplaceAll(pod, "/", "-")
	var ports []any
	for _, port := range []int64{80, 81} {
		for _, protocol := range []string{"TCP", "UDP", "SCTP"} {
			ports = append(ports, map[string]any{"port": port, "protocol": protocol, "name": fmt.Sprint(strings.ToLower(protocol), port)})
		}
	}
	apply := func(resource schema.GroupVersionResource, kind, name string, fields map[string]any) (*unstructured.Unstructured, error) {
		o := &unstructured.Unstructured{Object: fields}
		o.SetGroupVersionKind(resource.GroupVersion().WithKind(kind))
		o.SetName(name)
		return s.client.Resource(resource).Namespace("default").Apply(ctx, name, o, metav1.ApplyOptions{FieldManager: "test"})
	}
	families := []string{"IPv4", "IPv6"}
	for i, family := range families {
		_, err := apply(sliceResource, "EndpointSlice", name+"-"+strings.ToLower(family), map[string]any{
			"metadata":    map[string]any{"labels": map[string]any{"kubernetes.io/service-name": name}},
			"addressType": family, "ports": ports, "endpoints": []any{map[string]any{"addresses": s.pods[pod].addresses["pods"][i : i+1]}},
		})
		if err != nil {
			return err
		}
	}
	service, err := apply(serviceResource, "Service", name, map[string]any{"spec": map[string]any{"ipFamilyPolicy": "RequireDualStack", "ipFamilies": families, "ports": ports}})
	if err != nil {
		return err
	}
	s.pods[pod].service, _, err = unstructured.NestedStringSlice(service.Object, "spec", "clusterIPs")
	return err
}

// apply makes the policies of the network equal to want, and returns when the agents of both nodes have processed them.
func (n *policyNetwork) apply(ctx context.Context, want []networkPolicy) error {
	keep := make(map[string]bool)
	for _, p := range want {
		keep[p.Metadata.Namespace+"/"+p.Metadata.Name] = true
		if err := n.put(ctx, p.Metadata.Namespace, p.Metadata.Name, p.Spec); err != nil {
			return err
		}
	}
	for key := range n.policies {
		if namespace, name, _ := strings.Cut(key, "/"); !keep[key] && namespace != "marker" {
			if err := n.client.Resource(n.resource).Namespace(namespace).Delete(ctx, name, metav1.DeleteOptions{}); err != nil {
				return err
			}
			delete(n.policies, key)
		}
	}
	// Agents receive policies in the order of their changes, so when this one holds, the others do, too.
	n.openPort = 161 - n.openPort // 80 or 81
	err := n.put(ctx, "marker", "marker", map[string]any{"podSelector": map[string]any{}, "policyTypes": []any{"Ingress"},
		"ingress": []any{map[string]any{"ports": []any{map[string]any{"port": n.openPort}}}}})
	if err != nil {
		return err
	}
	for from, to := range map[string]string{"marker/n1": "marker/n2", "marker/n2": "marker/n1"} {
		target := "tcp " + net.JoinHostPort(n.address(to), fmt.Sprint(n.openPort))
		err := repeat(ctx, policyLimit, func() error {
			answered, err := n.probe(ctx, from, []string{target}, 100*time.Millisecond)
			if err == nil && !answered[0] {
				err = fmt.Errorf("the node of %s does not enforce the policies", to)
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (n *policyNetwork) put(ctx context.Context, namespace, name string, spec map[string]any) error {
	key := namespace + "/" + name
	have := n.policies[key]
	if reflect.DeepEqual(have, spec) {
		return nil
	}
	n.policies[key] = spec
	client := n.client.Resource(n.resource).Namespace(namespace)
	if have != nil {
		return replace(ctx, client, name, "/spec", spec)
	}
	p := &unstructured.Unstructured{Object: map[string]any{"apiVersion": n.resource.GroupVersion().String(), "kind": n.kind, "spec": spec}}
	p.SetName(name)
	p.SetAnnotations(map[string]string{"k8s.v1.cni.cncf.io/policy-for": n.name})
	_, err := client.Create(ctx, p, metav1.CreateOptions{})
	return err
}

// compare returns nil when the connections between all pods are as the step says.
func (n *policyNetwork) compare(ctx context.Context, step policyStep) error {
	// Allowed connections answer within milliseconds. If the machine is too busy for that, the next attempt waits longer.
	timeout := 150 * time.Millisecond
	return repeat(ctx, policyLimit, func() error {
		timeout = min(2*timeout, 2*time.Second)
		denied, err := n.denied(ctx, step, timeout)
		if err != nil {
			return err
		}
		missing := func(in, from []string) (out []string) {
			for _, c := range from {
				if _, ok := slices.BinarySearch(in, c); !ok {
					out = append(out, c)
				}
			}
			return out
		}
		want := slices.Clone(step.Denied)
		if n.services {
			for _, c := range step.Denied {
				want = append(want, c+byService)
			}
		}
		slices.Sort(want)
		if allowed, surplus := missing(denied, want), missing(want, denied); len(allowed)+len(surplus) > 0 {
			return fmt.Errorf("allowed, but should be denied: %q; denied, but should be allowed: %q", allowed, surplus)
		}
		return nil
	})
}

// byService ends the name of a connection that goes to the Service of a pod.
const byService = " by Service"

// denied returns the connections between the pods of a step that get no answer, sorted.
func (n *policyNetwork) denied(ctx context.Context, step policyStep, timeout time.Duration) (denied []string, err error) {
	var (
		mu    sync.Mutex
		group errgroup.Group
	)
	for from := range step.Pods {
		var connections, targets []string
		for to := range step.Pods {
			if from == to {
				continue
			}
			for _, protocol := range []string{"tcp", "udp", "sctp"} {
				for _, port := range []string{"80", "81"} {
					name := strings.Join([]string{from, to, protocol, port}, " ")
					connections = append(connections, name)
					targets = append(targets, protocol+" "+net.JoinHostPort(n.address(to), port))
					if n.services {
						connections = append(connections, name+byService)
						targets = append(targets, protocol+" "+net.JoinHostPort(n.ofFamily(n.pods[to].service), port))
					}
				}
			}
		}
		group.Go(func() error {
			answered, err := n.probe(ctx, from, targets, timeout)
			mu.Lock()
			defer mu.Unlock()
			for i, ok := range answered {
				if !ok {
					denied = append(denied, connections[i])
				}
			}
			return err
		})
	}
	err = group.Wait()
	slices.Sort(denied)
	return denied, err
}

// probe asks a pod which targets answer it.
func (s *policySuite) probe(ctx context.Context, from string, targets []string, timeout time.Duration) (answered []bool, err error) {
	body, err := json.Marshal(map[string]any{"Targets": targets, "Timeout": timeout})
	if err != nil {
		return nil, err
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, urlOf(s.pods[from].addresses["pods"][0])+"probe", bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := s.pods[from].http.Do(r)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if err := json.NewDecoder(response.Body).Decode(&answered); err != nil || len(answered) != len(targets) {
		return nil, fmt.Errorf("%s gave %d answers for %d targets: %w", from, len(answered), len(targets), err)
	}
	return answered, nil
}
