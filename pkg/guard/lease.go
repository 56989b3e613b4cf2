package guard

import (
	"net/netip"
	"time"

	"github.com/cilium/ebpf"
)

// SetLeased changes the one address of an endpoint that gets it by DHCP; the zero value leaves it none. The error wraps ErrNoEndpoint if
// the endpoint is gone.
func (g *Guard) SetLeased(index int, p netip.Prefix) error {
	e, err := g.endpoint(index)
	if err != nil {
		return err
	}
	const slot = 1 // after the link-local address
	var w writer
	if old := e.Addresses[slot]; old != (bpfAddress{}) && old.addr() != p.Addr() {
		w.deleteOwn(g.maps.Addresses, &bpfAddressKey{Scope: e.Parent, Address: old}, uint32(index))
	}
	if e.Addresses[slot], e.PrefixLengths[slot] = (bpfAddress{}), 0; p.IsValid() {
		e.Addresses[slot], e.PrefixLengths[slot] = toAddress(p.Addr()), uint8(mappedBits(p))
	}
	w.do(func() error { return put(g.maps.Endpoints, uint32(index), &e, ebpf.UpdateExist) })
	g.publishAddresses(&w, uint32(index), e, nil)
	return w.err
}

// ExtendLease changes Endpoint.DHCPServer and Endpoint.LeaseEnd. The error wraps ErrNoEndpoint if the endpoint is gone.
func (g *Guard) ExtendLease(index int, server netip.Addr, end time.Time) error {
	e, err := g.endpoint(index)
	if err != nil {
		return err
	}
	e.DhcpServer, e.LeaseEnd = toIPv4(server), lastSecond(end)
	return put(g.maps.Endpoints, uint32(index), &e, ebpf.UpdateExist)
}

// lastSecond returns a time on the clock of the programs, rounded up; 0 only for the zero time.
func lastSecond(t time.Time) uint32 {
	if t.IsZero() {
		return 0
	}
	return uint32(max(1, int64(monotonic())+int64(time.Until(t)/time.Second)+1))
}
