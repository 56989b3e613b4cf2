package block

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// undoTimeout is how long a claim may take to delete a record that it must not keep.
const undoTimeout = 5 * time.Second

// Request is what the agent is asked to claim for one ADD, after the ledger's Allocate has returned an *ipam.AskAgentError.
type Request struct {
	// Pool is the UID of the pool.
	Pool string
	// Addresses that were explicitly requested, at most one for each range set.
	Addresses []netip.Addr
	// Owner is the pod ("namespace/name") or container.
	Owner string
	// Reservation has Kind and Interface, and for a virtual machine Instance, if the addresses are to be reserved for Owner.
	Reservation ipam.Reservation
	// Standby: the ADD is that of the target of a live migration. It gets the addresses that the instance has on another node.
	Standby bool
	// MAC returns that of a new reservation, for its first address. It may be nil.
	MAC func(netip.Addr) (string, error)
	// Awaits is the address of the RemoteAddressError that the last attempt has returned; zero for none.
	Awaits netip.Addr
	// Fallback: the ledger has an address that it uses if the cluster has no other, so other nodes are not asked for theirs.
	Fallback bool
}

// Claim claims blocks until the ledger has an address for the request in each range set: the requested address,
// or the one that is reserved for the owner, or a free one. Errors are *ClusterExhaustedError, *ipam.AddressInUseError,
// *ipam.FieldError, and *RetryError for temporary failures.
func (m *Manager) Claim(ctx context.Context, req Request) error {
	turn := m.needsTurn(m.pool(req.Pool), req)
	if turn {
		if err := m.lock(ctx); err != nil {
			return err
		}
		defer m.unlock()
	}
	p, ok := m.Pools()[req.Pool]
	switch {
	case !ok:
		return &RetryError{fmt.Errorf("pool %s does not exist, or this agent has not read it yet; see: underlayctl pool list", req.Pool)}
	case p.NoRange != "":
		return p.NoRangeError()
	case m.Now().Before(p.NoClaimsBefore):
		return &RetryError{fmt.Errorf("pool %q was created again; new claims are paused for %v while nodes reclaim the addresses of their containers", p.Name, p.NoClaimsBefore.Sub(m.Now()).Round(time.Second))}
	case m.recovering():
		return &RetryError{errors.New("the datastore was restored, or the record of this node or the agent's state file node.json was deleted; new claims are paused for a minute while nodes reclaim their blocks")}
	}
	requested := make([]netip.Addr, len(p.RangeSets))
	for _, a := range req.Addresses {
		i, _, ok := p.FindRequested(a)
		if !ok {
			return ipam.FieldErrorf("ips", "%s is %s", a, p.UnusableReason(a))
		}
		requested[i] = a
	}
	var err error
	if !req.Reservation.IsZero() && p.Sticky || req.Reservation.Kind.AlwaysReserves() {
		err, requested = m.reserve(ctx, p, req, requested), nil
	}
	for i, a := range requested {
		if a.IsValid() {
			err = m.claimAddress(ctx, p, a, req.Owner)
		} else {
			err = m.claimAny(ctx, p, i, req.Owner, req.Fallback, turn)
		}
		if err != nil {
			break
		}
	}
	if isUnavailable(err) || err != nil && ctx.Err() != nil {
		return &RetryError{err}
	}
	return err
}

// needsTurn reports whether a claim has to wait for the lock. It does not if any single address will do: then it only takes
// a block that this node does not hold, and each ADD needs its own. One block of several addresses is enough for all that wait.
func (m *Manager) needsTurn(p Pool, req Request) bool {
	return len(req.Addresses) > 0 || !p.hasSingleAddresses() || !req.Reservation.IsZero() || req.Owner != "" && !m.isAdopted(p.UID)
}

// claimAddress claims the block of an address that was explicitly requested.
func (m *Manager) claimAddress(ctx context.Context, p Pool, a netip.Addr, owner string) error {
	ledgerBlocks, _, err := m.readLedger(ctx, p)
	if err != nil {
		return err
	}
	cidr := p.BlockOf(a)
	if slices.ContainsFunc(ledgerBlocks, func(l ipam.BlockOnNode) bool { return l.CIDR == cidr && l.Claimed && !l.Releasing }) {
		return nil // the ledger decides whether the address is free
	}
	r, err := m.read(ctx, p, cidr)
	switch {
	case err != nil:
		return err
	case r.Node != "" && r.Node != m.Node && (r.InUse || r.Reservation.IsZero()):
		return m.askOtherNode(ctx, a, r, owner)
	case !r.Reservation.IsZero():
		return &ipam.AddressInUseError{Addr: a, Reason: ipam.ReservedReason(r.Owner, a)}
	}
	if r.Revision == 0 {
		err = m.claimRequestedBlock(ctx, p, a, owner)
	} else {
		err = m.claimBlock(ctx, ipam.BlockOnNode{}, r, m.spec(p, cidr, owner))
	}
	if lostRace(err) {
		return &RetryError{fmt.Errorf("address %s: another node is claiming it: %w", a, err)}
	}
	return err
}

// askOtherNode asks another node to release the block that contains a, if no address of that block is in use. It always returns an
// error: a *RetryError if the address may become free soon, so that the agent tries again; else an *ipam.AddressInUseError.
func (m *Manager) askOtherNode(ctx context.Context, a netip.Addr, r datastore.Block, owner string) error {
	switch {
	case !r.InUse:
		var err error
		if r.ReleaseRequestedAt.IsZero() {
			_, err = m.requestRelease(ctx, r)
		}
		return &RetryError{errors.Join(fmt.Errorf("address %s is unused on node %s, which is asked to release it", a, r.Node), err)}
	case r.Owner != "" && r.Owner == owner:
		return &RetryError{&RemoteAddressError{a, owner, r.Node}}
	}
	reason := "used or quarantined"
	switch {
	case !r.CIDR.IsSingleIP():
		reason = fmt.Sprintf("in block %s, which is used", r.CIDR)
	case r.Owner != "":
		reason = "used by " + r.Owner
	}
	return &ipam.AddressInUseError{Addr: a, Reason: fmt.Sprintf("%s on node %s", reason, r.Node)}
}

// claimAny makes sure that the ledger has an address of range set i for an owner. It uses the first of these that exists:
//
//  1. an address that the ledger keeps for the owner
//  2. the block that the owner had on this node before a boot, until a Sync has adopted all blocks
//  3. any other free address in the ledger
//  4. a block that this node does not hold; see claimFree
//
// turn: the caller holds the lock.
func (m *Manager) claimAny(ctx context.Context, p Pool, i int, owner string, fallback, turn bool) error {
	ledgerBlocks, usage, err := m.readLedger(ctx, p)
	if err != nil {
		return err
	}
	set, free := p.RangeSets[i], usage.Unused[i]
	for _, l := range ledgerBlocks {
		if l.Claimed && !l.Releasing && l.InUse == 0 && l.Owner != "" && set.CountIn(l.CIDR) > 0 {
			if l.Owner == owner && l.Reservation.IsZero() {
				return nil // 1
			}
			free-- // a block of one address, kept for another owner
		}
	}
	if turn && owner != "" && !m.isAdopted(p.UID) {
		if adopted, err := m.adoptLast(ctx, p, set, owner, ledgerBlocks); adopted || err != nil {
			return err // 2
		}
	}
	if free > 0 {
		return nil // 3
	}
	return m.claimFree(ctx, p, set, owner, fallback) // 4
}

// adoptLast adopts a block that is not reserved, and whose record names the owner and this node, but which the ledger lacks.
func (m *Manager) adoptLast(ctx context.Context, p Pool, set ipam.RangeSet, owner string, ledgerBlocks []ipam.BlockOnNode) (adopted bool, err error) {
	records, err := m.list(ctx, datastore.Selector{Pool: p.UID, Owner: owner})
	for _, r := range records {
		inLedger := slices.ContainsFunc(ledgerBlocks, func(l ipam.BlockOnNode) bool { return l.CIDR == r.CIDR })
		if r.Node != m.Node || inLedger || !r.Reservation.IsZero() || set.CountIn(r.CIDR) == 0 {
			continue
		}
		if err = m.claimBlock(ctx, ipam.BlockOnNode{}, r, m.spec(p, r.CIDR, owner)); lostRace(err) {
			err = &RetryError{fmt.Errorf("address %s of %s: another node is changing its block: %w", r.CIDR.Addr(), owner, err)}
		}
		return true, err
	}
	return false, err
}

// lostRace reports whether another node has created, changed or deleted the record meanwhile.
func lostRace(err error) bool {
	return errors.Is(err, datastore.ErrExists) || errors.Is(err, datastore.ErrConflict) || errors.Is(err, datastore.ErrNotFound)
}

// claimNewBlock claims a block without a record. It deletes the record again if the pool is over its quota.
func (m *Manager) claimNewBlock(ctx context.Context, p Pool, want datastore.BlockSpec) error {
	defer m.claims.begin(want.CIDR)()
	r, err := m.Datastore.CreateBlock(ctx, want)
	if err != nil {
		return err
	}
	if err := m.checkQuota(ctx, p, r); err != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout) // the ADD may have been canceled
		defer cancel()
		return errors.Join(err, m.Datastore.DeleteBlock(ctx, r))
	}
	m.Notify(Claimed, r.BlockSpec)
	return m.Ledger.AddBlock(ctx, r.Pool, r.CIDR, r.Revision, r.Owner)
}

// RetryError is returned for temporary failures, such as an unavailable datastore. The agent retries until the ADD
// times out.
type RetryError struct{ Err error }

func (e *RetryError) Error() string { return e.Err.Error() }
func (e *RetryError) Unwrap() error { return e.Err }

// CNICode asks the runtime to try again later.
func (e *RetryError) CNICode() uint { return ipam.CodeTryAgainLater }

// RemoteAddressError is returned while another node holds the block with the address of an owner, as after a pod was created again
// on this node.
type RemoteAddressError struct {
	Addr  netip.Addr
	Owner string
	Node  datastore.NodeID
}

func (e *RemoteAddressError) Error() string {
	return fmt.Sprintf("address %s of %s is still assigned to node %s; stop its container there, or delete that node if it is switched off for good",
		e.Addr, e.Owner, e.Node)
}

// ClusterExhaustedError is returned when the cluster has no address left in a range set.
type ClusterExhaustedError struct {
	Pool   string
	Ranges string
	// Usable is the number of usable addresses in the range set. Nodes hold InBlocks of them, and Reserved are reserved for their
	// last owners.
	Usable, InBlocks, Reserved uint64
	// LargestNode is the node that holds the most addresses, and LargestNodeCount their number.
	LargestNode      datastore.NodeID
	LargestNodeCount uint64
	// Quota of the pool; 0 means no limit.
	Quota int64
	// OtherRanges: the pool also has ranges for other nodes.
	OtherRanges bool
}

// newClusterExhaustedError counts the blocks of a pool. nodes has the node of each, "" for a reserved one.
func newClusterExhaustedError(p Pool, set ipam.RangeSet, nodes iter.Seq2[netip.Prefix, datastore.NodeID]) *ClusterExhaustedError {
	e := &ClusterExhaustedError{Pool: p.Name, Ranges: set.String(), Usable: set.Size(), Quota: p.Quota, OtherRanges: len(p.OtherRanges) > 0}
	held, countIn := make(map[datastore.NodeID]uint64), set.Counter()
	for cidr, node := range nodes {
		n := countIn(cidr)
		if node == "" {
			e.Reserved += n
			continue
		}
		e.InBlocks += n
		if held[node] += n; held[node] > e.LargestNodeCount {
			e.LargestNode, e.LargestNodeCount = node, held[node]
		}
	}
	return e
}

func (e *ClusterExhaustedError) Error() string {
	s := fmt.Sprintf("pool %q has no free address in %s: of %d usable, nodes hold %d, and %d are reserved for their last owners",
		e.Pool, e.Ranges, e.Usable, e.InBlocks, e.Reserved)
	if e.LargestNodeCount > 0 {
		s += fmt.Sprintf("; node %s holds the most, %d", e.LargestNode, e.LargestNodeCount)
	}
	if e.Quota > 0 {
		s += fmt.Sprintf("; the quota of the pool is %d", e.Quota)
	}
	if e.OtherRanges {
		s += "; its other ranges are for other nodes, unless you give them a nodeSelector that selects this one"
	}
	s += "; add a range to the pool"
	if e.Quota > 0 {
		s += ", or raise its quota if that is used up"
	}
	return s
}

// CNICode asks the runtime to try again later.
func (e *ClusterExhaustedError) CNICode() uint { return ipam.CodeTryAgainLater }
