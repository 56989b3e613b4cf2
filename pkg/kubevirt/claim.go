package kubevirt

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// Claim is an IPAMClaim of the Network Plumbing Working Group. A pod names one of its namespace by ipam-claim-reference in its
// selection of a network. KubeVirt's ipam-extensions creates one for each network of a machine that has allowPersistentIPs.
type Claim struct {
	metav1.ObjectMeta `json:"metadata"`
	Spec              struct {
		// Network is the name in the CNI configuration. Interface is that of the pod; ipam-extensions leaves it empty.
		Network   string `json:"network"`
		Interface string `json:"interface"`
	} `json:"spec"`
	Status ClaimStatus `json:"status"`
}

// ClaimStatus is written by the controller.
type ClaimStatus struct {
	// IPs have prefix lengths.
	IPs        []string           `json:"ips"`
	OwnerPod   *OwnerPod          `json:"ownerPod,omitempty"`
	Conditions []metav1.Condition `json:"conditions,omitempty"`
}

// OwnerPod is the pod that has the addresses of a claim.
type OwnerPod struct {
	Name string `json:"name,omitempty"`
}

// Machine returns the name of the machine that owns the claim; "" if none does.
func (c *Claim) Machine() string {
	for _, r := range c.OwnerReferences {
		if isKind(r, MachineKind) || isKind(r, InstanceKind) {
			return r.Name
		}
	}
	return ""
}
