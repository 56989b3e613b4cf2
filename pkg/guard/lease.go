package guard

import (
	"net/netip"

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
