// Package kubevirt has what the agent and the controller read of KubeVirt 1.9 and of IPAMClaims: names, and types with only
// those fields. The module kubevirt.io/api would bring three more modules for twenty fields. The package has no I/O.
//
// A machine runs in a launcher pod. KubeVirt writes its objects in this order:
//
//	start      the Instance, without a node; the launcher (ADD); when that is ready, Instance.Status.NodeName
//	migration  the Migration; a second launcher with MigrationLabel (ADD); when that is ready, Instance.Status.MigrationState;
//	           the guest moves and sends RARP; TargetNodeDomainReadyTimestamp; NodeName; the phase Succeeded; the first launcher ends (DEL)
//	failure    MigrationState.Failed, if there is a state yet; the phase Failed; the second launcher ends (DEL)
package kubevirt

import (
	"strings"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/util/validation"

	"github.com/underlay-cni/underlay/ipam"
)

// Group is the API group of KubeVirt.
const Group = "kubevirt.io"

// The resources. A cluster may lack their definitions, or get them at any time.
var (
	MachineResource   = schema.GroupVersionResource{Group: Group, Version: "v1", Resource: "virtualmachines"}
	InstanceResource  = schema.GroupVersionResource{Group: Group, Version: "v1", Resource: "virtualmachineinstances"}
	MigrationResource = schema.GroupVersionResource{Group: Group, Version: "v1", Resource: "virtualmachineinstancemigrations"}
	ClaimResource     = schema.GroupVersionResource{Group: "k8s.cni.cncf.io", Version: "v1alpha1", Resource: "ipamclaims"}
)

// The kinds that owner references name.
const (
	MachineKind  = "VirtualMachine"
	InstanceKind = "VirtualMachineInstance"
)

// Decode returns an object of a dynamic client as one of the types of this package.
func Decode[T Instance | Migration | Claim](u *unstructured.Unstructured) (*T, error) {
	o := new(T)
	return o, runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, o)
}

// MachineOwner returns the owner of the reservations of a machine; see ipam.OwnerVirtualMachine.
func MachineOwner(namespace, name string) string {
	return ipam.Machine{Name: namespace + "/" + name}.Owner()
}

// ClaimOwner returns the owner of the reservations of an IPAMClaim; see ipam.OwnerIPAMClaim.
func ClaimOwner(namespace, name string) string { return namespace + "/ipamclaim/" + name }

// ParseOwner is the reverse of MachineOwner and ClaimOwner. kind is "" for other owners, and for names that no object can have.
func ParseOwner(owner string) (kind ipam.OwnerKind, namespace, name string) {
	namespace, rest, _ := strings.Cut(owner, "/")
	resource, name, _ := strings.Cut(rest, "/")
	switch {
	case len(validation.IsDNS1123Label(namespace))+len(validation.IsDNS1123Subdomain(name)) > 0:
	case resource == "vm":
		return ipam.OwnerVirtualMachine, namespace, name
	case resource == "ipamclaim":
		return ipam.OwnerIPAMClaim, namespace, name
	}
	return "", "", ""
}
