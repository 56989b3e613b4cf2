package guard

import (
	"encoding/binary"
	"errors"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// station is a guarded container whose frames the tests give to the programs themselves.
type station struct {
	t *testing.T
	g *Guard
	Endpoint
}

// newStations returns two containers on one parent, 192.0.2.1 and .2, and 2001:db8::1 and ::2.
func newStations(t *testing.T, change ...func(*Endpoint)) (g *Guard, h *rtnl.Handle, all [2]station) {
	t.Helper()
	_, g, h, link := newHost(t)
	for i, name := range []string{"ul1", "ul2"} {
		e := Endpoint{Index: link(name).Index, Parent: link("eth1"), MAC: []byte{2, 0, 0, 0, 0, byte(i + 1)},
			Addresses: prefixes("192.0.2."+name[2:]+"/24", "2001:db8::"+name[2:]+"/64")}
		for _, f := range change {
			f(&e)
		}
		must(t, g.Set(h, e))
		all[i] = station{t, g, e}
	}
	return g, h, all
}

// isolate gives the stations a policy in both directions, with these rules.
func isolate(all [2]station, rules ...Rule) {
	p := Policies{Rules: make(map[Rule]struct{}), Endpoints: make(map[int]EndpointPolicy)}
	for _, r := range rules {
		p.Rules[r] = struct{}{}
	}
	for _, s := range all {
		p.Endpoints[s.Index] = EndpointPolicy{Ingress: true, Egress: true}
	}
	must(all[0].t, all[0].g.SetPolicies(p, nil))
}

var (
	anyIngress = Rule{}
	anyEgress  = Rule{Egress: true}
)

// datagram is an IP packet between a station and a peer.
type datagram struct {
	peer     string // 192.0.2.50 if empty
	protocol byte
	payload  []byte
	hopLimit byte   // 64 if 0
	offset   uint16 // flags and offset of an IPv4 fragment
	// to replaces the address of the station in what it receives.
	to string
}

func (s station) frame(d datagram, egress bool) []byte {
	peer := netip.MustParseAddr("192.0.2.50")
	if d.peer != "" {
		peer = netip.MustParseAddr(d.peer)
	}
	own := s.Addresses[0].Addr()
	if peer.Is6() {
		own = s.Addresses[1].Addr()
	}
	macs, source, destination := slices.Concat([]byte{2, 0, 0, 0, 0, 50}, s.MAC), own, peer
	if !egress {
		if d.to != "" {
			own = netip.MustParseAddr(d.to)
		}
		macs, source, destination = slices.Concat(s.MAC, []byte{2, 0, 0, 0, 0, 50}), peer, own
	}
	if d.hopLimit == 0 {
		d.hopLimit = 64
	}
	be := binary.BigEndian
	header := slices.Concat([]byte{0x86, 0xdd, 0x60, 0, 0, 0}, be.AppendUint16(nil, uint16(len(d.payload))), []byte{d.protocol, d.hopLimit})
	if peer.Is4() {
		header = slices.Concat([]byte{8, 0, 0x45, 0}, be.AppendUint16(nil, uint16(20+len(d.payload))), []byte{0, 1}, be.AppendUint16(nil, d.offset), []byte{d.hopLimit, d.protocol, 0, 0})
	}
	return slices.Concat(macs, header, source.AsSlice(), destination.AsSlice(), d.payload)
}

// passes runs a program on a frame at a link.
func (s station) passes(program *ebpf.Program, index int, frame []byte) bool {
	s.t.Helper()
	return s.passesAs(program, [11]uint32{10: uint32(index)}, frame) // up to ifindex
}

// passesAs is passes with the beginning of a struct __sk_buff.
func (s station) passesAs(program *ebpf.Program, context any, frame []byte) bool {
	s.t.Helper()
	const shot = 2
	verdict, err := program.Run(&ebpf.RunOptions{Data: frame, Context: context})
	must(s.t, err)
	return verdict != shot
}

func (s station) sends(d datagram) bool {
	s.t.Helper()
	return s.passes(s.g.programs.FromContainer, s.Index, s.frame(d, true))
}

func (s station) receives(d datagram) bool {
	s.t.Helper()
	return s.passes(s.g.programs.FromNetwork, s.Parent.Index, s.frame(d, false))
}

func (s station) state() State {
	s.t.Helper()
	state, _, err := s.g.State(s.Index)
	must(s.t, err)
	return state
}

func (s station) dropped(reason bpfReason) (n uint64) {
	for _, d := range s.state().Drops {
		if d.Reason == reasons[reason] {
			n = d.Count
		}
	}
	return n
}

// Flags of TCP.
const finFlag, synFlag, rstFlag, ackFlag = 0x01, 0x02, 0x04, 0x10

func segment(from, to uint16, flags byte, sequence, acknowledgement uint32, data string) datagram {
	be := binary.BigEndian
	h := be.AppendUint32(be.AppendUint32(be.AppendUint16(be.AppendUint16(nil, from), to), sequence), acknowledgement)
	return datagram{protocol: unix.IPPROTO_TCP, payload: slices.Concat(h, []byte{0x50, flags, 0xff, 0xff, 0, 0, 0, 0}, []byte(data))}
}

func message(from, to uint16, data string) datagram {
	be := binary.BigEndian
	h := be.AppendUint16(be.AppendUint16(be.AppendUint16(nil, from), to), uint16(8+len(data)))
	return datagram{protocol: unix.IPPROTO_UDP, payload: append(h, "\x00\x00"+data...)}
}

// control returns a message of ICMP, ICMPv6 or IGMP, with zeros up to its length.
func control(protocol byte, length int, start ...byte) datagram {
	return datagram{protocol: protocol, payload: append(start, make([]byte, length-len(start))...)}
}

func (d datagram) with(peer string, hopLimit byte) datagram {
	d.peer, d.hopLimit = peer, hopLimit
	return d
}

// step is a packet in a direction, and whether it passes.
type step struct {
	egress, passes bool
	datagram
}

func out(d datagram) step    { return step{true, true, d} }
func in(d datagram) step     { return step{false, true, d} }
func notOut(d datagram) step { return step{true, false, d} }
func notIn(d datagram) step  { return step{false, false, d} }

func (s station) run(name string, steps []step) {
	s.t.Helper()
	for i, st := range steps {
		pass := s.receives
		if st.egress {
			pass = s.sends
		}
		if pass(st.datagram) != st.passes {
			s.t.Errorf("%s: packet %d: passes is %t", name, i, !st.passes)
		}
	}
}

// accepted is the handshake of a connection from a port of the peer to port 80.
func accepted(port uint16, more ...step) []step {
	return append([]step{
		in(segment(port, 80, synFlag, 1000, 0, "")), out(segment(80, port, synFlag|ackFlag, 5000, 1001, "")), in(segment(port, 80, ackFlag, 1001, 5001, "")),
	}, more...)
}

func dhcp(from, to uint16, transaction string) datagram {
	return message(from, to, "\x01\x01\x06\x00"+transaction+strings.Repeat("\x00", 20)+"\x02\x00\x00\x00\x00\x01")
}

// TestPolicy: what passes policies that allow flows in one direction or in none.
func TestPolicy(t *testing.T) {
	const icmp, icmpv6, igmp = unix.IPPROTO_ICMP, unix.IPPROTO_ICMPV6, unix.IPPROTO_IGMP
	_, _, all := newStations(t)
	one := all[0]
	ping := func(kind, id byte) datagram { return control(icmp, 8, kind, 0, 0, 0, 0, id) }
	unreachable := func(about datagram, sent bool) datagram {
		return datagram{protocol: icmp, payload: append([]byte{3, 3, 7: 0}, one.frame(about, sent)[14:]...)}
	}
	later := func(peer string) datagram {
		return datagram{peer: peer, protocol: unix.IPPROTO_UDP, offset: 100, payload: make([]byte, 8)}
	}
	solicitation := control(icmpv6, 24, 135)
	advertisement := control(icmpv6, 24, slices.Concat([]byte{136, 7: 0}, one.Addresses[1].Addr().AsSlice())...)
	toGroup := message(4000, 1900, "")
	toGroup.to = "239.255.255.250"
	for _, tt := range []struct {
		name  string
		rules []Rule
		steps []step
	}{
		{"an accepted connection", []Rule{anyIngress}, accepted(1, out(segment(80, 1, ackFlag, 5001, 1001, "data")))},
		{"a refused connection", []Rule{anyIngress}, []step{in(segment(2, 81, synFlag, 1, 0, "")), out(segment(81, 2, rstFlag|ackFlag, 0, 2, ""))}},
		{"a SYN of the container on an accepted connection", []Rule{anyIngress}, accepted(3, notOut(segment(80, 3, synFlag, 1, 0, "")))},
		{"segments of no connection", []Rule{anyIngress}, []step{
			notOut(segment(80, 4, ackFlag, 1, 1, "")), notOut(segment(80, 4, synFlag|ackFlag, 1, 1, "")), notOut(segment(80, 4, rstFlag, 1, 0, "")),
		}},
		{"a handshake that was displaced", []Rule{anyIngress}, []step{in(segment(5, 80, ackFlag, 1, 1, "data")), out(segment(80, 5, ackFlag, 1, 5, ""))}},
		{"an echo reply answers its request only", []Rule{anyEgress}, []step{out(ping(8, 1)), in(ping(0, 1)), notIn(ping(0, 2)), notIn(ping(8, 1)), notIn(ping(13, 0))}},
		{"errors about a flow", []Rule{anyEgress}, []step{
			out(message(7, 9, "")), in(unreachable(message(7, 9, ""), true)), notIn(unreachable(message(8, 9, ""), true)), notIn(unreachable(message(9, 7, ""), false)),
		}},
		{"the same flow without its rule", nil, []step{notOut(message(7, 9, "")), notIn(message(9, 7, "")), notIn(unreachable(message(7, 9, ""), true))}},
		{"later fragments", []Rule{anyEgress}, []step{
			notIn(later("192.0.2.51")), out(later("192.0.2.51")), out(message(7, 9, "").with("192.0.2.51", 0)), in(later("192.0.2.51")), notIn(later("192.0.2.52")),
		}},
		{"later fragments without rules", nil, []step{notIn(later("192.0.2.53")), notOut(later("192.0.2.53"))}},
		{"answers to a search of the container", []Rule{anyEgress}, []step{
			out(message(4000, 1900, "").with("239.255.255.250", 0)), in(message(5000, 4000, "")),
			notIn(message(5000, 4001, "")), notIn(message(5000, 4000, "").with("198.51.100.1", 0)), notIn(segment(5000, 4000, synFlag, 1, 0, "")),
			out(message(4002, 137, "").with("192.0.2.255", 0)), in(message(137, 4002, "")),
			out(message(4003, 137, "").with("192.0.2.254", 0)), notIn(message(137, 4003, "")),
		}},
		{"answers to a search of the peer", []Rule{anyIngress}, []step{in(toGroup), out(message(6000, 4000, "")), notOut(message(6000, 4001, ""))}},
		{"IGMP and MLD", nil, []step{
			out(control(igmp, 8, 0x16).with("239.1.1.1", 1)), notOut(control(igmp, 8, 0x16).with("239.1.1.1", 2)), notOut(control(igmp, 8, 0x16).with("", 1)),
			notOut(control(igmp, 8, 0x13).with("239.1.1.1", 1)),
			out(control(icmpv6, 24, 131).with("ff05::2", 1)), notOut(control(icmpv6, 24, 131).with("2001:db8::50", 1)),
		}},
		{"neighbour discovery", nil, []step{
			out(solicitation.with("2001:db8::50", 255)), out(solicitation.with("ff02::1:ff00:50", 255)), out(solicitation.with("fe80::50", 255)),
			notOut(solicitation.with("2001:db8:f::50", 255)), notOut(solicitation.with("ff0e::50", 255)),
			in(advertisement.with("2001:db8::50", 255)), notIn(advertisement.with("2001:db8::50", 254)), notIn(control(icmpv6, 1000, 136).with("2001:db8::50", 255)),
			in(control(icmpv6, 16, 134).with("fe80::50", 255)), notIn(control(icmpv6, 16, 134).with("2001:db8::50", 255)),
			// A neighbour in another subnet of the link.
			notOut(advertisement.with("2001:db8:e::50", 255)), in(solicitation.with("2001:db8:e::50", 255)), out(advertisement.with("2001:db8:e::50", 255)),
		}},
		{"DHCP", nil, []step{
			notIn(dhcp(67, 68, "abcd")), notOut(dhcp(68, 67, "abcd")), out(dhcp(68, 67, "abcd").with("255.255.255.255", 0)),
			in(dhcp(67, 68, "abcd")), notIn(dhcp(67, 68, "efgh")), notIn(dhcp(67, 68, "abcd").with("198.51.100.1", 0)),
			notOut(dhcp(546, 547, "abcd").with("2001:db8::50", 0)), out(dhcp(546, 547, "abcd").with("ff02::1:2", 0)),
			in(dhcp(547, 546, "abcd").with("fe80::50", 0)), notIn(dhcp(547, 546, "abcd").with("2001:db8:f::50", 0)),
		}},
	} {
		isolate(all, tt.rules...)
		one.run(tt.name, tt.steps)
	}
}

// waitFor waits until a condition holds, which a timer of a few seconds brings about.
func waitFor(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !holds(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("not within a minute: %s", what)
		}
	}
}

// TestTimeouts: a flow ends by itself when it has been silent for the time of its state, and not before.
func TestTimeouts(t *testing.T) {
	g, _, all := newStations(t)
	one, two := all[0], all[1]
	isolate(all, anyIngress, anyEgress)
	const day = 86400
	ownFIN := func(port uint16) step { return out(segment(80, port, finFlag|ackFlag, 5001, 1001, "")) }
	cases := []struct {
		name    string
		seconds uint32
		steps   []step
	}{
		{"established", 5 * day, accepted(0)},
		{"RST of a stranger", 5 * day, accepted(1, in(segment(1, 80, rstFlag, 900_000, 0, "")))},
		{"RST of the peer", 10, accepted(2, in(segment(2, 80, rstFlag, 1001, 0, "")))},
		{"RST behind data", 10, accepted(3, in(segment(3, 80, ackFlag, 1001, 5001, "data")), in(segment(3, 80, rstFlag, 1005, 0, "")))},
		{"RST that the container ignores", 5 * day, accepted(4, in(segment(4, 80, rstFlag, 1001, 0, "")), out(segment(80, 4, ackFlag, 5001, 1001, "")))},
		{"RST of the container", 10, accepted(5, out(segment(80, 5, rstFlag, 5001, 0, "")))},
		{"a peer that is gone", 300, accepted(6, out(segment(80, 6, ackFlag, 5001, 1001, "data")))},
		{"acknowledged data", 5 * day, accepted(7, out(segment(80, 7, ackFlag, 5001, 1001, "data")), in(segment(7, 80, ackFlag, 1001, 5005, "")))},
		{"FIN of a stranger", 5 * day, accepted(8, in(segment(8, 80, finFlag|ackFlag, 1<<30, 5001, "")))},
		{"one FIN", 3600, accepted(9, ownFIN(9), in(segment(9, 80, ackFlag, 1001, 5002, "")))},
		{"two FINs", 10, accepted(10, ownFIN(10), in(segment(10, 80, finFlag|ackFlag, 1001, 5002, "")))},
		{"the same ports again", 5 * day, accepted(11, slices.Concat([]step{ownFIN(11), in(segment(11, 80, finFlag|ackFlag, 1001, 5002, ""))}, accepted(11))...)},
		{"SYN without an answer", 30, []step{out(segment(80, 12, synFlag, 1, 0, ""))}},
		{"datagram without an answer", 30, []step{out(message(80, 13, ""))}},
		{"datagram with an answer", 30, []step{out(message(80, 14, "")), in(message(14, 80, ""))}},
		{"datagrams of an older flow", 120, []step{out(message(80, 15, ""))}},
		{"RST on an older connection", 3600, []step{in(segment(16, 80, rstFlag, 900_000, 0, ""))}},
	}
	for port, protocol := range map[uint16]uint32{15: unix.IPPROTO_UDP, 16: unix.IPPROTO_TCP} { // as Seed adds them
		must(t, g.restoreFlow(bpfSavedFlow{
			Key: bpfFlowKey{Index: uint32(one.Index), Protocol: uint16(protocol), Local: toAddress(one.Addresses[0].Addr()), LocalPort: swap(80),
				Remote: toAddress(netip.MustParseAddr("192.0.2.50")), RemotePort: swap(port)},
			State: bpfFlowState{Seen: monotonic(), Answered: true},
		}))
	}
	for _, tt := range cases {
		one.run(tt.name, tt.steps)
	}
	flows, err := entries[bpfFlowKey, bpfFlow](g.maps.Flows)
	if err != nil || len(flows) != len(cases) {
		t.Fatalf("%d flows of %d: %v", len(flows), len(cases), err)
	}
	// The other station gets two copies of each: one that is about to end, and one that has two more minutes.
	const early, late = 1, 2
	for key, flow := range flows {
		for port, left := range map[uint16]uint32{early: 1, late: 120} {
			key.Index, key.LocalPort = uint32(two.Index), port
			earlier := flow.State.Seen - (monotonic() - cases[swap(key.RemotePort)].seconds + left)
			flow.State.Began, flow.State.Seen = flow.State.Began-earlier, flow.State.Seen-earlier
			must(t, g.restoreFlow(bpfSavedFlow{Key: key, State: flow.State}))
		}
	}
	waitFor(t, "half of the copies end", func() bool { return two.state().Flows <= len(cases) })
	flows, err = entries[bpfFlowKey, bpfFlow](g.maps.Flows)
	must(t, err)
	left := 0
	for key := range flows {
		if key.Index == uint32(two.Index) && key.LocalPort == early {
			t.Errorf("%s: the flow outlasts its timeout", cases[swap(key.RemotePort)].name)
		} else if key.Index == uint32(two.Index) {
			left++
		}
	}
	if left != len(cases) {
		t.Errorf("%d flows have ended too early", len(cases)-left)
	}
}

// TestFullTable: the container with the most flows gets no more. Its old ones stay, as do its other direction and its neighbour.
func TestFullTable(t *testing.T) {
	const size, half = 4096, (4096 - 4096/16) / 2
	defer func(f func() uint32) { flowTableSize = f }(flowTableSize)
	flowTableSize = func() uint32 { return size }
	g, _, all := newStations(t)
	greedy, modest := all[0], all[1]
	isolate(all, anyIngress, anyEgress)
	greedy.run("before", accepted(1))
	opened := 0
	for port := range uint16(2 * size) {
		if greedy.sends(segment(port+1000, 443, synFlag, 1, 0, "")) && greedy.receives(segment(443, port+1000, synFlag|ackFlag, 1, 2, "")) {
			opened++
		}
	}
	if full := greedy.dropped(bpfReasonFLOW_TABLE_FULL); opened != half || full != 2*size-half {
		t.Errorf("%d flows were opened and %d dropped for a full table of %d", opened, full, size)
	}
	isolate(all, anyEgress, Rule{Protocol: unix.IPPROTO_TCP, Port: 80, PortBits: 16})
	greedy.run("old flows", []step{in(segment(443, 1000, ackFlag, 2, 2, "data")), out(segment(80, 1, ackFlag, 5001, 1001, "data"))})
	greedy.run("inbound", accepted(2))
	modest.run("neighbour", append(accepted(1), out(segment(1000, 443, synFlag, 1, 0, "")), in(segment(443, 1000, synFlag|ackFlag, 1, 2, ""))))
	if count, limit, err := g.Flows(); count != half+4 || limit != size || err != nil {
		t.Errorf("%d flows of %d, %v", count, limit, err)
	}
	problems, err := g.problems(1000)
	if len(problems) != 1 || !strings.Contains(problems[0], "the flow table has 1924 of 4096 entries") || err != nil {
		t.Errorf("problems %q, %v", problems, err)
	}
}

// TestLastEntries: many greedy containers, one after the other, leave a new one its first flows.
func TestLastEntries(t *testing.T) {
	const size = 4096
	defer func(f func() uint32) { flowTableSize = f }(flowTableSize)
	flowTableSize = func() uint32 { return size }
	g, _, all := newStations(t)
	isolate(all, anyEgress)
	// The count of the first station begins again, as that of another container.
	for round := range 7 {
		must(t, g.maps.FlowCounts.Put(uint32(all[0].Index), &bpfFlowCount{}))
		for port := uint16(2000); all[0].sends(message(port, uint16(round+1000), "")); port++ {
		}
	}
	opened := 0
	for all[1].sends(message(uint16(opened+1000), 9, "")) {
		opened++
	}
	if opened != 64 {
		t.Errorf("a new container gets %d flows", opened)
	}
}

// TestSeed: a first policy applies when the connections of its container are read, also if that fails, and each call does at least one.
func TestSeed(t *testing.T) {
	g, _, all := newStations(t)
	must(t, g.SetPolicies(Policies{Seed: true, Endpoints: map[int]EndpointPolicy{all[0].Index: {Egress: true}, all[1].Index: {Egress: true}}}, nil))
	for want := 2; ; want-- {
		open := 0
		for _, s := range all {
			if s.sends(message(7, 9, "")) {
				open++
			}
		}
		if open != want {
			t.Fatalf("%d containers can send, want %d", open, want)
		}
		if want == 0 {
			break
		}
		if done, err := g.Seed(func(int) (*netns.NS, error) { return nil, os.ErrPermission }, 0); done != (want == 1) || !errors.Is(err, os.ErrPermission) {
			t.Errorf("with %d left: done is %t, %v", want, done, err)
		}
	}
}

// TestHandshakes: forged SYNs take no room in the table.
func TestHandshakes(t *testing.T) {
	_, _, all := newStations(t)
	isolate(all, anyIngress)
	for port := range uint16(1000) {
		all[0].run("flood", append(accepted(port)[:2], in(segment(port, 80, ackFlag, 1001, 77, "")), out(segment(80, port, rstFlag, 77, 0, ""))))
	}
	if n := all[0].state().Flows; n != 0 {
		t.Errorf("%d flows", n)
	}
}

// TestDeletedPins: the kernel cancels the timers of a table without a pin. The flows stay, and get new timers with the next Load.
func TestDeletedPins(t *testing.T) {
	_, _, h, link := newHost(t)
	runDir := t.TempDir()
	g, err := Load(t.Context(), runDir)
	must(t, err)
	one := station{t, g, Endpoint{Index: link("ul1").Index, Parent: link("eth1"), MAC: []byte{2, 0, 0, 0, 0, 1}, Addresses: prefixes("192.0.2.1/24")}}
	must(t, g.Set(h, one.Endpoint))
	isolate([2]station{one, one}, anyIngress)
	one.run("before", slices.Concat(accepted(1), accepted(2, in(segment(2, 80, rstFlag, 1001, 0, "")))))
	g.Close()
	must(t, os.RemoveAll(dirOf(runDir)))
	one.g, err = Load(t.Context(), runDir)
	must(t, err)
	defer one.g.Close()
	one.run("after", []step{out(segment(80, 1, ackFlag, 5001, 1001, "data"))})
	waitFor(t, "the closed flow ends", func() bool {
		flows, err := entries[bpfFlowKey, bpfFlow](one.g.maps.Flows)
		must(t, err)
		return len(flows) == 1 && one.state().Flows == 1
	})
}

// TestOwner: an address loses the identity of its container when that is gone, with or without a DEL. Its flows end with a DEL.
func TestOwner(t *testing.T) {
	for _, withDEL := range []bool{true, false} {
		t.Run(map[bool]string{true: "DEL", false: "no DEL"}[withDEL], func(t *testing.T) {
			g, h, all := newStations(t)
			db, web := all[0], all[1]
			address := NetworkPrefix{Prefix: hostPrefix(web.Addresses[0].Addr())}
			port := func(identity uint32, n uint16) Rule {
				return Rule{Identity: identity, Egress: true, Protocol: unix.IPPROTO_UDP, Port: n, PortBits: 16}
			}
			must(t, g.SetPolicies(Policies{
				Identities: map[NetworkPrefix]uint32{address: 1}, Owners: map[NetworkPrefix]Owner{address: {web.Index, 2}},
				Rules:     map[Rule]struct{}{port(1, 1): {}, port(2, 2): {}},
				Endpoints: map[int]EndpointPolicy{db.Index: {Egress: true}},
			}, nil))
			to := func(from, port uint16) datagram { return message(from, port, "").with("192.0.2.2", 0) }
			db.run("before", []step{out(to(7, 1)), notOut(to(7, 2))})
			if withDEL {
				must(t, g.Delete(h, web.Index))
				db.run("old flow", []step{notOut(to(7, 1))})
			} else {
				must(t, h.DeleteLink(web.Index))
			}
			db.run("after", []step{notOut(to(8, 1)), out(to(8, 2))})
		})
	}
}

// TestClusterIPs: a container that may reach every address cannot have another node translate a cluster IP.
func TestClusterIPs(t *testing.T) {
	g, _, all := newStations(t, func(e *Endpoint) { e.HostAccess = true })
	isolated, open := all[0], all[1]
	must(t, g.SetPolicies(Policies{Rules: map[Rule]struct{}{anyEgress: {}}, ClusterIPs: prefixes("10.96.0.0/16", "fd00:96::/112"),
		Endpoints: map[int]EndpointPolicy{isolated.Index: {Egress: true}, open.Index: {}}}, nil))
	for peer, isClusterIP := range map[string]bool{"10.96.0.1": true, "fd00:96::1": true, "10.97.0.1": false, "fd00:97::1": false} {
		d := segment(40000, 80, synFlag, 1, 0, "").with(peer, 64)
		toHost := slices.Concat(isolated.Parent.MAC, isolated.frame(d, true)[6:])
		if isolated.sends(d) == isClusterIP || !open.sends(d) || !isolated.passes(g.programs.FromContainer, isolated.Index, toHost) {
			t.Errorf("%s: want it to pass to the host, without a policy, and to another machine unless it is a cluster IP", peer)
		}
	}
}
