package ipam

import "net/netip"

// AllocateRequest asks for one address from each range set of a pool, and records what the
// attachment shares, in one transaction.
type AllocateRequest struct {
	Attachment AttachmentID
	// Pool of the network configuration. If it has no range sets, only Shared is recorded.
	Pool Pool
	// ClusterPool is the name of the cluster pool to allocate from; "" to allocate from Pool.
	ClusterPool string
	// Leased: the agent will get the address from a DHCP server. The record waits for it, with an empty Lease.
	Leased bool
	// Routes of the configuration, with ClusterPool; see Pool.RoutesOf.
	Routes []Route
	// Addresses that were explicitly requested, at most one for each range set. For the other range sets, the
	// ledger chooses.
	Addresses []netip.Addr
	// Paths of the fields in which Addresses were requested, for errors; default "ips[0]" and so on.
	Paths []string
	// Exclude lists addresses that must not be allocated although they have no record: those of the host.
	Exclude []netip.Addr
	// MAC of the interface, unless it depends on the address.
	MAC string
	// MACPrefix, if MAC is "", is the prefix of a MAC that is derived from the address; see DeriveMAC. MACSeed
	// makes MACs differ between hosts that allocate the same address by mistake.
	MACPrefix string
	MACSeed   string
	Owner     string
	// Name under which the container returns; "" if it does not. A sticky pool reserves the addresses for it, as their Owner.
	Name string
	// Kind of the owner with that Name, if the agent was asked for it before the allocation. A virtual machine and an
	// IPAMClaim reserve their addresses in any flat cluster pool.
	Kind OwnerKind
	// Machine is recorded. With Standby, the attachment gets the addresses that the machine has on another node.
	Machine Machine
	PodUID  string
	Runtime string
	Netns   Netns
	Shared  SharedResources
	// ConflictDetectionOff is recorded; see AttachmentRecord.
	ConflictDetectionOff bool
	// Derived is recorded. With PoolRoutes, the ledger sets its Routes.
	Derived Derived
	// NetworkRevision is recorded; see AttachmentRecord.
	NetworkRevision string
	// VLAN that the attachment is in; 0 for none. It has to be that of the pool, if the pool has one.
	VLAN int
	// UsedElsewhere is how many addresses of the pool the namespace of Owner has reserved, or uses on other nodes; or
	// AlreadyReserved. It is nil until the client has asked the agent.
	UsedElsewhere *int
	// AgentAsked: the client has already asked the agent for this request, whether or not the agent answered.
	AgentAsked bool
}

// SetPool sets the pool and the routes of a configuration.
func (r *AllocateRequest) SetPool(c Config) {
	r.Pool, r.ClusterPool, r.Leased = c.Pool, c.ClusterPool, c.DHCP != nil
	if c.ClusterPool != "" {
		r.Routes = c.Routes
	}
}

// Allocation is what an attachment has after an AllocateRequest.
type Allocation struct {
	// Record of the attachment; zero if there was nothing to record.
	Record AttachmentRecord
	// Addresses, one for each range set, in its order.
	Addresses []Address
	// Routes of a cluster pool.
	Routes []Route
	// Returned: an address was reserved for the owner, which has used it before. Another ADD gets the same one.
	Returned bool
	// Existing: the attachment already had these addresses, and Previous is zero. The rest of its record may have
	// changed. A failed ADD must keep the addresses.
	Existing bool
	// SameMode and OtherMode are other attachments on the same parent and VLAN, if Shared has a ParentMode: up to
	// four with the same mode, and up to four with each other mode.
	SameMode, OtherMode []AttachmentRecord
	// Previous is the former record of the attachment, if it used shared links that it no longer uses. The caller
	// deletes the links that have no other user.
	Previous AttachmentRecord
	// LedgerReplaced reports whether the ledger file was deleted or replaced after the allocation. A new ledger
	// contains only what was found in the kernel, so an ADD calls it after its link has an alias and addresses, and
	// fails if it is true.
	LedgerReplaced func() bool
}

// Address of an allocation.
type Address struct {
	// Prefix is the address with the length of its subnet.
	Prefix  netip.Prefix `json:"prefix"`
	Gateway netip.Addr   `json:"gateway,omitzero"`
	// Subnet is the subnet of a routed pool, if Prefix has the length of a block; otherwise zero.
	Subnet netip.Prefix `json:"subnet,omitzero"`
}

// ReleaseRequest releases everything that an attachment has. A missing record is not an error.
type ReleaseRequest struct {
	Attachment AttachmentID
	// Expected, unless zero, is the version of the record that is released. If the record has changed, Release
	// returns ErrChanged.
	Expected AttachmentRecord
	// Rollback: the addresses were never in use, so they need no cooldown.
	Rollback bool
	// Conflicts are the addresses to quarantine.
	Conflicts []Conflict
}

// Conflict is an address of an attachment that another machine on the network uses.
type Conflict struct {
	Address netip.Addr
	// Reason as text, such as "02:00:00:00:00:01 answers for it".
	Reason string
}

// DiscoveredAttachment is an attachment that was found in the kernel, or that another IPAM plugin has recorded.
type DiscoveredAttachment struct {
	// Attachment is zero for addresses in Netns whose attachment is not known.
	Attachment AttachmentID    `json:"attachment,omitzero"`
	Pool       string          `json:"pool,omitempty"`
	Tenant     string          `json:"tenant,omitempty"`
	Runtime    string          `json:"runtime,omitempty"`
	Netns      Netns           `json:"netns,omitzero"`
	Owner      string          `json:"owner,omitempty"`
	MAC        string          `json:"mac,omitempty"`
	Shared     SharedResources `json:"shared,omitzero"`
	Addresses  []Address       `json:"addresses,omitempty"`
}
