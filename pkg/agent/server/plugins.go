// Package server has the servers of the agent: Plugins for CNI plugins, and API for administrators and monitoring.
package server

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/guard"
)

const (
	// requestTimeout is what a plugin has to send its request, and to take the response.
	requestTimeout = 5 * time.Second
	// maxRequest is the longest request in bytes.
	maxRequest = 64 << 10
	// answerTimeout is how long an answer may take: less than a plugin waits, so that it gets the reason, also on a busy host.
	answerTimeout = 15 * time.Second
)

// Claimer claims a block for the ledger.
type Claimer interface {
	// Claim returns when the ledger has what was asked for, or with the reason why it will not until ctx ends.
	Claim(ctx context.Context, q client.Claim) error
}

// Counter counts the addresses of a namespace.
type Counter interface {
	// Count returns how many addresses of a pool the pods of a namespace use on other nodes.
	Count(ctx context.Context, q client.Count) (int, error)
}

// Leases gets leases from DHCP servers.
type Leases interface {
	// Acquire returns when the ledger has the lease, or after client.LeaseTimeout.
	Acquire(ctx context.Context, q client.LeaseRequest) (*ipam.Lease, error)
}

// Pods knows what the pods of Kubernetes ask for; see podnetworks.Resolver. pod is namespace/name, and uid may be "".
type Pods interface {
	// ChoosePool returns the pool from which a pod gets its address. own is the pool of the network.
	ChoosePool(ctx context.Context, pod, uid, own string) (client.Choice, error)
	// PodNetworks returns the secondary networks of a pod.
	PodNetworks(ctx context.Context, pod, uid string) ([]client.PodNetwork, error)
	// WaitStatus returns when a pod has its annotation network-status.
	WaitStatus(ctx context.Context, pod, uid string) error
	// Owner returns the workload that an interface belongs to, or why the pod may not have it.
	Owner(ctx context.Context, i client.Interface) (client.Owner, error)
	// CheckRequested returns an error if the owner of a claim is a pod that may not request its addresses.
	CheckRequested(ctx context.Context, q client.Claim) error
}

// Plugins is the agent's side of package ipam/client: the one socket by which plugins reach the agent.
//
// A plugin allocates from the ledger by itself. It asks the agent for a claim only when the ledger has no address left of a cluster pool, or only
// addresses in cooldown, or for a reservation.
type Plugins struct {
	RunDir string
	State  *state.Store
	Log    *slog.Logger
	Leases Leases
	// Claimer and Counter are nil for an agent without a datastore, and Pods outside Kubernetes.
	Claimer Claimer
	Counter Counter
	Pods    Pods
}

// Serve serves until ctx ends, and calls ready when plugins can connect. If that fails or the socket is removed, it creates a new one.
func (s Plugins) Serve(ctx context.Context, ready func()) error {
	event.Retry(ctx, s.Log, "plugins are not served", func(ctx context.Context, started func()) error {
		return s.serve(ctx, func() { started(); ready() })
	})
	return nil
}

func (s Plugins) serve(ctx context.Context, started func()) error {
	path := filepath.Join(s.RunDir, client.Socket)
	l, err := listenUnix(ctx, path, -1)
	if err != nil {
		return err
	}
	started()
	s.State.Notify() // plugins may have come before the socket existed
	group, ctx := errgroup.WithContext(ctx)
	var requests sync.WaitGroup
	defer requests.Wait()
	group.Go(func() error {
		for {
			c, err := l.Accept()
			if err != nil {
				return err
			}
			requests.Go(func() { s.answer(ctx, c) })
		}
	})
	group.Go(func() error { return watchSocket(ctx, path) })
	<-ctx.Done()
	l.Close()
	return group.Wait()
}

// answer answers one connection.
func (s Plugins) answer(serving context.Context, c net.Conn) {
	defer c.Close()
	_ = c.SetReadDeadline(time.Now().Add(requestTimeout))
	var q client.Request
	var r client.Response
	err := json.NewDecoder(io.LimitReader(c, maxRequest)).Decode(&q)
	if errors.Is(err, io.EOF) {
		s.State.Notify()
		return
	}
	if err == nil {
		timeout := answerTimeout
		if q.Lease != nil {
			timeout += client.LeaseTimeout
		}
		ctx, cancel := context.WithTimeout(serving, timeout)
		defer cancel()
		// A plugin sends nothing more but the end of the line: reading ends when it has gone.
		_ = c.SetReadDeadline(time.Time{})
		go func() {
			_, _ = io.Copy(io.Discard, c)
			cancel()
		}()
		r, err = s.handle(ctx, q)
	}
	if err != nil && serving.Err() != nil {
		return // the plugin asks the next agent
	}
	if err != nil {
		var coded interface{ CNICode() uint }
		r = client.Response{Error: err.Error(), Code: ipam.CodeTryAgainLater}
		if errors.As(err, &coded) {
			r.Code = coded.CNICode()
		}
	}
	_ = c.SetWriteDeadline(time.Now().Add(requestTimeout))
	_ = json.NewEncoder(c).Encode(r) // a plugin that is gone does not need it
}

func (s Plugins) handle(ctx context.Context, q client.Request) (r client.Response, err error) {
	switch {
	case q.Claim != nil && s.Claimer == nil:
		err = ipam.FieldErrorf("ipam.pool", `%q: the agent of this node has no datastore; set "datastore" in underlayd.json`, q.Claim.Pool)
	case q.Claim != nil:
		if s.Pods != nil {
			err = s.Pods.CheckRequested(ctx, *q.Claim)
		}
		if err == nil {
			err = s.Claimer.Claim(ctx, *q.Claim)
		}
	case q.Owner != nil && s.Pods == nil:
		r.Owner.Kind = ipam.OwnerName
	case q.Owner != nil:
		r.Owner, err = s.Pods.Owner(ctx, *q.Owner)
	case q.Count != nil && s.Counter == nil:
		err = errors.New("the agent of this node has no datastore")
	case q.Count != nil:
		r.Count, err = s.Counter.Count(ctx, *q.Count)
	case q.ChoosePool != nil && s.Pods == nil:
		err = ipam.FieldErrorf("ipam.poolAnnotation", "the datastore of the agent is not Kubernetes; remove the key")
	case q.ChoosePool != nil:
		r.Choice, err = s.Pods.ChoosePool(ctx, q.ChoosePool.Name, q.ChoosePool.UID, q.ChoosePool.Pool)
	case (q.PodNetworks != nil || q.WaitStatus != nil) && s.Pods == nil:
		err = errors.New("the agent of this node has no Kubernetes datastore")
	case q.PodNetworks != nil:
		r.Networks, err = s.Pods.PodNetworks(ctx, q.PodNetworks.Name, q.PodNetworks.UID)
	case q.WaitStatus != nil:
		s.State.Notify()
		err = s.Pods.WaitStatus(ctx, q.WaitStatus.Name, q.WaitStatus.UID)
	case q.Lease != nil:
		r.Lease, err = s.Leases.Acquire(ctx, *q.Lease)
	case q.WaitNetwork != nil:
		s.State.Notify()
		err = s.State.Wait(ctx, func(now *state.Snapshot) bool { return q.WaitNetwork.IsOver(now.Ledger.Networks) })
	case q.WaitPolicies != 0:
		err = s.waitPolicies(ctx, q.WaitPolicies)
	default:
		err = errors.New("the agent does not know this request; install the plugins and underlayd of the same version")
	}
	return r, err
}

// waitPolicies returns when the maps of package guard have the policies of a host end.
func (s Plugins) waitPolicies(ctx context.Context, hostEnd int) (err error) {
	waitErr := s.State.Wait(ctx, func(*state.Snapshot) bool {
		var awaits bool
		awaits, err = guard.AwaitsPolicy(s.RunDir, hostEnd)
		return !awaits
	})
	return cmp.Or(err, waitErr)
}
