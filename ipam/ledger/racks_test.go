package ledger

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
)

// TestRequestedOfOtherNodes: two racks share a subnet. A node may be asked for addresses outside of all ranges, but for none that
// the range of the other rack has, excludes, or uses as its gateway.
func TestRequestedOfOtherNodes(t *testing.T) {
	t.Parallel()
	s := newCluster(t, "10.0.0.20/30", "10.0.0.100/30", "10.0.0.200/30")
	s.p.RangeSets = pool(t, threeAddresses).RangeSets
	s.p.OtherRanges = pool(t, `{"subnet":"10.0.0.0/24","rangeStart":"10.0.0.20","rangeEnd":"10.0.0.29","gateway":"10.0.0.200","exclude":["10.0.0.201"]}`).RangeSets[0]
	s.pools(s.p)
	for address, want := range map[string]string{"10.0.0.100": "<nil>", "10.0.0.21": "for other nodes", "10.0.0.200": "the gateway", "10.0.0.201": "excluded"} {
		if _, err := s.try(address, ips(address)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: %v, want %s", address, err, want)
		}
	}
}

// TestRebuiltWithLostRange: a new ledger finds a container in a range that the node has lost. Its block counts as used, so that
// the agent keeps it from other nodes.
func TestRebuiltWithLostRange(t *testing.T) {
	t.Parallel()
	s := newCluster(t)
	s.boot("boot-2")
	s.live = []ipam.DiscoveredAttachment{live("a", "10.0.0.9/24")}
	s.p.RangeSets, s.p.OtherRanges, s.p.NoRange = nil, s.p.RangeSets[0], "no range selects this node"
	s.pools(s.p)
	on, err := s.PoolOnNode(t.Context(), s.p.UID)
	if want := []ipam.BlockOnNode{{CIDR: netip.MustParsePrefix("10.0.0.8/30"), InUse: 1}}; err != nil || !slices.Equal(on.Blocks, want) {
		t.Errorf("%+v, %v; want %+v", on.Blocks, err, want)
	}
	if _, err := s.try("a"); !strings.Contains(fmt.Sprint(err), s.p.NoRange) {
		t.Errorf("ADD: %v", err)
	}
	s.states("10.0.0.9 allocated a")
}

// TestNamespaceQuota: the addresses of this node and of others count together. A repeated ADD takes none.
func TestNamespaceQuota(t *testing.T) {
	t.Parallel()
	s := newCluster(t, "10.0.0.8/30", "10.0.0.12/30")
	s.p.NamespaceQuota = 3
	s.pools(s.p)
	if _, err := s.try("a", ownedBy("shop/a")); !errors.Is(err, ipam.ErrNotCounted) {
		t.Errorf("without the count of other nodes: %v", err)
	}
	for _, step := range []struct {
		id, owner string
		elsewhere int
		refused   bool
	}{
		{"a", "shop/a", 2, false}, {"b", "shop/b", 2, true}, {"a", "shop/a", 9, false}, {"b", "shop/b", 1, false},
		{"c", "shop/c", 0, false}, {"d", "shop/d", 0, true}, {"d", "shop2/d", 0, false}, {"e", "no-pod", 9, false},
		{"f", "shop/f", ipam.AlreadyReserved, false},
	} {
		_, err := s.try(step.id, ownedBy(step.owner), func(r *ipam.AllocateRequest) { r.UsedElsewhere = &step.elsewhere })
		if errors.As(err, new(*ipam.QuotaError)) != step.refused || err != nil && !step.refused {
			t.Errorf("%+v: %v", step, err)
		}
	}
}
