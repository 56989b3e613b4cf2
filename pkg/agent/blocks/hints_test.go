package blocks

import (
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/controller"
	"github.com/underlay-cni/underlay/pkg/hints"
	"github.com/underlay-cni/underlay/pkg/stream/streamtest"
)

// replica is a controller, as on Kubernetes.
type replica struct {
	*streamtest.Server
	cache *datastore.Cache
}

func startReplica(t *testing.T, db *datastoretest.Fake) replica {
	t.Helper()
	r := replica{streamtest.NewServer(t), controller.NewCache(db)}
	hints.Serve(r.Server.Server, r.cache)
	c := controller.New(controller.Config{Backend: db, Cache: r.cache, Log: slog.New(slog.DiscardHandler)})
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { _ = r.cache.Run(t.Context()) })
	running.Go(func() { _ = c.Run(t.Context(), fmt.Sprintf("%p", c), func() time.Duration { return time.Second }) })
	eventually(t, "read by the controller", func() bool { return r.cache.Status().Synced })
	return r
}

// join starts an agent that is connected to a replica, and waits until it has synced a pool that has a status.
func (r replica) join(t *testing.T, db *datastoretest.Fake, name string, pool datastore.Pool) *node {
	t.Helper()
	connection := streamtest.Connect(t, datastore.NodeID(name), r.Server)
	n := start(t, db.Client(name), name, t.TempDir(), func(c *Config) { c.Controller, c.Lead = connection, nil })
	eventually(t, "the pool has a status", func() bool { return n.Pools()[pool.UID].ClusterFree > 0 && n.cluster().OwnBlocks != nil })
	if _, err := n.manager.Sync(t.Context(), pool.UID); err != nil {
		t.Fatal(err)
	}
	return n
}

// holds returns how many blocks the records give to a node: those in use, and the others.
func (n *node) holds() (inUse, spares int) {
	for _, b := range n.cluster().OwnBlocks {
		if b.InUse {
			inUse++
		} else {
			spares++
		}
	}
	return inUse, spares
}

// TestAlmostFullPool: an ADD from a /16 that is 99 % full takes at most 4 requests and no list, also with both quotas. The
// requests are all that the agent sends until it has recorded the address and has its spare. Without a controller, it lists.
func TestAlmostFullPool(t *testing.T) { // not parallel: it takes seconds of CPU
	const ranges, taken = "ipv4: {ranges: [{subnet: 10.5.0.0/16}]}", 64_880
	db := datastoretest.NewFake()
	pool := putPool(t, db, "lan", ranges)
	others := datastore.Client{Backend: db}
	if err := others.SetNode(t.Context(), "other", datastore.NodeSpec{}); err != nil {
		t.Fatal(err)
	}
	for _, i := range rand.Perm(65_534)[:taken] {
		a := netip.AddrFrom4([4]byte{10, 5, byte((i + 1) >> 8), byte(i + 1)})
		if _, err := others.CreateBlock(t.Context(), datastore.BlockSpec{Pool: pool.UID, PoolName: "lan", CIDR: netip.PrefixFrom(a, 32), Node: "other", InUse: true}); err != nil {
			t.Fatal(err)
		}
	}
	db.Compact()
	r := startReplica(t, db)
	var mu sync.Mutex
	requests := make(map[string][]string)
	db.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Object.Kind == datastore.BlockKind {
			mu.Lock()
			defer mu.Unlock()
			if r.Method == "List" && r.Selector.Node != "" {
				r.Method = "list of its own"
			}
			requests[r.Client] = append(requests[r.Client], r.Method)
		}
		return datastoretest.None
	})
	add := func(n *node, pods int) []string {
		t.Helper()
		mu.Lock()
		clear(requests)
		mu.Unlock()
		if _, err := n.add(t, "lan", fmt.Sprintf("shop/%s-%d", n.Node, pods)); err != nil {
			t.Fatal(err)
		}
		eventually(t, "recorded", func() bool { inUse, spares := n.holds(); return inUse == pods && spares >= max(1, pods-3) })
		mu.Lock()
		defer mu.Unlock()
		return requests[string(n.Node)]
	}
	var n *node
	for i, quota := range []string{"", ", quota: {total: 65500, perNamespace: 100}"} {
		putPool(t, db, "lan", ranges+quota)
		eventually(t, "read by the controller", func() bool { return (r.cache.Pools()[0].Spec.Quota.Total > 0) == (quota != "") })
		n = r.join(t, db, fmt.Sprint("n", i), pool)
		for pods := 1; pods <= 3; pods++ {
			got := add(n, pods)
			t.Logf("quota %t, ADD %d: %q", quota != "", pods, got)
			if len(got) > 4 || slices.Contains(got, "List") {
				t.Error("more than 4 requests, or a list")
			}
		}
	}
	r.Stop()
	eventually(t, "disconnected", func() bool { return n.Controller.Err() != nil })
	if _, err := n.add(t, "lan", "shop/alone"); err != nil {
		t.Errorf("without a controller: %v", err)
	}
	mu.Lock()
	defer mu.Unlock()
	if got := requests[string(n.Node)]; !slices.Contains(got, "List") {
		t.Errorf("without a controller, the namespace is not counted: %q", got)
	}
}

// TestAllAtOnce: 25 nodes start 4 pods each in a new pool of 254 addresses, while a write takes 0.3 s. No ADD fails, and at no
// time are more than 50 addresses spares.
func TestAllAtOnce(t *testing.T) {
	t.Parallel()
	const agents, pods = 25, 4
	db := datastoretest.NewFake()
	pool := putPool(t, db, "lan", "ipv4: {ranges: [{subnet: 192.0.2.0/24}]}")
	replicas := []replica{startReplica(t, db), startReplica(t, db)}
	var nodes []*node
	for i := range agents {
		nodes = append(nodes, replicas[i%2].join(t, db, fmt.Sprint("n", i), pool))
	}
	var mu sync.Mutex
	var claimed, most int
	replicas[0].cache.FollowBlocks(datastore.Selector{}, func(old, updated datastore.Block) {
		mu.Lock()
		defer mu.Unlock()
		if !old.CIDR.IsValid() {
			claimed++
		} else if !updated.CIDR.IsValid() {
			claimed--
		}
		most = max(most, claimed)
	})
	db.SetFaults(func(r datastoretest.Request) datastoretest.Fault {
		if r.Method != "Get" && r.Method != "List" && r.Method != "Watch" {
			time.Sleep(300 * time.Millisecond)
		}
		return datastoretest.None
	})
	var adds sync.WaitGroup
	var addresses sync.Map
	for _, n := range nodes {
		for i := range pods {
			adds.Go(func() {
				pod := fmt.Sprintf("shop/%s-%d", n.Node, i)
				if a, err := n.add(t, "lan", pod); err != nil {
					t.Errorf("%s: %v", pod, err)
				} else if other, used := addresses.Swap(a, pod); used {
					t.Errorf("%s and %s have %s", pod, other, a)
				}
			})
		}
	}
	if adds.Wait(); t.Failed() {
		return
	}
	for _, n := range nodes {
		eventually(t, "recorded, with a spare", func() bool { inUse, spares := n.holds(); return inUse == pods && spares > 0 })
	}
	mu.Lock()
	defer mu.Unlock()
	t.Logf("%d spares", most-agents*pods)
	if most-agents*pods > 50 {
		t.Error("more than 50 spares")
	}
}

// TestNamespaceQuotaAtOnce: the nodes of one controller do not exceed the quota of a namespace, although no record says yet that
// their pods have addresses.
func TestNamespaceQuotaAtOnce(t *testing.T) {
	t.Parallel()
	db := datastoretest.NewFake()
	pool := putPool(t, db, "lan", "ipv4: {ranges: [{subnet: 192.0.2.0/24}]}, quota: {perNamespace: 2}")
	r := startReplica(t, db)
	nodes := []*node{r.join(t, db, "n1", pool), r.join(t, db, "n2", pool), r.join(t, db, "n3", pool)}
	for i, n := range nodes {
		if used, err := n.Count(t.Context(), client.Count{Pool: "lan", Applicant: ipam.Applicant{Owner: fmt.Sprint("shop/web-", i)}}); used != i || err != nil {
			t.Errorf("%s is told that other nodes have %d addresses, want %d: %v", n.Node, used, i, err)
		}
	}
	if _, err := nodes[0].hints.UsedElsewhere(t.Context(), "lan", ipam.Applicant{Owner: "shop/" + strings.Repeat("x", 1000)}); err == nil {
		t.Error("a node can make the controller keep names of any length")
	}
}

// TestFreedAddressesLast: while no controller answers, other nodes take a freed address for that of its last pod. So the node
// keeps it, and uses it only if the pool has no other.
func TestFreedAddressesLast(t *testing.T) {
	t.Parallel()
	db := datastoretest.NewFake()
	pool := putPool(t, db, "lan", "cooldown: 0s, ipv4: {ranges: [{subnet: 192.0.2.0/29}]}") // six addresses
	r := startReplica(t, db)
	n := r.join(t, db, "n1", pool)
	freed, err := n.add(t, "lan", "shop/admitted")
	if err != nil {
		t.Fatal(err)
	}
	cooldownIs := func(want time.Duration) {
		t.Helper()
		eventually(t, fmt.Sprint("a cooldown of ", want), func() bool {
			p, err := n.Ledger.ClusterPool(t.Context(), "lan")
			return err == nil && p.Cooldown == want
		})
	}
	r.SetStale(errors.New("the API server is away"))
	cooldownIs(staleCooldown)
	if _, err := n.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: attachmentOf("shop/admitted")}); err != nil {
		t.Fatal(err)
	}
	for i := range 6 {
		if a, err := n.add(t, "lan", fmt.Sprint("shop/web-", i)); err != nil || (a == freed) != (i == 5) {
			t.Errorf("pod %d gets %s, and %s was freed: %v", i, a, freed, err)
		}
	}
	r.SetStale(nil)
	cooldownIs(0)
}
