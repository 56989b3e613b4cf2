package block

import (
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// step is the next step for a block.
//
// Four rules keep two nodes from using one address, even if requests are delayed, responses are lost, or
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
// may be out of date. Either may be zero. want is the record that the block should have if this node holds it.
// If the node is not recovering:
//
//	ledger \ record   this node's              another node's   reserved or missing
//	in use            none or claim            conflict         claim
//	releasing         release                  remove           remove
//	unused            release, none or claim   remove           remove
//	not in ledger     release or claim         none             none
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
func decide(ledgerBlock ipam.BlockOnNode, record datastore.Block, want datastore.BlockSpec, surplus, recovering bool) step {
	thisNode := record.Node == want.Node
	upToDate := ledgerBlock.Claimed && record.Revision == ledgerBlock.Revision && record.BlockSpec == want
	unneeded := surplus || releaseRequested(record)
	switch {
	case ledgerBlock.InUse > 0:
		switch {
		case upToDate:
			return stepNone
		case thisNode, record.Node == "", recovering:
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

// releaseRequested reports whether this node must release the block if no container uses it: the record is being deleted, or
// another node has set ReleaseRequestedAt.
func releaseRequested(r datastore.Block) bool { return r.Deleting || !r.ReleaseRequestedAt.IsZero() }
