package api_test

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// object is a row of the tables.
type object struct {
	kind datastore.Kind
	name string
	// spec is as for lab.Manifest. numbered replaces # by a number that no other row has.
	spec string
	// want is a part of the refusal, or of the message of the condition. It names the field.
	want string
	// reason is that of the condition Ready if the API server cannot find the fault; "" if it refuses the object.
	reason string
	// update: the object replaces the one of existing with its name.
	update bool
}

func pool(spec, want string) object { return object{kind: datastore.PoolKind, spec: spec, want: want} }

func network(spec, want string) object {
	return object{kind: datastore.NetworkKind, spec: spec, want: want}
}

func bgp(spec, want string) object {
	return object{kind: datastore.BGPKind, spec: "localASN: 65000, " + spec, want: want}
}

func block(spec, want string) object {
	return object{kind: datastore.BlockKind, spec: spec, want: want}
}

func endpoint(spec, want string) object {
	return object{kind: datastore.NodeKind, spec: spec, want: want}
}

// ipv4 returns a pool with one range, which has the subnet 10.#.0.0/24 and more fields.
func ipv4(fields, want string) object {
	return pool("ipv4: {ranges: [{subnet: 10.#.0.0/24, "+fields+"}]}", want)
}

func (o object) named(name string) object { o.name = name; return o }

func (o object) replaces(name string) object { o.name, o.update = name, true; return o }

func (o object) notReady(reason string) object { o.reason = reason; return o }

func (o object) manifest() string { return lab.Manifest(string(o.kind), o.name, o.spec) }

func (o object) String() string { return fmt.Sprintf("%s %s {%s}", o.kind, o.name, o.spec) }

// numbered gives each object a name, unless it has one, and addresses of its own. Numbers begin at first.
func numbered(first int, all []object) []object {
	for i, o := range all {
		n := strconv.Itoa(first + i)
		if all[i].spec = strings.ReplaceAll(o.spec, "#", n); o.name == "" {
			all[i].name = "row-" + n
		}
	}
	return all
}

// Parts of specifications.
const (
	v4       = "ipv4: {ranges: [{subnet: 10.#.0.0/24}]}, "
	v6       = `ipv6: {ranges: [{subnet: "fd00:#::/64"}]}, `
	lanRange = "ipv4: {ranges: [{subnet: 198.51.100.0/24, gateway: 198.51.100.1}]}, "
	podRange = "mode: Routed, ipv4: {ranges: [{subnet: 172.16.0.0/16}]}, "
	redRange = "ipv4: {ranges: [{subnet: 198.51.100.0/24}]}, "
	macvlan  = "type: Macvlan, ipam: {pool: lan}, "
	ipvlan   = "type: IPVlan, ipam: {pool: lan}, "
	onEth1   = macvlan + "macvlan: {parent: eth1}, "
	hostgw   = "type: HostGW, ipam: {pool: pods}, "
	vxlan    = "type: VXLAN, ipam: {pool: pods}, "
	segment  = "type: Segment, "
	ofLAN    = "pool: lan, poolUID: u, "
)

// existing are created first. Other objects refer to them, and must not affect them.
var existing = []object{
	pool(lanRange, "").named("lan"),
	pool(podRange, "").named("pods"),
	pool(redRange+"tenant: red", "").named("red"),
	network(onEth1, "").named("lan"),
	network(vxlan+"vxlan: {vni: 7}", "").named("pods"),
}

// valid are the controls: each is close to rows of invalid. Two are not ready, because the host of the test lacks their parents.
var valid = numbered(1, []object{
	pool(v4+"requestable: [{addresses: [192.0.2.50-192.0.2.59], namespaceSelector: {}}]", ""),
	pool(v4+v6+"sticky: true, stickyFor: 1h30m, cooldown: 0s, quarantine: 1m, namespaceSelector: {matchLabels: {team: shop}}", ""),
	pool("quota: {perNamespace: 1}, ipv4: {ranges: [{subnet: 10.#.0.0/24, vlan: 7, nodeSelector: {matchLabels: {rack: a}}}]}", ""),
	pool(v4+v6+"mode: Routed, blockSize: {ipv4: 30, ipv6: 126}, quota: {total: 8}", ""),
	pool(v6+`routes: [{dst: "::/0", gw: "fe80::1", mtu: 1280, advmss: 1220, priority: 10, table: 100, scope: 0}]`, ""),
	ipv4("start: 10.#.0.10, end: 10.#.0.99, gateway: 169.254.0.1, exclude: [10.#.0.11, 10.#.0.16/28, 10.#.0.40-10.#.0.49]", ""),
	pool(v4, "").named(strings.Repeat("a", 63)),
	network(segment, "no default route").notReady(v1alpha1.ReasonNoNodeReady),
	network("type: Macvlan, macvlan: {parent: eth1}", ""),
	network(segment+"tenant: red, ipam: {pool: red}, segment: {vni: 16777215, port: 4789, parent: eth1, vlan: 4094}", "no sub-interface for VLAN 4094").
		notReady(v1alpha1.ReasonNoNodeReady),
	network(hostgw+"hostgw: {viaRouters: true, ipMasq: false, bridge: ul0}, guard: {}, conflictDetection: Disabled", ""),
	network(macvlan+`macvlan: {parent: eth1, vlan: 100, mode: Private, services: {extraRanges: [10.96.0.0/12, "fd00:96::/112"]}}, guard: {}`, ""),
	network(macvlan+`macvlan: {parent: eth1, mode: Source, sourceMACs: ["02:00:00:00:00:01"]}`, ""),
	network(macvlan+"macvlan: {parent: eth1, mode: Passthru, noPromisc: true, acceptRA: true}", ""),
	network(onEth1+`mtu: 1400, macPrefix: "02:42", conflictDetection: Thorough, dns: {nameservers: [192.0.2.53]}`, ""),
	network(onEth1+`guard: {allowedAddresses: [192.0.2.250, 10.8.0.0/16], allowedMACs: ["52:54:00:00:00:00/24"], allowedEtherTypes: ["0x88cc"]}`, ""),
	network(ipvlan+"ipvlan: {parent: eth1, mode: L3S}", ""),
	network("type: IPVlan, ipam: {pool: pods}, ipvlan: {parent: eth1, mode: L3}", ""),
	network("type: Macvlan, macvlan: {parent: eth1}, ipam: {dhcp: {request: [{option: routers}], provide: [{option: '77', value: a}]}}", ""),
	bgp(`holdTime: 1m30s, gracefulRestart: 0s, bfd: 300ms, peers: [{address: 192.0.2.1}, {address: "2001:db8::1"}], announce: [192.0.2.0/32]`, ""),
	bgp(`communities: ["65535:65535"], peers: [{gateway: true, ttlSecurity: true}, {interface: eth2, peerASN: 4294967295}]`, ""),
	bgp("peers: [{gateway: true, passwordSecretRef: {name: bgp, key: rack_1.txt}}]", ""),
	bgp("nodeSelector: {matchExpressions: [{key: rack, operator: In, values: [a]}, {key: rack, operator: Exists}]}", ""),
})

// invalid has a row for each rule of the API.
var invalid = numbered(1+len(valid), []object{
	pool(v4, "metadata.name").named(strings.Repeat("a", 64)),
	pool(v4, "metadata.name").named("Under_Score"),
	pool(v4+"mod: Flat", "spec.mod"),
	pool("mode: Flat", "spec.ipv4:"),
	pool(v4+"mode: Shared", "spec.mode:"),
	pool(v4+"tenant: a b", "spec.tenant:"),
	pool("ipv4: {}", "spec.ipv4.ranges:"),
	pool("ipv4: {ranges: []}", "spec.ipv4.ranges:"),
	pool("ipv4: {ranges: [{}]}", "spec.ipv4.ranges[0].subnet:"),
	pool(`ipv4: {ranges: [{subnet: "fd00:#::/64"}]}`, "spec.ipv4.ranges:"),
	pool("ipv6: {ranges: [{subnet: 10.#.0.0/24}]}", "spec.ipv6.ranges:"),
	pool("ipv4: {ranges: [{subnet: 10.#.0.0/33}]}", "spec.ipv4.ranges[0].subnet:"),
	pool("ipv4: {ranges: [{subnet: 10.#.0.7/24}]}", "spec.ipv4.ranges[0].subnet:"),
	pool("ipv4: {ranges: [{subnet: 0.0.0.0/0}]}", "spec.ipv4.ranges[0].subnet:"),
	pool("ipv4: {ranges: [{subnet: 127.0.0.0/24}]}", "spec.ipv4.ranges[0].subnet:"),
	pool("ipv4: {ranges: [{subnet: 224.0.0.0/24}]}", "spec.ipv4.ranges[0].subnet:"),
	pool(`ipv6: {ranges: [{subnet: "ff02::/64"}]}`, "spec.ipv6.ranges[0].subnet:"),
	ipv4("rangeStart: 10.#.0.10", "spec.ipv4.ranges[0].rangeStart"),
	ipv4("start: 203.0.113.1", "spec.ipv4.ranges[0].start:"),
	ipv4("end: 203.0.113.1", "spec.ipv4.ranges[0].end:"),
	ipv4("gateway: banana", "spec.ipv4.ranges[0].gateway:"),
	ipv4("gateway: 224.0.0.1", "spec.ipv4.ranges[0].gateway:"),
	ipv4(`gateway: "fd00::1"`, "spec.ipv4.ranges[0].gateway:"),
	ipv4("exclude: [printer]", "spec.ipv4.ranges[0].exclude[0]:"),
	pool("mode: Routed, ipv4: {ranges: [{subnet: 10.#.0.0/24, gateway: 10.#.0.1}]}", "spec.ipv4.ranges:"),
	pool(`mode: Routed, ipv6: {ranges: [{subnet: "fd00:#::/64", gateway: "fd00:#::1"}]}`, "spec.ipv6.ranges:"),
	pool(v4+"routes: [{dst: x}]", "spec.routes[0].dst:"),
	pool(v4+`routes: [{dst: 0.0.0.0/0, gw: "fd00::1"}]`, "spec.routes[0].gw:"),
	pool(v4+"routes: [{dst: 0.0.0.0/0, mtu: 67}]", "spec.routes[0].mtu:"),
	pool(v4+"routes: [{dst: 0.0.0.0/0, advmss: 65536}]", "spec.routes[0].advmss:"),
	pool(v4+"routes: [{dst: 0.0.0.0/0, priority: -1}]", "spec.routes[0].priority:"),
	pool(v4+"routes: [{dst: 0.0.0.0/0, table: 4294967296}]", "spec.routes[0].table:"),
	pool(v4+"routes: [{dst: 0.0.0.0/0, scope: 256}]", "spec.routes[0].scope:"),
	pool(v4+"blockSize: {ipv4: 19}", "spec.blockSize.ipv4:"),
	pool(v4+"blockSize: {ipv4: 33}", "spec.blockSize.ipv4:"),
	pool(v6+"blockSize: {ipv6: 64}", "spec.blockSize.ipv6:"),
	pool(v6+"blockSize: {ipv6: 129}", "spec.blockSize.ipv6:"),
	pool(v4+"mode: Routed, blockSize: {ipv4: 31}", "spec.blockSize:"),
	pool(v6+"mode: Routed, blockSize: {ipv6: 127}", "spec.blockSize:"),
	pool(v4+"sticky: Always", "spec.sticky:"),
	pool(v4+"mode: Routed, sticky: true", "spec.sticky:"),
	pool(v4+"sticky: true, blockSize: {ipv4: 28}", "spec.sticky:"),
	pool(v4+"stickyFor: 1h", "spec.stickyFor:"),
	pool(v4+"sticky: false, stickyFor: 1h", "spec.stickyFor:"),
	pool(v4+"requestable: [{addresses: [all], namespaceSelector: {}}]", "spec.requestable[0].addresses[0]:"),
	pool(v4+"cooldown: 1 day", "spec.cooldown:"),
	pool(v4+"quarantine: 5", "spec.quarantine:"),
	pool(v4+"quota: {total: -1}", "spec.quota.total:"),
	pool(v4+"mode: Routed, quota: {perNamespace: 5}", "spec.quota.perNamespace:"),
	pool(v4+"blockSize: {ipv4: 28}, quota: {perNamespace: 5}", "spec.quota.perNamespace:"),
	pool(v4+v6+"quota: {perNamespace: 1}", "spec.quota.perNamespace:"),
	pool("mode: Routed, ipv4: {ranges: [{subnet: 10.#.0.0/24, vlan: 7}]}", "spec.ipv4.ranges:"),
	pool(`mode: Routed, ipv6: {ranges: [{subnet: "fd00:#::/64", vlan: 7}]}`, "spec.ipv6.ranges:"),
	ipv4("vlan: 4095", "spec.ipv4.ranges[0].vlan:"),
	pool(v4+"namespaceSelector: [shop]", "spec.namespaceSelector:"),

	pool(lanRange+"mode: Routed", "spec.mode:").replaces("lan"),
	pool(lanRange+"tenant: blue", "spec.tenant:").replaces("lan"),
	pool(redRange, "spec.tenant:").replaces("red"),
	pool(podRange+"blockSize: {ipv4: 28}", "spec.blockSize:").replaces("pods"),

	ipv4("start: 10.#.0.20, end: 10.#.0.10", "spec.ipv4.ranges[0].end:").notReady(v1alpha1.ReasonInvalid),
	ipv4("exclude: [10.#.0.256]", "spec.ipv4.ranges[0].exclude[0]:").notReady(v1alpha1.ReasonInvalid),
	ipv4("exclude: [10.#.0.0/24]", "spec.ipv4.ranges[0]").notReady(v1alpha1.ReasonInvalid),
	pool("mode: Routed, ipv4: {ranges: [{subnet: 10.#.0.0/24, start: 10.#.0.64, end: 10.#.0.65}]}", "spec.ipv4.ranges[0]:").notReady(v1alpha1.ReasonInvalid),
	pool("ipv4: {ranges: [{subnet: 10.#.0.0/24}, {subnet: 10.#.0.0/25}]}", "spec.ipv4.ranges[1]").notReady(v1alpha1.ReasonInvalid),
	pool("mode: Routed, ipv4: {ranges: [{subnet: 10.#.0.0/28}]}", "spec.ipv4.ranges[0].subnet:").notReady(v1alpha1.ReasonInvalid),
	pool(v4+"namespaceSelector: {matchExpressions: [{key: a, operator: Is}]}", "spec.namespaceSelector").notReady(v1alpha1.ReasonInvalid),
	ipv4("nodeSelector: {matchLabels: {a b: c}}", "spec.ipv4.ranges[0].nodeSelector").notReady(v1alpha1.ReasonInvalid),
	pool(v4+v6+"mode: Routed, quota: {total: 100}", "spec.quota.total:").notReady(v1alpha1.ReasonQuotaTooSmall),
	pool(lanRange, `198.51.100.1-198.51.100.254 overlaps pool "lan"`).notReady(v1alpha1.ReasonOverlap),
	pool(podRange+"tenant: blue", `overlaps pool "pods"`).notReady(v1alpha1.ReasonOverlap),

	network(segment, "metadata.name").named(strings.Repeat("a", 64)),
	network("tenant: red", "spec.type:"),
	network("type: Geneve", "spec.type:"),
	network(segment+"tenant: /", "spec.tenant:"),
	network(macvlan, "spec.macvlan:"),
	network(ipvlan, "spec.ipvlan:"),
	network(hostgw+"macvlan: {parent: eth1}", "spec.macvlan:"),
	network(onEth1+"ipvlan: {parent: eth1}", "spec.ipvlan:"),
	network(vxlan+"hostgw: {viaRouters: true}", "spec.hostgw:"),
	network(hostgw+"vxlan: {vni: 1}", "spec.vxlan:"),
	network(vxlan+"segment: {vni: 1}", "spec.segment:"),
	network(segment+"segment: {directRouting: true}", "spec.segment.directRouting"),
	network("type: VXLAN", "spec.ipam:"),
	network("type: IPVlan, ipvlan: {parent: eth1, mode: L3}", "spec.ipam:"),
	network(segment+"ipam: {}", "spec.ipam:"),
	network(vxlan+"namespaceSelector: {}", "spec.namespaceSelector:"),
	network(macvlan+"macvlan: {}", "spec.macvlan.parent:"),
	network(macvlan+"macvlan: {parent: a/b}", "spec.macvlan.parent:"),
	network(macvlan+"macvlan: {parent: eth1, vlan: 4095}", "spec.macvlan.vlan:"),
	network(macvlan+"macvlan: {parent: eth1, mode: L2}", "spec.macvlan.mode:"),
	network(macvlan+"macvlan: {parent: eth1, services: {extraRanges: [10.96.0.0/16, x]}}", "spec.macvlan.services.extraRanges[1]:"),
	network(macvlan+"macvlan: {parent: eth1, services: [10.96.0.0/16]}", "spec.macvlan.services:"),
	network(macvlan+"macvlan: {parent: eth1, mode: Private, services: {}}", "spec.macvlan:"),
	network("type: Macvlan, macvlan: {parent: eth1, hostAccess: true}", "spec.macvlan:"),
	network(macvlan+`macvlan: {parent: eth1, sourceMACs: ["02:00:00:00:00:01"]}`, "spec.macvlan.sourceMACs:"),
	network(macvlan+"macvlan: {parent: eth1, mode: Source, sourceMACs: [m]}", "spec.macvlan.sourceMACs[0]:"),
	network(macvlan+"macvlan: {parent: eth1, noPromisc: true}", "spec.macvlan.noPromisc:"),
	network(macvlan+"macvlan: {parent: eth1, bcQueueLen: 0}", "spec.macvlan.bcQueueLen:"),
	network(ipvlan+"ipvlan: {parent: eth1, mode: Bridge}", "spec.ipvlan.mode:"),
	network(ipvlan+"ipvlan: {parent: eth1, flag: Open}", "spec.ipvlan.flag:"),
	network(ipvlan+"ipvlan: {parent: eth1, flag: VEPA, hostAccess: true}", "spec.ipvlan:"),
	network(ipvlan+"ipvlan: {parent: eth1, mode: L3, acceptRA: true}", "spec.ipvlan.acceptRA:"),
	network(hostgw+"hostgw: {bridge: a-name-of-16-chrs}", "spec.hostgw.bridge:"),
	network(vxlan+"vxlan: {vni: 16777216}", "spec.vxlan.vni:"),
	network(vxlan+"vxlan: {port: -1}", "spec.vxlan.port:"),
	network(onEth1+"mtu: 67", "spec.mtu:"),
	network(onEth1+`macPrefix: "01"`, "spec.macPrefix:"),
	network(ipvlan+`ipvlan: {parent: eth1}, macPrefix: "02"`, "spec.macPrefix:"),
	network(onEth1+"conflictDetection: Never", "spec.conflictDetection:"),
	network(hostgw+"conflictDetection: Fast", "spec.conflictDetection:"),
	network(onEth1+"dns: {nameservers: [dns.example]}", "spec.dns.nameservers[0]:"),
	network(onEth1+"allowedAddresses: [192.0.2.250]", "spec.allowedAddresses"), // without guard
	network(onEth1+"guard: true", "spec.guard:"),
	network(ipvlan+"ipvlan: {parent: eth1, mode: L3}, guard: {}", "spec.guard:"),
	network(macvlan+"macvlan: {parent: eth1, mode: Passthru}, guard: {}", "spec.guard:"),
	network(segment+"guard: {allowedAddresses: [x]}", "spec.guard.allowedAddresses[0]:"),
	network(ipvlan+`ipvlan: {parent: eth1}, guard: {allowedMACs: ["52:54:00:12:34:56"]}`, "spec.guard.allowedMACs:"),
	network(segment+`guard: {allowedMACs: ["01:00:5e:00:00:01"]}`, "spec.guard.allowedMACs[0]:"),
	network(hostgw+`guard: {allowedEtherTypes: ["0x88cc"]}`, "spec.guard.allowedEtherTypes:"),
	network("type: Macvlan, macvlan: {parent: eth1}, ipam: {pool: lan, dhcp: {}}", "spec.ipam:"),
	network("type: Macvlan, macvlan: {parent: eth1}, ipam: {dhcp: {provide: [{option: '53'}]}}", "spec.ipam.dhcp.provide[0].option:"),
	network("type: Macvlan, macvlan: {parent: eth1}, ipam: {dhcp: {request: [{option: '255'}]}}", "spec.ipam.dhcp.request[0].option:"),
	network("type: HostGW, ipam: {dhcp: {}}", "spec.ipam.dhcp:"),
	network(segment+"guard: {allowedEtherTypes: [lldp]}", "spec.guard.allowedEtherTypes[0]:"),
	network(segment+`guard: {allowedEtherTypes: ["0x8100"]}`, "spec.guard.allowedEtherTypes[0]:"),

	network(segment+`guard: {allowedMACs: ["52:54:00:12:34:56/24"]}`, "spec.guard.allowedMACs[0]:").notReady(v1alpha1.ReasonInvalid),
	network(segment+"namespaceSelector: {matchLabels: {a b: c}}", "spec.namespaceSelector").notReady(v1alpha1.ReasonInvalid),
	network(segment+"nodeSelector: {matchLabels: {a b: c}}", "spec.nodeSelector").notReady(v1alpha1.ReasonInvalid),
	network("type: HostGW, ipam: {pool: none}", "spec.ipam.pool:").notReady(v1alpha1.ReasonPoolNotReady),
	network("type: HostGW, ipam: {pool: lan}", "spec.ipam.pool:").notReady(v1alpha1.ReasonPoolNotReady),
	network(segment+"ipam: {pool: pods}", "spec.ipam.pool:").notReady(v1alpha1.ReasonPoolNotReady),
	network(segment+"ipam: {pool: red}", "spec.ipam.pool:").notReady(v1alpha1.ReasonPoolNotReady),
	network(segment+"segment: {vni: 7}", "spec.segment.vni:").notReady(v1alpha1.ReasonVNIInUse),

	{kind: datastore.BGPKind, spec: "holdTime: 9s", want: "spec.localASN:"},
	{kind: datastore.BGPKind, spec: "localASN: 4294967296", want: "spec.localASN:"},
	bgp("holdTime: 9", "spec.holdTime:"),
	bgp("holdTime: 1s", "spec.holdTime:"),
	bgp("gracefulRestart: 2h", "spec.gracefulRestart:"),
	bgp("bfd: 10ms", "spec.bfd:"),
	bgp("bfd: 300ms, peers: [{gateway: true, ttlSecurity: true}]", "spec.bfd:"),
	bgp("peers: [{address: 192.0.2.256}]", "spec.peers[0].address:"),
	bgp(`peers: [{address: "fe80::1"}]`, "spec.peers[0].address:"),
	bgp("peers: [{gateway: true, passwordSecretRef: {name: bgp}}]", "spec.peers[0].passwordSecretRef.key:"),
	bgp("peers: [{gateway: true, passwordSecretRef: {name: bgp, key: ../../ca.key}}]", "spec.peers[0].passwordSecretRef.key:"),
	bgp("peers: [{gateway: true, passwordSecretRef: {name: .., key: ca.key}}]", "spec.peers[0].passwordSecretRef.name:"),
	bgp("peers: [{}]", "spec.peers[0]:"),
	bgp("peers: [{gateway: true, interface: eth2}]", "spec.peers[0]:"),
	bgp("peers: [{gateway: true, peerASN: 0}]", "spec.peers[0].peerASN:"),
	bgp(`communities: ["1:99999"]`, "spec.communities[0]:"),
	bgp("communities: [no-export]", "spec.communities[0]:"),
	bgp("announce: [192.0.2.1]", "spec.announce[0]:"),
	bgp("nodeSelector: {matchExpressions: [{key: rack, operator: In}]}", "spec.nodeSelector:"),
	bgp("nodeSelector: {matchExpressions: [{key: rack, operator: NotIn, values: []}]}", "spec.nodeSelector:"),
	bgp("nodeSelector: {matchExpressions: [{key: rack, operator: Exists, values: [a]}]}", "spec.nodeSelector:"),

	block("pool: lan, cidr: 10.#.0.7/32, node: h1", "spec.poolUID:"),
	block(ofLAN+"cidr: 10.#.0.7/28, node: h1", "spec.cidr:"),
	block(ofLAN+"cidr: 10.#.0.7/32", "spec.node:"),
	block(ofLAN+"cidr: 10.#.0.7/32, node: h1, mac: m", "spec.mac:"),
	endpoint(`addresses: ["fe80::1%eth0"]`, "spec.addresses[0]:"),
	endpoint("segments: [{vni: 7, port: 8472}]", "spec.segments[0].address:"),
	endpoint("segments: [{vni: 0, address: 192.0.2.1, port: 8472}]", "spec.segments[0].vni:"),
	endpoint("segments: [{vni: 7, address: 192.0.2.1, port: 0}]", "spec.segments[0].port:"),
	{kind: datastore.NodeStateKind, spec: "epoch: -1", want: "spec.epoch:"},
})
