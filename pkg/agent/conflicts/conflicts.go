// Package conflicts is the agent's task that finds other machines which use addresses of this node's pools.
//
//   - It probes the addresses that a pool allocates next, before an ADD needs them, and quarantines those that another machine answers
//     for. An ADD probes too, but waits for half a millisecond only.
//   - It probes the addresses of attachments after the ADD and half a minute later, and listens for machines that announce an address which
//     a container has. When it starts, it probes those of all attachments.
//   - Such a duplicate is a problem as long as the other machine answers for it, since an operator has to decide which of them stops. So is
//     the address of a container in a block of another node.
//   - It announces the addresses of containers again, half a minute after the ADD and after the failover of a bond. After a failover,
//     it also has guarded containers report their multicast groups again.
//   - It does none of this for a virtual machine whose port is passive: the machine runs on another node.
//
// Probes are sent from the parents of attachments that were made in the last minute, unless these have no conflict detection. A machine
// that answers for all addresses, also for one that a container has, does proxy ARP, and does not use them.
package conflicts

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/acd"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/containerd"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

const (
	// nextAddresses of each range set are probed.
	nextAddresses = 4
	// probeFor is how long a pool is probed after its last allocation.
	probeFor = time.Minute
	// minInterval and maxInterval are the shortest and the longest time between two syncs.
	minInterval, maxInterval = time.Second, 25 * time.Second
	// repeatAfter is the age at which an attachment is probed and announced again: the port of a switch may forward nothing in the first 30
	// seconds (spanning tree). Another sync follows before probeFor ends.
	repeatAfter = 32 * time.Second
	// validFor is how long the result of a probe counts.
	validFor = 25 * time.Second
	// maxProbes is how often the next addresses of a pool are probed in one sync: others come next if some are in use.
	maxProbes = 4
	// proxyFor is how long a machine that has answered for all addresses counts as a proxy, whatever it answers for meanwhile. Then it
	// is one as long as it answers for the addresses of containers, too.
	proxyFor = 10 * time.Minute
	// answerTime is how long other machines have to answer.
	answerTime = 200 * time.Millisecond
	// announceAllInterval is the shortest time between two announcements of all containers.
	announceAllInterval = time.Minute
	// reportInterval is how often an announcement is reported, and checkInterval how often one is compared with the addresses of containers.
	reportInterval, checkInterval = 10 * time.Minute, 25 * time.Second
	// maxAnnouncements are remembered.
	maxAnnouncements = 10_000
)

// Config of a Task. All fields but Containerd are required.
type Config struct {
	// State has the attachments at the moment of a failover or an announcement.
	State    *state.Store
	Ledger   *ledger.Ledger
	Log      *slog.Logger
	Events   *event.Log
	Registry prometheus.Registerer
	// Containerd has the names of containers; without it, problems have their IDs.
	Containerd func(context.Context) (containerd.Inventory, error)
}

// Task finds address conflicts; see the package comment.
type Task struct {
	Config
	watching  sync.WaitGroup
	probes    prometheus.Counter
	conflicts *prometheus.CounterVec

	probed  map[source]probe
	proxies map[proxy]time.Time // when they last answered for all addresses
	errs    event.ErrorLog
	checked time.Time // attachments up to then
	synced  time.Time

	// failoverMissed: the notification of a failover may be lost. announcedAll is when all addresses were last announced for that.
	failoverMissed atomic.Bool
	announcedAll   time.Time

	wake func()
	// names has the names of the containers with a duplicate, by ID.
	names map[string]string

	mu         sync.Mutex
	duplicates map[addressOf]duplicate
	// ignored has until when an announcement is not looked at again.
	ignored map[announcement]time.Time
}

// source is a pool, by ID, and an interface that its addresses are used on.
type source struct{ pool, device string }

// proxy is a machine that answers for all addresses, and the interface that it does so on.
type proxy struct{ device, mac string }

type probe struct {
	at        time.Time
	addresses []netip.Addr
}

// New makes a Task.
func New(c Config) *Task {
	t := &Task{Config: c, probed: map[source]probe{}, proxies: map[proxy]time.Time{}, errs: event.ErrorLog{Log: c.Log}, checked: time.Now(),
		wake: func() {}, duplicates: map[addressOf]duplicate{}, ignored: map[announcement]time.Time{},
		probes: prometheus.NewCounter(prometheus.CounterOpts{Name: "underlay_acd_probes_total", Help: "Addresses that the agent has probed."}),
		conflicts: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "underlay_acd_conflicts_total", Help: `Addresses in use by other machines: found before an ADD ("pre"), or after it ("running").`,
		}, []string{"phase"}),
	}
	t.conflicts.WithLabelValues("pre") // a rate needs its zero
	t.conflicts.WithLabelValues("running")
	c.Registry.MustRegister(t.probes, t.conflicts)
	return t
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "address conflicts", Failure: "cannot probe addresses", MinInterval: minInterval,
		On: state.Attachments | state.MembershipResult}
}

// Start implements state.Starter: it listens for announcements and failovers.
func (t *Task) Start(ctx context.Context, wake func()) error {
	t.wake = wake
	for failure, watch := range map[string]func(context.Context) error{
		"cannot listen for machines that announce addresses of containers": t.listen,
		"cannot watch bonds for failovers":                                 t.watchFailovers,
	} {
		t.watching.Go(func() {
			event.Retry(ctx, t.Log, failure, func(ctx context.Context, _ func()) error { return watch(ctx) })
		})
	}
	return nil
}

// Stop implements state.Stopper.
func (t *Task) Stop(context.Context) error {
	t.watching.Wait()
	return nil
}

// Sync implements state.Task. It probes the next addresses of the pools in use, and those of new attachments. It probes and announces the
// addresses of an attachment again at the age repeatAfter.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (state.Status, error) {
	h, err := rtnl.Open()
	if err != nil {
		return t.status(ctx, now), err
	}
	defer h.Close()
	t.confirmDuplicates(ctx, h)
	sources, toProbe, toAnnounce := t.selectAttachments(ctx, h, now.Ledger.Attachments)
	maps.DeleteFunc(t.probed, func(s source, _ probe) bool { return sources[s] == nil })
	for s, used := range sources {
		t.probeNext(ctx, s, used)
	}
	for device, attachments := range toProbe {
		for _, a := range t.probeAttachments(ctx, device, attachments) {
			delete(toAnnounce, a)
		}
	}
	for _, a := range toAnnounce {
		t.errs.Warn("cannot announce the addresses of a container", t.announce(ctx, h, a), "container", a.Attachment.ContainerID)
	}
	if time.Since(t.announcedAll) >= announceAllInterval && t.failoverMissed.Swap(false) {
		t.announcedAll = time.Now()
		t.errs.Warn("cannot announce the addresses of all containers", t.announceOn(ctx, h, 0))
	}
	return t.status(ctx, now), nil
}

// selectAttachments returns the pools in use, each with the addresses of one attachment, and the attachments to probe, by their interface, and
// to announce. The next call does not select the latter two again.
func (t *Task) selectAttachments(ctx context.Context, h *rtnl.Handle, all []ipam.AttachmentRecord) (sources map[source][]netip.Addr, toProbe map[string][]ipam.AttachmentRecord, toAnnounce map[ipam.AttachmentID]ipam.AttachmentRecord) {
	sources, toProbe, toAnnounce = make(map[source][]netip.Addr), make(map[string][]ipam.AttachmentRecord), make(map[ipam.AttachmentID]ipam.AttachmentRecord)
	latest, now, first := t.checked, time.Now(), t.synced.IsZero() // the last agent may have known of duplicates
	for _, a := range all {
		// In VXLAN segments, the agents know who has which address.
		isNew := now.Sub(a.Since).Abs() < probeFor
		if len(a.Addresses) == 0 || !isNew && !first || a.Shared.Segment.VNI != 0 {
			continue
		}
		device := parentOf(h, a).Name
		if device == "" || t.isPassive(ctx, h, a) {
			continue
		}
		repeatAt := a.Since.Add(repeatAfter)
		repeat := isNew && repeatAt.After(t.synced) && !repeatAt.After(now)
		if repeat {
			toAnnounce[a.Attachment] = a
		}
		if a.ConflictDetectionOff {
			continue
		}
		s := source{ipam.Pool{Name: a.Pool, UID: a.PoolUID}.ID(), device}
		sources[s] = a.Addresses
		if first || repeat || a.Since.After(t.checked) && !t.wasProbed(s, a.Addresses) {
			toProbe[device] = append(toProbe[device], a)
		}
		if a.Since.After(latest) {
			latest = a.Since
		}
	}
	t.checked, t.synced = latest, now
	return sources, toProbe, toAnnounce
}

// parentOf returns the interface of the host that an attachment is on; the zero value for those behind a bridge or a router.
func parentOf(h *rtnl.Handle, a ipam.AttachmentRecord) (parent rtnl.Link) {
	if a.Shared.Guard { // its link is a veth pair
		name := a.Shared.Parent
		if a.Shared.VLAN != 0 {
			name = link.VLANName(name, a.Shared.VLAN)
		}
		if name != "" {
			parent, _ = h.LinkByName(name) // else it was just deleted
		}
		return parent
	}
	inside, l, err := ledger.OpenLink(a)
	if err != nil {
		return parent
	}
	inside.Close()
	if l.Kind == "macvlan" || l.Kind == "ipvlan" {
		parent, _ = h.LinkByIndex(l.Parent)
	}
	return parent
}

func (t *Task) wasProbed(s source, addresses []netip.Addr) bool {
	p := t.probed[s]
	return time.Since(p.at) < validFor && !slices.ContainsFunc(addresses, func(a netip.Addr) bool { return !slices.Contains(p.addresses, a) })
}

// probeNext probes the next addresses of a pool, until none of them is in use. used are the addresses of a container on this node.
func (t *Task) probeNext(ctx context.Context, s source, used []netip.Addr) {
	var err error
	for more, n := true, 0; more && err == nil && n < maxProbes; n++ {
		more, err = t.probeOnce(ctx, s, used)
	}
	if ctx.Err() == nil {
		t.errs.Warn("cannot probe the next addresses of a pool", err, "pool", s.pool, "interface", s.device)
	}
}

// probeOnce returns whether other addresses come next now.
func (t *Task) probeOnce(ctx context.Context, s source, used []netip.Addr) (more bool, err error) {
	next, err := t.Ledger.NextAddresses(ctx, s.pool, nextAddresses)
	if err != nil || len(next) == 0 || t.wasProbed(s, next) {
		return false, err
	}
	t.probed[s] = probe{time.Now(), next}
	// A machine that answers for all next addresses may use them. If it answers for those of a container, too, it is a proxy.
	addresses := append(slices.Clip(next), used...)
	found, err := t.probe(ctx, s.device, addresses)
	if err != nil {
		return false, err
	}
	for _, c := range found {
		unanswered := func(a netip.Addr) bool { return a.Is4() == c.Addr.Is4() && !answers(found, a, c.MAC) }
		if slices.Contains(next, c.Addr) && !slices.ContainsFunc(addresses, unanswered) {
			t.proxies[proxy{s.device, c.MAC.String()}] = time.Now()
			err = fmt.Errorf("%s answers for all addresses, as with proxy ARP", c.MAC)
		}
	}
	if err != nil {
		return false, err
	}
	for _, c := range found {
		p := proxy{s.device, c.MAC.String()}
		answersForUsed := slices.ContainsFunc(used, func(a netip.Addr) bool { return answers(found, a, c.MAC) })
		if time.Since(t.proxies[p]) >= proxyFor && !answersForUsed {
			delete(t.proxies, p) // another machine has the MAC now
		}
		if t.isProxy(s.device, c.MAC) {
			continue
		}
		done, err := t.Ledger.Quarantine(ctx, s.pool, c.Addr, c.MAC.String()+" answers for it")
		if err != nil {
			return false, err
		}
		if !done {
			continue // a container has it; its ADD probes it, too
		}
		more = true
		t.conflicts.WithLabelValues("pre").Inc()
		t.Events.Add(api.Event{Kind: api.AddressConflict, Address: c.Addr, Message: fmt.Sprintf("quarantined an address: %s uses it on %q", c.MAC, s.device)})
	}
	return more, nil
}

func (t *Task) isProxy(device string, mac net.HardwareAddr) bool {
	return !t.proxies[proxy{device, mac.String()}].IsZero()
}

// answers reports whether a machine has answered for an address.
func answers(found []acd.Conflict, a netip.Addr, mac net.HardwareAddr) bool {
	return slices.ContainsFunc(found, func(c acd.Conflict) bool { return c.Addr == a && bytes.Equal(c.MAC, mac) })
}

// probeAttachments probes the addresses of new attachments, for machines that answered too late for the ADD. It returns the attachments with an
// address that another machine has.
func (t *Task) probeAttachments(ctx context.Context, device string, all []ipam.AttachmentRecord) (inConflict []ipam.AttachmentID) {
	owners := map[netip.Addr]ipam.AttachmentRecord{}
	for _, a := range all {
		for _, addr := range a.Addresses {
			owners[addr] = a
		}
	}
	found, err := t.probe(ctx, device, slices.SortedFunc(maps.Keys(owners), netip.Addr.Compare))
	if err != nil {
		return nil // probeNext logs that
	}
	for _, c := range found {
		if a := owners[c.Addr]; c.MAC.String() != a.MAC && !t.isProxy(device, c.MAC) {
			inConflict = append(inConflict, a.Attachment)
			t.report(ctx, a, c.Addr, c.MAC.String(), fmt.Sprintf("answers for it on %q", device))
		}
	}
	return inConflict
}

// report notes an address that a container and the machine with a MAC use, and adds an event, if the container still has it.
func (t *Task) report(ctx context.Context, a ipam.AttachmentRecord, addr netip.Addr, mac, how string) {
	if now, _, found, err := t.Ledger.Attachment(ctx, a.Attachment); err != nil || !found || !now.SameVersion(a) {
		return
	}
	t.mu.Lock()
	t.duplicates[addressOf{a.Attachment, addr}] = duplicate{record: a, mac: mac, due: time.Now().Add(confirmInterval)}
	t.mu.Unlock()
	t.wake()
	t.conflicts.WithLabelValues("running").Inc()
	t.Events.Add(api.Event{Kind: api.AddressConflict, Pool: a.Pool, Address: addr, Network: a.Attachment.Network, Container: a.Attachment.ContainerID,
		IfName: a.Attachment.IfName, Message: "a container has an address that another machine uses, too: " + mac + " " + how + "; stop one of them"})
}

// probe sends one request for each address, and returns who answers. An interface that is missing or down has no neighbours.
func (t *Task) probe(ctx context.Context, device string, addresses []netip.Addr) (found []acd.Conflict, err error) {
	h, err := rtnl.Open()
	if err != nil {
		return nil, err
	}
	l, err := h.LinkByName(device)
	h.Close()
	if errors.Is(err, rtnl.ErrNotFound) || err == nil && !l.Up {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	t.probes.Add(float64(len(addresses)))
	p, err := acd.Open(l, addresses)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, p.Close()) }()
	p.IgnoreProbes() // other agents probe the same addresses
	if err := p.Probe(); err != nil {
		return nil, err
	}
	for end := time.Now().Add(answerTime); ctx.Err() == nil && time.Now().Before(end); {
		more, err := p.Conflicts(min(time.Until(end), 50*time.Millisecond))
		if err != nil {
			return nil, err
		}
		for _, c := range more {
			if !answers(found, c.Addr, c.MAC) {
				found = append(found, c)
			}
		}
	}
	return found, nil
}

// announcement of an address by a machine, on an interface of this host.
type announcement struct {
	index int
	addr  netip.Addr
	mac   string
}

// listen reports machines that announce an address which a container has, until ctx ends.
func (t *Task) listen(ctx context.Context) error {
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	return acd.WatchClaims(ctx, func(index int, addr netip.Addr, mac net.HardwareAddr) {
		c := announcement{index, addr, mac.String()}
		if t.isDue(c) && t.reportAnnouncement(ctx, h, c) {
			t.mu.Lock()
			defer t.mu.Unlock()
			t.ignored[c] = time.Now().Add(reportInterval)
		}
	})
}

// isDue reports whether an announcement is to be compared with the addresses of containers.
func (t *Task) isDue(c announcement) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if time.Now().Before(t.ignored[c]) {
		return false
	}
	if len(t.ignored) >= maxAnnouncements {
		maps.DeleteFunc(t.ignored, func(_ announcement, until time.Time) bool { return time.Now().After(until) })
	}
	if len(t.ignored) >= maxAnnouncements {
		return false // a machine invents them
	}
	t.ignored[c] = time.Now().Add(checkInterval) // a container may have the address by then
	return true
}

// reportAnnouncement reports an announcement if a container on the same interface has the address.
func (t *Task) reportAnnouncement(ctx context.Context, h *rtnl.Handle, c announcement) (reported bool) {
	for _, a := range t.State.Snapshot().Ledger.Attachments {
		if !slices.Contains(a.Addresses, c.addr) || a.MAC == "" || a.MAC == c.mac {
			continue
		}
		if parentOf(h, a).Index == c.index && !t.isPassive(ctx, h, a) { // the same address may exist on another link
			t.report(ctx, a, c.addr, c.mac, "announces it")
			return true
		}
	}
	return false
}
