package controller

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

const (
	// newPoolDelay is when the status of a new pool is first written. Nodes keep no spares of it before: they claim what
	// their containers have used already.
	newPoolDelay = 2 * time.Second
	// deletingDelay is how long a pool stays at least after its deletion was requested: agents whose caches are older may
	// claim blocks of it.
	deletingDelay = 5 * time.Second
	// excessDelay is how long a quota is exceeded before the status says so. A node without hints creates a block before it
	// counts, and then deletes it again.
	excessDelay = 5 * time.Second
)

// syncPools writes the status of all pools. It returns why pools are not ready, by name.
func (t *term) syncPools(ctx context.Context, c *cluster) map[string]datastore.Problem {
	problems := make(map[string]datastore.Problem)
	for name, o := range c.invalid[datastore.PoolKind] {
		problems[name] = datastore.Problem{Reason: v1alpha1.ReasonInvalid, Message: o.Err.Error()}
		p := o.AsPool()
		status := p.Status
		status.Conditions = withReady(status.Conditions, p.Meta, problems[name])
		t.writePoolStatus(ctx, p, status)
	}
	for _, p := range c.pools {
		if c.invalid[datastore.PoolKind][p.Name] != nil {
			continue // p is an earlier version
		}
		var status v1alpha1.IPPoolStatus
		status, problems[p.Name] = c.poolStatus(p)
		if excess := quotaExcess(p, c.blocksOf[p.UID]); excess == "" {
			meta.RemoveStatusCondition(&status.Conditions, v1alpha1.ConditionQuotaExceeded)
		} else if t.hasWaited("excess "+p.UID, excessDelay) {
			status.Conditions = with(status.Conditions, p.Meta, metav1.Condition{
				Type: v1alpha1.ConditionQuotaExceeded, Status: metav1.ConditionTrue, Reason: v1alpha1.ConditionQuotaExceeded, Message: excess})
		}
		status.Conditions = t.withNotReserved(status.Conditions, c, p)
		if p.Status.Usable > 0 || t.hasWaited("new "+p.UID, newPoolDelay) {
			t.writePoolStatus(ctx, p, status)
		}
	}
	return problems
}

// poolStatus returns the status of a valid pool, and why it is not ready.
func (c *cluster) poolStatus(p datastore.Pool) (v1alpha1.IPPoolStatus, datastore.Problem) {
	loaded, _ := p.IPAM() // the cache has only valid pools
	s, removed := count(p, loaded, c.blocksOf[p.UID]), c.removedAddresses(p, loaded)
	problem := c.disabled[p.Name]
	switch quota := p.CheckQuota(); {
	case problem.Reason != "":
	case quota != nil:
		problem = datastore.Problem{Reason: v1alpha1.ReasonQuotaTooSmall, Message: quota.Error()}
	case len(removed.gateways) > 0:
		problem = datastore.Problem{Reason: v1alpha1.ReasonGatewayInUse, Message: fmt.Sprintf(
			"the gateway is in use: %s; correct the gateway, or restart what uses it", enumerate(removed.gateways, len(removed.gateways)))}
	}
	s.Addresses, s.Conditions = removed.tracked, withReady(p.Status.Conditions, p.Meta, problem)
	if problem.Reason == v1alpha1.ReasonOverlap {
		s.Addresses = p.Status.Addresses // the new ones belong to another pool
	}
	if len(removed.inUse) == 0 {
		meta.RemoveStatusCondition(&s.Conditions, v1alpha1.ConditionRemovedAddressesInUse)
		return s, problem
	}
	s.Conditions = with(s.Conditions, p.Meta, metav1.Condition{
		Type: v1alpha1.ConditionRemovedAddressesInUse, Status: metav1.ConditionTrue, Reason: v1alpha1.ConditionRemovedAddressesInUse,
		Message: fmt.Sprintf("addresses that the pool no longer has are in use: %s; restart what uses them, or undo the change",
			enumerate(removed.inUse, len(removed.inUse))),
	})
	return s, problem
}

// quotaExcess says which quotas of a pool are exceeded; "" for none.
func quotaExcess(p datastore.Pool, blocks []*datastore.Block) string {
	quota := p.Spec.Quota
	if quota == (v1alpha1.Quota{}) {
		return ""
	}
	total, byNamespace := uint64(0), make(map[string]int32)
	for _, b := range blocks {
		total = min(total+datastore.Size(b.CIDR), 1<<62)
		if namespace := b.QuotaNamespace(); namespace != "" {
			byNamespace[namespace]++
		}
	}
	var over []string
	if quota.Total > 0 && total > uint64(quota.Total) {
		over = append(over, fmt.Sprintf("the blocks have %d addresses, and spec.quota.total is %d", total, quota.Total))
	}
	for _, namespace := range slices.Sorted(maps.Keys(byNamespace)) {
		if n := byNamespace[namespace]; quota.PerNamespace > 0 && n > quota.PerNamespace {
			over = append(over, fmt.Sprintf("namespace %q has %d addresses, and spec.quota.perNamespace is %d", namespace, n, quota.PerNamespace))
		}
	}
	if over == nil {
		return ""
	}
	return enumerate(over, len(over)) + "; containers keep their addresses: delete some, or raise the quota"
}

func (t *term) writePoolStatus(ctx context.Context, p datastore.Pool, s v1alpha1.IPPoolStatus) {
	old := p.Status
	wait := interval(old.Conditions, s.Conditions, [2]int64{old.Free, s.Free}, [2]int64{int64(old.Nodes), int64(s.Nodes)})
	if s.Usable != old.Usable || !slices.Equal(s.Addresses, old.Addresses) { // other pools may wait for the addresses
		wait = 0
	}
	if !t.writeStatus(ctx, statusChange{datastore.PoolKind, p.Meta, old, s, wait}) {
		return
	}
	t.warnOfConditions(datastore.PoolKind, p.Meta, old.Conditions, s.Conditions)
	almostFull := func(s v1alpha1.IPPoolStatus) bool { return s.Usable > 0 && s.Free <= s.Usable/10 }
	if almostFull(s) && (!almostFull(old) || s.Free == 0 && old.Free > 0) {
		t.warn(datastore.PoolKind, p.Meta, "AlmostFull", fmt.Sprintf("%d of %d addresses are free (blocks of several addresses count as "+
			"used once a node has claimed them); add a range to the pool, or raise its quota if it has one", s.Free, s.Usable))
	}
}

// count returns a status that has the numbers of a pool.
func count(p datastore.Pool, loaded ipam.Pool, blocks []*datastore.Block) (s v1alpha1.IPPoolStatus) {
	nodes := make(map[datastore.NodeID]bool)
	for _, b := range blocks {
		if b.Node != "" {
			nodes[b.Node] = true
		}
	}
	s.Nodes = int32(len(nodes))
	taken := make([]netip.Prefix, 0, len(blocks))
	for _, b := range blocks {
		// What a node uses of a larger block is known to the node alone.
		if !b.CIDR.IsSingleIP() || b.InUse || !b.Reservation.IsZero() {
			taken = append(taken, b.CIDR)
		}
	}
	quota, sets := uint64(p.Spec.Quota.Total), uint64(len(loaded.RangeSets))
	left := quota // it counts whole blocks, in all range sets
	for _, cidr := range taken {
		left -= min(left, datastore.Size(cidr))
	}
	if p.Spec.Quota.Total = int64(left); p.CheckQuota() != nil {
		left = 0 // less than a block of each range set
	}
	for i, set := range loaded.RangeSets {
		usable, used, countIn := set.Size(), uint64(0), set.Counter()
		for _, cidr := range taken {
			used += countIn(cidr)
		}
		free := usable - min(used, usable)
		if quota > 0 {
			usable, free = min(usable, quota/sets), min(free, left/sets)
		}
		if i == 0 || int64(free) < s.Free {
			s.Usable, s.Free = int64(usable), int64(free)
		}
	}
	return s
}

// allPools returns the UIDs and other metadata of the pools by name, with those that are invalid.
func (c *cluster) allPools() map[string]datastore.Meta {
	all := make(map[string]datastore.Meta)
	for _, p := range c.pools {
		all[p.Name] = p.Meta
	}
	for name, o := range c.invalid[datastore.PoolKind] {
		all[name] = o.Meta
	}
	return all
}

// deletePools deletes the pools whose deletion was requested, once nothing uses them.
func (t *term) deletePools(ctx context.Context, c *cluster) {
	for _, p := range c.allPools() {
		if !p.Deleting || !t.hasWaited("deleting "+p.UID, deletingDelay) || c.uses(p) {
			continue
		}
		t.try(ctx, "delete pool", p.Name, func() error {
			// DeletePool goes by the name, which may be that of a new pool by now.
			stored, err := t.conf.Backend.Get(ctx, datastore.PoolKind, p.Name)
			left := 0
			if err == nil && stored.UID == p.UID {
				left, err = t.client.DeletePool(ctx, p.Name)
			}
			switch {
			case errors.Is(err, datastore.ErrNotFound):
				return nil
			case left > 0:
				return fmt.Errorf("%d blocks are left", left)
			}
			return err
		})
	}
}

// uses reports whether a network names a pool, or a node holds a block of it.
func (c *cluster) uses(p datastore.Meta) bool {
	for _, o := range c.invalid[datastore.NetworkKind] {
		if o.AsNetwork().Pool() == p.Name {
			return true
		}
	}
	for _, o := range c.invalid[datastore.BlockKind] {
		if index := o.Index(); index.Pool == p.UID && index.Node != "" {
			return true
		}
	}
	return slices.ContainsFunc(c.blocksOf[p.UID], func(b *datastore.Block) bool { return b.Node != "" }) ||
		slices.ContainsFunc(c.networks, func(n datastore.Network) bool {
			return n.Pool() == p.Name && c.invalid[datastore.NetworkKind][n.Name] == nil
		})
}
