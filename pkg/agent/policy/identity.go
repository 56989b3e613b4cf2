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

// place adds the prefixes of a peer. pods are the local ones, and local the addresses that only they have.
func (t trie) place(p *peer, pods *Resolver, local map[netip.Addr]bool, sources map[netip.Addr][]netip.Addr) {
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
		members, _ := pods.Members(p.set)
		for _, m := range members {
			if p.spans(hostPrefix(m.Addr)) {
				enter(hostPrefix(m.Addr), m.Port)
			}
		}
		if p.cidr.IsValid() { // no cell may lie on both sides of a border of the ipBlock
			t.at(p.cidr)
			for _, e := range p.except {
				t.at(e)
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

// placeRemote adds the memberships of the remote addresses that have prefixes of their own, and returns all addresses that the trie
// decides about. Local pods alone decide about theirs: a set may still have one from its former owner.
func (t trie) placeRemote(sets remoteSets, local map[netip.Addr]bool) map[netip.Addr]bool {
	own := maps.Clone(local)
	for p, c := range t {
		if p.IsSingleIP() && !local[p.Addr()] {
			own[p.Addr()], c.enter = true, append(c.enter, sets.members(cell{sets.store.classOf(p.Addr()), p})...)
		}
	}
	return own
}

// remoteSets has the peers of each set of a store, by its id.
type remoteSets struct {
	store *SetStore
	peers map[uint32][]*peer
}

func newRemoteSets(store *SetStore, peers []*peer) remoteSets {
	s := remoteSets{store, make(map[uint32][]*peer)}
	for _, p := range peers {
		if p.set != nil {
			id := store.ids[p.set.Name]
			s.peers[id] = append(s.peers[id], p)
		}
	}
	return s
}

// members returns the peers that contain a cell by their sets.
func (s remoteSets) members(c cell) (members []member) {
	for _, m := range c.class.memberships() {
		for _, p := range s.peers[m.set] {
			if p.spans(c.subnet) {
				members = append(members, member{uint32(p.index), m.port})
			}
		}
	}
	return members
}

// members returns the prefixes, and the peers that contain each. Both are sorted. subnets are the prefixes with more than one address.
func (t trie) members() (prefixes []netip.Prefix, sets map[netip.Prefix][]member, subnets prefixSet) {
	// If IPv4 addresses are mapped to IPv6, ::/0 contains them; the ipBlock does not.
	mapped := netip.AddrFrom16([16]byte{10: 0xff, 11: 0xff})
	for p := range t {
		if p.Contains(mapped) {
			t.at(netip.PrefixFrom(netip.IPv4Unspecified(), 0))
			break
		}
	}
	prefixes = slices.SortedFunc(maps.Keys(t), func(a, b netip.Prefix) int {
		return cmp.Or(cmp.Compare(a.Bits(), b.Bits()), a.Addr().Compare(b.Addr()))
	})
	sets, subnets = make(map[netip.Prefix][]member, len(t)), prefixSet{all: make(map[netip.Prefix]bool)}
	for _, p := range prefixes {
		set := slices.Clone(t[p].enter)
		for _, m := range sets[subnets.longest(p)] {
			if !slices.Contains(t[p].leave, m.peer) {
				set = append(set, m)
			}
		}
		slices.SortFunc(set, member.compare)
		if sets[p] = slices.Compact(set); !p.IsSingleIP() {
			subnets.add(p)
		}
	}
	return prefixes, sets, subnets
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

// ofCell returns the identity of a cell; 0 if no peer names one of its sets, so that its subnet decides.
func (ids *identities) ofCell(c cell, sets remoteSets, members map[netip.Prefix][]member) uint32 {
	set := sets.members(c)
	if len(set) == 0 {
		return 0
	}
	set = append(set, members[c.subnet]...)
	slices.SortFunc(set, member.compare)
	return ids.of(set)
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
