// Package policy compiles the NetworkPolicies of a network to the tables in which an eBPF program looks up who may reach a pod,
// and whom a pod may reach. It has no I/O.
//
// # Identities
//
// A packet has addresses, and a policy has peers: selectors and ipBlocks. Several peers may contain the same address. The program
// makes one lookup, by longest prefix, so an address has one identity, which stands for all peers that contain it. Take three
// peers: pods with app=web, pods with tier=front, and the ipBlock 10.0.0.0/8 except 10.9.0.0/16.
//
//	prefix         what it is                   peers that contain it             identity
//	10.0.0.0/8     the ipBlock                  ipBlock                           1
//	10.9.0.0/16    its exception                none                              0
//	10.1.0.5/32    a pod app=web                app=web, ipBlock                  2
//	10.1.0.6/32    a pod app=web, tier=front    app=web, tier=front, ipBlock      3
//	10.9.0.7/32    a pod app=web                app=web                           4
//
// A policy that allows app=web needs a rule for each of the identities 2, 3 and 4. One that allows the ipBlock needs rules for 1, 2
// and 3. Only the peers of policies that select a local pod count, so a node has few identities, however large the cluster is.
//
// # Services
//
// The program sees packets to the cluster IP of a Service before kube-proxy translates it. A policy that allows the pods behind a port of the
// Service also allows this port of the cluster IP. kube-proxy may choose any endpoint, so the policies of a pod have to allow all of them.
// The cluster IP has an identity that stands for the identities and ports of its endpoints, and for the peers that contain the cluster IP
// itself. Services that are alike in this share it.
//
// Other addresses of Services, such as externalIPs, get no identity: the author of a Service chooses them freely, and packets of macvlan
// and ipvlan reach the real machines with these addresses.
//
// # Lookup
//
// A new flow of an isolated pod is allowed if a [guard.Rule] matches with the pod's policy, the direction, and the protocol and
// destination port of the flow, and either identity 0 or the identity of the remote address. Packets of allowed flows pass in both
// directions. That the node itself always reaches its pods is up to the program.
//
// # Updates
//
// A number is derived from what it stands for, and stands for nothing else while it is in use. The rules for a policy and an
// identity therefore never change: they appear and disappear with the two. So the tables can be changed while packets flow, in this
// order: add rules, write identities, write endpoints, delete identities, delete rules. At any moment, a pod whose endpoint does not
// change gets the decisions of the old or of the new tables. A pod whose endpoint changes may be refused a new flow that both allow,
// because its old policy does not know the new identities. Flows that were allowed earlier should be looked up again after the last
// step, not before.
package policy

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/validation/field"

	"github.com/underlay-cni/underlay/pkg/guard"
)

// Input is what the policies of a network depend on.
type Input struct {
	// Network is the name of the network. Each has numbers of its own.
	Network  string
	Policies []*networkingv1.NetworkPolicy
	// PeerNetworks are the secondary networks on which selectors of a policy find the addresses of pods.
	PeerNetworks map[*networkingv1.NetworkPolicy][]string
	// Invalid are those of Policies that could not be decoded, and so have no rules.
	Invalid []*PolicyError
	// Namespaces has the labels of each namespace. A namespaceSelector never selects a namespace that is missing here.
	Namespaces map[string]map[string]string
	// Pods of all nodes. Omit those that have ended, because other pods may have their addresses by now.
	Pods []Pod
	// Services that pods reach by this network.
	Services []Service
	// Sources are the inner source addresses of packets that nodes themselves send over VXLAN, each with the addresses of its node. An
	// ipBlock that contains one of the latter also contains the source.
	Sources map[netip.Addr][]netip.Addr
}

// Pod is a pod on the network.
type Pod struct {
	Name   types.NamespacedName
	Labels map[string]string
	// Addresses on this network.
	Addresses []netip.Addr
	// SecondaryAddresses are those on PeerNetworks, by network.
	SecondaryAddresses map[string][]netip.Addr
	// Ports of all containers, for policies that refer to them by name.
	Ports []corev1.ContainerPort
	// Local is true if the pod runs on this node.
	Local bool
	// HostNetwork is true if the pod has the addresses of its node. No selector selects such a pod, since its packets cannot be distinguished
	// from others of the node. An ipBlock may contain its addresses.
	HostNetwork bool
}

// Output has the contents of the tables.
type Output struct {
	// Identities by prefix. An address has the identity of the longest prefix that contains it, or 0. 0 is also the value of a
	// prefix if the peers of shorter prefixes do not contain it. The prefixes can be keys of one table in which IPv4 addresses are
	// mapped to IPv6 (::ffff:0:0/96).
	Identities map[netip.Prefix]uint32
	// Unselected has each address of a local pod that is in Identities, with the identity that it has once the pod is
	// gone: that of the ipBlocks that contain it, or 0. So the next owner of the address inherits nothing from the pod,
	// also while no agent runs. Rules has the rules of these identities, too.
	Unselected map[netip.Addr]uint32
	Rules      map[guard.Rule]struct{}
	// Endpoints are the local pods that a policy selects. All others are allowed everything.
	Endpoints map[types.NamespacedName]Endpoint
	// Isolating are the policies that select the pods of Endpoints.
	Isolating map[types.NamespacedName]Names
	// TooLarge: a pod has no rules, because it would need too many.
	TooLarge bool
}

// Endpoint says which rules apply to a pod.
type Endpoint struct {
	// Policy is shared by pods with equal rules. There may be no rule with this number.
	Policy uint32
	// Ingress and Egress are the directions in which the pod is isolated: only what a rule allows passes.
	Ingress, Egress bool
}

// Names are the policies, "namespace/name", that isolate a pod in each direction.
type Names struct{ Ingress, Egress []string }

// PolicyError is an invalid policy. It isolates the pods that it selects, and allows nothing.
type PolicyError struct {
	Policy *networkingv1.NetworkPolicy
	Fields field.ErrorList
}

func (e *PolicyError) Error() string {
	return fmt.Sprintf("policy %s/%s: %v", e.Policy.Namespace, e.Policy.Name, e.Fields.ToAggregate())
}

// Validate returns the fields of a policy that are invalid.
func Validate(p *networkingv1.NetworkPolicy) field.ErrorList {
	_, errs := parseSpec(p, nil, make(peerSet))
	return errs
}

// Compiler compiles the policies of any number of networks. Its numbers of policies and identities are unique among all networks. The
// zero value is ready for use. It is not safe for concurrent use.
type Compiler struct {
	// taken are the numbers in use.
	taken map[uint32]bool
	// numbers in use, by network.
	numbers map[string]map[digest]uint32
}

// Compile returns the tables of a network, and the policies that are invalid. The same input has the same output, also from another
// Compiler, unless two of some four billion numbers collide: an agent that restarts finds its tables as they should be. To release
// the numbers of a network that was removed, compile it without policies.
func (c *Compiler) Compile(in Input) (Output, []*PolicyError) {
	known := make(peerSet)
	specs := make([]*spec, len(in.Policies))
	invalid := slices.Clone(in.Invalid)
	for i, p := range in.Policies {
		var errs field.ErrorList
		if specs[i], errs = parseSpec(p, in.PeerNetworks[p], known); len(errs) > 0 {
			invalid = append(invalid, &PolicyError{p, errs})
		}
	}
	pods := newPodIndex(in)
	selected, used := selectLocal(pods, specs)
	peers := used.sorted()

	numbers := c.begin(in.Network)
	defer c.end(numbers)
	table := make(trie)
	for _, p := range peers {
		table.place(p, pods, in.Sources)
	}
	out := Output{Rules: make(map[guard.Rule]struct{}), Endpoints: make(map[types.NamespacedName]Endpoint, len(selected)),
		Isolating: make(map[types.NamespacedName]Names, len(selected))}
	prefixes, members := table.members()
	ids := newIdentities(peers, numbers)
	out.Identities, out.Unselected = ids.ofPrefixes(prefixes, members), ids.ofUnselected(members, pods)

	// Most pods have the same policies and ports as others.
	sets, sizes := make(map[string]uint32), make(map[uint32]int)
	for i, specs := range selected {
		pod := &pods.pods[i]
		var e Endpoint
		var isolating Names
		var key []byte
		named := false
		for _, s := range specs {
			name := in.Policies[s.index].Namespace + "/" + in.Policies[s.index].Name
			if s.ingress {
				e.Ingress, isolating.Ingress = true, append(isolating.Ingress, name)
			}
			if s.egress {
				e.Egress, isolating.Egress = true, append(isolating.Egress, name)
			}
			named = named || s.named
			key = binary.BigEndian.AppendUint32(key, uint32(s.index))
		}
		if named {
			key = fmt.Appendf(key, "%v", pod.Ports)
		}
		number, ok := sets[string(key)]
		if !ok {
			grants := grantsOf(specs, pod)
			number = numbers.of(digestOf(numbers.network, grants))
			sets[string(key)] = number
			out.addRules(number, grants, ids.holders, sizes)
		}
		e.Policy = number
		slices.Sort(isolating.Ingress)
		slices.Sort(isolating.Egress)
		out.Endpoints[pod.Name], out.Isolating[pod.Name] = e, isolating
	}
	out.addServices(in.Services, numbers, sizes)

	// A pod with too many rules gets none, and its largest policy is invalid.
	for i, specs := range selected {
		name := pods.pods[i].Name
		if e := out.Endpoints[name]; sizes[e.Policy] > maxRules {
			e.Policy = numbers.of(digestOf(numbers.network, nil))
			out.Endpoints[name], out.TooLarge = e, true
			slices.MaxFunc(specs, func(a, b *spec) int { return cmp.Compare(len(a.grants), len(b.grants)) }).tooLarge = true
		}
	}
	maps.DeleteFunc(out.Rules, func(r guard.Rule, _ struct{}) bool { return sizes[r.Policy] > maxRules })
	for i, s := range specs {
		reason := ""
		switch {
		case s.crowded:
			reason = fmt.Sprintf("the policies of namespace %s that select pods of this node have more than %d selectors and exceptions of ipBlocks", s.namespace, maxNamespaceSelectors)
		case s.tooLarge && len(s.grants) > 0:
			reason = fmt.Sprintf("a pod needs more than %d rules, one for each port and group of addresses; use fewer ports, selectors or ipBlocks", maxRules)
		default:
			continue
		}
		invalid = append(invalid, &PolicyError{in.Policies[i], field.ErrorList{field.Invalid(field.NewPath("spec"), field.OmitValueType{}, reason)}})
	}
	return out, invalid
}

// selectLocal returns the policies of each local pod that has any, by the pod's index, and the peers of these policies. Those of a namespace
// with too many selectors lose their grants.
func selectLocal(pods *podIndex, specs []*spec) (map[int][]*spec, peerSet) {
	local := make(map[string][]int) // by namespace
	for i, pod := range pods.pods {
		if pod.Local {
			local[pod.Name.Namespace] = append(local[pod.Name.Namespace], i)
		}
	}
	selected, effective := make(map[int][]*spec), make(map[string][]*spec) // by namespace
	for i, s := range specs {
		s.index = i
		selects := false
		for _, pod := range local[s.namespace] {
			if s.pods.Matches(labels.Set(pods.pods[pod].Labels)) {
				selected[pod] = append(selected[pod], s)
				selects = true
			}
		}
		if selects {
			effective[s.namespace] = append(effective[s.namespace], s)
		}
	}
	used := make(peerSet)
	for _, specs := range effective {
		peers, selectors := make(peerSet), 0
		for _, s := range specs {
			for _, g := range s.grants {
				if g.peer != nil && peers[g.peer.key] == nil {
					peers[g.peer.key] = g.peer
					selectors += g.peer.selectors()
				}
			}
		}
		if selectors <= maxNamespaceSelectors {
			maps.Copy(used, peers)
			continue
		}
		for _, s := range specs {
			s.crowded, s.grants, s.named = len(s.grants) > 0, nil, false
		}
	}
	return selected, used
}

// grantsOf returns what policies allow a pod, sorted and without duplicates.
func grantsOf(specs []*spec, pod *Pod) []grant {
	var all []grant
	for _, s := range specs {
		for _, g := range s.grants {
			if g.port.name == "" {
				all = append(all, g)
				continue
			}
			for _, number := range portNumbers(pod, g.port.name, g.port.protocol) {
				all = append(all, grant{peer: g.peer, port: port{protocol: g.port.protocol, number: number, bits: 16}})
			}
		}
	}
	slices.SortFunc(all, func(a, b grant) int {
		return cmp.Or(cmp.Compare(a.peer.order(), b.peer.order()), compareBool(a.egress, b.egress), cmp.Compare(a.port.protocol, b.port.protocol),
			cmp.Compare(a.port.number, b.port.number), cmp.Compare(a.port.bits, b.port.bits))
	})
	return slices.Compact(all)
}

func compareBool(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	}
	return 1
}

// addRule adds a rule, unless its policy has too many. sizes has the number of rules of each policy.
func (out Output) addRule(r guard.Rule, sizes map[uint32]int) {
	if _, ok := out.Rules[r]; !ok && sizes[r.Policy] <= maxRules {
		out.Rules[r] = struct{}{}
		sizes[r.Policy]++
	}
}

// addRules adds a rule for each grant and each identity that its peer contains. holders are the identities of each peer.
func (out Output) addRules(policy uint32, grants []grant, holders [][]holder, sizes map[uint32]int) {
	for _, g := range grants {
		if sizes[policy] > maxRules {
			return
		}
		r := guard.Rule{Policy: policy, Egress: g.egress, Protocol: g.port.protocol, Port: g.port.number, PortBits: g.port.bits}
		if g.peer == nil {
			out.addRule(r, sizes)
			continue
		}
		for _, h := range holders[g.peer.index] {
			r.Identity = h.identity
			if h.port != 0 {
				r.Port, r.PortBits = h.port, 16
			}
			out.addRule(r, sizes)
		}
	}
}
