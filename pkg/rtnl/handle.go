// Package rtnl reads and changes the links, addresses, routes and neighbours of a network namespace. Types and fields
// are named as in iproute2.
//
// It is an adapter for github.com/vishvananda/netlink: addresses are those of net/netip, errors name their object, and
// deleting what does not exist is success. Handle.Do gives other packages the library itself. Batches and watches do
// not use the library's API, and neither do a few requests that it lacks; each says what a user would lose.
package rtnl

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	vnetns "github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
)

func init() { nl.EnableErrorMessageReporting = true } // for Handle.Do

// Handle is a connection to rtnetlink in one network namespace. It is safe for concurrent use. Close it.
type Handle struct {
	// closing is held for reading during each request. A closed handle of the library must not be used: it would
	// send to the namespace of the calling thread.
	closing sync.RWMutex
	netlink *netlink.Handle // nil after Close
	// raw is for batches, and for the requests that the library lacks. The library keeps its socket to itself.
	raw *nl.SocketHandle
}

// Open opens a handle on the namespace of the calling thread.
func Open() (*Handle, error) {
	library, err := netlink.NewHandle(unix.NETLINK_ROUTE)
	if err != nil {
		return nil, fmt.Errorf("open netlink socket: %w", err)
	}
	raw, err := nl.GetNetlinkSocketAt(vnetns.None(), vnetns.None(), unix.NETLINK_ROUTE)
	if err != nil {
		library.Close()
		return nil, fmt.Errorf("open netlink socket: %w", err)
	}
	// The kernel filters lists by interface, protocol and table. Linux before 4.20 lacks this option.
	_ = library.SetStrictCheck(true)
	_ = unix.SetsockoptInt(raw.GetFd(), unix.SOL_NETLINK, unix.NETLINK_GET_STRICT_CHK, 1)
	return &Handle{netlink: library, raw: &nl.SocketHandle{Socket: raw}}, nil
}

// OpenAt opens a handle on the namespace that fd refers to; a negative fd means that of the calling thread.
func OpenAt(fd int) (h *Handle, err error) {
	if fd < 0 {
		return Open()
	}
	err = netns.DoAt(fd, func() error {
		h, err = Open()
		return err
	})
	return h, err
}

// Close closes the sockets. Later calls fail with os.ErrClosed.
func (h *Handle) Close() {
	h.closing.Lock()
	defer h.closing.Unlock()
	if h.netlink != nil {
		h.netlink.Close()
		h.raw.Close()
		h.netlink = nil
	}
}

// use calls f, unless the handle is closed. f must not call methods of h.
func (h *Handle) use(f func(*netlink.Handle) error) error {
	h.closing.RLock()
	defer h.closing.RUnlock()
	if h.netlink == nil {
		return os.ErrClosed
	}
	return f(h.netlink)
}

// Netns opens the namespace that the handle is on. Close the descriptor.
func (h *Handle) Netns() (fd int, err error) {
	err = h.use(func(*netlink.Handle) error {
		fd, err = unix.IoctlRetInt(h.raw.Socket.GetFd(), unix.SIOCGSKNS)
		return err
	})
	if err != nil {
		return -1, fmt.Errorf("open the namespace of a netlink socket: %w", err)
	}
	return fd, nil
}

// Do calls change, which makes one change with the library, in the handle's namespace.
//
// If the kernel refuses the change with a number that has many causes, Do tries it once more to get the cause, such as
// "Nexthop has invalid gateway". The library asks for that text only on a socket that it opens for a single request.
func (h *Handle) Do(change func(*netlink.Handle) error) error {
	err := h.use(change)
	if isAny(err, unix.EINVAL, unix.ERANGE, unix.EOPNOTSUPP, unix.EACCES, unix.ENETUNREACH, unix.EHOSTUNREACH, unix.ENETDOWN) {
		if again := h.useNewSocket(change); again == nil || errors.Is(again, err) {
			return again
		}
	}
	return err
}

// useNewSocket calls f with a handle of the library that opens a socket for each request.
func (h *Handle) useNewSocket(f func(*netlink.Handle) error) error {
	fd, err := h.Netns()
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	return netns.DoAt(fd, func() error { return f(&netlink.Handle{}) })
}

// read returns what f reads. It calls f again if a list changed while it was read.
func read[T any](h *Handle, f func(*netlink.Handle) (T, error)) (result T, err error) {
	const attempts = 16
	for range attempts {
		err = h.use(func(n *netlink.Handle) error {
			result, err = f(n)
			return err
		})
		if !errors.Is(err, netlink.ErrDumpInterrupted) {
			break
		}
	}
	return result, err
}

// query sends a request for objects that the library lacks, and returns the body of each answer.
func (h *Handle) query(req *nl.NetlinkRequest) ([][]byte, error) {
	req.Sockets = map[int]*nl.SocketHandle{unix.NETLINK_ROUTE: h.raw}
	return read(h, func(*netlink.Handle) ([][]byte, error) { return req.Execute(unix.NETLINK_ROUTE, 0) })
}

// ignoreMissing drops the error of a deletion of what does not exist.
func ignoreMissing(err error) error {
	if isAny(err, unix.ENODEV, unix.ENOENT, unix.ESRCH, unix.EADDRNOTAVAIL) {
		return nil
	}
	return err
}

func isAny(err error, targets ...error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}

// toAddr converts an address that the kernel has sent, of 4 or 16 octets; nil becomes the zero value.
func toAddr(ip net.IP) netip.Addr {
	a, _ := netip.AddrFromSlice(ip)
	return a
}

func toIPNet(p netip.Prefix) *net.IPNet {
	return &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}
}

// family is AF_INET or AF_INET6.
func family(a netip.Addr) uint8 {
	if a.Is4() {
		return unix.AF_INET
	}
	return unix.AF_INET6
}

// u32 builds an attribute from a number.
func u32(kind int, value int) *nl.RtAttr { return nl.NewRtAttr(kind, nl.Uint32Attr(uint32(value))) }
