package rtnl

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"syscall"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
)

// Watch calls event with what the kernel sends to the groups (unix.RTNLGRP_...) until
// ctx ends. It calls resync at the start, and after the kernel had more to send than
// the socket could hold: then anything may have changed. The handle's own
// batches are left out, since thousands of changes would hide one of another process.
//
// The library's subscriptions end at such an overrun, and have a socket for each kind of object, which loses the order
// of the changes.
func (h *Handle) Watch(ctx context.Context, groups []int, event func(Message), resync func()) error {
	fd, err := h.Netns()
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	w, err := newWatcher(fd, unix.NETLINK_ROUTE, groups)
	if err != nil {
		return err
	}
	if err := w.ignore(h); err != nil {
		w.file.Close()
		return err
	}
	return w.run(ctx, event, resync)
}

// Watch is Handle.Watch for any netlink protocol (unix.NETLINK_...), in the
// namespace that fd refers to; a negative fd means that of the calling thread.
func Watch(ctx context.Context, fd, protocol int, groups []int, event func(Message), resync func()) error {
	w, err := newWatcher(fd, protocol, groups)
	if err != nil {
		return err
	}
	return w.run(ctx, event, resync)
}

// watcher is a socket that receives notifications.
type watcher struct {
	file *os.File // whose Close ends a read
	conn syscall.RawConn
	buf  []byte
	lost bool // notifications, since the last errOverrun
}

func newWatcher(fd, protocol int, groups []int) (w *watcher, err error) {
	if fd >= 0 {
		err = netns.DoAt(fd, func() error {
			w, err = newWatcher(-1, protocol, groups)
			return err
		})
		return w, err
	}
	s, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, protocol)
	if err != nil {
		return nil, fmt.Errorf("watch the kernel: %w", err)
	}
	file := os.NewFile(uintptr(s), "netlink")
	conn, err := file.SyscallConn()
	if err == nil {
		err = unix.Bind(s, &unix.SockaddrNetlink{Family: unix.AF_NETLINK})
	}
	for i := 0; i < len(groups) && err == nil; i++ {
		if err = unix.SetsockoptInt(s, unix.SOL_NETLINK, unix.NETLINK_ADD_MEMBERSHIP, groups[i]); err != nil {
			err = fmt.Errorf("join group %d: %w", groups[i], err)
		}
	}
	if err != nil {
		file.Close()
		return nil, fmt.Errorf("watch the kernel: %w", err)
	}
	return &watcher{file: file, conn: conn, buf: make([]byte, 64<<10)}, nil
}

// ignore filters out the notifications about h's batches.
func (w *watcher) ignore(h *Handle) error {
	var pid uint32
	err := h.use(func(*netlink.Handle) (err error) {
		pid, err = h.raw.Socket.GetPid()
		return err
	})
	if err != nil {
		return fmt.Errorf("watch the kernel: %w", err)
	}
	// The filter loads the word as big-endian; the kernel wrote it in its own order.
	port := binary.BigEndian.Uint32(binary.NativeEndian.AppendUint32(nil, pid))
	const offsetOfPid = 12
	program := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, K: offsetOfPid},
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: port, Jt: 0, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: 0},
		{Code: unix.BPF_RET | unix.BPF_K, K: 1<<32 - 1},
	}
	var failed error
	err = w.conn.Control(func(fd uintptr) {
		failed = unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER,
			&unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]})
	})
	if err := errors.Join(err, failed); err != nil {
		return fmt.Errorf("watch the kernel: filter out own changes: %w", err)
	}
	return nil
}

// run reads notifications until ctx ends, and closes the socket.
func (w *watcher) run(ctx context.Context, event func(Message), resync func()) error {
	defer w.file.Close()
	defer context.AfterFunc(ctx, func() { w.file.Close() })()
	resync()
	for {
		switch err := w.read(event); {
		case errors.Is(err, errOverrun):
			resync()
		case err != nil:
			return errors.Join(ctx.Err(), err)
		}
	}
}

// errOverrun is returned if notifications were lost, and none is lost from now on.
var errOverrun = errors.New("notifications were lost")

// read waits for a datagram and passes its messages to event. The error wraps
// os.ErrClosed after the socket has been closed. After an overrun, the kernel drops
// all notifications until the socket is empty, so errOverrun is returned only then.
func (w *watcher) read(event func(Message)) error {
	var n int
	var failed error
	err := w.conn.Read(func(fd uintptr) (done bool) {
		n, _, failed = unix.Recvfrom(int(fd), w.buf, unix.MSG_TRUNC)
		return !errors.Is(failed, unix.EINTR) && (w.lost || !errors.Is(failed, unix.EAGAIN))
	})
	switch {
	case err != nil: // the poller has an error of its own for a closed file
		return fmt.Errorf("watch the kernel: %w", os.ErrClosed)
	case errors.Is(failed, unix.EAGAIN):
		w.lost = false
		return errOverrun
	case errors.Is(failed, unix.ENOBUFS), n > len(w.buf):
		w.lost = true
		return nil
	case failed != nil:
		return fmt.Errorf("watch the kernel: %w", failed)
	}
	messages, err := syscall.ParseNetlinkMessage(w.buf[:n])
	w.lost = w.lost || err != nil
	for _, m := range messages {
		event(Message{m.Header.Type, m.Data, m.Header.Pid})
	}
	return nil
}
