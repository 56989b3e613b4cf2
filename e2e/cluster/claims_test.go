package cluster_test

import (
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestClaimResource: with the resource of the chart, an IPAMClaim gets its status, and its deletion frees the address.
// The address of a machine stays reserved, since the cluster lacks the resources of KubeVirt.
func TestClaimResource(t *testing.T) {
	t.Parallel()
	c, api := e2etest.NewClusterWithoutController(t, 1)
	const ours, npwg = "/apis/underlay-cni.github.io/v1alpha1/", "/apis/k8s.cni.cncf.io/"
	const claims = npwg + "v1alpha1/namespaces/shop/ipamclaims"
	request := func(method, path, document string) (answer string) {
		t.Helper()
		e2etest.Within(t, func() (err error) { answer, err = api.Request(method, path, document); return err }) // a new resource takes a moment
		return answer
	}
	definitions, err := os.ReadFile("../../conf/kubernetes/crds/npwg.yaml")
	e2etest.WantOK(t, "read the resources", err)
	for _, document := range strings.Split(string(definitions), "\n---\n")[1:] {
		request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", document)
	}
	request("POST", npwg+"v1/namespaces/shop/network-attachment-definitions", `{apiVersion: k8s.cni.cncf.io/v1, kind: NetworkAttachmentDefinition,
		metadata: {name: lan}, spec: {config: '{"name": "lan", "type": "underlay-macvlan", "ipam": {"type": "underlay", "pool": "lan"}}'}}`)
	c.StartController()
	c.Apply(lab.Pool("lan", "ipv4: {ranges: [{subnet: 198.51.100.0/24}]}"))

	var pool struct{ Metadata struct{ UID string } }
	e2etest.WantOK(t, "read the pool", json.Unmarshal([]byte(request("GET", ours+"ippools/lan", "")), &pool))
	reserve := func(addr, kind, owner string) {
		t.Helper()
		request("POST", ours+"ipblocks", fmt.Sprintf(`{apiVersion: underlay-cni.github.io/v1alpha1, kind: IPBlock,
			metadata: {name: lan-%s, labels: {underlay-cni.github.io/pool: lan}}, spec: {pool: lan, poolUID: %q, cidr: %[1]s/32,
			owner: %[3]s, namespace: shop, reservation: {kind: %s, interface: net1, used: true}}}`, addr, pool.Metadata.UID, owner, kind))
	}
	reserve("198.51.100.6", "VirtualMachine", "shop/vm/db")
	request("POST", claims, `{apiVersion: k8s.cni.cncf.io/v1alpha1, kind: IPAMClaim, metadata: {name: db.lan}, spec: {network: lan, interface: ""}}`)
	reserve("198.51.100.7", "IPAMClaim", "shop/ipamclaim/db.lan")
	e2etest.Eventually(t, "the claim has its status", func() bool {
		claim := request("GET", claims+"/db.lan", "")
		return strings.Contains(claim, `"198.51.100.7/24"`) && strings.Contains(claim, "SuccessfulAllocation")
	})

	request("DELETE", claims+"/db.lan", "")
	e2etest.Eventually(t, "the address is free", func() bool { return !strings.Contains(request("GET", ours+"ipblocks", ""), "shop/ipamclaim/") })
	if blocks := request("GET", ours+"ipblocks", ""); !strings.Contains(blocks, "shop/vm/db") {
		t.Errorf("the machine has lost its address: %s", blocks)
	}
}
