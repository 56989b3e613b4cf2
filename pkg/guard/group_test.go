package guard

import (
	"encoding/binary"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// multicast returns the frame of a packet that the station sends to an IPv4 group.
func (s station) multicast(d datagram) []byte {
	frame, group := s.frame(d, true), netip.MustParseAddr(d.peer).As4()
	copy(frame, []byte{1, 0, 0x5e, group[1] & 0x7f, group[2], group[3]})
	return frame
}

// report sends an IGMPv3 report with a record of a type for each of some groups, from 239.0.0.0 on.
func (s station) report(kind byte, first, n int) {
	s.t.Helper()
	payload := binary.BigEndian.AppendUint16([]byte{0x22, 5: 0}, uint16(n))
	for i := first; i < first+n; i++ {
		payload = append(payload, kind, 0, 0, 0, 239, 0, byte(i>>8), byte(i))
	}
	if !s.passes(s.g.programs.FromContainer, s.Index, s.multicast(datagram{peer: "224.0.0.22", protocol: unix.IPPROTO_IGMP, hopLimit: 1, payload: payload})) {
		s.t.Fatal("the report is dropped")
	}
}

// TestMemberships: a container that joins more groups than its quota gets all, and takes nothing from others. Delete leaves none.
func TestMemberships(t *testing.T) {
	const toInclude, toExclude = 3, 4
	g, h, all := newStations(t)
	greedy, modest := all[0], all[1]
	for first := 0; first < 1000; first += 100 {
		greedy.report(toExclude, first, 100)
	}
	greedy.report(toInclude, 0, 100)
	if s := greedy.state(); len(s.Groups) != 900 || s.AllGroups {
		t.Errorf("%d groups, want 900; all: %t", len(s.Groups), s.AllGroups)
	}
	greedy.report(toExclude, 2000, 150)
	if s := greedy.state(); len(s.Groups) != 1024 || !s.AllGroups {
		t.Errorf("%d groups, want the quota; all: %t", len(s.Groups), s.AllGroups)
	}
	modest.report(toExclude, 7, 1)
	must(t, g.Delete(h, greedy.Index))
	if s, n := modest.state(), sizes(t, g)["memberships"]; !slices.Equal(s.Groups, []netip.Addr{netip.MustParseAddr("239.0.0.7")}) || s.AllGroups || n != 1 {
		t.Errorf("the other container has %v of %d memberships; all: %t", s.Groups, n, s.AllGroups)
	}
}

// TestBroadcastRate: broadcasts that use up their budget leave that of IGMP, and groups with members have none.
func TestBroadcastRate(t *testing.T) {
	g, _, all := newStations(t)
	one := all[0]
	sends := func(frame []byte) bool { return one.passes(g.programs.FromContainer, one.Index, frame) }
	if !sends(one.multicast(message(7, 9, "").with("224.0.0.251", 0))) {
		t.Error("the first broadcast is dropped")
	}
	activity, _, err := lookup[bpfActivity](g.maps.Activities, uint32(one.Index))
	must(t, err)
	activity.BroadcastUntil += 3600e9 // as if it had sent those of an hour
	must(t, g.maps.Activities.Put(uint32(one.Index), &activity))
	disguised := one.multicast(message(7, 9, "").with("239.1.1.1", 0))
	copy(disguised, "\xff\xff\xff\xff\xff\xff")
	if sends(one.multicast(message(7, 9, "").with("224.0.0.251", 0))) || sends(disguised) {
		t.Error("a broadcast passes beyond the budget")
	}
	one.report(4, 1, 1)
	if !sends(one.multicast(message(7, 9, "").with("239.1.1.1", 0))) {
		t.Error("a stream has a limit")
	}
}

// TestSegmentationRate: the limits count the frames that offload makes of a packet.
func TestSegmentationRate(t *testing.T) {
	g, _, all := newStations(t, func(e *Endpoint) { e.Rate = 1000 })
	one := all[0]
	// sends returns by how many seconds the packet has moved the two limits.
	sends := func(frame []byte, size uint32) (bytes, broadcasts float64) {
		must(t, g.maps.Activities.Put(uint32(one.Index), &bpfActivity{}))
		var before unix.Timespec
		must(t, unix.ClockGettime(unix.CLOCK_MONOTONIC, &before))
		one.passesAs(g.programs.FromContainer, [45]uint32{10: uint32(one.Index), 44: size}, frame) // up to gso_size
		a, _, err := lookup[bpfActivity](g.maps.Activities, uint32(one.Index))
		must(t, err)
		return float64(int64(a.SentUntil)-before.Nano()) / 1e9, float64(int64(a.BroadcastUntil)-before.Nano()) / 1e9
	}
	data := strings.Repeat("x", 3000)
	if seconds, _ := sends(one.frame(segment(7, 9, ackFlag, 1, 1, data), true), 1); seconds < 3000*55/1000 {
		t.Errorf("3,000 frames of 55 bytes count as %.0f bytes", seconds*1000)
	}
	if _, seconds := sends(one.multicast(message(7, 9, data).with("224.0.0.251", 0)), 10); seconds < 0.3 {
		t.Errorf("300 broadcasts count as %.0f", seconds*1000)
	}
}

// TestBacklog: the host says when a broadcast has more copies than the kernel queues.
func TestBacklog(t *testing.T) {
	g, _, _ := newStations(t)
	for _, tt := range []struct {
		backlog    int
		overflowed bool
		want       int
	}{{2, false, 1}, {3, false, 0}, {0, false, 0}, {3, true, 1}, {0, true, 1}, {128, true, 0}} {
		if tt.overflowed {
			must(t, g.maps.Drops.Put(&bpfDropKey{Index: 1, Reason: bpfReasonBACKLOG}, uint64(1)))
		}
		problems, err := g.problems(tt.backlog)
		if len(problems) != tt.want || err != nil || tt.want > 0 && !strings.Contains(problems[0], "sysctl -w net.core.netdev_max_backlog=128") {
			t.Errorf("%+v: %q, %v", tt, problems, err)
		}
	}
}
