package vxlan

import (
	"testing"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/reconciler"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// TestPortEvent: what a bridge reports of a port has only refused entries tried again.
func TestPortEvent(t *testing.T) {
	t.Parallel()
	table, err := openTable(newEntryHost(t).ns, entryDevices)
	must(t, err)
	defer table.Close()
	index, err := table.links.Index("vx2")
	must(t, err)
	for family, want := range map[int]reconciler.Event{unix.AF_BRIDGE: reconciler.Foreign, unix.AF_UNSPEC: reconciler.Environment} {
		link := nl.NewIfInfomsg(family)
		link.Index = int32(index)
		if got := table.event(rtnl.Message{Type: unix.RTM_NEWLINK, Body: link.Serialize()}); got != want {
			t.Errorf("family %d: event %d, want %d", family, got, want)
		}
	}
}
