package leases

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/acd"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/dhcp"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

const (
	// firstWait is the time to the first retransmission. It doubles up to maxWait. The 4 s of RFC 2131 are long for an ADD.
	firstWait, maxWait = 500 * time.Millisecond, 4 * time.Second
	// How often a message is sent. A server is silent about an address that it does not know, so INIT-REBOOT gives up soon.
	rebootTries, renewTries, requestTries, discoverTries = 1, 3, 4, 5
)

// errSilent is returned if no server has answered.
var errSilent = errors.New("no DHCP server has answered")

// refusal is a DHCPNAK.
type refusal string

func (r refusal) Error() string { return string(r) }

// exchange has the messages of one client on its link.
type exchange struct {
	ipam.DHCPClient
	ns   *netns.NS
	link rtnl.Link
	// socket sends, and replies receives. They may be the same.
	socket, replies *dhcp.Socket
	// until is when ask gives up, unless it is zero.
	until time.Time
	// ignored says why the last reply was not taken.
	ignored error
}

// ask sends a message until a reply arrives that accept takes.
func (e *exchange) ask(ctx context.Context, m *dhcpv4.DHCPv4, to dhcp.Peer, tries int, accept func(reply) bool) (reply, error) {
	began, wait := time.Now(), firstWait
	for ; tries > 0; tries-- {
		m.NumSeconds = uint16(time.Since(began) / time.Second) // by it, the second server of a pair knows when to answer
		if err := e.send(m, to); err != nil {
			return reply{}, cmp.Or(ctx.Err(), err)
		}
		deadline := time.Now().Add(wait + rand.N(wait/2))
		if !e.until.IsZero() && e.until.Before(deadline) {
			deadline, tries = e.until, 0
		}
		for {
			message, from, err := e.replies.Receive(deadline)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				break
			}
			if err != nil {
				return reply{}, cmp.Or(ctx.Err(), err)
			}
			switch r, err := parseReply(message, from, m, began); {
			case err == nil && accept(r):
				if e.NoRoutes {
					r.lease.Routes = nil
				}
				r.lease.Client, r.lease.Routes = e.DHCPClient, append(r.lease.Routes, e.Routes...)
				return r, nil
			case err != nil && !errors.Is(err, errNotOurs):
				e.ignored = err
			}
		}
		wait = min(2*wait, maxWait)
	}
	return reply{}, errSilent
}

func (e *exchange) send(m *dhcpv4.DHCPv4, to dhcp.Peer) error {
	return e.socket.Send(dhcp.Peer{MAC: m.ClientHWAddr, Addr: addrOf(m.ClientIPAddr)}, to, m.ToBytes())
}

// request sends a DHCPREQUEST for an address. Any server may grant it. Only server, unless that is zero, may refuse it.
func (e *exchange) request(ctx context.Context, addr, server netip.Addr, to dhcp.Peer, tries int, with ...dhcpv4.Modifier) (*ipam.Lease, error) {
	m, err := newMessage(e.DHCPClient, dhcpv4.MessageTypeRequest, with...)
	if err != nil {
		return nil, err
	}
	grants := func(r reply) bool { return r.kind == dhcpv4.MessageTypeAck && r.lease.Address.Addr() == addr }
	r, err := e.ask(ctx, m, to, tries, func(r reply) bool {
		return grants(r) || r.kind != dhcpv4.MessageTypeOffer && r.lease.Server == cmp.Or(server, r.lease.Server)
	})
	switch {
	case err != nil:
		return nil, err
	case !grants(r):
		return nil, refusal(fmt.Sprintf("server %s has refused %s (DHCPNAK %.80q)", r.lease.Server, addr, r.text))
	}
	return &r.lease, nil
}

func withAddress(a netip.Addr) dhcpv4.Modifier {
	return dhcpv4.WithOption(dhcpv4.OptRequestedIPAddress(a.AsSlice()))
}

func withServer(a netip.Addr) dhcpv4.Modifier {
	return dhcpv4.WithOption(dhcpv4.OptServerIdentifier(a.AsSlice()))
}

// reboot asks for an address that the client had before (RFC 2131, section 3.2).
func (e *exchange) reboot(ctx context.Context, last netip.Addr) (*ipam.Lease, error) {
	return e.request(ctx, last, netip.Addr{}, dhcp.Broadcast(), rebootTries, withAddress(last))
}

// discover takes the first offer (RFC 2131, section 3.1). It suggests the address last, unless that is zero. With only, it takes
// no other.
func (e *exchange) discover(ctx context.Context, last netip.Addr, only bool) (*ipam.Lease, error) {
	m, err := newMessage(e.DHCPClient, dhcpv4.MessageTypeDiscover)
	if err != nil {
		return nil, err
	}
	if last.IsValid() {
		withAddress(last)(m)
	}
	offer, err := e.ask(ctx, m, dhcp.Broadcast(), discoverTries, func(r reply) bool {
		if r.kind == dhcpv4.MessageTypeOffer && only && r.lease.Address.Addr() != last {
			e.ignored = fmt.Errorf("server %s offers %s instead of %s", r.lease.Server, r.lease.Address.Addr(), last)
			return false
		}
		return r.kind == dhcpv4.MessageTypeOffer
	})
	if err != nil {
		return nil, err
	}
	addr, server := offer.lease.Address.Addr(), offer.lease.Server
	return e.request(ctx, addr, server, dhcp.Broadcast(), requestTries, withAddress(addr), withServer(server), dhcpv4.WithTransactionID(m.TransactionID))
}

// renew asks the server of a lease for more time, until T2 at most (RFC 2131, section 4.4.5).
func (e *exchange) renew(ctx context.Context, l *ipam.Lease) (*ipam.Lease, error) {
	_, server, err := dhcp.Peers(l)
	if err != nil { // that of a standby has no next hop
		server = dhcp.Broadcast()
	}
	return e.extend(ctx, l, server, l.Rebind)
}

// rebind asks all servers, until the end of the lease at most.
func (e *exchange) rebind(ctx context.Context, l *ipam.Lease) (*ipam.Lease, error) {
	return e.extend(ctx, l, dhcp.Broadcast(), l.End)
}

func (e *exchange) extend(ctx context.Context, l *ipam.Lease, to dhcp.Peer, until time.Time) (*ipam.Lease, error) {
	if e.until = (time.Time{}); time.Until(until) > 0 {
		e.until = until.Add(firstWait) // a request at the last moment can be answered
	}
	addr := l.Address.Addr()
	return e.request(ctx, addr, l.Server, to, renewTries, dhcpv4.WithClientIP(addr.AsSlice()))
}

// decline tells the server that another machine uses the address of a lease.
func (e *exchange) decline(l *ipam.Lease) error {
	m, err := newMessage(e.DHCPClient, dhcpv4.MessageTypeDecline, withAddress(l.Address.Addr()), withServer(l.Server))
	if err != nil {
		return err
	}
	return e.send(m, dhcp.Broadcast())
}

// probe returns who else uses an address; "" if nobody does.
func (e *exchange) probe(ctx context.Context, addr netip.Addr) (user string, err error) {
	h, err := rtnl.Open()
	if err != nil {
		return "", err
	}
	defer h.Close()
	parent, parentErr := h.LinkByName(e.Parent)
	if parentErr == nil { // the host hears no probe of a macvlan or ipvlan link
		own, err := h.Addrs(parent.Index)
		if err != nil {
			return "", err
		}
		if slices.ContainsFunc(own, func(a rtnl.Addr) bool { return a.Prefix.Addr() == addr }) {
			return "this host", nil
		}
	}
	if e.ConflictDetection == attachment.DetectOff {
		return "", nil
	}
	ns, on := e.ns, e.link
	if on.MAC, err = net.ParseMAC(e.MAC); err != nil { // that of a virtual machine differs from the link's
		return "", err
	}
	if parentErr == nil && (on.Kind == "ipvlan" || on.Mode == "source") { // only the parent gets the replies
		ns, on = nil, parent
	}
	var p *acd.Prober
	if err := ns.Do(func() (err error) { p, err = acd.Open(on, []netip.Addr{addr}); return err }); err != nil {
		return "", err
	}
	defer p.Close()
	p.IgnoreProbesFrom(parent.MAC)
	var found []acd.Conflict
	if e.ConflictDetection == attachment.DetectThorough {
		found, err = p.FullProbe(ctx)
	} else if err = p.Probe(); err == nil {
		found, err = p.Conflicts(dhcp.ProbeTime)
	}
	if len(found) > 0 {
		user = found[0].MAC.String()
	}
	return user, err
}
