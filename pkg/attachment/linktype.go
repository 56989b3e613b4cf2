package attachment

import (
	"context"
	"net/netip"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// LinkType is a way of attaching a container. A plugin chooses one of four, and the key guard wraps it:
//
//	Macvlan, Ipvlan    a link on a parent                       with guard: guardedOnParent
//	Routed, Bridged    a veth pair whose other end is the host  with guard: guardedVeth
//
// The verbs have their steps in order, and call these methods where the ways differ. Macvlan and Ipvlan have their
// common methods from onParent, Routed and Bridged from Veth.
type LinkType interface {
	// Kind is that of the link in the container, as in `ip -d link`.
	Kind() string
	// Create creates the link, down, and returns its index in its namespace.
	Create(*rtnl.Handle, link.Target) (int, error)
	// Diff describes how a link of this kind differs from what Create creates; "" if it does not.
	Diff(rtnl.Link) string

	// validate refuses the keys that this type does not support.
	validate(*call) error
	// withGuard returns the type that the key guard makes of this one.
	withGuard() LinkType

	hostSteps
	addressSteps
	guardSteps
}

// hostSteps find, create, check and delete what a link needs on the host.
type hostSteps interface {
	// findParent returns the parent. h is a handle on its namespace. name is that of the configuration or of
	// prevResult; "" means the interface of the default route.
	findParent(c *call, h *rtnl.Handle, name string) (parent, error)
	// prepareParent runs before an ADD brings up a parent that is down.
	prepareParent(*attempt) error
	// hostInterface returns the interface with the host's addresses on the container's network.
	hostInterface(*attempt) (rtnl.Link, error)
	// sharedResources returns what the attachment shares with others on the host.
	sharedResources(*call, parent) ipam.SharedResources
	// needsParentLock reports whether prepareLink has to run under the lock of the parent.
	needsParentLock(*attempt) bool
	// prepareLink checks or creates what the link needs, and returns where to create it. locked: the caller holds
	// the lock of the parent.
	prepareLink(a *attempt, locked bool) (link.Target, error)
	// prepareHost lets the host exchange packets with the container. The link is up, and has no addresses yet.
	// hostAddrOf is the result of chooseHostAddresses.
	prepareHost(ctx context.Context, a *attempt, hostAddrOf map[netip.Prefix]netip.Addr) error
	// checkHost checks and returns the interface that the kernel has to show as the link's parent (IFLA_LINK).
	checkHost(c *call, h *rtnl.Handle, p parent) (rtnl.Link, error)
	// deleteHostEnd deletes the host end of a veth pair, and so the pair.
	deleteHostEnd(ipam.AttachmentID) error
	// tearDown deletes what prepareHost created, unless another attachment uses it. GC passes only a Network.
	tearDown(context.Context, ipam.AttachmentID) error
	// deleteUnused deletes the shared links of a configuration that no attachment in the ledger uses.
	deleteUnused(context.Context, *client.Client, *Config) error
}

// addressSteps say how a link gets its MAC, its addresses and its routes.
type addressSteps interface {
	// inheritsMAC: the kernel gives the link the MAC of its parent. sharesMAC: other links have that MAC too.
	inheritsMAC() bool
	sharesMAC() bool
	// isOnLAN: the link is on the layer 2 network of its parent. Other links reach it through the host.
	isOnLAN() bool
	// repliesOnParent: replies to the link's probes arrive only on its parent.
	repliesOnParent() bool
	// conflictDetection returns a Detect constant, and whether new addresses are announced to neighbours.
	conflictDetection(*call, parent) (detection string, announces bool)
	// addressesWithoutIPAM returns the addresses of a link whose configuration has no ipam; nil for none.
	addressesWithoutIPAM(*call) (*current.Result, error)
	// adaptAddress changes an address of IPAM to what the link gets.
	adaptAddress(*current.IPConfig)
	// nextHop returns the next hop of a route of an address family for which IPAM has this gateway, or the zero value.
	// onlink is as in rtnl.Route.
	nextHop(gateway netip.Addr, is4 bool) (via netip.Addr, onlink bool)
	// addGateways makes the gateways reachable that are in no subnet of the container. checkGateways checks that.
	addGateways(*attempt) error
	checkGateways(h *rtnl.Handle, l rtnl.Link, addrs []netip.Prefix) error
}

// guardSteps keep the state of package guard.
type guardSteps interface {
	// enableGuard makes the programs check what the container sends. It can be repeated, with other addresses.
	enableGuard(context.Context, *attempt) error
	// checkGuard fails if the container is cut off from its network, or has lost its guard. end is the host end.
	checkGuard(ctx context.Context, c *call, h *rtnl.Handle, end rtnl.Link) error
	// deleteGuardEntries deletes the map entries of a link. They are found by its host end, so this comes before the
	// link is deleted.
	deleteGuardEntries(ctx context.Context, runDir string, id ipam.AttachmentID) error
	// pruneGuard deletes the map entries of links that no longer exist.
	pruneGuard(ctx context.Context, runDir string) error
}

// chooseLinkType returns the type of the plugin, with or without guard.
func (c *Config) chooseLinkType(guard bool) LinkType {
	if guard {
		return c.PluginLinkType.withGuard()
	}
	return c.PluginLinkType
}

// ethernet has the addressSteps of an ordinary interface: it has a MAC of its own, and takes the addresses and gateways
// of IPAM as they are.
type ethernet struct{}

func (ethernet) inheritsMAC() bool                                           { return false }
func (ethernet) sharesMAC() bool                                             { return false }
func (ethernet) repliesOnParent() bool                                       { return false }
func (ethernet) addressesWithoutIPAM(*call) (*current.Result, error)         { return nil, nil }
func (ethernet) adaptAddress(*current.IPConfig)                              {}
func (ethernet) nextHop(gateway netip.Addr, _ bool) (netip.Addr, bool)       { return gateway, false }
func (ethernet) addGateways(a *attempt) error                                { return a.addOnlinkGateways() }
func (ethernet) checkGateways(*rtnl.Handle, rtnl.Link, []netip.Prefix) error { return nil }
