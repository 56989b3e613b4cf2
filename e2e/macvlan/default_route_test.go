package macvlan_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// Without master in the configuration, the first ADD chooses the interface of the default
// route. Containers keep that parent when the default route moves to another interface,
// and new containers of the network join them.
func TestDefaultRouteMoves(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	e2etest.Exec(t, h.Namespace, "ip", "route", "add", "default", "via", "192.0.2.254", "dev", lab.Parent, "metric", "100")
	c := e2etest.Attach(t, h, "c", e2etest.Conf(t, h, e2etest.Keys{"master": ""}))
	first := e2etest.Attach(t, h, "first", e2etest.Chain(t, "red", e2etest.SegmentKeys(5001, e2etest.Keys{"master": ""}), e2etest.Keys{"type": "macvlan", "ipam": e2etest.TenantRanges}))
	e2etest.Exec(t, h.Namespace, "sh", "-ec", `ip link add wwan0 type veth peer name wwan1; ip link set wwan0 up; ip link set wwan1 up
		ip addr add 172.16.0.2/24 dev wwan0; ip route add default via 172.16.0.1 dev wwan0 metric 50`)
	e2etest.WantOK(t, "CHECK", c.CNI.Check(t.Context(), c.Conf, c.Runtime))
	e2etest.WantOK(t, "CHECK", first.CNI.Check(t.Context(), first.Conf, first.Runtime))
	second := e2etest.Attach(t, h, "second", first.Conf)
	e2etest.Reaches(t, first.Station, second.Station)
}

// withDefault returns the configuration of a network on eth1 with a default route and others. number
// is part of its name, its addresses, and its gateways.
func withDefault(t *testing.T, h *lab.Host, kind string, number int) string {
	t.Helper()
	conf := e2etest.HostgwConf
	if kind == "macvlan" {
		conf = e2etest.Conf
	}
	return conf(t, h, e2etest.Keys{"name": fmt.Sprint("net", number), "ipam": e2etest.Keys{
		"type": "underlay", "routes": []e2etest.Keys{{"dst": "0.0.0.0/0"}, {"dst": "::/0"}, {"dst": "203.0.113.0/24"}, {"dst": "2001:db8:ff::/48"}},
		"ranges": [][]e2etest.Keys{{{"subnet": fmt.Sprintf("10.7.%d.0/24", number)}}, {{"subnet": fmt.Sprintf("2001:db8:%d::/64", number)}}},
	}})
}

// TestSeveralDefaultRoutes: of several networks that are attached at the same time, in any
// order, that of the interface with the lowest number has the default route.
func TestSeveralDefaultRoutes(t *testing.T) {
	t.Parallel()
	for _, kinds := range [][2]string{{"macvlan", "macvlan"}, {"hostgw", "macvlan"}, {"macvlan", "hostgw"}} {
		t.Run(strings.Join(kinds[:], " and "), func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			confs := []string{withDefault(t, h, kinds[0], 0), withDefault(t, h, kinds[1], 1)}
			for _, order := range [][]int{{0, 1}, {1, 0}} {
				n, rt := e2etest.NewContainer(t, h, fmt.Sprint("order", order[0]))
				for _, i := range order {
					rt := *rt
					rt.IfName = fmt.Sprint("eth", i)
					if _, err := h.CNI(e2etest.Ours).Add(t.Context(), confs[i], &rt); err != nil {
						t.Fatal(err)
					}
				}
				e2etest.WantDefaultRoute(t, n, "eth0")
			}

			n, rt := e2etest.NewContainer(t, h, "together")
			var all sync.WaitGroup
			for i, conf := range confs {
				all.Go(func() {
					rt := *rt
					rt.IfName = fmt.Sprint("eth", i)
					if _, err := h.CNI(e2etest.Ours).Add(t.Context(), conf, &rt); err != nil {
						t.Error(err)
					}
				})
			}
			all.Wait()
			e2etest.WantDefaultRoute(t, n, "eth0")
		})
	}
}

// An interface that is attached to a running container does not take the default route.
func TestLaterDefaultRoute(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	n, rt := e2etest.NewContainer(t, h, "c1")
	clock := filepath.Join(t.TempDir(), "clock")
	for i, name := range []string{"eth1", "eth0"} {
		if err := os.WriteFile(clock, fmt.Appendf(nil, "%ds", i*11), 0o600); err != nil { // the networks of a new container are attached within ten
			t.Fatal(err)
		}
		rt := *rt
		rt.IfName = name
		if _, err := e2etest.CallWith(t.Context(), h, e2etest.Faulty(t), "UNDERLAY_CLOCK="+clock, "ADD", withDefault(t, h, "macvlan", int(name[3]-'0')), &rt); err != nil {
			t.Fatal(err)
		}
		e2etest.WantDefaultRoute(t, n, "eth1")
	}
}

// A gateway may be outside of the container's subnet, as with hosting providers that have one
// for many small subnets.
func TestOnlinkGateway(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	e2etest.IP(t, b.H2.Namespace, "addr add 172.31.1.1/32 dev eth1", "route add 203.0.113.8/29 dev eth1",
		"addr add 2001:db8:99::1/128 dev eth1 nodad", "route add 2001:db8:5::/64 dev eth1", "addr add 198.51.100.1/32 dev lo", "addr add 2001:db8:ffff::1/128 dev lo")
	for name, subnets := range map[string][2]string{"subnet": {"203.0.113.8/29", "2001:db8:5::/64"}, "single": {"203.0.113.14/32", "2001:db8:5::77/128"}} {
		c := e2etest.Attach(t, b.H1, name, e2etest.Conf(t, b.H1, e2etest.Keys{"name": name, "ipam": e2etest.Keys{
			"type": "underlay", "routes": []e2etest.Keys{{"dst": "0.0.0.0/0"}, {"dst": "::/0"}},
			"ranges": [][]e2etest.Keys{{{"subnet": subnets[0], "gateway": "172.31.1.1"}}, {{"subnet": subnets[1], "gateway": "2001:db8:99::1"}}},
		}}))
		far := e2etest.HostStation(t, b.H2)
		far.Addrs = []netip.Addr{netip.MustParseAddr("198.51.100.1"), netip.MustParseAddr("2001:db8:ffff::1")}
		e2etest.Reaches(t, c.Station, far)
		e2etest.WantOK(t, "CHECK", c.CNI.Check(t.Context(), c.Conf, c.Runtime))
		c.Del()
	}
}
