package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// maxDeletions is how many reservations an action deletes. The rest of the sync waits meanwhile.
const maxDeletions = 100

// deleteReservations deletes the reserved blocks whose owners are gone, and those of pools that are gone.
func (t *term) deleteReservations(ctx context.Context, c *cluster) {
	if slices.ContainsFunc(c.blocks, func(b *datastore.Block) bool { return b.Node == "" }) {
		t.try(ctx, "end reservations", "", func() error {
			if t.kubernetes != nil {
				t.blocks.OwnerExists = t.kubernetes.OwnerExists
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
		reserved := slices.DeleteFunc(slices.Clone(blocks), func(b *datastore.Block) bool { return b.Node != "" })
		if len(reserved) > 0 {
			t.try(ctx, "delete reservations of a deleted pool", reserved[0].PoolName+" "+uid, func() error { return t.deleteOrphans(ctx, reserved) })
		}
	}
}

// deleteOrphans deletes blocks of one pool if that is gone. They have the names that a new pool of that name needs.
func (t *term) deleteOrphans(ctx context.Context, blocks []*datastore.Block) error {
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
		if err := t.client.DeleteBlock(ctx, *b); err != nil && !errors.Is(err, datastore.ErrConflict) {
			return err
		}
	}
	return nil
}

// withNotReserved returns conditions with or without ConditionNotReserved. Only an ADD reserves an address, so the owners that ran
// when a pool became sticky have none.
func (t *term) withNotReserved(conditions []metav1.Condition, c *cluster, p datastore.Pool) []metav1.Condition {
	var lacking []*datastore.Block
	for _, b := range c.blocksOf[p.UID] {
		if !p.Spec.Sticky || !b.InUse || b.Node == "" || b.Owner == "" || !b.Reservation.IsZero() {
			continue
		}
		reserves, known := !ipam.IsGenerated(b.Owner), true
		if t.kubernetes != nil && ipam.IsPod(b.Owner) {
			reserves, known = t.kubernetes.SeemsOrdinal(b.Owner)
		}
		if !known {
			return conditions
		}
		if reserves {
			lacking = append(lacking, b)
		}
	}
	if len(lacking) == 0 {
		meta.RemoveStatusCondition(&conditions, v1alpha1.ConditionNotReserved)
		return conditions
	}
	slices.SortFunc(lacking, func(a, b *datastore.Block) int { return a.CIDR.Compare(b.CIDR) })
	var names []string
	for _, b := range lacking[:min(len(lacking), maxNames)] {
		names = append(names, c.describe(b))
	}
	return with(conditions, p.Meta, metav1.Condition{
		Type: v1alpha1.ConditionNotReserved, Status: metav1.ConditionTrue, Reason: v1alpha1.ConditionNotReserved,
		Message: fmt.Sprintf("addresses from before the pool was sticky are in use, and not reserved: %s; restart these owners: each then "+
			"reserves an address, which may be another one", enumerate(names, len(lacking))),
	})
}
