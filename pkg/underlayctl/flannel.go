package underlayctl

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"go4.org/netipx"
	"k8s.io/utils/ptr"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

func (a *app) importFlannel() *cobra.Command {
	var name, tenant string
	var dryRun bool
	c := &cobra.Command{
		Use:   "flannel FILE|-",
		Short: "Create a routed pool and a network from flannel's net-conf.json",
		Long: `Create a routed pool and a network from flannel's net-conf.json, with the backend
host-gw or vxlan. The pool has the subnets from SubnetMin to SubnetMax. What is
different from flannel is printed.

The leases of flannel's nodes are not imported, and a VXLAN device with the same VNI and
port is in the way of ours: stop flannel and its containers on a host before a network
configuration there names the pool.`,
		Example: "  underlayctl import flannel /etc/kube-flannel/net-conf.json --name pods --dry-run",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			text, err := readDocument(cmd, args[0])
			if err != nil {
				return err
			}
			p, err := parseFlannel(text, name, tenant)
			if err != nil {
				return err
			}
			pool, network := newObject(datastore.PoolKind, name, p.pool.Spec), newObject(datastore.NetworkKind, name, p.network.Spec)
			if !dryRun {
				if err := a.withDatastore(func(c datastore.Client) error { return create(cmd, c, pool, network) }); err != nil {
					return err
				}
			}
			view := map[string]any{"pool": pool.Document(), "network": network.Document(), "differences": p.differences}
			return a.print(cmd, view, func(t *table) { p.print(t, dryRun) })
		},
	}
	f := c.Flags()
	f.StringVar(&name, "name", "flannel", "`name` of the pool and of the network")
	f.StringVar(&tenant, "tenant", "", "`name` of the tenant (default none)")
	f.BoolVar(&dryRun, "dry-run", false, "show what would be created, and change nothing")
	return c
}

// flannelPlan is the pool and the network that correspond to a net-conf.json.
type flannelPlan struct {
	pool    datastore.Pool
	network datastore.Network
	// differences from flannel, a sentence each.
	differences []string
}

func (p flannelPlan) print(t *table, dryRun bool) {
	verb := "created"
	if dryRun {
		verb = "would create"
	}
	n := p.network
	t.Line("%s pool %s, %s, with blocks of /%d", verb, p.pool.Name, p.pool.Spec.Mode, max(p.pool.Spec.BlockSize.IPv4, p.pool.Spec.BlockSize.IPv6))
	backend := string(n.Spec.Type)
	if n.HasVNI() {
		backend = fmt.Sprintf("%s, VNI %d, UDP port %d, direct routing: %s", backend, n.VNI(), n.Port(), yesNo(n.DirectRouting()))
	}
	t.Line("%s network %s, %s", verb, n.Name, backend)
	for _, d := range p.differences {
		t.Line("different: %s", d)
	}
}

type flannelConf struct {
	EnableIPv4    *bool
	EnableIPv6    bool
	Network       string
	SubnetLen     int
	SubnetMin     string
	SubnetMax     string
	IPv6Network   string
	IPv6SubnetLen int
	IPv6SubnetMin string
	IPv6SubnetMax string
	Backend       json.RawMessage
}

type flannelBackend struct {
	Type          string
	VNI           *int
	Port          int
	DirectRouting bool
	GBP           bool
}

// parseFlannel reads net-conf.json as flannel does: keys in any case, unknown keys without effect, and host bits of a network dropped.
// Each subnet of flannel is a block of the pool.
func parseFlannel(text []byte, name, tenant string) (flannelPlan, error) {
	var c flannelConf
	unknown, err := decodeFlannel(text, "", &c, "EnableIPv4", "EnableIPv6", "Network", "SubnetLen", "SubnetMin", "SubnetMax",
		"IPv6Network", "IPv6SubnetLen", "IPv6SubnetMin", "IPv6SubnetMax", "Backend")
	if err != nil {
		return flannelPlan{}, err
	}
	p := flannelPlan{differences: []string{}}
	for _, key := range unknown {
		p.addDifference("%s is ignored", key)
	}
	if err := p.loadBackend(c.Backend, name, tenant); err != nil {
		return flannelPlan{}, err
	}
	return p, p.loadPool(c, name, tenant)
}

func (p *flannelPlan) addDifference(format string, args ...any) {
	p.differences = append(p.differences, fmt.Sprintf(format, args...))
}

// decodeFlannel decodes an object, and returns its keys that are not among the known ones.
func decodeFlannel(text []byte, path string, v any, known ...string) (unknown []string, err error) {
	var keys map[string]json.RawMessage
	err = json.Unmarshal(text, v)
	if err == nil {
		err = json.Unmarshal(text, &keys)
	}
	var kind *json.UnmarshalTypeError
	if errors.As(err, &kind) && kind.Field != "" {
		return nil, fmt.Errorf("net-conf.%s%s: unexpected %s", path, kind.Field, kind.Value)
	}
	if err != nil {
		return nil, fmt.Errorf("net-conf: %s%w", path, err)
	}
	for key := range keys {
		if !slices.ContainsFunc(known, func(k string) bool { return strings.EqualFold(k, key) }) {
			unknown = append(unknown, path+key)
		}
	}
	slices.Sort(unknown)
	return unknown, nil
}

// loadBackend sets the network.
func (p *flannelPlan) loadBackend(text json.RawMessage, name, tenant string) error {
	if len(bytes.TrimSpace(text)) == 0 || string(text) == "null" {
		return fmt.Errorf(`net-conf.Backend: is missing, which means "udp" to flannel: %w`, unsupportedBackend("udp"))
	}
	var b flannelBackend
	unknown, err := decodeFlannel(text, "Backend.", &b, "Type", "VNI", "Port", "DirectRouting", "GBP")
	if err != nil {
		return err
	}
	for _, key := range unknown {
		if strings.EqualFold(key, "Backend.MTU") {
			p.addDifference("%s is ignored: the MTU is that of the parent, less the VXLAN header", key)
		} else {
			p.addDifference("%s is ignored", key)
		}
	}
	p.network = datastore.Network{Meta: datastore.Meta{Name: name}, Spec: v1alpha1.NetworkSpec{Tenant: v1alpha1.Name(tenant), IPAM: &v1alpha1.IPAM{Pool: v1alpha1.Name(name)}}}
	switch backend := strings.ToLower(b.Type); backend {
	case "host-gw":
		p.network.Spec.Type = v1alpha1.NetworkHostGW
		return nil
	case "vxlan":
		p.network.Spec.Type = v1alpha1.NetworkVXLAN
	default:
		return fmt.Errorf("net-conf.Backend.Type: %w", unsupportedBackend(backend))
	}
	if b.GBP {
		return errors.New("net-conf.Backend.GBP: group marks are not supported, and a policy may rely on them; set it to false if none does")
	}
	vni, port := ptr.Deref(b.VNI, 1), cmp.Or(b.Port, ipam.DefaultVXLANPort)
	if vni < 1 || vni > ipam.MaxVNI {
		return fmt.Errorf("net-conf.Backend.VNI: %d is not between 1 and %d", vni, ipam.MaxVNI)
	}
	if port < 1 || port > 65535 {
		return fmt.Errorf("net-conf.Backend.Port: %d is not between 1 and 65535", port)
	}
	p.network.Spec.VXLAN = &v1alpha1.VXLAN{Tunnel: v1alpha1.Tunnel{VNI: v1alpha1.VNI(vni), Port: v1alpha1.Port(port)}, DirectRouting: b.DirectRouting}
	return nil
}

// unsupportedBackend says what to use instead of a backend.
func unsupportedBackend(backend string) error {
	instead, known := map[string]string{
		"udp":         `use "vxlan", which does the same in the kernel`,
		"ipip":        `use "vxlan"`,
		"alloc":       `to create a pool without a network, use underlayctl pool create`,
		"extension":   `use "host-gw" or "vxlan"`,
		"wireguard":   `use "vxlan" with a WireGuard interface of the host as the parent`,
		"ipsec":       `use "vxlan" on hosts that have IPsec between them`,
		"aws-vpc":     `use "vxlan"`,
		"gce":         `use "vxlan"`,
		"ali-vpc":     `use "vxlan"`,
		"tencent-vpc": `use "vxlan"`,
	}[backend]
	switch {
	case backend == "":
		return errors.New(`is missing; set "host-gw" if all hosts share an L2 segment, else "vxlan"`)
	case !known:
		return fmt.Errorf(`%q is neither "host-gw" nor "vxlan"`, backend)
	}
	return fmt.Errorf("the backend %q is not supported: %s", backend, instead)
}

// loadPool sets the pool.
func (p *flannelPlan) loadPool(c flannelConf, name, tenant string) error {
	ipv4, ipv6 := c.EnableIPv4 == nil || *c.EnableIPv4, c.EnableIPv6
	if !ipv4 && !ipv6 {
		return errors.New("net-conf.EnableIPv4: is false, and EnableIPv6 is not true: containers would have no address")
	}
	p.pool = datastore.Pool{Meta: datastore.Meta{Name: name}, Spec: v1alpha1.IPPoolSpec{Tenant: v1alpha1.Name(tenant), Mode: v1alpha1.PoolRouted}}
	spec := &p.pool.Spec
	for _, f := range []struct {
		flannelFamily
		enabled       bool
		length        int
		net, min, max string
		addresses     **v1alpha1.Addresses
		blockSize     *int32
	}{
		{flannelIPv4, ipv4, c.SubnetLen, c.Network, c.SubnetMin, c.SubnetMax, &spec.IPv4, &spec.BlockSize.IPv4},
		{flannelIPv6, ipv6, c.IPv6SubnetLen, c.IPv6Network, c.IPv6SubnetMin, c.IPv6SubnetMax, &spec.IPv6, &spec.BlockSize.IPv6},
	} {
		if !f.enabled {
			if f.net != "" {
				p.addDifference("%sNetwork is ignored, as by flannel: Enable%s is not true", f.prefix, f.name)
			}
			continue
		}
		s, err := f.subnets(f.net, f.length, f.min, f.max)
		if err != nil {
			return err
		}
		*f.addresses = &v1alpha1.Addresses{Ranges: []v1alpha1.Range{{
			Subnet: v1alpha1.CIDR(s.network.String()), Start: v1alpha1.IP(s.first.Addr().String()), End: v1alpha1.IP(netipx.PrefixLastIP(s.last).String()),
		}}}
		*f.blockSize = int32(s.length)
		if shortest := f.width - v1alpha1.MaxBlockHostBits; s.length < shortest {
			*f.blockSize = int32(shortest)
			p.addDifference("%sSubnetLen is %d instead of %d, the largest block; a node gets another one when it is full", f.prefix, shortest, s.length)
		}
	}
	_, err := p.pool.IPAM()
	return err
}

// flannelFamily has flannel's constants for an address family.
type flannelFamily struct {
	name string
	// prefix of its keys.
	prefix string
	width  int
	// usual is the default length of a node's subnet, and longest the longest that is allowed.
	usual, longest int
	// smallest network that flannel accepts.
	smallest int
}

var (
	flannelIPv4 = flannelFamily{"IPv4", "", 32, 24, 30, 28}
	flannelIPv6 = flannelFamily{"IPv6", "IPv6", 128, 64, 126, 124}
)

// flannelSubnets are the subnets of a length that flannel leases, from first to last.
type flannelSubnets struct {
	network     netip.Prefix
	length      int
	first, last netip.Prefix
}

// subnets applies the rules of flannel with etcd. With the Kubernetes API, Kubernetes chooses the subnets, and these keys have no effect.
func (f flannelFamily) subnets(network string, length int, first, last string) (flannelSubnets, error) {
	path := func(key string) string { return "net-conf." + f.prefix + key }
	if network == "" {
		return flannelSubnets{}, fmt.Errorf("%s: is missing, and Enable%s is not false", path("Network"), f.name)
	}
	n, err := netip.ParsePrefix(network)
	if err != nil || n.Addr().BitLen() != f.width || n.Addr().Is4In6() {
		return flannelSubnets{}, fmt.Errorf("%s: %q is not an %s prefix", path("Network"), network, f.name)
	}
	s := flannelSubnets{network: n.Masked(), length: length}
	switch {
	case length == 0 && n.Bits() > f.smallest:
		return flannelSubnets{}, fmt.Errorf("%s: %s is smaller than a /%d, which four nodes need", path("Network"), s.network, f.smallest)
	case length == 0:
		s.length = max(f.usual, n.Bits()+2) // a quarter of a small network
	case length < n.Bits()+2:
		return flannelSubnets{}, fmt.Errorf("%s: %s has no room for four subnets of /%d", path("SubnetLen"), s.network, length)
	case length > f.longest:
		return flannelSubnets{}, fmt.Errorf("%s: a /%d has no room for a gateway and a container; the longest is %d", path("SubnetLen"), length, f.longest)
	}
	// Flannel does not lease the first subnet, as it begins with the network's address.
	second := s.block(netipx.PrefixLastIP(s.block(s.network.Addr())).Next())
	if s.first, err = s.parse(path("SubnetMin"), first, second); err != nil {
		return flannelSubnets{}, err
	}
	if s.last, err = s.parse(path("SubnetMax"), last, s.block(netipx.PrefixLastIP(s.network))); err != nil {
		return flannelSubnets{}, err
	}
	if s.last.Addr().Less(s.first.Addr()) {
		return flannelSubnets{}, fmt.Errorf("%s: %s is before SubnetMin, %s", path("SubnetMax"), s.last.Addr(), s.first.Addr())
	}
	return s, nil
}

// block returns the subnet of an address.
func (s flannelSubnets) block(a netip.Addr) netip.Prefix {
	return netip.PrefixFrom(a, s.length).Masked()
}

// parse reads the address of a subnet. Without one, or if it is unspecified, usual is meant.
func (s flannelSubnets) parse(path, text string, usual netip.Prefix) (netip.Prefix, error) {
	if text == "" {
		return usual, nil
	}
	a, err := netip.ParseAddr(text)
	switch {
	case err != nil:
		return usual, fmt.Errorf("%s: %q is not an address", path, text)
	case a.IsUnspecified():
		return usual, nil
	case !s.network.Contains(a):
		return usual, fmt.Errorf("%s: %s is outside of %s", path, a, s.network)
	case s.block(a).Addr() != a:
		return usual, fmt.Errorf("%s: %s is not the first address of a /%d, which is %s", path, a, s.length, s.block(a).Addr())
	}
	return s.block(a), nil
}
