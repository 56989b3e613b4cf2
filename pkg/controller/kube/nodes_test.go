package kube

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	clienttesting "k8s.io/client-go/testing"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// addNodes adds Nodes that hold a block each.
func (f *fixture) addNodes(names ...string) {
	pool := datastoretest.PutPool(f.T, f.store, "lan", "ipv4: {ranges: [{subnet: 192.0.2.0/24}]}")
	for i, name := range names {
		id, cidr := datastore.NodeID(name), netip.MustParsePrefix(fmt.Sprintf("192.0.2.%d/32", i+1))
		f.must(f.store.CreateBlock(f.Context(), datastore.BlockSpec{Pool: pool.UID, PoolName: "lan", CIDR: cidr, Node: id}))
		f.must(nil, f.store.SetNode(f.Context(), id, datastore.NodeSpec{}))
		f.must(f.nodes.Create(f.Context(), &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: name}}, metav1.CreateOptions{}))
	}
}

func (f *fixture) taint(name, key string, ready corev1.ConditionStatus) {
	f.must(f.nodes.Update(f.Context(), &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: corev1.NodeSpec{Taints: []corev1.Taint{{Key: key}}},
		Status: corev1.NodeStatus{Conditions: []corev1.NodeCondition{{Type: corev1.NodeReady, Status: ready}}}}, metav1.UpdateOptions{}))
}

// kubelet renews the Lease of a node until stop is called.
func (f *fixture) kubelet(name string, seconds int32) (stop func()) {
	ctx, stop := context.WithCancel(f.Context())
	lease := &coordinationv1.Lease{ObjectMeta: metav1.ObjectMeta{Name: name},
		Spec: coordinationv1.LeaseSpec{LeaseDurationSeconds: &seconds, RenewTime: new(metav1.NowMicro())}}
	_, _ = f.kubeletLeases.Create(ctx, lease, metav1.CreateOptions{}) // it may exist
	go func() {
		for ok := true; ok; ok = sleep(ctx, time.Duration(seconds)*time.Second/4) {
			lease.Spec.RenewTime = new(metav1.NowMicro())
			_, _ = f.kubeletLeases.Update(ctx, lease, metav1.UpdateOptions{}) // fails while the API server is away
		}
	}()
	return stop
}

// wantHolders waits, and checks which nodes have their block.
func (f *fixture) wantHolders(after time.Duration, want string) {
	f.Helper()
	time.Sleep(after)
	all, err := f.store.Blocks(f.Context(), datastore.Selector{})
	var got []string
	for _, b := range all {
		got = append(got, string(b.Node))
	}
	if strings.Join(got, " ") != want || err != nil {
		f.Errorf("after %v, %q have blocks, want %q: %v", after, got, want, err)
	}
}

// TestIsOff: a node loses its blocks 15 seconds after the taint, before Kubernetes has noticed the power cut, but only if neither
// its kubelet nor its agent runs.
func TestIsOff(t *testing.T) {
	run(t, func(f *fixture) {
		const taint, stay = corev1.TaintNodeOutOfService, "kubelet slow-kubelet agent no-lease drained deleted"
		f.addNodes(strings.Fields("off unknown " + stay)...)
		for _, name := range []string{"off", "agent", "drained", "deleted"} {
			f.kubelet(name, 40)()
		}
		stop := f.kubelet("kubelet", 40)
		f.kubelet("slow-kubelet", 240)
		f.must(f.store.Backend.OpenSession(f.Context(), "node/agent", "agent", datastore.SessionTTL, nil))
		f.start()
		time.Sleep(time.Minute)
		for _, name := range []string{"off", "kubelet", "slow-kubelet", "agent", "no-lease", "deleted"} {
			f.taint(name, taint, corev1.ConditionTrue)
		}
		f.taint("unknown", taint, corev1.ConditionUnknown) // it has no Lease
		f.taint("drained", corev1.TaintNodeUnschedulable, corev1.ConditionUnknown)
		f.wantHolders(14*time.Second, "off unknown "+stay)
		f.must(nil, f.nodes.Delete(f.Context(), "deleted", metav1.DeleteOptions{}))
		f.wantHolders(3*time.Second, stay)
		f.wantHolders(time.Hour, stay)
		stop()
		f.wantHolders(time.Minute, strings.TrimPrefix(stay, "kubelet "))
	})
}

// TestOffAfterPause: a pause of the API server makes no kubelet silent.
func TestOffAfterPause(t *testing.T) {
	run(t, func(f *fixture) {
		var paused atomic.Bool
		f.api.PrependReactor("*", "leases", func(clienttesting.Action) (bool, runtime.Object, error) {
			return paused.Load(), nil, errors.New("timeout")
		})
		f.addNodes("n1")
		f.kubelet("n1", 40)
		f.start()
		f.taint("n1", corev1.TaintNodeOutOfService, corev1.ConditionUnknown)
		for i := range 20 {
			paused.Store(true)
			time.Sleep(time.Minute + time.Duration(i)*time.Second)
			paused.Store(false)
			f.wantHolders(20*time.Second, "n1")
		}
	})
}

// TestOffReturns: a node that runs again keeps new blocks, although it still has the taint.
func TestOffReturns(t *testing.T) {
	run(t, func(f *fixture) {
		f.addNodes("n1")
		f.kubelet("n1", 40)()
		f.start()
		f.taint("n1", corev1.TaintNodeOutOfService, corev1.ConditionUnknown)
		f.wantHolders(time.Minute, "")
		f.kubelet("n1", 40)
		time.Sleep(time.Second)
		pool, err := f.store.Pool(f.Context(), "lan")
		f.must(nil, err)
		f.must(f.store.CreateBlock(f.Context(), datastore.BlockSpec{Pool: pool.UID, PoolName: "lan", CIDR: netip.MustParsePrefix("192.0.2.9/32"), Node: "n1"}))
		f.wantHolders(time.Hour, "n1")
	})
}

// TestOffWithLeader: if the leader ran on the node, its successor does not wait for the kubelet again.
func TestOffWithLeader(t *testing.T) {
	run(t, func(f *fixture) {
		f.addNodes("n1")
		f.kubelet("n1", 40)()
		leader, cutPower := context.WithCancel(f.Context())
		f.must(f.store.Backend.OpenSession(leader, "leader", "n1", datastore.SessionTTL, nil))
		f.start()
		f.wantHolders(time.Minute, "n1")
		cutPower()
		f.taint("n1", corev1.TaintNodeOutOfService, corev1.ConditionTrue)
		f.wantHolders(20*time.Second, "")
	})
}
