package kubernetes_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// bgpConfiguration is that of conf/docs/guides/bgp.md, with another key.
const bgpConfiguration = `apiVersion: underlay-cni.github.io/v1alpha1
kind: BGPConfiguration
metadata: {name: rack1}
spec:
  nodeSelector: {matchLabels: {rack: "1"}}
  localASN: 65101
  peers: [{gateway: true, passwordSecretRef: {name: bgp, key: rack1}}]
  gracefulRestart: %s
`

// TestBGP: the nodes that a BGPConfiguration selects announce their blocks to the router.
func TestBGP(t *testing.T) {
	c := newBareCluster(t)
	sample, err := os.ReadFile("../../conf/examples/bgp/router-bird.conf")
	c.must(err)
	// The host of the control plane is the router of the nodes.
	c.write("bird.conf", strings.NewReplacer("192.0.2.254", "192.0.2.1", "10.5.0.0/16", "10.71.0.0/16", "as 65101;", "as 65101;\n\tpassword \"secret\";").Replace(string(sample)))
	file := func(name string) string { return filepath.Join(c.dir, name) }
	c.run(c.cp, "/usr/sbin/bird", "-f", "-c", file("bird.conf"), "-s", file("bird.ctl"), "-P", file("bird.pid"))

	c.install("primaryNetwork=pods")
	c.script(strings.Replace(unguarded(t, example(t, "hostgw")), "  type: HostGW\n", "  type: HostGW\n  hostgw: {viaRouters: true}\n", 1))
	c.apply(workloads)
	c.kubectl("rollout", "status", "deployment/server", "--timeout=180s")
	c.kubectl("create", "secret", "generic", "bgp", "--namespace=underlay", "--from-literal=rack1=secret")
	c.apply(fmt.Sprintf(bgpConfiguration, "2m"))
	c.kubectl("label", "node", "n1", "rack=1")
	routes := func() string {
		out, err := c.cp.Exec(t.Context(), "ip", "route", "show", "proto", "bird")
		c.must(err)
		return out
	}
	c.eventually("the router has a route to n1", func() error {
		if out := routes(); !strings.Contains(out, "via 192.0.2.11 ") {
			return errors.New(out)
		}
		return nil
	})
	if out := routes(); strings.Contains(out, "via 192.0.2.12 ") {
		t.Errorf("n2 announces its blocks, too:\n%s", out)
	}
	ip := c.kubectl("get", "pods", "-l", "app=server", "--field-selector=spec.nodeName=n1", "-o", "jsonpath={.items[0].status.podIP}")
	c.answers(urlOf(ip), "server-")
	agent := c.kubectl("get", "pods", "--namespace=underlay", "-l", "app.kubernetes.io/name=underlayd", "--field-selector=spec.nodeName=n1", "-o", "name")
	if out := c.kubectl("exec", "--namespace=underlay", strings.TrimSpace(agent), "--", "/underlayctl", "bgp"); !strings.Contains(out, "established") {
		t.Errorf("underlayctl bgp:\n%s", out)
	}
	wantState := func(row string) {
		t.Helper()
		c.eventually("kubectl get nodestates", func() error {
			if out := c.kubectl("get", "nodestates"); !regexp.MustCompile(`(?m)^n1 +n1 +` + row).MatchString(out) {
				return errors.New(out)
			}
			return nil
		})
	}
	wantState(`0 +1/1 `)

	// A change that the node cannot use has no effect.
	c.apply(strings.Replace(fmt.Sprintf(bgpConfiguration, "2m"), "key: rack1", "key: missing", 1))
	c.event("BGPConfiguration/rack1", "Invalid", "peers[0].passwordSecretRef")
	wantState(`1 +BGPConfigurationNotApplied +1/1 `)
	c.kubectl("exec", "--namespace=underlay", strings.TrimSpace(agent), "--", "/underlayd", "ready")
	if out := routes(); !strings.Contains(out, "via 192.0.2.11 ") {
		t.Errorf("the route to n1 is gone:\n%s", out)
	}
	c.apply(fmt.Sprintf(bgpConfiguration, "2m"))
	c.kubectl("label", "node", "n1", "rack-")
	c.eventually("the router has no route to n1", func() error {
		if out := routes(); out != "" {
			return errors.New(out)
		}
		return nil
	})
}
