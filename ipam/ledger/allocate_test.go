package ledger

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
)

// sticky makes the pool of a scene sticky for an hour.
func sticky(s *scene) { s.p.Sticky, s.p.StickyFor = true, time.Hour }

// transitions are the state changes of an address.
var transitions = []struct {
	name  string
	steps func(s *scene)
}{
	{"free to allocated, one after the other", func(s *scene) {
		s.want(s.add("a"), "10.0.0.10")
		s.want(s.add("b"), "10.0.0.11")
		s.states("10.0.0.10 allocated a", "10.0.0.11 allocated b")
	}},
	{"allocated to cooldown to free", func(s *scene) {
		s.add("a")
		s.del("a")
		s.states("10.0.0.10 cooldown a")
		s.c.add(30 * time.Second)
		s.add("b")
		s.states("10.0.0.11 allocated b")
	}},
	{"no cooldown", func(s *scene) {
		s.p.Cooldown = 0
		s.add("a")
		s.del("a")
		s.states()
	}},
	{"a released address is not the next to be used", func(s *scene) {
		s.p.Cooldown = 0
		s.add("a")
		s.del("a")
		s.want(s.add("b"), "10.0.0.11")
		s.want(s.add("c"), "10.0.0.12")
		s.want(s.add("d"), "10.0.0.10")
	}},
	{"the first of cooldown when nothing else is free", func(s *scene) {
		for _, id := range []string{"a", "b", "c"} {
			s.add(id)
		}
		s.del("b")
		s.c.add(time.Second)
		s.del("a")
		s.want(s.add("d"), "10.0.0.11")
		s.want(s.add("e"), "10.0.0.10")
		s.states("10.0.0.10 allocated e", "10.0.0.11 allocated d", "10.0.0.12 allocated c")
	}},
	{"a container gets its address back", func(s *scene) {
		s.add("a")
		s.del("a")
		s.add("b")
		s.want(s.add("a"), "10.0.0.10")
	}},
	{"an owner gets its address back, another does not", func(s *scene) {
		s.add("a", ownedBy("ns/pod"))
		s.del("a")
		s.want(s.add("b", ownedBy("ns/other")), "10.0.0.11")
		s.want(s.add("c", ownedBy("ns/pod")), "10.0.0.10")
	}},
	{"an owner gets the address of the same interface, else its last one", func(s *scene) {
		on := func(ifName string) func(*ipam.AllocateRequest) {
			return func(r *ipam.AllocateRequest) { r.Attachment.IfName, r.Owner = ifName, "ns/pod" }
		}
		from := func(ifName string) func(*ipam.ReleaseRequest) {
			return func(r *ipam.ReleaseRequest) { r.Attachment.IfName = ifName }
		}
		s.add("a", on("net1"))
		s.add("a", on("net2"))
		s.del("a", from("net1"))
		s.c.add(time.Second)
		s.del("a", from("net2"))
		s.want(s.add("b", on("net1")), "10.0.0.10")
		s.del("b", from("net1"))
		s.want(s.add("c", on("net3")), "10.0.0.10")
		s.want(s.add("c", on("net4")), "10.0.0.11")
	}},
	{"sticky outlives the cooldown", func(s *scene) {
		sticky(s)
		s.add("a", ownedBy("ns/pod"))
		s.del("a")
		s.c.add(59 * time.Minute)
		s.want(s.add("b"), "10.0.0.11")
		s.want(s.add("c", ownedBy("ns/pod")), "10.0.0.10")
	}},
	{"each interface of an owner has its own reservation", func(s *scene) {
		sticky(s)
		on := func(ifName string) func(*ipam.AllocateRequest) {
			return func(r *ipam.AllocateRequest) { r.Attachment.IfName, r.Name = ifName, "db" }
		}
		s.add("a")
		s.want(s.add("b", on("eth0")), "10.0.0.11")
		s.del("b")
		s.want(s.add("c", on("net1")), "10.0.0.12")
		s.want(s.add("c", on("eth0")), "10.0.0.11")
	}},
	{"a conflict ends a reservation only before its first use", func(s *scene) {
		sticky(s)
		s.add("a", ownedBy("ns/pod"))
		s.del("a", rollback, conflict("10.0.0.10"))
		s.want(s.add("a", ownedBy("ns/pod")), "10.0.0.11")
		s.del("a")
		s.add("b", ownedBy("ns/pod"))
		s.del("b", rollback, conflict("10.0.0.11"))
		if a, err := s.try("c", ownedBy("ns/pod")); addrs(a) != "10.0.0.11" || !a.Returned {
			s.Errorf("%+v, %v", a, err)
		}
	}},
	{"a reservation is kept until it expires", func(s *scene) {
		sticky(s)
		s.add("a", ownedBy("ns/pod"))
		s.add("b")
		s.add("c")
		s.del("a")
		_, err := s.try("d")
		var full *ipam.ExhaustedError
		if want := (ipam.Counts{Usable: 3, InBlocks: 3, Allocated: 2, Reserved: 1}); !errors.As(err, &full) || full.Counts != want {
			s.Errorf("another one: %v", err)
		}
		var inUse *ipam.AddressInUseError
		if _, err := s.try("d", ips("10.0.0.10")); !errors.As(err, &inUse) || !strings.Contains(err.Error(), "reserved for ns/pod; to free it") {
			s.Errorf("another one, by name: %v", err)
		}
		s.want(s.add("e", ownedBy("ns/pod"), ips("10.0.0.10")), "10.0.0.10")
		s.del("e")
		s.c.add(time.Hour)
		s.want(s.add("d"), "10.0.0.10")
	}},
	{"a requested address is the last that others get", func(s *scene) {
		s.add("a", ips("10.0.0.11"))
		s.del("a")
		s.c.add(23 * time.Hour)
		s.want(s.add("b"), "10.0.0.10")
		s.want(s.add("c"), "10.0.0.12")
		s.want(s.add("a", ips("10.0.0.11")), "10.0.0.11")
		s.del("a", rollback) // the runtime tries again later
		s.del("b")
		s.want(s.add("d"), "10.0.0.10")
		s.want(s.add("e"), "10.0.0.11")
	}},
	{"a failed ADD frees its address immediately", func(s *scene) {
		s.add("a")
		s.del("a", rollback)
		s.states()
	}},
	{"a failed ADD does not cost a sticky owner its address", func(s *scene) {
		sticky(s)
		s.add("a", ownedBy("ns/pod"))
		s.del("a", rollback)
		s.want(s.add("b", ownedBy("ns/pod")), "10.0.0.10")
	}},
	{"a sticky owner whose earlier container has its address", func(s *scene) {
		sticky(s)
		s.add("a", ownedBy("ns/pod"))
		_, err := s.try("b", ownedBy("ns/pod"))
		var earlier *ipam.OwnerAddressError
		if !errors.As(err, &earlier) || earlier.Addr.String() != "10.0.0.10" || earlier.Attachment != att("a") {
			s.Errorf("at the same time: %v", err)
		}
		s.want(s.add("c", ownedBy("ns/other")), "10.0.0.11")
		s.del("a")
		s.want(s.add("d", ownedBy("ns/pod")), "10.0.0.10")
	}},
	{"conflict to quarantine to free", func(s *scene) {
		s.add("a")
		s.del("a", rollback, conflict("10.0.0.10"))
		s.states("10.0.0.10 quarantined a")
		s.want(s.add("a"), "10.0.0.11")
		s.add("b")
		if _, err := s.try("c"); err == nil {
			s.Error("an address in quarantine was allocated")
		}
		if _, err := s.try("c", ips("10.0.0.10")); err == nil || !strings.Contains(err.Error(), "quarantined: answered by 02:") {
			s.Errorf("by name: %v", err)
		}
		s.c.add(10 * time.Minute)
		s.want(s.add("c"), "10.0.0.10")
	}},
	{"an address of the host", func(s *scene) {
		hosts := func(r *ipam.AllocateRequest) { r.Exclude = []netip.Addr{netip.MustParseAddr("10.0.0.10")} }
		s.want(s.add("a", hosts), "10.0.0.11")
		if _, err := s.try("b", hosts, ips("10.0.0.10")); err == nil || !strings.Contains(err.Error(), "10.0.0.10 is an address of this host") {
			s.Errorf("by name: %v", err)
		}
		s.add("b")
		_, err := s.try("c", hosts)
		var full *ipam.ExhaustedError
		if want := (ipam.Counts{Usable: 3, InBlocks: 3, Allocated: 2, UsedOutsidePool: 1}); !errors.As(err, &full) || full.Counts != want {
			s.Errorf("beyond the last: %v", err)
		}
	}},
	{"a clock that is set back ends a cooldown", func(s *scene) {
		for _, id := range []string{"a", "b", "c"} {
			s.add(id, ownedBy("ns/"+id))
		}
		s.del("a")
		sticky(s)
		s.add("a", ownedBy("ns/a"))
		s.del("a")
		s.c.add(-2 * time.Hour)
		s.want(s.add("d"), "10.0.0.10")
	}},
	{"networks with the same range do not share addresses", func(s *scene) {
		s.add("a")
		s.p.Name = "other"
		s.want(s.add("b"), "10.0.0.11")
		s.add("c")
		_, err := s.try("d")
		var full *ipam.ExhaustedError
		if want := (ipam.Counts{Usable: 3, InBlocks: 3, Allocated: 2, UsedOutsidePool: 1}); !errors.As(err, &full) || full.Counts != want {
			s.Errorf("beyond the last: %v", err)
		}
		s.del("a")
		if n, err := s.Counts(s.Context(), s.p); err != nil || n[0].Allocatable() != 1 {
			s.Errorf("%+v, %v; one that the other network has released can be had", n, err)
		}
		s.want(s.add("d"), "10.0.0.10")
	}},
	{"an address is released by its record", func(s *scene) {
		s.add("a")
		allocated := s.record("lan", "10.0.0.10")
		must(s, s.ReleaseAddress(s.Context(), allocated))
		s.states("10.0.0.10 cooldown a")
		if _, _, found, err := s.Attachment(s.Context(), att("a")); found || err != nil {
			s.Errorf("the attachment is left, %v", err)
		}
		cooldown := s.record("lan", "10.0.0.10")
		s.c.add(time.Second)
		s.want(s.add("a"), "10.0.0.10")
		for _, old := range []ipam.AddressRecord{allocated, cooldown} {
			if err := s.ReleaseAddress(s.Context(), old); !errors.Is(err, ErrChanged) {
				s.Errorf("after another ADD has got the address that was %s: %v", old.State, err)
			}
		}
		s.states("10.0.0.10 allocated a")
		s.del("a")
		must(s, s.ReleaseAddress(s.Context(), s.record("lan", "10.0.0.10")))
		s.states()
	}},
}

func TestTransitions(t *testing.T) {
	t.Parallel()
	for _, tt := range transitions {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			tt.steps(newScene(t, ""))
		})
	}
}

func TestRecordOfAnAllocation(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"ranges":[[{"subnet":"10.0.0.0/24"}],[{"subnet":"2001:db8::/64"}]]}`)
	req := request(s.p, "a")
	req.MACPrefix, req.MACSeed, req.Owner, req.PodUID, req.Shared = "02:42", "node", "ns/pod", "uid", ipam.SharedResources{Parent: "eth1", HostAccess: true}
	got, err := s.Allocate(t.Context(), req)
	must(t, err)
	got.LedgerReplaced = nil // TestReplaced calls it
	mac, err := ipam.DeriveMAC("02:42", "lan", "node", netip.MustParseAddr("10.0.0.2"))
	must(t, err)
	a, b := netip.MustParsePrefix("10.0.0.2/24"), netip.MustParsePrefix("2001:db8::2/64")
	want := ipam.Allocation{
		Record: ipam.AttachmentRecord{Attachment: att("a"), Runtime: "ctr", Netns: req.Netns, Owner: "ns/pod", PodUID: "uid", MAC: mac, Shared: req.Shared,
			Pool: "lan", Addresses: []netip.Addr{a.Addr(), b.Addr()}, Since: s.c.now},
		Addresses: []ipam.Address{{Prefix: a, Gateway: netip.MustParseAddr("10.0.0.1")}, {Prefix: b, Gateway: netip.MustParseAddr("2001:db8::1")}},
	}
	if diff := cmp.Diff(want, got, byValue); diff != "" {
		t.Errorf("allocation (-want +got):\n%s", diff)
	}
	r := ipam.AddressRecord{Pool: "lan", Address: a, Gateway: want.Addresses[0].Gateway, State: ipam.Allocated, Attachment: att("a"), Owner: "ns/pod", MAC: mac, Since: s.c.now}
	r6 := r
	r6.Address, r6.Gateway = b, want.Addresses[1].Gateway
	gotAtt, addresses, found, err := s.Attachment(t.Context(), att("a"))
	if diff := cmp.Diff(want.Record, gotAtt, byValue); diff != "" || !found || err != nil {
		t.Errorf("attachment, %v, %v (-want +got):\n%s", found, err, diff)
	}
	if diff := cmp.Diff([]ipam.AddressRecord{r, r6}, addresses, byValue); diff != "" {
		t.Errorf("addresses (-want +got):\n%s", diff)
	}
	if diff := cmp.Diff(want.Record, s.del("a"), byValue); diff != "" {
		t.Errorf("released (-want +got):\n%s", diff)
	}
	if diff := cmp.Diff(ipam.AttachmentRecord{}, s.del("a"), byValue); diff != "" {
		t.Errorf("released again (-want +got):\n%s", diff)
	}
}

// TestRepeatedADD: an attachment whose container restarted keeps its address, and its
// record is updated.
func TestRepeatedADD(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"subnet":"10.0.0.0/24"}`)
	s.add("a")
	tests := []struct {
		name   string
		change func(*ipam.AllocateRequest)
		// same means that the record is unchanged, and previous that the attachment no
		// longer uses a link that its last user must remove.
		same, previous bool
	}{
		{"the same", func(*ipam.AllocateRequest) {}, true, false},
		{"the address that it has, by name", ips("10.0.0.2"), true, false},
		{"another namespace", func(r *ipam.AllocateRequest) { r.Netns.Inode++ }, false, false},
		{"a MAC", func(r *ipam.AllocateRequest) { r.MAC = "02:00:00:00:00:09" }, false, false},
		{"a VLAN", sharing(ipam.SharedResources{Parent: "eth1", VLAN: 7}), false, false},
		{"another VLAN", sharing(ipam.SharedResources{Parent: "eth1", VLAN: 8}), false, true},
		{"an owner and no VLAN", ownedBy("ns/pod"), false, true},
		{"a larger subnet", func(r *ipam.AllocateRequest) { r.Pool = pool(t, `{"subnet":"10.0.0.0/23"}`) }, false, false},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			before, _, _, err := s.Attachment(t.Context(), att("a"))
			must(t, err)
			s.c.add(time.Minute)
			req := request(s.p, "a")
			tt.change(&req)
			got, err := s.Allocate(t.Context(), req)
			if err != nil || got.Existing == tt.previous || addrs(got) != "10.0.0.2" || got.Previous.Shared.UsesSharedLink() != tt.previous {
				t.Fatalf("allocate: %+v, %v", got, err)
			}
			after, addresses, _, err := s.Attachment(t.Context(), att("a"))
			must(t, err)
			if diff := cmp.Diff(got.Record, after, byValue); diff != "" {
				t.Errorf("record (-returned +stored):\n%s", diff)
			}
			if tt.same != cmp.Equal(before, after, byValue) || after.Netns != req.Netns || after.Shared != req.Shared || after.MAC != req.MAC {
				t.Errorf("record %+v", after)
			}
			if addresses[0].Address != got.Addresses[0].Prefix {
				t.Errorf("the address is %s, but %s in the record", got.Addresses[0].Prefix, addresses[0].Address)
			}
			check(t, s.Ledger)
		})
	}
	t.Run("an address of another subnet", func(t *testing.T) {
		got, err := s.try("a", func(r *ipam.AllocateRequest) { r.Pool = pool(t, `{"subnet":"10.1.0.0/24"}`) })
		if err != nil || got.Existing || addrs(got) != "10.1.0.2" {
			t.Errorf("allocate: %+v, %v", got, err)
		}
	})
}

func TestRequestedAddresses(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"ranges":[[{"subnet":"10.0.0.0/24","exclude":["10.0.0.99"]},{"subnet":"10.1.0.0/24","rangeStart":"10.1.0.10","rangeEnd":"10.1.0.19"}],[{"subnet":"2001:db8::/64"}]]}`)
	s.add("other", ips("10.0.0.9"))
	tests := []struct {
		name string
		ips  []string
		want string // the addresses, or the error
	}{
		{"none", nil, "10.0.0.2 2001:db8::3"},
		{"one", []string{"10.1.0.12"}, "10.1.0.12 2001:db8::4"},
		{"the other family", []string{"2001:db8::77"}, "10.0.0.3 2001:db8::77"},
		{"both, in any order", []string{"2001:db8::78", "10.0.0.8"}, "10.0.0.8 2001:db8::78"},
		{"IPv4 as IPv6", []string{"::ffff:10.0.0.20"}, "10.0.0.20 2001:db8::5"},
		{"outside of the range", []string{"10.1.0.20"}, "10.1.0.20 2001:db8::6"},
		{"outside of the subnet", []string{"10.2.0.1"}, `ips[0]: 10.2.0.1 is in no subnet of pool "lan"`},
		{"gateway", []string{"2001:db8::79", "10.0.0.1"}, "ips[1]: 10.0.0.1 is the gateway of 10.0.0.0/24"},
		{"excluded", []string{"10.0.0.99"}, "ips[0]: 10.0.0.99 is excluded from 10.0.0.0/24"},
		{"broadcast", []string{"10.1.0.255"}, "ips[0]: 10.1.0.255 is the network or broadcast address of 10.1.0.0/24"},
		{"two of one set", []string{"10.0.0.30", "10.1.0.15"}, "ips[1]: 10.1.0.15 is a second address from 10.0.0.1-10.0.0.254 of 10.0.0.0/24, 10.1.0.10-10.1.0.19 of 10.1.0.0/24; an attachment gets one from each range set"},
		{"the same twice", []string{"10.0.0.30", "10.0.0.30"}, "ips[1]: 10.0.0.30 is a second address from 10.0.0.1-10.0.0.254 of 10.0.0.0/24, 10.1.0.10-10.1.0.19 of 10.1.0.0/24; an attachment gets one from each range set"},
		{"allocated", []string{"10.0.0.9"}, "requested address 10.0.0.9 is allocated to lan/other/eth0"},
	}
	for i, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			got, err := s.try(fmt.Sprint("c", i), ips(tt.ips...))
			if err != nil && err.Error() != tt.want {
				t.Errorf("error %q, want %q", err, tt.want)
			}
			if err == nil && addrs(got) != tt.want {
				t.Errorf("addresses %s, want %s", addrs(got), tt.want)
			}
		})
	}
	// An address outside of the range is released like the others.
	s.del("c5")
	s.want(s.add("c5"), "10.0.0.4 2001:db8::6")
	s.want(s.add("c6", ips("10.1.0.20")), "10.1.0.20 2001:db8::7")
}

func TestInvalidNames(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	tests := []struct {
		change func(*ipam.AllocateRequest)
		place  string
	}{
		{func(r *ipam.AllocateRequest) { r.Attachment.Network = "" }, "name"},
		{func(r *ipam.AllocateRequest) { r.Attachment.ContainerID = "" }, "CNI_CONTAINERID"},
		{func(r *ipam.AllocateRequest) { r.Attachment.IfName = "eth\x000" }, "CNI_IFNAME"},
		{func(r *ipam.AllocateRequest) { r.Owner = strings.Repeat("o", 40000) }, "owner"},
		{func(r *ipam.AllocateRequest) { r.Shared.Parent = "\x00" }, "master"},
		{func(r *ipam.AllocateRequest) { r.Shared.Segment = ipam.Segment{VNI: 1 << 24} }, "vni"},
		{func(r *ipam.AllocateRequest) { r.Shared.Segment = ipam.Segment{Port: 8472} }, "vni"},
	}
	for _, tt := range tests {
		var field *ipam.FieldError
		if _, err := s.try("a", tt.change); !errors.As(err, &field) || field.Path != tt.place {
			t.Errorf("want an error about %s, got %v", tt.place, err)
		}
	}
	s.states()
}

// TestNext returns the addresses that an agent probes before they are allocated.
func TestNext(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"ranges":[[{"subnet":"10.0.0.0/29"}],[{"subnet":"2001:db8::/64"}]]}`)
	for _, id := range []string{"a", "b", "c"} {
		s.add(id)
	}
	s.del("a")
	next, err := s.NextAddresses(t.Context(), s.p.ID(), 3)
	if got := fmt.Sprint(next); err != nil || got != "[10.0.0.5 10.0.0.6 2001:db8::5 2001:db8::6 2001:db8::7]" {
		t.Errorf("next are %s, %v", got, err)
	}
	quarantine := func(a string, want bool) {
		t.Helper()
		if done, err := s.Quarantine(t.Context(), s.p.ID(), netip.MustParseAddr(a), "answered"); done != want || err != nil {
			t.Errorf("%s in quarantine: %v, %v", a, done, err)
		}
	}
	quarantine("10.0.0.5", true)
	quarantine("10.0.0.3", false) // allocated
	quarantine("10.0.0.2", false) // in cooldown
	quarantine("10.0.0.1", false) // the gateway
	s.want(s.add("d"), "10.0.0.6 2001:db8::5")
	s.c.add(time.Hour)
	quarantine("10.0.0.5", true) // again, because the first quarantine has expired
}
