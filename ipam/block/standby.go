package block

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// A virtual machine migrates from node a to node b. Its record goes through these states:
//
//	                                        Node   Standby
//	the machine runs on a                   a
//	ADD of the target on b                  a      b        joined
//	the machine runs on b                   b      a        withStandby, after ledger.Ledger.TakeOver
//	DEL of the source                       b               without
//
// Either node may leave at any time, by a DEL or by Leader.RemoveNode; the other one is then the Node. So a record with a Standby
// always has a Node, and whatever waits for the Node of a block also waits for its Standby.

// isOfInstance reports whether a record is reserved for the same interface of the same instance of a virtual machine as r.
func isOfInstance(b datastore.BlockSpec, owner string, r ipam.Reservation) bool {
	return r.Instance != "" && b.Reservation.Instance == r.Instance && b.Owner == owner && b.Reservation.Interface == r.Interface
}

// mayJoin reports whether this node may be the standby of another node's block, for a reservation.
func (m *Manager) mayJoin(b datastore.BlockSpec, owner string, r ipam.Reservation) bool {
	return b.Node != "" && b.Node != m.Node && (b.Standby == "" || b.Standby == m.Node) && isOfInstance(b, owner, r)
}

// joined returns a record with this node as its standby.
func (m *Manager) joined(b datastore.BlockSpec) datastore.BlockSpec {
	b.Standby, b.StandbyReleaseRequested = m.Node, false
	return b
}

// without returns a record that has a standby without one of its two nodes.
func without(b datastore.BlockSpec, node datastore.NodeID) datastore.BlockSpec {
	if b.Node == node {
		// The standby adopts the block. Until then, it counts as in use there.
		b.Node, b.Ledger, b.InUse, b.Reservation.Used, b.ReleaseRequestedAt = b.Standby, "", true, true, time.Time{}
	}
	b.Standby, b.StandbyReleaseRequested = "", false
	return b
}

// withStandby returns the record that a block should have. own is the one for this node as the only holder, and r the one that it has.
func (m *Manager) withStandby(l ipam.BlockOnNode, r, own datastore.BlockSpec) datastore.BlockSpec {
	if r.Standby != "" && l.InUse == 0 && own.Reservation.IsZero() {
		own.Owner, own.Reservation = r.Owner, r.Reservation // a reservation does not end under the other node's pod
	}
	same := isOfInstance(r, own.Owner, own.Reservation)
	if same {
		own.Reservation.MAC = r.Reservation.MAC // see reservationOf
	}
	switch {
	case r.Node == m.Node && same:
		own.Standby, own.StandbyReleaseRequested = r.Standby, r.StandbyReleaseRequested
	case r.Standby == m.Node && l.InUse == 0:
		return m.joined(r)
	case l.InUse == 0 || !m.mayJoin(r, own.Owner, own.Reservation):
	case r.Standby == m.Node && l.Role == ipam.RoleTakesOver:
		own.Standby, own.MAC = r.Node, cmp.Or(own.MAC, r.MAC)
	default:
		return m.joined(r)
	}
	return own
}

// reservationOf returns the reservation that the ledger gets for a record. A standby needs the MAC that the machine has, which may
// be a requested one, and never gives the address up for a conflict.
func (m *Manager) reservationOf(b datastore.BlockSpec) ipam.Reservation {
	r := b.Reservation
	if b.Standby == m.Node {
		r.MAC, r.Used = cmp.Or(b.MAC, r.MAC), true
	}
	return r
}

// rejoin prepares the claim of a record that lacks this node although a pod here has the address, as after the datastore was
// restored. Each node then joins as the standby, and takes over if the machine runs there.
func (m *Manager) rejoin(ctx context.Context, l ipam.BlockOnNode, r, want datastore.BlockSpec) error {
	if want.Standby != m.Node || r.Standby == m.Node || l.Role != "" {
		return nil
	}
	return m.Ledger.SetTakesOver(ctx, r.Pool, r.CIDR, true)
}

// source returns one of the records of an owner that a node holds for the instance of a standby's request.
func (req Request) source(p Pool, records []datastore.Block) (datastore.Block, error) {
	for _, r := range records {
		if r.Node != "" && isOfInstance(r.BlockSpec, req.Owner, req.Reservation) {
			return r, nil
		}
	}
	return datastore.Block{}, &RetryError{fmt.Errorf("pool %q: no node has an address of %s for interface %s of the running instance, so it cannot migrate; restart the virtual machine",
		p.Name, req.Owner, req.Reservation.Interface)}
}

// awaited returns the node that a request has to wait for before it gets the block of a record that is reserved for it; "" for none.
func (m *Manager) awaited(req Request, r datastore.BlockSpec) datastore.NodeID {
	same := isOfInstance(r, req.Owner, req.Reservation)
	switch {
	case r.Node == m.Node && same, req.Standby && m.mayJoin(r, req.Owner, req.Reservation):
		return ""
	case r.Node == m.Node, req.Standby && same:
		return r.Standby
	}
	return r.Node
}

// newest returns one record for each block. Two lists or caches may both have a block that has changed meanwhile.
func newest(records []datastore.Block) (out []datastore.Block) {
	at := make(map[netip.Prefix]int, len(records))
	for _, r := range records {
		if i, listed := at[r.CIDR]; !listed {
			at[r.CIDR], out = len(out), append(out, r)
		} else if r.Revision > out[i].Revision {
			out[i] = r
		}
	}
	return out
}
