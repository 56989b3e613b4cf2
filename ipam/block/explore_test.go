package block

import (
	"flag"
	"fmt"
	"hash/maphash"
	"slices"
	"strings"
	"testing"
)

// deep is for changes of the protocol: go test ./ipam/block -run Explore -deep.
var deep = flag.Bool("deep", false, "explore with more late writes, which takes minutes and gigabytes")

// rules configure what can happen in a world, and which precaution is disabled.
type rules struct {
	name     string
	faults   int8 // killed agents, reboots, ledgers that are deleted under running containers
	late     int  // writes that may still be in flight after their sender gave up
	stale    bool // nodes have a cache of their blocks, which may be behind
	repeats  bool // writes may arrive twice
	spares   bool // nodes keep a spare address for the next ADD
	named    bool // containers ask for the address by name
	asks     bool // claims from a full pool ask other nodes for unused addresses, which makes four times as many worlds
	hints    bool // claims get hints, which have nothing to do with the record
	beside   bool // the first node claims a free address beside its other operations
	sticky   bool // two owners reserve the address
	mixed    bool // only one does, and other containers reserve nothing
	removal  bool // operators remove nodes that are switched off
	returns  bool // and nodes whose agent is stopped, which return with their ledger
	wrongly  bool // and nodes that are running
	knownOff bool // and pass --off
	restore  bool // the datastore may be restored from a backup
	survive  bool // and writes from before the restore may arrive after it
	file     bool // after a boot, a node may start from its state file, without the datastore
	machine  bool // instance 1 of a virtual machine runs on the first node, and migrates to any node at any time
	passive  bool // it does not arrive in a target at once, which makes three times as many worlds
	oneWay   bool // it does not come back to the first node
	restarts bool // instance 2 of the machine starts
	others   bool // containers of other owners start, and the machine is deleted
	third    bool // there is a third node
	apart    bool // the record may change between the two lists of a node's blocks, as holder and as standby
	broken   precaution
}

type precaution int8

const (
	none           precaution = iota
	noSwapToAdopt             // a record that names this node is adopted without an update
	noConfirm                 // a claim counts before the datastore has confirmed it
	noLedgerFirst             // the ledger allocates from the block until the record is deleted
	noUseCheck                // a block in use may be released
	noRevision                // a record is deleted at any revision
	noReservedAt              // a reserved record is swapped at any revision
	noTimeToObject            // a removed node's blocks become free immediately
	noMarkAgain               // late claims of a removed node are not marked again
	noHold                    // nodes do not detect that the datastore was restored
	noHoldForAll              // the hold ends before all nodes have claimed again what they use
	noTurns                   // a node runs two operations concurrently
	noOverlapCheck            // a Sync does not leave out a block that a claim beside it is writing
	noRecordFirst             // a container gets the address before the record has its reservation
	noOwnerCheck              // the controller ends the reservation of an owner that exists
	noFileFirst               // the state file drops a block only after its record is deleted

	noKeepStandby    // an update by the holder drops the standby
	noHandOver       // a holder that releases the block leaves it to no node
	noLeaderHandOver // so does the removal of the holder
	noSwapToTakeOver // a standby that takes over drops the source
	noKeepHolder     // a standby that releases the block drops the holder, too
	noOneStandby     // a second standby replaces the first
	noSameInstance   // a node becomes the standby of another instance
	noInstanceInADD  // the ledger allocates to another instance than that of the reservation
	noWaitForStandby // the holder starts another instance while there is a standby
	noListStandby    // a node does not list the records that name it as standby
	noRemoveStandby  // a removed node stays the standby
	noJoinInRecovery // a node that recovers replaces the other node of its machine
	noTakeOver       // the ledger does not tell that the machine has arrived
)

// An explorer visits all worlds that can follow from an empty one, in breadth-first
// order. Each step is a call of the Manager, the arrival or loss of a request, an ADD or
// DEL, the end of a period, or a fault.
type explorer struct {
	*rules
	*runner
	worlds []world
	steps  []found          // how each world was reached
	seen   map[uint64]int32 // index of a world by its hash
	seed   maphash.Seed
	fair   []int32 // for each world, the targets of steps that need no fault
	first  []int32 // index in fair of each world's first entry
}

const noHost = 3

type found struct {
	from int32
	host int8 // noHost for none
	text string
}

// nodes returns the number of hosts.
func (r *rules) nodes() int {
	if r.third {
		return 3
	}
	return 2
}

// next calls add with all worlds that can follow.
func (x *explorer) next(s *world, add func(t *world, fair bool, host int8, text string)) {
	for n := range x.nodes() {
		// Only the node itself sees changes of its ledger, so they need not be
		// interleaved with other steps.
		if x.beside && n == 0 {
			continue // its other operation sees them, and may read what the other node writes meanwhile
		}
		if s.hosts[n].op.call.kind >= addBlock || n == 0 && !x.third && s.second().call.kind >= addBlock || x.machine && s.isDoomed(s.hosts[n].op.call) {
			x.nextOfHost(s, int8(n), add)
			return
		}
	}
	for n := range x.nodes() {
		x.nextOfHost(s, int8(n), add)
	}
	for i, c := range s.late {
		if c.kind != noCall {
			t := *s
			t.late[i] = call{}
			add(&t, true, noHost, "a late write is lost")
			x.write(&t, c)
			add(&t, true, noHost, "a late "+callNames[c.kind]+" arrives")
		}
	}
	runs := slices.ContainsFunc(s.hosts[:], func(h host) bool { return h.live == s.promised+1 })
	if s.promised != 0 && !runs && (!x.machine || x.others) {
		t := *s
		t.promised = 0
		add(&t, true, noHost, "the owner is deleted")
	}
	if x.restore {
		x.backup(s, add)
	}
	if x.stale && s.old != s.record {
		t := *s
		t.old = s.record
		add(&t, true, noHost, "the cache catches up")
	}
}

// isDoomed reports whether a call is the swap of a revision that the record no longer has. It fails at any time.
func (s *world) isDoomed(c call) bool {
	return (c.kind == updateBlock || c.kind == deleteBlock) && c.record.rev != s.record.rev
}

// backup creates a backup, and later restores the datastore from it.
func (x *explorer) backup(s *world, add func(*world, bool, int8, string)) {
	t := *s
	switch s.phase {
	case noBackup:
		t.phase, t.old = backup, s.record
		add(&t, false, noHost, "a backup is made")
	case backup:
		t.phase, t.record, t.old = restored, s.old, record{}
		if !x.survive {
			t.late = [2]call{}
		}
		for n := range x.nodes() {
			t.hosts[n].op, t.hosts[n].memory = operation{}, memory{hold: mustRecover}
			if x.broken == noHold {
				t.hosts[n].memory.hold = normal
			}
		}
		add(&t, false, noHost, "the datastore is restored")
	}
}

var callNames = [...]string{askHint: "hint", readBlock: "read", listBlocks: "list", createBlock: "create", updateBlock: "swap", deleteBlock: "delete",
	addBlock: "AddBlock", addReserved: "AddReserved", stopAllocating: "StopAllocating", removeBlock: "RemoveBlock", setBlocks: "SetBlocks",
	setRole: "SetTakesOver"}

var opNames = [...]string{syncIdle: "Sync, no spares needed", syncBusy: "Sync, a spare needed", claimAny: "Claim", claimNamed: "Claim of the address",
	claimStandby: "Claim as standby", claimRestart: "Claim for instance 2",
	removeOther: "RemoveNode of another", recoverAll: "Recover", endReservations: "EndReservations"}

func (x *explorer) nextOfHost(s *world, n int8, add func(*world, bool, int8, string)) {
	h := &s.hosts[n]
	if h.off {
		t := *s
		t.hosts[n].off, t.hosts[n].removed = false, false
		add(&t, false, n, "boots")
		return
	}
	if h.live != 0 {
		t := *s
		t.hosts[n].live, t.hosts[n].instance, t.hosts[n].role = 0, 0, 0
		t.hosts[n].block.owner = 0
		if h.block.reserved != notReserved {
			t.hosts[n].block.owner, t.hosts[n].block.reserved = h.live-1, h.block.reserved.used()
		}
		add(&t, true, n, "DEL")
	} else if b := h.block; b.claimed && !b.releasing && !(x.returns && h.memory.hold == mustRecover) {
		for _, o := range x.owners() {
			if b.reserved == notReserved && (o == 0 || x.broken == noRecordFirst) || b.reserved != notReserved && b.owner == o {
				t := *s
				t.hosts[n].live, t.hosts[n].block.owner = o+1, 0
				if o != 0 {
					t.promised, t.hosts[n].block.reserved = o, max(b.reserved, reservedNew)
				}
				add(&t, true, n, "ADD")
			}
		}
	}
	if x.machine {
		x.nextOfMachine(s, n, add)
	}
	x.operate(s, n, add)
	if (x.broken == noTurns || x.beside) && n == 0 {
		t := *s
		t.hosts[n].op, *t.second() = *t.second(), t.hosts[n].op
		operate := x.operate
		if x.beside && t.hosts[n].op.kind == noOp {
			operate = x.startClaim
		}
		operate(&t, n, func(t *world, fair bool, n int8, text string) {
			u := *t
			u.hosts[n].op, *u.second() = *u.second(), u.hosts[n].op
			add(&u, fair, n, "meanwhile "+text)
		})
	}
	x.accidents(s, n, add)
}

// nextOfMachine adds the ADDs of the pods of a virtual machine, and its arrival in a target. An abort is the DEL of a target.
func (x *explorer) nextOfMachine(s *world, n int8, add func(*world, bool, int8, string)) {
	h, b := &s.hosts[n], s.hosts[n].block
	if h.role == roleStandby {
		t := *s
		t.hosts[n].role = roleTakesOver
		add(&t, true, n, "TakeOver")
	}
	if h.live != 0 || s.promised == 0 || !b.claimed || b.releasing || b.reserved == notReserved || x.returns && h.memory.hold == mustRecover {
		return
	}
	if t := *s; b.reserved.instance() == 1 && !(x.oneWay && n == 0) {
		t.hosts[n].live, t.hosts[n].instance, t.hosts[n].role, t.hosts[n].block.owner = 2, 1, roleTakesOver, 0
		if x.passive {
			t.hosts[n].role = roleStandby
		}
		add(&t, true, n, "ADD of a target")
	}
	if t := *s; b.reserved.instance() == 2 || x.broken == noInstanceInADD {
		t.hosts[n].live, t.hosts[n].instance, t.hosts[n].block.owner = 2, 2, 0
		add(&t, true, n, "ADD of instance 2")
	}
}

// operate starts an operation or runs its next call.
func (x *explorer) operate(s *world, n int8, add func(*world, bool, int8, string)) {
	if s.hosts[n].op.kind == noOp {
		x.start(s, n, add)
	} else {
		x.answerCall(s, n, add)
	}
}

// startClaim starts a claim that needs no turn.
func (x *explorer) startClaim(s *world, n int8, add func(*world, bool, int8, string)) {
	t := *s
	t.hosts[n].op = operation{kind: claimAny}
	x.run(&t, int(n))
	add(&t, true, n, opNames[claimAny])
}

// owners returns the owners of containers: one without a name, or two in a sticky pool.
func (x *explorer) owners() []int8 {
	switch {
	case x.machine && !x.others:
		return nil
	case x.mixed:
		return []int8{0, 1}
	case x.sticky:
		return []int8{1, 2}
	}
	return []int8{0}
}

// start starts an operation.
func (x *explorer) start(s *world, n int8, add func(*world, bool, int8, string)) {
	begin := func(kind opKind, owner int8) {
		t := *s
		t.hosts[n].removed = false // it registers again
		t.hosts[n].op = operation{kind: kind, owner: owner}
		if kind == removeOther && x.broken == noMarkAgain {
			t.hosts[owner].removed = false
		}
		x.run(&t, int(n))
		if c := t.hosts[n].op.call.kind; c == readBlock || c == listBlocks {
			// The start of an operation has no visible effect before its first read.
			x.answerCall(&t, n, func(t *world, fair bool, n int8, text string) { add(t, fair, n, opNames[kind]+": "+text) })
			return
		}
		add(&t, true, n, opNames[kind])
	}
	h := &s.hosts[n]
	if h.memory.hold == mustRecover {
		begin(recoverAll, 0)
		return
	}
	begin(syncIdle, 0)
	if x.spares {
		begin(syncBusy, 0)
	}
	for _, o := range x.owners() {
		if h.live == 0 {
			begin(claimAny, o)
			if x.named {
				begin(claimNamed, o)
			}
		}
	}
	if x.machine && s.promised != 0 && h.live == 0 {
		if (!h.has() || h.block.reserved.instance() != 1) && !(x.oneWay && n == 0) { // else the ADD does not ask the agent
			begin(claimStandby, 1)
		}
		if x.restarts && (!h.has() || h.block.reserved.instance() != 2) {
			begin(claimRestart, 1)
		}
	}
	if (n == 0 || s.hosts[0].off) && s.record.rev != 0 && s.record.node == 0 && (s.promised == 0 || x.broken == noOwnerCheck) {
		begin(endReservations, 0)
	}
	if h.file && !h.block.claimed {
		t := *s
		t.hosts[n].block = ledgerBlock{claimed: true}
		add(&t, false, n, "starts with its file, without the datastore")
	}
	objects := false // a node that has not had the time yet to clear its mark
	for i, other := range s.hosts[:x.nodes()] {
		if i != int(n) && other.removed {
			begin(removeOther, int8(i))
		}
		objects = objects || i != int(n) && other.has() && !other.off && !(x.machine && s.record.names(i) && !s.record.isMarked(i))
	}
	if h.memory.marked != 0 && !h.memory.since && (!objects || x.broken == noTimeToObject) {
		t := *s
		t.hosts[n].memory.since = true
		add(&t, true, n, "ten minutes are over since it saw the mark")
	}
	if h.memory.hold == holds && (x.recovered(s) || x.broken == noHoldForAll) {
		t := *s
		t.hosts[n].memory.hold = normal
		add(&t, true, n, "its hold is over")
	}
}

// has reports whether a node uses the address, or may allocate it to a container.
func (h *host) has() bool { return h.live != 0 || h.block.claimed && !h.block.releasing }

// recovered reports whether, after a restore, all nodes have claimed again what they use,
// and none is in the middle of that.
func (x *explorer) recovered(s *world) bool {
	for n := range x.nodes() {
		h := &s.hosts[n]
		if h.memory.hold != normal && h.op.kind != noOp {
			return false
		}
		// With a standby, the other node may have written last.
		written := s.record.rev == h.block.rev || s.record.standby != 0 && h.memory.hold != mustRecover && s.record.reserved == h.block.reserved
		if h.has() && !(s.record.names(n) && written && h.block.claimed) {
			return false
		}
	}
	return true
}

// answerCall executes the next call of an operation.
func (x *explorer) answerCall(s *world, n int8, add func(*world, bool, int8, string)) {
	c := s.hosts[n].op.call
	resume := func(t *world, a answer, text string) {
		op := &t.hosts[n].op
		a.overlapped = op.overlapped && op.kind != claimAny && op.kind != claimNamed
		op.answers[op.n], op.call = a, call{}
		op.n++
		x.run(t, int(n))
		add(t, true, n, text)
	}
	name := callNames[c.kind]
	switch c.kind {
	case askHint:
		for i, says := range [...]string{done: "free", exists: "full, but for the address", refused: "full", notFound: "none"} {
			if t := *s; says != "" {
				resume(&t, answer{code: code(i)}, name+": "+says)
			}
		}
	case readBlock, listBlocks:
		r := s.record
		selected := (c.record.node == 0 || r.node == c.record.node) && (c.record.standby == 0 || r.standby == c.record.standby)
		if both := c.record.node != 0 && c.record.standby != 0; both {
			selected = r.names(int(c.record.node) - 1)
		}
		if !selected || c.record.owner != 0 && r.owner != c.record.owner {
			r = record{}
		}
		a := answer{record: x.misread(s, n, r)}
		if r.rev == 0 && c.kind == readBlock {
			a.code = notFound
		}
		t := *s
		resume(&t, a, name)
	case createBlock, updateBlock, deleteBlock:
		c.record = x.miswrite(s, n, c.record)
		t := *s
		a := x.write(&t, c)
		resume(&t, a, name)
		if a.code == done {
			t = *s
			x.write(&t, c)
			resume(&t, answer{code: unknown}, name+", its answer is lost")
		}
		t = *s
		if t.send(c, x.late) {
			if x.repeats {
				u := t
				resume(&u, x.write(&u, c), name+", will be repeated")
			}
			a := answer{code: unknown}
			if x.broken == noConfirm {
				a = answer{record: c.record}
			}
			resume(&t, a, name+" is late")
		}
	default:
		t := *s
		resume(&t, x.local(&t, n, c), name)
	}
}

// misread returns a record as a host would see it if it lacked a precaution of the standby.
func (x *explorer) misread(s *world, n int8, r record) record {
	switch op := s.hosts[n].op.kind; {
	case x.broken == noOneStandby && op == claimStandby && !r.names(int(n)),
		x.broken == noWaitForStandby && op == claimRestart:
		r.standby = 0
	case x.broken == noRemoveStandby && op == removeOther && r.standby == s.hosts[n].op.owner+1:
		return record{}
	case x.broken == noSameInstance && op == claimStandby && r.reserved != notReserved:
		r.reserved = reservedFor(1)
	}
	return r
}

// miswrite returns the record that a host would write in place of r if it lacked a precaution of the standby.
func (x *explorer) miswrite(s *world, n int8, r record) record {
	old, me, h := s.record, n+1, &s.hosts[n]
	handsOver := old.standby != 0 && r.node == old.standby && r.standby == 0
	switch byLeader := h.op.kind == removeOther; {
	case x.broken == noKeepStandby && old.node == me && r.node == me,
		x.broken == noSwapToTakeOver && old.standby == me && r.node == me:
		r.standby = 0
	case x.broken == noHandOver && handsOver && !byLeader,
		x.broken == noLeaderHandOver && handsOver && byLeader,
		x.broken == noKeepHolder && old.standby == me && r.standby == 0 && r.node != me:
		r.node = 0
	case x.broken == noJoinInRecovery && h.op.kind != claimStandby && r.standby == me && old.standby != me:
		r.node, r.standby = me, 0
	}
	return r
}

// send puts a write in flight.
func (s *world) send(c call, most int) bool {
	for i := range s.late[:most] {
		if s.late[i].kind == noCall {
			s.late[i] = c
			return true
		}
	}
	return false
}

// write executes a write in the datastore.
func (x *explorer) write(s *world, c call) answer {
	r := &s.record
	anyRevision := x.broken == noRevision && c.kind == deleteBlock || x.broken == noReservedAt && c.kind == updateBlock
	switch {
	case c.kind == createBlock && r.rev != 0:
		return answer{code: exists}
	case c.kind != createBlock && r.rev == 0:
		return answer{code: notFound}
	case c.kind != createBlock && r.rev != c.record.rev && !anyRevision:
		return answer{code: conflicted}
	case x.broken == noSwapToAdopt && c.kind == updateBlock && r.node == c.record.node:
		return answer{record: *r}
	}
	rev := int8(1)
	s.revisions(func(n *int8) { rev = max(rev, *n+1) })
	*r = c.record
	r.rev = rev
	if c.kind == deleteBlock {
		*r = record{}
	}
	return answer{record: *r}
}

// local executes a call to a node's ledger or state file.
func (x *explorer) local(s *world, n int8, c call) answer {
	h := &s.hosts[n]
	switch c.kind {
	case addBlock:
		h.block.claimed, h.block.releasing, h.block.rev = true, false, c.record.rev
		if h.live == 0 && h.block.reserved != notReserved {
			h.block.owner, h.block.reserved = 0, notReserved
		}
		if c.record.owner != 0 && h.live == 0 {
			h.block.owner = c.record.owner
		}
	case addReserved:
		h.block.claimed, h.block.releasing, h.block.rev = true, false, c.record.rev
		if h.live == 0 {
			h.block.owner = c.record.owner
		}
		if h.live == 0 || h.live-1 == c.record.owner && (h.block.reserved == notReserved || h.block.reserved.instance() == c.record.reserved.instance()) {
			h.block.reserved = c.record.reserved
		}
	case stopAllocating:
		if !h.block.claimed || h.live != 0 && x.broken != noUseCheck {
			return answer{code: refused}
		}
		h.block.releasing = x.broken != noLedgerFirst
	case removeBlock:
		h.block, h.file = ledgerBlock{}, h.file && x.broken != noFileFirst
	case setRole:
		if c.record.marked && h.live != 0 && h.role == 0 {
			h.role = roleTakesOver
		} else if !c.record.marked && h.role == roleTakesOver {
			h.role = 0
		}
	case setBlocks:
		h.file = c.record.marked || h.file && x.broken == noFileFirst
	}
	return answer{}
}

// accidents adds the faults: a killed agent, a lost ledger, and a host that goes down.
func (x *explorer) accidents(s *world, n int8, add func(*world, bool, int8, string)) {
	h := s.hosts[n]
	if x.wrongly && !h.removed && !(x.machine && s.faults > 0) {
		t := *s
		if t.hosts[n].removed = true; x.machine {
			t.faults++ // only once, which makes far fewer worlds
		}
		add(&t, true, n, "is removed by an operator")
	}
	if s.faults >= x.faults {
		return
	}
	happens := func(after host, text string) {
		t := *s
		t.faults++
		if t.hosts[n] = after; x.machine && after.ledger != h.ledger {
			t.swapLedgers(h.ledger, after.ledger) // so that most worlds are the same, whichever host has had the fault
		}
		add(&t, false, n, text)
	}
	if h.block != (ledgerBlock{}) {
		after := h
		after.ledger, after.block = s.newLedger(), ledgerBlock{}
		happens(after, "its ledger is deleted under its containers")
	}
	after := h
	after.op, after.memory = operation{}, memory{hold: h.memory.hold}
	if h.memory.hold == holds {
		after.memory.hold = mustRecover
	}
	if h.op.kind != noOp {
		happens(after, "its agent is killed")
	}
	after = host{ledger: s.newLedger(), memory: after.memory, file: h.file}
	if h.has() || h.op.kind != noOp {
		happens(after, "reboots")
	}
	if x.removal {
		after.off, after.removed = true, true
		happens(after, "is switched off, and removed by an operator")
	}
	if x.returns && h.live == 0 {
		// Until it has recovered, it starts no container; see the exceptions in the comment of the package.
		after = h
		after.op, after.memory, after.off, after.removed = operation{}, memory{hold: mustRecover}, true, true
		happens(after, "its agent is stopped, and the node removed by an operator")
	}
}

func (s *world) newLedger() int8 {
	return max(s.hosts[0].ledger, s.hosts[1].ledger, s.hosts[2].ledger) + 1
}

// swapLedgers exchanges two IDs of ledgers everywhere.
func (s *world) swapLedgers(a, b int8) {
	ids := []*int8{&s.record.ledger, &s.old.ledger, &s.late[0].record.ledger, &s.late[1].record.ledger}
	for n := range s.hosts {
		h := &s.hosts[n]
		ids = append(ids, &h.ledger, &h.op.call.record.ledger)
		for i := range h.op.answers[:h.op.n] {
			ids = append(ids, &h.op.answers[i].ledger, &h.op.answers[i].record.ledger)
		}
	}
	for _, id := range ids {
		if *id == a || *id == b {
			*id = a + b - *id
		}
	}
}

// revisions calls f for each revision that is stored anywhere.
func (s *world) revisions(f func(*int8)) {
	s.sharedRevisions(f)
	for i := range s.hosts {
		s.hosts[i].revisions(f)
	}
}

func (s *world) sharedRevisions(f func(*int8)) {
	f(&s.record.rev)
	f(&s.old.rev)
	for i := range s.late {
		f(&s.late[i].record.rev)
	}
}

func (h *host) revisions(f func(*int8)) {
	f(&h.block.rev)
	f(&h.memory.marked)
	f(&h.op.call.record.rev)
	for i := range h.op.answers[:h.op.n] {
		f(&h.op.answers[i].record.rev)
		f(&h.op.answers[i].block.rev)
	}
}

// normalize renumbers revisions in the order in which they are found, because only their equality matters. apart: no host ever sees
// a revision that only another one has stored, so each numbers those by itself.
func (s *world) normalize(apart bool) {
	if s.late[1].kind != noCall && (s.late[0].kind == noCall || s.late[0].kind > s.late[1].kind) {
		s.late[0], s.late[1] = s.late[1], s.late[0]
	}
	var to [128]int8
	last := int8(0)
	renumber := func(n *int8) {
		if *n != 0 && to[*n] == 0 {
			last++
			to[*n] = last
		}
		*n = to[*n]
	}
	s.sharedRevisions(renumber)
	shared, lastShared := to, last
	for i := range s.hosts {
		if s.hosts[i].revisions(renumber); apart {
			to, last = shared, lastShared
		}
	}
}

const (
	limit = 10_000_000 // worlds

	twoHolders = "two workloads have the address"
	notKept    = "an owner that exists has had the address, and the record is not reserved for it"
	lost       = "there is an owner that can never get the address on node"
	unnamed    = "a pod of the machine has the address on a node that the record does not name"
	unsettled  = "while the same containers run, the record never comes to name their nodes, with that of the machine as the holder"
)

// firstWorld returns the world that all others follow from.
func (x *explorer) firstWorld() (s world) {
	for n := range x.nodes() {
		s.hosts[n].ledger = int8(n) + 1
	}
	if x.machine {
		s.record, s.promised = record{rev: 1, node: 1, ledger: 1, owner: 1, reserved: reservedFor(1).used()}, 1
		s.hosts[0].block, s.hosts[0].live, s.hosts[0].instance = ledgerBlock{claimed: true, rev: 1, reserved: s.record.reserved}, 2, 1
	}
	return s
}

// hasTwoWorkloads reports whether two containers have the address that are not pods of one instance of a virtual machine.
func (s *world) hasTwoWorkloads() bool {
	for n := range s.hosts {
		for other := range n {
			if a, b := &s.hosts[n], &s.hosts[other]; a.live != 0 && b.live != 0 && (a.instance == 0 || a.instance != b.instance) {
				return true
			}
		}
	}
	return false
}

// explore visits all worlds. It returns a description of the first violation and the
// index of its world.
func (x *explorer) explore() (string, int) {
	x.seen, x.seed = make(map[uint64]int32), maphash.MakeSeed()
	start := x.firstWorld()
	x.worlds, x.steps = []world{start}, []found{{}}
	x.seen[maphash.Comparable(x.seed, start)] = 0
	for i := 0; i < len(x.worlds); i++ {
		s := x.worlds[i]
		if s.hasTwoWorkloads() {
			return twoHolders, i
		}
		if s.promised != 0 && (s.record.owner != s.promised || s.record.reserved == notReserved) {
			return notKept, i
		}
		// That is what any other workload waits for, so it need not be in each exploration.
		for n := range s.hosts {
			if x.broken == none && s.phase != restored && s.hosts[n].instance != 0 && !s.record.names(n) {
				return unnamed, i
			}
		}
		if len(x.worlds) > limit {
			return "too many worlds", i
		}
		x.first = append(x.first, int32(len(x.fair)))
		x.next(&s, func(t *world, fair bool, host int8, text string) {
			u := *t
			for i, c := range u.late {
				if x.machine && !x.restore && u.isDoomed(c) {
					u.late[i] = call{}
				}
			}
			u.normalize(!x.beside && x.broken != noTurns)
			key := maphash.Comparable(x.seed, u)
			j, ok := x.seen[key]
			if !ok {
				j = int32(len(x.worlds))
				x.seen[key] = j
				x.worlds, x.steps = append(x.worlds, u), append(x.steps, found{int32(i), host, text})
			}
			if fair {
				x.fair = append(x.fair, j)
			}
		})
	}
	x.first = append(x.first, int32(len(x.fair)))
	for n := range x.nodes() {
		for _, o := range x.owners() {
			if i := x.stuck(func(s *world) bool { return s.hosts[n].off || s.hosts[n].live == o+1 }, false); i >= 0 {
				return fmt.Sprintf("%s %s", lost, testNodes[n+1]), i
			}
		}
	}
	if !x.machine {
		return "", 0
	}
	if i := x.stuck((*world).isSettled, true); i >= 0 {
		return unsettled, i
	}
	return "", 0
}

// isSettled reports whether the record names just the nodes on which containers have the address, and no node has yet to take over.
func (s *world) isSettled() bool {
	for n := range s.hosts {
		if h := &s.hosts[n]; s.record.names(n) != (h.live != 0) || h.role == roleTakesOver {
			return false
		}
	}
	return true
}

// stuck returns a world from which no world can be reached that is a goal; -1 if there is none. samePods: no container starts or ends
// on the way, and no ADD begins a claim.
func (x *explorer) stuck(goal func(*world) bool, samePods bool) int {
	can, pods, claims := make([]bool, len(x.worlds)), make([][3]int8, len(x.worlds)), make([]uint8, len(x.worlds))
	for i := range x.worlds {
		s := &x.worlds[i]
		if can[i] = goal(s); samePods {
			for n := range s.hosts {
				h := &s.hosts[n]
				if pods[i][n] = h.live; h.op.kind >= claimAny && h.op.kind <= claimRestart {
					claims[i] |= 1 << n
				}
			}
		}
	}
	for changed := true; changed; {
		changed = false
		for i := len(can) - 1; i >= 0; i-- {
			for _, j := range x.fair[x.first[i]:x.first[i+1]] {
				if !can[i] && can[j] && pods[i] == pods[j] && claims[j]&^claims[i] == 0 {
					can[i], changed = true, true
				}
			}
		}
	}
	return slices.Index(can, false)
}

func (x *explorer) trace(i int) string {
	var lines []string
	for at := x.steps[i]; at.text != ""; at = x.steps[at.from] {
		lines = append(lines, [...]string{"a: ", "b: ", "c: ", noHost: ""}[at.host]+at.text)
	}
	slices.Reverse(lines)
	return strings.Join(lines, "\n")
}

func TestExplore(t *testing.T) {
	for _, r := range []rules{
		{name: "late writes and a fault", late: 1, faults: 1},
		{name: "unused addresses of other nodes", late: 1, faults: 1, asks: true},
		{name: "two late writes", late: 2},
		{name: "spares", faults: 1, spares: true},
		{name: "lists from a cache", late: 1, stale: true},
		{name: "writes arrive twice", late: 1, faults: 1, repeats: true},
		{name: "wrong hints", late: 1, hints: true},
		{name: "wrong hints for spares, and about unused addresses", hints: true, spares: true, asks: true},
		{name: "a claim beside other operations", beside: true, asks: true},
		{name: "addresses requested by name", faults: 1, named: true},
		{name: "two owners", sticky: true},
		{name: "a reservation and a power cut", faults: 1, sticky: true, mixed: true, removal: true, knownOff: true},
		{name: "a node that is off is removed", late: 1, faults: 1, removal: true},
		{name: "a node that is known to be off is removed", late: 1, faults: 1, removal: true, knownOff: true},
		{name: "a removed node returns with its ledger", late: 1, faults: 1, removal: true, returns: true},
		{name: "a node that lives is removed", removal: true, wrongly: true},
		{name: "restored", faults: 1, restore: true},
		{name: "restored, late writes survive", late: 1, restore: true, survive: true},
		{name: "start without the datastore", late: 1, faults: 1, file: true},
		{name: "a machine migrates there and back, and starts again", machine: true, passive: true, restarts: true},
		{name: "a machine migrates between two lists", machine: true, oneWay: true, apart: true},
		{name: "a machine migrates, with a late write", machine: true, restarts: true, late: 1},
		{name: "a machine migrates, with a fault", machine: true, oneWay: true, restarts: true, faults: 1},
		{name: "a machine migrates beside other containers", machine: true, oneWay: true, others: true},
		{name: "a machine migrates among three nodes", machine: true, oneWay: true, third: true},
		{name: "a machine migrates, and a node dies", machine: true, oneWay: true, faults: 1, removal: true},
		{name: "a machine migrates, and a node is known to be off", machine: true, oneWay: true, restarts: true, faults: 1, removal: true, knownOff: true},
		{name: "a machine migrates, and a node that lives is removed", machine: true, oneWay: true, removal: true, wrongly: true},
		{name: "a machine migrates, and the datastore is restored", machine: true, oneWay: true, restarts: true, restore: true},
	} {
		switch {
		case !*deep:
		case r.oneWay:
			r.oneWay = false
		case r.late == 2:
			r.faults++
		default:
			r.late++
		}
		t.Run(r.name, func(t *testing.T) {
			x := &explorer{rules: &r, runner: newRunner(&r)}
			result, i := x.explore()
			t.Logf("%d worlds, %d steps", len(x.worlds), len(x.fair))
			if result != "" {
				t.Errorf("%s:\n%s", result, x.trace(i))
			}
		})
	}
}

// TestExploreFindsMistakes disables one precaution at a time. The exploration has to find
// a violation.
func TestExploreFindsMistakes(t *testing.T) {
	for _, r := range []rules{
		{name: "adopted without a swap", late: 1, faults: 1, broken: noSwapToAdopt},
		{name: "claimed without an answer", late: 1, broken: noConfirm},
		{name: "the ledger last", late: 1, faults: 1, broken: noLedgerFirst},
		{name: "released at any revision", late: 1, faults: 1, broken: noRevision},
		{name: "released under a container", late: 1, faults: 1, broken: noUseCheck},
		{name: "reserved record claimed at any revision", sticky: true, broken: noReservedAt},
		{name: "the reservation is written after the ADD", sticky: true, broken: noRecordFirst},
		{name: "a reservation ends while its owner exists", sticky: true, broken: noOwnerCheck},
		{name: "a living node is removed without time to object", late: 1, removal: true, wrongly: true, broken: noTimeToObject},
		{name: "late claims of a removed node stay", late: 1, faults: 1, removal: true, broken: noMarkAgain},
		{name: "restored, not detected", late: 1, restore: true, broken: noHold},
		{name: "restored, hold shorter than an outage", late: 1, restore: true, broken: noHoldForAll},
		{name: "two operations of a node at a time", late: 1, broken: noTurns},
		{name: "a Sync takes no notice of a claim beside it", beside: true, asks: true, broken: noOverlapCheck},
		{name: "the file last", late: 1, faults: 1, file: true, broken: noFileFirst},
		{name: "the holder drops the standby", machine: true, restarts: true, broken: noKeepStandby},
		{name: "the holder does not hand over", machine: true, restarts: true, broken: noHandOver},
		{name: "a removed holder does not hand over", machine: true, restarts: true, faults: 1, removal: true, knownOff: true, broken: noLeaderHandOver},
		{name: "the take-over drops the source", machine: true, restarts: true, broken: noSwapToTakeOver},
		{name: "the standby drops the holder", machine: true, restarts: true, broken: noKeepHolder},
		{name: "a standby without an answer", machine: true, restarts: true, late: 1, broken: noConfirm},
		{name: "a second standby", machine: true, oneWay: true, restarts: true, third: true, broken: noOneStandby},
		{name: "a standby for another instance", machine: true, restarts: true, broken: noSameInstance},
		{name: "an ADD of another instance", machine: true, broken: noInstanceInADD},
		{name: "another instance beside a standby", machine: true, restarts: true, broken: noWaitForStandby},
		{name: "a standby does not list its records", machine: true, oneWay: true, broken: noListStandby},
		{name: "a removed node stays the standby", machine: true, oneWay: true, faults: 1, removal: true, knownOff: true, broken: noRemoveStandby},
		{name: "both nodes recover as the holder", machine: true, oneWay: true, restore: true, broken: noJoinInRecovery},
		{name: "the standby never takes over", machine: true, oneWay: true, broken: noTakeOver},
	} {
		t.Run(r.name, func(t *testing.T) {
			x := &explorer{rules: &r, runner: newRunner(&r)}
			result, i := x.explore()
			if result != twoHolders && result != notKept && result != unsettled && !strings.HasPrefix(result, lost) {
				t.Fatalf("%d worlds, and nothing found: %s", len(x.worlds), result)
			}
			t.Logf("%s:\n%s", result, x.trace(i))
		})
	}
}
