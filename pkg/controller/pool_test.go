package controller

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

func (f *fixture) requestDeletion(pool string) {
	f.Helper()
	o := f.get(datastore.PoolKind, pool)
	o.Deleting = true
	_, err := f.db.Update(f.Context(), o)
	f.must(err)
}

// TestPoolConditions: Ready is about the present generation, also of an invalid pool. Each problem causes one event.
func TestPoolConditions(t *testing.T) {
	run(t, func(f *fixture) {
		f.kubernetes = &fakeKubernetes{}
		f.node("n1", "")
		f.put(datastore.PoolKind, "lan", lan)
		f.put(datastore.PoolKind, "overlaps", "ipv4: {ranges: [{subnet: 192.0.2.0/25}]}")
		f.put(datastore.PoolKind, "small", "ipv4: {ranges: [{subnet: 10.7.0.0/24}]}, blockSize: {ipv4: 28}, quota: {total: 15}")
		f.put(datastore.PoolKind, "newer", "new: 1")
		f.put(datastore.PoolKind, "broken", "ipv4: {ranges: [{subnet: 10.6.0.0/24}]}")
		f.block(f.put(datastore.PoolKind, "deleting", "ipv4: {ranges: [{subnet: 10.9.0.0/24}]}"), "10.9.0.5", datastore.BlockSpec{Node: "n1"})
		f.start()
		f.during(settle)
		since := f.get(datastore.PoolKind, "lan").AsPool().Status.Conditions[0].LastTransitionTime
		f.put(datastore.PoolKind, "lan", lan+", cooldown: 1s")
		f.put(datastore.PoolKind, "broken", "ipv4: {ranges: [{subnet: 10.6.0.0/24, start: 10.6.0.20, end: 10.6.0.10}]}")
		f.requestDeletion("deleting")
		f.during(time.Second)
		for name, want := range map[string]string{
			"lan":      "True Ready: ",
			"overlaps": `False Overlap: 192.0.2.1-192.0.2.126 overlaps pool "lan", which is older`,
			"small":    "False QuotaTooSmall: spec.quota.total: 15 is less than 16, the addresses of one block of each family; nodes hold whole blocks",
			"newer":    `False Invalid: spec: unknown field "new"`,
			"broken":   "False Invalid: spec.ipv4.ranges[0].end: 10.6.0.10 comes before start 10.6.0.20",
			"deleting": "False Deleting: the pool is deleted as soon as no network and no container uses it",
		} {
			f.wantReady(datastore.PoolKind, name, want)
		}
		if now := f.get(datastore.PoolKind, "lan").AsPool().Status.Conditions[0].LastTransitionTime; !now.Equal(&since) {
			f.Errorf("Ready is True since %v, and was so since %v", now, since)
		}
		f.during(time.Hour)
		f.wantEvents("IPPool broken Invalid", "IPPool newer Invalid", "IPPool overlaps Overlap", "IPPool small AlmostFull", "IPPool small QuotaTooSmall")
	})
}

func TestCount(t *testing.T) {
	t.Parallel()
	reserved := datastore.BlockSpec{CIDR: netip.MustParsePrefix("192.0.2.9/32"), Owner: "default/db-0", Reservation: byName}
	held := datastore.BlockSpec{CIDR: netip.MustParsePrefix("192.0.2.0/26"), Node: "n1"}
	const small = "ipv4: {ranges: [{subnet: 192.0.2.8/29, gateway: 192.0.2.14}]}"
	for _, tt := range []struct {
		spec  string
		block datastore.BlockSpec
		free  int64
	}{
		{small + ", sticky: true", reserved, 4},
		// A quota counts whole blocks, also the addresses that no container can have.
		{lan + ", mode: Routed, quota: {total: 64}", held, 0},
		{lan + ", mode: Routed, quota: {total: 127}", held, 0},
		{lan + ", mode: Routed, quota: {total: 128}", held, 64},
		{lan + ", mode: Routed", held, 183},
	} {
		p := datastoretest.Pool("lan", tt.spec)
		loaded, err := p.IPAM()
		if got := count(p, loaded, []*datastore.Block{{BlockSpec: tt.block}}).Free; err != nil || got != tt.free {
			t.Errorf("%s: %d addresses are free, want %d: %v", tt.spec, got, tt.free, err)
		}
	}
}

// TestPoolWrites: a new pool waits for its status. Small changes are written once a minute, large ones sooner.
func TestPoolWrites(t *testing.T) {
	run(t, func(f *fixture) {
		f.node("n1", "")
		f.start()
		f.during(settle)
		pool := f.put(datastore.PoolKind, "lan", "ipv4: {ranges: [{subnet: 10.5.0.0/16}]}")
		free := func() int64 { return f.get(datastore.PoolKind, "lan").AsPool().Status.Free }
		next := netip.MustParseAddr("10.5.0.0")
		add := func() {
			next = next.Next()
			f.block(pool, next.String(), datastore.BlockSpec{Node: "n1", InUse: true})
		}
		add()
		if n := writes(f.during(newPoolDelay - time.Millisecond)); n > 0 {
			f.Errorf("a new pool has a status at once")
		}
		if f.during(time.Second); free() != 65533 {
			f.Errorf("%d addresses are free", free())
		}
		for range 170 {
			add()
			time.Sleep(time.Second)
		}
		if n := writes(f.during(time.Minute)); n != 3 || free() != 65533-170 {
			f.Errorf("%d writes for 170 containers in three minutes; %d addresses are free", n, free())
		}
		for range 5000 {
			add()
		}
		if n := writes(f.during(settle)); n > 2 || free() != 65533-5170 {
			f.Errorf("%d writes for 5,000 containers at once; %d addresses are free", n, free())
		}
	})
}

// TestLargeCluster: with more nodes, a status that keeps changing is written less often. With more blocks, a sync happens less often.
func TestLargeCluster(t *testing.T) {
	run(t, func(f *fixture) {
		for i := range 4 * nodesPerInterval {
			f.node(datastore.NodeID(fmt.Sprint("n", i)), "")
		}
		pool := f.put(datastore.PoolKind, "lan", "ipv4: {ranges: [{subnet: 10.5.0.0/16}]}")
		next := netip.MustParseAddr("10.5.0.0")
		add := func(node string, n int) {
			for range n {
				next = next.Next()
				f.block(pool, next.String(), datastore.BlockSpec{Node: datastore.NodeID(node), InUse: true})
			}
		}
		f.start()
		f.during(settle)
		for i := range 15 { // the number of nodes changes by more than a sixteenth each time
			add(fmt.Sprint("n", i), 700)
			time.Sleep(4 * time.Second)
		}
		if n := writes(f.during(0)); n != 3 {
			f.Errorf("%d writes in a minute, want one each 20 s", n)
		}
		f.during(time.Hour)
		add("n1", 1)
		f.during(time.Millisecond)
		f.put(datastore.PoolKind, "newer", "new: 1")
		pause := 15 * 700 * pausePerBlock
		if early, later := writes(f.during(pause-10*time.Millisecond)), writes(f.during(settle)); early > 0 || later != 1 {
			f.Errorf("%d writes within %v after a sync, and %d later", early, pause, later)
		}
	})
}

// TestQuotaExceeded: the status says for as long as it lasts which quota is exceeded, but not for a moment.
func TestQuotaExceeded(t *testing.T) {
	run(t, func(f *fixture) {
		f.kubernetes = &fakeKubernetes{}
		f.node("n1", "")
		pool := f.put(datastore.PoolKind, "lan", lan+", quota: {total: 2, perNamespace: 1}")
		want := func(after time.Duration, want string) {
			f.Helper()
			if f.during(after); f.condition(datastore.PoolKind, "lan", v1alpha1.ConditionQuotaExceeded) != want {
				f.Errorf("got %q, want %q", f.condition(datastore.PoolKind, "lan", v1alpha1.ConditionQuotaExceeded), want)
			}
		}
		f.block(pool, "192.0.2.2", datastore.BlockSpec{Node: "n1", Owner: "shop/a", InUse: true})
		f.block(pool, "192.0.2.3", datastore.BlockSpec{Node: "n1", Owner: "shop/ended"})
		f.start()
		want(settle, "")
		b := f.block(pool, "192.0.2.4", datastore.BlockSpec{Node: "n1", Owner: "shop/b", InUse: true})
		want(time.Second, "")
		want(settle, `True QuotaExceeded: the blocks have 3 addresses, and spec.quota.total is 2, namespace "shop" has 2 addresses, `+
			"and spec.quota.perNamespace is 1; containers keep their addresses: delete some, or raise the quota")
		f.wantReady(datastore.PoolKind, "lan", "True Ready: ")
		f.must(f.client.DeleteBlock(f.Context(), b))
		want(time.Second, "")
		f.wantEvents("IPPool lan AlmostFull", "IPPool lan QuotaExceeded")
	})
}

// TestNotReserved: a pool that becomes sticky names the owners that run without a reservation, until they have restarted.
func TestNotReserved(t *testing.T) {
	for name, tt := range map[string]struct {
		kubernetes   *fakeKubernetes
		owner, other string
	}{
		"Kubernetes":  {&fakeKubernetes{}, "shop/db-0", "shop/bare"},
		"plain hosts": {nil, "db", "3f1c2a7d4f1c2a7d"},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(f *fixture) {
				f.kubernetes = tt.kubernetes
				f.node("host1", "host1")
				pool := f.put(datastore.PoolKind, "lan", lan)
				want := func(want string) {
					f.Helper()
					f.during(settle)
					if got := f.condition(datastore.PoolKind, "lan", v1alpha1.ConditionNotReserved); got != want {
						f.Errorf("got %q, want %q", got, want)
					}
				}
				b := f.block(pool, "192.0.2.2", datastore.BlockSpec{Node: "host1", Owner: tt.owner, InUse: true})
				f.block(pool, "192.0.2.3", datastore.BlockSpec{Node: "host1", Owner: tt.other, InUse: true})
				f.block(pool, "192.0.2.4", datastore.BlockSpec{Node: "host1", Owner: "shop/ended-0"})
				f.start()
				want("")
				f.put(datastore.PoolKind, "lan", lan+", sticky: true")
				want("True NotReserved: addresses from before the pool was sticky are in use, and not reserved: 192.0.2.2 by " + tt.owner +
					" on host1; restart these owners: each then reserves an address, which may be another one")
				b.Reservation = byName
				_, err := f.client.UpdateBlock(f.Context(), b)
				f.must(err)
				want("")
				if f.kubernetes != nil {
					f.wantEvents("IPPool lan NotReserved")
				}
			})
		})
	}
}

// TestRemovedAddresses: a change that takes addresses from containers is reported until these have ended, also if no controller
// has run at the time.
func TestRemovedAddresses(t *testing.T) {
	const before = "subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.199"
	const web, db = "192.0.2.100 by default/web on host1", "192.0.2.199 by default/db on host1"
	for name, tt := range map[string]struct{ after, removed, ready string }{
		"larger":  {"subnet: 192.0.2.0/24, start: 192.0.2.90", "", "True Ready: "},
		"smaller": {"subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.149", db, "True Ready: "},
		"exclude": {before + ", exclude: [192.0.2.50, 192.0.2.100-192.0.2.110]", "192.0.2.50 by default/fixed on host1, " + web, "True Ready: "},
		"subnet":  {"subnet: 192.0.2.0/25, start: 192.0.2.100", db, "True Ready: "},
		"gateway": {before + ", gateway: 192.0.2.100", web, "False GatewayInUse: the gateway is in use: " + web + "; correct the gateway, or restart what uses it"},
		"router":  {before + ", gateway: 192.0.2.102", "", "True Ready: "},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(f *fixture) {
				f.kubernetes = &fakeKubernetes{}
				f.node("host1", "")
				pool := f.put(datastore.PoolKind, "lan", "ipv4: {ranges: [{"+before+"}]}")
				f.block(pool, "192.0.2.101", datastore.BlockSpec{Node: "host1", Owner: "default/ended"})
				f.block(pool, "192.0.2.102", datastore.BlockSpec{Node: "host1", InUse: true}) // quarantined
				var blocks []datastore.Block
				for a, pod := range map[string]string{"192.0.2.50": "fixed", "192.0.2.100": "web", "192.0.2.199": "db"} {
					blocks = append(blocks, f.block(pool, a, datastore.BlockSpec{Node: "host1", Owner: "default/" + pod, InUse: true}))
				}
				_, stop := f.start()
				f.during(settle)
				stop()
				f.put(datastore.PoolKind, "lan", "ipv4: {ranges: [{"+tt.after+"}]}")
				f.start()
				f.during(time.Hour)
				want, events := "", []string(nil)
				if strings.Contains(tt.ready, "GatewayInUse") {
					events = append(events, "IPPool lan GatewayInUse")
				}
				if tt.removed != "" {
					want = "True RemovedAddressesInUse: addresses that the pool no longer has are in use: " + tt.removed + "; restart what uses them, or undo the change"
					events = append(events, "IPPool lan RemovedAddressesInUse")
				}
				if got := f.condition(datastore.PoolKind, "lan", v1alpha1.ConditionRemovedAddressesInUse); got != want {
					f.Errorf("got %q, want %q", got, want)
				}
				f.wantReady(datastore.PoolKind, "lan", tt.ready)
				f.wantEvents(events...)

				for _, b := range blocks {
					b.InUse = false
					_, err := f.client.UpdateBlock(f.Context(), b)
					f.must(err)
				}
				f.during(time.Second)
				f.wantReady(datastore.PoolKind, "lan", "True Ready: ")
				if c := f.get(datastore.PoolKind, "lan").AsPool().Status.Conditions; len(c) != 1 {
					f.Errorf("after the pods have ended: %+v", c)
				}
			})
		})
	}
}

// TestRemovedFromBlock: of a block of several addresses, the node is named. What was excluded from the start is no change.
func TestRemovedFromBlock(t *testing.T) {
	run(t, func(f *fixture) {
		const spec = "blockSize: {ipv4: 28}, ipv4: {ranges: [{subnet: 192.0.2.0/24, gateway: 192.0.2.1, exclude: [%s]}]}"
		f.node("70ba127a", "host1")
		pool := f.put(datastore.PoolKind, "lan", fmt.Sprintf(spec, "192.0.2.2"))
		f.block(pool, "192.0.2.0/28", datastore.BlockSpec{Node: "70ba127a", InUse: true})
		b := f.block(pool, "192.0.2.16/28", datastore.BlockSpec{Node: "70ba127a", InUse: true})
		f.start()
		f.during(settle)
		f.put(datastore.PoolKind, "lan", fmt.Sprintf(spec, "192.0.2.2, 192.0.2.20"))
		f.during(settle)
		if got := f.condition(datastore.PoolKind, "lan", v1alpha1.ConditionRemovedAddressesInUse); !strings.Contains(got, ": 192.0.2.16/28 on host1;") {
			f.Errorf("got %q", got)
		}
		f.must(f.client.DeleteBlock(f.Context(), b))
		f.during(settle)
		s, want := f.get(datastore.PoolKind, "lan").AsPool().Status, []string{"192.0.2.3-192.0.2.19", "192.0.2.21-192.0.2.254"}
		if len(s.Conditions) != 1 || !slices.Equal(s.Addresses, want) {
			f.Errorf("after the release: %+v", s)
		}
	})
}

// TestDeletePool: a pool whose deletion was requested stays for a moment, and while a network or a node uses it.
func TestDeletePool(t *testing.T) {
	run(t, func(f *fixture) {
		want := func(pool string, exists bool) {
			f.Helper()
			if _, err := f.db.Get(f.Context(), datastore.PoolKind, pool); errors.Is(err, datastore.ErrNotFound) == exists {
				f.Errorf("pool %s: %v; should exist: %t", pool, err, exists)
			}
		}
		f.node("n1", "")
		f.put(datastore.PoolKind, "invalid", "new: 1")
		pool := f.put(datastore.PoolKind, "lan", lan+", sticky: true")
		f.put(datastore.NetworkKind, "red", "type: Segment, ipam: {pool: lan}")
		reserved := f.block(pool, "192.0.2.6", datastore.BlockSpec{Reservation: byName, Owner: "default/db"})
		f.start()
		f.during(settle)
		f.requestDeletion("invalid")
		f.requestDeletion("lan")
		f.during(deletingDelay - time.Second)
		want("invalid", true)
		f.during(time.Hour)
		want("invalid", false)
		held := f.block(pool, "192.0.2.5", datastore.BlockSpec{Node: "n1", InUse: true})
		f.must(f.client.Delete(f.Context(), datastore.NetworkKind, "red"))
		f.during(time.Hour)
		want("lan", true)
		f.must(f.client.DeleteBlock(f.Context(), held))
		f.during(time.Second)
		want("lan", false)
		f.wantBlock(reserved, "gone")
	})
}

// TestReservations: reserved blocks are deleted when their time is over, however many these are.
func TestReservations(t *testing.T) {
	run(t, func(f *fixture) {
		pool := f.put(datastore.PoolKind, "lan", lan+", sticky: true, stickyFor: 1h")
		var all []datastore.Block
		for i := range 250 {
			all = append(all, f.block(pool, fmt.Sprint("192.0.2.", i+1), datastore.BlockSpec{Reservation: byName, Owner: fmt.Sprint("default/job-", i)}))
		}
		f.start()
		f.during(time.Hour - time.Second)
		f.wantBlock(all[0], "reserved")
		f.during(settle)
		for _, b := range all {
			f.wantBlock(b, "gone")
		}
	})
}

// TestOrdinals: the address of an ordinal is reserved for as long as its StatefulSet has it, whatever stickyFor says, and a
// node that holds it keeps it. A pool that is no longer sticky has no reservations.
func TestOrdinals(t *testing.T) {
	run(t, func(f *fixture) {
		f.kubernetes = &fakeKubernetes{}
		f.node("n1", "")
		pool := f.put(datastore.PoolKind, "lan", lan+", sticky: true, stickyFor: 1h")
		ordinal := func(name string) ipam.Reservation {
			return ipam.Reservation{Kind: ipam.OwnerStatefulSet, Interface: name}
		}
		stays := f.block(pool, "192.0.2.2", datastore.BlockSpec{Owner: "default/db-0", Reservation: ordinal("net1")})
		ends := f.block(pool, "192.0.2.3", datastore.BlockSpec{Owner: "default/db-1", Reservation: ordinal("net1")})
		held := f.block(pool, "192.0.2.4", datastore.BlockSpec{Node: "n1", InUse: true, Owner: "default/db-1", Reservation: ordinal("net2")})
		f.start()
		f.during(1000 * time.Hour)
		f.wantBlock(ends, "reserved")
		f.kubernetes.set(func() { f.kubernetes.gone = "default/db-1" })
		f.during(settle)
		f.wantBlock(stays, "reserved")
		f.wantBlock(ends, "gone")
		f.wantBlock(held, "held")
		f.put(datastore.PoolKind, "lan", lan)
		f.during(settle)
		f.wantBlock(stays, "gone")
	})
}

// TestPoolGone: the blocks of a pool that is gone do not keep the addresses of a new pool with its name.
func TestPoolGone(t *testing.T) {
	run(t, func(f *fixture) {
		const spec = lan + ", sticky: true"
		f.node("n1", "")
		old := f.put(datastore.PoolKind, "lan", spec)
		reserved := f.block(old, "192.0.2.2", datastore.BlockSpec{Reservation: byName, Owner: "default/db"})
		held := f.block(old, "192.0.2.3", datastore.BlockSpec{Node: "n1", Owner: "default/web", InUse: true})
		ofRemoved := f.block(old, "192.0.2.4", datastore.BlockSpec{Node: "removed", Reservation: byName, Owner: "default/mail", InUse: true})
		f.must(f.client.Delete(f.Context(), datastore.PoolKind, "lan"))
		ofNew := f.block(f.put(datastore.PoolKind, "lan", spec), "192.0.2.5", datastore.BlockSpec{Reservation: byName, Owner: "default/db"})
		ofInvalid := f.block(f.put(datastore.PoolKind, "newer", "new: 1"), "10.5.0.5", datastore.BlockSpec{Reservation: byName, Owner: "default/db"})
		c, stop := f.start()
		f.during(settle)
		f.wantBlock(reserved, "gone")
		f.during(10 * time.Minute)
		f.wantBlock(ofRemoved, "gone")
		f.wantBlock(held, "held")
		f.wantBlock(ofInvalid, "reserved")

		stop()
		f.must((&term{Controller: c}).deleteOrphans(f.Context(), []*datastore.Block{&ofNew})) // as if the cache lacked the pool
		f.wantBlock(ofNew, "reserved")
	})
}
