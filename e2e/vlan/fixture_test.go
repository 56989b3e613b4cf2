package vlan_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// secondCable adds a second cable between the hosts, whose interfaces have this name.
func secondCable(t *testing.T, b *e2etest.LAN, name string) {
	t.Helper()
	e2etest.Exec(t, b.H1.Namespace, "ip", "link", "add", name, "up", "type", "veth", "peer", "name", name, "netns", b.H2.ID)
	e2etest.Exec(t, b.H2.Namespace, "ip", "link", "set", name, "up")
}

// vlanOf returns the VLAN ID of a sub-interface, as iproute2 prints it.
func vlanOf(t *testing.T, h *lab.Host, name string) string {
	t.Helper()
	shown := strings.Fields(e2etest.Exec(t, h.Namespace, "ip", "-d", "link", "show", "dev", name))
	if i := slices.Index(shown, "vlan"); i >= 0 && len(shown) > i+4 {
		return shown[i+4] // vlan protocol 802.1Q id 100
	}
	return ""
}
