package kubernetes_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

var killInterval = flag.Duration("kill-controllers", 0, "while policies are tested, kill a controller this often; 0 is never")

const (
	controllerLabel = "--selector=app.kubernetes.io/name=underlay-controller"
	agentLabel      = "--selector=app.kubernetes.io/name=underlayd"
)

// killControllers kills the oldest controller again and again until the test ends, if the flag says so. So no agent keeps its
// connection for long.
func (c *cluster) killControllers() {
	if *killInterval == 0 {
		return
	}
	var running sync.WaitGroup
	ctx, stop := context.WithCancel(c.t.Context())
	killed, last := 0, errors.New("the test was too short")
	running.Go(func() {
		for {
			select {
			case <-ctx.Done():
				return
			case <-time.After(*killInterval):
			}
			if err := c.killController(); err == nil {
				killed++
			} else if ctx.Err() == nil {
				last = err
			}
		}
	})
	c.t.Cleanup(func() {
		stop()
		running.Wait()
		if c.t.Logf("killed %d controllers", killed); killed == 0 {
			c.t.Errorf("no controller was killed: %v", last)
		}
	})
}

// killController sends SIGKILL to the oldest controller, unless the successor of the last one is not ready yet. It also deletes the
// pod, since the kubelet would wait longer and longer before it starts the container again.
func (c *cluster) killController() error {
	out, err := c.try("get", "pods", "--namespace=underlay", controllerLabel, "--sort-by=.metadata.creationTimestamp", "-o",
		`jsonpath={range .items[?(@.status.containerStatuses[0].ready==true)]}{.metadata.name} {.spec.nodeName} {.status.containerStatuses[0].containerID} {end}`)
	words := strings.Fields(out)
	if err != nil || len(words) < 2*3 {
		return errors.Join(fmt.Errorf("the controllers that are ready: %q", out), err)
	}
	n := c.nodes[slices.IndexFunc(c.nodes, func(n *node) bool { return n.name == words[1] })]
	if _, err := c.tryShell(n, "ctr -n k8s.io tasks kill --signal KILL "+strings.TrimPrefix(words[2], "containerd://")); err != nil {
		return err
	}
	_, err = c.try("delete", "pod", "--namespace=underlay", words[0], "--force", "--grace-period=0")
	return err
}

// awayPolicies admit clients to the pods old and new, by different selectors. The pod denying admits all but pods that do not exist.
const awayPolicies = `apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: old}
spec: {podSelector: {matchLabels: {app: old}}, ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: new}
spec: {podSelector: {matchLabels: {app: new}}, ingress: [{from: [{podSelector: {matchExpressions: [{key: app, operator: In, values: [client, other]}]}}]}]}
---
apiVersion: policy.networking.k8s.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: denying}
spec:
  tier: Admin
  priority: 5
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: denying}}}}
  ingress: [{action: Deny, from: [{pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: none}}}}]}]
`

// checkControllersAway: without controllers, running pods keep their policies, also if their agent restarts. Pods start and end. The
// policies of a new pod admit the pods of its own node, and others once a controller is back; the status says so meanwhile.
func (c *cluster) checkControllersAway() {
	c.t.Helper()
	addresses := make(map[string]string)
	start := func(pods ...string) { // each "name app node"
		var names, documents []string
		for _, p := range pods {
			w := strings.Fields(p)
			names, documents = append(names, w[0]), append(documents, fmt.Sprintf(`apiVersion: v1
kind: Pod
metadata: {name: %s, labels: {app: %s}}
spec: {nodeName: %s, terminationGracePeriodSeconds: 0, containers: [{name: server, image: "registry.test/server:1"}]}
`, w[0], w[1], w[2]))
		}
		c.apply(strings.Join(documents, "---\n"))
		for _, name := range names {
			c.kubectl("wait", "--for=condition=Ready", "pod/"+name, "--timeout=180s")
			addresses[name] = c.kubectl("get", "pod", name, "-o", "jsonpath={.status.podIP}")
		}
	}
	reaches := func(from, to string, want bool) func() error {
		return func() error {
			out, err := c.exec(from, "/server", urlOf(addresses[to]))
			if err == nil && strings.Contains(out, "/ "+to) != want {
				err = fmt.Errorf("from %s to %s: %s", from, to, out)
			}
			return err
		}
	}
	agent := func(command ...string) (string, error) {
		name, _ := c.try("get", "pods", "--namespace=underlay", agentLabel, "--field-selector=spec.nodeName=n1", "-o", "name") // or exec fails
		return c.try(append([]string{"exec", "--namespace=underlay", strings.TrimSpace(name), "--"}, command...)...)
	}
	c.apply(awayPolicies)
	start("old old n1", "near client n1", "far client n2", "stranger stranger n2")
	c.eventually("a client of another node is admitted", reaches("far", "old", true))

	c.kubectl("scale", "--namespace=underlay", "deployment/underlay-controller", "--replicas=0")
	c.eventually("the controllers are gone", func() error {
		out, err := c.try("get", "pods", "--namespace=underlay", controllerLabel, "-o", "name")
		if err == nil && strings.TrimSpace(out) != "" {
			err = errors.New(out)
		}
		return err
	})
	c.kubectl("delete", "pods", "--namespace=underlay", agentLabel, "--field-selector=spec.nodeName=n1")
	c.eventually("the next agent is ready", func() error { _, err := agent("/underlayd", "ready"); return err })
	start("new new n1", "denying denying n1")
	for _, to := range []string{"old", "new", "denying"} {
		c.eventually("a client of the same node is admitted", reaches("near", to, true))
		c.eventually("a client of another node is admitted by known sets alone", reaches("far", to, to == "old"))
	}
	c.must(reaches("stranger", "old", false)())
	c.eventually("the status names the policies", func() error {
		out, err := agent("/underlayctl", "status")
		if text := fmt.Sprint(out, err); err == nil || !strings.Contains(text, "remote addresses: ClusterNetworkPolicy/denying, default/new;") {
			return errors.New(text)
		}
		return nil
	})
	c.kubectl("delete", "pod", "near", "--timeout=60s")

	c.kubectl("scale", "--namespace=underlay", "deployment/underlay-controller", "--replicas=2")
	c.eventually("a controller has sent the sets", reaches("far", "new", true))
	c.eventually("the Deny rule knows its set", reaches("far", "denying", true))
	c.must(reaches("stranger", "new", false)())
	c.eventually("the problem has ended", func() error {
		out, err := agent("/underlayctl", "status")
		if text := fmt.Sprint(out, err); strings.Contains(text, "address sets") {
			return errors.New(text)
		}
		return nil
	})
}
