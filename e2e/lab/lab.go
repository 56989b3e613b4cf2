// Package lab creates hosts as network namespaces. The eth1 of each host is connected to
// a switch, which is a bridge in its own namespace. Containers are additional namespaces
// of a host, empty until a CNI plugin runs. The demo, the tests and the benchmarks use
// this package.
//
// A lab never touches the machine's own network. While it exists, it only has names below
// /run/netns and one directory of temporary files. Both contain the lab's name, so that
// another process can remove the lab. Namespaces are named "<lab>-<host>" and
// "<lab>-<host>-<container>". The labs of tests are removed with the tests, even if these
// are killed (pkg/testutil/isolate.sh).
//
// It needs root, and the program ip (iproute2). It does not isolate file systems or
// processes: a container has no init.
package lab

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// Parent is the name of a host's interface on the switch.
const Parent = "eth1"

// bridge is the name of the bridge in the switch's namespace. Its ports have the names of
// their hosts.
const bridge = "br0"

// Lab is a switch and the hosts on it.
type Lab struct {
	// Name is the first part of every namespace's name.
	Name string
	// Switch is the namespace of the bridge. The bridge's ports have the names of their
	// hosts.
	Switch *Namespace
}

// Names are parts of namespace names, joined by hyphens, and names of switch ports, which
// are limited to 15 bytes.
var validName = regexp.MustCompile(`^[a-z0-9]{1,15}$`)

func checkName(name string) error {
	if !validName.MatchString(name) {
		return fmt.Errorf("name %q: want 1 to 15 of a-z, 0-9", name)
	}
	return nil
}

// New creates a lab with a switch and no hosts. The name has 1 to 15 of a-z, 0-9. If a
// lab with this name exists, New returns an error.
func New(ctx context.Context, name string) (_ *Lab, err error) {
	if err := checkName(name); err != nil {
		return nil, err
	}
	there, err := namespaces(name)
	if err != nil {
		return nil, err
	}
	if len(there) > 0 {
		return nil, fmt.Errorf("lab %q: namespace %q is in the way", name, there[0])
	}
	if err := os.Mkdir(folder(name), 0o700); err != nil {
		return nil, fmt.Errorf("lab %q: %w", name, err)
	}
	l := &Lab{Name: name}
	defer func() {
		if err != nil {
			err = errors.Join(err, l.Close())
		}
	}()
	if l.Switch, err = addNamespace(ctx, name+"-switch"); err != nil {
		return nil, err
	}
	// Without a querier, multicast snooping would drop the multicast packets that IPv6
	// needs.
	err = l.Switch.IP(ctx, "link add name "+bridge+" up type bridge mcast_snooping 0")
	return l, err
}

// Close removes the lab as Remove does.
func (l *Lab) Close() error { return Remove(l.Name) }

// Remove removes every namespace of the named lab, with its processes and links, and the
// lab's directory. It continues after an error and reports what it could not remove. It
// can be repeated, and a missing lab is no error.
func Remove(name string) error {
	if err := checkName(name); err != nil {
		return err
	}
	there, err := namespaces(name)
	errs := []error{err, kill(there...)}
	for _, ns := range there {
		errs = append(errs, deleteNamespace(ns))
	}
	errs = append(errs, os.RemoveAll(folder(name)))
	if there, _ = namespaces(name); len(there) > 0 {
		errs = append(errs, fmt.Errorf("lab %q: left behind: %s", name, strings.Join(there, ", ")))
	}
	return errors.Join(errs...)
}

// folder returns the directory of a lab's files.
func folder(name string) string {
	return filepath.Join(os.TempDir(), "underlay-lab-"+name)
}

// namespaces returns the names of a lab's network namespaces.
func namespaces(lab string) ([]string, error) {
	paths, err := filepath.Glob(filepath.Join(netnsDir, lab+"-*"))
	for i, path := range paths {
		paths[i] = filepath.Base(path)
	}
	return paths, err
}

// AddHost connects a new host to the switch. Its eth1 is up and has the addresses; IPv6
// addresses are usable immediately. The name has 1 to 15 of a-z, 0-9.
func (l *Lab) AddHost(ctx context.Context, name string, addrs ...netip.Prefix) (*Host, error) {
	if err := checkName(name); err != nil {
		return nil, err
	}
	dir := filepath.Join(folder(l.Name), name)
	h := &Host{
		Name:    name,
		DataDir: filepath.Join(dir, "data"),
		RunDir:  filepath.Join(dir, "run"),
		cache:   filepath.Join(dir, "cache"),
		lab:     l,
		addrs:   addrs,
	}
	if err := os.Mkdir(dir, 0o700); err != nil {
		return nil, fmt.Errorf("host %q: %w", name, err)
	}
	var err error
	if h.Namespace, err = addNamespace(ctx, l.Name+"-"+name); err != nil {
		return nil, err
	}
	h.Namespace.host = h
	return h, h.Plug(ctx)
}
