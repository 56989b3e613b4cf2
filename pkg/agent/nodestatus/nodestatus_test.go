package nodestatus

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// TestSync: the status is written when it changes, and only by an agent that is connected and knows it.
func TestSync(t *testing.T) {
	t.Parallel()
	c := datastore.Client{Backend: datastoretest.NewFake()}
	if err := c.SetEpoch(t.Context(), "n1", 1); err != nil {
		t.Fatal(err)
	}
	read := func() datastore.NodeState {
		s, err := c.NodeState(t.Context(), "n1")
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	ready, broken := []v1alpha1.NodeNetwork{{Name: "lan", Ready: true}}, []v1alpha1.NodeNetwork{{Name: "lan", Message: "no parent"}}
	for _, step := range []struct {
		name      string
		readiness *state.Readiness
		away      string
		want      []v1alpha1.NodeNetwork
		writes    bool
	}{
		{"first", &state.Readiness{Networks: ready}, "", ready, true},
		{"unchanged", &state.Readiness{Networks: ready}, "", ready, false},
		{"restarted", nil, "", ready, false},
		{"without the session", &state.Readiness{Networks: broken}, "another agent", ready, false},
		{"changed", &state.Readiness{Networks: broken}, "", broken, true},
		{"deleted", &state.Readiness{}, "", nil, true},
	} {
		before := read()
		now := &state.Snapshot{Cluster: state.Cluster{OwnState: []datastore.NodeState{before}},
			Results: state.Results{Readiness: step.readiness, Membership: &state.Membership{Reason: step.away}}}
		for range 2 { // the second snapshot is out of date
			if _, err := (Task{c}).Sync(t.Context(), now); err != nil {
				t.Fatal(err)
			}
		}
		after := read()
		if diff := cmp.Diff(step.want, after.Status.Networks); diff != "" || (after.Revision != before.Revision) != step.writes {
			t.Errorf("%s: revision %d after %d (-want +got):\n%s", step.name, after.Revision, before.Revision, diff)
		}
	}
}
