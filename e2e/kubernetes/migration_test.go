package kubernetes_test

import (
	"fmt"
	"net/netip"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// machinePolicies isolate machines and their clients in both directions. They may ping each other, and connect at openPort.
const machinePolicies = `apiVersion: k8s.cni.cncf.io/v1beta1
kind: MultiNetworkPolicy
metadata: {name: db, annotations: {k8s.v1.cni.cncf.io/policy-for: lan}}
spec:
  podSelector: {matchLabels: {app: db}}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: &clients [{podSelector: {matchLabels: {app: client}}}, {ipBlock: {cidr: 192.0.2.1/32}}, {ipBlock: {cidr: "2001:db8::1/128"}}]
      ports: &ports [{port: 80}, {protocol: ICMP}]
  egress: [{to: *clients, ports: *ports}]
---
apiVersion: k8s.cni.cncf.io/v1beta1
kind: MultiNetworkPolicy
metadata: {name: client, annotations: {k8s.v1.cni.cncf.io/policy-for: lan}}
spec:
  podSelector: {matchLabels: {app: client}}
  policyTypes: [Ingress, Egress]
  ingress: [{from: [{podSelector: {matchLabels: {app: db}}}]}]
  egress: [{to: [{podSelector: {matchLabels: {app: db}}}]}]
`

// startClients starts a pod on each node, under machinePolicies.
func (c *cluster) startClients() (peers []peer) {
	c.t.Helper()
	c.apply(machinePolicies + "---\n" + deployment("client", len(c.nodes)))
	pods := c.running("app=client", len(c.nodes))
	for _, n := range c.nodes {
		p := pods[slices.IndexFunc(pods, func(p pod) bool { return p.node == n.name })]
		peers = append(peers, peer{c.namespaceOf(n, p.name), n.name})
	}
	return peers
}

// killAgents sends SIGKILL to the agents of n1 and n2, and keeps the kubelets from starting them again.
func (c *cluster) killAgents() {
	c.t.Helper()
	signal := func(name string) {
		for _, n := range c.nodes[:2] {
			c.shell(n, "pkill -"+name+" -x underlayd || [ "+name+" = KILL ]")
		}
	}
	signal("STOP")                                                 // so the deletion of their pods does not end them in good order
	c.kubectl("label", "node", "n1", "n2", "type=virtual-kubelet") // the DaemonSet avoids such nodes
	c.eventually("the pods of the agents are being deleted", func() error {
		out, err := c.try("get", "daemonset/underlayd", "--namespace=underlay", "-o", "jsonpath={.status.desiredNumberScheduled}")
		if err == nil && out != fmt.Sprint(len(c.nodes)-2) {
			err = fmt.Errorf("the DaemonSet wants %s", out)
		}
		return err
	})
	signal("KILL")
	for _, n := range c.nodes[:2] {
		c.kubectl("wait", "--for=delete", "pods", "--namespace=underlay", agentLabel, "--field-selector=spec.nodeName="+n.name, "--timeout=180s")
	}
}

func (c *cluster) restartAgents() {
	c.t.Helper()
	c.kubectl("label", "node", "n1", "n2", "type-")
	c.says(fmt.Sprint(len(c.nodes)), "get", "daemonset/underlayd", "--namespace=underlay", "-o", "jsonpath={.status.numberReady}")
}

// bridged is the control: a guest on hosts with a Linux bridge, at the switch of the cluster.
type bridged struct {
	c     *cluster
	hosts []*lab.Host
	peers []peer
	guest
	pods int
	pod  *lab.Container
	qemu *qemu
}

func (c *cluster) newBridged() *bridged {
	c.t.Helper()
	b := &bridged{c: c, guest: guest{"02:00:00:00:00:77", []netip.Prefix{netip.MustParsePrefix("192.0.2.77/24"), netip.MustParsePrefix("2001:db8::77/64")}}}
	for i, n := range c.nodes {
		h := c.host("b" + n.name)
		c.must(h.IP(c.t.Context(), "link add lan0 up type bridge", "link set eth1 master lan0"))
		client := b.attach(h, "net1")
		c.must(client.IP(c.t.Context(), fmt.Sprintf("address add 192.0.2.7%d/24 dev net1", i), fmt.Sprintf("address add 2001:db8::7%d/64 dev net1 nodad", i), "link set net1 up"))
		b.hosts, b.peers = append(b.hosts, h), append(b.peers, peer{client.Namespace, n.name})
	}
	b.pod = b.attach(b.hosts[0], "pod0")
	c.bind(b.pod.Namespace, "pod0", b.guest)
	b.qemu = c.boot(b.pod.Namespace, b.guest)
	return b
}

// attach creates a container with a link at the bridge of a host. The link is down.
func (b *bridged) attach(h *lab.Host, link string) *lab.Container {
	b.c.t.Helper()
	b.pods++
	name := fmt.Sprint("c", b.pods)
	pod, err := h.AddContainer(b.c.t.Context(), name)
	b.c.must(err)
	b.c.must(h.IP(b.c.t.Context(), "link add "+name+" master lan0 up type veth peer name "+link+" netns "+pod.ID))
	return pod
}

func (b *bridged) migrate(to int) {
	b.c.t.Helper()
	pod := b.attach(b.hosts[to], "pod0")
	b.c.bind(pod.Namespace, "pod0", b.guest)
	target := b.c.await(pod.Namespace, b.guest)
	b.qemu.migrate(target)
	time.Sleep(time.Second) // KubeVirt takes longer until it ends the source
	b.qemu.end()
	b.c.must(b.pod.Remove())
	b.pod, b.qemu = pod, target
}

// TestMigration, of `make test-migration`: a guest migrates from n1 to n2 and back, three times. Both agents are killed after the ADD of
// each target. From that ADD to the DEL of the source, it loses at most five pings more than a guest on Linux bridges, on each path.
// Connections last, and an aborted migration loses nothing.
func TestMigration(t *testing.T) {
	lan, err := os.ReadFile("../../conf/examples/kubernetes/kubevirt/lan.yaml")
	if err != nil {
		t.Fatal(err)
	}
	for name, network := range map[string]string{"macvlan": string(lan), "segment": segmentForMachines, "dhcp": dhcpForMachines} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, "n3")
			c.install()
			c.installKubeVirt()
			outside := []peer{{c.cp.Namespace, "outside"}}
			settled := func(db *instance) { c.heldBy("default/vm/db", db.node, db.guest) }
			switch name {
			case "segment":
				outside = nil
			case "dhcp": // the test lasts for several leases
				server := e2etest.StartDnsmasq(t, c.cp.Namespace, "dhcp-range=192.0.2.100,192.0.2.199,2m", "no-ping")
				settled = func(db *instance) {
					if leases := server.Leases(); leases[db.addresses[0].Addr()].MAC != db.mac {
						t.Errorf("the guest has %v, and the server %v", db.guest, leases)
					}
				}
			}
			c.apply(network)
			c.kubectl("apply", "-f", "../../conf/examples/kubernetes/kubevirt/db.yaml")
			c.kubectl("wait", "--for=condition=Ready", "network/lan", "--timeout=60s")
			c.testMigration(outside, settled)
		})
	}
}

const dhcpForMachines = `apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata: {name: lan}
spec: {type: Macvlan, macvlan: {parent: eth1}, ipam: {dhcp: {}}, guard: {}, namespaceSelector: {}}
`

const segmentForMachines = `apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: lan}
spec: {ipv4: {ranges: [{subnet: 198.51.100.0/24}]}, ipv6: {ranges: [{subnet: "2001:db8:51::/64"}]}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata: {name: lan}
spec: {type: Segment, ipam: {pool: lan}, guard: {}, namespaceSelector: {}}
`

// testMigration calls settled after each migration, when the agents run again.
func (c *cluster) testMigration(outside []peer, settled func(*instance)) {
	const rounds, tolerance = 3, 5
	clients, control := c.startClients(), c.newBridged()
	db := c.start("db", c.nodes[0])
	db.boot()
	paths, controlPaths := pathsTo(db.guest, append(clients, outside...)), pathsTo(control.guest, append(control.peers, outside...))
	c.pingDuring(paths, func() {})
	checkConnections, checkControl := c.keepConnected(paths), c.keepConnected(controlPaths)

	aborted := c.pingDuring(paths, func() { db.prepare(c.nodes[1], func() {}).abort() })
	for path, n := range aborted {
		if n > 0 {
			c.t.Errorf("%s: an aborted migration has lost %d pings", path, n)
		}
	}

	var ours, bridges [2][]losses // by target
	var lastDEL time.Time
	for range rounds {
		for _, to := range []int{1, 0} {
			lost := c.pingDuring(paths, func() {
				db.prepare(c.nodes[to], c.killAgents).complete()
				lastDEL = time.Now()
				c.checkClosed(paths)
				c.restartAgents()
				settled(db)
			})
			controlLost := c.pingDuring(controlPaths, func() { control.migrate(to) })
			c.t.Logf("to %s: underlay loses %s; bridges lose %s", c.nodes[to].name, lost, controlLost)
			ours[to], bridges[to] = append(ours[to], lost), append(bridges[to], controlLost)
		}
	}
	for _, to := range []int{1, 0} {
		have, control := median(ours[to]), median(bridges[to])
		c.t.Logf("median to %s: underlay loses %s; bridges lose %s", c.nodes[to].name, have, control)
		for path, n := range have {
			if n > control[path]+tolerance {
				c.t.Errorf("%s, to %s: %d pings are lost, and %d on Linux bridges", path, c.nodes[to].name, n, control[path])
			}
		}
	}
	time.Sleep(time.Until(lastDEL.Add(61 * time.Second))) // the flows of a deleted interface end within a minute
	checkConnections()
	checkControl()
	settled(db)
}

func median(all []losses) losses {
	out := make(losses)
	for path := range all[0] {
		var counts []int
		for _, l := range all {
			counts = append(counts, l[path])
		}
		slices.Sort(counts)
		out[path] = counts[len(counts)/2]
	}
	return out
}
