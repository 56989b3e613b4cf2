package kubernetes_test

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/containernetworking/cni/libcni"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	authenticationv1 "k8s.io/api/authentication/v1"
	corev1 "k8s.io/api/core/v1"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/netconf"
)

// node is a host with a real agent, whose token is bound to its Node.
type node struct {
	*e2etest.Node
	cluster *cluster
	pods    []*pod
}

// pod is a real one, with a network namespace.
type pod struct {
	*corev1.Pod
	node    *node
	sandbox *lab.Container
	runtime *libcni.RuntimeConf
	address netip.Addr
}

// startNodes starts agents, which end with the test, and waits until they are ready.
func (c *cluster) startNodes(t *testing.T, count int) (nodes []*node) {
	for range count {
		name, address := c.nextHost(agentPrefix)
		n := &node{Node: e2etest.NewNode(t, c.lab, name, address), cluster: c}
		must(t, n.IP(t.Context(), "route add default via "+gateway))
		must(t, c.call(t, "POST", "/api/v1/nodes", newNode(name, address.Addr()), nil))
		kubeconfig := c.credentials(t, name, "underlayd", &authenticationv1.BoundObjectReference{APIVersion: "v1", Kind: "Node", Name: name})
		n.Configure(e2etest.Keys{"primaryNetwork": primary, "cniConfDir": t.TempDir(),
			"datastore": e2etest.Keys{"kubernetes": e2etest.Keys{"kubeconfig": kubeconfig}}})
		n.StartAgent(c.program(""))
		nodes = append(nodes, n)
	}
	for _, n := range nodes {
		n.waitReady(t)
		n.waitReported(t)
	}
	return nodes
}

// waitReported waits until the agent has written to its NodeState and its Node that all networks work. Its start causes no more
// requests after that.
func (n *node) waitReported(t *testing.T) {
	t.Helper()
	n.cluster.wait(t, func() error {
		var state v1alpha1.NodeState
		var object corev1.Node
		err := errors.Join(n.cluster.call(t, "GET", ourAPI+"nodestates/"+n.Name, nil, &state),
			n.cluster.call(t, "GET", "/api/v1/nodes/"+n.Name, nil, &object))
		for name := range n.cluster.pools {
			_, advertised := object.Status.Capacity[corev1.ResourceName(v1alpha1.ResourceName(name))]
			isReady := func(s v1alpha1.NodeNetwork) bool { return string(s.Name) == name && s.Ready }
			if !advertised || !slices.ContainsFunc(state.Status.Networks, isReady) || state.Status.ProblemCount > 0 {
				return errors.Join(err, fmt.Errorf("network %s on %s: %+v, capacity %v", name, n.Name, state.Status, object.Status.Capacity))
			}
		}
		return err
	})
}

// waitReady waits until the agent is ready, and reports no problem, such as that it has no controller.
func (n *node) waitReady(t *testing.T) {
	t.Helper()
	n.cluster.wait(t, func() error {
		if err := n.API.Ready(t.Context()); err != nil {
			return fmt.Errorf("%s: %w", n.Name, err)
		}
		status, err := n.API.Status(t.Context())
		for _, p := range status.Problems {
			if !p.Notice {
				return fmt.Errorf("%s: %s", n.Name, p)
			}
		}
		return err
	})
}

// waitQuiet waits until the agents with a prefix have sent no request for a time, but for their Leases and watches.
func (c *cluster) waitQuiet(t *testing.T, prefix string, quiet time.Duration) {
	t.Helper()
	c.wait(t, func() error {
		mark := c.proxy.mark()
		time.Sleep(quiet)
		all := append(c.proxy.since(mark, prefix), only(c.proxy.since(0, prefix), func(r request) bool { return r.open })...)
		if all = only(all, isWork); len(all) > 0 {
			return fmt.Errorf("%s keeps sending requests: %s", prefix, summary(all))
		}
		return nil
	})
}

// isWork reports whether a request is none of those that an agent sends by the clock.
func isWork(r request) bool { return r.Resource != "leases" && r.Verb != "watch" }

// schedule creates a pod on the node, and its network namespace.
func (n *node) schedule(t *testing.T, object *corev1.Pod) *pod {
	object.Spec.NodeName, object.Status = n.Name, corev1.PodStatus{Phase: corev1.PodPending}
	n.cluster.put(t, stored(object))
	sandbox, err := n.AddContainer(t.Context(), "p"+strconv.Itoa(len(n.pods)))
	must(t, err)
	p := &pod{Pod: object, node: n, sandbox: sandbox, runtime: sandbox.Runtime()}
	p.runtime.Args = [][2]string{{"IgnoreUnknown", "1"}, {"K8S_POD_NAMESPACE", p.Namespace}, {"K8S_POD_NAME", p.Name}, {"K8S_POD_UID", string(p.UID)}}
	n.pods = append(n.pods, p)
	return p
}

// configuration returns the CNI configuration of a Network.
func (c *cluster) configuration(t *testing.T, name string) string {
	var object v1alpha1.Network
	must(t, c.call(t, "GET", ourAPI+"networks/"+name, nil, &object))
	n := datastore.Network{Meta: datastore.Meta{Name: name}, Spec: object.Spec, Status: object.Status}
	if name == primary {
		n = n.AsPrimary()
	}
	return string(netconf.Secondary(n))
}

// add runs ADD once.
func (p *pod) add(t *testing.T, conf string) error {
	result, err := p.node.CNI(p.node.cluster.program("")).Add(t.Context(), conf, p.runtime)
	if err != nil {
		return fmt.Errorf("ADD of %s on %s: %w", p.Name, p.node.Name, err)
	}
	p.address = netip.MustParseAddr(result.IPs[0].Address.IP.String())
	return nil
}

// reportRunning does what a kubelet does when the containers have started.
func (p *pod) reportRunning(t *testing.T) {
	must(t, p.node.cluster.call(t, "PATCH", "/api/v1/namespaces/"+p.Namespace+"/pods/"+p.Name+"/status", e2etest.Keys{"status": running(p.address)}, nil))
}

// listen accepts connections at the port of all apps until the test ends, and returns its address.
func (p *pod) listen(t *testing.T) string {
	address := netip.AddrPortFrom(p.address, appPort).String()
	var l net.Listener
	must(t, p.sandbox.Do(func() (err error) {
		l, err = net.Listen("tcp", address)
		return err
	}))
	t.Cleanup(func() { l.Close() })
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			conn.Close()
		}
	}()
	return address
}

func (n *node) process() *os.Process { return n.Cmd.Process }

// traffic is what the TCP connections of a host have received, in bytes, with TLS and the pings of HTTP/2.
type traffic struct{ server, controllers int }

// meter returns a function that returns the traffic of the agent since now.
func (n *node) meter(t *testing.T) func() traffic {
	read := func() (sockets []*netlink.InetDiagTCPInfoResp) {
		must(t, n.Do(func() (err error) {
			sockets, err = lab.Whole(func() ([]*netlink.InetDiagTCPInfoResp, error) { return netlink.SocketDiagTCPInfo(unix.AF_INET) })
			return err
		}))
		return sockets
	}
	before := make(map[[2]uint32]uint64)
	for _, s := range read() {
		if s.TCPInfo != nil {
			before[s.InetDiagMsg.ID.Cookie] = s.TCPInfo.Bytes_received
		}
	}
	return func() (sum traffic) {
		for _, s := range read() {
			switch id := s.InetDiagMsg.ID; {
			case s.TCPInfo == nil: // it is closed
			case id.Destination.String() == gateway:
				sum.server += int(s.TCPInfo.Bytes_received - before[id.Cookie])
			default:
				sum.controllers += int(s.TCPInfo.Bytes_received - before[id.Cookie])
			}
		}
		return sum
	}
}
