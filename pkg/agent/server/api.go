package server

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os/user"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"golang.org/x/sync/errgroup"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/event"
)

const (
	// maxRemote clients may be connected over the network at once.
	maxRemote = 64
	// remoteTimeout is how long one of them may take to send a request, and to read each part of a response.
	remoteTimeout = time.Minute
)

// Routing has the state of routes to peers; see routing.Task.
type Routing interface {
	Peers(network string) []api.Peer
	Status() api.Routing
}

// Segments has the state of segments; see routing.Segments.
type Segments interface{ Segments() []api.Segment }

// BGP has the state of the sessions to routers; see bgp.Task.
type BGP interface {
	// Status is nil if the node announces no routes.
	Status(ctx context.Context) *api.BGP
}

// Isolations has the interfaces that network policies isolate; see enforcer.Task.
type Isolations interface{ Isolations() []api.Isolation }

// Pods has the networks that pods ask for; see pods.Task.
type Pods interface {
	PodNetworks(ctx context.Context, pod, uid string) ([]api.PodNetwork, error)
	CheckConf() error
}

// APIConfig is the configuration of an API. All fields up to Isolations are required.
type APIConfig struct {
	config.Config
	Version string
	Ledger  *client.Client
	Log     *slog.Logger
	Events  *event.Log
	// Registry has the metrics to serve.
	Registry *prometheus.Registry
	// Pending returns the tasks of the agent that are not ready.
	Pending    func() []string
	Segments   Segments
	Isolations Isolations
	// Datastore says why the datastore cannot be reached. It and Routing are nil for an agent without one.
	Datastore func() error
	Routing   Routing
	// BGP is nil if the node never announces routes.
	BGP BGP
	// Pods is nil outside Kubernetes.
	Pods Pods
}

// API is the task that serves the agent's API and metrics; see package api. On the unix socket it serves root and the members of one
// group, over TLS all clients with a certificate of the configured authority.
type API struct {
	APIConfig
	ready   chan struct{}
	closing chan struct{} // closed when the server is about to end
}

// NewAPI makes an API.
func NewAPI(c APIConfig) *API {
	c.Registry.MustRegister(newMetrics(c.Ledger))
	return &API{APIConfig: c, ready: make(chan struct{}), closing: make(chan struct{})}
}

func (s *API) String() string { return "api" }

// Ready is closed when the API is served.
func (s *API) Ready() <-chan struct{} { return s.ready }

// Run serves until ctx ends. If that fails, it tries again.
func (s *API) Run(ctx context.Context) error {
	server := &http.Server{
		Handler: s.handler(), ReadHeaderTimeout: 5 * time.Second, IdleTimeout: 2 * time.Minute,
		ErrorLog: slog.NewLogLogger(s.Log.Handler(), slog.LevelWarn),
	}
	server.RegisterOnShutdown(func() { close(s.closing) }) // ends those who follow events
	ready := sync.OnceFunc(func() { close(s.ready) })
	var servers sync.WaitGroup
	servers.Go(func() {
		event.Retry(ctx, s.Log, "the API is not served", func(ctx context.Context, started func()) error {
			return s.serveLocal(ctx, server, func() { started(); ready() })
		})
	})
	if s.APIListen.IsValid() {
		servers.Go(func() {
			event.Retry(ctx, s.Log, "the API is not served over the network", func(ctx context.Context, started func()) error {
				return s.serveRemote(ctx, server, started)
			})
		})
	}
	<-ctx.Done()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Second)
	defer cancel()
	if server.Shutdown(ctx) != nil {
		_ = server.Close()
	}
	servers.Wait()
	return nil
}

// serveLocal serves on the unix socket until ctx ends or the socket is removed. The mode of the socket decides who may connect.
func (s *API) serveLocal(ctx context.Context, server *http.Server, started func()) error {
	path, gid := filepath.Join(s.RunDir, api.SocketName), 0
	if s.APIGroup != "" {
		g, err := user.LookupGroup(s.APIGroup)
		if err == nil {
			gid, err = strconv.Atoi(g.Gid)
		}
		if err != nil {
			return fmt.Errorf("api.group: %w", err)
		}
	}
	l, err := listenUnix(path, gid, func(c net.ListenConfig) (net.Listener, error) { return c.Listen(ctx, "unix", path) })
	if err != nil {
		return err
	}
	started()
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return server.Serve(l) })
	group.Go(func() error { return watchSockets(ctx, path) })
	<-ctx.Done()
	l.Close()
	return group.Wait()
}

// serveRemote serves over TLS until the server is closed.
func (s *API) serveRemote(ctx context.Context, server *http.Server, started func()) error {
	security, err := s.APITLS.Server("api.tls", s.Log)
	if err != nil {
		return err
	}
	l, err := listenTCP(ctx, s.APIListen)
	if err != nil {
		return fmt.Errorf("api.listen: %w", err)
	}
	started()
	return server.Serve(tls.NewListener(l, security))
}

func (s *API) handler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.Handle("GET /metrics", promhttp.HandlerFor(s.Registry, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, r *http.Request) {
		status, code := s.status(r.Context()), http.StatusOK
		if !status.Ready || status.Ledger != "" {
			code = http.StatusServiceUnavailable
		}
		write(w, code, status)
	})
	mux.HandleFunc("GET /v1/status", func(w http.ResponseWriter, r *http.Request) { write(w, http.StatusOK, s.status(r.Context())) })
	mux.HandleFunc("GET /v1/segments", func(w http.ResponseWriter, _ *http.Request) { write(w, http.StatusOK, s.Segments.Segments()) })
	mux.HandleFunc("GET /v1/isolations", func(w http.ResponseWriter, _ *http.Request) { write(w, http.StatusOK, s.Isolations.Isolations()) })
	mux.HandleFunc("GET /v1/peers", func(w http.ResponseWriter, r *http.Request) {
		peers := []api.Peer{}
		if s.Routing != nil {
			peers = s.Routing.Peers(r.FormValue("network"))
		}
		write(w, http.StatusOK, peers)
	})
	mux.HandleFunc("GET /v1/bgp", func(w http.ResponseWriter, r *http.Request) {
		status := s.bgp(r.Context())
		if status == nil {
			write(w, http.StatusNotFound, api.Error{Error: `this node announces no routes by BGP; set "bgp" in underlayd.json or, on Kubernetes, create a BGPConfiguration that selects the node`})
			return
		}
		write(w, http.StatusOK, status)
	})
	mux.HandleFunc("GET /v1/events", s.events)
	mux.HandleFunc("GET /v1/pods/{namespace}/{name}/networks", func(w http.ResponseWriter, r *http.Request) {
		if s.Pods == nil {
			write(w, http.StatusServiceUnavailable, api.Error{Error: "the agent of this node has no Kubernetes datastore"})
			return
		}
		networks, err := s.Pods.PodNetworks(r.Context(), r.PathValue("namespace")+"/"+r.PathValue("name"), r.FormValue("uid"))
		if err != nil {
			write(w, http.StatusServiceUnavailable, api.Error{Error: err.Error()})
			return
		}
		write(w, http.StatusOK, networks)
	})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS != nil {
			end, c := time.Now().Add(remoteTimeout), http.NewResponseController(w)
			_ = errors.Join(c.SetReadDeadline(end), c.SetWriteDeadline(end))
		}
		mux.ServeHTTP(w, r)
	})
}

func write(w http.ResponseWriter, code int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	e := json.NewEncoder(w)
	e.SetIndent("", "  ")
	_ = e.Encode(v) // the client may have gone
}

// bgp returns the state of the sessions to routers; nil if the node announces no routes.
func (s *API) bgp(ctx context.Context) *api.BGP {
	if s.BGP == nil {
		return nil
	}
	return s.BGP.Status(ctx)
}

func (s *API) status(ctx context.Context) api.Status {
	out := api.Status{Node: s.Node, Hostname: s.Hostname, Version: s.Version, Pending: s.Pending()}
	out.Ready = len(out.Pending) == 0
	if _, err := s.Ledger.ID(ctx); err != nil {
		out.Ledger = err.Error()
	}
	if s.Datastore != nil {
		if err := s.Datastore(); err != nil {
			out.Datastore = err.Error()
		}
	}
	if s.Pods != nil {
		if err := s.Pods.CheckConf(); err != nil {
			out.CNIConf = err.Error()
		}
	}
	if b := s.bgp(ctx); b != nil {
		out.Drained = b.Drained
	}
	if s.Routing != nil {
		r := s.Routing.Status()
		out.Routing = &r
	}
	return out
}

// events writes one event a line. A client that reads more slowly than events come misses those that are forgotten meanwhile, as their
// sequence numbers show.
func (s *API) events(w http.ResponseWriter, r *http.Request) {
	after, err := strconv.ParseUint(cmp.Or(r.FormValue("after"), "0"), 10, 64)
	if err != nil {
		write(w, http.StatusBadRequest, api.Error{Error: fmt.Sprintf("after: %q is not a sequence number", r.FormValue("after"))})
		return
	}
	follow, err := strconv.ParseBool(cmp.Or(r.FormValue("follow"), "false"))
	if err != nil {
		write(w, http.StatusBadRequest, api.Error{Error: fmt.Sprintf("follow: %q is neither true nor false", r.FormValue("follow"))})
		return
	}
	w.Header().Set("Content-Type", "application/x-ndjson")
	lines, out := json.NewEncoder(w), http.NewResponseController(w)
	for {
		events, more := s.Events.After(after)
		if r.TLS != nil { // the response has no end, but each part has a deadline
			_ = errors.Join(out.SetReadDeadline(time.Time{}), out.SetWriteDeadline(time.Now().Add(remoteTimeout)))
		}
		for _, e := range events {
			if after = e.Seq; lines.Encode(e) != nil {
				return
			}
		}
		if out.Flush() != nil || !follow {
			return
		}
		select {
		case <-more:
		case <-r.Context().Done():
			return
		case <-s.closing:
			return
		}
	}
}
