package e2e_test

import (
	"fmt"
	"net"
	"net/netip"
	"testing"
)

// indexOf returns the index of the host end of a container.
func (g *guardedHost) indexOf(a *attachment) (index int) {
	g.t.Helper()
	name := hostEnd(g.t, g.Host, a)
	wantOK(g.t, "index", g.Do(func() error {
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
func bridgeInside(t *testing.T, s station, index int) (send func(frame []byte)) {
	t.Helper()
	ip(t, s.Namespace, "link add br0 index 9000 type bridge", "link add inside index 9001 type veth peer name port index "+fmt.Sprint(index),
		"link add idle index 9002 type veth peer name idle1 index 9003", "link set eth0 master br0", "link set port master br0 up",
		"link set idle master br0 up", "link set idle1 up", "link set inside up", "link set br0 up")
	return func(frame []byte) { _ = s.Do(func() error { return sendRaw("inside", [][]byte{frame}) }) } // the host may drop it
}

// TestGuardSibling: a container without guard, with CAP_NET_ADMIN, passes neither as a neighbour nor as the node, whatever it makes of the
// metadata of its frames.
func TestGuardSibling(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{"lan": fromSelected, "pods": fromSelected})
	ip(t, g.Namespace, "link add high index 500 type veth") // so that containers have indexes which are free in the sibling
	db, web, private := g.attach("db", "lan", 101, nil), g.attach("web", "lan", 102, nil), g.attach("private", "open", 103, keys{"mode": "private"})
	plain := g.control("plain", 104)
	forged := func(mac string, as, to station) []byte {
		return udpFrame(station{mac: mac, addrs: as.addrs}, to, 0, 5432, "forged")
	}
	honest := func(from, to station) { from.transmit(t, udpFrame(from, to, 0, 5432, "honest")) }
	both := []string{"forged", "honest"}

	// With the ingress_ifindex of a neighbour, and with the MAC of the host.
	sibling := g.control("sibling", 105)
	send := bridgeInside(t, sibling.station, g.indexOf(web))
	for _, tt := range []struct {
		to, honest, as station
		mac            string
		want           []string
	}{
		{plain.station, web.station, web.station, "02:00:00:00:00:07", both},
		{db.station, web.station, web.station, "02:00:00:00:00:07", onlyHonest},
		{private.station, g.far, sibling.station, hostStation(t, g.Host).mac, onlyHonest},
	} {
		wantArrivals(t, tt.to.ID, tt.to.tap(t), tt.want, func() {
			send(forged(tt.mac, tt.as, tt.to))
			honest(tt.honest, tt.to)
		})
	}

	// With a socket of the host: a packet that it gets by another link, in a tunnel.
	wrapper := g.control("wrapper", 106)
	ip(t, g.Namespace, "link add second type veth peer name pod netns "+wrapper.Path, "addr add 10.7.0.1/24 dev second", "link set second up",
		"neigh add 10.7.0.2 lladdr 02:00:00:00:00:07 dev second")
	node := hostStation(t, g.Host).listenUDP(t, 0)
	for to, want := range map[*attachment][]string{plain: both, db: onlyHonest} {
		ip(t, wrapper.Namespace, "link add tunnel up type vxlan id 1 dstport 161 dev eth0 remote "+to.addrs[0].String(), "link set pod up")
		mustDo(t, wrapper.Namespace, "nft", "add table netdev wrap; add chain netdev wrap in { type filter hook ingress device pod priority 0; }; "+
			"add rule netdev wrap in ether type ip fwd to tunnel")
		ip(t, wrapper.Namespace, fmt.Sprintf("neigh replace %s lladdr %s dev eth0", to.addrs[0], to.mac))
		wantArrivals(t, "wrapped for "+to.ID, to.tap(t), want, func() {
			_, _ = node.WriteToUDPAddrPort([]byte(nameTag("forged")), netip.MustParseAddrPort("10.7.0.2:9"))
			honest(web.station, to.station)
		})
		mustDo(t, wrapper.Namespace, "nft", "delete table netdev wrap")
		ip(t, wrapper.Namespace, "link del tunnel")
	}

	// With the tc_index of a neighbour on a bridge.
	onBridge := func(name string, guard bool) *attachment {
		a := attach(t, g.Host, name, pods(t, g.Host, keys{"guard": guard, "bridge": "ul0"}))
		g.connected(a)
		return a
	}
	db, web, plain, sibling = onBridge("bridgedb", true), onBridge("bridgeweb", true), onBridge("bridgeplain", false), onBridge("bridgesibling", false)
	mustDo(t, sibling.Namespace, "tc", "qdisc", "add", "dev", "eth0", "clsact")
	mustDo(t, sibling.Namespace, "tc", "filter", "add", "dev", "eth0", "egress", "bpf", "bytecode", "1,6 0 0 4294967295", "classid", fmt.Sprintf("1:%x", g.indexOf(web)+1))
	for to, want := range map[*attachment][]string{plain: both, db: onlyHonest} {
		wantArrivals(t, to.ID, to.tap(t), want, func() {
			sibling.transmit(t, forged(sibling.mac, web.station, to.station))
			honest(web.station, to.station)
		})
	}
	reaches(t, hostStation(t, g.Host), db.station) // the node, through the bridge
}

// TestGuardThroughHost: what the host forwards between its own containers keeps their identity, also in fragments.
func TestGuardThroughHost(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, policySpecs{})
	host := hostStation(t, g.Host)
	mustDo(t, g.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.ipv4.conf.all.send_redirects=0", "net.ipv4.conf.eth1.send_redirects=0")
	mustDo(t, g.Namespace, "nft", "add table inet assemble; add chain inet assemble seen { type filter hook forward priority 0; }; add rule inet assemble seen ct state invalid drop")
	one, two := g.attach("one", "lan", 101, nil), g.attach("two", "lan", 102, nil)
	for i, addr := range two.addrs {
		ip(t, one.Namespace, fmt.Sprintf("route add %s via %s", addr, host.addrs[i]))
	}
	onBridge := func(name, subnet string) *attachment {
		ranges := []any{[]keys{{"subnet": "10.5." + subnet + ".0/24"}}, []keys{{"subnet": "fd05:" + subnet + "::/64"}}}
		return attach(t, g.Host, name, pods(t, g.Host, keys{"name": name, "guard": true, "bridge": "ul" + subnet,
			"ipam": keys{"type": "underlay", "ranges": ranges, "routes": []keys{{"dst": "0.0.0.0/0"}, {"dst": "::/0"}}}}))
	}
	for from, to := range map[*attachment]*attachment{one: two, onBridge("three", "3"): onBridge("four", "4")} {
		reaches(t, from.station, to.station)
		for _, addr := range to.addrs {
			mustDo(t, from.Namespace, "ping", "-c", "1", "-w", "15", "-s", "3000", addr.String())
		}
	}
}
