package policy

import (
	"fmt"
	"iter"
	"maps"
	"net/netip"
	"slices"

	"k8s.io/apimachinery/pkg/labels"
)

// peer is a set of addresses that policies name: those of selected pods, or of an ipBlock.
type peer struct {
	// key describes the peer. Equal peers have equal keys.
	key string
	// index among the peers in use, sorted by key.
	index int

	// namespace of the pods, if namespaces is nil.
	namespace  string
	namespaces labels.Selector
	// pods is nil for an ipBlock.
	pods labels.Selector

	cidr   netip.Prefix
	except []netip.Prefix

	// networks are those of Input.PeerNetworks.
	networks []string

	// portName is the name of a destination port, if there is one. The peer is then limited to pods that have it.
	portName string
	protocol uint8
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
	if p.pods != nil || p.portName != "" {
		return 1 + len(p.except)
	}
	return len(p.except)
}

// dependsOnPods is false for an ipBlock without the name of a port: it contains an address whoever has it.
func (p *peer) dependsOnPods() bool { return !p.cidr.IsValid() || p.portName != "" }

// contains reports whether an address is in the ipBlock.
func (p *peer) contains(addr netip.Addr) bool {
	return p.cidr.Contains(addr) && !slices.ContainsFunc(p.except, func(e netip.Prefix) bool { return e.Contains(addr) })
}

// addresses yields the addresses of a pod that a peer contains.
func (p *peer) addresses(pod *Pod) iter.Seq[netip.Addr] {
	return func(yield func(netip.Addr) bool) {
		addrs := slices.Clone(pod.Addresses)
		for _, network := range p.networks {
			addrs = append(addrs, pod.SecondaryAddresses[network]...)
		}
		for _, addr := range addrs {
			addr = addr.Unmap()
			if (!p.cidr.IsValid() || p.contains(addr)) && !yield(addr) {
				return
			}
		}
	}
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
	if namespaces == nil {
		return s.add(peer{key: fmt.Sprintf("namespace %s, pods (%s)%s", namespace, pods, networksKey(networks)), namespace: namespace, pods: pods, networks: networks})
	}
	return s.add(peer{key: fmt.Sprintf("namespaces (%s), pods (%s)%s", namespaces, pods, networksKey(networks)), namespaces: namespaces, pods: pods, networks: networks})
}

// networksKey is the part of a peer's key for its secondary networks.
func networksKey(networks []string) string {
	if len(networks) == 0 {
		return ""
	}
	return fmt.Sprintf(", networks %q", networks)
}

func (s peerSet) block(cidr netip.Prefix, except []netip.Prefix) *peer {
	return s.add(peer{key: fmt.Sprintf("ipBlock %s except %s", cidr, except), cidr: cidr, except: except})
}

// withPort returns the pods of a peer that have a port of this name. A nil peer stands for all pods.
func (s peerSet) withPort(p *peer, name string, protocol uint8, networks []string) *peer {
	limited := peer{key: "all pods"}
	if p != nil {
		limited = *p
	}
	limited.portName, limited.protocol, limited.networks = name, protocol, networks
	limited.key += fmt.Sprintf(", port %s/%d%s", name, protocol, networksKey(networks))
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
