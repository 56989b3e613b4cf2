package kube

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/tools/cache"

	"github.com/underlay-cni/underlay/pkg/addressset"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
)

// AddressSets are those of network policies. Each replica of the controller has them.
type AddressSets struct {
	*addressset.Index
	synced []cache.InformerSynced
	pods   *podPages
	// podChanged is that of the last term of this process.
	podChanged atomic.Pointer[func(*kubepolicy.Pod)]
}

// WatchAddressSets watches all pods, and what else the sets depend on, until ctx ends.
func WatchAddressSets(ctx context.Context, client *Client, nodes *Nodes) *AddressSets {
	var policies *kubepolicy.Policies
	s := &AddressSets{Index: addressset.NewIndex(func(namespace string) []*kubepolicy.Policy { return policies.In(namespace) })}
	policies = kubepolicy.Watch(ctx, client.dynamic, client.metadata, false, s.PoliciesChanged)
	s.pods = &podPages{resource: client.pods, slimmer: new(slimmer)}
	pods := informer.Of(client.pods, s.pods, &corev1.Pod{}, "", s.pods.transform)
	namespaces := informer.Of(client.namespaces, client.namespaces, &corev1.Namespace{}, "", trimNamespace)
	s.synced = []cache.InformerSynced{policies.Synced, informer.Follow(nodes.informer, s.setNode),
		follow(ctx, informer.NewOptional(pods), s.setPod), follow(ctx, informer.NewOptional(namespaces), s.setNamespace),
		follow(ctx, kubepolicy.NewDefinitions(client.dynamic), s.setDefinition)}
	return s
}

// follow runs an informer as informer.Follow has it.
func follow[T any](ctx context.Context, i *informer.Optional, f func(old, updated *T)) cache.InformerSynced {
	synced := informer.Follow(i, f)
	go i.RunWithContext(ctx)
	return func() bool { return synced() || i.IsMissing() }
}

// Err returns an error until all objects were read, and while the pods cannot be followed.
func (s *AddressSets) Err() error {
	if slices.ContainsFunc(s.synced, func(synced cache.InformerSynced) bool { return !synced() }) {
		return errors.New("the pods, Nodes, namespaces and network policies have not been read yet")
	}
	// An API server without the resource has no pods, as for follow.
	if err := s.pods.err.Load(); err != nil && *err != nil && !apierrors.IsNotFound(*err) {
		return fmt.Errorf("cannot watch the pods: %w", *err)
	}
	return nil
}

func (s *AddressSets) setPod(old, updated *slimPod) {
	if updated == nil {
		s.SetPod(old.Name.Namespace, old.Name.Name, nil)
	} else {
		s.SetPod(updated.Name.Namespace, updated.Name.Name, &updated.Pod)
	}
	for _, pod := range []*slimPod{old, updated} {
		if f := s.podChanged.Load(); f != nil && pod != nil {
			(*f)(&pod.Pod)
		}
	}
}

func (s *AddressSets) setNamespace(old, updated *corev1.Namespace) {
	n := cmp.Or(updated, old)
	s.SetNamespace(n.Name, n.Labels, updated != nil)
}

func (s *AddressSets) setNode(old, updated *corev1.Node) {
	if updated == nil {
		s.SetNode(old.Name, nil)
		return
	}
	node := &policy.Node{Labels: updated.Labels}
	for _, a := range updated.Status.Addresses {
		if addr, ok := policy.ParseAddr(a.Address); ok { // others are names
			node.Addresses = append(node.Addresses, addr)
		}
	}
	s.SetNode(updated.Name, node)
}

func (s *AddressSets) setDefinition(old, updated *kubepolicy.Definition) {
	key := cache.MetaObjectToName(cmp.Or(updated, old)).String()
	if updated == nil {
		s.SetNetwork(key, kubepolicy.DefaultNetwork(key))
	} else {
		s.SetNetwork(key, updated.Network)
	}
}

func trimNamespace(o any) (any, error) {
	if n, ok := o.(*corev1.Namespace); ok {
		return &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: n.Name, ResourceVersion: n.ResourceVersion, Labels: n.Labels}}, nil
	}
	return o, nil
}

// slimPod takes the place of a pod in the cache. It does not change.
type slimPod struct {
	kubepolicy.Pod
	resourceVersion string
}

// slimmer makes slim pods. Those of a workload have equal labels and ports, and share them, which saves 60 MB for 150,000 pods.
type slimmer struct {
	// last has the last pod for each hash of labels.
	last [1 << 14]atomic.Pointer[slimPod]
}

func (s *slimmer) transform(o any) (any, error) {
	if pod, ok := o.(*corev1.Pod); ok {
		return s.slim(pod), nil
	}
	return o, nil
}

func (s *slimmer) slim(pod *corev1.Pod) *slimPod {
	p := &slimPod{kubepolicy.PodOf(pod), pod.ResourceVersion}
	var hash uint64
	for key, value := range p.Labels {
		hash += xxhash.Sum64String(key + "=" + value)
	}
	slot := &s.last[hash%uint64(len(s.last))]
	if last := slot.Load(); last != nil && maps.Equal(last.Labels, p.Labels) {
		if p.Labels = last.Labels; slices.Equal(last.Ports, p.Ports) {
			p.Ports = last.Ports
		}
	}
	slot.Store(p)
	return p
}

// GetObjectMeta implements metav1.ObjectMetaAccessor. Keeping an ObjectMeta would take 30 MB for 150,000 pods.
func (p *slimPod) GetObjectMeta() metav1.Object {
	return &metav1.ObjectMeta{Namespace: p.Name.Namespace, Name: p.Name.Name, ResourceVersion: p.resourceVersion}
}

// GetObjectKind implements runtime.Object.
func (*slimPod) GetObjectKind() schema.ObjectKind { return schema.EmptyObjectKind }

// DeepCopyObject implements runtime.Object.
func (p *slimPod) DeepCopyObject() runtime.Object { return p }

// podPages lists pods where the API server cannot send them as a watch. An informer would keep all pages whole until it has the
// last, which takes gigabytes.
type podPages struct {
	resource[*corev1.Pod, *corev1.PodList]
	*slimmer
	// err is that of the last attempt to watch.
	err atomic.Pointer[error]
}

// Watch remembers its error.
func (p *podPages) Watch(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
	w, err := p.resource.Watch(ctx, o)
	p.err.Store(&err)
	return w, err
}

// podsPerPage is the default of client-go.
const podsPerPage = 500

// List returns all pods as slim ones. It names no resource version, with which the API server may ignore the limit.
func (p *podPages) List(ctx context.Context, _ metav1.ListOptions) (*metav1.List, error) {
	all := new(metav1.List)
	for o := (metav1.ListOptions{Limit: podsPerPage}); ; {
		page, err := p.resource.List(ctx, o)
		if err != nil {
			return nil, err
		}
		for i := range page.Items {
			all.Items = append(all.Items, runtime.RawExtension{Object: p.slim(&page.Items[i])})
		}
		if all.ResourceVersion, o.Continue = page.ResourceVersion, page.Continue; o.Continue == "" {
			return all, nil
		}
	}
}
