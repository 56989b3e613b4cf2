package state

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/event"
)

// ledgerInterval is how often the ledger is read without a notification, which may be lost. retryInterval is the time
// to the next read of the ledger or the host after an error.
const ledgerInterval, retryInterval = 5 * time.Second, time.Second

// Ledger is what the ledger had when it could last be read.
type Ledger struct {
	ledger.Contents
	// Drained: the node is to announce no routes.
	Drained bool
}

// ReadLedger reads the ledger now, and returns the snapshot that has it. It also works without Run.
func (s *Store) ReadLedger(ctx context.Context) (*Snapshot, error) {
	select {
	case s.readingLedger <- struct{}{}:
		defer func() { <-s.readingLedger }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	l := s.Snapshot().Ledger
	var changed, read Part
	_, drainErr := os.Stat(s.conf.DrainFile)
	if drainErr == nil || errors.Is(drainErr, fs.ErrNotExist) {
		changed, read, drainErr = update(&l.Drained, drainErr == nil, Drained), Drained, nil
	}
	c, err := s.conf.Ledger.Contents(ctx)
	if err == nil {
		if !slices.Equal(segmentPools(l.Contents), segmentPools(c)) || hasSegments(l.Contents) != hasSegments(c) {
			defer s.segmentsChanged.Notify()
		}
		read |= ledgerParts &^ Drained
		changed |= update(&l.ID, c.ID, ledgerParts) | update(&l.Attachments, c.Attachments, Attachments) |
			update(&l.Pools, c.Pools, LedgerBlocks) | update(&l.Networks, c.Networks, NetworkStates) | update(&l.Pods, c.Pods, Pods) |
			update(&l.Services, c.Services, NetworkStates)
	}
	s.publish(func(next *Snapshot) Part {
		changed |= read &^ s.read
		next.Ledger, s.read = l, s.read|read
		return changed
	})
	return s.Snapshot(), errors.Join(err, drainErr)
}

func (s *Store) followLedger(ctx context.Context) {
	errs := event.ErrorLog{Log: s.conf.Log}
	follow(ctx, s.ledgerChanged, func() time.Duration {
		_, err := s.ReadLedger(ctx)
		if ctx.Err() == nil {
			errs.Warn("cannot read the ledger", err)
		}
		if err != nil {
			return retryInterval
		}
		return ledgerInterval
	})
}

// segmentPools returns the sorted UIDs of the pools that attachments in segments have their addresses from.
func segmentPools(c ledger.Contents) (uids []string) {
	for _, a := range c.Attachments {
		if a.Shared.Segment.VNI != 0 && a.PoolUID != "" && !slices.Contains(uids, a.PoolUID) {
			uids = append(uids, a.PoolUID)
		}
	}
	slices.Sort(uids)
	return uids
}
