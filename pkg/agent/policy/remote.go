package policy

import (
	"iter"
	"maps"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/pkg/guard"
)

// prefixSet finds the longest prefix that contains another.
type prefixSet struct {
	all map[netip.Prefix]bool
	// lengths of all, ascending.
	lengths []int
}

func newPrefixSet(prefixes iter.Seq[netip.Prefix]) prefixSet {
	s := prefixSet{all: make(map[netip.Prefix]bool)}
	for p := range prefixes {
		s.add(p)
	}
	return s
}

func (s *prefixSet) add(p netip.Prefix) {
	s.all[p] = true
	if i, found := slices.BinarySearch(s.lengths, p.Bits()); !found {
		s.lengths = slices.Insert(s.lengths, i, p.Bits())
	}
}

// longest returns the zero value if no prefix contains p.
func (s prefixSet) longest(p netip.Prefix) netip.Prefix {
	for _, bits := range slices.Backward(s.lengths) {
		if bits > p.Bits() {
			continue
		}
		if parent, _ := p.Addr().Prefix(bits); s.all[parent] {
			return parent
		}
	}
	return netip.Prefix{}
}

// cell stands for the addresses that no peer can tell apart: they are in the same sets, and in the same longest subnet of an ipBlock.
type cell struct {
	class  class
	subnet netip.Prefix
}

// census has the number of addresses in each cell, as they were after some moves of a store.
type census struct {
	store   *SetStore
	moved   uint64
	subnets prefixSet
	counts  map[cell]int
}

// next returns the census of a store as it is now. It walks all addresses only if it cannot follow from this one.
func (c census) next(store *SetStore, subnets prefixSet) census {
	next := census{store: store, moved: store.moved, subnets: subnets, counts: make(map[cell]int)}
	var moves []move
	follows := c.store == store && maps.Equal(c.subnets.all, subnets.all)
	if follows {
		moves, follows = store.movesSince(c.moved)
	}
	if !follows {
		for addr, class := range store.addresses() {
			next.add(addr, class, 1)
		}
		return next
	}
	maps.Copy(next.counts, c.counts)
	for _, m := range moves {
		next.add(m.addr, m.from, -1)
		next.add(m.addr, m.to, 1)
	}
	return next
}

func (c census) cellOf(addr netip.Addr, class class) cell {
	return cell{class, c.subnets.longest(hostPrefix(addr))}
}

func (c census) add(addr netip.Addr, to class, n int) {
	if to == (class{}) {
		return
	}
	at := c.cellOf(addr, to)
	if c.counts[at] += n; c.counts[at] == 0 {
		delete(c.counts, at)
	}
}

// Remote has the identities of the members of a SetStore. It has no copy of them, so its methods hold only until the store changes.
// It implements [guard.Hosts].
type Remote struct {
	census
	// hidden are the addresses of local pods, and others that Output.Identities decides about.
	hidden map[netip.Addr]bool
	// identities of the cells with addresses that are not hidden; 0 if no peer names one of their sets.
	identities map[cell]uint32
	size       int
}

// newRemote asks identity for that of each cell.
func newRemote(c census, hidden map[netip.Addr]bool, identity func(cell) uint32) *Remote {
	r := &Remote{census: c, hidden: hidden, identities: make(map[cell]uint32, len(c.counts))}
	visible := c
	visible.counts = maps.Clone(c.counts)
	for addr := range hidden {
		visible.add(addr, c.store.classOf(addr), -1)
	}
	for at, n := range visible.counts {
		if r.identities[at] = identity(at); r.identities[at] != 0 {
			r.size += n
		}
	}
	return r
}

// of returns the identity of an address that has a class.
func (r *Remote) of(addr netip.Addr, c class) uint32 {
	if c == (class{}) || r.hidden[addr] {
		return 0
	}
	return r.identities[r.cellOf(addr, c)]
}

// Len returns the number of addresses with an identity.
func (r *Remote) Len() int { return r.size }

// Identity returns that of an address; 0 if it has none of its own.
func (r *Remote) Identity(addr netip.Addr) uint32 { return r.of(addr, r.store.classOf(addr)) }

// Numbers yields the identities in use.
func (r *Remote) Numbers() iter.Seq[uint32] { return maps.Values(r.identities) }

// All yields the addresses with an identity.
func (r *Remote) All() iter.Seq[netip.Addr] {
	return func(yield func(netip.Addr) bool) {
		if r.size == 0 {
			return
		}
		for addr, c := range r.store.addresses() {
			if r.of(addr, c) != 0 && !yield(addr) {
				return
			}
		}
	}
}

// Changed yields the addresses that had another identity in an earlier Remote. ok is false if that is too old to tell.
func (r *Remote) Changed(since guard.Hosts) (changed iter.Seq[netip.Addr], ok bool) {
	old, ok := since.(*Remote)
	if !ok || old.store != r.store {
		return nil, false
	}
	moves, ok := r.store.movesSince(old.moved)
	if !ok {
		return nil, false
	}
	// before has the classes that the addresses had, as far as they may have another identity for a reason of their own.
	before := make(map[netip.Addr]class)
	for _, hidden := range []map[netip.Addr]bool{old.hidden, r.hidden} {
		for addr := range hidden {
			if old.hidden[addr] != r.hidden[addr] {
				before[addr] = r.store.classOf(addr)
			}
		}
	}
	for _, m := range slices.Backward(moves) {
		before[m.addr] = m.from
	}
	return func(yield func(netip.Addr) bool) {
		for addr, c := range before {
			if old.of(addr, c) != r.Identity(addr) && !yield(addr) {
				return
			}
		}
		if r.agrees(old) {
			return
		}
		for addr, c := range r.store.addresses() {
			if _, done := before[addr]; !done && old.of(addr, c) != r.of(addr, c) && !yield(addr) {
				return
			}
		}
	}, true
}

// agrees reports whether each address that has stayed in its class has kept its identity.
func (r *Remote) agrees(old *Remote) bool {
	for at, identity := range r.identities {
		if before, ok := old.identities[at]; ok && before != identity {
			return false
		}
	}
	return maps.Equal(old.subnets.all, r.subnets.all)
}
