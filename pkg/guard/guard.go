package guard

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"hash/fnv"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// Fence is the name at which the agent pins the LSM program that keeps containers from changing the interfaces of the host.
const Fence = "fence"

// NoFence says what guard cannot prevent without Fence.
const NoFence = "a container with CAP_NET_ADMIN and no user namespace of its own can change the interfaces of this host; " +
	"give such containers a user namespace or, unless this host is itself a container, " +
	"run underlayd on Linux 5.17 or newer with bpf in the list lsm= and without lockdown=confidentiality"

// lockFile, in the run directory, keeps processes from using the programs at the same time.
const lockFile = "guard.lock"

// ErrNotLoaded is returned if no process has loaded the programs since the boot.
var ErrNotLoaded = errors.New("the eBPF programs are not loaded")

// ErrOtherVersion is returned if the programs are of another version than the caller.
var ErrOtherVersion = errors.New("the eBPF programs are of another version; install the plugins, underlayd and underlayctl of the same version")

// Guard has the programs and maps of a host. Close it.
type Guard struct {
	maps     bpfMaps
	programs programs
	// dir has all pins of the host, and pins those of this version.
	dir, pins string
	unlock    func()
}

// programs are those that every kernel has to run.
type programs struct {
	FromContainer *ebpf.Program `ebpf:"from_container"`
	FromHost      *ebpf.Program `ebpf:"from_host"`
	FromNetwork   *ebpf.Program `ebpf:"from_network"`
	ToContainer   *ebpf.Program `ebpf:"to_container"`
	ProbeHook     *ebpf.Program `ebpf:"probe_hook"`
	RestoreFlow   *ebpf.Program `ebpf:"restore_flow"`
}

func (p programs) Close() error {
	return _BpfClose(p.FromContainer, p.FromHost, p.FromNetwork, p.ToContainer, p.ProbeHook, p.RestoreFlow)
}

// Open opens the programs and maps. The error wraps ErrNotLoaded if there are none, and ErrOtherVersion if they are of another version.
// runDir is the run directory of the host. Until Close, no other process can open them.
func Open(ctx context.Context, runDir string) (*Guard, error) { return open(ctx, runDir, false) }

// Load is Open, but loads the programs if there are none, and replaces those of another version. The error wraps ErrNotSupported if the
// kernel cannot run them.
func Load(ctx context.Context, runDir string) (*Guard, error) { return open(ctx, runDir, true) }

func open(ctx context.Context, runDir string, load bool) (_ *Guard, err error) {
	g := &Guard{dir: dirOf(runDir), pins: pinsOf(runDir)}
	if g.unlock, err = fileutil.LockFile(ctx, filepath.Join(runDir, lockFile)); err != nil {
		return nil, err
	}
	if err = g.openPins(g.pins); errors.Is(err, fs.ErrNotExist) {
		others, _ := filepath.Glob(g.Path(allVersions))
		switch {
		case load:
			err = g.load()
		case len(others) > 0:
			err = ErrOtherVersion
		default:
			err = ErrNotLoaded
		}
	}
	if err != nil {
		g.Close()
		return nil, fmt.Errorf("guard: %w", err)
	}
	return g, nil
}

// Close closes all descriptors.
func (g *Guard) Close() {
	_ = errors.Join(g.maps.Close(), g.programs.Close())
	g.unlock()
}

// Path returns the path at which another object of this host can be pinned.
func (g *Guard) Path(name string) string { return filepath.Join(g.dir, name) }

// HasFence reports whether an agent has pinned Fence. The program applies to the whole kernel.
func HasFence() bool {
	all, _ := filepath.Glob(filepath.Join(fileSystem(), "underlay*", Fence))
	return len(all) > 0
}

// fileSystem returns the path at which systemd mounts the BPF file system. The path leads through the root directory of init, so that
// an agent in a container with the host's PID namespace uses the host's file system, even if a plugin mounts it later. Some
// sandboxes hide that directory even from root.
func fileSystem() string {
	const root, path = "/proc/1/root", "/sys/fs/bpf"
	if unix.Access(root, unix.X_OK) != nil {
		return path
	}
	return root + path
}

func mountFileSystem() error {
	path := fileSystem()
	var s unix.Statfs_t
	if err := unix.Statfs(path, &s); err != nil {
		return unsupported("it has no CONFIG_BPF_SYSCALL, or sysfs is not mounted: " + path + " is missing")
	}
	if s.Type == unix.BPF_FS_MAGIC {
		return nil
	}
	if err := unix.Mount("bpf", path, "bpf", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, "mode=0700"); err != nil {
		// The kernel refuses it to containers, such as that of the agent on Kubernetes.
		return fmt.Errorf("mount the BPF file system at %s: %w; run on the host, at each boot: mount -t bpf -o mode=700 bpf /sys/fs/bpf", path, err)
	}
	return nil
}

// dirOf returns the directory in which the objects of a host are pinned. The hosts of a test share one BPF file system,
// and differ in runDir.
func dirOf(runDir string) string {
	if runDir == "/run/underlay" {
		return filepath.Join(fileSystem(), "underlay")
	}
	h := fnv.New32a()
	_, _ = h.Write([]byte(runDir))
	return filepath.Join(fileSystem(), fmt.Sprintf("underlay-%08x", h.Sum32()))
}

// allVersions matches the names that pinsOf returns.
const allVersions = "version-*"

// pinsOf returns the directory of this version. It has the folders maps and programs, and what pinHook pins.
func pinsOf(runDir string) string {
	return filepath.Join(dirOf(runDir), fmt.Sprintf("version-%08x", crc32.ChecksumIEEE(_BpfBytes)))
}

// openPins opens what pin has pinned. The error wraps fs.ErrNotExist if something is missing.
func (g *Guard) openPins(pins string) error {
	maps, err1 := openFolder(filepath.Join(pins, "maps"), ebpf.LoadPinnedMap)
	programs, err2 := openFolder(filepath.Join(pins, "programs"), ebpf.LoadPinnedProgram)
	all := &ebpf.Collection{Maps: maps, Programs: programs}
	defer all.Close()
	if err := errors.Join(err1, err2); err != nil {
		return err
	}
	if err := errors.Join(all.Assign(&g.maps), all.Assign(&g.programs)); err != nil {
		return fmt.Errorf("%w: %w", fs.ErrNotExist, err)
	}
	return nil
}

func openFolder[T any](dir string, open func(string, *ebpf.LoadPinOptions) (T, error)) (map[string]T, error) {
	files, err := os.ReadDir(dir)
	out := make(map[string]T, len(files))
	for _, f := range files {
		object, err := open(filepath.Join(dir, f.Name()), nil)
		if err != nil {
			return out, fmt.Errorf("open %s: %w", filepath.Join(dir, f.Name()), err)
		}
		out[f.Name()] = object
	}
	return out, err
}

// pin pins the programs and maps in a new folder, and returns it. publish gives the folder its name. So a folder of a version is
// complete, even if a process was killed.
func (g *Guard) pin(all *ebpf.Collection) (unfinished string, err error) {
	unfinished = g.Path("unfinished")
	maps, programs := filepath.Join(unfinished, "maps"), filepath.Join(unfinished, "programs")
	errs := []error{os.RemoveAll(unfinished), os.MkdirAll(maps, 0o700), os.MkdirAll(programs, 0o700)}
	for name, m := range all.Maps {
		if !isConstant(name) {
			errs = append(errs, m.Pin(filepath.Join(maps, name)))
		}
	}
	for name, p := range all.Programs {
		errs = append(errs, p.Pin(filepath.Join(programs, name)))
	}
	return unfinished, errors.Join(errs...)
}

// isConstant reports whether a map has constants, which only the programs need.
func isConstant(name string) bool { return name[0] == '.' }

// publish replaces the pins of all versions by those in the folder unfinished.
func (g *Guard) publish(unfinished string) error {
	others, err := filepath.Glob(g.Path(allVersions))
	for _, dir := range others {
		err = errors.Join(err, os.RemoveAll(dir))
	}
	return errors.Join(err, os.Rename(unfinished, g.pins))
}
