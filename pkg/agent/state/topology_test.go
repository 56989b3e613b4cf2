package state_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
)

// TestInvalidObjects: an invalid object harms only what depends on it, and nothing if the agent knows a valid version.
func TestInvalidObjects(t *testing.T) {
	t.Parallel()
	const (
		far, pods = "far [{10.6.0.0/26 n2}], ", "pods [{10.5.0.0/26 n2}], "
		whole     = far + pods + "tunnel 7:8472, partial false"
		partial   = far + pods + "tunnel 7:8472, partial true"
	)
	for _, tt := range []struct {
		kind       datastore.Kind
		name, spec string
		// running is the topology of an agent that saw the object become invalid, and restarted that of a later one.
		running, restarted string
	}{
		{datastore.PoolKind, "unused", "mode: 1", whole, whole},
		{datastore.PoolKind, "flat", "mode: 1", whole, whole},
		{datastore.PoolKind, "far", "mode: Routed, ipv4: {ranges: [{subnet: 10.6.0.0/16}]}, newer: 1", whole, whole},
		{datastore.PoolKind, "far", "mode: 1", whole, "far [], " + pods + "tunnel 7:8472, partial true"},
		{datastore.NetworkKind, "lan", "type: Macvlan, newer: 1", whole, whole},
		{datastore.NetworkKind, "seg", "type: Segment, newer: 1", whole, whole},
		{datastore.NetworkKind, "pods", "type: HostGW, newer: 1", whole, far + "tunnel 7:8472, partial true"},
		{datastore.NetworkKind, "far", "type: VXLAN, vxlan: {vni: 7, port: 4789}, newer: 1", whole, pods + "tunnel 7:4789, partial true"},
		{datastore.NetworkKind, "far", "type: 1", whole, pods + "partial true"},
		{datastore.NodeKind, "n2", "addresses: none", whole, partial},
		{datastore.BlockKind, "of-another-pool", "poolUID: other, cidr: none", whole, whole},
	} {
		t.Run(fmt.Sprint(tt.kind, " ", tt.name, " ", tt.spec), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := statetest.NewCluster(t)
				c.AddNode("n2", "192.0.2.2")
				c.Claim("pods", "10.5.0.0/26", "n2")
				c.Claim("far", "10.6.0.0/26", "n2")
				running, stop := statetest.Run(t, state.Config{Cache: datastore.NewCache(c.Fake), Node: "n1"})
				defer stop()
				time.Sleep(time.Second)
				datastoretest.Put(t, c.Client, tt.kind, tt.name, tt.spec)
				restarted, stop := statetest.Run(t, state.Config{Cache: datastore.NewCache(c.Fake), Node: "n1"})
				defer stop()
				time.Sleep(time.Second)
				if got := summary(running.Snapshot().Cluster.Topology); got != tt.running {
					t.Errorf("running: %s\nwant: %s", got, tt.running)
				}
				if got := summary(restarted.Snapshot().Cluster.Topology); got != tt.restarted {
					t.Errorf("restarted: %s\nwant: %s", got, tt.restarted)
				}
			})
		})
	}
}

func summary(s *state.Topology) string {
	if !s.IsComplete() {
		return "incomplete"
	}
	var parts []string
	for _, n := range s.Networks {
		parts = append(parts, fmt.Sprint(n.Name, " ", n.Blocks))
	}
	for _, n := range s.Tunnels {
		parts = append(parts, fmt.Sprintf("tunnel %d:%d", n.VNI(), n.Port()))
	}
	return strings.Join(append(parts, fmt.Sprint("partial ", s.Partial)), ", ")
}
