package guard

import (
	"bytes"
	"cmp"
	"iter"
	"net/netip"
	"slices"

	"github.com/cilium/ebpf"
)

// Hosts has the identities of single addresses of a network. They may be all pods of a cluster, so SetPolicies makes no copy of them.
type Hosts interface {
	// Len returns how many addresses All yields.
	Len() int
	All() iter.Seq[netip.Addr]
	// Identity returns that of an address; 0 if All does not yield it.
	Identity(netip.Addr) uint32
	// Numbers yields all results of Identity.
	Numbers() iter.Seq[uint32]
	// Changed yields the addresses that had another identity in earlier Hosts, which may be nil. ok is false if it cannot tell. Of
	// the earlier ones, SetPolicies calls only Len.
	Changed(since Hosts) (changed iter.Seq[netip.Addr], ok bool)
}

// tables are the contents of the maps rules and identities.
type tables struct {
	rules map[bpfRuleKey]uint32
	// identities go before hosts. They are nil if they are not known.
	identities map[bpfPrefixKey]bpfIdentity
	hosts      map[uint32]Hosts
}

// identity returns the entry of a key.
func (t tables) identity(k bpfPrefixKey) (_ bpfIdentity, ok bool) {
	identity, ok := t.identities[k]
	if hosts := t.hosts[k.Scope]; !ok && hosts != nil && k.Prefixlen == scopeBits+128 {
		identity.Number = hosts.Identity(k.Address.addr())
		ok = identity.Number != 0
	}
	return identity, ok
}

// size returns the number of identities. An address that hosts also have counts twice.
func (t tables) size() int {
	n := len(t.identities)
	for _, hosts := range t.hosts {
		n += hosts.Len()
	}
	return n
}

// longestMatch returns a function that finds the entry of a prefix, or of the longest one that contains it.
func (t tables) longestMatch() func(bpfPrefixKey) bpfIdentity {
	var used [scopeBits + 128 + 1]bool // lengths
	used[scopeBits+128] = true
	for k := range t.identities {
		used[k.Prefixlen] = true
	}
	return func(k bpfPrefixKey) bpfIdentity {
		for length, isUsed := range slices.Backward(used[:k.Prefixlen+1]) {
			if !isUsed {
				continue
			}
			if found, ok := t.identity(prefixKey(k.Scope, netip.PrefixFrom(netip.AddrFrom16(k.Address.Bytes), length-scopeBits))); ok {
				return found
			}
		}
		return bpfIdentity{}
	}
}

// identityChange is what happens to a prefix. before and after are the entries of its longest matches.
type identityChange struct {
	network       uint32
	before, after bpfIdentity
	// deleted: the prefix has no entry of its own afterwards.
	deleted bool
}

// identityChanges has the prefixes of each change. There may be few changes of very many prefixes.
type identityChanges map[identityChange][]bpfPrefixKey

// identityDifference is a difference for the map identities.
type identityDifference struct {
	m       *ebpf.Map
	changes identityChanges
	room    int
}

// compareIdentities returns what has to change in a map. It reads all of the map only if from does not tell. The changes have the
// identities from before only on request, since that doubles the time.
func compareIdentities(m *ebpf.Map, from, to tables, withBefore bool) (d identityDifference, err error) {
	d = identityDifference{m: m, changes: make(identityChanges), room: int(m.MaxEntries()) - to.size()}
	after := to.longestMatch()
	add := func(k bpfPrefixKey) {
		_, stays := to.identity(k)
		change := identityChange{network: k.Scope, after: after(k), deleted: !stays}
		if withBefore && err == nil {
			change.before, _, err = lookup[bpfIdentity](m, k)
		}
		if d.changes[change] = append(d.changes[change], k); !stays {
			d.room--
		}
	}
	if to.changedSince(from, add) {
		return d, err
	}
	readErr := to.differFrom(m, add)
	return d, cmp.Or(err, readErr)
}

// changedSince calls f for the keys of identities that differ from earlier tables. If it cannot tell, it calls f for none, and returns false.
func (t tables) changedSince(from tables, f func(bpfPrefixKey)) bool {
	if from.identities == nil {
		return false
	}
	for network, old := range from.hosts {
		if t.hosts[network] == nil && old.Len() > 0 {
			return false
		}
	}
	changed := make(map[uint32]iter.Seq[netip.Addr])
	for network, hosts := range t.hosts {
		old := from.hosts[network]
		addrs, ok := hosts.Changed(old)
		switch {
		case ok:
			changed[network] = addrs
		case old == nil || old.Len() == 0:
			changed[network] = hosts.All()
		default:
			return false
		}
	}
	for k, identity := range t.identities {
		if old, ok := from.identities[k]; !ok || old != identity {
			f(k)
		}
	}
	for k := range from.identities {
		if _, ok := t.identities[k]; !ok {
			f(k)
		}
	}
	for network, addrs := range changed {
		for addr := range addrs {
			k := prefixKey(network, hostPrefix(addr))
			_, had := from.identities[k]
			if _, has := t.identities[k]; !had && !has {
				f(k)
			}
		}
	}
	return true
}

// differFrom calls f for the keys of identities that a map lacks, has too many, or has with other values.
func (t tables) differFrom(m *ebpf.Map, f func(bpfPrefixKey)) error {
	present := make([]bpfPrefixKey, 0, t.size())
	err := scan(m, func(keys, values []byte) error {
		for ; len(keys) > 0; keys, values = keys[m.KeySize():], values[m.ValueSize():] {
			k := decode[bpfPrefixKey](keys)
			want, ok := t.identity(k)
			if ok {
				present = append(present, k)
			}
			if !ok || want != decode[bpfIdentity](values) {
				f(k)
			}
		}
		return nil
	})
	if err != nil || len(present) == t.size() {
		return err
	}
	slices.SortFunc(present, bpfPrefixKey.compare)
	check := func(k bpfPrefixKey) {
		if _, ok := slices.BinarySearchFunc(present, k, bpfPrefixKey.compare); !ok {
			f(k)
		}
	}
	for k := range t.identities {
		check(k)
	}
	for network, hosts := range t.hosts {
		for addr := range hosts.All() {
			k := prefixKey(network, hostPrefix(addr))
			if _, done := t.identities[k]; !done {
				check(k)
			}
		}
	}
	return nil
}

func (k bpfPrefixKey) compare(other bpfPrefixKey) int {
	return cmp.Or(cmp.Compare(k.Scope, other.Scope), cmp.Compare(k.Prefixlen, other.Prefixlen), bytes.Compare(k.Address.Bytes[:], other.Address.Bytes[:]))
}

func (d identityDifference) differs() bool { return len(d.changes) > 0 }

// write gives the prefixes of a change an identity.
func (d identityDifference) write(w *writer, change identityChange, identity bpfIdentity) {
	for keys := range slices.Chunk(d.changes[change], 1024) {
		if w.err != nil {
			return
		}
		if _, err := d.m.BatchUpdate(keys, slices.Repeat([]bpfIdentity{identity}, len(keys)), nil); err == nil {
			continue
		}
		for i := range keys { // put waits for memory, and explains errors
			w.put(d.m, &keys[i], &identity)
		}
	}
}

func (d identityDifference) writeNew(w *writer) {
	for change := range d.changes {
		if !change.deleted {
			d.write(w, change, change.after)
		}
	}
}

func (d identityDifference) deleteOld(w *writer) {
	for change, keys := range d.changes {
		for i := 0; change.deleted && i < len(keys); i++ {
			w.delete(d.m, &keys[i])
		}
	}
}
