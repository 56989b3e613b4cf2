package ipam

import (
	"encoding/json"
	"fmt"
	"time"
)

// NetworkState is what the agent has done for a network on this node.
type NetworkState struct {
	Tenant string `json:"tenant,omitempty"`
	// VNI and UDP port of a network over VXLAN; 0 for other networks, or if they are not known yet.
	VNI  int `json:"vni,omitempty"`
	Port int `json:"port,omitempty"`
	// Ready: the node reaches the other nodes of the network, and they reach its containers.
	Ready bool `json:"ready"`
	// MasqueradeReady: packets that leave the network get an address of this host as their source (SNAT).
	MasqueradeReady bool `json:"masqueradeReady"`
	// AnnouncedPool is the UID of the pool whose blocks the agent announces to routers; "" if it announces none.
	AnnouncedPool string `json:"announcedPool,omitempty"`
	// Reason why Ready or MasqueradeReady is false.
	Reason string `json:"reason,omitempty"`
	// Excluded: the nodeSelector of the network does not select this node.
	Excluded bool `json:"excluded,omitempty"`
}

// ExcludedReason says that the nodeSelector of a network does not select this node, and what to do.
func ExcludedReason(network string) string {
	return fmt.Sprintf("spec.nodeSelector of network %q does not select this node; use another node, or change the selector or the labels of the node", network)
}

// PodRecord is what the ledger keeps of a pod's container that has secondary networks, once all of them are attached.
type PodRecord struct {
	ContainerID string `json:"containerID"`
	// Pod is namespace/name. UID distinguishes it from an earlier pod of this name; "" if the runtime passes none.
	Pod   string    `json:"pod"`
	UID   string    `json:"uid,omitempty"`
	Since time.Time `json:"since"`
	// Interfaces of the pod, that of its primary network first.
	Interfaces []PodInterface `json:"interfaces"`
}

// PodInterface is an interface of a pod, which any plugin may have made.
type PodInterface struct {
	// Network is namespace/name of the NetworkAttachmentDefinition, or the name of the primary network.
	Network string `json:"network"`
	IfName  string `json:"ifName"`
	// Result of the ADD, in any version of the CNI specification.
	Result json.RawMessage `json:"result"`
}
