package state_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
)

// TestOwnNodeOnly: on Kubernetes, an agent reads the other nodes only once a network is routed. No Topology has such a network
// without them, since its routes would be deleted.
func TestOwnNodeOnly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		c := datastore.Client{Backend: b}
		for _, node := range []string{"n1", "n2"} {
			datastoretest.Put(t, c, datastore.NodeKind, node, "hostname: "+node)
		}
		datastoretest.Put(t, c, datastore.NetworkKind, "lan", "type: Macvlan, macvlan: {parent: eth1}")
		store, stop := statetest.Run(t, state.Config{Cache: datastore.NewCache(b), Node: "n1", Kubernetes: true})
		defer stop()
		time.Sleep(time.Minute)
		if now := store.Snapshot().Cluster; !now.Synced || !now.OwnNodeOnly || len(now.Nodes) != 1 || now.Topology == nil {
			t.Errorf("with a flat network: %+v", now)
		}
		b.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
			if r.Object.Kind == datastore.NodeKind {
				return datastoretest.Unavailable
			}
			return datastoretest.None
		})
		datastoretest.Put(t, c, datastore.NetworkKind, "pods", "type: HostGW, ipam: {pool: pods}")
		time.AfterFunc(time.Minute, func() { b.SetFaults(nil) })
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		err := store.Wait(ctx, func(now *state.Snapshot) bool { return len(now.Cluster.Topology.Networks) > 0 })
		if now := store.Snapshot().Cluster; err != nil || now.OwnNodeOnly || len(now.Topology.Nodes) != 2 {
			t.Errorf("with a routed network: %+v, %v", now, err)
		}
	})
}
