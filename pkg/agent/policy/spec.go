package policy

import (
	"errors"
	"fmt"
	"math/bits"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"
	utilnet "k8s.io/utils/net"
)

// Limits of a policy, so that none takes the memory of the agent, or the room that others need in the eBPF maps.
const (
	// maxRules is how many rules a pod can have, and how many combinations of peers and ports a policy.
	maxRules = 8192
	// maxSelectors is how many selectors and exceptions of ipBlocks a policy can have, and maxNamespaceSelectors how many different ones those
	// policies of a namespace that select a pod of the node. A peer counts again for each name of an egress port. This limits how many peers can
	// contain the same address, which takes memory for each of them.
	maxSelectors, maxNamespaceSelectors = 500, 1000
	// maxPortNumbers is how many numbers a port name can have in a pod. Each of them adds a rule to the policies that allow the port, also to
	// those of other namespaces.
	maxPortNumbers = 4
)

// spec is a parsed NetworkPolicy.
type spec struct {
	// index in Input.Policies.
	index     int
	namespace string
	pods      labels.Selector
	// networks are those of Input.PeerNetworks.
	networks []string
	// Directions in which the selected pods are isolated.
	ingress, egress bool
	grants          []grant
	// named is true if a grant depends on the names of the selected pod's ports.
	named bool
	// tooLarge: it has more than maxRules, or most of those that a pod has too many.
	tooLarge bool
	// crowded: the namespace has more than maxNamespaceSelectors.
	crowded bool
}

// grant says what happens to flows with a peer.
type grant struct {
	// peer is nil for all addresses.
	peer   *peer
	egress bool
	port   port
	tier   tier
	action action
}

// port is a prefix of destination ports, or the name of one.
type port struct {
	// protocol is 0 for all.
	protocol uint8
	number   uint16
	bits     uint8
	// name of the selected pod's port; number and bits are 0 then. The egress ports of other pods are resolved with the peer.
	name string
}

var protocols = map[corev1.Protocol]uint8{
	"":                  unix.IPPROTO_TCP,
	corev1.ProtocolTCP:  unix.IPPROTO_TCP,
	corev1.ProtocolUDP:  unix.IPPROTO_UDP,
	corev1.ProtocolSCTP: unix.IPPROTO_SCTP,
}

// ProtocolICMP is a protocol in the ports of a rule that Kubernetes does not have. It allows ICMP and ICMPv6.
const ProtocolICMP corev1.Protocol = "ICMP"

// icmpPorts returns what ProtocolICMP allows.
func icmpPorts() []port { return []port{portOf(unix.IPPROTO_ICMP), portOf(unix.IPPROTO_ICMPV6)} }

// portNumbers returns the first ports of a pod that have this name. Containers of a pod may use the same name.
func portNumbers(pod *Pod, name string, protocol uint8) (numbers []uint16) {
	for _, p := range pod.Ports {
		if number := uint16(p.ContainerPort); p.Name == name && protocols[p.Protocol] == protocol && !slices.Contains(numbers, number) {
			if numbers = append(numbers, number); len(numbers) == maxPortNumbers {
				break
			}
		}
	}
	return numbers
}

// portRange returns the fewest prefixes that contain the ports from first to last, and no others.
func portRange(protocol uint8, first, last uint16) (ports []port) {
	for next, end := uint(first), uint(last)+1; next < end; {
		// The prefix is limited by the alignment of its first port, and by the rest of the range.
		free := min(bits.TrailingZeros(next|1<<16), bits.Len(end-next)-1)
		ports = append(ports, port{protocol: protocol, number: uint16(next), bits: uint8(16 - free)})
		next += 1 << free
	}
	return ports
}

// parser reads one policy.
type parser struct {
	namespace string
	networks  []string // as in spec
	peers     peerSet
	selectors int // as maxSelectors counts them
	errs      field.ErrorList
}

// parseSpec returns the spec of a policy, with no grants if the policy is invalid. networks are those of Input.PeerNetworks. The peers are taken from known, or added to it.
//
// The API server validates NetworkPolicies with the same rules. MultiNetworkPolicies are not validated.
func parseSpec(policy *networkingv1.NetworkPolicy, networks []string, known peerSet) (*spec, field.ErrorList) {
	path := field.NewPath("spec")
	p := &parser{namespace: policy.Namespace, networks: networks, peers: known}
	s := &spec{namespace: policy.Namespace, networks: networks, pods: p.selector(path.Child("podSelector"), &policy.Spec.PodSelector)}
	if s.pods == nil {
		s.pods = labels.Everything() // The policy may be meant for any pod of the namespace.
	}
	p.directions(path.Child("policyTypes"), policy.Spec, s)
	icmpIngress, icmpEgress := p.icmpDirections(policy.Annotations[ICMPAnnotation])
	for i, r := range policy.Spec.Ingress {
		at := path.Child("ingress").Index(i)
		s.add(s.ingress, false, p.peerList(at.Child("from"), r.From), p.ports(at.Child("ports"), r.Ports, icmpIngress), known)
	}
	for i, r := range policy.Spec.Egress {
		at := path.Child("egress").Index(i)
		peers, ports := p.peerList(at.Child("to"), r.To), p.ports(at.Child("ports"), r.Ports, icmpEgress)
		for _, port := range ports {
			if port.name != "" {
				p.selectors += len(peers)
			}
		}
		if p.selectors <= maxSelectors {
			s.add(s.egress, true, peers, ports, known)
		}
	}
	if s.tooLarge {
		p.invalid(path, field.OmitValueType{}, fmt.Sprintf("has more than %d combinations of peers and ports", maxRules))
	}
	if p.selectors > maxSelectors {
		p.invalid(path, field.OmitValueType{}, fmt.Sprintf("has more than %d selectors and exceptions of ipBlocks", maxSelectors))
	}
	if len(p.errs) > 0 {
		s.grants, s.named = nil, false
	}
	return s, p.errs
}

// add adds the grants of an ingress or egress rule. Rules of a direction that policyTypes does not have are ignored.
func (s *spec) add(isolated, egress bool, peers []*peer, ports []port, known peerSet) {
	if !isolated {
		return
	}
	if s.tooLarge = s.tooLarge || len(s.grants)+len(peers)*len(ports) > maxRules; s.tooLarge {
		return
	}
	s.named = s.named || !egress && slices.ContainsFunc(ports, func(p port) bool { return p.name != "" })
	s.grants = append(s.grants, known.combine(grant{egress: egress}, peers, ports, s.networks)...)
}

// combine returns a grant like g for each peer and port. networks are those of Input.PeerNetworks.
func (s peerSet) combine(g grant, peers []*peer, ports []port, networks []string) (grants []grant) {
	for _, to := range peers {
		for _, port := range ports {
			if g.peer, g.port = to, port; g.egress && port.name != "" {
				g.peer, g.port = s.withPort(to, port.name, port.protocol, networks), portOf(port.protocol)
			}
			grants = append(grants, g)
		}
	}
	return grants
}

// portOf returns all ports of a protocol.
func portOf(protocol uint8) port { return port{protocol: protocol} }

func (p *parser) invalid(path *field.Path, value any, detail string) {
	p.errs = append(p.errs, field.Invalid(path, value, detail))
}

func (p *parser) directions(path *field.Path, from networkingv1.NetworkPolicySpec, s *spec) {
	if len(from.PolicyTypes) == 0 {
		s.ingress, s.egress = true, len(from.Egress) > 0
	}
	for i, t := range from.PolicyTypes {
		switch t {
		case networkingv1.PolicyTypeIngress:
			s.ingress = true
		case networkingv1.PolicyTypeEgress:
			s.egress = true
		default:
			p.errs = append(p.errs, field.NotSupported(path.Index(i), t, []networkingv1.PolicyType{networkingv1.PolicyTypeIngress, networkingv1.PolicyTypeEgress}))
			s.ingress, s.egress = true, true // It may be meant for either.
		}
	}
}

// icmpDirections parses the value of ICMPAnnotation.
func (p *parser) icmpDirections(value string) (ingress, egress bool) {
	for _, direction := range splitList(value) {
		switch strings.ToLower(direction) {
		case "ingress":
			ingress = true
		case "egress":
			egress = true
		default:
			path := field.NewPath("metadata", "annotations").Key(ICMPAnnotation)
			p.errs = append(p.errs, field.NotSupported(path, direction, []string{"ingress", "egress"}))
		}
	}
	return ingress, egress
}

// selector returns nil if the selector is invalid.
func (p *parser) selector(path *field.Path, s *metav1.LabelSelector) labels.Selector {
	selector, err := metav1.LabelSelectorAsSelector(s)
	if err != nil {
		p.invalid(path, metav1.FormatLabelSelector(s), err.Error())
		return nil
	}
	return selector
}

// ports returns all ports if the list is empty. withICMP adds ICMP to the list.
func (p *parser) ports(path *field.Path, list []networkingv1.NetworkPolicyPort, withICMP bool) []port {
	if len(list) == 0 {
		return []port{{}}
	}
	var ports []port
	if withICMP {
		ports = icmpPorts()
	}
	for i, from := range list {
		ports = append(ports, p.port(path.Index(i), from)...)
	}
	return ports
}

func (p *parser) port(path *field.Path, from networkingv1.NetworkPolicyPort) []port {
	if from.Protocol != nil && *from.Protocol == ProtocolICMP {
		if from.Port != nil || from.EndPort != nil {
			p.errs = append(p.errs, field.Forbidden(path, "ICMP has no ports; remove port and endPort"))
		}
		return icmpPorts()
	}
	protocol := uint8(unix.IPPROTO_TCP)
	if from.Protocol != nil {
		var ok bool
		if protocol, ok = protocols[*from.Protocol]; !ok || *from.Protocol == "" {
			p.errs = append(p.errs, field.NotSupported(path.Child("protocol"), *from.Protocol, []corev1.Protocol{corev1.ProtocolTCP, corev1.ProtocolUDP, corev1.ProtocolSCTP, ProtocolICMP}))
		}
	}
	switch {
	case from.EndPort != nil && (from.Port == nil || from.Port.Type == intstr.String):
		p.invalid(path.Child("endPort"), *from.EndPort, "needs a numeric port")
	case from.Port == nil:
		return []port{portOf(protocol)}
	case from.Port.Type == intstr.String:
		for _, detail := range validation.IsValidPortName(from.Port.StrVal) {
			p.invalid(path.Child("port"), from.Port.StrVal, detail)
		}
		return []port{{protocol: protocol, name: from.Port.StrVal}}
	default:
		first := from.Port.IntVal
		last := first
		if from.EndPort != nil {
			last = *from.EndPort
		}
		switch {
		case first < 1 || first > 65535:
			p.invalid(path.Child("port"), first, "must be between 1 and 65535")
		case last < first || last > 65535:
			p.invalid(path.Child("endPort"), last, "must be between port and 65535")
		default:
			return portRange(protocol, uint16(first), uint16(last))
		}
	}
	return nil
}

// peerList returns nil, for all addresses, if the list is empty.
func (p *parser) peerList(path *field.Path, list []networkingv1.NetworkPolicyPeer) []*peer {
	if len(list) == 0 {
		return []*peer{nil}
	}
	var peers []*peer
	for i, from := range list {
		if found := p.peer(path.Index(i), from); found != nil {
			peers = append(peers, found)
		}
	}
	return peers
}

// peer returns nil if the peer is invalid.
func (p *parser) peer(path *field.Path, from networkingv1.NetworkPolicyPeer) *peer {
	switch {
	case from.IPBlock != nil && (from.PodSelector != nil || from.NamespaceSelector != nil):
		p.errs = append(p.errs, field.Forbidden(path, "ipBlock cannot be combined with a selector"))
		return nil
	case from.IPBlock != nil:
		return p.block(path.Child("ipBlock"), *from.IPBlock)
	case from.PodSelector == nil && from.NamespaceSelector == nil:
		p.errs = append(p.errs, field.Required(path, "must have podSelector, namespaceSelector or ipBlock"))
		return nil
	}
	p.selectors++
	pods, namespaces := labels.Everything(), labels.Selector(nil)
	if from.PodSelector != nil {
		pods = p.selector(path.Child("podSelector"), from.PodSelector)
	}
	if from.NamespaceSelector != nil {
		if namespaces = p.selector(path.Child("namespaceSelector"), from.NamespaceSelector); namespaces == nil {
			return nil
		}
	}
	if pods == nil {
		return nil
	}
	return p.peers.selector(p.namespace, namespaces, pods, p.networks)
}

func (p *parser) block(path *field.Path, from networkingv1.IPBlock) *peer {
	cidr, err := parsePrefix(from.CIDR)
	if err != nil {
		p.invalid(path.Child("cidr"), from.CIDR, err.Error())
		return nil
	}
	p.selectors += len(from.Except)
	var except []netip.Prefix
	for i, text := range from.Except {
		e, err := parsePrefix(text)
		switch {
		case err != nil:
			p.invalid(path.Child("except").Index(i), text, err.Error())
		case !cidr.Contains(e.Addr()) || e.Bits() <= cidr.Bits():
			p.invalid(path.Child("except").Index(i), text, "must be a part of cidr")
		default:
			except = append(except, e)
		}
	}
	slices.SortFunc(except, netip.Prefix.Compare)
	return p.peers.block(cidr, slices.Compact(except))
}

// ParseAddr reads an address of a Service or an EndpointSlice as kube-proxy does: 010.0.0.9 and ::ffff:10.0.0.9 are 10.0.0.9. Kubernetes before
// 1.36 accepts these forms, and later versions keep them in existing objects.
func ParseAddr(text string) (addr netip.Addr, ok bool) {
	addr, ok = netip.AddrFromSlice(utilnet.ParseIPSloppy(text))
	return addr.Unmap(), ok
}

// parsePrefix accepts the same forms as ParseAddr, and bits after the prefix.
func parsePrefix(text string) (netip.Prefix, error) {
	_, cidr, err := utilnet.ParseCIDRSloppy(text)
	if err != nil {
		return netip.Prefix{}, errors.New("must be a CIDR, such as 10.0.0.0/8 or 2001:db8::/64")
	}
	addr, _ := netip.AddrFromSlice(cidr.IP)
	addr = addr.Unmap()
	length, bits := cidr.Mask.Size()
	return netip.PrefixFrom(addr, length-(bits-addr.BitLen())), nil
}
