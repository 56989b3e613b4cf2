// Package ipam is the domain of address management, without any I/O: pools and ranges,
// attachments, the records of addresses and their states, and the requests that a plugin
// makes. Package ledger stores them.
package ipam

import (
	"net/netip"
	"time"
)

// AttachmentID identifies an attachment as the CNI specification defines it: an interface of a
// container on a network. All three fields are required.
type AttachmentID struct {
	Network     string `json:"network"`
	ContainerID string `json:"containerID"`
	IfName      string `json:"ifName"`
}

func (a AttachmentID) String() string { return a.Network + "/" + a.ContainerID + "/" + a.IfName }

// Netns identifies a network namespace. Path, Dev and Inode are not enough: after the namespace
// is deleted, the kernel reuses the inode, and a runtime may reuse the path.
type Netns struct {
	Path  string `json:"path,omitempty"`
	Dev   uint64 `json:"dev,omitempty"`
	Inode uint64 `json:"inode,omitempty"`
	// Cookie is unique within one boot; 0 if the kernel does not provide it (before Linux 5.14).
	Cookie uint64 `json:"cookie,omitempty"`
}

// State of an address. An address without a record is free.
type State string

const (
	// Allocated: in use by AddressRecord.Attachment.
	Allocated State = "allocated"
	// Cooldown: released. Until AddressRecord.Until the address is kept for its last owner. Others get
	// it only if the pool has no free address; the address whose cooldown ends first is used first.
	Cooldown State = "cooldown"
	// Quarantined: another machine on the network, or this host, uses the address. It is not allocated before
	// AddressRecord.Until.
	Quarantined State = "quarantined"
	// Reserved is no state of a record, only one of AddressRecord.ShownState.
	Reserved State = "reserved"
)

// AddressRecord is what the ledger keeps of an address that is not free.
type AddressRecord struct {
	// Pool is the name of the pool. A local pool has the name of its network.
	Pool string `json:"pool"`
	// PoolUID is the UID of a cluster pool; "" for a local pool.
	PoolUID string `json:"poolUID,omitempty"`
	// Tenant of the pool. An address has one record for each tenant.
	Tenant string `json:"tenant,omitempty"`
	// Address with the length of its subnet.
	Address netip.Prefix `json:"address"`
	// Gateway of the subnet; the zero value means none.
	Gateway netip.Addr `json:"gateway,omitzero"`
	State   State      `json:"state,omitempty"`
	// Attachment that uses the address, or used it last.
	Attachment AttachmentID `json:"attachment,omitzero"`
	// Owner is the pod ("namespace/name"). If the runtime names none, it is the name of the container in a sticky pool;
	// else the container ID in a cluster pool, and "" in a local one.
	Owner string `json:"owner,omitempty"`
	// MAC of the interface; "" if the ledger does not know it.
	MAC string `json:"mac,omitempty"`
	// Since is when State began.
	Since time.Time `json:"since,omitzero"`
	// Until is when Cooldown or Quarantined ends. It is zero in state Allocated, and for a reservation of a cluster pool, which
	// the controller ends.
	Until time.Time `json:"until,omitzero"`
	// Reservation for Owner. In state Cooldown, no other interface gets the address before Until.
	Reservation Reservation `json:"reservation,omitzero"`
	// Role, only in state Allocated.
	Role Role `json:"role,omitempty"`
	// Reason why the address is quarantined.
	Reason string `json:"reason,omitempty"`
	// Requested: the attachment requested this very address.
	Requested bool `json:"requested,omitempty"`
	// LeaseEnd is when the lease of an allocated address ends, if it is from a DHCP server.
	LeaseEnd time.Time `json:"leaseEnd,omitzero"`
}

// Expired reports whether the cooldown or quarantine of an address is over. It also ends if the
// clock was set back by more than its duration, because a wrong clock must not block an address for
// longer.
func (r AddressRecord) Expired(now time.Time) bool {
	if r.State != Cooldown && r.State != Quarantined || r.Until.IsZero() {
		return false
	}
	return !now.Before(r.Until) || r.Since.Sub(now) > r.Until.Sub(r.Since)
}

// ShownState returns the state for people and metrics. They tell a reservation from a cooldown, in which others may get the address.
func (r AddressRecord) ShownState() State {
	if r.State == Cooldown && !r.Reservation.IsZero() {
		return Reserved
	}
	return r.State
}

// Description returns the state as text, such as "allocated to lan/3f1c/eth0".
func (r AddressRecord) Description() string {
	switch {
	case r.State == "":
		return "free"
	case r.State == Allocated:
		return "allocated to " + r.Attachment.String()
	case r.Reason != "":
		return string(r.State) + ": " + r.Reason
	case !r.Reservation.IsZero():
		return "reserved for " + r.Owner
	}
	return string(r.State)
}

// SharedResources are the host's resources that an attachment shares with others: links, the mode of
// the parent, a Network object, a VXLAN segment, the eBPF programs of package guard. Links are deleted after their last user.
type SharedResources struct {
	// Parent interface by name.
	Parent string `json:"parent,omitempty"`
	// VLAN is the ID of the sub-interface that is created on Parent; 0 means none.
	VLAN int `json:"vlan,omitempty"`
	// HostAccess: the host reaches the attachment through the host shim on Parent, or on its VLAN
	// sub-interface.
	HostAccess bool `json:"hostAccess,omitempty"`
	// ParentMode is the setting that all links on the parent share, such as "ipvlan mode l3, flag
	// bridge"; "" if each link has its own setting.
	ParentMode string `json:"parentMode,omitempty"`
	// NetworkObject is the name of the datastore.Network that the attachment uses; "" for none.
	NetworkObject string `json:"networkObject,omitempty"`
	// Masquerade: packets of the attachment that leave the network get an address of this host as their source (SNAT).
	Masquerade bool `json:"masquerade,omitempty"`
	// KeepsSegment: the attachment creates the links of Segment, and they exist as long as it does. An
	// attachment that merely has its parent in the segment does not set it.
	KeepsSegment bool `json:"keepsSegment,omitempty"`
	// Segment that the attachment is in.
	Segment Segment `json:"segment,omitzero"`
	// Guard: the programs of package guard connect the attachment.
	Guard bool `json:"guard,omitempty"`
}

// UsesSharedLink reports whether the attachment uses a link that is deleted with its last user.
func (s SharedResources) UsesSharedLink() bool {
	return s.VLAN != 0 || s.HostAccess || s.KeepsSegment
}

// IsEmpty reports whether nothing is shared; Parent and Masquerade alone do not count.
func (s SharedResources) IsEmpty() bool {
	return !s.UsesSharedLink() && s.ParentMode == "" && s.NetworkObject == "" && s.Segment == Segment{} && !s.Guard
}

const (
	// MaxVNI is the highest VNI.
	MaxVNI = 1<<24 - 1
	// DefaultVXLANPort is the default UDP port of VXLAN in the Linux kernel. That of RFC 7348 is 4789.
	DefaultVXLANPort = 8472
)

// Segment is a VXLAN segment; the zero value is none.
type Segment struct {
	// VNI, 1 to MaxVNI.
	VNI int `json:"vni,omitempty"`
	// Port is the UDP port; 0 unless SharedResources.KeepsSegment is set.
	Port int `json:"port,omitempty"`
}

// AttachmentRecord is what the ledger keeps of an attachment. It exists for every attachment that
// has an address or shares something.
type AttachmentRecord struct {
	Attachment AttachmentID `json:"attachment"`
	// Runtime is the name of the program that called the plugin. A CNI GC releases attachments of
	// other runtimes only if their namespace is gone.
	Runtime string `json:"runtime,omitempty"`
	Netns   Netns  `json:"netns,omitzero"`
	Owner   string `json:"owner,omitempty"`
	// PodUID distinguishes Owner from an earlier pod of the same name; "" if the runtime passes none.
	PodUID string          `json:"podUID,omitempty"`
	MAC    string          `json:"mac,omitempty"`
	Shared SharedResources `json:"shared,omitzero"`
	// Machine that uses the interface; zero for a container.
	Machine Machine `json:"machine,omitzero"`
	// Lease is nil unless the address is from a DHCP server. Addresses has it while the lease is bound.
	Lease *Lease `json:"lease,omitempty"`
	// Pool, PoolUID and Tenant of the addresses; see AddressRecord.
	Pool    string `json:"pool,omitempty"`
	PoolUID string `json:"poolUID,omitempty"`
	Tenant  string `json:"tenant,omitempty"`
	// Addresses in the order of the pool's range sets.
	Addresses []netip.Addr `json:"addresses,omitempty"`
	Since     time.Time    `json:"since"`
	// ConflictDetectionOff: the configuration has "conflictDetection": "off".
	ConflictDetectionOff bool    `json:"conflictDetectionOff,omitempty"`
	Derived              Derived `json:"derived,omitzero"`
	// NetworkRevision is the key networkRevision of the configuration, and PoolVLAN was Pool.VLAN. A ledger that was rebuilt
	// knows neither.
	NetworkRevision string `json:"networkRevision,omitempty"`
	PoolVLAN        int    `json:"poolVLAN,omitempty"`
	// NetnsMissingSince is when the namespace was first found missing.
	NetnsMissingSince time.Time `json:"netnsMissingSince,omitzero"`
}

// Derived is what an ADD has taken from the host and the cluster. The agent keeps it up to date in the running container,
// and then writes the new values here. By them it tells its own settings from those of the container's owner. A ledger that
// was rebuilt does not have them.
type Derived struct {
	// Parent is the master, and Bridge that of hostgw; "" for none.
	Parent string `json:"parent,omitempty"`
	Bridge string `json:"bridge,omitempty"`
	// MTUOf is the interface of the host, by any of its names, whose MTU the link takes; "" if mtu is configured. MTU is
	// the last one that it took, in bytes. OwnMTU is a lower one that somebody else has set, which is not exceeded.
	MTUOf  string `json:"mtuOf,omitempty"`
	MTU    int    `json:"mtu,omitempty"`
	OwnMTU int    `json:"ownMTU,omitempty"`
	// PoolRoutes: the container has the routes of its cluster pool, which were Routes. Replaced are the destinations of
	// those that the pool has lost or changed since the ADD.
	PoolRoutes bool           `json:"poolRoutes,omitempty"`
	Routes     []Route        `json:"routes,omitempty"`
	Replaced   []netip.Prefix `json:"replaced,omitempty"`
	// Gateways has that of each address at the ADD, if PoolRoutes is set. They do not change.
	Gateways []netip.Addr `json:"gateways,omitempty"`
	// ReachesHost: the container has hostAccess or services. HostAddresses are those that the parent had.
	ReachesHost   bool         `json:"reachesHost,omitempty"`
	HostAddresses []netip.Addr `json:"hostAddresses,omitempty"`
	// Services is the revision of the list of prefixes that the container reaches through the host; "" for none. These routes
	// avoid the subnets of its other interfaces, of which it had OtherInterfaces.
	Services        string `json:"services,omitempty"`
	OtherInterfaces int    `json:"otherInterfaces,omitempty"`
}

// SameVersion reports whether two records were written by the same ADD.
func (r AttachmentRecord) SameVersion(o AttachmentRecord) bool {
	return r.Attachment == o.Attachment && r.Since.Equal(o.Since) && r.Netns == o.Netns
}

// HistoryEntry is a period in which an attachment had an address.
type HistoryEntry struct {
	Address    netip.Addr   `json:"address"`
	Pool       string       `json:"pool"`
	Tenant     string       `json:"tenant,omitempty"`
	Attachment AttachmentID `json:"attachment"`
	Owner      string       `json:"owner,omitempty"`
	MAC        string       `json:"mac,omitempty"`
	// Netns is the path of the namespace.
	Netns string `json:"netns,omitempty"`
	// Since is the begin of the period, or of the audit log if the period is older.
	Since time.Time `json:"since"`
	// Until is the end of the period; zero if the attachment still has the address.
	Until time.Time `json:"until,omitzero"`
}
