package nodestatus

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/api"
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
			if _, err := (Task{Client: c}).Sync(t.Context(), now); err != nil {
				t.Fatal(err)
			}
		}
		after := read()
		if diff := cmp.Diff(step.want, after.Status.Networks); diff != "" || (after.Revision != before.Revision) != step.writes {
			t.Errorf("%s: revision %d after %d (-want +got):\n%s", step.name, after.Revision, before.Revision, diff)
		}
	}
}

// TestProblems: the status has a bounded part of any number of problems and conflicts, and is the same after it was stored.
func TestProblems(t *testing.T) {
	t.Parallel()
	now := &state.Snapshot{Problems: []api.Problem{{Name: "Multus", Notice: true}, {Task: name, Name: api.SyncFailed}}}
	now.Conflicts = &state.Conflicts{Addresses: make([]v1alpha1.AddressConflict, 300)}
	now.Sessions = &state.Sessions{BGP: &v1alpha1.NodeBGP{Sessions: make([]v1alpha1.BGPSession, 100)}}
	for range 1000 {
		now.Problems = append(now.Problems, api.Problem{Name: "InvalidPolicy", Message: strings.Repeat("€", 5000), Fix: "correct it"})
	}
	s := statusOf(now, v1alpha1.NodeStateStatus{})
	if s.ProblemCount != 1000 || len(s.Problems) != maxItems || s.Problems[0].Reason != "InvalidPolicy" || len(s.Conflicts) != maxItems || len(s.BGP.Sessions) != maxSessions {
		t.Errorf("%d of %d problems, %d conflicts, %d sessions", len(s.Problems), s.ProblemCount, len(s.Conflicts), len(s.BGP.Sessions))
	}
	var stored v1alpha1.NodeStateStatus
	text, err := json.Marshal(s)
	if err == nil {
		err = json.Unmarshal(text, &stored)
	}
	if err != nil || len(text) > 32<<10 || !reflect.DeepEqual(stored, s) {
		t.Errorf("the stored status has %d bytes, and is the same: %t; %v", len(text), reflect.DeepEqual(stored, s), err)
	}
	now.Problems, now.Conflicts, now.Sessions = nil, &state.Conflicts{}, &state.Sessions{}
	if s := statusOf(now, stored); s.ProblemCount+int32(len(s.Problems)+len(s.Conflicts)) != 0 || s.BGP != nil {
		t.Errorf("after all has ended: %+v", s)
	}
}
