package link

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/fileutil"
)

const (
	ipv4Conf = "net/ipv4/conf/"
	ipv6Conf = "net/ipv6/conf/"
)

// sysctls is a directory of sysctls. Its keys have slashes, such as net/ipv6/conf/eth0/accept_ra, since names of interfaces may
// have dots. A key that has the value already is not written. Nothing is reset later, since others may rely on it by then.
type sysctls struct {
	root string
	// changed are the keys that had another value; with dryRun they keep it.
	changed []string
	dryRun  bool
}

// procSys has the sysctls of the calling thread's network namespace.
func procSys() *sysctls { return &sysctls{root: "/proc/sys"} }

func (s *sysctls) get(key string) (string, error) {
	f, err := s.open(key, unix.O_RDONLY)
	if err != nil {
		return "", err
	}
	defer f.Close()
	text, err := io.ReadAll(f)
	return strings.TrimSpace(string(text)), err
}

func (s *sysctls) open(key string, flags int) (*os.File, error) {
	return fileutil.Open(filepath.Join(s.root, key), flags, 0)
}

func (s *sysctls) set(key, value string) error {
	have, err := s.get(key)
	if err == nil && have != value {
		s.changed = append(s.changed, key+"="+value)
		if !s.dryRun {
			var f *os.File
			if f, err = s.open(key, unix.O_WRONLY); err == nil {
				_, err = f.WriteString(value)
				err = errors.Join(err, f.Close())
			}
		}
	}
	switch {
	case errors.Is(err, fs.ErrNotExist) && strings.HasPrefix(key, ipv6Conf) && !s.hasIPv6():
		return ErrNoIPv6
	case errors.Is(err, unix.EROFS):
		return fmt.Errorf("sysctl %s=%s: %s is read-only here, as in a container that is not privileged", key, value, s.root)
	case err != nil:
		return fmt.Errorf("sysctl %s=%s: %w", key, value, err)
	}
	return nil
}

// ErrNoIPv6 is fs.ErrNotExist of a key of IPv6, with the reason.
var ErrNoIPv6 error = noIPv6{}

type noIPv6 struct{}

func (noIPv6) Error() string {
	return "the kernel has no IPv6, or it is switched off at boot (ipv6.disable=1)"
}

func (noIPv6) Is(err error) bool { return err == fs.ErrNotExist }

func (s *sysctls) hasIPv6() bool {
	_, err := os.Stat(filepath.Join(s.root, ipv6Conf))
	return err == nil
}

// SetSysctl sets a key, such as net/ipv6/conf/eth0/accept_ra, in the calling thread's network namespace.
func SetSysctl(key, value string) error { return procSys().set(key, value) }

// RaiseNeighbourLimits raises the limits of the kernel's ARP and IPv6 neighbour tables, and never lowers one. The host and all its
// containers share these tables, and new connections fail beyond the default of 1,024 entries. changed are the keys that it has
// set, as key=value. Only the host's initial network namespace has the keys; in others it does nothing.
func RaiseNeighbourLimits() (changed []string, err error) {
	s := procSys()
	err = s.raiseNeighbourLimits()
	return s.changed, err
}

func (s *sysctls) raiseNeighbourLimits() error {
	var errs []error
	for _, family := range []string{"ipv4", "ipv6"} {
		for _, limit := range []struct {
			name    string
			entries int
		}{{"gc_thresh3", 32768}, {"gc_thresh2", 16384}} { // the hard limit, and the soft one
			key := "net/" + family + "/neigh/default/" + limit.name
			text, err := s.get(key)
			if have, _ := strconv.Atoi(text); err == nil && have < limit.entries {
				err = s.set(key, strconv.Itoa(limit.entries))
			}
			if !errors.Is(err, fs.ErrNotExist) {
				errs = append(errs, err)
			}
		}
	}
	return errors.Join(errs...)
}

// EnableForwarding forwards IPv4 packets that come in by an interface and, with six, IPv6
// packets. changed are the keys that had another value.
func EnableForwarding(dev string, six bool) (changed []string, err error) {
	s := procSys()
	err = s.forwardIPv4(dev)
	if six {
		err = errors.Join(err, s.forwardIPv6(dev))
	}
	if err != nil {
		err = fmt.Errorf("forward from %q: %w", dev, err)
	}
	return s.changed, err
}

// ForwardIPv4 forwards IPv4 packets that come in by the interfaces.
func ForwardIPv4(devs ...string) error { return procSys().forwardIPv4(devs...) }

// ForwardIPv6 forwards IPv6 packets that come in by the interfaces. Kernels before 6.17
// forward by all interfaces or none. A router ignores router advertisements by
// default, so interfaces that accept them are set to go on.
func ForwardIPv6(devs ...string) error { return procSys().forwardIPv6(devs...) }

// ForwardingCommand is the command that makes the host forward IPv4 or, with six, IPv6 packets that
// come in by the interfaces; "" if it does.
func ForwardingCommand(six bool, devs ...string) (string, error) {
	s := procSys()
	s.dryRun = true
	return s.forwardingCommand(six, devs...)
}

func (s *sysctls) forwardingCommand(six bool, devs ...string) (string, error) {
	forward := s.forwardIPv4
	if six {
		// This is for all interfaces, and overrides force_forwarding.
		if all, err := s.get(ipv6Conf + "all/forwarding"); err != nil || all != "0" {
			return "", err
		}
		forward = s.forwardIPv6
	}
	if err := forward(devs...); err != nil || len(s.changed) == 0 {
		return "", err
	}
	return "sysctl -w " + strings.Join(s.changed, " "), nil
}

func (s *sysctls) forwardIPv4(devs ...string) error {
	var errs []error
	for _, dev := range devs {
		errs = append(errs, s.set(ipv4Conf+dev+"/forwarding", "1"))
	}
	return errors.Join(errs...)
}

func (s *sysctls) forwardIPv6(devs ...string) error {
	// An interface that was deleted or has no IPv6 lacks the key, too. Only the key of "default" shows whether the kernel supports it.
	if _, err := s.get(ipv6Conf + "default/force_forwarding"); errors.Is(err, fs.ErrNotExist) {
		return s.forwardAllIPv6()
	}
	var errs []error
	for _, dev := range devs {
		err := s.set(ipv6Conf+dev+"/force_forwarding", "1")
		if errors.Is(err, fs.ErrNotExist) {
			err = fmt.Errorf("%q is gone, or has no IPv6 (for which the MTU has to be 1280 at least): %w", dev, err)
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func (s *sysctls) forwardAllIPv6() error {
	all, err := s.get(ipv6Conf + "all/forwarding")
	if errors.Is(err, fs.ErrNotExist) {
		return ErrNoIPv6
	}
	if err != nil || all != "0" {
		return err
	}
	devs, err := os.ReadDir(filepath.Join(s.root, ipv6Conf))
	for i := 0; i < len(devs) && err == nil; i++ {
		name := devs[i].Name()
		if name == "all" || name == "default" {
			continue
		}
		key := ipv6Conf + name + "/accept_ra"
		var value string
		if value, err = s.get(key); err == nil && value == "1" {
			err = s.set(key, "2")
		}
		if errors.Is(err, fs.ErrNotExist) {
			err = nil // the interface has gone since
		}
	}
	if err != nil {
		return err
	}
	return s.set(ipv6Conf+"all/forwarding", "1")
}

// EnableStrictRPFilter drops IPv4 packets that come in by an interface if the route to their
// source leaves by another (RFC 3704). The kernel takes the less strict of this key and that
// of "all". There is no such key for IPv6; see FilterIPv6Sources.
func EnableStrictRPFilter(dev string) error { return SetSysctl(ipv4Conf+dev+"/rp_filter", "1") }

// EnableProxyARP answers ARP requests that come in by an interface for addresses to which the host has a route by another one. A virtual
// machine that has the address and the routes of its pod, but not its neighbour entries, needs this to resolve GatewayAddr.
func EnableProxyARP(dev string) error {
	// By default, the kernel waits up to 0.8 s before it answers. In user namespaces, Linux before 6.1 does not have this key.
	err := SetSysctl("net/ipv4/neigh/"+dev+"/proxy_delay", "0")
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return SetSysctl(ipv4Conf+dev+"/proxy_arp", "1")
}

// IsStrictRPFilter reports whether such packets are dropped.
func IsStrictRPFilter(dev string) (bool, error) {
	s := procSys()
	all, err := s.get(ipv4Conf + "all/rp_filter")
	own, oerr := s.get(ipv4Conf + dev + "/rp_filter")
	if err = errors.Join(err, oerr); err != nil {
		err = fmt.Errorf("read whether %q has a strict rp_filter: %w", dev, err)
	}
	return max(all, own) == "1", err
}

// LooseRPFilterCommand is the command that makes an interface accept such packets if any route leads to
// their source.
func LooseRPFilterCommand(dev string) string {
	return "sysctl -w net.ipv4.conf." + strings.ReplaceAll(dev, ".", "/") + ".rp_filter=2"
}

// EnableIPv6 switches IPv6 on for an interface; the host's default may be off.
func EnableIPv6(dev string) error { return SetSysctl(ipv6Conf+dev+"/disable_ipv6", "0") }

// DropIPv6 drops all IPv6 packets that come in by an interface. If an administrator enables IPv6 on all interfaces later, this one still
// ignores router advertisements.
func DropIPv6(dev string) error {
	return errors.Join(DisableRA(dev), ifIPv6(SetSysctl(ipv6Conf+dev+"/disable_ipv6", "1")))
}

// DisableRA makes an interface ignore router advertisements. One that leads to containers
// would take addresses and default routes of the host from them.
func DisableRA(dev string) error { return ifIPv6(SetSysctl(ipv6Conf+dev+"/accept_ra", "0")) }

// IgnoreRedirects makes an interface ignore ICMP redirects. The kernel accepts them if this key or
// that of "all" is set. Other interfaces have keys of their own.
func IgnoreRedirects(dev string) error {
	return errors.Join(SetSysctl(ipv4Conf+"all/accept_redirects", "0"), SetSysctl(ipv4Conf+dev+"/accept_redirects", "0"))
}

// ifIPv6 ignores that a kernel without IPv6 has none of its keys.
func ifIPv6(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
