// Package block implements the protocol by which at most one node holds each block of a pool: nodes claim, release
// and adopt blocks. The record of a block is its object in the datastore, never its entry in the ledger.
//
// Two nodes do not allocate from the same block, except to the two pods of a virtual machine that migrates, even if requests are delayed,
// responses are lost, or a process is killed. The rules that ensure this are documented at `type step` in decide.go. The guarantee
// does not hold in three cases, which Sync reports as Conflict:
//
//   - A node that was reported as switched off still runs; see Leader.RemoveNode.
//   - A node that was removed from the cluster still runs, but cannot reach the datastore for ten minutes;
//     see Leader.RemoveNode.
//   - The datastore was restored from a backup, and a node does not reclaim its blocks within a minute; see
//     Manager.Recover.
package block

import (
	"context"
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// Ledger is the interface of this node's ledger, which ledger.Ledger implements. Each method is one transaction, and plugins
// allocate and release addresses between any two of them.
type Ledger interface {
	PoolOnNode(ctx context.Context, poolUID string) (ipam.PoolOnNode, error)
	// AddBlock adds a block to the ledger, after the datastore has confirmed this node's claim with that
	// revision. If the ledger has the block already, it gets the new revision and is no longer releasing.
	// If owner is not "" and the block has a single address, that address is kept for owner by a cooldown of
	// at least ten minutes. The record has no reservation, so an unused address loses the one that it has in the ledger.
	AddBlock(ctx context.Context, poolUID string, cidr netip.Prefix, revision int64, owner string) error
	// AddReserved is AddBlock for a block of one address, and gives the address the reservation of its record, which may be none.
	// An address that is quarantined, or allocated to another owner or instance, does not change.
	AddReserved(ctx context.Context, poolUID string, cidr netip.Prefix, revision int64, owner string, r ipam.Reservation) error
	// SetTakesOver gives the allocated address of a block ipam.RoleTakesOver if it has no role, or takes that role away.
	SetTakesOver(ctx context.Context, poolUID string, cidr netip.Prefix, pending bool) error
	// StopAllocating marks a block as releasing, so that no more addresses are allocated from it. If one of its
	// addresses is in use, it returns false and changes nothing.
	StopAllocating(ctx context.Context, poolUID string, cidr netip.Prefix) (bool, error)
	// RemoveBlock deletes a block from the ledger. Allocated addresses stay with their containers.
	RemoveBlock(ctx context.Context, poolUID string, cidr netip.Prefix) error
}

// Datastore has the methods of datastore.Client that the protocol needs.
type Datastore interface {
	// Block reads the record of a block, which may be of an earlier pool of that name. If there is none, the error is
	// datastore.ErrNotFound.
	Block(ctx context.Context, poolName string, cidr netip.Prefix) (datastore.Block, error)
	Blocks(ctx context.Context, s datastore.Selector) ([]datastore.Block, error)
	CreateBlock(ctx context.Context, b datastore.BlockSpec) (datastore.Block, error)
	// UpdateBlock and DeleteBlock return datastore.ErrConflict if the record has another UID or Revision than b.
	UpdateBlock(ctx context.Context, b datastore.Block) (datastore.Block, error)
	DeleteBlock(ctx context.Context, b datastore.Block) error
}
