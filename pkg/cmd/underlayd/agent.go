package main

import (
	"cmp"
	"context"
	"encoding/json"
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
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/bgp"
	"github.com/underlay-cni/underlay/pkg/agent/blocks"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/conflicts"
	"github.com/underlay-cni/underlay/pkg/agent/containerd"
	"github.com/underlay-cni/underlay/pkg/agent/enforcer"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/pods"
	"github.com/underlay-cni/underlay/pkg/agent/routing"
	"github.com/underlay-cni/underlay/pkg/agent/server"
	"github.com/underlay-cni/underlay/pkg/link"
)

// errAlreadyRunning is returned by lock when another agent uses the run directory.
var errAlreadyRunning = errors.New("another underlayd is running")

// task is one of the things that the agent does.
type task interface {
	// Run returns nil when ctx ends. An error ends the agent.
	Run(ctx context.Context) error
	// Ready is closed when the task has started.
	Ready() <-chan struct{}
	// String is the name of the task.
	String() string
}

// agent is the agent of a node.
type agent struct {
	config.Config
	log   *slog.Logger
	tasks []task
	close func() error

	ledger  *client.Client
	plugins *server.IPAM
	events  *event.Log
	metrics *prometheus.Registry
}

func newAgent(c config.Config, log *slog.Logger) (*agent, error) {
	metrics := prometheus.NewRegistry()
	metrics.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	events := event.NewLog(log, metrics)
	l := client.New(c.RunDir, c.DataDir)
	plugins := server.NewIPAM(c.RunDir, log)
	a := &agent{Config: c, log: log, close: func() error { return nil }, ledger: l, plugins: plugins, events: events, metrics: metrics}

	containers := func(ctx context.Context) (containerd.Inventory, error) {
		return containerd.Read(ctx, cmp.Or(c.Containerd, containerd.DefaultSocket))
	}
	garbage := collectorConfig{Ledger: l, Log: log, Events: events, Registry: metrics, Notify: plugins.Notify}
	if c.Containerd != "" {
		garbage.Containerd = containers
	}
	probes := conflicts.New(conflicts.Config{Ledger: l, Log: log, Events: events, Changed: plugins.Subscribe(), Registry: metrics})
	a.tasks = []task{plugins, newCollector(garbage), probes, routing.NewHostAccess(l, log)}
	policies := enforcer.Config{Ledger: l, Log: log, Events: events, Registry: metrics, Changed: plugins.Subscribe(),
		Watch: func(ctx context.Context, changed func()) (enforcer.Source, error) {
			return enforcer.WatchFiles(ctx, enforcer.FilesConfig{Dir: c.PolicyDir(), StateFile: filepath.Join(c.DataDir, "policies.json"), Containerd: containers, Events: events}, changed), nil
		}}
	if len(c.Interfaces) > 0 {
		a.tasks = append(a.tasks, routing.NewAltNames(c.Interfaces, log))
	}
	serve := server.APIConfig{Config: c, Version: version(), Ledger: l, Pending: a.pending, Log: log, Registry: metrics, Events: events}
	routes := routing.Config{Node: c.Node, Hostname: c.Hostname, Ledger: l, Log: log, Changed: plugins.Subscribe(), Registry: metrics,
		Interfaces: c.Interfaces, AcceptForwarded: c.AcceptForwarded}
	if c.Datastore != nil {
		if err := a.joinCluster(routes, &serve, &policies); err != nil {
			return nil, err
		}
	} else {
		task := routing.NewSegments(routes)
		a.tasks, serve.Segments = append(a.tasks, task), task
	}
	if c.MayAnnounce() {
		task := bgp.New(bgp.Config{Settings: c.ReadBGP, Node: c.Node, DrainFile: c.DrainFile(), Ledger: l, Log: log, Events: events, Changed: plugins.Subscribe(), Registry: metrics})
		a.tasks, serve.BGP = append(a.tasks, task), task
	}
	enforce := enforcer.New(policies)
	serve.Isolations = enforce
	a.tasks = append(a.tasks, enforce, server.NewAPI(serve))
	if c.MetricsListen.IsValid() {
		a.tasks = append(a.tasks, server.NewMetrics(c.MetricsListen, metrics, log))
	}
	return a, nil
}

// joinCluster adds the tasks of a node with a datastore, and what they have for the API and for policies.
func (a *agent) joinCluster(conf routing.Config, serve *server.APIConfig, policies *enforcer.Config) error {
	if text := a.Datastore.Exposed(); text != "" {
		a.log.Warn(text)
	}
	backend, err := a.Datastore.Open()
	if err != nil {
		return err
	}
	a.close = backend.Close
	cache := datastore.NewCache(backend)
	withEvents := func(c pods.Claimer) pods.Claimer { return c }
	var shutsDown func() bool
	if k := a.Datastore.Kubernetes; k != nil {
		rest, err := k.REST()
		if err != nil {
			return err
		}
		of := pods.Config{REST: rest, Node: string(a.Node), Log: a.log, CNIConfDir: a.CNIConfDir, PrimaryNetwork: a.PrimaryNetwork, Cache: cache}
		if k.Kubeconfig == "" { // else this is a service of the host
			of.Namespace = k.Namespace
		}
		if a.BGP == nil {
			of.SetBGP = func(settings json.RawMessage) error {
				defer a.plugins.Notify()
				return a.SetBGP(settings)
			}
		}
		task, err := pods.New(of)
		if err != nil {
			return err
		}
		policies.Watch = func(ctx context.Context, changed func()) (enforcer.Source, error) {
			return task.WatchPolicies(ctx, changed)
		}
		policies.OnDemand = true
		a.plugins.SetChooser(task)
		conf.NodeIPs = task.NodeIPs
		a.tasks, serve.Pods, withEvents, shutsDown = append(a.tasks, task), task, task.WithEvents, task.ShutsDown
	}
	var leader *blocks.Leader
	if a.Datastore.Kubernetes == nil { // else the controller leads
		leader = blocks.NewLeader(backend, cache, a.log, nil)
	}
	member, err := blocks.New(blocks.Config{
		Backend: backend, Cache: cache, Leader: leader, ShutsDown: shutsDown,
		Ledger: a.ledger.Ledger, Node: a.Node, Hostname: a.Hostname, StateFile: a.StateFile(), Log: a.log, Changed: a.plugins.Subscribe(), Registry: a.metrics,
		Notify: func(e block.EventType, b datastore.BlockSpec) {
			a.events.Add(blockEvent(a.Node, e, b))
			if a.MayAnnounce() { // spares are claimed without an ADD
				a.plugins.Notify()
			}
		},
	})
	if err != nil {
		return err
	}
	a.plugins.SetClaimer(withEvents(member))
	conf.Cluster, conf.Cache = member, cache
	policies.Sources = func() (map[netip.Addr][]netip.Addr, bool) { return routing.VXLANSources(cache) }
	policies.SourcesChanged = cache.Subscribe()
	segments := routing.NewSegments(conf)
	conf.Changed = a.plugins.Subscribe() // each task needs its own
	routes := routing.New(conf, segments)
	if e := a.Datastore.Embedded; e != nil {
		a.tasks = append(a.tasks, &etcdServer{conf: *e, log: a.log, ready: make(chan struct{})})
	}
	a.tasks = append(a.tasks, member, routes, segments)
	serve.Datastore = func() error { return cmp.Or(member.Err(), cache.Status().Err) }
	serve.Routing, serve.Segments = routes, segments
	return nil
}

// blockEvent converts a block event to an API event.
func blockEvent(node datastore.NodeID, e block.EventType, b datastore.BlockSpec) api.Event {
	out := api.Event{Block: b.CIDR}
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

// etcdServer is the task of the datastore that this agent runs.
type etcdServer struct {
	conf  etcd.ServerConfig
	log   *slog.Logger
	ready chan struct{}
}

func (e *etcdServer) String() string         { return "etcd" }
func (e *etcdServer) Ready() <-chan struct{} { return e.ready }

func (e *etcdServer) Run(ctx context.Context) error {
	ready := sync.OnceFunc(func() { close(e.ready) })
	event.Retry(ctx, e.log, "the embedded etcd does not run", func(ctx context.Context, started func()) error {
		s, err := embedded.Start(ctx, e.conf)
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

// run runs the tasks until ctx ends, or one of them fails.
func (a *agent) run(ctx context.Context) (err error) {
	defer func() { err = errors.Join(err, a.close()) }()
	unlock, err := lock(a.RunDir)
	if err != nil {
		return err
	}
	defer unlock()
	if changed, err := link.RaiseNeighbourLimits(); err != nil {
		a.log.Warn("the neighbour tables keep their limits; new connections fail if one is full", "err", err)
	} else if len(changed) > 0 {
		a.log.Info("raised the limits of the neighbour tables", "sysctls", changed)
	}
	group, ctx := errgroup.WithContext(ctx)
	for _, t := range a.tasks {
		group.Go(func() error {
			if err := t.Run(ctx); err != nil {
				return fmt.Errorf("%s: %w", t, err)
			}
			return nil
		})
	}
	group.Go(func() error {
		a.reportReady(ctx)
		<-ctx.Done()
		a.notify("STOPPING=1")
		return nil
	})
	return group.Wait()
}

// readyTimeout is how long systemd waits for tasks that are not ready. Units that start after the agent, such as container runtimes,
// must not wait longer.
const readyTimeout = 15 * time.Second

// reportReady notifies systemd when all tasks are ready, or which are not.
func (a *agent) reportReady(ctx context.Context) {
	late := time.AfterFunc(readyTimeout, func() {
		names := strings.Join(a.pending(), ", ")
		a.log.Warn("not ready yet", "tasks", names)
		a.notify("READY=1\nSTATUS=not ready yet, see the log: " + names)
	})
	defer late.Stop()
	for _, t := range a.tasks {
		select {
		case <-t.Ready():
		case <-ctx.Done():
			return
		}
	}
	a.log.Info("ready")
	if late.Stop() {
		a.notify("READY=1")
	} else {
		a.notify("STATUS=ready")
	}
	// The start needs much memory that is not needed again, and an idle agent seldom collects garbage.
	debug.FreeOSMemory()
}

// pending returns the names of the tasks that are not ready.
func (a *agent) pending() (names []string) {
	for _, t := range a.tasks {
		select {
		case <-t.Ready():
		default:
			names = append(names, t.String())
		}
	}
	return names
}

func (a *agent) notify(state string) {
	if _, err := daemon.SdNotify(false, state); err != nil {
		a.log.Warn("systemd was not notified", "err", err)
	}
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
