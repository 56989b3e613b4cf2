// Package nodestatus is the agent's task that writes the status of this node's NodeState. It takes all of it from the
// results of other tasks, and writes only if the datastore has another one. No task waits for it.
package nodestatus

import (
	"context"
	"errors"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/api/equality"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

const (
	name = "node status"
	// maxItems, maxSessions and maxText, in bytes, are the limits of the schema.
	maxItems, maxSessions, maxText = 16, 64, 1024
)

// Task writes the status; see the package comment.
type Task struct {
	Client   datastore.Client
	Hostname string
	// PublicKey is that of the connection to controllers; "" on plain hosts.
	PublicKey string
}

// Schedule implements state.Task. The changes of a second become one write.
func (Task) Schedule() state.Schedule {
	return state.Schedule{Name: name, Failure: "the NodeState of this node is out of date",
		On: state.OwnState | state.MembershipResult | state.ReadinessResult | state.SessionsResult | state.ConflictsResult |
			state.LeasesResult | state.TaskProblems,
		MinInterval: time.Second}
}

// Sync implements state.Task. Package blocks creates the NodeState. Only the agent with the session of the node writes to it.
func (t Task) Sync(ctx context.Context, now *state.Snapshot) (state.Status, error) {
	if len(now.Cluster.OwnState) == 0 || now.Membership == nil || now.Membership.Reason != "" {
		return state.Status{}, nil
	}
	own := now.Cluster.OwnState[0]
	want := statusOf(now, own.Status)
	want.Hostname, want.PublicKey = t.Hostname, t.PublicKey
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
	if now.Conflicts != nil {
		s.Conflicts = first(now.Conflicts.Addresses, maxItems)
	}
	if now.Leases != nil {
		s.MachineLeases = now.Leases.Machines
	}
	if now.Sessions != nil {
		if s.BGP = now.Sessions.BGP.DeepCopy(); s.BGP != nil {
			s.BGP.Sessions = first(s.BGP.Sessions, maxSessions)
			for i, session := range s.BGP.Sessions {
				s.BGP.Sessions[i].Message = shorten(session.Message)
			}
		}
	}
	// The problems of policies, of which a tenant can make any number, come last.
	s.Problems, s.ProblemCount = nil, 0
	for _, p := range now.Problems {
		if p.Notice || p.Task == name {
			continue
		}
		if s.ProblemCount++; len(s.Problems) < maxItems {
			s.Problems = append(s.Problems, v1alpha1.NodeProblem{Reason: p.Name, Message: shorten(p.Message), Fix: shorten(p.Fix)})
		}
	}
	return s
}

func first[T any](all []T, n int) []T { return all[:min(len(all), n)] }

// shorten returns at most maxText bytes of a text. They are valid UTF-8, since JSON would change others, and the status would
// differ for ever.
func shorten(text string) string { return strings.ToValidUTF8(text[:min(len(text), maxText)], "") }
