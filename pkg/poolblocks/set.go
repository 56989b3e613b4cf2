// Package poolblocks tells an agent which nodes hold the blocks of some pools: those that it routes, and those of its
// segments. One changed block costs the agent the same in a pool of any size.
//
// On Kubernetes every controller serves them (see [Serve]), since the API server would send each change of a block, also one that
// concerns no other node, to thousands of watches. An agent runs a [Follower]. That watches the datastore itself on a plain
// host, and while no controller answers.
//
// Both sides divide the blocks of a pool into buckets by their address, and keep a checksum of each. A call starts with the
// agent's checksums. The controller sends the buckets that differ, and then single changes. So a controller needs to know
// nothing of what the agent had from another replica or from the datastore, and a reconnection sends little.
package poolblocks

import (
	"crypto/sha256"
	"encoding/binary"
	"hash/crc32"
	"net/netip"
	"slices"
	"strconv"
	"sync"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

const (
	// buckets is a power of two.
	buckets = 1024
	// logSize is how many changes of a pool a reader may be behind.
	logSize = 4096
)

// Block is what other nodes need to know of a datastore.Block.
type Block struct {
	CIDR netip.Prefix `json:"cidr"`
	// Node is "" in a change that says that no node holds the block any more.
	Node datastore.NodeID `json:"node,omitempty"`
	MAC  string           `json:"mac,omitempty"`
	// Migrating: a second node has the address, since a virtual machine migrates to or from Node.
	Migrating bool `json:"migrating,omitempty"`
	// Revision is one at which the block had this node and MAC. It tells which of two blocks got a MAC last.
	Revision int64 `json:"revision,omitempty"`
}

// blockOf returns the zero value for a block that no node holds.
func blockOf(b datastore.Block) Block {
	if b.Node == "" {
		return Block{}
	}
	return Block{b.CIDR, b.Node, b.MAC, b.Standby != "", b.Revision}
}

// change is that of a block of a pool.
type change struct {
	pool string
	Block
}

// appendChanges appends what it means for other nodes that a block was updated: often nothing.
func appendChanges(all []change, old, updated datastore.Block) []change {
	from, to := blockOf(old), blockOf(updated)
	if from.Node != "" && (to.Node == "" || old.Pool != updated.Pool) {
		all = append(all, change{old.Pool, Block{CIDR: from.CIDR}})
	}
	if to.Node != "" && (from.Node != to.Node || from.MAC != to.MAC || from.Migrating != to.Migrating || old.Pool != updated.Pool || old.UID != updated.UID) {
		all = append(all, change{updated.Pool, to})
	}
	return all
}

// checksum leaves out the revision, in which replicas may differ.
func (b Block) checksum() uint64 {
	text := b.CIDR.AppendTo(make([]byte, 0, 128))
	text = append(append(text, ' '), b.Node...)
	text = append(append(text, ' '), b.MAC...)
	sum := sha256.Sum256(strconv.AppendBool(text, b.Migrating))
	return binary.BigEndian.Uint64(sum[:])
}

func bucketOf(cidr netip.Prefix) int {
	address := cidr.Addr().As16()
	return int(crc32.ChecksumIEEE(address[:]) % buckets)
}

// bucket has blocks in no order, and the sum of their checksums.
type bucket struct {
	blocks []Block
	sum    uint64
}

func (b *bucket) index(cidr netip.Prefix) int {
	return slices.IndexFunc(b.blocks, func(other Block) bool { return other.CIDR == cidr })
}

// set has the blocks of a pool that nodes hold. It is safe for concurrent use.
type set struct {
	mu      sync.RWMutex
	buckets []bucket // nil until there is a block
	size    int
	// log has the blocks of the last changes: that of number n at n % logSize. changes is the number of the next one.
	log     []netip.Prefix
	changes uint64
}

// replace deletes the blocks of some buckets that are not among blocks, and then stores or deletes those.
func (s *set) replace(whole []int, blocks ...Block) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(whole) > 0 && s.size > 0 {
		kept := make(map[netip.Prefix]bool, len(blocks))
		for _, b := range blocks {
			kept[b.CIDR] = true
		}
		for _, i := range whole {
			for _, b := range slices.Clone(s.buckets[i].blocks) {
				if !kept[b.CIDR] {
					s.putLocked(Block{CIDR: b.CIDR})
				}
			}
		}
	}
	for _, b := range blocks {
		s.putLocked(b)
	}
}

func (s *set) putLocked(b Block) {
	if s.buckets == nil {
		s.buckets = make([]bucket, buckets)
	}
	in := &s.buckets[bucketOf(b.CIDR)]
	i := in.index(b.CIDR)
	if i < 0 && b.Node == "" || i >= 0 && in.blocks[i] == b {
		return
	}
	if i >= 0 {
		in.sum -= in.blocks[i].checksum()
		in.blocks, s.size = slices.Delete(in.blocks, i, i+1), s.size-1
	}
	if b.Node != "" {
		in.sum += b.checksum()
		in.blocks, s.size = append(in.blocks, b), s.size+1
	}
	if len(s.log) < logSize {
		s.log = append(s.log, b.CIDR)
	} else {
		s.log[s.changes%logSize] = b.CIDR
	}
	s.changes++
}

// checksums returns n sums, each of the buckets that have the same remainder by n.
func (s *set) checksums(n int) []uint64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	sums := make([]uint64, n)
	for i := range s.buckets {
		sums[i%n] += s.buckets[i].sum
	}
	return sums
}

// appendBucket appends the blocks of a bucket.
func (s *set) appendBucket(all []Block, i int) []Block {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.buckets == nil {
		return all
	}
	return append(all, s.buckets[i].blocks...)
}

func (s *set) view() View {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return View{s, s.changes, s.size}
}

// View is a moment in the history of a pool's blocks. Two views are equal if nothing has changed between them. Its
// methods read the blocks as they are now, which may be later; a later view reports those changes once more.
type View struct {
	set     *set
	changes uint64
	size    int
}

// All returns the blocks in no order.
func (v View) All() []Block {
	all := make([]Block, 0, v.size)
	for i := range buckets {
		all = v.set.appendBucket(all, i)
	}
	return all
}

// Since returns the blocks that have changed after an earlier view, perhaps more than once. ok is false if they are not
// known any more, or if earlier is the zero value.
func (v View) Since(earlier View) (changed []Block, ok bool) {
	s := v.set
	s.mu.RLock()
	defer s.mu.RUnlock()
	if earlier.set != s || s.changes-earlier.changes > logSize {
		return nil, false
	}
	for n := earlier.changes; n < v.changes; n++ {
		b := Block{CIDR: s.log[n%logSize]}
		in := &s.buckets[bucketOf(b.CIDR)]
		if i := in.index(b.CIDR); i >= 0 {
			b = in.blocks[i]
		}
		changed = append(changed, b)
	}
	return changed, true
}
