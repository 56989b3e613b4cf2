package cni_test

import (
	"testing"

	"github.com/containernetworking/cni/libcni"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// Invalid ipvlan configurations get an error with the right code and field path, and
// change nothing.
func TestIpvlanInput(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	l3 := func(more e2etest.Keys) e2etest.Keys { return e2etest.Merged(e2etest.Keys{"mode": "l3"}, more) }
	tests := []input{
		{name: "mode", conf: e2etest.Keys{"mode": "l4"}, code: e2etest.CodeConfig, at: "mode", texts: []string{`"l4"`, "l3s"}},
		{name: "mode of macvlan", conf: e2etest.Keys{"mode": "bridge"}, code: e2etest.CodeConfig, at: "mode", texts: []string{`"bridge"`, "l2"}},
		{name: "flag", conf: e2etest.Keys{"flag": "passthru"}, code: e2etest.CodeConfig, at: "flag", texts: []string{`"passthru"`, "vepa"}},

		{name: "mac", conf: e2etest.Keys{"mac": e2etest.MAC1}, code: e2etest.CodeConfig, at: "mac", texts: []string{"MAC of its parent"}},
		{name: "macPrefix", conf: e2etest.Keys{"macPrefix": "02:42"}, code: e2etest.CodeConfig, at: "macPrefix", texts: []string{"MAC of its parent"}},
		{name: "allowedEtherTypes", conf: e2etest.Keys{"guard": true, "allowedEtherTypes": []string{"0x88cc"}}, code: e2etest.CodeConfig, at: "allowedEtherTypes", texts: []string{"use macvlan"}},
		{name: "MAC", args: [][2]string{{"MAC", e2etest.MAC1}}, code: e2etest.CodeConfig, at: "mac", texts: []string{"MAC of its parent"}},
		{name: "runtimeConfig.mac", conf: e2etest.Keys{"runtimeConfig": e2etest.Keys{"mac": e2etest.MAC1}}, code: e2etest.CodeConfig, at: "mac", texts: []string{"MAC of its parent"}},

		{name: "MTU above the parent's", conf: e2etest.Keys{"mtu": 1501}, code: e2etest.CodeConfig, at: "mtu", texts: []string{"1501", "1500", `"eth1"`}},
		{name: "MTU below the minimum", conf: e2etest.Keys{"mtu": 67}, code: e2etest.CodeConfig, at: "mtu", texts: []string{"67", "68"}},
		{name: "MTU too small for IPv6", conf: l3(e2etest.Keys{"mtu": 1279}), code: e2etest.CodeConfig, at: "mtu", texts: []string{"1279", "1280"}},

		{name: "l3 without ipam", conf: l3(e2etest.Keys{"ipam": nil}), code: e2etest.CodeConfig, at: "ipam", texts: []string{"missing"}},
		{name: "l3s with empty ipam", conf: e2etest.Keys{"mode": "l3s", "ipam": e2etest.Keys{}}, code: e2etest.CodeConfig, at: "ipam", texts: []string{"missing"}},
		{name: "l3 behind a chain without addresses", conf: l3(e2etest.Keys{"ipam": nil, "prevResult": e2etest.Keys{"cniVersion": "1.1.0", "interfaces": []e2etest.Keys{{"name": "eth1"}}}}),
			code: e2etest.CodeConfig, at: "ipam", texts: []string{"missing"}},
		{name: "l3 with conflict detection", conf: l3(e2etest.Keys{"conflictDetection": "fast"}), code: e2etest.CodeConfig, at: "conflictDetection", texts: []string{`"fast"`, "off"}},
		{name: "l3 without conflict detection", conf: l3(e2etest.Keys{"conflictDetection": "off"})},

		{name: "hostAccess, private", conf: e2etest.Keys{"hostAccess": true, "flag": "private"}, code: e2etest.CodeConfig, at: "hostAccess", texts: []string{"private", "bridge"}},
		{name: "hostAccess, vepa", conf: l3(e2etest.Keys{"hostAccess": true, "flag": "vepa"}), code: e2etest.CodeConfig, at: "hostAccess", texts: []string{"vepa", "bridge"}},
		{name: "hostAccess without ipam", conf: e2etest.Keys{"hostAccess": true, "ipam": nil}, code: e2etest.CodeConfig, at: "hostAccess", texts: []string{"ipam"}},
		{name: "hostAccess with foreign ipam", conf: e2etest.Keys{"hostAccess": true, "ipam": e2etest.HostLocal}, code: e2etest.CodeConfig, at: "hostAccess", texts: []string{`"underlay"`}},
		{name: "hostAccess in the container", conf: e2etest.Keys{"hostAccess": true, "linkInContainer": true}, code: e2etest.CodeConfig, at: "hostAccess", texts: []string{"linkInContainer"}},
		{name: "hostAccess, host without address", conf: l3(e2etest.Keys{"hostAccess": true}), make: on("ip addr flush dev eth1"),
			code: e2etest.CodeTryAgain, at: "hostAccess", texts: []string{`"eth1"`, "address"}},
		{name: "hostAccess, name of the host shim taken", conf: e2etest.Keys{"hostAccess": true}, make: on("ip link add " + e2etest.HostShim + " type bridge"),
			code: e2etest.CodeParent, texts: []string{"host access", e2etest.HostShim}},

		{name: "no master", conf: e2etest.Keys{"master": ""}, code: e2etest.CodeParent, at: "master", texts: []string{"default route"}},
		{name: "master is a port of a bridge", make: on("ip link add br1 up type bridge", "ip link set eth1 master br1"),
			code: e2etest.CodeParent, at: "master", texts: []string{`"eth1"`, `"br1"`}},
		{name: "master is no Ethernet interface", conf: e2etest.Keys{"master": "lo"}, code: e2etest.CodeParent, at: "master", texts: []string{`"lo"`}},
		{name: "name taken", make: on("ip -n NETNS link add eth0 type bridge"), code: e2etest.CodeLink, at: "CNI_IFNAME", texts: []string{`"eth0"`, "bridge"}},
		{name: "name taken by another ipvlan link", make: on("ip link add link eth1 name other type ipvlan mode l2 bridge", "ip link set other netns NETNS name eth0"),
			code: e2etest.CodeLink, at: "CNI_IFNAME", texts: []string{`"eth0"`, "ipvlan"}},
		{name: "netns is the host's", rt: func(h *lab.Host, rt *libcni.RuntimeConf) { rt.NetNS = h.Path },
			code: e2etest.CodeEnvironment, at: "CNI_NETNS", texts: []string{"itself"}},

		{name: "unreachable gateway in l2", conf: e2etest.SubnetKeys(`"routes": [{"dst": "198.51.100.0/24", "gw": "203.0.113.1"}]`),
			code: e2etest.CodeConfig, at: "routes", texts: []string{"198.51.100.0/24", "203.0.113.1"}},
		{name: "unreachable gateway in l3", conf: l3(e2etest.SubnetKeys(`"routes": [{"dst": "203.0.113.0/24", "gw": "10.0.0.1"}]`))},
		{name: "exhausted", conf: l3(e2etest.Keys{"ipam": e2etest.OneAddress("")}), make: withContainer(e2etest.Keys{"type": "ipvlan", "mode": "l3", "ipam": e2etest.OneAddress("")}),
			code: e2etest.CodeTryAgain, texts: []string{"1 usable, 1 are allocated"}},
		{name: "IP is allocated", args: [][2]string{{"IP", "192.0.2.10"}}, make: withContainer(e2etest.Keys{"type": "ipvlan"}), code: e2etest.CodeTaken, texts: []string{"192.0.2.10", "c0/eth0"}},
		{name: "IP is the host's", conf: l3(e2etest.SubnetKeys(`"gateway": "192.0.2.254"`)), args: [][2]string{{"IP", "192.0.2.1"}}, code: e2etest.CodeTaken, texts: []string{"192.0.2.1", "host"}},
		{name: "foreign ipam missing", conf: l3(e2etest.Keys{"ipam": e2etest.Keys{"type": "nosuch"}}), code: e2etest.CodeIO, texts: []string{`"nosuch"`}},
	}
	runInputs(t, tests, "ipvlan")
}
