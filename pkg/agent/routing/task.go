// Package routing is the agent's task that connects this node's containers with those of other nodes. From the networks, nodes and
// blocks in the datastore it computes routes, VXLAN devices and their entries, and keeps them in the kernel.
//
//   - Nothing is written before the datastore has been read once. While it cannot be reached, what it said last is kept. When the
//     agent stops, everything stays.
//   - Each change of the datastore or of the host's interfaces leads to a new plan, which is compared with the kernel. A container
//     that starts or ends does not. A peer that cannot be reached delays no other.
//   - Peers are probed. The answer decides only where there is an alternative: another address of the peer, or VXLAN.
package routing

import (
	"context"
	"log/slog"
	"net/netip"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/routetable"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Config of a Task. Node and Log are required.
type Config struct {
	Node datastore.NodeID
	Log  *slog.Logger
	// Registry takes the metrics; nil for none.
	Registry prometheus.Registerer
	// Netns is the network namespace, and has to stay open; nil means that of the process.
	Netns *netns.NS
	// Interfaces are those at which peers reach this node, by the name in underlayd.json; the first name in alphabetical order is
	// preferred. Default: those of the default routes.
	Interfaces map[string]config.Interface
	// Kubernetes: without Interfaces, peers reach this node at the interfaces that have the addresses of its Node. The default route
	// may lead to a network where all nodes have the same address, as in VirtualBox.
	Kubernetes bool
}

// Task connects this node's containers with those of other nodes; see the package comment.
type Task struct {
	Config
	interfaces interfaces
	prober     *prober
	probing    sync.WaitGroup
	overlays   *overlays
	host       host
	routes     *routetable.Reconciler

	mu           sync.Mutex
	status       status
	addresses    []netip.Addr // that peers are to know
	missingSince time.Time    // when one of them was first missing, or no longer preferred
}

// status is what the last sync has found.
type status struct {
	topology *state.Topology // nil until the datastore has been read
	host     rtnl.HostState
	// nodeIPs are those of the Kubernetes Node, and nodeInterfaces the interfaces that had them last.
	nodeIPs        []netip.Addr
	nodeInterfaces []string
	plan           *Plan
	// err concerns all networks, unlike the error of a VXLAN device.
	err error
	// result of the last sync with a plan.
	result state.Routing
}

// New makes a Task.
func New(c Config) *Task {
	t := &Task{Config: c, interfaces: newInterfaces(c.Interfaces), overlays: newOverlays(c.Netns)}
	if c.Registry != nil {
		c.Registry.MustRegister(newMetrics(t))
	}
	return t
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "routing", Failure: "routes of networks are not complete",
		On: state.Routed | state.Interfaces | state.NodeResult, MinInterval: 5 * time.Millisecond}
}

// Start implements state.Starter.
func (t *Task) Start(ctx context.Context, wake func()) (err error) {
	if t.host, err = openHost(t.Netns); err != nil {
		return err
	}
	if t.routes, err = routetable.New(routetable.Config{Netns: t.Netns}); err != nil {
		t.host.Close()
		return err
	}
	t.routes.Start()
	t.prober = newProber(wake)
	t.probing.Go(func() { t.prober.run(ctx, t.host) })
	return nil
}

// Stop implements state.Stopper. Routes and devices stay in the kernel.
func (t *Task) Stop(context.Context) error {
	t.probing.Wait()
	t.overlays.close()
	t.routes.Close()
	t.host.Close()
	return nil
}

func (t *Task) current() status {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.status
}
