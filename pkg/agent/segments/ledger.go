package segments

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/link"
)

// ledgerSegment is what the ledger has of a segment.
type ledgerSegment struct {
	// parent of the VXLAN device. lockedInterface is the one that plugins lock: with a VLAN it is the parent of parent.
	parent, lockedInterface string
	port                    int
	since                   time.Time
	endpoints               []ownEndpoint
	// pools, by UID, that the attachments have their addresses from.
	pools []string
}

// ownEndpoint is an address of an attachment of this node.
type ownEndpoint struct {
	mac     string
	address netip.Addr
	// machine: it is that of a virtual machine.
	machine bool
}

// segmentsOf returns the segments that this node has attachments in, by VNI. An attachment of the vxlan plugin says how the segment
// was created, and that of the next plugin has the addresses.
func segmentsOf(all []ipam.AttachmentRecord) map[int]ledgerSegment {
	out := make(map[int]ledgerSegment)
	for _, a := range all {
		s := a.Shared.Segment
		if !a.Shared.KeepsSegment {
			continue
		}
		// If two configurations differ, the older one with a parent counts. One that was found when the ledger was recreated may have none.
		w, known := out[s.VNI]
		older := cmp.Or(a.Since.Compare(w.since), cmp.Compare(a.Shared.Parent, w.lockedInterface)) < 0
		if !known || a.Shared.Parent != "" && (w.lockedInterface == "" || older) {
			out[s.VNI] = ledgerSegment{parent: parentOf(a.Shared), lockedInterface: a.Shared.Parent, port: s.Port, since: a.Since}
		}
	}
	for _, a := range all {
		s := a.Shared.Segment
		w, known := out[s.VNI]
		if !known || a.Shared.KeepsSegment || a.MAC == "" {
			continue
		}
		for _, addr := range a.Addresses {
			w.endpoints = append(w.endpoints, ownEndpoint{a.MAC, addr, !a.Machine.IsZero()})
		}
		if a.PoolUID != "" && !slices.Contains(w.pools, a.PoolUID) {
			w.pools = append(w.pools, a.PoolUID)
		}
		out[s.VNI] = w
	}
	return out
}

// parentOf returns the interface that the segment's VXLAN device is on.
func parentOf(s ipam.SharedResources) string {
	if s.VLAN == 0 {
		return s.Parent
	}
	return link.VLANName(s.Parent, s.VLAN)
}
