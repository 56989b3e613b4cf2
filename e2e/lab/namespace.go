package lab

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/containernetworking/plugins/pkg/ns"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// netnsDir is where iproute2 keeps named network namespaces.
const netnsDir = "/run/netns"

// Namespace is a named network namespace.
type Namespace struct {
	ID   string // name for `ip netns`
	Path string // path of the bind mount

	host *Host // nil unless this is the namespace of a host
}

// addNamespace creates a namespace with only lo, which is up. It leaves the mount to `ip
// netns`, which first makes /run/netns a shared mount. Namespaces mounted without that
// could not be deleted later.
func addNamespace(ctx context.Context, id string) (*Namespace, error) {
	if _, err := run(ctx, nil, "", "ip", "netns", "add", id); err != nil {
		return nil, err
	}
	n := &Namespace{ID: id, Path: filepath.Join(netnsDir, id)}
	return n, n.Do(func() error {
		lo, err := netlink.LinkByName("lo")
		if err != nil {
			return err
		}
		return netlink.LinkSetUp(lo)
	})
}

// deleteNamespace deletes a namespace's name. The kernel deletes the namespace after its
// last process.
func deleteNamespace(id string) error {
	path := filepath.Join(netnsDir, id)
	if err := unix.Unmount(path, unix.MNT_DETACH); err != nil && err != unix.EINVAL { // not mounted
		return fmt.Errorf("unmount %s: %w", path, err)
	}
	return os.Remove(path)
}

// kill kills the processes in namespaces, which would otherwise keep them alive. It
// continues after an error.
func kill(ids ...string) error {
	var doomed []os.FileInfo
	var errs []error
	for _, id := range ids {
		info, err := os.Stat(filepath.Join(netnsDir, id))
		if err != nil {
			errs = append(errs, err)
			continue
		}
		doomed = append(doomed, info)
	}
	processes, err := filepath.Glob("/proc/[0-9]*")
	errs = append(errs, err)
	for _, process := range processes {
		in, err := os.Stat(process + "/ns/net")
		pid, _ := strconv.Atoi(filepath.Base(process))
		// A process that has ended has no namespace. One of our own threads may be there
		// for a moment.
		if err != nil || pid == os.Getpid() || !slices.ContainsFunc(doomed, func(ns os.FileInfo) bool { return os.SameFile(ns, in) }) {
			continue
		}
		if err := unix.Kill(pid, unix.SIGKILL); err != nil && err != unix.ESRCH {
			errs = append(errs, fmt.Errorf("kill process %d: %w", pid, err))
		}
	}
	return errors.Join(errs...)
}

// Do runs f on a thread in the namespace, and so do processes that f starts. f runs in a
// separate goroutine, so it must not end a test.
func (n *Namespace) Do(f func() error) error {
	return ns.WithNetNSPath(n.Path, func(ns.NetNS) error { return f() })
}

// Exec runs a program in the namespace and returns its standard output. The error of a
// failed program contains its standard error. On a host, the program gets Host.DirEnv.
func (n *Namespace) Exec(ctx context.Context, argv ...string) (stdout string, err error) {
	var env []string
	if n.host != nil {
		env = n.host.DirEnv()
	}
	err = n.Do(func() error {
		stdout, err = run(ctx, env, "", argv...)
		return err
	})
	return stdout, err
}

// IP runs commands of iproute2's batch mode in the namespace, up to the first that fails.
func (n *Namespace) IP(ctx context.Context, lines ...string) error {
	_, err := run(ctx, nil, strings.Join(lines, "\n"), "ip", "-n", n.ID, "-batch", "-")
	return err
}

// Link is an interface as iproute2 shows it.
type Link struct {
	Name  string
	Kind  string // "macvlan", "veth"...; empty for lo
	MAC   string // empty for lo
	MTU   int
	Up    bool // administratively
	Addrs []netip.Prefix
}

// Links returns the namespace's interfaces, including lo, in the kernel's order. It
// starts no process, because tests call it very often.
func (n *Namespace) Links() ([]Link, error) {
	var found []netlink.Link
	var addrs []netlink.Addr
	err := n.Do(func() (err error) {
		if found, err = Whole(netlink.LinkList); err != nil {
			return err
		}
		addrs, err = Whole(func() ([]netlink.Addr, error) { return netlink.AddrList(nil, netlink.FAMILY_ALL) })
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read the links of %q: %w", n.ID, err)
	}
	links := make([]Link, len(found))
	for i, l := range found {
		is := l.Attrs()
		links[i] = Link{Name: is.Name, MAC: is.HardwareAddr.String(), MTU: is.MTU, Up: is.Flags&net.FlagUp != 0}
		if kind := l.Type(); kind != "device" { // the library's type of links without a kind
			links[i].Kind = kind
		}
		for _, a := range addrs {
			if a.LinkIndex == is.Index {
				addr, _ := netip.AddrFromSlice(a.IP)
				bits, _ := a.Mask.Size()
				links[i].Addrs = append(links[i].Addrs, netip.PrefixFrom(addr.Unmap(), bits))
			}
		}
	}
	return links, nil
}

// Whole repeats a netlink dump until the kernel reports no change during it.
func Whole[T any](ask func() ([]T, error)) (list []T, err error) {
	for range 100 {
		if list, err = ask(); !errors.Is(err, netlink.ErrDumpInterrupted) {
			break
		}
	}
	return list, err
}

// Link returns the named interface; ok is false if it does not exist.
func (n *Namespace) Link(name string) (l Link, ok bool, err error) {
	links, err := n.Links()
	i := slices.IndexFunc(links, func(l Link) bool { return l.Name == name })
	if i < 0 {
		return Link{}, false, err
	}
	return links[i], true, nil
}

// run runs a program in the calling thread's namespace.
func run(ctx context.Context, env []string, stdin string, argv ...string) (string, error) {
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Env, cmd.Stdin = append(os.Environ(), env...), strings.NewReader(stdin)
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	cmd.WaitDelay = 10 * time.Second // for child processes of a killed program
	if err := cmd.Run(); err != nil {
		what := strings.TrimSpace(strings.Join(argv, " ") + "\n" + stdin)
		return stdout.String(), fmt.Errorf("%s: %w: %s", what, err, bytes.TrimSpace(stderr.Bytes()))
	}
	return stdout.String(), nil
}
