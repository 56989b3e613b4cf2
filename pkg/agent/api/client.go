package api

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"path/filepath"
	"strconv"

	"golang.org/x/sys/unix"
)

// ErrNoAgent is returned when no agent listens on the socket.
var ErrNoAgent = errors.New("no agent runs on this node; see: systemctl status underlayd, or on Kubernetes: kubectl get pods -A -l app.kubernetes.io/name=underlayd -o wide")

// Client calls the API of the agent on this host.
type Client struct{ http http.Client }

// NewClient makes a client of the agent in a run directory.
func NewClient(runDir string) *Client {
	socket := filepath.Join(runDir, SocketName)
	return &Client{http.Client{Transport: &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			c, err := (&net.Dialer{}).DialContext(ctx, "unix", socket)
			if errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ECONNREFUSED) {
				err = ErrNoAgent
			}
			return c, err
		},
	}}}
}

// Close closes idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// Status returns how the agent is.
func (c *Client) Status(ctx context.Context) (s Status, err error) {
	return s, c.get(ctx, "/v1/status", nil, &s)
}

// Ready returns why the agent is not ready; nil if it is.
func (c *Client) Ready(ctx context.Context) error {
	res, err := c.open(ctx, "/readyz", nil)
	if err != nil {
		return err
	}
	return res.Body.Close()
}

// Peers returns the peers of a network, or of all networks if that is "".
func (c *Client) Peers(ctx context.Context, network string) (p []Peer, err error) {
	return p, c.get(ctx, "/v1/peers", url.Values{"network": {network}}, &p)
}

// BGP returns the state of the BGP sessions to routers.
func (c *Client) BGP(ctx context.Context) (b BGP, err error) {
	return b, c.get(ctx, "/v1/bgp", nil, &b)
}

// Segments returns the segments that this node has attachments in.
func (c *Client) Segments(ctx context.Context) (s []Segment, err error) {
	return s, c.get(ctx, "/v1/segments", nil, &s)
}

// Isolations returns the interfaces that network policies isolate.
func (c *Client) Isolations(ctx context.Context) (i []Isolation, err error) {
	return i, c.get(ctx, "/v1/isolations", nil, &i)
}

// Translations returns the ports of an address that this node translates; none without Kubernetes. own says that the node has the address.
func (c *Client) Translations(ctx context.Context, addr netip.Addr, own bool) (t []Translation, err error) {
	return t, c.get(ctx, "/v1/translations", url.Values{"address": {addr.String()}, "own": {strconv.FormatBool(own)}}, &t)
}

// Events calls fn with the events after a sequence number that the agent remembers, and, with follow, with each one to come, until
// ctx or the agent ends or fn returns an error.
func (c *Client) Events(ctx context.Context, after uint64, follow bool, fn func(Event) error) (err error) {
	res, err := c.open(ctx, "/v1/events", url.Values{"after": {strconv.FormatUint(after, 10)}, "follow": {strconv.FormatBool(follow)}})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, res.Body.Close()) }()
	for lines := json.NewDecoder(res.Body); ; {
		var e Event
		if err := lines.Decode(&e); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return fmt.Errorf("events of the agent: %w", err)
		}
		if err := fn(e); err != nil {
			return err
		}
	}
}

func (c *Client) get(ctx context.Context, path string, q url.Values, v any) (err error) {
	res, err := c.open(ctx, path, q)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, res.Body.Close()) }()
	if err := json.NewDecoder(res.Body).Decode(v); err != nil {
		return fmt.Errorf("response of the agent to %s: %w", path, err)
	}
	return nil
}

// open makes a request. The caller closes the body.
func (c *Client) open(ctx context.Context, path string, q url.Values) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://underlayd"+path+"?"+q.Encode(), nil)
	if err != nil {
		return nil, err
	}
	res, err := c.http.Do(req)
	if err != nil {
		// An agent that ends closes its connections, for which net/http has several errors.
		var dial *net.OpError
		if errors.Is(err, ErrNoAgent) || ctx.Err() == nil && !(errors.As(err, &dial) && dial.Op == "dial") {
			return nil, ErrNoAgent
		}
		return nil, fmt.Errorf("agent: %w", err)
	}
	if res.StatusCode < 400 {
		return res, nil
	}
	defer res.Body.Close()
	var e Error
	if json.NewDecoder(res.Body).Decode(&e) != nil || e.Error == "" {
		e.Error = fmt.Sprintf("%s: %s", path, res.Status)
	}
	return nil, errors.New(e.Error)
}
