package ledger

import (
	"fmt"
	"net/netip"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
)

// fill allocates an address for each of n attachments, 500 in a transaction.
func (s *scene) fill(n int) {
	s.Helper()
	for done := 0; done < n; {
		must(s, s.update(s.Context(), func(t *tx) error {
			for end := min(n, done+500); done < end; done++ {
				if _, err := t.allocate(request(s.p, fmt.Sprintf("filler-%057d", done))); err != nil {
					return err
				}
			}
			return nil
		}))
	}
}

// BenchmarkAllocated measures the CPU time of Allocate and Release for different numbers
// of allocated addresses. It should be almost constant. Run it with TMPDIR on a tmpfs,
// like /run.
func BenchmarkAllocated(b *testing.B) {
	for _, n := range []int{0, 100, 10_000, 60_000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			s := newScene(b, `{"subnet":"10.0.0.0/16"}`)
			o := s.o
			o.Now = nil // addresses leave cooldown
			s.Ledger = New(o)
			s.fill(n)
			var allocate, release int64
			for i := 0; b.Loop(); i++ {
				req := request(s.p, fmt.Sprintf("bench-%058d", i))
				start := cpuTime(b)
				_, err := s.Allocate(b.Context(), req)
				must(b, err)
				middle := cpuTime(b)
				_, err = s.Release(b.Context(), ipam.ReleaseRequest{Attachment: req.Attachment})
				must(b, err)
				allocate, release = allocate+middle-start, release+cpuTime(b)-middle
			}
			b.ReportMetric(float64(allocate)/float64(b.N)/1000, "allocate-cpu-us")
			b.ReportMetric(float64(release)/float64(b.N)/1000, "release-cpu-us")
		})
	}
}

// cpuTime returns the CPU time of this process in nanoseconds.
func cpuTime(b *testing.B) int64 {
	var t unix.Timespec
	must(b, unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &t))
	return t.Nano()
}

// TestMany: the records of many addresses fill several levels of pages, while their index
// has one entry.
func TestMany(t *testing.T) {
	t.Parallel()
	s := newScene(t, `{"subnet":"10.0.0.0/16"}`)
	const n = 5000
	s.fill(n)
	info, err := s.Info(t.Context())
	if err != nil || info.Addresses["allocated"] != n || info.Attachments != n {
		t.Errorf("%+v, %v", info, err)
	}
	s.want(s.add("next"), "10.0.19.138")
	entries := 0
	must(t, s.view(t.Context(), func(x *tx) error {
		entries = x.Bucket(bucketUsed).Stats().KeyN
		return nil
	}))
	if entries != 1 {
		t.Errorf("%d intervals for one", entries)
	}
}

// BenchmarkAttachments measures the CPU time of reading 2,000 attachments, as the agent does after a change.
func BenchmarkAttachments(b *testing.B) {
	s := newScene(b, `{"subnet":"10.0.0.0/16"}`)
	s.fill(2000)
	start := cpuTime(b)
	for b.Loop() {
		_, err := s.Attachments(b.Context(), "")
		must(b, err)
	}
	b.ReportMetric(float64(cpuTime(b)-start)/float64(b.N)/1000, "cpu-us")
}

// fillPools gives the ledger flat cluster pools, and attaches containers to the first one.
func (s *scene) fillPools(pools, containers int) {
	s.Helper()
	var all []ipam.Pool
	for i := range pools {
		p := pool(s, fmt.Sprintf(`{"subnet":"10.%d.0.0/16"}`, i))
		p.Name, p.UID = fmt.Sprint("pool", i), fmt.Sprint("uid", i)
		all = append(all, p)
	}
	s.p = all[0]
	s.pools(all...)
	must(s, s.update(s.Context(), func(t *tx) (err error) {
		for a, i := netip.MustParseAddr("10.0.0.2"), 0; i < containers && err == nil; a, i = a.Next(), i+1 {
			err = t.setBlock("", claimedBlock{}, claimedBlock{PoolUID: s.p.UID, CIDR: netip.PrefixFrom(a, 32), Revision: 1})
		}
		return err
	}))
	s.fill(containers)
}

// BenchmarkContents measures the CPU time of what the agent reads after each change, while ADDs wait for the lock.
func BenchmarkContents(b *testing.B) {
	for _, pools := range []int{1, 200} {
		b.Run(fmt.Sprint(pools, "pools"), func(b *testing.B) {
			s := newScene(b, "")
			s.fillPools(pools, 1000)
			start := cpuTime(b)
			for b.Loop() {
				_, err := s.Contents(b.Context())
				must(b, err)
			}
			b.ReportMetric(float64(cpuTime(b)-start)/float64(b.N)/1000, "cpu-us")
		})
	}
}

// TestContentsOfManyPools: a further pool does not have the records of containers decoded again. The test is not parallel,
// since it counts the allocations of the process.
func TestContentsOfManyPools(t *testing.T) {
	allocations := func(pools int) float64 {
		s := newScene(t, "")
		s.fillPools(pools, 300)
		return testing.AllocsPerRun(1, func() {
			c, err := s.Contents(t.Context())
			if err != nil || len(c.Pools) != pools || len(c.Pools[s.p.UID].Blocks) != 300 {
				t.Errorf("%d pools, %d blocks, %v", len(c.Pools), len(c.Pools[s.p.UID].Blocks), err)
			}
		})
	}
	if one, many := allocations(1), allocations(20); many > 2*one {
		t.Errorf("%v allocations with 20 pools, and %v with one", many, one)
	}
}
