package kube

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/tools/cache"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
)

var (
	crdResource           = schema.GroupVersionResource{Group: "apiextensions.k8s.io", Version: "v1", Resource: "customresourcedefinitions"}
	clusterPolicyResource = schema.GroupResource{Group: cnp.GroupName, Resource: "clusternetworkpolicies"}
)

// clusterPolicies are the ClusterNetworkPolicies. Their CRD belongs to the administrator, who may install or remove it at any
// time. An informer that merely tried again would find it up to a minute later.
type clusterPolicies struct {
	crd cache.SharedIndexInformer
	// policies runs while the CRD exists, and nodes while a policy has such a peer.
	policies, nodes onDemand
	// needsPeers is false for WatchLocalPolicies.
	needsPeers bool
}

// watch begins to watch the CRD, until ctx ends.
func (c *clusterPolicies) watch(ctx context.Context, client *Client, changed func()) error {
	c.crd = newMetadataInformer(client.Metadata, crdResource, fields.OneTermEqualSelector("metadata.name", clusterPolicyResource.String()).String())
	c.policies.start = starter(ctx, changed, decodeClusterPolicy, func() cache.SharedIndexInformer {
		resource := eitherVersion{client.Dynamic.Resource(clusterPolicyResource.WithVersion("v1beta1")),
			client.Dynamic.Resource(clusterPolicyResource.WithVersion("v1alpha2"))}
		return informerOf(client.Dynamic, resource, &unstructured.Unstructured{}, "")
	})
	c.nodes.start = starter(ctx, changed, toPolicyNode, func() cache.SharedIndexInformer { return NewInformer(client.Dynamic, NodeResource) })
	return startInformers(ctx, changed, c.crd)
}

// synced starts and ends the informers as they are needed, and reports whether they have read all objects.
func (c *clusterPolicies) synced() bool {
	if !c.crd.HasSynced() || !c.policies.follow(len(c.crd.GetStore().ListKeys()) > 0) {
		return false
	}
	return c.nodes.follow(c.needsPeers && slices.ContainsFunc(c.list(), (*decodedClusterPolicy).hasNodes))
}

func (c *clusterPolicies) list() (out []*decodedClusterPolicy) {
	all, _ := c.policies.list()
	for _, o := range all {
		out = append(out, o.(*decodedClusterPolicy))
	}
	return out
}

// listNodes returns nil if they are not known.
func (c *clusterPolicies) listNodes() []policy.Node {
	all, known := c.nodes.list()
	if !known {
		return nil
	}
	out := make([]policy.Node, len(all))
	for i, o := range all {
		out[i] = policy.Node{Labels: o.(*policyNode).Labels, Addresses: o.(*policyNode).addresses}
	}
	return out
}

// onDemand is an informer that runs only while it is needed. It is safe for concurrent use.
type onDemand struct {
	start func() (*OptionalInformer, context.CancelFunc)

	mu      sync.Mutex
	running *OptionalInformer
	stop    context.CancelFunc
}

// starter returns onDemand.start. The informers call changed when they have read all objects, and after each change.
func starter(ctx context.Context, changed func(), transform cache.TransformFunc, informer func() cache.SharedIndexInformer,
) func() (*OptionalInformer, context.CancelFunc) {
	return func() (*OptionalInformer, context.CancelFunc) {
		ctx, stop := context.WithCancel(ctx)
		i := newOptionalInformer(informer())
		// Both fail only for an informer that has run.
		_ = i.SetTransform(transform)
		_ = startInformers(ctx, changed, i)
		go func() {
			for _, done := range []cache.InformerSynced{i.isKnown, i.HasSynced} { // a new CRD is served a moment after it exists
				if cache.WaitForCacheSync(ctx.Done(), done) {
					changed()
				}
			}
		}()
		return i, stop
	}
}

// follow starts or ends the informer, and reports whether all objects that are needed were read.
func (d *onDemand) follow(needed bool) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case needed && d.running == nil:
		d.running, d.stop = d.start()
	case !needed && d.running != nil:
		d.stop()
		d.running = nil
	}
	return !needed || d.running.isKnown()
}

// list returns the objects, and whether these are all.
func (d *onDemand) list() (all []any, complete bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.running == nil {
		return nil, false
	}
	complete = d.running.HasSynced()
	return d.running.GetStore().List(), complete
}

// isMissing reports whether the informer runs, and the API server has never had its resource.
func (d *onDemand) isMissing() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.running != nil && d.running.missing.Load() && !d.running.HasSynced()
}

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

// decodedClusterPolicy takes the place of a ClusterNetworkPolicy in the cache. One that cannot be decoded has an error, and
// denies everything for its subject.
type decodedClusterPolicy struct {
	*cnp.ClusterNetworkPolicy
	err *policy.PolicyError
}

func decodeClusterPolicy(o any) (any, error) {
	u, ok := o.(*unstructured.Unstructured)
	if !ok {
		return o, nil
	}
	n := new(cnp.ClusterNetworkPolicy)
	err := runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, n)
	if err == nil {
		n.ManagedFields = nil
		return &decodedClusterPolicy{ClusterNetworkPolicy: n}, nil
	}
	n = &cnp.ClusterNetworkPolicy{TypeMeta: metav1.TypeMeta{APIVersion: u.GetAPIVersion(), Kind: u.GetKind()},
		ObjectMeta: metav1.ObjectMeta{Name: u.GetName(), UID: u.GetUID(), ResourceVersion: u.GetResourceVersion(), Annotations: u.GetAnnotations()},
		Spec: cnp.ClusterNetworkPolicySpec{Tier: cnp.AdminTier,
			Ingress: []cnp.ClusterNetworkPolicyIngressRule{{Action: cnp.ClusterNetworkPolicyRuleActionDeny}},
			Egress:  []cnp.ClusterNetworkPolicyEgressRule{{Action: cnp.ClusterNetworkPolicyRuleActionDeny}}}}
	subject, _, _ := unstructured.NestedMap(u.Object, "spec", "subject")
	if runtime.DefaultUnstructuredConverter.FromUnstructured(subject, &n.Spec.Subject) != nil {
		n.Spec.Subject = cnp.ClusterNetworkPolicySubject{}
	}
	return &decodedClusterPolicy{n, policy.SpecError(n, err.Error())}, nil
}

func (n *decodedClusterPolicy) hasNodes() bool {
	return slices.ContainsFunc(n.Spec.Egress, func(r cnp.ClusterNetworkPolicyEgressRule) bool {
		return slices.ContainsFunc(r.To, func(to cnp.ClusterNetworkPolicyEgressPeer) bool { return to.Nodes != nil })
	})
}

// policyNode is what policies need of a Node.
type policyNode struct {
	metav1.ObjectMeta
	addresses []netip.Addr
}

func toPolicyNode(o any) (any, error) {
	u, ok := o.(*unstructured.Unstructured)
	if !ok {
		return o, nil
	}
	n := &policyNode{ObjectMeta: metav1.ObjectMeta{Name: u.GetName(), ResourceVersion: u.GetResourceVersion(), Labels: u.GetLabels()}}
	addresses, _, _ := unstructured.NestedSlice(u.Object, "status", "addresses")
	for _, a := range addresses {
		fields, _ := a.(map[string]any)
		if addr, ok := policy.ParseAddr(fmt.Sprint(fields["address"])); ok { // others are names
			n.addresses = append(n.addresses, addr)
		}
	}
	return n, nil
}

// samePolicyNode is samePolicyPod for Nodes.
func samePolicyNode(old, updated any) bool {
	a, ok1 := old.(*policyNode)
	b, ok2 := updated.(*policyNode)
	return ok1 && ok2 && reflect.DeepEqual(a.Labels, b.Labels) && slices.Equal(a.addresses, b.addresses)
}

// addClusterPolicies adds those of a network to its input, and the secondary networks of their peers to networks. A policy
// applies to the secondary networks in its annotation, and without that to the primary network.
func (p *Policies) addClusterPolicies(in *policy.Input, primary bool, networks map[string]bool) {
	for _, n := range p.cluster.list() {
		definitions, annotated := policy.For(n.Annotations)
		if annotated == primary {
			continue
		}
		if !primary {
			named := make(map[string]bool)
			for _, name := range definitions {
				if strings.Contains(name, "/") {
					maps.Copy(named, p.namesOf(name, ""))
				} else { // the policy has no namespace in which to look for a definition
					named[name] = true
				}
			}
			if !named[in.Network] {
				continue
			}
			maps.Copy(networks, named)
			delete(named, in.Network)
			in.PeerNetworks[n.ClusterNetworkPolicy] = slices.Sorted(maps.Keys(named))
		}
		if n.err != nil {
			in.Invalid = append(in.Invalid, n.err)
		}
		in.ClusterPolicies = append(in.ClusterPolicies, n.ClusterNetworkPolicy)
	}
}
