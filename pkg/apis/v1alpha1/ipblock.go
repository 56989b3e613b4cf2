package v1alpha1

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// PoolLabel of an IPBlock has the name of its pool.
const PoolLabel = Group + "/pool"

// IPBlock is a part of an IPPool that one node holds: by default one address of a Flat pool. Its name consists of the name
// of the pool and the address, so that two nodes cannot create the same block. Agents write these objects. After a change
// by hand, two containers may get the same address.
//
// +kubebuilder:object:root=true
// +kubebuilder:resource:scope=Cluster,shortName=ipb,categories=underlay
// +kubebuilder:metadata:annotations={"helm.sh/resource-policy=keep","argocd.argoproj.io/sync-options=Prune=false"}
// +kubebuilder:selectablefield:JSONPath=`.spec.poolUID`
// +kubebuilder:selectablefield:JSONPath=`.spec.node`
// +kubebuilder:selectablefield:JSONPath=`.spec.standby`
// +kubebuilder:selectablefield:JSONPath=`.spec.owner`
// +kubebuilder:selectablefield:JSONPath=`.spec.namespace`
// +kubebuilder:printcolumn:name=Pool,type=string,JSONPath=`.spec.pool`
// +kubebuilder:printcolumn:name=CIDR,type=string,JSONPath=`.spec.cidr`
// +kubebuilder:printcolumn:name=Node,type=string,JSONPath=`.spec.node`
// +kubebuilder:printcolumn:name=In use,type=boolean,JSONPath=`.spec.inUse`
// +kubebuilder:printcolumn:name=Owner,type=string,JSONPath=`.spec.owner`
// +kubebuilder:printcolumn:name=Standby,type=string,JSONPath=`.spec.standby`,priority=1
// +kubebuilder:printcolumn:name=Reserved,type=string,JSONPath=`.spec.reservation.interface`,priority=1
// +kubebuilder:printcolumn:name=MAC,type=string,JSONPath=`.spec.mac`,priority=1
// +kubebuilder:printcolumn:name=Age,type=date,JSONPath=`.metadata.creationTimestamp`
type IPBlock struct {
	metav1.TypeMeta `json:",inline"`
	// +optional
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec IPBlockSpec `json:"spec"`
}

// IPBlockList is a list of blocks.
//
// +kubebuilder:object:root=true
type IPBlockList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`
	Items           []IPBlock `json:"items"`
}

// IPBlockSpec says who has a block.
//
// +kubebuilder:validation:XValidation:rule="has(self.node) || has(self.reservation)",fieldPath=".node",reason=FieldValueRequired,message="a block has a node, or is reserved for an owner"
// +kubebuilder:validation:XValidation:rule="!has(self.reservation) || has(self.owner)",fieldPath=".owner",reason=FieldValueRequired,message="a reservation needs an owner"
// +kubebuilder:validation:XValidation:rule="!has(self.standby) || has(self.node) && self.node != self.standby && self.?reservation.?instance.hasValue()",fieldPath=".standby",message="a standby needs another node that holds the block for a virtual machine"
type IPBlockSpec struct {
	// Pool is the name of the IPPool.
	Pool Name `json:"pool"`

	// PoolUID tells the pool from an earlier one of that name.
	// +kubebuilder:validation:MinLength=1
	PoolUID string `json:"poolUID"`

	// CIDR has the addresses of the block.
	CIDR CIDR `json:"cidr"`

	// Node that holds the block. A block without one is reserved for its owner.
	// +optional
	Node string `json:"node,omitempty"`

	// Standby is the other node of a live migration, on which a pod of the same virtual machine has the address: the target
	// until the machine runs there, and then the source until its pod has ended. It gets the block when the node releases it.
	// +optional
	Standby string `json:"standby,omitempty"`

	// StandbyReleaseRequested is true if the standby was removed from the cluster. If it still runs, it clears the field.
	// +optional
	StandbyReleaseRequested bool `json:"standbyReleaseRequested,omitempty"`

	// Ledger is the ID of the node's ledger that claimed the block. After a boot, the node's new ledger adopts the block
	// before it allocates from it.
	// +optional
	Ledger string `json:"ledger,omitempty"`

	// Owner is the pod (namespace/name) or container that uses the address, had it last, or for which it is reserved. Only
	// a block of one address has one.
	// +optional
	Owner string `json:"owner,omitempty"`

	// Namespace of the owner, if that is a pod. Agents select by it to count the addresses of a namespace.
	// +optional
	Namespace string `json:"namespace,omitempty"`

	// InUse is true if a container uses an address of the block, or one is quarantined.
	// +optional
	InUse bool `json:"inUse,omitempty"`

	// MAC of the interface that uses the address. Only a block of one address has one.
	// +optional
	MAC MAC `json:"mac,omitempty"`

	// Reservation keeps the address for the owner, also while no node holds the block.
	// +optional
	Reservation *Reservation `json:"reservation,omitempty"`

	// ReservedAt is when a node last released the block, which has been only reserved since.
	// +optional
	ReservedAt *metav1.MicroTime `json:"reservedAt,omitempty"`

	// ReleaseRequestedAt is when the node was asked to release the block, because it was removed, or does not use the
	// address. A node that uses the block clears the field.
	// +optional
	ReleaseRequestedAt *metav1.MicroTime `json:"releaseRequestedAt,omitempty"`
}

// Reservation ties an address to one interface of its owner.
type Reservation struct {
	// Kind of the owner. StatefulSet is an ordinal of a StatefulSet, named as its pod: the controller ends the reservation when
	// the StatefulSet no longer has that ordinal. Name is the name of a container: it does so after stickyFor of the pool.
	// +kubebuilder:validation:Enum=StatefulSet;VirtualMachine;IPAMClaim;Name
	Kind string `json:"kind"`

	// Interface is the name of the interface in the container.
	// +kubebuilder:validation:MinLength=1
	Interface string `json:"interface"`

	// MAC that the interface gets, unless it requests or inherits one.
	// +optional
	MAC MAC `json:"mac,omitempty"`

	// Instance is the UID of the VirtualMachineInstance that has the address, or had it last. Only its pods may have the
	// address at the same time.
	// +optional
	Instance string `json:"instance,omitempty"`

	// Used is true once a container of the owner has ended that had the address. Before, the owner gets another address if
	// conflict detection finds this one in use.
	// +optional
	Used bool `json:"used,omitempty"`
}
