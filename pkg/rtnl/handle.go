// Package rtnl reads and changes the links, addresses, routes and neighbours of
// a network namespace over rtnetlink. Types and fields are named as in iproute2.
//
// It builds messages with package nl of github.com/vishvananda/netlink, but does
// not use that library's own handle: every CNI plugin links this package, and the
// whole library adds 350 KB to a plugin; and the library waits for the answer to
// each request before it sends the next, which takes seconds for thousands of
// routes or FDB entries. Batch sends them together.
package rtnl

import (
	"errors"
	"fmt"
	"sync"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
)

// Handle is an rtnetlink socket in one network namespace. It is safe for
// concurrent use. Close it.
type Handle struct {
	fd  int
	buf *buffer
}

// buffer has room for one datagram. It is by far the largest part of a Handle,
// so handles that are used one after the other share it.
type buffer struct {
	sync.Mutex
	b []byte
}

// maxDatagram is more than the longest answer. The kernel sends lists in pieces
// of 32 KiB, but a single link always in one: its driver's data and its
// alternative names may have 64 KiB each.
const maxDatagram = 160 << 10

// Open opens a handle on the namespace of the calling thread.
func Open() (*Handle, error) {
	return open(unix.NETLINK_ROUTE, &buffer{b: make([]byte, maxDatagram)})
}

// OpenAt opens a handle on the namespace that fd refers to; a negative fd means
// that of the calling thread.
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

// OpenHere opens another handle on the namespace of the calling thread. It shares
// h's buffer, so it costs next to nothing.
func (h *Handle) OpenHere() (*Handle, error) { return open(unix.NETLINK_ROUTE, h.buf) }

func open(protocol int, buf *buffer) (*Handle, error) {
	findByteOrder()
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, protocol)
	if err != nil {
		return nil, fmt.Errorf("open netlink socket: %w", err)
	}
	// Errors come with a text, and the kernel filters lists by interface, protocol
	// and table. Kernels before 4.12 and 4.20 lack these options.
	_ = unix.SetsockoptInt(fd, unix.SOL_NETLINK, unix.NETLINK_EXT_ACK, 1)
	_ = unix.SetsockoptInt(fd, unix.SOL_NETLINK, unix.NETLINK_GET_STRICT_CHK, 1)
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		unix.Close(fd)
		return nil, fmt.Errorf("open netlink socket: %w", err)
	}
	return &Handle{fd: fd, buf: buf}, nil
}

// findByteOrder makes package nl find out the machine's byte order. It does so
// when it builds its first message, without a lock.
var findByteOrder = sync.OnceFunc(func() { nl.NativeEndian() })

// Close closes the socket. Later calls fail.
func (h *Handle) Close() {
	h.buf.Lock()
	defer h.buf.Unlock()
	unix.Close(h.fd)
	h.fd = -1
}

// Netns opens the namespace that the handle is on. Close the descriptor.
func (h *Handle) Netns() (fd int, err error) {
	if fd, err = unix.IoctlRetInt(h.fd, unix.SIOCGSKNS); err != nil {
		return -1, fmt.Errorf("open the namespace of a netlink socket: %w", err)
	}
	return fd, nil
}

// Execute sends a request that changes something. Deleting what does not exist is
// success.
func (h *Handle) Execute(req *nl.NetlinkRequest) error {
	req.Flags |= unix.NLM_F_ACK
	return ignoreMissing(req, h.exchange(req, nil))
}

// ignoreMissing drops the error for a deletion of what does not exist.
func ignoreMissing(req *nl.NetlinkRequest, err error) error {
	switch req.Type {
	case unix.RTM_DELLINK, unix.RTM_DELADDR, unix.RTM_DELROUTE, unix.RTM_DELNEIGH:
		for _, missing := range []error{unix.ENODEV, unix.ENOENT, unix.ESRCH, unix.EADDRNOTAVAIL} {
			if errors.Is(err, missing) {
				return nil
			}
		}
	}
	return err
}

// get sends a request for one object.
func (h *Handle) get(req *nl.NetlinkRequest) (payload []byte, err error) {
	req.Flags |= unix.NLM_F_ACK
	err = h.exchange(req, func(p []byte) { payload = p })
	return payload, err
}

// ErrInterrupted is returned for a list that changes whenever it is read.
var ErrInterrupted = errors.New("the kernel's list kept changing while it was read")

// dump sends a request for a list. It starts again if the list changed meanwhile.
func (h *Handle) dump(req *nl.NetlinkRequest) (payloads [][]byte, err error) {
	req.Flags |= unix.NLM_F_DUMP
	const attempts = 16
	for range attempts {
		payloads = nil
		err = h.exchange(req, func(p []byte) { payloads = append(payloads, p) })
		if !errors.Is(err, ErrInterrupted) {
			break
		}
	}
	return payloads, err
}

// exchange sends req and passes the payload of each answer to fn.
func (h *Handle) exchange(req *nl.NetlinkRequest, fn func(payload []byte)) error {
	h.buf.Lock()
	defer h.buf.Unlock()
	if err := h.send(req.Serialize()); err != nil {
		return err
	}
	var interrupted error
	for {
		datagram, err := h.receive()
		if err != nil {
			return err
		}
		for m, err := range messages(datagram) {
			switch {
			case err != nil:
				return err
			case m.Seq != req.Seq:
				continue // the answer to an earlier request that failed half-way
			case m.Flags&unix.NLM_F_DUMP_INTR != 0:
				interrupted = ErrInterrupted
			}
			switch m.Type {
			case unix.NLMSG_ERROR, unix.NLMSG_DONE:
				return errors.Join(result(m), interrupted)
			default:
				if fn != nil {
					fn(append([]byte(nil), m.Body...))
				}
			}
		}
	}
}

func (h *Handle) send(b []byte) error {
	return unix.Sendto(h.fd, b, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK})
}

// receive waits for a datagram. It is valid until the next call.
func (h *Handle) receive() ([]byte, error) {
	for {
		n, _, err := unix.Recvfrom(h.fd, h.buf.b, unix.MSG_TRUNC)
		switch {
		case errors.Is(err, unix.EINTR):
			continue
		case err != nil:
			return nil, err
		case n > len(h.buf.b):
			return nil, fmt.Errorf("netlink answer of %d bytes: %w", n, unix.EMSGSIZE)
		case n < unix.NLMSG_HDRLEN:
			return nil, ErrTruncated
		}
		return h.buf.b[:n], nil
	}
}
