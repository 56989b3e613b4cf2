package macvlan_test

import (
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// After ADD, the container announces its addresses by gratuitous ARP, as a request and a
// reply because some hosts accept only one of them, and by an unsolicited neighbour
// advertisement with the override flag (RFC 5227 2.3, RFC 5944 4.6, RFC 4861 7.2.6).
func TestAnnouncements(t *testing.T) {
	t.Parallel()
	for _, detection := range []string{"fast", "off"} {
		t.Run(detection, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			capture := e2etest.CaptureH2(t, b)
			c1 := e2etest.Attach(t, b.H1, "c1", e2etest.Conf(t, b.H1, e2etest.Keys{"conflictDetection": detection}))
			v4, v6 := c1.Addrs[0], c1.Addrs[1]
			const everyone, allNodes = "ff:ff:ff:ff:ff:ff", "33:33:00:00:00:01"

			request := e2etest.WaitFrame(t, capture, fmt.Sprintf("%s > %s: arp who-has %s tell %s", c1.MAC, everyone, v4, v4))
			reply := e2etest.WaitFrame(t, capture, fmt.Sprintf("%s > %s: arp reply %s is-at %s", c1.MAC, everyone, v4, c1.MAC))
			advertisement := e2etest.WaitFrame(t, capture, fmt.Sprintf("%s > %s: %s > ff02::1: icmp6 adv %s", c1.MAC, allNodes, v6, v6))

			// Hardware type, protocol type, lengths, operation; sender; target.
			own := c1.MAC + " " + v4.String()
			wantFields(t, "request", arpFields(request), "0001080006040001", own, "00:00:00:00:00:00 "+v4.String())
			wantFields(t, "reply", arpFields(reply), "0001080006040002", own, own)
			// Hop limit; type and code; flags: override only; option with the target's
			// link-layer address; the checksum over the whole packet is 0.
			p := advertisement.Payload()
			got := []string{fmt.Sprint(p[7]), fmt.Sprintf("%x", p[40:42]), fmt.Sprintf("%x", p[44:48]), fmt.Sprintf("%x", p[64:]), fmt.Sprint(icmp6Sum(p))}
			wantFields(t, "advertisement", got, "255", "8800", "20000000", "0201"+strings.ReplaceAll(c1.MAC, ":", ""), "0")

			// A probe precedes the announcement only with conflict detection.
			probe := slices.IndexFunc(capture.Frames(), func(f lab.Frame) bool {
				return strings.HasSuffix(f.String(), fmt.Sprintf("arp who-has %s tell 0.0.0.0", v4))
			})
			claim := slices.IndexFunc(capture.Frames(), func(f lab.Frame) bool { return f.String() == request.String() })
			if asked := probe >= 0 && probe < claim; asked != (detection == "fast") {
				t.Errorf("probe is frame %d, request %d", probe, claim)
			}
		})
	}
}

func arpFields(f lab.Frame) []string {
	p := f.Payload()
	who := func(at int) string {
		addr, _ := netip.AddrFromSlice(p[at+6 : at+10])
		return net.HardwareAddr(p[at:at+6]).String() + " " + addr.String()
	}
	return []string{fmt.Sprintf("%x", p[:8]), who(8), who(18)}
}

func wantFields(t *testing.T, what string, got []string, want ...string) {
	t.Helper()
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("fields of the %s (-want +got):\n%s", what, diff)
	}
}

// icmp6Sum returns the checksum over an IPv6 packet with its pseudo header (RFC 8200
// 8.1). It is 0 if the packet's own checksum is right.
func icmp6Sum(packet []byte) uint16 {
	body := packet[40:]
	sum := uint32(len(body)) + 58
	for part := slices.Concat(packet[8:40], body); len(part) > 1; part = part[2:] {
		sum += uint32(binary.BigEndian.Uint16(part))
	}
	for sum > 0xffff {
		sum = sum>>16 + sum&0xffff
	}
	return ^uint16(sum)
}

// Announcements replace a neighbour entry for a previous owner of the address, whatever
// state the entry has.
func TestAnnouncementReplacesNeighbours(t *testing.T) {
	t.Parallel()
	for _, state := range []string{"reachable", "stale"} {
		t.Run(state, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			for _, a := range []string{"192.0.2.10", "2001:db8::10"} {
				e2etest.Exec(t, b.H2.Namespace, "ip", "neigh", "replace", a, "lladdr", e2etest.MAC1, "nud", state, "dev", lab.Parent)
			}
			c1 := e2etest.Attach(t, b.H1, "c1", e2etest.Conf(t, b.H1, nil))
			for _, a := range c1.Addrs {
				e2etest.Eventually(t, "h2 has a neighbour entry for the container at "+a.String(), func() bool {
					return strings.Contains(e2etest.Exec(t, b.H2.Namespace, "ip", "neigh", "show", a.String(), "dev", lab.Parent), c1.MAC)
				})
			}
			e2etest.Reaches(t, e2etest.HostStation(t, b.H2), c1.Station)
		})
	}
}

// Containers on a bridge announce their addresses, too. With another IPAM plugin, the next container that gets an address has another MAC.
func TestBridgeReplacesNeighbours(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	conf := e2etest.HostgwConf(t, h, e2etest.Keys{"bridge": "ul0"})
	c1 := e2etest.Attach(t, h, "c1", conf)
	const v4, v6 = "10.5.1.77", "fd05:0:0:1::77"
	for _, a := range []string{v4, v6} {
		e2etest.IP(t, c1.Namespace, "neigh replace "+a+" lladdr "+e2etest.MAC1+" nud reachable dev eth0")
	}
	c2 := e2etest.Attach(t, h, "c2", conf, [2]string{"IP", v4 + "," + v6})
	for _, a := range []string{v4, v6} {
		e2etest.Eventually(t, "c1 has a neighbour entry for c2 at "+a, func() bool {
			return strings.Contains(e2etest.Exec(t, c1.Namespace, "ip", "neigh", "show", a, "dev", "eth0"), c2.MAC)
		})
	}
}

// assignToContainer adds addresses to a container on h1 that IPAM has not allocated to
// it.
func assignToContainer(addrs ...string) func(*testing.T, *e2etest.LAN) string {
	return func(t *testing.T, b *e2etest.LAN) string {
		t.Helper()
		c0 := e2etest.Attach(t, b.H1, "c0", e2etest.Conf(t, b.H1, nil))
		for _, a := range addrs {
			e2etest.Exec(t, c0.Namespace, "ip", "addr", "add", a, "dev", "eth0", "nodad")
		}
		return c0.MAC
	}
}

// conflict is an ADD of c1 on h1 while other machines use addresses of its range.
type conflict struct {
	name string
	conf e2etest.Keys
	args [][2]string
	// make assigns addresses of h1's range elsewhere and returns the text that identifies
	// the user in the quarantine's reason, such as its MAC.
	make        func(t *testing.T, b *e2etest.LAN) string
	want        []string // addresses of c1; empty if ADD fails
	quarantined []string
	least       time.Duration // minimum duration of ADD
	missed      int           // LANs on which fast detection has missed a conflict
}

// If an address is in use without a ledger record, ADD quarantines it and allocates the
// next one. If the address was requested, ADD fails.
func TestProbeConflict(t *testing.T) {
	t.Parallel()
	off, thorough := e2etest.Keys{"conflictDetection": "off"}, e2etest.Keys{"conflictDetection": "thorough"}
	const least = 3 * time.Second // RFC 5227: two intervals of one second between three probes, and two seconds after the last
	tests := []conflict{
		{name: "no conflict", make: e2etest.AssignToH2(), want: []string{"192.0.2.10", "2001:db8::10"}},
		{name: "IPv4", make: e2etest.AssignToH2("192.0.2.10/24"), want: []string{"192.0.2.11", "2001:db8::11"}, quarantined: []string{"192.0.2.10"}},
		{name: "IPv6", make: e2etest.AssignToH2("2001:db8::10/64"), want: []string{"192.0.2.11", "2001:db8::11"}, quarantined: []string{"2001:db8::10"}},
		{name: "one after the other", conf: thorough, make: e2etest.AssignToH2("192.0.2.10/24", "192.0.2.11/24", "2001:db8::12/64"),
			want: []string{"192.0.2.13", "2001:db8::13"}, quarantined: []string{"192.0.2.10", "192.0.2.11", "2001:db8::12"}},
		{name: "another container", conf: thorough, make: assignToContainer("192.0.2.11/24", "2001:db8::12/64"),
			want: []string{"192.0.2.13", "2001:db8::13"}, quarantined: []string{"192.0.2.11", "2001:db8::12"}},
		{name: "source mode", conf: e2etest.Keys{"mode": "source", "conflictDetection": "thorough"}, make: e2etest.AssignToH2("192.0.2.10/24", "2001:db8::11/64"),
			want: []string{"192.0.2.12", "2001:db8::12"}, quarantined: []string{"192.0.2.10", "2001:db8::11"}},
		{name: "thorough, ipvlan with guard", conf: e2etest.Keys{"conflictDetection": "thorough", "type": "ipvlan", "guard": true}, make: e2etest.AssignToH2("192.0.2.10/24"),
			want: []string{"192.0.2.11", "2001:db8::11"}, quarantined: []string{"192.0.2.10"}, least: least},
		{name: "off", conf: off, make: e2etest.AssignToH2("192.0.2.10/24", "2001:db8::10/64"), want: []string{"192.0.2.10", "2001:db8::10"}},
		{name: "requested IPv4", conf: thorough, args: [][2]string{{"IP", "192.0.2.15"}}, make: e2etest.AssignToH2("192.0.2.15/24"), quarantined: []string{"192.0.2.15"}},
		{name: "requested IPv6", conf: thorough, args: [][2]string{{"IP", "2001:db8::15"}}, make: e2etest.AssignToH2("2001:db8::15/64"), quarantined: []string{"2001:db8::15"}},
		{name: "requested, off", conf: off, args: [][2]string{{"IP", "192.0.2.15"}}, make: e2etest.AssignToH2("192.0.2.15/24"), want: []string{"192.0.2.15", "2001:db8::10"}},
		{name: "thorough, no conflict", conf: thorough, make: e2etest.AssignToH2(), want: []string{"192.0.2.10", "2001:db8::10"}, least: least},
		{name: "thorough", conf: thorough, make: e2etest.AssignToH2("192.0.2.10/24"),
			want: []string{"192.0.2.11", "2001:db8::11"}, quarantined: []string{"192.0.2.10"}, least: least},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			test.run(t, e2etest.Keys{"type": "macvlan"})
		})
	}
}

func (test conflict) run(t *testing.T, more e2etest.Keys) {
	t.Helper()
	b := e2etest.NewLAN(t)
	who := test.make(t, b)
	c1, rt := e2etest.NewContainer(t, b.H1, "c1")
	rt.Args = test.args
	before := e2etest.RemainsOf(t, b.H1, c1)

	began := time.Now()
	result, err := b.H1.CNI(e2etest.Ours).Add(t.Context(), e2etest.Conf(t, b.H1, e2etest.Merged(more, test.conf)), rt)
	took := time.Since(began)
	after := e2etest.RemainsOf(t, b.H1, c1)
	// A busy machine delivers replies too late for fast detection.
	if test.conf["conflictDetection"] == nil && len(after.Quarantined) < len(test.quarantined) && test.missed < 4 {
		test.missed++
		test.run(t, more)
		return
	}
	if took < test.least {
		t.Errorf("ADD took %v, want %v at least", took, test.least)
	}
	e2etest.WantQuarantined(t, b.H1, who, test.quarantined)
	for _, a := range e2etest.ReadRecords(t, b.H1).Attachments { // the agent reads that
		if off := test.conf["conflictDetection"] == "off"; a.ConflictDetectionOff != off {
			t.Errorf("the ledger has conflictDetectionOff: %t", a.ConflictDetectionOff)
		}
	}
	if len(test.want) == 0 {
		code := uint(e2etest.CodeConflict)
		if len(test.quarantined) == 0 {
			code = e2etest.CodeTryAgain
		}
		e2etest.WantError(t, err, code, test.quarantined...)
		e2etest.WantUndone(t, before, after, test.quarantined...)
	} else if err != nil {
		t.Error(err)
	} else if diff := cmp.Diff(test.want, addressesOf(result)); diff != "" {
		t.Errorf("addresses (-want +got):\n%s", diff)
	}
}

// Two hosts with separate ledgers and the same ranges detect each other's addresses, and
// their containers have different MACs.
func TestProbeSameRanges(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	// The kernel queues broadcasts to macvlan children, which on a busy machine takes too
	// long for fast detection.
	conf := e2etest.Conf(t, b.H1, e2etest.Keys{"conflictDetection": "thorough"})
	c1, c2 := e2etest.Attach(t, b.H1, "c1", conf), e2etest.Attach(t, b.H2, "c2", conf)
	got := [][]string{e2etest.Strings(c1.Addrs), e2etest.Strings(c2.Addrs)}
	want := [][]string{{"192.0.2.10", "2001:db8::10"}, {"192.0.2.11", "2001:db8::11"}}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("addresses (-want +got):\n%s", diff)
	}
	e2etest.PingBoth(t, c1.Station, c2.Station)
}

// addressesOf returns the addresses of a result, without prefix lengths.
func addressesOf(result *current.Result) (addrs []string) {
	for _, ip := range result.IPs {
		addrs = append(addrs, ip.Address.IP.String())
	}
	return addrs
}

// If all addresses are in use elsewhere, ADD fails after a limited number of probes.
func TestProbeAllInUse(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name  string
		size  int
		tried int // addresses that ADD probes before it fails
		code  uint
		texts []string
	}{
		{name: "small pool", size: 3, tried: 3, code: e2etest.CodeTryAgain, texts: []string{`"lan"`, "3 usable, 0 are allocated, 0 in cooldown"}},
		{name: "large pool", size: 40, tried: 16, code: e2etest.CodeTryAgain, texts: []string{`"lan"`, "16 attempts", "192.0.2.115", "in use", "--state quarantined"}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			var prefixes, addrs []string
			for i := range test.size {
				addrs = append(addrs, fmt.Sprintf("192.0.2.%d", 100+i))
				prefixes = append(prefixes, addrs[i]+"/24")
			}
			mac := e2etest.AssignToH2(prefixes...)(t, b)
			c1, rt := e2etest.NewContainer(t, b.H1, "c1")
			before := e2etest.RemainsOf(t, b.H1, c1)
			conf := e2etest.Conf(t, b.H1, e2etest.Merged(e2etest.SubnetKeys(fmt.Sprintf(`"rangeStart": %q, "rangeEnd": %q`, addrs[0], addrs[test.size-1])), e2etest.Keys{"conflictDetection": "thorough"}))
			_, err := b.H1.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
			e2etest.WantError(t, err, test.code, test.texts...)
			e2etest.WantQuarantined(t, b.H1, mac, addrs[:test.tried])
			e2etest.WantUndone(t, before, e2etest.RemainsOf(t, b.H1, c1), addrs[:test.tried]...)
		})
	}
}

// Thorough detection also finds a machine that takes the address after the first probe.
func TestProbeThoroughHearsLate(t *testing.T) {
	t.Parallel()
	for _, prefix := range []string{"192.0.2.10/24", "2001:db8::10/64"} {
		t.Run(prefix, func(t *testing.T) {
			t.Parallel()
			b, late := e2etest.NewLAN(t), netip.MustParsePrefix(prefix).Addr().String()
			capture := e2etest.CaptureH2(t, b)
			_, rt := e2etest.NewContainer(t, b.H1, "c1")
			conf := e2etest.Conf(t, b.H1, e2etest.Keys{"conflictDetection": "thorough"})
			type answer struct {
				result *current.Result
				err    error
			}
			answers := make(chan answer)
			go func() {
				result, err := b.H1.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
				answers <- answer{result, err}
			}()
			ctx, cancel := context.WithTimeout(t.Context(), e2etest.Soon)
			defer cancel()
			_, err := capture.Wait(ctx, func(f lab.Frame) bool { return strings.Contains(f.String(), "who-has "+late) })
			if err != nil {
				t.Error(err)
			}
			mac := e2etest.AssignToH2(prefix)(t, b)
			got := <-answers
			if got.err != nil {
				t.Fatal(got.err)
			}
			e2etest.WantQuarantined(t, b.H1, mac, []string{late})
			if diff := cmp.Diff([]string{"192.0.2.11", "2001:db8::11"}, addressesOf(got.result)); diff != "" {
				t.Errorf("addresses (-want +got):\n%s", diff)
			}
		})
	}
}

// TestProbeRequestedHearsLate: for a requested address, an ADD also waits for a machine that replies slowly.
func TestProbeRequestedHearsLate(t *testing.T) {
	t.Parallel()
	b, addr := e2etest.NewLAN(t), netip.MustParseAddr("192.0.2.15")
	capture, h2 := e2etest.CaptureH2(t, b), e2etest.HostStation(t, b.H2)
	_, rt := e2etest.NewContainer(t, b.H1, "c1")
	rt.Args = [][2]string{{"IP", addr.String()}}
	answer := make(chan error)
	go func() {
		_, err := b.H1.CNI(e2etest.Ours).Add(t.Context(), e2etest.Conf(t, b.H1, nil), rt)
		answer <- err
	}()
	ctx, cancel := context.WithTimeout(t.Context(), e2etest.Soon)
	defer cancel()
	probe, err := capture.Wait(ctx, func(f lab.Frame) bool { return strings.Contains(f.String(), "who-has "+addr.String()) })
	if err != nil {
		t.Error(err)
	}
	time.Sleep(50 * time.Millisecond)
	e2etest.SendFrame(t, b.H2.Namespace, lab.Parent, e2etest.ARPReply(t, h2.MAC, h2.MAC, addr, e2etest.Station{MAC: probe.Src().String(), Addrs: []netip.Addr{netip.IPv4Unspecified()}}))
	e2etest.WantError(t, <-answer, e2etest.CodeConflict, addr.String())
}
