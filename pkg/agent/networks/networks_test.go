package networks

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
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

// TestServices: a network with Services is not ready before the ledger has their addresses. An agent that does not know them
// leaves those of the last one.
func TestServices(t *testing.T) {
	t.Parallel()
	l := statetest.NewLedger(t.TempDir())
	store := statetest.New(t, state.Config{Ledger: l, PrimaryNetwork: "pods"})
	list := []netip.Prefix{netip.MustParsePrefix("10.96.0.0/16")}
	for i, step := range []struct {
		rules  map[string][]netip.Prefix
		reason string
		want   []netip.Prefix
	}{
		{nil, "the controller has not published", nil},
		{map[string][]netip.Prefix{"pods": list}, "", list},
		{nil, "the controller has not published", list},
		{map[string][]netip.Prefix{}, "the agent has not written", nil},
	} {
		now := statetest.Read(t, store)
		now.Cluster.Networks = []datastore.Network{datastoretest.Network("pods", "type: Macvlan, macvlan: {parent: eth1}")}
		now.Routing = &state.Routing{Networks: map[string]ipam.NetworkState{}}
		now.Firewall = &state.Firewall{Masquerade: map[string]bool{}, Services: step.rules}
		status, err := Task{l}.Sync(t.Context(), now)
		if err != nil {
			t.Fatal(err)
		}
		if reported := len(status.Problems) == 1 && status.Problems[0].Name == "ServicesNotPublished"; reported != (step.rules == nil) {
			t.Errorf("step %d: problems %v", i, status.Problems)
		}
		s := statetest.Read(t, store).Ledger.Networks["pods"]
		got, err := l.Services(t.Context(), "pods")
		if err != nil || !slices.Equal(got, step.want) || s.Ready != (step.reason == "") || !strings.HasPrefix(s.Reason, step.reason) {
			t.Errorf("step %d: %+v with %v, %v", i, s, got, err)
		}
	}
}
