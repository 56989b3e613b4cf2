package crash_test

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/containernetworking/cni/libcni"
	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// fault is a point at which a program kills itself.
type fault struct {
	point string
	at    string // value of UNDERLAY_FAULT
}

func (f fault) String() string {
	if f.at == f.point {
		return f.point
	}
	return f.point + " " + f.at
}

func (f fault) env() string { return "UNDERLAY_FAULT=" + f.at }

// killed reports whether the plugin died without printing an error. libcni has no error
// type for that, only a text.
func killed(err error) bool { return err != nil && strings.Contains(err.Error(), "netplugin failed") }

// silenced reports whether the plugin printed no error of its own; all of ours have a
// code.
func silenced(err error) bool {
	var cniErr *types.Error
	return errors.As(err, &cniErr) && cniErr.Code == 0
}

// faults returns the failpoints that a successful or failing call passes. A point is
// identified by its name, because numbers shift if a plugin does two things concurrently.
// Only repeated passes of the same point are identified by number.
func faults(t *testing.T, h *lab.Host, verb, conf string, rt *libcni.RuntimeConf, fails bool) []fault {
	t.Helper()
	list := filepath.Join(t.TempDir(), "points")
	_, err := e2etest.CallWith(t.Context(), h, e2etest.Faulty(t), "UNDERLAY_FAULT_LIST="+list, verb, conf, rt)
	if (err != nil) != fails {
		t.Fatalf("%s %s: error %v, want one: %v", verb, rt.ContainerID, err, fails)
	}
	b, err := os.ReadFile(list)
	if err != nil {
		t.Fatal(err)
	}
	points := strings.Fields(string(b))
	faults := make([]fault, len(points))
	for i, point := range points {
		faults[i] = fault{point: point, at: point}
		if slices.Contains(points[:i], point) {
			faults[i].at = fmt.Sprintf("#%d", i+1)
		}
	}
	return faults
}

// tally counts kills by failpoint.
type tally struct {
	mu    sync.Mutex
	kills map[string]int
}

func (k *tally) add(f fault) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.kills == nil {
		k.kills = make(map[string]int)
	}
	k.kills[f.point]++
}

func (k *tally) String() string {
	var all []string
	for _, point := range slices.Sorted(maps.Keys(k.kills)) {
		all = append(all, fmt.Sprintf("%s %d", point, k.kills[point]))
	}
	return strings.Join(all, ", ")
}

// elsewhere lists failpoints that neither ADD nor DEL passes, with the reason.
var elsewhere = map[string]string{
	"ledger.releasing": "only the agent releases blocks",
}

// wantEveryPoint checks that every failpoint in the source was used, so that no new one
// stays untested.
func (k *tally) wantEveryPoint(t *testing.T) {
	t.Helper()
	found := pointsInSource(t)
	for point, path := range found {
		if why, n := elsewhere[point], k.kills[point]; (n == 0) == (why == "") {
			t.Errorf("%s: failpoint %q killed %d times (exception: %q)", path, point, n, why)
		}
	}
	for point := range elsewhere {
		if found[point] == "" {
			t.Errorf("failpoint %q is an exception, but the source does not have it", point)
		}
	}
	if len(found) < 15 {
		t.Errorf("found %d failpoints; is this the right directory?", len(found))
	}
}

// pointsInSource returns all failpoints with their files.
func pointsInSource(t *testing.T) map[string]string {
	t.Helper()
	root, err := binaries.Root()
	if err != nil {
		t.Fatal(err)
	}
	found := make(map[string]string)
	point := regexp.MustCompile(`fault\.Point\((?:"([^"]+)"\))?`)
	for _, top := range []string{"plugins", "pkg", "ipam"} {
		err := fs.WalkDir(os.DirFS(root), top, func(path string, _ fs.DirEntry, err error) error {
			if err != nil || filepath.Ext(path) != ".go" || strings.HasSuffix(path, "_test.go") {
				return err
			}
			text, err := os.ReadFile(filepath.Join(root, path))
			for _, m := range point.FindAllStringSubmatch(string(text), -1) {
				if first := found[m[1]]; m[1] == "" || first != "" {
					t.Errorf("%s: %s is no valid name, or is already used in %q", path, m[0], first)
				}
				found[m[1]] = path
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	return found
}
