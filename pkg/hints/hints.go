// Package hints carries the questions of agents to the block.Index of a controller, which has all blocks in memory. A claim
// then needs no list of its pool, however full that is, and an ADD no list of its namespace.
//
// Hints only save requests. After any error of this package, the agent asks the datastore instead.
package hints

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/stream"
)

const (
	freeBlock     stream.Method[block.Question, block.Hint] = "free-block"
	usedElsewhere stream.Method[applicant, int]             = "used-elsewhere"

	// timeout is how long an agent waits for an answer.
	timeout = 2 * time.Second
	// maxCalls is how many of the calls of a connection are for hints.
	maxCalls = 8
	// maxOwner is the length of "namespace/ipamclaim/name" in Kubernetes.
	maxOwner = 63 + len("/ipamclaim/") + 253
)

// applicant is about to get addresses of a pool.
type applicant struct {
	Pool string `json:"pool"`
	ipam.Applicant
}

type server struct {
	cache *datastore.Cache
	index block.Index
}

// Serve answers the agents of a controller from the pools and blocks of its cache.
func Serve(agents *stream.Server, cache *datastore.Cache) {
	s := &server{cache: cache}
	cache.FollowBlocks(datastore.Selector{}, s.index.Update)
	stream.Handle(agents, freeBlock, answer(s.hint))
	stream.Handle(agents, usedElsewhere, answer(s.usedElsewhere))
}

func answer[Q, M any](f func(datastore.NodeID, Q) (M, error)) func(context.Context, datastore.NodeID, Q, func(M) error) error {
	return func(_ context.Context, node datastore.NodeID, q Q, send func(M) error) error {
		m, err := f(node, q)
		if err != nil {
			return err
		}
		return send(m)
	}
}

func (s *server) hint(node datastore.NodeID, q block.Question) (block.Hint, error) {
	p, err := s.pool(q.Pool)
	if err != nil {
		return block.Hint{}, err
	}
	return s.index.Hint(time.Now(), node, p, q)
}

func (s *server) usedElsewhere(node datastore.NodeID, q applicant) (int, error) {
	if len(q.Owner) > maxOwner || ipam.NamespaceOf(q.Owner) == "" {
		return 0, fmt.Errorf("%.40q is not the name of a pod", q.Owner)
	}
	p, err := s.pool(q.Pool)
	if err != nil {
		return 0, err
	}
	return s.index.UsedElsewhere(time.Now(), node, p.Pool, q.Applicant), nil
}

func (s *server) pool(name string) (block.Pool, error) {
	all := s.cache.Pools()
	i, found := slices.BinarySearchFunc(all, name, func(p datastore.Pool, name string) int { return strings.Compare(p.Name, name) })
	if !found {
		return block.Pool{}, fmt.Errorf("pool %.64q is not known", name)
	}
	p, err := all[i].IPAM()
	return block.Pool{Pool: p, Quota: all[i].Spec.Quota.Total}, err
}

// Client asks the controller that its agent is connected to.
type Client struct {
	controller *stream.Client
	calls      chan struct{}
}

// NewClient returns a Client. controller is nil on plain hosts; then each call fails.
func NewClient(controller *stream.Client) *Client {
	return &Client{controller, make(chan struct{}, maxCalls)}
}

// Hint is block.Config.Hints.
func (c *Client) Hint(ctx context.Context, q block.Question) (block.Hint, error) {
	return call(ctx, c, freeBlock, q)
}

// UsedElsewhere is block.Index.UsedElsewhere.
func (c *Client) UsedElsewhere(ctx context.Context, pool string, a ipam.Applicant) (int, error) {
	return call(ctx, c, usedElsewhere, applicant{pool, a})
}

func call[Q, M any](ctx context.Context, c *Client, m stream.Method[Q, M], q Q) (answer M, err error) {
	// A controller that is out of date would refuse addresses that are free, and miss what counts for a quota.
	if err := c.controller.Err(); err != nil {
		return answer, err
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	select {
	case c.calls <- struct{}{}:
		defer func() { <-c.calls }()
	case <-ctx.Done():
		return answer, ctx.Err()
	}
	answered := false
	err = stream.Call(ctx, c.controller, m, q, func(m M) error { answer, answered = m, true; return nil })
	if err == nil && !answered {
		err = errors.New("the controller has sent no answer")
	}
	return answer, err
}
