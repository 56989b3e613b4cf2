package vxlan_test

import (
	"encoding/json"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// otherTenantRanges are for a second host, which has its own ledger.
var otherTenantRanges = json.RawMessage(`{"type": "underlay", "ranges": [
	[{"subnet": "10.7.0.0/24", "rangeStart": "10.7.0.128"}], [{"subnet": "fd07::/64", "rangeStart": "fd07::8000"}]]}`)

// segmentLinks returns the names of the host's links that belong to segments.
func segmentLinks(t *testing.T, h *lab.Host) (names []string) {
	t.Helper()
	for _, l := range e2etest.HostLinks(t, h) {
		if l.Name != lab.Parent && l.Name != "lo" {
			names = append(names, l.Name)
		}
	}
	slices.Sort(names)
	return names
}

// wantSegments checks that the host has the links of exactly these VNIs.
func wantSegments(t *testing.T, h *lab.Host, vnis ...int) {
	t.Helper()
	want := []string{}
	for _, vni := range vnis {
		for _, kind := range []string{"br", "lg", "lp", "vx"} {
			want = append(want, kind+strconv.Itoa(vni))
		}
	}
	slices.Sort(want)
	if got := segmentLinks(t, h); !slices.Equal(got, want) {
		t.Errorf("the host has %v, want %v", got, want)
	}
}

// unusedAddr is an unused address of the tenants' subnet.
var unusedAddr = netip.MustParseAddr("10.7.0.200")

// asked reports whether a capture has an ARP request for an address.
func asked(c *lab.Capture, addr netip.Addr) bool {
	return slices.ContainsFunc(c.Frames(), func(f lab.Frame) bool { return strings.Contains(f.String(), "who-has "+addr.String()) })
}
