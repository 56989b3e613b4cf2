package main

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMain(m *testing.M) {
	testutil.Isolate()
	m.Run()
}

// createdBy is a LinkType whose links a test creates.
type createdBy struct {
	attachment.LinkType
	create func(link.Target) int
}

func (c createdBy) Create(_ *rtnl.Handle, t link.Target) (int, error) { return c.create(t), nil }

// The announcement of a container reaches the bridge although the kernel is slow to act on the carrier of the new port.
// A busy kernel is slow by chance. It is slow on purpose, for up to a second, if both ends of a pair have one index.
func TestAnnouncementAfterLateCarrier(t *testing.T) {
	t.Setenv(ipam.RunDirEnv, t.TempDir())
	t.Setenv(ipam.DataDirEnv, t.TempDir())
	host := testutil.NewNetns(t)
	testutil.Batch(t, host, "ip", "link add br0 up address 02:00:00:00:00:02 type bridge\naddr add 10.5.0.1/24 dev br0")
	for index := 100; index < 103; index++ {
		container, addr := testutil.NewNetns(t), fmt.Sprint("10.5.0.", index)
		testutil.Batch(t, host, "ip", "neigh add "+addr+" lladdr 02:00:00:00:00:01 nud stale dev br0")
		c, err := parse(fmt.Appendf(nil, `{"name": "n", "bridge": "br0",
			"ipam": {"type": "underlay", "subnet": "10.5.0.0/24"}, "runtimeConfig": {"ips": [%q]}}`, addr))
		if err != nil {
			t.Fatal(err)
		}
		c.PluginLinkType = createdBy{c.PluginLinkType, func(to link.Target) int {
			testutil.Batch(t, host, "ip", fmt.Sprintf("link add %s index %d type veth peer name %s index %[2]d netns /proc/%[4]d/fd/%d",
				to.Peer, index, to.Name, os.Getpid(), container.Fd()))
			return index
		}}
		req := &cni.Request{ContainerID: fmt.Sprint("c", index), IfName: "eth0", Netns: fmt.Sprint("/proc/self/fd/", container.Fd())}
		var mac string
		if err := host.Do(func() error {
			res, err := attachment.Add(t.Context(), req, &c.Config)
			if err == nil {
				mac = res.Interfaces[0].Mac
			}
			return err
		}); err != nil {
			t.Fatal(err)
		}
		testutil.Eventually(t, "the host has the new MAC of "+addr, func() bool {
			return strings.Contains(testutil.Exec(t, host, "ip", "neigh", "show", addr), mac)
		})
	}
}
