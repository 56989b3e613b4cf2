package main

import (
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

func TestLoad(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name, conf, want string // want is "" if the configuration is valid
	}{
		{"empty mode", `{"name":"n"}`, ""},
		{"all five modes", `{"name":"n","mode":"vepa"}`, ""},
		{"source without list", `{"name":"n","mode":"source"}`, ""},
		{"source with list", `{"name":"n","mode":"source","sourceMACs":["02:00:00:00:00:01"]}`, ""},
		{"unknown mode", `{"name":"n","mode":"bridged"}`, `mode: "bridged" is not one of bridge, private`},
		{"list without source", `{"name":"n","sourceMACs":["02:00:00:00:00:01"]}`, "sourceMACs: needs mode source, and mode is bridge"},
		{"bad source MAC", `{"name":"n","mode":"source","sourceMACs":["02:00:00:00:00:01","x"]}`, `sourceMACs[1]: "x" is not a MAC`},
		{"multicast source MAC", `{"name":"n","mode":"source","sourceMACs":["01:00:5e:00:00:01"]}`, "sourceMACs[0]: 01:00:5e:00:00:01 is a multicast"},
		{"nopromisc elsewhere", `{"name":"n","nopromisc":true}`, "nopromisc: needs mode passthru, and mode is bridge"},
		{"wrong type", `{"name":"n","mtu":"1500"}`, "mtu: has a string where an integer is needed"},
		{"negative queue", `{"name":"n","bcqueuelen":-1}`, "bcqueuelen: has number -1 where an integer from 0 is needed"},
		{"misspelt guard", `{"name":"n","gaurd":true}`, `gaurd: unknown key; did you mean "guard"?`},
		{"no JSON", `{"name":`, "network configuration: unexpected end"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			conf, err := load([]byte(tt.conf))
			if conf.PluginLinkType.Kind() != "macvlan" {
				t.Errorf("link type %+v", conf.PluginLinkType)
			}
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

func FuzzLoad(f *testing.F) {
	f.Add([]byte(`{"name":"n","mode":"source","sourceMACs":["02:00:00:00:00:01"],"mtu":1400,"ipam":{"type":"underlay"}}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		conf, err := load(data)
		if conf == nil || conf.PluginLinkType == nil || err == nil && conf.PluginLinkType.Diff(rtnl.Link{}) == "" {
			t.Fatalf("loaded %+v, %v", conf, err)
		}
	})
}
