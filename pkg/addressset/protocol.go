// Package addressset brings the address sets of network policies from the controllers to the agents that need them. So only
// controllers watch all pods.
//
// An agent asks for no set. The [Index] of a controller finds the pods of the agent's node, the policies that select them, and the
// sets that these name. It sends each set once, and then its changes. So a captured node gets no other sets, and those of a new pod
// are on their way as soon as the pod is scheduled.
//
// Messages come in rounds. The [Subscription] of an agent applies a round when it has all of it: the compiler never sees half a set,
// or a pod that has left one set and not yet joined another. When an agent connects again, to any controller, it names a digest of
// each set that it has, and gets only those that differ.
//
// A set may have a member more than once, since the API server may still list an address for its former pod, and both pods of a
// live migration have the same. It leaves the set with the last of them.
package addressset

import (
	"bytes"
	"encoding/binary"
	"errors"
	"net/netip"

	"github.com/cespare/xxhash/v2"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// Method sends the sets of a node until the call ends.
const Method stream.Method[Request, Message] = "address-sets"

// Request is what an agent says about itself.
type Request struct {
	// Primary and Secondary are the kinds of networks on which the node has guarded pods.
	Primary   bool `json:"primary,omitempty"`
	Secondary bool `json:"secondary,omitempty"`
	// Digests of sets that the agent has: the sum of the hashes of the ID and of all members.
	Digests []uint64 `json:"digests,omitempty"`
}

// Message is a part of a round.
type Message struct {
	Updates []Update `json:"updates,omitempty"`
	// More: the round goes on.
	More bool `json:"more,omitempty"`
	// Refused are the namespaces whose policies name too much. The last message of each round has them.
	Refused []string `json:"refused,omitempty"`
}

// Update is about one set.
type Update struct {
	ID   kubepolicy.SetID `json:"id"`
	Step Step             `json:"step,omitempty"`
	// Changes are a piece of the text of the set in this round; see appendChange.
	Changes []byte `json:"changes,omitempty"`
}

// Step is what happens to a set before the changes of a round apply. The zero value is nothing.
type Step string

// The steps.
const (
	// Begin: the set is empty.
	Begin Step = "begin"
	// Resume: the set is as the request has said.
	Resume Step = "resume"
	// End: the node no longer needs the set, and gets no more changes.
	End Step = "end"
)

// member is a policy.Member in little room: the address in 16 bytes, and the port.
type member [18]byte

func memberOf(addr netip.Addr, port uint16) (m member) {
	*(*[16]byte)(m[:]) = addr.As16()
	binary.BigEndian.PutUint16(m[16:], port)
	return m
}

func (m member) expand() policy.Member {
	return policy.Member{Addr: netip.AddrFrom16([16]byte(m[:])).Unmap(), Port: binary.BigEndian.Uint16(m[16:])}
}

func (m member) compare(other member) int { return bytes.Compare(m[:], other[:]) }

func (m member) hash() uint64 { return xxhash.Sum64(m[:]) }

// emptyDigest is that of a set without members.
func emptyDigest(id kubepolicy.SetID) uint64 { return xxhash.Sum64String(string(id)) }

// The flags of a change.
const (
	isRemoved = 1 << iota
	isIPv6
	hasPort
)

// appendChange appends a byte of flags, an address in 4 or 16 bytes, and the port unless that is 0.
func appendChange(text []byte, m member, removed bool) []byte {
	flags, first, end := byte(0), 12, 16
	if removed {
		flags |= isRemoved
	}
	if !netip.AddrFrom16([16]byte(m[:])).Is4In6() {
		flags, first = flags|isIPv6, 0
	}
	if m[16]|m[17] != 0 {
		flags, end = flags|hasPort, 18
	}
	return append(append(text, flags), m[first:end]...)
}

// parseChanges returns the members that a text adds, and those that it removes.
func parseChanges(text []byte) (added, removed []member, err error) {
	for len(text) > 0 {
		flags, first, end := text[0], 12, 16
		if flags&isIPv6 != 0 {
			first = 0
		}
		if flags&hasPort != 0 {
			end = 18
		}
		if flags&^(isRemoved|isIPv6|hasPort) != 0 || len(text) <= end-first {
			return nil, nil, errors.New("the changes of an address set are damaged")
		}
		m := memberOf(netip.IPv4Unspecified(), 0)
		if text = text[1+copy(m[first:end], text[1:]):]; flags&isRemoved != 0 {
			removed = append(removed, m)
		} else {
			added = append(added, m)
		}
	}
	return added, removed, nil
}
