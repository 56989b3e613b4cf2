package crash_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/containernetworking/cni/libcni"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

const (
	stormRounds  = 400
	stormWorkers = 8
	// Each worker has two containers: it uses one while the other may still have the
	// remains of a killed call.
	stormContainers = 2 * stormWorkers
	// stormPool has one address more than there are containers.
	stormPool = `{"type": "underlay", "ranges": [
		[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.26"}],
		[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::10", "rangeEnd": "2001:db8::20"}]]}`
)

// TestCrashStorm kills ADDs and DELs of eight workers on one host that has hardly more
// addresses than they need. It does not run in parallel with other tests of this package.
// CRASH_SEED repeats the random choices of a run, but not its timing.
func TestCrashStorm(t *testing.T) {
	rounds := stormRounds
	if testing.Short() {
		rounds /= 10
	}
	s := newStorm(t)
	began := time.Now()
	s.run(rounds)
	t.Logf("seed %d, %v: %d ADDs succeeded, and in %d of %d rounds a plugin died: %s",
		s.seed, time.Since(began).Round(time.Second), s.added.Load(), s.died.Load(), rounds, &s.kills)
	if t.Failed() {
		return // cancelled before the rounds were over
	}
	s.settle()
	if int(s.died.Load()) < rounds/3 || int(s.added.Load()) < rounds/3 {
		t.Error("too few successful ADDs or kills")
	}
	for _, kind := range s.kinds {
		for _, f := range slices.Concat(kind.add, kind.del) {
			if s.kills.kills[f.point] == 0 && rounds == stormRounds {
				t.Errorf("nothing was killed at %s", f.point)
			}
		}
	}
}

// storm is the state that the workers share.
type storm struct {
	t          *testing.T
	h          *lab.Host
	bin        string
	kinds      []stormKind
	containers []*stormContainer
	before     []lab.Link // the host's links before the test
	seed       uint64

	kills tally
	died  atomic.Int64 // rounds in which a plugin was killed
	added atomic.Int64 // successful ADDs

	mu     sync.Mutex
	holder map[netip.Addr]string // container ID
}

// stormContainer belongs to one worker.
type stormContainer struct {
	*lab.Namespace
	// owed is the cleanup that must run before the container is used again.
	owed func() error
}

func (c *stormContainer) settle() error {
	if c.owed == nil {
		return nil
	}
	owed := c.owed
	c.owed = nil
	return owed()
}

// anyTime is not a failpoint: the runtime kills the plugin after a random time, which
// also covers steps without a failpoint.
var anyTime = fault{point: "any time"}

// longest exceeds the duration of a call.
const longest = 40 * time.Millisecond

// stormKind is a configuration with the failpoints that its calls pass.
type stormKind struct {
	conf     string
	add, del []fault
}

func newStorm(t *testing.T) *storm {
	t.Helper()
	seed := rand.Uint64()
	if given := os.Getenv("CRASH_SEED"); given != "" {
		var err error
		if seed, err = strconv.ParseUint(given, 10, 64); err != nil {
			t.Fatal(err)
		}
	}
	h := e2etest.OneHost(t)
	s := &storm{t: t, h: h, bin: e2etest.Faulty(t), seed: seed, before: e2etest.HostLinks(t, h), holder: make(map[netip.Addr]string)}
	n, rt := e2etest.NewContainer(t, h, "first")
	first := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Station: e2etest.Station{Namespace: n}, Runtime: rt}
	for _, more := range []e2etest.Keys{{}, {"hostAccess": true}} {
		more["ipam"] = json.RawMessage(stormPool)
		first.Conf = e2etest.Conf(t, h, more)
		first.Add() // creates the ledger
		first.Del()
		add, del := faults(t, h, "ADD", first.Conf, rt, false), faults(t, h, "DEL", first.Conf, rt, false)
		s.kinds = append(s.kinds, stormKind{first.Conf, append(add, anyTime), append(del, anyTime)})
	}
	for i := range stormContainers {
		n, _ := e2etest.NewContainer(t, h, fmt.Sprintf("c%d", i))
		s.containers = append(s.containers, &stormContainer{Namespace: n})
	}
	return s
}

// run distributes the rounds to the workers.
func (s *storm) run(rounds int) {
	s.t.Helper()
	next := make(chan int)
	var wg sync.WaitGroup
	for w := range stormWorkers {
		wg.Go(func() {
			for round := range next {
				c := s.containers[2*w+round%2]
				if s.t.Failed() {
					continue
				}
				if err := s.round(c, round); err != nil {
					s.t.Errorf("round %d in %s: %v", round, c.ID, err)
				}
			}
		})
	}
	for round := range rounds {
		next <- round
	}
	close(next)
	wg.Wait()
}

// settle finishes the cleanup of killed calls, after which nothing is left.
func (s *storm) settle() {
	s.t.Helper()
	var all []*lab.Namespace
	for _, c := range s.containers {
		e2etest.WantOK(s.t, "cleanup of "+c.ID, c.settle())
		all = append(all, c.Namespace)
	}
	e2etest.WantNothing(s.t, s.h, s.before, all...)
}

// round runs the life of an attachment: one or two ADDs and up to two DELs, any of which
// may be killed, then a DEL that is not. The DELs may be postponed.
func (s *storm) round(c *stormContainer, round int) error {
	if err := c.settle(); err != nil {
		return fmt.Errorf("postponed cleanup: %w", err)
	}
	choose := rand.New(rand.NewPCG(s.seed, uint64(round)))
	a := &stormAttachment{storm: s, at: c.Namespace, choose: choose, kind: s.kinds[choose.IntN(len(s.kinds))]}
	a.rt = &libcni.RuntimeConf{ContainerID: fmt.Sprintf("r%d", round), NetNS: c.Path, IfName: "eth0"}
	if choose.IntN(2) == 0 {
		// Without its own MAC, the container's MAC derives from its address. The kernel
		// allows each MAC only once on a parent, which would hide a duplicate address.
		a.rt.Args = [][2]string{{"MAC", fmt.Sprintf("02:00:00:00:%02x:%02x", round>>8, round&0xff)}}
	}
	if err := a.attach(); err != nil {
		return err
	}
	switch choose.IntN(3) {
	case 0: // stays attached for now
		c.owed = func() error { return errors.Join(a.detachBadly(), a.detach()) }
		return nil
	case 1: // stays half deleted for now
		c.owed = a.detach
		return a.detachBadly()
	}
	return errors.Join(a.detachBadly(), a.detach())
}

// stormAttachment is the attachment of one round.
type stormAttachment struct {
	*storm
	at     *lab.Namespace
	rt     *libcni.RuntimeConf
	kind   stormKind
	choose *rand.Rand
	died   bool // one of its calls was killed
}

// call runs the verb and may kill the plugin at one of points.
func (a *stormAttachment) call(verb string, points []fault) ([]netip.Addr, error) {
	var f fault
	if len(points) > 0 && a.choose.IntN(3) > 0 {
		f = points[a.choose.IntN(len(points))]
	}
	ctx, cancel := a.t.Context(), func() {}
	if f == anyTime {
		ctx, cancel = context.WithTimeout(ctx, time.Duration(a.choose.Int64N(int64(longest))))
	}
	defer cancel()
	addrs, err := e2etest.CallWith(ctx, a.h, a.bin, f.env(), verb, a.kind.conf, a.rt)
	switch {
	case f.at != "" && killed(err), ctx.Err() != nil && silenced(err):
		a.kills.add(f)
		if !a.died {
			a.storm.died.Add(1)
		}
		a.died = true
		return nil, a.recorded()
	case err != nil:
		return nil, fmt.Errorf("%s (fault %q): %w", verb, f, err)
	}
	return addrs, nil
}

func (a *stormAttachment) attach() error {
	var had []netip.Addr
	for range 1 + a.choose.IntN(2) {
		got, err := a.call("ADD", a.kind.add)
		switch {
		case err != nil:
			return err
		case got == nil:
			continue
		case had != nil && !slices.Equal(had, got):
			return fmt.Errorf("the repeated ADD returned %v, the first %v", got, had)
		}
		had = got
		a.added.Add(1)
		if err := a.claim(got); err != nil {
			return err
		}
	}
	return nil
}

func (a *stormAttachment) detachBadly() error {
	a.leave()
	for range a.choose.IntN(3) {
		if _, err := a.call("DEL", a.kind.del); err != nil {
			return err
		}
	}
	return nil
}

func (a *stormAttachment) detach() error {
	if _, err := a.call("DEL", nil); err != nil {
		return err
	}
	_, links, err := inside(a.at)
	if err == nil && links != 1 {
		err = errors.New("a link is left after DEL")
	}
	return err
}

// claim checks the addresses that an ADD returned: no other attachment has them, and no
// link in another container still carries them. If an ADD was killed or a DEL has begun,
// the addresses must stay allocated as long as the link exists.
func (a *stormAttachment) claim(addrs []netip.Addr) error {
	a.mu.Lock()
	for _, addr := range addrs {
		if other := a.holder[addr]; other != "" && other != a.rt.ContainerID {
			a.mu.Unlock()
			return fmt.Errorf("ADD returned %s, and %s has it", addr, other)
		}
		a.holder[addr] = a.rt.ContainerID
	}
	a.mu.Unlock()
	for _, c := range a.containers {
		carried, _, err := inside(c.Namespace)
		if err != nil {
			return err
		}
		for _, addr := range addrs {
			if slices.Contains(carried, addr) != (c.Namespace == a.at) {
				return fmt.Errorf("ADD returned %s; in %s there is %v", addr, c.ID, carried)
			}
		}
	}
	return nil
}

// recorded checks that the ledger still has the addresses of the link of a killed call.
// Otherwise other containers would get them.
func (a *stormAttachment) recorded() error {
	carried, _, err := inside(a.at)
	if err != nil || len(carried) == 0 {
		return err
	}
	rec, _, _, err := e2etest.LedgerOf(a.h).Attachment(a.t.Context(), ipam.AttachmentID{Network: "lan", ContainerID: a.rt.ContainerID, IfName: "eth0"})
	for _, addr := range carried {
		if !slices.Contains(rec.Addresses, addr) {
			err = errors.Join(err, fmt.Errorf("a link has %s, and the ledger has only %v", addr, rec.Addresses))
		}
	}
	return err
}

// leave records that a DEL has begun: from now on, other containers may get the addresses
// that it releases.
func (a *stormAttachment) leave() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for addr, holder := range a.holder {
		if holder == a.rt.ContainerID {
			delete(a.holder, addr)
		}
	}
}

// inside returns the container's addresses except link-local ones, and the number of its
// links, without starting a process.
func inside(n *lab.Namespace) (addrs []netip.Addr, links int, err error) {
	err = n.Do(func() error {
		list, err := net.Interfaces()
		if err != nil {
			return err
		}
		links = len(list)
		prefixes, err := net.InterfaceAddrs()
		if err != nil {
			return err
		}
		for _, p := range prefixes {
			addr, _ := netip.AddrFromSlice(p.(*net.IPNet).IP)
			if addr = addr.Unmap(); addr.IsGlobalUnicast() {
				addrs = append(addrs, addr)
			}
		}
		return nil
	})
	return addrs, links, err
}
