package server

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/netip"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"golang.org/x/sync/errgroup"

	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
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

// BGP has the state of the sessions to routers; see bgp.Task.
type BGP interface {
	// Status is nil if the node announces no routes.
	Status(ctx context.Context) *api.BGP
}

// APIConfig is the configuration of an API. All fields up to Pending are required.
type APIConfig struct {
	config.Config
	Version string
	Ledger  *ledger.Ledger
	State   *state.Store
	Log     *slog.Logger
	Events  *event.Log
	// Registry has the metrics to serve.
	Registry *prometheus.Registry
	// Pending returns the servers and tasks of the agent that are not ready.
	Pending func() []string
	// Routing and BGP ask the kernel and the sessions when a client wants to know, so snapshots do not have them. Both are nil for an
	// agent without a datastore.
	Routing Routing
	BGP     BGP
	// Endpoints is segments.Task.Endpoints: a list of 50,000 is made only when a client wants it.
	Endpoints func(vni int) []api.Endpoint
	// Translations is kube.Client.Translations; nil without Kubernetes.
	Translations func(ctx context.Context, addr netip.Addr, own bool) ([]api.Translation, error)
}

// API serves the agent's API and metrics; see package api. On the unix socket it serves root and the members of one
// group, over TLS all clients with a certificate of the configured authority.
type API struct {
	APIConfig
	closing chan struct{} // closed when the server is about to end
}

// NewAPI makes an API.
func NewAPI(c APIConfig) *API {
	c.Registry.MustRegister(newMetrics(c.Ledger, c.State))
	return &API{APIConfig: c, closing: make(chan struct{})}
}

// Serve serves until ctx ends, and calls ready when clients can connect to the socket. If that fails, it tries again.
func (s *API) Serve(ctx context.Context, ready func()) error {
	server := &http.Server{
		Handler: s.handler(), ReadHeaderTimeout: 5 * time.Second, IdleTimeout: 2 * time.Minute,
		ErrorLog: slog.NewLogLogger(s.Log.Handler(), slog.LevelWarn),
	}
	server.RegisterOnShutdown(func() { close(s.closing) }) // ends those who follow events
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
	l, err := listenUnix(ctx, path, gid)
	if err != nil {
		return err
	}
	started()
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return server.Serve(l) })
	group.Go(func() error { return watchSocket(ctx, path) })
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
		if err := s.Ready(r.Context()); err != nil {
			write(w, http.StatusServiceUnavailable, api.Error{Error: err.Error()})
			return
		}
		fmt.Fprintln(w, "ok")
	})
	mux.HandleFunc("GET /v1/status", func(w http.ResponseWriter, r *http.Request) { write(w, http.StatusOK, s.status(r.Context())) })
	mux.HandleFunc("GET /v1/segments", func(w http.ResponseWriter, _ *http.Request) {
		all := append([]api.Segment{}, cmp.Or(s.State.Snapshot().Segments, &state.Segments{}).All...)
		for i := range all {
			all[i].Endpoints = s.Endpoints(all[i].VNI)
		}
		write(w, http.StatusOK, all)
	})
	mux.HandleFunc("GET /v1/isolations", func(w http.ResponseWriter, _ *http.Request) {
		write(w, http.StatusOK, append([]api.Isolation{}, cmp.Or(s.State.Snapshot().Policies, &state.Policies{}).Isolations...))
	})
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
			write(w, http.StatusNotFound, api.Error{Error: "this node announces no routes by BGP; create a BGPConfiguration that selects it"})
			return
		}
		write(w, http.StatusOK, status)
	})
	mux.HandleFunc("GET /v1/translations", s.translations)
	mux.HandleFunc("GET /v1/events", s.events)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS != nil {
			end, c := time.Now().Add(remoteTimeout), http.NewResponseController(w)
			_ = errors.Join(c.SetReadDeadline(end), c.SetWriteDeadline(end))
		}
		mux.ServeHTTP(w, r)
	})
}

func (s *API) translations(w http.ResponseWriter, r *http.Request) {
	addr, err := netip.ParseAddr(r.FormValue("address"))
	if err != nil {
		write(w, http.StatusBadRequest, api.Error{Error: "address: " + err.Error()})
		return
	}
	var all []api.Translation
	if s.Translations != nil {
		if all, err = s.Translations(r.Context(), addr, r.FormValue("own") == "true"); err != nil {
			write(w, http.StatusBadGateway, api.Error{Error: err.Error()})
			return
		}
	}
	write(w, http.StatusOK, append([]api.Translation{}, all...))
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

// Ready returns why this agent cannot serve plugins; nil if it can. It depends on the agent, its node and their connection
// to the datastore, and not on the problems of tasks: an object of one tenant must not stop the upgrade of all agents.
func (s *API) Ready(ctx context.Context) error {
	if pending := s.Pending(); len(pending) > 0 {
		return fmt.Errorf("still starting: %s", strings.Join(pending, ", "))
	}
	if _, err := s.Ledger.ID(ctx); err != nil {
		return err
	}
	now := s.State.Snapshot()
	if reason := notConnected(now); reason != "" {
		return fmt.Errorf("the datastore cannot be reached: %s", reason)
	}
	if now.CNIConf != nil && now.CNIConf.Missing != "" {
		return errors.New(now.CNIConf.Missing)
	}
	if now.Policies != nil && !now.Policies.InForce {
		return errors.New("the network policies of guarded containers are not in force yet")
	}
	return nil
}

// notConnected returns why the datastore cannot be reached; "" if it can, or if the agent has none.
func notConnected(now *state.Snapshot) string {
	switch {
	case now.Membership == nil && now.Cluster.Configured:
		return "the agent has just started"
	case now.Membership != nil && now.Membership.Reason != "":
		return now.Membership.Reason
	case now.Cluster.Err != nil:
		return now.Cluster.Err.Error()
	}
	return ""
}

func (s *API) status(ctx context.Context) api.Status {
	now := s.State.Snapshot()
	out := api.Status{Node: s.Node, Hostname: s.Hostname, Version: s.Version, Pending: s.Pending(), Problems: now.Problems}
	out.Ready = len(out.Pending) == 0
	if _, err := s.Ledger.ID(ctx); err != nil {
		out.Ledger = err.Error()
	}
	out.Datastore = notConnected(now)
	if b := s.bgp(ctx); b != nil {
		out.Drained = b.Drained
	}
	if s.Routing != nil {
		r, rules := s.Routing.Status(), cmp.Or(now.Firewall, &state.Firewall{})
		r.BlockingChains = append([]api.BlockingChain{}, rules.BlockingChains...)
		for i, n := range r.Networks {
			r.Networks[i].Masquerade = rules.Masquerade[n.Name]
		}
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
