package leases

import (
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/insomniacslk/dhcp/dhcpv4"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/dhcp"
)

var (
	serverMAC = net.HardwareAddr{2, 0, 0, 0, 0, 1}
	start     = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	addr      = netip.MustParseAddr
	prefix    = netip.MustParsePrefix
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func option(code uint8, value ...byte) dhcpv4.Modifier {
	return dhcpv4.WithGeneric(dhcpv4.GenericOptionCode(code), value)
}

func without(code uint8) dhcpv4.Modifier { return dhcpv4.WithoutOption(dhcpv4.GenericOptionCode(code)) }

func yours(a string) dhcpv4.Modifier { return dhcpv4.WithYourIP(net.ParseIP(a)) }

func someRequest(t testing.TB) *dhcpv4.DHCPv4 {
	c := ipam.DHCPClient{MAC: "02:00:00:00:00:02", Provide: map[uint8][]byte{ipam.OptionClientID: []byte("\x00web")}}
	m, err := newMessage(c, dhcpv4.MessageTypeRequest, dhcpv4.WithTransactionID(dhcpv4.TransactionID{1, 2, 3, 4}))
	must(t, err)
	return m
}

// ack grants 192.0.2.50/24 for 800 s.
func ack(request *dhcpv4.DHCPv4, more ...dhcpv4.Modifier) *dhcpv4.DHCPv4 {
	m, _ := dhcpv4.NewReplyFromRequest(request, append([]dhcpv4.Modifier{dhcpv4.WithMessageType(dhcpv4.MessageTypeAck), yours("192.0.2.50"),
		option(1, 255, 255, 255, 0), option(54, 192, 0, 2, 1), dhcpv4.WithLeaseTime(800)}, more...)...)
	return m
}

func TestParseReply(t *testing.T) {
	t.Parallel()
	type with = []dhcpv4.Modifier
	times := func(t1, t2, end time.Duration) func(*ipam.Lease) {
		return func(l *ipam.Lease) { l.Renew, l.Rebind, l.End = start.Add(t1), start.Add(t2), start.Add(end) }
	}
	via := func(gateway string) func(*ipam.Lease) {
		return func(l *ipam.Lease) {
			l.Gateway, l.Routes = addr(gateway), []ipam.Route{{Dst: prefix("0.0.0.0/0"), GW: addr(gateway)}}
		}
	}
	plain := func(*ipam.Lease) {}
	for name, tt := range map[string]struct {
		with    with
		want    func(*ipam.Lease)
		refused string
	}{
		"no T1 and T2":       {nil, plain, ""},
		"T1 and T2":          {with{option(58, 0, 0, 0, 3), option(59, 0, 0, 0, 9)}, times(3*time.Second, 9*time.Second, 800*time.Second), ""},
		"T1 of 0":            {with{option(58, 0, 0, 0, 0)}, plain, ""},
		"both after the end": {with{option(58, 1, 0, 0, 0), option(59, 1, 0, 0, 1)}, plain, ""},
		"infinite":           {with{option(51, 255, 255, 255, 255)}, times(maxLease/2, maxLease/8*7, maxLease), ""},
		"router":             {with{option(3, 192, 0, 2, 1, 192, 0, 2, 2)}, via("192.0.2.1"), ""},
		"router elsewhere":   {with{option(3, 198, 51, 100, 1)}, via("198.51.100.1"), ""},
		"broadcast router":   {with{option(3, 192, 0, 2, 255)}, plain, ""},
		"itself as router":   {with{option(3, 192, 0, 2, 50)}, plain, ""},
		"loopback router":    {with{option(3, 127, 0, 0, 1)}, plain, ""},
		"classless routes": {with{option(3, 192, 0, 2, 1), option(121, 8, 10, 203, 0, 113, 1, 24, 203, 0, 113, 0, 0, 0, 0, 12, 172, 16, 8, 8, 8, 8)}, func(l *ipam.Lease) {
			l.Routes = []ipam.Route{{Dst: prefix("203.0.113.0/24"), GW: addr("0.0.0.0"), Scope: onLink()}, {Dst: prefix("10.0.0.0/8"), GW: addr("203.0.113.1")}}
		}, ""},
		"broken routes": {with{option(3, 192, 0, 2, 1), option(121, 33, 1, 2)}, via("192.0.2.1"), ""},
		"DNS and MTU": {with{option(6, 192, 0, 2, 53, 0, 0, 0, 0), option(15, []byte("lan\x00")...), dhcpv4.WithDomainSearchList("a.example", "b\noptions x"), option(26, 5, 120)}, func(l *ipam.Lease) {
			l.Nameservers, l.Domain, l.Search, l.MTU = []netip.Addr{addr("192.0.2.53")}, "lan", []string{"a.example"}, 1400
		}, ""},
		"line in the domain": {with{option(15, []byte("lan\nnameserver 203.0.113.1")...)}, plain, ""},
		"tiny MTU":           {with{option(26, 0, 68)}, plain, ""},

		"other transaction": {with{dhcpv4.WithTransactionID(dhcpv4.TransactionID{9})}, nil, "not a reply"},
		"other MAC":         {with{dhcpv4.WithHwAddr(serverMAC)}, nil, "not a reply"},
		"other client":      {with{option(61, 0, 'x')}, nil, "not a reply"},
		"no server":         {with{without(54)}, nil, "no server identifier"},
		"no time":           {with{without(51)}, nil, "lease time"},
		"time of 0":         {with{option(51, 0, 0, 0, 0)}, nil, "lease time"},
		"no mask":           {with{without(1)}, nil, "subnet mask"},
		"mask of 0":         {with{option(1, 0, 0, 0, 0)}, nil, "subnet mask"},
		"mask with a gap":   {with{option(1, 255, 0, 255, 0)}, nil, "subnet mask"},
		"loopback":          {with{yours("127.0.0.2")}, nil, "no interface can have"},
		"multicast":         {with{yours("224.0.0.9")}, nil, "no interface can have"},
		"broadcast":         {with{yours("192.0.2.255")}, nil, "first or last"},
	} {
		request := someRequest(t)
		got, err := parseReply(ack(request, tt.with...).ToBytes(), serverMAC, request, start)
		if (err != nil) != (tt.refused != "") || err != nil && !strings.Contains(err.Error(), tt.refused) {
			t.Errorf("%s: error %v, want %q", name, err, tt.refused)
		}
		if tt.want == nil {
			continue
		}
		want := ipam.Lease{Address: prefix("192.0.2.50/24"), Server: addr("192.0.2.1"), NextHop: serverMAC.String(), Since: start}
		times(400*time.Second, 700*time.Second, 800*time.Second)(&want)
		tt.want(&want)
		if diff := cmp.Diff(want, got.lease, cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{})); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

// FuzzReply: whatever arrives, a lease that is taken can be configured, and has its times in order.
func FuzzReply(f *testing.F) {
	request := someRequest(f)
	message := ack(request, option(3, 192, 0, 2, 1), option(121, 8, 10, 192, 0, 2, 1), option(6, 192, 0, 2, 1), option(15, 'a'), option(26, 5, 120),
		option(58, 0, 0, 0, 3), option(59, 0, 0, 0, 9), dhcpv4.WithDomainSearchList("a.example")).ToBytes()
	udp, ip := 8+len(message), 28+len(message)
	f.Add(append([]byte{12: 8, 14: 0x45, 16: byte(ip >> 8), byte(ip), 23: 17, 35: 67, 37: 68, byte(udp >> 8), byte(udp), 41: 0}, message...))
	f.Fuzz(func(t *testing.T, frame []byte) {
		message, from, ok := dhcp.ParseFrame(frame)
		if !ok {
			return
		}
		r, err := parseReply(message, from, request, start)
		if err != nil || r.kind == dhcpv4.MessageTypeNak {
			return
		}
		l := r.lease
		sound := l.Address.Addr().IsGlobalUnicast() && l.Address.Bits() >= 8 && l.Renew.Sub(start) >= time.Second && !l.Rebind.Before(l.Renew) && l.End.After(l.Rebind)
		for _, route := range l.Routes {
			sound = sound && route.Dst.IsValid() && route.GW.Is4() && !route.GW.IsMulticast() && !route.GW.IsLoopback()
		}
		if !sound || strings.ContainsAny(l.Domain+strings.Join(l.Search, ""), " \n\x00") {
			t.Errorf("%+v", l)
		}
	})
}
