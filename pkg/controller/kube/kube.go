// Package kube is the part of the controller that only Kubernetes has. It keeps a NetworkAttachmentDefinition of each network
// in the namespaces that the network selects, collects the addresses of Services and those of the pods that policies name,
// writes the EndpointSlices of Services on secondary networks, says which Nodes are switched off, and records events.
// It writes no status but that of IPAMClaims, and the agent does not link it.
package kube

import (
	"context"
	"log/slog"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/record"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/controller"
)

// requestTimeout ends a request without an answer. An admission webhook may be slow.
const requestTimeout = 5 * time.Second

// cluster implements controller.Kubernetes.
type cluster struct {
	*definitions
	*serviceAddresses
	*Nodes
	*owners
	*claims
	changed   func()
	client    *Client
	endpoints *endpoints

	broadcaster record.EventBroadcaster
	recorder    record.EventRecorder
	// records is closed when the broadcaster has its sink. It drops earlier events.
	records chan struct{}
}

// New returns controller.Config.Kubernetes. The caller runs nodes.
func New(client *Client, nodes *Nodes, sets *AddressSets, log *slog.Logger) func(changed func()) controller.Kubernetes {
	return func(changed func()) controller.Kubernetes {
		c := &cluster{definitions: newDefinitions(client, log, changed), client: client, Nodes: nodes,
			serviceAddresses: newServiceAddresses(client, changed), changed: changed, broadcaster: record.NewBroadcaster(), records: make(chan struct{})}
		c.owners = newOwners(client, changed, func(b datastore.Block, message string) {
			log.Warn(message, "kind", datastore.BlockKind, "name", b.Name)
			c.Warn(b.Object(), "OwnerUnknown", message)
		})
		c.claims = newClaims(c.owners.ipamClaims, c.definitions, sets, log)
		c.recorder = c.broadcaster.NewRecorder(runtime.NewScheme(), corev1.EventSource{Component: "underlay-controller"})
		c.endpoints = newEndpoints(client, log, c.recorder, c.definitions, nodes.informer, c.services)
		nodes.changed.Store(&changed)
		return c
	}
}

// Run implements controller.Kubernetes.
func (c *cluster) Run(ctx context.Context) {
	defer c.broadcaster.Shutdown()
	c.broadcaster.StartRecordingToSink(eventSink{ctx, c.client})
	close(c.records)
	var running sync.WaitGroup
	running.Go(func() { c.services.RunWithContext(ctx) })
	running.Go(func() { c.cidrs.RunWithContext(ctx) })
	running.Go(func() {
		if cache.WaitForCacheSync(ctx.Done(), c.services.HasSynced, c.cidrs.HasSynced) {
			c.changed()
		}
	})
	running.Go(func() { c.definitions.run(ctx) })
	running.Go(func() { c.owners.run(ctx) })
	running.Go(func() { c.claims.run(ctx) })
	running.Go(func() { c.endpoints.run(ctx) })
	running.Wait()
}

// Warn implements controller.Kubernetes.
func (c *cluster) Warn(about datastore.Object, reason, message string) {
	<-c.records
	c.recorder.Event(&corev1.ObjectReference{APIVersion: v1alpha1.GroupVersion.String(), Kind: string(about.Kind), Name: about.Name,
		UID: types.UID(about.UID)}, corev1.EventTypeWarning, reason, message)
}
