package e2etest

import (
	"context"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/underlay-cni/underlay/e2e/binaries"
)

// Directories of the programs under test, which Main builds once.
var (
	// Ours has macvlan, underlay (IPAM), underlayctl and underlayd.
	Ours string
	// Reference has macvlan, bridge, ptp, host-local and the chained plugins of
	// containernetworking/plugins. With Ours first in the path and this second, a runtime
	// finds our macvlan.
	Reference string
)

// Main is the TestMain of a package: it builds the programs, runs the tests in isolation, and exits.
func Main(m *testing.M) {
	binaries.Main(m, func(ctx context.Context, dir string) error {
		Ours, Reference = filepath.Join(dir, "ours"), filepath.Join(dir, "reference")
		os.Setenv("CNI_PATH", Ours) // underlayctl looks for plugins there
		if err := binaries.Ours(ctx, Ours); err != nil {
			return err
		}
		return binaries.Reference(ctx, Reference, binaries.Plugins...)
	})
}

// faultyBuild builds our programs with the failpoints of pkg/fault, once for all tests.
// Main removes the directory.
var faultyBuild = sync.OnceValues(func() (string, error) {
	dir := filepath.Join(filepath.Dir(Ours), "faulty")
	return dir, binaries.Ours(context.Background(), dir, "TAGS=failpoint")
})

// Faulty returns the directory of our programs with failpoints.
func Faulty(t *testing.T) string {
	t.Helper()
	dir, err := faultyBuild()
	if err != nil {
		t.Fatal(err)
	}
	return dir
}
