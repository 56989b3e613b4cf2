package ipam

import (
	"net/netip"
	"testing"
)

// TestCounter: the binary search finds what CountIn does, for prefixes before, in, across and between unsorted ranges.
func TestCounter(t *testing.T) {
	t.Parallel()
	set, err := LoadRangeSet("ranges", []RangeText{
		{Subnet: "10.0.0.0/24", Start: "10.0.0.200", End: "10.0.0.220", Exclude: []string{"10.0.0.210"}},
		{Subnet: "10.0.0.0/24", Start: "10.0.0.9", End: "10.0.0.16"},
		{Subnet: "10.0.0.0/24", Start: "10.0.0.17", End: "10.0.0.17"},
		{Subnet: "10.0.0.64/26", Gateway: "10.0.0.65"},
	})
	if err != nil {
		t.Fatal(err)
	}
	countIn := set.Counter()
	for bits := 23; bits <= 32; bits++ {
		for i := range 256 {
			p := netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 0, 0, byte(i)}), bits).Masked()
			if got, want := countIn(p), set.CountIn(p); got != want {
				t.Errorf("%s has %d addresses, want %d", p, got, want)
			}
		}
	}
}
