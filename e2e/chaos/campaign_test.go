package chaos_test

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
)

const (
	hosts   = 3
	workers = 3 // on each host
	// roundFor is how long faults happen before the state is checked.
	roundFor = 25 * time.Second
)

// campaign is the shared state of the test.
type campaign struct {
	*journal
	t       *testing.T
	c       *lab.Cluster
	hosts   []*host
	holders *holders
	seed    uint64
	// until is the end of the round.
	until atomic.Pointer[time.Time]
}

// host is a node, with the attachments that its runtime knows.
type host struct {
	*lab.Node
	x *campaign
	n int // number of the host, from 1
	// gate is held for reading by plugin calls, and for writing by faults that must not
	// overlap with one.
	gate sync.RWMutex
	// boot and port count how often the host was rebooted and its eth1 recreated.
	boot, port atomic.Int32
	// bare is odd while eth1 may lack addresses.
	bare atomic.Int32
	// stay is held for reading while the host must not reboot, and wire while eth1 or its
	// switch port is changed. Both are locked before gate.
	stay sync.RWMutex
	wire sync.Mutex

	mu sync.Mutex
	// live has the attachments with an ADD, and without a successful DEL.
	live map[*attachment]bool
	// lost has the attachments whose namespace was deleted without a DEL.
	lost map[*attachment]bool

	foreign foreign
}

func (x *campaign) over() bool { return time.Now().After(*x.until.Load()) }

// fail reports a violation and logs it in the journal.
func (x *campaign) fail(where, format string, args ...any) {
	what := fmt.Sprintf(format, args...)
	x.note(where, "WRONG: %s", what)
	x.t.Errorf("%s: %s", where, what)
}

func (x *campaign) random(stream uint64, round int) *rand.Rand {
	return rand.New(rand.NewPCG(x.seed, stream<<32|uint64(round)))
}

// TestChaos runs the fault campaign that the package comment describes.
func TestChaos(t *testing.T) {
	seed := *seeded
	for seed == 0 {
		seed = rand.Uint64()
	}
	x := &campaign{journal: newJournal(), t: t, seed: seed, holders: newHolders()}
	t.Logf("seed %d, %s of faults", seed, *duration)
	defer x.report()
	x.setUp()
	stop := x.watch()
	end := time.Now().Add(*duration)
	for round := 1; time.Now().Before(end) && !t.Failed(); round++ {
		x.round(round)
		if !t.Failed() {
			x.quiet(round)
		}
	}
	stop()
	if !t.Failed() {
		x.last()
	}
}

// setUp creates the cluster, its pools and networks.
func (x *campaign) setUp() {
	x.t.Helper()
	x.c = lab.NewCluster(x.t, lab.ClusterConfig{Bin: bin, Nodes: hosts, IPv6: true, Apart: true, Logs: *keep, Prepare: x.prepare,
		Agent: map[string]any{"interfaces": keys{"lan": keys{"name": "eth1"}}}})
	x.c.Apply(append(pools, networks...)...)
}

// prepare mounts a host's file systems and creates the foreign objects.
func (x *campaign) prepare(n *lab.Node) error {
	h := &host{Node: n, x: x, n: len(x.hosts) + 1, live: map[*attachment]bool{}, lost: map[*attachment]bool{}}
	h.boot.Store(1)
	x.hosts = append(x.hosts, h)
	if err := h.mount(); err != nil {
		return err
	}
	return h.foreign.put(h)
}

// round runs the workers and the faults until all faults are undone.
func (x *campaign) round(number int) {
	x.note("", "round %d", number)
	until := time.Now().Add(roundFor)
	x.until.Store(&until)
	var all sync.WaitGroup
	for i, h := range x.hosts {
		for w := range workers {
			all.Go(func() {
				(&worker{host: h, choose: x.random(uint64(100+10*i+w), number), name: fmt.Sprintf("w%d", w)}).run(number)
			})
		}
		all.Go(func() { (&nemesis{x, x.random(uint64(10+i), number)}).harm(h, ofState) })
		all.Go(func() { (&nemesis{x, x.random(uint64(20+i), number)}).harm(h, ofKernel) })
	}
	all.Go(func() { (&nemesis{x, x.random(1, number)}).harm(nil, ofCluster) })
	all.Wait()
}

// report prints the summary of the run.
func (x *campaign) report() {
	x.t.Logf("seed %d, %s: %s", x.seed, time.Since(x.began).Round(time.Second), x.summary())
	if x.t.Failed() {
		x.t.Logf("the end of the journal:\n%s", x.ending(100))
	}
	if *keep != "" {
		if err := x.write(*keep); err != nil {
			x.t.Error(err)
		}
	}
}
