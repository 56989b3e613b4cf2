package dhcp_test

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// The servers reserve these addresses, outside their range 192.0.2.100 to .199.
var (
	ofMAC  = netip.MustParseAddr("192.0.2.50") // for reservedMAC
	ofName = netip.MustParseAddr("192.0.2.51") // for reservedName
)

const reservedMAC, reservedName = "02:00:00:00:00:50", "printer"

// site is a host with an agent and without a datastore, a neighbour on its link, and a router at 192.0.2.254.
type site struct {
	*e2etest.Node
	neighbour *lab.Host
	server    *e2etest.DHCPServer
}

func newSite(t *testing.T) *site {
	t.Helper()
	l := lab.Test(t)
	e2etest.WantOK(t, "router", l.AddRouter(t.Context()))
	s := &site{Node: e2etest.NewNode(t, l, "h1", netip.MustParsePrefix("192.0.2.1/24"))}
	s.neighbour = s.addHost("h2", "192.0.2.2/24")
	s.StartAgent(e2etest.Ours)
	s.WaitReady()
	return s
}

func (s *site) addHost(name, address string) *lab.Host {
	s.T.Helper()
	h, err := s.Lab.AddHost(s.T.Context(), name, netip.MustParsePrefix(address))
	if err != nil {
		s.T.Fatal(err)
	}
	return h
}

// dnsmasq starts dnsmasq on a host of the link, with its shortest lease: two minutes.
func (s *site) dnsmasq(on *lab.Host, options ...string) {
	s.T.Helper()
	s.server = e2etest.StartDnsmasq(s.T, on.Namespace, append(options, "dhcp-range=192.0.2.100,192.0.2.199,2m", "dhcp-option=option:router,192.0.2.254",
		fmt.Sprintf("dhcp-host=%s,%s", reservedMAC, ofMAC), fmt.Sprintf("dhcp-host=%s,%s", reservedName, ofName))...)
}

// fast are options of dnsmasq by which a test sees renewals soon, and a busy machine still loses no lease.
var fast = []string{"no-ping", "dhcp-option=option:T1,3"}

// keaKeys returns a configuration for the link. Kea sends T1 and T2 only if more sets them.
func keaKeys(lease time.Duration, more e2etest.Keys) e2etest.Keys {
	type keys = e2etest.Keys
	return e2etest.Merged(keys{
		"valid-lifetime": int(lease.Seconds()),
		// Kea has no reservations by host name, but classes.
		"client-classes": []keys{{"name": "named", "test": "option[12].text == '" + reservedName + "'"}, {"name": "others", "test": "not member('named')"}},
		"subnet4": []keys{{"id": 1, "subnet": "192.0.2.0/24",
			"pools":        []keys{{"pool": "192.0.2.100-192.0.2.199", "client-class": "others"}, {"pool": ofName.String() + "/32", "client-class": "named"}},
			"reservations": []keys{{"hw-address": reservedMAC, "ip-address": ofMAC}},
			"option-data":  []keys{{"name": "routers", "data": "192.0.2.254"}},
		}},
	}, more)
}

// kea starts Kea on the neighbour.
func (s *site) kea(lease time.Duration, more e2etest.Keys) {
	s.T.Helper()
	s.server = e2etest.StartKea(s.T, s.neighbour.Namespace, keaKeys(lease, more))
}

// keaBehindRelay starts Kea at 198.51.100.2, and a relay on the router.
func (s *site) keaBehindRelay(lease time.Duration, more e2etest.Keys) {
	s.T.Helper()
	h := s.addHost("kea", "192.0.2.3/24")
	e2etest.WantOK(s.T, "move", h.Move(s.T.Context(), lab.Far, 2))
	conf := keaKeys(lease, more)
	conf["interfaces-config"] = e2etest.Keys{"interfaces": []string{lab.Parent}, "dhcp-socket-type": "udp"}
	s.server = e2etest.StartKea(s.T, h.Namespace, conf)
	e2etest.StartDaemon(s.T, s.Lab.Switch, "Socket/fallback", "dhcrelay", "-d", "-4", "--no-pid", "-id", "br0", "-iu", "br1", "198.51.100.2")
}

// conf returns the configuration of a macvlan network with DHCP.
func (s *site) conf(more e2etest.Keys) string {
	s.T.Helper()
	return e2etest.Conf(s.T, s.Host, e2etest.Merged(e2etest.IPAMKeys(`"dhcp": {}`), more))
}

// container creates a container with the arguments of nerdctl, without running ADD.
func (s *site) container(name string, more e2etest.Keys, args ...[2]string) *e2etest.Attachment {
	s.T.Helper()
	a := &e2etest.Attachment{T: s.T, CNI: s.CNI(e2etest.Ours, e2etest.Reference), Conf: s.conf(more)}
	a.Namespace, a.Runtime = e2etest.NewContainer(s.T, s.Host, name)
	a.Runtime.Args = append(args, [2]string{"NERDCTL_CNI_DHCP_HOSTNAME", name}, [2]string{"IgnoreUnknown", "1"})
	return a
}

// attach creates a container and runs ADD.
func (s *site) attach(name string, more e2etest.Keys, args ...[2]string) *e2etest.Attachment {
	s.T.Helper()
	a := s.container(name, more, args...)
	s.add(a)
	return a
}

// add runs ADD, and checks that the server has leased the address to the container's MAC.
func (s *site) add(a *e2etest.Attachment) {
	s.T.Helper()
	if a.AddAny(); len(a.Addrs) != 1 {
		s.T.Fatalf("%s has %v, want one address", a.ID, a.Addrs)
	}
	if l := s.lease(a); l.MAC != a.MAC {
		s.T.Errorf("%s has the MAC %s, and its lease is %+v", a.ID, a.MAC, l)
	}
}

// lease returns the server's lease of a container's address. dnsmasq writes its file after it has replied.
func (s *site) lease(a *e2etest.Attachment) (l e2etest.ServerLease) {
	s.T.Helper()
	e2etest.Eventually(s.T, "the server has a lease for "+a.ID, func() (ok bool) {
		l, ok = s.server.Leases()[a.Addrs[0]]
		return ok
	})
	return l
}

// wantRenewed waits until the lease of each container ends later than it does now, and belongs to the same client.
func (s *site) wantRenewed(all ...*e2etest.Attachment) {
	s.T.Helper()
	before := s.server.Leases()
	for _, a := range all {
		old, ok := before[a.Addrs[0]]
		if !ok {
			s.T.Fatalf("the server has no lease for %s", a.ID)
		}
		e2etest.Eventually(s.T, "the lease of "+a.ID+" is renewed", func() bool {
			l, ok := s.server.Leases()[a.Addrs[0]]
			if !ok || l.MAC != old.MAC || l.ClientID != old.ClientID {
				s.T.Fatalf("the lease of %s was %+v, and is %+v", a.ID, old, l)
			}
			return l.End.After(old.End)
		})
	}
}

// wantReleased checks that an action makes the server drop the lease of a container before its end.
func (s *site) wantReleased(a *e2etest.Attachment, action func()) {
	s.T.Helper()
	end := s.lease(a).End
	action()
	e2etest.Eventually(s.T, "the server drops the lease of "+a.ID, func() bool {
		_, ok := s.server.Leases()[a.Addrs[0]]
		return !ok
	})
	if !time.Now().Before(end) {
		s.T.Errorf("the lease of %s was not released: it expired", a.ID)
	}
}

// hasAddress reports whether the container's eth0 has the address of its ADD.
func hasAddress(a *e2etest.Attachment) bool {
	a.T.Helper()
	for _, p := range e2etest.MustLink(a.T, a.Namespace, "eth0").Addrs {
		if p.Addr() == a.Addrs[0] {
			return true
		}
	}
	return false
}

// outside returns the neighbour as a target of pings.
func (s *site) outside() e2etest.Station {
	return e2etest.Station{Namespace: s.neighbour.Namespace, Addrs: e2etest.ParseAddrs("192.0.2.2")}
}
