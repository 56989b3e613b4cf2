package cni_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/containernetworking/cni/libcni"
	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// input is one ADD of the attachment c1/eth0.
type input struct {
	name  string
	conf  e2etest.Keys // keys that add to those of lan
	stdin string       // replaces the configuration
	args  [][2]string  // CNI_ARGS
	// rt changes the runtime's arguments.
	rt func(h *lab.Host, rt *libcni.RuntimeConf)
	// make prepares the host before the ADD and returns the containers that it creates.
	make  func(t *testing.T, h *lab.Host, c1 *lab.Namespace) []*lab.Namespace
	code  uint     // 0 means that ADD succeeds
	at    string   // field path at the start of the error; empty if the CNI library writes the error
	texts []string // other texts in the error
}

// on runs commands on the host.
func on(commands ...string) func(*testing.T, *lab.Host, *lab.Namespace) []*lab.Namespace {
	return func(t *testing.T, h *lab.Host, c1 *lab.Namespace) []*lab.Namespace {
		t.Helper()
		for _, command := range commands {
			e2etest.Exec(t, h.Namespace, strings.Fields(strings.ReplaceAll(command, "NETNS", c1.ID))...)
		}
		return nil
	}
}

// withContainer attaches a container c0.
func withContainer(conf e2etest.Keys, args ...[2]string) func(*testing.T, *lab.Host, *lab.Namespace) []*lab.Namespace {
	return func(t *testing.T, h *lab.Host, _ *lab.Namespace) []*lab.Namespace {
		t.Helper()
		n, rt := e2etest.NewContainer(t, h, "c0")
		rt.Args = args
		if _, err := h.CNI(e2etest.Ours).Add(t.Context(), e2etest.Conf(t, h, conf), rt); err != nil {
			t.Fatal(err)
		}
		return []*lab.Namespace{n}
	}
}

// without8021q skips the test if the kernel supports VLANs.
func without8021q(t *testing.T, _ *lab.Host, _ *lab.Namespace) []*lab.Namespace {
	t.Helper()
	testutil.RequireMissing(t, "vlan")
	return nil
}

func netns(path string) func(*lab.Host, *libcni.RuntimeConf) {
	return func(_ *lab.Host, rt *libcni.RuntimeConf) { rt.NetNS = path }
}

func containerID(id string) func(*lab.Host, *libcni.RuntimeConf) {
	return func(_ *lab.Host, rt *libcni.RuntimeConf) { rt.ContainerID = id }
}

func ifName(name string) func(*lab.Host, *libcni.RuntimeConf) {
	return func(_ *lab.Host, rt *libcni.RuntimeConf) { rt.IfName = name }
}

var inputs = []input{
	// Keys of ipam.
	{name: "unknown key", conf: e2etest.SubnetKeys(`"gatewya": "192.0.2.1"`), code: e2etest.CodeUnsupported, at: "ipam.gatewya", texts: []string{`"gateway"`}},
	{name: "unknown key in a range", conf: e2etest.IPAMKeys(`"ranges": [[{"subnet": "192.0.2.0/25"}, {"subnet": "192.0.2.128/25", "rangestart": "192.0.2.130"}]]`),
		code: e2etest.CodeUnsupported, at: "ipam.ranges[0][1].rangestart", texts: []string{`"rangeStart"`}},
	{name: "unknown key in a route", conf: e2etest.SubnetKeys(`"routes": [{"dst": "0.0.0.0/0"}, {"dts": "198.51.100.0/24"}]`),
		code: e2etest.CodeUnsupported, at: "ipam.routes[1].dts", texts: []string{`"dst"`}},
	{name: "ipRange outside of a range", conf: e2etest.SubnetKeys(`"ipRange": "192.0.2.128/25"`), code: e2etest.CodeUnsupported, at: "ipam.ipRange"},
	// nerdctl writes its --ip-range next to the range that it derives from it.
	{name: "ipRange of nerdctl", conf: e2etest.IPAMKeys(`"ranges": [[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.128", "rangeEnd": "192.0.2.255",
		"gateway": "192.0.2.1", "ipRange": "192.0.2.128/25"}]]`)},
	{name: "unknown cluster pool", conf: e2etest.IPAMKeys(`"pool": "red"`), code: e2etest.CodeTryAgain, at: "no agent answers on this node", texts: []string{`"red"`, "underlayctl pool list"}},
	{name: "cluster pool and a subnet", conf: e2etest.SubnetKeys(`"pool": "red"`), code: e2etest.CodeConfig, at: "ipam.subnet", texts: []string{`"red"`, "ipam.pool"}},
	{name: "cluster pool and a range of the runtime", conf: e2etest.Keys{"ipam": e2etest.Keys{"type": "underlay", "pool": "red"},
		"runtimeConfig": json.RawMessage(`{"ipRanges": [[{"subnet": "198.51.100.0/24"}]]}`)}, code: e2etest.CodeConfig, at: "runtimeConfig.ipRanges", texts: []string{`"red"`, "ipam.pool"}},
	{name: "cluster pool and sticky", conf: e2etest.IPAMKeys(`"pool": "red", "sticky": true`), code: e2etest.CodeConfig, at: "ipam.sticky", texts: []string{`"red"`, "underlayctl describe ippool red"}},

	{name: "published port", conf: e2etest.Keys{"runtimeConfig": json.RawMessage(`{"portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]}`)},
		code: e2etest.CodeConfig, at: "runtimeConfig.portMappings", texts: []string{"8080", "port 80"}},

	// Ranges.
	{name: "no ranges", conf: e2etest.IPAMKeys(`"routes": []`), code: e2etest.CodeConfig, at: "ipam.ranges", texts: []string{"missing"}},
	{name: "empty range set", conf: e2etest.IPAMKeys(`"ranges": [[{"subnet": "192.0.2.0/24"}], []]`), code: e2etest.CodeConfig, at: "ipam.ranges[1]"},
	{name: "range without subnet", conf: e2etest.IPAMKeys(`"ranges": [[{"rangeStart": "192.0.2.10"}]]`), code: e2etest.CodeConfig, at: "ipam.ranges[0][0].subnet", texts: []string{"missing"}},
	{name: "invalid subnet", conf: e2etest.IPAMKeys(`"subnet": "192.0.2.0"`), code: e2etest.CodeConfig, at: "ipam.subnet", texts: []string{`"192.0.2.0"`}},
	{name: "subnet with host bits", conf: e2etest.IPAMKeys(`"subnet": "192.0.2.1/24"`), code: e2etest.CodeConfig, at: "ipam.subnet", texts: []string{"192.0.2.1/24", "192.0.2.0/24"}},
	{name: "range ends swapped", conf: e2etest.SubnetKeys(`"rangeStart": "192.0.2.20", "rangeEnd": "192.0.2.10"`),
		code: e2etest.CodeConfig, at: "ipam.rangeEnd", texts: []string{"192.0.2.10", "192.0.2.20"}},
	{name: "range start outside", conf: e2etest.IPAMKeys(`"ranges": [[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.3.10"}]]`),
		code: e2etest.CodeConfig, at: "ipam.ranges[0][0].rangeStart", texts: []string{"192.0.3.10", "192.0.2.0/24"}},
	{name: "gateway of another family", conf: e2etest.IPAMKeys(`"ranges": [[{"subnet": "192.0.2.0/24"}], [{"subnet": "2001:db8::/64", "gateway": "192.0.2.1"}]]`),
		code: e2etest.CodeConfig, at: "ipam.ranges[1][0].gateway", texts: []string{"192.0.2.1", "2001:db8::/64"}},
	{name: "overlap", conf: e2etest.IPAMKeys(`"ranges": [[{"subnet": "192.0.2.0/24", "rangeEnd": "192.0.2.99"}], [{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.90"}]]`),
		code: e2etest.CodeConfig, at: "ipam.ranges[1][0]", texts: []string{"overlaps", "ipam.ranges[0][0]"}},
	{name: "two families in a set", conf: e2etest.IPAMKeys(`"ranges": [[{"subnet": "192.0.2.0/24"}, {"subnet": "2001:db8::/64"}]]`),
		code: e2etest.CodeConfig, at: "ipam.ranges[0][1].subnet", texts: []string{"family"}},
	{name: "exclude outside", conf: e2etest.SubnetKeys(`"exclude": ["192.0.2.9", "192.0.3.0/28"]`), code: e2etest.CodeConfig, at: "ipam.exclude[1]", texts: []string{"192.0.3.0/28"}},
	{name: "all excluded", conf: e2etest.SubnetKeys(`"exclude": ["192.0.2.0/24"]`), code: e2etest.CodeConfig, at: "ipam", texts: []string{"no address"}},
	{name: "range of the runtime", conf: e2etest.Keys{"runtimeConfig": json.RawMessage(`{"ipRanges": [[{"subnet": "198.51.100.0/24", "gateway": "2001:db8::1"}]]}`)},
		code: e2etest.CodeConfig, at: "runtimeConfig.ipRanges[0][0].gateway", texts: []string{"198.51.100.0/24"}},

	// The rest of ipam.
	{name: "cooldown", conf: e2etest.SubnetKeys(`"cooldown": "5 minutes"`), code: e2etest.CodeConfig, at: "ipam.cooldown", texts: []string{`"5 minutes"`}},
	{name: "sticky", conf: e2etest.SubnetKeys(`"sticky": "yes"`), code: e2etest.CodeDecode, at: "ipam.sticky", texts: []string{"true or false"}},
	{name: "stickyFor alone", conf: e2etest.SubnetKeys(`"stickyFor": "1h"`), code: e2etest.CodeConfig, at: "ipam.stickyFor"},
	{name: "resolvConf missing", conf: e2etest.SubnetKeys(`"resolvConf": "/nosuch/resolv.conf"`), code: e2etest.CodeConfig, at: "ipam.resolvConf", texts: []string{"/nosuch/resolv.conf"}},
	{name: "route without dst", conf: e2etest.SubnetKeys(`"routes": [{"gw": "192.0.2.1"}]`), code: e2etest.CodeConfig, at: "ipam.routes[0].dst"},
	{name: "route with host bits", conf: e2etest.SubnetKeys(`"routes": [{"dst": "198.51.100.1/24"}]`), code: e2etest.CodeConfig, at: "ipam.routes[0].dst", texts: []string{"198.51.100.0/24"}},
	{name: "gw of another family", conf: e2etest.SubnetKeys(`"routes": [{"dst": "198.51.100.0/24"}, {"dst": "::/0", "gw": "192.0.2.1"}]`),
		code: e2etest.CodeConfig, at: "ipam.routes[1].gw", texts: []string{"192.0.2.1", "::/0"}},
	{name: "gw out of reach", conf: e2etest.SubnetKeys(`"routes": [{"dst": "198.51.100.0/24", "gw": "203.0.113.1"}]`),
		code: e2etest.CodeConfig, at: "routes", texts: []string{"198.51.100.0/24", "203.0.113.1", "unreachable"}},
	{name: "exhausted", conf: e2etest.Keys{"ipam": e2etest.OneAddress("")}, make: withContainer(e2etest.Keys{"ipam": e2etest.OneAddress("")}),
		code: e2etest.CodeTryAgain, texts: []string{`"lan"`, "192.0.2.10", "1 usable, 1 are allocated, 0 in cooldown"}},
	{name: "no plugin of that type", conf: e2etest.Keys{"ipam": e2etest.Keys{"type": "nosuch"}}, code: e2etest.CodeIO, texts: []string{`ipam "nosuch"`}},
	{name: "type is a path", conf: e2etest.Keys{"ipam": e2etest.Keys{"type": "../bin/true"}}, code: e2etest.CodeIO, texts: []string{`ipam "../bin/true"`, "invalid plugin name"}},

	// Requested addresses.
	{name: "invalid IP", args: [][2]string{{"IP", "192.0.2.256"}}, code: e2etest.CodeConfig, at: "CNI_ARGS IP[0]", texts: []string{`"192.0.2.256"`}},
	{name: "invalid address in args.cni.ips", conf: e2etest.Keys{"args": e2etest.Keys{"cni": e2etest.Keys{"ips": []string{"192.0.2.10", "x"}}}}, code: e2etest.CodeConfig, at: "args.cni.ips[1]", texts: []string{`"x"`}},
	{name: "invalid address in runtimeConfig.ips", conf: e2etest.Keys{"runtimeConfig": e2etest.Keys{"ips": []string{"192.0.2.10/33"}}},
		code: e2etest.CodeConfig, at: "runtimeConfig.ips[0]", texts: []string{`"192.0.2.10/33"`}},
	{name: "IP outside", args: [][2]string{{"IP", "198.51.100.9"}}, code: e2etest.CodeConfig, at: "CNI_ARGS IP[0]", texts: []string{"198.51.100.9", "in no subnet", `"lan"`}},
	{name: "second IP outside", args: [][2]string{{"IP", "192.0.2.10,198.51.100.9"}}, code: e2etest.CodeConfig, at: "CNI_ARGS IP[1]", texts: []string{"198.51.100.9", "in no subnet"}},
	{name: "IP is the gateway", conf: e2etest.SubnetKeys(`"gateway": "192.0.2.254"`), args: [][2]string{{"IP", "192.0.2.254"}},
		code: e2etest.CodeConfig, at: "CNI_ARGS IP[0]", texts: []string{"192.0.2.254", "gateway"}},
	{name: "IP is excluded", conf: e2etest.SubnetKeys(`"exclude": ["192.0.2.64/28"]`), args: [][2]string{{"IP", "192.0.2.70"}},
		code: e2etest.CodeConfig, at: "CNI_ARGS IP[0]", texts: []string{"192.0.2.70", "excluded"}},
	{name: "IP is the host's", conf: e2etest.SubnetKeys(`"gateway": "192.0.2.254"`), args: [][2]string{{"IP", "192.0.2.1"}}, code: e2etest.CodeTaken, texts: []string{"192.0.2.1", "host"}},
	{name: "IP is allocated", args: [][2]string{{"IP", "192.0.2.10"}}, make: withContainer(nil), code: e2etest.CodeTaken, texts: []string{"192.0.2.10", "allocated to", "lan/", "c0/eth0"}},
	{name: "two IPs of one set", args: [][2]string{{"IP", "192.0.2.10,192.0.2.11"}}, code: e2etest.CodeConfig, at: "CNI_ARGS IP[1]", texts: []string{"192.0.2.11", "second"}},
	{name: "two IPs of two sets", args: [][2]string{{"IP", "192.0.2.200,192.0.2.10"}},
		conf: e2etest.IPAMKeys(`"ranges": [[{"subnet": "192.0.2.0/24", "rangeEnd": "192.0.2.99"}], [{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.100"}]]`)},

	// The parent.
	{name: "master is a path", conf: e2etest.Keys{"master": "../eth1"}, code: e2etest.CodeParent, at: "master", texts: []string{`"../eth1"`}},
	{name: "master missing", conf: e2etest.Keys{"master": "nosuch0"}, code: e2etest.CodeParent, at: "master", texts: []string{`"nosuch0"`}},
	{name: "no master", conf: e2etest.Keys{"master": ""}, code: e2etest.CodeParent, at: "master", texts: []string{"no default route", "set master"}},
	{name: "master is a port of a bridge", make: on("ip link add br1 up type bridge", "ip link set eth1 master br1"),
		code: e2etest.CodeParent, at: "master", texts: []string{`"eth1"`, `"br1"`}},
	{name: "master is a port of a bridge, with guard", conf: e2etest.Keys{"guard": true}, make: on("ip link add br1 up type bridge", "ip link set eth1 master br1"),
		code: e2etest.CodeParent, at: "master", texts: []string{`"eth1"`, `"br1"`}},
	{name: "allowedMACs without guard", conf: e2etest.Keys{"allowedMACs": []string{"52:54:00:00:00:00/24"}}, code: e2etest.CodeConfig, at: "allowedMACs", texts: []string{"needs guard"}},
	{name: "master is no Ethernet interface, with guard", conf: e2etest.Keys{"guard": true, "master": "lo"}, code: e2etest.CodeParent, at: "master", texts: []string{`"lo"`, "Ethernet"}},
	{name: "master only on the host", conf: e2etest.Keys{"linkInContainer": true}, code: e2etest.CodeParent, at: "master", texts: []string{`"eth1"`}},
	{name: "passthru beside others", conf: e2etest.Keys{"mode": "passthru"}, make: withContainer(nil), code: e2etest.CodeParent, at: "master", texts: []string{`"eth1"`, "passthru"}},
	{name: "beside passthru", make: withContainer(e2etest.Keys{"mode": "passthru"}), code: e2etest.CodeParent, at: "master", texts: []string{`"eth1"`, "passthru"}},
	{name: "vlan negative", conf: e2etest.Keys{"vlan": -1}, code: e2etest.CodeConfig, at: "vlan", texts: []string{"-1", "4094"}},
	{name: "vlan too large", conf: e2etest.Keys{"vlan": 4095}, code: e2etest.CodeConfig, at: "vlan", texts: []string{"4095", "4094"}},
	{name: "vlan in the container", conf: e2etest.Keys{"vlan": 100, "linkInContainer": true}, code: e2etest.CodeConfig, at: "vlan", texts: []string{"linkInContainer"}},
	{name: "vlan without 802.1q", conf: e2etest.Keys{"vlan": 100}, make: without8021q, code: e2etest.CodeParent, at: "vlan", texts: []string{`VLAN 100 of "eth1"`, "modprobe 8021q"}},

	// The link.
	{name: "name taken", make: on("ip -n NETNS link add eth0 type bridge"), code: e2etest.CodeLink, at: "CNI_IFNAME", texts: []string{`"eth0"`, "bridge"}},
	{name: "name taken by another macvlan link", make: on("ip link add link eth1 name eth0 netns NETNS type macvlan"),
		code: e2etest.CodeLink, at: "CNI_IFNAME", texts: []string{`"eth0"`, "macvlan"}},
	{name: "mode", conf: e2etest.Keys{"mode": "brigde"}, code: e2etest.CodeConfig, at: "mode", texts: []string{`"brigde"`, "bridge"}},
	{name: "master is no Ethernet interface", conf: e2etest.Keys{"master": "lo"}, code: e2etest.CodeParent, at: "master", texts: []string{`"lo"`, "Ethernet"}},
	{name: "mtu above the parent's", conf: e2etest.Keys{"mtu": 1501}, code: e2etest.CodeConfig, at: "mtu", texts: []string{"1501", "1500", `"eth1"`}},
	{name: "mtu negative", conf: e2etest.Keys{"mtu": -1}, code: e2etest.CodeConfig, at: "mtu", texts: []string{"-1"}},
	{name: "mtu too small", conf: e2etest.Keys{"mtu": 67}, code: e2etest.CodeConfig, at: "mtu", texts: []string{"67", "68"}},
	{name: "mtu too small for IPv6", conf: e2etest.Keys{"mtu": 1279}, code: e2etest.CodeConfig, at: "mtu", texts: []string{"1279", "1280"}},
	{name: "ipam.runDir", conf: e2etest.Keys{"ipam": e2etest.OneAddress(`, "runDir": "/run/other"`)}, code: e2etest.CodeUnsupported, at: "ipam.runDir", texts: []string{"unknown key"}},
	{name: "source mode, no sources", conf: e2etest.Keys{"mode": "source"}},
	{name: "sources in another mode", conf: e2etest.Keys{"mode": "vepa", "sourceMACs": []string{e2etest.MAC1}}, code: e2etest.CodeConfig, at: "sourceMACs", texts: []string{"source", "vepa"}},
	{name: "invalid source", conf: e2etest.Keys{"mode": "source", "sourceMACs": []string{e2etest.MAC1, "x"}}, code: e2etest.CodeConfig, at: "sourceMACs[1]", texts: []string{`"x"`}},
	{name: "nopromisc in another mode", conf: e2etest.Keys{"nopromisc": true}, code: e2etest.CodeConfig, at: "nopromisc", texts: []string{"passthru", "bridge"}},
	{name: "conflictDetection", conf: e2etest.Keys{"conflictDetection": "slow"}, code: e2etest.CodeConfig, at: "conflictDetection", texts: []string{`"slow"`, "thorough"}},
	{name: "invalid mac", conf: e2etest.Keys{"mac": "02:00:00:00:00"}, code: e2etest.CodeConfig, at: "mac", texts: []string{`"02:00:00:00:00"`}},
	{name: "mac is multicast", conf: e2etest.Keys{"mac": "01:00:5e:00:00:01"}, code: e2etest.CodeConfig, at: "mac", texts: []string{"01:00:5e:00:00:01", "multicast"}},
	{name: "mac is zero", conf: e2etest.Keys{"mac": "00:00:00:00:00:00"}, code: e2etest.CodeConfig, at: "mac", texts: []string{"00:00:00:00:00:00"}},
	{name: "invalid MAC", args: [][2]string{{"MAC", "x"}}, code: e2etest.CodeConfig, at: "CNI_ARGS MAC", texts: []string{`"x"`}},
	{name: "invalid runtimeConfig.mac", conf: e2etest.Keys{"runtimeConfig": e2etest.Keys{"mac": "x"}}, code: e2etest.CodeConfig, at: "runtimeConfig.mac", texts: []string{`"x"`}},
	{name: "mac is the parent's", conf: e2etest.Keys{"mac": e2etest.MAC1}, make: on("ip link set eth1 address " + e2etest.MAC1), code: e2etest.CodeConfig, at: "mac", texts: []string{e2etest.MAC1, `"eth1"`}},
	{name: "mac of another container", conf: e2etest.Keys{"mac": e2etest.MAC1}, make: withContainer(nil, [2]string{"MAC", e2etest.MAC1}), code: e2etest.CodeLink, at: "mac", texts: []string{e2etest.MAC1, "in use"}},
	{name: "mac of another container, with guard", conf: e2etest.Keys{"mac": e2etest.MAC1, "guard": true}, make: withContainer(e2etest.Keys{"guard": true}, [2]string{"MAC", e2etest.MAC1}),
		code: e2etest.CodeLink, at: "mac", texts: []string{e2etest.MAC1, "in use"}},
	{name: "mac of a container without guard", conf: e2etest.Keys{"mac": e2etest.MAC1, "guard": true}, make: withContainer(nil, [2]string{"MAC", e2etest.MAC1}),
		code: e2etest.CodeLink, at: "mac", texts: []string{e2etest.MAC1, "in use"}},
	{name: "invalid macPrefix", conf: e2etest.Keys{"macPrefix": "02:4"}, code: e2etest.CodeConfig, at: "macPrefix", texts: []string{`"02:4"`}},
	{name: "macPrefix is multicast", conf: e2etest.Keys{"macPrefix": "03"}, code: e2etest.CodeConfig, at: "macPrefix", texts: []string{`"03"`, "multicast"}},
	{name: "macPrefix is too long", conf: e2etest.Keys{"macPrefix": e2etest.MAC1}, code: e2etest.CodeConfig, at: "macPrefix", texts: []string{e2etest.MAC1, "1 to 3"}},
	{name: "hostAccess, private", conf: e2etest.Keys{"hostAccess": true, "mode": "private"}, code: e2etest.CodeConfig, at: "hostAccess", texts: []string{"private"}},
	{name: "hostAccess, vepa", conf: e2etest.Keys{"hostAccess": true, "mode": "vepa"}, code: e2etest.CodeConfig, at: "hostAccess", texts: []string{"vepa"}},
	{name: "hostAccess, passthru", conf: e2etest.Keys{"hostAccess": true, "mode": "passthru"}, code: e2etest.CodeConfig, at: "hostAccess", texts: []string{"passthru"}},
	{name: "hostAccess, source", conf: e2etest.Keys{"hostAccess": true, "mode": "source"}, code: e2etest.CodeConfig, at: "hostAccess", texts: []string{"source"}},
	{name: "hostAccess without ipam", conf: e2etest.Keys{"hostAccess": true, "ipam": e2etest.Keys{}}, code: e2etest.CodeConfig, at: "hostAccess", texts: []string{"ipam"}},
	{name: "hostAccess in the container", conf: e2etest.Keys{"hostAccess": true, "linkInContainer": true}, code: e2etest.CodeConfig, at: "hostAccess", texts: []string{"linkInContainer"}},
	{name: "hostAccess, host without address", conf: e2etest.Keys{"hostAccess": true}, make: on("ip addr flush dev eth1"),
		code: e2etest.CodeTryAgain, at: "hostAccess", texts: []string{`"eth1"`, "address"}},

	// The environment.
	{name: "CNI_ARGS without value", args: [][2]string{{"IgnoreUnknown", "1;FOO"}}, code: e2etest.CodeEnvironment, at: "CNI_ARGS", texts: []string{`"FOO"`}},
	{name: "CNI_ARGS unknown", args: [][2]string{{"FOO", "1"}}, code: e2etest.CodeEnvironment, at: "CNI_ARGS", texts: []string{"FOO=1", "IgnoreUnknown"}},
	{name: "CNI_ARGS unknown and ignored", args: [][2]string{{"FOO", "1"}, {"IgnoreUnknown", "true"}}},
	{name: "CNI_ARGS with = in a value", args: [][2]string{{"IgnoreUnknown", "1"}, {"LABEL", "a=b=c"}, {"K8S_POD_NAME", "x=y"}}},
	{name: "IgnoreUnknown is no boolean", args: [][2]string{{"IgnoreUnknown", "maybe"}}, code: e2etest.CodeEnvironment, at: "CNI_ARGS", texts: []string{"IgnoreUnknown", `"maybe"`}},
	{name: "netns is the host's", rt: func(h *lab.Host, rt *libcni.RuntimeConf) { rt.NetNS = h.Path },
		code: e2etest.CodeEnvironment, at: "CNI_NETNS", texts: []string{"itself"}},
	{name: "netns gone", rt: netns("/run/netns/nosuch"), code: e2etest.CodeEnvironment, at: "CNI_NETNS", texts: []string{"/run/netns/nosuch", "no network namespace"}},
	{name: "netns is a file", rt: netns("/etc/hostname"), code: e2etest.CodeEnvironment, at: "CNI_NETNS", texts: []string{"/etc/hostname", "no network namespace"}},
	{name: "no netns", rt: netns(""), code: e2etest.CodeEnvironment, texts: []string{"CNI_NETNS", "missing"}},
	{name: "no container ID", rt: containerID(""), code: e2etest.CodeEnvironment, texts: []string{"CNI_CONTAINERID", "missing"}},
	{name: "invalid container ID", rt: containerID("../c1"), code: e2etest.CodeEnvironment, texts: []string{"containerID", "../c1"}},
	{name: "no interface name", rt: ifName(""), code: e2etest.CodeEnvironment, texts: []string{"CNI_IFNAME", "missing"}},
	{name: "invalid interface name", rt: ifName("eth/0"), code: e2etest.CodeEnvironment, texts: []string{"interface name", "/"}},
	{name: "interface name is too long", rt: ifName("sixteen-letters0"), code: e2etest.CodeEnvironment, texts: []string{"interface name", "too long"}},
	{name: "interface name is lo", rt: ifName("lo"), code: e2etest.CodeLink, at: "CNI_IFNAME", texts: []string{`"lo"`}},

	// The standard input.
	{name: "invalid JSON", stdin: `{"cniVersion": "1.1.0", "name": "lan", `, code: e2etest.CodeDecode, texts: []string{"network config", "unexpected end"}},
	{name: "empty", stdin: " ", code: e2etest.CodeDecode, texts: []string{"network config"}},
	{name: "a list", stdin: "[]", code: e2etest.CodeDecode, texts: []string{"network config", "array"}},
	{name: "no name", conf: e2etest.Keys{"name": ""}, code: e2etest.CodeConfig, texts: []string{"network name"}},
	{name: "invalid name", conf: e2etest.Keys{"name": "../lan"}, code: e2etest.CodeConfig, texts: []string{"network name", "../lan"}},
	{name: "mtu is a string", conf: e2etest.Keys{"mtu": "1500"}, code: e2etest.CodeDecode, at: "mtu", texts: []string{"string", "int"}},
	{name: "vlan is a string", conf: e2etest.Keys{"vlan": "100"}, code: e2etest.CodeDecode, at: "vlan", texts: []string{"string", "int"}},
	{name: "hostAccess is a number", conf: e2etest.Keys{"hostAccess": 1}, code: e2etest.CodeDecode, at: "hostAccess", texts: []string{"number", "true or false"}},
	{name: "bcqueuelen is negative", conf: e2etest.Keys{"bcqueuelen": -1}, code: e2etest.CodeDecode, at: "bcqueuelen", texts: []string{"-1"}},
	{name: "sourceMACs is a string", conf: e2etest.Keys{"mode": "source", "sourceMACs": e2etest.MAC1}, code: e2etest.CodeDecode, at: "sourceMACs", texts: []string{"string"}},
	{name: "ips are a string", conf: e2etest.Keys{"runtimeConfig": e2etest.Keys{"ips": "192.0.2.10"}}, code: e2etest.CodeDecode, at: "runtimeConfig.ips", texts: []string{"string"}},
	{name: "ipam is a string", conf: e2etest.Keys{"ipam": "underlay"}, code: e2etest.CodeDecode, at: "ipam", texts: []string{"string", "object"}},
	{name: "ipam.type is a number", conf: e2etest.Keys{"ipam": e2etest.Keys{"type": 1}}, code: e2etest.CodeDecode, at: "ipam.type", texts: []string{"number", "string"}},
	{name: "ipam.ranges is an object", conf: e2etest.IPAMKeys(`"ranges": {}`), code: e2etest.CodeDecode, at: "ipam.ranges", texts: []string{"object"}},
	{name: "a range is null", conf: e2etest.IPAMKeys(`"ranges": [[null]]`), code: e2etest.CodeDecode, at: "ipam.ranges[0][0]", texts: []string{"null"}},
	{name: "ipam is null", conf: e2etest.Keys{"ipam": nil}},
	{name: "ipam is empty", conf: e2etest.Keys{"ipam": e2etest.Keys{}}},
	{name: "prevResult is a number", conf: e2etest.Keys{"master": "", "prevResult": 1}, code: e2etest.CodeDecode, at: "prevResult"},
	{name: "invalid address in prevResult", conf: e2etest.Keys{"master": "", "prevResult": e2etest.Keys{"cniVersion": "1.1.0", "ips": []e2etest.Keys{{"address": "x"}}}},
		code: e2etest.CodeDecode, at: "prevResult", texts: []string{"x"}},
	{name: "prevResult names a parent that does not exist", conf: e2etest.Keys{"master": "", "prevResult": e2etest.Keys{"cniVersion": "1.1.0", "interfaces": []e2etest.Keys{{"name": "lg7"}}}},
		code: e2etest.CodeParent, at: "master", texts: []string{`"lg7"`}},
}

// TestInput: invalid input gets one error document with the right code and the path of
// the field, and changes nothing. Unusual but valid input is accepted.
func TestInput(t *testing.T) {
	t.Parallel()
	runInputs(t, inputs, "macvlan")
}

func runInputs(t *testing.T, tests []input, plugin string) {
	t.Helper()
	common := e2etest.OneHost(t)
	for i, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			h := common // shared by the inputs that change nothing
			if test.make != nil || test.code == 0 {
				t.Parallel()
				h = e2etest.OneHost(t)
			}
			test.run(t, h, fmt.Sprintf("c%d", i+1), plugin)
		})
	}
}

func (test input) run(t *testing.T, h *lab.Host, id, plugin string) {
	t.Helper()
	c1, rt := e2etest.NewContainer(t, h, id)
	all := []*lab.Namespace{c1}
	if test.make != nil {
		all = append(all, test.make(t, h, c1)...)
	}
	conf := test.stdin
	if conf == "" {
		conf = e2etest.Conf(t, h, e2etest.Merged(e2etest.Keys{"type": plugin}, test.conf))
	}
	rt.Args = test.args
	if test.rt != nil {
		test.rt(h, rt)
	}
	before := e2etest.StateOf(t, h, all...)
	_, err := e2etest.Call{Verb: "ADD", Plugin: plugin, Runtime: rt}.Run(t, h, conf)
	if test.code != 0 {
		e2etest.WantError(t, err, test.code, test.texts...)
		wantPlace(t, err, test.at)
		e2etest.WantState(t, before, e2etest.StateOf(t, h, all...))
		return
	}
	e2etest.WantOK(t, "ADD", err)
	e2etest.MustLink(t, c1, "eth0")
	_, err = e2etest.Call{Verb: "DEL", Plugin: plugin, Runtime: rt}.Run(t, h, conf)
	e2etest.WantOK(t, "DEL", err)
	e2etest.WantNoLink(t, c1)
	e2etest.WantNothingHeld(t, h)
}

// wantPlace checks that the error begins with the field path.
func wantPlace(t *testing.T, err error, place string) {
	t.Helper()
	var failure *types.Error
	if place != "" && errors.As(err, &failure) && !strings.HasPrefix(failure.Msg, place+": ") {
		t.Errorf("error %q does not begin with %q", failure, place)
	}
}

// TestKernelWithoutIPv6: on a kernel that was booted with ipv6.disable=1, a network with IPv6
// addresses is refused with the reason, and one with IPv4 addresses works.
func TestKernelWithoutIPv6(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	const hide = `cp -r /proc/sys/kernel/random "$0"; mount -t tmpfs none /proc/sys; mkdir /proc/sys/kernel; mv "$0" /proc/sys/kernel/random; exec "$@"`
	run := func(name string, more e2etest.Keys) error {
		_, rt := e2etest.NewContainer(t, h, name)
		c := e2etest.Call{Verb: "ADD", Runtime: rt, Through: []string{"unshare", "--mount", "sh", "-ec", hide, filepath.Join(t.TempDir(), "random")}}
		_, err := c.Run(t, h, e2etest.Conf(t, h, more))
		return err
	}
	e2etest.WantError(t, run("dual", nil), e2etest.CodeConfig, "ipam: ", "ipv6.disable=1")
	e2etest.WantNothingHeld(t, h)
	_, rt := e2etest.NewContainer(t, h, "routed")
	hideIPv6 := []string{"unshare", "--mount", "sh", "-ec", `mount -t tmpfs none /proc/sys/net/ipv6; exec "$@"`, "sh"}
	_, err := e2etest.Call{Verb: "ADD", Plugin: "hostgw", Runtime: rt, Through: hideIPv6}.Run(t, h, e2etest.Conf(t, h, e2etest.Keys{"type": "hostgw"}))
	e2etest.WantError(t, err, e2etest.CodeConfig, "ipam: ", "ipv6.disable=1")
	e2etest.WantNothingHeld(t, h)
	e2etest.WantOK(t, "ADD without IPv6 addresses", run("v4", e2etest.Keys{"ipam": json.RawMessage(`{"type": "underlay", "subnet": "192.0.2.0/24"}`)}))
}

// TestRootless: a rootless runtime has the interfaces of its user namespace only. The error says
// so, with and without master.
func TestRootless(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	const begin = `unshare --net sleep 60 & export CNI_NETNS=/proc/$!/ns/net
		while [ "$(readlink $CNI_NETNS)" = "$(readlink /proc/self/ns/net)" ]; do sleep 0.01; done
		"$0" "$@" && code=0 || code=$?; kill $!; exit $code`
	for _, master := range []string{lab.Parent, ""} {
		_, rt := e2etest.NewContainer(t, h, "c"+master)
		c := e2etest.Call{Verb: "ADD", Runtime: rt, Through: []string{"unshare", "--user", "--map-root-user", "--net", "sh", "-c", begin}}
		_, err := c.Run(t, h, e2etest.Conf(t, h, e2etest.Keys{"master": master}))
		e2etest.WantError(t, err, e2etest.CodeParent, "master: ", "rootless", "run the runtime as root")
	}
}

// TestPrivileges: a runtime in a container may lack capabilities, or have a read-only /proc/sys. The
// error says so, and how to change it.
func TestPrivileges(t *testing.T) {
	t.Parallel()
	without := func(capability string) []string {
		return []string{"setpriv", "--bounding-set", "-" + capability, "--inh-caps", "-" + capability}
	}
	tests := map[string]struct {
		through []string
		texts   []string
	}{
		"without net_admin": {without("net_admin"), []string{"operation not permitted", "lacks CAP_NET_ADMIN: run the runtime as root"}},
		"without sys_admin": {without("sys_admin"), []string{"operation not permitted", "lacks CAP_SYS_ADMIN: run the runtime as root"}},
		"read-only sysctls": {[]string{"unshare", "--mount", "sh", "-ec", `mount --bind /proc/sys /proc/sys; mount -o remount,bind,ro /proc/sys; exec "$@"`, "sh"},
			[]string{"/proc/sys is read-only", "a container that is not privileged"}},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			_, rt := e2etest.NewContainer(t, h, "c1")
			_, err := e2etest.Call{Verb: "ADD", Runtime: rt, Through: test.through}.Run(t, h, e2etest.Conf(t, h, nil))
			var failure *types.Error
			if !errors.As(err, &failure) {
				t.Fatalf("ADD returned %v", err)
			}
			e2etest.WantError(t, err, failure.Code, test.texts...)
			e2etest.WantNothingHeld(t, h)
		})
	}
}
