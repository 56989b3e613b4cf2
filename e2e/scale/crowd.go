// Package scale runs the agents of many nodes against one etcd, to measure the load of a
// large cluster. Each agent has only the task that registers the node and claims blocks,
// with its own ledger and connection, and no plugins or containers.
//
// All agents share one process on one machine, which does the work of a thousand
// machines. The folder kubernetes measures whole agents and controllers in a large cluster of Kubernetes.
package scale

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/etcd"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/blocks"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/controller"
)

// again is the delay before an ADD is repeated after an error with the code "try again".
// A runtime waits longer.
const again = 100 * time.Millisecond

// Crowd is a number of running agents.
type Crowd struct {
	nodes []*node
	stop  context.CancelFunc
	group *errgroup.Group
	pool  string
}

// node is one agent.
type node struct {
	*blocks.Task
	backend datastore.Backend
	store   *state.Store
}

// New creates agents with empty ledgers below dir, which should be on a tmpfs. They do
// not run yet.
func New(endpoint, dir, pool string, agents int) (_ *Crowd, err error) {
	c := &Crowd{pool: pool}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.close())
		}
	}()
	for i := range agents {
		name := fmt.Sprintf("n%04d", i)
		home := filepath.Join(dir, name)
		b, err := etcd.New(etcd.Config{Endpoints: []string{endpoint}})
		if err != nil {
			return nil, err
		}
		n := &node{backend: b}
		c.nodes = append(c.nodes, n)
		l := ledger.New(ledger.Options{RunDir: filepath.Join(home, "run"), AuditLog: filepath.Join(home, "audit.jsonl"),
			Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
		cache, log := datastore.NewCache(b), slog.New(slog.DiscardHandler)
		n.store = state.New(state.Config{Ledger: l, Log: log, Cache: cache, Node: datastore.NodeID(name)})
		n.Task, err = blocks.New(blocks.Config{Backend: b, State: n.store, Ledger: l, Node: datastore.NodeID(name), Hostname: name, StateFile: filepath.Join(home, "node.json"),
			Log: log, Lead: controller.New(controller.Config{Backend: b, Log: log}).Run})
		if err != nil {
			return nil, err
		}
		n.store.Add(n.Task)
	}
	return c, nil
}

// Start runs all agents at the same time, each with a waiting ADD, and returns the sorted
// times until they had an address. Agents without an address when ctx ends are left out.
func (c *Crowd) Start(ctx context.Context) (took []time.Duration, err error) {
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	c.stop = stop
	c.group, running = errgroup.WithContext(running)
	start := time.Now()
	for _, n := range c.nodes {
		c.group.Go(func() error { return n.store.Run(running) })
	}
	var mu sync.Mutex
	holder := map[netip.Addr]string{}
	var errs []error
	var all sync.WaitGroup
	for i, n := range c.nodes {
		all.Go(func() {
			a, err := n.add(ctx, c.pool)
			passed, name := time.Since(start), fmt.Sprint(i)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case err != nil && ctx.Err() == nil:
				errs = append(errs, fmt.Errorf("agent %d: %w", i, err))
			case err == nil && holder[a] != "":
				errs = append(errs, fmt.Errorf("agents %d and %s have %s", i, holder[a], a))
			case err == nil:
				holder[a] = name
				took = append(took, passed)
			}
		})
	}
	all.Wait()
	slices.Sort(took)
	return took, errors.Join(errs...)
}

// add allocates an address as a plugin does, and retries as a runtime does.
func (n *node) add(ctx context.Context, pool string) (netip.Addr, error) {
	req := ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "net", ContainerID: "first", IfName: "eth0"}, ClusterPool: pool}
	for {
		a, err := n.Ledger.Allocate(ctx, req)
		var missing *ipam.AskAgentError
		if errors.As(err, &missing) {
			if err = n.Claim(ctx, client.Claim{Pool: pool}); err == nil {
				continue
			}
		}
		if err == nil {
			return a.Addresses[0].Prefix.Addr(), nil
		}
		var coded interface{ CNICode() uint }
		if !errors.As(err, &coded) || coded.CNICode() != ipam.CodeTryAgainLater {
			return netip.Addr{}, err
		}
		select {
		case <-time.After(again):
		case <-ctx.Done():
			return netip.Addr{}, errors.Join(ctx.Err(), err)
		}
	}
}

// Stop stops the agents.
func (c *Crowd) Stop() error {
	var err error
	if c.stop != nil {
		c.stop()
		err = c.group.Wait()
	}
	return errors.Join(err, c.close())
}

func (c *Crowd) close() error {
	var errs []error
	for _, n := range c.nodes {
		errs = append(errs, n.backend.Close())
	}
	return errors.Join(errs...)
}
