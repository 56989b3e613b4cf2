package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/net/netutil"
	"golang.org/x/sys/unix"
)

// checkInterval is how often a server checks whether its unix socket still exists.
const checkInterval = 3 * time.Second

// listenUnix creates a unix socket for root and, unless gid is -1, for the members of a group. It replaces the socket of an earlier
// agent.
func listenUnix(ctx context.Context, path string, gid int) (l net.Listener, err error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return l, err
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return l, err
	}
	// The file gets the mode of the socket, and its group before others may connect. A umask would also apply to files that other tasks
	// create at the same time.
	conf := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) (err error) {
		cerr := c.Control(func(fd uintptr) { err = unix.Fchmod(int(fd), 0o600) })
		return errors.Join(cerr, err)
	}}
	if l, err = conf.Listen(ctx, "unix", path); err != nil || gid == -1 {
		return l, err
	}
	if err := errors.Join(os.Chown(path, 0, gid), os.Chmod(path, 0o660)); err != nil {
		return l, errors.Join(err, l.Close())
	}
	return l, nil
}

// watchSocket returns when ctx ends, or an error when the socket has been removed or replaced.
func watchSocket(ctx context.Context, path string) error {
	created, _ := os.Stat(path)
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(checkInterval):
		}
		if now, err := os.Stat(path); err != nil || created == nil || !os.SameFile(created, now) {
			return fmt.Errorf("socket %s was removed or replaced", path)
		}
	}
}

// listenTCP listens at an address that the host may not have yet.
func listenTCP(ctx context.Context, address netip.AddrPort) (net.Listener, error) {
	conf := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) (err error) {
		cerr := c.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.SOL_IP, unix.IP_FREEBIND, 1) })
		return errors.Join(cerr, err)
	}}
	conf.SetMultipathTCP(false) // IP_FREEBIND fails with it before Linux 5.17
	l, err := conf.Listen(ctx, "tcp", address.String())
	if err != nil {
		return nil, err
	}
	return netutil.LimitListener(l, maxRemote), nil
}
