// Package nodestatus is the agent's task that writes the status of this node's NodeState. It takes all of it from the
// results of other tasks, and writes only if the datastore has another one. No task waits for it.
package nodestatus

import (
	"context"
	"errors"
	"time"

	"k8s.io/apimachinery/pkg/api/equality"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// Task writes the status; see the package comment.
type Task struct{ Client datastore.Client }

// Schedule implements state.Task. The changes of a second become one write.
func (Task) Schedule() state.Schedule {
	return state.Schedule{Name: "node status", Failure: "the NodeState of this node is out of date",
		On: state.OwnState | state.MembershipResult | state.ReadinessResult, MinInterval: time.Second}
}

// Sync implements state.Task. Package blocks creates the NodeState. Only the agent with the session of the node writes to it.
func (t Task) Sync(ctx context.Context, now *state.Snapshot) (state.Status, error) {
	if len(now.Cluster.OwnState) == 0 || now.Membership == nil || now.Membership.Reason != "" {
		return state.Status{}, nil
	}
	own := now.Cluster.OwnState[0]
	want := statusOf(now, own.Status)
	if equality.Semantic.DeepEqual(want, own.Status) {
		return state.Status{}, nil
	}
	own.Status = want
	_, err := t.Client.UpdateNodeStatus(ctx, own)
	if errors.Is(err, datastore.ErrConflict) {
		err = nil // the next snapshot has the newer version
	}
	return state.Status{}, err
}

// statusOf returns the status that the node has now. What no task has found out yet stays as the last agent wrote it.
func statusOf(now *state.Snapshot, s v1alpha1.NodeStateStatus) v1alpha1.NodeStateStatus {
	if now.Readiness != nil {
		s.Networks = now.Readiness.Networks
	}
	return s
}
