package policy

import (
	"errors"

	networkingv1 "k8s.io/api/networking/v1"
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
