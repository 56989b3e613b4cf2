package kubernetes_test

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

const dhcpPod = `{apiVersion: v1, kind: Pod, metadata: {name: %s, labels: {app: %[1]s, network: office}, annotations: {k8s.v1.cni.cncf.io/networks: office}},
  spec: {nodeName: %s, terminationGracePeriodSeconds: 0, containers: [{name: c, image: "registry.test/server:1"}]}}
---
`

const dhcpPolicy = `{apiVersion: k8s.cni.cncf.io/v1beta1, kind: MultiNetworkPolicy, metadata: {name: printer, annotations: {k8s.v1.cni.cncf.io/policy-for: office}},
  spec: {podSelector: {matchLabels: {app: printer}}, policyTypes: [Ingress, Egress], ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]}}
---
`

// checkDHCP: pods of the guide's network get leases under their names. A podSelector selects the leased address of a pod on another node.
// A pod that may send nothing renews its lease, and its deletion releases it.
func (c *cluster) checkDHCP(t *testing.T) {
	t.Helper()
	server := e2etest.StartDnsmasq(t, c.cp.Namespace, "port=0", "no-ping", "dhcp-range=192.0.2.200,192.0.2.209,10m", "dhcp-option=option:T1,3")
	c.script(commands(t, "conf/docs/guides/dhcp.md", "## Pods", "sh"))
	c.says("office", "get", "network-attachment-definitions")
	c.apply(dhcpPolicy + fmt.Sprintf(dhcpPod, "printer", "n1") + fmt.Sprintf(dhcpPod, "client", "n2") + fmt.Sprintf(dhcpPod, "stranger", "n2"))
	addrs := make(map[string]netip.Addr)
	for _, p := range c.running("network=office", 3) {
		if len(p.addresses) != 1 {
			t.Fatalf("%s has %v", p.name, p.addresses)
		}
		addrs[p.name] = netip.MustParseAddr(p.addresses[0])
		if l := server.Leases()[addrs[p.name]]; l.Hostname != p.name {
			t.Errorf("%s has %v, whose lease is %+v", p.name, p.addresses, l)
		}
	}
	reaches := func(from, to string) error {
		out, err := c.exec(from, "/server", "-timeout=2s", urlOf(addrs[to].String()))
		if err == nil && !strings.Contains(out, "/ "+to) {
			err = errors.New(out)
		}
		return err
	}
	c.eventually("the selected pod reaches the printer", func() error { return reaches("client", "printer") })
	c.eventually("the other pod has a network", func() error { return reaches("stranger", "client") })
	if reaches("stranger", "printer") == nil {
		t.Error("a pod that the policy does not select reaches the printer")
	}

	before := server.Leases()[addrs["printer"]]
	e2etest.Eventually(t, "the lease is renewed", func() bool { return server.Leases()[addrs["printer"]].End.After(before.End) })
	c.kubectl("delete", "pods", "--selector=network=office", "--wait=false")
	e2etest.Eventually(t, "the leases are released", func() bool { return len(server.Leases()) == 0 })
}
