package rtnl

import (
	"errors"
	"os"
	"testing"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// A list that changes while it is read is read again, but not for ever.
func TestReadInterrupted(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	for _, tt := range []struct {
		interruptions, calls int
		err                  error
	}{{0, 1, nil}, {3, 4, nil}, {100, 16, netlink.ErrDumpInterrupted}} {
		calls := 0
		got, err := read(s.h, func(*netlink.Handle) (int, error) {
			if calls++; calls <= tt.interruptions {
				return calls, netlink.ErrDumpInterrupted
			}
			return calls, nil
		})
		if got != tt.calls || !errors.Is(err, tt.err) {
			t.Errorf("%d interruptions: %d calls, %v; want %d, %v", tt.interruptions, got, err, tt.calls, tt.err)
		}
	}
}

// A closed handle does not send its requests to the namespace of the calling thread, as that of the library does.
func TestClosed(t *testing.T) {
	t.Parallel()
	closed, here := newSpace(t), newHost(t)
	closed.h.Close()
	index := here.link(t, "eth1").Index
	must(t, here.ns.Do(func() error {
		_, linksErr := closed.h.Links()
		_, addrsErr := closed.h.Addrs(0)
		_, batchErr := closed.h.Batch(t.Context(), []*nl.NetlinkRequest{address(1, true)})
		for i, err := range []error{linksErr, addrsErr, batchErr, closed.h.DeleteLink(index)} {
			if !errors.Is(err, os.ErrClosed) {
				t.Errorf("call %d: %v", i, err)
			}
		}
		return nil
	}))
}

// The answer to an earlier request was not read.
func TestStaleAnswer(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	stale := address(1, false)
	stale.Seq = 1 << 30
	must(t, unix.Sendto(s.h.raw.Socket.GetFd(), stale.Serialize(), 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}))
	must(t, s.h.Execute(address(2, true)))
}
