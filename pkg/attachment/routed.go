package attachment

import (
	"bytes"
	"net"
	"net/netip"
	"slices"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Routed is the LinkType of a veth pair whose host has a route to each address of the container, and is its gateway, at
// link.GatewayAddr.
type Routed struct{ Veth }

// Create implements LinkType.
func (Routed) Create(h *rtnl.Handle, t link.Target) (int, error) {
	return link.Veth{MAC: link.GatewayMAC()}.Create(h, t)
}

func (r Routed) withGuard() LinkType                          { return guardedVeth{wrapped: wrapped{r}} }
func (Routed) hostInterface(a *attempt) (rtnl.Link, error)    { return a.parent.Link, nil }
func (Routed) conflictDetection(*call, parent) (string, bool) { return DetectOff, false }

// adaptAddress sets the prefix length to /32 or /128, and the gateway to the host.
func (Routed) adaptAddress(ip *current.IPConfig) {
	addr := addrOf(ip.Address.IP)
	ip.Address.Mask = net.CIDRMask(addr.BitLen(), addr.BitLen())
	ip.Gateway = link.GatewayAddr(addr.Is4()).AsSlice()
}

func (Routed) nextHop(_ netip.Addr, is4 bool) (via netip.Addr, onlink bool) {
	return link.GatewayAddr(is4), true
}

// addGateways makes the host reachable as the gateway of a routed container: by a permanent
// neighbour entry and, for IPv4, an on-link route. The IPv6 entry only saves the first neighbour
// solicitation, so CHECK does not require it.
func (Routed) addGateways(a *attempt) error {
	for _, p := range a.linkAddrs {
		gateway := link.GatewayAddr(p.Addr().Is4())
		if err := a.containerNL.SetNeigh(a.index, gateway, link.GatewayMAC()); err != nil {
			return err
		}
		if gateway.Is6() {
			continue
		}
		if err := a.addOnlinkRoute(gateway); err != nil {
			return err
		}
	}
	return nil
}

// checkGateways requires the neighbour entry of the IPv4 gateway. The host answers ARP requests for that address (proxy
// ARP) only if it has a default route. The host end has the IPv6 gateway, and answers neighbour solicitations.
func (Routed) checkGateways(h *rtnl.Handle, l rtnl.Link, addrs []netip.Prefix) error {
	if !slices.ContainsFunc(addrs, func(a netip.Prefix) bool { return a.Addr().Is4() }) {
		return nil
	}
	addr, mac := link.GatewayAddr(true), link.GatewayMAC()
	have, err := h.PermanentNeighs(l.Index)
	if err != nil || slices.ContainsFunc(have, func(n rtnl.Neigh) bool { return n.Dst == addr && bytes.Equal(n.LLAddr, mac) }) {
		return err
	}
	return cni.CheckErrorf("interface %q has no permanent neighbour entry for %s; run in its namespace: ip neigh replace %[2]s lladdr %s dev %[1]s", l.Name, addr, mac)
}

func (Routed) checkHost(c *call, h *rtnl.Handle, _ parent) (rtnl.Link, error) {
	l, err := c.checkHostVeth(h)
	if err == nil && !bytes.Equal(l.MAC, link.GatewayMAC()) {
		err = cni.CheckErrorf("the host's end of the veth pair: %q has MAC %s, and the container knows it as %s", l.Name, l.MAC, link.GatewayMAC())
	}
	return l, err
}
