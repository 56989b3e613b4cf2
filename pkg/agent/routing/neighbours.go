package routing

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

const (
	// probeBatch neighbours are probed at a time: by default the kernel's table has 1,024 entries.
	probeBatch = 64
	// probeTimeout is how long answers are waited for: the kernel sends three requests, a second apart.
	probeTimeout = 4 * time.Second
	// pollInterval is how often the kernel's table is read meanwhile.
	pollInterval = 100 * time.Millisecond
	// checkInterval is how often the kernel's table is read for all neighbours, and neighbours with an alternative are probed:
	// otherwise the kernel sends to one that is gone for up to a minute before it notices.
	checkInterval = 5 * time.Second
	// minRetry and maxRetry bound the interval at which unresponsive neighbours are probed. All hosts on the link receive the request.
	minRetry, maxRetry = 10 * time.Second, 10 * time.Minute
)

// prober finds out which neighbours answer.
type prober struct {
	wake event.Trigger
	// changed is called when a neighbour begins or ceases to answer.
	changed func()

	mu           sync.Mutex
	states       map[rtnl.NeighKey]rtnl.NeighState // of all that the plan needs
	alternatives map[rtnl.NeighKey]bool            // those that have one
	queue        []rtnl.NeighKey
	retry        time.Duration
}

func newProber(changed func()) *prober {
	return &prober{wake: event.NewTrigger(), changed: changed, states: make(map[rtnl.NeighKey]rtnl.NeighState)}
}

// setPlan replaces the neighbours by those of a plan. It reports whether there are new ones, which are probed soon.
func (p *prober) setPlan(pl *Plan) (added bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	states := make(map[rtnl.NeighKey]rtnl.NeighState, len(p.states))
	p.alternatives = make(map[rtnl.NeighKey]bool)
	for _, peer := range pl.Peers {
		for _, n := range peer.OnLink {
			state, known := p.states[n]
			if _, twice := states[n]; !known && !twice {
				p.queue, added = append(p.queue, n), true
			}
			states[n] = state
			if peer.Alternatives {
				p.alternatives[n] = true
			}
		}
	}
	p.states = states
	if len(p.queue) > 0 {
		p.retry = minRetry
		p.wake.Notify()
	}
	return added
}

// state returns what is known of a neighbour.
func (p *prober) state(n rtnl.NeighKey) rtnl.NeighState {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.states[n]
}

// run probes until ctx ends.
func (p *prober) run(ctx context.Context, host host) {
	tick := time.NewTicker(checkInterval)
	defer tick.Stop()
	last := time.Now()
	for {
		select {
		case <-ctx.Done():
			return
		case <-p.wake:
		case <-tick.C:
			table := p.read(host, nil)
			p.probe(ctx, host, p.withAlternative(table))
			p.requeue(time.Since(last))
		}
		for batch := p.next(); len(batch) > 0 && ctx.Err() == nil; batch = p.next() {
			p.probe(ctx, host, batch)
			last = time.Now()
		}
	}
}

// next takes a batch from the queue, without those that are no longer needed.
func (p *prober) next() (batch []rtnl.NeighKey) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for len(p.queue) > 0 && len(batch) < probeBatch {
		n := p.queue[0]
		p.queue = p.queue[1:]
		if _, needed := p.states[n]; needed {
			batch = append(batch, n)
		}
	}
	return batch
}

// withAlternative returns the neighbours to check that have an alternative and that the kernel uses. Those without an entry in its
// table are not in use.
func (p *prober) withAlternative(table map[rtnl.NeighKey]rtnl.NeighState) (batch []rtnl.NeighKey) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for n := range p.alternatives {
		if p.states[n] == rtnl.NeighReachable && table[n] != rtnl.NeighUnknown || table[n] == rtnl.NeighReachable {
			batch = append(batch, n)
		}
	}
	return batch
}

// requeue queues the neighbours that did not answer, if the last probe is long enough ago.
func (p *prober) requeue(age time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if age < p.retry {
		return
	}
	p.retry = min(2*p.retry, maxRetry)
	p.queue = nil
	for n, state := range p.states {
		if state != rtnl.NeighReachable {
			p.queue = append(p.queue, n)
		}
	}
}

// probe probes neighbours and waits for their answers. One that cannot be probed stays unknown.
func (p *prober) probe(ctx context.Context, host host, batch []rtnl.NeighKey) {
	if len(batch) == 0 || host.ProbeNeighs(ctx, batch) != nil {
		return
	}
	var table map[rtnl.NeighKey]rtnl.NeighState
	for end := time.Now().Add(probeTimeout); time.Now().Before(end); {
		select {
		case <-ctx.Done():
			return
		case <-time.After(pollInterval):
		}
		table = p.read(host, batch)
		if !slices.ContainsFunc(batch, func(n rtnl.NeighKey) bool { return table[n] == rtnl.NeighUnknown || table[n] == rtnl.NeighProbing }) {
			return
		}
	}
	// While packets are sent to a neighbour, the kernel probes again as soon as it has given up.
	failed := make(map[rtnl.NeighKey]rtnl.NeighState)
	for _, n := range batch {
		if table[n] == rtnl.NeighProbing {
			failed[n] = rtnl.NeighFailed
		}
	}
	p.update(failed, batch)
}

// read copies the states from the kernel's table, and returns them. probed are the neighbours that were probed just now.
func (p *prober) read(host host, probed []rtnl.NeighKey) map[rtnl.NeighKey]rtnl.NeighState {
	p.mu.Lock()
	var interfaces []string
	for n := range p.states {
		if !slices.Contains(interfaces, n.Dev) {
			interfaces = append(interfaces, n.Dev)
		}
	}
	p.mu.Unlock()
	table, err := host.NeighStates(interfaces...)
	if err != nil {
		return nil
	}
	p.update(table, probed)
	return table
}

// update copies states from the kernel's table. There, a neighbour is also reachable after it has sent an ARP request itself. So one that
// had failed and has an alternative counts as reachable only after it has answered a probe.
func (p *prober) update(table map[rtnl.NeighKey]rtnl.NeighState, probed []rtnl.NeighKey) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for n, state := range table {
		before, needed := p.states[n]
		if !needed || state == before || state != rtnl.NeighReachable && state != rtnl.NeighFailed {
			continue
		}
		if before == rtnl.NeighFailed && p.alternatives[n] && !slices.Contains(probed, n) {
			continue
		}
		if before == rtnl.NeighReachable {
			p.retry = minRetry // it may be back soon
		}
		p.states[n] = state
		p.changed()
	}
}
