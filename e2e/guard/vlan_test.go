//go:build vlan

// These tests need a kernel with 802.1q, and with connection tracking on bridges: see `make test-debian`.

package guard_test

import (
	"net"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestGuardVLAN: guard works on a VLAN interface, beside containers without a VLAN.
func TestGuardVLAN(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	at := func(h *lab.Host, name string, vlan int) *e2etest.Attachment {
		return e2etest.Attach(t, h, name, e2etest.Conf(t, h, e2etest.Keys{"guard": true, "vlan": vlan}))
	}
	red1, red2, red3 := at(b.H1, "red1", 100), at(b.H1, "red2", 100), at(b.H2, "red3", 100)
	plain1, plain3 := at(b.H1, "plain1", 0), at(b.H2, "plain3", 0)
	e2etest.PingBoth(t, red1.Station, red2.Station)
	e2etest.PingBoth(t, red1.Station, red3.Station)
	e2etest.PingBoth(t, plain1.Station, plain3.Station)
	e2etest.WantIsolated(t, red1.Station, plain1.Station)
	e2etest.WantIsolated(t, red1.Station, plain3.Station)
	e2etest.OnlyEgress(t, b.H1, red1)
	e2etest.Reaches(t, red1.Station, red3.Station)
	e2etest.NoReply(t, red3.Station, red1.Station)

	// A new ledger knows that containers use the VLAN interface.
	e2etest.DeleteLedger(t, b.H1)
	at(b.H1, "red4", 100).Del()
	e2etest.Reaches(t, red1.Station, red3.Station)
}

// TestGuardBridge: policies apply to a fragment that netfilter assembles on a bridge, and sends again as a new packet.
func TestGuardBridge(t *testing.T) {
	t.Parallel()
	h := e2etest.NewLAN(t).H1
	e2etest.Exec(t, h.Namespace, "nft", "add table bridge tracked; add chain bridge tracked from { type filter hook forward priority 0; }; "+
		"add rule bridge tracked from ct state invalid drop")
	conf := e2etest.HostgwConf(t, h, e2etest.Keys{"guard": true, "bridge": "ul0"})
	bad, victim := e2etest.Attach(t, h, "bad", conf), e2etest.Attach(t, h, "victim", conf)
	mac := func(s e2etest.Station) net.HardwareAddr { m, _ := net.ParseMAC(s.MAC); return m }
	fragment := e2etest.Ethernet(mac(victim.Station), mac(bad.Station), unix.ETH_P_IPV6, ipv6(bad.Addrs[1], victim.Addrs[1], 44,
		[]byte{17, 0, 0, 0, 0, 0, 0, 9}, e2etest.UDP(9, 9999, "attack fragment."+strings.Repeat("x", 1280)))) // netfilter drops smaller ones
	receives := func() bool {
		c, err := victim.Capture(t.Context(), "eth0")
		e2etest.WantOK(t, "capture", err)
		e2etest.WantOK(t, "fragment", bad.Do(func() error { return e2etest.SendRaw("eth0", [][]byte{fragment}) }))
		e2etest.Reaches(t, e2etest.HostStation(t, h), victim.Station)
		return len(e2etest.Heard(c.Close())) > 0
	}
	if !receives() {
		t.Error("without a policy, a container receives no fragment")
	}
	e2etest.OnlyEgress(t, h, victim)
	if receives() {
		t.Error("a container that accepts no connections receives a fragment")
	}
}

// TestGuardNewParent: containers stay connected, with and without VLAN, when their parent is created anew.
func TestGuardNewParent(t *testing.T) {
	t.Parallel()
	g := newGuardedHost(t, nil)
	create := func() { e2etest.IP(t, g.Namespace, "link add up0 up type veth peer name up1", "link set up1 up") }
	attach := func(name, master string, vlan int) *e2etest.Attachment {
		return e2etest.Attach(t, g.Host, name, e2etest.Conf(t, g.Host, e2etest.Keys{"guard": true, "master": master, "vlan": vlan}))
	}
	create()
	pairs := [][2]*e2etest.Attachment{{attach("a", "up0", 0), attach("b", "up1", 0)}, {attach("c", "up0", 7), attach("d", "up1", 7)}}
	e2etest.IP(t, g.Namespace, "link del up0")
	create()
	for _, p := range pairs {
		e2etest.Eventually(t, p[0].ID+" reaches "+p[1].ID, func() bool {
			_, err := p[0].Exec(t.Context(), "ping", "-n", "-q", "-c", "1", "-w", "1", p[1].Addrs[0].String())
			return err == nil
		})
		e2etest.Eventually(t, "CHECK succeeds", func() bool { return p[0].CNI.Check(t.Context(), p[0].Conf, p[0].Runtime) == nil })
	}
}
