package datastore

import (
	"errors"
	"net/netip"
	"regexp"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// TestRecords: a record that agents have written without admission is invalid if others cannot rely on it.
func TestRecords(t *testing.T) {
	t.Parallel()
	node := func(spec string) error {
		_, err := nodes.decode(Object{Spec: []byte(spec)})
		return err
	}
	block := func(name, spec string) error {
		_, err := blocks.decode(Object{Meta: Meta{Name: name}, Spec: []byte(`{"pool": "lan", ` + spec + `}`)})
		return err
	}
	const one, wide = `"poolUID": "u", "cidr": "10.5.0.7/32", `, `"poolUID": "u", "cidr": "10.5.0.0/28", `
	for _, tt := range []struct {
		err  error
		want string
	}{
		{node(`{}`), ""},
		{node(`{"addresses": ["fe80::1%eth0"]}`), "spec.addresses[0]: fe80::1%eth0 is not the address of a node"},
		{node(`{"segments": [{"vni": 7, "address": "192.0.2.1", "port": 8472}]}`), ""},
		{node(`{"segments": [{"vni": 7, "port": 8472}]}`), "spec.segments[0].address: invalid IP is not the address of a node"},
		{node(`{"segments": [{"address": "192.0.2.1", "port": 8472}]}`), "spec.segments[0].vni: 0 is not between 1 and 16777215"},
		{node(`{"segments": [{"vni": 7, "address": "192.0.2.1"}]}`), "spec.segments[0].port: 0 is not between 1 and 65535"},

		{block("lan-10.5.0.7", one+`"node": "n", "owner": "default/web", "mac": "02:00:00:00:00:01"`), ""},
		{block("lan-10.5.0.7", one+`"owner": "default/web", "reservation": {"kind": "Name", "interface": "eth0"}`), ""},
		{block("", one+`"reservation": {"kind": "Name", "interface": "eth0"}`), "spec.owner: is missing, and needed by the reservation"},
		{block("lan-10.5.0.8", one+`"node": "n"`), `metadata.name: must be "lan-10.5.0.7"`},
		{block("", `"cidr": "10.5.0.7/32", "node": "n"`), "spec.poolUID: is missing"},
		{block("", `"poolUID": "u", "node": "n"`), `spec.cidr: "" is not a prefix`},
		{block("", `"poolUID": "u", "cidr": "10.5.0.7/28", "node": "n"`), `spec.cidr: "10.5.0.7/28" is not an aligned prefix`},
		{block("", one+`"inUse": true`), "spec.node: is missing, and the block is not reserved"},
		{block("", wide+`"node": "n", "owner": "o"`), "spec.owner: is only allowed for a block of one address, not for 10.5.0.0/28"},
		{block("", wide+`"node": "n", "mac": "m"`), "spec.mac: is only allowed for a block of one address, not for 10.5.0.0/28"},
		{block("", one+`"node": "n", "mac": "m"`), `spec.mac: "m" is not a MAC address`},
	} {
		var field *ipam.FieldError
		if tt.want == "" && tt.err != nil || tt.want != "" && (!errors.As(tt.err, &field) || tt.err.Error() != tt.want) {
			t.Errorf("%v, want %q", tt.err, tt.want)
		}
	}
}

// TestNodeSpec: NodeSpec has the JSON form of the API's type.
func TestNodeSpec(t *testing.T) {
	t.Parallel()
	a := netip.MustParseAddr("192.0.2.1")
	got := encode(NodeSpec{Hostname: "h", Addresses: []netip.Addr{a}, Segments: []VTEP{{7, a, 8472}}})
	want := encode(v1alpha1.NodeEndpointSpec{Hostname: "h", Addresses: []v1alpha1.IP{"192.0.2.1"}, Segments: []v1alpha1.VTEP{{VNI: 7, Address: "192.0.2.1", Port: 8472}}})
	if !equalJSON(got, want) {
		t.Errorf("%s, want %s", got, want)
	}
}

// TestBlockName: block names are valid in Kubernetes (RFC 1123) and unique within a pool.
func TestBlockName(t *testing.T) {
	t.Parallel()
	valid := regexp.MustCompile(`^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$`)
	for cidr, want := range map[string]string{
		"192.0.2.5/32": "lan-192.0.2.5", "10.5.0.64/26": "lan-10.5.0.64-26",
		"fd00::/122": "lan-fd00-0000-0000-0000-0000-0000-0000-0000-122", "2001:db8::/128": "lan-2001-0db8-0000-0000-0000-0000-0000-0000",
	} {
		if got := BlockName("lan", netip.MustParsePrefix(cidr)); got != want || !valid.MatchString(got) {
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
