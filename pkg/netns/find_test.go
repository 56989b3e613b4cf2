package netns

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"
)

// RequireRoot is testutil.RequireRoot, which TestMain sets: testutil imports this package.
var RequireRoot func(testing.TB)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newNS returns a namespace that only its handle keeps.
func newNS(t testing.TB) *NS {
	t.Helper()
	RequireRoot(t)
	var n *NS
	must(t, onOwnThread(func() error {
		err := unix.Unshare(unix.CLONE_NEWNET)
		if err == nil {
			n, err = Open("/proc/thread-self/ns/net")
		}
		return err
	}))
	t.Cleanup(func() { must(t, n.Close()) })
	return n
}

// name gives a namespace a name, until the test ends or unname is called.
func (n *NS) name(t testing.TB, name string) (path string, unname func()) {
	t.Helper()
	path = filepath.Join(t.TempDir(), name)
	must(t, os.WriteFile(path, nil, 0o600))
	must(t, unix.Mount(fmt.Sprintf("/proc/self/fd/%d", n.Fd()), path, "", unix.MS_BIND, ""))
	named := true
	unname = func() {
		if named {
			must(t, unix.Unmount(path, unix.MNT_DETACH))
			named = false
		}
	}
	t.Cleanup(unname)
	return path, unname
}

// live starts a process in a namespace. It ends with the test, or earlier with end.
func (n *NS) live(t testing.TB) (path string, end func()) {
	t.Helper()
	cmd := exec.Command("sleep", "infinity")
	must(t, n.Do(cmd.Start))
	alive := true
	end = func() {
		if alive {
			if err := errors.Join(cmd.Process.Kill(), cmd.Wait()); err == nil {
				t.Error("the process has ended by itself")
			}
			alive = false
		}
	}
	t.Cleanup(end)
	return fmt.Sprintf("/proc/%d/ns/net", cmd.Process.Pid), end
}

func TestFind(t *testing.T) {
	t.Parallel()
	n := newNS(t)
	id := n.ID()
	expect := func(asked, want string) {
		t.Helper()
		got, err := Find(asked, id.Dev, id.Inode)
		if want == "" {
			if !errors.Is(err, ErrGone) {
				t.Errorf("at %q: got %v, want %v", asked, err, ErrGone)
			}
			return
		}
		must(t, err)
		defer got.Close()
		if got.Path() != want || got.ID() != id {
			t.Errorf("at %q: found %q, want %q", asked, got.Path(), want)
		}
	}
	expect("", "") // only a file descriptor
	process, end := n.live(t)
	expect("", process)
	expect("/proc/0/ns/net", process)
	expect("/proc/self/ns/net", process)
	expect(process, process)
	name, unname := n.name(t, "a name\twith\\blanks\n")
	expect("", name)
	expect(process, process)
	end()
	expect(process, name)
	// The path now belongs to another namespace.
	other, _ := newNS(t).name(t, "other")
	expect(other, name)
	unname()
	expect(name, "")
	expect(other, "")
}

func TestEach(t *testing.T) {
	t.Parallel()
	named, living, both, hidden := newNS(t), newNS(t), newNS(t), newNS(t)
	want := make(map[ID]string)
	want[named.ID()], _ = named.name(t, "named")
	want[living.ID()], _ = living.live(t)
	want[both.ID()], _ = both.name(t, "both")
	both.live(t)
	both.name(t, "again")
	self, err := Open("/proc/thread-self/ns/net")
	must(t, err)
	defer self.Close()
	self.live(t) // the main thread of this process may be in the namespace of another test

	got, visits := make(map[ID]string), make(map[ID]int)
	var last *NS
	must(t, Each(func(n *NS) (bool, error) {
		visits[n.ID()]++
		here, ok := Identify("/proc/thread-self/ns/net")
		if !ok || here != n.ID() {
			t.Errorf("the callback for %q runs in %v", n.Path(), here)
		}
		if want[n.ID()] != "" {
			got[n.ID()] = n.Path()
		}
		last = n
		return false, nil
	}))
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("paths (-want +got):\n%s", diff)
	}
	for id, times := range visits {
		if times != 1 {
			t.Errorf("namespace %v is visited %d times", id, times)
		}
	}
	if visits[self.ID()] == 0 || visits[hidden.ID()] != 0 {
		t.Errorf("own namespace: %d visits, one without name and process: %d", visits[self.ID()], visits[hidden.ID()])
	}
	if last.Close() == nil {
		t.Error("a handle is open after its visit")
	}
	all, err := List()
	must(t, err)
	for id, path := range want {
		if all[id] != path {
			t.Errorf("listed %v as %q, want %q", id, all[id], path)
		}
	}
	if path, ok := all[hidden.ID()]; ok {
		t.Errorf("listed %q, which has neither name nor process", path)
	}
}

// TestVanishing: the remaining file of a deleted namespace's name is ignored.
func TestVanishing(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "name")
	if err := os.WriteFile(path, nil, 0o444); err != nil {
		t.Fatal(err)
	}
	at, ok := Identify(path)
	if n, err := openIfSame(path, at); !ok || n != nil || err != nil {
		t.Errorf("a plain file: %v, %v, want nothing", n, err)
	}
}

func TestEachEnds(t *testing.T) {
	t.Parallel()
	newNS(t).live(t)
	newNS(t).live(t)
	visits := 0
	must(t, Each(func(*NS) (bool, error) { visits++; return true, nil }))
	if visits != 1 {
		t.Errorf("%d visits, want only the first", visits)
	}
	failed := errors.New("failed")
	if err := Each(func(*NS) (bool, error) { visits++; return false, failed }); !errors.Is(err, failed) || visits != 2 {
		t.Errorf("%d visits, %v", visits-1, err)
	}
}

func TestMounted(t *testing.T) {
	t.Parallel()
	const mountinfo = `22 28 0:21 / /proc rw,nosuid,nodev,noexec,relatime shared:12 - proc proc rw
281 26 0:4 net:[4026532281] /run/netns/one rw shared:141 - nsfs nsfs rw
282 26 0:4 mnt:[4026532282] /run/snapd/ns/mnt rw - nsfs nsfs rw
283 26 0:4 net:[4026532283] /run/a\040blank\011and\134040\012 rw shared:141 master:3 - nsfs nsfs rw
284 28 8:1 /net:[1] /net:[1] rw - ext4 /dev/sda1 rw
285 26 0:4 net:[4026532285]

`
	want := map[uint64]string{4026532281: "/run/netns/one", 4026532283: "/run/a blank\tand\\040\n"}
	if diff := cmp.Diff(want, maps.Collect(mounted(mountinfo))); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	for range mounted(mountinfo) {
		break
	}
}

// TestListPinned: a namespace without a process exists as long as it is mounted or open.
func TestListPinned(t *testing.T) {
	RequireRoot(t)
	var id ID
	want := func(what string, want bool) {
		t.Helper()
		for end := time.Now().Add(10 * time.Second); ; time.Sleep(time.Millisecond) { // the thread that was in it, and processes being started, may still hold it
			held, err := ListPinned()
			must(t, err)
			if held[id] == want {
				return
			}
			if time.Now().After(end) {
				t.Fatalf("%s: held %v, want %v", what, held[id], want)
			}
		}
	}
	t.Run("", func(t *testing.T) {
		n := newNS(t)
		id = n.ID()
		_, unname := n.name(t, "held")
		want("mounted and open", true)
		unname()
		want("open", true)
	})
	want("gone", false)
}

// TestCookie: a cookie distinguishes a namespace from a later one with the same inode.
func TestCookie(t *testing.T) {
	t.Parallel()
	a, b := newNS(t), newNS(t)
	first, again, other := a.Cookie(), a.Cookie(), b.Cookie()
	if first == 0 || again != first || other == first {
		t.Errorf("cookies %d, then %d; of another %d", first, again, other)
	}
}
