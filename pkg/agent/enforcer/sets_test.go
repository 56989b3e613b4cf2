package enforcer

import (
	"iter"
	"net/netip"
	"runtime"
	"slices"
	"testing"
	"time"

	networkingv1 "k8s.io/api/networking/v1"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
)

// remotePod returns the two addresses of a pod of another node.
func remotePod(i int) []policy.Member {
	return []policy.Member{{Addr: netip.AddrFrom4([4]byte{10, 16 + byte(i>>16), byte(i >> 8), byte(i)})},
		{Addr: netip.AddrFrom16([16]byte{0xfd, 13: byte(i >> 16), 14: byte(i >> 8), 15: byte(i)})}}
}

func remotePods(n int) iter.Seq[policy.Member] {
	return func(yield func(policy.Member) bool) {
		for i := range n {
			if pod := remotePod(i); !yield(pod[0]) || !yield(pod[1]) {
				return
			}
		}
	}
}

// TestAllPods: the maps hold a policy that admits 150,000 pods with two addresses each. A sync for one of them allocates what it does
// among 3,000.
func TestAllPods(t *testing.T) { // not parallel, since it counts allocations
	const set = "namespace default, pods (app=web)"
	b := newBed(t)
	b.route("db", 1)
	end, err := b.h.LinkByName(link.HostVethName(b.attach("lan", "db").String()))
	if err != nil {
		t.Fatal(err)
	}
	b.policies, b.sets = map[string][]*networkingv1.NetworkPolicy{"lan": onlyFromWeb()}, new(policy.SetStore)
	sync := func(event string, more ...func(*state.Snapshot)) (allocated uint64) {
		t.Helper()
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		began := time.Now()
		if err := b.ns.Do(func() error { return b.syncNow(more...) }); err != nil {
			t.Fatal(err)
		}
		runtime.ReadMemStats(&after)
		t.Logf("%s: %v, %d bytes", event, time.Since(began), after.TotalAlloc-before.TotalAlloc)
		return after.TotalAlloc - before.TotalAlloc
	}
	wantAdmitted := func(pod int, want bool) {
		t.Helper()
		g, err := guard.Open(t.Context(), b.Ledger.RunDir())
		if err != nil {
			t.Fatal(err)
		}
		defer g.Close()
		for _, m := range remotePod(pod) {
			if rules, err := g.RulesFor(end.Index, m.Addr); err != nil || len(rules) > 0 != want {
				t.Errorf("%s: rules %v, %v; want it admitted: %t", m.Addr, rules, err, want)
			}
		}
	}
	allocated := make(map[int]uint64)
	for _, pods := range []int{3000, 150_000} {
		b.sets.Apply(policy.SetChange{Name: set, Whole: true, Added: remotePods(pods)})
		sync("whole set")
		wantAdmitted(0, true)
		wantAdmitted(pods-1, true)
		wantAdmitted(pods, false)

		b.sets.Apply(policy.SetChange{Name: set, Removed: slices.Values(remotePod(0)), Added: slices.Values(remotePod(pods))})
		allocated[pods] = sync("one pod replaced")
		wantAdmitted(0, false)
		wantAdmitted(pods, true)
	}
	if allocated[150_000] > 2*allocated[3000] {
		t.Errorf("bytes that a sync for one pod allocates, by the number of pods: %v", allocated)
	}
	reads := 0
	for range 1 + 300_000/resyncIdentities {
		if sync("resync", func(now *state.Snapshot) { now.Changed |= state.Resync }) > 4<<20 { // the keys take 7 MB
			reads++
		}
	}
	if reads != 1 {
		t.Errorf("%d resyncs have read the identities, want 1", reads)
	}
	wantAdmitted(150_000, true)
}
