package machines_test

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// wantFirstPings checks that a guest answers the first ping of each peer in each family: with the neighbours that the peer knows,
// and after it has forgotten them.
func wantFirstPings(t *testing.T, peers []e2etest.Station, g *e2etest.Guest) {
	t.Helper()
	for _, peer := range peers {
		for range 2 {
			for _, addr := range g.Addrs {
				e2etest.Exec(t, peer.Namespace, "ping", "-n", "-q", "-c", "1", "-W", "15", addr.String())
			}
			e2etest.IP(t, peer.Namespace, "neigh flush dev eth0")
		}
		e2etest.Reaches(t, peer, g.Station)
	}
}

// waitVTEP waits until nodes send the frames for a MAC in the segment 7 to a VTEP; with "", until they have no entry for it.
func waitVTEP(t *testing.T, mac, vtep string, nodes ...*e2etest.Node) {
	t.Helper()
	for _, m := range nodes {
		e2etest.Within(t, func() error {
			fdb := e2etest.Exec(t, m.Namespace, "bridge", "fdb", "show", "br", "br7")
			if vtep == "" && !strings.Contains(fdb, mac) || strings.Contains(fdb, mac+" dev vx7 dst "+vtep+" ") {
				return nil
			}
			return fmt.Errorf("%s: want %s at %q:\n%s", m.Name, mac, vtep, fdb)
		})
	}
}

// TestSegment: a machine migrates in a VXLAN segment while all agents are dead. Containers on the source, the target and a third
// node lose no ping before or after the switch-over. In the end, only the target gets its frames.
func TestSegment(t *testing.T) {
	t.Parallel()
	nodes, k := e2etest.NewKubeVirt(t, 3)
	nodes.Apply(e2etest.RedPool)
	c := &cluster{Cluster: nodes, KubeVirt: k, t: t, h1: nodes.Nodes[0], h2: nodes.Nodes[1]}
	h3 := nodes.Nodes[2]
	c.conf = e2etest.Chain(t, "lan", e2etest.SegmentKeys(7, nil), keys{"type": "macvlan", "guard": true, "ipam": keys{"type": "underlay", "pool": "red"}})
	var peers []e2etest.Station
	for _, m := range c.Nodes {
		peer := e2etest.Attach(t, m.Host, "peer", c.conf)
		e2etest.Within(t, func() error { return peer.CNI.Check(t.Context(), peer.Conf, peer.Runtime) }) // it has its policies
		peers = append(peers, peer.Station)
	}
	for i, peer := range peers { // each node knows the others
		e2etest.PingBoth(t, peer, peers[(i+1)%len(peers)])
	}
	vm := c.NewInstance("db", nil)
	source := vm.Start(c.h1, c.conf, nil)
	guest := e2etest.Rewire(c.h1.Host, source.Attachment)
	guest.Start()
	waitVTEP(t, guest.MAC, "192.0.2.1", c.h2, h3)
	for _, peer := range peers {
		e2etest.Reaches(t, peer, guest.Station)
	}

	migration := vm.NewMigration()
	target := migration.Target(c.h2, c.conf, nil).Attach()
	waitVTEP(t, guest.MAC, "", c.Nodes...)
	for _, m := range c.Nodes {
		m.StopAgent(syscall.SIGKILL)
	}
	moved := e2etest.Rewire(c.h2.Host, target.Attachment)
	wantFirstPings(t, peers, guest)
	guest.Pause()
	moved.Resume()
	c.waitPort(source, false)
	wantFirstPings(t, peers, moved)
	migration.Succeed(target)
	source.End()
	wantFirstPings(t, peers, moved)

	c.StartAgents()
	waitVTEP(t, guest.MAC, "192.0.2.2", c.h1, h3)
	wantFirstPings(t, peers, moved)
}
