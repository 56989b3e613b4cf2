package firewall

import (
	"context"
	"net/netip"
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
	// failed is called when the reconciler has ended.
	failed func()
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
}

// setGuarded changes Ruleset.Guarded alone, which takes far less time than apply. Errors are in err.
func (r *rules) setGuarded(ctx context.Context, addrs []netip.Addr) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.reconciler != nil && !slices.Equal(r.want.Guarded, addrs) {
		r.want.Guarded = addrs
		_ = r.reconciler.SetGuarded(ctx, addrs)
	}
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
			r.failed()
		}
		r.mu.Unlock()
	}
}

// watchChains finds chains of others that drop forwarded packets of containers, until ctx ends.
func (t *Task) watchChains(ctx context.Context) {
	changed := t.readAgain
	var watcher sync.WaitGroup
	defer watcher.Wait()
	watcher.Go(func() {
		_ = nftables.WatchBlockingChains(ctx, t.Netns, changed.Notify) // without events they are read every minute
	})
	errs := event.ErrorLog{Log: t.Log}
	_ = reconciler.Loop{Trigger: changed, MinInterval: minChainInterval, Sync: func(ctx context.Context) time.Duration {
		if t.forwards.Load() {
			began := time.Now()
			t.readChains(ctx, &errs)
			// Beside kube-proxy with many thousand Services, it takes long to list the chains, which each new endpoint changes.
			select {
			case <-ctx.Done():
			case <-time.After(min(chainInterval, 10*time.Since(began))):
			}
			return chainInterval
		}
		t.setChains(nil, false)
		return chainInterval
	}}.Run(ctx)
}

// readChains reads the chains and, if the configuration says so, adds a rule to those that drop forwarded packets.
func (t *Task) readChains(ctx context.Context, errs *event.ErrorLog) {
	chains, err := nftables.FindBlockingChains(ctx, t.Netns)
	fixed := false
	for _, c := range chains {
		if c.MarkAccepted || !t.AcceptForwarded {
			continue
		}
		fixErr := c.Fix(ctx, t.Netns)
		if errs.Warn("a chain drops forwarded packets, and no rule could be added to it", fixErr, "chain", c.Name); fixErr == nil {
			t.Log.Info("added a rule to a chain that drops forwarded packets", "chain", c.Name, "command", strings.Join(c.Command, " "))
			fixed = true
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
	differs := t.noBlockingChains != none || !reflect.DeepEqual(t.chains, chains)
	t.chains, t.noBlockingChains = chains, none
	t.mu.Unlock()
	if differs {
		t.wake()
	}
}
