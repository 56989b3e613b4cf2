package ipam

import (
	"fmt"
	"strings"
)

// Reservation ties an address to one interface of an owner. The record that has it names the owner.
// The zero value is none.
type Reservation struct {
	Kind OwnerKind `json:"kind"`
	// Interface is the name of the interface in the container.
	Interface string `json:"interface"`
	// MAC that the interface gets, unless it requests or inherits one; "" if none was derived for it.
	MAC string `json:"mac,omitempty"`
	// Instance is Machine.UID of the virtual machine that has the address, or had it last. Only its pods get the address from a ledger.
	Instance string `json:"instance,omitempty"`
	// Used: a container of the owner has run with the address. Until then the owner may get another one instead.
	Used bool `json:"used,omitempty"`
}

// IsZero reports whether there is no reservation.
func (r Reservation) IsZero() bool { return r.Kind == "" }

// OwnerKind says how long an owner exists, and so how long its reservations last.
type OwnerKind string

const (
	// OwnerStatefulSet is an ordinal of a StatefulSet, named as its pod. It exists while the StatefulSet has that ordinal.
	OwnerStatefulSet OwnerKind = "StatefulSet"
	// OwnerVirtualMachine is a machine of KubeVirt, named "namespace/vm/name". It exists while a VirtualMachine or a
	// VirtualMachineInstance has that name.
	OwnerVirtualMachine OwnerKind = "VirtualMachine"
	// OwnerIPAMClaim is an IPAMClaim, named "namespace/ipamclaim/name". It exists as long as that object.
	OwnerIPAMClaim OwnerKind = "IPAMClaim"
	// OwnerName is the name of a container, of which nothing else is known. It exists until Pool.StickyFor after its last
	// container.
	OwnerName OwnerKind = "Name"
)

// AlwaysReserves reports whether such an owner reserves its addresses also in a cluster pool that is not sticky.
func (k OwnerKind) AlwaysReserves() bool { return k == OwnerVirtualMachine || k == OwnerIPAMClaim }

// ReservedReason returns AddressInUseError.Reason for an address that is reserved for another owner.
func ReservedReason(owner string, a fmt.Stringer) string {
	return fmt.Sprintf("reserved for %s; to free it: underlayctl address release %s", owner, a)
}

// IsPod reports whether an owner is a pod, "namespace/name", rather than the name or the ID of a container.
func IsPod(owner string) bool { return strings.Contains(owner, "/") }

// NamespaceOf returns the namespace of an owner that is a pod; else "".
func NamespaceOf(owner string) string {
	if namespace, _, isPod := strings.Cut(owner, "/"); isPod {
		return namespace
	}
	return ""
}

// IsGenerated reports whether the name of a pod or container is a random one, which no later container has. Kubernetes ends
// the name of a pod of a Deployment, Job or DaemonSet with five characters without vowels. The ID that a runtime makes up
// ends with twelve or more hexadecimal digits.
func IsGenerated(name string) bool {
	if !IsPod(name) {
		return len(name)-len(strings.TrimRight(name, "0123456789abcdef")) >= 12
	}
	const letters = "bcdfghjklmnpqrstvwxz"
	suffix := name[strings.LastIndexAny(name, "/-")+1:]
	return len(suffix) == 5 && strings.HasSuffix(name, "-"+suffix) &&
		strings.Trim(suffix, letters+"2456789") == "" && strings.ContainsAny(suffix, letters) // digits alone are an ordinal
}
