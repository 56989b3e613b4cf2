package kubernetes_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"k8s.io/client-go/rest"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/kubernetes"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// ttl stands for datastore.SessionTTL. A holder that has to answer in time gets slowTTL, for busy machines.
const ttl, slowTTL = 2 * time.Second, datastore.SessionTTL

func never(string) bool { return false }

// proxy is the way of one client to the API server.
type proxy struct {
	*kubernetes.Backend
	server           *httptest.Server
	requests, writes atomic.Int32
	// cut refuses all requests, and noWatches those to watch. stalled leaves them without events.
	cut, noWatches, stalled atomic.Bool
}

func newProxy(t *testing.T, s *testutil.APIServer) *proxy {
	t.Helper()
	conf, err := kubernetes.Config{Kubeconfig: s.Kubeconfig}.REST()
	must(t, err)
	target, err := url.Parse(conf.Host)
	must(t, err)
	p, forward := &proxy{}, httputil.NewSingleHostReverseProxy(target)
	forward.Transport, err = rest.TransportFor(conf)
	must(t, err)
	forward.ErrorLog = log.New(io.Discard, "", 0)
	p.server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch watch := r.URL.Query().Has("watch"); {
		case p.cut.Load(), watch && p.noWatches.Load():
			w.WriteHeader(http.StatusServiceUnavailable)
		case watch && p.stalled.Load():
			w.(http.Flusher).Flush()
			<-r.Context().Done()
		default:
			if p.requests.Add(1); r.Method != http.MethodGet {
				p.writes.Add(1)
			}
			forward.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(p.server.Close)
	file := filepath.Join(t.TempDir(), "kubeconfig")
	must(t, os.WriteFile(file, fmt.Appendf(nil, "{current-context: a, clusters: [{name: a, cluster: {server: %q}}], contexts: [{name: a, context: {cluster: a}}]}",
		p.server.URL), 0o600))
	p.Backend, err = kubernetes.New(kubernetes.Config{Kubeconfig: file, Namespace: "underlay"})
	must(t, err)
	return p
}

func (p *proxy) disconnect() {
	p.cut.Store(true)
	p.server.CloseClientConnections()
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !ok(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("after a minute not %s", what)
		}
	}
}

// TestPresence: the session of a node lasts without requests, and ends only if its holder leaves a challenge unanswered while the
// API server works.
func TestPresence(t *testing.T) {
	t.Parallel()
	server := newServer(t, "127.0.6.7", crds)
	other := connect(t, server)
	test := func(node datastore.NodeID, f func(*testing.T, datastore.NodeID, *proxy)) {
		t.Run(string(node), func(t *testing.T) { t.Parallel(); f(t, node, newProxy(t, server)) })
	}
	open := func(ctx context.Context, t *testing.T, b datastore.Backend, node datastore.NodeID, ttl time.Duration) datastore.Session {
		s, err := b.OpenSession(ctx, node.Session(), "agent", ttl, never)
		must(t, err)
		return s
	}
	lease := func(node datastore.NodeID) string {
		return "/apis/coordination.k8s.io/v1/namespaces/underlay/leases/node." + string(node)
	}
	refusesTwin := func(t *testing.T, node datastore.NodeID, agent *proxy) {
		s := open(t.Context(), t, agent, node, slowTTL)
		if _, err := other.OpenSession(t.Context(), node.Session(), "twin", slowTTL, never); !errors.Is(err, datastore.ErrSessionExists) {
			t.Errorf("a twin: %v", err)
		}
		must(t, other.Challenge(t.Context(), node))
		if holder, err := other.Holder(t.Context(), node.Session()); holder != "agent" || s.Context().Err() != nil {
			t.Errorf("the holder is %q: %v, %v", holder, err, s.Context().Err())
		}
	}
	test("twin", refusesTwin)
	test("no-watch", func(t *testing.T, node datastore.NodeID, agent *proxy) {
		agent.noWatches.Store(true)
		refusesTwin(t, node, agent)
	})
	test("stalled-watch", func(t *testing.T, node datastore.NodeID, agent *proxy) {
		agent.stalled.Store(true)
		refusesTwin(t, node, agent)
	})
	test("idle", func(t *testing.T, node datastore.NodeID, agent *proxy) {
		open(t.Context(), t, agent, node, slowTTL)
		eventually(t, "read, created, read and watched", func() bool { return agent.requests.Load() >= 4 })
		time.Sleep(slowTTL / 2)
		if n := agent.requests.Load(); n != 4 {
			t.Errorf("%d requests", n)
		}
	})
	test("renewal", func(t *testing.T, node datastore.NodeID, agent *proxy) {
		open(t.Context(), t, agent, node, time.Second)
		eventually(t, "renewed", func() bool { return agent.writes.Load() > 1 })
	})
	test("pause", func(t *testing.T, node datastore.NodeID, agent *proxy) {
		const ttl = 3 * ttl
		s := open(t.Context(), t, agent, node, ttl)
		agent.disconnect()
		eventually(t, "in doubt", func() bool { return s.Err() != nil })
		time.Sleep(ttl)
		agent.cut.Store(false)
		eventually(t, "confirmed", func() bool { return s.Err() == nil })
		if n := agent.writes.Load(); n != 1 || s.Context().Err() != nil {
			t.Errorf("%d writes, %v", n, s.Context().Err())
		}
	})
	test("pause-in-challenge", func(t *testing.T, node datastore.NodeID, controller *proxy) {
		agent := newProxy(t, server)
		open(t.Context(), t, agent, node, slowTTL)
		agent.disconnect()
		challenged := make(chan error)
		go func() { challenged <- controller.Challenge(t.Context(), node) }()
		eventually(t, "challenged", func() bool { return controller.requests.Load() > 2 })
		controller.disconnect()
		err := <-challenged
		if holder, _ := other.Holder(t.Context(), node.Session()); holder != "agent" || !errors.Is(err, datastore.ErrUnavailable) {
			t.Errorf("the holder is %q: %v", holder, err)
		}
		agent.cut.Store(false)
		eventually(t, "answered", func() bool {
			text, err := server.Request("GET", lease(node), "")
			return err == nil && !strings.Contains(text, "github.io/challenge")
		})
	})
	test("partition", func(t *testing.T, node datastore.NodeID, agent *proxy) {
		s := open(t.Context(), t, agent, node, ttl)
		agent.disconnect()
		open(t.Context(), t, other, node, ttl)
		eventually(t, "in doubt", func() bool { return s.Err() != nil })
		agent.cut.Store(false)
		eventually(t, "lost", func() bool { return errors.Is(context.Cause(s.Context()), datastore.ErrSessionLost) })
		if n := agent.writes.Load(); n != 1 || s.Err() == nil {
			t.Errorf("%d writes, %v", n, s.Err())
		}
	})
	test("reboot", func(t *testing.T, node datastore.NodeID, agent *proxy) {
		boot, cutPower := context.WithCancel(t.Context())
		open(boot, t, other, node, ttl)
		cutPower()
		challenged := make(chan error)
		go func() { challenged <- other.Challenge(t.Context(), node) }() // a controller at the same time
		var err error
		for range 2 { // it may delete the Lease just before the agent replaces it
			if _, err = agent.OpenSession(t.Context(), node.Session(), "next boot", slowTTL, never); err == nil {
				break
			}
		}
		must(t, errors.Join(err, <-challenged))
	})
	test("restore", func(t *testing.T, node datastore.NodeID, agent *proxy) {
		s := open(t.Context(), t, agent, node, slowTTL)
		text, err := server.Request("GET", lease(node)+"?pretty=false", "")
		must(t, err)
		_, err = server.Request("PUT", lease(node), strings.Replace(text, `"renewTime":"2`, `"renewTime":"1`, 1))
		must(t, err)
		eventually(t, "lost", func() bool { return errors.Is(context.Cause(s.Context()), datastore.ErrSessionLost) })
	})
}
