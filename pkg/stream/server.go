package stream

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// These limit what one node can take of a controller.
const (
	maxCalls   = 32
	maxRequest = 64 << 10
	// sendTimeout ends a call whose agent does not read, or does not send its request.
	sendTimeout = 30 * time.Second
)

// These limit what strangers can take: the connections that have not proven a key yet.
const (
	maxHandshakes, maxHandshakesOfAddress = 1024, 32
	handshakeTimeout                      = 10 * time.Second
)

// checkInterval is how often the keys of connections, and ServerConfig.Stale, are checked.
const checkInterval = 2 * time.Second

// ServerConfig is the configuration of a Server. All fields are required.
type ServerConfig struct {
	Key Key
	// KeyOf returns the key that a node has published; "" for none.
	KeyOf func(datastore.NodeID) string
	// Stale returns why the answers of this controller are out of date. Its agents then move to another one, if that is better.
	Stale func() error
	Log   *slog.Logger
}

// Server is a controller's side of the connections.
type Server struct {
	conf ServerConfig
	mux  *http.ServeMux

	mu sync.Mutex
	// agents has one connection for each node; a new one ends the last.
	agents map[datastore.NodeID]*tls.Conn
	// handshakes counts those that are under way, by address. handshakeCount is their sum.
	handshakes     map[netip.Addr]int
	handshakeCount int
	// stale is the message of status. staleChanged is closed and replaced when it changes.
	stale        string
	staleChanged chan struct{}
}

// NewServer returns a Server, which does nothing until Serve is called.
func NewServer(conf ServerConfig) *Server {
	s := &Server{conf: conf, mux: http.NewServeMux(), agents: make(map[datastore.NodeID]*tls.Conn), handshakes: make(map[netip.Addr]int),
		staleChanged: make(chan struct{})}
	Handle(s, status, s.sendStatus)
	return s
}

// Handle has f answer the calls of a method. node is authenticated; the request is whatever that node has sent. ctx ends when the
// agent goes away. send waits for the agent, and fails if that reads nothing for 30 seconds. The agent gets the error of f.
func Handle[Request, Message any](s *Server, m Method[Request, Message],
	f func(ctx context.Context, node datastore.NodeID, request Request, send func(Message) error) error,
) {
	s.mux.HandleFunc("POST /"+string(m), func(w http.ResponseWriter, r *http.Request) {
		var request Request
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxRequest)).Decode(&request); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		node, _ := peerOf(*r.TLS)
		response, encoder := http.NewResponseController(w), json.NewEncoder(smallFrames{w})
		err := f(r.Context(), datastore.NodeID(node), request, func(message Message) error {
			// HTTP/2 supports deadlines.
			_ = response.SetWriteDeadline(time.Now().Add(sendTimeout))
			defer func() { _ = response.SetWriteDeadline(time.Time{}) }()
			if err := encoder.Encode(message); err != nil {
				return err
			}
			return response.Flush()
		})
		if err != nil {
			w.Header().Set(http.TrailerPrefix+errorTrailer, fmt.Sprintf("%+q", err))
			_ = response.SetWriteDeadline(time.Now().Add(sendTimeout))
			_ = response.Flush() // a response without a body has no trailers
		}
	})
}

// smallFrames writes in pieces. A connection keeps a buffer as large as its largest frame: 80 MB for 5,000 agents with frames of 16 KiB.
type smallFrames struct{ http.ResponseWriter }

func (w smallFrames) Write(text []byte) (n int, err error) {
	for piece := range slices.Chunk(text, 4<<10) {
		written, err := w.ResponseWriter.Write(piece)
		if n += written; err != nil {
			return n, err
		}
	}
	return n, nil
}

// Agents returns the number of nodes that are connected.
func (s *Server) Agents() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.agents)
}

// Serve serves the connections of TCP listeners until ctx ends, and closes the listeners.
func (s *Server) Serve(ctx context.Context, listeners ...net.Listener) {
	var running sync.WaitGroup
	defer running.Wait()
	server := &http.Server{Handler: s.mux, ReadTimeout: sendTimeout, MaxHeaderBytes: 4 << 10, Protocols: onlyHTTP2(),
		HTTP2: &http.HTTP2Config{MaxConcurrentStreams: maxCalls, MaxReadFrameSize: 16 << 10, MaxReceiveBufferPerConnection: maxRequest,
			MaxReceiveBufferPerStream: maxRequest},
		ConnState: s.forget, ErrorLog: slog.NewLogLogger(s.conf.Log.Handler(), slog.LevelDebug)}
	defer server.Close()
	s.check()
	for _, l := range listeners {
		known := &knownAgents{l, make(chan net.Conn), ctx}
		defer l.Close()
		running.Go(func() { s.accept(ctx, l, known.connections) })
		running.Go(func() { _ = server.Serve(known) }) // it ends with ctx
	}
	for tick := time.Tick(checkInterval); ; s.check() {
		select {
		case <-ctx.Done():
			return
		case <-tick:
		}
	}
}

func onlyHTTP2() *http.Protocols {
	var p http.Protocols
	p.SetHTTP2(true)
	return &p
}

// knownAgents is a listener whose connections have passed their handshakes.
type knownAgents struct {
	net.Listener
	connections chan net.Conn
	ctx         context.Context
}

func (l *knownAgents) Accept() (net.Conn, error) {
	select {
	case conn := <-l.connections:
		return conn, nil
	case <-l.ctx.Done():
		return nil, io.EOF
	}
}

// accept passes on the connections of agents, until the listener is closed.
func (s *Server) accept(ctx context.Context, l net.Listener, known chan<- net.Conn) {
	var running sync.WaitGroup
	defer running.Wait()
	conf := &tls.Config{Certificates: []tls.Certificate{s.conf.Key.certificate}, MinVersion: tls.VersionTLS13, NextProtos: []string{"h2"},
		ClientAuth: tls.RequireAnyClientCert, VerifyConnection: s.verify, SessionTicketsDisabled: true}
	for {
		tcp, err := l.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // the process has no file descriptor left
			s.conf.Log.Warn("cannot accept the connection of an agent", "err", err)
			sleep(ctx, time.Second)
			continue
		}
		from := tcp.RemoteAddr().(*net.TCPAddr).AddrPort().Addr()
		if !s.countHandshake(from, 1) {
			tcp.Close()
			continue
		}
		running.Go(func() {
			conn := tls.Server(tcp, conf)
			limited, cancel := context.WithTimeout(ctx, handshakeTimeout)
			err := conn.HandshakeContext(limited)
			cancel()
			if s.countHandshake(from, -1); err != nil {
				s.conf.Log.Debug("refused a connection", "from", from, "err", err)
				tcp.Close()
				return
			}
			s.remember(conn)
			select {
			case known <- conn:
			case <-ctx.Done():
				tcp.Close()
			}
		})
	}
}

// countHandshake adds 1 or -1 to the handshakes of an address. It returns false instead if they would be too many.
func (s *Server) countHandshake(from netip.Addr, n int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.handshakeCount+n > maxHandshakes || s.handshakes[from]+n > maxHandshakesOfAddress {
		return false
	}
	s.handshakeCount += n
	if s.handshakes[from] += n; s.handshakes[from] == 0 {
		delete(s.handshakes, from)
	}
	return true
}

// verify returns an error unless the other side has the key that its node has published.
func (s *Server) verify(state tls.ConnectionState) error {
	if node, key := peerOf(state); key == "" || key != s.conf.KeyOf(datastore.NodeID(node)) {
		return fmt.Errorf("the NodeState %.253q does not have this key", node)
	}
	return nil
}

// remember makes a connection that of its node.
func (s *Server) remember(conn *tls.Conn) {
	node, _ := peerOf(conn.ConnectionState())
	s.mu.Lock()
	defer s.mu.Unlock()
	if last := s.agents[datastore.NodeID(node)]; last != nil {
		last.NetConn().Close()
	}
	s.agents[datastore.NodeID(node)] = conn
}

// forget is http.Server.ConnState.
func (s *Server) forget(conn net.Conn, state http.ConnState) {
	if state != http.StateClosed {
		return
	}
	node, _ := peerOf(conn.(*tls.Conn).ConnectionState())
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.agents[datastore.NodeID(node)] == conn {
		delete(s.agents, datastore.NodeID(node))
	}
}

// check ends the connections of nodes that were removed, or have another key by now. It also updates the message of status.
func (s *Server) check() {
	stale := ""
	if err := s.conf.Stale(); err != nil {
		stale = err.Error()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, conn := range s.agents {
		if s.verify(conn.ConnectionState()) != nil {
			conn.NetConn().Close()
		}
	}
	if (stale == "") != (s.stale == "") { // the text of an error may change at each attempt
		close(s.staleChanged)
		s.stale, s.staleChanged = stale, make(chan struct{})
	}
}

func (s *Server) sendStatus(ctx context.Context, _ datastore.NodeID, _ struct{}, send func(string) error) error {
	for {
		s.mu.Lock()
		stale, changed := s.stale, s.staleChanged
		s.mu.Unlock()
		if err := send(stale); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-changed:
		}
	}
}
