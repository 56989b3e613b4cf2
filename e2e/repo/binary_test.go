package repo

import (
	"debug/buildinfo"
	"debug/elf"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"testing"
)

func TestBinaries(t *testing.T) {
	var plugins []string
	folders, err := os.ReadDir("../../plugins")
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range folders {
		if f.IsDir() && f.Name() != "networks" { // which runs once per pod
			plugins = append(plugins, f.Name())
		}
	}
	for _, build := range []struct {
		name, dir string
		machine   elf.Machine
		programs  []string
	}{
		{"this machine", programs(t), hostMachine(t), append([]string{"underlayctl", "underlayd", "underlay-controller"}, plugins...)},
		{"arm64", armPlugins(t), elf.EM_AARCH64, plugins},
	} {
		for _, program := range build.programs {
			t.Run(build.name+"/"+program, func(t *testing.T) {
				path := filepath.Join(build.dir, program)
				file, err := elf.Open(path)
				if err != nil {
					t.Fatal(err)
				}
				defer file.Close()
				if file.Machine != build.machine {
					t.Errorf("built for %s, want %s", file.Machine, build.machine)
				}
				for _, header := range file.Progs {
					if header.Type == elf.PT_INTERP || header.Type == elf.PT_DYNAMIC {
						t.Errorf("has %s: not static", header.Type)
					}
				}
				if file.Section(".symtab") != nil || file.Section(".debug_info") != nil || file.Section(".zdebug_info") != nil {
					t.Error("has symbols or debug information: not stripped")
				}
			})
		}
	}
}

// hostMachine returns the architecture of this test binary.
func hostMachine(t *testing.T) elf.Machine {
	t.Helper()
	self, err := elf.Open("/proc/self/exe")
	if err != nil {
		t.Fatal(err)
	}
	defer self.Close()
	return self.Machine
}

// TestFixedLibraries: each library that the project is committed to is linked into a shipped program of ours.
func TestFixedLibraries(t *testing.T) {
	for library, program := range map[string]string{
		"github.com/containernetworking/cni":     "macvlan",
		"github.com/containernetworking/plugins": "macvlan",
		"github.com/vishvananda/netlink":         "macvlan",
		"github.com/j-keck/arping":               "underlayd",
		"go.etcd.io/bbolt":                       "underlay",
	} {
		info, err := buildinfo.ReadFile(filepath.Join(programs(t), program))
		if err != nil {
			t.Fatal(err)
		}
		if !under(info.Path, module) {
			t.Errorf("%s is %s, which is no program of ours", program, info.Path)
		}
		if !slices.ContainsFunc(info.Deps, func(m *debug.Module) bool { return m.Path == library }) {
			t.Errorf("go version -m %s does not show %s", program, library)
		}
	}
}
