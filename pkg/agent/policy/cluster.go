package policy

import (
	"cmp"
	"fmt"
	"slices"

	"golang.org/x/sys/unix"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"
)

// ClusterKind is the kind of an administrator's policies.
const ClusterKind = "ClusterNetworkPolicy"

// clusterSpec is a parsed ClusterNetworkPolicy.
type clusterSpec struct {
	policy *cnp.ClusterNetworkPolicy
	// index among all, by priority.
	index   int
	subject *Set
	// rules have the grants of each rule, in their order.
	rules [][]grant
	// named is as in spec. tooLarge: it has most of the grants of a pod that has too many.
	named, tooLarge bool
}

// size returns the number of grants.
func (s *clusterSpec) size() (n int) {
	for _, grants := range s.rules {
		n += len(grants)
	}
	return n
}

// clusterParser reads one ClusterNetworkPolicy.
type clusterParser struct {
	parser
	spec *clusterSpec
	tier tier
	// unclear: the policy may be meant for other pods, or for another tier.
	unclear bool
	// plainHost is that of Input.
	plainHost bool
}

// parseCluster returns the specs of the ClusterNetworkPolicies by priority, and the errors of those that cannot be enforced
// as they are written. The API leaves the order of equal priorities open; the name decides, so all nodes agree.
func parseCluster(in Input, known peerSet) (specs []*clusterSpec, invalid []*PolicyError) {
	for i, policy := range slices.SortedFunc(slices.Values(in.ClusterPolicies), func(a, b *cnp.ClusterNetworkPolicy) int {
		return cmp.Or(cmp.Compare(a.Spec.Priority, b.Spec.Priority), cmp.Compare(a.Name, b.Name))
	}) {
		p := &clusterParser{parser: parser{networks: in.PeerNetworks[policy], peers: known}, plainHost: in.PlainHost,
			spec: &clusterSpec{policy: policy, index: i}}
		p.head(policy.Spec)
		effect := "a rule with such a field matches nothing if it is Accept, and denies everything if it is Deny or Pass"
		if p.unclear {
			effect = "the policy accepts nothing, and denies what its other rules match, for all pods that it may be meant for"
		}
		for i, r := range policy.Spec.Ingress {
			var peers []cnp.ClusterNetworkPolicyEgressPeer
			for _, from := range r.From {
				peers = append(peers, cnp.ClusterNetworkPolicyEgressPeer{Namespaces: from.Namespaces, Pods: from.Pods})
			}
			p.rule(field.NewPath("spec", "ingress").Index(i), false, r.Action, peers, r.Protocols)
		}
		for i, r := range policy.Spec.Egress {
			p.rule(field.NewPath("spec", "egress").Index(i), true, r.Action, r.To, r.Protocols)
		}
		if specs = append(specs, p.spec); len(p.errs) > 0 {
			invalid = append(invalid, &PolicyError{Policy: policy, Fields: p.errs, effect: effect})
		}
	}
	return specs, invalid
}

// ValidateSubject returns the invalid fields among those that say to which pods a ClusterNetworkPolicy applies, and when.
func ValidateSubject(policy *cnp.ClusterNetworkPolicy) field.ErrorList {
	p := &clusterParser{parser: parser{peers: make(peerSet)}, spec: new(clusterSpec)}
	p.head(policy.Spec)
	return p.errs
}

// head reads the tier and the subject.
func (p *clusterParser) head(from cnp.ClusterNetworkPolicySpec) {
	path := field.NewPath("spec")
	if p.tier = adminTier; from.Tier == cnp.BaselineTier {
		p.tier = baselineTier
	} else if from.Tier != cnp.AdminTier {
		p.errs = append(p.errs, field.NotSupported(path.Child("tier"), from.Tier, []cnp.Tier{cnp.AdminTier, cnp.BaselineTier}))
	}
	p.spec.subject = new(Set)
	if (from.Subject.Namespaces == nil) == (from.Subject.Pods == nil) {
		p.errs = append(p.errs, field.Required(path.Child("subject"), "must have either namespaces or pods"))
	} else if found := p.pods(path.Child("subject"), from.Subject.Namespaces, from.Subject.Pods); found != nil {
		p.spec.subject = found.set
	}
	p.unclear = len(p.errs) > 0
}

// rule adds the grants of a rule. One that cannot be enforced fails closed, as the API prescribes for unknown peers.
func (p *clusterParser) rule(path *field.Path, egress bool, name cnp.ClusterNetworkPolicyRuleAction,
	list []cnp.ClusterNetworkPolicyEgressPeer, protocols []cnp.ClusterNetworkPolicyProtocol,
) {
	before := len(p.errs)
	action := p.action(path.Child("action"), name)
	at := path.Child("from")
	if egress {
		at = path.Child("to")
	}
	if len(list) == 0 {
		p.errs = append(p.errs, field.Required(at, "must have a peer"))
	}
	ports := p.protocols(path.Child("protocols"), protocols)
	named := slices.ContainsFunc(ports, func(port port) bool { return port.name != "" })
	var peers []*peer
	for i, from := range list {
		peers = append(peers, p.peer(at.Index(i), from, named)...)
	}
	if p.spec.size()+len(peers)*len(ports) > maxRules {
		p.invalid(path, field.OmitValueType{}, fmt.Sprintf("the policy has more than %d combinations of peers and ports", maxRules))
	}
	broken := len(p.errs) > before
	if broken || p.unclear {
		if action == accept {
			return
		}
		action = deny
	}
	if broken {
		peers, ports = []*peer{nil}, []port{{}}
	}
	p.spec.named = p.spec.named || named && !egress
	p.spec.rules = append(p.spec.rules, p.peers.combine(grant{egress: egress, tier: p.tier, action: action}, peers, ports, p.networks))
}

func (p *clusterParser) action(path *field.Path, name cnp.ClusterNetworkPolicyRuleAction) action {
	switch name {
	case cnp.ClusterNetworkPolicyRuleActionAccept:
		return accept
	case cnp.ClusterNetworkPolicyRuleActionPass:
		return pass
	case cnp.ClusterNetworkPolicyRuleActionDeny:
	default:
		p.errs = append(p.errs, field.NotSupported(path, name, []string{"Accept", "Deny", "Pass"}))
	}
	return deny
}

// peer returns a peer, or one for each network. named: the rule has the name of a port.
func (p *clusterParser) peer(path *field.Path, from cnp.ClusterNetworkPolicyEgressPeer, named bool) (peers []*peer) {
	switch {
	case len(from.DomainNames) > 0:
		p.errs = append(p.errs, field.Forbidden(path.Child("domainNames"), "is not supported; use networks"))
	case count(from.Namespaces != nil, from.Pods != nil, from.Nodes != nil, len(from.Networks) > 0) != 1:
		p.errs = append(p.errs, field.Required(path, "must have one of namespaces, pods, and for egress nodes and networks"))
	case from.Namespaces != nil || from.Pods != nil:
		if found := p.pods(path, from.Namespaces, from.Pods); found != nil {
			peers = append(peers, found)
		}
	case named:
		p.errs = append(p.errs, field.Forbidden(path, "nodes and networks have no named ports; use a number"))
	case from.Nodes != nil && p.plainHost:
		p.errs = append(p.errs, field.Forbidden(path.Child("nodes"), "only Kubernetes has nodes; use networks"))
	case from.Nodes != nil:
		if nodes := p.selector(path.Child("nodes"), from.Nodes); nodes != nil {
			peers = append(peers, p.peers.nodes(nodes))
		}
	default:
		for i, text := range from.Networks {
			if cidr, err := parsePrefix(string(text)); err != nil {
				p.invalid(path.Child("networks").Index(i), text, err.Error())
			} else {
				peers = append(peers, p.peers.block(cidr, nil))
			}
		}
	}
	return peers
}

// count returns how many conditions hold.
func count(conditions ...bool) (n int) {
	for _, holds := range conditions {
		if holds {
			n++
		}
	}
	return n
}

// pods returns the peer of the field namespaces or, if that is nil, of the field pods; nil if a selector is invalid.
func (p *clusterParser) pods(path *field.Path, namespaces *metav1.LabelSelector, pods *cnp.NamespacedPod) *peer {
	var ofNamespaces, ofPods labels.Selector
	if namespaces != nil {
		ofNamespaces, ofPods = p.selector(path.Child("namespaces"), namespaces), labels.Everything()
	} else {
		ofNamespaces = p.selector(path.Child("pods", "namespaceSelector"), &pods.NamespaceSelector)
		ofPods = p.selector(path.Child("pods", "podSelector"), &pods.PodSelector)
	}
	if ofNamespaces == nil || ofPods == nil {
		return nil
	}
	return p.peers.selector("", ofNamespaces, ofPods, p.networks)
}

// protocols returns all ports if the list is empty.
func (p *clusterParser) protocols(path *field.Path, list []cnp.ClusterNetworkPolicyProtocol) (ports []port) {
	if len(list) == 0 {
		return []port{{}}
	}
	for i, from := range list {
		switch at := path.Index(i); {
		case count(from.TCP != nil, from.UDP != nil, from.SCTP != nil, from.DestinationNamedPort != "") != 1:
			p.errs = append(p.errs, field.Required(at, "must have one of tcp, udp, sctp and destinationNamedPort"))
		case from.TCP != nil:
			ports = append(ports, p.destination(at.Child("tcp"), unix.IPPROTO_TCP, from.TCP.DestinationPort)...)
		case from.UDP != nil:
			ports = append(ports, p.destination(at.Child("udp"), unix.IPPROTO_UDP, from.UDP.DestinationPort)...)
		case from.SCTP != nil:
			ports = append(ports, p.destination(at.Child("sctp"), unix.IPPROTO_SCTP, from.SCTP.DestinationPort)...)
		case p.plainHost:
			p.errs = append(p.errs, field.Forbidden(at.Child("destinationNamedPort"), "only pods of Kubernetes have names for ports"))
		default: // the pod's port has the protocol
			for _, protocol := range []uint8{unix.IPPROTO_TCP, unix.IPPROTO_UDP, unix.IPPROTO_SCTP} {
				ports = append(ports, port{protocol: protocol, name: from.DestinationNamedPort})
			}
		}
	}
	return ports
}

func (p *clusterParser) destination(path *field.Path, protocol uint8, from *cnp.Port) []port {
	path = path.Child("destinationPort")
	if from == nil || (from.Number != 0) == (from.Range != nil) {
		p.errs = append(p.errs, field.Required(path, "must have either number or range"))
		return nil
	}
	first, last := from.Number, from.Number
	if from.Range != nil {
		first, last = from.Range.Start, from.Range.End
	}
	if first < 1 || last < first || last > 65535 {
		p.invalid(path, field.OmitValueType{}, "must be between 1 and 65535, and a range must not end before its start")
		return nil
	}
	return portRange(protocol, uint16(first), uint16(last))
}

// denyUnknown makes each Deny or Pass rule deny the remote addresses that may be in its sets that are not known.
func (s *clusterSpec) denyUnknown(used peerSet) {
	for i, grants := range s.rules {
		for _, g := range grants {
			if g.action != accept && g.peer != nil && g.peer.unknown {
				g.peer, g.action = used.remote(), deny
				s.rules[i] = append(s.rules[i], g)
			}
		}
	}
}
