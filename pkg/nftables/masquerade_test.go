package nftables

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMasqueradeSubnets(t *testing.T) {
	t.Parallel()
	ns := testutil.NewNetns(t)
	runDir := t.TempDir()
	ipv4, ipv6 := netip.MustParsePrefix("10.5.0.0/16"), netip.MustParsePrefix("2001:db8:5::/64")
	run := func(f func() error) {
		t.Helper()
		if err := ns.Do(f); err != nil {
			t.Fatal(err)
		}
	}
	expect := func(want ...netip.Prefix) {
		t.Helper()
		var got []netip.Prefix
		run(func() (err error) { got, err = MasqueradedSubnets(); return err })
		if slices.SortFunc(got, netip.Prefix.Compare); !slices.Equal(got, want) {
			t.Errorf("masqueraded prefixes are %v, want %v", got, want)
		}
	}
	expect()
	testutil.Exec(t, ns, "nft", "add table inet other")
	for _, subnet := range []netip.Prefix{ipv4, ipv6, ipv4} {
		run(func() error {
			_, err := Masquerade(t.Context(), runDir, func() ([]netip.Prefix, error) { return []netip.Prefix{subnet}, nil })
			return err
		})
	}
	expect(ipv4, ipv6)
	if got := testutil.Exec(t, ns, "sysctl", "-n", "net.netfilter.nf_conntrack_tcp_be_liberal"); strings.TrimSpace(got) != "1" {
		t.Errorf("nf_conntrack_tcp_be_liberal is %s", got)
	}
	rules := testutil.Exec(t, ns, "nft", "list", "ruleset")
	for _, want := range []string{"ip saddr 10.5.0.0/16 ip daddr != 10.5.0.0/16 ip daddr != 224.0.0.0/4 masquerade", "ip6 saddr 2001:db8:5::/64 ip6 daddr != 2001:db8:5::/64 ip6 daddr != ff00::/8 masquerade"} {
		if strings.Count(rules, want) != 1 {
			t.Errorf("%q does not occur exactly once:\n%s", want, rules)
		}
	}
	space{ns}.wantReload(t)
	run(func() error {
		return Unmasquerade(t.Context(), runDir, func() ([]netip.Addr, error) { return []netip.Addr{ipv6.Addr()}, nil })
	})
	run(func() error {
		return Unmasquerade(t.Context(), runDir, func() ([]netip.Addr, error) { return []netip.Addr{ipv6.Addr()}, nil })
	})
	expect(ipv6)
}
