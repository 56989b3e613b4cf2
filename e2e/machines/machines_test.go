package machines_test

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

type keys = e2etest.Keys

// cluster has two nodes, the pool "tenants", which is not sticky, and the resources of KubeVirt.
type cluster struct {
	*e2etest.Cluster
	*e2etest.KubeVirt
	t      *testing.T
	h1, h2 *e2etest.Node
	// conf is that of a guarded network with the pool.
	conf string
}

func newCluster(t *testing.T) *cluster {
	t.Helper()
	nodes, k := e2etest.NewKubeVirt(t, 2)
	nodes.Apply(e2etest.ClusterPool)
	c := &cluster{Cluster: nodes, KubeVirt: k, t: t, h1: nodes.Nodes[0], h2: nodes.Nodes[1]}
	c.conf = c.h1.FromPool("tenants", keys{"guard": true, "allowPersistentIPs": true})
	return c
}

// waitPort waits until the port of a pod is active or passive.
func (c *cluster) waitPort(p *e2etest.Pod, want bool) {
	c.t.Helper()
	e2etest.Within(c.t, func() error { return c.checkPort(p, want) })
}

func (c *cluster) checkPort(p *e2etest.Pod, want bool) error {
	if active, err := p.IsActive(); err != nil || active != want {
		return fmt.Errorf("the port of %s is active: %v, %v", p.Name, active, err)
	}
	return nil
}

// waitHolder waits until the blocks of a pod's addresses have a node and a standby.
func (c *cluster) waitHolder(p *e2etest.Pod, node, standby string) {
	c.t.Helper()
	e2etest.Within(c.t, func() error {
		all, err := c.h1.Blocks()
		found := 0
		for _, b := range all {
			if slices.ContainsFunc(p.Addrs, b.CIDR.Contains) && string(b.Node) == node && string(b.Standby) == standby {
				found++
			}
		}
		if err != nil || found != 2 {
			return fmt.Errorf("want %v on %q with the standby %q: %+v, %v", p.Addrs, node, standby, all, err)
		}
		return nil
	})
}

func (c *cluster) wantSame(a, b *e2etest.Pod) {
	c.t.Helper()
	if !slices.Equal(a.Addrs, b.Addrs) || a.MAC != b.MAC {
		c.t.Fatalf("%s has %v and %s, but %s has %v and %s", a.Name, a.Addrs, a.MAC, b.Name, b.Addrs, b.MAC)
	}
}

// wantRefused checks that the ADD of a pod fails, and that both kinds of event say why. It deletes the pod.
func (c *cluster) wantRefused(p *e2etest.Pod, text string) {
	c.t.Helper()
	e2etest.WantErrorText(c.t, "ADD "+p.Name, p.TryAdd(), text)
	if events := p.Node.Ctl("event", "list"); !strings.Contains(events, text) {
		c.t.Errorf("the events of the agent lack %q:\n%s", text, events)
	}
	e2etest.Eventually(c.t, "an event on "+p.Name, func() bool { return strings.Contains(c.List("Event"), `"`+p.Name+`"`) })
	p.End()
}

// TestMigration: a machine migrates while both agents are dead, has a migration aborted, and returns without a RARP.
func TestMigration(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	peer := c.NewPod(c.h2, "peer", c.conf, nil, nil).Attach().Station
	vm := c.NewInstance("db", nil)
	first := vm.Start(c.h1, c.conf, nil)
	// KubeVirt gives the guest the next hop of the first route as its gateway.
	if routes := e2etest.Exec(t, first.Namespace, "ip", "-4", "route", "show", "dev", e2etest.MachineInterface); !strings.HasPrefix(routes, "default via 192.0.2.1 ") {
		t.Errorf("routes:\n%s", routes)
	}
	guest := e2etest.Rewire(c.h1.Host, first.Attachment)
	guest.Start()
	e2etest.Reaches(t, peer, guest.Station)

	migration := vm.NewMigration()
	second := migration.Target(c.h2, c.conf, nil).Attach()
	c.h1.StopAgent(syscall.SIGKILL)
	c.h2.StopAgent(syscall.SIGKILL)
	c.wantSame(first, second)
	moved := e2etest.Rewire(c.h2.Host, second.Attachment)
	e2etest.Reaches(t, peer, guest.Station)
	guest.Pause()
	moved.Resume()
	c.waitPort(first, false)
	e2etest.Reaches(t, peer, moved.Station)
	migration.Succeed(second)
	first.End()
	e2etest.Reaches(t, peer, moved.Station)
	c.StartAgents()
	c.waitHolder(second, "h2", "")

	// The target sends its RARP, and then fails.
	migration = vm.NewMigration()
	failing := migration.Target(c.h1, c.conf, nil).Attach()
	c.waitHolder(second, "h2", "h1")
	guest = e2etest.Rewire(c.h1.Host, failing.Attachment)
	moved.Pause()
	guest.Resume()
	c.waitPort(second, false)
	guest.Pause()
	migration.Abort()
	c.waitPort(second, true)
	c.waitPort(failing, false)
	moved.Start()
	failing.End()
	e2etest.Reaches(t, peer, moved.Station)
	c.waitHolder(second, "h2", "")

	migration = vm.NewMigration()
	third := migration.Target(c.h1, c.conf, nil).Attach()
	c.wantSame(first, third)
	guest = e2etest.Rewire(c.h1.Host, third.Attachment)
	moved.Pause()
	guest.Start()
	migration.Succeed(third)
	c.waitPort(third, true)
	c.waitPort(second, false)
	e2etest.Reaches(t, peer, guest.Station)
	c.waitHolder(third, "h1", "h2")
	second.End()
	c.waitHolder(third, "h1", "")
	e2etest.Reaches(t, peer, guest.Station)
}

// TestOwners: machines and claims keep their addresses and MACs, and no other pod gets them.
func TestOwners(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.Create("VirtualMachine", keys{"metadata": keys{"name": "db"},
		"spec": keys{"template": keys{"spec": keys{"networks": []keys{{"name": "red", "multus": keys{"networkName": "lan"}}}}}}})
	vm := c.NewInstance("db", keys{"network.kubevirt.io/addresses": `{"red": ["192.0.2.177"]}`})
	c.wantRefused(vm.Launcher(c.h1, c.h1.FromPool("tenants", nil), nil), "set guard in the network")
	first := vm.Start(c.h1, c.conf, nil)
	if first.Addrs[0].String() != "192.0.2.177" {
		t.Errorf("the imported machine has %v", first.Addrs)
	}
	c.wantRefused(vm.Launcher(c.h2, c.conf, nil), "runs on node h1")
	forged := &e2etest.Migration{Instance: vm, MigrationUID: "forged"}
	c.wantRefused(forged.Target(c.h2, c.conf, nil), "is not under way")
	first.End()
	c.Delete("VirtualMachineInstance", "db")
	c.wantRefused(vm.Launcher(c.h2, c.conf, nil), "that instance does not run")
	// The machine has got a claim meanwhile, as when allowPersistentIPs is set later.
	c.Create("IPAMClaim", keys{"metadata": keys{"name": "db.red"}, "spec": keys{"network": "lan"}})
	vm, claimed := c.NewInstance("db", nil), keys{"ipam-claim-reference": "db.red"}
	c.wantSame(first, vm.Start(c.h2, c.conf, claimed))
	c.wantSame(first, vm.NewMigration().Target(c.h1, c.conf, claimed).Attach())
	if shown := c.h2.Ctl("attachment", "show", "ns/vm/db"); !strings.Contains(shown, first.MAC) {
		t.Errorf("by the owner of its addresses, the machine is shown as:\n%s", shown)
	}

	// Without IPAM, both pods of a migration have one MAC.
	plain := e2etest.Conf(t, c.h1.Host, keys{"guard": true, "ipam": nil})
	vm = c.NewInstance("plain", nil)
	first = vm.Start(c.h1, plain, nil)
	target := vm.NewMigration().Target(c.h2, plain, nil).Attach()
	c.wantSame(first, target)
	e2etest.WantOK(t, "the target", c.checkPort(target, false))

	c.Create("IPAMClaim", keys{"metadata": keys{"name": "web"}, "spec": keys{"network": "lan"}})
	first = c.NewPod(c.h1, "web", c.conf, nil, keys{"ipam-claim-reference": "web"}).Attach()
	first.End()
	c.wantSame(first, c.NewPod(c.h2, "web", c.conf, nil, keys{"ipam-claim-reference": "web"}).Attach())
}
