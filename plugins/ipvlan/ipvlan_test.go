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
		mode, flag       string
	}{
		{"defaults", `{"name":"n"}`, "", "l2", "bridge"},
		{"mode alone", `{"name":"n","mode":"l3s"}`, "", "l3s", "bridge"},
		{"flag alone", `{"name":"n","flag":"vepa"}`, "", "l2", "vepa"},
		{"both", `{"name":"n","mode":"l3","flag":"private"}`, "", "l3", "private"},
		{"unknown mode", `{"name":"n","mode":"L2"}`, `mode: "L2" is not one of l2, l3, l3s`, "", ""},
		{"mode of macvlan", `{"name":"n","mode":"bridge"}`, `mode: "bridge" is not one of`, "", ""},
		{"unknown flag", `{"name":"n","flag":"passthru"}`, `flag: "passthru" is not one of bridge, private, vepa`, "", ""},
		{"macPrefix", `{"name":"n","macPrefix":"02"}`, "macPrefix: an ipvlan link has the MAC of its parent", "", ""},
		{"wrong type", `{"name":"n","mode":2}`, "mode: has a number where a string is needed", "", ""},
		{"no JSON", `{"name":`, "network configuration: unexpected end", "", ""},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			conf, err := load([]byte(tt.conf))
			if tt.want == "" {
				if diff := conf.PluginLinkType.Diff(rtnl.Link{Mode: tt.mode, Flag: tt.flag}); err != nil || diff != "" {
					t.Fatalf("error %v; a link in mode %s with flag %s %s", err, tt.mode, tt.flag, diff)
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
	f.Add([]byte(`{"name":"n","mode":"l3s","flag":"private","vlan":5,"ipam":{"type":"underlay"}}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		conf, err := load(data)
		if conf == nil || conf.PluginLinkType == nil || err == nil && conf.PluginLinkType.Diff(rtnl.Link{}) == "" {
			t.Fatalf("loaded %+v, %v", conf, err)
		}
	})
}
