package policy

import (
	"cmp"
	"encoding/binary"
	"iter"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"unique"
)

// maxMoves is how many changes of addresses a SetStore remembers at least. A reader that has missed more walks all addresses.
const maxMoves = 4096

// SetStore has the address sets of a network. It keeps each address once, in some 50 bytes, however many sets contain it.
// The zero value has no sets. It is safe for concurrent use.
type SetStore struct {
	mu sync.Mutex
	// ids of the sets that are known, by name. No id is used twice.
	ids    map[string]uint32
	lastID uint32
	// classes of all addresses that are in a set. Those of IPv4 are mapped to IPv6.
	classes map[[16]byte]class
	// moves are the last changes of classes, and moved is how many there have ever been.
	moves []move
	moved uint64
	// walks counts the loops over all addresses.
	walks uint64
}

// SetChange is a change of one set. Without Whole and Unknown, it is ignored while the set is not known.
type SetChange struct {
	Name string
	// Whole: Added replaces the members, and the set is known. Unknown: the set is forgotten.
	Whole, Unknown bool
	// Added and Removed may be nil. Removed applies first.
	Added, Removed iter.Seq[Member]
}

// move is the change of an address from one class to another.
type move struct {
	addr     netip.Addr
	from, to class
}

// Apply makes changes in their order. The compiler sees all of them or none. If they replace or forget a set that is known,
// Apply walks all addresses once.
func (s *SetStore) Apply(changes ...SetChange) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ids == nil {
		s.ids, s.classes = make(map[string]uint32), make(map[[16]byte]class)
	}
	ended := make(map[uint32]bool)
	for _, c := range changes {
		if id, known := s.ids[c.Name]; known && (c.Whole || c.Unknown) {
			ended[id] = true
			delete(s.ids, c.Name)
		}
		if c.Whole && !c.Unknown {
			s.lastID++
			s.ids[c.Name] = s.lastID
		}
		if id, known := s.ids[c.Name]; known {
			s.edit(id, c.Removed, false)
			s.edit(id, c.Added, true)
		}
	}
	if len(ended) == 0 {
		return
	}
	rest := memoize(func(c class) class {
		return newClass(slices.DeleteFunc(c.memberships(), func(m membership) bool { return ended[m.set] }))
	})
	for addr, c := range s.addresses() {
		s.move(addr, c, rest(c))
	}
}

// edit adds members to a set, or removes them.
func (s *SetStore) edit(set uint32, members iter.Seq[Member], add bool) {
	if members == nil {
		return
	}
	type step struct {
		from class
		port uint16
	}
	next := memoize(func(at step) class {
		m := membership{set, at.port}
		list := slices.DeleteFunc(at.from.memberships(), func(other membership) bool { return other == m })
		if add {
			list = append(list, m)
		}
		return newClass(list)
	})
	for m := range members {
		if addr := m.Addr.Unmap().WithZone(""); addr.IsValid() {
			from := s.classOf(addr)
			s.move(addr, from, next(step{from, m.Port}))
		}
	}
}

func (s *SetStore) move(addr netip.Addr, from, to class) {
	switch to {
	case from:
		return
	case class{}:
		delete(s.classes, addr.As16())
	default:
		s.classes[addr.As16()] = to
	}
	if len(s.moves) == 2*maxMoves {
		s.moves = slices.Delete(s.moves, 0, maxMoves)
	}
	s.moves, s.moved = append(s.moves, move{addr, from, to}), s.moved+1
}

// Known reports whether the store has a set.
func (s *SetStore) Known(name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ids[name] != 0
}

// Names returns those of the sets that are known, sorted.
func (s *SetStore) Names() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.ids))
}

// All yields the members of all sets with the names of these, in any order. The loop must not call the store.
func (s *SetStore) All() iter.Seq2[string, Member] {
	return func(yield func(string, Member) bool) {
		s.mu.Lock()
		defer s.mu.Unlock()
		names, memberships := make(map[uint32]string, len(s.ids)), memoize(class.memberships)
		for name, id := range s.ids {
			names[id] = name
		}
		for addr, c := range s.addresses() {
			for _, m := range memberships(c) {
				if !yield(names[m.set], Member{addr, m.port}) {
					return
				}
			}
		}
	}
}

// Hold makes all other exported methods wait until release is called. See Compiler.Compile.
func (s *SetStore) Hold() (release func()) {
	s.mu.Lock()
	return s.mu.Unlock
}

func (s *SetStore) classOf(addr netip.Addr) class { return s.classes[addr.As16()] }

func (s *SetStore) addresses() iter.Seq2[netip.Addr, class] {
	return func(yield func(netip.Addr, class) bool) {
		s.walks++
		for key, c := range s.classes {
			if !yield(netip.AddrFrom16(key).Unmap(), c) {
				return
			}
		}
	}
}

// movesSince returns the moves after the first n. ok is false if the store no longer has all of them.
func (s *SetStore) movesSince(n uint64) (moves []move, ok bool) {
	if s.moved-n > uint64(len(s.moves)) {
		return nil, false
	}
	return s.moves[len(s.moves)-int(s.moved-n):], true
}

// membership says that a set contains an address; port is as in Member.
type membership struct {
	set  uint32
	port uint16
}

func (m membership) packed() uint64 { return uint64(m.set)<<16 | uint64(m.port) }

// class stands for all memberships of an address; the zero value for none. Equal ones have the same class.
type class struct{ encoded unique.Handle[string] }

func newClass(list []membership) class {
	if len(list) == 0 {
		return class{}
	}
	slices.SortFunc(list, func(a, b membership) int { return cmp.Compare(a.packed(), b.packed()) })
	var b []byte
	for _, m := range list {
		b = binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint32(b, m.set), m.port)
	}
	return class{unique.Make(string(b))}
}

func (c class) memberships() (list []membership) {
	if c == (class{}) {
		return nil
	}
	for b := range slices.Chunk([]byte(c.encoded.Value()), 6) {
		list = append(list, membership{binary.BigEndian.Uint32(b), binary.BigEndian.Uint16(b[4:])})
	}
	return list
}

// memoize returns a function that calls f once for each argument.
func memoize[K comparable, V any](f func(K) V) func(K) V {
	results := make(map[K]V)
	return func(k K) V {
		v, ok := results[k]
		if !ok {
			v = f(k)
			results[k] = v
		}
		return v
	}
}
