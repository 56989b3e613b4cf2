package controller

import (
	"slices"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

func (f *fixture) session(node string) datastore.Session {
	f.Helper()
	s, err := f.db.OpenSession(f.Context(), "node/"+node, node, datastore.SessionTTL, nil)
	f.must(err)
	return s
}

// TestRemovedNode: the blocks of a node without an endpoint are released ten minutes after its session has ended.
func TestRemovedNode(t *testing.T) {
	run(t, func(f *fixture) {
		pool := f.put(datastore.PoolKind, "lan", lan+", sticky: true")
		f.node("stopped", "")
		f.put(datastore.NodeKind, "newer", "addresses: none")
		stopped := f.block(pool, "192.0.2.2", datastore.BlockSpec{Node: "stopped"})
		newer := f.block(pool, "192.0.2.3", datastore.BlockSpec{Node: "newer"})
		spare := f.block(pool, "192.0.2.4", datastore.BlockSpec{Node: "removed"})
		sticky := f.block(pool, "192.0.2.5", datastore.BlockSpec{Node: "removed", Reservation: byName, Owner: "default/db", InUse: true})
		session := f.session("removed")
		f.start()
		f.during(time.Hour)
		f.wantBlock(spare, "held")

		f.must(session.Close(f.Context()))
		f.during(5 * time.Minute)
		late := f.block(pool, "192.0.2.6", datastore.BlockSpec{Node: "removed"}) // a delayed claim
		f.during(5*time.Minute - time.Second)
		f.wantBlock(spare, "requested")
		f.during(settle)
		f.wantBlock(spare, "gone")
		f.wantBlock(sticky, "reserved")
		f.wantBlock(late, "requested")
		f.during(5 * time.Minute)
		f.wantBlock(late, "gone")
		f.wantBlock(stopped, "held")
		f.wantBlock(newer, "held")
	})
}

// TestNodeReturns: a node keeps its blocks if its agent runs again within the ten minutes, or if the sessions cannot be read.
func TestNodeReturns(t *testing.T) {
	run(t, func(f *fixture) {
		b := f.block(f.put(datastore.PoolKind, "lan", lan), "192.0.2.4", datastore.BlockSpec{Node: "n1"})
		f.start()
		f.during(5 * time.Minute)
		session := f.session("n1")
		f.during(time.Hour)
		f.wantBlock(b, "requested")
		f.fail(func(r datastoretest.Request) bool { return r.Method == "Holder" })
		f.must(session.Close(f.Context()))
		f.during(time.Hour)
		f.wantBlock(b, "requested")
		f.fail(nil)
		f.during(time.Minute)
		f.wantBlock(b, "gone")
	})
}

// TestNodeOff: a node that is switched off loses its blocks as soon as its session has ended. A cache does not decide that.
func TestNodeOff(t *testing.T) {
	run(t, func(f *fixture) {
		k := &fakeKubernetes{}
		f.kubernetes = k
		f.node("n1", "")
		b := f.block(f.put(datastore.PoolKind, "lan", lan), "192.0.2.4", datastore.BlockSpec{Node: "n1", InUse: true})
		f.start()
		if requests := f.during(time.Minute); slices.Contains(requests, "Holder") {
			f.Errorf("without a taint: %q", requests)
		}
		k.set(func() { k.seemsOff = "n1" })
		f.during(time.Hour)
		f.wantBlock(b, "held")
		session := f.session("n1")
		k.set(func() { k.off = "n1" })
		f.during(time.Hour)
		f.wantBlock(b, "held")
		f.must(session.Close(f.Context()))
		f.during(settle)
		f.wantBlock(b, "gone")
	})
}

// TestLastSession: the session of a removed node is challenged until it has ended, also if the node has no blocks.
func TestLastSession(t *testing.T) {
	run(t, func(f *fixture) {
		f.node("n1", "")
		session := f.session("n1")
		f.start()
		f.during(settle)
		f.must(f.client.DeleteNode(f.Context(), "n1"))
		if requests := f.during(settle); !slices.Contains(requests, "Challenge") || slices.Contains(requests, "Sessions") {
			f.Errorf("while the session lasts: %q", requests)
		}
		f.must(session.Close(f.Context()))
		if requests := f.during(settle); !slices.Contains(requests, "Holder") {
			f.Errorf("when the session ends: %q", requests)
		}
		if requests := f.during(time.Hour); len(requests) > 0 {
			f.Errorf("afterwards: %q", requests)
		}
	})
}
