// Package blocks is the agent's task that makes this node a member of the cluster. It registers the node in the datastore, gives
// the ledger the cluster's pools, and has package block claim, adopt and release blocks.
//
//   - While the datastore cannot be reached, the ledger goes on with the blocks that it has.
//   - One agent at a time runs with a node's identity: it holds the session "node/<ID>". Without the session nothing is claimed.
//   - The agent that holds the session "leader" also runs the controller. On Kubernetes that is a program of its own.
package blocks

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/hints"
	"github.com/underlay-cni/underlay/pkg/stream"
)

const (
	// electionInterval is how often an agent tries to become the leader; electionPerNode is added for each node, so that the
	// datastore gets about as many requests in a large cluster.
	electionInterval, electionPerNode = 10 * time.Second, 20 * time.Millisecond
	// twinTimeout is when an agent stops trying to connect because another one runs with its identity. Otherwise it would take over the
	// blocks that containers of the other host use, as soon as that host is cut off.
	twinTimeout = time.Minute
	// minDelay and maxDelay bound the time to the next attempt to connect. After a boot, datastore.SessionTTL is added.
	minDelay, maxDelay = time.Second, 5 * time.Second
	// leaveTimeout is how long the release of unused blocks may take while the node shuts down.
	leaveTimeout = 5 * time.Second
	// claimPatience is how long after the loss of the datastore, or the start, an ADD still waits for it. nerdctl starts one container after
	// the other, so each would wait.
	claimPatience = 30 * time.Second
	// claimInterval is the pause between the attempts of a claim that fails temporarily.
	claimInterval = 200 * time.Millisecond
)

// Config of a Task. The first six fields are required.
type Config struct {
	Backend datastore.Backend
	// State has what the Backend says, for claims and for the session, which outlast a Sync.
	State  *state.Store
	Ledger *ledger.Ledger
	Node   datastore.NodeID
	// StateFile is the path of node.json.
	StateFile string
	Log       *slog.Logger
	// Hostname is a label of the node for people.
	Hostname string
	// ByAddress: the addresses of the host choose among the ranges of a pool. Without it, the task does not watch the host, as
	// where many nodes share one process.
	ByAddress bool
	// Notify is called for each event of a block; for a Conflict once.
	Notify func(block.EventType, datastore.BlockSpec)
	// Registry takes the metrics; nil for none.
	Registry prometheus.Registerer
	// Controller gives hints; nil on plain hosts.
	Controller *stream.Client
	// Lead is Run of a controller.Controller, which runs while this node is connected; nil if another program leads.
	Lead func(ctx context.Context, holder string, interval func() time.Duration) error
}

// Task makes this node a member of the cluster; see the package comment.
type Task struct {
	Config
	// Client writes to the datastore.
	Client    datastore.Client
	manager   *block.Manager
	hints     *hints.Client
	file      *stateFile
	wasMember atomic.Bool // node.json existed at the start, or this node has registered since
	metrics   metrics

	// wake has Sync called. synced wakes the goroutine of the session after a Sync; that one writes to the datastore.
	wake    func()
	synced  event.Trigger
	running sync.WaitGroup
	// written are the pools that the ledger has.
	written ledgerPools

	// known are the UIDs of the last pools by name, and noClaimsBefore is for block.Pool, by UID. Only setPools uses them.
	known          map[string]string
	noClaimsBefore map[string]time.Time
	// onLink has ipam.Pool.OnLink by the UID of the pool. Only setPools uses it.
	onLink map[string][]netip.Prefix
	// session of this node, which connect opens.
	session datastore.Session

	mu        sync.Mutex
	err       error                        // why this node is not connected; nil while it is
	doubt     func() error                 // Err of the session in which this node has registered
	errSince  time.Time                    // when err was last nil, or the start
	pools     map[string]block.Pool        // in use, by UID
	reasons   map[string]datastore.Problem // why others are not, by name
	node      datastore.NodeSpec           // what peers need to know of this node
	conflicts map[string]conflict          // by the name of the block
	claimErrs event.ErrorLog
}

// conflict is another node's block whose addresses containers of this node use.
type conflict struct {
	datastore.BlockSpec
	// doubted: a sync of its pool has begun, and has not found it again yet.
	doubted bool
}

var errConnecting = errors.New("the agent has just started")

// New makes a Task.
func New(c Config) (*Task, error) {
	t := &Task{
		Config: c, Client: datastore.Client{Backend: c.Backend}, file: &stateFile{path: c.StateFile, errs: event.ErrorLog{Log: c.Log}},
		synced: event.NewTrigger(), wake: func() {}, metrics: newMetrics(c.Registry), err: errConnecting, errSince: time.Now(),
		known: make(map[string]string), noClaimsBefore: make(map[string]time.Time), onLink: make(map[string][]netip.Prefix),
		node: datastore.NodeSpec{Hostname: c.Hostname}, conflicts: make(map[string]conflict),
		claimErrs: event.ErrorLog{Log: c.Log}, hints: hints.NewClient(c.Controller),
	}
	if c.Registry != nil {
		c.Registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "underlay_datastore_connected", Help: "1 if this node is connected to the datastore."},
			func() float64 {
				if t.Err() != nil {
					return 0
				}
				return 1
			}),
			prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "underlay_block_conflicts", Help: "Blocks of other nodes whose addresses containers of this node use."}, t.countConflicts),
			poolMetrics{t})
	}
	have, found, err := ReadState(c.StateFile, c.Node)
	t.file.want = have
	t.wasMember.Store(found)
	if have.Machines {
		c.State.FollowStandbys()
	}
	if err != nil {
		c.Log.Warn("node.json cannot be read: this node takes its blocks as if the datastore had been restored", "err", err)
	}
	for _, p := range t.file.want.Pools {
		t.known[p.Name], t.onLink[p.UID] = p.UID, p.OnLink
	}
	t.manager, err = block.New(block.Config{Ledger: c.Ledger, Datastore: t.Client, Node: c.Node, Pools: t.Pools, Store: t.file, Notify: t.notify,
		Hints: t.hints.Hint, HasMachines: t.file.hasMachines,
		Cached: func() ([]datastore.Block, bool) { own := t.cluster().OwnBlocks; return own, own != nil }})
	return t, err
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	s := state.Schedule{Name: "blocks", Failure: "cannot write the cluster pools to the ledger", MinInterval: 5 * time.Millisecond,
		On: state.Pools | state.Nodes | state.OwnBlocks | state.OwnState | state.LedgerBlocks | state.RoutingResult | state.SegmentsResult | rangeInputs}
	if !t.ByAddress {
		s.On &^= state.Interfaces
	}
	return s
}

// Sync implements state.Task. It gives the ledger the pools. The goroutine of the session does the rest, since that ends
// with the session.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	_, hasLabels := now.Labels()
	if now.Cluster.Synced && hasLabels && now.Changed.Has(rangeInputs) || (t.written.ledger != now.Ledger.ID || t.written.stale != t.setsAreStale()) && t.Pools() != nil {
		if err = t.setPools(ctx, now); err == nil {
			out.Ranges = &state.Ranges{Pools: make(map[string]ipam.Pool)}
			for _, p := range t.written.pools {
				out.Ranges.Pools[p.Name] = p
			}
		}
	}
	t.mu.Lock()
	if now.Routing != nil && now.Routing.Addresses != nil {
		t.node.Addresses = now.Routing.Addresses
	}
	if now.Segments != nil {
		t.node.Segments = now.Segments.VTEPs
	}
	away, membership := t.err, &state.Membership{}
	for _, name := range slices.Sorted(maps.Keys(t.conflicts)) {
		membership.Conflicts = append(membership.Conflicts, t.conflicts[name].BlockSpec)
	}
	t.mu.Unlock()
	t.synced.Notify()
	out.Membership, out.Pending = membership, away != nil
	if away != nil {
		out.Membership.Reason = away.Error()
	}
	if away != nil && !errors.Is(away, errConnecting) {
		out.Problem("NotConnected", "not connected to the datastore; the node goes on with the blocks that it has: "+away.Error(),
			`check the datastore, and "datastore" in underlayd.json`)
	}
	return out, err
}

// cluster returns what the datastore said last.
func (t *Task) cluster() state.Cluster { return t.State.Snapshot().Cluster }

// Pools that are in use, by UID.
func (t *Task) Pools() map[string]block.Pool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.pools
}

// Err says why this node is not connected to the datastore; nil while it is.
func (t *Task) Err() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.err == nil {
		return t.doubt()
	}
	return t.err
}

// Start implements state.Starter: it keeps this node registered.
func (t *Task) Start(ctx context.Context, wake func()) error {
	t.wake = wake
	t.running.Go(func() { t.stayConnected(ctx) })
	if t.Controller != nil {
		t.running.Go(func() { t.followController(ctx) })
	}
	return nil
}

// Stop implements state.Stopper. A node that shuts down releases its unused blocks.
func (t *Task) Stop(ctx context.Context) error {
	t.running.Wait()
	if t.session == nil {
		return nil
	}
	if node := t.State.Snapshot().Node; node != nil && node.ShutsDown {
		leaving, cancel := context.WithTimeout(ctx, leaveTimeout)
		defer cancel()
		if err := t.manager.Leave(leaving); err != nil {
			t.Log.Warn("not all unused blocks of this node are released", "err", err)
		}
	}
	closing, cancel := context.WithTimeout(ctx, minDelay)
	defer cancel()
	_ = t.session.Close(closing) // else it expires
	return nil
}

// stayConnected connects again and again until ctx ends.
func (t *Task) stayConnected(ctx context.Context) {
	var twinSince time.Time // zero if the last error was another one, or none
	for delay := minDelay; ctx.Err() == nil; delay = min(2*delay, maxDelay) {
		began := time.Now()
		err := t.connect(ctx)
		if ctx.Err() != nil {
			return
		}
		twin := errors.Is(err, datastore.ErrSessionExists)
		if !twin {
			twinSince = time.Time{}
		} else if twinSince.IsZero() {
			twinSince = time.Now()
		}
		// After a reboot, the session of the former agent ends within datastore.SessionTTL.
		if time.Since(began) > maxDelay || twin {
			delay = minDelay
		}
		wait := time.After(delay/2 + rand.N(delay))
		if twin && time.Since(twinSince) > twinTimeout {
			err, wait = fmt.Errorf("%w; this has not passed, so underlayd does not connect until it is restarted", err), nil
		}
		t.setErr(err)
		select {
		case <-ctx.Done():
		case <-wait:
		}
	}
}

// awaitSession returns when the session is not in doubt. Meanwhile this node counts as not connected, but it does not have
// to register again.
func (t *Task) awaitSession(ctx context.Context) error {
	err := t.session.Err()
	if err == nil {
		return nil
	}
	for t.setErr(err); t.session.Err() != nil; {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(claimInterval):
		}
	}
	t.setErr(nil)
	return nil
}

func (t *Task) setErr(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.err == nil || err == nil {
		t.errSince = time.Now()
	}
	t.err = err
	t.wake()
}

// connect registers this node and keeps its blocks, until the session ends or something fails. Then the session stays open for the next
// call: if the record of this node was deleted, the leader releases the blocks as soon as there is no session.
func (t *Task) connect(ctx context.Context) error {
	boot, err := fault.Boot()
	if err != nil {
		return err
	}
	// A session of the same holder may be taken over: this agent has the lock of the run directory, so the former one has ended.
	holder := fmt.Sprintf("%s, boot %s, %s", t.Hostname, boot, t.Ledger.RunDir())
	if t.session != nil && t.session.Context().Err() == nil {
		// The datastore may have been reset, with the session.
		stored, err := t.Backend.Holder(ctx, t.Node.Session())
		if err != nil {
			return err
		}
		if stored != holder {
			_ = t.session.Close(ctx)
		}
	}
	if t.session == nil || t.session.Context().Err() != nil {
		t.session, err = t.Backend.OpenSession(ctx, t.Node.Session(), holder, datastore.SessionTTL, func(other string) bool { return other == holder })
	}
	if errors.Is(err, datastore.ErrSessionExists) {
		return fmt.Errorf(`another agent is running with the same node identity, %s: %w; if it is on another machine, set "node" in the underlayd.json of one of them; after a reboot this passes within %v`, t.Node, err, datastore.SessionTTL)
	}
	if err != nil {
		return err
	}
	group, ctx := errgroup.WithContext(t.session.Context())
	group.Go(func() error {
		r, err := t.register(ctx)
		if err != nil {
			return err
		}
		t.mu.Lock()
		t.doubt = t.session.Err
		t.mu.Unlock()
		t.setErr(nil)
		t.Log.Info("connected to the datastore", "node", t.Node)
		if t.Lead != nil {
			group.Go(func() error {
				return t.Lead(ctx, holder, func() time.Duration { return electionInterval + electionPerNode*time.Duration(len(t.cluster().Nodes)) })
			})
		}
		return t.syncBlocks(ctx, r)
	})
	return group.Wait()
}

// Claim implements server.Claimer. It tries again until ctx ends if the reason of an error may pass.
func (t *Task) Claim(ctx context.Context, q client.Claim) (err error) {
	defer func() {
		if errors.Is(ctx.Err(), context.Canceled) {
			return // the plugin has gone: it uses another free address of the node, or was killed
		}
		t.metrics.claims.WithLabelValues(result(err)).Inc()
		t.mu.Lock()
		defer t.mu.Unlock()
		t.claimErrs.Warn("cannot claim an address", err, "pool", q.Pool)
	}()
	var last error
	for {
		awaited := new(block.RemoteAddressError)
		errors.As(last, &awaited)
		err := t.claim(ctx, q, awaited.Addr)
		if retry := (*block.RetryError)(nil); !errors.As(err, &retry) || t.isAway() {
			return err
		}
		if last != nil && ctx.Err() != nil {
			return last // err only says that the time is over
		}
		last = err
		select {
		case <-ctx.Done():
			return err
		case <-time.After(claimInterval):
		}
	}
}

// isAway reports whether the datastore has been away for claimPatience.
func (t *Task) isAway() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	// A session from before the boot ends soon.
	return t.err != nil && !errors.Is(t.err, datastore.ErrSessionExists) && time.Since(t.errSince) > claimPatience
}

// claim makes one attempt. awaits is that of block.Request.
func (t *Task) claim(ctx context.Context, q client.Claim, awaits netip.Addr) error {
	if err := t.Err(); err != nil {
		err = fmt.Errorf("pool %q: not connected to the datastore: %w", q.Pool, err)
		if _, lerr := t.Ledger.ClusterPool(ctx, q.Pool); lerr != nil && t.wasMember.Load() {
			err = fmt.Errorf("%w; to continue with the addresses that this node had before the boot: underlayctl node start-offline", err)
		}
		return &block.RetryError{Err: err}
	}
	t.mu.Lock()
	pools, reason := t.pools, t.reasons[q.Pool].Message
	t.mu.Unlock()
	for uid, p := range pools {
		if p.Name == q.Pool {
			if err := t.checkRequested(p, q.Addresses); err != nil {
				return err
			}
			if q.Reservation.Instance != "" && !t.noteMachines() {
				return &block.RetryError{Err: fmt.Errorf("cannot write %s, which a node needs for virtual machines; check its file system", t.StateFile)}
			}
			derived := ipam.AllocateRequest{Pool: p.Pool, Kind: q.Reservation.Kind, Attachment: ipam.AttachmentID{Network: q.Network}, MACPrefix: q.MACPrefix}
			return t.manager.Claim(ctx, block.Request{Pool: uid, Addresses: q.Addresses, Owner: q.Owner, Fallback: q.Fallback,
				Reservation: q.Reservation, Standby: q.Standby, MAC: derived.MACFor, Awaits: awaits})
		}
	}
	invalid := func(msg string) error {
		return &ipam.FieldError{Path: "ipam.pool", Msg: fmt.Sprintf("%q %s", q.Pool, msg), Code: ipam.CodeTryAgainLater}
	}
	if reason != "" {
		return invalid("allocates no addresses: " + reason)
	}
	// The cache may not have it yet.
	_, err := t.Client.Pool(ctx, q.Pool)
	switch {
	case errors.Is(err, datastore.ErrNotFound):
		return invalid("is not a pool of the cluster; see: underlayctl pool list")
	case err != nil:
		return &block.RetryError{Err: fmt.Errorf("pool %q: %w", q.Pool, err)}
	}
	return &block.RetryError{Err: fmt.Errorf("pool %q is not known to this node yet", q.Pool)}
}

// noteMachines has this node follow the records that name it as their standby from now on, and returns whether node.json says so.
func (t *Task) noteMachines() (saved bool) {
	t.State.FollowStandbys()
	return t.file.update(func(s *State) { s.Machines = true })
}

// Count implements server.Counter.
func (t *Task) Count(ctx context.Context, q client.Count) (int, error) {
	if t.isAway() {
		return 0, fmt.Errorf("not connected to the datastore: %w", t.Err())
	}
	if n, err := t.hints.UsedElsewhere(ctx, q.Pool, q.Applicant); err == nil {
		return n, nil
	}
	all, err := t.Client.Blocks(ctx, datastore.Selector{Namespace: ipam.NamespaceOf(q.Owner)})
	if invalid := (*datastore.InvalidObject)(nil); errors.As(err, &invalid) {
		err = nil
	}
	return block.UsedElsewhere(all, t.Node, q.Pool, q.Applicant), err
}

// checkRequested refuses addresses of nodes, if the pool has no tenant, and addresses in the ranges of other pools, which another node may
// allocate.
func (t *Task) checkRequested(p block.Pool, requested []netip.Addr) error {
	c := t.cluster()
	if len(requested) > 0 && p.Tenant == "" && (c.OwnNodeOnly || c.Nodes == nil) {
		t.State.FollowNodes()
		return &block.RetryError{Err: errors.New("the addresses of the other nodes have not been read yet")}
	}
	for _, a := range requested {
		for _, n := range c.Nodes {
			if p.Tenant == "" && slices.Contains(n.Addresses, a) {
				return ipam.FieldErrorf("ips", "%s is an address of node %q", a, n.Name)
			}
		}
		if _, inRange := p.Find(a); inRange {
			continue
		}
		b := datastore.Block{BlockSpec: datastore.BlockSpec{Pool: p.UID, CIDR: p.BlockOf(a), Node: t.Node}}
		for other := range datastore.CheckBlocks(t.cluster().Pools, []datastore.Block{b}) {
			return ipam.FieldErrorf("ips", "%s is in a range of pool %q", a, other)
		}
	}
	return nil
}

// notify passes on a conflict when it is new: each sync finds it again.
func (t *Task) notify(e block.EventType, b datastore.BlockSpec) {
	if e == block.Conflict {
		t.mu.Lock()
		name := datastore.BlockName(b.PoolName, b.CIDR)
		last, known := t.conflicts[name]
		t.conflicts[name] = conflict{BlockSpec: b}
		t.mu.Unlock()
		if last.BlockSpec != b {
			t.wake()
		}
		if known {
			return
		}
	}
	t.metrics.events.WithLabelValues(string(e)).Inc()
	if t.Notify != nil {
		t.Notify(e, b)
	}
}

// findConflicts calls sync, and ends the conflicts in a pool that it does not find again. left: the pool has others.
func (t *Task) findConflicts(pool string, sync func() (complete bool)) (left bool) {
	t.mu.Lock()
	for name, c := range t.conflicts {
		c.doubted = c.Pool == pool
		t.conflicts[name] = c
	}
	t.mu.Unlock()
	if !sync() {
		return false
	}
	t.endConflicts(func(c conflict) bool {
		left = left || c.Pool == pool && !c.doubted
		return c.doubted
	})
	return left
}

func (t *Task) endConflicts(ended func(conflict) bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	before := len(t.conflicts)
	if maps.DeleteFunc(t.conflicts, func(_ string, c conflict) bool { return ended(c) }); len(t.conflicts) < before {
		t.wake()
	}
}

func (t *Task) countConflicts() float64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return float64(len(t.conflicts))
}
