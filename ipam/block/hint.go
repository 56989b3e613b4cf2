package block

import (
	"cmp"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"go4.org/netipx"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

const (
	// promiseTime is how long an Index counts a hint whose record has not appeared.
	promiseTime = 5 * time.Second
	// maxPromises is how many hints an Index remembers of one node.
	maxPromises = 1024
	// An Index stops counting the hints of a node when maxUnused of them have led to no record, until none has for unusedTime.
	// Else a node could keep the last addresses, and all of a quota, from the others by asking.
	maxUnused, unusedTime = 4, time.Minute
	// guesses is how many random blocks an Index tries before it walks the ranges.
	guesses = 32
	// maxFree is how many free blocks a survey has.
	maxFree = 4096
	// surveyTime is how long a survey is used, for each 1,000 blocks of its pool. So a full pool is not walked for each question.
	surveyTime = 3 * time.Millisecond
	// maxSurveys is how many surveys an Index keeps of a pool. Nodes with the same ranges share one.
	maxSurveys = 256
	// maxCandidates is the length of Shortage.Candidates.
	maxCandidates = 2
)

// Question asks for a block without a record.
type Question struct {
	// Pool is the name of the pool.
	Pool string `json:"pool"`
	// Ranges has the first address of each range that the node has of one range set.
	Ranges []netip.Addr `json:"ranges"`
	// Requested is the address that the node needs, if it may not take another. Then only the quota is in question.
	Requested netip.Addr `json:"requested,omitzero"`
	// Spare is 1 for the first spare of the node, 2 for the second, and so on; 0 if an ADD waits.
	Spare int `json:"spare,omitempty"`
}

// Hint answers a Question. It has addresses and no records: a node writes only what it has read from the datastore itself.
// The zero Hint means "not now": others are claiming what is left, or too little is left for a spare.
type Hint struct {
	// Free is an address of a block that has no record, and is within the quota.
	Free netip.Addr `json:"free,omitzero"`
	// Shortage is set if there is no such block.
	Shortage *Shortage `json:"shortage,omitempty"`
}

// Shortage describes a range set in which no block can be created.
type Shortage struct {
	// OverQuota: the quota is the reason.
	OverQuota bool `json:"overQuota,omitempty"`
	// Candidates has an address of some blocks that the node may get all the same: unused ones of other
	// nodes.
	Candidates []netip.Addr `json:"candidates,omitempty"`
	// Figures are for the user.
	Figures ClusterExhaustedError `json:"figures"`
}

// Index answers Questions from a copy of all records. It counts its own hints until their records appear, so that it gives a
// block or the rest of a quota to one node only. Other Indexes, and nodes without hints, may take the same.
//
// The zero value is ready, and safe for concurrent use.
type Index struct {
	mu sync.Mutex
	// pools are by name, as the names of records are: those of an earlier pool of the name are not free.
	pools map[string]*poolIndex
	// promises are sorted by their end, and promisesOf counts them.
	promises   []*promise
	promisesOf counter[datastore.NodeID]
	unused     map[datastore.NodeID]unusedHints
}

// unusedHints counts the promises of a node that have led to no record. The count is void from until on.
type unusedHints struct {
	count int
	until time.Time
}

// promise is a block that was given as a hint, or a pod that was told that its namespace has addresses left.
type promise struct {
	pool  string
	node  datastore.NodeID
	until time.Time
	block netip.Prefix
	// pod is an ipam.Applicant.Owner. reserves: the ledger of the node will not count its addresses.
	pod      string
	reserves bool
}

type poolIndex struct {
	// nodes has the node of each block, "" for a reserved one. idle has the records that are not InUse.
	nodes map[netip.Prefix]datastore.NodeID
	idle  map[netip.Prefix]*datastore.BlockSpec
	// blocksOf counts the blocks of each node, and lengths those of each family and length.
	blocksOf counter[datastore.NodeID]
	lengths  counter[length]
	// used counts the addresses of each namespace, and on each node those of them that are not reserved. reserved counts the others.
	used     counter[user]
	reserved counter[ipam.Applicant]

	promised        map[netip.Prefix]*promise
	promisedLengths counter[length]
	admitted        map[string]map[string]*promise // by namespace and pod
	surveys         map[string]*survey             // by range set
}

// length is the zero prefix with the family and the length of a block.
type length = netip.Prefix

func lengthOf(block netip.Prefix) length {
	if block.Addr().Is4() {
		return netip.PrefixFrom(netip.IPv4Unspecified(), block.Bits())
	}
	return netip.PrefixFrom(netip.IPv6Unspecified(), block.Bits())
}

// user is a namespace on a node, or on all nodes if node is "".
type user struct {
	namespace string
	node      datastore.NodeID
}

// counter has no keys whose number is 0.
type counter[K comparable] map[K]int

func (c counter[K]) add(key K, n int) {
	if c[key] += n; c[key] == 0 {
		delete(c, key)
	}
}

// addresses returns how many addresses the blocks of one family have, or of both if of is nil. It is capped at 1<<62.
func addresses(blocks counter[length], of ipam.RangeSet) (sum uint64) {
	for l, n := range blocks {
		if size := datastore.Size(l); of == nil || of.Is4() == l.Addr().Is4() {
			sum = min(sum+min(uint64(n), 1<<62/size)*size, 1<<62)
		}
	}
	return sum
}

func (x *Index) pool(name string) *poolIndex {
	if x.pools == nil {
		x.pools, x.promisesOf = make(map[string]*poolIndex), make(counter[datastore.NodeID])
		x.unused = make(map[datastore.NodeID]unusedHints)
	}
	if x.pools[name] == nil {
		x.pools[name] = &poolIndex{
			nodes: make(map[netip.Prefix]datastore.NodeID), idle: make(map[netip.Prefix]*datastore.BlockSpec),
			blocksOf: make(counter[datastore.NodeID]), lengths: make(counter[length]), used: make(counter[user]),
			reserved: make(counter[ipam.Applicant]),
			promised: make(map[netip.Prefix]*promise), promisedLengths: make(counter[length]),
			admitted: make(map[string]map[string]*promise), surveys: make(map[string]*survey),
		}
	}
	return x.pools[name]
}

// Update takes the change of one record. The zero Block stands for none.
func (x *Index) Update(old, updated datastore.Block) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if old.CIDR.IsValid() {
		in := x.pool(old.PoolName)
		in.count(old.BlockSpec, -1)
		delete(in.nodes, old.CIDR)
		delete(in.idle, old.CIDR)
	}
	if b := updated.BlockSpec; b.CIDR.IsValid() {
		in := x.pool(b.PoolName)
		in.count(b, 1)
		in.nodes[b.CIDR] = b.Node
		in.end(in.promised[b.CIDR])
		in.end(in.admitted[b.QuotaNamespace()][b.Owner])
		if !b.InUse {
			in.idle[b.CIDR] = new(b)
		}
	}
	x.forgetEmpty(old.PoolName)
}

func (in *poolIndex) count(b datastore.BlockSpec, n int) {
	in.lengths.add(lengthOf(b.CIDR), n)
	if b.Node != "" {
		in.blocksOf.add(b.Node, n)
	}
	namespace := b.QuotaNamespace()
	if namespace == "" {
		return
	}
	if in.used.add(user{namespace, ""}, n); b.Reservation.IsZero() {
		in.used.add(user{namespace, b.Node}, n)
	} else {
		in.reserved.add(ipam.Applicant{Owner: b.Owner, Interface: b.Reservation.Interface}, n)
	}
}

func (x *Index) forgetEmpty(pool string) {
	if in := x.pools[pool]; in != nil && len(in.nodes)+len(in.promised)+len(in.admitted) == 0 {
		delete(x.pools, pool)
	}
}

// promise remembers p, in place of a promise of its block or pod to another node. A node cannot prolong its own.
func (x *Index) promise(now time.Time, p promise) {
	unused := x.unused[p.node]
	if !now.Before(unused.until) {
		delete(x.unused, p.node)
	} else if unused.count >= maxUnused {
		return
	}
	in, namespace := x.pool(p.pool), ipam.NamespaceOf(p.pod)
	earlier := cmp.Or(in.promised[p.block], in.admitted[namespace][p.pod])
	if earlier != nil && earlier.node == p.node {
		earlier.reserves = p.reserves
		return
	}
	if x.promisesOf[p.node] >= maxPromises {
		return
	}
	p.until = now.Add(promiseTime)
	x.promises = append(x.promises, &p)
	x.promisesOf.add(p.node, 1)
	if p.block.IsValid() {
		in.end(earlier)
		in.promised[p.block] = &p
		in.promisedLengths.add(lengthOf(p.block), 1)
		return
	}
	if in.admitted[namespace] == nil {
		in.admitted[namespace] = make(map[string]*promise)
	}
	in.admitted[namespace][p.pod] = &p
}

// end ends a promise, and reports whether it has still counted. p may be nil.
func (in *poolIndex) end(p *promise) (counted bool) {
	if p == nil {
		return false
	}
	if in.promised[p.block] == p {
		counted = true
		delete(in.promised, p.block)
		in.promisedLengths.add(lengthOf(p.block), -1)
	}
	if namespace := ipam.NamespaceOf(p.pod); in.admitted[namespace][p.pod] == p {
		counted = true
		if delete(in.admitted[namespace], p.pod); len(in.admitted[namespace]) == 0 {
			delete(in.admitted, namespace)
		}
	}
	return counted
}

func (x *Index) expire(now time.Time) {
	for len(x.promises) > 0 && !now.Before(x.promises[0].until) {
		p := x.promises[0]
		x.promises[0], x.promises = nil, x.promises[1:]
		x.promisesOf.add(p.node, -1)
		if x.pool(p.pool).end(p) {
			x.unused[p.node] = unusedHints{x.unused[p.node].count + 1, p.until.Add(unusedTime)}
		}
		x.forgetEmpty(p.pool)
	}
}

// UsedElsewhere returns ipam.AllocateRequest.UsedElsewhere for a node, with the addresses of pods that are starting. If the quota
// has room for the applicant, it counts as starting on node from now on.
func (x *Index) UsedElsewhere(now time.Time, node datastore.NodeID, p ipam.Pool, a ipam.Applicant) int {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.expire(now)
	in, namespace := x.pool(p.Name), ipam.NamespaceOf(a.Owner)
	if in.reserved[a] > 0 {
		return ipam.AlreadyReserved
	}
	all, here := in.used[user{namespace, ""}], in.used[user{namespace, node}]
	for _, other := range in.admitted[namespace] {
		if other.pod == a.Owner {
			continue
		}
		if all += len(p.RangeSets); other.node == node && !other.reserves {
			here += len(p.RangeSets)
		}
	}
	if all+len(p.RangeSets) <= p.NamespaceQuota {
		isPod := strings.Count(a.Owner, "/") == 1 // other owners reserve in any pool
		x.promise(now, promise{pool: p.Name, node: node, pod: a.Owner, reserves: a.Interface != "" && (p.Sticky || !isPod)})
	}
	return all - here
}

// UsedElsewhere is Index.UsedElsewhere from the records of the applicant's namespace, without the pods that are starting.
func UsedElsewhere(records []datastore.Block, node datastore.NodeID, pool string, a ipam.Applicant) int {
	var x Index
	for _, r := range records {
		x.Update(datastore.Block{}, r)
	}
	return x.UsedElsewhere(time.Time{}, node, ipam.Pool{Name: pool}, a)
}

// Hint answers the question of a node. p has the ranges of all nodes. The error says that it lacks some of the question.
func (x *Index) Hint(now time.Time, node datastore.NodeID, p Pool, q Question) (Hint, error) {
	set, all, err := rangesOf(p, q)
	if err != nil {
		return Hint{}, err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.expire(now)
	in, size := x.pool(p.Name), datastore.Size(p.BlockOf(set[0].First))
	left := all.Size() - min(all.Size(), addresses(in.lengths, all)+addresses(in.promisedLengths, all))
	if p.Quota > 0 {
		quota := uint64(p.Quota) - min(uint64(p.Quota), addresses(in.lengths, nil))
		if quota < size && q.Spare == 0 {
			return in.survey(now, p, set).shortage(now, node, true), nil
		}
		if quota -= min(quota, addresses(in.promisedLengths, nil)); quota < size {
			return Hint{}, nil
		}
		left = min(left, quota/uint64(len(p.RangeSets)))
	}
	// The status of the pool, by which nodes want spares, is too old while many of them start containers.
	if q.Spare > 0 && !p.Routed && size == 1 && left/uint64(max(len(in.blocksOf), 1)) < uint64(q.Spare) {
		return Hint{}, nil
	}
	free := q.Requested
	if !free.IsValid() {
		free = in.pick(p, set)
	}
	if !free.IsValid() {
		s := in.survey(now, p, set)
		if len(s.free) == 0 {
			return s.shortage(now, node, false), nil
		}
		if free = in.pickFrom(p, set, s); !free.IsValid() {
			return Hint{}, nil
		}
	}
	x.promise(now, promise{pool: p.Name, node: node, block: p.BlockOf(free)})
	return Hint{Free: free}, nil
}

// rangesOf returns the ranges that a question names, and the range set that they belong to.
func rangesOf(p Pool, q Question) (set, all ipam.RangeSet, err error) {
	named := make(map[netip.Addr]bool)
	for _, a := range q.Ranges {
		named[a] = true
	}
	for _, all := range p.RangeSets {
		set := slices.DeleteFunc(slices.Clone(all), func(r ipam.Range) bool { return !named[r.First] })
		if len(set) > 0 && len(set) == len(named) && (!q.Requested.IsValid() || q.Requested.Is4() == set.Is4()) {
			return set, all, nil
		}
	}
	return nil, nil, ipam.FieldErrorf("ranges", "are not those of pool %q", p.Name)
}

func (in *poolIndex) isFree(block netip.Prefix) bool {
	_, taken := in.nodes[block]
	return !taken && in.promised[block] == nil
}

// pick returns an address of a random free block without a walk; zero if it finds none. It does not go on from a block that is
// taken to the next free one: after a long run of taken blocks, all Indexes would choose the same.
func (in *poolIndex) pick(p Pool, set ipam.RangeSet) netip.Addr {
	for range guesses {
		a, _, ok := set.Next(randomStart(set, rand.Uint64N), func(netip.Addr) (netip.Addr, bool) { return netip.Addr{}, false })
		if ok && in.isFree(p.BlockOf(a)) {
			return a
		}
	}
	if s := in.surveys[set.String()]; s != nil {
		return in.pickFrom(p, set, s)
	}
	return netip.Addr{}
}

// pickFrom returns a random address of a survey that is still free; zero if there is none.
func (in *poolIndex) pickFrom(p Pool, set ipam.RangeSet, s *survey) netip.Addr {
	for len(s.untried) > 0 {
		i, last := rand.N(len(s.untried)), len(s.untried)-1
		a := s.untried[i]
		s.untried[i], s.untried = s.untried[last], s.untried[:last]
		if _, usable := set.Find(a); usable && in.isFree(p.BlockOf(a)) {
			return a
		}
	}
	return netip.Addr{}
}

// survey is what a walk over a range set and all records of its pool has found.
type survey struct {
	made time.Time
	// free has an address of each block without a record, and untried those that pickFrom has not seen.
	free, untried []netip.Addr
	// unused are the blocks that their nodes may release, in the range set and elsewhere.
	unused, unusedElsewhere []*datastore.BlockSpec
	figures                 ClusterExhaustedError
}

// survey returns a recent survey of a range set.
func (in *poolIndex) survey(now time.Time, p Pool, set ipam.RangeSet) *survey {
	key := set.String()
	if s := in.surveys[key]; s != nil && now.Sub(s.made) < time.Duration(len(in.nodes)/1000)*surveyTime {
		return s
	}
	s := &survey{made: now, figures: *newClusterExhaustedError(p, set, maps.All(in.nodes))}
	for _, r := range set {
		for a, ok := r.NextUsable(r.First); ok && len(s.free) < maxFree; {
			block := p.BlockOf(a)
			if _, taken := in.nodes[block]; !taken {
				s.free = append(s.free, a)
			}
			if a = netipx.PrefixLastIP(block).Next(); !a.IsValid() {
				break
			}
			a, ok = r.NextUsable(a)
		}
	}
	s.untried = slices.Clone(s.free)
	countIn := set.Counter()
	for _, b := range in.idle {
		switch inSet := countIn(b.CIDR) > 0; {
		case !isUnused(*b):
		case inSet:
			s.unused = append(s.unused, b)
		default:
			s.unusedElsewhere = append(s.unusedElsewhere, b)
		}
	}
	if len(in.surveys) >= maxSurveys {
		clear(in.surveys)
	}
	in.surveys[key] = s
	return s
}

// shortage returns the hint for a node that cannot create a block. Of the unused blocks, it names one that nobody has asked for,
// and the one that was asked for last, if its node may still answer.
func (s *survey) shortage(now time.Time, node datastore.NodeID, overQuota bool) Hint {
	out := &Shortage{OverQuota: overQuota, Figures: s.figures}
	unused := [][]*datastore.BlockSpec{s.unused}
	if overQuota {
		unused = append(unused, s.unusedElsewhere)
	}
	var next, asked *datastore.BlockSpec
	unasked := 0
	for _, b := range slices.Concat(unused...) {
		switch {
		case b.Node == node:
		case b.ReleaseRequestedAt.IsZero():
			if unasked++; rand.N(unasked) == 0 { // so that nodes which ask at the same time get different ones
				next = b
			}
		case elapsed(now, b.ReleaseRequestedAt, minClaimTime):
		case asked == nil || b.ReleaseRequestedAt.After(asked.ReleaseRequestedAt):
			asked = b
		}
	}
	for _, b := range []*datastore.BlockSpec{next, asked} {
		if b != nil {
			out.Candidates = append(out.Candidates, b.CIDR.Addr())
		}
	}
	return Hint{Shortage: out}
}
