package agent_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// servicesCluster has two nodes with the network "lan". The second one has a container without guard and one with it, and drops
// invalid packets as kube-proxy does. The first one, 192.0.2.1, has the datastore.
func servicesCluster(t *testing.T, published ...string) (*e2etest.Cluster, []*e2etest.Attachment) {
	t.Helper()
	c := e2etest.NewCluster(t, 2)
	h := c.Nodes[1]
	e2etest.Exec(t, h.Namespace, "nft", "table inet proxy { chain forward { type filter hook forward priority 0; ct state invalid drop; }; "+
		"chain prerouting { type nat hook prerouting priority dstnat; }; }")
	c.Apply(lanPool(`{"dst": "0.0.0.0/0"}, {"dst": "::/0", "gw": "2001:db8::fe"}`), lab.ServiceAddresses(published...),
		lab.Network("lan", "type: Macvlan, ipam: {pool: lan}, macvlan: {parent: eth1, services: {}}"))
	// Without Kubernetes, the agent does not wait for a set, and may see the network first.
	e2etest.Eventually(t, "the ledger has the addresses", func() bool {
		list, err := e2etest.LedgerOf(h.Host).Services(t.Context(), "lan")
		return err == nil && len(list) > 0
	})
	return c, []*e2etest.Attachment{
		e2etest.Attach(t, h.Host, "shimmed", h.FromPool("lan", e2etest.Keys{"services": true})),
		e2etest.Attach(t, h.Host, "guarded", h.FromPool("lan", e2etest.Keys{"services": true, "guard": true})),
	}
}

// serviceRoutes returns the destinations of a container's routes to Services.
func serviceRoutes(t *testing.T, a *e2etest.Attachment) (all []string) {
	t.Helper()
	for _, family := range []string{"-4", "-6"} {
		for line := range strings.Lines(e2etest.Exec(t, a.Namespace, "ip", family, "route", "show", "proto", "141")) {
			all = append(all, strings.Fields(line)[0])
		}
	}
	return all
}

func waitServiceRoutes(t *testing.T, want string, all ...*e2etest.Attachment) {
	t.Helper()
	for _, a := range all {
		e2etest.Within(t, func() error {
			if got := strings.Join(serviceRoutes(t, a), " "); got != want {
				return fmt.Errorf("%s has routes to %.200s, want %s", a.ID, got, want)
			}
			return nil
		})
	}
}

// tellPeer serves TCP and UDP at a port until the test ends. It answers a byte with the address of the client.
func tellPeer(t *testing.T, s e2etest.Station, port uint16) {
	t.Helper()
	var l net.Listener
	s.Must(t, func() (err error) { l, err = net.Listen("tcp", fmt.Sprint(":", port)); return err })
	t.Cleanup(func() { l.Close() })
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			_ = c.SetDeadline(time.Now().Add(10 * time.Second))
			if _, err := c.Read(make([]byte, 1)); err == nil {
				_, _ = io.WriteString(c, c.RemoteAddr().(*net.TCPAddr).IP.String())
			}
			c.Close()
		}
	}()
	u := s.ListenUDP(t, port)
	go func() {
		for _, from, err := u.ReadFromUDP(make([]byte, 1)); err == nil; _, from, err = u.ReadFromUDP(make([]byte, 1)) {
			_, _ = u.WriteToUDP([]byte(from.IP.String()), from)
		}
	}()
}

// askPeer returns the answer of tellPeer.
func askPeer(ctx context.Context, from *lab.Namespace, network string, to netip.AddrPort) (string, error) {
	var c net.Conn
	if err := from.Do(func() (err error) {
		c, err = (&net.Dialer{Timeout: 10 * time.Second}).DialContext(ctx, network, to.String())
		return err
	}); err != nil {
		return "", err
	}
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(10 * time.Second))
	if _, err := c.Write([]byte{0}); err != nil {
		return "", err
	}
	answer := make([]byte, 64)
	n, err := c.Read(answer)
	return string(answer[:n]), err
}

// TestServiceAddresses: running containers follow the published addresses and the link-local ones of their host. New containers get
// them also while the datastore is away, from an agent that has restarted meanwhile.
func TestServiceAddresses(t *testing.T) {
	t.Parallel()
	c, all := servicesCluster(t, "10.96.0.0/16", "fd00:96::/112")
	h := c.Nodes[1]
	for _, a := range all {
		if got := strings.Join(serviceRoutes(t, a), " "); got != "10.96.0.0/16 fd00:96::/112" {
			t.Errorf("after its ADD, %s has routes to %q", a.ID, got)
		}
	}
	tellPeer(t, e2etest.HostStation(t, c.Nodes[0].Host), 7000)
	e2etest.Exec(t, h.Namespace, "nft", "add rule inet proxy prerouting ip daddr 203.0.113.7 dnat ip to 192.0.2.1")
	e2etest.IP(t, h.Namespace, "link add nodelocaldns type bridge", "addr add 169.254.20.10/32 dev nodelocaldns")
	c.Apply(lab.ServiceAddresses("10.96.0.0/15", "203.0.113.7/32"))
	const routes = "10.96.0.0/15 169.254.20.10 203.0.113.7"
	waitServiceRoutes(t, routes, all...)

	c.Nodes[0].StopAgent(syscall.SIGKILL)
	h.StopAgent(syscall.SIGTERM)
	h.StartAgent(e2etest.Ours)
	// It has a local pool, since the node may have no spare address of the cluster's.
	late := e2etest.Attach(t, h.Host, "late", e2etest.Conf(t, h.Host, e2etest.Keys{"services": true}))
	for _, a := range append(all, late) {
		if got := strings.Join(serviceRoutes(t, a), " "); got != routes {
			t.Errorf("without the datastore, %s has routes to %q", a.ID, got)
		}
		pingUnfragmented(t, a.Namespace, netip.MustParseAddr("169.254.20.10"), 100)
		if _, err := askPeer(t.Context(), a.Namespace, "tcp", netip.MustParseAddrPort("203.0.113.7:7000")); err != nil {
			t.Errorf("from %s to the externalIP: %v", a.ID, err)
		}
	}
}

// TestHostileExternalIPs: a tenant publishes thousands of addresses, among them those of the node, the gateway, the containers
// and another machine. Containers start, and exchange packets with that machine as before, in both directions.
func TestHostileExternalIPs(t *testing.T) {
	t.Parallel()
	published := []string{"192.0.2.0/24", "2001:db8::/119"}
	for i := range 2000 {
		published = append(published, fmt.Sprintf("100.64.%d.%d/32", i/100, i%100*2))
	}
	c, all := servicesCluster(t, published...)
	machine := e2etest.HostStation(t, c.Nodes[0].Host)
	tellPeer(t, machine, 7000)
	for i, a := range all {
		tellPeer(t, a.Station, 7000)
		if n := len(serviceRoutes(t, a)); n < 2000 {
			t.Errorf("%s has %d routes to Services", a.ID, n)
		}
		for to, wantNode := range map[string]bool{"192.0.2.1": true, "2001:db8::1": true, "192.0.2.254": false, "2001:db8::fe": false,
			"192.0.2.2": false, "2001:db8::2": false, all[1-i].Addrs[0].String(): false, all[1-i].Addrs[1].String(): false} {
			if route := e2etest.Exec(t, a.Namespace, "ip", "route", "get", to); strings.Contains(route, " via ") != wantNode {
				t.Errorf("%s has the route %s", a.ID, route)
			}
		}
		for family := range 2 {
			for _, network := range []string{"tcp", "udp"} {
				for _, pair := range [][2]e2etest.Station{{a.Station, machine}, {machine, a.Station}} {
					from, to := pair[0], netip.AddrPortFrom(pair[1].Addrs[family], 7000)
					if got, err := askPeer(t.Context(), from.Namespace, network, to); err != nil || got != from.Addrs[family].String() {
						t.Errorf("%s from %s to %s: the server sees %q, %v", network, from.ID, to, got, err)
					}
				}
			}
		}
	}
	c.Apply(lab.ServiceAddresses("10.96.0.0/16"))
	waitServiceRoutes(t, "10.96.0.0/16", all...)
}

// TestServicesWithDHCP: containers with leases reach Services, as those of a primary network have to. The server sees the address of
// one with guard, and else that of its node.
func TestServicesWithDHCP(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 2)
	server, h := c.Nodes[0], c.Nodes[1]
	e2etest.StartDnsmasq(t, server.Namespace, "no-ping", "dhcp-range=192.0.2.100,192.0.2.199")
	tellPeer(t, e2etest.HostStation(t, server.Host), 7000)
	e2etest.Exec(t, h.Namespace, "nft", "table inet proxy { chain prerouting { type nat hook prerouting priority dstnat; ip daddr 10.96.0.7 dnat ip to 192.0.2.1; }; }")
	c.Apply(lab.ServiceAddresses("10.96.0.0/16"), lab.Network("lan", "type: Macvlan, ipam: {dhcp: {}}, macvlan: {parent: eth1, services: {}}"))
	e2etest.Eventually(t, "the ledger has the addresses", func() bool {
		list, err := e2etest.LedgerOf(h.Host).Services(t.Context(), "lan")
		return err == nil && len(list) > 0
	})
	var all []*e2etest.Attachment
	for _, guard := range []bool{false, true} {
		conf := e2etest.Conf(t, h.Host, e2etest.Merged(e2etest.IPAMKeys(`"dhcp": {}`), e2etest.Keys{"services": true, "guard": guard}))
		a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: conf}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, h.Host, fmt.Sprint("c", len(all)))
		a.AddAny()
		all = append(all, a)
		e2etest.Eventually(t, "the rules have the subnet of the lease", func() bool {
			return strings.Contains(e2etest.Exec(t, h.Namespace, "nft", "list ruleset"), "192.0.2.0/24")
		})
		want := "192.0.2.2"
		if guard {
			want = a.Addrs[0].String()
		}
		if got, err := askPeer(t.Context(), a.Namespace, "tcp", netip.MustParseAddrPort("10.96.0.7:7000")); err != nil || got != want {
			t.Errorf("guard %v: the server sees %q, %v; want %s", guard, got, err, want)
		}
	}
	c.Apply(lab.ServiceAddresses("10.96.0.0/15"))
	waitServiceRoutes(t, "10.96.0.0/15", all...)
}
