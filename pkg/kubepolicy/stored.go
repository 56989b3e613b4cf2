package kubepolicy

import (
	"sync"
	"weak"

	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// stored takes the place of a policy of a namespace in a cache. An agent has all NetworkPolicies of the cluster, and needs those of
// the namespaces of its pods. As protobuf, the others take a fraction of the memory.
type stored struct {
	namespace, name, resourceVersion string
	// whole is nil if packed has the policy.
	whole  *Policy
	packed []byte

	mu       sync.Mutex
	unpacked weak.Pointer[Policy]
}

// toStored is the transform of informers of such policies.
func toStored(o any, pack bool) (any, error) {
	o, err := Decode(o)
	p, ok := o.(*Policy)
	if !ok {
		return o, err
	}
	s := &stored{namespace: p.GetNamespace(), name: p.GetName(), resourceVersion: p.GetResourceVersion(), whole: p}
	if n, ok := p.Object.(*networkingv1.NetworkPolicy); ok && pack && !p.Secondary && p.Err == nil {
		if packed, err := n.Marshal(); err == nil {
			s.whole, s.packed = nil, packed
		}
	}
	return s, nil
}

// GetObjectMeta implements metav1.ObjectMetaAccessor, by which a cache finds the key.
func (s *stored) GetObjectMeta() metav1.Object {
	return &metav1.ObjectMeta{Namespace: s.namespace, Name: s.name, ResourceVersion: s.resourceVersion}
}

// policy returns the same pointer as long as a caller keeps it.
func (s *stored) policy() *Policy {
	if s.whole != nil {
		return s.whole
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.unpacked.Value()
	if p == nil {
		n := new(networkingv1.NetworkPolicy)
		_ = n.Unmarshal(s.packed) // Marshal has written it
		n.SetGroupVersionKind(PolicyResource.GroupVersion().WithKind("NetworkPolicy"))
		p = &Policy{Object: n}
		s.unpacked = weak.Make(p)
	}
	return p
}
