package ipam

// Applicant is about to get addresses of a pool that has a NamespaceQuota.
type Applicant struct {
	// Owner is a pod, "namespace/name", or the owner for which it would reserve the addresses.
	Owner string `json:"owner"`
	// Interface is that of the reservation; "" if the pod makes none.
	Interface string `json:"interface,omitempty"`
}

// AlreadyReserved takes the place of AllocateRequest.UsedElsewhere if the Applicant has a reservation. It takes no further
// address, so it starts and migrates whatever the quota is.
const AlreadyReserved = -1
