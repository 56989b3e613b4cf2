package routing

import (
	"context"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/reconciler"
)

const (
	// chainInterval is how often chains of others are read without an event, and nftables is opened again after an error.
	chainInterval = time.Minute
	// minChainInterval is the shortest time between two reads: others may change their rules all the time.
	minChainInterval = 2 * time.Second
)

// rules keeps the nftables table.
type rules struct {
	netns *netns.NS

	mu         sync.Mutex
	want       nftables.Ruleset
	reconciler *nftables.Reconciler // nil until nftables is open
	started    chan struct{}        // closed when there is a reconciler
	openErr    error
	openedAt   time.Time
	errs       event.ErrorLog
}

// apply keeps the table as in want. Errors are in err.
func (r *rules) apply(ctx context.Context, want nftables.Ruleset) {
	r.mu.Lock()
	defer r.mu.Unlock()
	same := reflect.DeepEqual(r.want, want)
	r.want = want
	if r.reconciler == nil {
		if time.Since(r.openedAt) < chainInterval && same {
			return
		}
		r.openedAt = time.Now()
		if r.reconciler, r.openErr = nftables.New(nftables.Config{Netns: r.netns}); r.openErr != nil {
			r.reconciler = nil
			r.logLocked(r.openErr)
			return
		}
		close(r.startedLocked())
		same = false
	}
	if !same {
		_ = r.reconciler.Apply(ctx, want)
		if len(want.Masquerade) > 0 {
			_ = r.netns.Do(func() error { nftables.SetConntrackLiberal(); return nil })
		}
	}
	r.logLocked(r.reconciler.Err())
}

// logLocked logs an error, unless there are no rules to write.
func (r *rules) logLocked(err error) {
	if reflect.DeepEqual(r.want, nftables.Ruleset{}) {
		err = nil
	}
	r.errs.Warn("the nftables table is not up to date: packets may not be masqueraded, and a firewall may drop forwarded ones", err)
}

func (r *rules) startedLocked() chan struct{} {
	if r.started == nil {
		r.started = make(chan struct{})
	}
	return r.started
}

// err returns why the table is not as it has to be.
func (r *rules) err() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.reconciler != nil {
		return r.reconciler.Err()
	}
	if reflect.DeepEqual(r.want, nftables.Ruleset{}) {
		return nil // a host without rules does not need nftables
	}
	return r.openErr
}

// run updates the table until ctx ends. It stays in the kernel.
func (r *rules) run(ctx context.Context) {
	for {
		r.mu.Lock()
		started := r.startedLocked()
		r.mu.Unlock()
		select {
		case <-ctx.Done():
			return
		case <-started:
		}
		err := r.reconciler.Run(ctx)
		r.mu.Lock()
		r.reconciler.Close()
		r.reconciler, r.started, r.openErr = nil, nil, err
		if ctx.Err() == nil {
			r.logLocked(err)
		}
		r.mu.Unlock()
	}
}

// watchChains finds chains of others that drop forwarded packets of containers, until ctx ends.
func (t *Task) watchChains(ctx context.Context) {
	changed := event.NewTrigger()
	var watcher sync.WaitGroup
	defer watcher.Wait()
	watcher.Go(func() {
		_ = nftables.WatchBlockingChains(ctx, t.Netns, changed.Notify) // without events they are read every minute
	})
	logged := make(map[string]bool)
	_ = reconciler.Loop{Trigger: changed, MinInterval: minChainInterval, Sync: func(ctx context.Context) time.Duration {
		if s := t.current(); s.plan != nil && len(s.plan.PoolPrefixes)+len(s.snapshot.WithServices) > 0 {
			began := time.Now()
			t.readChains(ctx, logged)
			// Beside kube-proxy with many thousand Services, it takes long to list the chains, which each new endpoint changes.
			select {
			case <-ctx.Done():
			case <-time.After(min(chainInterval, 10*time.Since(began))):
			}
			return chainInterval
		}
		t.setChains(nil, false)
		return minChainInterval
	}}.Run(ctx)
}

// readChains reads the chains and, if the configuration says so, adds a rule to those that drop forwarded packets. logged has the
// names of those that were logged.
func (t *Task) readChains(ctx context.Context, logged map[string]bool) {
	chains, err := nftables.FindBlockingChains(ctx, t.Netns)
	for name := range logged {
		if !slices.ContainsFunc(chains, func(c nftables.BlockingChain) bool { return c.Name == name }) {
			delete(logged, name)
		}
	}
	fixed := false
	for _, c := range chains {
		switch {
		case c.MarkAccepted:
			delete(logged, c.Name)
		case t.AcceptForwarded:
			if ferr := c.Fix(ctx, t.Netns); ferr != nil {
				if !logged[c.Name] {
					t.Log.Warn("a chain drops forwarded packets, and no rule could be added to it", "chain", c.Name, "err", ferr)
				}
				logged[c.Name] = true
				continue
			}
			t.Log.Info("added a rule to a chain that drops forwarded packets", "chain", c.Name, "command", strings.Join(c.Command, " "))
			fixed = true
		case !logged[c.Name]:
			logged[c.Name] = true
			t.Log.Warn(c.String(), "chain", c.Name)
		}
	}
	if fixed {
		chains, err = nftables.FindBlockingChains(ctx, t.Netns)
	}
	if err != nil && ctx.Err() == nil {
		t.Log.Debug("not all chains were read that may drop forwarded packets", "err", err)
	}
	t.setChains(chains, len(chains) == 0 && err == nil)
}

// setChains sets the chains that may drop forwarded packets. none: all were read, and there are none.
func (t *Task) setChains(chains []nftables.BlockingChain, none bool) {
	t.mu.Lock()
	differs := t.noBlockingChains != none
	t.chains, t.noBlockingChains = chains, none
	t.mu.Unlock()
	if differs {
		t.changed.Notify()
	}
}
