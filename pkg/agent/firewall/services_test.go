package firewall

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// TestAddServices: behind each shim, containers know the host by an address in their subnet or, on a VLAN without one, by one of its
// parent.
func TestAddServices(t *testing.T) {
	t.Parallel()
	device := func(name string, addrs ...string) rtnl.Link {
		l := rtnl.Link{Name: name}
		for _, a := range addrs {
			l.Addrs = append(l.Addrs, rtnl.Addr{Prefix: netip.MustParsePrefix(a)})
		}
		return l
	}
	host := rtnl.HostState{Links: []rtnl.Link{
		device("eth0", "198.51.100.1/24"), device("eth1", "203.0.113.1/24", "192.0.2.1/24", "2001:db8::1/64"), device(link.VLANName("eth1", 7), "192.0.2.129/25"),
	}}
	network := func(vlan int) state.Network {
		return state.Network{Network: datastoretest.Network("lan", fmt.Sprintf("type: Macvlan, macvlan: {vlan: %d, services: {}}", vlan)),
			Prefixes: []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24")}}
	}
	var r nftables.Ruleset
	addServices(&r, nil, state.Services{}, host)
	if len(r.HostShims) > 0 {
		t.Errorf("without services: %v", r.HostShims)
	}
	addServices(&r, []state.Network{network(0), network(7)}, state.Services{}, host)
	got := make(map[string]string)
	for _, s := range r.HostShims {
		got[s.Name] += fmt.Sprint(s.Address, " ")
	}
	want := map[string]string{
		link.ShimName("eth0"): "198.51.100.1 ", link.ShimName(link.VLANName("eth0", 7)): "198.51.100.1 ",
		link.ShimName("eth1"): "192.0.2.1 2001:db8::1 ", link.ShimName(link.VLANName("eth1", 7)): "192.0.2.129 ",
		link.ShimName(link.VLANName(link.VLANName("eth1", 7), 7)): "192.0.2.129 ",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}
