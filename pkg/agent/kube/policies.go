package kube

import (
	"cmp"
	"context"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"

	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/addressset"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// maxInvalid is how many invalid policies wait for their events. The next sync reports those that found no place.
const maxInvalid = 100

// PoliciesConfig is that of WatchPolicies.
type PoliciesConfig struct {
	// Controller sends the address sets, which SetsFile keeps for the next agent.
	Controller *stream.Client
	SetsFile   string
	// NeedsServices reports whether the policies of the host do not see the translation of Services; see guard.LacksHook. That
	// is known only after the first guarded ADD has loaded the programs. nil is never.
	NeedsServices func() bool
}

// Policies are the network policies of the cluster, and what they depend on. Of the pods of other nodes, they have only the
// address sets that the controller sends.
type Policies struct {
	client *Client
	all    *kubepolicy.Policies
	sets   *addressset.Subscription
	// stores has the sets of the secondary networks with guarded pods, and by "" those of the primary one.
	stores map[string]*policy.SetStore
	// services is nil without needsServices, which is that of PoliciesConfig.
	services      *services
	needsServices func() bool
	// invalid are policies whose authors get events.
	invalid chan *policy.PolicyError
	// unused are policies that do not apply where their authors may expect it.
	unused chan unusedPolicy

	// summarized: summary has all changes of policies and definitions.
	summarized atomic.Bool
	summary    summary

	// These are as they were when Pods was called. local has the pods of this node that have not ended, by namespace, and by ""
	// all of them. policies are those of the same namespaces, and the ClusterNetworkPolicies.
	local      map[string][]*kubepolicy.Pod
	namespaces map[string]map[string]string
	policies   []*kubepolicy.Policy
	// formerNames has the networks that definitions had when pods of this node started.
	formerNames map[string][]string
	unreported  []ipam.AttachmentRecord
	problems    []api.Problem
}

// summary says which networks have policies, in any namespace.
type summary struct {
	primary bool
	// networks are the secondary ones, and definitions those by which policies name them.
	networks, definitions map[string]bool
	// defined are the networks of all definitions.
	defined map[string]bool
}

// WatchPolicies watches the policies of the cluster until ctx ends. changed is called after each change of what they depend on.
func (c *Client) WatchPolicies(ctx context.Context, changed func(), conf PoliciesConfig) *Policies {
	p := &Policies{client: c, invalid: make(chan *policy.PolicyError, maxInvalid), unused: make(chan unusedPolicy, maxInvalid)}
	outdated := func() { p.summarized.Store(false); changed() }
	p.all = kubepolicy.Watch(ctx, c.Dynamic, c.Metadata, true, func(string) { outdated() })
	p.sets = addressset.NewSubscription(ctx, addressset.Config{Controller: conf.Controller, File: conf.SetsFile, Changed: changed, Log: c.Log})
	informer.Follow(c.Definitions, func(_, _ *kubepolicy.Definition) { outdated() })
	informer.Follow(c.Namespaces, func(_, _ *metav1.PartialObjectMetadata) { changed() })
	informer.Follow(c.Pods, func(old, updated *localPod) {
		if old == nil || updated == nil || !old.policy.Equal(&updated.policy) {
			changed()
		}
	})
	if conf.NeedsServices != nil {
		p.services, p.needsServices = newServices(ctx, c, changed), conf.NeedsServices
	}
	go p.recordInvalid(ctx)
	return p
}

// Synced reports whether all objects were read.
func (p *Policies) Synced() bool {
	return p.all.Synced() && p.client.Pods.HasSynced() && p.client.Namespaces.HasSynced() && p.client.Definitions.IsKnown()
}

// Any is always true, so that new containers wait for their policies: the agent may be down when the first policy is created.
func (p *Policies) Any() bool { return true }

// Pods returns the pod of each attachment. It also reads what the following calls of Input need. The error is policy.ErrPending
// while some of that is on its way.
func (p *Policies) Pods(_ context.Context, attachments []ipam.AttachmentRecord) ([]types.NamespacedName, error) {
	if !p.summarized.Swap(true) {
		p.summarize()
	}
	p.readLocal(attachments)
	p.unreported = p.findUnreported(attachments)
	p.reportUnused(attachments)
	out := make([]types.NamespacedName, len(attachments))
	for i, a := range attachments {
		if namespace, name, isPod := strings.Cut(a.Owner, "/"); isPod {
			out[i] = types.NamespacedName{Namespace: namespace, Name: name}
		}
	}
	return out, p.wantSets(attachments)
}

func (p *Policies) summarize() {
	s := summary{networks: make(map[string]bool), definitions: make(map[string]bool), defined: make(map[string]bool)}
	named := func(definition string) []string { s.definitions[definition] = true; return p.currentName(definition) }
	secondary, others := p.all.Secondary()
	s.primary = others
	for _, n := range secondary {
		for _, name := range n.Networks(named) {
			s.networks[name] = true
		}
	}
	for _, d := range informer.Typed[kubepolicy.Definition](p.client.Definitions.GetStore().List()) {
		s.defined[d.Network] = true
	}
	p.summary = s
}

// readLocal reads the pods of this node and their policies once for all networks.
func (p *Policies) readLocal(attachments []ipam.AttachmentRecord) {
	p.local, p.namespaces = make(map[string][]*kubepolicy.Pod), make(map[string]map[string]string)
	pods := informer.Typed[localPod](p.client.Pods.GetStore().List())
	slices.SortFunc(pods, func(a, b *localPod) int {
		return cmp.Or(strings.Compare(a.Namespace, b.Namespace), strings.Compare(a.Name, b.Name))
	})
	defer runtime.KeepAlive(p.policies) // so that In returns the same ones
	p.policies = p.all.In("")
	for _, pod := range pods {
		if pod.policy.Ended {
			continue
		}
		if p.local[pod.Namespace] == nil {
			p.policies = append(p.policies, p.all.In(pod.Namespace)...)
			if o, exists, _ := p.client.Namespaces.GetStore().GetByKey(pod.Namespace); exists {
				p.namespaces[pod.Namespace] = o.(metav1.Object).GetLabels()
			}
		}
		p.local[pod.Namespace], p.local[""] = append(p.local[pod.Namespace], &pod.policy), append(p.local[""], &pod.policy)
	}
	// A definition may have been changed or deleted since a pod started. The pod keeps its policies.
	p.formerNames = make(map[string][]string)
	for _, a := range attachments {
		for _, i := range p.podOf(a).Interfaces {
			if i.Definition != "" && i.Name == a.Attachment.IfName && !slices.Contains(p.namesOf(i.Definition), a.Attachment.Network) {
				p.formerNames[i.Definition] = append(p.formerNames[i.Definition], a.Attachment.Network)
			}
		}
	}
}

// podOf returns the zero value if the pod of an attachment is not known.
func (p *Policies) podOf(a ipam.AttachmentRecord) kubepolicy.Pod {
	if o, exists, _ := p.client.Pods.GetStore().GetByKey(a.Owner); exists {
		return o.(*localPod).policy
	}
	return kubepolicy.Pod{}
}

// currentName returns the one network of a NetworkAttachmentDefinition, "namespace/name".
func (p *Policies) currentName(definition string) []string {
	if o, exists, _ := p.client.Definitions.GetStore().GetByKey(definition); exists {
		return []string{o.(*kubepolicy.Definition).Network}
	}
	return []string{kubepolicy.DefaultNetwork(definition)}
}

// namesOf returns the current network of a definition, and those that it had when pods of this node started.
func (p *Policies) namesOf(definition string) []string {
	return append(p.currentName(definition), p.formerNames[definition]...)
}

// appliesTo reports whether a policy applies to a network, which is "" for the primary one of pods. peers are the other networks
// that it names, on which its peers may also be: several networks may be on one VLAN.
func (p *Policies) appliesTo(n *kubepolicy.Policy, network string) (peers []string, ok bool) {
	if network == "" || !n.Secondary {
		return nil, network == "" && !n.Secondary
	}
	named := n.Networks(p.namesOf)
	i := slices.Index(named, network)
	if i < 0 {
		return nil, false
	}
	return slices.Delete(named, i, i+1), true
}

// hasPolicies reports whether a network has policies in any namespace. network is as in appliesTo.
func (p *Policies) hasPolicies(network string) bool {
	if network == "" {
		return p.summary.primary
	}
	for definition, names := range p.formerNames {
		if p.summary.definitions[definition] && slices.Contains(names, network) {
			return true
		}
	}
	return p.summary.networks[network]
}

// Input returns the policies of a network in the namespaces that have pods on this node. If the network has any, Input also returns
// all pods of this node, because their addresses may not be known yet. The primary network of pods has NetworkPolicies, and others
// have MultiNetworkPolicies.
func (p *Policies) Input(network string, primary bool) (in policy.Input, err error) {
	in = policy.Input{Network: network, Namespaces: p.namespaces, PeerNetworks: make(map[policy.Object][]string)}
	if primary {
		network = ""
	}
	networks := map[string]bool{network: true}
	for _, n := range p.policies {
		peers, ok := p.appliesTo(n, network)
		if !ok {
			continue
		}
		for _, name := range peers {
			in.PeerNetworks[n.Object], networks[name] = peers, true
		}
		if n.Err != nil {
			in.Invalid = append(in.Invalid, n.Err)
		}
		switch o := n.Object.(type) {
		case *networkingv1.NetworkPolicy:
			in.Policies = append(in.Policies, o)
		case *cnp.ClusterNetworkPolicy:
			in.ClusterPolicies = append(in.ClusterPolicies, o)
		}
	}
	if in.Elsewhere = p.hasPolicies(network); !in.HasPolicies() {
		return in, nil
	}
	for _, pod := range p.local[""] {
		to := pod.Pod
		if !primary {
			to.SecondaryAddresses = p.addressesOn(pod, networks)
			to.Addresses = to.SecondaryAddresses[network]
		}
		in.Pods = append(in.Pods, to)
	}
	in.Sets = p.stores[network]
	if primary && p.services != nil { // pods reach Services by their primary network
		in.Services = p.services.list()
	}
	return in, nil
}

// addressesOn returns the addresses of a pod on some secondary networks.
func (p *Policies) addressesOn(pod *kubepolicy.Pod, networks map[string]bool) map[string][]netip.Addr {
	out := make(map[string][]netip.Addr)
	for _, i := range pod.Interfaces {
		for _, name := range p.namesOf(i.Definition) {
			if i.Definition != "" && networks[name] {
				out[name] = append(out[name], i.Addresses...)
			}
		}
	}
	return out
}

// Warn has an event recorded about an invalid policy. It does not wait for the API server, so that the policies of others apply at once.
func (p *Policies) Warn(e *policy.PolicyError) {
	select {
	case p.invalid <- e:
	default:
	}
}

// Problems returns what the last call of Pods has found: policies that do not apply where their authors expect it, and address
// sets that are missing.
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
