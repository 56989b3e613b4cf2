package main

import (
	"errors"
	"strings"
	"testing"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
)

func TestParse(t *testing.T) {
	t.Parallel()
	in := func(mode, more string) string {
		text := `{"cniVersion":"1.1.0","name":"n","type":"vxlan","mode":"` + mode + `"`
		if more != "" {
			text += "," + more
		}
		return text + "}"
	}
	segment := func(more string) string { return in("segment", `"vni":5001`+more) }
	tests := []struct{ name, conf, want string }{
		{"segment", segment(""), ""},
		{"segment with all", segment(`,"master":"eth1","port":4789,"mtu":1400`), ""},
		{"highest VNI", in("segment", `"vni":16777215`), ""},
		{"routed", in("routed", ""), ""},
		{"routed with all", in("routed", `"network":"pods","vni":1,"port":8472,"mtu":1400`), ""},
		{"empty ipam", in("routed", `"ipam":{}`), ""},
		{"no mode", `{"name":"n"}`, "mode: is missing"},
		{"another mode", in("overlay", ""), `mode: "overlay" is not one of segment, routed`},
		{"no VNI", in("segment", ""), "vni or tenant is required, and not both; vni is 1 to 16777215"},
		{"VNI of a tenant", in("segment", `"tenant":"red"`), ""},
		{"no tenant's name", in("segment", `"tenant":"a/b"`), `tenant: "a/b" must consist`},
		{"VNI and tenant", segment(`,"tenant":"red"`), "vni or tenant is required, and not both"},
		{"tenant, routed", in("routed", `"tenant":"red"`), "tenant: is not a key of vxlan in mode routed"},
		{"VNI too high", in("segment", `"vni":16777216`), "vni: 16777216 is not a VNI from 1 to 16777215"},
		{"VNI negative", in("routed", `"vni":-1`), "vni: -1 is not a VNI"},
		{"VNI as text", in("segment", `"vni":"5001"`), "vni: has a string where an integer is needed"},
		{"port", segment(`,"port":65536`), "port: 65536 is not a UDP port"},
		{"MTU", segment(`,"mtu":67`), "mtu: 67 is less than the 68"},
		{"MTU negative", in("routed", `"mtu":-1`), "mtu: -1 is less than the 68"},
		{"ipam in a segment", segment(`,"ipam":{"type":"underlay"}`), "ipam: is not a key of vxlan in mode segment"},
		{"ipam, routed", in("routed", `"ipam":{"type":"host-local"}`), "ipam: is not a key of vxlan in mode routed"},
		{"ipam without type", in("routed", `"ipam":{"pool":"p"}`), "ipam: is not a key of vxlan in mode routed"},
		{"ipam is no object", in("routed", `"ipam":[]`), "ipam: is not a key of vxlan in mode routed"},
		{"vlan", segment(`,"vlan":4094`), ""},
		{"no VLAN id", segment(`,"vlan":4095`), "vlan: 4095 is not a VLAN ID from 1 to 4094"},
		{"vlan, routed", in("routed", `"vlan":100`), "vlan: is not a key of vxlan in mode routed"},
		{"linkInContainer", segment(`,"linkInContainer":true`), "linkInContainer: is not a key of vxlan in mode segment"},
		{"mac", segment(`,"mac":"02:00:00:00:00:01"`), "mac: is not a key of vxlan in mode segment"},
		{"macPrefix", segment(`,"macPrefix":"02"`), "macPrefix: is not a key of vxlan in mode segment"},
		{"hostAccess", in("routed", `"hostAccess":true`), "hostAccess: is not a key of vxlan in mode routed"},
		{"conflictDetection", segment(`,"conflictDetection":"off"`), "conflictDetection: is not a key of vxlan in mode segment"},
		{"network of a segment", segment(`,"network":"pods"`), "network: is not a key of vxlan in mode segment"},
		{"directRouting of a segment", segment(`,"directRouting":false`), "directRouting: is not a key of vxlan in mode segment"},
		{"directRouting", in("routed", `"directRouting":true`), "directRouting: is not a key of vxlan in mode routed"},
		{"master, routed", in("routed", `"master":"eth1"`), "master: is not a key of vxlan in mode routed"},
		{"no JSON", `{"name":`, "network configuration: unexpected end"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			_, err := parse([]byte(tt.conf))
			switch {
			case tt.want == "" && err != nil:
				t.Fatal(err)
			case tt.want != "" && (err == nil || !strings.Contains(err.Error(), tt.want)):
				t.Fatalf("error %v, want %q", err, tt.want)
			}
			var cniErr *cni.Error
			if errors.As(err, &cniErr) && cniErr.Code != types.ErrInvalidNetworkConfig && cniErr.Code != types.ErrDecodingFailure {
				t.Errorf("code %d", cniErr.Code)
			}
		})
	}
}

// TestInterfaceOf: the attachment's interface is the one in the container.
func TestInterfaceOf(t *testing.T) {
	t.Parallel()
	req := &cni.Request{IfName: "eth0", Netns: "/run/netns/c"}
	prev := &current.Result{Interfaces: []*current.Interface{{Name: "eth0"}, {Name: "eth1", Sandbox: req.Netns}, {Name: "eth0", Sandbox: req.Netns, Mtu: 7}}}
	if got := interfaceOf(prev, req); got == nil || got.Mtu != 7 {
		t.Errorf("%+v", got)
	}
	prev.Interfaces = prev.Interfaces[:2]
	if got := interfaceOf(prev, req); got != nil {
		t.Errorf("%+v", got)
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(`{"name":"n","mode":"segment","vni":5001,"master":"eth1","port":8472,"mtu":1400}`))
	f.Add([]byte(`{"name":"n","mode":"routed","network":"pods","prevResult":{"cniVersion":"1.1.0"}}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		c, err := parse(data)
		if err != nil {
			return
		}
		switch c.Mode {
		case modeSegment:
			if (c.VNI == 0) == (c.Tenant == "") || c.Port < 0 || c.Port > 65535 || c.Network != "" {
				t.Fatalf("loaded: %+v", c)
			}
		case modeRouted:
			if c.Master != "" || c.VNI < 0 {
				t.Fatalf("loaded: %+v", c)
			}
		default:
			t.Fatalf("loaded with mode %q", c.Mode)
		}
		if c.MTU != 0 && c.MTU < attachment.MinMTU {
			t.Fatalf("loaded with MTU %d", c.MTU)
		}
	})
}
