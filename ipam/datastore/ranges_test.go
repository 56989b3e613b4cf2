package datastore_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// TestOnNode: which ranges a node of rack a takes, by its labels and the addresses of its parent.
func TestOnNode(t *testing.T) {
	t.Parallel()
	const (
		one, two   = "{subnet: 10.1.0.0/24", "{subnet: 10.2.0.0/24"
		six1, six2 = "{subnet: 'fd01::/64'", "{subnet: 'fd02::/64'"
		inA, inB   = ", nodeSelector: {matchLabels: {rack: a}}", ", nodeSelector: {matchLabels: {rack: b}}"
	)
	ranges := func(family string, all ...string) string {
		return family + ": {ranges: [" + strings.Join(all, "}, ") + "}]}, "
	}
	for _, tt := range []struct {
		name, spec string
		addresses  string // of the parent; those in VLAN 20 begin with "20="
		want       string // subnets and VLAN, or a part of NoRange
	}{
		{"selectors", ranges("ipv4", one+inB, two+inA), "", "[10.2.0.0/24] 0"},
		{"a selector overrides the address", ranges("ipv4", one+inB, two+inA), "10.1.0.5/24", "[10.2.0.0/24] 0"},
		{"address", ranges("ipv4", one, two), "10.2.0.5/24", "[10.2.0.0/24] 0"},
		{"address in the VLAN of the range", ranges("ipv4", one+", vlan: 10", two+", vlan: 20"), "20=10.2.0.5/24", "[10.2.0.0/24] 20"},
		{"no address", ranges("ipv4", one, two), "10.9.0.5/24", "[10.1.0.0/24 10.2.0.0/24] 0"},
		{"addresses in both", ranges("ipv4", one, two), "10.1.0.5/24 10.2.0.5/24", "[10.1.0.0/24 10.2.0.0/24] 0"},
		{"one link, by the gateway", ranges("ipv4", one, two+", gateway: 10.1.0.1"), "10.1.0.5/24", "[10.1.0.0/24 10.2.0.0/24] 0"},
		{"one link, by the empty selector", ranges("ipv4", one, two+", nodeSelector: {}"), "10.1.0.5/24", "[10.1.0.0/24 10.2.0.0/24] 0"},
		{"a routed pool ignores addresses", "mode: Routed, " + ranges("ipv4", one, two), "10.1.0.1/26", "[10.1.0.0/24 10.2.0.0/24] 0"},
		{"both families", ranges("ipv4", one, two) + ranges("ipv6", six1, six2), "10.2.0.5/24 fd02::5/64", "[10.2.0.0/24 fd02::/64] 0"},
		{"one link with two IPv6 subnets", ranges("ipv4", one) + ranges("ipv6", six1, six2), "10.1.0.5/24", "[10.1.0.0/24 fd01::/64 fd02::/64] 0"},
		{"racks without an IPv6 address", ranges("ipv4", one, two) + ranges("ipv6", six1, six2), "10.2.0.5/24", "no address in its IPv6 subnets"},
		{"no range", ranges("ipv4", one+inB), "", `no IPv4 range of pool "p" selects this node`},
		{"the unlabelled node of a rack", ranges("ipv4", one+inB, two), "10.1.0.5/24", "no IPv4 range"},
		{"no range of one family", ranges("ipv4", one) + ranges("ipv6", six1+inB), "", "no IPv6 range"},
		{"families in different VLANs", ranges("ipv4", one+", vlan: 10") + ranges("ipv6", six1), "", "different VLANs, [0 10]"},
	} {
		p := datastoretest.Pool("p", tt.spec)
		onLink := p.SubnetsOnLink(func(vlan int) (out []netip.Prefix) {
			for _, a := range strings.Fields(tt.addresses) {
				if a, tagged := strings.CutPrefix(a, "20="); tagged && vlan == 20 || !tagged && vlan == 0 {
					out = append(out, netip.MustParsePrefix(a))
				}
			}
			return out
		})
		on, err := p.OnNode(map[string]string{"rack": "a"}, onLink)
		got := fmt.Sprint(on.Subnets(), " ", on.VLAN, on.NoRange)
		if err != nil || !strings.Contains(got, tt.want) || (on.NoRange == "") == (on.RangeSets == nil) {
			t.Errorf("%s: %s, %v; want %s", tt.name, got, err, tt.want)
		}
		if n := len(on.Subnets()) + len(on.OtherRanges); n != len(p.Subnets()) {
			t.Errorf("%s: %d ranges are this node's or others', of %d", tt.name, n, len(p.Subnets()))
		}
	}
}

// TestVLANOfRange: a network is not ready if it cannot attach containers to the VLAN of a range.
func TestVLANOfRange(t *testing.T) {
	t.Parallel()
	pools := []datastore.Pool{datastoretest.Pool("p", "ipv4: {ranges: [{subnet: 10.1.0.0/24}, {subnet: 10.2.0.0/24, vlan: 20}]}")}
	for spec, want := range map[string]string{
		"type: Macvlan, macvlan: {parent: eth1}":         "",
		"type: IPVlan, ipvlan: {parent: eth1, vlan: 20}": "",
		"type: IPVlan, ipvlan: {parent: eth1, vlan: 10}": "has vlan 20, and the network has vlan 10",
		"type: Segment, segment: {vni: 7}":               "needs a network of type Macvlan or IPVlan",
	} {
		got := datastore.CheckNetworks([]datastore.Network{datastoretest.Network("n", spec+", ipam: {pool: p}")}, pools)["n"].Message
		if (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("%s: %q, want %q", spec, got, want)
		}
	}
}
