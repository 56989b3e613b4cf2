// Package streamtest connects clients of package stream to a server over loopback.
package streamtest

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"testing"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// Server is a stream.Server that runs until the test ends, or Stop is called.
type Server struct {
	*stream.Server
	// Controller is its entry of a ControllerSet.
	Controller datastore.Controller
	// Keys has the key of each node that it accepts, by datastore.NodeID.
	Keys sync.Map
	Stop func()

	mu    sync.Mutex
	stale error
}

// New returns a server, and the client of a node that is connected to it.
func New(t testing.TB, node datastore.NodeID) (*stream.Server, *stream.Client) {
	t.Helper()
	s := NewServer(t)
	return s.Server, Connect(t, node, s)
}

// NewServer starts a server.
func NewServer(t testing.TB) *Server {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	key := stream.NewKey("controller")
	s := &Server{Controller: datastore.Controller{Hostname: "host", PublicKey: key.Public(),
		Addresses: []netip.AddrPort{l.Addr().(*net.TCPAddr).AddrPort()}}}
	s.Server = stream.NewServer(stream.ServerConfig{Key: key, Log: slog.New(slog.DiscardHandler),
		KeyOf: func(node datastore.NodeID) string {
			value, _ := s.Keys.Load(node)
			key, _ := value.(string)
			return key
		},
		Stale: func() error {
			s.mu.Lock()
			defer s.mu.Unlock()
			return s.stale
		}})
	s.Stop = run(t, func(ctx context.Context) { s.Serve(ctx, l) })
	return s
}

// SetStale sets the result of stream.ServerConfig.Stale.
func (s *Server) SetStale(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stale = err
}

// NewClient starts the client of a node, which knows no controller yet.
func NewClient(t testing.TB, node datastore.NodeID) *stream.Client {
	c := stream.NewClient(node)
	run(t, c.Run)
	return c
}

// Connect returns the client of a node when it is connected to one of the servers.
func Connect(t testing.TB, node datastore.NodeID, servers ...*Server) *stream.Client {
	t.Helper()
	c := NewClient(t, node)
	Introduce(c, node, servers...)
	if err := c.Wait(t.Context()); err != nil {
		t.Fatal(err)
	}
	return c
}

// Introduce has a client and some servers know each other's keys.
func Introduce(c *stream.Client, node datastore.NodeID, servers ...*Server) {
	var all []datastore.Controller
	for _, s := range servers {
		s.Keys.Store(node, c.PublicKey())
		all = append(all, s.Controller)
	}
	c.SetControllers(all)
}

// run runs f until the test ends, or stop is called.
func run(t testing.TB, f func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { f(ctx) })
	stop = func() { cancel(); running.Wait() }
	t.Cleanup(stop)
	return stop
}
