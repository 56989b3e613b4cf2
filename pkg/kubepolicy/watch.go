// Package kubepolicy reads the network policies of Kubernetes, and what they need of pods and NetworkAttachmentDefinitions. The
// agent and the controller both use it, so they agree on the address sets that the pods of a node need.
package kubepolicy

import (
	"cmp"
	"context"
	"slices"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/tools/cache"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"

	"github.com/underlay-cni/underlay/pkg/informer"
)

// The resources that Watch reads.
var (
	PolicyResource        = schema.GroupVersionResource{Group: "networking.k8s.io", Version: "v1", Resource: "networkpolicies"}
	MultiPolicyResource   = schema.GroupVersionResource{Group: "k8s.cni.cncf.io", Version: "v1beta1", Resource: "multi-networkpolicies"}
	ClusterPolicyResource = schema.GroupResource{Group: cnp.GroupName, Resource: "clusternetworkpolicies"}
)

// Policies are all network policies of a cluster. They are safe for concurrent use.
type Policies struct {
	// namespaced are the NetworkPolicies and the MultiNetworkPolicies.
	namespaced []*informer.Optional
	// The CRD of the ClusterNetworkPolicies belongs to the administrator, who may install or remove it at any time. An informer
	// that merely tried again would find it up to a minute later.
	crd     cache.SharedIndexInformer
	cluster *informer.OnDemand[Policy]
}

// Watch watches the policies until ctx ends. It calls changed after each change; namespace is "" for a ClusterNetworkPolicy.
// pack is for a caller that needs few namespaces: a NetworkPolicy is then decoded only as long as the caller keeps it.
func Watch(ctx context.Context, objects dynamic.Interface, meta metadata.Interface, pack bool, changed func(namespace string)) *Policies {
	named := fields.OneTermEqualSelector("metadata.name", ClusterPolicyResource.String()).String()
	p := &Policies{crd: informer.Metadata(meta, informer.CRDResource, named, nil)}
	p.cluster = informer.NewOnDemand[Policy](ctx, func() { changed("") }, func() cache.SharedIndexInformer {
		resource := eitherVersion{objects.Resource(ClusterPolicyResource.WithVersion("v1beta1")),
			objects.Resource(ClusterPolicyResource.WithVersion("v1alpha2"))}
		return informer.Of(objects, resource, &unstructured.Unstructured{}, "", Decode)
	})
	informer.Follow(p.crd, func(_, _ *metav1.PartialObjectMetadata) { p.followCRD() })
	go p.crd.RunWithContext(ctx)
	for _, r := range []schema.GroupVersionResource{PolicyResource, MultiPolicyResource} {
		i := informer.NewCustom(objects, r, func(o any) (any, error) { return toStored(o, pack) })
		_ = i.AddIndexers(cache.Indexers{cache.NamespaceIndex: cache.MetaNamespaceIndexFunc}) // it does not run yet
		informer.Follow(i, func(old, updated *stored) { changed(cmp.Or(updated, old).namespace) })
		go i.RunWithContext(ctx)
		p.namespaced = append(p.namespaced, i)
	}
	return p
}

// followCRD watches the ClusterNetworkPolicies while their CRD exists, and reports whether all were read.
func (p *Policies) followCRD() bool { return p.cluster.Need(len(p.crd.GetStore().ListKeys()) > 0) }

// Synced reports whether all policies were read.
func (p *Policies) Synced() bool {
	return p.crd.HasSynced() && p.followCRD() && p.namespaced[0].IsKnown() && p.namespaced[1].IsKnown()
}

// In returns the policies of a namespace, or for "" the ClusterNetworkPolicies. Their order is always the same.
func (p *Policies) In(namespace string) (out []*Policy) {
	if namespace == "" {
		out = p.cluster.List()
	} else {
		for _, i := range p.namespaced {
			found, _ := i.GetIndexer().ByIndex(cache.NamespaceIndex, namespace) // the index exists
			for _, o := range found {
				out = append(out, o.(*stored).policy())
			}
		}
	}
	slices.SortStableFunc(out, func(a, b *Policy) int { return cmp.Compare(a.GetName(), b.GetName()) })
	return out
}

// Secondary returns the policies of secondary networks, in any order, and whether there are others.
func (p *Policies) Secondary() (secondary []*Policy, others bool) {
	all := p.cluster.List()
	for _, o := range p.namespaced[1].GetStore().List() {
		all = append(all, o.(*stored).policy())
	}
	count := len(all)
	secondary = slices.DeleteFunc(all, func(n *Policy) bool { return !n.Secondary })
	return secondary, len(secondary) < count || len(p.namespaced[0].GetStore().ListKeys()) > 0
}

// LacksVersion reports whether the CRD of ClusterNetworkPolicies has no version that Watch can read.
func (p *Policies) LacksVersion() bool { return p.cluster.IsMissing() }

// eitherVersion is a resource in its first version or, where that is not served, in the second. Both have the same schema.
type eitherVersion [2]dynamic.ResourceInterface

func (v eitherVersion) List(ctx context.Context, o metav1.ListOptions) (*unstructured.UnstructuredList, error) {
	list, err := v[0].List(ctx, o)
	if apierrors.IsNotFound(err) {
		return v[1].List(ctx, o)
	}
	return list, err
}

func (v eitherVersion) Watch(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
	w, err := v[0].Watch(ctx, o)
	if apierrors.IsNotFound(err) {
		return v[1].Watch(ctx, o)
	}
	return w, err
}
