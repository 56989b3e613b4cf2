package machines_test

import (
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// TestRestless: a machine moves on before the agents have finished with its last move.
func TestRestless(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.Create("VirtualMachine", keys{"metadata": keys{"name": "db"},
		"spec": keys{"template": keys{"spec": keys{"networks": []keys{{"name": "red", "multus": keys{"networkName": "lan"}}}}}}})
	peer := c.NewPod(c.h2, "peer", c.conf, nil, nil).Attach().Station
	vm := c.NewInstance("db", nil)
	first := vm.Start(c.h1, c.conf, nil)
	pod, guest := first, e2etest.Rewire(c.h1.Host, first.Attachment)
	guest.Start()
	other := map[*e2etest.Node]*e2etest.Node{c.h1: c.h2, c.h2: c.h1}
	kill := func(m *e2etest.Node) { m.StopAgent(syscall.SIGKILL) }
	for _, tt := range []struct {
		name  string
		fault func(source, target *e2etest.Node)
	}{
		{"at once", func(_, _ *e2etest.Node) {}},
		{"back at once", func(_, _ *e2etest.Node) {}},
		{"DEL before the promotion", func(_, target *e2etest.Node) { kill(target) }},
		{"DEL without an agent", func(source, _ *e2etest.Node) { kill(source) }},
		{"without agents and ledgers", func(source, target *e2etest.Node) {
			for _, m := range []*e2etest.Node{source, target} {
				kill(m)
				e2etest.DeleteLedger(t, m.Host)
			}
		}},
		{"once more", func(_, _ *e2etest.Node) {}},
	} {
		t.Log(tt.name)
		migration := vm.NewMigration()
		target := migration.Target(other[pod.Node], c.conf, nil).Attach()
		c.wantSame(first, target)
		moved := e2etest.Rewire(target.Node.Host, target.Attachment)
		tt.fault(pod.Node, target.Node)
		guest.Pause()
		moved.Resume()
		migration.Succeed(target)
		pod.End()
		c.StartAgents()
		pod, guest = target, moved
		e2etest.Reaches(t, peer, guest.Station)
	}
	c.waitHolder(pod, pod.Node.Name, "")

	// It is stopped in a migration, and starts on the node of the target, whose pod ends last.
	migration := vm.NewMigration()
	target := migration.Target(other[pod.Node], c.conf, nil).Attach()
	migration.Abort()
	c.Delete("VirtualMachineInstance", "db")
	pod.End()
	c.waitHolder(target, target.Node.Name, "")
	e2etest.WantOK(t, "the target", c.checkPort(target, false))
	next := c.NewInstance("db", nil).Launcher(target.Node, c.conf, nil)
	kill(target.Node)
	target.End()
	c.StartAgents()
	c.wantSame(first, next.Attach())
	guest = e2etest.Rewire(next.Node.Host, next.Attachment)
	guest.Start()
	e2etest.Reaches(t, peer, guest.Station)
	c.waitHolder(next, next.Node.Name, "")
}
