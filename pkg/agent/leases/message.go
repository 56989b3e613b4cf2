package leases

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/dhcp"
)

// Any machine on the network can reply, so what it says is limited.
const (
	// minLease and maxLease: a shorter lease is refused, and a longer or infinite one is cut.
	minLease, maxLease = 2 * time.Second, 365 * 24 * time.Hour
	// minMTU is what each host has to receive (RFC 791); a smaller MTU is ignored.
	minMTU = 576
	// maxList is the most name servers and search domains, and maxRoutes the most routes.
	maxList, maxRoutes = 16, 64
)

var domainName = regexp.MustCompile(`^[a-zA-Z0-9_][-a-zA-Z0-9_.]{0,252}$`)

// newMessage returns a message of a client with a new transaction ID.
func newMessage(c ipam.DHCPClient, kind dhcpv4.MessageType, more ...dhcpv4.Modifier) (*dhcpv4.DHCPv4, error) {
	mac, err := net.ParseMAC(c.MAC)
	if err != nil {
		return nil, err
	}
	m, err := dhcpv4.New(append(more, dhcpv4.WithHwAddr(mac), dhcpv4.WithMessageType(kind))...)
	if err != nil {
		return nil, err
	}
	if kind == dhcpv4.MessageTypeDecline { // RFC 2131, table 5
		m.Options[ipam.OptionClientID] = c.Provide[ipam.OptionClientID]
		return m, nil
	}
	for code, value := range c.Provide {
		if len(value) > 0 {
			m.Options[code] = value
		}
	}
	var request []byte // the library would sort it
	for _, code := range c.Request {
		if !slices.Contains(request, byte(code)) {
			request = append(request, byte(code))
		}
	}
	m.UpdateOption(dhcpv4.OptGeneric(dhcpv4.OptionParameterRequestList, request))
	m.UpdateOption(dhcpv4.OptMaxMessageSize(dhcp.MaxMessage))
	if c.SharesMAC && m.ClientIPAddr.IsUnspecified() {
		m.SetBroadcast()
	}
	return m, nil
}

// reply is a valid answer of a server.
type reply struct {
	kind dhcpv4.MessageType
	// lease of a DHCPNAK has only Server. text is the message of the server, if it has one.
	lease ipam.Lease
	text  string
}

// errNotOurs is returned by parseReply for a message that does not answer the request.
var errNotOurs = errors.New("not a reply to this request")

// parseReply checks an answer to a request that was first sent at since. from is the source MAC of its frame.
func parseReply(message []byte, from net.HardwareAddr, request *dhcpv4.DHCPv4, since time.Time) (r reply, err error) {
	m, err := dhcpv4.FromBytes(message)
	if err != nil || m.OpCode != dhcpv4.OpcodeBootReply || m.TransactionID != request.TransactionID || !bytes.Equal(m.ClientHWAddr, request.ClientHWAddr) {
		return r, errNotOurs
	}
	if id := m.Options[ipam.OptionClientID]; id != nil && !bytes.Equal(id, request.Options[ipam.OptionClientID]) { // RFC 6842
		return r, errNotOurs
	}
	r = reply{kind: m.MessageType(), text: m.Message(), lease: ipam.Lease{Server: addrOf(m.ServerIdentifier()), NextHop: from.String()}}
	switch {
	case !isHost(r.lease.Server):
		return r, fmt.Errorf("a reply from %s has no server identifier", from)
	case r.kind == dhcpv4.MessageTypeNak:
		return r, nil
	}
	l := &r.lease
	if l.Address, err = addressOf(m); err == nil {
		err = setTimes(l, m, since.UTC())
	}
	if err != nil {
		return r, fmt.Errorf("the reply of server %s is refused: %w", l.Server, err)
	}
	setRoutes(l, m)
	setDNS(l, m)
	if mtu := m.Options.Get(dhcpv4.OptionInterfaceMTU); len(mtu) == 2 && binary.BigEndian.Uint16(mtu) >= minMTU {
		l.MTU = int(binary.BigEndian.Uint16(mtu))
	}
	return r, nil
}

func addrOf(ip net.IP) netip.Addr {
	a, _ := netip.AddrFromSlice(ip.To4())
	return a
}

// isHost reports whether another machine can have an address.
func isHost(a netip.Addr) bool {
	return a.Is4() && (a.IsGlobalUnicast() || a.IsLinkLocalUnicast()) && a.As4()[0] != 0
}

func addressOf(m *dhcpv4.DHCPv4) (netip.Prefix, error) {
	addr, mask := addrOf(m.YourIPAddr), m.SubnetMask()
	ones, size := mask.Size()
	if !isHost(addr) || addr.IsLinkLocalUnicast() {
		return netip.Prefix{}, fmt.Errorf("no interface can have the address %s", addr)
	}
	if size != 32 || ones < 8 {
		return netip.Prefix{}, fmt.Errorf("its subnet mask %s is missing, has gaps or is shorter than 8 bits", net.IP(mask))
	}
	p := netip.PrefixFrom(addr, ones)
	if isEdge(p, addr) {
		return p, fmt.Errorf("%s is the first or last address of its subnet", p)
	}
	return p, nil
}

// isEdge reports whether an address is that of a subnet itself, or its broadcast address.
func isEdge(subnet netip.Prefix, a netip.Addr) bool {
	hostBits := 32 - subnet.Bits()
	set := bits.OnesCount32(binary.BigEndian.Uint32(a.AsSlice()) << subnet.Bits())
	return hostBits > 1 && subnet.Contains(a) && (set == 0 || set == hostBits)
}

// setTimes takes the defaults of RFC 2131, section 4.4.5, for a T1 or T2 that is missing or out of order.
func setTimes(l *ipam.Lease, m *dhcpv4.DHCPv4, since time.Time) error {
	length := min(m.IPAddressLeaseTime(0), maxLease)
	if length < minLease {
		return fmt.Errorf("its lease time is missing or shorter than %s", minLease)
	}
	t1, t2 := m.IPAddressRenewalTime(0), m.IPAddressRebindingTime(0)
	if t2 < minLease/2 || t2 >= length {
		t2 = length / 8 * 7
	}
	if t1 < minLease/2 || t1 > t2 {
		t1 = min(length/2, t2)
	}
	l.Since, l.Renew, l.Rebind, l.End = since, since.Add(t1), since.Add(t2), since.Add(length)
	return nil
}

// setRoutes sets gateway and routes. Classless routes replace the routers (RFC 3442). It leaves out what the kernel would refuse.
func setRoutes(l *ipam.Lease, m *dhcpv4.DHCPv4) {
	routes := m.ClasslessStaticRoute()
	if routers := m.Router(); len(routes) == 0 && len(routers) > 0 {
		routes = []*dhcpv4.Route{{Dest: &net.IPNet{IP: net.IPv4zero, Mask: net.CIDRMask(0, 32)}, Router: routers[0]}}
	}
	var direct, via []ipam.Route
	for _, r := range routes[:min(len(routes), maxRoutes)] {
		ones, _ := r.Dest.Mask.Size()
		route := ipam.Route{Dst: netip.PrefixFrom(addrOf(r.Dest.IP), ones).Masked(), GW: addrOf(r.Router)}
		switch {
		case route.Dst == l.Address.Masked(), route.Dst.Addr().IsLoopback():
		case route.GW.IsUnspecified():
			route.Scope = onLink()
			direct = append(direct, route)
		case isHost(route.GW) && route.GW != l.Address.Addr() && !isEdge(l.Address, route.GW):
			via = append(via, route)
		}
	}
	l.Routes = slices.Clone(direct)
	for _, r := range via {
		isGateway := r.Dst.Bits() == 0 && !l.Gateway.IsValid() // the plugin makes it reachable in any case
		if isGateway {
			l.Gateway = r.GW
		}
		if isGateway || l.Address.Contains(r.GW) || slices.ContainsFunc(direct, func(o ipam.Route) bool { return o.Dst.Contains(r.GW) }) {
			l.Routes = append(l.Routes, r)
		}
	}
}

// setDNS leaves out what is no name: runtimes write these settings to resolv.conf as they are.
func setDNS(l *ipam.Lease, m *dhcpv4.DHCPv4) {
	for _, ip := range m.DNS() {
		if a := addrOf(ip); isHost(a) && len(l.Nameservers) < maxList {
			l.Nameservers = append(l.Nameservers, a)
		}
	}
	if name := strings.TrimRight(m.DomainName(), "\x00"); domainName.MatchString(name) {
		l.Domain = name
	}
	if search := m.DomainSearch(); search != nil {
		for _, name := range search.Labels {
			if domainName.MatchString(name) && len(l.Search) < maxList {
				l.Search = append(l.Search, name)
			}
		}
	}
}

// onLink returns the scope of a route without a next hop.
func onLink() *int { return new(int(unix.RT_SCOPE_LINK)) }
