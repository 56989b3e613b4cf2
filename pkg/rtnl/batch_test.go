package rtnl

import (
	"context"
	"errors"
	"net/netip"
	"testing"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

// address returns a request to add another address to lo, or one that the kernel refuses.
func address(i int, good bool) *nl.NetlinkRequest {
	req := nl.NewNetlinkRequest(unix.RTM_NEWADDR, unix.NLM_F_CREATE|unix.NLM_F_EXCL)
	msg := nl.NewIfAddrmsg(unix.AF_INET)
	msg.Index, msg.Prefixlen = 1, 32
	if !good {
		msg.Index = 1 << 20
	}
	req.AddData(msg)
	a := netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)})
	req.AddData(nl.NewRtAttr(unix.IFA_LOCAL, a.AsSlice()))
	return req
}

// Each request gets its own result, whatever its position, and thousands of errors do not
// fill the socket's buffer.
func TestBatch(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name string
		n    int
		good func(i int) bool
	}{
		{"none", 0, nil},
		{"one", 1, func(int) bool { return true }},
		{"one refused", 1, func(int) bool { return false }},
		{"a few", 7, func(i int) bool { return i != 3 }},
		{"exactly one system call", batchSize, func(i int) bool { return i != 0 }},
		{"one more", batchSize + 1, func(i int) bool { return i < batchSize }},
		{"many", 1000, func(i int) bool { return i%3 > 0 }},
		{"all refused", 5000, func(int) bool { return false }},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			c, err := OpenAt(testutil.NewNetns(t).Fd())
			must(t, err)
			defer c.Close()
			var reqs []*nl.NetlinkRequest
			good := 0
			for i := range tt.n {
				reqs = append(reqs, address(i, tt.good(i)))
				if tt.good(i) {
					good++
				}
			}
			errs, err := c.Batch(t.Context(), reqs)
			must(t, err)
			if len(errs) != tt.n {
				t.Fatalf("%d results for %d requests", len(errs), tt.n)
			}
			for i, v := range errs {
				if tt.good(i) != (v == nil) || v != nil && !errors.Is(v, unix.ENODEV) {
					t.Errorf("request %d: %v", i, v)
				}
			}
			there, err := c.Addrs(0)
			must(t, err)
			if len(there) != good {
				t.Errorf("%d addresses exist, want %d", len(there), good)
			}
		})
	}
}

// endsAfter is a context that is cancelled after some calls of Err.
type endsAfter struct {
	context.Context
	calls int
}

func (c *endsAfter) Err() error {
	if c.calls--; c.calls < 0 {
		return context.Canceled
	}
	return nil
}

// After an error that is not about a request, the known results are returned.
func TestBatchEnds(t *testing.T) {
	t.Parallel()
	for calls := range 2 {
		var reqs []*nl.NetlinkRequest
		for i := range batchSize + 2 {
			reqs = append(reqs, address(i, i != 1))
		}
		errs, err := newSpace(t).h.Batch(&endsAfter{t.Context(), calls}, reqs)
		if len(errs) != calls*batchSize || !errors.Is(err, context.Canceled) {
			t.Fatalf("after %d system calls: %d results, %v", calls, len(errs), err)
		}
		if calls > 0 && (errs[0] != nil || !errors.Is(errs[1], unix.ENODEV)) {
			t.Errorf("results %v", errs[:2])
		}
	}
}
