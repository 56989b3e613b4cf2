package block

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/bits"
	"net/netip"
	"slices"
	"time"

	"go4.org/netipx"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

const (
	// hintTries is the number of hints that a claim tries before it goes on without them.
	hintTries = 8
	// randomTries is the number of random blocks that a claim without hints tries before it lists all blocks of the pool.
	randomTries = 8
	// maxFallbackList is the size of the largest range set for which a claim with Fallback lists all blocks of the pool. The plugin waits
	// only two seconds for such a claim, and listing the blocks of a much larger range set could take longer.
	maxFallbackList = 10_000
)

var (
	// errNoNewBlock: a claim has found no block without a record.
	errNoNewBlock = errors.New("all blocks that were tried have a record")
	// errQuotaExceeded: no block can be created, although some may have no record.
	errQuotaExceeded = errors.New("the quota of the pool is used up")
	// errNoHint: the claim has to go on without hints.
	errNoHint = errors.New("there is no usable hint")
	// errNotNow stands for the zero Hint.
	errNotNow = errors.New("its last free addresses are being claimed")
)

// foundNone reports whether no block was claimed because all that were tried have a record, or because the quota is used up.
func foundNone(err error) bool {
	return errors.Is(err, errNoNewBlock) || errors.Is(err, errQuotaExceeded)
}

// shortage is what a node has read after it could not create a block.
type shortage struct {
	// records are those of the pool or, if partial is set, those that a hint has named.
	records   []datastore.Block
	partial   bool
	overQuota bool
	exhausted *ClusterExhaustedError
}

// claimFree claims a block that this node does not hold. It uses the first of these that exists:
//
//  1. a block without a record that a hint names. Without hints: a random one, and then any one in a list of the pool
//  2. if fallback is set, the ledger's fallback address, without a claim (see Request.Fallback). A range set larger than
//     maxFallbackList is then not listed
//  3. an unused address of another node, as soon as that node has released it
func (m *Manager) claimFree(ctx context.Context, p Pool, set ipam.RangeSet, owner string, fallback bool) error {
	var s shortage
	hinted, err := m.claimHinted(ctx, p, set, owner, Question{})
	switch {
	case errors.Is(err, errNotNow) && fallback:
		return nil // 2
	case errors.Is(err, errNoHint):
		s, err = m.claimUnhinted(ctx, p, set, owner, !fallback || set.Size() <= maxFallbackList)
	case hinted != nil:
		var readErr error
		if s, readErr = m.readShortage(ctx, p, hinted); readErr != nil {
			return readErr
		}
	}
	if !foundNone(err) {
		return err // 1
	}
	if fallback {
		return nil // 2
	}
	return m.askForUnused(ctx, p, set, s) // 3
}

// claimRequestedBlock claims the block of a requested address, which has no record.
func (m *Manager) claimRequestedBlock(ctx context.Context, p Pool, a netip.Addr, owner string) error {
	want := m.spec(p, p.BlockOf(a), owner)
	if p.Quota == 0 {
		return m.claimNewBlock(ctx, p, want)
	}
	i, _, _ := p.FindRequested(a)
	set := p.RangeSets[i]
	var s shortage
	h, err := m.ask(ctx, p, set, Question{Requested: a})
	switch {
	case h.Free == a:
		p.Quota = 0 // the hint has counted the block
		return m.claimNewBlock(ctx, p, want)
	case h.Shortage != nil:
		s, err = m.readShortage(ctx, p, h.Shortage)
	case errors.Is(err, errNotNow):
	default:
		if err := m.claimNewBlock(ctx, p, want); !errors.Is(err, errQuotaExceeded) {
			return err
		}
		s, err = m.listShortage(ctx, p, set, true)
	}
	if err != nil {
		return &RetryError{err}
	}
	return m.askForUnused(ctx, p, set, s)
}

// ask completes a question and returns the hint. The errors are errNoHint, and a *RetryError with errNotNow.
func (m *Manager) ask(ctx context.Context, p Pool, set ipam.RangeSet, q Question) (Hint, error) {
	if m.Hints == nil {
		return Hint{}, errNoHint
	}
	q.Pool = p.Name
	for _, r := range set {
		q.Ranges = append(q.Ranges, r.First)
	}
	h, err := m.Hints(ctx, q)
	switch {
	case err != nil:
		return Hint{}, errNoHint
	case h == Hint{}:
		return h, &RetryError{fmt.Errorf("pool %q: %w", p.Name, errNotNow)}
	}
	return h, nil
}

// claimHinted claims a block without a record that a hint names. If the hint says that there is none, it returns that with
// errNoNewBlock. It returns the errors of ask, too.
func (m *Manager) claimHinted(ctx context.Context, p Pool, set ipam.RangeSet, owner string, q Question) (*Shortage, error) {
	p.Quota = 0 // the hint has counted the block
	var tried []netip.Prefix
	for range hintTries {
		h, err := m.ask(ctx, p, set, q)
		switch _, usable := set.Find(h.Free); {
		case err != nil:
			return nil, err
		case h.Shortage != nil:
			return h.Shortage, errNoNewBlock
		case !usable || h.Free.Zone() != "" || slices.Contains(tried, p.BlockOf(h.Free)):
			return nil, errNoHint
		}
		if err := m.claimNewBlock(ctx, p, m.spec(p, p.BlockOf(h.Free), owner)); !lostRace(err) {
			return nil, err
		}
		tried = append(tried, p.BlockOf(h.Free))
	}
	return nil, errNoHint
}

// readShortage reads the records that a hint names.
func (m *Manager) readShortage(ctx context.Context, p Pool, h *Shortage) (shortage, error) {
	s := shortage{partial: len(h.Candidates) > 0, overQuota: h.OverQuota, exhausted: &h.Figures}
	s.exhausted.Pool, s.exhausted.OtherRanges = p.Name, len(p.OtherRanges) > 0
	for _, a := range h.Candidates[:min(len(h.Candidates), maxCandidates)] {
		if !a.IsValid() {
			continue
		}
		r, err := m.read(ctx, p, p.BlockOf(a))
		if isUnavailable(err) {
			return s, err
		}
		if err == nil && r.Pool == p.UID {
			s.records = append(s.records, r)
		}
	}
	return s, nil
}

// claimUnhinted claims a random block without a record. If it finds none and mayList is set, it lists the pool.
func (m *Manager) claimUnhinted(ctx context.Context, p Pool, set ipam.RangeSet, owner string, mayList bool) (shortage, error) {
	taken := make(map[netip.Prefix]bool)
	claimErr := m.claimAnyNewBlock(ctx, p, set, owner, taken, randomTries)
	if !foundNone(claimErr) || !mayList {
		return shortage{}, claimErr
	}
	s, err := m.listShortage(ctx, p, set, true)
	if err != nil || errors.Is(claimErr, errQuotaExceeded) {
		return s, cmp.Or(err, claimErr)
	}
	for _, r := range s.records {
		taken[r.CIDR] = true
	}
	err = m.claimAnyNewBlock(ctx, p, set, owner, taken, math.MaxInt)
	s.overQuota = errors.Is(err, errQuotaExceeded)
	return s, err
}

// listShortage lists the records of a pool.
func (m *Manager) listShortage(ctx context.Context, p Pool, set ipam.RangeSet, overQuota bool) (shortage, error) {
	records, err := m.listPool(ctx, p)
	return shortage{records: records, overQuota: overQuota, exhausted: newClusterExhaustedError(p, set, func(yield func(netip.Prefix, datastore.NodeID) bool) {
		for _, r := range records {
			if !yield(r.CIDR, r.Node) {
				return
			}
		}
	})}, err
}

// listPool returns the records of a pool. The ADDs of a node list one after the other: each list may take a hundred megabytes.
func (m *Manager) listPool(ctx context.Context, p Pool) ([]datastore.Block, error) {
	select {
	case m.listing <- struct{}{}:
		defer func() { <-m.listing }()
		return m.list(ctx, datastore.Selector{Pool: p.UID})
	case <-ctx.Done():
		return nil, fmt.Errorf("other claims of this node are listing the blocks of pool %q: %w", p.Name, ctx.Err())
	}
}

// checkQuota returns errQuotaExceeded if a new block exceeds the quota of its pool.
func (m *Manager) checkQuota(ctx context.Context, p Pool, created datastore.Block) (err error) {
	var records []datastore.Block
	switch {
	case p.Quota == 0:
	case created.Owner == "": // perhaps a spare, which no ADD may wait for
		records, err = m.list(ctx, datastore.Selector{Pool: p.UID})
	default:
		records, err = m.listPool(ctx, p)
	}
	if err == nil && datastore.OverQuota(p.Quota, created, records) {
		return errQuotaExceeded
	}
	return err
}

// isUnused reports whether the node that holds a block releases it on request.
func isUnused(r datastore.BlockSpec) bool {
	return !r.InUse && r.Node != "" && r.Reservation.IsZero()
}

// askForUnused asks another node to release an unused block of the range set; if the quota is exceeded, one of any range set. In a
// routed pool it asks the next node only after askInterval, since a block is enough for many ADDs. It always returns an error: a *RetryError
// while a node is being asked, so that the agent tries again; else a *ClusterExhaustedError.
func (m *Manager) askForUnused(ctx context.Context, p Pool, set ipam.RangeSet, s shortage) error {
	const askInterval = 2 * time.Second
	asked, recently, next := false, false, datastore.Block{}
	for _, r := range s.records {
		if !isUnused(r.BlockSpec) || r.Node == m.Node || !s.overQuota && set.CountIn(r.CIDR) == 0 {
			continue
		}
		if r.ReleaseRequestedAt.IsZero() {
			next = r
		}
		asked = asked || !elapsed(m.Now(), r.ReleaseRequestedAt, minClaimTime) // after minClaimTime, no answer will come: the node's agent is not running
		recently = recently || !elapsed(m.Now(), r.ReleaseRequestedAt, askInterval)
	}
	if next.Revision != 0 && !(recently && p.Routed) {
		_, err := m.requestRelease(ctx, next)
		return &RetryError{errors.Join(s.exhausted, err)}
	}
	if asked || s.partial { // the next hint names other blocks
		return &RetryError{s.exhausted}
	}
	return s.exhausted
}

// claimAnyNewBlock claims a block without a record, in at most maxTries attempts. It skips the blocks in taken, and adds those that
// have a record.
func (m *Manager) claimAnyNewBlock(ctx context.Context, p Pool, set ipam.RangeSet, owner string, taken map[netip.Prefix]bool, maxTries int) error {
	for range maxTries {
		a, _, ok := set.Next(randomStart(set, m.random), func(a netip.Addr) (netip.Addr, bool) {
			return netipx.PrefixLastIP(p.BlockOf(a)), taken[p.BlockOf(a)]
		})
		if !ok {
			break
		}
		if err := m.claimNewBlock(ctx, p, m.spec(p, p.BlockOf(a), owner)); !lostRace(err) {
			return err
		}
		taken[p.BlockOf(a)] = true
	}
	return errNoNewBlock
}

// randomStart returns a random address of a range set, so that nodes that claim at the same time rarely choose the same
// block.
func randomStart(set ipam.RangeSet, random func(n uint64) uint64) netip.Addr {
	n := random(set.Size())
	for _, r := range set {
		size := ipam.RangeSet{r}.Size()
		if n >= size {
			n -= size
			continue
		}
		b := r.First.As16()
		low, carry := bits.Add64(binary.BigEndian.Uint64(b[8:]), n, 0)
		binary.BigEndian.PutUint64(b[8:], low)
		binary.BigEndian.PutUint64(b[:8], binary.BigEndian.Uint64(b[:8])+carry)
		return netip.AddrFrom16(b).Unmap()
	}
	return netip.Addr{}
}
