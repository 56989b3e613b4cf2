package kubernetes_test

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// ownPods is the most pods that a kubelet runs by default.
const ownPods = 110

// startGuardedNodes starts the two agents that run as long as the cluster. The pods of the busy one belong to as many apps and
// namespaces as there are, which gives it the most policies.
func (c *cluster) startGuardedNodes(t *testing.T) {
	nodes := c.startNodes(t, 2)
	c.idle, c.busy = nodes[0], nodes[1]
	conf := c.configuration(t, primary)
	fill := func(n *node, count int) {
		for i := range count {
			p := n.schedule(t, newPod(i*c.apps()/count, fmt.Sprint(n.Name, "-", i)))
			must(t, p.add(t, conf))
			p.reportRunning(t)
		}
		c.waitIsolated(t, n)
	}
	fill(c.idle, 3)
	before := cpu(t, c.busy.process())
	fill(c.busy, ownPods)
	report(t, "CPU of the agent for each guarded ADD, ms", (cpu(t, c.busy.process())-before).Seconds()*1000/ownPods)
	c.waitQuiet(t, agentPrefix, time.Second)
	c.idleMark, c.idleSince = c.proxy.mark(), time.Now()
}

// waitIsolated waits until the policies of all pods of a node are in force.
func (c *cluster) waitIsolated(t *testing.T, n *node) {
	t.Helper()
	n.waitReady(t)
	c.wait(t, func() error {
		all, err := n.API.Isolations(t.Context())
		if err == nil && len(all) != len(n.pods) {
			err = fmt.Errorf("policies isolate %d of the %d pods of %s", len(all), len(n.pods), n.Name)
		}
		return err
	})
}

// waitSettled waits until the busy node has released the spares that it has claimed during its many ADDs, but for one.
func (c *cluster) waitSettled(t *testing.T) {
	t.Helper()
	c.wait(t, func() error {
		var blocks v1alpha1.IPBlockList
		err := c.call(t, "GET", ourAPI+"ipblocks?fieldSelector=spec.node="+c.busy.Name, nil, &blocks)
		if spares := len(blocks.Items) - len(c.busy.pods); spares > 1 {
			err = fmt.Errorf("%s has %d spares", c.busy.Name, spares)
		}
		return err
	})
	c.waitQuiet(t, c.busy.Name, 500*time.Millisecond)
}

// agent: the agent of a guarded flat network is small, also when it starts beside running pods.
func (c *cluster) agent(t *testing.T) {
	n := c.busy
	atMost(t, fmt.Sprintf("peak RSS after %d ADDs, MiB", ownPods), peakMemory(t, n.process()), 100)
	n.StopAgent(syscall.SIGTERM)
	began, received := time.Now(), n.meter(t)
	n.StartAgent(c.program(""))
	c.waitIsolated(t, n)
	report(t, "restart until ready, s", time.Since(began).Seconds())
	report(t, "restart: CPU, s", cpu(t, n.process()).Seconds())
	report(t, "restart: from the API server, bytes", received().server)
	report(t, "restart: from the controller, bytes", received().controllers)
	atMost(t, "restart: peak RSS, MiB", peakMemory(t, n.process()), 100)
}

// connect opens a TCP connection from the namespace of the calling thread. from may be the zero value.
func connect(from netip.Addr, to string, wait time.Duration) error {
	conn, err := (&net.Dialer{Timeout: wait, LocalAddr: &net.TCPAddr{IP: from.AsSlice()}}).Dial("tcp", to)
	if err != nil {
		return err
	}
	return conn.Close()
}

// waitConnects tries every 10 ms, instead of the second after which TCP repeats a SYN.
func (c *cluster) waitConnects(t *testing.T, try func(wait time.Duration) error) {
	t.Helper()
	for began := time.Now(); ; {
		next := time.Now().Add(10*time.Millisecond + time.Since(began)/50)
		err := try(time.Until(next))
		if err == nil {
			return
		}
		if time.Since(began) > c.patience() {
			t.Fatalf("not admitted after %v: %v", c.patience(), err)
		}
		time.Sleep(time.Until(next))
	}
}

// The first pod of the busy node is one of app 0.
const (
	// namedApp is admitted by the policy of that app.
	namedApp = appsPerNamespace - 1
	// unnamedApp is in a namespace of team 1.
	unnamedApp = appsPerNamespace
)

// admission: the time from the start of a pod's ADD until a pod on another node accepts its connection. No kubelet reports the
// address, as it does not before the containers run.
func (c *cluster) admission(t *testing.T) {
	n, conf, server := c.startNodes(t, 1)[0], c.configuration(t, primary), c.busy.pods[0].listen(t)
	// No policy selects this pod, so only the server's node can refuse it.
	object := newPod(namedApp, "refused")
	object.Labels["app"] = "none"
	refused := n.schedule(t, object)
	must(t, refused.add(t, conf))
	var adds, totals []float64
	for i := range 5 {
		p := n.schedule(t, newPod(namedApp, fmt.Sprint("client-", i)))
		began := time.Now()
		must(t, p.add(t, conf))
		adds = append(adds, time.Since(began).Seconds())
		c.waitConnects(t, func(wait time.Duration) error {
			return p.sandbox.Do(func() error { return connect(netip.Addr{}, server, wait) })
		})
		totals = append(totals, time.Since(began).Seconds())
	}
	report(t, fmt.Sprintf("%d pods: start of a pod until another node admits it, median, ms", c.pods), median(totals)*1000)
	report(t, "the same, longest, ms", slices.Max(totals)*1000)
	report(t, "its ADD alone, median, ms", median(adds)*1000)
	report(t, "the ADD of the longest, ms", adds[slices.Index(totals, slices.Max(totals))]*1000)
	if refused.sandbox.Do(func() error { return connect(netip.Addr{}, server, 500*time.Millisecond) }) == nil {
		t.Error("a pod that no policy names is admitted")
	}
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// otherPods: an agent receives nothing for pods that its policies do not name. The control is as many that they name.
func (c *cluster) otherPods(t *testing.T) {
	const count = 500
	n, server := c.busy, c.busy.pods[0].listen(t)
	next := netip.MustParseAddr("10.128.1.0")
	// start makes up a running pod, with gaps between the addresses.
	start := func(app int, label, name string) {
		next = plus(next, 3)
		p := newPod(app, name)
		p.Labels["app"], p.Spec.NodeName, p.Status = label, fakeName(0), running(next)
		c.put(t, stored(p))
	}
	// catchUp starts a named pod. When that is admitted, the agent has all that came before it.
	catchUp := func() {
		start(namedApp, appName(namedApp), "last-"+next.String())
		ip(t, "addr add "+next.String()+"/32 dev eth1")
		c.waitConnects(t, func(wait time.Duration) error { return connect(next, server, wait) })
	}
	run := func(kind string, app int, label string) traffic {
		c.proxy.search(kind + "-pod-")
		received, before := n.meter(t), cpu(t, n.process())
		for i := range count {
			start(app, label, fmt.Sprint(kind, "-pod-", i))
			time.Sleep(2 * time.Millisecond)
		}
		catchUp()
		report(t, fmt.Sprintf("%d %s pods and one named: CPU of the agent, ms", count, kind), (cpu(t, n.process())-before).Seconds()*1000)
		report(t, "from the API server, bytes", received().server)
		atMost(t, "events of these pods from the API server", c.proxy.found(n.Name), 0)
		return received()
	}
	c.waitSettled(t)
	catchUp()
	began := time.Now()
	received := run("unnamed", unnamedApp, "none")
	atMost(t, "from the controller, bytes", received.controllers, oneMessage+keepAlives(began))
	atLeast(t, "control: events of these pods to the controllers", c.proxy.found(controllerPrefix), 1)
	received = run("named", namedApp, appName(namedApp))
	atLeast(t, "control: from the controller, bytes", received.controllers, 4*count)
	atMost(t, "peak RSS of the agent, MiB", peakMemory(t, n.process()), 100)
}

// oneMessage is the most bytes that the controller needs for one address of a set.
const oneMessage = 400

// keepAlives returns the most bytes that a controller may have sent by the clock since a time, with TLS: the answer to a ping of
// HTTP/2 every 10 seconds, and the revision of the node's blocks every 30.
func keepAlives(since time.Time) int {
	times := func(interval time.Duration) int { return 1 + int(time.Since(since)/interval) }
	return 39*times(10*time.Second) + 80*times(30*time.Second)
}

// watches: only the controllers read all pods, each once.
func (c *cluster) watches(t *testing.T) {
	ofAllPods := func(r request) bool {
		return r.Resource == "pods" && (r.Verb == "watch" || r.Verb == "list") && r.Name == "" && !strings.Contains(r.fields, "spec.nodeName="+r.client)
	}
	atMost(t, "lists and watches of other nodes' pods that agents have ever sent", len(only(c.proxy.since(0, agentPrefix), ofAllPods)), 0)
	// These change with the pods. Agents need them only on Linux before 6.4.
	ofServices := func(r request) bool { return r.Resource == "services" || r.Resource == "endpointslices" }
	atMost(t, "the same of Services and EndpointSlices", len(only(c.proxy.since(0, agentPrefix), ofServices)), 0)
	var open []request
	c.wait(t, func() error { // a controller may be between two watches
		if open = only(c.proxy.since(0, ""), func(r request) bool { return r.open && ofAllPods(r) }); len(open) < len(c.controllers) {
			return fmt.Errorf("%d watches on all pods", len(open))
		}
		return nil
	})
	atMost(t, "watches on all pods", len(open), len(c.controllers))
	own := only(c.proxy.since(0, c.busy.Name), func(r request) bool { return r.open && r.Verb == "watch" })
	report(t, "watches of a guarded agent", len(own))
	t.Log(summary(own))
}
