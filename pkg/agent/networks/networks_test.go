package networks

import (
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
)

// TestAnnouncedPool: the pools whose blocks are announced to routers follow the networks, but none is withdrawn because of an invalid object.
func TestAnnouncedPool(t *testing.T) {
	t.Parallel()
	l := statetest.NewLedger(t.TempDir())
	store := statetest.New(t, state.Config{Ledger: l})
	none := map[string]ipam.NetworkState{}
	routed, direct := map[string]ipam.NetworkState{"pods": {AnnouncedPool: "uid"}}, map[string]ipam.NetworkState{"pods": {}}
	unknown := map[string]ipam.NetworkState{"pods": {Reason: "pool is invalid"}}
	for i, step := range []struct {
		networks map[string]ipam.NetworkState
		invalid  bool
		want     string
	}{
		{routed, false, "uid"}, {nil, false, "uid"}, {none, true, "uid"}, {unknown, true, "uid"}, {unknown, false, ""}, {routed, false, "uid"},
		{direct, false, ""}, {none, true, ""},
	} {
		now := statetest.Read(t, store)
		now.Routing, now.Firewall = &state.Routing{Networks: step.networks, Partial: step.invalid}, &state.Firewall{Masquerade: map[string]bool{}}
		if _, err := (Task{l}).Sync(t.Context(), now); err != nil {
			t.Fatal(err)
		}
		if got := statetest.Read(t, store).Ledger.Networks["pods"].AnnouncedPool; got != step.want {
			t.Errorf("step %d: %q, want %q", i, got, step.want)
		}
	}
}

// TestReady: a network is ready when it has routes and the firewall knows it. It masquerades only with its rules.
func TestReady(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		firewall state.Firewall
		want     ipam.NetworkState
	}{
		{state.Firewall{}, ipam.NetworkState{}},
		{state.Firewall{Masquerade: map[string]bool{"pods": false}}, ipam.NetworkState{Ready: true}},
		{state.Firewall{Masquerade: map[string]bool{"pods": true}}, ipam.NetworkState{Ready: true, MasqueradeReady: true}},
		{state.Firewall{Masquerade: map[string]bool{"pods": true}, Reason: "refused"}, ipam.NetworkState{Ready: true, Reason: "refused"}},
	} {
		routes := &state.Routing{Networks: map[string]ipam.NetworkState{"pods": {Ready: true}}}
		if got := statesOf(&state.Snapshot{Results: state.Results{Routing: routes, Firewall: &tt.firewall}})["pods"]; got != tt.want {
			t.Errorf("%+v: %+v, want %+v", tt.firewall, got, tt.want)
		}
	}
}
