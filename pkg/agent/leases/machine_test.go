package leases

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// TestPublishLimit: the first machine whose lease does not fit into the NodeState is named.
func TestPublishLimit(t *testing.T) {
	t.Parallel()
	var all []ipam.AttachmentRecord
	for i := range maxPublished + 1 {
		all = append(all, ipam.AttachmentRecord{Machine: ipam.Machine{Name: fmt.Sprint("ns/vm", i), UID: fmt.Sprint(i)},
			Lease: &ipam.Lease{Address: netip.MustParsePrefix("192.0.2.7/24")}})
	}
	var status state.Status
	if n := len(publish(&status, all[:maxPublished])); n != maxPublished || len(status.Problems) > 0 {
		t.Errorf("%d leases, %v", n, status.Problems)
	}
	if n := len(publish(&status, all)); n != maxPublished || len(status.Problems) != 1 || !strings.Contains(status.Problems[0].Message, "ns/vm512 cannot migrate") {
		t.Errorf("one more: %d leases, %v", n, status.Problems)
	}
}
