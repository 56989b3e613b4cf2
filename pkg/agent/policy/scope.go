package policy

import (
	"errors"

	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/labels"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"
)

// ErrPending says that something which policies depend on is on its way. Until it has come, the last tables stay.
var ErrPending = errors.New("what the policies depend on is on its way")

// Scope says to which pods a policy applies, and what it needs there.
type Scope struct {
	Subject *Set
	// Sets are those that its rules name, each once.
	Sets []*Set
	// Egress: it decides about the connections that its pods make.
	Egress bool
}

// ScopeOf returns the scope of a policy of Kubernetes. networks are those of Input.PeerNetworks.
func ScopeOf(policy Object, networks []string) (scope Scope) {
	var rules [][]grant
	switch policy := policy.(type) {
	case *networkingv1.NetworkPolicy:
		s, _ := parseSpec(policy, networks, make(peerSet))
		scope.Subject, scope.Egress, rules = &Set{Namespace: s.namespace, Pods: s.pods}, s.egress, [][]grant{s.grants}
	case *cnp.ClusterNetworkPolicy:
		specs, _ := parseCluster(Input{ClusterPolicies: []*cnp.ClusterNetworkPolicy{policy},
			PeerNetworks: map[Object][]string{policy: networks}}, make(peerSet))
		scope.Subject, rules = specs[0].subject, specs[0].rules
	}
	seen := make(map[string]bool)
	for _, grants := range rules {
		for _, g := range grants {
			if scope.Egress = scope.Egress || g.egress; g.peer != nil && g.peer.set != nil && !seen[g.peer.set.Name] {
				seen[g.peer.set.Name], scope.Sets = true, append(scope.Sets, g.peer.set)
			}
		}
	}
	return scope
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
