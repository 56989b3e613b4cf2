// Package routing is the agent's task that connects this node's containers with those of other nodes. From the networks, nodes and
// blocks in the datastore it computes routes, VXLAN devices and their entries, and an nftables table, and keeps them in the kernel.
//
//   - Nothing is written before the datastore has been read once. While it cannot be reached, what it said last is kept. When the
//     agent stops, everything stays.
//   - Each change of the datastore, of the host's interfaces or of the ledger leads to a new plan, which is compared with the
//     kernel. A peer that cannot be reached delays no other.
//   - Peers are probed. The answer decides only where there is an alternative: another address of the peer, or VXLAN.
//
// AltNames, HostAccess and Segments are tasks of their own.
package routing

import (
	"context"
	"log/slog"
	"net/netip"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/reconciler"
	"github.com/underlay-cni/underlay/pkg/routetable"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

const (
	// readyTimeout is when the agent counts as started without the datastore: what starts after it must not wait for other nodes.
	readyTimeout = 10 * time.Second
	// resyncInterval is the longest time between two syncs, and retryInterval the time after an error.
	resyncInterval, retryInterval = 30 * time.Second, time.Second
	// lockTimeout is how long the agent waits for the lock of a parent or a segment, which an ADD may hold.
	lockTimeout = 15 * time.Second
)

// Cluster is this node's part in the cluster; see blocks.Task.
type Cluster interface {
	// SetAddresses sets the addresses at which peers reach this node.
	SetAddresses([]netip.Addr)
	// SetSegments sets the VTEPs in this node's record.
	SetSegments([]datastore.VTEP)
}

// Config of a Task. The fields up to Log are required.
type Config struct {
	Node     datastore.NodeID
	Hostname string
	// Cluster and Cache are nil for the Segments of an agent without a datastore.
	Cluster Cluster
	Cache   *datastore.Cache
	// Ledger has the attachments of this node, and takes the states of networks for plugins.
	Ledger *client.Client
	Log    *slog.Logger

	// Changed has a value after changes of the ledger.
	Changed <-chan struct{}
	// Registry takes the metrics; nil for none.
	Registry prometheus.Registerer
	// Netns is the network namespace, and has to stay open; nil means that of the process.
	Netns *netns.NS

	// Interfaces are those at which peers reach this node, by the name in underlayd.json; the first name in alphabetical order is
	// preferred. Default: those of the default routes.
	Interfaces map[string]config.Interface
	// NodeIPs returns the addresses of the Kubernetes Node; known is false until it was read. Without Interfaces, peers reach this node at the
	// interfaces that have them: the default route may lead to a network where all nodes have the same address, as in VirtualBox. Nil without Kubernetes.
	NodeIPs func() (ips []netip.Addr, known bool)
	// AcceptForwarded adds rules to chains of others that would drop forwarded packets of containers.
	AcceptForwarded bool
}

// Task connects this node's containers with those of other nodes; see the package comment.
type Task struct {
	Config
	segments   *Segments
	interfaces interfaces
	ready      chan struct{}
	changed    event.Trigger // wakes sync
	prober     *prober
	overlays   *overlays
	rules      *rules
	host       host
	routes     *routetable.Reconciler

	mu     sync.Mutex
	status status
	// chains of others that may drop forwarded packets, and whether all were read and there are none.
	chains           []nftables.BlockingChain
	noBlockingChains bool
	warned           []string
	addresses        []netip.Addr // as they were last set
	missingSince     time.Time    // when one of them was first missing, or no longer preferred
}

// status is the result of a sync.
type status struct {
	snapshot *Snapshot // nil before the first
	host     rtnl.HostState
	hostRead bool
	// nodeIPs are those of Config, and nodeInterfaces the interfaces that had them last.
	nodeIPs        []netip.Addr
	nodeInterfaces []string
	plan           *Plan
	// masquerade has the networks with masqueraded attachments on this node.
	masquerade map[string]bool
	// err concerns all networks. linkErr concerns single VXLAN devices and bridges, or an attempt to read host again; other networks are ready.
	err, linkErr error
	// notForwarding says why the host does not forward packets.
	notForwarding []string
}

// New makes a Task, which also filters the packets of segments.
func New(c Config, segments *Segments) *Task {
	t := &Task{Config: c, segments: segments, interfaces: newInterfaces(c.Interfaces), ready: make(chan struct{}), changed: event.NewTrigger()}
	t.prober = newProber(t.changed)
	t.overlays = newOverlays(c.Netns)
	t.rules = &rules{netns: c.Netns, errs: event.ErrorLog{Log: c.Log}}
	if c.Registry != nil {
		c.Registry.MustRegister(newMetrics(t))
	}
	return t
}

func (t *Task) String() string { return "routing" }

// Ready is closed after the first complete sync, or when the datastore could not be reached for a while.
func (t *Task) Ready() <-chan struct{} { return t.ready }

// Run updates routes and rules until ctx ends. They stay in the kernel.
func (t *Task) Run(ctx context.Context) (err error) {
	if t.host, err = openHost(t.Netns); err != nil {
		return err
	}
	defer t.host.Close()
	if t.routes, err = routetable.New(routetable.Config{Netns: t.Netns}); err != nil {
		return err
	}
	defer t.routes.Close()
	defer t.overlays.close()
	ready := sync.OnceFunc(func() { close(t.ready) })
	late := time.AfterFunc(readyTimeout, ready)
	defer late.Stop()
	t.changed.Follow(ctx, t.Changed, t.Cache.Subscribe(), t.segments.vtepsChanged)
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return t.routes.Run(ctx) })
	group.Go(func() error { t.rules.run(ctx); return nil })
	group.Go(func() error { t.prober.run(ctx, t.host); return nil })
	group.Go(func() error { t.watchChains(ctx); return nil })
	loop := reconciler.Loop{
		Trigger: t.changed,
		Watch: func(ctx context.Context) error {
			return t.host.WatchHost(ctx, []uint8{routetable.Protocol}, t.changed.Notify)
		},
		Sync: func(ctx context.Context) time.Duration {
			next := t.sync(ctx)
			if s := t.current(); s.plan != nil && s.err == nil {
				ready()
			}
			return next
		},
	}
	group.Go(func() error { return loop.Run(ctx) })
	return group.Wait()
}

func (t *Task) current() status {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.status
}
