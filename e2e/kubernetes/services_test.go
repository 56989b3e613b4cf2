package kubernetes_test

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"sigs.k8s.io/yaml"
)

// outcome is what a client gets from a server.
type outcome string

const (
	kept        outcome = "the server sees the client"
	masqueraded outcome = "the server sees another address"
	answered    outcome = "an answer" // as an expectation: kept or masqueraded
	refused     outcome = "no answer"
)

// attachment is how pods are connected, as far as it decides which address a server sees.
type attachment int

const (
	routed          attachment = iota // hostgw and vxlan
	onParent                          // macvlan and ipvlan without guard
	guardedOnParent                   // the same with guard
)

// outside is the client that is no pod, and no node: the host of the control plane.
const outside = "outside"

// way is one by which a client reaches a server. It stands for four connections: TCP and UDP, with IPv4 and IPv6.
type way struct {
	client, name string
	server       string // how its name begins
	addresses    []string
	port         string
	// open is the outcome without policies.
	open outcome
	// remote is whether another node than that of the client translates the address.
	remote bool
}

// ways has the pod target on n1, and all ways to it. The clients are the pods near and stranger on n1, the pod far on n2, and outside.
type ways struct {
	*cluster
	all []way
	// addresses of the target and the clients: IPv4 and IPv6.
	addresses map[string][]string
	// translated is the outcome of a connection of a pod to a cluster IP.
	translated outcome
	restarts   int // of kube-proxy
}

const wayPod = `---
apiVersion: v1
kind: Pod
metadata: {name: %s, labels: {role: %s}}
spec: {nodeName: %s, terminationGracePeriodSeconds: 0, containers: [{name: server, image: "registry.test/server:1", ports: [%s]}]}
`

// wayService has a name, a selector, a node port, and more fields.
const wayService = `---
apiVersion: v1
kind: Service
metadata: {name: %s}
spec:
  {ipFamilyPolicy: RequireDualStack, selector: {%s}, %[4]s,
   ports: [{name: tcp, port: 80, nodePort: %[3]d}, {name: udp, port: 80, nodePort: %[3]d, protocol: UDP}]}
`

// wayPolicy has the role of the pods that it selects, its type, and its rules.
const wayPolicy = `apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: ways}
spec: {podSelector: {matchLabels: {role: %s}}, policyTypes: [%s], %s}
`

// newWays starts the pods, then creates the Services, and returns when all ways are open. The cluster needs the workloads.
func (c *cluster) newWays(a attachment) *ways {
	c.t.Helper()
	n1, n2 := c.nodes[0], c.nodes[1]
	nodeOf := map[string]*node{"near": n1, "stranger": n1, "far": n2}
	c.apply(fmt.Sprintf(wayPod, "target", "target", "n1", "{containerPort: 80, hostPort: 8081}, {containerPort: 80, hostPort: 8081, protocol: UDP}") +
		fmt.Sprintf(wayPod, "near", "client", "n1", "") + fmt.Sprintf(wayPod, "far", "client", "n2", "") + fmt.Sprintf(wayPod, "stranger", "stranger", "n1", ""))
	c.kubectl("wait", "--for=condition=Ready", "pod", "--selector=role", "--timeout=180s")
	w := &ways{cluster: c, addresses: map[string][]string{outside: {"192.0.2.1", "2001:db8::1"}}}
	for _, pod := range []string{"target", "near", "far", "stranger"} {
		w.addresses[pod] = c.pair("pod/"+pod, "{.status.podIPs[*].ip}")
	}

	external, balanced := []string{"203.0.113.1", "2001:db8:113::1"}, []string{"203.0.113.2", "2001:db8:113::2"}
	c.apply(fmt.Sprintf(wayService, "target", "role: target", 30081, "type: NodePort, externalIPs: "+list(external)) +
		fmt.Sprintf(wayService, "local", "role: target", 30082, "type: NodePort, externalTrafficPolicy: Local, externalIPs: "+list(balanced)) +
		fmt.Sprintf(wayService, "control", "app: server", 0, "type: ClusterIP"))
	// As a load balancer such as MetalLB has it.
	c.must(c.cp.IP(c.t.Context(), "route add "+balanced[0]+" via "+n1.address.String(), "route add "+balanced[1]+" via "+n1.address6()))
	for _, n := range c.nodes { // so that what kube-proxy does not translate leaves the node, as with IPv4
		c.must(n.IP(c.t.Context(), "route replace ::/0 via 2001:db8::1"))
	}

	// On routed networks, kube-proxy and portmap decide what they masquerade.
	by := func(outcomes ...outcome) outcome { return outcomes[a] }
	w.translated = by(kept, masqueraded, kept)
	of := func(n *node) []string { return []string{n.address.String(), n.address6()} }
	service, control := c.pair("service/target", "{.spec.clusterIPs[*]}"), c.pair("service/control", "{.spec.clusterIPs[*]}")
	for client, n := range nodeOf {
		w.all = append(w.all,
			way{client, "pod", "target", w.addresses["target"], "80", kept, false},
			way{client, "cluster IP", "target", service, "80", w.translated, false},
			way{client, "NodePort", "target", of(n), "30081", by(answered, masqueraded, kept), false},
			way{client, "externalIP", "target", external, "80", by(answered, masqueraded, kept), false},
			way{client, "cluster IP of other pods", "server-", control, "80", w.translated, false})
		if n == n1 {
			w.all = append(w.all, way{client, "hostPort", "target", of(n), "8081", by(answered, masqueraded, kept), false})
		}
	}
	w.all = append(w.all,
		way{outside, "NodePort, Local", "target", of(n1), "30082", w.translated, true},
		way{outside, "externalIP, Local", "target", balanced, "80", w.translated, true},
		way{outside, "NodePort of the other node", "target", of(n2), "30081", masqueraded, true},
		way{outside, "hostPort", "target", of(n1), "8081", answered, true})
	if a != routed {
		w.all = append(w.all, way{"far", "NodePort, Local, of the other node", "target", of(n1), "30082", w.translated, true})
	}
	w.await("all ways are open", w.all, open)
	return w
}

// pair returns the IPv4 and the IPv6 address in a field of an object.
func (c *cluster) pair(object, path string) []string {
	c.t.Helper()
	addresses := strings.Fields(c.kubectl("get", object, "-o", "jsonpath="+path))
	if len(addresses) != 2 {
		c.t.Fatalf("%s has the addresses %q, want one of each family", object, addresses)
	}
	return addresses
}

// list returns a sequence of YAML.
func list(texts []string) string { return `["` + strings.Join(texts, `", "`) + `"]` }

// open is the expectation without policies.
func open(y way) outcome { return y.open }

// checkPolicies: a policy has the same effect on each way as on that by the address of the pod. Beside the connections that must not
// answer, each step has some that must.
func (w *ways) checkPolicies() {
	w.t.Helper()
	w.await("all ways are open", w.all, open)

	closed, _ := w.closeTarget()
	w.checkTrace(closed, false)
	w.apply(fmt.Sprintf(wayPolicy, "client", "Egress", "egress: [{to: [{podSelector: {matchLabels: {role: target}}}]}]"))
	w.await("egress to the target alone", w.all, func(y way) outcome {
		if isClient(y) && (y.server != "target" || y.remote) { // for the latter, the policy sees the address of the other node
			return refused
		}
		return y.open
	})
	w.checkTrace(closed, true)

	visible := slices.DeleteFunc(slices.Clone(w.all), func(y way) bool { return y.open != kept || y.server != "target" })
	w.apply(fmt.Sprintf(wayPolicy, "target", "Ingress", "ingress: [{from: [{podSelector: {matchLabels: {role: client}}}]}]"))
	w.await("ingress from the clients alone", visible, func(y way) outcome {
		if isClient(y) {
			return kept
		}
		return refused
	})
	w.apply(fmt.Sprintf(wayPolicy, "target", "Ingress", "ingress: [{from: "+w.allBut("near", "far")+"}]"))
	w.await("ingress from all but the clients", visible, func(y way) outcome {
		if isClient(y) {
			return refused
		}
		return kept
	})
	w.kubectl("delete", "networkpolicy", "ways")
}

// checkTrace: underlayctl trace says of the ways of the pod near what its packets have just shown.
func (w *ways) checkTrace(some []way, arrives bool) {
	w.t.Helper()
	agent := w.kubectl("get", "pods", "--namespace=underlay", "--selector=app.kubernetes.io/name=underlayd", "--field-selector=spec.nodeName=n1", "-o", "name")
	for _, y := range some {
		if y.client != "near" {
			continue
		}
		for family, address := range y.addresses {
			out, err := w.try("exec", "--namespace=underlay", strings.TrimSpace(agent), "--", "/underlayctl", "trace", w.addresses[y.client][family], address, "--port=tcp/"+y.port)
			if said := fmt.Sprint(out, err); (err == nil) != arrives || !strings.Contains(said, w.addresses["target"][family]) {
				w.t.Errorf("trace by %s, %s: %s; want that it arrives at the target: %t", y.name, address, said, arrives)
			}
		}
	}
}

// isClient reports whether a way begins at a pod with the role client.
func isClient(y way) bool { return y.client == "near" || y.client == "far" }

// allBut returns the peers of a rule that has all addresses but those of some pods.
func (w *ways) allBut(pods ...string) string {
	var four, six []string
	for _, pod := range pods {
		four, six = append(four, w.addresses[pod][0]+"/32"), append(six, w.addresses[pod][1]+"/128")
	}
	return fmt.Sprintf(`[{ipBlock: {cidr: 0.0.0.0/0, except: %s}}, {ipBlock: {cidr: "::/0", except: %s}}]`, list(four), list(six))
}

// closeTarget lets the clients reach all but the target. It returns the ways that this closes, and their other ways through their own node.
func (w *ways) closeTarget() (closed, others []way) {
	w.t.Helper()
	w.apply(fmt.Sprintf(wayPolicy, "client", "Egress", "egress: [{to: "+w.allBut("target")+"}]"))
	closes := func(y way) bool { return isClient(y) && y.server == "target" && !y.remote }
	w.await("egress to all but the target", w.all, func(y way) outcome {
		if closes(y) {
			return refused
		}
		return y.open
	})
	for _, y := range w.all {
		if closes(y) {
			closed = append(closed, y)
		} else if isClient(y) && !y.remote {
			others = append(others, y)
		}
	}
	return closed, others
}

// proxy has settings of kube-proxy.
type proxy struct{ mode, clusterCIDR string }

// checkRestart ends kube-proxy on all nodes, removes its rules, and starts it with other settings. No way that a policy closes opens
// meanwhile. The clients keep their port for UDP: the policy allows a flow to an address that nothing translates, and that flow must not
// lead to the target when kube-proxy is back.
func (w *ways) checkRestart(p proxy) {
	w.t.Helper()
	w.t.Logf("kube-proxy restarts with %+v", p)
	closed, others := w.closeTarget()
	w.restarts++ // for a new port: the node would still translate the flows of an earlier restart
	await := func(what string, want func(way) outcome) {
		w.t.Helper()
		w.eventually(what, func() error {
			got, err := w.ask(slices.Concat(closed, others), fmt.Sprint("-port=", 4000+w.restarts))
			if err != nil {
				return err
			}
			if err := got.compare(closed, func(way) outcome { return refused }); err != nil {
				w.t.Fatalf("%s:\n%v", what, err)
			}
			return got.compare(others, want)
		})
	}
	for _, n := range w.nodes {
		w.shell(n, fmt.Sprintf("kill -KILL $(cat %s/kube-proxy.pid); %s --cleanup", n.dir, w.program("kube-proxy")))
	}
	await("kube-proxy has no rules", func(way) outcome { return refused })
	for _, n := range w.nodes {
		w.startProxy(n, p)
	}
	await("kube-proxy is back", open)
	rules := map[string]string{"nftables": "nft list table ip kube-proxy", "iptables": "iptables-save -t nat"}[p.mode]
	cidr, _, _ := strings.Cut(p.clusterCIDR, ",")
	for _, n := range w.nodes {
		if out := w.shell(n, rules); !strings.Contains(out, "10.96.0.10") || !strings.Contains(out, cidr) {
			w.t.Fatalf("kube-proxy of %s does not run with %+v:\n%s", n.name, p, out)
		}
	}
	w.kubectl("delete", "networkpolicy", "ways")
}

// startProxy starts kube-proxy on a node on which it has ended.
func (c *cluster) startProxy(n *node, p proxy) {
	c.t.Helper()
	file := filepath.Join(n.dir, "proxy.yaml")
	text, err := os.ReadFile(file)
	c.must(err)
	var config map[string]any
	c.must(yaml.Unmarshal(text, &config))
	config["mode"], config["clusterCIDR"] = p.mode, p.clusterCIDR
	text, err = yaml.Marshal(config)
	c.must(err)
	c.must(os.WriteFile(file, text, 0o600))
	c.shell(n, fmt.Sprintf("%s --config %s >>%s/kube-proxy.log 2>&1 & echo $! >%[3]s/kube-proxy.pid", c.program("kube-proxy"), file, n.dir))
}

// checkNewAddresses: running pods reach a Service in a new ServiceCIDR, by its externalIPs and by the addresses of its load balancer. They
// reach a new link-local address of their node. Without a route to its node, a pod would send to its gateway, which forwards nothing.
func (w *ways) checkNewAddresses() {
	w.t.Helper()
	w.apply(`{apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: late}, spec: {cidrs: [10.97.0.0/24, "fd00:97::/112"]}}`)
	cluster, external, balanced := []string{"10.97.0.7", "fd00:97::7"}, []string{"203.0.113.3", "2001:db8:113::3"}, []string{"203.0.113.4", "2001:db8:113::4"}
	w.write("late.yaml", fmt.Sprintf(wayService, "late", "role: target", 30083,
		fmt.Sprintf("type: LoadBalancer, clusterIP: %s, clusterIPs: %s, externalIPs: %s", cluster[0], list(cluster), list(external))))
	w.says("service/late", "apply", "-f", filepath.Join(w.dir, "late.yaml")) // when the API server allocates from the range
	w.kubectl("patch", "service", "late", "--subresource=status", fmt.Sprintf(`--patch={"status": {"loadBalancer": {"ingress": [{"ip": %q}, {"ip": %q}]}}}`, balanced[0], balanced[1]))

	// As NodeLocal DNSCache: an address on a link that is down, without connection tracking. Not all kernels have its dummy link.
	const cache = "169.254.20.10"
	for _, n := range w.nodes {
		w.must(n.IP(w.t.Context(), "link add nodelocaldns type bridge", "address add "+cache+"/32 dev nodelocaldns"))
		w.shell(n, "iptables -t raw -A PREROUTING -d "+cache+" -j NOTRACK; iptables -t raw -A OUTPUT -s "+cache+" -j NOTRACK")
		w.run(n.Host, filepath.Join(*programs, "server"), "-listen="+cache)
	}
	machine, err := os.Hostname()
	w.must(err)
	var late []way
	for _, client := range []string{"near", "far"} {
		late = append(late,
			way{client, "new ServiceCIDR", "target", cluster, "80", w.translated, false},
			way{client, "new externalIP", "target", external, "80", w.translated, false},
			way{client, "new load balancer", "target", balanced, "80", w.translated, false},
			way{client, "link-local address of the node", machine, []string{cache}, "80", kept, false})
	}
	w.await("running pods reach new addresses", late, open)

	w.kubectl("delete", "service", "late")
	for family, gateway := range w.addresses[outside] {
		for _, address := range []string{external[family], balanced[family]} {
			w.says(" via "+gateway+" ", "exec", "far", "--", "/bin/busybox", "ip", "route", "get", address)
		}
	}
}

// checkClientAddress waits until the primary network says whether servers see their clients: "True Preserved" or "False Masqueraded".
func (c *cluster) checkClientAddress(want string) {
	c.t.Helper()
	c.says(want, "get", "network", "pods", "-o", `jsonpath={range .status.conditions[?(@.type=="ClientAddressPreserved")]}{.status} {.reason} {.message}{end}`)
}

// await returns when all connections of some ways have the outcome that want says, at the same time.
func (w *ways) await(what string, some []way, want func(way) outcome) {
	w.t.Helper()
	w.eventually(what, func() error {
		got, err := w.ask(some)
		if err != nil {
			return err
		}
		return got.compare(some, want)
	})
}

// targets returns the connections of a way, as arguments of the client, with the index of their address family.
func (y way) targets() map[string]int {
	targets := make(map[string]int)
	for family, address := range y.addresses {
		for _, scheme := range []string{"http://", "udp://"} {
			targets[scheme+net.JoinHostPort(address, y.port)] = family
		}
	}
	return targets
}

// answers has what clients have got, by client and target: the name of the server and the address that it saw, or an error.
type answers struct {
	got       map[[2]string]string
	addresses map[string][]string // of the clients
}

// ask tries all connections of some ways at once. flags are those of the client.
func (w *ways) ask(some []way, flags ...string) (answers, error) {
	targets := make(map[string][]string)
	for _, y := range some {
		targets[y.client] = slices.AppendSeq(targets[y.client], maps.Keys(y.targets()))
	}
	var (
		mu   sync.Mutex
		all  sync.WaitGroup
		errs []error
	)
	a := answers{make(map[[2]string]string), w.addresses}
	for client, targets := range targets {
		all.Go(func() {
			var out string
			var err error
			// If the machine is too busy for this timeout, the connections that have to answer fail, too, and all are tried again.
			if args := slices.Concat([]string{"-timeout=1s"}, flags, targets); client == outside {
				out, err = w.cp.Exec(w.t.Context(), append([]string{filepath.Join(*programs, "server")}, args...)...)
			} else {
				out, err = w.exec(client, append([]string{"/server"}, args...)...)
			}
			mu.Lock()
			defer mu.Unlock()
			errs = append(errs, err)
			for line := range strings.Lines(out) {
				target, answer, _ := strings.Cut(strings.TrimSpace(line), " ")
				a.got[[2]string{client, target}] = answer
			}
		})
	}
	all.Wait()
	return a, errors.Join(errs...)
}

// compare returns an error with a line for each connection of some ways that has not the outcome that want says.
func (a answers) compare(some []way, want func(way) outcome) error {
	var lines []string
	for _, y := range some {
		for target, family := range y.targets() {
			answer := a.got[[2]string{y.client, target}]
			server, seen, _ := strings.Cut(answer, " ")
			var got outcome
			switch {
			case server == "error:":
				got = refused
			case !strings.HasPrefix(server, y.server):
				got = "an answer of another server"
			case want(y) == answered:
				got = answered
			case seen == a.addresses[y.client][family]:
				got = kept
			default:
				got = masqueraded
			}
			if got != want(y) {
				lines = append(lines, fmt.Sprintf("%s by %s, %s: %s (%s); want: %s", y.client, y.name, target, got, answer, want(y)))
			}
		}
	}
	if len(lines) == 0 {
		return nil
	}
	slices.Sort(lines)
	return errors.New("\n" + strings.Join(lines, "\n"))
}
