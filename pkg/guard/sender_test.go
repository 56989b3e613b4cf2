package guard

import (
	"encoding/binary"
	"net/netip"
	"slices"
	"testing"

	"golang.org/x/sys/unix"
)

// routedTo returns the frame in which a router returns a packet of one station to an address of another.
func (s station) routedTo(to station, d datagram) []byte {
	d.peer = s.Addresses[0].Addr().String()
	return to.frame(d, false)
}

// TestClaimedAddress: a packet with the address of a neighbour passes only if the neighbour has given it to a router.
func TestClaimedAddress(t *testing.T) {
	for name, otherSubnet := range map[string]bool{"one subnet": false, "two subnets": true} {
		t.Run(name, func(t *testing.T) {
			g, _, all := newStations(t, func(e *Endpoint) {
				if otherSubnet && e.MAC[5] == 2 {
					e.Addresses[0] = netip.MustParsePrefix("198.51.100.2/24")
				}
			})
			web, db := all[0], all[1]
			hears := func(port uint16) bool {
				return db.passes(g.programs.FromNetwork, db.Parent.Index, web.routedTo(db, message(port, 53, "")))
			}
			if hears(1) {
				t.Error("a packet passes that was never sent")
			}
			web.run("to the router", []step{out(message(2, 53, "").with(db.Addresses[0].Addr().String(), 0)), out(message(3, 53, "").with("203.0.113.1", 0))})
			if returned, other, translated := hears(2), hears(1), hears(3); !returned || other || translated != otherSubnet {
				t.Errorf("passes: the packet itself %t, one from another port %t, one after a translation %t", returned, other, translated)
			}
		})
	}
}

// TestClaimedByRedirect: a redirect of IPv6 changes the neighbour entry of its target, and the next hop of its destination.
func TestClaimedByRedirect(t *testing.T) {
	_, _, all := newStations(t)
	redirect := func(target, destination string) datagram {
		body := slices.Concat([]byte{137, 7: 0}, netip.MustParseAddr(target).AsSlice(), netip.MustParseAddr(destination).AsSlice())
		return datagram{peer: "fe80::1", hopLimit: 255, protocol: unix.IPPROTO_ICMPV6, payload: body}
	}
	all[0].run("redirects", []step{
		in(redirect("fe80::2", "2001:db8:f::1")), notIn(redirect("2001:db8::2", "2001:db8:f::1")), notIn(redirect("fe80::2", "2001:db8::2")),
	})
}

// TestAllowedPrefix: a prefix in allowedAddresses does not make a container its neighbour.
func TestAllowedPrefix(t *testing.T) {
	g, h, all := newStations(t)
	bad := all[0]
	l, err := h.LinkByName("ul3")
	must(t, err)
	bad.Index, bad.MAC, bad.Addresses, bad.Allowed = l.Index, []byte{2, 0, 0, 0, 0, 3}, prefixes("192.0.2.3/24"), prefixes("192.0.2.0/24")
	must(t, g.Set(h, bad.Endpoint))
	for source, want := range map[string]bool{"192.0.2.77": true, "192.0.2.1": false} {
		frame := all[1].frame(message(7, 9, "").with(source, 0), false)
		copy(frame[6:], bad.MAC)
		if bad.passes(g.programs.FromContainer, bad.Index, frame) != want {
			t.Errorf("from %s: passes is %t", source, !want)
		}
	}
}

// TestAnycastGateway: a container may not use the virtual MAC of a gateway that sends no VRRP.
func TestAnycastGateway(t *testing.T) {
	g, _, all := newStations(t, func(e *Endpoint) { e.Allowed = prefixes("192.0.2.250/32") })
	one := all[0]
	var w writer
	g.updateParent(&w, uint32(one.Parent.Index), func(p *bpfParent) error { p.Since = 0; return nil }) // it has listened long enough
	must(t, w.err)
	sendsAs := func(vrid byte) bool {
		frame := one.frame(message(7, 9, ""), true)
		copy(frame[6:], []byte{0, 0, 0x5e, 0, 1, vrid})
		return one.passes(g.programs.FromContainer, one.Index, frame)
	}
	gateway := []byte{0, 0, 0x5e, 0, 1, 1}
	reply := slices.Concat(one.MAC, gateway, binary.BigEndian.AppendUint16(nil, unix.ETH_P_ARP), []byte{0, 1, 8, 0, 6, 4, 0, 2},
		gateway, []byte{192, 0, 2, 254}, one.MAC, []byte{192, 0, 2, 1})
	if !one.passes(g.programs.FromNetwork, one.Parent.Index, reply) || sendsAs(1) || !sendsAs(2) {
		t.Errorf("the container may use the MAC of the gateway: %t; another one: %t", sendsAs(1), sendsAs(2))
	}
}
