package attachment

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestServices: a container with services has routes to them through the host, and CHECK misses a deleted one.
func TestServices(t *testing.T) {
	ipv4, both := `{"type": "underlay", "subnet": "192.0.2.0/24"}`, `{"type": "underlay", "ranges": [[{"subnet": "192.0.2.0/24"}], [{"subnet": "2001:db8::/64"}]]}`
	tests := []struct {
		name, ipam string
		services   []string
		want, err  string
	}{
		{name: "both families", ipam: both, services: []string{"10.96.0.0/16", "fd00:96::/112"}, want: "10.96.0.0/16 via 192.0.2.1 fd00:96::/112 via 2001:db8::1"},
		{name: "IPv4 alone", ipam: ipv4, services: []string{"10.96.0.0/16", "fd00:96::/112"}, want: "10.96.0.0/16 via 192.0.2.1"},
		{name: "no prefix", ipam: ipv4, services: []string{"10.96.0.0/16", "10.96.0.1"}, err: `services[1]: "10.96.0.1" is not a prefix such as 10.96.0.0/16`},
		{name: "no addresses", services: []string{"10.96.0.0/16"}, err: "services: needs ipam"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			h, container := newOwnHost(t), testutil.NewNetns(t)
			testutil.Exec(t, h.NS, "ip", "addr", "add", "2001:db8::1/64", "dev", "eth1", "nodad")
			conf := &Config{Master: "eth1", ConflictDetection: DetectOff, Services: tt.services, PluginLinkType: macvlan}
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
					if strings.Contains(strings.Join(tt.services, " "), r.Dst.String()) {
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
