package policy

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
)

// digest identifies what a number stands for.
type digest [sha256.Size]byte

// numbers are those of one network during a compilation.
type numbers struct {
	network string
	taken   map[uint32]bool
	// last are the numbers of the last compilation. No other digest gets one of them, because the tables still have them.
	last, next map[digest]uint32
}

func (c *Compiler) begin(network string) *numbers {
	if c.taken == nil {
		c.taken, c.numbers = make(map[uint32]bool), make(map[string]map[digest]uint32)
		c.last = make(map[string]*compilation)
	}
	return &numbers{network: network, taken: c.taken, last: c.numbers[network], next: make(map[digest]uint32)}
}

// end releases the numbers that were not used again.
func (c *Compiler) end(n *numbers) {
	for d, number := range n.last {
		if _, used := n.next[d]; !used {
			delete(c.taken, number)
		}
	}
	if c.numbers[n.network] = n.next; len(n.next) == 0 {
		delete(c.numbers, n.network)
	}
}

// of returns the number of a digest: its first four octets, or the next number that is free.
func (n *numbers) of(d digest) uint32 {
	if number, ok := n.next[d]; ok {
		return number
	}
	number, ok := n.last[d]
	if !ok {
		for number = binary.BigEndian.Uint32(d[:]); number == 0 || n.taken[number]; {
			number++
		}
		n.taken[number] = true
	}
	n.next[d] = number
	return number
}

// digestOf identifies the rules of a policy number.
func digestOf(network string, list ruleList) (d digest) {
	h := sha256.New()
	fmt.Fprintf(h, "network %q, policy, open %t %t\n", network, list.openIngress, list.openEgress)
	for _, g := range list.grants {
		key := "all addresses"
		if g.peer != nil {
			key = g.peer.key
		}
		fmt.Fprintf(h, "%q %t %d %d/%d %d %d\n", key, g.egress, g.port.protocol, g.port.number, g.port.bits, g.tier, g.action)
	}
	h.Sum(d[:0])
	return d
}

// digestOfSet identifies the peers of an identity.
func digestOfSet(network string, set []member, peers []*peer) (d digest) {
	h := sha256.New()
	fmt.Fprintf(h, "network %q, identity\n", network)
	for _, m := range set {
		fmt.Fprintf(h, "%q %d\n", peers[m.peer].key, m.port)
	}
	h.Sum(d[:0])
	return d
}

// digestOfService identifies the endpoints of an identity that Services have.
func digestOfService(network string, key []byte) (d digest) {
	h := sha256.New()
	fmt.Fprintf(h, "network %q, service\n%x\n", network, key)
	h.Sum(d[:0])
	return d
}
