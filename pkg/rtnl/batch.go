package rtnl

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"syscall"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// batchSize is how many requests go into one system call. The kernel handles them
// all before the call returns, and answers only those that fail. It drops answers
// when the socket's buffer of 208 KiB is full, so one for each request, a bit more
// than 1 KiB, has to fit.
const batchSize = 128

// Batch sends requests that change something, and waits until the kernel has
// handled all of them in order. errs has the error of each, nil for success;
// deleting a missing route or neighbour is success. After an error that is not about one of
// the requests, errs is shorter, and what became of the rest is unknown.
//
// The library waits for the answer to each request before it sends the next. The 15,000 entries of a segment with 5,000
// endpoints take more than three times as long that way (make bench).
func (h *Handle) Batch(ctx context.Context, reqs []*nl.NetlinkRequest) (errs []error, err error) {
	for len(reqs) > 0 {
		if err := ctx.Err(); err != nil {
			return errs, err
		}
		n := min(len(reqs), batchSize)
		var some []error
		err := h.use(func(*netlink.Handle) (err error) {
			some, err = exchange(h.raw, reqs[:n])
			return err
		})
		if err != nil {
			return errs, err
		}
		errs, reqs = append(errs, some...), reqs[n:]
	}
	return errs, nil
}

// Execute sends one request for a change that the library lacks.
func (h *Handle) Execute(req *nl.NetlinkRequest) error {
	errs, err := h.Batch(context.Background(), []*nl.NetlinkRequest{req})
	if err != nil {
		return err
	}
	return errs[0]
}

// exchange sends requests in one system call. Only the last one asks for an acknowledgement, which ends the answers.
func exchange(raw *nl.SocketHandle, reqs []*nl.NetlinkRequest) ([]error, error) {
	last := len(reqs) - 1
	position := make(map[uint32]int, len(reqs))
	var datagram []byte
	for i, req := range reqs {
		req.Seq = atomic.AddUint32(&raw.Seq, 1)
		req.Flags &^= unix.NLM_F_ACK
		if i == last {
			req.Flags |= unix.NLM_F_ACK
		}
		datagram = append(datagram, req.Serialize()...)
		datagram = append(datagram, make([]byte, align(len(datagram))-len(datagram))...)
		position[req.Seq] = i
	}
	s := raw.Socket
	s.Lock()
	defer s.Unlock()
	// Errors come with a text. Those of lists must not: package nl panics at them.
	_ = s.SetExtAck(true)
	defer func() { _ = s.SetExtAck(false) }()
	if err := unix.Sendto(s.GetFd(), datagram, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return nil, err
	}
	errs := make([]error, len(reqs))
	// An answer has its request and a short text. s.Receive would allocate 64 KiB for each, which doubles the time if
	// the kernel refuses one request in five.
	for buf := make([]byte, len(datagram)+1024); ; {
		answers, err := receive(s, buf)
		if err != nil {
			return nil, err
		}
		for _, m := range answers {
			i, ours := position[m.Header.Seq]
			if !ours || m.Header.Type != unix.NLMSG_ERROR {
				continue
			}
			errs[i] = result(m)
			if kind := reqs[i].Type; kind == unix.RTM_DELROUTE || kind == unix.RTM_DELNEIGH {
				errs[i] = ignoreMissing(errs[i])
			}
			if i == last {
				return errs, nil
			}
		}
	}
}

// receive reads a datagram into buf, to which the messages refer. It does not wait: the kernel answers a request before
// the call that sends it returns, and writes the next part of a list when one is read. The error is EINVAL if buf is
// too short.
func receive(s *nl.NetlinkSocket, buf []byte) ([]syscall.NetlinkMessage, error) {
	n, _, err := unix.Recvfrom(s.GetFd(), buf, 0)
	if err != nil {
		return nil, err
	}
	return syscall.ParseNetlinkMessage(buf[:n])
}

// result is the error of an NLMSG_ERROR: an errno, and the kernel's text where it has one. The message has the errno,
// the request, and attributes (struct nlmsgerr of linux/netlink.h).
func result(m syscall.NetlinkMessage) error {
	errno := unix.Errno(-int32(nl.NativeEndian().Uint32(m.Data)))
	if errno == 0 {
		return nil
	}
	if m.Header.Flags&(unix.NLM_F_ACK_TLVS|unix.NLM_F_CAPPED) != unix.NLM_F_ACK_TLVS {
		return errno
	}
	request := m.Data[4:]
	attrs, _ := nl.ParseRouteAttr(request[align(int(nl.NativeEndian().Uint32(request))):])
	for _, a := range attrs {
		if a.Attr.Type == unix.NLMSGERR_ATTR_MSG {
			return fmt.Errorf("%w: %s", errno, unix.ByteSliceToString(a.Value))
		}
	}
	return errno
}

// align is the length that n octets take up in a message.
func align(n int) int { return (n + unix.NLMSG_ALIGNTO - 1) &^ (unix.NLMSG_ALIGNTO - 1) }

// BatchEach sends the requests that each item takes, and returns the error of each
// item. As with Batch, the result is shorter after an error that is not about one
// of them. It builds few requests at a time: each takes ten times the memory of its item.
func BatchEach[T any](ctx context.Context, h *Handle, items []T, requests func(T) ([]*nl.NetlinkRequest, error)) ([]error, error) {
	all := make([]error, 0, len(items))
	for some := range slices.Chunk(items, batchSize) {
		errs, err := batchSome(ctx, h, some, requests)
		if all = append(all, errs...); err != nil {
			return all, err
		}
	}
	return all, nil
}

func batchSome[T any](ctx context.Context, h *Handle, items []T, requests func(T) ([]*nl.NetlinkRequest, error)) ([]error, error) {
	errs := make([]error, len(items))
	var reqs []*nl.NetlinkRequest
	var item []int // that a request belongs to
	for i, it := range items {
		var some []*nl.NetlinkRequest
		some, errs[i] = requests(it)
		for _, req := range some {
			reqs, item = append(reqs, req), append(item, i)
		}
	}
	results, err := h.Batch(ctx, reqs)
	for j, r := range results {
		errs[item[j]] = errors.Join(errs[item[j]], r)
	}
	if err == nil {
		return errs, nil
	}
	if len(results) < len(item) {
		errs = errs[:item[len(results)]]
	}
	return errs, fmt.Errorf("write to rtnetlink: %w", err)
}
