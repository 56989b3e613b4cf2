package ipvlan_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// ipvlanLAN has two containers on h1 and one on h2, all with the same mode and flag.
type ipvlanLAN struct {
	*e2etest.LAN
	mode, flag         string
	c1, c2, c3, s1, s2 e2etest.Station // s1 and s2 are the hosts themselves
	capture            *lab.Capture    // on h2
}

// These tests check all combinations of mode and flag with packets.
func TestIpvlanL2(t *testing.T) {
	testutil.Require(t, "ipvlan", "iptables")
	t.Parallel()
	eachFlag(t, "l2")
}

func TestIpvlanL3(t *testing.T) {
	testutil.Require(t, "ipvlan", "iptables")
	t.Parallel()
	eachFlag(t, "l3")
}

func TestIpvlanL3S(t *testing.T) {
	testutil.Require(t, "ipvlan", "iptables")
	t.Parallel()
	eachFlag(t, "l3s")
}

func eachFlag(t *testing.T, mode string) {
	t.Helper()
	for _, flag := range []string{"bridge", "private", "vepa"} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			b := &ipvlanLAN{LAN: e2etest.NewIpvlanLAN(t, mode), mode: mode, flag: flag}
			conf := e2etest.IpvlanConf(t, b.H1, mode, flag, nil)
			b.s1, b.s2, b.capture = e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2), e2etest.CaptureH2(t, b.LAN)
			b.c1, b.c2 = e2etest.Attach(t, b.H1, "c1", conf).Station, e2etest.Attach(t, b.H1, "c2", conf).Station
			b.c3 = e2etest.Attach(t, b.H2, "c3", e2etest.IpvlanConf(t, b.H2, mode, flag, nil)).Station

			who := map[string]e2etest.Station{"c1": b.c1, "c2": b.c2, "c3": b.c3, "s1": b.s1}
			count(t, b.H1, who)
			b.reach(t)
			b.arp(t)
			b.hooks(t, who)
			b.firewall(t)
			if mode != "l2" && flag == "bridge" {
				b.masquerade(t)
			}
			b.broadcast(t)
			b.reflect(t)
		})
	}
}

// reach checks that all containers reach the other host and its container. This proves
// that the failing pings, between containers of h1 or between a container and its own
// host, fail because of the mode.
func (b *ipvlanLAN) reach(t *testing.T) {
	t.Helper()
	for _, c := range []e2etest.Station{b.c1, b.c2} {
		if c.MAC != b.s1.MAC {
			t.Errorf("MAC of %s is %s, of the parent %s", c.ID, c.MAC, b.s1.MAC)
		}
		e2etest.Reaches(t, c, b.s2)
	}
	e2etest.PingBoth(t, b.c1, b.c3)
	e2etest.Reaches(t, b.s1, b.c3)
	strangers := e2etest.BothWays(b.c1, b.s1)
	if b.flag == "bridge" {
		e2etest.PingBoth(t, b.c1, b.c2)
	} else {
		strangers = slices.Concat(strangers, e2etest.BothWays(b.c1, b.c2))
	}
	if b.mode == "l2" {
		e2etest.Reaches(t, b.s2, b.c1)
		e2etest.NoReplies(t, strangers...)
		return
	}
	// Containers do not respond to ARP or neighbour solicitations.
	e2etest.RouteBehind(t, b.H2, b.H1, "dev eth1", "dev eth1")
	e2etest.NoReplies(t, append(strangers, [2]e2etest.Station{b.s2, b.c1})...)
	e2etest.RouteBehind(t, b.H2, b.H1, "via 192.0.2.1", "via 2001:db8::1")
	e2etest.Reaches(t, b.s2, b.c1)
}

// arp checks the other host's capture: only in l2 does a container announce its address
// by ARP and neighbour discovery.
func (b *ipvlanLAN) arp(t *testing.T) {
	t.Helper()
	for _, saying := range []string{
		fmt.Sprintf("tell %s", b.c1.Addrs[0]), fmt.Sprintf("arp reply %s is-at %s", b.c1.Addrs[0], b.s1.MAC),
		fmt.Sprintf("icmp6 adv %s", b.c1.Addrs[1]),
	} {
		said := slices.ContainsFunc(b.capture.Frames(), func(f lab.Frame) bool { return strings.HasSuffix(f.String(), saying) })
		if said != (b.mode == "l2") {
			t.Errorf("capture has %q: %v", saying, said)
		}
	}
}

// broadcast checks that in l2 broadcast and multicast reach all containers, whatever the
// flag is. In l3 and l3s they pass in neither direction.
func (b *ipvlanLAN) broadcast(t *testing.T) {
	t.Helper()
	e2etest.Exec(t, b.c2.Namespace, "sysctl", "-qw", "net.ipv4.icmp_echo_ignore_broadcasts=0")
	inside, err := b.c2.Capture(t.Context(), "eth0")
	if err != nil {
		t.Fatal(err)
	}
	// The container's replies show what it received: in l3s, packets bypass the capture
	// on the link.
	answers := func(f lab.Frame) bool {
		s := f.String()
		return f.Outgoing && (strings.HasSuffix(s, fmt.Sprintf("%s > %s: icmp reply", b.c2.Addrs[0], b.s2.Addrs[0])) ||
			strings.HasSuffix(s, fmt.Sprintf("%s > %s: icmp6 reply", b.c2.Addrs[1], b.s2.Addrs[1])))
	}
	fromC1, fromS2 := e2etest.SendBroadcast(t, b.c1, "eth0"), e2etest.SendBroadcast(t, b.s2, lab.Parent)
	if b.mode == "l2" {
		for _, frame := range fromC1 {
			e2etest.WaitFrame(t, inside, frame)
			e2etest.WaitFrame(t, b.capture, frame)
		}
		for _, frame := range fromS2 {
			e2etest.WaitFrame(t, inside, frame)
		}
	} else {
		e2etest.WaitFrame(t, b.capture, fromS2[0]) // the host sends it to the network
		for _, f := range slices.Concat(b.capture.Frames(), inside.Frames()) {
			if s := f.String(); slices.Contains(fromC1, s) || answers(f) {
				t.Errorf("broadcast from %s, or to %s: %s", b.c1.ID, b.c2.ID, s)
			}
		}
		e2etest.Reaches(t, b.s2, b.c2)
	}
	ctx, cancel := context.WithTimeout(t.Context(), e2etest.Soon)
	defer cancel()
	if _, err := inside.Wait(ctx, answers); err != nil {
		t.Errorf("replies of %s: %v", b.c2.ID, err)
	}
}

// reflect makes the network send frames of the host back to it. Only then do containers
// of one host reach each other with the flag vepa, and never with private.
func (b *ipvlanLAN) reflect(t *testing.T) {
	t.Helper()
	if b.mode == "l2" {
		e2etest.SetHairpin(t, b.H1, true)
	} else {
		e2etest.Exec(t, b.H2.Namespace, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1",
			"net.ipv4.conf.all.send_redirects=0", "net.ipv4.conf."+lab.Parent+".send_redirects=0")
		e2etest.RouteBehind(t, b.H1, b.H1, "via 192.0.2.2", "via 2001:db8::2")
	}
	switch b.flag {
	case "private":
		e2etest.NoReplies(t, e2etest.BothWays(b.c1, b.c2)...)
	case "vepa":
		e2etest.PingBoth(t, b.c1, b.c2)
		e2etest.PingBoth(t, b.c1, b.s1)
	}
	e2etest.Reaches(t, b.c1, b.s2)
}
