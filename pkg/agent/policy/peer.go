package policy

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"k8s.io/apimachinery/pkg/labels"
)

// peer has addresses that policies name: those of a set, of an ipBlock, or of a set within an ipBlock. A peer with neither
// has all addresses but those of local pods; see peerSet.remote.
type peer struct {
	// key describes the peer. Equal peers have equal keys.
	key string
	// index among the peers in use, sorted by key.
	index int

	set *Set
	// unknown: only the local members of the set are known.
	unknown bool

	cidr   netip.Prefix
	except []netip.Prefix
}

// order is that of grants: those for all addresses come first.
func (p *peer) order() int {
	if p == nil {
		return -1
	}
	return p.index
}

// selectors returns how many selectors and exceptions the peer has, as maxNamespaceSelectors counts them.
func (p *peer) selectors() int {
	if p.set != nil {
		return 1 + len(p.except)
	}
	return len(p.except)
}

func (p *peer) isRemote() bool { return p.set == nil && !p.cidr.IsValid() }

// contains reports whether an address is in the ipBlock.
func (p *peer) contains(addr netip.Addr) bool {
	return p.cidr.Contains(addr) && !slices.ContainsFunc(p.except, func(e netip.Prefix) bool { return e.Contains(addr) })
}

// spans reports whether the peer has no ipBlock, or one that has all of a prefix. The prefix may be the zero value.
func (p *peer) spans(prefix netip.Prefix) bool {
	within := func(outer netip.Prefix) bool { return outer.Bits() <= prefix.Bits() && outer.Contains(prefix.Addr()) }
	return !p.cidr.IsValid() || within(p.cidr) && !slices.ContainsFunc(p.except, within)
}

// peerSet has each peer once, by key.
type peerSet map[string]*peer

func (s peerSet) add(p peer) *peer {
	if found, ok := s[p.key]; ok {
		return found
	}
	s[p.key] = &p
	return &p
}

func (s peerSet) selector(namespace string, namespaces, pods labels.Selector, networks []string) *peer {
	set := &Set{Pods: pods, Namespaces: namespaces, Networks: networks}
	if namespaces == nil {
		set.Name, set.Namespace = fmt.Sprintf("namespace %s, pods (%s)%s", namespace, pods, networksKey(networks)), namespace
	} else {
		set.Name = fmt.Sprintf("namespaces (%s), pods (%s)%s", namespaces, pods, networksKey(networks))
	}
	return s.add(peer{key: set.Name, set: set})
}

// networksKey is the part of a set's name for its secondary networks.
func networksKey(networks []string) string {
	if len(networks) == 0 {
		return ""
	}
	return fmt.Sprintf(", networks %q", networks)
}

func (s peerSet) nodes(nodes labels.Selector) *peer {
	set := &Set{Name: fmt.Sprintf("nodes (%s)", nodes), Nodes: nodes}
	return s.add(peer{key: set.Name, set: set})
}

func (s peerSet) block(cidr netip.Prefix, except []netip.Prefix) *peer {
	return s.add(peer{key: fmt.Sprintf("ipBlock %s except %s", cidr, except), cidr: cidr, except: except})
}

// remote returns the peer with all addresses that a set may have if it is not known.
func (s peerSet) remote() *peer { return s.add(peer{key: "remote addresses"}) }

// withPort returns the pods of a peer that have a port of this name. A nil peer stands for all pods.
func (s peerSet) withPort(p *peer, name string, protocol uint8, networks []string) *peer {
	limited, set := peer{key: "all pods"}, Set{Name: "all pods"}
	if p != nil {
		limited = *p
	}
	if limited.set != nil {
		set = *limited.set
	}
	suffix := fmt.Sprintf(", port %s/%d%s", name, protocol, networksKey(networks))
	set.Name, set.PortName, set.Protocol, set.Networks = set.Name+suffix, name, protocol, networks
	limited.key, limited.set = limited.key+suffix, &set
	return s.add(limited)
}

// sorted returns the peers by key, and sets their indexes.
func (s peerSet) sorted() []*peer {
	peers := make([]*peer, 0, len(s))
	for i, key := range slices.Sorted(maps.Keys(s)) {
		s[key].index = i
		peers = append(peers, s[key])
	}
	return peers
}
