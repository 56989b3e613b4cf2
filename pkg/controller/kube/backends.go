package kube

import (
	"cmp"
	"context"
	"net/netip"
	"reflect"
	"slices"
	"sync"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/tools/cache"
	sliceutil "k8s.io/endpointslice/util"

	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// backends follows the pods of the namespaces that have Services on secondary networks. The informer of all pods would have to keep
// readiness, ports and names for the pods of all other namespaces, too.
type backends struct {
	client *Client
	// changed is called with each Service whose pods may be others.
	changed func(cache.ObjectName)
	running sync.WaitGroup

	mu         sync.Mutex
	namespaces map[string]*namespacePods
}

// namespacePods are the pods of a namespace, and the Services that need them, by name.
type namespacePods struct {
	pods     cache.SharedIndexInformer
	stop     context.CancelFunc
	services map[string]selection
}

// selection is what a Service asks for: the addresses of some pods on the network of a definition, namespace/name.
type selection struct {
	pods       labels.Selector
	definition string
}

func (s selection) has(b *backend) bool {
	return b != nil && len(b.addresses[s.definition]) > 0 && s.pods.Matches(labels.Set(b.pod.Labels))
}

func newBackends(client *Client, changed func(cache.ObjectName)) *backends {
	return &backends{client: client, changed: changed, namespaces: make(map[string]*namespacePods)}
}

// of returns the pods of a Service for the reconciler, with their addresses on its network as pod IPs. It follows them from now on, until
// ctx ends or forget is called. known is false until they were read.
func (b *backends) of(ctx context.Context, service *corev1.Service, want selection) (pods []*corev1.Pod, known bool) {
	b.mu.Lock()
	n := b.namespaces[service.Namespace]
	if n == nil {
		n = b.watch(ctx, service.Namespace)
		b.namespaces[service.Namespace] = n
	}
	n.services[service.Name] = want
	b.mu.Unlock()
	if !n.pods.HasSynced() {
		return nil, false
	}
	chosen := make(map[types.UID]*backend) // by workload
	for _, o := range informer.Typed[backend](n.candidates(want.pods)) {
		// With publishNotReadyAddresses, a pod that terminates would be in DNS until after the release of its address.
		if !want.has(o) || service.Spec.PublishNotReadyAddresses && o.pod.DeletionTimestamp != nil {
			continue
		}
		if other := chosen[o.workload]; other == nil || o.isBefore(other) {
			chosen[o.workload] = o
		}
	}
	for _, o := range chosen {
		pod := *o.pod
		pod.Status.PodIPs = o.addresses[want.definition]
		pods = append(pods, &pod)
	}
	return pods, true
}

// candidates returns the pods that a selector may match. A namespace may have a Service for each of thousands of virtual machines, so
// it takes those with the rarest label that the selector requires.
func (n *namespacePods) candidates(s labels.Selector) []any {
	var lists [][]any
	requirements, _ := s.Requirements()
	for _, r := range requirements {
		if value, ok := s.RequiresExactMatch(r.Key()); ok {
			pods, _ := n.pods.GetIndexer().ByIndex(byLabel, r.Key()+"="+value) // the index exists
			lists = append(lists, pods)
		}
	}
	if lists == nil {
		return n.pods.GetStore().List()
	}
	return slices.MinFunc(lists, func(a, b []any) int { return len(a) - len(b) })
}

// byLabel is the index of the pods with secondary addresses, by key=value.
const byLabel = "label"

func labelsOf(o any) (pairs []string, _ error) {
	if pod := o.(*backend).pod; pod != nil {
		for key, value := range pod.Labels {
			pairs = append(pairs, key+"="+value)
		}
	}
	return pairs, nil
}

// watch starts the informer of a namespace.
func (b *backends) watch(ctx context.Context, namespace string) *namespacePods {
	ctx, stop := context.WithCancel(ctx)
	api := b.client.podsOf(namespace)
	n := &namespacePods{pods: informer.Of(api, api, &corev1.Pod{}, "", toBackend), stop: stop, services: make(map[string]selection)}
	notify := func(concerns func(selection) bool) {
		b.mu.Lock()
		defer b.mu.Unlock()
		for name, s := range n.services {
			if concerns(s) {
				b.changed(cache.NewObjectName(namespace, name))
			}
		}
	}
	must(n.pods.AddIndexers(cache.Indexers{byLabel: labelsOf}))
	var listed cache.InformerSynced
	listed = informer.Follow(n.pods, func(old, updated *backend) {
		if !listed() { // all Services follow the first list
			return
		}
		if old == nil || updated == nil || !reflect.DeepEqual(old.endpoint, updated.endpoint) {
			notify(func(s selection) bool { return s.has(old) || s.has(updated) })
		}
	})
	b.running.Go(func() { n.pods.RunWithContext(ctx) })
	b.running.Go(func() {
		if cache.WaitFor(ctx, "", n.pods.HasSyncedChecker()) {
			notify(func(selection) bool { return true })
		}
	})
	return n
}

// forget ends the informer of a namespace with its last Service.
func (b *backends) forget(service cache.ObjectName) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if n := b.namespaces[service.Namespace]; n != nil {
		if delete(n.services, service.Name); len(n.services) == 0 {
			n.stop()
			delete(b.namespaces, service.Namespace)
		}
	}
}

// backend takes the place of a pod in the cache.
type backend struct {
	metav1.ObjectMeta
	endpoint
}

// endpoint is what Services need of a pod. It is zero if the pod has no secondary address.
type endpoint struct {
	// pod has what the reconciler reads, but for the addresses.
	pod *corev1.Pod
	// addresses are by namespace/name of the definition.
	addresses map[string][]corev1.PodIP
	// workload is the UID of the pod, or of its virtual machine, which has two pods during a migration.
	workload types.UID
	// standby: the virtual machine has not arrived in this pod yet.
	standby bool
}

func toBackend(o any) (any, error) {
	pod, ok := o.(*corev1.Pod)
	if !ok {
		return o, nil
	}
	b := &backend{ObjectMeta: metav1.ObjectMeta{Namespace: pod.Namespace, Name: pod.Name, ResourceVersion: pod.ResourceVersion}}
	if b.addresses = secondaryAddresses(pod); b.addresses == nil {
		return b, nil
	}
	b.workload = pod.UID
	if owner := kubevirt.InstanceOf(pod); owner != nil {
		b.workload = owner.UID
		b.standby = pod.Labels[kubevirt.MigrationLabel] != "" && pod.Annotations[kubevirt.TargetReadyAnnotation] == ""
	}
	var ports []corev1.ContainerPort
	for i, c := range slices.Concat(pod.Spec.Containers, pod.Spec.InitContainers) {
		if i < len(pod.Spec.Containers) || c.RestartPolicy != nil && *c.RestartPolicy == corev1.ContainerRestartPolicyAlways { // a sidecar
			ports = append(ports, c.Ports...)
		}
	}
	b.pod = &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Namespace: pod.Namespace, Name: pod.Name, UID: pod.UID, Labels: pod.Labels,
			CreationTimestamp: pod.CreationTimestamp, DeletionTimestamp: pod.DeletionTimestamp},
		Spec: corev1.PodSpec{NodeName: pod.Spec.NodeName, Hostname: pod.Spec.Hostname, Subdomain: pod.Spec.Subdomain, Containers: []corev1.Container{{Ports: ports}}},
	}
	if sliceutil.IsPodReady(pod) {
		b.pod.Status.Conditions = []corev1.PodCondition{{Type: corev1.PodReady, Status: corev1.ConditionTrue}}
	}
	return b, nil
}

// secondaryAddresses returns those of the annotation network-status, by definition. The annotation outlives the sandbox, whose addresses
// other pods may have by now. So it counts only while the kubelet reports a sandbox, and the same primary address.
func secondaryAddresses(pod *corev1.Pod) (out map[string][]corev1.PodIP) {
	p := kubepolicy.PodOf(pod)
	if p.Ended || p.HostNetwork || p.Outdated || len(p.Addresses) == 0 || slices.ContainsFunc(pod.Status.Conditions, func(c corev1.PodCondition) bool {
		return c.Type == corev1.PodReadyToStartContainers && c.Status == corev1.ConditionFalse
	}) {
		return nil
	}
	for _, i := range p.Interfaces {
		// The API server refuses a whole slice for one loopback or link-local address.
		for _, a := range slices.DeleteFunc(i.Addresses, func(a netip.Addr) bool { return !a.IsGlobalUnicast() }) {
			if out == nil {
				out = make(map[string][]corev1.PodIP)
			}
			if ip := (corev1.PodIP{IP: a.String()}); !slices.Contains(out[i.Definition], ip) {
				out[i.Definition] = append(out[i.Definition], ip)
			}
		}
	}
	return out
}

// isBefore reports whether a pod stands for its virtual machine rather than the other one. One that is ready does, so that there is no
// gap, and else the one in which the machine runs.
func (b *backend) isBefore(other *backend) bool {
	rank := func(b *backend) (n int) {
		for _, worse := range []bool{b.pod.DeletionTimestamp != nil, !sliceutil.IsPodReady(b.pod), b.standby} {
			if n *= 2; worse {
				n++
			}
		}
		return n
	}
	return cmp.Or(cmp.Compare(rank(b), rank(other)), other.pod.CreationTimestamp.Compare(b.pod.CreationTimestamp.Time), cmp.Compare(b.Name, other.Name)) < 0
}
