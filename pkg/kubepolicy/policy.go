package kubepolicy

import (
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"slices"
	"strings"
	"sync"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
)

// Policy takes the place of a NetworkPolicy, a MultiNetworkPolicy or a ClusterNetworkPolicy in a cache. The first two have the same
// specification, and so the same type of Object.
type Policy struct {
	policy.Object
	// Err is not nil if it cannot be decoded. Object then allows nothing to the pods that the policy may be meant for.
	Err *policy.PolicyError
	// Secondary: it applies to the networks in policy.ForAnnotation, and not to the primary network of pods.
	Secondary bool

	mu     sync.Mutex
	scopes map[string]*Scope // by their networks
}

// Decode is the transform of informers of policies.
func Decode(o any) (any, error) {
	u, ok := o.(*unstructured.Unstructured)
	if !ok {
		return o, nil
	}
	p := new(Policy)
	var err error
	if u.GetKind() == policy.ClusterKind {
		p.Object, err = decodeClusterPolicy(u)
		_, p.Secondary = policy.For(u.GetAnnotations())
	} else {
		p.Object, err = decodePolicy(u)
		p.Secondary = u.GetKind() != "NetworkPolicy"
	}
	p.GetObjectKind().SetGroupVersionKind(u.GroupVersionKind())
	annotations := u.GetAnnotations()
	if delete(annotations, corev1.LastAppliedConfigAnnotation); len(annotations) == 0 {
		annotations = nil
	}
	p.SetAnnotations(annotations)
	if err != nil {
		p.Err = policy.SpecError(p.Object, err.Error())
	}
	return p, nil
}

func keyOf(u *unstructured.Unstructured) metav1.ObjectMeta {
	return metav1.ObjectMeta{Namespace: u.GetNamespace(), Name: u.GetName(), UID: u.GetUID(), ResourceVersion: u.GetResourceVersion()}
}

// decodePolicy returns a policy without rules if there is an error. That selects all pods of its namespace if its selector is invalid, too.
func decodePolicy(u *unstructured.Unstructured) (*networkingv1.NetworkPolicy, error) {
	n := new(networkingv1.NetworkPolicy)
	err := runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, n)
	if n.ObjectMeta = keyOf(u); err == nil {
		return n, nil
	}
	n.Spec = networkingv1.NetworkPolicySpec{PolicyTypes: []networkingv1.PolicyType{networkingv1.PolicyTypeIngress, networkingv1.PolicyTypeEgress}}
	if selector, found, _ := unstructured.NestedMap(u.Object, "spec", "podSelector"); found {
		if runtime.DefaultUnstructuredConverter.FromUnstructured(selector, &n.Spec.PodSelector) != nil {
			n.Spec.PodSelector = metav1.LabelSelector{}
		}
	}
	return n, err
}

// decodeClusterPolicy returns a policy that denies everything for its subject if there is an error.
func decodeClusterPolicy(u *unstructured.Unstructured) (*cnp.ClusterNetworkPolicy, error) {
	n := new(cnp.ClusterNetworkPolicy)
	err := runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, n)
	if n.ObjectMeta = keyOf(u); err == nil {
		return n, nil
	}
	n.Spec = cnp.ClusterNetworkPolicySpec{Tier: cnp.AdminTier,
		Ingress: []cnp.ClusterNetworkPolicyIngressRule{{Action: cnp.ClusterNetworkPolicyRuleActionDeny}},
		Egress:  []cnp.ClusterNetworkPolicyEgressRule{{Action: cnp.ClusterNetworkPolicyRuleActionDeny}}}
	subject, _, _ := unstructured.NestedMap(u.Object, "spec", "subject")
	if runtime.DefaultUnstructuredConverter.FromUnstructured(subject, &n.Spec.Subject) != nil {
		n.Spec.Subject = cnp.ClusterNetworkPolicySubject{}
	}
	return n, err
}

// Networks returns the secondary networks that the policy names, sorted. of returns those of a definition, "namespace/name".
func (p *Policy) Networks(of func(definition string) []string) (networks []string) {
	names, _ := policy.For(p.GetAnnotations())
	for _, name := range names {
		if p.GetNamespace() == "" && !strings.Contains(name, "/") { // there is no namespace in which to look for a definition
			networks = append(networks, name)
		} else {
			networks = append(networks, of(DefinitionKey(name, p.GetNamespace()))...)
		}
	}
	slices.Sort(networks)
	return slices.Compact(networks)
}

// Scope is policy.Scope with the IDs of the sets.
type Scope struct {
	Subject *policy.Set
	Sets    []Set
	Egress  bool
}

// SetID follows from what a set selects and from its networks. Agents and controllers compute the same.
type SetID string

// Set is an address set of the cluster.
type Set struct {
	*policy.Set
	ID SetID
	// On are the secondary networks on which it has the addresses of pods; nil for the primary network.
	On []string
}

// maxScopes is how many scopes a policy remembers. It has one for each network that it applies to.
const maxScopes = 16

// Scope returns the scope of the policy. on is Set.On, and peerNetworks are those of policy.Input, on which only names depend.
func (p *Policy) Scope(on, peerNetworks []string) *Scope {
	p.mu.Lock()
	defer p.mu.Unlock()
	key := ""
	if p.Secondary {
		key = fmt.Sprintf("%q %q", on, peerNetworks)
	}
	if s := p.scopes[key]; s != nil {
		return s
	}
	parsed := policy.ScopeOf(p.Object, peerNetworks)
	s := &Scope{Subject: parsed.Subject, Egress: parsed.Egress}
	for _, set := range parsed.Sets {
		s.Sets = append(s.Sets, NewSet(set, on))
	}
	if p.scopes == nil || len(p.scopes) == maxScopes {
		p.scopes = make(map[string]*Scope)
	}
	p.scopes[key] = s
	return s
}

// NewSet returns a set with its ID.
func NewSet(s *policy.Set, on []string) Set {
	if s.Nodes != nil {
		on = nil
	}
	sum := sha256.Sum256(fmt.Appendf(nil, "%q %q %q %q %q %d %q", s.Namespace, requirements(s.Namespaces), requirements(s.Pods),
		requirements(s.Nodes), s.PortName, s.Protocol, on))
	return Set{s, SetID(base64.RawURLEncoding.EncodeToString(sum[:18])), on}
}

// requirements returns those of a selector in an order that all processes agree on.
func requirements(s labels.Selector) (out []string) {
	if s == nil {
		return []string{""}
	}
	all, _ := s.Requirements()
	for _, r := range all {
		out = append(out, r.String())
	}
	slices.Sort(out)
	return out
}

// Selects reports whether the policy applies to one of some pods. namespaces are as in policy.Input.
func (s *Scope) Selects(pods []*Pod, namespaces map[string]map[string]string) bool {
	return slices.ContainsFunc(pods, func(p *Pod) bool {
		return s.Subject.InNamespace(p.Name.Namespace, namespaces) && s.Subject.Selects(&p.Pod)
	})
}
