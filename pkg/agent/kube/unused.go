package kube

import (
	"fmt"
	"slices"
	"strings"

	"k8s.io/client-go/tools/cache"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
)

// unusedPolicy is a valid policy that does not apply where its author expects it, with the reason and the note of the event.
type unusedPolicy struct {
	policy       policy.Object
	reason, note string
}

// WarnUnused has an event recorded about a valid policy that has no effect. It does not wait for the API server.
func (p *Policies) WarnUnused(n policy.Object, reason, note string) {
	select {
	case p.unused <- unusedPolicy{n, reason, note}:
	default: // the next sync reports it
	}
}

// reportUnused notes such policies as problems, and has events recorded. So that not every node reports each of them, it looks
// only at the namespaces that have pods on this node.
func (p *Policies) reportUnused(attachments []ipam.AttachmentRecord) {
	namespaces, attached := make(map[string]bool), make(map[string]bool)
	for _, pod := range p.local {
		namespaces[pod.Namespace] = true
	}
	for _, a := range attachments {
		if a.Attachment.IfName != client.PrimaryInterface {
			attached[a.Attachment.Network] = true
		}
	}
	p.problems = nil
	report := func(n policy.Object, what, fix string) {
		if n.GetNamespace() != "" && !namespaces[n.GetNamespace()] {
			return
		}
		p.problems = append(p.problems, api.Problem{Name: "PolicyNotApplied", Fix: fix,
			Message: fmt.Sprintf("%s %s %s", referenceToPolicy(n).Kind, cache.MetaObjectToName(n), what)})
		p.WarnUnused(n, "PolicyNotApplied", "It "+what+"; "+fix)
	}
	for _, o := range p.policies.GetStore().List() {
		n := o.(*decodedPolicy)
		if _, ok := policy.For(n.Annotations); ok {
			report(n, "applies to the primary network of pods, whatever the annotation "+policy.ForAnnotation+" says",
				"for other networks, write a MultiNetworkPolicy")
		}
	}
	var secondary []policy.Object
	for _, o := range p.multi.GetStore().List() {
		secondary = append(secondary, o.(*decodedPolicy))
	}
	for _, n := range p.cluster.list() {
		if _, ok := policy.For(n.Annotations); ok {
			secondary = append(secondary, n)
		}
	}
	if p.cluster.policies.isMissing() {
		p.problems = append(p.problems, api.Problem{Name: "PolicyNotApplied", Fix: "install a CRD that serves one of them",
			Message: "no ClusterNetworkPolicy applies, because the API server has neither version v1beta1 nor v1alpha2 of them"})
	}
	for _, n := range secondary {
		definitions, _ := policy.For(n.GetAnnotations())
		var missing []string
		for _, name := range definitions {
			if !p.isNetwork(name, n.GetNamespace(), attached) {
				missing = append(missing, name)
			}
		}
		switch {
		case len(definitions) == 0:
			report(n, "applies to no network", "name them in the annotation "+policy.ForAnnotation)
		case len(missing) > 0:
			report(n, "names "+strings.Join(missing, ", ")+", but there is no such secondary network",
				"correct the annotation "+policy.ForAnnotation+"; see: kubectl get net-attach-def -A")
		}
	}
}

// isNetwork reports whether a NetworkAttachmentDefinition exists, or pods are on a secondary network of its name. attached
// are the secondary networks of this node.
func (p *Policies) isNetwork(definition, namespace string, attached map[string]bool) bool {
	if namespace == "" && !strings.Contains(definition, "/") { // a ClusterNetworkPolicy names the network itself
		return attached[definition] || len(p.remote[definition]) > 0 ||
			slices.ContainsFunc(p.client.Definitions.GetStore().ListKeys(), func(key string) bool { return p.namesOf(key, "")[definition] })
	}
	for name := range p.namesOf(definition, namespace) {
		if attached[name] || len(p.remote[name]) > 0 {
			return true
		}
	}
	_, exists, _ := p.client.Definitions.GetStore().GetByKey(definitionKey(definition, namespace))
	return exists
}
