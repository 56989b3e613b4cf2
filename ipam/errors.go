package ipam

import (
	"errors"
	"fmt"
	"math"
	"net/netip"
)

// Error codes of the CNI specification, and our own from 100 on. Package cni has a table of all codes.
const (
	CodeUnsupportedField = 2
	CodeDecode           = 6
	CodeInvalidConfig    = 7
	CodeTryAgainLater    = 11
	CodeAddressInUse     = 102 // by a record of the ledger; cni.CodeConflict: by another machine
	CodeLedger           = 104
	CodeCheck            = 105 // as cni.CodeCheck
)

// FieldError is an invalid value in a configuration or an argument. Path is the path of the field, such as
// "ipam.ranges[0][1].gateway".
type FieldError struct {
	Path string `json:"path"`
	Msg  string `json:"msg"`
	// Code is CodeInvalidConfig unless set.
	Code uint `json:"code,omitempty"`
}

func (e *FieldError) Error() string {
	if e.Path == "" {
		return e.Msg
	}
	return e.Path + ": " + e.Msg
}

// CNICode is the code that the error carries to the runtime.
func (e *FieldError) CNICode() uint {
	if e.Code == 0 {
		return CodeInvalidConfig
	}
	return e.Code
}

// FieldErrorf returns a FieldError with a formatted message.
func FieldErrorf(path, format string, args ...any) *FieldError {
	return &FieldError{Path: path, Msg: fmt.Sprintf(format, args...)}
}

// Counts of the addresses of a range set on this node.
type Counts struct {
	// Usable addresses, in blocks of this node or not; capped at math.MaxInt64.
	Usable uint64 `json:"usable"`
	// InBlocks counts the usable addresses in blocks of this node; all of a local pool.
	InBlocks  uint64 `json:"inBlocks"`
	Allocated uint64 `json:"allocated"`
	Cooldown  uint64 `json:"cooldown"`
	// Reserved counts addresses in cooldown that only their last owner may get.
	Reserved    uint64 `json:"reserved"`
	Quarantined uint64 `json:"quarantined"`
	// UsedOutsidePool counts addresses that the host itself or other networks of this host use.
	UsedOutsidePool uint64 `json:"usedOutsidePool"`
}

// Allocatable counts the addresses that this node can allocate, including those in cooldown; capped at math.MaxInt64.
func (c Counts) Allocatable() uint64 {
	if c.InBlocks >= math.MaxInt64 {
		return math.MaxInt64
	}
	return c.InBlocks - min(c.InBlocks, c.Allocated+c.Reserved+c.Quarantined+c.UsedOutsidePool)
}

// ExhaustedError is returned when a range set has no address left on this node.
type ExhaustedError struct {
	Pool   string
	Ranges string
	Counts Counts
	// Cluster: it is a cluster pool, so the node may be able to claim another block.
	Cluster bool
}

func (e *ExhaustedError) Error() string {
	c := e.Counts
	s := fmt.Sprintf("pool %q has no free address in %s: of %d usable, ", e.Pool, e.Ranges, c.Usable)
	if e.Cluster {
		s += fmt.Sprintf("%d are in blocks of this node, ", c.InBlocks)
	}
	s += fmt.Sprintf("%d are allocated, %d in cooldown, %d reserved for their last owners, %d quarantined, %d used outside the pool on this host",
		c.Allocated, c.Cooldown, c.Reserved, c.Quarantined, c.UsedOutsidePool)
	if !e.Cluster {
		s += "; see: underlayctl address list"
	}
	return s
}

// CNICode asks the runtime to try again later.
func (e *ExhaustedError) CNICode() uint { return CodeTryAgainLater }

// AddressInUseError is returned when an explicitly requested address cannot be allocated.
type AddressInUseError struct {
	Addr netip.Addr
	// Reason completes "requested address 192.0.2.1 is ...", such as "allocated to lan/3f1c/eth0".
	Reason string
}

func (e *AddressInUseError) Error() string {
	return fmt.Sprintf("requested address %s is %s", e.Addr, e.Reason)
}

// CNICode is CodeAddressInUse.
func (e *AddressInUseError) CNICode() uint { return CodeAddressInUse }

// OwnerAddressError is returned for a sticky pool while an earlier container of the owner still has the owner's address. Kubernetes
// starts a pod again before its old container has ended if the pod was deleted with --force.
type OwnerAddressError struct {
	Addr  netip.Addr
	Owner string
	// Attachment that has the address.
	Attachment AttachmentID
}

func (e *OwnerAddressError) Error() string {
	return fmt.Sprintf("address %s of %s is still in use by its earlier container %s; if that does not exist any more, run: underlayctl address release %[1]s",
		e.Addr, e.Owner, e.Attachment.ContainerID)
}

// CNICode asks the runtime to try again later.
func (e *OwnerAddressError) CNICode() uint { return CodeTryAgainLater }

// AskAgentError is returned for a cluster pool if this node has no suitable block, or does not know the pool.
// The client then asks the agent to claim a block.
type AskAgentError struct {
	Pool string
	Err  error
	// ExcludedInPool is the ID of the pool if the node has free addresses, but the request excludes them; else "".
	ExcludedInPool string
	// Fallback: the node has an address, but the cluster may have a better one, which is not in cooldown. The address
	// of the node is used if the agent finds none, or does not answer soon.
	Fallback bool
	// Reserve: the owner reserves its addresses, and the ledger lacks an address that is reserved for this interface of the owner.
	Reserve bool
}

func (e *AskAgentError) Error() string { return e.Err.Error() }
func (e *AskAgentError) Unwrap() error { return e.Err }

// CNICode asks the runtime to try again later.
func (e *AskAgentError) CNICode() uint { return CodeTryAgainLater }

// VLANError is returned if the ranges of this node are in a VLAN, and the attachment is not. A plugin that can attach the
// container to that VLAN repeats the request.
type VLANError struct {
	Pool string
	VLAN int
}

func (e *VLANError) Error() string {
	return fmt.Sprintf("ipam.pool: the ranges of pool %q on this node are in VLAN %d; use the plugin macvlan or ipvlan of underlay without the key vlan, or remove vlan from the ranges", e.Pool, e.VLAN)
}

// CNICode is CodeInvalidConfig.
func (e *VLANError) CNICode() uint { return CodeInvalidConfig }

// ErrNotCounted is returned if the pool has a NamespaceQuota, and the request has no UsedElsewhere. The client then asks the agent.
var ErrNotCounted = errors.New("the addresses of the namespace on other nodes were not counted")

// QuotaError is returned if an allocation would exceed the NamespaceQuota of its pool.
type QuotaError struct {
	Pool, Namespace string
	Used, Quota     int
}

func (e *QuotaError) Error() string {
	return fmt.Sprintf("namespace %q has %d addresses of pool %q, and may have %d; reserved addresses count, too; delete pods, "+
		"StatefulSets or virtual machines of the namespace, or raise spec.quota.perNamespace of the pool", e.Namespace, e.Used, e.Pool, e.Quota)
}

// CNICode asks the runtime to try again later.
func (e *QuotaError) CNICode() uint { return CodeTryAgainLater }

// LedgerError is returned if the ledger cannot be used. Hint is what the operator can do.
type LedgerError struct {
	Path string
	Msg  string
	Hint string
	Err  error
	// Code is CodeLedger unless set.
	Code uint
}

func (e *LedgerError) Error() string {
	s := "ledger " + e.Path + ": " + e.Msg
	if e.Err != nil {
		s += ": " + e.Err.Error()
	}
	if e.Hint != "" {
		s += "; " + e.Hint
	}
	return s
}

func (e *LedgerError) Unwrap() error { return e.Err }

// CNICode is the code that the error carries to the runtime.
func (e *LedgerError) CNICode() uint {
	if e.Code == 0 {
		return CodeLedger
	}
	return e.Code
}
