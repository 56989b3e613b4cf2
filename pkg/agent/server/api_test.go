package server

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// tasks returns fixed states of the agent's tasks.
type tasks struct {
	pending    []string
	datastore  atomic.Pointer[string]
	cniConf    string
	noPolicies bool
}

var isolations = []api.Isolation{{Network: "lan", Container: "c", IfName: "eth0", Ingress: []string{"default/db"}}}

func (*tasks) Schedule() state.Schedule { return state.Schedule{Name: "all", On: state.PluginStep} }

func (s *tasks) Sync(context.Context, *state.Snapshot) (out state.Status, err error) {
	out.Results = state.Results{
		Segments: &state.Segments{All: []api.Segment{{VNI: 7}}}, Policies: &state.Policies{Isolations: isolations, InForce: !s.noPolicies},
		Firewall:   &state.Firewall{Reason: "refused", Masquerade: map[string]bool{"pods": true}},
		Membership: &state.Membership{}, CNIConf: &state.CNIConf{Missing: s.cniConf},
	}
	if reason := s.datastore.Load(); reason != nil {
		out.Membership.Reason = *reason
	}
	out.Problem("Broken", "it is broken", "mend it")
	return out, nil
}

func (*tasks) Status() api.Routing {
	return api.Routing{Networks: []api.RoutingNetwork{{Name: "pods"}}}
}

func (*tasks) Peers(network string) []api.Peer {
	return []api.Peer{{Network: network, Node: "n2", State: api.PeerDirect, Address: netip.MustParseAddr("192.0.2.2")}}
}

// serve runs a server until the test ends, and waits until it is ready.
func serve(t *testing.T, server func(context.Context, func()) error) {
	t.Helper()
	ready := make(chan struct{})
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		if err := server(t.Context(), sync.OnceFunc(func() { close(ready) })); err != nil {
			t.Error(err)
		}
	})
	<-ready
}

// start serves a ledger with one address.
func start(t *testing.T, s *tasks, change func(*APIConfig)) (*API, *api.Client) {
	t.Helper()
	testutil.RequireRoot(t)
	dir := t.TempDir()
	l := client.New(filepath.Join(dir, "run"), dir)
	l.Ledger = ledger.New(ledger.Options{RunDir: l.RunDir(), AuditLog: filepath.Join(dir, "audit.jsonl"), Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	conf, err := ipam.Load([]byte(`{"subnet":"192.0.2.0/24"}`), "lan", nil)
	must(t, err)
	_, err = l.Ledger.Allocate(t.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "c", IfName: "eth0"}, Pool: conf.Pool})
	must(t, err)
	reg, log := prometheus.NewRegistry(), slog.New(slog.DiscardHandler)
	store, _ := statetest.Run(t, state.Config{Ledger: l.Ledger}, s)
	must(t, store.Wait(t.Context(), func(now *state.Snapshot) bool { return len(now.Pending) == 0 && now.Ledger.ID != "" }))
	c := APIConfig{Config: config.Config{Node: "n1", Hostname: "h1", RunDir: l.RunDir()}, Version: "v1", Ledger: l.Ledger, State: store, Log: log, Events: event.NewLog(log, reg), Registry: reg,
		Pending: func() []string { return s.pending }, Routing: s, Endpoints: func(int) []api.Endpoint { return []api.Endpoint{{Node: "n2"}} }}
	if change != nil {
		change(&c)
	}
	server := NewAPI(c)
	serve(t, server.Serve)
	a := api.NewClient(l.RunDir())
	t.Cleanup(a.Close)
	return server, a
}

var netips = cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{})

func TestAPI(t *testing.T) {
	t.Parallel()
	s := &tasks{}
	server, c := start(t, s, nil)
	ctx := t.Context()
	routing := api.Routing{Networks: []api.RoutingNetwork{{Name: "pods", Masquerade: true}}}
	want := api.Status{Node: "n1", Hostname: "h1", Version: "v1", Ready: true, Routing: &routing,
		Problems: []api.Problem{{Task: "all", Name: "Broken", Message: "it is broken", Fix: "mend it"}}}
	got, err := c.Status(ctx)
	if diff := cmp.Diff(want, got, netips, cmpopts.EquateEmpty()); diff != "" || err != nil {
		t.Errorf("status: %v (-want +got):\n%s", err, diff)
	}
	peers, err := c.Peers(ctx, "pods")
	if diff := cmp.Diff(s.Peers("pods"), peers, netips); diff != "" || err != nil {
		t.Errorf("peers: %v (-want +got):\n%s", err, diff)
	}
	isolated, err := c.Isolations(ctx)
	if diff := cmp.Diff(isolations, isolated); diff != "" || err != nil {
		t.Errorf("isolations: %v (-want +got):\n%s", err, diff)
	}
	segments, err := c.Segments(ctx)
	if err != nil || len(segments) != 1 || segments[0].VNI != 7 || len(segments[0].Endpoints) != 1 {
		t.Errorf("segments: %v, %v", segments, err)
	}

	// A follower gets all events after a number, including new ones, until it stops.
	server.Events.Add(api.Event{Kind: api.BlockClaimed, Message: "first"})
	server.Events.Add(api.Event{Kind: api.BlockClaimed, Message: "second"})
	var texts []string
	enough := errors.New("enough")
	first, _ := server.Events.After(0)
	err = c.Events(ctx, first[0].Seq, true, func(e api.Event) error {
		if texts = append(texts, e.Message); e.Message == "third" {
			return enough
		}
		server.Events.Add(api.Event{Kind: api.BlockClaimed, Message: "third"})
		return nil
	})
	if !errors.Is(err, enough) || strings.Join(texts, " ") != "second third" {
		t.Errorf("events: %v, %v", texts, err)
	}

	s.pending = []string{"routing"}
	s.datastore.Store(new("no route to host"))
	server.State.Notify()
	must(t, server.State.Wait(ctx, func(now *state.Snapshot) bool { return now.Membership.Reason != "" }))
	if got, err := c.Status(ctx); err != nil || got.Ready || got.Datastore != "no route to host" || len(got.Pending) != 1 {
		t.Errorf("status while not ready: %+v, %v", got, err)
	}
	web := http.Client{Transport: &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		return net.Dial("unix", filepath.Join(server.RunDir, api.SocketName))
	}}}
	defer web.CloseIdleConnections()
	for path, want := range map[string]string{
		"/healthz":             "200 ok",
		"/readyz":              `503 {"error":"still starting: routing"}`,
		"/v1/events?after=x":   `400 {"error":"after: \"x\" is not a sequence number"}`,
		"/v1/events?follow=no": `400 {"error":"follow: \"no\" is neither true nor false"}`,
		"/v1/nosuch":           "404 ",
		"/v1/bgp":              `404 {"error":"this node announces no routes by BGP; create a BGPConfiguration`,
		"/metrics":             `underlay_addresses{pool="lan",state="allocated"} 1`,
	} {
		r, err := web.Get("http://agent" + path)
		must(t, err)
		body, err := io.ReadAll(r.Body)
		must(t, errors.Join(err, r.Body.Close()))
		text := r.Status[:4] + string(body)
		if compact := strings.NewReplacer("\n", "", `  "error": `, `"error":`).Replace(text); !strings.Contains(text, want) && !strings.Contains(compact, want) {
			t.Errorf("%s: %.500s, want %s", path, text, want)
		}
	}
	info, err := os.Stat(filepath.Join(server.RunDir, api.SocketName))
	if err != nil || info.Mode().Perm() != 0o660 {
		t.Errorf("the socket: %v, %v", info.Mode(), err)
	}
}

// TestReady: the agent is ready whatever problems its tasks have, unless it lacks the datastore, a CNI configuration or its policies.
func TestReady(t *testing.T) {
	t.Parallel()
	away := &tasks{}
	away.datastore.Store(new("no route to host"))
	for want, s := range map[string]*tasks{
		"<nil>": {},
		"the datastore cannot be reached: no route to host":               away,
		"net.d has no configuration":                                      {cniConf: "net.d has no configuration"},
		"the network policies of guarded containers are not in force yet": {noPolicies: true},
	} {
		_, c := start(t, s, nil)
		if got := fmt.Sprint(c.Ready(t.Context())); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestNoAgent(t *testing.T) {
	t.Parallel()
	c := api.NewClient(t.TempDir())
	defer c.Close()
	if _, err := c.Status(t.Context()); !errors.Is(err, api.ErrNoAgent) {
		t.Errorf("%v", err)
	}
}

// TestUnusableLedger: the agent reports an unusable ledger and is not ready.
func TestUnusableLedger(t *testing.T) {
	t.Parallel()
	server, c := start(t, &tasks{}, nil)
	must(t, os.Remove(server.RunDir+".lock"))
	must(t, os.Mkdir(server.RunDir+".lock", 0o700))
	if s, err := c.Status(t.Context()); err != nil || !strings.Contains(s.Ledger, "run.lock") {
		t.Errorf("%+v, %v", s, err)
	}
	if err := c.Ready(t.Context()); err == nil || !strings.Contains(err.Error(), "run.lock") {
		t.Errorf("readiness: %v", err)
	}
	if gauge(t, server, "underlay_ledger_usable") != 0 {
		t.Error("the metric says that the ledger can be read")
	}
}

// gauge returns the sum of a metric's values.
func gauge(t *testing.T, server *API, name string) (sum float64) {
	t.Helper()
	families, err := server.Registry.Gather()
	must(t, err)
	for _, f := range families {
		if f.GetName() == name {
			for _, m := range f.GetMetric() {
				sum += m.GetGauge().GetValue()
			}
			return sum
		}
	}
	t.Fatalf("there is no metric %s", name)
	return 0
}

// TestLockedLedger: if a process does not release the lock of the ledger, the metrics say so before Prometheus gives up, after ten seconds.
func TestLockedLedger(t *testing.T) {
	t.Parallel()
	server, _ := start(t, &tasks{}, nil)
	f, err := os.Open(server.RunDir + ".lock")
	must(t, err)
	defer f.Close()
	must(t, unix.Flock(int(f.Fd()), unix.LOCK_EX))
	if gauge(t, server, "underlay_ledger_usable") != 0 {
		t.Error("the metric says that the ledger can be read")
	}
}

// TestExpired: neither the metrics nor the description of the ledger count an address whose cooldown is over.
func TestExpired(t *testing.T) {
	t.Parallel()
	server, _ := start(t, &tasks{}, nil) // with one address
	l, at := server.Ledger, ipam.AttachmentID{Network: "lan", ContainerID: "old", IfName: "eth0"}
	conf, err := ipam.Load([]byte(`{"subnet":"192.0.2.0/24"}`), "lan", nil)
	must(t, err)
	conf.Pool.Cooldown = time.Microsecond
	_, err = l.Allocate(t.Context(), ipam.AllocateRequest{Attachment: at, Pool: conf.Pool})
	must(t, err)
	_, err = l.Release(t.Context(), ipam.ReleaseRequest{Attachment: at})
	must(t, err)
	info, err := l.Info(t.Context())
	if n := gauge(t, server, "underlay_addresses"); n != 1 || len(info.Addresses) != 1 || err != nil {
		t.Errorf("the metrics count %v addresses, and the ledger %v, %v", n, info.Addresses, err)
	}
}

// TestRemote: over the network, only clients with a certificate of the authority are
// served.
func TestRemote(t *testing.T) {
	t.Parallel()
	address, err := testutil.FreeAddr()
	must(t, err)
	dir := t.TempDir()
	ca := testutil.NewCA(t, dir, "ca")
	ca.Issue(t, "server")
	ca.Issue(t, "reader")
	testutil.NewCA(t, dir, "other").Issue(t, "stranger")
	file := func(name string) string { return filepath.Join(dir, name) }
	busy, err := net.Listen("tcp", address)
	must(t, err)
	server, _ := start(t, &tasks{}, func(c *APIConfig) {
		c.APIListen, c.APITLS = netip.MustParseAddrPort(address), config.TLS{CAFile: file("ca.pem"), CertFile: file("server.pem"), KeyFile: file("server.key")}
	})
	must(t, busy.Close())
	testutil.Eventually(t, "the API at a port that another program had", func() bool {
		c, err := net.Dial("tcp", address)
		return err == nil && c.Close() == nil
	})
	pem, err := os.ReadFile(file("ca.pem"))
	must(t, err)
	for name, allowed := range map[string]bool{"reader": true, "stranger": false, "": false} {
		conf := &tls.Config{RootCAs: x509.NewCertPool()}
		conf.RootCAs.AppendCertsFromPEM(pem)
		if name != "" {
			pair, err := tls.LoadX509KeyPair(file(name+".pem"), file(name+".key"))
			must(t, err)
			conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
		}
		c := http.Client{Transport: &http.Transport{TLSClientConfig: conf}, Timeout: 10 * time.Second}
		r, err := c.Get("https://" + address + "/v1/status")
		if err == nil {
			must(t, r.Body.Close())
		}
		if allowed != (err == nil && r.StatusCode == http.StatusOK) {
			t.Errorf("client %q: %v", name, err)
		}
		c.CloseIdleConnections()
	}
	if _, err := os.Stat(filepath.Join(server.RunDir, api.SocketName)); errors.Is(err, fs.ErrNotExist) {
		t.Error("the unix socket is missing")
	}
}

// TestSocketsRemoved: after the run directory was deleted, the agent creates its sockets again.
func TestSocketsRemoved(t *testing.T) {
	t.Parallel()
	server, c := start(t, &tasks{}, nil)
	serve(t, Plugins{RunDir: server.RunDir, State: server.State, Log: server.Log}.Serve)
	must(t, os.RemoveAll(server.RunDir))
	testutil.Eventually(t, "the API", func() bool { _, err := c.Segments(t.Context()); return err == nil })
	testutil.Eventually(t, client.Socket, func() bool { _, err := os.Stat(filepath.Join(server.RunDir, client.Socket)); return err == nil })
}

// TestMetrics: without TLS, clients of the network get the metrics and nothing else.
func TestMetrics(t *testing.T) {
	t.Parallel()
	address, err := testutil.FreeAddr()
	must(t, err)
	server, _ := start(t, &tasks{}, nil)
	serve(t, Metrics{netip.MustParseAddrPort(address), server.Registry, server.Log}.Serve)
	for path, want := range map[string]string{"/metrics": "200 .*underlay_ledger_usable 1\n", "/v1/status": "404 ", "/healthz": "404 "} {
		r, err := http.Get("http://" + address + path)
		for errors.Is(err, unix.ECONNREFUSED) { // it has not begun yet
			r, err = http.Get("http://" + address + path)
		}
		must(t, err)
		body, err := io.ReadAll(r.Body)
		must(t, errors.Join(err, r.Body.Close()))
		if text := r.Status + string(body); !regexp.MustCompile("(?s)^" + want).MatchString(text) {
			t.Errorf("%s: %.500s, want %s", path, text, want)
		}
	}
}
