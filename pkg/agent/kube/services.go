package kube

import (
	"cmp"
	"context"
	"net/netip"
	"slices"
	"sync/atomic"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/tools/cache"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/informer"
)

var (
	serviceResource       = schema.GroupVersionResource{Version: "v1", Resource: "services"}
	endpointSliceResource = schema.GroupVersionResource{Group: "discovery.k8s.io", Version: "v1", Resource: "endpointslices"}
)

// services follows the Services and their endpoints while a policy of this node needs them.
type services struct {
	node     string
	services *informer.OnDemand[policyService]
	slices   *informer.OnDemand[policySlice]
	// complete: they are needed, and were read. current: last has all changes.
	complete bool
	current  atomic.Bool
	last     []policy.Service
}

func newServices(ctx context.Context, c *Client, changed func()) *services {
	s := &services{node: c.Node}
	outdated := func() { s.current.Store(false); changed() }
	s.services = informer.NewOnDemand[policyService](ctx, outdated, func() cache.SharedIndexInformer {
		return informer.New(c.Dynamic, serviceResource, "", toPolicyService)
	})
	s.slices = informer.NewOnDemand[policySlice](ctx, outdated, func() cache.SharedIndexInformer {
		return informer.New(c.Dynamic, endpointSliceResource, "", toPolicySlice)
	})
	return s
}

// need is informer.OnDemand.Need.
func (s *services) need(needed bool) bool {
	hasServices, hasSlices := s.services.Need(needed), s.slices.Need(needed)
	if s.complete = needed && hasServices && hasSlices; !s.complete {
		s.last = nil
		s.current.Store(false)
	}
	return hasServices && hasSlices
}

// list returns none while they are not needed.
func (s *services) list() []policy.Service {
	if s.complete && !s.current.Swap(true) {
		all := s.services.List()
		slices.SortFunc(all, func(a, b *policyService) int { return cmp.Compare(a.UID, b.UID) })
		s.last = servicesOf(all, s.slices.List(), s.node)
	}
	return s.last
}

// policyService is what policies need of a Service. It takes the place of the whole object in the cache, as policySlice does.
type policyService struct {
	metav1.ObjectMeta
	addresses []netip.Addr
	ports     []corev1.ServicePort
	// local is true if connections go only to endpoints on the node of their client.
	local bool
}

// policySlice is what policies need of an EndpointSlice.
type policySlice struct {
	metav1.ObjectMeta
	service   string
	ports     []discoveryv1.EndpointPort
	endpoints []endpoint
}

type endpoint struct {
	address netip.Addr
	node    string
	// serving is true of an endpoint that terminates, and still takes connections.
	ready, serving bool
}

func toPolicyService(o any) (any, error) {
	u, ok := o.(*unstructured.Unstructured)
	if !ok {
		return o, nil
	}
	var from corev1.Service
	if err := runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, &from); err != nil {
		return nil, err
	}
	s := &policyService{ObjectMeta: keyOf(from.ObjectMeta), local: isLocal(&from)}
	for _, text := range from.Spec.ClusterIPs {
		if a, ok := policy.ParseAddr(text); ok { // else "None"
			s.addresses = append(s.addresses, a)
		}
	}
	for _, p := range from.Spec.Ports {
		s.ports = append(s.ports, corev1.ServicePort{Name: p.Name, Protocol: p.Protocol, Port: p.Port})
	}
	return s, nil
}

func isLocal(s *corev1.Service) bool {
	return s.Spec.InternalTrafficPolicy != nil && *s.Spec.InternalTrafficPolicy == corev1.ServiceInternalTrafficPolicyLocal
}

func toPolicySlice(o any) (any, error) {
	u, ok := o.(*unstructured.Unstructured)
	if !ok {
		return o, nil
	}
	var from discoveryv1.EndpointSlice
	if err := runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, &from); err != nil {
		return nil, err
	}
	s := &policySlice{ObjectMeta: keyOf(from.ObjectMeta), service: from.Labels[discoveryv1.LabelServiceName], ports: from.Ports}
	for _, e := range from.Endpoints {
		if len(e.Addresses) == 0 {
			continue
		}
		// kube-proxy uses the first address alone.
		if a, ok := policy.ParseAddr(e.Addresses[0]); ok {
			to := endpoint{address: a, ready: e.Conditions.Ready == nil || *e.Conditions.Ready, serving: e.Conditions.Serving != nil && *e.Conditions.Serving}
			if e.NodeName != nil {
				to.node = *e.NodeName
			}
			s.endpoints = append(s.endpoints, to)
		}
	}
	return s, nil
}

// keyOf returns what a cache needs of the metadata.
func keyOf(m metav1.ObjectMeta) metav1.ObjectMeta {
	return metav1.ObjectMeta{Namespace: m.Namespace, Name: m.Name, UID: m.UID, ResourceVersion: m.ResourceVersion}
}

// servicesOf returns the Services with cluster IPs, as kube-proxy of a node has them.
func servicesOf(services []*policyService, endpointSlices []*policySlice, node string) (out []policy.Service) {
	byService := make(map[types.NamespacedName][]*policySlice)
	for _, s := range endpointSlices {
		key := types.NamespacedName{Namespace: s.Namespace, Name: s.service}
		byService[key] = append(byService[key], s)
	}
	for _, s := range services {
		if len(s.addresses) == 0 {
			continue
		}
		to := policy.Service{Addresses: s.addresses}
		for _, p := range s.ports {
			to.Ports = append(to.Ports, policy.ServicePort{Protocol: p.Protocol, Port: uint16(p.Port),
				Endpoints: s.endpoints(p, byService[types.NamespacedName{Namespace: s.Namespace, Name: s.Name}], node)})
		}
		out = append(out, to)
	}
	return out
}

// endpoints returns those to which kube-proxy may send connections to a port. These are the ready ones of each family. If none is ready,
// it may use those that terminate, and earlier connections go on, so all count.
func (s *policyService) endpoints(p corev1.ServicePort, from []*policySlice, node string) (out []netip.AddrPort) {
	var ready, all [2][]netip.AddrPort // IPv4 and IPv6
	for _, slice := range from {
		for _, port := range slice.ports {
			if port.Port == nil || port.Name == nil || *port.Name != p.Name || port.Protocol == nil || *port.Protocol != p.Protocol {
				continue
			}
			for _, e := range slice.endpoints {
				if s.local && e.node != node {
					continue
				}
				family := 0
				if e.address.Is6() {
					family = 1
				}
				to := netip.AddrPortFrom(e.address, uint16(*port.Port))
				all[family] = append(all[family], to)
				if e.ready {
					ready[family] = append(ready[family], to)
				}
			}
		}
	}
	for family := range all {
		if len(ready[family]) == 0 {
			ready[family] = all[family]
		}
	}
	return slices.Concat(ready[0], ready[1])
}
