// Package policy compiles the NetworkPolicies and ClusterNetworkPolicies of a network to the tables in which an eBPF program
// looks up who may reach a pod, and whom a pod may reach. It has no I/O.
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
// # Address sets
//
// The compiler sees the pods of its own node. Of all others it knows only the address sets that its peers name: a [SetStore] has
// each [Set], as a controller has computed it from all pods and namespaces. A set that is not known matches only local pods in a rule
// that admits. In a Deny or Pass rule it also matches every remote address, which the rule then denies.
//
// Sets may have all pods of the cluster, so the compiler does not look at their members. The store gives each address a class, which
// stands for the sets that contain it. The addresses of a class in the same subnet of the ipBlocks form a cell: 10.1.0.5 and 10.9.0.7
// above have one class, and are in two cells. The compiler counts the addresses of each cell, and gives an identity to each cell that
// has any. It follows the changes of the store to keep its counts, and walks all addresses only if the subnets change, or thousands of
// members at once. [Remote] finds the identity of an address by its cell, and tells which addresses have got another. So rules
// are compiled again only if a cell gets its first address or loses its last, or if the member is a local pod or behind a Service.
//
// # Tiers
//
// The Admin tier decides first, then the NetworkPolicies that isolate the pod, then the Baseline tier; what none of them decides is
// allowed. Pass leaves its tier. The program knows nothing of this: the compiler resolves the tiers into one verdict for each identity
// and prefix of ports. Take an Admin policy that accepts TCP 80 from tier=front and then denies app=web, and no NetworkPolicy:
//
//	identity    ports         verdict
//	0           everything    allow
//	2, 3, 4     everything    deny
//	3           TCP 80        allow
//
// NetworkPolicies that are invalid or too large lose their own rules, and still isolate. The Admin tier stays as it is.
//
// # Services
//
// On old kernels, the program sees packets to the cluster IP of a Service before kube-proxy translates it. kube-proxy may choose any
// endpoint, so a port of the cluster IP is allowed exactly if all its endpoints are. The cluster IP has an identity that stands for the
// identities and ports of its endpoints, and for the peers that contain the cluster IP itself, which decide about ports without
// endpoints. Services that are alike in this share it.
//
// Other addresses of Services, such as externalIPs, get no identity: the author of a Service chooses them freely, and packets of macvlan
// and ipvlan reach the real machines with these addresses.
//
// # Lookup
//
// A [guard.Rule] matches a new flow of an isolated pod by the pod's policy, the direction, the protocol and the destination port. The
// longest match with the identity of the remote address decides; without one, the longest with identity 0; without that, the flow is
// denied. Packets of allowed flows pass in both directions. That the node itself always reaches its pods is up to the program.
//
// # Updates
//
// A number is derived from what it stands for, and stands for nothing else while it is in use. The rules for a policy and an
// identity therefore never change: they appear and disappear with the two. So the tables can be changed while packets flow, in this
// order: add rules, write identities, delete identities, write endpoints, delete rules. At any moment, a pod whose endpoint does not
// change gets the decisions of the old or of the new tables. The old policy of any other pod does not know the new identities, so
// [guard.Guard.SetPolicies] takes a step through temporary ones. Flows that were allowed earlier should be looked up again after the
// last step, not before.
package policy

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/validation/field"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"

	"github.com/underlay-cni/underlay/pkg/guard"
)

// Input is what the policies of a network depend on.
type Input struct {
	// Network is the name of the network. Each has numbers of its own.
	Network         string
	Policies        []*networkingv1.NetworkPolicy
	ClusterPolicies []*cnp.ClusterNetworkPolicy
	// Elsewhere: the network may have further policies, in namespaces without pods on this node.
	Elsewhere bool
	// PeerNetworks are the secondary networks on which selectors of a policy find the addresses of pods.
	PeerNetworks map[Object][]string
	// Invalid are the policies that could not be decoded, and so allow nothing.
	Invalid []*PolicyError
	// Namespaces has the labels of each namespace. A namespaceSelector never selects a namespace that is missing here.
	Namespaces map[string]map[string]string
	// Pods of this node. Omit those that have ended, because other pods may have their addresses by now.
	Pods []Pod
	// MachineAddresses are those of Pods that a virtual machine uses. In a live migration, a pod of another node has them, too, and
	// may keep them. So they are in the sets that select either pod, as on all other nodes, and never in Output.Unselected.
	MachineAddresses map[types.NamespacedName][]netip.Addr
	// Sets has the pods of other nodes, and the nodes. If it is nil, no set is known.
	Sets *SetStore
	// Serves may be nil. Else only the pods of the namespaces for which it is true get endpoints; the others are just peers.
	Serves func(namespace string) bool
	// Muted are the namespaces whose NetworkPolicies isolate, but allow nothing.
	Muted map[string]bool
	// PlainHost: there is no Kubernetes, and so there are no nodes and no names of ports. Selectors select local pods alone.
	PlainHost bool
	// Services that pods reach by this network.
	Services []Service
	// Sources are the inner source addresses of packets that nodes themselves send over VXLAN, each with the addresses of its node. An
	// ipBlock that contains one of the latter also contains the source.
	Sources map[netip.Addr][]netip.Addr
}

// HasPolicies reports whether the network has any.
func (in Input) HasPolicies() bool {
	return in.Elsewhere || len(in.Policies)+len(in.ClusterPolicies) > 0
}

// Object is a NetworkPolicy or a ClusterNetworkPolicy.
type Object interface {
	metav1.Object
	runtime.Object
}

// NameOf returns what people call a policy: "namespace/name", or "ClusterNetworkPolicy/name".
func NameOf(policy Object) string {
	return cmp.Or(policy.GetNamespace(), ClusterKind) + "/" + policy.GetName()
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
	// Remote has further prefixes of that table: the single addresses of the members of sets. Where both have an address, Identities
	// decides.
	Remote *Remote
	// Unselected has each address of a local pod that is in Identities, with the identity that it has once the pod is
	// gone: that of the ipBlocks that contain it, or 0. So the next owner of the address inherits nothing from the pod,
	// also while no agent runs. Rules has the rules of these identities, too.
	Unselected map[netip.Addr]uint32
	Rules      map[guard.Rule]struct{}
	// Endpoints are the local pods that a policy selects. All others are allowed everything.
	Endpoints map[types.NamespacedName]Endpoint
	// Isolating are the policies that select the pods of Endpoints.
	Isolating map[types.NamespacedName]Names
	// Sets are the names of the address sets that the tables depend on, sorted.
	Sets []string
	// TooLarge: a pod does without the rules of its NetworkPolicies, because it would need too many.
	TooLarge bool
	// Starved is how many pods need too many even then, and have no rules.
	Starved int
}

// Endpoint says which rules apply to a pod.
type Endpoint struct {
	// Policy is shared by pods with equal rules. There may be no rule with this number.
	Policy uint32
	// Ingress and Egress are the directions in which the pod is isolated: only what a rule allows passes.
	Ingress, Egress bool
}

// Names are the policies that isolate a pod in each direction, as NameOf has them.
type Names struct{ Ingress, Egress []string }

// PolicyError is a policy that cannot be enforced as it is written.
type PolicyError struct {
	Policy Object
	Fields field.ErrorList
	effect string
}

func (e *PolicyError) Error() string {
	return fmt.Sprintf("policy %s: %v", NameOf(e.Policy), e.Fields.ToAggregate())
}

// Effect says what happens instead, to the pods or containers that subjects names.
func (e *PolicyError) Effect(subjects string) string {
	return cmp.Or(e.effect, "the "+subjects+" that it selects have no connections")
}

// SpecError returns the error of a policy that allows nothing, for a reason that is not in one field.
func SpecError(policy Object, reason string) *PolicyError {
	return &PolicyError{Policy: policy, Fields: field.ErrorList{field.Invalid(field.NewPath("spec"), field.OmitValueType{}, reason)}}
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
	// last has the last compilation of each network with policies.
	last map[string]*compilation
	// noSets takes the place of an Input.Sets that is nil.
	noSets SetStore
}

// Compile returns the tables of a network, and the policies that are invalid. The same input has the same output, also from another
// Compiler, unless two of some four billion numbers collide: an agent that restarts finds its tables as they should be. To release
// the numbers of a network that was removed, compile it without policies.
//
// If nothing but members of sets has changed since the last call for the network, Compile mostly returns the same again, with another
// Remote. So the caller must change neither the results nor what the input points to.
// Input.Sets must not change while Compile runs and Output.Remote is read; see SetStore.Hold.
func (c *Compiler) Compile(in Input) (Output, []*PolicyError) {
	if in.Sets == nil || !in.HasPolicies() {
		in.Sets = &c.noSets
	}
	now, last := in.fingerprint(), c.last[in.Network]
	if last == nil || !last.follow(in.Sets, now) {
		var counted census
		if last != nil {
			counted = last.output.Remote.census
		}
		last = &compilation{input: now}
		last.output, last.invalid = c.compile(in, counted)
	}
	if c.last[in.Network] = last; !in.HasPolicies() {
		delete(c.last, in.Network)
	}
	return last.output, last.invalid
}

// compile takes the last census of the network, or the zero value.
func (c *Compiler) compile(in Input, counted census) (Output, []*PolicyError) {
	known := make(peerSet)
	specs := make([]*spec, len(in.Policies))
	invalid := slices.Clone(in.Invalid)
	for i, p := range in.Policies {
		var errs field.ErrorList
		if specs[i], errs = parseSpec(p, in.PeerNetworks[p], known); len(errs) > 0 {
			invalid = append(invalid, &PolicyError{Policy: p, Fields: errs})
		}
	}
	cluster, errs := parseCluster(in, known)
	invalid = append(invalid, errs...)
	local := NewResolver(in.Namespaces, in.Pods)
	selected, used := selectLocal(in, local, specs, cluster)
	addresses := local.addresses(in.MachineAddresses)
	names := markUnknown(in, used)
	for _, s := range cluster {
		s.denyUnknown(used)
	}
	peers := used.sorted()

	numbers := c.begin(in.Network)
	defer c.end(numbers)
	table := make(trie)
	for _, p := range peers {
		table.place(p, local, addresses, in.Sources)
	}
	sets := newRemoteSets(in.Sets, peers)
	hidden := table.placeRemote(sets, addresses)
	out := Output{Sets: names, Endpoints: make(map[types.NamespacedName]Endpoint, len(selected)),
		Isolating: make(map[types.NamespacedName]Names, len(selected))}
	prefixes, members, subnets := table.members()
	ids := newIdentities(peers, numbers)
	out.Identities, out.Unselected = ids.ofPrefixes(prefixes, members), ids.ofUnselected(members, addresses)
	out.Remote = newRemote(counted.next(in.Sets, subnets), hidden, func(at cell) uint32 { return ids.ofCell(at, sets, members) })
	for _, s := range selected {
		out.Isolating[s.pod.Name] = s.names(in)
	}
	for !out.setRules(selected, in.Services, ids) {
		out.TooLarge = true
	}
	for _, s := range selected {
		s.blame()
		out.Starved += count(s.cut == cutAll)
	}
	return out, append(invalid, sizeErrors(in, specs, cluster)...)
}

// markUnknown marks the peers whose sets are not known, and returns the names of the sets of all, sorted.
func markUnknown(in Input, peers peerSet) (names []string) {
	for _, p := range peers {
		if p.set != nil {
			names, p.unknown = append(names, p.set.Name), !in.PlainHost && in.Sets.ids[p.set.Name] == 0
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// setRules sets the rules and the endpoints, and adds the identities of Services. If pods need too many rules, it cuts their
// grants instead, and returns false.
func (out *Output) setRules(selected []*selection, services []Service, ids *identities) bool {
	out.Rules = make(map[guard.Rule]struct{})
	policies, sizes := make(map[string]uint32), make(map[uint32]int)
	for _, s := range selected {
		key := s.key()
		if policies[key] == 0 {
			list := s.list()
			number := ids.numbers.of(digestOf(ids.numbers.network, list))
			policies[key] = number
			rules, ok := list.rules(ids.holders)
			if !ok {
				sizes[number] = maxRules + 1
			}
			for _, r := range rules {
				r.Policy = number
				out.addRule(r, sizes)
			}
		}
		by := out.Isolating[s.pod.Name]
		out.Endpoints[s.pod.Name] = Endpoint{Policy: policies[key], Ingress: len(by.Ingress) > 0, Egress: len(by.Egress) > 0}
	}
	ofServices := out.addServices(services, ids.numbers, sizes)
	fits := true
	for _, s := range selected {
		if sizes[out.Endpoints[s.pod.Name].Policy] > maxRules {
			s.cut, fits = s.cut+1, false
		}
	}
	if fits {
		maps.Copy(out.Identities, ofServices)
	}
	return fits
}

// addRule adds a rule, unless its policy has too many. sizes has the number of rules of each policy.
func (out *Output) addRule(r guard.Rule, sizes map[uint32]int) {
	if _, ok := out.Rules[r]; !ok && sizes[r.Policy] <= maxRules {
		out.Rules[r] = struct{}{}
		sizes[r.Policy]++
	}
}

// sizeErrors returns the errors of the policies that are too large on this node.
func sizeErrors(in Input, specs []*spec, cluster []*clusterSpec) (errs []*PolicyError) {
	tooMany := fmt.Sprintf("a pod needs more than %d rules, one for each port and group of addresses; use fewer ports, selectors or ipBlocks", maxRules)
	for i, s := range specs {
		switch {
		case s.crowded:
			errs = append(errs, SpecError(in.Policies[i], fmt.Sprintf(
				"the policies of namespace %s that select pods of this node have more than %d selectors and exceptions of ipBlocks",
				s.namespace, maxNamespaceSelectors)))
		case s.tooLarge && len(s.grants) > 0:
			errs = append(errs, SpecError(in.Policies[i], tooMany))
		}
	}
	for _, s := range cluster {
		if s.tooLarge {
			errs = append(errs, SpecError(s.policy, tooMany))
		}
	}
	return errs
}
