package ipam

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"math/bits"
	"net/netip"
	"slices"
	"sort"
	"strings"
	"time"
)

// Pool is a named set of addresses. Every range set gives an attachment one
// address; the ranges of a set are alternatives.
type Pool struct {
	// Name of the pool. A local pool has the name of its network.
	Name string `json:"name"`
	// UID of a cluster pool; "" for a local pool, all of whose addresses belong to the node.
	UID string `json:"uid,omitempty"`
	// Tenant of a cluster pool; "" for local pools. Pools of one tenant do not overlap. Flat pools of
	// different tenants may have the same addresses: their networks are separate at layer 2.
	Tenant string `json:"tenant,omitempty"`
	// RangeSets from which this node allocates.
	RangeSets []RangeSet `json:"rangeSets,omitempty"`
	// OtherRanges of a cluster pool are for other nodes. Containers that have their addresses keep them.
	OtherRanges []Range `json:"otherRanges,omitempty"`
	// NoRange says why this node has no RangeSets of a cluster pool, and what to do; "" if it has.
	NoRange string `json:"noRange,omitempty"`
	// OnLink are the subnets of a cluster pool that this node was last seen to be on.
	OnLink []netip.Prefix `json:"onLink,omitempty"`
	// VLAN of the ranges in RangeSets; 0 if they name none.
	VLAN int `json:"vlan,omitempty"`
	// NamespaceQuota is how many addresses the pods of a namespace may have on all nodes; 0 is no limit.
	NamespaceQuota int `json:"namespaceQuota,omitempty"`
	// Routes of a cluster pool. The routes of a local pool are in the network configuration.
	Routes []Route `json:"routes,omitempty"`
	// Cooldown is how long a released address is kept for its last owner. During that time, others get it only if the pool has no
	// free address.
	Cooldown time.Duration `json:"cooldown"`
	// Quarantine is how long an address is out of use after a conflict.
	Quarantine time.Duration `json:"quarantine"`
	// Sticky: the address of a container whose name returns is reserved for it; see Reservation.
	Sticky bool `json:"sticky,omitempty"`
	// StickyFor is how long a reservation of the kind OwnerName outlasts its container.
	StickyFor time.Duration `json:"stickyFor,omitempty"`
	// Routed: each node holds whole blocks, and the other nodes have routes to them. Otherwise any address
	// may be on any node (flat pool).
	Routed bool `json:"routed,omitempty"`
	// BlockSize and BlockSizeIPv6 are the prefix lengths of the blocks of a cluster pool; 0 for blocks of
	// one address.
	BlockSize     int `json:"blockSize,omitempty"`
	BlockSizeIPv6 int `json:"blockSizeIPv6,omitempty"`
}

// BlockOf returns the block of a cluster pool that contains an address.
func (p Pool) BlockOf(a netip.Addr) netip.Prefix {
	size := p.BlockSizeIPv6
	if a.Is4() {
		size = p.BlockSize
	}
	return netip.PrefixFrom(a, cmp.Or(size, a.BitLen())).Masked()
}

// ID returns a key that is unique on the node.
func (p Pool) ID() string { return poolID(p.Name, p.UID) }

// poolID returns the ID of a pool. The byte 0x01 distinguishes the UID of a cluster pool from the name of
// a local pool.
func poolID(name, uid string) string {
	if uid != "" {
		return "\x01" + uid
	}
	return name
}

// Subnets returns the subnets of all ranges, each once.
func (p Pool) Subnets() (all []netip.Prefix) {
	for _, s := range p.RangeSets {
		for _, r := range s {
			if !slices.Contains(all, r.Subnet) {
				all = append(all, r.Subnet)
			}
		}
	}
	return all
}

// Find returns the range from which a can be allocated.
func (p Pool) Find(a netip.Addr) (Range, bool) {
	for _, s := range p.RangeSets {
		if r, ok := s.Find(a); ok {
			return r, true
		}
	}
	return Range{}, false
}

// NoRangeError returns NoRange as a *FieldError; nil if this node has ranges.
func (p Pool) NoRangeError() error {
	if p.NoRange == "" {
		return nil
	}
	return &FieldError{Path: "ipam.pool", Msg: p.NoRange, Code: CodeTryAgainLater}
}

// IsOfOtherNodes reports whether an address is in one of OtherRanges.
func (p Pool) IsOfOtherNodes(a netip.Addr) bool {
	return slices.ContainsFunc(p.OtherRanges, func(r Range) bool { return r.Contains(a) })
}

// FindRequested returns the range set and the range for an explicitly requested address. The address may
// be outside of rangeStart and rangeEnd, but must be in a subnet, and not be a gateway, excluded, or of other nodes.
func (p Pool) FindRequested(a netip.Addr) (set int, from Range, ok bool) {
	for i, s := range p.RangeSets {
		if r, ok := s.Find(a); ok {
			return i, r, true
		}
	}
	for _, r := range p.OtherRanges {
		if r.Contains(a) || r.Subnet.Contains(a) && !r.requestable(a) {
			return 0, Range{}, false
		}
	}
	for i, s := range p.RangeSets {
		for _, r := range s {
			switch {
			case !r.Subnet.Contains(a):
			case !r.requestable(a):
				return 0, Range{}, false
			case !ok:
				set, from, ok = i, r, true
			}
		}
	}
	return set, from, ok
}

// UnusableReason returns why an address cannot be allocated. The text completes the sentence "ADDRESS is
// ...", such as "the gateway of 10.5.0.0/24".
func (p Pool) UnusableReason(a netip.Addr) string {
	for _, s := range p.RangeSets {
		for _, r := range s {
			if why := r.unusableReason(a); why != "" {
				return why
			}
		}
	}
	for _, r := range p.OtherRanges {
		if r.Subnet.Contains(a) {
			return cmp.Or(r.unusableReason(a), fmt.Sprintf("in a range of pool %q that is for other nodes; "+
				"request an address of this node's ranges, or start the container on a node of %s", p.Name, r.Subnet))
		}
	}
	return fmt.Sprintf("in no subnet of pool %q", p.Name)
}

// Interval contains all addresses from First to Last. Unlike those of netipx.IPRange, its fields are
// exported, so that the ledger and encoding/json can encode them.
type Interval struct {
	First netip.Addr `json:"first"`
	Last  netip.Addr `json:"last"`
}

// IntervalOf returns all addresses of a prefix.
func IntervalOf(p netip.Prefix) Interval { return Interval{p.Addr(), lastOf(p)} }

// Contains reports whether the interval contains a.
func (i Interval) Contains(a netip.Addr) bool {
	return a.Is4() == i.First.Is4() && i.First.Compare(a) <= 0 && a.Compare(i.Last) <= 0
}

func (i Interval) overlaps(o Interval) bool {
	return i.First.Is4() == o.First.Is4() && i.First.Compare(o.Last) <= 0 && o.First.Compare(i.Last) <= 0
}

func (i Interval) String() string {
	if i.First == i.Last {
		return i.First.String()
	}
	return i.First.String() + "-" + i.Last.String()
}

// size counts the addresses, capped at math.MaxInt64.
func (i Interval) size() uint64 {
	first, last := i.First.As16(), i.Last.As16()
	low, borrow := bits.Sub64(binary.BigEndian.Uint64(last[8:]), binary.BigEndian.Uint64(first[8:]), 0)
	high, _ := bits.Sub64(binary.BigEndian.Uint64(last[:8]), binary.BigEndian.Uint64(first[:8]), borrow)
	if high != 0 || low >= math.MaxInt64 {
		return math.MaxInt64
	}
	return low + 1
}

// Range is a part of a subnet that addresses are taken from.
type Range struct {
	Subnet netip.Prefix `json:"subnet"`
	Interval
	// Gateway of the subnet, which is never allocated; the zero value means none.
	Gateway netip.Addr `json:"gateway,omitzero"`
	// Exclude is sorted, has no overlaps, and includes the gateway.
	Exclude []Interval `json:"exclude,omitempty"`
	// BlockSize is the prefix length of the blocks of a routed pool, see RangeSet.WithBlocks; 0 in other
	// pools.
	BlockSize int `json:"blockSize,omitempty"`
	// Nodes is the nodeSelector as text, such as "rack=a"; only in Pool.OtherRanges.
	Nodes string `json:"nodes,omitempty"`
}

// excluded returns the exclusion that contains a.
func (r Range) excluded(a netip.Addr) (Interval, bool) {
	i, found := slices.BinarySearchFunc(r.Exclude, a, func(x Interval, a netip.Addr) int {
		switch {
		case x.Last.Less(a):
			return -1
		case a.Less(x.First):
			return 1
		}
		return 0
	})
	if !found {
		return Interval{}, false
	}
	return r.Exclude[i], true
}

// requestable reports whether a may be explicitly requested: it is Usable without the limits rangeStart and
// rangeEnd.
func (r Range) requestable(a netip.Addr) bool {
	hosts := hostsOf(r.Subnet)
	_, ex := r.excluded(a)
	return hosts.Contains(a) && !ex && !r.isBlockAddress(a)
}

// Usable reports whether a can be allocated from this range.
func (r Range) Usable(a netip.Addr) bool {
	if !r.Contains(a) {
		return false
	}
	_, ex := r.excluded(a)
	return !ex && !r.isBlockAddress(a)
}

// RangeSet is a list of ranges of one address family that do not overlap.
type RangeSet []Range

// Find returns the range from which a can be allocated.
func (s RangeSet) Find(a netip.Addr) (Range, bool) {
	for _, r := range s {
		if r.Usable(a) {
			return r, true
		}
	}
	return Range{}, false
}

// Is4 reports the address family.
func (s RangeSet) Is4() bool { return len(s) > 0 && s[0].First.Is4() }

// Size counts the usable addresses, capped at math.MaxInt64.
func (s RangeSet) Size() uint64 {
	return s.count(func(r Range) Interval { return r.Interval })
}

// CountIn counts the usable addresses in a prefix, capped at math.MaxInt64.
func (s RangeSet) CountIn(p netip.Prefix) uint64 {
	in := IntervalOf(p)
	return s.count(func(Range) Interval { return in })
}

// Counter returns CountIn for many prefixes: the function finds their ranges by binary search.
func (s RangeSet) Counter() func(netip.Prefix) uint64 {
	sorted := slices.SortedFunc(slices.Values(s), func(a, b Range) int { return a.First.Compare(b.First) })
	return func(p netip.Prefix) uint64 {
		from := sort.Search(len(sorted), func(i int) bool { return !sorted[i].Last.Less(p.Addr()) })
		to, last := from, lastOf(p)
		for to < len(sorted) && !last.Less(sorted[to].First) {
			to++
		}
		return RangeSet(sorted[from:to]).CountIn(p)
	}
}

func (s RangeSet) count(of func(Range) Interval) uint64 {
	var n uint64
	for _, r := range s {
		if n += r.count(of(r)); n >= math.MaxInt64 {
			return math.MaxInt64
		}
	}
	return n
}

func (s RangeSet) String() string {
	parts := make([]string, len(s))
	for i, r := range s {
		parts[i] = fmt.Sprintf("%s of %s", r.Interval, r.Subnet)
	}
	return strings.Join(parts, ", ")
}

// Next returns the first address that follows the address after and is not taken. At the end of the set it
// continues at the beginning; the zero value of after starts there. taken(a) reports whether a is taken; then
// last is the end of the run of taken addresses that begins at a, and Next continues after it. ok is false if
// all addresses are taken.
func (s RangeSet) Next(after netip.Addr, taken func(a netip.Addr) (last netip.Addr, yes bool)) (a netip.Addr, r Range, ok bool) {
	start := 0
	for i, r := range s {
		if r.Contains(after) {
			if a, ok := r.next(after.Next(), taken); ok {
				return a, r, true
			}
			start = i + 1
			break
		}
	}
	// The range that contains after comes last, from its beginning.
	for k := range s {
		r := s[(start+k)%len(s)]
		if a, ok := r.next(r.First, taken); ok {
			return a, r, true
		}
	}
	return netip.Addr{}, Range{}, false
}

// next returns the first usable address from a on that is not taken.
func (r Range) next(a netip.Addr, taken func(netip.Addr) (netip.Addr, bool)) (_ netip.Addr, ok bool) {
	for a.IsValid() {
		if a, ok = r.NextUsable(a); !ok {
			break
		}
		last, isTaken := taken(a)
		if !isTaken {
			return a, true
		}
		a = last.Next()
	}
	return netip.Addr{}, false
}

// NextUsable returns the first usable address from a on.
func (r Range) NextUsable(a netip.Addr) (_ netip.Addr, ok bool) {
	if a.Less(r.First) {
		a = r.First
	}
	for a.IsValid() && a.Compare(r.Last) <= 0 {
		x, ex := r.excluded(a)
		switch {
		case ex:
			a = x.Last.Next()
		case r.isBlockAddress(a):
			a = a.Next()
		default:
			return a, true
		}
	}
	return netip.Addr{}, false
}
