package attachment

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/containernetworking/cni/pkg/types"
	"go4.org/netipx"

	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// serviceMetric plus the number of the interface is the metric of routes to Services. It is above that of the link's other routes: a
// tenant can choose the address of a Service, and must not replace one of them.
const serviceMetric = 4096

// waitForServices finds the revision of the network's list of Services. A container must not start without their routes, so it
// waits for the agent if the ledger has no list yet.
func (c *call) waitForServices(ctx context.Context) error {
	if !c.Services {
		return nil
	}
	revisions, err := c.client.ServiceRevisions(ctx)
	if err == nil && revisions[c.Name] == "" {
		if _, err = c.client.WaitNetwork(ctx, c.Name, false); err == nil {
			revisions, err = c.client.ServiceRevisions(ctx)
		}
	}
	if c.servicesRevision = revisions[c.Name]; err == nil && c.servicesRevision == "" {
		return cni.Errorf(types.ErrTryAgainLater, "services: the Network %q has none; set services: {} beside its parent", c.Name)
	}
	return err
}

// addServiceRoutes adds the routes to Services: through the host, where kube-proxy translates their addresses. If an endpoint of a
// Service is on the container's network, the host forwards packets out of the interface on which they arrived, and therefore sends
// the container an ICMP redirect. The container must ignore redirects, or its packets would bypass kube-proxy.
func (a *attempt) addServiceRoutes(ctx context.Context, hostAddrOf map[netip.Prefix]netip.Addr) error {
	if !a.Services {
		return nil
	}
	// The list may be newer than the recorded revision, but not older: the agent can have passed a link without addresses.
	want, err := a.client.Services(ctx, a.Name)
	if err != nil {
		return err
	}
	if err := syncServiceRoutes(ctx, a.containerNL, rtnl.Link{Index: a.index, Name: a.req.IfName}, a.linkType, hostAddrOf, want); err != nil {
		return fmt.Errorf("services: %w", err)
	}
	return a.containerNS.Do(func() error { return link.IgnoreRedirects(a.req.IfName) })
}

// UpdateServices makes want the link's routes to Services. hostAddrs are the addresses of the parent.
func (r Running) UpdateServices(ctx context.Context, want []netip.Prefix, hostAddrs []rtnl.Addr) error {
	hostAddrOf, err := r.HostAddresses(hostAddrs)
	if err != nil {
		return err
	}
	return syncServiceRoutes(ctx, r.NL, r.Link, r.linkType(), hostAddrOf, want)
}

// syncServiceRoutes adds and deletes routes in the container, also in the tables for source-based routing. It leaves out an address
// family that the container or the host lacks. hostAddrOf is as for ConnectContainerToHost.
func syncServiceRoutes(ctx context.Context, h *rtnl.Handle, l rtnl.Link, t LinkType, hostAddrOf map[netip.Prefix]netip.Addr, want []netip.Prefix) error {
	all, err := h.AllRoutes()
	addrs, addrErr := h.Addrs(0)
	if err := errors.Join(err, addrErr); err != nil {
		return err
	}
	type key struct {
		table int
		dst   netip.Prefix
		via   netip.Addr
	}
	have, others := make(map[key]rtnl.Route), []rtnl.Route(nil)
	for _, r := range all {
		switch {
		case r.Index != l.Index:
		case r.Protocol == rtnl.ServiceProtocol:
			have[key{tableOf(r), r.Dst, r.Via}] = r
		default:
			others = append(others, r)
		}
	}
	own := slices.DeleteFunc(slices.Clone(addrs), func(a rtnl.Addr) bool { return a.Index != l.Index })
	want = routableServices(want, l.Index, addrs, others, hostAddrOf)

	var remove, add []rtnl.Route
	linkAddrs := slices.SortedFunc(maps.Keys(hostAddrOf), netip.Prefix.Compare)
	for _, is4 := range []bool{true, false} {
		first := slices.IndexFunc(linkAddrs, func(a netip.Prefix) bool { return a.Addr().Is4() == is4 })
		if first < 0 {
			continue
		}
		r := rtnl.Route{Index: l.Index, Dst: linkAddrs[first], Protocol: rtnl.ServiceProtocol, Metric: serviceMetric + interfaceNumber(l.Name)}
		r.Via, _ = t.nextHop(hostAddrOf[linkAddrs[first]], is4)
		for _, r.Table = range tablesOf(others, own, r) {
			for _, r.Dst = range want {
				k := key{r.Table, r.Dst, r.Via}
				if _, exists := have[k]; !exists && r.Dst.Addr().Is4() == is4 {
					add = append(add, r)
				}
				delete(have, k)
			}
		}
		for _, old := range have {
			if old.Dst.Addr().Is4() == is4 {
				remove = append(remove, old)
			}
		}
	}
	return h.ChangeRoutes(ctx, add, remove)
}

// routableServices returns the prefixes without what the container needs to reach directly: the next hops of the link, and the
// neighbours of its other links. routes are those of the link, and addrs those of the container.
func routableServices(prefixes []netip.Prefix, index int, addrs []rtnl.Addr, routes []rtnl.Route, hostAddrOf map[netip.Prefix]netip.Addr) []netip.Prefix {
	// A prefix with 256 addresses or more is taken for a ServiceCIDR, which a tenant's 10.0.0.0/8 on another link must not hide.
	const serviceCIDRBits = 8
	var b netipx.IPSetBuilder
	for _, p := range prefixes {
		var onOwn, onOther bool
		for _, a := range addrs {
			if a.Bits() <= p.Bits() && a.Contains(p.Addr()) && a.Addr().IsGlobalUnicast() {
				onOwn, onOther = onOwn || a.Index == index, onOther || a.Index != index
			}
		}
		if !onOther || onOwn || p.Addr().BitLen()-p.Bits() >= serviceCIDRBits {
			b.AddPrefix(p)
		}
	}
	for _, host := range hostAddrOf {
		b.Remove(host)
	}
	for _, r := range routes {
		if r.Via.IsValid() {
			b.Remove(r.Via)
		}
	}
	set, _ := b.IPSet() // it leaves out what is invalid
	return set.Prefixes()
}
