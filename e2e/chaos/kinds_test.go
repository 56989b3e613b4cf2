package chaos_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// Pools of the cluster, by name. lan is small, so that it is sometimes exhausted.
var pools = []string{
	lab.Pool("lan", `
		ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.64, end: 192.0.2.95}]},
		ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::11f"}]}`),
	lab.Pool("seg", `
		ipv4: {ranges: [{subnet: 10.9.0.0/24, gateway: 10.9.0.1}]},
		ipv6: {ranges: [{subnet: "fd00:9::/64", gateway: "fd00:9::1"}]}`),
	lab.Pool("pods", `mode: Routed, blockSize: {ipv4: 28, ipv6: 124},
		ipv4: {ranges: [{subnet: 10.5.0.0/22}]},
		ipv6: {ranges: [{subnet: "fd00:5::/112"}]}`),
	lab.Pool("far", `mode: Routed, blockSize: {ipv4: 28, ipv6: 124},
		ipv4: {ranges: [{subnet: 10.6.0.0/22}]},
		ipv6: {ranges: [{subnet: "fd00:6::/112"}]}`),
}

// lanSize is the number of addresses of each family in lan.
const lanSize = 32

const (
	farVNI  = 7
	segVNI  = 5001
	podsBr  = "ul0"
	refBr   = "ref0"
	farDev  = "vx7"
	segDev  = "vx5001"
	nftOurs = "underlay"
)

var networks = []string{
	lab.Network("pods", "type: HostGW, ipam: {pool: pods}"),
	lab.Network("far", fmt.Sprintf("type: VXLAN, ipam: {pool: far}, vxlan: {vni: %d}", farVNI)),
}

type keys map[string]any

// kind is a network, and how containers are attached to it.
type kind struct {
	name string
	// local means that each host has its own pool.
	local bool
	// onParent means that the links in containers are deleted together with the host's
	// eth1.
	onParent bool
	// foreign means that the main plugin is not ours. A new ledger cannot identify its
	// links, and its ADD cannot be repeated.
	foreign bool
	// whole means that a failed ADD leaves nothing. If a later plugin of a chain fails,
	// the runtime has to undo the earlier ones with a DEL, and foreign plugins leave
	// links.
	whole bool
	// plugins returns the chain for the n-th host, counted from 1.
	plugins func(n int, choose *rand.Rand) []keys
}

// modes are the macvlan modes in which containers on different hosts reach each other.
var modes = []string{"bridge", "private", "vepa"}

func pool(name string) keys { return keys{"type": "underlay", "pool": name} }

var kinds = []*kind{
	{name: "lan", whole: true, onParent: true, plugins: func(_ int, choose *rand.Rand) []keys {
		return []keys{{"type": "macvlan", "master": lab.Parent, "mode": modes[choose.IntN(len(modes))], "ipam": pool("lan")}}
	}},
	{name: "near", local: true, whole: true, onParent: true, plugins: func(n int, _ *rand.Rand) []keys {
		return []keys{{"type": "macvlan", "master": lab.Parent, "mode": "bridge", "hostAccess": true, "ipam": json.RawMessage(fmt.Sprintf(
			`{"type": "underlay", "ranges": [[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.1%d0", "rangeEnd": "192.0.2.1%d9"}],
			[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::2%d0", "rangeEnd": "2001:db8::2%d9"}]]}`, n, n, n, n))}}
	}},
	{name: "pods", whole: true, plugins: func(n int, _ *rand.Rand) []keys {
		c := keys{"type": "hostgw", "master": lab.Parent, "ipMasq": true, "ipam": pool("pods")}
		if n == 3 {
			c["bridge"] = podsBr
		}
		return []keys{c}
	}},
	{name: "far", plugins: func(int, *rand.Rand) []keys {
		return []keys{{"type": "hostgw", "master": lab.Parent, "ipam": pool("far")}, {"type": "vxlan", "mode": "routed"}}
	}},
	{name: "seg", plugins: func(int, *rand.Rand) []keys {
		return []keys{{"type": "vxlan", "mode": "segment", "master": lab.Parent, "vni": segVNI}, {"type": "macvlan", "mode": "bridge", "ipam": pool("seg")}}
	}},
	{name: "ref", local: true, foreign: true, plugins: func(n int, _ *rand.Rand) []keys {
		return []keys{{"type": "bridge", "bridge": refBr, "ipam": json.RawMessage(fmt.Sprintf(`{"type": "underlay", "ranges": [[{"subnet": "10.8.%d.0/24"}]]}`, n))}}
	}},
}

// conf returns the network's configuration on the n-th host.
func (k *kind) conf(n int, choose *rand.Rand) string {
	text, err := json.Marshal(keys{"cniVersion": "1.1.0", "name": k.name, "plugins": k.plugins(n, choose)})
	if err != nil {
		panic(err) // only our own values are marshalled
	}
	return string(text)
}

// scope returns the scope in which the network's addresses on the host are unique.
func (k *kind) scope(h *host) string {
	if k.local {
		return h.Name + "/" + k.name
	}
	return k.name
}
