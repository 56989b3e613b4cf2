package security_test

import (
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// sixAlone and fourAlone are IPAM configurations of one address family.
var (
	sixAlone  = json.RawMessage(`{"type": "underlay", "subnet": "fd05:0:0:1::/64"}`)
	fourAlone = json.RawMessage(`{"type": "underlay", "subnet": "10.5.1.0/24"}`)
)

// TestRouterAdvertisements: containers with addresses from IPAM ignore router
// advertisements, and so does the host on all interfaces that belong to container
// networks.
func TestRouterAdvertisements(t *testing.T) {
	t.Parallel()
	for name, conf := range map[string]func(*testing.T, *lab.Host) string{
		"hostgw": func(t *testing.T, h *lab.Host) string { return e2etest.HostgwConf(t, h, nil) },
		"hostgw without IPv6": func(t *testing.T, h *lab.Host) string {
			return e2etest.HostgwConf(t, h, e2etest.Keys{"ipam": fourAlone})
		},
		"bridge": func(t *testing.T, h *lab.Host) string { return e2etest.HostgwConf(t, h, e2etest.Keys{"bridge": "ul0"}) },
		"bridge without IPv6": func(t *testing.T, h *lab.Host) string {
			return e2etest.HostgwConf(t, h, e2etest.Keys{"bridge": "ul0", "ipam": fourAlone})
		},
		"segment":    func(t *testing.T, _ *lab.Host) string { return e2etest.TenantConf(t, "red", 5001, nil) },
		"hostAccess": e2etest.WithHostAccess,
		"macvlan without IPv6": func(t *testing.T, h *lab.Host) string {
			return e2etest.Conf(t, h, e2etest.Keys{"ipam": json.RawMessage(`{"type": "underlay", "subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10"}`)})
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			advertiseAll(t, conf)
		})
	}
	b := e2etest.NewLAN(t)
	e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.ipv6.conf.eth1.accept_ra=1")
	e2etest.Eventually(t, "a host with accept_ra=1 accepts the advertisement; else the other checks prove nothing", func() bool {
		return e2etest.AcceptsRA(t, b.H1.Namespace, e2etest.HostStation(t, b.H2), lab.Parent)
	})
}

// TestAcceptRA: with acceptRA, a container has the advertised routes, and an address by SLAAC beside that of IPAM. With guard, it needs to be
// an allowed one.
func TestAcceptRA(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	for name, tt := range map[string]struct {
		more  e2etest.Keys
		slaac bool
	}{
		"plain":   {e2etest.Keys{"acceptRA": true}, true},
		"guarded": {e2etest.Keys{"acceptRA": true, "guard": true}, false},
		"allowed": {e2etest.Keys{"acceptRA": true, "guard": true, "allowedAddresses": []string{"2001:db8::/32"}}, true},
	} {
		c := e2etest.Attach(t, b.H1, name, e2etest.Conf(t, b.H1, tt.more))
		e2etest.Eventually(t, name+" has an address or route of the router advertisement", func() bool {
			return e2etest.AcceptsRA(t, c.Namespace, e2etest.HostStation(t, b.H2), lab.Parent)
		})
		if out := e2etest.Exec(t, c.Namespace, "ip", "-6", "addr"); strings.Contains(out, "db8:bad:") != tt.slaac {
			t.Errorf("%s: wants an address by SLAAC: %t\n%s", name, tt.slaac, out)
		}
		if out := e2etest.Exec(t, c.Namespace, "ip", "-6", "route"); !strings.Contains(out, "2001:db8:7::/64 via fe80::bad") {
			t.Errorf("%s: lacks the advertised route:\n%s", name, out)
		}
		e2etest.WantOK(t, "CHECK", c.CNI.Check(t.Context(), c.Conf, c.Runtime))
	}
}

// advertiseAll sends router advertisements from a container to another container and to
// their host.
func advertiseAll(t *testing.T, conf func(*testing.T, *lab.Host) string) {
	t.Helper()
	b := e2etest.NewLAN(t)
	e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.ipv6.conf.default.accept_ra=1", "net.ipv6.conf.eth1.accept_ra=0")
	var all [2]*e2etest.Attachment
	for i := range all {
		a := &e2etest.Attachment{T: t, CNI: b.H1.CNI(e2etest.Ours), Conf: conf(t, b.H1)}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, b.H1, []string{"c1", "c2"}[i])
		a.AddAny()
		all[i] = a
	}
	e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=0") // as `sysctl --system` may do at any time
	if e2etest.AcceptsRA(t, b.H1.Namespace, all[0].Station, "eth0") {
		t.Errorf("the host accepts a container's router advertisement:\n%s", e2etest.Exec(t, b.H1.Namespace, "ip", "-6", "route"))
	}
	if e2etest.AcceptsRA(t, all[1].Namespace, all[0].Station, "eth0") {
		t.Error("a container accepts another container's router advertisement")
	}
}

// TestForgedToHost: a host that forwards drops packets from a container unless the source
// belongs to the container, also in an address family that the container does not have.
// On a segment, containers cannot use the host as a router at all.
func TestForgedToHost(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name, dev string
		conf      func(*testing.T, *lab.Host) string
	}{
		{"hostgw", "ul.+", func(t *testing.T, h *lab.Host) string {
			return e2etest.HostgwConf(t, h, e2etest.Keys{"ipam": sixAlone})
		}},
		{"bridge", "ul0", func(t *testing.T, h *lab.Host) string {
			return e2etest.HostgwConf(t, h, e2etest.Keys{"bridge": "ul0", "ipam": sixAlone})
		}},
		{"segment", "br5001", func(t *testing.T, _ *lab.Host) string { return e2etest.TenantConf(t, "red", 5001, nil) }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1",
				"net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.default.rp_filter=0", "net.ipv4.conf.eth1.rp_filter=0")
			// The host resolves the other host's MAC first, so that no forwarded packet
			// waits for ARP.
			e2etest.PingBoth(t, e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2))
			a := &e2etest.Attachment{T: t, CNI: b.H1.CNI(e2etest.Ours), Conf: tt.conf(t, b.H1)}
			a.Namespace, a.Runtime = e2etest.NewContainer(t, b.H1, "c1")
			a.AddAny()
			i := slices.IndexFunc(e2etest.HostLinks(t, b.H1), func(l lab.Link) bool { return regexp.MustCompile("^" + tt.dev + "$").MatchString(l.Name) })
			mac := e2etest.HostLinks(t, b.H1)[i].MAC
			passes := func(source, hop, to string) bool {
				e2etest.IP(t, a.Namespace, "addr replace "+source+" dev lo")
				e2etest.IP(t, a.Namespace, "neigh replace "+hop+" lladdr "+mac+" dev eth0 nud permanent")
				e2etest.IP(t, a.Namespace, "route replace "+to+" via "+hop+" dev eth0 onlink")
				return receives(t, b.H2.Namespace, lab.Parent, " "+source+" > "+to+": ", func() {
					_, _ = a.Exec(t.Context(), "ping", "-n", "-c", "1", "-W", "0.2", "-I", source, to)
				})
			}
			four := func() bool { return passes("203.0.113.7", "203.0.113.1", "192.0.2.2") }
			six := func() bool { return passes("2001:db8:bad::7", "2001:db8:bad::1", "2001:db8::2") }
			if four() {
				t.Error("the host forwards IPv4 with a forged source")
			}
			if six() {
				t.Error("the host forwards IPv6 with a forged source")
			}
			disableSourceCheck(t, b.H1)
			if !four() || !six() {
				t.Error("the host forwards nothing without the source checks either, so the test proves nothing")
			}
		})
	}
}
