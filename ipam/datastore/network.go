package datastore

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"

	"k8s.io/utils/ptr"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// Network is a v1alpha1.Network. Its methods read the member of its type, and apply defaults if that is missing.
type Network struct {
	Meta
	Spec   v1alpha1.NetworkSpec
	Status v1alpha1.NetworkStatus
}

var networks = converter[Network]{NetworkKind,
	func(n Network) Object {
		return Object{Kind: NetworkKind, Meta: n.Meta, Spec: encode(n.Spec), Status: encode(n.Status)}
	},
	func(o Object) (Network, error) {
		n := Network{Meta: o.Meta}
		if err := decodeUserObject(o, &n.Spec, &n.Status); err != nil {
			return n, err
		}
		_, err := ipam.ParseMACRanges("spec.guard.allowedMACs", ptr.Deref(n.Spec.Guard, v1alpha1.Guard{}).AllowedMACs)
		return n, cmp.Or(err, checkSelector("spec.namespaceSelector", n.Spec.NamespaceSelector), checkSelector("spec.nodeSelector", n.Spec.NodeSelector))
	},
}

// IsRouted reports whether the nodes have routes to each other's blocks.
func (n Network) IsRouted() bool {
	return n.Spec.Type == v1alpha1.NetworkHostGW || n.Spec.Type == v1alpha1.NetworkVXLAN
}

// SelectsNode reports whether containers may be attached on a node with these labels.
func (n Network) SelectsNode(labels map[string]string) bool {
	return n.Spec.NodeSelector == nil || Selects(n.Spec.NodeSelector, labels)
}

// HasVNI reports whether packets of the network carry a VNI.
func (n Network) HasVNI() bool {
	return n.Spec.Type == v1alpha1.NetworkVXLAN || n.Spec.Type == v1alpha1.NetworkSegment
}

// Pool returns the name of the pool; "" if the network has none.
func (n Network) Pool() string { return string(ptr.Deref(n.Spec.IPAM, v1alpha1.IPAM{}).Pool) }

// HasDHCP reports whether the addresses come from a DHCP server.
func (n Network) HasDHCP() bool { return n.Spec.IPAM != nil && n.Spec.IPAM.DHCP != nil }

// Tenant returns the tenant; "" for none.
func (n Network) Tenant() string { return string(n.Spec.Tenant) }

func (n Network) tunnel() v1alpha1.Tunnel {
	if s := n.Spec.Segment; s != nil {
		return s.Tunnel
	}
	return ptr.Deref(n.Spec.VXLAN, v1alpha1.VXLAN{}).Tunnel
}

// VNI returns that of the specification, or else the allocated one. It is 0 until one is allocated, and for a type without.
func (n Network) VNI() int {
	if !n.HasVNI() {
		return 0
	}
	return int(cmp.Or(n.tunnel().VNI, n.Status.VNI))
}

// Port returns the UDP port of VXLAN; 0 for a type without.
func (n Network) Port() int {
	if !n.HasVNI() {
		return 0
	}
	return cmp.Or(int(n.tunnel().Port), ipam.DefaultVXLANPort)
}

// DirectRouting reports whether nodes on the same subnet use routes without VXLAN.
func (n Network) DirectRouting() bool { return n.Spec.VXLAN != nil && n.Spec.VXLAN.DirectRouting }

// ViaRouters reports whether nodes on other links are reached through the routers of the site.
func (n Network) ViaRouters() bool { return n.Spec.HostGW != nil && n.Spec.HostGW.ViaRouters }

// OnParent returns the settings of macvlan or ipvlan; zero for other types.
func (n Network) OnParent() v1alpha1.OnParent {
	if m := n.Spec.Macvlan; m != nil {
		return m.OnParent
	}
	return ptr.Deref(n.Spec.IPVlan, v1alpha1.IPVlan{}).OnParent
}

// Routing returns the settings of a routed network; zero for other types.
func (n Network) Routing() v1alpha1.Routing {
	if h := n.Spec.HostGW; h != nil {
		return h.Routing
	}
	return ptr.Deref(n.Spec.VXLAN, v1alpha1.VXLAN{}).Routing
}

// HasServices reports whether pods of a macvlan or ipvlan network reach Services through their node.
func (n Network) HasServices() bool { return n.OnParent().Services != nil }

// ExtraRanges returns what pods reach through their node besides Services.
func (n Network) ExtraRanges() (prefixes []netip.Prefix) {
	for _, text := range ptr.Deref(n.OnParent().Services, v1alpha1.Services{}).ExtraRanges {
		if p, err := netip.ParsePrefix(string(text)); err == nil { // admission refuses others
			prefixes = append(prefixes, p)
		}
	}
	return prefixes
}

// AsPrimary returns the network as the primary network of pods, which always reach Services.
func (n Network) AsPrimary() Network {
	n.Spec = *n.Spec.DeepCopy()
	if m := n.Spec.Macvlan; m != nil {
		m.Services = cmp.Or(m.Services, &v1alpha1.Services{})
	}
	if i := n.Spec.IPVlan; i != nil {
		i.Services = cmp.Or(i.Services, &v1alpha1.Services{})
	}
	return n
}

// CheckPrimary returns why the network cannot be the primary network of pods. Admission has the same rules for services.
func (n Network) CheckPrimary() error {
	switch s := n.Spec; {
	case s.Type == v1alpha1.NetworkSegment:
		return ipam.FieldErrorf("spec.type", "pods of a Segment do not reach their node; use another type")
	case s.IPAM == nil:
		return ipam.FieldErrorf("spec.ipam", "pods need addresses; name a pool, or set dhcp")
	case s.Guard != nil:
	case s.Macvlan != nil && cmp.Or(s.Macvlan.Mode, "Bridge") != "Bridge":
		return ipam.FieldErrorf("spec.macvlan.mode", "pods do not reach their node in mode %s; use Bridge", s.Macvlan.Mode)
	case s.IPVlan != nil && cmp.Or(s.IPVlan.Flag, "Bridge") != "Bridge":
		return ipam.FieldErrorf("spec.ipvlan.flag", "pods do not reach their node with flag %s; use Bridge", s.IPVlan.Flag)
	}
	return nil
}

// CheckNetworks returns the networks that are disabled, by name. If two networks have the same VNI, the newer one is
// disabled.
func CheckNetworks(networks []Network, pools []Pool) map[string]Problem {
	problems := make(map[string]Problem)
	users := make(map[int]string) // networks by VNI
	for _, n := range slices.SortedFunc(slices.Values(networks), CompareAge) {
		if err := n.checkPool(pools); err != nil {
			problems[n.Name] = Problem{v1alpha1.ReasonPoolNotReady, err.Error()}
		}
		if !n.HasVNI() {
			continue
		}
		other, taken := users[n.VNI()]
		switch {
		case n.VNI() == 0:
			problems[n.Name] = Problem{v1alpha1.ReasonVNIPending, "the network has no VNI yet; the controller or the leading agent allocates one"}
		case taken:
			problems[n.Name] = Problem{v1alpha1.ReasonVNIInUse, fmt.Sprintf("%s: %d is used by network %q, which is older", n.vniPath(), n.VNI(), other)}
		default:
			users[n.VNI()] = n.Name
		}
	}
	return problems
}

func (n Network) vniPath() string {
	if n.Spec.Type == v1alpha1.NetworkSegment {
		return "spec.segment.vni"
	}
	return "spec.vxlan.vni"
}

// checkPool checks that the pool exists, has the same tenant, and fits the type and the VLAN of the network.
func (n Network) checkPool(pools []Pool) error {
	const path = "spec.ipam.pool"
	if n.Pool() == "" {
		return nil
	}
	i := slices.IndexFunc(pools, func(p Pool) bool { return p.Name == n.Pool() })
	if i < 0 {
		return ipam.FieldErrorf(path, "there is no valid pool %q; create it first", n.Pool())
	}
	mode := v1alpha1.PoolFlat
	if n.IsRouted() {
		mode = v1alpha1.PoolRouted
	}
	takesBoth := n.Spec.IPVlan != nil && slices.Contains([]string{"L3", "L3S"}, n.Spec.IPVlan.Mode)
	switch p := pools[i]; {
	case p.Spec.Tenant != n.Spec.Tenant:
		return ipam.FieldErrorf(path, "pool %q belongs to tenant %q, and the network to tenant %q", p.Name, p.Spec.Tenant, n.Spec.Tenant)
	case p.IsRouted() != n.IsRouted() && !takesBoth:
		return ipam.FieldErrorf(path, "pool %q is %s; a network of type %s needs a %s pool", p.Name, p.Spec.Mode, n.Spec.Type, mode)
	}
	for _, r := range pools[i].ranges() {
		switch on := n.OnParent(); {
		case r.VLAN == 0:
		case on.Parent == "":
			return ipam.FieldErrorf(path, "range %s of pool %q has a vlan, which needs a network of type Macvlan or IPVlan", r.Subnet, n.Pool())
		case on.VLAN != 0 && on.VLAN != r.VLAN:
			return ipam.FieldErrorf(path, "range %s of pool %q has vlan %d, and the network has vlan %d; remove that of the network", r.Subnet, n.Pool(), r.VLAN, on.VLAN)
		}
	}
	return nil
}

// Network returns a network by name.
func (c Client) Network(ctx context.Context, name string) (Network, error) {
	return networks.get(ctx, c, name)
}

// Networks returns all networks.
func (c Client) Networks(ctx context.Context) ([]Network, error) {
	return networks.list(ctx, c, Selector{})
}

// UpdateNetworkStatus replaces the status of a network.
func (c Client) UpdateNetworkStatus(ctx context.Context, n Network) (Network, error) {
	return networks.write(ctx, n, c.Backend.UpdateStatus)
}

// networkUses returns what all networks use, also those that are invalid: they have the fields that can be decoded.
func (c Client) networkUses(ctx context.Context) ([]Network, error) {
	l, err := c.Backend.List(ctx, NetworkKind, Selector{})
	if err != nil {
		return nil, fmt.Errorf("list of networks: %w", err)
	}
	all := make([]Network, len(l.Objects))
	for i, o := range l.Objects {
		all[i] = o.AsNetwork()
	}
	return all, nil
}

// addNetwork fails if a new or changed network does not fit its pool, or if its VNI is in use.
func (v *clusterView) addNetwork(n Network) error {
	if err := n.checkPool(v.pools); err != nil {
		return err
	}
	v.networks = slices.DeleteFunc(v.networks, func(o Network) bool { return o.Name == n.Name })
	if vni := int(n.tunnel().VNI); vni != 0 {
		if i := slices.IndexFunc(v.networks, func(o Network) bool { return o.VNI() == vni }); i >= 0 {
			return ipam.FieldErrorf(n.vniPath(), "%d is used by network %q", vni, v.networks[i].Name)
		}
		if node := v.segments[vni]; node != "" && n.IsRouted() {
			return ipam.FieldErrorf(n.vniPath(), "%d is in use by a segment with attachments on node %q", vni, node)
		}
	}
	v.networks = append(v.networks, n)
	return nil
}

// segments returns the VNIs of all segments that are in use, each with one of its nodes. Segments that are defined only in
// CNI configurations have no Network object.
func (c Client) segments(ctx context.Context) (map[int]string, error) {
	out := make(map[int]string)
	all, err := valid(c.Nodes(ctx))
	for _, n := range all {
		for _, v := range n.Segments {
			out[v.VNI] = n.Name
		}
	}
	return out, err
}

// AllocateVNI writes an unused VNI from first to last into the status of a network, if it has none or if it was given that
// of another network. The search begins at a hash of the name, so a network that is restored without its status gets its VNI
// again, unless that was another one's.
func (c Client) AllocateVNI(ctx context.Context, n Network, first, last int) (Network, error) {
	segments, err := c.segments(ctx)
	if err != nil {
		return Network{}, err
	}
	for n.tunnel().VNI == 0 {
		all, err := c.networkUses(ctx)
		if err != nil {
			return Network{}, err
		}
		used, taken := make(map[int]bool), false
		for _, o := range all {
			if o.Name != n.Name {
				used[o.VNI()] = true
				// If two networks got the same VNI at the same time, the one that was written first keeps it.
				taken = taken || o.VNI() == n.VNI() && o.Revision < n.Revision
			}
		}
		if n.VNI() != 0 && !taken {
			break
		}
		vni := n.freeVNI(first, last, used, segments)
		if vni == 0 {
			return Network{}, ipam.FieldErrorf(n.vniPath(), "all of %d to %d are in use; set another one", first, last)
		}
		n.Status.VNI = v1alpha1.VNI(vni)
		if n, err = c.UpdateNetworkStatus(ctx, n); err != nil {
			return Network{}, err
		}
	}
	return n, nil
}

// freeVNI returns a VNI from first to last that no other network and no segment has; 0 if there is none.
func (n Network) freeVNI(first, last int, used map[int]bool, segments map[int]string) int {
	hash, size := sha256.Sum256([]byte(n.Name)), last-first+1
	start := int(binary.BigEndian.Uint32(hash[:]) % uint32(size))
	for i := range size {
		vni := first + (start+i)%size
		// A segment that has the VNI of this name, and no network, is this network's from before a restore.
		own := i == 0 && n.Spec.Type == v1alpha1.NetworkSegment
		if !used[vni] && (segments[vni] == "" || own) {
			return vni
		}
	}
	return 0
}
