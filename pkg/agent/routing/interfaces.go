package routing

import (
	"maps"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// interfaces finds the interfaces at which peers reach this node.
type interfaces struct {
	all []config.Interface
}

func newInterfaces(conf map[string]config.Interface) (f interfaces) {
	for _, name := range slices.Sorted(maps.Keys(conf)) {
		f.all = append(f.all, conf[name])
	}
	return f
}

// withAddresses returns the names of the interfaces that have these addresses, in the same order.
func withAddresses(s rtnl.HostState, addrs []netip.Addr) (out []string) {
	for _, addr := range addrs {
		for _, l := range s.Links {
			if slices.ContainsFunc(l.Addrs, func(a rtnl.Addr) bool { return a.Addr() == addr }) && !slices.Contains(out, l.Name) {
				out = append(out, l.Name)
			}
		}
	}
	return out
}

// find returns the names of the interfaces, the preferred one first. Without a configuration these are the interfaces of the default
// routes, first those that share a subnet with other nodes: the default route may lead away from them.
func (f interfaces) find(s rtnl.HostState, peers []netip.Addr) (out []string) {
	if len(f.all) == 0 {
		shared := func(name string) int {
			l, _ := s.Link(name)
			if slices.ContainsFunc(l.Addrs, func(a rtnl.Addr) bool { return slices.ContainsFunc(peers, a.Contains) }) {
				return 1
			}
			return 0
		}
		out = slices.Clone(s.Default)
		slices.SortStableFunc(out, func(a, b string) int { return shared(b) - shared(a) })
		return out
	}
	add := func(name string) {
		if name != "" && !slices.Contains(out, name) {
			out = append(out, name)
		}
	}
	for _, i := range f.all {
		switch {
		case i.Match != nil:
			for _, l := range s.Links {
				if i.Match.MatchString(l.Name) {
					add(l.Name)
				}
			}
		case i.Reaches.IsValid():
			add(s.Reach[i.Reaches])
		default:
			add(i.Name)
		}
	}
	return out
}
