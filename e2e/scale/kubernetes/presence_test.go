package kubernetes_test

import (
	"errors"
	"fmt"
	"math"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// touch changes the Node of an agent, and waits until the agent has received that.
func (c *cluster) touch(t *testing.T, n *node) {
	t.Helper()
	text := fmt.Sprint("touched-", time.Now().UnixNano())
	c.proxy.search(text)
	patch := e2etest.Keys{"metadata": e2etest.Keys{"annotations": e2etest.Keys{"example.com/note": text}}}
	c.wait(t, func() error { return c.call(t, "PATCH", "/api/v1/nodes/"+n.Name, patch, nil) })
	c.wait(t, func() error {
		if c.proxy.found(n.Name) == 0 {
			return fmt.Errorf("%s has not received the change of its Node", n.Name)
		}
		return nil
	})
}

// heartbeats: no agent receives what other nodes write while they live. A member of a segment needs the most of other nodes.
func (c *cluster) heartbeats(t *testing.T) {
	const count = 100
	member := c.startMember(t, c.pools[smallSegment])
	c.waitSettled(t)
	c.touch(t, c.busy) // the control: what an agent does receive is found
	c.proxy.search(fakePrefix)
	began, received := time.Now(), c.busy.meter(t)
	for i := range count {
		c.put(t, c.heartbeat(i%c.nodes, 2)...)
		time.Sleep(10 * time.Millisecond)
	}
	c.wait(t, func() error {
		if c.proxy.found(controllerPrefix) == 0 {
			return errors.New("the controllers have received no heartbeat")
		}
		return nil
	})
	report(t, fmt.Sprintf("%d writes each of other Nodes, Leases and NodeStates: from the API server, bytes", count), received().server)
	atMost(t, "from the controller, bytes", received().controllers, keepAlives(began))
	atMost(t, "events of other nodes to a guarded agent", c.proxy.found(c.busy.Name), 0)
	atMost(t, "events of other nodes to a member of a segment", c.proxy.found(member.Name), 0)
}

// idleRequests: an agent whose pods do not change sends few requests, whatever happens on other nodes.
func (c *cluster) idleRequests(t *testing.T) {
	time.Sleep(time.Until(c.idleSince.Add(time.Minute)))
	requests, minutes := c.proxy.since(c.idleMark, c.idle.Name), time.Since(c.idleSince).Minutes()
	t.Log(summary(requests))
	atMost(t, fmt.Sprintf("requests of an idle agent in %.1f minutes", minutes), len(requests), int(math.Ceil(3*minutes)))
	report(t, "the same for each minute", float64(len(requests))/minutes)
}

// pause: when the API server has been away, no agent writes what other agents would receive.
func (c *cluster) pause(t *testing.T) {
	nodes := []*node{c.busy, c.idle, c.startMember(t, c.pools[smallSegment])}
	c.waitSettled(t)
	// A node releases its last spare ten minutes after its last ADD. That must not fall into the pause.
	for _, n := range []*node{c.busy, c.idle} {
		p := n.schedule(t, newPod(unnamedApp, n.Name+"-last"))
		must(t, p.add(t, c.configuration(t, primary)))
		p.reportRunning(t)
	}
	c.waitQuiet(t, agentPrefix, 2*time.Second)
	mark := c.proxy.mark()
	must(t, c.server.Signal(syscall.SIGSTOP))
	c.proxy.paused.Lock()
	time.Sleep(*pause)
	c.proxy.paused.Unlock()
	must(t, c.server.Signal(syscall.SIGCONT))
	began := time.Now()
	for _, n := range nodes {
		c.touch(t, n)
		n.waitReady(t)
	}
	report(t, fmt.Sprintf("after a pause of %v, until the agents are ready and watch, s", *pause), time.Since(began).Seconds())
	c.waitQuiet(t, agentPrefix, *pause/4)

	// Routed agents, of which none runs here, watch the first two.
	watched := map[string]bool{"nodeendpoints": true, "ipblocks": true}
	for _, r := range c.proxy.since(0, agentPrefix) {
		if r.Verb == "watch" && r.Name == "" && r.fields != "spec.nodeName="+r.client {
			watched[r.Resource] = true
		}
	}
	requests := c.proxy.since(mark, agentPrefix)
	t.Log(summary(requests))
	report(t, "requests of each agent", float64(len(requests))/float64(len(nodes)))
	report(t, "lists among them", float64(len(only(requests, func(r request) bool { return r.Verb == "list" })))/float64(len(nodes)))
	atMost(t, "writes of objects that other agents watch", len(only(requests, func(r request) bool { return r.isWrite() && watched[r.Resource] })), 0)
}
