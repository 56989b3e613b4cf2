package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/scale"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// Sections about a large cluster.
const (
	sectionCrowd  = "agents that start at once on one etcd, a /16"
	sectionScarce = "agents that start at once on one etcd, a pool with little more than one address for each"

	whatAll      = "seconds until all have an address"
	settle       = 15 * time.Second // until the traffic after a start has stopped
	steady       = 20 * time.Second // duration of the measurement after that
	crowdMinutes = 3 * time.Minute  // limit for all agents to start
)

// These sections measure the memory of one underlayd, with the kernel objects that it
// maintains.
const (
	sectionResident = "memory of one underlayd"

	whatIdle = "MB in a cluster of 1,000 nodes with 5,000 blocks"
	whatFull = "MB with 5,000 nodes reached by VXLAN, and 5,000 endpoints of a segment: 35,000 objects in the kernel"

	keptIn = 2 * time.Minute  // limit for the kernel to have all objects
	reread = 45 * time.Second // then the agent has compared all objects with the kernel again
)

// crowd measures the load of a large cluster on its etcd and its agents.
func (b *bench) crowd(ctx context.Context) error {
	if err := loopbackUp(); err != nil {
		return err
	}
	const plenty = `ipv4: {ranges: [{subnet: 10.0.0.0/16}]}`
	if err := b.start(ctx, sectionCrowd, plenty, b.agents); err != nil {
		return err
	}
	bits := 32
	for 1<<(32-bits)-2 < b.agents {
		bits--
	}
	scarce := fmt.Sprintf(`ipv4: {ranges: [{subnet: 10.0.0.0/%d}]}`, bits)
	return b.start(ctx, sectionScarce, scarce, b.agents)
}

// loopbackUp sets lo up in this network namespace, for etcd.
func loopbackUp() error {
	lo, err := netlink.LinkByName("lo")
	if err == nil {
		err = netlink.LinkSetUp(lo)
	}
	if err != nil {
		return fmt.Errorf("set lo up: %w", err)
	}
	return nil
}

// serve starts an etcd with the pool "a", whose specification is given as for scale.CreatePool.
func (b *bench) serve(ctx context.Context, name, pool string) (s *scale.Server, fill func(scale.Others) error, err error) {
	dir := filepath.Join(b.scratch, "crowd", name)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, nil, err
	}
	if s, err = scale.Serve(ctx, dir); err != nil {
		return nil, nil, err
	}
	p, err := scale.CreatePool(ctx, s.Endpoint, "a", pool)
	if err != nil {
		return nil, nil, errors.Join(err, s.Stop())
	}
	return s, func(o scale.Others) error { return scale.Fill(ctx, s.Endpoint, p, o) }, nil
}

// start starts agents at the same time, and measures etcd during the start and when idle.
func (b *bench) start(ctx context.Context, section, pool string, agents int) (err error) {
	s, _, err := b.serve(ctx, section, pool)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Stop()) }()
	dir := filepath.Join("/run", "crowd") // a tmpfs
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	heap := heapInUse()
	// A single agent has a heap of little more than 1 MB, which is collected at 4 MB,
	// Go's minimum. The default for all agents together would be twice the live heap.
	defer debug.SetGCPercent(debug.SetGCPercent(230))
	c, err := scale.New(s.Endpoint, dir, "a", agents)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	before, err := s.Load()
	if err != nil {
		return err
	}
	spent, err := scale.CPU(os.Getpid())
	if err != nil {
		return err
	}
	limited, cancel := context.WithTimeout(ctx, crowdMinutes)
	defer cancel()
	took, err := c.Start(limited)
	if err != nil {
		return err
	}
	after, err := s.Load()
	if err != nil {
		return err
	}
	used, err := scale.CPU(os.Getpid())
	if err != nil {
		return err
	}
	say := func(what string, value float64) { b.figure(section, what, value) }
	say("agents", float64(agents))
	say("of them with an address", float64(len(took)))
	last := crowdMinutes
	if len(took) == agents {
		last = took[agents-1]
	}
	if len(took) > 0 {
		say("seconds until half of them have one", quantile(took, 0.5).Seconds())
	}
	say(whatAll, last.Seconds())
	say("processor seconds of all agents meanwhile", (used - spent).Seconds())
	say("processor seconds of etcd meanwhile", (after.CPU - before.CPU).Seconds())
	say("requests for each agent meanwhile", (after.All()-before.All())/float64(agents))

	if err := sleep(ctx, settle); err != nil {
		return err
	}
	if before, err = s.Load(); err != nil {
		return err
	}
	if spent, err = scale.CPU(os.Getpid()); err != nil {
		return err
	}
	if err := sleep(ctx, steady); err != nil {
		return err
	}
	if after, err = s.Load(); err != nil {
		return err
	}
	if used, err = scale.CPU(os.Getpid()); err != nil {
		return err
	}
	each := after.Since(before)
	say("steady: requests to etcd a second", each.All())
	for _, method := range slices.Sorted(maps.Keys(each.Requests)) {
		say("steady: of them "+method, each.Requests[method])
	}
	say("steady: answers on watches a second", each.Events)
	say("steady: kB to etcd a second", each.In/1e3)
	say("steady: kB from etcd a second", each.Out/1e3)
	say("steady: share of a processor, etcd", each.CPU.Seconds())
	say("steady: share of a processor, all agents", (used-spent).Seconds()/steady.Seconds())
	say("heap of each agent: kB", (heapInUse()-heap)/1e3/float64(agents))
	return nil
}

// figure records a measurement and prints it at once, because a section takes minutes and
// a later measurement may hang.
func (b *bench) figure(section, what string, value float64) {
	b.report.Figures = append(b.report.Figures, Figure{section, what, value})
	fmt.Fprintf(os.Stderr, "%s: %s: %.4g\n", section, what, value)
}

func heapInUse() float64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return float64(m.HeapInuse + m.StackInuse)
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

// holding counts the kernel objects that lead to other nodes.
type holding struct{ routes, neighbours, fdb int }

// resident measures the memory of a real agent in clusters with many records of other
// nodes.
func (b *bench) resident(ctx context.Context) error {
	if err := loopbackUp(); err != nil {
		return err
	}
	for _, c := range []struct {
		what   string
		others scale.Others
		want   holding
	}{
		{"MB without a datastore", scale.Others{}, holding{}},
		{whatIdle, scale.Others{Nodes: 1000, Blocks: 5000}, holding{}},
		{"MB with 5,000 nodes on its subnet: 5,000 routes in the kernel", scale.Others{Nodes: 5000, Blocks: 5000, Backend: v1alpha1.NetworkHostGW}, holding{routes: 5000}},
		// Of the FDB entries, 5,000 belong to the network. In the segment, each node has
		// an entry for broadcast, and each endpoint has one on the device and one on the
		// bridge. The measured node has an endpoint, too.
		{whatFull, scale.Others{Nodes: 5000, Blocks: 5000, Backend: v1alpha1.NetworkVXLAN, Segment: 5001}, holding{5000, 10_001, 20_001}},
	} {
		size, err := b.weighAgent(ctx, c.others, c.want)
		if err != nil {
			return fmt.Errorf("%s: %w", c.what, err)
		}
		b.figure(sectionResident, c.what, float64(size)/1e6)
	}
	return nil
}

// weighAgent returns the memory of an agent after it has created the wanted kernel
// objects.
func (b *bench) weighAgent(ctx context.Context, others scale.Others, want holding) (size int64, err error) {
	name := fmt.Sprint("resident-", others.Nodes, others.Backend)
	dir := b.dirs(name)
	conf := object{
		"node":       "measured",
		"interfaces": object{"underlay": object{"name": parent}}, // other nodes reach it there
	}
	leave, err := besideOthers()
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, leave()) }()
	if others.Nodes > 0 {
		s, fill, err := b.serve(ctx, name, `mode: Routed, ipv4: {ranges: [{subnet: 10.0.0.0/12}]}`)
		if err != nil {
			return 0, err
		}
		defer func() { err = errors.Join(err, s.Stop()) }()
		if err := fill(others); err != nil {
			return 0, err
		}
		conf["datastore"] = object{"etcd": object{"endpoints": []string{s.Endpoint}}}
	}
	cmd, err := b.launchAgent(ctx, dir, conf)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, stopAgent(cmd)) }()
	if others.Segment != 0 {
		v, err := newVariant(name, b.bin, dir,
			object{"type": "vxlan", "mode": "segment", "master": parent, "vni": others.Segment},
			object{"type": "macvlan", "ipam": object{"type": "underlay", "pool": scale.SegmentPool}})
		if err != nil {
			return 0, err
		}
		a, err := b.stage.attachment(v)
		if err != nil {
			return 0, err
		}
		if _, err := a.add(ctx); err != nil {
			return 0, err
		}
		defer func() {
			_, gone := a.del(ctx)
			err = errors.Join(err, gone)
		}()
	}
	if err := awaitHeld(ctx, want); err != nil {
		return 0, err
	}
	if err := sleep(ctx, reread); err != nil {
		return 0, err
	}
	return scale.Resident(cmd.Process.Pid)
}

// besideOthers adds an address on the subnet of the other nodes to the parent.
func besideOthers() (leave func() error, err error) {
	link, err := netlink.LinkByName(parent)
	if err != nil {
		return nil, err
	}
	a, err := netlink.ParseAddr(scale.Beside)
	if err != nil {
		return nil, err
	}
	return func() error { return netlink.AddrDel(link, a) }, netlink.AddrAdd(link, a)
}

// awaitHeld waits until the kernel has the wanted objects.
func awaitHeld(ctx context.Context, want holding) error {
	for start := time.Now(); ; {
		have, err := inKernel()
		if err != nil || have == want {
			return err
		}
		if time.Since(start) > keptIn {
			return fmt.Errorf("after %s the kernel has %+v, want %+v", keptIn, have, want)
		}
		if err := sleep(ctx, time.Second); err != nil {
			return err
		}
	}
}

// inKernel counts the objects of this network namespace.
func inKernel() (h holding, err error) {
	const protocol = 141 // of the agent's routes
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_V4, &netlink.Route{Protocol: protocol}, netlink.RT_FILTER_PROTOCOL)
	if err != nil {
		return h, err
	}
	neighbours, err := netlink.NeighList(0, netlink.FAMILY_V4)
	if err != nil {
		return h, err
	}
	fdb, err := netlink.NeighList(0, unix.AF_BRIDGE)
	if err != nil {
		return h, err
	}
	h.routes = len(routes)
	for _, n := range neighbours {
		if n.State&netlink.NUD_PERMANENT != 0 {
			h.neighbours++
		}
	}
	for _, n := range fdb {
		if n.IP != nil || n.State&netlink.NUD_NOARP != 0 {
			h.fdb++
		}
	}
	return h, nil
}

// judgeCrowd compares the measurements with the budgets of a large cluster.
func (r *Report) judgeCrowd(judge func(what string, limit float64, atLeast bool, measured float64)) {
	for _, b := range []struct {
		section, what string
		limit         float64
	}{{sectionCrowd, whatAll, 30}, {sectionResident, whatIdle, 40}, {sectionResident, whatFull, 100}} {
		i := slices.IndexFunc(r.Figures, func(f Figure) bool { return f.Section == b.section && f.What == b.what })
		if i >= 0 {
			judge(b.section+": "+b.what, b.limit, false, r.Figures[i].Value)
		}
	}
}
