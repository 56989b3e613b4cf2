package kubernetes_test

import (
	"cmp"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// scheduleSecondary creates a pod whose ADD is for a secondary network. No policy names it.
func (n *node) scheduleSecondary(t *testing.T, object *corev1.Pod) *pod {
	object.Labels["app"] = "none"
	p := n.schedule(t, object)
	p.runtime.IfName = "net1"
	return p
}

// fullPool: the requests of ADDs from a pool that is 99 % full, on a node that has no address of it yet.
func (c *cluster) fullPool(t *testing.T) {
	type keys = e2etest.Keys
	report(t, fmt.Sprintf("free addresses of the /%d", c.poolBits), c.pools[full].size-c.pools[full].used)
	for _, tt := range []struct {
		name          string
		quota, sticky any
	}{
		{name: "plain"},
		{name: "total", quota: keys{"total": c.pools[full].size - 1}},
		{name: "namespace", quota: keys{"total": nil, "perNamespace": 1000}},
		{name: "owner", sticky: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			must(t, c.call(t, "PATCH", ourAPI+"ippools/"+full, keys{"spec": keys{"quota": tt.quota, "sticky": tt.sticky}}, nil))
			c.waitPool(t, full)
			c.countAdds(t, tt.sticky != nil)
		})
	}
}

// countAdds runs ADDs one after the other. The requests of one are all until the agent is quiet again, so the claim of a spare counts.
func (c *cluster) countAdds(t *testing.T, owners bool) {
	const adds = 8
	n, conf := c.startNodes(t, 1)[0], c.configuration(t, full)
	// This namespace has addresses of the pool, if the cluster has enough pods.
	app := min(c.pools[full].firstPod/podsPerApp+appsPerNamespace, c.apps()-1)
	set := &appsv1.StatefulSet{ObjectMeta: metadata(namespaceOf(app), n.Name, nil), Spec: appsv1.StatefulSetSpec{Replicas: new(int32(adds))}}
	if owners {
		c.put(t, stored(set))
	}
	for i := range adds {
		object := newPod(app, fmt.Sprint(n.Name, "-", i))
		if owners {
			object.OwnerReferences = []metav1.OwnerReference{{APIVersion: "apps/v1", Kind: "StatefulSet", Name: set.Name, UID: set.UID, Controller: new(true)}}
		}
		n.scheduleSecondary(t, object)
	}
	c.waitQuiet(t, n.Name, time.Second)
	isLookup := func(r request) bool { return owners && r.Verb == "list" && strings.Contains(r.fields, "spec.owner=") }
	most, first := 0, c.proxy.mark()
	for _, p := range n.pods {
		mark := c.proxy.mark()
		must(t, p.add(t, conf))
		most = max(most, len(only(c.proxy.since(mark, n.Name), func(r request) bool { return isWork(r) && !isLookup(r) })))
		c.waitQuiet(t, n.Name, 250*time.Millisecond)
	}
	all := only(c.proxy.since(first, n.Name), isWork)
	t.Log(summary(all))
	lookups := len(only(all, isLookup))
	atMost(t, "most requests while an ADD runs", most, 4)
	atMost(t, "requests for each ADD, with those after it", float64(len(all)-lookups)/adds, 4)
	atMost(t, "lists of blocks", len(only(all, func(r request) bool { return r.Verb == "list" && r.Resource == "ipblocks" }))-lookups, 0)
	if owners {
		atMost(t, "lookups of the reservation for each ADD", float64(lookups)/adds, 1)
	}
}

// spares: the nodes of a small pool start their pods at once, as for a DaemonSet, while the API server is slow.
func (c *cluster) spares(t *testing.T) {
	const agents, each = 25, 4
	conf := c.configuration(t, fresh)
	var pods []*pod
	for _, n := range c.startNodes(t, agents) {
		for i := range each {
			pods = append(pods, n.scheduleSecondary(t, newPod(unnamedApp, fmt.Sprint(n.Name, "-", i))))
		}
	}
	c.waitQuiet(t, agentPrefix, time.Second)
	mostBlocks := c.watchBlocks(t, fresh)
	c.proxy.writeDelay.Store(int64(300 * time.Millisecond))
	defer c.proxy.writeDelay.Store(0)
	errs, began, mark := make([]error, len(pods)), time.Now(), c.proxy.mark()
	var all sync.WaitGroup
	for i, p := range pods {
		all.Go(func() { errs[i] = p.add(t, conf) })
	}
	all.Wait()
	report(t, fmt.Sprintf("%d ADDs at once on %d nodes, with 0.3 s a write, s", len(pods), agents), time.Since(began).Seconds())
	addresses := make(map[string]bool)
	for i, p := range pods {
		if errs[i] == nil {
			addresses[p.address.String()] = true
		}
	}
	if err := cmp.Or(errs...); err != nil {
		t.Log(err)
	}
	atMost(t, "ADDs without an address of their own", len(pods)-len(addresses), 0)
	c.waitQuiet(t, agentPrefix, 2*time.Second)
	atLeast(t, "control: most blocks of the pool", mostBlocks(), len(addresses))
	atMost(t, "most spares among 254 addresses", mostBlocks()-len(addresses), 50)
	requests := only(c.proxy.since(mark, agentPrefix), isWork)
	t.Log(summary(requests))
	report(t, "requests for each ADD", float64(len(requests))/float64(len(pods)))
}

// watchBlocks returns a function that returns the most blocks that an empty pool has had since now. Nodes that have taken too
// many give them back later.
func (c *cluster) watchBlocks(t *testing.T, pool string) func() int {
	var most atomic.Int64
	changes := c.etcd.Watch(t.Context(), folderOf(datastore.BlockKind)+pool+"-", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-changes
	go func() {
		var count int64
		for change := range changes {
			for _, e := range change.Events {
				if e.IsCreate() {
					count++
				} else if e.Type == clientv3.EventTypeDelete {
					count--
				}
				most.Store(max(most.Load(), count))
			}
		}
	}()
	return func() int { return int(most.Load()) }
}
