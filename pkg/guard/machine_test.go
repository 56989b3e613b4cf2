package guard

import (
	"errors"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// newMachine returns the port of a virtual machine, and a container beside it.
func newMachine(t *testing.T, change ...func(*Endpoint)) (h *rtnl.Handle, machine, neighbour station) {
	t.Helper()
	_, h, all := newStations(t, append(change, func(e *Endpoint) { e.Machine = e.MAC[5] == 1 })...)
	return h, all[0], all[1]
}

func asStandby(e *Endpoint) { e.Standby = true }

func (s station) sendsFrame(frame []byte) bool {
	s.t.Helper()
	return s.passes(s.g.programs.FromContainer, s.Index, frame)
}

// hears gives the parent a frame of the network.
func (s station) hears(frame []byte) bool {
	s.t.Helper()
	return s.passes(s.g.programs.FromNetwork, s.Parent.Index, frame)
}

func (s station) wantActive(when string, want bool) {
	s.t.Helper()
	if active, err := s.g.IsActive(s.Index); active != want || err != nil || s.state().Passive == want {
		s.t.Errorf("%s: active is %t, %v", when, active, err)
	}
}

// changed returns a copy of a frame with other bytes at an offset.
func changed(frame []byte, at int, b ...byte) []byte {
	frame = slices.Clone(frame)
	copy(frame[at:], b)
	return frame
}

// spendBudgets leaves a station no budget for an hour.
func (s station) spendBudgets() {
	until := (uint64(monotonic()) + 3600) * 1e9
	must(s.t, put(s.g.maps.Activities, uint32(s.Index), &bpfActivity{SentUntil: until, BroadcastUntil: until, LinkUntil: until}, ebpf.UpdateExist))
}

// TestStandby: only the machine's own RARP activates a standby, whatever its policies and limits.
func TestStandby(t *testing.T) {
	h, machine, neighbour := newMachine(t, asStandby, func(e *Endpoint) { e.Rate = 1e6 })
	rarp := announcement(machine.MAC)
	machine.run("standby", []step{notOut(message(7, 9, "")), notIn(message(9, 7, ""))})
	for _, at := range []int{0, 11, 15, 16, 18, 19, 21, 27, 28, 37, 41} { // each field
		if machine.sendsFrame(changed(rarp, at, 9)) {
			t.Errorf("a RARP with another byte %d passes", at)
		}
	}
	machine.hears(rarp)
	must(t, machine.g.Set(h, machine.Endpoint))
	machine.wantActive("before its RARP", false)
	neighbour.wantActive("a container", true)
	fromMachine := changed(machine.routedTo(neighbour, message(7, 9, "")), 6, machine.MAC...)
	if !neighbour.hears(fromMachine) {
		t.Error("a neighbour does not get what the machine sends on another host")
	}

	isolate([2]station{machine, machine})
	machine.spendBudgets()
	if first, second := machine.sendsFrame(rarp), machine.sendsFrame(rarp); !first || second {
		t.Errorf("without a budget, the first RARP passes: %t; the second: %t", first, second)
	}
	must(t, machine.g.Set(h, machine.Endpoint))
	machine.wantActive("after its RARP", true)
	if neighbour.hears(fromMachine) {
		t.Error("the network can send as a machine of this host")
	}
	must(t, machine.g.SetActive(machine.Index, false))
	must(t, machine.g.Delete(h, machine.Index))
	if _, err := machine.g.IsActive(machine.Index); !errors.Is(err, ErrNoEndpoint) || sizes(t, machine.g)["passive"] != 0 {
		t.Errorf("after Delete: %v, entries %v", err, sizes(t, machine.g))
	}
	if neighbour.g.SetActive(neighbour.Index, false) == nil || neighbour.g.SetMigrating(neighbour.Index, true) == nil {
		t.Error("a container counts as a machine")
	}
}

// TestYield: a port yields only while it migrates, and only to the network. Only the machine makes it active again.
func TestYield(t *testing.T) {
	h, machine, neighbour := newMachine(t, func(e *Endpoint) {
		e.AllowedMACs, e.EtherTypes = []MACRange{{[6]byte{2, 0, 0, 0, 0, 0}, 40}}, []uint16{unix.ETH_P_RARP}
	})
	g, rarp := machine.g, announcement(machine.MAC)
	machine.hears(rarp)
	machine.wantActive("without a migration", true)

	must(t, g.SetMigrating(machine.Index, true))
	must(t, g.Set(h, machine.Endpoint))
	if neighbour.sendsFrame(rarp) {
		t.Error("a neighbour sends the RARP of the machine")
	}
	neighbour.sendsFrame(changed(rarp, 6, neighbour.MAC...))
	neighbour.passes(g.programs.FromHost, machine.Parent.Index, rarp) // as a macvlan without guard
	machine.hears(changed(rarp, 6, peerMAC...))
	machine.hears(changed(rarp, 21, 4))
	machine.wantActive("after frames of others", true)

	machine.hears(rarp)
	machine.wantActive("after the RARP", false)
	ofBridge := changed(machine.frame(message(7, 9, ""), true), 11, 9)
	if machine.sendsFrame(ofBridge) || machine.sends(dhcp(68, 67, "abcd")) || !machine.receives(message(9, 7, "")) {
		t.Error("want that the pod and the agent send nothing, and the network still reaches the port")
	}
	machine.wantActive("after frames of the pod", false)
	machine.run("the machine is still here", []step{out(message(7, 9, ""))})
	machine.wantActive("after a frame of the machine", true)

	must(t, g.SetActive(machine.Index, false))
	machine.hears(rarp)
	machine.run("the agent knows that it has left", []step{notOut(message(7, 9, ""))})
	must(t, errors.Join(g.SetMigrating(machine.Index, false), g.SetActive(machine.Index, true)))
	machine.hears(rarp)
	machine.wantActive("after the migration", true)
}

// TestQueuedFrames: what leaves the queue of a port after the machine has left does not bring it back. Its answer does.
func TestQueuedFrames(t *testing.T) {
	_, machine, _ := newMachine(t, func(e *Endpoint) { e.Rate = 100 }) // the queue lasts for 20 minutes
	must(t, machine.g.SetMigrating(machine.Index, true))
	machine.hears(announcement(machine.MAC))
	machine.run("queued", []step{notOut(message(7, 9, ""))})
	machine.wantActive("after a queued frame", false)
	machine.sendsFrame(slices.Concat(peerMAC, machine.MAC, words(unix.ETH_P_ARP, 1, unix.ETH_P_IP, 0x0604, 2), machine.MAC, []byte{192, 0, 2, 1}, peerMAC, make([]byte, 4)))
	machine.wantActive("after its answer", true)
}

// TestPodOfMachine: what the bridge in the pod sends by itself is dropped, and is no attack.
func TestPodOfMachine(t *testing.T) {
	_, machine, _ := newMachine(t)
	for _, d := range []datagram{control(unix.IPPROTO_ICMPV6, 28, 143).with("ff02::16", 1), control(unix.IPPROTO_ICMPV6, 8, 133).with("ff02::2", 255), message(7, 9, "")} {
		machine.sendsFrame(changed(machine.frame(d, true), 11, 9))
	}
	machine.sendsFrame(changed(changed(machine.frame(dhcp(67, 68, "abcd"), true), 11, 9), 26, 169, 254, 75, 10))
	if own, forged := machine.dropped(bpfReasonPOD_OF_MACHINE), machine.dropped(bpfReasonSOURCE_MAC); own != 3 || forged != 1 {
		t.Errorf("%d frames count as those of the pod, and %d as forged", own, forged)
	}
}

// TestAdoption: a connection that has begun on another host goes on if the policies allow it in one direction.
func TestAdoption(t *testing.T) {
	_, machine, neighbour := newMachine(t)
	both := [2]station{machine, neighbour}
	to80 := Rule{Protocol: unix.IPPROTO_TCP, Port: 80, PortBits: 16}
	from81 := Rule{Egress: true, Protocol: unix.IPPROTO_TCP, Port: 81, PortBits: 16}
	data := func(from, to uint16) datagram { return segment(from, to, ackFlag, 1, 1, "data") }
	isolate(both, to80, from81)
	neighbour.run("a container", []step{notOut(data(80, 1)), notIn(data(81, 2))})
	machine.run("strangers", []step{in(data(1, 80)), in(data(81, 2)), out(segment(2, 81, rstFlag, 1, 0, ""))})
	if n := machine.state().Flows; n != 0 {
		t.Errorf("segments of strangers have added %d flows", n)
	}
	machine.run("adoption", []step{
		out(data(80, 1)), in(data(1, 80)), in(data(81, 2)), out(data(2, 81)), out(data(80, 81)),
		notOut(data(81, 3)), notIn(data(80, 3)), notOut(data(3, 80)), notIn(data(3, 81)),
		notOut(segment(80, 4, synFlag, 1, 0, "")), notOut(segment(80, 4, synFlag|ackFlag, 1, 1, "")), notIn(segment(81, 4, synFlag, 1, 0, "")),
		notOut(segment(80, 1, synFlag, 1, 0, "")), notIn(segment(81, 2, synFlag, 1, 0, "")),
		in(datagram{protocol: unix.IPPROTO_ICMP, payload: append([]byte{3, 4, 7: 0}, machine.frame(data(80, 1), true)[14:]...)}),
	})
	isolate(both, from81)
	machine.run("without the inbound rule", []step{notOut(data(80, 1)), notIn(data(1, 80)), in(data(81, 2)), out(data(80, 81))})
	isolate(both, to80)
	machine.run("without the outbound rule", []step{notOut(data(2, 81)), notIn(data(81, 2)), in(data(81, 80))})
	machine.run("a SYN shows the direction", accepted(81))
	isolate(both, from81)
	machine.run("a known direction", []step{notOut(data(80, 81))})
	isolate(both, Rule{Egress: true, Protocol: unix.IPPROTO_UDP})
	machine.run("UDP", []step{notIn(message(53, 7, "")), out(message(7, 53, "")), in(message(53, 7, ""))})
}

// TestLinkLocal: a machine gets one random link-local address, unless another station has it.
func TestLinkLocal(t *testing.T) {
	const own, other, router = "fe80::1234:5678:9abc:def0", "fe80::2234:5678:9abc:def0", "fe80::3234:5678:9abc:def0"
	_, machine, neighbour := newMachine(t)
	// sendsAs reports whether a datagram leaves as it is. A probe may take its place.
	sendsAs := func(s station, source string) bool {
		frame := changed(s.frame(message(7, 9, "").with("fe80::50", 0), true), 22, netip.MustParseAddr(source).AsSlice()...)
		run := ebpf.RunOptions{Data: frame, DataOut: make([]byte, 512), Context: [11]uint32{10: uint32(s.Index)}}
		const shot = 2
		verdict, err := s.g.programs.FromContainer.Run(&run)
		must(t, err)
		return verdict != shot && slices.Equal(run.DataOut, frame)
	}
	// endProbe sets when the time is over in which the owner of an address answers the probe.
	endProbe := func(at uint64) {
		activity, _, err := lookup[bpfActivity](machine.g.maps.Activities, uint32(machine.Index))
		must(t, err)
		activity.LinkLocalFrom = at
		must(t, put(machine.g.maps.Activities, uint32(machine.Index), &activity, ebpf.UpdateExist))
	}
	advertise := func(kind byte, address string) {
		d := control(unix.IPPROTO_ICMPV6, 24, slices.Concat([]byte{kind, 7: 0}, netip.MustParseAddr(address).AsSlice())...).with(address, 255)
		d.to = "ff02::1"
		machine.hears(changed(machine.frame(d, false), 0, 0x33, 0x33, 0, 0, 0, 1))
	}
	advertise(134, router)
	for address, want := range map[string]bool{own: true, router: false, "fe80::1": false, "fe80::ff:fe00:2": false, "fe80::5054:ff:fe01:203": false, "fe80:1::1234:0:0:1": false} {
		before := sendsAs(machine, address)
		endProbe(0)
		if after := sendsAs(machine, address); before || after != want || sendsAs(neighbour, address) != (address == "fe80::ff:fe00:2") {
			t.Errorf("%s passes before the probe: %t; afterwards: %t; or a container gets it", address, before, after)
		}
	}
	sendsAs(machine, other)
	if endProbe(1 << 62); sendsAs(machine, other) || machine.dropped(bpfReasonTENTATIVE) != 1 {
		t.Error("the machine does not wait for answers to the probe")
	}
	advertise(136, other)
	endProbe(0)
	if sendsAs(machine, other) {
		t.Error("the machine has an address that its owner has defended")
	}
	endProbe(0)
	if !sendsAs(machine, other) || sendsAs(machine, own) {
		t.Error("want that the machine has the address for which it has probed last, and no other")
	}
}

// TestLessor: under closed policies, a container gets, renews and releases a lease, also from a server behind a relay, and gains nothing else.
func TestLessor(t *testing.T) {
	const server, relay = "198.51.100.1", "192.0.2.254"
	g, _, all := newStations(t, func(e *Endpoint) { e.DHCPClient = true })
	one := all[0]
	isolate(all)
	discover := changed(one.frame(dhcp(68, 67, "abcd").with("255.255.255.255", 0), true), 26, 0, 0, 0, 0)
	if !one.sendsFrame(changed(discover, 0, broadcastMAC...)) {
		t.Error("the first request is dropped")
	}
	offer := dhcp(67, 68, "abcd").with(relay, 0)
	offer.to = "192.0.2.77"
	one.run("before the lease", []step{in(offer), notOut(dhcp(68, 67, "efgh").with(server, 0)), notOut(dhcp(68, 67, "efgh").with("0.0.0.0", 0))})
	must(t, g.ExtendLease(one.Index, netip.MustParseAddr(server), time.Now().Add(time.Hour)))
	one.run("renewal", []step{
		notIn(dhcp(67, 68, "efgh").with(server, 0)), out(dhcp(68, 67, "efgh").with(server, 0)), in(dhcp(67, 68, "efgh").with(server, 0)),
		notOut(dhcp(68, 67, "efgh").with(relay, 0)), notOut(dhcp(69, 67, "efgh").with(server, 0)), notOut(dhcp(68, 53, "efgh").with(server, 0)),
		notOut(segment(68, 67, synFlag, 1, 0, "").with(server, 0)), notIn(dhcp(67, 68, "ijkl").with(server, 0)),
	})
}

// TestLeaseEnd: after the end of its lease, a container can only ask for the address.
func TestLeaseEnd(t *testing.T) {
	g, _, all := newStations(t, func(e *Endpoint) { e.LeaseEnd = time.Now().Add(-time.Minute) })
	one := all[0]
	arp := func(from ...byte) []byte {
		return slices.Concat(broadcastMAC, one.MAC, words(unix.ETH_P_ARP, 1, unix.ETH_P_IP, 0x0604, 1), one.MAC, from, make([]byte, 6), []byte{192, 0, 2, 1})
	}
	one.run("ended", []step{notOut(message(7, 9, "")), out(dhcp(68, 67, "abcd").with("255.255.255.255", 0))})
	if one.sendsFrame(arp(192, 0, 2, 1)) || !one.sendsFrame(arp(0, 0, 0, 0)) || one.dropped(bpfReasonLEASE_ENDED) != 2 {
		t.Error("want that it can probe for the address, and not claim it")
	}
	must(t, g.ExtendLease(one.Index, netip.Addr{}, time.Now().Add(time.Hour)))
	one.run("extended", []step{out(message(7, 9, ""))})
}
