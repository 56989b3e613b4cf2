// Package bgp is the agent's task that announces the blocks of its node to the site's routers, for hosts without a routing daemon.
//
//   - It connects to routers and does not listen on TCP port 179, which a routing daemon of the host may use. With BFD it listens on UDP
//     ports 3784 and 4784 of all addresses, so the host can have no other BFD daemon.
//   - It announces the node's blocks in networks with viaRouters. It has them from the ledger, so it works without the datastore. After a
//     restart, routers get all routes before the End-of-RIB marker, and keep those that they have.
//   - It accepts no routes. Thus all nodes may have one AS number.
//   - When the agent ends, in whatever way, its connections are closed without a NOTIFICATION, and routers keep the routes for the time of
//     graceful restart. `underlayctl node drain` and `underlayd remove` withdraw them, and so does the agent of a node that its kubelet
//     shuts down.
//
// The protocol is implemented by gobgp.
package bgp

import (
	"cmp"
	"context"
	"errors"
	"hash/fnv"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/osrg/gobgp/v4/pkg/apiutil"
	"github.com/osrg/gobgp/v4/pkg/packet/bgp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

const (
	// retryInterval is the time between two syncs while a router has no session.
	retryInterval = 2 * time.Second
	// fillTime is how long the agent goes on announcing routes that a new ledger lacks: it fills the ledger meanwhile, if the file was
	// deleted or damaged.
	fillTime = time.Minute
	// probeTimeout is how long a router has to answer ARP: the kernel tries three seconds. probeInterval is how often the neighbour table is read.
	probeTimeout, probeInterval = 5 * time.Second, 100 * time.Millisecond
)

// Config of a Task. All fields but Registry are required.
type Config struct {
	// Stored returns the settings that apply unless a snapshot has others; nil if the node announces nothing.
	Stored func() (*config.BGP, error)
	Node   datastore.NodeID
	// Restarted: another agent has run since the boot, so packets were forwarded while it was away.
	Restarted bool
	Log       *slog.Logger
	Events    *event.Log
	// Registry takes the metrics; nil for none.
	Registry prometheus.Registerer
}

// Task announces the blocks of this node; see the package comment.
type Task struct {
	Config
	wake      func()
	problems  problems
	host      *rtnl.Handle
	restarted bool
	shutsDown bool
	began     time.Time
	// ledger is the ID of the ledger, and filling when it was new, or its networks were missing.
	ledger  string
	filling time.Time

	mu       sync.Mutex
	settings *config.BGP // nil if the node announces nothing
	speaker  *speaker    // nil before the first sync with settings
	failure  string      // of the last sync
	prefixes []netip.Prefix
	drained  bool
	peers    []peer
	missing  []missing
	// established are the routers with a session.
	established map[netip.Addr]bool
}

// New makes a Task.
func New(c Config) *Task {
	settings, _ := c.Stored() // sync reports the error
	t := &Task{Config: c, settings: settings, restarted: c.Restarted, began: time.Now(), established: make(map[netip.Addr]bool)}
	if c.Registry != nil {
		c.Registry.MustRegister(newMetrics(t))
	}
	return t
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "bgp", Failure: "BGP routes are not complete", MinInterval: 5 * time.Millisecond,
		On: state.LedgerBlocks | state.NetworkStates | state.Drained | state.Interfaces | state.BGPResult | state.NodeResult}
}

// Start implements state.Starter.
func (t *Task) Start(_ context.Context, wake func()) (err error) {
	t.wake = wake
	t.host, err = rtnl.Open() // it stays open, as gobgp runs until the process ends
	return err
}

// Stop implements state.Stopper. Unless the node shuts down, the sessions go on until the process ends; see speaker.leave.
func (t *Task) Stop(ctx context.Context) error {
	switch {
	case t.speaker == nil:
	case t.shutsDown:
		t.stop()
	default:
		return t.speaker.leave(ctx)
	}
	return nil
}

// Sync implements state.Task: it announces what has to be announced, to all routers that are known.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (out state.Status, err error) {
	t.shutsDown = now.Node != nil && now.Node.ShutsDown
	failure := ""
	if err = t.announce(ctx, now); err != nil {
		failure = err.Error()
	}
	t.mu.Lock()
	t.failure = failure
	t.mu.Unlock()
	status := t.Status(ctx)
	out = report(status)
	if t.speaker != nil && t.discover(status) || len(out.Problems) > 0 {
		out.Again = retryInterval
	}
	return out, err
}

func (t *Task) announce(ctx context.Context, now *state.Snapshot) (err error) {
	var settings *config.BGP
	if now.BGP != nil {
		settings = now.BGP.Settings
	} else if settings, err = t.Stored(); err != nil {
		return err
	}
	if t.speaker != nil && (settings == nil || !t.speaker.serves(*settings)) {
		t.stop()
	}
	t.mu.Lock()
	if settings == nil || t.settings == nil || !slices.Equal(settings.Routers, t.settings.Routers) {
		t.peers = nil // they have indexes of the old routers
	}
	t.settings = settings
	t.mu.Unlock()
	if settings == nil {
		return nil
	}
	prefixes := t.prefixesOf(now.Ledger, settings.Announce)
	if t.speaker == nil {
		s, err := newSpeaker(ctx, *settings, routerID(t.host, t.Node), &sessionLog{t.Log, t.failed}, t.peerChanged)
		if err != nil {
			return err
		}
		s.restarted = t.restarted
		t.mu.Lock()
		t.speaker = s
		t.mu.Unlock()
	}
	// The routes come first, so that new sessions begin with all of them.
	err = t.speaker.announce(prefixes, settings.Communities)
	peers, unreachable := findPeers(t.host, *settings, t.peers)
	t.mu.Lock()
	t.prefixes, t.drained, t.peers, t.missing = prefixes, now.Ledger.Drained, peers, unreachable
	t.mu.Unlock()
	return errors.Join(err, t.forward(peers, prefixes), t.speaker.connect(ctx, peers))
}

// stop ends all sessions, and routers drop the routes.
func (t *Task) stop() {
	t.speaker.close()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.speaker, t.prefixes, t.peers, t.missing, t.restarted = nil, nil, nil, nil, false
	clear(t.established)
}

// forward enables IP forwarding on the interfaces that lead to routers.
func (t *Task) forward(peers []peer, prefixes []netip.Prefix) (errs error) {
	ipv6 := slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Addr().Is6() })
	for _, name := range interfacesOf(peers) {
		changed, err := link.EnableForwarding(name, ipv6)
		if len(changed) > 0 {
			t.Log.Info("enabled forwarding", "interface", name, "sysctls", changed)
		}
		errs = errors.Join(errs, err)
	}
	return errs
}

// interfacesOf returns the interfaces that lead to routers.
func interfacesOf(peers []peer) (names []string) {
	for _, p := range peers {
		if !slices.Contains(names, p.Interface) {
			names = append(names, p.Interface)
		}
	}
	return names
}

// prefixesOf returns what this node announces: its blocks and others, or nothing while it is drained.
func (t *Task) prefixesOf(l state.Ledger, others []netip.Prefix) []netip.Prefix {
	if l.Drained {
		return nil
	}
	if t.ledger != "" && (l.ID != t.ledger || l.Networks == nil) {
		t.filling = time.Now()
	}
	t.ledger = l.ID
	prefixes := slices.Clone(others)
	for _, n := range l.Networks {
		for _, b := range l.Pools[n.AnnouncedPool].Blocks {
			if b.Claimed && !b.Releasing {
				prefixes = append(prefixes, b.CIDR)
			}
		}
	}
	if time.Since(t.filling) < fillTime {
		prefixes = append(prefixes, t.prefixes...)
	}
	slices.SortFunc(prefixes, netip.Prefix.Compare)
	return slices.Compact(prefixes)
}

// discover returns whether a router has no session. Then it looks for those that are configured by an interface.
func (t *Task) discover(status *api.BGP) (down bool) {
	if !slices.ContainsFunc(status.Routers, func(r api.BGPRouter) bool { return r.State != api.BGPEstablished }) {
		return false
	}
	for _, r := range t.settings.Routers {
		if r.Interface == "" {
			continue
		}
		l, err := t.host.LinkByName(r.Interface)
		if err == nil {
			err = advertiseAndPing(l.Index)
		}
		if err != nil {
			t.Log.Debug("cannot look for the router of an interface", "interface", r.Interface, "err", err)
		}
	}
	return true
}

// failed is called by gobgp while it holds locks, so it must not wait, or call gobgp.
func (t *Task) failed(router netip.Addr, why reason) {
	t.mu.Lock()
	i := slices.IndexFunc(t.peers, func(p peer) bool { return p.Address == router })
	if i < 0 {
		t.mu.Unlock()
		return
	}
	p, as := t.peers[i], t.settings.AS
	t.mu.Unlock()
	report := func(answers bool) {
		if text := why.explain(as, p, answers); t.problems.set(router, text) {
			t.Log.Warn("no BGP session", "router", router, "reason", text)
		}
	}
	if why.isTimeout() && p.OnLink {
		go func() { report(t.answers(rtnl.NeighKey{Dev: p.Interface, Addr: router.WithZone("")})) }()
		return
	}
	report(true)
}

// answers probes a neighbour, and waits for the result.
func (t *Task) answers(router rtnl.NeighKey) bool {
	ctx, cancel := context.WithTimeout(context.Background(), probeTimeout)
	defer cancel()
	if err := t.host.ProbeNeighs(ctx, []rtnl.NeighKey{router}); err != nil {
		return false
	}
	for {
		time.Sleep(probeInterval)
		states, err := t.host.NeighStates(router.Dev)
		if state := states[router]; err != nil || state != rtnl.NeighProbing || ctx.Err() != nil {
			return state == rtnl.NeighReachable
		}
	}
}

// peerChanged is called after each change of a session's state.
func (t *Task) peerChanged(e *apiutil.WatchEventMessage_PeerEvent, _ time.Time) {
	router, up := e.Peer.State.NeighborAddress, e.Peer.State.SessionState == bgp.BGP_FSM_ESTABLISHED
	t.mu.Lock()
	was := t.established[router]
	t.established[router] = up
	t.mu.Unlock()
	switch {
	case up:
		t.problems.set(router, "")
		t.wake()
		t.Log.Info("BGP session established", "router", router, "as", e.Peer.State.PeerASN)
	case was:
		t.wake() // the address of the session may be gone
		t.Events.Add(api.Event{Kind: api.BGPSessionLost, Address: router, Message: cmp.Or(t.problems.get(router), "the BGP session has ended")})
	}
}

// routerID returns the lowest IPv4 address of the interfaces with a default route, or else a hash of the node's ID (RFC 6286).
func routerID(h *rtnl.Handle, node datastore.NodeID) netip.Addr {
	if l, err := h.DefaultRouteLink(); err == nil {
		if link, err := h.LinkByName(l); err == nil {
			if addrs, err := h.Addrs(link.Index); err == nil {
				if a := nextHop(addrs, true); a.IsValid() {
					return a
				}
			}
		}
	}
	hash := fnv.New32a()
	_, _ = hash.Write([]byte(node))
	b := hash.Sum(nil)
	b[0] = 1 + b[0]%126 // a unicast address, as routers check
	return netip.AddrFrom4([4]byte(b))
}
