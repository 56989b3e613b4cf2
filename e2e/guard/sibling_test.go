package guard_test

import (
	"fmt"
	"net"
	"net/netip"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// indexOf returns the index of the host end of a container.
func (g *guardedHost) indexOf(a *e2etest.Attachment) (index int) {
	g.T.Helper()
	name := e2etest.HostEnd(g.T, g.Host, a)
	e2etest.WantOK(g.T, "index", g.Do(func() error {
		i, err := net.InterfaceByName(name)
		if err == nil {
			index = i.Index
		}
		return err
	}))
	return index
}

// bridgeInside connects the link of a container to a veth pair of its own, whose port has an index. A frame that is sent by the other end,
// inside, has come by that index, and has no socket, since the bridge floods it.
func bridgeInside(t *testing.T, s e2etest.Station, index int) (send func(frame []byte)) {
	t.Helper()
	e2etest.IP(t, s.Namespace, "link add br0 index 9000 type bridge", "link add inside index 9001 type veth peer name port index "+fmt.Sprint(index),
		"link add idle index 9002 type veth peer name idle1 index 9003", "link set eth0 master br0", "link set port master br0 up",
		"link set idle master br0 up", "link set idle1 up", "link set inside up", "link set br0 up")
	return func(frame []byte) { _ = s.Do(func() error { return e2etest.SendRaw("inside", [][]byte{frame}) }) } // the host may drop it
}

// TestGuardSibling: a container without guard, with CAP_NET_ADMIN, passes neither as a neighbour nor as the node, whatever it makes of the
// metadata of its frames.
func TestGuardSibling(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{"lan": fromSelected, "pods": fromSelected})
	e2etest.IP(t, g.Namespace, "link add high index 500 type veth") // so that containers have indexes which are free in the sibling
	db, web, private := g.attach("db", "lan", 101, nil), g.attach("web", "lan", 102, nil), g.attach("private", "open", 103, e2etest.Keys{"mode": "private"})
	plain := g.control("plain", 104)
	forged := func(mac string, as, to e2etest.Station) []byte {
		return udpFrame(e2etest.Station{MAC: mac, Addrs: as.Addrs}, to, 0, 5432, "forged")
	}
	honest := func(from, to e2etest.Station) { from.Transmit(t, udpFrame(from, to, 0, 5432, "honest")) }
	both := []string{"forged", "honest"}

	// With the ingress_ifindex of a neighbour, and with the MAC of the host.
	sibling := g.control("sibling", 105)
	send := bridgeInside(t, sibling.Station, g.indexOf(web))
	for _, tt := range []struct {
		to, honest, as e2etest.Station
		mac            string
		want           []string
	}{
		{plain.Station, web.Station, web.Station, "02:00:00:00:00:07", both},
		{db.Station, web.Station, web.Station, "02:00:00:00:00:07", onlyHonest},
		{private.Station, g.far, sibling.Station, e2etest.HostStation(t, g.Host).MAC, onlyHonest},
	} {
		wantArrivals(t, tt.to.ID, tt.to.Tap(t), tt.want, func() {
			send(forged(tt.mac, tt.as, tt.to))
			honest(tt.honest, tt.to)
		})
	}

	// With a socket of the host: a packet that it gets by another link, in a tunnel.
	wrapper := g.control("wrapper", 106)
	e2etest.IP(t, g.Namespace, "link add second type veth peer name pod netns "+wrapper.Path, "addr add 10.7.0.1/24 dev second", "link set second up",
		"neigh add 10.7.0.2 lladdr 02:00:00:00:00:07 dev second")
	node := e2etest.HostStation(t, g.Host).ListenUDP(t, 0)
	for to, want := range map[*e2etest.Attachment][]string{plain: both, db: onlyHonest} {
		e2etest.IP(t, wrapper.Namespace, "link add tunnel up type vxlan id 1 dstport 161 dev eth0 remote "+to.Addrs[0].String(), "link set pod up")
		e2etest.Exec(t, wrapper.Namespace, "nft", "add table netdev wrap; add chain netdev wrap in { type filter hook ingress device pod priority 0; }; "+
			"add rule netdev wrap in ether type ip fwd to tunnel")
		e2etest.IP(t, wrapper.Namespace, fmt.Sprintf("neigh replace %s lladdr %s dev eth0", to.Addrs[0], to.MAC))
		wantArrivals(t, "wrapped for "+to.ID, to.Tap(t), want, func() {
			_, _ = node.WriteToUDPAddrPort([]byte(nameTag("forged")), netip.MustParseAddrPort("10.7.0.2:9"))
			honest(web.Station, to.Station)
		})
		e2etest.Exec(t, wrapper.Namespace, "nft", "delete table netdev wrap")
		e2etest.IP(t, wrapper.Namespace, "link del tunnel")
	}

	// With the tc_index of a neighbour on a bridge.
	onBridge := func(name string, guard bool) *e2etest.Attachment {
		a := e2etest.Attach(t, g.Host, name, e2etest.HostgwConf(t, g.Host, e2etest.Keys{"guard": guard, "bridge": "ul0"}))
		g.connected(a)
		return a
	}
	db, web, plain, sibling = onBridge("bridgedb", true), onBridge("bridgeweb", true), onBridge("bridgeplain", false), onBridge("bridgesibling", false)
	e2etest.Exec(t, sibling.Namespace, "tc", "qdisc", "add", "dev", "eth0", "clsact")
	e2etest.Exec(t, sibling.Namespace, "tc", "filter", "add", "dev", "eth0", "egress", "bpf", "bytecode", "1,6 0 0 4294967295", "classid", fmt.Sprintf("1:%x", g.indexOf(web)+1))
	for to, want := range map[*e2etest.Attachment][]string{plain: both, db: onlyHonest} {
		wantArrivals(t, to.ID, to.Tap(t), want, func() {
			sibling.Transmit(t, forged(sibling.MAC, web.Station, to.Station))
			honest(web.Station, to.Station)
		})
	}
	e2etest.Reaches(t, e2etest.HostStation(t, g.Host), db.Station) // the node, through the bridge
}

// TestGuardThroughHost: what the host forwards between its own containers keeps their identity, also in fragments.
func TestGuardThroughHost(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{})
	host := e2etest.HostStation(t, g.Host)
	e2etest.Exec(t, g.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.ipv4.conf.all.send_redirects=0", "net.ipv4.conf.eth1.send_redirects=0")
	e2etest.Exec(t, g.Namespace, "nft", "add table inet assemble; add chain inet assemble seen { type filter hook forward priority 0; }; add rule inet assemble seen ct state invalid drop")
	one, two := g.attach("one", "lan", 101, nil), g.attach("two", "lan", 102, nil)
	for i, addr := range two.Addrs {
		e2etest.IP(t, one.Namespace, fmt.Sprintf("route add %s via %s", addr, host.Addrs[i]))
	}
	onBridge := func(name, subnet string) *e2etest.Attachment {
		ranges := []any{[]e2etest.Keys{{"subnet": "10.5." + subnet + ".0/24"}}, []e2etest.Keys{{"subnet": "fd05:" + subnet + "::/64"}}}
		return e2etest.Attach(t, g.Host, name, e2etest.HostgwConf(t, g.Host, e2etest.Keys{"name": name, "guard": true, "bridge": "ul" + subnet,
			"ipam": e2etest.Keys{"type": "underlay", "ranges": ranges, "routes": []e2etest.Keys{{"dst": "0.0.0.0/0"}, {"dst": "::/0"}}}}))
	}
	for from, to := range map[*e2etest.Attachment]*e2etest.Attachment{one: two, onBridge("three", "3"): onBridge("four", "4")} {
		e2etest.Reaches(t, from.Station, to.Station)
		for _, addr := range to.Addrs {
			e2etest.Exec(t, from.Namespace, "ping", "-c", "1", "-w", "15", "-s", "3000", addr.String())
		}
	}
}
