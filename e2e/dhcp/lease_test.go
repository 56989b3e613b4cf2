package dhcp_test

import (
	"context"
	"encoding/json"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/containernetworking/cni/libcni"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// testLife checks the life of two containers on a network: addresses, route, traffic, renewal, CHECK and release.
func (s *site) testLife(more e2etest.Keys) {
	t := s.T
	t.Helper()
	a, b := s.attach("c1", more), s.attach("c2", more)
	if a.Addrs[0] == b.Addrs[0] {
		t.Fatalf("both containers have %v", a.Addrs)
	}
	if routes := e2etest.Exec(t, a.Namespace, "ip", "route"); !strings.Contains(routes, "default via 192.0.2.254 dev eth0") {
		t.Errorf("the routes lack the server's router:\n%s", routes)
	}
	e2etest.PingBoth(t, a.Station, b.Station)
	e2etest.PingBoth(t, a.Station, s.outside())
	s.wantRenewed(a, b)
	e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
	s.wantReleased(a, a.Del)
	s.wantRenewed(b)
	s.wantReleased(b, b.Del)
	e2etest.WantNothingHeld(t, s.Host)
}

// TestLinkTypes: each type of link gets, renews and releases leases of dnsmasq, which needs no option for that. With guard, the server
// may run on the host of the containers, as Pi-hole does.
func TestLinkTypes(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		keys   e2etest.Keys
		onHost bool
	}{
		"macvlan":                   {},
		"guard":                     {keys: e2etest.Keys{"guard": true}},
		"ipvlan with guard":         {keys: e2etest.Keys{"type": "ipvlan", "guard": true}},
		"guard, server on the host": {keys: e2etest.Keys{"guard": true}, onHost: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t)
			on := s.neighbour
			if tt.onHost {
				on = s.Host
			}
			s.dnsmasq(on, fast...)
			s.testLife(tt.keys)
		})
	}
}

// TestIpvlan: the kernel's ipvlan passes a unicast reply to the host, because the link has no address yet.
func TestIpvlan(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan")
	s := newSite(t)
	s.dnsmasq(s.neighbour, fast...)
	s.testLife(e2etest.Keys{"type": "ipvlan", "mode": "l2"})
}

// TestReservations: dnsmasq's reservations by MAC and by host name hold, and its DNS has the names of containers and pods.
func TestReservations(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.dnsmasq(s.neighbour, "no-ping", "domain=example.test")
	byMAC, byName := s.attach("c1", nil, [2]string{"MAC", reservedMAC}), s.attach(reservedName, nil)
	if byMAC.Addrs[0] != ofMAC || byName.Addrs[0] != ofName {
		t.Errorf("the reservations by MAC and by name gave %v and %v, want %v and %v", byMAC.Addrs, byName.Addrs, ofMAC, ofName)
	}
	pod := s.container("sandbox", nil)
	pod.Runtime.Args = [][2]string{{"K8S_POD_NAMESPACE", "shop"}, {"K8S_POD_NAME", "db-0"}}
	s.add(pod)

	resolver := net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (c net.Conn, err error) {
		err = byMAC.Do(func() error {
			c, err = new(net.Dialer).DialContext(ctx, network, "192.0.2.2:53")
			return err
		})
		return c, err
	}}
	for name, a := range map[string]*e2etest.Attachment{"c1": byMAC, reservedName: byName, "db-0": pod} {
		if got, err := resolver.LookupNetIP(t.Context(), "ip4", name+".example.test."); err != nil || !slices.Equal(got, a.Addrs) {
			t.Errorf("%s resolves to %v, %v; want %v", name, got, err, a.Addrs)
		}
	}
}

// TestReturn: a container that returns under its name, with another ID, is the same client and gets its address. An authoritative
// dnsmasq confirms it without the DISCOVER that takes three seconds.
func TestReturn(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]string{"authoritative": {"dhcp-authoritative"}, "not authoritative": nil} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t)
			// Without its own memory of the address, a client would get the next one.
			s.dnsmasq(s.neighbour, append(options, "dhcp-sequential-ip")...)
			other, first := s.attach("other", nil), s.attach("web", nil)
			before := s.lease(first)
			s.wantReleased(other, other.Del)
			s.wantReleased(first, first.Del)

			log := s.server.Log()
			second := s.container("second", nil)
			second.Runtime.Args = first.Runtime.Args
			began := time.Now()
			s.add(second)
			t.Logf("the second ADD took %v", time.Since(began).Round(time.Millisecond))
			if after := s.lease(second); second.Addrs[0] != first.Addrs[0] || after.MAC != before.MAC || after.ClientID != before.ClientID {
				t.Errorf("the container had %v, %+v, and returns with %v, %+v", first.Addrs, before, second.Addrs, after)
			}
			log = strings.TrimPrefix(s.server.Log(), log)
			if first := regexp.MustCompile(`DHCP[A-Z]+`).FindString(log); options != nil && first != "DHCPREQUEST" {
				t.Errorf("the container did not ask for its address first:\n%s", log)
			}
		})
	}
}

// TestRelease: the server gets the release whatever the runtime and the agent have lost by the time of the DEL.
func TestRelease(t *testing.T) {
	t.Parallel()
	gone := func(s *site, a *e2etest.Attachment) { e2etest.Exec(s.T, s.Namespace, "ip", "netns", "delete", a.ID) }
	del := func(a *e2etest.Attachment, netns string, args [][2]string) {
		e2etest.WantOK(a.T, "DEL", a.CNI.Del(a.T.Context(), a.Conf, &libcni.RuntimeConf{ContainerID: a.Runtime.ContainerID, IfName: "eth0", NetNS: netns, Args: args}))
	}
	// The calls of nerdctl are those of e2e/runtimes.
	ends := map[string]func(*site, *e2etest.Attachment){
		"stop": func(_ *site, a *e2etest.Attachment) { del(a, "", nil) }, // nerdctl stop
		"rm": func(s *site, a *e2etest.Attachment) { // nerdctl rm --force, or the end of the process
			gone(s, a)
			del(a, "", nil)
		},
		"noagent": func(s *site, a *e2etest.Attachment) {
			s.StopAgent(syscall.SIGKILL)
			a.Del()
			s.StartAgent(e2etest.Ours)
			s.WaitReady()
		},
	}
	for kind, keys := range map[string]e2etest.Keys{"macvlan": nil, "guard": {"guard": true}} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			s := newSite(t)
			s.dnsmasq(s.neighbour, "no-ping")
			for name, end := range ends {
				a := s.container(name, keys)
				del(a, "", a.Runtime.Args) // nerdctl begins with it
				s.add(a)
				s.wantReleased(a, func() { end(s, a) })
			}
			e2etest.WantNothingHeld(t, s.Host)
		})
	}
}

// TestLifetime: without T1 and T2, a lease is renewed in time. Without the agent, the kernel removes the address with the end of the
// lease. The agent then gets it back.
func TestLifetime(t *testing.T) {
	t.Parallel()
	const lease = 20 * time.Second
	s := newSite(t)
	s.kea(lease, nil)
	a := s.attach("c1", nil)
	s.wantRenewed(a)
	s.StopAgent(syscall.SIGKILL)
	shown := e2etest.Exec(t, a.Namespace, "ip", "-4", "address", "show", "dev", "eth0")
	_, after, _ := strings.Cut(shown, "valid_lft ")
	text, _, _ := strings.Cut(after, "sec")
	if seconds, err := strconv.Atoi(text); err != nil || time.Duration(seconds)*time.Second > lease {
		t.Errorf("the address outlives a lease of %v:\n%s", lease, shown)
	}
	e2etest.Eventually(t, "the lease and the address end", func() bool { return len(s.server.Leases()) == 0 && !hasAddress(a) })

	s.StartAgent(e2etest.Ours)
	s.lease(a)
	e2etest.Eventually(t, "the container has its address and its route again", func() bool {
		return hasAddress(a) && strings.Contains(e2etest.Exec(t, a.Namespace, "ip", "route"), "default via 192.0.2.254")
	})
	e2etest.Reaches(t, a.Station, s.outside())
}

// TestClosedPolicy: a container that may send nothing renews its lease at T1, by unicast. T2 is later than the test waits.
func TestClosedPolicy(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.keaBehindRelay(time.Hour, e2etest.Keys{"renew-timer": 3})
	a := s.attach("c1", s.closedNetwork())
	e2etest.NoReply(t, a.Station, s.outside())
	s.wantRenewed(a)
	s.wantRenewed(a) // the reply to the first has arrived
	s.wantReleased(a, a.Del)
}

// TestRebind: if the server of a lease is gone, another one extends it and gets its release, also under a closed policy.
func TestRebind(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	spare := s.addHost("h3", "192.0.2.3/24")
	e2etest.IP(t, s.Lab.Switch, "link set h3 down")
	s.dnsmasq(spare, "dhcp-authoritative")
	second := s.server
	s.kea(2*time.Minute, e2etest.Keys{"renew-timer": 3, "rebind-timer": 6})
	a := s.attach("c1", s.closedNetwork())
	s.server.Stop()
	s.server = second
	e2etest.IP(t, s.Lab.Switch, "link set h3 up")
	e2etest.Eventually(t, "the agent has the lease of the second server", func() bool {
		return e2etest.ReadRecords(t, s.Host).Attachments[0].Lease.Server == netip.MustParseAddr("192.0.2.3")
	})
	s.wantReleased(a, a.Del)
}

// TestSilentServer: the ADD fails before the kubelet's two minutes are over, and names the request and the interface. The server
// on the host hears no macvlan link, so the error also has the way out of that.
func TestSilentServer(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.dnsmasq(s.neighbour, "dhcp-ignore=tag:!known")
	e2etest.StartDnsmasq(t, s.Namespace, "dhcp-range=192.0.2.200,192.0.2.209")
	began := time.Now()
	e2etest.WantDenied(t, s.Host, "c1", s.conf(nil), e2etest.CodeTryAgain, `DHCPDISCOVER on eth0 (parent "eth1")`, `only with "guard": true`)
	if took := time.Since(began); took > 2*time.Minute {
		t.Errorf("the ADD failed after %v", took)
	}
	if !strings.Contains(s.server.Log(), "ignored") {
		t.Error("the server got no request")
	}
}

// TestParentWithoutCarrier: the error blames the cable, not the server.
func TestParentWithoutCarrier(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	e2etest.IP(t, s.Namespace, "link add eth2 up type veth peer name unplugged")
	e2etest.WantDenied(t, s.Host, "c1", s.conf(e2etest.Keys{"master": "eth2"}), e2etest.CodeTryAgain, "eth2 has no carrier")
}

// TestNAK: a container loses an address that the server refuses to renew, and the agent says so.
func TestNAK(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.dnsmasq(s.neighbour, append(fast, "dhcp-option=option:T2,40")...) // a renewal between the two servers is repeated soon
	a := s.attach("c1", e2etest.Keys{"guard": true})
	s.server.Stop()
	s.dnsmasq(s.neighbour, "dhcp-authoritative", "dhcp-host=02:00:00:00:00:99,"+a.Addrs[0].String())
	e2etest.Eventually(t, "the container loses the address", func() bool { return !hasAddress(a) })
	if !strings.Contains(s.server.Log(), "DHCPNAK") {
		t.Error("the server sent no NAK")
	}
	s.WantStatus(a.Addrs[0].String())
	e2etest.Eventually(t, "an event names the server and the address", func() bool {
		return strings.Contains(s.Ctl("event", "list", "--kind", "leaseLost"), "server 192.0.2.2 has refused "+a.Addrs[0].String())
	})
	a.Del()
	s.WantStatus()
}

// TestConflict: an address that a neighbour uses is declined, and the container gets another.
func TestConflict(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.kea(2*time.Minute, nil) // Kea does not probe, and begins with the first address
	taken := netip.MustParseAddr("192.0.2.100")
	e2etest.IP(t, s.neighbour.Namespace, "addr add 192.0.2.100/24 dev eth1")
	a := s.attach("c1", nil)
	if l := s.server.Leases()[taken]; a.Addrs[0] == taken || !l.Declined {
		t.Errorf("the container has %v, and the server has %+v for the address of the neighbour", a.Addrs, l)
	}
	e2etest.PingBoth(t, a.Station, s.outside())
}

// TestRewired: the lease of a pod lasts after KubeVirt's bridge binding has given its MAC and address to a guest, also over a restart
// of the agent. The guest is a namespace here; e2e/kubernetes has a real one.
func TestRewired(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.dnsmasq(s.neighbour, fast...)
	a := s.attach("launcher", e2etest.Keys{"guard": true})
	guest := e2etest.Rewire(s.Host, a)
	guest.Start()
	s.wantRenewed(a)
	s.StopAgent(syscall.SIGKILL)
	s.StartAgent(e2etest.Ours)
	s.wantRenewed(a)
	s.wantRenewed(a) // the agent has read the reply to the last one
	s.WantStatus()
	if addrs := e2etest.MustLink(t, a.Namespace, guest.NIC).Addrs; slices.Contains(addrs, netip.PrefixFrom(a.Addrs[0], 24)) {
		t.Errorf("the pod's own link has the address of the guest: %v", addrs)
	}
	e2etest.PingBoth(t, guest.Station, s.outside())
	s.wantReleased(a, func() { e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime)) })
}

// TestUnderlayctl: the list has a lease with the end and the server that the server itself has. The release of a container's address
// that has ended without a DEL reaches the server.
func TestUnderlayctl(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.kea(time.Hour, nil)
	a := s.attach("c1", nil)
	var list []struct {
		Server   netip.Addr
		LeaseEnd time.Time
	}
	e2etest.WantOK(t, "list", json.Unmarshal([]byte(s.Ctl("address", "list", "-o", "json")), &list))
	if l := s.lease(a); len(list) != 1 || list[0].Server != s.outside().Addrs[0] || list[0].LeaseEnd.Sub(l.End).Abs() > e2etest.Soon {
		t.Errorf("the list has %+v, and the server %+v", list, l)
	}
	s.StopAgent(syscall.SIGKILL)
	s.wantReleased(a, func() {
		e2etest.Exec(t, s.Namespace, "ip", "netns", "delete", a.ID)
		e2etest.Within(t, func() error {
			_, err := s.TryCtl("address", "release", a.Addrs[0].String())
			return err
		})
	})
	if records := e2etest.ReadRecords(t, s.Host).Attachments; slices.ContainsFunc(records, func(r ipam.AttachmentRecord) bool { return r.Lease.IsBound() }) {
		t.Errorf("the ledger still has a lease: %+v", records)
	}
}
