package hostgw_test

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
)

// strictRPFilter sets rp_filter to strict mode (RFC 3704).
func strictRPFilter(t *testing.T, h *lab.Host) {
	t.Helper()
	e2etest.Exec(t, h.Namespace, "sysctl", "-q", "-w", "net.ipv4.conf.all.rp_filter=1", "net.ipv4.conf.default.rp_filter=1", "net.ipv4.conf.eth1.rp_filter=1")
}

// Containers on two hosts with routes to each other reach each other and the other host,
// and the hosts reach them. This also works with rp_filter in strict mode.
func TestHostgwTwoHosts(t *testing.T) {
	t.Parallel()
	for name, more := range e2etest.HostgwModes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewRoutedLAN(t)
			strictRPFilter(t, b.H1)
			strictRPFilter(t, b.H2)
			before := e2etest.HostLinks(t, b.H1)
			c1 := e2etest.Attach(t, b.H1, "c1", e2etest.HostgwConf(t, b.H1, more))
			c2 := e2etest.Attach(t, b.H2, "c2", e2etest.HostgwConf(t, b.H2, more))
			e2etest.PingBoth(t, c1.Station, c2.Station)
			e2etest.PingBoth(t, c1.Station, e2etest.HostStation(t, b.H2))
			e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))

			c1.Del()
			e2etest.WantNothing(t, b.H1, before, c1.Namespace)
		})
	}
}

// With ipMasq, packets that leave the network have the host's source address. Without it,
// and within the network, they keep the container's.
func TestHostgwMasquerade(t *testing.T) {
	t.Parallel()
	for name, masquerade := range map[string]bool{"with": true, "without": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			// The host resolves the other host's MAC first, so that no forwarded packet
			// waits for ARP.
			e2etest.PingBoth(t, e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2))
			out, err := b.H1.Capture(t.Context(), lab.Parent)
			if err != nil {
				t.Fatal(err)
			}
			c := &e2etest.Attachment{T: t, CNI: b.H1.CNI(e2etest.Ours), Conf: e2etest.HostgwConf(t, b.H1, e2etest.Keys{"ipMasq": masquerade})}
			c.CNI.Env = append(c.CNI.Env, "PATH=/nonexistent") // the host has no nft
			c.Namespace, c.Runtime = e2etest.NewContainer(t, b.H1, "c1")
			c.Add()
			if masquerade {
				e2etest.Reaches(t, c.Station, e2etest.HostStation(t, b.H2))
			} else {
				e2etest.NoReply(t, c.Station, e2etest.HostStation(t, b.H2)) // h2 has no route back
			}
			frames := out.Close()
			for i, to := range []string{"192.0.2.2", "2001:db8::2"} {
				from := []string{"192.0.2.1", "2001:db8::1"}[i]
				if !masquerade {
					from = c.Addrs[i].String()
				}
				want, seen := from+" > "+to+": icmp", false
				for _, f := range frames {
					seen = seen || strings.Contains(f.String(), want)
				}
				if !seen {
					t.Errorf("no %q in the capture", want)
				}
			}
		})
	}
}

// As a second interface, whose container already has a default route, the link gets a
// route to its own subnet.
func TestHostgwSecond(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	other := e2etest.Attach(t, b.H1, "c1", e2etest.HostgwConf(t, b.H1, nil))
	c := e2etest.Attach(t, b.H1, "c2", e2etest.Conf(t, b.H1, e2etest.Keys{"ipam": e2etest.Keys{"type": "underlay", "ranges": [][]e2etest.Keys{{{"subnet": "192.0.2.0/24"}}, {{"subnet": "2001:db8::/64"}}},
		"routes": []e2etest.Keys{{"dst": "0.0.0.0/0"}, {"dst": "::/0"}}}}))
	rt := *c.Runtime
	rt.IfName = "net1"
	second := &e2etest.Attachment{T: t, CNI: c.CNI, Conf: e2etest.HostgwConf(t, b.H1, nil), Station: c.Station, Runtime: &rt}
	second.Add()
	e2etest.PingBoth(t, other.Station, second.Station)
	e2etest.WantOK(t, "CHECK", second.CNI.Check(t.Context(), second.Conf, second.Runtime))
}

// A traceroute shows the node, the peer host and the pod.
func TestHostgwHops(t *testing.T) {
	t.Parallel()
	b := e2etest.NewRoutedLAN(t)
	c1, c2 := e2etest.Attach(t, b.H1, "c1", e2etest.HostgwConf(t, b.H1, nil)), e2etest.Attach(t, b.H2, "c2", e2etest.HostgwConf(t, b.H2, nil))
	e2etest.PingBoth(t, c1.Station, c2.Station)
	for i, hops := range [][]string{{"192.0.2.1", "192.0.2.2"}, {"2001:db8::1", "2001:db8::2"}} {
		for ttl, hop := range hops {
			// ping fails, because nothing replies. Only the source of the ICMP error
			// matters.
			said, _ := c1.Exec(t.Context(), "ping", "-n", "-c", "1", "-w", "15", "-t", string(rune('1'+ttl)), c2.Addrs[i].String())
			if !strings.Contains(said, "From "+hop) {
				t.Errorf("hop %d to %s is not %s:\n%s", ttl+1, c2.Addrs[i], hop, said)
			}
		}
	}
}

// A repeated ADD returns the same result, a failed ADD leaves nothing, and DEL works
// after everything else was deleted.
func TestHostgwLife(t *testing.T) {
	t.Parallel()
	for name, more := range e2etest.HostgwModes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.NewLAN(t).H1
			before := e2etest.HostLinks(t, h)
			c := e2etest.Attach(t, h, "c1", e2etest.HostgwConf(t, h, more))
			first := e2etest.Strings(c.Addrs)
			c.Add()
			if again := e2etest.Strings(c.Addrs); strings.Join(first, " ") != strings.Join(again, " ") {
				t.Errorf("addresses %v, after the second ADD %v", first, again)
			}
			e2etest.PingBoth(t, c.Station, e2etest.HostStation(t, h))

			c.Runtime.NetNS = ""
			e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", c.ID)
			for range 2 {
				e2etest.WantOK(t, "DEL", c.CNI.Del(t.Context(), c.Conf, c.Runtime))
			}
			e2etest.WantNothing(t, h, before)

			n, rt := e2etest.NewContainer(t, h, "c2")
			// The kernel refuses this scope, after the link has its addresses.
			conf := strings.Replace(e2etest.HostgwConf(t, h, more), `"ranges":`, `"routes": [{"dst": "198.51.100.0/24", "scope": 255}], "ranges":`, 1)
			_, err := h.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
			e2etest.WantError(t, err, e2etest.CodeConfig, "routes", "198.51.100.0/24")
			e2etest.WantNothing(t, h, before, n)
		})
	}
}

// A virtual machine of KubeVirt has the address, the MAC address and the routes of its pod, but not its neighbour entries.
func TestHostgwVirtualMachine(t *testing.T) {
	t.Parallel()
	b := e2etest.NewRoutedLAN(t)
	e2etest.IP(t, b.H1.Namespace, "route add default via 192.0.2.2")
	for name, guarded := range map[string]bool{"open": false, "guarded": true} {
		c := e2etest.Attach(t, b.H1, name, e2etest.HostgwConf(t, b.H1, e2etest.Keys{"guard": guarded}))
		e2etest.IP(t, c.Namespace, "neigh del 169.254.1.1 dev eth0", "neigh del fe80::1 dev eth0")
		e2etest.Reaches(t, c.Station, e2etest.HostStation(t, b.H2))
	}
}

// Without master, a container reaches other networks by the second default route of the host
// after the first is gone.
func TestHostgwFailover(t *testing.T) {
	t.Parallel()
	h := e2etest.NewLAN(t).H1
	router, _ := e2etest.NewContainer(t, h, "router")
	e2etest.IP(t, h.Namespace, "link add eth2 type veth peer name eth0 netns "+router.ID, "link set eth2 up", "addr add 198.51.100.1/24 dev eth2",
		"route add default via 192.0.2.2 metric 100", "route add default via 198.51.100.2 metric 200")
	e2etest.IP(t, router, "link set lo up", "link set eth0 up", "addr add 198.51.100.2/24 dev eth0", "addr add 203.0.113.1/32 dev lo", "route add 10.5.0.0/16 via 198.51.100.1")
	c := e2etest.Attach(t, h, "c1", e2etest.HostgwConf(t, h, e2etest.Keys{"master": ""}))
	e2etest.IP(t, h.Namespace, "route del default via 192.0.2.2 metric 100")
	e2etest.Reaches(t, c.Station, e2etest.Station{Namespace: router, Addrs: []netip.Addr{netip.MustParseAddr("203.0.113.1")}})
	e2etest.WantOK(t, "CHECK", c.CNI.Check(t.Context(), c.Conf, c.Runtime))
}

// The host accepts packets from an IPv6 address in allowedAddresses, also from a container that has only IPv4 of IPAM.
func TestHostgwAllowedAddresses(t *testing.T) {
	t.Parallel()
	h := e2etest.NewLAN(t).H1
	c := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: e2etest.HostgwConf(t, h, e2etest.Keys{
		"guard": true, "allowedAddresses": []string{"2001:db8:9::/64"}, "ipam": e2etest.Keys{"type": "underlay", "subnet": "10.5.1.0/24"},
	})}
	c.Namespace, c.Runtime = e2etest.NewContainer(t, h, "c1")
	c.AddAny()
	end := e2etest.HostEnd(t, h, c)
	e2etest.IP(t, h.Namespace, "addr add fe80::1/64 dev "+end, "route add 2001:db8:9::9/128 dev "+end)
	e2etest.IP(t, c.Namespace, "addr add 2001:db8:9::9/128 dev eth0", "route add default via fe80::1 dev eth0")
	e2etest.Reaches(t, e2etest.HostStation(t, h), e2etest.Station{Namespace: c.Namespace, Addrs: []netip.Addr{netip.MustParseAddr("2001:db8:9::9")}})
}

// CHECK detects changes between host and container, except for those that the agent repairs.
func TestHostgwCheck(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name, want string
		more       e2etest.Keys
		spoil      func(c *e2etest.Attachment, end string) []string
	}{
		{"host route", "", nil, func(c *e2etest.Attachment, _ string) []string {
			return []string{"ip", "route", "flush", c.Addrs[0].String()}
		}},
		{"MAC of the host's end", "has MAC 02:00:00:00:00:09", nil, func(_ *e2etest.Attachment, end string) []string {
			return []string{"ip", "link", "set", end, "address", "02:00:00:00:00:09"}
		}},
		{"source of neighbour solicitations", "", nil, func(_ *e2etest.Attachment, end string) []string {
			return []string{"ip", "addr", "del", "fe80::1/64", "dev", end}
		}},
		{"gateway", "", e2etest.Keys{"bridge": "ul0"}, func(*e2etest.Attachment, string) []string {
			return []string{"ip", "addr", "del", "10.5.1.1/24", "dev", "ul0"}
		}},
		{"forwarding", "", nil, func(*e2etest.Attachment, string) []string {
			return []string{"sh", "-c", "sysctl -qw net.ipv4.ip_forward=1; sysctl -qw net.ipv4.ip_forward=0"}
		}},
		{"the container's next hop", "has no permanent neighbour entry for 169.254.1.1;", nil, func(c *e2etest.Attachment, _ string) []string {
			return []string{"ip", "-n", c.ID, "neigh", "del", "169.254.1.1", "dev", "eth0"}
		}},
		{"the container's default route", "no route 0.0.0.0/0", nil, func(c *e2etest.Attachment, _ string) []string {
			return []string{"ip", "-n", c.ID, "route", "del", "default"}
		}},
		{"hairpin", "hairpin mode", e2etest.Keys{"bridge": "ul0"}, func(_ *e2etest.Attachment, end string) []string {
			return []string{"ip", "link", "set", end, "type", "bridge_slave", "hairpin", "off"}
		}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.NewLAN(t).H1
			c := e2etest.Attach(t, h, "c1", e2etest.HostgwConf(t, h, test.more))
			e2etest.WantOK(t, "CHECK", c.CNI.Check(t.Context(), c.Conf, c.Runtime))
			e2etest.Exec(t, h.Namespace, test.spoil(c, e2etest.HostEnd(t, h, c))...)
			if err := c.CNI.Check(t.Context(), c.Conf, c.Runtime); test.want == "" {
				e2etest.WantOK(t, "CHECK of what the agent repairs", err)
			} else {
				e2etest.WantErrorText(t, "CHECK", err, test.want)
			}
			c.Add() // a repeated ADD repairs it
			e2etest.WantOK(t, "CHECK", c.CNI.Check(t.Context(), c.Conf, c.Runtime))
		})
	}
}

// CHECK detects that the container's interface is the peer of another link than the host end.
func TestHostgwCheckPeer(t *testing.T) {
	t.Parallel()
	h := e2etest.NewLAN(t).H1
	c := e2etest.Attach(t, h, "c1", e2etest.HostgwConf(t, h, nil))
	end := e2etest.HostEnd(t, h, c)
	alias := ledger.Alias(ipam.AttachmentID{Network: "pods", ContainerID: c.ID, IfName: "eth0"}, "", ipam.SharedResources{})
	e2etest.IP(t, h.Namespace, "link set "+end+" down", "link set "+end+" name old up", "link add "+end+" address 02:75:6c:68:67:77 type veth peer name other", "link set "+end+" up alias "+alias)
	e2etest.WantError(t, c.CNI.Check(t.Context(), c.Conf, c.Runtime), e2etest.CodeCheck, `interface "eth0" is not the peer of "`+end+`"`)
}
