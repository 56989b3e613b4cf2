// Package controllers is the agent's task that keeps its connection to a controller; see package stream.
package controllers

import (
	"context"
	"time"

	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// patience is how long the controllers may be away before the status says so. They are for a moment at each update.
const patience = 30 * time.Second

// Task connects the client; see the package comment.
type Task struct {
	Client *stream.Client

	since time.Time // when the client was first seen without a controller; zero while it has one
}

// Schedule implements state.Task.
func (*Task) Schedule() state.Schedule {
	return state.Schedule{Name: "controllers", On: state.Controllers | state.OwnState}
}

// Start implements state.Starter.
func (t *Task) Start(ctx context.Context, wake func()) error {
	go t.Client.Run(ctx)
	go func() {
		for {
			changed := t.Client.Changed()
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
	published := len(now.Cluster.OwnState) > 0 && now.Cluster.OwnState[0].Status.PublicKey == t.Client.PublicKey()
	if published {
		t.Client.SetControllers(now.Cluster.Controllers)
	}
	err := t.Client.Err()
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
