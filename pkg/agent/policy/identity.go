package policy

import (
	"cmp"
	"encoding/binary"
	"maps"
	"net/netip"
	"slices"
)

// member says that a peer contains an address. If the peer has a named port, port is its number there.
type member struct {
	peer uint32
	port uint16
}

func (m member) compare(other member) int {
	return cmp.Or(cmp.Compare(m.peer, other.peer), cmp.Compare(m.port, other.port))
}

// holder is an identity that a peer contains. If the peer has a named port, port is its number there.
type holder struct {
	identity uint32
	port     uint16
}

// trie has the prefixes at which the set of peers that contain an address changes.
type trie map[netip.Prefix]*change

// change is the difference to the next shorter prefix.
type change struct {
	enter []member
	// leave are the ipBlocks that except the prefix.
	leave []uint32
}

func (t trie) at(p netip.Prefix) *change {
	c := t[p]
	if c == nil {
		c = new(change)
		t[p] = c
	}
	return c
}

// place adds the prefixes of a peer. sets has the members of each set, and local the addresses of local pods.
func (t trie) place(p *peer, sets map[string][]Member, local map[netip.Addr]bool, sources map[netip.Addr][]netip.Addr) {
	index := uint32(p.index)
	enter := func(prefix netip.Prefix, port uint16) {
		c := t.at(prefix)
		c.enter = append(c.enter, member{index, port})
	}
	leave := func(prefix netip.Prefix) {
		c := t.at(prefix)
		c.leave = append(c.leave, index)
	}
	switch {
	case p.set != nil:
		for _, m := range sets[p.set.Name] {
			if !p.cidr.IsValid() || p.contains(m.Addr) {
				enter(hostPrefix(m.Addr), m.Port)
			}
		}
	case p.isRemote():
		enter(netip.PrefixFrom(netip.IPv4Unspecified(), 0), 0)
		enter(netip.PrefixFrom(netip.IPv6Unspecified(), 0), 0)
		for addr := range local {
			leave(hostPrefix(addr))
		}
	default:
		enter(p.cidr, 0)
		for _, e := range p.except {
			leave(e)
		}
		for source, node := range sources {
			if slices.ContainsFunc(node, func(a netip.Addr) bool { return a.Is4() == source.Is4() && p.contains(a) }) {
				enter(hostPrefix(source), 0)
			}
		}
	}
}

func hostPrefix(addr netip.Addr) netip.Prefix { return netip.PrefixFrom(addr, addr.BitLen()) }

// members returns the prefixes, and the peers that contain each. Both are sorted.
func (t trie) members() ([]netip.Prefix, map[netip.Prefix][]member) {
	// If IPv4 addresses are mapped to IPv6, ::/0 contains them; the ipBlock does not.
	mapped := netip.AddrFrom16([16]byte{10: 0xff, 11: 0xff})
	for p := range t {
		if p.Contains(mapped) {
			t.at(netip.PrefixFrom(netip.IPv4Unspecified(), 0))
			break
		}
	}
	prefixes := slices.SortedFunc(maps.Keys(t), func(a, b netip.Prefix) int {
		return cmp.Or(cmp.Compare(a.Bits(), b.Bits()), a.Addr().Compare(b.Addr()))
	})
	sets := make(map[netip.Prefix][]member, len(t))
	var lengths []int // of prefixes so far, ascending
	for _, p := range prefixes {
		set := slices.Clone(t[p].enter)
		for _, m := range parentSet(sets, lengths, p) {
			if !slices.Contains(t[p].leave, m.peer) {
				set = append(set, m)
			}
		}
		slices.SortFunc(set, member.compare)
		sets[p] = slices.Compact(set)
		if len(lengths) == 0 || lengths[len(lengths)-1] != p.Bits() {
			lengths = append(lengths, p.Bits())
		}
	}
	return prefixes, sets
}

// parentSet returns the set of the longest prefix that contains p. sets has no prefixes longer than p, and lengths those of all.
func parentSet(sets map[netip.Prefix][]member, lengths []int, p netip.Prefix) []member {
	for _, bits := range slices.Backward(lengths) {
		parent, _ := p.Addr().Prefix(bits)
		if set, ok := sets[parent]; ok {
			return set
		}
	}
	return nil
}

// identities gives each set of peers a number.
type identities struct {
	peers   []*peer
	numbers *numbers
	known   map[string]uint32
	// holders are the identities that each peer contains.
	holders [][]holder
}

func newIdentities(peers []*peer, numbers *numbers) *identities {
	return &identities{peers: peers, numbers: numbers, known: make(map[string]uint32), holders: make([][]holder, len(peers))}
}

// of returns the identity of a sorted set; 0 if the set is empty.
func (ids *identities) of(set []member) uint32 {
	if len(set) == 0 {
		return 0
	}
	var key []byte
	for _, m := range set {
		key = binary.BigEndian.AppendUint32(key, m.peer)
		key = binary.BigEndian.AppendUint16(key, m.port)
	}
	number, ok := ids.known[string(key)]
	if !ok {
		number = ids.numbers.of(digestOfSet(ids.numbers.network, set, ids.peers))
		ids.known[string(key)] = number
		for _, m := range set {
			ids.holders[m.peer] = append(ids.holders[m.peer], holder{number, m.port})
		}
	}
	return number
}

// ofPrefixes returns Output.Identities.
func (ids *identities) ofPrefixes(prefixes []netip.Prefix, members map[netip.Prefix][]member) map[netip.Prefix]uint32 {
	out := make(map[netip.Prefix]uint32, len(members))
	for _, p := range prefixes {
		out[p] = ids.of(members[p])
	}
	return out
}

// ofUnselected returns Output.Unselected. local are the addresses of local pods.
func (ids *identities) ofUnselected(members map[netip.Prefix][]member, local map[netip.Addr]bool) map[netip.Addr]uint32 {
	out := make(map[netip.Addr]uint32)
	remote := slices.IndexFunc(ids.peers, (*peer).isRemote)
	for _, addr := range slices.SortedFunc(maps.Keys(local), netip.Addr.Compare) {
		set, ok := members[hostPrefix(addr)]
		if !ok {
			continue
		}
		set = slices.DeleteFunc(slices.Clone(set), func(m member) bool { return ids.peers[m.peer].set != nil })
		if remote >= 0 {
			set = append(set, member{peer: uint32(remote)})
			slices.SortFunc(set, member.compare)
		}
		out[addr] = ids.of(set)
	}
	return out
}
