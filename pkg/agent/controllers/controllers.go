// Package controllers is the agent's task that keeps its connection to a controller; see package stream.
package controllers

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// patience is how long the controllers may be away before the status says so. They are for a moment at each update.
const patience = 30 * time.Second

// Task connects the client; see the package comment.
type Task struct {
	client *stream.Client
	since  time.Time // when the client was first seen without a controller; zero while it has one
}

// New returns the task of a client, and registers its metric.
func New(client *stream.Client, registry prometheus.Registerer) *Task {
	opts := prometheus.GaugeOpts{Name: "underlay_controller_connected", Help: "1 if this node is connected to a controller that is up to date."}
	registry.MustRegister(prometheus.NewGaugeFunc(opts, func() float64 {
		if client.Err() != nil {
			return 0
		}
		return 1
	}))
	return &Task{client: client}
}

// Schedule implements state.Task.
func (*Task) Schedule() state.Schedule {
	return state.Schedule{Name: "controllers", On: state.Controllers | state.OwnState}
}

// Start implements state.Starter.
func (t *Task) Start(ctx context.Context, wake func()) error {
	go t.client.Run(ctx)
	go func() {
		for {
			changed := t.client.Changed()
			wake()
			select {
			case <-ctx.Done():
				return
			case <-changed:
			}
		}
	}()
	return nil
}

// Sync implements state.Task. Controllers refuse the agent until package nodestatus has published its key, so it waits for that.
func (t *Task) Sync(_ context.Context, now *state.Snapshot) (out state.Status, _ error) {
	published := len(now.Cluster.OwnState) > 0 && now.Cluster.OwnState[0].Status.PublicKey == t.client.PublicKey()
	if published {
		t.client.SetControllers(now.Cluster.Controllers)
	}
	err := t.client.Err()
	if err == nil || !published { // then the node is not connected to the datastore, which package blocks reports
		t.since = time.Time{}
		return out, nil
	}
	if t.since.IsZero() {
		t.since = time.Now()
	}
	if out.Again = max(0, patience-time.Since(t.since)); out.Again == 0 {
		out.Notice("NoController", err.Error()+"; meanwhile this node asks the API server for blocks and free addresses", stream.Fix)
	}
	return out, nil
}
