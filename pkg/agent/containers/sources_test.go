package containers

import (
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestOwnMTUOnBridge: a container that has lowered its MTU does not lower that of its bridge, which others share. A bridge has the
// lowest MTU of its ports, and loses its IPv6 addresses below 1280.
func TestOwnMTUOnBridge(t *testing.T) {
	t.Parallel()
	ns := testutil.NewNetns(t)
	testutil.Batch(t, ns, "ip", "link add br0 type bridge\nlink add end master br0 type veth peer name eth0\nlink set eth0 mtu 68")
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	find := func(name string) rtnl.Link {
		t.Helper()
		l, err := h.LinkByName(name)
		if err != nil {
			t.Fatal(err)
		}
		return l
	}
	c := attachment.Running{NL: h, Link: find("eth0"), HostEnd: find("end")}
	if _, err := (&sources{nl: h}).updateMTU(c, ipam.AttachmentRecord{Derived: ipam.Derived{MTU: 1500}}, 1400); err != nil {
		t.Fatal(err)
	}
	if own, bridge := find("eth0").MTU, find("br0").MTU; own != 68 || bridge != 1400 {
		t.Errorf("the container has MTU %d, and the bridge %d; want 68 and 1400", own, bridge)
	}
}
