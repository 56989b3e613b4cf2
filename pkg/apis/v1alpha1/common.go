package v1alpha1

// IP is an IPv4 or IPv6 address, such as 192.0.2.1.
//
// +kubebuilder:validation:MaxLength=45
// +kubebuilder:validation:XValidation:rule="isIP(self)",message="must be an IP address such as 192.0.2.1"
type IP string

// CIDR is an IPv4 or IPv6 prefix without host bits, such as 192.0.2.0/24.
//
// +kubebuilder:validation:MaxLength=49
// +kubebuilder:validation:XValidation:rule="isCIDR(self) && cidr(self) == cidr(self).masked()",message="must be a prefix without host bits, such as 192.0.2.0/24"
type CIDR string

// MAC is an Ethernet address, such as 02:00:00:00:00:01.
//
// +kubebuilder:validation:Pattern=`^[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}$`
type MAC string

// Duration is a length of time in the units h, m, s and ms, such as 30s or 1h30m.
//
// +kubebuilder:validation:MaxLength=32
// +kubebuilder:validation:Pattern=`^([0-9]{1,6}(h|m|s|ms)){1,4}$`
type Duration string

// Name is that of another object, or of a tenant.
//
// +kubebuilder:validation:MaxLength=63
// +kubebuilder:validation:Pattern=`^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$`
type Name string

// InterfaceName is the name or an alternative name of a network interface of the nodes.
//
// +kubebuilder:validation:MaxLength=127
// +kubebuilder:validation:Pattern=`^[^/:\s\x00]+$`
type InterfaceName string

// VLAN is an IEEE 802.1Q VLAN ID.
//
// +kubebuilder:validation:Minimum=1
// +kubebuilder:validation:Maximum=4094
type VLAN int32

// VNI is a VXLAN network identifier (RFC 7348).
//
// +kubebuilder:validation:Minimum=1
// +kubebuilder:validation:Maximum=16777215
type VNI int32

// Port is a UDP port.
//
// +kubebuilder:validation:Minimum=1
// +kubebuilder:validation:Maximum=65535
type Port int32

// ConditionReady is the type of the condition which says that pods can use an IPPool or a Network.
const ConditionReady = "Ready"

// ConditionRemovedAddressesInUse is the type and the reason of a condition that an IPPool has while containers use addresses
// which a change has taken from it.
const ConditionRemovedAddressesInUse = "RemovedAddressesInUse"

// ConditionQuotaExceeded is the type and the reason of a condition that an IPPool has while more addresses are taken than its
// quota allows: the quota was lowered, or nodes have taken the last addresses at the same moment.
const ConditionQuotaExceeded = "QuotaExceeded"

// ConditionNotReserved is the type and the reason of a condition that a sticky IPPool has while owners run with addresses that
// they got before it was sticky.
const ConditionNotReserved = "NotReserved"

// ConditionClientAddressPreserved is the type of a condition of a macvlan or ipvlan Network whose pods reach Services. It says
// whether a server sees the address of the client pod. It has no effect on ConditionReady.
const ConditionClientAddressPreserved = "ClientAddressPreserved"

// Reasons of ConditionClientAddressPreserved.
const (
	// ReasonPreserved is the reason with the status True.
	ReasonPreserved = "Preserved"
	// ReasonMasqueraded: on one node at least, clients get the address of that node.
	ReasonMasqueraded = "Masqueraded"
)

// Reasons of ConditionReady.
const (
	// ReasonReady is the only reason with the status True.
	ReasonReady = "Ready"
	// ReasonInvalid: the specification has a fault that the schema cannot find.
	ReasonInvalid = "Invalid"
	// ReasonDeleting: the object is deleted as soon as nothing uses it.
	ReasonDeleting = "Deleting"
	// ReasonOverlap: an older pool has some of the addresses.
	ReasonOverlap = "Overlap"
	// ReasonQuotaTooSmall: the quota of a pool is less than one block of each family.
	ReasonQuotaTooSmall = "QuotaTooSmall"
	// ReasonGatewayInUse: a gateway of a pool is the address of a running container.
	ReasonGatewayInUse = "GatewayInUse"
	// ReasonPoolNotReady: the pool of a network is missing, is not ready, or does not fit the network.
	ReasonPoolNotReady = "PoolNotReady"
	// ReasonVNIPending: no VNI has been allocated yet.
	ReasonVNIPending = "VNIPending"
	// ReasonVNIInUse: an older network has the VNI.
	ReasonVNIInUse = "VNIInUse"
	// ReasonNoNodeReady: the network works on none of the nodes that it selects.
	ReasonNoNodeReady = "NoNodeReady"
	// ReasonDefinitionFailed: no NetworkAttachmentDefinition of the network could be written.
	ReasonDefinitionFailed = "DefinitionFailed"
)
