// Package controller does what is to be done once in a cluster. It writes the status of pools and networks, allocates VNIs,
// deletes pools, ends reservations, and releases the blocks of removed nodes. On Kubernetes it runs in
// underlay-controller, with package kube. On plain hosts it runs in the agent that leads.
//
//   - The process that holds the session "leader" acts. Each write is a compare-and-swap, so a former leader does no harm.
//   - A sync follows a change in the datastore, or a deadline that the last sync has set. An idle controller reads nothing.
//   - An action that fails is tried again later, and delays no action on another object.
//   - The controller may be away. Containers start and end without it; only new networks wait for their VNI and their
//     NetworkAttachmentDefinitions, and new addresses of Services for their routes.
package controller

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// Config of a Controller. Backend and Log are required.
type Config struct {
	Backend datastore.Backend
	Log     *slog.Logger
	// Cache is one of NewCache that the caller runs. If it is nil, the controller has one only while it leads.
	Cache *datastore.Cache
	// Registry takes the metrics; nil for none.
	Registry prometheus.Registerer
	// Kubernetes is called each time that this process begins to lead; nil on plain hosts. The result calls changed when
	// one of its answers may be another one.
	Kubernetes func(changed func()) Kubernetes
}

// Kubernetes is what the controller does and knows only there.
type Kubernetes interface {
	// Run follows the cluster until ctx ends.
	Run(ctx context.Context)
	// SetNetworks has the NetworkAttachmentDefinitions of the networks written. Those of the invalid ones are not deleted.
	SetNetworks(networks []datastore.Network, invalid []string)
	// Definitions returns the result for this version of a network. known is false until there is one.
	Definitions(datastore.Network) (result Definitions, known bool)
	// ServiceAddresses returns what the ServiceAddressSet has to have. known is false until all Services were read.
	ServiceAddresses() (addresses datastore.ServiceAddresses, known bool)
	// SeemsOff is IsOff from a cache, which may be out of date.
	SeemsOff(datastore.NodeID) bool
	// IsOff reports whether a node is known to be switched off, so that no container uses its addresses.
	IsOff(context.Context, datastore.NodeID) (bool, error)
	// OwnerExists reports whether the owner of a reserved block exists. In doubt, it does.
	OwnerExists(context.Context, datastore.Block) (bool, error)
	// SetClaims has the status of IPAMClaims written. claims has all that have addresses, by their names as owners.
	SetClaims(claims map[string]Claim)
	// SeemsOrdinal reports whether a StatefulSet has the ordinal of a pod, namespace/name, from a cache that may be out of date.
	// known is false until that has all StatefulSets.
	SeemsOrdinal(pod string) (exists, known bool)
	// Warn records an event about an object.
	Warn(about datastore.Object, reason, message string)
}

// Definitions says whether the NetworkAttachmentDefinitions of a network could be written.
type Definitions struct {
	// Err is about the first namespace that failed, by name.
	Err error
	// Usable: the pods of one namespace at least can use the network.
	Usable bool
}

// Controller is one of the candidates for the session "leader".
type Controller struct {
	conf   Config
	client datastore.Client
	// blocks remembers since when blocks wait for their release, also while another process leads. usable is its input.
	blocks *block.Leader
	usable map[string]ipam.Pool

	// changed is the subscription to Config.Cache.
	changed <-chan struct{}

	notReady atomic.Pointer[error]
	leads    prometheus.Gauge
	actions  *prometheus.CounterVec
}

var errStarting = errors.New("the datastore has not been read yet")

// New returns a Controller, which does nothing until Run is called.
func New(conf Config) *Controller {
	c := &Controller{conf: conf, client: datastore.Client{Backend: conf.Backend},
		leads: prometheus.NewGauge(prometheus.GaugeOpts{Name: "underlay_controller_leader", Help: "1 if this controller leads."}),
		actions: prometheus.NewCounterVec(prometheus.CounterOpts{Name: "underlay_controller_actions_total",
			Help: "Actions of the controller in the datastore, by action and result."}, []string{"action", "result"}),
	}
	c.blocks = block.NewLeader(c.client, func() map[string]ipam.Pool { return c.usable })
	c.notReady.Store(&errStarting)
	if conf.Cache != nil {
		c.changed = conf.Cache.SubscribeAll()
	}
	if conf.Registry != nil {
		conf.Registry.MustRegister(c.leads, c.actions)
	}
	return c
}

// NewCache returns a cache of all that a controller reads.
func NewCache(b datastore.Backend) *datastore.Cache {
	cache := datastore.NewCache(b)
	cache.SelectBlocks("controller", datastore.Selector{})
	cache.SelectNodeStates("controller", datastore.Selector{})
	cache.SelectServiceAddresses()
	return cache
}

// Ready returns nil if this process leads and has read the datastore, or has found that another one leads.
func (c *Controller) Ready() error { return *c.notReady.Load() }

// setReady sets the result of Ready, and logs a new error.
func (c *Controller) setReady(msg string, err error) {
	last := *c.notReady.Swap(&err)
	if err != nil && !errors.Is(err, errStarting) && (last == nil || last.Error() != err.Error()) {
		c.conf.Log.Warn(msg, "err", err)
	}
}

// Run leads whenever no other process does, until ctx ends, and returns the cause. holder names this process, and no other
// one that runs. interval returns the mean pause between two attempts to become the leader. Calls must not overlap.
func (c *Controller) Run(ctx context.Context, holder string, interval func() time.Duration) error {
	const failure = "cannot become the leader of the cluster"
	for {
		s, err := c.conf.Backend.OpenSession(ctx, "leader", holder, datastore.SessionTTL, func(other string) bool { return other == holder })
		switch {
		case err == nil:
			c.lead(s.Context())
			closing, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
			_ = s.Close(closing) // else it expires
			cancel()
		case errors.Is(err, datastore.ErrSessionExists):
			c.setReady(failure, nil)
		case ctx.Err() == nil:
			c.setReady(failure, err)
		}
		wait := interval()
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(wait/2 + rand.N(wait)):
		}
	}
}

// minPause and maxPause bound the time between two syncs, in which changes are collected: blocks change with each container.
const minPause, maxPause = 100 * time.Millisecond, time.Second

// pausePerBlock makes that time longer in a large cluster, since a sync walks all blocks: 3 s with 150,000.
const pausePerBlock = 20 * time.Microsecond

// lead syncs until ctx ends.
func (c *Controller) lead(ctx context.Context) {
	c.conf.Log.Info("leading the cluster")
	c.leads.Set(1)
	defer c.leads.Set(0)
	var running sync.WaitGroup
	defer running.Wait()

	t, changed, kubernetesChanged := &term{Controller: c, cache: c.conf.Cache, next: time.Now()}, c.changed, make(chan struct{}, 1)
	t.challenges.SetLimit(MaxChallenges)
	defer func() { _ = t.challenges.Wait() }() // they return no errors
	if t.cache == nil {
		t.cache = NewCache(c.conf.Backend)
		changed = t.cache.SubscribeAll()
		running.Go(func() { _ = t.cache.Run(ctx) })
	}
	if c.conf.Kubernetes != nil {
		t.kubernetes = c.conf.Kubernetes(func() {
			select {
			case kubernetesChanged <- struct{}{}:
			default:
			}
		})
		running.Go(func() { t.kubernetes.Run(ctx) })
	}
	for {
		var deadline <-chan time.Time
		if !t.next.IsZero() {
			deadline = time.After(time.Until(t.next))
		}
		select {
		case <-ctx.Done():
			return
		case <-changed:
		case <-kubernetesChanged:
		case <-deadline:
		}
		began := time.Now()
		t.sync(ctx)
		select {
		case <-ctx.Done():
			return
		case <-time.After(max(min(max(minPause, 4*time.Since(began)), maxPause), time.Duration(t.blockCount)*pausePerBlock)):
		}
	}
}
