package vxlan_test

import (
	"encoding/json"
	"strconv"
	"strings"
	"testing"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

// onOverlay returns a chain of hostgw, without an agent, and vxlan.
func onOverlay(t *testing.T, h *lab.Host, hostgw, vxlan e2etest.Keys) string {
	t.Helper()
	var first e2etest.Keys
	if err := json.Unmarshal([]byte(e2etest.HostgwConf(t, h, hostgw)), &first); err != nil {
		t.Fatal(err)
	}
	return e2etest.Chain(t, "pods", first, e2etest.OverlayKeys(vxlan))
}

// TestOverlayMTU: vxlan lowers the MTU of both ends of the veth pair, and of routes with
// their own MTU, to what VXLAN leaves, whichever plugin created them. It never raises an
// MTU.
func TestOverlayMTU(t *testing.T) {
	t.Parallel()
	foreign := func(kind string, more e2etest.Keys) func(*testing.T, *lab.Host) string {
		return func(t *testing.T, _ *lab.Host) string {
			ipam := json.RawMessage(`{"type": "host-local", "dataDir": "` + t.TempDir() + `",
				"ranges": [[{"subnet": "10.9.1.0/24"}], [{"subnet": "fd09:0:0:1::/64"}]], "routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]}`)
			return e2etest.Chain(t, "pods", e2etest.Merged(e2etest.Keys{"type": kind, "ipam": ipam}, more), e2etest.OverlayKeys(nil))
		}
	}
	after := func(hostgw, vxlan e2etest.Keys) func(*testing.T, *lab.Host) string {
		return func(t *testing.T, h *lab.Host) string { return onOverlay(t, h, hostgw, vxlan) }
	}
	routes := json.RawMessage(`{"type": "underlay", "ranges": [[{"subnet": "10.5.1.0/24"}], [{"subnet": "fd05:0:0:1::/64"}]],
		"routes": [{"dst": "203.0.113.0/24", "mtu": 1490}, {"dst": "198.51.100.0/24", "mtu": 1300}]}`)
	tests := []struct {
		name string
		conf func(*testing.T, *lab.Host) string
		mtu  int
	}{
		{"hostgw", after(nil, nil), 1430},
		{"hostgw on a bridge", after(e2etest.Keys{"bridge": "ul0"}, nil), 1430},
		{"hostgw with a larger MTU", after(e2etest.Keys{"mtu": 1480}, nil), 1430},
		{"hostgw with a larger MTU, CNI 1.0.0 results without MTU", func(t *testing.T, h *lab.Host) string {
			return strings.Replace(onOverlay(t, h, e2etest.Keys{"mtu": 1480}, nil), `{"cniVersion":"1.1.0"`, `{"cniVersion":"1.0.0"`, 1)
		}, 1430},
		{"hostgw with a smaller MTU", after(e2etest.Keys{"mtu": 1400}, nil), 1400},
		{"MTU of the configuration", after(nil, e2etest.Keys{"mtu": 1390}), 1390},
		{"routes with an MTU", after(e2etest.Keys{"ipam": routes}, nil), 1430},
		{"bridge", foreign("bridge", e2etest.Keys{"bridge": "cni0", "isGateway": true}), 1430},
		{"ptp", foreign("ptp", nil), 1430},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			e2etest.AddUplink(t, h, "pods", 1, 1430)
			a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours, e2etest.Reference), Conf: test.conf(t, h)}
			a.Namespace, a.Runtime = e2etest.NewContainer(t, h, "c1")
			res, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime)
			if err != nil {
				t.Fatal(err)
			}
			if mtu := e2etest.MustLink(t, a.Namespace, "eth0").MTU; mtu != test.mtu {
				t.Errorf("MTU of the container's end is %d, want %d", mtu, test.mtu)
			}
			ends := 0
			for _, i := range res.Interfaces {
				switch {
				case i.Sandbox != "":
					ends++
					if i.Mtu != test.mtu && i.Mtu != 0 {
						t.Errorf("result: %+v", i)
					}
				case e2etest.MustLink(t, h.Namespace, i.Name).Kind == "veth":
					ends++
					if is := e2etest.MustLink(t, h.Namespace, i.Name).MTU; is != test.mtu || i.Mtu != 0 && i.Mtu != is {
						t.Errorf("the host's end has MTU %d, result: %+v", is, i)
					}
				}
			}
			if ends != 2 {
				t.Errorf("result has %d ends: %+v", ends, res.Interfaces)
			}
			for _, r := range res.Routes {
				if r.MTU > test.mtu {
					t.Errorf("result: route %s has MTU %d", r.Dst.String(), r.MTU)
				}
				if r.MTU != 0 {
					if is := e2etest.Exec(t, a.Namespace, "ip", "route", "show", r.Dst.String()); !strings.Contains(is, "mtu "+strconv.Itoa(r.MTU)) || strings.Count(is, "\n") != 1 {
						t.Errorf("routes to %s, with MTU %d: %q", r.Dst.String(), r.MTU, is)
					}
				}
			}
			e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
			if _, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime); err != nil && !strings.Contains(test.conf(t, h), "host-local") {
				t.Errorf("ADD again: %v", err)
			}
			e2etest.Exec(t, a.Namespace, "ip", "link", "set", "eth0", "mtu", "1480")
			e2etest.WantError(t, a.CNI.Check(t.Context(), a.Conf, a.Runtime), e2etest.CodeCheck, "MTU 1480")
			a.Del()
			e2etest.WantNothingHeld(t, h)
		})
	}
}

// TestOverlayRefused: ADD refuses configurations that cannot work. The error names the
// field to change, and nothing is left.
func TestOverlayRefused(t *testing.T) {
	t.Parallel()
	macvlan := func(t *testing.T, h *lab.Host) string {
		return e2etest.Chain(t, "pods", e2etest.Keys{"type": "macvlan", "master": lab.Parent, "ipam": e2etest.TenantRanges}, e2etest.OverlayKeys(nil))
	}
	with := func(more e2etest.Keys) func(*testing.T, *lab.Host) string {
		return func(t *testing.T, h *lab.Host) string { return onOverlay(t, h, nil, more) }
	}
	tests := []struct {
		name   string
		conf   func(*testing.T, *lab.Host) string
		device bool
		mtu    int
		code   uint
		texts  []string
	}{
		{name: "device missing, no agent", conf: with(nil), code: e2etest.CodeTryAgain, texts: []string{"network:", `"pods"`, "no agent"}},
		{name: "unknown network", conf: with(e2etest.Keys{"network": "others"}), device: true, code: e2etest.CodeTryAgain, texts: []string{`"others"`, "underlayctl get networks"}},
		{name: "another VNI", conf: with(e2etest.Keys{"vni": 7}), device: true, code: e2etest.CodeConfig, texts: []string{"vni: 7", `"pods" has 1`}},
		{name: "another port", conf: with(e2etest.Keys{"port": 4789}), device: true, code: e2etest.CodeConfig, texts: []string{"port: 4789", "8472"}},
		{name: "MTU above what VXLAN leaves", conf: with(e2etest.Keys{"mtu": 1440}), device: true, code: e2etest.CodeConfig, texts: []string{"mtu: 1440", "1430"}},
		{name: "MTU too small for IPv6", conf: with(nil), device: true, mtu: 1270, code: e2etest.CodeConfig, texts: []string{"mtu: 1270", "1280"}},
		{name: "behind macvlan", conf: macvlan, device: true, code: e2etest.CodeConfig, texts: []string{"mode: routed", "macvlan", "hostgw, bridge or ptp"}},
		{name: "alone", conf: func(t *testing.T, _ *lab.Host) string { return e2etest.Chain(t, "pods", e2etest.OverlayKeys(nil)) }, device: true, code: e2etest.CodeConfig, texts: []string{"prevResult: is missing", "hostgw"}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			if test.device {
				mtu := test.mtu
				if mtu == 0 {
					mtu = 1430
				}
				e2etest.AddUplink(t, h, "pods", 1, mtu)
			}
			n, rt := e2etest.NewContainer(t, h, "c1")
			conf := test.conf(t, h)
			cni := h.CNI(e2etest.Ours)
			_, err := cni.Add(t.Context(), conf, rt)
			e2etest.WantError(t, err, test.code, test.texts...)
			e2etest.WantOK(t, "DEL", cni.Del(t.Context(), conf, rt))
			e2etest.WantNoLink(t, n)
			e2etest.WantNothingHeld(t, h)
		})
	}
}

// TestOverlayLife: STATUS requires the VXLAN device, and neither CHECK nor DEL does.
func TestOverlayLife(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	conf := onOverlay(t, h, nil, nil)
	e2etest.WantError(t, h.CNI(e2etest.Ours).Status(t.Context(), conf), e2etest.CodeStatus, `"pods"`, "no agent")
	e2etest.AddUplink(t, h, "pods", 1, 1430)
	e2etest.WantOK(t, "STATUS", h.CNI(e2etest.Ours).Status(t.Context(), conf))
	a := e2etest.Attach(t, h, "c1", conf)
	e2etest.WantOK(t, "GC", a.CNI.GC(t.Context(), a.Conf, types.GCAttachment{ContainerID: a.ID, IfName: "eth0"}))
	e2etest.Exec(t, h.Namespace, "ip", "link", "delete", "vx1")
	e2etest.WriteNetworks(t, h, map[string]ipam.NetworkState{"pods": {VNI: 1, Port: 8472}})
	e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
	a.Del()
	e2etest.WantNothingHeld(t, h)
}
