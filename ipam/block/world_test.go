package block

import (
	"context"
	"net/netip"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// A world is a cluster of two or three nodes with one address. It is the state from which the
// exploration starts each step. It is a comparable value: revisions and owners are small
// numbers, and 0 means none.
type world struct {
	record record
	old    record // from a cache or a backup
	phase  phase
	hosts  [3]host
	late   [2]call // writes in flight, which may arrive at any time or never
	faults int8
	// promised is the owner that has had the address, for as long as it exists.
	promised int8
}

// second returns the other operation of the first host, if that may run two concurrently. Such a world has no third host.
func (s *world) second() *operation { return &s.hosts[2].op }

type record struct {
	rev      int8
	node     int8 // 1 + index of the host; 0 for a reserved one
	standby  int8
	ledger   int8
	owner    int8
	reserved reserved
	marked   bool // its node was removed
	// standbyMarked: its standby was removed.
	standbyMarked bool
}

// names reports whether the record names host n as its node or its standby.
func (r record) names(n int) bool { return int(r.node) == n+1 || int(r.standby) == n+1 }

// isMarked reports whether host n is asked to release the block.
func (r record) isMarked(n int) bool {
	return int(r.node) == n+1 && r.marked || int(r.standby) == n+1 && r.standbyMarked
}

// reserved is the state of a reservation.
type reserved int8

const (
	notReserved reserved = iota
	reservedNew
	reservedUsed
)

// reservedFor returns the new reservation for instance 1 or 2 of a virtual machine, or with 0 for a pod of a StatefulSet.
func reservedFor(instance int8) reserved { return reservedNew + reserved(2*instance) }

func (r reserved) instance() int8 { return int8(r-reservedNew) / 2 }
func (r reserved) used() reserved { return reservedFor(r.instance()) + reservedUsed - reservedNew }

var reservations = []ipam.Reservation{{},
	{Kind: ipam.OwnerStatefulSet, Interface: "eth0"}, {Kind: ipam.OwnerStatefulSet, Interface: "eth0", Used: true},
	{Kind: ipam.OwnerVirtualMachine, Interface: "eth0", Instance: "1"}, {Kind: ipam.OwnerVirtualMachine, Interface: "eth0", Instance: "1", Used: true},
	{Kind: ipam.OwnerVirtualMachine, Interface: "eth0", Instance: "2"}, {Kind: ipam.OwnerVirtualMachine, Interface: "eth0", Instance: "2", Used: true},
}

var roles = []ipam.Role{"", ipam.RoleStandby, ipam.RoleTakesOver}

// The indexes of roles.
const roleStandby, roleTakesOver = 1, 2

type phase int8 // of a restored datastore
const (
	noBackup phase = iota
	backup
	restored
)

type host struct {
	off     bool
	removed bool // by an operator, and not registered again
	ledger  int8
	block   ledgerBlock
	live    int8 // 1 + owner of the running container with the address; 0 for none
	// instance of the virtual machine in that container, and its role.
	instance, role int8
	file           bool // the state file has the block
	memory         memory
	op             operation
}

// ledgerBlock is what the ledger has of the block.
type ledgerBlock struct {
	claimed, releasing bool
	rev                int8
	owner              int8 // last user of the address, or the owner that it is reserved for
	reserved           reserved
}

// memory is the state of a Manager between two calls.
type memory struct {
	hold   hold
	marked int8 // revision of a mark that the Manager has seen
	since  bool // ten minutes have passed since then
}

type hold int8

const (
	normal hold = iota
	mustRecover
	holds
)

// An operation is a running call of a Manager method. For each step, the real code runs
// again from the beginning: earlier responses are replayed, and the next call ends the
// run.
type operation struct {
	kind  opKind
	owner int8
	call  call // waits for its response
	// claiming: it is among the runningClaims. overlapped: so has the other operation of its node been, since this one began.
	claiming, overlapped bool
	n                    int8
	answers              [10]answer
}

type opKind int8

const (
	noOp     opKind = iota
	syncIdle        // the node needs no spare address
	syncBusy        // the node wants one
	claimAny
	claimNamed
	claimStandby // for the target of a migration of instance 1
	claimRestart // for instance 2
	removeOther  // owner is the index of its host
	recoverAll
	endReservations
)

type call struct {
	kind callKind
	// record is the record to write. Its rev is the revision to replace. For a list, node,
	// standby and owner are the selector.
	record record
}

type callKind int8

const (
	noCall callKind = iota
	askHint
	readBlock
	listBlocks
	createBlock
	updateBlock
	deleteBlock
	// The effect of the following calls is only visible to the node itself.
	addBlock
	addReserved
	stopAllocating
	removeBlock
	setBlocks
	setRole
	readLedger // executed immediately, because it has no effect
)

type answer struct {
	code   code
	record record
	// ledger is the ledger's ID
	ledger int8
	block  ledgerBlock
	live   int8
	role   int8
	// overlapped is that of the operation at this moment
	overlapped bool
}

type code int8

const (
	done code = iota
	refused
	notFound
	exists
	conflicted
	unknown
)

var codes = [...]error{unknown: datastore.ErrOutcomeUnknown, notFound: datastore.ErrNotFound, exists: datastore.ErrExists, conflicted: datastore.ErrConflict}

// yield ends a run of the Manager at a call without a response.
type yield struct{}

// runner implements the ledger, datastore and state file for the host whose Manager runs.
type runner struct {
	*rules
	w    *world
	me   int8 // index of the host
	at   int8 // number of replayed responses
	seen answer
	read bool // the ledger was read since the last call of another kind
	// list is the last call if it has listed the blocks of a node, and listed its result.
	list   call
	listed datastore.Block
	m      *Manager
	l      *Leader
}

const testPool = "pool-uid"

var (
	testCIDR  = netip.MustParsePrefix("10.0.0.9/32")
	testTime  = time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	testNodes = []datastore.NodeID{"", "a", "b", "c"}
	owners    = []string{"", "default/x", "default/y"}
	ledgers   = []string{"", "l1", "l2", "l3", "l4", "l5", "l6", "l7", "l8", "l9"}
)

func newRunner(r *rules) *runner {
	x := &runner{rules: r}
	a := testCIDR.Addr()
	pools := map[string]Pool{testPool: {ClusterFree: 8, Nodes: 1, Pool: ipam.Pool{Name: "p", UID: testPool, BlockSize: 32, Sticky: r.sticky,
		RangeSets: []ipam.RangeSet{{{Subnet: netip.MustParsePrefix("10.0.0.0/24"), Interval: ipam.Interval{First: a, Last: a}}}}}}}
	c := Config{Ledger: x, Datastore: store{x}, Node: "set for each run", Pools: func() map[string]Pool { return pools }, Now: func() time.Time { return testTime }}
	if r.file {
		c.Store = x
	}
	c.HasMachines = func() bool { return r.machine && r.broken != noListStandby }
	if r.hints {
		c.Hints = x.hint
	}
	if r.stale {
		c.Cached = func() ([]datastore.Block, bool) {
			if b := x.do(call{kind: readLedger}).record.unpack(); b.Node == x.m.Node {
				return []datastore.Block{b}, true
			}
			return nil, true
		}
	}
	m, err := New(c)
	if err != nil {
		panic(err)
	}
	m.random = func(uint64) uint64 { return 0 }
	x.l = NewLeader(store{x}, func() map[string]ipam.Pool { return map[string]ipam.Pool{testPool: pools[testPool].Pool} })
	x.l.Now = c.Now
	x.l.OwnerExists = func(context.Context, datastore.Block) (bool, error) { return false, nil } // see explorer.start
	x.m = m
	return x
}

// run continues the operation of a host until its next call or its end.
func (x *runner) run(w *world, me int) {
	x.w, x.me, x.at, x.read, x.list = w, int8(me), 0, false, call{}
	h := &w.hosts[me]
	m := x.m
	m.Node = testNodes[me+1]
	m.adoptedAt, m.recoveringUntil = time.Time{}, time.Time{}
	m.adopted[testPool], m.behindSince[testPool] = x.stale, testTime.Add(-time.Hour)
	m.reclaiming = h.memory.hold == mustRecover
	if h.memory.hold == holds {
		m.recoveringUntil = testTime.Add(time.Second)
	}
	clear(x.l.requestedAt)
	if h.memory.marked != 0 {
		since := testTime
		if h.memory.since {
			since = since.Add(-time.Hour)
		}
		x.l.requestedAt[int64(h.memory.marked)] = since
	}
	defer func() {
		if e := recover(); e != nil {
			if _, ok := e.(yield); !ok {
				panic(e)
			}
		}
	}()
	ctx := context.Background()
	switch h.op.kind {
	case syncIdle, syncBusy:
		m.Sync(ctx, testPool)
	case claimAny:
		m.Claim(ctx, Request{Pool: testPool, Owner: owners[h.op.owner], Reservation: reservations[min(h.op.owner, 1)]})
	case claimNamed:
		m.Claim(ctx, Request{Pool: testPool, Owner: owners[h.op.owner], Reservation: reservations[min(h.op.owner, 1)], Addresses: []netip.Addr{testCIDR.Addr()}})
	case claimStandby:
		m.Claim(ctx, Request{Pool: testPool, Owner: owners[1], Reservation: reservations[reservedFor(1)], Standby: true})
	case claimRestart:
		m.Claim(ctx, Request{Pool: testPool, Owner: owners[1], Reservation: reservations[reservedFor(2)]})
	case removeOther:
		x.l.RemoveNode(ctx, testNodes[h.op.owner+1], x.knownOff)
	case endReservations:
		records, _ := m.list(ctx, datastore.Selector{})
		x.l.EndReservations(ctx, pointers(records), 1)
	case recoverAll:
		m.Recover(ctx)
	}
	h.op = operation{}
	h.memory.marked, h.memory.since = 0, false
	if since, ok := x.l.requestedAt[int64(w.record.rev)]; ok { // other revisions never return
		h.memory.marked, h.memory.since = w.record.rev, since != testTime
	}
	h.memory.hold = normal
	if m.reclaiming {
		h.memory.hold = mustRecover
	} else if m.recoveringUntil.After(testTime) {
		h.memory.hold = holds
	}
}

func (x *runner) do(c call) answer {
	op := &x.w.hosts[x.me].op
	if x.list = (call{}); c.kind == readLedger && x.read {
		return x.seen // nothing can happen between two reads
	}
	if int(x.at) == len(op.answers) {
		return answer{code: unknown} // the ADD has timed out
	}
	if x.at == op.n {
		if c.kind != readLedger {
			op.call, op.claiming = c, len(x.m.claims.running) > 0
			if second := x.w.second(); x.me == 0 && !x.third && second.kind != noOp {
				op.overlapped, second.overlapped = op.overlapped || second.claiming, second.overlapped || op.claiming
			}
			panic(yield{})
		}
		h := x.w.hosts[x.me]
		op.answers[op.n] = answer{ledger: h.ledger, block: h.block, live: h.live, role: h.role}
		if x.stale {
			op.answers[op.n].record = x.w.old
		}
		op.n++
	}
	a := op.answers[x.at]
	x.at++
	if a.overlapped && x.broken != noOverlapCheck {
		x.m.claims.begin(testCIDR)()
	}
	if x.read = c.kind == readLedger; x.read {
		x.seen = a
	}
	return a
}

// hint gives any answer, whatever the record is; see explorer.answerCall.
func (x *runner) hint(context.Context, Question) (Hint, error) {
	switch a := x.do(call{kind: askHint}); a.code {
	case done:
		return Hint{Free: testCIDR.Addr()}, nil
	case exists:
		return Hint{Shortage: &Shortage{Candidates: []netip.Addr{testCIDR.Addr()}}}, nil
	case refused:
		return Hint{Shortage: &Shortage{}}, nil
	default:
		return Hint{}, codes[a.code]
	}
}

func (x *runner) PoolOnNode(context.Context, string) (ipam.PoolOnNode, error) {
	a := x.do(call{kind: readLedger})
	out := ipam.PoolOnNode{LedgerID: ledgers[a.ledger], Usage: ipam.Usage{Unused: []int{0}}}
	if a.block.claimed && !a.block.releasing && a.live == 0 {
		out.Usage.Unused[0] = 1
	}
	if x.w.hosts[x.me].op.kind == syncBusy {
		out.Usage.LastUsed = testTime
	}
	if !a.block.claimed && a.live == 0 {
		return out, nil
	}
	l := ipam.BlockOnNode{CIDR: testCIDR, Claimed: a.block.claimed, Releasing: a.block.releasing, Revision: int64(a.block.rev), Owner: owners[a.block.owner]}
	if l.Reservation = reservations[a.block.reserved]; a.live != 0 {
		l.InUse, l.Owner, l.Role = 1, owners[a.live-1], roles[a.role]
		if x.broken == noTakeOver && a.role == roleTakesOver {
			l.Role = ipam.RoleStandby
		}
	}
	out.Blocks = []ipam.BlockOnNode{l}
	return out, nil
}

func (x *runner) AddBlock(_ context.Context, _ string, _ netip.Prefix, rev int64, owner string) error {
	x.do(call{kind: addBlock, record: record{rev: int8(rev), owner: index(owners, owner)}})
	return nil
}

func (x *runner) AddReserved(_ context.Context, _ string, _ netip.Prefix, rev int64, owner string, r ipam.Reservation) error {
	x.do(call{kind: addReserved, record: record{rev: int8(rev), owner: index(owners, owner), reserved: reserved(index(reservations, r))}})
	return nil
}

func (x *runner) StopAllocating(context.Context, string, netip.Prefix) (bool, error) {
	return x.do(call{kind: stopAllocating}).code == done, nil
}

func (x *runner) RemoveBlock(context.Context, string, netip.Prefix) error {
	x.do(call{kind: removeBlock})
	return nil
}

func (x *runner) SetTakesOver(_ context.Context, _ string, _ netip.Prefix, pending bool) error {
	x.do(call{kind: setRole, record: record{marked: pending}})
	return nil
}

func (x *runner) SetBlocks(_ string, blocks []netip.Prefix) bool {
	x.do(call{kind: setBlocks, record: record{marked: len(blocks) > 0}})
	return true
}

// store is the datastore of a runner. It is a separate type because both have a method
// Blocks.
type store struct{ *runner }

func (x store) Block(context.Context, string, netip.Prefix) (datastore.Block, error) {
	return x.answer(call{kind: readBlock})
}

func (x store) Blocks(_ context.Context, s datastore.Selector) ([]datastore.Block, error) {
	c := call{kind: listBlocks, record: record{node: index(testNodes, s.Node), standby: index(testNodes, s.Standby), owner: index(owners, s.Owner)}}
	if n := max(c.record.node, c.record.standby); n != 0 && !x.apart { // one call answers both lists
		c.record.node, c.record.standby = n, n
	}
	var err error
	if c != x.list {
		x.listed, err = x.answer(c)
	}
	if x.list = (call{}); c.record.node != 0 && c.record.standby != 0 {
		x.list = c
	}
	b := x.listed
	if err != nil || b.Revision == 0 || s.Node != "" && s.Node != b.Node || s.Standby != "" && s.Standby != b.Standby {
		return nil, err
	}
	return []datastore.Block{b}, nil
}

func (x store) CreateBlock(_ context.Context, b datastore.BlockSpec) (datastore.Block, error) {
	return x.answer(call{createBlock, pack(datastore.Block{BlockSpec: b})})
}

func (x store) UpdateBlock(_ context.Context, b datastore.Block) (datastore.Block, error) {
	if !x.asks && x.w.hosts[x.me].op.kind == claimAny && !b.ReleaseRequestedAt.IsZero() {
		return b, datastore.ErrConflict
	}
	return x.answer(call{updateBlock, pack(b)})
}

func (x store) DeleteBlock(_ context.Context, b datastore.Block) error {
	_, err := x.answer(call{deleteBlock, pack(b)})
	return err
}

func (x store) answer(c call) (datastore.Block, error) {
	a := x.do(c)
	return a.record.unpack(), codes[a.code]
}

func index[T comparable](list []T, v T) int8 {
	for i := range list {
		if list[i] == v {
			return int8(i)
		}
	}
	panic("not in the list")
}

func pack(b datastore.Block) record {
	return record{rev: int8(b.Revision), node: index(testNodes, b.Node), ledger: index(ledgers, b.Ledger), owner: index(owners, b.Owner),
		reserved: reserved(index(reservations, b.Reservation)), marked: !b.ReleaseRequestedAt.IsZero(),
		standby: index(testNodes, b.Standby), standbyMarked: b.StandbyReleaseRequested}
}

func (r record) unpack() datastore.Block {
	if r.rev == 0 {
		return datastore.Block{}
	}
	b := datastore.Block{Meta: datastore.Meta{Revision: int64(r.rev)}, BlockSpec: datastore.BlockSpec{Pool: testPool, PoolName: "p", CIDR: testCIDR,
		Node: testNodes[r.node], Ledger: ledgers[r.ledger], Owner: owners[r.owner], Reservation: reservations[r.reserved],
		Standby: testNodes[r.standby], StandbyReleaseRequested: r.standbyMarked}}
	if r.node == 0 {
		b.ReservedAt = testTime
	}
	if r.marked {
		b.ReleaseRequestedAt = testTime
	}
	return b
}
