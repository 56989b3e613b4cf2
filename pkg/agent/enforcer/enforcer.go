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
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go4.org/netipx"
	"golang.org/x/sys/unix"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// upgradeTime is how long after its start the agent replaces eBPF programs of any other version: during an upgrade, an ADD of the old plugin
// may still load old programs. Later, the agent takes them for newer ones.
const upgradeTime = 2 * time.Minute

// minInterval is the shortest time between two syncs, unless an ADD waits.
const minInterval = 50 * time.Millisecond

// maxSeedTime limits the time that a sync reads sockets: an ADD waits 5 seconds for its policies.
const maxSeedTime = time.Second

// resyncIdentities is the number of identities for each resync between two that read the maps. ADDs and changes of policies wait
// meanwhile, for a second with 300,000.
const resyncIdentities = 10_000

// stopTimeout is how long an agent that ends waits for the lock of the eBPF maps.
const stopTimeout = 2 * time.Second

// sourcesTimeout is how long after its start the agent waits for state.Cluster.VXLANSources before it replaces the rules of the last one.
const sourcesTimeout = 10 * time.Second

// Source has the network policies of a cluster or a host.
type Source interface {
	// Synced reports whether all are known.
	Synced() bool
	// Any reports whether a network may have policies.
	Any() bool
	// Pods returns the pod of each attachment; the zero value for one to which no policy applies. It is called before Input.
	// With policy.ErrPending, the last tables stay until the source calls changed.
	Pods(context.Context, []ipam.AttachmentRecord) ([]types.NamespacedName, error)
	// Input returns the policies of a network, also after an error of Pods. primary: it is the primary network of pods.
	Input(network string, primary bool) (policy.Input, error)
	// Unreported returns the attachments of the last call of Pods whose addresses the policies of other nodes lack.
	Unreported() []ipam.AttachmentRecord
	// Warn reports an invalid policy to its author. It does not block.
	Warn(*policy.PolicyError)
	// WarnUnused does the same for a valid policy that has no effect.
	WarnUnused(p policy.Object, reason, note string)
	// Problems returns what is wrong with the policies, as far as the last call of Pods has shown. It leaves out what only
	// the compiler finds.
	Problems() []api.Problem
	// Describe returns what people call a pod of Pods, such as "container web".
	Describe(types.NamespacedName) string
}

// Config of a Task.
type Config struct {
	Ledger *client.Client
	// Watch begins to watch policies, and what they depend on.
	Watch func(ctx context.Context, changed func()) Source
	// OnDemand: Watch costs requests, and is called only when the node has its first container.
	OnDemand bool
	Log      *slog.Logger
	// Events and Registry take what the programs have dropped.
	Events   *event.Log
	Registry prometheus.Registerer
}

// Task writes network policies to the eBPF maps; see the package comment.
type Task struct {
	Config
	host   *rtnl.Handle
	wake   func()
	source Source
	// inForce: since its start, the agent has written the policies of all guarded containers, or found that there are none.
	inForce bool
	errors  event.ErrorLog
	started time.Time
	// upgraded: since its start, the agent has replaced the programs of another version, or found none.
	upgraded bool
	// triedFence: the agent has started the fence, or the kernel has refused it.
	triedFence bool

	compiler policy.Compiler
	compiled map[string]bool // parts of which the compiler has numbers; false for those that the last tables do not have
	open     []string        // networks without policies, as plugins know them
	// written are the policies in the eBPF maps; nil if that is not known.
	written *guard.Policies
	// resyncs counts those since the last one that has read the maps.
	resyncs int
	// ofPolicies are the problems of the policies that were compiled last. seen has when each problem last existed.
	ofPolicies []api.Problem
	seen       map[api.Problem]time.Time
	// result is that of the last policies that were written.
	result state.Policies
	// guarded has the host ends, by index, that were found to have the programs since the last resync.
	guarded map[int]bool
	// owners are the containers that have had the addresses of local pods. A pod may list its address beyond the DEL.
	owners map[guard.NetworkPrefix]guard.Owner
	// machines are the last policy.Input.MachineAddresses.
	machines map[types.NamespacedName][]netip.Addr
	// services are those of state.Snapshot.ServicePrefixes, which takes 10 ms if they are thousands.
	services []netip.Prefix
	// hasParents: guarded containers are on parents. cleaned: the maps have no stale entries since the last guarded container ended.
	hasParents, cleaned bool

	dropped         *prometheus.CounterVec
	flows, maxFlows prometheus.Gauge
	counted         map[dropKey]uint64     // nil before the first count
	reported        map[eventKey]time.Time // events of the last eventInterval
	problems        int                    // how many the host had at the last sync
}

// New makes a Task.
func New(c Config) *Task {
	t := &Task{Config: c, started: time.Now(), guarded: make(map[int]bool), errors: event.ErrorLog{Log: c.Log}, compiled: make(map[string]bool), reported: make(map[eventKey]time.Time),
		seen:     make(map[api.Problem]time.Time),
		dropped:  prometheus.NewCounterVec(prometheus.CounterOpts{Name: "underlay_guard_dropped_packets_total", Help: "Packets of guarded containers that were dropped, by reason."}, []string{"reason"}),
		flows:    prometheus.NewGauge(prometheus.GaugeOpts{Name: "underlay_guard_flows", Help: "Flows of containers with network policies, and of connections through Services."}),
		maxFlows: prometheus.NewGauge(prometheus.GaugeOpts{Name: "underlay_guard_flows_limit", Help: "Flows that the table of the host has room for."})}
	for _, reason := range guard.Reasons() {
		t.dropped.WithLabelValues(reason.Name) // a rate needs its zero
	}
	c.Registry.MustRegister(t.dropped, t.flows, t.maxFlows)
	return t
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	const ofADD = state.Attachments | state.HostEnds | state.PluginStep
	return state.Schedule{Name: "enforcer", Failure: "enforcer sync failed", MinInterval: minInterval,
		On: ofADD | state.Interfaces | state.Sources | state.ServiceParts, Awaited: ofADD}
}

// Start implements state.Starter. From then on, new containers wait for their policies.
func (t *Task) Start(ctx context.Context, wake func()) (err error) {
	t.wake = wake
	if !t.OnDemand {
		t.watch(ctx)
	}
	t.errors.Warn("cannot save which networks have policies", t.setOpenNetworks(nil))
	t.host, err = rtnl.Open()
	return err
}

// Stop implements state.Stopper. It gives all containers their carrier: nobody would do so when their parent has one again.
func (t *Task) Stop(ctx context.Context) error {
	defer t.host.Close()
	if !t.hasParents {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, stopTimeout)
	defer cancel()
	g, err := guard.Open(ctx, t.Ledger.RunDir())
	if err == nil {
		defer g.Close()
		err = g.GiveCarriers(t.host)
	}
	if err != nil {
		t.Log.Warn("containers whose parent has no carrier may stay without one", "err", err)
	}
	return nil
}

// watch begins to watch policies, and triggers a sync when all are known.
func (t *Task) watch(ctx context.Context) {
	source := t.Watch(ctx, t.wake)
	t.source = source
	go func() {
		for !source.Synced() {
			select {
			case <-ctx.Done():
				return
			case <-time.After(minInterval):
			}
		}
		t.wake()
	}()
}

// Sync implements state.Task.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	if now.Changed.Has(state.Resync) { // compare with the kernel again
		if t.resyncs++; t.written == nil || t.resyncs > t.written.Size()/resyncIdentities {
			t.written, t.resyncs = nil, 0
		}
		clear(t.guarded)
	}
	if now.Changed.Has(state.ServiceParts) {
		t.services = now.ServicePrefixes()
	}
	err = t.sync(ctx, now, t.host)
	t.result.InForce = t.inForce
	out.Policies, out.Problems = new(t.result), t.policyProblems()
	if hasEgress := func(i api.Isolation) bool { return len(i.Egress) > 0 }; slices.ContainsFunc(t.result.Isolations, hasEgress) &&
		!guard.HasHook(t.Ledger.RunDir()) {
		out.Problems = slices.Clone(out.Problems)
		out.Notice("PolicyBeforeTranslation", "egress policies decide on a destination before this host translates it, so an ipBlock "+
			"that contains an externalIP or an address of the host admits all that is behind it",
			"boot Linux 6.4 or newer, with CONFIG_NETFILTER_BPF_LINK")
	}
	if t.awaitsSources(now) {
		out.Again = max(time.Millisecond, sourcesTimeout-time.Since(t.started))
	}
	return out, err
}

// awaitsSources reports whether the rules of the last agent stay, because it is not known from which addresses nodes send over VXLAN.
func (t *Task) awaitsSources(now *state.Snapshot) bool {
	return now.Cluster.Configured && now.Cluster.VXLANSources == nil && time.Since(t.started) < sourcesTimeout
}

// sync goes on after errors, and joins them.
func (t *Task) sync(ctx context.Context, now *state.Snapshot, h *rtnl.Handle) error {
	loaded, err := t.maintain(ctx, now, h)
	t.inForce = t.inForce || !loaded && (err == nil || !slices.ContainsFunc(now.Ledger.Attachments, isGuarded))
	if t.source == nil && (loaded || len(now.Ledger.Attachments) > 0) {
		t.watch(ctx)
	}
	if t.OnDemand && !loaded {
		t.result = state.Policies{}
		return errors.Join(err, t.checkLocal(ctx, now))
	}
	switch {
	case !t.source.Synced():
		return err
	case !loaded && !t.source.Any():
		t.result, t.ofPolicies = state.Policies{}, t.source.Problems()
		return errors.Join(err, t.setOpenNetworks(nil))
	}
	return errors.Join(err, t.enforce(ctx, now, h, loaded))
}

// maintain deletes what is left of deleted containers, and follows changes of parents. loaded is false if the host has no guarded containers.
func (t *Task) maintain(ctx context.Context, now *state.Snapshot, h *rtnl.Handle) (loaded bool, err error) {
	// InUse reads the filters of all veth pairs, also those of other CNI plugins.
	if t.cleaned && !now.Changed.Has(state.Resync) && !slices.ContainsFunc(now.Ledger.Attachments, isGuarded) {
		return false, nil
	}
	inUse, err := guard.InUse(h, now.Host.AllLinks())
	if err != nil || !inUse {
		t.written = nil // the next maps may be others
		t.hasParents = false
		t.flows.Set(0)
		if err == nil && !t.cleaned {
			err = t.deleteStaleEntries(ctx, h)
			t.cleaned = err == nil
		}
		t.upgraded = t.upgraded || err == nil
		return false, err
	}
	t.cleaned = false
	parents := t.parents(now) // before the lock, for which ADDs wait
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
	var errs []error
	for index, parent := range parents {
		errs = append(errs, g.SetParent(h, index, parent))
	}
	return true, errors.Join(append(errs, g.Follow(h, now.Host.AllLinks()), t.countDrops(now, g), t.reportProblems(g))...)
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

func isGuarded(a ipam.AttachmentRecord) bool { return a.Shared.Guard }

// parents returns the current parent of each guarded container, by the index of the host end. It looks parents up by name, because a bond
// has a new index after a restart of the host's network.
func (t *Task) parents(now *state.Snapshot) map[int]rtnl.Link {
	out := make(map[int]rtnl.Link)
	t.hasParents = false
	for _, a := range now.Ledger.Attachments {
		if !a.Shared.Guard {
			continue
		}
		name := a.Shared.Parent
		if a.Shared.VLAN != 0 {
			name = link.VLANName(name, a.Shared.VLAN)
		}
		t.hasParents = true
		parent, exists := now.Host.LinkByName(name)
		if end, attached := now.Host.HostEnd(a.Attachment); exists && attached {
			out[end.Index] = parent
		}
	}
	return out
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
func (t *Task) enforce(ctx context.Context, now *state.Snapshot, h *rtnl.Handle, loaded bool) error {
	if t.awaitsSources(now) {
		return nil
	}
	attachments, indexes, err := t.attachments(ctx, now, h, loaded)
	if err != nil {
		return err
	}
	pods, err := t.source.Pods(ctx, attachments)
	t.result.Unreported = t.source.Unreported()
	pending := errors.Is(err, policy.ErrPending)
	if pending {
		err = nil
	}
	errs := []error{err}
	networks := group(attachments, indexes, pods)
	var open, closed []string
	for _, key := range slices.Sorted(maps.Keys(networks)) {
		n := networks[key]
		n.input, err = t.source.Input(n.name, n.primary)
		errs = append(errs, err)
		n.input.Sources = now.Cluster.VXLANSources
		n.setAddresses()
		if err == nil && !n.input.HasPolicies() {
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
	if err := errors.Join(errs...); err != nil || pending {
		return errors.Join(err, openErr)
	}
	t.setMachines(networks, attachments, pods)
	release := holdSets(networks)
	tables, isolated, found := t.compile(networks)
	var g *guard.Guard
	if loaded {
		if g, err = guard.Open(ctx, t.Ledger.RunDir()); err == nil {
			defer g.Close()
			err = t.write(g, now, tables)
		}
	}
	release()
	t.ofPolicies = found.problems(t.source, now.Cluster.Networks)
	if g != nil {
		err = errors.Join(err, t.seed(g, attachments, indexes))
	}
	if err != nil {
		return err
	}
	t.result.Isolations, t.inForce = isolated, true
	t.releaseNumbers()
	return t.setOpenNetworks(open)
}

// write adds the addresses of Services to the tables, and writes what has changed.
func (t *Task) write(g *guard.Guard, now *state.Snapshot, tables guard.Policies) error {
	tables.Seed, tables.Services = true, t.servicePrefixes(now)
	if set := now.Cluster.ServiceAddresses; set != nil {
		tables.ClusterIPs = set.ServiceCIDRs
	}
	err := g.SetPolicies(tables, t.written)
	if t.written = &tables; err != nil {
		t.written = nil
	}
	return err
}

// servicePrefixes returns guard.Policies.Services. A tenant may give a Service the address of a link without guard.
func (t *Task) servicePrefixes(now *state.Snapshot) []netip.Prefix {
	if !t.hasParents {
		return nil
	}
	var all netipx.IPSetBuilder
	for _, p := range t.services {
		all.AddPrefix(p)
	}
	for _, a := range now.Ledger.Attachments {
		for _, addr := range a.Addresses {
			if a.Shared.ParentMode != "" && !a.Shared.Guard {
				all.Remove(addr)
			}
		}
	}
	set, _ := all.IPSet() // all are valid
	return set.Prefixes()
}

// seed lets the first policies of running containers apply. If they are many, it leaves some to the next sync, since ADDs wait meanwhile.
func (t *Task) seed(g *guard.Guard, attachments []ipam.AttachmentRecord, indexes []int) error {
	done, err := g.Seed(func(index int) (*netns.NS, error) {
		if i := slices.Index(indexes, index); i >= 0 {
			return ledger.OpenNetns(attachments[i].Netns)
		}
		return nil, netns.ErrGone
	}, maxSeedTime)
	if !done {
		t.wake()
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
