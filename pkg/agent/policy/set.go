package policy

import (
	"iter"
	"net/netip"
	"slices"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/types"
)

// Set describes an address set: the addresses of the pods or nodes that a peer selects.
type Set struct {
	// Name follows from the other fields. On one network, sets with the same name have the same members.
	Name string
	// Pods selects pods of Namespace or, if Namespaces is not nil, of the namespaces that it selects. Without Pods and
	// Nodes, the set has all pods.
	Pods       labels.Selector
	Namespace  string
	Namespaces labels.Selector
	// Nodes is not nil for a set of nodes.
	Nodes labels.Selector
	// Networks are the secondary networks on which the addresses of pods also count; see Input.PeerNetworks.
	Networks []string
	// PortName may be "". Else the set has only the pods with a port of this name and of Protocol.
	PortName string
	Protocol uint8
}

// InNamespace reports whether a set of pods can have those of a namespace. namespaces are as in Input.
func (s *Set) InNamespace(name string, namespaces map[string]map[string]string) bool {
	if s.Namespaces == nil {
		return s.Pods == nil || name == s.Namespace
	}
	of, known := namespaces[name]
	return known && s.Namespaces.Matches(labels.Set(of))
}

// Selects reports whether the selector of a set selects a pod that is InNamespace.
func (s *Set) Selects(pod *Pod) bool {
	return !pod.HostNetwork && (s.Pods == nil || s.Pods.Matches(labels.Set(pod.Labels)))
}

// PortsOf returns each Member.Port with which the set has the addresses of a pod that it selects.
func (s *Set) PortsOf(pod *Pod) []uint16 {
	if s.PortName == "" {
		return []uint16{0}
	}
	return portNumbers(pod, s.PortName, s.Protocol)
}

// Member is an address of a Set. If the set has a PortName, Port is a number of that port there.
type Member struct {
	Addr netip.Addr
	Port uint16
}

// Node is a Node of Kubernetes.
type Node struct {
	Labels    map[string]string
	Addresses []netip.Addr
}

// Resolver computes address sets from pods, namespaces and nodes.
type Resolver struct {
	// Nodes is nil if they are not known.
	Nodes []Node
	// pods without those in their node's network.
	pods        []Pod
	byNamespace map[string][]int
	namespaces  map[string]map[string]string // labels
}

// NewResolver returns a Resolver for the pods on a network. Omit those that have ended, because other pods may have their
// addresses by now. namespaces are as in Input.
func NewResolver(namespaces map[string]map[string]string, pods []Pod) *Resolver {
	r := &Resolver{byNamespace: make(map[string][]int), namespaces: namespaces}
	for _, pod := range pods {
		if !pod.HostNetwork {
			r.byNamespace[pod.Name.Namespace] = append(r.byNamespace[pod.Name.Namespace], len(r.pods))
			r.pods = append(r.pods, pod)
		}
	}
	return r
}

// Members returns those of a set, and whether they are known.
func (r *Resolver) Members(s *Set) (members []Member, known bool) {
	if s.Nodes != nil {
		for _, node := range r.Nodes {
			if s.Nodes.Matches(labels.Set(node.Labels)) {
				members = appendMembers(members, node.Addresses, 0)
			}
		}
		return members, r.Nodes != nil
	}
	for i := range r.selected(s) {
		pod := &r.pods[i]
		for _, port := range s.PortsOf(pod) {
			members = appendMembers(members, pod.Addresses, port)
			for _, network := range s.Networks {
				members = appendMembers(members, pod.SecondaryAddresses[network], port)
			}
		}
	}
	return members, true
}

func appendMembers(members []Member, addrs []netip.Addr, port uint16) []Member {
	for _, addr := range addrs {
		members = append(members, Member{addr.Unmap(), port})
	}
	return members
}

// selected yields the indexes of the pods that the selectors of a set select.
func (r *Resolver) selected(s *Set) iter.Seq[int] {
	return func(yield func(int) bool) {
		for name, pods := range r.byNamespace {
			if !s.InNamespace(name, r.namespaces) {
				continue
			}
			for _, i := range pods {
				if s.Selects(&r.pods[i]) && !yield(i) {
					return
				}
			}
		}
	}
}

// addresses returns those of all pods, on all networks, but for some of each pod.
func (r *Resolver) addresses(except map[types.NamespacedName][]netip.Addr) map[netip.Addr]bool {
	out := make(map[netip.Addr]bool)
	for _, pod := range r.pods {
		addrs := slices.Clone(pod.Addresses)
		for _, secondary := range pod.SecondaryAddresses {
			addrs = append(addrs, secondary...)
		}
		for _, addr := range addrs {
			if !slices.Contains(except[pod.Name], addr.Unmap()) {
				out[addr.Unmap()] = true
			}
		}
	}
	return out
}
