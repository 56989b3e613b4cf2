package kube

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/tools/cache"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
)

var (
	policyResource      = schema.GroupVersionResource{Group: "networking.k8s.io", Version: "v1", Resource: "networkpolicies"}
	multiPolicyResource = schema.GroupVersionResource{Group: "k8s.cni.cncf.io", Version: "v1beta1", Resource: "multi-networkpolicies"}
)

// Policies are the network policies of the cluster, and what they depend on.
type Policies struct {
	client         *Client
	pods, policies cache.SharedIndexInformer
	multi          *OptionalInformer
	cluster        clusterPolicies
	// services and endpointSlices are nil unless WatchPolicies was asked for them.
	services, endpointSlices cache.SharedIndexInformer
	// invalid are policies whose authors get events.
	invalid chan *policy.PolicyError
	// unused are policies that do not apply where their authors may expect it.
	unused chan unusedPolicy

	// These are as they were when Pods was called. running are all pods that have not ended, local those of this node, and remote those of
	// other nodes by their secondary networks.
	running, local []*policyPod
	remote         map[string][]*policyPod
	networkNames   map[string]map[string]bool // by NetworkAttachmentDefinition
	unreported     []ipam.AttachmentRecord
	problems       []api.Problem
}

// maxInvalid is how many invalid policies wait for their events. The next sync reports those that found no place.
const maxInvalid = 100

// policyPod is what policies need of a pod. It takes the place of the whole pod in the cache.
type policyPod struct {
	metav1.ObjectMeta
	node        string
	hostNetwork bool
	ended       bool
	addresses   []netip.Addr
	ports       []corev1.ContainerPort
	networks    []nad.NetworkStatus
}

// WatchPolicies watches the policies, pods and namespaces of the cluster until ctx ends. changed is called after each change.
// withServices is for a host whose policies do not see the translation of Services; see guard.HasHook.
func (c *Client) WatchPolicies(ctx context.Context, changed func(), withServices bool) (*Policies, error) {
	p, err := c.watchPolicies(ctx, changed, "")
	if err != nil {
		return nil, err
	}
	if err := NotifyChanges(changed, c.Namespaces); err != nil || !withServices {
		return p, err
	}
	p.services, p.endpointSlices = NewInformer(c.Dynamic, serviceResource), NewInformer(c.Dynamic, endpointSliceResource)
	if err := errors.Join(p.services.SetTransform(toPolicyService), p.endpointSlices.SetTransform(toPolicySlice)); err != nil {
		return nil, err
	}
	return p, startInformers(ctx, changed, p.services, p.endpointSlices)
}

// WatchLocalPolicies is WatchPolicies without Services and the pods of other nodes. It tells which pods of this node the policies
// select, but not what they allow.
func (c *Client) WatchLocalPolicies(ctx context.Context, changed func()) (*Policies, error) {
	return c.watchPolicies(ctx, changed, fields.OneTermEqualSelector("spec.nodeName", c.Node).String())
}

// watchPolicies watches the policies, and the pods that match a field selector.
func (c *Client) watchPolicies(ctx context.Context, changed func(), pods string) (*Policies, error) {
	p := &Policies{client: c, pods: informerOf(c.Dynamic, c.Dynamic.Resource(PodResource), &unstructured.Unstructured{}, pods),
		policies: NewInformer(c.Dynamic, policyResource), multi: newOptionalInformer(NewInformer(c.Dynamic, multiPolicyResource)),
		invalid: make(chan *policy.PolicyError, maxInvalid), unused: make(chan unusedPolicy, maxInvalid)}
	if err := errors.Join(p.pods.SetTransform(toPolicyPod), p.policies.SetTransform(decodePolicy), p.multi.SetTransform(decodePolicy)); err != nil {
		return nil, err
	}
	p.cluster.needsPeers = pods == ""
	if err := p.cluster.watch(ctx, c, changed); err != nil {
		return nil, err
	}
	go p.recordInvalid(ctx)
	return p, startInformers(ctx, changed, p.pods, p.policies, p.multi)
}

func toPolicyPod(o any) (any, error) {
	u, ok := o.(*unstructured.Unstructured)
	if !ok {
		return o, nil
	}
	var pod corev1.Pod
	if err := runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, &pod); err != nil {
		return nil, err
	}
	p := &policyPod{
		ObjectMeta:  metav1.ObjectMeta{Namespace: pod.Namespace, Name: pod.Name, UID: pod.UID, ResourceVersion: pod.ResourceVersion, Labels: pod.Labels},
		node:        pod.Spec.NodeName,
		hostNetwork: pod.Spec.HostNetwork,
		ended:       pod.Status.Phase == corev1.PodSucceeded || pod.Status.Phase == corev1.PodFailed,
	}
	for _, ip := range pod.Status.PodIPs {
		if a, err := netip.ParseAddr(ip.IP); err == nil {
			p.addresses = append(p.addresses, a)
		}
	}
	for _, c := range slices.Concat(pod.Spec.InitContainers, pod.Spec.Containers) {
		p.ports = append(p.ports, c.Ports...)
	}
	if text := pod.Annotations[nad.NetworkStatusAnnot]; text != "" {
		if err := json.Unmarshal([]byte(text), &p.networks); err != nil {
			p.networks = nil // another program wrote the annotation in another form
		}
	}
	return p, nil
}

// samePolicyPod reports whether two objects are versions of a pod that are the same for policies. The status of pods changes often.
func samePolicyPod(old, updated any) bool {
	a, ok1 := old.(*policyPod)
	b, ok2 := updated.(*policyPod)
	if !ok1 || !ok2 {
		return false
	}
	same := *a
	same.ResourceVersion = b.ResourceVersion
	return reflect.DeepEqual(same, *b)
}

// Synced reports whether all objects were read.
func (p *Policies) Synced() bool {
	return p.cluster.synced() && p.pods.HasSynced() && p.client.Namespaces.HasSynced() && p.policies.HasSynced() && p.client.Definitions.isKnown() && p.multi.isKnown() &&
		(p.services == nil || p.services.HasSynced() && p.endpointSlices.HasSynced())
}

// Any is always true, so that new containers wait for their policies: the agent may be down when the first policy is created.
func (p *Policies) Any() bool { return true }

// Pods returns the pod of each attachment. It also reads all pods for the following calls of Input.
func (p *Policies) Pods(_ context.Context, attachments []ipam.AttachmentRecord) ([]types.NamespacedName, error) {
	p.readPods(attachments)
	p.unreported = p.findUnreported(attachments)
	p.reportUnused(attachments)
	out := make([]types.NamespacedName, len(attachments))
	for i, a := range attachments {
		if namespace, name, isPod := strings.Cut(a.Owner, "/"); isPod {
			out[i] = types.NamespacedName{Namespace: namespace, Name: name}
		}
	}
	return out, nil
}

// readPods reads the pods once for all networks.
func (p *Policies) readPods(attachments []ipam.AttachmentRecord) {
	p.running, p.local, p.remote, p.networkNames = nil, nil, make(map[string][]*policyPod), make(map[string]map[string]bool)
	p.addFormerNames(attachments)
	for _, o := range p.pods.GetStore().List() {
		pod := o.(*policyPod)
		switch {
		case pod.ended:
			continue
		case pod.node == p.client.Node:
			p.local = append(p.local, pod)
		default:
			p.addRemote(pod)
		}
		p.running = append(p.running, pod)
	}
}

// addFormerNames adds the networks of attachments to the names of their definitions, which may have been changed or deleted since the pods
// started. The pods keep their policies.
func (p *Policies) addFormerNames(attachments []ipam.AttachmentRecord) {
	for _, a := range attachments {
		o, exists, _ := p.pods.GetStore().GetByKey(a.Owner)
		if !exists {
			continue
		}
		pod := o.(*policyPod)
		for _, s := range pod.networks {
			if !s.Default && s.Interface == a.Attachment.IfName {
				names := p.namesOf(s.Name, pod.Namespace) // the map in networkNames
				names[a.Attachment.Network] = true
			}
		}
	}
}

// addRemote adds a pod of another node to its secondary networks.
func (p *Policies) addRemote(pod *policyPod) {
	for _, s := range pod.networks {
		if s.Default {
			continue
		}
		for name := range p.namesOf(s.Name, pod.Namespace) {
			if on := p.remote[name]; len(on) == 0 || on[len(on)-1] != pod { // it may have several interfaces on a network
				p.remote[name] = append(on, pod)
			}
		}
	}
}

// Input returns the policies of a network. If it has any, Input also returns sets with its pods, and all pods of this node, because their addresses
// may not be known yet. The primary network of pods has NetworkPolicies, others have MultiNetworkPolicies, whose peers may be on any network that the
// policy names: several networks may be on one VLAN.
func (p *Policies) Input(network string, primary bool) (in policy.Input, err error) {
	in = policy.Input{Network: network, Namespaces: make(map[string]map[string]string), PeerNetworks: make(map[policy.Object][]string)}
	for _, o := range p.client.Namespaces.GetStore().List() {
		n := o.(metav1.Object)
		in.Namespaces[n.GetName()] = n.GetLabels()
	}
	policies, networks := p.policies.GetStore(), make(map[string]bool)
	if !primary {
		policies = p.multi.GetStore()
	}
	for _, o := range policies.List() {
		n := o.(*decodedPolicy)
		if !primary {
			named := p.networksOf(n)
			if !named[network] {
				continue
			}
			maps.Copy(networks, named)
			delete(named, network)
			in.PeerNetworks[n.NetworkPolicy] = slices.Sorted(maps.Keys(named))
		}
		if n.err != nil {
			in.Invalid = append(in.Invalid, n.err)
		}
		in.Policies = append(in.Policies, n.NetworkPolicy)
	}
	p.addClusterPolicies(&in, primary, networks)
	if !in.HasPolicies() {
		return in, nil
	}
	pods := p.running
	if !primary {
		pods = slices.Clone(p.local)
		added := make(map[*policyPod]bool)
		for name := range networks {
			for _, pod := range p.remote[name] {
				if !added[pod] {
					added[pod], pods = true, append(pods, pod)
				}
			}
		}
	}
	var remote []policy.Pod
	for _, pod := range pods {
		to := policy.Pod{Name: types.NamespacedName{Namespace: pod.Namespace, Name: pod.Name}, Labels: pod.Labels, Ports: pod.ports,
			HostNetwork: pod.hostNetwork, Addresses: p.primaryAddresses(pod)}
		if !primary {
			to.SecondaryAddresses = p.addressesOn(pod, networks)
			to.Addresses = to.SecondaryAddresses[network]
		}
		if pod.node == p.client.Node {
			in.Pods = append(in.Pods, to)
		} else {
			remote = append(remote, to)
		}
	}
	sets := policy.NewResolver(in.Namespaces, remote)
	sets.Nodes, in.Sets = p.cluster.listNodes(), sets
	if primary && p.services != nil { // pods reach Services by their primary network
		in.Services = servicesOf(p.services.GetStore().List(), p.endpointSlices.GetStore().List(), p.client.Node)
	}
	return in, nil
}

// decodedPolicy takes the place of a NetworkPolicy or a MultiNetworkPolicy, which have the same specification, in the cache. One that is invalid
// has an error and no rules, and selects all pods of its namespace if its selector is invalid, too.
type decodedPolicy struct {
	*networkingv1.NetworkPolicy
	err *policy.PolicyError
}

func decodePolicy(o any) (any, error) {
	u, ok := o.(*unstructured.Unstructured)
	if !ok {
		return o, nil
	}
	n := new(networkingv1.NetworkPolicy)
	err := runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, n)
	if err == nil {
		n.ManagedFields = nil
		return &decodedPolicy{NetworkPolicy: n}, nil
	}
	both := []networkingv1.PolicyType{networkingv1.PolicyTypeIngress, networkingv1.PolicyTypeEgress}
	n = &networkingv1.NetworkPolicy{TypeMeta: metav1.TypeMeta{APIVersion: u.GetAPIVersion(), Kind: u.GetKind()}, ObjectMeta: metav1.ObjectMeta{Namespace: u.GetNamespace(), Name: u.GetName(), UID: u.GetUID(),
		ResourceVersion: u.GetResourceVersion(), Annotations: u.GetAnnotations()},
		Spec: networkingv1.NetworkPolicySpec{PolicyTypes: both}}
	if selector, found, _ := unstructured.NestedMap(u.Object, "spec", "podSelector"); found {
		if runtime.DefaultUnstructuredConverter.FromUnstructured(selector, &n.Spec.PodSelector) != nil {
			n.Spec.PodSelector = metav1.LabelSelector{}
		}
	}
	return &decodedPolicy{n, policy.SpecError(n, err.Error())}, nil
}

// addressesOn returns the addresses of a pod by network. An admission policy of the Helm chart protects the annotation that has them.
func (p *Policies) addressesOn(pod *policyPod, networks map[string]bool) map[string][]netip.Addr {
	out := make(map[string][]netip.Addr)
	for _, s := range pod.networks {
		if s.Default {
			continue
		}
		for name := range p.namesOf(s.Name, pod.Namespace) {
			for _, ip := range s.IPs {
				if a, err := netip.ParseAddr(ip); err == nil && networks[name] {
					out[name] = append(out[name], a)
				}
			}
		}
	}
	return out
}

// networksOf returns the networks that a MultiNetworkPolicy names.
func (p *Policies) networksOf(n *decodedPolicy) map[string]bool {
	out := make(map[string]bool)
	definitions, _ := policy.For(n.Annotations)
	for _, name := range definitions {
		maps.Copy(out, p.namesOf(name, n.Namespace))
	}
	return out
}

// namesOf returns the name in the configuration of a NetworkAttachmentDefinition, and those that it had when pods of this node started. Several
// definitions may have the same network. Without a definition, the name is taken to be the same.
func (p *Policies) namesOf(definition, namespace string) map[string]bool {
	definition = definitionKey(definition, namespace)
	if p.networkNames[definition] == nil {
		p.networkNames[definition] = map[string]bool{p.readNetworkName(definition): true}
	}
	return p.networkNames[definition]
}

// definitionKey returns "namespace/name" of a NetworkAttachmentDefinition that an object of a namespace names.
func definitionKey(definition, namespace string) string {
	if strings.Contains(definition, "/") {
		return definition
	}
	return namespace + "/" + definition
}

func (p *Policies) readNetworkName(definition string) string {
	o, exists, _ := p.client.Definitions.GetStore().GetByKey(definition)
	if !exists {
		_, name, _ := strings.Cut(definition, "/")
		return name
	}
	config, _, _ := unstructured.NestedString(o.(*unstructured.Unstructured).Object, "spec", "config")
	var conf struct{ Name string }
	if err := json.Unmarshal([]byte(config), &conf); err != nil || conf.Name == "" {
		return o.(metav1.Object).GetName()
	}
	return conf.Name
}

// Warn has an event recorded about an invalid policy. It does not wait for the API server, so that the policies of others apply at once.
func (p *Policies) Warn(e *policy.PolicyError) {
	select {
	case p.invalid <- e:
	default:
	}
}

// Problems returns the policies that the last call of Pods has found not to apply where their authors expect it.
func (p *Policies) Problems() []api.Problem { return p.problems }

// Describe returns what people call a pod.
func (p *Policies) Describe(pod types.NamespacedName) string { return "pod " + pod.String() }

// recordInvalid records the events of Warn and WarnUnused until ctx ends.
func (p *Policies) recordInvalid(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case e := <-p.invalid:
			p.client.Warn(ctx, referenceToPolicy(e.Policy), "InvalidPolicy", "Until this is corrected, "+e.Effect("pods")+": "+e.Error())
		case u := <-p.unused:
			p.client.Warn(ctx, referenceToPolicy(u.policy), u.reason, u.note)
		}
	}
}

func referenceToPolicy(n policy.Object) Reference {
	version, kind := n.GetObjectKind().GroupVersionKind().ToAPIVersionAndKind()
	return Reference{APIVersion: version, Kind: kind, Namespace: n.GetNamespace(), Name: n.GetName(), UID: n.GetUID()}
}
