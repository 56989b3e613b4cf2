package e2etest

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/vishvananda/netlink"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

// State is everything that a call may change.
type State struct {
	Links map[string][]lab.Link // by namespace
	Books Records
}

// StateOf reads the state of a host and of these containers.
func StateOf(t *testing.T, h *lab.Host, containers ...*lab.Namespace) State {
	t.Helper()
	s := State{Links: map[string][]lab.Link{}, Books: ReadRecords(t, h)}
	for _, n := range append(containers, h.Namespace) {
		links, err := n.Links()
		if err != nil {
			t.Fatal(err)
		}
		s.Links[n.ID] = links
	}
	return s
}

// WantState checks that nothing changed.
func WantState(t *testing.T, want, got State) {
	t.Helper()
	if diff := cmp.Diff(want, got, cmpopts.EquateEmpty(), cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{})); diff != "" {
		t.Errorf("state changed (-before +after):\n%s", diff)
	}
}

// Remains is what a failed ADD could leave behind.
type Remains struct {
	Links map[string][]lab.Link // by namespace
	// Routes are the host's, and Neighbours its permanent entries.
	Routes, Neighbours []string
	Held               map[string][]string
	Attachments        []ipam.AttachmentRecord
	Quarantined        []string
}

// RemainsOf reads what is on a host and in these containers.
func RemainsOf(t *testing.T, h *lab.Host, containers ...*lab.Namespace) Remains {
	t.Helper()
	s := StateOf(t, h, containers...)
	r := Remains{Links: s.Links, Held: s.Books.Held(), Attachments: s.Books.Attachments}
	// Other tables are left out: the kernel adds a local route when an address passes
	// duplicate address detection.
	err := h.Do(func() error {
		routes, err := lab.Whole(func() ([]netlink.Route, error) { return netlink.RouteList(nil, netlink.FAMILY_ALL) })
		for _, route := range routes {
			r.Routes = append(r.Routes, fmt.Sprintf("%v type %d protocol %d metric %d scope %d", route, route.Type, route.Protocol, route.Priority, route.Scope))
		}
		if err != nil {
			return err
		}
		neighbours, err := lab.Whole(func() ([]netlink.Neigh, error) { return netlink.NeighList(0, netlink.FAMILY_ALL) })
		for _, n := range neighbours {
			if n.State == netlink.NUD_PERMANENT {
				r.Neighbours = append(r.Neighbours, fmt.Sprintf("%s on %d", n.String(), n.LinkIndex))
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, rec := range s.Books.Addresses {
		if rec.State == ipam.Quarantined {
			r.Quarantined = append(r.Quarantined, rec.Address.Addr().String())
		}
	}
	return r
}

// WantUndone checks that nothing changed except for addresses that were found in use.
func WantUndone(t *testing.T, before, after Remains, quarantined ...string) {
	t.Helper()
	before.Quarantined = append(before.Quarantined, quarantined...)
	if diff := cmp.Diff(before, after, cmpopts.EquateEmpty(), cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{})); diff != "" {
		t.Errorf("the failed ADD left something (-before +after):\n%s", diff)
	}
}

// WantNothing checks that no container has a link, no address is allocated, and the host
// is unchanged.
func WantNothing(t *testing.T, h *lab.Host, before []lab.Link, containers ...*lab.Namespace) {
	t.Helper()
	for _, n := range containers {
		WantNoLink(t, n)
	}
	WantNothingHeld(t, h)
	WantSoundLedger(t, h)
	if diff := cmp.Diff(before, HostLinks(t, h), cmpopts.EquateComparable(netip.Prefix{})); diff != "" {
		t.Errorf("the host's links changed (-before +after):\n%s", diff)
	}
}
