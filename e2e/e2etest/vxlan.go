package e2etest

import (
	"encoding/json"
	"strconv"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
)

// TenantRanges are the same for all tenants, and differ from the subnets of the hosts.
var TenantRanges = json.RawMessage(`{"type": "underlay", "ranges": [
	[{"subnet": "10.7.0.0/24"}], [{"subnet": "fd07::/64"}]]}`)

// Chain returns a network configuration with several plugins.
func Chain(t *testing.T, name string, plugins ...Keys) string {
	t.Helper()
	text, err := json.Marshal(Keys{"cniVersion": "1.1.0", "name": name, "plugins": plugins})
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// SegmentKeys returns vxlan's part of a chain, where it is the first plugin, with the host's
// uplink as master.
func SegmentKeys(vni int, more Keys) Keys {
	return Merged(Keys{"type": "vxlan", "mode": "segment", "master": lab.Parent, "vni": vni}, more)
}

// TenantConf returns the configuration of a separate segment with macvlan on it.
func TenantConf(t *testing.T, name string, vni int, more Keys) string {
	t.Helper()
	return Chain(t, name, SegmentKeys(vni, nil), Merged(Keys{"type": "macvlan", "mode": "bridge", "ipam": TenantRanges}, more))
}

// AddUplink creates the VXLAN device of a network on the host and writes the network's state
// for the plugins, as the agent does.
func AddUplink(t *testing.T, h *lab.Host, network string, vni, mtu int) {
	t.Helper()
	name := "vx" + strconv.Itoa(vni)
	Exec(t, h.Namespace, "ip", "link", "add", name, "mtu", strconv.Itoa(mtu), "type", "vxlan", "id", strconv.Itoa(vni),
		"dstport", "8472", "dev", lab.Parent, "nolearning")
	Exec(t, h.Namespace, "ip", "link", "set", name, "up", "alias", "underlay")
	Exec(t, h.Namespace, "ip", "link", "property", "add", "dev", name, "altname", "vxlan-"+network)
	WriteNetworks(t, h, map[string]ipam.NetworkState{network: {VNI: vni, Port: 8472, Ready: true}})
}

// WriteNetworks writes the state of networks for the plugins on a host, as the agent does.
func WriteNetworks(t *testing.T, h *lab.Host, networks map[string]ipam.NetworkState) {
	t.Helper()
	if err := client.New(h.RunDir, h.DataDir).SetNetworks(t.Context(), networks); err != nil {
		t.Fatal(err)
	}
}

// OverlayNetwork is a network of the type vxlan for PodPool.
var OverlayNetwork = lab.Network("pods", "type: VXLAN, ipam: {pool: pods}, vxlan: {vni: 7, directRouting: true}")

// NewOverlayCluster is a cluster whose last hosts, as many as far says, are on another L2
// network behind a router.
func NewOverlayCluster(t *testing.T, hosts, far int, network string) *Cluster {
	t.Helper()
	routed := false
	c := NewCluster(t, hosts, func(m *Node) {
		if !routed {
			if err := m.Lab.AddRouter(t.Context()); err != nil {
				t.Fatal(err)
			}
			routed = true
		}
		if n := m.Number(); int(n) > hosts-far {
			m.MoveToSwitch(true)
		} else {
			m.MoveToSwitch(false)
		}
	})
	c.Apply(PodPool, network)
	return c
}

// Number returns the host's number, which is in its name and address.
func (m *Node) Number() byte { return m.Name[1] - '0' }

// MoveToSwitch connects the host to the far or near switch.
func (m *Node) MoveToSwitch(far bool) {
	m.T.Helper()
	to := lab.Near
	if far {
		to = lab.Far
	}
	if err := m.Move(m.T.Context(), to, m.Number()); err != nil {
		m.T.Fatal(err)
	}
}

// Overlaid attaches a container to the routed network of the type vxlan.
func (m *Node) Overlaid(name string, more Keys) *Attachment {
	m.T.Helper()
	conf, err := json.Marshal(Keys{"cniVersion": "1.1.0", "name": "pods", "plugins": []Keys{
		Merged(Keys{"type": "hostgw", "master": lab.Parent, "ipam": json.RawMessage(`{"type": "underlay", "pool": "pods"}`)}, more),
		{"type": "vxlan", "mode": "routed"},
	}})
	if err != nil {
		m.T.Fatal(err)
	}
	return Attach(m.T, m.Host, name, string(conf))
}

// peerStates returns the state of each peer by hostname. If the address families differ,
// it has both states.
func (m *Node) peerStates() map[string]string {
	m.T.Helper()
	peers, err := m.API.Peers(m.T.Context(), "pods")
	if err != nil {
		m.T.Fatal(err)
	}
	out := map[string]string{}
	for _, p := range peers {
		way := string(p.State)
		if before, known := out[p.Hostname]; known && before != way {
			way = before + ", " + way
		}
		out[p.Hostname] = way
	}
	return out
}

// WaitPeerStates waits until the peers have these states.
func (m *Node) WaitPeerStates(want map[string]string) {
	m.T.Helper()
	text, _ := json.Marshal(want)
	began := time.Now()
	Eventually(m.T, m.Name+" reaches "+string(text), func() bool {
		got, _ := json.Marshal(m.peerStates())
		return string(got) == string(text)
	})
	m.T.Logf("%s reaches %s: after %s", m.Name, text, time.Since(began).Round(time.Millisecond))
}

// The pools of two tenants with the same subnets.
var (
	RedPool = lab.Pool("red", `tenant: red,
		ipv4: {ranges: [{subnet: 10.9.0.0/24, gateway: 10.9.0.1}]},
		ipv6: {ranges: [{subnet: "fd00:9::/64", gateway: "fd00:9::1"}]}`)
	BluePool = lab.Pool("blue", `tenant: blue,
		ipv4: {ranges: [{subnet: 10.9.0.0/24, gateway: 10.9.0.1}]},
		ipv6: {ranges: [{subnet: "fd00:9::/64", gateway: "fd00:9::1"}]}`)
)

// InSegment attaches a container to a tenant's segment, with an address of the tenant's
// pool.
func (m *Node) InSegment(tenant string, vni int, name string) *Attachment {
	m.T.Helper()
	return Attach(m.T, m.Host, name, m.TenantConf(tenant, vni))
}

// TenantConf returns the configuration of a tenant's segment.
func (m *Node) TenantConf(tenant string, vni int) string {
	m.T.Helper()
	return Chain(m.T, tenant, SegmentKeys(vni, nil), Keys{"type": "macvlan", "mode": "bridge", "ipam": Keys{"type": "underlay", "pool": tenant}})
}

// OverlayKeys returns vxlan's part of a chain, after the plugin that creates the interface.
func OverlayKeys(more Keys) Keys {
	return Merged(Keys{"type": "vxlan", "mode": "routed", "network": "pods"}, more)
}
