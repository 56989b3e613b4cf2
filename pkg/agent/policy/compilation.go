package policy

import (
	"cmp"
	"maps"
	"net/netip"
	"reflect"
	"slices"
)

// compilation is a call of Compile.
type compilation struct {
	input   fingerprint
	output  Output
	invalid []*PolicyError
}

// follow brings Output.Remote up to date, and reports whether the rest of the output still holds. If not, it changes nothing.
//
// Beside its input, a compilation depends on three things: which cells have addresses, the classes of hidden addresses, and those of the
// addresses of Services and their endpoints.
func (c *compilation) follow(store *SetStore, input fingerprint) bool {
	old := c.output.Remote
	if old.store != store || !reflect.DeepEqual(c.input, input) {
		return false
	}
	moves, ok := store.movesSince(old.moved)
	if len(moves) == 0 {
		return ok
	}
	moved := make(map[netip.Addr]bool)
	for _, m := range moves {
		if moved[m.addr] = true; old.hidden[m.addr] {
			return false
		}
	}
	if slices.ContainsFunc(input.Services, func(s Service) bool { return s.hasAny(moved) }) {
		return false
	}
	next := newRemote(old.next(store, old.subnets), old.hidden, func(at cell) uint32 { return old.identities[at] })
	if !maps.Equal(old.identities, next.identities) {
		return false
	}
	c.output.Remote = next
	return true
}

// fingerprint is an Input in a form that reflect.DeepEqual can compare. Lists that come from caches in any order are sorted.
type fingerprint struct {
	Input
	served []bool
	// lastSet and sets change whenever a set becomes known or unknown.
	lastSet uint32
	sets    int
}

func (in Input) fingerprint() fingerprint {
	f := fingerprint{Input: in, lastSet: in.Sets.lastID, sets: len(in.Sets.ids)}
	f.Sets, f.Serves, f.Muted, f.Namespaces = nil, nil, maps.Clone(in.Muted), maps.Clone(in.Namespaces)
	f.Policies, f.ClusterPolicies = sortedByName(in.Policies), sortedByName(in.ClusterPolicies)
	f.Invalid = slices.SortedFunc(slices.Values(in.Invalid), func(a, b *PolicyError) int { return compareNames(a.Policy, b.Policy) })
	f.Pods = slices.SortedFunc(slices.Values(in.Pods), func(a, b Pod) int {
		return cmp.Or(cmp.Compare(a.Name.Namespace, b.Name.Namespace), cmp.Compare(a.Name.Name, b.Name.Name))
	})
	f.Services = slices.SortedFunc(slices.Values(in.Services), func(a, b Service) int {
		return slices.CompareFunc(a.Addresses, b.Addresses, netip.Addr.Compare)
	})
	for _, pod := range f.Pods {
		f.served = append(f.served, in.Serves == nil || in.Serves(pod.Name.Namespace))
	}
	return f
}

func sortedByName[T Object](policies []T) []T {
	return slices.SortedFunc(slices.Values(policies), func(a, b T) int { return compareNames(a, b) })
}

func compareNames(a, b Object) int {
	return cmp.Or(cmp.Compare(a.GetNamespace(), b.GetNamespace()), cmp.Compare(a.GetName(), b.GetName()))
}
