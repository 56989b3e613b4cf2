package controller

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// maxDeletions is how many reservations an action deletes. The rest of the sync waits meanwhile.
const maxDeletions = 100

// deleteReservations deletes the reserved blocks whose owners are gone, and those of pools that are gone.
func (t *term) deleteReservations(ctx context.Context, c *cluster) {
	if slices.ContainsFunc(c.blocks, func(b datastore.Block) bool { return b.Node == "" }) {
		t.try(ctx, "end reservations", "", func() error {
			if t.kubernetes != nil {
				t.blocks.OrdinalExists = t.kubernetes.OrdinalExists
			}
			next, err := t.blocks.EndReservations(ctx, c.blocks, maxDeletions)
			t.wakeAt(next)
			return err
		})
	}
	pools := c.allPools()
	for uid, blocks := range c.blocksOf {
		if pools[blocks[0].PoolName].UID == uid {
			continue
		}
		// A node releases those that it holds. If it was removed, removeNodes does.
		reserved := slices.DeleteFunc(slices.Clone(blocks), func(b datastore.Block) bool { return b.Node != "" })
		if len(reserved) > 0 {
			t.try(ctx, "delete reservations of a deleted pool", reserved[0].PoolName+" "+uid, func() error { return t.deleteOrphans(ctx, reserved) })
		}
	}
}

// deleteOrphans deletes blocks of one pool if that is gone. They have the names that a new pool of that name needs.
func (t *term) deleteOrphans(ctx context.Context, blocks []datastore.Block) error {
	// The cache may have the blocks of a new pool before the pool.
	pool, err := t.conf.Backend.Get(ctx, datastore.PoolKind, blocks[0].PoolName)
	if err != nil && !errors.Is(err, datastore.ErrNotFound) || pool.UID == blocks[0].Pool {
		return err
	}
	if len(blocks) > maxDeletions {
		blocks = blocks[:maxDeletions]
		t.wakeAt(time.Now())
	}
	for _, b := range blocks {
		if err := t.client.DeleteBlock(ctx, b); err != nil && !errors.Is(err, datastore.ErrConflict) {
			return err
		}
	}
	return nil
}
