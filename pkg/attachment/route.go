package attachment

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// addOnlinkGateways adds an on-link route to each gateway outside of the container's subnets,
// because plugins such as sbr do not set onlink.
func (a *attempt) addOnlinkGateways() error {
	for _, ip := range a.ipamResult.IPs {
		gw, _ := a.linkType.nextHop(addrOf(ip.Gateway), addrOf(ip.Address.IP).Is4())
		onSubnet := slices.ContainsFunc(a.linkAddrs, func(p netip.Prefix) bool { return p.Contains(gw) })
		if !gw.IsValid() || onSubnet || gw.Is6() && gw.IsLinkLocalUnicast() {
			continue
		}
		if err := a.addOnlinkRoute(gw); err != nil {
			return err
		}
	}
	return nil
}

func (a *attempt) addOnlinkRoute(to netip.Addr) error {
	return a.containerNL.AddRoute(rtnl.Route{Index: a.index, Dst: netip.PrefixFrom(to, to.BitLen())})
}

// addRoutes adds the routes of the result.
func (a *attempt) addRoutes(ctx context.Context) error {
	defaults := make(map[bool]defaultRoute) // key: true for IPv4, false for IPv6
	for _, p := range a.linkAddrs {
		is4 := p.Addr().Is4()
		if _, ok := defaults[is4]; ok {
			continue
		}
		d, err := a.chooseDefaultRoute(ctx, is4)
		if err != nil {
			return err
		}
		defaults[is4] = d
	}
	if !a.linkType.isOnLAN() {
		a.completeRoutes(defaults)
	}
	a.addGuestGateway()
	for _, r := range a.ipamResult.Routes {
		out := routeOf(r)
		out.Index = a.index
		is4 := out.Dst.Addr().Is4()
		out.Via, out.Onlink = a.linkType.nextHop(cmp.Or(out.Via, a.gateway(is4)), is4)
		if out.Metric == 0 {
			out.Metric = defaults[is4].metric // two interfaces may have routes to the same network
		}
		if err := a.containerNL.AddRoute(out); err != nil {
			return cni.Errorf(types.ErrInvalidNetworkConfig, "routes: %w", err)
		}
	}
	return nil
}

func isDefault(r *types.Route) bool {
	ones, _ := r.Dst.Mask.Size()
	return ones == 0 && (r.Table == nil || *r.Table == rtnl.MainTable)
}

func isIPv4(r *types.Route) bool {
	_, bits := r.Dst.Mask.Size()
	return bits == 32
}

// defaultRoute describes the default route of the interface for one address family.
type defaultRoute struct {
	// metric of the route, and of all others that have none in the configuration.
	metric int
	// preferred: the kernel uses this default route rather than those of other interfaces.
	preferred bool
}

// chooseDefaultRoute chooses the metric of the interface's default route. The kernel uses the
// default route with the lowest metric.
//
// In a container that is starting, the metric is the number at the end of the interface
// name. So the kernel prefers eth0 to eth1, whichever is attached first. An interface that
// is added to a running container gets a higher metric than all existing default routes.
func (a *attempt) chooseDefaultRoute(ctx context.Context, is4 bool) (defaultRoute, error) {
	d := defaultRoute{metric: interfaceNumber(a.req.IfName), preferred: true}
	if !is4 {
		d.metric += 1024 // the kernel's default
	}
	existing, err := a.containerNL.DefaultRoutes(is4)
	for _, r := range existing {
		if r.Index == a.index || r.Metric > d.metric && a.isStarting(ctx, r.Index) {
			continue
		}
		d = defaultRoute{metric: max(d.metric, r.Metric+1), preferred: false}
	}
	return d, err
}

// containerStartTimeout is how long a runtime may take to attach a new container to all its
// networks.
const containerStartTimeout = 10 * time.Second

// isStarting reports whether, according to the ledger, another interface of the container was
// attached less than containerStartTimeout ago.
func (a *attempt) isStarting(ctx context.Context, index int) bool {
	l, err := a.containerNL.LinkByIndex(index)
	if err != nil {
		return false
	}
	found, ok := ledger.ParseAlias(l.Alias)
	if !ok {
		return false
	}
	found.Attachment.IfName = l.Name
	r, _, recorded, err := a.client.Attachment(ctx, found.Attachment)
	return err == nil && recorded && fault.Now().Sub(r.Since) < containerStartTimeout
}

// interfaceNumber is the number at the end of an interface name; 0 without one.
func interfaceNumber(name string) int {
	const maxNumber = 1000 // bounds the metric for names such as eth20260101
	digits := name[len(strings.TrimRight(name, "0123456789")):]
	n, err := strconv.Atoi(digits)
	if err != nil && digits != "" {
		return maxNumber // too large for an int
	}
	return min(n, maxNumber)
}

// completeRoutes adds the routes that IPAM left out, for a link that is not on the layer 2 network of its parent (ipvlan in mode l3 or
// l3s, or hostgw): it reaches other networks through the host.
func (a *attempt) completeRoutes(defaults map[bool]defaultRoute) {
	var routes []*types.Route
	for _, r := range a.ipamResult.Routes {
		routes = append(routes, a.viaHost(*r))
	}
	for _, addr := range a.allocated {
		is4 := addr.Prefix.Addr().Is4()
		preferred := defaults[is4].preferred

		// Add a default route if IPAM has none, unless the kernel would prefer that of another
		// interface.
		hasDefault := slices.ContainsFunc(routes, func(r *types.Route) bool { return isDefault(r) && isIPv4(r) == is4 })
		if preferred && !hasDefault {
			routes = append(routes, a.newRoute(netip.PrefixFrom(addr.Prefix.Addr(), 0).Masked(), 0))
		}

		// Add a route to the subnet if another interface has the preferred default route, or may get it later (eth0 may be attached after
		// eth1). The route has LastResortMetric, so an interface that is directly on the subnet takes precedence.
		if subnet := subnetOf(addr); !subnet.IsSingleIP() && (!preferred || interfaceNumber(a.req.IfName) > 0) {
			routes = append(routes, a.newRoute(subnet, link.LastResortMetric))
		}
	}
	a.ipamResult.Routes = routes
}

// viaHost returns a route from IPAM with the next hop that the link uses.
func (a *attempt) viaHost(r types.Route) *types.Route {
	via, _ := a.linkType.nextHop(addrOf(r.GW), isIPv4(&r))
	r.GW = via.AsSlice()
	return &r
}

func (a *attempt) newRoute(to netip.Prefix, metric int) *types.Route {
	dst := net.IPNet{IP: to.Addr().AsSlice(), Mask: net.CIDRMask(to.Bits(), to.Addr().BitLen())}
	return a.viaHost(types.Route{Dst: dst, GW: a.gateway(to.Addr().Is4()).AsSlice(), Priority: metric})
}

// subnetOf is the subnet of an address; in a routed pool that of the whole pool, not only of this node's block.
func subnetOf(a ipam.Address) netip.Prefix {
	if a.Subnet.IsValid() {
		return a.Subnet
	}
	return a.Prefix.Masked()
}

// gateway is the first gateway of an address family in the result.
func (a *attempt) gateway(is4 bool) netip.Addr {
	for _, ip := range a.ipamResult.IPs {
		if gw := addrOf(ip.Gateway); gw.IsValid() && gw.Is4() == is4 {
			return gw
		}
	}
	return netip.Addr{}
}

func routeOf(r *types.Route) rtnl.Route {
	out := rtnl.Route{Dst: prefixOf(r.Dst).Masked(), Via: addrOf(r.GW), MTU: r.MTU, AdvMSS: r.AdvMSS, Metric: r.Priority, Scope: r.Scope}
	if r.Table != nil {
		out.Table = *r.Table
	}
	return out
}
