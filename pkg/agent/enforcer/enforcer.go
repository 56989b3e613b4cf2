// Package enforcer is the agent's task that keeps the maps of package guard as they should be: it writes the network policies of guarded
// containers, and deletes what is left of containers that are gone. If it does not run, the last rules apply.
//
// Plugins read from a file which networks have no policies. A new container on another network is cut off from it until its policies are
// written. The file outlives a boot, so that this also holds before the agent has started.
package enforcer

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// upgradeTime is how long after its start the agent replaces eBPF programs of any other version: during an upgrade, an ADD of the old plugin
// may still load old programs. Later, the agent takes them for newer ones.
const upgradeTime = 2 * time.Minute

// minInterval is the shortest time between two syncs, unless the ledger changes, and resyncInterval the longest. After an error that is
// retryInterval.
const minInterval, resyncInterval, retryInterval = 50 * time.Millisecond, 30 * time.Second, 2 * time.Second

// maxPause limits the pause after a long sync, and the time that a sync reads sockets: an ADD waits 5 seconds for its policies.
const maxPause = time.Second

// sourcesTimeout is how long after its start the agent waits for Sources before it replaces the rules of the last one.
const sourcesTimeout = 10 * time.Second

// Source has the network policies of a cluster or a host.
type Source interface {
	// Synced reports whether all are known.
	Synced() bool
	// Any reports whether a network may have policies.
	Any() bool
	// Pods returns the pod of each attachment; the zero value for one to which no policy applies. It is called before Input.
	Pods(context.Context, []ipam.AttachmentRecord) ([]types.NamespacedName, error)
	// Input returns the policies of a network, also after an error of Pods. primary: it is the primary network of pods.
	Input(network string, primary bool) (policy.Input, error)
	// Warn reports an invalid policy to its author. It does not block.
	Warn(*policy.PolicyError)
}

// Config of a Task.
type Config struct {
	Ledger *client.Client
	// Watch begins to watch policies. With OnDemand it is called when the first container needs them, since it costs requests.
	Watch    func(ctx context.Context, changed func()) (Source, error)
	OnDemand bool
	// Sources returns what policy.Input has under this name, and whether all are known; nil without a datastore. SourcesChanged has a value
	// when they may have changed.
	Sources        func() (sources map[netip.Addr][]netip.Addr, complete bool)
	SourcesChanged <-chan struct{}
	Log            *slog.Logger
	// Events and Registry take what the programs have dropped.
	Events   *event.Log
	Registry prometheus.Registerer
	// Changed has a value after a change of the ledger.
	Changed <-chan struct{}
}

// Task writes network policies to the eBPF maps; see the package comment.
type Task struct {
	Config
	ready   chan struct{}
	changed event.Trigger
	source  Source
	errors  event.ErrorLog
	started time.Time
	// upgraded: since its start, the agent has replaced the programs of another version, or found none.
	upgraded bool
	// triedFence: the agent has started the fence, or the kernel has refused it.
	triedFence bool

	compiler policy.Compiler
	compiled map[string]bool // parts of which the compiler has numbers; false for those that the last tables do not have
	open     []string        // networks without policies, as plugins know them
	// written are the policies in the eBPF maps; nil if that is not known. compared is when the maps were last read.
	written  *guard.Policies
	compared time.Time
	// unguarded are the policies without effect that were reported, and still exist.
	unguarded map[string]bool
	isolated  atomic.Pointer[[]api.Isolation]
	// owners are the containers that have had the addresses of local pods. A pod may list its address beyond the DEL.
	owners map[guard.NetworkPrefix]guard.Owner
	// parentNames has the parents of guarded containers, with their indexes; 0 if one is missing. cleaned: the maps have no stale entries since the last
	// guarded container ended. scanned is when the links of the host were last read.
	parentNames atomic.Pointer[map[string]int]
	cleaned     bool
	scanned     time.Time

	dropped         *prometheus.CounterVec
	flows, maxFlows prometheus.Gauge
	counted         map[dropKey]uint64     // nil before the first count
	reported        map[eventKey]time.Time // events of the last eventInterval
	problems        int                    // how many the host had at the last sync
}

// New makes a Task.
func New(c Config) *Task {
	t := &Task{Config: c, started: time.Now(), ready: make(chan struct{}), changed: event.NewTrigger(), errors: event.ErrorLog{Log: c.Log}, compiled: make(map[string]bool), reported: make(map[eventKey]time.Time),
		dropped:  prometheus.NewCounterVec(prometheus.CounterOpts{Name: "underlay_guard_dropped_packets_total", Help: "Packets of guarded containers that were dropped, by reason."}, []string{"reason"}),
		flows:    prometheus.NewGauge(prometheus.GaugeOpts{Name: "underlay_guard_flows", Help: "Flows of containers with network policies."}),
		maxFlows: prometheus.NewGauge(prometheus.GaugeOpts{Name: "underlay_guard_flows_limit", Help: "Flows that the table of the host has room for."})}
	for _, reason := range guard.Reasons() {
		t.dropped.WithLabelValues(reason.Name) // a rate needs its zero
	}
	c.Registry.MustRegister(t.dropped, t.flows, t.maxFlows)
	t.isolated.Store(&[]api.Isolation{})
	t.parentNames.Store(&map[string]int{})
	return t
}

func (t *Task) String() string { return "enforcer" }

// Ready is closed when new containers wait for their policies.
func (t *Task) Ready() <-chan struct{} { return t.ready }

// Isolations returns the interfaces that policies isolate.
func (t *Task) Isolations() []api.Isolation { return *t.isolated.Load() }

// Run syncs until ctx ends.
func (t *Task) Run(ctx context.Context) (err error) {
	if !t.OnDemand {
		if err := t.watch(ctx); err != nil {
			return err
		}
	}
	t.errors.Warn("cannot save which networks have policies", t.setOpenNetworks(nil))
	close(t.ready)
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	defer t.giveCarriers(ctx, h)
	var watching sync.WaitGroup
	watching.Go(func() { t.watchParents(ctx, h) })
	defer watching.Wait()
	watching.Go(func() { t.watchSources(ctx) })
	defer time.AfterFunc(sourcesTimeout, t.changed.Notify).Stop()
	for {
		began, next := time.Now(), resyncInterval
		if err := t.sync(ctx, h); ctx.Err() == nil {
			if err != nil {
				next = retryInterval
			}
			t.errors.Warn("enforcer sync failed", err)
		}
		if t.wait(ctx, time.Since(began), next); ctx.Err() != nil {
			return nil
		}
	}
}

// wait waits for the next sync. took is how long the last one did. A change of the ledger does not wait for minInterval, since an ADD waits
// for the policies of its container, unless the host has no guarded ones.
func (t *Task) wait(ctx context.Context, took, next time.Duration) {
	changed := t.Changed
	if t.cleaned {
		changed = nil
	}
	select {
	case <-ctx.Done():
		return
	case <-time.After(min(2*took, maxPause)):
	}
	select {
	case <-ctx.Done():
		return
	case <-changed:
		return
	case <-time.After(max(minInterval, 2*took) - min(2*took, maxPause)):
	}
	select {
	case <-ctx.Done():
	case <-t.Changed:
	case <-t.changed:
	case <-time.After(next):
	}
}

// giveCarriers gives all containers their carrier when the agent ends: nobody would do so when their parent has one again.
func (t *Task) giveCarriers(ctx context.Context, h *rtnl.Handle) {
	if len(*t.parentNames.Load()) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), retryInterval)
	defer cancel()
	g, err := guard.Open(ctx, t.Ledger.RunDir())
	if err == nil {
		defer g.Close()
		err = g.GiveCarriers(h)
	}
	if err != nil {
		t.Log.Warn("containers whose parent has no carrier may stay without one", "err", err)
	}
}

// watchParents triggers a sync when the parent of a guarded container has changed: its carrier, its addresses, or its MAC, as that of a bond
// at a failover.
func (t *Task) watchParents(ctx context.Context, h *rtnl.Handle) {
	err := h.Watch(ctx, []int{unix.RTNLGRP_LINK, unix.RTNLGRP_IPV4_IFADDR, unix.RTNLGRP_IPV6_IFADDR}, func(m rtnl.Message) {
		names := *t.parentNames.Load()
		concerns := false
		if m.Type == unix.RTM_NEWADDR || m.Type == unix.RTM_DELADDR {
			addr := m.IfAddrmsg()
			concerns = addr != nil && slices.Contains(slices.Collect(maps.Values(names)), int(addr.Index))
		} else if l, err := m.Link(); err == nil {
			_, concerns = names[l.Name]
		}
		if concerns {
			t.changed.Notify()
		}
	}, t.changed.Notify)
	if ctx.Err() == nil {
		t.Log.Warn("cannot watch interfaces; changes of parents are found at the next resync", "err", err)
	}
}

// watchSources triggers a sync when the sources have changed. Most changes of the datastore are others.
func (t *Task) watchSources(ctx context.Context) {
	var known map[netip.Addr][]netip.Addr
	var wasComplete bool
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.SourcesChanged:
		}
		if sources, complete := t.Sources(); complete != wasComplete || !reflect.DeepEqual(sources, known) {
			known, wasComplete = sources, complete
			t.changed.Notify()
		}
	}
}

// watch begins to watch policies, and triggers a sync when all are known.
func (t *Task) watch(ctx context.Context) error {
	source, err := t.Watch(ctx, t.changed.Notify)
	if err != nil {
		return err
	}
	t.source = source
	go func() {
		for !source.Synced() {
			select {
			case <-ctx.Done():
				return
			case <-time.After(minInterval):
			}
		}
		t.changed.Notify()
	}()
	return nil
}

// sync goes on after errors, and joins them.
func (t *Task) sync(ctx context.Context, h *rtnl.Handle) error {
	loaded, err := t.maintain(ctx, h)
	if t.source == nil && loaded {
		if watchErr := t.watch(ctx); watchErr != nil {
			return errors.Join(err, watchErr)
		}
	}
	switch {
	case t.source == nil, t.OnDemand && !loaded:
		t.isolated.Store(&[]api.Isolation{})
		return err
	case !t.source.Synced():
		return err
	case !loaded && !t.source.Any():
		t.isolated.Store(&[]api.Isolation{})
		return errors.Join(err, t.setOpenNetworks(nil))
	}
	return errors.Join(err, t.enforce(ctx, h, loaded))
}

// maintain deletes what is left of deleted containers, and follows changes of parents. loaded is false if the host has no guarded containers.
func (t *Task) maintain(ctx context.Context, h *rtnl.Handle) (loaded bool, err error) {
	if t.cleaned && time.Since(t.scanned) < resyncInterval {
		// InUse reads the filters of all veth pairs, also those of other CNI plugins.
		all, err := t.Ledger.Attachments(ctx, "")
		if err != nil || !slices.ContainsFunc(all, func(a ipam.AttachmentRecord) bool { return a.Shared.Guard }) {
			return false, err
		}
	}
	t.scanned = time.Now()
	inUse, err := guard.InUse(h)
	if err != nil || !inUse {
		t.written = nil // the next maps may be others
		t.parentNames.Store(&map[string]int{})
		t.flows.Set(0)
		if err == nil && !t.cleaned {
			err = t.deleteStaleEntries(ctx, h)
			t.cleaned = err == nil
		}
		t.upgraded = t.upgraded || err == nil
		return false, err
	}
	t.cleaned = false
	parents, parentsErr := t.parents(ctx, h) // before the lock, for which ADDs wait
	g, err := t.openGuard(ctx)
	if errors.Is(err, guard.ErrNotLoaded) {
		g, err = guard.Load(ctx, t.Ledger.RunDir())
	}
	if err != nil {
		return false, err
	}
	defer g.Close()
	t.upgraded = true
	t.errors.Warn("containers may be able to change the links of this host", t.startFence(g))
	errs := []error{parentsErr}
	for index, parent := range parents {
		errs = append(errs, g.SetParent(h, index, parent))
	}
	return true, errors.Join(append(errs, g.Follow(h), t.countDrops(ctx, g, h), t.reportProblems(g))...)
}

// openGuard opens the eBPF programs, and replaces those of the version before this agent.
func (t *Task) openGuard(ctx context.Context) (*guard.Guard, error) {
	g, err := guard.Open(ctx, t.Ledger.RunDir())
	if errors.Is(err, guard.ErrOtherVersion) && (!t.upgraded || time.Since(t.started) < upgradeTime) {
		return guard.Load(ctx, t.Ledger.RunDir())
	}
	return g, err
}

// deleteStaleEntries deletes the map entries of guarded containers that ended without a DEL.
func (t *Task) deleteStaleEntries(ctx context.Context, h *rtnl.Handle) error {
	g, err := t.openGuard(ctx)
	if errors.Is(err, guard.ErrNotLoaded) || errors.Is(err, unix.ENOSYS) || errors.Is(err, unix.EPERM) {
		return nil // the kernel has no eBPF, or does not permit it, as in LXC
	}
	if err != nil {
		return err
	}
	defer g.Close()
	return g.Sync(h)
}

// parents returns the current parent of each guarded container, by the index of the host end. It looks parents up by name, because a bond
// has a new index after a restart of the host's network.
func (t *Task) parents(ctx context.Context, h *rtnl.Handle) (map[int]rtnl.Link, error) {
	all, err1 := t.Ledger.Attachments(ctx, "")
	list, err2 := h.Links()
	links := make(map[string]rtnl.Link, len(list))
	for _, l := range list {
		links[l.Name] = l
	}
	out, names := make(map[int]rtnl.Link), make(map[string]int)
	for _, a := range all {
		if !a.Shared.Guard {
			continue
		}
		name := a.Shared.Parent
		if a.Shared.VLAN != 0 {
			name = link.VLANName(name, a.Shared.VLAN)
		}
		parent, exists := links[name]
		names[name] = parent.Index
		if end, attached := links[link.HostVethName(a.Attachment.String())]; exists && attached {
			out[end.Index] = parent
		}
	}
	t.parentNames.Store(&names)
	return out, errors.Join(err1, err2)
}

// startFence keeps containers from changing the links of this host. An LSM program applies to the whole machine, so startFence does nothing
// if the host is itself a container, such as one of LXC or a node of kind, or if the agent runs in a network namespace of its own, as in tests.
func (t *Task) startFence(g *guard.Guard) error {
	if t.triedFence { // an attempt delays ADDs, which wait for the lock of g
		return nil
	}
	t.triedFence = true
	machine, err1 := os.Stat("/proc/1/ns/net")
	here, err2 := os.Stat("/proc/thread-self/ns/net")
	if !netns.InInitPIDNamespace() || err1 != nil || err2 != nil || !os.SameFile(machine, here) {
		return nil
	}
	if !hasLSM() {
		t.Log.Warn(guard.NoFence)
		return nil
	}
	err := attachFence(g.Path(guard.Fence))
	t.triedFence = err == nil || isRefusal(err)
	return err
}

// enforce writes the policies of all networks with containers on this node.
func (t *Task) enforce(ctx context.Context, h *rtnl.Handle, loaded bool) error {
	var sources map[netip.Addr][]netip.Addr
	if t.Sources != nil {
		var complete bool
		if sources, complete = t.Sources(); !complete && time.Since(t.started) < sourcesTimeout {
			return nil
		}
	}
	attachments, indexes, err := t.attachments(ctx, h, loaded)
	if err != nil {
		return err
	}
	pods, err := t.source.Pods(ctx, attachments)
	errs := []error{err}
	networks := group(attachments, indexes, pods)
	var open, closed []string
	for _, key := range slices.Sorted(maps.Keys(networks)) {
		n := networks[key]
		n.input, err = t.source.Input(n.name, n.primary)
		errs = append(errs, err)
		n.input.Sources = sources
		n.setAddresses()
		if err == nil && len(n.input.Policies) == 0 {
			open = append(open, n.name)
		} else {
			closed = append(closed, n.name)
		}
	}
	open = slices.DeleteFunc(slices.Compact(open), func(name string) bool { return slices.Contains(closed, name) })
	// Plugins learn of a network's first policy now, since the next steps may fail, and of networks without policies at the end.
	stillOpen := slices.DeleteFunc(slices.Clone(t.open), func(name string) bool { return !slices.Contains(open, name) })
	// On a read-only disk, the policies still take effect, and the last step fails.
	openErr := t.setOpenNetworks(stillOpen)
	if err := errors.Join(errs...); err != nil {
		return errors.Join(err, openErr)
	}
	tables, isolated := t.compile(networks)
	tables.Seed = true
	if loaded {
		g, err := guard.Open(ctx, t.Ledger.RunDir())
		if err != nil {
			return err
		}
		defer g.Close()
		if time.Since(t.compared) >= resyncInterval {
			t.written, t.compared = nil, time.Now()
		}
		err = g.SetPolicies(tables, t.written)
		if t.written = &tables; err != nil {
			t.written = nil
		}
		if err := errors.Join(err, t.seed(g, attachments, indexes)); err != nil {
			return err
		}
	}
	t.isolated.Store(&isolated)
	t.releaseNumbers()
	return t.setOpenNetworks(open)
}

// seed lets the first policies of running containers apply. If they are many, it leaves some to the next sync, since ADDs wait meanwhile.
func (t *Task) seed(g *guard.Guard, attachments []ipam.AttachmentRecord, indexes []int) error {
	done, err := g.Seed(func(index int) (*netns.NS, error) {
		if i := slices.Index(indexes, index); i >= 0 {
			return ledger.OpenNetns(attachments[i].Netns)
		}
		return nil, netns.ErrGone
	}, maxPause)
	if !done {
		t.changed.Notify()
	}
	return err
}

// setOpenNetworks informs plugins which networks have no policies.
func (t *Task) setOpenNetworks(names []string) error {
	dir := t.Ledger.DataDir()
	if t.source != nil && !t.source.Any() {
		t.open = nil
		return guard.OpenAllNetworks(dir)
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	t.open = names
	return guard.SetOpenNetworks(dir, names)
}
