package block

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// memLedger is a ledger in memory that behaves as the comments of Ledger describe.
type memLedger struct {
	id     string
	pool   *Pool
	now    func() time.Time
	blocks map[netip.Prefix]ipam.BlockOnNode
	addrs  map[netip.Addr]use
	recent []time.Time
}

// use is the state of an address: used by a container, or in cooldown.
type use struct {
	owner       string
	container   int // 0 for none
	since       time.Time
	reservation ipam.Reservation
}

func (l *memLedger) PoolOnNode(context.Context, string) (ipam.PoolOnNode, error) {
	return ipam.PoolOnNode{LedgerID: l.id, Blocks: l.blocksOnNode(), Usage: l.usage()}, nil
}

func (l *memLedger) usage() (u ipam.Usage) {
	for _, set := range l.pool.RangeSets {
		n := 0
		for cidr, b := range l.blocks {
			if !b.Releasing {
				n += int(set.CountIn(cidr))
			}
		}
		for a, use := range l.addrs {
			if _, usable := set.Find(a); usable && use.container != 0 && l.blocks[l.pool.BlockOf(a)].Claimed {
				n--
			}
		}
		u.Unused = append(u.Unused, n)
	}
	for _, t := range l.recent {
		if l.now().Sub(t) < 30*time.Second {
			u.Recent++
		}
		u.LastUsed = t
	}
	for _, use := range l.addrs {
		if use.container != 0 {
			u.LastUsed = l.now()
		}
	}
	return u
}

func (l *memLedger) blocksOnNode() (out []ipam.BlockOnNode) {
	all := make(map[netip.Prefix]ipam.BlockOnNode)
	for cidr, b := range l.blocks {
		all[cidr] = b
	}
	for a, use := range l.addrs {
		cidr := l.pool.BlockOf(a)
		b := all[cidr]
		if b.CIDR = cidr; use.container != 0 {
			b.InUse++
			b.IdleSince = time.Time{}
		} else {
			if b.InUse == 0 && use.since.After(b.IdleSince) {
				b.IdleSince = use.since
			}
			if l.now().Sub(use.since) < l.pool.Cooldown || !use.reservation.IsZero() {
				b.Cooldown++
			}
		}
		if cidr.IsSingleIP() {
			if b.Owner, b.Reservation = use.owner, use.reservation; use.container != 0 {
				b.MAC = fmt.Sprintf("02:00:00:00:00:%02x", use.container%256)
			}
		}
		if b.Claimed || b.InUse > 0 {
			all[cidr] = b
		}
	}
	for _, b := range all {
		out = append(out, b)
	}
	slices.SortFunc(out, func(a, b ipam.BlockOnNode) int { return a.CIDR.Compare(b.CIDR) })
	return out
}

func (l *memLedger) AddBlock(_ context.Context, _ string, cidr netip.Prefix, revision int64, owner string) error {
	if u := l.addrs[cidr.Addr()]; u.container == 0 && !u.reservation.IsZero() {
		delete(l.addrs, cidr.Addr())
	}
	b, ok := l.blocks[cidr]
	if !ok {
		b = ipam.BlockOnNode{CIDR: cidr, Claimed: true, IdleSince: l.now()}
	}
	b.Revision, b.Releasing = revision, false
	l.blocks[cidr] = b
	if _, used := l.addrs[cidr.Addr()]; owner != "" && !used {
		l.addrs[cidr.Addr()] = use{owner: owner, since: l.now()}
	}
	return nil
}

func (l *memLedger) AddReserved(ctx context.Context, pool string, cidr netip.Prefix, revision int64, owner string, r ipam.Reservation) error {
	u := l.addrs[cidr.Addr()]
	err := l.AddBlock(ctx, pool, cidr, revision, "")
	if u.container == 0 || u.owner == owner {
		l.addrs[cidr.Addr()] = use{owner, u.container, cmp.Or(u.since, l.now()), r}
	}
	return err
}

func (l *memLedger) SetTakesOver(context.Context, string, netip.Prefix, bool) error {
	return errors.ErrUnsupported // the tests of virtual machines use the real ledger
}

func (l *memLedger) StopAllocating(_ context.Context, _ string, cidr netip.Prefix) (bool, error) {
	b, ok := l.blocks[cidr]
	for a, use := range l.addrs {
		ok = ok && (use.container == 0 || !cidr.Contains(a))
	}
	if ok {
		b.Releasing = true
		l.blocks[cidr] = b
	}
	return ok, nil
}

func (l *memLedger) RemoveBlock(_ context.Context, _ string, cidr netip.Prefix) error {
	delete(l.blocks, cidr)
	for a, use := range l.addrs {
		if use.container == 0 && cidr.Contains(a) {
			delete(l.addrs, a)
		}
	}
	return nil
}

// allocate does what a plugin does. It returns the owner's last address of each range set
// or, if there is none, a free address, or the one with the oldest cooldown.
func (l *memLedger) allocate(container int, owner string) []netip.Addr {
	return l.allocateFor(container, owner, "")
}

// allocateFor returns only addresses that are reserved for the interface, unless that is "".
func (l *memLedger) allocateFor(container int, owner, ifName string) (out []netip.Addr) {
	for _, set := range l.pool.RangeSets {
		var best netip.Addr
		rank := func(a netip.Addr) int64 {
			switch use, used := l.addrs[a]; {
			case !used:
				return 1
			case use.owner == owner:
				return 0
			default:
				return use.since.UnixNano()
			}
		}
		for cidr, b := range l.blocks {
			for a := cidr.Addr(); cidr.Contains(a) && !b.Releasing; a = a.Next() {
				use := l.addrs[a]
				fits := use.reservation.Interface == ifName && (ifName == "" || use.owner == owner)
				if _, usable := set.Find(a); usable && use.container == 0 && fits &&
					(!best.IsValid() || cmp.Or(cmp.Compare(rank(a), rank(best)), a.Compare(best)) < 0) {
					best = a
				}
			}
		}
		if !best.IsValid() {
			return nil
		}
		out = append(out, best)
	}
	for _, a := range out {
		l.addrs[a] = use{owner, container, l.now(), l.addrs[a].reservation}
	}
	l.recent = append(l.recent, l.now())
	return out
}

// release is a DEL.
func (l *memLedger) release(container int) {
	for a, u := range l.addrs {
		if u.container == container {
			u.container, u.since, u.reservation.Used = 0, l.now(), !u.reservation.IsZero()
			l.addrs[a] = u
		}
	}
}

// cluster is a pool with some nodes.
type cluster struct {
	*testing.T
	pool  Pool
	now   time.Time
	db    *datastoretest.Fake
	nodes []*testNode
	boots int
}

type testNode struct {
	*Manager
	ledger *memLedger
	events []EventType
}

const uid = "pool-uid"

// newCluster creates a pool with one subnet of each family, and the other fields of spec, which is YAML. The first address of a
// flat subnet is its gateway.
func newCluster(t *testing.T, nodes int, spec string, subnets ...string) *cluster {
	t.Helper()
	c := &cluster{T: t, now: time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC), db: datastoretest.NewFake()}
	p := datastoretest.Pool("lan", spec)
	p.UID = uid
	for _, s := range subnets {
		subnet, r := netip.MustParsePrefix(s), v1alpha1.Range{Subnet: v1alpha1.CIDR(s)}
		if !p.IsRouted() {
			r.Gateway = v1alpha1.IP(subnet.Addr().Next().String())
		}
		if addresses := (&v1alpha1.Addresses{Ranges: []v1alpha1.Range{r}}); subnet.Addr().Is4() {
			p.Spec.IPv4 = addresses
		} else {
			p.Spec.IPv6 = addresses
		}
	}
	pool, err := p.IPAM()
	if err != nil {
		t.Fatal(err)
	}
	c.pool = Pool{Pool: pool, Quota: p.Spec.Quota.Total}
	random := rand.New(rand.NewPCG(1, 2))
	for i := range nodes {
		n, name := &testNode{}, fmt.Sprint("node-", i+1)
		n.Manager, err = New(Config{Datastore: datastore.Client{Backend: c.db.Client(name)}, Ledger: &memLedger{}, Node: datastore.NodeID(name),
			Now: func() time.Time { return c.now }, Pools: func() map[string]Pool { return map[string]Pool{uid: c.pool} },
			Notify: func(e EventType, _ datastore.BlockSpec) { n.events = append(n.events, e) }})
		if err != nil {
			t.Fatal(err)
		}
		n.random = random.Uint64N
		c.nodes = append(c.nodes, n)
		c.boot(n)
	}
	c.updateStatus()
	return c
}

// records returns the datastore's records.
func (c *cluster) records() []datastore.Block {
	all, err := datastore.Client{Backend: c.db.Client("test")}.Blocks(context.Background(), datastore.Selector{})
	if err != nil {
		c.Fatal(err)
	}
	return all
}

// boot gives a node a new ledger and a new process.
func (c *cluster) boot(n *testNode) {
	c.boots++
	n.ledger = &memLedger{id: fmt.Sprint("ledger-", c.boots), pool: &c.pool, now: func() time.Time { return c.now },
		blocks: make(map[netip.Prefix]ipam.BlockOnNode), addrs: make(map[netip.Addr]use)}
	n.Ledger, n.adoptedAt = n.ledger, time.Time{}
}

// updateStatus does what the leading agent does.
func (c *cluster) updateStatus() {
	for i, set := range c.pool.RangeSets {
		free := set.Size()
		if c.pool.Quota > 0 {
			free = min(free, uint64(c.pool.Quota)/uint64(len(c.pool.RangeSets)))
		}
		for _, n := range c.nodes {
			for cidr := range n.ledger.blocks {
				if c.pool.Routed {
					free -= min(free, set.CountIn(cidr))
				}
			}
			for a, use := range n.ledger.addrs {
				if _, usable := set.Find(a); usable && use.container != 0 && free > 0 && !c.pool.Routed { // lost answers may exceed the quota
					free--
				}
			}
		}
		if i == 0 || free < c.pool.ClusterFree {
			c.pool.ClusterFree = free
		}
	}
	c.pool.Nodes = len(c.nodes)
}

// sync runs Sync once on all nodes.
func (c *cluster) sync() {
	c.Helper()
	c.updateStatus()
	for _, n := range c.nodes {
		if _, err := n.Sync(context.Background(), uid); err != nil {
			c.Errorf("%s: %v", n.Node, err)
		}
	}
}

// add is an ADD. It allocates from the ledger, after a claim if the ledger has no
// address.
func (n *testNode) add(container int, owner string) ([]netip.Addr, error) {
	if n.ledger.pool.Sticky && ipam.IsPod(owner) {
		return n.addFor(container, reserving(owner, "eth0"))
	}
	return n.addFor(container, Request{Pool: uid, Owner: owner})
}

// reserving returns the request of a StatefulSet's pod. Its MAC ends with the last octet of its address.
func reserving(owner, ifName string) Request {
	return Request{Pool: uid, Owner: owner, Reservation: ipam.Reservation{Kind: ipam.OwnerStatefulSet, Interface: ifName},
		MAC: func(a netip.Addr) (string, error) { return fmt.Sprintf("02:00:00:00:01:%02x", a.As16()[15]), nil }}
}

func (n *testNode) addFor(container int, req Request) ([]netip.Addr, error) {
	for range 3 {
		if a := n.ledger.allocateFor(container, req.Owner, req.Reservation.Interface); a != nil {
			return a, nil
		}
		if err := n.Claim(context.Background(), req); err != nil {
			return nil, err
		}
	}
	return nil, fmt.Errorf("%s has no address after a claim", n.Node)
}

// pointers returns records as Cache.AllBlocks does.
func pointers(records []datastore.Block) (out []*datastore.Block) {
	for i := range records {
		out = append(out, &records[i])
	}
	return out
}
