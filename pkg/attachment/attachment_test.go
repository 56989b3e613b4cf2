package attachment

import (
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/pkg/cni"
)

// TestValidate: errors of the configuration say what to change.
func TestValidate(t *testing.T) {
	t.Parallel()
	routed := Routed{}
	for _, tt := range []struct {
		name string
		conf Config
		want string
	}{
		{"n", Config{VLAN: 100, PluginLinkType: routed}, "vlan: 100: this plugin creates no VLAN sub-interface; create it yourself"},
		{"n", Config{Services: true, PluginLinkType: routed}, "services: not needed: the host and these containers always reach each other"},
		{"n", Config{ConflictDetection: DetectFast, PluginLinkType: routed}, "this type of link cannot probe the network"},
		{strings.Repeat("n", 156), Config{PluginLinkType: macvlan}, ""},
		{strings.Repeat("n", 160), Config{PluginLinkType: macvlan}, "use at most 156 bytes"},
	} {
		tt.conf.Name = tt.name
		c := &call{Config: &tt.conf, linkType: tt.conf.PluginLinkType, id: tt.conf.AttachmentID(&cni.Request{ContainerID: "c1", IfName: "eth0"})}
		if err := c.validate(); (err == nil) != (tt.want == "") || err != nil && !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%v, want %q", err, tt.want)
		}
	}
}
