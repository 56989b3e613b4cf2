package readiness

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestMasqueraded: each cause for which a server sees the node instead of the pod is named, and leaves the network ready.
func TestMasqueraded(t *testing.T) {
	t.Parallel()
	const (
		lan     = "type: Macvlan, ipam: {pool: lan}, macvlan: {parent: eth1"
		guarded = lan + "}, guard: {}"
		leased  = "type: Macvlan, ipam: {dhcp: {}}, macvlan: {parent: eth1}, guard: {}"
		// The pool has this subnet in another rack.
		route = "route add 198.51.100.0/24 via 192.0.2.254"
	)
	for _, tt := range []struct{ name, spec, ip, want string }{
		{"preserved", guarded, route, ""},
		{"no guard", lan + "}", route, "the network has no guard; set spec.guard"},
		{"private", lan + ", mode: Private}, guard: {}", route, "on a Private network; use Bridge"},
		{"IPVS", guarded, route + "\nlink add kube-ipvs0 type bridge", "kube-proxy uses IPVS; run it in mode nftables"},
		{"another interface", guarded, "route add default via 203.0.113.254", `route to 198.51.100.0/24 does not leave by "eth1"; give`},
		{"no route", guarded, "", `route to 198.51.100.0/24 does not leave by "eth1"`},
		{"leases", leased, route, ""},
		{"no route to leases", leased, "", `route to 198.51.100.0/24 does not leave by "eth1"`},
		{"a VLAN without the node", lan + ", vlan: 7}, guard: {}", route, "route to 192.0.2.0/24 does not leave by"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			host := testutil.NewNetns(t)
			testutil.Batch(t, host, "ip", "link set lo up\nlink add eth1 up type veth peer name eth0\nlink set eth0 up\n"+
				"addr add 192.0.2.1/24 dev eth1\naddr add 203.0.113.1/24 dev eth0\n"+tt.ip)
			task := &Task{ProbeGuard: func() error { return nil }, RouteGet: func(to netip.Addr) (p rtnl.Path, err error) {
				err = host.Do(func() error { p, err = RouteGet(to); return err })
				return p, err
			}}
			now := snapshot(t, state.Config{Netns: host, PrimaryNetwork: "n"}, tt.spec)
			if tt.spec == leased {
				now.Ledger.Attachments = []ipam.AttachmentRecord{{Attachment: ipam.AttachmentID{Network: "n"},
					Lease: &ipam.Lease{Address: netip.MustParsePrefix("198.51.100.7/24")}}}
			}
			out, err := task.Sync(t.Context(), now)
			if err != nil {
				t.Fatal(err)
			}
			got := out.Readiness.Networks[0]
			noticed := slices.ContainsFunc(out.Problems, func(p api.Problem) bool { return p.Name == "ServicesMasqueraded" && p.Notice })
			if !got.Ready || !got.Services || !strings.Contains(got.Masqueraded, tt.want) || (got.Masqueraded == "") != (tt.want == "") || noticed != (tt.want != "") {
				t.Errorf("%+v with %v, want %q", got, out.Problems, tt.want)
			}
		})
	}
}
