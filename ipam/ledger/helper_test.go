package ledger

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/underlay-cni/underlay/ipam"
)

// clock is a wall clock that tests can set.
type clock struct{ now time.Time }

func newClock() *clock { return &clock{time.Date(2025, 3, 1, 12, 0, 0, 0, time.UTC)} }

func (c *clock) Now() time.Time      { return c.now }
func (c *clock) add(d time.Duration) { c.now = c.now.Add(d) }

// scene is a ledger with a clock and one pool, for the steps of a table. Its state is
// checked at the end of the test.
type scene struct {
	testing.TB
	*Ledger
	c      *clock
	p      ipam.Pool
	booted time.Time
	// live is the result of Discover.
	live []ipam.DiscoveredAttachment
	// logged has the lines of Logf.
	logged []string
}

// newScene creates a scene with a pool in the form of a configuration's `ipam` object. ""
// means three addresses.
func newScene(t testing.TB, config string) *scene {
	t.Helper()
	s := &scene{TB: t, c: newClock(), p: pool(t, config)}
	dir := t.TempDir()
	s.open(Options{RunDir: filepath.Join(dir, "run"), AuditLog: filepath.Join(dir, "log", "audit.jsonl"), BootID: "boot-1"})
	t.Cleanup(func() { check(t, s.Ledger) })
	return s
}

// open opens the ledger again with other options.
func (s *scene) open(o Options) {
	o.Now, o.Discover = s.c.Now, func() ([]ipam.DiscoveredAttachment, error) { return s.live, nil }
	o.Uptime = func() time.Duration { return s.c.now.Sub(s.booted) }
	o.Logf = func(format string, args ...any) { s.logged = append(s.logged, fmt.Sprintf(format, args...)) }
	s.Ledger = New(o)
}

// boot simulates a reboot: /run is empty, and no container runs.
func (s *scene) boot(id string) {
	o := s.o
	o.BootID = id
	s.live, s.booted = nil, s.c.now
	s.open(o)
}

const threeAddresses = `{"subnet":"10.0.0.0/24","rangeStart":"10.0.0.10","rangeEnd":"10.0.0.12"}`

func pool(t testing.TB, config string) ipam.Pool {
	t.Helper()
	if config == "" {
		config = threeAddresses
	}
	c, err := ipam.Load(json.RawMessage(config), "lan", nil)
	if err != nil {
		t.Fatal(err)
	}
	return c.Pool
}

func att(id string) ipam.AttachmentID {
	return ipam.AttachmentID{Network: "lan", ContainerID: id, IfName: "eth0"}
}

// request returns a request for an address of a pool, which is a cluster pool if it has a
// UID.
func request(p ipam.Pool, id string) ipam.AllocateRequest {
	r := ipam.AllocateRequest{Attachment: att(id), Pool: p, Runtime: "ctr",
		Netns: ipam.Netns{Path: "/run/netns/" + id, Dev: 4, Inode: 4026532000}}
	if p.UID != "" {
		r.Pool, r.ClusterPool = ipam.Pool{}, p.Name
	}
	return r
}

func addrs(a ipam.Allocation) string {
	var out []string
	for _, x := range a.Addresses {
		out = append(out, x.Prefix.Addr().String())
	}
	return strings.Join(out, " ")
}

func (s *scene) try(id string, change ...func(*ipam.AllocateRequest)) (ipam.Allocation, error) {
	req := request(s.p, id)
	for _, c := range change {
		c(&req)
	}
	return s.Allocate(context.Background(), req)
}

// add allocates the addresses of an attachment and returns them. Each change is applied
// to the request.
func (s *scene) add(id string, change ...func(*ipam.AllocateRequest)) string {
	s.Helper()
	a, err := s.try(id, change...)
	if err != nil {
		s.Fatal(err)
	}
	return addrs(a)
}

func (s *scene) del(id string, change ...func(*ipam.ReleaseRequest)) ipam.AttachmentRecord {
	s.Helper()
	req := ipam.ReleaseRequest{Attachment: att(id)}
	for _, c := range change {
		c(&req)
	}
	r, err := s.Release(context.Background(), req)
	if err != nil {
		s.Fatal(err)
	}
	return r
}

func (s *scene) want(got, want string) {
	s.Helper()
	if got != want {
		s.Errorf("address %s, want %s", got, want)
	}
}

// states checks all records, written as "address state container".
func (s *scene) states(want ...string) {
	s.Helper()
	all, err := s.Addresses(context.Background())
	if err != nil {
		s.Fatal(err)
	}
	var got []string
	for _, r := range all {
		got = append(got, fmt.Sprintf("%s %s %s", r.Address.Addr(), r.State, r.Attachment.ContainerID))
	}
	if diff := cmp.Diff(want, got, cmpopts.EquateEmpty()); diff != "" {
		s.Errorf("records (-want +got):\n%s", diff)
	}
}

// record returns the record of an address in a pool.
func (s *scene) record(pool, addr string) ipam.AddressRecord {
	s.Helper()
	all, err := s.Addresses(context.Background())
	i := slices.IndexFunc(all, func(r ipam.AddressRecord) bool { return r.Pool == pool && r.Address.Addr().String() == addr })
	if err != nil || i < 0 {
		s.Fatalf("no record of %s in pool %s, %v", addr, pool, err)
	}
	return all[i]
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// byValue compares types without exported fields.
var byValue = cmp.Options{cmpopts.EquateEmpty(), cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{})}

func ips(list ...string) func(*ipam.AllocateRequest) {
	return func(r *ipam.AllocateRequest) {
		for _, a := range list {
			r.Addresses = append(r.Addresses, netip.MustParseAddr(a))
		}
	}
}

func ownedBy(owner string) func(*ipam.AllocateRequest) {
	return func(r *ipam.AllocateRequest) { r.Owner, r.Name = owner, owner }
}

func sharing(s ipam.SharedResources) func(*ipam.AllocateRequest) {
	return func(r *ipam.AllocateRequest) { r.Shared = s }
}

func noAddress(r *ipam.AllocateRequest) { r.Pool, r.ClusterPool = ipam.Pool{}, "" }

func rollback(r *ipam.ReleaseRequest) { r.Rollback = true }

func conflict(a string) func(*ipam.ReleaseRequest) {
	return func(r *ipam.ReleaseRequest) {
		r.Conflicts = append(r.Conflicts, ipam.Conflict{Address: netip.MustParseAddr(a), Reason: "answered by 02:00:00:00:00:01"})
	}
}
