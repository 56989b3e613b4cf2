package kubernetes_test

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

const tenantNetworks = `apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: pods}
spec: {mode: Routed, ipv4: {ranges: [{subnet: 10.71.0.0/16}]}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata: {name: pods}
spec: {type: HostGW, ipam: {pool: pods}, guard: {}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: IPPool
metadata: {name: lan}
spec: {ipv4: {ranges: [{subnet: 198.51.100.0/24}]}}
---
apiVersion: underlay-cni.github.io/v1alpha1
kind: Network
metadata: {name: lan}
spec: {type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: lan}, guard: {}, namespaceSelector: {}}
`

const tenants = `apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}, annotations: {k8s.v1.cni.cncf.io/networks: lan}}
spec: {nodeName: n1, terminationGracePeriodSeconds: 0, containers: [{name: server, image: "registry.test/server:1"}]}
---
apiVersion: v1
kind: Pod
metadata: {namespace: blue, name: client, annotations: {k8s.v1.cni.cncf.io/networks: lan}}
spec: {nodeName: n2, terminationGracePeriodSeconds: 0, containers: [{name: server, image: "registry.test/server:1"}]}
`

const domainPolicy = `apiVersion: policy.networking.k8s.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: domains}
spec: {tier: Admin, priority: 1, subject: {namespaces: {matchLabels: {tenant: blue}}}, egress: [{action: Accept, to: [{domainNames: [example.com]}]}]}
`

// TestClusterNetworkPolicy: the policy of the guide holds whatever a tenant does with its own, on the network that it names. Its CRD comes
// and goes while the agents run, and so do the controllers.
func TestClusterNetworkPolicy(t *testing.T) {
	module, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "sigs.k8s.io/network-policy-api").Output()
	if err != nil {
		t.Fatal(err)
	}
	crd := filepath.Join(strings.TrimSpace(string(module)), "config/crd/experimental/policy.networking.k8s.io_clusternetworkpolicies.yaml")
	c := newBareCluster(t)
	c.install("primaryNetwork=pods")
	c.apply(tenantNetworks)
	c.kubectl("label", "namespace", "default", "tenant=red")
	c.apply(`{apiVersion: v1, kind: Namespace, metadata: {name: blue, labels: {tenant: blue}}}`)
	c.kubectl("wait", "--for=create", "--namespace=blue", "serviceaccount/default", "--timeout=60s")
	c.apply(tenants)
	c.kubectl("wait", "--for=condition=Ready", "--namespace=blue", "pod/client", "--timeout=180s")
	lan := c.running("app=server", 1)[0].addresses[0]
	primary := c.kubectl("get", "pod", "server", "-o", "jsonpath={.status.podIP}")
	reaches := func(addr string, want bool) func() error {
		return func() error {
			out, err := c.try("exec", "--namespace=blue", "client", "--", "/server", urlOf(addr))
			if err == nil && strings.Contains(out, "/ server") != want {
				err = errors.New(out)
			}
			return err
		}
	}
	c.eventually("without the CRD, the client reaches the server", reaches(primary, true))

	c.kubectl("create", "-f", crd)
	c.kubectl("wait", "--for=condition=Established", "-f", crd)
	c.script(commands(t, "conf/docs/guides/kubernetes-network-policies.md", "### Keep tenants apart", "sh"))
	c.eventually("the policy applies", reaches(primary, false))
	c.eventually("the secondary network stays open", reaches(lan, true))

	// The tenant allows all. Its second policy shows on the secondary network when the agent has seen the change.
	c.apply(`{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: own}, spec: {podSelector: {}, ingress: [{}]}}
---
{apiVersion: k8s.cni.cncf.io/v1beta1, kind: MultiNetworkPolicy, metadata: {name: own, annotations: {k8s.v1.cni.cncf.io/policy-for: lan}}, spec: {podSelector: {}}}`)
	c.eventually("the tenant's policies apply", reaches(lan, false))
	c.must(reaches(primary, false)())
	c.kubectl("delete", "networkpolicy/own", "multi-networkpolicy/own")
	c.eventually("the tenant's policies are gone", reaches(lan, true))
	c.must(reaches(primary, false)())

	c.kubectl("annotate", "clusternetworkpolicy", "red", "k8s.v1.cni.cncf.io/policy-for=lan")
	c.eventually("the policy applies to the secondary network", reaches(lan, false))
	c.eventually("the policy has left the primary network", reaches(primary, true))

	c.apply(domainPolicy)
	c.eventually("an event names the field", func() error {
		out, err := c.try("events", "--for", "clusternetworkpolicy/domains")
		if err == nil && !strings.Contains(out, "spec.egress[0].to[0].domainNames") {
			err = fmt.Errorf("the events are %q", out)
		}
		return err
	})
	c.checkControllersAway()
	c.kubectl("delete", "-f", crd)
	c.eventually("the policies end with their CRD", reaches(lan, true))
}
