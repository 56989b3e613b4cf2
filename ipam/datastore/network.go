package datastore

import (
	"fmt"
	"slices"
	"strings"

	"github.com/underlay-cni/underlay/ipam"
)

// Network defines how containers are connected. HostGW and VXLAN: how the nodes that hold blocks of a pool reach each
// other. MACVLAN and IPVLAN: to which interface of the nodes pods are attached. Segment: one VXLAN L2 network over all
// nodes that have attachments in it.
type Network struct {
	Meta
	NetworkSpec
}

// Types of a network.
const (
	HostGW  = "hostgw"
	VXLAN   = "vxlan"
	Segment = "segment"
	MACVLAN = "macvlan"
	IPVLAN  = "ipvlan"
)

// linkModes are the modes of the pods' links, by the type of the network.
var linkModes = map[string][]string{MACVLAN: {"bridge", "private", "vepa", "passthru", "source"}, IPVLAN: {"l2", "l3", "l3s"}}

// NetworkSpec is the specification of a network, as written by users.
type NetworkSpec struct {
	// Tenant of the pool.
	Tenant string `json:"tenant,omitempty"`
	// Pool is the name of a pool of the same tenant; not needed for a segment.
	Pool string `json:"pool,omitempty"`
	// Type is HostGW, VXLAN, Segment, MACVLAN or IPVLAN.
	Type string `json:"type"`
	// Interface of the nodes that pods are attached to, and VLAN on it; required with MACVLAN and IPVLAN. Mode is that of
	// the plugin; "" is its default.
	Interface string `json:"interface,omitempty"`
	VLAN      int    `json:"vlan,omitempty"`
	Mode      string `json:"mode,omitempty"`
	// Services are the ranges of Kubernetes Services, which pods reach by their node; only with MACVLAN and IPVLAN.
	Services []string `json:"services,omitempty"`
	// Guard: eBPF programs check what pods send, and enforce network policies.
	Guard bool `json:"guard,omitempty"`
	// AllowedAddresses are addresses and prefixes that pods may use besides their own; only with Guard.
	AllowedAddresses []string `json:"allowedAddresses,omitempty"`
	// AllowedMACs are MACs and prefixes of MACs that pods may use besides their own, and AllowedEtherTypes protocols
	// besides ARP, IPv4 and IPv6; only with Guard, and MACVLAN or Segment.
	AllowedMACs       []string `json:"allowedMACs,omitempty"`
	AllowedEtherTypes []string `json:"allowedEtherTypes,omitempty"`
	// AcceptRA: pods take addresses and routes from router advertisements; only with MACVLAN, and IPVLAN in mode l2.
	AcceptRA bool `json:"acceptRA,omitempty"`
	// Namespaces of Kubernetes whose pods may use the network by annotation; "*" is all of them.
	Namespaces []string `json:"namespaces,omitempty"`
	// VNI of a VXLAN or segment network, from 1 to ipam.MaxVNI and unique. 0: the leader allocates one, and the network is not
	// in use until then.
	VNI int `json:"vni,omitempty"`
	// Port is the UDP port of VXLAN; default 8472.
	Port int `json:"port,omitempty"`
	// DirectRouting: nodes on the same subnet use routes without VXLAN.
	DirectRouting bool `json:"directRouting,omitempty"`
	// ViaRouters: nodes on other links are reached through the site's routers, which have routes to the nodes' blocks, by BGP or
	// static ones; only with HostGW.
	ViaRouters bool `json:"viaRouters,omitempty"`
}

// LoadNetwork reads a network as users write it: the keys of NetworkSpec, and "name".
func LoadNetwork(text []byte) (Network, error) {
	var n Network
	var err error
	if n.Name, err = loadDocument(text, "network", &n.NetworkSpec); err != nil {
		return Network{}, err
	}
	return n, n.Validate()
}

// IsRouted reports whether the nodes have routes to each other's blocks.
func (s NetworkSpec) IsRouted() bool { return s.Type == HostGW || s.Type == VXLAN }

// attaches reports whether pods get a link on an interface of the nodes.
func (s NetworkSpec) attaches() bool { return s.Type == MACVLAN || s.Type == IPVLAN }

// HasVNI reports whether packets of the network carry a VNI.
func (s NetworkSpec) HasVNI() bool { return s.Type == VXLAN || s.Type == Segment }

// Validate checks a specification by itself. Errors are *ipam.FieldError with a path that begins with "network".
func (s NetworkSpec) Validate() error {
	switch {
	case !slices.Contains([]string{HostGW, VXLAN, Segment, MACVLAN, IPVLAN}, s.Type):
		return ipam.FieldErrorf("network.type", "%q is none of %q, %q, %q, %q and %q", s.Type, MACVLAN, IPVLAN, HostGW, VXLAN, Segment)
	case s.attaches() && s.Interface == "":
		return ipam.FieldErrorf("network.interface", "is missing; set it to the interface of the nodes that pods are attached to")
	case !s.attaches() && s.Interface != "" && s.Type != Segment:
		return ipam.FieldErrorf("network.interface", "is not allowed with type %q; remove the key", s.Type)
	case !s.attaches() && (s.VLAN != 0 || s.Mode != ""):
		return ipam.FieldErrorf("network", "vlan and mode are not allowed with type %q; remove them", s.Type)
	case s.Mode != "" && !slices.Contains(linkModes[s.Type], s.Mode):
		return ipam.FieldErrorf("network.mode", "%q is none of %q", s.Mode, linkModes[s.Type])
	case s.Guard && slices.Contains([]string{"passthru", "source", "l3", "l3s"}, s.Mode):
		return ipam.FieldErrorf("network.guard", "is not supported with mode %s; use another mode", s.Mode)
	case len(s.Services) > 0 && !s.Guard && s.Type == MACVLAN && s.Mode != "" && s.Mode != "bridge":
		return ipam.FieldErrorf("network.services", "needs mode bridge or guard, and the mode is %s", s.Mode)
	case !s.attaches() && len(s.Services) > 0:
		return ipam.FieldErrorf("network.services", "is not allowed with type %q; remove the key", s.Type)
	case s.AcceptRA && (!s.attaches() || s.Mode == "l3" || s.Mode == "l3s"):
		return ipam.FieldErrorf("network.acceptRA", "needs type macvlan, or ipvlan in mode l2; remove the key")
	case s.VLAN < 0 || s.VLAN > 4094:
		return ipam.FieldErrorf("network.vlan", "%d is not between 1 and 4094", s.VLAN)
	case len(s.Namespaces) > 0 && !s.attaches() && s.Type != Segment:
		return ipam.FieldErrorf("network.namespaces", "is not allowed with type %q, which is for the primary network of pods; remove the key", s.Type)
	case s.Tenant != "" && ipam.ValidateName("tenant", s.Tenant) != nil:
		return ipam.ValidateName("network.tenant", s.Tenant)
	case s.Pool == "" && s.Type != Segment:
		return ipam.FieldErrorf("network.pool", "is missing; set it to the pool of the containers")
	case s.VNI < 0 || s.VNI > ipam.MaxVNI:
		return ipam.FieldErrorf("network.vni", "%d is not between 1 and %d", s.VNI, ipam.MaxVNI)
	case s.Port < 0 || s.Port > 65535:
		return ipam.FieldErrorf("network.port", "%d is not between 1 and 65535", s.Port)
	case s.VNI != 0 && !s.HasVNI():
		return ipam.FieldErrorf("network.vni", "is not allowed with type %q; remove the key", s.Type)
	case s.Port != 0 && !s.HasVNI():
		return ipam.FieldErrorf("network.port", "is not allowed with type %q; remove the key", s.Type)
	case s.DirectRouting && s.Type != VXLAN:
		return ipam.FieldErrorf("network.directRouting", "is not allowed with type %q; remove the key", s.Type)
	case s.ViaRouters && s.Type != HostGW:
		return ipam.FieldErrorf("network.viaRouters", "is not allowed with type %q; remove the key", s.Type)
	}
	if err := s.validateAllowed(); err != nil {
		return err
	}
	_, err := ipam.ParsePrefixes("network.services", s.Services)
	return err
}

// validateAllowed checks the keys that make exceptions to guard.
func (s NetworkSpec) validateAllowed() error {
	isMACVLAN := s.Type == MACVLAN || s.Type == Segment // pods are attached to a segment by macvlan
	switch {
	case len(s.AllowedAddresses) > 0 && !s.Guard:
		return ipam.FieldErrorf("network.allowedAddresses", "needs guard; without it, pods may use any address")
	case len(s.AllowedMACs) > 0 && !isMACVLAN:
		return ipam.FieldErrorf("network.allowedMACs", "needs type macvlan or segment; remove the key")
	case len(s.AllowedMACs) > 0 && !s.Guard:
		return ipam.FieldErrorf("network.allowedMACs", "needs guard; set it, or remove the key")
	case len(s.AllowedEtherTypes) > 0 && !isMACVLAN:
		return ipam.FieldErrorf("network.allowedEtherTypes", "needs type macvlan or segment; remove the key")
	case len(s.AllowedEtherTypes) > 0 && !s.Guard:
		return ipam.FieldErrorf("network.allowedEtherTypes", "needs guard; without it, pods may use any protocol")
	}
	if _, err := ipam.ParseAllowedAddresses("network.allowedAddresses", s.AllowedAddresses); err != nil {
		return err
	}
	if _, err := ipam.ParseMACRanges("network.allowedMACs", s.AllowedMACs); err != nil {
		return err
	}
	_, err := ipam.ParseEtherTypes("network.allowedEtherTypes", s.AllowedEtherTypes)
	return err
}

// CheckNetworks returns the networks that are disabled, by name, with the reason. If two networks have the same VNI, the
// newer one is disabled.
func CheckNetworks(networks []Network, pools []Pool) map[string]string {
	reasons := make(map[string]string)
	users := make(map[int]string) // networks by VNI
	for _, n := range slices.SortedFunc(slices.Values(networks), CompareAge) {
		if err := n.checkPool(pools); err != nil {
			reasons[n.Name] = err.Error()
		}
		if !n.HasVNI() {
			continue
		}
		other, taken := users[n.VNI]
		switch {
		case n.VNI == 0:
			reasons[n.Name] = "network.vni: not allocated yet; the leading agent or controller allocates it"
		case taken:
			reasons[n.Name] = fmt.Sprintf("network.vni: %d is used by network %q, which is older", n.VNI, other)
		default:
			users[n.VNI] = n.Name
		}
	}
	return reasons
}

// checkPool checks that the pool exists, has the same tenant, and fits the type of the network.
func (n Network) checkPool(pools []Pool) error {
	if n.Pool == "" {
		return nil
	}
	i := slices.IndexFunc(pools, func(p Pool) bool { return p.Name == n.Pool })
	if i < 0 {
		return ipam.FieldErrorf("network.pool", "there is no pool %q; create it first", n.Pool)
	}
	mode := Flat
	if n.IsRouted() {
		mode = Routed
	}
	switch p := pools[i]; {
	case p.Tenant != n.Tenant:
		return ipam.FieldErrorf("network.pool", "pool %q belongs to tenant %q, and the network to tenant %q", p.Name, p.Tenant, n.Tenant)
	case p.Mode != mode && !strings.HasPrefix(n.Mode, "l3"): // ipvlan in mode l3 works with both
		return ipam.FieldErrorf("network.pool", "pool %q is %s; a network of type %q needs a %s pool", p.Name, p.Mode, n.Type, mode)
	}
	return nil
}
