package main

import (
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

func TestParse(t *testing.T) {
	t.Parallel()
	const ipam = `"ipam":{"type":"underlay","subnet":"10.5.1.0/24"}`
	tests := []struct {
		name, conf, want string // want is "" if the configuration is valid
	}{
		{"least", `{"name":"n",` + ipam + `}`, ""},
		{"chained", `{"name":"n","network":"w"}`, ""},
		{"chained without network", `{"name":"n"}`, "ipam or network is required"},
		{"cluster pool", `{"name":"n","ipam":{"type":"underlay","pool":"p"}}`, ""},
		{"bridge of 15 characters", `{"name":"n","bridge":"abcdefghijklmno",` + ipam + `}`, ""},
		{"bridge of 16 characters", `{"name":"n","bridge":"abcdefghijklmnop",` + ipam + `}`, `bridge: "abcdefghijklmnop" is no interface name`},
		{"bridge with a slash", `{"name":"n","bridge":"a/b",` + ipam + `}`, `bridge: "a/b" is no interface name`},
		{"bridge is a folder", `{"name":"n","bridge":"..",` + ipam + `}`, `bridge: ".." is no interface name`},
		{"bridge is the master", `{"name":"n","bridge":"eth1","master":"eth1",` + ipam + `}`, `bridge: "eth1" is also the master`},
		{"bridge without ipam", `{"name":"n","bridge":"ul0"}`, `bridge: "ul0": without ipam no interface is created`},
		{"ipMasq of a network", `{"name":"n","network":"w","ipMasq":true,"ipam":{"type":"host-local"}}`, ""},
		{"ipMasq of another ipam", `{"name":"n","ipMasq":true,"ipam":{"type":"host-local"}}`, `ipMasq: needs ipam of type "underlay"`},
		{"wrong type", `{"name":"n","ipMasq":"yes"}`, "ipMasq: has a string where true or false is needed"},
		{"no JSON", `{"name":`, "network configuration: unexpected end"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			_, err := parse([]byte(tt.conf))
			if tt.want == "" {
				if err != nil {
					t.Fatal(err)
				}
				return
			}
			if err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Fatalf("error %v, want %q", err, tt.want)
			}
		})
	}
}

// The agent only connects networks that the configuration names, or that have a cluster
// pool.
func TestNetwork(t *testing.T) {
	t.Parallel()
	for conf, want := range map[string]string{
		`{"name":"n","network":"w"}`:                                    "w",
		`{"name":"n","ipam":{"type":"underlay","pool":"p"}}`:            "n",
		`{"name":"n","network":"w","ipam":{"type":"host-local"}}`:       "w",
		`{"name":"n","ipam":{"type":"whereabouts","pool":"p"}}`:         "",
		`{"name":"n","ipam":{"type":"underlay","subnet":"10.0.0.0/8"}}`: "",
	} {
		c, err := parse([]byte(conf))
		if err != nil || c.network() != want {
			t.Errorf("%s: network %q, %v, want %q", conf, c.network(), err, want)
		}
	}
}

// TestUnreadableLinks: DEL releases the address although the kernel's list of links cannot be read, which may happen while many links change.
func TestUnreadableLinks(t *testing.T) {
	t.Setenv(ipam.RunDirEnv, t.TempDir())
	c, err := parse([]byte(`{"name":"n","bridge":"ul0","ipam":{"type":"underlay","subnet":"10.5.0.0/16"}}`))
	if err != nil {
		t.Fatal(err)
	}
	h, err := rtnl.Open()
	if err != nil {
		t.Fatal(err)
	}
	h.Close()
	if err := c.tearDown(t.Context(), h, ipam.AttachmentID{}); err != nil {
		t.Error(err)
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(`{"name":"n","bridge":"ul0","network":"w","ipam":{"type":"underlay"}}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		c, err := parse(data)
		if kind, terr := c.IPAMType(); err == nil && (terr != nil || kind == "" && c.network() == "") {
			t.Fatalf("loaded %+v, %v", c, terr)
		}
	})
}
