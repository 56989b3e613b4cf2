package ipam

import "strings"

// Machine is the virtual machine whose guest uses an interface of a pod, with the pod's addresses and MAC. The zero value is none.
type Machine struct {
	// Name of the VirtualMachineInstance, "namespace/name", and its UID. Both pods of a live migration have the same.
	Name string `json:"name"`
	UID  string `json:"uid"`
	// Migration is the name of the live migration for which the pod was created; "" if the machine was started in the pod.
	Migration string `json:"migration,omitempty"`
	// Standby: the pod is the target of that migration, and the machine does not run in it yet.
	Standby bool `json:"standby,omitempty"`
}

// IsZero reports whether there is no machine.
func (m Machine) IsZero() bool { return m.UID == "" }

// Owner returns the name under which a machine owns addresses: namespace/vm/name.
func (m Machine) Owner() string { return strings.Replace(m.Name, "/", "/vm/", 1) }

// IsLauncher reports whether a pod, "namespace/name", has the name of one in which KubeVirt runs a machine.
func IsLauncher(pod string) bool { return strings.Contains(pod, "/virt-launcher-") }

// Role of an allocated address in a live migration; "" for none.
type Role string

const (
	// RoleStandby: the machine does not run in the pod yet.
	RoleStandby Role = "standby"
	// RoleTakesOver: it does, and this node has yet to become the holder of the block.
	RoleTakesOver Role = "takesOver"
)
