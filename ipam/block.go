package ipam

import (
	"net/netip"
	"time"
)

const (
	// MaxSpares is the maximum number of free addresses per range set of a flat pool that a node keeps for future ADDs. In a routed pool, it
	// keeps a whole block.
	MaxSpares = 16
	// MaxRecent limits Usage.Recent. With that many allocations, a node keeps MaxSpares.
	MaxRecent = MaxSpares + 3
	// RecentPeriod is the period that Usage.Recent covers.
	RecentPeriod = 30 * time.Second
)

// BlockOnNode is what the ledger of this node knows about a block.
type BlockOnNode struct {
	CIDR netip.Prefix
	// Claimed: the ledger has the block, and allocates addresses from it unless Releasing. False if the node
	// knows the block only from its record or from addresses of its containers; another node may hold it.
	Claimed bool
	// Revision of the record after this node's last confirmed write.
	Revision int64
	// Releasing: the ledger allocates no more addresses from the block.
	Releasing bool
	// InUse counts the addresses that are allocated or quarantined.
	InUse int
	// Cooldown counts the addresses that are in cooldown.
	Cooldown int
	// IdleSince is when the last address was released, or else when the block was added; zero while InUse > 0.
	IdleSince time.Time
	// Owner of the address, only for a block of one address: the pod or container that uses it or, while the
	// address is in cooldown, used it last. MAC is set only while the address is in use.
	Owner string
	MAC   string
	// Reservation for Owner.
	Reservation Reservation
	// Role of the address, for a block of one address.
	Role Role
	// Released: the pod of a virtual machine has ended here, so the address is not kept for an ADD.
	Released bool
}

// Usage of a pool on this node.
type Usage struct {
	// Unused counts, for each range set, the addresses in claimed blocks that are neither allocated nor quarantined. Those in cooldown
	// count; those in blocks that are being released do not.
	Unused []int
	// Recent counts the allocations of the last 30 seconds, up to MaxRecent.
	Recent int
	// LastUsed is when an address of the pool was last allocated or in use here; zero for never.
	LastUsed time.Time
}

// PoolOnNode is what the ledger of this node knows about a cluster pool.
type PoolOnNode struct {
	// LedgerID is the ID of the ledger file. It changes when the file is created again, as after each boot.
	LedgerID string
	// Blocks of the pool, claimed or not, sorted by address.
	Blocks []BlockOnNode
	Usage  Usage
}
