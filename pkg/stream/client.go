package stream

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

const (
	// firstDelay and maxDelay limit the exponential backoff of connections and calls.
	firstDelay, maxDelay = 100 * time.Millisecond, 10 * time.Second
	// dialTimeout is short, since the ControllerSet may have a machine that is switched off.
	dialTimeout = 3 * time.Second
	// A controller counts as dead if it is silent for pingInterval, and then does not answer a ping in as long.
	pingInterval = 10 * time.Second
)

// ErrNoController is returned while an agent has no connection.
var ErrNoController = errors.New("no controller answers")

// Fix is what people can do about an error of Client.Err.
const Fix = "check the controllers, and that no firewall blocks their port: " +
	"kubectl get pods -A -l app.kubernetes.io/name=underlay-controller -o wide"

var errNotPublished = fmt.Errorf("%w: none has published its address", ErrNoController)

// Client is an agent's side of the connection. It is safe for concurrent use. The nil Client is that of a host without
// controllers, and is never connected.
type Client struct {
	key Key
	// trigger has Run look whether it needs a connection.
	trigger chan struct{}

	mu          sync.Mutex
	controllers []datastore.Controller
	current     *connection // nil for none
	err         error       // why there is none
	changed     chan struct{}
}

// connection is one to a controller.
type connection struct {
	*http.ClientConn
	// name is that of the controller, for people, and key its public key.
	name, key string
	// Client.mu protects these. stale is the last message of status, and ended is why there will be no further one.
	stale string
	ended error
}

// NewClient returns the client of a node, which connects when Run and SetControllers have been called.
func NewClient(node datastore.NodeID) *Client {
	return &Client{key: NewKey(string(node)), trigger: make(chan struct{}, 1), err: errNotPublished, changed: make(chan struct{})}
}

// PublicKey returns the key that the NodeState has to have; "" for the nil Client.
func (c *Client) PublicKey() string {
	if c == nil {
		return ""
	}
	return c.key.Public()
}

// SetControllers sets those to which the next connection may go.
func (c *Client) SetControllers(all []datastore.Controller) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !reflect.DeepEqual(c.controllers, all) {
		c.controllers = all
		c.notifyLocked()
	}
}

// Err returns nil while the client is connected to a controller that is up to date. Else it returns the reason, which wraps
// ErrNoController if there is no connection at all.
func (c *Client) Err() error {
	conn, _, err := c.state()
	if err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if conn.stale != "" {
		return fmt.Errorf("%s is out of date: %s", conn.name, conn.stale)
	}
	return nil
}

// Changed returns a channel that is closed when the result of Err may be another one.
func (c *Client) Changed() <-chan struct{} {
	_, changed, _ := c.state()
	return changed
}

// Wait returns nil when there is a connection, or the cause of ctx when that ends before.
func (c *Client) Wait(ctx context.Context) error {
	for ctx.Err() == nil {
		_, changed, err := c.state()
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
		case <-changed:
		}
	}
	return context.Cause(ctx)
}

// state returns the connection or why there is none, and a channel that is closed at the next change.
func (c *Client) state() (*connection, <-chan struct{}, error) {
	if c == nil {
		return nil, nil, ErrNoController
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.current == nil {
		return nil, c.changed, c.err
	}
	return c.current, c.changed, nil
}

// notifyLocked wakes up Run and all who wait.
func (c *Client) notifyLocked() {
	c.broadcastLocked()
	select {
	case c.trigger <- struct{}{}:
	default:
	}
}

func (c *Client) broadcastLocked() {
	close(c.changed)
	c.changed = make(chan struct{})
}

// Run keeps a connection until ctx ends. It stays with a controller that is out of date until it finds one that is not: while the
// API server is away, all are.
func (c *Client) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	var retry <-chan time.Time
	for delay := firstDelay; ; {
		select {
		case <-ctx.Done():
			return
		case <-c.trigger:
			delay = firstDelay
			sleep(ctx, rand.N(firstDelay)) // a controller may end each connection at once
		case <-retry:
			delay = min(2*delay, maxDelay)
		}
		if c.Err() != nil {
			c.connect(ctx, &running)
		}
		if retry = nil; c.Err() != nil {
			retry = time.After(jitter(delay))
		}
	}
}

// connect tries the controllers in a random order, until one answers that is up to date.
func (c *Client) connect(ctx context.Context, running *sync.WaitGroup) {
	c.mu.Lock()
	all := slices.Clone(c.controllers)
	c.mu.Unlock()
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	var reasons []string
	for _, controller := range all {
		for _, address := range controller.Addresses {
			name := fmt.Sprintf("the controller on %s (%s)", controller.Hostname, address)
			conn := &connection{name: name}
			err := c.dial(ctx, conn, address, all)
			if err == nil {
				err = c.adopt(ctx, conn, running)
			}
			if c.Err() == nil {
				return
			}
			if op := (*net.OpError)(nil); errors.As(err, &op) {
				err = op.Err // without the source port, which is another one each time
			}
			if err != nil {
				reasons = append(reasons, fmt.Sprintf("%s: %v", name, err))
			}
		}
	}
	slices.Sort(reasons)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err = errNotPublished; len(reasons) > 0 {
		c.err = fmt.Errorf("%w: %s", ErrNoController, strings.Join(slices.Compact(reasons), "; "))
	}
	c.broadcastLocked()
}

// dial opens a connection. It takes the key of any controller, since the replicas on a node share their port.
func (c *Client) dial(ctx context.Context, conn *connection, address netip.AddrPort, trusted []datastore.Controller) (err error) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	current, _, _ := c.state()
	verify := func(state tls.ConnectionState) error {
		_, key := peerOf(state)
		switch {
		case key == "" || !slices.ContainsFunc(trusted, func(t datastore.Controller) bool { return t.PublicKey == key }):
			return errors.New("the ControllerSet does not have its key")
		case current != nil && current.key == key:
			return errors.New("a second connection would end the first one")
		}
		conn.key = key
		return nil
	}
	transport := &http.Transport{DialContext: (&net.Dialer{Timeout: dialTimeout}).DialContext, Protocols: onlyHTTP2(), DisableCompression: true,
		// verify takes the place of the check against certificate authorities.
		TLSClientConfig: &tls.Config{Certificates: []tls.Certificate{c.key.certificate}, MinVersion: tls.VersionTLS13, InsecureSkipVerify: true,
			VerifyConnection: verify},
		// What an agent has not read yet waits in the controller's kernel, up to these sizes.
		HTTP2: &http.HTTP2Config{MaxReceiveBufferPerStream: 64 << 10, MaxReceiveBufferPerConnection: maxCalls * 64 << 10,
			SendPingTimeout: pingInterval, PingTimeout: pingInterval}}
	conn.ClientConn, err = transport.NewClientConn(ctx, "https", address.String())
	return err
}

// adopt asks a new connection for the status of its controller, and makes it the current one unless that is as good.
func (c *Client) adopt(ctx context.Context, conn *connection, running *sync.WaitGroup) error {
	late := time.AfterFunc(handshakeTimeout, func() { conn.Close() })
	defer late.Stop()
	answered := make(chan struct{})
	running.Go(func() {
		first := sync.OnceFunc(func() { close(answered) })
		defer first()
		err := call(ctx, conn, status, struct{}{}, func(stale string) error {
			defer first()
			c.update(conn, func() { conn.stale = stale })
			return nil
		})
		conn.Close()
		c.update(conn, func() { conn.ended = cmp.Or(err, io.EOF) })
	})
	<-answered
	c.mu.Lock()
	defer c.mu.Unlock()
	if conn.ended != nil {
		return conn.ended
	}
	unused := conn
	if c.current == nil || conn.stale == "" {
		unused, c.current = c.current, conn
		c.broadcastLocked()
	}
	if unused != nil {
		running.Go(func() { unused.Close() })
	}
	return nil
}

// update changes the fields of a connection.
func (c *Client) update(conn *connection, change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if change(); c.current != conn {
		return
	}
	if conn.ended != nil {
		c.current, c.err = nil, fmt.Errorf("%w: the connection to %s has ended", ErrNoController, conn.name)
	}
	c.notifyLocked()
}

// Call makes one call, and passes its messages to receive, in order. It returns nil when the controller has sent all. Without a
// connection it returns ErrNoController at once.
func Call[Request, Message any](ctx context.Context, c *Client, m Method[Request, Message], request Request, receive func(Message) error) error {
	conn, _, err := c.state()
	if err != nil {
		return err
	}
	if err := call(ctx, conn, m, request, receive); err != nil {
		return fmt.Errorf("%s: %w", conn.name, err)
	}
	return nil
}

func call[Request, Message any](ctx context.Context, conn *connection, m Method[Request, Message], request Request, receive func(Message) error) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://controller/"+string(m), bytes.NewReader(body))
	if err != nil {
		return err
	}
	response, err := conn.RoundTrip(r)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		reason, _ := io.ReadAll(io.LimitReader(response.Body, 1024)) // the status says enough
		return fmt.Errorf("%s: %s: %s", m, response.Status, bytes.TrimSpace(reason))
	}
	for decoder := json.NewDecoder(response.Body); ; {
		var message Message
		switch err := decoder.Decode(&message); {
		case err == io.EOF: // a connection that breaks gives another error
			if reason, _ := strconv.Unquote(response.Trailer.Get(errorTrailer)); reason != "" {
				return errors.New(reason)
			}
			return nil
		case err != nil:
			return err
		}
		if err := receive(message); err != nil {
			return err
		}
	}
}

// Follow makes a call whenever there is a connection, until ctx ends. request returns the request of each, and ended gets
// the cause of each end, which is never nil.
func Follow[Request, Message any](ctx context.Context, c *Client, m Method[Request, Message], request func() Request, receive func(Message) error,
	ended func(error),
) {
	for delay := firstDelay; c.Wait(ctx) == nil; delay = min(2*delay, maxDelay) {
		began := time.Now()
		conn, _, _ := c.state()
		err := Call(ctx, c, m, request(), receive)
		if ctx.Err() != nil {
			return
		}
		ended(cmp.Or(err, io.EOF))
		if time.Since(began) > maxDelay || conn == nil || conn.Err() != nil {
			delay = firstDelay
		}
		sleep(ctx, jitter(delay))
	}
}

// jitter returns a random time around d, so that agents do not act together.
func jitter(d time.Duration) time.Duration { return d/2 + rand.N(d) }

func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
