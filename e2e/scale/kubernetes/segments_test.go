package kubernetes_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// startMember starts an agent with a pod in the segment of a pool, and waits until the kernel has all endpoints.
func (c *cluster) startMember(t *testing.T, p *pool) *node {
	n := c.startNodes(t, 1)[0]
	must(t, n.scheduleSecondary(t, newPod(unnamedApp, n.Name)).add(t, c.configuration(t, p.name)))
	c.wait(t, func() error {
		return n.Do(func() error {
			all, err := lab.Whole(func() ([]netlink.Neigh, error) { return netlink.NeighList(0, netlink.FAMILY_V4) })
			count := 0
			for _, e := range all {
				if e.IP.Mask([]byte{255, 255, 0, 0}).Equal(p.subnet.Addr().AsSlice()) {
					count++
				}
			}
			if err == nil && count < p.used {
				err = fmt.Errorf("%s has neighbour entries for %d of %d endpoints", n.Name, count, p.used)
			}
			return err
		})
	})
	n.waitReady(t)
	c.waitQuiet(t, n.Name, 500*time.Millisecond)
	c.waitIdle(t, n)
	return n
}

// waitIdle waits until an agent takes almost no CPU time. When the kernel has all entries, the agent still reads them back, and may
// still read the policies of the cluster.
func (c *cluster) waitIdle(t *testing.T, n *node) {
	t.Helper()
	c.wait(t, func() error {
		const window = time.Second
		before := cpu(t, n.process())
		time.Sleep(window)
		if used := cpu(t, n.process()) - before; used > window/50 {
			return fmt.Errorf("%s has used %v of CPU time in %v", n.Name, used, window)
		}
		return nil
	})
}

// segments: a changed endpoint costs a member the same in a large segment as in a small one.
func (c *cluster) segments(t *testing.T) {
	smallCPU, smallBytes := c.changeEndpoints(t, c.pools[smallSegment])
	largeCPU, largeBytes := c.changeEndpoints(t, c.pools[largeSegment])
	atMost(t, "bytes of a change, large to small", largeBytes/smallBytes, 2)
	if *ratios {
		atMost(t, "CPU of a change, large to small", largeCPU/smallCPU, 2)
	} else {
		report(t, "CPU of a change, large to small", largeCPU/smallCPU)
	}
}

// changeEndpoints gives endpoints another MAC address, each when the kernel of a member has the last one. It returns the
// medians of what that costs the member: a collection of garbage or a renewal of the Lease may fall on any change.
func (c *cluster) changeEndpoints(t *testing.T, p *pool) (milliseconds, bytes float64) {
	const changes = 40
	n := c.startMember(t, p)
	updates, done := make(chan netlink.NeighUpdate, 1000), make(chan struct{})
	defer close(done)
	must(t, n.Do(func() error { return netlink.NeighSubscribe(updates, done) }))
	var times, sizes []float64
	start := cpu(t, n.process())
	for i := range changes {
		received, before := n.meter(t), cpu(t, n.process())
		c.put(t, c.block(p, i, 1))
		for timeout, written := time.After(c.patience()), false; !written; {
			select {
			case u, ok := <-updates:
				if !ok {
					t.Fatal("notifications of neighbour entries were lost")
				}
				written = u.IP.Equal(p.address(i).AsSlice()) && u.HardwareAddr.String() == mac(p.address(i), 1)
			case <-timeout:
				t.Fatalf("%s has not changed the neighbour entry of %s", n.Name, p.address(i))
			}
		}
		time.Sleep(50 * time.Millisecond) // other tasks of the agent follow
		times = append(times, (cpu(t, n.process())-before).Seconds()*1000)
		sizes = append(sizes, float64(received().server+received().controllers))
	}
	report(t, fmt.Sprintf("%d endpoints: CPU of a member for a change, median, ms", p.used), median(times))
	report(t, "the same, mean, ms", (cpu(t, n.process())-start).Seconds()*1000/changes)
	atLeast(t, "received for a change, median, bytes", median(sizes), 1)
	report(t, "peak RSS of the member, MiB", peakMemory(t, n.process()))
	return median(times), median(sizes)
}
