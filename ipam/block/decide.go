package block

import (
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// step is the next step for a block.
//
// Five rules keep two nodes from using one address, even if requests are delayed, responses are lost, or
// a process is killed between two steps:
//
//   - Claim: the ledger gets a block only after the datastore has confirmed that this node created or
//     updated its record. An update is a compare-and-swap: it fails if the record has changed since it was
//     read. A record that was merely read never gives a node a block.
//   - Adopt: if a record names this node but its ledger lacks the block (after a boot, or after a lost
//     response), the node first updates the record by compare-and-swap. All older requests for the block
//     then fail.
//   - Release: first the ledger stops allocating from the block. Then the node deletes the record, or
//     reserves it for its owner, by compare-and-swap.
//   - If a record names another node, the node removes the block from its ledger. Containers keep the
//     addresses that they have in it.
//   - Standby: a record that is reserved for an instance of a virtual machine may name one more node, for a live
//     migration. That node claims, adopts and releases by the rules above, but writes only the field Standby. Each write
//     keeps the other node: a standby that takes over swaps the two, and a holder that releases the block hands it to
//     the standby. A ledger allocates the address only to the instance that the record names, and that does not
//     change while there is a standby. See standby.go.
//
// A Hint only says which record to create or to read. So a wrong one costs a request, and never an address.
type step int

const (
	stepNone     step = iota
	stepClaim         // create the record, or update it to this node (adoption, if it names this node already); then add the block to the ledger
	stepRelease       // set Releasing in the ledger, then delete the record or reserve it for its owner
	stepRemove        // remove the block from the ledger: no container uses it, and the record does not name this node
	stepConflict      // remove the block from the ledger, and report a conflict: containers use it, but the record names another node
)

// decide returns the next step for a block. ledgerBlock is the block in the ledger; record is its datastore record, which
// may be out of date. Either may be zero. want is the record that the block should have if this node holds it, or is
// its standby. A record is this node's if it names it as either. If the node is not recovering:
//
//	ledger \ record   this node's              another node's   reserved or missing
//	in use            none or claim            conflict         claim
//	releasing         release                  remove           remove
//	unused            release, none or claim   remove           remove
//	not in ledger     release or claim         none             none
//
// There is no conflict if the record is of the same virtual machine and has no standby: want then has this node as its standby.
//
// Where a cell has several steps, the first one that applies is taken: release if the block is not needed, none if the record is
// up to date, otherwise claim.
//
// surplus: the node does not need the block, or the pool was deleted. An unused block is released if it is surplus, or if its
// release was requested (ReleaseRequestedAt), or if its record is being deleted. If containers use it, the node's update clears
// the request.
//
// recovering: the datastore was restored from a backup, or this node was removed and returns. The node claims the blocks that its
// containers use, whatever their records say, and the unused blocks of its ledger that no other node holds. If another node holds
// a block that is unused here, this node removes it from its ledger, because containers of the other node may use it.
func decide(node datastore.NodeID, ledgerBlock ipam.BlockOnNode, record datastore.Block, want datastore.BlockSpec, surplus, recovering bool) step {
	thisNode := record.Names(node)
	upToDate := ledgerBlock.Claimed && record.Revision == ledgerBlock.Revision && record.BlockSpec == want && ledgerBlock.Role != ipam.RoleTakesOver
	unneeded := surplus || releaseRequested(record, node)
	switch {
	case ledgerBlock.InUse > 0:
		switch {
		case upToDate:
			return stepNone
		case record.Node == node, record.Node == "", want.Standby != "", recovering:
			return stepClaim
		}
		return stepConflict
	case ledgerBlock.Releasing:
		if thisNode {
			return stepRelease
		}
		return stepRemove
	case ledgerBlock.Claimed:
		switch {
		case thisNode && unneeded:
			return stepRelease
		case upToDate:
			return stepNone
		case thisNode, record.Node == "" && recovering:
			return stepClaim
		}
		return stepRemove
	case thisNode && !recovering:
		if unneeded {
			return stepRelease
		}
		return stepClaim
	}
	return stepNone
}

// releaseRequested reports whether a node must release the block if no container uses it: the record is being deleted, or
// another node has asked for that.
func releaseRequested(r datastore.Block, node datastore.NodeID) bool {
	if r.Standby == node {
		return r.Deleting || r.StandbyReleaseRequested
	}
	return r.Deleting || !r.ReleaseRequestedAt.IsZero()
}
