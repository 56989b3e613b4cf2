package policy

import (
	"fmt"
	"iter"
	"maps"
	"net/netip"
	"reflect"
	"runtime"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"k8s.io/apimachinery/pkg/types"
	"pgregory.net/rapid"
)

// feed keeps a store up to date by differences, as the stream from a controller does.
type feed struct {
	store SetStore
	sent  map[string]map[Member]bool
}

func (f *feed) follow(t *rapid.T, w world) {
	want := make(map[string]map[Member]bool)
	var changes []SetChange
	for name, set := range w.namedSets() {
		if w.Sets == nil {
			break
		}
		members, _ := w.Sets.Members(set)
		want[name] = make(map[Member]bool)
		for _, m := range members {
			want[name][m] = true
		}
		changes = append(changes, SetChange{Name: name, Whole: f.sent[name] == nil,
			Added: without(want[name], f.sent[name]), Removed: without(f.sent[name], want[name])})
	}
	for name := range f.sent {
		if want[name] == nil {
			changes = append(changes, SetChange{Name: name, Unknown: true})
		}
	}
	f.store.Apply(changes...)
	f.sent = want
	got := make(map[string]map[Member]bool)
	for _, name := range f.store.Names() {
		got[name] = make(map[Member]bool)
	}
	for name, m := range f.store.All() {
		got[name][m] = true
	}
	if !reflect.DeepEqual(want, got) {
		t.Fatalf("the store has %v, want %v", got, want)
	}
}

func without(all, others map[Member]bool) iter.Seq[Member] {
	rest := maps.Clone(all)
	maps.DeleteFunc(rest, func(m Member, _ bool) bool { return others[m] })
	return maps.Keys(rest)
}

// TestIncremental: after any events, a compiler that has followed them has the output of a new one with a new store. Changed yields
// exactly the addresses that have got another identity, also if it has missed compilations.
func TestIncremental(t *testing.T) {
	t.Parallel()
	changes, lost := 0, 0
	rapid.Check(t, func(t *rapid.T) {
		w := anyInputOrTiers.Draw(t, "input")
		var c Compiler
		var f feed
		var last *Remote
		written := make(map[netip.Addr]uint32)
		// replace draws a list in which a pod has come, gone or changed. Local and remote pods may have the same address.
		replace := func(t *rapid.T, pods []Pod) []Pod {
			pod := numbered(anyPod.Draw(t, "pod"), rapid.IntRange(0, 13).Draw(t, "number"))
			pods = slices.DeleteFunc(slices.Clone(pods), func(p Pod) bool { return p.Name.Name == pod.Name.Name })
			if rapid.IntRange(0, 2).Draw(t, "runs") > 0 {
				pods = append(pods, pod)
			}
			return pods
		}
		t.Repeat(map[string]func(*rapid.T){
			"remote pod": func(t *rapid.T) { w = withRemote(w, replace(t, remotePods(w))) },
			"replica": func(t *rapid.T) { // which mostly needs no new rules
				if pods := remotePods(w); len(pods) > 0 {
					pod := numbered(rapid.SampledFrom(pods).Draw(t, "like"), rapid.IntRange(0, 20).Draw(t, "number"))
					w = withRemote(w, append(slices.DeleteFunc(slices.Clone(pods), func(p Pod) bool { return p.Name.Name == pod.Name.Name }), pod))
				}
			},
			"local pod": func(t *rapid.T) { w.Pods = replace(t, w.Pods) },
			"policy": func(t *rapid.T) {
				w.Policies = append(slices.Clone(w.Policies[rapid.IntRange(0, 1).Draw(t, "deleted"):]), anyPolicy.Draw(t, "policy"))
			},
			"tiers":     func(t *rapid.T) { w.ClusterPolicies = anyClusterPolicies.Draw(t, "tiers") },
			"services":  func(t *rapid.T) { w.Services = anyServices.Draw(t, "services") },
			"namespace": func(t *rapid.T) { w.Namespaces[namespaceNames.Draw(t, "name")] = labelSets.Draw(t, "labels") },
			"part": func(t *rapid.T) {
				other, muted := namespaceNames.Draw(t, "not served"), namespaceNames.Draw(t, "muted")
				w.Serves, w.Muted = func(name string) bool { return name != other }, map[string]bool{muted: rapid.Bool().Draw(t, "is muted")}
			},
			"rare": func(t *rapid.T) {
				switch rapid.IntRange(0, 9).Draw(t, "kind") {
				case 3:
					w.Sets = nil
				case 4: // more changes than the store remembers
					f.store.Apply(SetChange{Name: "other", Whole: true, Added: manyMembers(maxMoves + 1)}, SetChange{Name: "other", Unknown: true})
				case 5:
					for name, members := range f.sent {
						f.store.Apply(SetChange{Name: name, Whole: true, Added: maps.Keys(members)})
					}
				}
			},
			"": func(t *rapid.T) {
				if f.follow(t, w); rapid.IntRange(0, 3).Draw(t, "compiles") == 3 {
					return
				}
				in := w.Input
				in.Sets = &f.store
				out, errs := c.Compile(in)
				want, wantErrs := compileIn(new(Compiler), w)
				if got := flat(out); !reflect.DeepEqual(want, got) || len(errs) != len(wantErrs) {
					t.Fatalf("errors %v, want %v; (-from scratch +incremental):\n%s", errs, wantErrs, cmp.Diff(want, got, cmpPrefix))
				}
				if rapid.IntRange(0, 3).Draw(t, "writes") == 3 {
					return
				}
				now := make(map[netip.Addr]uint32)
				for addr := range out.Remote.All() {
					now[addr] = out.Remote.Identity(addr)
				}
				if last != nil {
					changed, ok := out.Remote.Changed(last)
					if !ok {
						lost, changed, written = lost+1, out.Remote.All(), make(map[netip.Addr]uint32)
					}
					for addr := range changed {
						if changes++; written[addr] == now[addr] {
							t.Fatalf("Changed yields %s, which has kept its identity", addr)
						}
						if written[addr] = now[addr]; now[addr] == 0 {
							delete(written, addr)
						}
					}
					if !maps.Equal(written, now) || len(now) != out.Remote.Len() {
						t.Fatalf("after the changes, the table is %v, want %v with %d addresses", written, now, out.Remote.Len())
					}
				}
				last, written = out.Remote, now
			},
		})
	})
	if changes < 100 {
		t.Errorf("%d addresses changed: the generated events test too little", changes)
	}
	t.Logf("%d addresses changed, and %d times that was not known", changes, lost)
}

// TestMemberWithPrefix: an address that is an ipBlock, or behind a Service, follows its sets, though no cell comes or goes with it.
func TestMemberWithPrefix(t *testing.T) {
	t.Parallel()
	client, admin := netip.MustParseAddr(addresses["client"]), netip.MustParseAddr(addresses["admin"])
	for connection, member := range map[string]netip.Addr{"web > client:80/TCP": client, "web > service:80/TCP": admin} {
		w := testInput(t, `{podSelector: {}, egress: [{to: [{namespaceSelector: {}}]}, {to: [{ipBlock: {cidr: 10.1.0.1/32}}], ports: [{port: 81}]}]}`)
		w.Pods, w.Services = w.Pods[:1], []Service{{Addresses: []netip.Addr{netip.MustParseAddr(addresses["service"])},
			Ports: []ServicePort{{Protocol: "TCP", Port: 80, Endpoints: []netip.AddrPort{netip.AddrPortFrom(admin, 80)}}}}}
		var c Compiler
		in, one := w.withStore(), slices.Values([]Member{{Addr: member}})
		for i, change := range []SetChange{{Whole: true, Added: manyMembers(1)}, {Added: one}, {Removed: one}} {
			change.Name = allPodsSet
			in.Sets.Apply(change)
			out, _ := c.Compile(in)
			if got := connect(t, w, connection, newTables(flat(out)).allows); got != (i == 1) {
				t.Errorf("after change %d, %s is allowed: %t", i, connection, got)
			}
		}
	}
}

func nthAddr(i int) netip.Addr {
	return netip.AddrFrom4([4]byte{10, 16 + byte(i>>16), byte(i >> 8), byte(i)})
}

func manyMembers(n int) iter.Seq[Member] {
	return func(yield func(Member) bool) {
		for i := 0; i < n && yield(Member{Addr: nthAddr(i)}); i++ {
		}
	}
}

const allPodsSet = "namespaces (), pods ()"

// busyNode has 110 pods in 22 groups. The policy of each admits all pods of the cluster at one port, another group, and an ipBlock.
// The last of the members is in no group.
func busyNode(t testing.TB, members int) Input {
	t.Helper()
	var policies []string
	for i := range 22 {
		policies = append(policies, fmt.Sprintf(`{podSelector: {matchLabels: {app: app%d}}, ingress: [{from: [{namespaceSelector: {}}], ports: [{port: 80}]},
			{from: [{podSelector: {matchLabels: {app: app%d}}}, {ipBlock: {cidr: 10.16.0.0/22, except: [10.16.1.0/24]}}], ports: [{port: %d}]}]}`, i, (i+1)%22, 1000+i))
	}
	in := testInput(t, policies...).Input
	in.Pods, in.Sets = nil, new(SetStore)
	for i := range 110 {
		in.Pods = append(in.Pods, Pod{Name: types.NamespacedName{Namespace: "shop", Name: fmt.Sprint("pod", i)},
			Labels: map[string]string{"app": fmt.Sprint("app", i%22)}, Addresses: []netip.Addr{nthAddr(i)}})
	}
	in.Sets.Apply(SetChange{Name: allPodsSet, Whole: true, Added: manyMembers(members)})
	for group := range 22 {
		var some []Member
		for i := group; i < members-1; i += 22 {
			some = append(some, Member{Addr: nthAddr(i)})
		}
		in.Sets.Apply(SetChange{Name: fmt.Sprintf("namespace shop, pods (app=app%d)", group), Whole: true, Added: slices.Values(some)})
	}
	return in
}

// toggle adds a remote pod of no group, or removes it again.
func toggle(s *SetStore, add bool) {
	c, one := SetChange{Name: allPodsSet}, slices.Values([]Member{{Addr: nthAddr(300_000)}})
	if c.Removed = one; add {
		c.Added, c.Removed = one, nil
	}
	s.Apply(c)
}

// TestCosts: neither a member nor a local pod makes the compiler walk the addresses, or allocate more if they are many.
func TestCosts(t *testing.T) { // not parallel, since it measures the heap
	heap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	allocations := make(map[int]float64)
	for _, members := range []int{3000, 150_000} {
		var c Compiler
		empty := heap()
		in := busyNode(t, members)
		last, _ := c.Compile(in)
		size := heap() - empty
		if last.Remote.Len() != members-110 || size > 10<<20 {
			t.Errorf("%d members: %d remote addresses take %d bytes", members, last.Remote.Len(), size)
		}
		walks := in.Sets.walks
		step := func(event string, want int, compiles bool) {
			before := c.last[in.Network]
			out, _ := c.Compile(in)
			if compiled := c.last[in.Network] != before; compiled != compiles {
				t.Errorf("%d members, %s: the rules were compiled: %t", members, event, compiled)
			}
			changed, ok := out.Remote.Changed(last.Remote)
			if !ok {
				t.Fatalf("%d members, %s: the changes are not known", members, event)
			}
			if n := len(slices.Collect(changed)); n != want || in.Sets.walks != walks {
				t.Fatalf("%d members, %s: %d walks, and %d addresses changed, want %d", members, event, in.Sets.walks-walks, n, want)
			}
			last = out
		}
		add := true
		allocations[members] = testing.AllocsPerRun(3, func() {
			toggle(in.Sets, add)
			add = !add
			step("a member changes", 1, false)
		})
		in.Pods = in.Pods[1:]
		step("a local pod goes", 1, true) // the sets still have its address
		in.Pods = append(in.Pods, Pod{Name: types.NamespacedName{Namespace: "shop", Name: "new"}, Labels: in.Pods[0].Labels, Addresses: []netip.Addr{nthAddr(200_000)}})
		step("a local pod comes", 0, true)

		slices.Reverse(in.Pods)
		slices.Reverse(in.Policies)
		step("the same input in another order", 0, false)
		t.Logf("%d members: %d bytes; %.0f allocations for a changed member", members, size, allocations[members])
	}
	if allocations[150_000] > 1.5*allocations[3000] {
		t.Errorf("allocations for a changed member, by the number of members: %v", allocations)
	}
}

// BenchmarkMember: one member of a set changes on busyNode.
func BenchmarkMember(b *testing.B) {
	for _, members := range []int{3000, 150_000} {
		b.Run(fmt.Sprintf("members=%d", members), func(b *testing.B) {
			var c Compiler
			in := busyNode(b, members)
			last, _ := c.Compile(in)
			b.ReportAllocs()
			for add := true; b.Loop(); add = !add {
				toggle(in.Sets, add)
				out, _ := c.Compile(in)
				changed, _ := out.Remote.Changed(last.Remote)
				for range changed {
				}
				last = out
			}
		})
	}
}
