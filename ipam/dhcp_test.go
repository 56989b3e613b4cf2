package ipam

import (
	"net"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestDHCPClient(t *testing.T) {
	t.Parallel()
	const id = "\x00shop/db/lan/eth0"
	defaults := []int{1, 121, 3, 6, 15, 26, 119}
	for _, tt := range []struct {
		dhcp    string
		mac     net.HardwareAddr
		request []int
		provide map[uint8]string
	}{
		{`{}`, nil, defaults, map[uint8]string{12: "my-db", 61: id}},
		{`{}`, net.HardwareAddr{2, 0, 0, 0, 0, 1}, defaults, map[uint8]string{12: "my-db", 61: "\x01\x02\x00\x00\x00\x00\x01"}},
		{`{"request": [{"skipDefault": true}, {"option": "42"}], "provide": [{"option": "host-name"}]}`, nil, []int{1, 42}, map[uint8]string{12: "", 61: id}},
		{`{"provide": [{"option": "dhcp-client-identifier", "fromArg": "A"}, {"option": "77", "value": "b", "fromArg": "B"}]}`, nil, defaults,
			map[uint8]string{12: "my-db", 61: "\x00a", 77: "b"}},
	} {
		conf, err := Load([]byte(`{"type": "underlay", "dhcp": `+tt.dhcp+`}`), "lan", nil)
		if err != nil {
			t.Fatal(err)
		}
		c, err := conf.DHCP.Client(DHCPIdentity{Name: "_my_db.example", ID: id[1:], MAC: tt.mac}, map[string]string{"A": "a"})
		provide := make(map[uint8]string)
		for code, value := range c.Provide {
			provide[code] = string(value)
		}
		if diff := cmp.Diff(tt.request, c.Request) + cmp.Diff(tt.provide, provide); diff != "" || err != nil {
			t.Errorf("%s: %v (-want +got):\n%s", tt.dhcp, err, diff)
		}
	}
}

func TestDHCPRefuses(t *testing.T) {
	t.Parallel()
	for object, want := range map[string]string{
		`{"dhcp": {}, "pool": "lan"}`:                    "ipam.pool: cannot be combined with ipam.dhcp",
		`{"dhcp": {}, "subnet": "192.0.2.0/24"}`:         "ipam.subnet: cannot be combined with ipam.dhcp",
		`{"dhcp": true}`:                                 "ipam.dhcp: has true or false",
		`{"dhcp": {"request": [{"option": "255"}]}}`:     "ipam.dhcp.request[0].option:",
		`{"dhcp": {"provide": [{"option": "53"}]}}`:      "belongs to the protocol",
		`{"dhcp": {"provide": [{"optoin": "routers"}]}}`: "ipam.dhcp.provide[0].optoin: unknown key",
	} {
		if _, err := Load([]byte(object), "lan", nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", object, err, want)
		}
	}
}
