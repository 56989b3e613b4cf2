package datastore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"go4.org/netipx"
	"k8s.io/utils/ptr"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// Pool is a v1alpha1.IPPool.
type Pool struct {
	Meta
	Spec   v1alpha1.IPPoolSpec
	Status v1alpha1.IPPoolStatus
}

var pools = converter[Pool]{PoolKind,
	func(p Pool) Object {
		return Object{Kind: PoolKind, Meta: p.Meta, Spec: encode(p.Spec), Status: encode(p.Status)}
	},
	func(o Object) (Pool, error) {
		p := Pool{Meta: o.Meta}
		if err := decodeUserObject(o, &p.Spec, &p.Status); err != nil {
			return p, err
		}
		_, err := p.IPAM()
		_, requestErr := p.MayRequest(netip.Addr{}, nil)
		return p, cmp.Or(err, requestErr, checkSelector("spec.namespaceSelector", p.Spec.NamespaceSelector))
	},
}

// MayRequest reports whether spec.requestable lets the pods of a namespace with these labels request an address. Errors are
// *ipam.FieldError about any of its items.
func (p Pool) MayRequest(a netip.Addr, namespace map[string]string) (may bool, err error) {
	for i, r := range p.Spec.Requestable {
		path := fmt.Sprintf("spec.requestable[%d]", i)
		if err := checkSelector(path+".namespaceSelector", &r.NamespaceSelector); err != nil {
			return false, err
		}
		for j, text := range r.Addresses {
			interval, err := ipam.LoadInterval(fmt.Sprintf("%s.addresses[%d]", path, j), text)
			if err != nil {
				return false, err
			}
			may = may || interval.Contains(a) && Selects(&r.NamespaceSelector, namespace)
		}
	}
	return may, nil
}

// IsRouted reports whether each node holds whole blocks, to which the other nodes have routes.
func (p Pool) IsRouted() bool { return p.Spec.Mode == v1alpha1.PoolRouted }

// Default prefix lengths of blocks.
const (
	flatBlock, flatBlockIPv6     = 32, 128
	routedBlock, routedBlockIPv6 = 26, 122
)

// ranges returns those of both families, in the order of IPAM.
func (p Pool) ranges() []v1alpha1.Range {
	return slices.Concat(ptr.Deref(p.Spec.IPv4, v1alpha1.Addresses{}).Ranges, ptr.Deref(p.Spec.IPv6, v1alpha1.Addresses{}).Ranges)
}

// Subnets returns the subnets of the ranges, each once. Unlike IPAM, it also does so for an invalid pool.
func (p Pool) Subnets() (all []netip.Prefix) {
	for _, r := range p.ranges() {
		if subnet, err := netip.ParsePrefix(string(r.Subnet)); err == nil && !slices.Contains(all, subnet) {
			all = append(all, subnet)
		}
	}
	return all
}

// IPAM returns the pool with the ranges of all nodes; see OnNode. Errors are *ipam.FieldError with a path that begins with "spec".
func (p Pool) IPAM() (ipam.Pool, error) {
	s := p.Spec
	out := ipam.Pool{Name: p.Name, UID: p.UID, Tenant: string(s.Tenant), Routed: p.IsRouted(), BlockSize: flatBlock, BlockSizeIPv6: flatBlockIPv6}
	if out.Routed {
		out.BlockSize, out.BlockSizeIPv6 = routedBlock, routedBlockIPv6
	}
	out.NamespaceQuota = int(s.Quota.PerNamespace)
	out.BlockSize, out.BlockSizeIPv6 = cmp.Or(int(s.BlockSize.IPv4), out.BlockSize), cmp.Or(int(s.BlockSize.IPv6), out.BlockSizeIPv6)
	err := out.LoadReuse("spec.", s.Sticky, string(s.StickyFor), string(s.Cooldown), string(s.Quarantine))
	if err != nil {
		return out, err
	}
	for i, r := range s.Routes {
		route, err := ipam.LoadRoute(encode(r), fmt.Sprintf("spec.routes[%d]", i))
		if err != nil {
			return out, err
		}
		out.Routes = append(out.Routes, route)
	}
	for _, family := range []struct {
		key string
		*v1alpha1.Addresses
	}{{"ipv4", s.IPv4}, {"ipv6", s.IPv6}} {
		if family.Addresses == nil {
			continue
		}
		set, err := loadRangeSet(out, family.key, family.Ranges)
		if err != nil {
			return out, err
		}
		out.RangeSets = append(out.RangeSets, set)
	}
	if len(out.RangeSets) == 0 {
		return out, ipam.FieldErrorf("spec.ipv4", "is missing, and so is ipv6")
	}
	return out, nil
}

// loadRangeSet parses the ranges of one family, and checks that each has usable addresses in the blocks of the pool.
func loadRangeSet(p ipam.Pool, family string, ranges []v1alpha1.Range) (ipam.RangeSet, error) {
	path, texts := "spec."+family+".ranges", make([]ipam.RangeText, len(ranges))
	for i, r := range ranges {
		texts[i] = ipam.RangeText{Subnet: string(r.Subnet), Start: string(r.Start), End: string(r.End), Gateway: string(r.Gateway), Exclude: r.Exclude}
	}
	set, err := ipam.LoadRangeSet(path, texts)
	if err != nil {
		return nil, err
	}
	size := p.BlockOf(set[0].First).Bits()
	if p.Routed {
		set = set.WithBlocks(size)
	}
	for i, r := range set {
		switch path := fmt.Sprintf("%s[%d]", path, i); {
		case r.Subnet.Bits() > size:
			return nil, ipam.FieldErrorf(path+".subnet", "%s is smaller than a block of /%d; set blockSize.%s to %d or more", r.Subnet, size, family, r.Subnet.Bits())
		case set[i:i+1].Size() == 0:
			return nil, ipam.FieldErrorf(path, "has no usable address: exclusions and the network, gateway and broadcast addresses of the /%d blocks cover all of %s", size, r.Interval)
		}
		if err := checkSelector(fmt.Sprintf("%s[%d].nodeSelector", path, i), ranges[i].NodeSelector); err != nil {
			return nil, err
		}
	}
	return set, nil
}

// CheckQuota fails if the specification is invalid, or the quota smaller than a block of each family. IPAM accepts such a quota: nodes may
// hold blocks from before it was lowered.
func (p Pool) CheckQuota() error {
	loaded, err := p.IPAM()
	if err != nil {
		return err
	}
	smallest := uint64(0)
	for _, set := range loaded.RangeSets {
		smallest += Size(loaded.BlockOf(set[0].First))
	}
	if quota := p.Spec.Quota.Total; quota > 0 && uint64(quota) < smallest {
		return ipam.FieldErrorf("spec.quota.total", "%d is less than %d, the addresses of one block of each family; nodes hold whole blocks", quota, smallest)
	}
	return nil
}

// blocksOf returns the addresses of all blocks that overlap a range.
func blocksOf(r ipam.Range, size int) netipx.IPRange {
	first, last := netip.PrefixFrom(r.First, size).Masked(), netip.PrefixFrom(r.Last, size).Masked()
	return netipx.IPRangeFrom(first.Addr(), netipx.PrefixLastIP(last))
}

// sharesAddressSpace reports whether two pools must not overlap. Routed pools of all tenants share the routing table of a node.
func (p Pool) sharesAddressSpace(o Pool) bool {
	return p.Spec.Tenant == o.Spec.Tenant || p.IsRouted() && o.IsRouted()
}

// CheckPools returns the pools that are disabled, by name, with the reason. If two pools overlap that must
// not, the newer one is disabled. The addresses in the status of the older one count too, since containers may have them:
// those that were removed from it, and those of a pool among invalid of which pools has no version. If only the status of
// the newer pool has the addresses, the older one has grown over them, and is disabled instead.
func CheckPools(pools []Pool, invalid ...*InvalidObject) map[string]Problem {
	type addresses struct {
		pool                     Pool
		ranges, sorted, reported []netipx.IPRange
	}
	problems := make(map[string]Problem)
	var older []addresses
	all, undecoded := slices.Clone(pools), make(map[string]bool)
	for _, o := range invalid {
		if o.Kind == PoolKind && !slices.ContainsFunc(pools, func(p Pool) bool { return p.Name == o.Name }) {
			all, undecoded[o.Name] = append(all, o.AsPool()), true
		}
	}
	for _, p := range slices.SortedFunc(slices.Values(all), CompareAge) {
		if undecoded[p.Name] {
			older = append(older, addresses{pool: p, ranges: p.reportedAddresses(), sorted: p.reportedAddresses()})
			continue
		}
		loaded, err := p.IPAM()
		if err != nil {
			problems[p.Name] = Problem{v1alpha1.ReasonInvalid, err.Error()}
			continue
		}
		a := addresses{pool: p, reported: p.reportedAddresses()}
		for _, set := range loaded.RangeSets {
			for _, r := range set {
				a.ranges = append(a.ranges, blocksOf(r, loaded.BlockOf(r.First).Bits())) // nodes hold whole blocks
			}
		}
		a.sorted = slices.SortedFunc(slices.Values(a.ranges), func(x, y netipx.IPRange) int { return x.From().Compare(y.From()) })
		if p.Deleting {
			problems[p.Name] = Problem{v1alpha1.ReasonDeleting, "the pool is deleted as soon as no network and no container uses it"}
		}
		for _, o := range older {
			if problems[p.Name] != (Problem{}) {
				break
			}
			switch {
			case !p.sharesAddressSpace(o.pool):
			case overlap(a.reported, o.sorted) && !overlap(a.sorted, o.reported):
				problems[o.pool.Name] = cmp.Or(problems[o.pool.Name], Problem{v1alpha1.ReasonOverlap,
					fmt.Sprintf("%s overlaps pool %q, which had the addresses first", firstIn(o.ranges, a.reported), p.Name)})
			case overlap(a.sorted, o.sorted):
				problems[p.Name] = Problem{v1alpha1.ReasonOverlap, fmt.Sprintf("%s overlaps pool %q, which is older", firstIn(a.ranges, o.ranges), o.pool.Name)}
			case overlap(a.sorted, o.reported):
				problems[p.Name] = Problem{v1alpha1.ReasonOverlap, fmt.Sprintf("%s overlaps addresses that were removed from pool %q, "+
					"and that nodes still hold; restart the containers that its status names", firstIn(a.ranges, o.reported), o.pool.Name)}
			}
		}
		older = append(older, a)
	}
	return problems
}

// overlap reports whether two lists, each sorted by the first addresses, have an address in common. netipx.IPSet compares
// all pairs: 3 s for 200 pools with a range for each of 50 racks, which each agent would spend after each ADD.
func overlap(a, b []netipx.IPRange) bool {
	for len(a) > 0 && len(b) > 0 {
		switch {
		case a[0].To().Less(b[0].From()):
			a = a[1:]
		case b[0].To().Less(a[0].From()):
			b = b[1:]
		default:
			return true
		}
	}
	return false
}

// firstIn returns the first range of a that overlaps one of b. There must be one.
func firstIn(a, b []netipx.IPRange) netipx.IPRange {
	return a[slices.IndexFunc(a, func(r netipx.IPRange) bool { return slices.ContainsFunc(b, r.Overlaps) })]
}

// reportedAddresses returns the addresses that the pool had when the controller last found it valid, in order.
func (p Pool) reportedAddresses() (all []netipx.IPRange) {
	for _, text := range p.Status.Addresses {
		if r, err := netipx.ParseIPRange(text); err == nil {
			all = append(all, r)
		}
	}
	return all
}

// CheckBlocks returns the pools, by name, in whose ranges a node holds a block of another pool of the same address space, with the reason. This
// happens if an address outside the ranges of the other pool was requested, or if the range was taken from that pool.
func CheckBlocks(pools []Pool, blocks []Block) map[string]Problem {
	held, problems := make(map[string][]Block), make(map[string]Problem)
	for _, b := range blocks {
		if b.Node != "" {
			held[b.Pool] = append(held[b.Pool], b)
		}
	}
	for _, p := range pools {
		loaded, err := p.IPAM()
		if err != nil {
			continue
		}
		countIn := slices.Concat(loaded.RangeSets...).Counter()
		inRange := func(b Block) bool {
			larger := loaded.BlockOf(b.CIDR.Addr())
			if b.CIDR.Bits() < larger.Bits() {
				larger = b.CIDR
			}
			return countIn(larger) > 0
		}
		for _, o := range pools {
			if o.UID == p.UID || !p.sharesAddressSpace(o) {
				continue
			}
			if i := slices.IndexFunc(held[o.UID], inRange); i >= 0 {
				b := held[o.UID][i]
				problems[p.Name] = Problem{v1alpha1.ReasonOverlap, fmt.Sprintf("node %s holds %s of pool %q; exclude it, or wait until it is released", b.Node, b.CIDR, o.Name)}
				break
			}
		}
	}
	return problems
}

// Pool returns a pool by name.
func (c Client) Pool(ctx context.Context, name string) (Pool, error) { return pools.get(ctx, c, name) }

// Pools returns all pools.
func (c Client) Pools(ctx context.Context) ([]Pool, error) { return pools.list(ctx, c, Selector{}) }

// UpdatePoolStatus replaces the status of a pool.
func (c Client) UpdatePoolStatus(ctx context.Context, p Pool) (Pool, error) {
	return pools.write(ctx, p, c.Backend.UpdateStatus)
}

// addPool fails if a new or changed pool would overlap another one that shares its address space, or a block of one.
// Conflicts that exist already do not prevent a change.
func (v *clusterView) addPool(p Pool) error {
	if err := p.CheckQuota(); err != nil {
		return err
	}
	held, err := v.blocks()
	if err != nil {
		return err
	}
	before := slices.Clone(v.pools)
	for i := range before {
		before[i].Status.Addresses = nil // the status may be behind, and CheckBlocks is exact
	}
	p.Status.Addresses = nil
	after := append(slices.DeleteFunc(slices.Clone(before), func(o Pool) bool { return o.Name == p.Name }), p)
	for _, problems := range [][2]map[string]Problem{{CheckPools(before), CheckPools(after)}, {CheckBlocks(before, held), CheckBlocks(after, held)}} {
		for name, problem := range problems[1] {
			switch _, existed := problems[0][name]; {
			case existed:
			case name == p.Name:
				return ipam.FieldErrorf("spec", "%s", problem.Message)
			default:
				return ipam.FieldErrorf("spec", "pool %q would conflict: %s", name, problem.Message)
			}
		}
	}
	v.pools = after
	return nil
}

// cacheDelay is the time between the request to delete a pool and the search for its blocks: agents claim blocks of the
// pool until their caches have the change.
const cacheDelay = 2 * time.Second

// DeletePool sets Deleting, so that nodes release their blocks, and deletes the pool if no block is left. It returns
// the number of remaining blocks; if that is not 0, call it again later. It does not delete a pool that networks use.
func (c Client) DeletePool(ctx context.Context, name string) (left int, err error) {
	// Read the raw object: an invalid pool must be deletable.
	o, err := c.Backend.Get(ctx, PoolKind, name)
	if err != nil {
		return 0, fmt.Errorf("pool %q: %w", name, err)
	}
	all, err := c.networkUses(ctx)
	if err != nil {
		return 0, err
	}
	var users []string
	for _, n := range all {
		if n.Pool() == name {
			users = append(users, n.Name)
		}
	}
	if len(users) > 0 {
		return 0, fmt.Errorf("pool %q is used by the networks %q; delete them first", name, users)
	}
	if !o.Deleting {
		o.Deleting = true
		if _, err = c.Backend.Update(ctx, o); err != nil {
			return 0, fmt.Errorf("pool %q: %w", name, err)
		}
		if !sleep(ctx, cacheDelay) {
			return 0, context.Cause(ctx)
		}
		// The leader may have written its status, or deleted the pool.
		if left, err = c.DeletePool(ctx, name); errors.Is(err, ErrNotFound) {
			err = nil
		}
		return left, err
	}
	l, err := c.Backend.List(ctx, BlockKind, Selector{Pool: o.UID})
	if err != nil {
		return 0, fmt.Errorf("blocks of pool %q: %w", name, err)
	}
	for _, b := range l.Objects {
		// No node releases a block that is reserved for an owner.
		if b.Index().Node != "" || c.Backend.Delete(ctx, b) != nil {
			left++
		}
	}
	if left > 0 {
		return left, nil
	}
	if err := c.Backend.Delete(ctx, o); err != nil {
		return 0, fmt.Errorf("pool %q: %w", name, err)
	}
	return 0, nil
}
