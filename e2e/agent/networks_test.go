package agent_test

import (
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/ipam/client"
)

// TestSecondaryNetworks: clients behind the gateway of a pod's secondary networks, here two on one subnet, reach its addresses there. The default
// route of the pod leads by its first interface, although the others have one, unless the annotation chooses another. Then the pod still reaches
// those of the primary network, if services of the other has their addresses.
func TestSecondaryNetworks(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	dir := t.TempDir()
	if err := binaries.Package(t.Context(), dir, "./plugins/networks"); err != nil {
		t.Fatal(err)
	}
	for _, addr := range e2etest.FarAddrs {
		e2etest.Exec(t, b.H2.Namespace, "ip", "addr", "add", addr.String(), "dev", "lo")
	}
	var networks []client.PodNetwork
	for i := range 2 {
		plugin := e2etest.Keys{"type": "macvlan", "master": "eth1", "ipam": json.RawMessage(fmt.Sprintf(`{"type": "underlay",
			"ranges": [[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.1%d0", "rangeEnd": "192.0.2.1%[1]d9", "gateway": "192.0.2.2"}],
				[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::1%[1]d0", "rangeEnd": "2001:db8::1%[1]d9", "gateway": "2001:db8::2"}]],
			"routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]}`, i))}
		if i == 1 {
			plugin["services"] = true
			e2etest.SetServices(t, b.H1, "lan1", "10.5.0.0/16", "fd05::/32")
		}
		networks = append(networks, client.PodNetwork{Name: fmt.Sprint("default/lan", i), IfName: fmt.Sprint("net", i+1), Config: json.RawMessage(e2etest.Chain(t, fmt.Sprint("lan", i), plugin))})
	}
	serveNetworks(t, b.H1.RunDir, networks)

	var first e2etest.Keys
	if err := json.Unmarshal([]byte(e2etest.HostgwConf(t, b.H1, nil)), &first); err != nil {
		t.Fatal(err)
	}
	other := e2etest.Attach(t, b.H1, "other", e2etest.HostgwConf(t, b.H1, nil))
	// As the agent and kube-proxy do.
	e2etest.Exec(t, b.H1.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
	e2etest.Exec(t, b.H1.Namespace, "nft", "add table inet services; add chain inet services from { type nat hook postrouting priority 90; }; "+
		"add rule inet services from ip saddr 192.0.2.0/24 ip daddr 10.5.0.0/16 masquerade; add rule inet services from ip6 saddr 2001:db8::/64 ip6 daddr fd05::/32 masquerade")
	conf := e2etest.Chain(t, "pods", first, e2etest.Keys{"type": "networks"})
	for _, defaultRoute := range []string{"eth0", "net2"} {
		if defaultRoute == "net2" {
			networks[1].Gateways = []netip.Addr{netip.MustParseAddr("192.0.2.2"), netip.MustParseAddr("2001:db8::2")}
		}
		a := &e2etest.Attachment{T: t, CNI: b.H1.CNI(e2etest.Ours, dir), Conf: conf}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, b.H1, defaultRoute)
		a.Runtime.Args = [][2]string{{"K8S_POD_NAMESPACE", "default"}, {"K8S_POD_NAME", "web"}}
		a.Add()
		e2etest.Reaches(t, e2etest.HostStation(t, b.H1), a.Station)
		e2etest.Reaches(t, a.Station, other.Station)
		e2etest.WantDefaultRoute(t, a.Namespace, defaultRoute)
		if routes := e2etest.Exec(t, a.Namespace, "ip", "route", "show", "table", "all", "proto", "141"); strings.Count(routes, " dev net2 table ") != 2 {
			t.Errorf("the table of net2 lacks its two routes to Services:\n%s", routes)
		}
		for _, n := range networks {
			for _, p := range e2etest.MustLink(t, a.Namespace, n.IfName).Addrs {
				if p.Addr().IsLinkLocalUnicast() {
					continue
				}
				from := e2etest.FarAddrs[0]
				if p.Addr().Is6() {
					from = e2etest.FarAddrs[1]
				}
				if err := e2etest.PingFrom(b.H2.Namespace, t, from.String(), p.Addr()); err != nil {
					t.Errorf("%s does not reach %s at %s: %v", from, n.IfName, p.Addr(), err)
				}
				if out := e2etest.Exec(t, a.Namespace, "ip", "route", "get", from.String(), "from", p.Addr().String()); !strings.Contains(out, " dev "+n.IfName+" ") {
					t.Errorf("packets from %s leave by another interface than %s: %s", p.Addr(), n.IfName, out)
				}
			}
		}
		a.Del()
	}
}

// serveNetworks answers each request on the agent's socket with the networks of a pod, until the test ends.
func serveNetworks(t *testing.T, runDir string, networks []client.PodNetwork) {
	t.Helper()
	socket, err := net.Listen("unix", filepath.Join(runDir, client.Socket))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })
	go func() {
		for c, err := socket.Accept(); err == nil; c, err = socket.Accept() {
			if json.NewDecoder(c).Decode(new(client.Request)) == nil {
				_ = json.NewEncoder(c).Encode(client.Response{Networks: networks})
			}
			c.Close()
		}
	}()
}
