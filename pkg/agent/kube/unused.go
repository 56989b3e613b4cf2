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
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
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
	attached := make(map[string]bool)
	for _, a := range attachments {
		if a.Attachment.IfName != client.PrimaryInterface {
			attached[a.Attachment.Network] = true
		}
	}
	p.problems = nil
	report := func(n policy.Object, what, fix string) {
		p.problems = append(p.problems, api.Problem{Name: "PolicyNotApplied", Fix: fix,
			Message: fmt.Sprintf("%s %s %s", referenceToPolicy(n).Kind, cache.MetaObjectToName(n), what)})
		p.WarnUnused(n, "PolicyNotApplied", "It "+what+"; "+fix)
	}
	if p.all.LacksVersion() {
		p.problems = append(p.problems, api.Problem{Name: "PolicyNotApplied", Fix: "install a CRD that serves one of them",
			Message: "no ClusterNetworkPolicy applies, because the API server has neither version v1beta1 nor v1alpha2 of them"})
	}
	for _, n := range p.policies {
		definitions, annotated := policy.For(n.GetAnnotations())
		var missing []string
		for _, name := range definitions {
			if !p.isNetwork(name, n.GetNamespace(), attached) {
				missing = append(missing, name)
			}
		}
		switch {
		case !n.Secondary && annotated:
			report(n, "applies to the primary network of pods, whatever the annotation "+policy.ForAnnotation+" says",
				"for other networks, write a MultiNetworkPolicy")
		case !n.Secondary:
		case len(definitions) == 0:
			report(n, "applies to no network", "name them in the annotation "+policy.ForAnnotation)
		case len(missing) > 0:
			report(n, "names "+strings.Join(missing, ", ")+", but there is no such secondary network",
				"correct the annotation "+policy.ForAnnotation+"; see: kubectl get net-attach-def -A")
		}
	}
}

// isNetwork reports whether a NetworkAttachmentDefinition exists, or pods of this node are on a secondary network of its name. attached
// are the secondary networks of this node.
func (p *Policies) isNetwork(definition, namespace string, attached map[string]bool) bool {
	if namespace == "" && !strings.Contains(definition, "/") { // a ClusterNetworkPolicy names the network itself
		return attached[definition] || p.summary.defined[definition]
	}
	definition = kubepolicy.DefinitionKey(definition, namespace)
	_, exists, _ := p.client.Definitions.GetStore().GetByKey(definition)
	return exists || slices.ContainsFunc(p.namesOf(definition), func(name string) bool { return attached[name] })
}
