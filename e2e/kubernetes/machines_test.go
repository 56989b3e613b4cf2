package kubernetes_test

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

const machinesGuide = "conf/docs/guides/virtual-machines.md"

// heldBy returns when the blocks of an owner are those of a guest, and only a node has them; with nil, no node.
func (c *cluster) heldBy(owner string, n *node, g guest) {
	c.t.Helper()
	var want string
	for _, a := range g.addresses {
		want += fmt.Sprintf("%s/%d node=", a.Addr(), a.Addr().BitLen())
		if n != nil {
			want += n.name
		}
		want += " standby=,"
	}
	c.eventually(fmt.Sprintf("the blocks of %s are %q", owner, want), func() error {
		out, err := c.try("get", "ipblocks", "--field-selector=spec.owner="+owner, "-o",
			"jsonpath={range .items[?(@.spec.reservation)]}{.spec.cidr} node={.spec.node} standby={.spec.standby},{end}")
		if err == nil && out != want {
			err = fmt.Errorf("they are %q", out)
		}
		return err
	})
}

// createMachine creates a VirtualMachine like that of the guide.
func (c *cluster) createMachine(name string) {
	c.t.Helper()
	text, err := os.ReadFile("../../conf/examples/kubernetes/kubevirt/db.yaml")
	c.must(err)
	c.apply(strings.Replace(string(text), "name: db", "name: "+name, 1))
}

// refused checks that a pod is refused, and deletes it.
func (c *cluster) refused(pod, text string) {
	c.t.Helper()
	c.event("Pod/"+pod, "OwnerRefused", text)
	if phase := c.kubectl("get", "pod", pod, "-o", "jsonpath={.status.phase}"); phase != "Pending" {
		c.t.Errorf("%s is %s", pod, phase)
	}
	c.kubectl("delete", "pod", pod, "--wait=false")
}

// TestMachines follows the guide, with a guest in QEMU. TestMigration counts what a migration loses.
func TestMachines(t *testing.T) {
	c := newCluster(t)
	n1, n2 := c.nodes[0], c.nodes[1]
	c.install()
	c.installKubeVirt() // later than underlay
	c.script(commands(t, machinesGuide, "## Start a machine", "sh"))
	peers := append(c.startClients(), peer{c.cp.Namespace, "outside"})
	db := c.start("db", n1)
	db.boot()
	out := c.script(commands(t, machinesGuide, "The guest gets its IPv4 address by DHCP, from KubeVirt. Configure its IPv6 address in the guest. These are its addresses:", "sh"))
	if len(db.addresses) != 2 || !strings.Contains(out, db.addresses[0].Addr().String()) || !strings.Contains(out, db.addresses[1].Addr().String()) {
		t.Fatalf("the guest has %v, and the blocks are\n%s", db.addresses, out)
	}

	paths := pathsTo(db.guest, peers)
	c.pingDuring(paths, func() {})
	checkConnections := c.keepConnected(paths)
	c.refused((&migration{instance: db, object: "forged", uid: "1"}).createTarget(n2), "forged")
	t.Log("a migration loses", c.pingDuring(paths, func() { db.prepare(n2, func() {}).complete() }))
	c.heldBy("default/vm/db", n2, db.guest)
	checkConnections()
	c.checkClosed(paths)
	const warnings = "type=Warning,reason!=FailedMount,reason!=FailedCreatePodSandBox" // a busy kubelet tries these again
	if out := c.kubectl("get", "events", "--field-selector="+warnings+",involvedObject.name="+db.pod, "-o", "jsonpath={.items[*].message}"); out != "" {
		t.Errorf("the target pod has the warnings %s", out)
	}

	db.stop()
	c.heldBy("default/vm/db", nil, db.guest)
	again := c.start("db", n1)
	if fmt.Sprint(again.guest) != fmt.Sprint(db.guest) {
		t.Errorf("the machine had %v, and has %v after a stop", db.guest, again.guest)
	}
	again.stop()
	c.kubectl("delete", "vm", "db")
	c.heldBy("default/vm/db", nil, guest{})

	c.script(commands(t, machinesGuide, "## Import a machine", "sh"))
	if have, want := fmt.Sprint(c.start("imported", n2).guest), "00:50:56:00:00:01 [192.0.2.150/24 2001:db8::150/64]"; have != want {
		t.Errorf("the imported machine has %s, want %s", have, want)
	}
	c.checkClaims()
}

// checkClaims: an IPAMClaim gets its status, only its machine gets its addresses, and they are free when it is deleted.
func (c *cluster) checkClaims() {
	c.script(commands(c.t, machinesGuide, "## Use IPAMClaims", "sh"))
	c.says("allowPersistentIPs", "get", "network-attachment-definition", "lan", "-o", "jsonpath={.spec.config}")
	c.createMachine("claimed")
	c.createMachine("other")
	claimed := c.start("claimed", c.nodes[0])
	c.says(fmt.Sprintf("%s %s %s True", claimed.addresses[0], claimed.addresses[1], claimed.pod),
		"get", "ipamclaim", "claimed.lan", "-o", "jsonpath={.status.ips[*]} {.status.ownerPod.name} {.status.conditions[0].status}")
	claimed.stop()

	other := c.newInstance("other")
	other.selection["ipam-claim-reference"] = "claimed.lan"
	c.refused(other.createPod(c.nodes[1], nil, nil), "claimed.lan")
	c.heldBy("default/ipamclaim/claimed.lan", nil, claimed.guest)
	c.kubectl("delete", "vm", "claimed")
	c.heldBy("default/ipamclaim/claimed.lan", nil, guest{})
}

// TestMigrationNodeOff, of `make test-migration`: a node dies in the middle of a migration. The other one keeps the addresses, and they are
// free when the machine is deleted.
func TestMigrationNodeOff(t *testing.T) {
	for name, dies := range map[string]int{"source": 0, "target": 1} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			off, stays := c.nodes[dies], c.nodes[1-dies]
			c.install()
			c.installKubeVirt()
			c.script(commands(t, machinesGuide, "## Start a machine", "sh"))
			db := c.start("db", c.nodes[0])
			m := db.prepare(c.nodes[1], func() {})
			c.cutPower(off)
			c.kubectl("taint", "node", off.name, "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute")
			c.heldBy("default/vm/db", stays, db.guest)

			address := db.addresses[0].Addr().String()
			c.apply(strings.Replace(deployment("thief", 1), "networks: lan}", `networks: '[{"name": "lan", "ips": ["`+address+`"]}]'}`, 1))
			c.says(address, "get", "events", "--field-selector=reason=FailedCreatePodSandBox", "-o", "jsonpath={.items[*].message}")

			m.setPhase("Failed")
			db.launcher = []*launcher{m.target, db.launcher}[dies]
			db.stop()
			c.kubectl("delete", "vm", "db")
			c.heldBy("default/vm/db", nil, guest{})
			if got := c.running("app=thief", 1)[0].addresses; got[0] != address {
				t.Errorf("a pod that requests %s has %v", address, got)
			}
		})
	}
}
