// Command underlay-controller does what is to be done once in a Kubernetes cluster, so that the agents of the nodes need no
// rights for it: see package controller. Of several such processes, one leads. All serve agents: see package stream.
//
// Its pods are on the network of their nodes, where another pod may have a port. So probes use a unix socket, and metrics are
// served only on request.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"runtime/debug"
	"syscall"
	"time"

	"github.com/google/uuid"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"k8s.io/klog/v2"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/kubernetes"
	"github.com/underlay-cni/underlay/pkg/addressset"
	"github.com/underlay-cni/underlay/pkg/controller"
	"github.com/underlay-cni/underlay/pkg/controller/kube"
	"github.com/underlay-cni/underlay/pkg/hints"
	"github.com/underlay-cni/underlay/pkg/ownblocks"
	"github.com/underlay-cni/underlay/pkg/poolblocks"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// electionInterval is how often a controller tries to become the leader. There are few.
const electionInterval = 2 * time.Second

func main() {
	// Most of the heap is caches, which stay. With GOGC=25, the garbage beside them is a quarter of their size.
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(25)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := rootCommand().ExecuteContext(ctx)
	stop()
	if err != nil {
		fmt.Fprintf(os.Stderr, "underlay-controller: %v\n", err)
		os.Exit(1)
	}
}

type options struct {
	kubernetes.Config
	level                      slog.Level
	probeSocket, metricsListen string
	addresses                  []string
	port                       uint16
}

func rootCommand() *cobra.Command {
	var o options
	root := &cobra.Command{
		Use:   "underlay-controller",
		Short: "Run the controller of a Kubernetes cluster",
		Args:  cobra.NoArgs, SilenceErrors: true, SilenceUsage: true,
		CompletionOptions: cobra.CompletionOptions{DisableDefaultCmd: true},
		RunE: func(cmd *cobra.Command, _ []string) error {
			log := slog.New(slog.NewTextHandler(cmd.ErrOrStderr(), &slog.HandlerOptions{Level: o.level}))
			klog.SetSlogLogger(log)
			return run(cmd.Context(), o, log)
		},
	}
	root.Flags().StringVar(&o.Kubeconfig, "kubeconfig", "", "`file` with the address and the credentials; the default is the service account of the pod")
	root.Flags().StringVar(&o.Namespace, "namespace", "underlay", "`namespace` of the Leases, which the agents use, too")
	root.Flags().TextVar(&o.level, "log-level", slog.LevelInfo, "lowest `level` that is logged: debug, info, warn or error")
	root.Flags().StringSliceVar(&o.addresses, "address", nil, "IP `addresses` at which agents connect; the default is the one towards the API server")
	root.Flags().Uint16Var(&o.port, "port", 9144, "TCP `port` at which agents connect; 0 is any that is free")
	root.Flags().StringVar(&o.metricsListen, "metrics-listen", "", "`address` at which /metrics is served by HTTP, such as :9143")
	root.PersistentFlags().StringVar(&o.probeSocket, "probe-socket", "", "`path` of a unix socket at which /healthz and /readyz are served")
	root.AddCommand(&cobra.Command{
		Use:       "probe {healthz|readyz}",
		Short:     "Say by the exit status whether the controller at --probe-socket responds, or is ready",
		ValidArgs: []string{"healthz", "readyz"},
		Args:      cobra.MatchAll(cobra.ExactArgs(1), cobra.OnlyValidArgs),
		RunE:      func(cmd *cobra.Command, args []string) error { return probe(cmd.Context(), o.probeSocket, args[0]) },
	})
	return root
}

// run runs the controller until ctx ends, or a server fails.
func run(ctx context.Context, o options, log *slog.Logger) (err error) {
	// HTTPS_PROXY is for the internet, not for the API server. A proxy-url in a kubeconfig still counts.
	if err := os.Setenv("NO_PROXY", "*"); err != nil {
		return err
	}
	hostname, err := os.Hostname()
	if err != nil {
		return err
	}
	conf, err := o.REST()
	if err != nil {
		return err
	}
	client, err := kube.NewClient(conf)
	if err != nil {
		return err
	}
	backend, err := kubernetes.New(o.Config)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, backend.Close()) }()
	metrics := prometheus.NewRegistry()
	metrics.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	cache := controller.NewCache(backend)
	cache.SelectControllers()
	server := newAgents(cache, log)
	hints.Serve(server.Server, cache)
	poolblocks.Serve(server.Server, cache)
	ownblocks.Serve(server.Server, cache)
	metrics.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "underlay_controller_agents", Help: "Agents that are connected to this controller."},
		func() float64 { return float64(server.Agents()) }))
	nodes := kube.NewNodes(client, backend, log)
	group, ctx := errgroup.WithContext(ctx)
	sets := kube.WatchAddressSets(ctx, client, nodes)
	c := controller.New(controller.Config{Backend: backend, Cache: cache, Log: log, Registry: metrics, Kubernetes: kube.New(client, nodes, sets, log)})

	group.Go(func() error { _ = cache.Run(ctx); return nil })
	group.Go(func() error { nodes.Run(ctx); return nil })
	stream.Handle(server.Server, addressset.Method, sets.Serve)
	server.sources = append(server.sources, sets.Err)
	group.Go(func() error { return server.run(ctx, datastore.Client{Backend: backend}, o, hostname, conf.Host) })
	if o.probeSocket != "" {
		_ = os.Remove(o.probeSocket) // that of the last container; if it stays, serve fails
		ready := func() error { return cmp.Or(c.Ready(), server.ready()) }
		group.Go(func() error { return serve(ctx, "--probe-socket", "unix", o.probeSocket, probes(ready)) })
	}
	if o.metricsListen != "" {
		group.Go(func() error {
			return serve(ctx, "--metrics-listen", "tcp", o.metricsListen, only("GET /metrics", promhttp.HandlerFor(metrics, promhttp.HandlerOpts{})))
		})
	}
	// Controllers on one node have the same hostname, and must not take the session from each other.
	_ = c.Run(ctx, hostname+", controller "+uuid.NewString(), func() time.Duration { return electionInterval })
	return group.Wait()
}
