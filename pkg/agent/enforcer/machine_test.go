package enforcer

import (
	"net/netip"
	"slices"
	"testing"

	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
)

// TestTwoPods: a selector keeps the address of a virtual machine while it selects one of the two pods of a live migration, also
// if the local one is deleted while no agent runs. The address of a container is its own, and ends with it.
func TestTwoPods(t *testing.T) {
	t.Parallel()
	const set = "namespace default, pods (app=web)"
	addr := netip.MustParseAddr("10.0.2.2")
	member := slices.Values([]policy.Member{{Addr: addr}})
	for _, tt := range []struct {
		name string
		// app is the label of the local pod. The remote one is app=web.
		app     string
		machine ipam.Machine
		// want says whether the address is admitted: with both pods, after the DEL of the local one, and after the next sync.
		want [3]bool
	}{
		{"machine", "web", ipam.Machine{UID: "u"}, [3]bool{true, true, true}},
		{"machine with other labels", "other", ipam.Machine{UID: "u"}, [3]bool{true, true, true}},
		{"container", "web", ipam.Machine{}, [3]bool{true, false, false}},
		{"container with other labels", "other", ipam.Machine{}, [3]bool{false, false, false}},
	} {
		b := newBed(t)
		b.route("db", 1)
		b.route(tt.app, 2)
		index := func(name string) int {
			end, err := b.h.LinkByName(link.HostVethName(b.attach("lan", name).String()))
			if err != nil {
				t.Fatal(err)
			}
			return end.Index
		}
		db, local, deleted := index("db"), index(tt.app), false
		withGuard := func(f func(*guard.Guard) error) {
			t.Helper()
			g, err := guard.Open(t.Context(), b.Ledger.RunDir())
			if err == nil {
				defer g.Close()
				err = f(g)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		sync := func() {
			t.Helper()
			err := b.ns.Do(func() error {
				return b.syncNow(func(now *state.Snapshot) {
					all := slices.Clone(now.Ledger.Attachments)
					i := slices.IndexFunc(all, func(a ipam.AttachmentRecord) bool { return a.Attachment.ContainerID == tt.app })
					if all[i].Machine = tt.machine; deleted {
						all = slices.Delete(all, i, i+1)
					}
					now.Ledger.Attachments = all
				})
			})
			if err != nil {
				t.Fatal(err)
			}
		}
		wantAdmitted := func(when string, want bool) {
			t.Helper()
			withGuard(func(g *guard.Guard) error {
				rules, err := g.RulesFor(db, addr)
				if len(rules) > 0 != want {
					t.Errorf("%s, %s: rules %v; want it admitted: %t", tt.name, when, rules, want)
				}
				return err
			})
		}
		b.policies, b.sets = map[string][]*networkingv1.NetworkPolicy{"lan": onlyFromWeb()}, new(policy.SetStore)
		b.sets.Apply(policy.SetChange{Name: set, Whole: true, Added: member})
		sync()
		wantAdmitted("with both pods", tt.want[0])

		withGuard(func(g *guard.Guard) error { return g.Delete(b.h, local) })
		wantAdmitted("after the DEL", tt.want[1])
		deleted, b.detached = true, []policy.Pod{{Name: types.NamespacedName{Namespace: "default", Name: tt.app},
			Labels: map[string]string{"app": tt.app}, Addresses: []netip.Addr{addr}}}
		sync()
		wantAdmitted("while the local pod seems to run", tt.want[2])

		b.detached = nil
		sync()
		wantAdmitted("when the local pod has ended", true)
		b.sets.Apply(policy.SetChange{Name: set, Removed: member})
		sync()
		if wantAdmitted("when both have ended", false); len(b.machines) > 0 {
			t.Errorf("%s: the task still has %v", tt.name, b.machines)
		}
	}
}
