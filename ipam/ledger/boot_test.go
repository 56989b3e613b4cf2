package ledger

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
)

// TestBoot: after a boot, each owner gets its last address again. Others get these
// addresses only if no other is free.
func TestBoot(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"subnet":"10.0.0.0/24","rangeStart":"10.0.0.10","rangeEnd":"10.0.0.15"}`)
	s.add("a")
	s.add("b", ownedBy("ns/b"))
	s.add("c")
	s.add("gone")
	s.del("gone")
	must(t, os.Remove(s.o.AuditLog)) // it is only a log
	s.c.add(time.Minute)
	s.boot("boot-2")
	s.want(s.add("new"), "10.0.0.14")
	s.want(s.add("c"), "10.0.0.12")
	s.want(s.add("b2", ownedBy("ns/b")), "10.0.0.11")
	s.want(s.add("new2"), "10.0.0.15")
	s.want(s.add("new3"), "10.0.0.13") // it was stopped before the boot
	s.want(s.add("new4"), "10.0.0.10") // a has not restarted
	if len(s.logged) > 0 {
		t.Errorf("a boot must be logged once: %q", s.logged)
	}

	// After the next boot, the ledger has the containers of this one.
	s.boot("boot-3")
	s.want(s.add("new3"), "10.0.0.13")
	s.want(s.add("new"), "10.0.0.14")
}

// TestBootRequested: a requested address is reserved for a day after its container has stopped, also if the host has booted
// meanwhile, and any other for a day after the boot that ended its container.
func TestBootRequested(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"subnet":"10.0.0.0/24","rangeStart":"10.0.0.10","rangeEnd":"10.0.0.14"}`)
	s.add("other")
	s.add("stopped", ips("10.0.0.11"))
	s.add("runs", ips("10.0.0.12"))
	s.del("stopped")
	s.c.add(12 * time.Hour)
	s.boot("boot-2")
	s.states("10.0.0.10 cooldown other", "10.0.0.11 cooldown stopped", "10.0.0.12 cooldown runs")
	s.c.add(time.Hour)
	s.want(s.add("new"), "10.0.0.13")
	s.want(s.add("stopped", ips("10.0.0.11")), "10.0.0.11")
	s.del("stopped")
	s.c.add(10 * time.Hour)
	s.boot("boot-3")
	s.states("10.0.0.10 cooldown other", "10.0.0.11 cooldown stopped", "10.0.0.12 cooldown runs", "10.0.0.13 cooldown new")
	s.c.add(14 * time.Hour)
	s.boot("boot-4")
	s.states("10.0.0.13 cooldown new")
}

// TestBootSticky: an address of a sticky pool stays reserved over a boot, for as long as the pool says.
func TestBootSticky(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"subnet":"10.0.0.0/24","rangeStart":"10.0.0.10","rangeEnd":"10.0.0.11","sticky":true,"stickyFor":"72h"}`)
	s.add("runs", ownedBy("ns/runs"))
	s.add("stopped", ownedBy("ns/stopped"))
	s.del("stopped")
	s.c.add(48 * time.Hour)
	s.boot("boot-2")
	var full *ipam.ExhaustedError
	if _, err := s.Allocate(t.Context(), request(s.p, "other")); !errors.As(err, &full) {
		t.Fatalf("another container: %v; want that the pool is full", err)
	}
	s.c.add(25 * time.Hour)
	s.want(s.add("other"), "10.0.0.11")
	s.want(s.add("runs2", ownedBy("ns/runs")), "10.0.0.10")
}

// TestBootReleased: a reservation keeps its MAC address over a boot and a lost ledger. One that was released stays released.
func TestBootReleased(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"subnet":"10.0.0.0/24","rangeStart":"10.0.0.10","rangeEnd":"10.0.0.11","sticky":true}`)
	seed := func(parent string) func(*ipam.AllocateRequest) {
		return func(r *ipam.AllocateRequest) { r.MACPrefix, r.MACSeed = "02", parent }
	}
	s.add("released", ownedBy("ns/released"))
	first, err := s.try("db", ownedBy("ns/db"), seed("old card"))
	must(t, err)
	s.del("released")
	must(t, s.ReleaseAddress(t.Context(), s.record("lan", "10.0.0.10")))
	s.live = []ipam.DiscoveredAttachment{live("db", "10.0.0.11/24")}
	must(t, os.Remove(s.path()))
	s.del("db")
	s.boot("boot-2")
	s.states("10.0.0.11 cooldown db")
	s.want(s.add("other"), "10.0.0.10")
	if _, err := s.try("third"); !errors.As(err, new(*ipam.ExhaustedError)) {
		t.Errorf("another container: %v; want that the pool is full", err)
	}
	if a, err := s.try("db2", ownedBy("ns/db"), seed("new card")); addrs(a) != "10.0.0.11" || a.Record.MAC != first.Record.MAC {
		t.Errorf("%+v, %v; want the MAC %s", a.Record, err, first.Record.MAC)
	}
}

// TestSavedFile: the file does not grow with the number of ADDs, and a damaged line costs no other. If it cannot be written, only
// the ADD of a reservation fails.
func TestSavedFile(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"subnet":"10.0.0.0/24","sticky":true}`)
	must(t, os.MkdirAll(s.o.DataDir, 0o755))
	must(t, os.WriteFile(s.savedPath(), []byte(`{"pool":"la`), 0o600))
	s.add("db", ownedBy("ns/db"))
	must(t, os.Truncate(s.savedPath(), minCompaction-1000))
	for range 5 {
		s.add("a")
		s.del("a")
	}
	if info, err := os.Stat(s.savedPath()); err != nil || info.Size() > minCompaction/10 {
		t.Errorf("%v, %v", info, err)
	}
	s.boot("boot-2")
	s.states("10.0.0.2 cooldown db", "10.0.0.3 cooldown a")

	s.add("db", ownedBy("ns/db"))
	must(t, errors.Join(os.Remove(s.savedPath()), os.Mkdir(s.savedPath(), 0o755)))
	if _, err := s.try("mail", ownedBy("ns/mail")); err == nil || !strings.Contains(err.Error(), "cannot save a reservation") {
		t.Errorf("a new reservation: %v", err)
	}
	s.add("b")
	if s.del("db"); len(s.logged) != 2 {
		t.Errorf("logged %q", s.logged)
	}
}

// TestBootPods: the addresses of pods that do not return after a boot are reused before one that is in its normal cooldown.
func TestBootPods(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"subnet":"10.0.0.0/24","rangeStart":"10.0.0.10","rangeEnd":"10.0.0.11"}`)
	s.add("gone", ownedBy("ns/job-x2kqz"))
	s.add("back", ownedBy("ns/back"))
	s.boot("boot-2")
	s.want(s.add("back", ownedBy("ns/back")), "10.0.0.11")
	s.c.add(time.Hour)
	s.del("back")
	s.want(s.add("new", ownedBy("ns/new")), "10.0.0.10")
}

// TestBootWithBlocks: after a boot, containers get their last addresses in blocks of several addresses again. The datastore does not have them.
func TestBootWithBlocks(t *testing.T) {
	t.Parallel()
	s := newCluster(t, "10.0.0.8/30")
	s.p.Tenant, s.p.UID, s.p.Name = "acme", "acme-uid", "acme"
	s.pools(s.p)
	s.addBlock("10.0.0.8/30", "")
	for _, id := range []string{"a", "b", "stopped"} {
		s.add(id, ownedBy(id))
	}
	s.del("stopped")
	s.boot("boot-2")
	s.pools(s.p)
	s.states() // another node may hold the block
	s.addBlock("10.0.0.8/30", "")
	s.blocks(ipam.BlockOnNode{CIDR: netip.MustParsePrefix("10.0.0.8/30"), Claimed: true, Revision: 1, Cooldown: 3, IdleSince: s.c.now})
	for _, tt := range [][2]string{{"new", "10.0.0.11"}, {"b", "10.0.0.9"}, {"stopped", "10.0.0.10"}, {"new2", "10.0.0.8"}} {
		s.want(s.add(tt[0], ownedBy(tt[0])), tt[1])
	}
}

// TestBootWithCluster: the blocks of a cluster pool have the owners of their addresses.
func TestBootWithCluster(t *testing.T) {
	t.Parallel()
	s := newCluster(t)
	s.p.BlockSize = 32
	s.pools(s.p)
	s.addBlock("10.0.0.7/32", "")
	s.add("a", ownedBy("ns/a"))
	s.boot("boot-2")
	s.askAgent(false, `pool "red" is not known`, "a", ownedBy("ns/a"))
	s.pools(s.p)
	s.addBlock("10.0.0.5/32", "")
	s.addBlock("10.0.0.7/32", "ns/a")
	s.want(s.add("new", ownedBy("ns/new")), "10.0.0.5")
	s.want(s.add("a2", ownedBy("ns/a")), "10.0.0.7")
}

// TestSameBoot: a ledger that is rebuilt within a boot has the live containers, and
// reserves the previous addresses of the others.
func TestSameBoot(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"ranges":[[{"subnet":"10.0.0.0/24"}],[{"subnet":"2001:db8::/64"}]]}`)
	s.add("lives", ownedBy("ns/lives"))
	s.add("restarts")
	vlan := ipam.SharedResources{Parent: "eth1", VLAN: 5}
	found := live("lives", "10.0.0.2/24", "2001:db8::2/64")
	found.Shared, found.MAC = vlan, "02:00:00:00:00:01"
	twin := live("twin", "10.0.0.2/24") // a duplicate address by mistake
	tenant := live("acme", "10.0.0.2/24")
	tenant.Tenant = "acme"
	onlyShares := live("shares")
	onlyShares.Shared = vlan
	s.live = []ipam.DiscoveredAttachment{found, twin, tenant, onlyShares, live("nothing"), {Netns: ipam.Netns{Inode: 9}, Addresses: live("", "10.0.0.9/24", "10.0.0.8/24").Addresses}}
	must(t, os.Remove(s.path()))
	s.states("10.0.0.2 allocated lives", "10.0.0.3 cooldown restarts", "10.0.0.8 allocated netns-9", "10.0.0.9 allocated netns-9",
		"2001:db8::2 allocated lives", "2001:db8::3 cooldown restarts", "10.0.0.2 allocated acme")
	r, _, _, err := s.Attachment(t.Context(), att("lives"))
	want := ipam.AttachmentRecord{Attachment: att("lives"), Netns: ipam.Netns{Inode: 7}, MAC: found.MAC, Owner: "ns/lives", Shared: vlan, Pool: "lan",
		Addresses: []netip.Addr{netip.MustParseAddr("10.0.0.2"), netip.MustParseAddr("2001:db8::2")}, Since: s.c.now}
	if diff := cmp.Diff(want, r, byValue); diff != "" || err != nil {
		t.Errorf("record, %v (-want +got):\n%s", err, diff)
	}
	users, _, err := s.SharedLinkUsers(t.Context(), vlan, 0)
	if containers(users) != "livesshares|" || err != nil {
		t.Errorf("users of the VLAN: %v, %v", users, err)
	}
	s.want(s.add("restarts"), "10.0.0.3 2001:db8::3")
	s.want(s.add("new"), "10.0.0.4 2001:db8::4")
	s.del("lives")
	s.want(s.add("lives", ownedBy("ns/lives")), "10.0.0.2 2001:db8::2")
}

func TestImport(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"subnet":"10.0.0.0/24"}`)
	s.add("a")
	must(t, s.Import(t.Context(), []ipam.DiscoveredAttachment{live("b", "10.0.0.3/24"), live("c", "10.0.0.4/24")}))
	for _, tt := range []struct {
		found ipam.DiscoveredAttachment
		want  string
	}{
		{live("d", "10.0.0.2/24"), "address: 10.0.0.2 is not free: it is allocated to lan/a/eth0"},
		{live("a", "10.0.0.9/24"), "attachment: lan/a/eth0 is in the ledger already"},
		{ipam.DiscoveredAttachment{}, "attachment: has neither a name nor an address, so it cannot be imported"},
	} {
		err := s.Import(t.Context(), []ipam.DiscoveredAttachment{live("x", "10.0.0.8/24"), tt.found})
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%+v: %v, want %s", tt.found, err, tt.want)
		}
	}
	s.states("10.0.0.2 allocated a", "10.0.0.3 allocated b", "10.0.0.4 allocated c")
	history(t, s, "10.0.0.3", "b 12:00:00-")

	// A new ledger may have found addresses without the container that the import names.
	unnamed := live("", "10.0.0.5/24", "10.0.0.6/24")
	unnamed.Attachment = ipam.AttachmentID{}
	must(t, s.Import(t.Context(), []ipam.DiscoveredAttachment{unnamed}))
	must(t, s.Import(t.Context(), []ipam.DiscoveredAttachment{live("e", "10.0.0.5/24")}))
	s.states("10.0.0.2 allocated a", "10.0.0.3 allocated b", "10.0.0.4 allocated c", "10.0.0.5 allocated e", "10.0.0.6 allocated netns-7")
}

// history checks who had an address, as "container since-until".
func history(t *testing.T, s *scene, address string, want ...string) {
	t.Helper()
	all, err := s.History(t.Context(), netip.MustParseAddr(address))
	must(t, err)
	var got []string
	for _, h := range all {
		until := ""
		if !h.Until.IsZero() {
			until = h.Until.Format(time.TimeOnly)
		}
		got = append(got, fmt.Sprintf("%s %s-%s", h.Attachment.ContainerID, h.Since.Format(time.TimeOnly), until))
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("history of %s (-want +got):\n%s", address, diff)
	}
}

// TestHistory: the history of an address covers several boots and log files.
func TestHistory(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	minute := func() { s.c.add(time.Minute) }
	s.add("a")
	minute()
	s.del("a")
	minute()
	s.add("a")
	minute()
	s.boot("boot-2")
	minute()
	history(t, s, "10.0.0.10", "a 12:00:00-12:01:00", "a 12:02:00-12:03:00") // the time of the boot
	s.add("b", ips("10.0.0.11"))
	minute()
	must(t, os.Rename(s.o.AuditLog, s.o.AuditLog+".1")) // by logrotate
	s.add("c", ips("10.0.0.10"), ownedBy("ns/c"), func(r *ipam.AllocateRequest) { r.MAC = "02:00:00:00:00:01" })
	minute()
	must(t, os.Remove(s.path())) // the containers ended without an entry in the log
	s.add("d", ips("10.0.0.10"))
	history(t, s, "10.0.0.10", "a 12:00:00-12:01:00", "a 12:02:00-12:03:00", "c 12:05:00-12:06:00", "d 12:06:00-")
	history(t, s, "10.0.0.11", "b 12:04:00-")
	all, err := s.History(t.Context(), netip.MustParseAddr("10.0.0.10"))
	must(t, err)
	want := ipam.HistoryEntry{Address: netip.MustParseAddr("10.0.0.10"), Pool: "lan", Attachment: att("c"), Owner: "ns/c", MAC: "02:00:00:00:00:01",
		Netns: "/run/netns/c", Since: s.c.now.Add(-time.Minute), Until: s.c.now}
	if diff := cmp.Diff(want, all[2], byValue); diff != "" {
		t.Errorf("entry (-want +got):\n%s", diff)
	}

	// Without the lines of the allocations, the ledger and the lines of the releases have the containers.
	must(t, os.Remove(s.o.AuditLog))
	must(t, os.Remove(s.o.AuditLog+".1"))
	history(t, s, "10.0.0.10", "d 12:06:00-")
	minute()
	s.del("d")
	history(t, s, "10.0.0.10", "d 12:07:00-12:07:00")
}

// TestAuditLog: invalid lines and unusual names do not matter, and the size of the log is
// limited.
func TestAuditLog(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	odd := "ns/\"po\x01d\"\\\n\u2028é\xff"
	s.add("a", ownedBy(odd))
	f, err := os.OpenFile(s.o.AuditLog, os.O_APPEND|os.O_WRONLY, 0)
	must(t, err)
	_, err = f.WriteString("{\"time\":\nnonsense\n{}\n")
	must(t, err)
	s.c.add(time.Minute)
	s.del("a")
	all, err := s.History(t.Context(), netip.MustParseAddr("10.0.0.10"))
	if err != nil || len(all) != 1 || all[0].Owner != strings.ToValidUTF8(odd, "\ufffd") || all[0].Until.IsZero() {
		t.Errorf("history %+v, %v", all, err)
	}

	must(t, f.Truncate(maxAuditLog)) // creates a sparse file
	s.add("b")
	if info, err := os.Stat(s.o.AuditLog + ".1"); err != nil || info.Size() <= maxAuditLog {
		t.Errorf("the old log is %v, %v", info, err)
	}
	s.add("c")
	if info, err := os.Stat(s.o.AuditLog); err != nil || info.Size() > 1000 {
		t.Errorf("the new log is %v, %v", info, err)
	}
	must(t, f.Close())
}

// TestAuditLogSmall: on a small file system, the audit log leaves space for others.
func TestAuditLogSmall(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	s.o.AuditLog = tmpfs(t, "1m") + "audit.jsonl"
	for range 200 {
		s.appendAudit("boot-1", make([]auditLine, 100))
	}
	for _, path := range []string{s.o.AuditLog, s.o.AuditLog + ".1"} {
		if info, err := os.Stat(path); err != nil || info.Size() > 1<<17 {
			t.Errorf("%s: %v, %v", path, info, err)
		}
	}
	if len(s.logged) > 0 {
		t.Errorf("logged %q", s.logged)
	}
}

// TestAuditLogFails: if the audit log cannot be written, ADD succeeds and the error is
// logged.
func TestAuditLogFails(t *testing.T) {
	t.Parallel()
	full := tmpfs(t, "64k")
	must(t, os.WriteFile(full+"others", make([]byte, 60<<10), 0o600))
	for name, path := range map[string]string{"a folder": t.TempDir(), "full": full + "audit.jsonl", "no folder": "/proc/none/audit.jsonl"} {
		s := newScene(t, "")
		o := s.o
		o.AuditLog = path
		s.open(o)
		for i := range 40 {
			s.add("a")
			s.del("a")
			if i == 0 && name != "full" && len(s.logged) == 0 {
				t.Errorf("%s: nothing is logged", name)
			}
		}
		if len(s.logged) == 0 || !strings.HasPrefix(s.logged[0], "underlay: audit log: ") {
			t.Errorf("%s: logged %q", name, s.logged)
		}
		if name == "full" {
			b, err := os.ReadFile(path)
			if err != nil || !strings.HasSuffix(string(b), "}\n") {
				t.Errorf("it ends with half a line, %v", err)
			}
		}
	}
}
