package ipvlan_test

import (
	"fmt"
	"testing"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestIpvlanHostAccess: the host and its containers reach each other in every mode, even
// with rp_filter in strict mode on other interfaces than the parent. All other
// connections work as without hostAccess. The last container with hostAccess removes the
// host shim.
func TestIpvlanHostAccess(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	for _, mode := range []string{"l2", "l3", "l3s"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewIpvlanLAN(t, mode)
			rpFilter(t, b.H1, "all", 1)
			far := e2etest.Attach(t, b.H1, "far", e2etest.IpvlanConf(t, b.H1, mode, "bridge", nil)).Station
			c3 := e2etest.Attach(t, b.H2, "c3", e2etest.IpvlanConf(t, b.H2, mode, "bridge", e2etest.Keys{"hostAccess": true})).Station
			none := e2etest.RemainsOf(t, b.H1)
			conf := e2etest.IpvlanConf(t, b.H1, mode, "bridge", e2etest.Keys{"hostAccess": true})
			if mode == "l2" {
				n, rt := e2etest.NewContainer(t, b.H1, "c0")
				_, err := b.H1.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
				e2etest.WantError(t, err, e2etest.CodeParent, "hostAccess", `"eth1"`, "sysctl -w net.ipv4.conf.eth1.rp_filter=2")
				e2etest.WantUndone(t, none, e2etest.RemainsOf(t, b.H1))
				e2etest.WantNoLink(t, n)
				rpFilter(t, b.H1, lab.Parent, 2)
			}
			c1 := e2etest.Attach(t, b.H1, "c1", conf)
			one := e2etest.RemainsOf(t, b.H1)
			c2 := e2etest.Attach(t, b.H1, "c2", conf)
			h1, h2 := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)

			e2etest.PingBoth(t, h1, c1.Station)
			e2etest.PingBoth(t, h1, c2.Station)
			e2etest.PingBoth(t, c1.Station, h2)
			e2etest.Reaches(t, c1.Station, c2.Station)
			e2etest.Reaches(t, c1.Station, far)
			e2etest.Reaches(t, c1.Station, c3)
			e2etest.Reaches(t, h1, c3)
			e2etest.Reaches(t, h2, c3)
			e2etest.Reaches(t, far, h2)
			e2etest.NoReplies(t, e2etest.BothWays(h1, far)...) // far has no hostAccess
			e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))

			link := e2etest.MustLink(t, b.H1.Namespace, e2etest.HostShim)
			if link.Kind != "ipvlan" || !link.Up || len(link.Addrs) != 0 {
				t.Errorf("%s is %s, is up: %v, has addresses %v; want ipvlan, up and none", e2etest.HostShim, link.Kind, link.Up, link.Addrs)
			}

			inVLAN := e2etest.IpvlanConf(t, b.H1, mode, "bridge", e2etest.Keys{"hostAccess": true, "vlan": 100})
			_, rt := e2etest.NewContainer(t, b.H1, "refused")
			_, err := b.H1.CNI(e2etest.Ours).Add(t.Context(), inVLAN, rt)
			e2etest.WantError(t, err, types.ErrInvalidNetworkConfig, "hostAccess", "ip link add link eth1 name vlan100 up type vlan id 100")
			e2etest.IP(t, b.H1.Namespace, "link add link eth1 name eth1.100 up type vlan id 100", "addr add 10.9.0.1/24 dev eth1.100", "addr add fd09::1/64 dev eth1.100 nodad")
			rpFilter(t, b.H1, "eth1.100", 2)
			c4 := e2etest.Attach(t, b.H1, "c4", inVLAN)
			e2etest.PingBoth(t, e2etest.StationOn(t, b.H1, "eth1.100"), c4.Station)
			c4.Del()
			e2etest.IP(t, b.H1.Namespace, "link del eth1.100")

			c2.Del()
			e2etest.WantUndone(t, one, e2etest.RemainsOf(t, b.H1))
			e2etest.PingBoth(t, h1, c1.Station)
			c1.Del()
			e2etest.WantUndone(t, none, e2etest.RemainsOf(t, b.H1))
			e2etest.Reaches(t, far, h2)
		})
	}
}

func rpFilter(t *testing.T, h *lab.Host, ifName string, value int) {
	t.Helper()
	e2etest.Exec(t, h.Namespace, "sysctl", "-qw", fmt.Sprintf("net/ipv4/conf/%s/rp_filter=%d", ifName, value))
}

// The next ADD restores the routes that the kernel drops with an address of the host. GC
// removes those of deleted containers.
func TestIpvlanHostAccessMends(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	for _, mode := range []string{"l2", "l3"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewIpvlanLAN(t, mode)
			conf := e2etest.Keys{"hostAccess": true}
			none := e2etest.RemainsOf(t, b.H1)
			c1 := e2etest.Attach(t, b.H1, "c1", e2etest.IpvlanConf(t, b.H1, mode, "bridge", conf))
			h1 := e2etest.HostStation(t, b.H1)
			e2etest.Exec(t, b.H1.Namespace, "ip", "route", "flush", "dev", e2etest.HostShim)
			e2etest.NoReply(t, h1, e2etest.Station{Namespace: c1.Namespace, Addrs: c1.Addrs[:1]})
			c2 := e2etest.Attach(t, b.H1, "c2", e2etest.IpvlanConf(t, b.H1, mode, "bridge", conf))
			e2etest.PingBoth(t, h1, c1.Station)
			e2etest.PingBoth(t, h1, c2.Station)

			gc := func(valid ...types.GCAttachment) {
				t.Helper()
				more := e2etest.Keys{"hostAccess": true, "cni.dev/valid-attachments": append([]types.GCAttachment{}, valid...)}
				_, err := e2etest.Call{Verb: "GC", Plugin: "ipvlan"}.Run(t, b.H1, e2etest.IpvlanConf(t, b.H1, mode, "bridge", more))
				e2etest.WantOK(t, "GC", err)
			}
			before := e2etest.Exec(t, b.H1.Namespace, "ip", "route", "show", "dev", e2etest.HostShim)
			e2etest.Exec(t, b.H1.Namespace, "ip", "netns", "delete", c2.ID)
			gc(types.GCAttachment{ContainerID: c1.ID, IfName: "eth0"})
			if after := e2etest.Exec(t, b.H1.Namespace, "ip", "route", "show", "dev", e2etest.HostShim); after == before {
				t.Errorf("GC left all routes: %s", after)
			}
			e2etest.PingBoth(t, h1, c1.Station)
			e2etest.Exec(t, b.H1.Namespace, "ip", "netns", "delete", c1.ID)
			gc()
			after := e2etest.RemainsOf(t, b.H1)
			after.Routes, none.Routes = nil, nil // the flush removed some routes for good
			e2etest.WantUndone(t, none, after)
		})
	}
}
