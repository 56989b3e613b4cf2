package attachment

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestServices: a container with services has routes to them through the host, but for those that would break its other traffic.
func TestServices(t *testing.T) {
	ipv4, both := `{"type": "underlay", "subnet": "192.0.2.0/24"}`, `{"type": "underlay", "ranges": [[{"subnet": "192.0.2.0/24"}], [{"subnet": "2001:db8::/64"}]]}`
	tests := []struct {
		name, ipam string
		ip         string // in the container
		hostIPv4   bool
		services   []string
		want, err  string
	}{
		{name: "both families", ipam: both, services: []string{"10.96.0.0/16", "fd00:96::/112"}, want: "10.96.0.0/16 via 192.0.2.1 fd00:96::/112 via 2001:db8::1"},
		{name: "IPv4 alone", ipam: ipv4, services: []string{"10.96.0.0/16", "fd00:96::/112"}, want: "10.96.0.0/16 via 192.0.2.1"},
		{name: "the next hop", ipam: both, services: []string{"192.0.2.0/31", "2001:db8::1/128"}, want: "192.0.2.0/32 via 192.0.2.1"},
		{name: "the gateway", ipam: `{"type": "underlay", "subnet": "192.0.2.0/24", "gateway": "192.0.2.254", "routes": [{"dst": "0.0.0.0/0"}]}`,
			services: []string{"192.0.2.253/32", "192.0.2.254/32"}, want: "192.0.2.253/32 via 192.0.2.1"},
		{name: "a family that the host lacks", ipam: both, hostIPv4: true, services: []string{"10.96.0.0/16", "fd00:96::/112"}, want: "10.96.0.0/16 via 192.0.2.1"},
		{name: "another link", ipam: ipv4, ip: "link add net1 up type bridge\naddr add 10.0.0.2/8 dev net1", services: []string{"10.0.0.7/32", "10.96.0.0/16"},
			want: "10.96.0.0/16 via 192.0.2.1"},
		{name: "no addresses", services: []string{"10.96.0.0/16"}, err: "services: needs ipam"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			h, container := newOwnHost(t), testutil.NewNetns(t)
			if !tt.hostIPv4 {
				testutil.Exec(t, h.NS, "ip", "addr", "add", "2001:db8::1/64", "dev", "eth1", "nodad")
			}
			testutil.Batch(t, container, "ip", tt.ip)
			var list []netip.Prefix
			for _, p := range tt.services {
				list = append(list, netip.MustParsePrefix(p))
			}
			must(t, h.client.SetServices(t.Context(), map[string][]netip.Prefix{"lan": list}))
			conf := &Config{Master: "eth1", ConflictDetection: DetectOff, Services: true, PluginLinkType: macvlan}
			conf.Name, conf.IPAM = "lan", json.RawMessage(tt.ipam)
			req := &cni.Request{ContainerID: "c1", IfName: "eth0", Netns: fmt.Sprintf("/proc/self/fd/%d", container.Fd())}
			var res *current.Result
			err := h.Do(func() (err error) { res, err = Add(t.Context(), req, conf); return err })
			if tt.err != "" {
				if err == nil || !strings.Contains(err.Error(), tt.err) {
					t.Errorf("got %v, want %s", err, tt.err)
				}
				return
			}
			must(t, err)
			var got []string
			must(t, container.Do(func() error {
				k, err := rtnl.Open()
				must(t, err)
				defer k.Close()
				routes, err := k.AllRoutes()
				for _, r := range routes {
					if r.Protocol == rtnl.ServiceProtocol {
						got = append(got, r.String())
					}
				}
				return err
			}))
			if strings.Join(got, " ") != tt.want {
				t.Errorf("routes %q, want %q", got, tt.want)
			}
			if out := testutil.Exec(t, container, "cat", "/proc/sys/net/ipv4/conf/all/accept_redirects", "/proc/sys/net/ipv4/conf/eth0/accept_redirects"); out != "0\n0\n" {
				t.Errorf("the container follows redirects: %q", out)
			}
			conf.CNIVersion = res.CNIVersion
			conf.RawPrevResult, err = json.Marshal(res)
			must(t, err)
			must(t, h.Do(func() error { return Check(t.Context(), req, conf) }))
		})
	}
}
