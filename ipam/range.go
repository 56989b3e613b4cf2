package ipam

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"math"
	"net/netip"
	"sort"
	"strings"
)

// minPrefixLen of a subnet. A shorter prefix is a typing error.
const minPrefixLen = 4

type rangeJSON struct {
	Subnet     string   `json:"subnet"`
	RangeStart string   `json:"rangeStart"`
	RangeEnd   string   `json:"rangeEnd"`
	Gateway    string   `json:"gateway"`
	Exclude    []string `json:"exclude"`
}

// loadedSet is a range set with the path of each range, for errors.
type loadedSet struct {
	ranges RangeSet
	paths  []string
}

// RangeText is a range as users write it. Only Subnet is required.
type RangeText struct {
	Subnet, Start, End, Gateway string
	Exclude                     []string
}

// LoadRangeSet parses the ranges of one family of a cluster pool, which must not overlap. A range without a gateway has
// none. Errors are *FieldError; path is that of the list.
func LoadRangeSet(path string, ranges []RangeText) (RangeSet, error) {
	s, err := loadSet(path, len(ranges), func(i int, path string) (Range, error) { return ranges[i].load(path, "start", "end") })
	if err == nil {
		_, err = checkOverlaps([]loadedSet{s})
	}
	return s.ranges, err
}

// loadRangeSets parses range sets in the form of host-local.
func loadRangeSets(path string, list [][]json.RawMessage) (sets []loadedSet, err error) {
	for i, ranges := range list {
		s, err := loadSet(fmt.Sprintf("%s[%d]", path, i), len(ranges), func(i int, path string) (Range, error) {
			var j rangeJSON
			// nerdctl also writes the value of --ip-range into the range.
			if err := DecodeStrict(ranges[i], path, &j, "ipRange"); err != nil {
				return Range{}, err
			}
			return loadRange(j, path)
		})
		if err != nil {
			return nil, err
		}
		sets = append(sets, s)
	}
	return sets, nil
}

// loadSet calls load for each of the n ranges of a set.
func loadSet(path string, n int, load func(i int, path string) (Range, error)) (s loadedSet, err error) {
	if n == 0 {
		return s, FieldErrorf(path, "a range set needs at least one range")
	}
	for i := range n {
		path := fmt.Sprintf("%s[%d]", path, i)
		r, err := load(i, path)
		if err != nil {
			return s, err
		}
		if len(s.ranges) > 0 && s.ranges.Is4() != r.First.Is4() {
			return s, FieldErrorf(path+".subnet", "%s is of another address family than the other ranges of its set; move it to a set of its own", r.Subnet)
		}
		s.ranges, s.paths = append(s.ranges, r), append(s.paths, path)
	}
	return s, nil
}

// checkOverlaps returns the range sets if no two ranges overlap.
func checkOverlaps(sets []loadedSet) (out []RangeSet, err error) {
	var ranges []Interval
	var paths []string
	for _, s := range sets {
		for i, path := range s.paths {
			x := s.ranges[i].Interval
			for k, other := range ranges {
				if x.overlaps(other) {
					return nil, FieldErrorf(path, "%s overlaps %s: %s", x, paths[k], other)
				}
			}
			ranges, paths = append(ranges, x), append(paths, path)
		}
		out = append(out, s.ranges)
	}
	return out, nil
}

// loadRange parses a range in the form of host-local. As there, the gateway is by default the first address of a subnet
// that has more than two.
func loadRange(j rangeJSON, path string) (Range, error) {
	if p, err := netip.ParsePrefix(j.Subnet); err == nil && j.Gateway == "" && p.Addr().BitLen()-p.Bits() > 1 {
		j.Gateway = hostsOf(p).First.String()
	}
	return RangeText{j.Subnet, j.RangeStart, j.RangeEnd, j.Gateway, j.Exclude}.load(path, "rangeStart", "rangeEnd")
}

// load checks a range, which has all hosts of the subnet by default. The keys of Start and End are for errors.
func (j RangeText) load(path, startKey, endKey string) (Range, error) {
	if j.Subnet == "" {
		return Range{}, FieldErrorf(path+".subnet", "is missing")
	}
	subnet, err := netip.ParsePrefix(j.Subnet)
	if err != nil {
		return Range{}, FieldErrorf(path+".subnet", "%q is not a subnet such as 192.0.2.0/24", j.Subnet)
	}
	if subnet.Addr().Is4In6() {
		return Range{}, FieldErrorf(path+".subnet", "%s is an IPv4 subnet in IPv6 form; write it as IPv4", subnet)
	}
	if subnet.Masked() != subnet {
		return Range{}, FieldErrorf(path+".subnet", "%s has host bits set; the subnet is %s", subnet, subnet.Masked())
	}
	if a := subnet.Addr(); a.IsMulticast() || a.IsLoopback() || subnet.Bits() < minPrefixLen {
		return Range{}, FieldErrorf(path+".subnet", "%s is not a unicast subnet", subnet)
	}
	hosts := hostsOf(subnet)
	r := Range{Subnet: subnet, Interval: hosts}
	if r.First, err = bound(path+"."+startKey, j.Start, r.First, subnet, hosts); err != nil {
		return Range{}, err
	}
	if r.Last, err = bound(path+"."+endKey, j.End, r.Last, subnet, hosts); err != nil {
		return Range{}, err
	}
	if r.Last.Less(r.First) {
		return Range{}, FieldErrorf(path+"."+endKey, "%s comes before %s %s", r.Last, startKey, r.First)
	}
	if j.Gateway != "" {
		if r.Gateway, err = loadAddr(path+".gateway", j.Gateway); err != nil {
			return Range{}, err
		}
		// The gateway may be outside of the subnet: an IPv6 router announces its link-local address (RFC 4861),
		// and hosting providers have one gateway for many small subnets.
		switch g := r.Gateway; {
		case g.Is4() != subnet.Addr().Is4():
			return Range{}, FieldErrorf(path+".gateway", "%s is of another address family than subnet %s", g, subnet)
		case !g.IsGlobalUnicast() && !g.IsLinkLocalUnicast():
			return Range{}, FieldErrorf(path+".gateway", "%s cannot be the address of a router", g)
		}
	}
	if r.Exclude, err = exclusions(j.Exclude, path+".exclude", r); err != nil {
		return Range{}, err
	}
	if RangeSet([]Range{r}).Size() == 0 {
		return Range{}, FieldErrorf(path, "no address of %s is left after gateway and exclusions", r.Interval)
	}
	return r, nil
}

// hostsOf returns the addresses of a subnet that an interface can have: all but IPv4's network and
// broadcast address and IPv6's subnet-router anycast address (RFC 4291, 2.6.1). Single addresses and
// the point-to-point lengths /31 (RFC 3021) and /127 (RFC 6164) have none of these.
func hostsOf(subnet netip.Prefix) Interval {
	h := Interval{First: subnet.Addr(), Last: lastOf(subnet)}
	if subnet.Addr().BitLen()-subnet.Bits() <= 1 {
		return h
	}
	h.First = h.First.Next()
	if subnet.Addr().Is4() {
		h.Last = h.Last.Prev()
	}
	return h
}

func lastOf(p netip.Prefix) netip.Addr {
	b := p.Addr().AsSlice()
	for i := p.Bits(); i < len(b)*8; i++ {
		b[i/8] |= 0x80 >> (i % 8)
	}
	a, _ := netip.AddrFromSlice(b)
	return a
}

// bound parses one end of a range. The network, broadcast and anycast addresses are replaced by the nearest
// usable address.
func bound(path, s string, def netip.Addr, subnet netip.Prefix, hosts Interval) (netip.Addr, error) {
	if s == "" {
		return def, nil
	}
	a, err := loadAddr(path, s)
	switch {
	case err != nil:
		return a, err
	case !subnet.Contains(a):
		return a, FieldErrorf(path, "%s is outside %s", a, subnet)
	case a.Less(hosts.First):
		return hosts.First, nil
	case hosts.Last.Less(a):
		// nerdctl --ip-range passes the last address of the subnet.
		return hosts.Last, nil
	}
	return a, nil
}

// exclusions parses addresses, prefixes and first-last pairs, clips them to the subnet's hosts, adds
// the gateway, and merges adjacent ones.
func exclusions(list []string, path string, r Range) ([]Interval, error) {
	var out []Interval
	hosts := hostsOf(r.Subnet)
	add := func(x Interval) {
		if x.overlaps(hosts) {
			out = append(out, x.clip(hosts))
		}
	}
	for i, s := range list {
		x, err := LoadInterval(fmt.Sprintf("%s[%d]", path, i), s)
		if err != nil {
			return nil, err
		}
		if !r.Subnet.Contains(x.First) && !r.Subnet.Contains(x.Last) {
			return nil, FieldErrorf(fmt.Sprintf("%s[%d]", path, i), "%s is outside %s", s, r.Subnet)
		}
		add(x)
	}
	if r.Subnet.Contains(r.Gateway) {
		add(Interval{r.Gateway, r.Gateway})
	}
	sort.Sort(byFirst(out))
	merged := out[:0]
	for _, x := range out {
		if n := len(merged); n > 0 && (!merged[n-1].Last.Next().IsValid() || x.First.Compare(merged[n-1].Last.Next()) <= 0) {
			if merged[n-1].Last.Less(x.Last) {
				merged[n-1].Last = x.Last
			}
			continue
		}
		merged = append(merged, x)
	}
	return merged, nil
}

// byFirst implements sort.Interface. slices.SortFunc would add 20 kB to each plugin, because it is compiled for
// this type.
type byFirst []Interval

func (s byFirst) Len() int           { return len(s) }
func (s byFirst) Less(i, j int) bool { return s[i].First.Less(s[j].First) }
func (s byFirst) Swap(i, j int)      { s[i], s[j] = s[j], s[i] }

// clip returns the intersection of two intervals that overlap.
func (i Interval) clip(o Interval) Interval {
	if i.First.Less(o.First) {
		i.First = o.First
	}
	if o.Last.Less(i.Last) {
		i.Last = o.Last
	}
	return i
}

// LoadInterval parses an address, a prefix, or first-last. Errors are *FieldError with this path.
func LoadInterval(path, s string) (Interval, error) {
	if p, err := netip.ParsePrefix(s); err == nil {
		return IntervalOf(p.Masked()), nil
	}
	first, last, pair := strings.Cut(s, "-")
	if !pair {
		last = first
	}
	a, errA := netip.ParseAddr(strings.TrimSpace(first))
	b, errB := netip.ParseAddr(strings.TrimSpace(last))
	if errA != nil || errB != nil || a.Is4() != b.Is4() {
		return Interval{}, FieldErrorf(path, "%q is not an address, a prefix or first-last", s)
	}
	if b.Less(a) {
		return Interval{}, FieldErrorf(path, "%q ends before it begins", s)
	}
	return Interval{a.Unmap(), b.Unmap()}, nil
}

// WithBlocks returns the ranges with blocks of a prefix length. Each block is a subnet of its own, and its second
// address is the gateway. The first address (network, or subnet-router anycast), the gateway and, for IPv4, the
// last address (broadcast) are not allocated.
func (s RangeSet) WithBlocks(size int) RangeSet {
	out := append(RangeSet(nil), s...)
	for i := range out {
		out[i].BlockSize = size
	}
	return out
}

// Address returns a with the prefix length and the gateway of its subnet, or of its block in a routed
// pool.
func (r Range) Address(a netip.Addr) Address {
	if r.BlockSize == 0 {
		return Address{Prefix: netip.PrefixFrom(a, r.Subnet.Bits()), Gateway: r.Gateway}
	}
	p := netip.PrefixFrom(a, r.BlockSize)
	return Address{Prefix: p, Gateway: p.Masked().Addr().Next(), Subnet: r.Subnet}
}

// offset returns the position of an address in its block, and the number of addresses of the block; 0 if the
// range has no blocks, or blocks too small for a gateway.
func (r Range) offset(a netip.Addr) (n, size uint64) {
	host := a.BitLen() - r.BlockSize
	if r.BlockSize == 0 || host < 2 || host > 62 {
		return 0, 0
	}
	b := a.As16()
	size = 1 << host
	return binary.BigEndian.Uint64(b[8:]) & (size - 1), size
}

// isBlockAddress reports whether a is the network, gateway or broadcast address of its block.
func (r Range) isBlockAddress(a netip.Addr) bool {
	n, size := r.offset(a)
	return size > 0 && (n < 2 || a.Is4() && n == size-1)
}

// count counts the usable addresses of an interval, capped at math.MaxInt64.
func (r Range) count(x Interval) uint64 {
	if !x.overlaps(r.Interval) {
		return 0
	}
	x = x.clip(r.Interval)
	n := r.countHosts(x)
	for _, e := range r.Exclude {
		if n != math.MaxInt64 && e.overlaps(x) {
			n -= r.countHosts(e.clip(x))
		}
	}
	return n
}

// countHosts counts the addresses of an interval that are not block addresses.
func (r Range) countHosts(x Interval) uint64 {
	n := x.size()
	first, size := r.offset(x.First)
	if size == 0 || n == math.MaxInt64 {
		return n
	}
	offsets := []uint64{0, 1} // of the network address and the gateway
	if x.First.Is4() {
		offsets = append(offsets, size-1) // broadcast
	}
	// Number the addresses from the start of the first block: x covers first to last. Of 0 to last, last/size have the
	// offset k, and one more if k <= last%size. Those before first do not count.
	last := first + n - 1
	for _, k := range offsets {
		n -= last / size
		if k <= last%size {
			n--
		}
		if k < first {
			n++
		}
	}
	return n
}

// unusableReason returns why an address of the range's subnet cannot be allocated, see Pool.UnusableReason; "" if
// it can, or if it is not in the subnet.
func (r Range) unusableReason(a netip.Addr) string {
	_, ex := r.excluded(a)
	switch block := netip.PrefixFrom(a, r.BlockSize).Masked(); {
	case a == r.Gateway:
		return fmt.Sprintf("the gateway of %s", r.Subnet)
	case r.Subnet.Contains(a) && r.isBlockAddress(a):
		return blockAddressReason(a, block)
	case r.Subnet.Contains(a) && ex:
		return fmt.Sprintf("excluded from %s", r.Subnet)
	case r.Subnet.Contains(a) && !hostsOf(r.Subnet).Contains(a) && a.Is4():
		return fmt.Sprintf("the network or broadcast address of %s", r.Subnet)
	case r.Subnet.Contains(a) && !hostsOf(r.Subnet).Contains(a):
		return fmt.Sprintf("the subnet-router anycast address of %s", r.Subnet)
	}
	return ""
}

// blockAddressReason is the unusableReason of the network, gateway or broadcast address of a block.
func blockAddressReason(a netip.Addr, block netip.Prefix) string {
	gateway, what := block.Addr().Next(), "broadcast"
	switch {
	case a == gateway:
		return fmt.Sprintf("the gateway of block %s", block)
	case a == block.Addr() && a.Is4():
		what = "network"
	case a == block.Addr():
		what = "subnet-router anycast"
	}
	return fmt.Sprintf("the %s address of block %s, whose gateway is %s", what, block, gateway)
}
