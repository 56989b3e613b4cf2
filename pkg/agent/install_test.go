package agent

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMain(m *testing.M) {
	testutil.Isolate()
	m.Run()
}

// newOverlay mounts an overlayfs, and returns its path. It has a folder that is in both layers.
func newOverlay(t *testing.T, folder string) string {
	t.Helper()
	testutil.RequireRoot(t)
	dir := t.TempDir()
	for _, name := range []string{"lower/" + folder, "upper/" + folder, "work", "merged"} {
		if err := os.MkdirAll(filepath.Join(dir, name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	merged := filepath.Join(dir, "merged")
	if err := unix.Mount("overlay", merged, "overlay", 0, fmt.Sprintf("lowerdir=%[1]s/lower,upperdir=%[1]s/upper,workdir=%[1]s/work", dir)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(merged, unix.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
	return merged
}

// TestInstallPlugins: no plugin of others is replaced. On k3s, they are links to a folder that the container does not have. The agent notices when a
// plugin or the folder of configurations is deleted, and then installs only what is missing.
func TestInstallPlugins(t *testing.T) {
	t.Parallel()
	from := t.TempDir()
	for _, name := range []string{"underlay", "macvlan", "loopback"} {
		if err := os.WriteFile(filepath.Join(from, name), []byte("new"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for link, want := range map[string][]string{"macvlan": {"loopback", "underlay", "underlay-macvlan"}, "loopback": {"underlay", "underlay-macvlan"}} {
		to := t.TempDir()
		if err := os.Symlink("/none", filepath.Join(to, link)); err != nil {
			t.Fatal(err)
		}
		if err := installPlugins(from, to); err != nil {
			t.Error(err)
		}
		for _, name := range want {
			if _, err := os.Stat(filepath.Join(to, name)); err != nil {
				t.Error(err)
			}
		}
		if target, err := os.Readlink(filepath.Join(to, link)); target != "/none" {
			t.Errorf("%s was replaced: %v", link, err)
		}
		if err := os.Mkdir(filepath.Join(to, "underlay-macvlan.new"), 0o700); err != nil { // it cannot be written, as on a full disk
			t.Fatal(err)
		}
		confDir := filepath.Join(newOverlay(t, "net.d"), "net.d") // as on a node of kind
		mounted, err := os.Open(confDir)
		if err != nil {
			t.Fatal(err)
		}
		defer mounted.Close()
		i := installation{from: from, to: to, mounted: []string{from, fmt.Sprintf("/proc/self/fd/%d", mounted.Fd())}}
		if err := i.check(); err != nil {
			t.Error(err)
		}
		for _, deleted := range []string{filepath.Join(to, "underlay"), confDir} {
			if err := os.Remove(deleted); err != nil {
				t.Fatal(err)
			}
			if err := i.check(); err == nil || !strings.Contains(err.Error(), "was deleted on the host") {
				t.Errorf("%s is deleted: %v", deleted, err)
			}
			if err := installPlugins(from, to); err != nil {
				t.Error(err)
			}
		}
	}
}
