package policy

import (
	"cmp"
	"encoding/binary"
	"maps"
	"net/netip"
	"slices"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
	utilnet "k8s.io/utils/net"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"
)

// world is an Input with the pods and nodes from which a controller computes its sets.
type world struct {
	Input
	// Sets is nil if no set is known.
	Sets *Resolver
}

// namedSets returns the sets that the policies name, whether or not they select a local pod.
func (w world) namedSets() map[string]*Set {
	peers, sets := make(peerSet), make(map[string]*Set)
	for _, p := range w.Policies {
		parseSpec(p, w.PeerNetworks[p], peers)
	}
	parseCluster(w.Input, peers)
	for _, p := range peers {
		if p.set != nil {
			sets[p.set.Name] = p.set
		}
	}
	return sets
}

// withStore returns the Input with a new store.
func (w world) withStore() Input {
	in := w.Input
	if in.Sets = new(SetStore); w.Sets == nil {
		return in
	}
	for name, set := range w.namedSets() {
		members, known := w.Sets.Members(set)
		in.Sets.Apply(SetChange{Name: name, Whole: known, Added: slices.Values(members)})
	}
	return in
}

// compileIn compiles a world, and returns all identities in Output.Identities.
func compileIn(c *Compiler, w world) (Output, []*PolicyError) {
	out, errs := c.Compile(w.withStore())
	return flat(out), errs
}

// flat returns an output with the identities of Remote among the others.
func flat(out Output) Output {
	all := make(map[netip.Prefix]uint32)
	for addr := range out.Remote.All() {
		all[hostPrefix(addr)] = out.Remote.Identity(addr)
	}
	maps.Copy(all, out.Identities)
	out.Identities, out.Remote = all, nil
	return out
}

// flow is a new flow of a local pod, as that pod's end of the network sees it.
type flow struct {
	pod      *Pod
	egress   bool
	remote   netip.Addr
	protocol corev1.Protocol // or ICMP
	port     int32           // destination port; 0 for ICMP
}

const icmp = corev1.Protocol("ICMP")

// ipProtocols has the numbers in the IP header (IANA).
var ipProtocols = map[corev1.Protocol]uint8{icmp: 1, corev1.ProtocolTCP: 6, corev1.ProtocolUDP: 17, corev1.ProtocolSCTP: 132}

// tables are lookup tables as the eBPF program has them: two tries with binary keys, and a hash table.
type tables struct {
	identities lpm[uint32]
	rules      lpm[int] // 1 allows, -1 denies
	out        Output
}

// lpm is a trie, as a table for each length of a prefix in bits. Prefixes are padded with zeros.
type lpm[V any] [129]map[[16]byte]V

func prefixOf(key []byte, bits int) (p [16]byte) {
	copy(p[:], key[:(bits+7)/8])
	if bits%8 != 0 {
		p[bits/8] &= 0xff << (8 - bits%8)
	}
	return p
}

func (l *lpm[V]) add(key []byte, bits int, v V) {
	if l[bits] == nil {
		l[bits] = make(map[[16]byte]V)
	}
	l[bits][prefixOf(key, bits)] = v
}

// longest returns the value of the longest prefix of a key.
func (l *lpm[V]) longest(key []byte) (v V) {
	for bits := 8 * len(key); bits >= 0; bits-- {
		if l[bits] == nil {
			continue
		}
		if v, ok := l[bits][prefixOf(key, bits)]; ok {
			return v
		}
	}
	return v
}

func ruleKey(policy, identity uint32, egress bool, protocol uint8, port uint16) []byte {
	key := binary.BigEndian.AppendUint32(nil, policy)
	key = binary.BigEndian.AppendUint32(key, identity)
	direction := byte(0)
	if egress {
		direction = 1
	}
	return binary.BigEndian.AppendUint16(append(key, direction, protocol), port)
}

func newTables(out Output) *tables {
	t := &tables{out: out}
	for p, identity := range out.Identities {
		key, bits := p.Addr().As16(), p.Bits()
		if p.Addr().Is4() {
			bits += 96
		}
		t.identities.add(key[:], bits, identity)
	}
	for r := range out.Rules {
		bits := 72
		if r.Protocol != 0 {
			bits = 80 + int(r.PortBits)
		}
		opposite := r
		opposite.Deny = !r.Deny
		if _, both := out.Rules[opposite]; both {
			panic("a key of the map has two verdicts")
		}
		t.rules.add(ruleKey(r.Policy, r.Identity, r.Egress, r.Protocol, r.Port), bits, map[bool]int{false: 1, true: -1}[r.Deny])
	}
	return t
}

// allows does what the eBPF program does for a new flow.
func (t *tables) allows(f flow) bool {
	e, ok := t.out.Endpoints[f.pod.Name]
	if !ok || f.egress && !e.Egress || !f.egress && !e.Ingress {
		return true
	}
	protocol := ipProtocols[f.protocol]
	if f.protocol == icmp && f.remote.Is6() {
		protocol = 58
	}
	verdict := func(identity uint32) int {
		return t.rules.longest(ruleKey(e.Policy, identity, f.egress, protocol, uint16(f.port)))
	}
	addr := f.remote.As16()
	return cmp.Or(verdict(t.identities.longest(addr[:])), verdict(0)) == 1
}

// specification decides about flows as the references of NetworkPolicy v1 and ClusterNetworkPolicy v1beta1 say, by a look at everything.
type specification struct{ world }

// allows decides about a flow to a Service with endpoints by these: flows to each have to be allowed.
func (s specification) allows(f flow) bool {
	endpoints := 0
	for _, service := range s.Services {
		for _, p := range service.Ports {
			if !f.egress || !slices.Contains(service.Addresses, f.remote) || p.Protocol != f.protocol || int32(p.Port) != f.port {
				continue
			}
			for _, e := range p.Endpoints {
				if e.Addr().Is4() != f.remote.Is4() {
					continue
				}
				endpoints++
				if !s.allowsAddress(flow{f.pod, true, e.Addr(), f.protocol, int32(e.Port())}) {
					return false
				}
			}
		}
	}
	return endpoints > 0 || s.allowsAddress(f)
}

func (s specification) allowsAddress(f flow) bool {
	allowed, _ := s.decide(f)
	return allowed
}

// decide also returns who has decided.
func (s specification) decide(f flow) (allowed bool, by string) {
	if f.pod.HostNetwork {
		return true, "nobody"
	}
	action := s.tier(cnp.AdminTier, f)
	if action == "Accept" || action == "Deny" {
		return action == "Accept", "Admin"
	}
	if action == "Pass" {
		by = "Pass, then "
	}
	if allowed, isolated := s.namespaced(f); isolated {
		return allowed, by + "NetworkPolicy"
	}
	if action := s.tier(cnp.BaselineTier, f); action != "" {
		return action != "Deny", by + "Baseline"
	}
	return true, by + "nobody"
}

// tier returns the action of the first rule of a tier that matches; "" if none does.
func (s specification) tier(tier cnp.Tier, f flow) cnp.ClusterNetworkPolicyRuleAction {
	for _, p := range slices.SortedFunc(slices.Values(s.ClusterPolicies), func(a, b *cnp.ClusterNetworkPolicy) int {
		return cmp.Or(cmp.Compare(a.Spec.Priority, b.Spec.Priority), cmp.Compare(a.Name, b.Name))
	}) {
		if p.Spec.Tier != tier || !s.isAmong(p.Spec.Subject.Namespaces, p.Spec.Subject.Pods, *f.pod) {
			continue
		}
		rules, destination := p.Spec.Egress, s.podsAt(f.remote)
		if !f.egress {
			rules, destination = nil, []Pod{*f.pod}
			for _, r := range p.Spec.Ingress {
				rule := cnp.ClusterNetworkPolicyEgressRule{Action: r.Action, Protocols: r.Protocols}
				for _, from := range r.From {
					rule.To = append(rule.To, cnp.ClusterNetworkPolicyEgressPeer{Namespaces: from.Namespaces, Pods: from.Pods})
				}
				rules = append(rules, rule)
			}
		}
		for _, r := range rules {
			if action := s.rule(r, f, destination); action != "" {
				return action
			}
		}
	}
	return ""
}

// rule returns what a rule does with a flow; "" if it does not match.
func (s specification) rule(r cnp.ClusterNetworkPolicyEgressRule, f flow, destination []Pod) cnp.ClusterNetworkPolicyRuleAction {
	matches, hasSet, hasName := false, false, false
	for _, p := range r.Protocols {
		hasName = hasName || p.DestinationNamedPort != ""
	}
	for _, to := range r.To {
		if to.Namespaces == nil && to.Pods == nil && (hasName || to.Nodes == nil && to.Networks == nil) {
			return map[bool]cnp.ClusterNetworkPolicyRuleAction{false: "Deny"}[r.Action == "Accept"] // "fail closed"
		}
		hasSet = hasSet || to.Networks == nil
		for _, pod := range s.podsAt(f.remote) {
			matches = matches || s.isAmong(to.Namespaces, to.Pods, pod)
		}
		for _, cidr := range to.Networks {
			matches = matches || netip.MustParsePrefix(string(cidr)).Contains(f.remote)
		}
		if s.Sets != nil && to.Nodes != nil {
			for _, node := range s.Sets.Nodes {
				matches = matches || selects(to.Nodes, node.Labels) && slices.Contains(node.Addresses, f.remote)
			}
		}
	}
	onPort := protocolsMatch(r.Protocols, f, destination)
	mayBeOnPort := onPort || hasName && f.egress && f.protocol != icmp
	switch {
	case matches && onPort:
		return r.Action
	case s.Sets == nil && hasSet && r.Action != "Accept" && len(s.podsAt(f.remote)) == 0 && mayBeOnPort:
		return "Deny"
	}
	return ""
}

func (s specification) isAmong(namespaces *metav1.LabelSelector, pods *cnp.NamespacedPod, pod Pod) bool {
	of := s.Namespaces[pod.Name.Namespace]
	return namespaces != nil && selects(namespaces, of) || pods != nil && selects(&pods.NamespaceSelector, of) && selects(&pods.PodSelector, pod.Labels)
}

func protocolsMatch(list []cnp.ClusterNetworkPolicyProtocol, f flow, destination []Pod) bool {
	has := func(p *cnp.Port) bool {
		return p.Number == f.port || p.Range != nil && p.Range.Start <= f.port && f.port <= p.Range.End
	}
	for _, p := range list {
		if p.TCP != nil && f.protocol == "TCP" && has(p.TCP.DestinationPort) || p.UDP != nil && f.protocol == "UDP" && has(p.UDP.DestinationPort) ||
			p.SCTP != nil && f.protocol == "SCTP" && has(p.SCTP.DestinationPort) {
			return true
		}
		for _, pod := range destination {
			for _, port := range pod.Ports {
				if port.Name == p.DestinationNamedPort && cmp.Or(port.Protocol, corev1.ProtocolTCP) == f.protocol && port.ContainerPort == f.port {
					return true
				}
			}
		}
	}
	return len(list) == 0
}

// namespaced returns what the NetworkPolicies say.
func (s specification) namespaced(f flow) (allowed, isolated bool) {
	for _, p := range s.Policies {
		if p.Namespace != f.pod.Name.Namespace || !selects(&p.Spec.PodSelector, f.pod.Labels) {
			continue
		}
		types := p.Spec.PolicyTypes
		if len(types) == 0 {
			types = []networkingv1.PolicyType{networkingv1.PolicyTypeIngress}
			if len(p.Spec.Egress) > 0 {
				types = append(types, networkingv1.PolicyTypeEgress)
			}
		}
		if f.egress && slices.Contains(types, networkingv1.PolicyTypeEgress) {
			isolated = true
			for _, r := range p.Spec.Egress {
				if s.peers(p.Namespace, r.To, f.remote) && ports(r.Ports, f, s.podsAt(f.remote)) {
					return true, true
				}
			}
		}
		if !f.egress && slices.Contains(types, networkingv1.PolicyTypeIngress) {
			isolated = true
			for _, r := range p.Spec.Ingress {
				if s.peers(p.Namespace, r.From, f.remote) && ports(r.Ports, f, []Pod{*f.pod}) {
					return true, true
				}
			}
		}
	}
	return false, isolated
}

// remotePods returns the pods of other nodes.
func remotePods(in world) []Pod {
	if in.Sets != nil {
		return in.Sets.pods
	}
	return nil
}

// podsAt returns the pod that has an address, or none.
func (s specification) podsAt(addr netip.Addr) (pods []Pod) {
	for _, list := range [][]Pod{s.Pods, remotePods(s.world)} {
		for _, pod := range list {
			if !pod.HostNetwork && slices.Contains(pod.Addresses, addr) {
				pods = append(pods, pod)
			}
		}
	}
	return pods
}

func (s specification) peers(namespace string, peers []networkingv1.NetworkPolicyPeer, remote netip.Addr) bool {
	if len(peers) == 0 {
		return true
	}
	for _, peer := range peers {
		if b := peer.IPBlock; b != nil {
			in := func(text string) bool {
				_, cidr, err := utilnet.ParseCIDRSloppy(text)
				return err == nil && cidr.Contains(remote.AsSlice())
			}
			if in(b.CIDR) && !slices.ContainsFunc(b.Except, in) {
				return true
			}
			continue
		}
		for _, pod := range s.podsAt(remote) {
			if peer.NamespaceSelector == nil && pod.Name.Namespace != namespace {
				continue
			}
			if peer.NamespaceSelector != nil && !selects(peer.NamespaceSelector, s.Namespaces[pod.Name.Namespace]) {
				continue
			}
			if peer.PodSelector == nil || selects(peer.PodSelector, pod.Labels) {
				return true
			}
		}
	}
	return false
}

func ports(ports []networkingv1.NetworkPolicyPort, f flow, destination []Pod) bool {
	if len(ports) == 0 {
		return true
	}
	for _, p := range ports {
		protocol := corev1.ProtocolTCP
		if p.Protocol != nil {
			protocol = *p.Protocol
		}
		if protocol != f.protocol {
			continue
		}
		switch {
		case p.Port == nil:
			return true
		case p.Port.Type == intstr.String:
			for _, pod := range destination {
				for _, has := range pod.Ports {
					if has.Name == p.Port.StrVal && cmp.Or(has.Protocol, corev1.ProtocolTCP) == f.protocol && has.ContainerPort == f.port {
						return true
					}
				}
			}
		case p.EndPort != nil && p.Port.IntVal <= f.port && f.port <= *p.EndPort, p.EndPort == nil && p.Port.IntVal == f.port:
			return true
		}
	}
	return false
}

func selects(s *metav1.LabelSelector, labels map[string]string) bool {
	for key, value := range s.MatchLabels {
		if has, ok := labels[key]; !ok || has != value {
			return false
		}
	}
	for _, e := range s.MatchExpressions {
		value, ok := labels[e.Key]
		var matches bool
		switch e.Operator {
		case metav1.LabelSelectorOpIn:
			matches = ok && slices.Contains(e.Values, value)
		case metav1.LabelSelectorOpNotIn:
			matches = !ok || !slices.Contains(e.Values, value)
		case metav1.LabelSelectorOpExists:
			matches = ok
		case metav1.LabelSelectorOpDoesNotExist:
			matches = !ok
		}
		if !matches {
			return false
		}
	}
	return true
}
