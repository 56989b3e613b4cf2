package kube

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"sync/atomic"

	"go4.org/netipx"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/tools/cache"
	"k8s.io/utils/ptr"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// serviceAddresses follows the ServiceCIDRs and the Services.
type serviceAddresses struct {
	services cache.TypedSharedIndexInformer[*corev1.Service]
	cidrs    cache.TypedSharedIndexInformer[*networkingv1.ServiceCIDR]
	// current: last has all changes. Only ServiceAddresses uses last.
	current atomic.Bool
	last    datastore.ServiceAddresses
}

func newServiceAddresses(client *Client, changed func()) *serviceAddresses {
	s := &serviceAddresses{services: newInformer(client.services, &corev1.Service{}), cidrs: newInformer(client.serviceCIDRs, &networkingv1.ServiceCIDR{})}
	must(s.services.SetTransform(trimService))
	stale := func() { s.current.Store(false); changed() }
	// Most Services have only cluster IPs, and cause no work.
	_, err := s.services.AddTypedEventHandler(cache.TypedFilteringResourceEventHandler[*corev1.Service]{
		FilterFunc: func(o *corev1.Service) bool { return len(o.Spec.ExternalIPs)+len(o.Status.LoadBalancer.Ingress) > 0 },
		Handler:    onChange[*corev1.Service](stale),
	})
	must(err)
	_, err = s.cidrs.AddTypedEventHandler(onChange[*networkingv1.ServiceCIDR](stale))
	must(err)
	return s
}

func onChange[T object](f func()) cache.TypedResourceEventHandlerFuncs[T] {
	return cache.TypedResourceEventHandlerFuncs[T]{AddFunc: func(T) { f() }, UpdateFunc: func(_, _ T) { f() }, DeleteFunc: func(cache.DeletedObject[T]) { f() }}
}

// ServiceAddresses implements controller.Kubernetes. The API server creates the first ServiceCIDR when it starts: a list without
// one would let pods start without routes to cluster IPs.
func (s *serviceAddresses) ServiceAddresses() (datastore.ServiceAddresses, bool) {
	if !s.services.HasSynced() || !s.cidrs.HasSynced() || len(s.cidrs.GetStore().ListKeys()) == 0 {
		return datastore.ServiceAddresses{}, false
	}
	if !s.current.Swap(true) {
		s.last = merge(listOf(s.cidrs), listOf(s.services))
	}
	return s.last, true
}

func listOf[T object](informer cache.TypedSharedIndexInformer[T]) (all []T) {
	for _, o := range informer.GetStore().List() {
		all = append(all, o.(T))
	}
	return all
}

// merge returns the prefixes of all ServiceCIDRs, and of as many other addresses as there is room for.
func merge(cidrs []*networkingv1.ServiceCIDR, services []*corev1.Service) datastore.ServiceAddresses {
	var b netipx.IPSetBuilder
	for _, c := range cidrs {
		for _, text := range c.Spec.CIDRs {
			if p, err := netip.ParsePrefix(text); err == nil { // the API server refuses others
				b.AddPrefix(p.Masked())
			}
		}
	}
	ranges, _ := b.IPSet()
	addrs := slices.DeleteFunc(rankAddresses(services), ranges.Contains)
	with := func(addrs []netip.Addr) []netip.Prefix {
		var b netipx.IPSetBuilder
		b.AddSet(ranges)
		for _, a := range addrs {
			b.Add(a)
		}
		set, _ := b.IPSet()
		return set.Prefixes()
	}
	// Each address adds one prefix at most, so as many fit as there is room for prefixes. Merging may leave room for another round.
	prefixes, taken := with(addrs), len(addrs)
	if len(prefixes) > v1alpha1.MaxServicePrefixes {
		const rounds = 8
		prefixes, taken = with(nil), 0
		for range rounds {
			taken = min(len(addrs), taken+max(0, v1alpha1.MaxServicePrefixes-len(prefixes)))
			prefixes = with(addrs[:taken])
		}
	}
	limit := func(all []netip.Prefix) []netip.Prefix { return all[:min(len(all), v1alpha1.MaxServicePrefixes)] }
	return datastore.ServiceAddresses{Prefixes: limit(prefixes), ServiceCIDRs: limit(ranges.Prefixes()), Omitted: len(addrs) - taken}
}

// rankAddresses returns each unicast address of the Services once: first those of load balancers, which a controller assigns, then
// the externalIPs, which tenants write. The namespaces with the fewest come first, so that one with thousands displaces only its own.
func rankAddresses(services []*corev1.Service) []netip.Addr {
	perNamespace := make(map[string]int)
	for _, s := range services {
		perNamespace[s.Namespace] += len(s.Spec.ExternalIPs)
	}
	ranks := make(map[netip.Addr]int)
	add := func(text string, rank int) {
		a, _ := netip.ParseAddr(text)
		a = a.Unmap().WithZone("")
		if old, seen := ranks[a]; a.IsGlobalUnicast() && (!seen || rank < old) {
			ranks[a] = rank
		}
	}
	for _, s := range services {
		for _, ingress := range s.Status.LoadBalancer.Ingress {
			add(ingress.IP, 0)
		}
		for _, text := range s.Spec.ExternalIPs {
			add(text, perNamespace[s.Namespace])
		}
	}
	return slices.SortedFunc(maps.Keys(ranks), func(a, b netip.Addr) int { return cmp.Or(cmp.Compare(ranks[a], ranks[b]), a.Compare(b)) })
}

// trimService keeps the addresses that kube-proxy translates, but for the cluster IPs. It ignores headless Services and those of type
// ExternalName, and leaves a load balancer with ipMode Proxy in the path. Only Services on secondary networks keep more.
func trimService(o any) (any, error) {
	s, ok := o.(*corev1.Service)
	if !ok {
		return o, nil
	}
	out := &corev1.Service{ObjectMeta: metav1.ObjectMeta{Namespace: s.Namespace, Name: s.Name, UID: s.UID, ResourceVersion: s.ResourceVersion}}
	if isSecondary(s) {
		keepForEndpoints(out, s)
	}
	if s.Spec.ClusterIP == corev1.ClusterIPNone || s.Spec.Type == corev1.ServiceTypeExternalName {
		return out, nil
	}
	out.Spec.ExternalIPs = s.Spec.ExternalIPs
	for _, ingress := range s.Status.LoadBalancer.Ingress {
		if ingress.IP != "" && ptr.Deref(ingress.IPMode, "") != corev1.LoadBalancerIPModeProxy {
			out.Status.LoadBalancer.Ingress = append(out.Status.LoadBalancer.Ingress, corev1.LoadBalancerIngress{IP: ingress.IP})
		}
	}
	return out, nil
}
