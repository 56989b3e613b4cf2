package ipvlan_test

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/containernetworking/cni/pkg/types/create"
	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// resultLines returns the interfaces, addresses and routes of a result as text.
func resultLines(r *current.Result) (lines []string) {
	for _, i := range r.Interfaces {
		lines = append(lines, "interface "+i.Name+" "+i.Mac+" mtu "+strconv.Itoa(i.Mtu)+" in "+i.Sandbox)
	}
	for _, ip := range r.IPs {
		line := "address " + ip.Address.String()
		if ip.Gateway != nil {
			line += " by " + ip.Gateway.String()
		}
		if ip.Interface == nil || *ip.Interface != 0 {
			line += " of another interface"
		}
		lines = append(lines, line)
	}
	for _, route := range r.Routes {
		line := "route " + route.Dst.String()
		if route.GW != nil {
			line += " by " + route.GW.String()
		}
		lines = append(lines, line)
	}
	return lines
}

// The result matches the link. In l3 and l3s, routes have no gateway and lead to the
// link.
func TestIpvlanResult(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	const ranges = `"ranges": [
		[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10#", "gateway": "192.0.2.254"}],
		[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::10#", "gateway": "2001:db8::fe"}]]`
	const routes = `, "routes": [{"dst": "0.0.0.0/0"}, {"dst": "203.0.113.0/24", "gw": "192.0.2.253"}]`
	addrs := []string{"address 192.0.2.10#/24 by 192.0.2.254", "address 2001:db8::10#/64 by 2001:db8::fe"}
	theirs := []string{"address 192.0.2.10/24 by 192.0.2.1", "address 2001:db8::10/64 by 2001:db8::1"}
	way := func(families, way string) (commands map[string]string) {
		commands = map[string]string{}
		for family := range strings.FieldsSeq(families) {
			commands["ip "+family+" route show default"] = way
		}
		return commands
	}
	tests := []struct {
		name string
		conf e2etest.Keys
		mtu  string
		want []string
		// shown maps commands in the container to the beginning of their output.
		shown map[string]string
	}{
		{"l2", e2etest.IPAMKeys(ranges), "1500", addrs, way("-4 -6", "")},
		{"l2 with routes", e2etest.IPAMKeys(ranges + routes), "1500", append(addrs[:2:2], "route 0.0.0.0/0", "route 203.0.113.0/24 by 192.0.2.253"),
			way("-4", "default via 192.0.2.254 dev eth0")},
		{"l2 with MTU", e2etest.Merged(e2etest.IPAMKeys(ranges), e2etest.Keys{"mtu": 1400}), "1400", addrs, nil},
		{"l2 without addresses", e2etest.Keys{"ipam": nil}, "1500", nil, way("-4 -6", "")},
		{"l3", e2etest.Merged(e2etest.IPAMKeys(ranges), e2etest.Keys{"mode": "l3"}), "1500", append(addrs[:2:2], "route 0.0.0.0/0", "route ::/0"), way("-4 -6", "default dev eth0")},
		{"l3s with routes", e2etest.Merged(e2etest.IPAMKeys(ranges+routes), e2etest.Keys{"mode": "l3s", "mtu": 1400}), "1400", append(addrs[:2:2], "route 0.0.0.0/0", "route 203.0.113.0/24", "route ::/0"),
			way("-4 -6", "default dev eth0")},
		{"l3 with host-local", e2etest.Keys{"mode": "l3", "ipam": e2etest.Merged(e2etest.HostLocal, e2etest.Keys{"routes": []e2etest.Keys{{"dst": "0.0.0.0/0"}}})}, "1500", append(theirs[:2:2], "route 0.0.0.0/0", "route ::/0"),
			way("-4 -6", "default dev eth0")},
		{"l2 with host-local", e2etest.Keys{"ipam": e2etest.HostLocal}, "1500", theirs, nil},
	}
	h := e2etest.OneHost(t)
	for i, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			number := strings.NewReplacer("#", strconv.Itoa(i)) // each test needs its own addresses
			name := fmt.Sprintf("n%d", i)
			conf := e2etest.Conf(t, h, e2etest.Merged(e2etest.Keys{"type": "ipvlan", "name": name}, test.conf))
			c1, result := e2etest.AttachAny(t, h, name, number.Replace(conf), e2etest.Ours, e2etest.Reference)
			mac := e2etest.HostStation(t, h).MAC
			want := append([]string{"interface eth0 " + mac + " mtu " + test.mtu + " in " + c1.Path}, test.want...)
			for i := range want {
				want[i] = number.Replace(want[i])
			}
			if diff := cmp.Diff(want, resultLines(result)); diff != "" {
				t.Errorf("result (-want +got):\n%s", diff)
			}
			link := e2etest.MustLink(t, c1.Namespace, "eth0")
			if link.Kind != "ipvlan" || link.MAC != mac || strconv.Itoa(link.MTU) != test.mtu || !link.Up {
				t.Errorf("the link is %+v", link)
			}
			for command, want := range test.shown {
				got := e2etest.Exec(t, c1.Namespace, strings.Fields(command)...)
				if want == "" && got != "" || !strings.HasPrefix(got, want) {
					t.Errorf("%s: %q, want %q", command, got, want)
				}
			}
			e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))
			c1.Del()
		})
	}
}

// If the container has a default route, a layer 3 link gets one only for the address
// family that has none.
func TestIpvlanSecondInterface(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	h := e2etest.OneHost(t)
	c1, _ := e2etest.AttachAny(t, h, "c1", e2etest.Conf(t, h, e2etest.Keys{"vlan": 100, "ipam": e2etest.OneAddress(`, "routes": [{"dst": "0.0.0.0/0", "gw": "192.0.2.254"}]`)}))
	rt := *c1.Runtime
	rt.IfName = "net1"
	conf := e2etest.IpvlanConf(t, h, "l3", "bridge", nil)
	result, err := c1.CNI.Add(t.Context(), conf, &rt)
	if err != nil {
		t.Fatal(err)
	}
	if got := resultLines(result); !slices.Contains(got, "route ::/0") || slices.Contains(got, "route 0.0.0.0/0") {
		t.Errorf("result is %q", got)
	}
	shown := e2etest.Exec(t, c1.Namespace, "ip", "route", "show", "default")
	if !strings.HasPrefix(shown, "default via 192.0.2.254 dev eth0") || strings.Contains(shown, "net1") {
		t.Errorf("default route is %q", shown)
	}
	e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), conf, &rt))
	e2etest.WantOK(t, "DEL", c1.CNI.Del(t.Context(), conf, &rt))
	e2etest.MustLink(t, c1.Namespace, "eth0")
}

// In a chain, master and addresses can come from the previous plugins.
func TestIpvlanChained(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	before := func(more e2etest.Keys) e2etest.Keys {
		return e2etest.Merged(e2etest.Keys{"cniVersion": "1.1.0", "interfaces": []e2etest.Keys{{"name": "veth7", "sandbox": "/run/netns/other"}, {"name": "eth1"}}}, more)
	}
	ips := e2etest.Keys{"ips": []e2etest.Keys{{"address": "192.0.2.77/24", "gateway": "192.0.2.254", "interface": 1}, {"address": "2001:db8::77/64"}},
		"routes": []e2etest.Keys{{"dst": "203.0.113.0/24"}}, "dns": e2etest.Keys{"nameservers": []string{"192.0.2.53"}}}
	tests := []struct {
		name string
		conf e2etest.Keys
		want []string
		dns  bool
	}{
		{"l2", e2etest.Keys{"prevResult": before(ips)}, []string{"address 192.0.2.77/24 by 192.0.2.254", "address 2001:db8::77/64", "route 203.0.113.0/24"}, true},
		{"l3s", e2etest.Keys{"mode": "l3s", "prevResult": before(ips)}, []string{"address 192.0.2.77/24 by 192.0.2.254", "address 2001:db8::77/64", "route 203.0.113.0/24", "route 0.0.0.0/0", "route ::/0"}, true},
		{"master alone", e2etest.Keys{"prevResult": before(nil)}, nil, false},
		{"addresses of its own", e2etest.Keys{"prevResult": before(ips), "ipam": e2etest.OneAddress("")}, []string{"address 192.0.2.10/24 by 192.0.2.1"}, false},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			conf := e2etest.Conf(t, b.H1, e2etest.Merged(e2etest.Keys{"type": "ipvlan", "master": nil, "ipam": nil}, test.conf))
			c1, rt := e2etest.NewContainer(t, b.H1, "c1")
			out, err := e2etest.Call{Verb: "ADD", Plugin: "ipvlan", Runtime: rt}.Run(t, b.H1, conf)
			if err != nil {
				t.Fatal(err)
			}
			raw, err := create.CreateFromBytes(out)
			if err != nil {
				t.Fatal(err)
			}
			result, err := current.NewResultFromResult(raw)
			if err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(test.want, resultLines(result)[1:], cmpopts.EquateEmpty()); diff != "" {
				t.Errorf("result (-want +got):\n%s", diff)
			}
			var want []string
			for _, ip := range result.IPs {
				want = append(want, ip.Address.String())
			}
			var got []string
			for _, p := range e2etest.MustLink(t, c1, "eth0").Addrs {
				if !p.Addr().IsLinkLocalUnicast() {
					got = append(got, p.String())
				}
			}
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("addresses of the link (-want +got):\n%s", diff)
			}
			if test.name == "l2" {
				e2etest.Reaches(t, e2etest.Station{Namespace: c1, Addrs: e2etest.ParseAddrs("192.0.2.77", "2001:db8::77")}, e2etest.HostStation(t, b.H2))
			}
			if dns := result.DNS.Nameservers; (len(dns) == 1) != test.dns {
				t.Errorf("DNS is %v", dns)
			}
			for range 2 {
				_, err = e2etest.Call{Verb: "DEL", Plugin: "ipvlan", Runtime: rt}.Run(t, b.H1, conf)
				e2etest.WantOK(t, "DEL", err)
			}
			e2etest.WantNoLink(t, c1)
			e2etest.WantNothingHeld(t, b.H1)
		})
	}
}
