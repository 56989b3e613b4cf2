package ledger

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestFiles(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	s.add("a")
	for path, mode := range map[string]fs.FileMode{
		s.o.RunDir: fs.ModeDir | 0o755, s.path(): 0o600, s.o.RunDir + ".lock": 0o600,
		filepath.Dir(s.o.AuditLog): fs.ModeDir | 0o755, s.o.AuditLog: 0o600,
	} {
		if info, err := os.Stat(path); err != nil || info.Mode() != mode {
			t.Errorf("%s has mode %v, %v; want %s", path, info, err, mode)
		}
	}
	if len(s.logged) > 0 {
		t.Errorf("the first ledger of a boot must be logged once: %q", s.logged)
	}
	info, err := s.Info(t.Context())
	id, idErr := s.ID(t.Context())
	if err != nil || idErr != nil || info.ID != id || id == "" || info.BootID != "boot-1" || info.Attachments != 1 || info.Addresses["allocated"] != 1 {
		t.Errorf("info %+v, %v, %v", info, err, idErr)
	}
}

// TestNothingToDo: a call that changes nothing does not write.
func TestNothingToDo(t *testing.T) {
	t.Parallel()
	s := newCluster(t, "10.0.0.8/30")
	s.add("a")
	before, err := os.ReadFile(s.path())
	must(t, err)
	s.add("a")
	s.del("unknown")
	s.pools(s.p)
	s.stopAllocating("10.0.0.8/30", false)
	if after, err := os.ReadFile(s.path()); err != nil || string(after) != string(before) {
		t.Error("the file has changed", err)
	}
}

// live returns a container that Discover finds, for the attachment with this address.
func live(id string, prefixes ...string) ipam.DiscoveredAttachment {
	f := ipam.DiscoveredAttachment{Attachment: att(id), Netns: ipam.Netns{Inode: 7}}
	for _, p := range prefixes {
		f.Addresses = append(f.Addresses, ipam.Address{Prefix: netip.MustParsePrefix(p)})
	}
	return f
}

// TestDamage: after any damage to the file, the next caller creates a new ledger from the
// live containers.
func TestDamage(t *testing.T) {
	t.Parallel()
	testutil.RequireRoot(t)
	page := os.Getpagesize()
	at := func(offset int, b []byte) func([]byte) []byte {
		return func(file []byte) []byte { copy(file[offset:], b); return file }
	}
	garbage := make([]byte, 1<<20)
	for i := range garbage {
		garbage[i] = byte(rand.Uint32())
	}
	for name, damaged := range map[string]func(file []byte) []byte{
		"missing":           nil,
		"empty":             func([]byte) []byte { return nil },
		"short":             func([]byte) []byte { return []byte("hello") },
		"text":              func([]byte) []byte { return []byte(strings.Repeat("hello\n", 1<<16)) },
		"zeros":             func([]byte) []byte { return make([]byte, 1<<20) },
		"garbage":           func([]byte) []byte { return garbage },
		"one page left":     func(file []byte) []byte { return file[:page] },
		"two pages left":    func(file []byte) []byte { return file[:2*page] },
		"half a meta page":  func(file []byte) []byte { return file[:page+page/2] },
		"a meta page":       at(0, make([]byte, page)),
		"other meta page":   at(page, make([]byte, page)),
		"all but the metas": at(2*page, garbage),
		"zeros after metas": at(2*page, make([]byte, 1<<20)),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newScene(t, `{"subnet":"10.0.0.0/24"}`)
			for i := range 40 {
				s.add(fmt.Sprint(i))
			}
			before, err := s.ID(t.Context())
			must(t, err)
			if file, err := os.ReadFile(s.path()); damaged == nil {
				must(t, errors.Join(err, os.Remove(s.path())))
			} else {
				overwrite(t, s.path(), damaged(file))
			}
			s.live = []ipam.DiscoveredAttachment{live("3", "10.0.0.5/24"), live("4", "10.0.0.6/24"), {Netns: ipam.Netns{Inode: 8}, Addresses: live("", "10.0.0.7/24").Addresses}}
			for i := range 6 {
				s.add(fmt.Sprint("new", i))
			}
			s.want(s.add("3"), "10.0.0.5")
			all, err := s.Attachments(t.Context(), "")
			if err != nil || len(all) != 9 {
				t.Errorf("%d attachments, %v; want 9", len(all), err)
			}
			if len(s.logged) != 1 || !strings.Contains(s.logged[0], "rebuilt ledger "+s.path()+" from 3 interfaces of running containers") {
				t.Errorf("logged %q", s.logged)
			}
			if after, err := s.ID(t.Context()); after == before || err != nil {
				t.Errorf("the ID is still %s, %v", after, err)
			}
		})
	}
}

// TestOverwritten overwrites a random part of the file. The damage must be detected
// before bbolt reads it.
func TestOverwritten(t *testing.T) {
	t.Parallel()
	testutil.RequireRoot(t)
	s := newScene(t, `{"subnet":"10.0.0.0/24"}`)
	for i := range 60 {
		s.add(fmt.Sprint(i))
	}
	all, err := s.Addresses(t.Context())
	must(t, err)
	given := map[string]bool{}
	for _, r := range all {
		s.live = append(s.live, live(r.Attachment.ContainerID, r.Address.String()))
		given[r.Address.Addr().String()] = true
	}
	seed := rand.Uint64()
	random := rand.New(rand.NewPCG(seed, 0))
	for i := range 60 {
		b, err := os.ReadFile(s.path())
		must(t, err)
		begin, n, zeros := random.IntN(len(b)), 1<<random.IntN(15), random.IntN(2) == 0
		for k := begin; k < min(begin+n, len(b)); k++ {
			if b[k] = 0; !zeros {
				b[k] = byte(random.Uint32())
			}
		}
		overwrite(t, s.path(), b)
		if a := s.add("new"); given[a] {
			t.Fatalf("seed %d, step %d, %d bytes at %d, zeros %v: %s has two containers", seed, i, n, begin, zeros, a)
		}
		s.del(fmt.Sprint(i))
		if len(s.logged) != i+1 {
			t.Fatalf("seed %d, step %d, %d bytes at %d, zeros %v: nothing was noticed", seed, i, n, begin, zeros)
		}
	}
}

// overwrite writes a file with a later modification time, whatever the resolution of the
// file system's clock is.
func overwrite(t *testing.T, path string, b []byte) {
	t.Helper()
	info, err := os.Stat(path)
	must(t, err)
	must(t, os.WriteFile(path, b, 0o600))
	later := info.ModTime().Add(time.Second)
	must(t, os.Chtimes(path, later, later))
}

// tmpfs returns a directory on its own tmpfs, which is removed with the last open file.
func tmpfs(t *testing.T, size string) string {
	t.Helper()
	testutil.RequireRoot(t)
	dir := t.TempDir()
	must(t, unix.Mount("tmpfs", dir, "tmpfs", 0, "size="+size))
	fd, err := unix.Open(dir, unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err := errors.Join(err, unix.Unmount(dir, unix.MNT_DETACH)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { unix.Close(fd) })
	return fmt.Sprintf("/proc/self/fd/%d/", fd)
}

// TestFull: on a full file system, Allocate returns an error that says so, no record is
// lost, and releases still work.
func TestFull(t *testing.T) {
	t.Parallel()
	dir := tmpfs(t, "320k")
	s := newScene(t, `{"subnet":"10.0.0.0/16"}`)
	o := s.o
	o.RunDir = dir + "run"
	s.open(o)
	given := map[string]string{}
	var err error
	for i := range 5000 {
		id := fmt.Sprint(i)
		var a ipam.Allocation
		if a, err = s.try(id); err != nil {
			break
		}
		given[id] = addrs(a)
	}
	var failed *ipam.LedgerError
	if !errors.As(err, &failed) || !errors.Is(err, unix.ENOSPC) || !strings.Contains(err.Error(), "cannot be written") || !strings.Contains(err.Error(), "free space on the file system of "+o.RunDir) {
		t.Fatalf("after %d: %v", len(given), err)
	}
	all, err := s.Attachments(t.Context(), "")
	if err != nil || len(all) != len(given) {
		t.Errorf("%d of %d attachments are left, %v", len(all), len(given), err)
	}
	for _, r := range all {
		if a := given[r.Attachment.ContainerID]; a != r.Addresses[0].String() {
			t.Errorf("%s has %s, and was given %s", r.Attachment, r.Addresses[0], a)
		}
		s.del(r.Attachment.ContainerID)
	}
	if len(s.logged) > 0 {
		t.Errorf("logged %q", s.logged)
	}
}

// TestFullAtOnce: the file system has no space even for a new ledger.
func TestFullAtOnce(t *testing.T) {
	t.Parallel()
	dir := tmpfs(t, "512k")
	s := newScene(t, "")
	o := s.o
	o.RunDir = dir + "run"
	s.open(o)
	if err := os.WriteFile(dir+"other", make([]byte, 1<<20), 0o600); !errors.Is(err, unix.ENOSPC) {
		t.Fatal(err)
	}
	if _, err := s.try("a"); !errors.Is(err, unix.ENOSPC) || !strings.Contains(err.Error(), "free space on the file system of "+o.RunDir) {
		t.Errorf("allocate: %v", err)
	}
	if left, err := os.ReadDir(o.RunDir); len(left) > 0 || err != nil {
		t.Errorf("left shimRoutes: %v, %v", left, err)
	}
	must(t, os.Remove(dir+"other"))
	s.add("a")
}

// TestNotOnHost: a process that cannot see the containers does not create a ledger.
func TestNotOnHost(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	o := s.o
	o.Discover = func() ([]ipam.DiscoveredAttachment, error) { return nil, errNotOnHost }
	l := New(o)
	_, err := l.Allocate(t.Context(), request(s.p, "a"))
	var coded interface{ CNICode() uint }
	if !errors.As(err, &coded) || coded.CNICode() != ipam.CodeTryAgainLater || !strings.Contains(err.Error(), "does not exist") {
		t.Errorf("allocate: %v", err)
	}
	s.add("b")
	if a, err := l.Allocate(t.Context(), request(s.p, "a")); err != nil || addrs(a) != "10.0.0.11" {
		t.Errorf("once it is there: %v, %v", a, err)
	}
}

// TestReplaced: an ADD detects that the ledger in which it allocated was replaced.
func TestReplaced(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name string
		do   func(s *scene) error
		want bool
	}{
		{"nothing happens", func(*scene) error { return nil }, false},
		{"another ADD", func(s *scene) error { s.add("b"); return nil }, false},
		{"the file is deleted", func(s *scene) error { return os.Remove(s.path()) }, true},
		{"the directory is deleted", func(s *scene) error { return os.RemoveAll(s.o.RunDir) }, true},
		{"it was replaced", func(s *scene) error { err := os.RemoveAll(s.o.RunDir); s.add("b"); return err }, true},
		{"it was damaged", func(s *scene) error { err := os.Truncate(s.path(), 0); s.add("b"); return err }, true},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			s := newScene(t, "")
			s.add("before")
			s.boot("boot-2") // the file of the previous boot does not count
			a, err := s.Allocate(t.Context(), request(s.p, "a"))
			must(t, err)
			must(t, tt.do(s))
			if a.LedgerReplaced() != tt.want {
				t.Errorf("replaced: %v", !tt.want)
			}
		})
	}
}

// TestAtOnce runs many concurrent callers, while the lock file or the whole directory is
// repeatedly deleted. No two callers get the same address from the same ledger.
func TestAtOnce(t *testing.T) {
	t.Parallel()
	for _, what := range []string{"nothing", "lock", "folder"} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			s := newScene(t, `{"subnet":"10.0.0.0/16"}`)
			o := s.o
			o.Logf = t.Logf
			l := New(o)
			const callers, each = 8, 25
			type given struct{ ledger, address string }
			var mu sync.Mutex
			seen := map[given]string{}
			var done sync.WaitGroup
			for i := range callers {
				done.Go(func() {
					for k := range each {
						id := fmt.Sprintf("%d-%d", i, k)
						switch {
						case what == "lock" && i == 0:
							_ = os.Remove(o.RunDir + ".lock")
						case what == "folder" && i == 0 && k%5 == 0:
							_ = os.RemoveAll(o.RunDir)
						}
						var at given
						err := l.update(t.Context(), func(x *tx) error {
							a, err := x.allocate(request(s.p, id))
							at = given{string(x.Bucket(bucketMeta).Get(keyID)), addrs(a)}
							return err
						})
						if err != nil {
							t.Errorf("%s: %v", id, err)
							continue
						}
						mu.Lock()
						if other := seen[at]; other != "" {
							t.Errorf("%s and %s have %s", other, id, at.address)
						}
						seen[at] = id
						mu.Unlock()
					}
				})
			}
			done.Wait()
			if len(seen) < callers*each/2 {
				t.Errorf("%d of %d got an address", len(seen), callers*each)
			}
		})
	}
}

// TestBusy: waiting too long for the lock returns an error that says so.
func TestBusy(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	ctx, cancel := context.WithCancel(t.Context())
	err := s.view(t.Context(), func(*tx) error {
		cancel()
		_, err := s.Allocate(ctx, request(s.p, "a"))
		return err
	})
	var coded interface{ CNICode() uint }
	if !errors.As(err, &coded) || coded.CNICode() != ipam.CodeTryAgainLater || !strings.Contains(err.Error(), "is busy") {
		t.Errorf("allocate: %v", err)
	}
}

// TestPanicPasses: a programming error is not treated as a damaged ledger.
func TestPanicPasses(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	s.add("a")
	defer func() {
		if p := recover(); p != "mine" {
			t.Errorf("recovered %v", p)
		}
	}()
	_ = s.view(t.Context(), func(*tx) error { panic("mine") })
}

// TestWithoutAttributes: on a file system without extended attributes, bbolt detects most
// damage.
func TestWithoutAttributes(t *testing.T) {
	t.Parallel()
	testutil.RequireRoot(t)
	for name, size := range map[string]int64{"empty": 0, "a page left": int64(os.Getpagesize()), "no data left": 2 * int64(os.Getpagesize())} {
		s := newScene(t, "")
		s.add("a")
		must(t, unix.Removexattr(s.path(), attrModified))
		s.add("b")
		must(t, unix.Removexattr(s.path(), attrModified))
		must(t, os.Truncate(s.path(), size))
		s.live = []ipam.DiscoveredAttachment{live("a", "10.0.0.10/24")}
		if got := s.add("c"); got != "10.0.0.12" || len(s.logged) != 1 {
			t.Errorf("%s: %s, logged %q", name, got, s.logged)
		}
	}
}

// TestRecordsComeBack: a record keeps shared resources that do not count alone, and one with bytes that JSON cannot
// express still leads to its key.
func TestRecordsComeBack(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	found := live("a", "10.0.0.10/24")
	found.Attachment.IfName, found.Shared = "eth\xff\xfe", ipam.SharedResources{Parent: "eth1", Masquerade: true}
	s.live = []ipam.DiscoveredAttachment{found}
	all, err := s.Attachments(t.Context(), "")
	if err != nil || len(all) != 1 || all[0].Shared != found.Shared {
		t.Fatalf("%+v, %v", all, err)
	}
	_, err = s.Release(t.Context(), ipam.ReleaseRequest{Attachment: all[0].Attachment})
	must(t, err)
	if all, err := s.Attachments(t.Context(), ""); err != nil || len(all) != 0 {
		t.Errorf("after the release: %+v, %v", all, err)
	}
}

// TestDamagedRecord: a record that is not JSON makes the ledger count as damaged.
func TestDamagedRecord(t *testing.T) {
	t.Parallel()
	s := newScene(t, "")
	s.add("a")
	s.live = []ipam.DiscoveredAttachment{live("a", "10.0.0.10/24")}
	must(t, s.update(t.Context(), func(x *tx) error {
		key, value := x.Bucket(bucketAttachment).Cursor().First()
		return x.put(bucketAttachment, key, value[:len(value)/2])
	}))
	if all, err := s.Attachments(t.Context(), ""); err != nil || len(all) != 1 || len(s.logged) != 1 {
		t.Errorf("%+v, %v, logged %q", all, err, s.logged)
	}
}
