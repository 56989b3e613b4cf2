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

type found struct {
	from int32
	host int8 // 2 for none
	text string
}

// next calls add with all worlds that can follow.
func (x *explorer) next(s *world, add func(t *world, fair bool, host int8, text string)) {
	for n := range s.hosts {
		// Only the node itself sees changes of its ledger, so they need not be
		// interleaved with other steps.
		if x.beside && n == 0 {
			continue // its other operation sees them, and may read what the other node writes meanwhile
		}
		if s.hosts[n].op.call.kind >= addBlock || n == 0 && s.second.call.kind >= addBlock {
			x.nextOfHost(s, int8(n), add)
			return
		}
	}
	for n := range s.hosts {
		x.nextOfHost(s, int8(n), add)
	}
	for i, c := range s.late {
		if c.kind != noCall {
			t := *s
			t.late[i] = call{}
			add(&t, true, 2, "a late write is lost")
			x.write(&t, c)
			add(&t, true, 2, "a late "+callNames[c.kind]+" arrives")
		}
	}
	if s.promised != 0 && s.hosts[0].live != s.promised+1 && s.hosts[1].live != s.promised+1 {
		t := *s
		t.promised = 0
		add(&t, true, 2, "the owner is deleted")
	}
	if x.restore {
		x.backup(s, add)
	}
	if x.stale && s.old != s.record {
		t := *s
		t.old = s.record
		add(&t, true, 2, "the cache catches up")
	}
}

// backup creates a backup, and later restores the datastore from it.
func (x *explorer) backup(s *world, add func(*world, bool, int8, string)) {
	t := *s
	switch s.phase {
	case noBackup:
		t.phase, t.old = backup, s.record
		add(&t, false, 2, "a backup is made")
	case backup:
		t.phase, t.record, t.old = restored, s.old, record{}
		if !x.survive {
			t.late = [2]call{}
		}
		for n := range t.hosts {
			t.hosts[n].op, t.hosts[n].memory = operation{}, memory{hold: mustRecover}
			if x.broken == noHold {
				t.hosts[n].memory.hold = normal
			}
		}
		add(&t, false, 2, "the datastore is restored")
	}
}

var callNames = [...]string{askHint: "hint", readBlock: "read", listBlocks: "list", createBlock: "create", updateBlock: "swap", deleteBlock: "delete",
	addBlock: "AddBlock", addReserved: "AddReserved", stopAllocating: "StopAllocating", removeBlock: "RemoveBlock", setBlocks: "SetBlocks"}

var opNames = [...]string{syncIdle: "Sync, no spares needed", syncBusy: "Sync, a spare needed", claimAny: "Claim", claimNamed: "Claim of the address",
	removeOther: "RemoveNode of the other", recoverAll: "Recover", endReservations: "EndReservations"}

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
		t.hosts[n].live = 0
		t.hosts[n].block.owner = 0
		if h.block.reserved != notReserved {
			t.hosts[n].block.owner, t.hosts[n].block.reserved = h.live-1, reservedUsed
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
	x.operate(s, n, add)
	if (x.broken == noTurns || x.beside) && n == 0 {
		t := *s
		t.hosts[n].op, t.second = t.second, t.hosts[n].op
		operate := x.operate
		if x.beside && t.hosts[n].op.kind == noOp {
			operate = x.startClaim
		}
		operate(&t, n, func(t *world, fair bool, n int8, text string) {
			u := *t
			u.hosts[n].op, u.second = u.second, u.hosts[n].op
			add(&u, fair, n, "meanwhile "+text)
		})
	}
	x.accidents(s, n, add)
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
			t.hosts[1-n].removed = false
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
	if (n == 0 || s.hosts[0].off) && s.record.rev != 0 && s.record.node == 0 && (s.promised == 0 || x.broken == noOwnerCheck) {
		begin(endReservations, 0)
	}
	if h.file && !h.block.claimed {
		t := *s
		t.hosts[n].block = ledgerBlock{claimed: true}
		add(&t, false, n, "starts with its file, without the datastore")
	}
	if s.hosts[1-n].removed {
		begin(removeOther, 0)
	}
	if h.memory.marked != 0 && !h.memory.since && (!s.hosts[1-n].has() || s.hosts[1-n].off || x.broken == noTimeToObject) {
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
	for n := range s.hosts {
		h := &s.hosts[n]
		if h.memory.hold != normal && h.op.kind != noOp {
			return false
		}
		if h.has() && !(s.record.node == int8(n)+1 && s.record.rev == h.block.rev && h.block.claimed) {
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
		if c.record.node != 0 && r.node != c.record.node || c.record.owner != 0 && r.owner != c.record.owner {
			r = record{}
		}
		a := answer{record: r}
		if r.rev == 0 && c.kind == readBlock {
			a.code = notFound
		}
		t := *s
		resume(&t, a, name)
	case createBlock, updateBlock, deleteBlock:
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
		if h.live == 0 || h.live-1 == c.record.owner {
			h.block.reserved = c.record.reserved
		}
	case stopAllocating:
		if !h.block.claimed || h.live != 0 && x.broken != noUseCheck {
			return answer{code: refused}
		}
		h.block.releasing = x.broken != noLedgerFirst
	case removeBlock:
		h.block, h.file = ledgerBlock{}, h.file && x.broken != noFileFirst
	case setBlocks:
		h.file = c.record.marked || h.file && x.broken == noFileFirst
	}
	return answer{}
}

// accidents adds the faults: a killed agent, a lost ledger, and a host that goes down.
func (x *explorer) accidents(s *world, n int8, add func(*world, bool, int8, string)) {
	h := s.hosts[n]
	if x.wrongly && !h.removed {
		t := *s
		t.hosts[n].removed = true
		add(&t, true, n, "is removed by an operator")
	}
	if s.faults >= x.faults {
		return
	}
	happens := func(after host, text string) {
		t := *s
		t.faults++
		t.hosts[n] = after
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

func (s *world) newLedger() int8 { return max(s.hosts[0].ledger, s.hosts[1].ledger) + 1 }

// revisions calls f for each revision that is stored anywhere.
func (s *world) revisions(f func(*int8)) {
	f(&s.record.rev)
	f(&s.old.rev)
	for i := range s.late {
		f(&s.late[i].record.rev)
	}
	for _, op := range []*operation{&s.hosts[0].op, &s.hosts[1].op, &s.second} {
		f(&op.call.record.rev)
		for j := range op.answers[:op.n] {
			f(&op.answers[j].record.rev)
			f(&op.answers[j].block.rev)
		}
	}
	for i := range s.hosts {
		f(&s.hosts[i].block.rev)
		f(&s.hosts[i].memory.marked)
	}
}

// normalize renumbers revisions in the order in which they are found, because only their
// equality matters.
func (s *world) normalize() {
	if s.late[1].kind != noCall && (s.late[0].kind == noCall || s.late[0].kind > s.late[1].kind) {
		s.late[0], s.late[1] = s.late[1], s.late[0]
	}
	var to [128]int8
	last := int8(0)
	s.revisions(func(n *int8) {
		if *n != 0 && to[*n] == 0 {
			last++
			to[*n] = last
		}
		*n = to[*n]
	})
}

const (
	limit = 10_000_000 // worlds

	twoHolders = "two running containers have the address"
	notKept    = "an owner that exists has had the address, and the record is not reserved for it"
	lost       = "there is an owner that can never get the address on node"
)

// explore visits all worlds. It returns a description of the first violation and the
// index of its world.
func (x *explorer) explore() (string, int) {
	x.seen, x.seed = make(map[uint64]int32), maphash.MakeSeed()
	start := world{hosts: [2]host{{ledger: 1}, {ledger: 2}}}
	x.worlds, x.steps = []world{start}, []found{{}}
	x.seen[maphash.Comparable(x.seed, start)] = 0
	for i := 0; i < len(x.worlds); i++ {
		s := x.worlds[i]
		if s.hosts[0].live != 0 && s.hosts[1].live != 0 {
			return twoHolders, i
		}
		if s.promised != 0 && (s.record.owner != s.promised || s.record.reserved == notReserved) {
			return notKept, i
		}
		if len(x.worlds) > limit {
			return "too many worlds", i
		}
		x.first = append(x.first, int32(len(x.fair)))
		x.next(&s, func(t *world, fair bool, host int8, text string) {
			u := *t
			u.normalize()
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
	for n := range x.worlds[0].hosts {
		for _, o := range x.owners() {
			if i := x.stuck(n, o); i >= 0 {
				return fmt.Sprintf("%s %s", lost, testNodes[n+1]), i
			}
		}
	}
	return "", 0
}

// stuck returns a world from which a running node can never get the address for an owner.
func (x *explorer) stuck(n int, owner int8) int {
	can := make([]bool, len(x.worlds))
	for i := range x.worlds {
		h := &x.worlds[i].hosts[n]
		can[i] = h.off || h.live == owner+1
	}
	for changed := true; changed; {
		changed = false
		for i := len(can) - 1; i >= 0; i-- {
			for _, j := range x.fair[x.first[i]:x.first[i+1]] {
				if !can[i] && can[j] {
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
		lines = append(lines, [...]string{"a: ", "b: ", ""}[at.host]+at.text)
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
	} {
		if *deep && r.late == 2 {
			r.faults++
		} else if *deep {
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
	} {
		t.Run(r.name, func(t *testing.T) {
			x := &explorer{rules: &r, runner: newRunner(&r)}
			result, i := x.explore()
			if result != twoHolders && result != notKept && !strings.HasPrefix(result, lost) {
				t.Fatalf("%d worlds, and nothing found: %s", len(x.worlds), result)
			}
			t.Logf("%s:\n%s", result, x.trace(i))
		})
	}
}
