package attachment

import (
	"context"
	"net/netip"
	"slices"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/cni"
)

// askOwner asks the agent whether a virtual machine or an IPAMClaim owns the interface. Behind a veth pair of hostgw, a launcher is an
// ordinary pod.
func (c *call) askOwner(ctx context.Context) (err error) {
	needsAgent := c.AllowPersistentIPs || c.ipam.ClusterPool != "" || c.NetworkRevision != ""
	if !c.hasParent() || c.req.Args.Owner == "" || !needsAgent && !c.client.HasAgent() {
		return nil
	}
	i := client.Interface{Pod: client.Pod{Name: c.req.Args.Owner, UID: c.req.Args.PodUID}, Name: c.req.IfName, Network: c.Name,
		AllowsClaims: c.AllowPersistentIPs, HasClusterPool: c.ipam.ClusterPool != "", DerivesMAC: c.requestedMAC == nil}
	switch {
	case c.PluginLinkType.Kind() != "macvlan":
		i.NoMachine = "an ipvlan link has the MAC of its parent, and a guest needs its own; use macvlan with guard, or the binding masquerade"
	case !c.Guard:
		i.NoMachine = "a macvlan link passes no frames to a guest; set guard in the network"
	case c.usesOtherIPAM() || c.usesPool() && !i.HasClusterPool:
		i.NoMigration = "its IPAM would give the machine other addresses on this node; use an IPPool, DHCP of the IPAM type underlay, or no IPAM"
	}
	if c.owner, err = c.client.Owner(ctx, i); err != nil || len(c.ips) > 0 {
		return err
	}
	for _, a := range c.owner.Addresses {
		c.ips = append(c.ips, cni.RequestedIP{Addr: a, Path: c.owner.Path})
	}
	if len(c.ips) > 0 && c.ipamType != BuiltinIPAM {
		return cni.ConfigErrorf("%s: network %q has no pool that could give the address; remove the request", c.owner.Path, c.Name)
	}
	return nil
}

// addGuestGateway adds a default route to the result for the first card of a virtual machine, if IPAM has a gateway and no such route.
// KubeVirt gives the guest the next hop of the link's first IPv4 route as its gateway. A pod has its primary network for that.
func (a *attempt) addGuestGateway() {
	wantsNone := a.ipam.Routes != nil && len(a.ipam.Routes) == 0
	hasOne := slices.ContainsFunc(a.ipamResult.Routes, func(r *types.Route) bool { return isDefault(r) && isIPv4(r) })
	if a.owner.IsFirstCard && a.gateway(true).IsValid() && !wantsNone && !hasOne {
		a.ipamResult.Routes = append(a.ipamResult.Routes, a.newRoute(netip.PrefixFrom(netip.IPv4Unspecified(), 0), 0))
	}
}
