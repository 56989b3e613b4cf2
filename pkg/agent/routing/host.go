package routing

import (
	"fmt"
	"net/netip"

	"github.com/underlay-cni/underlay/pkg/acd/announce"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// host is the network of this host.
type host struct {
	*rtnl.Handle
	netns *netns.NS // nil means that of the process
}

func openHost(ns *netns.NS) (host, error) {
	h, err := rtnl.OpenAt(ns.Fd())
	return host{h, ns}, err
}

// EnableForwarding has the kernel forward packets that an interface receives: IPv4 and, with ipv6, IPv6. It returns the sysctls that it
// changed.
func (h host) EnableForwarding(device string, ipv6 bool) (changed []string, err error) {
	err = h.netns.Do(func() error {
		changed, err = link.EnableForwarding(device, ipv6)
		return err
	})
	return changed, err
}

// IsStrictRPFilter reports whether rp_filter is strict (RFC 3704): the kernel drops IPv4 packets whose source it would not reach through
// this interface.
func (h host) IsStrictRPFilter(device string) (strict bool, err error) {
	err = h.netns.Do(func() error {
		strict, err = link.IsStrictRPFilter(device)
		return err
	})
	return strict, err
}

// Announce sends gratuitous ARP and unsolicited neighbour advertisements for the host's own addresses. Neighbours may have sent to a
// machine that had the addresses before, and would go on sending to its MAC for half a minute and more.
func (h host) Announce(device string, addrs []netip.Addr) error {
	err := h.netns.Do(func() error {
		l, err := h.LinkByName(device)
		if err != nil {
			return err
		}
		return announce.Addresses(l, addrs)
	})
	if err != nil {
		err = fmt.Errorf("announce the addresses of %q: %w", device, err)
	}
	return err
}
