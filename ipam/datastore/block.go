package datastore

import (
	"context"
	"encoding/json"
	"net"
	"net/netip"
	"strconv"
	"strings"
	"time"
	"unique"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// NodeID identifies a node across reboots: the name of the Kubernetes Node, or else the UUID of the hardware or the
// machine ID.
type NodeID string

// Block is a range of addresses of a pool that one node holds. Its name consists of pool and CIDR (BlockName), so that two
// nodes cannot create the same block.
type Block struct {
	Meta
	BlockSpec
}

// BlockSpec is a v1alpha1.IPBlockSpec with parsed values. It is comparable.
type BlockSpec struct {
	// Pool is the UID of the pool, and PoolName its name.
	Pool     string `json:"poolUID"`
	PoolName string `json:"pool"`
	// CIDR of the block. Its prefix length is the pool's block size: by default a single address in a flat pool.
	CIDR netip.Prefix `json:"cidr"`
	// Node that holds the block; "" if the block is reserved for Owner.
	Node NodeID `json:"node,omitempty"`
	// Standby is the other node of a live migration; "" for none. A block with one has a Node, and Reservation.Instance.
	Standby NodeID `json:"standby,omitempty"`
	// Ledger is the ID of the node's ledger that claimed the block. After a boot, the new ledger of the node adopts the
	// block by a compare-and-swap before it allocates from it.
	Ledger string `json:"ledger,omitempty"`
	// Owner of the address, only for a block of one address: the pod ("namespace/name") or container that uses it, had it
	// last, or for which it is reserved.
	Owner string `json:"owner,omitempty"`
	// InUse: a container uses an address of the block, or one is quarantined.
	InUse bool `json:"inUse,omitempty"`
	// StandbyReleaseRequested is for the Standby what ReleaseRequestedAt is for the Node.
	StandbyReleaseRequested bool `json:"standbyReleaseRequested,omitempty"`
	// MAC of the container's interface, only for a block of one address, if the ledger knows it.
	MAC string `json:"mac,omitempty"`
	// Reservation for Owner. A block without a Node has one.
	Reservation ipam.Reservation `json:"reservation,omitzero"`
	// ReservedAt is when the last Node has released the block; zero while it has one.
	ReservedAt time.Time `json:"reservedAt,omitzero"`
	// ReleaseRequestedAt is when another agent asked the node to release the block: the node was removed, or does not use
	// the address. A node that uses the block clears the field. If a removed node does not, the block is released after ten
	// minutes.
	ReleaseRequestedAt time.Time `json:"releaseRequestedAt,omitzero"`
}

// QuotaNamespace returns the namespace for whose quota the block counts: that of the pod that uses it, or of the owner for which it
// is reserved. It is "" for none.
func (b BlockSpec) QuotaNamespace() string {
	if b.Reservation.IsZero() && !b.InUse {
		return ""
	}
	return ipam.NamespaceOf(b.Owner)
}

// Names reports whether a node is the Node or the Standby of the block.
func (b BlockSpec) Names(node NodeID) bool { return b.Node == node || b.Standby == node }

// BlockName returns the name of the object of a block: the name of the pool, a dash and the address, and the prefix length
// if the block has several addresses. Examples are lan-192.0.2.5, pods-10.5.0.64-26 and
// lan-2001-0db8-0000-0000-0000-0000-0000-0005: a name of Kubernetes has no colon, and does not end with a dash.
func BlockName(pool string, cidr netip.Prefix) string {
	name := pool + "-" + strings.ReplaceAll(cidr.Addr().StringExpanded(), ":", "-")
	if !cidr.IsSingleIP() {
		name += "-" + strconv.Itoa(cidr.Bits())
	}
	return name
}

// Object returns the block as a Backend has it.
func (b Block) Object() Object { return blocks.encode(b) }

var blocks = converter[Block]{BlockKind,
	func(b Block) Object {
		var reservation *v1alpha1.Reservation
		if r := b.Reservation; !r.IsZero() {
			reservation = &v1alpha1.Reservation{Kind: string(r.Kind), Interface: r.Interface, MAC: v1alpha1.MAC(r.MAC), Instance: r.Instance, Used: r.Used}
		}
		return Object{Kind: BlockKind, Meta: b.Meta, Labels: map[string]string{v1alpha1.PoolLabel: b.PoolName}, Spec: encode(v1alpha1.IPBlockSpec{
			Pool: v1alpha1.Name(b.PoolName), PoolUID: b.Pool, CIDR: v1alpha1.CIDR(b.CIDR.String()), Node: string(b.Node), Ledger: b.Ledger,
			Owner: b.Owner, Namespace: ipam.NamespaceOf(b.Owner), InUse: b.InUse, MAC: v1alpha1.MAC(b.MAC),
			Standby: string(b.Standby), StandbyReleaseRequested: b.StandbyReleaseRequested,
			Reservation: reservation, ReservedAt: microTime(b.ReservedAt), ReleaseRequestedAt: microTime(b.ReleaseRequestedAt),
		})}
	},
	func(o Object) (Block, error) {
		var s v1alpha1.IPBlockSpec
		if err := json.Unmarshal(o.Spec, &s); err != nil { // an agent of a newer version may write more fields
			return Block{}, err
		}
		cidr, err := netip.ParsePrefix(string(s.CIDR))
		if err != nil {
			return Block{}, ipam.FieldErrorf("spec.cidr", "%q is not a prefix", s.CIDR)
		}
		b := Block{o.Meta, BlockSpec{
			Pool: shared(s.PoolUID), PoolName: shared(string(s.Pool)), CIDR: cidr, Node: NodeID(shared(s.Node)), Ledger: shared(s.Ledger),
			Standby: NodeID(s.Standby), StandbyReleaseRequested: s.StandbyReleaseRequested,
			Owner: s.Owner, InUse: s.InUse, MAC: string(s.MAC), ReservedAt: timeOf(s.ReservedAt), ReleaseRequestedAt: timeOf(s.ReleaseRequestedAt),
		}}
		if r := s.Reservation; r != nil {
			b.Reservation = ipam.Reservation{Kind: ipam.OwnerKind(r.Kind), Interface: r.Interface, MAC: string(r.MAC), Instance: r.Instance, Used: r.Used}
		}
		return b, b.check()
	},
}

// shared returns a copy of a text that equal ones mostly share: a controller has 150,000 blocks, with few pools and nodes.
func shared(text string) string { return unique.Make(text).Value() }

func microTime(t time.Time) *metav1.MicroTime {
	if t.IsZero() {
		return nil
	}
	return &metav1.MicroTime{Time: t}
}

func timeOf(t *metav1.MicroTime) time.Time {
	if t == nil {
		return time.Time{}
	}
	return t.UTC()
}

// check returns a *ipam.FieldError if the block protocol cannot rely on the block. Agents write blocks to etcd without
// admission.
func (b Block) check() error {
	single := b.CIDR.IsSingleIP()
	_, macErr := net.ParseMAC(b.MAC)
	switch name := BlockName(b.PoolName, b.CIDR); {
	case b.Pool == "":
		return ipam.FieldErrorf("spec.poolUID", "is missing")
	case b.CIDR.Masked() != b.CIDR || b.CIDR.Addr().Is4In6():
		return ipam.FieldErrorf("spec.cidr", "%q is not an aligned prefix", b.CIDR)
	case b.Node == "" && b.Reservation.IsZero():
		return ipam.FieldErrorf("spec.node", "is missing, and the block is not reserved")
	case b.Standby != "" && (b.Node == "" || b.Node == b.Standby || b.Reservation.Instance == ""):
		return ipam.FieldErrorf("spec.standby", "needs another node that holds the block for a virtual machine")
	case b.Owner == "" && !b.Reservation.IsZero():
		return ipam.FieldErrorf("spec.owner", "is missing, and needed by the reservation")
	case b.Owner != "" && !single:
		return ipam.FieldErrorf("spec.owner", "is only allowed for a block of one address, not for %s", b.CIDR)
	case b.MAC != "" && !single:
		return ipam.FieldErrorf("spec.mac", "is only allowed for a block of one address, not for %s", b.CIDR)
	case b.MAC != "" && macErr != nil:
		return ipam.FieldErrorf("spec.mac", "%q is not a MAC address", b.MAC)
	case b.Name != name:
		return ipam.FieldErrorf("metadata.name", "must be %q", name)
	case b.Reservation.MAC != "":
		_, err := ipam.ParseMAC("spec.reservation.mac", b.Reservation.MAC)
		return err
	}
	return nil
}

// Block reads the record of a block, by the name of its pool. It may be that of an earlier pool of this name. If there is
// none, the error is ErrNotFound.
func (c Client) Block(ctx context.Context, pool string, cidr netip.Prefix) (Block, error) {
	return blocks.get(ctx, c, BlockName(pool, cidr))
}

// Blocks returns the selected blocks.
func (c Client) Blocks(ctx context.Context, s Selector) ([]Block, error) {
	return blocks.list(ctx, c, s)
}

// CreateBlock creates the record of a block.
func (c Client) CreateBlock(ctx context.Context, s BlockSpec) (Block, error) {
	return blocks.write(ctx, Block{Meta{Name: BlockName(s.PoolName, s.CIDR)}, s}, c.Backend.Create)
}

// UpdateBlock updates a block. The error is ErrConflict unless it is still at b.UID and b.Revision.
func (c Client) UpdateBlock(ctx context.Context, b Block) (Block, error) {
	return blocks.write(ctx, b, c.Backend.Update)
}

// DeleteBlock deletes a block. The error is ErrConflict unless it is still at b.UID and b.Revision.
func (c Client) DeleteBlock(ctx context.Context, b Block) error { return blocks.delete(ctx, c, b) }

// OverQuota reports whether a new block exceeds the quota of its pool. It counts the block and all older ones, including
// reserved blocks; so if two nodes create the last block at the same time, the older one stays. blocks are the blocks of the
// pool, and must be read after the creation.
func OverQuota(quota int64, b Block, blocks []Block) bool {
	used := Size(b.CIDR)
	for _, o := range blocks {
		if o.UID != b.UID && CompareAge(o, b) < 0 {
			used = min(used+Size(o.CIDR), 1<<62)
		}
	}
	return quota > 0 && used > uint64(quota)
}

// Size counts the addresses of a prefix, capped at 1<<62.
func Size(p netip.Prefix) uint64 { return 1 << min(p.Addr().BitLen()-p.Bits(), 62) }
