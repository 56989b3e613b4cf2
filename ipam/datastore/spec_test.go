package datastore

import (
	"errors"
	"net/netip"
	"regexp"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
)

func TestValidate(t *testing.T) {
	t.Parallel()
	cidr, wide := netip.MustParsePrefix("10.5.0.7/32"), netip.MustParsePrefix("10.5.0.0/28")
	for _, tt := range []struct {
		spec interface{ Validate() error }
		want string
	}{
		{NetworkSpec{Type: Segment}, ""},
		{NetworkSpec{Type: HostGW, Pool: "pods"}, ""},
		{NetworkSpec{Type: VXLAN, Pool: "pods", VNI: ipam.MaxVNI, Port: 4789, DirectRouting: true}, ""},
		{NetworkSpec{Type: "geneve"}, `network.type: "geneve" is none of "macvlan", "ipvlan", "hostgw", "vxlan" and "segment"`},
		{NetworkSpec{Type: MACVLAN, Interface: "eth1", VLAN: 100, Mode: "private", Pool: "pods", Namespaces: []string{"*"}}, ""},
		{NetworkSpec{Type: IPVLAN, Pool: "pods"}, "network.interface: is missing; set it to the interface of the nodes that pods are attached to"},
		{NetworkSpec{Type: HostGW, Pool: "pods", Interface: "eth1"}, `network.interface: is not allowed with type "hostgw"; remove the key`},
		{NetworkSpec{Type: Segment, VLAN: 100}, `network: vlan and mode are not allowed with type "segment"; remove them`},
		{NetworkSpec{Type: MACVLAN, Interface: "eth1", VLAN: 4095, Pool: "pods"}, "network.vlan: 4095 is not between 1 and 4094"},
		{NetworkSpec{Type: VXLAN, Pool: "pods", Namespaces: []string{"*"}}, `network.namespaces: is not allowed with type "vxlan", which is for the primary network of pods; remove the key`},
		{NetworkSpec{Type: VXLAN}, "network.pool: is missing; set it to the pool of the containers"},
		{NetworkSpec{Type: VXLAN, Pool: "pods", VNI: ipam.MaxVNI + 1}, "network.vni: 16777216 is not between 1 and 16777215"},
		{NetworkSpec{Type: VXLAN, Pool: "pods", Port: -1}, "network.port: -1 is not between 1 and 65535"},
		{NetworkSpec{Type: HostGW, Pool: "pods", VNI: 1}, `network.vni: is not allowed with type "hostgw"; remove the key`},
		{NetworkSpec{Type: HostGW, Pool: "pods", Port: 1}, `network.port: is not allowed with type "hostgw"; remove the key`},
		{NetworkSpec{Type: MACVLAN, Interface: "eth1", Pool: "lan", Services: []string{"10.96.0.0/16", "fd00:96::/112"}}, ""},
		{NetworkSpec{Type: MACVLAN, Interface: "eth1", Pool: "lan", Services: []string{"10.96.0.0/16", "x"}}, `network.services[1]: "x" is not a prefix such as 10.96.0.0/16`},
		{NetworkSpec{Type: MACVLAN, Interface: "eth1", Pool: "lan", Mode: "l2"}, `network.mode: "l2" is none of ["bridge" "private" "vepa" "passthru" "source"]`},
		{NetworkSpec{Type: IPVLAN, Interface: "eth1", Pool: "lan", Mode: "l3", Guard: true}, "network.guard: is not supported with mode l3; use another mode"},
		{NetworkSpec{Type: MACVLAN, Interface: "eth1", Pool: "lan", Mode: "private", Services: []string{"10.96.0.0/16"}}, "network.services: needs mode bridge or guard, and the mode is private"},
		{NetworkSpec{Type: HostGW, Pool: "pods", Services: []string{"10.96.0.0/16"}}, `network.services: is not allowed with type "hostgw"; remove the key`},
		{NetworkSpec{Type: Segment, Guard: true, AllowedAddresses: []string{"192.0.2.250", "10.8.0.0/16"}}, ""},
		{NetworkSpec{Type: Segment, Guard: true, AllowedAddresses: []string{"x"}}, `network.allowedAddresses[0]: "x" is neither an address such as 192.0.2.250 nor a prefix such as 10.8.0.0/16`},
		{NetworkSpec{Type: Segment, AllowedAddresses: []string{"192.0.2.250/32"}}, "network.allowedAddresses: needs guard; without it, pods may use any address"},
		{NetworkSpec{Type: MACVLAN, Interface: "eth1", Pool: "lan", Guard: true, AllowedMACs: []string{"52:54:00:00:00:00/24"}, AllowedEtherTypes: []string{"0x88cc"}}, ""},
		{NetworkSpec{Type: Segment, AllowedMACs: []string{"52:54:00:12:34:56"}}, "network.allowedMACs: needs guard; set it, or remove the key"},
		{NetworkSpec{Type: Segment, AllowedEtherTypes: []string{"0x88cc"}}, "network.allowedEtherTypes: needs guard; without it, pods may use any protocol"},
		{NetworkSpec{Type: IPVLAN, Interface: "eth1", Pool: "lan", Guard: true, AllowedMACs: []string{"52:54:00:12:34:56"}}, "network.allowedMACs: needs type macvlan or segment; remove the key"},
		{NetworkSpec{Type: HostGW, Pool: "pods", Guard: true, AllowedEtherTypes: []string{"0x88cc"}}, "network.allowedEtherTypes: needs type macvlan or segment; remove the key"},
		{NetworkSpec{Type: Segment, Guard: true, AllowedMACs: []string{"52:54:00:12:34:56/24"}}, "network.allowedMACs[0]: 52:54:00:12:34:56/24 has bits set after its prefix; the prefix is 52:54:00:00:00:00/24"},
		{NetworkSpec{Type: Segment, Guard: true, AllowedEtherTypes: []string{"lldp"}}, `network.allowedEtherTypes[0]: "lldp" is not an EtherType such as "0x88cc"`},
		{NetworkSpec{Type: MACVLAN, Interface: "eth1", Pool: "lan", AcceptRA: true}, ""},
		{NetworkSpec{Type: IPVLAN, Interface: "eth1", Pool: "lan", Mode: "l3", AcceptRA: true}, "network.acceptRA: needs type macvlan, or ipvlan in mode l2; remove the key"},
		{NetworkSpec{Type: Segment, DirectRouting: true}, `network.directRouting: is not allowed with type "segment"; remove the key`},
		{NetworkSpec{Type: HostGW, Pool: "pods", ViaRouters: true}, ""},
		{NetworkSpec{Type: VXLAN, Pool: "pods", ViaRouters: true}, `network.viaRouters: is not allowed with type "vxlan"; remove the key`},
		{NetworkSpec{Type: Segment, Tenant: "/"}, `network.tenant: "/" must consist of letters, digits, dashes, dots and underscores, and begin with a letter or digit`},

		{NodeSpec{}, ""},
		{NodeSpec{Addresses: []netip.Addr{netip.MustParseAddr("fe80::1%eth0")}}, "node.addresses[0]: fe80::1%eth0 is not the address of a node"},
		{NodeSpec{Segments: []VTEP{{VNI: 7, Address: netip.MustParseAddr("192.0.2.1"), Port: 8472}}}, ""},
		{NodeSpec{Segments: []VTEP{{VNI: 7, Port: 8472}}}, "node.segments[0].address: invalid IP is not the address of a node"},
		{NodeSpec{Segments: []VTEP{{Address: netip.MustParseAddr("192.0.2.1"), Port: 8472}}}, "node.segments[0].vni: 0 is not between 1 and 16777215"},
		{NodeSpec{Segments: []VTEP{{VNI: 7, Address: netip.MustParseAddr("192.0.2.1")}}}, "node.segments[0].port: 0 is not between 1 and 65535"},

		{BlockSpec{Pool: "u", CIDR: cidr, Node: "n", Owner: "default/web", MAC: "02:00:00:00:00:01"}, ""},
		{BlockSpec{Pool: "u", CIDR: cidr, Owner: "default/web"}, ""},
		{BlockSpec{CIDR: cidr, Node: "n"}, "block.poolUID: is missing"},
		{BlockSpec{Pool: "u", Node: "n"}, `block.cidr: "invalid Prefix" is not an aligned prefix`},
		{BlockSpec{Pool: "u", CIDR: netip.MustParsePrefix("10.5.0.7/28"), Node: "n"}, `block.cidr: "10.5.0.7/28" is not an aligned prefix`},
		{BlockSpec{Pool: "u", CIDR: cidr}, "block.node: is missing, and so is the owner that the block is reserved for"},
		{BlockSpec{Pool: "u", CIDR: wide, Node: "n", Owner: "o"}, "block.owner: is only allowed for a block of one address, not for 10.5.0.0/28"},
		{BlockSpec{Pool: "u", CIDR: wide, Node: "n", MAC: "m"}, "block.mac: is only allowed for a block of one address, not for 10.5.0.0/28"},
		{BlockSpec{Pool: "u", CIDR: cidr, Node: "n", MAC: "m"}, `block.mac: "m" is not a MAC address`},
	} {
		err := tt.spec.Validate()
		var field *ipam.FieldError
		if tt.want == "" && err != nil || tt.want != "" && (!errors.As(err, &field) || err.Error() != tt.want) {
			t.Errorf("%+v: %v, want %q", tt.spec, err, tt.want)
		}
	}
}

func TestLoadNetwork(t *testing.T) {
	t.Parallel()
	got, err := LoadNetwork([]byte(`{"name": "pods", "pool": "pods", "type": "vxlan", "vni": 1}`))
	if diff := cmp.Diff(Network{Meta{Name: "pods"}, NetworkSpec{Pool: "pods", Type: VXLAN, VNI: 1}}, got, cmp.AllowUnexported()); diff != "" || err != nil {
		t.Errorf("%v (-want +got)\n%s", err, diff)
	}
	if _, err := LoadNetwork([]byte(`{"name": "pods", "tpe": "vxlan"}`)); err == nil || err.Error() != `network.tpe: unknown key (value "vxlan"); did you mean "type"?` {
		t.Error(err)
	}
}

func TestCheckNetworks(t *testing.T) {
	t.Parallel()
	pools := []Pool{
		{Meta: Meta{Name: "pods"}, PoolSpec: PoolSpec{Mode: Routed}}, {Meta: Meta{Name: "lan"}, PoolSpec: PoolSpec{Mode: Flat}},
		{Meta: Meta{Name: "red"}, PoolSpec: PoolSpec{Mode: Routed, Tenant: "red"}}, {Meta: Meta{Name: "blue"}, PoolSpec: PoolSpec{Mode: Flat, Tenant: "blue"}},
	}
	got := CheckNetworks([]Network{
		{Meta{Name: "younger", Created: 2}, NetworkSpec{Type: Segment, VNI: 7}},
		{Meta{Name: "older", Created: 1}, NetworkSpec{Type: VXLAN, Pool: "pods", VNI: 7}},
		{Meta{Name: "new"}, NetworkSpec{Type: Segment}},
		{Meta{Name: "a"}, NetworkSpec{Type: HostGW, Pool: "pods"}},
		{Meta{Name: "b"}, NetworkSpec{Type: HostGW, Pool: "none"}},
		{Meta{Name: "c"}, NetworkSpec{Type: HostGW, Pool: "lan"}},
		{Meta{Name: "d"}, NetworkSpec{Type: HostGW, Pool: "red"}},
		{Meta{Name: "e"}, NetworkSpec{Type: Segment, Pool: "lan", VNI: 8}},
		// eth1 may be on other layer 2 networks in other racks.
		{Meta{Name: "f", Created: 1}, NetworkSpec{Type: MACVLAN, Interface: "eth1", Pool: "lan"}},
		{Meta{Name: "g", Created: 2}, NetworkSpec{Type: IPVLAN, Interface: "eth1", Pool: "blue", Tenant: "blue"}},
	}, pools)
	want := map[string]string{
		"younger": `network.vni: 7 is used by network "older", which is older`,
		"new":     "network.vni: not allocated yet; the leading agent or controller allocates it",
		"b":       `network.pool: there is no pool "none"; create it first`,
		"c":       `network.pool: pool "lan" is flat; a network of type "hostgw" needs a routed pool`,
		"d":       `network.pool: pool "red" belongs to tenant "red", and the network to tenant ""`,
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got)\n%s", diff)
	}
}

// TestBlockName: block names are valid in Kubernetes (RFC 1123) and unique within a pool.
func TestBlockName(t *testing.T) {
	t.Parallel()
	const uid = "0a0a0a0a-0000-4000-8000-00000000000a"
	valid := regexp.MustCompile(`^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$`)
	for cidr, want := range map[string]string{
		"10.5.0.64/26": uid + "-10.5.0.64-26", "::/64": uid + "----64", "fd00::/122": uid + "-fd00---122", "fd00::40/122": uid + "-fd00--40-122",
		"2001:db8:1:2:3:4:5:6/128": uid + "-2001-db8-1-2-3-4-5-6-128",
	} {
		if got := BlockName(uid, netip.MustParsePrefix(cidr)); got != want || !valid.MatchString(got) {
			t.Errorf("%s: %q, want %q", cidr, got, want)
		}
	}
}

func TestOverQuota(t *testing.T) {
	t.Parallel()
	block := func(uid string, created int64, cidr string) Block {
		return Block{Meta{UID: uid, Created: created}, BlockSpec{CIDR: netip.MustParsePrefix(cidr)}}
	}
	a, b, c := block("a", 1, "10.5.0.0/30"), block("b", 2, "10.5.0.4/30"), block("c", 2, "10.5.0.8/30")
	for _, tt := range []struct {
		quota int64
		b     Block
		want  bool
	}{{0, c, false}, {3, a, true}, {4, a, false}, {7, b, true}, {8, b, false}, {8, c, true}, {12, c, false}} {
		if got := OverQuota(tt.quota, tt.b, []Block{c, b, a}); got != tt.want {
			t.Errorf("block %s with a quota of %d: %v", tt.b.UID, tt.quota, got)
		}
	}
	if !OverQuota(1<<40, block("d", 3, "fd00::/48"), nil) {
		t.Error("a block of 80 bits is within the quota")
	}
}
