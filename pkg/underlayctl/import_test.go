package underlayctl

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/admission"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// lines formats entries as "address container interface owner position".
func lines(dir string, entries []foreignAddress) (out []string) {
	for _, e := range entries {
		out = append(out, strings.Join([]string{e.Addr.String(), e.ContainerID, e.IfName, e.Owner, strings.TrimPrefix(e.Position, dir+"/")}, " "))
	}
	return out
}

func TestReadHostLocal(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name    string
		files   map[string]string
		want    []string
		wantErr string
	}{
		{"files of host-local", map[string]string{"10.1.2.3": "abc\r\neth0", "10.1.2.4": "abc\n", "2001:db8::5": "def\r\nnet1\r\n", "lock": "", "last_reserved_ip.0": "10.1.2.4"},
			[]string{"10.1.2.3 abc eth0  10.1.2.3:1", "10.1.2.4 abc   10.1.2.4:1", "2001:db8::5 def net1  2001:db8::5:1"}, ""},
		{"empty", map[string]string{"10.1.2.3": ""}, nil, "10.1.2.3:1: container ID: is missing"},
		{"blank", map[string]string{"10.1.2.3": "a b\r\neth0"}, nil, `10.1.2.3:1: container ID: "a b" has a character`},
		{"interface", map[string]string{"10.1.2.3": "ab\r\neth\t0"}, nil, "10.1.2.3:2: interface: "},
		{"three lines", map[string]string{"10.1.2.3": "ab\r\neth0\r\nmore"}, nil, "10.1.2.3:3: unexpected line"},
		{"another name", map[string]string{"notes.txt": "ab\r\neth0"}, nil, "notes.txt: the name is not an IP address"},
		{"a zone", map[string]string{"fe80::1%eth0": "ab\r\neth0"}, nil, "the name is not an IP address"},
		{"too long", map[string]string{"10.1.2.3": strings.Repeat("x", 5000)}, nil, "10.1.2.3: is not a file of host-local"},
	} {
		dir := t.TempDir()
		for name, content := range tt.files {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		got, err := readHostLocal(dir)
		if (err == nil) != (tt.wantErr == "") || err != nil && !strings.Contains(err.Error(), tt.wantErr) {
			t.Errorf("%s: error %v, want %q", tt.name, err, tt.wantErr)
		} else if diff := cmp.Diff(tt.want, lines(dir, got)); tt.wantErr == "" && diff != "" {
			t.Errorf("%s (-want +got):\n%s", tt.name, diff)
		}
	}
}

const ipPool = `{
  "apiVersion": "whereabouts.cni.cncf.io/v1alpha1",
  "kind": "IPPool",
  "metadata": {"name": "10.1.2.0-24"},
  "spec": {
    "allocations": {
      "7": {"id": "abc", "podref": "shop/web", "ifname": "net1"},
      "255": {
        "id": "def"
      }
    },
    "range": "10.1.2.0/24"
  }
}`

func TestParseWhereabouts(t *testing.T) {
	t.Parallel()
	ipv6 := `{"kind":"IPPool","metadata":{"name":"ipv6"},"spec":{"range":"2001:db8::/64","allocations":{
	"9223372036854775807":{"id":"abc","podref":"shop/web"}}}}`
	list := `{"kind":"List","items":[` + ipPool + ",\n" + ipv6 + "]}"
	replace := func(old, now string) string { return strings.Replace(ipPool, old, now, 1) }
	first := []string{"10.1.2.7 abc net1 shop/web IPPool 10.1.2.0-24, allocation 7", "10.1.2.255 def   IPPool 10.1.2.0-24, allocation 255"}
	for _, tt := range []struct {
		name, text string
		pools      []string
		want       []string
		wantErr    string
	}{
		{"one", ipPool, nil, first, ""},
		{"one of a list", list, []string{"ipv6"}, []string{"2001:db8::7fff:ffff:ffff:ffff abc  shop/web IPPool ipv6, allocation 9223372036854775807"}, ""},
		{"both", list, []string{"ipv6", "10.1.2.0-24"}, append(first[:2:2], "2001:db8::7fff:ffff:ffff:ffff abc  shop/web IPPool ipv6, allocation 9223372036854775807"), ""},
		{"empty", `{"kind":"IPPool","spec":{"range":"10.0.0.0/8"}}`, nil, nil, ""},
		{"no JSON", replace(`"spec": {`, `"spec" {`), nil, nil, "f: invalid character"},
		{"cut off", ipPool[:120], nil, nil, "f: unexpected end"},
		{"another kind", replace("IPPool", "Pod"), nil, nil, `f: "Pod" is not an IPPool`},
		{"a number as ID", replace(`"abc"`, "7"), nil, nil, "f: json: cannot unmarshal number"},
		{"no ID", replace(`"id": "def"`, `"podref": "a/b"`), nil, nil, "IPPool 10.1.2.0-24, allocation 255: id: is missing"},
		{"podref", replace("shop/web", "shop web"), nil, nil, "IPPool 10.1.2.0-24, allocation 7: podref: "},
		{"offset", replace(`"7"`, `"-7"`), nil, nil, "IPPool 10.1.2.0-24, allocation -7 is not the number of an address"},
		{"outside", replace(`"255"`, `"256"`), nil, nil, "IPPool 10.1.2.0-24, allocation 256 is outside of 10.1.2.0/24"},
		{"far outside", replace(`"255"`, `"9223372036854775807"`), nil, nil, "IPPool 10.1.2.0-24, allocation 9223372036854775807 is outside of"},
		{"range", replace("10.1.2.0/24", "10.1.2.0"), nil, nil, "IPPool 10.1.2.0-24: range: "},
		{"unknown pool", ipPool, []string{"other"}, nil, `f: there is no IPPool "other"`},
		{"an empty list", `{"kind":"List","items":[]}`, nil, nil, "f: there are 0 IPPools"},
	} {
		got, err := parseWhereabouts("f", []byte(tt.text), tt.pools)
		if (err == nil) != (tt.wantErr == "") || err != nil && !strings.HasPrefix(err.Error(), tt.wantErr) {
			t.Errorf("%s: error %v, want %q", tt.name, err, tt.wantErr)
		} else if diff := cmp.Diff(tt.want, lines("", got)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", tt.name, diff)
		}
	}
}

// TestPlanImport: an entry is assigned to the only interface with its address.
func TestPlanImport(t *testing.T) {
	t.Parallel()
	has := func(ns, ifName string, prefixes ...string) ipam.DiscoveredAttachment {
		f := ipam.DiscoveredAttachment{Attachment: ipam.AttachmentID{IfName: ifName}, Netns: ipam.Netns{Path: ns}}
		for _, p := range prefixes {
			f.Addresses = append(f.Addresses, ipam.Address{Prefix: netip.MustParsePrefix(p)})
		}
		return f
	}
	entry := func(addr, id, ifName string) foreignAddress {
		return foreignAddress{Addr: netip.MustParseAddr(addr), ContainerID: id, IfName: ifName, Position: addr}
	}
	inUse := []ipam.DiscoveredAttachment{has("a", "eth0", "10.1.2.3/24", "2001:db8::3/64"), has("b", "eth0", "10.1.2.4/24", "10.1.2.5/24"), has("c", "eth0", "10.1.2.5/24"), has("d", "net1", "10.1.2.7/24")}
	v, err := planImport("lan", "", []foreignAddress{
		entry("2001:db8::3", "web", "eth0"), entry("10.1.2.3", "web", "eth0"), // one attachment
		entry("10.1.2.4", "old", ""), // recorded without the interface
		entry("10.1.2.6", "gone", "eth0"),
		entry("10.1.2.7", "other", "eth0"), // another interface has it
	}, inUse)
	var got []string
	for _, f := range v.Imported {
		text := f.Attachment.String() + " " + f.Netns.Path
		for _, a := range f.Addresses {
			text += " " + a.Prefix.String()
		}
		got = append(got, text)
	}
	want := []string{"lan/web/eth0 a 2001:db8::3/64 10.1.2.3/24", "lan/old/eth0 b 10.1.2.4/24"}
	if diff := cmp.Diff(want, got); diff != "" || err != nil {
		t.Errorf("error %v (-want +got):\n%s", err, diff)
	}
	if diff := cmp.Diff([]string{"10.1.2.6", "10.1.2.7"}, v.LeftOut); diff != "" {
		t.Errorf("left out (-want +got):\n%s", diff)
	}
	_, err = planImport("lan", "", []foreignAddress{entry("10.1.2.5", "two", "eth0")}, inUse)
	if err == nil || !strings.HasPrefix(err.Error(), "10.1.2.5: address 10.1.2.5 is in use twice, by eth0 in b and eth0 in c;") {
		t.Errorf("two containers with the address: %v", err)
	}
	if _, err := planImport("lan", "", []foreignAddress{entry("10.1.2.3", "a", ""), entry("10.1.2.3", "b", "")}, inUse); err == nil {
		t.Error("a duplicate address was imported")
	}
}

// TestParseFlannel: the pool's blocks are the subnets that flannel leases to nodes.
func TestParseFlannel(t *testing.T) {
	t.Parallel()
	const hostGW = `"Backend":{"Type":"host-gw"}`
	backend := func(text string) string { return `"Network":"10.244.0.0/16","Backend":` + text }
	for _, tt := range []struct{ text, want string }{ // of the pool: first address, last address and block size
		{`"Network":"10.244.0.0/16",` + hostGW, "10.244.1.0 10.244.255.255 /24"},
		{`"Network":"10.244.4.0/22",` + hostGW, "10.244.5.0 10.244.7.255 /24"},
		{`"Network":"10.244.4.0/23",` + hostGW, "10.244.4.128 10.244.5.255 /25"},
		{`"Network":"10.244.4.16/28",` + hostGW, "10.244.4.20 10.244.4.31 /30"},
		{`"Network":"10.244.7.9/16",` + hostGW, "10.244.1.0 10.244.255.255 /24"},
		{`"Network":"10.0.0.0/8","SubnetLen":20,"SubnetMin":"10.10.0.0","SubnetMax":"10.99.0.0",` + hostGW, "10.10.0.0 10.99.15.255 /20"},
		{`"Network":"10.244.0.0/16","SubnetMin":"0.0.0.0",` + hostGW, "10.244.1.0 10.244.255.255 /24"},
		{`"EnableIPv4":false,"EnableIPv6":true,"IPv6Network":"fd00:1::/112","IPv6SubnetLen":120,"IPv6SubnetMin":"fd00:1::200",` + hostGW, "fd00:1::200 fd00:1::ffff /120"},
		{`"Network":"10.42.0.0/16","EnableIPv6":true,"IPv6Network":"2001:db8:42::/56","Backend":{"Type":"vxlan","DirectRouting":true,"VNI":7,"MTU":1400}`,
			"10.42.1.0 10.42.255.255 /24, 2001:db8:42:1:: 2001:db8:42:ff:ffff:ffff:ffff:ffff /116; VXLAN 7 8472 true; " +
				"Backend.MTU is ignored: the MTU is that of the parent, less the VXLAN header; IPv6SubnetLen is 116 instead of 64, the largest block; a node gets another one when it is full"},

		{`"Network":10,` + hostGW, "net-conf.Network: unexpected number"},
		{hostGW, "net-conf.Network: is missing"},
		{`"Network":"10.244.0.0",` + hostGW, `net-conf.Network: "10.244.0.0" is not an IPv4 prefix`},
		{`"Network":"fd00::/48",` + hostGW, "is not an IPv4 prefix"},
		{`"EnableIPv4":false,` + hostGW, "net-conf.EnableIPv4: is false"},
		{`"Network":"10.244.0.0/16","EnableIPv6":true,` + hostGW, "net-conf.IPv6Network: is missing"},
		{`"Network":"10.244.0.0/29",` + hostGW, "net-conf.Network: 10.244.0.0/29 is smaller than a /28"},
		{`"Network":"10.244.0.0/16","SubnetLen":31,` + hostGW, "net-conf.SubnetLen: a /31 has no room"},
		{`"Network":"10.244.0.0/16","SubnetLen":17,` + hostGW, "net-conf.SubnetLen: 10.244.0.0/16 has no room for four"},
		{`"Network":"10.244.0.0/16","SubnetMin":"first",` + hostGW, `net-conf.SubnetMin: "first" is not an address`},
		{`"Network":"10.244.0.0/16","SubnetMax":"10.245.0.0",` + hostGW, "net-conf.SubnetMax: 10.245.0.0 is outside of"},
		{`"Network":"10.244.0.0/16","SubnetMin":"10.244.3.7",` + hostGW, "net-conf.SubnetMin: 10.244.3.7 is not the first address of a /24"},
		{`"Network":"10.244.0.0/16","SubnetMin":"10.244.9.0","SubnetMax":"10.244.8.0",` + hostGW, "net-conf.SubnetMax: 10.244.8.0 is before"},
		{`"Network":"10.244.0.0/16"`, `net-conf.Backend: is missing, which means "udp" to flannel`},
		{backend(`{}`), "net-conf.Backend.Type: is missing"},
		{backend(`{"Type":"UDP"}`), `use "vxlan", which does the same in the kernel`},
		{backend(`{"Type":"vlan"}`), `"vlan" is neither "host-gw" nor "vxlan"`},
		{backend(`{"Type":"vxlan","GBP":true}`), "net-conf.Backend.GBP: "},
		{backend(`{"Type":"vxlan","VNI":0}`), "net-conf.Backend.VNI: 0 is not between 1 and 16777215"},
		{backend(`{"Type":"vxlan","Port":70000}`), "net-conf.Backend.Port: 70000 is not between 1 and 65535"},
		{backend(`{"Type":"vxlan","VNI":"1"}`), "net-conf.Backend.VNI: unexpected string"},
	} {
		p, err := parseFlannel([]byte("{"+tt.text+"}"), "pods", "red")
		got := ""
		if err != nil {
			got = err.Error()
		} else {
			got = describeFlannel(p)
		}
		if !strings.Contains(got, tt.want) {
			t.Errorf("%s:\n got %s\nwant %s", tt.text, got, tt.want)
		}
	}
}

func describeFlannel(p flannelPlan) string {
	var pools []string
	s := p.pool.Spec
	add := func(family *v1alpha1.Addresses, size int32) {
		if family != nil {
			pools = append(pools, fmt.Sprintf("%s %s /%d", family.Ranges[0].Start, family.Ranges[0].End, size))
		}
	}
	add(s.IPv4, s.BlockSize.IPv4)
	add(s.IPv6, s.BlockSize.IPv6)
	text := strings.Join(pools, ", ")
	if n := p.network; n.HasVNI() {
		text += "; " + strings.Join([]string{string(n.Spec.Type), cell(n.VNI()), cell(n.Port()), cell(n.DirectRouting())}, " ")
	}
	return strings.Join(append([]string{text}, p.differences...), "; ")
}

func TestParseTime(t *testing.T) {
	t.Parallel()
	zone := time.FixedZone("east", 2*3600)
	now := time.Date(2026, 1, 2, 10, 30, 0, 0, zone)
	for s, want := range map[string]time.Time{
		"10:30":                time.Date(2026, 1, 2, 10, 30, 0, 0, zone),
		"10:31":                time.Date(2026, 1, 1, 10, 31, 0, 0, zone),
		"10:29:59":             time.Date(2026, 1, 2, 10, 29, 59, 0, zone),
		"2026-01-01 23:00":     time.Date(2026, 1, 1, 23, 0, 0, 0, zone),
		"2026-01-01 23:00:01":  time.Date(2026, 1, 1, 23, 0, 1, 0, zone),
		"2026-01-01T21:00:00Z": time.Date(2026, 1, 1, 23, 0, 0, 0, zone),
		"":                     {}, "25:00": {}, "2pm": {}, "2026-01-01": {},
	} {
		if got, err := parseTime(s, now); !got.Equal(want) || (err != nil) != want.IsZero() {
			t.Errorf("%q: %s, %v, want %s", s, got, err, want)
		}
	}
}

func FuzzParseHostLocal(f *testing.F) {
	f.Add([]byte("abc\r\neth0"))
	f.Fuzz(func(t *testing.T, b []byte) {
		e, err := parseHostLocal("f", b)
		if err == nil && (e.ContainerID == "" || strings.ContainsAny(e.ContainerID+e.IfName, "\x00\r\n ")) {
			t.Errorf("%q is %+v", b, e)
		}
	})
}

func FuzzParseWhereabouts(f *testing.F) {
	f.Add([]byte(ipPool))
	f.Add([]byte(`{"kind":"List","items":[` + ipPool + "]}"))
	f.Fuzz(func(t *testing.T, b []byte) {
		entries, err := parseWhereabouts("f", b, nil)
		for _, e := range entries {
			if err != nil || !e.Addr.IsValid() || e.ContainerID == "" {
				t.Errorf("%+v, %v", e, err)
			}
		}
	})
}

func FuzzParseFlannel(f *testing.F) {
	f.Add([]byte(`{"Network":"10.42.0.0/16","EnableIPv6":true,"IPv6Network":"2001:db8:42::/56","Backend":{"Type":"vxlan"}}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		if p, err := parseFlannel(text, "pods", ""); err == nil {
			_, err := p.pool.IPAM()
			_, networkErr := admission.Admit(newObject(datastore.NetworkKind, "pods", p.network.Spec), nil)
			if err = errors.Join(err, networkErr); err != nil {
				t.Errorf("%q: %+v, %v", text, p, err)
			}
		}
	})
}
