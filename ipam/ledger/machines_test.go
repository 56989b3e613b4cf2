package ledger

import (
	"errors"
	"io/fs"
	"net/netip"
	"os"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
)

// TestRebuildMachine: a new ledger knows the machine of a pod and whether it runs there, also at the moment when KubeVirt has
// changed the MAC of the link and no interface has the address. A container that copies the alias is no machine.
func TestRebuildMachine(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	machine := ipam.Machine{Name: "ns/db", UID: "u1", Migration: "m1", Standby: true}
	a, err := s.try("vm", func(r *ipam.AllocateRequest) {
		r.Machine, r.Owner, r.PodUID, r.MAC = machine, "ns/virt-launcher-db-x", "p1", "02:00:00:00:00:77"
		r.Addresses = []netip.Addr{netip.MustParseAddr("10.0.0.10")} // a local pool gives a standby no other
	})
	must(t, err)
	want := a.Record
	rebuild := func(in ipam.Netns) ipam.AttachmentRecord {
		t.Helper()
		s.live = []ipam.DiscoveredAttachment{{Attachment: att("vm"), Netns: in, Runtime: "ctr", MAC: "02:6b:36:74:00:01"}}
		must(t, os.Remove(s.path()))
		s.want(s.add("other"), "10.0.0.11")
		s.del("other")
		r, _, _, err := s.Attachment(t.Context(), att("vm"))
		must(t, err)
		return r
	}
	for _, when := range []string{"before", "after"} {
		if diff := cmp.Diff(want, rebuild(want.Netns), byValue); diff != "" {
			t.Errorf("%s the switch-over (-want +got):\n%s", when, diff)
		}
		must(t, s.TakeOver(t.Context(), att("vm")))
		want.Machine.Standby = false
	}
	if r := rebuild(ipam.Netns{Inode: 7}); !r.Machine.IsZero() {
		t.Errorf("a link in another namespace is the machine: %+v", r)
	}
	if _, err := os.Stat(s.machinesPath()); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("%s without machines: %v", MachinesFile, err)
	}
}

// TestMachinesFileStays: a renewal of a lease does not write the file of all machines, which would wait for the disk under the lock.
// A take-over does.
func TestMachinesFileStays(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	a, err := s.Allocate(t.Context(), ipam.AllocateRequest{Attachment: att("vm"), Leased: true, Machine: ipam.Machine{Name: "ns/db", UID: "u1", Standby: true}})
	must(t, err)
	lease := ipam.Lease{Address: netip.MustParsePrefix("192.0.2.7/24"), Server: netip.MustParseAddr("192.0.2.1")}
	renew := func() error {
		r, _, _, err := s.Attachment(t.Context(), a.Record.Attachment)
		lease.End = lease.End.AddDate(0, 0, 1)
		return errors.Join(err, s.SetLease(t.Context(), r, &lease))
	}
	for _, step := range []struct {
		name   string
		do     func() error
		writes bool
	}{
		{"the first lease", renew, true},
		{"a renewal", renew, false},
		{"another MTU", func() error {
			return s.UpdateDerived(t.Context(), att("vm"), func(r *ipam.AttachmentRecord) { r.Derived.MTU = 9000 })
		}, false},
		{"a take-over", func() error { return s.TakeOver(t.Context(), att("vm")) }, true},
	} {
		must(t, os.RemoveAll(s.machinesPath()))
		must(t, step.do())
		if _, err := os.Stat(s.machinesPath()); (err == nil) != step.writes {
			t.Errorf("%s writes %s: %t, want %t", step.name, MachinesFile, err == nil, step.writes)
		}
	}
}
