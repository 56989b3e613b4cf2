package attachment

import (
	"context"
	"encoding/json"
	"fmt"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestDelTearsDownOnce: DEL calls TearDown once, also if the container's namespace is gone.
func TestDelTearsDownOnce(t *testing.T) {
	h := newOwnHost(t)
	calls := 0
	veth := Routed{Veth: Veth{
		SetUp: func(_ context.Context, h *rtnl.Handle, e VethAttachment) error {
			return link.ConfigureHostVeth(h, e.HostEnd.Index, e.Alias)
		},
		TearDown: func(context.Context, *rtnl.Handle, ipam.AttachmentID) error { calls++; return nil },
	}}
	conf := &Config{ConflictDetection: DetectOff, PluginLinkType: veth}
	conf.Name = "lan"
	conf.IPAM = json.RawMessage(`{"type": "underlay", "subnet": "192.0.2.0/24"}`)
	req := &cni.Request{ContainerID: "c1", IfName: "eth0", Netns: fmt.Sprintf("/proc/self/fd/%d", testutil.NewNetns(t).Fd())}
	must(t, h.Do(func() error { _, err := Add(t.Context(), req, conf); return err }))
	req.Netns = "/run/netns/gone"
	must(t, h.Do(func() error { return Del(t.Context(), req, conf) }))
	if calls != 1 {
		t.Errorf("TearDown was called %d times", calls)
	}
	if records, err := h.client.Attachments(t.Context(), ""); err != nil || len(records) > 0 {
		t.Errorf("records %+v, %v", records, err)
	}
}

// TestDelAfterGuard: if the key guard was removed from the configuration after the ADD, DEL still deletes the map entries. Otherwise the next
// container with this MAC would receive nothing.
func TestDelAfterGuard(t *testing.T) {
	h := newOwnHost(t)
	conf := &Config{Master: "eth1", ConflictDetection: DetectOff, PluginLinkType: macvlan}
	conf.Name = "lan"
	conf.IPAM = json.RawMessage(`{"type": "underlay", "subnet": "192.0.2.0/24"}`)
	for _, netnsGone := range []bool{false, true} {
		req := &cni.Request{ContainerID: "c1", IfName: "eth0", Netns: fmt.Sprintf("/proc/self/fd/%d", testutil.NewNetns(t).Fd())}
		conf.Guard = true
		must(t, h.Do(func() error { _, err := Add(t.Context(), req, conf); return err }))
		var end rtnl.Link
		must(t, h.Do(func() error {
			k, err := rtnl.Open()
			must(t, err)
			defer k.Close()
			end, err = k.LinkByName(HostVethName(conf.AttachmentID(req)))
			return err
		}))
		if netnsGone {
			req.Netns = "/run/netns/gone"
		}
		conf.Guard = false
		must(t, h.Do(func() error { return Del(t.Context(), req, conf) }))
		g, err := guard.Open(t.Context(), h.client.RunDir())
		must(t, err)
		if s, ok, err := g.State(end.Index); ok || err != nil {
			t.Errorf("namespace gone %t: the maps still have %+v, %v", netnsGone, s, err)
		}
		g.Close()
	}
}
