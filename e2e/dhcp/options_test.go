package dhcp_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func wantIP(a *e2etest.Attachment, command, want string) {
	a.T.Helper()
	e2etest.Within(a.T, func() error {
		if got := e2etest.Exec(a.T, a.Namespace, append([]string{"ip"}, strings.Fields(command)...)...); !strings.Contains(got, want) {
			return fmt.Errorf("ip %s lacks %q:\n%s", command, want, got)
		}
		return nil
	})
}

// TestOptions: routes, DNS and MTU of the server reach the container, and so does its host. The lease outlasts the ledger.
func TestOptions(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.dnsmasq(s.neighbour, append(fast, "dhcp-option=26,1400", "dhcp-option=6,192.0.2.53", "dhcp-option=15,example.test", "dhcp-option=119,a.test,b.test",
		"dhcp-option=121,203.0.113.0/24,0.0.0.0,10.0.0.0/8,203.0.113.1,0.0.0.0/0,192.0.2.253")...)
	a := s.container("c1", e2etest.Keys{"hostAccess": true})
	result, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime)
	e2etest.WantOK(t, "ADD", err)
	if got, want := fmt.Sprint(result.DNS, result.IPs[0].Gateway), "{[192.0.2.53] example.test [a.test b.test] []} 192.0.2.253"; got != want {
		t.Errorf("the result has %s, want %s", got, want)
	}
	a.Addrs = e2etest.ParseAddrs(result.IPs[0].Address.IP.String())
	wantIP(a, "link show eth0", "mtu 1400")
	wantIP(a, "route", "10.0.0.0/8 via 203.0.113.1")
	wantIP(a, "route", "default via 192.0.2.253")
	host := e2etest.Station{Namespace: s.Namespace, Addrs: e2etest.ParseAddrs("192.0.2.1")}
	e2etest.PingBoth(t, a.Station, host)

	e2etest.DeleteLedger(t, s.Host)
	s.wantRenewed(a)
	s.wantRenewed(a)
	e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
	e2etest.PingBoth(t, a.Station, host)
	s.wantReleased(a, a.Del)

	b := s.attach("c2", e2etest.IPAMKeys(`"dhcp": {}, "routes": []`))
	if routes := e2etest.Exec(t, b.Namespace, "ip", "route"); strings.Contains(routes, "via") {
		t.Errorf("with an empty list of routes:\n%s", routes)
	}
}

// TestOtherMainPlugin: the IPAM plugin gets, keeps and releases the lease of the reference macvlan.
func TestOtherMainPlugin(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.dnsmasq(s.neighbour, "no-ping")
	a := s.container("c1", nil)
	a.CNI = s.CNI(e2etest.Reference, e2etest.Ours)
	s.add(a)
	e2etest.PingBoth(t, a.Station, s.outside())
	wantIP(a, "-4 addr show eth0", "dynamic")
	s.wantReleased(a, a.Del)
	e2etest.WantNothingHeld(t, s.Host)
}

// TestSegment: the server is a container of a segment, on another node.
func TestSegment(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	s := &site{Node: c.Nodes[0]}
	conf := func(ipam string) string {
		return e2etest.TenantConf(t, "red", 5001, e2etest.Keys{"ipam": json.RawMessage(`{"type": "underlay", ` + ipam + `}`)})
	}
	server := &e2etest.Attachment{T: t, CNI: c.Nodes[1].CNI(e2etest.Ours), Conf: conf(`"subnet": "10.9.0.0/24"`)}
	server.Namespace, server.Runtime = e2etest.NewContainer(t, c.Nodes[1].Host, "server")
	server.Runtime.IfName = "eth1"
	_, err := server.CNI.Add(t.Context(), server.Conf, server.Runtime)
	e2etest.WantOK(t, "ADD", err)
	s.server = e2etest.StartDnsmasq(t, server.Namespace, append(fast, "dhcp-range=10.9.0.100,10.9.0.199,2m")...)
	a := s.container("c1", nil)
	a.Conf = conf(`"dhcp": {}`)
	s.add(a)
	e2etest.Reaches(t, a.Station, e2etest.Station{Namespace: server.Namespace, Addrs: e2etest.ParseAddrs("10.9.0.2")})
	s.wantRenewed(a)
	s.wantReleased(a, a.Del)
}

// TestGC: GC releases the lease of a container that the runtime has forgotten, with its namespace and without.
func TestGC(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.dnsmasq(s.neighbour, "no-ping")
	for name, gone := range map[string]bool{"c1": false, "c2": true} {
		a := s.attach(name, nil)
		if gone {
			e2etest.Exec(t, s.Namespace, "ip", "netns", "delete", a.ID)
		}
		s.wantReleased(a, func() {
			_, err := e2etest.Call{Verb: "GC"}.Run(t, s.Host, s.conf(e2etest.Keys{"cni.dev/valid-attachments": nil}))
			e2etest.WantOK(t, "GC", err)
		})
	}
	e2etest.WantNothingHeld(t, s.Host)
}
