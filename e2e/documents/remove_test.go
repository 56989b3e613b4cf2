package documents

import (
	"strings"
	"testing"
)

// TestRemoved: removing the programs also removes what the agent maintains on the host,
// unless a container needs it. An upgrade keeps it.
func TestRemoved(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct{ command, refusal string }{
		"uninstall": {"systemctl disable --now underlayd; make uninstall", "remove their containers first, see: underlayctl attachment list"},
		"package":   {"sh conf/packaging/debian/prerm remove", "stay until the next boot"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBed(t)
			b.h1.install()
			b.cluster()
			b.pods("type: VXLAN, vxlan: {vni: 1}")
			b.h1.do("mkdir -p /run/systemd/system; sh conf/packaging/debian/prerm upgrade 2.0")
			kept := func() string {
				return b.h1.do(`ip -o link show type vxlan; ip route show proto 141; nft list tables | grep -w underlay || true`)
			}
			if out, _ := b.h1.run(tt.command); !strings.Contains(out, tt.refusal) {
				t.Errorf("output with a running container is %q, want %q", out, tt.refusal)
			}
			if now := kept(); !strings.Contains(now, "vx1:") || !strings.Contains(now, "10.5.") || !strings.Contains(now, "table inet underlay") {
				t.Errorf("after a refused removal, the host has only\n%s", now)
			}
			b.h1.do("cnitool del pods /run/netns/try\n" + tt.command)
			if now := kept(); now != "" {
				t.Errorf("left behind:\n%s", now)
			}
		})
	}
}
