// Package agent is underlayd: it connects the tasks and servers of the agent with its state, and installs and removes it.
//
// Package state has what the agent knows, and the contract of tasks. Each task is a folder, and imports no other. Package
// server has the sockets for plugins and people, and package kube the client of Kubernetes.
package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"sync"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/etcd"
	"github.com/underlay-cni/underlay/ipam/datastore/etcd/embedded"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/altnames"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/bgp"
	"github.com/underlay-cni/underlay/pkg/agent/bgpconfig"
	"github.com/underlay-cni/underlay/pkg/agent/blocks"
	"github.com/underlay-cni/underlay/pkg/agent/cniconf"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/conflicts"
	"github.com/underlay-cni/underlay/pkg/agent/containerd"
	"github.com/underlay-cni/underlay/pkg/agent/containers"
	"github.com/underlay-cni/underlay/pkg/agent/controllers"
	"github.com/underlay-cni/underlay/pkg/agent/enforcer"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/firewall"
	"github.com/underlay-cni/underlay/pkg/agent/gateways"
	"github.com/underlay-cni/underlay/pkg/agent/gc"
	"github.com/underlay-cni/underlay/pkg/agent/hostaccess"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/leases"
	"github.com/underlay-cni/underlay/pkg/agent/members"
	"github.com/underlay-cni/underlay/pkg/agent/migrations"
	"github.com/underlay-cni/underlay/pkg/agent/netstatus"
	"github.com/underlay-cni/underlay/pkg/agent/networks"
	"github.com/underlay-cni/underlay/pkg/agent/node"
	"github.com/underlay-cni/underlay/pkg/agent/nodestatus"
	"github.com/underlay-cni/underlay/pkg/agent/podnetworks"
	"github.com/underlay-cni/underlay/pkg/agent/readiness"
	"github.com/underlay-cni/underlay/pkg/agent/routing"
	"github.com/underlay-cni/underlay/pkg/agent/segments"
	"github.com/underlay-cni/underlay/pkg/agent/server"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/controller"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/ownblocks"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// errAlreadyRunning is returned by lock when another agent uses the run directory.
var errAlreadyRunning = errors.New("another underlayd is running")

// agent is the agent of a node.
type agent struct {
	config.Config
	log     *slog.Logger
	ledger  *ledger.Ledger
	state   *state.Store
	events  *event.Log
	metrics *prometheus.Registry
	plugins server.Plugins
	api     server.APIConfig
	servers []*service
	leases  *leases.Task
	// controller is nil on plain hosts.
	controller *stream.Client
}

// service is a part of the agent that is no task, since it does not act on snapshots: a server, for example.
type service struct {
	name string
	// serve returns nil when ctx ends; an error ends the agent. It calls ready, once or more often, when it has started.
	serve func(ctx context.Context, ready func()) error
	ready chan struct{}
}

// Run runs the agent until ctx ends, or a part of it fails. If pluginDir is not "", it ends with an error when the plugins
// that Install has copied there are deleted.
func Run(ctx context.Context, c config.Config, pluginDir string, log *slog.Logger) (err error) {
	unlock, err := lock(c.RunDir)
	if err != nil {
		return err
	}
	defer unlock()
	a := &agent{Config: c, log: log, ledger: client.New(c.RunDir, c.DataDir).Ledger, metrics: prometheus.NewRegistry()}
	a.metrics.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	a.events = event.NewLog(log, a.metrics)
	var backend datastore.Backend
	var cache *datastore.Cache
	if c.Datastore != nil {
		if text := c.Datastore.Exposed(); text != "" {
			log.Warn(text)
		}
		if backend, err = c.Datastore.Open(); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, backend.Close()) }()
		watched := backend
		if c.Datastore.Kubernetes != nil {
			a.controller = stream.NewClient(c.Node)
			watched = ownblocks.NewBackend(backend, c.Node, a.controller)
		}
		cache = datastore.NewCache(watched)
	}
	a.state = state.New(state.Config{Ledger: a.ledger, Log: log, DrainFile: c.DrainFile(), Cache: cache, Node: c.Node, Reaches: reaches(c),
		Controller: a.controller, Labels: c.Labels, PrimaryNetwork: c.PrimaryNetwork, Kubernetes: c.Datastore != nil && c.Datastore.Kubernetes != nil})
	a.plugins = server.Plugins{RunDir: c.RunDir, State: a.state, Log: log}
	a.api = server.APIConfig{Config: c, Version: Version(), Ledger: a.ledger, State: a.state, Log: log, Events: a.events,
		Registry: a.metrics, Pending: a.pending}
	policies := a.addHostTasks()
	if c.Datastore != nil {
		err = a.addClusterTasks(backend)
	}
	if err == nil && c.Datastore != nil && c.Datastore.Kubernetes != nil {
		err = a.addKubernetesTasks(backend, &policies)
	}
	if err != nil {
		return err
	}
	a.state.Add(enforcer.New(policies))
	a.addServer("plugins", a.plugins.Serve)
	apiServer := server.NewAPI(a.api)
	a.addServer("api", apiServer.Serve)
	if c.MetricsListen.IsValid() {
		a.addServer("metrics", server.Metrics{Listen: c.MetricsListen, Registry: a.metrics, Log: log}.Serve)
	}
	if pluginDir != "" {
		a.addServer("installation", installation{from: imagePlugins, to: pluginDir, mounted: []string{c.CNIConfDir, c.DataDir}}.watch)
	}
	return a.run(ctx, apiServer.Ready)
}

// addHostTasks adds the tasks of every host. It returns the configuration of the enforcer, with files as the source of policies.
func (a *agent) addHostTasks() enforcer.Config {
	inventory := func(ctx context.Context) (containerd.Inventory, error) {
		return containerd.Read(ctx, cmp.Or(a.Containerd, containerd.DefaultSocket))
	}
	garbage := gc.Config{Ledger: a.ledger, Log: a.log, Events: a.events, Registry: a.metrics}
	if a.Containerd != "" {
		garbage.Containerd = inventory
	}
	joined := segments.New(segments.Config{Node: a.Node, Hostname: a.Hostname, Ledger: a.ledger, Log: a.log, Registry: a.metrics})
	a.leases = leases.New(leases.Config{Ledger: a.ledger, Events: a.events, Registry: a.metrics})
	a.api.Endpoints, a.plugins.Leases = joined.Endpoints, a.leases
	a.state.Add(
		gc.New(garbage),
		conflicts.New(conflicts.Config{State: a.state, Ledger: a.ledger, Log: a.log, Events: a.events, Registry: a.metrics,
			Containerd: inventory}),
		hostaccess.New(a.ledger, a.log),
		containers.Task{Ledger: a.ledger, Log: a.log},
		joined,
		a.leases,
	)
	if len(a.Interfaces) > 0 {
		a.state.Add(altnames.Task{Interfaces: a.Interfaces, Log: a.log})
	}
	files := enforcer.FilesConfig{Dir: a.PolicyDir(), StateFile: filepath.Join(a.DataDir, "policies.json"), Containerd: inventory}
	return enforcer.Config{Ledger: client.New(a.RunDir, a.DataDir), Log: a.log, Events: a.events, Registry: a.metrics,
		Watch: func(ctx context.Context, changed func()) enforcer.Source {
			return enforcer.WatchFiles(ctx, files, changed)
		}}
}

// addClusterTasks adds the tasks of a node with a datastore.
func (a *agent) addClusterTasks(backend datastore.Backend) error {
	onKubernetes := a.Datastore.Kubernetes != nil
	var lead func(context.Context, string, func() time.Duration) error
	if !onKubernetes { // else underlay-controller leads
		lead = controller.New(controller.Config{Backend: backend, Log: a.log}).Run
	}
	member, err := blocks.New(blocks.Config{
		Backend: backend, State: a.state, Lead: lead, Ledger: a.ledger, Node: a.Node, Hostname: a.Hostname, StateFile: a.StateFile(),
		Controller: a.controller, ByAddress: true, Log: a.log, Registry: a.metrics,
		Notify: func(e block.EventType, b datastore.BlockSpec) { a.events.Add(blockEvent(a.Node, e, b)) },
	})
	if err != nil {
		return err
	}
	routes := routing.New(routing.Config{Node: a.Node, Log: a.log, Registry: a.metrics, Interfaces: a.Interfaces, Kubernetes: onKubernetes})
	a.state.Add(
		member,
		routes,
		firewall.New(firewall.Config{Log: a.log, Registry: a.metrics, AcceptForwarded: a.AcceptForwarded}),
		networks.Task{Ledger: a.ledger},
		&readiness.Task{ProbeGuard: func() error { return guard.Probe(a.RunDir) }, RouteGet: readiness.RouteGet},
		nodestatus.Task{Client: member.Client, Hostname: a.Hostname, PublicKey: a.controller.PublicKey()},
		gateways.Task{Ledger: a.ledger, Log: a.log},
	)
	// The ledger is valid for one boot, and the agent creates it.
	speaker := bgp.New(bgp.Config{Stored: a.ReadBGP, Node: a.Node, Restarted: a.ledger.Exists(), Log: a.log, Events: a.events, Registry: a.metrics})
	a.state.Add(speaker)
	if !onKubernetes { // else it records events, too
		a.state.Add(&bgpconfig.Task{Config: a.Config})
	}
	a.plugins.Claimer, a.plugins.Counter, a.api.Routing, a.api.BGP = member, member, routes, speaker
	if b, ok := backend.(*etcd.Backend); ok {
		a.state.Add(&members.Task{Members: b.Members})
	}
	if a.Datastore.Embedded != nil {
		a.addServer("etcd", a.serveEtcd)
	}
	return nil
}

// addKubernetesTasks adds the tasks of a node of Kubernetes, and makes the cluster the source of policies.
func (a *agent) addKubernetesTasks(backend datastore.Backend, policies *enforcer.Config) error {
	k := a.Datastore.Kubernetes
	rest, err := k.REST()
	if err != nil {
		return err
	}
	cluster, err := kube.New(rest, string(a.Node), a.log)
	if err != nil {
		return err
	}
	// It is ready at once: without the API server, requests of plugins have errors of their own.
	a.addServer("kubernetes", func(ctx context.Context, ready func()) error { ready(); return cluster.Run(ctx) })
	conf := &cniconf.Task{Client: cluster, Dir: a.CNIConfDir, PrimaryNetwork: a.PrimaryNetwork}
	if k.Kubeconfig == "" { // else this is a service of the host
		conf.Namespace = k.Namespace
	}
	a.state.Add(conf, &node.Task{Client: cluster, Primary: a.PrimaryNetwork != ""}, &netstatus.Task{Client: cluster})
	a.state.Add(&bgpconfig.Task{Config: a.Config, Kubernetes: cluster}, controllers.New(a.controller, a.metrics))
	a.state.Add(&migrations.Task{Client: cluster, Ledger: a.ledger, State: a.state, Events: a.events, Open: migrations.OpenGuard})
	a.plugins.Pods = &podnetworks.Resolver{Client: cluster, Datastore: datastore.Client{Backend: backend}, State: a.state, Events: a.events,
		PrimaryNetwork: a.PrimaryNetwork}
	a.plugins.Claimer = cluster.WithEvents(a.plugins.Claimer)
	a.leases.Source = leases.SourceIn(cluster, datastore.Client{Backend: backend})
	a.api.Translations = cluster.Translations
	policies.OnDemand = true
	policies.Watch = func(ctx context.Context, changed func()) enforcer.Source {
		return cluster.WatchPolicies(ctx, changed, kube.PoliciesConfig{Controller: a.controller,
			SetsFile: filepath.Join(a.RunDir, "address-sets.json"), NeedsServices: func() bool { return guard.LacksHook(a.RunDir) }})
	}
	return nil
}

func (a *agent) addServer(name string, serve func(ctx context.Context, ready func()) error) {
	a.servers = append(a.servers, &service{name, serve, make(chan struct{})})
}

// reaches returns the addresses by which "interfaces" of underlayd.json names interfaces.
func reaches(c config.Config) (addrs []netip.Addr) {
	for _, i := range c.Interfaces {
		if i.Reaches.IsValid() {
			addrs = append(addrs, i.Reaches)
		}
	}
	return addrs
}

// blockEvent converts a block event to an API event.
func blockEvent(node datastore.NodeID, e block.EventType, b datastore.BlockSpec) api.Event {
	out := api.Event{Pool: b.PoolName, Block: b.CIDR}
	switch e {
	case block.Claimed:
		out.Kind, out.Message = api.BlockClaimed, "claimed a block"
	case block.Released:
		out.Kind, out.Message = api.BlockReleased, "released a block"
	case block.Conflict:
		out.Kind, out.Message = api.BlockConflict, "containers of this node use addresses of another node's block; restart them to get others"
		if b.Node != node {
			out.Node = b.Node
		}
	}
	return out
}

// serveEtcd runs the datastore that is embedded in this agent.
func (a *agent) serveEtcd(ctx context.Context, ready func()) error {
	event.Retry(ctx, a.log, "the embedded etcd does not run", func(ctx context.Context, started func()) error {
		s, err := embedded.Start(ctx, *a.Datastore.Embedded)
		if err != nil {
			return err
		}
		defer s.Close()
		started()
		ready()
		return s.Wait(ctx)
	})
	return nil
}

// run runs the tasks and servers until ctx ends, or one of them fails. ready is server.API.Ready.
func (a *agent) run(ctx context.Context, ready func(context.Context) error) error {
	if changed, err := link.RaiseNeighbourLimits(); err != nil {
		a.log.Warn("the neighbour tables keep their limits; new connections fail if one is full", "err", err)
	} else if len(changed) > 0 {
		a.log.Info("raised the limits of the neighbour tables", "sysctls", changed)
	}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return a.state.Run(ctx) })
	for _, s := range a.servers {
		group.Go(func() error {
			if err := s.serve(ctx, sync.OnceFunc(func() { close(s.ready) })); err != nil {
				return fmt.Errorf("%s: %w", s.name, err)
			}
			return nil
		})
	}
	group.Go(func() error {
		a.reportReady(ctx, ready)
		<-ctx.Done()
		a.notify("STOPPING=1")
		return nil
	})
	return group.Wait()
}

// readyTimeout is how long systemd waits for tasks that are not ready. Units that start after the agent, such as container runtimes,
// must not wait longer.
const readyTimeout = 15 * time.Second

// reportReady notifies systemd when all tasks have started. The status of the unit says why the agent is not ready, until it is.
func (a *agent) reportReady(ctx context.Context, ready func(context.Context) error) {
	late := time.AfterFunc(readyTimeout, func() {
		names := strings.Join(a.pending(), ", ")
		a.log.Warn("not ready yet", "tasks", names)
		a.notify("READY=1\nSTATUS=not ready yet, see the log: " + names)
	})
	defer late.Stop()
	for _, s := range a.servers {
		select {
		case <-s.ready:
		case <-ctx.Done():
			return
		}
	}
	if a.state.Wait(ctx, func(now *state.Snapshot) bool { return len(now.Pending) == 0 }) != nil {
		return
	}
	defer debug.FreeOSMemory() // the start needs much memory that is not needed again, and an idle agent seldom collects garbage
	reported := !late.Stop()
	err := a.state.Wait(ctx, func(*state.Snapshot) bool {
		err := ready(ctx)
		if err != nil && !reported {
			reported = true
			a.notify("READY=1\nSTATUS=not ready yet: " + strings.ReplaceAll(err.Error(), "\n", "; "))
		}
		return err == nil
	})
	if err != nil {
		return
	}
	a.log.Info("ready")
	if reported {
		a.notify("STATUS=ready")
	} else {
		a.notify("READY=1")
	}
}

// pending returns the names of the servers and tasks that are not ready.
func (a *agent) pending() (names []string) {
	for _, s := range a.servers {
		select {
		case <-s.ready:
		default:
			names = append(names, s.name)
		}
	}
	return append(names, a.state.Snapshot().Pending...)
}

func (a *agent) notify(state string) {
	if _, err := daemon.SdNotify(false, state); err != nil {
		a.log.Warn("systemd was not notified", "err", err)
	}
}

// Version is that of the module, as the Go command has recorded it.
func Version() string {
	if info, ok := debug.ReadBuildInfo(); ok {
		return info.Main.Version
	}
	return "unknown"
}

// lock keeps other agents out of a run directory until unlock, or the end of the process.
func lock(runDir string) (unlock func(), err error) {
	if err := os.MkdirAll(runDir, 0o755); err != nil {
		return nil, err
	}
	path := filepath.Join(runDir, "agent.lock")
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		if errors.Is(err, unix.EWOULDBLOCK) {
			err = fmt.Errorf("%w: it has the lock %s", errAlreadyRunning, path)
		}
		return nil, errors.Join(err, f.Close())
	}
	return func() {
		_ = unix.Flock(int(f.Fd()), unix.LOCK_UN) // a process that is being started may still have the file open
		f.Close()
	}, nil
}
