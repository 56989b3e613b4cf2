// Package attachment attaches containers to networks: it implements ADD, DEL,
// CHECK, GC and STATUS for all main plugins. A plugin provides a LinkType, which creates
// its links.
//
// call.add has the steps of an ADD in order of execution, each with its undo. Add repeats them with
// another address if one is in use on the network. These rules hold for all verbs:
//
//   - An attachment that has addresses of our IPAM, or shares something on the host, is
//     recorded in the ledger before anything is created for it, and the record is removed
//     last. So the next call finds what a killed process has left.
//   - A link is deleted before the ledger releases its addresses, so that no other container gets one that is
//     still in use. If another IPAM plugin allocated the addresses, DEL and the undo of an ADD call that
//     plugin's DEL before they delete the link, because dhcp sends its release through the link. GC calls
//     that plugin's GC after it has deleted the links.
//   - A link that attachments share on the host is deleted when its last user is released, except a
//     VLAN sub-interface that the host itself uses by then. It is created and deleted under the lock
//     of its parent. This package manages two kinds: VLAN sub-interfaces, and host shims. A host shim
//     is a macvlan or ipvlan link of the host on the parent, by which host and containers reach each
//     other (hostAccess). The plugins vxlan and hostgw manage the links of segments, and bridges.
package attachment

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"strings"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// BuiltinIPAM is the ipam.type that runs in this process. Others are executed.
const BuiltinIPAM = "underlay"

// Values of Config.ConflictDetection.
const (
	DetectFast     = "fast"
	DetectThorough = "thorough"
	DetectOff      = "off"
)

// Config has the keys of a network configuration that all main plugins have.
type Config struct {
	cni.NetConf
	// Master is the parent interface; "" means the first host interface in prevResult or, if there is none, that of the default
	// route. With a Veth it is the uplink, and prevResult is ignored; see VethAttachment.Uplink.
	Master string `json:"master"`
	// MTU in bytes; 0 means the MTU of the parent.
	MTU int `json:"mtu"`
	// MAC of the interface.
	MAC string `json:"mac"`
	// MACPrefix is the first octets of generated MACs; see ipam.DeriveMAC.
	MACPrefix string `json:"macPrefix"`
	// LinkInContainer: the parent is in the container's namespace.
	LinkInContainer bool `json:"linkInContainer"`
	// VLAN is the ID of the sub-interface of Master on which the link is created; 0 means on Master itself.
	VLAN int `json:"vlan"`
	// HostAccess lets the host reach the container.
	HostAccess bool `json:"hostAccess"`
	// Services lets the container reach Kubernetes Services through the host, where kube-proxy is. The agent writes their
	// addresses to the ledger, for the Network that has the name of the configuration. It implies HostAccess.
	Services bool `json:"services"`
	// Guard connects the container through eBPF programs, which check what it sends; see pkg/guard.
	Guard bool `json:"guard" protects:""`
	// AllowedAddresses are prefixes of addresses that a guarded container may use besides those of IPAM.
	AllowedAddresses []string `json:"allowedAddresses"`
	// AllowedMACs are MACs, or prefixes of MACs, that a guarded container may use besides that of its link.
	AllowedMACs []string `json:"allowedMACs"`
	// AllowedEtherTypes are those that a guarded container may send and receive besides ARP and IP, such as "0x88cc".
	AllowedEtherTypes []string `json:"allowedEtherTypes"`
	// AcceptRA lets the link take addresses and routes from router advertisements, besides
	// those of IPAM; with guard, only routes, unless AllowedAddresses has an IPv6 prefix.
	AcceptRA bool `json:"acceptRA"`
	// ConflictDetection is one of the Detect constants. The default is fast, except in two cases where it is off: the link cannot probe,
	// or it is in a VXLAN segment and uses our IPAM.
	ConflictDetection string `json:"conflictDetection"`
	// NetworkRevision says that the configuration was made from the Network of its name, and identifies the settings of that
	// which cannot change in a running container. The ledger records it for the agent.
	NetworkRevision string `json:"networkRevision"`

	// PluginLinkType is how the plugin attaches containers. It is not part of the configuration.
	PluginLinkType LinkType
	// NetworkObject is the name of the datastore.Network that says how this node reaches the containers of other nodes;
	// the agent sets up its routes. "" for none. The plugin sets it.
	NetworkObject string
	// Masquerade: packets that leave the network get an address of the host as their source (SNAT). The plugin sets it.
	Masquerade bool
}

// Plugin returns a main plugin. load reads its configuration, and checks the keys that only this
// plugin has.
func Plugin(name string, load func(stdin []byte) (*Config, error)) cni.Plugin[*Config] {
	return cni.Plugin[*Config]{Name: name, Load: load, Add: Add, Del: Del, Check: Check, GC: GC, Status: Status}
}

// call is a CNI request with its validated configuration.
type call struct {
	*Config
	req           *cni.Request
	linkType      LinkType // with guard it differs from Config.PluginLinkType
	networkObject string   // that of Config, unless the pod has chosen another pool
	vlanOfRange   bool     // Config.VLAN is that of the node's ranges, not of the configuration
	id            ipam.AttachmentID
	client        *client.Client

	ipamType string            // "" for an attachment without addresses
	ipam     ipam.Config       // with BuiltinIPAM
	ips      []cni.RequestedIP // explicitly requested
	owner    client.Owner      // zero unless the agent was asked
	returned bool              // ipam.Allocation.Returned of the last attempt
	// servicesRevision is that of the list in the ledger, with Config.Services.
	servicesRevision string
	// AllowedAddresses, AllowedMACs and AllowedEtherTypes, parsed.
	allowed     []netip.Prefix
	allowedMACs []ipam.MACRange
	etherTypes  []uint16
	// requestedMAC is the MAC in the configuration or the request; nil for none.
	requestedMAC net.HardwareAddr
}

// newCall checks all that can be checked without looking at the kernel.
func newCall(req *cni.Request, conf *Config) (*call, error) {
	c := &call{Config: conf, req: req, id: conf.AttachmentID(req), client: client.Host()}
	c.linkType, c.networkObject = conf.chooseLinkType(conf.Guard), conf.NetworkObject
	var err error
	if c.ipamType, err = conf.IPAMType(); err != nil {
		return nil, err
	}
	if c.ipamType == BuiltinIPAM {
		if c.ipam, err = ipam.Load(conf.IPAM, conf.Name, conf.RuntimeConfig.IPRanges); err != nil {
			return nil, err
		}
	}
	if c.ips, err = req.RequestedIPs(&conf.NetConf); err != nil {
		return nil, err
	}
	if c.requestedMAC, err = c.parseRequestedMAC(); err != nil {
		return nil, err
	}
	if _, err := ipam.ParseMACPrefix(c.macPrefix()); err != nil {
		return nil, err
	}
	if err := c.parseGuard(); err != nil {
		return nil, err
	}
	if err := c.validate(); err != nil {
		return nil, err
	}
	return c, nil
}

// MinMTU and MinMTUIPv6 are the smallest MTUs at which the kernel enables IPv4 and IPv6 on a
// link (RFC 791, RFC 8200).
const (
	MinMTU     = 68
	MinMTUIPv6 = 1280
)

// maxAlias is the length of the longest link alias, not counting the tenant and the parent in it: the kernel stores 255 bytes
// (IFALIASZ - 1), the name of a tenant has up to 63, and a parent with its VLAN and separators up to 23.
const maxAlias = 255 - 63 - 23

func (c *call) validate() error {
	alias := ledger.Alias(c.id, "", ipam.SharedResources{NetworkObject: c.networkObject, Masquerade: c.Masquerade})
	switch {
	case strings.ContainsRune(c.Master, 0):
		return cni.ConfigErrorf("master: %q contains a zero byte", c.Master)
	case len(alias) > maxAlias:
		return cni.ConfigErrorf("name: %q is too long; use at most %d bytes, because the link alias has to hold it and the container ID", c.Name, len(c.Name)-(len(alias)-maxAlias))
	case c.MTU < 0:
		return cni.ConfigErrorf("mtu: %d is negative; use 0 for the MTU of the parent", c.MTU)
	case c.MTU > 0 && c.MTU < MinMTU:
		return cni.ConfigErrorf("mtu: %d is less than the %d that IPv4 needs", c.MTU, MinMTU)
	case c.VLAN < 0 || c.VLAN > 4094:
		return cni.ConfigErrorf("vlan: %d is not a VLAN ID from 1 to 4094", c.VLAN)
	}
	if err := cmp.Or(c.linkType.validate(c), c.validateDHCP()); err != nil {
		return err
	}
	if c.AllowPersistentIPs && !c.hasParent() {
		return cni.ConfigErrorf("allowPersistentIPs: the addresses of a routed network belong to a node; remove the key, or use macvlan")
	}
	if c.AcceptRA && !c.linkType.isOnLAN() {
		return cni.ConfigErrorf("acceptRA: this type of link receives no router advertisements; remove the key")
	}
	switch c.ConflictDetection {
	case "", DetectOff:
		return nil
	case DetectFast, DetectThorough:
		if c.linkType.isOnLAN() {
			return nil
		}
		return cni.ConfigErrorf("conflictDetection: %q is not supported: this type of link cannot probe the network for its addresses; use off or remove the key", c.ConflictDetection)
	}
	return cni.ConfigErrorf("conflictDetection: %q is not one of fast, thorough, off", c.ConflictDetection)
}

// needsHostAccess reports whether the host and the container have to reach each other.
func (c *Config) needsHostAccess() bool { return c.HostAccess || c.Services }

// usesShim reports whether host access needs a host shim. A guarded container reaches the host through the parent.
func (c *Config) usesShim() bool { return c.needsHostAccess() && !c.Guard }

// hostAccessKey is the key that makes needsHostAccess true.
func (c *Config) hostAccessKey() string {
	if c.Services {
		return "services"
	}
	return "hostAccess"
}

// parseRequestedMAC returns the MAC in the configuration or the request; nil for none.
func (c *call) parseRequestedMAC() (net.HardwareAddr, error) {
	for _, from := range [][2]string{
		{"runtimeConfig.mac", c.RuntimeConfig.MAC}, {"CNI_ARGS MAC", c.req.Args.MAC}, {"mac", c.MAC},
	} {
		if path, text := from[0], from[1]; text != "" {
			return ipam.ParseMAC(path, text)
		}
	}
	return nil, nil
}

func (c *call) macPrefix() string {
	if c.MACPrefix != "" {
		return c.MACPrefix
	}
	return ipam.DefaultMACPrefix
}

// usesOtherIPAM reports whether another IPAM plugin allocates the addresses.
func (c *call) usesOtherIPAM() bool { return c.ipamType != "" && c.ipamType != BuiltinIPAM }

func (c *call) otherIPAM() cni.DelegatedPlugin {
	return cni.DelegatedPlugin{Type: c.ipamType, Conf: c.req.Stdin}
}

// AttachmentID returns the ID of the attachment that a request names.
func (c *Config) AttachmentID(req *cni.Request) ipam.AttachmentID {
	return ipam.AttachmentID{Network: c.Name, ContainerID: req.ContainerID, IfName: req.IfName}
}

// WithNetns calls f with a handle on the container's namespace.
func WithNetns(req *cni.Request, f func(*rtnl.Handle) error) error {
	ns, err := openNetns(req)
	if err != nil {
		return err
	}
	defer ns.Close()
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return err
	}
	defer h.Close()
	return f(h)
}

func openNetns(req *cni.Request) (*netns.NS, error) {
	ns, err := netns.Open(req.Netns)
	if err != nil {
		return nil, cni.Errorf(types.ErrInvalidEnvironmentVariables, "CNI_NETNS: %w", err)
	}
	return ns, nil
}

// mayBelongTo reports whether a link of the container is that of the attachment, or probably
// is: it has the name and the kind, but no alias. The reference plugins set none, and an ADD
// that was killed may not have set it yet.
func mayBelongTo(l rtnl.Link, id ipam.AttachmentID, kind string) bool {
	return belongsTo(l, id) || l.Name == id.IfName && l.Kind == kind && l.Alias == ""
}

// belongsTo reports whether a link has the name and the alias of the attachment, or was rewired. It is safe
// also in a namespace that may belong to another container now. The kind does not matter:
// the configuration may have had another type at the ADD.
func belongsTo(l rtnl.Link, id ipam.AttachmentID) bool {
	return l.Name == id.IfName && ledger.HasAlias(l, id) || ledger.IsRewired(l, id)
}

func describeKind(l rtnl.Link) string {
	if l.Kind == "" {
		return "a device"
	}
	return fmt.Sprintf("a %s link", l.Kind)
}
