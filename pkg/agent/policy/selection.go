package policy

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"k8s.io/apimachinery/pkg/labels"
)

// selection has the policies that select a local pod.
type selection struct {
	pod     *Pod
	specs   []*spec
	cluster []*clusterSpec
	// cut says which grants the pod does without, because it would need too many rules.
	cut cut
}

type cut uint8

const (
	cutNothing cut = iota
	cutNamespace
	cutAll
)

// selectLocal returns the local pods that have policies, and the peers of these policies. Those of a namespace that is muted
// or has too many selectors lose their grants.
func selectLocal(in Input, local *Resolver, specs []*spec, cluster []*clusterSpec) (selected []*selection, used peerSet) {
	all := make([]selection, len(local.pods))
	serves := func(namespace string) bool { return in.Serves == nil || in.Serves(namespace) }
	effective := make(map[string][]*spec) // by namespace
	for i, s := range specs {
		s.index = i
		selects := false
		for _, pod := range local.byNamespace[s.namespace] {
			if serves(s.namespace) && s.pods.Matches(labels.Set(local.pods[pod].Labels)) {
				all[pod].specs, selects = append(all[pod].specs, s), true
			}
		}
		if selects {
			effective[s.namespace] = append(effective[s.namespace], s)
		}
	}
	used = make(peerSet)
	for namespace, specs := range effective {
		peers, selectors := make(peerSet), 0
		for _, s := range specs {
			selectors += peers.addOf(s.grants)
		}
		muted := in.Muted[namespace]
		if !muted && selectors <= maxNamespaceSelectors {
			maps.Copy(used, peers)
			continue
		}
		for _, s := range specs {
			s.crowded, s.grants, s.named = !muted && len(s.grants) > 0, nil, false
		}
	}
	for _, s := range cluster {
		selects := false
		for pod := range local.selected(s.subject) {
			if len(s.rules) > 0 && serves(local.pods[pod].Name.Namespace) {
				all[pod].cluster, selects = append(all[pod].cluster, s), true
			}
		}
		if selects {
			used.addOf(slices.Concat(s.rules...))
		}
	}
	for i := range all {
		if s := &all[i]; len(s.specs)+len(s.cluster) > 0 {
			s.pod, selected = &local.pods[i], append(selected, s)
		}
	}
	return selected, used
}

// addOf adds the peers of grants, and returns how many selectors the new ones have.
func (s peerSet) addOf(grants []grant) (selectors int) {
	for _, g := range grants {
		if g.peer != nil && s[g.peer.key] == nil {
			s[g.peer.key] = g.peer
			selectors += g.peer.selectors()
		}
	}
	return selectors
}

// isolates reports whether a NetworkPolicy isolates the pod in a direction. It then decides instead of the Baseline tier.
func (s *selection) isolates(egress bool) bool {
	return slices.ContainsFunc(s.specs, func(s *spec) bool { return egress && s.egress || !egress && s.ingress })
}

// applies reports whether the grants of a rule of a ClusterNetworkPolicy can decide about a flow of the pod.
func (s *selection) applies(rule []grant) bool {
	return rule[0].tier == adminTier || !s.isolates(rule[0].egress)
}

// names returns the policies that decide about each direction.
func (s *selection) names(in Input) (names Names) {
	add := func(egress bool, name string) {
		if egress {
			names.Egress = append(names.Egress, name)
		} else {
			names.Ingress = append(names.Ingress, name)
		}
	}
	for _, spec := range s.specs {
		if spec.ingress {
			add(false, NameOf(in.Policies[spec.index]))
		}
		if spec.egress {
			add(true, NameOf(in.Policies[spec.index]))
		}
	}
	for _, spec := range s.cluster {
		for _, rule := range spec.rules {
			if s.applies(rule) {
				add(rule[0].egress, NameOf(spec.policy))
			}
		}
	}
	slices.Sort(names.Ingress)
	slices.Sort(names.Egress)
	return Names{slices.Compact(names.Ingress), slices.Compact(names.Egress)}
}

// key is the same for pods with the same policies and ports, as most have.
func (s *selection) key() string {
	key, named := fmt.Append(nil, s.cut), false
	for _, spec := range s.specs {
		key, named = fmt.Append(key, " n", spec.index), named || spec.named
	}
	for _, spec := range s.cluster {
		key, named = fmt.Append(key, " c", spec.index), named || spec.named
	}
	if named {
		key = fmt.Append(key, s.pod.Ports)
	}
	return string(key)
}

// list returns what decides about the flows of the pod. The grants of NetworkPolicies are sorted and without duplicates.
func (s *selection) list() (l ruleList) {
	if s.cut == cutAll {
		return l
	}
	if s.cut == cutNothing {
		for _, spec := range s.specs {
			l.grants = appendNumbered(l.grants, spec.grants, s.pod)
		}
	}
	slices.SortFunc(l.grants, func(a, b grant) int {
		return cmp.Or(cmp.Compare(a.peer.order(), b.peer.order()), cmp.Compare(count(a.egress), count(b.egress)), a.port.compare(b.port))
	})
	l.grants = slices.Compact(l.grants)
	for _, spec := range s.cluster {
		for _, rule := range spec.rules {
			if !s.applies(rule) {
				continue
			}
			if l.grants = appendNumbered(l.grants, rule, s.pod); rule[0].egress {
				l.openEgress = !s.isolates(true)
			} else {
				l.openIngress = !s.isolates(false)
			}
		}
	}
	return l
}

// appendNumbered appends grants, with the numbers that their ports have in a pod instead of names.
func appendNumbered(to, grants []grant, pod *Pod) []grant {
	for _, g := range grants {
		if g.port.name == "" {
			to = append(to, g)
			continue
		}
		for _, number := range portNumbers(pod, g.port.name, g.port.protocol) {
			g.port = port{protocol: g.port.protocol, number: number, bits: 16}
			to = append(to, g)
		}
	}
	return to
}

// blame marks the largest policy among those whose grants the pod does without.
func (s *selection) blame() {
	switch {
	case s.cut == cutNamespace && len(s.specs) > 0:
		slices.MaxFunc(s.specs, func(a, b *spec) int { return cmp.Compare(len(a.grants), len(b.grants)) }).tooLarge = true
	case s.cut == cutAll:
		slices.MaxFunc(s.cluster, func(a, b *clusterSpec) int { return cmp.Compare(a.size(), b.size()) }).tooLarge = true
	}
}
